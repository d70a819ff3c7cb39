//! Parallel aggregation over a token range.
//!
//! The range is cut into *splits*, each within one replica set. A split is read in consecutive
//! [`AggregateStep`]s, and different splits run concurrently, on their least busy replicas. Only a
//! completed step advances its split, so a retry cannot count a row twice. Partial groups are
//! merged in split order, which makes the result independent of timing and of the nodes that
//! computed it.
//!
//! A scan starts with one split per replica set, and divides one only once it proves to be large.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use futures_util::stream::{FuturesUnordered, StreamExt};
use helenus_cluster::speculative_retry::SpeculativeRetry;
use helenus_coordinator::CoordinatorError;
use helenus_coordinator::read::{ReadReplica, ScanRange};
use helenus_gossip::HostId;
use helenus_internode::Encoded;
use helenus_platform::random::Random;
use helenus_platform::runtime::BoxFuture;
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};
use helenus_storage::Partitions;
use helenus_storage::model::{LogPosition, PartitionBound, Token};

use crate::services::Services;

use super::aggregate::Grouping;
use super::aggregator::Checkpoint;
use super::groups::{Groups, TopLimit};
use super::read_stats::ReadStats;
use super::step::{AggregateStep, DIGEST_ROWS_MIN, Partial, STEP_DURATION};
use super::step_message::AggregateResponse;

/// The number of equal slices of the token range from which a sample is drawn.
const SLICES: usize = 1000;
/// Maximum concurrent steps of one query, across all nodes.
const STEPS_MAX: usize = 32;
/// The number of leading splits that may have started.
const LOOKAHEAD_SPLITS: usize = 256;
/// The size of the unmerged groups at which only the first split may start a step.
const LOOKAHEAD_BYTES: usize = 16 << 20;
/// Splits per concurrent step that division aims for, so that all steps end at about the same time.
const SPLITS_PER_STEP: usize = 4;
/// The fewest internal pages that justify a split of their own.
const SPLIT_PAGES_MIN: f64 = 4.0;
/// Until a scan has read this many rows, it prefers the local replica like any other read. That is
/// faster, and at `ONE` it sees the writes that this node has acknowledged.
const LOCAL_ROWS_MAX: u64 = 100_000;
/// The time after which a step is also requested from the next node.
const SPECULATION_DELAY: Duration = Duration::from_secs(2);
/// The size up to which groups are merged and written without a worker thread.
const INLINE_BYTES_MAX: usize = 16 << 10;
/// A longer statement runs on its coordinator, because each remote step would parse it again.
const REMOTE_STATEMENT_BYTES_MAX: usize = 64 << 10;

/// The `USING` clause, which is evaluated unless its values are terms.
#[derive(Debug, Clone, Copy)]
pub(super) enum ScanLimit<F = f64, T = Duration> {
    /// A fraction in (0, 1].
    Sample(F),
    Time(T),
}

enum SplitState {
    Idle,
    /// A step is running on this node (`None`) or a peer.
    Running(Option<HostId>),
    Done,
    /// Reported only if the result needs the split.
    Failed(Error),
}

struct Split {
    id: u64,
    /// The part that is still to be read.
    range: ScanRange,
    resume: Option<Checkpoint>,
    /// The groups of completed steps, until all earlier splits are merged.
    groups: Groups,
    state: SplitState,
    /// Whether this is the last split of a slice.
    ends_slice: bool,
}

enum StepOutput {
    Local(Partial, LogPosition),
    Remote(Encoded<AggregateResponse<'static>>, SocketAddr),
}

struct StepOutcome {
    split: u64,
    result: Result<StepOutput>,
    /// The peers that failed or were too slow.
    failed_peers: Vec<HostId>,
}

/// The coordinator's state of an aggregate over a token range.
pub(super) struct RangeScan {
    /// The inputs that all steps share. `rows_max` grows, `digest_rows` does so while the replicas
    /// agree, and `groups_max` is what the page lacks.
    template: AggregateStep,
    top_limit: TopLimit,
    splits: VecDeque<Split>,
    next_split_id: u64,
    steps: FuturesUnordered<BoxFuture<'static, StepOutcome>>,
    /// A completed step that has not been merged.
    outcome: Option<StepOutcome>,
    steps_per_node: usize,
    steps_max: usize,
    failed_peers: Vec<HostId>,
    /// The merged groups of the leading splits.
    pub(super) groups: Groups,
    /// With a time limit, the merged groups of the current slice, which count once it is complete.
    slice_groups: Option<Groups>,
    /// `None` if the whole range is scanned.
    slices_done: Option<usize>,
    timer: Option<BoxFuture<'static, ()>>,
    /// The tokens and groups of all completed steps, from which the rest is estimated.
    tokens_seen: f64,
    groups_seen: f64,
    pub(super) stats: ReadStats,
    pub(super) hold_until: LogPosition,
    pub(super) is_finished: bool,
}

impl RangeScan {
    /// Plans the scan of `template`'s token range.
    ///
    /// # Errors
    ///
    /// Fails if too few replicas of some range are up.
    pub(super) fn new(
        services: &Services,
        context: &RequestContext,
        mut template: AggregateStep,
        limit: Option<ScanLimit>,
    ) -> Result<RangeScan> {
        let coordinator = &services.coordinator;
        let resume = template.resume.take();
        template.digest_rows = Some(DIGEST_ROWS_MIN);
        let top_limit = TopLimit {
            rows: template.groups_max,
            bytes: services.guardrails.limits.aggregate_size,
        };
        if let (Some(resume), Partitions::Range { start, .. }) =
            (&resume, &mut template.command.partitions)
        {
            *start = PartitionBound::AtKey(resume.key.clone());
        }
        let ranges = coordinator.read_planner().plan_scan(
            template.keyspace,
            template.consistency,
            &template.command,
        )?;
        let replicas = ranges.iter().flat_map(|range| range.replicas.iter());
        let nodes: BTreeSet<_> = replicas.map(|node| node.host_id).collect();
        let steps_per_node = services.workers.compute().stats().workers;
        let grouping = template.query.aggregates.grouping;
        // A range with too few tokens for its slices is read completely.
        let bounds = ranges.first().zip(ranges.last());
        let width =
            bounds.map_or(0, |(first, last)| token(&last.end).abs_diff(token(&first.start)));
        let limit = limit.filter(|_| width > SLICES as u64);
        let time_limit = match limit {
            Some(ScanLimit::Time(duration)) => Some(duration),
            _ => None,
        };
        let mut scan = RangeScan {
            template,
            top_limit,
            splits: VecDeque::new(),
            next_split_id: 0,
            steps: FuturesUnordered::new(),
            outcome: None,
            steps_per_node,
            steps_max: (steps_per_node * nodes.len().max(1)).clamp(1, STEPS_MAX),
            failed_peers: Vec::new(),
            groups: Groups::new(grouping),
            slice_groups: time_limit.map(|_| Groups::new(grouping)),
            slices_done: None,
            timer: time_limit.map(|duration| services.runtime.sleep(duration)),
            tokens_seen: 0.0,
            groups_seen: 0.0,
            stats: ReadStats::default(),
            hold_until: LogPosition::START,
            is_finished: false,
        };
        match limit {
            Some(limit) => scan.add_slices(&ranges, &choose_slices(limit, &*services.random)),
            None => ranges.into_iter().for_each(|range| scan.insert(scan.splits.len(), range)),
        }
        if let Some(first) = scan.splits.front_mut() {
            first.resume = resume;
        }
        context.trace_event(|| {
            let splits = scan.splits.len();
            let nodes = nodes.len().max(1);
            format!("Aggregating {splits} token ranges on up to {nodes} nodes")
        });
        Ok(scan)
    }

    fn insert(&mut self, index: usize, range: ScanRange) {
        self.next_split_id += 1;
        let split = Split {
            id: self.next_split_id,
            range,
            resume: None,
            groups: Groups::new(self.template.query.aggregates.grouping),
            state: SplitState::Idle,
            ends_slice: false,
        };
        self.splits.insert(index, split);
    }

    /// Appends the splits of the numbered slices of `ranges`, which are contiguous.
    fn add_slices(&mut self, ranges: &[ScanRange], slices: &[usize]) {
        let (Some(first), Some(last)) = (ranges.first(), ranges.last()) else { return };
        let low = i128::from(token(&first.start));
        let high = i128::from(token(&last.end));
        let boundary = |slice: usize| match slice {
            0 => PartitionBound::Min,
            SLICES => PartitionBound::Max,
            _ => {
                let offset = (high - low) * slice as i128 / SLICES as i128;
                PartitionBound::After(Token((low + offset) as i64))
            }
        };
        for slice in slices {
            let start = boundary(*slice);
            let end = boundary(slice + 1);
            let previous_len = self.splits.len();
            let skipped = ranges.partition_point(|range| range.end <= start);
            for range in ranges.iter().skip(skipped).take_while(|range| range.start < end) {
                let start = (&start).max(&range.start).clone();
                let end = (&end).min(&range.end).clone();
                if start < end {
                    self.insert(self.splits.len(), ScanRange { start, end, ..range.clone() });
                }
            }
            if let Some(last) = self.splits.range_mut(previous_len..).next_back() {
                last.ends_slice = true;
            }
        }
        self.slices_done = Some(0);
    }

    /// Returns the fraction of the token range that [`Self::groups`] cover.
    pub(super) fn scanned_fraction(&self) -> f64 {
        self.slices_done.map_or(1.0, |slices| slices as f64 / SLICES as f64)
    }

    /// Returns the memory of all groups.
    pub(super) fn bytes(&self) -> usize {
        let slice_bytes = self.slice_groups.as_ref().map_or(0, Groups::bytes);
        self.groups.bytes() + slice_bytes + self.lookahead_bytes() + self.outcome_bytes()
    }

    fn lookahead_bytes(&self) -> usize {
        self.splits.iter().take(LOOKAHEAD_SPLITS).map(|split| split.groups.bytes()).sum()
    }

    /// Returns whether the next [`Self::merge`] is too much work for the connection's task.
    pub(super) fn needs_worker(&self) -> bool {
        self.bytes() > INLINE_BYTES_MAX
    }

    /// Returns the memory of the step that has completed but is not merged.
    fn outcome_bytes(&self) -> usize {
        match self.outcome.as_ref().map(|outcome| &outcome.result) {
            Some(Ok(StepOutput::Local(partial, _))) => partial.groups.bytes(),
            Some(Ok(StepOutput::Remote(payload, _))) => payload.len(),
            Some(Err(_)) | None => 0,
        }
    }

    /// Runs steps until one completes or the time limit passes.
    pub(super) async fn wait(&mut self, services: &Arc<Services>, context: &RequestContext) {
        self.start_steps(services, context);
        self.outcome = match &mut self.timer {
            None => self.steps.next().await,
            Some(timer) => match select(timer, self.steps.next()).await {
                Either::Right((outcome, _)) => outcome,
                Either::Left(_) => {
                    self.timer = None;
                    None
                }
            },
        };
    }

    /// Returns the token up to which a page of primary key groups is expected to extend.
    fn horizon(&self) -> f64 {
        let plan = &self.template.query.plan;
        if plan.having().is_some()
            && !plan.is_single_page()
            && let Some(first) = self.splits.front()
        {
            // The page may end at any group, so the scan reads ahead only as far as it has come.
            return token(&first.range.start) as f64 + self.tokens_seen;
        }
        let is_paged = self.template.query.aggregates.grouping == Grouping::PrimaryKey
            && self.template.groups_max <= u64::from(u32::MAX);
        let Some(first) = self.splits.front().filter(|_| is_paged) else { return f64::INFINITY };
        let tokens_per_group = self.tokens_seen / self.groups_seen.max(1.0);
        token(&first.range.start) as f64 + tokens_per_group * self.template.groups_max as f64
    }

    fn start_steps(&mut self, services: &Arc<Services>, context: &RequestContext) {
        let horizon = self.horizon();
        let has_memory = self.lookahead_bytes() < LOOKAHEAD_BYTES && !services.memory.is_low();
        let plan = &self.template.query.plan;
        let schema = services.metadata.schema();
        let peers_agree = plan.can_delegate(services.metadata.borrow_state().feature_level);
        // Peers would plan the statement differently once the table has been altered.
        // They also cannot tell when the client of an expensive statement leaves.
        let can_delegate = !context.is_expensive()
            && peers_agree
            && self.template.query.filter_cost.suits_replicas()
            && plan.text.len() <= REMOTE_STATEMENT_BYTES_MAX
            && schema.table_by_id(plan.table.id).is_some_and(|now| Arc::ptr_eq(now, &plan.table));
        let is_small = self.stats.rows < LOCAL_ROWS_MAX;
        let mut busy_nodes: Vec<Option<HostId>> = (self.splits.iter())
            .filter_map(|split| match split.state {
                SplitState::Running(node) => Some(node),
                _ => None,
            })
            .collect();
        for (index, split) in self.splits.iter_mut().take(LOOKAHEAD_SPLITS).enumerate() {
            let ScanRange { start, end, replicas } = &split.range;
            let middle = f64::midpoint(token(start) as f64, token(end) as f64);
            if index > 0 && (busy_nodes.len() >= self.steps_max || !has_memory || middle > horizon)
            {
                break;
            }
            if !matches!(split.state, SplitState::Idle) {
                continue;
            }
            let load = |node: &Node| busy_nodes.iter().filter(|id| **id == peer_id(node)).count();
            let has_failed =
                |node: &Node| peer_id(node).is_some_and(|id| self.failed_peers.contains(&id));
            let stays_local = is_small && replicas.iter().any(|replica| replica.is_self);
            let mut nodes: Vec<Node> = (replicas.iter())
                .filter(|replica| replica.is_self || can_delegate)
                .map(|replica| (!replica.is_self).then(|| replica.clone()))
                .collect();
            // A single group is too small to matter, so all racks share that work.
            let is_far = |node: &Node| {
                self.template.query.aggregates.grouping != Grouping::Single
                    && replicas.iter().any(|replica| replica.is_near)
                    && node.as_ref().is_some_and(|replica| !replica.is_near)
            };
            nodes.sort_by_key(|node| {
                (stays_local && node.is_some(), has_failed(node), is_far(node), load(node))
            });
            let is_replica = nodes.contains(&None);
            nodes.extend((!is_replica).then_some(None));
            let first_node = nodes.first().unwrap_or(&None);
            if index > 0 && load(first_node) >= self.steps_per_node {
                continue;
            }
            busy_nodes.push(peer_id(first_node));
            split.state = SplitState::Running(peer_id(first_node));
            let mut step = AggregateStep { resume: split.resume.clone(), ..self.template.clone() };
            step.command.partitions = Partitions::Range { start: start.clone(), end: end.clone() };
            if step.query.aggregates.grouping == Grouping::PrimaryKey && step.groups_max != u64::MAX
            {
                step.groups_max = step.groups_max.saturating_sub(split.groups.len() as u64);
            }
            let attempts = Attempts {
                services: Arc::clone(services),
                context: context.clone(),
                step,
                schema_epoch: schema.epoch,
                is_replica,
            };
            self.steps.push(Box::pin(attempts.run(split.id, nodes)));
        }
    }

    /// Records the completed step, and merges the splits that have no unfinished predecessor.
    ///
    /// # Errors
    ///
    /// Fails if a necessary step failed on every node, or if there are too many groups.
    pub(super) fn merge(&mut self, services: &Services) -> Result<()> {
        if let Some(outcome) = self.outcome.take() {
            self.record(outcome)?;
        }
        let table = &self.template.query.plan.table;
        let limits = &services.guardrails.limits;
        let is_ordered = self.template.query.aggregates.grouping == Grouping::PrimaryKey;
        while let Some(first) = self.splits.front_mut() {
            let merged = self.slice_groups.as_mut().unwrap_or(&mut self.groups);
            let previous_len = merged.len();
            merged.merge(first.groups.take())?;
            if merged.far_exceed(self.top_limit) {
                merged.keep_top(self.top_limit);
            }
            merged.check_limits(table, limits)?;
            let missing = &mut self.template.groups_max;
            if is_ordered && *missing != u64::MAX {
                *missing = missing.saturating_sub((merged.len() - previous_len) as u64);
            }
            match &first.state {
                SplitState::Failed(error) => return Err(error.clone()),
                SplitState::Idle | SplitState::Running(_) => break,
                SplitState::Done if is_ordered && *missing == 0 => self.splits.clear(),
                SplitState::Done => {
                    if first.ends_slice {
                        self.slices_done = self.slices_done.map(|slices| slices + 1);
                        if let Some(slice_groups) = &mut self.slice_groups {
                            self.groups.merge(slice_groups.take())?;
                            self.groups.check_limits(table, limits)?;
                        }
                    }
                    self.splits.pop_front();
                }
            }
        }
        // Slices that completed out of order are discarded, since they tend to be the smaller ones.
        let is_expired = self.slice_groups.is_some() && self.timer.is_none();
        self.is_finished = self.splits.is_empty() || (is_expired && self.slices_done > Some(0));
        if self.is_finished {
            self.groups.finish_top(table, self.top_limit)?;
        }
        Ok(())
    }

    fn record(&mut self, StepOutcome { split, result, failed_peers }: StepOutcome) -> Result<()> {
        for peer in failed_peers {
            if !self.failed_peers.contains(&peer) {
                self.failed_peers.push(peer);
            }
        }
        let mut splits = self.splits.iter_mut().enumerate();
        let Some((index, split)) = splits.find(|(_, other)| other.id == split) else {
            return Ok(());
        };
        let aggregates = &self.template.query.aggregates;
        let Partial { groups, checkpoint, stats, is_confirmed, .. } = match result {
            Ok(StepOutput::Local(partial, position)) => {
                self.hold_until = self.hold_until.max(position);
                partial
            }
            Ok(StepOutput::Remote(payload, peer)) => Partial::decode(aggregates, &payload)
                .map_err(|error| Error::server(format!("invalid response from {peer}: {error}")))?,
            Err(error) if aggregates.grouping == Grouping::PrimaryKey => {
                split.state = SplitState::Failed(error);
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        self.stats.add(stats);
        self.groups_seen += groups.len() as f64;
        split.groups.merge(groups)?;
        if split.groups.far_exceed(self.top_limit) {
            split.groups.keep_top(self.top_limit);
        }
        // A mismatch then wastes at most a few times what the digests have saved.
        if let (Some(rows), Some(is_confirmed)) = (&mut self.template.digest_rows, is_confirmed) {
            *rows = if is_confirmed {
                stats.rows.saturating_mul(4).max(*rows)
            } else {
                DIGEST_ROWS_MIN
            };
        }
        let reached = checkpoint.as_ref().map_or(token(&split.range.end), |c| c.key.token.0);
        let tokens = reached as f64 - token(&split.range.start) as f64;
        self.tokens_seen += tokens;
        let Some(checkpoint) = checkpoint else {
            split.state = SplitState::Done;
            return Ok(());
        };
        split.state = SplitState::Idle;
        split.range.start = PartitionBound::AtKey(checkpoint.key.clone());
        split.resume = Some(checkpoint);
        self.template.rows_max = self.template.rows_max.saturating_mul(4);
        self.divide(index, stats.rows as f64 / tokens.max(1.0));
        Ok(())
    }

    /// Divides the idle split at `index` if there are too few splits to keep all nodes busy.
    fn divide(&mut self, index: usize, rows_per_token: f64) {
        let unfinished = self.splits.iter().filter(|s| !matches!(s.state, SplitState::Done));
        let parts_max = SPLITS_PER_STEP * self.steps_max / unfinished.count().max(1);
        let horizon = self.horizon();
        let Some(split) = self.splits.get_mut(index) else { return };
        let low = token(&split.range.start);
        let high = token(&split.range.end);
        let width = horizon.min(high as f64) - low as f64;
        let pages = width * rows_per_token / self.template.page_rows as f64;
        let parts = ((pages / SPLIT_PAGES_MIN) as usize).min(parts_max);
        if parts < 2 {
            return;
        }
        // What lies beyond the horizon becomes one more split.
        let cuts = 1..parts + usize::from(horizon < high as f64);
        let mut cuts: Vec<i64> = cuts
            .map(|part| (low as f64 + width * part as f64 / parts as f64) as i64)
            .filter(|cut| low < *cut && *cut < high)
            .collect();
        cuts.dedup();
        let ends_slice = std::mem::take(&mut split.ends_slice);
        let mut tails = Vec::new();
        for cut in cuts.into_iter().rev() {
            let start = PartitionBound::After(Token(cut));
            let end = std::mem::replace(&mut split.range.end, start.clone());
            tails.push(ScanRange { start, end, replicas: Arc::clone(&split.range.replicas) });
        }
        let last = index + tails.len();
        for range in tails {
            self.insert(index + 1, range);
        }
        if let Some(last) = self.splits.get_mut(last) {
            last.ends_slice = ends_slice;
        }
    }
}

/// Returns the token at which `bound` lies.
fn token(bound: &PartitionBound) -> i64 {
    match bound {
        PartitionBound::Min => i64::MIN,
        PartitionBound::Before(token) | PartitionBound::After(token) => token.0,
        PartitionBound::AtKey(key) | PartitionBound::AfterKey(key) => key.token.0,
        PartitionBound::Max => i64::MAX,
    }
}

/// Returns the slices to scan, in order. Every prefix of a time-limited scan is a uniform sample.
fn choose_slices(limit: ScanLimit, random: &dyn Random) -> Vec<usize> {
    let mut slices: Vec<usize> = (0..SLICES).collect();
    for index in 1..SLICES {
        slices.swap(index, random.below(index as u64 + 1) as usize);
    }
    if let ScanLimit::Sample(fraction) = limit {
        slices.truncate(((fraction * SLICES as f64).round() as usize).max(1));
        slices.sort();
    }
    slices
}

/// A peer, or `None` for this node.
type Node = Option<ReadReplica>;

fn peer_id(node: &Node) -> Option<HostId> {
    node.as_ref().map(|peer| peer.host_id)
}

/// Runs one step on as many nodes as it takes.
struct Attempts {
    services: Arc<Services>,
    context: RequestContext,
    step: AggregateStep,
    schema_epoch: u64,
    /// Whether this node is a replica of the step's range.
    is_replica: bool,
}

impl Attempts {
    /// Tries `nodes` in order and returns the first result. They include this node, whose error is
    /// final: it is that of an ordinary read at the query's consistency level.
    async fn run(self, split: u64, nodes: Vec<Node>) -> StepOutcome {
        let attempt = |node| Box::pin(self.attempt(node));
        let mut retry = SpeculativeRetry::new(&*self.services.runtime, &nodes, attempt);
        let mut failed_peers = Vec::new();
        loop {
            let is_retry = retry.spares().len() < nodes.len();
            let latest = retry.contact(1).first();
            if is_retry && latest.is_some() {
                self.services.aggregate_metrics.retries.increment();
            }
            failed_peers.extend(latest.and_then(peer_id));
            match retry.next_response(|has_spare| has_spare.then_some(SPECULATION_DELAY)).await {
                Some((Some(peer), Err(_))) => {
                    // The peer's error may quote values, which traces must not contain.
                    self.context.trace_event(|| {
                        format!("Partial aggregate failed on /{}, retrying", peer.target.address)
                    });
                    #[cfg(feature = "fault-injection")]
                    if helenus_platform::fault_injection::InjectedFault::SkipFailedAggregateRange
                        .is_active()
                    {
                        let groups = Groups::new(self.step.query.aggregates.grouping);
                        let empty = Partial {
                            groups,
                            checkpoint: None,
                            stats: Default::default(),
                            is_confirmed: None,
                            _memory: None,
                        };
                        let result = Ok(StepOutput::Local(empty, LogPosition::START));
                        return StepOutcome { split, result, failed_peers };
                    }
                }
                Some((node, result)) => {
                    failed_peers.retain(|peer| Some(*peer) != peer_id(node));
                    return StepOutcome { split, result, failed_peers };
                }
                None => {
                    self.context.trace_event(|| "Partial aggregate is slow, retrying".into());
                    if let Some(Some(peer)) = latest {
                        let planner = self.services.coordinator.read_planner();
                        planner.record_slow_replica(peer, SPECULATION_DELAY);
                    }
                }
            }
        }
    }

    async fn attempt(&self, node: &Node) -> Result<StepOutput> {
        match node {
            Some(peer) => self.request(peer).await,
            None => {
                let step = self.step.clone().run(&self.services, &self.context, self.is_replica);
                step.await.map(|(partial, position)| StepOutput::Local(partial, position))
            }
        }
    }

    async fn request(&self, peer: &ReadReplica) -> Result<StepOutput> {
        let Services { coordinator, aggregate_metrics, .. } = &*self.services;
        let internode = &coordinator.peers().ok_or(CoordinatorError::Standalone)?.internode;
        let request = self.step.encode(self.schema_epoch, self.context.client);
        aggregate_metrics.bytes_exchanged.add(request.len() as u64);
        let timeout = self.context.timeout_or(coordinator.timeouts().range);
        let deadline = internode.deadline(timeout + STEP_DURATION);
        let trace = self.context.trace.as_ref();
        let response = internode.call(&peer.target, request, deadline, trace).await;
        let payload = response.map_err(|error| Error::server(error.to_string()))?;
        aggregate_metrics.bytes_exchanged.add(payload.len() as u64);
        Ok(StepOutput::Remote(payload, peer.target.address))
    }
}
