//! Merkle comparison: finds and transfers the spans in which replicas differ.
//!
//! The tree is never materialized. The coordinator divides its own data into nodes of equal volume,
//! so a wide partition is divided too, and the other replicas hash the same spans:
//!
//! ```text
//! 64 KiB nodes    one pass over the data, on all replicas concurrently
//!  8 KiB, 1 KiB   only within nodes that differ, with one replica at a time
//!   128 B         leaves, which are fetched
//! ```
//!
//! Mismatches are collected in batches of bounded volume. For each batch the coordinator pulls from
//! the other replicas, and then compares the whole batch again so that they pull from it. Every
//! level scans afresh, so writes that were in flight during the first pass cause no transfer.

mod incremental;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, try_join_all};
use helenus_gossip::HostId;
use helenus_jobs::task::Task;
use helenus_platform::io_budget::Work;
use helenus_schema::Table;
use helenus_storage::model::TokenRanges;
use helenus_storage::{Digest, ScanOptions, SpanBound, TableSpan};
use parking_lot::Mutex;

use super::error::{RepairError, Result};
use super::job::{RepairKind, Tokens};
use super::message::{Request, Response};
use super::participant::{ScanLimits, ScannedNodes};
use super::{RepairService, RepairSummary};

/// The node size of each level of the tree.
const LEVEL_BYTES: [u64; 4] = [64 << 10, 8 << 10, 1 << 10, 128];
/// Nodes up to this size are not expanded if most of their neighbors differ too.
const DENSE_NODE_BYTES: u64 = 1 << 10;
const DENSE_NODES_MIN: usize = 16;
/// The volume of mismatching nodes at which they are resolved, and the limit of one fetch request.
const BATCH_BYTES: u64 = 16 << 20;
/// The maximum number of spans per batch and per fetch request.
const BATCH_SPANS: usize = 2048;
/// A throttled comparison pauses about this many times per second.
const THROTTLE_STEPS_PER_SECOND: u64 = 4;
/// A scan yields the CPU often, so it may be longer than other steps.
const BUDGET_STEPS_PER_SCAN: u64 = 4;

/// What a comparison does with the differences.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// Only counts them.
    Preview,
    /// Updates the local replica.
    Pull,
    /// Updates all replicas.
    Synchronize,
}

/// A node whose digests are not known to be equal.
#[derive(Clone)]
struct Mismatch {
    span: TableSpan,
    local: Digest,
    /// `None` if the replica hashed a different span, because another replica stopped early.
    remote: Option<Digest>,
}

impl Mismatch {
    fn bytes(&self) -> u64 {
        self.local.bytes.max(self.remote.map_or(0, |remote| remote.bytes))
    }

    fn is_remote_empty(&self) -> bool {
        self.remote.is_some_and(|remote| remote.bytes == 0)
    }

    /// Returns whether a level can divide the node. The last level always scans it again, since
    /// the mismatch may be a write in flight.
    fn needs_level(&self, node_bytes: u64) -> bool {
        self.local.bytes > node_bytes || LEVEL_BYTES.last() == Some(&node_bytes)
    }

    /// Returns whether expanding the node cannot reduce the transfer.
    fn is_leaf(&self) -> bool {
        self.is_remote_empty() || self.remote.is_some() && self.local.bytes == 0
    }
}

/// A position in one level of the tree.
struct LevelCursor {
    node_bytes: u64,
    remaining: Vec<TableSpan>,
    /// The first local nodes of `remaining`, computed while the replicas hashed the previous ones.
    next_nodes: Option<ScannedNodes>,
    /// The ranges that the task has yet to count.
    uncounted: Vec<Tokens>,
}

/// The result of comparing consecutive nodes.
struct Segment {
    node_count: usize,
    local_bytes: u64,
    /// For each peer, in order.
    mismatches: Vec<Vec<Mismatch>>,
}

/// The comparison of token ranges of one table between this node and its peers.
pub(super) struct Comparison<'a> {
    pub(super) service: &'a Arc<RepairService>,
    pub(super) task: &'a Task,
    pub(super) table: &'a Table,
    pub(super) peers: &'a [HostId],
    pub(super) mode: Mode,
    /// Shown as the activity of `task`, unless that belongs to another operation.
    pub(super) kind: Option<RepairKind>,
    /// Whether `task` advances with each range that has been passed.
    pub(super) counts_ranges: bool,
    pub(super) will_record: bool,
    pub(super) options: ScanOptions,
    /// The comparison fails if the ring changes from this epoch.
    pub(super) ring_epoch: Option<u64>,
    /// The cap on repair in bytes per second, if it applies to this comparison.
    pub(super) throughput: Option<u64>,
    pub(super) summary: &'a Mutex<RepairSummary>,
}

impl Comparison<'_> {
    /// Compares the ranges.
    pub(super) async fn run(&self, tokens: &[Tokens]) -> Result<()> {
        let mut cursor = self.top_level(tokens);
        while let Some(batch) = self.next_batch(&mut cursor).await? {
            self.resolve(&batch).await?;
        }
        Ok(())
    }

    fn top_level(&self, tokens: &[Tokens]) -> LevelCursor {
        let uncounted = if self.counts_ranges { tokens.to_vec() } else { Vec::new() };
        let spans = TokenRanges::new(tokens).spans();
        LevelCursor { uncounted, ..LevelCursor::new(LEVEL_BYTES[0], spans) }
    }

    /// Compares top-level nodes until their mismatches fill a batch. Returns `None` at the end.
    async fn next_batch(&self, cursor: &mut LevelCursor) -> Result<Option<Vec<Vec<Mismatch>>>> {
        let is_full = |mismatches: &Vec<Mismatch>| {
            mismatches.len() >= BATCH_SPANS
                || mismatches.iter().map(Mismatch::bytes).sum::<u64>() >= BATCH_BYTES
        };
        let mut batch = vec![Vec::new(); self.peers.len()];
        while !cursor.remaining.is_empty() {
            self.show_activity();
            let segment = self.compare_next(cursor, self.peers).await?;
            self.summary.lock().bytes_compared += segment.local_bytes;
            for (all, new) in batch.iter_mut().zip(segment.mismatches) {
                all.extend(new);
            }
            if cursor.remaining.is_empty() || batch.iter().any(is_full) {
                return Ok(Some(batch));
            }
            self.task.advance(cursor.newly_passed());
        }
        self.task.advance(cursor.newly_passed());
        Ok(None)
    }

    fn show_activity(&self) {
        let Some(kind) = self.kind else { return };
        let name = self.table.qualified_name();
        let mib_read = self.summary.lock().bytes_read >> 20;
        self.task.set_activity(format!("{name} ({}, {mib_read} MiB read)", kind.name()));
    }

    /// Transfers the differences within each peer's mismatching top-level nodes.
    async fn resolve(&self, batch: &[Vec<Mismatch>]) -> Result<()> {
        // An open ingest suspends purging, so a fetched tombstone stays until it has been passed
        // on.
        let has_mismatches = batch.iter().any(|mismatches| !mismatches.is_empty());
        let _purge_guard = if self.will_record && has_mismatches {
            Some(self.service.engine().begin_ingest(self.table.id)?)
        } else {
            None
        };
        self.exchange(batch).await?;
        if self.mode == Mode::Preview || self.options.gc_before == i64::MIN {
            return Ok(());
        }
        // A tombstone that the digests omit may be missing from a replica that holds the data it
        // shadows. Such a node still differs, so it is exchanged again with all tombstones visible.
        let unresolved = self.compare_again(batch).await?;
        let options = ScanOptions { gc_before: i64::MIN, ..self.options };
        let unfiltered = Comparison { options, ..*self };
        let unresolved = unfiltered.compare_again(&unresolved).await?;
        unfiltered.exchange(&unresolved).await
    }

    /// Compares every node of `batch` with every peer, and returns each peer's mismatches.
    async fn compare_again(&self, batch: &[Vec<Mismatch>]) -> Result<Vec<Vec<Mismatch>>> {
        let spans = batch.iter().flatten().map(|mismatch| mismatch.span.clone());
        let mut cursor = LevelCursor::new(LEVEL_BYTES[0], spans);
        let mut batch = vec![Vec::new(); self.peers.len()];
        while !cursor.remaining.is_empty() {
            let segment = self.compare_next(&mut cursor, self.peers).await?;
            for (all, new) in batch.iter_mut().zip(segment.mismatches) {
                all.extend(new);
            }
        }
        Ok(batch)
    }

    /// Pulls the differences from the peers and, when synchronizing, makes them pull in turn.
    async fn exchange(&self, batch: &[Vec<Mismatch>]) -> Result<()> {
        for (index, (peer, mismatches)) in self.peers.iter().zip(batch).enumerate() {
            // Replicas that agree with each other have the same data to offer.
            let is_duplicate = |mismatch: &Mismatch| {
                batch.iter().take(index).any(|earlier| {
                    let found = earlier.binary_search_by(|other| other.span.cmp(&mismatch.span));
                    let other = found.ok().and_then(|position| earlier.get(position));
                    mismatch.remote.is_some()
                        && other.is_some_and(|other| other.remote == mismatch.remote)
                })
            };
            let mismatches = mismatches.iter().filter(|mismatch| !is_duplicate(mismatch));
            let mut leaves = self.expand(peer, mismatches.cloned().collect()).await?;
            if self.mode == Mode::Preview {
                self.count_differences(&leaves);
            } else {
                leaves.retain(|leaf| !leaf.is_remote_empty());
                self.transfer(&leaves, *peer, self.service.host_id()).await?;
            }
        }
        if self.mode != Mode::Synchronize {
            return Ok(());
        }
        // Check every node with every peer. One that matched earlier may lack what this node has
        // received since, from this repair or from anywhere else.
        let batch = self.compare_again(batch).await?;
        for (peer, mismatches) in self.peers.iter().zip(batch) {
            let mut leaves = self.expand(peer, mismatches).await?;
            leaves.retain(|leaf| leaf.local.bytes > 0);
            self.transfer(&leaves, self.service.host_id(), *peer).await?;
        }
        Ok(())
    }

    /// Descends from mismatching top-level nodes to the leaves that differ.
    async fn expand(&self, peer: &HostId, mut parents: Vec<Mismatch>) -> Result<Vec<Mismatch>> {
        let mut leaves = Vec::new();
        for node_bytes in LEVEL_BYTES.into_iter().skip(1) {
            leaves.extend(parents.extract_if(.., |parent| parent.is_leaf()));
            let divided = parents.extract_if(.., |parent| parent.needs_level(node_bytes));
            let mut cursor = LevelCursor::new(node_bytes, divided.map(|node| node.span));
            while !cursor.remaining.is_empty() {
                let segment = self.compare_next(&mut cursor, std::slice::from_ref(peer)).await?;
                let children: Vec<Mismatch> = segment.mismatches.into_iter().flatten().collect();
                let is_dense = node_bytes <= DENSE_NODE_BYTES
                    && children.len() * 4 > segment.node_count * 3
                    && children.len() >= DENSE_NODES_MIN;
                if is_dense { leaves.extend(children) } else { parents.extend(children) }
            }
        }
        leaves.append(&mut parents);
        leaves.sort_by(|first, second| first.span.cmp(&second.span));
        Ok(leaves)
    }

    /// Compares the next nodes of a level, as many as every replica can hash in one request.
    async fn compare_next(&self, cursor: &mut LevelCursor, peers: &[HostId]) -> Result<Segment> {
        let start = self.service.clock().monotonic();
        let ScannedNodes { mut nodes, bytes_read } = match cursor.next_nodes.take() {
            Some(nodes) => nodes,
            None => self.split(&cursor.remaining, cursor.node_bytes).await?,
        };
        let spans: Vec<TableSpan> = nodes.iter().map(|(span, _)| span.clone()).collect();
        let end = spans.last().map_or(TableSpan::ALL.end, |span| span.end.clone());
        let rest = TableSpan::after(&cursor.remaining, &end);
        let requests = try_join_all(peers.iter().map(|peer| self.remote_digests(peer, &spans)));
        let (responses, next_nodes) = join(requests, self.split(&rest, cursor.node_bytes)).await;
        let responses = responses?;
        let next_nodes = next_nodes?;
        // A replica with much more data stops early, and the segment ends there.
        match responses.iter().map(|(_, end)| end).min().filter(|stop| **stop < end) {
            None => (cursor.remaining, cursor.next_nodes) = (rest, Some(next_nodes)),
            Some(stop) => {
                cursor.remaining = TableSpan::after(&cursor.remaining, stop);
                nodes.retain(|(span, _)| span.start < *stop);
                if let Some((span, _)) = nodes.pop_if(|(span, _)| span.end > *stop) {
                    let partial = vec![TableSpan { end: stop.clone(), ..span }];
                    nodes.extend(self.scan(partial, u64::MAX, ScanLimits::NONE).await?.nodes);
                }
            }
        }
        let mismatches = responses.iter().map(|(digests, remote_end)| {
            let compared = nodes.iter().zip(digests).zip(&spans);
            let compared = compared.map(|(((span, local), remote), requested)| {
                let is_same_span = span.end == *remote_end.min(&requested.end);
                (span, *local, is_same_span.then_some(*remote))
            });
            let differing = compared
                .filter(|(_, local, remote)| remote.is_none_or(|remote| remote.hash != local.hash));
            let mismatch =
                |(span, local, remote)| Mismatch { span: TableSpan::clone(span), local, remote };
            differing.map(mismatch).collect()
        });
        let local_bytes = nodes.iter().map(|(_, digest)| digest.bytes).sum();
        let segment =
            Segment { node_count: nodes.len(), local_bytes, mismatches: mismatches.collect() };
        let total_bytes = |digests: &[Digest]| digests.iter().map(|digest| digest.bytes).sum();
        let remote_bytes = responses.iter().map(|(digests, _)| total_bytes(digests));
        self.throttle(start, bytes_read.max(remote_bytes.max().unwrap_or(0))).await?;
        Ok(segment)
    }

    /// Divides a prefix of the local `spans` into nodes.
    async fn split(&self, spans: &[TableSpan], node_bytes: u64) -> Result<ScannedNodes> {
        if spans.is_empty() {
            return Ok(ScannedNodes::default());
        }
        let mut limits = ScanLimits::SPLIT;
        let step_bytes = self.service.engine().io_budget().step_bytes();
        limits.bytes = limits.bytes.min(step_bytes.saturating_mul(BUDGET_STEPS_PER_SCAN));
        if let Some(throughput) = self.throughput {
            limits.bytes = limits.bytes.min(throughput / THROTTLE_STEPS_PER_SECOND);
        }
        self.scan(spans.iter().take(limits.nodes).cloned().collect(), node_bytes, limits).await
    }

    async fn scan(
        &self,
        spans: Vec<TableSpan>,
        node_bytes: u64,
        limits: ScanLimits,
    ) -> Result<ScannedNodes> {
        let table = self.table.id;
        let options = self.options;
        let mode = self.mode;
        let work = self.service.work_kind(table, &spans);
        let scan = self.service.run_scan(work, move |service| {
            let nodes = service.scan(table, options, &spans, node_bytes, limits)?;
            // A pull is how an incomplete range is restored.
            if mode != Mode::Pull {
                service.check_complete(table, &spans)?;
            }
            let bytes_read = nodes.bytes_read;
            Ok((nodes, bytes_read))
        });
        let nodes = self.guard(scan).await?;
        self.summary.lock().bytes_read += nodes.bytes_read;
        Ok(nodes)
    }

    /// Returns a peer's digests of a non-empty prefix of `spans`, and the end of that prefix.
    async fn remote_digests(
        &self,
        peer: &HostId,
        spans: &[TableSpan],
    ) -> Result<(Vec<Digest>, SpanBound)> {
        let table = self.table.id;
        let options = self.options;
        let request = Request::Digest { table, options, spans: spans.to_vec() };
        let unexpected = || RepairError::UnexpectedResponse(self.service.describe(peer));
        let Response::Digests { digests, partial_end } = self.call(peer, request).await? else {
            return Err(unexpected());
        };
        let last = digests.len().checked_sub(1).and_then(|index| spans.get(index));
        let last = last.ok_or_else(unexpected)?;
        let end = partial_end.unwrap_or_else(|| last.end.clone());
        if last.start < end && end <= last.end { Ok((digests, end)) } else { Err(unexpected()) }
    }

    /// Makes `target` fetch the leaves from `source`. One of the two is this node.
    async fn transfer(
        &self,
        mut leaves: &[Mismatch],
        source: HostId,
        target: HostId,
    ) -> Result<()> {
        let table = self.table.id;
        let will_record = self.will_record;
        self.count_differences(leaves);
        while !leaves.is_empty() {
            let mut volume = 0;
            let fits = |leaf: &&Mismatch| {
                volume += leaf.bytes();
                volume <= BATCH_BYTES
            };
            let count = leaves.iter().take(BATCH_SPANS).take_while(fits).count().max(1);
            let (batch, rest) = leaves.split_at(count);
            let spans = TableSpan::normalize(batch.iter().map(|leaf| leaf.span.clone()));
            let start = self.service.clock().monotonic();
            let bytes = if target == self.service.host_id() {
                let fetch = self.service.fetch(source, table, &spans, will_record, self.task);
                self.guard(self.service.while_available(&source, false, fetch)).await?
            } else {
                let response = self.call(&target, Request::Fetch { table, will_record, spans });
                let Response::Fetched { bytes } = response.await? else {
                    return Err(RepairError::UnexpectedResponse(self.service.describe(&target)));
                };
                self.task.add_bytes(bytes);
                bytes
            };
            self.summary.lock().bytes_transferred += bytes;
            self.throttle(start, bytes).await?;
            leaves = rest;
        }
        Ok(())
    }

    fn count_differences(&self, leaves: &[Mismatch]) {
        let mut summary = self.summary.lock();
        summary.spans_differing += leaves.len() as u64;
        summary.bytes_differing += leaves.iter().map(Mismatch::bytes).sum::<u64>();
    }

    async fn call(&self, peer: &HostId, request: Request) -> Result<Response> {
        let (response, message_bytes) = self.guard(self.service.call(peer, request)).await?;
        self.summary.lock().digest_bytes += message_bytes;
        Ok(response)
    }

    /// Waits until `bytes` of work since `start` are within the throughput limit.
    async fn throttle(&self, start: Duration, bytes: u64) -> Result<()> {
        if self.throughput.is_none() {
            return Ok(());
        }
        let budget = self.service.engine().io_budget();
        budget.cap(Work::Repair).consume(bytes, start);
        let wait = budget.wait_for_cap(&**self.service.cluster.tasks.runtime(), Work::Repair);
        self.guard(async { Ok(self.service.cluster.tasks.unless_stopped(wait).await?) }).await
    }

    /// Awaits `step`, unless the repair is cancelled or the ring has changed.
    async fn guard<T>(&self, step: impl Future<Output = Result<T>>) -> Result<T> {
        if self.ring_epoch.is_some_and(|epoch| epoch != self.service.metadata().ring_epoch()) {
            return Err(RepairError::RingChanged);
        }
        self.service.unless_cancelled(self.task, step).await
    }
}

impl LevelCursor {
    fn new(node_bytes: u64, spans: impl IntoIterator<Item = TableSpan>) -> LevelCursor {
        let remaining = TableSpan::normalize(spans);
        LevelCursor { node_bytes, remaining, next_nodes: None, uncounted: Vec::new() }
    }

    /// Removes the uncounted ranges that lie before the cursor, and returns their number.
    fn newly_passed(&mut self) -> u64 {
        let next = self.remaining.iter().find_map(TableSpan::token_range);
        let is_passed = |range: &mut Tokens| next.is_none_or(|(first, _)| range.1 < first);
        self.uncounted.extract_if(.., is_passed).count() as u64
    }
}
