//! Anti-entropy repair: comparison, recording, scheduling and stale data directories.

mod busy;
mod incremental;
mod progress;

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_admin::{DisableHandoff, NodeStatus, RemoveNode, Repair, RepairSummary, Status};
use helenus_cluster::change::Change;
use helenus_cluster::error::MetadataError;
use helenus_jobs::task::TaskState;
use helenus_node::config::{Config, DurabilityMode};
use helenus_platform::disk::Disk;
use helenus_platform::murmur3;
use helenus_platform::net::Latency;
use helenus_sim::SimCluster;
use helenus_storage::WriteOutcome;
use helenus_storage::model::position::ROW;
use helenus_storage::model::{
    Cell, Deletion, Liveness, MutationBuilder, PartitionKeyRef, RowBuilder, Token,
};

use super::{compact, flush};

const TABLE: &str = "CREATE TABLE k.t (p int, c int, s int STATIC, v text, PRIMARY KEY (p, c))";

fn start(seed: u64, nodes: usize, table: &str, configure: impl Fn(&mut Config)) -> SimCluster {
    let cluster = SimCluster::new(seed, nodes).configure(|_, config| configure(config)).start_all();
    cluster.create_keyspace("k", 3);
    cluster.ddl(table);
    cluster.run_for(Duration::from_secs(10));
    cluster
}

/// Starts three nodes without the scheduler.
fn manual(seed: u64, table: &str) -> SimCluster {
    start(seed, 3, table, |config| config.repair.enabled = false)
}

fn run(cluster: &SimCluster, node: usize, cql: &str) {
    cluster.execute(node, cql, Consistency::Quorum).unwrap();
}

fn insert(cluster: &SimCluster, node: usize, partitions: Range<u32>) {
    for p in partitions {
        run(cluster, node, &format!("INSERT INTO k.t (p, c, v) VALUES ({p}, 0, 'value')"));
    }
}

/// Runs `write` on the next node while `absent` is down, without storing hints.
fn without(cluster: &SimCluster, absent: usize, write: impl FnOnce(usize)) {
    let coordinator = (absent + 1) % 3;
    cluster.admin(coordinator, DisableHandoff).unwrap();
    cluster.stop(absent);
    write(coordinator);
    cluster.run_for(Duration::from_secs(2));
    cluster.start(absent);
    cluster.await_all_up();
}

fn repair_with(
    cluster: &SimCluster,
    node: usize,
    options: Repair,
) -> Result<RepairSummary, String> {
    let node = cluster.node(node);
    let outcome = cluster.block_on(async move { helenus_admin::execute(&node, options).await });
    outcome.map_err(|error| error.to_string())
}

fn repair(cluster: &SimCluster, node: usize) -> RepairSummary {
    repair_with(cluster, node, Repair::default()).unwrap()
}

fn local_counts(cluster: &SimCluster, cql: &str) -> [usize; 3] {
    [0, 1, 2].map(|node| cluster.count_rows(node, cql, Consistency::One))
}

fn row_counts(cluster: &SimCluster) -> [usize; 3] {
    local_counts(cluster, "SELECT c FROM k.t")
}

/// Returns the oldest repair time of the whole table.
fn repaired_at(cluster: &SimCluster) -> Option<i64> {
    let state = cluster.node(0).metadata().state();
    let table = state.schema.table("k", "t").unwrap().id;
    state.repairs.repaired_at(table, Token(i64::MIN), Token(i64::MAX))
}

fn assert_in_sync(cluster: &SimCluster, node: usize) {
    let summary = repair_with(cluster, node, Repair { full: true, ..Repair::default() }).unwrap();
    assert_eq!((summary.spans_differing, summary.bytes_transferred), (0, 0), "{summary:?}");
}

/// Writes rows directly into one replica of `k.t (a int PRIMARY KEY, v blob)`.
fn write_locally(cluster: &SimCluster, node: usize, keys: impl Iterator<Item = u32>, value: &[u8]) {
    write_locally_at(cluster, node, keys, value, value.len() as i64);
}

fn write_locally_at(
    cluster: &SimCluster,
    node: usize,
    keys: impl Iterator<Item = u32>,
    value: &[u8],
    timestamp: i64,
) {
    let (schema, engine) =
        (cluster.node(node).metadata().schema(), cluster.node(node).engine().clone());
    let (keyspace, table) = (schema.keyspace("k").unwrap().id, schema.table("k", "t").unwrap());
    let mut row = RowBuilder::new();
    row.liveness(Liveness::new(timestamp));
    row.cell(Cell::live(table.column("v").unwrap().id, timestamp, value));
    let row = row.finish().unwrap();
    for (count, key) in keys.map(u32::to_be_bytes).enumerate() {
        let key = PartitionKeyRef { token: Token(murmur3::token(&key)), key: &key };
        let mut mutation = MutationBuilder::new(keyspace, key);
        mutation.table(table.id).row(&[ROW], &row);
        let mutation = mutation.finish().unwrap();
        while !matches!(engine.write(&[&mutation]).unwrap(), WriteOutcome::Done { .. }) {
            cluster.run_for(Duration::from_millis(10));
        }
        if count % 1000 == 999 {
            cluster.run_for(Duration::from_millis(10));
        }
    }
}

/// One row in 10,000 differs. `HELENUS_REPAIR_ROWS` sets the number of rows.
#[test]
fn sparse_differences_transfer_under_one_percent() {
    let rows = std::env::var("HELENUS_REPAIR_ROWS").map_or(30_000, |rows| rows.parse().unwrap());
    let cluster = manual(1, "CREATE TABLE k.t (a int PRIMARY KEY, v blob)");
    for node in 0..3 {
        write_locally(&cluster, node, 0..rows, &[7; 100]);
        write_locally(&cluster, node, (node as u32 * 10_000..rows).step_by(30_000), &[8; 101]);
    }
    flush(&cluster, 1);
    let summary = repair(&cluster, 0);
    println!("{summary:?}");
    assert!(summary.bytes_compared > u64::from(rows) * 100, "{summary:?}");
    let total = summary.bytes_transferred + summary.digest_bytes;
    assert!(summary.bytes_transferred > 0 && total < u64::from(rows), "{summary:?}");
    assert_eq!(local_counts(&cluster, "SELECT a FROM k.t WHERE a = 0"), [1; 3]);
    assert_in_sync(&cluster, 1);
}

/// The data exceeds what a replica hashes per request.
#[test]
fn empty_replicas_receive_everything_from_either_side() {
    for (seed, coordinator) in [(2, 0), (3, 1)] {
        let cluster = start(seed, 3, "CREATE TABLE k.t (a int PRIMARY KEY, v blob)", |config| {
            config.repair.enabled = false;
            config.commit_log.segment_size = 4 << 20;
        });
        write_locally(&cluster, 1, 0..220, &vec![1; 256 << 10]);
        write_locally(&cluster, 2, 1000..1010, &[2]);
        repair(&cluster, coordinator);
        assert_eq!(local_counts(&cluster, "SELECT a FROM k.t"), [230; 3]);
        assert_in_sync(&cluster, 2);
    }
}

#[test]
fn differences_inside_a_wide_partition_transfer_little() {
    let cluster = manual(4, TABLE);
    for batch in 0..100 {
        let insert = |c| format!("INSERT INTO k.t (p, c, v) VALUES (1, {c}, '{c:0300}');");
        let inserts: String = (batch * 80..(batch + 1) * 80).map(insert).collect();
        let cql = format!("BEGIN UNLOGGED BATCH {inserts} APPLY BATCH");
        cluster.execute(0, &cql, Consistency::All).unwrap();
    }
    without(&cluster, 2, |node| {
        run(&cluster, node, "UPDATE k.t SET s = 5 WHERE p = 1");
        run(&cluster, node, "DELETE FROM k.t WHERE p = 1 AND c = 1234");
        run(&cluster, node, "DELETE FROM k.t WHERE p = 1 AND c >= 5000 AND c < 5005");
    });
    assert_eq!(row_counts(&cluster), [7994, 7994, 8000]);
    let summary = repair(&cluster, 0);
    assert_eq!(row_counts(&cluster), [7994; 3]);
    let statics = "SELECT c FROM k.t WHERE p = 1 AND c = 0 AND s = 5 ALLOW FILTERING";
    assert_eq!(local_counts(&cluster, statics), [1; 3]);
    let total = summary.bytes_transferred + summary.digest_bytes;
    assert!(total < summary.bytes_compared / 100, "{summary:?}");
    assert_in_sync(&cluster, 2);
}

#[test]
fn every_kind_of_tombstone_reaches_every_replica() {
    let cluster = manual(5, TABLE);
    for (p, c) in (0..6).flat_map(|p| (0..10).map(move |c| (p, c))) {
        run(&cluster, 0, &format!("INSERT INTO k.t (p, c, v) VALUES ({p}, {c}, 'value')"));
    }
    without(&cluster, 0, |node| run(&cluster, node, "DELETE FROM k.t WHERE p = 0"));
    without(&cluster, 1, |node| run(&cluster, node, "DELETE FROM k.t WHERE p = 1 AND c > 2"));
    without(&cluster, 2, |node| {
        run(&cluster, node, "DELETE FROM k.t WHERE p = 1 AND c < 5 AND c > 0");
        run(&cluster, node, "DELETE v FROM k.t WHERE p = 2 AND c = 2");
        // Expires before the repair, but still shadows the older value.
        run(&cluster, node, "INSERT INTO k.t (p, c, v) VALUES (3, 3, 'new') USING TTL 1");
    });
    compact(&cluster, 0);
    repair(&cluster, 1);
    let values = "SELECT c FROM k.t WHERE v = 'value' ALLOW FILTERING";
    assert_eq!(local_counts(&cluster, values), [39; 3]);
    assert_in_sync(&cluster, 0);
}

#[test]
fn counters_converge_without_double_counting() {
    let cluster = manual(6, "CREATE TABLE k.t (a int PRIMARY KEY, n counter)");
    for absent in 0..3 {
        without(&cluster, absent, |node| {
            run(&cluster, node, "UPDATE k.t SET n = n + 5 WHERE a = 1");
        });
    }
    let total = "SELECT a FROM k.t WHERE n = 15 ALLOW FILTERING";
    assert_eq!(local_counts(&cluster, total), [0; 3]);
    repair(&cluster, 0);
    assert_eq!(local_counts(&cluster, total), [1; 3]);
    assert_in_sync(&cluster, 2);
}

#[test]
fn purged_tombstones_are_not_a_difference() {
    let cluster = manual(7, &format!("{TABLE} WITH gc_grace_seconds = 2"));
    insert(&cluster, 0, 0..20);
    without(&cluster, 2, |node| run(&cluster, node, "DELETE FROM k.t WHERE p IN (1, 2, 3)"));
    cluster.run_for(Duration::from_secs(10));
    repair(&cluster, 2);
    assert_eq!(row_counts(&cluster), [17; 3]);
    compact(&cluster, 0);
    let node = cluster.node(0);
    let table = node.metadata().schema().table("k", "t").unwrap().id;
    assert_eq!(node.engine().statistics().table_stats(table).unwrap().tombstones, 0);
    assert_in_sync(&cluster, 1);
}

/// The tombstone predates the last repair, so digests omit it, but only one replica has it.
#[test]
fn late_tombstone_below_the_purge_horizon_reaches_every_replica() {
    let table = "CREATE TABLE k.t (a int PRIMARY KEY, v blob) WITH gc_grace_seconds = 2";
    for (seed, holder) in [(22, 0), (23, 1), (24, 2)] {
        let cluster = manual(seed, table);
        write_locally(&cluster, 0, 0..1, &[7]);
        repair(&cluster, 0);
        cluster.run_for(Duration::from_secs(10));
        let schema = cluster.node(holder).metadata().schema();
        let key = 0_u32.to_be_bytes();
        let key = PartitionKeyRef { token: Token(murmur3::token(&key)), key: &key };
        let mut mutation = MutationBuilder::new(schema.keyspace("k").unwrap().id, key);
        let deletion = Deletion::new(100, repaired_at(&cluster).unwrap() - 1);
        mutation.table(schema.table("k", "t").unwrap().id).partition_deletion(deletion);
        let mutation = mutation.finish().unwrap();
        let engine = cluster.node(holder).engine().clone();
        while !matches!(engine.write(&[&mutation]).unwrap(), WriteOutcome::Done { .. }) {
            cluster.run_for(Duration::from_millis(10));
        }
        cluster.run_for(Duration::from_secs(1));
        repair(&cluster, 0);
        assert_eq!(local_counts(&cluster, "SELECT a FROM k.t"), [0; 3], "holder {holder}");
    }
}

#[test]
fn preview_changes_nothing_and_status_shows_the_age() {
    let cluster = manual(8, TABLE);
    without(&cluster, 2, |node| insert(&cluster, node, 0..10));
    let preview = Repair { preview: true, ..Repair::default() };
    let summary = repair_with(&cluster, 0, preview).unwrap();
    assert!(summary.bytes_differing > 0 && summary.bytes_transferred == 0, "{summary:?}");
    assert_eq!((row_counts(&cluster), repaired_at(&cluster)), ([10, 10, 0], None));
    let age = || {
        let status = cluster.admin(0, Status { keyspace: None }).unwrap();
        serde_json::from_value::<Vec<NodeStatus>>(status).unwrap()[0].unrepaired.clone().unwrap()
    };
    assert!(age().ranges_never_repaired > 0);
    repair(&cluster, 0);
    cluster.run_for(Duration::from_secs(30));
    assert!(age().ranges_never_repaired == 0 && (30..33).contains(&age().seconds), "{:?}", age());
}

#[test]
fn primary_and_token_ranges_limit_the_repair() {
    let cluster = start(9, 4, TABLE, |config| config.repair.enabled = false);
    let upper_half = Repair { tokens: Some((0, i64::MAX)), ..Repair::default() };
    for node in 0..4 {
        repair_with(&cluster, node, upper_half.clone()).unwrap();
    }
    let state = cluster.node(0).metadata().state();
    let table = state.schema.table("k", "t").unwrap().id;
    assert!(state.repairs.repaired_at(table, Token(1), Token(i64::MAX)).is_some());
    let primary = Repair { primary_only: true, ..Repair::default() };
    for node in 0..4 {
        assert_eq!(repaired_at(&cluster), None);
        let epoch = cluster.node(node).metadata().epoch();
        repair_with(&cluster, node, primary.clone()).unwrap();
        assert_eq!(cluster.node(node).metadata().epoch(), epoch + 1);
    }
    assert!(repaired_at(&cluster).is_some());
}

#[test]
fn repair_without_a_replica_synchronizes_the_others_but_records_nothing() {
    let cluster = manual(10, TABLE);
    without(&cluster, 1, |node| insert(&cluster, node, 0..10));
    let hosts = vec![cluster.ip(0).to_string(), cluster.ip(2).to_string()];
    let summary = repair_with(&cluster, 0, Repair { hosts, ..Repair::default() });
    assert_eq!((summary.unwrap().ranges_recorded, row_counts(&cluster)), (0, [10, 0, 10]));
    cluster.stop(2);
    cluster.run_for(Duration::from_secs(2));
    let error = repair_with(&cluster, 0, Repair::default()).unwrap_err();
    assert!(error.contains(&format!("{}:7000 is down", cluster.ip(2))), "{error}");
    let summary = repair_with(&cluster, 0, Repair { force: true, ..Default::default() });
    assert!(summary.unwrap().warnings[0].contains("did not take part"));
    assert_eq!(cluster.count_rows(1, "SELECT c FROM k.t", Consistency::One), 10);
    assert_eq!(repaired_at(&cluster), None);
}

/// Starts a repair on node 0 that takes several seconds, interrupts it, and returns its result.
fn interrupt_repair(
    cluster: &SimCluster,
    interrupt: impl FnOnce(),
) -> Result<RepairSummary, String> {
    let delay = Duration::from_millis(300);
    cluster.set_latency(
        0,
        2,
        Latency { min: delay, max: delay, spike_probability: 0.0, spike_max: delay },
    );
    let node = cluster.node(0);
    let result = cluster.spawn(async move {
        helenus_admin::execute(&node, Repair::default()).await.map_err(|error| error.to_string())
    });
    cluster.run_for(Duration::from_secs(2));
    assert!(result.get().is_none());
    interrupt();
    cluster.run_until("the repair ends", || result.get().is_some());
    result.get().unwrap().clone()
}

#[test]
fn cancelled_repair_records_nothing() {
    let cluster = manual(11, TABLE);
    without(&cluster, 2, |node| insert(&cluster, node, 0..10));
    let tasks = cluster.node(0).task_registry().clone();
    let result = interrupt_repair(&cluster, || drop(tasks.cancel(tasks.list()[0].id)));
    assert_eq!(result, Err("repair was cancelled".to_owned()));
    assert_eq!((tasks.list()[0].state, repaired_at(&cluster)), (TaskState::Cancelled, None));
}

#[test]
fn truncation_during_a_repair_prevents_recording() {
    let cluster = manual(12, TABLE);
    without(&cluster, 2, |node| insert(&cluster, node, 0..10));
    drop(interrupt_repair(&cluster, || run(&cluster, 1, "TRUNCATE k.t")));
    assert_eq!((row_counts(&cluster), repaired_at(&cluster)), ([0; 3], None));
}

#[test]
fn history_reset_during_a_repair_prevents_recording() {
    let cluster = manual(20, TABLE);
    without(&cluster, 2, |node| insert(&cluster, node, 0..10));
    let node = cluster.node(1);
    let table = node.metadata().schema().table("k", "t").unwrap().id;
    let reset = async move {
        let changes = vec![Change::ResetRepairHistory { table }];
        node.metadata().change(|_| Ok::<_, MetadataError>(changes.clone())).await.unwrap();
    };
    let summary = interrupt_repair(&cluster, || drop(cluster.spawn(reset))).unwrap();
    assert_eq!((summary.ranges_recorded, repaired_at(&cluster)), (0, None));
}

fn periodic_commit_log(config: &mut Config) {
    config.commit_log.sync = DurabilityMode::Periodic;
    config.commit_log.sync_period = Duration::from_secs(600);
}

#[test]
fn repaired_data_survives_power_loss_in_periodic_mode() {
    let cluster = start(13, 3, TABLE, |config| {
        periodic_commit_log(config);
        config.repair.enabled = false;
    });
    without(&cluster, 2, |node| insert(&cluster, node, 0..10));
    // These writes reach the replicas after they have prepared.
    interrupt_repair(&cluster, || insert(&cluster, 1, 10..20)).unwrap();
    assert!(repaired_at(&cluster).is_some());
    cluster.nodes().for_each(|node| cluster.crash(node));
    cluster.nodes().for_each(|node| cluster.start(node));
    cluster.await_all_up();
    assert_eq!(row_counts(&cluster), [20; 3]);
}

#[test]
fn replica_restart_during_a_repair_prevents_recording() {
    let cluster = manual(14, TABLE);
    without(&cluster, 2, |node| insert(&cluster, node, 0..10));
    let result = interrupt_repair(&cluster, || cluster.restart(1));
    assert!(result.is_err() && repaired_at(&cluster).is_none(), "{result:?}");
}

#[test]
fn scheduler_repairs_after_lost_hints_even_if_their_holder_restarts() {
    let cluster = start(15, 3, TABLE, |_| {});
    without(&cluster, 2, |node| {
        insert(&cluster, node, 0..50);
        cluster.stop(node);
        cluster.start(node);
    });
    cluster.run_until("the replica is repaired", || row_counts(&cluster) == [50; 3]);
    cluster.run_for(Duration::from_secs(30));
    let epoch = cluster.node(0).metadata().epoch();
    cluster.run_for(Duration::from_secs(300));
    assert!(repaired_at(&cluster).is_some());
    assert_eq!(cluster.node(0).metadata().epoch(), epoch, "an idle cluster commits nothing");
}

#[test]
fn scheduler_repairs_after_power_loss_in_periodic_mode() {
    let cluster = start(16, 3, TABLE, periodic_commit_log);
    insert(&cluster, 0, 0..20);
    cluster.run_for(Duration::from_secs(1));
    cluster.restart(2);
    assert_eq!(row_counts(&cluster), [20, 20, 0]);
    cluster.run_until("the replica is repaired", || row_counts(&cluster) == [20; 3]);
}

#[test]
fn scheduler_repairs_after_a_crash_loses_unflushed_hints() {
    let cluster = start(25, 3, TABLE, |_| {});
    cluster.stop(2);
    insert(&cluster, 0, 0..1);
    cluster.restart(0);
    assert!(cluster.node(0).managed().hints().unwrap().backlog().is_empty());
    cluster.start(2);
    cluster.await_all_up();
    cluster.run_until("the replica is repaired", || row_counts(&cluster) == [1; 3]);
}

#[test]
fn scheduler_repairs_a_corrupt_commit_log_group_that_looks_torn() {
    let cluster = start(26, 3, TABLE, |_| {});
    let insert = "INSERT INTO k.t (p, c, v) VALUES (1, 1, 'last group')";
    cluster.execute(0, insert, Consistency::All).unwrap();
    // A running peer would remember the node's durable position, and report a rollback.
    cluster.nodes().for_each(|node| cluster.crash(node));
    let dir = Path::new("/data/engine/log");
    for entry in cluster.disk(2).list(dir).unwrap() {
        let file = cluster.disk(2).open_write(&dir.join(entry.name)).unwrap();
        let mut bytes = vec![0; entry.len as usize];
        file.read_exact_at(0, &mut bytes).unwrap();
        if let Some(offset) = bytes.windows(10).position(|window| window == b"last group") {
            file.write_all_at(offset as u64, &[0; 10]).unwrap();
        }
    }
    cluster.nodes().for_each(|node| cluster.start(node));
    cluster.await_all_up();
    assert_eq!(row_counts(&cluster), [1, 1, 0]);
    cluster.run_until("the replica is repaired", || row_counts(&cluster) == [1; 3]);
}

#[test]
fn scheduler_repairs_after_the_holder_of_hints_is_removed() {
    let cluster = start(21, 5, TABLE, |_| {});
    cluster.stop(2);
    insert(&cluster, 4, 0..50);
    cluster.destroy(4);
    cluster.start(2);
    cluster.await_serving([2]);
    cluster.run_for(Duration::from_secs(30));
    assert_eq!(repaired_at(&cluster), None);
    cluster.admin(0, RemoveNode { target: cluster.ip(4).to_string(), force: false }).unwrap();
    cluster.run_until("all ranges are repaired", || repaired_at(&cluster).is_some());
    assert_in_sync(&cluster, 2);
}

#[test]
fn scheduler_stays_within_the_grace_period_and_spares_new_tables() {
    let cluster = start(17, 4, &format!("{TABLE} WITH gc_grace_seconds = 60"), |_| {});
    assert_eq!(repaired_at(&cluster), None);
    cluster.run_for(Duration::from_secs(20));
    for _ in 0..20 {
        cluster.run_for(Duration::from_secs(7));
        let now = cluster.node(0).platform().clock.wall_micros() / 1_000_000;
        assert!(now - repaired_at(&cluster).unwrap() < 30);
    }
    cluster.stop(3);
    cluster.await_log(0, "a down replica blocks repair");
}

/// The leader must resend the metadata log entries that the node had already acknowledged.
#[test]
fn directory_restored_since_the_last_repair_catches_up() {
    let cluster = manual(19, TABLE);
    repair(&cluster, 0);
    let leader = cluster.node(0).metadata().raft_status().leader;
    let follower = if leader == Some(cluster.node(2).identity().host_id) { 1 } else { 2 };
    let image = cluster.save_disk(follower);
    cluster.ddl("CREATE TABLE k.later (a int PRIMARY KEY)");
    cluster.restore_disk(follower, &image);
    cluster.start(follower);
    cluster.await_all_up();
    assert!(cluster.node(follower).metadata().schema().table("k", "later").is_some());
}

#[test]
fn stale_directory_is_rejected_before_it_serves() {
    let mut cluster = manual(18, TABLE);
    insert(&cluster, 0, 0..10);
    let image = cluster.save_disk(2);
    repair(&cluster, 0);
    cluster.restore_disk(2, &image);
    cluster.start(2);
    let reason = cluster.await_failure(2);
    assert!(reason.contains("predates its last recorded repair"), "{reason}");

    // Alone, the node cannot know. The first peer that starts tells it, without a Raft majority.
    cluster.restore_disk(2, &image);
    cluster.stop(0);
    cluster.stop(1);
    cluster.restart(2);
    cluster.start(0);
    assert!(cluster.await_failure(2).contains("replaces its former self"));

    cluster.machines[2].config.repair.allow_stale_directory = true;
    cluster.start(1);
    cluster.start(2);
    cluster.await_all_up();
    assert_eq!(row_counts(&cluster), [10; 3]);
    assert!(repair(&cluster, 2).ranges_recorded > 0);
}
