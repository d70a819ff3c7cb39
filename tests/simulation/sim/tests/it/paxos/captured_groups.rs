//! Each member of a group has the change events that it would have had alone.

use std::collections::BTreeSet;
use std::time::Duration;

use cql_lite::types::text::to_literal;
use cql_lite::wire::Consistency;
use helenus_node::config::Config;
use helenus_platform::clock::Clock;
use helenus_sim::SimCluster;

use super::Message::Commit;
use super::groups::{inserts, options, prepare, random_transaction, random_update, start};
use super::{Script, is_applied};

/// Longer than the publisher's deferral, and than its retries after a lost message.
const PUBLISH_TIME: Duration = Duration::from_secs(10);
const UUID_CHARS: usize = 36;

/// A row of a change log.
#[derive(Default)]
struct Event {
    id: String,
    partition: String,
    /// The non-null columns that do not depend on the time.
    content: String,
}

/// Removes the ids of list elements from a literal.
fn without_uuids(literal: &str) -> String {
    let words = literal.split_inclusive(['{', '}', ' ', ':', ',']);
    words.map(|word| word.get(UUID_CHARS..).unwrap_or(word)).collect()
}

impl Script {
    fn alter_tables(&self, options: &str) {
        for table in ["t", "model"] {
            self.cluster.ddl(&format!("ALTER TABLE sim.{table} WITH {options}"));
        }
    }

    /// Waits for the publishers, and returns a table's log by base partition, stream and offset.
    fn log(&self, table: &str) -> Vec<Event> {
        self.sleep(PUBLISH_TIME);
        let cql = format!("SELECT * FROM sim.{table}_cdc_log");
        let rows = self.cluster.execute_with(1, &cql, options()).unwrap();
        let columns = rows.metadata.columns.clone().unwrap();
        let mut events = Vec::new();
        for row in rows.iter() {
            let mut event = Event::default();
            for (column, value) in columns.iter().zip(row.to_vec()).filter(|(_, v)| v.is_some()) {
                let literal = to_literal(&column.ty, value).unwrap();
                match column.name.trim_start_matches("cdc$") {
                    "stream_id" | "segment" | "offset" | "timestamp" | "expiration" => {}
                    "id" => event.id = literal,
                    "p" => event.partition = literal,
                    name => event.content += &format!(" {name}={}", without_uuids(&literal)),
                }
            }
            events.push(event);
        }
        events.sort_by(|a, b| a.partition.cmp(&b.partition));
        events
    }

    /// Returns the events that a consumer keeps if it drops duplicates by their id.
    fn distinct_events(&self, table: &str) -> Vec<String> {
        let mut ids = BTreeSet::new();
        let mut events = self.log(table);
        events.retain(|event| ids.insert(event.id.clone()));
        events.into_iter().map(|event| event.partition + &event.content).collect()
    }

    /// Runs `statements` one by one on `sim.model`, whose log must then equal that of `sim.t`.
    #[track_caller]
    fn assert_events_of(&self, statements: &[String]) {
        for cql in statements {
            // Some random statements are invalid for the rows that they find.
            drop(self.cluster.execute_with(1, &cql.replace("sim.t", "sim.model"), options()));
        }
        let expected = self.distinct_events("model");
        assert!(!expected.is_empty());
        assert_eq!(self.distinct_events("t"), expected);
    }

    fn grouped_requests(&self) -> u64 {
        let node = self.cluster.node(0);
        self.grouped_updates() + node.managed().query.paxos.metrics.transactions.grouped.get()
    }

    /// Runs `statements` as one group, behind a request that writes nothing.
    fn run_as_group(&self, blocker: &str, statements: &[String]) {
        // The members of a group have arrived within the same second.
        let micros = self.cluster.clock.wall_micros().unsigned_abs();
        self.sleep(Duration::from_micros(1_000_000 - micros % 1_000_000));
        let before = self.grouped_requests();
        self.run_all(&[&[blocker.to_owned()], statements].concat());
        self.sleep(Duration::from_millis(100));
        assert_eq!(self.grouped_requests() - before, statements.len() as u64 - 1);
    }
}

const BLOCKING_UPDATE: &str = "DELETE FROM sim.t WHERE p = 0 AND c = -1 IF EXISTS";
const BLOCKING_TRANSACTION: &str = "BEGIN TRANSACTION \
    LET a = (SELECT * FROM sim.t WHERE p = 0 AND c = -1); \
    IF a IS NOT NULL THEN DELETE FROM sim.t WHERE p = 0; END IF COMMIT TRANSACTION";

/// Returns updates that overwrite each other's cells.
fn overwrites() -> Vec<String> {
    let update = |v| format!("UPDATE sim.t SET s = {v}, v = {v} WHERE p = 0 AND c = 0 IF v != -1");
    (0..5).map(update).collect()
}

/// Returns transactions that overwrite each other's cells in partition 0 of `sim.t` and in another.
fn overwriting_transactions(other_table: &str, other_key: u64) -> Vec<String> {
    let transaction = |v| {
        format!(
            "BEGIN TRANSACTION UPDATE sim.t SET s = {v}, v = {v} WHERE p = 0 AND c = 0; \
             UPDATE sim.{other_table} SET s = {v}, v = {v} WHERE p = {other_key} AND c = 0; \
             COMMIT TRANSACTION"
        )
    };
    (0..5).map(transaction).collect()
}

#[test]
fn grouped_updates_have_the_events_of_sequential_ones() {
    let script = start();
    script.alter_tables("cdc = true");
    let mut all = Vec::new();
    for key in 0..6 {
        let statements: Vec<_> =
            (0..40).map(|_| random_update(&script.cluster.random, key)).collect();
        script.run_all(&statements);
        all.extend(statements);
    }
    assert!(script.grouped_requests() > 150, "{}", script.grouped_requests());
    script.assert_events_of(&all);
}

#[test]
fn grouped_transactions_have_the_events_of_sequential_ones() {
    let script = start();
    script.alter_tables("cdc = true AND transactional_mode = 'full'");
    let statements: Vec<_> =
        (0..60).map(|_| random_transaction(&script.cluster.random, 0)).collect();
    script.run_all(&statements);
    assert!(script.grouped_requests() > 50, "{}", script.grouped_requests());
    script.assert_events_of(&statements);
}

#[test]
fn group_that_writes_one_key_in_two_tables_is_published_once() {
    let script = start();
    script.alter_tables("cdc = true AND transactional_mode = 'full'");
    script.run_as_group(BLOCKING_TRANSACTION, &overwriting_transactions("model", 0));
    assert_eq!(script.log("t").len(), 10);
    assert_eq!(script.distinct_events("t"), script.distinct_events("model"));
}

/// Only the coordinator has committed the group, or its secondary. It is down during the recovery,
/// and publishes its own copies later.
fn recover_partly_committed_group(table_options: &str, blocker: &str, statements: &[String]) {
    let script = start();
    script.alter_tables(table_options);
    script.drop_messages(&[(Commit, &[1, 2])]);
    script.run_as_group(blocker, statements);
    script.cluster.kill(0);
    script.drop_messages(&[]);
    for key in [0, 1] {
        let cql = format!("SELECT * FROM sim.t WHERE p = {key}");
        script.cluster.execute(1, &cql, Consistency::Serial).unwrap();
    }
    script.sleep(PUBLISH_TIME);
    script.assert_events_of(statements);
    let rows_before = script.log("t").len();
    script.cluster.restart(0);
    script.assert_events_of(&[]);
    assert!(script.log("t").len() > rows_before, "no duplicate was published");
}

#[test]
fn recovered_updates_keep_their_events_and_ids() {
    recover_partly_committed_group("cdc = true", BLOCKING_UPDATE, &overwrites());
}

#[test]
fn recovered_transactions_keep_their_events_and_ids() {
    recover_partly_committed_group(
        "cdc = true AND transactional_mode = 'full'",
        BLOCKING_TRANSACTION,
        &overwriting_transactions("t", 1),
    );
}

#[test]
fn group_that_predates_the_log_is_captured_by_member() {
    let script = start();
    script.drop_messages(&[(Commit, &[1, 2])]);
    script.run_as_group(BLOCKING_UPDATE, &overwrites());
    script.alter_tables("cdc = true");
    script.cluster.kill(0);
    script.drop_messages(&[]);
    script.cluster.execute(1, "SELECT * FROM sim.t WHERE p = 0", Consistency::Serial).unwrap();
    script.assert_events_of(&overwrites());
}

fn start_with(configure: impl Fn(&mut Config)) -> Script {
    let cluster = SimCluster::new(1, 3).configure(|_, config| configure(config));
    prepare(Script::start_cluster(cluster, 3))
}

#[test]
fn members_keep_their_own_size_limits() {
    let script = start_with(|config| config.commit_log.segment_size = 1 << 17);
    script.alter_tables("cdc = true");
    let update = |bytes| {
        let value = "x".repeat(bytes);
        format!("UPDATE sim.t SET large = '{value}' WHERE p = 0 AND c = 0 IF v = null")
    };
    // These fit twice in a record of 64 KiB.
    let mut all = vec![update(1_000); 20];
    script.run_as_group(BLOCKING_UPDATE, &all);
    // These fit only once, so they run one by one.
    for sizes in [[1, 15_000, 15_001, 15_002], [1, 2, 33_000, 3]] {
        let statements = sizes.map(update);
        for (bytes, response) in sizes.into_iter().zip(script.run_all(&statements)) {
            if bytes == 33_000 {
                assert!(response.unwrap_err().message.contains("cdc count twice"));
            } else {
                assert!(is_applied(&response.unwrap()));
            }
        }
        all.extend(statements);
    }
    script.assert_events_of(&all);
}

#[test]
fn group_that_fills_a_record_is_committed_after_its_table_gains_a_log() {
    let script = start_with(|config| config.commit_log.segment_size = 1 << 17);
    script.drop_messages(&[(Commit, &[1, 2])]);
    script.run_as_group(BLOCKING_UPDATE, &inserts(30, &"x".repeat(2100)));
    script.alter_tables("cdc = true");
    script.cluster.kill(0);
    script.drop_messages(&[]);
    let select = "SELECT c FROM sim.t WHERE p = 0";
    assert_eq!(script.cluster.count_rows(1, select, Consistency::Serial), 30);
}
