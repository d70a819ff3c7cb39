//! The frame header (v3 and v4 §2; v5 §2.4.1, where a frame is called an envelope):
//!
//! ```text
//! 0         8         16        24        32        40
//! +---------+---------+---------+---------+---------+
//! | version |  flags  |      stream       | opcode  |
//! +---------+---------+---------+---------+---------+
//! |           body length             |
//! +---------+---------+---------+---------+
//! ```
//!
//! The high bit of `version` is set in responses. `stream` is signed, and server events use -1. All
//! integers are big-endian. Versions 1 and 2 have a one-byte stream id and an eight-byte header.
//! Their frames are written only to reject those versions.

use bytes::BytesMut;
use helenus_platform::codec::{Put, Reader};

use super::consistency::coded;
use super::notation::patch_u32;
use super::version::ProtocolVersion;

/// The size of a frame header.
pub const HEADER_BYTES: usize = 9;
/// Offset of the body's length in a header.
const LENGTH_OFFSET: usize = 5;
/// Set in the version byte of responses.
const RESPONSE_BIT: u8 = 0x80;
/// The stream id of server-initiated events.
pub const EVENT_STREAM: i16 = -1;

/// Bits of the flags byte (§2.2).
pub mod flags {
    /// The body is compressed (v3, v4).
    pub const COMPRESSED: u8 = 0x01;
    /// In a request, enables tracing. In a response, the body starts with a tracing id.
    pub const TRACING: u8 = 0x02;
    /// The body starts with a bytes map (v4 and later).
    pub const CUSTOM_PAYLOAD: u8 = 0x04;
    /// The response body starts with a list of warnings (v4 and later).
    pub const WARNING: u8 = 0x08;
}

coded! {
    /// The message type (§2.4).
    Opcode: u8 {
        /// A request failed.
        Error = 0x00, "ERROR";
        /// Initializes a connection.
        Startup = 0x01, "STARTUP";
        /// The connection is ready for requests.
        Ready = 0x02, "READY";
        /// The client must authenticate.
        Authenticate = 0x03, "AUTHENTICATE";
        /// Requests the supported STARTUP options.
        Options = 0x05, "OPTIONS";
        /// The supported STARTUP options.
        Supported = 0x06, "SUPPORTED";
        /// Executes a CQL statement.
        Query = 0x07, "QUERY";
        /// The result of a request.
        Result = 0x08, "RESULT";
        /// Prepares a statement.
        Prepare = 0x09, "PREPARE";
        /// Executes a prepared statement.
        Execute = 0x0A, "EXECUTE";
        /// Subscribes to events.
        Register = 0x0B, "REGISTER";
        /// A server-initiated event.
        Event = 0x0C, "EVENT";
        /// Executes a batch of statements.
        Batch = 0x0D, "BATCH";
        /// A server authentication challenge.
        AuthChallenge = 0x0E, "AUTH_CHALLENGE";
        /// The client's response to an authentication challenge.
        AuthResponse = 0x0F, "AUTH_RESPONSE";
        /// Authentication succeeded.
        AuthSuccess = 0x10, "AUTH_SUCCESS";
    }
}

impl Opcode {
    /// Returns whether this is a request opcode.
    pub fn is_request(self) -> bool {
        matches!(
            self,
            Opcode::Startup
                | Opcode::Options
                | Opcode::Query
                | Opcode::Prepare
                | Opcode::Execute
                | Opcode::Register
                | Opcode::Batch
                | Opcode::AuthResponse
        )
    }
}

/// The direction of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// From client to server.
    Request,
    /// From server to client.
    Response,
}

/// A raw, unvalidated frame header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameHeader {
    /// The protocol version, without the direction bit.
    pub version: u8,
    /// The direction of the message.
    pub direction: Direction,
    /// Bits of [`flags`].
    pub flags: u8,
    /// The stream id, chosen by the client and echoed in the response.
    pub stream: i16,
    /// The message type. See [`Opcode::from_code`].
    pub opcode: u8,
    /// The body length.
    pub body_bytes: u32,
}

impl FrameHeader {
    /// Parses the first [`HEADER_BYTES`] of `bytes`. Returns `None` if there are too few.
    pub fn parse(bytes: &[u8]) -> Option<FrameHeader> {
        let mut reader = Reader::new(bytes);
        let (version, direction) = split_version(reader.u8().ok()?);
        Some(FrameHeader {
            version,
            direction,
            flags: reader.u8().ok()?,
            stream: reader.i16_be().ok()?,
            opcode: reader.u8().ok()?,
            body_bytes: reader.u32_be().ok()?,
        })
    }

    /// Appends the header.
    pub fn put(&self, out: &mut impl Put) {
        out.put_u8(join_version(self.version, self.direction));
        out.put_u8(self.flags);
        out.put_i16_be(self.stream);
        out.put_u8(self.opcode);
        out.put_u32_be(self.body_bytes);
    }

    /// Returns the frame size, including the header.
    pub fn frame_bytes(&self) -> usize {
        HEADER_BYTES + self.body_bytes as usize
    }
}

/// Splits a frame's first byte into protocol version and direction.
pub fn split_version(byte: u8) -> (u8, Direction) {
    let direction = if byte & RESPONSE_BIT == 0 { Direction::Request } else { Direction::Response };
    (byte & !RESPONSE_BIT, direction)
}

fn join_version(version: u8, direction: Direction) -> u8 {
    match direction {
        Direction::Request => version,
        Direction::Response => version | RESPONSE_BIT,
    }
}

/// Appends a header and returns the frame's start offset. [`end_frame`] fills in the length.
pub fn begin_frame(
    out: &mut BytesMut,
    version: ProtocolVersion,
    direction: Direction,
    stream: i16,
    opcode: Opcode,
) -> usize {
    let start = out.len();
    let opcode = opcode as u8;
    FrameHeader { version: version.number(), direction, flags: 0, stream, opcode, body_bytes: 0 }
        .put(out);
    start
}

/// Fills in the length of the frame at `out[start..]`.
pub fn end_frame(out: &mut BytesMut, start: usize) {
    let body_bytes = out.len().saturating_sub(start + HEADER_BYTES);
    // Bodies stay far below 4 GiB, because all code that writes large bodies enforces a size limit.
    debug_assert!(u32::try_from(body_bytes).is_ok());
    patch_u32(out, start + LENGTH_OFFSET, body_bytes as u32);
}

/// Sets bits in the flags of the frame that begins at `start`.
pub fn set_frame_flags(out: &mut BytesMut, start: usize, flags: u8) {
    if let Some(byte) = out.get_mut(start + 1) {
        *byte |= flags;
    }
}

/// Changes the opcode of the frame that begins at `start`.
pub fn set_frame_opcode(out: &mut BytesMut, start: usize, opcode: Opcode) {
    if let Some(byte) = out.get_mut(start + LENGTH_OFFSET - 1) {
        *byte = opcode as u8;
    }
}

/// Appends a v1 or v2 response: the eight-byte header, then `body`.
pub fn put_legacy_frame(out: &mut BytesMut, version: u8, stream: u8, opcode: Opcode, body: &[u8]) {
    out.put_u8(join_version(version, Direction::Response));
    out.put_u8(0);
    out.put_u8(stream);
    out.put_u8(opcode as u8);
    out.put_u32_be(body.len() as u32);
    out.put_bytes(body);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_round_trips() {
        let mut out = BytesMut::new();
        let start =
            begin_frame(&mut out, ProtocolVersion::V4, Direction::Response, -1, Opcode::Event);
        out.put_bytes(b"body");
        end_frame(&mut out, start);
        set_frame_flags(&mut out, start, flags::WARNING);
        assert_eq!(&out[..], b"\x84\x08\xff\xff\x0c\x00\x00\x00\x04body");
        let header = FrameHeader::parse(&out).unwrap();
        assert_eq!(header.direction, Direction::Response);
        assert_eq!((header.version, header.stream, header.body_bytes), (4, -1, 4));
        assert_eq!(Opcode::from_code(header.opcode), Some(Opcode::Event));
        assert_eq!(FrameHeader::parse(&out[..8]), None);
    }

    #[test]
    fn opcodes_match_the_specification() {
        let known: Vec<u8> = (0..=255).filter(|code| Opcode::from_code(*code).is_some()).collect();
        assert_eq!(known, [0, 1, 2, 3, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16]);
        assert!(Opcode::Batch.is_request() && !Opcode::Supported.is_request());
    }
}
