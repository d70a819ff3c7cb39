//! A single copy with a replication factor of 3 grows into a cluster under quorum requests.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_admin::AbortOperation;
use helenus_platform::random::Random;
use helenus_sim::SimCluster;

use super::flush;
use crate::seeded_tests;

/// Enough that a join streams for several seconds.
const INITIAL_ROWS: u32 = 100;
/// The rounds of requests that must succeed in each stage.
const ROUNDS_MIN: usize = 5;
const ROUND_INTERVAL: Duration = Duration::from_millis(80);
const REPLICATIONS: [&str; 2] = [
    "{'class': 'SimpleStrategy', 'replication_factor': 3}",
    "{'class': 'NetworkTopologyStrategy', 'datacenter1': 3}",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scenario {
    OneJoin,
    TwoJoins,
    AbortedJoin,
    JoiningNodeCrashes,
    FirstNodeCrashes,
}

const SCENARIOS: [Scenario; 5] = [
    Scenario::OneJoin,
    Scenario::TwoJoins,
    Scenario::AbortedJoin,
    Scenario::JoiningNodeCrashes,
    Scenario::FirstNodeCrashes,
];

/// One client, which sends each request to a random node and checks the result against its model.
struct Workload<'a> {
    cluster: &'a SimCluster,
    next_key: u32,
    acknowledged_keys: Vec<u32>,
    /// The last value that the register is known to have had.
    register: u32,
    /// Whether an update of the register to the next value has failed, and may still take effect.
    may_have_advanced: bool,
}

impl<'a> Workload<'a> {
    fn new(cluster: &'a SimCluster, replication: &str) -> Self {
        cluster.ddl(&format!("CREATE KEYSPACE k WITH replication = {replication}"));
        cluster.ddl(
            "CREATE TABLE k.t (a int PRIMARY KEY, b text) WITH compression = {'enabled': false}",
        );
        cluster.ddl("CREATE TABLE k.register (a int PRIMARY KEY, v int)");
        let register = "INSERT INTO k.register (a, v) VALUES (0, 0) IF NOT EXISTS";
        cluster.execute(0, register, Consistency::Quorum).unwrap();
        for key in 0..INITIAL_ROWS {
            let cql = format!("INSERT INTO k.t (a, b) VALUES ({key}, '{key:0>200}')");
            cluster.execute(0, &cql, Consistency::Quorum).unwrap();
        }
        flush(cluster, 0);
        Workload {
            cluster,
            next_key: INITIAL_ROWS,
            acknowledged_keys: (0..INITIAL_ROWS).collect(),
            register: 0,
            may_have_advanced: false,
        }
    }

    fn choose<T: Copy>(&self, choices: &[T]) -> T {
        choices[self.cluster.random.below(choices.len() as u64) as usize]
    }

    fn coordinator(&self) -> usize {
        let serving = self.cluster.nodes().filter(|node| self.cluster.is_serving(*node));
        self.choose(&serving.collect::<Vec<_>>())
    }

    fn level(&self) -> Consistency {
        self.choose(&[Consistency::Quorum, Consistency::LocalQuorum])
    }

    fn insert(&mut self) -> bool {
        let key = self.next_key;
        self.next_key += 1;
        let cql = format!("INSERT INTO k.t (a) VALUES ({key})");
        let is_acknowledged = self.cluster.execute(self.coordinator(), &cql, self.level()).is_ok();
        if is_acknowledged {
            self.acknowledged_keys.push(key);
        }
        is_acknowledged
    }

    fn read_last_insert(&self) -> bool {
        let key = self.acknowledged_keys.last().unwrap();
        let cql = format!("SELECT a FROM k.t WHERE a = {key}");
        let Ok(rows) = self.cluster.execute(self.coordinator(), &cql, self.level()) else {
            return false;
        };
        assert_eq!(rows.len(), 1, "the acknowledged row {key} is missing");
        true
    }

    fn advance_register(&mut self) -> bool {
        let current = self.register;
        let next = current + 1;
        let cql = format!("UPDATE k.register SET v = {next} WHERE a = 0 IF v = {current}");
        let Ok(rows) = self.cluster.execute(self.coordinator(), &cql, self.level()) else {
            self.may_have_advanced = true;
            return false;
        };
        let row = rows.iter().next().unwrap();
        let is_applied = row[0] == Some(&[1][..]);
        if !is_applied {
            let actual = decode_int(row[1]);
            assert!(
                self.may_have_advanced && actual == next,
                "the register is {actual} instead of {current}"
            );
        }
        self.register = next;
        self.may_have_advanced = false;
        true
    }

    /// Sends one request of each kind, and returns whether all succeeded.
    fn run_round(&mut self) -> bool {
        let results = [self.insert(), self.read_last_insert(), self.advance_register()];
        self.cluster.run_for(ROUND_INTERVAL);
        results == [true; 3]
    }

    /// Runs rounds until `condition` holds.
    #[track_caller]
    fn run_until(&mut self, description: &str, condition: impl Fn() -> bool) {
        let cluster = self.cluster;
        cluster.run_until(description, || {
            self.run_round();
            condition()
        });
    }

    /// Runs rounds until enough have succeeded, which must happen while the ring has `ring_size`
    /// members.
    #[track_caller]
    fn assert_progress(&mut self, stage: &str, ring_size: usize) {
        let cluster = self.cluster;
        let mut successes = 0;
        cluster.run_until(&format!("requests succeed {stage}"), || {
            successes += usize::from(self.run_round());
            successes >= ROUNDS_MIN
        });
        let state = cluster.node(0).metadata().state();
        assert_eq!(state.ring.members().len(), ring_size, "too few requests succeeded {stage}");
    }

    /// Starts `nodes`, and checks that requests succeed while they stream.
    #[track_caller]
    fn start_joins(&mut self, nodes: &[usize]) {
        let cluster = self.cluster;
        for node in nodes {
            cluster.start(*node);
        }
        self.run_until("a node streams", || {
            cluster.node(0).metadata().state().pending_ring.members().len() > 1
        });
        self.assert_progress("during the join", 1);
        // No node would own the rows that this keyspace accepts until the join completes.
        let unowned = "CREATE KEYSPACE unowned \
                       WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 0}";
        let error = cluster.execute(0, unowned, Consistency::One).map(drop).unwrap_err();
        assert!(error.message.contains("could not serve a quorum"), "{}", error.message);
    }

    /// Checks that `nodes` hold every acknowledged row without the first node.
    #[track_caller]
    fn assert_rows_outlive_first_node(&self, nodes: &[usize]) {
        self.cluster.crash(0);
        // One node of two has every quorum write. Two of three have them together.
        let level = if nodes.len() == 1 { Consistency::One } else { Consistency::Quorum };
        let mut stored = BTreeSet::new();
        self.cluster.run_until("a scan succeeds without the first node", || {
            let Ok(rows) = self.cluster.execute(nodes[0], "SELECT a FROM k.t", level) else {
                return false;
            };
            stored.extend(rows.iter().map(|row| decode_int(row[0])));
            true
        });
        for key in &self.acknowledged_keys {
            assert!(stored.contains(key), "the acknowledged row {key} is lost");
        }
    }
}

fn decode_int(cell: Option<&[u8]>) -> u32 {
    u32::from_be_bytes(cell.unwrap().try_into().unwrap())
}

fn check_growth(seed: u64, scenario: Scenario) {
    let cluster = SimCluster::new(seed, 3).configure(|node, config| {
        config.create_single_copy = node == 0;
        config.starts_small = node == 0;
        config.cluster.seeds.truncate(1);
        config.cluster.tokens.num_tokens = 3;
        config.cluster.stream.throughput = 4 << 10;
        config.cluster.range_movement.pending_replica_timeout = Duration::from_secs(1);
        // Scheduled repair would hide data that a join failed to stream.
        config.repair.enabled = false;
    });
    cluster.start(0);
    cluster.await_serving([0]);
    let mut workload = Workload::new(&cluster, REPLICATIONS[(seed % 2) as usize]);
    workload.assert_progress("before the join", 1);

    let mut peers = if scenario == Scenario::TwoJoins { vec![1, 2] } else { vec![1] };
    workload.start_joins(&peers);
    match scenario {
        Scenario::OneJoin | Scenario::TwoJoins => {}
        Scenario::AbortedJoin => {
            let id = cluster.node(0).metadata().state().operations.active().next().unwrap().id.0;
            cluster.admin(0, AbortOperation { id }).unwrap();
            cluster.destroy(1);
            workload.assert_progress("after the abort", 1);
            cluster.restart(0);
            workload.assert_progress("after the abort and a restart", 1);
            peers = vec![2];
            workload.start_joins(&peers);
        }
        Scenario::JoiningNodeCrashes => {
            cluster.crash(1);
            workload.assert_progress("while the joining node is down", 1);
            cluster.start(1);
        }
        Scenario::FirstNodeCrashes => cluster.restart(0),
    }

    workload.run_until("the joins have completed", || {
        let state = cluster.node(0).metadata().state();
        state.ring.members().len() == 1 + peers.len()
            && state.operations.active().next().is_none()
            && peers.iter().all(|node| cluster.is_serving(*node))
    });
    assert!(!cluster.node(0).metadata().state().is_single_copy());
    workload.assert_progress("after the join", 1 + peers.len());
    workload.assert_rows_outlive_first_node(&peers);
}

fn single_copy_keeps_its_quorums_while_it_grows(seeds: Range<u64>) {
    for seed in seeds {
        let scenario = SCENARIOS[seed as usize % SCENARIOS.len()];
        println!("seed {seed}: {scenario:?}");
        check_growth(seed, scenario);
    }
}
seeded_tests!(single_copy_keeps_its_quorums_while_it_grows, 1..SCENARIOS.len() as u64);
