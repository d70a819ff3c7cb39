//! Encoding of messages within a frame body.
//!
//! ```text
//! u32_be  length of the rest
//! u8      kind: 1 one-way, 2 request, 3 response, 4 failure, 5 response fragment, 6 progress
//! 1, 2  | u8 verb | u8 flags: 04 a span follows, 02 (kind 2 only) a forward list follows;
//!       |   other bits are zero
//!       | u32_be milliseconds from sending until the deadline
//!       | u64_be request id (kind 2 only)
//!       | span (flag 04 only): 16 bytes session id | 16 bytes trace id | u64_be span id
//!       |   | u8 flags: 01 retained, 02 exported
//!       | forward list (flag 02 only): u8 count, 1 to 16, and for each recipient:
//!       |   u64_be request id | 16 bytes host id | u8 4 or 6 | IP address | u16_be port
//!       | payload: the rest
//! 3     | u64_be request id | payload: the rest
//! 4     | u64_be request id | u16_be code | text: the rest, UTF-8, at most 4096 bytes
//! 5     | u64_be request id | payload: the rest; more fragments follow, the last as kind 3
//! 6     | u64_be generation | u64_be commit log position | u64_be metadata epoch
//! ```
//!
//! Deadlines are relative, so clocks are never compared across machines. A response echoes the
//! request id, which is opaque to the responder.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use helenus_gossip::HostId;
use helenus_gossip::state::{put_address, read_address};
use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_telemetry::SpanContext;
use minicbor::{Decode, Encode};

use super::error::Failure;
use super::handshake::read_host_id;

const ONE_WAY: u8 = 1;
const REQUEST: u8 = 2;
const RESPONSE: u8 = 3;
const FAILURE: u8 = 4;
const FRAGMENT: u8 = 5;
const PROGRESS: u8 = 6;
const FLAG_FORWARD: u8 = 2;
const FLAG_TRACE: u8 = 4;
const SPAN_RETAINED: u8 = 1;
const SPAN_EXPORTED: u8 = 2;
/// Size of the length prefix.
const LENGTH_BYTES: usize = 4;
/// Maximum number of additional recipients of a request.
pub const FORWARD_TARGETS_MAX: usize = 16;
/// Maximum encoded size of a forward list.
pub(super) const FORWARD_LIST_BYTES_MAX: usize = 1 + FORWARD_TARGETS_MAX * (8 + 16 + 1 + 16 + 2);

/// The header of a request or one-way message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MessageHeader {
    /// The verb code, which may be unknown to this version.
    pub(super) verb: u8,
    /// The request id; `None` for one-way messages.
    pub(super) id: Option<u64>,
    /// Time until the deadline, encoded in whole milliseconds.
    pub(super) remaining: Duration,
    pub(super) trace: Option<Box<SpanContext>>,
    /// Additional recipients to forward the request to.
    pub(super) forward_to: Vec<ForwardTarget>,
}

/// An entry of the forward list on the wire.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ForwardTarget {
    /// The request id for this recipient's response.
    pub(super) id: u64,
    pub(super) host_id: HostId,
    pub(super) address: std::net::SocketAddr,
}

fn put_forward_list(out: &mut BytesMut, forward_to: &[ForwardTarget]) {
    // There are at most `FORWARD_TARGETS_MAX`.
    out.put_u8(u8::try_from(forward_to.len()).unwrap_or(u8::MAX));
    for forward in forward_to {
        out.put_u64_be(forward.id);
        out.put_bytes(&forward.host_id.0);
        put_address(out, forward.address);
    }
}

fn read_forward_list(reader: &mut Reader<'_>) -> Result<Vec<ForwardTarget>, CodecError> {
    let count = usize::from(reader.u8()?);
    if count == 0 || count > FORWARD_TARGETS_MAX {
        return Err(reader.error("a valid forward count"));
    }
    let forward = |_| {
        let id = reader.u64_be()?;
        let host_id = read_host_id(reader)?;
        Ok(ForwardTarget { id, host_id, address: read_address(reader)? })
    };
    (0..count).map(forward).collect()
}

/// A decoded message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Message {
    /// A request or one-way message.
    Request(MessageHeader, Bytes),
    /// A non-final fragment of a response.
    Fragment(u64, Bytes),
    /// A response, or its final fragment.
    Response(u64, Result<Bytes, Failure>),
    /// The sender's progress. It travels in both directions.
    Progress(DurableProgress),
}

/// Appends a request or a one-way message.
pub(super) fn put_request(out: &mut BytesMut, header: &MessageHeader, payload: &[u8]) {
    let start = begin_message(out, if header.id.is_some() { REQUEST } else { ONE_WAY });
    out.put_u8(header.verb);
    let has_forward_list = header.id.is_some() && !header.forward_to.is_empty();
    let trace_flag = if header.trace.is_some() { FLAG_TRACE } else { 0 };
    out.put_u8(trace_flag | if has_forward_list { FLAG_FORWARD } else { 0 });
    // Round up: zero would mean that the message has expired.
    let millis = header.remaining.as_nanos().div_ceil(1_000_000);
    out.put_u32_be(u32::try_from(millis).unwrap_or(u32::MAX));
    if let Some(id) = header.id {
        out.put_u64_be(id);
    }
    if let Some(trace) = &header.trace {
        out.put_bytes(&trace.session_id);
        out.put_bytes(&trace.trace_id);
        out.put_u64_be(trace.span_id);
        let retained = if trace.is_retained { SPAN_RETAINED } else { 0 };
        out.put_u8(retained | if trace.is_exported { SPAN_EXPORTED } else { 0 });
    }
    if has_forward_list {
        put_forward_list(out, &header.forward_to);
    }
    out.put_bytes(payload);
    end_message(out, start);
}

/// Starts a response and returns its offset. Append the payload, then call [`end_message`].
pub(super) fn begin_response(out: &mut BytesMut, id: u64) -> usize {
    let start = begin_message(out, RESPONSE);
    out.put_u64_be(id);
    start
}

/// Size of a response excluding its payload.
pub(super) const RESPONSE_HEADER_BYTES: usize = LENGTH_BYTES + 1 + 8;

/// Appends one fragment of an oversized response.
pub(super) fn put_response_fragment(out: &mut BytesMut, id: u64, fragment: &[u8], is_last: bool) {
    let start = begin_message(out, if is_last { RESPONSE } else { FRAGMENT });
    out.put_u64_be(id);
    out.put_bytes(fragment);
    end_message(out, start);
}

/// Appends a failure.
pub(super) fn put_failure(out: &mut BytesMut, id: u64, failure: &Failure) {
    let start = begin_message(out, FAILURE);
    out.put_u64_be(id);
    out.put_u16_be(failure.code);
    let text = &failure.text;
    let truncated_len = text.floor_char_boundary(Failure::TEXT_BYTES_MAX);
    out.put_bytes(text.get(..truncated_len).unwrap_or_default().as_bytes());
    end_message(out, start);
}

/// Appends the sender's progress.
pub(super) fn put_progress(out: &mut BytesMut, progress: DurableProgress) {
    let start = begin_message(out, PROGRESS);
    out.put_u64_be(progress.generation);
    out.put_u64_be(progress.position);
    out.put_u64_be(progress.epoch);
    end_message(out, start);
}

fn begin_message(out: &mut BytesMut, kind: u8) -> usize {
    let start = out.len();
    out.put_u32_be(0);
    out.put_u8(kind);
    start
}

pub(super) fn end_message(out: &mut BytesMut, start: usize) {
    let length = out.len().saturating_sub(start + LENGTH_BYTES);
    let bytes = u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes();
    if let Some(prefix) = out.get_mut(start..start + LENGTH_BYTES) {
        prefix.copy_from_slice(&bytes);
    }
}

/// Consumes the next message of a frame body. The body must not be used after an error.
pub(super) fn next_message(body: &mut Bytes) -> Result<Option<Message>, CodecError> {
    if body.is_empty() {
        return Ok(None);
    }
    let mut reader = Reader::new(body);
    let length = reader.u32_be()? as usize;
    if length > reader.remaining() {
        return Err(reader.error("a message"));
    }
    let mut encoded = body.split_to(LENGTH_BYTES + length);
    let _length = encoded.split_to(LENGTH_BYTES);
    parse(encoded).map(Some)
}

fn read_span_context(reader: &mut Reader<'_>) -> Result<Box<SpanContext>, CodecError> {
    let session_id = reader.u128_be()?.to_be_bytes();
    let trace_id = reader.u128_be()?.to_be_bytes();
    let span_id = reader.u64_be()?;
    let flags = reader.u8()?;
    let is_retained = flags & SPAN_RETAINED != 0;
    let is_exported = flags & SPAN_EXPORTED != 0;
    Ok(Box::new(SpanContext { session_id, trace_id, span_id, is_retained, is_exported }))
}

fn parse(message: Bytes) -> Result<Message, CodecError> {
    let mut reader = Reader::new(&message);
    let kind = reader.u8()?;
    match kind {
        ONE_WAY | REQUEST => {
            let verb = reader.u8()?;
            let flags = reader.u8()?;
            let allowed_flags =
                if kind == REQUEST { FLAG_TRACE | FLAG_FORWARD } else { FLAG_TRACE };
            if flags & !allowed_flags != 0 {
                return Err(reader.error("known message flags"));
            }
            let remaining = Duration::from_millis(u64::from(reader.u32_be()?));
            let id = if kind == REQUEST { Some(reader.u64_be()?) } else { None };
            let trace =
                (flags & FLAG_TRACE != 0).then(|| read_span_context(&mut reader)).transpose()?;
            let forward_to = match flags & FLAG_FORWARD {
                0 => Vec::new(),
                _ => read_forward_list(&mut reader)?,
            };
            let offset = reader.position();
            Ok(Message::Request(
                MessageHeader { verb, id, remaining, trace, forward_to },
                message.slice(offset..),
            ))
        }
        RESPONSE | FRAGMENT => {
            let id = reader.u64_be()?;
            let payload = message.slice(reader.position()..);
            Ok(match kind {
                FRAGMENT => Message::Fragment(id, payload),
                _ => Message::Response(id, Ok(payload)),
            })
        }
        PROGRESS => Ok(Message::Progress(DurableProgress {
            generation: reader.u64_be()?,
            position: reader.u64_be()?,
            epoch: reader.u64_be()?,
        })),
        FAILURE => {
            let id = reader.u64_be()?;
            let code = reader.u16_be()?;
            let text = reader.rest();
            if text.len() > Failure::TEXT_BYTES_MAX {
                return Err(reader.error("a valid failure message"));
            }
            let text = std::str::from_utf8(text).map_err(|_| reader.error("UTF-8"))?;
            Ok(Message::Response(id, Err(Failure { code, text: text.to_owned() })))
        }
        _ => Err(reader.error("a known message kind")),
    }
}

/// What one run of a node has written that survives a power loss.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct DurableProgress {
    /// The gossip generation of the run.
    #[n(0)]
    pub generation: u64,
    /// The durable position of the commit log.
    #[n(1)]
    pub position: u64,
    /// An epoch that the metadata log contains.
    #[n(2)]
    pub epoch: u64,
}

#[cfg(test)]
mod tests {
    use helenus_gossip::HostId;

    use super::*;

    fn request(id: Option<u64>, session_id: Option<[u8; 16]>, micros: u64) -> Message {
        let trace = session_id.map(|session_id| {
            let trace_id = [9; 16];
            let is_retained = id.is_some();
            let is_exported = id.is_none();
            Box::new(SpanContext { session_id, trace_id, span_id: 8, is_retained, is_exported })
        });
        let remaining = Duration::from_micros(micros);
        let header = MessageHeader { verb: 200, id, remaining, trace, forward_to: Vec::new() };
        Message::Request(header, Bytes::from_static(b"payload"))
    }

    fn forwarded_request(count: u64) -> Message {
        let Message::Request(header, payload) = request(Some(5), Some([3; 16]), 1000) else {
            unreachable!("the helper always builds a request")
        };
        let address = |id: u64| match id % 2 {
            0 => "10.0.0.1:7000".parse().unwrap(),
            _ => "[fd00::1]:7001".parse().unwrap(),
        };
        let forward =
            |id| ForwardTarget { id, host_id: HostId([id as u8; 16]), address: address(id) };
        Message::Request(
            MessageHeader { forward_to: (1..=count).map(forward).collect(), ..header },
            payload,
        )
    }

    fn put_message(out: &mut BytesMut, message: &Message) {
        let start = out.len();
        match message {
            Message::Request(header, payload) => {
                put_request(out, header, payload);
                assert!(
                    out.len() - start - payload.len() <= super::super::frame::MESSAGE_OVERHEAD_MAX
                );
            }
            Message::Response(id, Ok(payload)) => {
                let start = begin_response(out, *id);
                assert_eq!(out.len() - start, RESPONSE_HEADER_BYTES);
                out.put_bytes(payload);
                end_message(out, start);
            }
            Message::Response(id, Err(failure)) => put_failure(out, *id, failure),
            Message::Progress(progress) => put_progress(out, *progress),
            Message::Fragment(id, payload) => put_response_fragment(out, *id, payload, false),
        }
    }

    #[test]
    fn messages_round_trip() {
        let failure = Failure::new(7, "é".repeat(5000));
        assert_eq!(failure.text.len(), 4096);
        let messages = [
            request(None, None, 5000),
            request(Some(u64::MAX), Some([3; 16]), 1000),
            forwarded_request(2),
            forwarded_request(16),
            Message::Response(9, Ok(Bytes::new())),
            Message::Progress(DurableProgress { generation: 1, position: 2, epoch: 3 }),
            Message::Fragment(9, Bytes::from_static(b"partial")),
            Message::Response(10, Ok(Bytes::from_static(b"rows"))),
            Message::Response(11, Err(failure)),
        ];
        let mut body = BytesMut::new();
        for message in messages.iter() {
            put_message(&mut body, message);
        }
        let encoded = body.freeze();
        let mut rest = encoded.clone();
        for message in &messages {
            assert_eq!(next_message(&mut rest).as_ref(), Ok(&Some(message.clone())));
        }
        assert_eq!(next_message(&mut rest), Ok(None));
        for truncated_len in 1..encoded.len() {
            let mut rest = encoded.slice(..truncated_len);
            let final_result = loop {
                match next_message(&mut rest) {
                    Ok(Some(_)) => {}
                    other => break other,
                }
            };
            let is_clean_end = final_result == Ok(None);
            assert_eq!(
                is_clean_end,
                is_message_boundary(&messages, truncated_len),
                "truncated to {truncated_len} bytes"
            );
        }
    }

    fn is_message_boundary(messages: &[Message], truncated_len: usize) -> bool {
        let mut body = BytesMut::new();
        messages.iter().any(|message| {
            put_message(&mut body, message);
            body.len() == truncated_len
        })
    }

    #[test]
    fn deadline_rounds_up_to_milliseconds() {
        for (micros, millis) in [(1, 1), (1000, 1), (1001, 2)] {
            let mut out = BytesMut::new();
            put_message(&mut out, &request(None, None, micros));
            let Ok(Some(Message::Request(header, _))) = next_message(&mut out.freeze()) else {
                panic!("no message")
            };
            assert_eq!(header.remaining, Duration::from_millis(millis));
        }
    }

    #[test]
    fn rejects_malformed_messages() {
        for bytes in [
            &[0, 0, 0, 0][..],
            &[0, 0, 0, 1, 9],
            &[0, 0, 0, 3, 1, 2, 0],
            &[0, 0, 0, 7, 1, 2, 8, 0, 0, 0, 1],
            // An empty forward list, and a one-way message with a forward list.
            &[0, 0, 0, 16, 2, 2, 2, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 1, 0],
            &[0, 0, 0, 8, 1, 2, 2, 0, 0, 0, 1, 1],
            &[0, 0, 0, 7, 1, 2, 1, 0, 0, 0, 1],
            &[0, 0, 0, 12, 4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff],
        ] {
            assert!(next_message(&mut Bytes::from_static(bytes)).is_err(), "{bytes:?}");
        }
    }
}
