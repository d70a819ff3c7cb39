//! The list of deferred requests in flight, for diagnostics.
//!
//! Fast path requests complete within a few hundred microseconds and are not listed.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use helenus_platform::stripe::{CachePadded, LocalArc};
use helenus_query::Prepared;
use parking_lot::Mutex;

/// Number of independently locked shards. All requests of a connection use the same shard.
const SHARDS: usize = 256;
/// Slots that an idle shard keeps, so that a pipelining client does not regrow it on every turn.
const IDLE_SLOTS_MAX: usize = 256;

/// A deferred request in flight.
#[derive(Debug, Clone)]
pub struct RunningRequest {
    /// The address of the client.
    pub client: SocketAddr,
    /// The stream id of the request on its connection.
    pub stream: i16,
    /// The statement, or the first one of a batch.
    pub statement: LocalArc<Prepared>,
    /// Number of further statements in the same batch.
    pub extra_statements: usize,
    /// The time at which the request left the fast path.
    pub deferred_at: Duration,
    /// Time spent queued for a worker, excluding the current wait.
    queue_time: Duration,
    /// The start of the current wait for a worker, if any.
    queued_since: Option<Duration>,
}

impl RunningRequest {
    /// Returns the total time spent queued for a worker.
    pub fn queue_time(&self, now: Duration) -> Duration {
        let current_wait =
            self.queued_since.map_or(Duration::ZERO, |start| now.saturating_sub(start));
        self.queue_time + current_wait
    }
}

/// A slab of requests.
#[derive(Debug, Default)]
struct Shard {
    slots: Vec<Option<RunningRequest>>,
    free_slots: Vec<usize>,
}

type SharedShard = Arc<CachePadded<Mutex<Shard>>>;

/// The deferred requests in flight on all connections.
#[derive(Debug)]
pub struct RunningRequests {
    shards: Box<[OnceLock<SharedShard>]>,
}

impl Default for RunningRequests {
    fn default() -> RunningRequests {
        RunningRequests { shards: vec![OnceLock::new(); SHARDS].into() }
    }
}

impl RunningRequests {
    /// Lists a request until the returned ticket is dropped.
    pub fn register(
        &self,
        (client, stream): (SocketAddr, i16),
        statement: LocalArc<Prepared>,
        extra_statements: usize,
        deferred_at: Duration,
    ) -> RequestTicket {
        let request = RunningRequest {
            client,
            stream,
            statement,
            extra_statements,
            deferred_at,
            queue_time: Duration::ZERO,
            queued_since: None,
        };
        // Linux gives clients even ports.
        let home = self.shards[usize::from(client.port() / 2) % SHARDS].get_or_init(Arc::default);
        let mut shard = home.0.lock();
        let slot = shard.free_slots.pop().unwrap_or(shard.slots.len());
        match shard.slots.get_mut(slot) {
            Some(entry) => *entry = Some(request),
            None => shard.slots.push(Some(request)),
        }
        RequestTicket { shard: home.clone(), slot }
    }

    /// Returns a snapshot of the running requests, oldest first.
    pub fn snapshot(&self) -> Vec<RunningRequest> {
        let mut requests = Vec::new();
        for shard in self.shards.iter().filter_map(OnceLock::get) {
            let shard = shard.0.lock();
            requests.extend(shard.slots.iter().flatten().cloned());
        }
        requests.sort_by_key(|request| request.deferred_at);
        requests
    }
}

/// Keeps a request in the list until dropped.
#[derive(Debug)]
pub struct RequestTicket {
    shard: SharedShard,
    slot: usize,
}

impl RequestTicket {
    /// Records that the request was queued for a worker.
    pub fn mark_queued(&self, now: Duration) {
        self.update(|request| request.queued_since = Some(now));
    }

    /// Records that a worker picked up the request.
    pub fn mark_running(&self, now: Duration) {
        self.update(|request| {
            request.queue_time = request.queue_time(now);
            request.queued_since = None;
        });
    }

    fn update(&self, update: impl FnOnce(&mut RunningRequest)) {
        let mut shard = self.shard.0.lock();
        if let Some(Some(request)) = shard.slots.get_mut(self.slot) {
            update(request);
        }
    }
}

impl Drop for RequestTicket {
    fn drop(&mut self) {
        let mut shard = self.shard.0.lock();
        if let Some(slot) = shard.slots.get_mut(self.slot) {
            *slot = None;
            shard.free_slots.push(self.slot);
        }
        // Release the slab's memory after a burst.
        if shard.free_slots.len() == shard.slots.len() && shard.slots.len() > IDLE_SLOTS_MAX {
            *shard = Shard::default();
        }
    }
}
