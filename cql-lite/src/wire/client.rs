//! An I/O-free client codec: encodes requests and decodes responses, using the framing and
//! compression negotiated by STARTUP.

use bytes::{Buf, BytesMut};

use super::compression::{Compression, compress_frame, decompress_body};
use super::error::{Result, WireError};
use super::frame::{
    Direction, FrameHeader, HEADER_BYTES, Opcode, begin_frame, end_frame, flags, set_frame_flags,
};
use super::request::Request;
use super::response::{Response, ResponseBody, decode_response};
use super::segment::{Segment, SegmentMode, wrap_envelopes};
use super::version::ProtocolVersion;

/// Maximum response body size that a client accepts.
pub const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// The client-side codec of one connection.
#[derive(Debug)]
pub struct ClientCodec {
    version: ProtocolVersion,
    compression: Option<Compression>,
    /// Whether READY or AUTHENTICATE has arrived, which activates the STARTUP options.
    negotiated: bool,
    input_buffer: BytesMut,
    envelopes: BytesMut,
    scratch: Vec<u8>,
}

impl ClientCodec {
    /// Creates a codec for `version` that requests LZ4 compression if `lz4` is set.
    pub fn new(version: ProtocolVersion, lz4: bool) -> Self {
        ClientCodec::with_compression(version, lz4.then_some(Compression::Lz4))
    }

    /// Creates a codec for `version` that requests `compression`.
    pub fn with_compression(version: ProtocolVersion, compression: Option<Compression>) -> Self {
        ClientCodec {
            version,
            compression,
            negotiated: false,
            input_buffer: BytesMut::new(),
            envelopes: BytesMut::new(),
            scratch: Vec::new(),
        }
    }

    /// Returns the protocol version.
    pub fn version(&self) -> ProtocolVersion {
        self.version
    }

    /// Returns the requested compression.
    pub fn compression(&self) -> Option<Compression> {
        self.compression
    }

    /// Returns the options to send in STARTUP.
    pub fn startup_options(&self) -> Vec<(&'static str, &'static str)> {
        let mut options = vec![("CQL_VERSION", "3.0.0")];
        if let Some(compression) = self.compression {
            options.push(("COMPRESSION", compression.name()));
        }
        options
    }

    fn segment_mode(&self) -> Option<SegmentMode> {
        let mode = match self.compression {
            Some(Compression::Lz4) => SegmentMode::Lz4,
            Some(Compression::Snappy) | None => SegmentMode::Plain,
        };
        (self.negotiated && self.version.has_segments()).then_some(mode)
    }

    /// Appends a request to `out`.
    pub fn encode(&self, stream: i16, request: &Request<'_>, tracing: bool, out: &mut BytesMut) {
        let mut frame = BytesMut::new();
        let opcode = request.opcode();
        let start = begin_frame(&mut frame, self.version, Direction::Request, stream, opcode);
        request.encode_body(self.version, &mut frame);
        end_frame(&mut frame, start);
        if tracing {
            set_frame_flags(&mut frame, start, flags::TRACING);
        }
        if let Some(mode) = self.segment_mode() {
            wrap_envelopes(&frame, mode, out);
            return;
        }
        if let Some(compression) = self.compression.filter(|_| self.negotiated) {
            compress_frame(compression, &mut frame, start);
        }
        out.extend_from_slice(&frame);
    }

    /// Returns the buffer to which received bytes must be appended.
    pub fn input(&mut self) -> &mut BytesMut {
        &mut self.input_buffer
    }

    /// Decodes the next response and its stream id, or returns `None` if it is incomplete. The
    /// connection must be closed after an error.
    pub fn decode(&mut self) -> Result<Option<(i16, ResponseBody)>> {
        let Some(header) = self.next_header()? else { return Ok(None) };
        let frames = if self.segment_mode().is_some() {
            &mut self.envelopes
        } else {
            &mut self.input_buffer
        };
        let frame = frames.split_to(header.frame_bytes());
        let body = frame.get(HEADER_BYTES..).unwrap_or_default();
        let version = ProtocolVersion::from_number(header.version).ok_or_else(|| {
            WireError::corrupt(format!(
                "response has unsupported protocol version {}",
                header.version
            ))
        })?;
        let opcode = Opcode::from_code(header.opcode).ok_or_else(|| {
            WireError::malformed(format!("unknown opcode {:#04x}", header.opcode))
        })?;
        let compressed = header.flags & flags::COMPRESSED != 0 && !version.has_segments();
        let body = if compressed {
            let compression = self.compression.ok_or_else(|| {
                WireError::corrupt(
                    "received a compressed response on a connection without compression",
                )
            })?;
            decompress_body(compression, body, RESPONSE_BYTES_MAX, &mut self.scratch)?;
            &self.scratch
        } else {
            body
        };
        let response = decode_response(version, header.flags, opcode, body)?;
        if matches!(response.response, Response::Ready | Response::Authenticate(_)) {
            self.negotiated = true;
        }
        Ok(Some((header.stream, response)))
    }

    /// Returns the header of the next frame once the whole frame has been received.
    fn next_header(&mut self) -> Result<Option<FrameHeader>> {
        loop {
            let frames =
                if self.segment_mode().is_some() { &self.envelopes } else { &self.input_buffer };
            if let Some(header) = FrameHeader::parse(frames) {
                if header.body_bytes as usize > RESPONSE_BYTES_MAX {
                    let length = header.body_bytes;
                    return Err(WireError::corrupt(format!(
                        "response of {length} bytes exceeds the size limit"
                    )));
                }
                if header.frame_bytes() <= frames.len() {
                    return Ok(Some(header));
                }
            }
            let Some(mode) = self.segment_mode() else { return Ok(None) };
            let Some(segment) = Segment::parse(&self.input_buffer, mode)? else { return Ok(None) };
            segment.append_payload(&mut self.envelopes)?;
            let bytes = segment.wire_bytes;
            self.input_buffer.advance(bytes);
        }
    }
}
