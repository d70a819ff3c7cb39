//! Admin socket protocol tests. The commands are tested against a real node in `tests/server/end-to-end/admin.rs`.
//!
//! These tests reach every command, so as unit tests they would compile all of them a second time.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use helenus_admin::internals::{COMMANDS_MAX, all_requests, decode_command, parse_request};
use helenus_admin::protocol::{REQUEST_BYTES_MAX, Request, Response, read_line};
use helenus_admin::{
    Access, AdminSocket, AllNodes, Drain, Flush, Info, ReloadConfig, StatementStats,
    TableSelection, WaitTask,
};
use helenus_jobs::task::TaskId;
use helenus_node::config::Config;
use helenus_node::{Node, Platform};
use helenus_platform::clock::ManualClock;
use helenus_platform::disk::MemoryDisk;
use helenus_platform::net::{MemoryNetwork, Network, write_all};
use helenus_platform::random::SeededRandom;
use helenus_platform::runtime::{Runtime, SimRuntime};

#[test]
fn invalid_and_excess_requests_are_rejected() {
    let clock = Arc::new(ManualClock::new(1_700_000_000_000_000));
    let runtime = SimRuntime::new(1, clock.clone());
    let platform = Platform {
        disk: Arc::new(MemoryDisk::new()),
        clock,
        random: Arc::new(SeededRandom::new(1)),
        runtime: Arc::new(runtime.clone()),
    };
    let node = Node::open(platform, Config { data_dir: "/d".into(), ..Config::default() }).unwrap();
    let task_runtime = runtime.clone();
    let test = async move {
        let network = MemoryNetwork::new();
        let listener = network.bind(([127, 0, 0, 1], 0).into()).await.unwrap();
        let address = listener.local_addr().unwrap();
        let socket = AdminSocket::start(&node, |path| {
            assert_eq!(path, Path::new("/d/admin.sock"));
            Ok(listener)
        })
        .unwrap();
        let send = async |line: &[u8]| {
            let mut stream = network.connect(address).await.unwrap();
            // The node may close the connection before an oversized request is fully written.
            drop(write_all(&mut *stream, line).await);
            let line = read_line(&mut *stream, 1 << 20).await.unwrap();
            serde_json::from_slice::<Response>(&line).unwrap()
        };
        let status = send(b"{\"version\":1,\"command\":\"status\"}\n").await;
        assert_eq!(status.result.unwrap()[0]["status"], "UN");
        for (line, expected) in [
            (&b"hello\n"[..], "malformed request"),
            (b"{\"version\":2,\"command\":\"new\"}\n", "protocol version 1"),
            (b"{\"version\":1,\"command\":\"explode\"}\n", "unknown command"),
            (b"{\"version\":1,\"command\":\"flush\",\"keyspace\":\"x\",\"tables\":[]}\n", "[x]"),
            (b"{}\n", "not none"),
            (&[b'x'; REQUEST_BYTES_MAX + 1], "exceeds 65536 bytes"),
            // An incomplete request times out.
            (b"{\"version\":1", "timed out"),
        ] {
            let error = send(line).await.error.unwrap();
            assert!(error.contains(expected), "{error}");
        }
        // A command beyond the concurrency limit is rejected.
        let mut open_connections = Vec::new();
        for _ in 0..COMMANDS_MAX {
            open_connections.push(network.connect(address).await.unwrap());
        }
        task_runtime.sleep(Duration::from_millis(1)).await;
        let error = send(b"{\"version\":1,\"command\":\"status\"}\n").await.error.unwrap();
        assert!(error.contains("too many concurrent admin commands"), "{error}");
        drop(socket);
    };
    runtime.block_on(1_000_000, test).unwrap();
}

#[test]
fn command_names_are_unique() {
    let mut names = BTreeSet::new();
    for (name, _) in all_requests() {
        assert!(names.insert(name), "{name} is registered twice");
    }
}

#[test]
fn peers_run_only_reports_and_changes_of_settings() {
    let mut cluster_wide = StatementStats::default();
    cluster_wide.cluster = true;
    for (request, from_peer, in_all_nodes) in [
        (Request::from(Info::default()), true, true),
        (cluster_wide.into(), true, false),
        (WaitTask { id: TaskId(1), timeout_millis: 0 }.into(), false, false),
        (AllNodes { inner: Info::default().into() }.into(), false, false),
        (ReloadConfig.into(), true, false),
        (Drain.into(), false, false),
    ] {
        let properties = decode_command(&request).unwrap().properties();
        assert_eq!(properties.is_allowed_from_peer, from_peer, "{request:?}");
        assert_eq!(properties.reports_on_one_node, in_all_nodes, "{request:?}");
    }
}

#[test]
fn all_nodes_has_the_access_of_its_inner_command() {
    let request = Request::from(AllNodes { inner: ReloadConfig.into() });
    assert_eq!(decode_command(&request).unwrap().properties().access, Access::Superuser);
}

#[test]
fn all_nodes_does_not_nest() {
    let inner = Request::from(AllNodes { inner: Info::default().into() });
    assert!(parse_request(&inner.encode()).is_ok());
    assert!(parse_request(&Request::from(AllNodes { inner }).encode()).is_err());
}

#[test]
fn documented_request_round_trips() {
    let line = r#"{"command":"flush","keyspace":"shop","tables":["orders"],"version":1}"#;
    let scope = TableSelection { keyspace: Some("shop".into()), tables: vec!["orders".into()] };
    assert_eq!(Request::from(Flush { tables: scope }).encode(), line.as_bytes());
    assert_eq!(parse_request(line.as_bytes()).unwrap().to_request().encode(), line.as_bytes());
    assert!(parse_request(br#"{"version":1,"command":"explode"}"#).is_err());
}

/// A command's fields include the flags of its subcommand, which must not reach the node.
#[test]
fn requests_have_the_fields_of_release_0_10() {
    for line in [
        r#"{"command":"compact","keyspace":"k","tables":["t"],"tokens":[1,2],"version":1}"#,
        r#"{"command":"compact","keyspace":null,"tables":[],"version":1}"#,
        r#"{"command":"snapshot","names":["k.t"],"tag":"s","version":1}"#,
        r#"{"command":"truncatehints","target":"10.0.0.1","version":1}"#,
        r#"{"bytes_per_second":5,"command":"setstreamthroughput","version":1}"#,
        r#"{"command":"gettimeout","timeout":"counterwrite","version":1}"#,
        r#"{"command":"settimeout","millis":10,"timeout":"read","version":1}"#,
        r#"{"command":"viewbuildstatus","keyspace":"k","tables":["v"],"version":1}"#,
        r#"{"command":"rebuildview","keyspace":"k","version":1,"view":"v"}"#,
        r#"{"command":"sweepview","keyspace":"k","version":1,"view":"v"}"#,
        r#"{"cluster":true,"command":"toppartitions","count":3,"duration_millis":5,"names":["k"],
            "version":1}"#,
        r#"{"command":"repair","data_centers":["a"],"force":true,"full":true,"hosts":["h"],
            "keyspace":"k","local_data_center":true,"preview":true,"primary_only":true,
            "tables":["t"],"tokens":[1,2],"version":1}"#,
    ] {
        let encoded = parse_request(line.as_bytes()).unwrap().to_request().encode();
        let json = |bytes| serde_json::from_slice::<serde_json::Value>(bytes).unwrap();
        assert_eq!(json(&encoded), json(line.as_bytes()));
    }
}
