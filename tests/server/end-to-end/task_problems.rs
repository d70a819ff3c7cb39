//! How `helenus status` and `helenus tasks` report failed backups and restores to monitoring.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::process::Command;

use helenus_launcher::{Node, TempDir, command, free_address};

use crate::admin::{helenus, helenus_ok};
use crate::undrop::Cluster;

/// Runs a command as an anonymous remote client, as the console does without passwords.
fn remotely(node: &Node, command: &str) -> String {
    let arguments = [command, "--host", &node.address.to_string()];
    let output = Command::new(env!("CARGO_BIN_EXE_helenus")).args(arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn failure_is_reported_once_by_every_node_until_a_retry_succeeds() {
    let mut cluster = Cluster::start(2, &[]);
    cluster.create("k.a", "");
    let status = |cluster: &Cluster| remotely(&cluster.nodes[1], "status");
    std::fs::write(cluster.dir(0).join("file"), "").unwrap();
    let unusable = cluster.dir(0).join("file/backups").display().to_string();
    cluster.fails(&["backup", &unusable], "Not a directory");
    let report = status(&cluster);
    assert!(report.contains("1 backup task failed") && report.contains(&unusable), "{report}");
    let tasks = remotely(&cluster.nodes[0], "tasks");
    assert!(tasks.contains(&unusable) && tasks.contains("failed"), "{tasks}");

    let repository = cluster.dir(0).join("backups").display().to_string();
    helenus_ok(cluster.dir(1), &["backup", &repository]);
    assert!(!status(&cluster).contains("failed"));

    // Each node finds its table not empty, in a step.
    cluster.fails(&["restore", &repository], "k.a is not empty");
    let report = helenus_ok(cluster.dir(1), &["status"]);
    assert_eq!(report.matches(" failed in the last hour").count(), 1, "{report}");
    assert!(report.contains("1 restore task failed"), "{report}");
    assert!(!helenus_ok(cluster.dir(1), &["tasks"]).contains("step"));
    // The success of another kind of operation is no retry.
    helenus_ok(cluster.dir(0), &["backup", &repository]);
    assert!(status(&cluster).contains("1 restore task failed"));
    helenus_ok(cluster.dir(1), &["restore", &repository, "--replace"]);
    assert!(!helenus_ok(cluster.dir(0), &["status"]).contains("failed"));
}

/// Rejects every request as S3 rejects a wrong signature, and returns its endpoint.
fn start_rejecting_store() -> String {
    const BODY: &str = "<Error><Code>SignatureDoesNotMatch</Code><AWSAccessKeyId>s3cret-id\
                        </AWSAccessKeyId></Error>";
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            lines.take_while(|line| !line.is_empty()).for_each(drop);
            let head = "HTTP/1.1 403 Forbidden\r\nConnection: close\r\nContent-Length";
            drop(write!(stream, "{head}: {}\r\n\r\n{BODY}", BODY.len()));
        }
    });
    endpoint
}

#[test]
fn monitoring_sees_the_error_of_an_object_store_without_its_document() {
    let (dir, address) = (TempDir::new(), free_address());
    let mut command = command(dir.path(), address, &[]);
    command.env("AWS_ENDPOINT_URL", start_rejecting_store());
    command.env("AWS_ACCESS_KEY_ID", "s3cret-id").env("AWS_SECRET_ACCESS_KEY", "key");
    let mut node = Node::spawn_command(command, address);
    node.wait_until_ready();
    assert_eq!(helenus(dir.path(), &["backup", "list", "s3://bucket/prefix"]).0, 1);
    let status = remotely(&node, "status");
    assert!(status.contains("s3://bucket/prefix"), "{status}");
    for report in [status, remotely(&node, "tasks")] {
        assert!(report.contains("SignatureDoesNotMatch") && !report.contains("s3cret"), "{report}");
    }
}
