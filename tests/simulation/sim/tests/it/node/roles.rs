//! Role statements, and the replication and backup of roles.

mod requirement;
mod service_levels;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cql_lite::types::CqlType;
use cql_lite::types::text::to_literal;
use cql_lite::wire::{ColumnSpec, Query, QueryOptions, Request, Response, ResultBody};
use helenus_admin::{Backup, BackupAction, RestoreOptions};
use helenus_auth::config::Authenticator;
use helenus_client::{ClientError, ConnectOptions, Connection};
use helenus_config::Secret;
use helenus_platform::disk::{Disk, MemoryDisk};
use helenus_platform::net::Latency;
use helenus_sim::SimCluster;

const CREATE_KEYSPACE: &str =
    "CREATE KEYSPACE k WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}";

fn secured(seed: u64, nodes: usize, password: &str) -> SimCluster {
    SimCluster::new(seed, nodes).configure(|_, config| {
        config.auth.authenticator = Authenticator::Password;
        config.auth.superuser_password = Some(Secret::new(password));
        config.auth.bcrypt_cost = 4;
        config.cluster.secret.secret = Some(Secret::new("a secret of the test cluster"));
    })
}

fn start(cluster: SimCluster) -> SimCluster {
    let cluster = cluster.start_all();
    let has_superuser = |node| !cluster.node(node).metadata().roles().is_empty();
    cluster.run_until("the superuser exists", || cluster.nodes().all(has_superuser));
    cluster
}

fn cql_address(cluster: &SimCluster, node: usize) -> SocketAddr {
    SocketAddr::new(cluster.ip(node), 9042)
}

struct Session<'a> {
    cluster: &'a SimCluster,
    connection: Option<Connection>,
}

fn log_in<'a>(cluster: &'a SimCluster, node: usize, role: &str, password: &str) -> Session<'a> {
    let (host, address) = (cluster.network.host(cluster.ip(node)), cql_address(cluster, node));
    let (username, password) = (Some(role.to_owned()), Some(password.to_owned()));
    let options = ConnectOptions { username, password, ..ConnectOptions::default() };
    let connection =
        cluster.block_on(async move { Connection::open(&host, address, &options).await });
    Session { cluster, connection: Some(connection.unwrap()) }
}

impl Session<'_> {
    /// Returns the response in the format of `roles.txt`.
    fn run(&mut self, cql: &str) -> Vec<String> {
        let (mut connection, cql) = (self.connection.take().unwrap(), cql.to_owned());
        let (connection, result) = self.cluster.block_on(async move {
            let request = Request::Query(Query { text: &cql, options: QueryOptions::default() });
            let result = connection.call(&request, false).await;
            (connection, result)
        });
        self.connection = Some(connection);
        let body = match result {
            Err(ClientError::Server(error)) => {
                return vec![format!("error {:04x} {}", error.kind.code(), error.message)];
            }
            result => result.unwrap(),
        };
        let mut lines: Vec<_> =
            body.warnings.iter().map(|text| format!("warning {text}")).collect();
        if let Response::Result(ResultBody::Rows(rows)) = body.response {
            let columns = rows.metadata.columns.as_deref().unwrap();
            let names: Vec<_> =
                columns.iter().map(|c| format!("{} {}", c.name, c.ty.unfrozen())).collect();
            let ColumnSpec { keyspace, table, .. } = &columns[0];
            lines.push(format!("{keyspace}.{table}: {}", names.join(", ")));
            let cell = |(column, cell): (&ColumnSpec, Option<&[u8]>)| match (&column.ty, cell) {
                (CqlType::Text, Some(text)) => String::from_utf8(text.to_vec()).unwrap(),
                (ty, cell) => to_literal(ty, cell).unwrap(),
            };
            for row in rows.iter() {
                lines.push(columns.iter().zip(row).map(cell).collect::<Vec<_>>().join(" | "));
            }
        }
        lines
    }

    /// Runs statements that must succeed without rows or warnings.
    #[track_caller]
    fn run_all(&mut self, statements: &[&str]) {
        for cql in statements {
            assert_eq!(self.run(cql), [""; 0], "{cql}");
        }
    }

    #[track_caller]
    fn assert_reports(&mut self, cql: &str, expected: &str) {
        let lines = self.run(cql);
        assert!(lines.iter().any(|line| line.contains(expected)), "{cql}: {lines:?}");
    }
}

#[test]
fn role_statements_match_cassandra() {
    let cluster = start(secured(1, 1, "p"));
    let mut sessions = BTreeMap::new();
    let mut differences = Vec::new();
    let mut lines = include_str!("roles.txt").lines().peekable();
    while let Some(line) = lines.next() {
        let Some((role, cql)) = line.split_once("> ") else { continue };
        let results = std::iter::from_fn(|| lines.next_if(|line| line.starts_with(' ')));
        let expected: Vec<&str> = results.map(str::trim_start).collect();
        let session = sessions.entry(role).or_insert_with(|| log_in(&cluster, 0, role, "p"));
        let mut actual = session.run(cql);
        actual.retain(|line| {
            line.contains("rl_") || line.starts_with("error") || line.starts_with("system_auth.")
        });
        // Cassandra's message quotes the statement, which may contain a password.
        let is_same = if expected.first().is_some_and(|line| line.contains("Failed parsing")) {
            actual.first().is_some_and(|line| line.starts_with("error 2000"))
        } else {
            actual == expected
        };
        if !is_same {
            differences.push(format!("{line}\nexpected {expected:#?}\nactual {actual:#?}"));
        }
    }
    assert_eq!(sessions.len(), 4);
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
fn limits_and_differences_from_cassandra() {
    let cluster = start(secured(2, 1, "p"));
    let mut root = log_in(&cluster, 0, "cassandra", "p");
    root.run_all(&[
        "CREATE ROLE admins WITH SUPERUSER = true",
        "CREATE USER deputy",
        "GRANT admins TO deputy",
        "CREATE USER clerk WITH PASSWORD 'old'",
        "ALTER USER clerk WITH PASSWORD 'new'",
        "GRANT CREATE ON ALL ROLES TO clerk",
    ]);
    let costly = "$2a$15$JSJEMFm6GeaW9XxT5JIheuEtPvat6i7uKbnTcxX3c1wshIIsGyUtG";
    root.assert_reports(&format!("CREATE USER a WITH HASHED PASSWORD '{costly}'"), "cost 15");
    root.assert_reports(&format!("CREATE ROLE {}", "a".repeat(257)), "2200 the role name has 257");
    root.assert_reports(&format!("DROP ROLE IF EXISTS {}", "a".repeat(5000)), "error 2200");
    root.assert_reports("CREATE ROLE a WITH ACCESS FROM CIDRS {'x'}", "not supported by Helenus");
    root.assert_reports("GRANT EXECUTE ON FUNCTION k.f() TO clerk", "not supported by Helenus");
    assert_eq!(root.run("LIST SUPERUSERS")[1..], ["admins", "cassandra", "deputy"]);
    let alter = CREATE_KEYSPACE.replace("CREATE KEYSPACE k", "ALTER KEYSPACE system_auth");
    root.assert_reports(&alter, "warning The replication of system_auth has no effect");
    for table in ["cidr_groups", "cidr_permissions"] {
        assert_eq!(root.run(&format!("SELECT * FROM system_auth.{table}")).len(), 1);
    }
    let mut clerk = log_in(&cluster, 0, "clerk", "new");
    clerk.assert_reports("ADD IDENTITY 'urn:a' TO ROLE 'deputy'", "2100 Only superusers can bind");
    let slow =
        format!("ALTER USER clerk WITH HASHED PASSWORD '{}'", costly.replace("$15$", "$11$"));
    clerk.assert_reports(&slow, "2100 Only superusers can set a hash with a cost above 10");
    clerk.assert_reports("LIST SUPERUSERS", "error 2100");
    clerk.assert_reports(&alter, "error 2100");
}

#[test]
fn copies_comments_and_constraints_respect_permissions() {
    let cluster = start(secured(2, 1, "p"));
    let mut root = log_in(&cluster, 0, "cassandra", "p");
    root.run_all(&[
        CREATE_KEYSPACE,
        "CREATE TABLE k.t (a int PRIMARY KEY, b int MASKED WITH DEFAULT CHECK b > 0)",
        "CREATE USER clerk WITH PASSWORD 'p'",
        "GRANT CREATE ON KEYSPACE k TO clerk",
    ]);
    let mut clerk = log_in(&cluster, 0, "clerk", "p");
    let copy = "CREATE TABLE k.copy LIKE k.t";
    clerk.assert_reports(copy, "no SELECT permission");
    clerk.assert_reports("COMMENT ON COLUMN k.t.b IS 'x'", "no ALTER permission");
    clerk.assert_reports("SECURITY LABEL ON KEYSPACE k IS 'x'", "no ALTER permission");

    root.run_all(&["GRANT SELECT ON k.t TO clerk", "GRANT MODIFY ON k.t TO clerk"]);
    clerk.run_all(&[copy, "COMMENT ON COLUMN k.copy.b IS 'x'"]);
    // Whether the difference satisfies the constraint would reveal the masked value.
    clerk.assert_reports("UPDATE k.t SET b -= 5 WHERE a = 1 IF EXISTS", "no UNMASK");
}

#[test]
fn revocation_warns_about_a_down_node_and_reaches_it_in_a_snapshot() {
    let cluster = start(secured(3, 3, "p"));
    let mut root = log_in(&cluster, 0, "cassandra", "p");
    root.run_all(&[
        CREATE_KEYSPACE,
        "CREATE TABLE k.t (a int PRIMARY KEY)",
        "CREATE USER app WITH PASSWORD 'q'",
        "GRANT SELECT, ALTER ON k.t TO app",
        "ADD IDENTITY 'urn:app' TO ROLE 'app'",
        "CREATE ROLE dropped",
        "DROP ROLE dropped",
    ]);
    log_in(&cluster, 2, "app", "q").assert_reports("SELECT * FROM k.t", "k.t: a int");

    cluster.crash(2);
    cluster.run_for(Duration::from_secs(30));
    let warning = format!("node {} is down", cql_address(&cluster, 2));
    root.assert_reports("REVOKE SELECT ON k.t FROM app", &warning);
    // Repeating the statement shows whether the node has caught up.
    root.assert_reports("REVOKE SELECT ON k.t FROM app", &warning);
    for number in 0..20 {
        root.run(&format!("ALTER TABLE k.t WITH comment = '{number}{}'", "x".repeat(60_000)));
    }
    let roles = cluster.node(0).metadata().roles().as_changes();

    cluster.start(2);
    cluster.await_all_up();
    cluster.run_until("node 2 catches up", || {
        cluster.node(2).metadata().roles().as_changes() == roles
    });
    for node in cluster.nodes() {
        cluster.restart(node);
        cluster.await_all_up();
        let files = cluster.disk(node).list(Path::new("/data/metadata")).unwrap();
        assert!(files.iter().any(|file| file.name.starts_with("snapshot-")), "{files:?}");
        assert_eq!(cluster.node(node).metadata().roles().as_changes(), roles);
        log_in(&cluster, node, "app", "q")
            .assert_reports("SELECT * FROM k.t", "no SELECT permission");
    }
}

#[test]
fn restore_adds_roles_and_keeps_existing_passwords() {
    let shared: Arc<dyn Disk> = Arc::new(MemoryDisk::new());
    let start_sharing = |mut cluster: SimCluster| {
        cluster.machines[0].shared_disk = Some(shared.clone());
        start(cluster)
    };
    let url = "/shared/backups";
    let source = start_sharing(secured(4, 1, "old"));
    log_in(&source, 0, "cassandra", "old").run_all(&[
        CREATE_KEYSPACE,
        "CREATE TABLE k.t (a int PRIMARY KEY)",
        "INSERT INTO k.t (a) VALUES (7)",
        "CREATE ROLE readers",
        "CREATE USER app WITH PASSWORD 'q'",
        "GRANT readers TO app",
        "GRANT SELECT ON k.t TO readers",
        "ADD IDENTITY 'urn:app' TO ROLE 'app'",
        "CREATE SERVICE LEVEL olap WITH shares = 70",
        "ATTACH SERVICE LEVEL olap TO readers",
    ]);
    let back_up = |cluster: &SimCluster| {
        let summary = cluster.admin(0, Backup { url: url.into(), action: BackupAction::Create });
        summary.unwrap()["name"].as_str().map(str::to_owned)
    };
    let latest = std::cell::RefCell::new(back_up(&source));
    drop(source);

    let target = start_sharing(secured(5, 1, "new"));
    let restore = |roles| {
        let backup = latest.borrow().clone();
        let urls = vec![url.into()];
        let options = RestoreOptions { urls, backup, force: true, ..Default::default() };
        target.admin(0, RestoreOptions { roles, allow_readers: true, ..options })
    };
    assert_eq!(restore(false).unwrap()["roles"], 0);
    assert!(target.node(0).metadata().roles().get("app").is_none());

    let mut root = log_in(&target, 0, "cassandra", "new");
    root.run_all(&["CREATE SERVICE LEVEL same_id"]);
    // Unrelated roles with the names, and even the ids, of backed-up ones gain nothing.
    root.run_all(&["CREATE ROLE readers", "CREATE USER app WITH PASSWORD 'other'"]);
    let warnings = restore(true).unwrap()["warnings"].to_string();
    assert!(warnings.contains("role app was not restored"), "{warnings}");
    let roles = target.node(0).metadata().roles();
    assert!(roles.get("app").unwrap().member_of.is_empty());
    assert!(roles.get("readers").unwrap().grants.is_empty());
    assert!(roles.service_levels().attached_to("readers").is_none());
    assert!(roles.role_of_certificate("urn:app").is_none());
    root.run_all(&["DROP ROLE app", "DROP ROLE readers"]);

    let summary = restore(true).unwrap();
    assert_eq!(summary["roles"], 3);
    assert!(summary["warnings"].to_string().contains("role cassandra exists"), "{summary}");
    log_in(&target, 0, "cassandra", "new").run_all(&["DROP IDENTITY 'urn:app'"]);
    let mut app = log_in(&target, 0, "app", "q");
    assert_eq!(app.run("SELECT * FROM k.t"), ["k.t: a int", "7"]);
    app.assert_reports("LIST EFFECTIVE SERVICE LEVEL OF app", "shares | olap | 70");
    app.assert_reports("DROP TABLE k.t", "error 2100");

    // A backup of this cluster restores revoked memberships and keeps newer grants.
    latest.replace(back_up(&target));
    root.run_all(&["REVOKE readers FROM app", "GRANT app TO readers"]);
    let error = restore(true).unwrap_err();
    assert!(error.contains("granting readers to app forms a cycle"), "{error}");
    root.run_all(&["REVOKE app FROM readers", "GRANT MODIFY ON k.t TO readers"]);
    restore(true).unwrap();
    app.run_all(&["INSERT INTO k.t (a) VALUES (8)"]);
    app.assert_reports("SELECT * FROM k.t WHERE a = 8", "8");
}

#[test]
fn restore_sees_a_grant_that_is_made_during_its_verification() {
    let shared: Arc<dyn Disk> = Arc::new(MemoryDisk::new());
    let mut cluster = secured(6, 3, "p");
    for machine in &mut cluster.machines {
        machine.shared_disk = Some(shared.clone());
    }
    let cluster = start(cluster);
    let mut root = log_in(&cluster, 0, "cassandra", "p");
    root.run_all(&[
        CREATE_KEYSPACE,
        "CREATE TABLE k.t (a int PRIMARY KEY)",
        "CREATE TABLE k.copy (a int PRIMARY KEY)",
        "INSERT INTO k.t (a) VALUES (7)",
        "CREATE ROLE eve",
    ]);
    let url = "/shared/backups";
    cluster.admin(0, Backup { url: url.into(), action: BackupAction::Create }).unwrap();

    let options = RestoreOptions {
        urls: vec![url.into()],
        only: Some("k.t".into()),
        rename: Some("k.copy".into()),
        ..RestoreOptions::default()
    };
    let delay = Duration::from_millis(200);
    cluster.set_latency(0, 2, Latency { min: delay, max: delay, ..Latency::default() });
    let result = cluster.spawn(cluster.admin_request(0, options.into()));
    let has_lease =
        || shared.list(Path::new("/shared/backups/leases")).is_ok_and(|l| !l.is_empty());
    cluster.run_until("the restore begins", has_lease);
    // It has made its first plan, and waits for node 2.
    cluster.run_for(delay / 4);
    root.run_all(&["GRANT SELECT ON k.copy TO eve"]);
    cluster.run_until("the restore ends", || result.get().is_some());
    let error = result.get().unwrap().as_ref().unwrap_err();
    assert!(error.contains("may read them: eve"), "{error}");
    assert_eq!(root.run("SELECT count(*) FROM k.copy").last().unwrap(), "0");
}
