//! Publishes the changes of one table from the outbox to this node's stream.
//!
//! Every replica captures a change, but only its first live replica publishes it at once. The others
//! *defer* it, and publish it only if no peer reports having done so. An entry is deleted only after
//! its change is in the log at QUORUM, so timing affects duplicates but never completeness.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use cql_lite::wire::{Consistency, WriteType};
use futures_util::future::try_join_all;
use helenus_cluster::placement::{NodeIndex, Placement};
use helenus_cluster::state::ClusterState;
use helenus_coordinator::{LocalServices, WriteOptions};
use helenus_platform::backoff::Retry;
#[cfg(feature = "fault-injection")]
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::signal::any_notified;
use helenus_platform::stripe::LocalArc;
use helenus_replica::WriteSpace;
use helenus_replica::outbox::{OutboxEntry, QueueId, Sequence, Watermark};
use helenus_request::context::RequestContext;
use helenus_storage::Flow;
use helenus_storage::model::{LogPosition, MutationRef, TableId};

use crate::encoder::{ChangeId, Encoder, LogSchema, Operation};
use crate::error::{CdcError, Result};
use crate::message::Published;
use crate::service::{BACKOFF, CdcService};
use crate::stream::{Append, Stream};

/// The pause between batches that are not full.
const BATCH_INTERVAL: Duration = Duration::from_millis(50);
const BATCH_ENTRIES_MAX: usize = 4096;
const BATCH_BYTES_MAX: usize = 512 << 10;
/// How long a deferred change waits for the report of its first replica.
const DEFERRAL: Duration = Duration::from_secs(1);
/// The same, while peers report a backlog. Duplicates would add to their overload.
const BACKLOG_DEFERRAL: Duration = Duration::from_secs(30);
/// Reading pauses while this many changes are deferred.
const DEFERRED_IDS_MAX: usize = 1 << 17;
/// How long a batch is retried before its stream is abandoned.
const RETRY_TIME_MAX: Duration = Duration::from_secs(30);
/// The space that a mutation needs besides one row.
const MUTATION_OVERHEAD_BYTES: usize = 256;

/// The remainder of a change whose first parts have been encoded.
#[derive(Clone, Copy)]
struct Remainder {
    sequence: Sequence,
    first_event: usize,
}

/// Entries that have been read, of which some are not known to be published.
struct DeferredBatch {
    range: Range<Sequence>,
    ids: Vec<ChangeId>,
    read_at: Duration,
}

/// The outcome of reading and encoding a range of the queue.
#[derive(Default)]
struct Batch {
    /// The range was read up to here.
    end: Sequence,
    position: LogPosition,
    /// Set if the batch ends within the entry at `end`.
    remainder: Option<Remainder>,
    mutations: Append,
    event_count: usize,
    /// The state after the mutations.
    stream: Option<Stream>,
    generation: u64,
    first_captured_micros: Option<i64>,
    /// The published changes that each replica, including this one, has captured.
    published: BTreeMap<NodeIndex, Vec<ChangeId>>,
    deferred: Vec<ChangeId>,
}

/// Reads and encodes one batch on a worker thread.
struct BatchReader {
    service: Arc<CdcService>,
    schema: Arc<LogSchema>,
    placement: LocalArc<Placement>,
    stream: Stream,
    /// The newest generation whose truncation this node has published.
    generation: u64,
    /// The epoch of the table's last truncation.
    truncated_at: u64,
    may_defer: bool,
    /// If set, the batch consists of the next part of this change.
    remainder: Option<Remainder>,
}

/// Publishes until the table has no change log.
pub(crate) async fn run(service: &Arc<CdcService>, table: TableId) -> Result<()> {
    let generation =
        service.on_worker(move |s| Ok(s.outbox.watermark(Watermark::Generation(table))?)).await?;
    let queue = QueueId::changes(table);
    let deferred = VecDeque::new();
    let next = service.outbox.pending(queue).start;
    Publisher { service, queue, next, deferred, generation, stream: None, schema: None }.run().await
}

struct Publisher<'a> {
    service: &'a Arc<CdcService>,
    queue: QueueId,
    /// The first entry that has not been read.
    next: Sequence,
    deferred: VecDeque<DeferredBatch>,
    generation: u64,
    stream: Option<Stream>,
    /// The log's schema and the schema epoch that it was derived at.
    schema: Option<(u64, Arc<LogSchema>)>,
}

impl Publisher<'_> {
    async fn run(mut self) -> Result<()> {
        let service = self.service;
        let outbox = &self.service.outbox;
        loop {
            #[cfg(feature = "fault-injection")]
            while InjectedFault::StallChangePublisher.is_active() {
                service.local.runtime.sleep(BATCH_INTERVAL).await;
            }
            let changed = any_notified([outbox.signal(), service.metadata.signal()]);
            let pending = outbox.pending(self.queue);
            // Loaded after `pending`, so that the schema is at least as new as the entries.
            let state = service.metadata.state();
            let Some(schema) = self.schema(&state) else {
                outbox.trim(self.queue, pending.end);
                return Ok(());
            };
            self.generation = self.generation.max(schema.first_generation);
            let deferred_count: usize = self.deferred.iter().map(|batch| batch.ids.len()).sum();
            let has_work =
                self.next < pending.end || self.generation < state.truncated_at(self.queue.table);
            let may_read = has_work && deferred_count < DEFERRED_IDS_MAX;
            if may_read {
                let start = self.next;
                let read_at = service.local.clock.monotonic();
                let (end, ids) = self.publish(&state, &schema, start..pending.end, true).await?;
                if !ids.is_empty() {
                    self.deferred.push_back(DeferredBatch { range: start..end, ids, read_at });
                }
                self.next = end;
            }
            self.resolve_deferred(&state, &schema).await?;
            let processed = self.deferred.front().map_or(self.next, |batch| batch.range.start);
            if processed > pending.start {
                outbox.trim(self.queue, processed);
            }
            if may_read && self.next < pending.end {
                continue;
            }
            service.set_backlog(self.queue.table, None);
            service.stalls.clear(self.queue);
            if has_work || !self.deferred.is_empty() {
                service.local.runtime.sleep(BATCH_INTERVAL).await
            } else {
                changed.await
            }
        }
    }

    fn schema(&mut self, state: &ClusterState) -> Option<Arc<LogSchema>> {
        if self.schema.as_ref().is_none_or(|(epoch, _)| *epoch != state.schema.epoch) {
            let schema = LogSchema::new(state, self.queue.table)?;
            self.schema = Some((state.schema.epoch, Arc::new(schema)));
        }
        self.schema.as_ref().map(|(_, schema)| schema.clone())
    }

    /// Forgets the deferred changes that peers have published, and publishes the overdue ones.
    async fn resolve_deferred(
        &mut self,
        state: &Arc<ClusterState>,
        schema: &Arc<LogSchema>,
    ) -> Result<()> {
        while let Some(batch) = self.deferred.front_mut() {
            let now = self.service.local.clock.monotonic();
            let backlogged_at = {
                let published = self.service.published.lock();
                batch.ids.retain(|id| !published.contains(*id));
                published.peer_backlogged_at
            };
            if !batch.ids.is_empty() {
                let is_backlogged = backlogged_at.is_some_and(|at| now < at + DEFERRAL);
                if now < batch.read_at + if is_backlogged { BACKLOG_DEFERRAL } else { DEFERRAL } {
                    break;
                }
                let mut range = batch.range.clone();
                while !range.is_empty() {
                    (range.start, _) = self.publish(state, schema, range.clone(), false).await?;
                }
            }
            self.deferred.pop_front();
        }
        Ok(())
    }

    /// Publishes one batch from the start of `range`, and the remaining parts of its last change.
    /// Returns the end of what was read, and the deferred changes.
    async fn publish(
        &mut self,
        state: &Arc<ClusterState>,
        schema: &Arc<LogSchema>,
        mut range: Range<Sequence>,
        may_defer: bool,
    ) -> Result<(Sequence, Vec<ChangeId>)> {
        let service = self.service;
        let table = self.queue.table;
        let mut deferred = Vec::new();
        let mut remainder = None;
        loop {
            let placement = service.local.locator.placement(state, schema.keyspace)?;
            let LocalServices { clock, random, .. } = &service.local;
            let stream =
                self.stream.filter(|old| old.log == schema.log.id && old.ttl == schema.ttl());
            let stream = stream
                .unwrap_or_else(|| Stream::new(schema, clock.wall_micros(), random.next_u64()));
            let reader = BatchReader {
                service: service.clone(),
                schema: schema.clone(),
                placement: placement.clone(),
                stream,
                generation: self.generation,
                truncated_at: state.truncated_at(table),
                may_defer,
                remainder,
            };
            let unread = range.clone();
            let batch = service.on_worker(move |_| reader.read(unread)).await?;
            service.set_backlog(table, batch.first_captured_micros);
            // An event must not describe a write that a power loss could revert.
            service.local.replica.wait_until_logged(batch.position).await?;
            let is_last = batch.end == range.end && batch.remainder.is_none();
            self.write(schema, batch.mutations, is_last).await?;
            service.events_published.add(batch.event_count as u64);
            service.stalls.clear(self.queue);
            self.stream = batch.stream;
            if batch.generation > self.generation {
                self.generation = batch.generation;
                // After a failure, a restart publishes the truncation again, which consumers ignore.
                drop(service.outbox.raise(Watermark::Generation(table), batch.generation));
            }
            for (node, ids) in batch.published {
                match (placement.node(node), service.coordinator.peers()) {
                    (Some(node), Some(peers)) if !node.is_self => {
                        let report = Published { is_backlogged: batch.end < range.end, ids };
                        // A lost report only causes duplicates.
                        drop(peers.internode.send(&node.target, report));
                    }
                    _ => service.published.lock().extend(&ids),
                }
            }
            deferred.extend(batch.deferred);
            remainder = batch.remainder;
            if remainder.is_none() {
                return Ok((batch.end, deferred));
            }
            range.start = batch.end;
        }
    }

    /// Writes the rows and then the end offset, retrying for a small part of the retention period.
    ///
    /// Only a batch that `is_last` in its range may use the disk reserves. A longer backlog could
    /// exhaust them, so it waits for space.
    async fn write(&self, schema: &LogSchema, mutations: Append, is_last: bool) -> Result<()> {
        let service = &self.service;
        let retry_time = RETRY_TIME_MAX.min(Duration::from_secs(schema.ttl().into()) / 4);
        let deadline = service.local.clock.monotonic() + retry_time;
        let should_retry = |error: &CdcError, retry: Retry| {
            let is_dropped = service.metadata.schema().table_by_id(schema.log.id).is_none();
            if is_dropped || service.local.clock.monotonic() + retry.delay >= deadline {
                return false;
            }
            service.report_failure(self.queue, error);
            true
        };
        for group in [mutations.rows, mutations.end_offset] {
            let write = || try_join_all(group.iter().map(|m| self.write_once(m, is_last)));
            BACKOFF.retry_while(&*service.local.runtime, write, should_retry).await?;
        }
        Ok(())
    }

    async fn write_once(&self, mutation: &[u8], is_last: bool) -> Result<()> {
        let service = &self.service;
        let context = RequestContext::new(service.local.clock.wall_micros());
        let space =
            if is_last { service.coordinator.space_for_backlog() } else { WriteSpace::Free };
        let options = WriteOptions::new(Consistency::Quorum, WriteType::Simple, 1);
        let options = WriteOptions { space, ..options };
        let epoch = service.metadata.state().required_epoch();
        let write = service.coordinator.write(&context, &[mutation], epoch, options)?;
        let position = write.outcome().await?;
        Ok(service.local.replica.wait_until_logged(position.unwrap_or(LogPosition::START)).await?)
    }
}

impl BatchReader {
    fn read(mut self, range: Range<Sequence>) -> Result<Batch> {
        let service = self.service.clone();
        let schema = self.schema.clone();
        let now_micros = service.local.clock.wall_micros();
        let row_bytes_max =
            service.coordinator.write_bytes_max().saturating_sub(MUTATION_OVERHEAD_BYTES);
        let mut encoder = Encoder::new(&schema, now_micros, row_bytes_max);
        let mut batch = Batch::default();
        let mut entry_count = 0;
        let mut result = Ok(());
        let mut is_up = BTreeMap::new();
        let queue = QueueId::changes(schema.base.id);
        (batch.end, batch.position) =
            service.outbox.read(queue, range.clone(), |sequence, entry| {
                batch.first_captured_micros.get_or_insert(entry.captured_micros);
                result = self.add_entry(&mut encoder, &mut batch, &mut is_up, sequence, &entry);
                entry_count += 1;
                let is_full =
                    entry_count >= BATCH_ENTRIES_MAX || encoder.bytes.len() >= BATCH_BYTES_MAX;
                let is_part = self.remainder.is_some() || batch.remainder.is_some();
                if is_full || is_part || result.is_err() { Flow::Stop } else { Flow::Continue }
            })?;
        result?;
        if let Some(remainder) = batch.remainder {
            batch.end = remainder.sequence;
        }
        if self.may_defer && batch.end == range.end {
            self.add_truncation(&mut encoder, self.truncated_at, now_micros)?;
        }
        #[cfg(feature = "fault-injection")]
        if InjectedFault::SkipChangeEvent.is_active()
            && service.local.random.next_u64().is_multiple_of(16)
        {
            encoder.rows.pop();
        }
        (batch.generation, batch.event_count) = (self.generation, encoder.rows.len());
        if !encoder.rows.is_empty() {
            let host = service.metadata.host_id();
            batch.mutations = self.stream.append(&encoder, self.generation, host)?;
        }
        batch.stream = Some(self.stream);
        Ok(batch)
    }

    fn add_truncation(
        &mut self,
        encoder: &mut Encoder<'_>,
        generation: u64,
        captured_micros: i64,
    ) -> Result<()> {
        if generation <= self.generation {
            return Ok(());
        }
        self.generation = generation;
        let entry = OutboxEntry { generation, captured_micros, mutation: &[], is_oversized: false };
        encoder.add_signal(Operation::Truncate, self.schema.change_id(generation, &[]), &entry)
    }

    /// Encodes, defers or skips an entry. `is_up` caches the liveness of the replicas.
    fn add_entry(
        &mut self,
        encoder: &mut Encoder<'_>,
        batch: &mut Batch,
        is_up: &mut BTreeMap<NodeIndex, bool>,
        sequence: Sequence,
        entry: &OutboxEntry<'_>,
    ) -> Result<()> {
        if entry.generation < self.schema.first_generation {
            return Ok(());
        }
        self.add_truncation(encoder, entry.generation, entry.captured_micros)?;
        let service = &self.service;
        if entry.mutation.is_empty() {
            let origin = [service.metadata.host_id().0, sequence.to_be_bytes()].concat();
            let id = self.schema.change_id(entry.generation, &origin);
            // A deferred batch is read twice, and its signals were published the first time.
            if self.may_defer {
                encoder.add_signal(Operation::Resync, id, entry)?;
            }
            return Ok(());
        }
        let id = self.schema.change_id(entry.generation, entry.mutation);
        let mutation = MutationRef::parse(entry.mutation)?;
        let replicas = self.placement.replicas(mutation.key().token.0);
        let remainder = self.remainder.filter(|remainder| remainder.sequence == sequence);
        let first_event = remainder.map_or(0, |remainder| remainder.first_event);
        let local = self.placement.local_index();
        let is_shared = replicas.write_targets().any(|n| Some(*n) != local);
        if is_shared && self.service.published.lock().contains(id) {
            return Ok(());
        }
        let mut is_up = |index: &NodeIndex| {
            *is_up.entry(*index).or_insert_with(|| {
                let node = self.placement.node(*index);
                node.is_some_and(|node| service.local.locator.is_member_up(&node.host_id))
            })
        };
        let first_live = replicas.natural.iter().copied().find(&mut is_up);
        if self.may_defer && remainder.is_none() && first_live.is_some() && first_live != local {
            batch.deferred.push(id);
            return Ok(());
        }
        match encoder.add_change(id, entry, first_event) {
            Ok(None) => {}
            Ok(Some(first_event)) => batch.remainder = Some(Remainder { sequence, first_event }),
            Err(error) => {
                tracing::error!(
                    table = self.schema.base.qualified_name(),
                    token = mutation.key().token.0,
                    %error,
                    "cannot represent a change in the log; signalling consumers to resync"
                );
                encoder.add_signal(Operation::Resync, id, entry)?;
            }
        }
        if is_shared {
            for node in replicas.write_targets().copied().filter(is_up) {
                // Until the last part, the report has no id. It tells the peer to keep deferring.
                let ids = batch.published.entry(node).or_default();
                if batch.remainder.is_none() {
                    ids.push(id);
                }
            }
        }
        Ok(())
    }
}
