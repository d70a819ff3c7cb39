//! Opening a data directory.
//!
//! 1. Lock the directory, check its identity and format, and read the manifest (`manifest`).
//! 2. Reconcile tables. Those listed by the caller but unknown to the manifest are created.
//!    Unlisted ones are left untouched, or dropped if the options request it.
//! 3. Load every SSTable from its properties in the manifest. Open its file only if there are none,
//!    or the directory listing disagrees. A corrupt or missing one stays in its table, and reads
//!    that need it fail (`corruption`). A newer format, a missing key or a missing table directory
//!    fails the open.
//! 4. Open the commit log, which must exist if it was ever created.
//! 5. Delete files that the manifest proves obsolete: directories of dropped tables, and
//!    unreferenced files with ids issued by this directory. Unknown files are kept, as are all
//!    files of a table with a missing or corrupt SSTable, since they may help recovery.
//! 6. Replay the log into memtables, skipping data that was flushed, truncated or dropped
//!    (`replay`).

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use helenus_platform::clock::Clock;
use helenus_platform::disk::{Disk, Entry};
use helenus_platform::random::Random;
use helenus_platform::signal::Signal;

use super::compaction_scheduler::CompactionScheduler;
use super::corruption::UnreadableSsTable;
use super::flush_scheduler::FlushScheduler;
use super::indexes::open_index_files;
use super::lifecycle::Lifecycle;
use super::memory::MemtablePool;
use super::registry::{TableRegistry, Tables};
use super::replay::replay;
use super::table::OpenedSsTables;
use super::{Engine, EngineInner, Table, TrustedClock};
use crate::error::{Error, ErrorKind, Result};
use crate::log::{CommitLog, LogOptions, Replay, check_segment_header, parse_segment_name};
use crate::manifest::{Directory, Edit, Manifest, ManifestState, SsTableState, TableEdit};
use crate::metrics::Metrics;
use crate::model::{KeyspaceId, LogPosition, TableId, TokenRanges};
use crate::options::{Options, TableOptions};
use crate::sstable::{
    BlockCache, FileCache, SsTable, UNFINISHED_SUFFIX, file_name, parse_file_name,
};
use crate::worklist::Worklists;

/// The start compares the lengths of a table's files with the manifest only if it has at most this
/// many. In a larger table, a truncated file is found when it is first opened.
const LENGTH_CHECKS_MAX: usize = 1024;

impl Engine {
    /// Opens a data directory, initializing it if empty, and replays its commit log.
    ///
    /// `listed_tables` lists all existing tables. A table that is on disk but not listed is not served,
    /// and its data is kept until `drop_table` is called.
    pub fn open(
        options: Options,
        disk: Arc<dyn Disk>,
        clock: Arc<dyn Clock>,
        random: Arc<dyn Random>,
        listed_tables: &[(TableId, KeyspaceId, TableOptions)],
    ) -> Result<Engine> {
        let manifest = Arc::new(Manifest::open(disk.clone(), &options.dir, random.clone())?);
        let state = manifest.state();
        let mut listed_tables = listed_tables.to_vec();
        listed_tables.retain(|(id, ..)| {
            !options.possibly_dropped_tables.contains(id) || !state.dropped.contains_key(id)
        });
        create_new_tables(&manifest, &listed_tables)?;
        if options.drop_unlisted_tables {
            drop_unlisted_tables(&manifest, &listed_tables)?;
        }
        let metrics = Metrics::default();
        let cache = BlockCache::for_engine(&options);
        let memory = MemtablePool::new(&options);
        let worklists = Arc::new(Worklists::default());
        let obsolete_dir = manifest.directory().obsolete_dir();
        let files = cache.files.get_or_init(|| {
            FileCache::new(disk.clone(), options.open_files_max, obsolete_dir, worklists.clone())
        });
        let files = files.clone();
        let compactions = CompactionScheduler::new(clock.clone(), worklists.clone());
        let mut tables = Tables::default();
        let mut discarded_index_files = Vec::new();
        let mut orphans = BTreeMap::new();
        let state = manifest.state();
        for (id, keyspace, table_options) in listed_tables {
            let opened = open_files(manifest.directory(), &state, id, &cache, &mut orphans);
            let (files, length_errors) =
                opened.map_err(|error| error.in_table(table_options.display_name(id)))?;
            let active = memory.new_memtable(id, LogPosition::START);
            let table =
                Table::new(id, keyspace, table_options, active, files, &state, worklists.clone());
            for error in &length_errors {
                table.record_corruption(error, table.view.load().sstables());
            }
            let dir = manifest.directory().table_dir(id);
            let discarded =
                open_index_files(disk.as_ref(), &dir, &table.view.load(), &cache, &worklists)?;
            metrics.index_files_corrupt.add(discarded.len() as u64);
            discarded_index_files.extend(discarded.into_iter().map(|e| e.in_table(table.name())));
            tables.insert_mut(id, table);
            worklists.reevaluate(id);
            worklists.corrupt.insert(id);
        }
        let (log, log_replay) = open_log(&manifest, &options, disk, clock.clone(), random)?;
        remove_garbage(&manifest, &metrics, &tables, orphans)?;
        let state = manifest.state();
        let purge_clock = TrustedClock::new(clock.clone(), &state, &options);
        let flushes =
            FlushScheduler::new(&options, clock.clone(), memory.clone(), worklists.clone());
        let has_incomplete = state.tables.values().any(|table| !table.incomplete.is_empty());
        let inner = Arc::new(EngineInner {
            flushes,
            worklists,
            compactions,
            compacting_bytes: Arc::default(),
            options,
            purge_clock,
            has_checked_properties: false.into(),
            clock,
            log,
            manifest,
            cache,
            files,
            memory,
            metrics,
            tables: TableRegistry::new(tables),
            has_had_incomplete: has_incomplete.into(),
            space_shortage: Default::default(),
            lifecycle: Lifecycle::default(),
            verify_signal: Signal::new(),
            log_corruption: OnceLock::new(),
            discarded_index_files,
        });
        inner.restore_purge_horizons(&state);
        let corruption = replay(&inner, log_replay, &state)?;
        let engine = Engine { inner };
        if !corruption.is_empty() {
            engine.require_full_repair()?;
        }
        // Cannot fail: the engine is not shared yet.
        let _ = engine.inner.log_corruption.set(corruption);
        engine.inner.recycle_log()?;
        Ok(engine)
    }

    /// Looks for files of a newer release in `dir` and `log_dir`, without changing any.
    ///
    /// It reads the manifest, the headers of the commit log, and as much of each SSTable as
    /// [`Engine::open`] does. That method also rejects such files, but may have written by then.
    ///
    /// # Errors
    ///
    /// Only [`ErrorKind::NewerFormat`].
    pub fn check_formats(disk: Arc<dyn Disk>, dir: &Path, log_dir: &Path) -> Result<()> {
        let directory = Directory::for_reading(disk, dir);
        let state = match Manifest::read_state(&directory) {
            Ok(state) => state,
            Err(error) => return keep_newer_format(Err(error)),
        };
        let cache = BlockCache::for_one_pass();
        for table in state.tables.keys() {
            let files = open_files(&directory, &state, *table, &cache, &mut BTreeMap::new());
            keep_newer_format(files.map(drop))?;
        }
        for name in list_names(&directory, log_dir).unwrap_or_default() {
            if parse_segment_name(&name).is_some() {
                let path = log_dir.join(name);
                keep_newer_format(check_segment_header(directory.disk.as_ref(), &path))?;
            }
        }
        Ok(())
    }
}

/// Discards all other errors, which [`Engine::open`] either reports or recovers from.
fn keep_newer_format(result: Result<()>) -> Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::NewerFormat => Err(error),
        _ => Ok(()),
    }
}

/// Adds tables that are missing from the manifest.
fn create_new_tables(
    manifest: &Manifest,
    listed_tables: &[(TableId, KeyspaceId, TableOptions)],
) -> Result<()> {
    let state = manifest.state();
    let directory = manifest.directory();
    let create_dir = |path: &Path| {
        let result = directory.disk.create_dir_all(path);
        result.map_err(|error| Error::io("creating a directory", path, error))
    };
    let sync = |path: &Path| {
        let result = directory.disk.sync_dir(path);
        result.map_err(|error| Error::io("syncing a directory", path, error))
    };
    create_dir(&directory.tables_dir())?;
    let position = state.last_position();
    let mut edits = Vec::new();
    for (id, keyspace, options) in listed_tables {
        if state.dropped.contains_key(id) {
            let error = Error::invalid("the table was already dropped");
            return Err(error.in_table(options.display_name(*id)));
        }
        if !state.tables.contains_key(id) {
            create_dir(&directory.table_dir(*id))?;
            edits.push(Edit::Table(*id, TableEdit::Create { keyspace: *keyspace, position }));
        }
    }
    sync(&directory.tables_dir())?;
    sync(&directory.path)?;
    if edits.is_empty() { Ok(()) } else { manifest.commit(&edits) }
}

/// Marks unlisted tables as dropped. `remove_garbage` deletes their files.
fn drop_unlisted_tables(
    manifest: &Manifest,
    listed_tables: &[(TableId, KeyspaceId, TableOptions)],
) -> Result<()> {
    let state = manifest.state();
    let position = state.last_position();
    let listed_ids: BTreeSet<TableId> = listed_tables.iter().map(|(id, ..)| *id).collect();
    let unlisted_ids = state.tables.keys().filter(|id| !listed_ids.contains(id));
    let edits: Vec<Edit> =
        unlisted_ids.map(|&table| Edit::Table(table, TableEdit::Drop(position))).collect();
    if edits.is_empty() { Ok(()) } else { manifest.commit(&edits) }
}

/// Opens all SSTables of a table. If that lists its directory, adds the table to `orphans`.
///
/// Also returns an error for each file of the wrong length. Such a file keeps the manifest's copy of
/// its footer, without which a salvage could not find its blocks.
fn open_files(
    directory: &Directory,
    state: &ManifestState,
    table: TableId,
    cache: &BlockCache,
    orphans: &mut BTreeMap<TableId, Vec<String>>,
) -> Result<(OpenedSsTables, Vec<Error>)> {
    let Some(table_state) = state.tables.get(&table).filter(|table| !table.sstables.is_empty())
    else {
        return Ok(Default::default());
    };
    let (mut files, mut unreadable) = OpenedSsTables::default();
    let mut length_errors = Vec::new();
    let dir = directory.table_dir(table);
    if !directory.exists(&dir)? {
        let message = "table directory is missing with all of its SSTables; check that the volume is \
            mounted";
        return Err(Error::corrupt(message).at_file(&dir, None));
    }
    let entries: Vec<(String, Option<u64>)> = if table_state.sstables.size() <= LENGTH_CHECKS_MAX {
        list_dir(directory, &dir)?.into_iter().map(|entry| (entry.name, Some(entry.len))).collect()
    } else {
        list_names(directory, &dir)?.into_iter().map(|name| (name, None)).collect()
    };
    let disk = directory.disk.as_ref();
    // The manifest and the listing have the same order, so one pass matches them.
    let mut entries = entries.into_iter().peekable();
    let mut other_names = Vec::new();
    for (id, SsTableState { file_bytes, tokens, properties }) in &table_state.sstables {
        let name = file_name(*id);
        let path = dir.join(&name);
        while let Some((other, _)) = entries.next_if(|(other, _)| *other < name) {
            other_names.push(other);
        }
        let entry = entries.next_if(|(other, _)| *other == name);
        let open_result = match (properties, entry) {
            (Some(properties), Some((_, len))) => {
                if let Some(len) = len.filter(|len| len != file_bytes) {
                    keep_newer_format(SsTable::open(disk, &path, cache).map(drop))?;
                    let message = format!("SSTable has {len} bytes instead of {file_bytes}");
                    length_errors.push(Error::corrupt(message).at_file(&path, None));
                }
                SsTable::from_properties(disk, &path, cache, properties.clone(), None)
            }
            _ => SsTable::open(disk, &path, cache),
        };
        let open_result = open_result.and_then(|file| {
            if file.id() == *id && file.header().table == table && file.file_bytes() == *file_bytes
            {
                return Ok(file);
            }
            Err(Error::corrupt("SSTable does not match its manifest entry").at_file(&path, None))
        });
        match open_result {
            Ok(file) => files.push(file),
            Err(error) if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::NotFound) => {
                unreadable.push(Arc::new(UnreadableSsTable {
                    id: *id,
                    path,
                    file_bytes: *file_bytes,
                    tokens: tokens.unwrap_or(TokenRanges::WHOLE_RING),
                    kind: error.kind(),
                    cause: error.to_string(),
                }));
            }
            Err(error) => {
                return Err(error.context("opening an SSTable listed in the manifest"));
            }
        }
    }
    other_names.extend(entries.map(|(name, _)| name));
    orphans.insert(table, select_orphans(state, table, other_names));
    Ok(((files, unreadable), length_errors))
}

/// Deletes obsolete files, dropped tables' directories and orphan files.
fn remove_garbage(
    manifest: &Manifest,
    metrics: &Metrics,
    tables: &Tables,
    mut known_orphans: BTreeMap<TableId, Vec<String>>,
) -> Result<()> {
    let state = manifest.state();
    let directory = manifest.directory();
    let obsolete_dir = directory.obsolete_dir();
    if directory.exists(&obsolete_dir)? {
        let result = directory.disk.remove_dir_all(&obsolete_dir);
        result.map_err(|e| Error::io("removing obsolete files", &obsolete_dir, e))?;
    }
    for entry in list_dir(directory, &directory.tables_dir())? {
        let Some(table) = parse_table(&entry) else { continue };
        let path = directory.table_dir(table);
        if state.dropped.contains_key(&table) {
            let result = directory.disk.remove_dir_all(&path);
            result.map_err(|e| Error::io("removing a dropped table", &path, e))?;
            metrics.orphans_removed.add(1);
            continue;
        }
        let orphans = match known_orphans.remove(&table) {
            Some(orphans) => orphans,
            None => select_orphans(&state, table, list_names(directory, &path)?),
        };
        if orphans.is_empty() || tables.get(&table).is_some_and(|table| has_unreadable_file(table))
        {
            continue;
        }
        for name in orphans {
            let path = path.join(&name);
            let is_quarantined = parse_file_name(&name)
                .zip(state.tables.get(&table))
                .is_some_and(|(id, table)| table.quarantined.contains(&id));
            let quarantined_path = directory.quarantine_dir(table).join(&name);
            // It was missing when it was quarantined, and may be the only copy of its rows.
            if is_quarantined && !directory.exists(&quarantined_path)? {
                continue;
            }
            let result = directory.disk.remove(&path);
            result.map_err(|e| Error::io("removing an orphan", &path, e))?;
            metrics.orphans_removed.add(1);
        }
    }
    Ok(())
}

/// Opens each SSTable of `table` to find out.
fn has_unreadable_file(table: &Table) -> bool {
    let view = table.view.load();
    !view.unreadable.is_empty() || view.sstables().iter().any(|file| file.file().pin().is_err())
}

fn list_dir(directory: &Directory, path: &Path) -> Result<Vec<Entry>> {
    directory.disk.list(path).map_err(|error| Error::io("listing a directory", path, error))
}

fn list_names(directory: &Directory, path: &Path) -> Result<Vec<String>> {
    directory.disk.list_names(path).map_err(|error| Error::io("listing a directory", path, error))
}

fn parse_table(entry: &Entry) -> Option<TableId> {
    let is_table_dir = entry.is_dir && entry.name.len() == 8;
    is_table_dir.then(|| u32::from_str_radix(&entry.name, 16).ok().map(TableId)).flatten()
}

fn select_orphans(state: &ManifestState, table: TableId, mut names: Vec<String>) -> Vec<String> {
    names.retain(|name| is_orphan(state, table, name));
    names
}

/// Returns whether a file was written by this directory's engine but is not part of the table.
fn is_orphan(state: &ManifestState, table: TableId, name: &str) -> bool {
    let base_name = name.strip_suffix(UNFINISHED_SUFFIX).unwrap_or(name);
    let Some(id) = parse_file_name(base_name) else { return false };
    let is_live = state.tables.get(&table).is_some_and(|t| t.sstables.contains_key(&id));
    let is_unfinished = base_name.len() != name.len();
    state.is_own_id(&id) && (is_unfinished || !is_live)
}

fn open_log(
    manifest: &Manifest,
    options: &Options,
    disk: Arc<dyn Disk>,
    clock: Arc<dyn Clock>,
    random: Arc<dyn Random>,
) -> Result<(CommitLog, Replay)> {
    let state = manifest.state();
    let directory = manifest.directory();
    let path = log_dir(directory, options);
    if state.has_log && !directory.exists(&path)? && !options.skip_corrupt_log {
        return Err(Error::corrupt("the commit log is missing").at_file(&path, None));
    }
    for name in &state.log_files {
        let path = path.join(name);
        if !directory.exists(&path)? && !options.skip_corrupt_log {
            let message = "a commit log segment that existed at shutdown is missing";
            return Err(Error::corrupt(message).at_file(&path, None));
        }
    }
    if !state.log_files.is_empty() {
        // Clear the list, since segments may be recycled from now on.
        manifest.commit(&[Edit::LogClosed(Vec::new())])?;
    }
    let io_error = |error| Error::io("creating the commit log's directory", &path, error);
    disk.create_dir_all(&path).map_err(io_error)?;
    disk.sync_dir(&directory.path).map_err(io_error)?;
    let log_options = LogOptions {
        segment_bytes: options.segment_bytes,
        // The archive's backlog is limited in whole segments.
        starts_small: options.log_starts_small && options.archive_bytes_max == 0,
        durability: options.durability,
        skip_corrupt: options.skip_corrupt_log,
        min_position: state.last_position(),
        durable_position: state.log_durable,
        gaps: Some(state.log_gaps.clone()),
        ..LogOptions::default()
    };
    let (log, replay) = CommitLog::open(disk, &path, &log_options, random, clock)?;
    #[cfg(any(test, feature = "fault-injection"))]
    let log = log.with_injected_fault(options.injected_fault);
    if !state.has_log {
        manifest.commit(&[Edit::LogCreated])?;
    }
    let positions = log.gaps();
    if !positions.is_subset(&state.log_gaps) {
        // Record skipped segments as gaps, so that they are not reported again.
        manifest.commit(&[Edit::LogGaps(positions)])?;
    }
    Ok((log, replay))
}

fn log_dir(directory: &Directory, options: &Options) -> PathBuf {
    options.log_dir.clone().unwrap_or_else(|| directory.log_dir())
}

/// Lists the commit log's segment files, excluding spares.
pub(super) fn log_files(directory: &Directory, options: &Options) -> Result<Vec<String>> {
    let entries = list_dir(directory, &log_dir(directory, options))?;
    let segments = entries.into_iter().filter(|entry| entry.name.starts_with("segment-"));
    Ok(segments.map(|entry| entry.name).collect())
}
