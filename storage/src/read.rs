//! The read path.
//!
//! ```text
//! memtables, SSTables      source      one input, by partition and position
//!         |                selection   the inputs that a command needs
//!         |                candidates  the rows that an index proposes; `ranked` keeps the best
//!         v                partitions  the inputs that contain the next partition
//!  UnfilteredIterator      merge       their rows and markers as one sequence
//!         |
//!         v
//!      Consumer            LiveRows, which feeds a Sink, or a replica page
//! ```
//!
//! A scan reads column blocks through a `column_cursor`, and passes many rows at once to its consumer as
//! a `batch`. For an aggregate, `batch_merge` builds those from all sources, and may add them to a `digest`.
//!
//! A `lookup` of many single rows bypasses the iterator, as long as they are in memory.
//!
//! Reads never block. They suspend when the work budget is exhausted or a block is not cached.

mod batch;
mod batch_merge;
mod blocks;
mod candidates;
mod column_cursor;
mod command;
mod cursor;
mod digest;
mod filter;
mod live;
mod lookup;
mod loose_rows;
mod merge;
mod merged_batch;
mod overwrite;
mod partition_rows;
mod partitions;
mod pending;
mod ranked;
mod recent_writes;
mod scan_block;
mod selection;
mod source;
mod tombstones;
mod unfiltered;

pub use batch::{BatchOptions, BlockCounts, ColumnValues, RowBatch, RowCounts};
pub use blocks::BlockList;
pub use command::{Budget, Flow, PartitionProgress, Partitions, ReadCommand, ReadStatus, Sink};
pub use cursor::Cursor;
pub use filter::{
    FilterDecoder, IndexLookup, RankBy, Ranking, RowFilter, RowKey, RowList, RowSelection,
};
pub use lookup::{LookupKeys, LookupStatus, RowLookup};
pub use recent_writes::RecentWrites;
pub use selection::{ReadExplanation, SourceDecision};

pub(crate) use batch::{BatchSource, CellVectors, ColumnScan, UnfilteredRow, select_rows};
pub(crate) use digest::ScanDigest;
pub(crate) use live::{LiveRowState, LiveRows};
pub(crate) use merge::RowMerger;
pub(crate) use partitions::PartitionScanner;
pub(crate) use recent_writes::newest_timestamp;
pub(crate) use source::{MergeSource, SeekStatus, SourceAccess, SourceItem};
pub(crate) use tombstones::{Marker, TombstoneCount, uses_index};
pub(crate) use unfiltered::{Consumer, ReadContext, UnfilteredIterator};
