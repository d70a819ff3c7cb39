//! Quarantine of a corrupt SSTable, optionally after salvaging its readable blocks.
//!
//! The file is linked into `quarantine/`. One manifest commit then replaces it with the salvaged
//! copy and marks the lost token ranges that other replicas can supply as *incomplete*. Reads of
//! those ranges fail until [`Integrity::mark_complete`] is called.
//!
//! A lost block may have held a tombstone that the other replicas have already purged, while the
//! data that it shadowed is still in another local SSTable. Nothing could delete that data again,
//! so the same commit starts a cleanup of the lost ranges in every SSTable and memtable that may
//! hold some. Until the ranges are complete, they reject the writes that are old enough to be such
//! data, like a late hint.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::MutexGuard;

use super::integrity::Integrity;
use super::{EngineInner, Table, TableView, sstable_added_edits};
use crate::compaction::{DataBounds, ShardedWriter};
use crate::error::{Error, ErrorKind, Result};
use crate::manifest::{Edit, PendingCleanup, TableEdit};
use crate::model::{LogPosition, SsTableId, TableId, Token, TokenRanges};
use crate::read::Partitions;
use crate::sstable::{Descriptor, SalvageReader, Salvaged, SsTable, Verification, file_name};

const MICROS_PER_SECOND: i64 = 1_000_000;

/// The part of a corrupt SSTable that stays in its table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SalvageMode {
    /// Nothing.
    Discard,
    /// All blocks that pass their checksum. An I/O error, which may be transient, fails the step.
    SkipCorrupt,
    /// All blocks that can be read and pass their checksum.
    SkipUnreadable,
}

/// The result of [`Quarantine::commit`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuarantineReport {
    /// The path at which the original file is preserved.
    pub path: PathBuf,
    /// Rows in the salvaged copy.
    pub rows_salvaged: u64,
    /// Rows that were not salvaged, unless the file could not be opened.
    pub rows_lost: Option<u64>,
    /// The ranges in which data was lost.
    pub lost: TokenRanges,
    /// The part of `lost` that was marked incomplete.
    pub incomplete: TokenRanges,
}

/// A quarantine in progress. The table is unchanged until [`Quarantine::commit`]. All methods block
/// on disk I/O.
pub struct Quarantine {
    /// Declared first, so that partial output is deleted before the directory lock is released.
    stage: Stage,
    inner: Arc<EngineInner>,
    table: Arc<Table>,
    id: SsTableId,
    /// `None` if the file could not be opened.
    file: Option<Arc<SsTable>>,
    /// Keeps the file open, so that a shortage of descriptors cannot pass for a lost block.
    descriptor: Option<Arc<Descriptor>>,
    mode: SalvageMode,
}

enum Stage {
    Verify(Verification),
    Copy(Box<(SalvageReader, ShardedWriter)>),
    Copied(Box<(SalvageReader, ShardedWriter)>),
    Discarded,
    Intact,
}

impl Integrity<'_> {
    /// Starts the quarantine of the SSTable with this path or file name. Does not block.
    pub fn begin_quarantine(self, file: &str, mode: SalvageMode) -> Result<Quarantine> {
        let (table, id) = self.inner.tables.find_sstable(file)?;
        let file = table.view.load().sstables().iter().find(|file| file.id() == id).cloned();
        let stage =
            if file.is_some() { Stage::Verify(Verification::default()) } else { Stage::Discarded };
        let inner = self.inner.clone();
        Ok(Quarantine { stage, inner, table, id, file, descriptor: None, mode })
    }

    /// Removes a corrupt SSTable from a table that has no other replica, and returns the path where
    /// the file is preserved.
    ///
    /// Data stored only in that file is lost, and rows that it deleted may reappear. Blocks on disk
    /// I/O.
    ///
    /// # Errors
    ///
    /// Fails without changing the table if no table has this file, the file is intact, or an I/O
    /// error occurs.
    pub fn quarantine(self, file: &str) -> Result<PathBuf> {
        let mut quarantine = self.begin_quarantine(file, SalvageMode::Discard)?;
        while quarantine.step()? {}
        Ok(quarantine.commit(&[], i64::MIN)?.path)
    }

    /// Returns the token ranges of a table that lost data to corruption.
    pub fn incomplete_ranges(self, table: TableId) -> TokenRanges {
        let table = self.inner.tables.get(table);
        table.map(|table| table.view.load().incomplete.clone()).unwrap_or_default()
    }

    /// Returns whether a read of `partitions` would fail because they are incomplete.
    #[inline]
    pub fn is_incomplete(self, table: TableId, partitions: &Partitions) -> bool {
        let is_incomplete =
            |table: Arc<Table>| table.view.load().check_complete(partitions).is_err();
        self.may_be_incomplete() && self.inner.tables.get(table).is_ok_and(is_incomplete)
    }

    /// Returns `false` if no table has had an incomplete range since the engine was opened.
    #[inline]
    pub fn may_be_incomplete(self) -> bool {
        self.inner.has_had_incomplete.load(Ordering::Acquire)
    }

    /// Returns the number of SSTables that were ever quarantined from a table.
    pub fn quarantined_count(self, table: TableId) -> usize {
        self.inner.manifest.state().tables.get(&table).map_or(0, |table| table.quarantined.len())
    }

    /// Durably rejects all reads of a table until [`Integrity::mark_complete`] or a truncation.
    /// Blocks on disk I/O, unless the whole table is incomplete already.
    pub fn mark_incomplete(self, table: TableId) -> Result<()> {
        self.mark_ranges_incomplete(table, &[TokenRanges::WHOLE_RING])
    }

    /// Allows reads of the inclusive ranges `tokens` again. Blocks on disk I/O.
    ///
    /// `quarantined_count` is the value of [`Integrity::quarantined_count`] from before the ranges
    /// were repaired. If it is outdated, more data may have been lost, so this does nothing and
    /// returns `false`.
    pub fn mark_complete(
        self,
        table: TableId,
        tokens: &[(Token, Token)],
        quarantined_count: usize,
    ) -> Result<bool> {
        let inner = &self.inner;
        let _close_guard = inner.lifecycle.keep_open()?;
        let table = inner.tables.get(table)?;
        let change_guard = table.lock_view();
        if self.quarantined_count(table.id) != quarantined_count {
            return Ok(false);
        }
        let tokens = table.view.load().incomplete.difference(&TokenRanges::new(tokens));
        inner.commit(vec![Edit::Table(table.id, TableEdit::IncompleteRanges(tokens.to_vec()))])?;
        table.set_incomplete(&change_guard, tokens);
        Ok(true)
    }

    /// Durably rejects reads of the inclusive ranges `tokens` until [`Integrity::mark_complete`] or
    /// a truncation. Blocks on disk I/O, unless they are incomplete already.
    pub fn mark_ranges_incomplete(self, table: TableId, tokens: &[(Token, Token)]) -> Result<()> {
        let inner = &self.inner;
        let _close_guard = inner.lifecycle.keep_open()?;
        let table = inner.tables.get(table)?;
        let change_guard = table.lock_view();
        let current = table.view.load().incomplete.clone();
        let tokens = current.union(&TokenRanges::new(tokens));
        if current == tokens {
            return Ok(());
        }
        table.record_loss(&tokens);
        let mut edits = table.late_arrival_edits(&inner.manifest.state());
        edits.push(Edit::Table(table.id, TableEdit::IncompleteRanges(tokens.to_vec())));
        inner.commit(edits)?;
        inner.has_had_incomplete.store(true, Ordering::Release);
        table.set_incomplete(&change_guard, tokens);
        Ok(())
    }
}

impl Quarantine {
    /// Returns the table that the file belongs to.
    pub fn table(&self) -> TableId {
        self.table.id
    }

    /// Returns whether the file has passed verification, and so cannot be quarantined. It then no
    /// longer counts as corrupt.
    pub fn is_intact(&self) -> bool {
        matches!(self.stage, Stage::Intact)
    }

    /// Verifies or copies a small part of the file, and returns whether more work remains.
    pub fn step(&mut self) -> Result<bool> {
        let inner = self.inner.clone();
        let _close_guard = inner.lifecycle.keep_open()?;
        self.advance().map_err(|error| error.in_table(self.table.name()))
    }

    fn advance(&mut self) -> Result<bool> {
        let Some(file) = &self.file else { return Ok(false) };
        self.descriptor = match file.file().pin_for_salvage() {
            // An operator can still give up a file that cannot be opened.
            Err(error) if self.mode == SalvageMode::Discard && !error.kind().is_shortage() => None,
            result => result?,
        };
        let disk = self.inner.disk();
        match &mut self.stage {
            Stage::Verify(progress) => match file.verify_step_on(disk, progress) {
                Ok(true) => {}
                Ok(false) => {
                    self.table.corruption.remove_where(|id| *id == self.id);
                    self.inner.compactions.schedule(&self.table);
                    self.stage = Stage::Intact;
                }
                Err(error) if error.kind().is_shortage() => return Err(error),
                Err(_) if self.mode == SalvageMode::Discard => self.stage = Stage::Discarded,
                Err(_) => {
                    let inner = &self.inner;
                    let mut options = inner.writer_options(&self.table);
                    options.log_intervals.clone_from(&file.header().log_intervals);
                    let shards = file.header().shards;
                    let output = ShardedWriter::new(&inner.manifest, &inner.cache, options, shards);
                    self.stage = Stage::Copy(Box::new((SalvageReader::new(file.clone()), output)));
                }
            },
            Stage::Copy(copy) => {
                let (reader, output) = &mut **copy;
                let mut elements = Vec::new();
                let has_more = reader.read_block(&mut elements).or_else(|error| {
                    let is_lost = error.kind() == ErrorKind::Corrupt
                        || self.mode == SalvageMode::SkipUnreadable && !error.kind().is_shortage();
                    if is_lost { Ok(true) } else { Err(error) }
                })?;
                elements.iter().try_for_each(|element| match element {
                    Salvaged::PartitionStart(header) => output.start_partition(header),
                    Salvaged::Item(item) => output.push(item.as_ref()),
                    Salvaged::PartitionEnd => output.end_partition(),
                })?;
                if !has_more && let Stage::Copy(copy) = self.take_stage() {
                    self.stage = Stage::Copied(copy);
                }
            }
            Stage::Copied(_) | Stage::Discarded | Stage::Intact => return Ok(false),
        }
        Ok(true)
    }

    fn take_stage(&mut self) -> Stage {
        std::mem::replace(&mut self.stage, Stage::Discarded)
    }

    /// Replaces the file with its salvaged copy, after [`Quarantine::step`] has returned `false`.
    ///
    /// Lost data within the inclusive ranges `replicated` is marked incomplete, and other losses
    /// are accepted. Other replicas may purge tombstones with a deletion time below
    /// `purge_horizon`, and those that a repair has covered.
    ///
    /// # Errors
    ///
    /// Fails without changing the table if the file is intact or no longer live, or on an I/O
    /// error.
    pub fn commit(
        mut self,
        replicated: &[(Token, Token)],
        purge_horizon: i64,
    ) -> Result<QuarantineReport> {
        let inner = self.inner.clone();
        let table = self.table.clone();
        let _close_guard = inner.lifecycle.keep_open()?;
        let (files, lost) = self.finish_copy().map_err(|error| error.in_table(table.name()))?;
        let change_guard = table.lock_view();
        let view = table.view.load_full();
        let paths = if view.contains(self.id) {
            inner.link_into_quarantine(table.id, self.id)
        } else {
            let message = format!("SSTable {} is no longer live", file_name(self.id));
            Err(Error::new(ErrorKind::NotFound, message).in_table(table.name()))
        };
        let (old_path, path) = paths.inspect_err(|_| drop(inner.remove_files(&files)))?;
        let incomplete = lost.intersection(&TokenRanges::new(replicated));
        let all_incomplete = view.incomplete.union(&incomplete);
        let mut edits = vec![
            Edit::Table(table.id, TableEdit::Quarantine(self.id)),
            Edit::Table(table.id, TableEdit::IncompleteRanges(all_incomplete.to_vec())),
        ];
        edits.extend(files.iter().flat_map(|file| sstable_added_edits(table.id, file)));
        table.record_loss(&lost);
        edits.extend(table.late_arrival_edits(&inner.manifest.state()));
        // The copy inherits the unfinished cleanups of the original.
        let inherited = inner.manifest.state().cleanup_ranges_in_sstable(table.id, self.id);
        if !inherited.is_empty() && !files.is_empty() {
            let position = LogPosition::START;
            let sstables = files.iter().map(|file| file.id()).collect();
            let cleanup = PendingCleanup { position, tokens: inherited.to_vec(), sstables };
            edits.push(Edit::Table(table.id, TableEdit::Cleanup(cleanup)));
        }
        // The ranges may stay incomplete for longer than any grace period. No repair that starts in
        // that time covers them, so only the earlier ones let other replicas purge.
        let purge_horizon = purge_horizon.max(table.repairs.latest_start());
        // No reader may see the table without the file and without the mark, and no old write may
        // follow the cleanup.
        inner.has_had_incomplete.fetch_or(!incomplete.is_empty(), Ordering::AcqRel);
        table.set_incomplete(&change_guard, all_incomplete);
        edits.extend(self.shadowed_data_cleanup(&change_guard, &incomplete, purge_horizon));
        let has_cleanup =
            edits.iter().any(|edit| matches!(edit, Edit::Table(_, TableEdit::Cleanup(_))));
        if let Err(error) = inner.commit_files(edits, &files) {
            table.set_incomplete(&change_guard, view.incomplete.clone());
            return Err(error);
        }
        table.cleanup_count.fetch_add(u64::from(has_cleanup), Ordering::SeqCst);
        table.install_compaction(&change_guard, &[self.id], &files);
        drop(change_guard);
        inner.flushes.signal.notify_all();
        inner.compactions.schedule(&table);
        inner.metrics.sstables_quarantined.add(1);
        if let Some(file) = &self.file {
            inner.remove_files(std::slice::from_ref(file))?;
        }
        inner.manifest.directory().remove_if_exists(&old_path, "removing a quarantined SSTable")?;
        let rows_salvaged = files.iter().map(|file| file.stats().rows).sum();
        let rows_lost = self.file.map(|file| file.stats().rows.saturating_sub(rows_salvaged));
        Ok(QuarantineReport { path, rows_salvaged, rows_lost, lost, incomplete })
    }

    /// Returns the salvaged files and the lost ranges.
    fn finish_copy(&mut self) -> Result<(Vec<Arc<SsTable>>, TokenRanges)> {
        match self.take_stage() {
            Stage::Copied(copy) => {
                let (reader, mut output) = *copy;
                Ok((output.finish()?, TokenRanges::new(&reader.lost)))
            }
            Stage::Discarded => {
                let view = self.table.view.load();
                let unreadable = view.unreadable.iter().filter(|file| file.id == self.id);
                let tokens = self.file.iter().map(|file| DataBounds::from_sstable(file).tokens());
                Ok((Vec::new(), tokens.chain(unreadable.map(|file| file.tokens)).collect()))
            }
            Stage::Intact => Err(Error::invalid(format!(
                "cannot quarantine {}, an SSTable that passes verification",
                file_name(self.id)
            ))),
            Stage::Verify(_) | Stage::Copy(_) => Err(Error::invalid("the salvage is unfinished")),
        }
    }

    /// Returns the highest timestamp that a lost tombstone from before `purge_horizon` may have
    /// shadowed, or `None` if the file had no such tombstone.
    fn shadowed_timestamp_max(&self, purge_horizon: i64) -> Option<i64> {
        let Some(file) = &self.file else {
            // Without statistics, assume that a tombstone's timestamp matches its deletion time.
            return (purge_horizon > 0).then(|| purge_horizon.saturating_mul(MICROS_PER_SECOND));
        };
        let stats = file.stats();
        let mut deletion_time_min = stats.min_local_deletion_time;
        if stats.expiring > 0 || stats.cell_tombstones > 0 {
            // The statistics hold a cell's expiry, but it is purged by its write time.
            deletion_time_min = deletion_time_min.min(stats.min_timestamp / MICROS_PER_SECOND);
        }
        if deletion_time_min >= purge_horizon {
            return None;
        }
        Some(if stats.may_have_counter_tombstones() { i64::MAX } else { stats.max_timestamp })
    }

    /// Returns the cleanup of the memtables and other SSTables that may hold data in `tokens` which
    /// only a lost tombstone from before `purge_horizon` shadowed.
    fn shadowed_data_cleanup(
        &self,
        change_guard: &MutexGuard<'_, ()>,
        tokens: &[(Token, Token)],
        purge_horizon: i64,
    ) -> Option<Edit> {
        if tokens.is_empty() {
            return None;
        }
        let shadowed_max = self.shadowed_timestamp_max(purge_horizon)?;
        let tail = self.inner.separate_later_writes(&self.table, change_guard);
        let view = self.table.view.load_full();
        let mut position = LogPosition::START;
        for handle in &view.flushing {
            // The remaining writers only copy their rows, and wait for nothing.
            while !handle.is_quiescent() {
                std::thread::yield_now();
            }
            if handle.memtable.min_timestamp() <= shadowed_max {
                position = tail;
            }
        }
        let is_newer = |id: &SsTableId| {
            let file = view.sstables().iter().find(|file| file.id() == *id);
            file.is_some_and(|file| file.stats().min_timestamp > shadowed_max)
        };
        let mut sstables = self.inner.sstables_overlapping(&self.table, &view, tokens);
        sstables.retain(|id| *id != self.id && !is_newer(id));
        if sstables.is_empty() && position == LogPosition::START {
            return None;
        }
        let cleanup = PendingCleanup { position, tokens: tokens.to_vec(), sstables };
        Some(Edit::Table(self.table.id, TableEdit::Cleanup(cleanup)))
    }
}

impl Table {
    /// Returns whether a write with this timestamp may be shadowed by a tombstone that this replica
    /// has lost, and that the others are free to purge because a repair has covered it.
    #[cold]
    pub(super) fn may_lack_tombstone(&self, token: Token, timestamp: i64) -> bool {
        timestamp < self.repairs.latest_start().saturating_mul(MICROS_PER_SECOND)
            && self.view.load().incomplete.contains(token)
    }
}

impl TableView {
    /// Fails if one of `partitions` is in an incomplete range, or the table is withheld.
    #[inline]
    pub(crate) fn check_complete(&self, partitions: &Partitions) -> Result<()> {
        if self.incomplete.is_empty() && !self.is_withheld {
            return Ok(());
        }
        self.find_incomplete(partitions)
    }

    #[cold]
    fn find_incomplete(&self, partitions: &Partitions) -> Result<()> {
        if self.is_withheld {
            return Err(super::withhold::withheld_error());
        }
        let first_incomplete = |range| self.incomplete.overlapping(range).first();
        let range = match partitions {
            Partitions::Range { .. } => first_incomplete(partitions.token_bounds()),
            _ => partitions.keys().iter().find_map(|key| first_incomplete((key.token, key.token))),
        };
        let Some((first, last)) = range else { return Ok(()) };
        let message = format!(
            "tokens {} to {} lost data to a corrupt SSTable, a disk rollback or a forced topology \
             operation and cannot be read until they are repaired from other replicas; if there \
             is no other replica, accept the loss with `helenus scrub`",
            first.0, last.0
        );
        Err(Error::new(ErrorKind::Incomplete, message))
    }
}

impl EngineInner {
    /// Durably links an SSTable into the quarantine directory and returns its old and new paths. A
    /// missing file is not an error.
    fn link_into_quarantine(&self, table: TableId, id: SsTableId) -> Result<(PathBuf, PathBuf)> {
        let directory = self.manifest.directory();
        let disk = &directory.disk;
        let from = directory.table_dir(table).join(file_name(id));
        let dir = directory.quarantine_dir(table);
        let to = dir.join(file_name(id));
        let io_error = |error| Error::io("quarantining a corrupt SSTable", &to, error);
        disk.create_dir_all(&dir).map_err(io_error)?;
        // An interrupted attempt may have linked it already.
        if directory.exists(&from)? && !directory.exists(&to)? {
            // Fall back to a rename if hard links are unsupported. At worst, a crash turns a
            // corrupt file into a missing one.
            disk.hard_link(&from, &to).or_else(|_| disk.rename(&from, &to)).map_err(io_error)?;
        }
        for dir in dir.ancestors().take(3) {
            disk.sync_dir(dir).map_err(io_error)?;
        }
        Ok((from, to))
    }
}
