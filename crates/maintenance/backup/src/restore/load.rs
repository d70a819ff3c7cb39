//! A node's part of a restore: it loads its ranges from every node of the source.

use std::path::Path;

use helenus_cluster::placement::Placement;
use helenus_cluster::state::ClusterState;
use helenus_jobs::task::Task;
use helenus_platform::checksum::{Crc32, crc32};
use helenus_platform::encoding;
use helenus_platform::encryption::active_key;
use helenus_platform::io_budget::Work;
use helenus_replica::outbox::QueueId;
use helenus_replica::{LocalReplica, ReplicaError};
use helenus_schema::Table;
use helenus_storage::IngestOutcome;
use helenus_storage::model::{TableId, TokenRanges};
use helenus_storage::sstable::{BlockCache, SsTable};

use super::changed_concurrently;
use crate::choice;
use crate::context::{BackupContext, catch_up, check_cancelled};
use crate::downloads::Downloads;
use crate::error::{BackupError, Result};
use crate::manifest::{FileEntry, to_stored};
use crate::message::LoadStep;
use crate::purge_check;
use crate::reader::ObjectReader;
use crate::replay::{self, TableLoad};
use crate::source::RestoreSource;
use crate::steps::StepRunner;
use crate::verify::reopen_source;

/// Imports this node's natural and pending ranges, and returns the bytes added.
pub(crate) async fn run(runner: &StepRunner, step: &LoadStep, task: &Task) -> Result<u64> {
    let StepRunner { context, downloads, .. } = runner;
    let resumption = step.source.resumption.as_ref();
    if let Some(resumption) = resumption {
        let name = step.source.name.as_deref().unwrap_or_default();
        let at_micros = step.source.point.as_ref().map(|point| point.at_micros);
        downloads.mark_loading(resumption.key, choice::flags(name, at_micros)).await?;
    }
    let state = catch_up(context, step.epoch).await?;
    let mut source = reopen_source(context, &step.source, task).await?;
    source.read_from_holders(context);
    for copy in &step.skipped {
        source.manifest.remove_copy(&copy.host_id, copy.table);
    }
    let source_schema = source.manifest.schema()?;
    let targets = step.tables.iter().map(|mapping| TableId(mapping.target));
    let bulk_load = runner.loads.begin(context, targets.collect());
    bulk_load.withdraw_views(context).await?;
    let mut loads = Vec::new();
    for mapping in &step.tables {
        let tables = (source_schema.table_by_id(TableId(mapping.source)))
            .zip(state.schema.table_by_id(TableId(mapping.target)));
        let (original, target) = tables.ok_or_else(changed_concurrently)?;
        let ranges = local_ranges(context, &state, target);
        let ids = (mapping.source, mapping.target);
        if let Some(resumption) = resumption.filter(|resumption| resumption.begun.contains(&ids))
            && let Some(version) = downloads.loaded_version(resumption.key, ids).await
            && version == load_version(&state, target, &ranges)
        {
            continue;
        }
        // One ingest per table, so that no compaction purges a tombstone before the rows that it
        // shadows have arrived.
        let ingest = context.engine.begin_ingest(target.id)?;
        loads.push(TableLoad { mapping, original, target, ranges, ingest });
    }
    // The open ingests prevent any further purge.
    purge_check::run(context, step.purge_checks.as_deref().unwrap_or_default())?;
    let files: Vec<_> =
        loads.iter().map(|l| source.manifest.needed_files(l.original, &l.ranges)).collect();
    let file_bytes = files.iter().flatten().map(|(_, f, _)| f.bytes).fold(0, u64::saturating_add);
    let chunk_sizes = source.chunks().iter().map(|chunk| chunk.bytes);
    task.set_total(chunk_sizes.fold(file_bytes, u64::saturating_add), "bytes");
    if loads.iter().any(|load| load.target.counter) {
        // The source may hold shards under this node's counter id. An increment that is made before
        // they are loaded would replace them.
        (context.renew_counter_id)().map_err(BackupError::CounterId)?;
    }
    let dir = context.temporary_dir()?;
    let mut bytes = replay::stage(context, &source, &mut loads, task).await?;
    let mut loader = FileLoader {
        context,
        downloads,
        source: &source,
        is_only_holder: resumption.is_some_and(|r| r.holders == [context.metadata.host_id()]),
        remaining_bytes: file_bytes,
        copy_path: &dir.path.join("download.sst"),
        task,
    };
    for (mut load, files) in loads.into_iter().zip(files) {
        task.set_activity(load.target.qualified_name());
        for (_, file, ranges) in files {
            bytes += loader.stage(&mut load, file, &ranges).await?;
        }
        check_cancelled(task)?;
        let TableLoad { mapping, target, ranges, ingest, .. } = load;
        if ingest.commit(step.epoch)? != IngestOutcome::Committed {
            return Err(changed_concurrently());
        }
        let signalled = signal_resync(&context.replica, target.id).await;
        signalled.map_err(|e| BackupError::Rejected(format!("signalling CDC consumers: {e}")))?;
        if let Some(resumption) = resumption {
            let version = load_version(&state, target, &ranges);
            downloads
                .mark_loaded(resumption.key, (mapping.source, mapping.target), version)
                .await?;
        }
    }
    Ok(bytes)
}

/// Describes a target, so that a later run can tell whether this node still has what it has loaded.
fn load_version(state: &ClusterState, target: &Table, ranges: &TokenRanges) -> String {
    let ranges_crc = crc32(&encoding::encode(&to_stored(ranges)));
    format!("{} {} {ranges_crc:08x}", state.truncated_at(target.id), state.ring_epoch)
}

/// Durably queues a resync event for the table's change log, if it has one.
async fn signal_resync(replica: &LocalReplica, table: TableId) -> Result<(), ReplicaError> {
    let Some(outbox) = replica.outbox() else { return Ok(()) };
    loop {
        let space_freed = replica.space_freed();
        match outbox.append_resync(QueueId::changes(table)) {
            Err(ReplicaError::MemtablesFull) => space_freed.await,
            Ok(Some(position)) => return replica.wait_until_durable(position).await,
            result => return result.map(drop),
        }
    }
}

fn local_ranges(context: &BackupContext, state: &ClusterState, table: &Table) -> TokenRanges {
    let Some(keyspace) = state.schema.keyspace(&table.keyspace) else {
        return TokenRanges::default();
    };
    let host = context.metadata.host_id();
    Placement::new(state, keyspace, &host).written_ranges(&host)
}

/// Stages the SSTables of a source.
struct FileLoader<'a> {
    context: &'a BackupContext,
    downloads: &'a Downloads,
    source: &'a RestoreSource,
    /// Whether no other node reads this one's downloads.
    is_only_holder: bool,
    /// The size of the files that have not been staged yet.
    remaining_bytes: u64,
    /// Where a file is copied to.
    copy_path: &'a Path,
    task: &'a Task,
}

impl FileLoader<'_> {
    /// Stages `ranges` of `file`, and returns the bytes added.
    async fn stage(
        &mut self,
        load: &mut TableLoad<'_>,
        file: &FileEntry,
        ranges: &TokenRanges,
    ) -> Result<u64> {
        let FileLoader { context, source, task, .. } = *self;
        check_cancelled(task)?;
        self.downloads.touch();
        self.remaining_bytes = self.remaining_bytes.saturating_sub(file.bytes);
        let is_whole = self.needs_no_rewrite(load) && *ranges == file.token_ranges();
        let held = self.is_only_holder.then(|| self.downloads.try_hold()).flatten();
        match source.local_path(&file.path, file.bytes) {
            // A whole file is moved, so one that others need is copied first.
            Some(path) if held.is_some() || !is_whole => {
                let bytes = self.stage_path(load, &path, ranges, is_whole).await?;
                task.advance(file.bytes);
                // A download stays for a repetition of the restore, unless its space is needed.
                if let Some(held) = held
                    && context.free_bytes() < self.remaining_bytes.saturating_mul(2)
                {
                    held.discard(&file.path).await?;
                }
                Ok(bytes)
            }
            _ => {
                self.copy(file).await?;
                let bytes = self.stage_path(load, self.copy_path, ranges, is_whole).await?;
                let failed = |error| BackupError::store("delete", self.copy_path.display(), error);
                if context.disk.exists(self.copy_path).map_err(failed)? {
                    context.disk.remove(self.copy_path).map_err(failed)?;
                }
                Ok(bytes)
            }
        }
    }

    /// Returns whether the files of a table can be used as they are.
    fn needs_no_rewrite(&self, load: &TableLoad<'_>) -> bool {
        // Only a backup has checksums of whole files.
        self.source.id.name.is_some()
            && !self.source.manifest.predates_level_4()
            && load.mapping.columns.iter().all(|(source, target)| source == target)
            && load.original.dropped.is_empty()
            && load.original.options.compression == load.target.options.compression
            && active_key(&*self.context.disk).is_none()
    }

    /// Copies `file` to `copy_path`, and checks it.
    async fn copy(&self, file: &FileEntry) -> Result<()> {
        let FileLoader { context, source, task, .. } = *self;
        let failed = |error| BackupError::store("write", self.copy_path.display(), error);
        let copy = context.disk.create(self.copy_path).map_err(failed)?;
        let mut crc = Crc32::new();
        let write = |offset, piece: &[u8]| {
            crc.update(piece);
            copy.write_all_at(offset, piece).map_err(failed)
        };
        let objects = [(file.path.as_str(), file.bytes)];
        let mut reader = ObjectReader::new(context, source, &objects, None, Work::Restore, task);
        reader.read_next(write).await?;
        source.check_crc(file, crc)
    }

    /// Moves the SSTable at `path` into the ingest if `may_move` and its keys allow that. Otherwise
    /// stages a copy of its `ranges`.
    async fn stage_path(
        &self,
        load: &mut TableLoad<'_>,
        path: &Path,
        ranges: &TokenRanges,
        may_move: bool,
    ) -> Result<u64> {
        let started_at = self.context.clock.monotonic();
        let spans = ranges.spans();
        if may_move
            && self.lies_within(path, ranges)?
            && let Some(bytes) = load.ingest.adopt(path, &spans)?
        {
            return Ok(bytes);
        }
        let dropped = load.original.engine_options().dropped_columns;
        let bytes = load.ingest.import(path, &spans, &load.mapping.column_ids(), &dropped)?;
        self.context.pace(Work::Restore, started_at, bytes, self.task).await?;
        Ok(bytes)
    }

    fn lies_within(&self, path: &Path, ranges: &TokenRanges) -> Result<bool> {
        let file = SsTable::open(&*self.context.disk, path, &BlockCache::for_one_pass())?;
        let keys = file.stats().keys.as_ref();
        Ok(keys.is_some_and(|(first, last)| ranges.covers((first.token, last.token))))
    }
}
