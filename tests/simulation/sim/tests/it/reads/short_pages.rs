//! Reads that cannot fill a page within the timeout, because of tombstones or a selective filter.
//!
//! The expected results come from a second cluster with the same writes and the default timeouts.

use std::time::Duration;

use cql_lite::wire::{Consistency, ErrorKind, QueryOptions};
use helenus_platform::net::Latency;
use helenus_sim::SimCluster;

use super::ResultRows;
use crate::node::flush;

const TIMEOUT: Duration = Duration::from_millis(40);
const LINK_LATENCY: Duration = Duration::from_micros(1500);

/// Each takes several timeouts' worth of replica pages.
const QUERIES: [&str; 15] = [
    "SELECT * FROM k.t",
    "SELECT k, a, b FROM k.t WHERE k = 1",
    "SELECT k, a, b FROM k.t WHERE k = 1 ORDER BY a DESC",
    "SELECT k, s, v FROM k.t WHERE k = 2",
    "SELECT k, s, v FROM k.t WHERE k IN (1, 2, 3, 9)",
    "SELECT DISTINCT k, s FROM k.t",
    "SELECT * FROM k.t PER PARTITION LIMIT 2",
    "SELECT * FROM k.t WHERE k IN (1, 2, 3) LIMIT 5",
    "SELECT * FROM k.t WHERE x = 7 ALLOW FILTERING",
    "SELECT * FROM k.t WHERE x = 7 AND s = 4 ALLOW FILTERING",
    "SELECT * FROM k.t WHERE x = 7 PER PARTITION LIMIT 2 ALLOW FILTERING",
    "SELECT * FROM k.t WHERE k = 4 AND x = 7 ORDER BY a DESC ALLOW FILTERING",
    "SELECT * FROM k.t WHERE w = 0 AND v = 5 ALLOW FILTERING",
    "SELECT * FROM k.t WHERE s = 4 AND v IS NULL ALLOW FILTERING",
    // The first page discards all live rows, and no later one may return the static row instead.
    "SELECT * FROM k.t WHERE k = 5 AND v IS NULL ORDER BY a DESC ALLOW FILTERING",
];

fn start(replication_factor: usize, timeout: Option<Duration>) -> SimCluster {
    let cluster = SimCluster::new(39, 3)
        .configure(|_, config| {
            config.set("cluster.max_hint_window", "0s").unwrap();
            config.commit_log.segment_size = 4 << 20;
            if let Some(timeout) = timeout {
                config.timeouts.read = timeout;
                config.timeouts.range = timeout;
            }
        })
        .start_all();
    cluster.create_keyspace("k", replication_factor);
    cluster.ddl(
        "CREATE TABLE k.t (k int, a int, b int, s int STATIC, v int, w int, x int, \
         PRIMARY KEY (k, a, b))",
    );
    cluster.ddl("CREATE INDEX ON k.t (w) USING 'sai'");
    cluster.ddl("CREATE INDEX ON k.t (v) USING 'sai'");
    let all_a = Vec::from_iter((0..60).map(|a| a.to_string())).join(", ");
    let grid = format!("a IN ({all_a}) AND b IN ({all_a})");
    let writes = [
        // Partitions 1 to 3 and 5 are mostly dead. Partition 2 has only a static row.
        format!("DELETE FROM k.t WHERE k IN (1, 2, 3, 5) AND {grid}"),
        "UPDATE k.t SET v = 1 WHERE k = 1 AND a IN (0, 59) AND b IN (5, 70)".to_owned(),
        "UPDATE k.t SET v = 1 WHERE k IN (3, 5) AND a = 59 AND b IN (70, 71, 72)".to_owned(),
        format!("UPDATE k.t SET w = 0, v = 1, x = 1 WHERE k = 4 AND {grid}"),
        "UPDATE k.t SET v = 5, x = 7 WHERE k = 4 AND a IN (0, 57, 58, 59) AND b = 9".to_owned(),
        "UPDATE k.t SET s = 4 WHERE k IN (1, 2, 4, 5)".to_owned(),
    ];
    for write in writes {
        cluster.execute(0, &write, Consistency::All).unwrap();
    }
    flush(&cluster, 1);
    let latency = Latency { min: LINK_LATENCY, max: LINK_LATENCY, ..Latency::default() };
    for (first, second) in [(0, 1), (0, 2), (1, 2)] {
        cluster.set_latency(first, second, latency);
    }
    cluster
}

/// Returns all rows, and the number of pages that were short but not the last.
fn read_pages(
    cluster: &SimCluster,
    node: usize,
    query: &str,
    consistency: Consistency,
) -> (ResultRows, usize) {
    const PAGE_ROWS: usize = 1000;
    let mut rows = ResultRows::new();
    let mut short_pages = 0;
    let mut state: Option<Vec<u8>> = None;
    loop {
        let options = QueryOptions {
            consistency,
            page_size: Some(PAGE_ROWS as i32),
            paging_state: state.as_deref(),
            ..QueryOptions::default()
        };
        let page = cluster.execute_with(node, query, options);
        let page = page.unwrap_or_else(|error| panic!("{query} at {consistency}: {error:?}"));
        for row in page.iter() {
            rows.push(row.iter().map(|cell| cell.map(<[u8]>::to_vec)).collect());
        }
        state.clone_from(&page.metadata.paging_state);
        if state.is_none() {
            return (rows, short_pages);
        }
        short_pages += usize::from(page.len() < PAGE_ROWS);
    }
}

fn expected_rows(reference: &SimCluster, query: &str) -> ResultRows {
    let (rows, short_pages) = read_pages(reference, 0, query, Consistency::All);
    assert_eq!(short_pages, 0, "{query}: a page is short only if the deadline is near");
    rows
}

#[test]
fn short_pages_return_every_row_once() {
    let reference = start(1, None);
    let cluster = start(2, Some(TIMEOUT));
    for query in QUERIES {
        let expected = expected_rows(&reference, query);
        let (rows, short_pages) = read_pages(&cluster, 0, query, Consistency::Quorum);
        assert_eq!(rows, expected, "{query}");
        assert!(short_pages > 0, "{query}");
        for node in cluster.nodes() {
            assert_eq!(read_pages(&cluster, node, query, Consistency::One).0, expected, "{query}");
        }
    }
}

#[test]
fn short_pages_reconcile_and_repair_a_stale_replica() {
    let reference = start(3, None);
    let cluster = start(3, Some(TIMEOUT));
    cluster.stop(2);
    for write in [
        "DELETE FROM k.t WHERE k = 4 AND a > 0 AND a < 58",
        "UPDATE k.t SET x = 1 WHERE k = 4 AND a = 58 AND b = 9",
        "UPDATE k.t SET v = 2 WHERE k = 1 AND a IN (1, 20, 40) AND b = 1",
        "UPDATE k.t SET s = 5 WHERE k = 2",
    ] {
        reference.execute(0, write, Consistency::All).unwrap();
        cluster.execute(0, write, Consistency::Quorum).unwrap();
    }
    cluster.start(2);
    cluster.await_serving([2]);
    cluster.await_all_up();
    // The filters come first, since the full scan repairs everything.
    for query in QUERIES.into_iter().rev() {
        let (rows, _) = read_pages(&cluster, 2, query, Consistency::All);
        assert_eq!(rows, expected_rows(&reference, query), "{query}");
    }
    cluster.stop(0);
    cluster.stop(1);
    let (rows, _) = read_pages(&cluster, 2, QUERIES[0], Consistency::One);
    assert_eq!(rows, expected_rows(&reference, QUERIES[0]));
}

#[test]
fn aggregates_continue_and_unpaged_reads_time_out() {
    let cluster = start(3, Some(TIMEOUT));
    for (query, count) in [
        ("SELECT count(*) FROM k.t WHERE k IN (1, 2, 3)", 8_i64),
        ("SELECT count(*) FROM k.t WHERE x = 7 ALLOW FILTERING", 4),
        ("SELECT count(*) FROM k.t WHERE w = 0 AND v = 5 ALLOW FILTERING", 4),
    ] {
        let (rows, _) = read_pages(&cluster, 0, query, Consistency::Quorum);
        assert_eq!(rows, [[Some(count.to_be_bytes().to_vec())]], "{query}");
    }
    let options = QueryOptions { consistency: Consistency::Quorum, ..QueryOptions::default() };
    let (result, elapsed) = cluster.timed(|| cluster.execute_with(0, QUERIES[8], options));
    let error = result.unwrap_err();
    assert!(matches!(error.kind, ErrorKind::ReadTimeout { .. }), "{error:?}");
    assert!(error.message.contains("enable paging"), "{error:?}");
    assert!(elapsed < 2 * TIMEOUT, "{elapsed:?}");
}
