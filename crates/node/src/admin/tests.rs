//! Admin socket protocol tests. The commands are tested against a real node in `tests/it/admin.rs`.

use std::path::Path;

use helenus_platform::clock::ManualClock;
use helenus_platform::disk::MemoryDisk;
use helenus_platform::net::{MemoryNetwork, Network};
use helenus_platform::random::SeededRandom;
use helenus_platform::runtime::{Runtime, SimRuntime};

use super::*;
use crate::Platform;
use crate::config::Config;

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
            (b"{\"version\":1,\"command\":\"explode\"}\n", "unknown variant"),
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
