//! Reads stay in the coordinator's rack, unless its replica there is slow or down.

use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_platform::net::Latency;
use helenus_sim::SimCluster;

use super::whole_files::metric;

const ROWS: usize = 60;
/// The coordinator is node 0.
const RACK_MATE: usize = 3;

fn start() -> SimCluster {
    let cluster = SimCluster::new(1, 6)
        .configure(|node, config| {
            config.rack = format!("rack{}", node % 3);
            // Otherwise the counts would be rounded.
            config.set("cluster.internode_compression", "none").unwrap();
        })
        .start_all();
    let replication = "{'class': 'NetworkTopologyStrategy', 'replication_factor': 3}";
    cluster.ddl(&format!("CREATE KEYSPACE k WITH replication = {replication}"));
    cluster.ddl("CREATE TABLE k.t (k int PRIMARY KEY, g int, v text)");
    cluster.ddl("CREATE INDEX ON k.t (g)");
    cluster.ddl(
        "CREATE MATERIALIZED VIEW k.by_g AS SELECT * FROM k.t \
         WHERE g IS NOT NULL AND k IS NOT NULL PRIMARY KEY (g, k)",
    );
    cluster.await_all_up();
    for k in 0..ROWS {
        let cql = format!("INSERT INTO k.t (k, g, v) VALUES ({k}, 1, '{}')", "x".repeat(2000));
        cluster.execute(0, &cql, Consistency::All).unwrap();
    }
    // Lets the index and the view be built, and marks of missed writes expire.
    cluster.run_for(Duration::from_secs(30));
    cluster
}

/// Returns the bytes that the other racks have sent to that of the coordinator for reads.
fn bytes_from_other_racks(cluster: &SimCluster) -> f64 {
    let name = "helenus_internode_rack_sent_bytes_total{to_data_center=\"datacenter1\",\
                to_rack=\"rack0\",kind=\"read\"}";
    [1, 2, 4, 5].into_iter().map(|node| metric(cluster, node, name)).sum()
}

fn read_each_key(cluster: &SimCluster, consistency: Consistency) -> usize {
    let read = |k| cluster.count_rows(0, &format!("SELECT * FROM k.t WHERE k = {k}"), consistency);
    (0..ROWS).map(read).sum()
}

#[test]
fn rows_come_from_the_own_rack_while_it_is_healthy() {
    let cluster = start();
    let set_latency = |node, micros| {
        let delay = Duration::from_micros(micros);
        let latency = Latency { min: delay, max: delay, spike_probability: 0.0, spike_max: delay };
        cluster.set_latency(0, node, latency);
    };
    for node in 1..6 {
        set_latency(node, 200);
    }
    let keys = Vec::from_iter((0..ROWS).map(|k| k.to_string())).join(", ");
    for (consistency, share_max) in [(Consistency::One, 0.0), (Consistency::Quorum, 0.1)] {
        let check = |name: &str, read: &dyn Fn() -> usize| {
            let before = bytes_from_other_racks(&cluster);
            assert_eq!(read(), ROWS, "{name}");
            let share = (bytes_from_other_racks(&cluster) - before) / (ROWS * 2000) as f64;
            assert!(share <= share_max, "{name} at {consistency:?}: {share}");
        };
        check("each key", &|| read_each_key(&cluster, consistency));
        for cql in [
            "SELECT * FROM k.t",
            &format!("SELECT * FROM k.t WHERE k IN ({keys})"),
            "SELECT * FROM k.t WHERE g = 1",
            "SELECT * FROM k.by_g WHERE g = 1",
            "SELECT k, max(v) FROM k.t GROUP BY k",
        ] {
            check(cql, &|| cluster.count_rows(0, cql, consistency));
        }
    }

    let pass_time = || cluster.timed(|| read_each_key(&cluster, Consistency::One)).1;
    let healthy_time = pass_time();
    for micros in [3_000, 50_000] {
        set_latency(RACK_MATE, micros);
        for _ in 0..10 {
            pass_time();
            cluster.run_for(Duration::from_millis(300));
        }
        assert!(pass_time() < 2 * healthy_time, "a replica {micros} µs away is avoided");
    }
    set_latency(RACK_MATE, 200);
    cluster.run_for(Duration::from_secs(15));
    let before = bytes_from_other_racks(&cluster);
    pass_time();
    assert!(bytes_from_other_racks(&cluster) <= before, "the reads return");
    cluster.kill(RACK_MATE);
    assert_eq!(read_each_key(&cluster, Consistency::Quorum), ROWS);
}
