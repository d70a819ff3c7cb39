//! Reading small files.
//!
//! Like every file of an import, they must be regular files. A symbolic link could name any file
//! that the node may read, such as its master key, and errors quote parts of a file.

use std::io::{self, Read};
use std::path::Path;

use flate2::read::GzDecoder;
use helenus_platform::disk::Disk;

/// Maximum size of a file that is read whole. Statistics, schemas and file lists are far smaller.
const BYTES_MAX: u64 = 64 << 20;

/// Returns the contents of a file, or `None` if it does not exist.
pub(crate) fn read_optional(disk: &dyn Disk, path: &Path) -> io::Result<Option<Vec<u8>>> {
    if !disk.exists(path)? {
        return Ok(None);
    }
    read(disk, path).map(Some)
}

/// Returns the decompressed contents of a file.
pub(crate) fn read_gzip(disk: &dyn Disk, path: &Path) -> io::Result<Vec<u8>> {
    decompress(&read(disk, path)?, BYTES_MAX)
}

pub(crate) fn decompress(gzip: &[u8], bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    GzDecoder::new(gzip).take(bytes_max + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max {
        return Err(io::Error::other(format!("the file expands to more than {bytes_max} bytes")));
    }
    Ok(bytes)
}

pub(crate) fn read(disk: &dyn Disk, path: &Path) -> io::Result<Vec<u8>> {
    let file = disk.open_regular(path)?;
    let length = file.len()?;
    if length > BYTES_MAX {
        return Err(io::Error::other(format!("the file is larger than {BYTES_MAX} bytes")));
    }
    let mut bytes = vec![0; length as usize];
    file.read_exact_at(0, &mut bytes)?;
    Ok(bytes)
}
