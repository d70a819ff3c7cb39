//! Registry of inbound connections: enforces limits, detects host id conflicts and closes
//! connections on demand.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use helenus_platform::stop::StopFlag;
use parking_lot::{Mutex, MutexGuard};

use super::error::{RejectReason, Rejection};
use super::handler::Peer;
use super::limits::Limits;

/// The shared state of an inbound connection.
pub(super) struct InboundState {
    pub(super) peer: Peer,
    instance: u64,
    /// Monotonic time of the last read.
    last_received_ms: AtomicU64,
    /// Raised to close the connection.
    pub(super) close: StopFlag,
    pub(super) received: AtomicU64,
    pub(super) received_bytes: AtomicU64,
    pub(super) sent: AtomicU64,
    pub(super) sent_bytes: AtomicU64,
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
}

#[derive(Default)]
pub(super) struct Registry {
    connections: Mutex<BTreeMap<u64, Arc<InboundState>>>,
    last_id: AtomicU64,
    pending_handshakes: AtomicUsize,
}

/// A permit for one inbound connection that has not completed its handshake.
pub(super) struct PendingHandshake(Arc<super::shared::Shared>);

impl PendingHandshake {
    /// Returns `None` if the handshake limit is reached.
    pub(super) fn admit(shared: &Arc<super::shared::Shared>) -> Option<Self> {
        let pending_handshakes = &shared.registry.pending_handshakes;
        let admitted =
            pending_handshakes.fetch_add(1, Ordering::SeqCst) < shared.limits.handshakes_max;
        let permit = PendingHandshake(shared.clone());
        admitted.then_some(permit)
    }
}

impl Drop for PendingHandshake {
    fn drop(&mut self) {
        self.0.registry.pending_handshakes.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Removes a connection from the registry on drop.
pub(super) struct Registration {
    shared: Arc<super::shared::Shared>,
    id: u64,
    pub(super) accepted: Arc<InboundState>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.shared.registry.lock().remove(&self.id);
    }
}

impl Registry {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<InboundState>>> {
        self.connections.lock()
    }

    pub(super) fn all(&self) -> Vec<Arc<InboundState>> {
        self.lock().values().cloned().collect()
    }

    /// Closes every connection that matches `predicate`.
    pub(super) fn close(&self, predicate: impl Fn(&InboundState) -> bool) {
        for accepted in self.all().iter().filter(|accepted| predicate(accepted)) {
            accepted.close.trigger();
        }
    }
}

/// Registers a connection from `peer` and closes those of the node's previous instances. If another
/// instance is still live at a different address, that one wins.
pub(super) fn register(
    shared: &Arc<super::shared::Shared>,
    peer: Peer,
    instance: u64,
) -> Result<Registration, Rejection> {
    let now = shared.now();
    let limits = &shared.limits;
    let mut connections = shared.registry.lock();
    let is_full = connections.len() >= limits.connections_max;
    let same_host = |accepted: &&Arc<InboundState>| accepted.peer.host_id == peer.host_id;
    let other_instances: Vec<Arc<InboundState>> = connections
        .values()
        .filter(same_host)
        .filter(|accepted| accepted.instance != instance)
        .cloned()
        .collect();
    let conflict = other_instances.iter().find(|accepted| {
        let moved =
            accepted.peer.address != peer.address || accepted.peer.remote.ip() != peer.remote.ip();
        moved && !accepted.close.is_triggered() && accepted.idle_time(now) < limits.silence_timeout
    });
    if let Some(conflict) = conflict {
        return Err(host_id_in_use(&peer, conflict));
    }
    if is_full {
        return Err(too_many_connections(limits));
    }
    let id = shared.registry.last_id.fetch_add(1, Ordering::SeqCst);
    let accepted = Arc::new(InboundState {
        peer,
        instance,
        last_received_ms: AtomicU64::new(millis(now)),
        close: StopFlag::default(),
        received: AtomicU64::new(0),
        received_bytes: AtomicU64::new(0),
        sent: AtomicU64::new(0),
        sent_bytes: AtomicU64::new(0),
        pending: AtomicUsize::new(0),
        is_paused: AtomicBool::new(false),
    });
    connections.insert(id, accepted.clone());
    drop(connections);
    other_instances.iter().for_each(|accepted| accepted.close.trigger());
    Ok(Registration { shared: shared.clone(), id, accepted })
}

fn host_id_in_use(peer: &Peer, conflict: &InboundState) -> Rejection {
    Rejection::new(
        RejectReason::HostIdInUse,
        format!(
            "host id {} already belongs to a live node at {} (connected from {}): a data \
             directory was copied; stop one of the nodes and restart it with an empty \
             directory (a node that changed address is accepted once its old connections \
             are idle)",
            peer.host_id,
            conflict.peer.address,
            conflict.peer.remote.ip()
        ),
    )
}

fn too_many_connections(limits: &Limits) -> Rejection {
    Rejection::new(
        RejectReason::TooManyConnections,
        format!("limit of {} inbound internode connections reached", limits.connections_max),
    )
}
