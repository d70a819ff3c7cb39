//! Request and response payloads of `Verb::Read`.
//!
//! ```text
//! request: u8     version: 1
//!          u64    little-endian: the placement epoch, which the replica must
//!                 reach before it reads
//!          u8     kind: 1 for data, 2 for a digest; plus 16 if this continues a read whose
//!                 replicas have already confirmed ownership
//!          u64    little-endian: the id of the client, which selects its share of the workers;
//!                 the highest byte is the id of its service level
//!          the rest: a command, see `storage/src/replica/command_codec.rs`
//! reply:   u8     1: varint live rows scanned, varint tombstones scanned, and the rest is a
//!                 page, see `storage/src/replica/page.rs`
//!          u8     2: u128, big-endian, the page digest
//! ```
//!
//! A page ends at [`PAGE_BYTES_MAX`] bytes even if the command's `bytes_max` is larger. Both sides
//! rely on this, because the page boundary determines the digest.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use bytes::Bytes;
use helenus_internode::{BASE_LEVEL, Encoded, Rpc, Verb};
use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_platform::pool::ClientId;
use helenus_storage::replica::{ReplicaCommand, ScanCounts};
use helenus_storage::{Error, ErrorKind};

/// Format version of read requests.
pub const READ_MESSAGE_VERSION: u8 = 1;

/// Maximum size of an internode page in bytes. Part of the protocol.
pub const PAGE_BYTES_MAX: usize = 1 << 20;

/// Follows the version, the epoch and the kind.
const CLIENT_BYTES: std::ops::Range<usize> = 10..18;

const PAGE: u8 = 1;
const DIGEST: u8 = 2;
const CONTINUATION: u8 = 16;

/// Whether a replica returns data or a digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadKind {
    /// The page of data.
    Page,
    /// A hash of the page, for comparison only.
    Digest,
}

/// A read request sent to a replica.
#[derive(Debug, Clone)]
pub struct ReadRequest {
    /// Metadata epoch that the replica must reach first.
    pub placement_epoch: u64,
    /// Whether the replica must validate ownership, and reject the read if it changed after
    /// `placement_epoch`.
    ///
    /// Continuations skip the check: their replicas already hold every write made before the read
    /// started.
    pub is_initial: bool,
    /// Data or digest.
    pub kind: ReadKind,
    /// The coordinator's client.
    pub client: ClientId,
    /// The read to execute.
    pub command: ReplicaCommand,
}

impl Rpc for ReadRequest {
    const VERB: Verb = Verb::Read;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = Encoded<ReadResponse>;
}

impl ReadRequest {
    /// Encodes a request payload.
    #[must_use]
    pub fn encode(
        placement_epoch: u64,
        is_initial: bool,
        kind: ReadKind,
        client: ClientId,
        command: &ReplicaCommand,
    ) -> Encoded<ReadRequest> {
        let mut out = Vec::with_capacity(REQUEST_BYTES_TYPICAL);
        out.put_u8(READ_MESSAGE_VERSION);
        out.put_u64_le(placement_epoch);
        let kind = match kind {
            ReadKind::Page => PAGE,
            ReadKind::Digest => DIGEST,
        };
        out.put_u8(if is_initial { kind } else { kind | CONTINUATION });
        out.put_u64_le(client.0);
        command.encode(&mut out);
        let token = command.read.partitions.keys().first().map_or(0, |key| key.token.0);
        Encoded::from_bytes(out).with_token(token)
    }

    /// Returns whether an encoded request serves no client, without decoding its command.
    pub(crate) fn is_background(payload: &[u8]) -> bool {
        payload.get(CLIENT_BYTES) == Some(&ClientId::BACKGROUND.0.to_le_bytes())
    }

    /// Decodes a request and clamps its page size to the protocol limit.
    ///
    /// # Errors
    ///
    /// Fails if the payload is malformed or has an unsupported version.
    pub fn decode(payload: &[u8]) -> Result<ReadRequest, Error> {
        let mut reader = Reader::new(payload);
        let version = reader.u8()?;
        if version != READ_MESSAGE_VERSION {
            let is_newer = version > READ_MESSAGE_VERSION;
            let kind = if is_newer { ErrorKind::NewerFormat } else { ErrorKind::Corrupt };
            let message = format!(
                "unsupported read request version {version}, expected {READ_MESSAGE_VERSION}"
            );
            return Err(Error::new(kind, message));
        }
        let placement_epoch = reader.u64_le()?;
        let kind = reader.u8()?;
        let is_initial = kind & CONTINUATION == 0;
        let kind = match kind & !CONTINUATION {
            PAGE => ReadKind::Page,
            DIGEST => ReadKind::Digest,
            _ => return Err(reader.error("read kind").into()),
        };
        let client = ClientId(reader.u64_le()?);
        let mut command = ReplicaCommand::decode(reader.rest(), helenus_filter::decode_filter)?;
        command.bytes_max = command.bytes_max.min(PAGE_BYTES_MAX);
        Ok(ReadRequest { placement_epoch, is_initial, kind, client, command })
    }
}

/// Initial capacity of a request buffer.
const REQUEST_BYTES_TYPICAL: usize = 128;

/// A replica's response to a read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadResponse {
    /// An encoded page, not yet validated, and the work that it took.
    Page(Bytes, ScanCounts),
    /// The digest of a page.
    Digest(u128),
}

impl ReadResponse {
    /// Decodes a response payload.
    ///
    /// # Errors
    ///
    /// Fails if the payload is malformed.
    pub fn decode(payload: &Bytes) -> Result<ReadResponse, CodecError> {
        let mut reader = Reader::new(payload);
        match reader.u8()? {
            PAGE => {
                let scanned = ScanCounts { rows: reader.varint()?, tombstones: reader.varint()? };
                Ok(ReadResponse::Page(payload.slice(reader.position()..), scanned))
            }
            DIGEST => {
                let digest = reader.u128_be()?;
                if reader.is_empty() {
                    Ok(ReadResponse::Digest(digest))
                } else {
                    Err(reader.error("end of digest"))
                }
            }
            _ => Err(CodecError { offset: 0, expected: "read response" }),
        }
    }
}

/// Appends a data response.
pub fn put_page(out: &mut impl Put, page: &[u8], scanned: ScanCounts) {
    out.put_u8(PAGE);
    out.put_varint(scanned.rows);
    out.put_varint(scanned.tombstones);
    out.put_bytes(page);
}

/// Appends a digest response.
pub fn put_digest(out: &mut impl Put, digest: u128) {
    out.put_u8(DIGEST);
    out.put_u128_be(digest);
}

#[cfg(test)]
mod tests {
    use super::*;
    use helenus_storage::model::{PartitionBound, TableId};
    use helenus_storage::{Partitions, ReadCommand};

    #[test]
    fn request_round_trips_with_clamped_page_size() {
        let full_range = Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
        let mut command = ReplicaCommand::new(ReadCommand::new(TableId(3), full_range, 5));
        for (bytes_max, clamped) in [(usize::MAX, PAGE_BYTES_MAX), (77, 77)] {
            command.bytes_max = bytes_max;
            let continuation = ReadRequest::encode(9, false, ReadKind::Page, ClientId(4), &command);
            assert!(!ReadRequest::decode(&continuation).unwrap().is_initial);
            let payload = ReadRequest::encode(9, true, ReadKind::Digest, ClientId(4), &command);
            let request = ReadRequest::decode(&payload).unwrap();
            assert_eq!((request.placement_epoch, request.kind), (9, ReadKind::Digest));
            assert!(request.is_initial);
            assert_eq!(request.client, ClientId(4));
            for (client, is_background) in [(ClientId(4), false), (ClientId::BACKGROUND, true)] {
                let payload =
                    ReadRequest::encode(u64::MAX, true, request.kind, client, &request.command);
                assert_eq!(ReadRequest::is_background(&payload), is_background);
            }
            let expected = ReplicaCommand { bytes_max: clamped, ..command.clone() };
            assert_eq!(format!("{:?}", request.command), format!("{expected:?}"));
            assert!((0..payload.len()).all(|end| ReadRequest::decode(&payload[..end]).is_err()));
            let mut corrupted = payload.to_vec();
            corrupted[0] = 2;
            assert_eq!(ReadRequest::decode(&corrupted).unwrap_err().kind(), ErrorKind::NewerFormat);
            (corrupted[0], corrupted[9]) = (1, 3);
            assert_eq!(ReadRequest::decode(&corrupted).unwrap_err().kind(), ErrorKind::Corrupt);
        }
    }

    #[test]
    fn response_round_trips() {
        let mut page = Vec::new();
        let mut digest = Vec::new();
        let scanned = ScanCounts { rows: 3, tombstones: 1000 };
        put_page(&mut page, b"page", scanned);
        put_digest(&mut digest, 1 << 100);
        let decode = |bytes: &[u8]| ReadResponse::decode(&Bytes::copy_from_slice(bytes));
        assert_eq!(decode(&page), Ok(ReadResponse::Page(Bytes::from_static(b"page"), scanned)));
        assert_eq!(decode(&digest), Ok(ReadResponse::Digest(1 << 100)));
        assert!((0..digest.len()).all(|end| decode(&digest[..end]).is_err()));
        digest.push(0);
        assert!(decode(&digest).is_err() && decode(&[3, 1]).is_err());
    }
}
