//! Compact tables: the behaviour that cannot be recorded from Cassandra.

use cql_lite::parser::parse_statements;

use super::harness::TestNode;
use crate::ddl::executable_description;

fn describe(node: &TestNode) -> String {
    node.services.metadata.schema().table("ks", "t").unwrap().create_statement(true)
}

#[test]
fn a_description_recreates_a_compact_table() {
    for (columns, alteration) in [
        ("k int PRIMARY KEY, value int, a text", "DROP a"),
        ("k int, a 'CompositeType(LongType)', b int, PRIMARY KEY (k, a, b)", "RENAME b TO c"),
        ("k int, a int, PRIMARY KEY (k, a)", "DROP COMPACT STORAGE"),
        ("k int PRIMARY KEY, a counter", "DROP COMPACT STORAGE"),
    ] {
        let node = TestNode::with_keyspace();
        let options = "COMPACT STORAGE AND comment = 'a\n*/ b'";
        node.run(&format!("CREATE TABLE t ({columns}) WITH {options}")).unwrap();
        node.run(&format!("ALTER TABLE t {alteration}")).unwrap();
        let description = describe(&node);

        let other = TestNode::with_keyspace();
        for statement in parse_statements(&description).unwrap() {
            other.run(statement.text).unwrap();
        }
        assert_eq!(describe(&other), description);
    }
}

#[test]
fn a_quote_cannot_end_the_class_name_of_a_composite() {
    let node = TestNode::with_keyspace();
    let class = "CompositeType(UserType(ks'';x,61,62:Int32Type))";
    node.run(&format!("CREATE TABLE t (k int PRIMARY KEY, v '{class}')")).unwrap();
    let description = describe(&node);

    let other = TestNode::with_keyspace();
    other.run(&description).unwrap();
    assert_eq!(describe(&other), description);
}

#[test]
fn a_name_or_literal_is_not_taken_for_the_comment_around_a_compact_table() {
    let text = ";/*\nWarning: Table (this should not be used to reproduce this schema)\n\n\n*/";
    for (column, comment) in [(text, ""), ("v", text)] {
        let node = TestNode::with_keyspace();
        let columns = format!("k int PRIMARY KEY, \"{column}\" int");
        node.run(&format!("CREATE TABLE t ({columns}) WITH comment = '{comment}'")).unwrap();
        let description = describe(&node);
        assert_eq!(executable_description(&description), description);
    }
}

#[test]
fn the_components_of_a_composite_count_towards_the_size_of_a_type() {
    let node = TestNode::with_keyspace();
    node.run(&format!("CREATE TYPE u (a 'CompositeType({})')", "LongType,".repeat(1_000))).unwrap();
    let create = format!("CREATE TYPE v (a tuple<{}>)", ["u"; 100].join(", "));
    let error = node.run(&create).err().unwrap();
    assert!(error.message.contains("component types"), "{}", error.message);
}
