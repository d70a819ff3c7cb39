//! Grouped updates: the conditional updates that queue for a partition become one Paxos value.
//!
//! An update that has to wait joins the group at the end of the queue. When the group's turn comes,
//! it is evaluated as a single [`Update`]. Any member drives it, so it outlives the client that
//! started it. docs/decisions/0011-paxos.md gives the argument.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use cql_lite::wire::{Consistency, ErrorKind};
use futures_util::FutureExt;
use futures_util::future::{Shared, WeakShared};
use helenus_common::context::RequestContext;
use helenus_common::error::{Error, Result};
use helenus_platform::runtime::BoxFuture;
use helenus_replica::storage_error;
use helenus_storage::model::{KeyspaceId, MutationBuilder, MutationRef, TableId};
use parking_lot::Mutex;

use super::message::Partition;
use super::proposer::{Decision, Proposer, TransactionKind};
use crate::locks::{LockKey, PartitionGuard};
use crate::requests::Coordinator;
use crate::selection::{ReadSelection, SelectedRows};
use crate::update::{Update, UpdateOutcome, UpdateParams};
use crate::write::WriteStart;

pub(super) const MEMBERS_MAX: usize = 128;
// Each member has a timestamp of its own below the ballot.
const _: () =
    assert!((MEMBERS_MAX as i64) < helenus_storage::model::RequestStamp::READ_REPAIR_LEAD_MICROS);
/// Bounds the mutations of a group, together with its members' copies of the rows.
const GROUP_BYTES_MAX: usize = 1 << 20;

/// A conditional update that needs Paxos.
pub(crate) struct ConditionalUpdate<U> {
    pub(crate) update: U,
    pub(crate) selection: ReadSelection,
    pub(crate) params: UpdateParams,
}

/// What the members of a group have in common.
#[derive(PartialEq)]
struct GroupKey {
    partition: Partition,
    serial_consistency: Consistency,
    consistency: Consistency,
    now_seconds: i64,
    epoch: u64,
}

struct Member<U> {
    request: ConditionalUpdate<U>,
    /// Runs the update by itself, if the group cannot run as a whole.
    proposer: Proposer,
}

/// The outcome of each member, until that member takes it.
type Outcomes<U> = Arc<Mutex<Vec<Option<Result<UpdateOutcome<U>>>>>>;
type GroupFuture<U> = BoxFuture<'static, Outcomes<U>>;

/// A group that waits for its turn.
struct OpenGroup<U: Update> {
    key: GroupKey,
    members: Weak<Mutex<Vec<Member<U>>>>,
    future: WeakShared<GroupFuture<U>>,
}

/// The last group in each partition's queue. Uncontended updates never lock this.
#[derive(Default)]
pub(super) struct OpenGroups(Mutex<BTreeMap<LockKey, Box<dyn Any + Send>>>);

/// Lets updates join a group, until it is dropped.
struct Admission<U: Update> {
    coordinator: Arc<Coordinator>,
    lock_key: LockKey,
    members: Arc<Mutex<Vec<Member<U>>>>,
}

impl<U: Update> Admission<U> {
    fn close(self) -> Vec<Member<U>> {
        let members = self.members.clone();
        drop(self);
        std::mem::take(&mut members.lock())
    }
}

impl<U: Update> Drop for Admission<U> {
    fn drop(&mut self) {
        let mut groups = self.coordinator.paxos.open_groups.0.lock();
        let last = groups.get(&self.lock_key).and_then(|last| last.downcast_ref::<OpenGroup<U>>());
        if last.is_some_and(|last| last.members.as_ptr() == Arc::as_ptr(&self.members)) {
            groups.remove(&self.lock_key);
        }
    }
}

impl Coordinator {
    /// Runs `request` after the transactions that this node has queued for `partition`.
    ///
    /// # Errors
    ///
    /// See [`Coordinator::cas`].
    pub(crate) async fn propose_update<U: Update>(
        self: &Arc<Self>,
        context: &RequestContext,
        partition: Partition,
        serial_consistency: Consistency,
        request: ConditionalUpdate<U>,
    ) -> Result<UpdateOutcome<U>> {
        let lock_key = (partition.table, partition.key.token);
        let kind = TransactionKind::Write;
        let mut proposer =
            Proposer::new(self, context, partition.clone(), serial_consistency, kind);
        proposer.turn = self.paxos.queue.try_lock([lock_key]);
        let mut member = Member { request, proposer };
        if member.proposer.turn.is_none() {
            if self.can_group(
                context,
                partition.keyspace,
                partition.table,
                &member.request.selection,
            ) {
                let UpdateParams { consistency, now_seconds, .. } = member.request.params;
                let epoch = self.metadata.epoch();
                let key =
                    GroupKey { partition, serial_consistency, consistency, now_seconds, epoch };
                let (group, index) = self.join_group(context, key, member);
                let outcome = group.await.lock().get_mut(index).and_then(Option::take);
                return outcome.ok_or_else(|| Error::server("a grouped update has no outcome"))?;
            }
            // Later updates must not overtake this one.
            self.paxos.open_groups.0.lock().remove(&lock_key);
        }
        if let Err(error) = member.proposer.wait_for_write_turn().await {
            return member.finish(Err(error));
        }
        member.run_alone().await
    }

    /// Returns whether an update of `table` may be evaluated together with others.
    pub(super) fn can_group(
        &self,
        context: &RequestContext,
        keyspace: KeyspaceId,
        table: TableId,
        selection: &ReadSelection,
    ) -> bool {
        if context.is_expensive() || context.trace.is_some() || selection.reads_first_row() {
            return false;
        }
        let state = self.metadata.state();
        // A change event stands for one mutation. A sole replica does not report the timestamps
        // that it has written without Paxos.
        let table = state.schema.table_by_id(table);
        let placement = self.locator.placement(&state, keyspace);
        table.is_some_and(|table| !table.has_change_log())
            && placement.is_ok_and(|placement| !placement.has_or_had_one_replica())
    }

    /// Returns the group that `member` has joined or started, and its index there.
    fn join_group<U: Update>(
        self: &Arc<Self>,
        context: &RequestContext,
        key: GroupKey,
        member: Member<U>,
    ) -> (Shared<GroupFuture<U>>, usize) {
        let lock_key = (key.partition.table, key.partition.key.token);
        let mut groups = self.paxos.open_groups.0.lock();
        // The future is upgraded last, because dropping it takes the same lock.
        if let Some(last) = groups.get(&lock_key)
            && let Some(last) = last.downcast_ref::<OpenGroup<U>>()
            && last.key == key
            && let Some(members) = last.members.upgrade()
            && members.lock().len() < MEMBERS_MAX
            && let Some(future) = last.future.upgrade()
        {
            let mut members = members.lock();
            members.push(member);
            return (future, members.len() - 1);
        }
        let partition = key.partition.clone();
        let kind = TransactionKind::Write;
        let proposer = Proposer::new(self, context, partition, key.serial_consistency, kind);
        let members = Arc::new(Mutex::new(vec![member]));
        let admission = Admission { coordinator: self.clone(), lock_key, members: members.clone() };
        let future: GroupFuture<U> = Box::pin(async move {
            let outcomes = run_group(proposer, admission).await;
            Arc::new(Mutex::new(outcomes.into_iter().map(Some).collect()))
        });
        let future = future.shared();
        if let Some(future) = future.downgrade() {
            let members = Arc::downgrade(&members);
            groups.insert(lock_key, Box::new(OpenGroup { key, members, future }));
        }
        (future, 0)
    }
}

impl<U: Update> Member<U> {
    async fn run_alone(mut self) -> Result<UpdateOutcome<U>> {
        let result = self.proposer.write(&mut self.request).await;
        self.finish(result)
    }

    fn finish(self, result: Result<Decision<U>>) -> Result<UpdateOutcome<U>> {
        self.proposer.record_write(&result);
        let Decision { rows, output, position, .. } = result?;
        let write = Ok(WriteStart::Local(position));
        Ok(UpdateOutcome { update: self.request.update, rows, output, write })
    }
}

/// Waits for the group's turn, and returns the outcomes of its members in order.
async fn run_group<U: Update>(
    mut proposer: Proposer,
    admission: Admission<U>,
) -> Vec<Result<UpdateOutcome<U>>> {
    let coordinator = admission.coordinator.clone();
    let turn = proposer.wait_for_write_turn().await;
    let mut request = Group { members: admission.close() }.into_request();
    let result = match turn {
        Ok(()) => proposer.write(&mut request).await,
        Err(error) => Err(error),
    };
    let members = request.update.members;
    let mut outcomes = Vec::with_capacity(members.len());
    match result {
        Ok(Decision { output, position, .. }) => {
            coordinator.paxos.metrics.grouped_updates.add(members.len() as u64 - 1);
            for (member, result) in members.into_iter().zip(output) {
                outcomes
                    .push(member.finish(result.map(|decision| Decision { position, ..decision })));
            }
        }
        Err(error) if may_concern_one_member(&error) => {
            for mut member in members {
                // The group still holds the turn, on behalf of each member.
                member.proposer.turn = Some(PartitionGuard::default());
                outcomes.push(Box::pin(member.run_alone()).await);
            }
        }
        Err(error) => {
            for member in members {
                outcomes.push(member.finish(Err(error.clone())));
            }
        }
    }
    outcomes
}

/// Returns whether the group has proposed nothing, and its members may succeed by themselves.
fn may_concern_one_member(error: &Error) -> bool {
    use ErrorKind::{Invalid, Overloaded, ReadFailure, Server};
    matches!(*error.kind, Invalid | Overloaded | ReadFailure { .. } | Server)
}

/// At least one update of a partition, in arrival order.
struct Group<U> {
    members: Vec<Member<U>>,
}

impl<U: Update> Group<U> {
    fn into_request(self) -> ConditionalUpdate<Group<U>> {
        let mut selection = ReadSelection::default();
        for member in &self.members {
            selection.include(&member.request.selection);
        }
        // The response waits longest for the client with the lowest timestamp.
        let client_timestamp =
            self.members.iter().filter_map(|member| member.request.params.client_timestamp).min();
        let params = UpdateParams { client_timestamp, ..self.members[0].request.params };
        ConditionalUpdate { update: self, selection, params }
    }
}

impl<U: Update> Update for Group<U> {
    type Output = Decisions<U>;

    fn timestamp_count(&self) -> i64 {
        self.members.len() as i64
    }

    fn apply(&self, rows: &SelectedRows, timestamp: i64) -> Result<(Vec<Vec<u8>>, Self::Output)> {
        let requests: Vec<_> = self.members.iter().map(|member| &member.request).collect();
        apply_in_order(&requests, rows, timestamp)
    }
}

/// The result of each update of a group.
pub(super) type Decisions<U> = Vec<Result<Decision<U>>>;

/// Evaluates each update against the result of its predecessors, with consecutive timestamps from
/// `timestamp`. Returns their combined mutation of each partition.
pub(super) fn apply_in_order<U: Update>(
    requests: &[&ConditionalUpdate<U>],
    rows: &SelectedRows,
    timestamp: i64,
) -> Result<(Vec<Vec<u8>>, Decisions<U>)> {
    let too_large = || Error::overloaded("the updates are too large to be grouped");
    // Copies of a large row would otherwise keep its blind writes from being grouped.
    let has_reader = requests.iter().any(|request| request.update.reads_rows());
    let mut bytes = if has_reader { rows.bytes() } else { 0 };
    if bytes > GROUP_BYTES_MAX {
        return Err(too_large());
    }
    let mut current = if has_reader { rows.copy(None) } else { SelectedRows::default() };
    let mut values = BTreeMap::new();
    let mut decisions = Vec::with_capacity(requests.len());
    for (request, timestamp) in requests.iter().zip(timestamp..) {
        let rows = if request.update.reads_rows() {
            current.copy(Some(&request.selection))
        } else {
            SelectedRows::default()
        };
        let (mutations, output) = match request.update.apply(&rows, timestamp) {
            Ok(result) => result,
            Err(error) => {
                decisions.push(Err(error));
                continue;
            }
        };
        bytes += rows.bytes() + mutations.iter().map(Vec::len).sum::<usize>();
        if bytes > GROUP_BYTES_MAX {
            return Err(too_large());
        }
        for mutation in &mutations {
            let mutation = MutationRef::parse(mutation).map_err(storage_error)?;
            let value = values
                .entry((mutation.keyspace(), mutation.key().to_key()))
                .or_insert_with(|| MutationBuilder::new(mutation.keyspace(), mutation.key()));
            value.append(&mutation).map_err(storage_error)?;
            if has_reader {
                current.apply(&mutation, request.params.now_seconds).map_err(storage_error)?;
            }
        }
        let position = rows.newest_position();
        decisions.push(Ok(Decision { rows, output, is_applied: !mutations.is_empty(), position }));
    }
    let mut mutations = Vec::with_capacity(values.len());
    for value in values.into_values().filter(|value| !value.is_empty()) {
        mutations.push(value.finish().map_err(storage_error)?);
    }
    Ok((mutations, decisions))
}
