//! Tables with `allow_auto_snapshot = false`, of which automatic snapshots keep no rows.

use std::sync::Arc;

use helenus_cluster::state::ClusterState;
use helenus_schema::Table;

use crate::error::{BackupError, Result};
use crate::manifest::Manifest;
use crate::manifest::absent::list_names;
use crate::restore_plan::split_name;

/// Returns whether `manifest` only defines `table`. Helenus 0.11 saved it despite the option.
pub(super) fn has_no_copy(manifest: &Manifest, table: &Table) -> bool {
    !table.options.allow_auto_snapshot
        && manifest.nodes.iter().all(|node| node.table(table.id).is_none())
}

/// Fails if a table has opted out, unless `is_partial` accepts that for the sake of `saved`.
/// Returns the warning for that case.
pub(super) fn check(
    opted_out: &[Arc<Table>],
    saved: &[Arc<Table>],
    is_partial: bool,
    backup_remedy: &str,
) -> Result<Option<String>> {
    if opted_out.is_empty() {
        return Ok(None);
    }
    let names: Vec<String> = opted_out.iter().map(|table| table.qualified_name()).collect();
    let names = list_names(&names);
    let cause = format!("no rows of {names} were kept, because of allow_auto_snapshot = false");
    let mut message = format!("{cause}. Nothing was changed. {backup_remedy}");
    if !saved.is_empty() {
        if is_partial {
            return Ok(Some(format!("{cause}; restored only the definition")));
        }
        message +=
            &format!(". Otherwise, --partial restores the other tables, and leaves {names} empty");
    }
    Err(BackupError::Rejected(message))
}

/// Returns why a TRUNCATE of the table `name` has no snapshot, if the option is the reason.
pub(super) fn explain_truncation(state: &ClusterState, name: &str) -> Option<String> {
    let (keyspace, table) = split_name(name);
    let table = state.schema.table(keyspace, table?)?;
    let cause = format!("{name} has allow_auto_snapshot = false, so a TRUNCATE keeps no rows");
    (!table.options.allow_auto_snapshot).then_some(cause)
}
