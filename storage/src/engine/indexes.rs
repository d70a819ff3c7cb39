//! The lifecycle of index files.
//!
//! A flush or compaction indexes its output before committing it. Any other SSTable whose index
//! file is missing, outdated or corrupt is picked up by a background job, which thereby covers new
//! indexes, streamed and restored files, and builds that a crash interrupted. An index file belongs
//! to the table for as long as the manifest lists its SSTable.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helenus_platform::disk::Disk;

use super::{Engine, EngineInner, JobStep, Table, TableView};
use crate::error::{Error, ErrorKind, Result};
use crate::index::{
    DIRECTORY_NAME, IndexBuilder, IndexFile, IndexId, IndexOptions, ReadAccess, SPILL_SUFFIX,
    Suspend, TextStatistics, text_statistics,
};
use crate::model::{SsTableId, TableId};
use crate::read::{BlockList, Budget, SourceAccess};
use crate::sstable::{
    BlockAccess, BlockCache, BlockingAccess, CacheAccess, SsTable, parse_file_name,
};
use crate::worklist::Worklists;

/// Delay before a table's failed build is retried.
const RETRY_AFTER: Duration = Duration::from_secs(30);

/// The state of one index on this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IndexStatus {
    /// The number of SSTables in the table.
    pub sstables: usize,
    /// The number of SSTables that have the index. Queries scan the others.
    pub sstables_indexed: usize,
    /// The size of all SSTables.
    pub data_bytes: u64,
    /// The size of the indexed SSTables, plus the estimated progress of a running build.
    pub data_bytes_indexed: u64,
    /// The size of the index files, which all indexes of the table share.
    pub file_bytes: u64,
    /// The memory that the index files hold outside the block cache.
    pub heap_bytes: u64,
}

impl IndexStatus {
    /// Returns whether every SSTable has the index.
    pub fn is_built(&self) -> bool {
        self.sstables_indexed == self.sstables
    }
}

/// The background builds of one table.
#[derive(Default)]
pub(crate) struct IndexBuildState {
    /// The SSTables that jobs have claimed, and the bytes of each that are indexed.
    running: BTreeMap<SsTableId, u64>,
    /// Monotonic time before which no build starts.
    retry_at: Option<Duration>,
}

/// Attaches the index files of a table that is being opened, and deletes all other files in its
/// index directory. A file that cannot be opened is deleted too, and rebuilt. Returns the reasons.
pub(super) fn open_index_files(
    disk: &dyn Disk,
    table_dir: &std::path::Path,
    view: &TableView,
    cache: &BlockCache,
    worklists: &Arc<Worklists>,
) -> Result<Vec<Error>> {
    let dir = table_dir.join(DIRECTORY_NAME);
    let mut discarded = Vec::new();
    let io_error = |error| Error::io("opening the index directory", &dir, error);
    if !disk.exists(&dir).map_err(io_error)? {
        return Ok(discarded);
    }
    let bases: BTreeMap<_, _> = view.sstables().iter().map(|base| (base.id(), base)).collect();
    for entry in disk.list(&dir).map_err(io_error)? {
        let path = dir.join(&entry.name);
        let base = parse_file_name(&entry.name).and_then(|id| bases.get(&id).copied());
        let attach = |base: &Arc<SsTable>| {
            let file = SsTable::open(disk, &path, cache)?;
            if file.id() != base.id() {
                return Err(Error::corrupt("index file of another SSTable").at_file(&path, None));
            }
            let file = IndexFile::open(file, &view.indexes, worklists.clone())?;
            base.replace_index_file(Some(file));
            Ok(())
        };
        match base.map(attach) {
            Some(Ok(())) => continue,
            // The file is outdated, which is not a fault.
            Some(Err(error)) if error.kind() == ErrorKind::Invalid => {}
            Some(Err(error)) if error.kind() == ErrorKind::TooManyOpenFiles => return Err(error),
            Some(Err(error)) => discarded.push(error),
            None => {}
        }
        if !entry.is_dir {
            disk.remove(&path).map_err(io_error)?;
        } else if entry.name.ends_with(SPILL_SUFFIX) {
            disk.remove_dir_all(&path).map_err(io_error)?;
        }
    }
    Ok(discarded)
}

impl EngineInner {
    /// Deletes the index file of an SSTable. Running searches keep reading it.
    pub(crate) fn remove_index_file(&self, base: &SsTable) {
        if let Some(file) = base.index_file() {
            self.cache.evict_table(&file.sstable);
            // A leftover file is removed when the engine is next opened.
            let _ = file.sstable.file().remove();
        }
    }

    fn start_index_build(&self, table: &Table, base: Arc<SsTable>) -> Result<IndexBuilder> {
        let disk = &self.manifest.directory().disk;
        let indexes = table.view.load().indexes.clone();
        IndexBuilder::new(disk, base, indexes, self.options.index_segment_bytes)
    }

    /// Advances a build, and attaches its file once it is complete.
    fn step_index_build(&self, builder: &mut IndexBuilder, budget: &mut Budget) -> Result<bool> {
        let Some(file) = builder.step(&self.cache, &self.worklists, budget)? else {
            return Ok(false);
        };
        self.metrics.index_files_built.add(1);
        if let Some(replaced) = builder.base().replace_index_file(Some(file)) {
            self.cache.evict_table(&replaced.sstable);
        }
        Ok(true)
    }
}

/// The finished SSTables of a flush or compaction, while they are being indexed. Dropping it
/// deletes them.
pub(crate) struct UnindexedOutput {
    inner: Arc<EngineInner>,
    files: Vec<Arc<SsTable>>,
    /// The number of files whose build has started.
    started: usize,
    builder: Option<IndexBuilder>,
}

impl UnindexedOutput {
    pub(crate) fn new(inner: &Arc<EngineInner>, files: Vec<Arc<SsTable>>) -> UnindexedOutput {
        UnindexedOutput { inner: inner.clone(), files, started: 0, builder: None }
    }

    /// Indexes until `budget` is spent, and returns whether all SSTables are done.
    ///
    /// A failed build must not hold up the data. The background job repeats and reports it.
    pub(crate) fn step(&mut self, table: &Table, budget: &mut Budget) -> bool {
        loop {
            if let Some(builder) = &mut self.builder
                && matches!(self.inner.step_index_build(builder, budget), Ok(false))
            {
                return false;
            }
            self.builder = None;
            let has_indexes = !table.view.load().indexes.is_empty();
            let Some(base) = self.files.get(self.started).filter(|_| has_indexes) else {
                return true;
            };
            self.started += 1;
            self.builder = self.inner.start_index_build(table, base.clone()).ok();
        }
    }

    /// Returns the SSTables, which the caller must then commit or delete.
    pub(crate) fn take_files(&mut self) -> Vec<Arc<SsTable>> {
        std::mem::take(&mut self.files)
    }
}

impl Drop for UnindexedOutput {
    fn drop(&mut self) {
        // Leftover files are orphans, which are removed when the engine is next opened.
        let _ = self.inner.remove_files(&self.files);
    }
}

/// Brings the index file of one live SSTable up to date.
pub(super) struct IndexBuildJob {
    table: Arc<Table>,
    base: Arc<SsTable>,
    builder: Option<IndexBuilder>,
}

pub(super) fn is_up_to_date(base: &SsTable, indexes: &[IndexOptions]) -> bool {
    let Some(file) = base.index_file() else { return indexes.is_empty() };
    file.failure().is_none() && file.ids.iter().eq(indexes.iter().map(|index| &index.id))
}

impl IndexBuildJob {
    /// Claims the smallest SSTable with an outdated index file that no other job is building, in the
    /// first table that has one.
    pub(super) fn claim_next(inner: &EngineInner) -> Option<IndexBuildJob> {
        for (table, entry) in inner.tables.listed(&inner.worklists.index_build) {
            let view = table.view.load();
            let is_due = |base: &&Arc<SsTable>| {
                !is_up_to_date(base, &view.indexes) && !table.corruption.contains(base.id())
            };
            let state = &mut table.compactions().index_build;
            if state.retry_at > Some(inner.clock.monotonic()) {
                continue;
            }
            let due = view.sstables().iter().filter(is_due);
            let unclaimed = due.filter(|base| !state.running.contains_key(&base.id()));
            let Some(base) = unclaimed.min_by_key(|base| base.file_bytes()) else {
                // A running build may fail, or be outdated when it ends.
                if state.running.is_empty() {
                    entry.remove();
                }
                continue;
            };
            state.running.insert(base.id(), 0);
            return Some(IndexBuildJob { table: table.clone(), base: base.clone(), builder: None });
        }
        None
    }

    pub(super) fn step(&mut self, inner: &EngineInner, budget: &mut Budget) -> Result<JobStep> {
        if let Some(file) = self.base.index_file()
            && let Some(cause) = file.failure()
        {
            inner.remove_index_file(&self.base);
            self.base.replace_index_file(None);
            inner.metrics.index_files_corrupt.add(1);
            let path = file.sstable.path().display();
            let error = Error::corrupt(format!("rebuilding the corrupt index file {path}"));
            let error = error.caused_by(cause.to_string());
            return Err(error.in_table(self.table.name()));
        }
        let result = self.advance(inner, budget);
        if result.is_err() {
            inner.metrics.index_build_failures.add(1);
            self.table.compactions().index_build.retry_at =
                Some(inner.clock.monotonic() + RETRY_AFTER);
        }
        self.table.finish_step(result)
    }

    fn advance(&mut self, inner: &EngineInner, budget: &mut Budget) -> Result<JobStep> {
        let is_live = || self.table.view.load().contains(self.base.id());
        if !is_live() || self.table.view.load().indexes.is_empty() {
            inner.remove_index_file(&self.base);
            if is_live() {
                self.base.replace_index_file(None);
            }
            return Ok(JobStep::Done);
        }
        // The new file will take the name of the outdated one, which searches may still read.
        if self.builder.is_none()
            && let Some(outdated) = self.base.index_file()
        {
            match outdated.sstable.file().keep_open() {
                Ok(()) => {}
                Err(error) if error.kind().is_shortage() => return Err(error),
                Err(error) => {
                    outdated.fail(error);
                    return Ok(JobStep::Again);
                }
            }
        }
        let builder = match &mut self.builder {
            Some(builder) => builder,
            slot => slot.insert(inner.start_index_build(&self.table, self.base.clone())?),
        };
        if !inner.step_index_build(builder, budget)? {
            let bytes_done = builder.bytes_done();
            self.table.compactions().index_build.running.insert(self.base.id(), bytes_done);
            return Ok(JobStep::Again);
        }
        // The SSTable leaves the view before its files are removed. If it is still there, the
        // removal will see the new file.
        if !is_live() {
            inner.remove_index_file(&self.base);
        }
        Ok(JobStep::Done)
    }
}

impl Drop for IndexBuildJob {
    fn drop(&mut self) {
        self.builder = None;
        self.table.compactions().index_build.running.remove(&self.base.id());
    }
}

impl Engine {
    /// Returns the state of an index.
    ///
    /// # Errors
    ///
    /// Fails if the table does not exist.
    pub fn index_status(&self, table: TableId, index: IndexId) -> Result<IndexStatus> {
        let table = self.inner.tables.get(table)?;
        let view = table.view.load();
        let running = table.compactions().index_build.running.clone();
        let mut status = IndexStatus::default();
        for base in view.sstables() {
            status.sstables += 1;
            status.data_bytes += base.file_bytes();
            if let Some(file) = base.index_file().filter(|file| file.ordinal(index).is_some()) {
                status.sstables_indexed += 1;
                status.data_bytes_indexed += base.file_bytes();
                status.file_bytes += file.sstable.file_bytes();
                status.heap_bytes += file.heap_bytes() as u64;
            } else if let Some(bytes) = running.get(&base.id()) {
                status.data_bytes_indexed += bytes;
            }
        }
        Ok(status)
    }

    /// Returns the statistics of a text index for `terms`, or `None` if that takes more than `budget`
    /// or, unless `may_block`, needs the disk. Repeated calls that may block succeed in the end.
    ///
    /// # Errors
    ///
    /// Fails if the table or the index does not exist.
    pub fn text_statistics(
        &self,
        table: TableId,
        index: IndexId,
        terms: &[Vec<u8>],
        may_block: bool,
        budget: &mut Budget,
    ) -> Result<Option<TextStatistics>> {
        let view = self.inner.tables.get(table)?.view.load_full();
        let index =
            view.index(index).ok_or_else(|| Error::invalid("the index has been dropped"))?;
        let cached = CacheAccess::new(&self.inner.cache);
        let blocking = BlockingAccess::new(Some(&self.inner.cache));
        let blocks: &dyn BlockAccess = if may_block { &blocking } else { &cached };
        let sources = SourceAccess { blocks, missing: &mut BlockList::default() };
        let access = &mut ReadAccess { view: &view, sources, budget, has_advanced: false };
        match text_statistics(index, terms, !may_block, access) {
            Ok(statistics) => Ok(Some(statistics)),
            Err(Suspend::NeedsBlocks | Suspend::Yield) => Ok(None),
            Err(Suspend::Failed(error)) => Err(error),
        }
    }

    /// Discards the index files of a table, so that background jobs build them again. Blocks on
    /// disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if the table does not exist or the engine is closed.
    pub fn rebuild_indexes(&self, table: TableId) -> Result<()> {
        let _close_guard = self.inner.lifecycle.keep_open()?;
        let table = self.inner.tables.get(table)?;
        for base in table.view.load().sstables() {
            self.inner.remove_index_file(base);
            base.replace_index_file(None);
        }
        table.compactions().index_build.retry_at = None;
        self.inner.worklists.request_index_build(table.id);
        Ok(())
    }
}
