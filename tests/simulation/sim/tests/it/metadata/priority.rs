//! Background work and DDL share the metadata log, and DDL comes first.

use helenus_cluster::error::MetadataError;
use helenus_cluster::view_build::ScanKind;
use helenus_platform::fault_injection::InjectedFault;

use super::*;

fn set_delay(cluster: &SimCluster, delay: Duration) {
    let latency = Latency { min: delay, max: delay, ..Latency::default() };
    for node in cluster.nodes() {
        for peer in 0..node {
            cluster.set_latency(node, peer, latency);
        }
    }
}

/// Returns the time that a `CREATE TABLE` takes on `node`, after a pause. It may also time out.
fn time_ddl(cluster: &SimCluster, node: usize) -> Duration {
    cluster.run_for(Duration::from_millis(730));
    let cql = format!("CREATE TABLE k.t{} (a int PRIMARY KEY)", cluster.now().as_millis());
    let (result, elapsed) = cluster.timed(|| cluster.execute(node, &cql, Consistency::One));
    assert!(result.is_ok() || elapsed >= Duration::from_secs(10), "{:?}", result.err());
    elapsed
}

fn usual_ddl_time(cluster: &SimCluster, node: usize) -> Duration {
    (0..3).map(|_| time_ddl(cluster, node)).sum::<Duration>() / 3
}

fn running_fills(cluster: &SimCluster) -> usize {
    let state = state(cluster, 0);
    let builds = state.schema.views().map(|view| state.view_build(view.id));
    builds.filter(|build| build.running(ScanKind::Fill).is_some()).count()
}

#[test]
fn replacement_with_many_views_does_not_delay_ddl() {
    let views = std::env::var("HELENUS_VIEWS").map_or(200, |views| views.parse().unwrap());
    let cluster =
        SimCluster::new(65, 4).configure(|_, config| config.cluster.tokens.num_tokens = 1);
    let cluster = cluster.start_all();
    await_voters(&cluster, 4);
    cluster.create_keyspace("k", 3);
    cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY, v int)");
    for view in 0..views {
        cluster.ddl(&format!(
            "CREATE MATERIALIZED VIEW k.v{view} AS SELECT * FROM k.t \
             WHERE v IS NOT NULL AND a IS NOT NULL PRIMARY KEY (v, a)"
        ));
    }
    cluster.run_until("the views are built", || running_fills(&cluster) == 0);
    set_delay(&cluster, Duration::from_millis(50));
    // Node 0 is the leader.
    let usual = [0, 1].map(|node| usual_ddl_time(&cluster, node));

    let old_host = cluster.node(3).identity().host_id;
    cluster.destroy(3);
    // Until then, a statement also waits for the dead node's probes to time out.
    cluster.run_until("node 3 is down", || {
        (0..3).all(|node| !cluster.node(node).managed().membership.liveness.is_up(&old_host))
    });
    cluster.start_empty(3);
    let mut slowest = [Duration::ZERO; 2];
    let mut rounds_during_fills = 0;
    let deadline = cluster.now() + Duration::from_secs(300);
    while rounds_during_fills == 0 || running_fills(&cluster) > 0 {
        for (node, slowest) in slowest.iter_mut().enumerate() {
            *slowest = time_ddl(&cluster, node).max(*slowest);
        }
        rounds_during_fills += usize::from(running_fills(&cluster) > 0);
        assert!(cluster.now() < deadline, "the views are not filled again");
    }
    println!("usual: {usual:?}, slowest: {slowest:?}, {rounds_during_fills} rounds during fills");
    assert!(slowest[0] <= 3 * usual[0] && slowest[1] <= 3 * usual[1], "{slowest:?} {usual:?}");
    for node in cluster.nodes() {
        assert_eq!(cluster.node(node).metadata().stats().commit_timeouts, 0);
    }
}

/// Has every node commit without a break. Returns the ratio of the slowest DDL to the usual one.
fn ddl_slowdown_in_saturated_log() -> f64 {
    let cluster = start_cluster(66, 3, 3);
    cluster.create_keyspace("k", 3);
    set_delay(&cluster, Duration::from_millis(50));
    let usual = [0, 1].map(|node| usual_ddl_time(&cluster, node));
    let mut failures = Vec::new();
    for node in cluster.nodes().map(|node| cluster.node(node)) {
        failures.push(cluster.spawn(async move {
            let record = Change::RepairSequence { host: node.identity().host_id, sequence: 0 };
            let plan = |_: &ClusterState| Ok::<_, MetadataError>(vec![record.clone()]);
            while node.metadata().commit(plan).await.is_ok() {}
        }));
    }
    let mut slowdown: f64 = 0.0;
    for node in [0, 1].repeat(6) {
        slowdown = slowdown.max(time_ddl(&cluster, node).div_duration_f64(usual[node]));
        if slowdown > 3.0 {
            return slowdown;
        }
    }
    assert!(failures.iter().all(|failure| failure.get().is_none()), "background work starves");
    slowdown
}

#[test]
fn ddl_overtakes_background_work_that_saturates_the_log() {
    let slowdown = ddl_slowdown_in_saturated_log();
    let without_priority = InjectedFault::DdlWithoutPriority.scope(ddl_slowdown_in_saturated_log);
    println!("slowdown: {slowdown:.1}, without priority: {without_priority:.1}");
    assert!(slowdown <= 3.0 && without_priority > 3.0, "{slowdown} {without_priority}");
}

#[test]
fn timeout_with_all_voters_up_does_not_blame_the_majority() {
    let cluster = start_cluster(67, 3, 3);
    set_delay(&cluster, Duration::from_millis(50));
    let node = cluster.node(1);
    let result = cluster.block_on(async move {
        let record = Change::RepairSequence { host: node.identity().host_id, sequence: 0 };
        let plan = |_: &ClusterState| Ok::<_, MetadataError>(vec![record.clone()]);
        node.metadata().change_with_timeout(Duration::from_millis(10), plan).await
    });
    let error = result.unwrap_err().to_string();
    assert!(error.contains(&format!("leader, {}", cluster.ip(0))), "{error}");
    assert!(!error.contains("majority"), "{error}");
}
