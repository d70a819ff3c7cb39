//! The tables that background work must look at, so that its cost does not grow with idle tables.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;

use helenus_platform::signal::Signal;
use parking_lot::Mutex;

use crate::model::TableId;

/// The outcome of one step of background work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobStep {
    /// Call again.
    Again,
    /// Call again at this monotonic time, or when `work_signal` is notified.
    WaitUntil(Duration),
    /// The job has finished.
    Done,
}

/// An engine's worklists. Each holds at least the tables that its field describes.
#[derive(Default)]
pub(crate) struct Worklists {
    /// Tables with a requested flush or a switched memtable.
    pub(crate) flush: Worklist,
    /// Tables whose SSTables or options have changed since their strategy last found no work.
    pub(crate) compaction: Worklist,
    /// Tables whose compaction is behind.
    pub(crate) backlog: Worklist,
    /// Tables with an outdated index file.
    pub(crate) index_build: Worklist,
    /// Tables with a requested verification.
    pub(crate) verification: Worklist,
    /// Tables with a corrupt SSTable or an incomplete range.
    pub(crate) corrupt: Worklist,
    /// Notified when a compaction or an index build may be available.
    pub(crate) compaction_signal: Signal,
}

impl Worklists {
    /// Adds a table to the lists that depend on its SSTables and options.
    pub(crate) fn reevaluate(&self, table: TableId) {
        self.compaction.insert(table);
        self.backlog.insert(table);
        self.index_build.insert(table);
    }

    pub(crate) fn request_index_build(&self, table: TableId) {
        self.index_build.insert(table);
        self.compaction_signal.notify_all();
    }
}

/// A set of tables. A producer changes a table and *then* inserts it. A consumer takes an entry,
/// *then* inspects the table, and removes the entry if there is nothing to do.
#[derive(Default)]
pub(crate) struct Worklist {
    /// No other lock is acquired while this one is held.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The sequence number of each table's last insertion.
    tables: BTreeMap<TableId, u64>,
    last_sequence: u64,
}

pub(crate) struct WorklistEntry<'a> {
    list: &'a Worklist,
    pub(crate) table: TableId,
    sequence: u64,
}

impl Worklist {
    pub(crate) fn insert(&self, table: TableId) {
        let state = &mut *self.state.lock();
        state.last_sequence += 1;
        state.tables.insert(table, state.last_sequence);
    }

    /// Iterates in ascending order, without holding the lock between entries.
    pub(crate) fn entries(&self) -> impl Iterator<Item = WorklistEntry<'_>> {
        let mut start = Bound::Unbounded;
        std::iter::from_fn(move || {
            let state = self.state.lock();
            let (&table, &sequence) = state.tables.range((start, Bound::Unbounded)).next()?;
            start = Bound::Excluded(table);
            Some(WorklistEntry { list: self, table, sequence })
        })
    }
}

impl WorklistEntry<'_> {
    /// Removes the table, unless it was inserted again after this entry was taken.
    pub(crate) fn remove(self) {
        let mut state = self.list.state.lock();
        if state.tables.get(&self.table) == Some(&self.sequence) {
            state.tables.remove(&self.table);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn insertion_during_inspection_is_kept() {
        let list = Worklist::default();
        list.insert(TableId(1));
        list.insert(TableId(2));
        for entry in list.entries() {
            if entry.table == TableId(1) {
                list.insert(TableId(1));
            }
            entry.remove();
        }
        let remaining: Vec<_> = list.entries().map(|entry| entry.table).collect();
        assert_eq!(remaining, [TableId(1)]);
    }
}
