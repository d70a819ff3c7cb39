//! The steps that the coordinator of a backup or restore sends to nodes (docs/format/backup.md).

use serde::{Deserialize, Serialize};

use crate::restore_plan::TableMapping;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Step {
    Flush { url: String, lease: String },
    Upload { url: String, epoch: u64 },
    Verify(VerifyStep),
    Load(LoadStep),
}

impl Step {
    pub(crate) fn description(&self) -> &'static str {
        match self {
            Step::Flush { .. } => "flushing memtables",
            Step::Upload { .. } => "uploading SSTables",
            Step::Verify(_) => "verifying the source",
            Step::Load(_) => "loading SSTables",
        }
    }

    /// A backup tolerates failed nodes, but a restore needs all of them.
    pub(crate) fn needs_every_node(&self) -> bool {
        matches!(self, Step::Verify(_) | Step::Load(_))
    }
}

/// Identifies a source to other nodes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SourceId {
    pub(crate) urls: Vec<String>,
    /// The backup's name, or `None` for snapshots.
    pub(crate) name: Option<String>,
    /// The manifest's checksum, which detects different contents at the same path.
    pub(crate) fingerprint: u32,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct VerifyStep {
    pub(crate) source: SourceId,
    /// The ids of the source's tables whose files are verified.
    pub(crate) tables: Vec<u32>,
    /// This node's index, and the number of nodes that divide a backup's files among them.
    pub(crate) share: (usize, usize),
    /// The ids of this cluster's tables that must hold no data, as of the metadata at `epoch`.
    pub(crate) empty_tables: Vec<u32>,
    pub(crate) epoch: u64,
    /// Whether missing and corrupt files are returned instead of failing the step.
    pub(crate) tolerates_corruption: bool,
}

/// One node's copy of a table, of which a file is missing or corrupt.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct CorruptCopy {
    pub(crate) host_id: String,
    /// The table's id in the source.
    pub(crate) table: u32,
    pub(crate) error: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LoadStep {
    pub(crate) source: SourceId,
    pub(crate) tables: Vec<TableMapping>,
    /// Whole copies are skipped, since a lost file may hold tombstones for rows in the others.
    pub(crate) skipped: Vec<CorruptCopy>,
    /// The metadata epoch at which the mappings and the nodes were chosen.
    pub(crate) epoch: u64,
}
