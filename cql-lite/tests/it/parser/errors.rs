//! Syntax errors and their messages.
#![expect(clippy::panic, reason = "a test fails by panicking")]

use cql_lite::parse;
use cql_lite::parser::{NESTING_MAX, SyntaxError};

fn error(text: &str) -> SyntaxError {
    match parse(text) {
        Ok(statement) => panic!("{text} was parsed as {statement}"),
        Err(error) => error,
    }
}

#[test]
fn messages_match_cassandra() {
    let mut lines =
        include_str!("errors.txt").lines().filter(|line| !line.starts_with('#')).peekable();
    let (mut count, mut failures) = (0, String::new());
    while let Some(text) = lines.next() {
        let expected = lines.next().unwrap().trim_start();
        let message = match parse(text) {
            Ok(statement) => format!("no error: {statement}"),
            Err(error) => error.message,
        };
        if message != expected {
            failures.push_str(&format!("{text}\n  {message}\n  instead of\n  {expected}\n"));
        }
        count += 1;
    }
    assert!(failures.is_empty(), "{failures}");
    assert!(count >= 150, "only {count} statements");
}

#[test]
fn explain_accepts_only_reads_and_writes() {
    for text in ["EXPLAIN", "EXPLAIN TRUNCATE t", "EXPLAIN EXPLAIN SELECT * FROM t"] {
        assert!(error(text).message.contains("expecting SELECT, INSERT, UPDATE"), "{text}");
    }
}

#[test]
fn empty_input_is_an_error() {
    for text in ["", " \n", "-- only a comment", "/* and */ // nothing"] {
        assert_eq!(error(text).message, "line 0:-1 no viable alternative at input '<EOF>'");
    }
}

#[test]
fn lines_are_one_based_and_snippets_omit_newlines() {
    let error = error("SELECT *\nFROM t\n  WHERE a\r\n\t= 1 OR b = 2");
    assert_eq!((error.line, error.column), (4, 5));
    assert_eq!(error.near.as_deref(), Some("OR"));
    assert_eq!(error.expected, None);
    assert_eq!(
        error.message,
        "line 4:5 no viable alternative at input 'OR' (...t  WHERE a\r\t= 1 [OR]...)"
    );
}

#[test]
fn columns_count_utf16_code_units() {
    let error = error("SELECT '🙂é', FROM t");
    assert_eq!((error.line, error.column), (1, 14));
    assert!(error.message.starts_with("line 1:14 "), "{error}");
}

#[test]
fn errors_report_expected_token_and_position() {
    let missing = error("SELECT a b");
    assert_eq!(missing.expected.as_deref(), Some("K_FROM"));
    assert_eq!(missing.near.as_deref(), Some("b"));
    let at_eof = error("SELECT a");
    assert_eq!((at_eof.line, at_eof.column, at_eof.near), (1, 8, None));
    assert_eq!(at_eof.expected.as_deref(), Some("K_FROM"));
    let unclosed = error("SELECT * FROM t WHERE a = 'x\ny");
    assert_eq!((unclosed.line, unclosed.column, unclosed.near), (2, 1, None));
    assert_eq!(unclosed.expected.as_deref(), Some("'"));
}

#[test]
fn first_error_is_reported() {
    // The unknown keyword precedes the unclosed quote.
    assert!(error("SELEC 'x").message.contains("'SELEC'"));
    assert!(error("SELECT a FROM 'x").message.contains("mismatched character"));
    assert!(error("UPDATE t SET a = 1, a = 2 WHERE").message.contains("Multiple"));
}

#[test]
fn long_input_is_truncated_in_errors() {
    let long = "日".repeat(100_000);
    for text in [
        format!("SELECT a FROM '{long}'"),
        format!("SELECT a FROM t WHERE a = '{long}' b"),
        format!("CREATE KEYSPACE ks WITH tablets = {{'a': ['{long}']}}"),
        format!("CREATE KEYSPACE ks WITH replication = {{'a': [['{long}']]}}"),
        format!("SELECT a{}", "x".repeat(100_000)),
    ] {
        let error = error(&text);
        assert!(error.message.len() < 5_000 && error.near.is_none_or(|near| near.len() < 5_000));
    }
}

/// Wraps `inner` in `open` and `close`, `depth` times.
fn nest(open: &str, inner: &str, close: &str, depth: usize) -> String {
    format!("{}{inner}{}", open.repeat(depth), close.repeat(depth))
}

/// Returns statements that each nest one construct to `depth`.
fn nested(depth: usize) -> Vec<String> {
    let value =
        |open, close| format!("INSERT INTO t (a) VALUES ({})", nest(open, "1", close, depth));
    let select = |open, close| format!("SELECT {} FROM t", nest(open, "a", close, depth));
    let relation = format!("SELECT * FROM t WHERE {}", nest("(", "a = 1", ")", depth));
    let type_name =
        |open, close| format!("CREATE TABLE t (a {} PRIMARY KEY)", nest(open, "int", close, depth));
    vec![
        value("[", "]"),
        value("{", "}"),
        value("(", ")"),
        value("{1:", "}"),
        value("{a:", "}"),
        value("f(", ")"),
        value("(int)", ""),
        value("CAST(", " AS int)"),
        value("[1, (", ")]"),
        select("[", "]"),
        select("(", ")"),
        select("{", "}"),
        select("{a:", "}"),
        select("f(", ")"),
        select("(int)", ""),
        select("- ", ""),
        select("CAST(", " AS int)"),
        format!("SELECT a[{}] FROM t", nest("f(", "1", ")", depth)),
        relation,
        type_name("list<", ">"),
        type_name("map<int, ", ">"),
        type_name("frozen<tuple<", ">>"),
        format!("SELECT ({})a FROM t", nest("set<", "int", ">", depth)),
    ]
}

#[test]
fn deep_nesting_is_an_error() {
    for depth in [1_000, 100_000] {
        for text in nested(depth) {
            let message = error(&text).message;
            let start: String = text.chars().take(40).collect();
            let is_depth_error = message.ends_with("nested too deeply (more than 128 levels)");
            assert!(is_depth_error, "{start}: {message}");
        }
    }
}

/// Returns statements with a chain of `length` operators or subscripts.
fn chained(length: usize) -> Vec<String> {
    let select = |link: &str| format!("SELECT a{} FROM t", link.repeat(length));
    let value = |link: &str| format!("INSERT INTO t (a) VALUES (1{})", link.repeat(length));
    vec![
        select(" + a"),
        select(" * a"),
        select(".b"),
        select("[1]"),
        select("[1 .. ]"),
        format!("SELECT writetime(a{}) FROM t", "[1]".repeat(length)),
        value(" - 1"),
        value(" % 1"),
        format!("SELECT * FROM t WHERE a = 1{}", " + 1".repeat(length)),
        format!("UPDATE t SET b = 1{} WHERE a = 1", " + 1".repeat(length)),
        format!("DELETE FROM t WHERE a = 1 IF b = 1{}", " + 1".repeat(length)),
    ]
}

#[test]
fn chain_length_counts_as_depth() {
    // The chain starts at level one, and a bracketed operand adds another level.
    for text in chained(NESTING_MAX - 2) {
        let printed = parse(&text).unwrap().to_string();
        assert_eq!(parse(&printed).unwrap().to_string(), printed);
    }
    for length in [NESTING_MAX + 1, 100_000] {
        for text in chained(length) {
            let message = error(&text).message;
            let start: String = text.chars().take(40).collect();
            let is_depth_error = message.ends_with("nested too deeply (more than 128 levels)");
            assert!(is_depth_error, "{start}: {message}");
        }
    }
}

#[test]
fn nested_chain_depths_add_up() {
    let half = NESTING_MAX / 2 - 1;
    let chain = |inner: usize, outer: usize| {
        format!("SELECT (a{}){} FROM t", " + a".repeat(inner), " * a".repeat(outer))
    };
    assert!(parse(&chain(half, half)).is_ok());
    assert!(parse(&chain(half + 1, half)).is_err());
    assert!(parse(&chain(half, half + 1)).is_err());
    // Sibling chains do not add up.
    let list = vec![format!("1{}", " + 1".repeat(half)); 1000].join(", ");
    assert!(parse(&format!("INSERT INTO t (a) VALUES ([{list}])")).is_ok());
}

#[test]
fn moderate_nesting_is_accepted() {
    for text in nested(NESTING_MAX / 4) {
        let printed = parse(&text).unwrap().to_string();
        assert_eq!(parse(&printed).unwrap().to_string(), printed);
    }
}
