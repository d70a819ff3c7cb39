//! `EXPLAIN` on one node.

use cql_lite::wire::{Consistency, QueryOptions};

use super::harness::{QueryResult, TestNode};

fn node() -> TestNode {
    let node = TestNode::with_keyspace();
    for statement in [
        "CREATE TABLE t (k int, a int, b int, s int STATIC, v text, n int, l list<int>, \
         m map<text, int>, PRIMARY KEY (k, a, b)) WITH CLUSTERING ORDER BY (a ASC, b DESC)",
        "CREATE TABLE hits (k int PRIMARY KEY, n counter)",
        "CREATE TABLE explain (explain text PRIMARY KEY, x vector<float, 2>)",
        "CREATE INDEX by_x ON explain (x) USING 'sai'",
        "CREATE INDEX by_n ON t (n) USING 'sai'",
    ] {
        node.run(statement).unwrap();
    }
    node
}

/// Formats the rows as `property: value` lines.
fn lines(result: &QueryResult) -> String {
    let mut text = String::new();
    for row in result.rows().unwrap().iter() {
        let cell = |index: usize| std::str::from_utf8(row[index].unwrap()).unwrap();
        text.push_str(&format!("{}: {}\n", cell(0), cell(1)));
    }
    text
}

fn explain(node: &TestNode, statement: &str) -> String {
    let result = node.run(&format!("EXPLAIN {statement}"));
    lines(&result.unwrap_or_else(|error| panic!("{statement}: {error}")))
}

/// Checks lines of the form `statement => expected text`.
fn check(node: &TestNode, cases: &str) {
    let mut failures = String::new();
    for case in cases.trim().lines() {
        let (statement, expected) = case.split_once(" => ").unwrap();
        let text = explain(node, statement);
        if !text.contains(&expected.replace('$', "\n")) {
            failures.push_str(&format!("{case}\n{text}\n"));
        }
    }
    assert!(failures.is_empty(), "{failures}");
}

#[test]
fn reads_are_described() {
    let cases = "
        SELECT * FROM t WHERE k = 1 => partition: k = 1 (token -4069959284402364209)$
        SELECT * FROM t WHERE k = 1 => rows: all rows$order: a ASC, b DESC (clustering order)$
        SELECT * FROM t WHERE k IN (1, 2, 1) => access: read of 2 partitions$
        SELECT * FROM t WHERE k = 1 AND a > 1 AND a <= 5 => rows: a > 1 AND a <= 5$
        SELECT * FROM t WHERE k = 1 AND a = 1 AND b >= 2 AND b < 7 => a = 1 AND b >= 2 AND b < 7$
        SELECT * FROM t WHERE k = 1 AND a IN (3, 1) => rows: a = 1$rows: a = 3$
        SELECT * FROM t WHERE k = 1 AND (a, b) > (1, 2) => rows: a = 1 AND b > 2$rows: a > 1$
        SELECT * FROM t WHERE k = 1 AND a > 5 AND a < 1 => access: none
        SELECT * FROM t WHERE k = 1 ORDER BY a DESC => order: a DESC, b ASC (against
        SELECT * FROM t WHERE k IN (1, 2) ORDER BY a LIMIT 3 => one page$limit: LIMIT 3$
        SELECT * FROM t WHERE token(k) > 5 AND token(k) < 9 => token range: (5, 9)$
        SELECT * FROM t => advice: to avoid the scan, restrict k with = or IN$
        SELECT count(*) FROM t => columns: only the primary key$
        SELECT max(n) FROM t WHERE v > '' ALLOW FILTERING => columns: n, v (2 of 5 outside the
        SELECT * FROM t WHERE n > 1 => index: by_n for n > ?$
        SELECT * FROM t WHERE n = 1 AND v = 'x' ALLOW FILTERING => filter: v = ?, on the replicas$
        SELECT * FROM t WHERE n IN (1, 2) ALLOW FILTERING => access: scan of the whole table$
        SELECT * FROM t WHERE k = 1 AND b = 1 => reason: PRIMARY KEY column
        SELECT count(*) FROM t => one group, merged by the coordinator from partial results$
        SELECT count(*) FROM t WHERE k = 1 GROUP BY k, a => adjacent rows, computed by the
        SELECT v, count(*) FROM t GROUP BY v ALLOW FILTERING USING SAMPLE 0.5 => a random 0.5
        SELECT explain FROM explain ORDER BY x ANN OF [1, 0] LIMIT 2 => by_x for ANN OF, by cosine
        SELECT * FROM system.local => access: virtual table";
    check(&node(), cases);
}

#[test]
fn writes_are_described_and_not_applied() {
    let cases = "
        INSERT INTO t (k, a, b) VALUES (2, 2, 3) => rows: a = 2 AND b = 3$access: write to 1
        INSERT INTO t (k, a, b) VALUES (2, 2, 3) => route: this node writes alone$read: none$
        INSERT INTO t (k, a, b) VALUES (2, 2, 3) IF NOT EXISTS => paxos: SERIAL: this node is
        UPDATE t SET s = 1 WHERE k = 1 => rows: the static row$
        UPDATE t SET l[0] = 2 WHERE k = 1 AND a = 1 AND b = 1 => read: the stored rows are read
        DELETE l[0] FROM t WHERE k = 1 AND a = 1 AND b = 1 IF n = 5 => read: the conditions are
        UPDATE hits SET n = n + 1 WHERE k = 1 => counter: this node reads its shard
        DELETE FROM t WHERE k = 1 => rows: all rows (partition tombstone)$
        DELETE FROM t WHERE k = 1 AND a >= 1 => rows: a >= 1 (range tombstone)$
        DELETE FROM t WHERE k IN () => access: none
        BEGIN BATCH DELETE FROM t WHERE k IN (1, 2) APPLY BATCH => not needed: this node writes
        BEGIN BATCH DELETE FROM t WHERE k = 1 APPLY BATCH => not needed: the batch is one
        BEGIN UNLOGGED BATCH DELETE FROM t WHERE k IN (1, 2) APPLY BATCH => batchlog: not used
        BEGIN BATCH APPLY BATCH => access: none";
    let node = node();
    node.run("INSERT INTO t (k, a, b, l) VALUES (1, 1, 1, [1])").unwrap();
    check(&node, cases);
    assert_eq!(node.run("SELECT k, s, l FROM t").unwrap().literals(), [["1", "null", "[1]"]]);
    assert!(node.run("SELECT * FROM hits").unwrap().literals().is_empty());
}

#[test]
fn suggested_indexes_make_the_statement_valid() {
    let node = node();
    for relation in ["v = 'x'", "l CONTAINS 1", "m CONTAINS KEY 'a'", "m['a'] = 1", "s > 1"] {
        let select = format!("SELECT * FROM t WHERE {relation}");
        let prepared = node.prepare(&format!("EXPLAIN {select}")).unwrap();
        assert!(node.run(&select).unwrap_err().message.contains("use ALLOW FILTERING"));
        let text = explain(&node, &select);
        assert!(text.starts_with("rejected: it needs ALLOW FILTERING"), "{text}");
        let (_, create) = text.split_once("if few rows match: ").unwrap();
        node.run(create).unwrap();
        node.run(&select).unwrap();
        let text = explain(&node, &select);
        assert!(text.contains("index search") && !text.contains("rejected"), "{text}");
        assert!(!prepared.is_current(&node.services.metadata.schema()));
    }
    assert!(!explain(&node, "SELECT * FROM t WHERE v > 'x'").contains("CREATE INDEX"));
}

#[test]
fn invalid_statements_fail_with_their_own_error() {
    let node = node();
    for statement in [
        "SELECT missing FROM t",
        "SELECT * FROM t WHERE k = null",
        "SELECT * FROM t WHERE v = 'x' ORDER BY a PER PARTITION LIMIT 1",
        "SELECT * FROM explain ORDER BY x ANN OF [1, 0]",
        "INSERT INTO t (k, a, b) VALUES (1, 1, 1) USING TTL -1",
        "DELETE FROM t WHERE k IN (1, 2) AND a = 1 AND b = 1 IF EXISTS",
        "INSERT INTO t (k, a, b) VALUES (1, 1, 1) IF NOT EXISTS USING TTL -1",
        "UPDATE t SET m[null] = 1 WHERE k = 1 AND a = 1 AND b = 1 IF n = null",
        "UPDATE t SET n = 1 WHERE k = 1 AND a = 1 AND b = 1 IF n > null",
        "UPDATE t SET n = 1 WHERE k = 1 AND a = 1 AND b = 1 IF l[-1] = 1",
        "UPDATE t SET l[null] = 1 WHERE k = 1 AND a = 1 AND b = 1",
        "DELETE l[null] FROM t WHERE k = 1 AND a = 1 AND b = 1",
    ] {
        let error = node.run(&format!("EXPLAIN {statement}")).unwrap_err();
        assert_eq!(error, node.run(statement).unwrap_err());
    }
}

#[test]
fn unavailable_replicas_are_reported() {
    let node = node();
    let options = QueryOptions { consistency: Consistency::Two, ..QueryOptions::default() };
    for statement in ["SELECT * FROM t WHERE k = 1", "DELETE FROM t WHERE k = 1"] {
        let error = node.execute(&node.prepare(statement).unwrap(), &options).unwrap_err();
        let prepared = node.prepare(&format!("EXPLAIN {statement}")).unwrap();
        let text = lines(&node.execute(&prepared, &options).unwrap());
        assert!(text.contains(&format!("2 replicas\nrejected: {}\n", error.message)), "{text}");
    }
}

#[test]
fn output_is_bounded() {
    let node = node();
    let list = (0..1000).map(|n| n.to_string()).collect::<Vec<_>>().join(", ");
    let long = "x".repeat(10_000);
    for (statement, expected) in [
        (format!("SELECT * FROM t WHERE k IN ({list}) AND a IN ({list})"), "rows: and 992 more"),
        (format!("SELECT * FROM t WHERE n IN ({list}) ALLOW FILTERING"), "on the coordinator"),
        (format!("DELETE FROM hits WHERE k IN ({list})"), "partition: and 992 more"),
        (format!("SELECT * FROM explain WHERE explain = '{long}'"), "explain = <10000 bytes>"),
    ] {
        let text = explain(&node, &statement);
        assert!(text.contains(expected) && text.len() < 2000, "{text}");
    }
}

#[test]
fn disjunctions_and_having_are_shown_with_their_place() {
    check(
        &node(),
        "
SELECT * FROM t WHERE n = 1 OR v IS NULL ALLOW FILTERING => n = ? OR v IS NULL, on the coordinator
        SELECT * FROM t WHERE n = 1 OR v IS NOT NULL ALLOW FILTERING => IS NOT NULL, on the replicas
SELECT * FROM t WHERE n = 1 OR n = 2 ALLOW FILTERING => access: scan of the whole table
SELECT * FROM t WHERE s = 1 OR n = 2 ALLOW FILTERING => s = ? OR n = ?, on the coordinator
SELECT k FROM t HAVING sum(n) > 1 ALLOW FILTERING => having: sum(n) > ?, on the coordinator
",
    );
}

#[test]
fn views_are_proposed_and_their_filters_are_placed() {
    let node = TestNode::with_keyspace();
    for statement in [
        "CREATE TABLE u (id int PRIMARY KEY, city text, age int, photo blob)",
        "CREATE MATERIALIZED VIEW by_city AS SELECT age FROM u WHERE city IS NOT NULL \
         PRIMARY KEY (city, id)",
        "CREATE MATERIALIZED VIEW oslo AS SELECT * FROM u WHERE age IS NOT NULL AND city = 'Oslo' \
         PRIMARY KEY (age, id)",
    ] {
        node.run(statement).unwrap();
    }
    assert!(!explain(&node, "SELECT age FROM u WHERE city = 'a'").contains("CREATE INDEX"));
    check(
        &node,
        "
        SELECT age FROM u WHERE city = 'a' => by_city is partitioned by city; query it instead
        SELECT age FROM u WHERE city IN ('a', 'b') => query it instead
        SELECT photo FROM u WHERE city = 'a' => CREATE INDEX
        SELECT id FROM u WHERE age = 1 => only the rows where age IS NOT NULL AND city = 'Oslo'
        SELECT id FROM u WHERE age = 1 => CREATE INDEX
        SELECT id FROM oslo => columns: age, city of the base row
        SELECT id FROM oslo => filter: the view's restriction of city, on each base row
        SELECT id FROM oslo WHERE age > 1 => filter: age > ?, on the view's keys
        SELECT id FROM by_city WHERE age > 1 => filter: age > ?, on the coordinator
        ",
    );
}
