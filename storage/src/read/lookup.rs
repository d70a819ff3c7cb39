//! Looks up many single rows by their primary keys.
//!
//! An iterator opens and merges its sources again for each partition. A lookup instead passes a
//! group of sorted keys to one source after the other, so that they share its locks and blocks.
//!
//! It handles only the usual case. It leaves a row to an ordinary read if that must wait for the
//! disk, reserve memory or report an error.

use std::cmp::Reverse;
use std::sync::Arc;

use smallvec::SmallVec;

use super::command::{Budget, Flow, ReadCommand};
use super::overwrite::Overwrite;
use super::source::is_fully_shadowed;
use super::unfiltered::ReadContext;
use crate::engine::{ReadTracker, TableView};
use crate::error::Result;
use crate::model::row::SMALL_ROW_BYTES;
use crate::model::{
    Deletion, LARGE_ROW_BYTES, LogPosition, ReadScope, RowKeyRef, RowRef, RowVersions,
    canonical_row, live_row_ref, merge_rows,
};
use crate::replica::ScanCounts;
use crate::sstable::{Admission, CacheAccess, RowFinder, SsTable};

/// The keys that are searched together.
const GROUP_ROWS_MAX: u64 = 32;
/// A group is smaller if its rows in one SSTable could exceed this size.
const GROUP_SSTABLE_BYTES: u64 = 2 << 20;
/// The size of the blocks that a group may keep alive.
const GROUP_BYTES_MAX: usize = 16 << 20;
/// The work after which the rest of a group is given up, so that the caller can yield.
const GROUP_UNITS_MAX: u64 = 4096;
/// The work of finding one row, in the units of a [`Budget`].
const ROW_UNITS: u64 = 2;

/// The primary keys of a [`RowLookup`], in ascending order. They may repeat.
pub trait LookupKeys {
    /// Returns the key at `index`, or `None` after the last one.
    fn key(&self, index: usize) -> Option<RowKeyRef<'_>>;
}

/// The progress of `Engine::look_up`.
#[derive(Default)]
pub struct RowLookup {
    /// The index of the next key. The caller advances it past the rows that it reads otherwise.
    pub next: usize,
    /// As for [`Cursor::newest_log_position`](super::Cursor::newest_log_position).
    pub newest_log_position: LogPosition,
    /// The live rows and the tombstones so far.
    pub scanned: ScanCounts,
    pub(crate) tracker: ReadTracker,
}

/// The outcome of one call to `Engine::look_up`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum LookupStatus {
    /// No key remains, or the sink has returned [`Flow::Stop`].
    Done,
    /// The budget is exhausted.
    Yield,
    /// One of the next few rows needs `Engine::read`.
    NeedsRead,
}

impl RowLookup {
    pub(crate) fn run(
        &mut self,
        view: &TableView,
        command: &ReadCommand,
        keys: &dyn LookupKeys,
        sink: &mut dyn FnMut(usize, RowRef<'_>) -> Flow,
        budget: &mut Budget,
        context: &ReadContext<'_>,
    ) -> LookupStatus {
        let admission = if command.bypass_cache { Admission::Bypass } else { Admission::Lookup };
        let access = CacheAccess::for_read(context.cache, admission, &command.columns);
        let mut resolver = RowResolver {
            scope: command.scope(context.time, &view.dropped_columns),
            merged: Vec::new(),
            live: Vec::new(),
            units: 0,
            tombstones: 0,
        };
        let mut group = RowGroup::default();
        let mut live_rows = 0;
        let status = 'groups: loop {
            let count = (budget.units / ROW_UNITS).clamp(1, GROUP_ROWS_MAX) as usize;
            group.keys.clear();
            group.keys.extend((self.next..self.next + count).map_while(|index| keys.key(index)));
            let Some(log_position) = group.find(view, &access) else {
                break LookupStatus::NeedsRead;
            };
            self.newest_log_position = self.newest_log_position.max(log_position);
            for row in &group.rows {
                let bytes: usize = row.versions.iter().map(|version| version.len()).sum();
                if bytes >= LARGE_ROW_BYTES {
                    break 'groups LookupStatus::NeedsRead;
                }
                let Ok(live) = resolver.resolve(row, bytes) else {
                    break 'groups LookupStatus::NeedsRead;
                };
                live_rows += u64::from(live.is_some());
                if live.is_some_and(|live| sink(self.next, live) == Flow::Stop) {
                    break 'groups LookupStatus::Done;
                }
                self.next += 1;
                if resolver.units > GROUP_UNITS_MAX {
                    // The finders have passed the remaining keys, and cannot go back.
                    group.finders.clear();
                    break;
                }
            }
            budget.spend(std::mem::take(&mut resolver.units));
            if keys.key(self.next).is_none() {
                break LookupStatus::Done;
            }
            if budget.is_exhausted() {
                break LookupStatus::Yield;
            }
        };
        budget.spend(resolver.units);
        self.scanned.rows += live_rows;
        self.scanned.tombstones += resolver.tombstones;
        context.metrics.read_rows.add(live_rows);
        context.metrics.read_tombstones.add(resolver.tombstones);
        status
    }
}

/// Consecutive keys with their versions.
#[derive(Default)]
struct RowGroup<'k> {
    keys: Vec<RowKeyRef<'k>>,
    rows: Vec<RowVersions>,
    /// The SSTables that span one of the keys, newest first.
    finders: Vec<RowFinder>,
}

impl RowGroup<'_> {
    /// Fills `rows` for at least the first key, and returns the log position that they depend on.
    /// Returns `None` if they need an ordinary read.
    fn find(&mut self, view: &TableView, access: &CacheAccess<'_>) -> Option<LogPosition> {
        debug_assert!(self.keys.is_sorted());
        self.select_sstables(view);
        let RowGroup { keys, rows, finders } = self;
        let row_sizes = finders.iter().map(|finder| finder.table().stats().largest_row_bytes);
        keys.truncate((GROUP_SSTABLE_BYTES / row_sizes.fold(1, u64::max)).max(1) as usize);
        rows.clear();
        rows.resize_with(keys.len(), RowVersions::default);

        let mut newest = LogPosition::START;
        for memtable in view.memtables() {
            newest = newest.max(memtable.find_rows(keys, rows));
        }
        for finder in finders {
            let versions = rows.iter().flat_map(|row| &row.versions);
            if versions.map(|version| version.block_len()).sum::<usize>() > GROUP_BYTES_MAX {
                return None;
            }
            finder.find(access, keys, rows, is_superseded).ok()?;
        }
        Some(newest)
    }

    fn select_sstables(&mut self, view: &TableView) {
        let RowGroup { keys, finders, .. } = self;
        let spans =
            |table: &SsTable, key: &RowKeyRef<'_>| table.stats().spans_token(key.partition.token);
        finders.retain(|finder| keys.iter().any(|key| spans(finder.table(), key)));
        for key in keys.iter() {
            if finders.len() == view.sstables.len() {
                break;
            }
            for table in view.sstables.near(key.partition.token) {
                let is_open = |finder: &RowFinder| Arc::ptr_eq(finder.table(), table);
                if spans(table, key) && !finders.iter().any(is_open) {
                    finders.push(RowFinder::new(table));
                }
            }
        }
        finders.sort_by_key(|finder| Reverse(finder.table().stats().max_timestamp));
    }
}

/// Returns whether `table` cannot change what is known of `row`.
fn is_superseded(table: &SsTable, row: &RowVersions) -> bool {
    let hides = |version: &[u8]| {
        RowRef::parse(version).and_then(Overwrite::of).is_ok_and(|newer| newer.hides(table))
    };
    is_fully_shadowed(table, row.covering)
        || (table.columns().is_some() && row.versions.iter().any(|version| hides(version)))
}

/// Turns the versions of a row into its live, selected cells.
struct RowResolver<'a> {
    scope: ReadScope<'a>,
    merged: Vec<u8>,
    live: Vec<u8>,
    /// The work that has not been charged yet.
    units: u64,
    tombstones: u64,
}

impl RowResolver<'_> {
    /// Returns `None` if the row, whose versions have `bytes` in all, does not exist.
    fn resolve<'r>(&'r mut self, row: &'r RowVersions, bytes: usize) -> Result<Option<RowRef<'r>>> {
        self.units += ROW_UNITS;
        if bytes > SMALL_ROW_BYTES {
            // An unselected value is skipped, so the cost follows the number of cells.
            for version in &row.versions {
                self.units += RowRef::parse(version)?.entries().count() as u64 / 8;
            }
        }
        let merged = match row.versions.as_slice() {
            [] => return Ok(None),
            [only] => RowRef::parse(only)?,
            _ => {
                if !self.merge(row, bytes)? {
                    return Ok(None);
                }
                RowRef::parse(&self.merged)?
            }
        };
        let (stats, live) = live_row_ref(merged, row.covering, self.scope, &mut self.live)?;
        self.tombstones += u64::from(stats.tombstones);
        self.units += live.map_or(0, |live| live.bytes().len() as u64 / 64);
        Ok(live)
    }

    /// Sets `merged`. Returns `false` if nothing remains.
    fn merge(&mut self, row: &RowVersions, bytes: usize) -> Result<bool> {
        let mut projected = SmallVec::<Vec<u8>, 2>::new();
        let mut versions = SmallVec::<RowRef<'_>, 4>::new();
        for version in &row.versions {
            let version = RowRef::parse(version)?;
            if bytes <= SMALL_ROW_BYTES {
                versions.push(version);
                continue;
            }
            // As between replicas, unselected cells take part without their values.
            let mut out = Vec::with_capacity(SMALL_ROW_BYTES);
            let stats = canonical_row(version, Deletion::NONE, self.scope, i64::MIN, &mut out)?;
            if stats.is_non_empty {
                projected.push(out);
            }
        }
        for version in &projected {
            versions.push(RowRef::parse(version)?);
        }
        self.merged.clear();
        Ok(!versions.is_empty() && merge_rows(&versions, row.covering, &mut self.merged)?)
    }
}
