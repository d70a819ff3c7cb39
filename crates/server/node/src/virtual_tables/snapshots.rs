//! `system_views.snapshots`: one row per table of each snapshot.

use helenus_query::virtual_table::VirtualRow;
use helenus_request::error::{Error, Result};
use helenus_schema::Table;
use helenus_schema::system::values::{boolean, text};

use super::{named_row, number, timestamp};
use crate::data_dir::snapshots::{ListedSnapshot, Snapshots};

/// Blocks on disk I/O.
pub(super) fn rows(table: &Table, snapshots: &Snapshots) -> Result<Vec<VirtualRow>> {
    let row = |snapshot: ListedSnapshot| {
        let cells = [
            ("name", text(snapshot.snapshot_name)),
            ("keyspace_name", text(snapshot.keyspace_name)),
            ("table_name", text(snapshot.column_family_name)),
            ("created_at", timestamp(snapshot.created_at_micros)),
            ("ephemeral", boolean(false)),
            ("size_on_disk", number(snapshot.size_on_disk)),
            ("true_size", number(snapshot.true_size)),
        ];
        named_row(table, cells)
    };
    match snapshots.list() {
        Ok(listed) => Ok(listed.into_iter().map(row).collect()),
        Err(error) => Err(Error::server(format!(
            "Cannot list the snapshots: {error}. `helenus clearsnapshot` removes a damaged one"
        ))),
    }
}
