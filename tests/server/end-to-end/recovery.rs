//! Recovery from lost disks with real processes; the procedures are those of docs/operate/troubleshooting.md.

use std::net::SocketAddr;
use std::time::Duration;

use helenus_launcher::{Node, TempDir};
use scylla::client::session::Session;
use scylla::statement::{Consistency, Statement};

use crate::admin::{helenus, helenus_ok};
use crate::cluster::{NODES, TestCluster, await_status, await_voters, run, session};

const SETTINGS: &[&str] = &["cluster.replace_delay=1s"];
const ROWS: i32 = 100;

async fn create_table(session: &Session) {
    let replication = "{'class': 'NetworkTopologyStrategy', 'datacenter1': 3}";
    run(session, &format!("CREATE KEYSPACE app WITH replication = {replication}")).await;
    run(session, "CREATE TABLE app.t (k int PRIMARY KEY)").await;
}

async fn insert(session: &Session, keys: std::ops::Range<i32>, consistency: Consistency) {
    let mut insert = Statement::new("INSERT INTO app.t (k) VALUES (?)");
    insert.set_consistency(consistency);
    for key in keys {
        session.query_unpaged(insert.clone(), (key,)).await.unwrap();
    }
}

async fn count_rows_at_one(node: &Node) -> i32 {
    let mut select = Statement::new("SELECT k FROM app.t");
    select.set_consistency(Consistency::One);
    let result = session(node).await.query_unpaged(select, ()).await.unwrap();
    result.into_rows_result().unwrap().rows_num().try_into().unwrap()
}

/// Starts three nodes that each hold `ROWS` rows.
async fn populated_cluster() -> (TestCluster, [Node; NODES]) {
    let cluster = TestCluster::new(SETTINGS);
    let nodes = cluster.start([0, 1, 2], Duration::ZERO);
    let session = session(&nodes[0]).await;
    await_voters(&session).await;
    create_table(&session).await;
    insert(&session, 0..ROWS, Consistency::All).await;
    (cluster, nodes.try_into().ok().unwrap())
}

#[tokio::test]
async fn node_that_lost_its_disk_replaces_itself() {
    let (mut cluster, [first, second, third]) = populated_cluster().await;
    first.kill();
    let old_dir = std::mem::replace(&mut cluster.dirs[0], TempDir::new());
    let mut first = cluster.spawn(0);
    first.wait_until_ready();
    await_status(&cluster, 2, NODES, 0);

    // The old disk turns up in another machine.
    let (code, message) =
        Node::start_failing(old_dir.path(), &["listen.storage_port=17923", "rack=r0"]);
    assert!(code == 1 && message.contains("was replaced by the node at"), "{message}");

    second.stop();
    insert(&session(&third).await, ROWS..2 * ROWS, Consistency::Quorum).await;
    third.stop();
    await_status(&cluster, 0, 1, 2);
    assert_eq!(count_rows_at_one(&first).await, 2 * ROWS);
}

#[tokio::test]
async fn cluster_recovers_from_lost_metadata_majority() {
    let (mut cluster, [first, second, third]) = populated_cluster().await;
    let lost = [0, 1].map(|node| cluster.internode(node).to_string());
    let survivor = cluster.dirs[2].path().to_owned();
    first.kill();
    let (code, _, error) = helenus(&survivor, &["recovermetadata", &lost[0]]);
    assert!(code == 1 && error.contains("no recovery is needed"), "{error}");
    second.kill();

    cluster.dirs[0] = TempDir::new();
    let mut first = cluster.spawn(0);
    first.wait_for_log("helenus recovermetadata");
    for command in ["ready", "status"] {
        let (code, _, error) = helenus(cluster.dirs[0].path(), &[command]);
        assert!(code == 1 && error.contains("1 of 3 metadata voters"), "{error}");
    }

    let output = helenus_ok(&survivor, &["recovermetadata", &lost[0], &lost[1]]);
    assert_eq!(output.matches("Lost: ").count(), 2, "{output}");
    run(&session(&third).await, "CREATE TABLE app.u (k int PRIMARY KEY)").await;
    await_status(&cluster, 2, 1, 2);
    for address in [&lost[1], &lost[0]] {
        helenus_ok(&survivor, &["removenode", "--force", address]);
    }
    first.wait_until_ready();
    await_status(&cluster, 2, 2, 0);
    third.stop();
    await_status(&cluster, 0, 1, 1);
    assert_eq!(count_rows_at_one(&first).await, ROWS);
}

#[tokio::test]
async fn wiped_only_seed_restarts_itself_and_rejoins() {
    let (mut cluster, [first, second, third]) = populated_cluster().await;
    let address: SocketAddr = first.address;
    // Otherwise they might reach the node before it initializes a cluster.
    second.pause();
    third.pause();
    first.kill();
    cluster.dirs[0] = TempDir::new();
    let lost_and_found = cluster.dirs[0].path().join("data/lost+found");
    std::fs::create_dir_all(&lost_and_found).unwrap();
    let seeds = format!("cluster.seeds={}", cluster.internode(0));
    let settings = ["rack=r0", SETTINGS[0], &seeds];
    let first = Node::spawn_member(cluster.dirs[0].path(), address, &settings);
    first.wait_for_log("initialized a new cluster");
    second.resume();
    third.resume();
    first.wait_for_log("abandoning the second cluster");
    first.wait_for_log("registered with the cluster");
    await_status(&cluster, 1, NODES, 0);
    assert!(cluster.dirs[0].path().join("data/abandoned").is_dir());
    assert!(lost_and_found.is_dir());
}
