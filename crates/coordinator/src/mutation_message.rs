//! A mutation on its way to a replica ([`Verb::Mutation`](helenus_internode::Verb) and
//! `HintedMutation`):
//!
//! ```text
//! u8 version (2) | u64 LE metadata version that it was placed by | u64 LE metadata version that it
//! was decided on at | mutation (storage)
//! ```
//!
//! The answer is empty, and comes when the mutation is as durable as the replica's mode promises.
//! A mutation may be placed anew, when the ring has changed or after it was a hint; but what it says
//! of a table that was truncated after it was decided on is passed over for ever.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use bytes::{BufMut, Bytes, BytesMut};
use helenus_platform::codec::{CodecError, Reader};

const VERSION: u8 = 2;
const HEAD_BYTES: usize = 17;

/// A mutation, which is not looked at, and when it was decided on and placed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MutationMessage<'a> {
    /// The metadata version whose ring said who gets it.
    pub placed_at: u64,
    /// The metadata version of the moment at which a client's request led to it.
    pub decided_at: u64,
    /// Its bytes.
    pub mutation: &'a [u8],
}

/// The payload for a message.
pub fn encode(message: &MutationMessage<'_>) -> Bytes {
    let mut payload = BytesMut::with_capacity(HEAD_BYTES + message.mutation.len());
    payload.put_u8(VERSION);
    payload.put_u64_le(message.placed_at);
    payload.put_u64_le(message.decided_at);
    payload.put_slice(message.mutation);
    payload.freeze()
}

/// The message that a payload is.
///
/// # Errors
/// Another version, or not enough bytes.
pub fn decode(payload: &[u8]) -> Result<MutationMessage<'_>, CodecError> {
    let mut reader = Reader::new(payload);
    let error = reader.error("mutation message of version 2");
    if reader.u8()? != VERSION {
        return Err(error);
    }
    let (placed_at, decided_at) = (reader.u64_le()?, reader.u64_le()?);
    Ok(MutationMessage { placed_at, decided_at, mutation: reader.rest() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_sent_arrives_and_other_versions_are_refused() {
        let message = MutationMessage { placed_at: 7, decided_at: 5, mutation: b"mutation" };
        let payload = encode(&message);
        assert_eq!(decode(&payload).unwrap(), message);
        assert!(decode(&payload[..16]).is_err());
        let mut newer = payload.to_vec();
        newer[0] = 3;
        assert!(decode(&newer).is_err());
    }
}
