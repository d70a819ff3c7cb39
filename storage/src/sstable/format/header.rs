//! The SSTable header: identity and provenance.
//!
//! ```text
//! 0    8  magic: "HelenusT"
//! 8    4  format version, u32 LE: 1
//! 12   4  header length, u32 LE: including the checksum
//! 16  16  globally unique SSTable id; the file name is its hexadecimal form
//! 32  16  host that first wrote the data
//! 48   4  table id, u32 LE
//! 52   1  configured codec: 0 none, 1 LZ4, 2 Snappy, 3 deflate, 4 Zstandard
//! 53   3  shards, u24 LE: shard count that the file was written with; 0 if unknown
//! 56   4  creation time, u32 LE: seconds since the epoch; 0 if unknown
//! 60   8  repaired at, u64 LE: milliseconds since the epoch; 0 = not repaired
//! 68  16  pending repair session; zero = none
//! 84   4  length of the encryption header, u32 LE: 40, or 0 if the file is not encrypted
//! 88   4  number of log intervals, u32 LE
//! 92  40  the encryption header, if any: see docs/format/encryption.md
//! ..  16  per interval: start and end position in the originating host's log, u64 LE each
//! ..   4  CRC-32 LE of everything before it
//! ```
//!
//! The magic, the version field and the footer are at the same offsets in every format version. The
//! header is written before the data and is immutable once the file is part of a table; later
//! changes of repair state belong in the manifest.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use helenus_platform::checksum::crc32;
use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_platform::encryption::EncryptionHeader;

use super::codec::{compression_from_tag, compression_tag};
use crate::model::{LogPosition, SsTableId, TableId};
use crate::options::Compression;

/// The first eight bytes of every SSTable.
pub(crate) const MAGIC: &[u8; 8] = b"HelenusT";
/// The only format version that this build reads and writes.
pub(crate) const VERSION: u32 = 1;
/// Size of the fixed part, before the encryption header and the log intervals.
pub(crate) const FIXED_BYTES: usize = 92;
const ENCRYPTION_LENGTH_OFFSET: usize = 84;
/// Maximum commit log intervals per SSTable.
pub(crate) const LOG_INTERVALS_MAX: usize = 1 << 16;
/// Maximum shard count; the field has 24 bits.
pub(crate) const SHARDS_MAX: u32 = (1 << 24) - 1;
/// Size of the prefix that contains the header length.
pub(crate) const LENGTH_PREFIX_BYTES: usize = 16;

/// Identity and provenance of an SSTable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header {
    /// Globally unique SSTable id.
    pub id: SsTableId,
    /// Id of the host that first wrote the data.
    pub origin: [u8; 16],
    /// Table that the data belongs to.
    pub table: TableId,
    /// Block compression codec.
    pub compression: Compression,
    /// Shard count that the SSTable was written with; 0 if unknown.
    pub shards: u32,
    /// Creation time in seconds since the Unix epoch; 0 if unknown.
    pub written_at: u32,
    /// Repair time in milliseconds since the Unix epoch; 0 if unrepaired when written.
    pub repaired_at: u64,
    /// Pending repair session, if any.
    pub pending_session: Option<[u8; 16]>,
    /// Half-open intervals of the originating host's commit log that the SSTable covers.
    pub log_intervals: Vec<(LogPosition, LogPosition)>,
    /// The source of the file's key, if it is encrypted.
    pub encryption: Option<EncryptionHeader>,
}

impl Header {
    pub(crate) fn encoded_len(&self) -> usize {
        let encryption_length = self.encryption.map_or(0, |_| EncryptionHeader::BYTES);
        FIXED_BYTES + encryption_length + self.log_intervals.len() * 16 + 4
    }

    /// Encodes the header.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let encryption_length = self.encryption.map_or(0, |_| EncryptionHeader::BYTES);
        let length = self.encoded_len();
        let mut out = Vec::with_capacity(length);
        out.put_bytes(MAGIC);
        out.put_u32_le(VERSION);
        out.put_u32_le(length as u32);
        out.put_bytes(&self.id.0);
        out.put_bytes(&self.origin);
        out.put_u32_le(self.table.0);
        out.put_u8(compression_tag(self.compression));
        let [shards @ .., _] = self.shards.min(SHARDS_MAX).to_le_bytes();
        out.put_bytes(&shards);
        out.put_u32_le(self.written_at);
        out.put_u64_le(self.repaired_at);
        out.put_bytes(&self.pending_session.unwrap_or_default());
        out.put_u32_le(encryption_length as u32);
        out.put_u32_le(self.log_intervals.len() as u32);
        if let Some(encryption) = &self.encryption {
            encryption.encode(&mut out);
        }
        for (start, end) in &self.log_intervals {
            out.put_u64_le(start.0);
            out.put_u64_le(end.0);
        }
        let crc = crc32(&out);
        out.put_u32_le(crc);
        out
    }

    /// Returns the header length, given its first [`LENGTH_PREFIX_BYTES`] bytes.
    pub(crate) fn length(start: &[u8]) -> Result<usize, CodecError> {
        let mut reader = Reader::new(start);
        reader.skip(12)?;
        let length = reader.clone().u32_le()? as usize;
        let variable_max = EncryptionHeader::BYTES + LOG_INTERVALS_MAX * 16;
        let range = FIXED_BYTES + 4..=FIXED_BYTES + 4 + variable_max;
        if range.contains(&length) {
            Ok(length)
        } else {
            Err(reader.error("invalid header length"))
        }
    }

    /// Decodes a header that occupies all of `bytes`.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Header, CodecError> {
        let error = |offset, what| CodecError { offset, expected: what };
        let (content, crc) = bytes.split_last_chunk::<4>().ok_or(error(0, "truncated header"))?;
        if Reader::new(crc).u32_le()? != crc32(content) {
            return Err(error(0, "header: checksum mismatch"));
        }
        let mut reader = Reader::new(content);
        if reader.bytes(8)? != MAGIC || reader.u32_le()? != VERSION {
            return Err(error(0, "invalid header magic or version"));
        }
        if reader.u32_le()? as usize != bytes.len() {
            return Err(error(12, "invalid header length"));
        }
        let id = SsTableId(reader.array()?);
        let origin = reader.array()?;
        let table = TableId(reader.u32_le()?);
        let compression = compression_from_tag(reader.u8()?);
        let [low, middle, high] = reader.array()?;
        let shards = u32::from_le_bytes([low, middle, high, 0]);
        let written_at = reader.u32_le()?;
        let repaired_at = reader.u64_le()?;
        let session = reader.array()?;
        let encryption_length = reader.u32_le()? as usize;
        let count = reader.u32_le()? as usize;
        let encryption = match encryption_length {
            0 => None,
            EncryptionHeader::BYTES => Some(EncryptionHeader::decode(&mut reader)?),
            _ => return Err(error(ENCRYPTION_LENGTH_OFFSET, "invalid encryption header length")),
        };
        if count > LOG_INTERVALS_MAX || reader.remaining() != count * 16 {
            return Err(error(88, "invalid log interval count"));
        }
        let mut log_intervals = Vec::with_capacity(count);
        for _ in 0..count {
            log_intervals.push((LogPosition(reader.u64_le()?), LogPosition(reader.u64_le()?)));
        }
        Ok(Header {
            id,
            origin,
            table,
            compression: compression.ok_or(error(52, "unknown compression codec"))?,
            shards,
            written_at,
            repaired_at,
            pending_session: (session != [0; 16]).then_some(session),
            log_intervals,
            encryption,
        })
    }

    /// Decodes the header at the start of a file, or returns `None` if `start` does not contain a
    /// whole and intact one.
    pub fn from_file_start(start: &[u8]) -> Option<Header> {
        let length = Header::length(start).ok()?;
        Header::decode(start.get(..length)?).ok()
    }

    /// Returns whether `start` is the beginning of an SSTable that is not encrypted.
    pub fn is_unencrypted(start: &[u8]) -> bool {
        let length = start.get(ENCRYPTION_LENGTH_OFFSET..).and_then(<[u8]>::first_chunk);
        start.starts_with(MAGIC) && length == Some(&[0; 4])
    }
}

#[cfg(test)]
mod tests {
    use helenus_platform::encryption::KeyId;

    use super::*;

    #[test]
    fn header_round_trips_and_detects_bit_flips() {
        let header = Header {
            id: SsTableId([1; 16]),
            origin: [2; 16],
            table: TableId(77),
            compression: Compression::Lz4,
            shards: SHARDS_MAX,
            written_at: 1_700_000_000,
            repaired_at: 1_700_000_000_000,
            pending_session: Some([9; 16]),
            log_intervals: vec![
                (LogPosition(5), LogPosition(500)),
                (LogPosition(900), LogPosition(u64::MAX)),
            ],
            encryption: Some(EncryptionHeader { key: KeyId(3), salt: [4; 32] }),
        };
        let bytes = header.encode();
        assert_eq!(Header::length(&bytes), Ok(bytes.len()));
        assert_eq!(Header::decode(&bytes), Ok(header));
        for bit in 0..bytes.len() * 8 {
            let mut corrupted = bytes.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert!(Header::decode(&corrupted).is_err());
        }
    }
}
