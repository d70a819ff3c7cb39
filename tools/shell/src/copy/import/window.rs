//! A stretch of the input, whose rows are grouped by partition before they are sent.
//!
//! The writes of a batch share a write time, and concurrent requests have no order. So a line that
//! writes what an earlier line has written belongs to a later *round*, which must win against the
//! earlier one. For the same reason, a window starts when the previous one is complete.

use std::collections::HashMap;
use std::num::NonZeroU64;
use std::ops::Range;
use std::sync::Arc;

use foldhash::fast::FixedState;
use prefetch_index::prefetch_index;

use crate::copy::row_error::RowError;
use crate::copy::source::Origin;

/// The memory at which a window is full. Two exist at a time.
const WINDOW_BYTES: usize = 40 << 20;

/// How a later line wins against an earlier one with its key.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Order {
    /// Its round starts when the previous one is acknowledged.
    #[default]
    Serial,
    /// Likewise, or else its request has a higher write time.
    Stamped,
    /// It needs no round, because it is an increment or has its own write time.
    Any,
}

/// Identifies what a row writes. A collision of hashes only costs a round, or a larger batch.
#[derive(Clone, Copy)]
pub(super) struct RowKey {
    pub(super) token: i64,
    /// A hash of the primary key.
    pub(super) row: u64,
    /// A hash of the static values, if there are any.
    pub(super) statics: Option<u64>,
}

/// Where a record comes from.
#[derive(Clone)]
pub(super) struct Place {
    /// An index into [`Window::origins`].
    pub(super) origin: u32,
    pub(super) line: u64,
    /// The record in [`Window::bytes`].
    pub(super) text: Range<u32>,
}

pub(super) struct Entry {
    pub(super) round: u32,
    pub(super) token: i64,
    /// The hashes of its [`RowKey`].
    row: u32,
    statics: Option<NonZeroU64>,
    /// Where its [writes](super::writes) start in [`Window::bytes`]. They end at its record.
    start: u32,
    pub(super) place: Place,
}

#[derive(Default)]
pub(super) struct Window {
    pub(super) statements: Arc<Vec<String>>,
    pub(super) order: Order,
    /// Whether the rows add to counters, so that none may be repeated.
    pub(super) has_increments: bool,
    pub(super) origins: Vec<Arc<Origin>>,
    pub(super) bytes: Vec<u8>,
    pub(super) entries: Vec<Entry>,
    pub(super) failures: Vec<(Place, RowError)>,
    /// The number of records of the input up to the window's end.
    pub(super) end: u64,
}

impl Window {
    pub(super) fn new(has_increments: bool) -> Window {
        Window { has_increments, ..Window::default() }
    }

    /// Empties the window, and keeps its memory.
    pub(super) fn clear(&mut self) {
        self.origins.clear();
        self.bytes.clear();
        self.entries.clear();
        self.failures.clear();
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len() + self.failures.len()
    }

    pub(super) fn is_full(&self) -> bool {
        // The messages are estimated.
        let entry_bytes = self.entries.len() * size_of::<Entry>();
        self.bytes.len() + entry_bytes + self.failures.len() * 512 >= WINDOW_BYTES
    }

    fn add_record(&mut self, origin: &Arc<Origin>, (line, text): (u64, &[u8])) -> Place {
        if self.origins.last().is_none_or(|last| !Arc::ptr_eq(last, origin)) {
            self.origins.push(origin.clone());
        }
        let start = self.bytes.len() as u32;
        self.bytes.extend_from_slice(text);
        Place { origin: self.origins.len() as u32 - 1, line, text: start..self.bytes.len() as u32 }
    }

    pub(super) fn add_failure(
        &mut self,
        origin: &Arc<Origin>,
        record: (u64, &[u8]),
        error: RowError,
    ) {
        let place = self.add_record(origin, record);
        self.failures.push((place, error));
    }

    /// Adds a row whose writes have been appended to [`Self::bytes`] at `start`.
    pub(super) fn add_row(
        &mut self,
        origin: &Arc<Origin>,
        record: (u64, &[u8]),
        start: usize,
        key: RowKey,
    ) {
        let place = self.add_record(origin, record);
        self.entries.push(Entry {
            round: 0,
            token: key.token,
            row: key.row as u32,
            statics: key.statics.map(|hash| NonZeroU64::MIN | hash),
            start: start as u32,
            place,
        });
    }

    /// Sorts the rows by round and token, and otherwise keeps the order of the file.
    pub(super) fn sort(&mut self) {
        let order = |entry: &Entry| (entry.round, entry.token, entry.start);
        self.entries.sort_unstable_by_key(order);
        if self.order == Order::Any {
            return;
        }
        for partition in self.entries.chunk_by_mut(|a, b| a.token == b.token) {
            if partition.len() > 1 {
                assign_rounds(partition);
            }
        }
        // This takes one pass if all rows are in the first round.
        self.entries.sort_unstable_by_key(order);
    }

    /// Starts to load the writes of an entry into the cache. After sorting, they are scattered.
    pub(super) fn prefetch(&self, entry: &Entry) {
        prefetch_index(&self.bytes, entry.start as usize);
        prefetch_index(&self.bytes, entry.place.text.start as usize);
    }

    pub(super) fn writes(&self, entry: &Entry) -> &[u8] {
        &self.bytes[entry.start as usize..entry.place.text.start as usize]
    }

    pub(super) fn text(&self, place: &Place) -> &[u8] {
        &self.bytes[place.text.start as usize..place.text.end as usize]
    }
}

/// Numbers the rounds of a partition's rows, which are in the order of the file.
fn assign_rounds(partition: &mut [Entry]) {
    let mut next_rounds = HashMap::with_capacity_and_hasher(partition.len(), FixedState::default());
    // The last static values, and the rounds that write them.
    let (mut statics, mut static_rounds) = (None, 0..0);
    for entry in partition {
        let next_round = next_rounds.entry(entry.row).or_insert(0);
        entry.round = *next_round;
        if entry.statics.is_some() {
            if entry.statics != statics {
                statics = entry.statics;
                static_rounds.start = static_rounds.end;
            }
            entry.round = entry.round.max(static_rounds.start);
            static_rounds.end = static_rounds.end.max(entry.round + 1);
        }
        *next_round = entry.round + 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_writes_of_a_row_or_of_other_static_values_take_later_rounds() {
        let mut window = Window::default();
        let rows = [
            (1, None),
            (2, Some(7)),
            (1, Some(7)),
            (3, Some(7)),
            (4, Some(8)),
            (5, None),
            (6, Some(7)),
        ];
        let origin = Origin { name: String::new(), preamble: Vec::new(), binary_columns: None };
        let origin = Arc::new(origin);
        for (line, (row, statics)) in (0..).zip(rows) {
            let start = window.bytes.len();
            window.add_row(&origin, (line, b"\n"), start, RowKey { token: 0, row, statics });
        }
        window.sort();
        window.entries.sort_by_key(|entry| entry.place.line);
        let rounds = Vec::from_iter(window.entries.iter().map(|entry| entry.round));
        assert_eq!(rounds, [0, 0, 1, 0, 2, 0, 3]);
    }
}
