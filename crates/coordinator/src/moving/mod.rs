//! Data on the move: how a node gets what it is to have, and says so.
//!
//! Whenever the ring or a keyspace's replication changes, some nodes become *pending* for some
//! ranges ([`Placement`]). From then on they are sent every write. What was
//! written before they copy from those who have it (`copy.rs`), once nothing is left of what they had
//! of these ranges at an earlier time ([`regained`](super::regained)). Then they say so in the metadata
//! log ([`Change::Received`]), as who leaves does once others keep the logged batches that it has
//! kept, and when everybody has, the move is over:
//!
//! - a node that joins becomes a normal member;
//! - a node that leaves is released, and then leaves;
//! - a keyspace whose replication was changed is where the new replication says.
//!
//! Then the old owners are sent every write until enough of them know that they are none any more
//! (`handing_over.rs`); no other move is over before that.
//!
//! Each of these is committed only if the ring is still the one that it was decided by, and only if
//! all who are replicas afterwards have what they need (`completion.rs`). A node that is restarted
//! in between copies again; copying twice changes nothing.
//!
//! Every write that was acknowledged at a quorum is on a quorum of the new owners. One that was not may be
//! on the old ones only, if it came after a new owner had copied its range: then a read at a quorum can
//! show it before the move is over, and a later one not, until a hint brings it.

mod completion;
mod copy;
mod handing_over;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Poll;
use std::time::Duration;

use helenus_platform::runtime::Runtime;
use helenus_platform::signal::Signal;
use helenus_storage::model::{KeyspaceId, TableId};

use super::batch_log;
use super::placement::{PlacedRange, Placement};
use super::requests::Coordinator;
use helenus_cluster::change::Change;
use helenus_cluster::members::MemberState;
use helenus_cluster::raft::Role;
use helenus_cluster::state::ClusterState;
use helenus_common::error::{Error, Result};
use helenus_schema::{KeyspaceKind, Table, TableSource};

use completion::completion;

/// Rest after something that could not be done.
const RETRY: Duration = Duration::from_secs(1);
/// How often it is looked whether old rows are gone.
const DISCARD_PAUSE: Duration = Duration::from_millis(50);
/// Others' liveness does not move the metadata, so it is looked at this often.
const LOOK_AGAIN: Duration = Duration::from_secs(5);

/// How far a node is with what it is to receive.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MoveProgress {
    /// Parts (a range of a table from one node) that there are.
    pub parts: usize,
    /// Parts that are here.
    pub done: usize,
    /// Bytes received so far.
    pub bytes: u64,
    /// The keyspace and the table of the part that is being received.
    pub table: Option<(String, String)>,
    /// Why it does not go on, if it does not.
    pub waits_for: Option<String>,
}

/// What a node has received since its start, and how often it began.
#[derive(Debug, Default)]
pub struct MoveCounts {
    /// Moves that were begun: more than were finished have been begun again.
    pub begun: AtomicU64,
    /// Moves of which everything is here.
    pub finished: AtomicU64,
    /// Ranges of a table that are here.
    pub parts: AtomicU64,
    /// Bytes of pages.
    pub bytes: AtomicU64,
}

/// Sees to the moves that concern this node.
pub struct Mover {
    // Fixed.
    coordinator: Arc<Coordinator>,
    runtime: Arc<dyn Runtime>,
    own: [u8; 16],
    /// How fast data may be copied.
    bytes_per_second: usize,
    // Synchronised by themselves.
    stopping: AtomicBool,
    work: Signal,
    progress: Mutex<Option<MoveProgress>>,
    counts: MoveCounts,
}

impl std::fmt::Debug for Mover {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Mover").field("progress", &self.progress()).finish_non_exhaustive()
    }
}

/// What a look at the state led to.
enum Step {
    /// Something was changed: look again.
    Again,
    /// There is nothing to do here before the state changes.
    Nothing,
}

/// A range that this node is to have.
struct Pending {
    keyspace: KeyspaceId,
    name: String,
    placement: Arc<Placement>,
    range: PlacedRange,
}

impl Mover {
    /// The mover of a node whose coordinator has peers; it copies so many bytes a second at most.
    pub fn new(
        coordinator: Arc<Coordinator>,
        runtime: Arc<dyn Runtime>,
        bytes_per_second: usize,
    ) -> Mover {
        let own = coordinator.metadata.host_id();
        Mover {
            coordinator,
            runtime,
            own,
            bytes_per_second,
            stopping: AtomicBool::new(false),
            work: Signal::new(),
            progress: Mutex::default(),
            counts: MoveCounts::default(),
        }
    }

    /// How far this node is; none if it is to receive nothing.
    pub fn progress(&self) -> Option<MoveProgress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// What has been counted.
    pub fn counts(&self) -> &MoveCounts {
        &self.counts
    }

    fn set_progress(&self, progress: Option<MoveProgress>) {
        *self.progress.lock().unwrap_or_else(PoisonError::into_inner) = progress;
    }

    /// Ends [`Mover::run`] at its next rest, or at the next page.
    pub fn stop(&self) {
        self.stopping.store(true, Ordering::SeqCst);
        self.work.notify_all();
    }

    fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::SeqCst)
    }

    /// Works until it is stopped; on a thread that may wait for the disk.
    pub async fn run(self: Arc<Self>) {
        let mut complaint = String::new();
        loop {
            let metadata = &self.coordinator.metadata;
            let epochs = self.epochs();
            if self.is_stopping() {
                return;
            }
            let state = metadata.state();
            let pause = match self.step(&state).await {
                Ok(Step::Again) => continue,
                Ok(Step::Nothing) => LOOK_AGAIN,
                Err(error) => {
                    let is_over = self.is_stopping() || metadata.has_left();
                    if complaint != error.message && !is_over {
                        tracing::warn!(%error, "data that this node is to have has to wait");
                        complaint.clone_from(&error.message);
                    }
                    RETRY
                }
            };
            self.rest(epochs, pause).await;
        }
    }

    /// Of the metadata, and of the stopping.
    fn epochs(&self) -> (u64, u64) {
        (self.coordinator.metadata.signal().epoch(), self.work.epoch())
    }

    /// Rests until one of the two has moved past its epoch, or the pause is over.
    async fn rest(&self, (epoch, work): (u64, u64), pause: Duration) {
        let mut sleep = self.runtime.sleep(pause);
        let mut moved = pin!(self.coordinator.metadata.signal().wait_past(epoch));
        let mut stopped = pin!(self.work.wait_past(work));
        poll_fn(|context| {
            let is_over = moved.as_mut().poll(context).is_ready()
                || stopped.as_mut().poll(context).is_ready()
                || sleep.as_mut().poll(context).is_ready();
            if is_over { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    async fn step(&self, state: &Arc<ClusterState>) -> Result<Step> {
        let Some(own) = state.members.get(&self.own) else { return Ok(Step::Nothing) };
        if self.coordinator.metadata.has_left() {
            return Ok(Step::Nothing);
        }
        let pending = self.pending(state)?;
        let (host, ring_version) = (self.own, state.ring_version);
        let leaves = own.state == MemberState::Leaving;
        if (leaves || !pending.is_empty()) && !has_received(state, &host) {
            if !pending.is_empty() {
                self.receive(state, &pending).await?;
            }
            if leaves {
                self.hand_over().await?;
            }
            let received = Change::Received { host, ring_version };
            self.decide(ring_version, |_| Ok(vec![received.clone()])).await?;
            return Ok(Step::Again);
        }
        self.set_progress(None);
        let metadata = &self.coordinator.metadata;
        let is_leader = metadata.standing().role == Role::Leader;
        if completion(state, &host, is_leader)?.is_empty() {
            return Ok(Step::Nothing);
        }
        let was = own.state;
        if leaves || own.state == MemberState::Released {
            if own.state == MemberState::Released {
                self.close().await;
                if self.is_stopping() {
                    return Ok(Step::Again);
                }
            }
            // Those that came before this node knew that it takes no more.
            self.hand_over().await?;
        }
        self.decide(ring_version, |now| completion(now, &host, is_leader)).await?;
        match (was, metadata.state().members.get(&host).map(|own| own.state)) {
            (MemberState::Joining, Some(MemberState::Normal)) => {
                tracing::info!("this node has its data and is a normal member now");
            }
            (MemberState::Released, Some(MemberState::Left)) => {
                tracing::info!("this node has left the cluster");
            }
            _ => {}
        }
        Ok(Step::Again)
    }

    /// Has this node write nothing more for clients, and waits until nothing is under way, or until it is
    /// stopped: whatever hints a write leaves here can be handed over then.
    async fn close(&self) {
        let Some(longest) = self.coordinator.close() else { return };
        self.rest_unless(|| self.is_stopping(), longest).await;
    }

    /// Rests until the pause is over, or `is_over` says so: what that looks at must move an epoch.
    async fn rest_unless(&self, is_over: impl Fn() -> bool, pause: Duration) {
        let clock = &self.coordinator.clock;
        let until = clock.monotonic() + pause;
        loop {
            // First: what comes right behind the look ends the rest.
            let (epochs, left) = (self.epochs(), until.saturating_sub(clock.monotonic()));
            if left.is_zero() || is_over() {
                return;
            }
            self.rest(epochs, left).await;
        }
    }

    /// Has others keep what this node keeps for others.
    async fn hand_over(&self) -> Result<()> {
        // As long as this node writes for clients, there are always some under way.
        let before = match self.coordinator.is_closed() {
            true => i64::MAX,
            false => self.coordinator.clock.wall_micros(),
        };
        let count = batch_log::hand_over(&self.coordinator, before).await?;
        if count > 0 {
            tracing::info!(count, "others keep the logged batches that this node has kept");
        }
        match self.coordinator.peers() {
            Some(peers) => peers.hints.handed_over().await,
            None => Ok(()),
        }
    }

    /// Has changes committed, if the ring is still that of this version.
    async fn decide(
        &self,
        ring_version: u64,
        changes: impl Fn(&ClusterState) -> Result<Vec<Change>> + Send + Sync,
    ) -> Result<()> {
        let plan = |now: &ClusterState| {
            if now.ring_version == ring_version { changes(now) } else { Ok(Vec::new()) }
        };
        self.coordinator.metadata.change(plan).await.map(drop)
    }

    /// The ranges that this node is to have and does not own yet.
    fn pending(&self, state: &Arc<ClusterState>) -> Result<Vec<Pending>> {
        let mut pending = Vec::new();
        for keyspace in state.schema.keyspaces().values() {
            if keyspace.kind != KeyspaceKind::User {
                continue;
            }
            let placement = self.coordinator.placement(state, keyspace.id)?;
            let Some(own) = placement.own_number() else { continue };
            for range in placement.ranges() {
                if range.replicas.receiving().any(|number| number == own) {
                    let (placement, name) = (placement.clone(), keyspace.name.clone());
                    pending.push(Pending { keyspace: keyspace.id, name, placement, range });
                }
            }
        }
        Ok(pending)
    }

    /// Waits until nothing is left of what this node had of ranges that it is to have once more.
    async fn wait_for_discards(
        &self,
        progress: &mut MoveProgress,
        tables: impl Iterator<Item = Arc<Table>>,
    ) -> Result<()> {
        let tables: BTreeSet<TableId> = tables.map(|table| table.id).collect();
        for table in tables {
            while self.coordinator.engine.has_discarded(table)? {
                if self.is_stopping() {
                    return Err(Error::server("this node is stopping"));
                }
                let why = "compactions that remove what this node had of these ranges before";
                progress.waits_for = Some(why.to_owned());
                self.set_progress(Some(progress.clone()));
                self.runtime.sleep(DISCARD_PAUSE).await;
            }
        }
        progress.waits_for = None;
        Ok(())
    }

    /// Copies all that is pending.
    async fn receive(&self, state: &Arc<ClusterState>, pending: &[Pending]) -> Result<()> {
        let tables = |name: &str| {
            let keyspace = state.schema.keyspace(name);
            let tables = keyspace.map(|keyspace| keyspace.tables.values().cloned());
            tables.into_iter().flatten().filter(|table| table.source == TableSource::Stored)
        };
        let parts = pending.iter().map(|p| tables(&p.name).count()).sum();
        let mut progress = MoveProgress { parts, ..MoveProgress::default() };
        self.set_progress(Some(progress.clone()));
        tracing::info!(ranges = pending.len(), parts, "receiving the data of ranges to come");
        self.counts.begun.fetch_add(1, Ordering::Relaxed);
        self.wait_for_discards(&mut progress, pending.iter().flat_map(|p| tables(&p.name))).await?;
        let mut copy = copy::Copy::new(self);
        for part in pending {
            for table in tables(&part.name) {
                progress.table = Some((part.name.clone(), table.name.clone()));
                self.set_progress(Some(progress.clone()));
                let before = copy.bytes;
                let done = copy.table(part.keyspace, &part.placement, &part.range, table.id).await;
                progress.waits_for = done.as_ref().err().map(Error::to_string);
                progress.bytes = copy.bytes;
                progress.done += usize::from(done.is_ok());
                self.counts.parts.fetch_add(u64::from(done.is_ok()), Ordering::Relaxed);
                self.counts.bytes.fetch_add(copy.bytes - before, Ordering::Relaxed);
                self.set_progress(Some(progress.clone()));
                done?;
            }
        }
        copy.durable().await?;
        self.counts.finished.fetch_add(1, Ordering::Relaxed);
        tracing::info!(bytes = progress.bytes, "received the data of ranges to come");
        Ok(())
    }
}

/// Whether a member has said that it has what this ring brings it, and if it leaves, that it keeps
/// nothing for others any more.
pub(super) fn has_received(state: &ClusterState, host: &[u8; 16]) -> bool {
    state.received.get(host).is_some_and(|version| *version >= state.ring_version)
}
