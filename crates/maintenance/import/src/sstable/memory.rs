//! A partition that is read into memory instead of being converted.

use std::collections::BTreeMap;
use std::ops::Bound;

use helenus_storage::model::{Deletion, PartitionHeader, RowRef};

use super::Result;
use crate::output::PartitionSink;

/// One SSTable's version of a partition.
pub(crate) struct Partition {
    pub(crate) header: PartitionHeader,
    /// The encoded rows, by position.
    pub(crate) rows: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The range deletion that applies from each position onwards.
    markers: BTreeMap<Vec<u8>, Deletion>,
}

impl Partition {
    pub(super) fn new(header: PartitionHeader) -> Partition {
        Partition { header, rows: BTreeMap::new(), markers: BTreeMap::new() }
    }

    /// Returns whether a partition, range or row deletion shadows a write to the row at `position`.
    pub(crate) fn deletes(&self, position: &[u8], timestamp: i64) -> Result<bool> {
        if let Some(row) = self.rows.get(position)
            && RowRef::parse(row)?.deletion().deletes(timestamp)
        {
            return Ok(true);
        }
        let before = (Bound::Unbounded, Bound::Included(position));
        let marker = self.markers.range::<[u8], _>(before).next_back();
        let is_in_range = marker.is_some_and(|(_, deletion)| deletion.deletes(timestamp));
        Ok(is_in_range || self.header.deletion.deletes(timestamp))
    }
}

impl PartitionSink for Partition {
    fn open_deletion(&self) -> Deletion {
        self.markers.last_key_value().map_or(Deletion::NONE, |(_, deletion)| *deletion)
    }

    fn marker(&mut self, position: Vec<u8>, deletion: Deletion) -> Result<()> {
        self.markers.insert(position, deletion);
        Ok(())
    }

    fn row(&mut self, position: Vec<u8>, row: Vec<u8>) -> Result<()> {
        self.rows.insert(position, row);
        Ok(())
    }
}
