//! One node of three is killed, restarted, stands still, and has a full disk: clients of the others hardly
//! notice, nothing that was acknowledged is lost, and the node gets what it has missed.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use scylla::client::session::Session;
use scylla::policies::retry::FallthroughRetryPolicy;
use scylla::response::PagingState;
use scylla::statement::Consistency;
use scylla::statement::prepared::PreparedStatement;
use tokio::task::JoinHandle;

use crate::cluster::{Cluster, NODES, await_status, await_voters, run, session};
use crate::full_disk::{SmallDisk, take_what_is_left};
use crate::process::Node;

/// The node that suffers; clients talk to the other two.
const VICTIM: usize = 2;
const CLIENTS: usize = 4;
/// What a node has made room for beforehand is soon used up.
const SMALL: &[&str] = &[
    "commit_log.segment_bytes=128KiB",
    "commit_log.total_bytes=4MiB",
    "memtable.flush_bytes=512KiB",
];
/// How long a client may be without a success. The bound is 2 s; this is a debug build beside other
/// tests.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// How long a node that is back may lack something.
const BEHIND_MAX: Duration = Duration::from_secs(30);

fn value(key: i32) -> Vec<u8> {
    key.to_be_bytes().repeat(250)
}

/// What all clients have seen.
#[derive(Default)]
struct Seen {
    /// Those of the rows that were acknowledged.
    keys: BTreeSet<i32>,
    errors: Vec<String>,
    /// The longest time that one of them was without a success.
    silence: Duration,
    is_over: bool,
}

/// Writes rows at QUORUM through one node, and reads each at QUORUM through another.
struct Client {
    writer: Arc<Session>,
    insert: PreparedStatement,
    reader: Arc<Session>,
    select: PreparedStatement,
    seen: Arc<Mutex<Seen>>,
}

impl Client {
    async fn run(self, first: i32) {
        let mut served = Instant::now();
        for key in (first..).step_by(CLIENTS) {
            let done = self.write_and_read(key).await;
            let pause = if done.is_ok() { 5 } else { 100 };
            {
                let mut seen = self.seen.lock().unwrap();
                seen.silence = seen.silence.max(served.elapsed());
                match done {
                    Ok(()) => served = Instant::now(),
                    Err(error) => seen.errors.push(error),
                }
                if seen.is_over {
                    return;
                }
            }
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
    }

    async fn write_and_read(&self, key: i32) -> Result<(), String> {
        let value = value(key);
        let written = self.writer.execute_unpaged(&self.insert, (key, &value)).await;
        written.map_err(|error| error.to_string())?;
        self.seen.lock().unwrap().keys.insert(key);
        let read = self.reader.execute_unpaged(&self.select, (key,)).await;
        let rows = read.map_err(|error| error.to_string())?.into_rows_result().unwrap();
        let row: Option<(Vec<u8>,)> = rows.maybe_first_row().unwrap();
        assert!(row == Some((value,)), "row {key} was acknowledged, and is not there");
        Ok(())
    }
}

/// A statement at QUORUM that is tried once: its first error is the client's.
async fn quorum(session: &Session, text: &str) -> PreparedStatement {
    let mut statement = session.prepare(text).await.unwrap();
    statement.set_consistency(Consistency::Quorum);
    statement.set_request_timeout(Some(Duration::from_secs(3)));
    statement.set_retry_policy(Some(Arc::new(FallthroughRetryPolicy::new())));
    statement
}

/// The keys of all rows, as a node tells them at that level.
async fn keys_at(session: &Session, level: Consistency) -> Result<BTreeSet<i32>, String> {
    let select = session.prepare("SELECT k, v FROM k.t").await;
    let mut select = select.map_err(|error| error.to_string())?;
    select.set_consistency(level);
    select.set_page_size(1000);
    let (mut keys, mut state) = (BTreeSet::new(), PagingState::start());
    loop {
        let page = session.execute_single_page(&select, (), state).await;
        let (page, next) = page.map_err(|error| error.to_string())?;
        let page = page.into_rows_result().unwrap();
        for row in page.rows::<(i32, Vec<u8>)>().unwrap() {
            let (key, found) = row.unwrap();
            assert!(found == value(key), "row {key} has another value");
            keys.insert(key);
        }
        match next.into_paging_control_flow() {
            ControlFlow::Break(()) => return Ok(keys),
            ControlFlow::Continue(next) => state = next,
        }
    }
}

/// Clients at work.
struct Load {
    seen: Arc<Mutex<Seen>>,
    clients: Vec<JoinHandle<()>>,
}

impl Load {
    async fn start(cluster: &Cluster, nodes: &[Node]) -> Load {
        let sessions = [Arc::new(session(&nodes[0]).await), Arc::new(session(&nodes[1]).await)];
        await_voters(&sessions[0]).await;
        (0..nodes.len()).for_each(|node| await_status(cluster, node, NODES, 0));
        run(
            &sessions[0],
            "CREATE KEYSPACE k WITH replication = {'class': 'NetworkTopologyStrategy', \
             'datacenter1': 3}",
        )
        .await;
        run(&sessions[0], "CREATE TABLE k.t (k int PRIMARY KEY, v blob)").await;
        let seen: Arc<Mutex<Seen>> = Arc::default();
        let mut clients = Vec::new();
        for number in 0..CLIENTS {
            let writer = sessions[number % 2].clone();
            let reader = sessions[(number + 1) % 2].clone();
            let insert = quorum(&writer, "INSERT INTO k.t (k, v) VALUES (?, ?)").await;
            let select = quorum(&reader, "SELECT v FROM k.t WHERE k = ?").await;
            let client = Client { writer, insert, reader, select, seen: seen.clone() };
            clients.push(tokio::spawn(client.run(number as i32)));
        }
        Load { seen, clients }
    }

    fn acknowledged(&self) -> BTreeSet<i32> {
        self.seen.lock().unwrap().keys.clone()
    }

    /// Waits until so many more rows are acknowledged.
    async fn await_more(&self, rows: usize) {
        let count = || self.seen.lock().unwrap().keys.len();
        let (end, wanted) = (Instant::now() + Duration::from_secs(30), count() + rows);
        while count() < wanted {
            let error = self.seen.lock().unwrap().errors.last().cloned();
            assert!(Instant::now() < end, "clients are not served: {error:?}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// After a failure: waits until the node has what it has missed, and looks whether clients have
    /// been served all the time.
    async fn outlives(&self, failure: &str, victim: &Node) {
        let back = Instant::now();
        // It takes new writes, too.
        self.await_more(50).await;
        let wanted = self.acknowledged();
        let local = session(victim).await;
        loop {
            // All rows are on every node, and at ONE each tells what it has itself.
            let found = keys_at(&local, Consistency::One).await;
            if found.as_ref().is_ok_and(|found| wanted.is_subset(found)) {
                break;
            }
            let has = found.map(|found| wanted.intersection(&found).count());
            assert!(back.elapsed() < BEHIND_MAX, "{failure}: {has:?} of {} rows", wanted.len());
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let behind = back.elapsed();
        let silence = std::mem::take(&mut self.seen.lock().unwrap().silence);
        eprintln!("{failure}: {silence:.2?} without a success, all rows there after {behind:.1?}");
        assert!(silence < SILENCE_MAX, "{failure}: a client was without a success for {silence:?}");
    }

    async fn stop(self) -> Seen {
        self.seen.lock().unwrap().is_over = true;
        for client in self.clients {
            client.await.unwrap();
        }
        std::mem::take(&mut *self.seen.lock().unwrap())
    }
}

/// Keeps the node's disk full until it has refused some writes, and makes room again.
async fn fill_for_a_while(disk: &SmallDisk<'_>, victim: &Node, load: &Load) {
    let ballast = disk.path().join("ballast");
    let local = session(victim).await;
    let end = Instant::now() + Duration::from_secs(30);
    loop {
        take_what_is_left(&ballast);
        let wanted = load.acknowledged();
        let found = keys_at(&local, Consistency::One).await;
        // A few may be on their way.
        if found.is_ok_and(|found| wanted.difference(&found).count() > 100) {
            break;
        }
        assert!(Instant::now() < end, "the node takes all writes: its disk is not full");
    }
    victim.wait_until_it_says("the disk is full: this node refuses writes");
    std::fs::remove_file(&ballast).unwrap();
}

// On several threads: what waits for a process here must not hold up the clients.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_fails_is_hardly_noticed_and_gets_what_it_has_missed() {
    let cluster = Cluster::new(SMALL);
    let mut nodes = cluster.start([0, 1, 2], Duration::ZERO);
    let mut victim = nodes.remove(VICTIM);
    let load = Load::start(&cluster, &nodes).await;
    load.await_more(100).await;

    victim.kill();
    load.await_more(300).await;
    victim = cluster.begin(VICTIM);
    victim.wait_until_it_serves();
    load.outlives("kill -9", &victim).await;

    assert_eq!(victim.stop().code(), Some(0));
    load.await_more(300).await;
    victim = cluster.begin(VICTIM);
    victim.wait_until_it_serves();
    load.outlives("a restart in good order", &victim).await;

    victim.pause();
    tokio::join!(load.await_more(300), tokio::time::sleep(Duration::from_secs(3)));
    victim.resume();
    load.outlives("a pause", &victim).await;

    verify_and_stop(load, nodes, victim).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires permission to mount file systems"]
async fn replica_with_full_disk_catches_up_without_disrupting_clients() {
    let cluster = Cluster::new(SMALL);
    let disk = SmallDisk::mount(&cluster.dirs[VICTIM], 64);
    let mut nodes = cluster.start([0, 1, 2], Duration::ZERO);
    let victim = nodes.remove(VICTIM);
    let load = Load::start(&cluster, &nodes).await;
    load.await_more(100).await;

    fill_for_a_while(&disk, &victim, &load).await;
    load.outlives("a full disk", &victim).await;

    verify_and_stop(load, nodes, victim).await;
}

/// Checks that every acknowledged row is readable through every node, then stops the cluster.
async fn verify_and_stop(load: Load, nodes: Vec<Node>, victim: Node) {
    let Seen { keys, errors, .. } = load.stop().await;
    eprintln!("{} rows, {} errors, the last: {:?}", keys.len(), errors.len(), errors.last());
    assert!(errors.len() < keys.len() / 4, "errors did not end");
    for node in nodes.iter().chain([&victim]) {
        let found = keys_at(&session(node).await, Consistency::Quorum).await.unwrap();
        let lost = keys.difference(&found).count();
        assert_eq!(lost, 0, "acknowledged rows that {} does not find", node.address);
    }
    for node in nodes.into_iter().chain([victim]) {
        assert_eq!(node.stop().code(), Some(0));
    }
}
