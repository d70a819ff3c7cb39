//! Recovery from corrupt SSTables: reads use other replicas until the lost ranges are repaired.

use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_admin::{Compact, Quarantine, Repair, Scrub, ScrubReport, Snapshot, Verify};
use helenus_platform::disk::Disk;
use helenus_sim::SimCluster;
use helenus_storage::TableSpan;

use super::{compact, flush, sstable};

const SCAN: &str = "SELECT a, b FROM k.t";
const ROWS: usize = 120;

/// Creates a table whose SSTables have several blocks, with partitions that span them.
fn setup(nodes: usize, replicas: usize, rows_per_partition: usize) -> SimCluster {
    let cluster = SimCluster::new(81, nodes).start_all();
    cluster.create_keyspace("k", replicas);
    cluster.ddl(
        "CREATE TABLE k.t (a int, b int, v text, PRIMARY KEY (a, b)) \
         WITH compression = {'enabled': false}",
    );
    for row in 0..ROWS {
        let (partition, value) = (row / rows_per_partition, "x".repeat(1000));
        let cql = format!("INSERT INTO k.t (a, b, v) VALUES ({partition}, {row}, '{value}')");
        cluster.execute(0, &cql, Consistency::All).unwrap();
    }
    cluster.nodes().for_each(|node| flush(&cluster, node));
    // Let every node become a voter.
    cluster.run_for(Duration::from_secs(10));
    cluster
}

/// Corrupts a block in the middle of the node's SSTable, and returns the file's name.
fn corrupt(cluster: &SimCluster, node: usize) -> String {
    let (path, bytes) = sstable(cluster, node, "t");
    cluster.disk(node).flip_bit(&path, bytes * 4).unwrap();
    path.file_name().unwrap().to_string_lossy().into_owned()
}

fn is_incomplete(cluster: &SimCluster, node: usize) -> bool {
    let node = cluster.node(node);
    let table = node.metadata().schema().table("k", "t").unwrap().id;
    !node.engine().integrity().incomplete_ranges(table).is_empty()
}

pub(super) fn await_recovery(cluster: &SimCluster, node: usize) {
    cluster.run_until("the node is complete", || {
        cluster.node(node).engine().integrity().corrupt_sstables().is_empty()
            && !is_incomplete(cluster, node)
    });
}

fn scrub(cluster: &SimCluster, node: usize) -> ScrubReport {
    let report = cluster.admin(node, Scrub::default()).unwrap();
    serde_json::from_value(report).unwrap()
}

#[test]
fn read_that_finds_corruption_continues_on_another_replica() {
    let cases = [
        (1, SCAN),
        (30, SCAN),
        (ROWS, "SELECT a, b FROM k.t WHERE a = 0 ORDER BY b DESC"),
        (30, "SELECT a, b FROM k.t WHERE a IN (0, 1, 2, 3)"),
    ];
    for (rows_per_partition, cql) in cases {
        let cluster = setup(3, 3, rows_per_partition);
        let read = |node| {
            let rows = cluster.execute(node, cql, Consistency::One).unwrap();
            rows.iter().map(|row| row[1].unwrap().to_vec()).collect::<Vec<_>>()
        };
        let expected = read(1);
        corrupt(&cluster, 0);
        assert_eq!((expected.len(), read(0)), (ROWS, expected), "{cql}");
        await_recovery(&cluster, 0);
        assert_eq!(cluster.node(0).engine().metrics().sstables_quarantined.get(), 1, "{cql}");
        cluster.partition(&[0]);
        assert_eq!(cluster.count_rows(0, cql, Consistency::One), ROWS, "{cql}");
    }
}

#[test]
fn incomplete_range_is_never_served_and_waits_for_a_quorum_of_sources() {
    let cluster = setup(3, 3, 1);
    cluster.stop(2);
    cluster.run_for(Duration::from_secs(5));
    let file = corrupt(&cluster, 0);
    cluster.admin(0, Quarantine { files: vec![file] }).unwrap();
    cluster.restart(0);
    cluster.await_serving([0]);
    cluster.run_for(Duration::from_secs(20));
    assert!(is_incomplete(&cluster, 0));
    assert_eq!(cluster.count_rows(0, SCAN, Consistency::One), ROWS);
    assert_eq!(cluster.count_rows(0, "SELECT b FROM k.t WHERE a = 7", Consistency::One), 1);
    for node in [0, 1] {
        let error = cluster.execute(node, SCAN, Consistency::Quorum).unwrap_err();
        assert!(error.message.contains("lost data to a corrupt SSTable"), "{error:?}");
    }
    assert_eq!(scrub(&cluster, 0).accepted_ranges, []);
    cluster.start(2);
    await_recovery(&cluster, 0);
    cluster.partition(&[0]);
    assert_eq!(cluster.count_rows(0, SCAN, Consistency::One), ROWS);
}

#[test]
fn replicas_that_lose_the_same_range_both_recover() {
    let cluster = setup(3, 3, 1);
    cluster.stop(2);
    for node in 0..2 {
        let file = corrupt(&cluster, node);
        cluster.admin(node, Quarantine { files: vec![file] }).unwrap();
    }
    let error = cluster.execute(0, SCAN, Consistency::One).unwrap_err();
    assert!(error.message.contains("lost data to a corrupt SSTable"), "{error:?}");
    cluster.start(2);
    (0..2).for_each(|node| await_recovery(&cluster, node));
    cluster.partition(&[2]);
    assert_eq!([0, 1].map(|node| cluster.count_rows(node, SCAN, Consistency::One)), [ROWS; 2]);
}

/// With more nodes than replicas, a scan merges ranges until it has no spare replica.
#[test]
fn scans_avoid_an_incomplete_replica_in_a_larger_ring() {
    let cluster = setup(5, 3, 1);
    // Streaming pauses on a nearly full disk, so the node stays incomplete.
    cluster.disk(0).set_free_bytes(0);
    let file = corrupt(&cluster, 0);
    cluster.admin(0, Quarantine { files: vec![file] }).unwrap();
    for node in cluster.nodes() {
        for consistency in [Consistency::One, Consistency::Quorum] {
            assert_eq!(cluster.count_rows(node, SCAN, consistency), ROWS);
        }
    }
    assert!(is_incomplete(&cluster, 0));
}

#[test]
fn scrub_salvages_rows_where_there_is_no_other_replica() {
    let cluster = setup(2, 1, 1);
    let file = corrupt(&cluster, 0);
    for _ in 0..2 {
        let error = cluster.execute(0, SCAN, Consistency::One).unwrap_err();
        assert!(error.message.contains(&file), "{error:?}");
        cluster.run_for(Duration::from_secs(10));
    }
    let report = scrub(&cluster, 0);
    let [scrubbed] = &report.rewritten[..] else { panic!("{report:?}") };
    let lost = usize::try_from(scrubbed.rows_lost.unwrap()).unwrap();
    assert!((1..20).contains(&lost) && scrubbed.repairing_ranges.is_empty(), "{report:?}");
    assert_eq!(cluster.count_rows(0, SCAN, Consistency::One), ROWS - lost);
    assert_eq!(scrub(&cluster, 0).rewritten, []);
}

fn quarantined_count(cluster: &SimCluster, node: usize) -> u64 {
    cluster.node(node).engine().metrics().sstables_quarantined.get()
}

#[test]
fn background_work_that_finds_corruption_starts_the_recovery() {
    let cluster = setup(3, 3, 1);
    let stream = || {
        let streams = cluster.node(1).managed().replication.as_ref().unwrap().streams.clone();
        let source = cluster.node(0).identity().host_id;
        let table = cluster.node(0).metadata().schema().table("k", "t").unwrap().id;
        let task = cluster.node(1).task_registry().start("test", String::new());
        let fetch = async move { streams.fetch(source, table, &[TableSpan::ALL], &task).await };
        cluster.block_on(fetch).unwrap_err();
    };
    let finders: [(&str, &dyn Fn()); 5] = [
        ("verify", &|| drop(cluster.admin(0, Verify::default()))),
        ("repair", &|| drop(cluster.admin(1, Repair::default()))),
        ("compaction", &|| drop(cluster.admin(0, Compact::default()))),
        ("streaming", &stream),
        ("an index build", &|| cluster.ddl("CREATE INDEX ON k.t (b)")),
    ];
    for (name, find) in finders {
        let count = quarantined_count(&cluster, 0);
        compact(&cluster, 0);
        corrupt(&cluster, 0);
        find();
        cluster.run_until(&format!("{name} finds it"), || quarantined_count(&cluster, 0) > count);
        await_recovery(&cluster, 0);
    }
    assert_eq!(cluster.count_rows(0, SCAN, Consistency::NodeLocal), ROWS);
}

#[test]
fn deleted_sstable_is_rewritten_from_its_open_handle() {
    let cluster = setup(1, 1, 1);
    let snapshot = || cluster.admin(0, Snapshot::default());
    let verify = || cluster.admin(0, Verify::default());
    for find in [&snapshot as &dyn Fn() -> _, &verify] {
        cluster.disk(0).remove(&sstable(&cluster, 0, "t").0).unwrap();
        find().unwrap_err();
        assert_eq!(cluster.node(0).engine().integrity().corrupt_sstables().len(), 1);
        assert_eq!(scrub(&cluster, 0).rewritten[0].rows_lost, Some(0));
    }
    cluster.restart(0);
    assert_eq!(cluster.count_rows(0, SCAN, Consistency::One), ROWS);
}

#[test]
fn verify_and_scrub_rebuild_corrupt_and_deleted_index_files() {
    let cluster = setup(1, 1, 1);
    cluster.ddl("CREATE INDEX ON k.t (b)");
    let (base, _) = sstable(&cluster, 0, "t");
    let path = base.with_file_name("index").join(base.file_name().unwrap());
    let verify = || cluster.admin(0, Verify::default());
    let await_build = |count| {
        let built = || cluster.node(0).engine().metrics().index_files_built.get();
        cluster.run_until("the index is built", || built() == count);
        verify().unwrap();
    };
    await_build(1);

    let bytes = cluster.disk(0).open(&path).unwrap().len().unwrap();
    cluster.disk(0).flip_bit(&path, bytes * 4).unwrap();
    let error = verify().unwrap_err();
    assert!(error.contains(path.to_str().unwrap()), "{error}");
    await_build(2);

    cluster.disk(0).remove(&path).unwrap();
    let report = cluster.admin(0, Scrub::default()).unwrap();
    assert_eq!(report["corrupt_index_files"].as_array().unwrap().len(), 1, "{report}");
    await_build(3);
    assert_eq!(cluster.count_rows(0, "SELECT a FROM k.t WHERE b = 7", Consistency::One), 1);
    assert_eq!(quarantined_count(&cluster, 0), 0);
}

#[test]
fn tombstone_that_peers_purge_during_the_recovery_resurrects_nothing() {
    // This has the effect of a hint that arrives after the delete.
    const LATE_WRITE: &str = "INSERT INTO k.t (a, b) VALUES (7, 7) USING TIMESTAMP 1";
    let cluster = setup(3, 3, 1);
    let (rows_file, _) = sstable(&cluster, 0, "t");
    cluster.execute(0, "DELETE FROM k.t WHERE a = 7", Consistency::All).unwrap();
    cluster.nodes().for_each(|node| flush(&cluster, node));
    cluster.run_for(Duration::from_secs(2));
    cluster.admin(0, Repair::default()).unwrap();
    cluster.execute(0, LATE_WRITE, Consistency::All).unwrap();
    flush(&cluster, 1);
    flush(&cluster, 2);

    cluster.partition(&[0]);
    let files = cluster.disk(0).list(rows_file.parent().unwrap()).unwrap();
    let file = files.into_iter().min_by_key(|file| file.len).unwrap();
    cluster.disk(0).flip_bit(&rows_file.with_file_name(&file.name), file.len * 4).unwrap();
    cluster.admin(0, Quarantine { files: vec![file.name] }).unwrap();
    cluster.run_for(Duration::from_secs(15));
    let error = cluster.execute(0, LATE_WRITE, Consistency::One).unwrap_err();
    assert!(error.message.contains("older than the last repair"), "{error:?}");
    assert_eq!(cluster.node(0).managed().store.health.conditions().names(), ["incomplete_ranges"]);
    // This has the effect of waiting for ten days.
    cluster.execute(1, "ALTER TABLE k.t WITH gc_grace_seconds = 1", Consistency::One).unwrap();
    compact(&cluster, 1);
    compact(&cluster, 2);

    cluster.heal();
    await_recovery(&cluster, 0);
    assert_eq!(cluster.count_rows(0, SCAN, Consistency::NodeLocal), ROWS - 1);
}
