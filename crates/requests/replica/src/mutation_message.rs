//! Wire format of a mutation sent to a replica ([`Mutation`] and [`HintedMutation`]):
//!
//! ```text
//! u8 version (3) | u64 LE placement epoch | u64 LE write epoch | varint Paxos ballot, or 0
//! | mutation (storage)
//! ```
//!
//! Version 4 is a read repair. It inserts a varint count and that many 16-byte host ids before the
//! mutation. Version 5 is like version 3, for a write that may use the
//! replica's disk reserve.
//!
//! The response is empty and is sent once the mutation is as durable as the replica's commit log
//! mode guarantees. The placement epoch is refreshed after a ring change or on hint delivery. The
//! write epoch never changes, so updates to a table truncated after it are always discarded.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use helenus_internode::{Ack, BASE_LEVEL, Encoded, Rpc, Verb};
use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_storage::model::{MutationRef, Token};

use crate::paxos_table::Ballot;
use crate::write::WriteSpace;

const VERSION: u8 = 3;
const VERSION_WITH_SOURCES: u8 = 4;
const VERSION_FOR_RESERVE: u8 = 5;
const HEADER_LEN_MAX: usize = 27;

/// A [`MutationMessage`] from the coordinator of a write or a read repair.
pub enum Mutation {}

impl Rpc for Mutation {
    const VERB: Verb = Verb::Mutation;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = Ack;
}

/// A [`MutationMessage`] that delivers a hint.
pub enum HintedMutation {}

impl Rpc for HintedMutation {
    const VERB: Verb = Verb::HintedMutation;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = Ack;
}

/// An unparsed mutation with its placement and write epochs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MutationMessage<'a> {
    /// Metadata epoch whose ring selected the replicas.
    pub placement_epoch: u64,
    /// Metadata epoch at which the client request created the mutation.
    pub write_epoch: u64,
    /// For a Paxos commit, the ballot of the chosen proposal. The response then waits for a sync in
    /// every commit log mode.
    pub paxos_ballot: Option<Ballot>,
    /// For a read repair, the host ids of the replicas that supplied the data. Otherwise empty.
    pub sources: &'a [[u8; 16]],
    /// The space that the write may use. A read repair has a rule of its own.
    pub space: WriteSpace,
    /// Serialized mutation.
    pub mutation: &'a [u8],
}

/// Encodes a write or a read repair.
#[inline]
pub fn encode(message: &MutationMessage<'_>) -> Encoded<Mutation> {
    let token = MutationRef::parse(message.mutation).map_or(Token(0), |parsed| parsed.key().token);
    encode_with_token(message, token)
}

/// Like [`encode`], for a caller that knows the mutation's `token`, which selects the connection.
#[inline]
pub fn encode_with_token(message: &MutationMessage<'_>, token: Token) -> Encoded<Mutation> {
    Encoded::from_bytes(encode_payload(message)).with_token(token.0)
}

/// Encodes the delivery of a hint.
pub fn encode_hint(message: &MutationMessage<'_>) -> Encoded<HintedMutation> {
    Encoded::from_bytes(encode_payload(message))
}

fn encode_payload(message: &MutationMessage<'_>) -> Vec<u8> {
    let mut payload = Vec::with_capacity(HEADER_LEN_MAX + message.mutation.len());
    payload.put_u8(match message.space {
        _ if !message.sources.is_empty() => VERSION_WITH_SOURCES,
        WriteSpace::Free => VERSION,
        WriteSpace::Reserve => VERSION_FOR_RESERVE,
    });
    payload.put_u64_le(message.placement_epoch);
    payload.put_u64_le(message.write_epoch);
    payload.put_varint(message.paxos_ballot.unwrap_or_default().0 as u64);
    if !message.sources.is_empty() {
        payload.put_varint(message.sources.len() as u64);
        payload.put_bytes(message.sources.as_flattened());
    }
    payload.put_bytes(message.mutation);
    payload
}

/// Decodes a message payload.
///
/// # Errors
///
/// Fails on an unknown version or truncated input.
pub fn decode(payload: &[u8]) -> Result<MutationMessage<'_>, CodecError> {
    let mut reader = Reader::new(payload);
    let error = reader.error("mutation message version 3, 4 or 5");
    let version = reader.u8()?;
    if !matches!(version, VERSION | VERSION_WITH_SOURCES | VERSION_FOR_RESERVE) {
        return Err(error);
    }
    let placement_epoch = reader.u64_le()?;
    let write_epoch = reader.u64_le()?;
    let paxos_ballot = Some(Ballot(reader.varint()? as i64)).filter(|b| *b != Ballot::NONE);
    let source_count = if version == VERSION_WITH_SOURCES { reader.varint()? } else { 0 };
    let (sources, _) = reader.bytes((source_count as usize).saturating_mul(16))?.as_chunks();
    Ok(MutationMessage {
        placement_epoch,
        write_epoch,
        paxos_ballot,
        sources,
        space: if version == VERSION_FOR_RESERVE { WriteSpace::Reserve } else { WriteSpace::Free },
        mutation: reader.rest(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_and_rejects_unknown_version() {
        let message = MutationMessage {
            placement_epoch: 7,
            write_epoch: 5,
            paxos_ballot: Some(Ballot(9)),
            sources: &[],
            space: WriteSpace::Free,
            mutation: b"mutation",
        };
        let payload = encode(&message);
        assert_eq!(decode(&payload).unwrap(), message);
        let read_repair = MutationMessage { sources: &[[1; 16], [2; 16]], ..message };
        assert_eq!(decode(&encode(&read_repair)).unwrap(), read_repair);
        let recovery = MutationMessage { space: WriteSpace::Reserve, ..message };
        assert_eq!(decode(&encode(&recovery)).unwrap(), recovery);
        assert_eq!([payload[0], encode(&recovery)[0]], [3, 5]);
        assert!(decode(&payload[..16]).is_err());
        let mut newer_version = payload.to_vec();
        newer_version[0] = VERSION_FOR_RESERVE + 1;
        assert!(decode(&newer_version).is_err());
    }
}
