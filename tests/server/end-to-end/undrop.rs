//! `undrop` after deferred snapshots, and of tables with `allow_auto_snapshot = false`.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cql_lite::wire::{ProtocolVersion, Response};
use helenus_client::raw::RawClient;
use helenus_launcher::{Node, TempDir};

use crate::admin::{helenus, helenus_ok};
use crate::cluster::start_members;
use crate::data_directory::contents;

const KEYSPACE: &str =
    "CREATE KEYSPACE k WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}";
const OPT_OUT: &str = "WITH allow_auto_snapshot = false";
const ROWS: usize = 20;

/// Nodes that each hold their own part of the rows. The first one coordinates.
pub(crate) struct Cluster {
    pub(crate) client: RawClient,
    pub(crate) nodes: Vec<Node>,
    pub(crate) dirs: Vec<TempDir>,
}

pub(crate) fn wait_until(what: &str, is_done: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !is_done() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

impl Cluster {
    pub(crate) fn start(size: usize, settings: &[&str]) -> Cluster {
        Cluster::start_with(size, |_, dir, address, seeds| {
            Node::spawn_member(dir, address, &[settings, &[seeds]].concat())
        })
    }

    /// Starts each node with `spawn(index, directory, address, seeds setting)`, and creates `k`.
    pub(crate) fn start_with(
        size: usize,
        spawn: impl Fn(usize, &Path, std::net::SocketAddr, &str) -> Node,
    ) -> Cluster {
        let (nodes, dirs) = start_members(size, spawn);
        let mut client = RawClient::open(nodes[0].address, ProtocolVersion::V5, false);
        client.run(KEYSPACE);
        Cluster { client, nodes, dirs }
    }

    pub(crate) fn dir(&self, node: usize) -> &Path {
        self.dirs[node].path()
    }

    pub(crate) fn create(&mut self, table: &str, options: &str) {
        self.client.run(&format!("CREATE TABLE {table} (k int PRIMARY KEY) {options}"));
        for key in 0..ROWS {
            self.client.run(&format!("INSERT INTO {table} (k) VALUES ({key})"));
        }
    }

    pub(crate) fn count(&mut self, table: &str) -> usize {
        self.client.rows(&format!("SELECT k FROM {table}")).len()
    }

    #[track_caller]
    pub(crate) fn fails(&self, arguments: &[&str], expected: &str) -> String {
        let (code, out, error) = helenus(self.dir(0), arguments);
        assert!(code == 1 && error.contains(expected), "{arguments:?}: {out}{error}");
        error
    }

    /// Makes the second node defer its snapshots, with a file in place of their directory.
    fn break_snapshots(&self) {
        std::fs::write(self.dir(1).join("data/snapshots"), "").unwrap();
    }

    /// Undoes that, and waits for the deferred snapshots.
    fn fix_snapshots(&self) {
        std::fs::remove_file(self.dir(1).join("data/snapshots")).unwrap();
        let records = self.dir(1).join("data/deferred-snapshots");
        wait_until("the snapshots", || std::fs::read_dir(&records).unwrap().next().is_none());
    }

    /// Returns the tag of the oldest statement that can be undone.
    fn oldest_tag(&self, name: &str) -> String {
        let list = helenus_ok(self.dir(0), &["undrop", "--list", name, "--json"]);
        let list: serde_json::Value = serde_json::from_str(&list).unwrap();
        list["removals"][0]["snapshot"].as_str().unwrap().to_owned()
    }

    /// Returns the SSTables in the snapshots of all nodes.
    fn snapshot_sstables(&self) -> Vec<PathBuf> {
        let dirs = self.dirs.iter().map(|dir| dir.path().join("data/snapshots"));
        let files = dirs.filter(|dir| dir.exists()).flat_map(|dir| contents(&dir));
        files.map(|(path, _)| path).filter(|path| path.extension().unwrap() == "sst").collect()
    }
}

#[test]
fn table_that_a_deferred_truncation_withholds_is_empty_for_later_statements() {
    for later in [
        &["DROP KEYSPACE k"][..],
        &["TRUNCATE k.b", "DROP KEYSPACE k"],
        &["TRUNCATE k.a", "DROP TABLE k.a"],
    ] {
        let mut cluster = Cluster::start(2, &[]);
        cluster.create("k.a", "");
        cluster.create("k.b", "");
        cluster.break_snapshots();
        cluster.client.run("TRUNCATE k.a");
        // Only the first node accepts its rows.
        let insert = |key: &i32| {
            let response = cluster.client.query(&format!("INSERT INTO k.a (k) VALUES ({key})"));
            !matches!(response, Response::Error(_))
        };
        let written = (100..120).filter(insert).count();
        assert!(written > 0);
        later.iter().for_each(|statement| cluster.client.run(statement));
        cluster.fix_snapshots();

        let name = if later.contains(&"DROP KEYSPACE k") { "k" } else { "k.a" };
        helenus_ok(cluster.dir(0), &["undrop", name]);
        assert_eq!(cluster.count("k.a"), if name == "k" { written } else { 0 }, "{later:?}");
        assert_eq!(cluster.count("k.b"), if later.contains(&"TRUNCATE k.b") { 0 } else { ROWS });
        let tag = cluster.oldest_tag("k.a");
        helenus_ok(cluster.dir(0), &["undrop", "k.a", "--snapshot", &tag, "--as", "k.first"]);
        assert_eq!(cluster.count("k.first"), ROWS, "{later:?}");
    }
}

#[test]
fn earlier_table_is_not_restored_in_place_of_one_whose_snapshot_is_deferred() {
    let mut cluster = Cluster::start(1, &[]);
    cluster.create("k.a", "");
    cluster.client.run("DROP TABLE k.a");
    cluster.client.run("CREATE TABLE k.a (k int PRIMARY KEY)");
    cluster.client.run("INSERT INTO k.a (k) VALUES (1)");
    cluster.client.run("DROP TABLE k.a");
    // This is the state of a node that has yet to take the second snapshot.
    let data = cluster.dir(0).join("data");
    let snapshots = std::fs::read_dir(data.join("snapshots")).unwrap();
    let latest = snapshots.map(|entry| entry.unwrap().file_name()).max().unwrap();
    let manifest = data.join("snapshots").join(&latest).join("manifest.json");
    let record = data.join("deferred-snapshots").join(&latest);
    std::fs::create_dir_all(record.parent().unwrap()).unwrap();
    std::fs::rename(&manifest, &record).unwrap();
    cluster.fails(&["undrop", "k.a"], "is deferred");
    std::fs::copy(&record, &manifest).unwrap();
    helenus_ok(cluster.dir(0), &["undrop", "k.a"]);
    assert_eq!(cluster.count("k.a"), 1);
}

#[test]
fn table_that_opts_out_leaves_no_rows_and_undrop_says_so() {
    let mut cluster = Cluster::start(1, &[]);
    // The snapshot of this table must not be taken for that of its successor.
    cluster.create("k.a", "");
    cluster.client.run("DROP TABLE k.a");
    let earlier = cluster.snapshot_sstables();
    assert!(!earlier.is_empty());

    cluster.create("k.a", &format!("{OPT_OUT} AND cdc = true"));
    cluster.client.run("TRUNCATE k.a");
    cluster.fails(&["undrop", "k.a"], "k.a has allow_auto_snapshot = false");
    cluster.client.run("INSERT INTO k.a (k) VALUES (1)");
    let repository = cluster.dir(0).join("backups").display().to_string();
    helenus_ok(cluster.dir(0), &["backup", &repository]);
    helenus_ok(cluster.dir(0), &["restore", &repository, "--replace"]);
    cluster.client.run("DROP TABLE k.a");
    assert_eq!(cluster.snapshot_sstables(), earlier);
    for arguments in [&["undrop", "k.a"][..], &["undrop", "k.a", "--partial"]] {
        cluster.fails(arguments, "no rows of k.a were kept, because of allow_auto_snapshot");
    }
}

#[test]
fn keyspace_with_a_table_that_opts_out_returns_only_with_partial() {
    let mut cluster = Cluster::start(2, &[]);
    cluster.create("k.a", OPT_OUT);
    cluster.create("k.b", "");
    cluster.break_snapshots();
    cluster.client.run("DROP KEYSPACE k");
    cluster.fix_snapshots();
    let sstables = cluster.snapshot_sstables();
    let is_of_b = |path: &PathBuf| path.to_str().unwrap().contains("/k/b-");
    assert!(!sstables.is_empty() && sstables.iter().all(is_of_b), "{sstables:?}");

    cluster.fails(&["undrop", "k"], "--partial restores the other tables, and leaves k.a empty");
    let output = helenus_ok(cluster.dir(0), &["undrop", "k", "--partial"]);
    assert!(output.contains("Warning: no rows of k.a were kept"), "{output}");
    assert_eq!((cluster.count("k.a"), cluster.count("k.b")), (0, ROWS));
}
