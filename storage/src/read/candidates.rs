//! The partitions and rows that a read visits instead of scanning.

use std::sync::Arc;

use helenus_platform::stretch;

use super::filter::{RowKey, RowList};
use crate::index::{IndexSearch, ReadAccess, Suspend};
use crate::model::{PartitionBound, PartitionKey, PositionRange, Slice};

/// The bytes of a key that cost one work unit in a search for the next candidate.
const KEY_BYTES_PER_UNIT: u64 = 256;

/// A superset of the rows that a read selects.
pub(super) enum Candidates {
    Index(IndexSearch),
    Listed(Arc<RowList>),
}

impl Candidates {
    /// Lists `rows`, which may be in any order.
    pub(super) fn listed(mut rows: Vec<RowKey>) -> Candidates {
        let compare = |a: &RowKey, b: &RowKey| {
            stretch::checkpoint(a.key_bytes());
            a.cmp(b)
        };
        rows.sort_unstable_by(compare);
        rows.dedup_by(|a, b| compare(a, b).is_eq());
        Candidates::Listed(Arc::new(RowList { rows, end: None }))
    }

    /// See [`IndexSearch::allow_guesses`].
    pub(super) fn allow_guesses(&mut self, may_guess: bool) {
        if let Candidates::Index(search) = self {
            search.allow_guesses(may_guess);
        }
    }

    /// Returns the first partition between two bounds that may have candidates.
    pub(super) fn next_partition(
        &mut self,
        start: &PartitionBound,
        end: &PartitionBound,
        access: &mut ReadAccess<'_>,
    ) -> Result<Option<PartitionKey>, Suspend> {
        let Some(target) = RowKey::after_bound(start) else { return Ok(None) };
        Ok(match self {
            Candidates::Index(search) => {
                search.seek(&target, end, access)?.map(|key| key.partition)
            }
            Candidates::Listed(list) => {
                let next = list.rows.get(list.rows.partition_point(|key| *key < target));
                let is_in_range = |key: &&PartitionKey| {
                    start.is_before((*key).as_ref()) && !end.is_before((*key).as_ref())
                };
                // The next page does not repeat the deletion and static row of the partition in
                // which the list ends, so it is visited even if none of its rows is listed.
                let last = list.end.as_ref().map(|end| &end.key).filter(is_in_range);
                next.map(|key| &key.partition).filter(is_in_range).or(last).cloned()
            }
        })
    }

    /// Returns the first part of `range`, in read order, that holds candidates. `partition` must
    /// come from [`Candidates::next_partition`].
    pub(super) fn next_slice(
        &mut self,
        partition: &PartitionKey,
        range: &PositionRange,
        reversed: bool,
        access: &mut ReadAccess<'_>,
    ) -> Result<Option<PositionRange>, Suspend> {
        // Every comparison with a candidate starts with the whole partition key.
        access.budget.spend((partition.key.len() + range.start.len()) as u64 / KEY_BYTES_PER_UNIT);
        let at =
            |position: &Slice| RowKey { partition: partition.clone(), position: position.clone() };
        let row = match self {
            Candidates::Index(search) if search.selects_rows() => {
                let end = PartitionBound::AfterKey(partition.clone());
                search.seek(&at(&range.start), &end, access)?
            }
            Candidates::Listed(list) if !list.has_whole_partition(partition) => {
                let bound = at(if reversed { &range.end } else { &range.start });
                let next = list.rows.partition_point(|key| *key < bound);
                next.checked_sub(usize::from(reversed)).and_then(|at| list.rows.get(at)).cloned()
            }
            _ => return Ok(Some(range.clone())),
        };
        let row = row.filter(|row| row.partition == *partition && range.contains(&row.position));
        Ok(row.map(|RowKey { position, .. }| {
            let end = [&position, &[0][..]].concat().into();
            PositionRange { start: position, end }
        }))
    }
}
