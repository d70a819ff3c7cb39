//! Admin commands for hinted handoff.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::Node;
use helenus_cluster::members::Member;
use helenus_common::HostId;
use helenus_common::error::{Error, Result};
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

impl Node {
    /// Returns the hint service, or an error on a standalone node.
    fn handoff(&self) -> Result<&Arc<Hints>> {
        let standalone = || {
            Error::invalid(
                "hinted handoff is unavailable: internode messaging is disabled on this node",
            )
        };
        self.hints().ok_or_else(standalone)
    }

    pub(super) fn is_handoff_enabled(&self) -> Result<bool> {
        Ok(self.handoff()?.is_enabled())
    }

    pub(super) fn set_handoff(&self, enabled: bool) -> Result<()> {
        self.handoff()?.set_enabled(enabled);
        match enabled {
            true => tracing::info!("hinted handoff enabled"),
            false => tracing::warn!(
                "hinted handoff disabled: writes missed by down replicas will not be replayed"
            ),
        }
        Ok(())
    }

    /// Deletes the hints for the member with the given address or host id, or for all members.
    /// Blocks on disk I/O.
    pub(super) fn truncate_hints(&self, target: Option<&str>) -> Result<()> {
        let hints = self.handoff()?;
        let host_id = match target {
            None => None,
            Some(name) => Some(self.resolve_member(name)?),
        };
        hints.truncate(host_id)?;
        tracing::warn!(
            target = target.unwrap_or("hints truncated by operator"),
            "an operator has removed hints"
        );
        Ok(())
    }

    /// Resolves an address or host id to a member's host id.
    pub(crate) fn resolve_member(&self, name: &str) -> Result<HostId> {
        let state = self.metadata().state();
        let is_match = |member: &&Arc<Member>| {
            let address = member.internode_address;
            name == member.host_id.to_string()
                || name == address.to_string()
                || name == address.ip().to_string()
        };
        let mut matches = state.members.active().filter(is_match);
        match (matches.next(), matches.next()) {
            (Some(member), None) => Ok(member.host_id),
            (None, _) => Err(Error::invalid(format!(
                "no member has the address or host id {name}; `helenus status` lists them"
            ))),
            (Some(_), Some(_)) => Err(Error::invalid(format!(
                "several members have the address {name}: add the port or use the host id"
            ))),
        }
    }

    pub(super) fn pending_hints(&self) -> Result<Vec<PendingHints>> {
        let stored = self.handoff()?.backlog();
        let state = self.metadata().state();
        let row = |(host_id, counts): (HostId, helenus_coordinator::hints::HintBacklog)| {
            let member = state.members.get(&host_id);
            let text = |format: fn(&Member) -> String| {
                member.map_or_else(|| "?".to_owned(), |member| format(member))
            };
            PendingHints {
                host_id: host_id.to_string(),
                address: text(|member| member.internode_address.to_string()),
                rack: text(|member| member.rack.clone()),
                datacenter: text(|member| member.data_center.clone()),
                status: if self.liveness().is_up(&host_id) { "UP" } else { "DOWN" }.to_owned(),
                total_files: counts.files,
                bytes: counts.bytes,
                pending: counts.pending,
                pending_bytes: counts.pending_bytes,
                newest_micros: counts.newest_micros,
                oldest_micros: counts.oldest_micros,
            }
        };
        Ok(stored.into_iter().map(row).collect())
    }
}
