//! In-memory query traces, bounded in number and size. Untraced requests never reach this module.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use helenus_platform::clock::Clock;
use parking_lot::Mutex;

/// Maximum number of traces retained for coordinated sessions. The same limit applies separately to
/// replica traces. The oldest is evicted first.
const SESSIONS_MAX: usize = 512;
/// Maximum number of events per trace. Later ones are only counted.
const EVENTS_MAX: usize = 128;
/// Longer strings are truncated.
const TEXT_BYTES_MAX: usize = 1024;

/// The details of a request that are known before it runs.
#[derive(Debug)]
pub struct TraceStart {
    /// The session id returned to the client, a version 1 UUID.
    pub id: [u8; 16],
    /// The request's opcode name, such as `QUERY`.
    pub command: &'static str,
    /// A description of the request.
    pub request: &'static str,
    /// The statement, consistency level and other request parameters.
    pub parameters: BTreeMap<String, String>,
    /// The client's address.
    pub client: IpAddr,
}

/// One step of a traced request.
#[derive(Debug, Clone)]
pub struct TraceEvent {
    /// Time since the start of the request.
    pub elapsed: Duration,
    /// A description of the step.
    pub activity: String,
    /// The name of the executing thread.
    pub thread: String,
}

/// The trace of one request.
pub struct Trace {
    /// The request details.
    pub start: TraceStart,
    /// The start time in microseconds since the Unix epoch.
    pub started_at: i64,
    started_monotonic: Duration,
    clock: Arc<dyn Clock>,
    state: Mutex<TraceState>,
}

#[derive(Debug, Default)]
struct TraceState {
    events: Vec<TraceEvent>,
    dropped_events: u64,
    duration: Option<Duration>,
}

impl std::fmt::Debug for Trace {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Trace").field("start", &self.start).finish_non_exhaustive()
    }
}

impl Trace {
    /// Records an event at the current time.
    pub fn event(&self, activity: impl Into<String>) {
        let elapsed = self.clock.monotonic().saturating_sub(self.started_monotonic);
        let mut state = self.lock();
        if state.events.len() >= EVENTS_MAX {
            state.dropped_events += 1;
            return;
        }
        let activity = truncated(activity.into());
        let thread = std::thread::current().name().unwrap_or("unnamed").to_owned();
        state.events.push(TraceEvent { elapsed, activity, thread });
    }

    /// Completes the trace. Called when the response can be sent.
    pub fn finish(&self) {
        let elapsed = self.clock.monotonic().saturating_sub(self.started_monotonic);
        let mut state = self.lock();
        if state.dropped_events > 0 {
            let activity = format!("{} more events were dropped", state.dropped_events);
            let thread = String::new();
            state.events.push(TraceEvent { elapsed, activity, thread });
        }
        state.duration = Some(elapsed);
    }

    /// Returns the events recorded so far.
    pub fn events(&self) -> Vec<TraceEvent> {
        self.lock().events.clone()
    }

    /// Returns the request's duration, or `None` while it is in flight.
    pub fn duration(&self) -> Option<Duration> {
        self.lock().duration
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, TraceState> {
        self.state.lock()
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

/// A node's most recent traces.
pub struct Traces {
    clock: Arc<dyn Clock>,
    sessions: Mutex<VecDeque<Arc<Trace>>>,
    /// This node's events for sessions that peers coordinate.
    replica_traces: Mutex<VecDeque<Arc<Trace>>>,
}

impl std::fmt::Debug for Traces {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Traces")
    }
}

impl Traces {
    /// Creates an empty trace store.
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Traces { clock, sessions: Mutex::default(), replica_traces: Mutex::default() }
    }

    /// Starts a trace, which is immediately visible to readers.
    pub fn begin(&self, mut start: TraceStart) -> Arc<Trace> {
        let truncate = |(name, value)| (truncated(name), truncated(value));
        start.parameters = start.parameters.into_iter().map(truncate).collect();
        self.insert(&mut self.sessions.lock(), start)
    }

    /// Returns the trace that records this node's events for session `id`, on behalf of a request
    /// from `peer`. Elapsed times count from the session's first request to this node.
    pub fn replica_trace(&self, id: [u8; 16], peer: IpAddr) -> Arc<Trace> {
        let find = |traces: &VecDeque<Arc<Trace>>| {
            traces.iter().rev().find(|trace| trace.start.id == id).cloned()
        };
        let coordinator_trace = find(&self.sessions.lock());
        let mut replica_traces = self.replica_traces.lock();
        coordinator_trace.or_else(|| find(&replica_traces)).unwrap_or_else(|| {
            let parameters = BTreeMap::new();
            let start = TraceStart { id, command: "", request: "", parameters, client: peer };
            self.insert(&mut replica_traces, start)
        })
    }

    fn insert(&self, traces: &mut VecDeque<Arc<Trace>>, start: TraceStart) -> Arc<Trace> {
        let trace = Arc::new(Trace {
            start,
            started_at: self.clock.wall_micros(),
            started_monotonic: self.clock.monotonic(),
            clock: self.clock.clone(),
            state: Mutex::default(),
        });
        if traces.len() >= SESSIONS_MAX {
            traces.pop_front();
        }
        traces.push_back(trace.clone());
        trace
    }

    /// Returns the retained traces of sessions that peers coordinate, oldest first. Only their ids
    /// and events are meaningful.
    pub fn replica_traces(&self) -> Vec<Arc<Trace>> {
        self.replica_traces.lock().iter().cloned().collect()
    }

    /// Returns the retained traces of sessions that this node coordinates, oldest first.
    pub fn sessions(&self) -> Vec<Arc<Trace>> {
        let sessions = self.sessions.lock();
        sessions.iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use helenus_platform::clock::ManualClock;

    use super::*;

    fn start(number: u8, query: &str) -> TraceStart {
        TraceStart {
            id: [number; 16],
            command: "QUERY",
            request: "Execute CQL3 query",
            parameters: BTreeMap::from([("query".to_owned(), query.to_owned())]),
            client: IpAddr::from([127, 0, 0, 1]),
        }
    }

    #[test]
    fn trace_count_and_size_are_bounded() {
        let traces = Traces::new(Arc::new(ManualClock::new(5)));
        let first = traces.begin(start(0, &"ü".repeat(10_000)));
        assert!(first.start.parameters["query"].capacity() < TEXT_BYTES_MAX + 8);
        for index in 0..EVENTS_MAX + 10 {
            first.event(format!("step {index} {}", "x".repeat(5000)));
        }
        assert_eq!(first.duration(), None);
        first.finish();
        let events = first.events();
        assert_eq!(events.len(), EVENTS_MAX + 1);
        assert_eq!(events[EVENTS_MAX].activity, "10 more events were dropped");
        assert!(events.iter().all(|event| event.activity.capacity() < TEXT_BYTES_MAX + 8));
        assert!(first.duration().is_some());
        for number in 0..SESSIONS_MAX {
            traces.begin(start(u8::try_from(number % 256).unwrap(), "x"));
        }
        let sessions = traces.sessions();
        assert_eq!(sessions.len(), SESSIONS_MAX);
        assert!(
            !sessions.iter().any(|trace| Arc::ptr_eq(trace, &first)),
            "the oldest trace is evicted"
        );
    }

    #[test]
    fn events_record_elapsed_time() {
        let clock = Arc::new(ManualClock::new(7));
        let traces = Traces::new(clock.clone());
        let trace = traces.begin(start(1, "x"));
        clock.advance(Duration::from_micros(250));
        trace.event("one");
        clock.advance(Duration::from_micros(50));
        trace.finish();
        assert_eq!(trace.events()[0].elapsed, Duration::from_micros(250));
        assert_eq!(trace.duration(), Some(Duration::from_micros(300)));
    }

    #[test]
    fn replica_traces_are_reused_bounded_and_not_listed_as_sessions() {
        let traces = Traces::new(Arc::new(helenus_platform::clock::ManualClock::new(0)));
        let join =
            |id: usize| traces.replica_trace((id as u128).to_be_bytes(), [10, 0, 0, 1].into());
        assert!(Arc::ptr_eq(&join(0), &join(0)));
        (1..=SESSIONS_MAX).for_each(|id| drop(join(id)));
        assert_eq!((traces.sessions().len(), traces.replica_traces().len()), (0, SESSIONS_MAX));
    }
}
