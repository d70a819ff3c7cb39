//! Adversarial input: the parser never panics and runs in linear time.

use std::time::Duration;

use cql_lite::parse;
use cql_lite::parser::{parse_statements, split_statements};
use helenus_platform::clock::{Clock, RealClock};
use proptest::prelude::*;

use super::roundtrip::{Generated, generated};
use super::statements;

/// Runs every parser entry point on `text`, ignoring syntax errors.
fn parse_all(text: &str) {
    if let Ok(statement) = parse(text) {
        // Anything that parses must round-trip through the printer.
        let printed = statement.to_string();
        assert_eq!(parse(&printed).as_ref(), Ok(&statement), "{text}\n{printed}");
    }
    let _ = parse_statements(text);
    let split = split_statements(text);
    assert!(split.complete.iter().map(|part| part.len()).sum::<usize>() <= text.len());
}

#[test]
fn statement_prefixes_do_not_panic() {
    for text in statements::all() {
        for (end, _) in text.char_indices() {
            parse_all(text.get(..end).unwrap());
        }
    }
}

#[test]
fn removing_one_token_does_not_panic() {
    for text in statements::all() {
        let words: Vec<&str> = text.split_inclusive([' ', ',', '(', ')']).collect();
        for removed in 0..words.len() {
            let mut words = words.clone();
            words.remove(removed);
            parse_all(&words.concat());
        }
    }
}

/// Fragments that form near-valid statements when concatenated.
const FRAGMENTS: [&str; 48] = [
    "SELECT ",
    "FROM ",
    "WHERE ",
    "INSERT INTO ",
    "VALUES ",
    "UPDATE ",
    "SET ",
    "DELETE ",
    "BEGIN BATCH ",
    "APPLY BATCH",
    "CREATE TABLE ",
    "PRIMARY KEY ",
    "ALTER TABLE ",
    "ADD ",
    "GRANT ",
    "ON ",
    "TO ",
    "LIST ",
    "DESCRIBE ",
    "IN ",
    "AND ",
    "AS ",
    "token",
    "count",
    "json ",
    "int ",
    "list<",
    "> ",
    "a ",
    "b",
    ".",
    "..",
    ",",
    ";",
    "(",
    ")",
    "[",
    "]",
    "{",
    "}",
    ":",
    "?",
    "=",
    "- ",
    "1 ",
    "'x' ",
    "\"Y\" ",
    "/*",
];

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, cases: 2000,
        ..ProptestConfig::default() })]

    #[test]
    fn arbitrary_text_does_not_panic(text in any::<String>()) {
        parse_all(&text);
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        parse_all(&String::from_utf8_lossy(&bytes));
    }

    #[test]
    fn fragment_sequences_do_not_panic(
        pieces in proptest::collection::vec(proptest::sample::select(&FRAGMENTS[..]), 0..40)
    ) {
        parse_all(&pieces.concat());
    }

    #[test]
    fn replacing_one_character_does_not_panic(
        Generated(statement) in generated(),
        index in any::<prop::sample::Index>(),
        replacement in any::<char>(),
    ) {
        let mut text: Vec<char> = statement.to_string().chars().collect();
        let index = index.index(text.len());
        text[index] = replacement;
        parse_all(&text.iter().collect::<String>());
        text.truncate(index);
        parse_all(&text.iter().collect::<String>());
    }
}

/// Returns long inputs, each repeating one construct `count` times.
fn long_inputs(count: usize) -> Vec<String> {
    let insert = |inner: String| format!("INSERT INTO t (a) VALUES ({inner})");
    let list = |element: &str| insert(format!("[{}]", vec![element; count].join(", ")));
    vec![
        list("1"),
        list("'some text, it''s quoted'"),
        list("(int)1"),
        list("('x')"),
        list("(f(1))"),
        list("{a: 1}"),
        list("?"),
        insert(format!("'{}'", "x''\n".repeat(count))),
        insert(format!("0x{}", "ab".repeat(count))),
        insert(vec!["1"; count].join(" + ")),
        insert(vec!["f(1)"; count].join(" * ")),
        format!("SELECT {} FROM t", vec!["a"; count].join(", ")),
        format!("SELECT {} FROM t", vec!["(a)"; count].join(", ")),
        format!("SELECT {} FROM t", vec!["(map<int, frozen<b>>)(a)"; count].join(", ")),
        format!("SELECT a{} FROM t", ".b[1]".repeat(count)),
        format!("SELECT * FROM t WHERE {}", vec!["a = 1"; count].join(" AND ")),
        format!("UPDATE t SET {} WHERE k = 1", vec!["a['x'] = 1"; count].join(", ")),
        format!("BEGIN BATCH {} APPLY BATCH", "INSERT INTO t (a) VALUES (1); ".repeat(count)),
        format!("ALTER ROLE r WITH {}", vec!["ACCESS TO ALL DATACENTERS"; count].join(" AND ")),
        format!("SELECT * FROM t{}", ";".repeat(count)),
        format!("{}SELECT * FROM t", "-- a comment\n/* and another */ ".repeat(count)),
        // These fail, most of them at the end.
        insert(format!("'{}", "x''\n".repeat(count))),
        insert(format!("{} b", vec!["1"; count].join(" + "))),
        format!("SELECT {} FROM", vec!["(a)"; count].join(", ")),
        format!("SELECT {}", "(a ".repeat(count)),
        format!("SELECT * FROM t WHERE {}", "(a, ".repeat(count)),
        insert("(tuple<int, ".repeat(count)),
        insert("{(a)".repeat(count)),
        "\"".repeat(2 * count + 1),
        "$".repeat(count),
        "/*".repeat(count),
        "a".repeat(count),
        "- ".repeat(count),
    ]
}

#[test]
fn parse_time_is_linear() {
    let clock = RealClock::new();
    let time = |text: &str| {
        let start = clock.monotonic();
        let _ = parse(text);
        clock.monotonic() - start
    };
    for text in long_inputs(100_000) {
        // Each takes tens of milliseconds; anything quadratic takes at least half a minute.
        let elapsed = time(&text);
        let start: String = text.chars().take(60).collect();
        assert!(elapsed < Duration::from_secs(10), "{start}: {} bytes in {elapsed:?}", text.len());
    }
}
