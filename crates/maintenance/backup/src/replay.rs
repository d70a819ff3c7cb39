//! Verifies archived chunks, and stages their mutations for a restore.
//!
//! Mutations commute and are idempotent, so the chunks of all replicas are merged in any order.
//! [`Unfinished`] adds or removes the few that would split a transaction.

mod unfinished;

use std::collections::BTreeMap;

use bytes::Bytes;
use helenus_jobs::task::Task;
use helenus_platform::io_budget::Work;
use helenus_schema::Table;
use helenus_storage::Ingest;
use helenus_storage::memtable::Memtable;
use helenus_storage::model::{LogPosition, MutationRef, RequestStamp, TableId, TokenRanges};

use self::unfinished::{PARTS_MAX, Search, Unfinished};
use crate::archive::chunk::{ChunkKind, for_each_record, split_stamp};
use crate::archive::object;
use crate::archive::proposal::ArchivedProposal;
use crate::archive::scope::Scope;
use crate::archive::timeline::Chunk;
use crate::context::{BackupContext, check_cancelled};
use crate::error::{BackupError, Result};
use crate::reader::ObjectReader;
use crate::restore_plan::TableMapping;
use crate::source::{ArchivedLog, RestoreSource};

/// Limit on the mutations that are held in memory, in addition to one chunk's.
const MEMTABLE_BYTES_MAX: usize = 32 << 20;

/// A table that is being restored on this node.
pub(crate) struct TableLoad<'a> {
    pub(crate) mapping: &'a TableMapping,
    /// The definition in the source.
    pub(crate) original: &'a Table,
    pub(crate) target: &'a Table,
    /// This node's ranges.
    pub(crate) ranges: TokenRanges,
    pub(crate) ingest: Ingest,
}

/// The mutations of one table that have not been staged yet.
struct TableBuffer {
    /// Index of the [`TableLoad`].
    index: usize,
    /// Mutations with an earlier request time are not replayed.
    first_micros: i64,
    /// The epoch of the table's last truncation before the moment.
    truncated_at: u64,
    memtable: Memtable,
}

fn new_memtable(table: TableId) -> Memtable {
    Memtable::new(table, 1)
}

impl ArchivedLog {
    /// Returns the earliest request time of the mutations of `table` that are replayed.
    ///
    /// An older mutation was not acknowledged by a quorum unless the backup has it. It is replayed,
    /// to complete a batch for example, only if the backup still has any tombstone that shadows it.
    fn first_micros(&self, table: &Table) -> i64 {
        let grace_micros =
            i64::from(table.options.assured_grace_seconds()).saturating_mul(1_000_000);
        let unpurged_from = self.base.finished_at_micros.saturating_sub(grace_micros);
        self.base.replay_from_micros().min(unpurged_from)
    }
}

/// Stages the archived mutations of `tables` in their ingests, and returns the bytes staged.
pub(crate) async fn stage(
    context: &BackupContext,
    source: &RestoreSource,
    tables: &mut [TableLoad<'_>],
    task: &Task,
) -> Result<u64> {
    let Some(log) = &source.log else { return Ok(0) };
    task.set_activity("replaying the commit log archive");
    let unfinished = find_unfinished(source, log, task).await?;
    let mut buffers = BTreeMap::new();
    for (index, TableLoad { original, .. }) in tables.iter().enumerate() {
        let buffer = TableBuffer {
            index,
            first_micros: log.first_micros(original),
            truncated_at: log.state.truncated_at(original.id),
            memtable: new_memtable(original.id),
        };
        buffers.insert(original.id, buffer);
    }
    let scopes: Vec<Scope> =
        tables.iter().map(|load| Scope::of_ranges(load.original.id, &load.ranges)).collect();
    let mut staged_bytes = 0;
    for (index, chunk) in log.chunks.iter().enumerate() {
        let is_needed = match chunk.kind {
            ChunkKind::Mutations => scopes.iter().any(|scope| scope.overlaps(&chunk.scope)),
            ChunkKind::Proposals => unfinished.completes_any(index),
        };
        if !is_needed {
            task.advance(chunk.bytes);
            continue;
        }
        let started_at = context.clock.monotonic();
        let body = download(source, chunk, task).await?;
        visit_mutations(source, chunk, &body, |record, stamp, bytes| {
            let is_replayed = match chunk.kind {
                ChunkKind::Mutations => !unfinished.omits(stamp, bytes)?,
                ChunkKind::Proposals => unfinished.completes(index, record),
            };
            if !is_replayed || stamp.micros > log.at_micros {
                return Ok(());
            }
            let mutation = MutationRef::parse(bytes)?;
            for update in mutation.tables() {
                let update = update?;
                let Some(buffer) = buffers.get(&update.table()) else { continue };
                if stamp.micros >= buffer.first_micros
                    && stamp.epoch >= buffer.truncated_at
                    && tables[buffer.index].ranges.contains(mutation.key().token)
                {
                    buffer.memtable.apply(mutation.key(), &update, LogPosition::START)?;
                }
            }
            Ok(())
        })?;
        task.advance(chunk.bytes);
        while buffers.values().map(|b| b.memtable.bytes()).sum::<usize>() > MEMTABLE_BYTES_MAX
            && let Some(largest) = buffers.values_mut().max_by_key(|b| b.memtable.bytes())
            && !largest.memtable.is_empty()
        {
            staged_bytes += flush(largest, tables)?;
        }
        context.pace(Work::Restore, started_at, chunk.bytes, task).await?;
    }
    for buffer in buffers.values_mut() {
        if !buffer.memtable.is_empty() {
            staged_bytes += flush(buffer, tables)?;
        }
    }
    Ok(staged_bytes)
}

/// Finds the transactions up to the moment that the archive has only in part.
///
/// The backup has all of an older transaction than the first that is replayed, or none of it.
async fn find_unfinished(
    source: &RestoreSource,
    log: &ArchivedLog,
    task: &Task,
) -> Result<Unfinished> {
    let ballots = log.base.replay_from_micros()..=log.at_micros;
    let mut search = Search::new(&log.chunks, ballots, PARTS_MAX);
    let rejected = |error: helenus_storage::Error| {
        let message = format!("cannot replay the archive: {error}; restore an earlier moment");
        BackupError::Rejected(message)
    };
    while let Some(index) = search.next_chunk().map_err(rejected)? {
        let chunk = &log.chunks[index];
        let body = download(source, chunk, task).await?;
        search.read(&body).map_err(|error| corrupt(source, chunk, &error))?;
    }
    Ok(search.finish())
}

fn flush(buffer: &mut TableBuffer, tables: &mut [TableLoad<'_>]) -> Result<u64> {
    let TableLoad { mapping, original, ranges, ingest, .. } = &mut tables[buffer.index];
    let memtable = std::mem::replace(&mut buffer.memtable, new_memtable(original.id));
    let spans = ranges.spans();
    let dropped = original.engine_options().dropped_columns;
    Ok(ingest.import_memtable(memtable, &spans, &mapping.column_ids(), &dropped)?)
}

async fn download(source: &RestoreSource, chunk: &Chunk, task: &Task) -> Result<Bytes> {
    check_cancelled(task)?;
    object::check_size(&*source.store, chunk)?;
    let bytes = source.get(&chunk.key, 0..chunk.bytes).await?;
    task.add_bytes(chunk.bytes);
    decode(source, chunk, &bytes)
}

fn decode(source: &RestoreSource, chunk: &Chunk, bytes: &Bytes) -> Result<Bytes> {
    object::decode(Some(&*source.disk), &chunk.key, bytes, &source.store.location(&chunk.key))
}

fn corrupt(source: &RestoreSource, chunk: &Chunk, error: &helenus_storage::Error) -> BackupError {
    BackupError::corrupt(source.store.location(&chunk.key), error)
}

/// Passes each mutation in a chunk's `body` to `visit`, after the index of its record and its stamp.
fn visit_mutations(
    source: &RestoreSource,
    chunk: &Chunk,
    body: &[u8],
    mut visit: impl FnMut(usize, RequestStamp, &[u8]) -> helenus_storage::Result<()>,
) -> Result<()> {
    let result = for_each_record(body, |index, record| {
        if chunk.kind == ChunkKind::Mutations {
            let (stamp, mutation) = split_stamp(record)?;
            return visit(index, stamp, mutation);
        }
        let proposal = ArchivedProposal::decode(record)?;
        for mutation in proposal.mutations {
            visit(index, proposal.stamp, mutation)?;
        }
        Ok(())
    });
    result.map_err(|error| corrupt(source, chunk, &error))
}

/// Checks the next object of `reader`, which is `chunk`. Adds the size of its mutations up to the
/// moment of the restore to `table_bytes`, by table id.
pub(crate) async fn verify(
    source: &RestoreSource,
    reader: &mut ObjectReader<'_>,
    chunk: &Chunk,
    table_bytes: &mut BTreeMap<u32, u64>,
) -> Result<()> {
    let mut bytes = Vec::new();
    let collect = |_, piece: &[u8]| {
        object::check_size(&*source.store, chunk)?;
        bytes.extend_from_slice(piece);
        Ok(())
    };
    reader.read_next(collect).await?;
    let body = decode(source, chunk, &bytes.into())?;
    let at_micros = source.log.as_ref().map_or(i64::MAX, |log| log.at_micros);
    visit_mutations(source, chunk, &body, |_, stamp, bytes| {
        let mutation = MutationRef::parse(bytes)?;
        mutation.validate()?;
        if chunk.kind == ChunkKind::Mutations && stamp.micros <= at_micros {
            for update in mutation.encoded_updates() {
                let (table, update) = update?;
                *table_bytes.entry(table.0).or_default() +=
                    (mutation.header().len() + update.len()) as u64;
            }
        }
        Ok(())
    })
}
