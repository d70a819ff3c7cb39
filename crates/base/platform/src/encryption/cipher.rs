//! The key of one file, and authenticated encryption with it.

use std::fmt;
use std::sync::Arc;

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, Tag, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};

use super::KeyId;
use crate::codec::{CodecError, Put, Reader};
use crate::random::Random;

/// Size of the authentication tag of each sealed unit.
pub const TAG_BYTES: usize = 16;
pub(super) const KEY_BYTES: usize = 32;
const SALT_BYTES: usize = 32;

/// A master key or a data key.
#[derive(Clone)]
pub(super) struct Key {
    pub(super) id: KeyId,
    pub(super) bytes: [u8; KEY_BYTES],
}

impl Key {
    pub(super) fn new(bytes: [u8; KEY_BYTES]) -> Key {
        let [a, b, c, d, e, f, g, h, ..] = derive(&bytes, &[], b"helenus key id");
        Key { id: KeyId(u64::from_le_bytes([a, b, c, d, e, f, g, h])), bytes }
    }

    /// Returns a cipher with a random salt.
    pub(super) fn new_cipher(&self, random: &dyn Random) -> FileCipher {
        let mut salt = [0; SALT_BYTES];
        random.fill(&mut salt);
        self.cipher(salt)
    }

    pub(super) fn cipher(&self, salt: [u8; SALT_BYTES]) -> FileCipher {
        let file_key = derive(&self.bytes, &salt, b"helenus file key");
        #[expect(clippy::expect_used, reason = "the key has the algorithm's length")]
        let key = UnboundKey::new(&AES_256_GCM, &file_key).expect("a key of 256 bits");
        let header = EncryptionHeader { key: self.id, salt };
        FileCipher(Arc::new(Inner { header, key: LessSafeKey::new(key) }))
    }
}

/// HKDF-SHA256 (RFC 5869).
fn derive(secret: &[u8], salt: &[u8], label: &[u8]) -> [u8; KEY_BYTES] {
    let mut output = [0; KEY_BYTES];
    let extracted = Salt::new(HKDF_SHA256, salt).extract(secret);
    let result = extracted.expand(&[label], HKDF_SHA256).and_then(|key| key.fill(&mut output));
    assert!(result.is_ok(), "the output has the length of one digest");
    output
}

/// The part of a file's header from which its key is derived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EncryptionHeader {
    /// The data key.
    pub key: KeyId,
    /// Random for each file. File ids would not do: they repeat after a disk rollback.
    pub salt: [u8; SALT_BYTES],
}

impl EncryptionHeader {
    /// The encoded size.
    pub const BYTES: usize = 8 + SALT_BYTES;

    /// Appends the header.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64_le(self.key.0);
        out.put_bytes(&self.salt);
    }

    /// Reads a header.
    ///
    /// # Errors
    ///
    /// Fails if fewer than [`EncryptionHeader::BYTES`] remain.
    pub fn decode(reader: &mut Reader<'_>) -> Result<EncryptionHeader, CodecError> {
        Ok(EncryptionHeader { key: KeyId(reader.u64_le()?), salt: reader.array()? })
    }
}

/// Sealed bytes were modified, moved or truncated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuthenticationError;

/// AES-256-GCM under the key of one file. The nonce of a sealed unit is its file offset.
///
/// A nonce must never repeat under one key. A writer therefore seals only with a
/// [new cipher](super::new_cipher), at each offset once, and never appends to a reopened file.
#[derive(Clone)]
pub struct FileCipher(Arc<Inner>);

struct Inner {
    header: EncryptionHeader,
    key: LessSafeKey,
}

impl fmt::Debug for FileCipher {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("FileCipher").field("key", &self.0.header.key).finish()
    }
}

fn nonce(offset: u64) -> Nonce {
    let [a, b, c, d, e, f, g, h] = offset.to_le_bytes();
    Nonce::assume_unique_for_key([a, b, c, d, e, f, g, h, 0, 0, 0, 0])
}

impl FileCipher {
    /// Returns what the file must store to be decrypted.
    pub fn header(&self) -> EncryptionHeader {
        self.0.header
    }

    /// Encrypts `bytes` in place, and returns a tag that authenticates them and `associated`.
    ///
    /// # Panics
    ///
    /// If `bytes` exceeds GCM's limit of almost 64 GiB.
    #[must_use]
    pub fn seal(&self, offset: u64, associated: &[u8], bytes: &mut [u8]) -> [u8; TAG_BYTES] {
        #[cfg(feature = "simulation")]
        super::nonce_log::record(&self.0.header, offset);
        let key = &self.0.key;
        let result = key.seal_in_place_separate_tag(nonce(offset), Aad::from(associated), bytes);
        #[expect(clippy::expect_used, reason = "every format has a far lower limit")]
        let tag = result.expect("a unit of less than 64 GiB");
        let mut encoded = [0; TAG_BYTES];
        encoded.copy_from_slice(tag.as_ref());
        encoded
    }

    /// Seals `out[start..]` and appends the tag.
    pub fn seal_suffix(&self, offset: u64, associated: &[u8], out: &mut Vec<u8>, start: usize) {
        let tag = self.seal(offset, associated, out.split_at_mut(start).1);
        out.extend_from_slice(&tag);
    }

    /// Decrypts `bytes` in place.
    ///
    /// # Errors
    ///
    /// Fails unless all arguments match those of [`FileCipher::seal`]. `bytes` are then garbage.
    pub fn open(
        &self,
        offset: u64,
        associated: &[u8],
        tag: [u8; TAG_BYTES],
        bytes: &mut [u8],
    ) -> Result<(), AuthenticationError> {
        let associated = Aad::from(associated);
        let tag = Tag::from(tag);
        match self.0.key.open_in_place_separate_tag(nonce(offset), associated, tag, bytes, 0..) {
            Ok(_) => Ok(()),
            Err(_) => Err(AuthenticationError),
        }
    }

    /// Decrypts the result of [`FileCipher::seal_suffix`] in place, and returns the plaintext.
    ///
    /// # Errors
    ///
    /// See [`FileCipher::open`].
    pub fn open_tagged<'a>(
        &self,
        offset: u64,
        associated: &[u8],
        sealed: &'a mut [u8],
    ) -> Result<&'a [u8], AuthenticationError> {
        let (bytes, tag) = sealed.split_last_chunk_mut().ok_or(AuthenticationError)?;
        self.open(offset, associated, *tag, bytes)?;
        Ok(bytes)
    }
}
