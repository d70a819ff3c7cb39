//! Backup and restore of a four-node cluster, with real processes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use helenus_launcher::{Node, TempDir, free_address, seeds_setting};
use helenus_platform::clock::{Clock, RealClock};
use helenus_platform::random::{Random, SeededRandom};
use parking_lot::Mutex;
use scylla::client::session::Session;
use scylla::statement::{Consistency, Statement};
use scylla::value::{CqlValue, Row};
use serde_json::Value;

use crate::admin::{helenus, helenus_ok, sstables};
use crate::cluster::{run, session, start_members};
use crate::copy::Fixture;

pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    pub(crate) dirs: Vec<TempDir>,
}

impl Cluster {
    /// Starts `size` nodes and waits until each sees all of them as normal.
    pub(crate) fn start(size: usize) -> Cluster {
        Cluster::start_with(size, &[])
    }

    pub(crate) fn start_with(size: usize, settings: &[&str]) -> Cluster {
        let (nodes, dirs) = start_members(size, |_, dir, address, seeds| {
            Node::spawn_member(dir, address, &[settings, &[seeds]].concat())
        });
        Cluster { nodes, dirs }
    }

    pub(crate) fn json(&self, arguments: &[&str]) -> Value {
        let output = helenus_ok(self.dirs[0].path(), &[arguments, &["--json"]].concat());
        serde_json::from_str(&output).unwrap()
    }

    async fn create_schema(&self) -> Session {
        let session = session(&self.nodes[0]).await;
        let replication = "{'class': 'NetworkTopologyStrategy', 'datacenter1': 3}";
        run(&session, &format!("CREATE KEYSPACE shop WITH replication = {replication}")).await;
        run(&session, "CREATE TABLE shop.orders (k int PRIMARY KEY, v blob)").await;
        session
    }

    /// Checks that every node holds the row of each key. Every node must be a replica.
    async fn assert_contains(&self, keys: &BTreeSet<i32>) {
        for node in &self.nodes {
            let mut select = Statement::new("SELECT k, v FROM shop.orders");
            select.set_consistency(Consistency::One);
            // The number of rows depends on how long the backup took, so they may not fit in one
            // response.
            let session = session(node).await;
            let pager = session.query_iter(select.with_page_size(500), ()).await.unwrap();
            let (mut rows, mut missing) =
                (pager.rows_stream::<(i32, Vec<u8>)>().unwrap(), keys.clone());
            while let Some(row) = rows.next().await {
                let (key, bytes) = row.unwrap();
                assert!(bytes == value(key), "wrong value for {key}");
                missing.remove(&key);
            }
            assert!(missing.is_empty(), "{} lacks {missing:?}", node.address);
        }
    }
}

/// Returns an incompressible value.
fn value(key: i32) -> Vec<u8> {
    let mut bytes = vec![0; 4096];
    SeededRandom::new(key as u64).fill(&mut bytes);
    bytes
}

/// Returns whether the write was acknowledged at QUORUM.
async fn insert(session: &Session, key: i32) -> bool {
    let mut insert = Statement::new("INSERT INTO shop.orders (k, v) VALUES (?, ?)");
    insert.set_consistency(Consistency::Quorum);
    session.query_unpaged(insert, (key, value(key))).await.is_ok()
}

async fn back_up_under_load_and_restore(url: &str) {
    const WRITERS: i32 = 8;
    let source = Cluster::start(4);
    let session = Arc::new(source.create_schema().await);
    let acknowledged = Arc::<Mutex<BTreeSet<i32>>>::default();
    let is_stopped = Arc::<AtomicBool>::default();
    let spawn_writer = |first: i32| {
        let (session, acknowledged) = (session.clone(), acknowledged.clone());
        let is_stopped = is_stopped.clone();
        tokio::spawn(async move {
            let keys = (first..).step_by(WRITERS as usize);
            for key in keys.take_while(|_| !is_stopped.load(Ordering::SeqCst)) {
                if insert(&session, key).await {
                    acknowledged.lock().insert(key);
                }
            }
        })
    };
    let writers: Vec<_> = (0..WRITERS).map(spawn_writer).collect();
    let deadline = Instant::now() + Duration::from_secs(60);
    while acknowledged.lock().len() < 500 {
        assert!(Instant::now() < deadline, "too few writes succeeded");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let expected = acknowledged.lock().clone();
    let under_load = source.json(&["backup", url]);
    assert_eq!(under_load["nodes"], 4, "{under_load}");
    assert!(acknowledged.lock().len() > expected.len(), "no write succeeded during the backup");
    is_stopped.store(true, Ordering::SeqCst);
    futures_util::future::try_join_all(writers).await.unwrap();

    source.json(&["backup", url]);
    let idle = source.json(&["backup", url]);
    let bytes = |field: &str| idle[field].as_u64().unwrap();
    assert!(bytes("uploaded_bytes") * 100 < bytes("bytes"), "{idle}");

    let name = under_load["name"].as_str().unwrap();
    let three_nodes = Cluster::start(3);
    three_nodes.json(&["restore", url, "--backup", name]);
    three_nodes.assert_contains(&expected).await;
    drop(three_nodes);

    let one_node = Cluster::start(1);
    let output = helenus_ok(one_node.dirs[0].path(), &["restore", url, "--backup", name]);
    assert!(output.contains("lowered datacenter1 from 3 to 1"), "{output}");
    one_node.assert_contains(&expected).await;

    let pruned = source.json(&["backup", "prune", url, "--keep", "1"]);
    assert_eq!(pruned["deleted_backups"][0], name, "{pruned}");
    assert_eq!(one_node.json(&["backup", "list", url]).as_array().unwrap().len(), 1);
    assert_eq!(one_node.json(&["backup", "verify", url])["name"], idle["name"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn directory_backup_of_four_nodes_restores_into_three_and_one() {
    let repository = TempDir::new();
    back_up_under_load_and_restore(repository.path().to_str().unwrap()).await;
}

fn s3_url(test: &str) -> String {
    let bucket = std::env::var("TEST_S3_BUCKET");
    let bucket = bucket.unwrap_or_else(|_| panic!("run this test through tests/harness/with-s3"));
    format!("s3://{bucket}/{test}-{}", std::process::id())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an S3 server: tests/harness/with-s3"]
async fn s3_backup_of_four_nodes_restores_into_three_and_one() {
    back_up_under_load_and_restore(&s3_url("cluster")).await;
}

#[tokio::test]
#[ignore = "needs an S3 server: tests/harness/with-s3"]
async fn s3_backup_transfers_large_files_in_parts() {
    let (url, cluster) = (s3_url("large"), Cluster::start(1));
    let session = cluster.create_schema().await;
    let insert = session.prepare("INSERT INTO shop.orders (k, v) VALUES (?, ?)").await;
    let mut insert = insert.unwrap();
    insert.set_consistency(Consistency::One);
    for first in (0..5000).step_by(100) {
        let writes =
            (first..first + 100).map(|key| session.execute_unpaged(&insert, (key, value(key))));
        futures_util::future::try_join_all(writes).await.unwrap();
    }
    let backup = cluster.json(&["backup", &url]);
    let average = backup["bytes"].as_u64().unwrap() / backup["files"].as_u64().unwrap();
    assert!(average > 8 << 20, "the files fit in one part: {backup}");
    run(&session, "DROP KEYSPACE shop").await;
    cluster.json(&["restore", &url]);
    cluster.assert_contains(&(0..5000).collect()).await;
}

/// The times at which a write began and, if it did, was acknowledged.
type WriteTimes = (jiff::Timestamp, Option<jiff::Timestamp>);

fn now() -> jiff::Timestamp {
    jiff::Timestamp::from_microsecond(RealClock::new().wall_micros()).unwrap()
}

/// Alternates logged batches of three partitions with conditional updates, each of which needs the
/// one before it.
async fn write_until_stopped(session: Session, is_stopped: Arc<AtomicBool>) -> Vec<WriteTimes> {
    let mut writes = Vec::new();
    let mut link = 0;
    while !is_stopped.load(Ordering::SeqCst) {
        let id = writes.len();
        let mut cql = "BEGIN BATCH ".to_owned();
        if id % 2 == 0 {
            for part in 0..3 {
                cql += &format!("INSERT INTO shop.parts (id, part) VALUES ({id}, {part}); ");
            }
        } else {
            cql += &format!(
                "UPDATE shop.chain SET head = {0} WHERE k = 0 IF head = {link}; \
                 INSERT INTO shop.chain (k, link, id) VALUES (0, {0}, {id}); ",
                link + 1
            );
        }
        let mut statement = Statement::new(cql + "APPLY BATCH");
        statement.set_consistency(Consistency::Quorum);
        let begun_at = now();
        let result = session.query_unpaged(statement, ()).await;
        let mut is_applied = result.is_ok();
        if let Ok(result) = result
            && id % 2 == 1
        {
            let row = result.into_rows_result().unwrap().first_row::<Row>().unwrap();
            // Otherwise an update that timed out has taken this link.
            is_applied = row.columns[0] == Some(CqlValue::Boolean(true));
            link += 1;
        }
        writes.push((begun_at, is_applied.then(now)));
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    writes
}

pub(crate) async fn select_ints(session: &Session, cql: &str) -> Vec<i32> {
    let rows = session.query_unpaged(cql, ()).await.unwrap().into_rows_result().unwrap();
    rows.rows::<(Option<i32>,)>().unwrap().filter_map(|row| row.unwrap().0).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an S3 server: tests/harness/with-s3"]
async fn s3_archive_restores_moments_around_a_crash_a_join_and_a_lost_node() {
    let url = s3_url("archive");
    let url_setting = format!("backup.url={url}");
    let mut settings = vec![url_setting.as_str(), "backup.archive_interval=1s"];
    let mut source = Cluster::start_with(3, &settings);
    let seed_setting = seeds_setting(&[source.nodes[0].address]);
    settings.push(&seed_setting);
    let writer = source.create_schema().await;
    run(&writer, "CREATE TABLE shop.parts (id int, part int, PRIMARY KEY ((id, part)))").await;
    let columns = "k int, link int, id int, head int STATIC, PRIMARY KEY (k, link)";
    run(&writer, &format!("CREATE TABLE shop.chain ({columns})")).await;
    run(&writer, "INSERT INTO shop.chain (k, head) VALUES (0, 0)").await;
    source.json(&["backup", &url]);
    let is_stopped = Arc::<AtomicBool>::default();
    let writer = tokio::spawn(write_until_stopped(writer, is_stopped.clone()));
    let mut moments = Vec::new();
    let mut record_moment = async || {
        tokio::time::sleep(Duration::from_millis(700)).await;
        moments.push(now());
    };

    record_moment().await;
    let address = source.nodes[2].address;
    source.nodes.remove(2).kill();
    record_moment().await;
    source.nodes.push(Node::spawn_member(source.dirs[2].path(), address, &settings));
    source.nodes[2].wait_until_ready();
    let dir = TempDir::new();
    let mut joined = Node::spawn_member(dir.path(), free_address(), &settings);
    record_moment().await;
    joined.wait_until_ready();
    record_moment().await;
    source.nodes.remove(1).kill();
    record_moment().await;
    is_stopped.store(true, Ordering::SeqCst);
    let writes = writer.await.unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let backups = source.json(&["backup", "list", &url]);
        let end = backups[0]["restorable_until"].as_str().map(|time| time.parse().unwrap());
        if end >= moments.last().copied() {
            break;
        }
        assert!(Instant::now() < deadline, "the window does not advance: {backups}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    drop((source, joined));

    let target = Cluster::start(1);
    let session = session(&target.nodes[0]).await;
    for moment in moments {
        target.json(&["restore", &url, "--at", &moment.to_string(), "--replace"]);
        let parts = select_ints(&session, "SELECT id FROM shop.parts").await;
        let linked = select_ints(&session, "SELECT id FROM shop.chain").await;
        let links = select_ints(&session, "SELECT link FROM shop.chain").await;
        assert!(links.iter().copied().eq(1..=links.len() as i32), "{links:?}");
        assert!(!links.is_empty() && !parts.is_empty());
        for ((begun_at, acknowledged_at), id) in writes.iter().zip(0..) {
            let part_count = parts.iter().filter(|other| **other == id).count();
            assert!(matches!(part_count, 0 | 3), "batch {id} is split at {moment}");
            if part_count > 0 || linked.contains(&id) {
                assert!(*begun_at <= moment, "write {id} began after {moment}");
            } else {
                let is_required = acknowledged_at.is_some_and(|time| time <= moment);
                assert!(!is_required, "write {id} is missing at {moment}");
            }
        }
    }
    let output = helenus(target.dirs[0].path(), &["restore", &url, "--at", "-1h"]);
    assert!(format!("{output:?}").contains("the earliest restorable time is"), "{output:?}");
}

#[tokio::test]
async fn snapshots_of_four_nodes_restore_as_one_cluster() {
    let source = Cluster::start(4);
    let session = source.create_schema().await;
    for key in 0..100 {
        assert!(insert(&session, key).await);
    }
    let snapshot = |dir: &TempDir| {
        helenus_ok(dir.path(), &["snapshot", "-t", "s"]);
        dir.path().join("data/snapshots/s").display().to_string()
    };
    let snapshots: Vec<String> = source.dirs.iter().map(snapshot).collect();
    drop(source.nodes);

    let target = Cluster::start(3);
    let (code, _, stderr) = helenus(target.dirs[0].path(), &["restore", &snapshots[0]]);
    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("shop.orders has 0 of 2 required replicas"), "{stderr}");
    assert!(stderr.contains("helenus backup"), "{stderr}");
    let arguments = ["restore"].into_iter().chain(snapshots.iter().map(String::as_str));
    target.json(&arguments.collect::<Vec<_>>());
    target.assert_contains(&(0..100).collect()).await;
}

#[tokio::test]
async fn undrop_undoes_a_truncation_and_a_drop_from_any_node() {
    let cluster = Cluster::start(3);
    let session = cluster.create_schema().await;
    let undrop =
        |node: usize, argument| helenus_ok(cluster.dirs[node].path(), &["undrop", argument]);
    // Each node's SSTable takes two requests to read.
    let writes = (0..600).map(|key| insert(&session, key));
    let acknowledged = futures_util::stream::iter(writes).buffer_unordered(16).all(async |ok| ok);
    assert!(acknowledged.await);
    run(&session, "TRUNCATE shop.orders").await;
    assert!(insert(&session, 600).await);
    let output = undrop(1, "shop.orders");
    assert!(
        output.starts_with("Undid the TRUNCATE of ") && !output.contains("Warning"),
        "{output}"
    );

    run(&session, "DROP KEYSPACE shop").await;
    let listing = undrop(0, "--list");
    assert!(listing.contains("TRUNCATE") && listing.contains("DROP KEYSPACE"), "{listing}");
    undrop(2, "shop");
    cluster.assert_contains(&(0..=600).collect()).await;
}

#[test]
fn sstable_that_another_has_replaced_is_neither_backed_up_nor_restored() {
    let fixture = Fixture::new("(k int PRIMARY KEY, v int) WITH compression = {'enabled': false}");
    let dir = fixture.dir.path();
    let write_file = |version: i32| {
        let earlier = sstables(dir);
        fixture.run(&format!("UPDATE k.t USING TIMESTAMP {version} SET v = {version} WHERE k = 1"));
        helenus_ok(dir, &["flush", "k", "t"]);
        sstables(dir).into_iter().find(|path| !earlier.contains(path)).unwrap()
    };
    let (old, new) = (write_file(1), write_file(2));
    helenus_ok(dir, &["snapshot", "--tag", "s"]);
    assert_eq!(old.metadata().unwrap().len(), new.metadata().unwrap().len());
    let [snapshot, empty, used] =
        ["data/snapshots/s", "empty", "used"].map(|name| dir.join(name).display().to_string());
    helenus_ok(dir, &["backup", &used]);
    let id = |path: &Path| path.file_stem().unwrap().to_str().unwrap().to_owned();
    let object = |path: &Path| {
        let entries = |dir: PathBuf| std::fs::read_dir(dir).unwrap().map(|e| e.unwrap().path());
        let mut objects = entries(dir.join("used/sstables")).flat_map(entries);
        objects.find(|object| id(object).starts_with(&id(path))).unwrap().display().to_string()
    };
    // The snapshot has a link to the same file. The last copy is what release 0.9.0 would upload.
    let uploaded = object(&old).replace(&id(&old), &id(&new));
    for copy in [new.clone(), object(&new).into(), uploaded.into()] {
        std::fs::copy(&old, copy).unwrap();
    }

    let commands = [
        &["restore", &snapshot, "--only", "k.t", "--as", "k.copy"][..],
        &["restore", &used, "--only", "k.t", "--as", "k.other"],
        &["backup", &empty],
        &["backup", &used],
    ];
    let is_accepted = |command: &&[&str]| {
        let (code, _, error) = helenus(dir, command);
        code != 1 || !error.contains("replaced by another")
    };
    let accepted: Vec<_> = commands.into_iter().filter(is_accepted).collect();
    assert!(accepted.is_empty(), "{accepted:?}");
}

#[test]
fn forced_restore_says_that_it_merges_and_how_to_get_the_exact_backup() {
    let fixture = Fixture::new("(k int PRIMARY KEY)");
    let dir = fixture.dir.path();
    let url = dir.join("backups").display().to_string();
    let row_count = || fixture.run("SELECT * FROM k.t").lines().count();
    fixture.run("INSERT INTO k.t (k) VALUES (1); INSERT INTO k.t (k) VALUES (2)");
    helenus_ok(dir, &["backup", &url]);
    fixture.run("DELETE FROM k.t WHERE k = 1");

    let output = helenus_ok(dir, &["restore", &url, "--force"]);
    for text in ["merged", "k.t. Newer writes and deletes remain", "--replace"] {
        assert!(output.contains(text), "{output}");
    }
    assert_eq!(row_count(), 1);

    assert!(!helenus_ok(dir, &["restore", &url, "--replace"]).contains("merged"));
    assert_eq!(row_count(), 2);

    fixture.run("TRUNCATE k.t");
    let output = helenus_ok(dir, &["restore", &url]);
    assert!(!output.contains("Warning"), "{output}");
    assert_eq!(row_count(), 2);
}

#[test]
fn merge_that_could_undo_purged_deletes_needs_its_own_flag() {
    let fixture = Fixture::new("(k int PRIMARY KEY) WITH gc_grace_seconds = 0");
    let dir = fixture.dir.path();
    let url = dir.join("backups").display().to_string();
    let sstables =
        concat!(env!("CARGO_MANIFEST_DIR"), "/crates/maintenance/import/fixtures/counters");
    let import = ["import", sstables, "--as", "k.imported"];
    // Repeating an import is safe until a client has written.
    for _ in 0..2 {
        helenus_ok(dir, &import);
    }
    fixture.run("ALTER TABLE k.imported WITH gc_grace_seconds = 0");
    fixture.run("DELETE FROM k.imported WHERE k = 1; INSERT INTO k.t (k) VALUES (1)");
    helenus_ok(dir, &["backup", &url]);
    fixture.run("TRUNCATE k.t; DELETE FROM k.t WHERE k = 1");
    helenus_ok(dir, &["flush"]);

    for command in [&["restore", &url, "--force"][..], &["undrop", "k.t"], &import] {
        let (code, _, error) = helenus(dir, command);
        assert_eq!(code, 1, "{command:?}");
        assert!(error.contains("deleted rows could return to k."), "{error}");
        let output = helenus_ok(dir, &[command, &["--allow-resurrection"]].concat());
        assert!(output.contains("deleted rows have returned if"), "{output}");
    }
}

#[test]
fn service_levels_are_restored_from_a_backup_without_roles() {
    let fixture = Fixture::new("(k int PRIMARY KEY)");
    let dir = fixture.dir.path();
    let url = dir.join("backups").display().to_string();
    // Without authentication, the statement succeeds with a warning.
    let create = "CREATE SERVICE LEVEL olap WITH timeout = 30s AND shares = 100";
    let (is_success, _, errors) = fixture.shell(&["-e", create], b"");
    assert!(is_success, "{errors}");
    let level = fixture.run("LIST SERVICE LEVEL olap");
    assert!(level.contains("olap"), "{level}");
    fixture.run("INSERT INTO k.t (k) VALUES (1)");
    helenus_ok(dir, &["backup", &url]);
    fixture.run("DROP SERVICE LEVEL olap; DROP KEYSPACE k");
    helenus_ok(dir, &["restore", &url, "--roles"]);
    assert_eq!(fixture.run("LIST SERVICE LEVEL olap"), level);
}

#[tokio::test]
async fn import_leaves_the_other_tables_restorable() {
    let repository = TempDir::new();
    let url = repository.path().to_str().unwrap();
    let url_setting = format!("backup.url={url}");
    let cluster = Cluster::start_with(1, &[&url_setting, "backup.archive_interval=200ms"]);
    let dir = cluster.dirs[0].path();
    let session = session(&cluster.nodes[0]).await;
    let replication = "{'class': 'SimpleStrategy', 'replication_factor': 1}";
    for keyspace in ["k", "scratch"] {
        run(&session, &format!("CREATE KEYSPACE {keyspace} WITH replication = {replication}"))
            .await;
        run(&session, &format!("CREATE TABLE {keyspace}.t (a int PRIMARY KEY)")).await;
    }
    let output = helenus_ok(dir, &["backup", url, "--omit", "scratch"]);
    assert!(output.contains(" omits scratch.t\n"), "{output}");
    let name = cluster.json(&["backup", url])["name"].as_str().unwrap().to_owned();
    let sstables =
        concat!(env!("CARGO_MANIFEST_DIR"), "/crates/maintenance/import/fixtures/counters");
    helenus_ok(dir, &["import", sstables, "--as", "k.imported"]);
    run(&session, "INSERT INTO k.t (a) VALUES (1)").await;
    let moment = now().to_string();
    run(&session, "INSERT INTO k.t (a) VALUES (2)").await;

    let restore = ["restore", url, "--backup", &name, "--at", &moment];
    helenus_ok(dir, &[&restore[..], &["--only", "k.t", "--as", "k.copy"]].concat());
    assert_eq!(select_ints(&session, "SELECT a FROM k.copy").await, [1]);
    let (code, _, error) = helenus(dir, &[&restore[..], &["--replace"]].concat());
    assert!(code == 1 && error.contains("but not for k.imported"), "{error}");
    let listing = helenus_ok(dir, &["backup", "list", url]);
    assert!(listing.contains("Restorable with --at and --only: "), "{listing}");
}
