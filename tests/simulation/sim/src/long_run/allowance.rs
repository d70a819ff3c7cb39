//! The two records that faults leave for good, and which the growth check therefore deducts.
//!
//! - A node that has crashed may have lost increments that its peers hold, so it continues each
//!   counter in a new shard.
//! - The end of a finished change stream tells a stopped consumer whether it has missed a change.
//!
//! Only records that a node stores are deducted, and no more of them than the faults explain.

use std::collections::BTreeSet;

use helenus_node::Node;
use helenus_schema::cdc::{CdcRole, StreamColumn};
use helenus_storage::model::counter::{self, SHARD_BYTES};
use helenus_storage::model::{ColumnId, Entry, PartitionBound, PartitionKey, RowRef, TableId};
use helenus_storage::{Cursor, Flow, Partitions, ReadCommand, Result, Sink};

use super::NODES;
use super::growth::Sample;
use super::workload::COUNTERS;

/// The partition of a streams table that keeps the finished streams.
const HISTORY_BUCKET: [u8; 4] = 1_i32.to_be_bytes();
/// An upper bound for the uncompressed size of a stream's row.
const STREAM_ROW_BYTES: u64 = 80;

/// The faults since the start of a run.
#[derive(Clone, Copy, Default)]
pub(super) struct Faults {
    pub(super) crashes: u64,
    /// The number of rounds that ended while a node was down.
    pub(super) outage_rounds: u64,
}

/// Deducts the old shards and the finished streams of `node` from a sample that includes the node.
pub(super) fn deduct(sample: &mut Sample, node: &Node, faults: Faults) -> Result<()> {
    let schema = node.metadata().schema();
    for table in schema.tables().values() {
        let name = format!("{}.{}", table.keyspace, table.name);
        if name == COUNTERS {
            for cell in read_cells(node, table.id)? {
                deduct_old_shards(sample, &cell.value, faults)?;
            }
        } else if table.options.cdc_role == Some(CdcRole::Streams) {
            let host_column = ColumnId(StreamColumn::HostId as u32);
            let mut cells = read_cells(node, table.id)?;
            cells.retain(|cell| cell.partition == HISTORY_BUCKET && cell.column == host_column);
            let hosts: Vec<Vec<u8>> = cells.into_iter().map(|cell| cell.value).collect();
            deduct_finished_streams(sample, &name, &hosts, faults);
        }
    }
    Ok(())
}

/// Each crash explains one shard of the counter `value`. The size is exact, because the table is
/// not compressed.
fn deduct_old_shards(sample: &mut Sample, value: &[u8], faults: Faults) -> Result<()> {
    let hosts: Vec<[u8; 16]> = counter::shards(value)?.map(|shard| shard.id.host).collect();
    let shards = count_repetitions(&hosts).min(faults.crashes);
    subtract(sample, &format!("bytes of {COUNTERS}"), shards * SHARD_BYTES as u64);
    Ok(())
}

/// `hosts` has the publisher of each stream. A node also abandons its stream if it cannot write to
/// it, so each crash and each round of an outage explains one stream of every node.
fn deduct_finished_streams(sample: &mut Sample, table: &str, hosts: &[Vec<u8>], faults: Faults) {
    let streams_max = NODES as u64 * (faults.crashes + faults.outage_rounds);
    let streams = count_repetitions(hosts).min(streams_max);
    subtract(sample, &format!("rows of {table}"), streams);
    subtract(sample, &format!("bytes of {table}"), streams * STREAM_ROW_BYTES);
}

/// Counts the records beyond the first of each host.
fn count_repetitions<T: Ord>(hosts: &[T]) -> u64 {
    let distinct: BTreeSet<&T> = hosts.iter().collect();
    (hosts.len() - distinct.len()) as u64
}

fn subtract(sample: &mut Sample, quantity: &str, amount: u64) {
    if let Some(value) = sample.get_mut(quantity) {
        *value = value.saturating_sub(amount);
    }
}

struct StoredCell {
    partition: Vec<u8>,
    column: ColumnId,
    value: Vec<u8>,
}

#[derive(Default)]
struct StoredCells {
    /// The partition being read.
    partition: Vec<u8>,
    cells: Vec<StoredCell>,
}

impl Sink for StoredCells {
    fn partition(&mut self, key: &PartitionKey, _: Option<RowRef<'_>>) -> Flow {
        self.partition = key.key.to_vec();
        Flow::Continue
    }

    fn row(&mut self, _: &[u8], row: RowRef<'_>) -> Flow {
        for entry in row.entries() {
            if let Ok(Entry::Cell(cell)) = entry {
                self.cells.push(StoredCell {
                    partition: self.partition.clone(),
                    column: cell.column,
                    value: cell.value.to_vec(),
                });
            }
        }
        Flow::Continue
    }

    fn end_partition(&mut self) -> Flow {
        Flow::Continue
    }
}

/// Returns the cells without a TTL in the node's own engine.
fn read_cells(node: &Node, table: TableId) -> Result<Vec<StoredCell>> {
    let all = Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
    let command = ReadCommand::new(table, all, i64::from(u32::MAX));
    let mut stored = StoredCells::default();
    drop(node.engine().read_blocking(&command, &mut Cursor::new(&command), &mut stored)?);
    Ok(stored.cells)
}

#[cfg(test)]
mod tests {
    use helenus_storage::model::counter::{CounterId, Shard};

    use super::*;
    use crate::long_run::growth::History;

    const ROUNDS: u32 = 80;
    const ROUNDS_PER_CRASH: u32 = 8;
    const STREAMS: &str = "a.items_cdc_streams";

    /// Returns the quantities that grow in a run of one node with regular crashes. The node adds a
    /// shard and a stream every `rounds_per_record`, and leaks `leaked_bytes` in each round.
    fn growing(rounds_per_record: u32, leaked_bytes: u64) -> Vec<String> {
        let mut history = History::default();
        for round in 0..ROUNDS {
            let faults = Faults { crashes: u64::from(round / ROUNDS_PER_CRASH), outage_rounds: 0 };
            let mut value = Vec::new();
            let mut hosts = Vec::new();
            for generation in 0..=round / rounds_per_record {
                Shard::new(CounterId { host: [1; 16], generation }, 1, 1).encode(&mut value);
                hosts.push(vec![1; 16]);
            }
            let other_bytes = 600 + u64::from(round) * leaked_bytes;
            let streams = hosts.len() as u64;
            let mut sample = Sample::from([
                (format!("bytes of {COUNTERS}"), other_bytes + value.len() as u64),
                (format!("bytes of {STREAMS}"), other_bytes + streams * STREAM_ROW_BYTES),
                (format!("rows of {STREAMS}"), streams),
            ]);
            deduct_old_shards(&mut sample, &value, faults).unwrap();
            deduct_finished_streams(&mut sample, STREAMS, &hosts, faults);
            history.add(round, sample);
        }
        let lines = history.growing();
        lines.iter().map(|line| line.split_once(':').unwrap().0.to_owned()).collect()
    }

    #[test]
    fn one_shard_and_stream_for_each_crash_is_not_growth() {
        assert_eq!(growing(ROUNDS_PER_CRASH, 0), Vec::<String>::new());
    }

    #[test]
    fn other_growth_is_reported_despite_crashes() {
        let expected = ["bytes of a.items_cdc_streams", "bytes of b.counters"];
        assert_eq!(growing(ROUNDS_PER_CRASH, 4), expected);
    }

    #[test]
    fn more_shards_and_streams_than_the_crashes_explain_are_reported() {
        let expected =
            ["bytes of a.items_cdc_streams", "bytes of b.counters", "rows of a.items_cdc_streams"];
        assert_eq!(growing(1, 0), expected);
    }
}
