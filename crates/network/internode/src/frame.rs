//! Frames: checksummed, optionally compressed batches of messages.
//!
//! ```text
//!  0  u32_be  stored body length, at least 1
//!  4  u32_be  uncompressed body length; equal to the stored length if not compressed
//!  8  u8      flags: 01 the body is an LZ4 block, 02 the next part of a Zstandard stream
//!  9  u32_be  CRC-32 of the stored body
//! 13  u32_be  CRC-32 of the preceding 13 bytes
//! 17  body: concatenated messages (`message.rs`)
//! ```
//!
//! A frame is closed once its body reaches [`FRAME_BYTES_TARGET`], so a body exceeds that by at
//! most one message. The header has its own checksum because its lengths drive reads and
//! allocations: they are used only after the checksum and bounds are verified.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use bytes::{Buf, Bytes, BytesMut};
use helenus_platform::checksum::crc32;
use helenus_platform::codec::{Put, Reader};

use super::compression::{Codec, Codecs, Compressor, Decompressor, stream_bytes_max};
use super::traffic::{PerKind, TrafficKind};

/// Body size at which a frame is closed.
pub const FRAME_BYTES_TARGET: usize = 128 << 10;
/// Size of the frame header.
pub const FRAME_HEADER_BYTES: usize = 17;
/// Upper bound on a message's size excluding its payload (see `message.rs`).
pub(super) const MESSAGE_OVERHEAD_MAX: usize = 64 + super::message::FORWARD_LIST_BYTES_MAX;
/// Maximum LZ4 compression ratio.
const LZ4_RATIO_MAX: usize = 255;
/// A buffer that grew beyond this size is freed once it is empty.
const RETAINED_BUFFER_BYTES: usize = 256 << 10;

/// Returns the maximum body size for payloads of up to `message_bytes_max` bytes.
pub(super) fn body_bytes_max(message_bytes_max: usize) -> usize {
    FRAME_BYTES_TARGET.saturating_add(message_bytes_max).saturating_add(MESSAGE_OVERHEAD_MAX)
}

/// A frame decoding error. It is fatal to the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The header is corrupt, or the input is not a frame.
    #[error("corrupt frame header")]
    Header,
    /// The body checksum does not match.
    #[error("corrupt frame body")]
    Body,
    /// The frame has unknown flags or an empty body.
    #[error("unsupported frame flags")]
    Unsupported,
    /// The body exceeds the size limit.
    #[error(
        "frame of {bytes} bytes exceeds the limit of {max} bytes; all nodes must use the same \
         maximum message size"
    )]
    TooLong {
        /// Declared size in bytes.
        bytes: usize,
        /// Maximum size in bytes.
        max: usize,
    },
    /// The body does not decompress to its declared length.
    #[error("cannot decompress frame body")]
    Compression,
}

/// Packs messages into frames.
///
/// Append each message to the buffer from [`FrameWriter::begin`], then call [`FrameWriter::end`].
/// Call [`FrameWriter::finish`] before reading the bytes.
#[derive(Default)]
pub(super) struct FrameWriter {
    bytes: BytesMut,
    /// Start offset of the open frame.
    open_frame: Option<usize>,
    compressor: Compressor,
    /// The kind under which [`FrameWriter::end`] counts a message.
    pub(super) kind: TrafficKind,
    /// The bytes of the open frame's complete messages, and their sum.
    message_bytes: (PerKind<usize>, usize),
    /// The bytes of the closed frames that have not been counted yet.
    sent_bytes: Option<PerKind<usize>>,
    /// Peak length since the buffer was allocated.
    peak: usize,
}

impl FrameWriter {
    pub(super) fn new(codecs: Codecs) -> Self {
        FrameWriter { compressor: Compressor::new(codecs), ..FrameWriter::default() }
    }

    /// Returns the buffer to append one message to.
    pub(super) fn begin(&mut self) -> &mut BytesMut {
        if self.open_frame.is_none() {
            self.open_frame = Some(self.bytes.len());
            self.bytes.put_bytes(&[0; FRAME_HEADER_BYTES]);
        }
        &mut self.bytes
    }

    /// Returns the size of the messages in the open frame.
    pub(super) fn open_body_len(&self) -> usize {
        self.open_frame.map_or(0, |open_frame| self.bytes.len() - open_frame - FRAME_HEADER_BYTES)
    }

    /// Completes the message, closing the frame if it is full.
    pub(super) fn end(&mut self) {
        let len = self.open_body_len();
        let (by_kind, sum) = &mut self.message_bytes;
        if let Some(bytes) = by_kind.get_mut(self.kind as usize) {
            *bytes += len - std::mem::replace(sum, len);
        }
        if len >= FRAME_BYTES_TARGET {
            self.finish();
        }
    }

    /// Closes the open frame.
    pub(super) fn finish(&mut self) {
        let Some(start) = self.open_frame.take() else { return };
        let body_start = start + FRAME_HEADER_BYTES;
        let body = self.bytes.get(body_start..).unwrap_or_default();
        let uncompressed_len = body.len();
        if uncompressed_len == 0 {
            return self.bytes.truncate(start);
        }
        let mut flags = 0;
        if let Some((codec, stored)) = self.compressor.compress(body) {
            self.peak = self.peak.max(self.bytes.len());
            self.bytes.truncate(body_start);
            self.bytes.put_bytes(&stored);
            flags = codec as u8;
        }
        self.count_frame(self.bytes.len() - start);
        let body = self.bytes.get(body_start..).unwrap_or_default();
        let mut header = [0; FRAME_HEADER_BYTES];
        header[..4].copy_from_slice(&(body.len() as u32).to_be_bytes());
        header[4..8].copy_from_slice(&(uncompressed_len as u32).to_be_bytes());
        header[8] = flags;
        header[9..13].copy_from_slice(&crc32(body).to_be_bytes());
        let checksum = crc32(&header[..13]);
        header[13..].copy_from_slice(&checksum.to_be_bytes());
        if let Some(header_bytes) = self.bytes.get_mut(start..body_start) {
            header_bytes.copy_from_slice(&header);
        }
        self.peak = self.peak.max(self.bytes.len());
    }

    /// Divides a frame of `bytes` among the kinds of its messages, in proportion to their sizes.
    fn count_frame(&mut self, mut bytes: usize) {
        let (by_kind, mut sum) = std::mem::take(&mut self.message_bytes);
        for (sent, part) in self.sent_bytes.get_or_insert_default().iter_mut().zip(by_kind) {
            if part > 0 {
                let share = (bytes as u64 * part as u64 / sum as u64) as usize;
                *sent += share;
                bytes -= share;
                sum -= part;
            }
        }
    }

    /// Returns the bytes of the frames that have been closed since the last call, if any.
    pub(super) fn take_sent_bytes(&mut self) -> Option<PerKind<usize>> {
        self.sent_bytes.take()
    }

    /// Returns the bytes to write. Call [`FrameWriter::finish`] first.
    pub(super) fn bytes(&self) -> &[u8] {
        debug_assert!(self.open_frame.is_none());
        &self.bytes
    }

    /// Returns the buffered length, including the open frame.
    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Discards the first `count` bytes after they have been written.
    pub(super) fn advance(&mut self, count: usize) {
        debug_assert!(self.open_frame.is_none());
        self.bytes.advance(count.min(self.bytes.len()));
        if self.bytes.is_empty() && self.peak > RETAINED_BUFFER_BYTES {
            self.bytes = BytesMut::new();
            self.peak = 0;
        }
    }
}

/// The result of decoding the front of the input.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decoded {
    /// A decompressed frame body.
    Body(Bytes),
    /// More input is needed to complete the header, or the body of a verified header.
    Incomplete {
        /// Bytes needed before decoding can proceed. If 0, only memory is lacking.
        missing_bytes: usize,
        /// Memory required by the whole frame; 0 until the header is known.
        frame_bytes: usize,
    },
}

/// Consumes the next frame from `input`, rejecting bodies longer than `max`. A compressed frame
/// stays incomplete while it needs more memory than `available_bytes`.
pub(super) fn next_frame(
    input: &mut BytesMut,
    max: usize,
    available_bytes: usize,
    decompressor: &mut Decompressor,
) -> Result<Decoded, FrameError> {
    let Some(header_bytes) = input.get(..FRAME_HEADER_BYTES) else {
        let missing_bytes = FRAME_HEADER_BYTES - input.len();
        return Ok(Decoded::Incomplete { missing_bytes, frame_bytes: 0 });
    };
    let header = Header::parse(header_bytes).ok_or(FrameError::Header)?;
    let codec = header.validate(max)?;
    let end = FRAME_HEADER_BYTES + header.stored_len;
    let frame_bytes = end + codec.map_or(0, |_| header.uncompressed_len);
    let has_memory = codec.is_none() || frame_bytes <= available_bytes;
    let Some(body) = input.get(FRAME_HEADER_BYTES..end).filter(|_| has_memory) else {
        let missing_bytes = end.saturating_sub(input.len());
        return Ok(Decoded::Incomplete { missing_bytes, frame_bytes });
    };
    if crc32(body) != header.body_crc {
        return Err(FrameError::Body);
    }
    if let Some(codec) = codec {
        let body = decompressor.decompress(codec, body, header.uncompressed_len);
        input.advance(end);
        return Ok(Decoded::Body(body.ok_or(FrameError::Compression)?.into()));
    }
    let mut frame = input.split_to(end);
    frame.advance(FRAME_HEADER_BYTES);
    Ok(Decoded::Body(frame.freeze()))
}

struct Header {
    stored_len: usize,
    uncompressed_len: usize,
    flags: u8,
    body_crc: u32,
}

impl Header {
    /// Returns `None` unless the checksum matches.
    fn parse(header_bytes: &[u8]) -> Option<Header> {
        let mut reader = Reader::new(header_bytes);
        let stored_len = reader.u32_be().ok()? as usize;
        let uncompressed_len = reader.u32_be().ok()? as usize;
        let flags = reader.u8().ok()?;
        let body_crc = reader.u32_be().ok()?;
        let checksum = crc32(header_bytes.get(..reader.position())?);
        let header = Header { stored_len, uncompressed_len, flags, body_crc };
        (reader.u32_be().ok()? == checksum).then_some(header)
    }

    /// Returns the codec of the body, if it is compressed.
    fn validate(&self, max: usize) -> Result<Option<Codec>, FrameError> {
        let Header { stored_len, uncompressed_len, flags, .. } = *self;
        let codec = [Codec::Lz4, Codec::Zstd].into_iter().find(|codec| *codec as u8 == flags);
        let bytes = match codec {
            Some(Codec::Zstd) => uncompressed_len,
            _ => stored_len.max(uncompressed_len),
        };
        if bytes > max {
            return Err(FrameError::TooLong { bytes, max });
        }
        if flags != 0 && codec.is_none() || stored_len == 0 {
            return Err(FrameError::Unsupported);
        }
        let is_consistent = match codec {
            None => uncompressed_len == stored_len,
            Some(Codec::Lz4) => uncompressed_len <= stored_len.saturating_mul(LZ4_RATIO_MAX),
            Some(Codec::Zstd) => stored_len <= stream_bytes_max(uncompressed_len),
        };
        if is_consistent && uncompressed_len > 0 { Ok(codec) } else { Err(FrameError::Compression) }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Decodes the first frame of a connection that has memory for any.
    pub(crate) fn next_frame(input: &mut BytesMut, max: usize) -> Result<Decoded, FrameError> {
        let mut decompressor = crate::compression::tests::stream_decompressor();
        super::next_frame(input, max, usize::MAX, &mut decompressor)
    }

    const MAX: usize = 1 << 20;

    fn frames(messages: &[&[u8]], compress: bool) -> BytesMut {
        let mut writer = FrameWriter::new(Codecs { lz4: compress, zstd: false });
        for message in messages {
            writer.begin().put_bytes(message);
            writer.end();
        }
        writer.finish();
        BytesMut::from(writer.bytes())
    }

    fn body(input: &mut BytesMut) -> Bytes {
        match next_frame(input, MAX) {
            Ok(Decoded::Body(body)) => body,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn messages_share_a_frame_until_it_is_full() {
        let mut small = frames(&[b"one", b"two"], false);
        assert_eq!(&body(&mut small)[..], b"onetwo");
        assert!(small.is_empty());
        let large = vec![7; FRAME_BYTES_TARGET - 2];
        let mut input = frames(&[b"one", &large, b"two"], false);
        assert_eq!(body(&mut input).len(), FRAME_BYTES_TARGET + 1);
        assert_eq!(&body(&mut input)[..], b"two");
        assert!(frames(&[], false).is_empty());
    }

    #[test]
    fn compresses_only_when_worthwhile() {
        let mut compressed = frames(&[&[1; 5000]], true);
        assert!(compressed.len() < 200);
        assert_eq!(&body(&mut compressed)[..], &[1; 5000]);
        let noise: Vec<u8> = (0..5000_u32).map(|n| (n.wrapping_mul(n) >> 3) as u8).collect();
        let noise: Vec<u8> = noise.iter().map(|b| b.wrapping_mul(151)).collect();
        let mut plain = frames(&[&noise], true);
        assert_eq!(&body(&mut plain)[..], &noise[..]);
        assert_eq!(frames(&[&[1; 100]], true).len(), 100 + FRAME_HEADER_BYTES);
    }

    #[test]
    fn detects_bit_flips_and_truncation() {
        for compress in [false, true] {
            let valid = frames(&[&[9; 600], b"message"], compress);
            for bit in 0..valid.len() * 8 {
                let mut corrupted = valid.clone();
                corrupted[bit / 8] ^= 1 << (bit % 8);
                assert!(next_frame(&mut corrupted, MAX).is_err(), "bit {bit}");
            }
            for truncated_len in 0..valid.len() {
                let mut truncated = BytesMut::from(&valid[..truncated_len]);
                let next = next_frame(&mut truncated, MAX);
                let Ok(Decoded::Incomplete { missing_bytes: bytes, .. }) = next else {
                    panic!("{next:?}")
                };
                assert!(bytes <= valid.len() - truncated_len && bytes > 0);
            }
        }
    }

    #[test]
    fn small_frame_waits_for_the_memory_that_it_expands_to() {
        for zstd in [false, true] {
            let mut writer = FrameWriter::new(Codecs { lz4: true, zstd });
            writer.begin().put_bytes(&vec![0; MAX]);
            writer.end();
            let mut input = BytesMut::from(writer.bytes());
            assert_eq!(writer.take_sent_bytes().unwrap().iter().sum::<usize>(), input.len());
            let frame_bytes = input.len() + MAX;
            let next = super::next_frame(&mut input, MAX, MAX, &mut Decompressor::default());
            assert_eq!(next, Ok(Decoded::Incomplete { missing_bytes: 0, frame_bytes }));
            assert_eq!(body(&mut input).len(), MAX);
        }
    }

    /// Builds a frame with valid checksums and arbitrary header fields.
    fn forge_frame(stored_len: u32, uncompressed_len: u32, flags: u8, body: &[u8]) -> BytesMut {
        let mut frame = BytesMut::new();
        frame.put_u32_be(stored_len);
        frame.put_u32_be(uncompressed_len);
        frame.put_u8(flags);
        frame.put_u32_be(crc32(body));
        let crc = crc32(&frame);
        frame.put_u32_be(crc);
        frame.put_bytes(body);
        frame
    }

    #[test]
    fn rejects_invalid_headers_before_allocating() {
        let body = [0_u8; 100];
        let decode_error = |stored_len, uncompressed_len, flags| {
            next_frame(&mut forge_frame(stored_len, uncompressed_len, flags, &body), 50_000)
                .unwrap_err()
        };
        assert_eq!(
            decode_error(100, 60_000, 1),
            FrameError::TooLong { bytes: 60_000, max: 50_000 }
        );
        let bytes = u32::MAX as usize;
        assert_eq!(decode_error(u32::MAX, 1, 0), FrameError::TooLong { bytes, max: 50_000 });
        assert_eq!(decode_error(100, 25_501, 1), FrameError::Compression);
        assert_eq!(decode_error(100, 20_000, 1), FrameError::Compression);
        assert_eq!(decode_error(100, 0, 1), FrameError::Compression);
        assert_eq!(decode_error(100, 99, 0), FrameError::Compression);
        assert_eq!(decode_error(100, 100, 3), FrameError::Unsupported);
        assert_eq!(decode_error(100, 100, 2), FrameError::Compression);
        assert_eq!(decode_error(u32::MAX, 100, 2), FrameError::Compression);
        assert_eq!(decode_error(0, 0, 0), FrameError::Unsupported);
    }
}
