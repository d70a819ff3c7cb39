//! Replays logged batches that their coordinators abandoned.
//!
//! A batch stays in the batchlog until a quorum has each of its mutations. A backup has no hints, so
//! it could otherwise hold only a part of the batch. After the hint window, one replica suffices, so
//! that a long outage cannot fill the disk.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cql_lite::wire::{Consistency, WriteType};
use helenus_cluster::state::ClusterState;
use helenus_replica::batchlog::{Batch, SCAN_BATCHES_MAX, decode, remove, select_batches};
use helenus_replica::tables_of;
use helenus_request::context::RequestContext;
use helenus_request::error::Result;
use helenus_storage::Downtime;
use helenus_storage::model::MutationRef;
use helenus_telemetry::{Counter, Gauge, Registry};
use parking_lot::Mutex;

use crate::hints::has_outlived_grace;
use crate::requests::Coordinator;
use crate::write::{WriteMode, WriteOptions};

/// A batch is replayed once it is older than this many write timeouts.
const REPLAY_AGE_IN_TIMEOUTS: u32 = 2;
/// The number of hinted batches that are remembered. One that is forgotten is hinted again.
const HINTED_MAX: usize = 1 << 16;

/// Replays the abandoned batches in this node's batchlog.
pub struct BatchlogReplayer {
    coordinator: Arc<Coordinator>,
    replayed: Arc<Counter>,
    failed: Arc<Counter>,
    abandoned: Arc<Gauge>,
    /// The last batch of a full scan. The next scan follows it, so that batches that keep failing
    /// cannot hide the others.
    resume_after: Mutex<Option<Vec<u8>>>,
    /// The ids of the batches that await a quorum, and have been written or hinted meanwhile.
    hinted: Mutex<BTreeSet<Vec<u8>>>,
}

impl BatchlogReplayer {
    /// Time between rounds.
    pub const INTERVAL: Duration = Duration::from_secs(10);

    /// Creates the replayer and registers its metrics.
    pub fn new(coordinator: Arc<Coordinator>, registry: &Registry) -> BatchlogReplayer {
        let counter = |name, help| registry.counter(name, help, Vec::new());
        BatchlogReplayer {
            coordinator,
            replayed: counter(
                "helenus_batches_replayed_total",
                "Abandoned logged batches replayed from the batchlog.",
            ),
            failed: counter(
                "helenus_batch_replays_failed_total",
                "Batchlog replay rounds that failed and will be retried.",
            ),
            abandoned: registry.gauge(
                "helenus_batches_abandoned",
                "Abandoned logged batches found by the last batchlog scan, up to 128.",
                Vec::new(),
            ),
            resume_after: Mutex::default(),
            hinted: Mutex::default(),
        }
    }

    /// Replays the batches found by one scan of the batchlog. Blocks on disk I/O.
    ///
    /// Returns whether it is working off a backlog, so that the next round is due at once.
    pub async fn run_round(&self) -> bool {
        match self.replay_abandoned().await {
            Ok(count) => count > SCAN_BATCHES_MAX as u64 / 2,
            Err(error) => {
                self.failed.increment();
                tracing::warn!(%error, "batchlog replay failed, retrying");
                false
            }
        }
    }

    /// Returns the number of replayed batches, or the last error. A batch that fails does not block
    /// the others.
    async fn replay_abandoned(&self) -> Result<u64> {
        let Coordinator { replica, clock, .. } = &*self.coordinator;
        let age = self.coordinator.longest_timeouts().write * REPLAY_AGE_IN_TIMEOUTS;
        let now = clock.wall_micros();
        // After the clocks were set back, an old batch may be dated in the future.
        let is_abandoned =
            |batch: &Batch<'_>| Duration::from_micros(now.abs_diff(batch.created_micros)) > age;
        let after = self.resume_after.lock().take();
        let batches = select_batches(replica, now, after.as_deref(), is_abandoned)?;
        *self.resume_after.lock() = batches.get(SCAN_BATCHES_MAX - 1).map(|(id, _)| id.clone());
        // A scan that continues another has seen only the end of the batchlog.
        let found = if after.is_some() { SCAN_BATCHES_MAX } else { batches.len() };
        self.abandoned.set(found as i64);
        if found == 0 {
            self.hinted.lock().clear();
        }
        let mut count = 0;
        let mut result = Ok(());
        for (id, entry) in batches {
            match self.replay(&id, &entry).await {
                Ok(is_replayed) => count += u64::from(is_replayed),
                Err(error) => result = Err(error),
            }
        }
        if count > 0 {
            self.replayed.add(count);
            tracing::info!(count, "replayed abandoned batches");
        }
        result.map(|()| count)
    }

    /// Returns whether the batch was replayed, rather than dropped or postponed.
    async fn replay(&self, id: &[u8], entry: &[u8]) -> Result<bool> {
        let Coordinator { replica, metadata, clock, .. } = &*self.coordinator;
        let state = metadata.state();
        let is_replayed = match decode(entry) {
            Err(error) => {
                tracing::error!(%error, "dropping malformed batchlog entry during replay");
                false
            }
            // The batch may reference tables that this node does not know yet.
            Ok(batch) if state.epoch < batch.write_epoch => return Ok(false),
            // The seal waited for every started batch, so this one is complete or unapplied.
            Ok(batch) if is_sealed(&state, &batch) => false,
            Ok(batch) => {
                let created_at = batch.created_micros;
                let now = replica.engine().purge_clock().guarded_micros(Downtime::Trusted);
                let mutations = replayable_mutations(&state, &batch, now);
                if let Some(mutations) = &mutations {
                    let records: Vec<&[u8]> = mutations.iter().map(Vec::as_slice).collect();
                    if !self.deliver(id, &records, state.epoch, &batch).await? {
                        return Ok(false);
                    }
                } else {
                    tracing::warn!(created_at, "dropping logged batch older than gc_grace_seconds");
                }
                mutations.is_some()
            }
        };
        self.hinted.lock().remove(id);
        // If the removal fails, the batch is replayed again, which is idempotent.
        match remove(replica, id, clock.wall_micros()) {
            Err(error) if !error.is_memtable_full() => Err(error.into()),
            _ => Ok(is_replayed),
        }
    }

    /// Writes the mutations of a batch, and returns whether it may be removed. The first time that
    /// they miss a quorum, they go to the replicas that are up, and into hints for the others.
    async fn deliver(
        &self,
        id: &[u8],
        records: &[&[u8]],
        write_epoch: u64,
        batch: &Batch<'_>,
    ) -> Result<bool> {
        let write = |level| replay_mutations(&self.coordinator, records, write_epoch, batch, level);
        let Err(error) = write(Consistency::Quorum).await else { return Ok(true) };
        tracing::debug!(%error, "an abandoned batch awaits a quorum");
        let age_micros = self.coordinator.clock.wall_micros().abs_diff(batch.created_micros);
        if Duration::from_micros(age_micros) > self.coordinator.require_peers()?.hints.window() {
            write(Consistency::Any).await?;
            return Ok(true);
        }
        if !self.hinted.lock().contains(id) {
            write(Consistency::Any).await?;
            let mut hinted = self.hinted.lock();
            if hinted.len() == HINTED_MAX {
                hinted.clear();
            }
            hinted.insert(id.to_vec());
        }
        Ok(false)
    }
}

/// Returns the mutations that a replay of `batch` would write at `now_micros`.
pub fn mutations_to_replay(
    state: &ClusterState,
    batch: &Batch<'_>,
    now_micros: i64,
) -> Vec<Vec<u8>> {
    if is_sealed(state, batch) {
        return Vec::new();
    }
    replayable_mutations(state, batch, now_micros).unwrap_or_default()
}

fn is_sealed(state: &ClusterState, batch: &Batch<'_>) -> bool {
    tables_of(&batch.records).any(|table| state.is_sealed_against(table, batch.write_epoch))
}

/// Returns the batch's mutations without updates to tables that were since dropped or truncated.
///
/// Returns `None` if the batch has reached the smallest `gc_grace_seconds` of its tables, because
/// tombstones that shadow it may have been purged.
fn replayable_mutations(
    state: &ClusterState,
    batch: &Batch<'_>,
    now_micros: i64,
) -> Option<Vec<Vec<u8>>> {
    let is_expired = |record: &&[u8]| {
        has_outlived_grace(&state.schema, record, batch.created_micros, now_micros) == Some(true)
    };
    if batch.records.iter().any(is_expired) {
        return None;
    }
    let is_excluded = |table| {
        let is_dropped = state.schema.table_by_id(table).is_none();
        is_dropped || state.truncated_at(table) > batch.write_epoch
    };
    let filter_record =
        |record: &&[u8]| MutationRef::parse(record).ok()?.without_tables(is_excluded).ok()?;
    Some(batch.records.iter().filter_map(filter_record).collect())
}

/// Writes mutations of `batch` at `consistency`.
///
/// Their view pointers were written before the batch was stored. After a fence, they are written
/// again at QUORUM.
async fn replay_mutations(
    coordinator: &Arc<Coordinator>,
    records: &[&[u8]],
    write_epoch: u64,
    batch: &Batch<'_>,
    consistency: Consistency,
) -> Result<()> {
    if records.is_empty() {
        return Ok(());
    }
    let kind = WriteType::UnloggedBatch;
    let options = WriteOptions::new(consistency, kind, records.len());
    let options = WriteOptions {
        created_micros: Some(batch.created_micros),
        pointer_epoch: batch.write_epoch,
        pointer_quorum: Some(Consistency::Quorum),
        mode: WriteMode::Replay,
        is_capped_to_replicas: true,
        space: coordinator.space_for_backlog(),
        ..options
    };
    let context = RequestContext::new(batch.created_micros);
    coordinator.write(&context, records, write_epoch, options)?.outcome().await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use helenus_cluster::change::ProposalId;
    use helenus_storage::model::{
        Deletion, KeyspaceId, MutationBuilder, PartitionKeyRef, TableId, Token,
    };

    #[test]
    fn replay_skips_dropped_tables_and_expired_batches() {
        use helenus_cluster::change::Change;
        use helenus_cluster::fixtures::{simple_strategy, state};
        use helenus_schema::fixtures::sample_table;
        let empty = state(&simple_strategy(1), Vec::new());
        let table = |id, gc_grace_seconds| {
            let mut table = helenus_schema::Table { id, name: id.0.to_string(), ..sample_table() };
            table.options.gc_grace_seconds = gc_grace_seconds;
            Change::Schema(helenus_schema::Change::PutTable(Arc::new(table)))
        };
        let first_id = empty.schema.next_table_id();
        let short_grace_table = first_id;
        let long_grace_table = TableId(first_id.0 + 1);
        let dropped_table = TableId(first_id.0 + 2);
        let state = empty
            .with_changes(
                2,
                ProposalId([2; 16]),
                &[table(short_grace_table, 60), table(long_grace_table, 3600)],
            )
            .unwrap();
        let mut mutation =
            MutationBuilder::new(KeyspaceId(3), PartitionKeyRef { token: Token(1), key: b"key" });
        for table in [short_grace_table, long_grace_table, dropped_table] {
            mutation.table(table).partition_deletion(Deletion::new(1, 1));
        }
        let record = mutation.finish().unwrap();
        let batch = Batch { created_micros: 0, write_epoch: 2, records: vec![&record] };
        let replayed = |seconds: i64| {
            let replayed = replayable_mutations(&state, &batch, seconds * 1_000_000)?;
            let tables = MutationRef::parse(&replayed[0]).unwrap();
            let tables: Vec<TableId> = tables.tables().map(|t| t.unwrap().table()).collect();
            Some(tables)
        };
        assert_eq!(replayed(59), Some(vec![short_grace_table, long_grace_table]));
        assert_eq!(replayed(60), None);

        // Raising the grace period affects only later batches.
        for (raised_at_seconds, is_replayed) in [(-1, true), (59, false), (60, false)] {
            let previous = state.schema.table_by_id(short_grace_table).unwrap();
            let mut raised = helenus_schema::Table::clone(previous);
            raised.options.gc_grace_seconds = 3600;
            raised.options.preserve_expiry(&previous.options, raised_at_seconds * 1_000_000);
            let change = Change::Schema(helenus_schema::Change::PutTable(Arc::new(raised)));
            let altered = state.with_changes(3, ProposalId([3; 16]), &[change]).unwrap();
            assert_eq!(replayable_mutations(&altered, &batch, 100_000_000).is_some(), is_replayed);
        }
    }
}
