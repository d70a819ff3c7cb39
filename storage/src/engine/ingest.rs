//! Atomic ingest of SSTables that bypasses the commit log and memtables.
//!
//! Files are staged in the table's directory under ids that this directory issued, then added in
//! one manifest commit. Until then they are orphans, which the next open removes. They cover no
//! commit log interval, so they do not affect replay.
//!
//! | During an ingest | Effect |
//! | --- | --- |
//! | Truncation | [`Ingest::commit`] adds nothing |
//! | Drop | The ingest fails with `ErrorKind::NotFound` |
//! | Cleanup of an ingested range | [`Ingest::commit`] adds nothing |
//! | Compaction | Purges no tombstone of the table, since one may shadow the staged data |

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use helenus_platform::disk::File;
use helenus_platform::encryption::active_key;
use parking_lot::Mutex;

use super::export::SpanWriter;
use super::scan::{PinnedSources, STEP_UNITS, ScanInput, ScanOptions, SpanScanner};
use super::{Engine, EngineInner, Table, sstable_added_edits};
use crate::error::{Error, Result, table_not_found};
use crate::index::{DIRECTORY_NAME, IndexFile, create_directory};
use crate::memtable::Memtable;
use crate::model::{
    ColumnId, DroppedColumns, PartitionBound, SsTableId, TableId, TableSpan, Token, TokenRanges,
};
use crate::read::{BlockList, Budget, MergeSource, SourceAccess};
use crate::sstable::{
    BlockCache, BlockingAccess, SsTable, SsTableWriter, UNFINISHED_SUFFIX, adopt, file_name,
};

/// Bytes between incremental syncs of a received file. A commit log sync may queue behind each, so
/// a slow stream syncs little at once.
const SYNC_BYTES_MIN: u64 = 64 << 10;
const SYNC_BYTES_MAX: u64 = 2 << 20;
/// Between those sizes, a sync is followed by a pause of this many times its duration.
const SYNC_PAUSE_FACTOR: u32 = 8;

/// The open ingests of a table, each with the token ranges that were cleaned up since it began.
#[derive(Default)]
pub(crate) struct OpenIngests(Mutex<Vec<Arc<Mutex<TokenRanges>>>>);

impl OpenIngests {
    /// Returns whether no ingest is open. Check this before loading the table's view, since an
    /// ingest closes only after it has installed its files.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Requires the table's view lock.
    pub(super) fn record_cleanup(&self, tokens: &[(Token, Token)]) {
        let tokens = TokenRanges::new(tokens);
        for cleaned_up in self.0.lock().iter() {
            let mut cleaned_up = cleaned_up.lock();
            *cleaned_up = cleaned_up.union(&tokens);
        }
    }
}

/// The result of [`Ingest::commit`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum IngestOutcome {
    /// All files are durable and visible to reads.
    Committed,
    /// Nothing was added, because the table was truncated.
    Truncated,
    /// Nothing was added, because [`Engine::cleanup`] removed one of the ingested ranges.
    CleanedUp,
}

/// SSTables that are staged for a table. Dropping it deletes them. All methods block on disk I/O.
pub struct Ingest {
    inner: Arc<EngineInner>,
    table: Arc<Table>,
    cleaned_up: Arc<Mutex<TokenRanges>>,
    /// The token ranges of the staged spans.
    tokens: TokenRanges,
    staged: Vec<Arc<SsTable>>,
    incoming: Option<IncomingFile>,
    /// Monotonic.
    next_sync_at: Duration,
    unsynced_dirs: BTreeSet<PathBuf>,
    /// See [`Ingest::mark_as_repair`].
    is_repair: bool,
}

/// The file being received.
struct IncomingFile {
    id: SsTableId,
    path: PathBuf,
    /// Created by the first byte.
    file: Option<Arc<dyn File>>,
    bytes_written: u64,
    bytes_synced: u64,
    /// Set if the file was written for another table.
    new_table: Option<TableId>,
}

impl Engine {
    /// Starts an ingest. Call this before the data is read from its source. Does not block.
    pub fn begin_ingest(&self, table: TableId) -> Result<Ingest> {
        self.inner.lifecycle.check_open()?;
        let table = self.inner.tables.get(table)?;
        table.check_not_withheld()?;
        let cleaned_up = Arc::default();
        table.ingests.0.lock().push(Arc::clone(&cleaned_up));
        Ok(Ingest {
            inner: self.inner.clone(),
            table,
            cleaned_up,
            tokens: TokenRanges::default(),
            staged: Vec::new(),
            incoming: None,
            next_sync_at: Duration::ZERO,
            unsynced_dirs: BTreeSet::new(),
            is_repair: false,
        })
    }

    /// Writes a memtable that belongs to no engine as an SSTable of `table` in `dir`, without adding
    /// it to the table. Only `columns` are written. Returns `None` if that leaves no data. Blocks on
    /// disk I/O.
    pub fn write_memtable(
        &self,
        table: TableId,
        memtable: Memtable,
        columns: &[ColumnId],
        dir: &Path,
    ) -> Result<Option<Arc<SsTable>>> {
        let _close_guard = self.inner.lifecycle.keep_open()?;
        let table = self.inner.tables.get(table)?;
        let sources = PinnedSources { memtables: vec![Arc::new(memtable)], sstables: Vec::new() };
        let columns = columns.iter().map(|column| (*column, *column)).collect();
        let input = ScanInput::Foreign(sources, columns, DroppedColumns::default());
        let spans = TokenRanges::new(&[TokenRanges::WHOLE_RING]).spans();
        self.inner.write_foreign(&table, input, &spans, dir)
    }

    /// Returns the free disk space that flushes, the commit log and running compactions do not
    /// need. Blocks on disk I/O.
    pub fn available_disk_bytes(&self) -> u64 {
        self.inner.available_disk_bytes()
    }
}

impl EngineInner {
    /// Writes the part of `input` in `spans` as an SSTable of `table`, unless that part is empty.
    fn write_foreign(
        self: &Arc<Self>,
        table: &Table,
        input: ScanInput,
        spans: &[TableSpan],
        dir: &Path,
    ) -> Result<Option<Arc<SsTable>>> {
        let disk = &self.manifest.directory().disk;
        let mut scanner = SpanScanner::new(self, input, spans, ScanOptions::KEEP_ALL)?;
        let id = self.manifest.next_id()?;
        let output = SsTableWriter::create(disk, dir, id, self.writer_options(table))?;
        let mut writer = SpanWriter::new(output, u64::MAX);
        let mut copy = || {
            while !scanner.step(&mut writer, &mut Budget::new(STEP_UNITS))? {
                self.lifecycle.check_open()?;
            }
            writer.close_partition()
        };
        let has_data = copy();
        if !matches!(has_data, Ok(true)) {
            let removal = writer.output.abandon();
            return has_data.and(removal).map(|()| None);
        }
        writer.output.finish(&self.cache).map(Some)
    }
}

impl Ingest {
    /// Starts receiving a file, and returns the id that it will have. Discards an unfinished
    /// one.
    pub fn begin_file(&mut self) -> Result<SsTableId> {
        self.run(|ingest| {
            ingest.discard_incoming();
            let id = ingest.inner.manifest.next_id()?;
            let path = ingest.dir().join(file_name(id) + UNFINISHED_SUFFIX);
            ingest.incoming = Some(IncomingFile {
                id,
                path,
                file: None,
                bytes_written: 0,
                bytes_synced: 0,
                new_table: None,
            });
            Ok(id)
        })
    }

    /// Appends to the file being received.
    pub fn write(&mut self, chunk: &[u8]) -> Result<()> {
        self.run(|ingest| {
            let incoming = ingest.incoming.as_mut().ok_or_else(no_incoming_file)?;
            if chunk.is_empty() {
                return Ok(());
            }
            let io_error = |error| Error::io("writing a streamed SSTable", &incoming.path, error);
            let disk = &ingest.inner.manifest.directory().disk;
            let file = match &incoming.file {
                Some(file) => file,
                None => incoming.file.insert(disk.create(&incoming.path).map_err(io_error)?),
            };
            file.write_all_at(incoming.bytes_written, chunk).map_err(io_error)?;
            incoming.bytes_written += chunk.len() as u64;
            let start = ingest.inner.clock.monotonic();
            let sync_bytes =
                if start < ingest.next_sync_at { SYNC_BYTES_MAX } else { SYNC_BYTES_MIN };
            if incoming.bytes_written - incoming.bytes_synced >= sync_bytes {
                file.sync_data().map_err(io_error)?;
                incoming.bytes_synced = incoming.bytes_written;
                let end = ingest.inner.clock.monotonic();
                ingest.next_sync_at = end + end.saturating_sub(start) * SYNC_PAUSE_FACTOR;
            }
            Ok(())
        })
    }

    /// Syncs, verifies and stages the file being received, unless it is empty.
    ///
    /// # Errors
    ///
    /// `ErrorKind::Corrupt` if the file fails verification, belongs to another table, or contains
    /// a partition that none of `spans` touches.
    pub fn finish_file(&mut self, spans: &[TableSpan]) -> Result<()> {
        self.run(|ingest| ingest.stage_incoming(spans, SsTable::verify))
    }

    /// Like [`Ingest::finish_file`], for the copy of a stored SSTable. Decodes no rows.
    pub fn finish_whole_file(&mut self, spans: &[TableSpan]) -> Result<()> {
        self.run(|ingest| ingest.stage_incoming(spans, SsTable::verify_checksums))
    }

    /// Syncs and verifies the file being received as the index file of the last staged SSTable.
    ///
    /// # Errors
    ///
    /// Fails if the file is corrupt or contains an unknown index. It is then discarded, and the
    /// ingest may continue: a background job builds the index file after the commit.
    pub fn finish_index_file(&mut self) -> Result<()> {
        self.run(|ingest| {
            let result = ingest.attach_incoming();
            ingest.discard_incoming();
            result
        })
    }

    fn stage_incoming(
        &mut self,
        spans: &[TableSpan],
        verify: fn(&SsTable) -> Result<()>,
    ) -> Result<()> {
        let spans = self.add_spans(spans);
        let id = self.incoming.as_ref().ok_or_else(no_incoming_file)?.id;
        if let Some(file) = self.open_incoming(&self.dir(), id)? {
            verify(&file)?;
            validate(&file, self.table.id, &spans)?;
            self.staged.push(file);
        }
        self.incoming = None;
        Ok(())
    }

    fn attach_incoming(&mut self) -> Result<()> {
        let base = self.staged.last().filter(|base| base.index_file().is_none()).cloned();
        let base = base.ok_or_else(|| Error::corrupt("streamed index file has no SSTable"))?;
        let dir = self.dir().join(DIRECTORY_NAME);
        create_directory(self.inner.disk(), &dir)?;
        let file = self.open_incoming(&dir, base.id())?;
        let file = file.ok_or_else(|| Error::corrupt("streamed index file is empty"))?;
        file.verify_checksums()?;
        let indexes = self.table.view.load().indexes.clone();
        let file = IndexFile::open(file, &indexes, self.inner.worklists.clone())?;
        base.replace_index_file(Some(file));
        self.incoming = None;
        Ok(())
    }

    /// Moves the file being received to `dir` under `id`, and opens it unless it is empty.
    fn open_incoming(&mut self, dir: &Path, id: SsTableId) -> Result<Option<Arc<SsTable>>> {
        let incoming = self.incoming.as_mut().ok_or_else(no_incoming_file)?;
        let Some(file) = &incoming.file else { return Ok(None) };
        // With its original time, the file would count as covered by repairs that never saw it here.
        let written_at = self.inner.writer_options(&self.table).written_at;
        adopt(file.as_ref(), &incoming.path, id, incoming.new_table, written_at)?;
        let path = dir.join(file_name(id));
        let io_error = |error| Error::io("finishing a streamed SSTable", &path, error);
        let disk = &self.inner.manifest.directory().disk;
        file.sync_data().map_err(io_error)?;
        disk.rename(&incoming.path, &path).map_err(io_error)?;
        incoming.path.clone_from(&path);
        self.unsynced_dirs.insert(dir.to_owned());
        SsTable::open(disk.as_ref(), &path, &self.inner.cache).map(Some)
    }

    /// Stages a copy of the part of a foreign SSTable that lies in `spans`, and returns its size.
    ///
    /// The file may belong to another table with the same primary key. `columns` maps its column
    /// ids to this table's, and columns that are not listed are omitted. `dropped_columns` are
    /// those of the original table.
    pub fn import(
        &mut self,
        path: &Path,
        spans: &[TableSpan],
        columns: &BTreeMap<ColumnId, ColumnId>,
        dropped_columns: &DroppedColumns,
    ) -> Result<u64> {
        let file =
            self.run(|ingest| SsTable::open(ingest.inner.disk(), path, &ingest.inner.cache))?;
        let sources = PinnedSources { memtables: Vec::new(), sstables: vec![file] };
        let input = ScanInput::Foreign(sources, columns.clone(), dropped_columns.clone());
        self.import_from(input, spans)
    }

    /// Moves a whole foreign SSTable into the ingest, without reading its rows, and returns its size.
    /// Returns `None`, and leaves the file alone, if it or this engine is encrypted.
    ///
    /// The caller must have verified the file, which must have no other link, lie on the engine's
    /// file system, and have only columns that this table has under the same ids.
    ///
    /// # Errors
    ///
    /// `ErrorKind::Corrupt` if the file contains a partition that none of `spans` touches.
    pub fn adopt(&mut self, path: &Path, spans: &[TableSpan]) -> Result<Option<u64>> {
        let disk = self.inner.manifest.directory().disk.clone();
        let original = SsTable::open(&*disk, path, &BlockCache::for_one_pass())?;
        if original.header().encryption.is_some() || active_key(&*disk).is_some() {
            return Ok(None);
        }
        let file_bytes = original.file_bytes();
        drop(original);
        self.begin_file()?;
        self.run(|ingest| {
            let incoming = ingest.incoming.as_mut().ok_or_else(no_incoming_file)?;
            let io_error = |error| Error::io("moving an SSTable", path, error);
            disk.rename(path, &incoming.path).map_err(io_error)?;
            incoming.file = Some(disk.open_write(&incoming.path).map_err(io_error)?);
            incoming.new_table = Some(ingest.table.id);
            ingest.stage_incoming(spans, |_| Ok(()))
        })?;
        Ok(Some(file_bytes))
    }

    /// Like [`Ingest::import`], for a memtable that belongs to no engine.
    pub fn import_memtable(
        &mut self,
        memtable: Memtable,
        spans: &[TableSpan],
        columns: &BTreeMap<ColumnId, ColumnId>,
        dropped_columns: &DroppedColumns,
    ) -> Result<u64> {
        let sources = PinnedSources { memtables: vec![Arc::new(memtable)], sstables: Vec::new() };
        let input = ScanInput::Foreign(sources, columns.clone(), dropped_columns.clone());
        self.import_from(input, spans)
    }

    fn import_from(&mut self, input: ScanInput, spans: &[TableSpan]) -> Result<u64> {
        self.run(|ingest| {
            let spans = ingest.add_spans(spans);
            let written = ingest.inner.write_foreign(&ingest.table, input, &spans, &ingest.dir());
            let Some(file) = written? else { return Ok(0) };
            let file_bytes = file.file_bytes();
            ingest.staged.push(file);
            Ok(file_bytes)
        })
    }

    /// Declares that the data comes from a repair among all replicas.
    ///
    /// Any other ingest may contain tombstones that no repair has covered, so it postpones purging
    /// until the next one. Here the source keeps such tombstones for as long as necessary. Without
    /// this exception, repairs that always find a difference would never allow a purge.
    /// Likewise, the source remembers any late write that the next repair must compare.
    pub fn mark_as_repair(&mut self) {
        self.is_repair = true;
    }

    /// Adds all staged files to the table, durably and atomically.
    ///
    /// `as_of` is the logical time at which the data was read; see [`Engine::write_as_of`].
    pub fn commit(mut self, as_of: u64) -> Result<IngestOutcome> {
        self.run(|ingest| {
            let inner = &ingest.inner;
            let table = &ingest.table;
            if ingest.incoming.is_some() {
                return Err(Error::invalid("cannot commit an ingest with an unfinished file"));
            }
            for dir in &ingest.unsynced_dirs {
                let result = inner.manifest.directory().disk.sync_dir(dir);
                result.map_err(|error| Error::io("syncing streamed SSTables", dir, error))?;
            }
            let change_guard = table.lock_view();
            if table.is_dropped() {
                return Err(table_not_found(table.id));
            }
            if table.truncated_at.load(Ordering::SeqCst) > as_of {
                return Ok(IngestOutcome::Truncated);
            }
            if !ingest.cleaned_up.lock().intersection(&ingest.tokens).is_empty() {
                return Ok(IngestOutcome::CleanedUp);
            }
            // The source may have purged tombstones, also if that left nothing to send.
            inner.raise_purge_horizon(table, &inner.purge_clock.now());
            // If the outcome of the commit is unknown, the files must not be deleted.
            let files = std::mem::take(&mut ingest.staged);
            if !files.is_empty() {
                let edits = files.iter().flat_map(|file| sstable_added_edits(table.id, file));
                let has_tombstones =
                    files.iter().any(|file| file.stats().min_local_deletion_time != i64::MAX);
                if has_tombstones && !ingest.is_repair {
                    // The statistics lack the write times of expiring cells, so assume the worst.
                    table.repairs.record_arrival(i64::MIN);
                }
                if !ingest.is_repair {
                    for file in &files {
                        table.late_writes.record_file(file);
                    }
                }
                let edits = edits.chain(table.late_arrival_edits(&inner.manifest.state()));
                inner.commit_files(edits.collect(), &files)?;
                table.install_compaction(&change_guard, &[], &files);
                drop(change_guard);
                inner.compactions.schedule(table);
            }
            Ok(IngestOutcome::Committed)
        })
    }

    /// Runs an operation that writes files, unless the engine is closed or the table was dropped.
    fn run<T>(&mut self, operation: impl FnOnce(&mut Ingest) -> Result<T>) -> Result<T> {
        let inner = self.inner.clone();
        let _close_guard = inner.lifecycle.block_close();
        inner.lifecycle.check_open()?;
        let result = operation(self);
        if self.table.is_dropped() {
            return Err(table_not_found(self.table.id));
        }
        result.map_err(|error| error.in_table(self.table.name()))
    }

    fn dir(&self) -> PathBuf {
        self.inner.manifest.directory().table_dir(self.table.id)
    }

    /// Records `spans` as ingested and returns them normalized.
    fn add_spans(&mut self, spans: &[TableSpan]) -> Vec<TableSpan> {
        let spans = TableSpan::normalize(spans.iter().cloned());
        let added: TokenRanges = spans.iter().filter_map(TableSpan::token_range).collect();
        self.tokens = self.tokens.union(&added);
        spans
    }

    fn discard_incoming(&mut self) {
        if let Some(IncomingFile { path, file: Some(_), .. }) = self.incoming.take() {
            let _ = self.inner.manifest.directory().disk.remove(&path);
        }
    }
}

impl Drop for Ingest {
    fn drop(&mut self) {
        self.table.ingests.0.lock().retain(|other| !Arc::ptr_eq(other, &self.cleaned_up));
        // Best effort: leftover files are orphans and are removed on the next open.
        let inner = self.inner.clone();
        let _close_guard = inner.lifecycle.block_close();
        if !inner.lifecycle.is_closed() {
            self.discard_incoming();
            let _ = inner.remove_files(&self.staged);
        }
    }
}

/// Checks that a received file is what was requested. `spans` are normalized.
fn validate(file: &Arc<SsTable>, table: TableId, spans: &[TableSpan]) -> Result<()> {
    let reject = |message: &'static str| Err(Error::corrupt(message).at_file(file.path(), None));
    if file.header().table != table {
        return reject("streamed SSTable belongs to another table");
    }
    let Some((first, last)) = &file.stats().keys else {
        return reject("streamed SSTable is empty");
    };
    let blocks = BlockingAccess::new(None);
    let mut access = SourceAccess { blocks: &blocks, missing: &mut BlockList::default() };
    let gap_starts = [PartitionBound::Min].into_iter().chain(spans.iter().map(|s| s.end.ceiling()));
    let gap_ends = spans.iter().map(|span| span.start.floor()).chain([PartitionBound::Max]);
    for (start, end) in gap_starts.zip(gap_ends) {
        if start >= end || !start.is_before(last.as_ref()) || end.is_before(first.as_ref()) {
            continue;
        }
        let mut source = MergeSource::from_sstable(file);
        source.seek_next(&start, &mut access)?;
        if source.key().is_some_and(|key| !end.is_before(key.as_ref())) {
            return reject("streamed SSTable contains a partition outside the requested spans");
        }
    }
    Ok(())
}

fn no_incoming_file() -> Error {
    Error::invalid("no file is being received")
}
