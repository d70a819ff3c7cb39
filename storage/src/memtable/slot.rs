//! The packed and wide representations of a memtable partition.

use std::sync::Arc;

use helenus_platform::codec::{Put, Reader};

use crate::error::{Error, Result};
use crate::memtable::row::{RowEntry, put_block};
use crate::memtable::summary::UpdateSummary;
use crate::model::tree::Tree;
use crate::model::{
    Deletion, LogPosition, PositionRange, RangeTombstones, RowRef, Slice, TableUpdateRef, memory,
    merge_rows,
};

/// Size above which a packed partition becomes wide, so that a large row is not copied on every
/// write.
const PACKED_BYTES_MAX: usize = 4096;

/// A validated update to one partition.
#[derive(Clone, Copy, Debug)]
pub(super) struct PartitionWrite<'a> {
    pub(super) key: &'a [u8],
    pub(super) update: &'a TableUpdateRef<'a>,
    pub(super) summary: &'a UpdateSummary<'a>,
    pub(super) position: LogPosition,
}

impl<'a> PartitionWrite<'a> {
    /// Iterates over the non-empty rows.
    fn rows(&self) -> impl Iterator<Item = Result<(&'a [u8], RowRef<'a>)>> + use<'a> {
        let is_non_empty = |row: &Result<(_, RowRef<'a>)>| match row {
            Ok((_, row)) => !row.is_empty(),
            Err(_) => true,
        };
        self.update.rows().filter(is_non_empty)
    }

    /// Returns the row if the update is a single row that fits in a packed partition.
    fn packable(&self) -> Option<(&'a [u8], RowRef<'a>)> {
        let fits = |(position, row): &(&[u8], RowRef<'_>)| {
            self.key.len() <= usize::from(u16::MAX)
                && position.len() + row.bytes().len() <= PACKED_BYTES_MAX
        };
        self.summary.single_row().filter(fits)
    }
}

/// A partition. Limited to two words, since a memtable can hold millions.
#[derive(Clone, Debug)]
pub(super) enum Slot {
    /// Exactly one row.
    Packed(PackedPartition),
    /// Any other content.
    Wide(Arc<WidePartition>),
}

const _: () = assert!(size_of::<Slot>() == 2 * size_of::<usize>());

impl Slot {
    /// Creates a partition from its first write.
    pub(super) fn create(write: &PartitionWrite<'_>, scratch: &mut Vec<u8>) -> Result<Slot> {
        if let Some((position, row)) = write.packable() {
            PackedPartition::begin(write.key, position, write.position, scratch);
            scratch.put_bytes(row.bytes());
            return Ok(Slot::Packed(PackedPartition(Arc::from(scratch.as_slice()))));
        }
        let mut wide = WidePartition::new(Slice::copy(write.key));
        wide.apply(write, scratch)?;
        Ok(Slot::Wide(Arc::new(wide)))
    }

    /// Merges a write into the partition.
    pub(super) fn apply(
        &mut self,
        write: &PartitionWrite<'_>,
        scratch: &mut Vec<u8>,
    ) -> Result<()> {
        if let Slot::Packed(packed) = self {
            if packed.0.len() <= PACKED_BYTES_MAX
                && let Some((position, row)) = write.packable()
                && position == packed.position()
            {
                let newest = packed.newest().max(write.position);
                PackedPartition::begin(write.key, position, newest, scratch);
                let existing = RowRef::parse(packed.row())?;
                merge_rows(&[existing, row], Deletion::NONE, scratch)?;
                put_block(&mut packed.0, scratch);
                return Ok(());
            }
            *self = Slot::Wide(Arc::new(WidePartition::unpack(packed, scratch)));
        }
        match self {
            Slot::Wide(wide) => Arc::make_mut(wide).apply(write, scratch),
            Slot::Packed(_) => Err(Error::corrupt("partition was not unpacked")),
        }
    }

    #[inline]
    pub(super) fn key(&self) -> &[u8] {
        match self {
            Slot::Packed(packed) => packed.key(),
            Slot::Wide(wide) => &wide.key,
        }
    }

    /// See [`memory::prefetch`].
    #[inline]
    pub(super) fn prefetch(&self) {
        match self {
            Slot::Packed(packed) => memory::prefetch(&packed.0),
            Slot::Wide(wide) => memory::prefetch(wide),
        }
    }

    /// Drops the partition efficiently even if it is large and not in the CPU cache.
    pub(super) fn free(self) {
        if let Slot::Wide(wide) = self
            && let Some(wide) = Arc::into_inner(wide)
        {
            wide.rows.free();
        }
    }

    /// Returns the heap usage, excluding the slot itself.
    pub(super) fn heap_bytes(&self) -> usize {
        match self {
            Slot::Packed(packed) => memory::arc_size(packed.0.len()),
            Slot::Wide(wide) => wide.heap_bytes(),
        }
    }
}

/// A single-row partition in one allocation:
///
/// ```text
/// u64 newest log position | u16 key length | u32 position length | key | position | row
/// ```
///
/// Integers are little-endian. Built only by [`PackedPartition::begin`], and never persisted.
#[derive(Clone, Debug)]
pub(super) struct PackedPartition(Arc<[u8]>);

const NEWEST_BYTES: usize = 8;
const HEAD_BYTES: usize = NEWEST_BYTES + 2 + 4;

impl PackedPartition {
    /// Writes everything before the row.
    fn begin(key: &[u8], position: &[u8], newest: LogPosition, block: &mut Vec<u8>) {
        block.clear();
        block.put_u64_le(newest.0);
        // `PartitionWrite::packable` checked the key length. A position is part of a mutation, so
        // it is far below 4 GiB.
        block.put_u16_le(key.len() as u16);
        block.put_u32_le(position.len() as u32);
        block.put_bytes(key);
        block.put_bytes(position);
    }

    /// Returns the offsets of the position and the row.
    #[inline]
    fn bounds(&self) -> (usize, usize) {
        let mut reader = Reader::new(self.0.get(NEWEST_BYTES..).unwrap_or_default());
        let key = reader.u16_le().unwrap_or_default();
        let position = reader.u32_le().unwrap_or_default();
        let position_at = HEAD_BYTES + usize::from(key);
        (position_at, position_at + position as usize)
    }

    pub(super) fn newest(&self) -> LogPosition {
        LogPosition(Reader::new(&self.0).u64_le().unwrap_or_default())
    }

    #[inline]
    pub(super) fn key(&self) -> &[u8] {
        self.0.get(HEAD_BYTES..self.bounds().0).unwrap_or_default()
    }

    pub(super) fn position(&self) -> &[u8] {
        let (position, row) = self.bounds();
        self.0.get(position..row).unwrap_or_default()
    }

    pub(super) fn row(&self) -> &[u8] {
        self.0.get(self.bounds().1..).unwrap_or_default()
    }

    /// Returns the key as a slice that shares the block.
    pub(super) fn key_slice(&self) -> Slice {
        Slice::from(self.0.clone()).into_sub(HEAD_BYTES..self.bounds().0)
    }

    /// Returns the position and row as slices that share the block.
    pub(super) fn into_slices(self) -> (Slice, Slice) {
        let (position, row) = self.bounds();
        let block = Slice::from(self.0);
        let end = block.len();
        (block.sub(position..row), block.into_sub(row..end))
    }
}

/// A partition with arbitrary content.
#[derive(Clone, Debug)]
pub(super) struct WidePartition {
    pub(super) key: Slice,
    pub(super) newest: LogPosition,
    pub(super) deletion: Deletion,
    pub(super) static_row: Option<RowEntry>,
    pub(super) rows: Tree<RowEntry>,
    pub(super) ranges: RangeTombstones,
    /// Heap bytes referenced by `rows` and `static_row`.
    row_heap: usize,
}

impl WidePartition {
    fn new(key: Slice) -> WidePartition {
        WidePartition {
            key,
            newest: LogPosition::START,
            deletion: Deletion::NONE,
            static_row: None,
            rows: Tree::default(),
            ranges: RangeTombstones::new(),
            row_heap: 0,
        }
    }

    fn unpack(packed: &PackedPartition, scratch: &mut Vec<u8>) -> WidePartition {
        let row = RowEntry::new(packed.position(), packed.row(), scratch);
        let mut wide = WidePartition::new(Slice::copy(packed.key()));
        wide.newest = packed.newest();
        wide.row_heap = row.heap_bytes();
        wide.rows.insert(row);
        wide
    }

    fn apply(&mut self, write: &PartitionWrite<'_>, scratch: &mut Vec<u8>) -> Result<()> {
        self.newest = self.newest.max(write.position);
        self.deletion = self.deletion.newer(write.update.partition_deletion());
        for range in write.update.range_tombstones() {
            let (start, end, deletion) = range?;
            self.ranges.add(&PositionRange::new(start.into(), end.into()), deletion);
        }
        if let Some(row) = write.update.static_row().filter(|_| write.summary.static_row) {
            let row = RowRef::parse(row)?;
            match &mut self.static_row {
                Some(existing) => {
                    self.row_heap -= existing.heap_bytes();
                    let added = existing.add(row, scratch);
                    self.row_heap += existing.heap_bytes();
                    added?;
                }
                None => {
                    let row = RowEntry::new(&[], row.bytes(), scratch);
                    self.row_heap += row.heap_bytes();
                    self.static_row = Some(row);
                }
            }
        }
        for row in write.rows() {
            let (position, row) = row?;
            self.add_row(position, row, scratch)?;
        }
        Ok(())
    }

    fn add_row(&mut self, position: &[u8], row: RowRef<'_>, scratch: &mut Vec<u8>) -> Result<()> {
        let mut added = Ok(());
        let (mut before, mut after) = (0, 0);
        self.rows.update(position, |existing| match existing {
            Some(existing) => {
                before = existing.heap_bytes();
                added = existing.add(row, scratch);
                after = existing.heap_bytes();
                None
            }
            None => {
                let row = RowEntry::new(position, row.bytes(), scratch);
                after = row.heap_bytes();
                Some(row)
            }
        });
        self.row_heap = self.row_heap + after - before;
        added
    }

    fn heap_bytes(&self) -> usize {
        memory::arc_size(size_of::<WidePartition>())
            + memory::arc_size(self.key.len())
            + self.rows.heap_bytes()
            + self.row_heap
            + self.ranges.heap_bytes()
    }
}
