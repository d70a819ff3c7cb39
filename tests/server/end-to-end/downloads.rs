//! A restore from an S3 server downloads little more than the repository, even if it is repeated.

use std::net::SocketAddr;

use helenus_launcher::{Node, TempDir, free_address, member_command, seeds_setting};
use scylla::statement::{Consistency, Statement};

use crate::admin::helenus_ok;
use crate::backup::Cluster;
use crate::cluster::{run, session};
use crate::object_stores::{Proxy, value, variable, wait_until};

const SETTINGS: [&str; 3] =
    ["repair.enabled=false", "cluster.max_hint_window=0s", "memory_limit=256MiB"];

fn spawn(proxy: &Proxy, dir: &TempDir, address: SocketAddr, seed: SocketAddr) -> Node {
    let seeds = seeds_setting(&[seed]);
    let mut command = member_command(dir.path(), address, &[&SETTINGS[..], &[&seeds]].concat());
    command.env("AWS_ENDPOINT_URL", &proxy.url).env("no_proxy", "*").env("NO_PROXY", "*");
    Node::spawn_command(command, address)
}

/// Adds `nodes` to the running nodes of `cluster`, and waits until all see each other.
fn add_nodes(cluster: &mut Cluster, mut nodes: Vec<Node>) {
    nodes.iter_mut().for_each(Node::wait_until_ready);
    cluster.nodes.extend(nodes);
    for dir in &cluster.dirs {
        let up = || helenus_ok(dir.path(), &["status"]).matches("\nUN").count();
        wait_until("all nodes", || up() == cluster.dirs.len());
    }
}

fn start(proxy: &Proxy, size: usize) -> Cluster {
    let addresses: Vec<_> = (0..size).map(|_| free_address()).collect();
    let dirs: Vec<_> = (0..size).map(|_| TempDir::new()).collect();
    let nodes = dirs.iter().zip(&addresses).map(|(dir, at)| spawn(proxy, dir, *at, addresses[0]));
    let nodes = nodes.collect();
    let mut cluster = Cluster { nodes: Vec::new(), dirs };
    add_nodes(&mut cluster, nodes);
    cluster
}

async fn insert(node: &Node, keys: std::ops::Range<i32>, consistency: Consistency) {
    let session = session(node).await;
    let mut insert = session.prepare("INSERT INTO k.t (k, v) VALUES (?, ?)").await.unwrap();
    insert.set_consistency(consistency);
    for key in keys {
        session.execute_unpaged(&insert, (key, value(key))).await.unwrap();
    }
}

/// Starts a cluster in which every node is a replica of `rows` rows.
async fn populate(proxy: &Proxy, size: usize, rows: i32) -> Cluster {
    let cluster = start(proxy, size);
    let session = session(&cluster.nodes[0]).await;
    let replication = format!("{{'class': 'SimpleStrategy', 'replication_factor': {size}}}");
    run(&session, &format!("CREATE KEYSPACE k WITH replication = {replication}")).await;
    run(&session, "CREATE TABLE k.t (k int PRIMARY KEY, v blob)").await;
    insert(&cluster.nodes[0], 0..rows, Consistency::All).await;
    cluster
}

/// Returns the repository's URL and size.
fn back_up(cluster: &Cluster) -> (String, f64) {
    let prefix = cluster.dirs[0].path().file_name().unwrap().display();
    let url = format!("s3://{}/{prefix}", variable("TEST_S3_BUCKET"));
    let bytes = cluster.json(&["backup", &url])["uploaded_bytes"].as_f64().unwrap();
    (url, bytes)
}

/// Restores, and returns the downloaded bytes.
async fn restore(proxy: &Proxy, cluster: &Cluster, url: &str, rows: usize) -> f64 {
    proxy.set("reset=1");
    cluster.json(&["restore", url]);
    let mut select = Statement::new("SELECT k FROM k.t");
    select.set_consistency(Consistency::One);
    let result = session(&cluster.nodes[0]).await.query_unpaged(select, ()).await.unwrap();
    assert_eq!(result.into_rows_result().unwrap().rows_num(), rows);
    proxy.count("downloaded_bytes") as f64
}

#[tokio::test]
#[ignore = "needs an S3 server: tests/harness/with-s3"]
async fn s3_objects_are_downloaded_once_and_the_row_of_a_single_replica_is_restored() {
    let proxy = Proxy::start(&variable("AWS_ENDPOINT_URL"));
    let mut source = populate(&proxy, 3, 60).await;
    let addresses: Vec<_> = source.nodes.iter().map(|node| node.address).collect();
    source.nodes.drain(1..).for_each(Node::kill);
    insert(&source.nodes[0], 60..61, Consistency::One).await;
    let restart = |index: usize| spawn(&proxy, &source.dirs[index], addresses[index], addresses[0]);
    let restarted = vec![restart(1), restart(2)];
    add_nodes(&mut source, restarted);
    let (url, size) = back_up(&source);
    drop(source);

    for nodes in [6, 1] {
        let ratio = restore(&proxy, &start(&proxy, nodes), &url, 61).await / size;
        assert!((0.9..1.2).contains(&ratio), "{nodes} nodes downloaded {ratio} repositories");
    }
}

#[tokio::test]
#[ignore = "needs an S3 server: tests/harness/with-s3"]
async fn s3_restore_that_was_killed_halfway_continues_its_downloads() {
    let proxy = Proxy::start(&variable("AWS_ENDPOINT_URL"));
    // The 16 MiB that may be in flight are an eighth of these.
    let (url, size) = back_up(&populate(&proxy, 1, 2000).await);
    let mut cluster = start(&proxy, 1);
    let half = size as u64 / 2;
    proxy.set(&format!("reset=1&download_limit={half}"));
    helenus_ok(cluster.dirs[0].path(), &["restore", &url, "--detach"]);
    wait_until("half of the download", || proxy.count("downloaded_bytes") >= half);
    let address = cluster.nodes[0].address;
    cluster.nodes.remove(0).kill();

    proxy.set("download_limit=0");
    let restarted = spawn(&proxy, &cluster.dirs[0], address, address);
    add_nodes(&mut cluster, vec![restarted]);
    let ratio = restore(&proxy, &cluster, &url, 2000).await / size;
    assert!(ratio <= 0.7, "downloaded {ratio} repositories again");
    assert!(!cluster.dirs[0].path().join("data/restore").exists());
}
