//! Keeps the data of a truncated or dropped table until its owner has a snapshot of it.
//!
//! A withheld table rejects reads, writes, scans, exports, ingests and ordinary snapshots, but it
//! still flushes. The engine does not persist this state.

use std::path::PathBuf;
use std::sync::atomic::Ordering;

use super::{Engine, Snapshot, Table};
use crate::error::{Error, ErrorKind, Result};
use crate::model::TableId;

/// The truncation time of a table that is to be dropped.
const DROPPED: u64 = u64::MAX;

impl Engine {
    /// Postpones a [truncation](Engine::truncate) at `truncated_at`, or a drop if that is `None`.
    /// The table serves nothing until [`Engine::release_withheld`].
    pub fn withhold(&self, table: TableId, truncated_at: Option<u64>) -> Result<()> {
        let inner = &self.inner;
        let table = inner.tables.get(table)?;
        inner.has_had_incomplete.store(true, Ordering::Release);
        let change_guard = table.lock_view();
        inner.log.with_lock(|_| {
            table.truncated_at.fetch_max(truncated_at.unwrap_or(DROPPED), Ordering::SeqCst);
            table.update_view(&change_guard, |view| view.is_withheld = true);
        });
        Ok(())
    }

    /// Returns whether the table exists and is withheld.
    pub fn is_withheld(&self, table: TableId) -> bool {
        self.inner.tables.get(table).is_ok_and(|table| table.view.load().is_withheld)
    }

    /// Like [`Engine::begin_snapshot`], for withheld tables.
    pub fn begin_withheld_snapshot(&self, targets: &[(TableId, PathBuf)]) -> Result<Snapshot> {
        self.inner.begin_snapshot(targets, true)
    }

    /// Performs the postponed truncation or drop, if the table still exists. Blocks on disk I/O.
    pub fn discard_withheld(&self, id: TableId) -> Result<()> {
        let Ok(table) = self.inner.tables.get(id) else { return Ok(()) };
        assert!(table.view.load().is_withheld, "only withheld data is discarded");
        match table.truncated_at.load(Ordering::SeqCst) {
            DROPPED => self.drop_table(id),
            truncated_at => self.truncate(id, truncated_at),
        }
    }

    /// Serves a table again after [`Engine::discard_withheld`], unless that has dropped it.
    pub fn release_withheld(&self, table: TableId) {
        if let Ok(table) = self.inner.tables.get(table) {
            let change_guard = table.lock_view();
            table.update_view(&change_guard, |view| view.is_withheld = false);
        }
    }
}

impl Table {
    pub(super) fn check_not_withheld(&self) -> Result<()> {
        if self.view.load().is_withheld {
            return Err(withheld_error().in_table(self.name()));
        }
        Ok(())
    }
}

#[cold]
pub(super) fn withheld_error() -> Error {
    let message = "this node cannot use the table until the automatic snapshot of its TRUNCATE or \
                   DROP succeeds: fix the cause in the node's log, or give up that snapshot with \
                   `helenus clearsnapshot`";
    Error::new(ErrorKind::Incomplete, message)
}
