//! Undoing a DROP or TRUNCATE from the automatic snapshots.

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use cql_lite::wire::Consistency::{All, NodeLocal, Quorum};
use helenus_admin::{
    ClearSnapshot, DisableHandoff, ListRemovals, ListSnapshots, Repair, UndropOptions,
};
use helenus_backup::{ListedRemoval, RemovalKind, RemovalList, UndropSummary};
use helenus_platform::disk::{Disk, PowerLossOptions};
use helenus_sim::SimCluster;

use super::{commit_truncation, compact, decommission, flush, sstable};

fn start(seed: u64, nodes: usize, replication_factor: usize) -> SimCluster {
    let cluster = SimCluster::new(seed, nodes)
        .configure(|_, config| config.snapshot.auto_snapshot = true)
        .start_all();
    cluster.create_keyspace("k", replication_factor);
    cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY, v int)");
    cluster
}

fn insert(cluster: &SimCluster, keys: Range<i32>, value: i32) {
    for key in keys {
        let insert = format!("INSERT INTO k.t (a, v) VALUES ({key}, {value})");
        cluster.execute(0, &insert, Quorum).unwrap();
    }
}

/// Runs a DROP or TRUNCATE.
fn remove(cluster: &SimCluster, statement: &str) {
    cluster.run_for(Duration::from_secs(2));
    cluster.execute(0, statement, Quorum).unwrap();
    cluster.run_for(Duration::from_secs(1));
}

fn count(cluster: &SimCluster, from: &str) -> usize {
    cluster.count_rows(0, &format!("SELECT * FROM {from}"), All)
}

fn named(name: &str) -> UndropOptions {
    UndropOptions { name: name.into(), ..UndropOptions::default() }
}

fn undrop(cluster: &SimCluster, options: UndropOptions) -> Result<UndropSummary, String> {
    let summary = cluster.admin(0, options)?;
    Ok(serde_json::from_value(summary).unwrap())
}

fn list(cluster: &SimCluster, name: Option<&str>) -> Vec<ListedRemoval> {
    let list = cluster.admin(0, ListRemovals { name: name.map(Into::into) }).unwrap();
    serde_json::from_value::<RemovalList>(list).unwrap().removals
}

#[track_caller]
fn assert_fails(cluster: &SimCluster, options: UndropOptions, expected: &str) {
    let error = undrop(cluster, options).unwrap_err();
    assert!(error.contains(expected), "{error}");
}

#[test]
fn nodes_whose_part_was_empty_count_as_replicas() {
    let cluster = start(1, 3, 1);
    cluster.execute(0, "INSERT INTO k.t (a) VALUES (1)", All).unwrap();
    remove(&cluster, "DROP TABLE k.t");
    let summary = undrop(&cluster, named("k.t")).unwrap();
    assert_eq!((summary.removal.kind, summary.removal.nodes), (RemovalKind::DropTable, 3));
    assert_eq!(summary.restored.warnings, [""; 0]);
    assert_eq!(count(&cluster, "k.t"), 1);
}

#[test]
fn writes_after_a_truncation_are_kept_and_earlier_truncations_can_be_chosen() {
    let cluster = start(2, 3, 3);
    insert(&cluster, 100..105, 0);
    remove(&cluster, "TRUNCATE k.t");
    insert(&cluster, 0..20, 1);
    remove(&cluster, "TRUNCATE k.t");
    insert(&cluster, 15..30, 2);
    cluster.execute(0, "DELETE FROM k.t WHERE a = 0", All).unwrap();
    undrop(&cluster, named("k.t")).unwrap();
    assert_eq!(count(&cluster, "k.t WHERE v = 1 ALLOW FILTERING"), 14);
    assert_eq!(count(&cluster, "k.t"), 29);

    let removals = list(&cluster, Some("k.t"));
    assert_eq!(removals.len(), 2, "{removals:?}");
    let first = UndropOptions {
        snapshot: Some(removals[0].snapshot.clone()),
        rename: Some("k.first".into()),
        ..named("k.t")
    };
    undrop(&cluster, first).unwrap();
    assert_eq!(count(&cluster, "k.first"), 5);
}

#[test]
fn counters_add_the_increments_from_before_and_after_a_truncation() {
    let cluster = start(3, 3, 3);
    cluster.ddl("CREATE TABLE k.c (a int PRIMARY KEY, n counter)");
    let increment_on_each_node = |delta: i64| {
        for node in cluster.nodes() {
            let update = format!("UPDATE k.c SET n = n + {delta} WHERE a = 1");
            cluster.execute(node, &update, All).unwrap();
        }
    };
    let total = || {
        let rows = cluster.execute(0, "SELECT n FROM k.c", All).unwrap();
        i64::from_be_bytes(rows.iter().next().unwrap()[0].unwrap().try_into().unwrap())
    };
    increment_on_each_node(100);
    remove(&cluster, "TRUNCATE k.c");
    increment_on_each_node(10);
    // Repeating the command adds nothing.
    for _ in 0..2 {
        undrop(&cluster, named("k.c")).unwrap();
        assert_eq!(total(), 330);
    }
    remove(&cluster, "DROP TABLE k.c");
    undrop(&cluster, named("k.c")).unwrap();
    increment_on_each_node(1);
    assert_eq!(total(), 333);
}

#[test]
fn keyspace_returns_with_its_types_indexes_empty_tables_and_change_capture() {
    let cluster = start(4, 2, 2);
    cluster.ddl("CREATE INDEX i ON k.t (v)");
    cluster.ddl("ALTER TABLE k.t WITH cdc = true");
    cluster.ddl("CREATE TYPE k.point (x int, y int)");
    cluster.ddl("CREATE TABLE k.empty (a int PRIMARY KEY, p frozen<point>)");
    cluster.ddl("CREATE TABLE k.earlier (a int PRIMARY KEY)");
    remove(&cluster, "DROP TABLE k.earlier");
    insert(&cluster, 0..10, 7);
    assert_fails(&cluster, named("k"), "no node has an automatic snapshot");
    remove(&cluster, "DROP KEYSPACE k");
    let names: Vec<String> = list(&cluster, None).into_iter().map(|removal| removal.name).collect();
    assert_eq!(names, ["k.earlier", "k"]);

    let summary = undrop(&cluster, named("k")).unwrap();
    assert_eq!(summary.restored.tables, ["k.empty", "k.t"]);
    assert_eq!(count(&cluster, "k.t WHERE v = 7"), 10);
    cluster.execute(0, "INSERT INTO k.empty (a, p) VALUES (1, {x: 1, y: 2})", All).unwrap();
    let events = super::cdc::events(&cluster, 0, "timestamp generation");
    assert!(!events.is_empty() && events.iter().all(|event| event == "operation=17"), "{events:?}");

    undrop(&cluster, UndropOptions { rename: Some("other.u".into()), ..named("k.t") }).unwrap();
    assert_eq!(count(&cluster, "other.u"), 10);
}

#[test]
fn recreated_table_is_merged_only_on_request() {
    let cluster = start(5, 1, 1);
    insert(&cluster, 0..10, 1);
    remove(&cluster, "DROP TABLE k.t");
    cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY, v int)");
    insert(&cluster, 5..15, 2);
    assert_fails(&cluster, named("k.t"), "k.t is not empty");
    assert_eq!(count(&cluster, "k.t"), 10);
    undrop(&cluster, UndropOptions { force: true, ..named("k.t") }).unwrap();
    assert_eq!(count(&cluster, "k.t"), 15);
    undrop(&cluster, UndropOptions { replace: true, ..named("k.t") }).unwrap();
    assert_eq!(count(&cluster, "k.t WHERE v = 1 ALLOW FILTERING"), 10);
    assert_eq!(count(&cluster, "k.t"), 10);
}

#[test]
fn node_that_was_down_takes_its_snapshot_later() {
    let cluster = start(6, 3, 3);
    insert(&cluster, 0..10, 1);
    cluster.admin(0, DisableHandoff).unwrap();
    cluster.run_for(Duration::from_secs(1));
    cluster.crash(2);
    cluster.run_for(Duration::from_secs(30));
    cluster.execute(0, "DELETE FROM k.t WHERE a = 0", Quorum).unwrap();
    cluster.execute(0, "ALTER TABLE k.t ADD w int", Quorum).unwrap();
    insert(&cluster, 10..20, 1);
    remove(&cluster, "DROP TABLE k.t");
    assert_fails(&cluster, named("k.t"), "is down and would miss the restored data");
    let removed_at = list(&cluster, None).remove(0).removed_at;
    cluster.restart(2);
    cluster.await_all_up();
    cluster.run_until("the last snapshot", || {
        cluster.node(2).metadata().schema().table("k", "t").is_none()
    });
    assert_eq!(list(&cluster, None)[0].removed_at, removed_at);
    cluster.admin(1, ClearSnapshot::default()).unwrap();
    assert_eq!(undrop(&cluster, named("k.t")).unwrap().removal.nodes, 2);
    for node in cluster.nodes() {
        assert_eq!(cluster.count_rows(node, "SELECT w FROM k.t", NodeLocal), 19);
    }
}

#[test]
fn data_goes_to_the_replicas_of_the_current_ring() {
    let mut cluster = start(7, 3, 3);
    insert(&cluster, 0..40, 1);
    remove(&cluster, "DROP TABLE k.t");
    let added = cluster.add_machine(0);
    cluster.start(added);
    cluster.await_all_up();
    decommission(&cluster, 1, false).unwrap();
    assert_eq!(undrop(&cluster, named("k.t")).unwrap().removal.nodes, 2);
    assert_eq!(cluster.count_rows(added, "SELECT * FROM k.t", NodeLocal), 40);
}

#[test]
fn replaced_node_does_not_count_as_a_replica() {
    let mut cluster = start(8, 3, 3);
    insert(&cluster, 0..10, 1);
    remove(&cluster, "DROP TABLE k.t");
    cluster.crash(2);
    cluster.run_for(Duration::from_secs(30));
    cluster.wipe(2);
    cluster.start(2);
    cluster.await_all_up();
    assert_eq!(list(&cluster, None)[0].nodes, 2);

    cluster.admin(1, ClearSnapshot::default()).unwrap();
    assert_fails(&cluster, named("k.t"), "k.t has 1 of 2 required replicas");
    assert_fails(&cluster, named("k.t"), "`helenus restore URL --at TIME --only k.t`");
    assert!(cluster.node(0).metadata().schema().table("k", "t").is_none());
    let summary = undrop(&cluster, UndropOptions { partial: true, ..named("k.t") }).unwrap();
    assert_eq!(summary.restored.warnings.len(), 1, "{summary:?}");
    assert_eq!(cluster.count_rows(2, "SELECT * FROM k.t", NodeLocal), 10);
}

#[test]
fn earlier_statement_is_not_undone_in_place_of_one_without_snapshots() {
    let cluster = start(9, 1, 1);
    assert_fails(&cluster, named("k.t"), "`helenus restore URL --at TIME --only k.t`");
    insert(&cluster, 0..5, 1);
    remove(&cluster, "TRUNCATE k.t");
    for statement in ["TRUNCATE k.t", "DROP TABLE k.t"] {
        insert(&cluster, 5..8, 1);
        remove(&cluster, statement);
        let tag = list(&cluster, Some("k")).pop().unwrap().snapshot;
        cluster.admin(0, ClearSnapshot { tag: Some(tag), ..Default::default() }).unwrap();
        assert_fails(&cluster, named("k.t"), "to undo the earlier TRUNCATE");
    }
    let snapshot = list(&cluster, None).pop().map(|removal| removal.snapshot);
    undrop(&cluster, UndropOptions { snapshot, ..named("k.t") }).unwrap();
    assert_eq!(count(&cluster, "k.t"), 5);
}

const REMOVALS: [(&str, &str); 3] =
    [("DROP TABLE k.t", "k.t"), ("TRUNCATE k.t", "k.t"), ("DROP KEYSPACE k", "k")];
/// A file at this path fails every snapshot, and nothing else.
const SNAPSHOTS: &str = "/data/snapshots";

fn break_snapshots(cluster: &SimCluster, node: usize) {
    let disk = cluster.disk(node);
    disk.create(Path::new(SNAPSHOTS)).unwrap().sync_data().unwrap();
    disk.sync_dir(Path::new("/data")).unwrap();
}

fn has_deferred(cluster: &SimCluster, node: usize) -> bool {
    cluster.node(node).managed().store.snapshots.has_deferred()
}

fn fix_snapshots(cluster: &SimCluster, node: usize) {
    assert!(has_deferred(cluster, node));
    cluster.disk(node).remove(Path::new(SNAPSHOTS)).unwrap();
    cluster.run_until("the deferred snapshot", || !has_deferred(cluster, node));
}

fn is_removed(cluster: &SimCluster, node: usize) -> bool {
    let state = cluster.node(node).metadata().state();
    state.schema.table("k", "t").is_none_or(|table| state.truncated_at(table.id) > 0)
}

/// Half of the rows are only in the commit log.
fn populate(cluster: &SimCluster) {
    insert(cluster, 0..10, 1);
    cluster.nodes().for_each(|node| flush(cluster, node));
    insert(cluster, 10..20, 1);
}

/// Lets node 2 miss a removal, and crashes it at its `sync`th sync afterwards. Returns `false` if it
/// has applied the removal by then.
fn crash_while_catching_up(log_size: u64, (statement, name): (&str, &str), sync: u64) -> bool {
    let cluster = SimCluster::new(10 + sync, 3)
        .configure(|_, config| {
            config.snapshot.auto_snapshot = true;
            config.cluster.metadata.log_size = log_size;
        })
        .start_all();
    cluster.create_keyspace("k", 1);
    cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY, v int)");
    populate(&cluster);
    cluster.partition(&[2]);
    cluster.run_for(Duration::from_secs(3));
    if statement.starts_with("TRUNCATE") {
        commit_truncation(&cluster, 0);
    } else {
        remove(&cluster, statement);
    }
    let comment = "c".repeat(2 << 10);
    remove(
        &cluster,
        "CREATE KEYSPACE other WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}",
    );
    remove(
        &cluster,
        &format!("CREATE TABLE other.u (a int PRIMARY KEY) WITH comment = '{comment}'"),
    );
    cluster.run_for(Duration::from_secs(2));

    let disk = cluster.disk(2);
    disk.crash_at_sync(disk.syncs() + sync);
    cluster.heal();
    cluster
        .run_until("the crash or the removal", || disk.is_powered_off() || is_removed(&cluster, 2));
    if !disk.is_powered_off() {
        return false;
    }
    // The record of the commit index is not synced, so it survives only sometimes.
    cluster.crash_with(2, PowerLossOptions { torn: true, reorder: false });
    cluster.start(2);
    cluster.await_all_up();
    cluster.run_until("the removal", || is_removed(&cluster, 2));
    let result = undrop(&cluster, named(name));
    assert!(result.is_ok(), "{statement}, sync {sync}: {result:?}");
    assert_eq!(count(&cluster, "k.t"), 20, "{statement}, sync {sync}");
    true
}

/// Crashes at each sync in turn, during each kind of removal in turn.
fn crash_at_each_sync(log_size: u64) {
    let mut sync = 1;
    while crash_while_catching_up(log_size, REMOVALS[sync as usize % REMOVALS.len()], sync) {
        sync += 1;
    }
    assert!(sync > 6, "a snapshot has more syncs");
}

#[test]
fn crash_at_any_sync_of_a_removal_keeps_the_rows_or_their_snapshot() {
    crash_at_each_sync(1 << 20);
}

#[test]
fn crash_while_catching_up_from_a_metadata_snapshot_keeps_the_rows() {
    crash_at_each_sync(1 << 10);
}

#[test]
fn failed_snapshot_keeps_the_data_without_stalling_the_metadata_log() {
    for (statement, name) in REMOVALS {
        let cluster = start(11, 2, 1);
        populate(&cluster);
        break_snapshots(&cluster, 1);
        let error = cluster.execute(1, statement, Quorum).unwrap_err();
        assert!(error.message.contains("nothing was changed"), "{error:?}");
        assert!(error.message.contains(&format!("of {name} failed")), "{error:?}");
        remove(&cluster, statement);
        cluster.create_keyspace("other", 2);
        cluster.ddl("CREATE TABLE other.u (a int PRIMARY KEY)");
        cluster.execute(1, "INSERT INTO other.u (a) VALUES (1)", All).unwrap();
        for _ in 0..2 {
            assert!(cluster.execute(0, "SELECT * FROM k.t", All).is_err());
            cluster.restart(1);
            cluster.await_all_up();
        }
        fix_snapshots(&cluster, 1);
        assert_eq!(undrop(&cluster, named(name)).unwrap().removal.nodes, 2);
        assert_eq!(count(&cluster, "k.t"), 20, "{statement}");
        cluster.restart(1);
        cluster.await_all_up();
        assert_eq!(count(&cluster, "k.t"), 20, "{statement}");
    }
}

#[test]
fn each_of_several_deferred_statements_can_be_undone_after_restarts() {
    let cluster = start(19, 2, 1);
    populate(&cluster);
    break_snapshots(&cluster, 1);
    let mut expected = vec![20];
    for (statement, keys) in
        [("TRUNCATE k.t", 100..120), ("TRUNCATE k.t", 200..230), ("DROP KEYSPACE k", 0..0)]
    {
        remove(&cluster, statement);
        cluster.restart(1);
        cluster.await_all_up();
        // Node 1 rejects its part.
        let write = |key: &i32| {
            cluster.execute(0, &format!("INSERT INTO k.t (a) VALUES ({key})"), Quorum).is_ok()
        };
        expected.push(keys.filter(write).count());
    }
    assert_fails(&cluster, named("k"), "is deferred");
    fix_snapshots(&cluster, 1);
    let removals = list(&cluster, Some("k.t"));
    assert_eq!(removals.len(), 3, "{removals:?}");
    for (index, removal) in removals.into_iter().enumerate() {
        let copy = format!("copy.t{index}");
        let snapshot = Some(removal.snapshot);
        undrop(&cluster, UndropOptions { snapshot, rename: Some(copy.clone()), ..named("k.t") })
            .unwrap();
        assert!(expected[index] > 0);
        assert_eq!(count(&cluster, &copy), expected[index]);
    }
}

#[test]
fn replica_with_a_deferred_snapshot_neither_serves_nor_spreads_truncated_rows() {
    let cluster = start(12, 3, 3);
    populate(&cluster);
    break_snapshots(&cluster, 2);
    remove(&cluster, "TRUNCATE k.t");
    insert(&cluster, 50..55, 2);
    let error = cluster.execute(2, "SELECT * FROM k.t", NodeLocal).unwrap_err();
    assert!(error.message.contains("automatic snapshot"), "{error:?}");
    assert!(cluster.admin(0, Repair::default()).is_err());
    for node in cluster.nodes() {
        assert_eq!(cluster.count_rows(node, "SELECT * FROM k.t", Quorum), 5);
    }
    fix_snapshots(&cluster, 2);
    cluster.run_until("the hints", || cluster.count_rows(2, "SELECT * FROM k.t", NodeLocal) == 5);
    assert_eq!(count(&cluster, "k.t"), 5);
}

#[test]
fn clearing_a_deferred_snapshot_frees_its_space() {
    let cluster = start(13, 2, 2);
    populate(&cluster);
    let file = sstable(&cluster, 1, "t").0;
    break_snapshots(&cluster, 1);
    remove(&cluster, "DROP TABLE k.t");
    assert!(cluster.disk(1).exists(&file).unwrap());
    cluster.disk(1).set_full(true);
    let record = cluster.disk(1).list(Path::new("/data/deferred-snapshots")).unwrap().remove(0);
    cluster.admin(1, ClearSnapshot { tag: Some(record.name), ..Default::default() }).unwrap();
    assert!(!cluster.disk(1).exists(&file).unwrap());
    cluster.run_until("the retries end", || !has_deferred(&cluster, 1));
}

#[test]
fn deferred_snapshot_is_listed_and_cleared_without_the_snapshot_directory() {
    let cluster = start(18, 2, 2);
    populate(&cluster);
    break_snapshots(&cluster, 1);
    remove(&cluster, "TRUNCATE k.t");
    let listed = cluster.admin(1, ListSnapshots::default()).unwrap();
    assert_eq!(listed[0]["creation_time"], "deferred");

    // This stands for any other error in listing the directory.
    cluster.disk(1).set_descriptors_exhausted(true);
    let unlistable = cluster.node(1).managed().store.snapshots.list();
    cluster.disk(1).set_descriptors_exhausted(false);
    assert_eq!(unlistable.unwrap().len(), 1);

    let cleared = cluster.admin(1, ClearSnapshot::default()).unwrap();
    assert_eq!(cleared[0], listed[0]["snapshot_name"]);
    assert_eq!(count(&cluster, "k.t"), 0);
}

#[test]
fn missing_sstable_does_not_defer_a_snapshot_forever() {
    let cluster = start(14, 3, 3);
    populate(&cluster);
    cluster.disk(2).remove(&sstable(&cluster, 2, "t").0).unwrap();
    remove(&cluster, "TRUNCATE k.t");
    assert_eq!(count(&cluster, "k.t"), 0);
    assert_eq!(undrop(&cluster, named("k.t")).unwrap().removal.nodes, 3);
    assert_eq!(count(&cluster, "k.t"), 20);
}

#[test]
fn statement_that_commits_after_its_timeout_has_the_writes_since_in_its_snapshot() {
    let cluster = start(16, 2, 1);
    let leader = cluster.node(0).metadata().raft_status().leader;
    assert_eq!(leader, Some(cluster.node(0).identity().host_id));
    cluster.partition(&[1]);
    cluster.execute(0, "DROP TABLE k.t", Quorum).unwrap_err();
    let write = |key: &i32| {
        cluster.execute(0, &format!("INSERT INTO k.t (a) VALUES ({key})"), Quorum).is_ok()
    };
    let written = (0..10).filter(write).count();
    assert!(written > 0);
    cluster.heal();
    cluster.await_all_up();
    cluster.create_keyspace("barrier", 1);
    assert!(is_removed(&cluster, 0));
    undrop(&cluster, named("k.t")).unwrap();
    assert_eq!(count(&cluster, "k.t"), written);
}

#[test]
fn rows_that_were_deleted_and_purged_after_a_truncation_return_only_on_request() {
    let cluster = start(17, 1, 1);
    cluster.ddl("ALTER TABLE k.t WITH gc_grace_seconds = 5");
    insert(&cluster, 0..10, 1);
    remove(&cluster, "TRUNCATE k.t");
    cluster.execute(0, "DELETE FROM k.t WHERE a = 0", All).unwrap();
    cluster.run_for(Duration::from_secs(600));
    flush(&cluster, 0);
    compact(&cluster, 0);
    assert_fails(&cluster, named("k.t"), "--allow-resurrection");
    assert_eq!(count(&cluster, "k.t"), 0);
    undrop(&cluster, UndropOptions { allow_resurrection: true, ..named("k.t") }).unwrap();
    assert_eq!(count(&cluster, "k.t"), 10);
}
