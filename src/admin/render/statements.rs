//! Output of `statementstats`, `trace` and `toppartitions`.

use std::io;

use helenus_node::admin::{PartitionName, StatementReport, TopPartitions, TraceReport, TraceSpan};

use super::Out;
use super::layout::{format_size, header_row, write_columns};

/// Width of the timeline of a trace, in characters.
const TIMELINE_WIDTH: u64 = 30;

fn millis(micros: u64) -> String {
    format!("{:.3}", micros as f64 / 1000.0)
}

/// Escapes control characters, with which a key or a name could manipulate the terminal.
fn printable(text: &str) -> String {
    let escape = |c: char| if c.is_control() { c.escape_default().to_string() } else { c.into() };
    text.chars().map(escape).collect()
}

fn write_unreachable(out: Out<'_>, addresses: &[String]) -> io::Result<()> {
    match addresses {
        [] => Ok(()),
        _ => writeln!(out, "\nIncomplete: no response from {}", addresses.join(", ")),
    }
}

pub(crate) fn statementstats(out: Out<'_>, report: StatementReport) -> io::Result<()> {
    let mut rows = vec![header_row([
        "ID",
        "Calls",
        "Errors",
        "Total (s)",
        "p50 (ms)",
        "p99 (ms)",
        "Read/call",
        "Returned/call",
        "Tombstones/call",
        "Keyspace",
        "Statement",
    ])];
    for statement in &report.statements {
        let per_call = |total: u64| format!("{:.1}", total as f64 / statement.calls as f64);
        rows.push(vec![
            statement.id.clone(),
            statement.calls.to_string(),
            statement.errors.to_string(),
            format!("{:.3}", statement.total_micros as f64 / 1e6),
            millis(statement.p50_micros),
            millis(statement.p99_micros),
            per_call(statement.rows_read),
            per_call(statement.rows_returned),
            per_call(statement.tombstones),
            statement.keyspace.clone(),
            printable(&statement.statement),
        ]);
    }
    write_columns(out, &rows)?;
    write_unreachable(out, &report.unreachable)
}

pub(crate) fn trace(out: Out<'_>, report: TraceReport) -> io::Result<()> {
    let Some(root) = report.root() else { return Ok(()) };
    if let Some(statement) = root.attributes.get("db.query.text") {
        writeln!(out, "{}\n", printable(statement))?;
    }
    let mut rows = vec![header_row(["Node", "Start (ms)", "Time (ms)", "Timeline", "Span"])];
    let mut stack = vec![(root, 0)];
    // The limit guards against a cycle of parents.
    for _ in 0..report.spans.len() {
        let Some((span, depth)) = stack.pop() else { break };
        let start = span.start_micros.saturating_sub(root.start_micros);
        let indent = "  ".repeat(depth);
        let error =
            span.error.as_ref().map_or_else(String::new, |error| format!(" FAILED: {error}"));
        rows.push(vec![
            span.node.clone(),
            millis(start),
            millis(span.duration_micros),
            timeline(root, start, span),
            printable(&format!("{indent}{}{error}", span.name)),
        ]);
        for event in &span.events {
            let at = millis(event.at_micros.saturating_sub(root.start_micros));
            let activity = format!("{indent}- {}", printable(&event.activity));
            rows.push(vec![String::new(), at, String::new(), String::new(), activity]);
        }
        let children = report.spans.iter().filter(|child| child.parent.as_ref() == Some(&span.id));
        stack.extend(children.rev().map(|child| (child, depth + 1)));
    }
    write_columns(out, &rows)?;
    write_unreachable(out, &report.unreachable)
}

fn timeline(root: &TraceSpan, start: u64, span: &TraceSpan) -> String {
    let column = |micros: u64| micros.saturating_mul(TIMELINE_WIDTH) / root.duration_micros.max(1);
    let first = column(start).min(TIMELINE_WIDTH - 1);
    let width = column(span.duration_micros).clamp(1, TIMELINE_WIDTH - first);
    " ".repeat(first as usize) + &"#".repeat(width as usize)
}

pub(crate) fn toppartitions(out: Out<'_>, report: TopPartitions) -> io::Result<()> {
    let name_cells = |name: &PartitionName| {
        let key = name.key.as_deref().map_or_else(|| "(masked)".to_owned(), printable);
        vec![format!("{}.{}", name.keyspace, name.table), key]
    };
    let seconds = report.window_millis as f64 / 1000.0;
    for (kind, partitions) in [("reads", &report.reads), ("writes", &report.writes)] {
        writeln!(out, "Frequency of {kind} by partition, over {seconds:.1} s:")?;
        let mut rows = vec![header_row(["Table", "Partition", "Count", "+/-", "Share of table"])];
        for hot in partitions {
            let share = format!("{:.1}%", hot.share * 100.0);
            let counts = vec![hot.count.to_string(), hot.error.to_string(), share];
            rows.push([name_cells(&hot.name), counts].concat());
        }
        if partitions.is_empty() {
            writeln!(out, "Nothing recorded during sampling period...")?;
        } else {
            write_columns(out, &rows)?;
        }
        writeln!(out)?;
    }
    writeln!(out, "Largest partitions on disk:")?;
    let mut rows = vec![header_row(["Table", "Partition", "Size"])];
    for large in &report.large {
        rows.push([name_cells(&large.name), vec![format_size(large.bytes)]].concat());
    }
    if report.large.is_empty() {
        writeln!(out, "No partition has 1 MiB in an SSTable.")?;
    } else {
        write_columns(out, &rows)?;
    }
    write_unreachable(out, &report.unreachable)
}
