//! Admin commands for hinted handoff.

use serde::{Deserialize, Serialize};

use crate::cluster::Membership;
use helenus_cluster::members::Member;
use helenus_common::HostId;
use helenus_coordinator::hints::Hints;

/// Hints stored for one node (`nodetool listpendinghints`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingHints {
    /// The target's host id.
    pub host_id: String,
    /// The target's internode address.
    pub address: String,
    /// The target's rack.
    pub rack: String,
    /// The target's data center.
    pub datacenter: String,
    /// `UP` or `DOWN`.
    pub status: String,
    /// Number of hint files.
    pub total_files: u64,
    /// Total size of the hint files.
    pub bytes: u64,
    /// Number of hints not yet written to disk.
    pub pending: u64,
    /// Size of the hints not yet written to disk.
    pub pending_bytes: u64,
    /// Creation time of the newest file in microseconds since the Unix epoch, or `None` if there
    /// are no files.
    pub newest_micros: Option<i64>,
    /// Creation time of the oldest file, in the same unit.
    pub oldest_micros: Option<i64>,
}

pub(super) fn set_enabled(hints: &Hints, enabled: bool) {
    hints.set_enabled(enabled);
    if enabled {
        tracing::info!("hinted handoff enabled")
    } else {
        tracing::warn!(
            "hinted handoff disabled: writes missed by down replicas will not be replayed"
        )
    }
}

pub(super) fn pending_hints(hints: &Hints, membership: &Membership) -> Vec<PendingHints> {
    let backlogs = hints.backlog();
    let state = membership.metadata.state();
    let to_row = |(host_id, backlog): (HostId, helenus_coordinator::hints::HintBacklog)| {
        let member = state.members.get(&host_id);
        let member_field = |format: fn(&Member) -> String| {
            member.map_or_else(|| "?".to_owned(), |member| format(member))
        };
        PendingHints {
            host_id: host_id.to_string(),
            address: member_field(|member| member.internode_address.to_string()),
            rack: member_field(|member| member.rack.clone()),
            datacenter: member_field(|member| member.data_center.clone()),
            status: if membership.liveness.is_up(&host_id) { "UP" } else { "DOWN" }.to_owned(),
            total_files: backlog.files,
            bytes: backlog.bytes,
            pending: backlog.pending,
            pending_bytes: backlog.pending_bytes,
            newest_micros: backlog.newest_micros,
            oldest_micros: backlog.oldest_micros,
        }
    };
    backlogs.into_iter().map(to_row).collect()
}
