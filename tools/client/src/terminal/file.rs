//! Reads the small text files that options name.

use std::path::Path;

use helenus_config::text::{EncodingError, decode};
use helenus_platform::disk::{Disk, RealDisk};

const FILE_BYTES_MAX: u64 = 1 << 20;

/// A failure of [`read_text`]. The message does not name the file.
#[derive(Debug, thiserror::Error)]
pub enum ReadTextError {
    /// The file cannot be opened or read.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The path names a pipe, a device or a directory.
    #[error("it is not a regular file; write the contents to a file and name that")]
    NotRegular,
    /// The file has this many bytes.
    #[error("{0} bytes exceeds the limit of {FILE_BYTES_MAX}")]
    TooLarge(u64),
    /// The file is not UTF-8.
    #[error(transparent)]
    Encoding(#[from] EncodingError),
}

/// Reads a regular text file of at most 1 MiB, without its byte order mark.
pub fn read_text(path: &Path) -> Result<String, ReadTextError> {
    // A pipe has no length, so it would seem empty, and opening it can block.
    if !path.metadata()?.is_file() {
        return Err(ReadTextError::NotRegular);
    }
    read_text_from(&RealDisk, path)
}

/// Like [`read_text`], for a file on `disk`.
pub fn read_text_from(disk: &dyn Disk, path: &Path) -> Result<String, ReadTextError> {
    let file = disk.open(path)?;
    let length = file.len()?;
    if length > FILE_BYTES_MAX {
        return Err(ReadTextError::TooLarge(length));
    }
    let mut bytes = vec![0; usize::try_from(length).unwrap_or(0)];
    file.read_exact_at(0, &mut bytes)?;
    Ok(decode(&bytes)?.into_owned())
}
