//! Commit log corruption: every bit flip is detected and located, unless it affects data with no
//! durability guarantee. Replay never returns an incorrect record.
#![expect(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

use std::path::Path;
use std::time::Duration;

use helenus_platform::disk::{Disk as _, FaultyDisk, PowerLossOptions};
use helenus_platform::random::{Random as _, SeededRandom};
use helenus_storage::JobStep;
use helenus_storage::error::{Error, ErrorKind, ErrorLocation};
use helenus_storage::log::{LogOptions, inspect};
use helenus_storage::model::LogPosition;

use crate::log_fixture::{
    LogFixture, dir, disk, files, read_segment, records, replay_mutations, small_options,
};

fn options() -> LogOptions {
    LogOptions { segment_bytes: 2048, ..small_options() }
}

fn mutation(i: u32) -> Vec<u8> {
    let mut bytes = format!("mutation {i} ").into_bytes();
    bytes.resize(bytes.len() + (i as usize * 53) % 170, i as u8);
    bytes
}

/// The way in which the log was shut down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shutdown {
    Closed,
    /// Killed while idle, after writing the marker that records everything as durable.
    KilledIdle,
    /// Killed immediately after the last sync.
    Killed,
}

/// Writes a log of 40 records in groups of one to three, over several segments.
fn populated_log(shutdown: Shutdown) -> (FaultyDisk, Vec<Vec<u8>>) {
    let disk = disk(1);
    let (fixture, _) = LogFixture::open(&disk, &options()).unwrap();
    fixture.run_until_idle();
    let mut expected = Vec::new();
    for i in 0..40 {
        fixture.append(&mutation(i), i % 3);
        expected.push(mutation(i));
        if i % 7 % 3 != 0 {
            fixture.run_until_idle();
        }
    }
    fixture.run_until_idle();
    match shutdown {
        Shutdown::Closed => fixture.log.close().unwrap(),
        Shutdown::KilledIdle => {
            assert!(matches!(fixture.log.sync_step(), JobStep::WaitUntil(_)));
            fixture.clock.advance(Duration::from_secs(2));
            assert_eq!(fixture.log.sync_step(), JobStep::Done);
        }
        Shutdown::Killed => {}
    }
    disk.crash_process();
    (disk, expected)
}

fn assert_corrupt_at(error: &Error, file: &Path, context: &str) {
    assert_eq!(error.kind(), ErrorKind::Corrupt, "{context}: {error}");
    let ErrorLocation::File { path, offset } = error.location() else {
        panic!("{context}: {error} has no file location")
    };
    assert_eq!(path, file, "{context}: {error}");
    assert!(offset.is_some(), "{context}: {error}");
}

/// Replays a corrupted log, which must yield a prefix of `expected` or an error that names `file`.
/// Returns the number of missing records.
fn check_replay(disk: &FaultyDisk, expected: &[Vec<u8>], file: &Path, context: &str) -> usize {
    match replay_mutations(disk, &options()) {
        Ok(replayed) => {
            assert!(expected.starts_with(&replayed), "{context}: incorrect record");
            expected.len() - replayed.len()
        }
        Err(error) if error.kind() == ErrorKind::NewerFormat => 0,
        Err(error) => {
            assert_corrupt_at(&error, file, context);
            0
        }
    }
}

/// Returns the most records lost to one flip, and the number of flips that lost any.
fn flip_every_bit(shutdown: Shutdown, stride: usize) -> (usize, usize) {
    let (disk, expected) = populated_log(shutdown);
    assert_eq!(replay_mutations(&disk.deep_copy(1), &options()).unwrap(), expected);
    let (mut max_lost, mut lossy_flips) = (0, 0);
    for file in files(&disk) {
        let bits = disk.open(&file).unwrap().len().unwrap() * 8;
        for bit in (0..bits).step_by(stride) {
            let disk_copy = disk.deep_copy(bit);
            disk_copy.flip_bit(&file, bit).unwrap();
            let context = format!("{shutdown:?}, {} bit {bit}", file.display());
            let missing = check_replay(&disk_copy, &expected, &file, &context);
            max_lost = max_lost.max(missing);
            lossy_flips += usize::from(missing > 0);
        }
    }
    (max_lost, lossy_flips)
}

#[test]
fn bit_flip_in_closed_log_is_reported() {
    assert_eq!(flip_every_bit(Shutdown::Closed, 3), (0, 0));
}

#[test]
fn bit_flip_in_idle_log_is_reported() {
    assert_eq!(flip_every_bit(Shutdown::KilledIdle, 5), (0, 0));
}

#[test]
fn bit_flip_in_killed_log_is_reported_unless_ambiguous() {
    let (max_lost, lossy_flips) = flip_every_bit(Shutdown::Killed, 1);
    assert!(
        max_lost <= 3 && lossy_flips <= 64,
        "{lossy_flips} flips lost up to {max_lost} records"
    );
}

#[test]
fn bit_flip_in_killed_log_loses_at_most_last_group() {
    let disk = disk(1);
    let (fixture, _) = LogFixture::open(&disk, &options()).unwrap();
    fixture.append(b"before", 1);
    fixture.run_until_idle();
    // This record spans sectors in which corruption is indistinguishable from a torn write.
    fixture.append(&[7; 900], 1);
    fixture.append(b"behind", 1);
    fixture.run_until_idle();
    disk.crash_process();
    drop(fixture);
    let file = &files(&disk)[0];
    let mut outcomes = [0; 4];
    for bit in (0..1200 * 8).step_by(7) {
        let disk_copy = disk.deep_copy(bit);
        disk_copy.flip_bit(file, bit).unwrap();
        match replay_mutations(&disk_copy, &options()) {
            Ok(records) => outcomes[records.len()] += 1,
            Err(error) if error.kind() == ErrorKind::NewerFormat => {}
            Err(error) => assert_corrupt_at(&error, file, &format!("bit {bit}")),
        }
    }
    let [none_replayed, one_replayed, two_replayed, all_replayed] = outcomes;
    assert_eq!((none_replayed, two_replayed), (0, 0), "a group was partially replayed");
    // One 512-byte sector is ambiguous. Flips after the end of the log are harmless.
    assert!((400..=600).contains(&one_replayed) && all_replayed < 300, "{outcomes:?}");
}

#[test]
fn truncated_segment_is_reported() {
    let (disk, expected) = populated_log(Shutdown::Closed);
    for file in files(&disk) {
        let file_len = disk.open(&file).unwrap().len().unwrap();
        for len in (0..file_len).step_by(3) {
            let disk_copy = disk.deep_copy(len);
            disk_copy.open_write(&file).unwrap().set_len(len).unwrap();
            let context = format!("{} truncated to {len}", file.display());
            assert_eq!(check_replay(&disk_copy, &expected, &file, &context), 0, "{context}");
        }
    }
}

/// Overwriting the last sectors also destroys the record of the durable position. In that case the
/// only guarantee is that no incorrect record is returned.
#[test]
fn overwritten_sectors_are_reported() {
    let (disk, expected) = populated_log(Shutdown::Closed);
    let random = SeededRandom::new(1);
    let files = files(&disk);
    let last_segment = &files[files.len() - 2];
    for file in files.clone() {
        let file_len = disk.open(&file).unwrap().len().unwrap();
        for offset in (0..file_len).step_by(64) {
            for garbage in [false, true] {
                let disk_copy = disk.deep_copy(offset);
                let mut bytes = vec![0; 512.min((file_len - offset) as usize)];
                if garbage {
                    random.fill(&mut bytes);
                }
                disk_copy.open_write(&file).unwrap().write_all_at(offset, &bytes).unwrap();
                let context = format!("{} at {offset}, garbage {garbage}", file.display());
                let missing = check_replay(&disk_copy, &expected, &file, &context);
                assert!(
                    missing == 0 || file == *last_segment,
                    "{context}: {missing} records are missing"
                );
            }
        }
    }
}

#[test]
fn misnamed_segment_is_rejected() {
    let (disk, _) = populated_log(Shutdown::Closed);
    let files = files(&disk);
    disk.rename(&files[0], &files[1]).unwrap();
    assert_corrupt_at(&replay_mutations(&disk, &options()).unwrap_err(), &files[1], "swapped");
}

#[test]
fn newer_format_is_rejected_even_when_skipping_corruption() {
    let (disk, _) = populated_log(Shutdown::Closed);
    let file = &files(&disk)[1];
    disk.open_write(file).unwrap().write_all_at(8, &[9]).unwrap();
    let options = LogOptions { skip_corrupt: true, ..options() };
    let error = LogFixture::open(&disk, &options).err().unwrap();
    assert_eq!(error.kind(), ErrorKind::NewerFormat);
    let text = error.to_string();
    assert!(text.contains("version 9") && text.contains("segment-"), "{text}");
}

#[test]
fn skipping_corruption_loses_only_affected_group() {
    let (disk, expected) = populated_log(Shutdown::Closed);
    let skip_options = LogOptions { skip_corrupt: true, ..options() };
    let file = &files(&disk)[1];
    for bit in (64 * 8..1800 * 8).step_by(41) {
        let disk_copy = disk.deep_copy(bit);
        disk_copy.flip_bit(file, bit).unwrap();
        assert!(replay_mutations(&disk_copy, &options()).is_err());
        let replayed = replay_mutations(&disk_copy, &skip_options).unwrap();
        assert!(
            replayed.len() + 3 >= expected.len() && replayed.len() < expected.len(),
            "bit {bit}"
        );
        let mut rest = expected.iter();
        assert!(replayed.iter().all(|mutation| rest.any(|e| e == mutation)), "bit {bit}: order");
    }
}

#[test]
fn segment_with_corrupt_header_is_skipped_and_quarantined() {
    let (disk, expected) = populated_log(Shutdown::Closed);
    let skip_options = LogOptions { skip_corrupt: true, ..options() };
    let file = files(&disk)[1].clone();
    disk.flip_bit(&file, 20 * 8).unwrap();
    let (fixture, replay) = LogFixture::open(&disk, &skip_options).unwrap();
    assert_corrupt_at(&replay.skipped[0], &file, "header");
    let replayed = records(replay).unwrap();
    assert!(!replayed.is_empty() && replayed.len() < expected.len());
    let last_file = LogPosition(4 * 2048);
    assert!(fixture.append(b"new", 1).start > last_file);
    let is_quarantined =
        files(&disk).into_iter().any(|path| path.to_string_lossy().contains("corrupt-"));
    assert!(is_quarantined);
    drop(fixture);
    assert_eq!(replay_mutations(&disk, &options()).unwrap().len(), replayed.len());
}

#[test]
fn corrupt_segment_is_quarantined_instead_of_recycled() {
    let (disk, _) = populated_log(Shutdown::Closed);
    let skip_options = LogOptions { skip_corrupt: true, ..options() };
    disk.flip_bit(&files(&disk)[1], 200 * 8).unwrap();
    let (fixture, replay) = LogFixture::open(&disk, &skip_options).unwrap();
    let mut skipped = 0;
    for segment in replay.segments {
        skipped += read_segment(segment, &mut Vec::new()).unwrap();
    }
    assert_eq!(skipped, 1);
    assert!(fixture.log.recycle(&|_, _, _| true, &|_| Ok(())).unwrap() > 2);
    let is_quarantined = |path: &std::path::PathBuf| path.to_string_lossy().contains("corrupt-");
    assert_eq!(files(&disk).iter().filter(|path| is_quarantined(path)).count(), 1);
    drop(fixture);
    assert!(replay_mutations(&disk, &options()).unwrap().is_empty());
}

#[test]
fn random_bytes_are_rejected() {
    for seed in 0..200 {
        let disk = disk(seed);
        let random = SeededRandom::new(seed);
        let mut bytes = vec![0; random.below(3000) as usize];
        random.fill(&mut bytes);
        let path = dir().join("segment-0000000000000800.log");
        disk.create(&path).unwrap().write_all_at(0, &bytes).unwrap();
        assert_corrupt_at(&replay_mutations(&disk, &options()).unwrap_err(), &path, "random");
        let _ = inspect(&disk, &path, &mut |_| ());
    }
}

#[test]
fn failed_sync_closes_log_and_wakes_waiters() {
    let disk = disk(1);
    let (fixture, _) = LogFixture::open(&disk, &options()).unwrap();
    fixture.append(b"safe", 1);
    fixture.run_until_idle();
    let pending_record = fixture.append(b"waiting", 1);
    let version = fixture.log.signal().version();
    disk.fail_sync(true);
    fixture.log.sync_step();
    assert!(fixture.log.durable() < pending_record.end);
    let cause = fixture.log.failure().unwrap();
    assert_eq!(cause.kind(), ErrorKind::Io);
    assert!(fixture.log.signal().version() > version, "waiters must be woken");
    disk.fail_sync(false);
    // A later successful sync proves nothing, because the data may already be lost.
    let error = fixture.log.append(&[b"later"], &[], |_| ()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Closed);
    assert!(error.to_string().contains("syncing the commit log"), "{error}");
    assert!(fixture.log.sync().is_err() && fixture.log.close().is_err());
    assert_eq!(fixture.log.sync_step(), JobStep::Done);
    disk.power_loss(PowerLossOptions::default());
    let replayed = replay_mutations(&disk, &options()).unwrap();
    assert_eq!(replayed[0], b"safe");
}

#[test]
fn full_disk_rejects_appends_until_space_is_freed() {
    let disk = disk(1);
    let (fixture, _) = LogFixture::open(&disk, &options()).unwrap();
    fixture.run_until_idle();
    disk.set_full(true);
    let mut accepted = 0;
    let error = loop {
        match fixture.log.append(&[&[5; 300]], &[], |_| ()) {
            Ok(_) => accepted += 1,
            Err(error) => break error,
        }
        fixture.run_until_idle();
        assert!(accepted < 100);
    };
    assert_eq!(error.kind(), ErrorKind::DiskFull);
    assert!(error.to_string().contains("no disk space for a new commit log segment"), "{error}");
    assert_eq!(accepted, 10, "expected both preallocated segments to be filled");
    assert!(fixture.log.failure().is_none());
    disk.set_full(false);
    fixture.clock.advance(Duration::from_secs(2));
    fixture.run_until_idle();
    fixture.append(&[6; 300], 1);
    fixture.log.close().unwrap();
    assert_eq!(replay_mutations(&disk, &options()).unwrap().len(), 11);
}

#[test]
fn inspect_reports_corruption_and_continues() {
    let (disk, _) = populated_log(Shutdown::Closed);
    let file = files(&disk)[0].clone();
    let lines = |disk: &FaultyDisk| {
        let mut lines = Vec::new();
        inspect(disk, &file, &mut |line| lines.push(line.to_owned())).unwrap();
        lines
    };
    let intact = lines(&disk);
    assert!(intact[0].starts_with("segment id "));
    assert!(intact.last().unwrap().contains("seal at"));
    assert!(!intact.iter().any(|line| line.contains("CORRUPT")));
    disk.flip_bit(&file, 70 * 8).unwrap();
    let corrupt = lines(&disk);
    assert!(
        corrupt[1].contains("CORRUPT: no group header at this position")
            || corrupt[1].contains("CORRUPT: group header checksum mismatch")
    );
    assert_eq!(intact.last(), corrupt.last());
}

#[test]
fn skipping_corruption_reports_a_missing_tail() {
    let (disk, _) = populated_log(Shutdown::Closed);
    let durable_position = LogPosition(1 << 20);
    let options = LogOptions { skip_corrupt: true, durable_position, ..options() };
    let (_fixture, replay) = LogFixture::open(&disk, &options).unwrap();
    assert_eq!(replay.skipped.len(), 1);
}
