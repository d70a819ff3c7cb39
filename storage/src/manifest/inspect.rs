//! Read-only, best-effort text dump of a manifest for `helenus inspect`.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::path::Path;

use helenus_platform::disk::Disk;

use super::directory::{check_format, read_small_file};
use super::file::{FramePayload, HEADER_BYTES, ManifestParser, read_current_file, read_file};
use super::state::ManifestState;
use crate::error::Result;

/// Dumps the manifest at `path` as lines of text: each edit, then the resulting tables.
pub fn inspect(disk: &dyn Disk, path: &Path, print_line: &mut dyn FnMut(&str)) -> Result<()> {
    let bytes = read_file(disk, path)?;
    let file_bytes = bytes.len();
    let mut parser = ManifestParser::new(path, bytes);
    let (number, salt) = parser.parse_header(None)?;
    print_line(&format!("manifest number {number} salt {salt:08x}"));
    let mut offset = HEADER_BYTES;
    let mut result = Ok(());
    while offset < file_bytes {
        let Some((payload, next_offset)) = parser.decode_frame(offset)? else {
            print_line(&format!("{offset:>8} torn or corrupt frame"));
            result = parser.check_torn(offset, 0);
            break;
        };
        match payload {
            FramePayload::Confirmation(end) => {
                print_line(&format!("{offset:>8} durable up to {end}"))
            }
            FramePayload::Edits(edits) => {
                print_line(&format!("{offset:>8} edits: {}", edits.len()));
                for edit in edits {
                    print_line(&format!("           {edit}"));
                    parser.apply(offset, &edit)?;
                }
            }
        }
        offset = next_offset;
    }
    print_tables(&parser.state, print_line);
    result
}

/// Dumps a FORMAT file.
pub fn inspect_format(
    disk: &dyn Disk,
    path: &Path,
    print_line: &mut dyn FnMut(&str),
) -> Result<()> {
    let version = check_format(path, &read_small_file(disk, path)?)?;
    print_line(&format!("storage directory, format version {version}"));
    Ok(())
}

/// Dumps a CURRENT file.
pub fn inspect_current(
    disk: &dyn Disk,
    path: &Path,
    print_line: &mut dyn FnMut(&str),
) -> Result<()> {
    let (name, durable) = read_current_file(disk, path)?;
    print_line(&format!("active manifest {name}, durable bytes {durable}"));
    Ok(())
}

fn print_tables(state: &ManifestState, print_line: &mut dyn FnMut(&str)) {
    for (id, table) in &state.tables {
        let bytes: u64 = table.sstables.values().map(|sstable| sstable.file_bytes).sum();
        print_line(&format!(
            "table {} of keyspace {}: {} SSTables, {bytes} bytes",
            id.0,
            table.keyspace.0,
            table.sstables.size()
        ));
        for id in &table.quarantined {
            print_line(&format!("  quarantined SSTable {id}"));
        }
    }
}
