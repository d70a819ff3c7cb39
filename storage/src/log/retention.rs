//! Segment retention: tracks each table's dirty log interval per segment.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;

use parking_lot::Mutex;

use super::segment::Segment;
use crate::model::{LogPosition, TableId};

const REPORTED_TABLES_MAX: usize = 64;

/// For each table, the interval from the start of its first record to the end of its last.
pub(crate) type DirtyIntervals = BTreeMap<TableId, (u64, u64)>;

/// Extends the dirty intervals of `tables` to include a record at `start..end`.
pub(crate) fn mark_dirty(dirty: &mut DirtyIntervals, tables: &[TableId], start: u64, end: u64) {
    debug_assert!(start < end, "a record is not empty");
    for table in tables {
        let interval = dirty.entry(*table).or_insert((start, end));
        *interval = (interval.0.min(start), interval.1.max(end));
    }
}

/// A segment that accepts no more records.
#[derive(Debug, Clone)]
pub(crate) struct SealedSegment {
    pub(crate) base: u64,
    /// Base of the previous segment, if any.
    pub(crate) previous: Option<u64>,
    pub(crate) path: PathBuf,
    /// Log position just past its last used byte.
    pub(crate) end: u64,
    /// `None` until the segment has been replayed to its end.
    pub(crate) dirty: Option<DirtyIntervals>,
    /// Corrupt records were skipped, so the file is preserved for diagnosis when it is retired.
    pub(crate) is_corrupt: bool,
}

/// All sealed segments, oldest first.
#[derive(Debug, Default)]
pub(crate) struct SealedSegments(Mutex<Vec<SealedSegment>>);

impl SealedSegments {
    pub(crate) fn push(&self, segment: &Segment, end: u64, dirty: Option<DirtyIntervals>) {
        let (base, previous, path) = (segment.base(), segment.previous(), segment.path.clone());
        let sealed = SealedSegment { base, previous, path, end, dirty, is_corrupt: false };
        debug_assert!(sealed.base < sealed.end, "a segment's used bytes include its header");
        debug_assert!(
            self.0.lock().last().is_none_or(|last| last.base < sealed.base),
            "segments are sealed once, in log order"
        );
        self.0.lock().push(sealed);
    }

    /// Records the result of replaying a segment from an earlier run.
    pub(crate) fn mark_replayed(&self, base: u64, dirty: DirtyIntervals, is_corrupt: bool) {
        if let Some(sealed) = self.0.lock().iter_mut().find(|sealed| sealed.base == base) {
            debug_assert!(sealed.dirty.is_none(), "a segment is replayed once");
            sealed.dirty = Some(dirty);
            sealed.is_corrupt |= is_corrupt;
        }
    }

    pub(crate) fn remove(&self, base: u64) {
        debug_assert!(
            self.0.lock().iter().any(|sealed| sealed.base == base
                && sealed.dirty.as_ref().is_some_and(BTreeMap::is_empty)),
            "a segment is removed only after it is replayed and flushed"
        );
        self.0.lock().retain(|sealed| sealed.base != base);
    }

    /// Returns the fully durable segments whose dirty intervals have all been flushed.
    ///
    /// A flushed interval is discarded, so that it is not checked after every later flush. No segment
    /// may be removed concurrently.
    pub(crate) fn recyclable(
        &self,
        durable: u64,
        is_flushed: &dyn Fn(TableId, LogPosition, LogPosition) -> bool,
    ) -> Vec<SealedSegment> {
        let mut recyclable = Vec::new();
        for index in 0..self.len() {
            // Call `is_flushed` outside the lock, since it may take locks of its own.
            while let Some((table, (start, end))) = self.first_dirty(index, durable)
                && is_flushed(table, LogPosition(start), LogPosition(end))
            {
                if let Some(dirty) =
                    self.0.lock().get_mut(index).and_then(|sealed| sealed.dirty.as_mut())
                {
                    dirty.remove(&table);
                }
            }
            if let Some(sealed) = self.0.lock().get(index)
                && sealed.end <= durable
                && sealed.dirty.as_ref().is_some_and(BTreeMap::is_empty)
            {
                recyclable.push(sealed.clone());
            }
        }
        recyclable
    }

    fn first_dirty(&self, index: usize, durable: u64) -> Option<(TableId, (u64, u64))> {
        let segments = self.0.lock();
        let sealed = segments.get(index).filter(|sealed| sealed.end <= durable)?;
        let (table, interval) = sealed.dirty.as_ref()?.first_key_value()?;
        Some((*table, *interval))
    }

    /// Returns the base of each segment and of its predecessor.
    pub(crate) fn predecessor_links(&self) -> Vec<(u64, Option<u64>)> {
        self.0.lock().iter().map(|sealed| (sealed.base, sealed.previous)).collect()
    }

    /// Returns the end of the segment that starts at `base`, if it is sealed.
    pub(crate) fn end_of(&self, base: u64) -> Option<u64> {
        self.0.lock().iter().find(|sealed| sealed.base == base).map(|sealed| sealed.end)
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        self.0.lock().iter().map(|sealed| sealed.end - sealed.base).sum()
    }

    pub(crate) fn len(&self) -> usize {
        self.0.lock().len()
    }

    /// Returns the positions and the first dirty tables of the oldest dirty segment.
    pub(crate) fn oldest_dirty(&self) -> Option<(Range<LogPosition>, Vec<TableId>)> {
        self.0.lock().iter().find_map(|sealed| {
            let dirty = sealed.dirty.as_ref().filter(|dirty| !dirty.is_empty())?;
            let tables = dirty.keys().copied().take(REPORTED_TABLES_MAX);
            Some((LogPosition(sealed.base)..LogPosition(sealed.end), tables.collect()))
        })
    }
}
