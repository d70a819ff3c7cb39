//! Output of `repair`, and the repair age in `status`.

use std::io;

use helenus_node::admin::{NodeStatus, RepairSummary};

use super::{Out, format_size};

pub(in crate::admin) fn repair(out: Out<'_>, summary: RepairSummary) -> io::Result<()> {
    let RepairSummary { tables, ranges_compared, ranges_skipped, spans_differing, .. } = summary;
    if ranges_compared + ranges_skipped == 0 && summary.warnings.is_empty() {
        return writeln!(out, "Nothing to repair: no selected range has more than one replica");
    }
    let [compared, differing, transferred, digests] = [
        summary.bytes_compared,
        summary.bytes_differing,
        summary.bytes_transferred,
        summary.digest_bytes,
    ]
    .map(format_size);
    writeln!(out, "{} complete", if summary.is_preview { "Repair preview" } else { "Repair" })?;
    writeln!(out, "Tables          : {tables}")?;
    writeln!(out, "Ranges compared : {ranges_compared} ({compared})")?;
    if ranges_skipped > 0 {
        writeln!(out, "Ranges skipped  : {ranges_skipped}")?;
    }
    match spans_differing {
        0 => writeln!(out, "Differences     : none")?,
        count => writeln!(out, "Differences     : {count} ({differing})")?,
    }
    if !summary.is_preview {
        writeln!(out, "Transferred     : {transferred} of data, {digests} of hashes")?;
        writeln!(out, "Ranges repaired : {}", summary.ranges_recorded)?;
    }
    summary.warnings.iter().try_for_each(|warning| writeln!(out, "Warning: {warning}"))
}

pub(super) fn oldest_unrepaired(out: Out<'_>, nodes: &[NodeStatus]) -> io::Result<()> {
    let ages = || nodes.iter().filter_map(|node| node.unrepaired.as_ref());
    let Some(oldest) = ages().max_by_key(|age| age.seconds) else { return Ok(()) };
    let note = if ages().any(|age| age.ranges_never_repaired > 0) {
        "; some ranges have never been repaired"
    } else {
        ""
    };
    let age = format_age(oldest.seconds);
    let table = &oldest.table;
    writeln!(out, "Oldest unrepaired range: {age} ({table}){note}")
}

fn format_age(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{}m {}s", seconds / 60, seconds % 60),
        3600..86_400 => format!("{}h {}m", seconds / 3600, seconds / 60 % 60),
        _ => format!("{}d {}h", seconds / 86_400, seconds / 3600 % 24),
    }
}
