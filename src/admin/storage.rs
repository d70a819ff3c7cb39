//! Commands that flush, compact and verify SSTables.

use std::io;

use clap::{Args, Subcommand};
use helenus_admin::{
    AutoCompactionStatus, Compact, CompactFiles, CompactionStats, CompactionStatsReport, Flush,
    GarbageCollect, Quarantine, RebuildIndex, Scrub, ScrubReport, SetAutoCompaction,
    SetCompactionThroughput, StatusAutoCompaction, StopCompaction, Verify,
};

use super::Topic;
use super::args::{NodeArgs, TableArgs};
use super::layout::{Out, SizeFormat, format_remaining, header_row, write_columns};
use super::nodetool::only_value;

pub(crate) const TOPIC: Topic = Topic {
    has_command: StorageCommand::has_subcommand,
    nodetool_commands: &[
        ("flush", &[]),
        ("compact", &["-s", "--split-output", "--partition"]),
        ("garbagecollect", &[]),
        ("disableautocompaction", &[]),
        ("enableautocompaction", &[]),
        ("statusautocompaction", &[]),
        ("compactionstats", &["-V", "--vtable"]),
        ("stop", &["-id", "--compaction-id"]),
        ("setcompactionthroughput", &[]),
        (
            "verify",
            &[
                "-c",
                "--check-version",
                "-d",
                "--dfp",
                "-q",
                "--quick",
                "-r",
                "--rsc",
                "-t",
                "--check-tokens",
            ],
        ),
        (
            "scrub",
            &["-n", "--no-validate", "-ns", "--no-snapshot", "-r", "--reinsert-overflowed-ttl"],
        ),
        ("rebuild_index", &[]),
    ],
};

#[derive(Debug, Subcommand)]
pub(crate) enum StorageCommand {
    /// Flush memtables to SSTables and wait for completion
    #[command(after_help = "Examples:\n  helenus flush\n  helenus flush shop\n  \
                            helenus flush shop orders customers")]
    Flush {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        tables: TableArgs,
    },
    /// Force a major compaction and wait for completion
    #[command(
        after_help = "Purges tombstones older than gc_grace_seconds. A large table is compacted one \
            token range at a time and needs free disk space for one range.\n\nExamples:\n  \
            helenus compact shop orders\n  helenus compact\n  helenus compact --start-token \
            0 --end-token 4611686018427387904 shop\n  helenus compact --user-defined \
            helenus-data/engine/tables/00000400/c34d0bff901502800000000000000000.sst"
    )]
    Compact {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        args: CompactArgs,
    },
    /// Remove deleted and overwritten data, and wait for completion
    #[command(
        after_help = "Runs a major compaction, except that each SSTable of a table with time windows is \
        rewritten by itself. Tombstones stay until gc_grace_seconds have passed and, with more \
        than one replica, a repair has covered them.\n\nExamples:\n  helenus garbagecollect \
        shop orders"
    )]
    Garbagecollect {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        tables: TableArgs,
        /// Has no effect: cells are always removed too
        #[arg(short, long, value_parser = ["ROW", "CELL"], ignore_case = true)]
        granularity: Option<String>,
        /// Has no effect: compaction.concurrent_compactors applies
        #[arg(short, long)]
        jobs: Option<u32>,
    },
    /// Stop starting automatic compactions until the next restart
    #[command(
        after_help = "Running compactions continue, and `helenus compact` still works. Tables that are \
        created later are not affected.\n\nExamples:\n  helenus disableautocompaction shop orders"
    )]
    Disableautocompaction {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        tables: TableArgs,
    },
    /// Resume automatic compaction, unless a table's options disable it
    Enableautocompaction {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        tables: TableArgs,
    },
    /// Show whether tables are compacted automatically
    Statusautocompaction {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        tables: TableArgs,
        /// Show the status of each table
        #[arg(short, long)]
        all: bool,
    },
    /// Show active and pending compactions, and index builds
    #[command(after_help = "Examples:\n  helenus compactionstats")]
    Compactionstats {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        sizes: SizeFormat,
    },
    /// Stop running compactions
    #[command(
        after_help = "Partial output is discarded. Compactions resume after one minute; to prevent that, \
        run `helenus disableautocompaction` first.\n\nExamples:\n  helenus stop COMPACTION"
    )]
    Stop {
        #[command(flatten)]
        node: NodeArgs,
        /// Type of operation to stop
        #[arg(value_name = "COMPACTION", value_parser = only_value("COMPACTION"))]
        operation: String,
    },
    /// Set the total compaction throughput limit until the next reload or restart
    #[command(after_help = "To persist the limit, configure compaction.throughput.\n\n\
                            Examples:\n  helenus setcompactionthroughput 64\n  \
                            helenus setcompactionthroughput 0")]
    Setcompactionthroughput {
        #[command(flatten)]
        node: NodeArgs,
        /// Limit in MiB/s; 0 disables throttling
        mib_per_second: u32,
    },
    /// Verify SSTables and index files in full and report corrupt files
    #[command(
        after_help = "Runs in the background while the node serves requests. Memtables are not checked. \
        Exits with 1 if corruption is found.\n\nExamples:\n  helenus verify\n  helenus \
        verify shop orders"
    )]
    Verify {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        tables: TableArgs,
        /// Has no effect: all data is always read
        #[arg(short, long)]
        extended_verify: bool,
        /// Has no effect: verification is always enabled
        #[arg(short, long)]
        force: bool,
    },
    /// Rewrite corrupt SSTables without their unreadable blocks
    #[command(
        after_help = "Verifies every SSTable, replaces each corrupt one with its readable part, and \
        moves the original to DATA_DIR/engine/quarantine. Lost ranges are repaired from other \
        replicas. Where there is none, the loss is accepted: rows are missing, and rows that they \
        deleted may reappear.\n\nExamples:\n  helenus scrub\n  helenus scrub shop orders"
    )]
    Scrub {
        #[command(flatten)]
        node: NodeArgs,
        #[command(flatten)]
        tables: TableArgs,
        /// Has no effect: unreadable blocks are always skipped
        #[arg(short, long)]
        skip_corrupted: bool,
    },
    /// Remove corrupt SSTables from service without deleting the files
    #[command(
        after_help = "Corrupt SSTables are reported in the log and by `helenus info` and `helenus \
        tablestats`; prefer `helenus scrub`, which keeps their readable part. The file's \
        token range is repaired from other replicas. Where there is none, data stored only in \
        that file is missing and rows that it deleted may reappear. The file is moved to \
        DATA_DIR/engine/quarantine.\n\nExamples:\n  helenus quarantine \
        helenus-data/engine/tables/00000400/c34d0bff901502800000000000000000.sst"
    )]
    Quarantine {
        #[command(flatten)]
        node: NodeArgs,
        /// Paths or file names of the SSTables
        #[arg(required = true, value_name = "FILE")]
        files: Vec<String>,
    },
    /// Rebuild the secondary indexes of a table on this node
    #[command(
        name = "rebuild_index",
        after_help = "Rarely needed: missing and corrupt index files are rebuilt automatically. The \
        indexes of a table share their files, so all of them are rebuilt. Queries remain complete \
        meanwhile, but are slower.\n\nExamples:\n  helenus rebuild_index shop orders\n  helenus \
        rebuild_index shop orders orders_status_idx"
    )]
    RebuildIndex {
        #[command(flatten)]
        node: NodeArgs,
        /// Keyspace name
        keyspace: String,
        /// Table name
        table: String,
        /// Index names, which must exist
        #[arg(value_name = "INDEX", value_delimiter = ',')]
        indexes: Vec<String>,
    },
}

impl StorageCommand {
    pub(super) fn run(self) -> Result<(), String> {
        match self {
            Self::Flush { node, tables } => node.execute(Flush(tables.into())),
            Self::Compact { node, args } => compact(&node, args),
            Self::Garbagecollect { node, tables, .. } => {
                node.execute(GarbageCollect(tables.into()))
            }
            Self::Disableautocompaction { node, tables } => {
                node.execute(SetAutoCompaction { selection: tables.into(), enabled: false })
            }
            Self::Enableautocompaction { node, tables } => {
                node.execute(SetAutoCompaction { selection: tables.into(), enabled: true })
            }
            Self::Statusautocompaction { node, tables, all } => {
                let write = if all { write_each_autocompaction } else { write_autocompaction };
                node.execute_and_print(StatusAutoCompaction(tables.into()), write)
            }
            Self::Compactionstats { node, sizes } => node
                .execute_and_print(CompactionStats, |out, stats| {
                    write_compactionstats(out, stats, sizes)
                }),
            Self::Stop { node, .. } => node.execute(StopCompaction),
            Self::Setcompactionthroughput { node, mib_per_second } => {
                let bytes_per_second = u64::from(mib_per_second) << 20;
                node.execute(SetCompactionThroughput { bytes_per_second })
            }
            Self::Verify { node, tables, .. } => node.execute(Verify(tables.into())),
            Self::Scrub { node, tables, .. } => {
                node.execute_and_print(Scrub(tables.into()), write_scrub)
            }
            Self::Quarantine { node, files } => {
                node.execute_and_print(Quarantine { files }, write_quarantine)
            }
            Self::RebuildIndex { node, keyspace, table, indexes } => {
                node.execute(RebuildIndex { keyspace, table, indexes })
            }
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct CompactArgs {
    #[command(flatten)]
    tables: TableArgs,
    /// First token of the range to compact (also -st)
    #[arg(long, value_name = "TOKEN", allow_hyphen_values = true)]
    start_token: Option<i64>,
    /// Last token of the range to compact (also -et)
    #[arg(long, value_name = "TOKEN", allow_hyphen_values = true)]
    end_token: Option<i64>,
    /// Treat the positional arguments as paths or file names of the SSTables to compact
    #[arg(long, conflicts_with_all = ["start_token", "end_token"], requires = "keyspace")]
    user_defined: bool,
}

fn compact(node: &NodeArgs, args: CompactArgs) -> Result<(), String> {
    let TableArgs { keyspace, tables } = args.tables;
    if args.user_defined {
        let files = keyspace.into_iter().chain(tables).collect();
        return node.execute(CompactFiles { files });
    }
    // nodetool's range includes its start; the request's includes only the minimum token.
    let tokens = args.start_token.or(args.end_token).map(|_| {
        let start = args.start_token.unwrap_or(i64::MIN).saturating_sub(1);
        (start, args.end_token.unwrap_or(i64::MAX))
    });
    node.execute(Compact { keyspace, tables, tokens })
}

fn write_autocompaction(out: Out<'_>, tables: Vec<AutoCompactionStatus>) -> io::Result<()> {
    let status = if tables.iter().all(|table| table.running) {
        "running"
    } else if tables.iter().any(|table| table.running) {
        "partially running"
    } else {
        "not running"
    };
    writeln!(out, "{status}")
}

fn write_each_autocompaction(out: Out<'_>, tables: Vec<AutoCompactionStatus>) -> io::Result<()> {
    let mut rows = vec![header_row(["Keyspace", "Table", "Status"])];
    for AutoCompactionStatus { keyspace, table, running } in tables {
        let status = if running { "running" } else { "not running" };
        rows.push(vec![keyspace, table, status.to_owned()]);
    }
    write_columns(out, &rows)
}

fn write_scrub(out: Out<'_>, report: ScrubReport) -> io::Result<()> {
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
        for (first, last) in file.lost_ranges {
            writeln!(out, "  Data was lost in tokens {first} to {last}")?;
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

fn write_quarantine(out: Out<'_>, paths: Vec<String>) -> io::Result<()> {
    paths.iter().try_for_each(|path| writeln!(out, "Quarantined: {path}"))
}

fn write_compactionstats(
    out: Out<'_>,
    stats: CompactionStatsReport,
    sizes: SizeFormat,
) -> io::Result<()> {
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
    rows.extend(pending.map(|(name, count)| row(&name.replacen('.', " ", 1), count.to_string())));
    rows.extend([
        row("compactions completed", stats.compactions_completed.to_string()),
        row("data compacted", sizes.number(stats.bytes_compacted)),
        row("compactions aborted", stats.compactions_stopped.to_string()),
        row("compactions failed", stats.compactions_failed.to_string()),
        row("compaction throughput (MiB/s)", throughput),
    ]);
    write_columns(out, &rows)?;
    if stats.active.is_empty() {
        return Ok(());
    }
    let mut rows = vec![header_row([
        "id",
        "compaction type",
        "keyspace",
        "table",
        "completed",
        "total",
        "unit",
        "progress",
    ])];
    for task in &stats.active {
        rows.push(vec![
            task.id.clone(),
            task.compaction_type.clone(),
            task.keyspace.clone(),
            task.table.clone(),
            sizes.number(task.completed),
            sizes.number(task.total),
            "bytes".to_owned(),
            format!("{:.2}%", 100.0 * task.completed as f64 / task.total.max(1) as f64),
        ]);
    }
    write_columns(out, &rows)?;
    let remaining = stats.active.iter().filter_map(|task| task.remaining_seconds).reduce(f64::max);
    let remaining = remaining.map_or_else(|| "n/a".to_owned(), format_remaining);
    writeln!(out, "active compaction remaining time  {remaining}")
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
        write_compactionstats(&mut out, serde_json::from_value(stats).unwrap(), sizes).unwrap();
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
