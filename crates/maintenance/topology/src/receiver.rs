//! The receiver's part of a range movement or rebuild: obtains its ranges from their sources.
//!
//! Ranges with the same sources are transferred in batches, from several sources at a time. Each
//! batch ends with a checkpoint in the metadata log, so a retry or restart repeats little more than
//! the batches in flight. The sources first report their table sizes: empty tables are skipped, and
//! small ones are transferred for all batches at once.
//!
//! A source applies the ring change before it sends anything, and from then on rejects writes that
//! were planned without the receiver. No acknowledged write can miss both the stream and the
//! receiver, unless a quorum of the future replicas has it anyway.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{Either, select};
use helenus_cluster::change::Change;
use helenus_cluster::checkpoint::{CheckpointKey, StreamingCheckpoint, split_tokens};
use helenus_cluster::operation::TopologyOperation;
use helenus_cluster::state::ClusterState;
use helenus_gossip::HostId;
use helenus_jobs::task::Task;
use helenus_platform::backoff::Backoff;
#[cfg(feature = "fault-injection")]
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::signal::wait_for;
use helenus_repair::streaming::Purpose;
use helenus_schema::{Keyspace, Table};
use helenus_storage::model::{TableId, Token, TokenRanges};
use parking_lot::Mutex;

use crate::cleanup::wait_for_cleanup;
use crate::error::{Result, TopologyError};
use crate::range_movement::RangeMovementDriver;
use crate::sources::{RangeReplicas, Sources};

/// Larger batches yield fewer SSTables, but more is repeated after a failure.
const BATCH_RANGES_MAX: usize = 8;
/// A table is small if it fills less than this fraction of a stream session.
const SMALL_TABLE_DIVISOR: u64 = 32;
const CONCURRENT_SOURCES_MAX: usize = 4;
/// Every member applies a log entry, so the checkpoints of small batches share one for this long.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5);
const ENTRY_CHECKPOINTS_MAX: usize = 64;

/// Progress of this node's inbound streaming. `helenus netstats --json` prints these fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct StreamingProgress {
    /// Token ranges to stream, counted once per keyspace.
    pub ranges_total: u64,
    /// Ranges received so far.
    #[serde(rename = "ranges_done")]
    pub ranges_completed: u64,
    /// Bytes received so far.
    #[serde(rename = "bytes")]
    pub bytes_received: u64,
    /// The table being streamed, as `keyspace.table`.
    pub table: Option<String>,
    /// Reason that streaming is stalled, if it is.
    pub blocked_on: Option<String>,
}

impl StreamingProgress {
    /// Returns the number of ranges that have not been received yet.
    pub fn ranges_remaining(&self) -> u64 {
        self.ranges_total.saturating_sub(self.ranges_completed)
    }
}

/// Inbound streaming counters since startup.
#[derive(Debug, Default)]
pub struct StreamingStats {
    /// Stream sessions started, including retries.
    pub sessions_started: AtomicU64,
    /// Stream sessions completed.
    pub sessions_completed: AtomicU64,
    /// Token ranges received.
    pub ranges_received: AtomicU64,
}

/// The sources of a range.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Route {
    stream_from: Option<HostId>,
    repair_from: Vec<HostId>,
    is_forced: bool,
}

impl Route {
    fn hosts(&self) -> impl Iterator<Item = &HostId> {
        self.stream_from.iter().chain(&self.repair_from)
    }

    /// Omits the sources that have no data of `table`.
    fn for_table(&self, table: TableId, sizes: &TableSizes) -> Route {
        let has_data = |host: &HostId| sizes[host].contains_key(&table);
        Route {
            stream_from: self.stream_from.filter(has_data),
            repair_from: self.repair_from.iter().copied().filter(has_data).collect(),
            is_forced: self.is_forced,
        }
    }
}

/// The estimated bytes of the non-empty tables on each source of a route.
type TableSizes = BTreeMap<HostId, BTreeMap<TableId, u64>>;

/// The ranges of one keyspace that have the same sources.
struct RangeGroup {
    keyspace: Arc<Keyspace>,
    route: Route,
    checkpoint: StreamingCheckpoint,
}

/// What this node has left to receive.
#[derive(Default)]
struct Plan {
    /// Groups by their first source.
    groups: BTreeMap<Option<HostId>, Vec<RangeGroup>>,
    /// Why some ranges have no group.
    error: Option<TopologyError>,
    ranges_total: u64,
    ranges_completed: u64,
}

/// The checkpoints that are not in the metadata log yet.
struct UnrecordedCheckpoints {
    changes: Vec<Change>,
    /// The monotonic time and the task's bytes at the last commit.
    since: Duration,
    bytes_before: u64,
}

/// One attempt at a [`Plan`].
struct Attempt<'a> {
    ring_epoch: u64,
    task: &'a Task,
    unrecorded: Mutex<UnrecordedCheckpoints>,
}

impl RangeMovementDriver {
    /// Returns the streaming progress, or `None` if this node has nothing to stream.
    pub fn progress(&self) -> Option<StreamingProgress> {
        let status = self.streaming_task.lock().as_ref()?.status();
        Some(StreamingProgress {
            ranges_total: status.total.unwrap_or(0),
            ranges_completed: status.completed,
            bytes_received: status.bytes,
            table: status.activity,
            blocked_on: status.waiting,
        })
    }

    pub(crate) fn clear_progress(&self) {
        *self.streaming_task.lock() = None;
    }

    /// Durably receives this node's ranges of the range movements in `state` or, if given, of
    /// `rebuild`. The caller must drop the future when the ring changes.
    pub(crate) async fn receive_ranges(
        &self,
        state: &Arc<ClusterState>,
        rebuild: Option<&TopologyOperation>,
    ) -> Result<()> {
        let mut incomplete = BTreeSet::new();
        let plan = self.plan(state, rebuild, &incomplete);
        if plan.groups.is_empty() && plan.error.is_none() {
            return Ok(());
        }
        let task = self.streaming_task.lock().get_or_insert_with(Task::detached).clone();
        let bytes_before = task.status().bytes;
        let ranges = plan.ranges_total - plan.ranges_completed;
        if !plan.groups.is_empty() {
            tracing::info!(ranges, sources = plan.groups.len(), "streaming pending ranges");
            self.stats.sessions_started.fetch_add(1, Ordering::Relaxed);
        }
        let mut outcome = self.run_plan(plan, state.ring_epoch, &task).await;
        while let Err(TopologyError::IncompleteSource { host, source }) = &outcome
            && incomplete.insert(*host)
        {
            tracing::warn!(error = %source, "source is incomplete, streaming from other replicas");
            let current = self.context.metadata().state();
            if current.ring_epoch == state.ring_epoch {
                let plan = self.plan(&current, rebuild, &incomplete);
                outcome = self.run_plan(plan, state.ring_epoch, &task).await;
            }
        }
        task.set_waiting(outcome.as_ref().err().map(ToString::to_string));
        outcome?;
        self.stats.sessions_completed.fetch_add(1, Ordering::Relaxed);
        tracing::info!(bytes = task.status().bytes - bytes_before, ranges, "streaming complete");
        Ok(())
    }

    fn plan(
        &self,
        state: &Arc<ClusterState>,
        rebuild: Option<&TopologyOperation>,
        incomplete: &BTreeSet<HostId>,
    ) -> Plan {
        let host = self.context.metadata().host_id();
        let is_up = |h: &HostId| self.context.is_up(h);
        let mut plan = Plan::default();
        let mut assigned_widths = BTreeMap::<HostId, u128>::new();
        for keyspace in state.user_keyspaces().filter(|k| k.stored_tables().next().is_some()) {
            let locator = &self.context.locator;
            let Ok(placement) = &locator.placement(state, keyspace.id) else { continue };
            let key =
                CheckpointKey { keyspace: keyspace.id, host, rebuild: rebuild.map(|op| op.id) };
            let mut routes: BTreeMap<Route, Vec<(Token, Token)>> = BTreeMap::new();
            let ends = placement.end_tokens().chain(state.checkpoints.end_tokens(&key));
            for (first, last) in split_tokens(ends) {
                let replicas = placement.replicas(last.0);
                debug_assert_eq!(
                    placement.replicas(first.0),
                    replicas,
                    "a streamed range has one replica set"
                );
                let range = RangeReplicas { state, keyspace, placement, replicas };
                let receivers = match rebuild {
                    Some(rebuild) => range.receivers(rebuild),
                    None => placement.resolve_nodes(&Vec::from_iter(replicas.streaming_targets())),
                };
                let Some(receiver) = receivers.into_iter().find(|node| node.is_self) else {
                    continue;
                };
                debug_assert_eq!(
                    state.checkpoints.contains(&key, first),
                    state.checkpoints.contains(&key, last),
                    "a checkpoint covers a range entirely or not at all"
                );
                plan.ranges_total += 1;
                if state.checkpoints.contains(&key, last) {
                    plan.ranges_completed += 1;
                    continue;
                }
                let sources = match range.select_sources(receiver, rebuild, &is_up, incomplete) {
                    Ok(sources) => sources,
                    Err(error) => {
                        plan.error = Some(error);
                        continue;
                    }
                };
                if rebuild.is_none()
                    && let Err(error) = range.check_givers(&is_up)
                {
                    plan.error = Some(error);
                    continue;
                }
                debug_assert!(
                    !sources.required.contains(&host),
                    "a receiver is not its own source"
                );
                let Sources { stream_candidates, required: mut repair_from, is_forced } = sources;
                debug_assert!(
                    stream_candidates.iter().all(|source| repair_from.contains(source)),
                    "a range is streamed from one of its required sources"
                );
                let is_near = |host: &HostId| {
                    placement.nodes.iter().any(|node| node.host_id == *host && node.is_near)
                };
                let rank = |host: &HostId| (!is_near(host), assigned_widths.get(host).copied());
                let stream_from = stream_candidates.into_iter().min_by_key(rank);
                if let Some(source) = stream_from {
                    *assigned_widths.entry(source).or_default() +=
                        u128::from(last.0.abs_diff(first.0));
                    repair_from.retain(|host| *host != source);
                }
                let route = Route { stream_from, repair_from, is_forced };
                routes.entry(route).or_default().push((first, last));
            }
            for (route, tokens) in routes {
                let source = route.hosts().next().copied();
                let checkpoint = StreamingCheckpoint { key, tokens };
                let group = RangeGroup { keyspace: keyspace.clone(), route, checkpoint };
                plan.groups.entry(source).or_default().push(group);
            }
        }
        let grouped =
            plan.groups.values().flatten().map(|group| group.checkpoint.tokens.len() as u64);
        debug_assert!(
            plan.error.is_some()
                || grouped.sum::<u64>() == plan.ranges_total - plan.ranges_completed,
            "every range without a checkpoint is in exactly one group"
        );
        plan
    }

    /// Runs all groups. A source that fails does not interrupt the others.
    async fn run_plan(&self, plan: Plan, ring_epoch: u64, task: &Task) -> Result<()> {
        task.set_total(plan.ranges_total, "ranges");
        task.set_completed(plan.ranges_completed);
        task.set_waiting(None);
        let attempt =
            &Attempt { ring_epoch, task, unrecorded: Mutex::new(self.no_checkpoints(task)) };
        let run_source = |groups: Vec<RangeGroup>| async move {
            for group in groups {
                self.run_group(&group, attempt).await?;
            }
            Ok(())
        };
        let sources: Vec<_> = plan.groups.into_values().map(run_source).collect();
        let sources = futures_util::stream::iter(sources).buffer_unordered(CONCURRENT_SOURCES_MAX);
        let outcomes: Vec<Result<()>> = sources.collect().await;
        self.record_checkpoints(attempt).await?;
        outcomes.into_iter().chain(plan.error.map(Err)).collect()
    }

    fn no_checkpoints(&self, task: &Task) -> UnrecordedCheckpoints {
        let since = self.context.clock.monotonic();
        UnrecordedCheckpoints { changes: Vec::new(), since, bytes_before: task.status().bytes }
    }

    /// Adds a checkpoint, and returns whether enough work is unrecorded to be worth a log entry.
    fn add_checkpoint(&self, attempt: &Attempt<'_>, checkpoint: StreamingCheckpoint) -> bool {
        let mut unrecorded = attempt.unrecorded.lock();
        unrecorded.changes.push(Change::RangesStreamed(checkpoint));
        debug_assert!(
            unrecorded.changes.len() <= ENTRY_CHECKPOINTS_MAX,
            "a full batch of checkpoints is recorded before the next is added"
        );
        let bytes = attempt.task.status().bytes - unrecorded.bytes_before;
        bytes >= self.streams.session_bytes() / SMALL_TABLE_DIVISOR
            || self.context.clock.monotonic() >= unrecorded.since + CHECKPOINT_INTERVAL
            || unrecorded.changes.len() >= ENTRY_CHECKPOINTS_MAX
    }

    /// Waits for a metadata majority, and records nothing if the ring has changed.
    async fn record_checkpoints(&self, attempt: &Attempt<'_>) -> Result<()> {
        let Attempt { ring_epoch, task, unrecorded } = attempt;
        let changes = std::mem::replace(&mut *unrecorded.lock(), self.no_checkpoints(task)).changes;
        if changes.is_empty() {
            return Ok(());
        }
        let mut backoff = Backoff::default();
        loop {
            match self.context.commit_if_ring_unchanged(*ring_epoch, |_| changes.clone()).await {
                Err(error) if error.is_retryable() => task.set_waiting(Some(error.to_string())),
                outcome => {
                    task.set_waiting(None);
                    return Ok(outcome?);
                }
            }
            self.context.tasks.sleep(backoff.next_delay()).await?;
        }
    }

    /// Runs `transfer`, and fails as soon as one of the sources is marked down.
    async fn while_up<T>(
        &self,
        route: &Route,
        transfer: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let find_down = || route.hosts().find(|host| !self.context.is_up(host));
        let down = wait_for([self.context.liveness_signal()], find_down);
        match select(pin!(transfer), pin!(down)).await {
            Either::Left((outcome, _)) => outcome,
            Either::Right((host, _)) => {
                let state = self.context.metadata().state();
                Err(TopologyError::SourceDown(state.label_of(host)))
            }
        }
    }

    async fn run_group(&self, group: &RangeGroup, attempt: &Attempt<'_>) -> Result<()> {
        let task = attempt.task;
        let RangeGroup { keyspace, route, checkpoint } = group;
        let ranges = checkpoint.tokens.len();
        debug_assert!(ranges > 0, "a group has ranges");
        debug_assert!(
            route.stream_from.is_none_or(|host| !route.repair_from.contains(&host)),
            "a source is either streamed from or repaired against"
        );
        if route.hosts().next().is_none() {
            let keyspace = &keyspace.name;
            tracing::warn!(keyspace, ranges, "ranges have no other live replica to stream from");
        }
        let sizes = self.while_up(route, self.table_sizes(group)).await?;
        let small_bytes = self.streams.session_bytes() / SMALL_TABLE_DIVISOR;
        let mut small = Vec::new();
        let mut large = Vec::new();
        // Writes to tables that are created later reach this node as a pending replica.
        for table in keyspace.stored_tables() {
            let entry = (&**table, route.for_table(table.id, &sizes));
            if sizes.values().any(|sizes| sizes.get(&table.id) > Some(&small_bytes)) {
                large.push(entry);
            } else {
                small.push(entry);
            }
        }
        self.while_up(route, self.run_batch(&small, &checkpoint.tokens, task)).await?;
        let batch_ranges = if large.is_empty() { ranges } else { BATCH_RANGES_MAX };
        for tokens in checkpoint.tokens.chunks(batch_ranges) {
            self.while_up(route, self.run_batch(&large, tokens, task)).await?;
            let checkpoint = StreamingCheckpoint { key: checkpoint.key, tokens: tokens.to_vec() };
            if self.add_checkpoint(attempt, checkpoint) {
                self.record_checkpoints(attempt).await?;
            }
            self.stats.ranges_received.fetch_add(tokens.len() as u64, Ordering::Relaxed);
            task.advance(tokens.len() as u64);
        }
        Ok(())
    }

    async fn table_sizes(&self, group: &RangeGroup) -> Result<TableSizes> {
        let tokens = TokenRanges::new(&group.checkpoint.tokens);
        let mut sizes = TableSizes::new();
        for host in group.route.hosts() {
            sizes.insert(*host, self.streams.estimate(*host, group.keyspace.id, &tokens).await?);
        }
        Ok(sizes)
    }

    async fn run_batch(
        &self,
        tables: &[(&Table, Route)],
        tokens: &[(Token, Token)],
        task: &Task,
    ) -> Result<()> {
        let tokens = tokens.iter().copied();
        #[cfg(feature = "fault-injection")]
        let tokens = tokens.skip(usize::from(InjectedFault::SkipStreamRange.is_active()));
        let tokens: TokenRanges = tokens.collect();
        for (table, route) in tables {
            task.set_activity(table.qualified_name());
            match self.transfer(table, &tokens, route, task).await {
                Ok(()) => {}
                Err(_) if self.context.metadata().schema().table_by_id(table.id).is_none() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    async fn transfer(
        &self,
        table: &Table,
        tokens: &TokenRanges,
        route: &Route,
        task: &Task,
    ) -> Result<()> {
        if self.context.replica.engine().has_pending_cleanup(table.id).unwrap_or(true) {
            task.set_waiting(Some("cleanup of old data in the regained ranges".to_owned()));
            wait_for_cleanup(&self.context, table.id).await?;
            task.set_waiting(None);
        }
        let spans = tokens.spans();
        if let Some(host) = route.stream_from {
            match self.streams.fetch(host, table.id, &spans, task).await {
                Err(source) if source.is_incomplete() => {
                    return Err(TopologyError::IncompleteSource { host, source });
                }
                outcome => outcome?,
            };
            #[cfg(feature = "fault-injection")]
            if InjectedFault::ReplaceFromSingleReplica.is_active() {
                return Ok(());
            }
        }
        // One source at a time, so that data which several of them have is transferred once.
        for host in &route.repair_from {
            match self.repair.pull(table.id, tokens, &[*host], task).await {
                // The source may be incomplete. Take whatever it has.
                Err(error) if route.is_forced => {
                    tracing::warn!(%error, "cannot compare with a replica, streaming all its data");
                    self.streams.fetch_for(*host, table.id, &spans, Purpose::Repair, task).await?;
                }
                outcome => drop(outcome?),
            }
        }
        Ok(())
    }
}
