//! When the coordinator's disk is slow, reads are served by the other replicas.

use cql_lite::wire::{Consistency, ResultBody};

use super::*;
use crate::tests::run_at;

const SLOW: usize = 0;
const ROWS: usize = 120;
/// Maximum delay of the slow disk.
const DELAY: Duration = Duration::from_millis(800);

/// Starts a cluster in which the slow node has none of the rows in memtables or caches.
fn setup(seed: u64, speculative_retry: &str) -> TestCluster {
    let mut cluster = TestCluster::three_nodes(seed);
    let replication = "{'class': 'SimpleStrategy', 'replication_factor': 3}";
    let table = format!(
        "CREATE TABLE k.t (a int PRIMARY KEY, v text) \
         WITH compression = {{'enabled': false}} AND speculative_retry = '{speculative_retry}'"
    );
    for cql in [&format!("CREATE KEYSPACE k WITH replication = {replication}"), &table] {
        run_at(&cluster.node(SLOW), cql, Consistency::One).unwrap();
    }
    let value = "s".repeat(8000);
    for row in 0..ROWS {
        let cql = format!("INSERT INTO k.t (a, v) VALUES ({row}, '{value}')");
        run_at(&cluster.node(SLOW), &cql, Consistency::All).unwrap();
    }
    let node = cluster.node(SLOW);
    let flushed = node.engine().flush(None).unwrap();
    cluster.run_until("flush completes", |_| node.engine().is_flushed(None, flushed));
    drop(node);
    cluster.crash(SLOW);
    cluster.machines[SLOW].disk.set_cache_miss_probability(1.0);
    cluster.start_node(SLOW, &[1, 2]);
    cluster.run_until("node restarts", |cluster| cluster.has_started(SLOW));
    cluster.run_until("all see each other up", |cluster| cluster.pairs_seen_down().is_empty());
    cluster
}

impl TestCluster {
    /// Reads each row once via the slow node and returns the latencies.
    fn read_via_slow_node(
        &self,
        rows: std::ops::Range<usize>,
        consistency: Consistency,
    ) -> Vec<Duration> {
        let read = |row| {
            let start_time = self.clock.monotonic();
            let cql = format!("SELECT v FROM k.t WHERE a = {row}");
            match run_at(&self.node(SLOW), &cql, consistency).unwrap() {
                ResultBody::Rows(rows_found) => assert_eq!(rows_found.len(), 1, "row {row}"),
                other => panic!("{other:?}"),
            }
            self.clock.monotonic() - start_time
        };
        rows.map(read).collect()
    }
}

#[test]
fn slow_local_disk_triggers_speculation_then_is_avoided() {
    for (seed, consistency) in [(41, Consistency::One), (42, Consistency::Quorum)] {
        let cluster = setup(seed, "99p");
        cluster.machines[SLOW].group.set_worker_delay(DELAY);
        let latencies = cluster.read_via_slow_node(0..ROWS, consistency);
        let longest = latencies.iter().max().unwrap();
        let speculation_window = Duration::from_millis(20)..Duration::from_millis(100);
        assert!(speculation_window.contains(longest), "{consistency:?}: {latencies:?}");
        // The disk's latency is known by now, so reads no longer wait for the speculation delay.
        let longest = latencies.iter().skip(ROWS / 2).max().unwrap();
        assert!(*longest < Duration::from_millis(20), "{consistency:?}: {latencies:?}");
    }
}

#[test]
fn disk_read_speculation_follows_table_option() {
    for (speculative_retry, expect_remote_reads) in [("NEVER", false), ("ALWAYS", true)] {
        let cluster = setup(43, speculative_retry);
        let before = cluster.messages_sent();
        cluster.read_via_slow_node(0..20, Consistency::One);
        // Establishing the connections takes longer than all the reads.
        cluster.runtime.run_for(Duration::from_secs(1));
        assert_eq!(cluster.messages_sent() > before, expect_remote_reads, "{speculative_retry}");
    }
}

#[test]
fn local_corruption_falls_back_to_other_replicas() {
    let mut cluster = setup(44, "99p");
    let node = cluster.node(SLOW);
    let table = node.metadata().schema().table("k", "t").unwrap().id;
    let (file, bytes) = node.engine().table_files(table).pop().unwrap();
    let path = format!("/data/engine/tables/{:08x}/{file}", table.0);
    // Corrupt a data block.
    cluster.machines[SLOW].disk.flip_bit(path.as_ref(), bytes * 4).unwrap();
    cluster.read_via_slow_node(0..ROWS, Consistency::One);
    assert!(!node.engine().corrupt_sstables().is_empty());
    drop(node);
    // Corrupt the end of the file, so that the SSTable cannot be opened.
    cluster.crash(SLOW);
    cluster.machines[SLOW].disk.flip_bit(path.as_ref(), bytes * 8 - 9).unwrap();
    cluster.start_node(SLOW, &[1, 2]);
    cluster.run_until("node restarts", |cluster| cluster.has_started(SLOW));
    cluster.run_until("all see each other up", |cluster| cluster.pairs_seen_down().is_empty());
    cluster.read_via_slow_node(0..ROWS, Consistency::One);
}
