//! Output of `statushandoff`, `listpendinghints` and `ready`.

use std::io;

use cql_lite::types::text::print_timestamp_iso;
use serde_json::Value;

use super::layout::{header_row, size, table};
use super::{Out, parse};
use helenus_node::admin::PendingHints;

pub(in crate::admin) fn ready(out: Out<'_>, value: Value) -> io::Result<()> {
    let message: String = parse(value)?;
    writeln!(out, "{message}")
}

pub(in crate::admin) fn statushandoff(out: Out<'_>, value: Value) -> io::Result<()> {
    let running: bool = parse(value)?;
    let not = if running { "" } else { "not " };
    writeln!(out, "Hinted handoff is {not}running")
}

pub(in crate::admin) fn listpendinghints(out: Out<'_>, value: Value) -> io::Result<()> {
    let targets: Vec<PendingHints> = parse(value)?;
    if targets.is_empty() {
        return writeln!(out, "This node does not have any pending hints");
    }
    let time = |micros: Option<i64>| {
        micros.map_or_else(|| "-".to_owned(), |micros| print_timestamp_iso(micros / 1000))
    };
    let mut rows = vec![header_row([
        "Host ID",
        "Address",
        "Rack",
        "DC",
        "Status",
        "Total files",
        "Size",
        "Unflushed",
        "Newest",
        "Oldest",
    ])];
    for target in &targets {
        rows.push(vec![
            target.host_id.clone(),
            target.address.clone(),
            target.rack.clone(),
            target.datacenter.clone(),
            target.status.clone(),
            target.total_files.to_string(),
            size(target.bytes),
            target.pending.to_string(),
            time(target.newest_micros),
            time(target.oldest_micros),
        ]);
    }
    table(out, &rows)
}
