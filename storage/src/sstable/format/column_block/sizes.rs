//! The space that each column takes in a file's column blocks.
//!
//! ```text
//! section `column_sizes` := varint bytes of keys, of clustering positions, of timestamps, of the rest
//!                           to the end: varint column id, varint bytes
//!                           The id 2^32 stands for the number of rows instead.
//! ```
//!
//! The section is empty if every block was stored as rows.

use std::collections::BTreeMap;

use helenus_platform::codec::{CodecError, Put, Reader};

use crate::model::ColumnId;

const ROW_COUNT_ID: u64 = 1 << 32;

/// The stored bytes of column blocks, by what they hold. Row blocks are not included.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ColumnSizes {
    /// Partition keys.
    pub key_bytes: u64,
    /// Clustering keys.
    pub clustering_bytes: u64,
    /// The write times and TTLs of rows.
    pub timestamp_bytes: u64,
    /// Static rows, deletions and the structure of the blocks.
    pub other_bytes: u64,
    /// The cells of each regular column.
    pub columns: BTreeMap<ColumnId, u64>,
    /// The rows in the blocks. Release 0.10 did not record it.
    pub rows: u64,
}

impl ColumnSizes {
    /// Adds the sizes of `other`.
    pub fn merge(&mut self, other: &ColumnSizes) {
        self.key_bytes = self.key_bytes.saturating_add(other.key_bytes);
        self.clustering_bytes = self.clustering_bytes.saturating_add(other.clustering_bytes);
        self.timestamp_bytes = self.timestamp_bytes.saturating_add(other.timestamp_bytes);
        self.other_bytes = self.other_bytes.saturating_add(other.other_bytes);
        self.rows = self.rows.saturating_add(other.rows);
        for (column, bytes) in &other.columns {
            let total = self.columns.entry(*column).or_default();
            *total = total.saturating_add(*bytes);
        }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        if *self == ColumnSizes::default() {
            return;
        }
        for bytes in [self.key_bytes, self.clustering_bytes, self.timestamp_bytes, self.other_bytes]
        {
            out.put_varint(bytes);
        }
        for (column, bytes) in &self.columns {
            out.put_varint(column.0.into());
            out.put_varint(*bytes);
        }
        out.put_varint(ROW_COUNT_ID);
        out.put_varint(self.rows);
    }

    pub(crate) fn decode(section: &[u8]) -> Result<ColumnSizes, CodecError> {
        if section.is_empty() {
            return Ok(ColumnSizes::default());
        }
        let mut reader = Reader::new(section);
        let mut sizes = ColumnSizes {
            key_bytes: reader.varint()?,
            clustering_bytes: reader.varint()?,
            timestamp_bytes: reader.varint()?,
            other_bytes: reader.varint()?,
            ..ColumnSizes::default()
        };
        while !reader.is_empty() {
            let (id, value) = (reader.varint()?, reader.varint()?);
            match u32::try_from(id) {
                Ok(id) => drop(sizes.columns.insert(ColumnId(id), value)),
                Err(_) if id == ROW_COUNT_ID => sizes.rows = value,
                Err(_) => return Err(reader.error("column id")),
            }
        }
        Ok(sizes)
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        2 * self.columns.len() * size_of::<(ColumnId, u64)>()
    }
}
