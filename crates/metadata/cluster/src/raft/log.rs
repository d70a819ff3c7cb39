//! The in-memory Raft log: the entries after the latest snapshot.

use std::sync::Arc;

use bytes::Bytes;
use helenus_platform::encoding;
use helenus_platform::invariant;
use minicbor::{Decode, Encode};

use super::Config;
use super::message::ENTRY_BYTES_MAX;

/// A log entry.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Entry {
    /// The entry's position in the log; indexes are consecutive.
    #[n(0)]
    pub index: u64,
    /// The term of the leader that created the entry.
    #[n(1)]
    pub term: u64,
    /// Creation time in microseconds since the Unix epoch. Informational only.
    #[n(2)]
    pub wall_micros: i64,
    /// The new configuration, if this entry changes it.
    #[cbor(n(3), with = "encoding::optional_arc")]
    pub config: Option<Arc<Config>>,
    /// The command; empty for the no-op that starts a leader's term.
    #[cbor(n(4), encode_with = "encoding::bytes::encode")]
    #[cbor(decode_with = "encoding::bytes::bounded::<ENTRY_BYTES_MAX>")]
    pub payload: Bytes,
}

/// The state at a log index, replacing all entries up to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// The last included index.
    pub index: u64,
    /// The last included term.
    pub term: u64,
    /// The configuration at `index`.
    pub config: Arc<Config>,
    /// The encoded state.
    pub state: Bytes,
}

/// The entries that follow a snapshot, or all entries if there is none.
#[derive(Clone, Debug)]
pub struct Log {
    base_index: u64,
    base_term: u64,
    base_config: Arc<Config>,
    entries: Vec<Entry>,
    config: Arc<Config>,
}

impl Log {
    /// Creates an empty log that follows an entry with the given index, term and configuration.
    pub fn new(base_index: u64, base_term: u64, base_config: Arc<Config>) -> Log {
        let config = base_config.clone();
        Log { base_index, base_term, base_config, entries: Vec::new(), config }
    }

    /// Returns the index preceding the first entry.
    pub fn base_index(&self) -> u64 {
        self.base_index
    }

    /// Returns the index of the last entry.
    pub fn last_index(&self) -> u64 {
        self.base_index + self.entries.len() as u64
    }

    /// Returns the term of the last entry.
    pub fn last_term(&self) -> u64 {
        self.entries.last().map_or(self.base_term, |entry| entry.term)
    }

    /// Returns the term and index of the last entry.
    pub fn last_entry(&self) -> (u64, u64) {
        (self.last_term(), self.last_index())
    }

    /// Returns the latest configuration.
    pub fn config(&self) -> &Arc<Config> {
        &self.config
    }

    /// Returns the configuration in effect at `index`.
    pub fn config_at(&self, index: u64) -> &Arc<Config> {
        let prefix = self.entries.iter().rev().filter(|entry| entry.index <= index);
        prefix.filter_map(|entry| entry.config.as_ref()).next().unwrap_or(&self.base_config)
    }

    /// Returns the term of the entry at `index`, unless it is compacted or absent.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        if index == self.base_index {
            return Some(self.base_term);
        }
        self.get(index).map(|entry| entry.term)
    }

    /// Returns the entry at `index`.
    pub fn get(&self, index: u64) -> Option<&Entry> {
        self.entries_from(index).first()
    }

    /// Returns the entries from `index` on, or an empty slice if `index` is compacted.
    pub fn entries_from(&self, index: u64) -> &[Entry] {
        let Some(position) = index.checked_sub(self.base_index + 1) else { return &[] };
        self.entries.get(usize::try_from(position).unwrap_or(usize::MAX)..).unwrap_or_default()
    }

    /// Appends an entry, whose index must be `last_index() + 1`.
    pub fn push(&mut self, entry: Entry) {
        invariant!(entry.index == self.last_index() + 1, "the log has no gap");
        if let Some(config) = &entry.config {
            self.config = config.clone();
        }
        self.entries.push(entry);
    }

    /// Replaces all entries from `entry.index` on with `entry`. The index must be at most
    /// `last_index() + 1`.
    pub fn replace_from(&mut self, entry: Entry) {
        self.truncate(entry.index);
        self.push(entry);
    }

    /// Removes all entries from `index` on.
    pub(super) fn truncate(&mut self, index: u64) {
        invariant!(index > self.base_index, "entries in a snapshot are never overwritten");
        let retained_count = index.saturating_sub(self.base_index + 1);
        self.entries.truncate(usize::try_from(retained_count).unwrap_or(usize::MAX));
        self.config = self.config_at(u64::MAX).clone();
    }

    /// Discards all entries up to and including `index`.
    pub(super) fn compact(&mut self, index: u64) {
        debug_assert!(index <= self.last_index(), "only existing entries are compacted");
        let Some(term) = self.term_at(index).filter(|_| index > self.base_index) else { return };
        let config = self.config_at(index).clone();
        let count = usize::try_from(index - self.base_index).unwrap_or(usize::MAX);
        self.entries.drain(..count.min(self.entries.len()));
        (self.base_index, self.base_term, self.base_config) = (index, term, config);
        debug_assert!(
            self.entries.first().is_none_or(|entry| entry.index == index + 1),
            "the remaining entries follow the snapshot"
        );
        debug_assert_eq!(
            self.config_at(u64::MAX),
            &self.config,
            "compaction keeps the configuration"
        );
    }
}
