//! Wide partitions: slice cost does not depend on position, and memory use stays small.
//!
//! Uses 200,000 rows by default; set `HELENUS_WIDE_ROWS=1000000` for the full test.

use std::sync::Arc;

use helenus_storage::model::{PartitionHeader, PositionRange, Slice, Unfiltered};
use helenus_storage::sstable::{BlockCache, SsTable};

use super::support::{
    FlakyAccess, key, memory_disk, numbered_position, numbered_rows, options, write,
};

const SLICE_ROWS: u32 = 100;

fn rows() -> u32 {
    std::env::var("HELENUS_WIDE_ROWS").map_or(200_000, |rows| rows.parse().unwrap())
}

fn slice_range(first: u32) -> PositionRange {
    let start = numbered_position(first);
    let end = numbered_position(first + SLICE_ROWS);
    // Use before-prefix bounds, as client queries do.
    let bound_before = |row: &Slice| {
        let mut bytes = row.to_vec();
        bytes.pop();
        bytes.push(0x00);
        Slice::from(bytes)
    };
    PositionRange::new(bound_before(&start), bound_before(&end))
}

/// Reads every slice with a new cursor. Returns the minimum and maximum block requests per slice.
fn blocks_per_slice(table: &Arc<SsTable>, header: &PartitionHeader, reversed: bool) -> (u64, u64) {
    let mut counts = Vec::new();
    let slices = rows() / SLICE_ROWS;
    for number in 0..slices {
        let first = SLICE_ROWS * if reversed { slices - 1 - number } else { number };
        let access = FlakyAccess::new(table, 0, 1);
        let mut cursor = table.cursor();
        let seek_result = access.retry(|access| cursor.seek_partition(access, &header.key));
        assert_eq!(seek_result.as_ref(), Some(header));
        cursor.slice(&slice_range(first), reversed);
        for row in 0..SLICE_ROWS {
            let expected = first + if reversed { SLICE_ROWS - 1 - row } else { row };
            match access.retry(|access| cursor.next(access)) {
                Some(Unfiltered::Row { position, .. }) => {
                    assert_eq!(position, numbered_position(expected))
                }
                other => panic!("expected row {expected}, got {other:?}"),
            }
        }
        assert_eq!(access.retry(|access| cursor.next(access)), None);
        counts.push(access.requests.get());
    }
    (counts.iter().copied().min().unwrap(), counts.iter().copied().max().unwrap())
}

#[test]
fn slice_cost_is_independent_of_position() {
    let disk = memory_disk();
    let partition = numbered_rows(key(5, b"wide"), rows(), 50);
    let neighbors = [numbered_rows(key(4, b"a"), 3, 50), numbered_rows(key(6, b"z"), 3, 50)];
    let [before, after] = neighbors;
    let header = partition.header.clone();
    let table = write(&disk, 1, options(), &[before, partition, after], &BlockCache::new(0));
    for reversed in [false, true] {
        // A slice needs at most the filter, the top-level index, the index and data blocks of the
        // partition header, those of the slice, and the following block.
        let (min, max) = blocks_per_slice(&table, &header, reversed);
        assert!(min >= 4 && max <= 8, "{min} to {max} blocks for a slice");
    }
    let data_blocks = table.stats().uncompressed_bytes / (16 << 10);
    assert!(data_blocks > 500, "too few data blocks: {data_blocks}");
    let heap = table.heap_bytes() as u64;
    assert!(heap < 2000 + data_blocks * 2, "{heap} bytes in memory for {data_blocks} blocks");
}

#[test]
fn wide_partition_reads_fully_in_both_directions() {
    let disk = memory_disk();
    let partition = numbered_rows(key(5, b"wide"), 100_000, 20);
    let header = partition.header.clone();
    let table = write(&disk, 1, options(), &[partition], &BlockCache::new(0));
    for reversed in [false, true] {
        let access = FlakyAccess::new(&table, 50, 9);
        let mut cursor = table.cursor();
        assert_eq!(access.retry(|a| cursor.seek_partition(a, &header.key)).as_ref(), Some(&header));
        cursor.slice(&PositionRange::full(), reversed);
        let mut count = 0;
        while let Some(item) = access.retry(|access| cursor.next(access)) {
            let number = if reversed { 99_999 - count } else { count };
            assert_eq!(*item.position(), numbered_position(number));
            count += 1;
        }
        assert_eq!(count, 100_000);
    }
}
