//! Ownership transitions: the period after ranges change replicas in which reads may still use the
//! previous ring.
//!
//! When a range movement completes, ranges have new replicas from one epoch on. Nodes that have not
//! applied that epoch keep reading from the previous replicas. These therefore keep receiving every
//! write until enough of them know the new epoch to reject all such reads. Only then does a log
//! entry end the transition, and only then may ownership change again.

use std::collections::BTreeMap;
use std::sync::Arc;

use helenus_common::HostId;
use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_storage::model::KeyspaceId;

use super::error::StateError;
use super::members::{read_name, read_tokens};
use super::ring::{MEMBERS_MAX, Member, Ring};

/// Maximum length of a replication option's name or value, in bytes.
const OPTION_BYTES_MAX: usize = 1 << 16;

/// The replication options of a keyspace.
pub type Replication = BTreeMap<String, String>;

/// An ownership transition in progress; see the module documentation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnershipTransition {
    /// The epoch at which ownership changed.
    pub start_epoch: u64,
    /// The previous ring, including the members that have left since.
    pub ring: Arc<Ring>,
    /// The previous replication options of the keyspaces whose replication changed.
    pub replications: BTreeMap<KeyspaceId, Replication>,
}

impl OwnershipTransition {
    /// Encodes an optional transition:
    ///
    /// ```text
    /// u8 0 | or: u8 1 | u64 start epoch | varint count | previous owner… | replications
    /// owner:  16 bytes host id | text data center | text rack | varint count | i64 LE tokens
    /// ```
    pub(super) fn encode(transition: Option<&OwnershipTransition>, out: &mut Vec<u8>) {
        out.put_u8(u8::from(transition.is_some()));
        let Some(transition) = transition else { return };
        out.put_u64_le(transition.start_epoch);
        out.put_varint(transition.ring.members().len() as u64);
        for owner in transition.ring.members() {
            out.put_bytes(&owner.host_id.0);
            out.put_bytes_varint(owner.data_center.as_bytes());
            out.put_bytes_varint(owner.rack.as_bytes());
            out.put_varint(owner.tokens.len() as u64);
            for token in owner.tokens.iter() {
                out.put_i64_le(*token);
            }
        }
        put_replications(&transition.replications, out);
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Option<Self>, StateError> {
        let error = reader.error("ownership transition flag");
        match reader.u8()? {
            0 => return Ok(None),
            1 => {}
            _ => return Err(error.into()),
        }
        let start_epoch = reader.u64_le()?;
        let error = reader.error("number of owners");
        let count = reader.varint()?;
        if count > MEMBERS_MAX as u64 {
            return Err(error.into());
        }
        let mut owners = Vec::new();
        for _ in 0..count {
            owners.push(Member {
                host_id: HostId(reader.array()?),
                data_center: read_name(reader)?,
                rack: read_name(reader)?,
                tokens: read_tokens(reader)?,
            });
        }
        let ring = Arc::new(Ring::new(owners)?);
        let replications = read_replications(reader)?;
        Ok(Some(OwnershipTransition { start_epoch, ring, replications }))
    }
}

pub(super) fn put_replications(
    replications: &BTreeMap<KeyspaceId, Replication>,
    out: &mut Vec<u8>,
) {
    out.put_varint(replications.len() as u64);
    for (keyspace, replication) in replications {
        out.put_u32_le(keyspace.0);
        out.put_varint(replication.len() as u64);
        for text in replication.iter().flat_map(|(name, value)| [name, value]) {
            out.put_bytes_varint(text.as_bytes());
        }
    }
}

pub(super) fn read_replications(
    reader: &mut Reader<'_>,
) -> Result<BTreeMap<KeyspaceId, Replication>, CodecError> {
    let mut replications = BTreeMap::new();
    for _ in 0..reader.varint()? {
        let keyspace = KeyspaceId(reader.u32_le()?);
        let mut replication = Replication::new();
        for _ in 0..reader.varint()? {
            let name = read_text(reader)?;
            replication.insert(name, read_text(reader)?);
        }
        replications.insert(keyspace, replication);
    }
    Ok(replications)
}

fn read_text(reader: &mut Reader<'_>) -> Result<String, CodecError> {
    let error = reader.error("replication option");
    let bytes = reader.bytes_varint(OPTION_BYTES_MAX)?;
    std::str::from_utf8(bytes).map(str::to_owned).map_err(|_| error)
}
