//! Benchmark workloads.

use std::path::Path;

use crate::engines::{Durability, Engine, EngineKind};
use crate::measure::{Measurement, Meter};
use crate::rows::{Key, Rng, Shape, WIDE_PARTITIONS, value};
use crate::{Result, Settings};

/// A sequence of workloads that run on the same data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    /// Single-row partitions with one column.
    Single,
    /// Single-row partitions with five columns.
    Columns,
    /// Wide partitions.
    Wide,
    /// Synced writes.
    Durable,
}

/// Rows per slice read.
const SLICE_ROWS: u64 = 100;

impl Group {
    pub const ALL: [Group; 4] = [Group::Single, Group::Columns, Group::Wide, Group::Durable];

    pub fn name(&self) -> &'static str {
        match self {
            Group::Single => "single",
            Group::Columns => "columns",
            Group::Wide => "wide",
            Group::Durable => "durable",
        }
    }
}

/// Runs a group's workloads in the configured directory.
pub fn run(settings: &Settings, engine: EngineKind, group: Group) -> Result<Vec<Measurement>> {
    eprintln!("{} {}", engine.name(), group.name());
    match group {
        Group::Single => single(settings, engine),
        Group::Columns => columns(settings, engine),
        Group::Wide => wide(settings, engine),
        Group::Durable => durable(settings, engine),
    }
}

/// An open engine and its measurements.
struct Bench<'a> {
    engine: Box<dyn Engine>,
    dir: &'a Path,
    measurements: Vec<Measurement>,
}

impl<'a> Bench<'a> {
    fn open(
        settings: &'a Settings,
        engine: EngineKind,
        shape: Shape,
        durability: Durability,
    ) -> Result<Bench<'a>> {
        let engine = engine.open(settings, shape, durability)?;
        Ok(Bench { engine, dir: &settings.dir, measurements: Vec::new() })
    }

    /// Measures writes, including the background work they cause.
    fn write(
        &mut self,
        workload: &str,
        threads: u64,
        ops: u64,
        work: impl Fn(&dyn Engine, u64) -> Result<()> + Sync,
    ) -> Result<()> {
        let meter = Meter::start()?;
        let timings = Meter::run(threads, ops, |number| work(&*self.engine, number))?;
        self.engine.flush_and_wait_idle()?;
        self.measurements.push(meter.stop(workload, ops, timings, self.dir)?);
        Ok(())
    }

    /// Measures single-threaded reads. `work` returns the result size, which must equal `expected`.
    fn read(
        &mut self,
        workload: &str,
        ops: u64,
        expected: usize,
        work: impl Fn(&dyn Engine, u64) -> Result<usize> + Sync,
    ) -> Result<()> {
        let meter = Meter::start()?;
        let timings = Meter::run(1, ops, |number| match work(&*self.engine, number)? {
            actual if actual == expected => Ok(()),
            actual => Err(format!("{workload}: found {actual} instead of {expected}").into()),
        })?;
        self.measurements.push(meter.stop(workload, ops, timings, self.dir)?);
        Ok(())
    }

    /// Measures a full scan.
    fn scan(&mut self, workload: &str, rows: u64) -> Result<()> {
        let meter = Meter::start()?;
        let (elapsed, _) = Meter::run(1, 1, |_| match self.engine.scan()? {
            actual if actual == rows => Ok(()),
            actual => Err(format!("{workload}: found {actual} rows instead of {rows}").into()),
        })?;
        self.measurements.push(meter.stop(workload, rows, (elapsed, Vec::new()), self.dir)?);
        Ok(())
    }
}

/// Returns the `number`th key of a pseudorandom sequence over `rows` keys.
fn random_key(seed: u64, number: u64, rows: u64) -> Key {
    Key::single(Rng::new(seed + number).below(rows))
}

fn single(settings: &Settings, engine: EngineKind) -> Result<Vec<Measurement>> {
    let rows = settings.rows;
    let mut bench = Bench::open(settings, engine, Shape::Single, Durability::Written)?;
    bench.write("random partition writes", 1, rows, |engine, number| {
        engine.put(&Key::single(number), &value(number))
    })?;
    bench.write("overwrites", 1, rows, |engine, number| {
        engine.put(&random_key(1, number, rows), &value(number))
    })?;
    bench.engine.compact()?;
    // Warm the block cache.
    bench.engine.scan()?;
    let get = |seed| move |engine: &dyn Engine, number| engine.get(&random_key(seed, number, rows));
    bench.read("gets, cached", rows, 200, get(2 << 40))?;
    bench.read("gets of absent keys", rows, 0, |engine, number| {
        engine.get(&random_key(3 << 40, number, rows).absent())
    })?;
    bench.scan("full scan, cached", rows)?;
    let measurements = std::mem::take(&mut bench.measurements);
    drop(bench);
    evict_from_page_cache(&settings.dir)?;
    let mut bench = Bench::open(settings, engine, Shape::Single, Durability::Written)?;
    bench.measurements = measurements;
    bench.read("gets, cold", rows / 50, 200, get(4 << 40))?;
    let meter = Meter::start()?;
    let timings = std::thread::scope(|scope| {
        let engine = &bench.engine;
        let compaction = scope.spawn(|| engine.compact());
        let timings = Meter::run(1, rows / 2, |number| match number % 2 {
            0 => engine.put(&random_key(5 << 40, number, rows), &value(number)),
            _ => engine.get(&random_key(6 << 40, number, rows)).map(drop),
        });
        compaction.join().map_err(|_| "a compaction panicked")??;
        timings
    })?;
    let workload = "half writes, half gets, compacting";
    bench.measurements.push(meter.stop(workload, rows / 2, timings, bench.dir)?);
    bench.write("deletes", 1, rows / 2, |engine, number| engine.delete(&Key::single(number)))?;
    Ok(bench.measurements)
}

fn columns(settings: &Settings, engine: EngineKind) -> Result<Vec<Measurement>> {
    let rows = settings.rows;
    let mut bench = Bench::open(settings, engine, Shape::Columns, Durability::Written)?;
    bench.write("random partition writes", 1, rows, |engine, number| {
        engine.put(&Key::single(number), &value(number))
    })?;
    bench.engine.compact()?;
    bench.engine.scan()?;
    bench.read("gets, cached", rows, 200, |engine, number| {
        engine.get(&random_key(2 << 40, number, rows))
    })?;
    Ok(bench.measurements)
}

fn wide(settings: &Settings, engine: EngineKind) -> Result<Vec<Measurement>> {
    let rows_per_partition = settings.rows / WIDE_PARTITIONS;
    let rows = rows_per_partition * WIDE_PARTITIONS;
    let mut bench = Bench::open(settings, engine, Shape::Wide, Durability::Written)?;
    bench.write("writes in clustering order", 1, rows, |engine, number| {
        let key = Key::wide(number % WIDE_PARTITIONS, number / WIDE_PARTITIONS);
        engine.put(&key, &value(number))
    })?;
    bench.engine.compact()?;
    bench.engine.scan()?;
    let length = SLICE_ROWS.min(rows_per_partition);
    bench.read("slices of 100 rows, cached", rows / 20, length as usize, |engine, number| {
        let mut rng = Rng::new(number);
        let first = rng.below(rows_per_partition - length + 1);
        engine.slice(&Key::wide(rng.below(WIDE_PARTITIONS), first), length as usize)
    })?;
    bench.scan("full scan, cached", rows)?;
    Ok(bench.measurements)
}

fn durable(settings: &Settings, engine: EngineKind) -> Result<Vec<Measurement>> {
    let mut bench = Bench::open(settings, engine, Shape::Single, Durability::Synced)?;
    for threads in [1, 2, 16] {
        let ops = threads * (settings.rows / 200).min(3_000);
        bench.write(
            &format!("synced writes, {threads} threads"),
            threads,
            ops,
            |engine, number| engine.put(&Key::single(number), &value(number)),
        )?;
    }
    Ok(bench.measurements)
}

/// Evicts the files in `dir` from the page cache.
fn evict_from_page_cache(dir: &Path) -> Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            evict_from_page_cache(&path)?;
            continue;
        }
        let file = std::fs::File::open(path)?;
        file.sync_all()?;
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
    }
    Ok(())
}
