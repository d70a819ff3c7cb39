//! The time between a change of owners and the moment from which nobody reads by the ring before.
//!
//! When a move is over, ranges have other owners from one version of the metadata on. Members and
//! coordinators that have not heard of it yet go on reading the old ones. So the old owners are
//! still sent every write, until so many of them know that they refuse every such read. Only then an
//! entry of the log ends the handover, and only then owners may change again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_storage::model::KeyspaceId;

use super::members::Members;
use super::ring::{MEMBERS_MAX, Ring};
use helenus_common::error::{Error, Result};

/// Longest part of a replication option, in bytes.
const OPTION_BYTES_MAX: usize = 1 << 16;

/// The replication of a keyspace.
pub type Replication = BTreeMap<String, String>;

/// See the module's head.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Handover {
    /// The version with which owners changed.
    pub since: u64,
    /// The ring before.
    pub ring: Arc<Ring>,
    /// The replication that keyspaces had until then, if it has changed.
    pub replications: BTreeMap<KeyspaceId, Replication>,
}

impl Handover {
    /// Who owned something before.
    pub fn owners(&self) -> BTreeSet<[u8; 16]> {
        self.ring.members().iter().map(|member| member.host_id).collect()
    }

    /// Appends a handover, or that there is none:
    ///
    /// ```text
    /// u8 0 | or: u8 1 | u64 since | varint count | (16 bytes host id of an owner before)… | replications
    /// ```
    pub(super) fn encode(handover: Option<&Handover>, out: &mut Vec<u8>) {
        out.put_u8(u8::from(handover.is_some()));
        let Some(handover) = handover else { return };
        out.put_u64_le(handover.since);
        let owners = handover.owners();
        out.put_varint(owners.len() as u64);
        owners.iter().for_each(|host| out.put_bytes(host));
        put_replications(&handover.replications, out);
    }
}

/// A handover as it is written: without the tokens of the owners, which members have.
pub(super) struct Written {
    since: u64,
    owners: BTreeSet<[u8; 16]>,
    replications: BTreeMap<KeyspaceId, Replication>,
}

impl Written {
    pub(super) fn read(reader: &mut Reader<'_>) -> Read<Option<Written>> {
        let error = reader.error("whether there is a handover");
        match reader.u8()? {
            0 => return Ok(None),
            1 => {}
            _ => return Err(error),
        }
        let since = reader.u64_le()?;
        let error = reader.error("number of owners");
        let count = reader.varint()?;
        if count > MEMBERS_MAX as u64 {
            return Err(error);
        }
        let mut owners = BTreeSet::new();
        for _ in 0..count {
            owners.insert(reader.bytes(16)?.try_into().unwrap_or_default());
        }
        Ok(Some(Written { since, owners, replications: read_replications(reader)? }))
    }

    pub(super) fn among(self, members: &Members) -> Result<Arc<Handover>> {
        let ring = members.ring_of_hosts(&self.owners);
        let ring = Arc::new(ring.map_err(|error| Error::server(error.to_string()))?);
        Ok(Arc::new(Handover { since: self.since, ring, replications: self.replications }))
    }
}

type Read<T> = std::result::Result<T, CodecError>;

pub(super) fn put_replications(all: &BTreeMap<KeyspaceId, Replication>, out: &mut Vec<u8>) {
    out.put_varint(all.len() as u64);
    for (keyspace, replication) in all {
        out.put_u32_le(keyspace.0);
        out.put_varint(replication.len() as u64);
        for text in replication.iter().flat_map(|(name, value)| [name, value]) {
            out.put_bytes_varint(text.as_bytes());
        }
    }
}

pub(super) fn read_replications(
    reader: &mut Reader<'_>,
) -> Read<BTreeMap<KeyspaceId, Replication>> {
    let mut all = BTreeMap::new();
    for _ in 0..reader.varint()? {
        let keyspace = KeyspaceId(reader.u32_le()?);
        let mut replication = Replication::new();
        for _ in 0..reader.varint()? {
            let name = read_text(reader)?;
            replication.insert(name, read_text(reader)?);
        }
        all.insert(keyspace, replication);
    }
    Ok(all)
}

fn read_text(reader: &mut Reader<'_>) -> Read<String> {
    let error = reader.error("text of a replication option");
    let bytes = reader.bytes_varint(OPTION_BYTES_MAX)?;
    std::str::from_utf8(bytes).map(str::to_owned).map_err(|_| error)
}
