//! What a client may expect of a table that only it writes and changes: one statement after the
//! other, all of them at QUORUM.
//!
//! Each row is written once. One of which nobody knows whether it was written may show at any time,
//! also after a TRUNCATE: whoever was to write it may have stood still until then.

use std::collections::BTreeMap;

use helenus_platform::random::Random;
use helenus_schema::Schema;

use super::oracle::Value;

/// What a row has in the columns behind its key.
pub(crate) type Cells = Vec<Value>;

/// What is known of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Known {
    /// Nobody has said whether it was written.
    Unsure,
    /// Nobody has, but a quorum has shown it.
    Shown,
    /// It was acknowledged.
    Written,
    /// It was acknowledged, and so was a TRUNCATE after it.
    Gone,
}

#[derive(Debug)]
struct Row {
    cells: Cells,
    known: Known,
}

/// See the file's head.
#[derive(Debug)]
pub(crate) struct OwnTable {
    name: String,
    /// Those behind the key that are sure to be there, in the order in which they came.
    columns: Vec<String>,
    rows: BTreeMap<u64, Row>,
}

impl OwnTable {
    /// A table that was made with the columns `k` and `v`.
    pub(crate) fn new(name: String) -> Self {
        OwnTable { name, columns: vec!["v".to_owned()], rows: BTreeMap::new() }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn columns(&self) -> &[String] {
        &self.columns
    }

    /// Whether a schema has the table with all its columns.
    pub(crate) fn is_in(&self, schema: &Schema) -> bool {
        let table = schema.table("sim", &self.name);
        table.is_some_and(|table| self.columns.iter().all(|name| table.column(name).is_some()))
    }

    /// A column was added.
    pub(crate) fn added(&mut self, column: String) {
        self.columns.push(column);
    }

    /// The table was truncated.
    pub(crate) fn truncated(&mut self) {
        for row in self.rows.values_mut() {
            row.known = match row.known {
                Known::Written | Known::Gone => Known::Gone,
                Known::Shown | Known::Unsure => Known::Unsure,
            };
        }
    }

    /// Begins to write a row that has `value` in the first column and in the newest; the statement.
    pub(crate) fn insert(&mut self, key: u64, value: &str) -> String {
        let newest = self.columns.len().saturating_sub(1);
        let is_written = |at: usize| at == 0 || at == newest;
        let cell = |at: usize| is_written(at).then(|| value.to_owned());
        let cells: Cells = (0..self.columns.len()).map(cell).collect();
        let written = self.columns.iter().zip(&cells).filter(|(_, cell)| cell.is_some());
        let written: Vec<&str> = written.map(|(name, _)| name.as_str()).collect();
        let values = vec![format!("'{value}'"); written.len()].join(", ");
        let (table, written) = (&self.name, written.join(", "));
        let text = format!("INSERT INTO sim.{table} (k, {written}) VALUES ({key}, {values})");
        self.rows.insert(key, Row { cells, known: Known::Unsure });
        text
    }

    /// The row was acknowledged.
    pub(crate) fn acknowledge(&mut self, key: u64) {
        if let Some(row) = self.rows.get_mut(&key) {
            row.known = Known::Written;
        }
    }

    /// The row is known not to have been written.
    pub(crate) fn refuse(&mut self, key: u64) {
        self.rows.remove(&key);
    }

    /// Some row that there is, was, or may be.
    pub(crate) fn some_key(&self, random: &dyn Random) -> Option<u64> {
        let at = usize::try_from(random.below(self.rows.len() as u64)).unwrap_or(0);
        self.rows.keys().nth(at).copied()
    }

    /// The statement that reads a row, or all of them.
    pub(crate) fn select(&self, key: Option<u64>) -> String {
        let only = key.map_or_else(String::new, |key| format!(" WHERE k = {key}"));
        format!("SELECT k, {} FROM sim.{}{only}", self.columns.join(", "), self.name)
    }

    /// What such a read at QUORUM has found: the promises that this breaks. With `keeps_shown`, it is a
    /// promise itself.
    pub(crate) fn observe(
        &mut self,
        asked: Option<u64>,
        found: &BTreeMap<u64, Cells>,
        keeps_shown: bool,
    ) -> Vec<String> {
        let (table, width) = (&self.name, self.columns.len());
        let mut broken = Vec::new();
        for key in found.keys().copied().filter(|key| !self.rows.contains_key(key)) {
            broken.push(format!("{table} has row {key}, which nobody has written"));
        }
        for (key, row) in &mut self.rows {
            if asked.is_some_and(|asked| asked != *key) {
                continue;
            }
            // Columns that came later have nothing in it.
            let mut cells = row.cells.clone();
            cells.resize(width, None);
            match (row.known, found.get(key)) {
                (Known::Written | Known::Shown, None) => {
                    broken.push(format!("{table} lacks row {key}, which is {:?}", row.known));
                }
                (Known::Gone, Some(_)) => {
                    broken.push(format!("{table} has row {key}, which a TRUNCATE has removed"));
                }
                (_, Some(shown)) if *shown != cells => {
                    broken.push(format!("{table} has {shown:?} and not {cells:?} in row {key}"));
                }
                (Known::Unsure, Some(_)) if keeps_shown => row.known = Known::Shown,
                _ => {}
            }
        }
        broken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A table with a row that was written, one of which nobody knows, and one that was refused.
    fn table() -> OwnTable {
        let mut table = OwnTable::new("t".to_owned());
        for key in 1..=3 {
            table.insert(key, "a");
        }
        table.acknowledge(1);
        table.refuse(3);
        table
    }

    fn rows(keys: &[u64]) -> BTreeMap<u64, Cells> {
        keys.iter().map(|key| (*key, vec![Some("a".to_owned())])).collect()
    }

    #[test]
    fn what_was_written_stays_and_what_may_have_been_may_come() {
        let mut table = table();
        assert_eq!(table.observe(None, &rows(&[1]), true), Vec::<String>::new());
        assert_eq!(table.observe(None, &rows(&[]), true).len(), 1);
        assert_eq!(table.observe(None, &rows(&[1, 3]), true).len(), 1);
        assert_eq!(table.observe(None, &rows(&[1, 2]), true).len(), 0);
        assert_eq!(table.observe(None, &rows(&[1]), true).len(), 1, "it was shown");
        assert_eq!(table.observe(Some(2), &rows(&[2]), true).len(), 0);
    }

    #[test]
    fn what_was_truncated_stays_away() {
        let mut table = table();
        table.observe(None, &rows(&[1, 2]), true);
        table.truncated();
        assert_eq!(table.observe(None, &rows(&[]), true).len(), 0);
        assert_eq!(table.observe(None, &rows(&[2]), true).len(), 0, "it may be written only now");
        assert_eq!(table.observe(None, &rows(&[1, 2]), true).len(), 1);
        table.insert(4, "a");
        table.acknowledge(4);
        assert_eq!(table.observe(None, &rows(&[2]), true).len(), 1);
        assert_eq!(table.observe(None, &rows(&[2, 4]), true).len(), 0);
    }

    #[test]
    fn rows_have_something_in_columns_that_were_there_before_them() {
        let mut table = table();
        table.added("a1".to_owned());
        table.added("a2".to_owned());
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
        let lacking = vec![cell("b"), None, None];
        assert_eq!(table.observe(None, &BTreeMap::from([(1, old), (4, lacking)]), true).len(), 1);
    }
}
