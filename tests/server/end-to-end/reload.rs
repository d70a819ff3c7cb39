//! Changing the settings of a running node: SIGHUP, `reloadconfig` and the commands that set a key.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use cql_lite::wire::{
    Consistency, ErrorKind, ProtocolVersion, Query, QueryOptions, Request, Response,
};
use helenus_client::raw::RawClient;
use helenus_launcher::{Node, TempDir, command, free_address};
use rustix::process::{Pid, Signal, kill_process};

use crate::admin::{helenus, helenus_ok};
use crate::cluster::TestCluster;
use crate::demo::wait_until;

const NO_FILTERING: &str = "[guardrails]\nallow_filtering_enabled = false\n";

fn write_config(dir: &TempDir, text: &str) {
    std::fs::write(dir.path().join("helenus.toml"), text).unwrap();
}

/// Starts a node with the file `config`, the table `k.t` and a timeout from the environment.
fn start(dir: &TempDir, config: &str, settings: &[&str]) -> (Node, RawClient) {
    write_config(dir, config);
    let address = free_address();
    let mut command = command(dir.path(), address, settings);
    command.arg("--config").arg(dir.path().join("helenus.toml"));
    command.env("HELENUS_TIMEOUTS_RANGE_REQUEST_TIMEOUT", "7s").env_remove("RUST_LOG");
    let mut node = Node::spawn_command(command, address);
    node.wait_until_ready();
    let mut client = RawClient::open(address, ProtocolVersion::V5, false);
    create_table(&mut client, 1);
    (node, client)
}

pub(crate) fn create_table(client: &mut RawClient, replication_factor: usize) {
    client.run(&format!(
        "CREATE KEYSPACE k WITH replication = {{'class': 'SimpleStrategy', \
         'replication_factor': {replication_factor}}}"
    ));
    client.run("CREATE TABLE k.t (k int PRIMARY KEY, v text)");
}

fn setting(client: &mut RawClient, name: &str) -> String {
    let rows =
        client.rows(&format!("SELECT value FROM system_views.settings WHERE name = '{name}'"));
    String::from_utf8(rows.iter().next().unwrap()[0].unwrap().to_vec()).unwrap()
}

fn reload(dir: &TempDir, config: &str) -> String {
    write_config(dir, config);
    helenus_ok(dir.path(), &["reloadconfig"])
}

fn is_error(response: &Response) -> bool {
    matches!(response, Response::Error(_))
}

#[test]
fn sighup_changes_guardrails_of_prepared_statements() {
    let dir = TempDir::new();
    let (node, mut client) = start(&dir, "", &[]);
    let select = client.prepare("SELECT * FROM k.t WHERE v = 'a' ALLOW FILTERING");
    let insert = client.prepare("INSERT INTO k.t (k, v) VALUES (1, 'a long value')");
    assert!(!is_error(&client.execute(&insert, &[])));
    assert!(!is_error(&client.execute(&select, &[])));

    write_config(&dir, &format!("{NO_FILTERING}column_value_size_fail_threshold = \"8B\""));
    node.signal("-HUP");
    node.wait_for_log("reloaded the configuration");
    for statement in [&select, &insert] {
        let response = format!("{:?}", client.try_execute(statement, &[]));
        assert!(response.contains("Guardrail"), "{response}");
    }
    assert_eq!(setting(&mut client, "allow_filtering_enabled"), "false");

    // Removed keys return to their defaults, and the disk monitor follows its guardrails too.
    let full = "[guardrails]\ndata_disk_usage_max_disk_size = \"1B\"\n\
                data_disk_usage_percentage_fail_threshold = 99";
    reload(&dir, full);
    assert!(!is_error(&client.execute(&select, &[])));
    wait_until("a full disk", || helenus(dir.path(), &["ready"]).0 == 1);
    reload(&dir, "");
    wait_until("free space", || helenus(dir.path(), &["ready"]).0 == 0);
    assert!(!is_error(&client.execute(&insert, &[])));

    node.signal("-TERM");
    node.signal("-HUP");
    assert_eq!(node.stop().code(), Some(0));
}

#[test]
fn reload_keeps_precedence_and_reports_changes_without_secrets() {
    let dir = TempDir::new();
    let config = "[cluster]\nsecret = \"the first s3cret value\"";
    let (node, mut client) = start(&dir, config, &["timeouts.write_request_timeout=3s"]);
    assert_eq!(reload(&dir, config), "No setting has changed\n");
    helenus_ok(dir.path(), &["settimeout", "truncate", "1500"]);
    assert_eq!(
        helenus_ok(dir.path(), &["gettimeout", "truncate"]),
        "Current timeout for type truncate: 1500 ms\n"
    );

    let config = "rack = \"other\"\n[cluster]\nsecret = \"the second s3cret value\"\n[timeouts]\n\
                  read_request_timeout = \"9s\"\nrange_request_timeout = \"9s\"\n\
                  write_request_timeout = \"9s\"";
    let needs_restart = "Needs a restart: rack\nNeeds a restart: cluster.secret\n";
    assert_eq!(
        reload(&dir, config),
        format!(
            "Changed timeouts.read_request_timeout from '5s' to '9s'\n\
             Changed timeouts.truncate_request_timeout from '1500ms' to '1m'\n{needs_restart}"
        )
    );
    assert_eq!(reload(&dir, config), format!("No setting has changed\n{needs_restart}"));
    assert_eq!(setting(&mut client, "range_request_timeout"), "7s");
    assert_eq!(setting(&mut client, "write_request_timeout"), "3s");
    assert_eq!(setting(&mut client, "rack"), "rack1");
    node.wait_for_log("setting needs a restart");
    assert!(!node.log().contains("s3cret"));
}

#[test]
fn invalid_configuration_is_rejected_whole() {
    let dir = TempDir::new();
    let http = free_address();
    let (node, mut client) = start(&dir, "", &[&format!("http.port={}", http.port())]);
    // The audit log cannot be opened where a file is in the way.
    std::fs::write(dir.path().join("data/audit"), "").unwrap();
    for (mistake, expected) in [
        ("tables_warn_threshold = \"many\"", "helenus.toml:3: guardrails.tables_warn_threshold"),
        ("table_warn_threshold = 1", "helenus.toml:3: unknown key 'guardrails.table_warn_"),
        ("[log]\nlevel = \"loud\"", "helenus.toml:4: log.level"),
        ("[log", "helenus.toml:3: "),
        ("batch_size_fail_threshold = \"1KiB\"", "batch_size_warn_threshold should be lower"),
        ("[audit]\nenabled = true", "cannot write the audit log"),
    ] {
        write_config(&dir, &format!("{NO_FILTERING}{mistake}"));
        let (code, _, error) = helenus(dir.path(), &["reloadconfig"]);
        assert!(code == 1 && error.contains(expected), "{mistake}: {error}");
    }
    std::fs::remove_file(dir.path().join("helenus.toml")).unwrap();
    node.signal("-HUP");
    node.wait_for_log("No such file");
    client.run("SELECT * FROM k.t WHERE v = 'a' ALLOW FILTERING");
    assert_eq!(setting(&mut client, "allow_filtering_enabled"), "true");

    let mut stream = TcpStream::connect(http).unwrap();
    stream
        .write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        .unwrap();
    let mut metrics = String::new();
    stream.read_to_string(&mut metrics).unwrap();
    assert!(metrics.contains("helenus_config_reload_failures_total 7\n"), "{metrics}");
    let address = node.address.to_string();
    for name in ["reloadconfig", "disableauditlog", "disablebinary"] {
        let mut remote = std::process::Command::new(env!("CARGO_BIN_EXE_helenus"));
        let output = remote.args([name, "--host", &address]).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stderr).contains("node's host"), "{output:?}");
    }
    assert_eq!(node.stop().code(), Some(0));
}

#[test]
fn conflicting_keys_are_reported_with_their_sources() {
    let dir = TempDir::new();
    let (_node, _) = start(&dir, "", &["memtable.heap_space=64MiB"]);
    for (key, value) in [
        ("guardrails.batch_size_fail_threshold", "1KiB"),
        ("guardrails.batch_size_warn_threshold", "1MiB"),
        ("audit.data_access", "all"),
        ("tls.client", "required"),
        ("cluster.previous_secret", "a long enough secret"),
        ("encryption.previous_key_file", "/key"),
        ("limits.bytes_in_flight", "64MiB"),
    ] {
        write_config(&dir, &format!("rack = 'rack1'\n{key} = '{value}'"));
        let (code, _, error) = helenus(dir.path(), &["reloadconfig"]);
        assert!(code == 1 && error.contains(&format!("helenus.toml:2 sets {key}")), "{error}");
        assert!(!error.contains("sets rack"), "{error}");
    }

    // The command line overrides the first line.
    write_config(&dir, "memtable.heap_space = '1GiB'\nmemtable.flush_size = '128MiB'");
    let (_, _, error) = helenus(dir.path(), &["reloadconfig"]);
    assert!(error.contains("helenus.toml:2 sets memtable.flush_size"), "{error}");
    assert!(error.contains("--set sets memtable.heap_space"), "{error}");
}

#[test]
fn rejected_values_reveal_no_credentials() {
    let dir = TempDir::new();
    let (node, _) = start(&dir, "", &[]);
    let cases = [
        ("backup.url = 's3://key:s3cret@bucket/a'", "backup.url: <redacted> is not"),
        ("backup.url = 's3://key:a/s3cret@bucket'", "backup.url: "),
        ("backup.url = 's3://bucket/a?token=s3cret'", "backup.url: "),
        ("tracing.otlp_endpoint = 'https://user:s3cret@host'", "tracing.otlp_endpoint: "),
        ("backup.interval = 's3://key:s3cret@bucket'", "backup.interval: "),
        ("'cluster.secret=s3cret' = true", "unknown key"),
        ("'cluster.secret s3cret' = true", "unknown key"),
        ("tracing.otlp_endpoint = 'https://host/?token=s3cret'", "tracing.otlp_endpoint: "),
        ("audit.directory = 's3://key:s3cret@bucket'", "audit.directory: "),
        ("tls.key_file = '-----BEGIN PRIVATE KEY----- s3cret'", "tls.key_file: "),
        ("cluster.require_secret = 's3cret'", "cluster.require_secret: "),
        ("auth.authenticator = 's3cret'", "auth.authenticator: "),
        ("backup.keep = 's3cret0123456789'", "backup.keep: "),
        ("cluster.secret = ['s3cret']", "cluster.secret: "),
        ("cluster.secret = s3cret", ""),
        ("cluster.secret = 's3cret", ""),
        ("cluster.secret = \"\\s3cret\"", ""),
        ("cluster.secret: s3cret", ""),
    ];
    for (mistake, expected) in cases {
        write_config(&dir, mistake);
        let (code, _, error) = helenus(dir.path(), &["reloadconfig"]);
        assert!(code == 1 && error.contains(&format!("helenus.toml:1: {expected}")), "{error}");
        assert!(!error.contains("s3cret"), "{error}");
    }
    wait_until("the log", || node.log().matches("reload failed").count() == cases.len());
    assert!(!node.log().contains("s3cret"));
}

#[test]
fn failed_starts_reveal_no_credentials() {
    let passwords = "--set=auth.authenticator=password";
    let internode = format!("--set=listen.storage_port={}", free_address().port());
    for (arguments, expected) in [
        (&["--set=encryption.key_file=s3cret"][..], "cannot load encryption.key_file"),
        (&["--set=encryption.key_command=s3cret"], "not found"),
        (
            &[internode.as_str(), "--set=cluster.secret_file=s3cret"],
            "cannot read cluster.secret_file",
        ),
        (&[passwords, "--set=auth.superuser_password_file=s3cret"], "cannot read auth."),
        (&["--set=cluster.secret s3cret=="], "unknown key"),
        (&["--set", "cluster.secret", "s3cret"], "unexpected argument"),
        (&["cluster.secret=s3cret"], "unexpected argument"),
    ] {
        let dir = TempDir::new();
        let output = command(dir.path(), free_address(), &[]).args(arguments).output();
        let error = String::from_utf8(output.unwrap().stderr).unwrap();
        assert!(error.contains(expected) && !error.contains("s3cret"), "{error}");
    }
}

#[test]
fn url_in_place_of_a_path_option_is_rejected_and_not_shown() {
    for (subcommand, option) in
        [("config", "--config"), ("config", "--data-dir"), ("status", "--data-dir")]
    {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_helenus"));
        command.args([subcommand, option, "s3://key:s3cret@bucket/a"]);
        let output = command.output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(error.contains(option) && error.contains("<redacted> is not a path"), "{output:?}");
        assert!(!output.status.success() && !error.contains("s3cret"), "{output:?}");
    }
}

#[test]
fn configuration_in_a_pipe_is_refused() {
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_helenus"));
    command.args(["config", "--config", "/dev/stdin"]).stdin(std::process::Stdio::piped());
    let output = command.output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("not a regular file"), "{output:?}");
    assert_eq!(output.status.code(), Some(2));
}

#[test]
fn log_levels_change() {
    let dir = TempDir::new();
    let (node, mut client) = start(&dir, "", &[]);
    let mut rounds = 0;
    let mut flush = |is_logged: bool| {
        let start = node.log().len();
        client.run("INSERT INTO k.t (k) VALUES (1)");
        helenus_ok(dir.path(), &["flush", "k"]);
        // The job reports the flush after the command may have returned.
        let has_message = || node.log()[start..].contains("\"DEBUG\"");
        wait_until("the flush's message", || has_message() || !is_logged);
        // This warning shows that the log has caught up.
        helenus_ok(dir.path(), &["disableauditlog"]);
        rounds += 1;
        wait_until("the log", || node.log().matches("audit log disabled").count() == rounds);
        assert_eq!(has_message(), is_logged);
    };
    flush(false);
    helenus_ok(dir.path(), &["setlogginglevel", "compaction", "DEBUG"]);
    flush(true);
    let levels = helenus_ok(dir.path(), &["getlogginglevels"]);
    assert!(levels.contains(&format!("\n{:<56}INFO\n", "ROOT")), "{levels}");
    assert!(levels.contains(&format!("\n{:<55}DEBUG\n", "helenus_storage")), "{levels}");
    helenus_ok(dir.path(), &["setlogginglevel"]);
    flush(false);
    reload(&dir, "[log]\nlevel = \"warn,helenus_node::data_dir=debug,helenus_storage=debug\"");
    flush(true);
    for arguments in [["ROOT", "LOUD"], ["org.apache.cassandra.db", "DEBUG"]] {
        assert_eq!(helenus(dir.path(), &["setlogginglevel", arguments[0], arguments[1]]).0, 1);
    }
}

#[test]
fn audit_log_is_switched_and_filtered() {
    let dir = TempDir::new();
    let (node, mut client) = start(&dir, "", &[]);
    let select = client.prepare("SELECT v FROM k.t");
    client.run("CREATE TABLE k.unrecorded_before (k int PRIMARY KEY)");
    write_config(&dir, "[audit]\nenabled = true");
    node.signal("-HUP");
    wait_until("the audit log", || dir.path().join("data/audit").exists());
    node.wait_for_log("reloaded the configuration");
    client.run("CREATE TABLE k.recorded (k int PRIMARY KEY)");
    client.execute(&select, &[]);
    reload(&dir, "[audit]\nenabled = true\ndata_access = \"all\"");
    client.execute(&select, &[]);
    helenus_ok(dir.path(), &["disableauditlog"]);
    client.run("CREATE TABLE k.unrecorded_after (k int PRIMARY KEY)");
    client.execute(&select, &[]);
    helenus_ok(dir.path(), &["enableauditlog"]);
    client.execute(&select, &[]);
    assert_eq!(node.stop().code(), Some(0));

    let mut records = String::new();
    for file in std::fs::read_dir(dir.path().join("data/audit")).unwrap() {
        records += &std::fs::read_to_string(file.unwrap().path()).unwrap();
    }
    for (text, count) in [
        ("k.recorded", 1),
        ("unrecorded", 0),
        ("SELECT v", 2),
        ("reloadconfig", 2),
        ("disableauditlog", 1),
        ("enableauditlog", 1),
    ] {
        assert_eq!(records.matches(text).count(), count, "{text}: {records}");
    }
}

#[test]
fn sighup_is_handled_before_the_command_line_is_parsed() {
    // The usage error quotes the value, so the process blocks until the pipe is read.
    let port = "x".repeat(100_000);
    for arguments in [vec!["serve", "--cql-port", &port], vec!["--cql-port", &port]] {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_helenus"));
        command.args(arguments).stderr(std::process::Stdio::piped());
        let mut child = command.spawn().unwrap();
        child.stderr.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        kill_process(Pid::from_child(&child), Signal::HUP).unwrap();
        let status = child.wait_with_output().unwrap().status;
        assert_eq!(status.code(), Some(2), "{status}");
    }
}

#[test]
fn sighup_during_startup_is_deferred_and_timeouts_change() {
    let mut cluster = TestCluster::new(&[
        "timeouts.read_request_timeout=60s",
        "timeouts.range_request_timeout=60s",
        "timeouts.write_request_timeout=60s",
        "timeouts.counter_write_request_timeout=60s",
    ]);
    cluster.addresses.truncate(2);
    let mut first = cluster.spawn(0);
    first.wait_for_log("waiting: ");
    first.signal("-HUP");
    let mut second = cluster.spawn(1);
    first.wait_until_ready();
    second.wait_until_ready();
    first.wait_for_log("reloaded the configuration");

    let mut client = RawClient::open(first.address, ProtocolVersion::V5, false);
    create_table(&mut client, 2);
    client.run("CREATE TABLE k.c (k int PRIMARY KEY, n counter)");
    let cases = [
        ("write", "INSERT INTO k.t (k) VALUES (1)"),
        ("counterwrite", "UPDATE k.c SET n = n + 1 WHERE k = 1"),
        ("read", "SELECT * FROM k.t WHERE k = 1"),
        ("range", "SELECT * FROM k.t"),
    ];
    for (name, _) in cases {
        helenus_ok(cluster.dirs[0].path(), &["settimeout", name, "100"]);
    }
    second.pause();
    for (name, text) in cases {
        let consistency = Consistency::All;
        let options = QueryOptions { consistency, ..Default::default() };
        let query = Query { text, options };
        let started_at = Instant::now();
        let response = client.request(&Request::Query(query));
        let Response::Error(error) = response else { panic!("{name}: {response:?}") };
        let timed_out =
            matches!(error.kind, ErrorKind::ReadTimeout { .. } | ErrorKind::WriteTimeout { .. });
        assert!(timed_out && started_at.elapsed() < Duration::from_secs(2), "{name}: {error:?}");
    }
}

#[test]
fn embedded_database_changes_settings() {
    let session = helenus_driver::blocking::Session::memory().unwrap();
    let keyspace = "CREATE KEYSPACE k WITH replication = {'class': 'SimpleStrategy', \
                    'replication_factor': 1}";
    session.change_setting("guardrails.simplestrategy_enabled", "false").unwrap();
    assert!(session.query(keyspace, ()).is_err());
    session.change_setting("guardrails.simplestrategy_enabled", "true").unwrap();
    session.query(keyspace, ()).unwrap();
    for (key, value) in [("rack", "other"), ("log.level", "debug"), ("audit.enabled", "maybe")] {
        assert!(session.change_setting(key, value).unwrap_err().to_string().contains(key));
    }
}
