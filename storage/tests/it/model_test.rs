//! Runs random operations against the engine and the model, comparing every read.
//!
//! A failure prints its seed and a shrunk list of operations. `HELENUS_MODEL_SEED` runs one seed;
//! `HELENUS_MODEL_OPS` and `HELENUS_MODEL_RUNS` set the size.
//!
//! Purging is unobservable here: timestamps stay within 20 s of the clock, and the wall clock never
//! falls more than 100 s below its maximum, so no write can be shadowed by a tombstone past its 200
//! s grace period.
#![expect(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use helenus_platform::disk::PowerLossOptions;
use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::model::{RowKeyRef, RowRef, TableId};
use helenus_storage::options::InjectedFault;
use helenus_storage::read::{Flow, LookupKeys, LookupStatus, RowLookup};
use helenus_storage::{
    BlockLayout, Budget, CompactionOptions, Compression, Durability, Job, JobKind, JobStep,
    Options, TableOptions,
};

use crate::collect::{Paging, ResultRow, read};
use crate::encode::{encode, expected, read_command};
use crate::filter::{self, TestFilter};
use crate::harness::{TestDb, small_options};
use crate::model::Model;
use crate::ops::{COUNTERS, Keys, Op, ReadOp, WIDE, WriteOp, generate};

const GRACE_SECONDS: i64 = 200;
const CLOCK_LAG_MAX_SECONDS: i64 = 100;

/// An engine, its model and the in-flight jobs.
pub(crate) struct ModelHarness {
    pub(crate) db: TestDb,
    models: BTreeMap<TableId, Model>,
    jobs: BTreeMap<JobKind, Job>,
    max_wall_micros: i64,
    /// Whether to compare all data after every compaction.
    checks_compactions: bool,
    totals: MetricTotals,
    /// Chooses filters and index changes. `None` if the test does not use indexes.
    index_random: Option<SeededRandom>,
}

pub(crate) struct ListedKeys<'a>(pub(crate) Vec<RowKeyRef<'a>>);

impl LookupKeys for ListedKeys<'_> {
    fn key(&self, index: usize) -> Option<RowKeyRef<'_>> {
        self.0.get(index).copied()
    }
}

/// Engine metrics, summed across restarts.
pub(crate) type MetricTotals = BTreeMap<&'static str, u64>;

impl ModelHarness {
    fn new(seed: u64, fault: Option<InjectedFault>) -> ModelHarness {
        let random = SeededRandom::new(seed);
        let compaction =
            CompactionOptions::with_scaling_parameter([2, 0, -2][random.below(3) as usize]);
        let index_random = (seed % 2 == 1).then(|| SeededRandom::new(seed));
        let harness = ModelHarness::with_compaction(seed, fault, compaction);
        ModelHarness { index_random, ..harness }
    }

    pub(crate) fn with_compaction(
        seed: u64,
        fault: Option<InjectedFault>,
        compaction: CompactionOptions,
    ) -> ModelHarness {
        let random = SeededRandom::new(seed);
        let coin_flip = || random.next_bool(0.5);
        let options = Options {
            durability: [Durability::GROUP, Durability::PERIODIC, Durability::Batch]
                [random.below(3) as usize],
            block_bytes: [64, 512, 4096][random.below(3) as usize],
            block_cache_bytes: if coin_flip() { 0 } else { 64 << 10 },
            memtable_bytes_max: [8 << 10, 64 << 10][random.below(2) as usize],
            sstable_bytes_target: if coin_flip() { 2 << 10 } else { 64 << 10 },
            clock_jump_max_seconds: 150,
            expiry_margin_seconds: CLOCK_LAG_MAX_SECONDS,
            index_segment_bytes: [200, 1 << 20][(seed / 2 % 2) as usize],
            cut_bytes_min: 16 << (seed % 5),
            open_files_max: [1, 4, 256][(seed % 3) as usize],
            block_layout: if seed % 8 < 4 {
                BlockLayout::Rows
            } else {
                [BlockLayout::Columns, BlockLayout::Adaptive][(seed / 8 % 2) as usize]
            },
            injected_fault: fault,
            ..small_options()
        };
        let table = TableOptions {
            gc_grace_seconds: GRACE_SECONDS,
            compression: Compression::ALL[random.below(5) as usize],
            bloom_fp_chance: if coin_flip() { 0.3 } else { 1.0 },
            compaction,
            ..TableOptions::default()
        };
        let tables = [(WIDE, table.clone()), (COUNTERS, table)];
        let mut db = TestDb::new(seed, options, &tables);
        if seed.is_multiple_of(3) {
            let tokens = [0, 4, 10].map(|n| crate::harness::key(n).token);
            db.ring = Some(helenus_storage::compaction::RingBoundaries::new(tokens, 16));
        }
        if coin_flip() {
            db.disk.set_cache_miss_probability(random.below(11) as f64 / 10.0);
        }
        db.open().unwrap();
        let models = tables.iter().map(|(table, _)| (*table, Model::default())).collect();
        let max_wall_micros = db.wall_micros();
        let (jobs, totals) = (BTreeMap::new(), MetricTotals::new());
        ModelHarness {
            db,
            models,
            jobs,
            max_wall_micros,
            checks_compactions: false,
            totals,
            index_random: None,
        }
    }

    /// Adds the engine's metrics to the totals. Call before dropping the engine.
    fn accumulate_metrics(&mut self) {
        for (name, _, value) in self.db.engine().metrics().all() {
            *self.totals.entry(name).or_default() += value;
        }
    }

    /// Enables comparing all data after every compaction.
    pub(crate) fn with_compaction_checks(mut self) -> ModelHarness {
        self.checks_compactions = true;
        self
    }

    /// Changes the compaction options of all tables.
    pub(crate) fn alter(&mut self, compaction: &CompactionOptions) {
        for (table, _, options) in &mut self.db.tables {
            options.compaction = compaction.clone();
            self.db.engine.as_ref().unwrap().alter_table(*table, options.clone()).unwrap();
        }
    }

    /// Runs a final comparison and returns the metric totals.
    pub(crate) fn finish(mut self) -> MetricTotals {
        self.compare_all();
        self.accumulate_metrics();
        self.totals
    }

    pub(crate) fn run(&mut self, op: &Op) {
        if matches!(op, Op::Reopen | Op::Crash | Op::PowerLoss { .. }) {
            self.accumulate_metrics();
        }
        self.change_indexes();
        match op {
            Op::Write(writes) => self.write(writes),
            Op::Read(read) => {
                self.compare(read);
                self.compare_lookup(read);
            }
            Op::FlushSteps(steps) => self.run_job_steps(JobKind::Flush, *steps),
            Op::CompactionSteps(steps) => self.run_job_steps(JobKind::Compaction, *steps),
            Op::Flush => {
                self.jobs.remove(&JobKind::Flush);
                self.db.flush().unwrap();
            }
            Op::Compact => {
                self.jobs.remove(&JobKind::Compaction);
                self.db.compact().unwrap();
                self.compare_after(JobKind::Compaction);
            }
            Op::Reopen => {
                self.jobs.clear();
                self.db.close().unwrap();
                self.db.open().unwrap();
            }
            Op::Crash => {
                self.jobs.clear();
                self.db.crash_and_reopen();
            }
            Op::PowerLoss { torn, reorder } => {
                if self.db.options.durability.acknowledges_after_sync() {
                    self.jobs.clear();
                    self.db.disk.power_loss(PowerLossOptions { torn: *torn, reorder: *reorder });
                    self.db.drop_engine();
                    self.db.open().unwrap();
                }
            }
            Op::Truncate(table) => {
                self.db.engine().truncate(*table, 1).unwrap();
                self.models.get_mut(table).unwrap().clear();
            }
            Op::AdvanceClock(seconds) => {
                self.db.clock.advance(Duration::from_secs(u64::from(*seconds)));
            }
            Op::ClockJump(seconds) => {
                let target_micros = self.db.wall_micros() + i64::from(*seconds) * 1_000_000;
                let min_wall_micros = self.max_wall_micros - CLOCK_LAG_MAX_SECONDS * 1_000_000;
                self.db.clock.set_wall_micros(target_micros.max(min_wall_micros));
            }
        }
        self.max_wall_micros = self.max_wall_micros.max(self.db.wall_micros());
    }

    /// Occasionally replaces the set of indexes, and advances their builds.
    fn change_indexes(&mut self) {
        let Some(random) = &self.index_random else { return };
        let build_steps = if random.next_bool(0.1) { random.below(20) } else { 0 };
        if random.next_bool(0.01) {
            let (table, _, options) = &mut self.db.tables[0];
            options.indexes = filter::indexes();
            options.indexes.retain(|_| random.next_bool(0.8));
            self.db.engine.as_ref().unwrap().alter_table(*table, options.clone()).unwrap();
        }
        self.run_job_steps(JobKind::IndexBuild, build_steps as u32);
    }

    fn run_job_steps(&mut self, kind: JobKind, steps: u32) {
        for _ in 0..steps {
            if !self.jobs.contains_key(&kind) {
                let Some(job) = self.db.engine().next_job(kind) else { return };
                self.jobs.insert(kind, job);
            }
            let job = self.jobs.get_mut(&kind).unwrap();
            if job.step(&mut Budget::new(20)).unwrap() == JobStep::Done {
                self.jobs.remove(&kind);
                self.compare_after(kind);
            }
        }
    }

    fn compare_after(&self, kind: JobKind) {
        if self.checks_compactions && kind == JobKind::Compaction {
            self.compare_all();
        }
    }

    fn write(&mut self, writes: &[WriteOp]) {
        let mutations: Vec<Vec<u8>> = writes.iter().map(|write| self.mutation(write)).collect();
        let slices: Vec<&[u8]> = mutations.iter().map(Vec::as_slice).collect();
        // On `WriteOutcome::Full` the harness flushes, and a table cannot run two flushes at once.
        self.jobs.remove(&JobKind::Flush);
        self.db.write(&slices).unwrap();
    }

    /// Applies the write to the model and returns the encoded mutation.
    fn mutation(&mut self, write: &WriteOp) -> Vec<u8> {
        let model = self.models.get_mut(&write.table).unwrap();
        encode(model, write, self.db.wall_micros(), self.db.now())
    }

    fn compare(&self, op: &ReadOp) {
        let model = &self.models[&op.table];
        let command = read_command(op, model, self.db.now());
        let expected = expected(op, model, self.db.now());
        let paging = Paging {
            page_size: op.page_size,
            budget_units: op.budget_units,
            fresh_cursors: op.fresh_cursors,
        };
        let actual = read(self.db.engine(), &command, paging).unwrap();
        assert_eq!(actual, expected, "{command:#?}");
        if let Some(random) = self.index_random.as_ref().filter(|_| op.table == WIDE) {
            let (op, filter) = (filter::without_limits(op), TestFilter::random(random));
            let command = filter.restrict(read_command(&op, model, self.db.now()));
            let actual = read(self.db.engine(), &command, paging).unwrap();
            let expected = crate::encode::expected(&op, model, self.db.now());
            assert_eq!(filter.apply(actual), filter.apply(expected), "{command:#?}");
        }
    }

    /// Looks up the rows of the partitions that `op` reads, including the deleted ones.
    fn compare_lookup(&mut self, op: &ReadOp) {
        let op = ReadOp { slices: None, ..filter::without_limits(op) };
        let model = &self.models[&op.table];
        let command = read_command(&op, model, self.db.now());
        let partitions = expected(&op, model, self.db.now());
        let mut live = BTreeMap::new();
        for partition in &partitions {
            for (position, row) in &partition.rows {
                live.insert(RowKeyRef { partition: partition.key.as_ref(), position }, row);
            }
        }
        let is_read = |key: &RowKeyRef<'_>| command.partitions.contains(&key.partition.to_key());
        let keys = ListedKeys(model.row_keys().filter(is_read).collect());
        let mut found = vec![None; keys.0.len()];
        let sink = &mut |index: usize, row: RowRef<'_>| {
            assert!(found[index].replace(ResultRow::from_row(row)).is_none());
            Flow::Continue
        };
        let mut lookup = RowLookup::default();
        let mut status = LookupStatus::Yield;
        while status == LookupStatus::Yield {
            let budget = &mut Budget::new(op.budget_units);
            status = self.db.engine().look_up(&command, &keys, &mut lookup, sink, budget);
        }
        assert_eq!(status == LookupStatus::Done, lookup.next == keys.0.len());
        for (key, row) in keys.0.iter().zip(&found).take(lookup.next) {
            assert_eq!(row.as_ref(), live.get(key).copied(), "{key:?} in {command:#?}");
        }
        *self.totals.entry("rows_looked_up").or_default() += lookup.next as u64;
    }

    /// Compares full scans in both directions.
    fn compare_all(&self) {
        for table in [WIDE, COUNTERS] {
            for reversed in [false, true] {
                self.compare(&ReadOp {
                    table,
                    keys: Keys::Range(None, None),
                    slices: None,
                    reversed,
                    columns: None,
                    limit: u32::MAX,
                    distinct: false,
                    page_size: usize::MAX,
                    budget_units: u64::MAX,
                    fresh_cursors: false,
                });
            }
        }
    }
}

/// Runs the operations, returning the panic message on failure.
fn run(seed: u64, ops: &[Op], fault: Option<InjectedFault>) -> Result<MetricTotals, String> {
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let mut harness = ModelHarness::new(seed, fault);
        ops.iter().for_each(|op| harness.run(op));
        harness.finish()
    }));
    outcome.map_err(|panic| panic_message(&*panic))
}

/// Extracts the message from a panic payload.
pub(crate) fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().cloned();
    text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()))
        .unwrap_or_else(|| "non-string panic payload".to_owned())
}

/// Removes as many operations as possible while the list still fails.
fn shrink(seed: u64, mut ops: Vec<Op>, fault: Option<InjectedFault>) -> Vec<Op> {
    let mut chunk = ops.len() / 2;
    while chunk > 0 {
        let mut start = 0;
        while start < ops.len() {
            let mut candidate = ops.clone();
            candidate.drain(start..(start + chunk).min(ops.len()));
            if run(seed, &candidate, fault).is_err() {
                ops = candidate;
            } else {
                start += chunk;
            }
        }
        chunk /= 2;
    }
    ops
}

pub(crate) fn env_or(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

fn check(seed: u64, count: usize) -> MetricTotals {
    let ops = generate(&SeededRandom::new(seed), count);
    let outcome = run(seed, &ops, None);
    outcome.unwrap_or_else(|original_error| {
        std::panic::set_hook(Box::new(|_| {}));
        let shrunk = shrink(seed, ops, None);
        let message = run(seed, &shrunk, None).err().unwrap_or_default();
        drop(std::panic::take_hook());
        let list: Vec<String> = shrunk.iter().map(|op| format!("  {op:?}")).collect();
        panic!("seed {seed}: {original_error}\nshrunk to\n{}\n{message}", list.join("\n"));
    })
}

/// Metrics that must be nonzero after a default run, to show that these paths were covered.
const REQUIRED_METRICS: [&str; 20] = [
    "rows_looked_up",
    "column_blocks_scanned",
    "index_searches",
    "index_sstables_scanned",
    "index_files_built",
    "reads_fast",
    "flushes",
    "compactions",
    "replayed_records",
    "replay_skipped",
    "orphans_removed",
    "clock_jumps_now",
    "read_tombstones",
    "reads_waited",
    "blocks_fetched",
    "skipped_by_key",
    "skipped_by_filter",
    "skipped_by_position",
    "skipped_by_timestamp",
    "rows_purged",
];

#[test]
fn engine_matches_model() {
    if let Ok(seed) = std::env::var("HELENUS_MODEL_SEED") {
        check(seed.parse().unwrap(), env_or("HELENUS_MODEL_OPS", 2000) as usize);
        return;
    }
    let count = env_or("HELENUS_MODEL_OPS", 2000) as usize;
    let mut total = MetricTotals::new();
    for seed in 0..env_or("HELENUS_MODEL_RUNS", 52) {
        for (name, value) in check(seed, count) {
            *total.entry(name).or_default() += value;
        }
    }
    for name in REQUIRED_METRICS {
        assert!(total[name] > 0, "{name} is zero after {total:?}");
    }
}

#[test]
fn premature_tombstone_purge_is_detected() {
    let fault = Some(InjectedFault::PurgeTooEarly);
    let is_detected = (0..20).any(|seed| {
        let ops = generate(&SeededRandom::new(seed), 2000);
        run(seed, &ops, fault).is_err()
    });
    assert!(is_detected, "the model test did not detect a prematurely purged tombstone");
}
