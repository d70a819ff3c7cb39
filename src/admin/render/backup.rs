//! Output of `helenus backup` and `helenus restore`.

use std::io;

use helenus_backup::{BackupSummary, ListedBackup, PruneSummary, RestoreSummary};

use super::Out;
use super::layout::{format_size, header_row, write_columns};

fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn contents(backup: &ListedBackup) -> String {
    let ListedBackup { tables, nodes, files, bytes, .. } = backup;
    let tables = counted(*tables, "table");
    let nodes = counted(*nodes, "node");
    format!("{tables} from {nodes}, {} in {}", format_size(*bytes), counted(*files, "SSTable"))
}

pub(crate) fn backup(out: Out<'_>, summary: BackupSummary, url: &str) -> io::Result<()> {
    writeln!(out, "Created backup {}: {}", summary.backup.name, contents(&summary.backup))?;
    writeln!(out, "Uploaded {} to {url}", format_size(summary.uploaded_bytes))?;
    summary.skipped_nodes.iter().try_for_each(|node| writeln!(out, "Warning: skipped {node}"))
}

pub(crate) fn backup_list(out: Out<'_>, backups: Vec<ListedBackup>) -> io::Result<()> {
    if backups.is_empty() {
        return writeln!(out, "There are no backups");
    }
    let mut rows =
        vec![header_row(["Name", "Creation time", "Nodes", "Tables", "SSTables", "Size"])];
    for backup in backups.iter().filter(|backup| backup.error.is_none()) {
        let mut row = vec![backup.name.clone(), backup.created_at.clone()];
        row.extend([backup.nodes, backup.tables, backup.files].map(|count| count.to_string()));
        row.push(format_size(backup.bytes));
        rows.push(row);
    }
    write_columns(out, &rows)?;
    let mut errors = backups.iter().filter_map(|backup| backup.error.as_ref());
    errors.try_for_each(|error| writeln!(out, "Warning: {error}"))
}

pub(crate) fn backup_verify(out: Out<'_>, backup: ListedBackup) -> io::Result<()> {
    writeln!(out, "Backup {} is intact: {}", backup.name, contents(&backup))
}

pub(crate) fn backup_prune(out: Out<'_>, summary: PruneSummary) -> io::Result<()> {
    summary.deleted_backups.iter().try_for_each(|name| writeln!(out, "Deleted backup {name}"))?;
    if summary.files_deferred {
        return writeln!(out, "Kept all SSTables, because a backup is running; prune again later");
    }
    let files = counted(summary.deleted_files, "SSTable");
    let size = format_size(summary.deleted_bytes);
    writeln!(out, "Deleted {size} in {files}")
}

pub(crate) fn restore(out: Out<'_>, summary: RestoreSummary) -> io::Result<()> {
    let RestoreSummary { name, created_at, tables, roles, bytes, warnings } = summary;
    let count = counted(tables.len(), "table");
    let size = format_size(bytes);
    writeln!(out, "Restored {name} of {created_at}: {count}, {size}")?;
    tables.iter().try_for_each(|table| writeln!(out, "  {table}"))?;
    if roles > 0 {
        writeln!(out, "Restored {}", counted(roles, "role"))?;
    }
    warnings.iter().try_for_each(|warning| writeln!(out, "Warning: {warning}"))
}
