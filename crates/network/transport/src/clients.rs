//! Registry of connected clients, for introspection. Each connection updates its own entry.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cql_lite::wire::ProtocolVersion;
use helenus_platform::net::ConnectionSlots;
use helenus_request::identity::Identity;
use parking_lot::{Mutex, MutexGuard};

use crate::connection::ResumeSchedule;

/// A snapshot of one client connection.
#[derive(Debug, Clone)]
pub struct ClientState {
    /// The client's address.
    pub address: SocketAddr,
    /// Whether STARTUP and login have completed.
    pub is_ready: bool,
    /// The identity that the client has logged in as.
    pub identity: Identity,
    /// The TLS protocol version, if the connection is encrypted.
    pub tls_protocol: Option<&'static str>,
    /// The TLS cipher suite, if the connection is encrypted.
    pub tls_cipher_suite: Option<&'static str>,
    /// The negotiated protocol version.
    pub version: ProtocolVersion,
    /// The STARTUP options, with upper-case keys.
    pub options: Arc<[(String, String)]>,
    /// The keyspace selected by USE.
    pub keyspace: Option<Arc<str>>,
    /// Number of requests executed.
    pub requests: u64,
}

#[derive(Debug)]
struct ClientEntry {
    /// Written only by the owning connection.
    requests: AtomicU64,
    state: Mutex<ClientState>,
}

/// The registry of a server's client connections.
#[derive(Debug, Default)]
pub struct Clients {
    inner: Mutex<Inner>,
    /// The connections that hold a file descriptor.
    pub(super) sockets: ConnectionSlots,
    /// The in-process connections, from an [`Acceptor`](crate::Acceptor).
    pub(super) in_process: ConnectionSlots,
    pub(super) resume_schedule: ResumeSchedule,
    delay_max: Mutex<Option<Duration>>,
}

#[derive(Debug, Default)]
struct Inner {
    next_id: u64,
    entries: BTreeMap<u64, Arc<ClientEntry>>,
}

impl Clients {
    /// Creates an empty registry.
    pub fn new() -> Arc<Self> {
        Arc::default()
    }

    /// Returns all connected clients, oldest first.
    pub fn snapshot(&self) -> Vec<ClientState> {
        let entries: Vec<Arc<ClientEntry>> = self.inner.lock().entries.values().cloned().collect();
        let state = |entry: Arc<ClientEntry>| ClientState {
            requests: entry.requests.load(Ordering::Relaxed),
            ..entry.state.lock().clone()
        };
        entries.into_iter().map(state).collect()
    }

    /// Sets how long a write may wait behind responses that its client has not read. An older one is
    /// rejected, and its connection closed. There is no limit by default.
    pub fn set_delay_max(&self, delay_max: Option<Duration>) {
        *self.delay_max.lock() = delay_max;
    }

    #[inline]
    pub(super) fn is_held_up(&self, delay: Duration) -> bool {
        !delay.is_zero() && self.delay_max.lock().is_some_and(|delay_max| delay > delay_max)
    }

    /// Closes every connection, abandons its requests in flight, and returns how many there were.
    pub fn disconnect_all(&self) -> usize {
        self.sockets.evict_newest(0) + self.in_process.evict_newest(0)
    }

    pub(super) fn register(self: &Arc<Self>, address: SocketAddr) -> ClientRegistration {
        let state = ClientState {
            address,
            is_ready: false,
            identity: Identity::Anonymous,
            tls_protocol: None,
            tls_cipher_suite: None,
            version: ProtocolVersion::LATEST,
            options: Arc::new([]),
            keyspace: None,
            requests: 0,
        };
        let entry = Arc::new(ClientEntry { requests: AtomicU64::new(0), state: Mutex::new(state) });
        let mut inner = self.inner.lock();
        let id = inner.next_id;
        inner.next_id += 1;
        inner.entries.insert(id, entry.clone());
        ClientRegistration { clients: self.clone(), id, entry }
    }
}

/// A connection's registry entry, which is removed on drop.
#[derive(Debug)]
pub(super) struct ClientRegistration {
    clients: Arc<Clients>,
    id: u64,
    entry: Arc<ClientEntry>,
}

impl ClientRegistration {
    /// Counts a request. There is a single writer, so no read-modify-write is needed.
    #[inline]
    pub(super) fn count_request(&self) {
        let requests = &self.entry.requests;
        requests.store(requests.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
    }

    /// Returns the entry, for the connection to update.
    pub(super) fn state(&self) -> MutexGuard<'_, ClientState> {
        self.entry.state.lock()
    }
}

impl Drop for ClientRegistration {
    fn drop(&mut self) {
        self.clients.inner.lock().entries.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropping_registration_removes_only_that_client() {
        let clients = Clients::new();
        let address = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let first = clients.register(address(1));
        let second = clients.register(address(2));
        second.count_request();
        second.count_request();
        second.state().is_ready = true;
        drop(first);
        let all = clients.snapshot();
        assert_eq!(all.len(), 1);
        assert_eq!((all[0].address.port(), all[0].requests, all[0].is_ready), (2, 2, true));
        drop(second);
        assert!(clients.snapshot().is_empty());
    }
}
