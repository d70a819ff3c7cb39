//! The read path: merges a table's memtables and SSTables into live rows for a sink, in resumable
//! steps.
//!
//! `command` defines requests and sinks. `cursor` holds a read's state, and `run` advances it.
//! `partitions` iterates over partitions across all sources. `single` reads a partition that has
//! one source, and `merge` combines several. `source` abstracts over memtables and SSTables,
//! `explain` reports which of them a read would use, and `blocks` tracks the blocks that a read is
//! waiting for.

mod blocks;
mod command;
mod cursor;
mod explain;
mod merge;
mod partitions;
mod run;
mod single;
mod source;

pub use blocks::BlockList;
pub use command::{Budget, Flow, Partitions, ReadCommand, ReadStatus, Sink};
pub use cursor::Cursor;
pub use explain::{ReadExplanation, SourceDecision};

pub(crate) use blocks::{PinnedAccess, PinnedBlocks};
pub(crate) use cursor::ReadContext;
pub(crate) use merge::{MergeStep, RowMerger};
pub(crate) use partitions::{PartitionScanner, ScanStatus};
pub(crate) use run::{resume_bound, resume_key_index};
pub(crate) use single::{SourceLookup, only_source};
pub(crate) use source::{FillStatus, Source, SourceAccess, SourceItem, position_after};
