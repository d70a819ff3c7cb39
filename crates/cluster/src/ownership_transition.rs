//! Ownership transitions: the period after ranges change replicas in which reads may still use the
//! previous ring.
//!
//! When a range movement completes, ranges have new replicas from one epoch on. Nodes that have not
//! applied that epoch keep reading from the previous replicas. These therefore keep receiving every
//! write until enough of them know the new epoch to reject all such reads. Only then does a log
//! entry end the transition, and only then may ownership change again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use helenus_common::HostId;
use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_storage::model::KeyspaceId;

use super::members::Members;
use super::ring::{MEMBERS_MAX, Ring, RingError};

/// Maximum length of a replication option's name or value, in bytes.
const OPTION_BYTES_MAX: usize = 1 << 16;

/// The replication options of a keyspace.
pub type Replication = BTreeMap<String, String>;

/// An ownership transition in progress; see the module documentation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnershipTransition {
    /// The epoch at which ownership changed.
    pub start_epoch: u64,
    /// The previous ring.
    pub ring: Arc<Ring>,
    /// The previous replication options of the keyspaces whose replication changed.
    pub replications: BTreeMap<KeyspaceId, Replication>,
}

impl OwnershipTransition {
    /// Returns the host ids of the previous ring's members.
    pub fn owners(&self) -> BTreeSet<HostId> {
        self.ring.members().iter().map(|member| member.host_id).collect()
    }

    /// Encodes an optional transition:
    ///
    /// ```text
    /// u8 0 | or: u8 1 | u64 start epoch | varint count | (16 bytes previous owner)… | replications
    /// ```
    pub(super) fn encode(transition: Option<&OwnershipTransition>, out: &mut Vec<u8>) {
        out.put_u8(u8::from(transition.is_some()));
        let Some(transition) = transition else { return };
        out.put_u64_le(transition.start_epoch);
        let owners = transition.owners();
        out.put_varint(owners.len() as u64);
        owners.iter().for_each(|host| out.put_bytes(&host.0));
        put_replications(&transition.replications, out);
    }
}

/// The serialized form of a transition. It omits the owners' tokens, which are stored with the
/// members.
pub(super) struct EncodedTransition {
    start_epoch: u64,
    owners: BTreeSet<HostId>,
    replications: BTreeMap<KeyspaceId, Replication>,
}

impl EncodedTransition {
    pub(super) fn read(reader: &mut Reader<'_>) -> Result<Option<EncodedTransition>, CodecError> {
        let error = reader.error("ownership transition flag");
        match reader.u8()? {
            0 => return Ok(None),
            1 => {}
            _ => return Err(error),
        }
        let start_epoch = reader.u64_le()?;
        let error = reader.error("number of owners");
        let count = reader.varint()?;
        if count > MEMBERS_MAX as u64 {
            return Err(error);
        }
        let mut owners = BTreeSet::new();
        for _ in 0..count {
            owners.insert(HostId(reader.array()?));
        }
        Ok(Some(EncodedTransition {
            start_epoch,
            owners,
            replications: read_replications(reader)?,
        }))
    }

    pub(super) fn resolve(self, members: &Members) -> Result<Arc<OwnershipTransition>, RingError> {
        let ring = members.ring_for_hosts(&self.owners);
        let ring = Arc::new(ring?);
        Ok(Arc::new(OwnershipTransition {
            start_epoch: self.start_epoch,
            ring,
            replications: self.replications,
        }))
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
