//! Span scans, export and ingest of random data, checked against replica pages.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::model::{PartitionBound, PositionRange, Slice, TableId};
use helenus_storage::replica::ReplicaCommand;
use helenus_storage::{Budget, Digest, Partitions, ReadCommand, ScanOptions, SpanBound, TableSpan};

use super::cluster::TestCluster;
use super::union::env_or;
use crate::harness::{TestDb, key};
use crate::ingest::{Item, scan, transfer};
use crate::ops::{self, COUNTERS, WIDE};

const KEYS: u64 = 6;

fn random_bound(random: &SeededRandom) -> SpanBound {
    let key = key(random.below(KEYS) as u8);
    let (first, second) = (random.below(5) as u8, random.below(8) as u8);
    let terminator = [0x00, 0x80, 0xFF][random.below(3) as usize];
    match random.below(10) {
        0 => PartitionBound::Before(key.token).into(),
        1 => PartitionBound::After(key.token).into(),
        2 => PartitionBound::AtKey(key).into(),
        3 => PartitionBound::AfterKey(key).into(),
        4 => SpanBound::Position(key, Slice::copy(&[terminator])),
        5 | 6 => SpanBound::Position(key, Slice::copy(&[0x30, first, 0, terminator])),
        _ => SpanBound::Position(key, Slice::copy(&[0x30, first, 0, 0xCF, second, terminator])),
    }
}

/// Splits the whole table into adjacent spans.
fn random_spans(random: &SeededRandom) -> Vec<TableSpan> {
    let mut bounds: Vec<SpanBound> = (0..random.below(16)).map(|_| random_bound(random)).collect();
    bounds.extend([TableSpan::ALL.start, TableSpan::ALL.end]);
    bounds.sort();
    bounds.dedup();
    bounds
        .windows(2)
        .map(|pair| TableSpan { start: pair[0].clone(), end: pair[1].clone() })
        .collect()
}

/// Returns a read of each partition's part of `span`.
fn reads(table: TableId, span: &TableSpan, now: i64) -> Vec<ReadCommand> {
    let keys = (0..KEYS as u8).map(key).filter(|key| {
        span.start.cmp_key(key.as_ref()).is_le() && span.end.cmp_key(key.as_ref()).is_ge()
    });
    keys.map(|key| {
        let position = |bound: &SpanBound, default| match bound {
            SpanBound::Position(own_key, position) if *own_key == key => position.clone(),
            _ => Slice::copy(&[default]),
        };
        let slices = vec![PositionRange::new(position(&span.start, 0), position(&span.end, 0xFF))];
        ReadCommand { slices, ..ReadCommand::new(table, Partitions::Single(key), now) }
    })
    .collect()
}

/// Writes the same data to the first `replicas` replicas, in different layouts.
fn populate(cluster: &mut TestCluster, random: &SeededRandom, replicas: usize) {
    for _ in 0..100 {
        let mutation = cluster.encode(&ops::write(random, KEYS));
        for replica in 0..replicas {
            cluster.replicas[replica].write(&[&mutation]).unwrap();
            if random.next_bool(0.05) {
                cluster.flush_and_maybe_compact(replica);
            }
        }
        cluster.advance(random.below(3));
    }
}

#[test]
fn ingested_export_equals_source_within_spans() {
    let mut splits_inside_partitions = 0;
    for seed in 0..env_or("HELENUS_REPLICA_RUNS", 40) {
        let (random, mut cluster) = (SeededRandom::new(!seed), TestCluster::new(seed, 2, 1 << 20));
        populate(&mut cluster, &random, 1);
        for table in [WIDE, COUNTERS] {
            let (mut first, mut second) = (Vec::new(), Vec::new());
            for span in random_spans(&random) {
                if random.next_bool(0.5) { first.push(span) } else { second.push(span) }
            }
            for spans in [&first, &second] {
                let [source, target] = &cluster.replicas[..] else { unreachable!() };
                let outside = scan(target, table, spans, ScanOptions::KEEP_ALL, 50);
                let is_header = |item: &Item| matches!(item, Item::Partition(..) | Item::End);
                assert!(outside.iter().all(is_header), "seed {seed}: {outside:?}");
                let file_bytes_max = [1, 600, u64::MAX][random.below(3) as usize];
                let splits = transfer(source, target, table, spans, file_bytes_max).unwrap();
                splits_inside_partitions +=
                    splits.iter().filter(|bound| matches!(bound, SpanBound::Position(..))).count();
                let now = cluster.now();
                for read in spans.iter().flat_map(|span| reads(table, span, now)) {
                    let command = ReplicaCommand::new(read);
                    let pages = [0, 1].map(|replica| cluster.page(replica, &command).into_page());
                    assert_eq!(pages[0], pages[1], "seed {seed}: {command:?}");
                }
            }
            let [source, target] = [0, 1].map(|replica| {
                scan(
                    &cluster.replicas[replica],
                    table,
                    &[TableSpan::ALL],
                    ScanOptions::KEEP_ALL,
                    50,
                )
            });
            assert_eq!(source, target, "seed {seed}");
        }
    }
    assert!(splits_inside_partitions > 20, "{splits_inside_partitions}");
}

#[test]
fn scan_is_independent_of_layout_and_of_neighboring_spans() {
    for seed in 0..env_or("HELENUS_REPLICA_RUNS", 40) {
        let (random, mut cluster) = (SeededRandom::new(!seed), TestCluster::new(seed, 2, 1 << 20));
        populate(&mut cluster, &random, 2);
        for table in [WIDE, COUNTERS] {
            let mut spans = random_spans(&random);
            spans.retain(|_| random.next_bool(0.8));
            let now = cluster.now();
            let options =
                ScanOptions { now, gc_before: now - random.below(150) as i64, since: i64::MIN };
            let together = scan(&cluster.replicas[0], table, &spans, options, 1 + random.below(30));
            let separately = spans.iter().enumerate().flat_map(|(index, span)| {
                let items =
                    scan(&cluster.replicas[1], table, std::slice::from_ref(span), options, 999);
                items.into_iter().map(move |item| match item {
                    Item::Partition(_, header) => Item::Partition(index, header),
                    item => item,
                })
            });
            assert_eq!(together, separately.collect::<Vec<_>>(), "seed {seed}");
        }
    }
}

/// Divides `spans` into nodes, restarting after every `units` of work.
fn digest_nodes(
    db: &TestDb,
    table: TableId,
    spans: &[TableSpan],
    options: ScanOptions,
    node_bytes: u64,
    units: u64,
) -> Vec<(TableSpan, Digest)> {
    let (mut remaining, mut nodes) = (spans.to_vec(), Vec::new());
    while !remaining.is_empty() {
        let mut digester = db.engine().digest(table, &remaining, options, node_bytes).unwrap();
        digester.step(&mut Budget::new(units)).unwrap();
        nodes.extend(digester.finish().unwrap());
        remaining = TableSpan::after(&remaining, &nodes.last().unwrap().0.end);
    }
    nodes
}

#[test]
fn digests_are_independent_of_layout_and_division_and_detect_changes() {
    let (mut inner_bounds, mut changes) = (0, 0);
    for seed in 0..env_or("HELENUS_REPLICA_RUNS", 40) {
        let (random, mut cluster) = (SeededRandom::new(!seed), TestCluster::new(seed, 2, 1 << 20));
        populate(&mut cluster, &random, 2);
        let now = cluster.now();
        let options =
            ScanOptions { now, gc_before: now - random.below(150) as i64, since: i64::MIN };
        let digests = |cluster: &TestCluster, replica: usize, table, spans: &[TableSpan]| {
            digest_nodes(&cluster.replicas[replica], table, spans, options, u64::MAX, u64::MAX)
        };
        for table in [WIDE, COUNTERS] {
            let (node_bytes, units) = (1 + random.below(200), 1 + random.below(300));
            let spans = random_spans(&random);
            let nodes =
                digest_nodes(&cluster.replicas[0], table, &spans, options, node_bytes, units);
            let (spans, hashes): (Vec<TableSpan>, Vec<u64>) =
                nodes.into_iter().map(|(span, digest)| (span, digest.hash)).unzip();
            assert_eq!(TableSpan::normalize(spans.clone()), [TableSpan::ALL], "seed {seed}");
            inner_bounds +=
                spans.iter().filter(|it| matches!(it.end, SpanBound::Position(..))).count();
            let other = digests(&cluster, 1, table, &spans);
            assert!(other.iter().map(|node| node.1.hash).eq(hashes.iter().copied()), "seed {seed}");
            let sum = hashes.into_iter().fold(0, u64::wrapping_add);
            assert_eq!(
                digests(&cluster, 1, table, &[TableSpan::ALL])[0].1.hash,
                sum,
                "seed {seed}"
            );
        }
        let mutation = cluster.encode(&ops::write(&random, KEYS));
        cluster.replicas[0].write(&[&mutation]).unwrap();
        for table in [WIDE, COUNTERS] {
            let [first, second] = [0, 1].map(|replica| {
                let items = scan(&cluster.replicas[replica], table, &[TableSpan::ALL], options, 50);
                (items, digests(&cluster, replica, table, &[TableSpan::ALL])[0].1.hash)
            });
            assert_eq!(first.0 == second.0, first.1 == second.1, "seed {seed}");
            changes += usize::from(first.1 != second.1);
        }
    }
    assert!(inner_bounds > 100 && changes > 5, "{inner_bounds} {changes}");
}
