//! Renders admin responses in nodetool's output format.

mod backup;
mod cluster;
mod compactions;
mod handoff;
mod layout;
mod node;
mod operations;
mod repair;
mod statements;
mod tablestats;
mod tasks;
mod traffic;

use std::io::{self, Write};

use helenus_node::ListedSnapshot;
use helenus_node::admin::MetadataRecovery;
use serde::Serialize;

pub(super) use backup::{backup, backup_list, backup_prune, backup_verify, restore};
pub(super) use cluster::{describecluster, getendpoints, gossipinfo, ring, status};
pub(super) use compactions::compactionstats;
pub(super) use handoff::{getmaxhintwindow, listpendinghints, statushandoff};
pub(super) use layout::SizeFormat;
use layout::{format_size, header_row, write_columns};
pub(super) use node::info;
pub(super) use operations::{cleanup, operations, removal_status};
pub(super) use repair::repair;
pub(super) use statements::{statementstats, toppartitions, trace};
pub(super) use tablestats::{tablestats, tablestats_json, tablestats_sorted};
pub(super) use tasks::{cancelled_task, task_progress, tasks};
pub(super) use traffic::{
    getstreamthroughput, netstats, proxyhistograms, stream_rate_unit, tablehistograms, tpstats,
    tpstats_json,
};

type Out<'a> = &'a mut dyn Write;

pub(super) fn json(out: Out<'_>, value: &impl Serialize) -> io::Result<()> {
    serde_json::to_writer_pretty(&mut *out, value)?;
    writeln!(out)
}

pub(super) fn scrub(out: Out<'_>, report: helenus_node::admin::ScrubReport) -> io::Result<()> {
    let verified = report.sstables_verified;
    let rewritten = report.rewritten.len();
    writeln!(out, "Verified {verified} SSTables and rewrote {rewritten}.")?;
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

pub(super) fn recovermetadata(out: Out<'_>, recovery: MetadataRecovery) -> io::Result<()> {
    writeln!(out, "The metadata log accepts changes again, as of epoch {}.", recovery.epoch)?;
    for address in recovery.fenced {
        writeln!(out, "Fenced: {address}. Replace it, or run `helenus removenode {address}`.")?;
    }
    let mut lagging = recovery.lagging.iter();
    lagging.try_for_each(|address| writeln!(out, "Not confirmed by {address} yet; check its log."))
}

pub(super) fn quarantine(out: Out<'_>, paths: Vec<String>) -> io::Result<()> {
    paths.iter().try_for_each(|path| writeln!(out, "Quarantined: {path}"))
}

pub(super) fn snapshot(out: Out<'_>, names: &[String], tag: &str) -> io::Result<()> {
    let names = if names.is_empty() { "all keyspaces".to_owned() } else { names.join(", ") };
    writeln!(
        out,
        "Requested creating snapshot(s) for [{names}] with snapshot name [{tag}] and options \
         {{skipFlush=false}}\nSnapshot directory: {tag}"
    )
}

pub(super) fn listsnapshots(out: Out<'_>, snapshots: Vec<ListedSnapshot>) -> io::Result<()> {
    writeln!(out, "Snapshot Details: ")?;
    if snapshots.is_empty() {
        return writeln!(out, "There are no snapshots");
    }
    let header = [
        "Snapshot name",
        "Keyspace name",
        "Column family name",
        "True size",
        "Size on disk",
        "Creation time",
        "Expiration time",
    ];
    let mut rows = vec![header_row(header)];
    for snapshot in &snapshots {
        rows.push(vec![
            snapshot.snapshot_name.clone(),
            snapshot.keyspace_name.clone(),
            snapshot.column_family_name.clone(),
            format_size(snapshot.true_size),
            format_size(snapshot.size_on_disk),
            snapshot.creation_time.clone(),
        ]);
    }
    write_columns(out, &rows)?;
    let total: u64 = snapshots.iter().map(|snapshot| snapshot.true_size).sum();
    writeln!(out, "\nTotal TrueDiskSpaceUsed: {}\n", format_size(total))
}

pub(super) fn clearsnapshot(out: Out<'_>, tag: Option<&str>) -> io::Result<()> {
    let snapshots =
        tag.map_or("[all snapshots]".to_owned(), |tag| format!("snapshot name [{tag}]"));
    writeln!(out, "Requested clearing snapshot(s) for [all keyspaces] with {snapshots}")
}
