//! The `verify`, `scrub` and `quarantine` commands.

use std::io;
use std::sync::Arc;

use clap::Args;
use helenus_jobs::task::Task;
use helenus_node::data_dir::store::LocalStore;
use helenus_node::managed::ManagedServices;
use helenus_node::recovery::corruption::RecoveryError;
use helenus_schema::Table;
use helenus_storage::SalvageMode;
use helenus_storage::model::Token;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::cli::layout::Out;
use crate::command::{Command, Reply, run_blocking};
use crate::commands::tasks::{begin_table, spawn_task};
use crate::error::{AdminError, Result};
use crate::selection::{TableSelection, resolve_selection};

/// The result of `scrub`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ScrubReport {
    /// The number of SSTables that were verified.
    pub sstables_verified: usize,
    /// The corrupt SSTables that were rewritten.
    pub rewritten: Vec<ScrubbedSsTable>,
    /// The errors in index files, which are being rebuilt.
    pub corrupt_index_files: Vec<String>,
    /// For each `keyspace.table`, the ranges that were waiting for a repair but have no other
    /// replica, and are now served as they are.
    pub accepted_ranges: Vec<(String, Vec<(i64, i64)>)>,
}

/// A corrupt SSTable that was replaced by its readable part. Token ranges are inclusive.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ScrubbedSsTable {
    /// The table, as `keyspace.table`.
    pub table: String,
    /// The new path of the original file.
    pub original: String,
    /// Rows that were kept.
    pub rows_salvaged: u64,
    /// Rows that were unreadable, if known.
    pub rows_lost: Option<u64>,
    /// The ranges in which data was unreadable.
    pub lost_ranges: Vec<(i64, i64)>,
    /// The part of `lost_ranges` that is being repaired from other replicas.
    pub repairing_ranges: Vec<(i64, i64)>,
}

pub(crate) fn token_pairs(ranges: &[(Token, Token)]) -> Vec<(i64, i64)> {
    ranges.iter().map(|(first, last)| (first.0, last.0)).collect()
}

/// Verify SSTables and index files in full and report corrupt files
#[derive(Debug, Default, Args, Serialize, Deserialize)]
#[command(
    after_help = "Runs in the background while the node serves requests. Memtables are not checked. \
    Exits with 1 if corruption is found.\n\nExamples:\n  helenus verify\n  helenus \
    verify shop orders"
)]
pub struct Verify {
    /// The tables to process.
    #[command(flatten)]
    #[serde(flatten)]
    pub tables: TableSelection,
    /// Has no effect: all data is always read
    #[arg(short, long)]
    #[serde(skip)]
    pub extended_verify: bool,
    /// Has no effect: verification is always enabled
    #[arg(short, long)]
    #[serde(skip)]
    pub force: bool,
}

impl Command for Verify {
    const NAME: &str = "verify";
    const ACCESS: Access = Access::Execute;
    /// The number of SSTables. An error lists the corrupt files.
    type Output = usize;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let tables = resolve_selection(&node.store.metadata.schema(), &self.tables)?;
        spawn_task(node, "verify", self.tables.to_string(), |node, task| async move {
            verify_tables(&node, &tables, &task).await
        })
    }
}

/// Verifies the tables' SSTables in full and returns their number.
async fn verify_tables(
    node: &ManagedServices,
    tables: &[Arc<Table>],
    task: &Task,
) -> Result<usize> {
    let engine = &node.store.engine;
    let mut sstable_count = 0;
    let mut details = Vec::new();
    let mut index_details = Vec::new();
    task.set_total(tables.len() as u64, "tables");
    for table in tables {
        begin_table(task, table)?;
        sstable_count += engine.statistics().table_files(table.id).len();
        let quarantined_before = engine.integrity().quarantined_count(table.id);
        node.maintenance.verify(table.id).await?;
        let corrupt =
            engine.integrity().corrupt_sstables().into_iter().filter(|file| file.table == table.id);
        details.extend(corrupt.map(|file| format!("  {}: {}", file.path.display(), file.cause)));
        let name = format!("{}.{}", table.keyspace, table.name);
        let quarantined = quarantined_before..engine.integrity().quarantined_count(table.id);
        details.extend(quarantined.map(|_| format!("  an SSTable of {name}, now quarantined")));
        for error in engine.integrity().corrupt_index_files(table.id) {
            index_details.push(format!("  an index file of {name}, now being rebuilt: {error}"));
        }
        task.advance(1);
    }
    let corrupt = details.len();
    details.append(&mut index_details);
    if details.is_empty() {
        return Ok(sstable_count);
    }
    if corrupt == 0 {
        return Err(AdminError::CorruptIndexFiles(details.join("\n")));
    }
    Err(AdminError::CorruptSsTables { corrupt, verified: sstable_count, details })
}

/// Rewrite corrupt SSTables without their unreadable blocks
#[derive(Debug, Default, Args, Serialize, Deserialize)]
#[command(
    after_help = "Verifies every SSTable, replaces each corrupt one with its readable part, and \
    moves the original to DATA_DIR/engine/quarantine. Lost ranges are repaired from other \
    replicas. Where there is none, the loss is accepted: rows are missing, and rows that they \
    deleted may reappear.\n\nExamples:\n  helenus scrub\n  helenus scrub shop orders"
)]
pub struct Scrub {
    /// The tables to process.
    #[command(flatten)]
    #[serde(flatten)]
    pub tables: TableSelection,
    /// Has no effect: unreadable blocks are always skipped
    #[arg(short, long)]
    #[serde(skip)]
    pub skip_corrupted: bool,
}

impl Command for Scrub {
    const NAME: &str = "scrub";
    const ACCESS: Access = Access::Execute;
    type Output = ScrubReport;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let tables = resolve_selection(&node.store.metadata.schema(), &self.tables)?;
        spawn_task(node, "scrub", self.tables.to_string(), |node, task| async move {
            scrub(&node, &tables, &task).await
        })
    }

    fn print(&self, out: Out<'_>, report: Self::Output) -> io::Result<()> {
        let verified = report.sstables_verified;
        let rewritten = report.rewritten.len();
        writeln!(out, "Verified {verified} SSTables and rewrote {rewritten}.")?;
        for error in report.corrupt_index_files {
            writeln!(out, "Rebuilding an index file: {error}")?;
        }
        for file in report.rewritten {
            let lost = file.rows_lost.map_or("all".to_owned(), |rows| rows.to_string());
            writeln!(out, "{}: salvaged {} rows, lost {lost}", file.table, file.rows_salvaged)?;
            writeln!(out, "  Original: {}", file.original)?;
            for (first, last) in &file.lost_ranges {
                writeln!(out, "  Data was lost in tokens {first} to {last}")?;
            }
            if file.lost_ranges.iter().any(|range| !file.repairing_ranges.contains(range)) {
                writeln!(out, "  Deleted rows and older values may have reappeared there")?;
            }
            if !file.repairing_ranges.is_empty() {
                writeln!(out, "  Repairing from other replicas; see `helenus tasks`")?;
            }
        }
        for (table, ranges) in report.accepted_ranges {
            for (first, last) in ranges {
                writeln!(out, "{table}: accepted the earlier loss in tokens {first} to {last}")?;
            }
        }
        Ok(())
    }
}

/// Verifies the tables and rewrites their corrupt SSTables. Blocks on disk I/O.
async fn scrub(node: &ManagedServices, tables: &[Arc<Table>], task: &Task) -> Result<ScrubReport> {
    let store = &node.store;
    let mut report = ScrubReport::default();
    task.set_total(tables.len() as u64, "tables");
    for table in tables {
        begin_table(task, table)?;
        let name = format!("{}.{}", table.keyspace, table.name);
        let files = || store.engine.statistics().table_files(table.id);
        report.sstables_verified += files().len();
        let verification = task.unless_cancelled(node.maintenance.verify(table.id)).await;
        verification.ok_or(RecoveryError::Cancelled)??;
        report.corrupt_index_files.extend(store.engine.integrity().corrupt_index_files(table.id));
        let corrupt_files = store.engine.integrity().corrupt_sstables().into_iter();
        for file in corrupt_files.filter(|file| file.table == table.id) {
            let path = file.path.display().to_string();
            let prepared = store.prepare_quarantine(&path, SalvageMode::SkipUnreadable, task);
            let outcome = match prepared {
                Ok(quarantine) if quarantine.is_intact() => continue,
                prepared => prepared.and_then(|quarantine| store.commit_quarantine(quarantine)),
            };
            let outcome = match outcome {
                // Automatic recovery or a truncation has removed the file.
                Err(_) if !files().iter().any(|(name, _)| file.path.ends_with(name)) => {
                    continue;
                }
                outcome => outcome?,
            };
            report.rewritten.push(ScrubbedSsTable {
                table: name.clone(),
                original: outcome.path.display().to_string(),
                rows_salvaged: outcome.rows_salvaged,
                rows_lost: outcome.rows_lost,
                lost_ranges: token_pairs(&outcome.lost),
                repairing_ranges: token_pairs(&outcome.incomplete),
            });
        }
        let accepted = token_pairs(&store.accept_data_loss(table.id)?);
        if !accepted.is_empty() {
            tracing::warn!(table = name, ranges = accepted.len(), "data loss accepted");
            report.accepted_ranges.push((name, accepted));
        }
        task.advance(1);
    }
    Ok(report)
}

/// Remove corrupt SSTables from service without deleting the files
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(
    after_help = "Corrupt SSTables are reported in the log and by `helenus info` and `helenus \
    tablestats`; prefer `helenus scrub`, which keeps their readable part. The file's \
    token range is repaired from other replicas. Where there is none, data stored only in \
    that file is missing and rows that it deleted may reappear. The file is moved to \
    DATA_DIR/engine/quarantine.\n\nExamples:\n  helenus quarantine \
    helenus-data/engine/tables/00000400/c34d0bff901502800000000000000000.sst"
)]
pub struct Quarantine {
    /// Paths or file names of the SSTables
    #[arg(required = true, value_name = "FILE")]
    pub files: Vec<String>,
}

impl Command for Quarantine {
    const NAME: &str = "quarantine";
    const ACCESS: Access = Access::Superuser;
    type Output = Vec<String>;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let files = self.files.clone();
        Ok(Reply::Done(run_blocking(node, move |store| quarantine(store, &files)).await?))
    }

    fn print(&self, out: Out<'_>, paths: Self::Output) -> io::Result<()> {
        paths.iter().try_for_each(|path| writeln!(out, "Quarantined: {path}"))
    }
}

/// Quarantines the given SSTables and returns their new paths. Blocks on disk I/O.
fn quarantine(store: &LocalStore, files: &[String]) -> Result<Vec<String>> {
    let quarantine = |file: &String| {
        let quarantine = store.prepare_quarantine(file, SalvageMode::Discard, &Task::detached())?;
        Ok(store.commit_quarantine(quarantine)?.path.display().to_string())
    };
    files.iter().map(quarantine).collect()
}
