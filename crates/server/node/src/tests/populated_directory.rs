//! A test data directory that contains every kind of file a node creates.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use helenus_backup::RestoreOptions;
use helenus_cluster::metadata::Metadata;
use helenus_jobs::task::Task;

use super::*;

/// The data directory of [`populate`].
pub(super) const DIR: &str = "/data";
/// The snapshot in that directory.
pub(super) const SNAPSHOT: &str = "/data/snapshots/kept";

/// Returns the path and contents of every file below `dir`.
pub(super) fn read_all_files(disk: &FaultyDisk, dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut entries = Vec::new();
    for entry in disk.list(dir).unwrap() {
        let path = dir.join(&entry.name);
        if entry.is_dir {
            entries.extend(read_all_files(disk, &path));
        } else {
            let mut bytes = vec![0; entry.len as usize];
            disk.open(&path).unwrap().read_exact_at(0, &mut bytes).unwrap();
            entries.push((path, bytes));
        }
    }
    entries
}

/// Replaces a file's bytes.
pub(super) fn overwrite(disk: &FaultyDisk, path: &Path, bytes: &[u8]) {
    let file = disk.open_write(path).unwrap();
    file.set_len(0).unwrap();
    file.write_all_at(0, bytes).unwrap();
}

/// A populated data directory and the expected contents of its tables.
pub(super) struct PopulatedDirectory {
    pub(super) fixture: Fixture,
    /// The formatted rows of each table, in order.
    pub(super) rows: BTreeMap<&'static str, Vec<String>>,
    /// The rows at the time of the snapshot.
    pub(super) snapshot_rows: BTreeMap<&'static str, Vec<String>>,
}

/// The tables in the directory.
pub(super) const TABLES: [&str; 5] = ["plain", "wide", "fresh", "mixed", "empty"];

/// Returns the formatted rows of a table.
pub(super) fn formatted_rows(
    node: &Node,
    table: &str,
) -> helenus_request::error::Result<Vec<String>> {
    match run(node, &format!("SELECT * FROM k.{table}"))? {
        ResultBody::Rows(rows) => Ok(rows.iter().map(|row| format!("{row:?}")).collect()),
        other => panic!("{other:?}"),
    }
}

fn insert(fixture: &Fixture, node: &Node, table: &str, keys: std::ops::Range<u32>) {
    for key in keys {
        let value = format!("{key}-").repeat(40);
        let (table, c) = (table.to_string(), key % 7);
        run(node, &format!("INSERT INTO k.{table} (k, c, v) VALUES ({key}, {c}, '{value}')"))
            .unwrap();
        if key % 20 == 0 {
            fixture.runtime.run_for(Duration::from_millis(10));
        }
    }
}

fn flush(fixture: &Fixture, node: &Node) {
    let position = node.engine().flush(None).unwrap();
    fixture.runtime.run_for(Duration::from_secs(1));
    assert!(node.engine().is_flushed(None, position));
}

fn snapshot(fixture: &Fixture, node: &Node, tag: &str) {
    let state = node.metadata().state();
    let tables: Vec<_> =
        TABLES.iter().filter_map(|table| state.schema.table("k", table).cloned()).collect();
    let pending = node.managed().store.snapshots.begin(&state, tag, &tables).unwrap();
    fixture.runtime.run_for(Duration::from_secs(1));
    let files = pending.snapshot.poll().expect("flushes are complete").map_err(Into::into);
    node.managed().store.snapshots.finish(pending, files).unwrap();
}

/// Restores [`SNAPSHOT`] into a new node. A failure must leave that node unchanged.
pub(super) fn restore_snapshot(fixture: &Fixture) -> Result<Node, String> {
    let mut config = Config { data_dir: "/restored".into(), ..Config::default() };
    config.commit_log.segment_size = 1 << 16;
    let node = Node::open(fixture.platform(), config).unwrap();
    let backups = node.managed().backups.clone();
    let result = wait_for(async move {
        let options = RestoreOptions { urls: vec![SNAPSHOT.into()], ..RestoreOptions::default() };
        backups.restore(&options, &Task::detached()).await.map_err(|error| error.to_string())
    });
    assert_eq!(node.metadata().schema().keyspace("k").is_some(), result.is_ok(), "{result:?}");
    result.map(|_| node)
}

/// Builds a directory with data in SSTables, in the commit log and in both, a metadata log that
/// starts from a snapshot, a spare commit log segment and a node snapshot.
pub(super) fn populate(stopped_cleanly: bool) -> PopulatedDirectory {
    let fixture = Fixture::new();
    let node = fixture.open().unwrap();
    let options = "{'class': 'SimpleStrategy', 'replication_factor': 1}";
    run(&node, &format!("CREATE KEYSPACE k WITH replication = {options}")).unwrap();
    for table in TABLES {
        let columns = "(k int, c int, v text, PRIMARY KEY (k, c))";
        run(&node, &format!("CREATE TABLE k.{table} {columns}")).unwrap();
    }
    insert(&fixture, &node, "plain", 0..60);
    flush(&fixture, &node);
    let (state, identity) = (node.metadata().state(), node.identity());
    fixture.close(node);
    // Replace the metadata log with one that starts from a snapshot.
    let (disk, dir) = (fixture.platform().disk, Path::new(DIR).join("metadata"));
    disk.remove_dir_all(&dir).unwrap();
    disk.create_dir_all(&dir).unwrap();
    Metadata::export(&state, &disk, &dir, identity.cluster_id, identity.host_id).unwrap();
    let node = fixture.open().unwrap();
    run(&node, "ALTER TABLE k.empty WITH comment = 'still empty'").unwrap();
    for round in 0..3_u32 {
        // Write more each round, so that the last flush frees more segments than are reused.
        (0..=round * 2).for_each(|_| insert(&fixture, &node, "wide", 0..200));
        insert(&fixture, &node, "mixed", round * 20..round * 20 + 20);
        flush(&fixture, &node);
    }
    run(&node, "DELETE FROM k.mixed WHERE k = 5").unwrap();
    snapshot(&fixture, &node, "kept");
    let dump_tables =
        |node: &Node| TABLES.map(|table| (table, formatted_rows(node, table).unwrap())).into();
    let snapshot_rows = dump_tables(&node);
    insert(&fixture, &node, "mixed", 60..70);
    insert(&fixture, &node, "fresh", 0..30);
    // Wait for the commit log to sync and to record its durable position.
    fixture.runtime.run_for(Duration::from_secs(5));
    let rows = dump_tables(&node);
    if stopped_cleanly {
        fixture.close(node);
    } else {
        drop(node);
        fixture.crash();
    }
    PopulatedDirectory { fixture, rows, snapshot_rows }
}

#[test]
fn populated_directory_has_every_file_kind() {
    for stopped_cleanly in [true, false] {
        let PopulatedDirectory { fixture, rows: expected, .. } = populate(stopped_cleanly);
        let names: Vec<String> = read_all_files(&fixture.disk, Path::new(DIR))
            .iter()
            .map(|(path, _)| path.display().to_string())
            .collect();
        for fragment in [
            "/data/LOCK",
            "/IDENTITY",
            "/metadata/snapshot-",
            "/metadata/log-",
            "/engine/FORMAT",
            "/engine/CURRENT",
            "/engine/manifest-",
            "/engine/log/segment-",
            "/engine/log/spare-",
            "/engine/tables/",
            "/snapshots/kept/manifest.json",
        ] {
            assert!(
                names.iter().any(|name| name.contains(fragment)),
                "no {fragment} in {names:#?}"
            );
        }
        let counts = TABLES.map(|table| expected[table].len());
        assert_eq!(counts, [60, 200, 30, 69, 0]);
        let node = fixture.open().unwrap();
        for table in TABLES {
            assert_eq!(formatted_rows(&node, table).unwrap(), expected[table], "{table}");
        }
    }
}
