//! Segment retention: tracks each table's dirty log interval per segment.

use std::collections::BTreeMap;
use std::path::PathBuf;

use parking_lot::{Mutex, MutexGuard};

use crate::model::{LogPosition, TableId};

/// For each table, the interval from the start of its first record to the end of its last.
pub(crate) type DirtyIntervals = BTreeMap<TableId, (u64, u64)>;

/// Extends the dirty intervals of `tables` to include a record at `start..end`.
pub(crate) fn mark_dirty(dirty: &mut DirtyIntervals, tables: &[TableId], start: u64, end: u64) {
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
    fn lock(&self) -> MutexGuard<'_, Vec<SealedSegment>> {
        self.0.lock()
    }

    pub(crate) fn push(&self, sealed: SealedSegment) {
        self.lock().push(sealed);
    }

    /// Records the result of replaying a segment from an earlier run.
    pub(crate) fn mark_replayed(&self, base: u64, dirty: DirtyIntervals, is_corrupt: bool) {
        if let Some(sealed) = self.lock().iter_mut().find(|sealed| sealed.base == base) {
            sealed.dirty = Some(dirty);
            sealed.is_corrupt |= is_corrupt;
        }
    }

    pub(crate) fn remove(&self, base: u64) {
        self.lock().retain(|sealed| sealed.base != base);
    }

    /// Returns the fully durable segments whose dirty intervals have all been flushed.
    pub(crate) fn recyclable(
        &self,
        durable: u64,
        is_flushed: &dyn Fn(TableId, LogPosition, LogPosition) -> bool,
    ) -> Vec<SealedSegment> {
        // Call `is_flushed` outside the lock, since it may take locks of its own.
        let mut candidates = self.lock().clone();
        candidates.retain(|sealed| {
            let is_all_flushed = |dirty: &DirtyIntervals| {
                dirty.iter().all(|(table, (start, end))| {
                    is_flushed(*table, LogPosition(*start), LogPosition(*end))
                })
            };
            sealed.end <= durable && sealed.dirty.as_ref().is_some_and(is_all_flushed)
        });
        candidates
    }

    /// Returns the base of each segment and of its predecessor.
    pub(crate) fn predecessor_links(&self) -> Vec<(u64, Option<u64>)> {
        self.lock().iter().map(|sealed| (sealed.base, sealed.previous)).collect()
    }

    pub(crate) fn len(&self) -> usize {
        self.lock().len()
    }

    /// Returns the base and dirty tables of the oldest dirty segment.
    pub(crate) fn oldest_dirty(&self) -> Option<(LogPosition, Vec<TableId>)> {
        let sealed = self.lock();
        let dirty_intervals = |sealed: &SealedSegment| {
            sealed.dirty.as_ref().filter(|dirty_intervals| !dirty_intervals.is_empty()).cloned()
        };
        let (base, dirty_intervals) =
            sealed.iter().find_map(|sealed| Some((sealed.base, dirty_intervals(sealed)?)))?;
        Some((LogPosition(base), dirty_intervals.into_keys().collect()))
    }
}
