//! ScyllaDB's schemas. The expectations follow its documentation, not a running server.

use cql_lite::wire::QueryOptions;
use helenus_platform::meter::WorkClass;
use helenus_request::context::RequestContext;

use super::harness::TestNode;

/// The options that ScyllaDB's `DESCRIBE` prints for a table, a view or an index.
const DESCRIBED: &str = "bloom_filter_fp_chance = 0.01 \
    AND caching = {'keys': 'ALL', 'rows_per_partition': 'ALL'} AND comment = '' \
    AND compaction = {'class': 'IncrementalCompactionStrategy'} \
    AND compression = {'sstable_compression': 'LZ4WithDictsCompressor'} AND crc_check_chance = 1 \
    AND default_time_to_live = 0 AND speculative_retry = '99.0PERCENTILE' \
    AND tombstone_gc = {'mode': 'repair', 'propagation_delay_in_seconds': '3600'}";

fn node_with_table() -> TestNode {
    let node = TestNode::with_keyspace();
    let columns = "a int, \"B\" int, c int, v int, m map<int, int>, e vector<float, 2>";
    node.run(&format!("CREATE TABLE t ({columns}, PRIMARY KEY ((a, \"B\"), c))")).unwrap();
    node
}

fn script(node: &TestNode) -> String {
    helenus_schema::describe::script(&node.services.metadata.schema())
}

#[test]
fn described_statements_load_with_warnings() {
    let node = node_with_table();
    let synchronous = "scylla_tags = {'system:synchronous_view_updates': 'true'} \
        AND synchronous_updates = true";
    let cdc = "cdc = {'delta': 'keys', 'enabled': 'true', 'postimage': 'false', 'ttl': '0'}";
    let view = "AS SELECT * FROM u WHERE k IS NOT null AND v IS NOT null PRIMARY KEY (v, k)";
    for statement in [
        "CREATE KEYSPACE racks WITH replication = {'class': 'NetworkTopologyStrategy', \
         'datacenter1': ['r1', 'r2']} AND consistency = 'eventual' AND storage = {'type': 'LOCAL'}",
        &format!("CREATE TABLE u (k int PRIMARY KEY, v int) WITH {DESCRIBED} AND {cdc}"),
        &format!("ALTER TABLE u_scylla_cdc_log WITH {DESCRIBED}"),
        &format!("CREATE MATERIALIZED VIEW by_v {view} WITH {DESCRIBED} AND {synchronous}"),
        "ALTER MATERIALIZED VIEW by_v WITH synchronous_updates = false",
        &format!("CREATE INDEX i ON t((a, \"B\"), v) WITH {DESCRIBED} AND {synchronous}"),
        "ALTER MATERIALIZED VIEW i_index WITH synchronous_updates = true",
        "CREATE CUSTOM INDEX ON t(e) USING 'vector_index' \
         WITH OPTIONS = {'similarity_function': 'EUCLIDEAN', 'search_beam_width': '64'}",
    ] {
        let warnings = node.run(statement).unwrap().warnings;
        assert!(warnings.iter().any(|warning| warning.contains("ScyllaDB")), "{statement}");
    }
    let script = script(&node);
    for expected in [
        "'datacenter1': '2'",
        "'ttl': 630720000",
        "CREATE INDEX i ON ks.t ((a, \"B\"), v);",
        "USING 'sai' WITH OPTIONS = {'similarity_function': 'EUCLIDEAN'}",
    ] {
        assert!(script.contains(expected), "{expected}: {script}");
    }
}

#[test]
fn what_helenus_cannot_give_is_rejected_with_a_remedy() {
    let node = node_with_table();
    let before = script(&node);
    let rows = "`helenus cdc kafka --mode rows`";
    for (statement, remedy) in [
        ("ALTER TABLE t WITH cdc = {'enabled': true, 'postimage': true}", rows),
        ("ALTER TABLE t WITH cdc = {'enabled': true, 'preimage': 'FULL'}", rows),
        ("ALTER TABLE t WITH scylla_encryption_options = {'a': 'b'}", "encryption.key_file"),
        ("CREATE INDEX ON t (v) WITH scylla_encryption_options = {}", "encryption.key_file"),
        ("ALTER TABLE t WITH scylla_tags = {'system:ttl_attribute': 'v'}", "USING TTL"),
        ("ALTER TABLE t WITH large_data_guardrails_enabled = true", "nodes' guardrails"),
        ("ALTER TABLE t WITH per_partition_rate_limit = {'reads': 1}", "max_reads_per_second"),
        ("ALTER TABLE t WITH synchronous_updates = true", "Unknown property"),
        ("ALTER TABLE u_scylla_cdc_log WITH comment = ''", "doesn't exist"),
        ("ALTER KEYSPACE ks WITH consistency = 'global'", "transactional_mode"),
        ("ALTER KEYSPACE ks WITH storage = {'type': 'S3'}", "backup.url"),
        ("ALTER KEYSPACE ks WITH replication = {'dc': ['r', 'r']}", "repeated rack"),
        ("CREATE INDEX ON t ((a), v)", "(a, \"B\")"),
        ("CREATE INDEX ON t ((\"B\", a), v)", "(a, \"B\")"),
        ("CREATE INDEX ON t (v) WITH default_time_to_live = 5", "on the table"),
        ("CREATE INDEX ON t (v) WITH colour = 5", "Unknown property"),
        ("CREATE INDEX ON t (e, missing) USING 'vector_index'", "Undefined column"),
    ] {
        let error = node.run(statement).unwrap_err();
        assert!(error.message.contains(remedy), "{statement}: {error}");
    }
    assert_eq!(script(&node), before);
}

#[test]
fn leaving_a_mode_remembers_what_it_may_have_purged() {
    let node = node_with_table();
    let set_mode = |mode: &str| {
        let option = format!("tombstone_gc = {{'mode': '{mode}'}}");
        node.run(&format!("ALTER TABLE t WITH {option}")).unwrap();
        assert!(script(&node).contains(&option));
        let schema = node.services.metadata.schema();
        schema.table("ks", "t").unwrap().engine_options().earlier_grace.map(|grace| grace.seconds)
    };
    assert_eq!(set_mode("disabled"), Some(864_000));
    set_mode("immediate");
    assert_eq!(set_mode("timeout"), Some(0));
}

#[test]
fn request_that_restarts_as_expensive_counts_once_against_the_rate_limit() {
    let node = TestNode::with_keyspace();
    let option = "per_partition_rate_limit = {'max_reads_per_second': 4}";
    node.run(&format!("CREATE TABLE t (k int PRIMARY KEY) WITH {option}")).unwrap();
    let prepared = node.prepare("SELECT k FROM t WHERE k = 1").unwrap();
    for request in 1..=5 {
        for class in [WorkClass::Exempt, WorkClass::Expensive] {
            let mut context = RequestContext::new(node.services.clock.wall_micros());
            context.class = class;
            let started = node.start_with_context(&prepared, &QueryOptions::default(), context);
            assert_eq!(started.is_ok(), request <= 4, "request {request} as {class:?}");
        }
    }
}

#[test]
fn rate_limit_applies_to_each_partition_and_kind_of_request() {
    let node = TestNode::with_keyspace();
    let option = "per_partition_rate_limit = \
        {'max_reads_per_second': '2', 'max_writes_per_second': '3'}";
    node.run(&format!("CREATE TABLE t (k int PRIMARY KEY) WITH {option}")).unwrap();
    assert!(script(&node).contains(option));
    let accepted = |statement: &str| (0..5).filter(|_| node.run(statement).is_ok()).count();
    assert_eq!(accepted("INSERT INTO t (k) VALUES (1)"), 3);
    assert_eq!(accepted("DELETE FROM t USING TIMEOUT 1s WHERE k = 1"), 0);
    let insert = "INSERT INTO t (k) VALUES (2);";
    assert_eq!(accepted(&format!("BEGIN BATCH {insert} {insert} APPLY BATCH")), 3);
    assert_eq!(accepted("SELECT k FROM t WHERE k = 1"), 2);
    assert!(node.run("SELECT k FROM t WHERE k IN (1, 3)").unwrap_err().is_overloaded());
    assert_eq!(accepted("SELECT k FROM t"), 5);
    node.run("ALTER TABLE t WITH per_partition_rate_limit = {}").unwrap();
    assert_eq!(node.run("SELECT k FROM t WHERE k = 1").unwrap().literals(), [["1"]]);
}
