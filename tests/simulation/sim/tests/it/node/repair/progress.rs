//! Repair keeps what it has finished when a node restarts, stays down or changes the ring.

use helenus_admin::Decommission;
use helenus_cluster::placement::{PlacedRange, Placement};
use helenus_cluster::repair_history::unmoved_ranges;
use helenus_jobs::task::TaskStatus;
use helenus_storage::model::{TableId, TokenRanges};

use super::*;
use crate::node::tombstones::tombstones_after_compaction;

const KEY_VALUE: &str =
    "CREATE TABLE k.t (a int PRIMARY KEY, v blob) WITH compression = {'enabled': false}";
const ROWS: u32 = 2000;
/// Divides the table into about 60 parts.
const PART_SIZE: u64 = 32 << 10;
/// The node whose reads are measured. It never restarts.
const OBSERVER: usize = 1;
const DEAD: usize = 3;

/// Starts three nodes with few, large ranges that were never repaired.
fn large_ranges(is_scheduled: bool) -> SimCluster {
    let cluster = start(1, 3, KEY_VALUE, |config| {
        config.cluster.tokens.num_tokens = 1;
        config.repair.enabled = is_scheduled;
        config.repair.interval = Duration::from_secs(60);
        config.repair_part_size = PART_SIZE;
    });
    for node in 0..3 {
        write_locally(&cluster, node, 0..ROWS, &[7; 1000]);
        flush(&cluster, node);
    }
    let delay = Duration::from_millis(10);
    let latency = Latency { min: delay, max: delay, spike_probability: 0.0, spike_max: delay };
    for (first, second) in [(0, 1), (0, 2), (1, 2)] {
        cluster.set_latency(first, second, latency);
    }
    cluster
}

fn table_id(cluster: &SimCluster) -> TableId {
    cluster.node(0).metadata().schema().table("k", "t").unwrap().id
}

fn bytes_read(cluster: &SimCluster) -> u64 {
    let node = cluster.node(OBSERVER);
    node.metrics_registry().counter_total("helenus_repair_scanned_bytes_total").unwrap()
}

fn await_reads(cluster: &SimCluster, bytes: u64) {
    let target = bytes_read(cluster) + bytes;
    cluster.run_until("the repair has made progress", || bytes_read(cluster) >= target);
}

fn await_scheduled_repair(cluster: &SimCluster) {
    cluster.run_until("all ranges are repaired", || repaired_at(cluster).is_some());
}

fn uninterrupted_bytes() -> u64 {
    let cluster = large_ranges(false);
    repair(&cluster, 0);
    bytes_read(&cluster)
}

fn assert_reads_at_most(cluster: &SimCluster, baseline: u64, factor: f64) {
    let ratio = bytes_read(cluster) as f64 / baseline as f64;
    println!("read {ratio:.2} times {baseline} bytes");
    assert!((0.99..=factor).contains(&ratio), "{ratio}");
}

fn history_size(cluster: &SimCluster) -> usize {
    let state = cluster.node(0).metadata().state();
    state.repairs.pieces(table_id(cluster), TokenRanges::WHOLE_RING).count()
}

fn scheduled_tasks(cluster: &SimCluster, node: usize) -> Vec<TaskStatus> {
    let mut tasks = cluster.node(node).task_registry().list();
    tasks.retain(|task| task.kind == "scheduled repair");
    tasks
}

/// Interrupts a repair ten times, by crashing its coordinator and a participant in turn.
fn repair_with_restarts(cluster: &SimCluster, options: &Repair, baseline: u64) -> RepairSummary {
    for victim in [0, 2].repeat(5) {
        let result = cluster.spawn(cluster.admin_request(0, options.clone().into()));
        await_reads(cluster, baseline / 12);
        assert!(result.get().is_none(), "{result:?}");
        cluster.crash(victim);
        cluster.run_until("the repair fails", || victim == 0 || result.get().is_some());
        cluster.start(victim);
        cluster.await_all_up();
    }
    repair_with(cluster, 0, options.clone()).unwrap()
}

#[test]
fn requested_repair_that_is_restarted_ten_times_reads_little_more() {
    let baseline = uninterrupted_bytes();
    let cluster = large_ranges(false);
    repair_with_restarts(&cluster, &Repair::default(), baseline);
    assert_reads_at_most(&cluster, baseline, 1.5);
    assert!(repaired_at(&cluster).is_some());
    // Three tokens divide the ring into four ranges.
    assert!(history_size(&cluster) <= 4, "{}", history_size(&cluster));
}

#[test]
fn full_repair_that_is_restarted_ten_times_reads_little_more() {
    let cluster = large_ranges(false);
    let full = Repair { full: true, ..Repair::default() };
    repair_with(&cluster, 0, full.clone()).unwrap();
    let baseline = bytes_read(&cluster);
    let summary = repair_with_restarts(&cluster, &full, baseline);
    assert!(summary.warnings[0].contains("continued an unfinished full repair"), "{summary:?}");
    println!("the restarted repair read {} of {baseline} bytes", bytes_read(&cluster) - baseline);
    assert!((baseline..=baseline * 3 / 2).contains(&(bytes_read(&cluster) - baseline)));
    // After a success, the next one compares everything again.
    let summary = repair_with(&cluster, 0, full).unwrap();
    assert!(summary.mode() == "full" && summary.warnings.is_empty(), "{summary:?}");
    assert!(history_size(&cluster) <= 4, "{}", history_size(&cluster));
}

#[test]
fn scheduled_repair_that_is_restarted_ten_times_reads_little_more() {
    let baseline = uninterrupted_bytes();
    let cluster = large_ranges(true);
    for victim in [0, 2].repeat(5) {
        await_reads(&cluster, baseline / 14);
        assert_eq!(repaired_at(&cluster), None);
        cluster.restart(victim);
        cluster.await_all_up();
    }
    await_scheduled_repair(&cluster);
    assert_reads_at_most(&cluster, baseline, 1.5);
}

/// The old timestamps reach both the ranges that the first attempt has recorded and the others.
#[test]
fn late_writes_are_found_in_a_partly_repaired_range() {
    for full in [false, true] {
        let cluster = large_ranges(false);
        let options = Repair { full, ..Repair::default() };
        let result = cluster.spawn(cluster.admin_request(0, options.clone().into()));
        await_reads(&cluster, 5 * PART_SIZE);
        write_locally(&cluster, 2, ROWS..ROWS + 100, &[1]);
        await_reads(&cluster, 25 * PART_SIZE);
        assert!(result.get().is_none());
        cluster.restart(0);
        cluster.await_all_up();
        cluster.run_for(Duration::from_secs(2));
        assert_eq!(repair_with(&cluster, 0, options).unwrap().mode(), "mixed");
        assert_eq!(local_counts(&cluster, "SELECT a FROM k.t"), [ROWS as usize + 100; 3]);
    }
}

fn set_factor(cluster: &SimCluster, keyspace: &str, factor: usize) {
    let replication = format!("{{'class': 'NetworkTopologyStrategy', 'datacenter1': {factor}}}");
    cluster.ddl(&format!("ALTER KEYSPACE {keyspace} WITH replication = {replication}"));
}

fn await_settled_ring(cluster: &SimCluster) {
    cluster.run_until("the ranges have moved", || {
        let state = cluster.node(0).metadata().state();
        state.previous_replication.is_empty() && state.transition.is_none()
    });
}

#[test]
fn repair_continues_after_a_ring_change() {
    let baseline = uninterrupted_bytes();
    for is_scheduled in [false, true] {
        let cluster = large_ranges(is_scheduled);
        cluster.create_keyspace("other", 2);
        let request = || cluster.spawn(cluster.admin_request(0, Repair::default().into()));
        let result = (!is_scheduled).then(request);
        await_reads(&cluster, baseline / 6);
        set_factor(&cluster, "other", 3);
        assert_eq!(repaired_at(&cluster), None);
        await_scheduled_repair(&cluster);
        assert_reads_at_most(&cluster, baseline, 1.25);
        if let Some(result) = result {
            cluster.run_until("the command ends", || result.get().is_some());
            let summary = result.get().unwrap().as_ref().unwrap();
            assert!(summary.to_string().contains("the token ring changed"), "{summary}");
        }
        let tasks: Vec<_> = (0..3).flat_map(|node| scheduled_tasks(&cluster, node)).collect();
        assert!(tasks.iter().all(|task| task.error.is_none()), "{tasks:?}");
    }
}

/// Starts four nodes with two replicas of each range.
fn two_replicas(options: &str, is_scheduled: bool) -> SimCluster {
    let cluster = SimCluster::new(2, 4).configure(|_, config| config.repair.enabled = is_scheduled);
    let cluster = cluster.start_all();
    cluster.create_keyspace("k", 2);
    cluster.ddl(&format!("CREATE TABLE k.t (a int PRIMARY KEY) WITH {options}"));
    cluster.run_for(Duration::from_secs(10));
    cluster
}

/// Returns the tokens of `k` that a node replicates.
fn tokens_of(cluster: &SimCluster, node: usize) -> TokenRanges {
    let state = cluster.node(0).metadata().state();
    let host = cluster.node(node).identity().host_id;
    let placement = Placement::new(&state, state.schema.keyspace("k").unwrap(), &host);
    let mut ranges = placement.ranges();
    ranges.retain(|range| range.replicas.natural.contains(&placement.local_index().unwrap()));
    ranges.iter().filter_map(PlacedRange::tokens).collect()
}

/// Runs a statement for 200 keys, and returns how many of them node 0 shares with `DEAD`.
fn for_each_key(cluster: &SimCluster, cql: impl Fn(u32) -> String) -> u64 {
    let shared = tokens_of(cluster, 0).intersection(&tokens_of(cluster, DEAD));
    let mut count = 0;
    for key in 0..200_u32 {
        cluster.execute(0, &cql(key), Consistency::All).unwrap();
        count += u64::from(shared.contains(Token(murmur3::token(&key.to_be_bytes()))));
    }
    assert!(count > 0);
    count
}

#[test]
fn only_ranges_that_kept_their_replicas_throughout_may_be_recorded() {
    let cluster = two_replicas("gc_grace_seconds = 1", false);
    let state = || cluster.node(0).metadata().state();
    let keyspace = state().schema.keyspace("k").unwrap().id;
    let host = cluster.node(0).identity().host_id;
    let all_tokens = TokenRanges::new(&[TokenRanges::WHOLE_RING]);
    let kept = all_tokens.difference(&tokens_of(&cluster, DEAD));
    let before = state();
    let leaving = cluster.spawn(cluster.admin_request(DEAD, Decommission { force: false }.into()));
    cluster.run_until("replicas are pending", || state().ring_epoch > before.ring_epoch);
    assert_eq!(unmoved_ranges(&before, &state(), keyspace, &host), kept);
    cluster.run_until("the node has left", || leaving.get().is_some());
    await_settled_ring(&cluster);
    assert_eq!(unmoved_ranges(&before, &state(), keyspace, &host), kept);

    let before = state();
    for factor in [3, 2] {
        set_factor(&cluster, "k", factor);
        await_settled_ring(&cluster);
    }
    assert!(unmoved_ranges(&before, &state(), keyspace, &host).is_empty());
}

#[test]
fn requested_repair_frees_the_tombstones_that_a_dead_node_does_not_replicate() {
    let cluster = two_replicas("gc_grace_seconds = 1", false);
    let shared = for_each_key(&cluster, |key| format!("DELETE FROM k.t WHERE a = {key}"));
    assert!(tombstones_after_compaction(&cluster, 0) > shared);
    cluster.stop(DEAD);
    cluster.run_for(Duration::from_secs(5));
    let error = repair_with(&cluster, 0, Repair::default()).unwrap_err();
    let remedy = format!("{}:7000 is down; restart, replace or remove it", cluster.ip(DEAD));
    assert!(error.contains(&remedy), "{error}");
    cluster.run_for(Duration::from_secs(5));
    assert_eq!(tombstones_after_compaction(&cluster, 0), shared);
}

#[test]
fn expired_sstable_is_rewritten_while_a_dead_node_blocks_some_of_its_ranges() {
    let cluster = two_replicas("gc_grace_seconds = 900 AND default_time_to_live = 1", true);
    let shared = for_each_key(&cluster, |key| format!("INSERT INTO k.t (a) VALUES ({key})"));
    flush(&cluster, 0);
    cluster.stop(DEAD);
    // Expired data is kept for at least an hour.
    cluster.run_for(Duration::from_secs(75 * 60));
    let rows =
        || cluster.node(0).engine().statistics().table_stats(table_id(&cluster)).unwrap().rows;
    assert_eq!(rows(), shared);
    let waiting = || scheduled_tasks(&cluster, 0).into_iter().find_map(|task| task.waiting);
    let remedy =
        format!("replica {}:7000 is down: restart, replace or remove it", cluster.ip(DEAD));
    assert_eq!(waiting(), Some(remedy));

    cluster.start(DEAD);
    cluster.await_log(0, "scheduled repair is no longer blocked");
    assert_eq!(waiting(), None);
    // The node that has returned repairs its own ranges within a period.
    cluster.run_for(Duration::from_secs(320));
    assert_eq!(rows(), 0);
}
