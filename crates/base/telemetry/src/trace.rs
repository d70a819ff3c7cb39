//! Request tracing (docs/decisions/0013-request-tracing.md).
//!
//! One set of [`Span`]s and events has two destinations: a *retained* trace stays in memory for
//! `system_traces` and the console, and an *exported* one is passed to an exporter. An untraced
//! request has no span.

mod context;
mod span;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use helenus_platform::clock::Clock;
use helenus_platform::random::Random;
use parking_lot::Mutex;

pub use context::{SpanContext, TraceParent};
use span::Parent;
pub use span::{AttributeValue, Span, SpanData, SpanKind};

use crate::sampling::next_random;
use crate::{Counter, Registry};

/// Maximum number of traces retained for coordinated sessions. The same limit applies separately to
/// replica traces. The oldest is evicted first.
const SESSIONS_MAX: usize = 512;
/// Maximum number of retained events per trace. Later ones are only counted.
const EVENTS_MAX: usize = 128;
/// Maximum number of retained spans per trace, besides the root.
const SPANS_MAX: usize = 128;
/// Longer strings are truncated.
const TEXT_BYTES_MAX: usize = 1024;

/// The description of a request in `system_traces.sessions`.
#[derive(Debug)]
pub struct TracedRequest {
    /// The request's opcode name, such as `QUERY`.
    pub command: &'static str,
    /// A description of the request.
    pub description: &'static str,
    /// The statement, consistency level and other request parameters.
    pub parameters: BTreeMap<String, String>,
    /// The client's address.
    pub client: IpAddr,
}

/// A row of `system_traces.events`.
#[derive(Debug, Clone)]
pub struct TraceEvent {
    /// Time since the start of the request.
    pub elapsed: Duration,
    /// A description of the step.
    pub activity: String,
    /// The name of the executing thread.
    pub thread: String,
}

/// One node's part of a traced request.
pub struct Trace {
    /// See [`SpanContext::session_id`].
    pub session_id: [u8; 16],
    /// The start, as the time since the Unix epoch.
    pub started_at: Duration,
    trace_id: [u8; 16],
    is_exported: bool,
    is_retained: AtomicBool,
    request: OnceLock<TracedRequest>,
    started_monotonic: Duration,
    services: Arc<TraceServices>,
    state: Mutex<TraceState>,
}

#[derive(Debug, Default)]
struct TraceState {
    events: Vec<TraceEvent>,
    dropped_events: u64,
    spans: Vec<SpanData>,
    duration: Option<Duration>,
}

impl Trace {
    /// Returns the request, if the trace is retained and this node coordinates it.
    pub fn request(&self) -> Option<&TracedRequest> {
        self.request.get()
    }

    /// Returns the retained events.
    pub fn events(&self) -> Vec<TraceEvent> {
        self.state.lock().events.clone()
    }

    /// Returns the retained spans that have ended.
    pub fn spans(&self) -> Vec<SpanData> {
        self.state.lock().spans.clone()
    }

    /// Returns the request's duration, or `None` while it is in flight.
    pub fn duration(&self) -> Option<Duration> {
        self.state.lock().duration
    }

    /// Returns whether the trace is sent to the collector.
    pub fn is_exported(&self) -> bool {
        self.is_exported
    }

    fn is_retained(&self) -> bool {
        self.is_retained.load(Relaxed)
    }

    /// Returns the time since the Unix epoch, unaffected by clock changes since the start.
    fn now(&self) -> Duration {
        self.started_at + self.services.clock.monotonic().saturating_sub(self.started_monotonic)
    }

    fn new_span(
        &self,
        parent_id: Option<u64>,
        name: Cow<'static, str>,
        kind: SpanKind,
    ) -> SpanData {
        SpanData {
            trace_id: self.trace_id,
            id: self.services.random.next_u64().max(1),
            parent_id,
            name,
            kind,
            start: self.now(),
            duration: Duration::ZERO,
            attributes: Vec::with_capacity(if kind == SpanKind::Server { 16 } else { 0 }),
            events: Vec::new(),
            error: None,
        }
    }

    fn add_event(&self, now: Duration, activity: &str) {
        if !self.is_retained() {
            return;
        }
        let mut state = self.state.lock();
        if state.events.len() >= EVENTS_MAX {
            state.dropped_events += 1;
            return;
        }
        state.events.push(TraceEvent {
            elapsed: now.saturating_sub(self.started_at),
            activity: activity.to_owned(),
            thread: std::thread::current().name().unwrap_or("unnamed").to_owned(),
        });
    }

    fn add_span(&self, span: SpanData) {
        if self.is_retained() {
            let mut state = self.state.lock();
            // The root ends last, and must not be crowded out.
            let may_be_root = span.kind == SpanKind::Server && self.request().is_some();
            if state.spans.len() < SPANS_MAX + usize::from(may_be_root) {
                state.spans.push(span.clone());
            }
        }
        if let Some(export) = self.services.exporter.get().filter(|_| self.is_exported)
            && !export(span)
        {
            self.services.dropped.increment();
        }
    }

    fn finish(&self, now: Duration) {
        let elapsed = now.saturating_sub(self.started_at);
        let mut state = self.state.lock();
        if state.dropped_events > 0 {
            let activity = format!("{} more events were dropped", state.dropped_events);
            state.events.push(TraceEvent { elapsed, activity, thread: String::new() });
        }
        state.duration = Some(elapsed);
    }
}

/// Limits `text` to [`TEXT_BYTES_MAX`], releasing the allocation of a longer text.
fn truncated(mut text: String) -> String {
    if text.len() > TEXT_BYTES_MAX {
        text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        text.push('…');
        text.shrink_to_fit();
    }
    text
}

struct TraceServices {
    clock: Arc<dyn Clock>,
    random: Arc<dyn Random>,
    exporter: OnceLock<Box<dyn Fn(SpanData) -> bool + Send + Sync>>,
    exported: Arc<Counter>,
    dropped: Arc<Counter>,
}

/// Starts a node's traces, retains the most recent ones and passes spans to the exporter.
pub struct Tracer {
    services: Arc<TraceServices>,
    /// The bits of an `f64`.
    probability: AtomicU64,
    sessions: Mutex<VecDeque<Arc<Trace>>>,
    /// This node's parts of the sessions that peers coordinate.
    replica_traces: Mutex<VecDeque<Arc<Trace>>>,
}

impl Tracer {
    /// Creates a tracer that neither samples nor exports, and registers its metrics.
    pub fn new(clock: Arc<dyn Clock>, random: Arc<dyn Random>, registry: &Registry) -> Tracer {
        let services = TraceServices {
            clock,
            random,
            exporter: OnceLock::new(),
            exported: registry.counter(
                "helenus_trace_spans_exported_total",
                "Spans that the OTLP collector accepted.",
                Vec::new(),
            ),
            dropped: registry.counter(
                "helenus_trace_spans_dropped_total",
                "Spans lost because the OTLP collector was slow, unreachable or rejected them.",
                Vec::new(),
            ),
        };
        Tracer {
            services: Arc::new(services),
            probability: AtomicU64::new(0),
            sessions: Mutex::default(),
            replica_traces: Mutex::default(),
        }
    }

    /// Returns the fraction of requests that are sampled.
    #[inline]
    pub fn probability(&self) -> f64 {
        f64::from_bits(self.probability.load(Relaxed))
    }

    /// Sets the fraction of requests that are sampled, from 0 to 1.
    pub fn set_probability(&self, probability: f64) {
        self.probability.store(probability.to_bits(), Relaxed);
    }

    /// Decides whether to trace a request that did not ask for it. With an exporter, the decision
    /// of the client's `parent` span takes precedence over the probability.
    #[inline]
    pub fn should_sample(&self, parent: Option<&TraceParent>) -> bool {
        if let Some(parent) = parent.filter(|_| self.has_exporter()) {
            return parent.is_sampled;
        }
        let probability = self.probability();
        probability > 0.0 && ((next_random() >> 11) as f64) < probability * (1_u64 << 53) as f64
    }

    /// Starts the trace of a client request and returns its root span.
    pub fn begin(
        &self,
        session_id: [u8; 16],
        parent: Option<&TraceParent>,
        name: &'static str,
    ) -> Span {
        let trace_id = parent.map_or(session_id, |parent| parent.trace_id);
        let trace = self.new_trace(session_id, trace_id, true);
        let parent = Parent::Client(parent.map(|parent| parent.span_id));
        Span::start(trace, parent, name.into(), SpanKind::Server)
    }

    /// Retains a trace from now on, unless it is retained already. It is visible at once.
    pub fn retain(&self, trace: &Arc<Trace>, mut request: TracedRequest) {
        let truncate = |(name, value)| (truncated(name), truncated(value));
        request.parameters = request.parameters.into_iter().map(truncate).collect();
        if trace.request.set(request).is_ok() {
            retain_in(&mut self.sessions.lock(), trace);
        }
    }

    /// Starts the span in which this node serves a request of a peer's span.
    ///
    /// In `system_traces`, elapsed times count from the session's first request to this node.
    pub fn continue_trace(&self, parent: &SpanContext, name: String) -> Span {
        let new_trace = || self.new_trace(parent.session_id, parent.trace_id, parent.is_exported);
        let trace = if parent.is_retained {
            let session = find(&self.sessions.lock(), parent.session_id);
            let mut replica_traces = self.replica_traces.lock();
            session.or_else(|| find(&replica_traces, parent.session_id)).unwrap_or_else(|| {
                let trace = new_trace();
                retain_in(&mut replica_traces, &trace);
                trace
            })
        } else {
            new_trace()
        };
        Span::start(trace, Parent::Peer(parent.span_id), name.into(), SpanKind::Server)
    }

    fn new_trace(&self, session_id: [u8; 16], trace_id: [u8; 16], exports: bool) -> Arc<Trace> {
        let clock = &self.services.clock;
        Arc::new(Trace {
            session_id,
            started_at: Duration::from_micros(clock.wall_micros().max(0).unsigned_abs()),
            trace_id,
            is_exported: exports && self.has_exporter(),
            is_retained: AtomicBool::new(false),
            request: OnceLock::new(),
            started_monotonic: clock.monotonic(),
            services: self.services.clone(),
            state: Mutex::default(),
        })
    }

    /// Returns the retained traces: first those that this node coordinates, oldest first.
    pub fn traces(&self) -> Vec<Arc<Trace>> {
        let mut traces: Vec<_> = self.sessions.lock().iter().cloned().collect();
        traces.extend(self.replica_traces.lock().iter().cloned());
        traces
    }

    /// Passes every span to `export` as it ends, on the thread that ends it. `export` must not
    /// block, and returns `false` if it drops the span. Only the first call has an effect.
    pub fn enable_export(&self, export: impl Fn(SpanData) -> bool + Send + Sync + 'static) {
        self.services.exporter.get_or_init(|| Box::new(export));
    }

    fn has_exporter(&self) -> bool {
        self.services.exporter.get().is_some()
    }

    /// Counts the outcome of an export.
    pub fn record_export(&self, accepted_spans: u64, dropped_spans: u64) {
        self.services.exported.add(accepted_spans);
        self.services.dropped.add(dropped_spans);
    }
}

fn find(traces: &VecDeque<Arc<Trace>>, session_id: [u8; 16]) -> Option<Arc<Trace>> {
    traces.iter().rev().find(|trace| trace.session_id == session_id).cloned()
}

fn retain_in(traces: &mut VecDeque<Arc<Trace>>, trace: &Arc<Trace>) {
    trace.is_retained.store(true, Relaxed);
    if traces.len() >= SESSIONS_MAX {
        traces.pop_front();
    }
    traces.push_back(trace.clone());
}
