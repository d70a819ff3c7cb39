//! SSTable read costs, writer validation, statistics and power loss safety.

use std::path::Path;
use std::sync::Arc;

use helenus_platform::disk::{Disk, FaultyDisk, PowerLossOptions};
use helenus_storage::model::{
    Cell, ColumnId, Deletion, Liveness, LogPosition, PartitionBound, PartitionHeader,
    PositionRange, RowBuilder, Slice, SsTableId, Unfiltered,
};
use helenus_storage::options::BlockLayout;
use helenus_storage::sstable::{
    BlockAccess, BlockCache, BlockingAccess, CacheAccess, ReadStop, SsTable, SsTableWriter, verify,
};
use helenus_storage::{Compression, ErrorKind};

use super::support::{
    FlakyAccess, ModelPartition, PinningAccess, key, memory_disk, numbered_position, numbered_rows,
    options, row, write,
};

fn single_row_partitions(count: i64) -> Vec<ModelPartition> {
    (0..count).map(|n| numbered_rows(key(n * 10, b"some key"), 1, 100)).collect()
}

#[test]
fn cursor_requests_only_the_blocks_that_it_has_not_pinned() {
    let table =
        write(&memory_disk(), 1, options(), &single_row_partitions(10_000), &BlockCache::new(0));
    let access = FlakyAccess::new(&table, 0, 1);
    let mut cursor = table.cursor();
    let mut find = |token, bytes: &[u8]| {
        let requests_before = access.requests.get();
        let seek_result = access.retry(|access| cursor.seek_partition(access, &key(token, bytes)));
        (seek_result.is_some(), access.requests.get() - requests_before)
    };
    for token_out_of_range in [-1, 99_991, i64::MAX, i64::MIN] {
        assert_eq!(find(token_out_of_range, b"some key"), (false, 0));
    }
    assert_eq!(find(0, b"some key"), (true, 4), "filter, top-level index, index and data block");
    let false_positives = (0..10_000).filter(|n| find(n * 10 + 1, b"some key").1 > 0).count();
    assert!(false_positives < 200, "{false_positives}");
    assert!(!find(50_000, b"some other key").0);
    assert_eq!(find(50_000, b"some key"), (true, 0), "the cursor pins its blocks");
    assert_eq!(find(20_000, b"some key"), (true, 2), "a filter page and a data block");
    let access = FlakyAccess::new(&table, 0, 1);
    let mut new_cursor = table.cursor();
    let target = key(70_000, b"some key");
    assert!(access.retry(|access| new_cursor.seek_partition(access, &target)).is_some());
    assert_eq!(access.requests.get(), 4);
    new_cursor.slice(&PositionRange::full(), false);
    assert!(access.retry(|access| new_cursor.next(access)).is_some());
    assert!(access.retry(|access| new_cursor.next(access)).is_none());
    assert_eq!(access.requests.get(), 4, "a small partition is read from one block");
}

#[test]
fn only_uncompressed_small_partitions_get_small_blocks() {
    let kib_loaded = |compression, partitions: &[ModelPartition]| {
        let cache = BlockCache::new(1 << 20);
        let mut options = options();
        options.compression = compression;
        let table = write(&memory_disk(), 1, options, partitions, &cache);
        let middle = &partitions[partitions.len() / 2].header.key;
        table.cursor().seek_partition(&CacheAccess::new(&cache), middle).unwrap().unwrap();
        cache.usage().data_bytes >> 10
    };
    let (small, wide) = (single_row_partitions(500), [numbered_rows(key(0, b"k"), 500, 100)]);
    assert!((4..6).contains(&kib_loaded(Compression::None, &small)));
    assert!((16..19).contains(&kib_loaded(Compression::Lz4, &small)));
    assert!((16..19).contains(&kib_loaded(Compression::None, &wide)));
}

fn writer_error(items: &[Unfiltered], ends_partition: bool) -> String {
    let disk = memory_disk();
    let dir = Path::new("/data");
    disk.create_dir_all(dir).unwrap();
    let mut writer = SsTableWriter::create(&disk, dir, SsTableId([1; 16]), options()).unwrap();
    let header = |key| PartitionHeader { key, deletion: Deletion::NONE, static_row: None };
    writer.start_partition(&header(key(3, b"k"))).unwrap();
    let push_result = items.iter().try_for_each(|item| writer.push(item));
    let error = match push_result {
        Ok(()) if ends_partition => writer.end_partition().unwrap_err(),
        Ok(()) => writer.start_partition(&header(key(2, b"k"))).unwrap_err(),
        Err(error) => error,
    };
    assert_eq!(error.kind(), ErrorKind::Invalid);
    writer.abandon().unwrap();
    assert_eq!(disk.list(dir).unwrap(), []);
    error.to_string()
}

#[test]
fn out_of_order_input_is_rejected() {
    let row_at =
        |number| Unfiltered::Row { position: numbered_position(number), row: row(1, b"v") };
    let marker = |position: &[u8], requests_before, after| Unfiltered::Marker {
        position: Slice::copy(position),
        before: requests_before,
        after,
    };
    let (none, deletion) = (Deletion::NONE, Deletion::new(3, 4));
    assert!(writer_error(&[row_at(2), row_at(1)], true).contains("positions are out of order"));
    assert!(writer_error(&[row_at(2), row_at(2)], true).contains("positions are out of order"));
    assert!(
        writer_error(&[marker(&[0], deletion, none)], true)
            .contains("does not match the open range tombstone")
    );
    assert!(writer_error(&[marker(&[0], none, deletion)], true).contains("open at the end"));
    assert!(writer_error(&[row_at(1)], false).contains("started before the previous one ended"));
    let disk = memory_disk();
    disk.create_dir_all(Path::new("/data")).unwrap();
    let id = SsTableId([1; 16]);
    let mut writer = SsTableWriter::create(&disk, Path::new("/data"), id, options()).unwrap();
    for key in [key(3, b"k"), key(3, b"k")] {
        let header = PartitionHeader { key, deletion: none, static_row: None };
        match writer.start_partition(&header) {
            Ok(()) => writer.end_partition().unwrap(),
            Err(error) => assert!(error.to_string().contains("partitions are out of order")),
        }
    }
}

#[test]
fn stats_reflect_written_data() {
    let mut first = RowBuilder::new();
    first.liveness(Liveness { timestamp: 50, ttl: 10, expiry: 1010 });
    first.cell(Cell::live(ColumnId(1), 50, b"value"));
    first.cell(Cell::expiring(ColumnId(2), 60, 10, 2000, b"value"));
    let mut second = RowBuilder::new();
    second.deletion(Deletion::new(40, 500));
    let mut static_row = RowBuilder::new();
    static_row.column_deletion(ColumnId(3), Deletion::new(30, 600));
    let bytes = |builder: RowBuilder| Slice::from(builder.finish().unwrap());
    let open = Deletion::new(35, 700);
    let items = vec![
        Unfiltered::Row { position: numbered_position(1), row: bytes(first) },
        Unfiltered::Row { position: numbered_position(2), row: bytes(second) },
        Unfiltered::Marker { position: Slice::copy(&[0x40]), before: Deletion::NONE, after: open },
        Unfiltered::Marker { position: Slice::copy(&[0xFF]), before: open, after: Deletion::NONE },
    ];
    let header = PartitionHeader {
        key: key(-4, b"one"),
        deletion: Deletion::new(20, 400),
        static_row: Some(bytes(static_row)),
    };
    let last = numbered_rows(key(9, b"two"), 1, 3);
    let mut options = options();
    options.log_intervals = vec![(LogPosition(5), LogPosition(9))];
    options.pending_session = Some([6; 16]);
    let partitions = [ModelPartition { header, items }, last];
    let table = write(&memory_disk(), 1, options, &partitions, &BlockCache::new(0));
    table.verify().unwrap();
    assert_eq!(table.header().log_intervals, [(LogPosition(5), LogPosition(9))]);
    assert_eq!(table.header().pending_session, Some([6; 16]));
    let stats = table.stats();
    assert_eq!((stats.partitions, stats.rows, stats.static_rows, stats.cells), (2, 3, 1, 3));
    assert_eq!((stats.partition_deletions, stats.markers, stats.row_deletions), (1, 2, 1));
    assert_eq!((stats.column_deletions, stats.cell_tombstones, stats.expiring), (1, 0, 2));
    assert_eq!((stats.min_timestamp, stats.max_timestamp), (0, 60));
    let times = (stats.min_local_deletion_time, stats.max_local_deletion_time);
    assert_eq!(times, (400, i64::MAX));
    assert_eq!(stats.keys, Some((key(-4, b"one"), key(9, b"two"))));
    assert_eq!(stats.positions, Some((numbered_position(0), Slice::copy(&[0xFF]))));
    assert_eq!((stats.drop_times.total(), stats.drop_times.count_before(721)), (6, 4));
}

#[test]
fn cache_respects_capacity_and_blocking_scans_bypass_it() {
    let disk = memory_disk();
    let cache = BlockCache::new(1 << 20);
    let table = write(&disk, 1, options(), &single_row_partitions(40_000), &cache);
    let scan = |access: &dyn BlockAccess| {
        let mut cursor = table.cursor();
        let mut bound = PartitionBound::Min;
        let mut count = 0;
        while let Some(header) = cursor.next_partition(access, &bound).unwrap() {
            cursor.slice(&PositionRange::full(), false);
            while cursor.next(access).unwrap().is_some() {
                count += 1;
            }
            bound = PartitionBound::AfterKey(header.key);
        }
        assert_eq!(count, 40_000);
    };
    scan(&BlockingAccess::new(Some(&cache)));
    assert_eq!(cache.used_bytes(), 0);
    scan(&CacheAccess::new(&cache));
    assert!((1 << 19..=1 << 20).contains(&cache.used_bytes()), "{cache:?}");
    cache.evict_table(&table);
    assert_eq!(cache.used_bytes(), 0);
}

#[test]
fn cold_block_is_missing_until_fetched_even_without_cache() {
    // Every non-blocking read on this disk misses.
    let faulty = FaultyDisk::new(1);
    faulty.set_cache_miss_probability(1.0);
    let disk: Arc<dyn Disk> = Arc::new(faulty);
    let table = write(&disk, 1, options(), &single_row_partitions(1000), &BlockCache::new(0));
    let cache = BlockCache::new(0);
    let access = PinningAccess::new(&cache);
    let mut cursor = table.cursor();
    let mut missing = 0;
    let seek_result = loop {
        match cursor.seek_partition(&access, &key(500, b"some key")) {
            Ok(seek_result) => break seek_result,
            Err(ReadStop::Missing(block)) => {
                missing += 1;
                access.fetch(&table, block).unwrap();
            }
            Err(ReadStop::Error(error)) => panic!("{error}"),
        }
    };
    assert!(seek_result.is_some());
    assert_eq!(missing, 4, "filter, top-level index, index and data block");
}

#[test]
fn sstable_is_complete_or_absent_after_power_loss() {
    let partitions = [numbered_rows(key(1, b"k"), 20_000, 40)];
    let write = |disk: &FaultyDisk| {
        let disk: Arc<dyn Disk> = Arc::new(disk.clone());
        let dir = Path::new("/data");
        disk.create_dir_all(dir)?;
        disk.sync_dir(Path::new("/"))?;
        let mut options = options();
        options.sync_bytes = 100_000;
        options.compression = Compression::None;
        let id = SsTableId([1; 16]);
        let mut writer = SsTableWriter::create(&disk, dir, id, options)?;
        for partition in &partitions {
            writer.start_partition(&partition.header)?;
            partition.items.iter().try_for_each(|item| writer.push(item))?;
            writer.end_partition()?;
        }
        let table: Arc<SsTable> = writer.finish(&BlockCache::new(0))?;
        Ok::<_, Box<dyn std::error::Error>>(table)
    };
    let disk = FaultyDisk::new(0);
    write(&disk).unwrap();
    let syncs = disk.syncs();
    assert!(syncs > 4, "{syncs}");
    for crash_at in 1..=syncs + 1 {
        let disk = FaultyDisk::new(crash_at);
        disk.crash_at_sync(crash_at);
        let is_finished = write(&disk).is_ok();
        assert_eq!(is_finished, crash_at > syncs);
        disk.power_loss(PowerLossOptions { torn: true, reorder: true });
        let path = Path::new("/data").join(format!("{}.sst", SsTableId([1; 16])));
        let exists = disk.exists(&path).unwrap_or(false);
        assert!(exists || !is_finished, "crash at sync {crash_at}: a finished SSTable was lost");
        if exists {
            verify(&disk, &path).unwrap();
        }
    }
}

/// An index query scans a file that has no index yet, and looks its candidates up in the same file.
#[test]
fn scan_reads_the_whole_of_a_block_that_a_lookup_has_pinned() {
    let faulty = FaultyDisk::new(1);
    faulty.set_cache_miss_probability(1.0);
    let disk: Arc<dyn Disk> = Arc::new(faulty);
    let partitions: Vec<_> = (0..8).map(|n| numbered_rows(key(n, b"key"), 700, 40)).collect();
    let mut options = options();
    options.layout = BlockLayout::Columns;
    let cache = BlockCache::new(0);
    let table = write(&disk, 1, options, &partitions, &cache);
    let access = PinningAccess::new(&cache);
    let mut lookup = table.lookup_cursor();
    let mut scan = table.cursor();
    let mut keys = Vec::new();
    let mut bound = PartitionBound::Min;
    while let Some(header) = fetching(&access, &table, || scan.next_partition(&access, &bound)) {
        fetching(&access, &table, || lookup.seek_partition(&access, &header.key));
        lookup.slice(&PositionRange::full(), false);
        while fetching(&access, &table, || lookup.next(&access)).is_some() {}
        bound = PartitionBound::AfterKey(header.key.clone());
        keys.push(header.key);
    }
    assert!(keys.iter().eq(partitions.iter().map(|partition| &partition.header.key)));
}

fn fetching<T>(
    access: &PinningAccess<'_>,
    table: &SsTable,
    mut call: impl FnMut() -> Result<T, ReadStop>,
) -> T {
    loop {
        match call() {
            Ok(value) => return value,
            Err(ReadStop::Missing(block)) => access.fetch(table, block).unwrap(),
            Err(ReadStop::Error(error)) => panic!("{error}"),
        }
    }
}
