//! Single-node lifecycle tests on a simulated disk, and shared test helpers.

use std::cell::RefCell;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cql_lite::wire::frame::HEADER_BYTES;
use cql_lite::wire::{
    Consistency, ProtocolVersion, QueryOptions, Response, ResultBody, decode_response,
};
use helenus_platform::clock::ManualClock;
use helenus_platform::disk::{Disk, FaultyDisk};
use helenus_platform::random::SeededRandom;
use helenus_platform::runtime::{Runtime, SimRuntime};
use helenus_storage::{Budget, JobKind};

mod authorization;
mod commit_log_dir;
mod compaction_boost;
mod corruption;
mod format_versions;
mod full_disk;
mod login;
mod policies;
mod populated_directory;
mod read_only;
mod schema_limits;
mod snapshots;
mod virtual_tables;

use super::*;
use crate::config::Config;
use helenus_query::{DeferredOutput, Execution, Request, execute, prepare};
use helenus_request::context::RequestContext;

struct Fixture {
    disk: FaultyDisk,
    runtime: SimRuntime,
    clock: Arc<ManualClock>,
}

impl Fixture {
    fn new() -> Self {
        let clock = Arc::new(ManualClock::new(1_700_000_000_000_000));
        let runtime = SimRuntime::new(1, clock.clone());
        use_runtime(&runtime);
        Self { disk: FaultyDisk::new(1), runtime, clock }
    }

    fn open(&self) -> Result<Node, OpenError> {
        self.open_with(Config::default())
    }

    fn platform(&self) -> Platform {
        Platform {
            disk: Arc::new(self.disk.for_process()),
            clock: self.clock.clone(),
            random: Arc::new(SeededRandom::new(1)),
            runtime: Arc::new(self.runtime.clone()),
        }
    }

    fn open_with(&self, config: Config) -> Result<Node, OpenError> {
        let mut config = Config { data_dir: "/data".into(), ..config };
        config.commit_log.segment_size = 1 << 16;
        config.disk.reserved_space = 1 << 17;
        // Auto snapshots wait for a flush, which cannot run while a test executes a statement.
        config.snapshot.auto_snapshot = false;
        Node::open(self.platform(), config)
    }

    fn close(&self, node: Node) {
        self.runtime.block_on(100_000, async move { node.close().await }).unwrap().unwrap();
        self.runtime.kill();
    }

    fn crash(&self) {
        self.disk.crash_process();
        self.runtime.kill();
    }
}

thread_local! {
    /// Drives the futures that a test's statements wait on.
    static RUNTIME: RefCell<Option<SimRuntime>> = const { RefCell::new(None) };
}

/// Sets the runtime that [`run`] blocks on.
pub(super) fn use_runtime(runtime: &SimRuntime) {
    RUNTIME.with(|slot| *slot.borrow_mut() = Some(runtime.clone()));
}

fn wait_for<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> T {
    let runtime = RUNTIME.with(|slot| slot.borrow().clone()).unwrap();
    runtime.block_on(1_000_000, future).unwrap()
}

/// Runs a statement to completion at consistency level ONE.
fn run(node: &Node, cql: &str) -> helenus_request::error::Result<ResultBody> {
    run_at(node, cql, Consistency::One)
}

/// Like [`run`], at the given consistency level.
pub(super) fn run_at(
    node: &Node,
    cql: &str,
    consistency: Consistency,
) -> helenus_request::error::Result<ResultBody> {
    run_with(node, cql, QueryOptions { consistency, ..QueryOptions::default() })
}

/// Like [`run`], with the given query options.
pub(super) fn run_with(
    node: &Node,
    cql: &str,
    options: QueryOptions<'_>,
) -> helenus_request::error::Result<ResultBody> {
    let prepared = prepare_on(node, options.keyspace, cql)?;
    execute_as(node, &helenus_request::identity::Identity::Internal, &prepared, options)
}

fn prepare_on(
    node: &Node,
    keyspace: Option<&str>,
    cql: &str,
) -> helenus_request::error::Result<Arc<helenus_query::Prepared>> {
    let schema = node.metadata().schema();
    prepare(&schema, keyspace, cql, Default::default(), None, &Default::default()).map(Arc::new)
}

/// Runs a prepared statement to completion on behalf of `identity`.
fn execute_as(
    node: &Node,
    identity: &helenus_request::identity::Identity,
    prepared: &Arc<helenus_query::Prepared>,
    options: QueryOptions<'_>,
) -> helenus_request::error::Result<ResultBody> {
    let services = node.services().clone();
    let schema = node.metadata().schema();
    let context = RequestContext::new(services.clock.wall_micros());
    let request = Request {
        identity,
        services: &services,
        schema: &schema,
        context: &context,
        meter: &context.meter(),
        options: &options,
        keyspace: options.keyspace,
        metadata_id: None,
    };
    let mut response = cql_lite::wire::DetachedResponse::new(ProtocolVersion::V5, 0);
    let mut budget = Budget::UNLIMITED;
    let execution = response.with_writer(|out| execute(&request, prepared, &mut budget, out))?;
    let mut pending = helenus_frontend::handler::PendingResponse::new(response);
    let (hold, mut pending) = match execution {
        Execution::Complete { hold_until: hold } => (Ok(hold), pending),
        Execution::Deferred(deferred) => wait_for(async move {
            (deferred.complete(&services.into(), &context, &mut pending).await, pending)
        }),
    };
    // Connections do this at the end of each turn.
    hold?
        .into_iter()
        .for_each(|position| node.engine().commit_log().submit_deferred_writes(position));
    let (out, _) = pending.response().with_writer(|out| out.detach()).finish();
    let body = &out[HEADER_BYTES..];
    let opcode = cql_lite::wire::Opcode::Result;
    match decode_response(ProtocolVersion::V5, out[1], opcode, body).unwrap().response {
        Response::Result(body) => Ok(body),
        other => panic!("{other:?}"),
    }
}

fn row_count(node: &Node, table: &str) -> usize {
    match run(node, &format!("SELECT * FROM k.{table}")).unwrap() {
        ResultBody::Rows(rows) => rows.len(),
        other => panic!("{other:?}"),
    }
}

/// Creates keyspace `k` with tables `t` and `u`, each holding ten rows.
fn create_test_tables(node: &Node) {
    let options = "{'class': 'SimpleStrategy', 'replication_factor': 1}";
    run(node, &format!("CREATE KEYSPACE k WITH replication = {options}")).unwrap();
    for table in ["t", "u"] {
        run(node, &format!("CREATE TABLE k.{table} (k int PRIMARY KEY)")).unwrap();
        for key in 0..10 {
            run(node, &format!("INSERT INTO k.{table} (k) VALUES ({key})")).unwrap();
        }
    }
}

/// Returns the ids of the tables that have a directory.
fn table_directories(fixture: &Fixture) -> Vec<u32> {
    let entries = fixture.disk.list(Path::new("/data/engine/tables")).unwrap();
    entries.iter().map(|entry| u32::from_str_radix(&entry.name, 16).unwrap()).collect()
}

/// Runs a statement on a populated node once for each of its I/O operations, simulating a power
/// loss at that operation, then calls `check`.
fn with_power_loss_at_each_io_op(cql: &str, mut check: impl FnMut(&Fixture, u64)) {
    let setup = || {
        let fixture = Fixture::new();
        let node = fixture.open().unwrap();
        create_test_tables(&node);
        fixture.close(node);
        let node = fixture.open().unwrap();
        (fixture, node)
    };
    let calls = {
        let (fixture, node) = setup();
        let calls_before = fixture.disk.io_ops();
        run(&node, cql).unwrap();
        fixture.disk.io_ops() - calls_before
    };
    for call in 1..=calls {
        let (fixture, node) = setup();
        fixture.disk.crash_at_io_op(fixture.disk.io_ops() + call);
        drop(run(&node, cql));
        drop(node);
        fixture.runtime.kill();
        fixture.disk.power_loss(Default::default());
        check(&fixture, call);
    }
}

#[test]
fn interrupted_drop_is_completed_on_restart() {
    let (mut dropped_count, mut unchanged_count) = (0, 0);
    with_power_loss_at_each_io_op("DROP TABLE k.t", |fixture, call| {
        let node =
            fixture.open().unwrap_or_else(|error| panic!("power loss at I/O op {call}: {error}"));
        assert_eq!(row_count(&node, "u"), 10, "power loss at I/O op {call}");
        if node.metadata().schema().table("k", "t").is_some() {
            unchanged_count += 1;
            assert_eq!(row_count(&node, "t"), 10, "power loss at I/O op {call}");
        } else {
            dropped_count += 1;
        }
        let engine_tables: Vec<u32> = node.engine().tables().iter().map(|table| table.0).collect();
        assert_eq!(table_directories(fixture), engine_tables, "power loss at I/O op {call}");
        fixture.close(node);
    });
    assert!(
        dropped_count > 2 && unchanged_count > 0,
        "{dropped_count} dropped, {unchanged_count} unchanged"
    );
}

#[test]
fn interrupted_truncate_is_completed_on_restart() {
    let (mut truncated_count, mut unchanged_count) = (0, 0);
    with_power_loss_at_each_io_op("TRUNCATE k.t", |fixture, call| {
        for _ in 0..2 {
            let node = fixture
                .open()
                .unwrap_or_else(|error| panic!("power loss at I/O op {call}: {error}"));
            let is_truncated = node.metadata().state().truncations().next().is_some();
            *if is_truncated { &mut truncated_count } else { &mut unchanged_count } += 1;
            let rows = if is_truncated { 0 } else { 10 };
            assert_eq!(row_count(&node, "t"), rows, "power loss at I/O op {call}");
            run(&node, "INSERT INTO k.t (k) VALUES (1000)").unwrap();
            run(&node, "DELETE FROM k.t WHERE k = 1000").unwrap();
            fixture.close(node);
        }
    });
    assert!(
        truncated_count > 4 && unchanged_count > 2,
        "{truncated_count} truncated, {unchanged_count} unchanged"
    );
}

#[test]
fn truncated_metadata_log_does_not_drop_tables() {
    let fixture = Fixture::new();
    let node = fixture.open().unwrap();
    create_test_tables(&node);
    fixture.close(node);
    let directories_before = table_directories(&fixture);
    let path = Path::new("/data/metadata/log-0000000000000000");
    let file = fixture.disk.open_write(path).unwrap();
    let mut original = vec![0; file.len().unwrap() as usize];
    file.read_exact_at(0, &mut original).unwrap();
    for length in [original.len() - 30, original.len() / 2, 44] {
        file.set_len(length as u64).unwrap();
        let message = fixture.open().unwrap_err().to_string();
        assert!(message.contains("log-0000000000000000 ends at epoch"), "{message}");
        assert_eq!(table_directories(&fixture), directories_before);
    }
    file.write_all_at(0, &original).unwrap();
    let node = fixture.open().unwrap();
    assert_eq!((row_count(&node, "t"), row_count(&node, "u")), (10, 10));
}

#[test]
fn close_unlocks_directory_while_handles_remain() {
    let fixture = Fixture::new();
    let node = fixture.open().unwrap();
    create_test_tables(&node);
    for _ in 0..3 {
        let (handle, engine) = (node.clone(), node.engine().clone());
        fixture.runtime.block_on(100_000, async move { handle.close().await }).unwrap().unwrap();
        assert!(run(&node, "INSERT INTO k.t (k) VALUES (11)").is_err());
        assert!(engine.truncate(helenus_storage::model::TableId(1), 1).is_err());
    }
    let reopened = fixture.open().unwrap();
    assert!(matches!(fixture.open(), Err(OpenError::Locked(_))));
    assert_eq!(row_count(&reopened, "t"), 10);
    // Dropping the old node must not release the new node's lock.
    drop(node);
    assert!(matches!(fixture.open(), Err(OpenError::Locked(_))));
}

#[test]
fn identity_persists_and_crash_renews_counter_generation() {
    let fixture = Fixture::new();
    let node = fixture.open().unwrap();
    let initial = node.identity();
    fixture.close(node);
    let node = fixture.open().unwrap();
    assert_eq!(node.identity().host_id, initial.host_id);
    assert_eq!(node.identity().counter_generation, initial.counter_generation);
    drop(node);
    fixture.crash();
    let node = fixture.open().unwrap();
    assert_eq!(node.identity().tokens, initial.tokens);
    assert_eq!(node.identity().counter_generation, initial.counter_generation + 1);
}

#[test]
fn corrupt_commit_log_is_rejected_unless_skipped() {
    let fixture = Fixture::new();
    let node = fixture.open().unwrap();
    fixture.close(node);
    let log = Path::new("/data/engine/log");
    let segment = log.join("segment-0000000000000000.log");
    fixture.disk.flip_bit(&segment, 20 * 8).unwrap();
    for _ in 0..2 {
        let message = fixture.open().err().unwrap().to_string();
        assert!(message.contains("segment-0000000000000000.log"), "{message}");
        assert!(message.contains("--set commit_log.skip_corrupt=true"), "{message}");
    }
    let mut config = Config::default();
    config.commit_log.skip_corrupt = true;
    let node = fixture.open_with(config).unwrap();
    assert_eq!(node.engine().integrity().log_corruption().len(), 1);
    fixture.close(node);
    assert!(fixture.open().unwrap().engine().integrity().log_corruption().is_empty());
}

#[test]
fn timestamps_are_monotonic_across_restarts() {
    let fixture = Fixture::new();
    let node = fixture.open().unwrap();
    let last = node.managed().store.timestamps.next();
    fixture.runtime.run_for(std::time::Duration::from_secs(2));
    drop(node);
    fixture.crash();
    fixture.clock.set_wall_micros(1_000);
    let node = fixture.open().unwrap();
    assert!(node.managed().store.timestamps.next() > last);
    let last = node.managed().store.timestamps.next();
    fixture.close(node);
    fixture.clock.set_wall_micros(500);
    assert_eq!(fixture.open().unwrap().managed().store.timestamps.next(), last + 1);
}

#[test]
fn locked_or_foreign_directory_is_rejected() {
    let fixture = Fixture::new();
    let node = fixture.open().unwrap();
    assert!(matches!(fixture.open(), Err(OpenError::Locked(_))));
    fixture.close(node);
    fixture.disk.remove(Path::new("/data/IDENTITY")).unwrap();
    let message = fixture.open().unwrap_err().to_string();
    assert!(message.contains("is not a data directory"), "{message}");

    let fixture = Fixture::new();
    fixture.disk.create_dir_all(Path::new("/data")).unwrap();
    fixture.disk.create(Path::new("/data/letters.txt")).unwrap();
    assert!(fixture.open().unwrap_err().to_string().contains("letters.txt"));
}

#[test]
fn initialization_survives_power_loss_at_any_point() {
    let calls = {
        let fixture = Fixture::new();
        fixture.open().unwrap();
        fixture.disk.io_ops()
    };
    for call in 1..calls {
        let fixture = Fixture::new();
        fixture.disk.crash_at_io_op(call);
        drop(fixture.open());
        fixture.runtime.kill();
        fixture.disk.power_loss(Default::default());
        let node =
            fixture.open().unwrap_or_else(|error| panic!("power loss at I/O op {call}: {error}"));
        fixture.close(node);
    }
}

#[test]
fn failed_start_releases_the_internode_port() {
    let fixture = Fixture::new();
    let network = Arc::new(helenus_platform::net::MemoryNetwork::new());
    let start = || {
        let mut config = Config { data_dir: "/data".into(), ..Config::default() };
        config.commit_log.segment_size = 1 << 16;
        wait_for(Node::start(fixture.platform(), network.clone(), config, |_| {}, |_| {}))
    };
    fixture.close(fixture.open().unwrap());
    // A file in place of the hints directory fails the start after the node has begun listening.
    let hints = Path::new("/data/hints");
    fixture.disk.create(hints).unwrap();
    start().unwrap_err();
    fixture.disk.remove(hints).unwrap();
    wait_for(fixture.runtime.sleep(Duration::from_secs(1)));
    assert!(start().unwrap().internode().is_some(), "the port is still bound");
}
