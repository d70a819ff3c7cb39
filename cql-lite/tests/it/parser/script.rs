//! Multi-statement scripts.

use cql_lite::ast::Statement;
use cql_lite::parser::{parse_statements, split_statements};

const SCRIPT: &str = "-- a script;
USE ks; ;
INSERT INTO t (a, b) VALUES (?, 'x;y'); /* ; */
BEGIN BATCH
  DELETE FROM t WHERE a = ?;
  UPDATE t SET b = ? WHERE a = ?;
APPLY BATCH;
SELECT \"a;b\" FROM t -- last; one
";

#[test]
fn script_parses_into_statements() {
    let statements = parse_statements(SCRIPT).unwrap();
    let texts: Vec<&str> = statements.iter().map(|statement| statement.text).collect();
    assert_eq!(
        texts,
        [
            "USE ks",
            "INSERT INTO t (a, b) VALUES (?, 'x;y')",
            "BEGIN BATCH\n  DELETE FROM t WHERE a = ?;\n  \
             UPDATE t SET b = ? WHERE a = ?;\nAPPLY BATCH",
            "SELECT \"a;b\" FROM t",
        ]
    );
    let lines: Vec<u32> = statements.iter().map(|statement| statement.position.line).collect();
    assert_eq!(lines, [2, 3, 4, 8]);
    let markers: Vec<usize> = statements
        .iter()
        .map(|statement| super::marker_indexes(&statement.statement).len())
        .collect();
    assert_eq!(markers, [0, 1, 3, 0]);
    for statement in &statements {
        assert_eq!(cql_lite::parse(statement.text).as_ref(), Ok(&statement.statement));
    }
}

#[test]
fn error_position_is_relative_to_script() {
    let error = parse_statements("USE a;\nUSE b;\n  USE 1;\nUSE c;").unwrap_err();
    assert_eq!((error.line, error.column), (3, 6));
    let error = parse_statements("USE a USE b").unwrap_err();
    assert!(error.message.starts_with("line 1:6 mismatched input 'USE' expecting ';'"), "{error}");
    assert_eq!(parse_statements(" ; ; "), Ok(Vec::new()));
    assert!(matches!(
        parse_statements("LIST USERS").unwrap().as_slice(),
        [only] if only.statement == Statement::ListUsers
    ));
}

#[test]
fn split_only_at_terminating_semicolons() {
    let split = split_statements(SCRIPT);
    assert_eq!(split.complete.len(), 3);
    assert_eq!(split.rest, "SELECT \"a;b\" FROM t");
    let parsed = parse_statements(SCRIPT).unwrap();
    for (split_text, parsed) in split.complete.iter().zip(&parsed) {
        assert_eq!(*split_text, parsed.text);
    }
}

#[test]
fn incomplete_statement_is_returned_as_rest() {
    for (text, complete, rest) in [
        ("", 0, ""),
        (" ;; -- nothing", 0, ""),
        ("USE a;", 1, ""),
        ("USE a; USE", 1, "USE"),
        ("USE a; SELECT 'x; \n", 1, "SELECT 'x;"),
        ("SELECT $$a;", 0, "SELECT $$a;"),
        ("SELECT /* ; ", 0, "SELECT /* ;"),
        ("BEGIN BATCH DELETE FROM t WHERE a = 1;", 0, "BEGIN BATCH DELETE FROM t WHERE a = 1;"),
        ("BEGIN BATCH APPLY BATCH; x y;", 2, ""),
        ("explain BEGIN BATCH a; b; APPLY BATCH; x", 1, "x"),
        ("BEGIN TRANSACTION SELECT a.commit; x;", 0, "BEGIN TRANSACTION SELECT a.commit; x;"),
        ("BEGIN TRANSACTION a; b; commit /* ; */ Transaction; x", 1, "x"),
        ("EXPLAIN BEGIN TRANSACTION IF a THEN b; END IF COMMIT TRANSACTION; x;", 2, ""),
        ("BEGIN TRANSACTION SELECT a.commit COMMIT TRANSACTION; x", 1, "x"),
        ("SELECT explain BEGIN; x", 1, "x"),
        ("not cql at all;", 1, ""),
    ] {
        let split = split_statements(text);
        assert_eq!((split.complete.len(), split.rest), (complete, rest), "{text}");
    }
}
