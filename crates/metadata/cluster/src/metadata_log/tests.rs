//! Metadata log tests on in-memory disks: ordering, restarts, snapshots, torn tails and corruption.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use helenus_gossip::{ClusterId, HostId};
use helenus_platform::disk::{Disk, FaultyDisk, MemoryDisk, PowerLossOptions};

use super::*;
use crate::change::{ProposalId, encode_payload};
use crate::raft::Config;
use crate::state::ClusterState;

const CLUSTER: ClusterId = ClusterId([7; 16]);
const HOST: HostId = HostId([9; 16]);
const DIR: &str = "/metadata";
const MARKER_BYTES: usize = 1 + 8 + 8 + 4;

fn new_log() -> (Arc<dyn Disk>, MetadataLog) {
    let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::new());
    disk.create_dir_all(Path::new(DIR)).unwrap();
    create(disk.as_ref(), None, &HardState::default());
    let (log, _) = open(&disk).unwrap();
    (disk, log)
}

fn create(disk: &dyn Disk, snapshot: Option<&Snapshot>, vote: &HardState) {
    MetadataLog::create(disk, Path::new(DIR), CLUSTER, snapshot, vote, &[]).unwrap();
}

fn open_at(
    disk: Arc<dyn Disk>,
    dir: &Path,
    cluster_id: ClusterId,
    committed: u64,
) -> Result<(MetadataLog, Recovered)> {
    let (log, recovered) = MetadataLog::read(disk, dir, cluster_id, committed)?;
    Ok((log.recover()?, recovered))
}

fn open(disk: &Arc<dyn Disk>) -> Result<(MetadataLog, Recovered)> {
    open_at(disk.clone(), Path::new(DIR), CLUSTER, 0)
}

fn entry(index: u64, term: u64, payload: &[u8]) -> Entry {
    let payload = Bytes::copy_from_slice(payload);
    Entry { index, term, wall_micros: 1_000_000, config: None, payload }
}

fn append(log: &mut MetadataLog, index: u64, payload: &[u8]) {
    log.save(None, &[entry(index, 1, payload)]).unwrap();
    log.write_marker(index).unwrap();
}

fn snapshot(index: u64, state: &[u8]) -> Snapshot {
    let voters = [HOST].into();
    let config = Arc::new(Config { voters, learners: [].into() });
    Snapshot { index, term: 1, config, state: Bytes::copy_from_slice(state) }
}

fn payloads(recovered: &Recovered) -> Vec<Vec<u8>> {
    let entries = recovered.log.entries_from(recovered.log.base_index() + 1);
    entries.iter().map(|entry| entry.payload.to_vec()).collect()
}

fn contents(disk: &Arc<dyn Disk>, name: &str) -> Vec<u8> {
    read_file(disk.as_ref(), &Path::new(DIR).join(name)).unwrap()
}

fn overwrite(disk: &Arc<dyn Disk>, name: &str, bytes: &[u8]) {
    let file = disk.open_write(&Path::new(DIR).join(name)).unwrap();
    file.set_len(bytes.len() as u64).unwrap();
    file.write_all_at(0, bytes).unwrap();
}

#[test]
fn entries_and_votes_survive_reopen() {
    let (disk, mut log) = new_log();
    for index in 1..=5u8 {
        append(&mut log, u64::from(index), &[index; 10]);
    }
    let vote = HardState { term: 3, voted_for: Some(HOST) };
    log.save(Some(&vote), &[]).unwrap();
    log.write_marker(4).unwrap();
    drop(log);
    let (_, recovered) = open(&disk).unwrap();
    assert_eq!(payloads(&recovered), (1..=5u8).map(|i| vec![i; 10]).collect::<Vec<_>>());
    assert_eq!((recovered.vote, recovered.commit_index), (vote, 5));
}

#[test]
fn entry_overwrites_uncommitted_suffix() {
    let (disk, mut log) = new_log();
    append(&mut log, 1, b"one");
    log.save(None, &[entry(2, 1, b"lost"), entry(3, 1, b"lost too")]).unwrap();
    log.write_marker(1).unwrap();
    log.save(None, &[entry(2, 2, b"two")]).unwrap();
    log.write_marker(2).unwrap();
    drop(log);
    let (_, recovered) = open(&disk).unwrap();
    assert_eq!(payloads(&recovered), [b"one".to_vec(), b"two".to_vec()]);
    assert_eq!((recovered.log.last_term(), recovered.commit_index), (2, 2));
}

#[test]
fn snapshot_replaces_earlier_entries() {
    let (disk, mut log) = new_log();
    append(&mut log, 1, b"one");
    append(&mut log, 2, b"two");
    append(&mut log, 3, b"three");
    let vote = HardState { term: 1, voted_for: Some(HOST) };
    let state = snapshot(2, b"one and two");
    log.replace(&state, &vote, &[entry(3, 1, b"three")], 3).unwrap();
    append(&mut log, 4, b"four");
    drop(log);
    let (_, recovered) = open(&disk).unwrap();
    assert_eq!(payloads(&recovered), [b"three".to_vec(), b"four".to_vec()]);
    assert_eq!(
        (recovered.snapshot, recovered.vote, recovered.commit_index),
        (Some(state), vote, 4)
    );
    let names = list_file_names(disk.as_ref(), Path::new(DIR)).unwrap();
    assert_eq!(names, ["log-0000000000000002", "snapshot-0000000000000002"]);
}

#[test]
fn log_grows_to_half_of_its_snapshot() {
    let (disk, mut log) = new_log();
    append(&mut log, 1, &[0; 2000]);
    assert!(log.needs_compaction(1000) && !log.needs_compaction(3000));
    log.replace(&snapshot(1, &[0; 6000]), &HardState::default(), &[], 1).unwrap();
    append(&mut log, 2, &[0; 2000]);
    assert!(!log.needs_compaction(1000));
    let (mut log, _) = open(&disk).unwrap();
    assert!(!log.needs_compaction(1000));
    append(&mut log, 3, &[0; 2000]);
    assert!(log.needs_compaction(1000));
}

#[test]
fn staged_snapshot_outlives_a_newer_one_but_not_a_restart() {
    let (disk, mut log) = new_log();
    let overtaken = log.snapshot_writer().stage(snapshot(1, b"one")).unwrap();
    log.replace(&snapshot(2, b"two"), &HardState::default(), &[], 2).unwrap();
    log.discard(&overtaken).unwrap();
    log.snapshot_writer().stage(snapshot(3, b"three")).unwrap();
    assert_eq!(open(&disk).unwrap().1.snapshot, Some(snapshot(2, b"two")));
    assert_eq!(list_file_names(disk.as_ref(), Path::new(DIR)).unwrap().len(), 2);
}

#[test]
fn torn_tail_is_dropped_at_every_length() {
    let (disk, mut log) = new_log();
    append(&mut log, 1, b"kept");
    let intact_len = contents(&disk, "log-0000000000000000").len();
    append(&mut log, 2, b"torn");
    drop(log);
    let original = contents(&disk, "log-0000000000000000");
    let marker_offset = original.len() - MARKER_BYTES;
    for end in intact_len..original.len() {
        overwrite(&disk, "log-0000000000000000", &original[..end]);
        let (mut log, recovered) = open(&disk).unwrap();
        let expected = if end >= marker_offset { 2 } else { 1 };
        assert_eq!(recovered.log.last_index(), expected, "truncated at {end}");
        append(&mut log, expected + 1, b"next");
        drop(log);
        let (_, recovered) = open(&disk).unwrap();
        assert_eq!(payloads(&recovered).last().unwrap(), b"next");
    }
}

#[test]
fn bit_flips_never_alter_recovered_entries() {
    let (disk, mut log) = new_log();
    append(&mut log, 1, b"first");
    log.replace(&snapshot(1, b"state after the first"), &HardState::default(), &[], 1).unwrap();
    append(&mut log, 2, b"second");
    append(&mut log, 3, b"third");
    drop(log);
    for name in ["log-0000000000000001", "snapshot-0000000000000001"] {
        let original = contents(&disk, name);
        for bit in 0..original.len() * 8 {
            let mut corrupted = original.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            overwrite(&disk, name, &corrupted);
            match open(&disk) {
                Ok((_, recovered)) => {
                    // Only a flip in the last marker is tolerated: the entry before it is intact.
                    let last_marker_offset = original.len() - MARKER_BYTES;
                    assert!(name.starts_with("log") && bit / 8 >= last_marker_offset, "bit {bit}");
                    assert_eq!(payloads(&recovered), [b"second".to_vec(), b"third".to_vec()]);
                }
                Err(error) => assert!(error.to_string().contains(name), "{error}"),
            }
        }
        overwrite(&disk, name, &original);
    }
}

#[test]
fn saved_records_survive_power_loss() {
    let workload = |disk: &FaultyDisk, saved: &mut u64| -> Result<()> {
        let handle: Arc<dyn Disk> = Arc::new(disk.for_process());
        let (mut log, _) = open_at(handle, Path::new(DIR), CLUSTER, 0)?;
        for index in 1..=6 {
            let vote = HardState { term: index, voted_for: Some(HOST) };
            log.save(Some(&vote), &[entry(index, index, &[1; 700])])?;
            *saved = index;
            log.write_marker(index)?;
            if index == 3 {
                let state = snapshot(2, b"two");
                log.replace(&state, &vote, &[entry(3, 3, &[1; 700])], 3)?;
            }
        }
        Ok(())
    };
    let new_disk = |seed| {
        let disk = FaultyDisk::new(seed);
        disk.create_dir_all(Path::new(DIR)).unwrap();
        disk.sync_dir(Path::new("/")).unwrap();
        create(&disk, None, &HardState::default());
        disk
    };
    let disk = new_disk(0);
    let initial_syncs = disk.syncs();
    workload(&disk, &mut 0).unwrap();
    let syncs = disk.syncs() - initial_syncs;
    assert!(syncs > 12);
    for crash_sync in 1..=syncs {
        for (torn, reorder) in [(false, false), (true, false), (true, true)] {
            let disk = new_disk(crash_sync);
            disk.crash_at_sync(disk.syncs() + crash_sync);
            let mut saved = 0;
            assert!(workload(&disk, &mut saved).is_err() || crash_sync == syncs);
            disk.power_loss(PowerLossOptions { torn, reorder });
            disk.heal();
            let handle: Arc<dyn Disk> = Arc::new(disk.for_process());
            let (_, recovered) = open_at(handle, Path::new(DIR), CLUSTER, 0).unwrap();
            let case = format!("crash at sync {crash_sync} {torn} {reorder}");
            assert!(recovered.log.last_index() >= saved, "{case}");
            assert!(recovered.vote.term >= saved, "{case}");
        }
    }
}

/// A failed sync may lose data that reads still return from the page cache. Recovery must not treat
/// such records or markers as durable without rewriting them.
#[test]
fn snapshot_survives_a_descriptor_shortage_at_every_step() {
    for (opens, is_received) in (0..8).flat_map(|opens| [(opens, true), (opens, false)]) {
        let disk = FaultyDisk::new(1);
        disk.create_dir_all(Path::new(DIR)).unwrap();
        disk.sync_dir(Path::new("/")).unwrap();
        create(&disk, None, &HardState::default());
        let recover = || {
            let image = disk.deep_copy(2);
            image.power_loss(PowerLossOptions::default());
            open(&(Arc::new(image) as Arc<dyn Disk>)).unwrap().1.log.last_index()
        };
        let (mut log, _) = open(&(Arc::new(disk.clone()) as Arc<dyn Disk>)).unwrap();
        append(&mut log, 1, b"one");
        let vote = HardState::default();
        let index = if is_received { 5 } else { 1 };
        disk.exhaust_descriptors_after(opens);
        if is_received {
            if log.replace(&snapshot(index, b"state"), &vote, &[], index).is_err() {
                disk.set_descriptors_exhausted(false);
                log.replace(&snapshot(index, b"state"), &vote, &[], index).unwrap();
            }
        } else if let Ok(staged) = log.snapshot_writer().stage(snapshot(index, b"state")) {
            let result = log.install(&staged, &vote, &[], index);
            assert!(!leaves_unknown_state(&result), "{opens}: {result:?}");
        }
        assert_eq!(recover(), index, "{opens}");
        let next = [entry(index + 1, 1, b"next")];
        if log.save(None, &next).is_err() {
            disk.set_descriptors_exhausted(false);
            log.save(None, &next).unwrap();
        }
        assert_eq!(recover(), index + 1, "{opens}");
    }
}

#[test]
fn records_recovered_after_failed_sync_survive_power_loss() {
    for seed in 0..16 {
        for fail_at_marker in [false, true] {
            let disk = FaultyDisk::new(seed);
            disk.create_dir_all(Path::new(DIR)).unwrap();
            disk.sync_dir(Path::new("/")).unwrap();
            create(&disk, None, &HardState::default());
            let process_disk = || -> Arc<dyn Disk> { Arc::new(disk.for_process()) };
            let (mut log, _) = open(&process_disk()).unwrap();
            append(&mut log, 1, b"one");
            if fail_at_marker {
                log.save(None, &[entry(2, 1, b"two")]).unwrap();
                disk.fail_sync(true);
                assert!(log.write_marker(2).is_err());
            } else {
                disk.fail_sync(true);
                assert!(log.save(None, &[entry(2, 1, b"two")]).is_err());
            }
            assert!(matches!(log.write_marker(2), Err(MetadataLogError::Failed)));
            disk.crash_process();
            disk.heal();
            let (mut log, recovered) = open(&process_disk()).unwrap();
            assert_eq!(payloads(&recovered), [b"one", b"two"]);
            append(&mut log, 3, b"three");
            disk.power_loss(PowerLossOptions::default());
            let (_, recovered) = open(&process_disk()).unwrap();
            assert_eq!(payloads(&recovered), [&b"one"[..], b"two", b"three"], "seed {seed}");
        }
    }
}

#[test]
fn missing_or_foreign_files_are_rejected() {
    let (disk, mut log) = new_log();
    append(&mut log, 1, b"one");
    log.replace(&snapshot(1, b"one"), &HardState::default(), &[], 1).unwrap();
    drop(log);
    let foreign_result = open_at(disk.clone(), Path::new(DIR), ClusterId([8; 16]), 0);
    assert!(foreign_result.is_err_and(|e| e.to_string().contains("another cluster")));
    disk.remove(&Path::new(DIR).join("log-0000000000000001")).unwrap();
    assert!(open(&disk).is_err_and(|e| e.to_string().contains("missing")));
}

#[test]
fn unsupported_version_error_names_file() {
    let (disk, log) = new_log();
    drop(log);
    for version in [3, 5] {
        let mut bytes = contents(&disk, "log-0000000000000000");
        bytes[4] = version;
        overwrite(&disk, "log-0000000000000000", &bytes);
        let message = open(&disk).err().unwrap().to_string();
        assert!(message.contains(&format!("has format version {version}")), "{message}");
        assert!(message.contains("log-0000000000000000"), "{message}");
    }
}

#[test]
fn truncated_log_is_rejected_and_left_untouched() {
    let (disk, mut log) = new_log();
    append(&mut log, 1, b"one");
    let first_entry_end = contents(&disk, "log-0000000000000000").len();
    append(&mut log, 2, b"two");
    drop(log);
    let original = contents(&disk, "log-0000000000000000");
    let open_with = |committed| open_at(disk.clone(), Path::new(DIR), CLUSTER, committed);
    for end in format::HEADER_BYTES..original.len() - MARKER_BYTES {
        overwrite(&disk, "log-0000000000000000", &original[..end]);
        let message = open_with(2).err().unwrap().to_string();
        assert!(message.contains("log-0000000000000000"), "{message}");
        if end >= first_entry_end {
            assert!(message.contains("ends at epoch 1, but epoch 2"), "{message}");
        }
        assert_eq!(contents(&disk, "log-0000000000000000").len(), end);
    }
    overwrite(&disk, "log-0000000000000000", &original);
    assert!(open_with(3).is_err());
    assert_eq!(open_with(2).unwrap().1.log.last_index(), 2);
}

const DOCUMENT: &str = include_str!("../../../../../docs/format/metadata-log.md");

/// Returns the lines of the document's code block tagged `kind`.
fn code_block(kind: &str) -> Vec<&'static str> {
    let fence = format!("```{kind}");
    let lines = DOCUMENT.lines().skip_while(|line| *line != fence).skip(1);
    lines.take_while(|line| *line != "```").collect()
}

/// Parses a hex dump in which each line holds bytes, a `|` and a description.
fn hex_dump(kind: &str) -> Vec<u8> {
    let lines = code_block(kind).into_iter().filter_map(|line| line.split('|').next());
    let bytes = lines.flat_map(str::split_whitespace);
    bytes.map(|byte| u8::from_str_radix(byte, 16).unwrap()).collect()
}

#[test]
fn base_index_out_of_range_is_rejected() {
    let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::new());
    disk.create_dir_all(Path::new(DIR)).unwrap();
    create(disk.as_ref(), Some(&snapshot(u64::MAX, b"state")), &HardState::default());
    for name in ["log-ffffffffffffffff", "snapshot-ffffffffffffffff"] {
        let message = read(disk.as_ref(), &Path::new(DIR).join(name)).unwrap_err().to_string();
        assert!(message.contains("base index out of range"), "{message}");
    }
    assert!(open(&disk).is_err());
}

#[test]
fn format_document_matches_implementation() {
    let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::new());
    let dir = Path::new(DIR);
    disk.create_dir_all(dir).unwrap();
    let vote = HardState { term: 1, voted_for: Some(HOST) };
    // Schema version 3, next ids 65 and 1024, and all collections empty.
    let state = [5, 0x8b, 3, 0x18, 65, 0x19, 4, 0, 0xa0, 0x80, 0, 0xa0, 0xa0, 0, 0xf6, 0x80];
    assert_eq!(ClusterState::decode(&state, 4).unwrap().schema.epoch, 3);
    create(disk.as_ref(), Some(&snapshot(4, &state)), &vote);
    let (mut log, _) = open_at(disk.clone(), dir, CLUSTER, 4).unwrap();
    let change = helenus_schema::Change::DropKeyspace { name: "k".into() };
    let payload = encode_payload(&ProposalId([5; 16]), &[change.into()]);
    append(&mut log, 5, &payload);
    let names = ["snapshot-0000000000000004", "log-0000000000000004"];
    for (kind, name) in ["snapshot", "log"].into_iter().zip(names) {
        let bytes = contents(&disk, name);
        let hex: Vec<String> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex_dump(kind), bytes, "{kind}: {}", hex.join(" "));
    }
    let salt = format!("{:08x}", format::cluster_salt(&CLUSTER));
    assert!(DOCUMENT.contains(&format!("so the salt is `{salt}`")), "{salt}");
    let mut text = Vec::new();
    let mut line = |line: &str| text.push(line.to_owned());
    crate::inspect::metadata(&disk, &dir.join(names[1]), &mut line).unwrap();
    assert_eq!(code_block("text"), text);
    let (_, snapshot_file) = read(disk.as_ref(), &dir.join(names[0])).unwrap();
    assert_eq!(snapshot_file.snapshot.unwrap().state, &state[..]);
}
