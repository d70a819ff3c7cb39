//! A materialized view reads like a table that has its key and the same rows.

use std::time::Duration;

use cql_lite::wire::{Consistency, ErrorKind, QueryOptions};
use helenus_platform::net::Latency;
use helenus_platform::random::Random;
use helenus_sim::SimCluster;

use super::ResultRows;
use crate::node::flush;

/// `TABLE` stands for the view `k.v` or for its mirror, the table `k.m`.
const QUERIES: [&str; 16] = [
    "SELECT * FROM TABLE",
    "SELECT JSON g, p, l, writetime(x), ttl(x) FROM TABLE WHERE g = 1",
    "SELECT p FROM TABLE WHERE g = 2 AND c < 4 ORDER BY c ASC LIMIT 5",
    "SELECT * FROM TABLE WHERE g IN (0, 1, 3, 9) AND c IN (1, 4)",
    "SELECT DISTINCT g FROM TABLE",
    "SELECT DISTINCT g FROM TABLE WHERE g IN (0, 2, 3) LIMIT 1",
    "SELECT * FROM TABLE PER PARTITION LIMIT 3",
    "SELECT * FROM TABLE WHERE g = 1 ORDER BY c ASC PER PARTITION LIMIT 3",
    "SELECT * FROM TABLE WHERE token(g) > token(1) LIMIT 7",
    "SELECT * FROM TABLE WHERE x = 1 ALLOW FILTERING",
    "SELECT * FROM TABLE WHERE l CONTAINS 2 PER PARTITION LIMIT 2 ALLOW FILTERING",
    "SELECT count(*), sum(x) FROM TABLE",
    "SELECT count(*) FROM TABLE WHERE x > 0 ALLOW FILTERING",
    "SELECT count(*), max(x) FROM TABLE WHERE g = 2",
    "SELECT g, c, count(*) FROM TABLE GROUP BY g, c",
    "SELECT g, c, count(*) FROM TABLE GROUP BY g, c PER PARTITION LIMIT 2",
];

const CREATE_VIEW: &str = "CREATE MATERIALIZED VIEW k.v AS SELECT * FROM k.t \
    WHERE g IS NOT NULL AND c IS NOT NULL AND p IS NOT NULL \
    PRIMARY KEY (g, c, p) WITH CLUSTERING ORDER BY (c DESC, p ASC)";

/// Creates the base table `k.t` and the mirror.
fn create_tables(cluster: &SimCluster, replication_factor: usize) {
    const COLUMNS: &str = "p int, c int, g int, x int, l list<int>, b blob";
    cluster.create_keyspace("k", replication_factor);
    cluster.ddl(&format!("CREATE TABLE k.t ({COLUMNS}, PRIMARY KEY (p, c))"));
    cluster.ddl(&format!(
        "CREATE TABLE k.m ({COLUMNS}, PRIMARY KEY (g, c, p)) \
         WITH CLUSTERING ORDER BY (c DESC, p ASC)"
    ));
}

fn await_built(cluster: &SimCluster) {
    let is_built = |node| {
        let state = cluster.node(node).metadata().state();
        state.schema.table("k", "v").is_some_and(|view| state.view_build(view.id).is_built())
    };
    cluster.run_until("the view is built", || cluster.nodes().all(is_built));
}

/// Returns the options with which the view and its mirror get equal timestamps and TTLs.
fn options(consistency: Consistency, timestamp: i64) -> QueryOptions<'static> {
    QueryOptions {
        consistency,
        timestamp: Some(timestamp),
        now_in_seconds: Some(2_000_000_000),
        ..QueryOptions::default()
    }
}

/// Leaves a stale pointer to each of `side` by `side` base rows in the view's partition `g`.
fn write_stale_pointers(cluster: &SimCluster, g: u64, side: u64) {
    let all = Vec::from_iter((0..side).map(|value| value.to_string())).join(", ");
    let update = format!("UPDATE k.t SET g = {g} WHERE p IN ({all}) AND c IN ({all})");
    cluster.execute_with(0, &update, options(Consistency::All, 1)).unwrap();
    let delete = format!("DELETE FROM k.t WHERE p IN ({all})");
    cluster.execute_with(0, &delete, options(Consistency::All, 2)).unwrap();
}

/// Inserts the `values` of `(p, c, g, x, l, b)` into the base table and the mirror.
fn insert(cluster: &SimCluster, values: &str) {
    for table in ["k.t", "k.m"] {
        let cql = format!("INSERT INTO {table} (p, c, g, x, l, b) VALUES ({values}) USING TTL 99");
        cluster.execute_with(0, &cql, options(Consistency::All, 9)).unwrap();
    }
}

/// Returns all rows, and the number of pages that were short but not the last.
fn read_pages(
    cluster: &SimCluster,
    cql: &str,
    consistency: Consistency,
    page_rows: usize,
) -> (ResultRows, usize) {
    let node = cluster.random.below(cluster.nodes().len() as u64) as usize;
    let mut rows = ResultRows::new();
    let mut short_pages = 0;
    let mut state: Option<Vec<u8>> = None;
    loop {
        let options = QueryOptions {
            page_size: Some(page_rows as i32),
            paging_state: state.as_deref(),
            ..options(consistency, 0)
        };
        let page = cluster.execute_with(node, cql, options);
        let page = page.unwrap_or_else(|error| panic!("{cql} at {consistency}: {error:?}"));
        for row in page.iter() {
            rows.push(row.iter().map(|cell| cell.map(<[u8]>::to_vec)).collect());
        }
        state.clone_from(&page.metadata.paging_state);
        if state.is_none() {
            return (rows, short_pages);
        }
        short_pages += usize::from(page.len() < page_rows);
    }
}

/// Compares the view with its mirror, and returns the number of the view's short pages.
fn compare(cluster: &SimCluster, query: &str, consistency: Consistency, page_rows: usize) -> usize {
    let read = |table| read_pages(cluster, &query.replace("TABLE", table), consistency, page_rows);
    let (rows, short_pages) = read("k.v");
    let (expected, _) = read("k.m");
    assert!(!expected.is_empty(), "{query}");
    assert!(rows == expected, "{query} at {consistency}, in pages of {page_rows}: {rows:?}");
    short_pages
}

#[test]
fn queries_skip_stale_pointers() {
    for (nodes, replication_factor) in [(1, 1), (4, 3)] {
        let cluster = SimCluster::new(46, nodes)
            .configure(|_, config| config.cache.file_cache_size.bytes = 4 << 10)
            .start_all();
        create_tables(&cluster, replication_factor);
        cluster.ddl(CREATE_VIEW);
        await_built(&cluster);
        for g in 0..4 {
            write_stale_pointers(&cluster, g, 6);
        }
        for row in 0..36 {
            // Partitions 0 and 3 of the view stay empty, and so does the start of partition 2.
            let g = if row % 6 == 5 { 1 } else { 1 + row % 5 % 2 };
            let x = row % 4;
            insert(&cluster, &format!("{}, {}, {g}, {x}, [{x}, {row}], null", row / 6, row % 6));
        }
        flush(&cluster, 0);
        cluster.disk(0).set_cache_miss_probability(0.5);
        for query in QUERIES {
            for (consistency, page_rows) in
                [(Consistency::One, 2), (Consistency::Quorum, 5), (Consistency::Serial, 100)]
            {
                // A serial read of several partitions must be paged.
                if !(consistency.is_serial() && query.contains("IN (")) {
                    assert_eq!(compare(&cluster, query, consistency, page_rows), 0, "{query}");
                }
            }
        }
    }
}

#[test]
fn rows_that_exceed_the_buffer_are_fetched_in_parts() {
    let cluster = SimCluster::new(46, 1)
        .configure(|_, config| config.commit_log.segment_size = 4 << 20)
        .start_all();
    create_tables(&cluster, 1);
    cluster.ddl(CREATE_VIEW);
    await_built(&cluster);
    for p in 0..6 {
        let text = p.to_string().repeat(600 << 10);
        insert(&cluster, &format!("{p}, 0, 1, 0, null, textAsBlob('{text}')"));
    }
    compare(&cluster, "SELECT p, b FROM TABLE WHERE g = 1", Consistency::One, 100);
}

#[test]
fn stale_pointers_give_short_pages_or_a_timeout() {
    let cluster = SimCluster::new(46, 2)
        .configure(|_, config| {
            config.commit_log.segment_size = 4 << 20;
            config.timeouts.read = Duration::from_millis(40);
            config.timeouts.range = Duration::from_millis(40);
            // Only the first read starts a sweep.
            config.views.sweep_delay = Duration::from_secs(600);
        })
        .start_all();
    create_tables(&cluster, 2);
    cluster.ddl(CREATE_VIEW);
    await_built(&cluster);
    write_stale_pointers(&cluster, 1, 70);
    for row in ["3, 0, 1", "4, 1, 1", "5, 2, 1", "1, 1, 2"] {
        insert(&cluster, &format!("{row}, 0, null, null"));
    }
    let delay = Duration::from_micros(1500);
    cluster.set_latency(0, 1, Latency { min: delay, max: delay, ..Latency::default() });

    let unpaged = "SELECT * FROM k.v WHERE g = 1";
    let error = cluster.execute_with(0, unpaged, options(Consistency::All, 0)).unwrap_err();
    assert!(matches!(error.kind, ErrorKind::ReadTimeout { .. }), "{error:?}");
    assert!(error.message.contains("enable paging"), "{error:?}");
    for query in ["SELECT * FROM TABLE PER PARTITION LIMIT 2", "SELECT DISTINCT g FROM TABLE"] {
        // The first read has started a sweep.
        write_stale_pointers(&cluster, 1, 70);
        assert!(compare(&cluster, query, Consistency::All, 100) > 0, "{query}");
    }
}

#[test]
fn unbuilt_view_reports_its_progress() {
    let cluster = SimCluster::new(46, 3).start_all();
    create_tables(&cluster, 2);
    insert(&cluster, "1, 1, 1, 1, null, null");
    // The build needs a quorum, which is both replicas.
    cluster.stop(2);
    cluster.ddl(CREATE_VIEW);
    for cql in ["SELECT * FROM k.v WHERE g = 1", "SELECT count(*) FROM k.v"] {
        let error = cluster.execute(0, cql, Consistency::One).unwrap_err();
        assert_eq!(error.kind, ErrorKind::Invalid, "{error:?}");
        assert!(error.message.contains("k.v is not built yet: its build is "), "{error:?}");
        let reason = format!("waiting for replicas that are down: {}; start,", cluster.ip(2));
        assert!(error.message.contains(&reason), "{error:?}");
    }
    cluster.start(2);
    cluster.await_serving([2]);
    await_built(&cluster);
    compare(&cluster, QUERIES[0], Consistency::Quorum, 100);
}
