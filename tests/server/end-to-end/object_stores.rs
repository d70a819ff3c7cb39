//! Backups to object stores that fail, or differ from each other, through `tests/harness/fault-proxy`.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::future::try_join_all;
use helenus_launcher::{Node, TempDir, command, free_address};
use helenus_platform::random::{Random, SeededRandom};
use scylla::client::session::Session;
use serde_json::Value;

use crate::admin::{helenus, helenus_ok};
use crate::cluster::run;
use crate::scylla_driver::session;

const ROW_BYTES: usize = 64 << 10;
const PART_BYTES: u64 = 8 << 20;
/// They fill an SSTable of two parts.
const ROWS_OF_TWO_PARTS: i32 = 150;

pub(crate) fn variable(name: &str) -> String {
    std::env::var(name).unwrap_or_else(|_| panic!("run this test through tests/harness/with-*"))
}

fn output_of(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn curl(arguments: &[&str]) -> String {
    let options = ["--silent", "--show-error", "--fail-with-body", "--noproxy", "*"];
    output_of(Command::new("curl").args(options).args(arguments))
}

/// Sends a signed request directly to the S3 server.
fn s3_request(path: &str, arguments: &[&str]) -> String {
    let user = format!("{}:{}", variable("AWS_ACCESS_KEY_ID"), variable("AWS_SECRET_ACCESS_KEY"));
    let url = format!("{}/{path}", variable("AWS_ENDPOINT_URL"));
    let header = "x-amz-content-sha256: UNSIGNED-PAYLOAD";
    let signature = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", &user, "--header", header];
    curl(&[&signature, arguments, &[&url]].concat())
}

pub(crate) struct Proxy {
    process: Child,
    pub(crate) url: String,
}

impl Proxy {
    pub(crate) fn start(upstream: &str) -> Proxy {
        static BINARY: LazyLock<String> = LazyLock::new(|| {
            let binary = format!("{}/fault-proxy", env!("CARGO_TARGET_TMPDIR"));
            let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/harness/fault-proxy");
            let arguments = ["build", "-buildvcs=false", "-o", &binary];
            output_of(Command::new("go").args(arguments).current_dir(source));
            binary
        });
        let mut command = Command::new(&*BINARY);
        command.args(["-upstream", upstream]).stdout(Stdio::piped());
        let mut proxy = Proxy { process: command.spawn().unwrap(), url: String::new() };
        let output = BufReader::new(proxy.process.stdout.take().unwrap());
        proxy.url = output.lines().next().unwrap().unwrap();
        proxy
    }

    /// Changes the faults, and returns the counters.
    pub(crate) fn set(&self, faults: &str) -> Value {
        serde_json::from_str(&curl(&[&format!("{}/_proxy?{faults}", self.url)])).unwrap()
    }

    pub(crate) fn count(&self, counter: &str) -> u64 {
        self.set("")[counter].as_u64().unwrap()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

/// A node with the table `shop.orders`, whose repository is behind a proxy.
struct Fixture {
    node: Node,
    session: Session,
    dir: TempDir,
    proxy: Proxy,
    url: String,
    rows: i32,
}

#[derive(Default)]
struct Options<'a> {
    /// The default is the harness's bucket.
    bucket: Option<&'a str>,
    variables: &'a [(&'a str, &'a str)],
    settings: &'a [&'a str],
}

pub(crate) fn value(key: i32) -> Vec<u8> {
    let mut bytes = vec![0; ROW_BYTES];
    SeededRandom::new(key as u64).fill(&mut bytes);
    bytes
}

pub(crate) fn wait_until(event: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {event}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

impl Fixture {
    async fn s3(rows: i32) -> Fixture {
        Fixture::s3_with(rows, Options::default()).await
    }

    async fn s3_with(rows: i32, options: Options<'_>) -> Fixture {
        let bucket = options.bucket.map_or_else(|| variable("TEST_S3_BUCKET"), str::to_owned);
        Fixture::start(&format!("s3://{bucket}"), "AWS_ENDPOINT_URL", rows, options).await
    }

    /// `endpoint` is the name of the variable that has the server's URL.
    async fn start(bucket: &str, endpoint: &str, rows: i32, options: Options<'_>) -> Fixture {
        let proxy = Proxy::start(&variable(endpoint));
        let (dir, address) = (TempDir::new(), free_address());
        let url = format!("{bucket}/{}", dir.path().file_name().unwrap().display());
        let settings: Vec<String> =
            options.settings.iter().map(|setting| setting.replace("URL", &url)).collect();
        let settings: Vec<&str> = settings.iter().map(String::as_str).collect();
        let mut command = command(dir.path(), address, &settings);
        command.env(endpoint, &proxy.url).env("no_proxy", "*").env("NO_PROXY", "*");
        command.envs(options.variables.iter().copied());
        let mut node = Node::spawn_command(command, address);
        node.wait_until_ready();
        let session = session(&node).await;
        let replication = "{'class': 'SimpleStrategy', 'replication_factor': 1}";
        run(&session, &format!("CREATE KEYSPACE shop WITH replication = {replication}")).await;
        run(&session, "CREATE TABLE shop.orders (k int PRIMARY KEY, v blob)").await;
        let mut fixture = Fixture { node, session, dir, proxy, url, rows: 0 };
        fixture.insert(rows).await;
        fixture
    }

    async fn insert(&mut self, rows: i32) {
        let insert = self.session.prepare("INSERT INTO shop.orders (k, v) VALUES (?, ?)").await;
        let insert = insert.unwrap();
        let keys: Vec<i32> = (self.rows..self.rows + rows).collect();
        for keys in keys.chunks(16) {
            let write = |key: &i32| self.session.execute_unpaged(&insert, (*key, value(*key)));
            try_join_all(keys.iter().map(write)).await.unwrap();
        }
        self.rows += rows;
    }

    /// Runs a command on the repository.
    fn json(&self, command: &[&str]) -> Value {
        let output = helenus_ok(self.dir.path(), &[command, &[&self.url, "--json"]].concat());
        serde_json::from_str(&output).unwrap()
    }

    fn error(&self, command: &[&str]) -> String {
        let (code, _, error) = helenus(self.dir.path(), &[command, &[&self.url]].concat());
        assert_ne!(code, 0, "{command:?} succeeded");
        error
    }

    fn running_tasks(&self) -> Vec<Value> {
        let tasks = helenus_ok(self.dir.path(), &["tasks", "--json"]);
        let mut tasks: Vec<Value> = serde_json::from_str(&tasks).unwrap();
        tasks.retain(|task| task["state"] == "running" || task["state"] == "cancelling");
        tasks
    }

    /// Waits for a task whose reason for waiting contains `text`, and returns its id.
    fn waiting_task(&self, text: &str) -> String {
        let is_waiting = |task: &Value| task["waiting"].as_str().is_some_and(|r| r.contains(text));
        let mut task = None;
        wait_until(text, || {
            task = self.running_tasks().into_iter().find(is_waiting);
            task.is_some()
        });
        task.unwrap()["id"].to_string()
    }

    /// Runs a command during an outage, which lasts four seconds from when the command shows it.
    fn json_during_outage(&self, command: &[&str]) -> Value {
        self.proxy.set("unavailable=90s");
        std::thread::scope(|scope| {
            let command = scope.spawn(|| self.json(command));
            self.waiting_task("503 SlowDown");
            self.proxy.set("unavailable=4s");
            command.join().unwrap()
        })
    }

    async fn assert_all_rows(&self) {
        let pager = self.session.query_iter("SELECT k, v FROM shop.orders", ()).await.unwrap();
        let mut rows = pager.rows_stream::<(i32, Vec<u8>)>().unwrap();
        let mut count = 0;
        while let Some(row) = rows.next().await {
            let (key, bytes) = row.unwrap();
            assert!(bytes == value(key), "wrong value for {key}");
            count += 1;
        }
        assert_eq!(count, self.rows);
    }

    async fn assert_restores(&self) {
        run(&self.session, "DROP KEYSPACE shop").await;
        self.json(&["restore"]);
        self.assert_all_rows().await;
    }

    /// Takes two backups with different files, prunes the first, and verifies and restores the other.
    async fn use_every_command(&mut self) {
        let first = self.json(&["backup"]);
        run(&self.session, "TRUNCATE shop.orders").await;
        let rows = std::mem::take(&mut self.rows);
        self.insert(rows).await;
        let second = self.json(&["backup"]);
        let pruned = self.json(&["backup", "prune", "--keep", "1"]);
        assert_eq!(pruned["deleted_backups"][0], first["name"], "{pruned}");
        assert_eq!(pruned["deleted_files"], first["files"], "{pruned}");
        assert_eq!(self.json(&["backup", "list"]).as_array().unwrap().len(), 1);
        assert_eq!(self.json(&["backup", "verify"])["name"], second["name"]);
        self.assert_restores().await;
    }
}

#[tokio::test]
#[ignore = "needs an S3 server: tests/harness/with-s3"]
async fn s3_backup_and_restore_wait_for_the_end_of_an_outage() {
    let fixture = Fixture::s3(10).await;
    fixture.json_during_outage(&["backup"]);
    run(&fixture.session, "DROP KEYSPACE shop").await;
    fixture.json_during_outage(&["restore"]);
    fixture.assert_all_rows().await;
}

#[tokio::test]
#[ignore = "needs an S3 server: tests/harness/with-s3"]
async fn s3_commands_survive_cut_connections() {
    let mut fixture = Fixture::s3(ROWS_OF_TWO_PARTS).await;
    fixture.proxy.set("cut=3");
    fixture.use_every_command().await;
    assert!(fixture.proxy.count("faults") > 10);
}

#[tokio::test]
#[ignore = "needs an S3 server: tests/harness/with-s3"]
async fn s3_listing_continues_after_a_cut_page() {
    let fixture = Fixture::s3(1).await;
    fixture.json(&["backup"]);
    let objects = format!("{}/sstables/unused/[1-1010]", &fixture.url["s3://".len()..]);
    s3_request(&objects, &["--parallel", "--request", "PUT", "--data", "x"]);
    // Of the two pages of one listing, one is cut.
    fixture.proxy.set("cut=2");
    fixture.json(&["backup"]);
    fixture.proxy.set("cut=0");
    assert_eq!(fixture.json(&["backup", "prune", "--keep", "1"])["deleted_files"], 1010);
}

#[tokio::test]
#[ignore = "needs an S3 server: tests/harness/with-s3"]
async fn s3_outage_delays_neither_the_archivers_report_nor_a_cancellation_nor_a_shutdown() {
    let settings = &["backup.url=URL", "backup.archive_interval=1s"];
    let fixture = Fixture::s3_with(1, Options { settings, ..Options::default() }).await;
    fixture.node.wait_for_log("backup complete");
    wait_until("the scheduled backup", || fixture.running_tasks().is_empty());
    fixture.proxy.set("unavailable=1h");
    fixture.node.wait_for_log("cannot archive the commit log");
    let backup = ["backup", &fixture.url, "--detach"];
    helenus_ok(fixture.dir.path(), &backup);
    helenus_ok(fixture.dir.path(), &["tasks", "cancel", &fixture.waiting_task("503")]);
    wait_until("the cancellation", || fixture.running_tasks().is_empty());
    helenus_ok(fixture.dir.path(), &backup);
    fixture.waiting_task("503");
    assert!(fixture.node.stop().success());
}

#[tokio::test]
#[ignore = "needs an S3 server: tests/harness/with-s3"]
async fn s3_lasting_errors_fail_without_a_retry() {
    let mut fixture = Fixture::s3(1).await;
    fixture.proxy.set("deny=PUT");
    let error = fixture.error(&["backup"]);
    assert!(error.contains("403 AccessDenied") && error.contains("AWS_*"), "{error}");
    assert_eq!(fixture.proxy.count("faults"), 1);
    fixture.url = "s3://no-such-bucket/x".to_owned();
    let error = fixture.error(&["backup", "list"]);
    assert!(error.contains("NoSuchBucket"), "{error}");

    let endpoint = fixture.proxy.url.replace("http:", "https:");
    let variables = &[("AWS_ENDPOINT_URL", endpoint.as_str())];
    let without_tls = Fixture::s3_with(1, Options { variables, ..Options::default() }).await;
    let error = without_tls.error(&["backup"]);
    assert!(error.contains("cannot use 127.0.0.1"), "{error}");
}

#[tokio::test]
#[ignore = "needs an S3 server: tests/harness/with-s3"]
async fn s3_endpoint_that_refuses_connections_is_named() {
    let address = free_address();
    let endpoint = format!("http://{address}");
    let variables = &[("AWS_ENDPOINT_URL", endpoint.as_str())];
    let fixture = Fixture::s3_with(1, Options { variables, ..Options::default() }).await;
    helenus_ok(fixture.dir.path(), &["backup", "list", &fixture.url, "--detach"]);
    fixture.waiting_task(&format!("cannot connect to {address}"));
}

#[tokio::test]
#[ignore = "needs an S3 server: tests/harness/with-s3"]
async fn s3_timeout_limits_idle_time_and_spares_completions() {
    let variables = &[("AWS_READ_TIMEOUT", "2s")];
    let options = Options { variables, ..Options::default() };
    let fixture = Fixture::s3_with(ROWS_OF_TWO_PARTS, options).await;
    fixture.proxy.set("stall=1000&completion_delay=3s");
    std::thread::scope(|scope| {
        scope.spawn(|| fixture.json(&["backup"]));
        fixture.waiting_task("idle for 2s");
        fixture.proxy.set("stall=0");
    });
    assert_eq!(fixture.proxy.count("completions"), 1);
    // A part takes about three seconds.
    fixture.proxy.set("rate=3000000");
    fixture.json(&["backup", "verify"]);
}

#[tokio::test]
#[ignore = "needs an S3 server: tests/harness/with-s3"]
async fn s3_users_timeout_applies_to_an_http_endpoint() {
    let variables = &[("AWS_TIMEOUT", "1s"), ("AWS_READ_TIMEOUT", "1h")];
    let fixture = Fixture::s3_with(1, Options { variables, ..Options::default() }).await;
    fixture.proxy.set("stall=1000");
    helenus_ok(fixture.dir.path(), &["backup", &fixture.url, "--detach"]);
    fixture.waiting_task("timed out");
}

#[tokio::test]
#[ignore = "needs an S3 server: tests/harness/with-s3"]
async fn s3_completion_whose_response_is_lost_succeeds() {
    let fixture = Fixture::s3(ROWS_OF_TWO_PARTS).await;
    fixture.proxy.set("lose_completions=1");
    fixture.json(&["backup"]);
    assert_eq!(fixture.proxy.count("faults"), 2);
    fixture.assert_restores().await;
}

#[tokio::test]
#[ignore = "needs an S3 server: tests/harness/with-s3"]
async fn s3_parts_are_uploaded_in_parallel_within_the_memory_limit() {
    // That allows 16 MiB for uploads.
    let settings = &["memory_limit=256MiB"];
    let fixture = Fixture::s3_with(420, Options { settings, ..Options::default() }).await;
    helenus_ok(fixture.dir.path(), &["flush"]);
    helenus_ok(fixture.dir.path(), &["compact"]);
    fixture.proxy.set("rate=4000000");
    let backup = fixture.json(&["backup"]);
    assert!(backup["bytes"].as_u64().unwrap() > 3 * PART_BYTES, "{backup}");
    // Leases are not counted.
    assert_eq!(fixture.proxy.count("peak_upload_bytes") >> 20, 16);
}

#[tokio::test]
#[ignore = "needs an S3 server: tests/harness/with-s3"]
async fn s3_bucket_with_object_lock_and_versions_works() {
    let bucket = format!("locked-{}", std::process::id());
    s3_request(&bucket, &["-X", "PUT", "--header", "x-amz-bucket-object-lock-enabled: true"]);
    let options = Options { bucket: Some(&bucket), ..Options::default() };
    let mut fixture = Fixture::s3_with(ROWS_OF_TWO_PARTS, options).await;
    fixture.proxy.set("object_lock=1");
    fixture.use_every_command().await;
    // The pruned files remain as noncurrent versions, as the guide says.
    let versions = s3_request(&format!("{bucket}?versions="), &[]);
    let mut markers = versions.split("<DeleteMarker>").skip(1);
    assert!(markers.any(|marker| marker.split("</Key>").next().unwrap().ends_with(".sst")));
}

#[tokio::test]
#[ignore = "needs an S3 server: tests/harness/with-s3"]
async fn s3_server_without_bulk_deletes_and_checksums_works() {
    let fixture = Fixture::s3(1).await;
    fixture.proxy.set("no_checksums=1");
    let error = fixture.error(&["backup"]);
    assert!(error.contains("AWS_CHECKSUM_ALGORITHM=none"), "{error}");

    let variables = &[("AWS_CHECKSUM_ALGORITHM", "none")];
    let mut fixture = Fixture::s3_with(1, Options { variables, ..Options::default() }).await;
    fixture.proxy.set("no_checksums=1&no_bulk_delete=1");
    fixture.use_every_command().await;
    assert_eq!(fixture.proxy.count("faults"), 0);
}

#[tokio::test]
#[ignore = "needs an S3 server: tests/harness/with-s3"]
async fn s3_prune_that_may_not_delete_blocks_no_backup() {
    let fixture = Fixture::s3(1).await;
    fixture.json(&["backup"]);
    fixture.json(&["backup"]);
    fixture.proxy.set("deny=DELETE");
    let error = fixture.error(&["backup", "prune", "--keep", "1"]);
    assert!(error.contains("AccessDenied"), "{error}");
    helenus_ok(fixture.dir.path(), &["backup", &fixture.url, "--detach"]);
    wait_until("the backup", || fixture.running_tasks().is_empty());
    assert_eq!(fixture.json(&["backup", "list"]).as_array().unwrap().len(), 3);
}

#[tokio::test]
#[ignore = "needs an S3 server: tests/harness/with-s3"]
async fn s3_archived_objects_are_named_by_a_restore_and_replaced_by_a_backup() {
    for setting in ["backup.verify_reused=true", "backup.verify_reused=false"] {
        let options = Options { settings: &[setting], ..Options::default() };
        let fixture = Fixture::s3_with(10, options).await;
        fixture.json(&["backup"]);
        fixture.proxy.set("archive=/sstables/");
        let error = fixture.error(&["restore", "--replace"]);
        assert!(error.contains(".sst is in an archive storage class"), "{error}");
        assert!(error.contains("RestoreObject"), "{error}");
        fixture.assert_all_rows().await;
        fixture.json(&["backup"]);
        fixture.assert_restores().await;
    }
}

async fn use_emulator(mut fixture: Fixture) {
    fixture.proxy.set("cut=5");
    fixture.use_every_command().await;
    fixture.json_during_outage(&["backup"]);
}

#[tokio::test]
#[ignore = "needs an emulator: tests/harness/with-azurite"]
async fn azure_emulator_supports_every_command() {
    let endpoint = "AZURITE_BLOB_STORAGE_URL";
    let fixture = Fixture::start("az://backups", endpoint, ROWS_OF_TWO_PARTS, Options::default());
    use_emulator(fixture.await).await;
}

#[tokio::test]
#[ignore = "needs an emulator: tests/harness/with-gcs"]
async fn google_emulator_supports_every_command() {
    let fixture = Fixture::start("gs://backups", "GOOGLE_BASE_URL", 10, Options::default()).await;
    fixture.proxy.set("signed_uploads=1");
    use_emulator(fixture).await;
}

/// No emulator has the multipart uploads of Google's XML API, but they are modelled on S3's.
#[tokio::test]
#[ignore = "needs an S3 server: tests/harness/with-s3 --anonymous"]
async fn google_client_uploads_parts_to_an_s3_server() {
    let proxy = Proxy::start(&variable("AWS_ENDPOINT_URL"));
    let variables = &[
        ("GOOGLE_BASE_URL", proxy.url.as_str()),
        ("GOOGLE_BEARER_TOKEN", "unused"),
        ("GOOGLE_SKIP_SIGNATURE", "true"),
    ];
    let options = Options { variables, ..Options::default() };
    let mut fixture = Fixture::s3_with(ROWS_OF_TWO_PARTS, options).await;
    fixture.url = fixture.url.replace("s3://", "gs://");
    proxy.set("cut=5");
    fixture.use_every_command().await;
    assert!(proxy.count("completions") > 0);
}
