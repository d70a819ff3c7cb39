//! Tracking of corrupt SSTables.
//!
//! An SSTable that cannot be opened is *unreadable*. It remains part of its table, and any read
//! that may need it fails with an error naming the file. Only its token range is known, from the
//! manifest, so no tombstone that could shadow its data is purged while it exists.
//!
//! An SSTable that opens but has a corrupt block stays in service, and only reads that need that
//! block fail. Compaction skips both kinds.
//!
//! To recover, either restore the file from a backup and reopen the directory, or quarantine it
//! (see `quarantine`).

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::compaction::{DataBounds, intersects};
use crate::error::{Error, ErrorKind, ErrorLocation};
use crate::model::{PartitionBound, SsTableId, TableId, Token};
use crate::sstable::SsTable;

/// An SSTable that is listed in the manifest but could not be opened.
pub(crate) struct UnreadableSsTable {
    pub(crate) id: SsTableId,
    pub(crate) path: PathBuf,
    /// Size recorded in the manifest.
    pub(crate) file_bytes: u64,
    /// Tokens of the first and last partition, or the whole ring for some older files.
    pub(crate) tokens: (Token, Token),
    /// Kind of the error that prevented opening.
    pub(super) kind: ErrorKind,
    pub(super) cause: String,
}

impl UnreadableSsTable {
    /// Returns conservative bounds, since the file's minimum timestamp is unknown.
    pub(crate) fn bounds(&self) -> DataBounds {
        let (token_min, token_max) = self.tokens;
        DataBounds { token_min, token_max, timestamp_min: i64::MIN }
    }

    pub(crate) fn may_contain(&self, token: Token) -> bool {
        let (first, last) = self.tokens;
        first <= token && token <= last
    }

    pub(crate) fn overlaps(&self, start: &PartitionBound, end: &PartitionBound) -> bool {
        let (first, last) = self.tokens;
        *start < PartitionBound::After(last) && PartitionBound::Before(first) < *end
    }

    /// Returns the error for a read that may need this file.
    pub(crate) fn error(&self) -> Error {
        Error::corrupt("read requires a corrupt SSTable")
            .at_file(&self.path, None)
            .caused_by(self.cause.clone())
    }
}

/// An SSTable known to be corrupt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CorruptSsTable {
    /// The table it belongs to.
    pub table: TableId,
    /// The table's [display name](crate::TableOptions::name).
    pub table_name: Arc<str>,
    /// Path of the file.
    pub path: PathBuf,
    /// File size recorded in the manifest.
    pub file_bytes: u64,
    /// Whether the file could not be opened. Otherwise its intact blocks are still served.
    pub is_unreadable: bool,
    /// `Io` for a failed disk read, otherwise `Corrupt` or `NotFound`.
    pub kind: ErrorKind,
    /// Description of the corruption.
    pub cause: String,
    /// The tokens of its first and last partition, or the whole ring if they are unknown.
    tokens: (Token, Token),
}

impl CorruptSsTable {
    /// Returns whether [`Compactions::compact_tokens`](crate::Compactions::compact_tokens) would
    /// select the file for this range, if it were intact.
    pub fn intersects(&self, start: Token, end: Token) -> bool {
        intersects(self.tokens, start, end)
    }
}

/// The first error detected in each of a table's open SSTables.
#[derive(Default)]
pub(crate) struct CorruptionTracker {
    errors: Mutex<BTreeMap<SsTableId, (ErrorKind, String)>>,
}

impl CorruptionTracker {
    /// Marks the SSTable that `error` names as corrupt, so that compaction skips it and operators
    /// can see it. Ignores unrelated errors.
    pub(super) fn record(&self, error: &Error, sstables: &[Arc<SsTable>]) {
        if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Io)
            && let ErrorLocation::File { path, .. } = error.location()
            && let Some(file) = sstables.iter().find(|file| file.path() == path)
        {
            let mut errors = self.errors.lock();
            errors.entry(file.id()).or_insert_with(|| (error.kind(), error.to_string()));
        }
    }

    /// Returns the description of the SSTable's corruption, if any is known.
    pub(super) fn cause(&self, id: SsTableId) -> Option<String> {
        self.errors.lock().get(&id).map(|(_, cause)| cause.clone())
    }

    pub(crate) fn contains(&self, id: SsTableId) -> bool {
        self.errors.lock().contains_key(&id)
    }

    pub(super) fn count(&self) -> usize {
        self.errors.lock().len()
    }

    /// Discards the errors of SSTables that are no longer part of the table.
    pub(super) fn remove_where(&self, is_removed: impl Fn(&SsTableId) -> bool) {
        self.errors.lock().retain(|id, _| !is_removed(id));
    }

    /// Lists the unreadable files, followed by the corrupt ones among `sstables`.
    pub(super) fn list(
        &self,
        table: TableId,
        table_name: &Arc<str>,
        unreadable: &[Arc<UnreadableSsTable>],
        sstables: &[Arc<SsTable>],
    ) -> Vec<CorruptSsTable> {
        let errors = self.errors.lock();
        let unreadable = unreadable.iter().map(|file| CorruptSsTable {
            table,
            table_name: table_name.clone(),
            path: file.path.clone(),
            file_bytes: file.file_bytes,
            is_unreadable: true,
            kind: file.kind,
            cause: file.cause.clone(),
            tokens: file.tokens,
        });
        let corrupt = sstables.iter().filter_map(|file| {
            let (kind, cause) = errors.get(&file.id())?.clone();
            Some(CorruptSsTable {
                table,
                table_name: table_name.clone(),
                path: file.path().to_owned(),
                file_bytes: file.file_bytes(),
                is_unreadable: false,
                kind,
                cause,
                tokens: DataBounds::from_sstable(file).tokens(),
            })
        });
        unreadable.chain(corrupt).collect()
    }
}
