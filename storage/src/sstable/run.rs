//! A decoded run: up to 16 rows and markers of one partition, with their full positions.

use std::ops::Range;

use helenus_platform::codec::CodecError;
use smallvec::SmallVec;

use super::format::data_block::{DataBlock, Entry, EntryBody};
use crate::model::{Deletion, PositionRange, Slice, Unfiltered, UnfilteredRef};

/// The rows and markers of a run that fall within a position range.
#[derive(Default)]
pub(super) struct Run {
    /// One item is stored inline, so that a single-row read does not allocate.
    items: SmallVec<[Item; 1]>,
    /// Block content that the positions and rows refer to.
    block: Option<Slice>,
    /// Concatenated positions reconstructed from prefix compression. Reused across runs.
    arena: Vec<u8>,
    /// Reference-counted copy of `arena`, shared by the returned items.
    shared_arena: Option<Slice>,
    /// The most recently decoded position. Reused across runs.
    current: Vec<u8>,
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
    pub below: Deletion,
    /// Range tombstone open just after the last item in the range.
    pub above: Deletion,
    /// Whether the run has entries before the range.
    pub has_entries_below: bool,
    /// Whether the run has entries after the range.
    pub has_entries_above: bool,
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
        let mut at = entries.start;
        let mut edges = RunEdges::default();
        while at < entries.end {
            let entry = block.entry(at, entries.end)?;
            let rest = block.bytes(entry.rest.clone());
            let is_first = at == entries.start;
            if entry.run_start != is_first || entry.shared > self.current.len() {
                return Err(CodecError { offset: at, expected: "entry of a run" });
            }
            if is_first {
                (edges.below, edges.above) = (entry.open, entry.open);
            }
            at = entry.next;
            // Skip the copy for a run with a single entry, whose position is stored in full.
            if at < entries.end || !is_first {
                self.current.truncate(entry.shared);
                self.current.extend_from_slice(rest);
            }
            let position = if is_first { rest } else { &self.current };
            let below = position < range.start.as_bytes();
            if !below && position >= range.end.as_bytes() {
                edges.has_entries_above = true;
                break;
            }
            if let EntryBody::Marker { after, .. } = &entry.body {
                edges.above = *after;
            }
            if below {
                edges.below = edges.above;
                edges.has_entries_below = true;
                continue;
            }
            let position = if entry.shared == 0 {
                PositionRef::InBlock(entry.rest)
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
    pub(super) fn decode_single_row(
        &mut self,
        block: &DataBlock,
        entry: Entry,
        range: &PositionRange,
    ) -> bool {
        let EntryBody::Row(_) = &entry.body else { return false };
        if !entry.run_start || !entry.open.is_none() {
            return false;
        }
        let in_range = range.contains(block.bytes(entry.rest.clone()));
        let item = Item { position: PositionRef::InBlock(entry.rest), body: entry.body };
        self.items.clear();
        if in_range {
            self.items.push(item);
        }
        self.retain_block(block);
        true
    }

    /// Keeps the block alive while its items are in use.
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
    #[inline]
    pub(super) fn is_row(&self, index: usize) -> bool {
        self.items.get(index).is_some_and(|item| matches!(item.body, EntryBody::Row(_)))
    }

    /// Borrows an item.
    #[inline]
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
            PositionRef::InBlock(range) => block.sub(range.clone()),
            PositionRef::InArena(range) => {
                self.shared_arena.get_or_insert_with(|| Slice::copy(&self.arena)).sub(range.clone())
            }
        };
        Some(match &item.body {
            EntryBody::Row(row) => Unfiltered::Row { position, row: block.sub(row.clone()) },
            EntryBody::Marker { before, after } => {
                Unfiltered::Marker { position, before: *before, after: *after }
            }
        })
    }
}
