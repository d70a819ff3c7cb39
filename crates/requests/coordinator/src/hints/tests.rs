//! Hint store tests on a faulty disk: power loss, corruption and limits.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use helenus_gossip::HostId;
use helenus_platform::disk::{Disk, FaultyDisk, PowerLossOptions};
use helenus_platform::random::{Random, SeededRandom};

use super::*;

const A: HostId = HostId([0xa1; 16]);
const B: HostId = HostId([0xb2; 16]);
const NOW: i64 = 1_700_000_000_000_000;

/// Applies a `gc_grace_seconds` of ten days. Mutations that start with `x` are of a dropped table.
fn is_expired(mutation: &[u8], created_micros: i64) -> bool {
    mutation.starts_with(b"x") || NOW.saturating_sub(created_micros) >= 10 * 86_400 * 1_000_000
}

fn options() -> HintOptions {
    HintOptions { file_bytes_max: 300, ..HintOptions::new(PathBuf::from("/data/hints")) }
}

fn new_hint(mutation: &[u8], created_micros: i64) -> NewHint<'_> {
    NewHint { mutation, created_micros, write_epoch: 9 }
}

fn open_with(disk: &FaultyDisk, options: HintOptions) -> HintStore {
    // A real node makes its data directory durable first.
    disk.create_dir_all(Path::new("/data")).unwrap();
    disk.sync_dir(Path::new("/")).unwrap();
    let random = Arc::new(SeededRandom::new(3));
    HintStore::open(Arc::new(disk.for_process()), random, options).unwrap()
}

fn open(disk: &FaultyDisk) -> HintStore {
    open_with(disk, options())
}

fn accept(store: &HintStore, target: HostId, mutation: &[u8]) {
    assert_eq!(
        store.accept(target, &new_hint(mutation, NOW), Duration::ZERO),
        AcceptResult::Accepted
    );
}

fn read(store: &HintStore, target: HostId, bytes: u64) -> HintBatch {
    store.read(target, bytes, is_expired).unwrap()
}

fn mutation_strings(batch: &HintBatch) -> Vec<String> {
    batch.hints.iter().map(|hint| String::from_utf8(hint.mutation.clone()).unwrap()).collect()
}

#[test]
fn hints_are_read_in_order_and_removed_when_acknowledged() {
    let disk = FaultyDisk::new(1);
    let store = open(&disk);
    for n in 0..40 {
        accept(&store, A, format!("hint {n:02}").as_bytes());
        if n % 7 == 0 {
            store.flush().unwrap();
        }
    }
    accept(&store, B, b"other");
    assert_eq!(store.backlog()[&A].pending, 4);
    store.flush().unwrap();
    let backlog = store.backlog()[&A];
    assert!(backlog.files > 3 && backlog.pending == 0, "{backlog:?}");

    let first = read(&store, A, 100);
    let second = read(&store, A, 100);
    assert_eq!(mutation_strings(&first), ["hint 00", "hint 01", "hint 02"]);
    assert_eq!(mutation_strings(&second), ["hint 03", "hint 04", "hint 05"]);
    // The second batch was not acknowledged, so it is read again.
    store.acknowledge(A, first.cursor).unwrap();
    store.rewind(A);
    let mut delivered = Vec::new();
    loop {
        let batch = read(&store, A, 100);
        if batch.hints.is_empty() {
            store.acknowledge(A, batch.cursor).unwrap();
            break;
        }
        delivered.extend(mutation_strings(&batch));
        store.acknowledge(A, batch.cursor).unwrap();
    }
    let expected: Vec<String> = (3..40).map(|n| format!("hint {n:02}")).collect();
    assert_eq!(delivered, expected);
    assert_eq!(store.backlog().keys().collect::<Vec<_>>(), [&B]);
    store.truncate(Some(B)).unwrap();
    assert!(store.backlog().is_empty());
    assert_eq!(disk.list(Path::new("/data/hints")).unwrap(), []);
}

#[test]
fn enforces_window_size_limits_and_gc_grace() {
    let disk = FaultyDisk::new(2);
    let limits = HintOptions { target_bytes_min: 0, pending_bytes_max: 300, ..options() };
    let store = open_with(&disk, limits.clone());
    store.set_available_bytes(1400);
    let beyond_window = limits.config.window + Duration::from_secs(1);
    assert_eq!(
        store.accept(A, &new_hint(b"late", NOW), beyond_window),
        AcceptResult::WindowExpired
    );
    assert_eq!(
        store.accept(A, &new_hint(&[0; 250], NOW), limits.config.window),
        AcceptResult::Accepted
    );
    assert_eq!(
        store.accept(B, &new_hint(&[0; 50], NOW), Duration::ZERO),
        AcceptResult::Full,
        "unflushed limit"
    );
    store.flush().unwrap();
    assert_eq!(store.accept(B, &new_hint(&[0; 50], NOW), Duration::ZERO), AcceptResult::Accepted);
    assert_eq!(
        store.accept(A, &new_hint(&[0; 150], NOW), Duration::ZERO),
        AcceptResult::Full,
        "per-target limit"
    );
    let expired_micros = NOW - 11 * 86_400 * 1_000_000;
    assert_eq!(
        store.accept(B, &new_hint(b"old", expired_micros), Duration::ZERO),
        AcceptResult::Accepted
    );
    assert_eq!(
        store.accept(B, &new_hint(b"x: dropped table", NOW), Duration::ZERO),
        AcceptResult::Accepted
    );
    store.flush().unwrap();
    drop(store);
    // Hints stored before a restart count toward the limit.
    let store = open_with(&disk, limits);
    store.set_available_bytes(1400);
    assert_eq!(store.accept(A, &new_hint(&[0; 150], NOW), Duration::ZERO), AcceptResult::Full);
    assert_eq!(store.requeue(A, &new_hint(&[0; 150], NOW)), AcceptResult::Accepted);
    let batch = read(&store, B, u64::MAX);
    assert_eq!((batch.hints.len(), batch.expired), (1, 2));
    store.truncate(None).unwrap();
    store.set_available_bytes(1400);
    assert_eq!(store.accept(A, &new_hint(&[0; 150], NOW), Duration::ZERO), AcceptResult::Accepted);
}

#[test]
fn failed_flush_loses_no_accepted_hints() {
    let disk = FaultyDisk::new(3);
    let store = open(&disk);
    accept(&store, A, b"one");
    store.flush().unwrap();
    accept(&store, A, b"two");
    disk.fail_sync(true);
    assert!(store.flush().is_err());
    disk.fail_sync(false);
    accept(&store, A, b"three");
    store.flush().unwrap();
    disk.power_loss(PowerLossOptions { torn: true, reorder: true });
    let texts = mutation_strings(&read(&open(&disk), A, u64::MAX));
    // "two" may appear twice, depending on whether its first write survived.
    let unique: BTreeSet<&str> = texts.iter().map(String::as_str).collect();
    assert_eq!(unique, BTreeSet::from(["one", "three", "two"]));
}

/// Checks that, across power losses, flushed and unacknowledged hints are read in order and once
/// per restart, and that only accepted hints are read.
fn run_power_loss_scenario(seed: u64) {
    let random = SeededRandom::new(seed);
    let disk = FaultyDisk::new(seed);
    let mut store = open(&disk);
    // Hint numbers per target, in order.
    let mut flushed: BTreeMap<HostId, Vec<u32>> = BTreeMap::new();
    let mut accepted: BTreeMap<HostId, Vec<u32>> = BTreeMap::new();
    let mut delivered: BTreeSet<u32> = BTreeSet::new();
    let mut deliveries_since_restart: BTreeMap<u32, u32> = BTreeMap::new();
    let mut next_number = 0;
    for _ in 0..300 {
        let target = if random.next_bool(0.5) { A } else { B };
        match random.below(100) {
            0..=44 => {
                let filler = "=".repeat(random.below(90) as usize);
                accept(&store, target, format!("{next_number} {filler}").as_bytes());
                accepted.entry(target).or_default().push(next_number);
                next_number += 1;
            }
            45..=64 => {
                store.flush().unwrap();
                for (target, numbers) in &mut accepted {
                    flushed.entry(*target).or_default().append(numbers);
                }
            }
            65..=89 => {
                let batch = read(&store, target, 1 + random.below(400));
                assert!(batch.corruptions.is_empty(), "seed {seed}: {:?}", batch.corruptions);
                let numbers: Vec<u32> = mutation_strings(&batch)
                    .iter()
                    .map(|text| text.split(' ').next().unwrap().parse().unwrap())
                    .collect();
                assert!(numbers.is_sorted(), "seed {seed}: {numbers:?}");
                if random.next_bool(0.7) {
                    store.acknowledge(target, batch.cursor).unwrap();
                    for number in &numbers {
                        let delivery_count = deliveries_since_restart.entry(*number).or_default();
                        *delivery_count += 1;
                        assert_eq!(
                            *delivery_count, 1,
                            "seed {seed}: hint {number} redelivered after acknowledgement"
                        );
                    }
                    delivered.extend(numbers);
                } else {
                    store.rewind(target);
                }
            }
            _ => {
                if random.next_bool(0.5) {
                    disk.power_loss(PowerLossOptions {
                        torn: random.next_bool(0.5),
                        reorder: random.next_bool(0.5),
                    });
                } else {
                    disk.crash_process();
                }
                accepted.clear();
                deliveries_since_restart.clear();
                store = open(&disk);
            }
        }
    }
    store.flush().unwrap();
    for (target, numbers) in accepted {
        flushed.entry(target).or_default().extend(numbers);
    }
    for (target, numbers) in flushed {
        let remaining: BTreeSet<u32> = mutation_strings(&read(&store, target, u64::MAX))
            .iter()
            .map(|text| text.split(' ').next().unwrap().parse().unwrap())
            .collect();
        for number in numbers {
            let is_retained = delivered.contains(&number) || remaining.contains(&number);
            assert!(is_retained, "seed {seed}: hint {number} was flushed and is lost");
        }
    }
}

#[test]
fn flushed_hints_survive_power_loss_until_delivered() {
    (0..200).for_each(run_power_loss_scenario);
}

/// Returns the path and contents of the store's only file.
fn only_file(disk: &FaultyDisk) -> (PathBuf, Vec<u8>) {
    let dir = Path::new("/data/hints");
    let entries = disk.list(dir).unwrap();
    assert_eq!(entries.len(), 1);
    let path = dir.join(&entries[0].name);
    let mut bytes = vec![0; entries[0].len as usize];
    disk.open(&path).unwrap().read_exact_at(0, &mut bytes).unwrap();
    (path, bytes)
}

#[test]
fn bit_flip_is_detected_and_reported() {
    let hints = ["first", "second", "third"];
    let bytes = {
        let disk = FaultyDisk::new(5);
        let store = open(&disk);
        for hint in hints {
            accept(&store, A, hint.as_bytes());
            store.flush().unwrap();
        }
        only_file(&disk).1
    };
    let last_hint_offset = bytes.len() - (format::HINT_OVERHEAD_BYTES + 5);
    for bit in 0..bytes.len() * 8 {
        let disk = FaultyDisk::new(5);
        let store = open(&disk);
        for hint in hints {
            accept(&store, A, hint.as_bytes());
            store.flush().unwrap();
        }
        drop(store);
        let (path, rewritten) = only_file(&disk);
        assert_eq!(rewritten, bytes);
        disk.flip_bit(&path, bit as u64).unwrap();
        let random = Arc::new(SeededRandom::new(3));
        let open_result = HintStore::open(Arc::new(disk.for_process()), random, options());
        let Ok(store) = open_result else {
            assert!(matches!(open_result, Err(HintFileError::UnsupportedVersion { .. })));
            continue;
        };
        let batch = store.read(A, u64::MAX, is_expired).unwrap();
        let recovered = mutation_strings(&batch);
        assert!(recovered.len() < 3, "bit {bit} went unnoticed");
        assert!(
            recovered.iter().all(|hint| hints.contains(&hint.as_str())),
            "bit {bit}: {recovered:?}"
        );
        // In the last hint, corruption is indistinguishable from a torn tail.
        if bit / 8 < last_hint_offset {
            assert_eq!(batch.corruptions.len(), 1, "bit {bit}");
            assert!(batch.corrupt_bytes > 0);
        }
    }
}

const DOCUMENT: &str = include_str!("../../../../../docs/format/hints.md");

#[test]
fn file_matches_format_document() {
    let (_, rest) = DOCUMENT.split_once("```hex\n").unwrap();
    let (dump, _) = rest.split_once("```").unwrap();
    let mut bytes = Vec::new();
    for line in dump.lines() {
        let hex = line.split('|').next().unwrap().split_whitespace();
        bytes.extend(hex.map(|byte| u8::from_str_radix(byte, 16).unwrap()));
    }
    let header = format::Header { target: A, sequence: 7, nonce: 0x0102_0304, encryption: None };
    let (mut expected, salt) = header.encode();
    format::put_hint(&mut expected, salt, 44, &new_hint(b"k1", NOW));
    assert_eq!(bytes, expected, "{}", hex(&expected));
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x} ")).collect()
}

#[test]
fn file_age_is_first_hint_time_across_restart() {
    let disk = FaultyDisk::new(11);
    let store = open(&disk);
    let large_mutation = [b'm'; 300];
    for index in 0..3 {
        assert_eq!(
            store.accept(A, &new_hint(&large_mutation, NOW + index), Duration::ZERO),
            AcceptResult::Accepted
        );
        store.flush().unwrap();
    }
    let backlog = store.backlog()[&A];
    assert_eq!(backlog.files, 3);
    assert_eq!((backlog.oldest_micros, backlog.newest_micros), (Some(NOW), Some(NOW + 2)));
    drop(store);
    assert_eq!(open(&disk).backlog()[&A], backlog);
}

#[test]
fn inspect_describes_file_contents() {
    let disk = FaultyDisk::new(9);
    let store = open(&disk);
    accept(&store, A, b"no mutation");
    store.flush().unwrap();
    let (path, _) = only_file(&disk);
    let mut lines = Vec::new();
    inspect(&disk, &path, true, &mut |line| lines.push(line.to_owned())).unwrap();
    assert_eq!(lines.len(), 3, "{lines:?}");
    assert!(lines[0].starts_with("hints for host a1a1a1a1-"), "{lines:?}");
    assert!(lines[1].contains("created at 1700000000000000"), "{lines:?}");
    assert_eq!(lines[2], "  1 hints");
}

#[test]
fn io_error_between_files_loses_no_hints() {
    for calls in 0..12 {
        let disk = FaultyDisk::new(8);
        let store = open(&disk);
        let accepted: Vec<String> = (0..12).map(|number| format!("{number:=>90}")).collect();
        for hint in &accepted {
            accept(&store, A, hint.as_bytes());
            store.flush().unwrap();
        }
        disk.fail_one_io_op_after(calls, std::io::ErrorKind::Other);
        let mut delivered = Vec::new();
        for _ in 0..3 {
            // Like the service, acknowledge each batch that was read.
            let Ok(batch) = store.read(A, u64::MAX, is_expired) else { continue };
            delivered.extend(mutation_strings(&batch));
            store.acknowledge(A, batch.cursor).unwrap();
        }
        assert_eq!(delivered, accepted, "injected failure after {calls} calls");
    }
}
