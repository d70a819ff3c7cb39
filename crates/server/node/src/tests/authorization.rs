//! Tests for permission checks and column masks. `tests/compatibility/conformance/run permissions` compares every
//! kind of statement with Cassandra.

use cql_lite::types::text::to_literal;
use cql_lite::wire::DetachedResponse;
use helenus_auth::config::{AuthConfig, Authenticator};
use helenus_auth::{RoleChange, RoleOptions};
use helenus_cluster::change::Change;
use helenus_config::Secret;
use helenus_request::error::{ErrorKind, Result};
use helenus_request::identity::Identity;

use super::*;

const MASKED_TABLE: &str = "CREATE TABLE k.m (k int, c timestamp, open int, \
    s text STATIC MASKED WITH mask_inner(1, 1), n int MASKED WITH mask_replace(-1), \
    e map<text, int> MASKED WITH DEFAULT, x vector<float, 2> MASKED WITH mask_replace([1, 0]), \
    PRIMARY KEY (k, c))";

/// A node with the tables `k.t`, `k.u` and `k.m`, and a client that has logged in as role `r`.
struct SecuredNode {
    node: Node,
    client: Identity,
    fixture: Fixture,
}

impl SecuredNode {
    fn new(authenticator: Authenticator) -> SecuredNode {
        let (fixture, superuser_password) = (Fixture::new(), Some(Secret::new("password")));
        let auth =
            AuthConfig { authenticator, superuser_password, bcrypt_cost: 4, ..Default::default() };
        let node = fixture.open_with(Config { auth, ..Config::default() }).unwrap();
        create_test_tables(&node);
        let mut secured = SecuredNode { node, client: Identity::Anonymous, fixture };
        secured.admin(&[
            "CREATE ROLE r WITH LOGIN = true",
            MASKED_TABLE,
            "INSERT INTO k.m (k, c, open, s, n, e, x) VALUES (1, 1, 0, 'secret', 7, {'a': 1}, [0, 1])",
            "INSERT INTO k.m (k, c, n) VALUES (1, 2, 8)",
        ]);
        let role = secured.node.metadata().roles().get("r").unwrap().clone();
        secured.client = Identity::Role { id: role.id, name: role.name.clone() };
        secured
    }

    fn admin(&self, statements: &[&str]) {
        for statement in statements {
            run(&self.node, statement).unwrap_or_else(|error| panic!("{statement}: {error}"));
        }
    }

    fn prepare(&self, cql: &str) -> Arc<helenus_query::Prepared> {
        prepare_on(&self.node, None, cql).unwrap()
    }

    fn run(&self, cql: &str) -> Result<ResultBody> {
        execute_as(&self.node, &self.client, &self.prepare(cql), QueryOptions::default())
    }

    /// Returns the rows as CQL literals.
    #[track_caller]
    fn rows(&self, cql: &str) -> String {
        format_rows(self.run(cql).unwrap())
    }

    #[track_caller]
    fn assert_denied(&self, cql: &str, message: &str) {
        assert_denied(self.run(cql), message);
    }
}

fn format_rows(body: ResultBody) -> String {
    let ResultBody::Rows(rows) = body else { panic!("{body:?}") };
    let columns = rows.metadata.columns.as_ref().unwrap();
    let rows = rows.iter().map(|row| {
        let cells = columns.iter().zip(row).map(|(c, cell)| to_literal(&c.ty, cell).unwrap());
        cells.collect::<Vec<_>>().join(" ")
    });
    rows.collect::<Vec<_>>().join("; ")
}

#[track_caller]
fn assert_denied<T: std::fmt::Debug>(result: Result<T>, message: &str) {
    let error = result.unwrap_err();
    assert!(*error.kind == ErrorKind::Unauthorized && error.message.contains(message), "{error:?}");
}

fn paging_state(body: ResultBody) -> Vec<u8> {
    let ResultBody::Rows(rows) = body else { panic!("{body:?}") };
    rows.metadata.paging_state.clone().unwrap()
}

#[test]
fn explain_needs_the_permissions_of_its_statement() {
    let secured = SecuredNode::new(Authenticator::Password);
    let select = "EXPLAIN SELECT * FROM k.m WHERE k = 1";
    let delete = "EXPLAIN BEGIN BATCH DELETE FROM k.m WHERE k = 1 APPLY BATCH";
    secured.assert_denied(select, "no SELECT permission");
    secured.admin(&["GRANT SELECT ON k.m TO r"]);
    assert!(secured.rows(select).contains("k = 1"));
    secured.assert_denied("EXPLAIN SELECT * FROM k.m WHERE n = 7", "cannot query masked columns");
    secured.assert_denied(delete, "no MODIFY permission");
    secured.admin(&["GRANT MODIFY ON k.m TO r"]);
    assert!(secured.rows(delete).contains("k = 1"));

    let prepared = secured.prepare(delete);
    assert_eq!(prepared.audit_category(), helenus_auth::audit::Category::Read);
    assert_eq!(prepared.audit_targets(), [(Some("k"), Some("m"))]);
}

#[test]
fn revocation_applies_to_the_next_page_of_a_prepared_statement() {
    let secured = SecuredNode::new(Authenticator::Password);
    let select = secured.prepare("SELECT * FROM k.t");
    let fetch = |paging_state| {
        let options = QueryOptions { page_size: Some(2), paging_state, ..QueryOptions::default() };
        execute_as(&secured.node, &secured.client, &select, options)
    };
    let message = "User r has no SELECT permission on <table k.t> or any of its parents";
    assert_denied(fetch(None), message);
    secured.admin(&["CREATE ROLE parent", "GRANT SELECT ON k.t TO parent", "GRANT parent TO r"]);
    let state = paging_state(fetch(None).unwrap());
    fetch(Some(&state)).unwrap();
    secured.admin(&["REVOKE parent FROM r"]);
    assert_denied(fetch(Some(&state)), message);
}

#[test]
fn writes_need_modify_on_every_table_and_conditions_need_select() {
    let secured = SecuredNode::new(Authenticator::Password);
    secured.admin(&["GRANT MODIFY ON k.t TO r"]);
    secured.run("DELETE FROM k.t WHERE k = 0").unwrap();
    secured.assert_denied("DELETE FROM k.t WHERE k = 1 IF EXISTS", "no SELECT permission");
    secured.assert_denied("TRUNCATE k.u", "no MODIFY permission on <table k.u>");
    let batch = "BEGIN BATCH DELETE FROM k.t WHERE k = 1 DELETE FROM k.u WHERE k = 1 APPLY BATCH";
    secured.assert_denied(batch, "no MODIFY permission on <table k.u>");
    assert_eq!((row_count(&secured.node, "t"), row_count(&secured.node, "u")), (9, 10));
}

#[test]
fn client_is_rejected_after_its_role_loses_login_or_is_dropped() {
    let secured = SecuredNode::new(Authenticator::Password);
    let assert_all_denied = |message| {
        for cql in ["SELECT key FROM system.local", "USE k", "DESCRIBE TABLES", "LIST ROLES"] {
            secured.assert_denied(cql, message);
        }
    };
    let role = secured.node.metadata().roles().get("r").unwrap().clone();
    // A statement would reject the unknown data center.
    let options =
        RoleOptions { datacenters: Some(["remote".to_owned()].into()), ..role.options.clone() };
    let change = Change::Role(RoleChange::Put { id: role.id, name: "r".to_owned(), options });
    let services = secured.node.services().clone();
    wait_for(async move {
        let plan = |_: &_| Result::Ok(vec![change.clone()]);
        services.metadata.change(plan).await.map(drop).unwrap()
    });
    assert_all_denied("You do not have access to this datacenter");
    secured.admin(&["ALTER ROLE r WITH ACCESS TO ALL DATACENTERS"]);
    secured.run("SELECT key FROM system.local").unwrap();
    secured.admin(&["ALTER ROLE r WITH LOGIN = false"]);
    assert_all_denied("no longer permitted to log in");
    secured.admin(&["DROP ROLE r", "CREATE ROLE r WITH LOGIN = true AND SUPERUSER = true"]);
    assert_all_denied("has been dropped");
    let anonymous = SecuredNode { client: Identity::Anonymous, ..secured };
    anonymous.assert_denied("SELECT key FROM system.local", "You have not logged in");
}

#[test]
fn queued_ddl_is_authorized_against_the_state_that_it_commits_on() {
    let secured = SecuredNode::new(Authenticator::Password);
    secured.admin(&["GRANT DROP ON k.t TO r"]);
    let services = secured.node.services().clone();
    let context = RequestContext::new(services.clock.wall_micros());
    let request = Request {
        services: &services,
        schema: &services.metadata.schema(),
        context: &context,
        meter: &context.meter(),
        identity: &secured.client,
        options: &QueryOptions::default(),
        keyspace: None,
        metadata_id: None,
    };
    let (drop_table, mut budget) = (secured.prepare("DROP TABLE k.t"), Budget::UNLIMITED);
    let mut response = DetachedResponse::new(ProtocolVersion::V5, 0);
    let execution = response.with_writer(|out| execute(&request, &drop_table, &mut budget, out));
    let Ok(Execution::Deferred(deferred)) = execution else { panic!("{execution:?}") };
    secured.admin(&["REVOKE DROP ON k.t FROM r"]);
    let mut pending = helenus_frontend::handler::PendingResponse::new(response);
    let result =
        wait_for(async move { deferred.complete(&services.into(), &context, &mut pending).await });
    assert_denied(result, "no DROP permission");
    assert_eq!(row_count(&secured.node, "t"), 10);
}

#[test]
fn system_tables_reveal_only_selectable_data() {
    let secured = SecuredNode::new(Authenticator::Password);
    let estimated_tables = || {
        let rows = secured.rows("SELECT table_name FROM system.size_estimates");
        ["'t'", "'u'"].map(|table| rows.contains(table))
    };
    secured.admin(&["GRANT SELECT ON k.t TO r", "GRANT SELECT ON system_views.queries TO r"]);
    assert_eq!(estimated_tables(), [true, false]);
    let queries = "SELECT * FROM system_views.queries";
    secured.assert_denied(queries, "no SELECT permission on <all keyspaces>");
    secured.admin(&["GRANT SELECT ON ALL KEYSPACES TO r"]);
    assert_eq!(estimated_tables(), [true, true]);
    secured.assert_denied(queries, "no UNMASK permission on <all keyspaces>");
    secured.admin(&["GRANT UNMASK ON ALL KEYSPACES TO r"]);
    secured.run(queries).unwrap();
    secured.assert_denied("SELECT * FROM system_auth.roles", "<table system_auth.roles>");
}

#[test]
fn monitoring_tables_need_their_own_grant() {
    let secured = SecuredNode::new(Authenticator::Password);
    for table in ["snapshots", "pending_hints", "streaming", "repairs", "tombstones_per_read"] {
        let select = format!("SELECT * FROM system_views.{table}");
        secured.assert_denied(&select, &format!("<table system_views.{table}>"));
    }
    secured.admin(&["GRANT SELECT ON KEYSPACE system_views TO r"]);
    assert!(secured.rows("SELECT table_name FROM system_views.rows_per_read").contains("'t'"));
}

#[test]
fn transitional_mode_enforces_only_masks_and_protected_tables() {
    let secured = SecuredNode::new(Authenticator::Transitional);
    let anonymous = SecuredNode { client: Identity::Anonymous, ..secured };
    for cql in
        ["DELETE FROM k.t WHERE k = 1", "DROP TABLE k.u", "SELECT * FROM system_views.caches"]
    {
        anonymous.run(cql).unwrap();
    }
    assert_eq!(anonymous.rows("SELECT n FROM k.m"), "-1; -1");
    for table in ["system_auth.roles", "system.prepared_statements"] {
        anonymous.assert_denied(&format!("SELECT * FROM {table}"), "You have to be logged in");
    }
}

#[test]
fn every_selector_sees_the_masked_value() {
    let secured = SecuredNode::new(Authenticator::Password);
    secured.admin(&["GRANT SELECT ON k.m TO r"]);
    for (selection, expected) in [
        ("*", "1 '1970-01-01T00:00:00.001Z' 's****t' {} -1 0 [1.0, 0.0]"),
        ("JSON s, n", r#"'{"s": "s****t", "n": -1}'"#),
        ("DISTINCT k, s", "1 's****t'"),
        ("n + 1, CAST(n AS text), [n], token(n) - token(-1)", "0 '-1' [-1] 0"),
        ("e['a'], e['a'..], writetime(e['a'])", "null null null"),
        ("sum(n), max(s), n", "-2 's****t' -1"),
        ("similarity_dot_product(x, [1, 0])", "1.0"),
    ] {
        assert_eq!(secured.rows(&format!("SELECT {selection} FROM k.m LIMIT 1")), expected);
    }
    // One plan serves roles with and without UNMASK.
    let select = secured.prepare("SELECT n FROM k.m");
    let rows = || {
        let options = QueryOptions::default();
        format_rows(execute_as(&secured.node, &secured.client, &select, options).unwrap())
    };
    secured.admin(&["GRANT UNMASK ON KEYSPACE k TO r"]);
    assert_eq!(rows(), "7; 8");
    secured.admin(&["REVOKE UNMASK ON KEYSPACE k FROM r"]);
    assert_eq!(rows(), "-1; -1");
}

#[test]
fn view_that_filters_on_a_masked_column_needs_select_masked() {
    let secured = SecuredNode::new(Authenticator::Password);
    secured.admin(&[
        "GRANT SELECT ON k.m TO r",
        "CREATE MATERIALIZED VIEW k.v AS SELECT k FROM k.m WHERE c IS NOT NULL AND open = 0 \
         PRIMARY KEY (c, k)",
    ]);
    // Unlike the query, this does not wait for the view's build.
    let explain = secured.prepare("EXPLAIN SELECT k FROM k.v");
    let is_allowed =
        || execute_as(&secured.node, &secured.client, &explain, QueryOptions::default()).is_ok();
    assert!(is_allowed());
    secured.admin(&["ALTER TABLE k.m ALTER open MASKED WITH DEFAULT"]);
    assert!(!is_allowed());
    secured.assert_denied("SELECT k FROM k.v", "cannot query masked columns [open]");
    secured.admin(&["GRANT SELECT_MASKED ON k.m TO r"]);
    assert!(is_allowed());
}

#[test]
fn comparing_a_masked_column_needs_select_masked() {
    let secured = SecuredNode::new(Authenticator::Password);
    secured.admin(&[
        "GRANT SELECT, MODIFY ON k.m TO r",
        "CREATE INDEX ON k.m (x) USING 'sai'",
        "ALTER TABLE k.m ALTER k MASKED WITH DEFAULT",
        "ALTER TABLE k.m ALTER c MASKED WITH mask_null()",
    ]);
    let cases = [
        ("SELECT k, n FROM k.m WHERE k = 1 AND (c) > (1)", "[k, c]", "0 -1"),
        ("SELECT DISTINCT k FROM k.m WHERE token(k) >= token(1)", "[k]", "0"),
        ("SELECT n FROM k.m WHERE n = 7 ALLOW FILTERING", "[n]", "-1"),
        ("SELECT x FROM k.m ORDER BY x ANN OF [0, 1] LIMIT 1", "[x]", "[1.0, 0.0]"),
        ("SELECT c, count(*) FROM k.m GROUP BY k, floor(c, 1ms)", "[c]", "null 1; null 1"),
        ("SELECT n FROM k.m ORDER BY n DESC LIMIT 1 ALLOW FILTERING", "[n]", "-1"),
        ("UPDATE k.m SET open = 1 WHERE k = 1 AND c = 1 IF n = 0", "[n]", "false -1"),
    ];
    for (cql, columns, _) in cases {
        secured.assert_denied(cql, &format!("cannot query masked columns {columns}"));
    }
    let insert = "INSERT INTO k.m (k, c, s) VALUES (1, 1, null) IF NOT EXISTS";
    assert_eq!(secured.rows(insert), "false 0 null 's****t' {} -1 0 [1.0, 0.0]");
    secured.admin(&["GRANT SELECT_MASKED ON k.m TO r"]);
    for (cql, _, expected) in cases {
        assert_eq!(secured.rows(cql), expected, "{cql}");
    }
}

#[test]
fn searching_a_masked_text_needs_select_masked() {
    let secured = SecuredNode::new(Authenticator::Password);
    secured.admin(&[
        "CREATE TABLE k.notes (k int PRIMARY KEY, body text MASKED WITH DEFAULT)",
        "CREATE CUSTOM INDEX ON k.notes (body) USING 'fulltext_index'",
        "INSERT INTO k.notes (k, body) VALUES (1, 'secret')",
        "GRANT SELECT ON k.notes TO r",
    ]);
    let cases = [
        ("SELECT body FROM k.notes WHERE body : 'secret'", "'****'"),
        ("SELECT body FROM k.notes ORDER BY BM25(body, 'secret') LIMIT 1", "'****'"),
        ("SELECT CAST(100 * BM25(body, 'secret') AS int) FROM k.notes", "28"),
    ];
    for (cql, _) in cases {
        secured.assert_denied(cql, "cannot query masked columns [body]");
    }
    secured.admin(&["GRANT SELECT_MASKED ON k.notes TO r"]);
    for (cql, expected) in cases {
        assert_eq!(secured.rows(cql), expected, "{cql}");
    }
}

#[test]
fn paging_over_a_masked_key_needs_select_masked() {
    let secured = SecuredNode::new(Authenticator::Password);
    let fetch = |page_size, paging_state| {
        let options = QueryOptions { page_size, paging_state, ..QueryOptions::default() };
        execute_as(&secured.node, &secured.client, &secured.prepare("SELECT n FROM k.m"), options)
    };
    secured.admin(&["GRANT SELECT ON k.m TO r"]);
    let state = paging_state(fetch(Some(1), None).unwrap());
    secured.admin(&["ALTER TABLE k.m ALTER c MASKED WITH DEFAULT"]);
    assert_eq!(format_rows(fetch(Some(3), None).unwrap()), "-1; -1");
    assert_denied(fetch(Some(1), None), "would reveal the masked primary key");
    assert_denied(fetch(Some(3), Some(&state)), "would reveal the masked primary key");
    secured.admin(&["GRANT SELECT_MASKED ON k.m TO r"]);
    assert_eq!(format_rows(fetch(Some(3), Some(&state)).unwrap()), "-1");
}

#[test]
fn change_log_has_the_permissions_and_masks_of_its_base_table() {
    let secured = SecuredNode::new(Authenticator::Password);
    secured.admin(&[
        "ALTER TABLE k.m WITH cdc = true",
        "UPDATE k.m SET n = 7, e['a'] = 1, e['b'] = null WHERE k = 1 AND c = 1",
        "GRANT SELECT ON k.m_cdc_log TO r",
    ]);
    let select = r#"SELECT k, s, n, e, "cdc$deleted_elements_e" FROM k.m_cdc_log"#;
    for cql in [select, "SELECT * FROM k.m_cdc_streams"] {
        secured.assert_denied(cql, "no SELECT permission on <table k.m>");
    }
    secured.admin(&["GRANT SELECT ON k.m TO r"]);
    secured.fixture.runtime.run_for(Duration::from_secs(1));
    let masked = secured.rows(select);
    assert!(masked.contains("-1") && !masked.contains(['7', 'a', 'b']), "{masked}");
    assert!(secured.rows("SELECT x FROM k.m_cdc_log").contains("null"), "x was not written");
    secured.assert_denied(&format!("{select} WHERE n = 7 ALLOW FILTERING"), "masked columns [n]");
    secured.admin(&["GRANT UNMASK ON k.m TO r"]);
    let clear = secured.rows(select);
    assert!(["7", "{'a': 1}", "{'b'}"].iter().all(|value| clear.contains(value)), "{clear}");
}

#[test]
fn transaction_needs_the_permissions_of_all_its_statements() {
    let secured = SecuredNode::new(Authenticator::Password);
    let options = "WITH transactional_mode = 'full'";
    secured.admin(&[
        &format!("CREATE TABLE k.a (k int PRIMARY KEY, n int MASKED WITH DEFAULT) {options}"),
        &format!("CREATE TABLE k.b (k int PRIMARY KEY, n int, c int CHECK c < 9) {options}"),
        "INSERT INTO k.a (k, n) VALUES (1, 7)",
    ]);
    let transaction = |body: &str| {
        let variable = "LET a = (SELECT * FROM k.a WHERE k = 1);";
        format!("BEGIN TRANSACTION {variable} {body} COMMIT TRANSACTION")
    };
    let select = transaction("SELECT a.n;");
    secured.assert_denied(&select, "no SELECT permission on <table k.a>");
    secured.admin(&["GRANT SELECT ON k.a TO r"]);
    assert_eq!(secured.rows(&select), "0");
    assert_eq!(secured.rows(&transaction("SELECT n FROM k.a WHERE k = 1;")), "0");

    let unused_branch =
        transaction("IF a IS NOT NULL THEN ELSE DELETE FROM k.b WHERE k = 1; END IF");
    secured.assert_denied(&unused_branch, "no MODIFY permission on <table k.b>");
    secured.admin(&["GRANT MODIFY ON k.b TO r"]);
    secured.run(&unused_branch).unwrap();
    for column in ["n", "c"] {
        let increment = transaction(&format!("UPDATE k.b SET {column} += 1 WHERE k = 1;"));
        secured.assert_denied(&increment, "no SELECT permission on <table k.b>");
    }
    secured.admin(&["GRANT MODIFY ON k.a TO r"]);
    let increment = transaction("UPDATE k.a SET n += 1 WHERE k = 1;");
    secured.assert_denied(&increment, "cannot query masked columns [n]");

    let test = transaction("SELECT [applied], a.n; IF a.n = 7 THEN END IF");
    let copy = transaction("INSERT INTO k.b (k, n) VALUES (1, a.n + 0);");
    for cql in [&test, &copy, &format!("EXPLAIN {copy}")] {
        secured.assert_denied(cql, "cannot query masked columns [n]");
    }
    secured.admin(&["GRANT SELECT_MASKED ON k.a TO r"]);
    assert_eq!(secured.rows(&test), "true 0");
    secured.admin(&["GRANT UNMASK ON k.a TO r"]);
    assert_eq!(secured.rows(&test), "true 7");

    assert_eq!(secured.prepare(&test).audit_category(), helenus_auth::audit::Category::Read);
    let prepared = secured.prepare(&copy);
    assert_eq!(prepared.audit_category(), helenus_auth::audit::Category::Write);
    assert_eq!(prepared.audit_targets(), [(Some("k"), Some("a")), (Some("k"), Some("b"))]);
}
