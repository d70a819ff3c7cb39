//! Reads the small text files that options name.

use std::path::Path;

use helenus_platform::disk::{Disk, RealDisk};

const FILE_BYTES_MAX: u64 = 1 << 20;

/// Reads a small UTF-8 file, without its byte order mark.
pub fn read_text(path: &Path) -> Result<String, String> {
    let file = RealDisk::new().open(path).map_err(|error| error.to_string())?;
    let length = file.len().map_err(|error| error.to_string())?;
    if length > FILE_BYTES_MAX {
        return Err(format!("{length} bytes exceeds the limit of {FILE_BYTES_MAX}"));
    }
    let mut bytes = vec![0; usize::try_from(length).unwrap_or(0)];
    file.read_exact_at(0, &mut bytes).map_err(|error| error.to_string())?;
    helenus_common::text::decode(&bytes).map(str::to_owned).map_err(|error| error.to_string())
}
