//! Guardrail warnings, rejections and their messages.

mod definitions;

use cql_lite::wire::{
    BoundValue, Consistency, ErrorKind, Failures, QueryOptions, ResponseCounts, ValuesBuilder,
    failure_reason,
};
use helenus_config::Section;
use helenus_request::guardrails::{GuardrailConfig, Guardrails};

use super::harness::TestNode;

/// Returns a node with a keyspace and the given `[guardrails]` settings.
fn node(settings: &[(&str, &str)]) -> TestNode {
    let mut node = TestNode::with_keyspace();
    set_guardrails(&mut node, settings);
    node
}

fn set_guardrails(node: &mut TestNode, settings: &[(&str, &str)]) {
    let mut config = GuardrailConfig::default();
    for (key, value) in settings {
        config.keys().set(&format!("guardrails.{key}"), value).unwrap();
    }
    config.keys().check_conflicts().unwrap();
    node.services.guardrails.set(Guardrails::new(config));
}

/// Returns the warnings of a statement that must succeed.
fn warnings(node: &TestNode, cql: &str) -> Vec<String> {
    node.run(cql).unwrap_or_else(|error| panic!("{cql}: {error}")).warnings
}

/// Returns the error message of a statement that a guardrail must reject.
fn rejection(node: &TestNode, cql: &str) -> String {
    let error = node.run(cql).map(|response| panic!("{cql}: {response:?}")).unwrap_err();
    assert_eq!(*error.kind, ErrorKind::Invalid, "{cql}");
    error.message
}

fn violation_message(name: &str, message: &str) -> String {
    format!("Guardrail {name} violated: {message}")
}

/// Creates table `t` with one partition of `rows` rows, and deletes the odd ones.
fn create_table_with_tombstones(node: &TestNode, rows: usize) {
    node.run("CREATE TABLE t (k int, c int, v int, PRIMARY KEY (k, c))").unwrap();
    for c in 0..rows {
        node.run(&format!("INSERT INTO t (k, c, v) VALUES (1, {c}, {c})")).unwrap();
        if c % 2 == 1 {
            node.run(&format!("DELETE FROM t WHERE k = 1 AND c = {c}")).unwrap();
        }
    }
}

#[test]
fn snapshot_of_a_transactional_table_warns_of_tombstones() {
    let node = node(&[("tombstone_warn_threshold", "2")]);
    let options = "WITH transactional_mode = 'full'";
    node.run(&format!("CREATE TABLE t (k int, c int, PRIMARY KEY (k, c)) {options}")).unwrap();
    node.run("DELETE FROM t WHERE k IN (1, 2) AND c IN (1, 2)").unwrap();
    let query = "SELECT * FROM t WHERE k IN (1, 2)";
    assert_eq!(warnings(&node, query), [""; 0]);
    node.run("DELETE FROM t WHERE k = 1 AND c = 3").unwrap();
    assert!(warnings(&node, query).concat().contains("3 tombstone cells"));
}

#[test]
fn range_deletion_of_a_conditional_batch_shadows_its_other_tombstones() {
    let node = node(&[("tombstone_warn_threshold", "1")]);
    create_table_with_tombstones(&node, 1);
    let batch = "BEGIN BATCH UPDATE t SET v = null WHERE k = 1 AND c = 0 IF v = 0; \
                 DELETE FROM t WHERE k = 1 AND c = 1; DELETE FROM t WHERE k = 1 AND c < 5; APPLY BATCH";
    node.run(batch).unwrap();
    let warning = warnings(&node, "SELECT * FROM t").concat();
    assert!(warning.contains(" 2 tombstone cells"), "{warning}");
}

#[test]
fn tombstone_thresholds_warn_then_fail() {
    let settings = [("tombstone_warn_threshold", "20"), ("tombstone_failure_threshold", "40")];
    let mut node = node(&settings);
    create_table_with_tombstones(&node, 50);
    assert_eq!(warnings(&node, "SELECT * FROM t WHERE k = 1 AND c < 40"), [""; 0]);
    let query = "SELECT c FROM t WHERE k = 1 AND c < 42";
    assert_eq!(
        warnings(&node, query),
        [format!(
            "Read 21 live rows and 21 tombstone cells for query {query}; token \
             -4069959284402364209 (see tombstone_warn_threshold)"
        )]
    );
    set_guardrails(
        &mut node,
        &[("tombstone_warn_threshold", "-1"), ("tombstone_failure_threshold", "24")],
    );
    for query in [
        "SELECT * FROM t",
        "SELECT * FROM t WHERE k = 1",
        "SELECT * FROM t WHERE k IN (1, 2)",
        "SELECT * FROM t WHERE k = 1 ORDER BY c DESC",
        "SELECT count(*) FROM t",
    ] {
        let error = node.run(query).unwrap_err();
        let message = "Operation failed - received 0 responses and 1 failures: \
                       READ_TOO_MANY_TOMBSTONES from /127.0.0.1:7000";
        assert_eq!(error.message, message, "{query}");
        let reason = failure_reason::READ_TOO_MANY_TOMBSTONES;
        let expected_kind = ErrorKind::ReadFailure {
            counts: ResponseCounts { consistency: Consistency::One, received: 0, block_for: 1 },
            failures: Failures { count: 1, reasons: vec![([127, 0, 0, 1].into(), reason)] },
            data_present: false,
        };
        assert_eq!(*error.kind, expected_kind, "{query}");
    }
    let conditional = "UPDATE t SET v = 1 WHERE k = 1 AND c = 60 IF v = 2";
    assert_eq!(warnings(&node, conditional), [""; 0], "missing row");
    set_guardrails(
        &mut node,
        &[("tombstone_warn_threshold", "-1"), ("tombstone_failure_threshold", "-1")],
    );
    assert_eq!(warnings(&node, "SELECT * FROM t"), [""; 0]);
}

#[test]
fn tombstones_beyond_the_limit_of_groups_do_not_warn() {
    let node = node(&[("tombstone_warn_threshold", "10")]);
    create_table_with_tombstones(&node, 50);
    for scope in ["", "WHERE k = 1"] {
        let warns = |limit| {
            let query = format!("SELECT count(v) FROM t {scope} GROUP BY k, c LIMIT {limit}");
            warnings(&node, &query).iter().any(|warning| warning.contains("tombstone"))
        };
        assert_eq!([warns(10), warns(11)], [false, true], "{scope}");
    }
}

#[test]
fn tombstone_failure_stops_the_read_immediately() {
    let node = node(&[("tombstone_warn_threshold", "10"), ("tombstone_failure_threshold", "20")]);
    node.run("CREATE TABLE t (k int, c int, PRIMARY KEY (k, c))").unwrap();
    for c in 0..2000 {
        node.run(&format!("DELETE FROM t WHERE k = 1 AND c = {c}")).unwrap();
    }
    let tombstones_scanned = || node.services.replica.engine().metrics().read_tombstones.get();
    let initial_count = tombstones_scanned();
    node.run("SELECT * FROM t WHERE k = 1").unwrap_err();
    assert!(
        tombstones_scanned() - initial_count <= 42,
        "{} tombstones",
        tombstones_scanned() - initial_count
    );
}

#[test]
fn tombstones_are_counted_per_page() {
    let mut node = node(&[]);
    // A local read starts a new internal page only when it yields, so write enough rows to exhaust
    // the work budget several times.
    create_table_with_tombstones(&node, 1400);
    set_guardrails(
        &mut node,
        &[("tombstone_warn_threshold", "-1"), ("tombstone_failure_threshold", "300")],
    );
    let page = |cql: &str, size, state: Option<&[u8]>| {
        let prepared = node.prepare(cql).unwrap();
        let options =
            QueryOptions { page_size: Some(size), paging_state: state, ..QueryOptions::default() };
        node.execute(&prepared, &options)
    };
    let (mut state, mut rows): (Option<Vec<u8>>, usize) = (None, 0);
    loop {
        let response = page("SELECT * FROM t", 20, state.as_deref()).unwrap();
        rows += response.literals().len();
        state = response.rows().unwrap().metadata.paging_state.clone();
        if state.is_none() {
            break;
        }
    }
    assert_eq!(rows, 700);
    // An aggregate returns a single page, but reads internally in pages of the requested size.
    let count = page("SELECT count(*) FROM t", 10, None).unwrap();
    assert_eq!(count.literals(), [["700"]]);
    assert!(page("SELECT count(*) FROM t", 5000, None).is_err());
    assert!(page("SELECT * FROM t", 5000, None).is_err());
}

#[test]
fn tombstones_after_a_full_internal_page_belong_to_the_next() {
    let node = node(&[("tombstone_warn_threshold", "10")]);
    node.run("CREATE TABLE t (k int, c int, PRIMARY KEY (k, c))").unwrap();
    for c in (0..6).chain(7..13) {
        node.run(&format!("DELETE FROM t WHERE k = 1 AND c = {c}")).unwrap();
    }
    node.run("INSERT INTO t (k, c) VALUES (1, 6)").unwrap();
    let prepared = node.prepare("SELECT count(*) FROM t WHERE k = 1").unwrap();
    for (page_size, warnings) in [(1, 0), (2, 1)] {
        let options = QueryOptions { page_size: Some(page_size), ..QueryOptions::default() };
        assert_eq!(node.execute(&prepared, &options).unwrap().warnings.len(), warnings);
    }
}

#[test]
fn read_size_thresholds_warn_then_fail() {
    let settings = [
        ("coordinator_read_size_warn_threshold", "1000"),
        ("coordinator_read_size_fail_threshold", "2KiB"),
    ];
    let node = node(&settings);
    node.run("CREATE TABLE t (k int, c int, v text, PRIMARY KEY (k, c))").unwrap();
    let text = "x".repeat(100);
    for c in 0..30 {
        node.run(&format!("INSERT INTO t (k, c, v) VALUES (1, {c}, '{text}')")).unwrap();
    }
    assert_eq!(warnings(&node, "SELECT v FROM t WHERE k = 1 LIMIT 5"), [""; 0]);
    assert_eq!(
        warnings(&node, "SELECT v FROM t WHERE k = 1 LIMIT 10"),
        ["Read on table ks.t has exceeded the size warning threshold of 1,000 bytes with token: \
          -4069959284402364209"]
    );
    let token = "-4069959284402364209";
    for query in [
        "SELECT v FROM t",
        "SELECT JSON v FROM t",
        "SELECT v FROM t WHERE k IN (2, 1) ORDER BY c",
        "SELECT max(v) FROM t GROUP BY k, c",
    ] {
        let error = node.run(query).unwrap_err();
        let token = if query.contains(" IN ") { "-3248873570005575792" } else { token };
        let expected = format!(
            "Read on table ks.t has exceeded the size failure threshold of 2,048 bytes with \
             token: {token}"
        );
        assert_eq!(error.message, expected, "{query}");
        let reasons = vec![([127, 0, 0, 1].into(), failure_reason::READ_SIZE)];
        assert!(
            matches!(&*error.kind, ErrorKind::ReadFailure { failures, .. }
                if failures.reasons == reasons),
            "{query}: {:?}",
            error.kind
        );
    }
    let pages = QueryOptions { page_size: Some(5), ..QueryOptions::default() };
    let prepared = node.prepare("SELECT v FROM t").unwrap();
    assert_eq!(node.execute(&prepared, &pages).unwrap().literals().len(), 5);
}

#[test]
fn select_guardrails_are_enforced() {
    let node = node(&[
        ("page_size_warn_threshold", "10"),
        ("page_size_fail_threshold", "20"),
        ("partition_keys_in_select_warn_threshold", "2"),
        ("partition_keys_in_select_fail_threshold", "3"),
        ("in_select_cartesian_product_warn_threshold", "4"),
        ("in_select_cartesian_product_fail_threshold", "6"),
        ("allow_filtering_enabled", "false"),
        ("group_by_enabled", "false"),
        ("read_consistency_levels_warned", "LOCAL_ONE"),
        ("read_consistency_levels_disallowed", "ALL, EACH_QUORUM"),
    ]);
    node.run("CREATE TABLE t (k int, c int, d int, v int, PRIMARY KEY (k, c, d))").unwrap();
    let execute = |cql: &str, page_size, consistency| {
        let prepared = node.prepare(cql).unwrap();
        let options = QueryOptions { page_size, consistency, ..QueryOptions::default() };
        node.execute(&prepared, &options).map(|a| a.warnings).map_err(|error| error.message)
    };
    let page = |size, cql| execute(cql, Some(size), Consistency::One);
    assert_eq!(page(10, "SELECT * FROM t").unwrap(), [""; 0]);
    let warning = "Query for table t with page size 11 exceeds warning threshold of 10.";
    assert_eq!(page(11, "SELECT * FROM t").unwrap(), [violation_message("page_size", warning)]);
    let failure = "Aborting query for table t, page size 21 exceeds fail threshold of 20.";
    assert_eq!(page(21, "SELECT * FROM t").unwrap_err(), violation_message("page_size", failure));
    assert_eq!(page(21, "SELECT * FROM t LIMIT 21").unwrap(), [""; 0], "result fits in one page");
    assert!(page(21, "SELECT * FROM t LIMIT 22").is_err());
    assert_eq!(page(5000, "SELECT * FROM system.local").unwrap(), [""; 0]);

    assert_eq!(warnings(&node, "SELECT * FROM t WHERE k IN (1, 2, 2)"), [""; 0]);
    assert_eq!(
        warnings(&node, "SELECT * FROM t WHERE k IN (1, 2, 3)"),
        [violation_message(
            "partition_keys_in_select",
            "Query with partition keys in IN clause on table t, with number of partition keys 3 \
             exceeds warning threshold of 2."
        )]
    );
    assert_eq!(
        rejection(&node, "SELECT * FROM t WHERE k IN (1, 2, 3, 4)"),
        violation_message(
            "partition_keys_in_select",
            "Aborting query with partition keys in IN clause on table t, number of partition \
             keys 4 exceeds fail threshold of 3."
        )
    );
    assert_eq!(
        warnings(&node, "SELECT * FROM t WHERE k = 1 AND c IN (1, 2, 3) AND d IN (1, 2)"),
        [violation_message(
            "in_select_cartesian_product",
            "The cartesian product of the IN restrictions on clustering key produces 6 values, \
             this exceeds warning threshold of 4."
        )]
    );
    assert_eq!(
        rejection(&node, "SELECT * FROM t WHERE k = 1 AND c IN (1, 2, 3, 4) AND d IN (1, 2)"),
        violation_message(
            "in_select_cartesian_product",
            "Aborting query because the cartesian product of the IN restrictions on clustering \
             key produces 8 values, this exceeds fail threshold of 6."
        )
    );
    assert_eq!(
        rejection(&node, "SELECT * FROM t WHERE v = 1 ALLOW FILTERING"),
        violation_message(
            "allow_filtering",
            "Querying with ALLOW FILTERING is not allowed. ALLOW FILTERING can potentially visit \
             all the data in the table and have unpredictable performance."
        )
    );
    node.run("SELECT * FROM system.local WHERE rack = 'x' ALLOW FILTERING").unwrap();
    assert_eq!(
        rejection(&node, "SELECT k FROM t GROUP BY k"),
        violation_message("group_by", "GROUP BY functionality is not allowed")
    );
    assert_eq!(
        execute("SELECT * FROM t", None, Consistency::LocalOne).unwrap(),
        [violation_message(
            "read_consistency_levels",
            "Provided values [LOCAL_ONE] are not recommended for read consistency levels (warned \
             values are: [LOCAL_ONE])"
        )]
    );
    assert_eq!(
        execute("SELECT * FROM t", None, Consistency::All).unwrap_err(),
        violation_message(
            "read_consistency_levels",
            "Provided values [ALL] are not allowed for read consistency levels (disallowed \
             values are: [ALL, EACH_QUORUM])"
        )
    );
}

#[test]
fn modification_guardrails_are_enforced() {
    let mut node = node(&[]);
    node.run("CREATE TABLE t (k int PRIMARY KEY, v int, l list<int>)").unwrap();
    node.run("INSERT INTO t (k, l) VALUES (1, [1, 2, 3])").unwrap();
    set_guardrails(
        &mut node,
        &[
            ("user_timestamps_enabled", "false"),
            ("read_before_write_list_operations_enabled", "false"),
            ("write_consistency_levels_disallowed", "ANY"),
            ("write_consistency_levels_warned", "LOCAL_SERIAL"),
        ],
    );
    let timestamp_error = violation_message(
        "user_timestamps",
        "User provided timestamps (USING TIMESTAMP) is not allowed",
    );
    for cql in [
        "INSERT INTO t (k, v) VALUES (1, 1) USING TIMESTAMP 5",
        "DELETE FROM t USING TIMESTAMP 5 WHERE k = 1",
        "BEGIN BATCH UPDATE t USING TIMESTAMP 5 SET v = 1 WHERE k = 1; APPLY BATCH",
        "BEGIN BATCH USING TIMESTAMP 5 INSERT INTO t (k) VALUES (1); APPLY BATCH",
    ] {
        assert_eq!(rejection(&node, cql), timestamp_error, "{cql}");
    }
    let lists = [
        ("UPDATE t SET l[1] = 4 WHERE k = 1", "Setting of list items by index"),
        ("DELETE l[1] FROM t WHERE k = 1", "Removal of list items by index"),
        ("UPDATE t SET l = l - [1] WHERE k = 1", "Removal of list items"),
    ];
    for (cql, operation) in lists {
        let message = format!("{operation} requiring read before write is not allowed");
        let expected = violation_message("read_before_write_list_operations", &message);
        assert_eq!(rejection(&node, cql), expected, "{cql}");
    }
    let write = |consistency, serial_consistency| {
        let prepared = node.prepare("INSERT INTO t (k, v) VALUES (1, 1)").unwrap();
        let options = QueryOptions { consistency, serial_consistency, ..QueryOptions::default() };
        node.execute(&prepared, &options).map(|a| a.warnings).map_err(|error| error.message)
    };
    assert_eq!(write(Consistency::One, None).unwrap(), [""; 0]);
    assert!(write(Consistency::Any, None).unwrap_err().contains("Provided values [ANY] are not"));
    let serial_warnings = write(Consistency::One, Some(Consistency::LocalSerial)).unwrap();
    assert!(
        serial_warnings[0].contains("[LOCAL_SERIAL] are not recommended"),
        "{serial_warnings:?}"
    );
}

#[test]
fn timestamp_far_in_the_future_warns_by_default() {
    let node = node(&[]);
    node.run("CREATE TABLE t (k int PRIMARY KEY)").unwrap();
    let limit = node.services.clock.wall_micros() + 3_600_000_000;
    let write =
        |timestamp: i64| format!("INSERT INTO t (k) VALUES (1) USING TIMESTAMP {timestamp}");
    assert_eq!(warnings(&node, &write(limit)), [""; 0]);
    assert_eq!(warnings(&node, &write(limit + 1)).len(), 1);
}

#[test]
fn timestamp_bounds_are_enforced() {
    let node = node(&[
        ("maximum_timestamp_warn_threshold", "1s"),
        ("maximum_timestamp_fail_threshold", "1h"),
        ("minimum_timestamp_fail_threshold", "1d"),
    ]);
    node.run("CREATE TABLE t (k int PRIMARY KEY, v int)").unwrap();
    let now = node.services.clock.wall_micros();
    let write =
        |timestamp: i64| format!("INSERT INTO t (k, v) VALUES (1, 1) USING TIMESTAMP {timestamp}");
    assert_eq!(warnings(&node, &write(now + 1_000_000)), [""; 0]);
    let future_timestamp = now + 1_000_001;
    let message = format!(
        "The modification to table t has a timestamp {future_timestamp} after the maximum allowable warning \
         threshold {}. Timestamps too far in the future can lead to data that can't be easily \
         overwritten",
        now + 1_000_000
    );
    assert_eq!(
        warnings(&node, &write(future_timestamp)),
        [violation_message("maximum_timestamp", &message)]
    );
    assert!(rejection(&node, &write(now + 3_600_000_001)).contains("allowable failure threshold"));
    let past_error = rejection(&node, &write(now - 86_400_000_001));
    assert!(past_error.contains("before the minimum allowable failure threshold"), "{past_error}");
    assert_eq!(warnings(&node, "INSERT INTO t (k, v) VALUES (1, 1)"), [""; 0]);
}

#[test]
fn value_and_collection_limits_are_enforced() {
    let node = node(&[
        ("column_value_size_warn_threshold", "8"),
        ("column_value_size_fail_threshold", "64"),
        ("collection_size_warn_threshold", "20"),
        ("collection_size_fail_threshold", "40"),
        ("items_per_collection_warn_threshold", "3"),
        ("items_per_collection_fail_threshold", "5"),
    ]);
    node.run("CREATE TYPE u (a text, b text)").unwrap();
    node.run(
        "CREATE TABLE t (k text PRIMARY KEY, v text, l list<text>, s set<text>, \
         m map<text, text>, f frozen<list<int>>, u u)",
    )
    .unwrap();
    let value_size_message = |bytes: usize, name: &str, threshold: u64| {
        violation_message(
            "column_value_size",
            &format!(
                "Value of column 'v' has size {bytes}, this exceeds the {name} threshold of \
                 {threshold}."
            ),
        )
    };
    let insert = |bytes| format!("INSERT INTO t (k, v) VALUES ('k', '{}')", "x".repeat(bytes));
    assert_eq!(warnings(&node, &insert(8)), [""; 0]);
    assert_eq!(warnings(&node, &insert(9)), [value_size_message(9, "warning", 8)]);
    assert_eq!(rejection(&node, &insert(65)), value_size_message(65, "failure", 64));
    let key = "x".repeat(100);
    assert_eq!(warnings(&node, &format!("INSERT INTO t (k) VALUES ('{key}')")), [""; 0]);
    let item_count_message = |column: &str, count: usize, name: &str, threshold: u64| {
        violation_message(
            "items_per_collection",
            &format!(
                "Detected collection {column} with {count} items, this exceeds the {name} \
                 threshold of {threshold}."
            ),
        )
    };
    let warnings_for = |cql: &str| warnings(&node, cql);
    assert_eq!(warnings_for("INSERT INTO t (k, s) VALUES ('k', {'a', 'b', 'c'})"), [""; 0]);
    assert_eq!(
        warnings_for("INSERT INTO t (k, s) VALUES ('k', {'a', 'b', 'c', 'd'})"),
        [item_count_message("s", 4, "warning", 3)]
    );
    assert_eq!(
        warnings_for("UPDATE t SET l = l + ['a', 'b', 'c', 'd'] WHERE k = 'k'"),
        [item_count_message("l", 4, "warning", 3)]
    );
    assert_eq!(
        warnings_for("UPDATE t SET l = ['a', 'b', 'c', 'd'] + l WHERE k = 'k'"),
        [item_count_message("l", 4, "warning", 3)]
    );
    assert_eq!(
        warnings_for("INSERT INTO t (k, f) VALUES ('k', [1, 2, 3, 4])")[1],
        item_count_message("f", 4, "warning", 3)
    );
    assert_eq!(
        rejection(
            &node,
            "UPDATE t SET m = {'a': '', 'b': '', 'c': '', 'd': '', 'e': '', 'f': ''} \
                        WHERE k = 'k'"
        ),
        item_count_message("m", 6, "failure", 5)
    );
    assert_eq!(
        warnings_for("UPDATE t SET m = m + {'aaaaaaa': 'bbbbbbb', 'ccccccc': 'd'} WHERE k = 'k'"),
        [violation_message(
            "collection_size",
            "Detected collection m of size 22, this exceeds the warning threshold of 20."
        )]
    );
    let long_value = "x".repeat(65);
    for cql in [
        format!("UPDATE t SET m['{long_value}'] = 'x' WHERE k = 'k'"),
        format!("UPDATE t SET m['x'] = '{long_value}' WHERE k = 'k'"),
        format!("UPDATE t SET m = m - {{'{long_value}'}} WHERE k = 'k'"),
        format!("DELETE s['{long_value}'] FROM t WHERE k = 'k'"),
        format!("UPDATE t SET u.b = '{long_value}' WHERE k = 'k'"),
        format!("UPDATE t SET u = {{a: '{long_value}'}} WHERE k = 'k'"),
        format!("INSERT INTO t JSON '{{\"k\": \"k\", \"l\": [\"{long_value}\"]}}'"),
        format!("BEGIN BATCH INSERT INTO t (k, v) VALUES ('k', '{long_value}'); APPLY BATCH"),
        format!("INSERT INTO t (k, v) VALUES ('new', '{long_value}') IF NOT EXISTS"),
    ] {
        assert!(rejection(&node, &cql).contains("has size 65"), "{cql}");
    }
    let prepared = node.prepare("INSERT INTO t (k, v) VALUES (?, ?)").unwrap();
    let mut values = ValuesBuilder::positional();
    values.push(BoundValue::Bytes(b"k")).unwrap();
    values.push(BoundValue::Bytes(long_value.as_bytes())).unwrap();
    let options = QueryOptions { values: values.values(), ..QueryOptions::default() };
    assert_eq!(
        node.execute(&prepared, &options).unwrap_err().message,
        value_size_message(65, "failure", 64)
    );
}

#[test]
fn replication_factor_above_node_count_warns() {
    let node = node(&[]);
    let warnings_for = |replication: &str| {
        let text = format!("CREATE KEYSPACE w WITH replication = {{{replication}}}");
        let warnings = warnings(&node, &text);
        node.run("DROP KEYSPACE w").unwrap();
        warnings.join("\n")
    };
    let message = "Your replication factor 3 for keyspace w is higher than the number of nodes 1";
    let simple = warnings_for("'class': 'SimpleStrategy', 'replication_factor': 3");
    assert!(simple.contains(message), "{simple}");
    let per_dc = warnings_for("'class': 'NetworkTopologyStrategy', 'datacenter1': 3");
    assert!(per_dc.contains(&format!("{message} for datacenter datacenter1")), "{per_dc}");
}

#[test]
fn batch_limits_are_enforced() {
    let node = node(&[
        ("batch_size_warn_threshold", "200"),
        ("batch_size_fail_threshold", "1000"),
        ("unlogged_batch_across_partitions_warn_threshold", "2"),
    ]);
    node.run("CREATE TABLE t (k int PRIMARY KEY, v text)").unwrap();
    let batch = |kind: &str, partitions: usize, bytes: usize| {
        let text = "x".repeat(bytes);
        let insert = |k| format!("INSERT INTO t (k, v) VALUES ({k}, '{text}'); ");
        format!(
            "BEGIN {kind} BATCH {} APPLY BATCH",
            (0..partitions).map(insert).collect::<String>()
        )
    };
    assert_eq!(warnings(&node, &batch("", 2, 1)), [""; 0]);
    let size_warnings = warnings(&node, &batch("", 2, 200));
    assert!(
        size_warnings[0].starts_with("Batch for [ks.t] is of size ")
            && size_warnings[0].contains(", exceeding specified threshold of 200 by "),
        "{size_warnings:?}"
    );
    assert_eq!(rejection(&node, &batch("", 2, 600)), "Batch too large");
    assert_eq!(
        warnings(&node, &batch("", 1, 5000)),
        [""; 0],
        "single-partition batches are exempt"
    );
    assert_eq!(
        warnings(&node, &batch("UNLOGGED", 3, 1)),
        ["Unlogged batch covering 3 partitions detected against table [ks.t]. You should use a \
          logged batch for atomicity, or asynchronous writes for performance."]
    );
    node.run("ALTER TABLE t WITH gc_grace_seconds = 0").unwrap();
    let zero_grace = warnings(&node, &batch("", 2, 1));
    let prefix =
        "Executing a LOGGED BATCH on table [ks.t], configured with a gc_grace_seconds of 0.";
    assert!(zero_grace[0].starts_with(prefix), "{zero_grace:?}");
    assert_eq!(warnings(&node, &batch("UNLOGGED", 2, 1)), [""; 0]);
}
