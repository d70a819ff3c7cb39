//! Remembers what recent lines have written to a row, or to the static columns of a partition.

use std::collections::HashMap;

use foldhash::quality::FixedState;

use crate::copy::import::window::RowKey;

/// The number of rows and partitions that are remembered.
const ENTRIES_MAX: usize = 200_000;

/// The line with the highest write time so far.
#[derive(Clone, Copy)]
struct Newest {
    /// The write time that the line asked for, and the one that it got.
    asked: i64,
    given: i64,
}

#[derive(Default)]
pub(super) struct Repeats {
    /// By the hash of a row, or by the token of a partition.
    newest: HashMap<u64, Newest, FixedState>,
    /// The last static values with their times, by token.
    statics: HashMap<i64, u64, FixedState>,
}

impl Repeats {
    /// Returns whether the partition's previous line had the same static values.
    pub(super) fn repeats_statics(&mut self, key: RowKey) -> bool {
        if self.statics.len() >= ENTRIES_MAX {
            self.statics.clear();
        }
        key.statics.is_some_and(|hash| self.statics.insert(key.token, hash) == Some(hash))
    }

    /// Returns the lowest write time from `asked` on with which a line wins against the earlier ones
    /// that asked for the same or less.
    pub(super) fn write_time(&mut self, key: RowKey, asked: i64) -> i64 {
        if self.newest.len() >= ENTRIES_MAX {
            self.newest.clear();
        }
        let mut given = asked;
        let mut overtaken = Vec::new();
        for id in key.statics.map(|_| key.token.cast_unsigned()).into_iter().chain([key.row]) {
            match self.newest.get(&id) {
                Some(newest) if newest.asked > asked => continue,
                Some(newest) => given = given.max(newest.given.saturating_add(1)),
                None => {}
            }
            overtaken.push(id);
        }
        self.newest.extend(overtaken.into_iter().map(|id| (id, Newest { asked, given })));
        given
    }
}
