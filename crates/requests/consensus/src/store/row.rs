//! Encodes and decodes the stored row of a partition, which docs/format/paxos.md specifies.

use helenus_platform::codec::{Put, Reader};
use helenus_replica::ReplicaError;
use helenus_replica::paxos_table::{self, Ballot, Column, TABLE};
use helenus_storage::model::{
    Entry, KeyspaceId, MutationRef, PartitionKey, PositionRange, RowRef, Slice, TableId, position,
};
use helenus_storage::{Flow, Sink};

use super::Result;
use crate::message::{AcceptorState, Proposal};

/// An accepted value that is further ahead of the clock is stored with the time of its acceptance.
const UNRECORDED_LEAD_MAX_MICROS: i64 = 1_000_000;

/// The replicas among which a vote counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scope {
    /// All of them.
    #[default]
    Global = 0,
    /// Those in this node's data center.
    Local = 1,
    /// Those in another data center. This node votes only while the keyspace changes its strategy.
    Remote = 2,
}

impl Scope {
    pub(super) fn read(reader: &mut Reader<'_>) -> helenus_storage::Result<Scope> {
        let scope = [Scope::Global, Scope::Local, Scope::Remote].get(usize::from(reader.u8()?));
        Ok(*scope.ok_or_else(|| reader.error("Paxos scope"))?)
    }
}

/// The stored state of one partition.
#[derive(Debug, Default)]
pub struct StoredPartition {
    pub(super) state: AcceptorState,
    promise_scope: Scope,
    proposal_scope: Scope,
    /// This node's time when it accepted, in microseconds since the Unix epoch, if the value's first
    /// ballot was over a second ahead of that.
    pub accepted_early_at: Option<i64>,
}

impl StoredPartition {
    pub(super) fn decode(row: &[u8]) -> Result<StoredPartition> {
        let mut stored = StoredPartition::default();
        for_each_cell(row, |_, column, ballot, value| {
            let reader = &mut Reader::new(value);
            match column {
                Column::Promised => {
                    (stored.state.promised, stored.promise_scope) = (ballot, Scope::read(reader)?);
                }
                Column::Accepted => {
                    stored.proposal_scope = Scope::read(reader)?;
                    let proposal = Proposal::decode(reader)?;
                    stored.state.accepted = Some((ballot, proposal));
                    if !reader.is_empty() {
                        stored.accepted_early_at = Some(reader.i64_le()?);
                    }
                }
                Column::Committed => stored.state.committed = ballot,
                _ => {}
            }
            Ok(())
        })?;
        Ok(stored)
    }

    /// Returns the last value that this node has accepted.
    pub fn proposal(&self) -> Option<&Proposal> {
        self.state.accepted.as_ref().map(|(_, proposal)| proposal)
    }

    /// Returns the ballot that a Paxos repair must reach before this state is purged.
    pub fn highest_ballot(&self) -> Ballot {
        self.state.highest()
    }

    /// Returns whether a Paxos repair up to `bound` must run a round for this partition and, if so,
    /// in which scope.
    ///
    /// If every replica takes part, a committed value needs none: each replica that accepted it
    /// either has applied it or runs the round. Otherwise `verify_commit` must be set.
    pub fn unresolved_round(
        &self,
        bound: Ballot,
        verify_commit: impl FnOnce() -> bool,
    ) -> Option<Scope> {
        let AcceptorState { promised, accepted, committed } = &self.state;
        if let Some((ballot, proposal)) = accepted
            && !proposal.mutation.is_empty()
            && proposal.origin <= bound
            && (committed < ballot || verify_commit())
        {
            return Some(self.proposal_scope);
        }
        // Another replica may have accepted a proposal with the promised ballot.
        let is_open = *promised > self.state.accepted_ballot().max(*committed);
        (is_open && *promised <= bound).then_some(self.promise_scope)
    }
}

/// Returns the Paxos state that a mutation from the commit log stores, if it stores any.
///
/// # Errors
///
/// Fails if the mutation is malformed.
pub fn logged_state(mutation: &MutationRef<'_>) -> Result<Option<StoredPartition>> {
    for update in mutation.tables() {
        let update = update.map_err(ReplicaError::Read)?;
        if update.table() == TABLE
            && let Some(row) = update.rows().next()
        {
            let (_, row) = row.map_err(ReplicaError::Read)?;
            return StoredPartition::decode(row.bytes()).map(Some);
        }
    }
    Ok(None)
}

pub(super) fn for_each_cell(
    row: &[u8],
    mut visit: impl FnMut(KeyspaceId, Column, Ballot, &[u8]) -> helenus_storage::Result<()>,
) -> Result<()> {
    let mut run = || {
        for entry in RowRef::parse(row)?.entries() {
            if let Entry::Cell(cell) = entry?
                && let Some((keyspace, column)) = Column::from_id(cell.column)
            {
                visit(keyspace, column, Ballot(cell.timestamp), cell.value)?;
            }
        }
        Ok(())
    };
    run().map_err(ReplicaError::Read)
}

/// Passes each row to a closure, and stops between partitions once that has returned `false`.
pub(super) struct RowVisitor<F> {
    pub(super) visit: F,
    pub(super) key: Option<PartitionKey>,
    pub(super) result: Result<bool>,
}

impl<F: FnMut(&PartitionKey, TableId, &[u8]) -> Result<bool>> Sink for RowVisitor<F> {
    fn partition(&mut self, key: &PartitionKey, _: Option<RowRef<'_>>) -> Flow {
        self.key = Some(key.clone());
        Flow::Continue
    }

    fn row(&mut self, position: &[u8], row: RowRef<'_>) -> Flow {
        if let (Some(key), Some(table), Ok(wants_more)) =
            (&self.key, paxos_table::table_at(position), &self.result)
        {
            let wants_more = *wants_more;
            self.result = (self.visit)(key, table, row.bytes()).map(|more| more && wants_more);
        }
        Flow::Continue
    }

    fn end_partition(&mut self) -> Flow {
        if matches!(self.result, Ok(true)) { Flow::Continue } else { Flow::Stop }
    }
}

/// Returns the range of the row for `table`. Its bounds share one allocation.
pub(super) fn row_range(table: TableId) -> PositionRange {
    let [a, b, c, d, e, _] = paxos_table::row_position(table);
    let bounds = Slice::copy(&[a, b, c, d, e, position::BEFORE, a, b, c, d, e, position::AFTER]);
    PositionRange { start: bounds.subslice(0..6), end: bounds.into_subslice(6..12) }
}

pub(super) fn encode_accepted(scope: Scope, proposal: &Proposal, now_micros: i64) -> Vec<u8> {
    let mut value = Vec::with_capacity(proposal.mutation.len() + 64);
    value.push(scope as u8);
    proposal.encode(&mut value);
    if proposal.origin.0.saturating_sub(now_micros) > UNRECORDED_LEAD_MAX_MICROS {
        value.put_i64_le(now_micros);
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::{History, Role};

    #[test]
    fn row_range_is_that_of_the_prefix() {
        let [prefix @ .., _] = paxos_table::row_position(TableId(7));
        assert_eq!(row_range(TableId(7)), PositionRange::for_prefix(&prefix));
    }

    #[test]
    fn accepted_value_is_pinned() {
        let history = History::starting_after(Ballot(3));
        let mutation = "m".into();
        let proposal =
            Proposal { origin: Ballot(9), write_epoch: 2, history, mutation, role: Role::Single };
        let encoded = b"\x09\0\0\0\0\0\0\0\x02\x03\0\0\0\0\0\0\0\0\x01m";
        for (scope, byte) in [(Scope::Global, 0), (Scope::Local, 1), (Scope::Remote, 2)] {
            assert_eq!(encode_accepted(scope, &proposal, 0), [&[byte], &encoded[..]].concat());
        }
        let early = [&[0], &encoded[..], &(-2_000_000_i64).to_le_bytes()].concat();
        assert_eq!(encode_accepted(Scope::Global, &proposal, -2_000_000), early);
    }
}
