//! Manifest tests on an in-memory disk: initialization, edits, corruption and foreign directories.

use std::path::Path;
use std::sync::Arc;

use helenus_platform::disk::{Disk, FaultyDisk, MemoryDisk, PowerLossOptions};
use helenus_platform::random::SeededRandom;

use super::*;
use crate::model::{KeyspaceId, LogPosition, TableId};

const DIR: &str = "/data/storage";

fn open(disk: &MemoryDisk) -> Result<Manifest> {
    Manifest::open(Arc::new(disk.clone()), Path::new(DIR), Arc::new(SeededRandom::new(7)))
}

fn create(table: u32) -> Edit {
    let position = LogPosition(u64::from(table));
    Edit::Table(TableId(table), TableEdit::Create { keyspace: KeyspaceId(1), position })
}

fn file_names(disk: &MemoryDisk) -> Vec<String> {
    let entries = disk.list(Path::new(DIR)).unwrap();
    entries.into_iter().map(|entry| entry.name).collect()
}

/// Copies the top-level files to a new disk.
fn copy_disk(disk: &MemoryDisk) -> MemoryDisk {
    let copy = MemoryDisk::new();
    copy.create_dir_all(Path::new(DIR)).unwrap();
    for name in file_names(disk) {
        let path = Path::new(DIR).join(name);
        let file = disk.open(&path).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_exact_at(0, &mut bytes).unwrap();
        copy.create(&path).unwrap().write_all_at(0, &bytes).unwrap();
    }
    copy
}

#[test]
fn edits_survive_reopen_and_old_manifests_are_deleted() {
    let disk = MemoryDisk::new();
    for table in 1..=5 {
        let manifest = open(&disk).unwrap();
        assert_eq!(manifest.state().tables.size() as u32, table - 1);
        manifest.commit(&[create(table)]).unwrap();
    }
    assert_eq!(file_names(&disk), ["CURRENT", "FORMAT", "LOCK", "manifest-0000000005"]);
}

#[test]
fn large_manifest_is_continued_until_it_is_mostly_obsolete() {
    let disk = FaultyDisk::new(1);
    let open = || {
        Manifest::open(Arc::new(disk.for_process()), Path::new(DIR), Arc::new(SeededRandom::new(7)))
    };
    let number = |manifest: &Manifest| manifest.writer.lock().file.number;
    let id = |number: u128| SsTableId(number.to_be_bytes());
    let add = |n| Edit::Table(TableId(1), TableEdit::AddSsTable { id: id(n), file_bytes: 1 });
    let manifest = open().unwrap();
    manifest.commit(&[create(1)]).unwrap();
    manifest.commit(&Vec::from_iter((0..2000).map(add))).unwrap();
    drop(manifest);
    let manifest = open().unwrap();
    assert_eq!(number(&manifest), 1);
    drop(manifest);

    let mut acknowledged = Vec::new();
    for (sstable, io_op) in (2000..).zip(1..40) {
        let options = PowerLossOptions::ALL[io_op as usize % 4];
        disk.crash_at_io_op(disk.io_ops() + io_op);
        if open().and_then(|manifest| manifest.commit(&[add(sstable)])).is_ok() {
            acknowledged.push(id(sstable));
        }
        disk.power_loss(options);
    }
    disk.crash_at_io_op(u64::MAX);
    let manifest = open().unwrap();
    let state = manifest.state();
    let sstables = &state.tables.get(&TableId(1)).unwrap().sstables;
    assert!(!acknowledged.is_empty() && acknowledged.iter().all(|id| sstables.contains_key(id)));

    let number_before = number(&manifest);
    manifest.commit(&vec![Edit::TrustedTime(1); 8000]).unwrap();
    drop(manifest);
    assert_eq!(number(&open().unwrap()), number_before + 1);
}

#[test]
fn manifest_is_read_in_parts() {
    let disk = MemoryDisk::new();
    let manifest = open(&disk).unwrap();
    manifest.commit(&[Edit::LogCreated]).unwrap();
    manifest.commit(&(1..3000).map(create).collect::<Vec<_>>()).unwrap();
    // One frame exceeds a read, and others straddle the end of one.
    for count in [20_000, 4000, 4000, 4000, 4000] {
        manifest.commit(&[Edit::LogClosed(vec!["x".repeat(255); count])]).unwrap();
    }
    let state = manifest.state();
    drop(manifest);
    let corrupted = copy_disk(&disk);
    let path = Path::new(DIR).join(file_names(&disk).pop().unwrap());
    corrupted.open_write(&path).unwrap().write_all_at(8 << 20, b"y").unwrap();
    assert_eq!(open(&corrupted).err().unwrap().kind(), ErrorKind::Corrupt);
    for _ in 0..2 {
        assert!(open(&disk).unwrap().state() == state);
    }
}

#[test]
fn sstable_ids_are_never_reused() {
    let disk = MemoryDisk::new();
    let mut seen = std::collections::BTreeSet::new();
    for _ in 0..3 {
        let manifest = open(&disk).unwrap();
        for _ in 0..ID_RESERVATION_BATCH + 3 {
            let id = manifest.next_id().unwrap();
            assert!(manifest.state().is_own_id(&id));
            assert!(seen.insert(id));
        }
    }
    let manifest = open(&disk).unwrap();
    assert!(!manifest.state().is_own_id(&SsTableId([0xff; 16])));
}

#[test]
fn long_manifest_rolls_over() {
    let disk = MemoryDisk::new();
    let manifest = open(&disk).unwrap();
    manifest.commit(&[create(1)]).unwrap();
    let table = TableId(1);
    for n in 0..70_000u64 {
        let mut id = [0; 16];
        id[8..].copy_from_slice(&n.to_be_bytes());
        let id = SsTableId(id);
        let add = Edit::Table(table, TableEdit::AddSsTable { id, file_bytes: n });
        manifest.commit(&[add, Edit::Table(table, TableEdit::RemoveSsTable(id))]).unwrap();
    }
    assert!(!file_names(&disk).contains(&"manifest-0000000001".to_owned()));
    drop(manifest);
    assert_eq!(open(&disk).unwrap().state().tables.size(), 1);
}

#[test]
fn rollover_survives_a_descriptor_shortage_at_every_step() {
    let open = |disk: &FaultyDisk| {
        let random = Arc::new(SeededRandom::new(7));
        Manifest::open(Arc::new(disk.for_process()), Path::new(DIR), random).unwrap()
    };
    for opens in 0..9 {
        let disk = FaultyDisk::new(1);
        let manifest = open(&disk);
        disk.exhaust_descriptors_after(opens);
        // These edits outgrow the snapshot.
        let gaps = |count| Edit::LogGaps((0..count).map(|n| LogPosition(n << 40)).collect());
        manifest.commit(&[gaps(200_000), gaps(0), create(1)]).unwrap();
        let is_committed = manifest.commit(&[create(2)]).is_ok();
        let image = disk.deep_copy(2);
        image.power_loss(Default::default());
        assert_eq!(open(&image).state().tables.size(), 1 + usize::from(is_committed), "{opens}");

        disk.set_descriptors_exhausted(false);
        manifest.commit(&[create(3)]).unwrap();
        assert!(opens < 8 || manifest.writer.lock().file.number == 2, "there was no rollover");
        disk.power_loss(Default::default());
        assert_eq!(open(&disk).state().tables.size(), 2 + usize::from(is_committed), "{opens}");
    }
}

/// On the full disk, edits still fit in the current file's last block, but a new file cannot be
/// created.
#[test]
fn rollover_is_postponed_while_disk_is_full() {
    let disk = FaultyDisk::new(1);
    disk.create_dir_all(Path::new(DIR)).unwrap();
    let open = || {
        let random = Arc::new(SeededRandom::new(7));
        Manifest::open(Arc::new(disk.for_process()), Path::new(DIR), random).unwrap()
    };
    // Make the rollover threshold fall in the middle of a block, where an edit still fits.
    open().commit(&(1..=100).map(create).collect::<Vec<_>>()).unwrap();
    let manifest = open();
    let number = || manifest.writer.lock().file.number;
    let edits = |next| vec![Edit::ReserveIds(1 << 50 | next); 50];
    // Each commit is 450 bytes.
    let (initial_number, rounds) = (number(), 3000);
    for next in 0..rounds {
        disk.set_full(true);
        let result = manifest.commit(&edits(next));
        disk.set_full(false);
        assert!(manifest.failure().is_none(), "{:?}", manifest.failure());
        result.or_else(|_| manifest.commit(&edits(next))).unwrap();
    }
    assert_eq!(number(), initial_number);
    for next in rounds..rounds * 2 {
        manifest.commit(&edits(next)).unwrap();
    }
    assert_eq!(number(), initial_number + 1);
    drop(manifest);
    assert_eq!(open().state().reserved_id_limit, 1 << 50 | (rounds * 2 - 1));
}

#[test]
fn conflicting_commit_changes_nothing() {
    let disk = MemoryDisk::new();
    let manifest = open(&disk).unwrap();
    assert!(manifest.commit(&[create(1), create(1)]).is_err());
    assert!(manifest.state().tables.is_empty());
    manifest.commit(&[create(1)]).unwrap();
}

#[test]
fn foreign_directory_is_rejected() {
    let disk = MemoryDisk::new();
    disk.create_dir_all(Path::new(DIR)).unwrap();
    disk.create(&Path::new(DIR).join("photo.jpg")).unwrap();
    let error = open(&disk).err().unwrap();
    assert_eq!(error.kind(), ErrorKind::Invalid);
    assert!(error.to_string().contains("photo.jpg"), "{error}");
}

#[test]
fn newer_format_and_second_open_are_rejected() {
    let disk = MemoryDisk::new();
    let manifest = open(&disk).unwrap();
    assert_eq!(open(&disk).err().unwrap().kind(), ErrorKind::Locked);
    drop(manifest);
    let path = Path::new(DIR).join("FORMAT");
    disk.remove(&path).unwrap();
    disk.create(&path).unwrap().write_all_at(0, b"helenus-storage 9\n").unwrap();
    let error = open(&disk).err().unwrap();
    assert_eq!(error.kind(), ErrorKind::NewerFormat);
    assert!(error.to_string().contains("version 9"), "{error}");
}

#[test]
fn torn_tail_is_dropped_and_confirmed_frames_are_kept() {
    let disk = MemoryDisk::new();
    let manifest = open(&disk).unwrap();
    manifest.commit(&[create(1)]).unwrap();
    manifest.commit(&[create(2)]).unwrap();
    drop(manifest);
    let path = Path::new(DIR).join("manifest-0000000001");
    let file = disk.open_write(&path).unwrap();
    let len = file.len().unwrap();
    // The last confirmation is 17 bytes. Truncating it loses no edits.
    file.set_len(len - 5).unwrap();
    drop(file);
    assert_eq!(open(&disk).unwrap().state().tables.size(), 2);
}

#[test]
fn truncated_manifest_is_rejected_with_file_name() {
    let disk = MemoryDisk::new();
    let manifest = open(&disk).unwrap();
    (1..=3).for_each(|table| manifest.commit(&[create(table)]).unwrap());
    drop(manifest);
    let path = Path::new(DIR).join("manifest-0000000001");
    // Exclude the final confirmation frame.
    let len = disk.open(&path).unwrap().len().unwrap() - 17;
    for truncated_len in 0..len {
        let copy = copy_disk(&disk);
        copy.open_write(&path).unwrap().set_len(truncated_len).unwrap();
        let error = open(&copy).err().unwrap_or_else(|| {
            panic!("opened a manifest truncated to {truncated_len} of {len} bytes")
        });
        assert!(error.to_string().contains("manifest-0000000001"), "{truncated_len}: {error}");
    }
    disk.open_write(&path).unwrap().set_len(len).unwrap();
    assert_eq!(open(&disk).unwrap().state().tables.size(), 3);
}

#[test]
fn every_bit_flip_is_reported_or_harmless() {
    let disk = MemoryDisk::new();
    let manifest = open(&disk).unwrap();
    (1..=4).for_each(|table| manifest.commit(&[create(table)]).unwrap());
    let state = manifest.state();
    drop(manifest);
    let mut rejected_count = 0;
    for name in ["CURRENT", "FORMAT", "manifest-0000000001"] {
        let path = Path::new(DIR).join(name);
        let len = disk.open(&path).unwrap().len().unwrap();
        for bit in 0..len * 8 {
            let copy = copy_disk(&disk);
            let file = copy.open_write(&path).unwrap();
            let mut byte = [0];
            file.read_exact_at(bit / 8, &mut byte).unwrap();
            file.write_all_at(bit / 8, &[byte[0] ^ 1 << (bit % 8)]).unwrap();
            match open(&copy) {
                Ok(manifest) => assert_eq!(manifest.state(), state, "{name} bit {bit}"),
                Err(error) => {
                    rejected_count += 1;
                    assert!(error.to_string().contains(DIR), "{error}");
                }
            }
        }
    }
    assert!(rejected_count > 1000, "only {rejected_count} bit flips were detected");
}

const DOCUMENT: &str = include_str!("../../../docs/format/manifest.md");

/// Returns the lines of the document's code block with this info string.
fn code_block(kind: &str) -> Vec<&'static str> {
    let opening = format!("```{kind}");
    let lines = DOCUMENT.lines().skip_while(|line| *line != opening).skip(1);
    lines.take_while(|line| *line != "```").collect()
}

#[test]
fn format_document_matches_implementation() {
    let disk = MemoryDisk::new();
    let directory = Directory::open(Arc::new(disk.clone()), Path::new(DIR)).unwrap();
    let mut state = ManifestState { instance: *b"INSTANCE", ..ManifestState::default() };
    state.apply(&create(3)).unwrap();
    let mut file = ManifestFile::create(&directory, 7, 0x0102_0304, &state).unwrap();
    let table = TableId(3);
    let add_edit =
        Edit::Table(table, TableEdit::AddSsTable { id: SsTableId([0xAB; 16]), file_bytes: 300 });
    let flushed_edit =
        Edit::Table(table, TableEdit::FlushedInterval(LogPosition(0), LogPosition(300)));
    file.append(&directory, &[add_edit, flushed_edit]).unwrap();
    let mut bytes = vec![0; disk.open(&file.path).unwrap().len().unwrap() as usize];
    disk.open(&file.path).unwrap().read_exact_at(0, &mut bytes).unwrap();
    let dump: Vec<String> = bytes
        .chunks(16)
        .enumerate()
        .map(|(row, chunk)| {
            let hex: Vec<String> = chunk.iter().map(|byte| format!("{byte:02x}")).collect();
            format!("{:04x}  {}", row * 16, hex.join(" "))
        })
        .collect();
    let documented: Vec<&str> = code_block("hex")
        .iter()
        .map(|line| line.split('|').next().unwrap_or("").trim_end())
        .collect();
    assert_eq!(documented, dump);
    let mut text = Vec::new();
    inspect(&disk, &file.path, &mut |line| text.push(line.to_owned())).unwrap();
    assert_eq!(code_block("text"), text);
    let current = directory::read_small_file(&disk, &Path::new(DIR).join("CURRENT")).unwrap();
    assert_eq!(code_block("current").join("\n") + "\n", String::from_utf8(current).unwrap());
}
