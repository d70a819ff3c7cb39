//! Oracle for a base table and its materialized views.
//!
//! Each cell keeps every version that was not definitely rejected, and a *floor*: the newest one
//! that was acknowledged, or that a read of the base table returned. A read may see any version from
//! the floor at its start onwards. Without a write in flight that is one version, so the result is
//! exact. A write with an unknown outcome is in flight until it is returned or superseded.
//!
//! While a view awaits a refill, it promises only acknowledged writes. The rows that it must return
//! then follow from the newest acknowledged versions, and those that it may return from the floors.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::oracle::Timestamp;

pub(super) const PARTITIONS: u64 = 10;
pub(super) const ROWS_PER_PARTITION: u64 = 3;
/// Number of distinct values of `k`.
pub(super) const KEY_VALUES: u64 = 6;

pub(super) const CREATE_TABLE: &str = "CREATE TABLE sim.items \
    (p bigint, c bigint, s bigint static, k bigint, v text, PRIMARY KEY (p, c))";

/// The primary key of a base row: `p` and `c`.
pub(super) type RowId = (u64, u64);
/// The values of `k` and `v` of the live rows that a read of the base table returned.
pub(super) type BaseRows = BTreeMap<RowId, (Option<u64>, Option<u64>)>;
/// The values of `v` in a view, by its partition key and the base row.
pub(super) type ViewRows = BTreeMap<(u64, RowId), Option<u64>>;

/// The definition of a view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    /// Partitioned by the regular column `k`.
    ByColumn,
    /// Swaps the base key, omits the rows with `c = 0`, and does not select `k`.
    Permuted,
    /// Like `ByColumn`, without `k = 1`. It has the rows with `c = 2` while `v` is null, and the
    /// others while it is not. A write or an expiry of `v` thus adds a row without its pointer.
    Filtered,
}

impl Shape {
    pub(super) const ALL: [Shape; 3] = [Shape::ByColumn, Shape::Permuted, Shape::Filtered];

    pub(super) fn definition(self) -> &'static str {
        match self {
            Shape::ByColumn => {
                "SELECT k, p, c, v FROM sim.items \
                 WHERE k IS NOT NULL AND p IS NOT NULL AND c IS NOT NULL PRIMARY KEY (k, p, c)"
            }
            Shape::Filtered => {
                "SELECT v FROM sim.items WHERE k != 1 \
                 AND (c < 2 AND v > '' OR c = 2 AND v IS NULL) \
                 PRIMARY KEY (k, p, c) WITH CLUSTERING ORDER BY (c DESC)"
            }
            Shape::Permuted => {
                "SELECT c, p, v FROM sim.items WHERE c > 0 AND p IS NOT NULL PRIMARY KEY (c, p) \
                 WITH CLUSTERING ORDER BY (p DESC)"
            }
        }
    }

    pub(super) fn partition_column(self) -> &'static str {
        match self {
            Shape::ByColumn | Shape::Filtered => "k",
            Shape::Permuted => "c",
        }
    }

    /// Returns the values that the view's partition key column has in the base table.
    pub(super) fn partitions(self) -> Range<u64> {
        match self {
            Shape::ByColumn | Shape::Filtered => 0..KEY_VALUES,
            Shape::Permuted => 0..ROWS_PER_PARTITION,
        }
    }

    /// Returns whether `first` precedes `second` in a partition of the view.
    pub(super) fn precedes(self, first: RowId, second: RowId) -> bool {
        match self {
            Shape::ByColumn => first < second,
            Shape::Permuted => first > second,
            Shape::Filtered => (first.0, second.1) < (second.0, first.1),
        }
    }

    /// Tests the restrictions that only reads apply.
    fn accepts(self, (_, c): RowId, v: Option<u64>) -> bool {
        self != Shape::Filtered || (c == 2) == v.is_none()
    }

    /// Returns the view of `base`.
    pub(super) fn project(self, base: &BaseRows) -> ViewRows {
        let mut rows = self.pointers(base);
        rows.retain(|(_, row), v| self.accepts(*row, *v));
        rows
    }

    /// Returns the rows of `base` that need a pointer.
    pub(super) fn pointers(self, base: &BaseRows) -> ViewRows {
        let mut rows = ViewRows::new();
        for (&(p, c), &(k, v)) in base {
            let partition = match self {
                Shape::ByColumn => k,
                Shape::Filtered => k.filter(|k| *k != 1),
                Shape::Permuted => (c > 0).then_some(c),
            };
            if let Some(partition) = partition {
                rows.insert((partition, (p, c)), v);
            }
        }
        rows
    }
}

/// A part of a row that has its own timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Column {
    Marker,
    K,
    V,
}

impl Column {
    pub(super) const ALL: [Column; 3] = [Column::Marker, Column::K, Column::V];
}

/// The cells that one request writes. A value of `None` is a tombstone.
#[derive(Debug)]
pub(super) struct Write {
    /// Unique. It is also the value of `v`, so a read identifies the write.
    pub(super) timestamp: Timestamp,
    /// In seconds since the Unix epoch.
    pub(super) expires_at: i32,
    pub(super) cells: Vec<(RowId, Column, Option<u64>)>,
}

#[derive(Clone, Copy, Debug)]
struct Version {
    value: Option<u64>,
    expires_at: i32,
}

#[derive(Debug)]
struct Cell {
    versions: BTreeMap<Timestamp, Version>,
    floor: Timestamp,
    /// The newest acknowledged version. It is at most `floor`.
    acknowledged: Timestamp,
}

/// The state of the model at the start of a read.
pub(super) struct ReadStart {
    truncations: u64,
    floors: Vec<Timestamp>,
    acknowledged: Vec<Timestamp>,
    /// Whether the view that is read has awaited a refill at any time during the read.
    pub(super) awaits_refill: bool,
}

/// The oracle of [`Workload::Views`](super::Workload::Views).
#[derive(Debug)]
pub(crate) struct ViewModel {
    cells: Vec<Cell>,
    acknowledged: BTreeSet<Timestamp>,
    /// While a truncation is in flight, the writes that were acknowledged before it.
    truncating: Option<BTreeSet<Timestamp>>,
    /// Number of completed truncations. A request that overlaps one proves nothing.
    pub(super) truncations: u64,
    /// The names of the views that clients read, oldest first.
    pub(super) views: Vec<(String, Shape)>,
    /// Additions to [`Report::events`](super::Report::events).
    pub(super) events: BTreeMap<&'static str, u64>,
}

impl Default for ViewModel {
    fn default() -> Self {
        let unwritten = Version { value: None, expires_at: i32::MAX };
        let new_cell =
            |_| Cell { versions: BTreeMap::from([(0, unwritten)]), floor: 0, acknowledged: 0 };
        ViewModel {
            cells: all_rows().flat_map(|_| Column::ALL).map(new_cell).collect(),
            acknowledged: BTreeSet::new(),
            truncating: None,
            truncations: 0,
            views: Vec::new(),
            events: BTreeMap::new(),
        }
    }
}

fn all_rows() -> impl Iterator<Item = RowId> {
    (0..PARTITIONS).flat_map(|p| (0..ROWS_PER_PARTITION).map(move |c| (p, c)))
}

fn cell_index((p, c): RowId, column: Column) -> usize {
    (p * ROWS_PER_PARTITION + c) as usize * Column::ALL.len() + column as usize
}

impl ViewModel {
    pub(super) fn count(&mut self, event: &'static str, count: u64) {
        *self.events.entry(event).or_default() += count;
    }

    /// Returns the timestamp of the newest write of `k`, or `None` if there is none.
    pub(super) fn newest_timestamp(&self, row: RowId) -> Option<Timestamp> {
        let versions = &self.cells[cell_index(row, Column::K)].versions;
        versions.keys().next_back().copied().filter(|timestamp| *timestamp > 0)
    }

    pub(super) fn begin(&mut self, write: &Write) {
        for &(row, column, value) in &write.cells {
            let version = Version { value, expires_at: write.expires_at };
            self.cells[cell_index(row, column)].versions.insert(write.timestamp, version);
        }
    }

    /// Records the success of a write that began after this many `truncations`.
    pub(super) fn acknowledge(&mut self, write: &Write, truncations: u64) {
        self.acknowledged.insert(write.timestamp);
        if truncations == self.truncations {
            for &(row, column, _) in &write.cells {
                self.raise_floor(row, column, write.timestamp);
                let cell = &mut self.cells[cell_index(row, column)];
                if cell.versions.contains_key(&write.timestamp) {
                    cell.acknowledged = cell.acknowledged.max(write.timestamp);
                }
            }
        }
    }

    /// Records that the write definitely had no effect.
    pub(super) fn reject(&mut self, write: &Write) {
        for &(row, column, _) in &write.cells {
            self.cells[cell_index(row, column)].versions.remove(&write.timestamp);
        }
    }

    pub(super) fn begin_truncation(&mut self) {
        self.truncating = Some(self.acknowledged.clone());
    }

    pub(super) fn reject_truncation(&mut self) {
        self.truncating = None;
    }

    /// Removes the writes that preceded the truncation. Concurrent ones may have survived it.
    pub(super) fn acknowledge_truncation(&mut self) {
        let removed = self.truncating.take().unwrap_or_default();
        self.truncations += 1;
        for cell in &mut self.cells {
            cell.versions.retain(|timestamp, _| !removed.contains(timestamp));
            cell.floor = 0;
            cell.acknowledged = 0;
        }
    }

    pub(super) fn begin_read(&self) -> ReadStart {
        let floors = self.cells.iter().map(|cell| cell.floor).collect();
        let acknowledged = self.cells.iter().map(|cell| cell.acknowledged).collect();
        ReadStart { truncations: self.truncations, floors, acknowledged, awaits_refill: false }
    }

    /// Checks a read of partition `p`, and requires later reads to return nothing older.
    ///
    /// `now` spans the read's duration on the clock by which it evaluates TTLs, in seconds.
    pub(super) fn observe_base(
        &mut self,
        start: &ReadStart,
        now: &Range<i32>,
        p: u64,
        rows: &BaseRows,
    ) -> Result<(), String> {
        if self.overlaps_truncation(start) {
            return Ok(());
        }
        for row in (0..ROWS_PER_PARTITION).map(|c| (p, c)) {
            let (k, v) = rows.get(&row).copied().unwrap_or_default();
            let mut observed = vec![(Column::K, k), (Column::V, v)];
            if k.is_none() && v.is_none() {
                observed.push((Column::Marker, rows.contains_key(&row).then_some(0)));
            }
            for (column, value) in observed {
                let candidates = self.candidates(&start.floors, now, row, column);
                let Some((timestamp, _)) = candidates.iter().find(|(_, other)| *other == value)
                else {
                    return Err(format!("{column:?} of {row:?} is {value:?}, not {candidates:?}"));
                };
                self.raise_floor(row, column, *timestamp);
            }
            // The other cells of the write that `v` identifies were applied with it.
            if let Some(timestamp) = v {
                for column in Column::ALL {
                    self.raise_floor(row, column, timestamp.cast_signed());
                }
            }
        }
        Ok(())
    }

    /// Checks a read of some `partitions` of a view. `now` is as in [`Self::observe_base`].
    pub(super) fn observe_view(
        &mut self,
        start: &ReadStart,
        now: &Range<i32>,
        shape: Shape,
        partitions: Range<u64>,
        rows: &ViewRows,
    ) -> Result<(), String> {
        if self.overlaps_truncation(start) {
            return Ok(());
        }
        let mut unexplained = rows.clone();
        let mut required_count = 0;
        let promised = if start.awaits_refill { &start.acknowledged } else { &start.floors };
        for row in all_rows() {
            let cells = Column::ALL.map(|column| self.candidates(&start.floors, now, row, column));
            let promised = Column::ALL.map(|column| self.candidates(promised, now, row, column));
            let [_, keys, values] = &cells;
            let [_, promised_keys, promised_values] = &promised;
            for partition in partitions.clone() {
                let (is_allowed, is_required) = match shape {
                    Shape::ByColumn => {
                        let is_match = |(_, key): &Candidate| *key == Some(partition);
                        (keys.iter().any(is_match), promised_keys.iter().all(is_match))
                    }
                    Shape::Permuted if partition == row.1 && partition > 0 => {
                        let is_live = |(_, value): &Candidate| value.is_some();
                        let may_be_live = cells.iter().flatten().any(is_live);
                        (may_be_live, promised.iter().any(|cell| cell.iter().all(is_live)))
                    }
                    Shape::Filtered if partition != 1 => {
                        let is_match = |(_, key): &Candidate| *key == Some(partition);
                        let has_value = promised_values.iter().all(|(_, v)| shape.accepts(row, *v));
                        (keys.iter().any(is_match), has_value && promised_keys.iter().all(is_match))
                    }
                    Shape::Permuted | Shape::Filtered => (false, false),
                };
                required_count += u64::from(is_required);
                let problem = match unexplained.remove(&(partition, row)) {
                    None if is_required => "missing view row",
                    Some(_) if !is_allowed => "superseded view row",
                    Some(v) if !shape.accepts(row, v) => "unfiltered view row",
                    Some(v) if values.iter().all(|(_, value)| *value != v) => "stale view row",
                    _ => continue,
                };
                return Err(format!(
                    "{problem} {row:?} in partition {partition}; marker, k and v are {cells:?}"
                ));
            }
        }
        if !unexplained.is_empty() {
            return Err(format!("view rows outside the query: {unexplained:?}"));
        }
        self.count("view reads checked", 1);
        self.count("view reads before a refill", u64::from(start.awaits_refill));
        self.count("view rows required", required_count);
        Ok(())
    }

    fn overlaps_truncation(&self, start: &ReadStart) -> bool {
        self.truncating.is_some() || start.truncations != self.truncations
    }

    fn raise_floor(&mut self, row: RowId, column: Column, timestamp: Timestamp) {
        let cell = &mut self.cells[cell_index(row, column)];
        if cell.versions.contains_key(&timestamp) {
            cell.floor = cell.floor.max(timestamp);
        }
    }

    /// Returns the values that a read may see, oldest first.
    fn candidates(
        &self,
        floors: &[Timestamp],
        now: &Range<i32>,
        row: RowId,
        column: Column,
    ) -> Vec<Candidate> {
        let index = cell_index(row, column);
        let mut candidates = Vec::new();
        for (timestamp, version) in self.cells[index].versions.range(floors[index]..) {
            if now.start < version.expires_at {
                candidates.push((*timestamp, version.value));
            }
            if now.end >= version.expires_at {
                candidates.push((*timestamp, None));
            }
        }
        candidates
    }
}

/// The timestamp of a version, and its value unless it is deleted or has expired.
type Candidate = (Timestamp, Option<u64>);

#[cfg(test)]
mod tests {
    use super::*;

    const ROW: RowId = (0, 1);
    const NOW: Range<i32> = 100..100;

    fn begin_update(model: &mut ViewModel, timestamp: Timestamp, k: u64) -> Write {
        let v = Some(timestamp.cast_unsigned());
        let cells = vec![(ROW, Column::K, Some(k)), (ROW, Column::V, v)];
        let write = Write { timestamp, expires_at: i32::MAX, cells };
        model.begin(&write);
        write
    }

    /// Returns the first word of the violation, if any, of a scan that returns `ROW` as `(k, v)`.
    fn scan(model: &mut ViewModel, rows: &[(u64, u64)]) -> Option<String> {
        let rows = rows.iter().map(|(k, v)| ((*k, ROW), Some(*v))).collect();
        let start = model.begin_read();
        let violation = model.observe_view(&start, &NOW, Shape::ByColumn, 0..KEY_VALUES, &rows);
        Some(violation.err()?.split(' ').next()?.to_owned())
    }

    #[test]
    fn settled_row_has_one_valid_result() {
        let mut model = ViewModel::default();
        for (timestamp, k) in [(10, 0), (20, 1)] {
            let write = begin_update(&mut model, timestamp, k);
            model.acknowledge(&write, 0);
        }
        assert_eq!(scan(&mut model, &[(1, 20)]), None);
        assert_eq!(scan(&mut model, &[]).as_deref(), Some("missing"));
        assert_eq!(scan(&mut model, &[(0, 10), (1, 20)]).as_deref(), Some("superseded"));
        assert_eq!(scan(&mut model, &[(1, 10)]).as_deref(), Some("stale"));
    }

    #[test]
    fn failed_write_is_required_once_the_base_has_returned_it() {
        let mut model = ViewModel::default();
        begin_update(&mut model, 10, 2);
        assert_eq!(scan(&mut model, &[]), None);
        assert_eq!(scan(&mut model, &[(2, 10)]), None);
        let start = model.begin_read();
        let base = BaseRows::from([(ROW, (Some(2), Some(10)))]);
        assert_eq!(model.observe_base(&start, &NOW, ROW.0, &base), Ok(()));
        assert_eq!(scan(&mut model, &[]).as_deref(), Some("missing"));
    }
}
