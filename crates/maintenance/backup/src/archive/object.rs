//! The envelope of an archive object: `"HMAR" | u8 version (1) | body | u32 LE checksum`.
//!
//! The checksum is salted with the object's key, because a chunk's name describes its contents.
//!
//! A compressed chunk has version 2, and the body `u32 LE uncompressed length | LZ4 block`.
//!
//! The chunks of an encrypted cluster add 0x80 to the version, and have the body
//! `encryption header | sealed body | tag`. Other objects hold no rows and are not encrypted, so
//! that listing and pruning need no key.
#![cfg_attr(not(test), deny(clippy::indexing_slicing))]

use bytes::Bytes;
use helenus_platform::checksum::{crc32, crc32_salted};
use helenus_platform::codec::Reader;
use helenus_platform::disk::Disk;
use helenus_platform::encryption::{
    EncryptionHeader, KeyError, TAG_BYTES, existing_cipher, new_cipher,
};

use super::timeline::Chunk;
use crate::error::{BackupError, Result};
use crate::store::Store;

const MAGIC: &[u8] = b"HMAR";
const VERSION: u8 = 1;
const COMPRESSED_VERSION: u8 = 2;
const ENCRYPTED_FLAG: u8 = 0x80;
/// One byte of LZ4 input expands to at most 255 bytes.
const LZ4_RATIO_MAX: usize = 255;
const ENCRYPTED_OVERHEAD_BYTES: usize = MAGIC.len() + 1 + EncryptionHeader::BYTES + TAG_BYTES + 4;
/// A chunk ends after the commit log group that fills it, and a group fits in a segment.
const BYTES_MAX: u64 = helenus_storage::log::SEGMENT_BYTES_MAX;

pub(crate) fn encode(key: &str, body: &[u8]) -> Vec<u8> {
    encode_unencrypted(VERSION, key, body)
}

fn encode_unencrypted(version: u8, key: &str, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(MAGIC.len() + body.len() + 5);
    bytes.extend_from_slice(MAGIC);
    bytes.push(version);
    bytes.extend_from_slice(body);
    with_checksum(key, bytes)
}

/// Like [`encode`], but compresses the body unless it is empty, and encrypts it if `disk` has keys.
pub(super) fn encode_chunk(disk: &dyn Disk, key: &str, body: &[u8]) -> Vec<u8> {
    let compressed;
    let (version, body) = if body.is_empty() {
        (VERSION, body)
    } else {
        compressed = lz4_flex::block::compress_prepend_size(body);
        (COMPRESSED_VERSION, compressed.as_slice())
    };
    let Some(cipher) = new_cipher(disk) else { return encode_unencrypted(version, key, body) };
    let mut bytes = Vec::with_capacity(body.len() + ENCRYPTED_OVERHEAD_BYTES);
    bytes.extend_from_slice(MAGIC);
    bytes.push(ENCRYPTED_FLAG | version);
    cipher.header().encode(&mut bytes);
    let start = bytes.len();
    bytes.extend_from_slice(body);
    cipher.seal_suffix(0, key.as_bytes(), &mut bytes, start);
    with_checksum(key, bytes)
}

fn with_checksum(key: &str, mut bytes: Vec<u8>) -> Vec<u8> {
    let checksum = crc32_salted(crc32(key.as_bytes()), &bytes);
    bytes.extend_from_slice(&checksum.to_le_bytes());
    bytes
}

/// Returns the body of the object that was read from `location`. A chunk needs the keys of `disk`.
pub(crate) fn decode(
    disk: Option<&dyn Disk>,
    key: &str,
    bytes: &Bytes,
    location: &str,
) -> Result<Bytes> {
    let corrupt = |detail| BackupError::corrupt(location, detail);
    let (contents, checksum) = bytes.split_last_chunk().ok_or_else(|| corrupt("truncated"))?;
    if u32::from_le_bytes(*checksum) != crc32_salted(crc32(key.as_bytes()), contents) {
        return Err(corrupt("checksum mismatch"));
    }
    let Some([flagged_version, body @ ..]) = contents.strip_prefix(MAGIC) else {
        return Err(corrupt("it is not an archive object"));
    };
    let (version, body) = match disk {
        Some(disk) if flagged_version & ENCRYPTED_FLAG != 0 => {
            (flagged_version & !ENCRYPTED_FLAG, decrypt(disk, key, body, location)?)
        }
        _ => (*flagged_version, bytes.slice_ref(body)),
    };
    match version {
        VERSION => Ok(body),
        COMPRESSED_VERSION => decompress(&body).ok_or_else(|| corrupt("invalid compressed data")),
        _ => Err(BackupError::Rejected(format!(
            "{location} has format version {version}, but this program reads up to \
             {COMPRESSED_VERSION}: use a matching version"
        ))),
    }
}

fn decompress(body: &[u8]) -> Option<Bytes> {
    let (length, block) = body.split_first_chunk()?;
    let length = u32::from_le_bytes(*length) as usize;
    if length as u64 > BYTES_MAX || length > block.len().saturating_mul(LZ4_RATIO_MAX) {
        return None;
    }
    let mut records = vec![0; length];
    let written = lz4_flex::block::decompress_into(block, &mut records).ok()?;
    (written == length).then(|| records.into())
}

fn decrypt(disk: &dyn Disk, key: &str, body: &[u8], location: &str) -> Result<Bytes> {
    let corrupt = |detail| BackupError::corrupt(location, detail);
    let mut reader = Reader::new(body);
    let header = EncryptionHeader::decode(&mut reader).map_err(|_| corrupt("truncated"))?;
    let cipher = existing_cipher(disk, Some(&header))
        .and_then(|cipher| cipher.ok_or(KeyError::NoMasterKey))
        .map_err(|error| BackupError::store("decrypt", location, error))?;
    let mut plaintext = reader.rest().to_vec();
    let opened = cipher.open_tagged(0, key.as_bytes(), &mut plaintext);
    let length = opened.map_err(|_| corrupt("authentication failed"))?.len();
    plaintext.truncate(length);
    Ok(plaintext.into())
}

/// Fails if a chunk's size is impossible. Call it before the download.
pub(crate) fn check_size(store: &dyn Store, chunk: &Chunk) -> Result<()> {
    if !(1..=BYTES_MAX).contains(&chunk.bytes) {
        let detail = format!("it has {} bytes", chunk.bytes);
        return Err(BackupError::corrupt(store.location(&chunk.key), detail));
    }
    Ok(())
}

/// Downloads and decodes an object other than a chunk.
pub(crate) async fn load(store: &dyn Store, key: &str) -> Result<Bytes> {
    let bytes = store.get_all(key, BYTES_MAX).await?;
    decode(None, key, &bytes, &store.location(key))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use helenus_platform::disk::MemoryDisk;
    use helenus_platform::encryption::{Keyring, KeyringDisk, MasterKey};
    use helenus_platform::random::SeededRandom;

    use super::*;

    #[test]
    fn encrypted_chunk_needs_its_key_and_its_name() {
        let master = MasterKey::parse(&"1".repeat(64)).unwrap();
        let keyring = Arc::new(Keyring::new(master, None, Arc::new(SeededRandom::new(1))));
        keyring.install(&[keyring.generate()]).unwrap();
        let disk = KeyringDisk { disk: Arc::new(MemoryDisk::new()), keyring };
        let bytes = Bytes::from(encode_chunk(&disk, "a", b"body"));
        assert_eq!(decode(Some(&disk), "a", &bytes, "").unwrap(), b"body"[..]);
        assert!(bytes.starts_with(b"HMAR\x82"));
        // The compressed body has its length, a token and the four literals.
        assert_eq!(bytes.len(), 5 + EncryptionHeader::BYTES + 9 + TAG_BYTES + 4);
        assert!(!decode(Some(&MemoryDisk::new()), "a", &bytes, "").unwrap_err().is_lost());
        // An attacker can correct the checksum.
        let renamed = with_checksum("b", bytes[..bytes.len() - 4].to_vec());
        let error = decode(Some(&disk), "b", &renamed.into(), "").unwrap_err();
        assert!(error.to_string().contains("authentication failed"), "{error}");
    }

    #[test]
    fn altered_truncated_and_renamed_objects_are_rejected() {
        let bytes = Bytes::from(encode("a", b"body"));
        assert_eq!(decode(None, "a", &bytes, "").unwrap(), b"body"[..]);
        assert!(decode(None, "b", &bytes, "").is_err());
        for offset in 0..bytes.len() {
            assert!(decode(None, "a", &bytes.slice(..offset), "").is_err());
            let mut altered = bytes.to_vec();
            altered[offset] ^= 1;
            assert!(decode(None, "a", &altered.into(), "").is_err());
        }
    }

    #[test]
    fn envelope_is_pinned() {
        let pinned = b"HMAR\x01\x07\x4b\x56\xa2\xd5";
        assert_eq!(encode("a", b"\x07"), pinned);
        assert_eq!(encode_chunk(&MemoryDisk::new(), "a", b""), encode("a", b""));
        let compressed = encode_chunk(&MemoryDisk::new(), "a", b"\x07");
        assert!(compressed.starts_with(b"HMAR\x02\x01\0\0\0\x10\x07"));
        assert_eq!(decode(None, "a", &compressed.into(), "").unwrap(), b"\x07"[..]);
    }
}
