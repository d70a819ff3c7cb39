//! Grouped transactions: those that queue for the same partitions become one transaction.
//!
//! A transaction that has to wait joins an open group with which it shares a partition, or opens
//! one. A group closes when the turn of its first member comes, and is then evaluated like the
//! [conditional updates](crate::group) of one partition.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cql_lite::wire::{Consistency, ErrorKind, WriteType};
use helenus_coordinator::{LockKey, Update, UpdateOutcome};
use helenus_request::context::RequestContext;
use helenus_request::error::Error;
use parking_lot::Mutex;

use crate::Paxos;
use crate::group::{ConditionalUpdate, Group, MEMBERS_MAX, Member, Reply};
use crate::proposer::{Proposer, TransactionKind};
use crate::transaction::{
    CONCURRENT_ROUNDS_MAX, Completion, Failure, TransactionAccess, TransactionResult,
};

/// The rounds of all partitions of a group run at once.
const PARTITIONS_MAX: usize = CONCURRENT_ROUNDS_MAX;

/// What the members of a group have in common.
#[derive(Clone, Copy, PartialEq)]
struct GroupKey {
    consistency: Consistency,
    now_seconds: i64,
    epoch: u64,
}

struct WaitingGroup<U: Update> {
    key: GroupKey,
    members: Vec<Member<U>>,
    partitions: BTreeSet<LockKey>,
}

/// A group, until it is closed.
type OpenGroup<U> = Mutex<Option<WaitingGroup<U>>>;

/// The latest [`OpenGroup`] that uses each partition. Uncontended transactions never lock this.
#[derive(Default)]
pub(super) struct OpenGroups(Mutex<BTreeMap<LockKey, Arc<dyn Any + Send + Sync>>>);

impl<U: Update> WaitingGroup<U> {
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
        let group = slot.get_or_insert_with(|| WaitingGroup {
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

impl Paxos {
    /// Returns whether `request` has to wait for other transactions, and can share their rounds.
    pub(super) fn should_group<U>(
        &self,
        context: &RequestContext,
        request: &ConditionalUpdate<U>,
    ) -> bool {
        let selection = &request.selection;
        if !selection.lock_keys().any(|key| self.queue.is_locked(key)) {
            return false;
        }
        if selection.has_queries() || selection.lock_keys().count() > PARTITIONS_MAX {
            return false;
        }
        // A restore to a moment recognizes the data of a transaction by its one timestamp.
        if self.coordinator.replica.engine().is_archiving() {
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
        let timeout = context.timeout_or(self.coordinator.timeouts.write);
        let context = context.with_deadline(self.coordinator.clock.monotonic() + timeout);
        let partitions: Vec<LockKey> = request.selection.lock_keys().collect();
        let consistency = request.params.consistency;
        let now_seconds = request.params.now_seconds;
        let key = GroupKey { consistency, now_seconds, epoch: self.coordinator.metadata.epoch() };
        let first = request.selection.first();
        let first = first.ok_or_else(|| Error::server("a grouped transaction has no partition"))?;
        let (member, mut receiver) = Member::new(request, context.clone());
        if let Some(open) = self.open_transaction_groups.join(key, &partitions, member) {
            let paxos = self.clone();
            // The group outlives the client that opened it.
            let task = async move {
                let runtime = &paxos.coordinator.runtime;
                let turn = runtime.timeout(timeout, paxos.queue.lock(&partitions)).await;
                // The group queues again, for the partitions of all its members.
                drop(turn);
                let members = paxos.open_transaction_groups.close(&open);
                paxos.run_members(members).await;
            };
            self.coordinator.runtime.spawn("transaction group", Box::pin(task));
        }
        match self.coordinator.runtime.timeout(timeout, receiver.recv()).await.flatten() {
            Some(Reply::Decided(update, decision)) => Ok(decision.into_outcome(update)),
            Some(Reply::Failed(failure)) => Err(failure),
            Some(Reply::RunAlone(request, _)) => {
                self.run_alone(&context, request, TransactionAccess::ReadWrite).await
            }
            None => {
                let kind = TransactionKind::Write;
                let proposer = Proposer::new(self, &context, first, Consistency::Serial, kind);
                Err(Failure { error: proposer.group_timeout(), may_be_applied: true })
            }
        }
    }

    /// Runs the members as one transaction, and replies to each.
    async fn run_members<U: Update>(self: &Arc<Self>, members: Vec<Member<U>>) {
        if members.is_empty() {
            return;
        }
        let ConditionalUpdate { update: mut group, selection, params } =
            Group::combine(&self.coordinator, members);
        let context = group.context(self.coordinator.timeouts.write);
        let access = TransactionAccess::ReadWrite;
        let result = self.run_transaction(&context, &mut group, selection, params, access).await;
        let mut failure = match result {
            Ok(Completion { output, write, .. }) => {
                self.metrics.transactions.grouped.add(group.members.len() as u64 - 1);
                let commit = write.outcome().await.map(Option::unwrap_or_default);
                group.reply(
                    output,
                    &commit.map_err(|error| Failure { error, may_be_applied: true }),
                );
                return;
            }
            Err(failure) => failure,
        };
        // The type `SIMPLE` would claim that each member has written, whatever its condition.
        if let ErrorKind::WriteTimeout { write_type, contentions, .. } = &mut *failure.error.kind {
            *write_type = WriteType::Cas;
            contentions.get_or_insert(0);
        }
        for member in group.members {
            if failure.may_be_applied {
                member.fail(failure.clone());
            } else {
                // The cause may concern only some members: a size, or the replicas of one partition.
                drop(member.hand_back());
            }
        }
    }
}
