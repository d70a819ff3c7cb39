//! Oracle for a table that a single client writes and alters, sequentially and at QUORUM.
//!
//! Each row is written once. A row whose write has an unknown outcome may appear at any time, even
//! after a TRUNCATE, because its coordinator may have been paused until then.

use std::collections::BTreeMap;

use helenus_platform::random::Random;
use helenus_schema::Schema;

use super::oracle::Value;

/// The values of a row's non-key columns.
pub(crate) type Cells = Vec<Value>;

/// The oracle's knowledge of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RowState {
    /// The write's outcome is unknown.
    Indeterminate,
    /// Unacknowledged, but returned by a quorum read.
    Observed,
    /// The write was acknowledged.
    Acknowledged,
    /// The write and a later TRUNCATE were both acknowledged.
    Truncated,
}

#[derive(Debug)]
struct Row {
    cells: Cells,
    state: RowState,
}

/// Expected state of a table that only one client uses.
#[derive(Debug)]
pub(crate) struct PrivateTable {
    name: String,
    /// Non-key columns known to exist, in the order they were added.
    columns: Vec<String>,
    rows: BTreeMap<u64, Row>,
}

impl PrivateTable {
    /// Creates the state for a new table with columns `k` and `v`.
    pub(crate) fn new(name: String) -> Self {
        PrivateTable { name, columns: vec!["v".to_owned()], rows: BTreeMap::new() }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn columns(&self) -> &[String] {
        &self.columns
    }

    /// Returns whether `schema` contains the table with all its columns.
    pub(crate) fn exists_in(&self, schema: &Schema) -> bool {
        let table = schema.table("sim", &self.name);
        table.is_some_and(|table| self.columns.iter().all(|name| table.column(name).is_some()))
    }

    /// Records an acknowledged column addition.
    pub(crate) fn add_column(&mut self, column: String) {
        self.columns.push(column);
    }

    /// Records an acknowledged TRUNCATE.
    pub(crate) fn truncate(&mut self) {
        for row in self.rows.values_mut() {
            row.state = match row.state {
                RowState::Acknowledged | RowState::Truncated => RowState::Truncated,
                RowState::Observed | RowState::Indeterminate => RowState::Indeterminate,
            };
        }
    }

    /// Starts a write of `value` to the first and newest columns, and returns its statement.
    pub(crate) fn insert(&mut self, key: u64, value: &str) -> String {
        let newest_column = self.columns.len().saturating_sub(1);
        let is_written = |index: usize| index == 0 || index == newest_column;
        let cell = |index: usize| is_written(index).then(|| value.to_owned());
        let cells: Cells = (0..self.columns.len()).map(cell).collect();
        let written = self.columns.iter().zip(&cells).filter(|(_, cell)| cell.is_some());
        let written: Vec<&str> = written.map(|(name, _)| name.as_str()).collect();
        let values = vec![format!("'{value}'"); written.len()].join(", ");
        let (table, written) = (&self.name, written.join(", "));
        let text = format!("INSERT INTO sim.{table} (k, {written}) VALUES ({key}, {values})");
        self.rows.insert(key, Row { cells, state: RowState::Indeterminate });
        text
    }

    /// Records that the row's write was acknowledged.
    pub(crate) fn acknowledge(&mut self, key: u64) {
        if let Some(row) = self.rows.get_mut(&key) {
            row.state = RowState::Acknowledged;
        }
    }

    /// Records that the row's write definitely had no effect.
    pub(crate) fn reject(&mut self, key: u64) {
        self.rows.remove(&key);
    }

    /// Returns a random key that was or may have been written.
    pub(crate) fn random_key(&self, random: &dyn Random) -> Option<u64> {
        let index = usize::try_from(random.below(self.rows.len() as u64)).unwrap_or(0);
        self.rows.keys().nth(index).copied()
    }

    /// Returns the statement that reads one row, or all rows.
    pub(crate) fn select(&self, key: Option<u64>) -> String {
        let restriction = key.map_or_else(String::new, |key| format!(" WHERE k = {key}"));
        format!("SELECT k, {} FROM sim.{}{restriction}", self.columns.join(", "), self.name)
    }

    /// Checks the result of a QUORUM read and returns the violations. With `is_monotonic`, observed
    /// rows must persist.
    pub(crate) fn observe(
        &mut self,
        selected_key: Option<u64>,
        rows: &BTreeMap<u64, Cells>,
        is_monotonic: bool,
    ) -> Vec<String> {
        let (table, width) = (&self.name, self.columns.len());
        let mut violations = Vec::new();
        for key in rows.keys().copied().filter(|key| !self.rows.contains_key(key)) {
            violations.push(format!("{table} has row {key}, which was never written"));
        }
        for (key, row) in &mut self.rows {
            if selected_key.is_some_and(|selected_key| selected_key != *key) {
                continue;
            }
            // Columns added later are null.
            let mut cells = row.cells.clone();
            cells.resize(width, None);
            match (row.state, rows.get(key)) {
                (RowState::Acknowledged | RowState::Observed, None) => {
                    violations
                        .push(format!("{table} is missing row {key}, which is {:?}", row.state));
                }
                (RowState::Truncated, Some(_)) => {
                    violations
                        .push(format!("{table} has row {key}, which was removed by TRUNCATE"));
                }
                (_, Some(observed)) if *observed != cells => {
                    violations
                        .push(format!("{table} row {key} is {observed:?}, expected {cells:?}"));
                }
                (RowState::Indeterminate, Some(_)) if is_monotonic => {
                    row.state = RowState::Observed
                }
                _ => {}
            }
        }
        violations
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a table with one acknowledged, one indeterminate and one rejected row.
    fn table() -> PrivateTable {
        let mut table = PrivateTable::new("t".to_owned());
        for key in 1..=3 {
            table.insert(key, "a");
        }
        table.acknowledge(1);
        table.reject(3);
        table
    }

    fn rows(keys: &[u64]) -> BTreeMap<u64, Cells> {
        keys.iter().map(|key| (*key, vec![Some("a".to_owned())])).collect()
    }

    #[test]
    fn acknowledged_rows_persist_and_indeterminate_rows_may_appear() {
        let mut table = table();
        assert_eq!(table.observe(None, &rows(&[1]), true), Vec::<String>::new());
        assert_eq!(table.observe(None, &rows(&[]), true).len(), 1);
        assert_eq!(table.observe(None, &rows(&[1, 3]), true).len(), 1);
        assert_eq!(table.observe(None, &rows(&[1, 2]), true).len(), 0);
        assert_eq!(table.observe(None, &rows(&[1]), true).len(), 1, "row 2 was observed earlier");
        assert_eq!(table.observe(Some(2), &rows(&[2]), true).len(), 0);
    }

    #[test]
    fn truncated_rows_must_not_reappear() {
        let mut table = table();
        table.observe(None, &rows(&[1, 2]), true);
        table.truncate();
        assert_eq!(table.observe(None, &rows(&[]), true).len(), 0);
        assert_eq!(
            table.observe(None, &rows(&[2]), true).len(),
            0,
            "the write may land after the truncation"
        );
        assert_eq!(table.observe(None, &rows(&[1, 2]), true).len(), 1);
        table.insert(4, "a");
        table.acknowledge(4);
        assert_eq!(table.observe(None, &rows(&[2]), true).len(), 1);
        assert_eq!(table.observe(None, &rows(&[2, 4]), true).len(), 0);
    }

    #[test]
    fn rows_are_null_in_columns_added_later() {
        let mut table = table();
        table.add_column("a1".to_owned());
        table.add_column("a2".to_owned());
        let text = "INSERT INTO sim.t (k, v, a2) VALUES (4, 'b', 'b')";
        assert_eq!(table.insert(4, "b"), text);
        table.acknowledge(4);
        assert_eq!(table.select(Some(4)), "SELECT k, v, a1, a2 FROM sim.t WHERE k = 4");
        let cell = |text: &str| Some(text.to_owned());
        let old = vec![cell("a"), None, None];
        let new = vec![cell("b"), None, cell("b")];
        assert_eq!(
            table.observe(None, &BTreeMap::from([(1, old.clone()), (4, new)]), true).len(),
            0
        );
        let incomplete = vec![cell("b"), None, None];
        assert_eq!(
            table.observe(None, &BTreeMap::from([(1, old), (4, incomplete)]), true).len(),
            1
        );
    }
}
