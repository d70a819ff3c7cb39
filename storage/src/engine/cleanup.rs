//! Cleanup of token ranges that this node no longer replicates.
//!
//! If the node regains a range, its stale data must be gone, because other replicas may have
//! deleted it and purged the tombstones in the meantime.
//!
//! The manifest records each cleanup with its log position and the affected SSTables. Replay,
//! flushes and compactions omit the data, and those in progress are restarted. An SSTable that lies
//! inside a range is unlinked, and any other affected one is rewritten.
//!
//! Reads do not filter, so the caller must not read the ranges until
//! [`Engine::has_pending_cleanup`] returns `false`.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::MutexGuard;

use super::memory::MemtableHandle;
use super::{Engine, EngineInner, Table, TableView};
use crate::error::{Error, ErrorKind, Result};
use crate::manifest::{Edit, PendingCleanup, TableEdit};
use crate::model::{LogPosition, PartitionBound, SsTableId, TableId, Token};
use crate::read::{BlockList, MergeSource, SourceAccess};
use crate::sstable::{BlockingAccess, SsTable};

impl Engine {
    /// Removes the table's current data in the given inclusive token ranges. Later writes are kept.
    ///
    /// Reads may return the removed data until [`Engine::has_pending_cleanup`] returns `false`.
    /// Blocks on disk I/O.
    pub fn cleanup(&self, id: TableId, tokens: &[(Token, Token)]) -> Result<()> {
        let inner = &self.inner;
        let _close_guard = inner.lifecycle.block_close();
        inner.lifecycle.check_open()?;
        let table = inner.tables.get(id)?;
        let change_guard = table.lock_view();
        if table.view.load().is_withheld {
            // Its snapshot claims the ranges that this node had then, and all data goes afterwards.
            return Ok(());
        }
        table.ingests.record_cleanup(tokens);
        table.recent_inputs.clear();
        let view = table.view.load_full();
        let sstables = inner.sstables_overlapping(&table, &view, tokens);
        let is_in_memory = view.handles().any(|handle| may_overlap(handle, tokens));
        if !is_in_memory && sstables.is_empty() {
            return Ok(());
        }
        let position = inner.separate_later_writes(&table, &change_guard);
        debug_assert!(
            inner
                .manifest
                .state()
                .tables
                .get(&id)
                .is_none_or(|state| state.last_cleanup_position() <= position),
            "cleanups are recorded in log order"
        );
        let cleanup = PendingCleanup { position, tokens: tokens.to_vec(), sstables };
        inner.commit(vec![Edit::Table(id, TableEdit::Cleanup(cleanup))])?;
        table.cleanup_count.fetch_add(1, Ordering::SeqCst);
        drop(change_guard);
        inner.flushes.signal.notify_all();
        inner.compactions.schedule(&table);
        Ok(())
    }

    /// Returns whether data removed by [`Engine::cleanup`] still awaits a flush or compaction.
    pub fn has_pending_cleanup(&self, id: TableId) -> Result<bool> {
        let inner = &self.inner;
        let _close_guard = inner.lifecycle.keep_open()?;
        let table = inner.tables.get(id)?;
        let _change_guard = table.lock_view();
        let state = inner.manifest.state();
        let table_state =
            state.tables.get(&id).filter(|table_state| !table_state.cleanups.is_empty());
        let Some(table_state) = table_state else { return Ok(false) };
        let view = table.view.load();
        let position = table_state.last_cleanup_position();
        if let Some(file) = view.sstables().iter().find(|file| table_state.needs_cleanup(file.id()))
        {
            if let Some(cause) = table.corruption.cause(file.id()) {
                let message = "cannot clean up a corrupt SSTable; quarantine it first";
                let error = Error::new(ErrorKind::Corrupt, format!("{message}: {cause}"));
                return Err(error.at_file(file.path(), None).in_table(table.name()));
            }
            return Ok(true);
        }
        // After a restart, replay has put the data into the active memtable.
        if view.active.may_contain_up_to(position) {
            inner.flushes.request([&table]);
            return Ok(true);
        }
        if view.flushing.iter().any(|handle| handle.start < position) {
            return Ok(true);
        }
        if view.unreadable.iter().any(|file| table_state.needs_cleanup(file.id)) {
            // Keep the cleanup record, since the file may be restored with the stale partitions.
            return Ok(false);
        }
        // Everything up to `position` is flushed. Mark it covered, so that replay does not restore
        // the partitions.
        let covered_edit =
            Edit::Table(id, TableEdit::FlushedInterval(LogPosition::START, position));
        inner.commit(vec![covered_edit, Edit::Table(id, TableEdit::CleanupComplete(position))])?;
        Ok(false)
    }
}

impl EngineInner {
    /// Switches memtables, so that existing data is flushed separately from later writes. Returns
    /// the log position between the two.
    pub(super) fn separate_later_writes(
        &self,
        table: &Table,
        change_guard: &MutexGuard<'_, ()>,
    ) -> LogPosition {
        self.log.with_lock(|tail| {
            if !table.view.load().active.is_idle() {
                table.switch_memtable(change_guard, self.memory.new_memtable(table.id, tail));
            }
            tail
        })
    }

    /// Returns the SSTables with partitions in these token ranges. A corrupt file is included if it
    /// may contain such partitions.
    pub(super) fn sstables_overlapping(
        &self,
        table: &Table,
        view: &TableView,
        tokens: &[(Token, Token)],
    ) -> Vec<SsTableId> {
        let contains_tokens = |file: &&Arc<SsTable>| {
            let Some((lowest, highest)) = &file.stats().keys else { return false };
            let overlaps =
                |(start, end): &&(Token, Token)| *start <= highest.token && lowest.token <= *end;
            tokens.iter().filter(overlaps).any(|(start, end)| {
                self.next_token(file, *start)
                    .inspect_err(|error| table.record_corruption(error, view.sstables()))
                    .map_or(true, |next| next.is_some_and(|next| next <= *end))
            })
        };
        let readable_ids = view.sstables().iter().filter(contains_tokens).map(|file| file.id());
        let overlaps = |(lowest, highest): (Token, Token)| {
            tokens.iter().any(|(start, end)| *start <= highest && lowest <= *end)
        };
        let unreadable = view.unreadable.iter().filter(|file| overlaps(file.tokens));
        readable_ids.chain(unreadable.map(|file| file.id)).collect()
    }

    /// Returns the token of the first partition at or after `start`. Blocks on disk I/O.
    pub(crate) fn next_token(&self, file: &Arc<SsTable>, start: Token) -> Result<Option<Token>> {
        let mut source = MergeSource::from_sstable(file);
        let blocks = BlockingAccess::new(Some(&self.cache));
        let mut access = SourceAccess { blocks: &blocks, missing: &mut BlockList::default() };
        source.seek_next(&PartitionBound::Before(start), &mut access)?;
        Ok(source.key().map(|key| key.token))
    }
}

/// Returns whether the memtable has a partition in these ranges, or a writer that may add one.
pub(super) fn may_overlap(handle: &MemtableHandle, tokens: &[(Token, Token)]) -> bool {
    let overlaps = |(start, end): &(Token, Token)| {
        let next = handle.memtable.next_partition(&PartitionBound::Before(*start));
        next.is_some_and(|(key, _)| key.token <= *end)
    };
    !handle.is_quiescent() || tokens.iter().any(overlaps)
}
