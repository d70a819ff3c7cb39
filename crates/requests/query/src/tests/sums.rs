//! Sums and averages, where Cassandra's results are wrong.

use helenus_request::error::ErrorKind;
use helenus_storage::{BlockLayout, Options};

use super::column_scans::flush;
use super::harness::TestNode;

#[test]
fn overflow_fails_every_clause_and_the_suggested_cast_helps() {
    let node = TestNode::with_keyspace();
    node.run("CREATE TABLE t (k int, c int, g int, v int, PRIMARY KEY (k, c))").unwrap();
    node.run("UPDATE t SET g = 0, v = 2000000000 WHERE k = 1 AND c IN (1, 2)").unwrap();
    node.run("CREATE TABLE n (k int PRIMARY KEY, v counter)").unwrap();
    node.run("UPDATE n SET v = v + 9000000000000000000 WHERE k IN (1, 2)").unwrap();
    for (query, wider, expected) in [
        ("sum(v) FROM t", "bigint", "4000000000"),
        ("sum(v) FROM t WHERE k = 1", "bigint", "4000000000"),
        ("sum(v) / 2 FROM t GROUP BY k", "bigint", "2000000000"),
        ("sum(v) AS s FROM t GROUP BY g ORDER BY s", "bigint", "4000000000"),
        ("g FROM t GROUP BY g HAVING sum(v) > 0", "bigint", "0"),
        ("sum(v) FROM n", "varint", "18000000000000000000"),
    ] {
        let query = format!("SELECT {query} ALLOW FILTERING");
        let error = node.run(&query).unwrap_err();
        assert_eq!(*error.kind, ErrorKind::Invalid, "{query}");
        assert!(error.message.ends_with(&format!("sum(CAST(value AS {wider}))")), "{error}");
        let query = query.replace("sum(v)", &format!("sum(CAST(v AS {wider}))"));
        assert_eq!(node.run(&query).unwrap().literals(), [[expected]], "{query}");
    }
}

#[test]
fn overflow_in_an_argument_fails_on_rows_and_on_batches() {
    let options = Options { block_layout: BlockLayout::Columns, ..Options::new("/engine") };
    let node = TestNode::with_engine(options);
    let engine = node.services.replica.engine();
    node.create_keyspace();
    node.run("CREATE TABLE t (k int, c int, p int, q int, f float, d decimal, PRIMARY KEY (k, c))")
        .unwrap();
    // The first row of a group is never part of a batch.
    for c in 0..100 {
        let (p, f, d) = if c == 70 { (50_000, 3e38, 3e9) } else { (0, 0.0, 0.0) };
        node.run(&format!(
            "UPDATE t SET p = {p}, q = 50000, f = {f:e}, d = {d:e} WHERE k = 1 AND c = {c}"
        ))
        .unwrap();
    }
    node.run("INSERT INTO t (k, c) VALUES (1, 100)").unwrap();
    for is_flushed in [false, true] {
        if is_flushed {
            flush(engine);
        }
        for (query, message) in [
            ("sum(p * q) FROM t", "p * q overflows the type int"),
            ("max(p * q / q) FROM t WHERE k = 1", "p * q overflows"),
            ("avg(p * 2 * q) FROM t GROUP BY k", "p * 2 * q overflows"),
            ("q FROM t GROUP BY q HAVING min(p * q) < 0", "p * q overflows"),
            ("sum(CAST(p AS smallint)) FROM t", "overflows the type smallint"),
            ("min(CAST(d AS int)) FROM t", "overflows the type int"),
            ("max(f * f) FROM t", "overflows the type float"),
        ] {
            let error = node.run(&format!("SELECT {query} ALLOW FILTERING")).expect_err(query);
            assert!(
                *error.kind == ErrorKind::Invalid && error.message.contains(message),
                "{error}"
            );
        }
        for (query, expected) in [
            ("sum(CAST(p AS bigint) * q) FROM t", "2500000000"),
            ("sum(p * q) FROM t WHERE p < 10 ALLOW FILTERING", "0"),
            ("p * q FROM t WHERE k = 1 AND c = 70", "-1794967296"),
        ] {
            assert_eq!(node.run(&format!("SELECT {query}")).unwrap().literals(), [[expected]]);
        }
    }
    assert!(engine.metrics().column_blocks_scanned.get() > 0);
}

#[test]
fn average_of_decimals_is_their_sum_divided_by_their_count() {
    let node = TestNode::with_keyspace();
    node.run("CREATE TABLE t (k int, c int, v decimal, PRIMARY KEY (k, c))").unwrap();
    for c in 0..70 {
        let price = if c % 10 == 0 { 1500 } else { c % 7 };
        node.run(&format!("UPDATE t SET v = {price}.{c:02} WHERE k = 1 AND c = {c}")).unwrap();
    }
    for clause in ["", "WHERE k = 1", "GROUP BY k", "ALLOW FILTERING USING SAMPLE 1.0"] {
        let query = format!("SELECT avg(v), sum(v) / count(v) FROM t {clause}");
        let rows = node.run(&query).unwrap().literals();
        assert_eq!(rows, [["153.045"; 2]], "{query}");
    }
}
