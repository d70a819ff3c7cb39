//! Replicas that hang, fail or drop writes during a read.

use std::ops::Range;
use std::time::Duration;

use cql_lite::wire::Consistency::{All, NodeLocal, One, Quorum};
use cql_lite::wire::ErrorKind;
use helenus_platform::random::Random;
use helenus_replica::read_message::ReadKind;

use super::Behavior::{DropWrites, FailReads, Flaky, Hang, HangReads, Healthy, RejectWrites};
use super::{READ_TIMEOUT, REPLICA_SCORE_TTL, ReadCluster};
use crate::seeded_tests;

/// Writes a row that no random write can overwrite or delete.
fn write_sentinel_row(cluster: &ReadCluster, nodes: &[usize], row: u32) {
    let cql = format!("INSERT INTO TABLE (p, a, b) VALUES (100, {row}, 0)");
    cluster.write_statement(nodes, &cql);
}

/// With five data nodes, a query is split into subreads with different replicas.
fn quorum_read_tolerates_one_faulty_replica(seeds: Range<u64>) {
    let seed_count = seeds.end - seeds.start;
    let (mut hung, mut failed) = (0, 0);
    let (mut speculative_retries, mut retries) = (0, 0);
    for seed in seeds {
        println!("seed {seed}");
        let cluster = ReadCluster::new(seed, if seed % 2 == 0 { 3 } else { 5 }, 3);
        (0..40).for_each(|_| cluster.write_to_majority());
        for _ in 0..60 {
            if cluster.random.next_bool(0.5) {
                cluster.write_to_majority();
            }
            if cluster.random.next_bool(0.1) {
                cluster.flush_or_compact();
            }
            let query = cluster.random_query();
            cluster.set_behavior(&[cluster.random_index(cluster.reference_node)], Flaky);
            let coordinator = cluster.random_index(cluster.machines.len());
            cluster.assert_reads_all_writes(coordinator, &query, Quorum);
        }
        for replica in cluster.replicas.iter() {
            hung += replica.hung_reads.get();
            failed += replica.failed_reads.get();
        }
        for node in cluster.nodes().map(|node| cluster.node(node)) {
            let metrics = &node.managed().replication.as_ref().unwrap().read_metrics;
            speculative_retries += metrics.speculative_retries.get();
            retries += metrics.retries.get();
        }
    }
    // Each hung read required a speculative retry, and each failed one a retry.
    let minimum = 4 * seed_count;
    assert!(hung > minimum && failed > minimum, "only {hung} reads hung and {failed} failed");
    assert!(
        speculative_retries > minimum && retries > minimum,
        "only {speculative_retries} speculative retries and {retries} retries"
    );
}
seeded_tests!(quorum_read_tolerates_one_faulty_replica, 1..12);

#[test]
fn hung_replica_costs_one_speculation_delay() {
    let cluster = ReadCluster::new(7, 3, 3);
    (0..60).for_each(|_| cluster.write_to_majority());
    let (coordinator, query) = (cluster.reference_node, cluster.full_scan());
    cluster.assert_reads_all_writes(coordinator, &query, All);
    let expected = cluster.expected(&query);
    // Returns the latency of a successful read and the replicas that it contacted.
    let read = || {
        cluster.take_contacted();
        let (rows, latency) = cluster.timed(|| cluster.read(coordinator, &query, Quorum));
        assert_eq!(rows.unwrap(), expected);
        (latency, cluster.take_contacted())
    };
    cluster.run_for(REPLICA_SCORE_TTL);
    let (healthy_latency, contacted) = read();
    assert_eq!(contacted.len(), 2);

    let hung_replica = contacted[0];
    cluster.set_behavior(&[hung_replica], HangReads);
    let (delay, (hung_latency, _)) = (Duration::from_millis(20), read());
    assert!(
        hung_latency >= delay && hung_latency < healthy_latency + delay * 2,
        "{hung_latency:?}, {healthy_latency:?} before"
    );
    assert!(!read().1.contains(&hung_replica), "the hung replica must rank last");

    cluster.ddl("ALTER TABLE k.t WITH speculative_retry = 'NEVER'");
    cluster.run_for(REPLICA_SCORE_TTL);
    let error = cluster.read(coordinator, &query, Quorum).unwrap_err();
    assert!(describe(&error.kind).starts_with("timeout 1/2"), "{error:?}");
}

fn describe(error: &ErrorKind) -> String {
    let data = |is_present: &bool| if *is_present { "data" } else { "no data" };
    match error {
        ErrorKind::ReadTimeout { counts, data_present } => {
            format!("timeout {}/{} {}", counts.received, counts.block_for, data(data_present))
        }
        ErrorKind::ReadFailure { counts, failures, data_present } => {
            let (received, required, data) =
                (counts.received, counts.block_for, data(data_present));
            format!("failure {received}/{required} {data} of {}", failures.count)
        }
        other => format!("{other:?}"),
    }
}

#[test]
fn errors_report_response_counts() {
    // The coordinator reads the data locally if it is a replica.
    let cases: [&[(&[_], _, _, _)]; 3] = [
        &[
            (&[Healthy, HangReads, HangReads], 0, Quorum, "timeout 1/2 data"),
            (&[Healthy, HangReads, HangReads], 0, All, "timeout 1/3 data"),
            (&[Healthy, FailReads, FailReads], 0, Quorum, "failure 1/2 data of 2"),
            (&[Healthy, FailReads, HangReads], 0, All, "failure 1/3 data of 1"),
        ],
        &[
            (&[Hang(ReadKind::Page); 2], 2, All, "timeout 1/2 no data"),
            (&[Hang(ReadKind::Digest); 2], 2, All, "timeout 1/2 data"),
            (&[FailReads, HangReads], 2, All, "failure 0/2 no data of 1"),
            (&[Healthy, DropWrites], 0, All, "timeout 1/2 data"),
        ],
        &[(&[FailReads], 1, One, "failure 0/1 no data of 1")],
    ];
    for (replicas, cases) in [3, 2, 1].into_iter().zip(cases) {
        let cluster = ReadCluster::new(8, replicas, replicas);
        write_sentinel_row(&cluster, &[0], 0);
        for (behaviors, coordinator, consistency, expected) in cases {
            cluster.run_for(REPLICA_SCORE_TTL);
            for (replica, behavior) in cluster.replicas.iter().zip(*behaviors) {
                replica.behavior.set(*behavior);
            }
            let (result, elapsed) =
                cluster.timed(|| cluster.read(*coordinator, &cluster.full_scan(), *consistency));
            assert_eq!(describe(&result.unwrap_err().kind), *expected, "{behaviors:?}");
            if expected.starts_with("timeout") {
                assert!(elapsed >= READ_TIMEOUT, "{behaviors:?}: {elapsed:?}")
            } else {
                assert!(elapsed < READ_TIMEOUT / 4, "{behaviors:?}: {elapsed:?}")
            }
        }
    }
}

/// A rejected read repair is retried on the uncontacted replica, which keeps later quorum reads
/// monotonic.
fn read_repair_uses_spare_when_replica_disk_is_full(seeds: Range<u64>) {
    for seed in seeds {
        let cluster = ReadCluster::new(seed, 3, 3);
        for _ in 0..60 {
            // Node 2 has no write that the others lack.
            cluster.write([&[0][..], &[1], &[0, 1], &[0, 1, 2]][cluster.random_index(4)]);
        }
        write_sentinel_row(&cluster, &[0], 0);
        cluster.deprioritize_replicas(0, &[2]);
        cluster.set_behavior(&[1], RejectWrites);
        let query = cluster.full_scan();
        cluster.assert_reads_all_writes(0, &query, Quorum);
        assert_eq!(cluster.take_contacted(), [1], "seed {seed}");
        assert!(cluster.read_repairs(0) > 0, "seed {seed}");
        // Every quorum now has the data: those with node 0, and the one without it.
        cluster.assert_reads_all_writes(0, &query, NodeLocal);
        cluster.set_behavior(&[0], FailReads);
        cluster.assert_reads_all_writes(2, &query, Quorum);

        // Without a spare, the read fails rather than return data that a later read could miss.
        write_sentinel_row(&cluster, &[0], 1);
        cluster.set_behavior(&[1], RejectWrites);
        let error = cluster.read(0, &query, All).unwrap_err();
        assert!(matches!(error.kind, ErrorKind::ReadTimeout { .. }), "seed {seed}: {error:?}");
    }
}
seeded_tests!(read_repair_uses_spare_when_replica_disk_is_full, 1..4);

/// Each rejecting replica needs its own spare, or the result would be on too few replicas.
fn read_repair_uses_distinct_spares_for_two_full_disks(seeds: Range<u64>) {
    for seed in seeds {
        let cluster = ReadCluster::new(seed, 5, 5);
        // A speculative read would contact a spare.
        cluster.ddl("ALTER TABLE k.t WITH speculative_retry = 'NEVER'");
        (0..20).for_each(|_| cluster.write(&[0]));
        write_sentinel_row(&cluster, &[0], 0);
        cluster.deprioritize_replicas(0, &[3, 4]);
        cluster.set_behavior(&[1, 2], RejectWrites);
        let query = cluster.full_scan();
        cluster.assert_reads_all_writes(0, &query, Quorum);
        assert_eq!(cluster.take_contacted(), [1, 2], "seed {seed}");
        for spare in [3, 4] {
            cluster.assert_reads_all_writes(spare, &query, NodeLocal);
        }
    }
}
seeded_tests!(read_repair_uses_distinct_spares_for_two_full_disks, 1..2);

#[test]
fn read_repair_of_a_scan_avoids_a_replica_that_cannot_write() {
    let cluster = ReadCluster::new(9, 5, 3);
    for (row, behavior) in [DropWrites, RejectWrites].into_iter().enumerate() {
        for key in 0..20 {
            let cql = format!("INSERT INTO TABLE (p, a, b) VALUES ({key}, {row}, 0)");
            cluster.write_statement(&[0, 2, 3, 4], &cql);
        }
        // Unlike node 0, this coordinator has not seen node 1 miss a write.
        let coordinator = 2 + row;
        cluster.set_behavior(&[1], behavior);
        cluster.assert_reads_all_writes(coordinator, &cluster.full_scan(), Quorum);
        assert!(cluster.read_repairs(coordinator) > 0);
    }
}

/// With `ALWAYS`, the first replica takes the only spare, whichever one turns out to need it.
#[test]
fn speculation_on_a_healthy_replica_does_not_use_up_the_spare() {
    let cluster = ReadCluster::new(10, 3, 3);
    cluster.ddl("ALTER TABLE k.t WITH speculative_retry = 'ALWAYS'");
    for round in 0..60 {
        cluster.write_to_majority();
        cluster.set_behavior(&[round % 3], Flaky);
        cluster.assert_reads_all_writes(cluster.reference_node, &cluster.full_scan(), Quorum);
    }
}
