//! Reading and replacing small files.

use std::io;
use std::path::Path;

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

pub(crate) fn read(disk: &dyn Disk, path: &Path) -> io::Result<Vec<u8>> {
    let file = disk.open(path)?;
    let length = file.len()?;
    if length > BYTES_MAX {
        return Err(io::Error::other(format!("the file is larger than {BYTES_MAX} bytes")));
    }
    let mut bytes = vec![0; length as usize];
    file.read_exact_at(0, &mut bytes)?;
    Ok(bytes)
}

/// Creates or replaces the file `name` in `dir`, durably and atomically.
pub(crate) fn replace(disk: &dyn Disk, dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let path = dir.join(name);
    let temp_path = path.with_added_extension("tmp");
    if disk.exists(&temp_path)? {
        disk.remove(&temp_path)?;
    }
    let file = disk.create(&temp_path)?;
    file.write_all_at(0, bytes)?;
    file.sync_data()?;
    disk.rename(&temp_path, &path)?;
    disk.sync_dir(dir)
}
