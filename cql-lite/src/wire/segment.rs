//! Protocol v5 segments (called frames in §2). A segment holds one or more envelopes, or part of a
//! large one. Unlike the rest of the protocol, its integers are little-endian.
//!
//! ```text
//! uncompressed mode: 3 bytes   payload length : 17 | self-contained : 1 | padding : 6
//! compressed mode:   5 bytes   compressed length : 17 | payload length : 17
//!                              | self-contained : 1 | padding : 5
//! then               3 bytes   CRC-24 of the header
//!                    n bytes   the payload, in compressed mode an LZ4 block
//!                    4 bytes   CRC-32 of the stored payload, seeded
//! ```
//!
//! In compressed mode, a payload length of zero means that the payload is stored uncompressed and
//! has the "compressed" length. The CRC-32 covers the bytes FA 2D 55 CA followed by the payload.

use bytes::BytesMut;
use helenus_platform::checksum::{Crc32, crc24};
use helenus_platform::codec::{Put, Reader};

use super::error::{Result, WireError};
use super::frame::{FrameHeader, HEADER_BYTES};

/// Maximum payload size (17 bits).
pub const PAYLOAD_BYTES_MAX: usize = (1 << 17) - 1;
/// Size of the payload checksum.
const TRAILER_BYTES: usize = 4;
const CRC24_BYTES: usize = 3;
const CRC32_SEED: u32 = 0xFA2D_55CA;
/// Shorter payloads are not worth compressing.
const COMPRESS_BYTES_MIN: usize = 64;

/// The segment format negotiated by STARTUP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SegmentMode {
    /// A three-byte header and an uncompressed payload.
    Plain,
    /// A five-byte header and an LZ4 payload.
    Lz4,
}

impl SegmentMode {
    fn header_bytes(self) -> usize {
        match self {
            SegmentMode::Plain => 3,
            SegmentMode::Lz4 => 5,
        }
    }
}

/// A segment with verified checksums.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Segment<'a> {
    /// Whether the segment holds complete envelopes rather than part of one.
    pub self_contained: bool,
    /// The payload as stored on the wire.
    stored: &'a [u8],
    /// The decompressed length; `None` if the payload is not compressed.
    uncompressed_bytes: Option<usize>,
    /// Total size of the segment on the wire.
    pub wire_bytes: usize,
}

impl<'a> Segment<'a> {
    /// Parses the segment at the start of `input`, or returns `None` if it is incomplete. Every
    /// error is [`WireErrorKind::Corrupt`](super::WireErrorKind::Corrupt) and fatal to the
    /// connection.
    pub fn parse(input: &'a [u8], mode: SegmentMode) -> Result<Option<Segment<'a>>> {
        let header_bytes = mode.header_bytes();
        let mut reader = Reader::new(input);
        let Ok(header) = reader.bytes(header_bytes) else { return Ok(None) };
        let Ok(checksum) = reader.bytes(CRC24_BYTES) else { return Ok(None) };
        if little_endian(checksum) != u64::from(crc24(header)) {
            return Err(WireError::corrupt("segment header checksum mismatch"));
        }
        let bits = little_endian(header);
        let length = |shift: u32| (bits >> shift) as usize & PAYLOAD_BYTES_MAX;
        let stored_bytes = length(0);
        let (uncompressed_bytes, self_contained) = match mode {
            SegmentMode::Plain => (None, bits >> 17 & 1 == 1),
            SegmentMode::Lz4 => (Some(length(17)).filter(|n| *n > 0), bits >> 34 & 1 == 1),
        };
        let Ok(stored) = reader.bytes(stored_bytes) else { return Ok(None) };
        let Ok(checksum) = reader.u32_le() else { return Ok(None) };
        if checksum != payload_checksum(stored) {
            return Err(WireError::corrupt("segment payload checksum mismatch"));
        }
        let wire_bytes = reader.position();
        Ok(Some(Segment { self_contained, stored, uncompressed_bytes, wire_bytes }))
    }

    /// Returns the length of the payload after decompression.
    pub fn payload_bytes(&self) -> usize {
        self.uncompressed_bytes.unwrap_or(self.stored.len())
    }

    /// Appends the decompressed payload, which never exceeds [`PAYLOAD_BYTES_MAX`] bytes.
    pub fn append_payload(&self, out: &mut BytesMut) -> Result<()> {
        let Some(length) = self.uncompressed_bytes else {
            out.put_bytes(self.stored);
            return Ok(());
        };
        let start = out.len();
        out.resize(start + length, 0);
        let destination = out.get_mut(start..).unwrap_or_default();
        let written = lz4_flex::block::decompress_into(self.stored, destination).ok();
        if written == Some(length) {
            Ok(())
        } else {
            out.truncate(start);
            Err(WireError::corrupt("segment payload cannot be decompressed"))
        }
    }
}

/// Returns the minimum number of additional bytes that [`Segment::parse`] needs to make progress on
/// `input`.
pub fn bytes_missing(input: &[u8], mode: SegmentMode) -> usize {
    let header = mode.header_bytes();
    let total = match input.get(..header) {
        Some(bytes) => {
            let stored = little_endian(bytes) as usize & PAYLOAD_BYTES_MAX;
            header + CRC24_BYTES + stored + TRAILER_BYTES
        }
        None => header + CRC24_BYTES,
    };
    total.saturating_sub(input.len())
}

fn payload_checksum(payload: &[u8]) -> u32 {
    let mut crc = Crc32::salted(CRC32_SEED);
    crc.update(payload);
    crc.finish()
}

/// Decodes up to eight little-endian bytes.
fn little_endian(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// Wraps concatenated envelopes into as few segments as possible.
pub fn wrap_envelopes(envelopes: &[u8], mode: SegmentMode, out: &mut BytesMut) {
    let mut rest = envelopes;
    while !rest.is_empty() {
        let group_len = fitting_prefix_len(rest);
        if let Some((group, tail)) = rest.split_at_checked(group_len).filter(|_| group_len > 0) {
            put_segment(group, true, mode, out);
            rest = tail;
            continue;
        }
        let envelope_bytes = first_envelope_bytes(rest);
        let (envelope, tail) = rest.split_at_checked(envelope_bytes).unwrap_or((rest, &[]));
        split_envelope(envelope, mode, out);
        rest = tail;
    }
}

/// Splits one envelope over at least two segments, even if it would fit into one.
pub fn split_envelope(envelope: &[u8], mode: SegmentMode, out: &mut BytesMut) {
    // Receivers expect the whole header in the first part.
    let part_bytes = envelope.len().saturating_sub(1).clamp(HEADER_BYTES, PAYLOAD_BYTES_MAX);
    for part in envelope.chunks(part_bytes) {
        put_segment(part, false, mode, out);
    }
}

/// Returns the size of the leading envelopes that fit into one segment; zero if the first is too
/// large.
fn fitting_prefix_len(envelopes: &[u8]) -> usize {
    let mut prefix_len = 0;
    while let Some(rest) = envelopes.get(prefix_len..).filter(|rest| !rest.is_empty()) {
        let next = prefix_len + first_envelope_bytes(rest);
        if next > PAYLOAD_BYTES_MAX {
            break;
        }
        prefix_len = next;
    }
    prefix_len
}

fn first_envelope_bytes(envelopes: &[u8]) -> usize {
    debug_assert!(envelopes.len() >= HEADER_BYTES);
    let header = FrameHeader::parse(envelopes);
    header.map_or(envelopes.len(), |header| header.frame_bytes().min(envelopes.len()))
}

fn put_segment(payload: &[u8], self_contained: bool, mode: SegmentMode, out: &mut BytesMut) {
    debug_assert!(payload.len() <= PAYLOAD_BYTES_MAX);
    let self_contained_bit = u64::from(self_contained);
    let length = payload.len() as u64;
    if mode == SegmentMode::Plain {
        return put_header_and_payload(length | self_contained_bit << 17, mode, payload, out);
    }
    if payload.len() >= COMPRESS_BYTES_MIN {
        let compressed = lz4_flex::block::compress(payload);
        if compressed.len() < payload.len() {
            let bits = compressed.len() as u64 | length << 17 | self_contained_bit << 34;
            return put_header_and_payload(bits, mode, &compressed, out);
        }
    }
    put_header_and_payload(length | self_contained_bit << 34, mode, payload, out);
}

fn put_header_and_payload(header_bits: u64, mode: SegmentMode, stored: &[u8], out: &mut BytesMut) {
    out.reserve(mode.header_bytes() + CRC24_BYTES + stored.len() + TRAILER_BYTES);
    let start = out.len();
    for index in 0..mode.header_bytes() {
        out.put_u8((header_bits >> (8 * index)) as u8);
    }
    let checksum = crc24(out.get(start..).unwrap_or_default());
    for shift in [0, 8, 16] {
        out.put_u8((checksum >> shift) as u8);
    }
    out.put_bytes(stored);
    out.put_u32_le(payload_checksum(stored));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::frame::{Direction, Opcode, begin_frame, end_frame};
    use crate::wire::version::ProtocolVersion;

    const MODES: [SegmentMode; 2] = [SegmentMode::Plain, SegmentMode::Lz4];

    fn envelopes(sizes: &[usize]) -> BytesMut {
        let mut out = BytesMut::new();
        for size in sizes {
            let version = ProtocolVersion::V5;
            let start = begin_frame(&mut out, version, Direction::Request, 1, Opcode::Query);
            out.extend((0..*size).map(|index| (index * index / 7) as u8));
            end_frame(&mut out, start);
        }
        out
    }

    fn unwrap_all(mut wire: &[u8], mode: SegmentMode) -> (BytesMut, Vec<bool>) {
        let mut payload = BytesMut::new();
        let mut self_contained_flags = Vec::new();
        while !wire.is_empty() {
            let segment = Segment::parse(wire, mode).unwrap().unwrap();
            segment.append_payload(&mut payload).unwrap();
            self_contained_flags.push(segment.self_contained);
            wire = &wire[segment.wire_bytes..];
        }
        (payload, self_contained_flags)
    }

    #[test]
    fn envelopes_round_trip_in_minimal_segments() {
        let sizes = [0, 10, 131_000, 50, 1000, 400_000, 3];
        let plain = envelopes(&sizes);
        for mode in MODES {
            let mut wire = BytesMut::new();
            wrap_envelopes(&plain, mode, &mut wire);
            let (payload, self_contained_flags) = unwrap_all(&wire, mode);
            assert_eq!(payload, plain);
            assert_eq!(self_contained_flags, [true, true, false, false, false, false, true]);
        }
    }

    #[test]
    fn truncated_segment_is_incomplete() {
        let plain = envelopes(&[100]);
        for mode in MODES {
            let mut wire = BytesMut::new();
            wrap_envelopes(&plain, mode, &mut wire);
            for len in 0..wire.len() {
                assert_eq!(Segment::parse(&wire[..len], mode), Ok(None));
                let missing = bytes_missing(&wire[..len], mode);
                assert!(missing > 0 && len + missing <= wire.len());
            }
            assert_eq!(bytes_missing(&wire, mode), 0);
        }
    }

    #[test]
    fn detects_bit_flips() {
        let plain = envelopes(&[100]);
        for mode in MODES {
            let mut wire = BytesMut::new();
            wrap_envelopes(&plain, mode, &mut wire);
            for bit in 0..wire.len() * 8 {
                let mut corrupted = wire.clone();
                corrupted[bit / 8] ^= 1 << (bit % 8);
                assert!(Segment::parse(&corrupted, mode).is_err(), "bit {bit}");
            }
        }
    }

    #[test]
    fn wrong_uncompressed_length_is_rejected() {
        let block = lz4_flex::block::compress(&[7; 1000]);
        for declared_len in [1_u64, 999, 1001, PAYLOAD_BYTES_MAX as u64] {
            let mut wire = BytesMut::new();
            let bits = block.len() as u64 | declared_len << 17 | 1 << 34;
            put_header_and_payload(bits, SegmentMode::Lz4, &block, &mut wire);
            let segment = Segment::parse(&wire, SegmentMode::Lz4).unwrap().unwrap();
            let mut out = BytesMut::from(&b"before"[..]);
            assert!(segment.append_payload(&mut out).is_err(), "{declared_len}");
            assert_eq!(&out[..], b"before");
        }
    }

    fn from_hex(text: &str) -> Vec<u8> {
        let digits = text.as_bytes().chunks(2).map(|pair| std::str::from_utf8(pair).unwrap());
        digits.map(|pair| u8::from_str_radix(pair, 16).unwrap()).collect()
    }

    /// The expected bytes were produced by the Python driver 3.30.
    #[test]
    fn segments_match_python_driver() {
        let short = from_hex("050000010700000003616263");
        let mut long = from_hex("0500000107000000c8");
        long.extend([b'a'; 200]);
        let plain = "0c0002d7679f05000001070000000361626318c98536";
        let stored = "0c000000041d525505000001070000000361626318c98536";
        let compressed = "1400a2010421f7b4af0500000107000000c8610100af50616161616134fcae55";
        for (mode, envelope, wire) in [
            (SegmentMode::Plain, &short, plain),
            (SegmentMode::Lz4, &short, stored),
            (SegmentMode::Lz4, &long, compressed),
        ] {
            let wire = from_hex(wire);
            let (payload, self_contained_flags) = unwrap_all(&wire, mode);
            assert_eq!((&payload[..], self_contained_flags), (&envelope[..], vec![true]));
            let mut encoded = BytesMut::new();
            wrap_envelopes(envelope, mode, &mut encoded);
            // Compressor output may differ, but headers and uncompressed payloads must match.
            if mode == SegmentMode::Plain || envelope.len() < COMPRESS_BYTES_MIN {
                assert_eq!(encoded, wire);
            }
        }
    }
}
