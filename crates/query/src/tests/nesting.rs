//! What nests as deep as it may goes all the way: parsed, prepared, executed and dropped, on the
//! stack of a test's thread, which is as large as that of a node's threads.

use cql_lite::parser::NESTING_MAX;

use super::harness::Node;

fn node() -> Node {
    let node = Node::with_keyspace();
    node.run("CREATE TABLE t (k int PRIMARY KEY, v int, m map<int, int>)").unwrap();
    node.run("INSERT INTO t (k, v, m) VALUES (1, 1, {1: 1, 2: 2})").unwrap();
    node
}

/// Statements with so many operators, or steps into a value, in a row.
fn chained(length: usize) -> Vec<String> {
    let sum = |operand: &str| format!("{operand}{}", format!(" + {operand}").repeat(length));
    vec![
        format!("SELECT {} AS x FROM t", sum("k")),
        format!("SELECT k{} FROM t", " * 1".repeat(length)),
        format!("SELECT m{} FROM t", "[1..]".repeat(length)),
        format!("SELECT writetime(m{}) FROM t", "[1..]".repeat(length)),
        format!("SELECT k FROM t WHERE k = {}", sum("1")),
        format!("SELECT k FROM t WHERE v > {} ALLOW FILTERING", sum("1")),
        format!("INSERT INTO t (k, v) VALUES (2, {})", sum("1")),
        format!("UPDATE t SET v = {} WHERE k = 1 IF v != {}", sum("1"), sum("2")),
    ]
}

#[test]
fn chains_work_up_to_the_limit_and_are_refused_past_it() {
    let node = node();
    for text in chained(NESTING_MAX - 2) {
        node.run(&text).unwrap();
    }
    let answer = node.run("SELECT v FROM t WHERE k = 2");
    assert_eq!(answer.unwrap().literals(), [["127"]]);
    for length in [NESTING_MAX + 1, 5000] {
        for text in chained(length) {
            let message = node.run(&text).unwrap_err().message;
            let told = message.ends_with("nested too deeply (more than 128 levels)");
            assert!(told, "{}: {message}", &text[..40]);
        }
    }
}

#[test]
fn calls_and_operators_work_nested_up_to_the_limit() {
    let node = node();
    let around = |open: &str, inside: &str, close: &str| {
        // Two operators and what is around them are three levels.
        let depth = if close.contains('+') { NESTING_MAX / 3 } else { NESTING_MAX - 3 };
        format!("{}{inside}{}", open.repeat(depth), close.repeat(depth))
    };
    for text in [
        format!("SELECT {} FROM t", around("(", "k", " * 1 + 0)")),
        format!("SELECT {} FROM t", around("- ", "k", "")),
        format!("SELECT {} FROM t", around("abs(", "k", ")")),
        format!("SELECT max({}) FROM t GROUP BY k", around("(", "k", " + 1)")),
        format!("SELECT k FROM t WHERE k = {}", around("abs(", "1", ")")),
        format!("INSERT INTO t (k, v) VALUES (2, {})", around("abs(", "1", " * 1 + 0)")),
    ] {
        node.run(&text).unwrap();
    }
}

/// A type is written out in full wherever it is used, so a chain of small ones makes a large one.
#[test]
fn types_of_types_are_bounded_in_depth_and_size() {
    let make = |fields: &dyn Fn(usize) -> String| {
        let node = Node::with_keyspace();
        node.run("CREATE TYPE t0 (a int)").unwrap();
        let refused = (1..100).find_map(|index| {
            node.run(&format!("CREATE TYPE t{index} ({})", fields(index - 1))).err()
        });
        (refused.unwrap().message, node)
    };
    let (message, node) = make(&|before| format!("a frozen<t{before}>"));
    assert_eq!(message, "Types cannot be nested more than 64 levels deep");
    // Nor do types grow from the inside.
    node.run("CREATE TYPE u (a frozen<t9>)").unwrap();
    node.run("CREATE TYPE w (a int)").unwrap();
    node.run("CREATE TABLE t (k int PRIMARY KEY, v frozen<t20>)").unwrap();
    node.run("CREATE TYPE x0 (a frozen<w>)").unwrap();
    for index in 1..20 {
        let before = index - 1;
        node.run(&format!("CREATE TYPE x{index} (a frozen<x{before}>)")).unwrap();
    }
    let error = node.run("ALTER TYPE w ADD b frozen<t20>").unwrap_err();
    assert_eq!(error.message, message);
    let (message, _) = make(&|before| format!("a frozen<t{before}>, b frozen<t{before}>"));
    assert_eq!(message, "A type cannot have more than 65536 parts");
}
