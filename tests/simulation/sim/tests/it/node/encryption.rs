//! Encryption at rest: what reaches the disks, turning it on, rotation, and wrong keys.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cql_lite::types::text::hex;
use cql_lite::wire::Consistency::{All, One, Quorum};
use helenus_admin::{
    Backup, BackupAction, EncryptionReport, EncryptionRewrap, EncryptionRewrite, EncryptionStatus,
    RecoverMetadata, RestoreOptions, Snapshot, UndropOptions,
};
use helenus_auth::config::AuditDataAccess;
use helenus_node::config::Config;
use helenus_platform::clock::Clock;
use helenus_platform::disk::{Disk, MemoryDisk, PowerLossOptions};
use helenus_platform::encryption::NonceLog;
use helenus_platform::net::Latency;
use helenus_sim::{SimCluster, files, files_containing, read_file};

use super::corruption::await_recovery;
use super::{compact, flush, sstable};

/// Repeats no four bytes, so that compression keeps its first occurrence in a block.
const MARKER: &str = "Zq7xW2pLk9vRt4Ym";
const URL: &str = "/shared/backups";

/// Returns a shared disk with the master keys `/shared/a` and `/shared/b`.
pub(super) fn shared_disk() -> Arc<dyn Disk> {
    let disk = MemoryDisk::new();
    disk.create_dir_all(Path::new("/shared")).unwrap();
    for name in ["a", "b"] {
        let file = disk.create(&Path::new("/shared").join(name)).unwrap();
        file.write_all_at(0, format!("{}\n", name.repeat(64)).as_bytes()).unwrap();
    }
    Arc::new(disk)
}

/// Configures the current master key, followed by the previous one.
pub(super) fn set_keys(config: &mut Config, keys: &[&str]) {
    let path = |index: usize| keys.get(index).map(|name| Path::new("/shared").join(name));
    config.encryption.key_file = path(0);
    config.encryption.previous_key_file = path(1);
}

fn new_cluster(seed: u64, machines: usize, shared: &Arc<dyn Disk>, keys: &[&str]) -> SimCluster {
    let mut cluster = SimCluster::new(seed, machines).configure(|_, config| {
        set_keys(config, keys);
        config.audit.enabled = true;
        config.audit.data_access = AuditDataAccess::All;
        config.snapshot.auto_snapshot = true;
        // Streaming then copies whole files.
        config.compaction.min_cut_size = 1;
    });
    for machine in &mut cluster.machines {
        machine.shared_disk = Some(shared.clone());
    }
    cluster
}

fn archiving(cluster: SimCluster) -> SimCluster {
    cluster.configure(|_, config| {
        config.backup.url = URL.into();
        config.backup.archive_interval = Duration::from_secs(2);
    })
}

/// Starts `running` of `machines` nodes.
fn start(
    seed: u64,
    machines: usize,
    running: usize,
    shared: &Arc<dyn Disk>,
    keys: &[&str],
) -> SimCluster {
    start_running(new_cluster(seed, machines, shared, keys), running)
}

fn start_running(cluster: SimCluster, running: usize) -> SimCluster {
    let cluster = cluster.configure(|_, config| config.cluster.seeds.truncate(running));
    for node in 0..running {
        cluster.start(node);
    }
    cluster.await_serving(0..running);
    cluster.run_until("all nodes are normal", || {
        (0..running).all(|node| cluster.normal_member_count(node) == running)
    });
    cluster
}

fn create_table(cluster: &SimCluster, replication_factor: usize) {
    cluster.create_keyspace("k", replication_factor);
    cluster.ddl("CREATE TABLE k.t (a text, c text, v text, PRIMARY KEY (a, c)) WITH cdc = true");
    cluster.ddl("CREATE INDEX ON k.t (v)");
}

fn insertion(row: u32) -> String {
    format!("INSERT INTO k.t (a, c, v) VALUES ('{MARKER}{row}', '{MARKER}', '{MARKER}')")
}

fn insert(cluster: &SimCluster, node: usize, rows: Range<u32>) {
    for row in rows {
        cluster.execute(node, &insertion(row), Quorum).unwrap();
    }
}

fn count(cluster: &SimCluster, node: usize) -> usize {
    cluster.count_rows(node, "SELECT * FROM k.t", All)
}

fn status(cluster: &SimCluster, node: usize) -> EncryptionReport {
    serde_json::from_value(cluster.admin(node, EncryptionStatus).unwrap()).unwrap()
}

fn snapshot(cluster: &SimCluster, node: usize) {
    cluster.admin(node, Snapshot { tag: Some("s".into()), ..Snapshot::default() }).unwrap();
}

fn backup(cluster: &SimCluster, url: &str, action: BackupAction) -> Result<(), String> {
    cluster.admin(0, Backup { url: url.into(), action }).map(drop)
}

fn restore(cluster: &SimCluster, url: &str) -> Result<(), String> {
    let options = RestoreOptions { urls: vec![url.into()], ..RestoreOptions::default() };
    cluster.admin(0, options).map(drop)
}

fn restart_with(cluster: &mut SimCluster, node: usize, keys: &[&str]) {
    cluster.stop(node);
    set_keys(&mut cluster.machines[node].config, keys);
    cluster.start(node);
    cluster.await_serving([node]);
    cluster.run_for(Duration::from_secs(5));
}

/// Returns the kinds of files that contain the marker, and the paths of any others.
fn kinds_with_marker(cluster: &SimCluster, shared: &dyn Disk) -> BTreeSet<String> {
    let kinds = [
        "/snapshots/",
        "/quarantine/",
        "/index/",
        "/tables/",
        "/log/",
        "/hints/",
        "/sstables/",
        "/archive/",
        "/manifest-",
    ];
    let mut paths = files_containing(shared, "/shared", MARKER.as_bytes());
    for node in cluster.nodes() {
        paths.extend(files_containing(cluster.disk(node), "/data", MARKER.as_bytes()));
    }
    let kind = |path: String| {
        let kind = kinds.iter().find(|kind| path.contains(**kind));
        kind.map_or(path.clone(), |kind| kind.trim_matches(['/', '-']).to_owned())
    };
    paths.into_iter().map(kind).collect()
}

/// Writes the marker through every path, and returns the kinds of files that ever contained it.
fn run_workload(keys: &[&str]) -> BTreeSet<String> {
    let shared = shared_disk();
    let cluster = start_running(archiving(new_cluster(1, 4, &shared, keys)), 3);
    let mut found = BTreeSet::new();
    let mut search = || found.extend(kinds_with_marker(&cluster, &*shared));
    create_table(&cluster, 3);
    backup(&cluster, URL, BackupAction::Create).unwrap();
    insert(&cluster, 0, 0..40);
    let batch = format!("BEGIN BATCH {}; {}; APPLY BATCH", insertion(40), insertion(41));
    cluster.execute(0, &batch, Quorum).unwrap();
    cluster.execute(0, &format!("{} IF NOT EXISTS", insertion(42)), Quorum).unwrap();

    cluster.crash_with(2, PowerLossOptions { torn: true, reorder: true });
    insert(&cluster, 0, 43..60);
    cluster.run_for(Duration::from_secs(5));
    assert!(!files(cluster.disk(0), "/data/hints").is_empty());
    search();
    cluster.restart(0);
    cluster.restart(2);
    cluster.run_until("the hints are delivered", || {
        cluster.count_rows(2, "SELECT * FROM k.t", One) == 60
    });
    for node in 0..3 {
        flush(&cluster, node);
        compact(&cluster, node);
    }
    search();

    // Tampering with a block quarantines the file, and the peers repair the loss.
    let (path, _) = sstable(&cluster, 1, "t");
    cluster.stop(1);
    let byte = read_file(cluster.disk(1), &path)[200];
    let file = cluster.disk(1).open_write(&path).unwrap();
    file.write_all_at(200, &[!byte]).unwrap();
    file.sync_data().unwrap();
    cluster.restart(1);
    cluster.run_for(Duration::from_secs(5));
    assert_eq!(cluster.count_rows(1, "SELECT * FROM k.t", One), 60);
    await_recovery(&cluster, 1);

    cluster.start(3);
    cluster.await_serving([3]);
    cluster.await_all_up();
    snapshot(&cluster, 3);
    backup(&cluster, URL, BackupAction::Create).unwrap();
    let indexed = format!("SELECT * FROM k.t WHERE v = '{MARKER}'");
    assert_eq!(cluster.count_rows(3, &indexed, All), 60);
    assert!(cluster.count_rows(0, "SELECT * FROM k.t_cdc_log", Quorum) >= 60);
    search();

    cluster.ddl("DROP TABLE k.t");
    cluster.admin(0, UndropOptions { name: "k.t".into(), ..Default::default() }).unwrap();
    assert_eq!(count(&cluster, 0), 60);
    search();
    if !keys.is_empty() {
        cluster.run_for(Duration::from_secs(5));
        for node in cluster.nodes() {
            flush(&cluster, node);
            assert_eq!(status(&cluster, node).unencrypted_files, [].into(), "node {node}");
        }
    }
    found
}

#[test]
fn marker_is_in_every_kind_of_file_without_encryption() {
    let kinds = [
        "archive",
        "hints",
        "index",
        "log",
        "manifest",
        "quarantine",
        "snapshots",
        "sstables",
        "tables",
    ];
    assert_eq!(run_workload(&[]), kinds.map(str::to_owned).into());
}

#[test]
fn marker_is_in_no_file_and_no_nonce_repeats_with_encryption() {
    let nonces = NonceLog::record(|| assert_eq!(run_workload(&["a"]), BTreeSet::new()));
    assert!(nonces.seals > 500 && nonces.repeats == 0, "{nonces:?}");
}

#[test]
fn rolling_restart_turns_encryption_on_and_rewrite_removes_the_plaintext() {
    let shared = shared_disk();
    let mut cluster = start(2, 3, 3, &shared, &[]);
    create_table(&cluster, 3);
    insert(&cluster, 0, 0..400);
    for node in 0..3 {
        flush(&cluster, node);
        if node > 0 {
            let report = status(&cluster, 0);
            assert_eq!((report.master_key, report.awaited_members.len()), (None, 3 - node));
            assert!(cluster.admin(0, EncryptionRewrite).unwrap_err().contains("encryption is off"));
        }
        restart_with(&mut cluster, node, &["a"]);
        let first = 400 + 10 * node as u32;
        insert(&cluster, node, first..first + 10);
    }
    // Nodes 0 and 1 have switched without another restart.
    cluster.execute(0, "INSERT INTO k.t (a, c) VALUES ('written afterwards', '')", All).unwrap();
    for node in cluster.nodes() {
        let found = files_containing(cluster.disk(node), "/data", b"written afterwards");
        assert_eq!(found, [""; 0]);
        assert!(status(&cluster, node).unencrypted_files.contains_key("engine/tables"));
        cluster.admin(node, EncryptionRewrite).unwrap();
        let report = status(&cluster, node);
        assert_eq!((report.unencrypted_files, report.sstables_to_rewrite), ([].into(), 0));
    }
    assert_eq!(kinds_with_marker(&cluster, &*shared), BTreeSet::new());
    cluster.restart(0);
    cluster.await_all_up();
    assert_eq!(count(&cluster, 0), 431);
}

#[test]
fn rewrite_archives_the_unencrypted_segments_so_that_they_are_deleted() {
    let cluster = archiving(new_cluster(8, 1, &shared_disk(), &[]));
    let mut cluster = start_running(cluster, 1);
    create_table(&cluster, 1);
    insert(&cluster, 0, 0..10);
    cluster.machines[0].config.backup.archive_interval = Duration::from_secs(3600);
    restart_with(&mut cluster, 0, &["a"]);
    cluster.admin(0, EncryptionRewrite).unwrap();
    assert_eq!(status(&cluster, 0).unencrypted_files, [].into());
}

fn replacement_that_first_lacks_the_key_stores_no_plaintext(seeds: Range<u64>) {
    for seed in seeds.map(|seed| 20 + seed) {
        let mut cluster = start(seed, 4, 3, &shared_disk(), &[]);
        create_table(&cluster, 3);
        insert(&cluster, 0, 0..20);
        for keys in [&["a"][..], &["b", "a"]] {
            for node in 0..3 {
                restart_with(&mut cluster, node, keys);
            }
        }
        for node in 0..3 {
            cluster.admin(node, EncryptionRewrite).unwrap();
        }
        cluster.stop(2);
        cluster.run_for(Duration::from_secs(30));
        cluster.machines[3].config.cluster.replace_address = Some(cluster.ip(2).to_string());
        // If the slow node is the leader, the other learns of the registration before node 3 does.
        let slow = seed as usize % 2;
        let delay = Duration::from_millis(200);
        let latency = Latency { min: delay, max: delay, ..Latency::default() };
        cluster.network.set_link_latency(cluster.ip(slow), cluster.ip(3), latency);
        cluster.start(3);
        // A logged batch is stored on the new node as soon as the others know it.
        for row in 20.. {
            if cluster.machines[3].failure().is_some() {
                break;
            }
            let batch = format!(
                "BEGIN BATCH {} {} APPLY BATCH",
                insertion(row),
                insertion(row + 1_000_000)
            );
            drop(cluster.execute(1 - slow, &batch, One));
            cluster.run_for(Duration::from_millis(50));
        }
        assert!(cluster.await_failure(3).contains("no master key is configured"));
        assert_eq!(files_containing(cluster.disk(3), "/data", MARKER.as_bytes()), [""; 0]);
        set_keys(&mut cluster.machines[3].config, &["b"]);
        cluster.start(3);
        cluster.await_serving([3]);
        flush(&cluster, 3);
        assert_eq!(files_containing(cluster.disk(3), "/data", MARKER.as_bytes()), [""; 0]);
    }
}
crate::seeded_tests!(replacement_that_first_lacks_the_key_stores_no_plaintext, 1..4);

#[test]
fn rotation_retires_the_old_master_key_everywhere() {
    let shared = shared_disk();
    let mut cluster = start(3, 4, 3, &shared, &["a"]);
    create_table(&cluster, 3);
    insert(&cluster, 0, 0..20);
    snapshot(&cluster, 0);
    let other_url = "/shared/other";
    backup(&cluster, URL, BackupAction::Create).unwrap();
    backup(&cluster, other_url, BackupAction::Create).unwrap();
    let old = status(&cluster, 0);
    let old_key = cluster.node(0).metadata().state().encryption.data_keys.0[0].encode();
    assert_eq!(files_containing(cluster.disk(0), "/data", &old_key).len(), 2);

    cluster.machines[0].config.backup.url = URL.into();
    for node in 0..3 {
        assert_eq!(status(&cluster, 0).master_key, old.master_key);
        restart_with(&mut cluster, node, &["b", "a"]);
        let first = 20 + 10 * node as u32;
        insert(&cluster, node, first..first + 10);
    }
    let new = status(&cluster, 0);
    assert!(new.master_key == new.configured_master_key && new.data_key != old.data_key, "{new:?}");
    assert_eq!(files_containing(&*shared, "/shared", &old_key).len(), 1);
    cluster.admin(0, EncryptionRewrap { url: other_url.into() }).unwrap();
    assert_eq!(files_containing(&*shared, "/shared", &old_key), [""; 0]);
    for node in 0..3 {
        assert_eq!(files_containing(cluster.disk(node), "/data", &old_key), [""; 0]);
        restart_with(&mut cluster, node, &["b"]);
    }
    cluster.stop(2);
    set_keys(&mut cluster.machines[2].config, &["a"]);
    cluster.start(2);
    assert!(cluster.await_failure(2).contains("wrong master key"));
    for node in [2, 3] {
        set_keys(&mut cluster.machines[node].config, &["b"]);
        cluster.start(node);
        cluster.await_serving([node]);
    }
    cluster.await_all_up();
    assert_eq!(count(&cluster, 3), 50);
    drop(cluster);

    let target = start(4, 1, 1, &shared, &["b"]);
    restore(&target, other_url).unwrap();
    assert_eq!(count(&target, 0), 20);
}

#[test]
fn wrong_or_missing_key_stops_the_node_and_changes_nothing() {
    let mut cluster = start(5, 2, 1, &shared_disk(), &["a"]);
    create_table(&cluster, 1);
    insert(&cluster, 0, 0..10);
    flush(&cluster, 0);
    insert(&cluster, 0, 10..20);
    let failures: [(&[&str], &str); 3] = [
        (&[], "no master key is configured"),
        (&["b"], "wrong master key"),
        (&["absent"], "cannot load encryption.key_file /shared/absent"),
    ];
    // A new node learns the keys only after it has registered.
    for (keys, reason) in failures {
        set_keys(&mut cluster.machines[1].config, keys);
        cluster.start(1);
        let failure = cluster.await_failure(1);
        assert!(failure.contains(reason), "{failure}");
    }
    set_keys(&mut cluster.machines[1].config, &["a"]);
    cluster.restart(1);

    cluster.stop(0);
    let image = |cluster: &SimCluster| {
        let mut paths = files(cluster.disk(0), "/data/engine");
        paths.push("/data/IDENTITY".into());
        paths.into_iter().map(|path| (read_file(cluster.disk(0), &path), path)).collect::<Vec<_>>()
    };
    let before = image(&cluster);
    for (keys, reason) in failures {
        set_keys(&mut cluster.machines[0].config, keys);
        cluster.start(0);
        let failure = cluster.await_failure(0);
        assert!(failure.contains(reason), "{failure}");
        assert!(image(&cluster) == before, "a start with {keys:?} changed a file");
    }
    set_keys(&mut cluster.machines[0].config, &["a"]);
    cluster.restart(0);
    cluster.await_all_up();
    assert_eq!(count(&cluster, 0), 20);
}

#[test]
fn another_cluster_restores_backups_and_snapshots_only_with_the_master_key() {
    let shared = shared_disk();
    let source = start(6, 1, 1, &shared, &["a"]);
    create_table(&source, 1);
    insert(&source, 0, 0..20);
    backup(&source, URL, BackupAction::Create).unwrap();
    let verify = || backup(&source, URL, BackupAction::Verify { name: None });
    verify().unwrap();
    shared.remove(&files(&*shared, "/shared/backups/keys")[0]).unwrap();
    assert!(verify().unwrap_err().contains("lacks the data key"));
    backup(&source, URL, BackupAction::Create).unwrap();
    snapshot(&source, 0);
    for path in files(source.disk(0), "/data/snapshots") {
        let copy = Path::new("/shared").join(path.strip_prefix("/data/snapshots").unwrap());
        shared.create_dir_all(copy.parent().unwrap()).unwrap();
        shared.create(&copy).unwrap().write_all_at(0, &read_file(source.disk(0), &path)).unwrap();
    }
    drop(source);

    for url in [URL, "/shared/s"] {
        for keys in [&[][..], &["b"]] {
            let target = start(7, 1, 1, &shared, keys);
            let error = restore(&target, url).unwrap_err();
            assert!(error.contains("master key") && !error.contains("corrupt"), "{error}");
            assert!(target.node(0).metadata().schema().keyspace("k").is_none());
        }
        let mut target = start(8, 1, 1, &shared, &["b", "a"]);
        restore(&target, url).unwrap();
        restart_with(&mut target, 0, &["b"]);
        assert_eq!(count(&target, 0), 20);
        assert_eq!(kinds_with_marker(&target, &*shared), BTreeSet::new());
    }
}

#[test]
fn archive_restores_across_activation_and_rotation_with_only_the_newest_key() {
    let shared = shared_disk();
    let mut source = start_running(archiving(new_cluster(9, 2, &shared, &[])), 2);
    create_table(&source, 2);
    backup(&source, URL, BackupAction::Create).unwrap();
    let mut wrapped_keys = Vec::new();
    for (round, keys) in [&["a"][..], &["b", "a"]].into_iter().enumerate() {
        // Node 0 changes its key while it runs, and then crashes in the new, empty segment.
        restart_with(&mut source, 0, keys);
        restart_with(&mut source, 1, keys);
        source.restart(0);
        source.await_all_up();
        let first = 10 * round as u32;
        insert(&source, 0, first..first + 10);
        wrapped_keys.push(source.node(0).metadata().state().encryption.data_keys.0[0].encode());
        backup(&source, "/shared/other", BackupAction::Create).unwrap();
    }
    source.run_for(Duration::from_secs(1));
    let at_micros = Some(source.clock.wall_micros());
    source.run_for(Duration::from_secs(1));
    insert(&source, 0, 20..30);
    source.run_for(Duration::from_secs(30));
    assert_eq!(files(&*shared, "/shared/backups/backups").len(), 1, "the window has no gap");
    assert_eq!(kinds_with_marker(&source, &*shared), BTreeSet::new());
    for retired in [wrapped_keys[0].clone(), hex(&wrapped_keys[0]).into_bytes()] {
        assert_eq!(files_containing(&*shared, "/shared", &retired), [""; 0]);
    }
    drop(source);

    let options = RestoreOptions { urls: vec![URL.into()], at_micros, ..RestoreOptions::default() };
    let target = start(10, 1, 1, &shared, &["a"]);
    target.run_for(Duration::from_secs(600));
    let error = target.admin(0, options.clone()).unwrap_err();
    assert!(error.contains("no configured master key unlocks"), "{error}");
    drop(target);
    let target = start(11, 1, 1, &shared, &["b"]);
    target.run_for(Duration::from_secs(600));
    target.admin(0, options).unwrap();
    assert_eq!(count(&target, 0), 20);
}

#[test]
fn rotation_does_not_wait_for_a_lost_member() {
    let mut cluster = start(30, 2, 2, &shared_disk(), &["a"]);
    cluster.kill(1);
    restart_with(&mut cluster, 0, &["b", "a"]);
    cluster.admin(0, RecoverMetadata { lost: vec![cluster.ip(1).to_string()] }).unwrap();
    cluster.run_until("the rotation", || {
        let report = status(&cluster, 0);
        report.master_key == report.configured_master_key
    });
    assert_eq!(status(&cluster, 0).awaited_members, [""; 0]);
    cluster.start(1);
    assert!(cluster.await_failure(1).contains("declared lost"));
}
