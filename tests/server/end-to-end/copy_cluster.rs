//! COPY on three nodes, of which one is dead.

use std::time::Duration;

use helenus_launcher::TempDir;

use crate::cluster::{TestCluster, await_status};
use crate::copy::Fixture;

#[test]
fn rows_and_their_order_survive_a_dead_replica() {
    let cluster = TestCluster::new(&[]);
    let mut nodes = cluster.start([0, 1, 2], Duration::ZERO);
    await_status(&cluster, 0, 3, 0);
    let fixture = Fixture { node: nodes.remove(0), dir: TempDir::new() };
    let table = "(k int PRIMARY KEY, l list<int>)";
    fixture.run(&format!(
        "CREATE KEYSPACE k WITH replication = {{'class': 'NetworkTopologyStrategy', 'datacenter1': 3}};
         CREATE TABLE k.t {table}; CREATE TABLE k.x {table} WITH transactional_mode = 'full'"
    ));
    nodes.remove(0).kill();
    await_status(&cluster, 0, 2, 1);

    // Each key has twelve lines, and the last has the smallest value.
    for (table, keys) in [("t", 200), ("x", 3)] {
        let line = |n: usize| format!("{},[{n}]\n", n % keys);
        fixture.write("in.csv", (0..12 * keys).rev().map(line).collect::<String>());
        fixture.run(&format!("COPY k.{table} FROM 'in.csv'"));
        let exported = fixture.run(&format!("COPY k.{table} TO STDOUT"));
        let mut lines = Vec::from_iter(exported.split_inclusive('\n'));
        let mut expected = Vec::from_iter((0..keys).map(line));
        lines.sort_unstable();
        expected.sort_unstable();
        assert_eq!(lines, expected);
    }
}
