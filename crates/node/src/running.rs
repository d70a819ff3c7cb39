//! Requests that are being executed, for whoever asks what the node is busy with. One that is
//! answered on its connection's task is over within some hundred microseconds and never comes here.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use helenus_query::Prepared;

/// Parts of the list, each with a lock of its own; a connection's requests are in one of them.
const PARTS: usize = 32;

/// A request that is being executed.
#[derive(Debug, Clone)]
pub(super) struct RunningRequest {
    pub(super) client: SocketAddr,
    pub(super) stream: i16,
    pub(super) statement: Arc<Prepared>,
    /// Further statements of the same batch.
    pub(super) others: usize,
    /// When it was found to need longer.
    pub(super) since: Duration,
    /// What it has waited for a worker since, without the wait that it may be in.
    waited: Duration,
    /// Since when it waits for a worker, if it does.
    waits_since: Option<Duration>,
}

impl RunningRequest {
    /// For how long it has waited for a worker, all in all.
    pub(super) fn waited(&self, now: Duration) -> Duration {
        let waits = self.waits_since.map_or(Duration::ZERO, |since| now.saturating_sub(since));
        self.waited + waits
    }
}

/// A part of the list: places, some of them free.
#[derive(Debug, Default)]
struct Part {
    places: Vec<Option<RunningRequest>>,
    free: Vec<usize>,
}

/// All of them.
#[derive(Debug, Default)]
pub(super) struct RunningRequests {
    parts: [Mutex<Part>; PARTS],
}

impl RunningRequests {
    fn part(&self, client: SocketAddr) -> MutexGuard<'_, Part> {
        // Ports of clients are handed out one after the other.
        let part = usize::from(client.port()) % PARTS;
        #[expect(clippy::indexing_slicing, reason = "taken modulo the length")]
        self.parts[part].lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lists a request until the ticket is dropped.
    pub(super) fn enter(
        self: &Arc<Self>,
        (client, stream): (SocketAddr, i16),
        statement: Arc<Prepared>,
        others: usize,
        since: Duration,
    ) -> Ticket {
        let request = RunningRequest {
            client,
            stream,
            statement,
            others,
            since,
            waited: Duration::ZERO,
            waits_since: None,
        };
        let mut part = self.part(client);
        let place = part.free.pop().unwrap_or(part.places.len());
        match part.places.get_mut(place) {
            Some(free) => *free = Some(request),
            None => part.places.push(Some(request)),
        }
        Ticket { running: self.clone(), client, place }
    }

    /// Those of this moment, the oldest first.
    pub(super) fn all(&self) -> Vec<RunningRequest> {
        let mut all = Vec::new();
        for part in &self.parts {
            let part = part.lock().unwrap_or_else(PoisonError::into_inner);
            all.extend(part.places.iter().flatten().cloned());
        }
        all.sort_by_key(|request| request.since);
        all
    }
}

/// A request's place in the list.
#[derive(Debug)]
pub(super) struct Ticket {
    running: Arc<RunningRequests>,
    client: SocketAddr,
    place: usize,
}

impl Ticket {
    /// From now on it waits for a worker.
    pub(super) fn waits(&self, now: Duration) {
        self.change(|request| request.waits_since = Some(now));
    }

    /// A worker has it.
    pub(super) fn works(&self, now: Duration) {
        self.change(|request| {
            request.waited = request.waited(now);
            request.waits_since = None;
        });
    }

    fn change(&self, change: impl FnOnce(&mut RunningRequest)) {
        let mut part = self.running.part(self.client);
        if let Some(Some(request)) = part.places.get_mut(self.place) {
            change(request);
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut part = self.running.part(self.client);
        if let Some(place) = part.places.get_mut(self.place) {
            *place = None;
            part.free.push(self.place);
        }
        // After a burst the memory goes back.
        if part.free.len() == part.places.len() {
            *part = Part::default();
        }
    }
}
