//! Pages do not depend on storage layout: replicas with the same writes return identical pages,
//! regardless of write order, flushes and compactions. Replicas with visibly different data have
//! different digests.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::model::{PartitionBound, TableId};
use helenus_storage::replica::ReplicaCommand;
use helenus_storage::{Partitions, ReadCommand, TableSpan};

use super::cluster::TestCluster;
use super::union::env_or;
use crate::encode::{expected, read_command};
use crate::harness::TestDb;
use crate::ingest::transfer;
use crate::ops::{self, COUNTERS, Keys, ReadOp, WIDE, WriteOp};

/// Runs span several grace periods, and timestamps stay within 20 s of the clock.
const GRACE_SECONDS: i64 = 200;

fn full_scan(table: TableId, now: i64) -> ReadCommand {
    let all = Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
    ReadCommand::new(table, all, now)
}

fn shuffled<T: Clone>(random: &SeededRandom, items: &[T]) -> Vec<T> {
    let mut remaining = items.to_vec();
    let mut out = Vec::new();
    while !remaining.is_empty() {
        out.push(remaining.swap_remove(random.below(remaining.len() as u64) as usize));
    }
    out
}

/// Asserts that every page of a read is identical on all replicas.
fn compare_pages(cluster: &mut TestCluster, read: &ReadCommand, seed: u64) {
    let mut command = cluster.with_random_limits(read.clone());
    loop {
        let reference_page = cluster.page(0, &command);
        for replica in 1..cluster.replicas.len() {
            let other = cluster.page(replica, &command);
            assert_eq!(
                reference_page.page(),
                other.page(),
                "seed {seed}, replica {replica}: {command:#?}"
            );
        }
        match reference_page.stopped_at() {
            None => return,
            Some(position) => command.resume_from = Some(position.clone()),
        }
    }
}

/// Streams a table into an empty engine and asserts that the digests match.
fn stream_table(cluster: &mut TestCluster, table: TableId, seed: u64) {
    let read = full_scan(table, cluster.now());
    let source = &cluster.replicas[0];
    let tables: Vec<_> =
        source.tables.iter().map(|(table, _, options)| (*table, options.clone())).collect();
    let mut target = TestDb::new(seed, source.options.clone(), &tables);
    target.open().unwrap();
    transfer(source, &target, table, &[TableSpan::ALL], 1000).unwrap();
    cluster.replicas.push(target);
    let digests = cluster.digests(&read);
    cluster.replicas.pop();
    assert_eq!(digests.first(), digests.last(), "seed {seed}");
}

/// Applies a write to one replica and asserts that the digests differ if the write is visible.
/// Returns whether it was.
fn check_divergence(cluster: &mut TestCluster, write: &WriteOp, seed: u64) -> bool {
    let read = full_scan(write.table, cluster.now());
    let op = ReadOp {
        table: write.table,
        keys: Keys::Range(None, None),
        slices: None,
        reversed: false,
        columns: None,
        limit: u32::MAX,
        distinct: false,
        page_size: usize::MAX,
        budget_units: u64::MAX,
        fresh_cursors: false,
    };
    let before = expected(&op, &cluster.models[&write.table], read.now);
    let mutation = cluster.encode(write);
    let after = expected(&op, &cluster.models[&write.table], read.now);
    cluster.replicas[0].write(&[&mutation]).unwrap();
    let read = full_scan(write.table, cluster.now());
    let digests = cluster.digests(&read);
    if before != after {
        assert!(digests[0] != digests[1], "seed {seed}: {write:?}");
    }
    for db in cluster.replicas.iter().skip(1) {
        db.write(&[&mutation]).unwrap();
    }
    before != after
}

fn run(seed: u64, count: u64) -> u64 {
    let random = SeededRandom::new(seed ^ 0x1a07);
    let mut cluster = TestCluster::new(seed, 2 + random.below(2) as usize, GRACE_SECONDS);
    let keys = 1 + random.below(6);
    let mut divergences = 0;
    for _ in 0..count {
        match random.below(100) {
            0..=39 => {
                let batch = 1 + random.below(8);
                let mutations: Vec<_> =
                    (0..batch).map(|_| cluster.encode(&ops::write(&random, keys))).collect();
                for db in &cluster.replicas {
                    for mutation in shuffled(&random, &mutations) {
                        db.write(&[&mutation]).unwrap();
                    }
                }
            }
            40..=79 => {
                let op = ops::read(&random, keys);
                let read = read_command(&op, &cluster.models[&op.table], cluster.now());
                compare_pages(&mut cluster, &read, seed);
            }
            80..=84 => cluster.advance(random.below(60)),
            85 | 86 => stream_table(&mut cluster, [WIDE, COUNTERS][random.below(2) as usize], seed),
            87 | 88 => {
                divergences +=
                    u64::from(check_divergence(&mut cluster, &ops::write(&random, keys), seed));
            }
            _ => cluster
                .flush_and_maybe_compact(random.below(cluster.replicas.len() as u64) as usize),
        }
    }
    for table in [WIDE, COUNTERS] {
        let read = full_scan(table, cluster.now());
        compare_pages(&mut cluster, &read, seed);
        let command = ReplicaCommand::new(read);
        let (_, read_repairs) = cluster.read(&command, usize::MAX);
        assert_eq!(read_repairs, [], "seed {seed}");
    }
    divergences
}

#[test]
fn equal_data_gives_equal_pages_in_any_layout() {
    let first_seed = env_or("HELENUS_REPLICA_SEED", 0);
    let mut divergences = 0;
    for seed in first_seed..first_seed + env_or("HELENUS_REPLICA_RUNS", 40) {
        divergences += run(seed, env_or("HELENUS_REPLICA_OPS", 300));
    }
    assert!(divergences > 0, "no write changed the visible data");
}
