//! The steps that the coordinator of a backup or restore sends to nodes (docs/format/backup.md).

use std::collections::BTreeMap;

use helenus_cluster::table_set::TableSet;
use helenus_gossip::HostId;
use helenus_internode::{BASE_LEVEL, Rpc, Verb};
use helenus_platform::encoding;
use minicbor::{Decode, Encode};

use crate::manifest::NodeEntry;
use crate::purge_check::PurgeCheck;
use crate::restore_plan::TableMapping;

/// Starts, polls or ends the step with this id.
#[derive(Encode, Decode)]
pub(crate) struct StepRequest {
    #[n(0)]
    pub(crate) id: u64,
    /// `None` cancels the step if it is still running, and forgets it.
    #[cbor(n(1), decode_with = "encoding::strict")]
    pub(crate) step: Option<BackupStep>,
}

impl Rpc for StepRequest {
    const VERB: Verb = Verb::Backup;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = StepStatus;
}

#[derive(Default, Encode, Decode)]
pub(crate) struct StepStatus {
    #[n(0)]
    pub(crate) progress: StepProgress,
    /// The output or the error message, once the step has finished.
    #[cbor(n(1), decode_with = "encoding::strict")]
    pub(crate) outcome: Option<Result<StepOutput, String>>,
}

/// The fields of a step's [`TaskStatus`](helenus_jobs::task::TaskStatus) that the coordinator
/// reports.
#[derive(Default, Encode, Decode)]
pub(crate) struct StepProgress {
    #[n(0)]
    pub(crate) completed: u64,
    #[n(1)]
    pub(crate) total: Option<u64>,
    #[n(2)]
    pub(crate) bytes: u64,
    #[n(3)]
    pub(crate) waiting: Option<String>,
}

/// A node's result of a [`BackupStep`].
#[derive(Clone, Encode, Decode)]
#[cbor(flat)]
pub(crate) enum StepOutput {
    #[n(0)]
    Flushed,
    #[n(1)]
    Uploaded {
        #[n(0)]
        node: NodeEntry,
        #[n(1)]
        uploaded_bytes: u64,
        /// Describes SSTables that were not uploaded in full.
        #[n(2)]
        file_errors: Vec<String>,
    },
    /// Nothing was uploaded, because the node's schema or ring is newer than the coordinator's, or
    /// because the node has lost its snapshot.
    #[n(2)]
    Outdated {
        #[n(0)]
        epoch: u64,
    },
    #[n(3)]
    Verified {
        #[n(0)]
        corrupt: Vec<CorruptCopy>,
        /// The key and the error of each chunk of the archive that is missing or corrupt.
        #[cbor(n(1), default)]
        lost_chunks: Vec<(String, String)>,
        /// The size of the mutations up to the moment in those that are intact, by table id.
        #[n(2)]
        archived_bytes: Option<BTreeMap<u32, u64>>,
    },
    #[n(4)]
    Loaded {
        #[n(0)]
        bytes: u64,
        /// The ids of the tables that need `allow_future_timestamps`. From feature level 5.
        #[n(1)]
        future_tables: Option<Vec<u32>>,
    },
    #[n(5)]
    Archived,
    #[n(6)]
    Measured {
        /// An estimate of the disk space that the load takes on this node.
        #[n(0)]
        needed_bytes: u64,
        #[n(1)]
        available_bytes: u64,
    },
    /// The output of the steps of feature level 5.
    #[n(7)]
    Done,
}

#[derive(Clone, Debug, Encode, Decode)]
#[cbor(flat)]
pub(crate) enum BackupStep {
    #[n(0)]
    Flush {
        #[n(0)]
        url: String,
        #[n(1)]
        lease: String,
    },
    #[n(1)]
    Upload {
        #[n(0)]
        url: String,
        #[n(1)]
        epoch: u64,
        /// The tables to leave out.
        #[n(2)]
        absent: Option<TableSet>,
        /// The snapshot to upload, instead of a new one. From feature level 5.
        #[n(3)]
        held: Option<HeldCut>,
    },
    #[n(2)]
    Verify(#[n(0)] VerifyStep),
    #[n(3)]
    Load(#[n(0)] LoadStep),
    /// Archives the commit log up to this time, in microseconds since the Unix epoch.
    #[n(4)]
    Archive(#[n(0)] i64),
    #[n(5)]
    Measure(#[n(0)] MeasureStep),
    /// Begins a log tail, and takes a snapshot. This and the following steps are from feature level 5.
    #[n(6)]
    Snapshot(#[n(0)] SnapshotStep),
    /// Ends the writes in the log tail of the snapshot with this id.
    #[n(7)]
    EndWrites(#[n(0)] u64),
    /// Deletes the snapshot with this id.
    #[n(8)]
    ReleaseSnapshot(#[n(0)] u64),
    /// Deletes what a node has kept to resume the restore with this key.
    #[n(9)]
    FinishRestore(#[n(0)] u32),
}

#[derive(Clone, Debug, Encode, Decode)]
pub(crate) struct SnapshotStep {
    /// Names the snapshot in the later steps.
    #[n(0)]
    pub(crate) id: u64,
    /// The node gives the snapshot up if this member is down.
    #[n(1)]
    pub(crate) coordinator: HostId,
    #[n(2)]
    pub(crate) epoch: u64,
    /// The tables to leave out.
    #[n(3)]
    pub(crate) absent: TableSet,
}

/// The latest request time that a log tail has, by keyspace id. Other keyspaces have no limit.
pub(crate) type KeyspaceBounds = BTreeMap<u32, i64>;

/// A snapshot that a node holds, and where its log tail ends.
#[derive(Clone, Debug, Encode, Decode)]
pub(crate) struct HeldCut {
    #[n(0)]
    pub(crate) id: u64,
    #[n(1)]
    pub(crate) bounds: KeyspaceBounds,
}

/// The fields of [`BackupStep::Upload`].
pub(crate) struct UploadStep {
    pub(crate) url: String,
    pub(crate) epoch: u64,
    pub(crate) absent: TableSet,
    pub(crate) held: Option<HeldCut>,
}

impl BackupStep {
    pub(crate) fn description(&self) -> &'static str {
        match self {
            BackupStep::Flush { .. } => "flushing memtables",
            BackupStep::Upload { .. } => "uploading SSTables",
            BackupStep::Verify(_) => "verifying the source",
            BackupStep::Load(_) => "loading SSTables",
            BackupStep::Archive(_) => "archiving the latest writes",
            BackupStep::Measure(_) => "checking the free disk space",
            BackupStep::Snapshot(_) => "taking snapshots",
            BackupStep::EndWrites(_) => "ending the log tails",
            BackupStep::ReleaseSnapshot(_) => "deleting unused snapshots",
            BackupStep::FinishRestore(_) => "deleting the downloads",
        }
    }

    /// A backup tolerates failed nodes, but a restore needs all of them.
    pub(crate) fn needs_every_node(&self) -> bool {
        matches!(self, BackupStep::Measure(_) | BackupStep::Verify(_) | BackupStep::Load(_))
    }
}

/// Identifies a source to other nodes.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub(crate) struct SourceId {
    #[n(0)]
    pub(crate) urls: Vec<String>,
    /// The backup's name, or `None` for snapshots.
    #[n(1)]
    pub(crate) name: Option<String>,
    /// The manifest's checksum, which detects different contents at the same path.
    #[n(2)]
    pub(crate) fingerprint: u32,
    /// The snapshots to read from members, instead of `urls`.
    #[cbor(n(3), decode_with = "encoding::strict")]
    pub(crate) members: Option<Vec<SnapshotPart>>,
    /// The moment to which the archive advances the backup.
    #[n(4)]
    pub(crate) point: Option<RestorePoint>,
    /// Makes the restore resumable. From feature level 5.
    #[n(5)]
    pub(crate) resumption: Option<Resumption>,
}

/// What the nodes of a restore keep, so that a repetition continues where it stopped.
#[derive(Clone, Debug, Encode, Decode)]
pub(crate) struct Resumption {
    /// The same for each repetition of a restore.
    #[n(0)]
    pub(crate) key: u32,
    /// The members that divide the downloads among them. Empty if the source needs none.
    #[n(1)]
    pub(crate) holders: Vec<HostId>,
    /// The ids of the source's tables whose files they divide.
    #[n(2)]
    pub(crate) tables: Vec<u32>,
    /// The ids of the source's tables, each with the id of a target that a restore has begun to
    /// load it into, and that stays as it is.
    #[n(3)]
    pub(crate) begun: Vec<(u32, u32)>,
}

/// The tables that a restore reads from a member's snapshot.
#[derive(Clone, Debug, Encode, Decode)]
pub struct SnapshotPart {
    /// The member, which must be in the ring.
    #[n(0)]
    pub host: HostId,
    /// The name of the directory in `snapshots/`.
    #[n(1)]
    pub tag: String,
    /// The ids of the tables, or `None` for all.
    #[n(2)]
    pub tables: Option<Vec<u32>>,
}

/// Identifies the archive's part of a source, so that all nodes read the same while it grows.
#[derive(Clone, Debug, Encode, Decode)]
pub(crate) struct RestorePoint {
    /// The moment, in microseconds since the Unix epoch.
    #[n(0)]
    pub(crate) at_micros: i64,
    /// The metadata epoch at that moment.
    #[n(1)]
    pub(crate) epoch: u64,
    /// The last round of each host.
    #[n(2)]
    pub(crate) last_rounds: BTreeMap<String, i64>,
    /// The keys of the chunks that proved to be corrupt.
    #[n(3)]
    pub(crate) excluded: Vec<String>,
    /// The checksum of the keys of the chunks.
    #[n(4)]
    pub(crate) fingerprint: u32,
}

#[derive(Clone, Debug, Encode, Decode)]
pub(crate) struct VerifyStep {
    #[n(0)]
    pub(crate) source: SourceId,
    /// The ids of the source's tables whose files are verified.
    #[n(1)]
    pub(crate) tables: Vec<u32>,
    /// This node's index, and the number of nodes that divide a backup's files among them.
    #[n(2)]
    pub(crate) share: (usize, usize),
    /// The ids of this cluster's tables that must hold no data, as of the metadata at `epoch`.
    #[n(3)]
    pub(crate) empty_tables: Vec<u32>,
    #[n(4)]
    pub(crate) epoch: u64,
    /// Whether missing and corrupt files are returned instead of failing the step.
    #[n(5)]
    pub(crate) tolerates_corruption: bool,
    /// The tombstones that the tables of a merge must still have.
    #[n(6)]
    pub(crate) purge_checks: Option<Vec<PurgeCheck>>,
}

/// Asks for the disk space that a load would take on a node, and for the space that it has.
#[derive(Clone, Debug, Encode, Decode)]
pub(crate) struct MeasureStep {
    #[n(0)]
    pub(crate) source: SourceId,
    /// The ids of the source's tables, each with the size of its mutations in the archive.
    #[n(1)]
    pub(crate) tables: BTreeMap<u32, u64>,
    /// The inclusive token ranges that the node would load, by the source's keyspace.
    #[n(2)]
    pub(crate) ranges: BTreeMap<String, Vec<(i64, i64)>>,
}

/// One node's copy of a table, of which a file is missing or corrupt.
#[derive(Clone, Debug, Encode, Decode)]
pub(crate) struct CorruptCopy {
    #[n(0)]
    pub(crate) host_id: String,
    /// The table's id in the source.
    #[n(1)]
    pub(crate) table: u32,
    #[n(2)]
    pub(crate) error: String,
}

#[derive(Clone, Debug, Encode, Decode)]
pub(crate) struct LoadStep {
    #[n(0)]
    pub(crate) source: SourceId,
    #[n(1)]
    pub(crate) tables: Vec<TableMapping>,
    /// Whole copies are skipped, since a lost file may hold tombstones for rows in the others.
    #[n(2)]
    pub(crate) skipped: Vec<CorruptCopy>,
    /// The metadata epoch at which the mappings and the nodes were chosen.
    #[n(3)]
    pub(crate) epoch: u64,
    /// As in [`VerifyStep`].
    #[n(4)]
    pub(crate) purge_checks: Option<Vec<PurgeCheck>>,
}
