//! Read commands and sinks.

pub use helenus_platform::budget::Budget;

use super::batch::{BatchOptions, RowBatch};
use super::blocks::BlockList;
use super::filter::RowSelection;
use super::recent_writes::RecentWrites;
use crate::error::{Error, Result};
use crate::model::{
    ColumnSet, DroppedColumns, PartitionBound, PartitionKey, PositionRange, ReadScope, ReadTime,
    RowRef, Slice, TableId, Token,
};

/// A read of one table.
#[derive(Clone, Debug)]
pub struct ReadCommand {
    /// The table to read.
    pub table: TableId,
    /// The partitions to read.
    pub partitions: Partitions,
    /// Clustering slices to read in every partition, disjoint and ascending even if `reversed`. If
    /// empty, only partitions with a live static row are returned.
    pub slices: Vec<PositionRange>,
    /// Returns each partition's rows in descending order. Partition order is never reversed.
    pub reversed: bool,
    /// The columns to return. Row existence is determined from all columns.
    pub columns: ColumnSet,
    /// The request's time for TTL evaluation, in seconds since the Unix epoch.
    pub now: i64,
    /// Per-partition row limit, or `u32::MAX` for none.
    pub rows_per_partition_max: u32,
    /// Returns only the partitions and their static rows, without clustered rows.
    pub distinct: bool,
    /// The read fails with `ReadStatus::TombstoneLimit` after scanning more tombstones than this.
    pub tombstones_max: u64,
    /// Narrows the rows within the partitions and slices.
    pub selection: RowSelection,
    /// The read neither adds blocks to the block cache nor affects its eviction order.
    pub bypass_cache: bool,
}

impl ReadCommand {
    /// Creates a forward read of all rows and columns, without limits.
    pub fn new(table: TableId, partitions: Partitions, now: i64) -> ReadCommand {
        ReadCommand::of_slices(table, partitions, vec![PositionRange::full()], now)
    }

    /// Returns the bound at which the read of each partition begins, if it has any slice.
    #[inline]
    pub(super) fn first_position(&self) -> Option<&[u8]> {
        Some(if self.reversed { &self.slices.last()?.end } else { &self.slices.first()?.start })
    }

    /// Like [`Self::new`], but reads only the rows in `slices`.
    #[inline]
    pub fn of_slices(
        table: TableId,
        partitions: Partitions,
        slices: Vec<PositionRange>,
        now: i64,
    ) -> ReadCommand {
        ReadCommand {
            table,
            partitions,
            slices,
            reversed: false,
            columns: ColumnSet::All,
            now,
            rows_per_partition_max: u32::MAX,
            distinct: false,
            tombstones_max: u64::MAX,
            selection: RowSelection::All,
            bypass_cache: false,
        }
    }

    /// Returns the same read of other partitions, without copying this command's keys.
    #[must_use]
    pub fn for_partitions(&self, partitions: Partitions) -> ReadCommand {
        ReadCommand {
            partitions,
            slices: self.slices.clone(),
            columns: self.columns.clone(),
            selection: self.selection.clone(),
            ..*self
        }
    }

    /// Returns whether rows may be passed on in batches, which keep no count per partition.
    #[inline]
    pub(crate) fn allows_batches(&self) -> bool {
        !self.reversed && !self.distinct && self.rows_per_partition_max == u32::MAX
    }

    /// Returns what the read sees of each row at `time`.
    #[inline]
    pub(crate) fn scope<'a>(
        &'a self,
        time: ReadTime,
        dropped_columns: &'a DroppedColumns,
    ) -> ReadScope<'a> {
        ReadScope { time, columns: &self.columns, dropped_columns }
    }

    /// Validates the command.
    pub(crate) fn validate(&self) -> Result<()> {
        let is_ordered = |pair: &[PositionRange]| matches!(pair, [a, b] if a.end <= b.start);
        let slices = &self.slices;
        if !slices.windows(2).all(is_ordered) || slices.iter().any(|s| s.start > s.end) {
            return Err(Error::invalid("slices must be ascending and disjoint"));
        }
        Ok(())
    }
}

/// The partitions selected by a read.
#[derive(Clone, Debug)]
pub enum Partitions {
    /// One partition.
    Single(PartitionKey),
    /// Distinct partitions, read in the given order.
    Many(Vec<PartitionKey>),
    /// All partitions between two bounds, in (token, key) order.
    Range {
        /// The start bound.
        start: PartitionBound,
        /// The end bound.
        end: PartitionBound,
    },
}

impl Partitions {
    /// Returns an inclusive token range that contains all selected partitions.
    pub fn token_bounds(&self) -> (Token, Token) {
        let (first, last) = match self {
            Partitions::Range { start, end } => (
                start.first_token(),
                match end {
                    PartitionBound::After(token) => Some(*token),
                    end => end.first_token(),
                },
            ),
            _ => {
                let tokens = self.keys().iter().map(|key| key.token);
                (tokens.clone().min(), tokens.max())
            }
        };
        (first.unwrap_or(Token(i64::MAX)), last.unwrap_or(Token(i64::MAX)))
    }

    /// Returns whether `key` is one of the selected partitions.
    pub fn contains(&self, key: &PartitionKey) -> bool {
        match self {
            Partitions::Range { start, end } => {
                start.is_before(key.as_ref()) && !end.is_before(key.as_ref())
            }
            _ => self.keys().contains(key),
        }
    }

    /// Returns the explicitly listed keys. Empty for a range.
    pub fn keys(&self) -> &[PartitionKey] {
        match self {
            Partitions::Single(key) => std::slice::from_ref(key),
            Partitions::Many(keys) => keys,
            Partitions::Range { .. } => &[],
        }
    }
}

/// The part of a partition that has been read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PartitionProgress {
    /// Only the partition deletion and static row.
    BeforeRows,
    /// Everything before this position or, in a reversed read, everything at or after it.
    UpTo(Slice),
    /// Everything that the command selects.
    Complete,
}

impl PartitionProgress {
    /// Returns the progress just after the row at `position`, in read order.
    pub(crate) fn after_row(position: &[u8], reversed: bool) -> PartitionProgress {
        PartitionProgress::UpTo(if reversed {
            Slice::copy(position)
        } else {
            // The smallest byte string greater than `position`.
            Slice::from([position, &[0]].concat())
        })
    }

    /// Returns the unread part of a slice.
    pub(crate) fn remaining_slice(&self, slice: &PositionRange, reversed: bool) -> PositionRange {
        let PositionRange { start, end } = slice.clone();
        match self {
            PartitionProgress::BeforeRows => PositionRange { start, end },
            PartitionProgress::UpTo(bound) if reversed => {
                PositionRange { start, end: end.min(bound.clone()) }
            }
            PartitionProgress::UpTo(bound) => {
                PositionRange { start: start.max(bound.clone()), end }
            }
            PartitionProgress::Complete => PositionRange { end: start.clone(), start },
        }
    }
}

/// Receives the results of a read, in order.
pub trait Sink {
    /// Starts a partition that has a live static row or a live row. If a read resumes in the middle
    /// of a partition that has already returned a row, this is called only if another row follows.
    fn partition(&mut self, _key: &PartitionKey, _static_row: Option<RowRef<'_>>) -> Flow {
        Flow::Continue
    }

    /// Receives a live row, containing only the live cells of the selected columns.
    fn row(&mut self, position: &[u8], row: RowRef<'_>) -> Flow;

    /// Ends the current partition. Not called after `Flow::Stop`.
    fn end_partition(&mut self) -> Flow {
        Flow::Continue
    }

    /// Returns `Some` if the sink also takes rows through [`Sink::batch`]. The result must not change
    /// during a read.
    fn batch_options(&self) -> Option<&BatchOptions> {
        None
    }

    /// Receives consecutive live rows. The read counts all of them as consumed, whatever this returns.
    fn batch(&mut self, _batch: &RowBatch<'_>) -> Flow {
        unreachable!("a sink with batch options implements `batch`")
    }

    /// Returns the record in which the read collects recent data, live or not, if there is one.
    fn recent_writes(&mut self) -> Option<&mut RecentWrites> {
        None
    }
}

/// A closure is a sink that receives rows and ignores partition boundaries.
impl<F: FnMut(&[u8], RowRef<'_>) -> Flow> Sink for F {
    fn row(&mut self, position: &[u8], row: RowRef<'_>) -> Flow {
        self(position, row)
    }
}

/// A sink's instruction to the read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flow {
    /// Continue reading.
    Continue,
    /// Skip the rest of this partition.
    NextPartition,
    /// End the read with `ReadStatus::Stopped`.
    Stop,
}

/// The outcome of one call to `read`.
#[derive(Debug)]
#[must_use]
pub enum ReadStatus {
    /// All selected data has been passed to the sink.
    Done,
    /// The sink returned `Flow::Stop`, or the read has paused; see `Cursor::pause`.
    Stopped,
    /// These blocks must be fetched with `Engine::fetch` before the read can resume.
    NeedsBlocks(BlockList),
    /// The budget is exhausted. Call again with the same cursor.
    Yield,
    /// The read scanned more tombstones than the command allows.
    TombstoneLimit,
}

impl ReadStatus {
    /// Returns whether the read is unfinished and retains its snapshot.
    pub fn is_suspended(&self) -> bool {
        matches!(self, ReadStatus::NeedsBlocks(_) | ReadStatus::Yield)
    }
}
