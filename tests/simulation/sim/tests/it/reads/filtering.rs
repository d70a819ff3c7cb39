//! Filtered reads on divergent replicas: replica filtering protection.

use std::ops::Range;

use std::time::Duration;

use cql_lite::wire::Consistency::{self, All, One, Quorum, Serial};
use cql_lite::wire::QueryOptions;
use helenus_platform::random::Random;
use helenus_sim::cluster::indexed_table::{self, IndexedTable, ResultRow, result_rows};
use helenus_storage::metrics::{Counter, Metrics};

use super::{Behavior, ReadCluster};
use crate::node::flush;
use crate::seeded_tests;

const ROUNDS: usize = 60;

impl ReadCluster {
    /// Applies a write to the replicas among `nodes` only.
    pub(super) fn write_to(&self, nodes: &[usize], cql: &str, options: QueryOptions<'_>) {
        self.history.borrow_mut().push(format!("{nodes:?}: {cql}"));
        let others = Vec::from_iter(self.nodes().filter(|node| !nodes.contains(node)));
        self.set_behavior(&others, Behavior::RejectWrites);
        self.execute_with(nodes[0], cql, QueryOptions { consistency: One, ..options }).unwrap();
        self.run_for(Duration::from_millis(1));
        self.heal_replicas();
    }

    #[track_caller]
    fn assert_result(&self, node: usize, query: &indexed_table::Query, consistency: Consistency) {
        let (mut rows, mut paging_state) = (Vec::<ResultRow>::new(), None::<Vec<u8>>);
        loop {
            let options = QueryOptions {
                consistency,
                page_size: Some(query.page_size),
                paging_state: paging_state.as_deref(),
                now_in_seconds: Some(query.now_in_seconds),
                ..QueryOptions::default()
            };
            let page = self.execute_with(node, &query.cql, options);
            let page = page.unwrap_or_else(|error| panic!("{query:?}: {error:?}"));
            rows.extend(result_rows(&page));
            paging_state = page.metadata.paging_state;
            if paging_state.is_none() || rows.len() > query.expected.len() {
                break;
            }
        }
        let history = self.history.borrow();
        assert_eq!(rows, query.expected, "{query:?} via {node} at {consistency:?}: {history:#?}");
    }

    fn metric(&self, select: fn(&Metrics) -> &Counter) -> u64 {
        self.nodes().map(|node| select(self.node(node).engine().metrics()).get()).sum()
    }

    /// Discards a node's index files, and slows its workers so that queries overlap the rebuild.
    fn rebuild_indexes_slowly(&self, node: usize) {
        self.machines[node].group.set_worker_delay(Duration::from_millis(2));
        let node = self.node(node);
        for table in node.engine().tables() {
            node.engine().rebuild_indexes(table).unwrap();
        }
    }
}

/// Every write reaches either of two replicas, or both, and every query reads at least those two.
fn filtered_queries_reconcile_divergent_replicas(seeds: Range<u64>) {
    let seed_count = seeds.end - seeds.start;
    let (mut searches, mut unindexed_sstables) = (0, 0);
    for seed in seeds {
        println!("seed {seed}");
        let cluster = ReadCluster::new(seed, 3, 3);
        let (mut table, random) = (IndexedTable::new("k", seed), &cluster.random);
        table.uses_extended_filters = true;
        table.create(random).iter().for_each(|cql| cluster.ddl(cql));
        for _ in 0..ROUNDS {
            for _ in 0..random.below(16) {
                let write = table.write(random, cluster.now_seconds());
                let options = QueryOptions {
                    timestamp: Some(write.timestamp),
                    now_in_seconds: Some(write.now_in_seconds),
                    ..QueryOptions::default()
                };
                let mut nodes = cluster.subset(&[0, 1]);
                nodes.extend(random.next_bool(0.5).then_some(2));
                cluster.write_to(&nodes, &write.cql, options);
            }
            let node = cluster.random_index(2);
            match random.below(20) {
                0 => table.change_index(random).iter().for_each(|cql| cluster.ddl(cql)),
                1 => cluster.run_for(Duration::from_secs(1)),
                2..5 => cluster.flush_or_compact(),
                5..8 => cluster.rebuild_indexes_slowly(node),
                _ => {}
            }
            let ranked = table.ranked_query(random, cluster.now_seconds());
            let ranked = ranked.filter(|_| random.next_bool(0.3));
            let query = ranked.unwrap_or_else(|| table.query(random, cluster.now_seconds()));
            if random.next_bool(0.3) {
                cluster.assert_result(cluster.random_index(4), &query, All);
            } else {
                cluster.set_behavior(&[2], Behavior::FailReads);
                cluster.assert_result([0, 1, 3][cluster.random_index(3)], &query, Quorum);
                cluster.heal_replicas();
            }
            cluster.machines[node].group.set_worker_delay(Duration::ZERO);
        }
        searches += cluster.metric(|metrics| &metrics.index_searches);
        unindexed_sstables += cluster.metric(|metrics| &metrics.index_sstables_scanned);
    }
    // A replay of a single seed may have no indexes.
    assert!(seed_count == 1 || searches.min(unindexed_sstables) > 0);
}
seeded_tests!(filtered_queries_reconcile_divergent_replicas, 0..6);

/// Adds filters to the suite's general workload, which has out-of-order and equal timestamps, large
/// values and multiple slices. The reference table has no indexes.
fn filtered_queries_match_a_single_replica(seeds: Range<u64>) {
    for seed in seeds {
        println!("seed {seed}");
        let cluster = ReadCluster::new(seed, 3, 3);
        cluster.ddl("CREATE INDEX ON k.t (keys(m)) USING 'sai'");
        for _ in 0..ROUNDS {
            (0..cluster.random_index(8)).for_each(|_| cluster.write(&cluster.subset(&[0, 1, 2])));
            if cluster.random.next_bool(0.1) {
                cluster.flush_or_compact();
            }
            let mut query = cluster.random_query();
            let mut filters = vec!["s > 'xx'", "s < 'z' AND t > 'x'"];
            if !query.cql.contains("DISTINCT") {
                filters.extend(["v > 'y'", "v < 'y' AND w > 'x'", "t > 'x' AND w < 'z'"]);
                filters.extend(["m CONTAINS KEY 1", "m CONTAINS KEY 2 AND v > 'x'"].repeat(3));
            }
            let filter = filters[cluster.random_index(filters.len())];
            query.cql = if query.cql.contains("WHERE") {
                query.cql.replace("WHERE", &format!("WHERE {filter} AND"))
            } else {
                query.cql.replace("TABLE", &format!("TABLE WHERE {filter}"))
            };
            cluster.assert_reads_all_writes(cluster.random_index(4), &query, All);
        }
    }
}
seeded_tests!(filtered_queries_match_a_single_replica, 1..4);

/// A scripted history of the table `(p, c, s static, a, b)`, and a query on it.
struct Case<'a> {
    /// The replicas and statement of each write, oldest first. `TABLE` stands for the table.
    writes: &'a [(&'a [usize], String)],
    /// The part of the query that follows `WHERE`.
    clause: &'a str,
    /// The values of `c` in the result.
    expected: &'a [u64],
}

/// Checks each case on replicas 0 and 1, with and without indexes, paging and SSTables.
fn check_cases(consistency: Consistency, cases: &[Case<'_>]) {
    let cluster = ReadCluster::new(1, 3, 3);
    let columns = "p bigint, c bigint, s bigint static, a bigint, b bigint, PRIMARY KEY (p, c)";
    for (table, indexed_columns) in [("k.filtered", &[][..]), ("k.indexed", &["s", "a", "b"])] {
        cluster.ddl(&format!("CREATE TABLE {table} ({columns})"));
        for column in indexed_columns {
            cluster.ddl(&format!("CREATE INDEX ON {table} ({column}) USING 'sai'"));
        }
        for case in cases {
            for (coordinator, page_size, is_flushed) in [(0, 5_000, false), (3, 1, true)] {
                cluster.ddl(&format!("TRUNCATE {table}"));
                cluster.history.take();
                for (nodes, cql) in case.writes {
                    cluster.write_to(nodes, &cql.replace("TABLE", table), QueryOptions::default());
                }
                if is_flushed {
                    (0..2).for_each(|node| flush(&cluster, node));
                }
                let query = indexed_table::Query {
                    cql: format!("SELECT c FROM {table} WHERE {} ALLOW FILTERING", case.clause),
                    page_size,
                    now_in_seconds: cluster.now_seconds(),
                    expected: case.expected.iter().map(|c| vec![Some(*c)]).collect(),
                };
                cluster.set_behavior(&[2], Behavior::FailReads);
                cluster.assert_result(coordinator, &query, consistency);
                cluster.heal_replicas();
            }
        }
    }
    // Replicas do not filter serial reads.
    assert_eq!(cluster.metric(|metrics| &metrics.index_searches) > 0, consistency != Serial);
}

fn set(assignment: &str, rows: std::ops::Range<u64>) -> String {
    let rows = Vec::from_iter(rows.map(|c| c.to_string())).join(", ");
    format!("UPDATE TABLE SET {assignment} WHERE p = 0 AND c IN ({rows})")
}

fn set_static(value: u64) -> String {
    format!("UPDATE TABLE SET s = {value} WHERE p = 0")
}

/// CASSANDRA-8272: the replica with the newer value or tombstone has no matching row to send.
#[test]
fn row_that_matches_only_on_a_stale_replica_is_not_returned() {
    let delete = |clause: &str| format!("DELETE FROM TABLE WHERE p = 0{clause}");
    let updates = [set("a = 2", 0..1), set("a = null", 0..1)];
    let deletions = [delete(" AND c = 0"), delete(" AND c < 1"), delete("")];
    let histories = Vec::from_iter(updates.into_iter().chain(deletions).map(|newer| {
        [(&[0, 1][..], set("a = 1", 0..1)), (&[1], newer), (&[0], set("a = 1", 1..2))]
    }));
    let case = |writes| Case { writes, clause: "a = 1", expected: &[1] };
    let mut cases = Vec::from_iter(histories.iter().map(|writes| case(&writes[..])));
    let writes = [(&[0, 1][..], set("a = 1", 0..1)), (&[0], set_static(1)), (&[1], set_static(2))];
    cases.push(Case { writes: &writes, clause: "s = 1", expected: &[] });
    check_cases(Quorum, &cases);
}

#[test]
fn paging_state_of_another_query_has_the_same_effect_at_every_consistency_level() {
    let cluster = ReadCluster::new(1, 3, 3);
    cluster.ddl("CREATE TABLE k.paged (p bigint PRIMARY KEY)");
    // The token order is 2, 3, 1.
    for p in 1..=3 {
        let insert = format!("INSERT INTO k.paged (p) VALUES ({p})");
        cluster.write_to(&[0, 1, 2], &insert, QueryOptions::default());
    }
    let options = QueryOptions { page_size: Some(1), ..QueryOptions::default() };
    let first = cluster.execute_with(0, "SELECT p FROM k.paged", options).unwrap();
    assert!(result_rows(&first).eq([[Some(2)]]));
    let resume = |clause: &str, consistency| {
        let paging_state = first.metadata.paging_state.as_deref();
        let options = QueryOptions { consistency, paging_state, ..QueryOptions::default() };
        let cql = format!("SELECT p FROM k.paged WHERE {clause}");
        Vec::from_iter(result_rows(&cluster.execute_with(0, &cql, options).unwrap()))
    };
    for consistency in [One, All] {
        assert_eq!(resume("token(p) > token(3)", consistency), [[Some(1)]]);
        assert!(resume("token(p) < token(2)", consistency).is_empty());
    }
    for consistency in [One, All, Serial] {
        assert!(resume("p = 1", consistency).is_empty());
    }
}

#[test]
fn stale_matches_do_not_count_towards_limits() {
    let writes = [
        (&[0, 1][..], set("a = 1", 0..103)),
        (&[1], set("a = 2", 0..40)),
        (&[0], set("a = 2", 41..100)),
    ];
    let case = |clause| Case { writes: &writes, clause, expected: &[40, 100] };
    check_cases(Quorum, &["a = 1 LIMIT 2", "p = 0 AND a = 1 PER PARTITION LIMIT 2"].map(case));
}

/// CASSANDRA-19018: no replica has a matching row, but the reconciled row matches.
#[test]
fn row_matches_with_columns_from_different_replicas() {
    let regular = [
        (&[0, 1][..], set("a = 0, b = 0", 0..3)),
        (&[0], set("a = 1", 0..2)),
        (&[1], set("b = 1", 1..3)),
    ];
    let mixed = [(&[0][..], set_static(1)), (&[1], set("a = 1", 1..2))];
    check_cases(
        Quorum,
        &[
            Case { writes: &regular, clause: "a = 1 AND b = 1", expected: &[1] },
            Case { writes: &mixed, clause: "s = 1 AND a = 1", expected: &[1] },
            Case { writes: &mixed, clause: "s = 1 AND a > 0", expected: &[1] },
            Case { writes: &mixed, clause: "s = 1 AND c = 1", expected: &[1] },
            Case { writes: &mixed, clause: "s = 1", expected: &[1] },
        ],
    );
}

#[test]
fn serial_reads_filter_the_reconciled_rows() {
    let writes = [
        (&[0, 1, 2][..], set("a = 1, b = 0", 0..3)),
        (&[0, 2], set("b = 1", 0..2)),
        (&[1, 2], set("a = 2", 0..1)),
        (&[1, 2], set("a = 0", 2..3)),
    ];
    let case = |clause, expected| Case { writes: &writes, clause, expected };
    check_cases(
        Serial,
        &[
            case("p = 0 AND a = 1", &[1]),
            case("p = 0 AND a = 1 LIMIT 1", &[1]),
            case("p = 0 AND a = 2 AND b = 1", &[0]),
        ],
    );
}
