//! The append buffer at the tail of the log. Nothing here blocks.

use std::ops::Range;
use std::sync::Arc;

use helenus_platform::invariant;

use super::format::{
    GROUP_HEADER_BYTES, GroupHeader, RecordPrefix, encrypt_group, group_prefix_bytes, salt_record,
};
use super::retention::{DirtyIntervals, SealedSegments, mark_dirty};
use super::segment::Segment;
use crate::error::{Error, ErrorKind, Result};
use crate::model::TableId;

const GROUP_HEADER_LEN: u64 = GROUP_HEADER_BYTES as u64;
/// What each stripe keeps of its buffer after a burst.
const RETAINED_STAGED_BYTES_MAX: usize = 64 << 10;

/// Records that will be written together. The headers are filled in by `finish`.
pub(crate) struct RecordGroup {
    pub(crate) segment: Arc<Segment>,
    /// Log position of the first byte.
    pub(crate) start: u64,
    pub(crate) bytes: Vec<u8>,
    pub(crate) records: u32,
    /// Offset in `bytes` of the seal that ends the segment.
    seal_offset: Option<usize>,
}

impl RecordGroup {
    fn new(segment: &Arc<Segment>, start: u64, bytes: Vec<u8>) -> Self {
        debug_assert!(bytes.is_empty());
        RecordGroup { segment: segment.clone(), start, bytes, records: 0, seal_offset: None }
    }

    /// Returns the log position just past the group.
    pub(crate) fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }

    /// Returns the group's offset in the segment file.
    pub(crate) fn offset(&self) -> u64 {
        self.start - self.segment.base()
    }

    /// Fills in the headers and encrypts the records. `durable` is the current durable watermark.
    /// Call it only once.
    pub(crate) fn finish(&mut self, durable: u64) {
        invariant!(durable <= self.start, "a group cannot vouch for its own durability");
        invariant!(self.end() <= self.segment.limit(), "a group lies within its segment");
        let records_end = self.seal_offset.unwrap_or(self.bytes.len());
        if let Some(length) = records_end.checked_sub(GROUP_HEADER_BYTES) {
            let header = GroupHeader {
                // Segments are at most 1 GiB.
                length: length as u32,
                position: self.start,
                durable,
                records: self.records,
                is_seal: false,
            };
            self.put_header(0, &header);
            if let Some(cipher) = &self.segment.cipher {
                encrypt_group(cipher, self.offset(), &mut self.bytes[..records_end]);
            }
        }
        if let Some(offset) = self.seal_offset {
            let position = self.start + offset as u64;
            let seal = GroupHeader { length: 0, position, durable, records: 0, is_seal: true };
            self.put_header(offset, &seal);
        }
    }

    /// Returns the file offset of the next multiple of `unit` bytes after the group, within the segment.
    pub(crate) fn aligned_end(&self, unit: u64) -> u64 {
        let end = self.offset() + self.bytes.len() as u64;
        end.next_multiple_of(unit).min(self.segment.header.capacity).max(end)
    }

    /// Returns whether the group is the first write to some `unit` bytes of the file.
    pub(crate) fn enters_unit(&self, unit: u64) -> bool {
        self.offset().next_multiple_of(unit) < self.offset() + self.bytes.len() as u64
    }

    fn put_header(&mut self, offset: usize, header: &GroupHeader) {
        self.bytes[offset..][..GROUP_HEADER_BYTES]
            .copy_from_slice(&header.encode(self.segment.salt));
    }
}

/// The records that one stripe of threads has appended without the append lock.
#[derive(Default)]
pub(super) struct StagedRecords {
    /// The records, without the segment's salt.
    bytes: Vec<u8>,
    extents: Vec<Range<u64>>,
    /// An entry for each run of records in one table.
    dirty: Vec<(TableId, Range<u64>)>,
}

impl StagedRecords {
    /// Adds a record at position `start`, which follows those that it has.
    #[inline]
    pub(super) fn push(
        &mut self,
        prefix: &RecordPrefix,
        mutations: &[&[u8]],
        tables: &[TableId],
        start: u64,
    ) {
        let end = start + prefix.size() as u64;
        prefix.write(mutations, 0, start, &mut self.bytes);
        self.extents.push(start..end);
        for table in tables {
            match self.dirty.last_mut() {
                Some((last, extent)) if last == table => extent.end = end,
                _ => self.dirty.push((*table, start..end)),
            }
        }
    }
}

/// Whether the log accepts records.
pub(crate) enum LogState {
    Open,
    Closed,
    Failed(Arc<Error>),
}

impl LogState {
    pub(crate) fn check_open(&self) -> Result<()> {
        match self {
            LogState::Open => Ok(()),
            LogState::Closed => Err(Error::new(ErrorKind::Closed, "the commit log is closed")),
            LogState::Failed(cause) => Err(log_failed(cause)),
        }
    }
}

pub(crate) fn log_failed(cause: &Error) -> Error {
    let message = format!("the commit log failed and rejects writes until restart: {cause}");
    Error::new(ErrorKind::Closed, message)
}

/// Where a record was appended, or why it must be retried.
pub(crate) enum Placement {
    At(Range<u64>),
    /// The write buffer is full, or the next segment does not exist yet.
    Full,
    /// The record does not fit the segment that has just become active. The next one is larger.
    SegmentTooSmall,
}

/// A snapshot of the tail for the worker's scheduling decisions.
pub(crate) struct TailStatus {
    pub(crate) is_open: bool,
    /// Records not yet taken by the worker.
    pub(crate) waiting_records: usize,
    /// Whether there are records or a seal to write.
    pub(crate) has_data: bool,
    pub(crate) bytes: usize,
    pub(crate) needs_next_segment: bool,
}

/// The demand for a small segment on a disk that has no space for a whole one.
#[derive(Default)]
pub(crate) struct SmallSegmentRequest {
    /// The mutation bytes of the largest waiting record, or 0.
    pub(crate) wanted_bytes: u64,
    /// Whether the last request could not be met.
    pub(crate) has_failed: bool,
}

/// State protected by the append lock.
pub(crate) struct Tail {
    pub(crate) state: LogState,
    /// The segment being appended to.
    pub(crate) active: Arc<Segment>,
    /// The next segment. Its name and header are durable before any position in it is issued, so
    /// after a power loss the files on disk bound the positions ever used.
    next_segment: Option<Arc<Segment>>,
    /// Error from the last attempt to create the next segment.
    next_segment_error: Option<Arc<Error>>,
    pub(crate) small_segment: SmallSegmentRequest,
    /// Log position of the next byte. Existing records end at or before it, and later ones start at
    /// or after it.
    pub(crate) position: u64,
    open_group: RecordGroup,
    /// Groups of full segments, written before `open_group`.
    closed_groups: Vec<RecordGroup>,
    waiting_records: usize,
    /// Whether the worker has been woken for the waiting records.
    is_worker_notified: bool,
    /// Number of waiting records that completes the expected batch and wakes the worker again.
    batch_target: usize,
    /// Bytes in `open_group`, in `closed_groups`, and being written by the worker.
    unwritten_bytes: usize,
    unwritten_bytes_max: usize,
    /// Dirty intervals of the active segment.
    dirty: DirtyIntervals,
}

impl Tail {
    pub(crate) fn new(active: Arc<Segment>, unwritten_bytes_max: usize) -> Self {
        let position = active.data_start();
        Tail {
            state: LogState::Open,
            open_group: RecordGroup::new(&active, position, Vec::new()),
            active,
            next_segment: None,
            next_segment_error: None,
            small_segment: SmallSegmentRequest::default(),
            position,
            closed_groups: Vec::new(),
            waiting_records: 0,
            is_worker_notified: false,
            batch_target: usize::MAX,
            unwritten_bytes: 0,
            unwritten_bytes_max,
            dirty: DirtyIntervals::new(),
        }
    }

    /// Iterates over the active segment and the next one, if any.
    pub(crate) fn segments(&self) -> impl Iterator<Item = &Segment> {
        std::iter::once(&*self.active).chain(self.next_segment.as_deref())
    }

    pub(crate) fn append(
        &mut self,
        prefix: &RecordPrefix,
        mutations: &[&[u8]],
        tables: &[TableId],
        sealed_segments: &SealedSegments,
    ) -> Result<Placement> {
        self.state.check_open()?;
        let size = prefix.size();
        if self.unwritten_bytes > 0 && self.unwritten_bytes + size > self.unwritten_bytes_max {
            return Ok(Placement::Full);
        }
        // Leave space for the seal after the record.
        let required_bytes = (self.missing_prefix_bytes() + size) as u64 + GROUP_HEADER_LEN;
        if self.position + required_bytes > self.active.limit() {
            if !self.switch_segment(sealed_segments)? {
                return Ok(Placement::Full);
            }
            let required_bytes = (self.group_prefix_bytes() + size) as u64 + GROUP_HEADER_LEN;
            if self.position + required_bytes > self.active.limit() {
                return Ok(Placement::SegmentTooSmall);
            }
        }
        if self.open_group.bytes.is_empty() {
            let header_bytes = self.group_prefix_bytes();
            self.open_group.bytes.resize(header_bytes, 0);
            self.advance(header_bytes);
        }
        let start = self.position;
        prefix.write(mutations, self.active.salt, start, &mut self.open_group.bytes);
        self.advance(size);
        debug_assert_eq!(self.position, self.open_group.end());
        self.open_group.records += 1;
        mark_dirty(&mut self.dirty, tables, start, self.position);
        self.waiting_records += 1;
        debug_assert!(
            self.position + GROUP_HEADER_LEN <= self.active.limit(),
            "every record leaves space for the seal"
        );
        Ok(Placement::At(start..self.position))
    }

    /// Returns the positions, up to `bytes_max` of them, that records may take without
    /// [`Tail::append`]. They must be passed to [`Tail::add_staged`] before anything else changes.
    pub(super) fn free_positions(&self, bytes_max: u64) -> Range<u64> {
        let prefix_bytes = self.missing_prefix_bytes();
        let start = self.position + prefix_bytes as u64;
        if !matches!(self.state, LogState::Open) {
            return start..start;
        }
        let in_segment = self.active.limit().saturating_sub(start + GROUP_HEADER_LEN);
        let in_buffer =
            self.unwritten_bytes_max.saturating_sub(self.unwritten_bytes + prefix_bytes);
        start..start + in_segment.min(in_buffer as u64).min(bytes_max)
    }

    /// Moves `records` to the open group. With those of the other stripes, they fill the
    /// [free positions](Tail::free_positions) up to `end`.
    pub(super) fn add_staged(&mut self, end: u64, records: &mut StagedRecords) {
        debug_assert!(end + GROUP_HEADER_LEN <= self.active.limit(), "the seal still fits");
        self.advance((end - self.position) as usize);
        let group = &mut self.open_group;
        group.bytes.resize((end - group.start) as usize, 0);
        let mut rest = records.bytes.as_slice();
        for extent in &records.extents {
            let offsets =
                (extent.start - group.start) as usize..(extent.end - group.start) as usize;
            let record;
            (record, rest) = rest.split_at(offsets.len());
            let target = &mut group.bytes[offsets];
            target.copy_from_slice(record);
            salt_record(target, self.active.salt);
        }
        group.records += records.extents.len() as u32;
        self.waiting_records += records.extents.len();
        for (table, extent) in records.dirty.drain(..) {
            mark_dirty(&mut self.dirty, &[table], extent.start, extent.end);
        }
        records.extents.clear();
        records.bytes.clear();
        if records.bytes.capacity() > RETAINED_STAGED_BYTES_MAX {
            *records = StagedRecords::default();
        }
    }

    /// Returns how many more records it takes for [`Tail::should_wake_worker`] to return `true`.
    pub(super) fn wake_at_records(&self) -> usize {
        let target = if self.is_worker_notified { self.batch_target } else { 1 };
        target.saturating_sub(self.waiting_records)
    }

    /// Returns whether to wake the worker: once after each `take_groups`, and once when the
    /// expected batch is complete.
    pub(crate) fn should_wake_worker(&mut self) -> bool {
        let is_batch_full = self.waiting_records >= self.batch_target;
        if is_batch_full {
            self.batch_target = usize::MAX;
        }
        self.waiting_records > 0 && !std::mem::replace(&mut self.is_worker_notified, true)
            || is_batch_full
    }

    /// Sets the next batch target after `records` records became durable, since their writers are
    /// likely to append again. Returns that count plus the records that arrived in the meantime.
    pub(crate) fn on_records_durable(&mut self, records: usize) -> usize {
        let in_flight = records + self.waiting_records;
        self.batch_target = if in_flight > 1 { in_flight } else { usize::MAX };
        in_flight
    }

    /// Suppresses wake-ups while the worker is polling, unless records are already waiting.
    pub(crate) fn suppress_wakeup(&mut self) {
        self.is_worker_notified |= self.waiting_records == 0;
    }

    /// Re-enables wake-ups before the worker goes idle. It handles any waiting records first.
    pub(crate) fn enable_wakeup(&mut self) {
        self.is_worker_notified &= self.waiting_records > 0;
        self.batch_target = usize::MAX;
    }

    fn group_prefix_bytes(&self) -> usize {
        group_prefix_bytes(self.active.cipher.as_ref())
    }

    /// Returns the bytes that must precede the next record.
    fn missing_prefix_bytes(&self) -> usize {
        if self.open_group.bytes.is_empty() { self.group_prefix_bytes() } else { 0 }
    }

    fn advance(&mut self, bytes: usize) {
        self.position += bytes as u64;
        self.unwritten_bytes += bytes;
    }

    /// Seals the active segment and switches to the next. Returns `false` if there is none yet, and
    /// fails if creating it has failed.
    pub(crate) fn switch_segment(&mut self, sealed_segments: &SealedSegments) -> Result<bool> {
        let Some(next) = self.next_segment.take() else {
            let Some(cause) = &self.next_segment_error else { return Ok(false) };
            let is_full = cause.kind() == ErrorKind::DiskFull;
            let resource = if is_full { "disk space" } else { "file descriptor" };
            let message = format!("no {resource} for a new commit log segment: {cause}");
            return Err(Error::new(cause.kind(), message));
        };
        debug_assert_eq!(
            next.previous(),
            Some(self.active.base()),
            "recovery can tell a missing segment"
        );
        self.seal(sealed_segments);
        self.position = next.data_start();
        let group = RecordGroup::new(&next, self.position, Vec::new());
        self.closed_groups.push(std::mem::replace(&mut self.open_group, group));
        self.active = next;
        Ok(true)
    }

    fn seal(&mut self, sealed_segments: &SealedSegments) {
        invariant!(!matches!(self.state, LogState::Closed), "nothing follows the last seal");
        invariant!(self.open_group.seal_offset.is_none(), "a segment is sealed once");
        debug_assert!(
            self.dirty
                .values()
                .all(|(start, end)| self.active.data_start() <= *start && *end <= self.position),
            "a segment is pinned only by its own records"
        );
        let offset = self.open_group.bytes.len();
        self.open_group.seal_offset = Some(offset);
        self.open_group.bytes.resize(offset + GROUP_HEADER_BYTES, 0);
        self.advance(GROUP_HEADER_BYTES);
        sealed_segments.push(&self.active, self.position, Some(std::mem::take(&mut self.dirty)));
    }

    /// Seals the active segment and rejects further records.
    pub(crate) fn close(&mut self, sealed_segments: &SealedSegments) {
        if matches!(self.state, LogState::Open) {
            self.seal(sealed_segments);
            self.state = LogState::Closed;
        }
    }

    /// Returns the last segment of a closed log, and gives up the unused one after it.
    pub(crate) fn take_last_segments(&mut self) -> (Arc<Segment>, Option<Arc<Segment>>) {
        debug_assert!(!matches!(self.state, LogState::Open));
        (self.active.clone(), self.next_segment.take())
    }

    pub(crate) fn status(&self) -> TailStatus {
        TailStatus {
            is_open: matches!(self.state, LogState::Open),
            waiting_records: self.waiting_records,
            has_data: !self.open_group.bytes.is_empty() || !self.closed_groups.is_empty(),
            bytes: self.unwritten_bytes,
            needs_next_segment: self.next_segment.is_none(),
        }
    }

    /// Takes the groups to write: those of full segments in order, then the active segment's, if
    /// any. `buffer` becomes the new append buffer.
    pub(crate) fn take_groups(
        &mut self,
        buffer: Vec<u8>,
    ) -> (Vec<RecordGroup>, Option<RecordGroup>) {
        debug_assert_eq!(self.open_group.end(), self.position, "the open group ends at the tail");
        debug_assert!(
            self.closed_groups.iter().all(|group| group.seal_offset.is_some()),
            "a segment is left only with a seal"
        );
        let groups = || self.closed_groups.iter().chain([&self.open_group]);
        debug_assert_eq!(
            groups().map(|group| group.records as usize).sum::<usize>(),
            self.waiting_records,
            "every waiting record is in a group"
        );
        debug_assert_eq!(
            groups().map(|group| group.bytes.len()).sum::<usize>(),
            self.unwritten_bytes,
            "the previous write has released its share of the buffer"
        );
        let closed_groups = std::mem::take(&mut self.closed_groups);
        let open_group = if self.open_group.bytes.is_empty() {
            None
        } else {
            let group = RecordGroup::new(&self.active, self.position, buffer);
            Some(std::mem::replace(&mut self.open_group, group))
        };
        self.waiting_records = 0;
        self.is_worker_notified = false;
        self.batch_target = usize::MAX;
        (closed_groups, open_group)
    }

    /// Records that bytes returned by `take_groups` have been written.
    pub(crate) fn mark_written(&mut self, bytes: usize) {
        debug_assert!(bytes <= self.unwritten_bytes);
        self.unwritten_bytes = self.unwritten_bytes.saturating_sub(bytes);
    }

    /// Allocates an empty group to be written immediately, if it fits and nothing is waiting.
    pub(crate) fn take_sync_marker(&mut self) -> Option<RecordGroup> {
        let has_space = self.position + 2 * GROUP_HEADER_LEN <= self.active.limit();
        let status = self.status();
        if !has_space || status.has_data || !status.is_open {
            return None;
        }
        debug_assert_eq!(self.waiting_records, 0, "a marker does not overtake a record");
        let mut group = RecordGroup::new(&self.active, self.position, Vec::new());
        group.bytes.resize(GROUP_HEADER_BYTES, 0);
        self.position += GROUP_HEADER_LEN;
        self.open_group.start = self.position;
        Some(group)
    }

    /// Returns the error if the next segment could not be created.
    pub(crate) fn next_segment_error(&self) -> Option<Arc<Error>> {
        self.next_segment_error.clone().filter(|_| self.next_segment.is_none())
    }

    /// Seals the active segment and continues in a `small` one. The disk still counts as full.
    pub(crate) fn switch_to_small(&mut self, small: Arc<Segment>, sealed: &SealedSegments) {
        debug_assert!(self.next_segment.is_none() && small.base() == self.active.limit());
        self.next_segment = Some(small);
        if matches!(self.state, LogState::Open) {
            let result = self.switch_segment(sealed);
            debug_assert!(matches!(result, Ok(true)), "the next segment exists");
        }
    }

    /// Stores the next segment, or the error from creating it.
    pub(crate) fn set_next_segment(&mut self, next: Result<Arc<Segment>, Arc<Error>>) {
        match next {
            Ok(segment) => {
                debug_assert_eq!(segment.base(), self.active.limit());
                debug_assert!(self.next_segment.is_none(), "a segment has one successor");
                self.next_segment = Some(segment);
                self.next_segment_error = None;
                self.small_segment = SmallSegmentRequest::default();
            }
            Err(error) => self.next_segment_error = Some(error),
        }
    }
}
