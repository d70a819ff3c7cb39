//! Schema changes, gaps, outages and pruning.

use std::num::NonZeroUsize;
use std::time::Duration;

use cql_lite::wire::Consistency::Quorum;
use helenus_admin::{Backup, BackupAction, RestoreOptions, SetTimeout};
use helenus_node::config::Config;
use helenus_platform::disk::{Disk, FaultyDisk};
use helenus_sim::SimCluster;
use serde_json::Value;

use super::{
    URL, at, await_window, chunks, enable_archive, list, now, parse_time, restore_copy, select,
    start, windows,
};
use crate::node::flush;

/// Starts a cluster with the table `k.t` and an open window.
pub(super) fn start_archiving(
    nodes: usize,
    configure: impl Fn(&mut Config),
) -> (SimCluster, FaultyDisk) {
    let repository = FaultyDisk::new(1);
    let cluster = start(1, nodes, &repository, |config| {
        enable_archive(config);
        configure(config);
    });
    cluster.create_keyspace("k", nodes);
    cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY, v int, filler text)");
    insert(&cluster, 0);
    await_window(&cluster, 0);
    (cluster, repository)
}

#[track_caller]
pub(super) fn run(cluster: &SimCluster, cql: &str) {
    cluster.execute(0, cql, Quorum).unwrap();
}

pub(super) fn insert(cluster: &SimCluster, key: i64) {
    run(cluster, &format!("INSERT INTO k.t (a, v) VALUES ({key}, {key})"));
}

/// Returns a moment after all earlier requests and before all later ones.
pub(super) fn moment(cluster: &SimCluster) -> i64 {
    cluster.run_for(Duration::from_millis(5));
    let moment = now(cluster);
    cluster.run_for(Duration::from_millis(5));
    moment
}

#[track_caller]
pub(super) fn keys(cluster: &SimCluster, table: &str) -> Vec<i64> {
    select(cluster, &format!("SELECT a FROM {table}")).concat()
}

fn replace(cluster: &SimCluster, micros: i64) -> Result<Value, String> {
    cluster.admin(0, RestoreOptions { replace: true, ..at(micros) })
}

#[track_caller]
pub(super) fn assert_fails(result: Result<Value, String>, expected: &str) {
    let error = result.unwrap_err();
    assert!(error.contains(expected), "{error}");
}

#[test]
fn schema_changes_and_truncations_are_replayed_in_order() {
    let (cluster, _) = start_archiving(3, |_| {});
    insert(&cluster, 1);
    let before_truncation = moment(&cluster);
    cluster.ddl("TRUNCATE k.t");
    insert(&cluster, 2);
    cluster.ddl("CREATE TABLE k.u (a int PRIMARY KEY) WITH cdc = true");
    run(&cluster, "INSERT INTO k.u (a) VALUES (7)");
    let before_alter = moment(&cluster);
    cluster.ddl("ALTER TABLE k.t DROP v");
    cluster.ddl("ALTER TABLE k.t ADD v int");
    cluster.ddl("ALTER TABLE k.u ADD w int");
    insert(&cluster, 3);
    let before_drop = moment(&cluster);
    cluster.ddl("DROP KEYSPACE k");

    // The last moment is not archived yet.
    restore_copy(&cluster, before_drop, "third").unwrap();
    assert_eq!(select(&cluster, "SELECT a, v FROM third.t"), [[2, -1], [3, 3]]);
    restore_copy(&cluster, before_truncation, "first").unwrap();
    assert_eq!(keys(&cluster, "first.t"), [0, 1]);
    assert!(cluster.node(0).metadata().schema().table("first", "u").is_none());

    cluster.admin(0, at(before_drop)).unwrap();
    assert_fails(cluster.admin(0, at(before_drop)), "--replace");
    replace(&cluster, before_alter).unwrap();
    assert_eq!(select(&cluster, "SELECT a, v FROM k.t"), [[2, 2]]);
    assert_eq!(select(&cluster, "SELECT * FROM k.u"), [[7]]);
    let summary = replace(&cluster, before_truncation).unwrap();
    assert!(summary["warnings"].to_string().contains("kept table k.u"), "{summary}");
    assert_eq!(keys(&cluster, "k.t"), [0, 1]);
}

#[test]
fn replace_undoes_a_delete_and_an_extra_backup_opens_a_new_window() {
    let (cluster, _) = start_archiving(3, |config| config.backup.keep = 1);
    insert(&cluster, 1);
    let before_delete = moment(&cluster);
    run(&cluster, "DELETE FROM k.t WHERE a IN (0, 1)");
    insert(&cluster, 2);
    let before_restore = moment(&cluster);
    replace(&cluster, before_delete).unwrap();
    assert_eq!(keys(&cluster, "k.t"), [0, 1]);

    // The archive lacks the restored rows.
    let after_restore = moment(&cluster);
    await_window(&cluster, 0);
    assert_eq!(windows(&cluster, 0).len(), 2);
    assert_fails(restore_copy(&cluster, after_restore, "copy"), "the archive has a gap there");
    cluster
        .admin(0, Backup { url: URL.into(), action: BackupAction::Prune { keep: None } })
        .unwrap();
    restore_copy(&cluster, moment(&cluster), "later").unwrap();
    assert_eq!(keys(&cluster, "later.t"), [0, 1]);
    restore_copy(&cluster, before_restore, "earlier").unwrap();
    assert_eq!(keys(&cluster, "earlier.t"), [2]);
}

#[test]
fn moment_outside_the_window_changes_nothing() {
    let (cluster, _) = start_archiving(1, |_| {});
    let (first, _) = windows(&cluster, 0)[0];
    let from = list(&cluster, 0)[0]["restorable_from"].as_str().unwrap().to_owned();
    assert_fails(replace(&cluster, first - 1_000), &format!("earliest restorable time is {from}"));
    assert_fails(replace(&cluster, now(&cluster) + 60_000_000), "the latest restorable time is");
    assert_fails(replace(&cluster, i64::MAX), "the latest restorable time is");
    assert_fails(replace(&cluster, i64::MIN), "the earliest restorable time is");
    assert_eq!(keys(&cluster, "k.t"), [0]);
    replace(&cluster, first).unwrap();
}

/// A restore to an earlier moment would split a batch of node 1 that the snapshots have in part.
#[test]
fn window_opens_after_the_snapshots_by_the_fastest_clock() {
    const LEAD_MICROS: i64 = 4_000_000;
    for is_down in [false, true] {
        let (cluster, _repository) = start_archiving(3, |_| {});
        cluster.machines[1].group.step_wall_clock(LEAD_MICROS);
        cluster.run_for(Duration::from_secs(3));
        let latest_stamp = now(&cluster) + LEAD_MICROS;
        if is_down {
            cluster.stop(1);
        }
        cluster.admin(0, Backup { url: URL.into(), action: BackupAction::Create }).unwrap();
        cluster.run_for(Duration::from_secs(30));
        let backups = list(&cluster, 0);
        let first = parse_time(&backups.last().unwrap()["restorable_from"]).unwrap();
        assert!(first >= latest_stamp, "{is_down}: {first} < {latest_stamp}");
    }
}

#[test]
fn write_after_the_snapshots_is_replayed_although_its_clock_is_slow() {
    let (cluster, _repository) =
        start_archiving(3, |config| config.timeouts.write = Duration::from_millis(300));
    cluster.ddl("ALTER TABLE k.t WITH gc_grace_seconds = 0");
    cluster.machines[1].group.step_wall_clock(-4_000_000);
    cluster.run_for(Duration::from_secs(20));
    cluster.admin(0, Backup { url: URL.into(), action: BackupAction::Create }).unwrap();
    cluster.execute(1, "INSERT INTO k.t (a, v) VALUES (1, 1)", Quorum).unwrap();
    cluster.run_for(Duration::from_secs(5));
    restore_copy(&cluster, moment(&cluster), "copy").unwrap();
    assert_eq!(keys(&cluster, "copy.t"), [0, 1]);
}

/// The window trails the archive by the longest timeout that was in use during the backup.
#[test]
fn restore_waits_for_the_write_timeout_that_its_backup_recorded() {
    let (cluster, _repository) =
        start_archiving(3, |config| config.timeouts.write = Duration::from_secs(2));
    run(&cluster, "INSERT INTO k.t (a, v) VALUES (1, 1) USING TIMEOUT 6s");
    cluster.admin(0, Backup { url: URL.into(), action: BackupAction::Create }).unwrap();
    // Only the latest backup remains, and the long timeout is forgotten.
    let prune = BackupAction::Prune { keep: NonZeroUsize::new(1) };
    cluster.admin(0, Backup { url: URL.into(), action: prune }).unwrap();
    cluster.run_for(Duration::from_secs(120));
    insert(&cluster, 2);
    restore_copy(&cluster, moment(&cluster), "copy").unwrap();
    assert_eq!(keys(&cluster, "copy.t"), [0, 1, 2]);
}

#[test]
fn window_trails_by_a_write_timeout_that_was_raised_after_the_backup() {
    let (cluster, _repository) = start_archiving(3, |_| {});
    for node in cluster.nodes() {
        cluster.admin(node, SetTimeout { timeout: "write".into(), millis: 20_000 }).unwrap();
    }
    cluster.run_for(Duration::from_secs(60));
    let (_, last) = windows(&cluster, 0)[0];
    assert!(last <= now(&cluster) - 20_000_000);
    insert(&cluster, 1);
    restore_copy(&cluster, moment(&cluster), "copy").unwrap();
    assert_eq!(keys(&cluster, "copy.t"), [0, 1]);
}

#[test]
fn missing_or_corrupt_chunk_is_a_gap_unless_other_replicas_cover_it() {
    let (cluster, repository) = start_archiving(3, |_| {});
    let earlier_chunks = chunks(&repository);
    cluster.run_for(Duration::from_secs(3));
    insert(&cluster, 1);
    let after_insert = moment(&cluster);
    await_window(&cluster, 0);
    drop(cluster);
    let mut paths = chunks(&repository);
    paths.retain(|path| !earlier_chunks.contains(path));
    assert_eq!(paths.len(), 3);

    let target = start(2, 1, &repository, |_| {});
    repository.flip_bit(&paths[0], 80).unwrap();
    let verify = Backup { url: URL.into(), action: BackupAction::Verify { name: None } };
    assert_fails(target.admin(0, verify), "1 unreadable chunks");
    let summary = restore_copy(&target, after_insert, "intact").unwrap();
    assert!(summary["warnings"].to_string().contains("is corrupt"), "{summary}");
    assert_eq!(keys(&target, "intact.t"), [0, 1]);
    repository.remove(&paths[1]).unwrap();
    assert_fails(restore_copy(&target, after_insert, "lost"), "the latest restorable time is");
    assert!(target.node(0).metadata().schema().keyspace("lost").is_none());
    repository.remove(&paths[0]).unwrap();
    assert!(windows(&target, 0)[0].1 < after_insert);
}

fn small_log(config: &mut Config) {
    config.commit_log.segment_size = 16 << 10;
    config.backup.archive_backlog = 160 << 10;
}

/// Writes `count` rows of 1 KiB from key 100, and flushes them.
fn fill(cluster: &SimCluster, count: usize) {
    for key in 100..100 + count {
        run(cluster, &format!("INSERT INTO k.t (a, filler) VALUES ({key}, '{key:01024}')"));
    }
    flush(cluster, 0);
}

#[test]
fn flushed_log_survives_an_outage_and_a_crash() {
    let (cluster, repository) = start_archiving(1, small_log);
    repository.set_read_only(true);
    fill(&cluster, 80);
    cluster.ddl("CREATE TABLE k.u (a int PRIMARY KEY)");
    run(&cluster, "INSERT INTO k.u (a) VALUES (7)");
    let during_outage = moment(&cluster);
    for _ in 0..2 {
        cluster.restart(0);
    }
    repository.set_read_only(false);
    await_window(&cluster, 0);
    assert_eq!(windows(&cluster, 0).len(), 1);
    let segments = cluster.disk(0).list("/data/engine/log".as_ref()).unwrap();
    assert!(segments.len() <= 6, "{segments:?}");
    restore_copy(&cluster, during_outage, "copy").unwrap();
    assert_eq!(keys(&cluster, "copy.t").len(), 81);
    assert_eq!(keys(&cluster, "copy.u"), [7]);
}

#[test]
fn long_outage_leaves_a_gap_instead_of_filling_the_disk() {
    let (cluster, repository) = start_archiving(1, small_log);
    cluster.run_for(Duration::from_secs(3));
    repository.set_read_only(true);
    cluster.run_for(Duration::from_secs(3));
    fill(&cluster, 400);
    let during_outage = moment(&cluster);
    let segments = cluster.disk(0).list("/data/engine/log".as_ref()).unwrap();
    assert!(segments.len() <= 14, "{segments:?}");
    repository.set_read_only(false);
    cluster.await_log(0, "archive has a gap");
    await_window(&cluster, 0);
    assert_fails(restore_copy(&cluster, during_outage, "copy"), "The nearest restorable times are");
    restore_copy(&cluster, moment(&cluster), "copy").unwrap();
    assert_eq!(keys(&cluster, "copy.t").len(), 401);
}

#[test]
fn window_opens_soon_after_a_rolling_restart_has_enabled_the_archive() {
    for pause in [2, 15] {
        let mut cluster = start(1, 3, &FaultyDisk::new(1), |_| {});
        cluster.create_keyspace("k", 3);
        cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY, v int)");
        // The first is the one that schedules backups.
        let mut nodes = [0, 1, 2];
        nodes.sort_by_key(|node| cluster.node(*node).metadata().host_id());
        for node in nodes {
            cluster.machines[node].config.backup.url = URL.into();
            cluster.restart(node);
            cluster.await_all_up();
            cluster.run_for(Duration::from_secs(pause));
        }
        cluster.run_for(Duration::from_secs(25));
        insert(&cluster, 1);
        restore_copy(&cluster, moment(&cluster), "copy").unwrap();
        assert_eq!(keys(&cluster, "copy.t"), [1]);
    }
}

#[test]
fn writes_while_the_archive_was_off_are_a_gap() {
    let (mut cluster, _) = start_archiving(1, |_| {});
    cluster.machines[0].config.backup.archive_interval = Duration::ZERO;
    cluster.restart(0);
    insert(&cluster, 1);
    let while_off = moment(&cluster);
    enable_archive(&mut cluster.machines[0].config);
    cluster.restart(0);
    await_window(&cluster, 0);
    assert_fails(restore_copy(&cluster, while_off, "copy"), "restorable time");
    restore_copy(&cluster, moment(&cluster), "copy").unwrap();
    assert_eq!(keys(&cluster, "copy.t"), [0, 1]);
}

#[test]
fn rollback_separates_the_writes_and_schemas_before_and_after_it() {
    let (cluster, _) = start_archiving(1, |_| {});
    let image = cluster.save_disk(0);
    run(&cluster, "DELETE FROM k.t WHERE a = 0");
    insert(&cluster, 1);
    for table in ["u", "v", "w"] {
        cluster.ddl(&format!("CREATE TABLE k.{table} (a int PRIMARY KEY)"));
    }
    let before_rollback = moment(&cluster);
    await_window(&cluster, 0);
    cluster.restore_disk(0, &image);
    cluster.restart(0);
    insert(&cluster, 2);
    let after_rollback = moment(&cluster);
    await_window(&cluster, 0);
    cluster.ddl("CREATE TABLE k.x (b int PRIMARY KEY)");
    assert_fails(restore_copy(&cluster, after_rollback, "copy"), "the archive has a gap there");

    let summary = restore_copy(&cluster, moment(&cluster), "after").unwrap();
    assert_eq!(summary["tables"], serde_json::json!(["after.t", "after.x"]));
    assert_eq!(keys(&cluster, "after.t"), [0, 2]);
    let summary = restore_copy(&cluster, before_rollback, "before").unwrap();
    assert_eq!(summary["tables"].as_array().unwrap().len(), 4);
    assert_eq!(keys(&cluster, "before.t"), [1]);
}

#[test]
fn gap_is_not_filled_from_another_cluster() {
    let (other, repository) = start_archiving(1, |_| {});
    let in_other_window = moment(&other);
    await_window(&other, 0);
    drop(other);
    let mut cluster = start(2, 1, &repository, |_| {});
    cluster.create_keyspace("k", 1);
    cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY, v int, filler text)");
    insert(&cluster, 7);
    cluster.run_for(Duration::from_secs(20));
    enable_archive(&mut cluster.machines[0].config);
    cluster.restart(0);
    await_window(&cluster, 0);
    // The first backup waits until it can have a window.
    assert_eq!(list(&cluster, 0).len(), 2);
    assert_fails(replace(&cluster, in_other_window), "has rows of several clusters");
    assert_eq!(keys(&cluster, "k.t"), [7]);
}

#[test]
fn stopping_node_archives_the_rest_of_its_log() {
    let (cluster, repository) = start_archiving(1, |config| {
        config.backup.archive_interval = Duration::from_secs(30);
    });
    insert(&cluster, 1);
    let after_insert = moment(&cluster);
    cluster.run_for(Duration::from_secs(3));
    cluster.stop(0);
    drop(cluster);
    let target = start(2, 1, &repository, |_| {});
    target.admin(0, at(after_insert)).unwrap();
    assert_eq!(keys(&target, "k.t"), [0, 1]);
}

#[test]
fn pruning_keeps_the_window_unbroken() {
    let (cluster, repository) = start_archiving(3, |config| {
        config.backup.interval = Duration::from_secs(10);
        config.backup.keep = 2;
    });
    let mut moments = Vec::new();
    for key in 1..50 {
        insert(&cluster, key);
        moments.push(moment(&cluster));
        cluster.run_for(Duration::from_secs(1));
    }
    let [(first, _)] = windows(&cluster, 0)[..] else { panic!("the window is broken") };
    let index = moments.partition_point(|moment| *moment < first);
    assert!((20..45).contains(&index), "{index}");
    assert!(chunks(&repository).len() < 3 * 40);
    drop(cluster);
    let target = start(2, 1, &repository, |_| {});
    restore_copy(&target, moments[index], "copy").unwrap();
    assert_eq!(keys(&target, "copy.t").len(), index + 2);
}

#[test]
fn window_reopens_while_a_prune_watches_a_lease_from_the_future() {
    let interval = Duration::from_secs(20);
    let (cluster, repository) = start_archiving(1, |config| config.backup.interval = interval);
    let expiry = now(&cluster) + 86_400_000_000;
    let lease = format!(r#"{{"holder": "backup", "expires_at_micros": {expiry}}}"#);
    let path = format!("{URL}/leases/0000000000000001.json");
    repository.replace_file(path.as_ref(), lease.as_bytes()).unwrap();
    cluster.run_for(interval + Duration::from_secs(5));
    replace(&cluster, moment(&cluster)).unwrap();
    await_window(&cluster, 0);
    assert!(repository.exists(path.as_ref()).unwrap(), "the window opened only after the prune");
}

#[test]
fn descriptor_shortage_leaves_no_gap() {
    let (cluster, _repository) = start_archiving(1, |_| {});
    cluster.disk(0).set_descriptors_exhausted(true);
    insert(&cluster, 1);
    let during = moment(&cluster);
    insert(&cluster, 2);
    cluster.run_for(Duration::from_secs(5));
    cluster.disk(0).set_descriptors_exhausted(false);
    await_window(&cluster, 0);
    restore_copy(&cluster, during, "copy").unwrap();
    assert_eq!(keys(&cluster, "copy.t"), [0, 1]);
}

/// A file that cannot be opened for the moment is not a corrupt one, which a backup would omit.
#[test]
fn backup_during_a_descriptor_shortage_omits_nothing() {
    let (cluster, _repository) = start_archiving(1, |_| {});
    flush(&cluster, 0);
    let mut failures = 0;
    for opens in 0..40 {
        cluster.disk(0).exhaust_descriptors_after(opens);
        let result = cluster.admin(0, Backup { url: URL.into(), action: BackupAction::Create });
        cluster.disk(0).set_descriptors_exhausted(false);
        match result {
            Ok(backup) => assert_eq!(backup["corrupt_files"], Value::Array(Vec::new()), "{opens}"),
            Err(error) => {
                assert!(!error.contains("corrupt"), "{opens}: {error}");
                failures += 1;
            }
        }
        assert!(cluster.node(0).engine().integrity().corrupt_sstables().is_empty(), "{opens}");
    }
    assert!((1..40).contains(&failures), "{failures}");
}

#[test]
fn restore_after_a_corrected_jump_of_all_clocks_has_the_latest_writes() {
    let (cluster, _) = start_archiving(3, |config| {
        config.backup.archive_interval = Duration::from_secs(5);
    });
    for hours in [48, -48] {
        for machine in &cluster.machines {
            machine.group.step_wall_clock(hours * 3_600_000_000);
        }
        cluster.run_for(Duration::from_secs(40));
    }
    insert(&cluster, 1);
    restore_copy(&cluster, moment(&cluster), "copy").unwrap();
    assert_eq!(keys(&cluster, "copy.t"), [0, 1]);
}

#[test]
fn window_does_not_claim_a_write_whose_ballot_is_in_the_future() {
    let (cluster, _) = start_archiving(3, |config| {
        config.backup.archive_interval = Duration::from_secs(5);
    });
    let step_all = |hours: i64| {
        for machine in &cluster.machines {
            machine.group.step_wall_clock(hours * 3_600_000_000);
        }
        cluster.run_for(Duration::from_secs(40));
    };
    step_all(48);
    run(&cluster, "INSERT INTO k.t (a, v) VALUES (1, 1) IF NOT EXISTS");
    step_all(-48);
    let before_delete = moment(&cluster);
    cluster.run_for(Duration::from_secs(20));
    run(&cluster, "DELETE FROM k.t WHERE a = 1 IF EXISTS");
    let after_delete = moment(&cluster);
    cluster.run_for(Duration::from_secs(90));
    let later = moment(&cluster);
    await_window(&cluster, 0);
    assert_fails(restore_copy(&cluster, after_delete, "wrong"), "the archive has a gap there");
    restore_copy(&cluster, before_delete, "earlier").unwrap();
    assert_eq!(keys(&cluster, "earlier.t"), [0, 1]);
    restore_copy(&cluster, later, "later").unwrap();
    assert_eq!(keys(&cluster, "later.t"), [0]);
}

/// Runs `action` while the archivers are stuck in an upload, and lets them continue after `delay`.
fn stall_archive<T>(
    cluster: &SimCluster,
    repository: &FaultyDisk,
    delay: Duration,
    action: impl FnOnce() -> T,
) -> T {
    repository.set_descriptors_exhausted(true);
    cluster.run_for(Duration::from_secs(3));
    let result = action();
    cluster.run_for(delay);
    repository.set_descriptors_exhausted(false);
    cluster.run_for(Duration::from_secs(10));
    result
}

/// Runs `cql` while all clocks are 55 seconds ahead, and returns a moment after their correction.
fn run_during_jump(cluster: &SimCluster, cql: &str) -> i64 {
    let step_all = |seconds: i64| {
        for machine in &cluster.machines {
            machine.group.step_wall_clock(seconds * 1_000_000);
        }
        cluster.run_for(Duration::from_secs(6));
    };
    step_all(55);
    run(cluster, cql);
    step_all(-55);
    moment(cluster)
}

#[test]
fn window_does_not_claim_a_jump_that_ended_between_two_rounds() {
    for crashes in [false, true] {
        let (cluster, repository) = start_archiving(3, |_| {});
        let after_insert = stall_archive(&cluster, &repository, Duration::ZERO, || {
            let after_insert = run_during_jump(&cluster, "INSERT INTO k.t (a, v) VALUES (1, 1)");
            cluster.run_for(Duration::from_secs(90));
            if crashes {
                (0..3).for_each(|node| cluster.restart(node));
            }
            after_insert
        });
        await_window(&cluster, 0);
        assert_fails(restore_copy(&cluster, after_insert, "wrong"), "the archive has a gap there");
    }
}

/// The clocks have passed the ballot by the time that the nodes can archive its write.
#[test]
fn window_does_not_claim_a_write_whose_ballot_was_in_the_future() {
    let (cluster, repository) = start_archiving(3, |_| {});
    stall_archive(&cluster, &repository, Duration::ZERO, || {
        run_during_jump(&cluster, "INSERT INTO k.t (a, v) VALUES (1, 1) IF NOT EXISTS")
    });
    cluster.run_for(Duration::from_secs(8));
    cluster.admin(0, Backup { url: URL.into(), action: BackupAction::Create }).unwrap();
    await_window(&cluster, 0);
    let before_delete = moment(&cluster);
    cluster.run_for(Duration::from_secs(3));
    let after_delete = stall_archive(&cluster, &repository, Duration::from_secs(90), || {
        run(&cluster, "DELETE FROM k.t WHERE a = 1 IF EXISTS");
        moment(&cluster)
    });
    await_window(&cluster, 0);
    assert_fails(restore_copy(&cluster, after_delete, "wrong"), "the archive has a gap there");
    restore_copy(&cluster, before_delete, "earlier").unwrap();
    assert_eq!(keys(&cluster, "earlier.t"), [0, 1]);
}
