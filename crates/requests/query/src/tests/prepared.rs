//! Prepared statements: bind marker metadata and bound values.

use cql_lite::types::CqlType;
use cql_lite::wire::{
    BoundValue, Consistency, ProtocolVersion, QueryOptions, Values, ValuesBuilder,
};
use helenus_platform::codec::Put;
use helenus_request::dialect::Dialect;

use super::harness::TestNode;
use crate::statement_id;

fn node() -> TestNode {
    let node = TestNode::with_keyspace();
    for statement in [
        "CREATE TABLE t (a int, b text, c int, d int, s int static, v int, l list<int>, \
         m map<text, int>, PRIMARY KEY ((a, b), c, d))",
        "CREATE TABLE one (k int PRIMARY KEY, v int, w text)",
    ] {
        node.run(statement).unwrap();
    }
    node
}

#[test]
fn marker_names_and_types_match_cassandra() {
    let node = node();
    let cases = [
        ("SELECT * FROM t WHERE a = ? AND b = ?", "a int, b text", "0 1"),
        ("SELECT * FROM t WHERE b = ? AND a = ?", "b text, a int", "1 0"),
        ("SELECT * FROM t WHERE a = ? AND b = 'x'", "a int", ""),
        ("SELECT * FROM t WHERE a IN ? AND b = ?", "in(a) list<int>, b text", ""),
        ("SELECT * FROM one WHERE k = ? LIMIT ?", "k int, [limit] int", "0"),
        (
            "SELECT * FROM t PER PARTITION LIMIT ? LIMIT ?",
            "[per_partition_limit] int, [limit] int",
            "",
        ),
        (
            "SELECT * FROM one WHERE token(k) > ? AND token(k) <= ?",
            "partition key token bigint, partition key token bigint",
            "",
        ),
        (
            "SELECT * FROM t WHERE a = ? AND b = ? AND (c, d) > (?, ?)",
            "a int, b text, c int, d int",
            "0 1",
        ),
        (
            "SELECT * FROM t WHERE a = ? AND b = ? AND (c, d) > ?",
            "a int, b text, (c,d) frozen<tuple<int, int>>",
            "0 1",
        ),
        (
            "SELECT * FROM t WHERE a = ? AND b = ? AND (c, d) IN ?",
            "a int, b text, in(c,d) list<frozen<tuple<int, int>>>",
            "0 1",
        ),
        (
            "SELECT * FROM t WHERE a = ? AND b = ? AND c IN (?, ?)",
            "a int, b text, c int, c int",
            "0 1",
        ),
        ("SELECT * FROM t WHERE l CONTAINS ? ALLOW FILTERING", "value(l) int", ""),
        ("SELECT * FROM t WHERE m[?] = ? ALLOW FILTERING", "key(m) text, value(m) int", ""),
        (
            "INSERT INTO one (k, v) VALUES (?, ?) USING TTL ? AND TIMESTAMP ?",
            "k int, v int, [ttl] int, [timestamp] bigint",
            "0",
        ),
        ("INSERT INTO one (k, v, w) VALUES (:x, :y, :x)", "x int, y int, x text", "0"),
        ("INSERT INTO one JSON ?", "[json] text", ""),
        (
            "UPDATE t SET l[?] = ?, m[?] = ?, v = ? WHERE a = ? AND b = ? AND c = ? AND d = ?",
            "idx(l) int, value(l) int, key(m) text, value(m) int, v int, a int, b text, c int, \
             d int",
            "5 6",
        ),
        (
            "UPDATE one SET v = ? WHERE k = ? IF v = ? AND w IN ?",
            "v int, k int, v int, in(w) list<text>",
            "1",
        ),
        ("DELETE FROM one USING TIMESTAMP ? WHERE k = ?", "[timestamp] bigint, k int", "1"),
        (
            "BEGIN BATCH USING TIMESTAMP ? INSERT INTO one (k, v) VALUES (?, ?); \
             UPDATE one SET v = ? WHERE k = ?; APPLY BATCH",
            "[timestamp] bigint, k int, v int, v int, k int",
            "",
        ),
    ];
    for (cql, markers, keys) in cases {
        let prepared = node.prepare(cql).unwrap();
        let actual: Vec<String> = prepared
            .markers
            .iter()
            .map(|marker| format!("{} {}", marker.name, marker.ty))
            .collect();
        assert_eq!(actual.join(", "), markers, "{cql}");
        let actual: Vec<String> = prepared.key_indexes.iter().map(u16::to_string).collect();
        assert_eq!(actual.join(" "), keys, "{cql}");
    }
}

#[test]
fn statement_id_hashes_keyspace_and_text() {
    let prepared = node().prepare("SELECT * FROM one").unwrap();
    let id = |keyspace, dialect| statement_id(keyspace, "SELECT * FROM one", dialect);
    assert_eq!(prepared.id, id(Some("ks"), Dialect::Helenus));
    assert_eq!(prepared.id, id(Some("ks"), Dialect::Cassandra5));
    assert_ne!(prepared.id, id(Some("ks"), Dialect::ScyllaDb));
    assert_ne!(prepared.id, id(None, Dialect::Helenus));
    // md5("ksSELECT * FROM one")
    let hex: String = prepared.id.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex.len(), 32);
    assert_eq!(prepared.columns.as_ref().unwrap()[1].ty, CqlType::Int);
}

fn int(value: i32) -> Vec<u8> {
    let mut bytes = Vec::new();
    bytes.put_i32_be(value);
    bytes
}

fn run(node: &TestNode, cql: &str, values: &[BoundValue<'_>]) -> Result<Vec<String>, String> {
    let prepared = node.prepare(cql).map_err(|error| error.message)?;
    let mut builder = ValuesBuilder::positional();
    values.iter().for_each(|value| builder.push(*value).unwrap());
    let options = QueryOptions { values: builder.values(), ..QueryOptions::default() };
    let response = node.execute(&prepared, &options).map_err(|error| error.message)?;
    Ok(response.literals().iter().map(|row| row.join(" | ")).collect())
}

#[test]
fn null_deletes_and_unset_is_ignored() {
    let node = node();
    let insert = "INSERT INTO one (k, v, w) VALUES (?, ?, ?)";
    let select = "SELECT v, w FROM one WHERE k = 1";
    let (one, five) = (int(1), int(5));
    let key = BoundValue::Bytes(&one);
    run(&node, insert, &[key, BoundValue::Bytes(&five), BoundValue::Bytes(b"w")]).unwrap();
    run(&node, insert, &[key, BoundValue::Unset, BoundValue::Null]).unwrap();
    assert_eq!(run(&node, select, &[]).unwrap(), ["5 | null"]);
    let update = "UPDATE one USING TTL ? SET v = ? WHERE k = ?";
    let six = int(6);
    run(&node, update, &[BoundValue::Unset, BoundValue::Bytes(&six), key]).unwrap();
    assert_eq!(run(&node, "SELECT v, ttl(v) FROM one", &[]).unwrap(), ["6 | null"]);
    assert_eq!(
        run(&node, "SELECT v FROM one LIMIT ?", &[BoundValue::Unset]).unwrap(),
        ["6"],
        "an unset limit means no limit"
    );
}

#[test]
fn invalid_values_are_rejected() {
    let node = node();
    let insert = "INSERT INTO one (k, v) VALUES (?, ?)";
    let one = int(1);
    let key = BoundValue::Bytes(&one);
    let cases: [(&[BoundValue<'_>], &str); 6] = [
        (&[key], "there were 2 markers(?) in CQL but 1 bound variables"),
        (&[key, BoundValue::Bytes(b"abc")], "Expected 4 or 0 byte int (3)"),
        (&[BoundValue::Null, key], "Invalid null value in condition for column k"),
        (&[BoundValue::Unset, key], "Invalid unset value for column k"),
        (&[BoundValue::Bytes(b""), key], "Key may not be empty"),
        (&[BoundValue::Bytes(b"12345"), key], "Expected 4 or 0 byte int (5)"),
    ];
    for (values, message) in cases {
        assert_eq!(run(&node, insert, values).unwrap_err(), message);
    }
    node.run("CREATE TABLE b (k blob PRIMARY KEY)").unwrap();
    let long_key = vec![1; 65_536];
    assert_eq!(
        run(&node, "INSERT INTO b (k) VALUES (?)", &[BoundValue::Bytes(&long_key)]).unwrap_err(),
        "Key length of 65536 is longer than maximum of 65535"
    );
    let list = "SELECT * FROM one WHERE k IN ?";
    assert_eq!(
        run(&node, list, &[BoundValue::Bytes(&[0, 0, 0, 1, 0, 0, 0, 3, 1, 2, 3])]).unwrap_err(),
        "Expected 4 or 0 byte int (3)"
    );
    assert!(run(&node, list, &[BoundValue::Bytes(&[0xff; 4])]).is_err());
    assert!(run(&node, list, &[BoundValue::Bytes(&[0x7f, 0xff, 0xff, 0xff])]).is_err());
}

#[test]
fn named_values_bind_by_name() {
    let node = node();
    let prepared = node.prepare("INSERT INTO one (k, v) VALUES (:key, :value)").unwrap();
    let (one, two) = (int(1), int(2));
    let mut builder = ValuesBuilder::named();
    builder.push_named("value", BoundValue::Bytes(&two)).unwrap();
    builder.push_named("key", BoundValue::Bytes(&one)).unwrap();
    let options = QueryOptions { values: builder.values(), ..QueryOptions::default() };
    node.execute(&prepared, &options).unwrap();
    assert_eq!(run(&node, "SELECT k, v FROM one", &[]).unwrap(), ["1 | 2"]);
    let mut builder = ValuesBuilder::named();
    builder.push_named("key", BoundValue::Bytes(&one)).unwrap();
    let options = QueryOptions { values: builder.values(), ..QueryOptions::default() };
    let error = node.execute(&prepared, &options).unwrap_err();
    assert_eq!(error.message, "there were 2 markers(?) in CQL but 1 bound variables");
}

#[test]
fn invalid_consistency_levels_are_rejected() {
    let node = node();
    let check = |cql: &str, consistency, serial| {
        let prepared = node.prepare(cql).unwrap();
        let options = QueryOptions {
            consistency,
            serial_consistency: serial,
            values: Values::EMPTY,
            ..QueryOptions::default()
        };
        node.execute(&prepared, &options).map(|_| ()).map_err(|error| error.message)
    };
    assert_eq!(
        check("SELECT * FROM one", Consistency::Any, None).unwrap_err(),
        "ANY ConsistencyLevel is only supported for writes"
    );
    let insert = "INSERT INTO one (k, v) VALUES (1, 1)";
    assert_eq!(
        check(insert, Consistency::Serial, None).unwrap_err(),
        "You must use conditional updates for serializable writes"
    );
    let conditional = "INSERT INTO one (k, v) VALUES (1, 1) IF NOT EXISTS";
    assert_eq!(
        check(conditional, Consistency::One, Some(Consistency::Quorum)).unwrap_err(),
        "Invalid consistency for conditional update. Must be one of SERIAL or LOCAL_SERIAL"
    );
    assert!(check(conditional, Consistency::One, Some(Consistency::LocalSerial)).is_ok());
}

#[test]
fn plan_is_valid_until_its_table_changes() {
    let node = node();
    let prepared = node.prepare("SELECT * FROM one").unwrap();
    let other_statement = node.prepare("SELECT * FROM t").unwrap();
    node.run("ALTER TABLE one ADD x int").unwrap();
    let schema = node.services.metadata.schema();
    assert!(!prepared.is_current(&schema));
    assert!(other_statement.is_current(&schema));
    let reprepared = node.prepare("SELECT * FROM one").unwrap();
    assert_eq!(reprepared.id, prepared.id);
    assert_ne!(reprepared.metadata_id, prepared.metadata_id);
    let columns = reprepared.encoded_columns(ProtocolVersion::V4);
    assert_eq!(columns.len(), 4);
}

#[test]
fn bound_in_list_matches_same_rows_as_single_values() {
    let node = node();
    node.run("CREATE TABLE sets (k int, c frozen<set<int>>, v int, PRIMARY KEY (k, c))").unwrap();
    node.run("INSERT INTO sets (k, c, v) VALUES (1, {1, 2}, 3)").unwrap();
    let list = |elements: &[&[u8]]| {
        let mut bytes = int(i32::try_from(elements.len()).unwrap());
        for element in elements {
            bytes.extend(int(i32::try_from(element.len()).unwrap()));
            bytes.extend(*element);
        }
        bytes
    };
    // A client may send set elements in any order.
    let values = list(&[&list(&[&int(2), &int(1)])]);
    let update = "UPDATE sets SET v = 4 WHERE k = 1 AND c IN ?";
    run(&node, update, &[BoundValue::Bytes(&values)]).unwrap();
    assert_eq!(run(&node, "SELECT c, v FROM sets", &[]).unwrap(), ["{1, 2} | 4"]);
}
