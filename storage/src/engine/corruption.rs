//! Tracking and quarantine of corrupt SSTables.
//!
//! An SSTable that cannot be opened is *unreadable*. It remains part of its table, and any read
//! that may need it fails with an error naming the file. Only its token range is known, from the
//! manifest, so no tombstone that could shadow its data is purged while it exists.
//!
//! An SSTable that opens but has a corrupt block stays in service, and only reads that need that
//! block fail. Compaction skips both kinds.
//!
//! To recover, either restore the file from a backup and reopen the directory, or quarantine it.
//! Quarantine links the file into `quarantine/`, removes it from the manifest, then unlinks the
//! original.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::open::parse_id;
use super::{EngineInner, Table};
use crate::compaction::DataBounds;
use crate::error::{Error, ErrorKind, ErrorLocation, Result};
use crate::manifest::Edit;
use crate::model::{PartitionBound, SsTableId, TableId, Token};
use crate::sstable::{SsTable, file_name};

/// An SSTable that is listed in the manifest but could not be opened.
pub(crate) struct UnreadableSsTable {
    pub(crate) id: SsTableId,
    pub(crate) path: PathBuf,
    /// Size recorded in the manifest.
    pub(crate) file_bytes: u64,
    /// Tokens of the first and last partition. Unknown for some older files.
    tokens: Option<(Token, Token)>,
    /// Kind of the error that prevented opening.
    kind: ErrorKind,
    cause: String,
}

impl UnreadableSsTable {
    pub(super) fn new(
        id: SsTableId,
        path: PathBuf,
        file_bytes: u64,
        tokens: Option<(Token, Token)>,
        cause: &Error,
    ) -> Arc<UnreadableSsTable> {
        Arc::new(UnreadableSsTable {
            id,
            path,
            file_bytes,
            tokens,
            kind: cause.kind(),
            cause: cause.to_string(),
        })
    }

    /// Returns the file's token range, or the whole ring if unknown.
    pub(crate) fn tokens(&self) -> (Token, Token) {
        self.tokens.unwrap_or((Token(i64::MIN), Token(i64::MAX)))
    }

    /// Returns a conservative extent, since the file's minimum timestamp is unknown.
    pub(super) fn extent(&self) -> DataBounds {
        let (token_min, token_max) = self.tokens();
        DataBounds { token_min, token_max, timestamp_min: i64::MIN }
    }

    pub(crate) fn may_contain(&self, token: Token) -> bool {
        let (first, last) = self.tokens();
        first <= token && token <= last
    }

    pub(crate) fn overlaps(&self, start: &PartitionBound, end: &PartitionBound) -> bool {
        let (first, last) = self.tokens();
        *start < PartitionBound::After(last) && PartitionBound::Before(first) < *end
    }

    /// Returns the error for a read that may need this file.
    pub(crate) fn error(&self) -> Error {
        Error::corrupt("read requires a corrupt SSTable")
            .at_file(&self.path, None)
            .caused_by(self.cause.clone())
    }
}

/// The first error detected in each open SSTable that is corrupt.
pub(crate) type CorruptionMap = BTreeMap<SsTableId, (ErrorKind, String)>;

/// An SSTable known to be corrupt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CorruptSsTable {
    /// The table it belongs to.
    pub table: TableId,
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
}

impl Table {
    pub(super) fn corrupt_sstables(&self) -> Vec<CorruptSsTable> {
        let view = self.view.load();
        let corruptions = self.corruptions();
        let unreadable = view.unreadable.iter().map(|file| CorruptSsTable {
            table: self.id,
            path: file.path.clone(),
            file_bytes: file.file_bytes,
            is_unreadable: true,
            kind: file.kind,
            cause: file.cause.clone(),
        });
        let corrupt = view.sstables().iter().filter_map(|file| {
            let (kind, cause) = corruptions.get(&file.id())?.clone();
            Some(CorruptSsTable {
                table: self.id,
                path: file.path().to_owned(),
                file_bytes: file.file_bytes(),
                is_unreadable: false,
                kind,
                cause,
            })
        });
        unreadable.chain(corrupt).collect()
    }
}

impl EngineInner {
    /// Marks the SSTable named by `error` as corrupt, so that compaction skips it and operators can
    /// see it. Ignores unrelated errors.
    pub(crate) fn record_corruption(&self, error: &Error) {
        if !matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Io) {
            return;
        }
        let ErrorLocation::File { path, .. } = error.location() else { return };
        for table in self.tables.load().values() {
            let view = table.view.load();
            if let Some(file) = view.sstables().iter().find(|file| file.path() == path) {
                table
                    .corruptions()
                    .entry(file.id())
                    .or_insert_with(|| (error.kind(), error.to_string()));
            }
        }
    }

    pub(super) fn corrupt_sstables(&self) -> Vec<CorruptSsTable> {
        self.tables.load().values().flat_map(|table| table.corrupt_sstables()).collect()
    }

    /// Removes a corrupt SSTable from its table and returns its new path. See
    /// [`super::Engine::quarantine`].
    pub(super) fn quarantine(&self, file: &str) -> Result<PathBuf> {
        let _close_guard = self.block_close();
        self.check_not_closed()?;
        let name = Path::new(file).file_name().and_then(|name| name.to_str()).unwrap_or(file);
        let Some(id) = parse_id(name) else {
            let message = format!("{file:?} is not a valid SSTable file name");
            return Err(Error::invalid(message));
        };
        let tables = self.tables.load();
        let table = tables.values().find(|table| table.view.load().contains(id));
        let table = table.ok_or_else(|| {
            Error::new(ErrorKind::NotFound, format!("SSTable {name} not found in any table"))
        })?;
        let open = table.view.load().sstables().iter().find(|file| file.id() == id).cloned();
        if let Some(file) = &open {
            ensure_corrupt(table, file)?;
        }
        let change = table.lock_for_change();
        let view = table.view.load_full();
        if !view.contains(id) {
            let message = format!("SSTable {name} is no longer part of its table");
            return Err(Error::new(ErrorKind::NotFound, message));
        }
        let (path, quarantine_path) = self.link_into_quarantine(table.id, id)?;
        self.commit(vec![Edit::Quarantine { table: table.id, id }])?;
        table.install_compaction(&change, &[id], &[]);
        drop(change);
        if let Some(file) = open {
            self.cache.evict_table(file.handle());
        }
        let directory = self.manifest.directory();
        if directory.exists(&path)? {
            let removed = directory.disk.remove(&path);
            removed.map_err(|e| Error::io("removing a quarantined SSTable", &path, e))?;
        }
        table.needs_compaction.store(true, std::sync::atomic::Ordering::Release);
        self.compaction_signal.notify_all();
        Ok(quarantine_path)
    }

    /// Durably links an SSTable into the quarantine directory and returns its old and new paths. A
    /// missing file is not an error.
    fn link_into_quarantine(&self, table: TableId, id: SsTableId) -> Result<(PathBuf, PathBuf)> {
        let directory = self.manifest.directory();
        let disk = &directory.disk;
        let (from, dir) = (directory.table(table).join(file_name(id)), directory.quarantine(table));
        let to = dir.join(file_name(id));
        let io = |error| Error::io("quarantining a corrupt SSTable", &to, error);
        disk.create_dir_all(&dir).map_err(io)?;
        // An interrupted attempt may have linked it already.
        if directory.exists(&from)? && !directory.exists(&to)? {
            // Fall back to a rename without hard link support. At worst a crash turns a corrupt
            // file into a missing one.
            disk.hard_link(&from, &to).or_else(|_| disk.rename(&from, &to)).map_err(io)?;
        }
        for dir in dir.ancestors().take(3) {
            disk.sync_dir(dir).map_err(io)?;
        }
        Ok((from, to))
    }
}

/// Fails if the SSTable is intact. Blocks on disk I/O.
fn ensure_corrupt(table: &Table, file: &SsTable) -> Result<()> {
    if table.corruptions().contains_key(&file.id()) {
        return Ok(());
    }
    match file.verify() {
        Ok(()) => {
            let message = "cannot quarantine an SSTable that passes verification";
            Err(Error::invalid(message).at_file(file.path(), None))
        }
        Err(_) => Ok(()),
    }
}
