//! Shared fixture of the commit log tests: a log on a fault-injecting disk with a manual clock.
#![expect(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use helenus_platform::clock::{Clock as _, ManualClock};
use helenus_platform::disk::{Disk, FaultyDisk};
use helenus_platform::random::SeededRandom;
use helenus_storage::JobStep;
use helenus_storage::error::Result;
use helenus_storage::log::{
    AppendOutcome, AppendedRecord, CommitLog, LogOptions, Replay, ReplaySegment,
};
use helenus_storage::model::{LogPosition, Slice, TableId};

/// Returns the log directory.
pub(crate) fn dir() -> &'static Path {
    Path::new("/data/log")
}

/// Returns a disk with an empty, synced log directory.
pub(crate) fn disk(seed: u64) -> FaultyDisk {
    let disk = FaultyDisk::new(seed);
    disk.create_dir_all(dir()).unwrap();
    disk.sync_dir(Path::new("/")).unwrap();
    disk.sync_dir(Path::new("/data")).unwrap();
    disk
}

/// Returns the log's files, sorted by name.
pub(crate) fn files(disk: &dyn Disk) -> Vec<PathBuf> {
    disk.list(dir()).unwrap().into_iter().map(|entry| dir().join(entry.name)).collect()
}

/// Returns options with small segments, so that a short test fills several.
pub(crate) fn small_options() -> LogOptions {
    LogOptions { segment_bytes: 4096, buffer_bytes_max: 16 << 10, ..LogOptions::default() }
}

/// A commit log and its manual clock.
pub(crate) struct LogFixture {
    pub(crate) clock: Arc<ManualClock>,
    pub(crate) log: CommitLog,
}

impl LogFixture {
    pub(crate) fn open(disk: &dyn CloneDisk, options: &LogOptions) -> Result<(LogFixture, Replay)> {
        LogFixture::open_seeded(disk, options, 1)
    }

    pub(crate) fn open_seeded(
        disk: &dyn CloneDisk,
        options: &LogOptions,
        seed: u64,
    ) -> Result<(LogFixture, Replay)> {
        let clock = Arc::new(ManualClock::new(1_700_000_000_000_000));
        clock.advance(Duration::from_secs(100));
        let random = Arc::new(SeededRandom::new(seed));
        let (log, replay) = CommitLog::open(disk.shared(), dir(), options, random, clock.clone())?;
        Ok((LogFixture { clock, log }, replay))
    }

    /// Appends a record with one mutation. Panics if the log does not accept it.
    pub(crate) fn append(&self, mutation: &[u8], table: u32) -> AppendedRecord<LogPosition> {
        match self.log.append(&[mutation], &[TableId(table)], |end| end).unwrap() {
            AppendOutcome::Done(appended) => appended,
            AppendOutcome::Full | AppendOutcome::PreconditionFailed => {
                panic!("append was not accepted")
            }
        }
    }

    /// Steps the sync worker until it is idle, advancing the clock through group commit delays.
    pub(crate) fn run_until_idle(&self) {
        loop {
            match self.log.sync_step() {
                JobStep::Again => {}
                JobStep::Done => return,
                JobStep::WaitUntil(deadline) => {
                    let wait = deadline.saturating_sub(self.clock.monotonic());
                    if wait > Duration::from_millis(1) {
                        return;
                    }
                    self.clock.advance(wait);
                }
            }
        }
    }
}

/// A disk that can be shared with a log.
pub(crate) trait CloneDisk {
    fn shared(&self) -> Arc<dyn Disk>;
}

impl CloneDisk for FaultyDisk {
    fn shared(&self) -> Arc<dyn Disk> {
        Arc::new(self.for_process())
    }
}

/// A replayed record that owns its mutations.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LogRecord {
    pub(crate) start: LogPosition,
    pub(crate) end: LogPosition,
    pub(crate) tables: Vec<TableId>,
    pub(crate) mutations: Vec<Slice>,
}

/// Appends the records of a segment to `out`, and returns the number of errors that it skipped.
pub(crate) fn read_segment(segment: ReplaySegment, out: &mut Vec<LogRecord>) -> Result<usize> {
    let to_owned = |record: helenus_storage::log::LogRecord<'_>| {
        let mutations = record.mutations.into_iter().map(Slice::copy).collect();
        Ok(LogRecord { start: record.start, end: record.end, tables: record.tables, mutations })
    };
    let mut records = segment.read(Vec::new())?;
    while let Some(record) = records.next_with(to_owned) {
        out.push(record?);
    }
    Ok(records.skipped.len())
}

/// Collects all records of a replay.
pub(crate) fn records(replay: Replay) -> Result<Vec<LogRecord>> {
    let mut records = Vec::new();
    for segment in replay.segments {
        read_segment(segment, &mut records)?;
    }
    Ok(records)
}

/// Reopens the log and returns the first mutation of every record.
pub(crate) fn replay_mutations(disk: &FaultyDisk, options: &LogOptions) -> Result<Vec<Vec<u8>>> {
    let (_, replay) = LogFixture::open_seeded(disk, options, 99)?;
    let first_mutation = |record: LogRecord| record.mutations[0].to_vec();
    Ok(records(replay)?.into_iter().map(first_mutation).collect())
}
