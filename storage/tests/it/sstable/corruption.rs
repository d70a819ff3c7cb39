//! SSTable corruption is detected and located, and never yields an incorrect row.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use helenus_platform::disk::Disk;
use helenus_storage::model::{PartitionBound, PartitionHeader, PositionRange, Token, Unfiltered};
use helenus_storage::sstable::inspect::{InspectOptions, inspect};
use helenus_storage::sstable::{
    BlockCache, BlockingAccess, SsTable, WriterOptions, salvage, verify,
};
use helenus_storage::{BlockLayout, Compression, Error, ErrorKind, ErrorLocation};

use super::support::{Generator, ModelPartition, key, memory_disk, numbered_rows, options, write};

/// A named region of the file.
pub(crate) struct Region {
    pub(super) name: String,
    pub(crate) start: u64,
    pub(super) end: u64,
}

/// Returns the regions of an intact file, parsed from the output of `inspect`.
pub(crate) fn regions(disk: &dyn Disk, path: &Path) -> Vec<Region> {
    let mut lines = Vec::new();
    inspect(disk, path, InspectOptions::default(), &mut |line| lines.push(line.to_owned()))
        .unwrap();
    let mut regions = Vec::new();
    for line in lines {
        let words: Vec<_> = line.trim().split([' ', ',']).collect();
        if let [name, length, "bytes", "at", offset, "", "checksum", ..] = words[..] {
            let start: u64 = offset.parse().unwrap();
            let end = start + length.parse::<u64>().unwrap();
            regions.push(Region { name: name.trim_end_matches(':').to_owned(), start, end });
        }
    }
    let length = disk.open(path).unwrap().len().unwrap();
    let (first, last) = (regions[0].start, regions[regions.len() - 1].end);
    regions.push(Region { name: "header".to_owned(), start: 0, end: first });
    regions.push(Region { name: "directory".to_owned(), start: last, end: length - 64 });
    regions.push(Region { name: "footer".to_owned(), start: length - 64, end: length });
    regions
}

pub(super) fn flip(disk: &dyn Disk, path: &Path, bit: u64) {
    let file = disk.open_write(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(bit / 8, &mut byte).unwrap();
    byte[0] ^= 1 << (bit % 8);
    file.write_all_at(bit / 8, &byte).unwrap();
}

/// Returns the SSTable's full contents, or the first error.
pub(super) fn scan(table: &Arc<SsTable>) -> Result<Vec<(PartitionHeader, Vec<Unfiltered>)>, Error> {
    let access = BlockingAccess::new(None);
    let mut cursor = table.cursor();
    let mut partitions = Vec::new();
    let mut bound = PartitionBound::Min;
    while let Some(header) =
        cursor.next_partition(&access, &bound).map_err(|stop| stop.into_error(table))?
    {
        cursor.slice(&PositionRange::full(), false);
        let mut items = Vec::new();
        while let Some(item) = cursor.next(&access).map_err(|stop| stop.into_error(table))? {
            items.push(item);
        }
        bound = PartitionBound::AfterKey(header.key.clone());
        partitions.push((header, items));
    }
    Ok(partitions)
}

fn assert_located(error: &Error, path: &Path, bit: u64, regions: &[Region]) {
    assert_eq!(error.kind(), ErrorKind::Corrupt, "bit {bit}: {error}");
    let byte = bit / 8;
    let region = regions.iter().find(|region| (region.start..region.end).contains(&byte)).unwrap();
    let text = error.to_string();
    assert!(text.contains(&format!("section {}", region.name)), "bit {bit}: {text}");
    let ErrorLocation::File { path: error_path, offset: Some(offset) } = error.location() else {
        panic!("bit {bit}: no file location in {text}");
    };
    assert_eq!(error_path, path);
    assert!((region.start..=byte).contains(offset), "bit {bit} of {}: {text}", region.name);
}

/// Flips each of `bits` in turn and asserts that the corruption is detected.
pub(super) fn check_flips(
    disk: &dyn Disk,
    path: &Path,
    bits: impl Iterator<Item = u64>,
    also_scan: bool,
) {
    let regions = regions(disk, path);
    let cache = BlockCache::new(0);
    let intact = scan(&SsTable::open(disk, path, &cache).unwrap()).unwrap();
    for bit in bits {
        flip(disk, path, bit);
        let Err(error) = verify(disk, path) else {
            panic!("bit {bit} was not detected");
        };
        assert_located(&error, path, bit, &regions);
        if also_scan && let Ok(table) = SsTable::open(disk, path, &cache) {
            match scan(&table) {
                Ok(actual) => assert!(actual == intact, "bit {bit}: incorrect row"),
                Err(error) => assert_located(&error, path, bit, &regions),
            }
        }
        flip(disk, path, bit);
    }
    verify(disk, path).unwrap();
}

fn small_sstable(is_columnar: bool) -> (Arc<dyn Disk>, PathBuf) {
    let disk = memory_disk();
    let mut partitions = vec![numbered_rows(key(-3, b"wide"), 40, 10)];
    partitions.extend((0..6).map(|n| numbered_rows(key(n, b"narrow"), 1, 20)));
    let mut options = options();
    options.block_bytes = 300;
    options.is_data_file = is_columnar;
    if is_columnar {
        options.layout = BlockLayout::Columns;
    }
    let table = write(&disk, 1, options, &partitions, &BlockCache::new(0));
    (disk, table.path().to_owned())
}

#[test]
fn every_bit_flip_in_small_file_is_detected() {
    for is_columnar in [false, true] {
        let (disk, path) = small_sstable(is_columnar);
        let length = disk.open(&path).unwrap().len().unwrap();
        assert!(length < 4096, "{length} bytes is too large to test every bit");
        check_flips(&*disk, &path, 0..length * 8, true);
    }
}

#[test]
fn random_bit_flips_in_large_file_are_detected() {
    let disk = memory_disk();
    let generator = Generator::new(11);
    let partitions: Vec<ModelPartition> =
        (0..2000).map(|n| numbered_rows(key(n, b"key"), 1 + n as u32 % 5, 20)).collect();
    let table = write(&disk, 2, options(), &partitions, &BlockCache::new(0));
    let bits: Vec<u64> = (0..1000).map(|_| generator.below(table.file_bytes() * 8)).collect();
    check_flips(&*disk, table.path(), bits.into_iter(), false);
}

#[test]
fn truncated_or_extended_file_is_rejected() {
    let (disk, path) = small_sstable(true);
    let file = disk.open_write(&path).unwrap();
    let length = file.len().unwrap();
    let mut bytes = vec![0; length as usize];
    file.read_exact_at(0, &mut bytes).unwrap();
    file.write_all_at(length, b"x").unwrap();
    assert_eq!(verify(&*disk, &path).unwrap_err().kind(), ErrorKind::Corrupt);
    for truncated_len in (0..length).rev() {
        file.set_len(truncated_len).unwrap();
        let error = verify(&*disk, &path).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Corrupt, "{truncated_len} bytes: {error}");
    }
}

#[test]
fn swapped_blocks_are_detected() {
    let disk = memory_disk();
    let partitions = [numbered_rows(key(1, b"k"), 1000, 10)];
    let mut options = options();
    options.compression = helenus_storage::Compression::None;
    options.block_bytes = 500;
    let table = write(&disk, 3, options, &partitions, &BlockCache::new(0));
    let mut blocks = Vec::new();
    let inspect_options = InspectOptions { blocks: true, rows: false };
    inspect(&*disk, table.path(), inspect_options, &mut |line| {
        let words: Vec<_> = line.trim().split([' ', ',']).collect();
        if let ["data", "block", _, stored_len, "bytes", "at", offset, ..] = words[..] {
            blocks.push((stored_len.parse::<usize>().unwrap(), offset.parse::<u64>().unwrap()));
        }
    })
    .unwrap();
    let file = disk.open_write(table.path()).unwrap();
    let read = |(length, offset): (usize, u64)| {
        let mut bytes = vec![0; length];
        file.read_exact_at(offset, &mut bytes).unwrap();
        bytes
    };
    let (a, b) = (blocks[3], blocks[4]);
    assert_eq!(a.0, b.0, "the test needs two blocks of equal length");
    let (a_bytes, b_bytes) = (read(a), read(b));
    file.write_all_at(a.1, &b_bytes).unwrap();
    file.write_all_at(b.1, &a_bytes).unwrap();
    let error = verify(&*disk, table.path()).unwrap_err();
    assert!(error.to_string().contains("checksum"), "{error}");
    let location = ErrorLocation::File { path: table.path().to_owned(), offset: Some(a.1) };
    assert_eq!(*error.location(), location);
}

#[test]
fn corrupt_part_of_a_split_block_is_located_and_loses_only_its_block() {
    let disk = memory_disk();
    let partitions: Vec<_> = (0..3).map(|n| numbered_rows(key(n, b"key"), 1, 150)).collect();
    let options = WriterOptions { block_bytes: 64, compression: Compression::None, ..options() };
    let table = write(&disk, 1, options, &partitions, &BlockCache::new(0));
    let path = table.path();
    let regions = regions(&*disk, path);
    assert!(regions.iter().any(|region| region.name == "large_values"));
    let blocks = &regions[0];
    check_flips(&*disk, path, (blocks.start * 8..blocks.end * 8).step_by(7), true);

    flip(&*disk, path, (blocks.start + 100) * 8);
    let copy = salvage(&disk, path, Path::new("/data")).unwrap();
    assert_eq!(copy.lost, [(Token(0), Token(1))]);
    let expected = partitions[1..].iter().map(|p| (p.header.clone(), p.items.clone()));
    assert!(scan(&copy.file).unwrap().into_iter().eq(expected));
}
