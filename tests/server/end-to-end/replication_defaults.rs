//! A cluster has the replicas that were asked for, and its voters survive the loss of a site.

use helenus_launcher::{Node, TempDir, free_address, seeds_setting};

use crate::admin::{helenus, helenus_ok};
use crate::backup::Cluster;
use crate::copy::Fixture;

fn replication(factors: &str) -> String {
    format!("replication = {{'class': 'NetworkTopologyStrategy', {factors}}}")
}

/// Starts a node in each of `data_centers`, one after the other.
fn start(data_centers: &[&str]) -> Vec<Fixture> {
    let addresses: Vec<_> = data_centers.iter().map(|_| free_address()).collect();
    let seeds = seeds_setting(&addresses[..1]);
    let mut fixtures = Vec::new();
    for (name, address) in data_centers.iter().zip(addresses) {
        let dir = TempDir::new();
        let location = format!("data_center={name}");
        let mut node = Node::spawn_member(dir.path(), address, &[&seeds, &location]);
        node.wait_until_ready();
        fixtures.push(Fixture { node, dir });
    }
    fixtures
}

#[test]
fn schema_changes_after_the_loss_of_the_largest_data_center() {
    let mut nodes = start(&["a", "a", "a", "b", "c"]);
    let survivors = nodes.split_off(3);
    for lost in nodes {
        lost.node.kill();
    }
    let create = format!("CREATE KEYSPACE k WITH {};", replication("'b': 1"));
    let (is_success, _, errors) = survivors[0].shell(&[], create.as_bytes());
    assert!(is_success, "{errors}");
}

#[test]
fn replication_factor_rises_and_never_falls_implicitly() {
    let nodes = start(&["a", "a", "b"]);
    let alter = |factors: &str| {
        let cql = format!("ALTER KEYSPACE k WITH {}; DESCRIBE KEYSPACE k;", replication(factors));
        let (_, out, errors) = nodes[0].shell(&[], cql.as_bytes());
        out + &errors
    };
    nodes[0].run(&format!("CREATE KEYSPACE k WITH {}", replication("'a': 1")));
    let output = alter("'replication_factor': 2, 'b': 1");
    assert!(output.contains("'a': '1', 'b': '1'"), "a data center is added: {output}");
    assert!(output.contains("keeps replication factor 1 in data center a"), "{output}");
    let output = alter("'replication_factor': 2, 'b': 1");
    assert!(output.contains("'a': '2', 'b': '1'"), "{output}");
    let output = alter("'replication_factor': 1");
    let explicit = format!("ALTER KEYSPACE k WITH {}", replication("'a': 1, 'b': 1"));
    assert!(output.contains(&explicit), "{output}");

    let simple = "{'class': 'SimpleStrategy', 'replication_factor': 2}";
    nodes[0].run(&format!("DROP KEYSPACE k; CREATE KEYSPACE k WITH replication = {simple}"));
    let output = alter("'replication_factor': 1");
    assert!(output.contains(&explicit), "{output}");
}

#[test]
fn only_replica_is_not_spare() {
    let Cluster { nodes, dirs } = Cluster::start(3);
    let first = nodes.into_iter().zip(dirs).map(|(node, dir)| Fixture { node, dir });
    let nodes: Vec<Fixture> = first.collect();
    let dir = nodes[0].dir.path();
    nodes[0].run(&format!("CREATE KEYSPACE k WITH {}", replication("'replication_factor': 1")));
    helenus_ok(dir, &["canstop"]);
    nodes[0].run("CREATE TABLE k.t (k int PRIMARY KEY)");
    let (code, out, error) = helenus(dir, &["canstop"]);
    assert!(code == 1 && error.contains("only replica of rows of keyspace k"), "{out}{error}");
    let output = helenus_ok(dir, &["canstop", "--allow-unavailable"]);
    assert!(output.contains("keyspace k") && !output.contains("spare"), "{output}");
}
