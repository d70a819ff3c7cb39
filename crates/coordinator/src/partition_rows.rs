//! Some rows of one partition, as writes that read first want and find them.

use std::collections::BTreeMap;

use helenus_storage::model::counter::{self, CounterId, Shard};
use helenus_storage::model::{
    ColumnId, ColumnSet, Entry, PartitionKey, PositionRange, RowRef, TableId,
};
use helenus_storage::{Flow, Partitions, ReadCommand, Sink};

use helenus_common::error::Result;

/// What one partition is asked for: its static row, and these.
#[derive(Debug, Default)]
pub struct WantedRows {
    /// Rows by position.
    rows: Vec<Vec<u8>>,
    /// Its first row, whichever that is.
    first_row: bool,
}

impl WantedRows {
    /// Asks for a row.
    pub fn row(&mut self, position: &[u8]) {
        if !self.rows.iter().any(|other| other == position) {
            self.rows.push(position.to_vec());
        }
    }

    /// Asks for the first row, unless some are named.
    pub fn first_row(&mut self) {
        self.first_row = true;
    }

    /// The command that reads them, stepping over at most so many tombstones.
    pub fn command(
        mut self,
        table: TableId,
        key: PartitionKey,
        now_seconds: i64,
        tombstones_max: u64,
    ) -> ReadCommand {
        self.rows.sort_unstable();
        let mut slices: Vec<PositionRange> = self.rows.iter().map(|row| range_of(row)).collect();
        let mut command = ReadCommand::new(table, Partitions::One(key), now_seconds);
        if slices.is_empty() && self.first_row {
            slices.push(PositionRange::whole());
            command.rows_per_partition_max = 1;
        }
        command.slices = slices;
        command.columns = ColumnSet::All;
        command.tombstones_max = tombstones_max;
        command
    }
}

/// The range that holds just the row at `position`.
fn range_of(position: &[u8]) -> PositionRange {
    let components = position.split_last().map_or(&[][..], |(_, components)| components);
    PositionRange::of_prefix(components)
}

/// The rows found in one partition.
#[derive(Debug, Default)]
pub struct PartitionRows {
    /// The static row.
    pub static_row: Option<Vec<u8>>,
    /// Rows by position.
    pub rows: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl PartitionRows {
    /// The bytes of the row at `position`, or of the static row without one, if it was found.
    pub fn row(&self, position: Option<&[u8]>) -> Option<&[u8]> {
        match position {
            Some(position) => self.rows.get(position).map(Vec::as_slice),
            None => self.static_row.as_deref(),
        }
    }

    /// A node's shard of a counter, if it has counted before.
    ///
    /// # Errors
    /// The row is damaged.
    pub fn shard(
        &self,
        position: Option<&[u8]>,
        column: ColumnId,
        id: CounterId,
    ) -> Result<Option<Shard>> {
        let Some(row) = self.row(position) else { return Ok(None) };
        for entry in RowRef::parse(row)?.entries() {
            if let Entry::Cell(cell) = entry?
                && cell.column == column
            {
                return Ok(counter::find(cell.value, id)?);
            }
        }
        Ok(None)
    }
}

impl Sink for PartitionRows {
    fn partition(&mut self, _: &PartitionKey, static_row: Option<RowRef<'_>>) -> Flow {
        self.static_row = static_row.map(|row| row.bytes().to_vec());
        Flow::Continue
    }

    fn row(&mut self, position: &[u8], row: RowRef<'_>) -> Flow {
        self.rows.insert(position.to_vec(), row.bytes().to_vec());
        Flow::Continue
    }

    fn end_partition(&mut self) -> Flow {
        Flow::Continue
    }
}
