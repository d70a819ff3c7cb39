//! On-disk block framing: kind, compression, length and checksum.
//!
//! ```text
//! 0      1  kind << 4 | codec     kind 1 = data, 2 = index, 3 = filter page, 4 = columns,
//!                                 5 = head, 6 = part; codec: see `codec.rs`
//! 1      4  content length, little-endian: bytes after decompression
//! 5      n  the content, compressed unless the codec is 0
//! 5 + n  4  salted CRC-32 of all preceding bytes, little-endian
//! ```
//!
//! The salt is the CRC-32 of the footer's SSTable id and the block's file offset (8 bytes,
//! big-endian), which `crc32_salted` prepends to the data. A block that is misplaced or left over
//! from another file therefore fails verification. The on-disk length is stored in the index. A
//! block is compressed only if that saves at least 1/16 of its size.
//!
//! In an encrypted file, the first `5 + n` bytes are sealed, and a 16-byte tag replaces the CRC.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::ops::Range;
use std::sync::Arc;

use helenus_platform::checksum::{crc32, crc32_salted};
use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_platform::encryption::{FileCipher, TAG_BYTES};

use super::codec::{
    Compressor, compression_from_tag, compression_tag, decompress, max_decompressed_len,
};
use super::column_block::needs_dictionary;
use crate::model::SsTableId;
use crate::options::Compression;

/// Framing overhead per block.
pub(crate) const FRAME_BYTES: usize = 9;
/// Framing overhead per block of an encrypted file.
pub(crate) const SEALED_FRAME_BYTES: usize = HEADER_BYTES + TAG_BYTES;
const HEADER_BYTES: usize = 5;
/// Maximum uncompressed block size: enough for the largest row with its key and position.
pub(crate) const UNCOMPRESSED_BYTES_MAX: usize = (1 << 30) + (16 << 20);

/// The type of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum BlockKind {
    /// Partitions and rows.
    Data = 1,
    /// Separators of data blocks.
    Index = 2,
    /// One segment of the Bloom filter.
    FilterPage = 3,
    /// A data block that is stored by columns. It compresses them itself.
    Columns = 4,
    /// The rows of a split block, without their large values.
    Head = 5,
    /// One column's values in a split block.
    Part = 6,
}

/// Returns the checksum salt for data at `offset` in SSTable `id`.
pub(crate) fn salt(id: &SsTableId, offset: u64) -> u32 {
    let mut input = [0; 24];
    input[..16].copy_from_slice(&id.0);
    input[16..].copy_from_slice(&offset.to_be_bytes());
    crc32(&input)
}

/// Appends a framed block that will be written at file offset `offset`.
pub(crate) fn encode(
    out: &mut Vec<u8>,
    id: &SsTableId,
    cipher: Option<&FileCipher>,
    offset: u64,
    kind: BlockKind,
    compressor: &mut Compressor,
    content: &[u8],
) {
    debug_assert!(content.len() <= UNCOMPRESSED_BYTES_MAX);
    let start = out.len();
    out.put_u8(0);
    out.put_u32_le(content.len() as u32);
    let compression = match kind {
        BlockKind::Columns => Compression::None,
        _ => compressor.append_compressed(out, content),
    };
    if compression == Compression::None {
        out.put_bytes(content);
    }
    if let Some(tag) = out.get_mut(start) {
        *tag = (kind as u8) << 4 | compression_tag(compression);
    }
    if let Some(cipher) = cipher {
        cipher.seal_suffix(offset, &[], out, start);
        return;
    }
    let crc = crc32_salted(salt(id, offset), out.get(start..).unwrap_or_default());
    out.put_u32_le(crc);
}

/// A stored block whose checksum and header have been verified.
pub(crate) struct Frame<'a> {
    pub(crate) kind: BlockKind,
    /// The size that [`Frame::decompress`] allocates.
    pub(crate) content_bytes: usize,
    compression: Compression,
    payload: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Verifies a block read from `offset` in SSTable `id`, and decrypts it in place.
    pub(crate) fn parse(
        stored: &'a mut [u8],
        id: &SsTableId,
        cipher: Option<&FileCipher>,
        offset: u64,
    ) -> Result<Frame<'a>, CodecError> {
        let framed = match cipher {
            Some(cipher) => {
                let opened = cipher.open_tagged(offset, &[], stored);
                opened.map_err(|_| error("block: authentication failed"))?
            }
            None => verify_checksum(stored, id, offset)?,
        };
        let mut reader = Reader::new(framed);
        let tag = reader.u8()?;
        let kind = match tag >> 4 {
            1 => BlockKind::Data,
            2 => BlockKind::Index,
            3 => BlockKind::FilterPage,
            4 if tag & 0x0f == 0 => BlockKind::Columns,
            5 => BlockKind::Head,
            6 => BlockKind::Part,
            _ => return Err(error("unknown block kind")),
        };
        let compression =
            compression_from_tag(tag & 0x0f).ok_or(error("unknown block compression codec"))?;
        let content_bytes = reader.u32_le()? as usize;
        let payload = reader.rest();
        debug_assert_eq!(reader.position(), HEADER_BYTES);
        if content_bytes > UNCOMPRESSED_BYTES_MAX {
            return Err(error("block content length over the limit"));
        }
        if compression == Compression::None && content_bytes != payload.len() {
            return Err(error("block content length mismatch"));
        }
        if content_bytes > max_decompressed_len(compression, payload.len()) {
            return Err(error("block content length: exceeds the codec's maximum expansion"));
        }
        Ok(Frame { kind, content_bytes, compression, payload })
    }

    /// Returns whether the block's rows can only be decoded with its file's dictionary.
    pub(crate) fn needs_dictionary(&self) -> bool {
        self.kind == BlockKind::Columns && needs_dictionary(self.payload)
    }

    /// Returns the range of the content in the stored block, unless it is compressed.
    pub(crate) fn uncompressed_range(&self) -> Option<Range<usize>> {
        let range = HEADER_BYTES..HEADER_BYTES + self.content_bytes;
        (self.compression == Compression::None).then_some(range)
    }

    /// Returns the block's content.
    pub(crate) fn decompress(&self) -> Result<Arc<[u8]>, CodecError> {
        if self.compression == Compression::None {
            return Ok(Arc::from(self.payload));
        }
        let mut content: Arc<[u8]> = std::iter::repeat_n(0, self.content_bytes).collect();
        let buffer = Arc::get_mut(&mut content).unwrap_or_default();
        if !decompress(self.compression, self.payload, buffer) {
            return Err(error("block decompression failed"));
        }
        Ok(content)
    }
}

fn verify_checksum<'a>(
    stored: &'a [u8],
    id: &SsTableId,
    offset: u64,
) -> Result<&'a [u8], CodecError> {
    let (framed, crc) = stored.split_last_chunk::<4>().ok_or(error("truncated block frame"))?;
    if Reader::new(crc).u32_le()? != crc32_salted(salt(id, offset), framed) {
        return Err(error("block: checksum mismatch"));
    }
    Ok(framed)
}

fn error(expected: &'static str) -> CodecError {
    CodecError { offset: 0, expected }
}

#[cfg(test)]
mod tests {
    use helenus_platform::random::{Random, SeededRandom};

    use super::*;

    const ID: SsTableId = SsTableId([7; 16]);

    fn decode(stored: &[u8], id: &SsTableId, offset: u64) -> Result<Arc<[u8]>, CodecError> {
        Frame::parse(&mut stored.to_vec(), id, None, offset)?.decompress()
    }

    fn framed(compression: Compression, content: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        let mut compressor = Compressor::new(compression, 3, 0.0).unwrap();
        encode(&mut out, &ID, None, 4096, BlockKind::Data, &mut compressor, content);
        out
    }

    #[test]
    fn round_trips_and_compresses_only_when_smaller() {
        let mut random = vec![0; 1000];
        SeededRandom::new(1).fill(&mut random);
        for compression in Compression::ALL {
            let compressed_tag = 0x10 | compression_tag(compression);
            for (content, tag) in
                [(vec![5; 1000], compressed_tag), (random.clone(), 0x10), (vec![], 0x10)]
            {
                let mut out = framed(compression, &content);
                assert_eq!(out[0], tag);
                let frame = Frame::parse(&mut out, &ID, None, 4096).unwrap();
                assert_eq!(frame.kind, BlockKind::Data);
                assert_eq!(frame.decompress().unwrap()[..], content[..]);
            }
        }
        assert_eq!(framed(Compression::None, &[5; 1000]).len(), 1000 + FRAME_BYTES);
    }

    #[test]
    fn detects_bit_flips_and_misplaced_blocks() {
        for compression in Compression::ALL {
            let out = framed(compression, b"aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaab");
            for bit in 0..out.len() * 8 {
                let mut corrupted = out.clone();
                corrupted[bit / 8] ^= 1 << (bit % 8);
                assert!(decode(&corrupted, &ID, 4096).is_err(), "bit {bit}");
            }
            assert!(decode(&out, &ID, 4097).is_err());
            assert!(decode(&out, &SsTableId([8; 16]), 4096).is_err());
            for len in 0..out.len() {
                assert!(decode(&out[..len], &ID, 4096).is_err());
            }
        }
    }

    #[test]
    fn impossible_length_is_rejected_before_allocation() {
        for (tag, max_ratio) in [(0x11, 255), (0x12, 22), (0x13, 1032), (0x14, 32 << 10)] {
            for (length, is_rejected) in [(max_ratio * 10 + 1, true), (max_ratio * 10, false)] {
                let mut oversized_frame = vec![tag];
                oversized_frame.put_u32_le(length);
                oversized_frame.put_bytes(&[0; 10]);
                let crc = crc32_salted(salt(&ID, 0), &oversized_frame);
                oversized_frame.put_u32_le(crc);
                let message = decode(&oversized_frame, &ID, 0).unwrap_err().expected;
                assert_eq!(message.contains("maximum expansion"), is_rejected, "{message}");
            }
        }
    }
}
