//! Writes to tables with materialized views: every path to a base replica writes pointers first.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use cql_lite::wire::{Consistency, ErrorKind, QueryOptions, WriteType};
use helenus_admin::{SweepView, ViewName};
use helenus_cluster::change::Change;
use helenus_cluster::error::MetadataError;
use helenus_coordinator::WriteOptions;
use helenus_coordinator::views::{ScanReplicas, SweepReader, pointer_deletion};
use helenus_internode::Verb;
use helenus_internode::fault_injection::{Interceptor, VerbFault};
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::net::Latency;
use helenus_replica::{failure, mutation_message};
use helenus_request::context::RequestContext;
use helenus_schema::RowKey;
use helenus_sim::SimCluster;
use helenus_storage::Partitions;
use helenus_storage::model::{MutationRef, PartitionBound, TableId};

const CREATE_VIEW: &str = "CREATE MATERIALIZED VIEW k.by_v AS SELECT * FROM k.t \
                           WHERE a IS NOT NULL AND v IS NOT NULL PRIMARY KEY (v, a)";
const ROWS: usize = 24;

/// Four nodes with the table `k.t`.
struct Script {
    cluster: SimCluster,
    /// The table whose mutations all nodes reject from their peers, and whether that includes hints.
    rejected: Rc<Cell<Option<(TableId, bool)>>>,
    _interceptor: Interceptor,
}

impl Script {
    fn new(replication_factor: usize) -> Script {
        let cluster = SimCluster::new(crate::selected_seeds().start, 4)
            .configure(|_, config| config.repair.enabled = false)
            .start_all();
        cluster.await_all_up();
        cluster.run_until("all range movements are complete", || {
            cluster.nodes().all(|node| {
                let state = cluster.node(node).metadata().state();
                state.operations.active().next().is_none() && state.transition.is_none()
            })
        });
        cluster.create_keyspace("k", replication_factor);
        cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY, v int)");
        let rejected = Rc::new(Cell::new(None));
        let rule = rejected.clone();
        let _interceptor = Interceptor::install(move |message| {
            let (rejected_table, includes_hints) = rule.get()?;
            let is_hint = message.verb == Verb::HintedMutation;
            if message.verb != Verb::Mutation && !(is_hint && includes_hints) {
                return None;
            }
            let message = mutation_message::decode(&message.payload).unwrap();
            let mutation = MutationRef::parse(message.mutation).unwrap();
            let table = mutation.tables().next().unwrap().unwrap().table();
            let is_read_repair = !message.sources.is_empty();
            let is_rejected = table == rejected_table && !is_read_repair;
            is_rejected.then_some(VerbFault::Fail(failure::OVERLOADED))
        });
        Script { cluster, rejected, _interceptor }
    }

    fn table_id(&self, name: &str) -> TableId {
        self.cluster.node(0).metadata().schema().table("k", name).unwrap().id
    }

    fn reject_base_rows(&self) {
        self.rejected.set(Some((self.table_id("t"), true)));
    }

    /// Spares hints, because any hint that its target rejects blocks that target's queue.
    fn reject_pointers(&self) {
        self.rejected.set(Some((self.table_id("by_v"), false)));
    }

    fn count(&self, table: &str) -> usize {
        self.cluster.count_rows(1, &format!("SELECT a FROM k.{table}"), Consistency::All)
    }

    fn create_view(&self) {
        self.cluster.ddl(CREATE_VIEW);
        let view = self.table_id("by_v");
        self.cluster.run_until("the view is built", || {
            let mut nodes = self.cluster.nodes().map(|node| self.cluster.node(node));
            nodes.all(|node| {
                let state = node.metadata().state();
                state.view_state(view).is_some() && state.view_build(view).is_built()
            })
        });
    }

    /// Fences the view, and deletes the stale pointers of its first page.
    fn sweep(&self) {
        let node = self.cluster.node(0);
        let view = self.table_id("by_v");
        self.cluster.block_on(async move {
            let micros = node.platform().clock.wall_micros();
            let fence = vec![Change::FenceViews { views: vec![view], micros }];
            let fenced = node.metadata().commit::<MetadataError>(|_| Ok(fence.clone()));
            fenced.await.unwrap();

            let state = node.metadata().state();
            let mapping = state.schema.view_mapping(view).unwrap();
            let keyspace = state.schema.keyspace("k").unwrap().id;
            let coordinator = &node.services().coordinator;
            let context = RequestContext::new(micros);
            let all = Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
            let replicas = &Arc::new(ScanReplicas::new(coordinator, &state, keyspace).unwrap());
            let reader = SweepReader { coordinator, context: &context, mapping, replicas };
            let page = reader.read_pointers(all, None);
            let mut pointers = page.await.unwrap().pointers;
            pointers.retain(|pointer| pointer.timestamp < micros);
            let now = micros / 1_000_000;
            let stale = reader.find_stale_pointers(pointers, now);
            for pointer in stale.await.unwrap().pointers {
                let partition = pointer.partition.key.to_vec();
                let key = RowKey { partition, clustering: pointer.position.to_vec() };
                let deletion = pointer_deletion(keyspace, view, &key, pointer.timestamp);
                let options = WriteOptions::new(Consistency::All, WriteType::Simple, 1);
                let write = coordinator.write(&context, &[&deletion], state.epoch, options);
                write.unwrap().outcome().await.unwrap();
            }
        });
    }

    /// Makes `start` leave some of [`ROWS`] rows on no replica. Then creates the view or sweeps it,
    /// lets `finish` complete those rows, and checks that the view has them.
    fn check_across(
        &self,
        fence: Fence,
        start: impl Fn(&SimCluster),
        finish: impl Fn(&SimCluster),
    ) {
        if fence == Fence::Sweep {
            self.create_view();
        }
        self.reject_base_rows();
        start(&self.cluster);
        match fence {
            Fence::Create => self.create_view(),
            Fence::Sweep => self.sweep(),
        }
        assert!(self.count("t") < ROWS, "{fence:?}: no row is in flight");
        self.rejected.set(None);
        finish(&self.cluster);
        self.await_rows("t");
        assert_eq!(self.count("by_v"), ROWS, "{fence:?}");
    }

    /// Lets the writes that follow a response arrive.
    fn await_quiet(&self) {
        self.cluster.run_for(Duration::from_secs(2));
    }

    fn await_rows(&self, table: &str) {
        self.cluster.run_until("all rows have arrived", || {
            self.cluster.run_for(Duration::from_secs(1));
            self.count(table) == ROWS
        });
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fence {
    Create,
    Sweep,
}

fn insert(row: usize) -> String {
    format!("INSERT INTO k.t (a, v) VALUES ({row}, {})", row + 1000)
}

fn insert_as_hints(cluster: &SimCluster) {
    for row in 0..ROWS {
        cluster.execute(0, &insert(row), Consistency::Any).unwrap();
    }
}

#[test]
fn hint_that_predates_a_fence_gets_its_pointer() {
    for fence in [Fence::Create, Fence::Sweep] {
        Script::new(2).check_across(fence, insert_as_hints, |_| {});
    }
}

#[test]
fn fenced_hint_is_delivered_if_the_nodes_are_too_few_for_a_quorum() {
    let script = Script::new(9);
    let cluster = &script.cluster;
    cluster.ddl("CREATE TABLE k.other (a int PRIMARY KEY)");
    script.reject_base_rows();
    // Both rows are in one hint. The build repairs only that of `k.t`.
    let other_row = "INSERT INTO k.other (a) VALUES (0)";
    let batch = format!("BEGIN UNLOGGED BATCH {}; {other_row} APPLY BATCH", insert(0));
    cluster.execute(0, &batch, Consistency::One).unwrap();
    script.create_view();
    let has_row = || cluster.count_rows(3, "SELECT a FROM k.other", Consistency::NodeLocal) == 1;
    assert!(!has_row());

    script.rejected.set(None);
    cluster.run_until("the hint has arrived", || {
        cluster.run_for(Duration::from_secs(1));
        has_row()
    });
    // A client's write is not capped.
    let error = cluster.execute(0, &insert(1), Consistency::Quorum).unwrap_err();
    assert!(matches!(error.kind, ErrorKind::Unavailable { .. }), "{error:?}");
}

/// Runs a sweep between the pointers and the base rows of writes that follow its fence. Returns the
/// number of rows that the view has afterwards.
fn view_rows_after_overtaking_sweep() -> usize {
    let script = Script::new(2);
    let cluster = &script.cluster;
    script.create_view();
    // The sweep commits its fence, and then waits for this replica.
    cluster.stop(3);
    script.await_quiet();
    let command =
        SweepView { name: ViewName { keyspace: "k".to_owned(), view: "by_v".to_owned() } };
    let sweep = cluster.spawn(cluster.admin_request(0, command.into()));
    script.await_quiet();
    script.reject_base_rows();
    insert_as_hints(cluster);
    assert!(sweep.get().is_none());

    cluster.restart(3);
    cluster.await_all_up();
    cluster.run_until("the sweep has ended", || sweep.get().is_some());
    assert!(sweep.get().unwrap().is_ok());
    assert!(script.count("t") < ROWS, "no row is in flight");
    script.rejected.set(None);
    script.await_rows("t");
    script.count("by_v")
}

#[test]
fn sweep_keeps_the_pointers_of_writes_in_flight() {
    assert_eq!(view_rows_after_overtaking_sweep(), ROWS);
    assert!(InjectedFault::SweepBeforeFence.scope(view_rows_after_overtaking_sweep) < ROWS);
}

#[test]
fn abandoned_batch_that_predates_a_fence_gets_its_pointers() {
    let abandon_batch = |cluster: &SimCluster| {
        for node in cluster.nodes() {
            cluster.node(node).managed().hints().unwrap().set_enabled(false);
        }
        let inserts: Vec<String> = (0..ROWS).map(insert).collect();
        let batch = format!("BEGIN BATCH {} APPLY BATCH", inserts.join("; "));
        let error = cluster.execute(0, &batch, Consistency::One).unwrap_err();
        let is_logged =
            matches!(error.kind, ErrorKind::WriteFailure { write_type: WriteType::Batch, .. });
        assert!(is_logged, "{error:?}");
    };
    for fence in [Fence::Create, Fence::Sweep] {
        Script::new(1).check_across(fence, abandon_batch, |_| {});
    }
}

#[test]
fn chosen_value_that_predates_a_fence_gets_its_pointer() {
    let choose_values = |cluster: &SimCluster| {
        for node in cluster.nodes() {
            cluster.node(node).managed().hints().unwrap().set_enabled(false);
        }
        for row in 0..ROWS {
            let cql = format!("{} IF NOT EXISTS", insert(row));
            cluster.execute(0, &cql, Consistency::Quorum).unwrap_err();
        }
    };
    let read_serially = |cluster: &SimCluster| {
        for row in 0..ROWS {
            let cql = format!("SELECT v FROM k.t WHERE a = {row}");
            assert_eq!(cluster.count_rows(1, &cql, Consistency::Serial), 1);
        }
    };
    for fence in [Fence::Create, Fence::Sweep] {
        Script::new(2).check_across(fence, choose_values, read_serially);
    }
}

#[test]
fn hint_without_its_pointer_does_not_block_other_tables() {
    let script = Script::new(2);
    let cluster = &script.cluster;
    cluster.ddl("CREATE TABLE k.other (a int PRIMARY KEY)");
    script.reject_base_rows();
    insert_as_hints(cluster);
    script.create_view();
    // No node is the only replica of a pointer, so none reaches a quorum.
    script.reject_pointers();
    let stored_rows = script.count("t");
    assert!(stored_rows < ROWS);

    cluster.stop(3);
    for row in 0..ROWS {
        let cql = format!("INSERT INTO k.other (a) VALUES ({row})");
        cluster.execute(0, &cql, Consistency::One).unwrap();
    }
    cluster.restart(3);
    cluster.await_all_up();
    // Node 3 reads its own copy wherever it is a replica.
    let has_row = |row| {
        let cql = format!("SELECT a FROM k.other WHERE a = {row}");
        cluster.count_rows(3, &cql, Consistency::NodeLocal) == 1
    };
    cluster.run_until("the other table's hints have arrived", || {
        cluster.run_for(Duration::from_secs(1));
        (0..ROWS).all(has_row)
    });
    assert_eq!(script.count("t"), stored_rows);

    script.rejected.set(None);
    script.await_rows("t");
    assert_eq!(script.count("by_v"), ROWS);
}

#[test]
fn base_row_is_not_written_if_its_pointer_fails() {
    let script = Script::new(3);
    script.create_view();
    script.reject_pointers();
    let statements = format!("{}; {}", insert(1), insert(2));
    let cases = [
        (insert(0), WriteType::Simple),
        (format!("BEGIN UNLOGGED BATCH {statements} APPLY BATCH"), WriteType::UnloggedBatch),
        (format!("BEGIN BATCH {statements} APPLY BATCH"), WriteType::BatchLog),
        (format!("{} IF NOT EXISTS", insert(3)), WriteType::Cas),
    ];
    for (cql, expected) in cases {
        let error = script.cluster.execute(0, &cql, Consistency::Quorum).unwrap_err();
        let (ErrorKind::WriteFailure { write_type, .. }
        | ErrorKind::WriteTimeout { write_type, .. }) = error.kind
        else {
            panic!("{cql}: {error:?}");
        };
        assert_eq!(write_type, expected, "{cql}");
    }
    script.rejected.set(None);
    // Hints and abandoned batches would arrive in this time.
    script.cluster.run_for(Duration::from_secs(20));
    let serial_read = "SELECT v FROM k.t WHERE a = 3";
    assert_eq!(script.cluster.count_rows(1, serial_read, Consistency::Serial), 0);
    assert_eq!(script.count("t"), 0);
}

/// With one replica, a pointer and its base row are on the coordinator, on a peer, or one on each.
#[test]
fn only_replica_writes_pointers_wherever_they_are() {
    let script = Script::new(1);
    script.create_view();
    for node in script.cluster.nodes() {
        for row in 0..ROWS {
            let plain = insert(2 * (node * ROWS + row));
            let conditional = format!("{} IF NOT EXISTS", insert(2 * (node * ROWS + row) + 1));
            script.cluster.execute(node, &plain, Consistency::One).unwrap();
            script.cluster.execute(node, &conditional, Consistency::Any).unwrap();
        }
    }
    script.await_quiet();
    assert_eq!(script.count("by_v"), 8 * ROWS);
}

/// Node 3 learns of every change late, and its base rows follow their pointers by a long time.
#[test]
fn writes_succeed_while_the_view_is_created_swept_truncated_and_dropped() {
    const WRITES: usize = 60;
    let script = Script::new(3);
    let cluster = &script.cluster;
    let delay = Duration::from_millis(20);
    for peer in 0..3 {
        cluster.set_latency(3, peer, Latency { min: delay, max: 2 * delay, ..Latency::default() });
    }
    let write_during = |phase: usize, change: &dyn Fn()| {
        let mut writers = Vec::new();
        for kind in 0..3 {
            let mut client = cluster.connect(3);
            writers.push(cluster.spawn(async move {
                let first = (3 * phase + kind) * WRITES;
                for row in (first..first + WRITES).step_by(6) {
                    let cql = match kind {
                        0 => insert(row),
                        1 => {
                            format!("BEGIN BATCH {}; {} APPLY BATCH", insert(row), insert(row + 1))
                        }
                        _ => format!("{} IF NOT EXISTS", insert(row)),
                    };
                    let consistency = Consistency::Quorum;
                    let options = QueryOptions { consistency, ..QueryOptions::default() };
                    client.execute(&cql, options).await.unwrap().map_err(|error| (cql, error))?;
                }
                Ok::<_, (String, cql_lite::wire::ErrorBody)>(())
            }));
        }
        cluster.run_for(5 * delay);
        change();
        cluster.run_until("the writes are complete", || writers.iter().all(|w| w.get().is_some()));
        let results = writers.iter().filter_map(|writer| writer.get()?.clone().err());
        results.collect::<Vec<_>>()
    };

    assert_eq!(write_during(0, &|| script.create_view()), []);
    let sweep_repeatedly = || {
        for _ in 0..6 {
            script.sweep();
        }
    };
    assert_eq!(write_during(1, &sweep_repeatedly), []);
    assert_eq!(script.count("t"), 80);
    assert_eq!(script.count("by_v"), 80);

    // A transaction that a truncation interrupts has an unknown outcome, as on any table.
    let mut errors = write_during(2, &|| cluster.ddl("TRUNCATE k.t"));
    errors.retain(|(cql, _)| !cql.ends_with("IF NOT EXISTS"));
    assert_eq!(errors, []);
    script.await_quiet();
    assert_eq!(script.count("by_v"), script.count("t"));

    assert_eq!(write_during(3, &|| cluster.ddl("DROP MATERIALIZED VIEW k.by_v")), []);
}
