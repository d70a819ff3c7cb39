//! Reading the durable records of an open log, and retaining segments until they have been read.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use helenus_platform::disk::Advice;

use super::chain::open_segment;
use super::format::{GROUP_HEADER_BYTES, GroupHeader, LogRecord, decode_records, decrypt_group};
use super::retention::SealedSegment;
use super::segment::Segment;
use super::{AppendOutcome, CommitLog};
use crate::error::{Error, ErrorKind, Result};
use crate::model::LogPosition;

/// The size of one read, unless a group is larger.
const BATCH_BYTES: u64 = 1 << 20;
const GROUP_HEADER_LEN: u64 = GROUP_HEADER_BYTES as u64;

impl CommitLog {
    /// Syncs the log, and returns a position at which all earlier records have ended.
    pub(crate) fn sync_to_tail(&self) -> Result<LogPosition> {
        let (mut position, is_segment_empty) = {
            let tail = self.tail.lock();
            (LogPosition(tail.position), tail.position == tail.active.data_start())
        };
        // Recovery deletes an empty segment, so a reader must not stop in one.
        if is_segment_empty && let AppendOutcome::Done(record) = self.append(&[], &[], |_| ())? {
            position = record.end;
        }
        if self.durable() < position {
            self.sync()?;
        }
        Ok(position)
    }

    /// Visits the records of some of the groups from `start`, which must be durable up to `end`.
    /// Returns the end of the last group, which may lie beyond `end`.
    pub(crate) fn read(
        &self,
        start: LogPosition,
        end: LogPosition,
        visit: &mut dyn FnMut(LogRecord<'_>),
    ) -> Result<LogPosition> {
        let (segment, start) = self.open_at(start.0)?;
        let header = read_range(&segment, start, GROUP_HEADER_LEN)?;
        let first = decode_header(&segment, &header, start)?;
        if first.is_seal {
            return self.read(LogPosition(start + GROUP_HEADER_LEN), end, visit);
        }
        let wanted_bytes = end.0.saturating_sub(start).min(BATCH_BYTES);
        let length = wanted_bytes.max(GROUP_HEADER_LEN + u64::from(first.length));
        let mut bytes = read_range(&segment, start, length)?;
        if self.durability.acknowledges_after_sync() {
            // Each direct write would otherwise have to evict the pages that were read ahead.
            segment.file.advise(Advice::DontNeed(0..segment.header.capacity));
        }
        let mut position = start;
        let mut rest = bytes.as_mut_slice();
        while rest.len() >= GROUP_HEADER_BYTES {
            let header = decode_header(&segment, rest, position)?;
            if header.is_seal {
                break;
            }
            let group_bytes = GROUP_HEADER_BYTES + header.length as usize;
            let Some((group, after_group)) = rest.split_at_mut_checked(group_bytes) else { break };
            let offset = position - segment.base();
            let records_start = decrypt_group(segment.cipher.as_ref(), offset, group)
                .map_err(|reason| segment.corruption_error(reason, position))?;
            let records = group.get(records_start..).unwrap_or_default();
            for record in decode_records(records, segment.salt, position + records_start as u64) {
                visit(record.map_err(|(at, reason)| segment.corruption_error(reason, at))?);
            }
            position += GROUP_HEADER_LEN + u64::from(header.length);
            rest = after_group;
        }
        if position == start {
            return Err(segment.corruption_error("group extends past the segment", start));
        }
        Ok(LogPosition(position))
    }

    /// Opens the segment in which the log continues at `position`, and returns the position there.
    fn open_at(&self, position: u64) -> Result<(Arc<Segment>, u64)> {
        let recycled = || {
            let message = format!("the commit log no longer holds position {position}");
            Error::new(ErrorKind::NotFound, message)
        };
        let links = self.predecessor_links();
        let bases = links.iter().map(|(base, _)| *base);
        let base = bases.filter(|base| *base < position).max().ok_or_else(recycled)?;
        let Some(end) = self.sealed_segments.end_of(base).filter(|end| *end <= position) else {
            return Ok((open_segment(&self.store, base)?, position));
        };
        // The end of a segment that recovery has sealed excludes the seal.
        if position > end + GROUP_HEADER_LEN {
            return Err(recycled());
        }
        let successor = links.iter().find(|(_, previous)| *previous == Some(base));
        let (next_base, _) = successor.ok_or_else(recycled)?;
        let segment = open_segment(&self.store, *next_base)?;
        let start = segment.data_start();
        Ok((segment, start))
    }

    /// Lets [`CommitLog::recycle`] remove the segments that end before `position`.
    pub(crate) fn set_archived(&self, position: LogPosition) {
        self.archived.store(position.0, Ordering::SeqCst);
    }

    /// Limits the size of the segments that are kept only because they have not been archived.
    pub(crate) fn set_archive_bytes_max(&self, bytes: u64) {
        self.archive_bytes_max.store(bytes, Ordering::SeqCst);
    }

    /// Keeps the segments from the durable position on, and returns that position.
    pub(crate) fn pin(&self) -> LogPosition {
        // A recycling that has not seen the pin must end before the position is read.
        let _recycling_guard = self.recycle_lock.lock();
        let position = self.durable();
        self.pins.lock().push(position);
        position
    }

    pub(crate) fn unpin(&self, position: LogPosition) {
        let mut pins = self.pins.lock();
        if let Some(index) = pins.iter().position(|pin| *pin == position) {
            pins.swap_remove(index);
        }
    }

    pub(crate) fn is_pinned(&self) -> bool {
        !self.pins.lock().is_empty()
    }

    /// Limits the size of the segments that are kept only because of a pin.
    pub(crate) fn set_pinned_bytes_max(&self, bytes: u64) {
        self.pinned_bytes_max.store(bytes, Ordering::SeqCst);
    }

    /// Removes the unarchived and the pinned segments from `recyclable`, unless they exceed their
    /// limits.
    pub(super) fn exempt_unread(&self, recyclable: &mut Vec<SealedSegment>) {
        let archived = self.archived.load(Ordering::SeqCst);
        self.exempt_from(archived, &self.archive_bytes_max, recyclable);
        let pinned = self.pins.lock().iter().min().copied();
        if let Some(position) = pinned {
            self.exempt_from(position.0, &self.pinned_bytes_max, recyclable);
        }
    }

    fn exempt_from(&self, start: u64, bytes_max: &AtomicU64, recyclable: &mut Vec<SealedSegment>) {
        let count = recyclable.iter().filter(|sealed| sealed.end >= start).count();
        if count as u64 * self.segment_bytes <= bytes_max.load(Ordering::SeqCst) {
            recyclable.retain(|sealed| sealed.end < start);
        }
    }
}

/// Reads up to `length` bytes at a log position, or fewer at the end of the file.
fn read_range(segment: &Segment, position: u64, length: u64) -> Result<Vec<u8>> {
    let io_error = |error| Error::io("reading a commit log segment", &segment.path, error);
    let file_bytes = segment.file.len().map_err(io_error)?.min(segment.header.capacity);
    let offset = position - segment.base();
    let mut bytes = vec![0; length.min(file_bytes.saturating_sub(offset)) as usize];
    segment.file.read_exact_at(offset, &mut bytes).map_err(io_error)?;
    Ok(bytes)
}

fn decode_header(segment: &Segment, bytes: &[u8], position: u64) -> Result<GroupHeader> {
    GroupHeader::decode(bytes, segment.salt, position)
        .map_err(|reason| segment.corruption_error(reason, position))
}
