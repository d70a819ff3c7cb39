//! The envelope of an archive object: `"HMAR" | u8 version (1) | body | u32 LE checksum`.
//!
//! The checksum is salted with the object's key, because a chunk's name describes its contents.
#![cfg_attr(not(test), deny(clippy::indexing_slicing))]

use bytes::Bytes;
use helenus_platform::checksum::{crc32, crc32_salted};

use crate::error::{BackupError, Result};
use crate::store::Store;

const MAGIC: &[u8] = b"HMAR";
const VERSION: u8 = 1;
/// A chunk ends after the commit log group that fills it, and a group fits in a segment.
const BYTES_MAX: u64 = helenus_storage::log::SEGMENT_BYTES_MAX;

pub(super) fn encode(key: &str, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(MAGIC.len() + body.len() + 5);
    bytes.extend_from_slice(MAGIC);
    bytes.push(VERSION);
    bytes.extend_from_slice(body);
    let checksum = crc32_salted(crc32(key.as_bytes()), &bytes);
    bytes.extend_from_slice(&checksum.to_le_bytes());
    bytes
}

/// Returns the body of the object that was read from `location`.
pub(super) fn decode(key: &str, bytes: &Bytes, location: &str) -> Result<Bytes> {
    let corrupt = |detail| BackupError::corrupt(location, detail);
    let (contents, checksum) = bytes.split_last_chunk().ok_or_else(|| corrupt("truncated"))?;
    if u32::from_le_bytes(*checksum) != crc32_salted(crc32(key.as_bytes()), contents) {
        return Err(corrupt("checksum mismatch"));
    }
    match contents.strip_prefix(MAGIC) {
        Some([VERSION, body @ ..]) => Ok(bytes.slice_ref(body)),
        Some([version, ..]) => Err(BackupError::Rejected(format!(
            "{location} has format version {version}, but this program reads {VERSION}: use a \
             matching version"
        ))),
        _ => Err(corrupt("it is not an archive object")),
    }
}

/// Downloads and decodes an object.
pub(super) async fn load(store: &dyn Store, key: &str) -> Result<Bytes> {
    let bytes = store.get_all(key, BYTES_MAX).await?;
    decode(key, &bytes, &store.location(key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn altered_truncated_and_renamed_objects_are_rejected() {
        let bytes = Bytes::from(encode("a", b"body"));
        assert_eq!(decode("a", &bytes, "").unwrap(), b"body"[..]);
        assert!(decode("b", &bytes, "").is_err());
        for offset in 0..bytes.len() {
            assert!(decode("a", &bytes.slice(..offset), "").is_err());
            let mut altered = bytes.to_vec();
            altered[offset] ^= 1;
            assert!(decode("a", &altered.into(), "").is_err());
        }
    }
}
