//! Blocking read repair, which completes as long as enough replicas accept writes.
//!
//! Each replica that was read receives the *difference* between its data and the result. If one
//! fails or is slow, a spare receives the differences of all of them (CASSANDRA-10726). A partition
//! is repaired once the replicas that have acknowledged everything sent to them satisfy the
//! consistency level: data in a difference is on all of those, and any other data was already on
//! all replicas that were read. After a ring change, the current replicas are treated as spares.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use helenus_internode::{Encoded, RequestError};
use helenus_replica::failure::{STALE_RING, TRUNCATED};
use helenus_replica::mutation_message::{self, Mutation, MutationMessage};
use helenus_replica::{ReplicaError, ReplicaWrite, WriteSpace};
use helenus_storage::model::{MutationRef, PartitionKey, RequestStamp, TableId};
use helenus_storage::replica::ReadRepair;
use helenus_storage::{Partitions, ReadCommand};

use super::context::{REPLAN_POLL_INTERVAL, ReadContext};
use super::plan::ReadPlan;
use super::response_queue::RemoteResult;
use super::{ReadError, ReadReplica, ReplicaCandidates};

/// The read pauses while more than this many bytes of read repair are unacknowledged.
const BYTES_IN_FLIGHT_MAX: usize = 4 << 20;
/// A spare is contacted after this fraction of the read's timeout.
const SPECULATION_DIVISOR: u32 = 100;
/// A read repair is dated at most this long after its pages were requested.
const STAMP_LAG_MAX: Duration = Duration::from_secs(5);

/// The origin of the read repairs for the pages that a subread has just reconciled.
pub(super) struct RepairBatch<'a> {
    pub(super) table: TableId,
    pub(super) candidates: Arc<ReplicaCandidates>,
    /// The index into `candidates` of each merge input.
    pub(super) inputs: &'a [usize],
    /// Whether a difference may stem from another replica than its input's current one.
    pub(super) have_inputs_changed: bool,
    /// See [`MutationMessage::sources`].
    pub(super) sources: Arc<[[u8; 16]]>,
    /// When the latest pages were requested, on the monotonic clock.
    pub(super) requested_at: Duration,
}

impl RepairBatch<'_> {
    /// Returns the time for the [`RequestStamp`]. It follows the reads, and so every write whose data
    /// they returned, unless the pages were held up: replicas must be able to tell that they are old.
    fn stamp_micros(&self, context: &ReadContext) -> i64 {
        let age = context.now().saturating_sub(self.requested_at);
        let delay = age.saturating_sub(context.timeout.min(STAMP_LAG_MAX));
        context.services.clock.wall_micros().saturating_sub(delay.as_micros() as i64)
    }

    fn replicas(&self) -> impl Iterator<Item = &ReadReplica> {
        self.inputs.iter().filter_map(|index| self.candidates.replicas.get(*index))
    }
}

/// The unfinished read repairs of a read.
#[derive(Default)]
pub(super) struct ReadRepairs {
    partitions: BTreeMap<PartitionKey, PartitionRepair>,
    requests: Requests,
    /// The size of the differences of all unrepaired partitions.
    bytes: usize,
    /// No partition's timer is due before this time.
    wake_at: Option<Duration>,
}

/// The partition of each unanswered request, by tag.
type Requests = BTreeMap<u32, PartitionKey>;

impl ReadRepairs {
    /// Sends `repairs`, or applies them locally.
    pub(super) fn send(
        &mut self,
        context: &mut ReadContext,
        batch: &RepairBatch<'_>,
        repairs: Vec<ReadRepair>,
    ) -> Result<(), ReadError> {
        if repairs.is_empty() {
            return Ok(());
        }
        let mut keys = BTreeSet::new();
        let speculate_at = speculation_time(context);
        for ReadRepair { replica: input, mutation } in repairs {
            context.services.metrics.read_repairs.increment();
            let parsed = MutationRef::parse(&mutation)?;
            let key = parsed.key().to_key();
            let epoch = context.placement_epoch;
            let stamp = RequestStamp::for_read_repair(&parsed, batch.stamp_micros(context), epoch)?;
            let mutation = stamp.add_to(&mutation);
            self.bytes += mutation.len();
            let difference = Difference {
                key: key.clone(),
                mutation,
                sources: batch.sources.clone(),
                write_epoch: epoch,
            };
            difference.send_to_pending_replicas(context, epoch);
            let entry = self.partitions.entry(key.clone());
            let partition = entry.or_insert_with(|| PartitionRepair::new(batch, epoch));
            // If the subread was replanned inside the partition, its read repair starts over too.
            if partition.epoch < epoch {
                partition.is_plan_stale = true;
                partition.recipients.clear();
            }
            for recipient in &mut partition.recipients {
                let host_id = recipient.replica.host_id;
                let own_input = batch.replicas().position(|replica| replica.host_id == host_id);
                recipient.is_spare |= batch.have_inputs_changed || own_input.is_none();
                if recipient.is_spare || own_input == Some(input) {
                    recipient.send(context, &difference, partition.epoch, &mut self.requests);
                }
            }
            partition.differences.push(difference);
            partition.wake_at = partition.wake_at.or(speculate_at);
            keys.insert(key);
        }
        // A large partition spans batches, and a replica that missed one must not count for the
        // next. A repaired partition is therefore kept until a batch omits it.
        self.partitions.retain(|_, partition| !partition.differences.is_empty());
        self.requests.retain(|_, key| self.partitions.contains_key(key));
        for key in &keys {
            self.advance(context, key)?;
        }
        Ok(())
    }

    /// Handles a response, if it belongs to a read repair.
    pub(super) fn on_response(
        &mut self,
        context: &mut ReadContext,
        tag: u32,
        response: &RemoteResult,
    ) -> Result<(), ReadError> {
        let Some(key) = self.requests.remove(&tag) else { return Ok(()) };
        let Some(partition) = self.partitions.get_mut(&key) else {
            debug_assert!(false, "requests are removed with their partition");
            return Ok(());
        };
        let mut recipients = partition.recipients.iter_mut();
        let Some(recipient) = recipients.find(|recipient| recipient.pending.contains(&tag)) else {
            // The partition has been replanned.
            return Ok(());
        };
        recipient.pending.retain(|other| *other != tag);
        recipient.has_failed |= response.is_err();
        match response {
            Ok(_) => {}
            Err(RequestError::Failed(failure)) if failure.code == STALE_RING => {
                partition.is_plan_stale = true;
            }
            // The emitted rows are obsolete.
            Err(RequestError::Failed(failure)) if failure.code == TRUNCATED => {
                return Err(partition.fail(context));
            }
            Err(_) => {
                context.services.latencies.mark_stale(&recipient.replica.host_id, context.now())
            }
        }
        self.advance(context, &key)
    }

    /// Advances the partitions whose timer is due.
    pub(super) fn check_timers(&mut self, context: &mut ReadContext) -> Result<(), ReadError> {
        if self.wake_at.is_none_or(|wake_at| context.now() < wake_at) {
            return Ok(());
        }
        self.wake_at = None;
        let keys: Vec<PartitionKey> = self.partitions.keys().cloned().collect();
        for key in &keys {
            self.advance(context, key)?;
        }
        Ok(())
    }

    fn advance(&mut self, context: &mut ReadContext, key: &PartitionKey) -> Result<(), ReadError> {
        let partition = self.partitions.get_mut(key);
        let Some(partition) = partition.filter(|partition| !partition.differences.is_empty())
        else {
            return Ok(());
        };
        if partition.advance(context, key, &mut self.requests)? {
            partition.wake_at = None;
            for difference in partition.differences.drain(..) {
                self.bytes -= difference.mutation.len();
            }
        }
        self.wake_at = self.wake_at.into_iter().chain(partition.wake_at).min();
        Ok(())
    }

    /// Returns when to call [`Self::check_timers`].
    pub(super) fn next_wakeup(&self) -> Option<Duration> {
        self.wake_at
    }

    pub(super) fn is_pending(&self) -> bool {
        self.bytes > 0
    }

    /// Returns whether the read must wait for acknowledgements before reading further.
    pub(super) fn is_backlogged(&self) -> bool {
        self.bytes > BYTES_IN_FLIGHT_MAX
    }
}

fn speculation_time(context: &ReadContext) -> Option<Duration> {
    context.speculation_enabled().then(|| context.now() + context.timeout / SPECULATION_DIVISOR)
}

struct PartitionRepair {
    table: TableId,
    candidates: Arc<ReplicaCandidates>,
    /// The placement epoch of `candidates`.
    epoch: u64,
    recipients: Vec<Recipient>,
    /// Empty once the partition is repaired.
    differences: Vec<Difference>,
    is_plan_stale: bool,
    /// When to contact spares, or to look for a newer ring.
    wake_at: Option<Duration>,
}

impl PartitionRepair {
    fn new(batch: &RepairBatch<'_>, epoch: u64) -> PartitionRepair {
        PartitionRepair {
            table: batch.table,
            candidates: batch.candidates.clone(),
            epoch,
            recipients: batch.replicas().map(Recipient::new).collect(),
            differences: Vec::new(),
            is_plan_stale: false,
            wake_at: None,
        }
    }

    /// Contacts the spares that have become necessary. Returns whether the partition is repaired.
    fn advance(
        &mut self,
        context: &mut ReadContext,
        key: &PartitionKey,
        requests: &mut Requests,
    ) -> Result<bool, ReadError> {
        let now = context.now();
        if self.is_plan_stale {
            if now >= context.request.deadline {
                return Err(self.fail(context));
            }
            if !context.has_epoch_after(self.epoch) {
                self.wake_at = Some(now + REPLAN_POLL_INTERVAL);
                return Ok(false);
            }
            self.replan(context, key)?;
        }
        if self.wake_at.is_some_and(|wake_at| wake_at <= now) {
            self.wake_at = None;
            for recipient in &mut self.recipients {
                recipient.is_slow = !recipient.pending.is_empty();
                if recipient.is_slow {
                    context.services.latencies.record_failure(
                        &recipient.replica.host_id,
                        Duration::ZERO,
                        now,
                    );
                }
            }
        }
        for spare in &self.candidates.replicas {
            let is_recipient =
                self.recipients.iter().any(|other| other.replica.host_id == spare.host_id);
            if is_recipient || self.has_enough(spare.group, Recipient::is_on_time) {
                continue;
            }
            let mut recipient = Recipient { is_spare: true, ..Recipient::new(spare) };
            for difference in &self.differences {
                recipient.send(context, difference, self.epoch, requests);
            }
            self.recipients.push(recipient);
            self.wake_at = speculation_time(context);
        }
        if !self.is_satisfied_by(|recipient| !recipient.has_failed) {
            return Err(self.fail(context));
        }
        Ok(self.is_satisfied_by(|recipient| !recipient.has_failed && recipient.pending.is_empty()))
    }

    fn replan(&mut self, context: &mut ReadContext, key: &PartitionKey) -> Result<(), ReadError> {
        let command = ReadCommand::new(self.table, Partitions::Single(key.clone()), 0);
        let plan = context.planner.plan(context.keyspace, context.consistency, vec![command]);
        let ReadPlan { mut subreads, epoch, .. } = plan.map_err(ReadError::Other)?;
        let Some(subread) = subreads.pop() else { return Err(self.fail(context)) };
        self.candidates = Arc::new(subread.contacts);
        self.epoch = epoch;
        self.is_plan_stale = false;
        self.recipients.clear();
        for difference in &self.differences {
            difference.send_to_pending_replicas(context, epoch);
        }
        Ok(())
    }

    fn is_satisfied_by(&self, counts: fn(&Recipient) -> bool) -> bool {
        self.candidates.replicas.iter().all(|replica| self.has_enough(replica.group, counts))
    }

    fn has_enough(&self, group: usize, counts: fn(&Recipient) -> bool) -> bool {
        let required = self.candidates.replicas.iter().take(self.candidates.block_for);
        let required = required.filter(|replica| replica.group == group).count();
        let recipients =
            self.recipients.iter().filter(|recipient| recipient.replica.group == group);
        recipients.filter(|recipient| counts(recipient)).count() >= required
    }

    fn fail(&mut self, context: &ReadContext) -> ReadError {
        context.services.metrics.read_repair_failures.increment();
        for recipient in &mut self.recipients {
            if let Some(error) = recipient.local_error.take() {
                return error.into();
            }
        }
        ReadError::read_repair_timeout(self.candidates.block_for)
    }
}

/// A replica that counts toward a partition's read repair.
struct Recipient {
    replica: ReadReplica,
    /// Whether its data is unknown, so that it needs every difference.
    is_spare: bool,
    /// The tags of its unanswered requests.
    pending: Vec<u32>,
    is_slow: bool,
    has_failed: bool,
    local_error: Option<ReplicaError>,
}

impl Recipient {
    fn new(replica: &ReadReplica) -> Recipient {
        Recipient {
            replica: replica.clone(),
            is_spare: false,
            pending: Vec::new(),
            is_slow: false,
            has_failed: false,
            local_error: None,
        }
    }

    fn is_on_time(&self) -> bool {
        !self.has_failed && (!self.is_slow || self.pending.is_empty())
    }

    fn send(
        &mut self,
        context: &mut ReadContext,
        difference: &Difference,
        placement_epoch: u64,
        requests: &mut Requests,
    ) {
        if self.has_failed {
            return;
        }
        if self.replica.is_self {
            self.local_error = difference.apply_locally(context).err();
            self.has_failed = self.local_error.is_some();
            return;
        }
        let tag = context.next_tag();
        self.pending.push(tag);
        requests.insert(tag, difference.key.clone());
        let address = self.replica.target.address.ip();
        context.request.trace_event(|| format!("Sending read repair to {address}"));
        context.send(&self.replica, difference.encode(placement_epoch), tag);
    }
}

/// Data that one of the replicas that were read lacks.
struct Difference {
    key: PartitionKey,
    mutation: Vec<u8>,
    sources: Arc<[[u8; 16]]>,
    /// The read's epoch: the data may predate a truncation that a recipient has already applied.
    write_epoch: u64,
}

impl Difference {
    fn encode(&self, placement_epoch: u64) -> Encoded<Mutation> {
        mutation_message::encode(&MutationMessage {
            placement_epoch,
            write_epoch: self.write_epoch,
            paxos_ballot: None,
            sources: &self.sources,
            space: WriteSpace::Free,
            mutation: &self.mutation,
        })
    }

    fn apply_locally(&self, context: &mut ReadContext) -> Result<(), ReplicaError> {
        let position = context.services.replica.apply(&ReplicaWrite {
            write_epoch: self.write_epoch,
            sources: Some(&self.sources),
            ..ReplicaWrite::local(&[&self.mutation])
        })?;
        context.caller.progress.observe(position);
        Ok(())
    }

    /// Pending replicas, possibly including this node, may already have streamed the partition. The
    /// read does not wait for them.
    fn send_to_pending_replicas(&self, context: &mut ReadContext, placement_epoch: u64) {
        for replica in context.planner.pending_replicas(context.keyspace, self.key.token) {
            if replica.is_self {
                drop(self.apply_locally(context));
            } else {
                drop(
                    context.services.internode.send(&replica.target, self.encode(placement_epoch)),
                );
            }
        }
    }
}
