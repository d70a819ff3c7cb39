//! Message types (verbs) and their channels.

/// A connection type between two nodes.
///
/// Each channel has its own queue, so a slow one does not block the others. Messages are ordered
/// only within a channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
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

/// The type of an internode message.
///
/// The verb's handler defines its payload format. Codes are part of the wire format and are never
/// reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Verb {
    /// A liveness probe, handled by the messaging layer. The response is the peer's wall clock in
    /// microseconds since the Unix epoch, as a big-endian i64.
    Ping = 1,
    /// A `helenus_gossip` message.
    Gossip = 2,
    /// A non-member's request to join the cluster.
    Join = 3,
    /// Raft traffic of the metadata log: votes, entries and snapshots.
    Metadata = 4,
    /// A mutation for a replica.
    Mutation = 10,
    /// A read from a replica.
    Read = 11,
    /// A TRUNCATE on a replica.
    Truncate = 12,
    /// Stores a logged batch in the batchlog.
    BatchStore = 13,
    /// Removes a completed batch from the batchlog.
    BatchRemove = 14,
    /// A counter update, sent to the counter leader.
    CounterMutation = 15,
    /// Transfers a hint from a decommissioning node.
    HintStore = 16,
    /// Reads a query trace from its coordinator.
    TraceRead = 18,
    /// A hint replayed to its target replica.
    HintedMutation = 20,
    /// Anti-entropy repair.
    Repair = 21,
    /// Opens a stream session or requests its next chunk of an SSTable.
    StreamRange = 22,
    /// Starts, polls or ends one step of a backup or restore.
    Backup = 26,
    /// Exchanges repair sequence numbers, which detect a stale data directory.
    RepairSequence = 24,
    /// Queries the progress of a node's inbound streaming.
    StreamStatus = 29,
    /// A Paxos probe, prepare or proposal. Commits are mutations.
    Paxos = 30,
    /// A step of a Paxos repair.
    PaxosRepair = 31,
    /// A read-only admin command, on behalf of a cluster-wide one.
    Admin = 32,
    /// Computes a partial aggregate over token ranges that the receiver replicates.
    Aggregate = 33,
    /// Reports published change events, or requests unpublished ones.
    Cdc = 34,
}

impl Verb {
    /// All verbs.
    pub const ALL: [Verb; 23] = [
        Verb::Ping,
        Verb::Gossip,
        Verb::Join,
        Verb::Metadata,
        Verb::Mutation,
        Verb::Read,
        Verb::Truncate,
        Verb::BatchStore,
        Verb::BatchRemove,
        Verb::CounterMutation,
        Verb::HintStore,
        Verb::TraceRead,
        Verb::HintedMutation,
        Verb::Repair,
        Verb::StreamRange,
        Verb::RepairSequence,
        Verb::Backup,
        Verb::StreamStatus,
        Verb::Paxos,
        Verb::PaxosRepair,
        Verb::Admin,
        Verb::Aggregate,
        Verb::Cdc,
    ];

    /// Returns the verb with this wire code, if known.
    #[must_use]
    pub fn from_code(code: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|verb| *verb as u8 == code)
    }

    /// Returns the name used in metrics and admin commands.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Verb::Ping => "ping",
            Verb::Gossip => "gossip",
            Verb::Join => "join",
            Verb::Metadata => "metadata",
            Verb::Mutation => "mutation",
            Verb::Read => "read",
            Verb::Truncate => "truncate",
            Verb::BatchStore => "batch_store",
            Verb::BatchRemove => "batch_remove",
            Verb::CounterMutation => "counter_mutation",
            Verb::HintStore => "hint_store",
            Verb::Paxos => "paxos",
            Verb::PaxosRepair => "paxos_repair",
            Verb::TraceRead => "trace_read",
            Verb::Admin => "admin",
            Verb::Aggregate => "aggregate",
            Verb::Cdc => "cdc",
            Verb::Backup => "backup",
            Verb::HintedMutation => "hint",
            Verb::Repair => "repair",
            Verb::StreamRange => "stream_range",
            Verb::RepairSequence => "repair_sequence",
            Verb::StreamStatus => "stream_status",
        }
    }

    /// Returns the default channel. Large payloads use [`Channel::Large`] instead, except on the
    /// bulk channel.
    #[must_use]
    pub fn channel(self) -> Channel {
        match self {
            Verb::Ping | Verb::Gossip | Verb::Join | Verb::Metadata | Verb::RepairSequence => {
                Channel::Urgent
            }
            Verb::Mutation
            | Verb::Read
            | Verb::Truncate
            | Verb::BatchStore
            | Verb::BatchRemove
            | Verb::CounterMutation
            | Verb::Paxos
            | Verb::PaxosRepair
            | Verb::Backup
            | Verb::StreamStatus
            | Verb::Admin
            | Verb::Aggregate
            | Verb::Cdc
            | Verb::TraceRead => Channel::Normal,
            Verb::HintStore | Verb::HintedMutation | Verb::Repair | Verb::StreamRange => {
                Channel::Bulk
            }
        }
    }

    /// Returns whether the verb is allowed while either node is not yet a cluster member.
    #[must_use]
    pub fn is_allowed_before_membership(self) -> bool {
        matches!(self, Verb::Ping | Verb::Gossip | Verb::Join)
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
            Aggregate=33 Cdc=34";
        assert_eq!(verbs, expected);
        let channels = Channel::ALL.map(|channel| format!("{channel:?}={}", channel as u8));
        assert_eq!(channels.join(" "), "Urgent=1 Normal=2 Large=3 Bulk=4");
        for code in 0..=255 {
            assert!(Verb::from_code(code).is_none_or(|verb| verb as u8 == code));
            assert!(Channel::from_code(code).is_none_or(|channel| channel as u8 == code));
        }
        assert_eq!(Channel::ALL.map(Channel::index), [0, 1, 2, 3]);
    }
}
