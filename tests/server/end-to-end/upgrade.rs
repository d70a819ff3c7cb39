//! Opens and restores what every release has recorded in tests/compatibility/upgrade, and refuses what a newer
//! one would write.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use cql_lite::wire::ProtocolVersion;
use helenus_backup::manifest::{Manifest, SNAPSHOT_FILE_NAME};
use helenus_client::raw::RawClient;
use helenus_cluster::feature_level::RequiredLevel;
use helenus_cluster::identity::Identity;
use helenus_cluster::legacy::is_legacy_level;
use helenus_cluster::members::{BASE_LEVEL, FEATURE_LEVEL};
use helenus_cluster::pending_join;
use helenus_driver::Config;
use helenus_driver::blocking::Session;
use helenus_gossip::HostId;
use helenus_launcher::{Node, TempDir, free_address, seeds_setting};
use helenus_platform::checksum::crc32;
use helenus_platform::disk::RealDisk;
use serde::Deserialize;

use crate::admin::{helenus, helenus_ok};
use crate::demo::wait_until;

const CREATE_KEYSPACE: &str =
    "CREATE KEYSPACE k WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}";

const ALL_AT_ONCE: &str = "cluster.upgrade_all_at_once=true";

/// The file `checks.json` of a recording.
#[derive(Deserialize)]
struct Checks {
    /// The settings with which the nodes start.
    settings: Vec<String>,
    /// The name of each node. Empty before release 0.10.0.
    #[serde(default)]
    node_names: Vec<String>,
    /// A moment that only the commit log archive reaches.
    #[serde(default)]
    restore_at: String,
    /// Holds in the data directories and after the restore.
    stored: Vec<Check>,
    /// Holds on the second node once the first has delivered its hints, batches and changes, and
    /// the unfinished transactions are resolved.
    #[serde(default)]
    recovered: Vec<Check>,
}

#[derive(Deserialize)]
struct Check {
    /// The arguments of `helenus shell`.
    arguments: Vec<String>,
    rows: Vec<serde_json::Value>,
}

impl Check {
    fn run(&self, node: &Node) -> Result<(), String> {
        let mut shell = Command::new(helenus_launcher::binary());
        shell.args(["shell", &node.address.to_string(), "--output", "json"]).args(&self.arguments);
        let output = shell.output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        let rows: Vec<serde_json::Value> =
            text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        if output.status.success() && rows == self.rows {
            return Ok(());
        }
        let errors = String::from_utf8_lossy(&output.stderr);
        Err(format!("{:?}\nexpected {:?}\nfound {rows:?}\n{errors}", self.arguments, self.rows))
    }

    fn await_success(&self, node: &Node) {
        let deadline = Instant::now() + Duration::from_secs(120);
        while let Err(error) = self.run(node) {
            assert!(Instant::now() < deadline, "{error}");
            std::thread::sleep(Duration::from_millis(500));
        }
    }
}

fn releases_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/compatibility/upgrade/releases")
}

/// Extracts the archive `name` of every release.
fn recordings(name: &str) -> Vec<(TempDir, Checks)> {
    let mut recordings = Vec::new();
    for release in std::fs::read_dir(releases_dir()).unwrap() {
        let archive = release.unwrap().path().join(name);
        // The embedded recording is newer than this release.
        if archive.ends_with("0.9.0/embedded.tar.gz") {
            continue;
        }
        recordings.push(extract(&archive));
    }
    assert!(!recordings.is_empty());
    recordings
}

fn extract(archive: &Path) -> (TempDir, Checks) {
    eprintln!("extracting {}", archive.display());
    let dir = TempDir::new();
    let mut tar = Command::new("tar");
    assert!(tar.arg("-xzf").arg(archive).arg("-C").arg(dir.path()).status().unwrap().success());
    let checks = std::fs::read(dir.path().join("checks.json")).unwrap();
    (dir, serde_json::from_slice(&checks).unwrap())
}

fn open_data_directories(name: &str) {
    for (dir, checks) in recordings(name) {
        let addresses = [free_address(), free_address()];
        let seeds = seeds_setting(&addresses);
        let mut nodes = Vec::new();
        for (index, address) in addresses.into_iter().enumerate() {
            let name = checks.node_names.get(index).map(|name| format!("node_name={name}"));
            // The setting has no effect on the directories that do not need it.
            let mut settings = vec![seeds.as_str(), ALL_AT_ONCE];
            settings.extend(checks.settings.iter().map(String::as_str));
            settings.extend(name.as_deref());
            let node_dir = dir.path().join(format!("node{}", index + 1));
            nodes.push(Node::spawn_member(&node_dir, address, &settings));
        }
        for node in &mut nodes {
            node.wait_until_ready();
        }
        // These come first, since the other reads could repair the second node.
        for check in &checks.recovered {
            check.await_success(&nodes[1]);
        }
        for node in &nodes {
            for check in &checks.stored {
                check.await_success(node);
            }
        }
        for node in nodes {
            assert!(!node.log().contains("corrupt"), "{}", node.log());
            assert!(node.stop().success());
        }
    }
}

fn restore_backups(name: &str) {
    for (dir, checks) in recordings(name) {
        let settings: Vec<&str> = checks.settings.iter().map(String::as_str).collect();
        let node = Node::start(dir.path(), &settings);
        let repository = dir.path().join("backup").display().to_string();
        let mut restore = vec!["restore", &repository, "--at", &checks.restore_at];
        restore.extend(["--roles", "--replication-factor", "1"]);
        helenus_ok(dir.path(), &restore);
        for check in &checks.stored {
            check.await_success(&node);
        }
    }
}

#[test]
fn data_directories_of_every_release_open() {
    open_data_directories("plain.tar.gz");
}

#[test]
fn encrypted_data_directories_of_every_release_open() {
    open_data_directories("encrypted.tar.gz");
}

#[test]
fn embedded_databases_of_every_release_keep_their_single_copy() {
    for (dir, checks) in recordings("embedded.tar.gz") {
        let mut settings: Vec<&str> = checks.settings.iter().map(String::as_str).collect();
        settings.push(ALL_AT_ONCE);
        let node = Node::start(dir.path(), &settings);
        for check in &checks.stored {
            check.run(&node).unwrap();
        }
    }
}

#[test]
fn backups_of_every_release_are_restored() {
    restore_backups("plain.tar.gz");
}

#[test]
fn encrypted_backups_of_every_release_are_restored() {
    restore_backups("encrypted.tar.gz");
}

/// Decodes an index file, without the locations of its blocks. Those depend on the version of the
/// compression library.
fn index_content(path: &Path) -> Vec<String> {
    let mut inspect = Command::new(env!("CARGO_BIN_EXE_helenus"));
    let output = inspect.args(["inspect", "--rows"]).arg(path).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let mut is_vector_root = false;
    let without_locations = |line: &str| {
        if line.starts_with("  partition ") {
            is_vector_root = line.ends_with("ffffffff");
        }
        match line.split_once(':') {
            Some((name, rest)) if rest.contains(" bytes at ") => name.to_owned(),
            Some((_, value)) if is_vector_root => format!("a root of length {}", value.len()),
            _ => line.to_owned(),
        }
    };
    String::from_utf8(output.stdout).unwrap().lines().map(without_locations).collect()
}

/// A node writes the formats of its cluster's level, so it must reproduce the recorded files.
#[test]
fn rebuilt_indexes_equal_the_recorded_ones() {
    for (dir, checks) in recordings("plain.tar.gz") {
        let home = dir.path().join("node2");
        if is_legacy_level(directory_level(&home)) {
            continue;
        }
        let indexes: BTreeMap<_, _> = read_files(&home.join("data/engine/tables"))
            .into_keys()
            .filter(|path| path.parent().unwrap().ends_with("index"))
            .map(|path| (path.clone(), index_content(&path)))
            .collect();
        assert!(!indexes.is_empty());
        for path in indexes.keys() {
            std::fs::remove_file(path).unwrap();
        }
        let settings: Vec<&str> = checks.settings.iter().map(String::as_str).collect();
        let _node = Node::spawn_member(&home, free_address(), &settings);
        let deadline = Instant::now() + Duration::from_secs(60);
        for (path, content) in indexes {
            while !path.exists() {
                assert!(Instant::now() < deadline, "{} was not rebuilt", path.display());
                std::thread::sleep(Duration::from_millis(20));
            }
            assert_eq!(index_content(&path), content, "{}", path.display());
        }
    }
}

#[test]
fn identity_manifest_and_joining_files_are_pinned() {
    let disk = RealDisk::new();
    for (dir, _) in recordings("plain.tar.gz") {
        let identity = Identity::load(&disk, &dir.path().join("node1/data")).unwrap().unwrap();
        identity.store(&disk, dir.path()).unwrap();
        let read = |path| std::fs::read(dir.path().join(path)).unwrap();
        assert_eq!(read("IDENTITY"), read("node1/data/IDENTITY"));
        for bytes in read_files(&dir.path().join("backup/backups")).into_values() {
            std::fs::write(dir.path().join(SNAPSHOT_FILE_NAME), &bytes).unwrap();
            let manifest = Manifest::load_snapshot(&disk, dir.path()).unwrap();
            assert!(manifest.encode().unwrap() == bytes, "{manifest:?}");
        }
    }
    let dir = TempDir::new();
    let host = HostId([b'h'; 16]);
    pending_join::store(&disk, dir.path(), host).unwrap();
    let bytes = std::fs::read(dir.path().join("JOINING")).unwrap();
    assert_eq!(bytes, b"HMJN\x01\x00hhhhhhhhhhhhhhhh\x47\x77\x24\xbe");
    assert_eq!(pending_join::load(&disk, dir.path()).unwrap(), Some(host));
}

fn read_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(read_files(&path));
        } else if path.is_file() {
            files.insert(path.clone(), std::fs::read(path).unwrap());
        }
    }
    files
}

fn identity(home: &Path) -> Identity {
    Identity::load(&RealDisk::new(), &home.join("data")).unwrap().unwrap()
}

fn directory_level(home: &Path) -> u32 {
    identity(home).required_level.level
}

fn cluster_level(home: &Path) -> serde_json::Value {
    let description = helenus_ok(home, &["describecluster", "--json"]);
    serde_json::from_str::<serde_json::Value>(&description).unwrap()["feature_level"].clone()
}

/// The two crashed nodes that release 0.9.0 has recorded, at new addresses.
struct OldCluster {
    dir: TempDir,
    checks: Checks,
    addresses: [SocketAddr; 2],
}

impl OldCluster {
    fn extract() -> OldCluster {
        let (dir, checks) = extract(&releases_dir().join("0.9.0/plain.tar.gz"));
        OldCluster { dir, checks, addresses: [free_address(), free_address()] }
    }

    fn home(&self, node: usize) -> PathBuf {
        self.dir.path().join(format!("node{}", node + 1))
    }

    /// Returns the files of a node, except for its lock.
    fn files(&self, node: usize) -> BTreeMap<PathBuf, Vec<u8>> {
        let mut files = read_files(&self.home(node).join("data"));
        files.retain(|path, _| !path.ends_with("LOCK"));
        files
    }

    fn spawn(&self, node: usize, extra_settings: &[&str]) -> Node {
        let seeds = seeds_setting(&self.addresses);
        let mut settings = vec![seeds.as_str()];
        settings.extend(self.checks.settings.iter().map(String::as_str));
        settings.extend(extra_settings);
        Node::spawn_member(&self.home(node), self.addresses[node], &settings)
    }

    fn assert_refused(&self, node: usize) {
        let before = self.files(node);
        let mut process = self.spawn(node, &[]);
        assert_eq!(process.wait_for_exit().code(), Some(1));
        process.wait_for_log("is at feature level 2, which this release does not serve");
        assert!(process.log().contains("cluster.upgrade_all_at_once"), "{}", process.log());
        assert!(self.files(node) == before);
    }
}

#[test]
fn directory_of_release_0_10_is_refused_untouched_without_the_setting() {
    let (dir, checks) = extract(&releases_dir().join("0.10.0/embedded.tar.gz"));
    let settings: Vec<&str> = checks.settings.iter().map(String::as_str).collect();
    let data_files = || {
        let mut files = read_files(&dir.path().join("data"));
        files.retain(|path, _| !path.ends_with("LOCK"));
        files
    };
    let before = data_files();
    let (code, error) = Node::start_failing(dir.path(), &settings);
    assert!(code == 1 && error.contains("is at feature level 3"), "{error}");
    assert!(error.contains("cluster.upgrade_all_at_once") && data_files() == before, "{error}");
}

#[test]
fn old_directory_is_untouched_until_every_member_is_there() {
    let cluster = OldCluster::extract();
    let before = cluster.files(0);
    cluster.assert_refused(0);

    let first = cluster.spawn(0, &[ALL_AT_ONCE]);
    first.wait_for_log(&format!("({}). Start them", identity(&cluster.home(1)).host_id));
    cluster.assert_refused(1);
    first.kill();
    assert!(cluster.files(0) == before);

    let mut nodes = [0, 1].map(|node| cluster.spawn(node, &[ALL_AT_ONCE]));
    for (number, node) in nodes.iter_mut().enumerate() {
        node.wait_until_ready();
        assert_eq!(cluster_level(&cluster.home(number)), BASE_LEVEL);
        assert_eq!(directory_level(&cluster.home(number)), BASE_LEVEL);
    }
    // Neither the setting nor the other member is needed any longer.
    for node in nodes {
        node.kill();
    }
    cluster.spawn(0, &[]).wait_until_ready();
}

#[test]
fn upgrade_continues_after_a_crash_between_the_commitments_of_its_members() {
    let cluster = OldCluster::extract();
    let mut committed = identity(&cluster.home(0));
    committed.required_level = RequiredLevel::new(BASE_LEVEL);
    committed.store(&RealDisk::new(), &cluster.home(0).join("data")).unwrap();
    cluster.assert_refused(0);

    let before = cluster.files(0);
    let mut first = cluster.spawn(0, &[ALL_AT_ONCE]);
    first.wait_for_log("This node can no longer return to the old release");
    assert!(cluster.files(0) == before);
    let mut second = cluster.spawn(1, &[ALL_AT_ONCE]);
    first.wait_until_ready();
    second.wait_until_ready();
    for check in cluster.checks.recovered.iter().chain(&cluster.checks.stored) {
        check.await_success(&second);
    }
}

#[test]
fn upgrade_can_leave_out_a_dead_member() {
    let cluster = OldCluster::extract();
    let dead = identity(&cluster.home(1)).host_id.to_string();
    let mut node = cluster.spawn(0, &[ALL_AT_ONCE, &format!("cluster.upgrade_without={dead}")]);
    // One of two voters is no majority.
    node.wait_for_log("cannot raise the feature level");
    helenus_ok(&cluster.home(0), &["recovermetadata", &dead]);
    node.wait_until_ready();
    assert_eq!(cluster_level(&cluster.home(0)), BASE_LEVEL);
}

#[test]
fn old_embedded_database_opens_only_on_request() {
    let (dir, _) = extract(&releases_dir().join("0.9.0/standalone.tar.gz"));
    let data = dir.path().join("data");
    let open = |upgrade_all_at_once| {
        let mut config = Config::default();
        config.cluster.upgrade_all_at_once = upgrade_all_at_once;
        let builder = helenus_driver::Session::builder().config(config);
        helenus_driver::wait(builder.open(&data)).map(Session::from)
    };
    let error = open(false).unwrap_err().to_string();
    assert!(error.contains("cluster.upgrade_all_at_once"), "{error}");
    assert_eq!(directory_level(dir.path()), 2);

    open(true).unwrap().close().unwrap();
    assert_eq!(directory_level(dir.path()), BASE_LEVEL);
    let session = open(false).unwrap();
    assert_eq!(session.query("SELECT a FROM k.t", ()).unwrap().scalar::<i32>().unwrap(), 1);
    assert!(session.finalize_upgrade().unwrap());
}

fn open_embedded(dir: &Path, supported_level: u32) -> helenus_driver::Result<Session> {
    let mut config = Config { supported_level, ..Config::default() };
    config.commit_log.segment_size = 1 << 16;
    config.disk.reserved_space = 1 << 16;
    let session = helenus_driver::wait(helenus_driver::Session::builder().config(config).open(dir));
    session.map(Session::from)
}

#[test]
fn newer_data_directory_is_refused_untouched() {
    let dir = TempDir::new();
    let data = dir.path().join("data");
    open_embedded(&data, FEATURE_LEVEL).unwrap().close().unwrap();
    let disk = RealDisk::new();
    let mut identity = Identity::load(&disk, &data).unwrap().unwrap();
    assert_eq!(identity.required_level, RequiredLevel::new(FEATURE_LEVEL));
    identity.required_level = RequiredLevel { level: 99, release: Some("7.1.0".to_owned()) };
    identity.store(&disk, &data).unwrap();
    let before = read_files(&data);

    let (code, error) = Node::start_failing(dir.path(), &[]);
    assert_eq!(code, 1);
    assert!(error.contains("is at feature level 99") && error.contains("Helenus 7.1.0"), "{error}");
    assert!(read_files(&data) == before);
}

#[test]
fn newer_backup_is_refused_untouched() {
    let dir = TempDir::new();
    let repository = dir.path().join("backup");
    let url = repository.display().to_string();
    let source = open_embedded(&dir.path().join("source"), FEATURE_LEVEL).unwrap();
    source.query(CREATE_KEYSPACE, ()).unwrap();
    source.query("CREATE TABLE k.t (a int PRIMARY KEY)", ()).unwrap();
    source.query("INSERT INTO k.t (a) VALUES (1)", ()).unwrap();
    source.backup(&repository).unwrap();
    source.backup(&repository).unwrap();
    source.close().unwrap();

    // The binary supports the backup's level, but its cluster has not reached it.
    open_embedded(&dir.path().join("data"), FEATURE_LEVEL - 1).unwrap().close().unwrap();
    let _node = Node::start(dir.path(), &[]);
    let (_, _, error) = helenus(dir.path(), &["restore", &url]);
    assert!(error.contains("helenus finalizeupgrade"), "{error}");
    helenus_ok(dir.path(), &["finalizeupgrade"]);
    helenus_ok(dir.path(), &["restore", &url]);

    for (path, bytes) in read_files(&repository.join("backups")) {
        let envelope: serde_json::Value = serde_json::from_slice(&bytes).unwrap();
        let mut manifest = envelope["manifest"].clone();
        manifest["feature_level"] = 99.into();
        manifest["required_release"] = "7.1.0".into();
        let body = manifest.to_string();
        let crc = crc32(body.as_bytes());
        std::fs::write(path, format!("{{\"crc32\": \"{crc:08x}\", \"manifest\": {body}}}"))
            .unwrap();
    }
    let before = read_files(&repository);
    for command in [&["restore", &url, "--force"][..], &["backup", "prune", &url, "--keep", "1"]] {
        let (code, _, error) = helenus(dir.path(), command);
        assert_eq!(code, 1, "{command:?}");
        assert!(error.contains("use Helenus 7.1.0 or later"), "{error}");
    }
    assert!(read_files(&repository) == before);
}

/// Starts a node whose upgrade is not finalized.
fn start_upgraded(dir: &TempDir, settings: &[&str]) -> (Node, RawClient) {
    open_embedded(&dir.path().join("data"), FEATURE_LEVEL - 1).unwrap().close().unwrap();
    let node = Node::start(dir.path(), settings);
    let client = RawClient::open(node.address, ProtocolVersion::V5, false);
    (node, client)
}

/// Returns a moment after all earlier requests and before all later ones.
fn moment() -> String {
    std::thread::sleep(Duration::from_millis(5));
    let moment = jiff::Timestamp::now();
    std::thread::sleep(Duration::from_millis(5));
    format!("{moment:.3}")
}

#[test]
fn newer_archive_is_refused_untouched() {
    let source_dir = TempDir::new();
    let repository = source_dir.path().join("backup");
    let url = repository.display().to_string();
    let url_setting = format!("backup.url={url}");
    let settings = [url_setting.as_str(), "backup.archive_interval=200ms"];
    let (source, mut client) = start_upgraded(&source_dir, &settings);
    client.run(CREATE_KEYSPACE);
    client.run("CREATE TABLE k.t (a int PRIMARY KEY)");
    let first_backup = || {
        let (_, list, _) = helenus(source_dir.path(), &["backup", "list", &url, "--json"]);
        serde_json::from_str::<serde_json::Value>(&list).unwrap_or_default()[0].clone()
    };
    wait_until("the scheduled backup", || first_backup()["name"].is_string());
    let name = first_backup()["name"].as_str().unwrap().to_owned();
    client.run("INSERT INTO k.t (a) VALUES (1)");
    let before = moment();
    helenus_ok(source_dir.path(), &["finalizeupgrade"]);
    client.run("INSERT INTO k.t (a) VALUES (2)");
    let after = moment();
    wait_until("the window", || {
        first_backup()["restorable_until"].as_str() >= Some(after.as_str())
    });
    source.kill();

    let dir = TempDir::new();
    let (_target, mut client) = start_upgraded(&dir, &[]);
    let restore = |at: &str| {
        helenus(dir.path(), &["restore", &url, "--backup", &name, "--at", at, "--replace"])
    };
    let (code, _, error) = restore(&before);
    assert_eq!(code, 0, "{error}");
    let files = read_files(&repository);
    let (code, _, error) = restore(&after);
    let release = RequiredLevel::new(FEATURE_LEVEL).release.unwrap();
    assert!(code == 1 && error.contains(&format!("Helenus {release} or later")), "{error}");
    assert_eq!(client.rows("SELECT a FROM k.t").iter().count(), 1);
    assert!(read_files(&repository) == files);

    helenus_ok(dir.path(), &["finalizeupgrade"]);
    let (code, _, error) = restore(&after);
    assert_eq!(code, 0, "{error}");
    assert_eq!(client.rows("SELECT a FROM k.t").iter().count(), 2);
}

#[test]
fn embedded_database_rolls_back_until_it_is_finalized() {
    let dir = TempDir::new();
    let old_level = FEATURE_LEVEL - 1;
    open_embedded(dir.path(), old_level).unwrap().close().unwrap();
    let upgraded = open_embedded(dir.path(), FEATURE_LEVEL).unwrap();
    upgraded.query(CREATE_KEYSPACE, ()).unwrap();
    upgraded.close().unwrap();

    let rolled_back = open_embedded(dir.path(), old_level).unwrap();
    assert!(!rolled_back.finalize_upgrade().unwrap());
    rolled_back.close().unwrap();

    let upgraded = open_embedded(dir.path(), FEATURE_LEVEL).unwrap();
    assert!(upgraded.finalize_upgrade().unwrap());
    upgraded.query("CREATE TABLE k.t (a int PRIMARY KEY)", ()).unwrap();
    upgraded.close().unwrap();
    let error = open_embedded(dir.path(), old_level).unwrap_err().to_string();
    assert!(error.contains("use Helenus "), "{error}");
}
