//! The commit log without faults: order, watermarks, modes, limits, recycling.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Wake, Waker};
use std::time::Duration;

use helenus_platform::clock::Clock as _;
use helenus_platform::disk::Disk as _;
use helenus_platform::disk::faulty::IoOpKind;
use helenus_storage::JobStep;
use helenus_storage::error::ErrorKind;
use helenus_storage::log::{AppendOutcome, Durability, LogOptions};
use helenus_storage::model::{LogPosition, TableId};

use crate::log_fixture::{LogFixture, dir, disk, files, records, replay_mutations, small_options};

const PERIODIC: Durability = Durability::Periodic {
    sync_every: Duration::from_secs(10),
    interval: Duration::from_micros(100),
};

#[test]
fn records_replay_in_order_with_tables() {
    let disk = disk(1);
    let (fixture, replay) = LogFixture::open(&disk, &small_options()).unwrap();
    assert!(replay.segments.is_empty());
    let tables = [TableId(7), TableId(1)];
    let AppendOutcome::Done(first) =
        fixture.log.append(&[b"a", b"", b"c"], &tables, |end| end).unwrap()
    else {
        panic!("full")
    };
    assert_eq!(first.value, first.end);
    let second = fixture.append(b"second", 3);
    assert_eq!(second.start, first.end);
    fixture.log.sync().unwrap();
    drop(fixture);
    let (_, replay) = LogFixture::open(&disk, &small_options()).unwrap();
    let records = records(replay).unwrap();
    assert_eq!(records.len(), 2);
    assert_eq!(records[0].tables, tables);
    assert_eq!((records[0].start, records[0].end), (first.start, first.end));
    let mutations: Vec<&[u8]> = records[0].mutations.iter().map(|slice| &**slice).collect();
    assert_eq!(mutations, [&b"a"[..], b"", b"c"]);
    assert_eq!(records[1].end, second.end);
}

#[test]
fn watermarks_follow_durability_mode() {
    for (durability, is_durable) in
        [(Durability::GROUP, true), (Durability::Batch, true), (PERIODIC, false)]
    {
        let disk = disk(1);
        let options = LogOptions { durability, ..small_options() };
        let (fixture, _) = LogFixture::open(&disk, &options).unwrap();
        fixture.run_until_idle();
        let version_before = fixture.log.signal().version();
        let appended = fixture.append(b"x", 1);
        assert!(fixture.log.written() < appended.end && fixture.log.durable() < appended.end);
        fixture.run_until_idle();
        assert!(fixture.log.written() >= appended.end);
        assert_eq!(fixture.log.durable() >= appended.end, is_durable, "{durability:?}");
        assert!(fixture.log.acknowledged_position() >= appended.end);
        assert!(fixture.log.signal().version() > version_before);
        if !is_durable {
            let JobStep::WaitUntil(deadline) = fixture.log.sync_step() else {
                panic!("no sync planned")
            };
            assert_eq!(deadline, fixture.clock.monotonic() + Duration::from_secs(10));
            fixture.clock.advance(Duration::from_secs(10));
            fixture.run_until_idle();
            assert!(fixture.log.durable() >= appended.end);
        }
    }
}

#[test]
fn single_write_syncs_immediately_and_group_commit_is_delayed() {
    let disk = disk(1);
    let group_commit_delay = Duration::from_micros(500);
    let options = LogOptions {
        durability: Durability::Group { interval: group_commit_delay },
        ..small_options()
    };
    let (fixture, _) = LogFixture::open(&disk, &options).unwrap();
    fixture.run_until_idle();
    let start = fixture.clock.monotonic();
    for _ in 0..3 {
        let single_record = fixture.append(b"alone", 1);
        fixture.log.sync_step();
        assert!(fixture.log.durable() >= single_record.end);
    }
    let work_version = fixture.log.work_signal().version();
    fixture.append(b"one", 1);
    let second_record = fixture.append(b"two", 1);
    assert_eq!(
        fixture.log.work_signal().version(),
        work_version + 1,
        "expected one wake-up for both appends"
    );
    assert_eq!(fixture.log.sync_step(), JobStep::WaitUntil(start + group_commit_delay));
    fixture.clock.advance(Duration::from_micros(499));
    assert_eq!(fixture.log.sync_step(), JobStep::WaitUntil(start + group_commit_delay));
    fixture.clock.advance(Duration::from_micros(1));
    let syncs = fixture.log.sync_count();
    fixture.log.sync_step();
    assert!(fixture.log.durable() >= second_record.end);
    assert_eq!(fixture.log.sync_count(), syncs + 1);
}

#[test]
fn first_of_several_writers_waits_for_group() {
    let disk = disk(1);
    let group_commit_delay = Duration::from_micros(500);
    let options = LogOptions {
        durability: Durability::Group { interval: group_commit_delay },
        ..small_options()
    };
    let (fixture, _) = LogFixture::open(&disk, &options).unwrap();
    fixture.run_until_idle();
    fixture.clock.advance(group_commit_delay);
    fixture.append(b"one", 1);
    fixture.append(b"two", 1);
    fixture.log.sync_step();
    let deadline = fixture.clock.monotonic() + group_commit_delay;
    assert_eq!(fixture.log.sync_step(), JobStep::WaitUntil(deadline));
    // The worker wakes on its timer, not on a signal, and syncs everything appended until then as
    // one group.
    let (work_version, syncs) = (fixture.log.work_signal().version(), fixture.log.sync_count());
    let third_record = fixture.append(b"three", 1);
    fixture.clock.advance(group_commit_delay - Duration::from_micros(1));
    assert_eq!(fixture.log.sync_step(), JobStep::WaitUntil(deadline));
    assert_eq!(fixture.log.work_signal().version(), work_version);
    fixture.clock.advance(Duration::from_micros(1));
    fixture.log.sync_step();
    assert!(fixture.log.durable() >= third_record.end);
    assert_eq!(fixture.log.sync_count(), syncs + 1);
    // After a full idle interval the worker sleeps. The next append wakes it and is synced
    // immediately.
    fixture.clock.advance(group_commit_delay);
    fixture.run_until_idle();
    let work_version = fixture.log.work_signal().version();
    let single_record = fixture.append(b"alone", 1);
    assert_eq!(fixture.log.work_signal().version(), work_version + 1);
    fixture.log.sync_step();
    assert!(fixture.log.durable() >= single_record.end);
}

#[test]
fn sync_starts_once_all_writers_have_appended() {
    let group_commit_delay = Duration::from_micros(500);
    let options = LogOptions {
        durability: Durability::Group { interval: group_commit_delay },
        ..small_options()
    };
    for sync_duration in [Duration::ZERO, Duration::from_millis(5)] {
        let disk = disk(1);
        let (fixture, _) = LogFixture::open(&disk, &options).unwrap();
        fixture.run_until_idle();
        fixture.clock.advance(group_commit_delay);
        let clock = fixture.clock.clone();
        disk.set_delay_hook(Some(Arc::new(move |call| {
            if call == IoOpKind::Sync {
                clock.advance(sync_duration);
            }
        })));
        for _ in 0..3 {
            fixture.append(b"together", 1);
        }
        fixture.log.sync_step();
        assert!(matches!(fixture.log.sync_step(), JobStep::WaitUntil(_)));
        for _ in 0..4 {
            let (work_version, syncs) =
                (fixture.log.work_signal().version(), fixture.log.sync_count());
            fixture.append(b"back", 1);
            fixture.append(b"back", 1);
            assert_eq!(
                fixture.log.work_signal().version(),
                work_version,
                "one writer has not appended yet"
            );
            assert!(matches!(fixture.log.sync_step(), JobStep::WaitUntil(_)));
            let last = fixture.append(b"the last", 1);
            assert_eq!(fixture.log.work_signal().version(), work_version + 1);
            fixture.log.sync_step();
            assert!(fixture.log.durable() >= last.end);
            assert_eq!(fixture.log.sync_count(), syncs + 1);
        }
    }
}

#[test]
fn append_during_sync_waits_for_previous_writers() {
    let disk = disk(1);
    let group_commit_delay = Duration::from_micros(500);
    let options = LogOptions {
        durability: Durability::Group { interval: group_commit_delay },
        ..small_options()
    };
    let (fixture, _) = LogFixture::open(&disk, &options).unwrap();
    fixture.run_until_idle();
    let fixture = Arc::new(fixture);
    let (appender, has_appended) = (fixture.clone(), AtomicBool::new(false));
    disk.set_delay_hook(Some(Arc::new(move |call| {
        if call == IoOpKind::Sync && !has_appended.swap(true, Ordering::SeqCst) {
            appender.append(b"meanwhile", 1);
        }
    })));
    fixture.append(b"first", 1);
    fixture.log.sync_step();
    disk.set_delay_hook(None);
    let syncs = fixture.log.sync_count();
    assert!(
        matches!(fixture.log.sync_step(), JobStep::WaitUntil(_)),
        "expected a wait for the first writer"
    );
    let second = fixture.append(b"second", 1);
    fixture.log.sync_step();
    assert!(fixture.log.durable() >= second.end);
    assert_eq!(fixture.log.sync_count(), syncs + 1);
}

/// A waker that appends again as soon as the watermark advances.
struct ImmediateWriter(Arc<LogFixture>);

impl Wake for ImmediateWriter {
    fn wake(self: Arc<Self>) {
        self.0.append(b"again", 1);
    }
}

#[test]
fn single_closed_loop_writer_is_not_delayed() {
    let disk = disk(1);
    let (fixture, _) = LogFixture::open(&disk, &small_options()).unwrap();
    fixture.run_until_idle();
    let fixture = Arc::new(fixture);
    fixture.append(b"first", 1);
    for _ in 0..3 {
        let syncs = fixture.log.sync_count();
        let waker = Waker::from(Arc::new(ImmediateWriter(fixture.clone())));
        fixture.log.signal().register(&mut Default::default(), &waker);
        fixture.log.sync_step();
        assert_eq!(fixture.log.sync_count(), syncs + 1, "expected an immediate sync");
    }
}

#[test]
fn group_commit_delay_is_capped_at_one_millisecond() {
    let disk = disk(1);
    let group_commit_delay = Duration::from_secs(60);
    let options = LogOptions {
        durability: Durability::Group { interval: group_commit_delay },
        ..small_options()
    };
    let (fixture, _) = LogFixture::open(&disk, &options).unwrap();
    fixture.append(b"x", 1);
    fixture.run_until_idle();
    fixture.append(b"y", 1);
    fixture.append(b"z", 1);
    let JobStep::WaitUntil(deadline) = fixture.log.sync_step() else {
        panic!("expected a group commit delay")
    };
    assert_eq!(deadline, fixture.clock.monotonic() + Duration::from_millis(1));
}

#[test]
fn batch_mode_syncs_immediately() {
    let disk = disk(1);
    let options = LogOptions { durability: Durability::Batch, ..small_options() };
    let (fixture, _) = LogFixture::open(&disk, &options).unwrap();
    for _ in 0..3 {
        fixture.append(b"x", 1);
        let last = fixture.append(b"y", 1);
        fixture.log.sync_step();
        assert!(fixture.log.durable() >= last.end);
    }
}

#[test]
fn records_span_many_segments() {
    let disk = disk(1);
    let (fixture, _) = LogFixture::open(&disk, &small_options()).unwrap();
    fixture.run_until_idle();
    let mut expected = Vec::new();
    let mut last = LogPosition::START;
    for i in 0..200u32 {
        let mutation = vec![i as u8; (i as usize * 37) % 900];
        let appended = fixture.append(&mutation, 1);
        assert!(appended.start >= last);
        last = appended.end;
        expected.push(mutation);
        if i % 3 == 0 {
            fixture.run_until_idle();
        }
    }
    fixture.log.close().unwrap();
    assert!(fixture.log.segment_count() > 10);
    assert_eq!(replay_mutations(&disk, &small_options()).unwrap(), expected);
    // Reopening must not change the contents.
    assert_eq!(replay_mutations(&disk, &small_options()).unwrap(), expected);
}

#[test]
fn record_is_limited_to_half_a_segment() {
    let disk = disk(1);
    let (fixture, _) = LogFixture::open(&disk, &small_options()).unwrap();
    fixture.run_until_idle();
    for _ in 0..5 {
        fixture.append(&[1; 2048], 1);
        fixture.run_until_idle();
    }
    let error = fixture.log.append(&[&[1; 2000], &[1; 49]], &[], |_| ()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TooLarge);
    assert_eq!(
        error.to_string(),
        "Mutation of 2049 bytes is too large for the maximum size of 2048 bytes"
    );
    let tables: Vec<TableId> = (0..3000).map(TableId).collect();
    assert_eq!(
        fixture.log.append(&[b""], &tables, |_| ()).unwrap_err().kind(),
        ErrorKind::TooLarge
    );
    fixture.log.close().unwrap();
    assert_eq!(replay_mutations(&disk, &small_options()).unwrap(), vec![vec![1; 2048]; 5]);
}

#[test]
fn full_buffer_rejects_appends_until_written() {
    let disk = disk(1);
    let options = LogOptions { buffer_bytes_max: 1000, ..small_options() };
    let (fixture, _) = LogFixture::open(&disk, &options).unwrap();
    fixture.run_until_idle();
    let mut accepted = 0;
    let callback_skipped = loop {
        let mut callback_ran = false;
        match fixture.log.append(&[&[0; 100]], &[TableId(1)], |_| callback_ran = true).unwrap() {
            AppendOutcome::Done(_) => accepted += 1,
            AppendOutcome::Full => break !callback_ran,
            AppendOutcome::PreconditionFailed => panic!("unexpected rejection"),
        }
        assert!(accepted < 100);
    };
    assert!(callback_skipped, "the callback must not run for a rejected append");
    assert_eq!(accepted, 8);
    fixture.run_until_idle();
    fixture.append(&[0; 100], 1);
    fixture.run_until_idle();
    // A record larger than the buffer limit is accepted when the buffer is empty.
    fixture.append(&[0; 1500], 1);
}

#[test]
fn appends_stall_until_next_segment_is_ready() {
    let disk = disk(1);
    let (fixture, _) = LogFixture::open(&disk, &small_options()).unwrap();
    // The worker has not run yet, so only the first segment exists.
    let mut accepted = 0;
    while let AppendOutcome::Done(_) = fixture.log.append(&[&[0; 500]], &[], |_| ()).unwrap() {
        accepted += 1;
        assert!(accepted < 100);
    }
    assert_eq!(accepted, 7);
    fixture.run_until_idle();
    fixture.append(&[0; 500], 1);
}

#[test]
fn tail_under_lock_separates_earlier_and_later_records() {
    let disk = disk(1);
    let (fixture, _) = LogFixture::open(&disk, &small_options()).unwrap();
    fixture.run_until_idle();
    for i in 0..50 {
        let earlier_record = fixture.append(&[0; 300], 1);
        let tail = fixture.log.with_lock(|tail| tail);
        let later_record = fixture.append(&[0; 300], 1);
        assert!(earlier_record.end <= tail && tail <= later_record.start, "{i}");
        fixture.run_until_idle();
    }
}

#[test]
fn positions_increase_across_restarts() {
    let disk = disk(1);
    let mut last = LogPosition::START;
    for _ in 0..10 {
        let (fixture, replay) = LogFixture::open(&disk, &small_options()).unwrap();
        records(replay).unwrap();
        assert!(fixture.log.with_lock(|tail| tail) > last);
        last = fixture.append(b"x", 1).end;
        // The record is never written or synced, but its position must not be reused.
    }
    let options = LogOptions { min_position: LogPosition(1 << 40), ..small_options() };
    let (fixture, _) = LogFixture::open(&disk, &options).unwrap();
    assert!(fixture.append(b"x", 1).start > LogPosition(1 << 40));
}

#[test]
fn only_flushed_segments_are_recycled() {
    let disk = disk(1);
    let (fixture, _) = LogFixture::open(&disk, &small_options()).unwrap();
    fixture.run_until_idle();
    let cold_record = fixture.append(b"cold", 2);
    for _ in 0..60 {
        fixture.append(&[1; 500], 1);
        fixture.run_until_idle();
    }
    let segments = fixture.log.segment_count();
    assert_eq!(fixture.log.recycle(&|_, _, _| false, &|_| Ok(())).unwrap(), 0);
    assert_eq!(fixture.log.oldest_dirty().unwrap().1, [TableId(1), TableId(2)]);
    // Table 1 is flushed; table 2 pins only the first segment.
    let flushed_position = fixture.log.with_lock(|tail| tail);
    let is_flushed = |table, start: LogPosition, end| {
        assert!(start < end && end <= flushed_position);
        table == TableId(1)
    };
    assert_eq!(fixture.log.recycle(&is_flushed, &|_| Ok(())).unwrap() as u64, segments - 2);
    assert_eq!(fixture.log.segment_count(), 2);
    let is_interval_flushed = |table, start, end| {
        table == TableId(1) || (start, end) == (cold_record.start, cold_record.end)
    };
    assert_eq!(fixture.log.recycle(&is_interval_flushed, &|_| Ok(())).unwrap(), 1);
    fixture.log.close().unwrap();
    let remaining = replay_mutations(&disk, &small_options()).unwrap();
    assert!(remaining.iter().all(|mutation| mutation == &[1; 500]));
    let spares = files(&disk).into_iter().filter(|path| path.to_string_lossy().contains("spare"));
    assert_eq!(spares.count(), 2, "two files are kept for reuse");
}

#[test]
fn unsynced_segment_is_not_recycled() {
    let disk = disk(1);
    let (fixture, _) = LogFixture::open(&disk, &small_options()).unwrap();
    fixture.run_until_idle();
    for _ in 0..10 {
        fixture.append(&[1; 500], 1);
    }
    assert_eq!(fixture.log.segment_count(), 2);
    assert_eq!(fixture.log.recycle(&|_, _, _| true, &|_| Ok(())).unwrap(), 0);
    fixture.run_until_idle();
    assert_eq!(fixture.log.recycle(&|_, _, _| true, &|_| Ok(())).unwrap(), 1);
}

#[test]
fn recycled_file_never_replays_stale_records() {
    let disk = disk(1);
    let mut expected = Vec::new();
    for round in 0..20u8 {
        let (fixture, replay) =
            LogFixture::open_seeded(&disk, &small_options(), round.into()).unwrap();
        assert_eq!(records(replay).unwrap().len(), expected.len());
        expected.clear();
        fixture.run_until_idle();
        assert!(fixture.log.recycle(&|_, _, _| true, &|_| Ok(())).unwrap() > 0 || round == 0);
        for i in 0..(round % 5 + 1) * 4 {
            fixture.append(&[round, i], 1);
            expected.push(vec![round, i]);
        }
        fixture.run_until_idle();
        disk.crash_process();
    }
}

/// A partial write would make the kernel read the rest of the page from disk first.
#[test]
fn first_write_to_recycled_page_fills_it() {
    let disk = disk(1);
    let options = LogOptions { segment_bytes: 16 << 10, ..small_options() };
    let (fixture, _) = LogFixture::open(&disk, &options).unwrap();
    let mut recycled = 0;
    for round in 0..240 {
        fixture.run_until_idle();
        let LogPosition(end) = fixture.append(&[7; 500], 1).end;
        fixture.run_until_idle();
        let base = end - end % options.segment_bytes;
        let file = disk.open(&dir().join(format!("segment-{base:016x}.log"))).unwrap();
        let mut bytes = vec![0; options.segment_bytes as usize];
        file.read_exact_at(0, &mut bytes).unwrap();
        let written = (end - base) as usize;
        let (page, rest) = bytes[written..].split_at(written.next_multiple_of(4096) - written);
        // The first page was already filled when the segment header was written.
        assert!(written < 4096 || page.iter().all(|byte| *byte == 0), "round {round}");
        recycled += usize::from(rest.contains(&7));
        fixture.log.recycle(&|_, _, _| true, &|_| Ok(())).unwrap();
    }
    assert!(recycled > 100);
}

#[test]
fn old_segments_are_recycled_after_replay() {
    let disk = disk(1);
    let (fixture, _) = LogFixture::open(&disk, &small_options()).unwrap();
    fixture.run_until_idle();
    let appended = fixture.append(b"x", 5);
    fixture.log.close().unwrap();
    let (fixture, replay) = LogFixture::open(&disk, &small_options()).unwrap();
    assert_eq!(fixture.log.recycle(&|_, _, _| true, &|_| Ok(())).unwrap(), 0, "not replayed yet");
    records(replay).unwrap();
    let is_interval_flushed = |table, start, end| {
        assert_eq!((table, start, end), (TableId(5), appended.start, appended.end));
        true
    };
    assert_eq!(fixture.log.recycle(&is_interval_flushed, &|_| Ok(())).unwrap(), 1);
    drop(fixture);
    assert!(replay_mutations(&disk, &small_options()).unwrap().is_empty());
}

#[test]
fn closed_log_rejects_appends_and_reopens_cleanly() {
    let disk = disk(1);
    let (fixture, _) = LogFixture::open(&disk, &small_options()).unwrap();
    fixture.append(b"x", 1);
    fixture.log.close().unwrap();
    fixture.log.close().unwrap();
    let error = fixture.log.append(&[b"y"], &[], |_| ()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Closed);
    assert_eq!(fixture.log.sync_step(), JobStep::Done);
    disk.power_loss(Default::default());
    assert_eq!(replay_mutations(&disk, &small_options()).unwrap(), [b"x"]);
}

#[test]
fn idle_restarts_do_not_accumulate_files() {
    let disk = disk(1);
    for _ in 0..20 {
        let (fixture, replay) = LogFixture::open(&disk, &small_options()).unwrap();
        assert!(records(replay).unwrap().is_empty());
        fixture.run_until_idle();
        disk.crash_process();
    }
    assert!(disk.list(crate::log_fixture::dir()).unwrap().len() <= 4);
}

#[test]
fn out_of_range_segment_size_is_rejected() {
    let disk = disk(1);
    for segment_bytes in [0, 1023, (1 << 30) + 1] {
        let options = LogOptions { segment_bytes, ..LogOptions::default() };
        let error = LogFixture::open(&disk, &options).err().unwrap();
        assert_eq!(error.kind(), ErrorKind::Invalid);
    }
}

#[test]
fn segments_of_other_sizes_are_replayed_and_reused() {
    let disk = disk(1);
    for (round, segment_bytes) in [4096, 16384, 2048, 8192].into_iter().enumerate() {
        let options = LogOptions { segment_bytes, ..small_options() };
        let (fixture, replay) = LogFixture::open(&disk, &options).unwrap();
        assert_eq!(records(replay).unwrap().len(), if round == 0 { 0 } else { 40 });
        fixture.run_until_idle();
        fixture.log.recycle(&|_, _, _| true, &|_| Ok(())).unwrap();
        for _ in 0..40 {
            fixture.append(&[7; 300], 1);
            fixture.run_until_idle();
        }
        disk.crash_process();
    }
}
