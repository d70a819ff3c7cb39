//! `BEGIN TRANSACTION`, where it extends or corrects Cassandra 6. `tests/compatibility/conformance/` has the rest.

use cql_lite::wire::{BoundValue, Consistency, ErrorKind, QueryOptions, ValuesBuilder};
use helenus_platform::random::{Random, SeededRandom};
use helenus_request::error::Result;

use super::harness::{QueryResult, TestNode};

const COLUMNS: &str = "(k int, c int, s int static, v int, b bigint, l list<int>, \
    m map<text, frozen<list<int>>>, PRIMARY KEY (k, c))";
const LET_A: &str = "LET a = (SELECT * FROM t WHERE k = 1 AND c = 1);";
const LET_MISSING: &str = "LET n = (SELECT * FROM t WHERE k = 9 AND c = 9);";

fn node() -> TestNode {
    let node = TestNode::with_keyspace();
    for table in ["t", "u"] {
        node.run(&format!("CREATE TABLE {table} {COLUMNS} WITH transactional_mode = 'full'"))
            .unwrap();
    }
    node.run("INSERT INTO t (k, c, v, b, m) VALUES (1, 1, 5, 6, {'x': [7, 8]})").unwrap();
    node
}

fn transact(node: &TestNode, body: &str) -> Result<QueryResult> {
    node.run(&format!("BEGIN TRANSACTION {body} COMMIT TRANSACTION"))
}

fn format_rows(result: &QueryResult) -> String {
    let rows: Vec<String> = result.literals().iter().map(|row| row.join(" ")).collect();
    rows.join("; ")
}

#[track_caller]
fn rows(node: &TestNode, query: &str) -> String {
    format_rows(&node.run(query).unwrap())
}

#[test]
fn conditions_combine_references() {
    let node = node();
    for (condition, expected) in [
        ("a.v < a.b", true),
        ("a.b - a.v = 1 AND (a.v + 1) * 2 = 12 AND a.v-1 = 4", true),
        ("a.m['x'][1] = 8 AND a.m['x'][2] IS NULL", true),
        ("a.v = 5 OR a.v = 6 AND a.v = 7", true),
        ("(a.v = 5 OR a.v = 6) AND a.v = 7", false),
        ("n.v != 1 OR n.v = n.v OR n.v < n.b OR n IS NOT NULL", false),
        ("n.v IS NOT NULL AND n.v + 1 != 1", false),
        ("a.v = 0 AND 1 / (a.v - 5) = 0", false),
    ] {
        let body = format!("{LET_A} {LET_MISSING} SELECT [applied]; IF {condition} THEN END IF");
        let result = transact(&node, &body).unwrap_or_else(|error| panic!("{condition}: {error}"));
        assert_eq!(format_rows(&result), expected.to_string(), "{condition}");
    }
}

#[test]
fn condition_without_select_returns_applied() {
    let node = node();
    let increment = "UPDATE t SET v += 1 WHERE k = 1 AND c = 1";
    for (body, result, value) in [
        (format!("IF a.v = 5 THEN {increment} END IF"), "true", "6"),
        (format!("IF a.v = 5 THEN {increment} END IF"), "false", "6"),
        (format!("IF a.v = 5 THEN ELSE {increment} END IF"), "false", "7"),
        (format!("SELECT a.v IF a.v = 7 THEN {increment} END IF"), "7", "8"),
    ] {
        assert_eq!(format_rows(&transact(&node, &format!("{LET_A} {body}")).unwrap()), result);
        assert_eq!(rows(&node, "SELECT v FROM t"), value);
    }
}

#[test]
fn only_the_first_matching_branch_is_applied() {
    let node = node();
    let body = format!(
        "{LET_A} SELECT [applied], a.v;
         IF a.v = 5 THEN UPDATE t SET v = a.v + 1 WHERE k = 1 AND c = 1;
         ELSE IF a.v < 7 THEN UPDATE t SET v = v - a.v + 7, l += [a.v] WHERE k = 1 AND c = 1;
         ELSE INSERT INTO u (k, c, v) VALUES (1, 1, a.v) USING TTL 60; END IF"
    );
    for expected in ["true 5", "false 6", "false 7"] {
        assert_eq!(rows(&node, "SELECT v FROM u"), "");
        assert_eq!(format_rows(&transact(&node, &body).unwrap()), expected);
    }
    assert_eq!(rows(&node, "SELECT v, l FROM t"), "7 [6]");
    assert_eq!(rows(&node, "SELECT v, ttl(v) FROM u"), "7 60");
}

/// Returns a statement on partition 2, in which `$` stands for the table. The reference `a.v`, which
/// is 5, exempts it from the rule against assigning a column twice.
fn random_write(random: &SeededRandom) -> String {
    let number = random.next_u64() % 4;
    let row = format!("k = 2 AND c = {}", random.next_u64() % 2);
    match random.next_u64() % 14 {
        0 | 1 => format!("INSERT INTO $ (k, c, v) VALUES (2, {}, a.v + {number})", number % 2),
        2 => format!("UPDATE $ SET v += {number}, s -= 1 WHERE {row}"),
        3 => format!("UPDATE $ SET v -= {number} WHERE k = 2 AND c IN (0, 1)"),
        4 => format!("UPDATE $ SET s = a.v - {number} WHERE k = 2"),
        5 => format!("UPDATE $ SET l = [{number}] WHERE {row}"),
        6 => format!("UPDATE $ SET l += [{number}] WHERE {row}"),
        7 => format!("UPDATE $ SET l = [{number}] + l WHERE {row}"),
        8 => format!("UPDATE $ SET l -= [{number}] WHERE {row}"),
        9 => format!("UPDATE $ SET m['{}'] = [a.v - {number}] WHERE {row}", number % 2),
        10 => format!("DELETE l FROM $ WHERE {row}"),
        11 => format!("DELETE FROM $ WHERE {row}"),
        12 => format!("DELETE FROM $ WHERE k = 2 AND c >= {}", number % 2),
        _ => "DELETE FROM $ WHERE k = 2".to_owned(),
    }
}

#[test]
fn statements_have_the_effect_of_consecutive_transactions() {
    let node = node();
    let random = SeededRandom::new(47);
    for _ in 0..60 {
        let mut body = LET_A.to_owned();
        for _ in 0..5 {
            let write = random_write(&random);
            let appended = format!("{body} {};", write.replace('$', "t"));
            match transact(&node, &format!("{LET_A} {};", write.replace('$', "u"))) {
                Ok(_) => body = appended,
                Err(error) => {
                    assert!(error.message.contains("missing value"), "{write}: {error}");
                    transact(&node, &appended).unwrap_err();
                }
            }
        }
        body += " INSERT INTO t (k, c) VALUES (3, 3);";
        transact(&node, &body).unwrap_or_else(|error| panic!("{body}: {error}"));
        let expected = rows(&node, "SELECT * FROM u WHERE k = 2");
        assert_eq!(rows(&node, "SELECT * FROM t WHERE k = 2"), expected, "{body}");
    }
}

#[test]
fn a_failed_transaction_writes_nothing() {
    let node = node();
    node.run("ALTER TABLE u ALTER v CHECK v < 10").unwrap();
    let write = "INSERT INTO t (k, c) VALUES (3, 3);";
    for (body, message) in [
        (format!("{LET_A} {write} UPDATE u SET v = a.v * 2 WHERE k = 1 AND c = 1;"), "v < 10"),
        (format!("SELECT 1 / (v - 5) FROM t WHERE k = 1; {write}"), "by zero"),
        (format!("{LET_A} SELECT a.l[-1]; {write}"), "list index"),
        (format!("{write} UPDATE t SET l[3] = 1 WHERE k = 1 AND c = 1;"), "list which is null"),
    ] {
        let error = transact(&node, &body).unwrap_err();
        assert!(error.message.contains(message), "{body}: {error}");
        assert_eq!(rows(&node, "SELECT k FROM t WHERE k = 3"), "", "{body}");
    }
}

#[test]
fn overflow_and_arithmetic_on_a_missing_value_write_nothing() {
    let node = node();
    node.run("ALTER TABLE t ADD (f float, y tinyint, note text, at timestamp)").unwrap();
    let row = "WHERE k = 1 AND c = 1";
    node.run(&format!("UPDATE t SET v = 2000000000, b = {}, f = 3e38, y = -128 {row}", i64::MIN))
        .unwrap();
    let before = rows(&node, "SELECT * FROM t");
    let set = |assignment: &str| format!("UPDATE t SET {assignment} {row};");
    let debit = "UPDATE u SET v = 1 WHERE k = 1 AND c = 1;";
    for (statement, message) in [
        (set("v += 200000000"), "v + 200000000 overflows the type int"),
        (set("v = v - -200000000"), "overflows the type int"),
        (set("b -= 1"), "overflows the type bigint"),
        (set("y -= 1"), "overflows the type tinyint"),
        (set("f += 3e38"), "overflows the type float"),
        (set("v = a.v * 2 / 2"), "a.v * 2 overflows the type int"),
        (set("b = a.b / -1"), "overflows the type bigint"),
        (set("b = -a.b"), "overflows the type bigint"),
        (set("y = abs(a.y)"), "overflows the type tinyint"),
        (set("v = exp(a.v)"), "overflows the type int"),
        (set("y = CAST(a.v AS tinyint)"), "overflows the type tinyint"),
        (set("b = CAST(a.f AS bigint)"), "overflows the type bigint"),
        (set("l += [a.v + a.v]"), "overflows the type int"),
        ("UPDATE t SET v += 1 WHERE k = 9 AND c = 9;".to_owned(), "v + 1 has a missing value"),
        (set("b = 1, s -= 1"), "missing value"),
        (set("note += 'a'"), "missing value"),
        (set("v += n.v"), "missing value"),
        (set("v -= null"), "missing value"),
        (set("v += blob_as_int(0x)"), "missing value"),
        (set("v = n.v + 1"), "n.v + 1 has a missing value"),
        (set("v = -n.v"), "missing value"),
        (set("at = a.at + 1d"), "missing value"),
    ] {
        let error = transact(&node, &format!("{LET_A} {LET_MISSING} {debit} {statement}"));
        let error = error.expect_err(&statement);
        assert!(*error.kind == ErrorKind::Invalid && error.message.contains(message), "{error}");
    }
    for (body, message) in [
        (format!("IF a.v + a.v < 0 THEN {debit} END IF"), "overflows"),
        (format!("IF n.v + 1 > 0 THEN ELSE {debit} END IF"), "missing value"),
        (format!("SELECT v + v FROM t {row}; {debit}"), "overflows"),
    ] {
        let error = transact(&node, &format!("{LET_A} {LET_MISSING} {body}")).expect_err(&body);
        assert!(error.message.contains(message), "{error}");
    }
    assert_eq!(rows(&node, "SELECT * FROM t"), before);
    assert_eq!(rows(&node, "SELECT * FROM u"), "");

    // These reach the limits, skip the arithmetic, or only return or copy a null.
    for body in [
        set("v += 147483647, y += 127"),
        format!("IF n.v IS NOT NULL THEN {} END IF", set("s += 1, v += null")),
        format!("SELECT s + v FROM t {row}; {}", set("b = CAST(n.v AS bigint)")),
    ] {
        transact(&node, &format!("{LET_MISSING} {body}")).expect(&body);
    }
    assert_eq!(rows(&node, "SELECT v, y, b FROM t"), "2147483647 -1 null");
}

#[test]
fn arithmetic_outside_a_transaction_wraps() {
    let node = node();
    let row = "WHERE k = 1 AND c = 1";
    node.run(&format!("UPDATE t SET v += 2147483647, s += 1 {row} IF EXISTS")).unwrap();
    assert_eq!(rows(&node, "SELECT v, s, v - 5 FROM t"), "-2147483644 null 2147483647");
}

#[test]
fn invalid_transactions_name_the_problem() {
    let node = node();
    node.run("CREATE TABLE counts (k int PRIMARY KEY, n counter)").unwrap();
    let keys: Vec<String> = (0..1025).map(|key| key.to_string()).collect();
    let many_partitions = format!("DELETE FROM t WHERE k IN ({});", keys.join(", "));
    let many_statements = "DELETE FROM t WHERE k = 1;".repeat(4097);
    for (body, message) in [
        ("UPDATE counts SET n += 1 WHERE k = 1;", "counter columns"),
        ("SELECT * FROM system.local WHERE key = 'local';", "virtual table"),
        ("SELECT a.v; IF a.v = null THEN END IF", "use IS NULL"),
        ("SELECT a.v; IF a.v = a.l THEN END IF", "Cannot compare v of type int with l"),
        ("SELECT a.l[a.v];", "cannot contain another reference"),
        ("UPDATE t SET v = a WHERE k = 1 AND c = 1;", "is not a value"),
        ("UPDATE t SET v += 1, v -= 2 WHERE k = 1 AND c = 1;", "twice"),
        ("INSERT INTO t (k, c) VALUES (1, a.v + 1);", "PRIMARY KEY column c"),
        ("DELETE FROM t USING TIMEOUT 1s WHERE k = 1;", "USING TIMEOUT"),
        (&many_partitions, "the maximum is 1024"),
        (&many_statements, "the maximum is 4096"),
    ] {
        let error = transact(&node, &format!("{LET_A} {body}")).unwrap_err();
        assert!(*error.kind == ErrorKind::Invalid && error.message.contains(message), "{error}");
    }
}

#[test]
fn a_prepared_transaction_depends_on_all_its_tables() {
    let node = node();
    // Beside a reference, `:amount` needs no type hint.
    let text = "BEGIN TRANSACTION LET a = (SELECT * FROM t WHERE k = :key AND c = 1); SELECT a.v; \
        INSERT INTO u (k, c, v) VALUES (:key, 1, a.v - :amount); COMMIT TRANSACTION";
    let prepared = node.prepare(text).unwrap();
    let mut values = ValuesBuilder::named();
    values.push_named("amount", BoundValue::Bytes(&[0, 0, 0, 2])).unwrap();
    values.push_named("key", BoundValue::Bytes(&[0, 0, 0, 1])).unwrap();
    let options = QueryOptions {
        values: values.values(),
        consistency: Consistency::LocalOne,
        serial_consistency: Some(Consistency::LocalSerial),
        ..QueryOptions::default()
    };
    assert_eq!(format_rows(&node.execute(&prepared, &options).unwrap()), "5");
    assert_eq!(rows(&node, "SELECT k, v FROM u"), "1 3");

    for table in ["t", "u"] {
        let prepared = node.prepare(text).unwrap();
        node.run(&format!("CREATE TABLE other_{table} (k int PRIMARY KEY)")).unwrap();
        assert!(prepared.is_current(&node.services.metadata.schema()));
        node.run(&format!("ALTER TABLE {table} ADD extra int")).unwrap();
        assert!(!prepared.is_current(&node.services.metadata.schema()));
    }
}

#[test]
fn explain_lists_reads_and_branches_without_running_them() {
    let node = node();
    let text = format!(
        "EXPLAIN BEGIN TRANSACTION {LET_A} IF a.v = 5 THEN DELETE FROM t WHERE k = 1; \
         ELSE UPDATE u SET v = a.v WHERE k = 2 AND c = 3; END IF COMMIT TRANSACTION"
    );
    let explanation = rows(&node, &text);
    for expected in [
        "'read' 'LET a from ks.t'",
        "'branch' 'ELSE'; 'statement' 'UPDATE of ks.u'; 'rows' 'c = 3'",
        "'reads 2 partitions, and may write 2 of them'",
    ] {
        assert!(explanation.contains(expected), "{explanation}");
    }
    assert_eq!(rows(&node, "SELECT v FROM t"), "5");
}

#[test]
fn reads_share_one_memory_limit() {
    let node = node();
    let columns = "(k int, c int, t text, PRIMARY KEY (k, c))";
    node.run(&format!("CREATE TABLE large {columns} WITH transactional_mode = 'full'")).unwrap();
    let value = "x".repeat(1 << 20);
    node.run(&format!("INSERT INTO large (k, c, t) VALUES (1, 1, '{value}')")).unwrap();
    let read = |index| format!("LET a{index} = (SELECT c FROM large WHERE k = 1 LIMIT 1);");
    let body = (0..200).map(read).collect::<Vec<_>>().concat();
    let error = transact(&node, &format!("{body} DELETE FROM t WHERE k = 1;")).unwrap_err();
    assert!(error.to_string().contains("bytes of memory"), "{error}");
    assert_eq!(rows(&node, "SELECT v FROM t"), "5");
}
