//! Statement tests that need access to the node's internals. Tests of CQL behaviour are in
//! `tests/compatibility/conformance/`.

mod column_scans;
mod compact;
mod constraints;
mod ddl;
mod deferred;
mod equivalence;
mod explain;
mod filters;
mod guardrails;
mod harness;
mod nesting;
mod paging;
mod prepared;
mod scylla;
mod search;
mod sums;
mod transactions;

use harness::TestNode;

/// Returns the schema that results from running `statements` in a new keyspace `ks`.
pub(super) fn schema_from(statements: &[&str]) -> std::sync::Arc<helenus_schema::Schema> {
    let node = TestNode::with_keyspace();
    statements.iter().for_each(|statement| drop(node.run(statement).unwrap()));
    node.services.metadata.schema()
}

#[test]
fn describe_output_recreates_the_table() {
    let node = TestNode::with_keyspace();
    node.run("CREATE TYPE u (x int, l list<int>)").unwrap();
    let create = "CREATE TABLE t (k int, \"C\" int, d text, s int static, v text, \
        l list<frozen<u>>, a map<int, frozen<set<text>>>, PRIMARY KEY (k, \"C\", d)) \
        WITH CLUSTERING ORDER BY (\"C\" DESC) AND comment = 'it''s' AND gc_grace_seconds = 5 \
        AND tombstone_gc = {'mode': 'timeout'}";
    node.run(create).unwrap();
    let describe_table = |node: &TestNode| {
        let response = node.run("DESCRIBE TABLE t").unwrap();
        let rows = response.rows().unwrap();
        let cells = rows.iter().next().unwrap();
        String::from_utf8(cells[3].unwrap().to_vec()).unwrap()
    };
    let create_statement = describe_table(&node);
    assert!(
        create_statement.contains("    \"C\" int,\n    d text,\n    s int static,\n    v text,\n"),
        "{create_statement}"
    );
    assert!(create_statement.contains("tombstone_gc = {'mode': 'timeout'}"), "{create_statement}");
    node.run("DROP TABLE t").unwrap();
    node.run(&create_statement).unwrap();
    assert_eq!(describe_table(&node), create_statement);
    node.run("ALTER TABLE t WITH tombstone_gc = {'mode': 'sometimes'}").unwrap_err();
    node.run("ALTER TABLE t WITH tombstone_gc = {'mode': 'repair'}").unwrap();
    assert!(!describe_table(&node).contains("tombstone_gc"));
}

#[test]
fn repeated_operands_and_list_reads_are_bounded() {
    let node = TestNode::with_keyspace();
    node.run("CREATE TABLE t (k int PRIMARY KEY, l list<text>)").unwrap();
    let update = |reads: usize| {
        let (value, reads) = ("x".repeat(1 << 20), ", l = l - ['y']".repeat(reads));
        node.run(&format!("UPDATE t SET l = l + ['{value}']{reads} WHERE k = 1"))
    };
    update(3).unwrap();
    assert!(update(100).unwrap_err().message.contains("read-before-write"));
    let select = |copies: usize| {
        node.run(&format!(
            "SELECT collection_count([{}]) FROM t",
            vec!["to_json(l)"; copies].join(", ")
        ))
    };
    select(3).unwrap();
    assert!(select(200).unwrap_err().message.starts_with("The statement needs"));
    let aggregates = format!("SELECT {} FROM t", vec!["max(l)"; 200].join(", "));
    assert!(node.run(&aggregates).unwrap_err().message.contains("memory"));
    let nested_to_json = format!("{}(text)'a'{}", "to_json(".repeat(22), ")".repeat(22));
    let terms = format!("UPDATE t SET l = [{}] WHERE k = 1", vec![nested_to_json; 48].join(", "));
    assert!(node.run(&terms).unwrap_err().message.starts_with("The statement needs"));
}

/// Not a recorded conformance case, because Cassandra's results depend on hash order (see
/// `nested-call-typing`).
#[test]
fn nested_arithmetic_neither_overflows_nor_truncates() {
    let node = TestNode::with_keyspace();
    node.run("CREATE TABLE t (k int PRIMARY KEY, d double, b bigint, v varint, at timestamp)")
        .unwrap();
    for (column, term, expected) in [
        ("d", "1 / 4 * 100.0", "25.0"),
        ("d", "86400 * 365 * 1000 * 1.0", "3.1536E10"),
        ("b", "1700000000000 + 86400000 * 30", "1702592000000"),
        ("b", "(bigint)1 - 1000 * 86400 * 30", "-2591999999"),
        ("at", "1700000000000 + 86400000 * 30", "'2023-12-14T22:13:20.000Z'"),
        ("v", "(bigint)1 + 2000000000 * 2", "4000000001"),
        ("b", "(bigint)1 + (int)30 * 86400000", "2592000001"),
        ("d", "(bigint)5 * 2 * 1.5", "15.0"),
        ("at", "1700000000 * 1000 + 500", "'2023-11-14T22:13:20.500Z'"),
        ("v", "(int)30 * 86400000 + 1700000000000", "1702592000000"),
        ("v", "-(2000000000 * 2)", "-4000000000"),
    ] {
        node.run(&format!("UPDATE t SET {column} = {term} WHERE k = 1")).unwrap();
        let rows = node.run(&format!("SELECT {column} FROM t")).unwrap().literals();
        assert_eq!(rows, [[expected]], "{term}");
    }
}

#[test]
fn drop_timestamp_never_decreases() {
    let node = TestNode::with_keyspace();
    node.run("CREATE TABLE t (k int PRIMARY KEY, v int)").unwrap();
    for timestamp in [900, 1] {
        node.run(&format!("ALTER TABLE t DROP v USING TIMESTAMP {timestamp}")).unwrap();
        node.run("ALTER TABLE t ADD v int").unwrap();
    }
    let schema = node.services.metadata.schema();
    assert_eq!(schema.table("ks", "t").unwrap().dropped["v"].dropped_at, 900);
}
