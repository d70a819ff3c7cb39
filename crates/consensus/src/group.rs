//! Grouped updates: the conditional updates that queue for a partition become one Paxos value.
//!
//! An update that has to wait joins the group at the end of the queue. When the group's turn comes,
//! it is evaluated as a single [`Update`]. Any member drives it, so it outlives the client that
//! started it. docs/decisions/0011-paxos.md gives the argument.
//!
//! Each member waits until its own deadline, and the group runs until the latest one. An evaluation
//! leaves out the members whose time is up, because their clients may already have read the outcome.

use std::any::Any;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cql_lite::wire::{Consistency, ErrorKind};
use futures_util::FutureExt;
use futures_util::future::{Either, Shared, WeakShared, select};
use helenus_coordinator::{
    Coordinator, LockKey, Partition, ReadSelection, SelectedRows, Update, UpdateOutcome,
    UpdateParams, WriteStart,
};
#[cfg(feature = "fault-injection")]
use helenus_fault_injection::InjectedFault;
use helenus_platform::channel::{Receiver, Sender, bounded};
use helenus_platform::clock::Clock;
use helenus_platform::runtime::BoxFuture;
use helenus_replica::storage_error;
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};
use helenus_storage::model::{KeyspaceId, LogPosition, MutationBuilder, MutationRef, TableId};
use parking_lot::Mutex;

use crate::Paxos;
use crate::proposer::{Candidate, Decision, LEASE_ROUNDS, Proposer, TransactionKind};
use crate::transaction::Failure;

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

/// A request in a group of updates or of transactions.
pub(super) struct Member<U: Update> {
    pub(super) request: ConditionalUpdate<U>,
    /// The request, with the deadline that it got on arrival.
    context: RequestContext,
    /// Dropped without a reply if the member's time is up.
    reply: Sender<Reply<U>>,
}

/// What a group tells a member.
pub(super) enum Reply<U: Update> {
    Decided(U, Decision<U>),
    Failed(Failure),
    /// The group has written nothing, and the member must run by itself. If the group keeps the turn
    /// for it meanwhile, dropping the sender returns that.
    RunAlone(ConditionalUpdate<U>, Sender<()>),
}

type GroupFuture = BoxFuture<'static, ()>;

/// A group that waits for its turn.
struct OpenGroup<U: Update> {
    key: GroupKey,
    members: Weak<Mutex<Vec<Member<U>>>>,
    future: WeakShared<GroupFuture>,
}

/// The last group in each partition's queue. Uncontended updates never lock this.
#[derive(Default)]
pub(super) struct OpenGroups(Mutex<BTreeMap<LockKey, Box<dyn Any + Send>>>);

/// Lets updates join a group, until it is dropped.
struct Admission<U: Update> {
    paxos: Arc<Paxos>,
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
        let mut groups = self.paxos.open_groups.0.lock();
        let last = groups.get(&self.lock_key).and_then(|last| last.downcast_ref::<OpenGroup<U>>());
        if last.is_some_and(|last| last.members.as_ptr() == Arc::as_ptr(&self.members)) {
            groups.remove(&self.lock_key);
        }
    }
}

impl Paxos {
    /// Runs `request` after the transactions that this node has queued for `partition`.
    ///
    /// # Errors
    ///
    /// See [`Paxos::cas`].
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
        if let Some(guard) = self.queue.try_lock([lock_key]) {
            proposer.turn.start(guard);
        } else {
            if self.can_group(context, partition.keyspace, partition.table, &request.selection) {
                let UpdateParams { consistency, now_seconds, .. } = request.params;
                let epoch = self.coordinator.metadata.epoch();
                let key =
                    GroupKey { partition, serial_consistency, consistency, now_seconds, epoch };
                return Box::pin(self.update_in_group(key, proposer, request)).await;
            }
            // Later updates must not overtake this one.
            self.open_groups.0.lock().remove(&lock_key);
        }
        if let Err(error) = proposer.wait_for_write_turn().await {
            return finish(&proposer, Err(error));
        }
        write_alone(proposer, request).await
    }

    /// Runs `request` as a member of a group. `proposer` holds its deadline, and builds its errors.
    async fn update_in_group<U: Update>(
        self: &Arc<Self>,
        key: GroupKey,
        mut proposer: Proposer,
        request: ConditionalUpdate<U>,
    ) -> Result<UpdateOutcome<U>> {
        let (member, mut receiver) = Member::new(request, proposer.context.clone());
        let mut group = self.join_group(key, member);
        let reply = async {
            match select(pin!(receiver.recv()), &mut group).await {
                Either::Left((reply, _)) => reply,
                Either::Right(((), reply)) => reply.await,
            }
        };
        match self.coordinator.runtime.timeout(proposer.time_remaining(), reply).await.flatten() {
            Some(Reply::Decided(update, decision)) => finish(&proposer, Ok((update, decision))),
            Some(Reply::Failed(failure)) => finish(&proposer, Err(failure.error)),
            Some(Reply::RunAlone(request, _turn)) => {
                proposer.turn.start_borrowed();
                write_alone(proposer, request).await
            }
            None => finish(&proposer, Err(proposer.group_timeout())),
        }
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
        let state = self.coordinator.metadata.state();
        // A change event stands for one mutation. A sole replica does not report the timestamps
        // that it has written without Paxos.
        let table = state.schema.table_by_id(table);
        let placement = self.coordinator.locator.placement(&state, keyspace);
        table.is_some_and(|table| !table.has_change_log())
            && placement.is_ok_and(|placement| !placement.has_or_had_one_replica())
    }

    /// Returns the group that `member` has joined or started.
    fn join_group<U: Update>(
        self: &Arc<Self>,
        key: GroupKey,
        member: Member<U>,
    ) -> Shared<GroupFuture> {
        let lock_key = (key.partition.table, key.partition.key.token);
        let mut groups = self.open_groups.0.lock();
        // The future is upgraded last, because dropping it takes the same lock.
        if let Some(last) = groups.get(&lock_key)
            && let Some(last) = last.downcast_ref::<OpenGroup<U>>()
            && last.key == key
            && let Some(members) = last.members.upgrade()
            && members.lock().len() < MEMBERS_MAX
            && let Some(future) = last.future.upgrade()
        {
            members.lock().push(member);
            return future;
        }
        let context =
            RequestContext { deadline: Duration::MAX, timeout: None, ..member.context.clone() };
        let partition = key.partition.clone();
        let kind = TransactionKind::Write;
        let proposer = Proposer::new(self, &context, partition, key.serial_consistency, kind);
        let members = Arc::new(Mutex::new(vec![member]));
        let admission = Admission { paxos: self.clone(), lock_key, members: members.clone() };
        let future: GroupFuture = Box::pin(run_group(proposer, admission));
        let future = future.shared();
        if let Some(future) = future.downgrade() {
            let members = Arc::downgrade(&members);
            groups.insert(lock_key, Box::new(OpenGroup { key, members, future }));
        }
        future
    }
}

async fn write_alone<U: Update>(
    mut proposer: Proposer,
    mut request: ConditionalUpdate<U>,
) -> Result<UpdateOutcome<U>> {
    let result = proposer.write(&mut request).await;
    finish(&proposer, result.map(|decision| (request.update, decision)))
}

fn finish<U: Update>(
    proposer: &Proposer,
    result: Result<(U, Decision<U>)>,
) -> Result<UpdateOutcome<U>> {
    proposer.record_write(result.as_ref().map(|(_, decision)| decision.is_applied));
    let (update, decision) = result?;
    Ok(decision.into_outcome(update))
}

impl<U: Update> Decision<U> {
    pub(super) fn into_outcome(self, update: U) -> UpdateOutcome<U> {
        let Decision { rows, output, position, .. } = self;
        UpdateOutcome { update, rows, output, write: Ok(WriteStart::Local(position)) }
    }
}

impl<U: Update> Member<U> {
    pub(super) fn new(
        request: ConditionalUpdate<U>,
        context: RequestContext,
    ) -> (Member<U>, Receiver<Reply<U>>) {
        let (reply, receiver) = bounded(1);
        (Member { request, context, reply }, receiver)
    }

    /// Asks the member to run by itself. The result is closed once it has done so, or has left.
    pub(super) fn hand_back(self) -> Receiver<()> {
        let (running, finished) = bounded(1);
        send(&self.reply, Reply::RunAlone(self.request, running));
        finished
    }

    pub(super) fn fail(self, failure: Failure) {
        send(&self.reply, Reply::Failed(failure));
    }
}

fn send<U: Update>(member: &Sender<Reply<U>>, reply: Reply<U>) {
    // This fails only if the member has timed out, or its client has disconnected.
    let _ = member.try_send(reply);
}

/// Waits for the group's turn, runs it and replies to its members. It is dropped when all have left.
async fn run_group<U: Update>(mut proposer: Proposer, admission: Admission<U>) {
    let paxos = admission.paxos.clone();
    let coordinator = &paxos.coordinator;
    let guard = paxos.queue.lock(&[admission.lock_key]).await;
    proposer.turn.start(guard);
    proposer.wait_for_lease(LEASE_ROUNDS).await;
    let mut request = Group::combine(coordinator, admission.close());
    proposer.context = request.update.context(coordinator.timeouts.write);
    let chosen = proposer.choose(&mut request).await;
    let ConditionalUpdate { update: group, params, .. } = request;
    match chosen {
        Ok((ballot, Candidate { proposal, output, .. })) => {
            paxos.metrics.grouped_updates.add(group.members.len() as u64 - 1);
            let commit = proposer.finish(ballot, &proposal, params).await;
            group.reply(output, &commit.map_err(|error| Failure { error, may_be_applied: true }));
        }
        Err(error) if may_concern_one_member(&error) => {
            for member in group.members {
                member.hand_back().recv().await;
            }
        }
        Err(error) => {
            for member in group.members {
                member.fail(error.clone().into());
            }
        }
    }
}

/// Returns whether the group has proposed nothing, and its members may succeed by themselves.
fn may_concern_one_member(error: &Error) -> bool {
    use ErrorKind::{Invalid, Overloaded, ReadFailure, Server};
    matches!(*error.kind, Invalid | Overloaded | ReadFailure { .. } | Server)
}

/// At least one request, in arrival order.
pub(super) struct Group<U: Update> {
    pub(super) members: Vec<Member<U>>,
    clock: Arc<dyn Clock>,
}

impl<U: Update> Group<U> {
    pub(super) fn combine(
        coordinator: &Coordinator,
        members: Vec<Member<U>>,
    ) -> ConditionalUpdate<Group<U>> {
        let mut selection = ReadSelection::default();
        for member in &members {
            selection.include(&member.request.selection);
        }
        // The response waits longest for the client with the lowest timestamp.
        let client_timestamp =
            members.iter().filter_map(|member| member.request.params.client_timestamp).min();
        let params = UpdateParams { client_timestamp, ..members[0].request.params };
        let update = Group { members, clock: coordinator.clock.clone() };
        ConditionalUpdate { update, selection, params }
    }

    /// Returns a context with the latest deadline and the longest timeout of any member.
    pub(super) fn context(&self, write_timeout: Duration) -> RequestContext {
        let mut context = self.members[0].context.clone();
        #[cfg(feature = "fault-injection")]
        if InjectedFault::GroupSharesDeadline.is_active() {
            return context;
        }
        for Member { context: other, .. } in &self.members {
            context.deadline = context.deadline.max(other.deadline);
            if other.timeout_or(write_timeout) > context.timeout_or(write_timeout) {
                context.timeout = other.timeout;
            }
        }
        context
    }

    /// Sends each member its part of a chosen value. A `commit` that has failed concerns only those
    /// that have written.
    pub(super) fn reply(
        self,
        decisions: Decisions<U>,
        commit: &std::result::Result<LogPosition, Failure>,
    ) {
        for (member, decision) in self.members.into_iter().zip(decisions) {
            let Member { request, reply, .. } = member;
            let outcome = match (decision, commit) {
                (None, _) => continue,
                (Some(Err(error)), _) => Reply::Failed(error.into()),
                (Some(Ok(decision)), Ok(position)) => {
                    Reply::Decided(request.update, Decision { position: *position, ..decision })
                }
                (Some(Ok(decision)), Err(failure)) if decision.is_applied => {
                    Reply::Failed(failure.clone())
                }
                (Some(Ok(decision)), Err(_)) => Reply::Decided(request.update, decision),
            };
            send(&reply, outcome);
        }
    }
}

/// The result of each update of a group, or `None` if its time was up.
pub(super) type Decisions<U> = Vec<Option<Result<Decision<U>>>>;

impl<U: Update> Update for Group<U> {
    type Output = Decisions<U>;

    fn timestamp_count(&self) -> i64 {
        self.members.len() as i64
    }

    fn reads_rows(&self) -> bool {
        self.members.iter().any(|member| member.request.update.reads_rows())
    }

    /// Evaluates each update against the result of its predecessors, with consecutive timestamps
    /// from `timestamp`. Returns their combined mutation of each partition.
    fn apply(&self, rows: &SelectedRows, timestamp: i64) -> Result<(Vec<Vec<u8>>, Self::Output)> {
        let too_large = || Error::overloaded("the updates are too large to be grouped");
        // Copies of a large row would otherwise keep its blind writes from being grouped.
        let has_reader = self.reads_rows();
        let mut bytes = if has_reader { rows.bytes() } else { 0 };
        if bytes > GROUP_BYTES_MAX {
            return Err(too_large());
        }
        let mut current = if has_reader { rows.copy(None) } else { SelectedRows::default() };
        let mut values = BTreeMap::new();
        let mut decisions = Vec::with_capacity(self.members.len());
        // The promises precede this moment, so a serial read that follows a member's timeout either
        // preempts the value or finds it.
        let now = self.clock.monotonic();
        for (Member { request, context, .. }, timestamp) in self.members.iter().zip(timestamp..) {
            if context.deadline <= now {
                decisions.push(None);
                continue;
            }
            let rows = if request.update.reads_rows() {
                current.copy(Some(&request.selection))
            } else {
                SelectedRows::default()
            };
            let (mutations, output) = match request.update.apply(&rows, timestamp) {
                Ok(result) => result,
                Err(error) => {
                    decisions.push(Some(Err(error)));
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
            let is_applied = !mutations.is_empty();
            decisions.push(Some(Ok(Decision { rows, output, is_applied, position })));
        }
        let mut mutations = Vec::with_capacity(values.len());
        for value in values.into_values().filter(|value| !value.is_empty()) {
            mutations.push(value.finish().map_err(storage_error)?);
        }
        Ok((mutations, decisions))
    }
}
