//! `helenus import`: loads the SSTables of Cassandra 3.11 to 6.0 and of ScyllaDB into a cluster.
//!
//! The node that receives the command converts the files to a snapshot in its own data directory.
//! The cluster then restores that snapshot, so nothing changes unless every file is intact.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `discovery` | Finds the directories that hold SSTables |
//! | `manager` | Selects the files of one backup of ScyllaDB Manager |
//! | `plan`, `definition`, `user_types` | Groups them by table, and reads each table's `schema.cql` |
//! | `dropped_columns` | Recovers the column drops that ScyllaDB omits from that file |
//! | [`sstable`] | Reads, verifies and decodes one Cassandra SSTable |
//! | `output` | Writes its partitions to SSTables of bounded size |
//! | `staging` | The snapshot, in which converted files survive an interruption |
#![cfg_attr(not(test), deny(clippy::indexing_slicing))]

mod definition;
mod discovery;
mod dropped_columns;
mod error;
mod files;
mod manager;
mod output;
mod plan;
pub mod sstable;
mod staging;
#[cfg(test)]
mod tests;
mod user_types;

use std::num::NonZeroUsize;

use helenus_backup::manifest::Manifest;
use helenus_backup::{BackupError, BackupService, RestoreOptions, SnapshotPart};
use helenus_jobs::task::Task;
use serde::{Deserialize, Serialize};

pub use definition::parse_table;
pub use error::{ImportError, SsTableError};
pub use output::Destination;

use error::Result;
use plan::ImportPlan;
use staging::{SNAPSHOT_TAG, Staging};

/// The sources and the target of an import.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportOptions {
    /// Absolute paths of snapshot, table, keyspace or data directories on the node.
    pub directories: Vec<String>,
    /// The tag of the Cassandra snapshot to read below `directories`, instead of the live files,
    /// or of ScyllaDB Manager's backup.
    pub snapshot: Option<String>,
    /// A keyspace or `keyspace.table` to load into, instead of the original one.
    pub rename: Option<String>,
    /// The replication factor, in every data center, of the keyspaces that are created.
    pub replication_factor: Option<NonZeroUsize>,
    /// Accepts that rows may return whose tombstones a table has purged.
    #[serde(default)]
    pub allow_resurrection: bool,
    /// Accepts that roles may read the rows through grants on a keyspace or table that the rows do
    /// not come from.
    #[serde(default)]
    pub allow_readers: bool,
    /// Confirms that the source has not dropped a column and added it again, where no file says.
    #[serde(default)]
    pub no_readded_columns: bool,
}

/// The outcome of an import.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportSummary {
    /// The tables, by their names in this cluster.
    pub tables: Vec<String>,
    /// The number of Cassandra SSTables.
    pub sstables: usize,
    /// How many of them an interrupted import had already converted.
    pub resumed_sstables: usize,
    /// Size of their `Data.db` files.
    pub bytes: u64,
    /// What was skipped or renamed, and what the `schema.cql` files leave uncertain.
    pub warnings: Vec<String>,
}

/// Imports the SSTables in `options.directories`. Blocks on disk I/O.
///
/// A node must run only one import at a time. Repeating an import changes nothing, and reuses the
/// files that a failed attempt has converted.
///
/// # Errors
///
/// After [`ImportError::Interrupted`] the tables may hold part of the data. After any other error,
/// no data has been loaded unless the task was cancelled.
pub async fn run(
    backups: &BackupService,
    options: &ImportOptions,
    task: &Task,
) -> Result<ImportSummary> {
    let context = backups.context();
    let state = context.metadata.state();
    let host = context.metadata.host_id();
    task.set_activity("listing the SSTables");
    let plan = ImportPlan::new(&*context.disk, &state.schema, options)?;

    let now = context.clock.wall_micros();
    let mut manifest = Manifest::new(SNAPSHOT_TAG, now, context.metadata.cluster_id(), &state);
    plan.add_definitions(&mut manifest, &state);
    let staging = Staging {
        disk: context.disk.clone(),
        random: context.random.clone(),
        dir: context.data_dir.join("snapshots").join(SNAPSHOT_TAG),
        host,
        manifest,
    };
    let available_bytes = context.engine.available_disk_bytes();
    let resumed_sstables = staging.convert(&plan, available_bytes, task)?;

    task.set_activity("loading");
    let snapshots = [SnapshotPart { host, tag: SNAPSHOT_TAG.to_owned(), tables: None }];
    let restore_options = RestoreOptions {
        replication_factor: options.replication_factor.map(NonZeroUsize::get),
        force: true,
        // The snapshot stands for one replica, whatever the number of Cassandra nodes.
        partial: true,
        allow_resurrection: options.allow_resurrection,
        allow_readers: options.allow_readers,
        ..RestoreOptions::default()
    };
    let restored = match backups.restore_from_members(&snapshots, &restore_options, task).await {
        Ok(restored) => restored,
        Err(BackupError::Interrupted { cause, .. }) => return Err(ImportError::Interrupted(cause)),
        Err(error) => return Err(error.into()),
    };
    staging.remove()?;

    let sstables = plan.sstables().count();
    let bytes = plan.sstables().map(|sstable| sstable.data_bytes).sum();
    let mut warnings = plan.warnings;
    warnings.extend(restored.warnings);
    tracing::info!(sstables, bytes, "import complete");
    Ok(ImportSummary { tables: restored.tables, sstables, resumed_sstables, bytes, warnings })
}
