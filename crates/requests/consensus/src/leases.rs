//! Leases: the coordinators of a contended partition take turns, in place of preempting each other.
//!
//! The partition's first healthy replica, its *arbiter*, grants one lease at a time in arrival order.
//! A coordinator's updates form a group while it waits. Leases do not affect safety, so a proposer
//! that gets none in time goes ahead, and one that is not returned expires.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::select;
use helenus_cluster::placement::ReplicaNode;
use helenus_cluster::speculative_retry::SpeculativeRetry;
use helenus_coordinator::{LockKey, Partition, PartitionLocks};
use helenus_gossip::HostId;
use helenus_internode::{
    BASE_LEVEL, Failure, OneWay, RequestError, Rpc, Target, Verb, VerbRegistry,
};
use helenus_platform::channel::bounded;
use helenus_platform::stop::StopFlag;
use helenus_replica::failure;
use helenus_request::context::RequestContext;
use helenus_storage::model::{TableId, Token};
use minicbor::{Decode, Encode};
use parking_lot::Mutex;

use crate::Paxos;
use crate::electorate::usual_speculation_delay;

/// Contended partitions that collide displace each other.
const SLOTS: usize = 1024;
/// A partition counts as contended for this long after a preemption, or a wait for its lease.
const CONTENTION_MEMORY: Duration = Duration::from_secs(1);
const LEASE_MIN: Duration = Duration::from_millis(20);
const LEASE_MAX: Duration = Duration::from_millis(500);
/// A proposer waits for this many leases, and for at most this fraction of its remaining time.
const WAIT_FACTOR: u32 = 4;
/// Leases that an arbiter has granted or queued.
const LEASES_MAX: usize = 256;

/// Requests a lease. The response grants it, and tells whether it had another holder.
#[derive(Clone, Copy, Encode, Decode)]
pub(crate) struct LeaseRequest {
    /// Unique among the sender's requests.
    #[n(0)]
    id: u64,
    #[n(1)]
    table: u32,
    #[n(2)]
    token: i64,
    #[n(3)]
    duration_micros: u64,
}

impl Rpc for LeaseRequest {
    const VERB: Verb = Verb::PaxosLease;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = LeaseGrant;
}

#[derive(Encode, Decode)]
pub(crate) struct LeaseGrant {
    #[n(0)]
    has_waited: bool,
}

/// Returns a lease, or withdraws the request for it.
#[derive(Encode, Decode)]
pub(crate) struct LeaseReturn {
    #[n(0)]
    id: u64,
}

impl Rpc for LeaseReturn {
    const VERB: Verb = Verb::PaxosLeaseReturn;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = OneWay;
}

/// A node's leases, as a coordinator and as an arbiter.
pub(super) struct Leases {
    /// Contended partitions, each with the monotonic time at which it stops being so.
    contended: Vec<Mutex<Option<(LockKey, Duration)>>>,
    next_id: AtomicU64,
    queues: PartitionLocks,
    /// The flag that ends each granted or queued lease, by holder and id.
    active: Mutex<BTreeMap<(HostId, u64), Arc<StopFlag>>>,
}

impl Leases {
    pub(super) fn new() -> Leases {
        Leases {
            contended: (0..SLOTS).map(|_| Mutex::new(None)).collect(),
            next_id: AtomicU64::new(0),
            queues: PartitionLocks::new(),
            active: Mutex::default(),
        }
    }

    fn slot(&self, key: LockKey) -> &Mutex<Option<(LockKey, Duration)>> {
        &self.contended[key.1.0 as usize % SLOTS]
    }

    pub(super) fn record_contention(&self, key: LockKey, now: Duration) {
        *self.slot(key).lock() = Some((key, now + CONTENTION_MEMORY));
    }

    pub(super) fn is_contended(&self, key: LockKey, now: Duration) -> bool {
        self.slot(key).lock().is_some_and(|(other, until)| other == key && now < until)
    }

    fn end(&self, holder: HostId, id: u64) {
        let ended = self.active.lock().remove(&(holder, id));
        if let Some(ended) = ended {
            ended.trigger();
        }
    }
}

/// A lease that has been requested. Dropping it returns the lease.
pub(super) struct Lease {
    paxos: Arc<Paxos>,
    /// `None` if this node is the arbiter.
    arbiter: Option<Target>,
    id: u64,
}

impl Drop for Lease {
    fn drop(&mut self) {
        let Paxos { coordinator, metadata, leases, .. } = &*self.paxos;
        if let Some(arbiter) = &self.arbiter
            && let Some(peers) = coordinator.peers()
        {
            // If the message is lost, the lease expires.
            let _ = peers.internode.send(arbiter, LeaseReturn { id: self.id });
        } else {
            leases.end(metadata.host_id(), self.id);
        }
    }
}

pub(super) fn register_verbs(paxos: &Weak<Paxos>, verbs: &VerbRegistry) {
    let arbiter = paxos.clone();
    verbs.serve(move |request: LeaseRequest, caller, responder| {
        let arbiter =
            arbiter.upgrade().ok_or_else(|| Failure::new(failure::STOPPING, "stopping"))?;
        // The arbiter's own updates must take turns too.
        arbiter.leases.record_contention(request.key(), arbiter.clock.monotonic());
        responder.defer(arbiter.grant_lease(caller.peer.host_id, request, caller.deadline)?)
    });
    let arbiter = paxos.clone();
    verbs.serve(move |message: LeaseReturn, caller, responder| {
        if let Some(arbiter) = arbiter.upgrade() {
            arbiter.leases.end(caller.peer.host_id, message.id);
        }
        responder.no_response()
    });
}

impl LeaseRequest {
    fn key(self) -> LockKey {
        (TableId(self.table), Token(self.token))
    }
}

impl Paxos {
    /// Waits for a lease on `partition` that lasts `rounds`, for a part of the time until the
    /// context's deadline.
    pub(super) async fn acquire_lease(
        self: &Arc<Self>,
        context: &RequestContext,
        partition: &Partition,
        rounds: u32,
    ) -> Option<Lease> {
        let leases = &self.leases;
        let peers = self.coordinator.peers()?;
        let now = self.clock.monotonic();
        let placement = self.locator.placement(&self.metadata.state(), partition.keyspace).ok()?;
        let token = partition.key.token.0;
        let alive = self.locator.alive(&placement, &placement.replicas(token).natural);
        let is_suitable = |node: &&ReplicaNode| {
            node.is_local_dc && !peers.reads.rank(&node.host_id, now).is_sick()
        };
        let node = placement.resolve_nodes(&alive).into_iter().find(is_suitable)?;
        let duration = (self.round_time() * rounds).clamp(LEASE_MIN, LEASE_MAX);
        let wait = (duration * WAIT_FACTOR).min(context.deadline.saturating_sub(now) / WAIT_FACTOR);
        let id = leases.next_id.fetch_add(1, Ordering::Relaxed);
        let duration_micros = duration.as_micros() as u64;
        let request = LeaseRequest { id, table: partition.table.0, token, duration_micros };
        context.trace_event(|| "Waiting for the lease of the contended partition".to_owned());
        let arbiter = (!node.is_self).then_some(node.target);
        let lease = Lease { paxos: self.clone(), arbiter, id };
        let grant = match &arbiter {
            Some(target) => self.request_lease(target, request, now + wait).await,
            None => self.grant_lease(node.host_id, request, now + wait).ok()?.await.ok(),
        };
        let Some(grant) = grant else {
            // A request that gave up early for its own timeout must not end the others' turns.
            if context.timeout.is_none() || wait == duration * WAIT_FACTOR {
                *leases.slot(request.key()).lock() = None;
            }
            return None;
        };
        if grant.has_waited {
            leases.record_contention(request.key(), self.clock.monotonic());
        }
        self.metrics.leases.increment();
        Some(lease)
    }

    /// Waits for a remote arbiter's grant. A long queue and an arbiter that has lost power look the
    /// same, so after a few rounds it repeats the request, which a live arbiter refuses at once.
    async fn request_lease(
        &self,
        arbiter: &Target,
        request: LeaseRequest,
        deadline: Duration,
    ) -> Option<LeaseGrant> {
        let peers = self.coordinator.peers()?;
        let delay = usual_speculation_delay(self);
        // If the repetition arrives after the lease has ended, it must not hold up the queue.
        let requests = [request, LeaseRequest { duration_micros: 0, ..request }];
        let send = |request: &LeaseRequest| peers.internode.call(arbiter, *request, deadline, None);
        let mut retry = SpeculativeRetry::new(&*self.runtime, &requests, send);
        let mut is_alive = false;
        loop {
            retry.contact(1);
            match retry.next_response(|_| (!is_alive).then_some(delay)).await {
                Some((sent, result)) if sent.duration_micros > 0 => return result.ok(),
                Some((_, Err(RequestError::Failed(_)))) => is_alive = true,
                None if !retry.spares().is_empty() => {}
                _ => return None,
            }
        }
    }

    /// Queues a request as the arbiter, and returns a future for its grant.
    fn grant_lease(
        self: &Arc<Self>,
        holder: HostId,
        request: LeaseRequest,
        deadline: Duration,
    ) -> Result<impl Future<Output = Result<LeaseGrant, Failure>> + use<>, Failure> {
        let not_granted = || Failure::new(failure::OVERLOADED, "the lease is not available");
        let ended = Arc::new(StopFlag::default());
        let mut active = self.leases.active.lock();
        if active.len() >= LEASES_MAX || active.contains_key(&(holder, request.id)) {
            return Err(not_granted());
        }
        active.insert((holder, request.id), ended.clone());
        drop(active);
        let (sender, mut receiver) = bounded(1);
        let arbiter = self.clone();
        let task = async move {
            let Paxos { clock, runtime, .. } = &*arbiter;
            let hold = pin!(async {
                let keys = [request.key()];
                let mut guard = arbiter.leases.queues.try_lock(keys);
                let has_waited = guard.is_none();
                if has_waited {
                    let wait = deadline.saturating_sub(clock.monotonic());
                    guard = runtime.timeout(wait, arbiter.leases.queues.lock(&keys)).await;
                }
                if guard.is_some() && sender.try_send(LeaseGrant { has_waited }).is_ok() {
                    let duration = Duration::from_micros(request.duration_micros);
                    runtime.sleep(duration.min(LEASE_MAX)).await;
                }
            });
            select(ended.triggered(), hold).await;
            arbiter.leases.end(holder, request.id);
        };
        self.runtime.spawn("paxos lease", Box::pin(task));
        Ok(async move { receiver.recv().await.ok_or_else(not_granted) })
    }
}
