//! Reads a few rows of a column block, without converting the others.
//!
//! An *excerpt* is a row block that holds consecutive entries of one partition. To a cursor, it looks
//! like any other block in which a partition starts, continues or ends. Each step to an adjacent excerpt
//! makes them longer, so a slice assembles at most a few times the rows that it returns.

use std::ops::Range;
use std::sync::Arc;

use helenus_platform::codec::CodecError;

use super::block::{Block, BlockRef};
use super::format::column_block::ColumnBlock;
use super::format::composite::put_partition;
use super::format::partition_point;

/// The entries of the excerpt at which a read begins.
const FIRST_LEN: usize = 3;
const GROWTH_FACTOR: usize = 7;
/// The first excerpt decodes this many neighbors in its partition too, which the second would need.
const DECODED_NEIGHBORS: usize = FIRST_LEN * GROWTH_FACTOR;

/// How a cursor reaches a block.
#[derive(Clone, Copy)]
pub(super) enum Approach<'a> {
    /// It seeks this composite key.
    Seek(&'a [u8]),
    Forward,
    Backward,
}

/// A column block, and the part of it that a cursor is reading.
pub(crate) struct Excerpt {
    pub(super) block_ref: BlockRef,
    /// Keeps the streams that it has decoded.
    columns: ColumnBlock,
    partition: usize,
    entries: Range<usize>,
    /// The number of entries that the excerpt was meant to have.
    pub(super) target_len: usize,
    /// Whether any rows have been assembled.
    has_decoded: bool,
}

impl Excerpt {
    pub(super) fn new(block_ref: BlockRef, columns: ColumnBlock) -> Box<Excerpt> {
        Box::new(Excerpt {
            block_ref,
            columns,
            partition: 0,
            entries: 0..0,
            target_len: FIRST_LEN,
            has_decoded: false,
        })
    }

    /// Returns the [handle](super::SsTable::handle) of the block's file.
    pub(crate) fn table(&self) -> u64 {
        self.block_ref.table
    }

    /// Moves to where a cursor enters the block. Returns whether that differs from the present excerpt.
    pub(super) fn enter(
        &mut self,
        approach: Approach<'_>,
        scratch: &mut Vec<u8>,
    ) -> Result<bool, CodecError> {
        match approach {
            Approach::Seek(target) => return self.seek(target, scratch),
            Approach::Forward => {
                self.partition = 0;
                self.entries = 0..0;
            }
            Approach::Backward => {
                self.partition = self.columns.partition_count() - 1;
                self.entries = self.columns.entry_count()..self.columns.entry_count();
            }
        }
        self.step(matches!(approach, Approach::Forward))?;
        Ok(true)
    }

    /// Moves to the last entry at or before `target`, or else to the start of its partition. If the
    /// block lacks that partition, moves to the header of another.
    fn seek(&mut self, target: &[u8], composite: &mut Vec<u8>) -> Result<bool, CodecError> {
        let columns = &self.columns;
        let load_key = |partition, composite: &mut Vec<u8>| {
            composite.clear();
            put_partition(composite, columns.key(partition)?);
            Ok(composite.as_slice() <= target)
        };
        let partitions = 1..columns.partition_count();
        let partition = partition_point(partitions, |index| load_key(index, composite))? - 1;
        load_key(partition, composite)?;
        let all = columns.entries(partition);
        let Some(position) = target.strip_prefix(composite.as_slice()) else {
            self.partition = partition;
            self.entries = all.start..all.start;
            return Ok(true);
        };
        let later = all.end.min(all.start + 1)..all.end;
        let after = partition_point(later, |entry| Ok(columns.position(entry)? <= position))?;
        let start = after.saturating_sub(1).max(all.start);
        if self.partition == partition && self.entries.contains(&start) {
            return Ok(false);
        }
        self.partition = partition;
        self.target_len = FIRST_LEN;
        self.set_entries(start..start + FIRST_LEN)?;
        Ok(true)
    }

    /// Returns whether the partition has further entries in the block, in the given direction.
    pub(super) fn has_neighbor(&self, forward: bool) -> bool {
        let all = self.columns.entries(self.partition);
        if forward { self.entries.end < all.end } else { self.entries.start > all.start }
    }

    /// Moves to the adjacent entries of the partition.
    pub(super) fn step(&mut self, forward: bool) -> Result<(), CodecError> {
        self.target_len = self.target_len.saturating_mul(GROWTH_FACTOR);
        let Range { start, end } = self.entries;
        if forward {
            self.set_entries(end..end.saturating_add(self.target_len))
        } else {
            self.set_entries(start.saturating_sub(self.target_len)..start)
        }
    }

    /// Clips `entries` to the partition. As between blocks, no boundary may separate a marker from a
    /// row at the same position.
    fn set_entries(&mut self, entries: Range<usize>) -> Result<(), CodecError> {
        let columns = &self.columns;
        let all = columns.entries(self.partition);
        let divides_position = |entry: usize| -> Result<bool, CodecError> {
            let is_inside = all.start < entry && entry < all.end;
            Ok(is_inside && columns.position(entry - 1)? == columns.position(entry)?)
        };
        let start = entries.start.max(all.start);
        let end = entries.end.min(all.end);
        self.entries = start - usize::from(divides_position(start)?)
            ..end + usize::from(divides_position(end)?);
        Ok(())
    }

    /// Sets `out` to the separator before or after the excerpt, where it has a neighbor.
    pub(super) fn separator(&self, forward: bool, out: &mut Vec<u8>) -> Result<(), CodecError> {
        debug_assert!(self.has_neighbor(forward), "the index has the separators between blocks");
        let entry = if forward { self.entries.end } else { self.entries.start };
        out.clear();
        put_partition(out, self.columns.key(self.partition)?);
        out.extend_from_slice(self.columns.position(entry)?);
        Ok(())
    }

    /// Assembles the excerpt's rows.
    pub(super) fn assemble(&mut self) -> Result<Arc<Block>, CodecError> {
        let Range { start, end } = self.entries;
        if std::mem::replace(&mut self.has_decoded, true) {
            self.columns.widen_for(&(start..end));
        } else {
            let all = self.columns.entries(self.partition);
            let first = all.start.max(start.saturating_sub(DECODED_NEIGHBORS));
            self.columns.narrow(first..all.end.min(end + DECODED_NEIGHBORS));
        }
        Block::from_rows(self.columns.to_excerpt(self.partition, self.entries.clone())?)
    }
}
