//! Range movements: streams pending ranges and records completion in the metadata log.
//!
//! When the ring or a keyspace's replication changes, some nodes become *pending* replicas of some
//! ranges ([`Placement`]) and receive all new writes. Each first removes any data left from an
//! earlier ownership ([`regained_ranges`](super::regained_ranges)), then streams existing data from
//! the current replicas (`streaming.rs`), and finally commits [`Change::StreamingComplete`]. A leaving node
//! commits the same change after transferring its batchlog. Once all have done so, the movement
//! completes:
//!
//! - a joining node becomes a normal member;
//! - a leaving node leaves the ring, and then the cluster;
//! - a keyspace switches to its new replication.
//!
//! The previous replicas keep receiving writes until enough of them have observed the change
//! (`progress_barrier.rs`). No other movement completes before then.
//!
//! Each step commits only if the ring is unchanged since it was planned and every resulting replica
//! has its data (`completion.rs`). A node that restarts midway streams again, which is idempotent.
//!
//! Every write acknowledged at a quorum ends up on a quorum of the new replicas. An unacknowledged
//! write that arrived after its range was streamed may exist only on the old replicas. A quorum
//! read can then return it before the movement completes but not afterwards, until a hint delivers
//! it.

mod progress_barrier;
mod streaming;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use helenus_common::HostId;
use helenus_platform::runtime::Runtime;
use helenus_platform::signal::Signal;
use helenus_storage::model::{KeyspaceId, TableId};
use parking_lot::Mutex;

use helenus_cluster::change::Change;
use helenus_cluster::members::MemberState;
use helenus_cluster::raft::Role;
use helenus_cluster::state::ClusterState;
use helenus_common::error::{Error, Result};
use helenus_coordinator::{Coordinator, PlacedRange, Placement, batchlog};
use helenus_schema::{KeyspaceKind, Table, TableSource};

use crate::completion::completion_changes;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const CLEANUP_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Liveness changes do not signal the metadata, so they are polled.
const LIVENESS_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Progress of this node's inbound streaming.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamingProgress {
    /// Total number of parts. A part is one token range of one table.
    pub parts: usize,
    /// Parts received.
    pub done: usize,
    /// Bytes received so far.
    pub bytes: u64,
    /// Keyspace and table currently being streamed.
    pub table: Option<(String, String)>,
    /// Reason that streaming is stalled, if it is.
    pub blocked_on: Option<String>,
}

/// Inbound streaming counters since startup.
#[derive(Debug, Default)]
pub struct StreamingStats {
    /// Stream sessions started, including retries.
    pub started: AtomicU64,
    /// Stream sessions completed.
    pub finished: AtomicU64,
    /// Table ranges received.
    pub parts: AtomicU64,
    /// Bytes received.
    pub bytes: AtomicU64,
}

/// Drives the range movements that involve this node.
pub struct RangeMovementDriver {
    // Immutable.
    coordinator: Arc<Coordinator>,
    runtime: Arc<dyn Runtime>,
    local_host: HostId,
    /// Streaming throughput limit.
    bytes_per_second: usize,
    // Internally synchronized.
    stopping: AtomicBool,
    work: Signal,
    progress: Mutex<Option<StreamingProgress>>,
    stats: StreamingStats,
}

impl std::fmt::Debug for RangeMovementDriver {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("RangeMovementDriver")
            .field("progress", &self.progress())
            .finish_non_exhaustive()
    }
}

/// Result of one driver iteration.
enum Step {
    /// The state changed; iterate again.
    Progressed,
    /// Nothing to do until the state changes.
    Idle,
}

/// A range that this node must stream.
struct PendingRange {
    keyspace: KeyspaceId,
    keyspace_name: String,
    placement: Arc<Placement>,
    range: PlacedRange,
}

impl RangeMovementDriver {
    /// Creates the driver for a coordinator with peers, limiting streaming to `bytes_per_second`.
    pub fn new(
        coordinator: Arc<Coordinator>,
        runtime: Arc<dyn Runtime>,
        bytes_per_second: usize,
    ) -> RangeMovementDriver {
        let local_host = coordinator.metadata.host_id();
        RangeMovementDriver {
            coordinator,
            runtime,
            local_host,
            bytes_per_second,
            stopping: AtomicBool::new(false),
            work: Signal::new(),
            progress: Mutex::default(),
            stats: StreamingStats::default(),
        }
    }

    /// Returns the streaming progress, or `None` if this node has nothing to stream.
    pub fn progress(&self) -> Option<StreamingProgress> {
        self.progress.lock().clone()
    }

    /// Returns the counters since startup.
    pub fn stats(&self) -> &StreamingStats {
        &self.stats
    }

    fn set_progress(&self, progress: Option<StreamingProgress>) {
        *self.progress.lock() = progress;
    }

    /// Stops [`RangeMovementDriver::run`] at its next wait or page boundary.
    pub fn stop(&self) {
        self.stopping.store(true, Ordering::SeqCst);
        self.work.notify_all();
    }

    fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::SeqCst)
    }

    /// Runs until stopped. Blocks on disk I/O.
    pub async fn run(self: Arc<Self>) {
        let mut last_error = String::new();
        loop {
            let metadata = &self.coordinator.metadata;
            let epochs = self.epochs();
            if self.is_stopping() {
                return;
            }
            let state = metadata.state();
            let pause = match self.step(&state).await {
                Ok(Step::Progressed) => continue,
                Ok(Step::Idle) => LIVENESS_POLL_INTERVAL,
                Err(error) => {
                    let is_done = self.is_stopping() || metadata.has_left();
                    if last_error != error.message && !is_done {
                        tracing::warn!(%error, "range movement failed, retrying");
                        last_error.clone_from(&error.message);
                    }
                    RETRY_INTERVAL
                }
            };
            self.wait_for_change(epochs, pause).await;
        }
    }

    /// Returns the epochs of the metadata signal and the stop signal.
    fn epochs(&self) -> (u64, u64) {
        (self.coordinator.metadata.signal().epoch(), self.work.epoch())
    }

    /// Waits until either signal advances past its epoch or `pause` elapses.
    async fn wait_for_change(&self, (epoch, work): (u64, u64), pause: Duration) {
        let mut sleep = self.runtime.sleep(pause);
        let mut metadata_changed = pin!(self.coordinator.metadata.signal().wait_past(epoch));
        let mut stopped = pin!(self.work.wait_past(work));
        poll_fn(|context| {
            let is_done = metadata_changed.as_mut().poll(context).is_ready()
                || stopped.as_mut().poll(context).is_ready()
                || sleep.as_mut().poll(context).is_ready();
            if is_done { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    async fn step(&self, state: &Arc<ClusterState>) -> Result<Step> {
        let Some(member) = state.members.get(&self.local_host) else { return Ok(Step::Idle) };
        if self.coordinator.metadata.has_left() {
            return Ok(Step::Idle);
        }
        let pending = self.pending_ranges(state)?;
        let (host, ring_version) = (self.local_host, state.ring_epoch);
        let is_leaving = member.state == MemberState::Leaving;
        if (is_leaving || !pending.is_empty()) && !state.has_finished_streaming(&host) {
            if !pending.is_empty() {
                self.stream_pending_ranges(state, &pending).await?;
            }
            if is_leaving {
                self.transfer_batchlog_and_hints().await?;
            }
            let received = Change::StreamingComplete { host, ring_epoch: ring_version };
            self.commit_if_ring_unchanged(ring_version, |_| Ok(vec![received.clone()])).await?;
            return Ok(Step::Progressed);
        }
        self.set_progress(None);
        let metadata = &self.coordinator.metadata;
        let is_leader = metadata.raft_status().role == Role::Leader;
        if completion_changes(state, &host, is_leader)?.is_empty() {
            return Ok(Step::Idle);
        }
        let previous_state = member.state;
        if is_leaving || member.state == MemberState::LeftRing {
            if member.state == MemberState::LeftRing {
                self.drain_writes().await;
                if self.is_stopping() {
                    return Ok(Step::Progressed);
                }
            }
            // Transfer anything that arrived before this node stopped accepting more.
            self.transfer_batchlog_and_hints().await?;
        }
        self.commit_if_ring_unchanged(ring_version, |current| {
            completion_changes(current, &host, is_leader)
        })
        .await?;
        match (previous_state, metadata.state().members.get(&host).map(|member| member.state)) {
            (MemberState::Joining, Some(MemberState::Normal)) => {
                tracing::info!("bootstrap complete, node is now a normal member");
            }
            (MemberState::LeftRing, Some(MemberState::Left)) => {
                tracing::info!("this node has left the cluster");
            }
            _ => {}
        }
        Ok(Step::Progressed)
    }

    /// Stops coordinating writes and waits for in-flight ones to finish, or for shutdown, so that
    /// any hints they create can be transferred.
    async fn drain_writes(&self) {
        let Some(drain_time) = self.coordinator.close() else { return };
        self.wait_until(|| self.is_stopping(), drain_time).await;
    }

    /// Waits until `is_done` holds or `pause` elapses. Changes to the condition must advance one of
    /// the signals.
    async fn wait_until(&self, is_done: impl Fn() -> bool, pause: Duration) {
        let clock = &self.coordinator.clock;
        let until = clock.monotonic() + pause;
        loop {
            // Read the epochs before the check, so that a change right after it still wakes the
            // wait.
            let (epochs, remaining) = (self.epochs(), until.saturating_sub(clock.monotonic()));
            if remaining.is_zero() || is_done() {
                return;
            }
            self.wait_for_change(epochs, remaining).await;
        }
    }

    /// Transfers the batchlog and hints to peers before decommission.
    async fn transfer_batchlog_and_hints(&self) -> Result<()> {
        // While this node still coordinates writes, some batches are always in flight, so use a
        // cutoff.
        let before = match self.coordinator.is_closed() {
            true => i64::MAX,
            false => self.coordinator.clock.wall_micros(),
        };
        let count = batchlog::transfer_batches(&self.coordinator, before).await?;
        if count > 0 {
            tracing::info!(count, "transferred batchlog to peers");
        }
        match self.coordinator.peers() {
            Some(peers) => peers.hints.wait_for_transfer().await,
            None => Ok(()),
        }
    }

    /// Commits `changes` only if the ring is still at `ring_version`.
    async fn commit_if_ring_unchanged(
        &self,
        ring_version: u64,
        changes: impl Fn(&ClusterState) -> Result<Vec<Change>> + Send + Sync,
    ) -> Result<()> {
        let plan = |current: &ClusterState| {
            if current.ring_epoch == ring_version { changes(current) } else { Ok(Vec::new()) }
        };
        self.coordinator.metadata.change(plan).await.map(drop)
    }

    /// Returns the ranges that this node must stream.
    fn pending_ranges(&self, state: &Arc<ClusterState>) -> Result<Vec<PendingRange>> {
        let mut pending = Vec::new();
        for keyspace in state.schema.keyspaces().values() {
            if keyspace.kind != KeyspaceKind::User {
                continue;
            }
            let placement = self.coordinator.placement(state, keyspace.id)?;
            let Some(local_number) = placement.local_number() else { continue };
            for range in placement.ranges() {
                if range.replicas.receiving().any(|number| number == local_number) {
                    let (placement, keyspace_name) = (placement.clone(), keyspace.name.clone());
                    pending.push(PendingRange {
                        keyspace: keyspace.id,
                        keyspace_name,
                        placement,
                        range,
                    });
                }
            }
        }
        Ok(pending)
    }

    /// Waits until cleanup has removed the stale local data of regained ranges.
    async fn wait_for_cleanup(
        &self,
        progress: &mut StreamingProgress,
        tables: impl Iterator<Item = Arc<Table>>,
    ) -> Result<()> {
        let tables: BTreeSet<TableId> = tables.map(|table| table.id).collect();
        for table in tables {
            while self.coordinator.engine.has_pending_cleanup(table)? {
                if self.is_stopping() {
                    return Err(Error::server("this node is stopping"));
                }
                let reason = "cleanup of stale data in regained ranges";
                progress.blocked_on = Some(reason.to_owned());
                self.set_progress(Some(progress.clone()));
                self.runtime.sleep(CLEANUP_POLL_INTERVAL).await;
            }
        }
        progress.blocked_on = None;
        Ok(())
    }

    /// Streams all pending ranges.
    async fn stream_pending_ranges(
        &self,
        state: &Arc<ClusterState>,
        pending: &[PendingRange],
    ) -> Result<()> {
        let tables = |name: &str| {
            let keyspace = state.schema.keyspace(name);
            let tables = keyspace.map(|keyspace| keyspace.tables.values().cloned());
            tables.into_iter().flatten().filter(|table| table.source == TableSource::Stored)
        };
        let parts = pending.iter().map(|p| tables(&p.keyspace_name).count()).sum();
        let mut progress = StreamingProgress { parts, ..StreamingProgress::default() };
        self.set_progress(Some(progress.clone()));
        tracing::info!(ranges = pending.len(), parts, "streaming pending ranges");
        self.stats.started.fetch_add(1, Ordering::Relaxed);
        self.wait_for_cleanup(&mut progress, pending.iter().flat_map(|p| tables(&p.keyspace_name)))
            .await?;
        let mut streamer = streaming::RangeStreamer::new(self);
        for pending_range in pending {
            for table in tables(&pending_range.keyspace_name) {
                progress.table = Some((pending_range.keyspace_name.clone(), table.name.clone()));
                self.set_progress(Some(progress.clone()));
                let before = streamer.bytes_received;
                let result = streamer
                    .stream_table(
                        pending_range.keyspace,
                        &pending_range.placement,
                        &pending_range.range,
                        table.id,
                    )
                    .await;
                progress.blocked_on = result.as_ref().err().map(Error::to_string);
                progress.bytes = streamer.bytes_received;
                progress.done += usize::from(result.is_ok());
                self.stats.parts.fetch_add(u64::from(result.is_ok()), Ordering::Relaxed);
                self.stats.bytes.fetch_add(streamer.bytes_received - before, Ordering::Relaxed);
                self.set_progress(Some(progress.clone()));
                result?;
            }
        }
        streamer.wait_until_durable().await?;
        self.stats.finished.fetch_add(1, Ordering::Relaxed);
        tracing::info!(bytes = progress.bytes, "streaming complete");
        Ok(())
    }
}
