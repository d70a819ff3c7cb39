//! Each write reaches a subset of the replicas and each read queries all of them. The result must
//! match the model of all writes, and read repair must make the replicas converge.
//!
//! `HELENUS_REPLICA_RUNS` and `HELENUS_REPLICA_OPS` set the size, and `HELENUS_REPLICA_SEED` the
//! first seed.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::model::PartitionBound;
use helenus_storage::replica::ReplicaCommand;
use helenus_storage::{Partitions, ReadCommand};

use super::cluster::{Coverage, TestCluster};
use crate::encode::{expected, read_command};
use crate::filter::{TestFilter, without_limits};
use crate::ops::{self, COUNTERS, ReadOp, WIDE};

/// Longer than any run, so that no tombstone is purged before every replica has it.
const GRACE_SECONDS: i64 = 1_000_000;

pub(crate) fn env_or(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// Compares one read with the model.
fn compare(cluster: &mut TestCluster, op: &ReadOp, seed: u64) {
    let now = cluster.now();
    let model = &cluster.models[&op.table];
    let (read, expected) = (read_command(op, model, now), expected(op, model, now));
    let command = cluster.with_random_work_limit(read);
    let (actual, read_repairs) = cluster.read(&command, op.page_size);
    assert_eq!(actual, expected, "seed {seed}: {command:#?}");
    if cluster.random.next_bool(0.3) {
        cluster.apply(&read_repairs);
        let (repaired, read_repairs) = cluster.read(&command, op.page_size);
        assert_eq!(repaired, expected, "seed {seed}, repaired: {command:#?}");
        assert_eq!(read_repairs, [], "seed {seed}: {command:#?}");
    }
}

/// Compares a read that the replicas filter with the filtered model.
fn compare_filtered(cluster: &mut TestCluster, op: &ReadOp, seed: u64) {
    let (op, filter) =
        (ReadOp { table: WIDE, ..without_limits(op) }, TestFilter::random(&cluster.random));
    let (now, model) = (cluster.now(), &cluster.models[&WIDE]);
    let (read, expected) = (read_command(&op, model, now), expected(&op, model, now));
    let command = cluster.with_random_work_limit(filter.restrict(read));
    let (actual, read_repairs) = cluster.read(&command, op.page_size);
    assert_eq!(filter.apply(actual), filter.apply(expected), "seed {seed}: {command:#?}");
    if cluster.random.next_bool(0.3) {
        cluster.apply(&read_repairs);
    }
}

/// Read-repairs all data and asserts that the replicas converge.
fn read_repair_all(cluster: &mut TestCluster, seed: u64) {
    for table in [WIDE, COUNTERS] {
        let all = Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
        let mut read = ReadCommand::new(table, all, cluster.now());
        read.reversed = cluster.random.next_bool(0.5);
        let command = cluster.with_random_work_limit(read.clone());
        let (before, read_repairs) = cluster.read(&command, usize::MAX);
        cluster.apply(&read_repairs);
        let digests = cluster.digests(&read);
        assert!(digests.windows(2).all(|pair| pair[0] == pair[1]), "seed {seed}: {digests:?}");
        let (after, read_repairs) = cluster.read(&ReplicaCommand::new(read), usize::MAX);
        assert_eq!(after, before, "seed {seed}");
        assert_eq!(read_repairs, [], "seed {seed}");
    }
}

fn run(seed: u64, count: u64) -> Coverage {
    let random = SeededRandom::new(seed ^ 0x5eed);
    let mut cluster = TestCluster::new(seed, 2 + random.below(2) as usize, GRACE_SECONDS);
    let keys = 1 + random.below(6);
    for _ in 0..count {
        match random.below(100) {
            0..=54 => {
                let mutation = cluster.encode(&ops::write(&random, keys));
                let recipients = 1 + random.below((1 << cluster.replicas.len()) - 1);
                for (replica, db) in cluster.replicas.iter().enumerate() {
                    if recipients & (1 << replica) != 0 {
                        db.write(&[&mutation]).unwrap();
                    }
                }
            }
            55..=69 => compare_filtered(&mut cluster, &ops::read(&random, keys), seed),
            70..=89 => compare(&mut cluster, &ops::read(&random, keys), seed),
            90..=92 => cluster.advance(random.below(40)),
            93 => read_repair_all(&mut cluster, seed),
            _ => cluster
                .flush_and_maybe_compact(random.below(cluster.replicas.len() as u64) as usize),
        }
    }
    read_repair_all(&mut cluster, seed);
    cluster.coverage
}

#[test]
fn reconciled_reads_match_union_of_replicas() {
    let first_seed = env_or("HELENUS_REPLICA_SEED", 0);
    let mut total = Coverage::default();
    for seed in first_seed..first_seed + env_or("HELENUS_REPLICA_RUNS", 40) {
        let coverage = run(seed, env_or("HELENUS_REPLICA_OPS", 400));
        total.short_reads += coverage.short_reads;
        total.partition_short_reads += coverage.partition_short_reads;
        total.stopped_pages += coverage.stopped_pages;
        total.stopped_at_markers += coverage.stopped_at_markers;
        total.needed_blocks += coverage.needed_blocks;
        total.yields += coverage.yields;
        total.read_repairs += coverage.read_repairs;
        total.protected_rounds += coverage.protected_rounds;
    }
    let Coverage { short_reads, partition_short_reads, stopped_pages, .. } = total;
    let counts = [short_reads, partition_short_reads, stopped_pages, total.stopped_at_markers];
    let counts = counts.iter().chain([
        &total.needed_blocks,
        &total.yields,
        &total.read_repairs,
        &total.protected_rounds,
    ]);
    assert!(counts.copied().all(|count| count > 0), "some code paths were not covered: {total:?}");
}
