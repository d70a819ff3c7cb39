//! Registry of inbound connections: enforces limits, detects host id conflicts and closes
//! connections on demand.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use helenus_platform::net::ConnectionSlots;
use helenus_platform::stop::StopFlag;
use parking_lot::Mutex;

use super::Target;
use super::error::{RejectReason, Rejection};
use super::handler::Peer;
use super::limits::Limits;
use super::status::{ConnectionCounters, ConnectionInfo, ConnectionState, Direction};

/// The shared state of an inbound connection.
pub(super) struct InboundState {
    pub(super) peer: Peer,
    instance: u64,
    /// Monotonic time of the last read.
    last_received_ms: AtomicU64,
    /// Triggered to close the connection.
    pub(super) close: StopFlag,
    pub(super) counters: Arc<ConnectionCounters>,
    pub(super) pending: AtomicUsize,
    pub(super) is_paused: AtomicBool,
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl InboundState {
    pub(super) fn record_activity(&self, now: Duration) {
        self.last_received_ms.store(millis(now), Ordering::Relaxed);
    }

    pub(super) fn idle_time(&self, now: Duration) -> Duration {
        Duration::from_millis(
            millis(now).saturating_sub(self.last_received_ms.load(Ordering::Relaxed)),
        )
    }

    pub(super) fn info(&self) -> ConnectionInfo {
        let peer = Target { address: self.peer.address, host_id: Some(self.peer.host_id) };
        let is_paused = self.is_paused.load(Ordering::Relaxed);
        ConnectionInfo {
            state: if is_paused { ConnectionState::Paused } else { ConnectionState::Up },
            pending: self.pending.load(Ordering::Relaxed),
            opened: 1,
            ..self.counters.info(Direction::Inbound, peer, self.peer.channel)
        }
    }
}

#[derive(Default)]
pub(super) struct InboundRegistry {
    connections: Mutex<BTreeMap<u64, Arc<InboundState>>>,
    last_id: AtomicU64,
    pub(super) pending_handshakes: ConnectionSlots,
}

/// Removes a connection from the registry on drop.
pub(super) struct Registration {
    registry: Arc<InboundRegistry>,
    pub(super) id: u64,
    pub(super) state: Arc<InboundState>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.registry.connections.lock().remove(&self.id);
    }
}

impl InboundRegistry {
    pub(super) fn connections(&self) -> Vec<Arc<InboundState>> {
        self.connections.lock().values().cloned().collect()
    }

    /// Closes every connection that matches `predicate`.
    pub(super) fn close_matching(&self, predicate: impl Fn(&InboundState) -> bool) {
        for state in self.connections().iter().filter(|state| predicate(state)) {
            state.close.trigger();
        }
    }
}

/// Registers a connection from `peer` and closes those of the node's previous instances. Rejects
/// the connection if another instance is still live at a different address.
pub(super) fn register(
    registry: &Arc<InboundRegistry>,
    limits: &Limits,
    now: Duration,
    peer: Peer,
    instance: u64,
) -> Result<Registration, Rejection> {
    let mut connections = registry.connections.lock();
    let is_full = connections.len() >= limits.connections_max;
    let is_other_instance = |state: &&Arc<InboundState>| {
        state.peer.host_id == peer.host_id && state.instance != instance
    };
    let other_instances: Vec<_> = connections.values().filter(is_other_instance).cloned().collect();
    let conflict = other_instances.iter().find(|state| {
        let is_different_address =
            state.peer.address != peer.address || state.peer.remote.ip() != peer.remote.ip();
        is_different_address
            && !state.close.is_triggered()
            && state.idle_time(now) < limits.liveness_timeout
    });
    if let Some(conflict) = conflict {
        return Err(host_id_in_use(&peer, conflict));
    }
    if is_full {
        let text =
            format!("limit of {} inbound internode connections reached", limits.connections_max);
        return Err(Rejection::new(RejectReason::TooManyConnections, text));
    }
    let id = registry.last_id.fetch_add(1, Ordering::SeqCst);
    let state = Arc::new(InboundState {
        peer,
        instance,
        last_received_ms: AtomicU64::new(millis(now)),
        close: StopFlag::default(),
        counters: Arc::default(),
        pending: AtomicUsize::new(0),
        is_paused: AtomicBool::new(false),
    });
    connections.insert(id, state.clone());
    drop(connections);
    for state in other_instances.iter() {
        state.close.trigger();
    }
    Ok(Registration { registry: registry.clone(), id, state })
}

fn host_id_in_use(peer: &Peer, conflict: &InboundState) -> Rejection {
    Rejection::new(
        RejectReason::HostIdInUse,
        format!(
            "host id {} already belongs to a live node at {} (connected from {}): a data \
             directory was copied; stop the copy, and move its data directory aside before you \
             restart it (a node that changed address is accepted once its old connections \
             are idle)",
            peer.host_id,
            conflict.peer.address,
            conflict.peer.remote.ip()
        ),
    )
}
