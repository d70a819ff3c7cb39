//! Admin commands for hinted handoff.

use std::sync::Arc;

use helenus_cluster::members::Member;
use helenus_coordinator::hints::Hints;
use helenus_gossip::HostId;
use helenus_membership::Membership;
use helenus_node::managed::ManagedServices;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::command::{Command, Registration, Reply, change_setting, register, run_blocking};
use crate::error::{AdminError, Result};

pub(super) static COMMANDS: &[Registration] = &[
    register::<ListPendingHints>(),
    register::<StatusHandoff>(),
    register::<EnableHandoff>(),
    register::<DisableHandoff>(),
    register::<GetMaxHintWindow>(),
    register::<SetMaxHintWindow>(),
    register::<TruncateHints>(),
];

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

fn pending_hints(hints: &Hints, membership: &Membership) -> Vec<PendingHints> {
    let backlogs = hints.report_backlog();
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

/// Returns [`PendingHints`] for each node with stored hints.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListPendingHints;

impl Command for ListPendingHints {
    const NAME: &str = "listpendinghints";
    const ACCESS: Access = Access::Read;
    type Output = Vec<PendingHints>;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        Ok(Reply::Done(pending_hints(require_hints(node)?, &node.membership)))
    }
}

/// Returns whether hinted handoff is enabled.
#[derive(Debug, Serialize, Deserialize)]
pub struct StatusHandoff;

impl Command for StatusHandoff {
    const NAME: &str = "statushandoff";
    const ACCESS: Access = Access::Read;
    type Output = bool;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        Ok(Reply::Done(require_hints(node)?.is_enabled()))
    }
}

/// Enables hinted handoff.
#[derive(Debug, Serialize, Deserialize)]
pub struct EnableHandoff;

impl Command for EnableHandoff {
    const NAME: &str = "enablehandoff";
    const ACCESS: Access = Access::Execute;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        require_hints(node)?.set_enabled(true);
        tracing::info!("hinted handoff enabled");
        Ok(Reply::Done(()))
    }
}

/// Stops storing new hints until re-enabled or restarted. Stored hints are still delivered.
#[derive(Debug, Serialize, Deserialize)]
pub struct DisableHandoff;

impl Command for DisableHandoff {
    const NAME: &str = "disablehandoff";
    const ACCESS: Access = Access::Execute;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        require_hints(node)?.set_enabled(false);
        tracing::warn!(
            "hinted handoff disabled: writes missed by down replicas will not be replayed"
        );
        Ok(Reply::Done(()))
    }
}

/// Returns the hint window in milliseconds.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetMaxHintWindow;

impl Command for GetMaxHintWindow {
    const NAME: &str = "getmaxhintwindow";
    const ACCESS: Access = Access::Read;
    type Output = u64;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        Ok(Reply::Done(require_hints(node)?.window().as_millis() as u64))
    }
}

/// Sets the hint window until the next restart.
#[derive(Debug, Serialize, Deserialize)]
pub struct SetMaxHintWindow {
    /// The window; 0 disables hints.
    pub millis: u64,
}

impl Command for SetMaxHintWindow {
    const NAME: &str = "setmaxhintwindow";
    const ACCESS: Access = Access::Execute;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        require_hints(node)?;
        change_setting(node, "cluster.max_hint_window", &format!("{}ms", self.millis)).await?;
        tracing::info!(millis = self.millis, "hint window changed");
        Ok(Reply::Done(()))
    }
}

/// Deletes stored hints.
#[derive(Debug, Serialize, Deserialize)]
pub struct TruncateHints {
    /// The address or host id of the hints' target, or `None` for all.
    pub target: Option<String>,
}

impl Command for TruncateHints {
    const NAME: &str = "truncatehints";
    const ACCESS: Access = Access::Execute;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let hints = require_hints(node)?.clone();
        let target = self.target.as_deref();
        let host_id = target.map(|name| node.membership.resolve_member(name)).transpose()?;
        run_blocking(node, move |_| Ok(hints.truncate(host_id)?)).await?;
        tracing::warn!(peer = target.unwrap_or("all"), "hints truncated by operator");
        Ok(Reply::Done(()))
    }
}

fn require_hints(node: &ManagedServices) -> Result<&Arc<Hints>> {
    node.hints().ok_or(AdminError::HandoffUnavailable)
}
