//! Filters and indexes are read in pieces through the block cache. Costs are counted in blocks.

use std::sync::Arc;

use helenus_platform::disk::{Disk, FaultyDisk};
use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::sstable::inspect::{InspectOptions, inspect};
use helenus_storage::sstable::{
    BlockCache, BlockRef, CacheAccess, CacheUsage, ReadStop, SsTable, WriterOptions, salvage,
};
use helenus_storage::{Compression, ErrorKind};

use super::support::{PinningAccess, key, numbered_rows, options, write};

const KEYS: u64 = 20_000;

/// Returns a disk on which every non-blocking read misses.
fn cold_disk() -> (FaultyDisk, Arc<dyn Disk>) {
    let faulty = FaultyDisk::new(1);
    faulty.set_cache_miss_probability(1.0);
    (faulty.clone(), Arc::new(faulty))
}

/// Writes `keys` partitions with even tokens. The filter takes about 3 bytes for each.
fn write_keys(
    disk: &Arc<dyn Disk>,
    is_data_file: bool,
    keys: u64,
    cache: &BlockCache,
) -> Arc<SsTable> {
    let partitions: Vec<_> =
        (0..keys as i64).map(|n| numbered_rows(key(2 * n, b"key"), 1, 150)).collect();
    let compression = Compression::None;
    let options = WriterOptions { is_data_file, bloom_fp_chance: 0.0001, compression, ..options() };
    write(disk, cache.block_count() as u8, options, &partitions, cache)
}

/// Looks up a token, which exists if it is even. Returns the blocks that were read from the disk.
fn look_up(table: &Arc<SsTable>, cache: &BlockCache, token: u64) -> Vec<BlockRef> {
    let access = PinningAccess::new(cache);
    let mut cursor = table.cursor();
    let mut reads = Vec::new();
    loop {
        match cursor.seek_partition(&access, &key(token as i64, b"key")) {
            Ok(header) => {
                assert_eq!(header.is_some(), token.is_multiple_of(2), "token {token}");
                return reads;
            }
            Err(ReadStop::Missing(block)) => {
                reads.push(block);
                access.fetch(table, block).unwrap();
            }
            Err(ReadStop::Error(error)) => panic!("{error}"),
        }
    }
}

/// Returns the mean disk reads of lookups of random existing keys.
fn mean_reads(table: &Arc<SsTable>, cache: &BlockCache, lookups: u64) -> f64 {
    let random = SeededRandom::new(lookups);
    let reads = (0..lookups).map(|_| look_up(table, cache, 2 * random.below(KEYS)).len());
    reads.sum::<usize>() as f64 / lookups as f64
}

#[test]
fn cold_lookup_reads_four_small_blocks_and_open_reads_none() {
    let (faulty, disk) = cold_disk();
    let cache = BlockCache::new(1 << 20);
    let table = write_keys(&disk, true, KEYS, &cache);
    let small = write_keys(&cold_disk().1, true, 1, &cache);
    assert_eq!((table.heap_bytes(), cache.used_bytes()), (small.heap_bytes(), 0));
    let operations = faulty.io_ops();
    SsTable::open(&*disk, table.path(), &cache).unwrap();
    // The file, its length, footer, header length, header, directory, statistics and columns.
    assert_eq!(faulty.io_ops() - operations, 8);

    let reads = look_up(&table, &cache, KEYS);
    assert_eq!(reads.len(), 4, "summary, filter page, index block and data block");
    assert!(reads.iter().all(|block| block.stored_len < 4500), "{reads:?}");
    let CacheUsage { filter_bytes, index_bytes, data_bytes } = cache.usage();
    for bytes in [filter_bytes, index_bytes, data_bytes] {
        assert!((4000..8000).contains(&bytes), "{:?}", cache.usage());
    }
    assert_eq!(look_up(&table, &cache, 1).len(), 1, "an absent key costs its filter page");
    for token in 0..2 * KEYS {
        look_up(&table, &cache, token);
    }
    let false_positives = (0..KEYS as i64).filter(|n| table.may_contain(&key(2 * n + 1, b"key")));
    assert!(false_positives.count() < 10);
    table.verify().unwrap();
}

#[test]
fn filters_and_indexes_outlast_data_blocks() {
    let (_, disk) = cold_disk();
    let cache = BlockCache::new(160 << 10);
    let table = write_keys(&disk, true, KEYS, &cache);
    mean_reads(&table, &cache, 500);
    let before = cache.usage();
    // Far more data than the cache holds, all of it used repeatedly, under a few filter pages.
    for token in (0..KEYS / 4).step_by(2) {
        look_up(&table, &cache, token);
    }
    let after = cache.usage();
    assert_eq!((after.filter_bytes, after.index_bytes), (before.filter_bytes, before.index_bytes));
    assert!(cache.used_bytes() <= cache.capacity_bytes(), "{cache:?}");
    let reads = mean_reads(&table, &cache, 1000);
    assert!(reads <= 1.0, "{reads} reads per lookup");

    let small_cache = BlockCache::new(24 << 10);
    assert!(before.filter_bytes > 2 * small_cache.capacity_bytes());
    let reads = mean_reads(&table, &small_cache, 1000);
    assert!(reads <= 3.0, "{reads} reads per lookup");
    assert!(small_cache.used_bytes() <= small_cache.capacity_bytes(), "{small_cache:?}");
}

#[test]
fn reads_do_without_a_whole_filter() {
    let (_, disk) = cold_disk();
    let cache = BlockCache::new(1 << 20);
    let table = write_keys(&disk, false, KEYS, &cache);
    let mut reads = (0..200).flat_map(|token| look_up(&table, &cache, token * 101));
    assert!(reads.all(|block| block.stored_len < 32 << 10));
    assert!(table.may_contain(&key(1, b"key")));
}

#[test]
fn blocks_of_small_files_are_evicted_together() {
    let (_, disk) = cold_disk();
    let cache = BlockCache::new(1 << 20);
    // The first file is not read before its removal.
    let mut tables = vec![write_keys(&disk, true, 2, &cache)];
    for _ in 1..20 {
        let table = write_keys(&disk, true, 2, &cache);
        look_up(&table, &cache, 0);
        tables.push(table);
    }
    let mut sweeps = 0;
    for table in &tables {
        let blocks = cache.block_count();
        cache.evict_table(table);
        sweeps += usize::from(cache.block_count() < blocks);
    }
    assert_eq!(sweeps, 1);
    // A reader outlives the removal of its file.
    look_up(&tables[0], &cache, 0);
    tables.clear();
    cache.evict_table(&write_keys(&disk, true, 1000, &cache));
    assert_eq!((cache.used_bytes(), cache.usage()), (0, CacheUsage::default()));
}

#[test]
fn cached_read_looks_up_only_its_data_block() {
    let (_, disk) = cold_disk();
    let cache = BlockCache::new(1 << 20);
    let table = write_keys(&disk, true, 3000, &cache);
    // A fetched block becomes resident when the read finds it.
    look_up(&table, &cache, 0);
    let (hits, misses) = cache.hits_and_misses();
    assert_eq!(look_up(&table, &cache, 0), []);
    assert_eq!(cache.hits_and_misses(), (hits + 1, misses));
}

#[test]
fn corrupt_filter_page_is_reported_and_loses_no_row() {
    let (faulty, disk) = cold_disk();
    faulty.set_cache_miss_probability(0.0);
    let cache = BlockCache::new(1 << 20);
    let table = write_keys(&disk, true, 3000, &cache);
    let mut offsets = Vec::new();
    inspect(&*disk, table.path(), InspectOptions { blocks: true, rows: false }, &mut |line| {
        if let ["filter", "page", .., offset] = line.split_whitespace().collect::<Vec<_>>()[..] {
            offsets.push(offset.parse::<u64>().unwrap());
        }
    })
    .unwrap();
    assert!(offsets.len() > 1);
    faulty.flip_bit(table.path(), (offsets[0] + 100) * 8).unwrap();

    assert!(table.may_contain(&key(1, b"key")));
    let result = table.cursor().seek_partition(&CacheAccess::new(&cache), &key(0, b"key"));
    assert_eq!(result.unwrap_err().into_error(&table).kind(), ErrorKind::Corrupt);
    assert_eq!(table.verify().unwrap_err().kind(), ErrorKind::Corrupt);
    let copy = salvage(&disk, table.path(), table.path().parent().unwrap()).unwrap();
    assert_eq!((copy.file.stats().partitions, copy.lost.len()), (3000, 0));
    assert!(copy.file.has_filter_pages());
}
