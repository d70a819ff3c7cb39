//! Offloading: spreads the requests of a saturated connection over the runtime's threads.
//!
//! A connection that keeps a core busy packs its requests into batches. Each [`OffloadedBatch`]
//! runs as a task and then returns to the connection, which holds or sends its responses. A backlog
//! too small to fill a batch runs inline, since a handover costs as much as several requests. With
//! all its batches in flight, the connection waits, ready to replace one as soon as it returns.
//!
//! Offloaded reads start after the requests that precede them, but may be overtaken by later ones.
//!
//! A connection with few reads offloads *commutative* writes instead. They receive their timestamps
//! in order, which makes their order of execution irrelevant. Any other statement is a *barrier*: it
//! waits for the writes before it, and ends offloading for the current window.
//!
//! An offloaded request counts as deferred, so the same limits and draining apply.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use cql_lite::wire::Request;
use helenus_platform::budget::Budget;
use helenus_platform::meter::WorkClass;
use helenus_telemetry::OperationType;

use super::dispatch::{AdmittedRequest, Dispatched, Dispatcher};
use super::in_flight::InFlight;
use super::{Connection, ConnectionStage, Services};
use crate::handler::Client;
use crate::memory::{BASE_BYTES, ConnectionReservation, ResponseMemory};

/// The interval over which a connection's load is measured.
const LOAD_WINDOW: Duration = Duration::from_millis(10);
/// Execution time, as a percentage of elapsed time, from which a connection is saturated. Socket
/// I/O is not measured and takes most of the remainder.
const SATURATION_PERCENT: u32 = 75;
/// The same for writes, which also wait for the commit log.
const WRITE_SATURATION_PERCENT: u32 = 50;
/// The share of the execution time from which reads are offloaded, and not writes.
const READ_SHARE_PERCENT_MIN: u32 = 25;
/// The estimated execution time of a full batch.
const BATCH_TIME: Duration = Duration::from_micros(200);
const BATCH_REQUESTS_MAX: usize = 128;
/// A batch is full at this size, and a larger request runs inline.
const BATCH_REQUEST_BYTES_MAX: usize = 32 << 10;
/// A batch returns to its connection after this time or output, even if requests remain. This
/// limits the effect of a wrong estimate, and applies backpressure to a client that does not read.
const RUN_TIME_MAX: Duration = Duration::from_millis(1);
const RUN_OUTPUT_BYTES_MAX: usize = 256 << 10;

/// Measures a connection's execution time, both inline and offloaded.
#[derive(Debug, Default)]
pub(super) struct LoadMeter {
    window_start: Duration,
    busy_time: Duration,
    reads: Load,
    writes: Load,
    /// The requests that fill a batch, or `None` if the last window was not saturated.
    batch_requests: Option<usize>,
    /// Whether those requests are writes, and not reads.
    offloads_writes: bool,
}

#[derive(Debug, Default, Clone, Copy)]
struct Load {
    requests: u32,
    time: Duration,
}

impl LoadMeter {
    pub(super) fn advance(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(self.window_start);
        if elapsed < LOAD_WINDOW {
            return;
        }
        let offloads_writes = self.reads.time * 100 < self.busy_time * READ_SHARE_PERCENT_MIN;
        let threshold = if offloads_writes { WRITE_SATURATION_PERCENT } else { SATURATION_PERCENT };
        let is_saturated = self.busy_time * 100 >= elapsed * threshold;
        let load = if offloads_writes { self.writes } else { self.reads };
        *self = LoadMeter { window_start: now, ..LoadMeter::default() };
        if is_saturated && !load.time.is_zero() {
            let requests = (BATCH_TIME * load.requests).as_nanos().div_ceil(load.time.as_nanos());
            self.batch_requests = Some(requests.clamp(1, BATCH_REQUESTS_MAX as u128) as usize);
            self.offloads_writes = offloads_writes;
        }
    }

    pub(super) fn record(&mut self, operation_type: OperationType, requests: u32, time: Duration) {
        self.busy_time += time;
        let load = match operation_type {
            OperationType::Read | OperationType::Range => &mut self.reads,
            OperationType::Write => &mut self.writes,
            OperationType::Other => return,
        };
        load.requests = load.requests.saturating_add(requests);
        load.time += time;
    }
}

/// A connection's offloading state.
#[derive(Default)]
pub(super) struct Offload {
    pub(super) load: LoadMeter,
    /// The batch being filled. Always `None` between turns.
    open: Option<OffloadedBatch>,
    /// Batches waiting for the socket task to spawn them.
    runnable: VecDeque<OffloadedBatch>,
    /// Runnable and running batches.
    in_flight: usize,
    /// Requests in those batches, which also count as deferred.
    pub(super) requests: usize,
    /// Open, runnable and running batches of writes.
    write_batches: usize,
    /// Whether the next request waits for those batches.
    pub(super) is_at_barrier: bool,
    /// Buffered input behind the current request.
    pub(super) pipelined_bytes: usize,
    /// Requests offloaded since the connection was opened.
    pub(super) total_requests: u64,
}

impl Offload {
    /// Returns the timestamp of a write that may be offloaded, or raises the barrier if `request` must
    /// wait for such writes.
    #[inline]
    pub(super) fn order_after_writes(
        &mut self,
        services: &Services,
        client: &Client,
        request: &Request<'_>,
    ) -> Option<i64> {
        if !self.load.offloads_writes && self.write_batches == 0 {
            return None;
        }
        let timestamp = services.handler.commutative_timestamp(client, request);
        if timestamp.is_none() {
            self.is_at_barrier = self.write_batches > 0;
            self.load.offloads_writes = false;
            self.load.batch_requests = None;
        }
        timestamp
    }

    /// Adds a request to a batch. Returns `false` if it must run inline.
    #[inline]
    pub(super) fn try_add(
        &mut self,
        dispatcher: &Dispatcher<'_>,
        deferred: &mut InFlight,
        request: AdmittedRequest,
        frame_bytes: usize,
        body: &[u8],
        decoded: &Request<'_>,
    ) -> bool {
        let Some(batch_requests) = self.load.batch_requests else { return false };
        let Dispatcher { services, client, memory, .. } = *dispatcher;
        let buffered_requests = self.pipelined_bytes / frame_bytes;
        let has_batch = self.open.is_some()
            || self.should_open_batch(services, deferred, batch_requests, buffered_requests);
        let has_writes = self.load.offloads_writes;
        if !has_batch
            || body.len() > BATCH_REQUEST_BYTES_MAX
            || !has_writes && !services.handler.is_read(client, decoded)
        {
            return false;
        }
        debug_assert_eq!(has_writes, request.timestamp.is_some());
        if has_writes && self.open.is_none() {
            self.write_batches += 1;
        }
        let batch = self.open.get_or_insert_with(|| OffloadedBatch {
            has_writes,
            services: services.clone(),
            client: client.clone(),
            response_memory: memory.clone(),
            reservation: ConnectionReservation::new(&services.memory),
            queued: VecDeque::with_capacity(batch_requests),
            bodies: BytesMut::new(),
            results: Vec::new(),
            output: BytesMut::new(),
            run_time: Duration::ZERO,
        });
        batch.queued.push_back(request);
        batch.bodies.extend_from_slice(body);
        self.total_requests += 1;
        if batch.queued.len() >= batch_requests || batch.bodies.len() >= BATCH_REQUEST_BYTES_MAX {
            self.seal_batch(services, deferred);
        }
        true
    }

    fn should_open_batch(
        &self,
        services: &Services,
        deferred: &InFlight,
        batch_requests: usize,
        buffered_requests: usize,
    ) -> bool {
        let limits = &services.limits;
        // A lone request has nothing to run in parallel with.
        let has_concurrency = buffered_requests > 0 || self.in_flight > 0;
        has_concurrency
            && buffered_requests + 1 >= batch_requests
            && limits.offloaded_batches_max > 0
            // Leave headroom, so that offloading alone does not overload the connection.
            && deferred.count() + batch_requests <= limits.config.deferred_max / 2
            && !services.memory.is_low()
    }

    /// Returns whether the connection is at a barrier, or has as many batches in flight as it may.
    pub(super) fn blocks_connection(&self, services: &Services) -> bool {
        self.is_at_barrier || self.in_flight >= services.limits.offloaded_batches_max.max(1)
    }

    /// Returns whether the turn should end after offloading a request of `frame_bytes`, because the
    /// rest of the input would run inline and delay the start of the batches.
    pub(super) fn should_end_turn(
        &self,
        services: &Services,
        deferred: &InFlight,
        frame_bytes: usize,
    ) -> bool {
        let buffered_requests = (self.pipelined_bytes / frame_bytes).saturating_sub(1);
        let fills_batch =
            |requests| self.should_open_batch(services, deferred, requests, buffered_requests);
        self.open.is_none() && !self.load.batch_requests.is_some_and(fills_batch)
    }

    /// Makes the open batch runnable.
    pub(super) fn seal_batch(&mut self, services: &Services, deferred: &mut InFlight) {
        let Some(mut batch) = self.open.take() else { return };
        let count = batch.queued.len();
        deferred.add(count, &services.metrics);
        self.requests += count;
        services.metrics.offloaded.add(count as u64);
        batch.account_memory();
        self.in_flight += 1;
        self.runnable.push_back(batch);
    }
}

/// Reads or commutative writes of one connection that execute together on another task.
pub(crate) struct OffloadedBatch {
    /// Such a batch always runs to its end, even if the client has left.
    pub(crate) has_writes: bool,
    services: Services,
    client: Client,
    response_memory: Arc<ResponseMemory>,
    /// Covers `bodies` and `output`.
    reservation: ConnectionReservation,
    queued: VecDeque<AdmittedRequest>,
    /// The uncompressed bodies of `queued`.
    bodies: BytesMut,
    /// The results of the last run, each with the length of its frame in `output`.
    results: Vec<(Dispatched, usize)>,
    output: BytesMut,
    run_time: Duration,
}

impl OffloadedBatch {
    /// Executes queued requests without blocking. Pass the batch to [`Connection::complete_batch`].
    pub(crate) fn run(&mut self) {
        let services = &self.services;
        let client = &self.client;
        let memory = &self.response_memory;
        let dispatcher = Dispatcher { services, client, memory, class: WorkClass::Inline };
        let started_at = services.clock.monotonic();
        self.run_time = Duration::ZERO;
        self.results.reserve(self.queued.len());
        while (self.has_writes
            || self.run_time < RUN_TIME_MAX && self.output.len() < RUN_OUTPUT_BYTES_MAX)
            && let Some(request) = self.queued.pop_front()
        {
            let body = self.bodies.get(..request.body_bytes).unwrap_or_default();
            let mut budget = Budget::new(services.limits.turn_work_units);
            let start = self.output.len();
            let result = dispatcher.dispatch_saved(request, body, &mut budget, &mut self.output);
            self.results.push((result, self.output.len() - start));
            self.bodies.advance(request.body_bytes);
            self.run_time = services.clock.monotonic().saturating_sub(started_at);
        }
        services.handler.end_turn();
        self.account_memory();
    }

    /// Reserves the buffers' memory even beyond the limit: no batch is opened while memory is low.
    fn account_memory(&mut self) {
        let bytes = BASE_BYTES + self.bodies.capacity() + self.output.capacity();
        self.reservation.force_grow(bytes);
        self.reservation.shrink(bytes);
    }
}

impl Connection {
    /// Returns a batch to run. Reads wait while their responses could not be sent.
    pub(crate) fn next_batch(&mut self) -> Option<OffloadedBatch> {
        if self.stage == ConnectionStage::Closing || self.is_output_full() {
            let index = self.offload.runnable.iter().position(|batch| batch.has_writes)?;
            return self.offload.runnable.remove(index);
        }
        self.offload.runnable.pop_front()
    }

    /// Accepts the results of a batch that has run, and requeues it if requests remain.
    pub(crate) fn complete_batch(&mut self, mut batch: OffloadedBatch) {
        let count = batch.results.len();
        self.in_flight.remove(count, &self.services.metrics);
        self.offload.requests -= count;
        let mut operation_type = OperationType::Read;
        if batch.has_writes {
            operation_type = OperationType::Write;
            self.offload.write_batches -= 1;
            self.offload.is_at_barrier &= self.offload.write_batches > 0;
        }
        self.offload.load.record(operation_type, count as u32, batch.run_time);
        self.now = self.services.clock.monotonic();
        let mut output = std::mem::take(&mut batch.output);
        // Release the output's reservation first, since the connection reserves it again.
        batch.account_memory();
        for (result, frame_bytes) in batch.results.drain(..) {
            let start = self.output.ready.len();
            if frame_bytes > 0 {
                self.output.ready.extend_from_slice(output.get(..frame_bytes).unwrap_or_default());
                output.advance(frame_bytes);
            }
            self.accept(start, result);
        }
        if batch.queued.is_empty() {
            self.offload.in_flight -= 1;
        } else {
            self.offload.runnable.push_back(batch);
        }
    }
}
