//! What a requested repair covers, and what it reports.

use std::collections::BTreeSet;
use std::sync::Arc;

use helenus_gossip::HostId;
use helenus_schema::Table;
use serde::{Deserialize, Serialize};

use crate::job::RepairKind;

/// The scope of a manual repair. It covers only ranges that this node replicates.
#[derive(Clone, Debug, Default)]
pub struct RepairScope {
    /// The tables to repair. Those with a single replica are ignored.
    pub tables: Vec<Arc<Table>>,
    /// Limits the repair to the ranges whose first replica is this node.
    pub primary_only: bool,
    /// Limits the repair to the ring range `(start, end]`, which may wrap around.
    pub token_range: Option<(i64, i64)>,
    /// Limits the repair to these replicas and this node.
    pub hosts: Option<BTreeSet<HostId>>,
    /// Omits the replicas that are not [available](crate::RepairService::is_available) instead of
    /// failing.
    pub force: bool,
    /// Compares all data, even what an earlier repair has covered.
    pub is_full: bool,
    /// Only measures the differences.
    pub is_preview: bool,
}

/// The result of a repair. Each token range, or each part of a large one, counts once per table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairSummary {
    /// Whether the repair only measured the differences.
    pub is_preview: bool,
    /// Tables compared.
    pub tables: u64,
    /// Token ranges compared.
    pub ranges_compared: u64,
    /// Those of the compared ranges that were repaired in full rather than incrementally.
    pub ranges_full: u64,
    /// Token ranges recorded as repaired, which requires all their replicas.
    pub ranges_recorded: u64,
    /// Token ranges skipped. `warnings` has the reasons.
    pub ranges_skipped: u64,
    /// Uncompressed size of the local data that was compared.
    pub bytes_compared: u64,
    /// Approximate uncompressed size of the local data that was read, over all passes.
    pub bytes_read: u64,
    /// Merkle tree leaves that were transferred or, in a preview, that differ.
    pub spans_differing: u64,
    /// Uncompressed size of those leaves.
    pub bytes_differing: u64,
    /// Bytes of table data transferred between replicas.
    pub bytes_transferred: u64,
    /// Bytes of span bounds and hashes exchanged.
    pub digest_bytes: u64,
    /// Why ranges were skipped or not recorded.
    pub warnings: Vec<String>,
}

impl RepairSummary {
    /// Returns `full`, `incremental` or, if the ranges differ in that, `mixed`.
    pub fn mode(&self) -> &'static str {
        match self.ranges_full {
            0 => RepairKind::Incremental.name(),
            count if count == self.ranges_compared => RepairKind::Full.name(),
            _ => "mixed",
        }
    }
}
