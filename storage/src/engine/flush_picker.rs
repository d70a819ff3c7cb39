//! Selection of the next table to flush.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::flush::FlushJob;
use super::{EngineInner, FlushClaim, Table};
use crate::error::Result;
use crate::model::{LogPosition, TableId};

/// Fraction of memtable space that active memtables may use before the largest is flushed. The rest
/// is reserved for memtables being flushed.
const ACTIVE_RATIO_MAX: f64 = 0.4;

impl EngineInner {
    /// Claims the most urgent flush that is not already running.
    pub(super) fn next_flush(self: &Arc<EngineInner>) -> Option<FlushJob> {
        self.claims.flush_wakeup_pending.store(false, Ordering::Release);
        let tables = self.tables.load_full();
        let (claimed, not_before) = {
            let claims = self.claims.lock();
            (claims.flushing.clone(), claims.flush_not_before.clone())
        };
        let unclaimed = tables.values().filter(|table| !claimed.contains(&table.id));
        // A table backing off after a failed flush must not delay the others.
        let now = self.clock.monotonic();
        let is_backing_off =
            |table: &&Arc<Table>| not_before.get(&table.id).is_some_and(|until| now < *until);
        let (waiting, ready): (Vec<&Arc<Table>>, Vec<&Arc<Table>>) =
            unclaimed.partition(is_backing_off);
        let table = self.table_to_flush(&ready).or_else(|| self.table_to_flush(&waiting))?;
        let claim = FlushClaim::flush(self, table.id)?;
        let not_before = not_before.get(&table.id).copied();
        Some(FlushJob::new(table.clone(), claim, not_before))
    }

    fn table_to_flush<'a>(&self, unclaimed: &[&'a Arc<Table>]) -> Option<&'a Arc<Table>> {
        let has_work = |table: &&&Arc<Table>| {
            // Clear the flag before inspecting the memtable, so that a concurrent request for a
            // newer write is not lost.
            let is_requested = table.needs_flush.swap(false, Ordering::AcqRel);
            let view = table.view.load();
            if view.active.is_idle() && view.flushing.is_empty() {
                return false;
            }
            if is_requested {
                table.needs_flush.store(true, Ordering::Release);
            }
            !view.flushing.is_empty() || is_requested
        };
        unclaimed
            .iter()
            .find(has_work)
            .or_else(|| self.pick_for_memory_pressure(unclaimed))
            .or_else(|| self.pick_for_log_pressure(unclaimed))
            .copied()
    }

    /// Picks the table with the largest active memtable if their total size exceeds the limit.
    fn pick_for_memory_pressure<'b, 'a>(
        &self,
        unclaimed: &'b [&'a Arc<Table>],
    ) -> Option<&'b &'a Arc<Table>> {
        let bytes = |table: &Arc<Table>| table.view.load().active.update_accounting();
        let total: usize = self.tables.load().values().map(bytes).sum();
        let max = self.options.memtable_total_bytes_max as f64 * ACTIVE_RATIO_MAX;
        if (total as f64) < max {
            return None;
        }
        let largest = unclaimed.iter().max_by_key(|table| bytes(table))?;
        (!largest.view.load().active.memtable.is_empty()).then_some(largest)
    }

    /// Picks a table that pins the oldest segment if the log exceeds its size limit.
    fn pick_for_log_pressure<'b, 'a>(
        &self,
        unclaimed: &'b [&'a Arc<Table>],
    ) -> Option<&'b &'a Arc<Table>> {
        if !self.log_exceeds_limit(self.log.written()) {
            return None;
        }
        let (_, pinning) = self.log.oldest_dirty()?;
        unclaimed.iter().find(|table| {
            pinning.contains(&table.id) && table.view.load().oldest_unflushed().is_some()
        })
    }

    pub(super) fn request_flush(&self, table: Option<TableId>) -> Result<LogPosition> {
        self.check_not_closed()?;
        // Read the tail before setting the flag. Otherwise a concurrent memtable switch could clear
        // the request and leave later writes below the returned position unflushed.
        let tail = self.log.with_lock(|tail| tail);
        match table {
            Some(table) => self.table(table)?.needs_flush.store(true, Ordering::Release),
            None => {
                let tables = self.tables.load();
                tables.values().for_each(|table| table.needs_flush.store(true, Ordering::Release));
            }
        }
        self.flush_signal.notify_all();
        Ok(tail)
    }

    pub(super) fn is_flushed(&self, table: Option<TableId>, position: LogPosition) -> bool {
        let tables = self.tables.load();
        let mut selected = tables.values().filter(|t| table.is_none_or(|table| table == t.id));
        selected.all(|table| {
            let view = table.view.load();
            let mut generations = view.flushing.iter().chain(std::iter::once(&view.active));
            !generations.any(|generation| generation.may_contain_up_to(position))
        })
    }
}
