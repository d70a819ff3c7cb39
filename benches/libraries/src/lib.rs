//! One round of `cargo xtask bench libraries`. Each database has its own binary, which takes an
//! empty directory and prints one measurement per line.
//!
//! The table has 100 readings of 100 random bytes for each of 1,000 sensors, loaded in order of time.
//! One thread makes all calls. Every write call returns only after a sync. The reads follow a
//! reopening, with the files in the page cache, and their results are checked.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

const SENSORS: i64 = 1_000;
const READINGS_PER_SENSOR: i64 = 100;
const ROWS: i64 = SENSORS * READINGS_PER_SENSOR;
const SINGLE_WRITES: i64 = 300;
const POINT_READS: i64 = 100_000;
const RANGE_READS: i64 = 10_000;
const RANGE_ROWS: i64 = 50;

pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// A sensor, a time and a value.
pub type Row = (i64, i64, [u8; 100]);

/// A database with one table, whose key is a sensor and a time.
pub trait Database: Sized {
    /// Opens the database, and creates the table if `is_new`.
    fn open(dir: &Path, is_new: bool) -> Result<Self>;
    fn load(&self, rows: &[Row]) -> Result<()>;
    fn insert(&self, row: &Row) -> Result<()>;
    /// Returns the [`checksum`] of one value.
    fn get(&self, sensor: i64, time: i64) -> Result<u64>;
    /// Returns the sum of the checksums from `start` to before `end`.
    fn range(&self, sensor: i64, start: i64, end: i64) -> Result<u64>;
    fn close(self) -> Result<()>;
}

pub fn checksum(value: &[u8]) -> u64 {
    u64::from(value[0]) + u64::from(value[99])
}

/// A linear congruential generator, so that every database gets the same requests.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: i64) -> i64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 33) as i64 % limit
    }

    fn row(&mut self, index: i64) -> Row {
        (index % SENSORS, index / SENSORS, std::array::from_fn(|_| self.below(256) as u8))
    }

    /// Returns the first keys of `count` runs of `length` rows, and the sum of their checksums.
    fn reads(&mut self, rows: &[Row], count: i64, length: i64) -> (Vec<(i64, i64)>, u64) {
        let mut keys = Vec::new();
        let mut sum = 0;
        for _ in 0..count {
            let sensor = self.below(SENSORS);
            let start = self.below(READINGS_PER_SENSOR - length + 1);
            for time in start..start + length {
                sum += checksum(&rows[(time * SENSORS + sensor) as usize].2);
            }
            keys.push((sensor, start));
        }
        (keys, sum)
    }
}

/// Prints the microseconds that `work` takes for each of its operations.
fn measure<T>(name: &str, operations: i64, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let start = Instant::now();
    let output = work()?;
    println!("{name}, µs\t{}", start.elapsed().as_secs_f64() * 1e6 / operations as f64);
    Ok(output)
}

fn allocated_bytes(path: &Path) -> Result<u64> {
    let mut bytes = path.metadata()?.blocks() * 512;
    if path.is_dir() {
        for entry in path.read_dir()? {
            bytes += allocated_bytes(&entry?.path())?;
        }
    }
    Ok(bytes)
}

pub fn run<D: Database>() -> Result<()> {
    let dir = PathBuf::from(std::env::args_os().nth(1).ok_or("expected an empty directory")?);
    let mut random = Random(1);
    let rows: Vec<Row> = (0..ROWS + SINGLE_WRITES).map(|index| random.row(index)).collect();
    let (bulk, singles) = rows.split_at(ROWS as usize);

    measure("Create a database and a table", 1, || D::open(&dir, true))?.close()?;
    println!("Disk when empty, KiB\t{}", allocated_bytes(&dir)? / 1024);

    let database = measure("Open when empty", 1, || D::open(&dir, false))?;
    measure("Bulk load, per row", ROWS, || database.load(bulk))?;
    measure("Durable single write", SINGLE_WRITES, || {
        singles.iter().try_for_each(|row| database.insert(row))
    })?;
    measure("Close after the writes", 1, || database.close())?;
    println!("Disk when loaded, KiB\t{}", allocated_bytes(&dir)? / 1024);

    let database = measure("Open when loaded", 1, || D::open(&dir, false))?;
    let (keys, expected) = random.reads(bulk, POINT_READS, 1);
    let sum: u64 = measure("Point read", POINT_READS, || {
        keys.iter().map(|&(sensor, time)| database.get(sensor, time)).sum()
    })?;
    assert_eq!(sum, expected, "wrong point reads");
    let (keys, expected) = random.reads(bulk, RANGE_READS, RANGE_ROWS);
    let sum: u64 = measure(&format!("Range read of {RANGE_ROWS} rows"), RANGE_READS, || {
        keys.iter().map(|&(sensor, time)| database.range(sensor, time, time + RANGE_ROWS)).sum()
    })?;
    assert_eq!(sum, expected, "wrong range reads");
    for (sensor, time, value) in singles {
        assert_eq!(database.get(*sensor, *time)?, checksum(value), "wrong single write");
    }
    database.close()
}
