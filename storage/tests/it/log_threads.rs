//! Multithreaded commit log tests on a real disk: no record is lost, duplicated or reordered, and
//! segments replay in parallel.
#![expect(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use helenus_platform::clock::{Clock, RealClock};
use helenus_platform::disk::faulty::IoOpKind;
use helenus_platform::disk::{Disk, RealDisk};
use helenus_platform::random::RealRandom;
use helenus_platform::runtime::block_on;
use helenus_storage::JobStep;
use helenus_storage::log::{
    AppendOutcome, CommitLog, Durability, LogOptions, Replay, ReplaySegment,
};
use helenus_storage::model::{LogPosition, TableId};

use crate::log_fixture::{LogFixture, LogRecord, read_segment};

const WRITERS: u64 = 4;
const RECORDS: u64 = 3_000;

/// A temporary directory that is removed on drop.
struct TempDir(PathBuf);

impl TempDir {
    fn new(name: &str) -> Self {
        let name = format!("helenus-log-{name}-{}", std::process::id());
        let path = std::env::temp_dir().join(name);
        RealDisk::new().create_dir_all(&path).unwrap();
        TempDir(path)
    }

    fn open(&self, durability: Durability) -> (CommitLog, Replay) {
        let options = LogOptions {
            segment_bytes: 64 << 10,
            buffer_bytes_max: 32 << 10,
            durability,
            ..LogOptions::default()
        };
        let random = Arc::new(RealRandom::new().unwrap());
        let disk = Arc::new(RealDisk::new());
        CommitLog::open(disk, &self.0, &options, random, Arc::new(RealClock::new())).unwrap()
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = RealDisk::new().remove_dir_all(&self.0);
    }
}

/// Steps the sync worker until `stop` is set.
fn run_polling_worker(log: &CommitLog, stop: &AtomicBool) {
    let clock = RealClock::new();
    while !stop.load(Ordering::SeqCst) {
        if log.sync_step() != JobStep::Again {
            let version = log.work_signal().version();
            let start = clock.monotonic();
            // Spin until there is work, for at most about one group commit delay.
            while log.work_signal().version() == version
                && (clock.monotonic() - start).as_micros() < 300
            {
                thread::yield_now();
            }
        }
    }
}

fn write(log: &CommitLog, writer: u64, newest_position: &AtomicU64) {
    let mut previous_end = LogPosition::START;
    for number in 0..RECORDS {
        let mut mutation = format!("{writer} {number} ").into_bytes();
        mutation.resize(mutation.len() + (number % 90) as usize, b'.');
        let note_position = |end: LogPosition| newest_position.fetch_max(end.0, Ordering::Relaxed);
        let end = loop {
            let tables = [TableId(writer as u32)];
            match log.append(&[&mutation], &tables, note_position).unwrap() {
                AppendOutcome::Done(appended) => break appended.end,
                AppendOutcome::Full | AppendOutcome::PreconditionFailed => thread::yield_now(),
            }
        };
        assert!(end > previous_end);
        previous_end = end;
        if number % 50 == 0 {
            // Under the lock, no append is in progress, and the tail follows every earlier one.
            log.with_lock(|tail| {
                let newest = newest_position.load(Ordering::Relaxed);
                assert!(end.0 <= newest && newest <= tail.0);
                thread::yield_now();
                assert_eq!(newest_position.load(Ordering::Relaxed), newest);
            });
        }
        if number % 500 == 0 {
            while log.acknowledged_position() < end {
                thread::yield_now();
            }
        }
    }
}

/// Returns each writer's record numbers in log order.
fn record_numbers_by_writer(records: impl Iterator<Item = LogRecord>) -> Vec<Vec<u64>> {
    let mut numbers = vec![Vec::new(); WRITERS as usize];
    for record in records {
        let text = String::from_utf8(record.mutations[0].to_vec()).unwrap();
        let mut words = text.split(' ').map(|word| word.parse::<u64>());
        let (Some(Ok(writer)), Some(Ok(number))) = (words.next(), words.next()) else {
            panic!("unexpected record: {text}")
        };
        numbers[writer as usize].push(number);
    }
    numbers
}

fn segment_records(segment: ReplaySegment) -> Vec<LogRecord> {
    let mut records = Vec::new();
    read_segment(segment, &mut records).unwrap();
    records
}

#[test]
fn concurrent_writers_lose_nothing_in_any_mode() {
    let modes = [Durability::GROUP, Durability::PERIODIC, Durability::Batch];
    for (name, durability) in ["group", "periodic", "batch"].into_iter().zip(modes) {
        let directory = TempDir::new(name);
        let (log, _) = directory.open(durability);
        let (stop, newest_position) = (AtomicBool::new(false), AtomicU64::new(0));
        thread::scope(|scope| {
            let worker = scope.spawn(|| run_polling_worker(&log, &stop));
            let writers: Vec<_> = (0..WRITERS)
                .map(|writer| {
                    scope.spawn({
                        let (log, newest_position) = (&log, &newest_position);
                        move || write(log, writer, newest_position)
                    })
                })
                .collect();
            let results: Vec<_> = writers.into_iter().map(|writer| writer.join()).collect();
            stop.store(true, Ordering::SeqCst);
            worker.join().unwrap();
            assert!(results.iter().all(Result::is_ok), "a writer has failed");
        });
        log.close().unwrap();
        assert!(log.segment_count() > 5);
        drop(log);

        let (log, replay) = directory.open(durability);
        let replayed: Vec<Vec<LogRecord>> = thread::scope(|scope| {
            let segments: Vec<_> = replay
                .segments
                .into_iter()
                .map(|segment| scope.spawn(|| segment_records(segment)))
                .collect();
            segments.into_iter().map(|segment| segment.join().unwrap()).collect()
        });
        let expected: Vec<u64> = (0..RECORDS).collect();
        for numbers in record_numbers_by_writer(replayed.into_iter().flatten()) {
            assert_eq!(numbers, expected, "{durability:?}");
        }
        assert!(log.recycle(&|_, _, _| true, &|_| Ok(())).unwrap() > 5);
    }
}

/// Steps the sync worker only when it is signaled.
fn run_signaled_worker(log: &CommitLog, stop: &AtomicBool) {
    loop {
        let version = log.work_signal().version();
        if stop.load(Ordering::SeqCst) {
            return;
        }
        if log.sync_step() != JobStep::Again {
            block_on(log.work_signal().changed_since(version));
        }
    }
}

fn append_deferred(log: &CommitLog, mutation: &[u8]) -> LogPosition {
    loop {
        match log.append_if(&[mutation], &[TableId(1)], || true, |_| (), false).unwrap() {
            AppendOutcome::Done(appended) => return appended.end,
            AppendOutcome::Full | AppendOutcome::PreconditionFailed => thread::yield_now(),
        }
    }
}

#[test]
fn write_out_delegated_to_another_writer_completes() {
    let sync_period = Duration::from_secs(1000);
    let periodic = Durability::Periodic { sync_every: sync_period, interval: Duration::ZERO };
    for (name, durability) in [("delegated", periodic), ("delegated-batch", Durability::Batch)] {
        let directory = TempDir::new(name);
        let (log, _) = directory.open(durability);
        let (stop, clock) = (AtomicBool::new(false), RealClock::new());
        thread::scope(|scope| {
            let worker = scope.spawn(|| run_signaled_worker(&log, &stop));
            let writers: Vec<_> = (0..WRITERS)
                .map(|writer| {
                    let (log, clock) = (&log, &clock);
                    scope.spawn(move || {
                        for number in 0..RECORDS {
                            let end = append_deferred(log, &[writer as u8; 60]);
                            if number % 3 == 1 {
                                continue;
                            }
                            log.submit_deferred(end);
                            // One `submit_deferred` call must suffice for the record to be written.
                            let start = clock.monotonic();
                            while log.written() < end {
                                let waited = clock.monotonic() - start;
                                assert!(
                                    waited < Duration::from_secs(20),
                                    "{end:?} was never written"
                                );
                                thread::yield_now();
                            }
                        }
                    })
                })
                .collect();
            let results: Vec<_> = writers.into_iter().map(|writer| writer.join()).collect();
            stop.store(true, Ordering::SeqCst);
            log.work_signal().notify_all();
            worker.join().unwrap();
            assert!(results.iter().all(Result::is_ok), "a record was left unwritten");
        });
    }
}

#[test]
fn active_writer_writes_records_delegated_to_it() {
    let disk = crate::log_fixture::disk(1);
    let sync_every = Duration::from_secs(1000);
    let durability = Durability::Periodic { sync_every, interval: Duration::ZERO };
    let options = LogOptions { durability, ..LogOptions::default() };
    let (fixture, _) = LogFixture::open(&disk, &options).unwrap();
    fixture.run_until_idle();
    let (entered, release) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
    let (entered_flag, release_flag) = (entered.clone(), release.clone());
    disk.set_delay_hook(Some(Arc::new(move |call| {
        if call == IoOpKind::Write && !entered_flag.swap(true, Ordering::SeqCst) {
            while !release_flag.load(Ordering::SeqCst) {
                thread::yield_now();
            }
        }
    })));
    let first = append_deferred(&fixture.log, b"first");
    thread::scope(|scope| {
        let writer = scope.spawn(|| fixture.log.submit_deferred(first));
        while !entered.load(Ordering::SeqCst) {
            thread::yield_now();
        }
        let second = append_deferred(&fixture.log, b"second");
        // Returns without waiting for the active writer.
        fixture.log.submit_deferred(second);
        assert!(fixture.log.written() < first);
        release.store(true, Ordering::SeqCst);
        writer.join().unwrap();
        assert!(fixture.log.written() >= second);
    });
}

#[test]
fn slow_disk_moves_writes_to_worker() {
    let disk = crate::log_fixture::disk(1);
    let sync_every = Duration::from_secs(1000);
    let durability = Durability::Periodic { sync_every, interval: Duration::ZERO };
    let options = LogOptions { durability, ..LogOptions::default() };
    let (fixture, _) = LogFixture::open(&disk, &options).unwrap();
    fixture.run_until_idle();
    let clock = fixture.clock.clone();
    let slow_disk_hook = Arc::new(move |_| clock.advance(Duration::from_millis(5)));
    let write = |record| {
        let position = append_deferred(&fixture.log, record);
        fixture.log.submit_deferred(position);
        assert!(fixture.log.written() >= position);
        fixture.run_until_idle();
    };
    // One or two slow writes may be due to scheduling delays.
    disk.set_delay_hook(Some(slow_disk_hook.clone()));
    write(b"slow");
    write(b"slow");
    disk.set_delay_hook(None);
    write(b"fast");
    disk.set_delay_hook(Some(slow_disk_hook));
    for _ in 0..3 {
        write(b"slow");
    }
    disk.set_delay_hook(None);
    let work_version = fixture.log.work_signal().version();
    let next = append_deferred(&fixture.log, b"next");
    fixture.log.submit_deferred(next);
    assert!(fixture.log.written() < next);
    assert!(fixture.log.work_signal().version() > work_version, "the worker must be signaled");
    fixture.run_until_idle();
    assert!(fixture.log.written() >= next);
    fixture.clock.advance(Duration::from_secs(2));
    let later = append_deferred(&fixture.log, b"later");
    fixture.log.submit_deferred(later);
    assert!(fixture.log.written() >= later);
}

#[test]
fn second_worker_writes_during_long_sync() {
    let disk = crate::log_fixture::disk(1);
    let sync_every = Duration::from_secs(1);
    let durability = Durability::Periodic { sync_every, interval: Duration::ZERO };
    let options = LogOptions { durability, ..LogOptions::default() };
    let (fixture, _) = LogFixture::open(&disk, &options).unwrap();
    fixture.append(b"first", 1);
    fixture.run_until_idle();
    fixture.clock.advance(sync_every);
    let (entered, release) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
    let (entered_flag, release_flag) = (entered.clone(), release.clone());
    disk.set_delay_hook(Some(Arc::new(move |call| {
        if call == IoOpKind::Sync {
            entered_flag.store(true, Ordering::SeqCst);
            while !release_flag.load(Ordering::SeqCst) {
                thread::yield_now();
            }
        }
    })));
    thread::scope(|scope| {
        scope.spawn(|| fixture.log.sync_step());
        while !entered.load(Ordering::SeqCst) {
            thread::yield_now();
        }
        let second = fixture.append(b"second", 1);
        fixture.log.sync_step();
        let (written, durable) = (fixture.log.written(), fixture.log.durable());
        release.store(true, Ordering::SeqCst);
        assert!(written >= second.end);
        assert!(durable < second.end);
    });
    let durable = fixture.log.durable();
    assert!(durable > LogPosition::START && durable < fixture.log.written());
}
