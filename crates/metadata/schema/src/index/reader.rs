//! Compiles columns and indexes into the readers of their stored values.

use helenus_filter::{ColumnLocation, ColumnPart, ColumnReader};
use helenus_storage::index::{IndexOptions, Similarity};

use super::{Index, IndexClass, IndexTarget};
use crate::{Column, ColumnKind, Table};

impl Table {
    /// Returns a reader for the `target` of `column`, without text analysis.
    pub fn column_reader(&self, column: &Column, target: IndexTarget) -> ColumnReader {
        let location = match column.kind {
            ColumnKind::PartitionKey => ColumnLocation::PartitionKey {
                index: column.position,
                count: self.partition_key.len(),
            },
            ColumnKind::Clustering => {
                let prefix = self.clustering.iter().take(column.position + 1);
                ColumnLocation::Clustering(prefix.map(|c| (c.ty.clone(), c.descending)).collect())
            }
            ColumnKind::Static => ColumnLocation::Static(column.id),
            ColumnKind::Regular => ColumnLocation::Regular(column.id),
        };
        let part = match target {
            IndexTarget::Simple | IndexTarget::Full => ColumnPart::Whole,
            IndexTarget::Values => ColumnPart::Values,
            IndexTarget::Keys => ColumnPart::Keys,
            IndexTarget::Entries => ColumnPart::Entries,
        };
        ColumnReader::new(location, column.ty.clone(), part)
    }
}

impl Index {
    /// Returns a boolean option. As in Java, anything but `true` is false.
    pub(super) fn flag(&self, name: &str) -> Option<bool> {
        self.options.get(name).map(|value| value.eq_ignore_ascii_case("true"))
    }

    /// Returns the reader of the indexed values, or `None` if `table` lacks the column.
    pub fn reader(&self, table: &Table) -> Option<ColumnReader> {
        let reader = table.column_reader(table.column_by_id(self.column)?, self.target);
        Some(reader.with_analyzer(self.analyzer()))
    }

    /// Returns the similarity function if this is a vector index.
    pub fn similarity(&self, table: &Table) -> Option<Similarity> {
        if self.class != IndexClass::Sai || !table.column_by_id(self.column)?.ty.is_vector() {
            return None;
        }
        Some(match self.options.get("similarity_function") {
            Some(name) if name.eq_ignore_ascii_case("dot_product") => Similarity::DotProduct,
            Some(name) if name.eq_ignore_ascii_case("euclidean") => Similarity::Euclidean,
            _ => Similarity::Cosine,
        })
    }

    /// Returns the storage engine's definition of this index.
    ///
    /// Returns `None` for a vector index on a static or key column, whose queries scan the table.
    pub fn engine_options(&self, table: &Table) -> Option<IndexOptions> {
        self.reader(table)?.into_index(self.similarity(table))
    }
}
