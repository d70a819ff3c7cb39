//! The hash by which replicas compare a row in a scan, whether they store it as a row or by columns.
//!
//! It is a sum of one term for each part of the row, so columns can be hashed one at a time. The parts
//! are the liveness, the deletions and the cells of the selected columns. Without a live liveness, the
//! other cells decide whether the row exists, so they count too, but without their values.
//!
//! If replicas agree on these parts, reconciling their versions cannot change what the read sees: a
//! part that is live on every replica is newer than each replica's deletions. Tombstones within their
//! grace period count too, so that a replica that lacks one is still repaired by the read.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use twox_hash::XxHash3_64;

use super::cell::Liveness;
use super::merge::{ReadScope, canonical_row};
use super::row::{Entry, RowRef};
use super::{ColumnId, Deletion};
use crate::error::Result;

/// Tell apart the parts that are not cells.
const DELETION: &[u8] = b"deletion";
const ORIGINAL_KEY: &[u8] = b"key";
/// No live part has this expiry.
const DEAD: i64 = i64::MIN;

/// Multiplies by a constant, and folds the two halves of the product.
#[inline(always)]
fn mix(state: u64, word: u64) -> u64 {
    let product = u128::from(state ^ word) * 0x9e37_79b9_7f4a_7c15;
    (product >> 64) as u64 ^ product as u64
}

#[inline(always)]
fn mix_bytes(state: u64, bytes: &[u8]) -> u64 {
    let word = match *bytes {
        [] => 0,
        [a] => u64::from(a),
        [a, b, c, d] => u32::from_le_bytes([a, b, c, d]).into(),
        [a, b, c, d, e, f, g, h] => u64::from_le_bytes([a, b, c, d, e, f, g, h]),
        _ => XxHash3_64::oneshot(bytes),
    };
    mix(mix(state, bytes.len() as u64), word)
}

/// Sums the hashes of the parts of one row. Its results are part of the internode protocol.
#[derive(Clone, Copy)]
pub(crate) struct RowHasher {
    /// The hash of the primary key.
    seed: u64,
    sum: u64,
}

impl RowHasher {
    #[inline]
    pub(crate) fn hash_key(key: &[u8]) -> u64 {
        mix_bytes(0x243f_6a88_85a3_08d3, key)
    }

    /// Starts the row at `position`, which is empty for the header of the partition.
    #[inline]
    pub(crate) fn new(key_hash: u64, position: &[u8]) -> RowHasher {
        RowHasher { seed: mix_bytes(key_hash, position), sum: 0 }
    }

    /// Adds a cell or, without a column, the liveness.
    #[inline(always)]
    pub(crate) fn add_live(
        &mut self,
        column: Option<ColumnId>,
        path: &[u8],
        timestamp: i64,
        expiry: i64,
        value: &[u8],
    ) {
        let mut state = mix(self.seed, column.map_or(u64::MAX, |column| column.0.into()));
        if !path.is_empty() {
            state = mix_bytes(state, path);
        }
        state = mix(mix(state, timestamp as u64), expiry as u64);
        self.sum = self.sum.wrapping_add(mix_bytes(state, value));
    }

    /// Adds a tombstone, or an expired cell or liveness.
    #[inline]
    pub(crate) fn add_dead(&mut self, column: Option<ColumnId>, path: &[u8], timestamp: i64) {
        self.add_live(column, path, timestamp, DEAD, &[]);
    }

    /// Adds the deletion of a collection or, without a column, of a row, a range or a partition.
    pub(crate) fn add_deletion(&mut self, column: Option<ColumnId>, deletion: Deletion) {
        self.add_live(column, &[], deletion.timestamp, DEAD, DELETION);
    }

    /// Returns the sum, which is zero for a row without parts.
    #[inline]
    pub(crate) fn finish(self) -> u64 {
        self.sum
    }
}

/// Returns the hash of a merged row in a read, under the deletion `covering`.
pub(crate) fn row_digest(
    key: &[u8],
    position: &[u8],
    row: RowRef<'_>,
    covering: Deletion,
    scope: ReadScope<'_>,
    scratch: &mut Vec<u8>,
) -> Result<u64> {
    scratch.clear();
    let ReadScope { time, columns, .. } = scope;
    if !canonical_row(row, covering, scope, time.counted_from, scratch)?.is_non_empty {
        return Ok(0);
    }
    let row = RowRef::parse(scratch)?;
    let mut hasher = RowHasher::new(RowHasher::hash_key(key), position);
    let is_inserted = row.liveness().is_some_and(|liveness| liveness.is_live(time.now));
    match row.liveness() {
        Some(Liveness { timestamp, expiry, .. }) if is_inserted => {
            hasher.add_live(None, &[], timestamp, expiry, &[]);
        }
        Some(expired) => hasher.add_dead(None, &[], expired.timestamp),
        None => {}
    }
    if !row.deletion().is_none() {
        hasher.add_deletion(None, row.deletion());
    }
    if let Some(key) = row.original_key() {
        hasher.add_live(None, ORIGINAL_KEY, 0, 0, key);
    }
    for entry in row.entries() {
        let entry = entry?;
        let column = Some(entry.column());
        if is_inserted && !columns.contains(entry.column()) {
            continue;
        }
        match entry {
            Entry::Cell(cell) if cell.is_live(time.now) => {
                let path = cell.original_path.or(cell.path).unwrap_or_default();
                hasher.add_live(column, path, cell.timestamp, cell.expiry(), cell.value);
            }
            Entry::Cell(cell) => {
                hasher.add_dead(column, cell.path.unwrap_or_default(), cell.timestamp)
            }
            Entry::ColumnDeletion(_, deletion) => hasher.add_deletion(column, deletion),
        }
    }
    Ok(hasher.finish())
}
