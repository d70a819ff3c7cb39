//! `cql.dialect` on real processes. `conformance.rs` replays the statements of each dialect.

use cql_lite::wire::Response;
use helenus_client::raw::RawClient;
use helenus_launcher::{Node, TempDir, free_address, seeds_setting};

use crate::admin::helenus_ok;
use crate::demo::wait_until;

fn create_table(client: &mut RawClient) {
    client.run(
        "CREATE KEYSPACE k WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}",
    );
    client.run("CREATE TABLE k.t (k int PRIMARY KEY, v text)");
}

fn error(client: &mut RawClient, statement: &str) -> String {
    match client.query(statement) {
        Response::Error(error) => error.message,
        other => panic!("{statement}: {other:?}"),
    }
}

#[test]
fn unknown_dialect_stops_the_start() {
    let (code, log) = Node::start_failing(TempDir::new().path(), &["cql.dialect=cassandra"]);
    assert!(code != 0 && log.contains("cql.dialect") && log.contains("cassandra-5"), "{log}");
}

#[test]
fn cassandra_dialect_is_named_and_only_the_shell_may_explain() {
    let dir = TempDir::new();
    let node = Node::start(dir.path(), &["cql.dialect=cassandra-5"]);
    let mut shell = RawClient::open_as(node.address, Some("helenus shell"));
    let mut driver = RawClient::open_as(node.address, Some("DataStax Python Driver"));
    create_table(&mut shell);
    let explain = "EXPLAIN SELECT * FROM k.t";
    shell.run(explain);
    assert!(error(&mut driver, explain).contains("cql.dialect = \"cassandra-5\""));
    for client in [&mut shell, &mut driver] {
        let message = error(client, "SELECT * FROM k.t WHERE v != 'a' ALLOW FILTERING");
        assert_eq!(message.matches("Hint:").count(), 1, "{message}");
        assert!(message.contains("cql.dialect"), "{message}");
    }
}

#[test]
fn status_reports_nodes_that_disagree() {
    let dirs = [TempDir::new(), TempDir::new()];
    let addresses = [free_address(), free_address()];
    let seeds = seeds_setting(&addresses);
    let mut nodes =
        [(0, "cql.dialect=helenus"), (1, "cql.dialect=scylladb")].map(|(index, dialect)| {
            Node::spawn_member(dirs[index].path(), addresses[index], &[&seeds, dialect])
        });
    for node in &mut nodes {
        node.wait_until_ready();
    }
    wait_until("the problem", || {
        helenus_ok(dirs[0].path(), &["status"]).contains("Nodes disagree on cql.dialect")
    });
}
