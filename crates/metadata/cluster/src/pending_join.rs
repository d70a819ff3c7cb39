//! The host id of a node that has not joined a cluster yet.
//!
//! # File `JOINING`
//!
//! Created, by rename after sync, before the node sends its join request, and removed once
//! `IDENTITY` exists. A node that is interrupted in between retries with the same host id and
//! receives the same tokens. Integers are little endian.
//!
//! ```text
//! "HMJN" | u16 format version (1) | 16 bytes host id | u32 CRC-32 of preceding bytes
//! ```
#![deny(clippy::indexing_slicing)]

use std::io;
use std::path::Path;

use helenus_gossip::HostId;
use helenus_platform::checksum::crc32;
use helenus_platform::codec::{Put, Reader};
use helenus_platform::disk::Disk;

/// The file name.
pub const FILE_NAME: &str = "JOINING";
/// The file name during a write.
pub const TEMP_FILE_NAME: &str = "JOINING.tmp";
const MAGIC: &[u8; 4] = b"HMJN";
const FORMAT_VERSION: u16 = 1;
const FILE_BYTES: u64 = 26;

/// Loads the host id of a pending join from `dir`, or returns `None` if there is none.
///
/// # Errors
///
/// Fails on I/O errors, and with `InvalidData` if the file is corrupt.
pub fn load(disk: &dyn Disk, dir: &Path) -> io::Result<Option<HostId>> {
    let path = dir.join(FILE_NAME);
    if !disk.exists(&path)? {
        return Ok(None);
    }
    let file = disk.open(&path)?;
    let message = "the file is corrupt or has a newer format version: remove it to join with a \
                   new host id";
    let corrupt = || io::Error::new(io::ErrorKind::InvalidData, message);
    if file.len()? != FILE_BYTES {
        return Err(corrupt());
    }
    let mut bytes = [0; FILE_BYTES as usize];
    file.read_exact_at(0, &mut bytes)?;
    decode(&bytes).map(Some).ok_or_else(corrupt)
}

fn decode(bytes: &[u8]) -> Option<HostId> {
    let (body, checksum) = bytes.split_last_chunk::<4>()?;
    let mut reader = Reader::new(body);
    let is_valid = Reader::new(checksum).u32_le() == Ok(crc32(body))
        && reader.bytes(4) == Ok(MAGIC)
        && reader.u16_le() == Ok(FORMAT_VERSION);
    is_valid.then(|| reader.rest().first_chunk().copied().map(HostId)).flatten()
}

/// Durably stores `host_id` in `dir`.
///
/// # Errors
///
/// Fails on I/O errors.
pub fn store(disk: &dyn Disk, dir: &Path, host_id: HostId) -> io::Result<()> {
    let mut bytes = MAGIC.to_vec();
    bytes.put_u16_le(FORMAT_VERSION);
    bytes.put_bytes(&host_id.0);
    let checksum = crc32(&bytes);
    bytes.put_u32_le(checksum);
    disk.replace_file(&dir.join(FILE_NAME), &bytes)
}

/// Removes the file. Call this once the directory has its identity.
///
/// # Errors
///
/// Fails on I/O errors.
pub fn remove(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    let path = dir.join(FILE_NAME);
    if disk.exists(&path)? { disk.remove(&path) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use helenus_platform::disk::MemoryDisk;

    #[test]
    fn round_trips_and_detects_every_bit_flip() {
        let disk = MemoryDisk::new();
        let dir = Path::new("/data");
        disk.create_dir_all(dir).unwrap();
        assert_eq!(load(&disk, dir).unwrap(), None);
        store(&disk, dir, HostId([7; 16])).unwrap();
        store(&disk, dir, HostId([9; 16])).unwrap();
        assert_eq!(load(&disk, dir).unwrap(), Some(HostId([9; 16])));
        let file = disk.open_write(&dir.join(FILE_NAME)).unwrap();
        let mut bytes = [0; FILE_BYTES as usize];
        file.read_exact_at(0, &mut bytes).unwrap();
        for bit in 0..bytes.len() * 8 {
            let mut corrupted = bytes;
            corrupted[bit / 8] ^= 1 << (bit % 8);
            file.write_all_at(0, &corrupted).unwrap();
            assert!(load(&disk, dir).is_err(), "bit {bit}");
        }
        remove(&disk, dir).unwrap();
        remove(&disk, dir).unwrap();
        assert_eq!(load(&disk, dir).unwrap(), None);
    }
}
