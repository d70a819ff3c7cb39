//! Replicas that hang, fail or drop writes during a read.

use std::sync::Arc;
use std::time::Duration;

use helenus_coordinator::read::{ReadError, Speculation};
use helenus_platform::random::Random;
use helenus_storage::model::PartitionBound;
use helenus_storage::{Partitions, ReadCommand};

use crate::fixture::{Fixture, ReplicaBehavior};
use crate::ops::WIDE;
use crate::quorum::{ReadSpec, TestCluster, env_or};

const KEYS: u64 = 5;

fn full_scan(cluster: &TestCluster) -> ReadCommand {
    let all = Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
    ReadCommand::new(WIDE, all, cluster.fixture.seconds())
}

/// Returns three nodes that each miss some writes, with every write on at least two.
async fn divergent_cluster(fixture: &Arc<Fixture>, seed: u64) -> TestCluster {
    let mut cluster = TestCluster::new(fixture, seed, 3).await;
    for _ in 0..60 {
        let skipped = cluster.random.below(4);
        cluster.write(KEYS, 7 & !(1 << skipped)).await;
    }
    cluster
}

/// Quorum reads are unaffected while one replica at a time misbehaves.
#[test]
fn quorum_read_tolerates_one_faulty_replica() {
    let (mut total_speculations, mut total_retries) = (0, 0);
    let first = env_or("HELENUS_READS_SEED", 0);
    for seed in first..first + env_or("HELENUS_READS_RUNS", 20) {
        let fixture = Fixture::new(seed);
        let shared = fixture.clone();
        let (speculations, retries) = fixture.run(async move {
            let mut cluster = divergent_cluster(&shared, seed).await;
            for _ in 0..40 {
                if cluster.random.next_bool(0.5) {
                    let skipped = cluster.random.below(4);
                    cluster.write(KEYS, 7 & !(1 << skipped)).await;
                }
                if cluster.random.next_bool(0.1) {
                    cluster.flush_or_compact();
                }
                let op = cluster.read_op(KEYS);
                let (command, expected) = (cluster.command(&op), cluster.expected(&op));
                let order = cluster.random_order();
                let spec = cluster.random_spec(&order, 2);
                let spec = ReadSpec { timeout: Duration::from_secs(60), ..spec };
                // The coordinator's local read does not use the network.
                let others = order.iter().filter(|node| **node != spec.coordinator);
                let others: Vec<usize> = others.copied().collect();
                let faulty = others[cluster.random.below(2) as usize];
                let change_behavior = || {
                    let behavior = match cluster.random.below(4) {
                        0 => ReplicaBehavior::HangReads,
                        1 => ReplicaBehavior::FailReads,
                        _ => ReplicaBehavior::Healthy,
                    };
                    cluster.nodes[faulty].handler.set_behavior(behavior);
                };
                let actual = cluster.read(&command, &spec, change_behavior).await;
                let actual =
                    actual.unwrap_or_else(|error| panic!("seed {seed}: {error:?} {spec:?}"));
                assert_eq!(actual, expected, "seed {seed}: {spec:?} {command:#?}");
                cluster.nodes[faulty].handler.set_behavior(ReplicaBehavior::Healthy);
            }
            let sum = |metric: fn(&crate::fixture::TestNode) -> u64| {
                cluster.nodes.iter().map(metric).sum::<u64>()
            };
            (
                sum(|node| node.services.metrics.speculative_retries.get()),
                sum(|node| node.services.metrics.retries.get()),
            )
        });
        total_speculations += speculations;
        total_retries += retries;
    }
    assert!(
        total_speculations > 50 && total_retries > 50,
        "{total_speculations} speculative retries, {total_retries} retries after failures"
    );
}

#[test]
fn hung_replica_costs_one_speculation_delay() {
    let fixture = Fixture::new(7);
    let shared = fixture.clone();
    fixture.run(async move {
        let fixture = shared;
        let cluster = divergent_cluster(&fixture, 7).await;
        let command = full_scan(&cluster);
        // Repair all replicas and open the connections.
        cluster.read(&command, &ReadSpec::new(0, &[0, 1, 2], 3), || {}).await.unwrap();
        let spec = ReadSpec::new(0, &[1, 2, 0], 2);
        let started = fixture.now();
        let expected = cluster.read(&command, &spec, || {}).await.unwrap();
        let healthy = fixture.now() - started;

        cluster.nodes[1].handler.set_behavior(ReplicaBehavior::HangReads);
        let started = fixture.now();
        let actual = cluster.read(&command, &spec, || {}).await.unwrap();
        let silent = fixture.now() - started;
        assert_eq!(actual, expected);
        let delay = Duration::from_millis(20);
        assert!(silent >= delay && silent < healthy + delay * 2, "{silent:?}, {healthy:?} before");

        // The hung replica now ranks last.
        let rank = |node| {
            let host_id = crate::fixture::contact(node, 0).host_id;
            cluster.nodes[0].services.latencies.rank(&host_id, fixture.now())
        };
        assert!(rank(2) < rank(1));

        let no_speculation = ReadSpec { speculation: Speculation::Never, ..spec };
        let result = cluster.read(&command, &no_speculation, || {}).await;
        assert!(matches!(result, Err(ReadError::Timeout { received: 1, block_for: 2, .. })));
    });
}

#[test]
fn errors_report_response_counts() {
    let fixture = Fixture::new(8);
    let shared = fixture.clone();
    fixture.run(async move {
        let fixture = shared;
        let cluster = divergent_cluster(&fixture, 8).await;
        let command = full_scan(&cluster);
        let behaviors = |behaviors: [ReplicaBehavior; 3]| {
            for (node, behavior) in cluster.nodes.iter().zip(behaviors) {
                node.handler.set_behavior(behavior);
            }
        };
        use ReplicaBehavior::{DropWrites, FailReads, HangReads, Healthy};
        // The first contact gets the data request, unless the coordinator (node 0) is a contact.
        for (state, contacts, block_for, expected) in [
            ([Healthy, HangReads, HangReads], &[0, 1, 2][..], 2, "timeout 1/2 data"),
            ([Healthy, HangReads, HangReads], &[0, 1, 2], 3, "timeout 1/3 data"),
            ([Healthy, Healthy, HangReads], &[2, 1], 2, "timeout 1/2 no data"),
            ([Healthy, Healthy, HangReads], &[1, 2], 2, "timeout 1/2 data"),
            ([Healthy, FailReads, FailReads], &[0, 1, 2], 2, "failure 1/2 data of 2"),
            ([Healthy, FailReads, HangReads], &[1, 2], 2, "failure 0/2 no data of 1"),
            ([Healthy, FailReads, HangReads], &[0, 1, 2], 3, "failure 1/3 data of 1"),
            ([Healthy, FailReads, Healthy], &[1], 1, "failure 0/1 no data of 1"),
            ([Healthy, DropWrites, Healthy], &[0, 1], 2, "timeout 1/2 data"),
        ] {
            behaviors(state);
            let spec = ReadSpec::new(0, contacts, block_for);
            let started = fixture.now();
            let data = |is_present| if is_present { "data" } else { "no data" };
            let seen = match cluster.read(&command, &spec, || {}).await {
                Err(ReadError::Timeout { received, block_for, data_present }) => {
                    assert!(fixture.now() - started >= spec.timeout, "{state:?}");
                    format!("timeout {received}/{block_for} {}", data(data_present))
                }
                Err(ReadError::Failure { received, block_for, data_present, failures }) => {
                    assert!(fixture.now() - started < spec.timeout / 4, "{state:?}");
                    let count = failures.len();
                    format!("failure {received}/{block_for} {} of {count}", data(data_present))
                }
                other => panic!("{state:?}: {other:?}"),
            };
            assert_eq!(seen, expected, "{state:?} {contacts:?}");
        }
    });
}

/// A rejected read repair goes to the spare, which keeps later quorum reads monotonic.
#[test]
fn read_repair_uses_spare_when_replica_disk_is_full() {
    let mut repaired = 0;
    for seed in 0..20 {
        let fixture = Fixture::new(seed);
        let shared = fixture.clone();
        repaired += fixture.run(async move {
            let mut cluster = TestCluster::new(&shared, seed, 3).await;
            for _ in 0..60 {
                // Node 2 has no write that the others lack.
                let node_mask = [1, 2, 3, 7][cluster.random.below(4) as usize];
                cluster.write(KEYS, node_mask).await;
            }
            let command = full_scan(&cluster);
            let expected = cluster.reconciled(&command, &[0, 1, 2]);
            cluster.nodes[1].handler.set_behavior(ReplicaBehavior::RejectWrites);
            // Responses wait for the commit log.
            let spec =
                ReadSpec { timeout: Duration::from_secs(10), ..ReadSpec::new(0, &[0, 1, 2], 2) };
            let actual = cluster.read(&command, &spec, || {}).await.unwrap();
            assert_eq!(actual, expected, "seed {seed}");
            for pair in [[0, 1], [0, 2], [1, 2]] {
                assert_eq!(cluster.reconciled(&command, &pair), expected, "seed {seed}: {pair:?}");
            }
            // Without a spare, the read fails rather than return data that a later read could miss.
            cluster.write(KEYS, 1).await;
            let missing = cluster.reconciled(&command, &[0]) != cluster.reconciled(&command, &[1]);
            let actual = cluster.read(&command, &ReadSpec::new(0, &[0, 1], 2), || {}).await;
            assert!(!missing || matches!(actual, Err(ReadError::Timeout { .. })), "seed {seed}");
            cluster.nodes[0].services.metrics.read_repairs.get()
        });
    }
    assert!(repaired > 20, "too few read repairs to be meaningful: {repaired}");
}

/// Each rejecting replica needs its own spare, or the result would be on too few replicas.
#[test]
fn read_repair_uses_distinct_spares_for_two_full_disks() {
    for seed in 0..10 {
        let fixture = Fixture::new(seed);
        let shared = fixture.clone();
        fixture.run(async move {
            let mut cluster = TestCluster::new(&shared, seed, 5).await;
            for _ in 0..20 {
                cluster.write(KEYS, 1).await;
            }
            let command = full_scan(&cluster);
            let expected = cluster.reconciled(&command, &[0]);
            for full in [1, 2] {
                cluster.nodes[full].handler.set_behavior(ReplicaBehavior::RejectWrites);
            }
            let spec = ReadSpec {
                timeout: Duration::from_secs(10),
                ..ReadSpec::new(0, &[0, 1, 2, 3, 4], 3)
            };
            let actual = cluster.read(&command, &spec, || {}).await.unwrap();
            assert_eq!(actual, expected, "seed {seed}");
            assert_eq!(cluster.reconciled(&command, &[1, 2, 3]), expected, "seed {seed}");
            assert_eq!(cluster.reconciled(&command, &[1, 2, 4]), expected, "seed {seed}");
        });
    }
}
