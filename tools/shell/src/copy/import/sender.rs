//! Sends the rows of a window to their replicas, in batches, and repeats the requests that fail.

mod lane;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use cql_lite::wire::{ErrorBody, ErrorKind, QueryOptions};
use futures_util::future::join_all;
use helenus_platform::backoff::Backoff;
use helenus_platform::clock::{Clock, RealClock};
use helenus_platform::runtime::Runtime;
use parking_lot::Mutex;

use super::clock::ClockOffset;
use super::ring::{CONTACT, Ring};
use super::window::{Entry, Order, Window};
use crate::copy::error::CopyError;
use crate::copy::options::CopyOptions;
use crate::copy::row_error::RowError;
use crate::error::{ShellError, format_server_error, is_client_error};
use crate::session::Session;
use lane::{Destination, Lane};

/// The size of a batch for one partition, to which no guardrail applies.
const BATCH_BYTES_MAX: usize = 64 << 10;
/// A batch for several partitions stays below the default thresholds of the warnings about it.
const MIXED_BATCH_PARTITIONS_MAX: usize = 10;
const MIXED_BATCH_BYTES_MAX: usize = 4 << 10;
/// Fewer requests do not repay another connection.
const REQUESTS_PER_CONNECTION_MIN: usize = 64;
/// Fewer rounds are sent one after another, with the write times of the nodes.
const STAMPED_ROUNDS_MIN: u32 = 8;
/// How long a node is avoided after its connection has failed.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(30);

/// What the sender shares with the thread that reads the input.
#[derive(Default)]
pub(super) struct SendState {
    pub(super) inserted: AtomicU64,
    rejected: AtomicU64,
    /// Asks the sender to leave its window incomplete.
    pub(super) stop: AtomicBool,
}

/// Consecutive entries of a window, in one request.
struct Request {
    entries: Range<usize>,
    attempts: u32,
}

/// The work on one window.
struct Job<'a> {
    window: &'a Window,
    options: &'a CopyOptions,
    query_options: QueryOptions<'static>,
    state: &'a SendState,
    /// The write time of the first round in microseconds, if the requests have their own.
    first_write_time: Option<i64>,
    /// The requests for the next pass.
    retries: Mutex<Vec<Request>>,
    /// By the index of the entry.
    failures: Mutex<Vec<(usize, RowError)>>,
}

struct Node {
    destination: Destination,
    lanes: Vec<Lane>,
    /// The monotonic time of its last failure.
    failed_at: Option<Duration>,
}

pub(super) struct Sender {
    nodes: Vec<Node>,
    ring: Ring,
    options: CopyOptions,
    query_options: QueryOptions<'static>,
    state: Arc<SendState>,
    clock: RealClock,
    clock_offset: ClockOffset,
    runtime: Arc<dyn Runtime>,
}

impl Sender {
    pub(super) fn new(
        session: &Session,
        ring: Ring,
        options: CopyOptions,
        query_options: QueryOptions<'static>,
        state: Arc<SendState>,
        clock_offset: ClockOffset,
    ) -> Sender {
        let node = |member| Node {
            destination: Destination::new(session, member, &options),
            lanes: (0..options.connections).map(|_| Lane::default()).collect(),
            failed_at: None,
        };
        let nodes = ring.members.iter().map(node).collect();
        let runtime = session.runtime.clone();
        Sender {
            nodes,
            ring,
            options,
            query_options,
            state,
            clock: RealClock::new(),
            clock_offset,
            runtime,
        }
    }

    /// Sends the rows of `window`, and adds those that fail to its failures.
    ///
    /// # Errors
    ///
    /// Fails if the import cannot go on. Then some rows have not been written or, if they are
    /// increments, are among the failures.
    pub(super) async fn send(&mut self, window: &mut Window) -> Result<(), ShellError> {
        window.sort();
        let now = self.clock.monotonic();
        for node in &mut self.nodes {
            node.failed_at.take_if(|failed_at| now >= *failed_at + RECONNECT_INTERVAL);
        }
        let (options, state) = (self.options.clone(), self.state.clone());
        let job = Job {
            window,
            options: &options,
            query_options: self.query_options,
            state: &state,
            first_write_time: None,
            retries: Mutex::default(),
            failures: Mutex::default(),
        };
        let mut result = Ok(());
        let mut start = 0;
        let is_done = window.order == Order::Stamped && self.send_stamped(&job).await;
        for round in window.entries.chunk_by(|a, b| a.round == b.round).filter(|_| !is_done) {
            *job.retries.lock() = self.batch(window, round, start);
            start += round.len();
            result = self.send_round(&job).await;
            if result.is_err() {
                break;
            }
        }
        let mut failures = job.failures.into_inner();
        if window.has_increments {
            let unsent = job.retries.into_inner().into_iter().flat_map(|request| request.entries);
            failures.extend(unsent.map(|index| (index, RowError::NotSent)));
        }
        for (index, error) in failures {
            window.failures.push((window.entries[index].place.clone(), error));
        }
        result
    }

    /// Sends many rounds at once, each with a write time one microsecond after the previous one's.
    ///
    /// Returns `false` if the whole window is still to be sent. A request cannot be repeated by itself:
    /// with its write time it would double a list, and with a new one it would overtake later rounds.
    async fn send_stamped(&mut self, job: &Job<'_>) -> bool {
        let entries = &job.window.entries;
        let last_round = entries.last().map_or(0, |entry| entry.round);
        if last_round < STAMPED_ROUNDS_MIN {
            return false;
        }
        let mut requests: Vec<Request> = Vec::new();
        for round in entries.chunk_by(|a, b| a.round == b.round) {
            let start = requests.last().map_or(0, |request| request.entries.end);
            requests.extend(self.batch(job.window, round, start));
        }
        let first_write_time = self.clock.wall_micros() + self.clock_offset.max;
        let attempt = Job {
            state: &SendState::default(),
            first_write_time: Some(first_write_time),
            retries: Mutex::new(requests),
            failures: Mutex::default(),
            ..*job
        };
        self.send_pass(&attempt).await;
        // Whatever is written next must win.
        let end = first_write_time + i64::from(last_round) + 1;
        let lead = end - (self.clock.wall_micros() + self.clock_offset.min);
        self.runtime.sleep(Duration::from_micros(lead.try_into().unwrap_or(0))).await;
        if !attempt.retries.lock().is_empty() || attempt.has_too_many_errors() {
            return false;
        }
        let inserted = attempt.state.inserted.load(Ordering::Relaxed);
        job.state.inserted.fetch_add(inserted, Ordering::Relaxed);
        for (entry, error) in attempt.failures.into_inner() {
            job.fail(entry, error);
        }
        true
    }

    /// Divides a round, which starts at the entry `start`, into requests.
    fn batch(&self, window: &Window, round: &[Entry], mut start: usize) -> Vec<Request> {
        let rows_max = if window.has_increments { 1 } else { self.options.batch_rows_max };
        let mut requests: Vec<Request> = Vec::new();
        // The range, the number of partitions and the size of the last request, if others may join it.
        let mut mixed = None;
        for partition in round.chunk_by(|a, b| a.token == b.token) {
            let size = |entry: &Entry| window.writes(entry).len();
            let bytes: usize = partition.iter().map(size).sum();
            let range = self.ring.range_of(partition[0].token);
            let is_small = partition.len() < self.options.batch_rows_min.min(rows_max + 1)
                && bytes <= MIXED_BATCH_BYTES_MAX;
            let end = start + partition.len();
            match (&mut mixed, requests.last_mut()) {
                (Some((last_range, partitions, total)), Some(last))
                    if is_small
                        && *last_range == range
                        && *partitions < MIXED_BATCH_PARTITIONS_MAX
                        && *total + bytes <= MIXED_BATCH_BYTES_MAX
                        && end - last.entries.start <= rows_max =>
                {
                    (last.entries.end, *partitions, *total) =
                        (end, *partitions + 1, *total + bytes);
                }
                _ => {
                    mixed = is_small.then_some((range, 1, bytes));
                    let mut total = 0;
                    let mut first = start;
                    for (index, entry) in (start..).zip(partition) {
                        if index > first
                            && (index - first == rows_max || total + size(entry) > BATCH_BYTES_MAX)
                        {
                            requests.push(Request { entries: first..index, attempts: 1 });
                            (first, total) = (index, 0);
                        }
                        total += size(entry);
                    }
                    requests.push(Request { entries: first..end, attempts: 1 });
                }
            }
            start = end;
        }
        requests
    }

    /// Sends the job's requests until each has succeeded or failed for good.
    ///
    /// Failed requests wait for the others, and then for a pause. Behind a full pipeline of new rows,
    /// an overloaded node would reject them again.
    async fn send_round(&mut self, job: &Job<'_>) -> Result<(), ShellError> {
        let mut backoff = Backoff::default();
        let mut outages = 0;
        loop {
            let error = self.send_pass(job).await;
            if job.has_too_many_errors() {
                return Err(CopyError::TooManyInsertErrors(job.options.insert_errors_max).into());
            }
            if job.retries.lock().is_empty() {
                return Ok(());
            }
            if job.is_stopped() {
                return Err(ShellError::Interrupted);
            }
            if let Some(error) = error
                && self.nodes.iter().all(|node| node.failed_at.is_some())
            {
                outages += 1;
                let is_permanent =
                    matches!(&error, ShellError::Server(body) if is_client_error(body));
                if is_permanent || outages >= job.options.attempts_max {
                    return Err(error);
                }
                for node in &mut self.nodes {
                    node.failed_at = None;
                }
            }
            self.runtime.sleep(backoff.next_delay()).await;
        }
    }

    /// Sends each request once. Returns the error of the first node whose connection has failed.
    async fn send_pass(&mut self, job: &Job<'_>) -> Option<ShellError> {
        let mut queues: Vec<Mutex<VecDeque<Request>>> =
            self.nodes.iter().map(|_| Mutex::default()).collect();
        for request in std::mem::take(&mut *job.retries.lock()) {
            let mut candidates =
                self.ring.candidates(job.window.entries[request.entries.start].token);
            let node = candidates.find(|node| self.nodes[*node].failed_at.is_none());
            let node = node.or_else(|| self.nodes.iter().position(|node| node.failed_at.is_none()));
            queues[node.unwrap_or(CONTACT)].get_mut().push_back(request);
        }
        let mut runs = Vec::new();
        for (index, (Node { destination, lanes, .. }, queue)) in
            self.nodes.iter_mut().zip(&queues).enumerate()
        {
            let count = queue.lock().len().div_ceil(REQUESTS_PER_CONNECTION_MIN);
            let destination = &*destination;
            for lane in lanes.iter_mut().take(count) {
                runs.push(async move { (index, lane.run(destination, job, queue).await) });
            }
        }
        let mut first_error = None;
        for (index, result) in join_all(runs).await {
            if let Err(error) = result {
                self.nodes[index].failed_at = Some(self.clock.monotonic());
                first_error.get_or_insert(error);
            }
        }
        job.retries.lock().extend(queues.into_iter().flat_map(Mutex::into_inner));
        first_error
    }
}

impl Job<'_> {
    fn has_too_many_errors(&self) -> bool {
        self.state.rejected.load(Ordering::Relaxed) > self.options.insert_errors_max
    }

    /// Returns whether no more requests are started. Increments go on after Ctrl-C, so that the import
    /// can resume after their window.
    fn is_stopped(&self) -> bool {
        self.has_too_many_errors()
            || !self.window.has_increments && self.state.stop.load(Ordering::Relaxed)
    }

    fn fail(&self, entry: usize, error: RowError) {
        self.state.rejected.fetch_add(1, Ordering::Relaxed);
        self.failures.lock().push((entry, error));
    }

    fn on_success(&self, request: &Request) {
        self.state.inserted.fetch_add(request.entries.len() as u64, Ordering::Relaxed);
    }

    /// Handles a request whose connection has failed before the response.
    fn on_loss(&self, request: Request, cause: &ShellError) {
        if self.window.has_increments {
            self.failures
                .lock()
                .push((request.entries.start, RowError::UnknownOutcome(cause.to_string())));
        } else {
            self.retries.lock().push(request);
        }
    }

    /// Handles an error response. `queue` is that of the node.
    fn on_error(&self, request: Request, error: ErrorBody, queue: &Mutex<VecDeque<Request>>) {
        use ErrorKind::{
            Bootstrapping, CasWriteUnknown, Overloaded, Unavailable, Unprepared, WriteFailure,
            WriteTimeout,
        };
        let Request { entries, attempts } = request;
        let has_no_effect =
            matches!(error.kind, Bootstrapping | Unavailable { .. } | Unprepared { .. });
        let is_transient = has_no_effect
            || matches!(
                error.kind,
                Overloaded | WriteTimeout { .. } | WriteFailure { .. } | CasWriteUnknown { .. }
            );
        if self.window.has_increments && !has_no_effect && !is_client_error(&error) {
            self.fail(entries.start, RowError::UnknownOutcome(format_server_error(&error)));
        } else if is_transient && attempts < self.options.attempts_max {
            self.retries.lock().push(Request { entries, attempts: attempts + 1 });
        } else if entries.len() > 1 {
            // Only one of the rows may be at fault.
            let mut queue = queue.lock();
            for index in entries.rev() {
                queue.push_front(Request { entries: index..index + 1, attempts });
            }
        } else {
            self.fail(entries.start, RowError::Rejected(error));
        }
    }
}
