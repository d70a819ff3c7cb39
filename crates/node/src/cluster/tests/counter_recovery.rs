//! Counter correctness after a node loses local shards, through an outdated data directory or a
//! corrupt SSTable.

use cql_lite::wire::{Consistency, ResultBody};

use super::*;
use crate::tests::{run_at, use_runtime};

/// Starts two nodes that both replicate a counter table.
fn two_nodes(seed: u64) -> TestCluster {
    let mut cluster = TestCluster::new(seed, 2);
    (0..2).for_each(|index| cluster.start_node(index, &[0, 1]));
    cluster.run_until("both start", |cluster| (0..2).all(|index| cluster.has_started(index)));
    cluster.run_until("both are normal", |cluster| {
        cluster.normal_count(0) == 2 && cluster.normal_count(1) == 2
    });
    use_runtime(&cluster.runtime);
    let replication = "{'class': 'SimpleStrategy', 'replication_factor': 2}";
    let schema = format!("CREATE KEYSPACE k WITH replication = {replication}");
    run_at(&cluster.node(0), &schema, Consistency::One).unwrap();
    let table = "CREATE TABLE k.c (a int PRIMARY KEY, n counter)";
    run_at(&cluster.node(0), table, Consistency::One).unwrap();
    cluster
}

fn count(cluster: &TestCluster, index: usize) -> i64 {
    match run_at(&cluster.node(index), "SELECT n FROM k.c WHERE a = 1", Consistency::All).unwrap() {
        ResultBody::Rows(rows) => {
            let bytes = rows.iter().next().unwrap()[0].unwrap().to_vec();
            i64::from_be_bytes(bytes.try_into().unwrap())
        }
        other => panic!("{other:?}"),
    }
}

fn increment(cluster: &TestCluster, index: usize, times: usize) {
    for _ in 0..times {
        let cql = "UPDATE k.c SET n = n + 1 WHERE a = 1";
        run_at(&cluster.node(index), cql, Consistency::All).unwrap();
    }
}

/// Peers hold newer shards than the restored node. Incrementing under the same counter id would
/// overwrite them.
#[test]
fn increments_survive_restore_from_old_backup() {
    let mut cluster = two_nodes(31);
    increment(&cluster, 1, 5);

    let restart = |cluster: &mut TestCluster| {
        cluster.start_node(1, &[0, 1]);
        cluster.run_until("node restarts", |cluster| cluster.has_started(1));
        cluster.runtime.run_for(Duration::from_secs(2));
    };
    let node = cluster.node(1);
    cluster.run(async move { node.close().await.unwrap() });
    cluster.crash(1);
    let backup = cluster.machines[1].disk.fork(5);
    restart(&mut cluster);
    let generation = cluster.node(1).identity().counter_generation;
    increment(&cluster, 1, 10);
    assert_eq!([count(&cluster, 0), count(&cluster, 1)], [15, 15]);

    cluster.crash(1);
    cluster.machines[1].disk = backup;
    restart(&mut cluster);
    assert!(cluster.node(1).identity().counter_generation > generation);
    increment(&cluster, 1, 1);
    assert_eq!([count(&cluster, 0), count(&cluster, 1)], [16, 16]);
    // A later clean restart does not renew the counter id again.
    let generation = cluster.node(1).identity().counter_generation;
    let node = cluster.node(1);
    cluster.run(async move { node.close().await.unwrap() });
    cluster.crash(1);
    restart(&mut cluster);
    assert_eq!(cluster.node(1).identity().counter_generation, generation);
}

/// Peers still hold the shards that were in the corrupt SSTable.
#[test]
fn increments_survive_quarantined_sstable() {
    let cluster = two_nodes(32);
    increment(&cluster, 1, 5);
    let node = cluster.node(1);
    let table = node.metadata().schema().table("k", "c").unwrap().id;
    let flushed = node.engine().flush(Some(table)).unwrap();
    cluster.run_until("flush completes", |_| node.engine().is_flushed(Some(table), flushed));
    let (file, bytes) = node.engine().table_files(table).pop().unwrap();
    let disk = &cluster.machines[1].disk;
    let path = format!("/data/engine/tables/{:08x}/{file}", table.0);
    disk.flip_bit(path.as_ref(), bytes * 4).unwrap();
    node.quarantine(&[file]).unwrap();
    increment(&cluster, 1, 1);
    assert_eq!([count(&cluster, 0), count(&cluster, 1)], [6, 6]);
}
