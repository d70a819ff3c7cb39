//! Commands that flush and compact tables, and that inspect and control compactions.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;

use clap::Args;
use clap::builder::TypedValueParser;
use helenus_jobs::task::Task;
use helenus_node::data_dir::maintenance::MaintenanceError;
use helenus_node::managed::ManagedServices;
use helenus_node::reports::{ActiveCompaction, sstable_tasks, table_stats};
use helenus_schema::Table;
use helenus_storage::model::Token;
use helenus_storage::options::StrategyOptions;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::cli::args::{NodeArgs, only_value};
use crate::cli::error::CliResult;
use crate::cli::layout::{
    Columns, Out, SizeFormat, describe_running, format_remaining, write_columns,
};
use crate::command::{Command, Invoke, Reply, Scope, change_setting};
use crate::commands::tasks::{begin_table, spawn_task};
use crate::error::{AdminError, Result};
use crate::selection::{TableSelection, resolve_selection};

/// Compaction statistics (`nodetool compactionstats`).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CompactionStatsReport {
    /// Maximum number of concurrent compactions.
    pub concurrent_compactors: u64,
    /// Combined write rate limit in bytes per second, or `None` if unlimited.
    pub compaction_throughput: Option<u64>,
    /// Estimated number of pending compactions, by `keyspace.table`.
    pub pending_tasks: BTreeMap<String, u64>,
    /// Compactions completed since startup.
    pub compactions_completed: u64,
    /// Compactions that failed. They are retried.
    pub compactions_failed: u64,
    /// Compactions stopped by an operator.
    pub compactions_stopped: u64,
    /// SSTable bytes read by compactions.
    pub bytes_compacted: u64,
    /// Compactions and index builds in progress.
    pub active: Vec<ActiveCompaction>,
}

/// Show active and pending compactions, and index builds
#[derive(Debug, Default, Args, Serialize, Deserialize)]
#[command(after_help = "Examples:\n  helenus compactionstats")]
pub struct CompactionStats {
    #[command(flatten)]
    #[serde(skip)]
    sizes: SizeFormat,
}

impl Command for CompactionStats {
    const NAME: &str = "compactionstats";
    const ACCESS: Access = Access::Read;
    type Output = CompactionStatsReport;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let schema = node.store.metadata.schema();
        let engine = &node.store.engine;
        let metrics = engine.metrics();
        let pending = table_stats(engine, &schema).into_iter().filter_map(|(table, stats)| {
            let pending = stats.compactions_pending;
            (pending > 0).then(|| (format!("{}.{}", table.keyspace, table.name), pending))
        });
        Ok(Reply::Done(CompactionStatsReport {
            concurrent_compactors: node.maintenance.compactors as u64,
            compaction_throughput: Some(engine.compactions().rate()).filter(|rate| *rate > 0),
            pending_tasks: pending.collect(),
            compactions_completed: metrics.compactions.get(),
            compactions_failed: metrics.compaction_failures.get(),
            compactions_stopped: metrics.compactions_stopped.get(),
            bytes_compacted: metrics.compaction_bytes_read.get(),
            active: sstable_tasks(engine, &schema),
        }))
    }

    fn print(&self, out: Out<'_>, stats: Self::Output) -> io::Result<()> {
        let row = |name: &str, value: String| vec![name.to_owned(), value];
        let throughput = match stats.compaction_throughput {
            Some(rate) => format!("{:?}", rate as f64 / f64::from(1 << 20)),
            None => "throttling disabled (0)".to_owned(),
        };
        let mut rows = vec![
            row("concurrent compactors", stats.concurrent_compactors.to_string()),
            row("pending tasks", stats.pending_tasks.values().sum::<u64>().to_string()),
        ];
        let pending = stats.pending_tasks.iter();
        rows.extend(
            pending.map(|(name, count)| row(&name.replacen('.', " ", 1), count.to_string())),
        );
        rows.extend([
            row("compactions completed", stats.compactions_completed.to_string()),
            row("data compacted", self.sizes.number(stats.bytes_compacted)),
            row("compactions aborted", stats.compactions_stopped.to_string()),
            row("compactions failed", stats.compactions_failed.to_string()),
            row("compaction throughput (MiB/s)", throughput),
        ]);
        write_columns(out, &rows)?;
        if stats.active.is_empty() {
            return Ok(());
        }
        let mut columns = Columns::new(&stats.active);
        columns.add("id", &|task| task.id.clone());
        columns.add("compaction type", &|task| task.compaction_type.clone());
        columns.add("keyspace", &|task| task.keyspace.clone());
        columns.add("table", &|task| task.table.clone());
        columns.add("completed", &|task| self.sizes.number(task.completed));
        columns.add("total", &|task| self.sizes.number(task.total));
        columns.add("unit", &|_| "bytes".to_owned());
        columns.add("progress", &|task| {
            format!("{:.2}%", 100.0 * task.completed as f64 / task.total.max(1) as f64)
        });
        columns.write(out)?;
        let remaining =
            stats.active.iter().filter_map(|task| task.remaining_seconds).reduce(f64::max);
        let remaining = remaining.map_or_else(|| "n/a".to_owned(), format_remaining);
        writeln!(out, "active compaction remaining time  {remaining}")
    }
}

/// Flush memtables to SSTables and wait for completion
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(after_help = "Examples:\n  helenus flush\n  helenus flush shop\n  \
                        helenus flush shop orders customers")]
pub struct Flush {
    /// The tables to process.
    #[command(flatten)]
    #[serde(flatten)]
    pub tables: TableSelection,
}

impl Command for Flush {
    const NAME: &str = "flush";
    const ACCESS: Access = Access::Execute;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let tables = resolve_selection(&node.store.metadata.schema(), &self.tables)?;
        for table in tables {
            node.maintenance.flush(Some(table.id)).await?;
        }
        Ok(Reply::Done(()))
    }
}

/// Force a major compaction and wait for completion
#[derive(Debug, Default, Args, Serialize, Deserialize)]
#[command(
    after_help = "Purges tombstones older than gc_grace_seconds. A large table is compacted one \
        token range at a time and needs free disk space for one range.\n\nExamples:\n  \
        helenus compact shop orders\n  helenus compact\n  helenus compact --start-token \
        0 --end-token 4611686018427387904 shop\n  helenus compact --user-defined \
        helenus-data/engine/tables/00000400/c34d0bff901502800000000000000000.sst"
)]
pub struct Compact {
    /// The tables to process.
    #[command(flatten)]
    #[serde(flatten)]
    pub tables: TableSelection,
    /// Limits the compaction to SSTables that overlap the token range `(start, end]`.
    #[arg(skip)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tokens: Option<(i64, i64)>,
    /// First token of the range to compact (also -st)
    #[arg(long, value_name = "TOKEN", allow_hyphen_values = true)]
    #[serde(skip)]
    pub start_token: Option<i64>,
    /// Last token of the range to compact (also -et)
    #[arg(long, value_name = "TOKEN", allow_hyphen_values = true)]
    #[serde(skip)]
    pub end_token: Option<i64>,
    /// Treat the positional arguments as paths or file names of the SSTables to compact
    #[arg(long, conflicts_with_all = ["start_token", "end_token"], requires = "keyspace")]
    #[serde(skip)]
    pub user_defined: bool,
}

impl Command for Compact {
    const NAME: &str = "compact";
    const ACCESS: Access = Access::Execute;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        spawn_compaction(node, Self::NAME, &self.tables, Goal::Merge(self.tokens))
    }

    fn invoke(self, node: &NodeArgs) -> CliResult {
        if self.user_defined {
            let TableSelection { keyspace, tables } = self.tables;
            let files = keyspace.into_iter().chain(tables).collect();
            return node.execute(CompactFiles { files });
        }
        // nodetool's range includes its start; the request's includes only the minimum token.
        let tokens = self.start_token.or(self.end_token).map(|_| {
            let start = self.start_token.unwrap_or(i64::MIN).saturating_sub(1);
            (start, self.end_token.unwrap_or(i64::MAX))
        });
        node.execute(Compact { tokens, ..self })
    }
}

/// The purpose of a requested compaction.
#[derive(Clone, Copy)]
enum Goal {
    /// Merge the SSTables that overlap a token range, or all of them.
    Merge(Option<(i64, i64)>),
    /// Remove deleted data, but keep time windows apart so that they still expire as a whole.
    CollectGarbage,
}

async fn compact_table(
    node: &ManagedServices,
    table: &Table,
    goal: Goal,
) -> Result<(), MaintenanceError> {
    let has_windows =
        matches!(table.engine_options().compaction.strategy, StrategyOptions::TimeWindow(_));
    let maintenance = &node.maintenance;
    match goal {
        Goal::Merge(tokens) => maintenance.compact(table.id, tokens).await,
        Goal::CollectGarbage if has_windows => maintenance.compact_separately(table.id).await,
        Goal::CollectGarbage => maintenance.compact(table.id, None).await,
    }
}

/// Flushes and compacts each table. Cancellation stops the current table's compactions.
fn spawn_compaction(
    node: &Arc<ManagedServices>,
    kind: &'static str,
    selection: &TableSelection,
    goal: Goal,
) -> Result<Reply<()>> {
    let tables = resolve_selection(&node.store.metadata.schema(), selection)?;
    spawn_task(node, kind, selection.to_string(), move |node, task| async move {
        task.set_total(tables.len() as u64, "tables");
        for table in &tables {
            begin_table(&task, table)?;
            node.maintenance.flush(Some(table.id)).await?;
            await_compaction(&node, &task, table, compact_table(&node, table, goal)).await?;
        }
        node.maintenance.check_none_skipped(&|file| {
            let is_in_range = match goal {
                Goal::Merge(Some((start, end))) => file.intersects(Token(start), Token(end)),
                Goal::Merge(None) | Goal::CollectGarbage => true,
            };
            is_in_range && tables.iter().any(|table| table.id == file.table)
        })?;
        Ok(())
    })
}

/// Advances `task` once `compaction` has completed. Cancellation stops the table's compactions.
async fn await_compaction(
    node: &ManagedServices,
    task: &Task,
    table: &Table,
    compaction: impl Future<Output = Result<(), MaintenanceError>>,
) -> Result<()> {
    let Some(outcome) = task.unless_cancelled(compaction).await else {
        node.store.engine.compactions().stop(Some(table.id))?;
        return Err(AdminError::TablesSkipped);
    };
    outcome?;
    task.advance(1);
    Ok(())
}

/// Remove deleted and overwritten data, and wait for completion
#[derive(Debug, Default, Args, Serialize, Deserialize)]
#[command(
    after_help = "Runs a major compaction, except that each SSTable of a table with time windows is \
    rewritten by itself. Tombstones stay until gc_grace_seconds have passed and, with more \
    than one replica, a repair has covered them.\n\nExamples:\n  helenus garbagecollect \
    shop orders"
)]
pub struct GarbageCollect {
    /// The tables to process.
    #[command(flatten)]
    #[serde(flatten)]
    pub tables: TableSelection,
    /// Has no effect: cells are always removed too
    #[arg(short, long, value_parser = ["ROW", "CELL"], ignore_case = true)]
    #[serde(skip)]
    pub granularity: Option<String>,
    /// Has no effect: compaction.concurrent_compactors applies
    #[arg(short, long)]
    #[serde(skip)]
    pub jobs: Option<u32>,
}

impl Command for GarbageCollect {
    const NAME: &str = "garbagecollect";
    const ACCESS: Access = Access::Execute;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        spawn_compaction(node, Self::NAME, &self.tables, Goal::CollectGarbage)
    }
}

/// Rewrite the SSTables that are not in the current format
#[derive(Debug, Default, Args, Serialize, Deserialize)]
#[command(
    after_help = "Converts this node's data to column blocks without waiting for compaction. Each \
    SSTable is rewritten by itself, so time windows stay apart and the disk needs room for one \
    file. If the command is cancelled, run it again to continue.\n\nExamples:\n  \
    helenus upgradesstables\n  helenus upgradesstables --include-all-sstables shop orders"
)]
pub struct UpgradeSsTables {
    /// The tables to process.
    #[command(flatten)]
    #[serde(flatten)]
    pub tables: TableSelection,
    /// Also rewrite the SSTables in the current format, to apply a new compression option
    #[arg(short = 'a', long)]
    #[serde(default)]
    pub include_all_sstables: bool,
    /// Has no effect: one SSTable is rewritten at a time
    #[arg(short, long)]
    #[serde(skip)]
    pub jobs: Option<u32>,
}

impl Command for UpgradeSsTables {
    const NAME: &str = "upgradesstables";
    const ACCESS: Access = Access::Execute;
    /// The number of SSTables that were rewritten.
    type Output = u64;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let tables = resolve_selection(&node.store.metadata.schema(), &self.tables)?;
        let engine = &node.store.engine;
        // The files are chosen once, because flushes keep adding others in the row format.
        let mut selected = Vec::new();
        for table in tables {
            let files: BTreeSet<String> = if self.include_all_sstables {
                let files = engine.statistics().table_files(table.id);
                files.into_iter().map(|(name, _)| name).collect()
            } else {
                engine.sstables_to_upgrade(table.id).into_iter().collect()
            };
            selected.push((table, files));
        }
        // Rewrites the selected files. Cancellation stops the current table's compactions.
        spawn_task(node, "upgradesstables", self.tables.to_string(), |node, task| async move {
            let engine = &node.store.engine;
            let total = selected.iter().map(|(_, files)| files.len() as u64).sum();
            task.set_total(total, "files");
            let mut skipped = 0;
            for (table, files) in &selected {
                for file in files {
                    begin_table(&task, table)?;
                    let rewrite = node.maintenance.rewrite_sstable(file.clone());
                    await_compaction(&node, &task, table, rewrite).await?;
                }
                // A compaction request leaves out the files that are known to be corrupt.
                let remaining = engine.statistics().table_files(table.id);
                skipped += remaining.iter().filter(|(name, _)| files.contains(name)).count();
            }
            // The format of an unreadable file is unknown, so it counts as selected.
            node.maintenance.check_none_skipped(&|file| {
                let Some((_, names)) = selected.iter().find(|(table, _)| table.id == file.table)
                else {
                    return false;
                };
                file.is_unreadable || names.iter().any(|name| file.path.ends_with(name))
            })?;
            if skipped > 0 {
                return Err(AdminError::SsTablesNotRewritten(skipped));
            }
            Ok(total)
        })
    }

    fn print(&self, out: Out<'_>, count: Self::Output) -> io::Result<()> {
        writeln!(out, "SSTables rewritten: {count}")
    }
}

/// Pauses or resumes the automatic compaction of existing tables until the next restart.
#[derive(Debug, Serialize, Deserialize)]
pub struct SetAutoCompaction {
    /// The tables.
    pub selection: TableSelection,
    /// Whether to resume it.
    pub enabled: bool,
}

impl Command for SetAutoCompaction {
    const NAME: &str = "setautocompaction";
    const ACCESS: Access = Access::Execute;
    const SCOPE: Scope<Self> = Scope::Setting;
    const IS_ALLOWED_WHILE_STARTING: bool = true;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        for table in resolve_selection(&node.store.metadata.schema(), &self.selection)? {
            node.maintenance.set_compaction_paused(table.id, !self.enabled)?;
        }
        tracing::info!(tables = %self.selection, enabled = self.enabled, "automatic compaction changed");
        Ok(Reply::Done(()))
    }
}

/// Resume automatic compaction, unless a table's options disable it
#[derive(Debug, Args)]
pub(crate) struct EnableAutoCompactionArgs {
    #[command(flatten)]
    tables: TableSelection,
}

impl Invoke for EnableAutoCompactionArgs {
    fn invoke(self, node: &NodeArgs) -> CliResult {
        node.execute(SetAutoCompaction { selection: self.tables, enabled: true })
    }
}

/// Stop starting automatic compactions until the next restart
#[derive(Debug, Args)]
#[command(
    after_help = "Running compactions continue, and `helenus compact` still works. Tables that are \
    created later are not affected.\n\nExamples:\n  helenus disableautocompaction shop orders"
)]
pub(crate) struct DisableAutoCompactionArgs {
    #[command(flatten)]
    tables: TableSelection,
}

impl Invoke for DisableAutoCompactionArgs {
    fn invoke(self, node: &NodeArgs) -> CliResult {
        node.execute(SetAutoCompaction { selection: self.tables, enabled: false })
    }
}

/// Whether a table is compacted automatically.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AutoCompactionStatus {
    /// The keyspace.
    pub keyspace: String,
    /// The table.
    pub table: String,
    /// False if an operator or the table's options have disabled automatic compaction.
    pub running: bool,
}

/// Show whether tables are compacted automatically
#[derive(Debug, Default, Args, Serialize, Deserialize)]
pub struct StatusAutoCompaction {
    /// The tables to process.
    #[command(flatten)]
    #[serde(flatten)]
    pub tables: TableSelection,
    /// Show the status of each table
    #[arg(short, long)]
    #[serde(skip)]
    pub all: bool,
}

impl Command for StatusAutoCompaction {
    const NAME: &str = "statusautocompaction";
    const ACCESS: Access = Access::Read;
    type Output = Vec<AutoCompactionStatus>;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let mut statuses = Vec::new();
        for table in resolve_selection(&node.store.metadata.schema(), &self.tables)? {
            if let Some(running) = node.maintenance.compacts_automatically(table.id)? {
                let keyspace = table.keyspace.clone();
                let table = table.name.clone();
                statuses.push(AutoCompactionStatus { keyspace, table, running });
            }
        }
        Ok(Reply::Done(statuses))
    }

    fn print(&self, out: Out<'_>, tables: Self::Output) -> io::Result<()> {
        if self.all {
            let mut columns = Columns::new(&tables);
            columns.add("Keyspace", &|table| table.keyspace.clone());
            columns.add("Table", &|table| table.table.clone());
            columns.add("Status", &|table| describe_running(table.running).to_owned());
            return columns.write(out);
        }
        let are_all_running = tables.iter().all(|table| table.running);
        if !are_all_running && tables.iter().any(|table| table.running) {
            return writeln!(out, "partially running");
        }
        writeln!(out, "{}", describe_running(are_all_running))
    }
}

/// Compacts the given SSTables, grouped by table, and waits for completion.
#[derive(Debug, Serialize, Deserialize)]
pub struct CompactFiles {
    /// SSTable paths or file names.
    pub files: Vec<String>,
}

impl Command for CompactFiles {
    const NAME: &str = "compactfiles";
    const ACCESS: Access = Access::Superuser;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        node.maintenance.compact_files(&self.files).await?;
        node.maintenance.check_none_skipped(&|file| {
            self.files.iter().any(|named| Path::new(named).file_name() == file.path.file_name())
        })?;
        Ok(Reply::Done(()))
    }
}

/// Stop running compactions
#[derive(Debug, Default, Args, Serialize, Deserialize)]
#[command(
    after_help = "Partial output is discarded. Compactions resume after one minute; to prevent that, \
    run `helenus disableautocompaction` first.\n\nExamples:\n  helenus stop COMPACTION"
)]
pub struct StopCompaction {
    /// Type of operation to stop
    #[arg(value_name = "COMPACTION", value_parser = only_value("COMPACTION"))]
    #[serde(skip)]
    operation: String,
}

impl Command for StopCompaction {
    const NAME: &str = "stopcompaction";
    const ACCESS: Access = Access::Execute;
    /// The number of compactions that were stopped.
    type Output = usize;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let stopped = node.store.engine.compactions().stop(None)?;
        tracing::warn!(stopped, "compactions stopped; resuming in one minute");
        Ok(Reply::Done(stopped))
    }
}

/// Set the total compaction throughput limit until the next reload or restart
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(after_help = "To persist the limit, configure compaction.throughput.\n\n\
                        Examples:\n  helenus setcompactionthroughput 64\n  \
                        helenus setcompactionthroughput 0")]
pub struct SetCompactionThroughput {
    // The command line takes MiB/s, and the request holds bytes.
    /// Limit in MiB/s; 0 disables throttling
    #[arg(id = "mib_per_second", value_name = "MIB_PER_SECOND")]
    #[arg(value_parser = clap::value_parser!(u32).map(|mib| u64::from(mib) << 20))]
    pub bytes_per_second: u64,
}

impl Command for SetCompactionThroughput {
    const NAME: &str = "setcompactionthroughput";
    const ACCESS: Access = Access::Execute;
    const SCOPE: Scope<Self> = Scope::Setting;
    const IS_ALLOWED_WHILE_STARTING: bool = true;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        change_setting(node, "compaction.throughput", &self.bytes_per_second.to_string()).await?;
        tracing::info!(bytes_per_second = self.bytes_per_second, "compaction throughput changed");
        Ok(Reply::Done(()))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn compactionstats_shows_progress_and_remaining_time() {
        let mut out = Vec::new();
        let stats = json!({
            "concurrent_compactors": 2, "compaction_throughput": 67_108_864,
            "pending_tasks": {"shop.orders": 3}, "compactions_completed": 5, "compactions_failed": 0,
            "compactions_stopped": 0, "bytes_compacted": 2048,
            "active": [{
                "id": "x", "compaction_type": "compaction", "keyspace": "shop", "table": "orders",
                "sstables": 4, "completed": 1024, "total": 4096, "remaining_seconds": 3724.2,
            }],
        });
        let sizes = SizeFormat { human_readable: true };
        CompactionStats { sizes }.print(&mut out, serde_json::from_value(stats).unwrap()).unwrap();
        let out = String::from_utf8(out).unwrap();
        for line in [
            "compaction throughput (MiB/s)  64.0\n",
            "pending tasks                  3\n",
            "shop orders                    3\n",
            "x   compaction       shop      orders  1.00 KiB   4.00 KiB  bytes  25.00%\n",
            "active compaction remaining time  1h02m05s\n",
        ] {
            assert!(out.contains(line), "{line}{out}");
        }
    }
}
