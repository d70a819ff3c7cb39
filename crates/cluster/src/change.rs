//! Payload of a metadata log entry: a proposal id and the changes it makes.
//!
//! ```text
//! payload:  u8 version (2) | 16 bytes proposal id | changes
//! changes:  varint count | change…
//! change:   u8 kind | body
//!   1 schema                        a schema change (codec.rs in helenus-schema)
//!   2 member                        varint length | a member (members.rs)
//!   3 feature level                 varint
//!   4 streaming complete            16 bytes host id | u64 LE ring epoch
//!   5 replication change complete   u32 LE keyspace id
//!   6 transition complete           u64 LE start epoch of the transition
//!   7 operation                     an operation (operation.rs)
//!   8 ranges streamed               a checkpoint (checkpoint.rs)
//!  13 repaired                      varint count | u32 LE table id… |
//!                                   varint count | (i64 LE first, last token)… | i64 LE seconds
//!  14 reset repair history          u32 LE table id
//!  16 repair needed                 16 bytes host id | i64 LE seconds
//!  17 repair sequence               16 bytes host id | u64 LE sequence number
//!  18 member lost                   16 bytes host id
//!  19 Paxos repaired                u32 LE keyspace id | i64 LE ballot
//!  20 role                          a role change (change.rs in helenus-auth)
//! ```
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use helenus_auth::RoleChange;
use helenus_common::HostId;
use helenus_platform::codec::{Put, Reader};
use helenus_storage::model::{KeyspaceId, TableId, Token};

use super::checkpoint::StreamingCheckpoint;
use super::error::StateError;
use super::members::Member;
use super::operation::TopologyOperation;
use helenus_schema::CHANGE_VERSION;

const PAYLOAD_VERSION: u8 = 2;
const SCHEMA: u8 = 1;
const MEMBER: u8 = 2;
const FEATURE_LEVEL: u8 = 3;
const STREAMING_COMPLETE: u8 = 4;
const REPLICATION_CHANGE_COMPLETE: u8 = 5;
const TRANSITION_COMPLETE: u8 = 6;
const OPERATION: u8 = 7;
const RANGES_STREAMED: u8 = 8;
const REPAIRED: u8 = 13;
const RESET_REPAIR_HISTORY: u8 = 14;
const REPAIR_NEEDED: u8 = 16;
const REPAIR_SEQUENCE: u8 = 17;
const MEMBER_LOST: u8 = 18;
const PAXOS_REPAIRED: u8 = 19;
const ROLE: u8 = 20;
/// Maximum size of an encoded member, in bytes.
const MEMBER_BYTES_MAX: usize = 64 << 10;

/// A change to the cluster state. Changes record outcomes rather than requests, so every node that
/// applies one reaches the same state.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// A schema change or a table truncation.
    Schema(helenus_schema::Change),
    /// A change to roles or permissions.
    Role(RoleChange),
    /// Adds or replaces a member.
    PutMember(Member),
    /// Fences a member permanently, because it took no part in the recovery of the Raft group.
    MemberLost {
        /// The member's host id.
        host: HostId,
    },
    /// Raises the cluster's feature level, which selects the disk and wire formats that nodes
    /// write.
    FeatureLevel(u32),
    /// A member has streamed all ranges assigned to it at `ring_epoch`. For a leaving member, it
    /// also means that its batchlog has been transferred to peers.
    StreamingComplete {
        /// The member's host id.
        host: HostId,
        /// The ring epoch (see [`ClusterState`](super::state::ClusterState)).
        ring_epoch: u64,
    },
    /// All new replicas of a keyspace have its data, so its new replication settings take effect.
    ReplicationChangeComplete {
        /// The keyspace whose replication was altered.
        keyspace: KeyspaceId,
    },
    /// Ends the [`OwnershipTransition`](super::ownership_transition::OwnershipTransition): enough
    /// previous replicas know the new ring that no read can succeed against the old one.
    TransitionComplete {
        /// The epoch at which the transition began.
        start_epoch: u64,
    },
    /// Adds or replaces the record of a topology operation.
    PutOperation(TopologyOperation),
    /// A member has durably streamed some of its ranges.
    RangesStreamed(StreamingCheckpoint),
    /// A repair completed durably on every replica, pending ones included. Never lowers a recorded
    /// time.
    Repaired {
        /// The repaired tables. Those that no longer exist are ignored.
        tables: Vec<TableId>,
        /// The repaired token ranges, inclusive.
        tokens: Vec<(Token, Token)>,
        /// The earliest time that `Engine::prepare_repair` returned on any replica, in seconds
        /// since the Unix epoch.
        repaired_at: i64,
    },
    /// A member may have missed writes that no hint will deliver.
    RepairNeeded {
        /// The member. If it has left, the hints that it held for any replica may be lost.
        host: HostId,
        /// An upper bound for the time of the writes, in seconds since the Unix epoch.
        at: i64,
    },
    /// A member took part in the repairs that the same entry records.
    RepairSequence {
        /// The member.
        host: HostId,
        /// The number that it stored in its data directory once the repairs were durable.
        sequence: u64,
    },
    /// A Paxos repair has resolved all rounds of a keyspace up to a ballot. Never lowers the bound.
    PaxosRepaired {
        /// The keyspace.
        keyspace: KeyspaceId,
        /// The inclusive bound, in microseconds since the Unix epoch.
        ballot: i64,
    },
    /// Marks a table as never repaired, because it has received data that no repair has seen.
    ResetRepairHistory {
        /// The table.
        table: TableId,
    },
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
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProposalId(pub [u8; 16]);

/// Encodes the payload of a log entry.
pub fn encode_payload(id: &ProposalId, changes: &[Change]) -> Vec<u8> {
    let mut bytes = vec![PAYLOAD_VERSION];
    bytes.put_bytes(&id.0);
    put_changes(changes, &mut bytes);
    bytes
}

/// Decodes the payload of a log entry.
///
/// # Errors
///
/// Fails if the payload is malformed or has an unsupported format version.
pub fn decode_payload(bytes: &[u8]) -> Result<(ProposalId, Vec<Change>), StateError> {
    let mut reader = Reader::new(bytes);
    check_version(&mut reader, "entry", PAYLOAD_VERSION)?;
    let id = ProposalId(reader.array()?);
    Ok((id, read_changes(&mut reader)?))
}

pub(super) fn put_changes(changes: &[Change], out: &mut Vec<u8>) {
    out.put_varint(changes.len() as u64);
    for change in changes {
        match change {
            Change::Schema(change) => {
                out.put_u8(SCHEMA);
                change.encode(out);
            }
            Change::Role(change) => {
                out.put_u8(ROLE);
                change.encode(out);
            }
            Change::PutMember(member) => {
                let mut body = Vec::new();
                member.encode(&mut body);
                out.put_u8(MEMBER);
                out.put_bytes_varint(&body);
            }
            Change::MemberLost { host } => {
                out.put_u8(MEMBER_LOST);
                out.put_bytes(&host.0);
            }
            Change::FeatureLevel(level) => {
                out.put_u8(FEATURE_LEVEL);
                out.put_varint(u64::from(*level));
            }
            Change::StreamingComplete { host, ring_epoch } => {
                out.put_u8(STREAMING_COMPLETE);
                out.put_bytes(&host.0);
                out.put_u64_le(*ring_epoch);
            }
            Change::ReplicationChangeComplete { keyspace } => {
                out.put_u8(REPLICATION_CHANGE_COMPLETE);
                out.put_u32_le(keyspace.0);
            }
            Change::TransitionComplete { start_epoch } => {
                out.put_u8(TRANSITION_COMPLETE);
                out.put_u64_le(*start_epoch);
            }
            Change::PutOperation(operation) => {
                out.put_u8(OPERATION);
                operation.encode(out);
            }
            Change::RangesStreamed(checkpoint) => {
                out.put_u8(RANGES_STREAMED);
                checkpoint.encode(out);
            }
            Change::Repaired { tables, tokens, repaired_at } => {
                out.put_u8(REPAIRED);
                out.put_varint(tables.len() as u64);
                for table in tables.iter() {
                    out.put_u32_le(table.0);
                }
                out.put_varint(tokens.len() as u64);
                for (first, last) in tokens {
                    out.put_i64_le(first.0);
                    out.put_i64_le(last.0);
                }
                out.put_i64_le(*repaired_at);
            }
            Change::RepairNeeded { host, at } => {
                out.put_u8(REPAIR_NEEDED);
                out.put_bytes(&host.0);
                out.put_i64_le(*at);
            }
            Change::RepairSequence { host, sequence } => {
                out.put_u8(REPAIR_SEQUENCE);
                out.put_bytes(&host.0);
                out.put_u64_le(*sequence);
            }
            Change::PaxosRepaired { keyspace, ballot } => {
                out.put_u8(PAXOS_REPAIRED);
                out.put_u32_le(keyspace.0);
                out.put_i64_le(*ballot);
            }
            Change::ResetRepairHistory { table } => {
                out.put_u8(RESET_REPAIR_HISTORY);
                out.put_u32_le(table.0);
            }
        }
    }
}

/// Decodes a list of changes, which must extend to the end of `reader`.
pub(super) fn read_changes(reader: &mut Reader<'_>) -> Result<Vec<Change>, StateError> {
    let count = reader.varint()?;
    let mut changes = Vec::new();
    for _ in 0..count {
        changes.push(read_change(reader)?);
    }
    if !reader.is_empty() {
        return Err(StateError::TrailingBytes);
    }
    Ok(changes)
}

fn read_change(reader: &mut Reader<'_>) -> Result<Change, StateError> {
    let unknown_kind = reader.error("change kind");
    match reader.u8()? {
        SCHEMA => {
            check_version(&mut reader.clone(), "schema change", CHANGE_VERSION)?;
            Ok(Change::Schema(helenus_schema::Change::decode(reader)?))
        }
        ROLE => {
            check_version(&mut reader.clone(), "role change", helenus_auth::CHANGE_VERSION)?;
            Ok(Change::Role(RoleChange::decode(reader)?))
        }
        MEMBER => {
            let mut body = Reader::new(reader.bytes_varint(MEMBER_BYTES_MAX)?);
            let member = Member::decode(&mut body)?;
            if !body.is_empty() {
                return Err(body.error("end of member").into());
            }
            Ok(Change::PutMember(member))
        }
        MEMBER_LOST => Ok(Change::MemberLost { host: HostId(reader.array()?) }),
        FEATURE_LEVEL => {
            let error = reader.error("feature level");
            Ok(Change::FeatureLevel(u32::try_from(reader.varint()?).map_err(|_| error)?))
        }
        STREAMING_COMPLETE => {
            let host = HostId(reader.array()?);
            Ok(Change::StreamingComplete { host, ring_epoch: reader.u64_le()? })
        }
        REPLICATION_CHANGE_COMPLETE => {
            Ok(Change::ReplicationChangeComplete { keyspace: KeyspaceId(reader.u32_le()?) })
        }
        TRANSITION_COMPLETE => Ok(Change::TransitionComplete { start_epoch: reader.u64_le()? }),
        OPERATION => Ok(Change::PutOperation(TopologyOperation::decode(reader)?)),
        RANGES_STREAMED => Ok(Change::RangesStreamed(StreamingCheckpoint::decode(reader)?)),
        REPAIRED => {
            let mut tables = Vec::new();
            let mut tokens = Vec::new();
            for _ in 0..reader.varint()? {
                tables.push(TableId(reader.u32_le()?));
            }
            for _ in 0..reader.varint()? {
                tokens.push((Token(reader.i64_le()?), Token(reader.i64_le()?)));
            }
            Ok(Change::Repaired { tables, tokens, repaired_at: reader.i64_le()? })
        }
        REPAIR_NEEDED => {
            Ok(Change::RepairNeeded { host: HostId(reader.array()?), at: reader.i64_le()? })
        }
        REPAIR_SEQUENCE => {
            Ok(Change::RepairSequence { host: HostId(reader.array()?), sequence: reader.u64_le()? })
        }
        PAXOS_REPAIRED => {
            let keyspace = KeyspaceId(reader.u32_le()?);
            Ok(Change::PaxosRepaired { keyspace, ballot: reader.i64_le()? })
        }
        RESET_REPAIR_HISTORY => Ok(Change::ResetRepairHistory { table: TableId(reader.u32_le()?) }),
        _ => Err(unknown_kind.into()),
    }
}

/// Reads a format version and rejects it unless it equals `supported`.
pub(super) fn check_version(
    reader: &mut Reader<'_>,
    subject: &'static str,
    supported: u8,
) -> Result<(), StateError> {
    let version = reader.u8()?;
    if version != supported {
        return Err(StateError::UnsupportedVersion { subject, version, supported });
    }
    Ok(())
}
