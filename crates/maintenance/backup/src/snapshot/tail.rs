//! The *log tail* of a node's snapshot: the writes that complete the logged batches and transactions
//! of which the snapshots of all nodes have only a part.
//!
//! It is stored as SSTables beside those of the snapshot. docs/decisions/0031-whole-backups.md has
//! the argument.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use helenus_cluster::state::ClusterState;
use helenus_coordinator::mutations_to_replay;
use helenus_jobs::task::Task;
#[cfg(feature = "fault-injection")]
use helenus_platform::fault_injection::InjectedFault;
use helenus_platform::io_budget::Work;
use helenus_replica::batchlog::{self, Batch};
use helenus_replica::local_tables;
use helenus_schema::Table;
use helenus_storage::memtable::Memtable;
use helenus_storage::model::{LogPosition, MutationRef, RequestStamp, TableId};
use helenus_storage::sstable::SsTable;
use helenus_storage::{Downtime, Engine, LogPin};

use super::is_unchanged;
use crate::context::BackupContext;
use crate::error::{BackupError, Result};
use crate::message::KeyspaceBounds;

/// Limit on the mutations that are held in memory, in addition to one read of the log.
const MEMTABLE_BYTES_MAX: usize = 16 << 20;

/// A log tail that has begun.
pub(crate) struct LogTail {
    pin: LogPin,
    /// Only the entries of the batchlog are taken from the records that follow.
    writes_end: Option<LogPosition>,
    writer: TailWriter,
}

impl LogTail {
    /// Begins a tail with the batches that the batchlog holds now. Call it before the snapshot.
    pub(crate) fn begin(
        context: &BackupContext,
        state: &Arc<ClusterState>,
        tables: &[Arc<Table>],
        dir: &Path,
    ) -> Result<LogTail> {
        let pin = context.engine.pin_log()?;
        let mut writer = TailWriter {
            engine: context.engine.clone(),
            state: state.clone(),
            tables: tables.iter().map(|table| (table.id, table.clone())).collect(),
            dir: dir.to_owned(),
            memtables: BTreeMap::new(),
            files: Vec::new(),
        };
        let unreadable = |error| BackupError::store("read", "the batchlog", error);
        let now_micros = context.clock.wall_micros();
        let mut after = None;
        loop {
            let page =
                batchlog::select_batches(&context.replica, now_micros, after.as_deref(), |_| true);
            let mut page = page.map_err(unreadable)?;
            // The cluster drops a malformed entry too.
            for batch in page.iter().filter_map(|(_, entry)| batchlog::decode(entry).ok()) {
                writer.add_batch(&batch)?;
                writer.limit_memory()?;
            }
            let Some((last_id, _)) = page.pop() else { break };
            after = Some(last_id);
        }
        Ok(LogTail { pin, writes_end: None, writer })
    }

    pub(crate) fn end_writes(&mut self, position: LogPosition) {
        self.writes_end.get_or_insert(position);
    }

    /// Ends the tail, and returns its SSTables. Writes whose stamps exceed the `bounds` of their
    /// keyspaces are left out. Returns `None` if the tables or the ring have changed since it began.
    pub(crate) async fn finish(
        self,
        context: &BackupContext,
        bounds: &KeyspaceBounds,
        task: &Task,
    ) -> Result<Option<Vec<Arc<SsTable>>>> {
        let LogTail { pin, writes_end, mut writer } = self;
        let end = context.engine.sync_log_tail()?;
        let tables: Vec<Arc<Table>> = writer.tables.values().cloned().collect();
        let is_current = |current: &ClusterState| is_unchanged(&writer.state, current, &tables);
        let is_current = context.metadata.with_apply_paused(is_current);
        let (true, Some(writes_end)) = (is_current, writes_end) else { return Ok(None) };
        #[cfg(feature = "fault-injection")]
        if InjectedFault::BackupWithoutLogTail.is_active() {
            return Ok(Some(Vec::new()));
        }
        let mut position = pin.position();
        while position < end {
            let started_at = context.clock.monotonic();
            let mut added = Ok(());
            let next = context.engine.commit_log().read(position, end, &mut |record| {
                let bounds = (record.start < writes_end).then_some(bounds);
                for mutation in record.mutations {
                    if added.is_ok() {
                        added = writer.add_logged(mutation, bounds);
                    }
                }
            })?;
            added?;
            writer.limit_memory()?;
            context.pace(Work::Backup, started_at, next.0 - position.0, task).await?;
            position = next;
        }
        drop(pin);
        while writer.flush_largest()? {}
        Ok(Some(writer.files))
    }
}

/// Sorts mutations into SSTables.
struct TailWriter {
    engine: Engine,
    /// The metadata of the snapshot.
    state: Arc<ClusterState>,
    tables: BTreeMap<TableId, Arc<Table>>,
    dir: PathBuf,
    memtables: BTreeMap<TableId, Memtable>,
    files: Vec<Arc<SsTable>>,
}

impl TailWriter {
    /// Adds a mutation from the commit log. Without `bounds`, only a stored batch counts.
    fn add_logged(&mut self, bytes: &[u8], bounds: Option<&KeyspaceBounds>) -> Result<()> {
        let mutation = MutationRef::parse(bytes)?;
        if mutation.keyspace() == local_tables::KEYSPACE {
            return batchlog::stored_by(&mutation).map_or(Ok(()), |batch| self.add_batch(&batch));
        }
        let Some(bounds) = bounds else { return Ok(()) };
        let (stamp, _) = RequestStamp::split(bytes);
        if let Some(stamp) = stamp
            && bounds.get(&mutation.keyspace().0).is_some_and(|bound| stamp.micros > *bound)
        {
            return Ok(());
        }
        self.add(&mutation, stamp)
    }

    fn add_batch(&mut self, batch: &Batch<'_>) -> Result<()> {
        #[cfg(feature = "fault-injection")]
        if InjectedFault::BackupSkipsBatchlog.is_active() {
            return Ok(());
        }
        let now_micros = self.engine.purge_clock().guarded_micros(Downtime::Trusted);
        for bytes in mutations_to_replay(&self.state, batch, now_micros) {
            self.add(&MutationRef::parse(&bytes)?, None)?;
        }
        Ok(())
    }

    fn add(&mut self, mutation: &MutationRef<'_>, stamp: Option<RequestStamp>) -> Result<()> {
        for update in mutation.tables() {
            let update = update?;
            let table = update.table();
            let is_truncated =
                stamp.is_some_and(|stamp| stamp.epoch < self.state.truncated_at(table));
            if self.tables.contains_key(&table) && !is_truncated {
                let memtable =
                    self.memtables.entry(table).or_insert_with(|| Memtable::new(table, 1));
                memtable.apply(mutation.key(), &update, LogPosition::START)?;
            }
        }
        Ok(())
    }

    fn limit_memory(&mut self) -> Result<()> {
        while self.memtables.values().map(Memtable::bytes).sum::<usize>() > MEMTABLE_BYTES_MAX {
            self.flush_largest()?;
        }
        Ok(())
    }

    /// Writes the largest memtable. Returns `false` if there is none.
    fn flush_largest(&mut self) -> Result<bool> {
        let largest = self.memtables.iter().max_by_key(|(_, memtable)| memtable.bytes());
        let Some(id) = largest.map(|(id, _)| *id) else { return Ok(false) };
        if let Some((memtable, table)) = self.memtables.remove(&id).zip(self.tables.get(&id)) {
            let values = table.columns().filter(|column| !column.kind.is_key());
            let columns: Vec<_> = values.map(|column| column.id).collect();
            self.files.extend(self.engine.write_memtable(id, memtable, &columns, &self.dir)?);
        }
        Ok(true)
    }
}
