//! Single-threaded test harness: an engine on a fault-injecting disk with a manual clock.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use helenus_platform::clock::{Clock, ManualClock};
use helenus_platform::disk::{Disk, FaultyDisk};
use helenus_platform::encryption::{Keyring, KeyringDisk};
use helenus_platform::fork_join::{ForkJoin, SteppedJob};
use helenus_platform::random::SeededRandom;
use helenus_platform::runtime::SimRuntime;
use helenus_storage::compaction::RingBoundaries;
use helenus_storage::model::{KeyspaceId, LogPosition, PartitionKey, Slice, TableId, Token};
use helenus_storage::{
    Budget, Durability, Engine, JobKind, JobStep, Options, Result, TableOptions, WriteOutcome,
};

pub(crate) const KEYSPACE: KeyspaceId = KeyspaceId(1);
/// 2023-11-14, in seconds.
pub(crate) const START_SECONDS: i64 = 1_700_000_000;

/// Interleaves the steps of all jobs on the calling thread, in seeded random order.
#[derive(Debug)]
pub(crate) struct InterleavedExecutor {
    runtime: SimRuntime,
    parallelism: usize,
}

impl InterleavedExecutor {
    pub(crate) fn new(seed: u64, parallelism: usize) -> InterleavedExecutor {
        InterleavedExecutor { runtime: SimRuntime::new(seed, Arc::default()), parallelism }
    }
}

impl ForkJoin for InterleavedExecutor {
    fn parallelism(&self) -> usize {
        self.parallelism
    }

    fn fork_join(&self, name: &'static str, jobs: Vec<SteppedJob<'_>>) {
        self.runtime.fork_join(name, jobs);
    }
}

/// An engine with its disk, clock and configuration.
pub(crate) struct TestDb {
    pub(crate) disk: FaultyDisk,
    pub(crate) clock: Arc<ManualClock>,
    pub(crate) random: Arc<SeededRandom>,
    pub(crate) options: Options,
    pub(crate) tables: Vec<(TableId, KeyspaceId, TableOptions)>,
    /// Applied by `open`.
    pub(crate) ring: Option<RingBoundaries>,
    /// Applied by `open`.
    pub(crate) keyring: Option<Arc<Keyring>>,
    pub(crate) engine: Option<Engine>,
}

/// Returns limits small enough for a short test to trigger flushes, compactions and segment
/// recycling.
pub(crate) fn small_options() -> Options {
    Options {
        host_id: [7; 16],
        durability: Durability::GROUP,
        segment_bytes: 16 << 10,
        log_bytes_max: 128 << 10,
        memtable_bytes_max: 64 << 10,
        memtable_total_bytes_max: 512 << 10,
        memtable_shards: 4,
        block_cache_bytes: 32 << 10,
        block_bytes: 512,
        sstable_bytes_target: 64 << 10,
        sstable_bytes_min: 4 << 10,
        // Replay in a shuffled but deterministic order.
        executor: Arc::new(InterleavedExecutor::new(7, 3)),
        ..Options::new("/data/engine")
    }
}

impl TestDb {
    pub(crate) fn new(seed: u64, options: Options, tables: &[(TableId, TableOptions)]) -> TestDb {
        let disk = FaultyDisk::new(seed);
        TestDb::with_disk(disk, seed, options, tables)
    }

    pub(crate) fn with_disk(
        disk: FaultyDisk,
        seed: u64,
        options: Options,
        tables: &[(TableId, TableOptions)],
    ) -> TestDb {
        let tables = tables.iter().map(|(id, options)| (*id, KEYSPACE, options.clone())).collect();
        TestDb {
            disk,
            clock: Arc::new(ManualClock::new(START_SECONDS * 1_000_000)),
            random: Arc::new(SeededRandom::new(seed)),
            options,
            tables,
            ring: None,
            keyring: None,
            engine: None,
        }
    }

    /// Opens the engine.
    pub(crate) fn open(&mut self) -> Result<()> {
        assert!(self.engine.is_none());
        let mut disk: Arc<dyn Disk> = Arc::new(self.disk.for_process());
        if let Some(keyring) = self.keyring.clone() {
            disk = Arc::new(KeyringDisk { disk, keyring });
        }
        let (clock, random) = (self.clock.clone(), self.random.clone());
        let options = self.options.clone();
        self.engine = Some(Engine::open(options, disk, clock, random, &self.tables)?);
        self.engine().compactions().set_ring_boundaries(self.ring.clone());
        Ok(())
    }

    pub(crate) fn engine(&self) -> &Engine {
        self.engine.as_ref().unwrap()
    }

    /// Drops the engine without closing it.
    pub(crate) fn drop_engine(&mut self) {
        self.engine = None;
    }

    /// Simulates `kill -9` and a restart.
    pub(crate) fn crash_and_reopen(&mut self) {
        self.disk.crash_process();
        self.drop_engine();
        self.open().unwrap();
    }

    pub(crate) fn close(&mut self) -> Result<()> {
        let result = self.engine().close();
        self.drop_engine();
        result
    }

    pub(crate) fn wall_micros(&self) -> i64 {
        self.clock.wall_micros()
    }

    pub(crate) fn now(&self) -> i64 {
        self.wall_micros() / 1_000_000
    }

    /// Writes a record and waits until it is acknowledged.
    pub(crate) fn write(&self, mutations: &[&[u8]]) -> Result<LogPosition> {
        let position = loop {
            match self.engine().write(mutations)? {
                WriteOutcome::Done { position, .. } => break position,
                WriteOutcome::Full => {
                    self.sync_until(None)?;
                    self.run_jobs(JobKind::Flush)?;
                }
            }
        };
        self.sync_until(Some(position))?;
        Ok(position)
    }

    /// Runs the log job until `position` is acknowledged, or until it is idle if `position` is
    /// `None`.
    pub(crate) fn sync_until(&self, position: Option<LogPosition>) -> Result<()> {
        let engine = self.engine();
        let mut job = engine.next_job(JobKind::LogSync).unwrap();
        while position.is_none_or(|position| engine.commit_log().acknowledged_position() < position)
        {
            let step = job.step(&mut Budget::new(1000))?;
            if let Some(error) = engine.failure() {
                return Err(helenus_storage::Error::invalid(error.to_string()));
            }
            match step {
                JobStep::Again => {}
                JobStep::WaitUntil(_) | JobStep::Done if position.is_none() => break,
                JobStep::WaitUntil(deadline) => self.wait_until(deadline),
                JobStep::Done => {
                    assert!(position <= Some(engine.commit_log().acknowledged_position()))
                }
            }
        }
        Ok(())
    }

    fn wait_until(&self, deadline: Duration) {
        let now = self.clock.monotonic();
        self.clock.advance(deadline.saturating_sub(now).max(Duration::from_micros(1)));
    }

    /// Runs jobs of one kind until none remain.
    pub(crate) fn run_jobs(&self, kind: JobKind) -> Result<()> {
        while let Some(mut job) = self.engine().next_job(kind) {
            loop {
                match job.step(&mut Budget::new(200))? {
                    JobStep::Again => {}
                    JobStep::WaitUntil(deadline) => self.wait_until(deadline),
                    JobStep::Done => break,
                }
            }
        }
        Ok(())
    }

    /// Flushes everything.
    pub(crate) fn flush(&self) -> Result<()> {
        let position = self.engine().flush(None)?;
        self.run_jobs(JobKind::Flush)?;
        assert!(self.engine().is_flushed(None, position));
        Ok(())
    }

    /// Runs a major compaction of every table.
    pub(crate) fn compact(&self) -> Result<()> {
        for (table, _, _) in &self.tables {
            self.engine().compactions().compact(*table)?;
        }
        self.run_jobs(JobKind::Compaction)
    }

    /// Copies the table definitions of `other`.
    pub(crate) fn with_tables_of(mut self, other: &TestDb) -> TestDb {
        self.tables.clone_from(&other.tables);
        self
    }

    /// Returns the path and length of every file in the data directory.
    pub(crate) fn files(&self) -> Vec<(PathBuf, u64)> {
        let mut files = Vec::new();
        collect_files(&self.disk, &self.options.dir, &mut files);
        files
    }
}

fn collect_files(disk: &FaultyDisk, dir: &Path, files: &mut Vec<(PathBuf, u64)>) {
    for entry in disk.list(dir).unwrap() {
        let path = dir.join(&entry.name);
        if entry.is_dir {
            collect_files(disk, &path, files);
        } else {
            files.push((path, entry.len));
        }
    }
}

/// Returns test key `n`. Tokens are spread over the ring, and each pair of consecutive keys shares
/// one.
pub(crate) fn key(n: u8) -> PartitionKey {
    let token = i64::from(n / 2).wrapping_mul(0x2545_f491_4f6c_dd1d) ^ (i64::from(n / 2) << 56);
    PartitionKey { token: Token(token), key: Slice::copy(&[b'k', n]) }
}
