//! Hint file format. Each file holds hints for one target. All integers are little endian.
//!
//! ```text
//! header, 44 bytes:
//!    0  8 bytes  "HELHINTS"
//!    8  u16      format version: 2
//!   10  u16      flags: 1 = ENCRYPTED
//!   12  16 bytes host id of the target
//!   28  u64      sequence number of the file, as in its name
//!   36  u32      random nonce
//!   40  u32      CRC-32 of the preceding bytes; salts all later checksums
//! followed by hints until the end of the file:
//!    0  u8       0xB1
//!    1  u32      mutation length
//!    5  u64      synced length of the file when the hint was written
//!   13  i64      creation time, microseconds since the Unix epoch
//!   21  u64      write epoch
//!   29  u32      CRC-32 of the preceding 29 bytes, salted
//!   33  bytes    the mutation (docs/format/mutation.md)
//!       u32      CRC-32 of the mutation, salted
//! ```
//!
//! In an encrypted file, the encryption header (40 bytes) precedes the header's checksum, and each
//! mutation is sealed and followed by its tag, which its length and checksum include.
//!
//! Invalid bytes are *corruption* if a later hint records that they were synced, and a *torn tail*
//! otherwise. A corrupt mutation is skipped individually, since its checksummed header gives its
//! length. Any other corruption skips the rest of the file.
#![deny(clippy::indexing_slicing)]

use std::borrow::Cow;
use std::path::{Path, PathBuf};

use helenus_gossip::HostId;
use helenus_platform::checksum::{crc32, crc32_salted};
use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_platform::disk::Disk;
use helenus_platform::encryption::{
    EncryptionHeader, FileCipher, KeyError, TAG_BYTES, existing_cipher,
};

use super::store::NewHint;

pub(super) const MAGIC: &[u8; 8] = b"HELHINTS";
pub(super) const FORMAT_VERSION: u16 = 2;
/// Size of the header of a file that is not encrypted.
pub(super) const HEADER_BYTES: usize = 44;
pub(super) const HEADER_BYTES_MAX: usize = HEADER_BYTES + EncryptionHeader::BYTES;
const ENCRYPTED: u16 = 1;
const HINT_TAG: u8 = 0xB1;
pub(super) const HINT_HEADER_BYTES: usize = 33;
/// Bytes stored per hint in addition to the mutation.
pub(super) const HINT_OVERHEAD_BYTES: usize = HINT_HEADER_BYTES + 4;
/// Maximum mutation size.
pub(super) const MUTATION_BYTES_MAX: usize = helenus_storage::model::mutation::MAX_MUTATION_BYTES;

/// An error accessing a hint file.
#[derive(Debug, thiserror::Error)]
pub enum HintFileError {
    /// An I/O operation failed.
    #[error("hints: {operation} {path}: {source}")]
    Io {
        /// The operation that failed.
        operation: &'static str,
        /// Path of the file or directory.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The file is corrupt.
    #[error("hints: {path} is corrupt at offset {offset}: {reason}")]
    Corrupt {
        /// Path of the file.
        path: PathBuf,
        /// Byte offset of the corruption.
        offset: u64,
        /// Description of the corruption.
        reason: &'static str,
    },
    /// The file is encrypted with a key that is not available.
    #[error("hints: cannot decrypt {path}: {source}")]
    MissingKey {
        /// Path of the file.
        path: PathBuf,
        /// The reason.
        source: KeyError,
    },
    /// The file was written by a newer release.
    #[error(
        "hints: {path} has format version {found}, but this release supports up to {supported}"
    )]
    UnsupportedVersion {
        /// Path of the file.
        path: PathBuf,
        /// Format version of the file.
        found: u16,
        /// Newest supported format version.
        supported: u16,
    },
}

pub(super) fn io_error(
    operation: &'static str,
    path: &Path,
) -> impl FnOnce(std::io::Error) -> HintFileError {
    move |source| HintFileError::Io { operation, path: path.to_owned(), source }
}

pub(super) fn corrupt(path: &Path, offset: usize, reason: &'static str) -> HintFileError {
    HintFileError::Corrupt { path: path.to_owned(), offset: offset as u64, reason }
}

/// Header of a hint file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) target: HostId,
    pub(super) sequence: u64,
    pub(super) nonce: u32,
    pub(super) encryption: Option<EncryptionHeader>,
}

/// Returns whether `start` is the beginning of a hint file that is not encrypted.
pub fn is_unencrypted(start: &[u8]) -> bool {
    start.starts_with(MAGIC) && start.get(10..12) == Some(&[0, 0])
}

impl Header {
    /// Returns the encoded size, which is the offset of the first hint.
    pub(super) fn size(&self) -> usize {
        if self.encryption.is_some() { HEADER_BYTES_MAX } else { HEADER_BYTES }
    }

    /// Returns the cipher of the file at `path`, if it is encrypted.
    pub(super) fn cipher(
        &self,
        disk: &dyn Disk,
        path: &Path,
    ) -> Result<Option<FileCipher>, HintFileError> {
        existing_cipher(disk, self.encryption.as_ref())
            .map_err(|source| HintFileError::MissingKey { path: path.to_owned(), source })
    }

    pub(super) fn encode(&self) -> (Vec<u8>, u32) {
        let mut out = Vec::with_capacity(HEADER_BYTES);
        out.put_bytes(MAGIC);
        out.put_u16_le(FORMAT_VERSION);
        out.put_u16_le(if self.encryption.is_some() { ENCRYPTED } else { 0 });
        out.put_bytes(&self.target.0);
        out.put_u64_le(self.sequence);
        out.put_u32_le(self.nonce);
        if let Some(encryption) = &self.encryption {
            encryption.encode(&mut out);
        }
        let salt = crc32(&out);
        out.put_u32_le(salt);
        (out, salt)
    }

    /// Returns the header and the checksum salt, or `Ok(None)` if the header is truncated.
    pub(super) fn decode(
        path: &Path,
        bytes: &[u8],
    ) -> Result<Option<(Header, u32)>, HintFileError> {
        let codec_error = |error: CodecError| corrupt(path, error.offset, error.expected);
        if bytes.len() < HEADER_BYTES {
            return Ok(None);
        }
        let mut reader = Reader::new(bytes);
        if reader.bytes(MAGIC.len()).map_err(codec_error)? != MAGIC {
            return Err(corrupt(path, 0, "bad magic number"));
        }
        let version = reader.u16_le().map_err(codec_error)?;
        if version > FORMAT_VERSION {
            let path = path.to_owned();
            let supported = FORMAT_VERSION;
            return Err(HintFileError::UnsupportedVersion { path, found: version, supported });
        }
        let flags = reader.u16_le().map_err(codec_error)?;
        let target = reader.array().map_err(codec_error)?;
        let sequence = reader.u64_le().map_err(codec_error)?;
        let nonce = reader.u32_le().map_err(codec_error)?;
        let mut encryption = None;
        if flags == ENCRYPTED {
            if bytes.len() < HEADER_BYTES_MAX {
                return Ok(None);
            }
            encryption = Some(EncryptionHeader::decode(&mut reader).map_err(codec_error)?);
        }
        let expected_crc = crc32(bytes.get(..reader.position()).unwrap_or_default());
        let salt = reader.u32_le().map_err(codec_error)?;
        if salt != expected_crc || version != FORMAT_VERSION || flags & !ENCRYPTED != 0 {
            return Err(corrupt(path, 8, "header checksum mismatch"));
        }
        Ok(Some((Header { target: HostId(target), sequence, nonce, encryption }, salt)))
    }
}

/// Returns the fields of a hint that its tag authenticates besides the mutation.
fn associated_data(created_micros: i64, write_epoch: u64) -> Vec<u8> {
    [created_micros.to_le_bytes(), write_epoch.to_le_bytes()].concat()
}

/// Returns the stored form of the mutation of a hint at file offset `offset`.
pub(super) fn seal_mutation<'a>(
    cipher: Option<&FileCipher>,
    offset: u64,
    hint: &NewHint<'a>,
) -> Cow<'a, [u8]> {
    let Some(cipher) = cipher else { return Cow::Borrowed(hint.mutation) };
    let mut sealed = hint.mutation.to_vec();
    let associated = associated_data(hint.created_micros, hint.write_epoch);
    cipher.seal_suffix(offset, &associated, &mut sealed, 0);
    Cow::Owned(sealed)
}

/// Reverses [`seal_mutation`], or returns `None` if authentication fails.
fn open_mutation<'a>(
    cipher: Option<&FileCipher>,
    offset: u64,
    header: &HintHeader,
    stored: &'a [u8],
) -> Option<Cow<'a, [u8]>> {
    let Some(cipher) = cipher else { return Some(Cow::Borrowed(stored)) };
    let mut mutation = stored.to_vec();
    let associated = associated_data(header.created_micros, header.write_epoch);
    let length = cipher.open_tagged(offset, &associated, &mut mutation).ok()?.len();
    mutation.truncate(length);
    Some(Cow::Owned(mutation))
}

/// Appends a hint.
pub(super) fn put_hint(out: &mut Vec<u8>, salt: u32, synced_len: u64, hint: &NewHint<'_>) {
    let mutation = hint.mutation;
    let start = out.len();
    out.put_u8(HINT_TAG);
    out.put_u32_le(u32::try_from(mutation.len()).unwrap_or(u32::MAX));
    out.put_u64_le(synced_len);
    out.put_i64_le(hint.created_micros);
    out.put_u64_le(hint.write_epoch);
    let crc = crc32_salted(salt, out.get(start..).unwrap_or_default());
    out.put_u32_le(crc);
    out.put_bytes(mutation);
    out.put_u32_le(crc32_salted(salt, mutation));
}

/// The checksum-verified header of one hint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct HintHeader {
    pub(super) length: usize,
    pub(super) synced_len: u64,
    pub(super) created_micros: i64,
    pub(super) write_epoch: u64,
}

impl HintHeader {
    /// Decodes the header at the start of `bytes`, or returns `None` if it is invalid.
    pub(super) fn decode(bytes: &[u8], salt: u32) -> Option<HintHeader> {
        let header = bytes.get(..HINT_HEADER_BYTES)?;
        let mut reader = Reader::new(header);
        if reader.u8().ok()? != HINT_TAG {
            return None;
        }
        let length = reader.u32_le().ok()? as usize;
        let synced_len = reader.u64_le().ok()?;
        let created_micros = reader.i64_le().ok()?;
        let write_epoch = reader.u64_le().ok()?;
        let expected_crc = crc32_salted(salt, header.get(..reader.position())?);
        let is_valid =
            reader.u32_le().ok()? == expected_crc && length <= MUTATION_BYTES_MAX + TAG_BYTES;
        is_valid.then_some(HintHeader { length, synced_len, created_micros, write_epoch })
    }
}

/// Result of decoding a hint file at some offset.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum HintRecord<'a> {
    /// A valid hint and its end offset.
    Hint { header: HintHeader, mutation: Cow<'a, [u8]>, end: usize },
    /// A hint with a corrupt mutation, and its end offset.
    Corrupt { end: usize },
    /// The rest of the file is unreadable, due to corruption or a torn tail.
    Unreadable { is_corruption: bool },
    /// End of file.
    End,
}

/// Decodes the record at `offset`. `bytes` must be the whole file.
pub(super) fn read_record<'a>(
    bytes: &'a [u8],
    offset: usize,
    salt: u32,
    cipher: Option<&FileCipher>,
) -> HintRecord<'a> {
    let rest = bytes.get(offset..).unwrap_or_default();
    if rest.is_empty() {
        return HintRecord::End;
    }
    let unreadable = || HintRecord::Unreadable { is_corruption: was_synced(bytes, offset, salt) };
    let Some(header) = HintHeader::decode(rest, salt) else { return unreadable() };
    let end = HINT_HEADER_BYTES + header.length;
    let Some(mutation) = rest.get(HINT_HEADER_BYTES..end) else { return unreadable() };
    let Some(crc) = rest.get(end..end + 4) else { return unreadable() };
    let end = offset + end + 4;
    if Reader::new(crc).u32_le() != Ok(crc32_salted(salt, mutation)) {
        return if was_synced(bytes, offset, salt) {
            HintRecord::Corrupt { end }
        } else {
            unreadable()
        };
    }
    match open_mutation(cipher, offset as u64, &header, mutation) {
        Some(mutation) => HintRecord::Hint { header, mutation, end },
        None => HintRecord::Corrupt { end },
    }
}

/// Returns whether a later hint records that the bytes at `offset` were synced.
fn was_synced(bytes: &[u8], offset: usize, salt: u32) -> bool {
    let rest = bytes.get(offset + 1..).unwrap_or_default();
    let headers = rest.iter().enumerate().filter(|(_, byte)| **byte == HINT_TAG);
    let mut headers = headers
        .filter_map(|(index, _)| HintHeader::decode(rest.get(index..).unwrap_or_default(), salt));
    headers.any(|header| header.synced_len > offset as u64)
}
