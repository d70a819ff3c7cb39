//! Grouped transactions: those that queue for the same partitions become one transaction.
//!
//! A transaction that has to wait joins an open group with which it shares a partition, or opens
//! one. A group closes when the turn of its first member comes, and is then evaluated like the
//! [conditional updates](super::group) of one partition.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cql_lite::wire::{Consistency, WriteType};
use futures_util::future::join_all;
use helenus_common::context::RequestContext;
use helenus_common::error::Result;
use helenus_platform::channel::{Sender, bounded};
use helenus_storage::model::LogPosition;
use parking_lot::Mutex;

use super::group::{ConditionalUpdate, Decisions, MEMBERS_MAX, apply_in_order};
use super::proposer::Decision;
use super::transaction::{
    CONCURRENT_ROUNDS_MAX, Completion, Failure, TransactionAccess, TransactionResult,
};
use crate::locks::LockKey;
use crate::requests::Coordinator;
use crate::selection::{ReadSelection, SelectedRows};
use crate::update::{Update, UpdateOutcome};
use crate::write::{WriteStart, indeterminate_error};

/// The rounds of all partitions of a group run at once.
const PARTITIONS_MAX: usize = CONCURRENT_ROUNDS_MAX;

struct Member<U: Update> {
    request: ConditionalUpdate<U>,
    /// The request, with the deadline that it got on arrival.
    context: RequestContext,
    outcome: Sender<TransactionResult<UpdateOutcome<U>>>,
}

/// What the members of a group have in common.
#[derive(Clone, Copy, PartialEq)]
struct GroupKey {
    consistency: Consistency,
    now_seconds: i64,
    epoch: u64,
}

struct Group<U: Update> {
    key: GroupKey,
    members: Vec<Member<U>>,
    partitions: BTreeSet<LockKey>,
}

/// A group, until it is closed.
type OpenGroup<U> = Mutex<Option<Group<U>>>;

/// The latest [`OpenGroup`] that uses each partition. Uncontended transactions never lock this.
#[derive(Default)]
pub(super) struct OpenGroups(Mutex<BTreeMap<LockKey, Arc<dyn Any + Send + Sync>>>);

impl<U: Update> Group<U> {
    fn admits(&self, key: GroupKey, partitions: &[LockKey]) -> bool {
        let added = partitions.iter().filter(|partition| !self.partitions.contains(partition));
        self.key == key
            && self.members.len() < MEMBERS_MAX
            && self.partitions.len() + added.count() <= PARTITIONS_MAX
    }
}

impl OpenGroups {
    /// Adds `member` to a group. Returns the group if it is a new one, which the caller must run.
    fn join<U: Update>(
        &self,
        key: GroupKey,
        partitions: &[LockKey],
        member: Member<U>,
    ) -> Option<Arc<OpenGroup<U>>> {
        let mut groups = self.0.lock();
        let mut existing = None;
        for partition in partitions {
            if let Some(open) = groups.get(partition)
                && let Ok(open) = open.clone().downcast::<OpenGroup<U>>()
                && open.lock().as_ref().is_some_and(|group| group.admits(key, partitions))
            {
                existing = Some(open);
                break;
            }
        }
        let is_new = existing.is_none();
        let open = existing.unwrap_or_default();
        let mut slot = open.lock();
        let group = slot.get_or_insert_with(|| Group {
            key,
            members: Vec::new(),
            partitions: BTreeSet::new(),
        });
        group.members.push(member);
        group.partitions.extend(partitions);
        drop(slot);
        for partition in partitions {
            groups.insert(*partition, open.clone());
        }
        is_new.then_some(open)
    }

    /// Returns the members of a group, which admits no more.
    fn close<U: Update>(&self, open: &Arc<OpenGroup<U>>) -> Vec<Member<U>> {
        let mut groups = self.0.lock();
        let Some(group) = open.lock().take() else {
            debug_assert!(false, "a group is closed once");
            return Vec::new();
        };
        for partition in &group.partitions {
            let latest = groups.get(partition).map(Arc::as_ptr);
            if latest.is_some_and(|latest| std::ptr::addr_eq(latest, Arc::as_ptr(open))) {
                groups.remove(partition);
            }
        }
        group.members
    }
}

/// The members of a closed group, in arrival order.
struct Members<U: Update>(Vec<Member<U>>);

impl<U: Update> Update for Members<U> {
    type Output = Decisions<U>;

    fn timestamp_count(&self) -> i64 {
        self.0.len() as i64
    }

    fn reads_rows(&self) -> bool {
        self.0.iter().any(|member| member.request.update.reads_rows())
    }

    fn apply(&self, rows: &SelectedRows, timestamp: i64) -> Result<(Vec<Vec<u8>>, Self::Output)> {
        let requests: Vec<_> = self.0.iter().map(|member| &member.request).collect();
        apply_in_order(&requests, rows, timestamp)
    }
}

impl Coordinator {
    /// Returns whether `request` has to wait for other transactions, and can share their rounds.
    pub(super) fn should_group<U>(
        &self,
        context: &RequestContext,
        request: &ConditionalUpdate<U>,
    ) -> bool {
        let selection = &request.selection;
        if !selection.lock_keys().any(|key| self.paxos.queue.is_locked(key)) {
            return false;
        }
        if selection.has_queries() || selection.lock_keys().count() > PARTITIONS_MAX {
            return false;
        }
        // A restore to a moment recognizes the data of a transaction by its one timestamp.
        if self.replica.engine().is_archiving() {
            return false;
        }
        let mut partitions = selection.partitions().zip(selection.table_partitions());
        partitions
            .all(|((keyspace, _), (table, _))| self.can_group(context, keyspace, table, selection))
    }

    /// Runs `request` as a member of a group.
    pub(super) async fn run_in_group<U: Update>(
        self: &Arc<Self>,
        context: &RequestContext,
        request: ConditionalUpdate<U>,
    ) -> TransactionResult<UpdateOutcome<U>> {
        let timeout = context.timeout_or(self.timeouts.write);
        let context = context.with_deadline(self.clock.monotonic() + timeout);
        let partitions: Vec<LockKey> = request.selection.lock_keys().collect();
        let consistency = request.params.consistency;
        let now_seconds = request.params.now_seconds;
        let key = GroupKey { consistency, now_seconds, epoch: self.metadata.epoch() };
        let (outcome, mut receiver) = bounded(1);
        let member = Member { request, context, outcome };
        if let Some(open) = self.paxos.open_transaction_groups.join(key, &partitions, member) {
            let coordinator = self.clone();
            // The group outlives the client that opened it.
            let task = async move {
                let Coordinator { paxos, runtime, .. } = &*coordinator;
                let turn = runtime.timeout(timeout, paxos.queue.lock(&partitions)).await;
                // The group queues again, for the partitions of all its members.
                drop(turn);
                let members = paxos.open_transaction_groups.close(&open);
                coordinator.run_members(members).await;
            };
            self.runtime.spawn("transaction group", Box::pin(task));
        }
        if let Some(result) = receiver.recv().await {
            return result;
        }
        let counts = self.initial_response_counts(&[], consistency);
        let error = indeterminate_error("the node is stopping", WriteType::Cas, counts);
        Err(Failure { error, may_be_applied: true })
    }

    /// Runs the members as one transaction, and sends each its outcome.
    async fn run_members<U: Update>(self: &Arc<Self>, members: Vec<Member<U>>) {
        let Some(first) = members.first() else { return };
        let context = first.context.clone();
        let params = first.request.params;
        let mut selection = ReadSelection::default();
        for member in &members {
            selection.include(&member.request.selection);
        }
        let mut group = Members(members);
        let access = TransactionAccess::ReadWrite;
        let result = self.run_transaction(&context, &mut group, selection, params, access).await;
        let Members(members) = group;
        let failure = match result {
            Ok(Completion { output, write, .. }) => match write.outcome().await {
                Ok(position) => {
                    self.paxos.metrics.transactions.grouped.add(members.len() as u64 - 1);
                    for (member, decision) in members.into_iter().zip(output) {
                        member.finish(decision, position.unwrap_or_default());
                    }
                    return;
                }
                Err(error) => Failure { error, may_be_applied: true },
            },
            Err(failure) => failure,
        };
        if failure.may_be_applied {
            for member in members {
                respond(&member.outcome, Err(failure.clone()));
            }
            return;
        }
        // The cause may concern only some members: a size, or the replicas of one partition.
        let mut runs = Vec::with_capacity(members.len());
        for Member { request, context, outcome } in members {
            runs.push(Box::pin(async move {
                respond(&outcome, self.run_alone(&context, request, access).await);
            }));
        }
        join_all(runs).await;
    }
}

impl<U: Update> Member<U> {
    fn finish(self, decision: Result<Decision<U>>, position: LogPosition) {
        let result = match decision {
            Ok(Decision { rows, output, .. }) => {
                let write = Ok(WriteStart::Local(position));
                Ok(UpdateOutcome { update: self.request.update, rows, output, write })
            }
            Err(error) => Err(error.into()),
        };
        respond(&self.outcome, result);
    }
}

fn respond<T>(member: &Sender<T>, outcome: T) {
    // This fails only if the client has disconnected.
    let _ = member.try_send(outcome);
}
