//! Hints: `statushandoff`, `listpendinghints`; and `ready`.

use std::io;

use cql_lite::types::text::print_timestamp_iso;
use serde_json::Value;

use super::layout::{head, size, table};
use super::{Out, parse};
use helenus_node::admin::PendingHints;

pub(in crate::admin) fn ready(out: Out<'_>, value: Value) -> io::Result<()> {
    let sentence: String = parse(value)?;
    writeln!(out, "{sentence}")
}

pub(in crate::admin) fn statushandoff(out: Out<'_>, value: Value) -> io::Result<()> {
    let running: bool = parse(value)?;
    let not = if running { "" } else { "not " };
    writeln!(out, "Hinted handoff is {not}running")
}

pub(in crate::admin) fn listpendinghints(out: Out<'_>, value: Value) -> io::Result<()> {
    let all: Vec<PendingHints> = parse(value)?;
    if all.is_empty() {
        return writeln!(out, "This node does not have any pending hints");
    }
    let time = |micros: Option<i64>| {
        micros.map_or_else(|| "-".to_owned(), |micros| print_timestamp_iso(micros / 1000))
    };
    let mut rows = vec![head([
        "Host ID",
        "Address",
        "Rack",
        "DC",
        "Status",
        "Total files",
        "Size",
        "Not written",
        "Newest",
        "Oldest",
    ])];
    for one in &all {
        rows.push(vec![
            one.host_id.clone(),
            one.address.clone(),
            one.rack.clone(),
            one.datacenter.clone(),
            one.status.clone(),
            one.total_files.to_string(),
            size(one.bytes),
            one.pending.to_string(),
            time(one.newest_micros),
            time(one.oldest_micros),
        ]);
    }
    table(out, &rows)
}
