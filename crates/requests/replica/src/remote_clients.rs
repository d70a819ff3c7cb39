//! The clients of other nodes for which this replica evaluates filters.
//!
//! A filter can take seconds, so its coordinator reports when the client leaves.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use helenus_internode::{BASE_LEVEL, OneWay, Rpc, Verb};
use helenus_platform::cpu_shares::LevelId;
use helenus_platform::memory::MemoryPool;
use helenus_platform::meter::ClientAccount;
use helenus_platform::pool::ClientId;
use minicbor::{Decode, Encode};
use parking_lot::Mutex;

/// How long a client's reads may arrive after the report that it has left, on another channel. It is
/// also the least time for which its further filters go straight to the expensive pool.
const MEMORY_TIME: Duration = Duration::from_secs(1);
/// Beyond this many, the reads of further clients run until their deadline.
const CLIENTS_MAX: usize = 1024;

/// Tells a replica that a client has left with reads in flight. If it is lost, they time out.
#[derive(Clone, Copy, Debug, Encode, Decode)]
pub struct ClientLeft {
    /// The [`ClientId`] of its reads.
    #[n(0)]
    pub client: u64,
}

impl Rpc for ClientLeft {
    const VERB: Verb = Verb::ClientLeft;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = OneWay;
}

/// A client's coordinator and id.
pub(crate) type ClientKey = (SocketAddr, ClientId);

pub(crate) fn client_key(coordinator: SocketAddr, client: ClientId) -> ClientKey {
    (coordinator, client.in_level(LevelId::DEFAULT))
}

struct RemoteClient {
    /// Each of its deferred reads holds a reference.
    account: Arc<ClientAccount>,
    is_expensive: bool,
    expires_at: Duration,
}

impl RemoteClient {
    fn is_stale(&self, now: Duration) -> bool {
        let is_used = Arc::strong_count(&self.account) > 1 && !self.account.is_closed();
        now >= self.expires_at && !is_used
    }
}

#[derive(Default)]
pub(crate) struct RemoteClients(Mutex<BTreeMap<ClientKey, RemoteClient>>);

impl RemoteClients {
    /// Returns whether a recent filter of the client was too expensive to run inline. Its others
    /// would delay all requests of the same coordinator.
    pub(crate) fn is_expensive(&self, key: ClientKey, now: Duration) -> bool {
        self.0.lock().get(&key).is_some_and(|client| client.is_expensive && !client.is_stale(now))
    }

    /// Returns the account for a deferred read.
    pub(crate) fn account(
        &self,
        key: ClientKey,
        is_expensive: bool,
        now: Duration,
    ) -> Option<Arc<ClientAccount>> {
        let mut clients = self.0.lock();
        if clients.get(&key).is_none_or(|client| client.is_stale(now)) {
            clients.retain(|_, client| !client.is_stale(now));
            if clients.len() >= CLIENTS_MAX {
                return None;
            }
            // A filter reserves no memory.
            let account = ClientAccount::new(MemoryPool::new(0));
            let expires_at = now + MEMORY_TIME;
            clients.insert(key, RemoteClient { account, is_expensive: false, expires_at });
        }
        let client = clients.get_mut(&key)?;
        if is_expensive && !client.account.is_closed() {
            client.is_expensive = true;
            client.expires_at = now + MEMORY_TIME;
        }
        Some(client.account.clone())
    }

    /// Stops the client's expensive reads, including those that are about to arrive.
    pub(crate) fn close(&self, key: ClientKey, now: Duration) {
        if let Some(account) = self.account(key, true, now) {
            account.close();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_stops_only_the_reads_of_that_connection() {
        let clients = RemoteClients::default();
        let key = |id| client_key(([127, 0, 0, 1], 7000).into(), ClientId(id));
        let at = Duration::from_millis;
        let running = clients.account(key(1), true, at(0)).unwrap();
        let other = clients.account(key(2), false, at(0)).unwrap();
        assert!(clients.is_expensive(key(1), at(1)) && !clients.is_expensive(key(2), at(1)));
        clients.close(key(1), at(5_000));
        assert!(running.is_closed() && !other.is_closed());
        assert!(clients.account(key(1), true, at(5_500)).unwrap().is_closed());
        // A new connection has the same port.
        assert!(!clients.account(key(1), true, at(6_000)).unwrap().is_closed());
    }
}
