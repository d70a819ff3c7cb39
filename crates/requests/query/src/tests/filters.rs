//! `OR`, `IS [NOT] NULL` and `HAVING`, for which Cassandra has no results to record.

use helenus_request::error::ErrorKind;

use super::harness::TestNode;
use super::paging::fetch_pages;
use crate::prepared::Plan;

fn node() -> TestNode {
    let node = TestNode::with_keyspace();
    for cql in [
        "CREATE TABLE t (k int, c int, s int STATIC, v int, having text, m map<int, int>, \
         f frozen<set<int>>, PRIMARY KEY (k, c))",
        "INSERT INTO t (k, c, s, v, having, m) VALUES (1, 1, 1, 10, 'a', {1: 1})",
        "INSERT INTO t (k, c, v, m, f) VALUES (1, 2, 20, {}, {})",
        "INSERT INTO t (k, c, having) VALUES (1, 3, '')",
        "INSERT INTO t (k, c, v, having, m) VALUES (2, 4, 10, 'A', {2: 2})",
        "UPDATE t SET having = 'b', v = null WHERE k = 2 AND c = 5",
        "INSERT INTO t (k, s) VALUES (4, 1)",
        "INSERT INTO t (k, c, s, v) VALUES (3, 6, 3, 30)",
    ] {
        node.run(cql).unwrap();
    }
    node
}

/// Checks the rows of a query, separated by spaces, with several page sizes.
fn check(node: &TestNode, query: &str, expected: &str) {
    for page_size in [1, 2, 100] {
        let (rows, _) = fetch_pages(node, &format!("{query} ALLOW FILTERING"), page_size);
        assert_eq!(rows.join(" "), expected, "{query}, in pages of {page_size}");
    }
}

#[test]
fn filters_select_the_same_rows_with_and_without_indexes() {
    let node = node();
    for indexed_columns in [&[][..], &["v", "s", "m"]] {
        for column in indexed_columns {
            node.run(&format!("CREATE INDEX ON t ({column}) USING 'sai'")).unwrap();
        }
        for (filter, expected) in [
            ("v IS NULL", "3 5 null"),
            ("v IS NOT NULL AND v = 10", "1 4"),
            ("having IS NULL", "2 null 6"),
            ("m IS NOT NULL", "1 4"),
            ("f IS NOT NULL", "2"),
            ("s IS NULL", "4 5"),
            ("s IS NOT NULL", "1 2 3 null 6"),
            ("k IS NULL OR c IS NULL", "null"),
            ("k = 2 AND k IS NOT NULL AND c IS NOT NULL", "4 5"),
            ("v = 20 OR v = 30", "2 6"),
            ("v = 30 OR v = 10 AND c > 1", "4 6"),
            ("(v = 30 OR v = 10) AND c < 6", "1 4"),
            ("v = 10 AND (c = 4 OR c = 5)", "4"),
            ("(k = 1 AND (c) > (1))", "2 3"),
            ("v IN () OR v BETWEEN 11 AND 20 OR having LIKE 'b%'", "2 5"),
            ("m CONTAINS 2 OR m[1] = 1 OR f NOT CONTAINS 1", "1 2 4"),
            ("k = 3 OR v IS NULL", "3 5 null 6"),
            ("k = 3 OR s = 1", "1 2 3 null 6"),
            ("s = 1 OR v = 10", "1 2 3 4 null"),
            ("(c = 2 AND s = 1 OR s IS NULL OR s = 3) AND (v = 20 OR s = 3 OR c = 5)", "2 5 6"),
            ("k IN (1, 2) AND (s = 3 OR v != 10)", "2"),
        ] {
            check(&node, &format!("SELECT c FROM t WHERE {filter}"), expected);
            let count = expected.split_whitespace().count().to_string();
            check(&node, &format!("SELECT count(*) FROM t WHERE {filter}"), &count);
        }
    }
    check(&node, "SELECT c FROM t WHERE c = 2 OR v IS NULL PER PARTITION LIMIT 1", "2 5 null");
    check(&node, "SELECT DISTINCT k FROM t WHERE s = 3 OR s IS NULL", "2 3");
}

#[test]
fn static_row_has_no_clustering_collection_to_lack_an_element() {
    let node = node();
    node.run("CREATE TABLE u (k int, c frozen<set<int>>, s int STATIC, PRIMARY KEY (k, c))")
        .unwrap();
    node.run("UPDATE u SET s = 1 WHERE k = 1").unwrap();
    node.run("UPDATE u SET s = 2 WHERE k = 2").unwrap();
    check(&node, "SELECT k FROM u WHERE s = 2 OR c NOT CONTAINS 1", "2");
}

#[test]
fn index_rejects_no_filter() {
    let node = node();
    node.run("ALTER TABLE t ADD x vector<float, 2>").unwrap();
    node.run("UPDATE t SET x = [1, 2] WHERE k = 1 AND c = 2").unwrap();
    node.run("CREATE INDEX ON t (x) USING 'sai'").unwrap();
    node.run("CREATE INDEX ON t (having)").unwrap();
    check(&node, "SELECT c FROM t WHERE x = [1, 2]", "2");
    check(&node, "SELECT c FROM t WHERE k IN (1, 2) AND having = 'a'", "1");
    check(&node, &format!("SELECT c FROM t WHERE having = '{}'", "a".repeat(70_000)), "");
}

#[test]
fn alternative_uses_the_analyzer_of_its_index() {
    let node = node();
    node.run("CREATE INDEX ON t (having) USING 'sai' WITH OPTIONS = {'case_sensitive': 'false'}")
        .unwrap();
    check(&node, "SELECT c FROM t WHERE having = 'a' OR v = 30", "1 4 6");
}

#[test]
fn filters_apply_to_virtual_tables_and_transactions() {
    let node = node();
    let query = "SELECT column_name FROM system_schema.columns WHERE keyspace_name = 'ks' \
                 AND (kind = 'static' OR column_name = 'v' OR type IS NULL)";
    check(&node, query, "'s' 'v'");
    node.run("CREATE TABLE u (k int, c int, PRIMARY KEY (k, c)) WITH transactional_mode = 'full'")
        .unwrap();
    for c in 0..4 {
        node.run(&format!("INSERT INTO u (k, c) VALUES (1, {c})")).unwrap();
    }
    let cql = "BEGIN TRANSACTION SELECT c FROM u WHERE k = 1 AND (c = 2 OR c = 3) LIMIT 1 \
               ALLOW FILTERING; COMMIT TRANSACTION";
    assert_eq!(node.run(cql).unwrap().literals(), [["2"]]);
}

#[test]
fn having_filters_groups() {
    let node = node();
    for (query, expected) in [
        ("k FROM t GROUP BY k HAVING count(*) = 1", "4 3"),
        ("k FROM t GROUP BY k HAVING max(v) IS NULL OR s = 3", "4 3"),
        ("k FROM t GROUP BY k HAVING count(v) > 0 AND (sum(v) / count(v)) > 10", "1 3"),
        ("sum(v) / count(v) FROM t GROUP BY k HAVING count(v) != 0", "15 10 30"),
        ("sum(v) AS v FROM t GROUP BY k HAVING v + 1 = 31 AND min(v) = 10", "30"),
        ("sum(v + 1) FROM t GROUP BY k HAVING sum(v + 2) IN (12, 34)", "32 11"),
        ("count(*) FROM t GROUP BY (v) HAVING (v) BETWEEN 10 AND 20", "2 1"),
        ("v FROM t GROUP BY v HAVING count(*) > 1 ORDER BY v DESC LIMIT 1", "10"),
        ("having FROM t GROUP BY having HAVING having > 'a'", "'b'"),
        ("count(*) FROM t HAVING count(*) = 7", "7"),
        ("count(*) FROM t HAVING count(*) = 0", ""),
        ("count(*) FROM t WHERE k = 9 HAVING count(*) = 0", "0"),
        ("count(*) FROM t WHERE k = 9 HAVING max(v) < 1", ""),
    ] {
        check(&node, &format!("SELECT {query}"), expected);
    }
}

#[test]
fn pages_and_limits_count_only_the_groups_that_having_keeps() {
    let node = TestNode::with_keyspace();
    node.run("CREATE TABLE t (k int, c int, d int, PRIMARY KEY (k, c, d))").unwrap();
    for d in 0..400 {
        node.run(&format!("INSERT INTO t (k, c, d) VALUES ({}, {}, {d})", d % 7, d % 23)).unwrap();
    }
    for restriction in ["", "WHERE k = 1", "WHERE k IN (1, 2, 5)"] {
        let query = format!("SELECT k, c, sum(d) % 5 AS r FROM t {restriction} GROUP BY k, c");
        let (mut expected, _) = fetch_pages(&node, &query, 1000);
        expected.retain(|row| row.ends_with("| 0"));
        check(&node, &format!("{query} HAVING r = 0"), &expected.join(" "));
        check(&node, &format!("{query} HAVING r = 0 LIMIT 3"), &expected[..3].join(" "));
    }
}

#[test]
fn markers_are_typed_and_alternatives_do_not_route() {
    let cql = "SELECT sum(v + (int)?) AS n FROM t WHERE k = ? OR having = ? GROUP BY k \
               HAVING count(*) > ? OR n IN ? LIMIT ? ALLOW FILTERING";
    let prepared = node().prepare(cql).unwrap();
    let types: Vec<_> = prepared.markers.iter().map(|marker| marker.ty.to_string()).collect();
    assert_eq!(types, ["int", "int", "text", "bigint", "list<int>", "int"]);
    assert!(prepared.key_indexes.is_empty());
}

#[test]
fn filters_probe_their_columns() {
    let node = node();
    for (clause, probed) in
        [("WHERE v IS NULL", 1), ("WHERE v = 1 OR s = 1", 2), ("HAVING max(v) = 1", 0)]
    {
        let prepared = node.prepare(&format!("SELECT k FROM t {clause} ALLOW FILTERING")).unwrap();
        let Plan::Select(plan) = &prepared.plan else { panic!("{clause}") };
        assert_eq!(plan.probed_columns().len(), probed, "{clause}");
    }
}

#[test]
fn unsupported_uses_are_rejected() {
    let node = node();
    for cql in [
        "SELECT * FROM t WHERE k IN (1) OR k = 2",
        "SELECT * FROM t WHERE (k = 1 AND c = 2)",
        "SELECT * FROM t WHERE v IS NULL",
        "SELECT k FROM t GROUP BY k HAVING count(*) > 1",
        "DELETE FROM t WHERE k = 1 OR k = 2",
        "UPDATE t SET v = 1 WHERE k = 1 AND c IS NULL",
    ] {
        assert_eq!(*node.run(cql).unwrap_err().kind, ErrorKind::Syntax, "{cql}");
    }
    for cql in
        ["SELECT * FROM t WHERE v IS NOT NULL", "DELETE FROM t WHERE k = 1 AND c IS NOT NULL"]
    {
        assert_eq!(*node.run(cql).unwrap_err().kind, ErrorKind::Invalid, "{cql}");
    }
    for (query, message) in [
        ("k FROM t WHERE token(k) > 1 OR v = 1", "single columns"),
        ("DISTINCT k FROM t WHERE s = 1 OR v = 1", "SELECT DISTINCT"),
        ("k FROM t HAVING k = 1", "requires aggregates"),
        ("k FROM t HAVING max(v) = null", "null value"),
        ("k FROM t HAVING max(having) LIKE 'a'", "LIKE"),
        ("count(*) AS n FROM t HAVING max(n) = 1", "Undefined column name n"),
        ("k FROM t GROUP BY k, c HAVING c = 1 PER PARTITION LIMIT 1", "cannot be combined"),
    ] {
        let error = node.run(&format!("SELECT {query} ALLOW FILTERING")).unwrap_err();
        assert!(error.message.contains(message), "{query}: {error}");
    }
}
