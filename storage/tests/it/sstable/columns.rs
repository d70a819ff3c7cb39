//! The size of files with column blocks, and their dictionaries.

use std::path::Path;
use std::sync::Arc;

use helenus_platform::disk::Disk;
use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::model::{Cell, ColumnId, Liveness, RowBuilder, Unfiltered};
use helenus_storage::sstable::{BlockCache, SsTable, WriterOptions, salvage, verify};
use helenus_storage::{BlockLayout, Compression};

use super::corruption::{check_flips, flip, regions, scan};
use super::support::{
    ModelPartition, key, memory_disk, numbered_position, numbered_rows, options, write,
};

fn random_bytes(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    SeededRandom::new(seed).fill(&mut bytes);
    bytes
}

/// Returns about 3 MB of rows with the given values, of which the empty ones are left out.
fn partitions(values: impl Fn(u64) -> Vec<Vec<u8>>) -> Vec<ModelPartition> {
    let mut partitions = Vec::new();
    let mut bytes = 0;
    while bytes < 3 << 20 {
        let number = partitions.len() as u64;
        let mut partition = numbered_rows(key(number as i64, &number.to_be_bytes()), 0, 0);
        for index in 0..200 {
            let row_number = 200 * number + u64::from(index);
            let timestamp = 1_700_000_000_000_000 + 1000 * row_number as i64;
            let mut row = RowBuilder::new();
            row.liveness(Liveness::new(timestamp));
            for (value, column) in
                values(row_number).iter().zip(1..).filter(|(value, _)| !value.is_empty())
            {
                row.cell(Cell::live(ColumnId(column), timestamp, value));
            }
            bytes += row.bytes();
            let row = row.finish().unwrap().into();
            partition.items.push(Unfiltered::Row { position: numbered_position(index), row });
        }
        partitions.push(partition);
    }
    partitions
}

fn event(number: u64) -> Vec<Vec<u8>> {
    let random = SeededRandom::new(number);
    let phrase = |_| helenus_platform::codec::hex(&random_bytes(random.below(200), 30));
    vec![(0..6).map(phrase).collect::<String>().into()]
}

fn write_adaptive(
    disk: &Arc<dyn Disk>,
    options: WriterOptions,
    partitions: &[ModelPartition],
) -> Arc<SsTable> {
    let options = WriterOptions { layout: BlockLayout::Adaptive, ..options };
    let table = write(disk, 1, options, partitions, &BlockCache::new(1 << 20));
    let items = scan(&table).unwrap().into_iter().map(|(_, items)| items);
    assert!(items.eq(partitions.iter().map(|partition| partition.items.clone())));
    table
}

/// Returns the size with the adaptive layout, as a fraction of that with rows.
fn size_ratio(values: impl Fn(u64) -> Vec<Vec<u8>>) -> f64 {
    let partitions = partitions(values);
    let rows = write(&memory_disk(), 1, options(), &partitions, &BlockCache::new(0));
    write_adaptive(&memory_disk(), options(), &partitions).file_bytes() as f64
        / rows.file_bytes() as f64
}

#[test]
fn numbers_and_text_shrink() {
    let decimal = |number| (SeededRandom::new(number).below(1000) as f64 / 100.0).to_be_bytes();
    let ratios = [size_ratio(|number| vec![decimal(number).into()]), size_ratio(event)];
    assert!(ratios.iter().all(|ratio| *ratio < 0.4), "{ratios:?}");
}

#[test]
fn values_that_defeat_the_encodings_cost_at_most_3_percent() {
    let sparse = |number| {
        let random = SeededRandom::new(number);
        (0..500).map(|_| vec![1; usize::from(random.next_bool(0.05))]).collect()
    };
    let ratios = [
        size_ratio(|number| vec![random_bytes(number, 8)]),
        size_ratio(|number| vec![random_bytes(number, 1000 + number as usize % 99)]),
        // Equal columns, and values that repeat only over a longer distance than a column block.
        size_ratio(|number| vec![random_bytes(number, 30); 8]),
        size_ratio(|number| vec![random_bytes(number / 8, 4500)]),
        size_ratio(|number| vec![random_bytes(number / 2, 9000)]),
        size_ratio(sparse),
    ];
    assert!(ratios.iter().all(|ratio| *ratio <= 1.03), "{ratios:?}");
}

#[test]
fn only_the_default_and_zstd_train_a_dictionary() {
    let partitions = partitions(event);
    for (compression, block_bytes, expected) in [
        (Compression::Lz4, 16 << 10, true),
        (Compression::Lz4, 32 << 10, false),
        (Compression::Snappy, 16 << 10, false),
        (Compression::Zstd, 64 << 10, true),
        (Compression::Zstd, 1 << 20, true),
    ] {
        let disk = memory_disk();
        let options =
            WriterOptions { compression, block_bytes, layout: BlockLayout::Columns, ..options() };
        let table = write(&disk, 1, options, &partitions, &BlockCache::new(0));
        let has_dictionary =
            regions(&*disk, table.path()).iter().any(|region| region.name == "dictionary");
        assert_eq!(has_dictionary, expected, "{compression:?}, {block_bytes}");
        table.verify().unwrap();
    }
}

#[test]
fn corrupt_dictionary_is_located_and_loses_nothing() {
    let disk = memory_disk();
    let table = write_adaptive(&disk, options(), &partitions(event));
    let path = table.path();
    let section =
        regions(&*disk, path).into_iter().find(|region| region.name == "dictionary").unwrap();
    check_flips(&*disk, path, [section.start * 8, section.end * 8 - 1].into_iter(), true);

    flip(&*disk, path, section.start * 8);
    let copy = salvage(&disk, path, Path::new("/data")).unwrap();
    verify(&*disk, copy.file.path()).unwrap();
    assert_eq!(copy.lost, []);
    assert_eq!(copy.file.stats().rows, table.stats().rows);
}
