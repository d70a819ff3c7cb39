//! The stream transport, driven directly: node 0 fetches a table that only node 1 replicates.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_admin::{GetStreamThroughput, SetStreamThroughput};
use helenus_jobs::task::Task;
use helenus_platform::disk::Disk;
use helenus_platform::random::{Random, SeededRandom};
use helenus_sim::SimCluster;
use helenus_storage::model::{PartitionBound, RowRef, TableId, Token};
use helenus_storage::{Cursor, Flow, Partitions, ReadCommand, TableSpan};

use super::virtual_tables::select;
use super::{flush, insert_mutation};

const ROWS: usize = 200;
/// The table then takes about 40 s, in three files.
const SLOW: u64 = 2_000;

type Outcome = Arc<OnceLock<Result<u64, String>>>;

fn setup(seed: u64, bytes_per_second: u64) -> SimCluster {
    let cluster = SimCluster::new(seed, 2)
        .configure(|node, config| config.data_center = format!("dc{node}"))
        .start_all();
    cluster
        .ddl("CREATE KEYSPACE k WITH replication = {'class': 'NetworkTopologyStrategy', 'dc1': 1}");
    cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY, v blob)");
    let random = SeededRandom::new(seed);
    for row in 0..ROWS {
        if row == ROWS / 2 {
            flush(&cluster, 1);
        }
        let value = [(); 50].map(|()| format!("{:016x}", random.next_u64())).concat();
        let cql = format!("INSERT INTO k.t (a, v) VALUES ({row}, 0x{value})");
        cluster.execute(1, &cql, Consistency::One).unwrap();
    }
    set_throughput(&cluster, bytes_per_second);
    cluster
}

fn set_throughput(cluster: &SimCluster, bytes_per_second: u64) {
    cluster.admin(0, SetStreamThroughput { bytes_per_second, ..Default::default() }).unwrap();
    let limit = cluster.admin(0, GetStreamThroughput::default()).unwrap();
    assert_eq!(limit["bytes_per_second"], bytes_per_second);
}

fn table(cluster: &SimCluster) -> TableId {
    cluster.node(1).metadata().schema().table("k", "t").unwrap().id
}

fn start_fetch(cluster: &SimCluster, target: usize, spans: Vec<TableSpan>) -> (Task, Outcome) {
    let streams = cluster.node(target).managed().replication.as_ref().unwrap().streams.clone();
    let (source, table) = (cluster.node(1 - target).metadata().host_id(), table(cluster));
    let task = Task::detached();
    let own_task = task.clone();
    let outcome = cluster.spawn(async move {
        streams.fetch(source, table, &spans, &own_task).await.map_err(|error| error.to_string())
    });
    (task, outcome)
}

fn finish(cluster: &SimCluster, outcome: &Outcome) -> Result<u64, String> {
    cluster.run_until("the fetch ends", || outcome.get().is_some());
    outcome.get().unwrap().clone()
}

pub(super) fn local_rows(cluster: &SimCluster, node: usize) -> usize {
    let all = Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
    let (command, mut rows) = (ReadCommand::new(table(cluster), all, 0), 0);
    let mut count = |_: &[u8], _: RowRef<'_>| {
        rows += 1;
        Flow::Continue
    };
    let node = cluster.node(node);
    let _ = node.engine().read_blocking(&command, &mut Cursor::new(&command), &mut count).unwrap();
    rows
}

/// Returns the number of files in node 0's directory of the table.
fn file_count(cluster: &SimCluster) -> usize {
    let dir = format!("/data/engine/tables/{:08x}", table(cluster).0);
    cluster.disk(0).list(dir.as_ref()).unwrap().len()
}

#[test]
fn fetch_is_durable_on_both_nodes_and_joins_many_spans() {
    let cluster = setup(1, 0);
    let source = cluster.node(1);
    let _ = source.engine().write_deferred(&[&insert_mutation(&source, -1)]).unwrap();
    drop(source);
    let span = |n: i64| TableSpan::tokens(Token(n << 52), Token((n << 52) + ((1 << 52) - 1)));
    let (_, outcome) = start_fetch(&cluster, 0, (-2048..2048).rev().map(span).collect());
    assert!(finish(&cluster, &outcome).unwrap() > 400 * ROWS as u64);
    assert_eq!(file_count(&cluster), 2, "the spans need two requests");
    for node in [0, 1] {
        cluster.crash(node);
    }
    for node in [0, 1] {
        cluster.start(node);
    }
    cluster.await_serving([0, 1]);
    assert_eq!([0, 1].map(|node| local_rows(&cluster, node)), [ROWS + 1; 2]);
}

#[test]
fn throttled_fetch_resumes_from_the_last_committed_file() {
    let cluster = setup(2, SLOW);
    let (started_at, (task, outcome)) =
        (cluster.now(), start_fetch(&cluster, 0, vec![TableSpan::ALL]));
    cluster.run_until("a file is committed", || local_rows(&cluster, 0) > 0);
    cluster.run_for(Duration::from_secs(2));
    let committed: u64 = cluster
        .node(0)
        .engine()
        .statistics()
        .table_files(table(&cluster))
        .iter()
        .map(|f| f.1)
        .sum();
    let uncommitted = task.status().bytes - committed;
    cluster.disk(0).set_free_bytes(0);
    cluster.run_for(Duration::from_secs(20));
    let reason = task.status().waiting.unwrap();
    assert!(reason.contains("disk is nearly full") && outcome.get().is_none(), "{reason}");
    assert_eq!(file_count(&cluster), 1);
    cluster.disk(0).set_free_bytes(100 << 20);
    let bytes = finish(&cluster, &outcome).unwrap();
    assert_eq!((local_rows(&cluster, 0), task.status().waiting), (ROWS, None));
    let repeated = task.status().bytes - bytes;
    assert!((uncommitted..committed / 2).contains(&repeated), "{repeated} of {bytes}");
    assert!((cluster.now() - started_at).as_secs() >= bytes / SLOW + 18);
}

/// The source may have cleaned up a range after the change, so the file cannot be trusted.
#[test]
fn ring_change_discards_the_file_in_flight() {
    let cluster = setup(7, SLOW);
    cluster.create_keyspace("other", 1);
    let (task, outcome) = start_fetch(&cluster, 0, vec![TableSpan::ALL]);
    cluster.run_for(Duration::from_secs(1));
    cluster.ddl(
        "ALTER KEYSPACE other WITH replication = {'class': 'NetworkTopologyStrategy', 'dc0': 1}",
    );
    cluster.run_until("the fetch retries", || task.status().waiting.is_some());
    let reason = task.status().waiting.unwrap();
    assert!(reason.contains("the ring changed") && outcome.get().is_none(), "{reason}");
    assert_eq!(file_count(&cluster), 0);
}

#[test]
fn both_nodes_show_a_running_and_a_cancelled_stream() {
    let cluster = setup(8, SLOW);
    let (task, outcome) = start_fetch(&cluster, 0, vec![TableSpan::ALL]);
    cluster.run_for(Duration::from_secs(2));
    let status = |node| select(&cluster, node, "status, follower, failure_cause FROM streaming");
    assert_eq!([status(0), status(1)], ["'start' false null", "'start' true null"]);
    assert_ne!(select(&cluster, 0, "bytes_received FROM streaming"), "0");
    task.cancel();
    finish(&cluster, &outcome).unwrap_err();
    cluster.run_for(Duration::from_secs(2));
    assert_eq!(status(0), "'failure' false 'streaming was cancelled'");
    assert_eq!(status(1), "'failure' true 'interrupted before it was complete'");
}

#[test]
fn cancelled_or_failed_fetch_leaves_no_partial_file() {
    let cluster = setup(3, SLOW);
    for expected in ["cancelled", "failed to stream from"] {
        let (task, outcome) = start_fetch(&cluster, 0, vec![TableSpan::ALL]);
        cluster.run_for(Duration::from_secs(2));
        assert_eq!(file_count(&cluster), 1);
        if expected == "cancelled" {
            task.cancel()
        } else {
            cluster.partition(&[1])
        }
        let message = finish(&cluster, &outcome).unwrap_err();
        assert!(message.contains(expected), "{message}");
        assert_eq!(file_count(&cluster), 0);
    }
}

#[test]
fn truncation_discards_a_file_in_flight() {
    let cluster = setup(4, SLOW);
    let (_, outcome) = start_fetch(&cluster, 0, vec![TableSpan::ALL]);
    cluster.run_for(Duration::from_secs(2));
    cluster.ddl("TRUNCATE k.t");
    cluster.execute(1, "INSERT INTO k.t (a) VALUES (1)", Consistency::One).unwrap();
    finish(&cluster, &outcome).unwrap();
    assert_eq!(local_rows(&cluster, 0), 1);
}

#[test]
fn source_rejects_ranges_that_it_does_not_replicate_and_dropped_tables() {
    let cluster = setup(5, SLOW);
    let message = finish(&cluster, &start_fetch(&cluster, 1, vec![TableSpan::ALL]).1).unwrap_err();
    assert!(message.contains("does not replicate") && message.contains("k.t"), "{message}");
    let (_, outcome) = start_fetch(&cluster, 0, vec![TableSpan::ALL]);
    cluster.run_for(Duration::from_secs(1));
    cluster.ddl("DROP TABLE k.t");
    assert!(finish(&cluster, &outcome).is_err());
}

#[test]
fn sessions_are_bounded_and_expire_after_the_receiver_dies() {
    let cluster = setup(6, SLOW);
    let fetches = [(); 33].map(|()| start_fetch(&cluster, 0, vec![TableSpan::ALL]));
    cluster.run_for(Duration::from_secs(2));
    let waiting = Vec::from_iter(fetches.iter().filter_map(|(task, _)| task.status().waiting));
    assert!(
        matches!(&waiting[..], [reason] if reason.contains("32 stream sessions")),
        "{waiting:?}"
    );
    cluster.partition(&[0]);
    cluster.kill(0);
    cluster.heal();
    cluster.start(0);
    cluster.await_serving([0]);
    cluster.await_all_up();
    let (task, outcome) = start_fetch(&cluster, 0, vec![TableSpan::ALL]);
    cluster.run_for(Duration::from_secs(2));
    assert!(task.status().waiting.is_some());
    cluster.run_for(Duration::from_secs(120));
    finish(&cluster, &outcome).unwrap();
    assert_eq!(local_rows(&cluster, 0), ROWS);
}

#[test]
fn abandoned_session_ends_a_minute_after_its_last_request() {
    let cluster = setup(8, SLOW);
    let _fetch = start_fetch(&cluster, 0, vec![TableSpan::ALL]);
    cluster.run_for(Duration::from_secs(5));
    cluster.partition(&[0]);
    cluster.kill(0);
    cluster.heal();
    let is_running = || select(&cluster, 1, "status FROM streaming").contains("start");
    cluster.run_for(Duration::from_secs(50));
    assert!(is_running());
    cluster.run_for(Duration::from_secs(11));
    assert!(!is_running());
}
