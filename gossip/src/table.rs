//! The endpoint state table, sorted by host id.
//!
//! The fields that every exchange reads (host id, generation, versions) are stored in dense
//! columns, apart from the application states, which are read only after a change. Digests have the
//! same order, so comparing them is a single pass over two arrays.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::detector::FailureDetector;
use crate::id::{Generation, HostId};
use crate::state::{ApplicationStates, StateKey, Status, VersionedValue, decode_address};
use crate::view::EndpointView;

/// A node's generation and known versions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HeartbeatState {
    pub(crate) generation: Generation,
    /// All versions up to this one are known.
    pub(crate) version: u64,
    /// The version of the heartbeat.
    pub(crate) heartbeat: u64,
    /// The highest application state version. Peers nearly always have it, in which case the states
    /// need not be read.
    pub(crate) app_state_version: u64,
}

/// The local judgment of a node's liveness.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Liveness {
    /// Discovered, but not yet seen alive.
    Unknown,
    /// Heartbeats are arriving.
    Up,
    /// Convicted by the failure detector, or shut down.
    Down,
    /// Left or removed, and no longer monitored.
    Departed,
}

/// The failure detection state of one node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EndpointHealth {
    pub(crate) detector: FailureDetector,
    pub(crate) liveness: Liveness,
    /// Heartbeat advances seen while the node was not marked up.
    pub(crate) heartbeats_while_down: u8,
    /// When the node became `Down` or `Departed`, in microseconds of the caller's clock.
    pub(crate) liveness_changed_at: u64,
}

impl EndpointHealth {
    pub(crate) fn new(detector: FailureDetector, liveness: Liveness, now: u64) -> Self {
        EndpointHealth { detector, liveness, heartbeats_while_down: 0, liveness_changed_at: now }
    }
}

/// A node's application states and the fields derived from them.
#[derive(Clone, Debug, Default)]
pub(crate) struct EndpointState {
    pub(crate) entries: ApplicationStates,
    /// The internode address.
    pub(crate) address: Option<SocketAddr>,
    pub(crate) status: Option<Status>,
    /// The node announced shutdown, so heartbeats still in flight cannot mark it up.
    pub(crate) is_shut_down: bool,
    /// The cached view, cleared on any change.
    pub(crate) view: Option<Arc<EndpointView>>,
}

impl EndpointState {
    /// Sets an application state and updates the derived fields. A rejected entry has no effect.
    pub(crate) fn set(&mut self, entry: VersionedValue) -> Result<(), crate::Error> {
        let key = entry.key;
        let value = entry.value.clone();
        self.entries.set(entry)?;
        match key {
            StateKey::STATUS => self.status = Status::from_value(&value),
            StateKey::ADDRESS => self.address = decode_address(&value),
            StateKey::SHUTDOWN => self.is_shut_down = true,
            _ => {}
        }
        self.view = None;
        Ok(())
    }
}

/// The table of all known nodes. An index is valid until the next insertion or removal.
#[derive(Debug, Default)]
pub(crate) struct EndpointTable {
    pub(crate) hosts: Vec<HostId>,
    pub(crate) heartbeat_states: Vec<HeartbeatState>,
    pub(crate) health: Vec<EndpointHealth>,
    pub(crate) endpoints: Vec<EndpointState>,
}

impl EndpointTable {
    pub(crate) fn len(&self) -> usize {
        self.hosts.len()
    }

    pub(crate) fn find(&self, host: HostId) -> Option<usize> {
        self.hosts.binary_search(&host).ok()
    }

    /// Like [`EndpointTable::find`], but faster if the node is at or shortly after `hint`.
    pub(crate) fn find_near(&self, host: HostId, hint: usize) -> Option<usize> {
        let rest = self.hosts.get(hint..).unwrap_or_default();
        let window = rest.get(..8).unwrap_or(rest);
        match window.iter().position(|candidate| *candidate >= host) {
            Some(offset) if window.get(offset) == Some(&host) => Some(hint + offset),
            _ => self.find(host),
        }
    }

    /// Inserts a node in sorted position and returns its index.
    pub(crate) fn insert(
        &mut self,
        host: HostId,
        state: HeartbeatState,
        health: EndpointHealth,
        endpoint: EndpointState,
    ) -> usize {
        let index = self.hosts.partition_point(|other| *other < host);
        debug_assert!(self.hosts.get(index) != Some(&host));
        self.hosts.insert(index, host);
        self.heartbeat_states.insert(index, state);
        self.health.insert(index, health);
        self.endpoints.insert(index, endpoint);
        index
    }

    pub(crate) fn remove(&mut self, index: usize) {
        self.hosts.remove(index);
        self.heartbeat_states.remove(index);
        self.health.remove(index);
        self.endpoints.remove(index);
    }

    /// Sets a node's application state. Its version must exceed all existing ones.
    pub(crate) fn set(&mut self, index: usize, entry: VersionedValue) -> Result<(), crate::Error> {
        let version = entry.version;
        self.endpoints[index].set(entry)?;
        self.heartbeat_states[index].app_state_version = version;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{KEYS_MAX, encode_address, encode_u64};

    #[test]
    fn rejected_entry_leaves_derived_fields_unchanged() {
        let mut endpoint = EndpointState::default();
        for version in 1..=KEYS_MAX as u64 {
            let key = StateKey(100 + version as u8);
            endpoint.set(VersionedValue { version, key, value: encode_u64(0) }).unwrap();
        }
        for (key, value) in [
            (StateKey::STATUS, Status::Left.to_value()),
            (StateKey::ADDRESS, encode_address(([10, 0, 0, 1], 7000).into())),
            (StateKey::SHUTDOWN, encode_u64(1)),
        ] {
            let result = endpoint.set(VersionedValue { version: 100, key, value });
            assert_eq!(result, Err(crate::Error::TooManyKeys { key }));
        }
        assert_eq!((endpoint.status, endpoint.address, endpoint.is_shut_down), (None, None, false));
    }
}
