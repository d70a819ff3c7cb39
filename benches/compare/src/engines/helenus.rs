//! Helenus adapter. The engine spawns no threads, so the adapter runs flush, compaction and commit
//! log workers, as the node does.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::thread::{self, JoinHandle, Thread};
use std::time::Duration;

use helenus_platform::clock::{Clock, RealClock};
use helenus_platform::disk::RealDisk;
use helenus_platform::fork_join::ThreadExecutor;
use helenus_platform::random::RealRandom;
use helenus_platform::runtime::block_on;
use helenus_platform::signal::Signal;
use helenus_storage::model::{
    Cell, ColumnId, Deletion, Entry, KeyspaceId, Liveness, LogPosition, MutationBuilder,
    PartitionBound, PartitionKey, PartitionKeyRef, PositionRange, RowBuilder, RowRef, Slice,
    TableId, position,
};
use helenus_storage::sstable::murmur3_token;
use helenus_storage::{
    Budget, Cursor, Flow, JobKind, JobStep, Options, Partitions, ReadCommand, ReadStatus, Sink,
    TableOptions, WriteOutcome,
};

use super::{Durability, Engine};
use crate::rows::{COLUMNS, Key, Shape, VALUE_BYTES};
use crate::{Result, Settings};

const TABLE: TableId = TableId(1);
const KEYSPACE: KeyspaceId = KeyspaceId(1);
/// Work budget per job step; the same as in the node.
const STEP_UNITS: u64 = 1_000;
/// Maximum time between polls for background work.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Descriptor byte of an 8-byte clustering column in an encoded position.
const CLUSTERING_DESCRIPTOR: u8 = 0x30;

pub struct Helenus {
    engine: helenus_storage::Engine,
    clock: Arc<RealClock>,
    shape: Shape,
    durability: Durability,
    workers: Vec<JoinHandle<()>>,
}

impl Helenus {
    pub fn open(settings: &Settings, shape: Shape, durability: Durability) -> Result<Helenus> {
        let options = Options {
            durability: match durability {
                Durability::Written => helenus_storage::Durability::PERIODIC,
                Durability::Synced => helenus_storage::Durability::GROUP,
            },
            memtable_bytes_max: settings.memtable_bytes,
            memtable_total_bytes_max: 4 * settings.memtable_bytes,
            block_cache_bytes: settings.cache_bytes,
            executor: Arc::new(ThreadExecutor),
            ..Options::new(&settings.dir)
        };
        let clock = Arc::new(RealClock::new());
        let tables = [(TABLE, KEYSPACE, TableOptions::default())];
        let (disk, random) = (Arc::new(RealDisk::new()), Arc::new(RealRandom::new()?));
        let engine = helenus_storage::Engine::open(options, disk, clock.clone(), random, &tables)?;
        let mut kinds = vec![JobKind::LogSync, JobKind::Flush, JobKind::Compaction];
        if durability == Durability::Written {
            kinds.push(JobKind::LogSync);
        }
        let spawn_worker = |kind| {
            let (engine, clock) = (engine.clone(), clock.clone());
            thread::spawn(move || run_jobs(&engine, kind, &clock))
        };
        let workers = kinds.into_iter().map(spawn_worker).collect();
        Ok(Helenus { engine, clock, shape, durability, workers })
    }

    fn write(&self, mutation: &[u8]) -> Result<()> {
        let engine = &self.engine;
        let position = loop {
            let outcome = match self.durability {
                Durability::Written => engine.write_deferred(&[mutation])?,
                Durability::Synced => engine.write(&[mutation])?,
            };
            match outcome {
                WriteOutcome::Done { position, .. } => break position,
                WriteOutcome::Full => thread::sleep(Duration::from_micros(500)),
            }
        };
        if self.durability == Durability::Written {
            engine.submit_deferred_writes(position);
        }
        self.wait_until_acknowledged(position)
    }

    fn wait_until_acknowledged(&self, position: LogPosition) -> Result<()> {
        let signal = self.engine.watermark_signal();
        loop {
            let version = signal.version();
            if self.engine.acknowledged_position() >= position {
                return Ok(());
            }
            if let Some(error) = self.engine.failure() {
                return Err(error.to_string().into());
            }
            block_on(signal.changed_since(version));
        }
    }

    fn read(
        &self,
        partitions: Partitions,
        slice: PositionRange,
        rows_max: usize,
    ) -> Result<CountingSink> {
        let now = self.clock.wall_micros() / 1_000_000;
        let command =
            ReadCommand { slices: vec![slice], ..ReadCommand::new(TABLE, partitions, now) };
        let mut sink = CountingSink { rows_max, rows: 0, bytes: 0 };
        let mut cursor = Cursor::new(&command);
        match self.engine.read_blocking(&command, &mut cursor, &mut sink)? {
            ReadStatus::Done | ReadStatus::Stopped => Ok(sink),
            other => Err(format!("a read ended with {other:?}").into()),
        }
    }
}

/// Runs jobs of one kind until the engine is closed.
fn run_jobs(engine: &helenus_storage::Engine, kind: JobKind, clock: &RealClock) {
    let signal = engine.work_signal(kind);
    while !is_closed(engine) {
        let mut version = signal.version();
        if let Some(mut job) = engine.next_job(kind) {
            loop {
                version = signal.version();
                match job.step(&mut Budget::new(STEP_UNITS)) {
                    Ok(JobStep::Again) => {}
                    Ok(JobStep::WaitUntil(deadline)) => {
                        wait_for_signal(
                            signal,
                            version,
                            deadline.saturating_sub(clock.monotonic()),
                        );
                    }
                    Ok(JobStep::Done) => break,
                    Err(error) => {
                        eprintln!("{kind:?}: {error}");
                        std::process::exit(1);
                    }
                }
            }
            // The log sync job is always available; it finishes when there is nothing to sync.
            if kind != JobKind::LogSync {
                continue;
            }
        }
        // Use a timeout: some work becomes due without a signal.
        wait_for_signal(signal, version, POLL_INTERVAL);
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Waits until `timeout` elapses or `signal` changes from `version`. May return early.
fn wait_for_signal(signal: &Signal, version: u64, timeout: Duration) {
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let notified = pin!(signal.changed_since(version));
    if notified.poll(&mut Context::from_waker(&waker)).is_pending() {
        thread::park_timeout(timeout);
    }
}

fn is_closed(engine: &helenus_storage::Engine) -> bool {
    engine.next_job(JobKind::LogSync).is_none()
}

/// Counts rows and the bytes of their values.
struct CountingSink {
    rows_max: usize,
    rows: usize,
    bytes: usize,
}

impl Sink for CountingSink {
    fn partition(&mut self, _: &PartitionKey, _: Option<RowRef<'_>>) -> Flow {
        Flow::Continue
    }

    fn row(&mut self, _: &[u8], row: RowRef<'_>) -> Flow {
        self.rows += 1;
        for entry in row.entries() {
            if let Ok(Entry::Cell(cell)) = entry {
                self.bytes += cell.value.len();
            }
        }
        if self.rows < self.rows_max { Flow::Continue } else { Flow::Stop }
    }

    fn end_partition(&mut self) -> Flow {
        Flow::Continue
    }
}

/// Encodes the clustering position of a row.
fn row_position(clustering: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::with_capacity(10);
    if !clustering.is_empty() {
        encoded.push(CLUSTERING_DESCRIPTOR);
        encoded.extend_from_slice(clustering);
    }
    encoded.push(position::ROW);
    encoded
}

fn partition_key(partition: &[u8]) -> PartitionKey {
    PartitionKey { token: murmur3_token(partition), key: Slice::copy(partition) }
}

impl Engine for Helenus {
    fn put(&self, key: &Key, value: &[u8; VALUE_BYTES]) -> Result<()> {
        let timestamp = self.clock.wall_micros();
        let mut row = RowBuilder::new();
        row.liveness(Liveness::new(timestamp));
        let columns = if self.shape == Shape::Columns { COLUMNS } else { 1 };
        for (column, value) in value.chunks(VALUE_BYTES / columns).enumerate() {
            row.cell(Cell::live(ColumnId(column as u32 + 1), timestamp, value));
        }
        self.write_row(key, &row.finish()?)
    }

    fn delete(&self, key: &Key) -> Result<()> {
        let mut row = RowBuilder::new();
        let now = self.clock.wall_micros();
        row.deletion(Deletion::new(now, now / 1_000_000));
        self.write_row(key, &row.finish()?)
    }

    fn get(&self, key: &Key) -> Result<usize> {
        let (partition, clustering) = key.split();
        if clustering.is_empty() {
            let partition = Partitions::Single(partition_key(partition));
            return Ok(self.read(partition, PositionRange::full(), 1)?.bytes);
        }
        let start = row_position(clustering);
        let mut end = start.clone();
        end.push(0);
        let range = PositionRange::new(Slice::from(start), Slice::from(end));
        Ok(self.read(Partitions::Single(partition_key(partition)), range, 1)?.bytes)
    }

    fn slice(&self, from: &Key, rows_max: usize) -> Result<usize> {
        let (partition, clustering) = from.split();
        let range =
            PositionRange { start: Slice::from(row_position(clustering)), ..PositionRange::full() };
        Ok(self.read(Partitions::Single(partition_key(partition)), range, rows_max)?.rows)
    }

    fn scan(&self) -> Result<u64> {
        let all_partitions =
            Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
        Ok(self.read(all_partitions, PositionRange::full(), usize::MAX)?.rows as u64)
    }

    fn flush_and_wait_idle(&self) -> Result<()> {
        let position = self.engine.flush(None)?;
        let is_busy = || {
            let stats = self.engine.table_stats(TABLE).unwrap_or_default();
            stats.compactions_pending > 0 || self.engine.is_compacting(TABLE)
        };
        while !self.engine.is_flushed(None, position) || is_busy() {
            thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }

    fn compact(&self) -> Result<()> {
        self.flush_and_wait_idle()?;
        self.engine.compact(TABLE)?;
        self.flush_and_wait_idle()
    }
}

impl Helenus {
    fn write_row(&self, key: &Key, row: &[u8]) -> Result<()> {
        let (partition, clustering) = key.split();
        let partition = PartitionKeyRef { token: murmur3_token(partition), key: partition };
        let mut mutation = MutationBuilder::new(KEYSPACE, partition);
        mutation.table(TABLE).row(&row_position(clustering), row);
        self.write(&mutation.finish()?)
    }
}

impl Drop for Helenus {
    fn drop(&mut self) {
        if let Err(error) = self.engine.close() {
            eprintln!("closing: {error}");
        }
        self.engine.work_signal(JobKind::LogSync).notify_all();
        for worker in self.workers.drain(..) {
            let _ = worker.join();
        }
    }
}
