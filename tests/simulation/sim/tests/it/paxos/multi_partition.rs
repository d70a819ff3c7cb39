//! Recovery of transactions across partitions whose coordinator did not finish them.

use std::time::Duration;

use cql_lite::wire::{Consistency, QueryOptions};
use futures_util::future::join_all;
use helenus_admin::Repair;
use helenus_consensus::message::Request;
use helenus_coordinator::config::Timeouts;
use helenus_internode::Verb;
use helenus_internode::fault_injection::{Interceptor, VerbFault};
use helenus_node::config::Config;
use helenus_platform::clock::Clock;
use helenus_platform::runtime::Runtime;
use helenus_sim::Client;
use helenus_storage::model::TableId;

use super::Message::{Commit, PaxosRepair};
use super::Script;
use crate::node::{compact, flush};

const TABLES: [&str; 2] = ["sim.t", "second.t"];
/// The write timeout is 200 times as long.
const ROUND_TRIP: Duration = Duration::from_millis(10);

/// Starts three nodes with [`TABLES`]. A read at ONE shows what its coordinator has applied.
pub(super) fn start(configure: impl Fn(&mut Config)) -> Script {
    let script = Script::start(3, 3, configure);
    script.cluster.create_keyspace("second", 3);
    for table in TABLES {
        script.cluster.ddl(&format!(
            "CREATE TABLE {table} (k int PRIMARY KEY, v int, w int) WITH gc_grace_seconds = 0 \
             AND speculative_retry = 'NEVER' AND transactional_mode = 'mixed_reads'"
        ));
    }
    script
}

impl Script {
    #[track_caller]
    pub(super) fn has_row(&self, node: usize, table: &str, consistency: Consistency) -> bool {
        self.cluster.count_rows(node, &format!("SELECT v FROM {table} WHERE k = 0"), consistency)
            > 0
    }

    pub(super) fn table_id(&self, name: &str) -> TableId {
        let (keyspace, table) = name.split_once('.').unwrap();
        self.cluster.node(0).metadata().schema().table(keyspace, table).unwrap().id
    }

    /// Leaves a transaction decided, with its secondary applied only on node 0 and its primary
    /// nowhere. Returns the tables of the primary and the secondary.
    pub(super) fn leave_decision_unfinished(&self) -> [&'static str; 2] {
        self.drop_messages(&[(Commit, &[1, 2]), (PaxosRepair, &[0, 1, 2])]);
        let transaction = "BEGIN TRANSACTION INSERT INTO sim.t (k, v) VALUES (0, 1); \
            INSERT INTO second.t (k, v) VALUES (0, 1); COMMIT TRANSACTION";
        // Any response is acceptable here. The random scenario checks that it is truthful.
        drop(self.cluster.execute(0, transaction, Consistency::Quorum));
        match TABLES.map(|table| self.has_row(0, table, Consistency::One)) {
            [false, true] => TABLES,
            [true, false] => [TABLES[1], TABLES[0]],
            applied => panic!("expected only the secondary to be applied: {applied:?}"),
        }
    }

    pub(super) fn tombstones(&self, table: &str) -> u64 {
        let id = self.table_id(table);
        let count = |node| {
            self.cluster.node(node).engine().statistics().table_stats(id).unwrap().tombstones
        };
        self.cluster.nodes().map(count).sum()
    }
}

/// Returns a transaction that reads one partition and writes three others.
fn write_three(key: u32) -> String {
    format!(
        "BEGIN TRANSACTION LET a = (SELECT * FROM second.t WHERE k = -{key}); IF a IS NULL THEN \
         UPDATE sim.t SET v = 1 WHERE k = {key}; UPDATE sim.t SET v = 1 WHERE k = -{key}; \
         UPDATE second.t SET v = 1 WHERE k = {key}; END IF COMMIT TRANSACTION"
    )
}

/// Returns whether [`write_three`] has taken effect. Panics if it has in part.
async fn is_written(client: &mut Client, key: u32) -> bool {
    let cql = format!(
        "BEGIN TRANSACTION LET a = (SELECT * FROM sim.t WHERE k = {key}); \
         LET b = (SELECT * FROM sim.t WHERE k = -{key}); \
         LET c = (SELECT * FROM second.t WHERE k = {key}); SELECT a.v, b.v, c.v; COMMIT TRANSACTION"
    );
    let rows = client.execute(&cql, quorum()).await.unwrap().unwrap();
    let written = rows.iter().next().unwrap().iter().flatten().count();
    assert!(written == 0 || written == 3, "transaction {key} wrote {written} of 3 partitions");
    written == 3
}

fn quorum() -> QueryOptions<'static> {
    QueryOptions { consistency: Consistency::Quorum, ..QueryOptions::default() }
}

/// Returns the statements that are the first to meet the remains of [`write_three`]: a write of
/// each of its partitions, and the same transaction again.
fn successors(key: u32) -> [String; 5] {
    [
        format!("UPDATE sim.t SET w = 1 WHERE k = {key}"),
        format!("UPDATE sim.t SET w = 1 WHERE k = -{key}"),
        format!("UPDATE second.t SET w = 1 WHERE k = {key}"),
        format!("UPDATE second.t SET w = 1 WHERE k = -{key}"),
        write_three(key).replace("SET v", "SET w"),
    ]
}

/// Node 0 starts transactions half a round trip apart and dies, so that some are interrupted while
/// each message of the protocol is in flight. Returns the longest time that a successor takes.
fn interrupt_every_step(is_silent: bool) -> Duration {
    const STEPS: u32 = 12;
    const SUCCESSORS: u32 = 5;
    let script = start(|config| config.timeouts = Timeouts::default());
    let cluster = &script.cluster;
    for (from, to) in [(0, 1), (0, 2), (1, 2)] {
        script.set_delay(from, to, ROUND_TRIP / 2);
        script.set_delay(to, from, ROUND_TRIP / 2);
    }
    // Open all connections, and let each node measure its round trips.
    for node in cluster.nodes().cycle().take(12) {
        cluster.execute(node, &write_three(1_000), Consistency::All).unwrap();
    }
    let keys = 1..=STEPS * SUCCESSORS;
    let connect = |node| keys.clone().map(|key| (key, cluster.connect(node))).collect::<Vec<_>>();
    let coordinator_clients = connect(0);
    let clients = connect(1);

    for (key, mut client) in coordinator_clients {
        let start = cluster.runtime.sleep(ROUND_TRIP / 2 * ((key - 1) / SUCCESSORS));
        cluster.spawn(async move {
            start.await;
            drop(client.execute(&write_three(key), quorum()).await);
        });
    }
    script.sleep(ROUND_TRIP / 2 * STEPS - ROUND_TRIP / 4);
    // A late response in the past must not make node 2 look as bad as the node that dies.
    let coordinator = cluster.node(1).managed().query.coordinator.clone();
    let (survivor, now) =
        (cluster.node(2).metadata().host_id(), cluster.node(1).managed().query.clock.monotonic());
    coordinator.peers().unwrap().reads.latencies.record_failure(&survivor, Duration::ZERO, now);
    if is_silent {
        cluster.partition(&[0]);
    }
    cluster.crash(0);

    let recover = |(key, mut client): (u32, Client)| {
        let clock = cluster.clock.clone();
        async move {
            let start = clock.monotonic();
            let successor = &successors(key)[(key % SUCCESSORS) as usize];
            client.execute(successor, quorum()).await.unwrap().unwrap();
            let elapsed = clock.monotonic() - start;
            (is_written(&mut client, key).await, elapsed)
        }
    };
    let results = cluster.block_on(join_all(clients.into_iter().map(recover)));
    let outcomes: Vec<bool> = results.iter().map(|(is_written, _)| *is_written).collect();
    assert!(outcomes[0] && !outcomes[outcomes.len() - 1], "a step was missed: {outcomes:?}");

    // The votes that only node 0 has must change no outcome.
    cluster.heal();
    cluster.start(0);
    cluster.await_all_up();
    script.exclude(1);
    let read = |(key, mut client): (u32, Client)| async move { is_written(&mut client, key).await };
    assert_eq!(cluster.block_on(join_all(connect(0).into_iter().map(read))), outcomes);

    let times: Vec<u128> = results.iter().map(|(_, elapsed)| elapsed.as_millis()).collect();
    println!("milliseconds of each successor: {times:?}");
    results.into_iter().map(|(_, elapsed)| elapsed).max().unwrap()
}

#[test]
fn killed_coordinator_blocks_its_partitions_for_a_few_round_trips() {
    let longest = interrupt_every_step(false);
    assert!(longest < 30 * ROUND_TRIP, "{longest:?}");
}

/// The connections stay open and the failure detector has not reacted, as after a power loss.
#[test]
fn silent_coordinator_blocks_its_partitions_for_a_few_round_trips() {
    let longest = interrupt_every_step(true);
    assert!(longest < 30 * ROUND_TRIP, "{longest:?}");
}

/// The transaction precedes the truncation, so its write to the other table must survive.
#[test]
fn truncate_keeps_the_rest_of_an_unfinished_transaction() {
    for truncates_primary in [true, false] {
        for reads_truncated_first in [true, false] {
            let script = start(|_| {});
            let [primary, secondary] = script.leave_decision_unfinished();
            let truncated = if truncates_primary { primary } else { secondary };
            script.drop_messages(&[(PaxosRepair, &[0, 1, 2])]);
            script.cluster.execute(1, &format!("TRUNCATE {truncated}"), Consistency::All).unwrap();

            let mut tables = [primary, secondary];
            if truncates_primary != reads_truncated_first {
                tables.reverse();
            }
            for (node, excluded) in [(1, 0), (0, 1)] {
                script.exclude(excluded);
                for table in tables {
                    let has_row = script.has_row(node, table, Consistency::Serial);
                    assert_eq!(has_row, table != truncated, "{tables:?} without {truncated}");
                }
            }
            script.drop_messages(&[]);
            script.await_purge(&[0, 1, 2]);
            for table in tables {
                assert_eq!(script.has_row(2, table, Consistency::All), table != truncated);
            }
        }
    }
}

/// The decision holds a copy of the secondary's write, and may outlive the tombstone that
/// shadows it.
#[test]
fn late_recovery_does_not_resurrect_a_deleted_secondary() {
    for purges_tombstone in [false, true] {
        let script = start(|_| {});
        let cluster = &script.cluster;
        let [primary, secondary] = script.leave_decision_unfinished();
        let primary_id = script.table_id(primary);
        let isolation = Interceptor::install(move |message| {
            let is_primary = message.verb == Verb::Paxos
                && Request::decode(&message.payload).unwrap().partition.table == primary_id;
            (is_primary || message.verb == Verb::HintedMutation).then_some(VerbFault::Hang)
        });
        let delete = format!("DELETE FROM {secondary} WHERE k = 0");
        cluster.execute(0, &delete, Consistency::All).unwrap();
        cluster.nodes().for_each(|node| flush(cluster, node));
        assert_eq!(script.tombstones(secondary), 3);
        if purges_tombstone {
            let keyspace = secondary.split('.').next().map(str::to_owned);
            let repair = || Repair { keyspace: keyspace.clone(), ..Repair::default() };
            cluster.run_until("the tombstone is purged", || {
                script.sleep(Duration::from_secs(4));
                cluster.admin(1, repair()).unwrap();
                cluster.nodes().for_each(|node| compact(cluster, node));
                script.tombstones(secondary) == 0
            });
        }
        assert!(!script.has_row(0, primary, Consistency::All), "the decision is finished");

        drop(isolation);
        let _no_hints = Interceptor::install(|message| {
            (message.verb == Verb::HintedMutation).then_some(VerbFault::Hang)
        });
        assert!(script.has_row(1, primary, Consistency::Serial));
        script.await_purge(&[0, 1, 2]);
        assert!(!script.has_row(1, secondary, Consistency::Serial));
        assert!(!script.has_row(1, secondary, Consistency::All));
    }
}

#[test]
fn drop_of_the_primary_table_first_commits_the_secondary() {
    let script = start(|_| {});
    let [primary, secondary] = script.leave_decision_unfinished();
    script.drop_messages(&[]);
    script.cluster.ddl(&format!("DROP TABLE {primary}"));
    assert!([1, 2].into_iter().any(|node| script.has_row(node, secondary, Consistency::One)));
}
