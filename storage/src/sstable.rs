//! SSTables: immutable, sorted, checksummed files of one table's partitions.
//!
//! An SSTable is a sequence of blocks ordered by (token, partition key, clustering position), with
//! a two-level index of separators in the same order. The index serves as both the partition index
//! and the row index, so seeking into a partition of any size costs a few blocks, in either
//! direction.
//!
//! Suggested reading order: `format` (encoding; see docs/format/sstable.md), `writer`, `table`,
//! `block_cursor` (blocks), `cursor` (partitions), `slice_read` and `run` (rows). `access` provides
//! blocking and non-blocking block access, and `metadata` loads filters and summaries through it.
//! `column_writer`, `column_reader` and `excerpt` handle the blocks that are stored by columns, and
//! `large_values` those whose large values lie apart.

mod access;
mod block;
mod block_cursor;
mod cache;
mod collector;
mod column_reader;
mod column_writer;
mod cursor;
mod estimate;
mod excerpt;
mod file_cache;
mod format;
#[cfg(test)]
mod fuzz_tests;
mod head;
pub mod inspect;
mod isolated;
mod large_rows;
mod large_values;
mod metadata;
mod options;
mod output;
mod page_cache;
mod properties;
mod resident;
mod row_finder;
mod run;
mod salvage;
mod section_reader;
mod slice_read;
mod table;
mod verify;
mod writer;

pub use access::{BlockAccess, BlockingAccess, CacheAccess, ReadStop};
pub use block::{Block, BlockRef};
pub(crate) use cache::Admission;
pub use cache::{BlockCache, CacheUsage};
pub(crate) use column_reader::ColumnBlockReader;
pub use cursor::SsTableCursor;
pub use estimate::SizeEstimate;
pub(crate) use excerpt::Excerpt;
pub(crate) use file_cache::{Descriptor, FileCache};
pub use format::column_block::ColumnSizes;
#[cfg(any(test, feature = "fault-injection"))]
pub use format::column_block::fuzzing::{decode_column_block, sample_column_blocks};
pub(crate) use format::column_block::{BlockMask, ColumnBlock, EntryClass};
pub(crate) use format::columns::ColumnMask;
pub use format::header::Header;
pub(crate) use format::header::SHARDS_MAX;
pub use format::histogram::TombstoneHistogram;
pub use format::murmur3::murmur3_token;
pub(crate) use format::partition_point;
pub use format::sizes::PartitionSizes;
#[cfg(test)]
pub(crate) use format::sketch::PartitionHash;
pub use format::sketch::{PackedSketch, RowSketch};
pub use format::stats::SsTableStats;
pub(crate) use isolated::IsolatedValue;
pub(crate) use large_rows::ReadReservation;
pub(crate) use metadata::{PinnedMetadata, Probe};
pub use options::{BLOCK_BYTES, BLOOM_FP_CHANCE, WriterOptions};
pub(crate) use properties::SsTableProperties;
pub(crate) use row_finder::RowFinder;
pub(crate) use salvage::{SalvageReader, Salvaged};
pub use salvage::{SalvagedCopy, salvage};
pub use table::{SsTable, file_name};
pub use verify::{Verification, verify};
pub use writer::{ROW_BYTES_MAX, SsTableWriter, UNFINISHED_SUFFIX};

pub(crate) use section_reader::missing_file;
pub(crate) use table::{adopt, parse_file_name};
