//! File format of the metadata log, and detection of torn and corrupt records.
//!
//! A directory holds one `log-V` and, unless `V` is 0, the `snapshot-V` that it follows. `V` is a
//! log index in 16 hexadecimal digits. Integers are little endian unless they are varints.
//!
//! ```text
//! common header     "HMLG" or "HMSN" | u16 format version (4) | u16 0 | 16 bytes cluster id |
//!                   u64 V | u64 term of entry V | u32 CRC-32 of preceding bytes
//! snapshot body     u64 length | config and state | u32 CRC-32 from the length on, salted
//! log records       entry  0xE1 | u32 length | entry | u32 CRC-32 of the record, salted
//!                   vote   0xE2 | u64 term | 16 bytes voted for, or 0 | u32 CRC-32, salted
//!                   marker 0xC1 | u64 commit | u64 marker offset | u32 CRC-32, salted
//! ```
//!
//! Entries and snapshot bodies use [`helenus_platform::encoding`]. The salt is the CRC-32
//! of the cluster id, so records from another cluster fail validation. An entry replaces all
//! entries from its index on.
//!
//! A marker is written only after the preceding records are durable. An invalid record is therefore
//! a torn, unacknowledged write, unless a marker appears anywhere after it, in which case it is
//! corruption.
#![deny(clippy::indexing_slicing)]

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use helenus_gossip::{ClusterId, HostId};
use helenus_platform::checksum::{crc32, crc32_salted};
use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_platform::encoding;
use minicbor::{Decode, Encode};

use super::{MetadataLogError, Recovered, Result};
use crate::raft::{Config, ENTRY_BYTES_MAX, Entry, HardState, Log, Snapshot};

pub(super) const FORMAT_VERSION: u16 = 4;
pub(super) const LOG_MAGIC: &[u8; 4] = b"HMLG";
pub(super) const SNAPSHOT_MAGIC: &[u8; 4] = b"HMSN";
const ENTRY: u8 = 0xE1;
const VOTE: u8 = 0xE2;
const MARKER: u8 = 0xC1;
pub(super) const HEADER_BYTES: usize = 4 + 2 + 2 + 16 + 8 + 8 + 4;
/// Upper bound on an entry record's size beyond its payload, including the configuration.
const ENTRY_EXTRA_BYTES_MAX: usize = 1 << 20;

pub(super) fn cluster_salt(cluster_id: &ClusterId) -> u32 {
    crc32_salted(0, &cluster_id.0)
}

fn append_checksum(bytes: &mut Vec<u8>, salt: u32, start: usize) {
    let checksum = crc32_salted(salt, bytes.get(start..).unwrap_or_default());
    bytes.put_u32_le(checksum);
}

pub(super) fn encode_header(
    magic: &[u8; 4],
    cluster_id: &ClusterId,
    index: u64,
    term: u64,
) -> Vec<u8> {
    let mut bytes = magic.to_vec();
    bytes.put_u16_le(FORMAT_VERSION);
    bytes.put_u16_le(0);
    bytes.put_bytes(&cluster_id.0);
    bytes.put_u64_le(index);
    bytes.put_u64_le(term);
    let checksum = crc32(&bytes);
    bytes.put_u32_le(checksum);
    bytes
}

pub(super) fn put_entry(out: &mut Vec<u8>, entry: &Entry, salt: u32) {
    let start = out.len();
    let body = encoding::encode(entry);
    out.put_u8(ENTRY);
    out.put_u32_le(u32::try_from(body.len()).unwrap_or(u32::MAX));
    out.put_bytes(&body);
    append_checksum(out, salt, start);
}

pub(super) fn put_vote(out: &mut Vec<u8>, vote: &HardState, salt: u32) {
    let start = out.len();
    out.put_u8(VOTE);
    out.put_u64_le(vote.term);
    out.put_bytes(&vote.voted_for.unwrap_or(HostId::NIL).0);
    append_checksum(out, salt, start);
}

/// Encodes a marker to be written at `offset`.
pub(super) fn encode_marker(commit: u64, offset: u64, salt: u32) -> Vec<u8> {
    let mut out = vec![MARKER];
    out.put_u64_le(commit);
    out.put_u64_le(offset);
    append_checksum(&mut out, salt, 0);
    out
}

#[derive(Encode, Decode)]
struct SnapshotBody {
    #[cbor(n(0), with = "encoding::arc")]
    config: Arc<Config>,
    #[cbor(n(1), with = "encoding::bytes")]
    state: Bytes,
}

pub(super) fn encode_snapshot_file(snapshot: &Snapshot, cluster_id: &ClusterId) -> Vec<u8> {
    let mut bytes = encode_header(SNAPSHOT_MAGIC, cluster_id, snapshot.index, snapshot.term);
    let start = bytes.len();
    let body = SnapshotBody { config: snapshot.config.clone(), state: snapshot.state.clone() };
    let body = encoding::encode(&body);
    bytes.put_u64_le(body.len() as u64);
    bytes.put_bytes(&body);
    append_checksum(&mut bytes, cluster_salt(cluster_id), start);
    bytes
}

/// The result of scanning a log file.
#[derive(Debug)]
pub(super) struct ScannedLog {
    pub(super) contents: Recovered,
    /// Offset at which the next record is appended.
    pub(super) end_offset: u64,
    /// Whether the last record is a marker.
    pub(super) ends_with_marker: bool,
    /// Offset of the last marker, or of the first record if there is none. All preceding bytes are
    /// durable.
    pub(super) durable_end: u64,
}

/// Validates and decodes one file.
pub(super) struct FileScanner<'a> {
    pub(super) path: &'a Path,
    pub(super) cluster_id: &'a ClusterId,
    /// The index in the file's name.
    pub(super) index: u64,
}

impl FileScanner<'_> {
    fn corrupt(&self, offset: usize, reason: &'static str) -> MetadataLogError {
        MetadataLogError::Corrupt { path: self.path.to_path_buf(), offset: offset as u64, reason }
    }

    /// Validates the header and returns the term of the base entry.
    fn read_header(&self, reader: &mut Reader<'_>, magic: &[u8; 4]) -> Result<u64> {
        let truncated = |_: CodecError| self.corrupt(0, "truncated header");
        let mut header_reader = reader.clone();
        if reader.bytes(4).map_err(truncated)? != magic {
            return Err(self.corrupt(0, "bad magic number"));
        }
        let version = reader.u16_le().map_err(truncated)?;
        if version != FORMAT_VERSION {
            // Checked before the checksum, because version 1 had a shorter header.
            let path = self.path.to_path_buf();
            return Err(MetadataLogError::UnsupportedVersion { path, version });
        }
        let bytes = header_reader.bytes(HEADER_BYTES - 4).map_err(truncated)?;
        if header_reader.u32_le().map_err(truncated)? != crc32(bytes) {
            return Err(self.corrupt(0, "header checksum mismatch"));
        }
        reader.skip(2).map_err(truncated)?;
        if reader.bytes(16).map_err(truncated)? != self.cluster_id.0 {
            return Err(self.corrupt(8, "file belongs to another cluster"));
        }
        if reader.u64_le().map_err(truncated)? != self.index {
            return Err(self.corrupt(24, "file name and header disagree on the base index"));
        }
        // Leave headroom so that subsequent indexes cannot overflow.
        if i64::try_from(self.index).is_err() {
            return Err(self.corrupt(24, "base index out of range"));
        }
        let term = reader.u64_le().map_err(truncated)?;
        reader.skip(4).map_err(truncated)?;
        Ok(term)
    }

    pub(super) fn read_snapshot(&self, bytes: &[u8]) -> Result<Snapshot> {
        let mut reader = Reader::new(bytes);
        let term = self.read_header(&mut reader, SNAPSHOT_MAGIC)?;
        let start = reader.position();
        let truncated = |_: CodecError| self.corrupt(start, "file truncated");
        let mut checksum_reader = reader.clone();
        let length = usize::try_from(reader.u64_le().map_err(truncated)?)
            .map_err(|_| self.corrupt(start, "invalid length"))?;
        let body = reader.bytes(length).map_err(truncated)?;
        let checksummed_bytes = checksum_reader.bytes(8 + length).map_err(truncated)?;
        if crc32_salted(cluster_salt(self.cluster_id), checksummed_bytes)
            != reader.u32_le().map_err(truncated)?
        {
            return Err(self.corrupt(start, "state checksum mismatch"));
        }
        if !reader.is_empty() {
            return Err(self.corrupt(reader.position(), "trailing bytes"));
        }
        let SnapshotBody { config, state } =
            encoding::decode(body).map_err(|_| self.corrupt(start, "malformed snapshot body"))?;
        Ok(Snapshot { index: self.index, term, config, state })
    }

    /// Reads a log that follows `snapshot`.
    ///
    /// Complete records after the last marker are kept, which is safe because they were never
    /// reported as lost. All records before it must be intact.
    pub(super) fn read_log(&self, bytes: &[u8], snapshot: Option<Snapshot>) -> Result<ScannedLog> {
        let salt = cluster_salt(self.cluster_id);
        let mut reader = Reader::new(bytes);
        let term = self.read_header(&mut reader, LOG_MAGIC)?;
        let config = snapshot.as_ref().map_or_else(Arc::default, |base| base.config.clone());
        let log = Log::new(self.index, term, config);
        let mut scanned = ScannedLog {
            contents: Recovered {
                snapshot,
                log,
                vote: HardState::default(),
                commit_index: self.index,
            },
            end_offset: reader.position() as u64,
            ends_with_marker: true,
            durable_end: reader.position() as u64,
        };
        while !reader.is_empty() {
            let start = reader.position();
            let Some(()) = read_record(&mut reader, salt, &mut scanned) else {
                if has_marker_after(bytes, start, salt) {
                    return Err(self.corrupt(start, "invalid record before a sync marker"));
                }
                break;
            };
            scanned.end_offset = reader.position() as u64;
        }
        Ok(scanned)
    }
}

/// Reads one record into `scanned`. Returns `None` if it is incomplete or invalid.
fn read_record(reader: &mut Reader<'_>, salt: u32, scanned: &mut ScannedLog) -> Option<()> {
    let offset = reader.position();
    let record_bytes = reader.rest();
    let kind = reader.u8().ok()?;
    let length = match kind {
        ENTRY => {
            let length = usize::try_from(reader.u32_le().ok()?).ok()?;
            (length <= ENTRY_BYTES_MAX + ENTRY_EXTRA_BYTES_MAX).then_some(length)?
        }
        VOTE => 8 + 16,
        MARKER => 8 + 8,
        _ => return None,
    };
    let body = reader.bytes(length).ok()?;
    let checksummed = record_bytes.get(..reader.position() - offset)?;
    (reader.u32_le().ok()? == crc32_salted(salt, checksummed)).then_some(())?;
    let mut body = Reader::new(body);
    let Recovered { log, vote, commit_index, .. } = &mut scanned.contents;
    match kind {
        ENTRY => {
            let entry: Entry = encoding::decode(body.rest()).ok()?;
            let is_valid_index = entry.index > *commit_index && entry.index <= log.last_index() + 1;
            is_valid_index.then_some(())?;
            log.replace_from(entry);
            scanned.ends_with_marker = false;
        }
        VOTE => {
            let term = body.u64_le().ok()?;
            let voted_for = HostId(body.array().ok()?).non_nil();
            *vote = HardState { term, voted_for };
            scanned.ends_with_marker = false;
        }
        _ => {
            let commit = body.u64_le().ok()?;
            (body.u64_le().ok()? == offset as u64).then_some(())?;
            (commit <= log.last_index()).then_some(())?;
            *commit_index = commit.max(*commit_index);
            scanned.ends_with_marker = true;
            scanned.durable_end = offset as u64;
        }
    }
    Some(())
}

fn has_marker_after(bytes: &[u8], start: usize, salt: u32) -> bool {
    (start..bytes.len()).any(|offset| {
        let Some(rest) = bytes.get(offset..) else { return false };
        let mut reader = Reader::new(rest);
        if reader.u8() != Ok(MARKER) {
            return false;
        }
        let Ok(commit) = reader.u64_le() else { return false };
        rest.starts_with(&encode_marker(commit, offset as u64, salt))
    })
}
