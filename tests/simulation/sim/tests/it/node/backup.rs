//! Cluster backup to a shared directory, and restore.

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cql_lite::wire::Consistency::{All, One, Quorum};
use helenus_admin::{
    Backup, BackupAction, DisableHandoff, KeyspaceSelection, RestoreOptions, Snapshot,
};
use helenus_node::config::Config;
use helenus_platform::disk::{Disk, MemoryDisk};
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::net::Latency;
use helenus_sim::SimCluster;
use serde_json::{Value, json};

use super::corruption::await_recovery;
use super::{compact, flush, sstable};

const URL: &str = "/shared/backups";

fn shared_disk() -> Arc<dyn Disk> {
    Arc::new(MemoryDisk::new())
}

fn start_with(
    seed: u64,
    nodes: usize,
    shared: &Arc<dyn Disk>,
    configure: impl FnMut(usize, &mut Config),
) -> SimCluster {
    let mut cluster = SimCluster::new(seed, nodes).configure(configure);
    cluster.machines.iter_mut().for_each(|machine| machine.shared_disk = Some(shared.clone()));
    cluster.start_all()
}

fn start(seed: u64, nodes: usize, shared: &Arc<dyn Disk>) -> SimCluster {
    start_with(seed, nodes, shared, |_, _| {})
}

fn populate(cluster: &SimCluster, replication_factor: usize) {
    cluster.create_keyspace("k", replication_factor);
    cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY, v int)");
    insert(cluster, 0..100);
}

fn run(cluster: &SimCluster, cql: &str) {
    cluster.execute(0, cql, Quorum).unwrap();
}

fn insert(cluster: &SimCluster, keys: std::ops::Range<i32>) {
    keys.for_each(|key| run(cluster, &format!("INSERT INTO k.t (a, v) VALUES ({key}, {key})")));
}

fn count(cluster: &SimCluster, table: &str) -> usize {
    cluster.count_rows(0, &format!("SELECT * FROM {table}"), All)
}

fn command(action: BackupAction) -> Backup {
    Backup { url: URL.into(), action }
}

fn backup(cluster: &SimCluster) -> Result<Value, String> {
    cluster.admin(0, command(BackupAction::Create))
}

fn list(cluster: &SimCluster, node: usize) -> Vec<Value> {
    serde_json::from_value(cluster.admin(node, command(BackupAction::List)).unwrap()).unwrap()
}

fn options() -> RestoreOptions {
    RestoreOptions { urls: vec![URL.into()], ..RestoreOptions::default() }
}

fn renamed(only: &str, rename: &str) -> RestoreOptions {
    RestoreOptions { only: Some(only.into()), rename: Some(rename.into()), ..options() }
}

fn restore(cluster: &SimCluster, options: RestoreOptions) -> Result<Value, String> {
    cluster.admin(0, options)
}

#[track_caller]
fn assert_fails(result: Result<Value, String>, expected: &str) {
    let error = result.unwrap_err();
    assert!(error.contains(expected), "{error}");
}

fn files(disk: &dyn Disk, dir: impl AsRef<Path>) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for entry in disk.list(dir.as_ref()).unwrap_or_default() {
        let path = dir.as_ref().join(entry.name);
        paths.extend(if entry.is_dir { files(disk, path) } else { vec![path] });
    }
    paths
}

fn has_snapshots(cluster: &SimCluster, node: usize) -> bool {
    !files(cluster.disk(node), "/data/snapshots").is_empty()
}

fn take_down(cluster: &SimCluster, node: usize) {
    cluster.crash(node);
    cluster.run_for(Duration::from_secs(30));
}

#[test]
fn every_replica_receives_the_union_of_the_backed_up_replicas() {
    let shared = shared_disk();
    let source = start(1, 4, &shared);
    populate(&source, 3);
    source.nodes().for_each(|node| flush(&source, node));
    // Node 3 keeps the deleted rows and misses the new ones.
    source.admin(0, DisableHandoff).unwrap();
    take_down(&source, 3);
    (0..20).for_each(|key| run(&source, &format!("DELETE FROM k.t WHERE a = {key}")));
    insert(&source, 100..150);
    source.restart(3);
    source.await_all_up();
    take_down(&source, 2);
    let summary = backup(&source).unwrap();
    assert_eq!(
        (&summary["nodes"], summary["skipped_nodes"].as_array().unwrap().len()),
        (&3.into(), 1)
    );
    assert!(!source.nodes().any(|node| has_snapshots(&source, node)));
    drop(source);

    for nodes in [1, 3, 5] {
        let target = start(2, nodes, &shared);
        let summary = restore(&target, options()).unwrap();
        assert_eq!(summary["warnings"].as_array().unwrap().len(), usize::from(nodes == 1));
        for node in target.nodes() {
            compact(&target, node);
            assert_eq!(target.count_rows(node, "SELECT * FROM k.t", One), 130, "{node} of {nodes}");
        }
    }
}

#[test]
fn restore_signals_cdc_consumers_and_starts_a_new_log() {
    let cluster = start(1, 1, &shared_disk());
    populate(&cluster, 1);
    cluster.ddl("ALTER TABLE k.t WITH cdc = true");
    insert(&cluster, 0..1);
    let events = || super::cdc::events(&cluster, 0, "timestamp generation");
    assert_eq!(events().len(), 1);
    backup(&cluster).unwrap();
    restore(&cluster, RestoreOptions { force: true, ..options() }).unwrap();
    assert_eq!(events()[1..], ["operation=17"]);
    cluster.admin(0, Snapshot { tag: Some("s".into()), ..Snapshot::default() }).unwrap();
    for url in [URL, "/data/snapshots/s"] {
        cluster.ddl("DROP KEYSPACE k");
        restore(&cluster, RestoreOptions { urls: vec![url.into()], ..options() }).unwrap();
        assert_eq!(events(), ["operation=17"]);
    }
}

#[test]
fn backup_must_intersect_the_local_quorum_of_each_data_center() {
    let cluster = start_with(3, 4, &shared_disk(), |node, config| {
        if node == 3 {
            config.data_center = "far".into();
        }
    });
    let replication = "{'class': 'NetworkTopologyStrategy', 'datacenter1': 3, 'far': 1}";
    cluster.ddl(&format!("CREATE KEYSPACE k WITH replication = {replication}"));
    cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY, v int)");
    take_down(&cluster, 3);
    assert_fails(backup(&cluster), "k.t has 0 of 1 required replicas in far");
    cluster.restart(3);
    cluster.await_all_up();
    take_down(&cluster, 2);
    backup(&cluster).unwrap();
    take_down(&cluster, 1);
    assert_fails(backup(&cluster), "k.t has 1 of 2 required replicas in datacenter1");
    let missing: Vec<_> = list(&cluster, 0).iter().map(|b| b["missing_tables"].clone()).collect();
    assert_eq!(missing, [json!(["k.t"]), json!([]), json!(["k.t"])]);
}

#[test]
fn directory_that_is_not_shared_is_detected_before_a_node_uploads_to_it() {
    let cluster = SimCluster::new(4, 3).start_all();
    populate(&cluster, 3);
    assert_fails(backup(&cluster), "is not the same location on this node");
    assert!((1..3).all(|node| files(cluster.disk(node), URL).is_empty()));
}

/// The others have every acknowledged write, but the node would be left out of every later backup.
#[test]
fn healthy_node_that_cannot_reach_the_repository_fails_the_backup() {
    let shared = shared_disk();
    let mut cluster = SimCluster::new(4, 3);
    cluster.machines[..2].iter_mut().for_each(|machine| machine.shared_disk = Some(shared.clone()));
    let cluster = cluster.start_all();
    populate(&cluster, 3);
    let expected = format!("node {}:7000 was up, but did not save its data", cluster.ip(2));
    assert_fails(backup(&cluster), &expected);
    assert_fails(cluster.admin(0, command(BackupAction::Verify { name: None })), &expected);
    let target = start(5, 1, &shared);
    assert!(restore(&target, options()).unwrap()["warnings"].to_string().contains(&expected));
    assert_eq!(count(&target, "k.t"), 100);
}

#[test]
fn corrupt_or_incomplete_backup_changes_nothing() {
    let shared = shared_disk();
    let cluster = start(5, 3, &shared);
    assert_fails(restore(&cluster, options()), "neither a complete backup");
    for action in [BackupAction::Prune { keep: None }, BackupAction::List] {
        assert_fails(cluster.admin(0, command(action)), "/shared/backups does not exist");
    }
    // Each file is the only replica of its ranges.
    populate(&cluster, 1);
    backup(&cluster).unwrap();
    let verify = || cluster.admin(1, command(BackupAction::Verify { name: None }));
    let paths = files(&*shared, URL);
    assert_eq!(paths.len(), 4, "{paths:?}");
    for path in &paths {
        let assert_rejected = |expected: &str| {
            assert_fails(verify(), expected);
            assert_fails(restore(&cluster, renamed("k", "copy")), expected);
            assert!(cluster.node(0).metadata().schema().keyspace("copy").is_none());
        };
        let (file, mut byte) = (shared.open_write(path).unwrap(), [0]);
        let offset = file.len().unwrap() / 2;
        file.read_exact_at(offset, &mut byte).unwrap();
        file.write_all_at(offset, &[byte[0] ^ 1]).unwrap();
        assert_rejected(&format!("{} is corrupt", path.display()));
        file.write_all_at(offset, &byte).unwrap();
        if path.starts_with("/shared/backups/sstables") {
            shared.rename(path, Path::new("/shared/aside")).unwrap();
            assert_rejected(&format!("{} is missing", path.display()));
            shared.rename(Path::new("/shared/aside"), path).unwrap();
        }
    }
    verify().unwrap();
    restore(&cluster, renamed("k", "copy")).unwrap();
    assert_eq!(count(&cluster, "copy.t"), 100);
}

#[test]
fn restore_skips_replicas_with_missing_files() {
    let shared = shared_disk();
    let cluster = start(17, 3, &shared);
    populate(&cluster, 3);
    cluster.run_for(Duration::from_secs(1));
    backup(&cluster).unwrap();
    let paths = files(&*shared, "/shared/backups/sstables");
    assert_eq!(paths.len(), 3, "{paths:?}");

    shared.remove(&paths[0]).unwrap();
    let summary = restore(&cluster, renamed("k", "two")).unwrap();
    assert_eq!(summary["warnings"].as_array().unwrap().len(), 1, "{summary}");
    assert_eq!(count(&cluster, "two.t"), 100);

    let partial = |name: &str| RestoreOptions { partial: true, ..renamed("k", name) };
    shared.remove(&paths[1]).unwrap();
    assert_fails(restore(&cluster, renamed("k", "one")), "accept that with --partial");
    restore(&cluster, partial("one")).unwrap();
    assert_eq!(count(&cluster, "one.t"), 100);

    shared.remove(&paths[2]).unwrap();
    assert_fails(restore(&cluster, partial("zero")), "has no intact replica");
}

#[test]
fn restore_of_a_dropped_table_names_the_last_backup_that_has_it() {
    let cluster = start(6, 2, &shared_disk());
    cluster.create_keyspace("k", 2);
    cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY)");
    backup(&cluster).unwrap();
    run(&cluster, "INSERT INTO k.t (a) VALUES (1)");
    let last = name_of(&backup(&cluster).unwrap());
    cluster.create_keyspace("other", 2);
    cluster.ddl("CREATE TABLE other.t (a int PRIMARY KEY)");
    run(&cluster, "INSERT INTO other.t (a) VALUES (1)");
    cluster.ddl("TRUNCATE k.t");
    backup(&cluster).unwrap();
    assert_fails(restore(&cluster, renamed("k.t", "k.u")), &format!("pass --backup {last}"));
    cluster.ddl("DROP KEYSPACE k");
    backup(&cluster).unwrap();

    let only = |name: &str| RestoreOptions { only: Some(name.into()), ..options() };
    for name in ["k", "k.t"] {
        assert_fails(restore(&cluster, only(name)), &format!("pass --backup {last}"));
    }
    restore(&cluster, RestoreOptions { backup: Some(last), ..only("k.t") }).unwrap();
    assert_eq!(count(&cluster, "k.t"), 1);
}

#[test]
fn existing_tables_must_be_compatible_and_empty() {
    let cluster = start(6, 2, &shared_disk());
    cluster.create_keyspace("k", 2);
    cluster.ddl("CREATE TYPE k.point (x int, y int)");
    cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY, old int, p frozen<point>, v int)");
    run(&cluster, "INSERT INTO k.t (a, old, p, v) VALUES (1, 2, {x: 3, y: 4}, 5)");
    cluster.nodes().for_each(|node| flush(&cluster, node));
    cluster.ddl("ALTER TABLE k.t DROP old");
    cluster.ddl("ALTER TABLE k.t ADD old int");
    backup(&cluster).unwrap();

    assert_fails(restore(&cluster, options()), "k.t is not empty");
    assert_fails(restore(&cluster, renamed("k.none", "k.u")), "does not contain k.none");
    assert_fails(restore(&cluster, renamed("k.t", "system.t")), "system keyspace");
    for (name, columns, expected) in [
        ("u1", "a int PRIMARY KEY, old int, p frozen<point>", "it has no column v"),
        ("u2", "a int PRIMARY KEY, old int, p frozen<point>, v text", "v has type text"),
        ("u3", "a int, old int, p frozen<point>, v int, PRIMARY KEY (a, v)", "primary key"),
    ] {
        cluster.ddl(&format!("CREATE TABLE k.{name} ({columns})"));
        assert_fails(restore(&cluster, renamed("k.t", &format!("k.{name}"))), expected);
    }
    // The first table has other column ids; the second is created with its keyspace and type.
    cluster.ddl("CREATE TABLE k.u (a int PRIMARY KEY, v int, b int, p frozen<point>, old int)");
    for table in ["k.u", "other.u"] {
        restore(&cluster, renamed("k.t", table)).unwrap();
        let rows = cluster.execute(1, &format!("SELECT old, p.y, v FROM {table}"), One).unwrap();
        let expected = [None, Some(&[0, 0, 0, 4][..]), Some(&[0, 0, 0, 5][..])];
        assert_eq!(rows.iter().next().unwrap(), expected, "{table}");
    }
    cluster.ddl("ALTER TYPE other.point ADD z int");
    run(&cluster, "INSERT INTO other.u (a, p) VALUES (2, {z: 1})");
    restore(&cluster, RestoreOptions { force: true, ..renamed("k.t", "other.u") }).unwrap();
    assert_eq!(count(&cluster, "other.u"), 2);

    cluster.ddl("ALTER TABLE k.t DROP v");
    cluster.ddl("ALTER TABLE k.t ADD v int");
    assert_fails(restore(&cluster, options()), "v was dropped and added again");
}

#[test]
fn restore_recreates_indexes_under_available_names() {
    let cluster = start(25, 2, &shared_disk());
    populate(&cluster, 2);
    cluster.ddl("CREATE INDEX i ON k.t (v)");
    cluster.ddl("CREATE INDEX i_1 ON k.t (v) USING 'sai'");
    backup(&cluster).unwrap();
    for (keyspace, expected) in [("other", ["i", "i_1"]), ("k", ["i_1_1", "i_2"])] {
        restore(&cluster, renamed("k.t", &format!("{keyspace}.u"))).unwrap();
        let schema = cluster.node(1).metadata().schema();
        let indexes = &schema.table(keyspace, "u").unwrap().indexes;
        assert_eq!(indexes.iter().map(|index| &index.name).collect::<Vec<_>>(), expected);
        assert_eq!(count(&cluster, &format!("{keyspace}.u WHERE v = 7")), 1);
    }
}

#[test]
fn unknown_data_center_needs_a_replication_factor() {
    let shared = shared_disk();
    let source = start_with(7, 1, &shared, |_, config| config.data_center = "old".into());
    source
        .ddl("CREATE KEYSPACE k WITH replication = {'class': 'NetworkTopologyStrategy', 'old': 1}");
    source.ddl("CREATE TABLE k.t (a int PRIMARY KEY, v int)");
    insert(&source, 0..10);
    backup(&source).unwrap();
    drop(source);
    let target = start(8, 3, &shared);
    assert_fails(restore(&target, options()), "data center old, which this cluster lacks");
    let excessive = RestoreOptions { replication_factor: Some(4), ..options() };
    assert_fails(restore(&target, excessive), "exceeds the number of nodes");
    let options = RestoreOptions { replication_factor: Some(3), ..options() };
    take_down(&target, 2);
    assert_fails(restore(&target, options.clone()), "is down and would miss the restored data");
    target.restart(2);
    target.await_all_up();
    restore(&target, options).unwrap();
    assert_eq!(target.count_rows(2, "SELECT * FROM k.t", One), 10);
}

#[test]
fn counters_are_restored_into_the_same_cluster() {
    let cluster = start(9, 3, &shared_disk());
    cluster.create_keyspace("k", 3);
    cluster.ddl("CREATE TABLE k.c (a int PRIMARY KEY, n counter)");
    let increment_on_each_node = || {
        for node in cluster.nodes() {
            cluster.execute(node, "UPDATE k.c SET n = n + 1 WHERE a = 1", All).unwrap();
        }
    };
    let total = || {
        let rows = cluster.execute(0, "SELECT n FROM k.c", All).unwrap();
        i64::from_be_bytes(rows.iter().next().unwrap()[0].unwrap().try_into().unwrap())
    };
    (0..2).for_each(|_| increment_on_each_node());
    backup(&cluster).unwrap();
    increment_on_each_node();
    cluster.ddl("DROP TABLE k.c");
    restore(&cluster, options()).unwrap();
    assert_eq!(total(), 6);
    increment_on_each_node();
    restore(&cluster, RestoreOptions { force: true, ..options() }).unwrap();
    assert_eq!(total(), 9);
}

#[test]
fn second_backup_reuses_the_files_that_the_first_flush_compacts() {
    let shared = shared_disk();
    let cluster = start(10, 1, &shared);
    populate(&cluster, 1);
    // One of these flushes triggers a compaction.
    for round in 1..10 {
        insert(&cluster, round * 100..round * 100 + 100);
        backup(&cluster).unwrap();
        let before = files(&*shared, "/shared/backups/sstables");
        cluster.run_for(Duration::from_secs(5));
        backup(&cluster).unwrap();
        assert_eq!(files(&*shared, "/shared/backups/sstables"), before, "round {round}");
    }
    let sstables = list(&cluster, 0).pop().unwrap()["files"].as_u64().unwrap();
    assert!(sstables < 9, "nothing was compacted");
    cluster.admin(0, command(BackupAction::Prune { keep: NonZeroUsize::new(1) })).unwrap();
    assert_eq!(files(&*shared, URL).len() as u64, sstables + 1);
    restore(&cluster, renamed("k", "copy")).unwrap();
    assert_eq!(count(&cluster, "copy.t"), 1000);
}

/// Starts three nodes that need many seconds to upload each of their two SSTables.
fn slow_cluster(seed: u64, shared: &Arc<dyn Disk>) -> SimCluster {
    let cluster = start_with(seed, 3, shared, |_, config| config.backup.throughput = 50);
    populate(&cluster, 3);
    cluster.nodes().for_each(|node| flush(&cluster, node));
    insert(&cluster, 100..110);
    cluster
}

#[test]
fn running_backup_survives_prune_truncation_and_a_crashed_node() {
    let shared = shared_disk();
    let cluster = slow_cluster(11, &shared);
    let result = cluster.spawn(cluster.admin_request(0, command(BackupAction::Create).into()));
    cluster.run_until("uploads", || files(&*shared, "/shared/backups/sstables").len() >= 6);
    let pruned = cluster.admin(1, command(BackupAction::Prune { keep: None })).unwrap();
    assert_eq!(pruned["files_deferred"], true);
    cluster.ddl("TRUNCATE k.t");
    cluster.crash(2);
    cluster.run_until("the backup", || result.get().is_some());
    assert_eq!(result.get().unwrap().as_ref().unwrap()["nodes"], 2);
    cluster.restart(2);
    cluster.await_all_up();
    restore(&cluster, options()).unwrap();
    assert_eq!(count(&cluster, "k.t"), 110);
}

#[test]
fn cancelled_or_crashed_backup_leaves_no_snapshots() {
    let shared = shared_disk();
    let cluster = slow_cluster(12, &shared);
    let begin = || {
        let started = cluster.admin_detached(0, command(BackupAction::Create)).unwrap();
        cluster
            .run_until("snapshots", || cluster.nodes().all(|node| has_snapshots(&cluster, node)));
        serde_json::from_value(started["task"].clone()).unwrap()
    };
    let is_clean = || !cluster.nodes().any(|node| has_snapshots(&cluster, node));
    cluster.node(0).task_registry().cancel(begin()).unwrap();
    cluster.run_for(Duration::from_secs(2));
    assert!(is_clean() && files(&*shared, "/shared/backups/leases").is_empty());

    begin();
    cluster.kill(0);
    cluster.start(0);
    cluster.run_for(Duration::from_secs(70));
    assert!(is_clean() && list(&cluster, 0).is_empty());
}

#[test]
fn prune_frees_the_files_of_a_backup_that_crashed_while_the_clocks_were_ahead() {
    let shared = shared_disk();
    let cluster = slow_cluster(13, &shared);
    let step_clocks = |hours: i64| {
        for machine in &cluster.machines {
            machine.group.step_wall_clock(hours * 3_600_000_000);
        }
        cluster.run_for(Duration::from_secs(10));
    };
    step_clocks(48);
    cluster.admin_detached(0, command(BackupAction::Create)).unwrap();
    cluster.run_until("uploads", || !files(&*shared, "/shared/backups/sstables").is_empty());
    cluster.kill(0);
    step_clocks(-48);
    cluster.start(0);
    cluster.await_all_up();

    let prune = command(BackupAction::Prune { keep: None });
    let pruned = cluster.spawn(cluster.admin_request(1, prune.into()));
    cluster.run_for(Duration::from_secs(5));
    cluster.ddl("TRUNCATE k.t");
    backup(&cluster).unwrap();
    assert!(pruned.get().is_none(), "the prune waits, and has not delayed the backup");
    cluster.run_for(Duration::from_secs(630));
    let pruned = pruned.get().unwrap().as_ref().unwrap();
    assert_eq!(pruned["files_deferred"], false);
    assert!(pruned["deleted_files"].as_u64() > Some(0), "{pruned}");
    assert!(files(&*shared, "/shared/backups/leases").is_empty());
}

#[test]
fn backup_from_clocks_that_were_ahead_never_becomes_the_latest() {
    let shared = shared_disk();
    let cluster = start(13, 1, &shared);
    let step_clock = |hours: i64| {
        cluster.machines[0].group.step_wall_clock(hours * 3_600_000_000);
        cluster.run_for(Duration::from_secs(30));
    };
    populate(&cluster, 1);
    step_clock(48);
    backup(&cluster).unwrap();
    step_clock(-48);
    insert(&cluster, 100..110);
    let latest = backup(&cluster).unwrap()["name"].clone();

    step_clock(50);
    restore(&cluster, renamed("k", "copy")).unwrap();
    assert_eq!(count(&cluster, "copy.t"), 110);
    cluster.admin(0, command(BackupAction::Prune { keep: NonZeroUsize::new(1) })).unwrap();
    assert_eq!(list(&cluster, 0)[0]["name"], latest);
    assert_eq!(files(&*shared, "/shared/backups/backups").len(), 1);
}

#[test]
fn interrupted_restore_fails_and_can_be_repeated() {
    let cluster = start(13, 3, &shared_disk());
    populate(&cluster, 3);
    backup(&cluster).unwrap();
    slow_down_steps(&cluster);
    let result = cluster.spawn(cluster.admin_request(0, renamed("k", "copy").into()));
    cluster.run_until("the load", || step_count(&cluster, 0, "loading SSTables") > 0);
    cluster.disk(2).set_full(true);
    cluster.run_until("the restore", || result.get().is_some());
    assert_fails(result.get().unwrap().clone(), "repeat the command with --backup 20");
    cluster.restart(2);
    cluster.await_all_up();
    restore(&cluster, renamed("k", "copy")).unwrap();
    assert_eq!(cluster.count_rows(2, "SELECT * FROM copy.t", One), 100);
    assert_fails(restore(&cluster, renamed("k", "copy")), "copy.t is not empty");
}

#[test]
fn repeated_restore_does_not_take_a_backup_of_its_incomplete_tables() {
    let cluster = start(13, 3, &shared_disk());
    populate(&cluster, 3);
    let complete = name_of(&backup(&cluster).unwrap());
    slow_down_steps(&cluster);
    let replace = || RestoreOptions { replace: true, ..options() };
    cluster.admin_detached(0, replace()).unwrap();
    cluster.run_until("the load", || step_count(&cluster, 0, "loading SSTables") > 0);
    cluster.restart(0);
    cluster.await_all_up();
    cluster.execute(0, "INSERT INTO k.t (a, v) VALUES (-1, 0)", All).unwrap();
    backup(&cluster).unwrap();
    let choice = format!("--backup {complete} (continues the unfinished restore)");
    assert_fails(restore(&cluster, replace()), &choice);
    restore(&cluster, RestoreOptions { backup: Some(complete), ..replace() }).unwrap();
    assert_eq!(cluster.count_rows(2, "SELECT * FROM k.t", All), 100);
    restore(&cluster, replace()).unwrap();
}

fn is_held(path: impl AsRef<Path>) -> bool {
    path.as_ref().to_string_lossy().contains("/.backup-")
}

/// Delays the messages between nodes 0 and 2, so that each step takes a while.
fn slow_down_steps(cluster: &SimCluster) {
    let delay = Duration::from_millis(300);
    cluster.set_latency(0, 2, Latency { min: delay, max: delay, ..Latency::default() });
}

/// Returns the number of times that a node has started a step.
fn step_count(cluster: &SimCluster, node: usize, description: &str) -> usize {
    let tasks = cluster.node(node).task_registry().list();
    tasks.iter().filter(|task| task.description == description).count()
}

#[test]
fn backup_restarts_if_a_table_is_truncated_between_the_snapshots() {
    let cluster = start(15, 3, &shared_disk());
    populate(&cluster, 3);
    slow_down_steps(&cluster);
    // Node 0, the metadata leader, applies the truncation before node 2's request reaches it.
    let result = cluster.spawn(cluster.admin_request(2, command(BackupAction::Create).into()));
    cluster.run_until("the first snapshot", || step_count(&cluster, 2, "taking snapshots") > 0);
    cluster.execute(1, "TRUNCATE k.t", All).unwrap();
    cluster.run_until("the backup", || result.get().is_some());
    assert_eq!(result.get().unwrap().as_ref().unwrap()["nodes"], 3);
    assert_eq!(step_count(&cluster, 2, "taking snapshots"), 2);
    assert_eq!(list(&cluster, 0)[0]["files"], 0);
    cluster.run_until("the first snapshots are deleted", || {
        !cluster
            .nodes()
            .any(|node| files(cluster.disk(node), "/data/snapshots").iter().any(is_held))
    });
}

#[test]
fn restore_is_repeated_if_the_ring_changes() {
    let cluster = start(16, 3, &shared_disk());
    populate(&cluster, 1);
    backup(&cluster).unwrap();
    slow_down_steps(&cluster);
    let result = cluster.spawn(cluster.admin_request(0, renamed("k", "copy").into()));
    cluster.run_until("the load", || step_count(&cluster, 0, "loading SSTables") > 0);
    let replication = "{'class': 'SimpleStrategy', 'replication_factor': 3}";
    let alter = format!("ALTER KEYSPACE copy WITH replication = {replication}");
    cluster.execute(1, &alter, One).unwrap();
    cluster.run_until("the restore", || result.get().is_some());
    result.get().unwrap().as_ref().unwrap();
    assert!(step_count(&cluster, 0, "loading SSTables") > 1);
    cluster.run_for(Duration::from_secs(60));
    for node in cluster.nodes() {
        assert_eq!(cluster.count_rows(node, "SELECT * FROM copy.t", One), 100, "node {node}");
    }
}

#[test]
fn schedule_keeps_the_newest_backups_and_survives_the_scheduler() {
    let shared = shared_disk();
    shared.create_dir_all(Path::new(URL)).unwrap();
    let cluster = start_with(14, 3, &shared, |_, config| {
        config.backup.url = URL.into();
        config.backup.keep = 2;
        config.backup.interval = Duration::from_secs(20);
    });
    cluster.run_for(Duration::from_secs(25));
    assert_eq!(list(&cluster, 0).len(), 0, "a cluster without tables was backed up");
    populate(&cluster, 3);
    cluster.run_for(Duration::from_secs(90));
    let has_scheduled = |node: &usize| {
        cluster.node(*node).task_registry().list().iter().any(|task| task.kind == "backup")
    };
    let schedulers: Vec<usize> = cluster.nodes().filter(has_scheduled).collect();
    let (&[scheduler], before) = (&schedulers[..], list(&cluster, 0)) else {
        panic!("{schedulers:?}")
    };
    assert_eq!(before.len(), 2);
    cluster.crash(scheduler);
    cluster.run_for(Duration::from_secs(90));
    let after = list(&cluster, (scheduler + 1) % 3);
    assert!(after.len() == 2 && after.iter().all(|backup| backup["nodes"] == 2), "{after:?}");
}

#[test]
fn backup_omits_only_the_corrupt_ranges_and_starts_the_recovery() {
    let cluster = start(26, 3, &shared_disk());
    cluster.create_keyspace("k", 3);
    for table in ["t", "u", "w"] {
        let options = "compression = {'enabled': false}";
        cluster.ddl(&format!("CREATE TABLE k.{table} (a int PRIMARY KEY, v text) WITH {options}"));
    }
    for key in 0..60 {
        run(&cluster, &format!("INSERT INTO k.t (a, v) VALUES ({key}, '{key:04000}')"));
    }
    run(&cluster, "INSERT INTO k.u (a) VALUES (1)");
    run(&cluster, "INSERT INTO k.w (a) VALUES (1)");
    cluster.run_for(Duration::from_secs(1));
    // Every replica of `t` loses a different block.
    for node in cluster.nodes() {
        flush(&cluster, node);
        let (path, bytes) = sstable(&cluster, node, "t");
        cluster.disk(node).flip_bit(&path, bytes * (1 + 3 * node as u64)).unwrap();
    }
    cluster.disk(1).flip_bit(&sstable(&cluster, 1, "u").0, 0).unwrap();
    cluster.disk(2).remove(&sstable(&cluster, 2, "w").0).unwrap();

    let summary = backup(&cluster).unwrap();
    assert_eq!(summary["corrupt_files"].as_array().unwrap().len(), 5, "{summary}");
    for (node, files) in [1, 2, 2].into_iter().enumerate() {
        await_recovery(&cluster, node);
        assert_eq!(cluster.node(node).engine().metrics().sstables_quarantined.get(), files);
    }
    restore(&cluster, renamed("k", "copy")).unwrap();
    assert_eq!(["copy.t", "copy.u", "copy.w"].map(|table| count(&cluster, table)), [60, 1, 1]);
}

#[test]
fn backup_fails_if_the_only_replica_is_corrupt() {
    let cluster = start(27, 1, &shared_disk());
    populate(&cluster, 1);
    flush(&cluster, 0);
    let (path, bytes) = sstable(&cluster, 0, "t");
    cluster.disk(0).flip_bit(&path, bytes * 2).unwrap();
    assert_fails(backup(&cluster), "helenus scrub");
    assert_eq!(list(&cluster, 0)[0]["missing_tables"], json!(["k.t"]));
}

/// Backs up 5 MB in one SSTable, and returns the path of its object.
fn back_up_large_table(shared: &Arc<dyn Disk>) -> (SimCluster, PathBuf) {
    let cluster = start_with(28, 1, shared, |_, config| {
        config.commit_log.segment_size = 1 << 20;
        config.set("clock.max_offset", "0").unwrap();
    });
    cluster.create_keyspace("k", 1);
    let options = "compression = {'enabled': false}";
    cluster.ddl(&format!("CREATE TABLE k.t (a int PRIMARY KEY, v text) WITH {options}"));
    for key in 0..100 {
        run(&cluster, &format!("INSERT INTO k.t (a, v) VALUES ({key}, '{key:050000}')"));
    }
    flush(&cluster, 0);
    compact(&cluster, 0);
    backup(&cluster).unwrap();
    let [path] = files(&**shared, "/shared/backups/sstables").try_into().unwrap();
    (cluster, path)
}

fn pass_hours(cluster: &SimCluster, hours: i64) {
    cluster.machines[0].group.step_wall_clock(hours * 3_600_000_000);
    cluster.run_for(Duration::from_secs(1));
}

#[test]
fn daily_backup_of_unchanged_data_reads_under_a_tenth_of_it() {
    let (cluster, _) = back_up_large_table(&shared_disk());
    let mut total_bytes = 0;
    for day in 0..5 {
        pass_hours(&cluster, 24);
        cluster.machines[0].bytes_read.store(0, Ordering::Relaxed);
        backup(&cluster).unwrap();
        let bytes = cluster.machines[0].bytes_read.load(Ordering::Relaxed);
        // A day's share is two or three blocks, but the file's last block is short.
        assert!((130_000..500_000).contains(&bytes), "day {day}: {bytes}");
        total_bytes += bytes;
    }
    assert!(total_bytes >= 5 * 250_000, "{total_bytes}");
}

#[test]
fn corrupt_object_is_replaced_within_thirty_days_on_any_schedule() {
    let shared = shared_disk();
    let (cluster, path) = back_up_large_table(&shared);
    let intact = shared.read_file(&path, u64::MAX).unwrap();
    let schedules: [&[i64]; 4] = [&[720], &[120; 6], &[1, 400, 2, 17, 300], &[360, 360]];
    let offsets = [200, intact.len() as u64 - 6, 1_500_000, 3_000_000];
    for (schedule, offset) in schedules.into_iter().zip(offsets) {
        shared.open_write(&path).unwrap().write_all_at(offset, b"damage").unwrap();
        for hours in schedule {
            pass_hours(&cluster, *hours);
            backup(&cluster).unwrap();
        }
        assert!(shared.read_file(&path, u64::MAX).unwrap() == intact, "{schedule:?}");
    }
    let name = Some(name_of(&list(&cluster, 0)[0]));
    cluster.admin(0, command(BackupAction::Verify { name })).unwrap();
}

#[test]
fn object_that_no_backup_contains_is_verified_whole() {
    let shared = shared_disk();
    let (cluster, path) = back_up_large_table(&shared);
    shared.remove(&files(&*shared, "/shared/backups/backups")[0]).unwrap();
    shared.open_write(&path).unwrap().write_all_at(200, b"damage").unwrap();
    backup(&cluster).unwrap();
    cluster.admin(0, command(BackupAction::Verify { name: None })).unwrap();
}

fn has_keyspace(cluster: &SimCluster, name: &str) -> bool {
    cluster.node(0).metadata().schema().keyspace(name).is_some()
}

/// Creates `k.t` with three replicas, and `single.t` with one.
fn populate_two_keyspaces(cluster: &SimCluster) {
    populate(cluster, 3);
    cluster.create_keyspace("single", 1);
    cluster.ddl("CREATE TABLE single.t (a int PRIMARY KEY)");
    (0..20).for_each(|key| run(cluster, &format!("INSERT INTO single.t (a) VALUES ({key})")));
}

fn name_of(backup: &Value) -> String {
    backup["name"].as_str().unwrap().to_owned()
}

/// Returns the highest value of a metric on the running nodes.
fn metric(cluster: &SimCluster, name: &str) -> u64 {
    let value = |text: String| text.lines().find_map(|l| l.strip_prefix(name)?.trim().parse().ok());
    let nodes = cluster.machines.iter().filter_map(|machine| machine.node());
    nodes.map(|node| value(node.metrics_registry().render()).unwrap()).max().unwrap()
}

#[test]
fn partial_backup_names_what_it_lacks_and_restores_it_only_on_request() {
    let shared = shared_disk();
    let source = start(30, 3, &shared);
    populate_two_keyspaces(&source);
    let complete = name_of(&backup(&source).unwrap());
    take_down(&source, 2);
    insert(&source, 100..110);
    let mut partial = Vec::new();
    for _ in 0..3 {
        assert_fails(backup(&source), "a range of single.t has 0 of 1 required replicas");
        partial.push(name_of(&list(&source, 0).pop().unwrap()));
    }
    assert_eq!(metric(&source, "helenus_backup_partial_requests_total"), 3);
    assert_fails(source.admin(0, command(BackupAction::Verify { name: None })), "is incomplete");
    let prune = command(BackupAction::Prune { keep: NonZeroUsize::new(1) });
    assert_eq!(source.admin(0, prune).unwrap()["deleted_backups"], json!(partial[..2]));
    let is_readable = |key: &i32| {
        source.execute(0, &format!("SELECT * FROM single.t WHERE a = {key}"), One).is_ok()
    };
    let readable_rows = (0..20).filter(is_readable).count();
    assert!((1..20).contains(&readable_rows));
    drop(source);

    let target = start(31, 1, &shared);
    assert_fails(restore(&target, options()), "does not contain all of single.t");
    assert_fails(restore(&target, renamed("single", "copy")), &format!("--backup {complete}"));
    assert!(!has_keyspace(&target, "k"));
    let named = RestoreOptions { backup: partial.pop(), ..options() };
    let only = Some("single.t".into());
    assert_fails(restore(&target, RestoreOptions { only, ..named.clone() }), "with --partial");
    assert_fails(restore(&target, named), "restored k.t, but not single.t");
    assert!(count(&target, "k.t") == 110 && !has_keyspace(&target, "single"));
    restore(&target, RestoreOptions { backup: Some(complete), ..renamed("single", "copy") })
        .unwrap();
    assert_eq!(count(&target, "copy.t"), 20);
    let summary = restore(&target, RestoreOptions { partial: true, ..renamed("single", "rest") });
    assert!(summary.unwrap()["warnings"].to_string().contains("Rows may be missing"));
    assert_eq!(count(&target, "rest.t"), readable_rows);
}

#[test]
fn corrupt_table_does_not_stop_the_backup_of_its_keyspace() {
    let cluster = start(32, 1, &shared_disk());
    populate(&cluster, 1);
    cluster.ddl("CREATE TABLE k.u (a int PRIMARY KEY, v int)");
    for (view, base) in [("by_v", "u"), ("t_by_v", "t")] {
        cluster.ddl(&format!(
            "CREATE MATERIALIZED VIEW k.{view} AS SELECT * FROM k.{base} WHERE v IS NOT NULL AND a \
             IS NOT NULL PRIMARY KEY (v, a)"
        ));
    }
    flush(&cluster, 0);
    let (path, bytes) = sstable(&cluster, 0, "t");
    cluster.disk(0).flip_bit(&path, bytes * 2).unwrap();
    assert_fails(backup(&cluster), "a range of k.t has 0 of 1");
    let listed = list(&cluster, 0).pop().unwrap();
    assert_eq!(listed["missing_tables"], json!(["k.t"]), "{listed}");
    let options = RestoreOptions { backup: Some(name_of(&listed)), ..renamed("k", "copy") };
    assert_fails(restore(&cluster, options), "restored copy.u, but not k.t");
}

#[test]
fn scheduled_backup_reports_its_missing_tables_until_an_extra_one_has_them() {
    const MISSING: &str = "helenus_backup_missing_tables";
    let cluster = start_with(33, 3, &shared_disk(), |_, config| {
        config.backup.url = URL.into();
        config.backup.interval = Duration::from_secs(400);
        config.backup.archive_interval = Duration::ZERO;
    });
    populate_two_keyspaces(&cluster);
    cluster.run_for(Duration::from_secs(10));
    let last_success = || metric(&cluster, "helenus_backup_last_success_timestamp_seconds");
    let first_success = last_success();
    cluster.stop(2);
    cluster.run_for(Duration::from_secs(420));
    assert_eq!((metric(&cluster, MISSING), list(&cluster, 0).len()), (1, 2));
    assert_eq!(metric(&cluster, "helenus_backup_failures_total"), 1);
    assert_eq!(last_success(), first_success);
    cluster.start(2);
    cluster.run_for(Duration::from_secs(150));
    let backups = list(&cluster, 0);
    assert!(backups.len() == 3 && name_of(&backups[2]).contains("-extra-"), "{backups:?}");
    assert_eq!(metric(&cluster, MISSING), 0);
    assert!(last_success() > first_success + 400);
}

#[test]
fn backups_without_rows_displace_none_that_has_rows() {
    let cluster = start(38, 1, &shared_disk());
    populate(&cluster, 1);
    let with_rows = name_of(&backup(&cluster).unwrap());
    cluster.ddl("TRUNCATE k.t");
    let empty = [(); 2].map(|()| name_of(&backup(&cluster).unwrap()));
    let pruned = cluster.admin(0, command(BackupAction::Prune { keep: NonZeroUsize::new(1) }));
    assert_eq!(pruned.unwrap()["deleted_backups"], json!(empty[..1]));
    assert_eq!(name_of(&restore(&cluster, options()).unwrap()), with_rows);
    assert_eq!(count(&cluster, "k.t"), 100);
}

/// Returns the bytes that the nodes hold of unfinished restores.
fn downloaded_bytes(cluster: &SimCluster) -> u64 {
    let bytes_on = |node: usize| -> u64 {
        let paths = files(cluster.disk(node), "/data/restore/objects");
        paths.iter().map(|path| cluster.disk(node).open(path).unwrap().len().unwrap()).sum()
    };
    cluster.nodes().map(bytes_on).sum()
}

#[test]
fn nodes_download_each_object_once_and_a_repetition_needs_none() {
    helenus_backup::REMOTE_DIRECTORY.set(Some(URL));
    let shared = shared_disk();
    let source = start(39, 4, &shared);
    populate(&source, 3);
    let backup_bytes = backup(&source).unwrap()["bytes"].as_u64().unwrap();
    drop(source);
    let target = start(40, 5, &shared);
    slow_down_steps(&target);
    let result = target.spawn(target.admin_request(0, options().into()));
    target.run_until("the load", || step_count(&target, 0, "loading SSTables") > 0);
    assert_eq!(downloaded_bytes(&target), backup_bytes);
    target.kill(0);
    target.run_until("the restore", || result.get().is_some());
    target.start(0);
    target.await_all_up();

    // One download has been damaged since, and the repository has lost all other objects.
    let holder =
        target.nodes().find(|node| !files(target.disk(*node), "/data/restore/objects").is_empty());
    let disk = target.disk(holder.unwrap());
    let damaged = files(disk, "/data/restore/objects").remove(0);
    disk.open_write(&damaged).unwrap().write_all_at(200, b"damage").unwrap();
    for path in files(&*shared, "/shared/backups/sstables") {
        if path.file_name() != damaged.file_name() {
            shared.remove(&path).unwrap();
        }
    }
    assert_eq!(restore(&target, options()).unwrap()["warnings"], json!([]));
    assert_eq!(count(&target, "k.t"), 100);
    assert!(target.nodes().all(|node| files(target.disk(node), "/data/restore").is_empty()));
}

#[test]
fn downloads_of_an_abandoned_restore_are_deleted_after_a_day() {
    helenus_backup::REMOTE_DIRECTORY.set(Some(URL));
    let shared = shared_disk();
    let cluster = start(41, 1, &shared);
    populate(&cluster, 1);
    cluster.create_keyspace("single", 1);
    cluster.ddl("CREATE TABLE single.t (a int PRIMARY KEY)");
    run(&cluster, "INSERT INTO single.t (a) VALUES (1)");
    backup(&cluster).unwrap();
    cluster.ddl("DROP KEYSPACE k");
    cluster.ddl("DROP KEYSPACE single");
    shared.remove(&files(&*shared, "/shared/backups/sstables")[0]).unwrap();
    assert_fails(restore(&cluster, options()), "has no intact replica");
    assert!(downloaded_bytes(&cluster) > 0);
    cluster.run_for(Duration::from_hours(26));
    assert_eq!(downloaded_bytes(&cluster), 0);
}

#[test]
fn backup_selects_and_omits_keyspaces() {
    let shared = shared_disk();
    let cluster = start(34, 3, &shared);
    populate_two_keyspaces(&cluster);
    let select = |selection| cluster.admin(0, command(BackupAction::Select(selection)));
    let names = |names: &[&str]| Vec::from_iter(names.iter().map(ToString::to_string));
    assert_fails(select(KeyspaceSelection::Omit(names(&["typo"]))), "typo is not the name of");
    assert_fails(select(KeyspaceSelection::Omit(names(&["k", "single"]))), "no keyspace is left");

    let first = select(KeyspaceSelection::Only(names(&["single"]))).unwrap();
    assert_eq!((&first["omitted_tables"], &first["tables"]), (&json!(["k.t"]), &json!(1)));
    assert_eq!(first["files"], files(&*shared, "/shared/backups/sstables").len());
    let second = select(KeyspaceSelection::Omit(names(&["single"]))).unwrap();
    assert_eq!(second["omitted_tables"], json!(["single.t"]));
    assert_eq!(metric(&cluster, "helenus_backup_partial_requests_total"), 0);
    let prune = || cluster.admin(0, command(BackupAction::Prune { keep: NonZeroUsize::new(1) }));
    assert_eq!(prune().unwrap()["deleted_backups"], json!([]));

    restore(&cluster, renamed("k", "copy")).unwrap();
    assert_eq!(count(&cluster, "copy.t"), 100);
    assert_fails(restore(&cluster, renamed("single", "other")), &name_of(&first));
    backup(&cluster).unwrap();
    assert_eq!(prune().unwrap()["deleted_backups"], json!([first["name"], second["name"]]));
}

#[test]
fn restore_that_does_not_fit_changes_nothing() {
    let shared = shared_disk();
    let source = start(35, 3, &shared);
    source.create_keyspace("k", 3);
    source
        .ddl("CREATE TABLE k.t (a int PRIMARY KEY, v text) WITH compression = {'enabled': false}");
    for key in 0..100 {
        run(&source, &format!("INSERT INTO k.t (a, v) VALUES ({key}, '{key:02000}')"));
    }
    source.run_for(Duration::from_secs(1));
    let backup_bytes = backup(&source).unwrap()["bytes"].as_u64().unwrap();
    drop(source);

    let target = start_with(36, 3, &shared, |node, config| {
        if node == 2 {
            config.set("guardrails.data_disk_usage_max_disk_size", "450KiB").unwrap();
        }
    });
    populate(&target, 3);
    target.run_for(Duration::from_secs(5));
    let epoch = target.node(0).metadata().state().schema.epoch;
    let replace = RestoreOptions { replace: true, ..options() };
    let error = restore(&target, replace).unwrap_err();
    let size = helenus_config::units::format_rounded_size(backup_bytes);
    assert!(error.starts_with(&format!("node {}:", target.ip(2))), "{error}");
    assert!(error.contains(&format!("needs about {size} of disk space, but has")), "{error}");
    assert_eq!(error.matches("needs about").count(), 1, "{error}");
    assert_eq!(
        (target.node(0).metadata().state().schema.epoch, count(&target, "k.t")),
        (epoch, 100)
    );

    // With one replica, the node receives only a third.
    restore(&target, RestoreOptions { replication_factor: Some(1), ..renamed("k", "one") })
        .unwrap();
    restore(&target, RestoreOptions { skip_space_check: true, ..renamed("k", "all") }).unwrap();
}

#[test]
fn frozen_node_does_not_delay_the_cancellation_of_a_backup() {
    let shared = shared_disk();
    let cluster = slow_cluster(37, &shared);
    let started = cluster.admin_detached(0, command(BackupAction::Create)).unwrap();
    let id = serde_json::from_value(started["task"].clone()).unwrap();
    cluster.run_until("snapshots", || cluster.nodes().all(|node| has_snapshots(&cluster, node)));
    cluster.partition(&[2]);
    cluster.run_for(Duration::from_millis(600));
    let node = cluster.node(0);
    node.task_registry().cancel(id).unwrap();
    cluster.run_for(Duration::from_secs(1));
    assert_eq!(node.task_registry().get(id).unwrap().state.to_string(), "cancelled");
    assert!(files(&*shared, "/shared/backups/leases").is_empty());
}

const REJECTION: &str = "deleted rows could return to k.t";

fn forced() -> RestoreOptions {
    RestoreOptions { force: true, ..options() }
}

/// Deletes the rows `keys` from `k.t`, whose grace period must be short, and purges the tombstones.
fn delete_and_purge(cluster: &SimCluster, keys: std::ops::Range<i32>) {
    keys.for_each(|key| run(cluster, &format!("DELETE FROM k.t WHERE a = {key}")));
    cluster.run_for(Duration::from_secs(600));
    for node in cluster.nodes() {
        flush(cluster, node);
        compact(cluster, node);
    }
}

/// Starts a cluster that has a backup of 100 rows in a table with a grace period of 60 seconds.
fn start_with_short_grace(nodes: usize) -> SimCluster {
    let cluster = start(40, nodes, &shared_disk());
    populate(&cluster, 1);
    cluster.ddl("ALTER TABLE k.t WITH gc_grace_seconds = 60");
    backup(&cluster).unwrap();
    cluster
}

/// Returns the number of rows after an attempt to merge a backup over ten purged deletes.
fn rows_after_merging_over_purged_deletes() -> usize {
    let cluster = start_with_short_grace(1);
    delete_and_purge(&cluster, 0..10);
    drop(restore(&cluster, forced()));
    count(&cluster, "k.t")
}

#[test]
fn merging_restore_undoes_no_purged_delete() {
    assert_eq!(rows_after_merging_over_purged_deletes(), 90);
}

#[test]
fn merge_over_purged_tombstones_is_detected() {
    let fault = InjectedFault::MergeOverPurgedTombstones;
    assert_eq!(fault.scope(rows_after_merging_over_purged_deletes), 100);
}

#[test]
fn only_a_merge_that_may_undo_purged_deletes_needs_the_flag() {
    let cluster = start_with_short_grace(1);
    run(&cluster, "DELETE FROM k.t WHERE a = 0");
    flush(&cluster, 0);
    restore(&cluster, forced()).unwrap();
    assert_eq!(count(&cluster, "k.t"), 99);

    // Nothing is left of the table, and its grace period no longer tells what it has purged.
    delete_and_purge(&cluster, 0..100);
    cluster.ddl("ALTER TABLE k.t WITH gc_grace_seconds = 864000");
    let epoch = cluster.node(0).metadata().epoch();
    assert_fails(restore(&cluster, options()), REJECTION);
    assert_fails(restore(&cluster, forced()), REJECTION);
    assert_eq!(cluster.node(0).metadata().epoch(), epoch);

    restore(&cluster, renamed("k.t", "k.copy")).unwrap();
    let accepted = restore(&cluster, RestoreOptions { allow_resurrection: true, ..options() });
    assert!(accepted.unwrap()["warnings"].to_string().contains("deleted rows have returned"));
    assert_eq!(count(&cluster, "k.t"), 100);
    restore(&cluster, RestoreOptions { replace: true, ..options() }).unwrap();
    run(&cluster, "TRUNCATE k.t");
    restore(&cluster, options()).unwrap();
}

#[test]
fn table_without_purged_writes_takes_an_old_backup_repeatedly_but_no_older_one() {
    let cluster = start_with_short_grace(1);
    let older = list(&cluster, 0)[0]["name"].as_str().map(str::to_owned);
    delete_and_purge(&cluster, 0..10);
    backup(&cluster).unwrap();
    run(&cluster, "DROP TABLE k.t");
    cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY, v int) WITH gc_grace_seconds = 0");
    cluster.run_for(Duration::from_secs(120));
    restore(&cluster, options()).unwrap();
    restore(&cluster, forced()).unwrap();
    assert_fails(restore(&cluster, RestoreOptions { backup: older, ..forced() }), REJECTION);
    assert_eq!(count(&cluster, "k.t"), 90);
}

/// Returns a key of `k.t` whose only replica is node 1.
fn key_on_second_node(cluster: &SimCluster) -> i32 {
    let node = cluster.node(1);
    let table = node.metadata().schema().table("k", "t").unwrap().id;
    let writes = || node.engine().statistics().table_stats(table).unwrap().writes;
    let is_replica = |key: &i32| {
        let before = writes();
        insert(cluster, *key..key + 1);
        writes() > before
    };
    (0..100).find(is_replica).unwrap()
}

#[test]
fn purge_on_another_node_prevents_the_merge_also_after_that_node_has_left() {
    let cluster = start_with_short_grace(2);
    let key = key_on_second_node(&cluster);
    run(&cluster, "TRUNCATE k.t");
    delete_and_purge(&cluster, key..key + 1);
    let epoch = cluster.node(0).metadata().state().schema.epoch;
    assert_fails(restore(&cluster, options()), REJECTION);
    assert_eq!(cluster.node(0).metadata().state().schema.epoch, epoch);
    super::decommission(&cluster, 1, false).unwrap();
    assert_fails(restore(&cluster, options()), REJECTION);
    assert_eq!(count(&cluster, "k.t"), 0);
}

#[test]
fn purge_between_the_verification_and_the_load_fails_the_restore() {
    let cluster = start_with_short_grace(2);
    let key = key_on_second_node(&cluster);
    run(&cluster, "TRUNCATE k.t");
    // The tombstone is past its grace period, but still in a memtable.
    run(&cluster, &format!("DELETE FROM k.t WHERE a = {key}"));
    cluster.run_for(Duration::from_secs(600));
    let delay = Duration::from_millis(200);
    cluster.set_latency(0, 1, Latency { min: delay, max: delay, ..Latency::default() });
    let result = cluster.spawn(cluster.admin_request(0, forced().into()));
    let coordinator = cluster.node(0);
    let metadata = coordinator.metadata();
    let table = metadata.schema().table("k", "t").unwrap().id;
    let is_verified = || !metadata.state().provenance(table).unwrap().loads.is_empty();
    cluster.run_until("the verification", is_verified);
    flush(&cluster, 1);
    compact(&cluster, 1);
    cluster.run_until("the restore ends", || result.get().is_some());
    assert_fails(result.get().unwrap().clone(), REJECTION);
    assert_eq!(count(&cluster, &format!("k.t WHERE a = {key}")), 0);
}
