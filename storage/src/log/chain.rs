//! Scanning of possibly corrupt segments: follows the chain of groups and resynchronizes after a
//! hole.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::path::Path;
use std::sync::Arc;

use helenus_platform::codec::Reader;
use helenus_platform::disk::Disk;
use helenus_platform::encryption::{FileCipher, existing_cipher};

use super::format::{
    GROUP_HEADER_BYTES, GroupHeader, HeaderError, LogRecord, SEGMENT_HEADER_BYTES_MAX,
    SegmentHeader, VERSION, decode_records, decrypt_group,
};
use super::options::SEGMENT_BYTES_MAX;
use super::segment::{Segment, SegmentStore, segment_name};
use crate::error::{Error, ErrorKind, Result};

/// Opens the segment that starts at `base`. Its header must be intact.
pub(crate) fn open_segment(store: &SegmentStore, base: u64) -> Result<Arc<Segment>> {
    let path = store.dir.join(segment_name(base));
    let io_error = |error| Error::io("opening a commit log segment", &path, error);
    let file = store.disk.open_write(&path).map_err(io_error)?;
    let length = file.len().map_err(io_error)?.min(SEGMENT_HEADER_BYTES_MAX as u64);
    let mut header_bytes = vec![0; length as usize];
    file.read_exact_at(0, &mut header_bytes).map_err(io_error)?;
    let header = parse_header(&header_bytes).map_err(|error| error.at_file(&path, Some(0)))?;
    if header.base != base {
        let reason = "segment header belongs to a different segment";
        return Err(Error::corrupt(reason).at_file(&path, Some(0)));
    }
    let cipher = existing_cipher(store.disk.as_ref(), header.encryption.as_ref())
        .map_err(|error| Error::missing_key(&path, error))?;
    Ok(Arc::new(Segment::new(header, cipher, path, file)))
}

/// Checks the header of the segment at `path`, without opening it for writing.
pub(crate) fn check_segment_header(disk: &dyn Disk, path: &Path) -> Result<()> {
    let bytes = disk.read_file(path, SEGMENT_HEADER_BYTES_MAX as u64);
    let bytes = bytes.map_err(|error| Error::io("reading a commit log segment", path, error))?;
    parse_header(&bytes).map(drop).map_err(|error| error.at_file(path, Some(0)))
}

/// Decodes and checks a segment's header.
pub(crate) fn parse_header(bytes: &[u8]) -> Result<SegmentHeader> {
    let header = SegmentHeader::decode(bytes).map_err(|error| match error {
        HeaderError::NewerFormat(version) => {
            let message = format!(
                "commit log segment has format version {version}; this binary supports \
                 versions up to {VERSION}"
            );
            Error::new(ErrorKind::NewerFormat, message)
        }
        HeaderError::Corrupt(reason) => Error::corrupt(reason),
    })?;
    let is_valid = header.capacity <= SEGMENT_BYTES_MAX
        && header.capacity > (header.size() + GROUP_HEADER_BYTES) as u64
        && header.base.checked_add(header.capacity).is_some()
        && header.previous <= header.base;
    if is_valid { Ok(header) } else { Err(Error::corrupt("inconsistent segment header")) }
}

/// Reads the segment file, up to its capacity, into `bytes`. Reusing one buffer across segments
/// avoids zeroing fresh pages.
pub(crate) fn read_segment(segment: &Segment, bytes: &mut Vec<u8>) -> Result<()> {
    let io_error = |error| Error::io("reading a commit log segment", &segment.path, error);
    // `capacity` was validated against the maximum segment size.
    let length = segment.file.len().map_err(io_error)?.min(segment.header.capacity);
    bytes.resize(usize::try_from(length).unwrap_or(0), 0);
    segment.file.read_exact_at(0, bytes).map_err(io_error)
}

/// The entry at an offset in a segment.
pub(crate) enum ChainEntry {
    /// A group with an intact header whose records lie within the file.
    Group { header: GroupHeader, end: usize },
    /// The seal of a segment. `end` is the offset just past it.
    Seal { header: GroupHeader, end: usize },
    /// The end of an unsealed segment, or corruption.
    Invalid(&'static str),
}

/// Reads the group header at `offset`.
pub(crate) fn read_entry(
    segment: &SegmentHeader,
    salt: u32,
    bytes: &[u8],
    offset: usize,
) -> ChainEntry {
    let rest = bytes.get(offset..).unwrap_or_default();
    let header = match GroupHeader::decode(rest, salt, segment.base + offset as u64) {
        Ok(header) => header,
        Err(reason) => return ChainEntry::Invalid(reason),
    };
    let records_offset = offset + GROUP_HEADER_BYTES;
    if header.is_seal {
        return ChainEntry::Seal { header, end: records_offset };
    }
    match records_offset.checked_add(header.length as usize) {
        Some(end) if end <= bytes.len() => ChainEntry::Group { header, end },
        _ => ChainEntry::Invalid("group extends past the end of the segment"),
    }
}

/// The offsets that [`find_header`] can skip at once.
const SEARCH_BLOCK_BYTES: usize = 4096;

/// Finds the first intact group header at or after `from`, at any alignment.
pub(crate) fn find_header(
    segment: &SegmentHeader,
    salt: u32,
    bytes: &[u8],
    from: usize,
) -> Option<(usize, GroupHeader)> {
    const ZEROS: &[u8] = &[0; SEARCH_BLOCK_BYTES + GROUP_HEADER_BYTES - 1];
    for start in (from..bytes.len()).step_by(SEARCH_BLOCK_BYTES) {
        let block = bytes.get(start..bytes.len().min(start + ZEROS.len()))?;
        // Most of an active segment has never been written. No header is all zeros, since it holds
        // its position, which lies after the header of the segment.
        if block == ZEROS {
            continue;
        }
        for (index, window) in block.windows(GROUP_HEADER_BYTES).enumerate() {
            let position = segment.base + (start + index) as u64;
            // This cheap comparison rejects almost every offset.
            let mut reader = Reader::new(window.get(8..).unwrap_or_default());
            if reader.u64_le() != Ok(position) {
                continue;
            }
            if let Ok(header) = GroupHeader::decode(window, salt, position) {
                return Some((start + index, header));
            }
        }
    }
    None
}

/// The result of following a segment's groups.
#[derive(Debug)]
pub(crate) struct GroupScan {
    /// Log position just past the last group reachable from the first.
    pub(crate) end: u64,
    /// Whether the chain ends with a seal.
    pub(crate) sealed: bool,
    /// Whether the file is shorter than the capacity in its header.
    pub(crate) is_truncated: bool,
    /// Reason the chain ended, if it is not sealed.
    pub(crate) reason: &'static str,
    /// The highest durable position in any intact header, including those after a hole.
    pub(crate) durable: u64,
}

/// Follows the groups of a segment by their headers.
pub(crate) fn scan_groups(segment: &SegmentHeader, salt: u32, bytes: &[u8]) -> GroupScan {
    let mut offset = segment.size();
    let mut durable = 0;
    let is_truncated = (bytes.len() as u64) < segment.capacity;
    let reason = loop {
        match read_entry(segment, salt, bytes, offset) {
            ChainEntry::Group { header, end } => {
                durable = durable.max(header.durable);
                offset = end;
            }
            ChainEntry::Seal { header, end } => {
                let durable = durable.max(header.durable);
                let end = segment.base + end as u64;
                return GroupScan { end, sealed: true, is_truncated, reason: "", durable };
            }
            ChainEntry::Invalid(reason) => break reason,
        }
    };
    let mut from = offset;
    while let Some((header_offset, header)) = find_header(segment, salt, bytes, from) {
        durable = durable.max(header.durable);
        from = header_offset + 1;
    }
    GroupScan { end: segment.base + offset as u64, sealed: false, is_truncated, reason, durable }
}

/// Validates a group's records. The error carries the log position of the corrupt record.
pub(crate) fn check_records(
    salt: u32,
    position: u64,
    records: &[u8],
    count: u32,
) -> Result<(), (u64, &'static str)> {
    let mut decoded_count = 0u32;
    for record in decode_records(records, salt, position) {
        record?;
        decoded_count = decoded_count.saturating_add(1);
    }
    if decoded_count == count { Ok(()) } else { Err((position, RECORD_COUNT_MISMATCH)) }
}

pub(crate) const RECORD_COUNT_MISMATCH: &str = "record count does not match the group header";

/// Maximum record prefix searched for a bit flip. A torn record is mistaken for a bit flip with
/// probability `8 * BIT_FLIP_SEARCH_BYTES / 2^32`, or 8 in a million.
const BIT_FLIP_SEARCH_BYTES: usize = 4096;
/// The unit of atomic disk writes.
const SECTOR_BYTES: usize = 512;

/// Checks whether the invalid group at `offset` has a single flipped bit, and returns the log
/// position of the affected header or record.
///
/// A torn write lacks whole sectors, or everything after some byte. The zeros or stale data in the
/// unwritten part may happen to differ from the intended bytes by a single bit. To prove that the
/// bit was actually written, its sector must also contain a valid checksum of this group, and a
/// non-zero byte must follow the bit.
pub(crate) fn find_bit_flip(segment: &Segment, bytes: &[u8], offset: usize) -> Option<u64> {
    let salt = segment.salt;
    let position = |file_offset: usize| segment.base() + file_offset as u64;
    let rest = bytes.get(offset..)?;
    let Ok(header) = GroupHeader::decode(rest, salt, position(offset)) else {
        let mut header_bytes = rest.get(..GROUP_HEADER_BYTES)?.to_vec();
        let mut end = 0;
        let flip_offset = find_correcting_flip(&mut header_bytes, |header_bytes| {
            let decoded = GroupHeader::decode(header_bytes, salt, position(offset));
            decoded.map(|header| end = GROUP_HEADER_BYTES + header.length as usize).is_ok()
        })?;
        let is_written = shares_sector(offset + flip_offset, offset)
            && has_nonzero(rest.get(flip_offset + 1..end)?);
        return is_written.then_some(position(offset));
    };
    let records_offset = offset + GROUP_HEADER_BYTES;
    let group = bytes.get(..records_offset.checked_add(header.length as usize)?)?;
    if let Some(cipher) = &segment.cipher {
        let has_flip = has_sealed_bit_flip(cipher, offset, group.get(offset..)?);
        return has_flip.then_some(position(offset));
    }
    let check_result =
        check_records(salt, position(records_offset), group.get(records_offset..)?, header.records);
    let start = usize::try_from(check_result.err()?.0 - segment.base()).ok()?;
    let record = group.get(start..)?;
    let mut prefix = record.get(..BIT_FLIP_SEARCH_BYTES).unwrap_or(record).to_vec();
    let mut size = 0;
    let flip_offset = find_correcting_flip(&mut prefix, |prefix| {
        let decoded = LogRecord::decode(prefix, salt, position(start));
        decoded.map(|record| size = record.size()).is_ok()
    })?;
    let next_offset = start + size;
    let next_record = group.get(next_offset..).filter(|rest| !rest.is_empty());
    let is_valid = |rest: &[u8]| LogRecord::decode(rest, salt, position(next_offset)).is_ok();
    let checksum_offsets =
        [Some(offset), Some(start), next_record.filter(|r| is_valid(r)).map(|_| next_offset)];
    let mut checksum_offsets = checksum_offsets.into_iter().flatten();
    let is_written = checksum_offsets.any(|checksum| shares_sector(start + flip_offset, checksum))
        && has_nonzero(group.get(start + flip_offset + 1..)?);
    is_written.then_some(position(start))
}

/// Like [`find_bit_flip`], for an encrypted group at `offset` whose header is intact. The checksums
/// of its records are hidden, so only the sector of its header is known to have been written.
fn has_sealed_bit_flip(cipher: &FileCipher, offset: usize, group: &[u8]) -> bool {
    let is_valid =
        |mut group: Vec<u8>| decrypt_group(Some(cipher), offset as u64, &mut group).is_ok();
    if group.len() > BIT_FLIP_SEARCH_BYTES {
        return false;
    }
    let sector_bytes = group.len().min(SECTOR_BYTES - offset % SECTOR_BYTES);
    let (sector, rest) = group.split_at(sector_bytes);
    let flip_offset =
        find_correcting_flip(&mut sector.to_vec(), |sector| is_valid([sector, rest].concat()));
    flip_offset.and_then(|flip_offset| group.get(flip_offset + 1..)).is_some_and(has_nonzero)
}

/// Returns the offset of the first byte in which flipping one bit makes `validate` pass.
fn find_correcting_flip(
    bytes: &mut [u8],
    mut validate: impl FnMut(&[u8]) -> bool,
) -> Option<usize> {
    for bit in 0..bytes.len() * 8 {
        let byte_index = bit / 8;
        let mask = 1 << (bit % 8);
        bytes.get_mut(byte_index).map(|byte| *byte ^= mask)?;
        let is_valid = validate(bytes);
        bytes.get_mut(byte_index).map(|byte| *byte ^= mask)?;
        if is_valid {
            return Some(byte_index);
        }
    }
    None
}

fn has_nonzero(bytes: &[u8]) -> bool {
    bytes.iter().any(|byte| *byte != 0)
}

/// Returns whether the byte at `offset` is in the same sector as all four bytes of the checksum at
/// `checksum_offset`.
fn shares_sector(offset: usize, checksum_offset: usize) -> bool {
    let sector = offset / SECTOR_BYTES;
    sector == checksum_offset / SECTOR_BYTES && sector == (checksum_offset + 3) / SECTOR_BYTES
}

/// Returns the log position of the first group after `from` with invalid records. The group headers
/// are known to be intact. Decrypts `bytes` in place.
pub(crate) fn first_torn_group(segment: &Segment, bytes: &mut [u8], from: u64) -> Option<u64> {
    let mut offset = segment.header.size();
    while let ChainEntry::Group { header, end } =
        read_entry(&segment.header, segment.salt, bytes, offset)
    {
        if segment.base() + end as u64 > from {
            let group = bytes.get_mut(offset..end).unwrap_or_default();
            let Ok(start) = decrypt_group(segment.cipher.as_ref(), offset as u64, group) else {
                return Some(header.position);
            };
            let records = group.get(start..).unwrap_or_default();
            let position = header.position + start as u64;
            if check_records(segment.salt, position, records, header.records).is_err() {
                return Some(header.position);
            }
        }
        offset = end;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_among_zeros_is_found_on_either_side_of_a_block_boundary() {
        let segment = SegmentHeader {
            id: [1; 16],
            base: 1 << 32,
            capacity: 1 << 20,
            created_micros: 0,
            previous: 0,
            encryption: None,
        };
        let from = 3;
        let boundary = from + 2 * SEARCH_BLOCK_BYTES;
        for offset in boundary - 2 * GROUP_HEADER_BYTES..boundary + GROUP_HEADER_BYTES {
            let position = segment.base + offset as u64;
            let header = GroupHeader { length: 0, position, durable: 0, records: 0, is_seal: true };
            for padding in [0, 2 * SEARCH_BLOCK_BYTES] {
                let bytes = [&vec![0; offset][..], &header.encode(7), &vec![0; padding]].concat();
                let find = |from| find_header(&segment, 7, &bytes, from).map(|(offset, _)| offset);
                assert_eq!((find(from), find(offset + 1)), (Some(offset), None));
            }
        }
    }
}
