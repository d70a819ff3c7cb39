//! Input decoding: reassembles frames from network bytes, unwrapping v5 segments.

use bytes::{Buf, BytesMut};
use cql_lite::wire::frame::{HEADER_BYTES, split_version};
use cql_lite::wire::segment::{Segment, SegmentMode, bytes_missing};
use cql_lite::wire::{FrameHeader, ProtocolVersion, WireError};

/// The buffer is reallocated after a frame larger than this.
const RETAINED_BUFFER_BYTES: usize = 128 << 10;
/// Default read size.
const READ_BYTES: usize = 16 << 10;
/// Maximum read size.
const READ_BYTES_MAX: usize = 256 << 10;

/// The result of decoding the front of the input.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decoded {
    /// A complete frame.
    Frame(FrameHeader),
    /// An oversized frame. Its body will be skipped.
    TooLong(FrameHeader),
    /// A frame with an unsupported protocol version.
    UnknownVersion { version: u8, stream: i16 },
    /// Approximately this many more bytes are needed.
    Incomplete(usize),
    /// Unrecoverable corruption.
    Corrupt(WireError),
}

#[derive(Debug, Default)]
pub(super) struct Input {
    /// Set if subsequent frames are wrapped in segments (v5, after STARTUP).
    pub(super) segments: Option<SegmentMode>,
    /// Bytes as read from the network.
    raw: BytesMut,
    /// Payloads of decoded segments.
    envelopes: BytesMut,
    /// Whether the last segment was not self-contained.
    is_last_segment_partial: bool,
    /// Remaining bytes of a rejected body.
    bytes_to_skip: usize,
}

impl Input {
    /// Returns the buffer to append network bytes to.
    pub(super) fn raw(&mut self) -> &mut BytesMut {
        &mut self.raw
    }

    /// Returns the read size for a frame that lacks `missing_bytes` bytes.
    pub(super) fn read_bytes(missing_bytes: usize) -> usize {
        missing_bytes.clamp(READ_BYTES, READ_BYTES_MAX)
    }

    fn frames(&mut self) -> &mut BytesMut {
        if self.segments.is_some() { &mut self.envelopes } else { &mut self.raw }
    }

    /// Decodes the front of the input. After [`Decoded::Frame`], call [`Input::take`].
    pub(super) fn next(&mut self, body_bytes_max: usize, segment_bytes_max: usize) -> Decoded {
        loop {
            let skipped = self.bytes_to_skip.min(self.frames().len());
            self.frames().advance(skipped);
            self.bytes_to_skip -= skipped;
            let next = if self.bytes_to_skip > 0 {
                // Skipped incrementally, so no memory is reserved for the whole body.
                Decoded::Incomplete(self.bytes_to_skip.min(HEADER_BYTES))
            } else {
                peek_frame(self.frames(), body_bytes_max)
            };
            match (next, self.segments) {
                (Decoded::Incomplete(missing_bytes), Some(mode)) => {
                    match self.unwrap_segment(mode, segment_bytes_max) {
                        Ok(None) => {}
                        Ok(Some(missing_segment_bytes)) => {
                            return Decoded::Incomplete(missing_segment_bytes.max(missing_bytes));
                        }
                        Err(error) => return Decoded::Corrupt(error),
                    }
                }
                (Decoded::TooLong(header), _) => {
                    self.skip_frame(&header);
                    return Decoded::TooLong(header);
                }
                (next, _) => return next,
            }
        }
    }

    /// Skips the frame at the front, whose body may not have arrived yet.
    fn skip_frame(&mut self, header: &FrameHeader) {
        self.frames().advance(HEADER_BYTES);
        self.bytes_to_skip = header.body_bytes as usize;
    }

    /// Skips a partially received frame. Returns `None` if its header is incomplete.
    pub(super) fn skip_partial(&mut self) -> Option<FrameHeader> {
        if self.bytes_to_skip > 0 {
            return None;
        }
        let header = FrameHeader::parse(self.frames())?;
        self.skip_frame(&header);
        Some(header)
    }

    /// Returns whether a frame is partially received.
    pub(super) fn is_partial(&self) -> bool {
        self.bytes_to_skip > 0 || !self.raw.is_empty() || !self.envelopes.is_empty()
    }

    /// Returns the bytes received but not yet consumed.
    pub(super) fn len(&self) -> usize {
        self.raw.len() + self.envelopes.len()
    }

    pub(super) fn buffer_bytes(&self) -> usize {
        self.raw.capacity() + self.envelopes.capacity()
    }

    /// Returns the additional buffer capacity needed for `missing_bytes` more bytes.
    pub(super) fn additional_capacity(&mut self, missing_bytes: usize) -> usize {
        let frames = self.frames();
        missing_bytes.saturating_sub(frames.capacity() - frames.len())
    }

    /// Allocates space for a large frame up front; incremental growth could use twice the memory.
    pub(super) fn reserve(&mut self, missing_bytes: usize) {
        if missing_bytes > READ_BYTES_MAX {
            self.frames().reserve(missing_bytes);
        }
    }

    /// Frees empty buffers.
    pub(super) fn release_buffers(&mut self) {
        for buffer in [&mut self.raw, &mut self.envelopes] {
            if buffer.is_empty() {
                *buffer = BytesMut::new();
            }
        }
    }

    /// Appends the next segment's payload to the envelopes. If the segment is incomplete, returns
    /// the number of missing bytes.
    fn unwrap_segment(
        &mut self,
        mode: SegmentMode,
        bytes_max: usize,
    ) -> Result<Option<usize>, WireError> {
        let too_long = || WireError::corrupt(format!("segment exceeds {bytes_max} bytes"));
        let Some(segment) = Segment::parse(&self.raw, mode)? else {
            let missing_bytes = bytes_missing(&self.raw, mode);
            let is_too_long = self.raw.len() + missing_bytes > bytes_max;
            return if is_too_long { Err(too_long()) } else { Ok(Some(missing_bytes)) };
        };
        if segment.payload_bytes() > bytes_max {
            return Err(too_long());
        }
        let in_envelope = !self.envelopes.is_empty() || self.bytes_to_skip > 0;
        if in_envelope && (segment.self_contained || !self.is_last_segment_partial) {
            return Err(WireError::corrupt("envelope crosses a segment boundary"));
        }
        self.is_last_segment_partial = !segment.self_contained;
        segment.append_payload(&mut self.envelopes)?;
        let wire_bytes = segment.wire_bytes;
        self.raw.advance(wire_bytes);
        Ok(None)
    }

    /// Moves out the buffer that starts with a complete frame, so that the body can be borrowed
    /// while the connection is mutated. Return it with [`Input::restore`].
    pub(super) fn take(&mut self) -> FrameBuffer {
        FrameBuffer { segments: self.segments, bytes: std::mem::take(self.frames()) }
    }

    /// Restores the buffer, discarding its first `frame_bytes`.
    pub(super) fn restore(&mut self, mut buffer: FrameBuffer, frame_bytes: usize) {
        buffer.bytes.advance(frame_bytes.min(buffer.bytes.len()));
        if frame_bytes > RETAINED_BUFFER_BYTES {
            buffer.bytes = BytesMut::from(&buffer.bytes[..]);
        }
        match buffer.segments {
            None => self.raw = buffer.bytes,
            Some(_) => self.envelopes = buffer.bytes,
        }
    }
}

/// A buffer moved out by [`Input::take`].
pub(super) struct FrameBuffer {
    segments: Option<SegmentMode>,
    bytes: BytesMut,
}

impl FrameBuffer {
    /// Returns the body of the first frame.
    pub(super) fn body(&self, header: &FrameHeader) -> &[u8] {
        self.bytes.get(HEADER_BYTES..header.frame_bytes()).unwrap_or_default()
    }
}

fn peek_frame(bytes: &[u8], body_bytes_max: usize) -> Decoded {
    let Some(first) = bytes.first() else { return Decoded::Incomplete(HEADER_BYTES) };
    let (version, _) = split_version(*first);
    if ProtocolVersion::from_number(version).is_none() {
        return peek_unknown_version(bytes, version);
    }
    let Some(header) = FrameHeader::parse(bytes) else {
        return Decoded::Incomplete(HEADER_BYTES - bytes.len());
    };
    if header.body_bytes as usize > body_bytes_max {
        Decoded::TooLong(header)
    } else if header.frame_bytes() > bytes.len() {
        Decoded::Incomplete(header.frame_bytes() - bytes.len())
    } else {
        Decoded::Frame(header)
    }
}

/// Stream ids have one byte in versions 1 and 2, and presumably two in all later versions.
fn peek_unknown_version(bytes: &[u8], version: u8) -> Decoded {
    let stream = match (version, bytes) {
        (0..=2, [_, _, stream, ..]) => i16::from(*stream),
        (3.., [_, _, high, low, ..]) => i16::from_be_bytes([*high, *low]),
        _ => return Decoded::Incomplete(HEADER_BYTES - bytes.len()),
    };
    Decoded::UnknownVersion { version, stream }
}
