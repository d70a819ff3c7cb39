//! Payload of a metadata log entry: a proposal id and the changes it makes.
//!
//! `docs/format/metadata-log.md` specifies the encoding.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::borrow::Cow;
use std::collections::BTreeSet;

use helenus_auth::RoleChange;
use helenus_auth::config::Authenticator;
use helenus_gossip::HostId;
use helenus_platform::encoding::{self as encoding, DecodeError, EncodeResult};
use helenus_platform::encryption::WrappedKey;
use helenus_platform::murmur3;
use helenus_storage::model::{KeyspaceId, TableId, Token};
use minicbor::encode::Write;
use minicbor::{Decode, Decoder, Encode, Encoder};

use super::checkpoint::StreamingCheckpoint;
use super::error::StateError;
use super::feature_level::RELEASE_BYTES_MAX;
use super::members::Member;
use super::operation::TopologyOperation;
use super::table_set::TableSet;
use crate::state::transactions::TransactionChange;
use crate::state::view_build::BuildChange;

const PAYLOAD_VERSION: u8 = 3;

/// A change to the cluster state. Changes record outcomes rather than requests, so every node that
/// applies one reaches the same state.
#[derive(Clone, Debug, PartialEq, Encode, Decode)]
pub enum Change {
    /// A schema change or a table truncation.
    #[n(0)]
    Schema(#[n(0)] helenus_schema::Change),
    /// A change to roles or permissions.
    #[n(1)]
    Role(#[n(0)] RoleChange),
    /// Adds or replaces a member.
    #[n(2)]
    PutMember(#[n(0)] Member),
    /// Fences a member permanently, because it took no part in the recovery of the Raft group.
    #[n(3)]
    MemberLost {
        /// The member's host id.
        #[n(0)]
        host: HostId,
    },
    /// Raises the cluster's feature level, which selects the disk and wire formats that nodes
    /// write. The second field is the version of the first release that supports it.
    #[n(4)]
    FeatureLevel(
        #[n(0)] u32,
        #[cbor(n(1), decode_with = "encoding::bounded::<RELEASE_BYTES_MAX, _>")] Option<String>,
    ),
    /// A member has streamed all ranges assigned to it at `ring_epoch`. For a leaving member, it
    /// also means that its batchlog has been transferred to peers.
    #[n(5)]
    StreamingComplete {
        /// The member's host id.
        #[n(0)]
        host: HostId,
        /// The ring epoch (see [`ClusterState`](super::state::ClusterState)).
        #[n(1)]
        ring_epoch: u64,
    },
    /// All new replicas of a keyspace have its data, so its new replication settings take effect.
    #[n(6)]
    ReplicationChangeComplete {
        /// The keyspace whose replication was altered.
        #[n(0)]
        keyspace: KeyspaceId,
    },
    /// Ends the [`OwnershipTransition`](super::ownership_transition::OwnershipTransition): enough
    /// previous replicas know the new ring that no read can succeed against the old one.
    #[n(7)]
    TransitionComplete {
        /// The epoch at which the transition began.
        #[n(0)]
        start_epoch: u64,
    },
    /// Adds or replaces the record of a topology operation.
    #[n(8)]
    PutOperation(#[n(0)] TopologyOperation),
    /// A member has durably streamed some of its ranges.
    #[n(9)]
    RangesStreamed(#[n(0)] StreamingCheckpoint),
    /// The form of [`Change::RangesRepaired`] in older data directories.
    #[n(10)]
    Repaired {
        /// The repaired tables. Those that no longer exist are ignored.
        #[n(0)]
        tables: Vec<TableId>,
        /// The repaired token ranges, inclusive.
        #[n(1)]
        tokens: Vec<(Token, Token)>,
        /// The time of the repair, in seconds since the Unix epoch.
        #[n(2)]
        repaired_at: i64,
    },
    /// A member may have missed writes that no hint will deliver.
    #[n(11)]
    RepairNeeded {
        /// The member. If it has left, the hints that it held for any replica may be lost.
        #[n(0)]
        host: HostId,
        /// An upper bound for the time of the writes, in seconds since the Unix epoch.
        #[n(1)]
        at: i64,
    },
    /// A member took part in the repairs that the same entry records.
    #[n(12)]
    RepairSequence {
        /// The member.
        #[n(0)]
        host: HostId,
        /// The number that it stored in its data directory once the repairs were durable.
        #[n(1)]
        sequence: u64,
    },
    /// A Paxos repair has resolved all rounds of a keyspace up to a ballot. Never lowers the bound.
    #[n(13)]
    PaxosRepaired {
        /// The keyspace.
        #[n(0)]
        keyspace: KeyspaceId,
        /// The inclusive bound, in microseconds since the Unix epoch.
        #[n(1)]
        ballot: i64,
    },
    /// Like [`Change::PaxosRepaired`], for some ranges of the keyspace.
    #[n(24)]
    PaxosRangesRepaired {
        /// The keyspace.
        #[n(0)]
        keyspace: KeyspaceId,
        /// The inclusive bound, in microseconds since the Unix epoch.
        #[n(1)]
        ballot: i64,
        /// The repaired token ranges, inclusive.
        #[n(2)]
        tokens: Vec<(Token, Token)>,
    },
    /// Marks a table as never repaired, because it has received data that no repair has seen.
    #[n(14)]
    ResetRepairHistory {
        /// The table.
        #[n(0)]
        table: TableId,
    },
    /// Repairs completed durably on every replica, pending ones included. Never lowers a recorded
    /// time.
    #[n(15)]
    RangesRepaired {
        /// The repaired tables. Those that no longer exist are ignored.
        #[n(0)]
        tables: TableSet,
        /// Inclusive token ranges, each with the earliest time that `Engine::prepare_repair`
        /// returned on any replica, in seconds since the Unix epoch.
        #[n(1)]
        ranges: Vec<(Token, Token, i64)>,
    },
    /// Repairs that the same entry records compared all data. Replaces earlier records.
    #[n(16)]
    RangesFullyRepaired {
        /// The repaired tables. Those that no longer exist are ignored.
        #[n(0)]
        tables: TableSet,
        /// Inclusive token ranges and their repairs.
        #[n(1)]
        ranges: Vec<(Token, Token, FullRepair)>,
    },
    /// [Suspends](crate::suspension) a member that has ranges to stream, and drops its checkpoints.
    #[n(45)]
    SuspendReceiver {
        /// The member.
        #[n(0)]
        host: HostId,
    },
    /// Ends a member's suspension. It streams all its pending ranges from the start.
    #[n(46)]
    AdmitReceiver {
        /// The member.
        #[n(0)]
        host: HostId,
    },
    /// A forced operation changes ownership without waiting for a suspended member.
    #[n(47)]
    RangesSkipped(#[n(0)] SkippedRanges),
    /// The member has repaired the ranges of an earlier [`Change::RangesSkipped`].
    #[n(48)]
    SkippedRangesRepaired(#[n(0)] SkippedRanges),
    /// Records the master key that a member is configured with.
    #[n(60)]
    MasterKey {
        /// The member.
        #[n(0)]
        host: HostId,
        /// The key's id, or `None` if the member has no key.
        #[n(1)]
        key: Option<u64>,
    },
    /// Replaces the wrapped data keys. The new list includes every earlier key.
    #[n(61)]
    DataKeys(#[n(0)] DataKeys),
    /// Records a member's [authenticator](crate::authentication).
    #[n(62)]
    MemberAuthenticator {
        /// The member.
        #[n(0)]
        host: HostId,
        /// Its authenticator, or the one that is required of it if it refuses clients.
        #[n(1)]
        authenticator: Authenticator,
    },
    /// Sets the authenticator that the cluster requires.
    #[n(63)]
    RequiredAuthenticator(#[n(0)] Authenticator),
    /// Sets the [fence](crate::views) of materialized views to this entry's epoch.
    #[n(70)]
    FenceViews {
        /// The views. Those that no longer exist are ignored.
        #[n(0)]
        views: Vec<TableId>,
        /// The lowest timestamp of later pointers, in microseconds since the Unix epoch. It never
        /// lowers that of an earlier fence.
        #[n(1)]
        micros: i64,
    },
    /// A change to the [build state](crate::view_build) of materialized views.
    #[n(71)]
    ViewBuild(#[n(0)] BuildChange),
    /// A change to the [state](crate::transactions) of a transactional table.
    #[n(80)]
    Transactions(#[n(0)] TransactionChange),
    /// Adds to the [provenance](crate::provenance) of a table that a restore is about to load.
    #[n(90)]
    LoadCopy {
        /// The table. It is ignored if it has no provenance.
        #[n(0)]
        table: TableId,
        /// What is loaded.
        #[n(1)]
        copy: TableCopy,
    },
    /// Starts a new cluster in [single-copy mode](crate::single_copy).
    #[n(91)]
    SingleCopy,
}

impl From<helenus_schema::Change> for Change {
    fn from(change: helenus_schema::Change) -> Change {
        Change::Schema(change)
    }
}

impl From<RoleChange> for Change {
    fn from(change: RoleChange) -> Change {
        Change::Role(change)
    }
}

/// Identifies a proposal, so that the proposer can recognize its entry in the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct ProposalId(#[cbor(with = "minicbor::bytes")] pub [u8; 16]);

#[derive(Encode, Decode)]
struct Payload<'a> {
    #[n(0)]
    id: ProposalId,
    #[n(1)]
    changes: Cow<'a, [Change]>,
}

/// Encodes the payload of a log entry.
pub fn encode_payload(id: &ProposalId, changes: &[Change]) -> Vec<u8> {
    let mut bytes = vec![PAYLOAD_VERSION];
    encoding::encode_into(&Payload { id: *id, changes: changes.into() }, &mut bytes);
    bytes
}

/// Decodes the payload of a log entry.
///
/// # Errors
///
/// Fails if the payload is malformed or has an unsupported format version.
pub fn decode_payload(bytes: &[u8]) -> Result<(ProposalId, Vec<Change>), StateError> {
    let payload: Payload<'_> = encoding::decode(strip_version(bytes, "entry", PAYLOAD_VERSION)?)?;
    Ok((payload.id, payload.changes.into_owned()))
}

/// Returns the bytes after the leading format version, which must equal `supported`.
pub(super) fn strip_version<'a>(
    bytes: &'a [u8],
    subject: &'static str,
    supported: u8,
) -> Result<&'a [u8], StateError> {
    let (&version, body) = bytes.split_first().ok_or_else(|| DecodeError::invalid(subject))?;
    if version != supported {
        return Err(StateError::UnsupportedVersion { subject, version, supported });
    }
    Ok(body)
}

/// Wrapped data keys, oldest first. The last one encrypts new files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DataKeys(pub Vec<WrappedKey>);

impl<C> Encode<C> for DataKeys {
    fn encode<W: Write>(&self, encoder: &mut Encoder<W>, _: &mut C) -> EncodeResult<W> {
        let bytes: Vec<u8> = self.0.iter().flat_map(WrappedKey::encode).collect();
        encoder.bytes(&bytes)?.ok()
    }
}

impl<'b, C> Decode<'b, C> for DataKeys {
    fn decode(decoder: &mut Decoder<'b>, _: &mut C) -> Result<Self, minicbor::decode::Error> {
        let keys = decoder.bytes()?.chunks(WrappedKey::BYTES).map(WrappedKey::decode);
        let keys = keys.collect::<Result<_, _>>();
        keys.map(DataKeys).map_err(|error| minicbor::decode::Error::message(error.expected))
    }
}

/// The contents of a table in a backup, a snapshot or an import.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct TableCopy {
    /// The UUID of the table that was copied.
    #[cbor(n(0), with = "minicbor::bytes")]
    pub origin: [u8; 16],
    /// The time of the copy, in microseconds since the Unix epoch.
    #[n(1)]
    pub taken_at_micros: i64,
}

/// A repair that compared all data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct FullRepair {
    /// Seconds since the Unix epoch.
    #[n(0)]
    pub repaired_at: i64,
    /// Identifies the set of replicas that took part.
    #[n(1)]
    pub replicas_hash: i64,
}

impl FullRepair {
    /// Describes a full repair among `replicas`.
    pub fn new(repaired_at: i64, replicas: &BTreeSet<HostId>) -> FullRepair {
        let bytes: Vec<u8> = replicas.iter().flat_map(|host| host.0).collect();
        FullRepair { repaired_at, replicas_hash: murmur3::token(&bytes) }
    }
}

/// Ranges that a forced operation gave to a suspended member, which has yet to repair them.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SkippedRanges {
    /// The member.
    #[n(0)]
    pub host: HostId,
    /// The keyspace.
    #[n(1)]
    pub keyspace: KeyspaceId,
    /// The epoch at which ownership changed.
    #[n(2)]
    pub epoch: u64,
    /// The inclusive ranges whose data it discards on reaching `epoch`, because it was not their
    /// replica, and others may have purged tombstones without it.
    #[n(3)]
    pub stale: Vec<(Token, Token)>,
    /// The inclusive ranges that it must repair before it serves them.
    #[n(4)]
    pub incomplete: Vec<(Token, Token)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: ProposalId = ProposalId([5; 16]);

    fn payload(body: impl Encode<()>) -> Vec<u8> {
        [vec![PAYLOAD_VERSION], encoding::encode(&body)].concat()
    }

    #[test]
    fn unknown_fields_are_skipped() {
        let bytes = payload((ID, [(4, (7, "a", "new")), (4, (8, "b", "new"))], "new"));
        let changes = vec![
            Change::FeatureLevel(7, Some("a".into())),
            Change::FeatureLevel(8, Some("b".into())),
        ];
        assert_eq!(decode_payload(&bytes), Ok((ID, changes)));
    }

    #[test]
    fn unknown_change_is_rejected() {
        let error = decode_payload(&payload((ID, [(99, ())]))).unwrap_err();
        assert!(error.to_string().contains("variant 99"), "{error}");
    }
}
