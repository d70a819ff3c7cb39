//! Row filters for client reads, replica comparison and compaction.
//!
//! All functions treat entries hidden by `dropped_columns` as if they had never been written.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use crate::error::Result;
use crate::model::cell::{Cell, CellKind, Liveness};
use crate::model::merge::tombstones::{ReadTime, RowTombstones};
use crate::model::merge::{ShadowFilter, newest_original_key};
use crate::model::row::{Entry, RowProjector, RowRef, RowWriter, RunLimits};
use crate::model::{ColumnId, ColumnSet, Deletion, DroppedColumns, memory};

/// In a smaller row, decoding unselected elements is cheaper than encoding the other cells again.
const SKIP_BYTES_MIN: usize = 1024;

/// What decides which parts of a row a read sees.
#[derive(Clone, Copy)]
pub(crate) struct ReadScope<'a> {
    pub(crate) time: ReadTime,
    pub(crate) columns: &'a ColumnSet,
    pub(crate) dropped_columns: &'a DroppedColumns,
}

/// The result of filtering a row for a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct LiveRowStats {
    /// Whether the row has live primary key liveness or any live cell, selected or not.
    pub exists: bool,
    /// Number of live cells written.
    pub cells: u32,
    /// Number of dead cells within their grace period, or 1 for a dead row without any.
    pub tombstones: u32,
}

/// Appends to `out` the part of a merged row that is visible at `time` under the range or
/// partition deletion `covering`.
///
/// The output has the live cells and elements that `columns` selects, the liveness if it is live,
/// and the original key. Nothing is appended if the row does not exist.
pub fn live_row(
    row: RowRef<'_>,
    covering: Deletion,
    time: ReadTime,
    columns: &ColumnSet,
    dropped_columns: &DroppedColumns,
    out: &mut Vec<u8>,
) -> Result<LiveRowStats> {
    let start = out.len();
    let stats = match fully_live_stats(row, covering, columns, dropped_columns)? {
        Some(stats) if !columns.restricts_elements() => {
            out.extend_from_slice(row.bytes());
            stats
        }
        _ => write_live(row, covering, ReadScope { time, columns, dropped_columns }, out)?,
    };
    debug_assert!(stats.exists || stats.cells == 0, "a row with a live cell exists");
    if !stats.exists {
        out.truncate(start);
    }
    Ok(stats)
}

/// Like [`live_row`], but borrows from `row` if possible, and otherwise writes to `scratch`.
///
/// The row is `None` if it does not exist. It is canonical if all columns are selected.
#[inline(always)]
pub(crate) fn live_row_ref<'a>(
    row: RowRef<'a>,
    covering: Deletion,
    scope: ReadScope<'_>,
    scratch: &'a mut Vec<u8>,
) -> Result<(LiveRowStats, Option<RowRef<'a>>)> {
    let ReadScope { time: ReadTime { now, .. }, columns, dropped_columns } = scope;
    // Fast path: nothing is deleted or expired, so only unselected and dropped cells are removed.
    'all_live: {
        let is_expired = row.liveness().is_some_and(|liveness| !liveness.is_live(now));
        if !covering.is_none() || !row.deletion().is_none() || is_expired {
            break 'all_live;
        }
        let mut stats = LiveRowStats { exists: row.liveness().is_some(), cells: 0, tombstones: 0 };
        let mut projector = RowProjector::new(row, scratch);
        loop {
            while let Some(cell) = projector.next_plain_cell() {
                if dropped_columns.hides(&Entry::Cell(cell)) {
                    continue;
                }
                stats.exists = true;
                if columns.contains(cell.column) {
                    stats.cells += 1;
                    projector.keep();
                }
            }
            let Some(entry) = projector.next_other_entry() else { break };
            let entry = entry?;
            let Entry::Cell(cell) = &entry else { break 'all_live };
            if dropped_columns.hides(&entry) {
                continue;
            }
            if !cell.is_live(now) {
                break 'all_live;
            }
            if cell.path.is_some() && skips_elements(row.bytes().len(), cell.column, columns) {
                break 'all_live;
            }
            stats.exists = true;
            if columns.contains(cell.column) {
                stats.cells += 1;
                projector.keep();
            }
        }
        let prefix_len = projector.finish();
        return Ok((stats, stats.exists.then_some(row.projected(prefix_len, scratch))));
    }
    scratch.clear();
    let stats = write_live(row, covering, scope, scratch)?;
    let live = if stats.exists { Some(RowRef::parse(scratch)?) } else { None };
    Ok((stats, live))
}

/// Returns whether a collection needs [`write_live`], which selects elements and skips their runs.
#[inline(never)]
fn skips_elements(row_bytes: usize, column: ColumnId, columns: &ColumnSet) -> bool {
    columns.restricts_elements() || row_bytes >= SKIP_BYTES_MIN && !columns.contains(column)
}

/// Fast path: returns the stats if every entry is in a selected column and live without a TTL.
#[inline]
fn fully_live_stats(
    row: RowRef<'_>,
    covering: Deletion,
    columns: &ColumnSet,
    dropped_columns: &DroppedColumns,
) -> Result<Option<LiveRowStats>> {
    let is_plain = covering.is_none()
        && row.deletion().is_none()
        && row.liveness().is_none_or(|liveness| !liveness.is_expiring());
    if !is_plain {
        return Ok(None);
    }
    let mut cells = 0;
    let mut entries = row.entries();
    loop {
        if let Some(cell) = entries.read_plain_cell() {
            if !columns.contains(cell.column) || dropped_columns.hides(&Entry::Cell(cell)) {
                return Ok(None);
            }
            cells += 1;
            continue;
        }
        let Some(entry) = entries.next_other() else { break };
        match entry? {
            entry @ Entry::Cell(Cell {
                kind: CellKind::Live | CellKind::Counter,
                column,
                path,
                ..
            }) if columns.contains(column) && !dropped_columns.hides(&entry) => {
                cells += 1;
                if path.is_some() && !dropped_columns.contains(column) {
                    cells += entries.take_run(RunLimits::live_at(i64::MAX)).count;
                }
            }
            _ => return Ok(None),
        }
    }
    let exists = row.liveness().is_some() || cells > 0;
    Ok(Some(LiveRowStats { exists, cells, tombstones: 0 }))
}

fn write_live(
    row: RowRef<'_>,
    covering: Deletion,
    ReadScope { time, columns, dropped_columns }: ReadScope<'_>,
    out: &mut Vec<u8>,
) -> Result<LiveRowStats> {
    memory::reserve_for_large_row(out, row.bytes().len());
    let mut stats = LiveRowStats::default();
    let deletion = covering.newer(row.deletion());
    let liveness = row.liveness().filter(|liveness| !deletion.deletes(liveness.timestamp));
    let mut tombstones = RowTombstones::new(time, row.deletion(), covering, liveness);
    let liveness = liveness.filter(|liveness| liveness.is_live(time.now));
    stats.exists = liveness.is_some();
    let mut writer = RowWriter::new(out, liveness, Deletion::NONE, row.original_key());
    let mut shadow_filter = ShadowFilter::new(deletion);
    let mut scratch = Vec::new();
    let mut entries = row.entries();
    while let Some(entry) = entries.next() {
        match shadow_filter.apply(entry?, &mut scratch)? {
            Some(entry) if dropped_columns.hides(&entry) => {}
            Some(Entry::Cell(cell)) if cell.is_live(time.now) => {
                stats.exists = true;
                let (is_selected, end) = match cell.path {
                    Some(path) => columns.contains_element(cell.column, path),
                    None => (columns.contains(cell.column), None),
                };
                if is_selected {
                    stats.cells += 1;
                    writer.push(&Entry::Cell(cell));
                }
                if cell.path.is_some() && !dropped_columns.contains(cell.column) {
                    let deletion = shadow_filter.deletion_of(cell.column);
                    let run = entries.take_run(RunLimits { now: time.now, deletion, end });
                    if is_selected {
                        stats.cells += run.count;
                        writer.push_run(run);
                    }
                }
            }
            Some(Entry::Cell(cell)) => tombstones.add_dead_cell(&cell, columns),
            Some(Entry::ColumnDeletion(_, deletion)) => tombstones.add_column_deletion(deletion),
            None => {}
        }
    }
    writer.finish_allow_empty();
    stats.tombstones = tombstones.total(stats.exists);
    Ok(stats)
}

/// Returns whether the row is entirely live without TTLs, so that [`purge_row`] would never change
/// it. May return false negatives.
pub(crate) fn is_permanently_live(
    row: RowRef<'_>,
    covering: Deletion,
    dropped_columns: &DroppedColumns,
) -> Result<bool> {
    Ok(fully_live_stats(row, covering, &ColumnSet::All, dropped_columns)?
        .is_some_and(|stats| stats.exists))
}

/// Appends to `out` the part of a merged row that compaction retains at `now` (seconds since the
/// Unix epoch) under the deletion `covering`.
///
/// Expired cells lose their values. A tombstone is dropped if `can_purge(timestamp,
/// local_deletion_time)` confirms that it can shadow no data at or below that timestamp. A counter
/// tombstone shadows every shard, so `i64::MAX` is passed as its timestamp. Returns `false`,
/// appending nothing, if the result is empty.
pub fn purge_row(
    row: RowRef<'_>,
    covering: Deletion,
    now: i64,
    can_purge: &dyn Fn(i64, i64) -> bool,
    dropped_columns: &DroppedColumns,
    out: &mut Vec<u8>,
) -> Result<bool> {
    let mut deletion = row.deletion();
    let effective_deletion = covering.newer(deletion);
    let is_purgeable =
        |deletion: Deletion| can_purge(deletion.timestamp, deletion.local_deletion_time);
    if deletion <= covering || !deletion.is_none() && is_purgeable(deletion) {
        deletion = Deletion::NONE;
    }
    let is_retained = |liveness: &Liveness| {
        !effective_deletion.deletes(liveness.timestamp)
            && (liveness.is_live(now) || !can_purge(liveness.timestamp, liveness.written_at()))
    };
    let liveness = row.liveness().filter(is_retained);
    let original_key = newest_original_key(&[row], covering)?;
    let mut writer = RowWriter::new(out, liveness, deletion, original_key);
    let mut shadow_filter = ShadowFilter::new(effective_deletion);
    let mut scratch = Vec::new();
    for entry in row.entries() {
        match shadow_filter.apply(entry?, &mut scratch)? {
            Some(entry) if dropped_columns.hides(&entry) => {}
            Some(Entry::Cell(cell)) => {
                if let Some(retained) = purge_cell(cell, now, can_purge) {
                    writer.push(&Entry::Cell(retained));
                }
            }
            Some(entry @ Entry::ColumnDeletion(_, deletion)) if !is_purgeable(deletion) => {
                writer.push(&entry);
            }
            _ => {}
        }
    }
    Ok(writer.finish())
}

/// The result of [`canonical_row`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(crate) struct CanonicalRowStats {
    /// Whether anything remained and was appended.
    pub is_non_empty: bool,
    /// See [`LiveRowStats::exists`].
    pub exists: bool,
    /// See [`LiveRowStats::tombstones`].
    pub tombstones: u32,
}

/// Appends to `out` the canonical form of a merged row, which replicas compare, at `time` under
/// the deletion `covering`.
///
/// It omits shadowed data, the values of expired cells, and tombstones with a local deletion time
/// before `gc_before`. Unlike [`purge_row`], it does not depend on other SSTables, so equal
/// versions produce equal bytes on every replica.
///
/// Values of unselected columns are omitted, except for counters. Those cells only determine
/// whether the row exists, and that does not depend on their values. A selected column keeps all
/// its elements, because a replica command does not carry the selected paths.
pub(crate) fn canonical_row(
    row: RowRef<'_>,
    covering: Deletion,
    ReadScope { time, columns, dropped_columns }: ReadScope<'_>,
    gc_before: i64,
    out: &mut Vec<u8>,
) -> Result<CanonicalRowStats> {
    if let Some(LiveRowStats { exists, .. }) =
        fully_live_stats(row, covering, columns, dropped_columns)?
    {
        if exists {
            out.extend_from_slice(row.bytes());
        }
        return Ok(CanonicalRowStats { is_non_empty: exists, exists, tombstones: 0 });
    }
    let now = time.now;
    let keeps_header = covering.is_none()
        && row.deletion().is_none()
        && row.original_key().is_none()
        && row.liveness().is_none_or(|liveness| liveness.is_live(now));
    if keeps_header
        && *dropped_columns == DroppedColumns::NONE
        && row.copy_uniform(columns, now, out)
    {
        return Ok(CanonicalRowStats { is_non_empty: true, exists: true, tombstones: 0 });
    }
    let is_past_grace = |local_deletion_time: i64| local_deletion_time < gc_before;
    let mut stats = CanonicalRowStats::default();
    let mut deletion = row.deletion();
    let effective_deletion = covering.newer(deletion);
    if deletion <= covering || is_past_grace(deletion.local_deletion_time) {
        deletion = Deletion::NONE;
    }
    let mut liveness = row.liveness().filter(|info| !effective_deletion.deletes(info.timestamp));
    let mut tombstones = RowTombstones::new(time, row.deletion(), covering, liveness);
    if let Some(liveness_info) = liveness {
        stats.exists = liveness_info.is_live(now);
        if !stats.exists && is_past_grace(liveness_info.written_at()) {
            liveness = None;
        }
    }
    let original_key = newest_original_key(&[row], covering)?;
    let mut writer = RowWriter::new(out, liveness, deletion, original_key);
    let mut shadow_filter = ShadowFilter::new(effective_deletion);
    let mut scratch = Vec::new();
    let mut entries = row.entries();
    while let Some(entry) = entries.next() {
        match shadow_filter.apply(entry?, &mut scratch)? {
            Some(entry) if dropped_columns.hides(&entry) => {}
            Some(Entry::Cell(cell)) if cell.is_live(now) => {
                stats.exists = true;
                let keeps_value = columns.contains(cell.column) || cell.kind == CellKind::Counter;
                writer.push(&Entry::Cell(if keeps_value { cell } else { without_value(cell) }));
                if cell.path.is_some() && !dropped_columns.contains(cell.column) {
                    let deletion = shadow_filter.deletion_of(cell.column);
                    let run = entries.take_run(RunLimits { now, deletion, end: None });
                    if columns.contains(cell.column) {
                        writer.push_run(run);
                    } else {
                        writer.push_run_without_values(run);
                    }
                }
            }
            Some(Entry::Cell(cell)) => {
                tombstones.add_dead_cell(&cell, columns);
                if let Some(retained) = purge_cell(cell, now, &|_, time| is_past_grace(time)) {
                    writer.push(&Entry::Cell(retained));
                }
            }
            Some(entry @ Entry::ColumnDeletion(_, deletion)) => {
                tombstones.add_column_deletion(deletion);
                if !is_past_grace(deletion.local_deletion_time) {
                    writer.push(&entry);
                }
            }
            None => {}
        }
    }
    stats.is_non_empty = writer.finish();
    debug_assert!(stats.is_non_empty || !stats.exists, "a digest covers every live row");
    stats.tombstones = tombstones.total(stats.exists);
    Ok(stats)
}

fn without_value(cell: Cell<'_>) -> Cell<'_> {
    Cell { value: &[], original_path: None, ..cell }
}

fn purge_cell<'a>(
    cell: Cell<'a>,
    now: i64,
    can_purge: &dyn Fn(i64, i64) -> bool,
) -> Option<Cell<'a>> {
    if cell.is_live(now) {
        return Some(cell);
    }
    let deleted_at = cell.local_deletion_time().unwrap_or(i64::MAX);
    // A counter tombstone shadows shards of any timestamp.
    let shadowed_max = if cell.is_counter_tombstone() { i64::MAX } else { cell.timestamp };
    if can_purge(shadowed_max, deleted_at) {
        return None;
    }
    match cell.kind {
        CellKind::Expiring { ttl, expiry } => {
            Some(Cell { kind: CellKind::Expired { ttl, expiry }, value: &[], ..cell })
        }
        _ => Some(cell),
    }
}
