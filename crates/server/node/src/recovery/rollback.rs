//! Detects that the data directory was restored from an old copy, and recovers from that.
//!
//! Peers remember the [`DurableProgress`] that this node has reported, which no crash can undo. Once
//! per run, the node compares each member's record with its own history. If it lacks anything, it:
//!
//! 1. marks every table incomplete, distrusts its Raft and Paxos votes, and renews its counter id;
//! 2. catches up with the metadata log, and rejects client statements meanwhile;
//! 3. waits until the recovery of incomplete ranges has repaired every table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::{join, join_all};
use helenus_cluster::error::MetadataError;
use helenus_cluster::gossip_service::GossipReader;
use helenus_cluster::health::Condition;
use helenus_cluster::identity::IdentityError;
use helenus_cluster::locator::ReplicaLocator;
use helenus_consensus::Paxos;
use helenus_coordinator::hints::Hints;
use helenus_frontend::serving::CATCHING_UP;
use helenus_gossip::HostId;
use helenus_internode::{BASE_LEVEL, DurableProgress, Internode, Rpc, Target, Verb, VerbRegistry};
use helenus_platform::runtime::Supervisor;
use helenus_platform::signal::any_notified;
use helenus_replica::ReplicaError;
use helenus_replica::outbox::QueueId;
use minicbor::{Decode, Encode};
use parking_lot::Mutex;

use crate::data_dir::applier::withdraw_tables;
use crate::data_dir::run_history::{RollbackPhase, SOLE_VOTER};
use crate::data_dir::store::LocalStore;

/// Also bounds the progress of its peers that this node forgets in a crash.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delays startup when a peer is unreachable.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which a starting node delays its clients, rather than rejecting their statements.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

const REPAIRING: &str = "the data directory was restored from an old copy, and is being repaired; \
    `helenus tasks` shows what that waits for";

/// The progress that the sender has seen of the receiver. The response is the reverse.
#[derive(Encode, Decode)]
pub(crate) struct SeenProgress {
    #[n(0)]
    runs: Vec<DurableProgress>,
}

impl Rpc for SeenProgress {
    const VERB: Verb = Verb::SeenProgress;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = SeenProgress;
}

/// The reason that a node cannot recover from a rollback.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum RollbackError {
    #[error("cannot write the file RUNS: {0}")]
    History(#[from] std::io::Error),
    #[error("cannot mark the tables incomplete: {0}")]
    Engine(#[from] helenus_storage::Error),
    #[error("cannot renew the counter id: {0}")]
    Identity(#[from] IdentityError),
    #[error("cannot catch up with the metadata log: {0}")]
    Metadata(#[from] MetadataError),
    #[error("cannot record the loss of Paxos state and captured changes: {0}")]
    Replica(#[from] ReplicaError),
    #[error("{SOLE_VOTER}")]
    SoleVoter,
}

/// See the module documentation.
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct RollbackRecovery {
    pub store: Arc<LocalStore>,
    pub internode: Arc<Internode>,
    pub locator: Arc<ReplicaLocator>,
    pub paxos: Arc<Paxos>,
    pub hints: Arc<Hints>,
    pub tasks: Supervisor,
    pub gossip: GossipReader,
    /// Whether this node was the only metadata voter when it started.
    pub was_sole_voter: bool,
    /// Whether the operator accepts serving stale data.
    pub allow_stale_directory: bool,
    /// The highest metadata epoch that a peer has seen this node reach.
    pub seen_epoch: AtomicU64,
    /// The members whose record this run has checked.
    pub checked: Mutex<BTreeSet<HostId>>,
    /// Whether a rollback is known that `withdraw` has not handled yet.
    pub must_withdraw: Mutex<bool>,
}

impl RollbackRecovery {
    /// Restores the recorded progress of the peers, and starts exchanging it with them.
    pub fn register_verbs(self: &Arc<Self>, verbs: &VerbRegistry) {
        for (host, runs) in self.store.runs.peers() {
            for progress in runs {
                self.internode.progress().restore(host, progress);
            }
        }
        // Weak because the store holds the directory lock.
        let recovery = Arc::downgrade(self);
        verbs.serve(move |seen: SeenProgress, caller, responder| {
            let Some(recovery) = recovery.upgrade() else { return responder.no_response() };
            recovery.check(caller.peer.host_id, &seen);
            responder.respond(recovery.seen_of(&caller.peer.host_id))
        });
    }

    fn seen_of(&self, host: &HostId) -> SeenProgress {
        SeenProgress { runs: self.internode.progress().reported_by(host) }
    }

    /// Returns the peers that have not responded yet. Stale metadata may lack some, or have their
    /// former addresses.
    fn unchecked_peers(&self) -> BTreeMap<HostId, SocketAddr> {
        let state = self.store.metadata.state();
        let mut peers = BTreeMap::new();
        for member in state.members.active() {
            peers.insert(member.host_id, member.internode_address);
        }
        for node in self.gossip.view().nodes() {
            if state.members.get(&node.host).is_none()
                && let Some(address) = node.address
            {
                peers.insert(node.host, address);
            }
        }
        let checked = self.checked.lock();
        peers.retain(|host, _| *host != self.store.metadata.host_id() && !checked.contains(host));
        peers
    }

    /// Exchanges records with the selected peers, except those that have responded before.
    pub async fn check_with_peers(&self, is_selected: impl Fn(&HostId) -> bool) {
        let mut peers = self.unchecked_peers();
        peers.retain(|host, _| is_selected(host));
        join_all(peers.into_iter().map(|(host, address)| self.exchange(host, address))).await;
    }

    async fn exchange(&self, host: HostId, address: SocketAddr) {
        let address = self.internode.admission().last_address(host).unwrap_or(address);
        let target = Target { address, host_id: Some(host) };
        let deadline = self.internode.deadline(EXCHANGE_TIMEOUT);
        if let Ok(seen) = self.internode.call(&target, self.seen_of(&host), deadline, None).await {
            self.check(host, &seen);
            self.checked.lock().insert(host);
        }
    }

    fn check(&self, peer: HostId, seen: &SeenProgress) {
        #[cfg(feature = "fault-injection")]
        if helenus_platform::fault_injection::InjectedFault::SkipRollbackCheck.is_active() {
            return;
        }
        for run in &seen.runs {
            self.seen_epoch.fetch_max(run.epoch, Ordering::SeqCst);
        }
        let phase = if self.allow_stale_directory {
            RollbackPhase::Current
        } else if self.was_sole_voter {
            RollbackPhase::SoleVoter
        } else {
            RollbackPhase::CatchingUp
        };
        // Locked first, so that whoever sees the new phase also sees the flag.
        let mut must_withdraw = self.must_withdraw.lock();
        if self.store.runs.detect_rollback(&seen.runs, phase) {
            tracing::warn!(%peer, "the data directory lacks writes that a peer has seen it store");
            *must_withdraw = true;
        }
    }

    /// Fails if the node cannot recover, and keeps it from starting again. Blocks on disk I/O.
    pub fn check_recoverable(&self) -> Result<(), RollbackError> {
        if self.store.runs.phase() != RollbackPhase::SoleVoter {
            return Ok(());
        }
        self.store.runs.store()?;
        Err(RollbackError::SoleVoter)
    }

    /// Acts on what is known so far. Call it before the node announces itself. Blocks on disk I/O.
    pub fn prepare(&self) -> Result<(), RollbackError> {
        self.check_recoverable()?;
        self.withdraw()?;
        if self.store.runs.phase() == RollbackPhase::Repairing {
            self.store.health.raise(Condition::StaleData, REPAIRING.to_owned());
        }
        Ok(())
    }

    fn withdraw(&self) -> Result<(), RollbackError> {
        if !*self.must_withdraw.lock() {
            return Ok(());
        }
        let store = &self.store;
        if store.runs.is_catching_up() {
            store.health.raise(Condition::StaleData, CATCHING_UP.to_owned());
            store.metadata.suspend_voting();
            self.paxos.store.distrust_votes(store.clock.wall_micros());
            store.runs.store()?;
            let metadata = &store.metadata;
            metadata.with_apply_paused(|state| withdraw_tables(&store.engine, &state.schema))?;
        } else {
            self.hints.record_lost(store.metadata.host_id());
        }
        store.renew_counter_id()?;
        *self.must_withdraw.lock() = false;
        Ok(())
    }

    /// Waits, with a timeout, until the node accepts client statements.
    pub async fn await_catch_up(&self) {
        let runs = &self.store.runs;
        let caught_up = runs.phase_changed.wait_until(|| !runs.is_catching_up());
        self.tasks.runtime().timeout(CATCH_UP_TIMEOUT, caught_up).await;
    }

    /// Runs until the node stops. Blocks on disk I/O.
    pub async fn run(self: Arc<Self>) {
        let work = join(self.run_checks(), self.run_recovery());
        // Either result means that the node is stopping.
        let _ = self.tasks.unless_stopped(work).await;
        if let Err(error) = self.store_progress() {
            tracing::warn!(%error, "the latest progress of the peers is not stored");
        }
    }

    async fn run_checks(&self) {
        let liveness = self.locator.liveness_signal().unwrap_or(self.store.metadata.signal());
        let mut next_store = Duration::ZERO;
        let mut is_failing = false;
        loop {
            let changed = any_notified([liveness, self.store.metadata.signal()]);
            let now = self.store.clock.monotonic();
            if now >= next_store && self.has_peers() {
                let result = self.store_progress();
                if !is_failing && let Err(error) = &result {
                    tracing::warn!(%error, "the progress of the peers is not stored, retrying");
                }
                is_failing = result.is_err();
                next_store = now + POLL_INTERVAL;
            }
            self.check_with_peers(|host| self.locator.is_member_up(host)).await;
            let delay = if self.has_peers() {
                Some(next_store.saturating_sub(self.store.clock.monotonic()))
            } else {
                (!self.unchecked_peers().is_empty()).then_some(POLL_INTERVAL)
            };
            if self.tasks.wait(changed, delay).await.is_err() {
                return;
            }
        }
    }

    fn has_peers(&self) -> bool {
        self.store.metadata.state().members.all().count() > 1
    }

    fn store_progress(&self) -> Result<(), RollbackError> {
        if !self.has_peers() {
            return Ok(());
        }
        let state = self.store.metadata.state();
        let tracker = self.internode.progress();
        let mut peers = BTreeMap::new();
        for member in state.members.active() {
            peers.insert(member.host_id, tracker.reported_by(&member.host_id));
        }
        let engine = self.store.engine.clone();
        let generation = self.store.identity.get().gossip_generation;
        let position = engine.commit_log().durable_position().0;
        let local = DurableProgress { generation, position, epoch: state.epoch };
        self.store.runs.set_progress(local, peers);
        self.store.runs.store()?;
        // A run that peers know but the file does not would look like a rollback.
        tracker.publish(generation, move || engine.commit_log().durable_position().0);
        Ok(())
    }

    async fn run_recovery(&self) {
        let runs = &self.store.runs;
        loop {
            let changed = any_notified([&runs.phase_changed]);
            let result = self.advance().await;
            if let Err(error) = &result {
                tracing::warn!(%error, "recovery from a rollback is waiting");
            }
            let has_work = result.is_err() || runs.phase() != RollbackPhase::Current;
            if self.tasks.wait(changed, has_work.then_some(POLL_INTERVAL)).await.is_err() {
                return;
            }
        }
    }

    async fn advance(&self) -> Result<(), RollbackError> {
        let LocalStore { runs, engine, metadata, health, outbox, .. } = &*self.store;
        let is_catching_up = runs.is_catching_up();
        self.withdraw()?;
        if is_catching_up {
            metadata.catch_up_after_rollback(self.seen_epoch.load(Ordering::SeqCst)).await?;
            self.paxos.store.persist_distrust(self.store.clock.wall_micros()).await?;
            for table in metadata.schema().tables().keys() {
                outbox.append_resync(QueueId::changes(*table))?;
            }
            engine.sync_log()?;
            runs.set_phase(RollbackPhase::Repairing);
            health.raise(Condition::StaleData, REPAIRING.to_owned());
            runs.store()?;
        }
        let is_complete = |table| engine.integrity().incomplete_ranges(table).is_empty();
        if runs.phase() == RollbackPhase::Repairing && engine.tables().into_iter().all(is_complete)
        {
            runs.set_phase(RollbackPhase::Current);
            health.clear(Condition::StaleData);
            runs.store()?;
        }
        Ok(())
    }
}
