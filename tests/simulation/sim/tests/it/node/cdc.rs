//! Change data capture: the events of each kind of write, and of data that moves between replicas.

use std::time::Duration;

use cql_lite::types::text::to_literal;
use cql_lite::wire::Consistency;
use helenus_admin::{RemoveNode, Repair};
use helenus_node::config::DurabilityMode;
use helenus_platform::fault_injection::InjectedFault;
use helenus_sim::SimCluster;

use super::clocks::{await_trusted, step_all};
use super::replacement::{await_members, host};
use super::{compact, decommission, flush};

/// Longer than the publisher's deferral.
const PUBLISH_TIME: Duration = Duration::from_secs(3);
const SIMPLE_TABLE: &str = "CREATE TABLE k.t (a int PRIMARY KEY, v int) WITH cdc = true";

fn start(cluster: SimCluster, factor: usize, table: &str) -> SimCluster {
    let cluster = cluster.start_all();
    cluster.create_keyspace("k", factor);
    cluster.ddl("CREATE TYPE k.point (x int, y int)");
    cluster.ddl(table);
    cluster
}

fn without_hints(nodes: usize) -> SimCluster {
    SimCluster::new(1, nodes).configure(|_, config| {
        config.cluster.hints.window = Duration::ZERO;
        config.repair.enabled = false;
    })
}

fn run(cluster: &SimCluster, cql: &str) {
    cluster.execute(0, cql, Consistency::Quorum).unwrap();
}

/// Returns each row of a query as its non-null columns, except those in `hidden`.
fn describe(cluster: &SimCluster, node: usize, cql: &str, hidden: &str) -> Vec<String> {
    let rows = cluster.execute(node, cql, Consistency::Quorum).unwrap();
    let columns = rows.metadata.columns.clone().unwrap();
    let describe_row = |row: Vec<Option<&[u8]>>| {
        let cells = columns.iter().zip(row).filter_map(|(column, value)| {
            let name = column.name.trim_start_matches("cdc$");
            let is_shown = value.is_some() && !hidden.split(' ').any(|other| other == name);
            is_shown.then(|| format!("{name}={}", to_literal(&column.ty, value).unwrap()))
        });
        cells.collect::<Vec<_>>().join(" ")
    };
    rows.iter().map(|row| describe_row(row.to_vec())).collect()
}

/// Waits for the publishers, and returns the log without the columns that vary between runs.
pub(super) fn events(cluster: &SimCluster, node: usize, hidden: &str) -> Vec<String> {
    cluster.run_for(PUBLISH_TIME);
    let hidden = format!("stream_id segment offset id batch_seq_no end_of_batch {hidden}");
    describe(cluster, node, "SELECT * FROM k.t_cdc_log", &hidden)
}

fn sorted_events(cluster: &SimCluster, node: usize) -> Vec<String> {
    let mut events = events(cluster, node, "generation timestamp");
    events.sort();
    events
}

#[test]
fn every_kind_of_write_has_events() {
    let table = "CREATE TABLE k.t (p int, q text, c int, d int, v text, w int static, s set<int>, \
        m map<text, int>, u point, PRIMARY KEY ((p, q), c, d)) \
        WITH CLUSTERING ORDER BY (c ASC, d DESC) AND cdc = true";
    let cluster = start(SimCluster::new(1, 1), 1, table);
    let (partition, row) = ("p = 1 AND q = 'x'", "p = 1 AND q = 'x' AND c = 2 AND d = 3");
    let mut seen = 0;
    let mut check = |cql: String, expected: &[&str]| {
        run(&cluster, &cql);
        let events = events(&cluster, 0, "generation expiration").split_off(seen);
        seen += events.len();
        let events: Vec<_> = events.iter().map(|e| e.replacen(" p=1 q='x'", "", 1)).collect();
        assert_eq!(events, expected, "{cql}");
    };
    let update = |set: &str| format!("UPDATE k.t USING TIMESTAMP 10 SET {set} WHERE {row}");
    let delete =
        |what: &str, from: &str| format!("DELETE {what} FROM k.t USING TIMESTAMP 10 WHERE {from}");
    check(
        "INSERT INTO k.t (p, q, c, d, v, s) VALUES (1, 'x', 2, 3, 'a', {2, 1}) \
         USING TIMESTAMP 10 AND TTL 60"
            .to_owned(),
        &["c=2 deleted_s=true operation=2 timestamp=10 ttl=60 d=3 s={1, 2} v='a'"],
    );
    check(update("v = null"), &["c=2 deleted_v=true operation=1 timestamp=10 d=3"]);
    check(
        update("m['a'] = 1, m['b'] = null, s = s - {4}"),
        &["c=2 deleted_elements_m={'b'} deleted_elements_s={4} operation=1 timestamp=10 d=3 \
           m={'a': 1}"],
    );
    check(
        update("u.y = 5, u.x = null"),
        &["c=2 deleted_elements_u={0} operation=1 timestamp=10 d=3 u={x: null, y: 5}"],
    );
    check(
        update("w = 7, v = 'b'"),
        &["operation=1 timestamp=10 w=7", "c=2 operation=1 timestamp=10 d=3 v='b'"],
    );
    check(delete("s", row), &["c=2 deleted_s=true operation=1 timestamp=11 d=3"]);
    check(delete("", row), &["c=2 operation=3 timestamp=10 d=3"]);
    check(delete("", partition), &["operation=4 timestamp=10"]);
    check(
        delete("", &format!("{partition} AND c > 1")),
        &["c=1 operation=6 timestamp=10", "operation=7 timestamp=10"],
    );
    // Bounds are in clustering order.
    check(
        delete("", &format!("{partition} AND c = 1 AND d > 2 AND d <= 8")),
        &["c=1 operation=5 timestamp=10 d=8", "c=1 operation=8 timestamp=10 d=2"],
    );
    let later = update("s = s + {9}").replace("TIMESTAMP 10", "TIMESTAMP 20");
    check(
        format!("BEGIN BATCH {later}; {}; APPLY BATCH", update("v = 'c'")),
        &["c=2 operation=1 timestamp=20 d=3 s={9}", "c=2 operation=1 timestamp=10 d=3 v='c'"],
    );
    check(format!("UPDATE k.t SET v = 'z' WHERE {row} IF v = 'other'"), &[]);
}

#[test]
fn lists_and_counters_are_logged_as_maps() {
    let table = "CREATE TABLE k.t (a int PRIMARY KEY, l list<text>) WITH cdc = true";
    let cluster = start(SimCluster::new(1, 1), 1, table);
    cluster.ddl("CREATE TABLE k.c (a int PRIMARY KEY, n counter) WITH cdc = true");
    run(&cluster, "UPDATE k.t SET l = l + ['x', 'y'] WHERE a = 1");
    run(&cluster, "DELETE l[1] FROM k.t WHERE a = 1");
    (0..2).for_each(|_| run(&cluster, "UPDATE k.c SET n = n + 21 WHERE a = 1"));
    let events = events(&cluster, 0, "generation timestamp");
    let second_id = &events[0].split_once("'x', ").unwrap().1[..36];
    assert!(events[0].ends_with(": 'y'}"), "{events:?}");
    assert_eq!(events[1], format!("a=1 deleted_elements_l={{{second_id}}} operation=1"));
    let shards = describe(&cluster, 0, "SELECT n FROM k.c_cdc_log", "");
    assert!(shards[0].ends_with(", 21)}") && shards[1].ends_with(", 42)}"), "{shards:?}");
}

#[test]
fn log_follows_the_schema_and_cannot_be_changed() {
    let cluster = start(SimCluster::new(1, 1), 1, SIMPLE_TABLE);
    run(&cluster, "INSERT INTO k.t (a, v) VALUES (1, 1)");
    cluster.run_for(PUBLISH_TIME);
    for change in ["RENAME a TO b", "DROP v", "ADD v int", "ADD u frozen<point>"] {
        cluster.ddl(&format!("ALTER TABLE k.t {change}"));
    }
    cluster.ddl("ALTER TYPE k.point ADD z int");
    run(&cluster, "INSERT INTO k.t (b, v, u) VALUES (2, 2, {z: 3})");
    let expected = ["b=1 operation=2", "b=2 operation=2 u={x: null, y: null, z: 3} v=2"];
    assert_eq!(sorted_events(&cluster, 0), expected);
    flush(&cluster, 0);
    compact(&cluster, 0);
    assert_eq!(sorted_events(&cluster, 0), expected);

    for cql in [
        "ALTER TABLE k.t_cdc_log ADD x int",
        "CREATE INDEX ON k.t_cdc_log (v)",
        "DROP TABLE k.t_cdc_streams",
        "DROP TABLE k.cdc_consumers",
        "TRUNCATE k.t_cdc_log",
        "DELETE FROM k.t_cdc_streams WHERE bucket = 0",
    ] {
        let error = cluster.execute(0, cql, Consistency::One).unwrap_err();
        assert!(error.message.contains("maintained by change data capture"), "{cql}: {error:?}");
    }
    cluster.ddl("ALTER TABLE k.t WITH cdc = {'enabled': true, 'ttl': 5}");
    let script = describe(&cluster, 0, "DESCRIBE KEYSPACE k", "").concat();
    assert!(script.contains("''ttl'': 5}") && !script.contains("cdc_log"), "{script}");
    run(&cluster, "INSERT INTO k.t (b) VALUES (3)");
    assert_eq!(sorted_events(&cluster, 0).len(), 3);
    cluster.run_for(Duration::from_secs(5));
    assert_eq!(sorted_events(&cluster, 0), expected);

    run(&cluster, "TRUNCATE k.t");
    cluster.ddl("ALTER TABLE k.t WITH cdc = false");
    cluster.ddl("DROP TABLE k.cdc_consumers");
    assert_eq!(cluster.node(0).metadata().schema().keyspace("k").unwrap().tables.size(), 1);
    cluster.ddl("ALTER TABLE k.t WITH cdc = true");
    run(&cluster, "INSERT INTO k.t (b) VALUES (4)");
    assert_eq!(events(&cluster, 0, "timestamp"), ["b=4 generation=0 operation=2"]);
}

#[test]
fn largest_accepted_write_is_published() {
    let cluster =
        SimCluster::new(1, 1).configure(|_, config| config.commit_log.segment_size = 1 << 17);
    let cluster = start(cluster, 1, "CREATE TABLE k.t (a int PRIMARY KEY, v text) WITH cdc = true");
    let insert = |bytes| {
        let cql = format!("INSERT INTO k.t (a, v) VALUES (1, '{}')", "x".repeat(bytes));
        cluster.execute(0, &cql, Consistency::One)
    };
    assert!(insert(33_000).unwrap_err().message.contains("cdc count twice"));
    insert(32_000).unwrap();
    assert_eq!(events(&cluster, 0, "generation timestamp v"), ["a=1 operation=2"]);
}

#[test]
fn backlog_is_published_in_mutations_that_fit_a_small_commit_log_segment() {
    let cluster = SimCluster::new(1, 1);
    let cluster = cluster.configure(|_, config| config.commit_log.segment_size = 16 << 10);
    let cluster = cluster.start_all();
    cluster.create_keyspace("k", 1);
    cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY) WITH cdc = true");
    InjectedFault::StallChangePublisher.scope(|| {
        for row in 0..300 {
            run(&cluster, &format!("INSERT INTO k.t (a) VALUES ({row})"));
        }
    });
    cluster.run_until("all changes are published", || {
        cluster.count_rows(0, "SELECT a FROM k.t_cdc_log", Consistency::One) == 300
    });
}

fn start_for_large_writes(nodes: usize) -> SimCluster {
    let cluster = SimCluster::new(1, nodes).configure(|_, config| {
        config.commit_log.segment_size = 4 << 20;
        config.memtable.flush_size.bytes = 16 << 20;
        config.memtable.heap_space.bytes = 128 << 20;
    });
    let table = "CREATE TABLE k.t (p text, c int, v int, PRIMARY KEY (p, c)) WITH cdc = true";
    start(cluster, nodes, table)
}

/// Every event repeats the partition key, so these 2,500 events have 75 MB.
#[test]
fn large_write_is_published_in_parts() {
    let cluster = start_for_large_writes(1);
    let rows: Vec<String> = (0..2_500).map(|c| c.to_string()).collect();
    let key = "x".repeat(30_000);
    let update = format!("UPDATE k.t SET v = 1 WHERE p = '{key}' AND c IN ({})", rows.join(", "));
    run(&cluster, "INSERT INTO k.t (p, c) VALUES ('before', -1)");
    let error = cluster.execute(0, &update, Consistency::One).unwrap_err();
    assert!(error.message.contains("repeats its row's key"), "{}", error.message);
    // An older coordinator still accepts the write.
    InjectedFault::UnlimitedRepeatedKeys.scope(|| run(&cluster, &update));
    run(&cluster, "INSERT INTO k.t (p, c) VALUES ('after', -2)");
    let ends = "SELECT end_offset FROM k.t_cdc_streams WHERE bucket = 0";
    cluster.run_for(4 * PUBLISH_TIME);
    assert_eq!(describe(&cluster, 0, ends, ""), ["end_offset=2502"]);
    let select = r#"SELECT c, "cdc$batch_seq_no", "cdc$end_of_batch" FROM k.t_cdc_log"#;
    let mut expected = vec!["c=-1 batch_seq_no=0 end_of_batch=true".to_owned()];
    expected.extend((0..2_499).map(|c| format!("c={c} batch_seq_no={c}")));
    expected.push("c=2499 batch_seq_no=2499 end_of_batch=true".to_owned());
    expected.push("c=-2 batch_seq_no=0 end_of_batch=true".to_owned());
    assert_eq!(describe(&cluster, 0, select, ""), expected);
}

#[test]
fn replicas_do_not_repeat_a_change_that_is_published_in_parts() {
    let cluster = start_for_large_writes(3);
    let rows: Vec<String> = (0..400).map(|c| c.to_string()).collect();
    let key = "x".repeat(30_000);
    let update = format!("UPDATE k.t SET v = 1 WHERE p = '{key}' AND c IN ({})", rows.join(", "));
    run(&cluster, &update);
    cluster.run_for(4 * PUBLISH_TIME);
    let ends = "SELECT end_offset FROM k.t_cdc_streams WHERE bucket = 0";
    assert_eq!(describe(&cluster, 0, ends, ""), ["end_offset=400"]);
}

#[test]
fn stream_is_retired_after_its_last_row_expires() {
    let table = "CREATE TABLE k.t (a int PRIMARY KEY) WITH cdc = {'enabled': true, 'ttl': 60}";
    let cluster = start(SimCluster::new(1, 1), 1, table);
    let ends = |bucket: i32| {
        let select = format!("SELECT end_offset FROM k.t_cdc_streams WHERE bucket = {bucket}");
        describe(&cluster, 0, &select, "")
    };
    run(&cluster, "INSERT INTO k.t (a) VALUES (1)");
    cluster.run_for(Duration::from_secs(59));
    assert_eq!(ends(0), ["end_offset=1"]);
    cluster.run_for(Duration::from_secs(10));
    assert!(ends(0).is_empty());
    assert_eq!(ends(1), ["end_offset=1"]);

    // A stream that was only idle returns.
    run(&cluster, "INSERT INTO k.t (a) VALUES (2)");
    cluster.run_for(PUBLISH_TIME);
    assert_eq!([ends(0), ends(1)], [["end_offset=2"]; 2]);
}

#[test]
fn truncation_starts_a_generation_once() {
    let cluster = start(SimCluster::new(1, 1), 1, SIMPLE_TABLE);
    for cql in ["INSERT INTO k.t (a) VALUES (1)", "TRUNCATE k.t", "INSERT INTO k.t (a) VALUES (2)"]
    {
        run(&cluster, cql);
    }
    let generation = cluster.node(0).metadata().schema().epoch;
    let expected = [
        "a=1 generation=0 operation=2".to_owned(),
        format!("generation={generation} operation=16"),
        format!("a=2 generation={generation} operation=2"),
    ];
    assert_eq!(events(&cluster, 0, "timestamp"), expected);
    cluster.restart(0);
    assert_eq!(events(&cluster, 0, "timestamp"), expected);
    run(&cluster, "TRUNCATE k.t");
    assert_eq!(sorted_events(&cluster, 0).iter().filter(|e| *e == "operation=16").count(), 2);
}

#[test]
fn acknowledged_change_is_published_after_a_power_loss() {
    let cluster = start(SimCluster::new(1, 1), 1, SIMPLE_TABLE);
    run(&cluster, "INSERT INTO k.t (a) VALUES (1)");
    run(&cluster, "INSERT INTO k.t (a) VALUES (2)");
    cluster.crash(0);
    cluster.start(0);
    cluster.await_serving([0]);
    let mut events = sorted_events(&cluster, 0);
    events.dedup();
    assert_eq!(events, ["a=1 operation=2", "a=2 operation=2"]);
}

#[test]
fn replication_repair_and_streaming_add_no_events() {
    let cluster = start(without_hints(4), 3, SIMPLE_TABLE);
    cluster.stop(2);
    (0..40).for_each(|a| run(&cluster, &format!("INSERT INTO k.t (a) VALUES ({a})")));
    let before = sorted_events(&cluster, 0);
    assert_eq!(before.len(), 40);
    cluster.start(2);
    await_members(&cluster, &[0, 1, 2, 3]);
    for a in 0..20 {
        cluster.execute(1, &format!("SELECT * FROM k.t WHERE a = {a}"), Consistency::All).unwrap();
    }
    cluster.admin(2, Repair::default()).unwrap();
    decommission(&cluster, 3, false).unwrap();
    await_members(&cluster, &[0, 1, 2]);
    assert_eq!(cluster.count_rows(2, "SELECT a FROM k.t", Consistency::NodeLocal), 40);
    assert_eq!(sorted_events(&cluster, 0), before);
}

/// Writes a row to node 0 alone, copies it to the others with `copy`, and cuts the power of node 0
/// before it can publish the change.
fn copy_unpublished_write_and_crash(cluster: &SimCluster, copy: fn(&SimCluster)) {
    let node = cluster.node(0);
    let mutation = super::insert_mutation(&node, 7);
    let mutations = [&mutation[..]];
    let origin =
        helenus_replica::WriteOrigin::Coordinator { is_serial: false, request_micros: i64::MAX };
    let write = helenus_replica::ReplicaWrite {
        origin,
        ..helenus_replica::ReplicaWrite::local(&mutations)
    };
    InjectedFault::StallChangePublisher.scope(|| {
        node.services().replica.apply(&write).unwrap();
        drop(node);
        copy(cluster);
        cluster.crash(0);
    });
}

fn read_at_all(cluster: &SimCluster) {
    let rows = cluster.execute(1, "SELECT a FROM k.t WHERE a = 7", Consistency::All).unwrap();
    assert!(!rows.is_empty());
}

/// Returns the log after the only node that captured a change has been removed.
fn lose_the_only_capture(copy: fn(&SimCluster)) -> Vec<String> {
    let cluster = start(without_hints(3), 3, SIMPLE_TABLE);
    let lost = host(&cluster, 0);
    copy_unpublished_write_and_crash(&cluster, copy);
    assert_eq!(sorted_events(&cluster, 1), [""; 0], "node 0 may still return");
    cluster.run_for(Duration::from_secs(30));
    cluster.admin(1, RemoveNode { target: lost.to_string(), force: true }).unwrap();
    assert_eq!(cluster.count_rows(1, "SELECT a FROM k.t", Consistency::NodeLocal), 1);
    let mut events = sorted_events(&cluster, 1);
    events.dedup();
    events
}

#[test]
fn read_repair_is_published_if_its_source_is_lost() {
    assert_eq!(lose_the_only_capture(read_at_all), ["a=7 operation=2"]);
}

#[test]
fn read_repair_of_a_serial_read_is_provisional() {
    let read = |cluster: &SimCluster| {
        // The quorum must include the node that has the row.
        cluster.partition(&[2]);
        let rows = cluster.execute(1, "SELECT a FROM k.t WHERE a = 7", Consistency::Serial);
        assert!(!rows.unwrap().is_empty());
        cluster.heal();
    };
    assert_eq!(lose_the_only_capture(read), ["a=7 operation=2"]);
}

#[test]
fn streaming_requires_a_resync_if_its_source_is_lost() {
    let repair = |cluster: &SimCluster| drop(cluster.admin(1, Repair::default()).unwrap());
    assert_eq!(lose_the_only_capture(repair), ["operation=17"]);
}

#[test]
fn read_repair_is_published_if_its_source_loses_the_write() {
    let cluster = without_hints(3).configure(|_, config| {
        config.commit_log.sync = DurabilityMode::Periodic;
        config.commit_log.sync_period = Duration::from_secs(600);
    });
    let cluster = start(cluster, 3, SIMPLE_TABLE);
    copy_unpublished_write_and_crash(&cluster, read_at_all);
    // A clean restart before the peers reach the node must not hide the loss.
    cluster.partition(&[0]);
    cluster.start(0);
    cluster.await_serving([0]);
    cluster.run_for(PUBLISH_TIME);
    cluster.stop(0);
    cluster.start(0);
    cluster.heal();
    await_members(&cluster, &[0, 1, 2]);
    assert_eq!(cluster.count_rows(0, "SELECT a FROM k.t", Consistency::NodeLocal), 0);
    cluster.run_for(Duration::from_secs(15));
    assert_eq!(sorted_events(&cluster, 1)[0], "a=7 operation=2");
}

/// Loses a copied write while all clocks are ahead, and corrects them before its source returns.
fn check_loss_during_a_clock_jump(holders_restart: bool) {
    let cluster = without_hints(3).configure(|_, config| {
        config.commit_log.sync = DurabilityMode::Periodic;
        config.commit_log.sync_period = Duration::from_secs(600);
    });
    let cluster = start(cluster, 3, SIMPLE_TABLE);
    let jump_micros = 60_000_000;
    step_all(&cluster, jump_micros);
    await_trusted(&cluster);
    copy_unpublished_write_and_crash(&cluster, read_at_all);
    cluster.run_for(Duration::from_secs(30));
    step_all(&cluster, -jump_micros);
    if holders_restart {
        for node in [1, 2] {
            cluster.stop(node);
            cluster.start(node);
        }
    }
    cluster.partition(&[0]);
    cluster.start(0);
    cluster.run_for(Duration::from_secs(60));
    cluster.heal();
    await_members(&cluster, &[0, 1, 2]);
    cluster.run_for(Duration::from_secs(30));
    let events = sorted_events(&cluster, 1);
    assert!(events.iter().any(|event| event == "a=7 operation=2"), "{events:?}");
}

#[test]
fn read_repair_that_is_dated_after_the_restart_of_its_source_is_published() {
    check_loss_during_a_clock_jump(false);
}

#[test]
fn read_repair_that_an_earlier_run_has_misdated_is_published() {
    check_loss_during_a_clock_jump(true);
}

#[test]
fn oversized_read_repair_requires_a_resync_if_its_source_crashes() {
    let table = "CREATE TABLE k.t (a int PRIMARY KEY, v text, w text) WITH cdc = true";
    let cluster = start(without_hints(3), 3, table);
    InjectedFault::StallChangePublisher.scope(|| {
        cluster.stop(1);
        cluster.stop(2);
        for column in ["v", "w"] {
            let update = format!("UPDATE k.t SET {column} = '{}' WHERE a = 7", "x".repeat(10_000));
            cluster.execute(0, &update, Consistency::One).unwrap();
        }
        cluster.start(1);
        cluster.start(2);
        cluster.await_all_up();
        cluster.execute(0, "SELECT * FROM k.t WHERE a = 7", Consistency::All).unwrap();
        cluster.crash(0);
    });
    cluster.run_for(Duration::from_secs(1));
    cluster.start(0);
    cluster.await_all_up();
    cluster.run_for(PUBLISH_TIME);
    let events = events(&cluster, 1, "generation timestamp v w");
    assert!(events.iter().any(|event| event == "operation=17"), "{events:?}");
}

#[test]
fn forced_decommission_leaves_without_a_quorum_for_the_log() {
    let cluster = start(SimCluster::new(1, 2), 2, SIMPLE_TABLE);
    InjectedFault::StallChangePublisher.scope(|| {
        run(&cluster, "INSERT INTO k.t (a) VALUES (1)");
        decommission(&cluster, 1, true).unwrap();
    });
    cluster.ddl(
        "ALTER KEYSPACE k WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}",
    );
    assert_eq!(sorted_events(&cluster, 0)[0], "a=1 operation=2");
}

#[test]
fn write_that_arrives_only_as_a_hint_is_published() {
    let published_count = || {
        let cluster = start(SimCluster::new(1, 2), 1, SIMPLE_TABLE);
        cluster.stop(1);
        for a in 0..20 {
            let insert = format!("INSERT INTO k.t (a) VALUES ({a})");
            cluster.execute(0, &insert, Consistency::Any).unwrap();
        }
        cluster.run_for(Duration::from_secs(120));
        cluster.start(1);
        await_members(&cluster, &[0, 1]);
        cluster.run_for(Duration::from_secs(20));
        assert_eq!(cluster.count_rows(0, "SELECT a FROM k.t", Consistency::All), 20);
        let mut events = sorted_events(&cluster, 0);
        events.dedup();
        events.len()
    };
    assert_eq!(published_count(), 20);
    assert!(InjectedFault::SkipCaptureOfHints.scope(published_count) < 20);
}

#[test]
fn change_that_is_too_large_is_logged_without_its_key() {
    let table = "CREATE TABLE k.t (a text PRIMARY KEY, v text) WITH cdc = true";
    let mut cluster = start(without_hints(2), 2, table);
    // The change waits for a quorum, while the maximum size of a write is lowered.
    cluster.stop(1);
    let insert = format!("INSERT INTO k.t (a, v) VALUES ('secret', '{}')", "x".repeat(12_000));
    cluster.execute(0, &insert, Consistency::One).unwrap();
    cluster.stop(0);
    cluster.machines[0].config.commit_log.segment_size = 16 << 10;
    cluster.restart(0);
    cluster.await_log(0, "cannot represent a change");
    let lines = cluster.logged_by(0);
    let line = lines.iter().find(|line| line.contains("cannot represent a change")).unwrap();
    assert!(line.contains(&helenus_platform::murmur3::token(b"secret").to_string()), "{line}");
    assert!(!line.contains("secret") && !line.contains("736563726574"), "{line}");
}

#[test]
fn split_of_data_centers_is_explained_once() {
    let cluster = super::two_dc_cluster(65, 2, [2, 2]);
    cluster.ddl("ALTER TABLE k.t WITH cdc = true");
    let task = || {
        let tasks = cluster.node(0).task_registry().list();
        tasks.into_iter().find(|task| task.kind == "change capture")
    };
    cluster.partition(&[0, 1]);
    for row in 0..10 {
        let insert = format!("INSERT INTO k.t (a) VALUES ({row})");
        cluster.execute(0, &insert, Consistency::LocalQuorum).unwrap();
    }
    cluster.run_for(Duration::from_secs(360));
    let waiting = task().unwrap().waiting.unwrap();
    assert!(waiting.starts_with("k.t: ") && waiting.contains("start, replace or"), "{waiting}");
    assert!([2, 3].iter().all(|node| waiting.contains(&cluster.ip(*node).to_string())));

    cluster.heal();
    cluster.run_until("the wait ends", || task().unwrap().state.is_finished());
    let lines = cluster.logged_by(0);
    let count = |text: &str| lines.iter().filter(|line| line.contains(text)).count();
    assert_eq!((count("waiting to publish"), count("no longer waiting to publish")), (3, 1));
    assert!(count("WARN") < 20, "{lines:#?}");
}
