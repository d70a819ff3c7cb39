//! A replicated read resumes correctly after any yield, and after a cancelled wait.

use std::task::Poll;

use cql_lite::wire::Consistency;
use futures_util::FutureExt;
use helenus_common::context::RequestContext;
use helenus_coordinator::read::ReadParams;
use helenus_storage::model::{Entry, PartitionBound, PartitionKey, RowRef};
use helenus_storage::{Budget, Flow, Partitions, ReadCommand, ReadStatus, Sink};

use super::ReadCluster;
use crate::seeds;

/// Describes each partition and row that a read emits.
#[derive(Default)]
struct Transcript(Vec<String>);

fn cell_values(row: RowRef<'_>) -> Vec<String> {
    let cells = row.entries().filter_map(|entry| match entry.unwrap() {
        Entry::Cell(cell) => Some(format!("{:?}={:?}", cell.column, cell.value)),
        Entry::ColumnDeletion(..) => None,
    });
    cells.collect()
}

impl Sink for Transcript {
    fn partition(&mut self, key: &PartitionKey, static_row: Option<RowRef<'_>>) -> Flow {
        self.0.push(format!("{key:?} {:?}", static_row.map(cell_values)));
        Flow::Continue
    }

    fn row(&mut self, position: &[u8], row: RowRef<'_>) -> Flow {
        self.0.push(format!("{position:?} {:?}", cell_values(row)));
        Flow::Continue
    }

    fn end_partition(&mut self) -> Flow {
        Flow::Continue
    }
}

/// Scans `k.t` at `ALL` through node 0 with `units` of work per step, cancelling every wait once.
/// Returns the rows and the number of yields.
fn scan(cluster: &ReadCluster, units: u64) -> (Vec<String>, usize) {
    let services = cluster.node(0).services().clone();
    let coordinator = services.coordinator.clone();
    let schema = services.metadata.schema();
    let (keyspace, table) = (schema.keyspace("k").unwrap().id, schema.table("k", "t").unwrap().id);
    let ring = Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
    // Evaluate TTLs at the same instant in every scan.
    let command = ReadCommand::new(table, ring, 0);
    let params = ReadParams {
        consistency: Consistency::All,
        speculative_retry: "NEVER",
        resume_point: None,
        rows_hint: 5,
        yield_per_page: false,
        deferred: false,
    };
    let context = RequestContext::new(services.clock.wall_micros());
    let mut read = coordinator.read(&context, keyspace, command, params).unwrap();
    cluster.block_on(async move {
        let (mut transcript, mut yields) = (Transcript::default(), 0);
        loop {
            match read.try_read(&coordinator, &mut transcript, &mut Budget::new(units)).unwrap() {
                Poll::Ready(ReadStatus::Done) => return (transcript.0, yields),
                Poll::Ready(ReadStatus::Yield) => yields += 1,
                Poll::Ready(status) => panic!("unexpected {status:?}"),
                Poll::Pending => {
                    if read.readable().now_or_never().is_none() {
                        read.readable().await;
                    }
                }
            }
        }
    })
}

#[test]
fn small_budgets_and_cancelled_waits_do_not_change_the_result() {
    for seed in seeds(3) {
        let cluster = ReadCluster::new(seed, 3, 3);
        cluster.write_statement(&[1], "INSERT INTO TABLE (p, a, b) VALUES (100, 0, 0)");
        for units in [1, 2, 5, 30] {
            (0..20).for_each(|_| cluster.write(&cluster.subset(&[0, 1, 2])));
            cluster.flush_or_compact();
            // The first scan reconciles divergent replicas, and repairs them for the second.
            let (rows, yields) = scan(&cluster, units);
            assert!(!rows.is_empty() && (yields > 0 || units > 2), "seed {seed}: {yields} yields");
            assert_eq!(rows, scan(&cluster, u64::MAX).0, "seed {seed}, {units} units");
            let query = cluster.full_scan();
            cluster.assert_reads_all_writes(1, &query, Consistency::NodeLocal);
        }
    }
}
