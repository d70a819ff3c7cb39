//! A decoded run: up to 16 rows and markers of one partition, with their full positions.

use std::ops::Range;

use helenus_platform::codec::CodecError;
use smallvec::SmallVec;

use super::format::data_block::{DataBlock, Entry, EntryBody};
use super::format::data_builder::RUN_ENTRIES;
use crate::model::memory::prefetch_slice;
use crate::model::position::compare;
use crate::model::{Deletion, PositionRange, Slice, Unfiltered, UnfilteredRef};

/// Holds the positions of a typical run without growing.
const ARENA_BYTES_MIN: usize = 256;

/// The rows and markers of a run that fall within a position range.
#[derive(Default)]
pub(super) struct Run {
    /// One item is stored inline, so that a single-row read does not allocate.
    items: SmallVec<Item, 1>,
    /// Block content that the positions and rows refer to.
    block: Option<Slice>,
    /// Concatenated positions reconstructed from prefix compression. Reused across runs.
    arena: Vec<u8>,
    /// Reference-counted copy of `arena`, shared by the returned items.
    shared_arena: Option<Slice>,
    /// The most recently decoded position. Reused across runs.
    last_position: Vec<u8>,
}

struct Item {
    position: PositionRef,
    body: EntryBody,
}

/// Location of a full position.
enum PositionRef {
    InBlock(Range<usize>),
    InArena(Range<usize>),
}

/// State at the boundaries of the decoded range.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RunEdges {
    /// Range tombstone open just before the first item in the range.
    pub open_before: Deletion,
    /// Range tombstone open just after the last item in the range.
    pub open_after: Deletion,
    /// Whether the run has entries before the range.
    pub has_entries_before: bool,
    /// Whether the run has entries after the range.
    pub has_entries_after: bool,
}

impl Run {
    /// Decodes the run at `entries`, replacing the current items with those in `range`.
    pub(super) fn decode(
        &mut self,
        block: &DataBlock,
        entries: Range<usize>,
        range: &PositionRange,
    ) -> Result<RunEdges, CodecError> {
        self.items.clear();
        self.arena.clear();
        self.shared_arena = None;
        prefetch_slice(block.bytes(entries.clone()));
        self.arena.reserve(ARENA_BYTES_MIN);
        self.items.reserve(RUN_ENTRIES);
        let start = range.start.as_bytes();
        let end = range.end.as_bytes();
        let mut offset = entries.start;
        let mut edges = RunEdges::default();
        while offset < entries.end {
            let entry = block.entry(offset, entries.end)?;
            let suffix = block.bytes(entry.position_suffix.clone());
            let is_first = offset == entries.start;
            if entry.is_run_start != is_first || entry.shared_len > self.last_position.len() {
                return Err(CodecError {
                    offset,
                    expected: "invalid run start flag or shared prefix length",
                });
            }
            if is_first {
                (edges.open_before, edges.open_after) = (entry.open_deletion, entry.open_deletion);
            }
            offset = entry.next_offset;
            // Skip the copy for a run with a single entry, whose position is stored in full.
            if offset < entries.end || !is_first {
                self.last_position.truncate(entry.shared_len);
                self.last_position.extend_from_slice(suffix);
            }
            let position = if is_first { suffix } else { &self.last_position };
            let is_before_range = self.items.is_empty() && compare(position, start).is_lt();
            if !is_before_range && compare(position, end).is_ge() {
                edges.has_entries_after = true;
                break;
            }
            if let EntryBody::Marker { after, .. } = &entry.body {
                edges.open_after = *after;
            }
            if is_before_range {
                edges.open_before = edges.open_after;
                edges.has_entries_before = true;
                continue;
            }
            let position = if entry.shared_len == 0 {
                PositionRef::InBlock(entry.position_suffix)
            } else {
                let start = self.arena.len();
                self.arena.extend_from_slice(position);
                PositionRef::InArena(start..self.arena.len())
            };
            self.items.push(Item { position, body: entry.body });
        }
        self.retain_block(block);
        Ok(edges)
    }

    /// Like `decode`, for a run of one entry. Returns `false` and changes nothing unless the entry
    /// is a row that starts the run and has no open range tombstone.
    #[inline(always)]
    pub(super) fn decode_single_row(
        &mut self,
        block: &DataBlock,
        entry: Entry,
        range: &PositionRange,
    ) -> bool {
        let EntryBody::Row(_) = &entry.body else { return false };
        if !entry.is_run_start || !entry.open_deletion.is_none() {
            return false;
        }
        let in_range = range.contains(block.bytes(entry.position_suffix.clone()));
        let item = Item { position: PositionRef::InBlock(entry.position_suffix), body: entry.body };
        match self.items.as_mut_slice() {
            _ if !in_range => self.items.clear(),
            [previous] => *previous = item,
            _ => {
                self.items.clear();
                self.items.push(item);
            }
        }
        self.retain_block(block);
        true
    }

    /// Keeps the block alive while its items are in use.
    #[inline(always)]
    fn retain_block(&mut self, block: &DataBlock) {
        match &mut self.block {
            Some(content) => content.clone_from(block.content()),
            None => self.block = Some(block.content().clone()),
        }
    }

    /// Returns the number of items.
    pub(super) fn len(&self) -> usize {
        self.items.len()
    }

    /// Returns whether the item is a row.
    #[inline(always)]
    pub(super) fn is_row(&self, index: usize) -> bool {
        self.items.get(index).is_some_and(|item| matches!(item.body, EntryBody::Row(_)))
    }

    /// Borrows an item.
    #[inline(always)]
    pub(super) fn item_ref(&self, index: usize) -> Option<UnfilteredRef<'_>> {
        let item = self.items.get(index)?;
        let block = self.block.as_ref()?;
        let position = match &item.position {
            PositionRef::InBlock(range) => block.get(range.clone()),
            PositionRef::InArena(range) => self.arena.get(range.clone()),
        }?;
        Some(match &item.body {
            EntryBody::Row(row) => UnfilteredRef::Row { position, row: block.get(row.clone())? },
            EntryBody::Marker { before, after } => {
                UnfilteredRef::Marker { position, before: *before, after: *after }
            }
        })
    }

    /// Returns an item that shares the block's bytes.
    pub(super) fn item(&mut self, index: usize) -> Option<Unfiltered> {
        let item = self.items.get(index)?;
        let block = self.block.as_ref()?;
        let position = match &item.position {
            PositionRef::InBlock(range) => block.subslice(range.clone()),
            PositionRef::InArena(range) => self
                .shared_arena
                .get_or_insert_with(|| Slice::copy(&self.arena))
                .subslice(range.clone()),
        };
        Some(match &item.body {
            EntryBody::Row(row) => Unfiltered::Row { position, row: block.subslice(row.clone()) },
            EntryBody::Marker { before, after } => {
                Unfiltered::Marker { position, before: *before, after: *after }
            }
        })
    }
}
