//! Reading the records of earlier runs. Segments are independent and can be replayed in parallel,
//! each sequentially.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::sync::Arc;

use super::chain::{ChainEntry, RECORD_COUNT_MISMATCH, find_header, read_entry, read_segment};
use super::format::{LogRecord, decrypt_group};
use super::options::LogOptions;
use super::recovery::RetainedSegment;
use super::retention::{DirtyIntervals, SealedSegments, mark_dirty};
use super::segment::Segment;
use crate::error::{Error, ErrorLocation, Result};
use crate::model::LogPosition;

/// The segments left in the log by earlier runs.
pub struct Replay {
    /// The segments, oldest first. They may be read in any order. A segment stays in the log until
    /// some run reads it completely.
    pub segments: Vec<ReplaySegment>,
    /// The corruption skipped while opening the log. Reading may find more.
    pub skipped: Vec<Error>,
}

/// One segment of an earlier run.
pub struct ReplaySegment {
    segment: Arc<Segment>,
    end: u64,
    skip_corrupt: bool,
    sealed_segments: Arc<SealedSegments>,
}

impl ReplaySegment {
    pub(super) fn register(
        retained: RetainedSegment,
        options: &LogOptions,
        sealed_segments: &Arc<SealedSegments>,
    ) -> ReplaySegment {
        let RetainedSegment { segment, end } = retained;
        sealed_segments.push(&segment, end, None);
        let sealed_segments = sealed_segments.clone();
        ReplaySegment { segment, end, skip_corrupt: options.skip_corrupt, sealed_segments }
    }

    /// Returns the segment's base position.
    #[must_use]
    pub fn base(&self) -> LogPosition {
        LogPosition(self.segment.base())
    }

    /// Returns the number of log bytes in the segment.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.end - self.segment.base()
    }

    /// Reads the segment into the buffer `contents`. Records are validated lazily during iteration.
    pub fn read(self, mut contents: Vec<u8>) -> Result<Records> {
        read_segment(&self.segment, &mut contents)?;
        let offset = self.segment.header.size();
        Ok(Records {
            source: self,
            contents,
            offset,
            group_end: offset,
            group_remaining: 0,
            dirty: DirtyIntervals::new(),
            skipped: Vec::new(),
            is_done: false,
        })
    }
}

/// An iterator over the records of one segment.
///
/// Iteration ends after the first error, unless the log was opened to skip corruption. In that case
/// errors are collected in [`Records::skipped`] instead.
pub struct Records {
    source: ReplaySegment,
    /// The segment buffer, which may be reused afterwards.
    pub(crate) contents: Vec<u8>,
    /// Offset of the next record or group header.
    offset: usize,
    group_end: usize,
    group_remaining: u32,
    dirty: DirtyIntervals,
    /// The corruption skipped so far.
    pub skipped: Vec<Error>,
    is_done: bool,
}

impl Records {
    /// Returns the log position before which all records have been yielded.
    pub(crate) fn position(&self) -> LogPosition {
        LogPosition(self.log_position(self.offset))
    }

    /// Calls `visit` with the next record. If `visit` returns an error without a file location, the
    /// record's location is added.
    pub fn next_with<T>(
        &mut self,
        mut visit: impl FnMut(LogRecord<'_>) -> Result<T>,
    ) -> Option<Result<T>> {
        while !self.is_done {
            let result = if self.offset < self.group_end {
                self.next_record(&mut visit)
            } else if self.group_remaining > 0 {
                self.group_remaining = 0;
                self.handle_corruption(RECORD_COUNT_MISMATCH).map(|()| None)
            } else {
                self.next_group().map(|()| None)
            };
            match result {
                Ok(Some(record)) => return Some(Ok(record)),
                Ok(None) => {}
                Err(error) => return Some(Err(error)),
            }
        }
        None
    }

    fn log_position(&self, offset: usize) -> u64 {
        self.source.segment.base() + offset as u64
    }

    /// Marks the segment as fully replayed, which makes it eligible for recycling.
    fn finish(&mut self) {
        debug_assert_eq!(
            self.group_remaining, 0,
            "a segment is recyclable only after its last record"
        );
        self.is_done = true;
        let dirty = std::mem::take(&mut self.dirty);
        let ReplaySegment { segment, sealed_segments, .. } = &self.source;
        sealed_segments.mark_replayed(segment.base(), dirty, !self.skipped.is_empty());
    }

    /// Advances to the next group, or finishes.
    fn next_group(&mut self) -> Result<()> {
        if self.log_position(self.offset) >= self.source.end {
            self.finish();
            return Ok(());
        }
        let segment = self.source.segment.clone();
        match read_entry(&segment.header, segment.salt, &self.contents, self.offset) {
            ChainEntry::Group { header, end } => {
                let group = self.contents.get_mut(self.offset..end).unwrap_or_default();
                match decrypt_group(segment.cipher.as_ref(), self.offset as u64, group) {
                    Ok(records_start) => {
                        self.offset += records_start;
                        self.group_remaining = header.records;
                    }
                    Err(reason) => {
                        self.handle_corruption(reason)?;
                        self.offset = end;
                    }
                }
                self.group_end = end;
            }
            ChainEntry::Seal { .. } => self.finish(),
            ChainEntry::Invalid(reason) => {
                self.handle_corruption(reason)?;
                match find_header(&segment.header, segment.salt, &self.contents, self.offset + 1) {
                    Some((group_offset, _)) => {
                        self.offset = group_offset;
                        self.group_end = group_offset;
                    }
                    None => self.finish(),
                }
            }
        }
        Ok(())
    }

    /// Records corruption at the current offset if skipping is enabled, and fails otherwise.
    fn handle_corruption(&mut self, reason: &'static str) -> Result<()> {
        let error = self.source.segment.corruption_error(reason, self.log_position(self.offset));
        if self.source.skip_corrupt {
            self.skipped.push(error);
            return Ok(());
        }
        self.is_done = true;
        Err(error)
    }

    fn next_record<T>(
        &mut self,
        visit: &mut impl FnMut(LogRecord<'_>) -> Result<T>,
    ) -> Result<Option<T>> {
        let start = self.log_position(self.offset);
        let group = self.contents.get(self.offset..self.group_end).unwrap_or_default();
        let decoded = match LogRecord::decode(group, self.source.segment.salt, start) {
            Ok(_) if self.group_remaining == 0 => Err(RECORD_COUNT_MISMATCH),
            decoded => decoded,
        };
        let record = match decoded {
            Ok(record) => record,
            Err(reason) => {
                self.handle_corruption(reason)?;
                // The record's length cannot be trusted, so skip to the end of the group.
                self.offset = self.group_end;
                self.group_remaining = 0;
                return Ok(None);
            }
        };
        let size = record.size();
        debug_assert!(self.offset + size <= self.group_end, "a record lies within its group");
        mark_dirty(&mut self.dirty, &record.tables, start, record.end.0);
        let result = visit(record).map_err(|error| match error.location() {
            ErrorLocation::File { .. } => error,
            _ => error.at_file(&self.source.segment.path, Some(self.offset as u64)),
        });
        self.offset += size;
        self.group_remaining -= 1;
        result.map(Some)
    }
}
