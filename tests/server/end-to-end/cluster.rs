//! Multi-process cluster tests on the loopback address.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use helenus_launcher::{Node, TempDir, free_address, internode_address, seeds_setting};
use scylla::client::session::Session;
use scylla::client::session_builder::SessionBuilder;
use scylla::policies::host_filter::AllowListHostFilter;

use crate::admin::helenus_ok;
use crate::undrop::wait_until;

pub(crate) const NODES: usize = 3;

/// Data directories and addresses for a cluster in which every node is a seed.
pub(crate) struct TestCluster {
    pub(crate) dirs: Vec<TempDir>,
    /// The addresses for clients.
    pub(crate) addresses: Vec<SocketAddr>,
    /// Settings for every node, in addition to the seed list.
    pub(crate) settings: &'static [&'static str],
}

impl TestCluster {
    pub(crate) fn new(settings: &'static [&'static str]) -> TestCluster {
        TestCluster {
            dirs: (0..NODES).map(|_| TempDir::new()).collect(),
            addresses: (0..NODES).map(|_| free_address()).collect(),
            settings,
        }
    }

    /// Gives each node its own IP address and the same port, which works only on Linux. The `scylla`
    /// driver needs that to reach every node, because `system.peers` has no ports.
    pub(crate) fn use_distinct_ips(&mut self) {
        let port = self.addresses[0].port();
        for (host, address) in (1..).zip(&mut self.addresses) {
            *address = SocketAddr::from(([127, 0, 0, host], port));
        }
    }

    pub(crate) fn internode(&self, node: usize) -> SocketAddr {
        internode_address(self.addresses[node])
    }

    pub(crate) fn spawn(&self, node: usize) -> Node {
        let seeds = seeds_setting(&self.addresses);
        let rack = format!("rack=r{node}");
        let mut settings = vec![seeds.as_str(), rack.as_str()];
        settings.extend_from_slice(self.settings);
        Node::spawn_member(self.dirs[node].path(), self.addresses[node], &settings)
    }

    /// Starts the nodes in `order` and waits until all are ready.
    pub(crate) fn start(&self, order: [usize; NODES], pause: Duration) -> Vec<Node> {
        let mut nodes: Vec<(usize, Node)> = Vec::new();
        for node in order {
            nodes.push((node, self.spawn(node)));
            std::thread::sleep(pause);
        }
        nodes.sort_by_key(|(index, _)| *index);
        let mut nodes: Vec<Node> = nodes.into_iter().map(|(_, node)| node).collect();
        nodes.iter_mut().for_each(Node::wait_until_ready);
        nodes
    }
}

/// Starts `size` nodes, each with `spawn(index, directory, address, seeds setting)`, and waits until each
/// sees all of them as normal.
pub(crate) fn start_members(
    size: usize,
    spawn: impl Fn(usize, &Path, SocketAddr, &str) -> Node,
) -> (Vec<Node>, Vec<TempDir>) {
    let addresses: Vec<_> = (0..size).map(|_| free_address()).collect();
    let seeds = seeds_setting(&addresses[..1]);
    let dirs: Vec<_> = (0..size).map(|_| TempDir::new()).collect();
    let mut nodes: Vec<_> =
        (0..size).map(|index| spawn(index, dirs[index].path(), addresses[index], &seeds)).collect();
    nodes.iter_mut().for_each(Node::wait_until_ready);
    for dir in &dirs {
        let status = || helenus_ok(dir.path(), &["status"]);
        wait_until("the cluster", || status().matches("\nUN").count() == size);
    }
    (nodes, dirs)
}

/// Returns a driver session that connects only to `node`.
pub(crate) async fn session(node: &Node) -> Session {
    let filter = AllowListHostFilter::new([node.address]).unwrap();
    let builder = SessionBuilder::new().known_node_addr(node.address);
    builder.host_filter(std::sync::Arc::new(filter)).build().await.unwrap()
}

/// Waits until the driver has discovered all nodes, which `system.peers` must already list.
async fn await_discovery(session: &Session) {
    let peers = session.query_unpaged("SELECT host_id FROM system.peers", ()).await.unwrap();
    assert_eq!(peers.into_rows_result().unwrap().rows_num(), NODES - 1);
    let deadline = Instant::now() + Duration::from_secs(10);
    while session.get_cluster_state().get_nodes_info().len() != NODES {
        assert!(Instant::now() < deadline, "the driver did not discover all nodes");
        // A refresh may return the result of an earlier in-flight one, so retry.
        session.refresh_metadata().await.unwrap();
    }
}

/// Waits until `helenus status` on `node` shows `up` live and `down` dead nodes.
pub(crate) fn await_status(cluster: &TestCluster, node: usize, up: usize, down: usize) {
    let deadline = Instant::now() + Duration::from_secs(15);
    loop {
        let status = helenus_ok(cluster.dirs[node].path(), &["status"]);
        let count = |prefix| status.lines().filter(|line| line.starts_with(prefix)).count();
        if (count("UN"), count("DN")) == (up, down) {
            return;
        }
        assert!(Instant::now() < deadline, "expected {up} up and {down} down:\n{status}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

pub(crate) async fn run(session: &Session, statement: &str) {
    session.query_unpaged(statement, ()).await.unwrap();
}

/// Waits until every node is a metadata voter, so that any one of them may fail.
pub(crate) async fn await_voters(session: &Session) {
    let select = "SELECT value FROM system_views.helenus WHERE name = 'metadata_voters'";
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        let result = session.query_unpaged(select, ()).await.unwrap().into_rows_result().unwrap();
        if result.single_row::<(String,)>().unwrap().0 == NODES.to_string() {
            return;
        }
        assert!(Instant::now() < deadline, "not all nodes became voters");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
async fn cluster_initializes_in_any_start_order_and_shares_schema() {
    for (order, pause) in [([0, 1, 2], 0), ([2, 0, 1], 300)] {
        let mut cluster = TestCluster::new(&[]);
        cluster.use_distinct_ips();
        let mut nodes = cluster.start(order, Duration::from_millis(pause));
        let first_session = session(&nodes[0]).await;
        run(
            &first_session,
            "CREATE KEYSPACE app WITH replication = {'class': 'NetworkTopologyStrategy', \
             'datacenter1': 1}",
        )
        .await;
        run(&first_session, "CREATE TABLE app.t (k int PRIMARY KEY)").await;
        let third_session = session(&nodes[2]).await;
        run(&third_session, "SELECT * FROM app.t").await;

        await_voters(&third_session).await;
        await_discovery(&third_session).await;
        assert!(third_session.await_schema_agreement().await.is_ok());
        await_status(&cluster, 2, NODES, 0);
        // A restarted node catches up on the schema and keeps its identity.
        nodes.remove(1).kill();
        run(&third_session, "CREATE TABLE app.without (k int PRIMARY KEY)").await;
        await_status(&cluster, 2, NODES - 1, 1);
        let mut restarted = cluster.spawn(1);
        restarted.wait_until_ready();
        let second_session = session(&restarted).await;
        run(&second_session, "SELECT * FROM app.without").await;
        run(&second_session, "CREATE TABLE app.u (k int PRIMARY KEY)").await;
        run(&first_session, "SELECT * FROM app.u").await;
        for node in nodes.into_iter().chain([restarted]) {
            assert_eq!(node.stop().code(), Some(0));
        }
    }
}

#[test]
fn node_waiting_for_seeds_stops_on_sigterm() {
    let cluster = TestCluster::new(&[]);
    let node = cluster.spawn(2);
    node.wait_for_log("waiting: ");
    assert_eq!(node.stop().code(), Some(0));
}

const CONDITIONAL_KEYS: i32 = 30;

fn is_applied(result: scylla::response::query_result::QueryResult) -> bool {
    let result = result.into_rows_result().unwrap();
    let first_row = result.rows::<scylla::value::Row>().unwrap().next().unwrap().unwrap();
    first_row.columns[0] == Some(scylla::value::CqlValue::Boolean(true))
}

/// Races conditional writes through all coordinators, then kills a node.
///
/// Returns the number of partitions that then reject a conditional write as unavailable.
async fn check_conditional_writes(replication_factor: usize) -> i32 {
    let cluster = TestCluster::new(&[]);
    let mut nodes = cluster.start([0, 1, 2], Duration::ZERO);
    (0..NODES).for_each(|node| await_status(&cluster, node, NODES, 0));
    let first_session = session(&nodes[0]).await;
    let create = format!(
        "CREATE KEYSPACE app WITH replication = {{'class': 'SimpleStrategy', \
         'replication_factor': {replication_factor}}}"
    );
    run(&first_session, &create).await;
    run(&first_session, "CREATE TABLE app.t (k int PRIMARY KEY, v int)").await;
    let (second_session, third_session) = (session(&nodes[1]).await, session(&nodes[2]).await);
    let sessions = [&first_session, &second_session, &third_session];
    let insert = "INSERT INTO app.t (k, v) VALUES (?, 0) IF NOT EXISTS";
    for key in 0..CONDITIONAL_KEYS {
        // Exactly one of the concurrent inserts is applied.
        let attempts = sessions.map(|session| session.query_unpaged(insert, (key,)));
        let results = futures_util::future::try_join_all(attempts).await.unwrap();
        assert_eq!(results.into_iter().map(is_applied).filter(|applied| *applied).count(), 1);
    }
    for (session, value) in sessions.into_iter().zip([0, 2, 4]) {
        // Covers a statement prepared only on the coordinator, and a batch with unqualified names.
        session.use_keyspace("app", false).await.unwrap();
        let update = "UPDATE t SET v = ? WHERE k = ? IF v = ?";
        let prepared = session.prepare(update).await.unwrap();
        let mut batch = scylla::statement::batch::Batch::default();
        batch.append_statement(update);
        for key in 0..CONDITIONAL_KEYS {
            let values = (value + 1, key, value);
            assert!(is_applied(session.execute_unpaged(&prepared, values).await.unwrap()));
            assert!(!is_applied(session.batch(&batch, (values,)).await.unwrap()));
            let values = (value + 2, key, value + 1);
            assert!(is_applied(session.batch(&batch, (values,)).await.unwrap()));
        }
    }
    nodes.remove(2).kill();
    await_status(&cluster, 0, NODES - 1, 1);
    let mut unavailable = 0;
    for key in 0..CONDITIONAL_KEYS {
        match first_session.query_unpaged("DELETE FROM t WHERE k = ? IF v = 6", (key,)).await {
            Ok(result) => assert!(is_applied(result), "key {key}"),
            Err(error) => {
                assert!(error.to_string().contains("SERIAL"), "{error}");
                unavailable += 1;
            }
        }
    }
    unavailable
}

#[tokio::test]
async fn conditional_writes_at_rf_1_need_the_sole_replica() {
    let unavailable = check_conditional_writes(1).await;
    assert!((1..CONDITIONAL_KEYS).contains(&unavailable), "{unavailable} unavailable");
}

#[tokio::test]
async fn conditional_writes_at_rf_3_tolerate_a_dead_replica() {
    assert_eq!(check_conditional_writes(3).await, 0);
}

/// Runs a traced statement at ALL and returns its session id.
pub(crate) async fn run_traced(session: &Session, text: &str) -> String {
    let mut statement = scylla::statement::Statement::new(text);
    statement.set_consistency(scylla::statement::Consistency::All);
    statement.set_tracing(true);
    session.query_unpaged(statement, ()).await.unwrap().tracing_id().unwrap().to_string()
}

/// Returns the activities that `source` recorded for a trace, as read through `session`.
pub(crate) async fn activities(session: &Session, id: &str, source: &Node) -> Vec<String> {
    let select = format!(
        "SELECT source, source_port, activity FROM system_traces.events WHERE session_id = {id}"
    );
    let result = session.query_unpaged(select, ()).await.unwrap().into_rows_result().unwrap();
    let rows = result.rows::<(IpAddr, i32, String)>().unwrap().map(Result::unwrap);
    let source = internode_address(source.address);
    let rows = rows.filter(|(ip, port, _)| *ip == source.ip() && *port == i32::from(source.port()));
    rows.map(|(.., activity)| activity).collect()
}

#[tokio::test]
async fn traces_include_replica_events_and_survive_a_down_replica() {
    let cluster = TestCluster::new(&[]);
    let mut nodes = cluster.start([0, 1, 2], Duration::ZERO);
    (0..NODES).for_each(|node| await_status(&cluster, node, NODES, 0));
    let (first_session, second_session) = (session(&nodes[0]).await, session(&nodes[1]).await);
    let replication = "{'class': 'SimpleStrategy', 'replication_factor': 3}";
    run(&first_session, &format!("CREATE KEYSPACE app WITH replication = {replication}")).await;
    run(&first_session, "CREATE TABLE app.t (k int PRIMARY KEY)").await;
    let write_trace_id = run_traced(&first_session, "INSERT INTO app.t (k) VALUES (1)").await;
    let read_trace_id = run_traced(&first_session, "SELECT * FROM app.t WHERE k = 1").await;
    let coordinator = format!("/{}", cluster.internode(0));
    let cases = [
        (&write_trace_id, "MUTATION", "Appending to commitlog"),
        (&read_trace_id, "READ", "Read 1 live rows and 0 tombstone cells"),
    ];
    for session in [&first_session, &second_session] {
        for (id, verb, step) in cases {
            assert!(activities(session, id, &nodes[0]).await[0].starts_with("Parsing"));
            for replica in &nodes[1..] {
                let steps = activities(session, id, replica).await;
                assert_eq!(steps[0], format!("{verb} message received from {coordinator}"));
                assert!(steps.iter().any(|activity| activity == step), "{steps:?}");
                assert!(
                    steps.contains(&format!("Enqueuing response to {coordinator}")),
                    "{steps:?}"
                );
            }
        }
    }
    for (filter, count) in [(String::new(), 0), (format!("WHERE session_id = {write_trace_id}"), 1)]
    {
        let select = format!("SELECT * FROM system_traces.sessions {filter}");
        let result = second_session.query_unpaged(select, ()).await.unwrap();
        assert_eq!(result.into_rows_result().unwrap().rows_num(), count);
    }
    nodes.remove(2).kill();
    for source in &nodes {
        assert!(!activities(&second_session, &write_trace_id, source).await.is_empty());
    }
}

#[test]
fn sigterm_stops_a_member_that_is_waiting_for_its_peers() {
    let cluster = TestCluster::new(&[]);
    let nodes = cluster.start([0, 1, 2], Duration::ZERO);
    await_status(&cluster, 0, NODES, 0);
    nodes.into_iter().for_each(Node::kill);
    let node = cluster.spawn(0);
    node.wait_for_log("started gossip");
    assert!(node.stop().success());
    cluster.spawn(0).wait_until_ready();
}
