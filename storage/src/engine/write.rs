//! The write path: validate, check memory, append to the log, apply to memtables.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use smallvec::SmallVec;

use super::memory::{MemtableHandle, WriterGuard};
use super::registry::Tables;
use super::table::TableView;
use super::{EngineInner, RequestTime, Table};
use crate::error::{Error, ErrorKind, Result, table_not_found};
use crate::log::AppendOutcome;
use crate::memtable::UpdateSummary;
use crate::model::{LogPosition, MutationRef, PartitionKeyRef, TableId, TableUpdateRef};

/// The outcome of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum WriteOutcome {
    /// All mutations were applied.
    Done {
        /// The write may be acknowledged once `acknowledged_position` reaches this position.
        position: LogPosition,
    },
    /// Nothing was applied, because memtable space or the log buffer is temporarily exhausted.
    /// Retry when `Engine::progress_signal` or `LogHandle::watermark_signal` is notified.
    Full,
}

/// A list with one entry per table or update. A Paxos commit and a captured write have two.
type PerTable<T> = SmallVec<T, 2>;

/// One table's update from a mutation.
struct PreparedUpdate<'a> {
    key: PartitionKeyRef<'a>,
    update: TableUpdateRef<'a>,
    summary: UpdateSummary<'a>,
    /// Index into the write's table list.
    table_index: usize,
    /// Whether no earlier update of the write has the same table.
    is_first: bool,
}

/// Keeps the active memtable of a view without touching a reference count.
struct ActiveMemtable(arc_swap::Guard<Arc<TableView>>);

impl Deref for ActiveMemtable {
    type Target = MemtableHandle;

    #[inline]
    fn deref(&self) -> &MemtableHandle {
        &self.0.active
    }
}

impl Table {
    /// Counts what an update does beyond writing the first row of its write.
    #[inline]
    fn count_rows(&self, summary: &UpdateSummary<'_>, is_first: bool) {
        if !is_first || summary.rows > 1 {
            let extra_rows = summary.rows.max(1) - u64::from(is_first);
            self.operations.extra_rows_written.fetch_add(extra_rows, Ordering::Relaxed);
        }
        if summary.has_range_deletion() {
            self.operations.range_deletions.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl EngineInner {
    pub(super) fn write(
        &self,
        mutations: &[&[u8]],
        as_of: u64,
        requested_at: RequestTime,
        deferred: bool,
    ) -> Result<WriteOutcome> {
        self.lifecycle.check_open()?;
        if self.memory.is_full() {
            self.metrics.write_stalls.add(1);
            self.flushes.signal_pressure();
            // Fail instead of waiting if a shortage prevents flushing.
            let disk_full = self.shortage(ErrorKind::DiskFull);
            return match disk_full.or_else(|| self.shortage(ErrorKind::TooManyOpenFiles)) {
                Some(cause) => Err(memtables_full_error(&cause)),
                None => Ok(WriteOutcome::Full),
            };
        }
        let registry = self.tables.load();
        let mut tables = PerTable::new();
        let mut updates = PerTable::new();
        Self::prepare_updates(&registry, mutations, &mut tables, &mut updates)?;
        let ids: PerTable<TableId> = tables.iter().map(|table| table.id).collect();
        let sample =
            tables.first().and_then(|table| table.operations.writes.start_sample(&*self.clock));
        let mut guards = PerTable::new();
        // Lock order: only atomics are touched under the log's append lock.
        let register_writers = |end| {
            for table in &tables {
                let active = ActiveMemtable(table.view.load());
                guards.push(MemtableHandle::register_writer(active, end));
            }
        };
        let is_not_truncated = |table: &&Table| table.truncated_at.load(Ordering::SeqCst) <= as_of;
        let is_rejected = |update: &PreparedUpdate<'_>| {
            let timestamp = update.summary.timestamps.min;
            let table = tables[update.table_index];
            table.view.load().is_withheld || table.may_lack_tombstone(update.key.token, timestamp)
        };
        let has_rejected =
            || self.has_had_incomplete.load(Ordering::Acquire) && updates.iter().any(is_rejected);
        let mut delayed_table = None;
        let precondition = || {
            delayed_table = tables.iter().find(|table| self.is_delayed(table, requested_at));
            delayed_table.is_none() && tables.iter().all(is_not_truncated) && !has_rejected()
        };
        let outcome =
            self.log.append_if(mutations, &ids, precondition, register_writers, !deferred)?;
        let appended = match outcome {
            AppendOutcome::Done(appended) => appended,
            AppendOutcome::Full => {
                self.metrics.write_stalls.add(1);
                return Ok(WriteOutcome::Full);
            }
            AppendOutcome::PreconditionFailed if tables.iter().all(is_not_truncated) => {
                return Err(match delayed_table {
                    Some(table) => self.reject_delayed_write(table, requested_at),
                    None => rejected_write_error(&tables),
                });
            }
            AppendOutcome::PreconditionFailed => {
                // The recursion terminates because each retry has fewer tables.
                let remaining = without_truncated(mutations, &tables, as_of)?;
                if remaining.is_empty() {
                    return Ok(WriteOutcome::Done { position: LogPosition::START });
                }
                let remaining: Vec<&[u8]> = remaining.iter().map(Vec::as_slice).collect();
                return self.write(&remaining, as_of, requested_at, deferred);
            }
        };
        debug_assert_eq!(
            guards.len(),
            tables.len(),
            "a logged update reaches the memtable of every table"
        );
        for PreparedUpdate { key, update, summary, table_index: table, is_first } in &updates {
            if let Some(guard) = guards.get(*table) {
                let memtable = &guard.handle().memtable;
                debug_assert!(
                    guard.handle().start <= appended.start,
                    "the flush of a memtable covers the records that it holds"
                );
                memtable.apply_validated(*key, update, summary, appended.end)?;
                tables[*table].record_write(key.token, summary);
                tables[*table].count_rows(summary, *is_first);
            }
        }
        for (table, guard) in tables.iter().zip(guards) {
            self.finish_write(table, guard);
        }
        if let Some(sample) = sample {
            let now = self.clock.monotonic();
            for table in tables.iter() {
                table.operations.writes.finish_sample(sample, now);
            }
        }
        self.metrics.writes.add(1);
        self.metrics.write_bytes.add(mutations.iter().map(|bytes| bytes.len() as u64).sum());
        if self.memory.is_half_full() || self.flushes.log_exceeds_limit(appended.end) {
            self.flushes.signal_pressure();
        }
        Ok(WriteOutcome::Done { position: appended.end })
    }

    /// Parses and fully validates the mutations, since applying a record must not fail once it is
    /// in the log.
    fn prepare_updates<'a>(
        registry: &'a Tables,
        mutations: &[&'a [u8]],
        tables: &mut PerTable<&'a Table>,
        updates: &mut PerTable<PreparedUpdate<'a>>,
    ) -> Result<()> {
        if mutations.is_empty() {
            return Err(Error::invalid("write contains no mutations"));
        }
        for bytes in mutations {
            let mutation = MutationRef::parse(bytes)?;
            let key = mutation.key();
            let previous_len = updates.len();
            for update in mutation.tables() {
                let update = update?;
                let summary = UpdateSummary::new_strict(&update)?;
                let existing_index = tables.iter().position(|table| table.id == update.table());
                let table_index = match existing_index {
                    Some(index) => index,
                    None => {
                        let id = update.table();
                        let table = registry.get(&id).ok_or_else(|| table_not_found(id))?;
                        if table.keyspace != mutation.keyspace() {
                            let message = "mutation updates a table in another keyspace";
                            return Err(Error::invalid(message));
                        }
                        tables.push(table);
                        tables.len() - 1
                    }
                };
                let is_first = existing_index.is_none();
                updates.push(PreparedUpdate { key, update, summary, table_index, is_first });
            }
            if updates.len() == previous_len {
                return Err(Error::invalid("mutation contains no table updates"));
            }
        }
        Ok(())
    }

    /// Updates memory accounting after a write, and wakes the flush worker if needed.
    fn finish_write(&self, table: &Table, guard: WriterGuard<ActiveMemtable>) {
        table.operations.writes.count.increment();
        let bytes = guard.handle().estimate_accounting();
        let is_blocking_flush = guard.is_blocking_flush();
        drop(guard);
        let exceeds_limit = bytes >= self.options.memtable_bytes_max && !is_blocking_flush;
        if exceeds_limit && !table.needs_flush.swap(true, Ordering::AcqRel) || is_blocking_flush {
            self.worklists.flush.insert(table.id);
            self.flushes.signal.notify_all();
        }
    }
}

/// Returns the mutations without their updates to tables truncated after `as_of`.
#[cold]
fn without_truncated(mutations: &[&[u8]], tables: &[&Table], as_of: u64) -> Result<Vec<Vec<u8>>> {
    let is_outdated = |id| {
        let table = tables.iter().find(|table| table.id == id);
        table.is_some_and(|table| table.truncated_at.load(Ordering::SeqCst) > as_of)
    };
    let mut remaining = Vec::with_capacity(mutations.len());
    for bytes in mutations {
        remaining.extend(MutationRef::parse(bytes)?.without_tables(is_outdated)?);
    }
    Ok(remaining)
}

#[cold]
fn rejected_write_error(tables: &[&Table]) -> Error {
    if let Some(error) = tables.iter().find_map(|table| table.check_not_withheld().err()) {
        return error;
    }
    let message = "the write is older than the last repair, and this replica has lost data that \
                   may have deleted it: retry once `helenus tasks` shows no recovery";
    Error::new(ErrorKind::Incomplete, message)
}

fn memtables_full_error(cause: &Error) -> Error {
    let message = format!("memtables are full and cannot be flushed: {cause}");
    Error::new(cause.kind(), message)
}
