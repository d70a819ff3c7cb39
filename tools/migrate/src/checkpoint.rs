//! The checkpoint file: how far each token range has been copied and acknowledged.
//!
//! The file is JSON and is replaced atomically. It may lag behind the copy, which then repeats some
//! pages, but it is never ahead.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cql_lite::types::text::{hex, parse_hex};
use helenus_platform::disk::{Disk, DiskLock, RealDisk};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::layout::{Layout, qualified_name};
use super::schema::{SchemaPlan, TablePlan};
use super::{MigrateError, Result};

const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Where the copy of a token range continues.
pub(super) enum Position {
    Start,
    /// A paging state of the source.
    After(Vec<u8>),
    End,
}

/// The progress of one [`Layout`].
#[derive(Default, Serialize, Deserialize)]
struct Entry {
    /// The cluster name and table id on both sides.
    identity: String,
    /// See [`TablePlan::truncation`]. A later one has removed what was copied.
    truncation: Option<String>,
    /// The scan to which the paging states belong.
    statement: String,
    completed_ranges: BTreeSet<u16>,
    /// The hexadecimal paging states of the ranges in progress.
    paging_states: BTreeMap<u16, String>,
}

/// An open checkpoint file, locked against other runs.
pub(super) struct Checkpoint {
    path: PathBuf,
    /// Entries by [`Layout::label`].
    entries: Mutex<BTreeMap<String, Entry>>,
    /// The monotonic time of the last periodic save.
    saved_at: Mutex<Duration>,
    is_resumed: bool,
    _lock: Box<dyn DiskLock>,
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

fn read_entries(path: &Path) -> Result<BTreeMap<String, Entry>> {
    let failure = |error| MigrateError::ReadCheckpoint(path.to_owned(), error);
    if !RealDisk.exists(path).map_err(failure)? {
        return Ok(BTreeMap::new());
    }
    let bytes = RealDisk.read_file(path, u64::MAX).map_err(failure)?;
    serde_json::from_slice(&bytes).map_err(|error| failure(error.into()))
}

/// Fails unless the file records a complete copy of each table that `--finish` would end copying.
pub(super) fn require_complete_copy(path: &Path, plan: &SchemaPlan) -> Result<()> {
    let entries = read_entries(path)?;
    let mut tables = Vec::new();
    for table in plan.tables.iter().filter(|table| plan.is_suspended(table)) {
        let is_copied = |layout: &Layout| {
            let entry = entries.get(&layout.label).filter(|entry| !entry.is_truncated(table));
            entry.is_some_and(|entry| entry.identity == table.identity && entry.is_complete())
        };
        if !table.layouts.iter().all(is_copied) {
            tables.push(qualified_name(&table.source));
        }
    }
    if !tables.is_empty() {
        return Err(MigrateError::IncompleteCopy { path: path.to_owned(), tables });
    }
    Ok(())
}

impl Checkpoint {
    /// Opens or creates the file. `restart` discards the progress of the tables in `plan`, as does
    /// a `TRUNCATE` in the target.
    ///
    /// # Errors
    ///
    /// Fails if the file is in use or corrupt, or if it describes other clusters or tables.
    pub(super) fn open(path: &Path, plan: &SchemaPlan, restart: bool) -> Result<Self> {
        let owner = format!("process {}", std::process::id());
        let lock = RealDisk
            .lock(&with_suffix(path, ".lock"), &owner)
            .map_err(MigrateError::LockCheckpoint)?;
        let mut entries = read_entries(path)?;
        let mut is_resumed = false;
        for table in &plan.tables {
            for layout in &table.layouts {
                let identity = table.identity.clone();
                let statement = layout.scan.clone();
                let previous =
                    entries.get(&layout.label).filter(|entry| !entry.is_truncated(table));
                is_resumed |= previous.is_some_and(|entry| !entry.is_complete());
                match previous.filter(|_| !restart) {
                    Some(entry) if entry.identity == identity && entry.statement == statement => {}
                    Some(_) => {
                        return Err(MigrateError::ForeignCheckpoint {
                            path: path.to_owned(),
                            table: layout.label.clone(),
                        });
                    }
                    None => {
                        let truncation = table.truncation.clone();
                        let entry = Entry { identity, truncation, statement, ..Entry::default() };
                        entries.insert(layout.label.clone(), entry);
                    }
                }
            }
        }
        let path = path.to_owned();
        let entries = Mutex::new(entries);
        let saved_at = Mutex::default();
        let checkpoint = Checkpoint { path, entries, saved_at, is_resumed, _lock: lock };
        checkpoint.save()?;
        Ok(checkpoint)
    }

    /// Returns whether an earlier run left one of the tables incomplete.
    pub(super) fn is_resumed(&self) -> bool {
        self.is_resumed
    }

    pub(super) fn position(&self, layout: &Layout, range: u16) -> Position {
        let entries = self.entries.lock();
        let Some(entry) = entries.get(&layout.label) else {
            debug_assert!(false, "`open` adds an entry for every layout");
            return Position::Start;
        };
        if entry.completed_ranges.contains(&range) {
            return Position::End;
        }
        let paging_state = entry.paging_states.get(&range).and_then(|text| parse_hex(text));
        paging_state.map_or(Position::Start, Position::After)
    }

    /// Records that the target has acknowledged `range` up to `paging_state`, or all of it.
    pub(super) fn advance(
        &self,
        layout: &Layout,
        range: u16,
        paging_state: Option<&[u8]>,
        now: Duration,
    ) -> Result<()> {
        if let Some(entry) = self.entries.lock().get_mut(&layout.label) {
            if let Some(paging_state) = paging_state {
                entry.paging_states.insert(range, hex(paging_state));
            } else {
                entry.paging_states.remove(&range);
                entry.completed_ranges.insert(range);
            }
        }
        match self.saved_at.try_lock() {
            Some(mut saved_at) if now >= *saved_at + SAVE_INTERVAL => {
                *saved_at = now;
                self.save()
            }
            _ => Ok(()),
        }
    }

    /// Replaces the file. Must not run concurrently with [`Checkpoint::advance`].
    pub(super) fn save(&self) -> Result<()> {
        self.replace_file().map_err(|error| MigrateError::WriteCheckpoint(self.path.clone(), error))
    }

    fn replace_file(&self) -> io::Result<()> {
        let bytes = serde_json::to_vec(&*self.entries.lock())?;
        // Paging states contain primary keys, so the disk must keep the file private.
        RealDisk.replace_file(&self.path, &bytes)
    }
}

impl Entry {
    fn is_truncated(&self, table: &TablePlan) -> bool {
        self.identity == table.identity && self.truncation != table.truncation
    }

    fn is_complete(&self) -> bool {
        self.completed_ranges.len() == usize::from(super::scan::RANGES)
    }
}
