//! Requests through a healthy coordinator, node 0, while another node is sick.

use std::time::Duration;

use cql_lite::wire::Consistency::{self, All, EachQuorum, One, Quorum, Serial};
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::net::Latency;
use helenus_sim::SimCluster;

const SICK: usize = 1;
const KEYS: usize = 16;
const DETECTION_TIME: Duration = Duration::from_secs(5);

fn start(seed: u64, nodes: usize) -> SimCluster {
    let cluster = SimCluster::new(seed, nodes).start_all();
    cluster.create_keyspace("k", nodes.min(3));
    create_tables(&cluster);
    cluster
}

fn create_tables(cluster: &SimCluster) {
    cluster.ddl(
        "CREATE TABLE k.t (a int PRIMARY KEY, tag int, n int, l list<int>, v vector<float, 2>)",
    );
    cluster.ddl("CREATE TABLE k.c (a int PRIMARY KEY, n counter)");
    cluster.ddl("CREATE INDEX ON k.t (tag) USING 'sai'");
    cluster.ddl("CREATE INDEX ON k.t (v) USING 'sai'");
    for key in 0..KEYS {
        let cql = format!("INSERT INTO k.t (a, tag, l, v) VALUES ({key}, 1, [0], [1, {key}])");
        run(cluster, &cql, All);
    }
}

#[track_caller]
fn run(cluster: &SimCluster, cql: &str, consistency: Consistency) -> usize {
    let (rows, latency) = cluster.timed(|| cluster.count_rows(0, cql, consistency));
    assert!(latency < Duration::from_secs(3), "{cql} took {latency:?}");
    rows
}

fn scan(cluster: &SimCluster, consistency: Consistency) {
    assert_eq!(run(cluster, "SELECT a FROM k.t", consistency), KEYS);
    assert_eq!(run(cluster, "SELECT a FROM k.t WHERE tag = 1", consistency), KEYS);
    assert_eq!(run(cluster, "SELECT count(*) FROM k.t GROUP BY a", consistency), KEYS);
    assert_eq!(run(cluster, "SELECT a FROM k.t ORDER BY v ANN OF [1, 1] LIMIT 99", One), KEYS);
}

fn write_batches(cluster: &SimCluster, consistency: Consistency) {
    for key in 1..KEYS {
        let update = "UPDATE k.t SET n = 1 WHERE a =";
        run(cluster, &format!("BEGIN BATCH {update} 0; {update} {key}; APPLY BATCH"), consistency);
    }
}

fn increment_counters(cluster: &SimCluster, consistency: Consistency) {
    for key in 0..KEYS {
        run(cluster, &format!("UPDATE k.c SET n = n + 1 WHERE a = {key}"), consistency);
    }
}

fn read_before_write(cluster: &SimCluster, consistency: Consistency) {
    for key in 0..KEYS / 2 {
        run(cluster, &format!("UPDATE k.t SET l[0] = 1 WHERE a = {key}"), consistency);
        run(cluster, &format!("UPDATE k.t SET n = 2 WHERE a = {key} IF tag = 1"), consistency);
        assert_eq!(run(cluster, &format!("SELECT n FROM k.t WHERE a = {key}"), Serial), 1);
    }
}

fn sick_peers(cluster: &SimCluster) -> i64 {
    cluster.node(0).managed().replication.as_ref().unwrap().read_metrics.sick_peers.get()
}

fn await_recovery(cluster: &SimCluster) {
    cluster.await_all_up();
    cluster.run_for(Duration::from_secs(2));
    cluster.run_until("probes show that all peers have recovered", || sick_peers(cluster) == 0);
}

/// Runs `workload` under each fault, on a coordinator that has been idle since the fault began.
/// Returns the number of runs.
fn survive_faults(cluster: &SimCluster, workload: fn(&SimCluster, Consistency)) -> usize {
    let group = &cluster.machines[SICK].group;
    let faults: [(&str, &dyn Fn()); 5] = [
        ("stalled disk", &|| group.stall_workers(true)),
        ("one-way link", &|| cluster.partition_one_way(0, SICK)),
        ("only the coordinator is reachable", &|| {
            for other in SICK + 1..cluster.machines.len() {
                cluster.partition_one_way(SICK, other);
            }
        }),
        ("pause", &|| group.pause()),
        ("failed disk", &|| cluster.disk(SICK).fail_after_io_ops(0, std::io::ErrorKind::Other)),
    ];
    for (name, inject) in faults {
        group.stall_workers(false);
        group.resume();
        cluster.heal();
        await_recovery(cluster);
        tracing::info!(name, "injecting a fault");
        inject();
        cluster.run_for(DETECTION_TIME);
        workload(cluster, Quorum);
    }
    faults.len()
}

#[test]
fn scans_survive_a_sick_replica() {
    let cluster = start(1, 5);
    cluster.partition_one_way(0, SICK);
    let scan_without_spares = || cluster.execute(0, "SELECT a FROM k.t", Quorum);
    InjectedFault::IgnoreSickReplicas.scope(scan_without_spares).unwrap_err();
    survive_faults(&cluster, scan);
}

#[test]
fn batches_and_transactions_survive_a_sick_replica() {
    survive_faults(&start(2, 5), |cluster, consistency| {
        write_batches(cluster, consistency);
        read_before_write(cluster, consistency);
    });
}

#[test]
fn counters_avoid_a_sick_leader_and_count_once() {
    let cluster = start(3, 5);
    let count = survive_faults(&cluster, increment_counters);
    let cql = format!("SELECT a FROM k.c WHERE n = {count} ALLOW FILTERING");
    assert_eq!(run(&cluster, &cql, Quorum), KEYS);
}

#[test]
fn small_cluster_stores_batches_on_the_coordinator() {
    for (nodes, consistency) in [(3, Quorum), (2, One)] {
        let cluster = start(4, nodes);
        cluster.machines[SICK].group.stall_workers(true);
        write_batches(&cluster, consistency);
        cluster.kill(SICK);
        write_batches(&cluster, consistency);
        cluster.run_for(Duration::from_secs(20));
        write_batches(&cluster, consistency);
    }
}

#[test]
fn each_quorum_uses_a_spare_in_the_same_data_center() {
    let cluster = SimCluster::new(5, 6).configure(|node, config| {
        config.data_center = ["near", "far"][node % 2].to_owned();
    });
    let cluster = cluster.start_all();
    cluster.ddl("CREATE KEYSPACE k WITH replication = {'class': 'NetworkTopologyStrategy', 'near': 3, 'far': 3}");
    create_tables(&cluster);
    cluster.partition_one_way(0, SICK);
    for key in 0..KEYS {
        assert_eq!(run(&cluster, &format!("SELECT a FROM k.t WHERE a = {key}"), EachQuorum), 1);
    }
    write_batches(&cluster, EachQuorum);
    // Four replicas respond, but only one of them in the far data center.
    cluster.ddl("ALTER TABLE k.t WITH speculative_retry = 'ALWAYS'");
    cluster.partition_one_way(0, SICK + 2);
    cluster.execute(0, "SELECT a FROM k.t WHERE a = 0", EachQuorum).unwrap_err();
}

/// Returns the 99th percentiles of writes and of reads, over longer than a replica's score lasts.
fn p99(cluster: &SimCluster) -> [Duration; 2] {
    const REQUESTS: usize = 200;
    let mut latencies = [Vec::new(), Vec::new()];
    for request in 0..REQUESTS {
        for (cql, latencies) in
            ["UPDATE k.t SET n = 3", "SELECT n FROM k.t"].iter().zip(&mut latencies)
        {
            let cql = format!("{cql} WHERE a = {}", request % KEYS);
            latencies.push(cluster.timed(|| run(cluster, &cql, Quorum)).1);
        }
        cluster.run_for(Duration::from_millis(60));
    }
    latencies.map(|mut latencies| *latencies.select_nth_unstable(REQUESTS * 99 / 100).1)
}

#[test]
fn slow_link_or_disk_does_not_raise_p99() {
    let cluster = start(6, 5);
    let disk_delay = Duration::from_micros(300);
    for machine in &cluster.machines {
        machine.group.set_worker_delay(disk_delay);
    }
    let healthy = p99(&cluster);
    for (link_factor, disk_factor) in [(100, 1), (1, 100)] {
        let normal = Latency::default();
        let link =
            Latency { min: normal.min * link_factor, max: normal.max * link_factor, ..normal };
        for other in cluster.nodes().filter(|node| *node != SICK) {
            cluster.set_latency(SICK, other, link);
        }
        cluster.machines[SICK].group.set_worker_delay(disk_delay * disk_factor);
        cluster.run_until("the slow node is detected", || {
            run(&cluster, "SELECT a FROM k.t", Quorum);
            sick_peers(&cluster) == 1
        });
        let slow = p99(&cluster);
        println!("p99 of writes and reads: {slow:?}, {healthy:?} when healthy");
        assert!(slow[0] <= healthy[0] * 3 && slow[1] <= healthy[1] * 3);
    }
    cluster.machines[SICK].group.set_worker_delay(disk_delay);
    await_recovery(&cluster);
    cluster.run_for(Duration::from_secs(11));
    let probes =
        || cluster.node(0).managed().replication.as_ref().unwrap().read_metrics.probes.get();
    let before = probes();
    cluster.run_for(Duration::from_secs(2));
    assert_eq!(probes(), before, "an idle, healthy cluster sends no probes");
}
