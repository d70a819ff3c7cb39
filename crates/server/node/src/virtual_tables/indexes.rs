//! The tables that report the state of secondary indexes on this node.

use helenus_schema::system::values::{Cell, boolean, double, text};
use helenus_schema::{Index, IndexClass, Schema, Table};
use helenus_storage::IndexStatus;

use super::{NodeVirtualTables, number};
use crate::reports::index_status;

impl NodeVirtualTables {
    /// Builds at most one row per index. `row` returns the cells after the keyspace and index name.
    fn rows_per_index(
        &self,
        schema: &Schema,
        row: impl Fn(&Table, &Index, IndexStatus) -> Option<Vec<Cell>>,
    ) -> Vec<Vec<Cell>> {
        let tables = schema.tables().values();
        let indexes =
            tables.flat_map(|table| table.indexes.iter().map(move |index| (table, index)));
        let rows = indexes.filter_map(|(table, index)| {
            let cells = row(table, index, index_status(self.replica.engine(), table, index))?;
            Some([vec![text(&table.keyspace), text(&index.name)], cells].concat())
        });
        rows.collect()
    }

    /// Returns the built indexes. As in Cassandra, the column `table_name` holds the keyspace.
    pub(super) fn index_info(&self, schema: &Schema) -> Vec<Vec<Cell>> {
        self.rows_per_index(schema, |_, _, status| status.is_built().then(|| vec![None]))
    }

    /// Returns the SAI indexes, which are always queryable. The analyzer's Java class and the term
    /// encoding have no equivalent and are null.
    pub(super) fn sai_column_indexes(&self, schema: &Schema) -> Vec<Vec<Cell>> {
        self.rows_per_index(schema, |table, index, status| {
            let column = text(&table.column_by_id(index.column)?.name);
            let [is_building, is_queryable] = [!status.is_built(), true].map(boolean);
            (index.class == IndexClass::Sai)
                .then(|| vec![None, column, is_building, is_queryable, None, text(&table.name)])
        })
    }

    /// Returns the build progress and size of the indexes of all classes.
    pub(super) fn indexes(&self, schema: &Schema) -> Vec<Vec<Cell>> {
        self.rows_per_index(schema, |table, index, status| {
            let ratio = status.data_bytes_indexed as f64 / status.data_bytes.max(1) as f64;
            Some(vec![
                text(&table.column_by_id(index.column)?.name),
                double(if status.is_built() { 1.0 } else { ratio }),
                number(status.sstables_indexed as u64),
                boolean(!status.is_built()),
                boolean(true),
                number(status.file_bytes),
                number(status.heap_bytes),
                number(status.sstables as u64),
                text(&table.name),
            ])
        })
    }
}
