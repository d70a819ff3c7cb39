//! What `system_views.streaming` shows of a transfer.

use std::net::SocketAddr;

use helenus_cluster::operation::OperationKind;
use helenus_gossip::HostId;
use helenus_internode::Direction;
use helenus_jobs::activity::ActivityGuard;

use super::StreamService;
use super::message::Purpose;

/// One fetch of a receiver, or one session of a sender.
#[derive(Clone, Debug)]
pub struct StreamReport {
    /// Cassandra's name for the reason of the transfer, such as `Bootstrap`.
    pub operation: &'static str,
    /// Whether this node sends the data.
    pub is_sender: bool,
    /// The other node, if it is a known member.
    pub peer: Option<SocketAddr>,
    /// Bytes transferred, including retries.
    pub bytes: u64,
    /// Files transferred, including retries.
    pub files: u64,
}

impl StreamService {
    /// Logs the start of a transfer whose data flows in `direction`.
    pub(super) fn start_report(
        &self,
        peer: HostId,
        purpose: Purpose,
        direction: Direction,
    ) -> ActivityGuard<StreamReport> {
        let state = self.context.metadata().state();
        let operation = match state.operations.active().next().map(|operation| &operation.kind) {
            _ if purpose != Purpose::RangeMovement => "Repair",
            Some(OperationKind::Bootstrap { .. } | OperationKind::Replace { .. }) => "Bootstrap",
            Some(OperationKind::Decommission { .. }) => "Unbootstrap",
            Some(OperationKind::RemoveNode { .. }) => "Restore replica count",
            Some(OperationKind::Rebuild { .. } | OperationKind::ReplicationChange { .. }) => {
                "Rebuild"
            }
            Some(OperationKind::SetWeight { .. }) => "Relocation",
            None => "Other",
        };
        let peer = state.members.get(&peer).map(|member| member.internode_address);
        let is_sender = direction == Direction::Outbound;
        let report = StreamReport { operation, is_sender, peer, bytes: 0, files: 0 };
        self.reports.start(operation, report)
    }
}

impl StreamReport {
    pub(super) fn add_chunk(&mut self, bytes: u64, ends_file: bool) {
        self.bytes += bytes;
        self.files += u64::from(ends_file);
    }
}
