//! A read returns the reconciled data of its replicas and writes it back to each of them.

use std::ops::Range;
use std::time::Duration;

use cql_lite::wire::Consistency::{All, Quorum};
use helenus_platform::random::Random;

use super::workload::Query;
use super::{Behavior, ReadCluster};
use crate::seeded_tests;

const ROUNDS: usize = 40;

/// Reads from exactly two of the three replicas, coordinated by one of them or by the reference
/// node. Returns the number of read repairs.
#[track_caller]
fn assert_pair_reads_all_writes(cluster: &ReadCluster, pair: [usize; 2], query: &Query) -> u64 {
    let coordinator = [pair[0], pair[1], cluster.reference_node][cluster.random_index(3)];
    cluster.set_behavior(&[3 - pair[0] - pair[1]], Behavior::FailReads);
    let before = cluster.read_repairs(coordinator);
    cluster.assert_reads_all_writes(coordinator, query, Quorum);
    let after = cluster.read_repairs(coordinator);
    cluster.assert_reads_all_writes(coordinator, query, Quorum);
    assert_eq!(cluster.read_repairs(coordinator), after, "repaired twice: {query:?}");
    cluster.heal_replicas();
    after - before
}

/// Makes the replicas diverge, reads from two of them, then from one of those and the third.
/// Returns the number of read repairs in the first read.
fn run_round(cluster: &ReadCluster) -> u64 {
    let third = cluster.random_index(3);
    let pair = [(third + 1) % 3, (third + 2) % 3];
    for _ in 0..1 + cluster.random_index(8) {
        let mut nodes = cluster.subset(&pair);
        nodes.extend(cluster.random.next_bool(0.5).then_some(third));
        cluster.write(&nodes);
    }
    if cluster.random.next_bool(0.15) {
        cluster.flush_or_compact();
    }
    if cluster.random.next_bool(0.05) {
        cluster.run_for(Duration::from_millis(cluster.random.below(20_000)));
    }
    let query = cluster.random_query();
    let repairs = assert_pair_reads_all_writes(cluster, pair, &query);
    for _ in 0..cluster.random_index(3) {
        cluster.write(&[third]);
    }
    if !query.has_limit() {
        // Reads are monotonic: either replica of the pair now supplies the data of both.
        assert_pair_reads_all_writes(cluster, [pair[cluster.random_index(2)], third], &query);
    }
    // A read at ALL sees every write. The full scan also makes the replicas identical again.
    for query in [cluster.random_query(), cluster.full_scan()] {
        cluster.assert_reads_all_writes(cluster.random_index(4), &query, All);
    }
    repairs
}

fn read_reconciles_and_repairs_its_replicas(seeds: Range<u64>) {
    let seed_count = seeds.end - seeds.start;
    let mut repairs = 0;
    for seed in seeds {
        println!("seed {seed}");
        let cluster = ReadCluster::new(seed, 3, 3);
        repairs += (0..ROUNDS).map(|_| run_round(&cluster)).sum::<u64>();
    }
    let minimum = 5 * seed_count;
    assert!(repairs > minimum, "too few read repairs to be meaningful: {repairs}");
}
seeded_tests!(read_reconciles_and_repairs_its_replicas, 1..4);
