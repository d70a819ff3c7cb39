//! Statement tests that need access to the node's internals. Tests of CQL behaviour are in
//! `tests/conformance/`.

mod ddl;
mod guardrails;
mod harness;
mod nesting;
mod paging;
mod prepared;

use harness::Node;

/// A schema with a keyspace `ks` and what these statements make in it.
pub(super) fn schema_of(statements: &[&str]) -> std::sync::Arc<crate::schema::Schema> {
    let node = Node::with_keyspace();
    statements.iter().for_each(|statement| drop(node.run(statement).unwrap()));
    node.services.metadata.schema()
}

/// What DESCRIBE prints makes the same table again.
#[test]
fn a_described_table_can_be_made_again() {
    let node = Node::with_keyspace();
    node.run("CREATE TYPE u (x int, l list<int>)").unwrap();
    let create = "CREATE TABLE t (k int, \"C\" int, d text, s int static, v text, \
        l list<frozen<u>>, a map<int, frozen<set<text>>>, PRIMARY KEY (k, \"C\", d)) \
        WITH CLUSTERING ORDER BY (\"C\" DESC) AND comment = 'it''s' AND gc_grace_seconds = 5";
    node.run(create).unwrap();
    let statement = |node: &Node| {
        let answer = node.run("DESCRIBE TABLE t").unwrap();
        let rows = answer.rows().unwrap();
        let cells = rows.iter().next().unwrap();
        String::from_utf8(cells[3].unwrap().to_vec()).unwrap()
    };
    let first = statement(&node);
    assert!(
        first.contains("    \"C\" int,\n    d text,\n    s int static,\n    v text,\n"),
        "{first}"
    );
    node.run("DROP TABLE t").unwrap();
    node.run(&first).unwrap();
    assert_eq!(statement(&node), first);
}
