//! An update of counters on its way to the replica that leads it ([`Verb::Count`]):
//!
//! ```text
//! u8 version (1) | u64 LE metadata version that the leader was chosen by | u16 LE consistency level |
//! mutation (storage)
//! ```
//!
//! [`Verb::Count`]: helenus_internode::Verb
//!
//! In the mutation, what is to be added to a counter is a shard of nobody ([`of_nobody`]): its
//! count is the difference, its clock the timestamp. The answer is empty when the level is
//! fulfilled; otherwise it is the error for the client, a frame of native protocol v5.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use bytes::{BufMut, Bytes, BytesMut};
use cql_lite::wire::frame::HEADER_BYTES;
use cql_lite::wire::{
    Consistency, DetachedResponse, ErrorBody, FrameHeader, Opcode, ProtocolVersion, Response,
    decode_response,
};
use helenus_platform::codec::{CodecError, Reader};
use helenus_storage::model::counter::CounterId;

use helenus_common::error::Error;

const VERSION: u8 = 1;
const HEAD_BYTES: usize = 11;
const FRAME_VERSION: ProtocolVersion = ProtocolVersion::V5;

/// The id of shards that no replica has counted yet.
#[must_use]
pub fn of_nobody() -> CounterId {
    CounterId { host: [0; 16], generation: 0 }
}

/// An update of counters of one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Count<'a> {
    /// The metadata version that the leader was chosen by.
    pub placed_at: u64,
    /// The level.
    pub consistency: Consistency,
    /// The mutation, with shards of nobody.
    pub mutation: &'a [u8],
}

impl<'a> Count<'a> {
    /// As a payload.
    pub fn encode(&self) -> Bytes {
        let mut payload = BytesMut::with_capacity(HEAD_BYTES + self.mutation.len());
        payload.put_u8(VERSION);
        payload.put_u64_le(self.placed_at);
        payload.put_u16_le(self.consistency as u16);
        payload.put_slice(self.mutation);
        payload.freeze()
    }

    /// From a payload; the mutation is not looked at.
    ///
    /// # Errors
    /// Another version, no level, or not enough bytes.
    pub fn decode(payload: &'a [u8]) -> Result<Count<'a>, CodecError> {
        let mut reader = Reader::new(payload);
        let unknown = reader.error("update of counters of version 1");
        if reader.u8()? != VERSION {
            return Err(unknown);
        }
        let (placed_at, level) = (reader.u64_le()?, reader.u16_le()?);
        let consistency = Consistency::decode(level).map_err(|_| unknown)?;
        Ok(Count { placed_at, consistency, mutation: reader.rest() })
    }
}

/// The answer to an update that failed.
pub(super) fn encode_error(error: Error) -> Bytes {
    let mut response = DetachedResponse::new(FRAME_VERSION, 0);
    response.with(|out| out.error(&ErrorBody::from(error)));
    response.finish().0.freeze()
}

/// What an answer says.
///
/// # Errors
/// The leader's, or that the answer makes no sense.
pub fn decode_answer(answer: &[u8]) -> Result<(), Error> {
    if answer.is_empty() {
        return Ok(());
    }
    let parsed = FrameHeader::parse(answer).zip(answer.get(HEADER_BYTES..));
    let decoded = parsed.and_then(|(header, body)| {
        let opcode = Opcode::from_byte(header.opcode)?;
        decode_response(FRAME_VERSION, header.flags, opcode, body).ok()
    });
    match decoded.map(|body| body.response) {
        Some(Response::Error(ErrorBody { kind, message })) => Err(Error::new(kind, message)),
        _ => Err(Error::server("the leader of a counter has answered what makes no sense")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cql_lite::wire::{ErrorKind, Progress, WriteType};

    #[test]
    fn updates_and_their_answers_arrive_as_they_were_sent() {
        let count =
            Count { placed_at: 7, consistency: Consistency::LocalQuorum, mutation: b"mutation" };
        let payload = count.encode();
        assert_eq!(Count::decode(&payload).unwrap(), count);
        assert!(Count::decode(&payload[..10]).is_err());
        for (at, byte) in [(0, 2), (9, 99)] {
            let mut wrong = payload.to_vec();
            wrong[at] = byte;
            assert!(Count::decode(&wrong).is_err(), "byte {at}");
        }

        assert!(decode_answer(&[]).is_ok());
        let progress = Progress { consistency: Consistency::Quorum, received: 1, block_for: 2 };
        let write_type = WriteType::Counter;
        let kind = ErrorKind::WriteTimeout { progress, write_type, contentions: None };
        let answer = encode_error(Error::new(kind.clone(), "late"));
        let error = decode_answer(&answer).unwrap_err();
        assert_eq!((*error.kind, error.message.as_str()), (kind, "late"));
        for end in [1, 8, answer.len() - 1] {
            assert!(decode_answer(&answer[..end]).is_err(), "cut at {end}");
        }
    }
}
