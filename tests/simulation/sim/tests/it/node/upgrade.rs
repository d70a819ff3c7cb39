//! Finalization of an upgrade, and the binaries that it rules out.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_admin::{
    DescribeCluster, FinalizeUpgrade, RebuildIndex, RemoveNode, RestoreOptions, Snapshot,
};
use helenus_cluster::error::MetadataError;
use helenus_cluster::feature_level::RequiredLevel;
use helenus_cluster::members::{FEATURE_LEVEL, FOLDING_LEVEL};
use helenus_internode::Verb;
use helenus_internode::fault_injection::{Interceptor, VerbFault};
use helenus_platform::disk::Disk;
use helenus_sim::{SimCluster, files, read_file};

const OLD_LEVEL: u32 = FEATURE_LEVEL - 1;
/// The message versions that may use the disk reserve.
const RESERVE_VERSIONS: [(Verb, u8); 2] = [(Verb::Paxos, 2), (Verb::Mutation, 5)];

/// Starts three of `machines` binaries that support `level`.
fn old_cluster(seed: u64, machines: usize, level: u32) -> SimCluster {
    let cluster =
        SimCluster::new(seed, machines).configure(|_, config| config.cluster.seeds.truncate(3));
    for machine in &cluster.machines {
        machine.binary_level.set(level);
    }
    for node in 0..3 {
        cluster.start(node);
    }
    cluster.await_serving(0..3);
    cluster.create_keyspace("k", 3);
    cluster
}

fn install(cluster: &SimCluster, node: usize, level: u32) {
    cluster.stop(node);
    cluster.machines[node].binary_level.set(level);
    cluster.restart(node);
}

fn upgraded_cluster(seed: u64, machines: usize, level: u32) -> SimCluster {
    let cluster = old_cluster(seed, machines, level);
    for node in 0..3 {
        install(&cluster, node, FEATURE_LEVEL);
    }
    cluster
}

fn level(cluster: &SimCluster, node: usize) -> u32 {
    cluster.node(node).metadata().state().feature_level
}

#[track_caller]
fn assert_refused(cluster: &SimCluster, node: usize, subject: &str, level: u32) {
    let reason = cluster.await_failure(node);
    let expected = format!("{subject} is at feature level {level}, but this binary");
    assert!(reason.contains(&expected) && reason.contains("use Helenus "), "{reason}");
}

/// A serial read finds an unfinished conditional update while all disks are full.
#[test]
fn paxos_asks_for_the_disk_reserve_before_the_finalization() {
    let mut cluster = old_cluster(48, 3, OLD_LEVEL);
    for node in 0..3 {
        let config = &mut cluster.machines[node].config;
        config.timeouts.write = Duration::from_millis(300);
        config.disk.reserved_space = 2 << 20;
        config.disk.min_free_space_per_drive = 512 << 10;
        install(&cluster, node, FEATURE_LEVEL);
    }
    cluster.await_all_up();
    cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY)");

    let drops_commits = Rc::new(Cell::new(true));
    let received = Rc::new(RefCell::new(Vec::new()));
    let _interceptor = Interceptor::install({
        let drops_commits = drops_commits.clone();
        let received = received.clone();
        move |message| {
            let version = *message.payload.first()?;
            received.borrow_mut().push((message.verb, version));
            let is_commit = matches!(message.verb, Verb::Mutation | Verb::HintedMutation);
            (is_commit && drops_commits.get()).then_some(VerbFault::Hang)
        }
    });
    let insert = "INSERT INTO k.t (a) VALUES (1) IF NOT EXISTS";
    cluster.execute(0, insert, Consistency::Quorum).unwrap_err();
    // The nodes free some space in response, so the disks are filled repeatedly.
    for _ in 0..4 {
        for node in cluster.nodes() {
            cluster.disk(node).set_full(true);
        }
        cluster.run_for(Duration::from_millis(500));
    }
    drops_commits.set(false);
    cluster.execute(0, "SELECT a FROM k.t WHERE a = 1", Consistency::Serial).unwrap();

    let mut versions = RESERVE_VERSIONS.to_vec();
    versions.retain(|version| received.borrow().contains(version));
    assert_eq!(versions, RESERVE_VERSIONS);
}

#[test]
fn paxos_repair_records_ranges_before_the_finalization() {
    let cluster = upgraded_cluster(47, 3, OLD_LEVEL);
    cluster.await_all_up();
    cluster.create_keyspace("sole", 1);
    cluster.ddl("CREATE TABLE sole.t (k int PRIMARY KEY)");
    cluster.stop(2);
    for key in 0..20 {
        let insert = format!("INSERT INTO sole.t (k) VALUES ({key}) IF NOT EXISTS");
        // The keys of node 2 are unavailable.
        drop(cluster.execute(0, &insert, Consistency::One));
    }
    cluster.run_for(Duration::from_secs(40));
    let state = cluster.node(0).metadata().state();
    let bounds = state.paxos_bounds(state.schema.keyspace("sole").unwrap().id);
    assert_eq!((bounds.lowest(), bounds.highest() > 0), (0, true));
}

/// An older binary would wrap around, or compute other groups for an alias.
#[test]
fn peers_check_for_overflow_and_resolve_aliases_only_after_the_finalization() {
    let cluster = upgraded_cluster(49, 3, 4);
    cluster.await_all_up();
    cluster.create_keyspace("sole", 1);
    cluster.ddl("CREATE TABLE sole.t (k int PRIMARY KEY)");
    for k in 0..20 {
        let insert = format!("INSERT INTO sole.t (k) VALUES ({k})");
        cluster.execute(0, &insert, Consistency::One).unwrap();
    }
    let peer_steps = || {
        let steps = |node| cluster.node(node).services().aggregate_metrics.steps.get();
        steps(1) + steps(2)
    };
    let uses_peers = |cql: &str| {
        let steps = peer_steps();
        cluster.execute(0, cql, Consistency::One).unwrap();
        peer_steps() > steps
    };
    let queries = [
        "SELECT k FROM sole.t GROUP BY k",
        "SELECT sum(k * 2) FROM sole.t",
        "SELECT k AS a FROM sole.t GROUP BY a ALLOW FILTERING",
    ];
    assert_eq!(queries.map(uses_peers), [true, false, false]);
    cluster.admin(0, FinalizeUpgrade).unwrap();
    assert_eq!(queries.map(uses_peers), [true; 3]);
    let overflow = "SELECT max(k * 120000000) FROM sole.t";
    let error = cluster.execute(0, overflow, Consistency::One).unwrap_err();
    assert!(error.message.contains("k * 120000000 overflows"), "{error:?}");
}

#[test]
fn level_rises_only_with_the_command() {
    let cluster = upgraded_cluster(1, 3, OLD_LEVEL);
    cluster.run_for(Duration::from_secs(20));
    assert_eq!(level(&cluster, 0), OLD_LEVEL);
    assert_eq!(cluster.admin(0, DescribeCluster).unwrap()["pending_feature_level"], FEATURE_LEVEL);

    install(&cluster, 1, OLD_LEVEL);
    for node in [0, 1] {
        let error = cluster.admin(node, FinalizeUpgrade).unwrap_err();
        assert!(error.contains(": 10.0.0.2:7000 supports only level"), "{error}");
    }

    install(&cluster, 1, FEATURE_LEVEL);
    assert_eq!(cluster.admin(2, FinalizeUpgrade).unwrap()["previous_level"], OLD_LEVEL);
    assert_eq!(cluster.admin(0, FinalizeUpgrade).unwrap()["previous_level"], FEATURE_LEVEL);
    assert!(cluster.admin(0, DescribeCluster).unwrap()["pending_feature_level"].is_null());
    assert_eq!(level(&cluster, 1), FEATURE_LEVEL);

    cluster.stop(1);
    cluster.machines[1].binary_level.set(OLD_LEVEL);
    cluster.start(1);
    assert_refused(&cluster, 1, "the data directory /data", FEATURE_LEVEL);
}

#[test]
fn snapshots_need_the_highest_of_their_levels() {
    let source = upgraded_cluster(1, 3, OLD_LEVEL);
    source.ddl("CREATE TABLE k.t (a int PRIMARY KEY)");
    source.execute(0, "INSERT INTO k.t (a) VALUES (1)", Consistency::All).unwrap();
    let snapshot = |node: usize| {
        let tag = format!("s{node}");
        source.admin(node, Snapshot { tag: Some(tag.clone()), ..Snapshot::default() }).unwrap();
        let disk = source.disk(node);
        let paths = files(disk, format!("/data/snapshots/{tag}"));
        paths.into_iter().map(|path| (read_file(disk, &path), path)).collect::<Vec<_>>()
    };
    let mut copies = snapshot(0);
    source.admin(1, FinalizeUpgrade).unwrap();
    copies.extend(snapshot(1));
    drop(source);

    let target = upgraded_cluster(2, 3, OLD_LEVEL);
    for (bytes, path) in copies {
        target.disk(0).create_dir_all(path.parent().unwrap()).unwrap();
        target.disk(0).replace_file(&path, &bytes).unwrap();
    }
    let urls = vec!["/data/snapshots/s0".into(), "/data/snapshots/s1".into()];
    let error = target.admin(0, RestoreOptions { urls, ..RestoreOptions::default() }).unwrap_err();
    assert!(error.contains(&format!("but the cluster is at level {OLD_LEVEL}")), "{error}");
}

#[test]
fn down_member_prevents_finalization_until_it_is_removed() {
    let cluster = upgraded_cluster(2, 4, OLD_LEVEL);
    cluster.machines[3].binary_level.set(FEATURE_LEVEL);
    cluster.start(3);
    cluster.await_all_up();
    let host = cluster.node(3).identity().host_id;
    cluster.crash(3);
    let error = cluster.admin(0, FinalizeUpgrade).unwrap_err();
    assert!(error.contains(": 10.0.0.4:7000 does not respond"), "{error}");

    cluster.run_for(Duration::from_secs(20));
    cluster.admin(0, RemoveNode { target: host.to_string(), force: false }).unwrap();
    cluster.admin(0, FinalizeUpgrade).unwrap();
    assert_eq!(level(&cluster, 0), FEATURE_LEVEL);
}

#[test]
fn older_binary_joins_only_before_finalization() {
    let cluster = upgraded_cluster(3, 5, OLD_LEVEL);
    cluster.start(3);
    cluster.await_serving([3]);
    let error = cluster.admin(0, FinalizeUpgrade).unwrap_err();
    assert!(error.contains(": 10.0.0.4:7000 supports only level"), "{error}");

    install(&cluster, 3, FEATURE_LEVEL);
    cluster.admin(0, FinalizeUpgrade).unwrap();
    cluster.start(4);
    assert_refused(&cluster, 4, "the cluster", FEATURE_LEVEL);
}

/// Commits the level directly, as if the member had been rolled back after its report.
#[test]
fn older_binary_that_missed_the_finalization_stops() {
    let cluster = upgraded_cluster(4, 3, OLD_LEVEL);
    cluster.stop(2);
    let node = cluster.node(0);
    cluster.block_on(async move {
        let change = RequiredLevel::new(FEATURE_LEVEL).into();
        let changes = vec![change];
        node.metadata().change::<MetadataError>(|_| Ok(changes.clone())).await.unwrap();
    });
    cluster.machines[2].binary_level.set(OLD_LEVEL);
    cluster.partition(&[2]);
    cluster.restart(2);
    cluster.heal();
    assert_refused(&cluster, 2, "the cluster", FEATURE_LEVEL);

    cluster.machines[2].binary_level.set(FEATURE_LEVEL);
    cluster.restart(2);
    cluster.run_until("node 2 catches up", || level(&cluster, 2) == FEATURE_LEVEL);
}

#[test]
fn node_stops_instead_of_applying_a_higher_level() {
    let cluster = SimCluster::new(5, 1).start_all();
    let node = cluster.node(0);
    cluster.spawn(async move {
        let future = RequiredLevel { level: FEATURE_LEVEL + 1, release: Some("7.1.0".to_owned()) };
        let changes = vec![future.into()];
        node.metadata().change::<MetadataError>(|_| Ok(changes.clone())).await.is_ok()
    });
    let reason = cluster.await_failure(0);
    assert!(reason.contains("use Helenus 7.1.0 or later"), "{reason}");

    // Only the metadata log records the level now.
    cluster.start(0);
    let reason = cluster.await_failure(0);
    assert!(reason.contains("failed to start") && reason.contains("7.1.0"), "{reason}");
}

#[test]
fn text_index_keeps_its_analyzer_until_it_is_rebuilt_after_the_finalization() {
    let cluster = upgraded_cluster(1, 3, FOLDING_LEVEL - 1);
    let execute = |cql: &str| cluster.execute(0, cql, Consistency::All);
    let create_index = |column: &str, options: &str| {
        execute(&format!(
            "CREATE CUSTOM INDEX ON k.t ({column}) USING 'fulltext_index' WITH OPTIONS = {options}"
        ))
    };
    let finds = |column: &str, word: &str| {
        let page = execute(&format!("SELECT k FROM k.t WHERE {column} : '{word}'")).unwrap();
        page.iter().count() == 1
    };
    let rebuild = || {
        let command = RebuildIndex { keyspace: "k".into(), table: "t".into(), indexes: Vec::new() };
        cluster.admin(1, command).unwrap();
    };
    cluster.ddl("CREATE TABLE k.t (k int PRIMARY KEY, old text, later text)");
    create_index("old", "{'analyzer': 'french'}").unwrap();
    execute("INSERT INTO k.t (k, old, later) VALUES (1, 'Générale', 'Générale')").unwrap();
    for node in 0..3 {
        super::flush(&cluster, node);
    }
    let error = create_index("later", "{'ascii': 'true'}").unwrap_err();
    assert!(error.message.contains("needs feature level 5"), "{error:?}");
    rebuild();
    assert!(finds("old", "générale") && !finds("old", "generale"));

    cluster.admin(0, FinalizeUpgrade).unwrap();
    create_index("later", "{'analyzer': 'french'}").unwrap();
    cluster.restart(2);
    cluster.await_all_up();
    assert!(finds("later", "generale"));
    assert!(finds("old", "générale") && !finds("old", "generale"));

    rebuild();
    assert!(finds("old", "générale") && finds("old", "generale"));
}
