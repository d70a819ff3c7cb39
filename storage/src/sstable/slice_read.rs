//! Forward and reverse iteration over one slice of a partition. Selects the runs to decode and
//! clips range tombstones to the slice bounds.

use helenus_platform::codec::CodecError;

use super::access::{BlockAccess, ReadStop};
use super::block_cursor::BlockCursor;
use super::cursor::CursorPartition;
use super::format::data_block::Runs;
use super::run::Run;
use crate::model::{Deletion, PositionRange, Unfiltered};

/// State of a slice read.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum SliceState {
    /// No run has been read.
    Start,
    /// A run has been read, and more may follow.
    Reading,
    /// The last run has been read.
    #[default]
    LastRun,
}

/// Reads one slice of a partition. It is idle by default.
#[derive(Default)]
pub(super) struct SliceReader {
    /// Not set for a single-row partition. Avoids a default range, whose reference count would be
    /// shared between threads.
    range: Option<PositionRange>,
    reversed: bool,
    state: SliceState,
    /// Whether the first item, and any range tombstone open at the slice's start, is yet to be
    /// returned.
    at_start: bool,
    /// Range tombstone open at the next item.
    open_deletion: Deletion,
    pub(super) run: Run,
    /// Number of items of `run` already returned.
    consumed: usize,
    /// Index of the partition in the current block, its runs, and the index of `run` among them.
    partition_index: usize,
    runs: Runs,
    run_index: usize,
    /// Whether the partition is entirely within the current block.
    is_complete: bool,
}

/// Result of advancing a slice.
pub(super) enum SliceStep {
    /// Return the row at this index.
    Row(usize),
    /// Return this marker.
    Marker(Unfiltered),
    /// Load another run.
    Load,
    /// The slice is exhausted.
    End,
}

/// Returns the marker that clips `deletion` at the start or at the end of `range`.
fn marker(range: &PositionRange, deletion: Deletion, is_start: bool) -> SliceStep {
    let (position, before, after) = if is_start {
        (&range.start, Deletion::NONE, deletion)
    } else {
        (&range.end, deletion, Deletion::NONE)
    };
    SliceStep::Marker(Unfiltered::Marker { position: position.clone(), before, after })
}

impl SliceReader {
    /// Starts a new slice, reusing the buffers.
    #[inline]
    pub(super) fn begin(
        &mut self,
        block_cursor: &BlockCursor,
        partition: &CursorPartition,
        range: &PositionRange,
        reversed: bool,
    ) {
        self.end();
        if !self.load_single_row(block_cursor, partition, range) && !range.is_empty() {
            match &mut self.range {
                Some(existing) => existing.clone_from(range),
                None => self.range = Some(range.clone()),
            }
            self.reversed = reversed;
            self.state = SliceState::Start;
            self.at_start = true;
        }
    }

    /// Ends the slice, discarding any remaining items.
    #[inline(always)]
    pub(super) fn end(&mut self) {
        self.state = SliceState::LastRun;
        self.at_start = false;
        self.open_deletion = Deletion::NONE;
        self.consumed = self.run.len();
    }

    /// Consumes the next item and returns its index if it is a row of the loaded run. Must be
    /// tried before `step`.
    #[inline(always)]
    pub(super) fn next_row(&mut self) -> Option<usize> {
        let last = self.run.len().checked_sub(self.consumed + 1)?;
        let index = if self.reversed { last } else { self.consumed };
        if self.at_start || !self.run.is_row(index) {
            return None;
        }
        self.consumed += 1;
        Some(index)
    }

    /// Returns the next item of the loaded run, or the action needed to continue.
    #[inline]
    pub(super) fn step(&mut self) -> SliceStep {
        let Some(range) = &self.range else {
            return SliceStep::End;
        };
        loop {
            if self.state == SliceState::Start {
                return SliceStep::Load;
            }
            let remaining = self.run.len() - self.consumed;
            if remaining == 0 && self.state == SliceState::Reading {
                return SliceStep::Load;
            }
            if self.at_start {
                self.at_start = false;
                // A marker exactly at the start bound becomes an open bound marker.
                if !self.reversed
                    && !self.run.is_row(self.consumed)
                    && let Some(Unfiltered::Marker { position, after, .. }) =
                        self.run.item(self.consumed).filter(|_| remaining > 0)
                    && position == range.start
                {
                    self.open_deletion = after;
                    self.consumed += 1;
                }
                if self.open_deletion.is_none() {
                    continue;
                }
                return marker(range, self.open_deletion, !self.reversed);
            }
            let index = if self.reversed { remaining.wrapping_sub(1) } else { self.consumed };
            if remaining > 0 && self.run.is_row(index) {
                self.consumed += 1;
                return SliceStep::Row(index);
            }
            let Some(item) = self.run.item(index).filter(|_| remaining > 0) else {
                let open_deletion = std::mem::take(&mut self.open_deletion);
                if open_deletion.is_none() {
                    return SliceStep::End;
                }
                return marker(range, open_deletion, self.reversed);
            };
            self.consumed += 1;
            if let Unfiltered::Marker { position, before, after } = &item {
                if self.reversed && *position == range.start {
                    // Folded into the marker that closes the slice.
                    continue;
                }
                self.open_deletion = if self.reversed { *before } else { *after };
            }
            return SliceStep::Marker(item);
        }
    }

    /// Returns whether the next step is known to be `End`.
    #[inline(always)]
    pub(super) fn is_at_end(&self) -> bool {
        self.state == SliceState::LastRun
            && self.consumed == self.run.len()
            && self.open_deletion.is_none()
    }

    /// Loads the first or next run. Has no effect if a block is missing.
    pub(super) fn load(
        &mut self,
        block_cursor: &mut BlockCursor,
        partition: &mut CursorPartition,
        access: &dyn BlockAccess,
    ) -> Result<(), ReadStop> {
        // Take the range to satisfy the borrow checker without cloning, which would touch reference
        // counts.
        let Some(range) = self.range.take() else {
            return Ok(());
        };
        let result = match self.state {
            SliceState::Start => self.load_first(block_cursor, partition, access, &range),
            _ => self.load_next(block_cursor, partition, access, &range),
        };
        self.range = Some(range);
        result
    }

    fn load_first(
        &mut self,
        block_cursor: &mut BlockCursor,
        partition: &mut CursorPartition,
        access: &dyn BlockAccess,
        range: &PositionRange,
    ) -> Result<(), ReadStop> {
        let start_bound = if self.reversed { &range.end } else { &range.start };
        self.is_complete = partition.entries_if_complete(block_cursor).is_some();
        if !self.is_complete {
            block_cursor.seek(access, partition.seek_key(start_bound))?;
        }
        self.enter_block(block_cursor, partition)?;
        if self.runs.count() == 0 {
            // The partition header is the last entry of its block.
            self.state = if self.reversed { SliceState::LastRun } else { SliceState::Reading };
            return Ok(());
        }
        let first = block_cursor.with_data(|data| data.find_run(&self.runs, start_bound))?;
        self.read_run(block_cursor, first, range)
    }

    /// Fast path for the common single-row partition. Returns `false` if it does not apply, which
    /// includes a malformed entry: `load` reports that.
    #[inline(always)]
    fn load_single_row(
        &mut self,
        block_cursor: &BlockCursor,
        partition: &CursorPartition,
        range: &PositionRange,
    ) -> bool {
        if let Some(entries) = partition.entries_if_complete(block_cursor)
            && let Some(current) = &block_cursor.current
            && let Ok(data) = current.data.data()
            && let Ok(entry) = data.entry(entries.start, entries.end)
            && entry.next_offset == entries.end
            && self.run.decode_single_row(data, entry, range)
        {
            self.consumed = 0;
            return true;
        }
        false
    }

    fn load_next(
        &mut self,
        block_cursor: &mut BlockCursor,
        partition: &mut CursorPartition,
        access: &dyn BlockAccess,
        range: &PositionRange,
    ) -> Result<(), ReadStop> {
        let next = if self.reversed {
            self.run_index.checked_sub(1)
        } else {
            Some(self.run_index + 1).filter(|next| *next < self.runs.count())
        };
        if let Some(next) = next {
            return self.read_run(block_cursor, next, range);
        }
        if !self.continues_in_next_block(block_cursor, partition, range)?
            || !block_cursor.step(access, !self.reversed)?
        {
            self.state = SliceState::LastRun;
            return Ok(());
        }
        self.enter_block(block_cursor, partition)?;
        let Some(last) = self.runs.count().checked_sub(1) else {
            self.state = SliceState::LastRun;
            return Ok(());
        };
        self.read_run(block_cursor, if self.reversed { last } else { 0 }, range)
    }

    /// Returns whether the next block in read order may contain part of the slice.
    fn continues_in_next_block(
        &self,
        block_cursor: &mut BlockCursor,
        partition: &mut CursorPartition,
        range: &PositionRange,
    ) -> Result<bool, ReadStop> {
        let continued = block_cursor.with_data(|data| {
            if self.reversed {
                Ok(self.partition_index == 0 && data.partition(0)?.is_continuation)
            } else {
                Ok(self.partition_index + 1 == data.partition_count() && data.continues())
            }
        })?;
        if !continued {
            return Ok(false);
        }
        if self.reversed {
            Ok(block_cursor.compare_current_separator(partition.seek_key(&range.start))?.is_gt())
        } else {
            Ok(block_cursor.compare_next_separator(partition.seek_key(&range.end))?.is_lt())
        }
    }

    /// Locates the partition in the current block.
    fn enter_block(
        &mut self,
        block_cursor: &BlockCursor,
        partition: &CursorPartition,
    ) -> Result<(), ReadStop> {
        (self.partition_index, self.runs) = block_cursor.with_data(|data| {
            let (index, body) = match partition.header_in_block(block_cursor) {
                Some(location) => location,
                None => {
                    let key = partition.key();
                    let missing =
                        CodecError { offset: 0, expected: "partition at the indexed position" };
                    let index = data.find(key.token, &key.key)?.ok_or(missing)?;
                    (index, data.partition(index)?.entries_start)
                }
            };
            Ok((index, data.runs(index, body)?))
        })?;
        Ok(())
    }

    fn read_run(
        &mut self,
        block_cursor: &BlockCursor,
        run: usize,
        range: &PositionRange,
    ) -> Result<(), ReadStop> {
        self.consumed = 0;
        let edges = block_cursor.with_data(|data| {
            let entries = data.run(&self.runs, run)?;
            self.run.decode(data, entries, range)
        });
        // End the slice on error, so that a retry cannot return a partially decoded run.
        let edges = edges.inspect_err(|_| self.end())?;
        self.run_index = run;
        if self.at_start {
            self.open_deletion = if self.reversed { edges.open_after } else { edges.open_before };
        }
        let reached_slice_end =
            if self.reversed { edges.has_entries_before } else { edges.has_entries_after };
        // A small partition has one run, so there is no need to look for another.
        let is_only_run = self.is_complete && self.runs.count() == 1;
        self.state = if reached_slice_end || is_only_run {
            SliceState::LastRun
        } else {
            SliceState::Reading
        };
        Ok(())
    }
}
