//! Each table has its own window.

use std::time::Duration;

use cql_lite::wire::Consistency::All;
use helenus_admin::{Backup, BackupAction, RemoveNode, RestoreOptions, UndropOptions};
use helenus_platform::disk::FaultyDisk;
use helenus_platform::net::Latency;
use helenus_sim::SimCluster;
use serde_json::{Value, json};

use super::scripted::{assert_fails, insert, keys, moment, run, start_archiving};
use super::{
    URL, at, await_window, last_moment_of, list, now, parse_time, restore_copy, start, windows,
};

fn restore_table(
    cluster: &SimCluster,
    micros: i64,
    table: &str,
    copy: &str,
) -> Result<Value, String> {
    let options =
        RestoreOptions { only: Some(table.into()), rename: Some(copy.into()), ..at(micros) };
    cluster.admin(0, options)
}

fn back_up(cluster: &SimCluster) -> Value {
    cluster.admin(0, Backup { url: URL.into(), action: BackupAction::Create }).unwrap()
}

fn back_up_without_single_replica_table(cluster: &SimCluster) {
    let result = cluster.admin(0, Backup { url: URL.into(), action: BackupAction::Create });
    assert_fails(result, "is incomplete");
    assert_eq!(list(cluster, 0).pop().unwrap()["missing_tables"], json!(["single.t"]));
}

fn has_table(cluster: &SimCluster, keyspace: &str, table: &str) -> bool {
    cluster.node(0).metadata().schema().table(keyspace, table).is_some()
}

/// Creates the table `single.t`, with one replica and 20 rows.
fn add_single_replica_table(cluster: &SimCluster) {
    cluster.create_keyspace("single", 1);
    cluster.ddl("CREATE TABLE single.t (a int PRIMARY KEY)");
    (0..20).for_each(|key| run(cluster, &format!("INSERT INTO single.t (a) VALUES ({key})")));
}

fn wait(cluster: &SimCluster, seconds: u64) {
    cluster.run_for(Duration::from_secs(seconds));
}

#[test]
fn undrop_ends_only_the_window_of_its_table() {
    let (cluster, repository) = start_archiving(3, |config| config.snapshot.auto_snapshot = true);
    cluster.ddl("CREATE TABLE k.u (a int PRIMARY KEY)");
    cluster.execute(0, "INSERT INTO k.u (a) VALUES (7)", All).unwrap();
    let before_drop = moment(&cluster);
    cluster.ddl("DROP TABLE k.u");
    let delay = Duration::from_millis(50);
    cluster.set_latency(0, 2, Latency { min: delay, max: delay, ..Latency::default() });
    let undrop = UndropOptions { name: "k.u".into(), ..UndropOptions::default() };
    let result = cluster.spawn(cluster.admin_request(0, undrop.into()));
    let mut moments = Vec::new();
    while result.get().is_none() {
        insert(&cluster, moments.len() as i64 + 1);
        cluster.run_for(2 * delay);
        moments.push(moment(&cluster));
    }
    result.get().unwrap().as_ref().unwrap();
    assert!(moments.len() >= 5, "{moments:?}");
    let after_undrop = *moments.last().unwrap();
    wait(&cluster, 20);
    let first_backup = list(&cluster, 0).remove(0);
    assert_eq!(first_backup["table_windows"][0]["tables"], json!(["k.t"]), "{first_backup}");
    let after_extra_backup = moment(&cluster);
    await_window(&cluster, 0);
    drop(cluster);

    let target = start(2, 1, &repository, |_| {});
    let backup = first_backup["name"].as_str().map(str::to_owned);
    for (index, moment) in moments.into_iter().enumerate() {
        let copy = format!("copies.t{index}");
        let (only, rename) = (Some("k.t".into()), Some(copy.clone()));
        let options = RestoreOptions { backup: backup.clone(), only, rename, ..at(moment) };
        target.admin(0, options).unwrap();
        assert_eq!(keys(&target, &copy), Vec::from_iter(0..=index as i64 + 1));
    }
    // A restore of both tables uses the intersection of their windows.
    let options = RestoreOptions { backup, ..at(after_undrop) };
    assert_fails(target.admin(0, options), "not for k.u (k.u: a restore, undrop or import");
    for (moment, copy) in [(before_drop, "before"), (after_extra_backup, "after")] {
        restore_copy(&target, moment, copy).unwrap();
        assert_eq!(keys(&target, &format!("{copy}.u")), [7]);
    }
}

#[test]
fn window_of_a_new_table_starts_with_its_creation() {
    let (cluster, _repository) = start_archiving(3, |_| {});
    let restored = moment(&cluster);
    await_window(&cluster, 0);
    restore_table(&cluster, restored, "k.t", "k.copy").unwrap();
    let before_creation = moment(&cluster);
    cluster.ddl("CREATE TABLE k.late (a int PRIMARY KEY)");
    wait(&cluster, 20);
    let backup = list(&cluster, 0).remove(0);
    let windows = backup["table_windows"].as_array().unwrap();
    let late = windows.iter().find(|window| window["tables"] == json!(["k.late"]));
    assert!(
        late.is_some_and(|window| parse_time(&window["from"]) > Some(before_creation)),
        "{backup}"
    );
}

#[test]
fn keyspace_without_its_quorum_ends_only_its_own_windows() {
    for is_transactional in [false, true] {
        let (cluster, repository) = start_archiving(3, |config| {
            config.backup.interval = Duration::from_secs(30);
            config.backup.keep = 1;
        });
        if is_transactional {
            cluster.ddl("CREATE TABLE k.x (a int PRIMARY KEY) WITH transactional_mode = 'full'");
        }
        add_single_replica_table(&cluster);
        cluster.run_until("a backup of the new table", || {
            wait(&cluster, 1);
            list(&cluster, 0).last().unwrap()["tables"] == 2 + usize::from(is_transactional)
        });
        let complete = back_up(&cluster)["name"].clone();
        let before_loss = moment(&cluster);
        await_window(&cluster, 0);
        cluster.destroy(2);
        insert(&cluster, 1);
        let after_loss = moment(&cluster);
        wait(&cluster, 100);
        insert(&cluster, 2);
        let late = moment(&cluster);
        wait(&cluster, 10);
        cluster.run_until("the window of the latest backup", || {
            wait(&cluster, 1);
            list(&cluster, 0).last().unwrap()["table_windows"] != json!([])
        });
        assert!(last_moment_of(&cluster, 0, "k.t") >= late);
        assert!(last_moment_of(&cluster, 0, "single.t") < after_loss);
        // The partial backups displace each other, but not the last one with `single.t`.
        let backups = list(&cluster, 0);
        let partial = backups.last().unwrap();
        assert!(backups.len() == 2 && backups[0]["missing_tables"] == json!([]), "{backups:?}");
        assert_eq!(backups[0]["name"], complete);
        assert_eq!(partial["missing_tables"], json!(["single.t"]));
        drop(cluster);

        let target = start(2, 1, &repository, |_| {});
        restore_copy(&target, after_loss, "early").unwrap();
        assert_eq!(keys(&target, "early.t"), [0, 1]);
        restore_table(&target, before_loss, "single.t", "copy.t").unwrap();
        assert_eq!(keys(&target, "copy.t").len(), 20);
        assert_fails(restore_table(&target, late, "single.t", "copy.u"), "latest restorable time");
        assert_fails(target.admin(0, at(late)), "but not for single.t");

        // A table that the snapshots lack is not one that was created after them.
        let end = parse_time(&partial["table_windows"][0]["until"]).unwrap();
        let backup = partial["name"].as_str().map(str::to_owned);
        let only = Some("single.t".into());
        let options = RestoreOptions { backup, ..at(end) };
        let result = target.admin(0, RestoreOptions { only, ..options.clone() });
        assert_fails(result, "a range of single.t has 0 of 1 required replicas");
        assert_fails(target.admin(0, options), "but not single.t, which backup");
        assert_eq!(keys(&target, "k.t"), [0, 1, 2]);
        assert!(!has_table(&target, "single", "t"));
    }
}

#[test]
fn extra_backup_waits_for_the_quorum_of_its_table() {
    let (cluster, _repository) = start_archiving(3, |_| {});
    add_single_replica_table(&cluster);
    cluster.stop(2);
    wait(&cluster, 20);
    back_up_without_single_replica_table(&cluster);
    wait(&cluster, 60);
    assert_eq!(list(&cluster, 0).len(), 2);
    cluster.start(2);
    wait(&cluster, 60);
    let backups = list(&cluster, 0);
    assert!(backups.len() == 3 && backups[2]["missing_tables"] == json!([]), "{backups:?}");
    // The node has covered its downtime.
    assert_eq!(windows(&cluster, 0).len(), 1);
}

/// Every node that remains took part in the partial backup, but they now own the missing ranges.
#[test]
fn extra_backup_follows_the_removal_of_a_lost_node() {
    let cluster = start(1, 4, &FaultyDisk::new(1), |config| {
        config.backup.url = URL.into();
        // The end of a window would be another reason for a backup.
        config.backup.archive_interval = Duration::ZERO;
    });
    cluster.create_keyspace("k", 3);
    cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY)");
    add_single_replica_table(&cluster);
    wait(&cluster, 10);
    cluster.destroy(3);
    wait(&cluster, 20);
    back_up_without_single_replica_table(&cluster);
    cluster.admin(0, RemoveNode { target: cluster.ip(3).to_string(), force: true }).unwrap();
    wait(&cluster, 180);
    let backups = list(&cluster, 0);
    assert!(backups.len() == 3 && backups[2]["missing_tables"] == json!([]), "{backups:?}");
}

/// The three others intersect every quorum, but the two may hold both copies of a logged batch.
#[test]
fn window_ends_where_the_archive_may_lack_a_logged_batch() {
    let (cluster, _repository) = start_archiving(5, |_| {});
    cluster.destroy(4);
    wait(&cluster, 10);
    let second_loss = now(&cluster);
    cluster.destroy(3);
    wait(&cluster, 10);
    let last = last_moment_of(&cluster, 0, "k.t");
    assert!((second_loss - 5_000_000..second_loss).contains(&last), "{last}, {second_loss}");
}

#[test]
fn partial_restore_passes_the_loss_of_the_batchlog() {
    let (cluster, repository) = start_archiving(5, |_| {});
    let replication = "{'class': 'SimpleStrategy', 'replication_factor': 5}";
    cluster.ddl(&format!("CREATE KEYSPACE wide WITH replication = {replication}"));
    cluster.ddl("CREATE TABLE wide.t (a int PRIMARY KEY)");
    cluster.destroy(3);
    cluster.destroy(4);
    wait(&cluster, 10);
    run(&cluster, "INSERT INTO wide.t (a) VALUES (1)");
    let mut options = RestoreOptions { only: Some("wide".into()), ..at(now(&cluster)) };
    wait(&cluster, 10);
    let error = cluster.admin(0, options.clone()).unwrap_err();
    let is_named = |node| error.contains(&cluster.ip(node).to_string());
    assert_eq!([2, 3, 4].map(is_named), [false, true, true], "{error}");
    drop(cluster);
    let target = start(2, 1, &repository, |_| {});
    let error = target.admin(0, options.clone()).unwrap_err();
    assert!(error.contains("pass --partial"), "{error}");
    options.partial = true;
    target.admin(0, options).unwrap();
    assert_eq!(keys(&target, "wide.t"), [1]);
}

/// A transaction from before the change may have its decision in `other`, and a lock in `k`.
#[test]
fn window_ends_where_the_archive_may_lack_a_decision() {
    let (cluster, _repository) = start_archiving(3, |_| {});
    cluster.create_keyspace("other", 3);
    cluster.ddl("CREATE TABLE other.t (a int PRIMARY KEY) WITH transactional_mode = 'full'");
    let replication = "{'class': 'SimpleStrategy', 'replication_factor': 1}";
    cluster.ddl(&format!("ALTER KEYSPACE other WITH replication = {replication}"));
    wait(&cluster, 30);
    let loss = now(&cluster);
    cluster.destroy(2);
    wait(&cluster, 90);
    let backups = list(&cluster, 0);
    let until = parse_time(&backups[0]["restorable_until"]).unwrap();
    assert!(until < loss && backups[0]["table_windows"] == json!([]), "{backups:?}");
    // An extra backup has completed the transactions of `k`.
    assert!(backups.len() == 2 && last_moment_of(&cluster, 0, "k.t") > loss, "{backups:?}");
}

#[test]
fn archived_writes_count_toward_the_space_of_a_restore() {
    let (cluster, repository) = start_archiving(1, |_| {});
    let options = "compression = {'enabled': false}";
    cluster.ddl(&format!("CREATE TABLE k.large (a int PRIMARY KEY, v text) WITH {options}"));
    for key in 0..40 {
        run(&cluster, &format!("INSERT INTO k.large (a, v) VALUES ({key}, '{key:025000}')"));
    }
    let after = moment(&cluster);
    await_window(&cluster, 0);
    drop(cluster);
    let target = start(2, 1, &repository, |config| {
        config.set("guardrails.data_disk_usage_max_disk_size", "500KiB").unwrap();
    });
    wait(&target, 5);
    assert_fails(restore_copy(&target, after, "copy"), "of disk space, but has");
    assert!(!has_table(&target, "copy", "t"));
    restore_table(&target, after, "k.t", "copy.t").unwrap();
}
