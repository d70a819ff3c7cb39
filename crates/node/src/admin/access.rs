//! The access that each admin command requires of a remote client.
//!
//! Permissions are those on `ALL MBEANS`, which guard nodetool's commands in Cassandra. A result
//! that describes a table's keys or statements must also be filtered in `visibility.rs`.

use super::protocol::Command;

/// The access that a remote client needs to run a command. The admin socket is unrestricted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    /// `SELECT` or `DESCRIBE` on `ALL MBEANS`. The command changes nothing.
    Read,
    /// `EXECUTE` on `ALL MBEANS`.
    Execute,
    /// A superuser: the command takes a server path or URL, or can revert role changes.
    Superuser,
    /// The command is only available on the admin socket.
    SocketOnly,
}

impl Command {
    /// Has no wildcard arm, so that a new command does not compile without declaring its access.
    pub(super) fn access(&self) -> Access {
        match self {
            Command::Status { .. }
            | Command::Ring { .. }
            | Command::Info
            | Command::DescribeCluster
            | Command::GossipInfo
            | Command::GetEndpoints { .. }
            | Command::NetStats
            | Command::GetStreamThroughput
            | Command::Operations
            | Command::TpStats
            | Command::ProxyHistograms
            | Command::RequestHistory { .. }
            | Command::RepairStatus
            | Command::CompactionStats
            | Command::StatusHandoff
            | Command::GetMaxHintWindow
            | Command::ListPendingHints
            | Command::Ready
            | Command::ListTasks
            | Command::WaitTask { .. }
            | Command::AllNodes { .. }
            | Command::StatementStats { .. }
            | Command::TraceStatement { .. }
            | Command::Trace { .. }
            | Command::TopPartitions(_)
            | Command::GetTraceProbability
            | Command::TableStats { .. }
            | Command::TableHistograms { .. }
            | Command::ListSnapshots => Access::Read,
            Command::EnableHandoff
            | Command::DisableHandoff
            | Command::SetMaxHintWindow { .. }
            | Command::TruncateHints { .. }
            | Command::CancelTask { .. }
            | Command::Repair(_)
            | Command::Flush(_)
            | Command::Compact { .. }
            | Command::StopCompaction
            | Command::SetCompactionThroughput { .. }
            | Command::SetStreamThroughput { .. }
            | Command::SetTraceProbability { .. }
            | Command::Verify(_)
            | Command::Scrub(_)
            | Command::RebuildIndex { .. }
            | Command::Drain
            | Command::ReloadSsl
            | Command::Decommission { .. }
            | Command::RemoveNode { .. }
            | Command::ForceRemovals
            | Command::Rebuild { .. }
            | Command::Cleanup(_)
            | Command::ResumeOperation { .. }
            | Command::AbortOperation { .. }
            | Command::Snapshot { .. }
            | Command::ClearSnapshot { .. } => Access::Execute,
            Command::CompactFiles { .. }
            | Command::Quarantine { .. }
            | Command::RecoverMetadata { .. }
            | Command::Backup { .. }
            | Command::Restore(_) => Access::Superuser,
            Command::ResetPassword { .. } => Access::SocketOnly,
        }
    }
}
