//! Disk exhaustion and recovery on a small tmpfs, which requires permission to mount. The node
//! crate tests the same on a simulated disk.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use cql_lite::wire::{BoundValue, ErrorKind, ProtocolVersion, Response, ResultBody};
use helenus_launcher::{Node, TempDir};

use helenus_client::raw::RawClient;
use helenus_platform::random::{Random, SeededRandom};

use crate::admin::helenus_ok;
use crate::undrop::wait_until;

const MIB: usize = 1 << 20;

/// Returns an incompressible value that is unique to `key`.
fn value(key: u32) -> Vec<u8> {
    let mut value = vec![0; 20_000];
    SeededRandom::new(u64::from(key)).fill(&mut value);
    value
}

/// Runs `mount` and panics if it fails. Tests that call this are `#[ignore]`d; CI includes them.
pub(crate) fn mount(arguments: &[&str], path: &Path) {
    let output = Command::new("mount").args(arguments).arg(path).output().unwrap();
    assert!(output.status.success(), "mount failed: {}", String::from_utf8_lossy(&output.stderr));
}

/// A tmpfs on a directory, unmounted when dropped.
pub(crate) struct SmallDisk<'a>(&'a TempDir);

impl<'a> SmallDisk<'a> {
    pub(crate) fn mount(dir: &'a TempDir, mebibytes: usize) -> Self {
        let size = format!("size={mebibytes}m");
        mount(&["-t", "tmpfs", "-o", &size, "tmpfs"], dir.path());
        SmallDisk(dir)
    }

    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for SmallDisk<'_> {
    fn drop(&mut self) {
        drop(Command::new("umount").arg("-l").arg(self.path()).status());
    }
}

/// Appends to `path` until the disk is full, repeatedly, to also consume space freed by failed
/// compactions.
pub(crate) fn fill_disk(path: &Path) {
    use std::io::Write;
    let mut file = std::fs::OpenOptions::new().create(true).append(true).open(path).unwrap();
    for _ in 0..10 {
        while file.write_all(&[1; 4096]).is_ok() {}
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
#[ignore = "requires permission to mount file systems"]
fn full_disk_rejects_writes_serves_reads_and_loses_nothing() {
    let dir = TempDir::new();
    let disk = SmallDisk::mount(&dir, 32);
    let ballast = disk.path().join("ballast");
    std::fs::write(&ballast, vec![1; 12 * MIB]).unwrap();
    let settings = [SMALL_SEGMENTS, "memtable.flush_size=512KiB"];
    let node = Node::start(disk.path(), &settings);
    let mut client = RawClient::open(node.address, ProtocolVersion::V5, false);
    client.run(
        "CREATE KEYSPACE k WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}",
    );
    client.run("CREATE TABLE k.t (k int PRIMARY KEY, v blob)");
    let insert = client.prepare("INSERT INTO k.t (k, v) VALUES (?, ?)");
    let select = client.prepare("SELECT v FROM k.t WHERE k = ?");
    let mut rows_written = 0_u32;
    let write = |client: &mut RawClient, key: u32| {
        let value = value(key);
        let values = [BoundValue::Bytes(&key.to_be_bytes()), BoundValue::Bytes(&value)];
        client.execute(&insert, &values)
    };
    let rejection = loop {
        match write(&mut client, rows_written) {
            Response::Result(ResultBody::Void) => rows_written += 1,
            Response::Error(error) => break error,
            other => panic!("{other:?}"),
        }
        assert!(rows_written < 5000, "the disk did not fill up");
    };
    assert!(rows_written > 100, "{rows_written}");
    assert_eq!(rejection.kind, ErrorKind::Server, "{rejection:?}");
    let message = rejection.message.to_lowercase();
    assert!(message.contains("the disk is full: writes are rejected until space"), "{rejection:?}");
    assert!(
        message.contains("no space left") || message.contains("no disk space"),
        "{rejection:?}"
    );
    let read = |client: &mut RawClient, key: u32| match client
        .execute(&select, &[BoundValue::Bytes(&key.to_be_bytes())])
    {
        Response::Result(ResultBody::Rows(rows)) => {
            assert_eq!(rows.iter().next().unwrap()[0], Some(&value(key)[..]), "{key}");
        }
        other => panic!("{key}: {other:?}"),
    };
    for key in 0..rows_written {
        read(&mut client, key);
    }
    let filler = disk.path().join("rest");
    fill_disk(&filler);
    client.run("CREATE TABLE k.u (k int PRIMARY KEY)");
    // Once space is freed, the node resumes without a restart.
    std::fs::remove_file(&filler).unwrap();
    std::fs::remove_file(&ballast).unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    let resumed_at = rows_written;
    while rows_written < resumed_at + 50 {
        match write(&mut client, rows_written) {
            Response::Result(ResultBody::Void) => rows_written += 1,
            Response::Error(error) => {
                assert!(Instant::now() < deadline, "still rejected: {error:?}");
                std::thread::sleep(Duration::from_millis(20));
            }
            other => panic!("{other:?}"),
        }
    }
    node.kill();
    let node = Node::start(disk.path(), &settings);
    let mut client = RawClient::open(node.address, ProtocolVersion::V5, false);
    let keys = client.rows("SELECT k FROM k.t");
    let mut keys: Vec<u32> =
        keys.iter().map(|row| u32::from_be_bytes(row[0].unwrap().try_into().unwrap())).collect();
    keys.sort_unstable();
    // A rejected write may still have been applied.
    keys.retain(|key| *key < rows_written);
    assert_eq!(keys, (0..rows_written).collect::<Vec<_>>());
    assert_eq!(node.stop().code(), Some(0));
}

#[test]
#[ignore = "requires permission to mount file systems"]
fn node_restarts_and_drops_a_table_on_a_full_disk() {
    let dir = TempDir::new();
    let disk = SmallDisk::mount(&dir, 32);
    restart_and_drop_on_a_full_disk(&disk, &["memtable.flush_size=512KiB"]);
}

/// The rows are written faster than the disk is checked, and none is flushed.
#[test]
#[ignore = "requires permission to mount file systems"]
fn reserve_covers_a_burst_of_writes_before_a_crash() {
    let dir = TempDir::new();
    let disk = SmallDisk::mount(&dir, 32);
    restart_and_drop_on_a_full_disk(&disk, &[NO_FLUSH]);
}

#[test]
#[ignore = "requires permission to mount file systems"]
fn reserve_covers_a_burst_with_the_commit_log_on_another_disk() {
    let (dir, log) = (TempDir::new(), TempDir::new());
    let disk = SmallDisk::mount(&dir, 32);
    restart_and_drop_on_a_full_disk(&disk, &[NO_FLUSH, &log_setting(log.path())]);
}

#[test]
#[ignore = "requires permission to mount file systems"]
fn reserve_covers_a_burst_with_the_commit_log_beside_the_data() {
    let dir = TempDir::new();
    let disk = SmallDisk::mount(&dir, 32);
    let log = disk.path().join("log");
    std::fs::create_dir(&log).unwrap();
    restart_and_drop_on_a_full_disk(&disk, &[NO_FLUSH, &log_setting(&log)]);
}

#[test]
#[ignore = "requires permission to mount file systems"]
fn full_disk_of_the_commit_log_does_not_use_up_the_reserve() {
    let (dir, other_dir) = (TempDir::new(), TempDir::new());
    let other_disk = SmallDisk::mount(&other_dir, 8);
    assert_eq!(Node::start(dir.path(), &[]).stop().code(), Some(0));
    let reserved_bytes = || std::fs::metadata(dir.path().join("data/RESERVE")).unwrap().len();
    let bytes_before = reserved_bytes();
    // The start fails before it could grow the reserve again.
    fill_disk(&other_disk.path().join("filler"));
    let settings = [SMALL_SEGMENTS, &log_setting(other_disk.path())];
    let (_, errors) = Node::start_failing(dir.path(), &settings);
    assert!(errors.contains("No space left"), "{errors}");
    assert_eq!(reserved_bytes(), bytes_before);
}

const SMALL_SEGMENTS: &str = "commit_log.segment_size=1MiB";
const NO_FLUSH: &str = "memtable.flush_size=64MiB";

fn log_setting(dir: &Path) -> String {
    format!("commit_log.directory={}", dir.display())
}

/// Starts a node, and writes 400 rows of 20 kB to `k.t`. The 20 small rows of `k.small` among them
/// pin every segment of the commit log.
fn start_with_rows(disk: &SmallDisk<'_>, settings: &[&str]) -> (Node, RawClient) {
    let node = Node::start(disk.path(), settings);
    let mut client = RawClient::open(node.address, ProtocolVersion::V5, false);
    client.run(
        "CREATE KEYSPACE k WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}",
    );
    client.run("CREATE TABLE k.t (k int PRIMARY KEY, v blob)");
    client.run("CREATE TABLE k.small (k int PRIMARY KEY)");
    let insert = client.prepare("INSERT INTO k.t (k, v) VALUES (?, ?)");
    for key in 0..400_u32 {
        if key % 20 == 0 {
            client.run(&format!("INSERT INTO k.small (k) VALUES ({key})"));
        }
        let value = value(key);
        let values = [BoundValue::Bytes(&key.to_be_bytes()), BoundValue::Bytes(&value)];
        assert!(matches!(client.execute(&insert, &values), Response::Result(_)));
    }
    (node, client)
}

/// Returns a node with rows that has restarted three times on a full disk.
fn restart_on_a_full_disk(disk: &SmallDisk<'_>, settings: &[&str]) -> (Node, RawClient) {
    let settings = [&[SMALL_SEGMENTS], settings].concat();
    let (mut node, mut client) = start_with_rows(disk, &settings);
    for _ in 0..3 {
        node.kill();
        fill_disk(&disk.path().join("filler"));
        node = Node::start(disk.path(), &settings);
        client = RawClient::open(node.address, ProtocolVersion::V5, false);
        assert_eq!(client.rows("SELECT k FROM k.t").len(), 400);
    }
    (node, client)
}

/// Clears the snapshots, and waits until `insert` succeeds.
fn assert_writes_resume(disk: &SmallDisk<'_>, client: &mut RawClient, insert: &str) {
    helenus_ok(disk.path(), &["clearsnapshot", "--all"]);
    let deadline = Instant::now() + Duration::from_secs(60);
    while let Response::Error(error) = client.query(insert) {
        assert!(Instant::now() < deadline, "still rejected: {error:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
    assert_eq!(client.rows("SELECT k FROM k.small").len(), 20);
}

fn restart_and_drop_on_a_full_disk(disk: &SmallDisk<'_>, settings: &[&str]) {
    let (node, mut client) = restart_on_a_full_disk(disk, settings);
    // The start has begun a flush, which the reserve covers only if no filler races it.
    node.pause();
    fill_disk(&disk.path().join("filler"));
    node.resume();
    client.run("CREATE TABLE k.u (k int PRIMARY KEY)");
    client.run("DROP TABLE k.t");
    node.wait_for_log("automatic snapshot created");
    assert_writes_resume(disk, &mut client, "INSERT INTO k.u (k) VALUES (1)");
    assert_eq!(node.stop().code(), Some(0));
}

#[test]
#[ignore = "requires permission to mount file systems"]
fn table_is_dropped_after_a_filler_has_raced_its_flush() {
    let dir = TempDir::new();
    let disk = SmallDisk::mount(&dir, 32);
    let (node, mut client) = restart_on_a_full_disk(&disk, &[NO_FLUSH]);
    fill_disk(&disk.path().join("filler"));
    client.run("CREATE TABLE k.u (k int PRIMARY KEY)");
    client.run("DROP TABLE k.t");
    assert_writes_resume(&disk, &mut client, "INSERT INTO k.u (k) VALUES (1)");
    assert_eq!(node.stop().code(), Some(0));
}

/// Runs `statement` after a filler has won every such race, and so holds the flushes' part of the
/// reserve.
fn run_without_space_to_flush(disk: &SmallDisk<'_>, statement: &str) -> (Node, RawClient) {
    let (node, mut client) = start_with_rows(disk, &[SMALL_SEGMENTS, NO_FLUSH]);
    node.pause();
    let reserve = std::fs::File::options().write(true).open(disk.path().join("data/RESERVE"));
    reserve.unwrap().set_len(MIB as u64).unwrap();
    fill_disk(&disk.path().join("filler"));
    node.resume();
    client.run(statement);
    let snapshots = helenus_ok(disk.path(), &["listsnapshots"]);
    assert!(snapshots.contains("deferred") && snapshots.contains(" MiB"), "{snapshots}");
    (node, client)
}

#[test]
#[ignore = "requires permission to mount file systems"]
fn truncate_frees_space_without_a_flush() {
    let dir = TempDir::new();
    let disk = SmallDisk::mount(&dir, 32);
    let (node, mut client) = run_without_space_to_flush(&disk, "TRUNCATE k.t");
    assert_writes_resume(&disk, &mut client, "INSERT INTO k.t (k) VALUES (1)");
    assert_eq!(client.rows("SELECT k FROM k.t").len(), 1);
    assert_eq!(node.stop().code(), Some(0));
}

#[test]
#[ignore = "requires permission to mount file systems"]
fn drop_without_space_to_flush_can_be_undone_after_a_crash() {
    let dir = TempDir::new();
    let disk = SmallDisk::mount(&dir, 32);
    let (node, _) = run_without_space_to_flush(&disk, "DROP TABLE k.t");
    node.kill();
    let node = Node::start(disk.path(), &[SMALL_SEGMENTS, NO_FLUSH]);
    std::fs::remove_file(disk.path().join("filler")).unwrap();
    node.wait_for_log("automatic snapshot created");
    helenus_ok(disk.path(), &["undrop", "k.t"]);
    let mut client = RawClient::open(node.address, ProtocolVersion::V5, false);
    assert_eq!(client.rows("SELECT k FROM k.t").len(), 400);
    assert_eq!(node.stop().code(), Some(0));
}

#[test]
#[ignore = "requires permission to mount file systems"]
fn truncation_and_drop_without_space_to_flush_can_both_be_undone() {
    let dir = TempDir::new();
    let disk = SmallDisk::mount(&dir, 32);
    let (node, mut client) = run_without_space_to_flush(&disk, "TRUNCATE k.t");
    client.run("DROP KEYSPACE k");
    std::fs::remove_file(disk.path().join("filler")).unwrap();
    let records = disk.path().join("data/deferred-snapshots");
    wait_until("the snapshots", || std::fs::read_dir(&records).unwrap().next().is_none());
    helenus_ok(disk.path(), &["undrop", "k"]);
    assert_eq!(client.rows("SELECT k FROM k.small").len(), 20);
    assert_eq!(client.rows("SELECT k FROM k.t").len(), 0);
    assert_eq!(node.stop().code(), Some(0));
}

#[test]
#[ignore = "requires permission to mount file systems"]
fn commit_log_of_an_embedded_database_does_not_outgrow_a_small_disk() {
    let dir = TempDir::new();
    let disk = SmallDisk::mount(&dir, 20);
    let session = helenus_driver::blocking::Session::open(disk.path().join("data")).unwrap();
    session.script("CREATE KEYSPACE k; CREATE TABLE k.t (k int PRIMARY KEY, v blob)").unwrap();
    for _ in 0..400 {
        session.query("INSERT INTO k.t (k, v) VALUES (1, ?)", (vec![7_u8; 20_000],)).unwrap();
    }
    session.close().unwrap();
}

fn assert_open_finds_full_disk(data: &Path) {
    let error = helenus_driver::blocking::Session::open(data).unwrap_err().to_string();
    let remedy = format!("the data directory {} is full: free some space", data.display());
    assert!(error.contains(&remedy) && !error.contains('\n'), "{error}");
}

#[test]
#[ignore = "requires permission to mount file systems"]
fn embedded_database_opens_on_a_full_disk_or_changes_nothing() {
    use helenus_driver::blocking::Session;

    use crate::data_directory::contents;

    let dir = TempDir::new();
    let disk = SmallDisk::mount(&dir, 8);
    let data = disk.path().join("data");
    let filler = disk.path().join("filler");
    fill_disk(&filler);
    assert_open_finds_full_disk(&data);
    assert!(!data.exists());

    std::fs::remove_file(&filler).unwrap();
    let session = Session::open(&data).unwrap();
    session.script("CREATE KEYSPACE k; CREATE TABLE k.t (k int PRIMARY KEY)").unwrap();
    session.query("INSERT INTO k.t (k) VALUES (1)", ()).unwrap();
    session.close().unwrap();
    let assert_opens = || {
        let session = Session::open(&data).unwrap();
        assert_eq!(session.query("SELECT k FROM k.t", ()).unwrap().len(), 1);
        session.close().unwrap();
    };
    fill_disk(&filler);
    assert_opens();

    std::fs::remove_file(data.join("RESERVE")).unwrap();
    fill_disk(&filler);
    let contents_before = contents(&data);
    assert_open_finds_full_disk(&data);
    assert!(contents(&data) == contents_before, "the directory was modified");
    std::fs::remove_file(&filler).unwrap();
    assert_opens();
}
