//! Message types (verbs) and their channels.

/// A connection type between two nodes.
///
/// Each channel has its own queue, so a slow one does not block the others. Messages are ordered
/// only within a channel.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
#[repr(u8)]
pub enum Channel {
    /// Small, latency-sensitive messages, such as gossip and metadata consensus.
    Urgent = 1,
    /// Small messages on behalf of client requests.
    Normal = 2,
    /// Messages of at least [`Limits::large_bytes`](super::Limits::large_bytes).
    Large = 3,
    /// Background traffic, which may be large and tolerates delay.
    Bulk = 4,
}

impl Channel {
    /// All channels.
    pub const ALL: [Channel; 4] = [Channel::Urgent, Channel::Normal, Channel::Large, Channel::Bulk];

    /// Returns the channel with this wire code.
    #[must_use]
    pub fn from_code(code: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|channel| *channel as u8 == code)
    }

    /// Returns the name used in metrics and logs.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Channel::Urgent => "urgent",
            Channel::Normal => "normal",
            Channel::Large => "large",
            Channel::Bulk => "bulk",
        }
    }

    pub(super) fn index(self) -> usize {
        self as usize - 1
    }
}

/// Defines [`Verb`] from rows of variant, wire code, name and channel.
macro_rules! verbs {
    ($($(#[$doc:meta])* $verb:ident = $code:literal, $name:literal, $channel:ident;)*) => {
        /// Identifies the [`Rpc`](crate::Rpc) type of a message.
        ///
        /// Codes are part of the wire format and are never reused.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        #[repr(u8)]
        pub enum Verb {
            $($(#[$doc])* $verb = $code,)*
        }

        impl Verb {
            /// All verbs.
            pub const ALL: [Verb; [$($code),*].len()] = [$(Verb::$verb),*];

            /// Returns the verb with this wire code, if known.
            #[must_use]
            pub fn from_code(code: u8) -> Option<Self> {
                match code {
                    $($code => Some(Verb::$verb),)*
                    _ => None,
                }
            }

            /// Returns the name used in metrics and admin commands.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Verb::$verb => $name,)*
                }
            }

            /// Returns the default channel. Large payloads use [`Channel::Large`] instead, except
            /// on the bulk channel.
            #[must_use]
            pub fn channel(self) -> Channel {
                match self {
                    $(Verb::$verb => Channel::$channel,)*
                }
            }
        }
    };
}

verbs! {
    /// A liveness probe, handled by the messaging layer.
    Ping = 1, "ping", Urgent;
    /// A `helenus_gossip` message.
    Gossip = 2, "gossip", Urgent;
    /// A non-member's request to join the cluster.
    Join = 3, "join", Urgent;
    /// Raft traffic of the metadata log: votes, entries and snapshots.
    Metadata = 4, "metadata", Urgent;
    /// A mutation for a replica.
    Mutation = 10, "mutation", Normal;
    /// A read from a replica.
    Read = 11, "read", Normal;
    /// Reserved. A TRUNCATE reaches the replicas through the metadata log.
    Truncate = 12, "truncate", Normal;
    /// Stores a logged batch in the batchlog.
    BatchStore = 13, "batch_store", Normal;
    /// Removes a completed batch from the batchlog.
    BatchRemove = 14, "batch_remove", Normal;
    /// A counter update, sent to the counter leader.
    CounterMutation = 15, "counter_mutation", Normal;
    /// Transfers a hint from a decommissioning node.
    HintStore = 16, "hint_store", Bulk;
    /// Reads a query trace from its coordinator.
    TraceRead = 18, "trace_read", Normal;
    /// A hint replayed to its target replica.
    HintedMutation = 20, "hint", Bulk;
    /// Anti-entropy repair.
    Repair = 21, "repair", Bulk;
    /// Opens a stream session or requests its next chunk of an SSTable.
    StreamRange = 22, "stream_range", Bulk;
    /// Exchanges repair sequence numbers, which detect a stale data directory.
    RepairSequence = 24, "repair_sequence", Urgent;
    /// Starts, polls or ends one step of a backup or restore.
    Backup = 26, "backup", Normal;
    /// Queries the progress of a node's inbound streaming.
    StreamStatus = 29, "stream_status", Normal;
    /// A Paxos probe, prepare or proposal. Commits are mutations.
    Paxos = 30, "paxos", Normal;
    /// A step of a Paxos repair.
    PaxosRepair = 31, "paxos_repair", Normal;
    /// A read-only admin command, on behalf of a cluster-wide one.
    Admin = 32, "admin", Normal;
    /// Computes a partial aggregate over token ranges that the receiver replicates.
    Aggregate = 33, "aggregate", Normal;
    /// Reports published change events.
    Cdc = 34, "cdc", Normal;
    /// Waits until a node has published the changes that it has captured.
    CdcDrain = 35, "cdc_drain", Normal;
    /// Exchanges the progress that two nodes have seen of each other, to detect a rollback.
    SeenProgress = 36, "seen_progress", Urgent;
    /// Tests whether a replica can complete a write, and how quickly.
    HealthProbe = 37, "health_probe", Normal;
    /// Waits for the turn to propose on a contended partition.
    PaxosLease = 38, "paxos_lease", Normal;
    /// Ends that turn.
    PaxosLeaseReturn = 39, "paxos_lease_return", Normal;
    /// Queries how much data a node stores, and how much more it can.
    DiskUsage = 40, "disk_usage", Normal;
    /// Asks a streaming source which tables have data in token ranges.
    StreamEstimate = 42, "stream_estimate", Bulk;
    /// Reads from a member's snapshots.
    SnapshotRead = 43, "snapshot_read", Bulk;
    /// Has a member do its part in enabling transactions on a table.
    TransactionMode = 44, "transaction_mode", Normal;
    /// Tells a replica that a partition of a materialized view has new tombstones.
    PointersSwept = 45, "pointers_swept", Normal;
    /// Tells a replica that a client has left, so that it stops evaluating the client's filters.
    ClientLeft = 46, "client_left", Normal;
    /// Queries a node's progress in an all-at-once upgrade.
    UpgradeStatus = 47, "upgrade_status", Urgent;
    /// Counts the texts that contain the terms of a ranked search.
    TextStatistics = 48, "text_statistics", Normal;
}

impl Verb {
    /// Returns whether the verb is allowed while either node is not yet a cluster member.
    #[must_use]
    pub fn is_allowed_before_membership(self) -> bool {
        matches!(self, Verb::Ping | Verb::Gossip | Verb::Join | Verb::UpgradeStatus)
    }

    /// Returns the position in [`Verb::ALL`].
    pub(super) fn index(self) -> usize {
        Verb::ALL.iter().take_while(|verb| **verb != self).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wire_codes_are_stable() {
        let verbs = Verb::ALL.map(|verb| format!("{verb:?}={}", verb as u8)).join(" ");
        let expected = "Ping=1 Gossip=2 Join=3 Metadata=4 Mutation=10 Read=11 Truncate=12 \
            BatchStore=13 BatchRemove=14 CounterMutation=15 HintStore=16 \
            TraceRead=18 HintedMutation=20 Repair=21 StreamRange=22 \
            RepairSequence=24 Backup=26 StreamStatus=29 Paxos=30 PaxosRepair=31 Admin=32 \
            Aggregate=33 Cdc=34 CdcDrain=35";
        assert!(verbs.starts_with(expected), "new verbs must be appended: {verbs}");
        let channels = Channel::ALL.map(|channel| format!("{channel:?}={}", channel as u8));
        assert_eq!(channels.join(" "), "Urgent=1 Normal=2 Large=3 Bulk=4");
        for code in 0..=255 {
            assert!(Verb::from_code(code).is_none_or(|verb| verb as u8 == code));
            assert!(Channel::from_code(code).is_none_or(|channel| channel as u8 == code));
        }
        assert_eq!(Channel::ALL.map(Channel::index), [0, 1, 2, 3]);
    }
}
