//! On-disk format of a commit log segment. Integers are little-endian, and varints are LEB128.
//!
//! A segment file holds bytes `base..base + capacity` of the logical log, so the log position of a
//! byte is `base` plus its file offset.
//!
//! ```text
//! segment header, 64 bytes, at offset 0
//!    0   8  magic "HELENLOG"
//!    8   4  u32 format version, 1; plus 0x10000 if the segment is encrypted
//!   12  16  unique random id of this segment
//!   28   8  u64 base: log position of offset 0
//!   36   8  u64 capacity: bytes of log that the segment may hold, this header included
//!   44   8  i64 microseconds since the Unix epoch when the header was written
//!   52   8  u64 base of the previous segment, or this segment's base if there is none
//!   60   4  u32 CRC-32 of bytes 0..60
//!
//! groups, one after another from offset 64; each is
//! group header, 32 bytes
//!    0   4  u32 CRC-32 of the salt (big-endian) and bytes 4..32
//!    4   4  u32 bytes of records that follow
//!    8   8  u64 log position of this header
//!   16   8  u64 durable position when the group was closed: everything before it is synced
//!   24   4  u32 number of records that follow
//!   28   4  u32 flags: 1 = SEAL, the segment ends here; a seal has no records
//! records, one after another; each is
//!    0   4  u32 CRC-32 of bytes 4.., xor the salt, xor the low half of the record's position
//!    4   4  u32 bytes that follow
//!    8   .  varint number of table ids, then each as a varint
//!    .   .  varint number of mutations, then each as a varint length and its bytes
//! ```
//!
//! The salt is the CRC-32 of the segment id, so stale bytes in a recycled file never validate.
//! Bytes after the last group are not part of the log.
//!
//! In an encrypted segment, the encryption header (40 bytes) and its CRC-32, salted with the one
//! before it, follow the segment header. Each group that has records then seals them as one unit, and stores the
//! 16-byte tag between its header and its records. The group's length includes the tag.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use helenus_platform::checksum::{Crc32, crc32, crc32_salted};
use helenus_platform::codec::{CodecError, Put, Reader, varint_len};
use helenus_platform::encryption::{EncryptionHeader, FileCipher, TAG_BYTES};
use smallvec::SmallVec;

use crate::model::{LogPosition, TableId};

/// First bytes of every segment.
pub(crate) const MAGIC: [u8; 8] = *b"HELENLOG";
/// The current and only format version.
pub(crate) const VERSION: u32 = 1;
/// Added to the version of an encrypted segment.
const ENCRYPTED: u32 = 1 << 16;
/// Size of the header of a segment that is not encrypted.
const SEGMENT_HEADER_BYTES: usize = 64;
pub(crate) const SEGMENT_HEADER_BYTES_MAX: usize =
    SEGMENT_HEADER_BYTES + EncryptionHeader::BYTES + 4;
pub(crate) const GROUP_HEADER_BYTES: usize = 32;
/// Size of a record's checksum and length fields.
pub(crate) const RECORD_HEADER_BYTES: usize = 8;
/// Group header flag that marks the end of the segment.
const FLAG_SEAL: u32 = 1;

/// The header of a segment file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    pub(crate) id: [u8; 16],
    pub(crate) base: u64,
    pub(crate) capacity: u64,
    pub(crate) created_micros: i64,
    /// Base of the previous segment, or `base` if there is none.
    pub(crate) previous: u64,
    pub(crate) encryption: Option<EncryptionHeader>,
}

/// The reason a segment header could not be decoded.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum HeaderError {
    /// Written by a newer version of the format.
    NewerFormat(u32),
    /// Not a valid segment header.
    Corrupt(&'static str),
}

/// Returns whether `start` is the beginning of a segment that is not encrypted.
pub fn is_unencrypted(start: &[u8]) -> bool {
    start.strip_prefix(&MAGIC).is_some_and(|rest| rest.starts_with(&VERSION.to_le_bytes()))
}

impl SegmentHeader {
    /// Returns the encoded size, which is the offset of the first group.
    pub(crate) fn size(&self) -> usize {
        if self.encryption.is_some() { SEGMENT_HEADER_BYTES_MAX } else { SEGMENT_HEADER_BYTES }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.size());
        out.put_bytes(&MAGIC);
        out.put_u32_le(if self.encryption.is_some() { VERSION | ENCRYPTED } else { VERSION });
        out.put_bytes(&self.id);
        out.put_u64_le(self.base);
        out.put_u64_le(self.capacity);
        out.put_i64_le(self.created_micros);
        out.put_u64_le(self.previous);
        let crc = crc32(&out);
        out.put_u32_le(crc);
        if let Some(encryption) = &self.encryption {
            let start = out.len();
            encryption.encode(&mut out);
            let crc = crc32_salted(crc, out.split_at(start).1);
            out.put_u32_le(crc);
        }
        debug_assert_eq!(out.len(), self.size());
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, HeaderError> {
        let truncated = |_| HeaderError::Corrupt("the file is shorter than a segment header");
        let mut reader = Reader::new(bytes);
        let header_bytes = reader.bytes(SEGMENT_HEADER_BYTES).map_err(truncated)?;
        let mut reader = Reader::new(header_bytes);
        let checksummed = reader.bytes(SEGMENT_HEADER_BYTES - 4).map_err(truncated)?;
        let crc = reader.u32_le().map_err(truncated)?;
        let mut reader = Reader::new(checksummed);
        if reader.bytes(MAGIC.len()).map_err(truncated)? != MAGIC {
            return Err(HeaderError::Corrupt("invalid segment magic"));
        }
        // Read the version first, since a newer format may store its checksum elsewhere.
        let flagged_version = reader.u32_le().map_err(truncated)?;
        let version = flagged_version & !ENCRYPTED;
        if crc32(checksummed) != crc && version <= VERSION {
            return Err(HeaderError::Corrupt("segment header checksum mismatch"));
        }
        if version != VERSION {
            return Err(HeaderError::NewerFormat(version));
        }
        let mut encryption = None;
        if flagged_version & ENCRYPTED != 0 {
            let mut rest = Reader::new(bytes.get(SEGMENT_HEADER_BYTES..).unwrap_or_default());
            let encoded = rest.bytes(EncryptionHeader::BYTES).map_err(truncated)?;
            if rest.u32_le().map_err(truncated)? != crc32_salted(crc, encoded) {
                return Err(HeaderError::Corrupt("encryption header checksum mismatch"));
            }
            let decoded = EncryptionHeader::decode(&mut Reader::new(encoded));
            encryption = Some(decoded.map_err(truncated)?);
        }
        Ok(SegmentHeader {
            id: reader.array().map_err(truncated)?,
            base: reader.u64_le().map_err(truncated)?,
            capacity: reader.u64_le().map_err(truncated)?,
            created_micros: reader.i64_le().map_err(truncated)?,
            previous: reader.u64_le().map_err(truncated)?,
            encryption,
        })
    }

    pub(crate) fn salt(&self) -> u32 {
        crc32(&self.id)
    }
}

/// The header of a group of records that were written together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct GroupHeader {
    /// Bytes of records that follow.
    pub(crate) length: u32,
    /// Log position of this header.
    pub(crate) position: u64,
    /// The durable watermark when the group was closed.
    pub(crate) durable: u64,
    pub(crate) records: u32,
    /// Whether the segment ends here.
    pub(crate) is_seal: bool,
}

/// Encoding buffer that holds a group header or a typical record prefix without allocating.
#[derive(Default)]
struct HeaderBuffer(SmallVec<u8, 64>);

impl Put for HeaderBuffer {
    #[inline]
    fn put_bytes(&mut self, bytes: &[u8]) {
        // `extend_from_slice` makes two library calls, even for one byte.
        for byte in bytes {
            self.0.push(*byte);
        }
    }
}

impl GroupHeader {
    pub(crate) fn encode(&self, salt: u32) -> [u8; GROUP_HEADER_BYTES] {
        let mut fields = HeaderBuffer::default();
        fields.put_u32_le(self.length);
        fields.put_u64_le(self.position);
        fields.put_u64_le(self.durable);
        fields.put_u32_le(self.records);
        fields.put_u32_le(if self.is_seal { FLAG_SEAL } else { 0 });
        let mut encoded = HeaderBuffer::default();
        encoded.put_u32_le(crc32_salted(salt, &fields.0));
        encoded.put_bytes(&fields.0);
        let mut out = [0; GROUP_HEADER_BYTES];
        out.copy_from_slice(&encoded.0);
        out
    }

    /// Decodes the header at the start of `bytes`, located at log position `position`.
    pub(crate) fn decode(bytes: &[u8], salt: u32, position: u64) -> Result<Self, &'static str> {
        let truncated = |_| "truncated group header";
        let mut reader =
            Reader::new(Reader::new(bytes).bytes(GROUP_HEADER_BYTES).map_err(truncated)?);
        let crc = reader.u32_le().map_err(truncated)?;
        let checksummed = reader.rest();
        let length = reader.u32_le().map_err(truncated)?;
        let stored_position = reader.u64_le().map_err(truncated)?;
        let durable = reader.u64_le().map_err(truncated)?;
        let records = reader.u32_le().map_err(truncated)?;
        let flags = reader.u32_le().map_err(truncated)?;
        // Check this first: it cheaply rejects almost every offset in a scan for intact headers.
        if stored_position != position {
            return Err("no group header at this position");
        }
        if crc32_salted(salt, checksummed) != crc {
            return Err("group header checksum mismatch");
        }
        let is_seal = flags == FLAG_SEAL;
        if !is_seal && flags != 0 || durable > position || is_seal && (length, records) != (0, 0) {
            return Err("inconsistent group header");
        }
        Ok(GroupHeader { length, position, durable, records, is_seal })
    }
}

/// Returns the size of what precedes the first record of a group.
pub(crate) fn group_prefix_bytes(cipher: Option<&FileCipher>) -> usize {
    if cipher.is_some() { GROUP_HEADER_BYTES + TAG_BYTES } else { GROUP_HEADER_BYTES }
}

type GroupParts<'a> = (&'a [u8], &'a mut [u8; TAG_BYTES], &'a mut [u8]);

/// Splits a group of an encrypted segment into its header, tag and records.
fn split_group(group: &mut [u8]) -> Option<GroupParts<'_>> {
    let (header, body) = group.split_at_mut_checked(GROUP_HEADER_BYTES)?;
    let (tag, records) = body.split_first_chunk_mut()?;
    Some((header, tag, records))
}

/// Encrypts the records of the group at file offset `offset`. Its header must be complete.
pub(crate) fn encrypt_group(cipher: &FileCipher, offset: u64, group: &mut [u8]) {
    let is_empty = group.len() == GROUP_HEADER_BYTES;
    match split_group(group) {
        Some((header, tag, records)) => *tag = cipher.seal(offset, header, records),
        None => assert!(is_empty, "a group with records has space for the tag"),
    }
}

/// Decrypts the group at file offset `offset` in place, if its segment is encrypted, and returns
/// the offset of its first record within `group`.
pub(crate) fn decrypt_group(
    cipher: Option<&FileCipher>,
    offset: u64,
    group: &mut [u8],
) -> Result<usize, &'static str> {
    let Some(cipher) = cipher.filter(|_| group.len() != GROUP_HEADER_BYTES) else {
        return Ok(GROUP_HEADER_BYTES);
    };
    let (header, tag, records) = split_group(group).ok_or("truncated group")?;
    cipher.open(offset, header, *tag, records).map_err(|_| "group authentication failed")?;
    Ok(GROUP_HEADER_BYTES + TAG_BYTES)
}

/// The position-independent prefix of a record, up to its first mutation.
///
/// The checksum and lengths are computed here, outside the append lock.
pub(crate) struct RecordPrefix {
    /// Bytes 4.. of the record up to the first mutation's length.
    bytes: HeaderBuffer,
    crc: u32,
    /// Total record size in bytes.
    size: usize,
}

impl RecordPrefix {
    pub(crate) fn new(mutations: &[&[u8]], tables: &[TableId]) -> Self {
        let ids_len =
            |ids: &[TableId]| ids.iter().map(|id| varint_len(u64::from(id.0))).sum::<usize>();
        let framed_len = |mutation: &&[u8]| varint_len(mutation.len() as u64) + mutation.len();
        let length = varint_len(tables.len() as u64)
            + ids_len(tables)
            + varint_len(mutations.len() as u64)
            + mutations.iter().map(framed_len).sum::<usize>();
        let mut prefix = HeaderBuffer::default();
        // The caller has checked the mutations against the maximum record size.
        prefix.put_u32_le(u32::try_from(length).unwrap_or(u32::MAX));
        prefix.put_varint(tables.len() as u64);
        for table in tables {
            prefix.put_varint(u64::from(table.0));
        }
        prefix.put_varint(mutations.len() as u64);
        let mut crc = Crc32::new();
        // Hash the first length in the same call as the preceding bytes.
        let prefix_len = prefix.0.len();
        let mut hashed_len = 0;
        for mutation in mutations {
            prefix.put_varint(mutation.len() as u64);
            crc.update(prefix.0.split_at(hashed_len).1);
            crc.update(mutation);
            prefix.0.truncate(prefix_len);
            hashed_len = prefix_len;
        }
        if mutations.is_empty() {
            crc.update(&prefix.0);
        }
        RecordPrefix { bytes: prefix, crc: crc.finish(), size: RECORD_HEADER_BYTES + length }
    }

    /// Returns the total record size in bytes.
    pub(crate) fn size(&self) -> usize {
        self.size
    }

    /// Encodes the record for log position `position` in a segment with this salt.
    pub(crate) fn write(&self, mutations: &[&[u8]], salt: u32, position: u64, out: &mut Vec<u8>) {
        out.put_u32_le(self.crc ^ salt ^ position as u32);
        out.put_bytes(&self.bytes.0);
        for mutation in mutations {
            out.put_bytes_varint(mutation);
        }
    }
}

/// Adds the segment's salt to a record that was [written](RecordPrefix::write) with a salt of zero.
pub(crate) fn salt_record(record: &mut [u8], salt: u32) {
    for (byte, salt) in record.iter_mut().zip(salt.to_le_bytes()) {
        *byte ^= salt;
    }
}

/// A fully validated record, whose mutations are borrowed from a buffer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogRecord<'a> {
    /// Log position of the record's first byte.
    pub start: LogPosition,
    /// Log position just past the record.
    pub end: LogPosition,
    /// The tables it touches.
    pub tables: Vec<TableId>,
    /// Its mutations.
    pub mutations: Vec<&'a [u8]>,
}

/// Decodes the records of a group, the first of which is at log position `position`. Ends after an
/// error, which carries the position of the corrupt record.
pub(crate) fn decode_records(
    mut bytes: &[u8],
    salt: u32,
    mut position: u64,
) -> impl Iterator<Item = Result<LogRecord<'_>, (u64, &'static str)>> {
    std::iter::from_fn(move || {
        let rest = Some(std::mem::take(&mut bytes)).filter(|rest| !rest.is_empty())?;
        let decoded = LogRecord::decode(rest, salt, position).map_err(|reason| (position, reason));
        if let Ok(record) = &decoded {
            bytes = rest.get(record.size()..).unwrap_or_default();
            position = record.end.0;
        }
        Some(decoded)
    })
}

impl<'a> LogRecord<'a> {
    /// Returns the total record size in bytes.
    pub(crate) fn size(&self) -> usize {
        (self.end.0 - self.start.0) as usize
    }

    /// Decodes the record at the start of `bytes`, located at log position `position`.
    pub(crate) fn decode(bytes: &'a [u8], salt: u32, position: u64) -> Result<Self, &'static str> {
        let mut reader = Reader::new(bytes);
        let truncated = |_| "truncated record";
        let stored_crc = reader.u32_le().map_err(truncated)?;
        let checksummed = reader.rest();
        let length = reader.u32_le().map_err(truncated)? as usize;
        let body = reader.bytes(length).map_err(truncated)?;
        let checksummed = checksummed.get(..4 + length).unwrap_or_default();
        if crc32(checksummed) ^ salt ^ position as u32 != stored_crc {
            return Err("record checksum mismatch");
        }
        let malformed = |_: CodecError| "malformed record";
        let mut reader = Reader::new(body);
        let mut tables = Vec::new();
        for _ in 0..reader.varint().map_err(malformed)? {
            let id = u32::try_from(reader.varint().map_err(malformed)?);
            tables.push(TableId(id.map_err(|_| "table id exceeds 32 bits")?));
        }
        let mut mutations = Vec::new();
        for _ in 0..reader.varint().map_err(malformed)? {
            mutations.push(reader.bytes_varint(body.len()).map_err(malformed)?);
        }
        if !reader.is_empty() {
            return Err("trailing bytes in record");
        }
        let end = LogPosition(position + (RECORD_HEADER_BYTES + length) as u64);
        Ok(LogRecord { start: LogPosition(position), end, tables, mutations })
    }
}

#[cfg(test)]
mod tests {
    use helenus_platform::encryption::KeyId;

    use super::*;

    fn header() -> SegmentHeader {
        let base = 1 << 40;
        let previous = 1 << 39;
        SegmentHeader {
            id: [7; 16],
            base,
            capacity: 4096,
            created_micros: -3,
            previous,
            encryption: None,
        }
    }

    #[test]
    fn segment_header_round_trips_and_detects_bit_flips() {
        let encryption = Some(EncryptionHeader { key: KeyId(3), salt: [4; 32] });
        check_segment_header(header());
        check_segment_header(SegmentHeader { encryption, ..header() });
    }

    fn check_segment_header(header: SegmentHeader) {
        let bytes = header.encode();
        assert_eq!(SegmentHeader::decode(&bytes), Ok(header));
        assert_eq!(is_unencrypted(&bytes), header.encryption.is_none());
        for bit in 0..bytes.len() * 8 {
            let mut corrupted = bytes.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert!(SegmentHeader::decode(&corrupted).is_err(), "bit {bit}");
        }
        for truncated_len in 0..bytes.len() {
            assert!(SegmentHeader::decode(&bytes[..truncated_len]).is_err());
        }
    }

    #[test]
    fn newer_version_is_reported() {
        let mut bytes = header().encode();
        bytes[8] = 2;
        assert_eq!(SegmentHeader::decode(&bytes), Err(HeaderError::NewerFormat(2)));
    }

    #[test]
    fn group_header_round_trips_and_detects_bit_flips() {
        let group =
            GroupHeader { length: 9, position: 700, durable: 600, records: 2, is_seal: false };
        let bytes = group.encode(5);
        assert_eq!(GroupHeader::decode(&bytes, 5, 700), Ok(group));
        assert!(GroupHeader::decode(&bytes, 6, 700).is_err(), "wrong salt");
        assert!(GroupHeader::decode(&bytes, 5, 701).is_err(), "wrong position");
        for bit in 0..bytes.len() * 8 {
            let mut corrupted = bytes;
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert!(GroupHeader::decode(&corrupted, 5, 700).is_err(), "bit {bit}");
        }
        let durable_after_position = GroupHeader { durable: 701, ..group }.encode(5);
        assert!(GroupHeader::decode(&durable_after_position, 5, 700).is_err());
    }

    #[test]
    fn record_round_trips_and_detects_bit_flips() {
        let mutations: [&[u8]; 3] = [b"one", b"", &[0xff; 200]];
        let tables = [TableId(3), TableId(u32::MAX)];
        let prefix = RecordPrefix::new(&mutations, &tables);
        let mut bytes = Vec::new();
        prefix.write(&mutations, 5, 1 << 33, &mut bytes);
        assert_eq!(bytes.len(), prefix.size());
        bytes.extend_from_slice(b"more");
        let record = LogRecord::decode(&bytes, 5, 1 << 33).unwrap();
        assert_eq!((&record.tables[..], &record.mutations[..]), (&tables[..], &mutations[..]));
        assert_eq!(record.size(), prefix.size());
        assert!(LogRecord::decode(&bytes, 4, 1 << 33).is_err(), "wrong salt");
        assert!(LogRecord::decode(&bytes, 5, (1 << 33) + 1).is_err(), "wrong position");
        for bit in 0..prefix.size() * 8 {
            let mut corrupted = bytes.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert!(LogRecord::decode(&corrupted, 5, 1 << 33).is_err(), "bit {bit}");
        }
        for truncated_len in 0..prefix.size() {
            assert!(LogRecord::decode(&bytes[..truncated_len], 5, 1 << 33).is_err());
        }
    }

    #[test]
    fn oversized_count_is_rejected() {
        let mut body = Vec::new();
        body.put_varint(u64::MAX);
        let mut checksummed = Vec::new();
        checksummed.put_u32_le(body.len() as u32);
        checksummed.put_bytes(&body);
        let mut bytes = Vec::new();
        bytes.put_u32_le(crc32(&checksummed));
        bytes.put_bytes(&checksummed);
        assert_eq!(LogRecord::decode(&bytes, 0, 0), Err("malformed record"));
    }
}
