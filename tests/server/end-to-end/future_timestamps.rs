//! A timestamp far in the future is rejected, unless its table already has some.

use helenus_launcher::{Node, TempDir, command, free_address};

use crate::admin::helenus_ok;
use crate::copy::Fixture;

const NANOSECONDS: i64 = 1_800_000_000_000_000_000;
const SCHEMA: &str = "CREATE KEYSPACE k WITH replication = \
    {'class': 'SimpleStrategy', 'replication_factor': 1}; \
    CREATE TABLE k.t (k int PRIMARY KEY, v int); CREATE TABLE k.plain (k int PRIMARY KEY, v int)";

fn start(settings: &[&str]) -> Fixture {
    let dir = TempDir::new();
    Fixture { node: Node::start(dir.path(), settings), dir }
}

/// Returns whether `table` accepts a timestamp in nanoseconds.
fn accepts(fixture: &Fixture, table: &str) -> bool {
    let cql = format!("UPDATE k.{table} USING TIMESTAMP {NANOSECONDS} SET v = 1 WHERE k = 1;");
    let (is_success, _, errors) = fixture.shell(&[], cql.as_bytes());
    assert!(is_success || errors.contains("allow_future_timestamps = true"), "{errors}");
    is_success
}

/// Starts a node in which `k.t` has such a timestamp, but not the option.
fn start_as_cassandra() -> Fixture {
    let fixture = start(&["cql.dialect=cassandra-5"]);
    fixture.run(SCHEMA);
    assert!(accepts(&fixture, "t"));
    fixture
}

#[test]
fn timestamp_in_nanoseconds_needs_the_table_option() {
    let fixture = start(&[]);
    fixture.run(SCHEMA);
    assert!(!accepts(&fixture, "t"));
    let batch = format!(
        "BEGIN BATCH USING TIMESTAMP {NANOSECONDS} INSERT INTO k.plain (k) VALUES (1); \
         DELETE FROM k.t WHERE k = 2; APPLY BATCH;"
    );
    fixture.run("ALTER TABLE k.plain WITH allow_future_timestamps = true");
    assert!(!fixture.shell(&[], batch.as_bytes()).0);
    assert_eq!(fixture.run("SELECT * FROM k.t; SELECT * FROM k.plain"), "");

    assert!(accepts(&fixture, "plain"));
    assert!(fixture.run("DESCRIBE TABLE k.plain").contains("allow_future_timestamps = true"));
    fixture.run("ALTER TABLE k.plain WITH allow_future_timestamps = false");
    assert!(!accepts(&fixture, "plain"));
}

#[test]
fn upgrade_sets_the_option_where_it_is_needed() {
    let dir = TempDir::new();
    let address = free_address();
    let mut older = command(dir.path(), address, &[]);
    older.env("TEST_HELENUS_FEATURE_LEVEL", "4");
    let mut older = Fixture { node: Node::spawn_command(older, address), dir };
    older.node.wait_until_ready();
    older.run(SCHEMA);
    older.node.stop();

    let upgraded = Fixture { node: Node::start(older.dir.path(), &[]), dir: older.dir };
    assert!(accepts(&upgraded, "t"));
    helenus_ok(upgraded.dir.path(), &["finalizeupgrade"]);
    assert!(accepts(&upgraded, "t") && !accepts(&upgraded, "plain"));
}

#[test]
fn restore_sets_the_option_where_it_is_needed() {
    let source = start_as_cassandra();
    let repository = source.dir.path().join("backups").display().to_string();
    helenus_ok(source.dir.path(), &["backup", &repository]);
    let target = start(&[]);
    helenus_ok(target.dir.path(), &["restore", &repository]);
    assert!(accepts(&target, "t") && !accepts(&target, "plain"));
}

#[test]
fn migration_sets_the_option_where_it_is_needed() {
    let source = start_as_cassandra();
    let target = start(&[]);
    let (from, to) = (source.node.address.to_string(), target.node.address.to_string());
    let output = std::process::Command::new(env!("CARGO_BIN_EXE_helenus"))
        .args(["migrate", "--from", &from, "--to", &to])
        .current_dir(target.dir.path())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(target.run("SELECT writetime(v) FROM k.t").contains(&NANOSECONDS.to_string()));
    assert!(accepts(&target, "t") && !accepts(&target, "plain"));
}
