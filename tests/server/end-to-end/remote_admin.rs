//! Remote administration, and the credentials and TLS options of the shell, `bench` and the driver.

use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

use cql_lite::wire::{BoundValue, QueryOptions, ValuesBuilder};
use helenus_admin::protocol::{REMOTE_STATEMENT, REQUEST_BYTES_MAX};
use helenus_client::{ConnectOptions, Connection};
use helenus_driver::{ErrorKind, Session};
use helenus_launcher::{Node, TempDir};
use helenus_platform::net::TokioNetwork;
use helenus_platform::runtime::TokioRuntime;
use serde_json::Value;

use crate::admin::helenus_ok;

const ROOT_PASSWORD: &str = "root-s3cret";
const PASSWORD: &str = "role-s3cret";
const SCHEMA: &str = "CREATE KEYSPACE shop WITH replication = \
    {'class': 'SimpleStrategy', 'replication_factor': 1}; \
    CREATE TABLE shop.orders (k int PRIMARY KEY, v text); \
    INSERT INTO shop.orders (k, v) VALUES (1, 'tea')";

struct Output {
    code: i32,
    /// Standard output followed by standard error.
    text: String,
}

impl Output {
    #[track_caller]
    fn succeeds(self) -> String {
        assert_eq!(self.code, 0, "{}", self.text);
        self.text
    }

    #[track_caller]
    fn fails_with(self, expected: &str) {
        assert!(self.code != 0 && self.text.contains(expected), "{}: {}", self.code, self.text);
    }
}

/// Runs `helenus` and asserts that it prints no password.
fn run(arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_helenus"));
    let output = command.args(arguments).stdin(Stdio::null()).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(!text.contains("s3cret"), "{text}");
    Output { code: output.status.code().unwrap(), text }
}

/// A node that requires TLS and a login, with the table `shop.orders` and an audit log.
struct SecuredNode {
    node: Node,
    host: String,
    dir: TempDir,
}

impl SecuredNode {
    /// Starts the node and creates each of `roles` with [`PASSWORD`].
    fn start(roles: &[&str], settings: &[&str]) -> SecuredNode {
        let dir = TempDir::new();
        let path = dir.path().to_str().unwrap();
        for kind in [&["ca"][..], &["node", "node", "--host", "127.0.0.1"], &["client", "app"]] {
            run(&[&["cert"], kind, &["--dir", path]].concat()).succeeds();
        }
        let security = [
            "auth.authenticator=password",
            &format!("auth.superuser_password={ROOT_PASSWORD}"),
            "auth.bcrypt_cost=4",
            "audit.enabled=true",
            "tls.client=required",
            &format!("tls.certificate_file={path}/node.pem"),
            &format!("tls.key_file={path}/node.key"),
            &format!("tls.client_ca_file={path}/ca.pem"),
        ];
        let node = Node::start(dir.path(), &[&security, settings].concat());
        let secured = SecuredNode { host: node.address.to_string(), node, dir };
        let create =
            |role| format!("; CREATE ROLE {role} WITH LOGIN = true AND PASSWORD = '{PASSWORD}'");
        secured.cql(&(SCHEMA.to_owned() + &roles.iter().map(create).collect::<String>()));
        secured
    }

    fn file(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    fn run_as(&self, role: &str, arguments: &[&str]) -> Output {
        let password = if role == "cassandra" { ROOT_PASSWORD } else { PASSWORD };
        run(&[arguments, &["-u", role, "-p", password, "--ca-file", &self.file("ca.pem")]].concat())
    }

    fn admin(&self, role: &str, command: &str) -> Output {
        let arguments: Vec<_> = command.split(' ').chain(["--host", &self.host]).collect();
        self.run_as(role, &arguments)
    }

    fn shell(&self, role: &str, script: &str) -> Output {
        self.run_as(role, &["shell", &self.host, "-e", script])
    }

    #[track_caller]
    fn cql(&self, script: &str) -> String {
        self.shell("cassandra", script).succeeds()
    }

    /// Stops the node and returns its audit records. Neither log may contain a password.
    fn stop(self) -> Vec<Value> {
        let log = self.node.log();
        assert_eq!(self.node.stop().code(), Some(0));
        let files = std::fs::read_dir(self.dir.path().join("data/audit")).unwrap();
        let audit: String =
            files.map(|file| std::fs::read_to_string(file.unwrap().path()).unwrap()).collect();
        assert!(!log.contains("s3cret") && !audit.contains("s3cret"), "{log}{audit}");
        audit.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }
}

#[test]
fn anonymous_remote_clients_can_only_read() {
    let transitional = [
        "auth.authenticator=transitional",
        &format!("auth.superuser_password={ROOT_PASSWORD}"),
        "auth.bcrypt_cost=4",
    ];
    for (settings, remedy) in [(&[][..], "auth.authenticator"), (&transitional, "--username")] {
        let dir = TempDir::new();
        let node = Node::start(dir.path(), settings);
        let host = node.address.to_string();
        assert!(run(&["-h", &host, "status"]).succeeds().contains("\nUN "));
        run(&["flush", "--host", &host]).fails_with(remedy);
        run(&["drain", "--host", &host, "-u", "cassandra", "-p", "wrong"]).fails_with(remedy);
        run(&["backup", "list", "/tmp", "--host", &host]).fails_with(remedy);
        let login = run(&["flush", "--host", &host, "-u", "cassandra", "-p", ROOT_PASSWORD]);
        assert_eq!(login.code == 0, !settings.is_empty(), "{}", login.text);
        run(&["shell", &host, "-e", "LOGIN cassandra 'wrong'"]).fails_with("LOGIN failed");
        helenus_ok(dir.path(), &["flush"]);
    }
}

#[test]
fn malformed_and_socket_only_requests_are_rejected() {
    let dir = TempDir::new();
    let node = Node::start(dir.path(), &[]);
    let runtime = TokioRuntime::new(1).unwrap();
    let options = ConnectOptions::default();
    let open = Connection::open(&TokioNetwork, node.address, &options);
    let mut connection = runtime.block_on(open).unwrap();
    let reset = br#"{"version":1,"command":"resetpassword","role":null,"password":"x"}"#;
    for (requests, expected) in [
        (&[&reset[..]][..], "only available on the node's host"),
        (&[], "must be one value"),
        (&[reset, reset], "must be one value"),
        (&[&[b' '; REQUEST_BYTES_MAX + 1]], "must be one value"),
        (&[b"{"], "malformed request"),
        (&[br#"{"version":2}"#], "protocol version 1"),
    ] {
        let mut values = ValuesBuilder::positional();
        requests.iter().for_each(|request| values.push(BoundValue::Bytes(request)).unwrap());
        let options = QueryOptions { values: values.values(), ..QueryOptions::default() };
        let error = runtime.block_on(connection.query(REMOTE_STATEMENT, options)).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn commands_need_mbean_permissions_and_are_audited() {
    let node = SecuredNode::start(&["viewer", "operator"], &[]);
    node.admin("viewer", "status").fails_with("no SELECT permission on <all mbeans>");
    node.cql(
        "GRANT DESCRIBE ON ALL MBEANS TO viewer; GRANT SELECT, EXECUTE ON ALL MBEANS TO operator",
    );
    assert!(node.admin("viewer", "tablestats shop").succeeds().contains("Table: orders"));
    node.admin("viewer", "flush shop").fails_with("no EXECUTE permission on <all mbeans>");
    node.admin("operator", "flush shop").succeeds();
    assert_eq!(node.admin("operator", "verify shop --json").succeeds().lines().next(), Some("1"));
    node.admin("operator", "flush nowhere").fails_with("[nowhere] does not exist");
    for command in [
        "backup /nowhere",
        "backup list s3://key:s3cret@bucket",
        "restore s3://bucket/x?token=s3cret",
        "undrop shop.orders",
        "undrop --list",
        "quarantine a.sst",
        "compact --user-defined a.sst",
    ] {
        node.admin("operator", command).fails_with("Only superusers");
    }
    node.admin("cassandra", "backup s3://key:s3cret@bucket").fails_with("AWS_*");
    node.cql("REVOKE EXECUTE ON ALL MBEANS FROM operator");
    node.admin("operator", "flush shop").fails_with("no EXECUTE permission");
    helenus_ok(node.dir.path(), &["snapshot", "-t", "local"]);
    std::fs::write(node.file("password"), PASSWORD).unwrap();
    let mut reset = Command::new(env!("CARGO_BIN_EXE_helenus"));
    reset.args(["resetpassword", "rescue", "--create", "--data-dir", &node.file("data")]);
    let reset = reset.stdin(std::fs::File::open(node.file("password")).unwrap()).output().unwrap();
    assert!(reset.status.success(), "{reset:?}");
    // A drained node rejects statements, but not admin commands.
    node.admin("cassandra", "drain").succeeds();
    node.admin("viewer", "info").succeeds();

    let records = node.stop();
    let count = |words: [&str; 3]| {
        let lines = records.iter().map(Value::to_string);
        lines.filter(|line| words.iter().all(|word| line.contains(word))).count()
    };
    assert_eq!(count(["viewer", "flush", "no EXECUTE permission"]), 1, "{records:#?}");
    assert_eq!(count(["resetpassword", "rescue", "*******"]), 1, "{records:#?}");
    assert_eq!(count(["operator", "undrop", "Only superusers"]), 1, "{records:#?}");
    assert_eq!(count(["operator", "verify", "127.0.0.1"]), 1, "{records:#?}");
    assert_eq!(count([r#""role":null"#, "snapshot", "local"]), 1, "{records:#?}");
}

#[test]
fn all_nodes_needs_the_commands_own_access_and_is_audited() {
    let node = SecuredNode::start(&["ann"], &[]);
    node.cql("GRANT SELECT ON ALL MBEANS TO ann");
    node.admin("ann", "settimeout read 9000 --all-nodes").fails_with("no EXECUTE permission");
    node.cql("GRANT EXECUTE ON ALL MBEANS TO ann");
    node.admin("ann", "settimeout read 9000 --all-nodes").succeeds();
    node.admin("ann", "disableauditlog --all-nodes").fails_with("Only superusers");
    helenus_ok(node.dir.path(), &["alive"]);
    let records: Vec<String> = node.stop().iter().map(Value::to_string).collect();
    let count = |word: &str| records.iter().filter(|line| line.contains(word)).count();
    assert_eq!([count("settimeout"), count("\"ready\"")], [2, 0], "{records:#?}");
}

#[test]
fn status_lists_only_the_problems_of_readable_tables() {
    let node = SecuredNode::start(&["viewer"], &[]);
    node.cql("GRANT SELECT ON ALL MBEANS TO viewer");
    node.cql(&"INSERT INTO shop.orders (k, v) VALUES (1, 'tea');".repeat(100));
    let status = node.admin("cassandra", "status").succeeds();
    assert!(status.contains("Hot partition in shop.orders"), "{status}");
    assert!(!node.admin("viewer", "status").succeeds().contains("Hot partition"));
}

#[test]
fn polling_a_change_log_is_no_hot_partition() {
    let node = SecuredNode::start(&[], &[]);
    node.cql("ALTER TABLE shop.orders WITH cdc = true");
    node.cql(&"SELECT * FROM shop.orders_cdc_streams WHERE bucket = 0;".repeat(100));
    assert!(node.admin("cassandra", "toppartitions").succeeds().contains("orders_cdc_streams"));
    let status = node.admin("cassandra", "status").succeeds();
    assert!(!status.contains("Hot partition"), "{status}");
}

#[test]
fn statistics_hot_keys_and_traces_respect_table_permissions_and_masks() {
    let node = SecuredNode::start(&["viewer", "app"], &["tracing.probability=1"]);
    node.cql(
        "CREATE TABLE shop.cards (k text MASKED WITH DEFAULT PRIMARY KEY); \
         INSERT INTO shop.cards (k) VALUES ('4111-1111'); GRANT DESCRIBE ON ALL MBEANS TO viewer; \
         GRANT SELECT ON shop.cards TO viewer; GRANT SELECT ON shop.orders TO app; \
         GRANT SELECT ON system_views.statement_stats TO viewer",
    );
    node.shell("app", "SELECT v FROM shop.orders WHERE k = 1").succeeds();
    let report = node.admin("cassandra", "statementstats --json").succeeds();
    let report: Value = serde_json::from_str(&report).unwrap();
    let trace_command = |prefix: &str| {
        let mut statements = report["statements"].as_array().unwrap().iter();
        let statement = statements.find(|s| s["statement"].as_str().unwrap().starts_with(prefix));
        format!("trace {}", statement.unwrap()["trace_id"].as_str().unwrap())
    };
    let (card_trace, app_trace) =
        (trace_command("INSERT INTO shop.cards"), trace_command("SELECT v"));

    let virtual_table = "SELECT * FROM system_views.statement_stats";
    let commands = ["statementstats --cluster", "toppartitions --cluster", &card_trace];
    let outputs = commands.into_iter().map(|command| node.admin("viewer", command));
    for output in outputs.chain([node.shell("viewer", virtual_table)]).map(Output::succeeds) {
        assert!(output.contains("shop.cards") && !output.contains("orders"), "{output}");
        assert!(!output.contains("4111-1111"), "{output}");
    }
    node.admin("viewer", &app_trace).fails_with("no SELECT permission on the table");
    assert!(node.admin("app", &app_trace).succeeds().contains("storage.read"));
    for command in commands {
        node.admin("app", command).fails_with("no SELECT permission on <all mbeans>");
    }
    node.admin("viewer", "settraceprobability 0").fails_with("no EXECUTE permission");
    node.cql("GRANT UNMASK ON shop.cards TO viewer");
    assert!(node.admin("viewer", "toppartitions").succeeds().contains("4111-1111"));
    node.stop();
}

#[test]
fn superuser_backs_up_and_restores_remotely() {
    let node = SecuredNode::start(&["operator"], &[]);
    node.cql("GRANT SELECT, EXECUTE ON ALL MBEANS TO operator");
    let repository = node.file("backups");
    node.admin("cassandra", "backup ./backups").fails_with("use an absolute path");
    node.admin("cassandra", &format!("backup {repository}")).succeeds();
    node.admin("cassandra", &format!("backup verify {repository}")).succeeds();
    node.cql("DROP KEYSPACE shop; DROP ROLE operator");
    node.admin("cassandra", &format!("restore {repository} --roles")).succeeds();
    assert!(node.cql("SELECT v FROM shop.orders").contains("tea"));

    let manifest = std::fs::read_dir(format!("{repository}/backups")).unwrap().next().unwrap();
    assert_eq!(manifest.unwrap().metadata().unwrap().permissions().mode() & 0o777, 0o600);

    // A refusal names the roles that could read the rows, but not to a monitoring role.
    node.cql(&SCHEMA.replace("shop", "other"));
    node.cql("CREATE ROLE mallory; GRANT SELECT ON KEYSPACE other TO mallory");
    let copy = format!("restore {repository} --only shop.orders --as other.copy");
    node.admin("cassandra", &copy).fails_with("may read them: mallory");
    for command in ["status", "tasks --json"] {
        let report = node.admin("operator", command).succeeds();
        assert!(
            report.contains("may read them: [hidden]") && !report.contains("mallory"),
            "{report}"
        );
    }

    let tasks = node.admin("operator", "tasks --json").succeeds();
    let tasks: Vec<Value> = serde_json::from_str(&tasks).unwrap();
    assert!(tasks.len() >= 3, "{tasks:?}");
    for task in tasks {
        assert!(task["result"].is_null(), "{task}");
        for action in ["wait", "cancel"] {
            let command = format!("tasks {action} {}", task["id"]);
            node.admin("operator", &command).fails_with("Only superusers");
        }
    }
}

#[test]
fn tasks_are_followed_and_cancelled_remotely() {
    // The rate limit keeps the compaction running.
    let node = SecuredNode::start(&[], &["compaction.throughput=1KiB"]);
    for seed in ["1", "2"] {
        let load = ["bench", "write", &node.host, "--requests", "2000", "--seed", seed];
        node.run_as("cassandra", &[&load[..], &["--connections", "2"]].concat()).succeeds();
        node.admin("cassandra", "flush helenus_bench").succeeds();
    }
    let started = node.admin("cassandra", "compact helenus_bench --detach").succeeds();
    let (_, suggestion) = started.split_once("Follow it with: helenus ").unwrap();
    let mut follower = Command::new(env!("CARGO_BIN_EXE_helenus"));
    follower.args(suggestion.lines().next().unwrap().split(' ')).args(["-p", ROOT_PASSWORD]);
    let mut follower = follower.stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(follower.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.next().unwrap().starts_with("compact (task 1): running for "));
    node.admin("cassandra", "tasks cancel 1").succeeds();
    assert!(lines.last().unwrap().contains("task 1 was cancelled"));
    assert_eq!(follower.wait().unwrap().code(), Some(1));
    node.admin("cassandra", "tasks wait 9").fails_with("task 9 does not exist");
}

#[test]
fn connection_errors_name_the_remedy() {
    let node = SecuredNode::start(&[], &[]);
    let (ca, other) = (node.file("ca.pem"), node.file("other"));
    run(&["cert", "ca", "--dir", &other]).succeeds();
    let other_ca = format!("{other}/ca.pem");
    let plain_dir = TempDir::new();
    let plain = Node::start(plain_dir.path(), &[]);
    let plain_host = plain.address.to_string();
    for (host, options, expected) in [
        (&node.host, &[][..], "--ca-file"),
        (&plain_host, &["--ca-file", &ca], "has TLS enabled"),
        (&node.host, &["--ca-file", &other_ca], "certificate"),
        (&node.host, &["--ca-file", "/missing.pem"], "/missing.pem"),
        (&node.host, &["--ca-file", &ca], "log in with --username"),
        (&node.host, &["--ca-file", &ca, "-u", "cassandra"], "--password-file"),
        (&node.host, &["--ca-file", &ca, "-u", "cassandra", "-p", "s3cret"], "are incorrect"),
    ] {
        for command in [&["status", "--host"][..], &["shell"], &["bench", "read"]] {
            run(&[command, &[host.as_str()], options].concat()).fails_with(expected);
        }
    }
    run(&["status", "--data-dir", "/nowhere", "--ca-file", &ca]).fails_with("require --host");
    let file = node.file("password");
    std::fs::write(&file, format!("{ROOT_PASSWORD}\n")).unwrap();
    let login = ["--ca-file", &ca, "-u", "cassandra", "--password-file", &file];
    run(&[&["ready", "--host", &node.host][..], &login].concat()).succeeds();
}

#[test]
fn shell_logs_in_and_copies_over_tls() {
    let node = SecuredNode::start(&["ann"], &[]);
    node.cql("GRANT SELECT ON shop.orders TO ann");
    let listing = node.cql("LIST ROLES OF ann; LIST ALL PERMISSIONS OF ann");
    assert!(listing.contains(" ann | False |  True |"), "{listing}");
    assert!(listing.contains("| <table shop.orders> |     SELECT\n"), "{listing}");

    let insert = "INSERT INTO orders (k) VALUES (2)";
    let script = format!("USE shop; LOGIN cassandra 'x-s3cret'; {insert}");
    let output = node.run_as("ann", &["shell", &node.host, "--continue-on-error", "-e", &script]);
    assert!(output.text.contains("are incorrect"), "{}", output.text);
    output.fails_with("User ann has no MODIFY permission");

    // COPY opens its own connections, which must use the role of the latest LOGIN.
    let file = node.file("orders.csv");
    let script = format!(
        "USE shop; COPY orders TO '{file}'; LOGIN cassandra '{ROOT_PASSWORD}'; TRUNCATE orders; \
         COPY orders FROM '{file}'"
    );
    node.shell("ann", &script).succeeds();
    assert!(node.cql("SELECT v FROM shop.orders").contains("tea"));

    for mistyped in ["WITH PASSWORD 's3cret'", "WITH PASSWORD = 's3cret' AND LOGN = true"] {
        node.shell("cassandra", &format!("ALTER ROLE ann {mistyped}")).fails_with("Syntax");
    }
    node.stop();
}

#[tokio::test]
async fn rust_driver_logs_in_over_tls() {
    let node = SecuredNode::start(&["app"], &[]);
    node.cql(
        "GRANT SELECT ON shop.orders TO app; ADD IDENTITY 'spiffe://helenus/app' TO ROLE 'app'",
    );
    let tls = || Session::builder().tls(node.file("ca.pem"));
    let with_certificate = tls().client_certificate(node.file("app.pem"), node.file("app.key"));
    for builder in [tls().user("app", PASSWORD), with_certificate] {
        assert!(!format!("{builder:?}").contains(PASSWORD));
        let session = builder.connect([&node.host]).await.unwrap();
        let rows = session.query("SELECT v FROM shop.orders", ()).await.unwrap();
        assert_eq!(rows.one::<(&str,)>().unwrap().0, "tea");
        let denied = session.query("TRUNCATE shop.orders", ()).await.unwrap_err();
        assert_eq!(denied.kind(), ErrorKind::Unauthorized, "{denied}");
    }

    run(&["cert", "ca", "--dir", &node.file("other")]).succeeds();
    let trusting = |file| Session::builder().tls(node.file(file)).user("app", PASSWORD);
    for (builder, kind, text) in [
        (tls().user("app", "wrong"), ErrorKind::Authentication, "are incorrect"),
        (tls(), ErrorKind::Authentication, "uthentication"),
        (trusting("other/ca.pem"), ErrorKind::Authentication, "certificate"),
        (trusting("missing.pem"), ErrorKind::Invalid, "missing.pem"),
        (
            tls().client_certificate(node.file("app.pem"), node.file("node.key")),
            ErrorKind::Invalid,
            "node.key",
        ),
    ] {
        let error = builder.connect([&node.host]).await.unwrap_err();
        assert!(error.kind() == kind && error.message().contains(text), "{error:?}");
    }
}
