//! Grouped updates: the conditional updates or transactions that queue for the same partitions
//! share the rounds of one.
//!
//! An update that has to wait joins an open group with which it shares a partition, or opens one.
//! When the turn of its first member comes, the group closes and is evaluated as a single
//! [`Update`]. It runs as a task, so it outlives the client that opened it.
//! docs/decisions/0011-paxos.md gives the argument.
//!
//! Each member waits until its own deadline, and the group runs until the latest one. An evaluation
//! leaves out the members whose time is up, because their clients may already have read the outcome.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cql_lite::wire::{Consistency, ErrorKind, WriteType};
use futures_util::FutureExt;
use helenus_coordinator::{LockKey, Partition, ReadSelection, SelectedRows, Update, UpdateParams};
use helenus_platform::channel::{Receiver, Sender, bounded};
use helenus_platform::clock::Clock;
#[cfg(feature = "fault-injection")]
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::runtime::BoxFuture;
use helenus_replica::storage_error;
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};
use helenus_storage::model::{LogPosition, MutationRef};
use parking_lot::Mutex;

use crate::Paxos;
use crate::proposer::{CONCURRENT_ROUNDS_MAX, Proposer};
use crate::transaction::{Completion, Failure, Transaction, TransactionAccess, TransactionRequest};

const MEMBERS_MAX: usize = 128;
// Each member has a timestamp of its own below the ballot.
const _: () =
    assert!((MEMBERS_MAX as i64) < helenus_storage::model::RequestStamp::READ_REPAIR_LEAD_MICROS);
/// The rounds of all partitions of a group run at once.
const PARTITIONS_MAX: usize = CONCURRENT_ROUNDS_MAX;
/// Bounds the mutations of a group, together with its members' copies of the rows.
const GROUP_BYTES_MAX: usize = 1 << 20;

/// What the members of a group have in common.
#[derive(PartialEq)]
struct GroupKey {
    access: TransactionAccess,
    /// That of conditional updates. Partitions whose tokens collide share a queue.
    partition: Option<Partition>,
    consistency: Consistency,
    now_seconds: i64,
    epoch: u64,
}

/// A request in a group. Its update is a [`SharedUpdate`], which hides the type of the output.
struct Member {
    request: TransactionRequest<Box<dyn Update<Output = usize>>>,
    /// The request, with the deadline that it got on arrival.
    context: RequestContext,
    /// Dropped without a reply if the member's time is up.
    reply: Sender<Reply<(), usize>>,
}

/// An update that its group evaluates, and the outputs of all evaluations. The request takes them
/// back when it stops waiting.
#[expect(clippy::type_complexity, reason = "only `run_in_group` takes it apart")]
struct SharedUpdate<U: Update>(Arc<Mutex<(Option<U>, Vec<U::Output>)>>);

impl<U: Update> Update for SharedUpdate<U> {
    /// The index of the real output.
    type Output = usize;

    fn reads_rows(&self) -> bool {
        self.0.lock().0.as_ref().is_some_and(U::reads_rows)
    }

    fn apply(&self, rows: &SelectedRows, timestamp: i64) -> Result<(Vec<Vec<u8>>, usize)> {
        let (update, outputs) = &mut *self.0.lock();
        let update = update.as_ref().ok_or_else(|| Error::server("the request has timed out"))?;
        let (mutations, output) = update.apply(rows, timestamp)?;
        outputs.push(output);
        Ok((mutations, outputs.len() - 1))
    }
}

/// What a group tells a member with the update `U` and the output `O`.
pub(super) enum Reply<U, O> {
    Completed(U, Completion<O>),
    Failed(Failure),
    /// The group has written nothing, and the member must run by itself. If the group keeps the turn
    /// for it meanwhile, dropping the sender returns that.
    RunAlone(TransactionRequest<U>, Sender<()>),
}

/// A group that waits for its turn.
struct OpenGroup {
    key: GroupKey,
    members: Vec<Member>,
    partitions: BTreeSet<LockKey>,
}

impl OpenGroup {
    fn admits(&self, key: &GroupKey, partitions: &[LockKey]) -> bool {
        let added = partitions.iter().filter(|partition| !self.partitions.contains(partition));
        self.key == *key
            && self.members.len() < MEMBERS_MAX
            && self.partitions.len() + added.count() <= PARTITIONS_MAX
    }
}

/// The latest open group of conditional updates (`true`) and of transactions (`false`) that uses
/// each partition. Uncontended requests never lock this.
#[derive(Default)]
#[expect(clippy::type_complexity, reason = "only this type's methods use it")]
pub(super) struct OpenGroups(Mutex<BTreeMap<(LockKey, bool), Weak<Mutex<OpenGroup>>>>);

impl OpenGroups {
    /// Adds `member` to a group. Returns the group if it is a new one, which the caller must run.
    fn join(
        &self,
        key: GroupKey,
        partitions: &[LockKey],
        member: Member,
    ) -> Option<Arc<Mutex<OpenGroup>>> {
        let is_conditional = key.access.is_conditional();
        let mut groups = self.0.lock();
        let existing = partitions
            .iter()
            .filter_map(|partition| groups.get(&(*partition, is_conditional))?.upgrade())
            .find(|group| group.lock().admits(&key, partitions));
        let is_new = existing.is_none();
        let open = existing.unwrap_or_else(|| {
            Arc::new(Mutex::new(OpenGroup {
                key,
                members: Vec::new(),
                partitions: BTreeSet::new(),
            }))
        });
        let mut group = open.lock();
        group.members.push(member);
        for partition in partitions {
            group.partitions.insert(*partition);
            groups.insert((*partition, is_conditional), Arc::downgrade(&open));
        }
        debug_assert!(group.members.len() <= MEMBERS_MAX, "a ballot leaves room for every member");
        debug_assert!(group.partitions.len() <= PARTITIONS_MAX, "a group's rounds run at once");
        drop(group);
        is_new.then_some(open)
    }

    /// Keeps later conditional updates of a partition from joining the groups in its queue.
    pub(super) fn end_admission(&self, partition: LockKey) {
        self.0.lock().remove(&(partition, true));
    }

    /// Returns the members of a group, which admits no more.
    fn close(&self, open: &Arc<Mutex<OpenGroup>>) -> Vec<Member> {
        self.close_if(open, |_| true).unwrap_or_default()
    }

    fn close_if(
        &self,
        open: &Arc<Mutex<OpenGroup>>,
        condition: fn(&[Member]) -> bool,
    ) -> Option<Vec<Member>> {
        let mut groups = self.0.lock();
        let mut group = open.lock();
        debug_assert!(!group.members.is_empty(), "a group is closed once");
        if !condition(&group.members) {
            return None;
        }
        let closed = Arc::downgrade(open);
        for partition in &group.partitions {
            let key = (*partition, group.key.access.is_conditional());
            if groups.get(&key).is_some_and(|latest| latest.ptr_eq(&closed)) {
                groups.remove(&key);
            }
        }
        Some(std::mem::take(&mut group.members))
    }
}

fn have_all_left(members: &[Member]) -> bool {
    members.iter().all(|member| member.reply.is_closed())
}

impl Paxos {
    /// Returns whether a transaction has to wait for others, and can share their rounds.
    pub(super) fn should_group<U>(
        &self,
        context: &RequestContext,
        TransactionRequest { selection, access, .. }: &TransactionRequest<U>,
    ) -> bool {
        *access == TransactionAccess::ReadWrite
            && selection.lock_keys().any(|key| self.queue.is_locked(key))
            && !selection.has_queries()
            && selection.lock_keys().count() <= PARTITIONS_MAX
            && self.can_group(context, selection)
    }

    /// Returns whether an update of `selection` may be evaluated together with others.
    pub(super) fn can_group(&self, context: &RequestContext, selection: &ReadSelection) -> bool {
        if context.is_expensive() || context.trace.is_some() || selection.reads_first_row() {
            return false;
        }
        let state = self.metadata.state();
        let mut partitions = selection.partitions().zip(selection.table_partitions());
        partitions.all(|((keyspace, _), (table, _))| {
            // A sole replica does not report the timestamps that it has written without Paxos.
            let placement = self.locator.placement(&state, keyspace);
            state.schema.table_by_id(table).is_some()
                && placement.is_ok_and(|placement| !placement.has_or_had_one_replica())
        })
    }

    /// Runs `request` as a member of a group. `proposer` holds its deadline, and builds its errors.
    pub(super) async fn run_in_group<U: Update>(
        self: &Arc<Self>,
        proposer: &Proposer,
        request: TransactionRequest<U>,
    ) -> Reply<U, U::Output> {
        let TransactionRequest { update, selection, params, access } = request;
        let shared = Arc::new(Mutex::new((Some(update), Vec::new())));
        let update: Box<dyn Update<Output = usize>> = Box::new(SharedUpdate(shared.clone()));
        let request = TransactionRequest { update, selection, params, access };
        let (reply, mut receiver) = bounded(1);
        self.join_group(proposer, Member { request, context: proposer.context.clone(), reply });
        let runtime = &self.runtime;
        let reply = runtime.timeout(proposer.time_remaining(), receiver.recv()).await.flatten();
        let (update, mut outputs) = std::mem::take(&mut *shared.lock());
        match reply.zip(update) {
            Some((Reply::Completed((), completion), update)) => {
                let Completion { rows, output, is_applied, commit } = completion;
                let output = outputs.swap_remove(output);
                Reply::Completed(update, Completion { rows, output, is_applied, commit })
            }
            Some((Reply::Failed(failure), _)) => Reply::Failed(failure),
            Some((Reply::RunAlone(TransactionRequest { selection, .. }, turn), update)) => {
                Reply::RunAlone(TransactionRequest { update, selection, params, access }, turn)
            }
            None => {
                Reply::Failed(Failure { error: proposer.group_timeout(), may_be_applied: true })
            }
        }
    }

    /// Adds `member` to an open group, or opens one and starts its task.
    fn join_group(self: &Arc<Self>, proposer: &Proposer, member: Member) {
        let TransactionRequest { access, params, .. } = member.request;
        let key = GroupKey {
            access,
            partition: access.is_conditional().then(|| proposer.partition.clone()),
            consistency: params.consistency,
            now_seconds: params.now_seconds,
            epoch: self.metadata.epoch(),
        };
        let partitions: Vec<LockKey> = member.request.selection.lock_keys().collect();
        let Some(open) = self.open_groups.join(key, &partitions, member) else { return };
        let mut task: BoxFuture<'static, ()> = if access.is_conditional() {
            // The group's deadline is not known until it closes.
            let context = RequestContext {
                deadline: Duration::MAX,
                timeout: None,
                ..proposer.context.clone()
            };
            let partition = proposer.partition.clone();
            let transaction = Transaction::conditional(self, &context, partition, access);
            Box::pin(self.clone().run_conditional_group(open, transaction))
        } else {
            let timeout = proposer.context.timeout_or(self.coordinator.timeouts().write);
            Box::pin(self.clone().run_transaction_group(open, partitions, timeout))
        };
        // The first poll takes the group's place in the queue, before any later request can.
        if task.as_mut().now_or_never().is_none() {
            self.runtime.spawn("paxos group", task);
        }
    }

    /// Runs a group of conditional updates. It admits members until it has its turn and its lease.
    async fn run_conditional_group(
        self: Arc<Self>,
        open: Arc<Mutex<OpenGroup>>,
        mut transaction: Transaction,
    ) {
        let partition = [transaction.first().partition.lock_key()];
        let mut lock = pin!(self.queue.lock(&partition));
        let turn = loop {
            let timeout = self.coordinator.timeouts().write;
            if let Some(turn) = self.runtime.timeout(timeout, &mut lock).await {
                break turn;
            }
            // Groups must not pile up behind a holder whose connection has stalled.
            if self.open_groups.close_if(&open, have_all_left).is_some() {
                return;
            }
        };
        transaction.start_turn(turn);
        transaction.wait_for_leases().await;
        let members = self.open_groups.close(&open);
        if have_all_left(&members) {
            return;
        }
        let mut request = CombinedUpdate::new_request(&self, members);
        transaction.adopt_request(request.update.context(self.coordinator.timeouts().write));
        let result = transaction.run(&mut request).await;
        let group = request.update;
        match result {
            Ok(completion) => {
                self.metrics.grouped_updates.add(group.members.len() as u64 - 1);
                group.reply(completion.output, &completion.commit);
            }
            Err(failure) if may_concern_one_member(&failure.error) => {
                for member in group.members {
                    member.hand_back().recv().await;
                }
            }
            Err(failure) => {
                if failure.may_be_applied {
                    self.metrics.grouped_updates.add(group.members.len() as u64 - 1);
                }
                group.fail(&failure);
            }
        }
    }

    /// Runs a group of transactions, whose first member uses `partitions` and has this `timeout`.
    async fn run_transaction_group(
        self: Arc<Self>,
        open: Arc<Mutex<OpenGroup>>,
        partitions: Vec<LockKey>,
        timeout: Duration,
    ) {
        let turn = self.runtime.timeout(timeout, self.queue.lock(&partitions)).await;
        // The group queues again, for the partitions of all its members.
        drop(turn);
        let members = self.open_groups.close(&open);
        let mut request = CombinedUpdate::new_request(&self, members);
        let context = request.update.context(self.coordinator.timeouts().write);
        let result = match Transaction::start(&self, &context, &mut request).await {
            Ok(mut transaction) => transaction.run(&mut request).await,
            Err(error) => Err(error.into()),
        };
        let group = request.update;
        match result {
            Ok(completion) => {
                self.metrics.transactions.grouped.add(group.members.len() as u64 - 1);
                group.reply(completion.output, &completion.commit);
            }
            Err(mut failure) if failure.may_be_applied => {
                self.metrics.transactions.grouped.add(group.members.len() as u64 - 1);
                // The type `SIMPLE` would claim that every member has written.
                let kind = &mut *failure.error.kind;
                if let ErrorKind::WriteTimeout { write_type, contentions, .. } = kind {
                    *write_type = WriteType::Cas;
                    contentions.get_or_insert(0);
                }
                group.fail(&failure);
            }
            // The cause may concern only some members: a size, or the replicas of one partition.
            Err(_) => {
                for member in group.members {
                    member.hand_back();
                }
            }
        }
    }
}

/// Returns whether the group has proposed nothing, and its members may succeed by themselves.
fn may_concern_one_member(error: &Error) -> bool {
    use ErrorKind::{Invalid, Overloaded, ReadFailure, Server};
    matches!(*error.kind, Invalid | Overloaded | ReadFailure { .. } | Server)
}

impl Member {
    /// Asks the member to run by itself. The result is closed once it has done so, or has left.
    fn hand_back(self) -> Receiver<()> {
        let (running, finished) = bounded(1);
        let TransactionRequest { selection, params, access, .. } = self.request;
        let request = TransactionRequest { update: (), selection, params, access };
        send(&self.reply, Reply::RunAlone(request, running));
        finished
    }
}

fn send(member: &Sender<Reply<(), usize>>, reply: Reply<(), usize>) {
    // This fails only if the member has timed out, or its client has disconnected.
    let _ = member.try_send(reply);
}

/// The updates of a closed group as one: at least one, in arrival order.
struct CombinedUpdate {
    members: Vec<Member>,
    clock: Arc<dyn Clock>,
}

impl CombinedUpdate {
    fn new_request(paxos: &Paxos, members: Vec<Member>) -> TransactionRequest<Self> {
        let mut selection = ReadSelection::default();
        for member in &members {
            selection.include(&member.request.selection);
        }
        // The response waits longest for the client with the lowest timestamp.
        let client_timestamp =
            members.iter().filter_map(|member| member.request.params.client_timestamp).min();
        let TransactionRequest { params, access, .. } = members[0].request;
        debug_assert!(
            members.iter().all(|member| member.request.access == access
                && member.request.params.consistency == params.consistency
                && member.request.params.now_seconds == params.now_seconds),
            "a group runs with the parameters of each of its members"
        );
        let params = UpdateParams { client_timestamp, ..params };
        let update = CombinedUpdate { members, clock: paxos.clock.clone() };
        TransactionRequest { update, selection, params, access }
    }

    /// Returns a context with the latest deadline and the longest timeout of any member.
    fn context(&self, write_timeout: Duration) -> RequestContext {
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
    fn reply(self, results: <Self as Update>::Output, commit: &Result<LogPosition>) {
        debug_assert_eq!(results.len(), self.members.len(), "each member gets its own result");
        for (member, result) in self.members.into_iter().zip(results) {
            let reply = match result {
                None => continue,
                Some(Err(error)) => Reply::Failed(error.into()),
                Some(Ok(completion)) if commit.is_ok() || completion.is_applied => {
                    Reply::Completed((), Completion { commit: commit.clone(), ..completion })
                }
                Some(Ok(completion)) => Reply::Completed((), completion),
            };
            send(&member.reply, reply);
        }
    }

    fn fail(self, failure: &Failure) {
        for member in self.members {
            send(&member.reply, Reply::Failed(failure.clone()));
        }
    }
}

impl Update for CombinedUpdate {
    /// The result of each member, or `None` if its time was up.
    type Output = Vec<Option<Result<Completion<usize>>>>;

    fn timestamp_count(&self) -> i64 {
        self.members.len() as i64
    }

    fn reads_rows(&self) -> bool {
        self.members.iter().any(|member| member.request.update.reads_rows())
    }

    /// Evaluates each update against the result of its predecessors, with consecutive timestamps
    /// from `timestamp`. Returns a mutation of each partition, with the members' updates in order.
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
        let mut results = Vec::with_capacity(self.members.len());
        // The promises precede this moment, so a serial read that follows a member's timeout either
        // preempts the value or finds it.
        let now = self.clock.monotonic();
        for (Member { request, context, .. }, timestamp) in self.members.iter().zip(timestamp..) {
            if context.deadline <= now {
                results.push(None);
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
                    results.push(Some(Err(error)));
                    continue;
                }
            };
            bytes += rows.bytes() + mutations.iter().map(Vec::len).sum::<usize>();
            if bytes > GROUP_BYTES_MAX {
                return Err(too_large());
            }
            for mutation in &mutations {
                let mutation = MutationRef::parse(mutation).map_err(storage_error)?;
                for update in mutation.encoded_updates() {
                    let (table, update) = update.map_err(storage_error)?;
                    let value = values
                        .entry((table, mutation.key().to_key()))
                        .or_insert_with(|| mutation.header().to_vec());
                    value.extend_from_slice(update);
                }
                if has_reader {
                    current.apply(&mutation, request.params.now_seconds).map_err(storage_error)?;
                }
            }
            results.push(Some(Ok(Completion::new(rows, output, !mutations.is_empty()))));
        }
        Ok((values.into_values().collect(), results))
    }
}
