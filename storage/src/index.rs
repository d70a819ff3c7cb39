//! Storage-attached indexes.
//!
//! ```text
//! memtable   the index of a memtable, built on first use
//! file       the index file of an SSTable; `builder` writes it
//! postings   the rows of one memtable or SSTable that match a lookup, in key order
//! search     the intersection of several lookups across all sources
//! scope      the rows of each source that a ranked search considers
//! proposals  the best of those rows, using `vector` or `text`
//! ```
//!
//! An index only proposes candidates. Each source indexes its own version of a row, so a candidate
//! may have been overwritten or deleted in another, and the reader must filter the merged row. A
//! source without a usable index proposes all of its rows: results are complete while an index is
//! being built, and if its file is lost.

mod block_starts;
mod builder;
mod file;
mod memtable;
mod options;
mod postings;
mod proposals;
mod row_set;
mod scope;
mod search;
mod spill;
mod statistics;
mod text;
mod vector;

pub use options::{
    IndexId, IndexKind, IndexOptions, IndexedRow, Similarity, TERM_BYTES_MAX, TermExtractor,
};
pub use text::{TextRanking, TextStatistics};

pub(crate) use builder::{IndexBuilder, create_directory};
pub(crate) use file::{DIRECTORY_NAME, IndexFile};
pub(crate) use memtable::MemtableIndexes;
pub(crate) use proposals::Proposals;
pub(crate) use scope::{Estimate, Scope};
pub(crate) use search::{IndexSearch, ReadAccess, Suspend, reads_small_partitions};
pub(crate) use spill::SPILL_SUFFIX;
pub(crate) use statistics::text_statistics;
pub(crate) use vector::decode_vector;
