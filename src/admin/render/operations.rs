//! Output of `operations`, `removenode status` and `cleanup`.

use std::io;

use helenus_node::admin::{CleanupReport, OperationStatus};

use super::Out;
use super::layout::{format_size, header_row, write_columns};

pub(in crate::admin) fn operations(
    out: Out<'_>,
    operations: Vec<OperationStatus>,
) -> io::Result<()> {
    if operations.is_empty() {
        return writeln!(out, "There are no topology operations");
    }
    let mut rows = vec![header_row(["ID", "Kind", "Subject", "Phase", "Progress"])];
    for status in &operations {
        let completed = status.ranges_completed;
        let total = status.ranges_total;
        rows.push(vec![
            status.id.to_string(),
            status.kind.clone(),
            status.subject.clone(),
            format!("{}{}", status.phase, if status.forced { " (forced)" } else { "" }),
            match total {
                0 => "-".to_owned(),
                _ => format!("{completed}/{total} ranges, {}", format_size(status.bytes)),
            },
        ]);
    }
    write_columns(out, &rows)?;
    for status in &operations {
        if let Some(reason) = &status.waiting {
            writeln!(out, "Operation {} is waiting: {reason}", status.id)?;
        }
    }
    Ok(())
}

pub(in crate::admin) fn removal_status(
    out: Out<'_>,
    removals: Vec<OperationStatus>,
) -> io::Result<()> {
    if removals.is_empty() {
        return writeln!(out, "RemovalStatus: No removals in progress.");
    }
    writeln!(out, "RemovalStatus: Removing {} node(s).", removals.len())?;
    operations(out, removals)
}

pub(in crate::admin) fn cleanup(out: Out<'_>, report: CleanupReport) -> io::Result<()> {
    writeln!(out, "Freed {}", format_size(report.bytes_freed))
}
