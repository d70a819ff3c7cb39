//! Message decoding. Every number is validated before use, and allocations are bounded by the input
//! size.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::sync::Arc;

use helenus_platform::checksum::crc32;
use helenus_platform::codec::Reader;

use super::{
    Body, CLUSTER_NAME_BYTES_MAX, FLAG_COMPLETE, FLAG_SHADOW, KIND_ACK, KIND_ACK2, KIND_SYN, MAGIC,
    MESSAGE_BYTES_MAX, Message, VERSION,
};
use crate::delta::EndpointDelta;
use crate::digest::{DigestWindow, GossipDigest};
use crate::error::MessageError;
use crate::id::{ClusterId, Generation, HostId};
use crate::state::{KEYS_MAX, StateKey, VALUE_BYTES_MAX, VERSION_MAX, VersionedValue};

/// Minimum encoded size of a digest.
const DIGEST_BYTES_MIN: usize = 18;
/// Minimum encoded size of a non-empty delta.
const DELTA_BYTES_MIN: usize = 20;

impl Message {
    /// Decodes a message, which must span all of `bytes`.
    pub fn decode(bytes: &[u8]) -> Result<Message, MessageError> {
        if bytes.len() > MESSAGE_BYTES_MAX {
            return Err(MessageError::TooLong(bytes.len()));
        }
        let mut reader = Reader::new(bytes);
        if reader.bytes(MAGIC.len()).ok() != Some(&MAGIC[..]) {
            return Err(MessageError::Magic);
        }
        match reader.u8()? {
            VERSION => {}
            other => return Err(MessageError::Version(other)),
        }
        if reader.u32_be()? != crc32(reader.rest()) {
            return Err(MessageError::Checksum);
        }
        let kind = reader.u8()?;
        let flags = reader.u8()?;
        let allowed_flags =
            if kind == KIND_ACK { FLAG_SHADOW | FLAG_COMPLETE } else { FLAG_SHADOW };
        if flags & !allowed_flags != 0 {
            return Err(malformed(&reader, "flags"));
        }
        let name = reader.bytes_varint(CLUSTER_NAME_BYTES_MAX)?;
        let cluster_name: Arc<str> = match std::str::from_utf8(name) {
            Ok(name) if !name.is_empty() => Arc::from(name),
            _ => return Err(malformed(&reader, "cluster name")),
        };
        let cluster_id = Some(reader.u128_be()?).filter(|id| *id != 0).map(ClusterId::from_u128);
        let host = HostId::from_u128(reader.u128_be()?);
        let generation = Generation(reader.varint()?);
        if generation > Generation::MAX {
            return Err(malformed(&reader, "sender generation"));
        }
        let exchange_id = reader.varint()?;
        let body = match kind {
            KIND_SYN => {
                let window = DigestWindow {
                    start: HostId::from_u128(reader.u128_be()?),
                    end: HostId::from_u128(reader.u128_be()?),
                };
                let digests = read_digests(&mut reader, generation)?;
                let is_sorted = digests.is_sorted_by(|a, b| a.host < b.host);
                if !is_sorted || !digests.iter().all(|digest| window.contains(digest.host)) {
                    return Err(malformed(&reader, "digest order"));
                }
                Body::Syn { window, digests: digests.into() }
            }
            KIND_ACK => Body::Ack {
                requests: read_digests(&mut reader, generation)?,
                deltas: read_deltas(&mut reader, generation)?,
                complete: flags & FLAG_COMPLETE != 0,
            },
            KIND_ACK2 => Body::Ack2 { deltas: read_deltas(&mut reader, generation)? },
            _ => return Err(malformed(&reader, "message kind")),
        };
        if !reader.is_empty() {
            return Err(malformed(&reader, "trailing bytes"));
        }
        let shadow = flags & FLAG_SHADOW != 0;
        Ok(Message { cluster_name, cluster_id, host, generation, exchange_id, shadow, body })
    }
}

fn malformed(reader: &Reader<'_>, field: &'static str) -> MessageError {
    MessageError::Malformed { field, offset: reader.position() }
}

/// Reads a count of items that each take at least `bytes_min` bytes.
fn read_count(reader: &mut Reader<'_>, bytes_min: usize) -> Result<usize, MessageError> {
    let count = reader.varint()?;
    match usize::try_from(count) {
        Ok(count) if count <= reader.remaining() / bytes_min => Ok(count),
        _ => Err(malformed(reader, "count")),
    }
}

fn read_generation(
    reader: &mut Reader<'_>,
    sender_generation: Generation,
) -> Result<Generation, MessageError> {
    let distance = reader.zigzag()?;
    let generation = sender_generation.0.checked_add_signed(distance).map(Generation);
    generation.filter(|g| g.is_valid()).ok_or_else(|| malformed(reader, "generation"))
}

fn read_version(reader: &mut Reader<'_>, base_version: u64) -> Result<u64, MessageError> {
    let version = reader.varint()?.checked_add(base_version);
    version.filter(|v| *v <= VERSION_MAX).ok_or_else(|| malformed(reader, "version"))
}

fn read_digests(
    reader: &mut Reader<'_>,
    sender_generation: Generation,
) -> Result<Vec<GossipDigest>, MessageError> {
    let count = read_count(reader, DIGEST_BYTES_MIN)?;
    let mut digests = Vec::with_capacity(count);
    for _ in 0..count {
        let host = HostId::from_u128(reader.u128_be()?);
        let generation = read_generation(reader, sender_generation)?;
        digests.push(GossipDigest { host, generation, version: read_version(reader, 0)? });
    }
    Ok(digests)
}

fn read_deltas(
    reader: &mut Reader<'_>,
    sender_generation: Generation,
) -> Result<Vec<EndpointDelta>, MessageError> {
    let count = read_count(reader, DELTA_BYTES_MIN)?;
    let mut deltas = Vec::with_capacity(count);
    for _ in 0..count {
        deltas.push(read_delta(reader, sender_generation)?);
    }
    Ok(deltas)
}

fn read_delta(
    reader: &mut Reader<'_>,
    sender_generation: Generation,
) -> Result<EndpointDelta, MessageError> {
    let host = HostId::from_u128(reader.u128_be()?);
    let generation = read_generation(reader, sender_generation)?;
    let base_version = read_version(reader, 0)?;
    let heartbeat_version = read_version(reader, base_version)?;
    let heartbeat = if heartbeat_version > base_version { heartbeat_version } else { 0 };
    let count = usize::try_from(reader.varint()?).unwrap_or(usize::MAX);
    if count > KEYS_MAX {
        return Err(malformed(reader, "entry count"));
    }
    if count == 0 && heartbeat == 0 {
        return Err(malformed(reader, "empty delta"));
    }
    let mut entries: Vec<VersionedValue> = Vec::with_capacity(count);
    let mut previous_version = base_version;
    for _ in 0..count {
        let key = StateKey(reader.u8()?);
        let version = read_version(reader, previous_version)?;
        if version == previous_version || version == heartbeat {
            return Err(malformed(reader, "duplicate version"));
        }
        if key.0 == 0 || entries.iter().any(|entry| entry.key == key) {
            return Err(malformed(reader, "key"));
        }
        previous_version = version;
        let value = Arc::from(reader.bytes_varint(VALUE_BYTES_MAX)?);
        entries.push(VersionedValue { version, key, value });
    }
    Ok(EndpointDelta { host, generation, base_version, heartbeat, entries })
}
