//! Checks random SSTables against the model: point reads, scans and slices in both directions, with
//! randomly missing blocks.

use helenus_storage::model::{PartitionBound, PartitionKey, PositionRange, Token};
use helenus_storage::options::{BlockLayout, Compression};
use helenus_storage::sstable::{BlockCache, SsTableCursor};

use super::support::{
    FlakyAccess, Generator, ModelPartition, expected, key, memory_disk, options, write,
};

fn read_slice(
    cursor: &mut SsTableCursor,
    access: &FlakyAccess,
    partition: &ModelPartition,
    range: &PositionRange,
    reversed: bool,
) {
    cursor.slice(range, reversed);
    let mut actual = Vec::new();
    while let Some(item) = access.retry(|access| cursor.next(access)) {
        actual.push(item);
    }
    assert_eq!(actual, expected(&partition.items, range, reversed), "{range:?} {reversed}");
    assert!(access.retry(|access| cursor.next(access)).is_none());
}

fn random_bound(generator: &Generator, partitions: &[ModelPartition]) -> PartitionBound {
    let existing_key = &partitions[generator.below(partitions.len() as u64) as usize].header.key;
    let nearby_key = PartitionKey {
        token: Token(existing_key.token.0.saturating_add(generator.below(3) as i64 - 1)),
        key: existing_key.key.subslice(
            0..existing_key.key.len() - existing_key.key.len().min(generator.below(2) as usize),
        ),
    };
    match generator.below(8) {
        0 => PartitionBound::Min,
        1 => PartitionBound::Max,
        2 => PartitionBound::Before(nearby_key.token),
        3 => PartitionBound::After(nearby_key.token),
        4 => PartitionBound::AtKey(nearby_key),
        5 => PartitionBound::AfterKey(nearby_key),
        6 => PartitionBound::AtKey(existing_key.clone()),
        _ => PartitionBound::AfterKey(existing_key.clone()),
    }
}

fn check(seed: u64) {
    let generator = Generator::new(seed);
    let (partitions, component_range) = generator.partitions();
    let mut options = options();
    options.block_bytes = [64, 500, 4096, 16 << 10][generator.below(4) as usize];
    options.compression = Compression::ALL[generator.below(5) as usize];
    options.bloom_fp_chance = [0.01, 1.0][generator.below(2) as usize];
    options.is_data_file = seed.is_multiple_of(2);
    options.layout =
        [BlockLayout::Rows, BlockLayout::Adaptive, BlockLayout::Columns][seed as usize % 3];
    let disk = memory_disk();
    let table = write(&disk, 1, options, &partitions, &BlockCache::new(0));
    table.verify().unwrap();
    assert_eq!(table.stats().partitions, partitions.len() as u64);
    let access = FlakyAccess::new(&table, [0, 30, 100][generator.below(3) as usize], seed);

    // Point reads in random order, with random slices.
    let mut cursors = [table.cursor(), table.lookup_cursor()];
    for number in 0..200 {
        let cursor = &mut cursors[number % 2];
        let partition = &partitions[generator.below(partitions.len() as u64) as usize];
        let header = access.retry(|access| cursor.seek_partition(access, &partition.header.key));
        assert_eq!(header.as_ref(), Some(&partition.header));
        for _ in 0..generator.below(4) {
            let (range, reversed) = (generator.range(component_range), generator.below(2) == 0);
            read_slice(cursor, &access, partition, &range, reversed);
        }
    }
    for number in 0..100 {
        let cursor = &mut cursors[number as usize % 2];
        let absent = key(number / 2 * 7 - 600, b"absent key");
        assert!(access.retry(|access| cursor.seek_partition(access, &absent)).is_none());
    }

    // A scan with random seeks.
    let [mut cursor, _] = cursors;
    let mut bound = PartitionBound::Min;
    for _ in 0..300 {
        let next = partitions.iter().find(|p| bound.is_before(p.header.key.as_ref()));
        let header = access.retry(|access| cursor.next_partition(access, &bound));
        assert_eq!(header.as_ref(), next.map(|p| &p.header), "{bound:?}");
        bound = match next {
            Some(partition) => {
                if generator.below(2) == 0 {
                    let (range, reversed) =
                        (generator.range(component_range), generator.below(2) == 0);
                    read_slice(&mut cursor, &access, partition, &range, reversed);
                }
                PartitionBound::AfterKey(partition.header.key.clone())
            }
            None => random_bound(&generator, &partitions),
        };
        if generator.below(10) == 0 {
            bound = random_bound(&generator, &partitions);
        }
    }
}

#[test]
fn random_sstables_match_model() {
    for seed in 0..150 {
        let run = std::panic::catch_unwind(|| check(seed));
        assert!(run.is_ok(), "seed {seed}");
    }
}
