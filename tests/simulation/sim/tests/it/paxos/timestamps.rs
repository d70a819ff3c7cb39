//! The order of plain and conditional writes: on correct clocks, a write that starts after another
//! was acknowledged wins, and no conditional update is applied without effect.

use std::time::Duration;

use cql_lite::wire::{Consistency, ErrorBody, ErrorKind, QueryOptions, Rows};
use helenus_coordinator::config::Timeouts;
use helenus_platform::clock::Clock;
use helenus_platform::net::Latency;

use super::{Script, is_applied};
use crate::node::flush;

/// Node counts and replication factors: a single node, sole replicas with and without Paxos, and
/// quorums.
const TOPOLOGIES: [(usize, usize); 3] = [(1, 1), (3, 1), (3, 3)];
const SECOND_MICROS: i64 = 1_000_000;

/// Starts a cluster with `sim.t`, whose network carries several requests per millisecond.
fn start(nodes: usize, replication_factor: usize) -> Script {
    let script =
        Script::start(nodes, replication_factor, |config| config.timeouts = Timeouts::default());
    script.cluster.ddl(
        "CREATE TABLE sim.t (p int, c int, s int STATIC, v int, w int, m map<int, int>, \
         l list<int>, PRIMARY KEY (p, c))",
    );
    let (min, max) = (Duration::from_micros(2), Duration::from_micros(10));
    script.cluster.network.set_latency(Latency { min, max, ..Latency::default() });
    script
}

impl Script {
    fn wall_micros(&self) -> i64 {
        self.cluster.clock.wall_micros()
    }

    fn try_run(&self, node: usize, cql: &str, timestamp: Option<i64>) -> Result<Rows, ErrorBody> {
        let consistency = Consistency::Quorum;
        let options = QueryOptions { consistency, timestamp, ..QueryOptions::default() };
        self.cluster.execute_with(node % self.cluster.machines.len(), cql, options)
    }

    /// Executes a write, whose condition must hold if it has one.
    #[track_caller]
    fn apply(&self, node: usize, cql: &str, timestamp: Option<i64>) {
        let rows = self.try_run(node, cql, timestamp).unwrap();
        assert!(rows.is_empty() || is_applied(&rows), "{cql}");
    }

    /// Returns the rows of a partition as JSON.
    fn select(&self, columns: &str, key: usize) -> String {
        let cql = format!("SELECT JSON {columns} FROM sim.t WHERE p = {key}");
        let rows = self.try_run(0, &cql, None).unwrap();
        rows.iter().map(|row| String::from_utf8_lossy(row[0].unwrap()).into_owned()).collect()
    }
}

/// A driver's timestamp generator. Without a tick, the servers stamp its writes.
struct Driver {
    tick_micros: Option<i64>,
    last: i64,
}

impl Driver {
    fn timestamp(&mut self, script: &Script) -> Option<i64> {
        let now = script.wall_micros();
        self.last = (now - now % self.tick_micros?).max(self.last + 1);
        Some(self.last)
    }
}

/// Assignments to the column that they name first, and its value as JSON. `$` is the value.
const ALTERNATIONS: [(&str, &str); 3] = [
    ("SET v = $", "{\"v\": $}"),
    ("SET m = {$: 0}", "{\"m\": {\"$\": 0}}"),
    ("SET s = $, w = $", "{\"s\": $}"),
];

#[test]
fn later_write_of_one_driver_wins() {
    for (nodes, replication_factor) in TOPOLOGIES {
        let script = start(nodes, replication_factor);
        let mut key = 0;
        for tick_micros in [Some(1_000), Some(1), None] {
            let mut driver = Driver { tick_micros, last: 0 };
            for (assignment, expected) in ALTERNATIONS.repeat(4) {
                key += 1;
                let row = format!("WHERE p = {key} AND c = 0");
                let column = &assignment[4..5];
                // Covers every order of two writes, through varying coordinators.
                for (step, is_conditional) in [true, false, false, true, true].iter().enumerate() {
                    let value = (9 - step).to_string();
                    let assignment = assignment.replace('$', &value);
                    let condition = if *is_conditional { "IF l = null" } else { "" };
                    let cql = format!("UPDATE sim.t {assignment} {row} {condition}");
                    script.apply(key + step, &cql, driver.timestamp(&script));
                    let found = script.select(column, key);
                    assert_eq!(found, expected.replace('$', &value), "{cql}, {tick_micros:?}");
                }
                key += 1;
                let insert = format!("INSERT INTO sim.t (p, c) VALUES ({key}, 0) IF NOT EXISTS");
                let delete = format!("DELETE FROM sim.t WHERE p = {key}");
                for cql in [&insert, &delete, &insert, &delete] {
                    script.apply(key, cql, driver.timestamp(&script));
                }
                assert_eq!(script.select("c", key), "", "{tick_micros:?}");
            }
        }
    }
}

/// The conditional write must exceed a timestamp that is ahead of its own driver's clock.
#[test]
fn later_write_of_one_driver_wins_after_that_of_another_client() {
    for (nodes, replication_factor) in TOPOLOGIES {
        let script = start(nodes, replication_factor);
        let mut driver = Driver { tick_micros: Some(1_000), last: 0 };
        for key in 0..30 {
            let update = |value| format!("UPDATE sim.t SET v = {value} WHERE p = {key} AND c = 0");
            script.apply(key, &update(3), Some(script.wall_micros()));
            script.apply(key, &(update(2) + " IF v = 3"), driver.timestamp(&script));
            assert_eq!(script.select("v", key), "{\"v\": 2}");
            script.apply(key, &update(1), driver.timestamp(&script));
            assert_eq!(script.select("v", key), "{\"v\": 1}");
        }
    }
}

#[test]
fn list_appends_of_one_driver_keep_their_order() {
    for (nodes, replication_factor) in TOPOLOGIES {
        let script = start(nodes, replication_factor);
        let mut driver = Driver { tick_micros: Some(1_000), last: 0 };
        for element in 0..30 {
            let condition = if element % 2 == 0 { "IF v = null" } else { "" };
            let cql =
                format!("UPDATE sim.t SET l = l + [{element}] WHERE p = 0 AND c = 0 {condition}");
            script.apply(element, &cql, driver.timestamp(&script));
        }
        assert_eq!(script.select("l", 0), format!("{{\"l\": {:?}}}", Vec::from_iter(0..30)));
    }
}

#[test]
fn writes_of_a_killed_node_do_not_shadow_later_ones() {
    for (nodes, replication_factor) in TOPOLOGIES {
        let script = start(nodes, replication_factor);
        for key in 0..6 {
            let condition = if key % 2 == 0 { "IF w = null" } else { "" };
            let update = |value| format!("UPDATE sim.t SET v = {value} WHERE p = {key} AND c = 0");
            script.apply(0, &format!("{} {condition}", update(3)), None);
            // Long enough for the node to store a ceiling above that timestamp.
            script.sleep(Duration::from_millis(300));
            script.cluster.kill(0);
            script.cluster.start(0);
            script.cluster.await_all_up();
            script.apply(0, &format!("{} {condition}", update(2)), None);
            let timestamp = (nodes == 1).then(|| script.wall_micros());
            script.apply(1, &update(1), timestamp);
            assert_eq!(script.select("v", key), "{\"v\": 1}", "{nodes} nodes, {condition}");
        }
    }
}

const INSERT: &str = "INSERT INTO sim.t (p, c, v) VALUES ($, 1, 1) IF NOT EXISTS";
const ROW_INSERT: &str = "INSERT INTO sim.t (p, c, v) VALUES ($, 1, 9)";
const SET_VALUE: &str = "UPDATE sim.t SET v = 1 WHERE p = $ AND c = 1 IF w = null";
const SET_ELEMENT: &str = "UPDATE sim.t SET m[1] = 1 WHERE p = $ AND c = 1 IF w = null";
const SET_STATIC: &str = "UPDATE sim.t SET s = 1 WHERE p = $ IF s != 5";
const MAP_UPDATE: &str = "UPDATE sim.t SET m[2] = 2 WHERE p = $ AND c = 1";

/// A plain write, a conditional one that it would shadow, a column, and its value after both.
const CONFLICTS: [(&str, &str, &str, &str); 20] = [
    ("DELETE FROM sim.t WHERE p = $ AND c = 1", INSERT, "v", "1"),
    ("DELETE FROM sim.t WHERE p = $ AND c > 0", INSERT, "v", "1"),
    ("DELETE FROM sim.t WHERE p = $", INSERT, "v", "1"),
    ("DELETE v FROM sim.t WHERE p = $ AND c = 1", INSERT, "v", "1"),
    (ROW_INSERT, SET_VALUE, "v", "1"),
    ("DELETE m FROM sim.t WHERE p = $ AND c = 1", SET_ELEMENT, "m", "{\"1\": 1}"),
    ("DELETE m[1] FROM sim.t WHERE p = $ AND c = 1", SET_ELEMENT, "m", "{\"1\": 1}"),
    (
        MAP_UPDATE,
        "UPDATE sim.t SET m = {1: 1} WHERE p = $ AND c = 1 IF w = null",
        "m",
        "{\"1\": 1}",
    ),
    ("UPDATE sim.t SET s = 9 WHERE p = $", SET_STATIC, "s", "1"),
    ("DELETE s FROM sim.t WHERE p = $", SET_STATIC, "s", "1"),
    ("DELETE FROM sim.t WHERE p = $", SET_STATIC, "s", "1"),
    (ROW_INSERT, "DELETE FROM sim.t WHERE p = $ AND c = 1 IF EXISTS", "v", ""),
    (ROW_INSERT, "DELETE v FROM sim.t WHERE p = $ AND c = 1 IF EXISTS", "v", "null"),
    (MAP_UPDATE, "DELETE m FROM sim.t WHERE p = $ AND c = 1 IF EXISTS", "m", ""),
    (
        "DELETE FROM sim.t WHERE p = $ AND c = 2",
        "BEGIN BATCH DELETE FROM sim.t WHERE p = $ AND c = 1 IF w = null; \
         INSERT INTO sim.t (p, c, v) VALUES ($, 2, 1); APPLY BATCH",
        "v",
        "1",
    ),
    (
        ROW_INSERT,
        "BEGIN BATCH DELETE w FROM sim.t WHERE p = $ AND c = 1 IF v = 9; \
         DELETE FROM sim.t WHERE p = $ AND c < 5; APPLY BATCH",
        "v",
        "",
    ),
    (
        "UPDATE sim.t SET s = 9 WHERE p = $",
        "BEGIN BATCH DELETE s FROM sim.t WHERE p = $ IF s = 9; \
         DELETE FROM sim.t WHERE p = $; APPLY BATCH",
        "s",
        "",
    ),
    // The conditions of the rest do not read the row.
    (
        ROW_INSERT,
        "BEGIN BATCH DELETE w FROM sim.t WHERE p = $ AND c = 0 IF w = null; \
         DELETE FROM sim.t WHERE p = $ AND c < 5; APPLY BATCH",
        "v",
        "",
    ),
    (
        ROW_INSERT,
        "BEGIN BATCH DELETE w FROM sim.t WHERE p = $ AND c = 0 IF w = null; \
         DELETE FROM sim.t WHERE p = $; APPLY BATCH",
        "v",
        "",
    ),
    (
        "BEGIN BATCH INSERT INTO sim.t (p, c) VALUES ($, 0) USING TIMESTAMP 1; \
         DELETE FROM sim.t WHERE p = $ AND c = 1; APPLY BATCH",
        "BEGIN BATCH UPDATE sim.t SET s = 1 WHERE p = $ IF s = null; \
         DELETE FROM sim.t WHERE p = $ AND c = 0; \
         INSERT INTO sim.t (p, c, v) VALUES ($, 1, 1); APPLY BATCH",
        "v",
        "1",
    ),
];

#[test]
fn conditional_update_overwrites_data_from_the_future_or_fails() {
    for (nodes, replication_factor) in TOPOLOGIES {
        let script = start(nodes, replication_factor);
        for (key, (plain, conditional, column, value)) in CONFLICTS.repeat(3).iter().enumerate() {
            let (plain, conditional) =
                (plain.replace('$', &key.to_string()), conditional.replace('$', &key.to_string()));
            // Each case runs once through every node, and once from SSTables.
            let node = key / CONFLICTS.len();
            script.apply(0, &plain, Some(script.wall_micros() + 5 * SECOND_MICROS));
            if node == 1 {
                script.cluster.nodes().for_each(|node| flush(&script.cluster, node));
            }
            let before = script.select("*", key);
            let error = script.try_run(node, &conditional, None).expect_err(&conditional);
            assert_eq!(error.kind, ErrorKind::Invalid, "{}", error.message);
            assert!(error.message.contains("sim.t was not applied"), "{}", error.message);
            assert_eq!(script.select("*", key), before);

            // The update waits for the rest.
            script.sleep(Duration::from_millis(4_300));
            script.apply(node, &conditional, None);
            let row = format!("{{\"{column}\": {value}}}");
            let expected = if value.is_empty() { "" } else { &row };
            assert_eq!(script.select(column, key), expected, "{plain}; {conditional}");
        }
    }
}

#[test]
fn one_of_several_waiting_inserts_wins() {
    for (nodes, replication_factor) in TOPOLOGIES {
        let script = start(nodes, replication_factor);
        let future = script.wall_micros() + SECOND_MICROS / 2;
        script.apply(0, "DELETE FROM sim.t WHERE p = 0 AND c = 1", Some(future));
        let mut results = Vec::new();
        for client in 0..3 {
            let mut connection = script.cluster.connect(client % nodes);
            let cql = format!("INSERT INTO sim.t (p, c, v) VALUES (0, 1, {client}) IF NOT EXISTS");
            let options =
                QueryOptions { consistency: Consistency::Quorum, ..QueryOptions::default() };
            results.push(script.cluster.spawn(async move {
                is_applied(&connection.execute(&cql, options).await.unwrap().unwrap())
            }));
        }
        script.cluster.run_until("all respond", || results.iter().all(|r| r.get().is_some()));
        let winners: Vec<usize> = (0..3).filter(|c| results[*c].get() == Some(&true)).collect();
        assert_eq!(winners.len(), 1);
        assert_eq!(script.select("v", 0), format!("{{\"v\": {}}}", winners[0]));
    }
}

/// Replicas omit purgeable tombstones from their pages, but these shadow writes until a compaction.
#[test]
fn purgeable_tombstone_from_the_future_fails_a_conditional_update() {
    let script = start(3, 1);
    script.cluster.ddl("ALTER TABLE sim.t WITH gc_grace_seconds = 0");
    let future = script.wall_micros() + 60 * SECOND_MICROS;
    for (key, (delete, ..)) in CONFLICTS[..4].iter().enumerate() {
        script.apply(0, &delete.replace('$', &key.to_string()), Some(future));
        script.sleep(Duration::from_secs(3));
        for node in script.cluster.nodes() {
            let result = script.try_run(node, &INSERT.replace('$', &key.to_string()), None);
            assert_eq!(result.expect_err(delete).kind, ErrorKind::Invalid);
        }
    }
}

#[test]
fn data_from_the_future_does_not_affect_other_writes() {
    for (nodes, replication_factor) in TOPOLOGIES {
        let script = start(nodes, replication_factor);
        script.cluster.ddl("ALTER TABLE sim.t WITH allow_future_timestamps = true");
        let future = Some(i64::MAX);
        script.apply(0, "UPDATE sim.t SET s = 9, w = 9, m[9] = 9 WHERE p = 0 AND c = 1", future);
        script.apply(0, "DELETE FROM sim.t WHERE p = 0 AND c > 1", future);
        script.apply(0, "DELETE FROM sim.t WHERE p = 0 AND c < 1", future);
        for node in script.cluster.nodes() {
            let shadowed = "UPDATE sim.t SET w = 1 WHERE p = 0 AND c = 1 IF w = 9";
            script.try_run(node, shadowed, None).unwrap_err();
            let failing = "UPDATE sim.t SET w = 1 WHERE p = 0 AND c = 1 IF w = 8";
            assert!(!is_applied(&script.try_run(node, failing, None).unwrap()));
            let batch = "BEGIN BATCH UPDATE sim.t SET v = 2, m[1] = 1 WHERE p = 0 AND c = 1 IF w = 9; \
                         DELETE FROM sim.t WHERE p = 0 AND c = 2; APPLY BATCH";
            script.apply(node, batch, None);
            assert_eq!(script.select("v", 0), "{\"v\": 2}");
            let update = "UPDATE sim.t SET v = 1 WHERE p = 0 AND c = 1";
            script.apply(node, update, Some(script.wall_micros()));
            assert_eq!(script.select("v", 0), "{\"v\": 1}");
        }
    }
}

/// Plain writes that are stamped after a ballot keep arriving before its read.
#[test]
fn concurrent_plain_writes_do_not_starve_a_conditional_update() {
    let script = start(3, 3);
    script.set_delay(0, 1, Duration::from_millis(1));
    script.set_delay(0, 2, Duration::from_millis(1));
    let mut connection = script.cluster.connect(1);
    let writer = script.cluster.spawn(async move {
        for _ in 0..2_000 {
            let options = QueryOptions { consistency: Consistency::One, ..QueryOptions::default() };
            let update = "UPDATE sim.t SET v = 0 WHERE p = 0 AND c = 1";
            connection.execute(update, options).await.unwrap().unwrap();
        }
    });
    script.apply(0, &SET_VALUE.replace('$', "0"), None);
    assert!(writer.get().is_none(), "the update waited for the end of the plain writes");
}

#[test]
fn later_transaction_with_a_fast_clock_is_not_data_from_the_future() {
    let script = start(3, 3);
    script.step_clock(1, 10 * SECOND_MICROS);
    for peer in [1, 2] {
        script.set_delay(peer, 0, Duration::from_millis(100));
    }
    let mut connection = script.cluster.connect(0);
    let earlier = script.cluster.spawn(async move {
        let batch = "BEGIN BATCH INSERT INTO sim.t (p, c) VALUES (0, 1) IF NOT EXISTS; \
                     UPDATE sim.t SET v = 1 WHERE p = 0 AND c = 2; APPLY BATCH";
        connection.execute(batch, QueryOptions::default()).await.unwrap()
    });
    // This commits between the prepare of the batch and its read of the second row.
    script.sleep(Duration::from_millis(20));
    script.apply(1, "INSERT INTO sim.t (p, c, v) VALUES (0, 2, 2) IF NOT EXISTS", None);
    script.cluster.run_until("the batch completes", || earlier.get().is_some());
    assert!(is_applied(earlier.get().unwrap().as_ref().unwrap()));
    assert_eq!(script.select("v", 0), "{\"v\": null}{\"v\": 1}");
}
