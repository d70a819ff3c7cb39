//! Hints as an operator sees them, and what can be done about them.

use std::sync::Arc;

use cql_lite::types::text::print_uuid;
use serde::{Deserialize, Serialize};

use crate::Node;
use helenus_cluster::members::Member;
use helenus_common::error::{Error, Result};
use helenus_coordinator::hints::Hints;

/// What is kept for a member that was away (`nodetool listpendinghints`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingHints {
    /// The member.
    pub host_id: String,
    /// Where other nodes reach it.
    pub address: String,
    /// Its rack.
    pub rack: String,
    /// Its data centre.
    pub datacenter: String,
    /// `UP` or `DOWN`.
    pub status: String,
    /// Files of hints.
    pub total_files: u64,
    /// Their bytes.
    pub bytes: u64,
    /// Hints that are not written yet, and their bytes.
    pub pending: u64,
    /// See `pending`.
    pub pending_bytes: u64,
    /// When the newest file was begun, microseconds since the epoch; none if nothing is written.
    pub newest_micros: Option<i64>,
    /// When the oldest one was.
    pub oldest_micros: Option<i64>,
}

impl Node {
    /// Hints, or why there are none.
    fn handoff(&self) -> Result<&Arc<Hints>> {
        let alone = || Error::invalid("this node does not listen to others, and keeps no hints");
        self.hints().ok_or_else(alone)
    }

    /// Whether hints are taken.
    pub(super) fn is_handoff_enabled(&self) -> Result<bool> {
        Ok(self.handoff()?.is_enabled())
    }

    pub(super) fn set_handoff(&self, enabled: bool) -> Result<()> {
        self.handoff()?.set_enabled(enabled);
        match enabled {
            true => tracing::info!("hints are taken again"),
            false => tracing::warn!(
                "no more hints are taken: what a node that is away misses, it is not sent"
            ),
        }
        Ok(())
    }

    /// Forgets the hints of the member with this address or host id, or of all. Waits for the
    /// disk.
    pub(super) fn truncate_hints(&self, target: Option<&str>) -> Result<()> {
        let hints = self.handoff()?;
        let host_id = match target {
            None => None,
            Some(name) => Some(self.member_named(name)?),
        };
        hints.truncate(host_id)?;
        tracing::warn!(target = target.unwrap_or("all"), "an operator has removed hints");
        Ok(())
    }

    /// The member with this host id or address.
    pub(crate) fn member_named(&self, name: &str) -> Result<[u8; 16]> {
        let state = self.metadata().state();
        let is_meant = |member: &&Arc<Member>| {
            let address = member.internode_address;
            name == print_uuid(&member.host_id)
                || name == address.to_string()
                || name == address.ip().to_string()
        };
        let mut found = state.members.present().filter(is_meant);
        match (found.next(), found.next()) {
            (Some(member), None) => Ok(member.host_id),
            (None, _) => Err(Error::invalid(format!(
                "no member has the address or host id {name}; `helenus status` lists them"
            ))),
            (Some(_), Some(_)) => Err(Error::invalid(format!(
                "several members have the address {name}: give it with its port, or the host id"
            ))),
        }
    }

    pub(super) fn pending_hints(&self) -> Result<Vec<PendingHints>> {
        let kept = self.handoff()?.kept();
        let state = self.metadata().state();
        let row = |(host_id, counts): ([u8; 16], helenus_coordinator::hints::HintCounts)| {
            let member = state.members.get(&host_id);
            let text = |shown: fn(&Member) -> String| {
                member.map_or_else(|| "?".to_owned(), |member| shown(member))
            };
            PendingHints {
                host_id: print_uuid(&host_id),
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
        Ok(kept.into_iter().map(row).collect())
    }
}
