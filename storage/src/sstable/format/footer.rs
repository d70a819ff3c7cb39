//! The section directory and the fixed-size footer that locates it.
//!
//! ```text
//! directory := varint number of sections
//!              per section, in file order:
//!                varint name length, name (ASCII)
//!                u8     0x01 REQUIRED: a reader that does not know it must reject the file
//!                       0x02 BLOCKS: consists of individually checksummed blocks
//!                u64 LE offset
//!                u64 LE length
//!                u32 LE salted CRC-32 of the section (see `frame`); 0 if the BLOCKS flag is set
//!
//! footer, the last 64 bytes:
//! 0    8  offset of the directory, u64 LE
//! 8    4  length of the directory, u32 LE
//! 12   4  salted CRC-32 of the directory (see `frame`), u32 LE
//! 16   8  length of the file, u64 LE
//! 24  16  SSTable id that salts the checksums; as in the header, unless the file was streamed
//! 40   8  must be zero
//! 48   4  format version, u32 LE
//! 52   4  CRC-32 LE of bytes 0..52
//! 56   8  magic: "TsunEleH"
//! ```
//!
//! The header, sections, directory and footer are contiguous, so every byte of the file belongs to
//! exactly one of them. The footer's size and the offsets of its version, checksum and magic are
//! the same in every format version.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::borrow::Cow;

use helenus_platform::checksum::crc32;
use helenus_platform::codec::{CodecError, Put, Reader};

use super::header::VERSION;
use super::sections::KNOWN_SECTIONS;
use crate::model::SsTableId;

/// The last eight bytes of every SSTable.
const MAGIC: &[u8; 8] = b"TsunEleH";
/// Size of the footer.
pub(crate) const FOOTER_BYTES: usize = 64;
const CHECKSUMMED_BYTES: usize = 52;
/// Maximum size of the directory.
pub(crate) const DIRECTORY_BYTES_MAX: usize = 1 << 16;
const NAME_BYTES_MAX: usize = 64;

const REQUIRED: u8 = 0x01;
const BLOCKS: u8 = 0x02;

/// The fixed-size footer of an SSTable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Footer {
    pub directory_offset: u64,
    pub directory_length: u32,
    pub directory_crc: u32,
    pub file_length: u64,
    pub salt_id: SsTableId,
}

/// An error from decoding a footer.
#[derive(Debug)]
pub(crate) enum FooterError {
    /// The footer is corrupt.
    Corrupt(CodecError),
    /// The footer is valid but has this newer format version.
    UnsupportedVersion(u32),
}

impl From<CodecError> for FooterError {
    fn from(error: CodecError) -> FooterError {
        FooterError::Corrupt(error)
    }
}

impl Footer {
    /// Encodes the footer.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(FOOTER_BYTES);
        out.put_u64_le(self.directory_offset);
        out.put_u32_le(self.directory_length);
        out.put_u32_le(self.directory_crc);
        out.put_u64_le(self.file_length);
        out.put_bytes(&self.salt_id.0);
        out.put_u64_le(0);
        out.put_u32_le(VERSION);
        debug_assert_eq!(out.len(), CHECKSUMMED_BYTES);
        let crc = crc32(&out);
        out.put_u32_le(crc);
        out.put_bytes(MAGIC);
        out
    }

    /// Reads a footer.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Footer, FooterError> {
        let error =
            |offset, message| FooterError::Corrupt(CodecError { offset, expected: message });
        let mut tail = Reader::new(bytes);
        let checksummed_bytes = tail.bytes(CHECKSUMMED_BYTES)?;
        let crc = tail.u32_le()?;
        if tail.rest() != MAGIC {
            return Err(error(56, "footer: bad magic number"));
        }
        if crc != crc32(checksummed_bytes) {
            return Err(error(0, "footer: checksum mismatch"));
        }
        let mut reader = Reader::new(checksummed_bytes);
        let footer = Footer {
            directory_offset: reader.u64_le()?,
            directory_length: reader.u32_le()?,
            directory_crc: reader.u32_le()?,
            file_length: reader.u64_le()?,
            salt_id: SsTableId(reader.array()?),
        };
        let reserved = reader.u64_le()?;
        let version = reader.u32_le()?;
        if version > VERSION {
            return Err(FooterError::UnsupportedVersion(version));
        }
        if version != VERSION || reserved != 0 {
            return Err(error(40, "footer: invalid version or nonzero reserved bytes"));
        }
        Ok(footer)
    }
}

/// A named region of the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Section {
    /// Borrowed if it is one of [`KNOWN_SECTIONS`], which saves memory for every SSTable.
    pub name: Cow<'static, str>,
    /// Whether a reader that does not recognize the section must reject the file.
    pub required: bool,
    /// Whether the section consists of individually checksummed blocks.
    pub has_block_checksums: bool,
    pub offset: u64,
    pub length: u64,
    pub crc: u32,
}

impl Section {
    /// Returns the section's end offset.
    pub(crate) fn end(&self) -> u64 {
        self.offset.saturating_add(self.length)
    }
}

/// Encodes the directory.
pub(crate) fn encode_directory(sections: &[Section]) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_varint(sections.len() as u64);
    for section in sections {
        out.put_bytes_varint(section.name.as_bytes());
        let flag = |set, bit| if set { bit } else { 0 };
        out.put_u8(flag(section.required, REQUIRED) | flag(section.has_block_checksums, BLOCKS));
        out.put_u64_le(section.offset);
        out.put_u64_le(section.length);
        out.put_u32_le(section.crc);
    }
    out
}

/// Decodes a directory. The sections must cover `start..end` without gaps.
pub(crate) fn decode_directory(
    bytes: &[u8],
    start: u64,
    end: u64,
) -> Result<Vec<Section>, CodecError> {
    let mut reader = Reader::new(bytes);
    let mut sections = Vec::with_capacity(KNOWN_SECTIONS.len());
    let mut expected_offset = start;
    for _ in 0..reader.varint()? {
        let name = reader.bytes_varint(NAME_BYTES_MAX)?;
        let name = std::str::from_utf8(name)
            .map_err(|_| reader.error("section name is not valid UTF-8"))?;
        let flags = reader.u8()?;
        let known_name = KNOWN_SECTIONS.into_iter().find(|known| *known == name);
        let section = Section {
            name: known_name.map_or_else(|| name.to_owned().into(), Cow::Borrowed),
            required: flags & REQUIRED != 0,
            has_block_checksums: flags & BLOCKS != 0,
            offset: reader.u64_le()?,
            length: reader.u64_le()?,
            crc: reader.u32_le()?,
        };
        let flags_known = flags & !(REQUIRED | BLOCKS) == 0;
        if !flags_known
            || section.offset != expected_offset
            || (section.has_block_checksums && section.crc != 0)
        {
            return Err(reader.error("invalid section entry in the directory"));
        }
        expected_offset = section.end();
        sections.push(section);
    }
    if expected_offset != end || !reader.is_empty() {
        return Err(reader.error("directory has trailing bytes or does not cover all sections"));
    }
    Ok(sections)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn footer_round_trips_and_detects_bit_flips() {
        let footer = Footer {
            directory_offset: 1 << 40,
            directory_length: 77,
            directory_crc: 5,
            file_length: (1 << 40) + 141,
            salt_id: SsTableId([3; 16]),
        };
        let bytes = footer.encode();
        assert_eq!(bytes.len(), FOOTER_BYTES);
        assert_eq!(Footer::decode(&bytes).unwrap(), footer);
        for bit in 0..bytes.len() * 8 {
            let mut corrupted = bytes.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert!(
                matches!(Footer::decode(&corrupted), Err(FooterError::Corrupt(_))),
                "bit {bit}"
            );
        }
    }

    #[test]
    fn newer_version_is_reported() {
        let salt_id = SsTableId([3; 16]);
        let footer = Footer {
            directory_offset: 0,
            directory_length: 0,
            directory_crc: 0,
            file_length: 64,
            salt_id,
        };
        let mut bytes = footer.encode();
        bytes[48] = 9;
        let crc = crc32(&bytes[..CHECKSUMMED_BYTES]);
        bytes[52..56].copy_from_slice(&[0, 8, 16, 24].map(|shift| (crc >> shift) as u8));
        assert!(matches!(Footer::decode(&bytes), Err(FooterError::UnsupportedVersion(9))));
    }

    #[test]
    fn sections_must_be_contiguous() {
        let section = |name: &str, offset, length| Section {
            name: name.to_owned().into(),
            required: true,
            has_block_checksums: false,
            offset,
            length,
            crc: 4,
        };
        let sections = vec![section("blocks", 100, 50), section("stats", 150, 10)];
        let bytes = encode_directory(&sections);
        assert_eq!(decode_directory(&bytes, 100, 160).unwrap(), sections);
        assert!(decode_directory(&bytes, 99, 160).is_err());
        assert!(decode_directory(&bytes, 100, 161).is_err());
        let gap = encode_directory(&[section("blocks", 100, 50), section("stats", 151, 9)]);
        assert!(decode_directory(&gap, 100, 160).is_err());
    }
}
