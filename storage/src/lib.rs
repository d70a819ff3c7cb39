//! The Helenus storage engine: commit log, memtables, SSTables and compaction.
//!
//! Keys are byte-comparable. The engine spawns no threads, and reads and writes never block.
//!
//! ```
//! use std::sync::Arc;
//! use helenus_platform::{clock::RealClock, disk::MemoryDisk, random::SeededRandom};
//! use helenus_storage::{Cursor, Engine, Flow, Options, Partitions, ReadCommand, TableOptions, model::*};
//!
//! let (disk, random) = (MemoryDisk::new(), SeededRandom::new(1));
//! let options = Options::new("/weather");
//! let engine = Engine::open(options, Arc::new(disk), Arc::new(RealClock::new()), Arc::new(random), &[])?;
//! let (keyspace, table, column) = (KeyspaceId(1), TableId(1), ColumnId(1));
//! engine.create_table(table, keyspace, TableOptions::default())?;
//!
//! let key = PartitionKey { token: Token(7), key: Slice::copy(b"tuesday") };
//! let mut row = RowBuilder::new();
//! row.cell(Cell::live(column, 1_000, b"rain"));
//! let mut mutation = MutationBuilder::new(keyspace, key.as_ref());
//! mutation.table(table).row(&position::row(b"noon"), &row.finish()?);
//! let _position = engine.write(&[&mutation.finish()?])?;
//!
//! let command = ReadCommand::new(table, Partitions::Single(key), 1);
//! let mut rows = 0;
//! let mut count = |_: &[u8], _: RowRef<'_>| { rows += 1; Flow::Continue };
//! let _done = engine.read_blocking(&command, &mut Cursor::new(&command), &mut count)?;
//! assert_eq!(rows, 1);
//! engine.close()?;
//! # Ok::<(), helenus_storage::Error>(())
//! ```
//!
//! The embedding application runs background work on its own threads; see [`Engine::next_job`]. A
//! [`write`](Engine::write) may be acknowledged once [`LogHandle::acknowledged_position`] reaches
//! its position.

pub mod compaction;
pub mod engine;
pub mod error;
pub mod index;
pub mod log;
pub mod manifest;
pub mod memtable;
pub mod metrics;
pub mod model;
pub mod options;
pub mod read;
pub mod replica;
pub mod sstable;
mod worklist;

pub use engine::{
    AbortedCompactions, Compactions, CompressionStats, CorruptSsTable, Digest, Downtime, Engine,
    ExportMode, ExportedFile, FinishedCompaction, IndexStatus, Ingest, IngestOutcome, Integrity,
    Job, JobKind, JobStep, LogHandle, LogPin, Quarantine, QuarantineReport, RangeExport,
    ReadTracker, RequestTime, RunningCompaction, SalvageMode, ScanOptions, Snapshot, SnapshotFile,
    SpaceShortage, SpanDigester, SpanScanner, SpanSink, Statistics, TableLatencies, TableStats,
    TrustedClock, UnrepairedData, WriteOutcome,
};
pub use error::{Error, ErrorKind, ErrorLocation, Result};
pub use model::{SpanBound, TableSpan};
pub use options::{
    BlockLayout, CompactionOptions, Compression, Durability, EarlierGrace, Options, PurgeDelay,
    TableOptions,
};
pub use read::{
    BlockList, Budget, Cursor, Flow, Partitions, ReadCommand, ReadExplanation, ReadStatus,
    RecentWrites, RowSelection, Sink, SourceDecision,
};
