//! Read-only, best-effort text dump of a segment file for `helenus inspect`.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::path::Path;

use helenus_platform::codec::hex;
use helenus_platform::disk::Disk;
use helenus_platform::encryption::{FileCipher, existing_cipher};

use super::chain::{ChainEntry, find_header, parse_header, read_entry};
use super::format::{SegmentHeader, decode_records, decrypt_group};
use super::options::SEGMENT_BYTES_MAX;
use crate::error::{Error, Result};

/// Number of bytes printed per mutation.
const PREVIEW_BYTES: usize = 32;

/// Dumps the segment at `path` as lines of text. Corruption is reported on its own line, and the
/// dump resumes at the next intact group.
pub fn inspect(disk: &dyn Disk, path: &Path, print_line: &mut dyn FnMut(&str)) -> Result<()> {
    let io_error = |error| Error::io("reading a commit log segment", path, error);
    let mut bytes = disk.read_file(path, SEGMENT_BYTES_MAX).map_err(io_error)?;
    let header = parse_header(&bytes).map_err(|error| error.at_file(path, Some(0)))?;
    let salt = header.salt();
    print_line(&format!(
        "segment id {} salt {salt:08x} base {} capacity {} created {} µs, after {}",
        hex(&header.id),
        header.base,
        header.capacity,
        header.created_micros,
        header.previous
    ));
    if let Some(encryption) = &header.encryption {
        print_line(&format!("encrypted with data key {}", encryption.key));
    }
    let cipher = existing_cipher(disk, header.encryption.as_ref())
        .map_err(|error| Error::missing_key(path, error))?;
    bytes.truncate(usize::try_from(header.capacity).unwrap_or(0));
    print_groups(&header, cipher.as_ref(), &mut bytes, print_line);
    Ok(())
}

fn print_groups(
    header: &SegmentHeader,
    cipher: Option<&FileCipher>,
    bytes: &mut [u8],
    print_line: &mut dyn FnMut(&str),
) {
    let salt = header.salt();
    let mut offset = header.size();
    loop {
        match read_entry(header, salt, bytes, offset) {
            ChainEntry::Group { header: group, end } => {
                print_line(&format!(
                    "{offset:>10} group at {}: records {}, bytes {}, durable {}",
                    group.position, group.records, group.length, group.durable
                ));
                let contents = bytes.get_mut(offset..end).unwrap_or_default();
                match decrypt_group(cipher, offset as u64, contents) {
                    Ok(start) => {
                        let body = contents.get(start..).unwrap_or_default();
                        print_records(header, offset + start, body, print_line);
                    }
                    Err(reason) => print_line(&format!("{offset:>10}   CORRUPT: {reason}")),
                }
                offset = end;
            }
            ChainEntry::Seal { header: seal, end } => {
                print_line(&format!(
                    "{offset:>10} seal at {}: durable {}; the segment ends at {end}",
                    seal.position, seal.durable
                ));
                return;
            }
            ChainEntry::Invalid(reason) => match find_header(header, salt, bytes, offset + 1) {
                Some((group_offset, _)) => {
                    print_line(&format!(
                        "{offset:>10} CORRUPT: {reason}; next intact group at {group_offset}"
                    ));
                    offset = group_offset;
                }
                None => {
                    print_line(&format!("{offset:>10} end of data ({reason})"));
                    return;
                }
            },
        }
    }
}

fn print_records(
    header: &SegmentHeader,
    body_offset: usize,
    body: &[u8],
    print_line: &mut dyn FnMut(&str),
) {
    for record in decode_records(body, header.salt(), header.base + body_offset as u64) {
        let record = match record {
            Ok(record) => record,
            Err((position, reason)) => {
                return print_line(&format!("{:>10}   CORRUPT: {reason}", position - header.base));
            }
        };
        let file_offset = record.start.0 - header.base;
        let tables: Vec<String> = record.tables.iter().map(|table| table.0.to_string()).collect();
        print_line(&format!(
            "{file_offset:>10}   record: bytes {}, tables [{}]",
            record.size(),
            tables.join(", ")
        ));
        for mutation in &record.mutations {
            let preview = mutation.get(..PREVIEW_BYTES).unwrap_or(mutation);
            let ellipsis = if preview.len() < mutation.len() { "…" } else { "" };
            print_line(&format!(
                "             mutation: bytes {}, {}{ellipsis}",
                mutation.len(),
                hex(preview)
            ));
        }
    }
}
