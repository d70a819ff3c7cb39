//! Replicas that are silent, fail or forget, while a read is under way.

use std::sync::Arc;
use std::time::Duration;

use helenus_coordinator::read::{ReadError, Speculation};
use helenus_platform::random::Random;
use helenus_storage::model::PartitionBound;
use helenus_storage::{Partitions, ReadCommand};

use crate::lab::{Lab, Mood};
use crate::ops::WIDE;
use crate::quorum::{Ask, Cluster, setting};

const KEYS: u64 = 5;

fn all(cluster: &Cluster) -> ReadCommand {
    let all = Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
    ReadCommand::new(WIDE, all, cluster.lab.seconds())
}

/// Nodes of which each lacks something, but every write is on two of three.
async fn filled(lab: &Arc<Lab>, seed: u64) -> Cluster {
    let mut cluster = Cluster::new(lab, seed, 3).await;
    for _ in 0..60 {
        let lacks = cluster.random.below(4);
        cluster.write(KEYS, 7 & !(1 << lacks)).await;
    }
    cluster
}

/// One node is in a bad mood at a time, and not for long; a read at a quorum notices nothing.
#[test]
fn any_single_replica_may_fail_at_any_time() {
    let (mut late, mut failed) = (0, 0);
    let first = setting("HELENUS_READS_SEED", 0);
    for seed in first..first + setting("HELENUS_READS_RUNS", 20) {
        let lab = Lab::new(seed);
        let shared = lab.clone();
        let (speculations, retries) = lab.run(async move {
            let mut cluster = filled(&shared, seed).await;
            for _ in 0..40 {
                if cluster.random.chance(0.5) {
                    let lacks = cluster.random.below(4);
                    cluster.write(KEYS, 7 & !(1 << lacks)).await;
                }
                if cluster.random.chance(0.1) {
                    cluster.shuffle_files();
                }
                let op = cluster.read_op(KEYS);
                let (command, expected) = (cluster.command(&op), cluster.expected(&op));
                let order = cluster.order();
                let ask = cluster.random_ask(&order, 2);
                let ask = Ask { timeout: Duration::from_secs(60), ..ask };
                // Its own answer does not come over the network.
                let others = order.iter().filter(|node| **node != ask.coordinator);
                let others: Vec<usize> = others.copied().collect();
                let bad = others[cluster.random.below(2) as usize];
                let change = || {
                    let mood = match cluster.random.below(4) {
                        0 => Mood::Silent,
                        1 => Mood::Failing,
                        _ => Mood::Well,
                    };
                    cluster.nodes[bad].serving.set_mood(mood);
                };
                let found = cluster.read(&command, &ask, change).await;
                let found = found.unwrap_or_else(|error| panic!("seed {seed}: {error:?} {ask:?}"));
                assert_eq!(found, expected, "seed {seed}: {ask:?} {command:#?}");
                cluster.nodes[bad].serving.set_mood(Mood::Well);
            }
            let sum = |of: fn(&crate::lab::Node) -> u64| cluster.nodes.iter().map(of).sum::<u64>();
            (
                sum(|node| node.world.metrics.speculations.get()),
                sum(|node| node.world.metrics.retries.get()),
            )
        });
        late += speculations;
        failed += retries;
    }
    assert!(late > 50 && failed > 50, "{late} spares for late ones, {failed} for failed ones");
}

#[test]
fn a_silent_replica_costs_one_delay_and_then_nothing() {
    let lab = Lab::new(7);
    let shared = lab.clone();
    lab.run(async move {
        let lab = shared;
        let cluster = filled(&lab, 7).await;
        let command = all(&cluster);
        // Everybody has everything, and connections are open.
        cluster.read(&command, &Ask::new(0, &[0, 1, 2], 3), || {}).await.unwrap();
        let ask = Ask::new(0, &[1, 2, 0], 2);
        let began = lab.now();
        let expected = cluster.read(&command, &ask, || {}).await.unwrap();
        let well = lab.now() - began;

        cluster.nodes[1].serving.set_mood(Mood::Silent);
        let began = lab.now();
        let found = cluster.read(&command, &ask, || {}).await.unwrap();
        let silent = lab.now() - began;
        assert_eq!(found, expected);
        let delay = Duration::from_millis(20);
        assert!(silent >= delay && silent < well + delay * 2, "{silent:?}, {well:?} before");

        // By what is known by now, the silent one is the spare.
        let standing = |node| {
            let host_id = crate::lab::contact(node, 0).host_id;
            cluster.nodes[0].world.latencies.standing(&host_id, lab.now())
        };
        assert!(standing(2) < standing(1));

        let patient = Ask { speculation: Speculation::Never, ..ask };
        let late = cluster.read(&command, &patient, || {}).await;
        assert!(matches!(late, Err(ReadError::Timeout { received: 1, block_for: 2, .. })));
    });
}

#[test]
fn errors_have_the_numbers_of_what_happened() {
    let lab = Lab::new(8);
    let shared = lab.clone();
    lab.run(async move {
        let lab = shared;
        let cluster = filled(&lab, 8).await;
        let command = all(&cluster);
        let moods = |moods: [Mood; 3]| {
            for (node, mood) in cluster.nodes.iter().zip(moods) {
                node.serving.set_mood(mood);
            }
        };
        use Mood::{Failing, Forgetful, Silent, Well};
        // Who is asked for the page is asked first; node 0 asks itself for it.
        for (state, contacts, block_for, expected) in [
            ([Well, Silent, Silent], &[0, 1, 2][..], 2, "timeout 1/2 data"),
            ([Well, Silent, Silent], &[0, 1, 2], 3, "timeout 1/3 data"),
            ([Well, Well, Silent], &[2, 1], 2, "timeout 1/2 no data"),
            ([Well, Well, Silent], &[1, 2], 2, "timeout 1/2 data"),
            ([Well, Failing, Failing], &[0, 1, 2], 2, "failure 1/2 data of 2"),
            ([Well, Failing, Silent], &[1, 2], 2, "failure 0/2 no data of 1"),
            ([Well, Failing, Silent], &[0, 1, 2], 3, "failure 1/3 data of 1"),
            ([Well, Failing, Well], &[1], 1, "failure 0/1 no data of 1"),
            ([Well, Forgetful, Well], &[0, 1], 2, "timeout 1/2 data"),
        ] {
            moods(state);
            let ask = Ask::new(0, contacts, block_for);
            let began = lab.now();
            let data = |is_there| if is_there { "data" } else { "no data" };
            let seen = match cluster.read(&command, &ask, || {}).await {
                Err(ReadError::Timeout { received, block_for, data_present }) => {
                    assert!(lab.now() - began >= ask.timeout, "{state:?}");
                    format!("timeout {received}/{block_for} {}", data(data_present))
                }
                Err(ReadError::Failure { received, block_for, data_present, failures }) => {
                    assert!(lab.now() - began < ask.timeout / 4, "{state:?}");
                    let count = failures.len();
                    format!("failure {received}/{block_for} {} of {count}", data(data_present))
                }
                other => panic!("{state:?}: {other:?}"),
            };
            assert_eq!(seen, expected, "{state:?} {contacts:?}");
        }
    });
}

/// What a replica lacks and does not take goes to the one that was not asked: whoever is asked later
/// tells the same.
#[test]
fn a_replica_with_a_full_disk_fails_no_read_and_hides_nothing_that_was_told() {
    let mut repaired = 0;
    for seed in 0..20 {
        let lab = Lab::new(seed);
        let shared = lab.clone();
        repaired += lab.run(async move {
            let mut cluster = Cluster::new(&shared, seed, 3).await;
            for _ in 0..60 {
                // The last node knows nothing that the others do not.
                let told = [1, 2, 3, 7][cluster.random.below(4) as usize];
                cluster.write(KEYS, told).await;
            }
            let command = all(&cluster);
            let expected = cluster.together(&command, &[0, 1, 2]);
            cluster.nodes[1].serving.set_mood(Mood::Full);
            // Answers wait for the log.
            let ask = Ask { timeout: Duration::from_secs(10), ..Ask::new(0, &[0, 1, 2], 2) };
            let found = cluster.read(&command, &ask, || {}).await.unwrap();
            assert_eq!(found, expected, "seed {seed}");
            for pair in [[0, 1], [0, 2], [1, 2]] {
                assert_eq!(cluster.together(&command, &pair), expected, "seed {seed}: {pair:?}");
            }
            // With nobody else to have it, nothing is told that could be untold.
            cluster.write(KEYS, 1).await;
            let missing = cluster.together(&command, &[0]) != cluster.together(&command, &[1]);
            let found = cluster.read(&command, &Ask::new(0, &[0, 1], 2), || {}).await;
            assert!(!missing || matches!(found, Err(ReadError::Timeout { .. })), "seed {seed}");
            cluster.nodes[0].world.metrics.repairs.get()
        });
    }
    assert!(repaired > 20, "the test proves less than it says: {repaired} repairs");
}

/// Each of two replicas that refuse has a stand-in of its own: else what was told would be on too few.
#[test]
fn of_five_replicas_two_with_a_full_disk_hide_nothing_that_was_told() {
    for seed in 0..10 {
        let lab = Lab::new(seed);
        let shared = lab.clone();
        lab.run(async move {
            let mut cluster = Cluster::new(&shared, seed, 5).await;
            for _ in 0..20 {
                cluster.write(KEYS, 1).await;
            }
            let command = all(&cluster);
            let expected = cluster.together(&command, &[0]);
            for full in [1, 2] {
                cluster.nodes[full].serving.set_mood(Mood::Full);
            }
            let ask = Ask { timeout: Duration::from_secs(10), ..Ask::new(0, &[0, 1, 2, 3, 4], 3) };
            let found = cluster.read(&command, &ask, || {}).await.unwrap();
            assert_eq!(found, expected, "seed {seed}");
            assert_eq!(cluster.together(&command, &[1, 2, 3]), expected, "seed {seed}");
            assert_eq!(cluster.together(&command, &[1, 2, 4]), expected, "seed {seed}");
        });
    }
}
