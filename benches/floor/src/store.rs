//! One table in the real storage engine, with durable group commit.

use std::sync::Arc;
use std::task::{Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use helenus_platform::clock::{Clock, RealClock};
use helenus_platform::disk::RealDisk;
use helenus_platform::random::RealRandom;
use helenus_platform::signal::WaiterSlot;
use helenus_storage::model::{
    Cell, ColumnId, KeyspaceId, Liveness, LogPosition, MutationBuilder, PartitionKey,
    PartitionKeyRef, RowBuilder, RowRef, Slice, TableId, position,
};
use helenus_storage::sstable::murmur3_token;
use helenus_storage::{
    Budget, Cursor, Engine, Flow, JobKind, JobStep, Options, Partitions, ReadCommand, TableOptions,
    WriteOutcome,
};
use twox_hash::XxHash3_128;

use crate::Result;

const KEYSPACE: KeyspaceId = KeyspaceId(1);
const TABLE: TableId = TableId(1);
const STEP_UNITS: u64 = 1_000;
/// Some background work becomes due without a signal.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone)]
pub(crate) struct Store {
    pub(crate) engine: Engine,
    clock: Arc<RealClock>,
}

impl Store {
    pub(crate) fn open(directory: &str) -> Result<Store> {
        // The defaults of a node with 16 GiB.
        let options = Options {
            memtable_total_bytes_max: 2 << 30,
            block_cache_bytes: 2 << 30,
            ..Options::new(directory)
        };
        let clock = Arc::new(RealClock::new());
        let disk = Arc::new(RealDisk::new());
        let random = Arc::new(RealRandom::new()?);
        let tables = [(TABLE, KEYSPACE, TableOptions::default())];
        let engine = Engine::open(options, disk, clock.clone(), random, &tables)?;
        Ok(Store { engine, clock })
    }

    pub(crate) fn encode_mutation(&self, key: &[u8], values: &[&[u8]]) -> Result<Vec<u8>> {
        let timestamp = self.clock.wall_micros();
        let mut row = RowBuilder::new();
        row.liveness(Liveness::new(timestamp));
        for (column, value) in (1..).zip(values) {
            row.cell(Cell::live(ColumnId(column), timestamp, value));
        }
        let row = row.finish()?;
        let key = PartitionKeyRef { token: murmur3_token(key), key };
        Ok(MutationBuilder::single_row(KEYSPACE, key, TABLE, &[position::ROW], &row)?)
    }

    /// Applies a mutation without waking the commit log's worker.
    pub(crate) fn write(&self, mutation: &[u8]) -> Result<LogPosition> {
        loop {
            if let WriteOutcome::Done { position } = self.engine.write_deferred(&[mutation])? {
                return Ok(position);
            }
            self.engine.work_signal(JobKind::LogSync).notify_all();
            thread::sleep(Duration::from_millis(1));
        }
    }

    /// Passes the row of `key`, which must exist, to `visit` and returns its digest.
    pub(crate) fn read(&self, key: &[u8], mut visit: impl FnMut(RowRef<'_>)) -> Result<u128> {
        let key = PartitionKey { token: murmur3_token(key), key: Slice::copy(key) };
        let now = self.clock.wall_micros() / 1_000_000;
        let command = ReadCommand::new(TABLE, Partitions::Single(key), now);
        let mut digest = None;
        let mut sink = |_: &[u8], row: RowRef<'_>| {
            digest = Some(XxHash3_128::oneshot(row.bytes()));
            visit(row);
            Flow::Continue
        };
        let _done = self.engine.read_blocking(&command, &mut Cursor::new(&command), &mut sink)?;
        Ok(digest.ok_or("a row is missing")?)
    }

    pub(crate) fn flush(&self) -> Result<()> {
        let position = self.engine.flush(None)?;
        while !self.engine.is_flushed(None, position) {
            thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }

    /// Runs the jobs of one kind until one fails.
    pub(crate) fn run_jobs(&self, kind: JobKind) -> Result<()> {
        let signal = self.engine.work_signal(kind);
        let waker = Waker::from(Arc::new(Unpark(thread::current())));
        let mut slot = WaiterSlot::default();
        let mut running = None;
        loop {
            let version = signal.version();
            let mut timeout = POLL_INTERVAL;
            if running.is_none() {
                running = self.engine.next_job(kind);
            }
            if let Some(job) = &mut running {
                match job.step(&mut Budget::new(STEP_UNITS))? {
                    JobStep::Again => continue,
                    JobStep::WaitUntil(at) => timeout = at.saturating_sub(self.clock.monotonic()),
                    JobStep::Done => {
                        running = None;
                        // The commit log's job is always available, even without work.
                        if kind != JobKind::LogSync {
                            continue;
                        }
                    }
                }
            }
            signal.register(&mut slot, &waker);
            if signal.version() == version {
                thread::park_timeout(timeout);
            }
        }
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}
