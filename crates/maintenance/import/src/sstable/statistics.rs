//! `Statistics.db`: a table of contents, followed by sections of which two are needed.

use helenus_platform::checksum::{Crc32, crc32};
use helenus_platform::codec::Reader;
use helenus_storage::model::Deletion;

use super::{Result, STATISTICS, Version, vint};
use crate::error::SsTableError;

const VALIDATION_SECTION: u32 = 0;
const HEADER_SECTION: u32 = 3;
const CHECKSUM_BYTES: usize = 4;
/// The header's times are relative to 2015-09-22, in seconds since the Unix epoch.
const EPOCH_SECONDS: u32 = 1_442_880_000;

/// The serialization header. Types are Java class names.
pub(super) struct Header<'a> {
    pub(super) bases: TimeBases,
    pub(super) key_type: &'a str,
    pub(super) clustering_types: Vec<&'a str>,
    /// Names and types. Cassandra lists single-cell columns first, but ScyllaDB does not.
    pub(super) statics: Vec<(&'a str, &'a str)>,
    pub(super) regulars: Vec<(&'a str, &'a str)>,
}

/// The values to which rows add their timestamps, deletion times and TTLs. The sums wrap.
#[derive(Clone, Copy)]
pub(super) struct TimeBases {
    timestamp: i64,
    local_time: u32,
    ttl: u32,
}

impl TimeBases {
    pub(super) fn timestamp(self, reader: &mut Reader<'_>) -> Result<i64> {
        Ok(self.timestamp.wrapping_add(vint::read(reader)? as i64))
    }

    /// Reads a deletion or expiry time, in seconds since the Unix epoch.
    pub(super) fn local_time(self, reader: &mut Reader<'_>) -> Result<i64> {
        Ok(self.local_time.wrapping_add(vint::read(reader)? as u32).into())
    }

    pub(super) fn ttl(self, reader: &mut Reader<'_>) -> Result<u32> {
        Ok(self.ttl.wrapping_add(vint::read(reader)? as u32))
    }

    pub(super) fn deletion(self, reader: &mut Reader<'_>) -> Result<Deletion> {
        let timestamp = self.timestamp(reader)?;
        Ok(deletion(timestamp, self.local_time(reader)?))
    }
}

/// Creates a deletion. Cassandra marks the absence of one with the lowest timestamp.
pub(super) fn deletion(timestamp: i64, local_time: i64) -> Deletion {
    if timestamp == i64::MIN { Deletion::NONE } else { Deletion::new(timestamp, local_time) }
}

impl<'a> Header<'a> {
    /// Verifies the file, checks the partitioner and decodes the header.
    pub(super) fn decode(file: &'a [u8], version: Version) -> Result<Header<'a>> {
        Header::decode_sections(file, version).map_err(|error| match error {
            SsTableError::Corrupt(detail) => {
                SsTableError::Corrupt(format!("{STATISTICS}: {detail}"))
            }
            other => other,
        })
    }

    fn decode_sections(file: &'a [u8], version: Version) -> Result<Header<'a>> {
        let sections = sections(file, version)?;
        let section = |wanted: u32| {
            let found = sections.iter().find(|(kind, _)| *kind == wanted);
            let (_, bytes) = found.ok_or_else(|| SsTableError::corrupt("a section is missing"))?;
            Ok::<_, SsTableError>(Reader::new(bytes))
        };
        let partitioner = read_java_string(&mut section(VALIDATION_SECTION)?)?;
        if !partitioner.ends_with(".Murmur3Partitioner") {
            return Err(SsTableError::Unsupported(format!(
                "it was written with {partitioner}, but Helenus uses Murmur3Partitioner; export \
                 the table with cqlsh's COPY TO, and load it with COPY FROM"
            )));
        }

        let reader = &mut section(HEADER_SECTION)?;
        let epoch = TimeBases {
            timestamp: i64::from(EPOCH_SECONDS) * 1_000_000,
            local_time: EPOCH_SECONDS,
            ttl: 0,
        };
        let bases = TimeBases {
            timestamp: epoch.timestamp(reader)?,
            local_time: epoch.local_time(reader)? as u32,
            ttl: epoch.ttl(reader)?,
        };
        let key_type = read_text(reader)?;
        let mut clustering_types = Vec::new();
        for _ in 0..read_count(reader)? {
            clustering_types.push(read_text(reader)?);
        }
        let statics = read_columns(reader)?;
        let regulars = read_columns(reader)?;
        if !reader.is_empty() {
            return Err(SsTableError::corrupt("bytes follow the serialization header"));
        }
        Ok(Header { bases, key_type, clustering_types, statics, regulars })
    }
}

/// Returns the kind and the contents of each section.
fn sections(file: &[u8], version: Version) -> Result<Vec<(u32, &[u8])>> {
    let has_checksums = version >= Version::V4;
    let check = |reader: &mut Reader<'_>, computed: u32| {
        if has_checksums && reader.u32_be()? != computed {
            return Err(SsTableError::corrupt("checksum mismatch"));
        }
        Ok(())
    };
    let mut reader = Reader::new(file);
    let count = reader.array::<4>()?;
    check(&mut reader, crc32(&count))?;
    let contents = reader.bytes((u32::from_be_bytes(count) as usize).saturating_mul(8))?;
    let mut crc = Crc32::new();
    crc.update(&count);
    crc.update(contents);
    check(&mut reader, crc.finish())?;

    let mut entries = Vec::new();
    let mut contents = Reader::new(contents);
    while !contents.is_empty() {
        entries.push((contents.u32_be()?, contents.u32_be()?));
    }
    // Old releases of ScyllaDB list the sections in any order.
    entries.sort_by_key(|(_, start)| *start);

    let mut sections = Vec::new();
    for (index, &(kind, start)) in entries.iter().enumerate() {
        let start = start as usize;
        let end = entries.get(index + 1).map_or(file.len(), |(_, next)| *next as usize);
        let trailer_bytes = if has_checksums { CHECKSUM_BYTES } else { 0 };
        let length = end.checked_sub(start).and_then(|length| length.checked_sub(trailer_bytes));
        let length = match length {
            Some(length) if start == reader.position() => length,
            _ => return Err(SsTableError::corrupt("a section has an invalid offset")),
        };
        let bytes = reader.bytes(length)?;
        check(&mut reader, crc32(bytes))?;
        sections.push((kind, bytes));
    }
    Ok(sections)
}

fn utf8(bytes: &[u8]) -> Result<&str> {
    str::from_utf8(bytes).map_err(|_| SsTableError::corrupt("a name is not UTF-8"))
}

/// Reads a string that is prefixed with a 16-bit length.
fn read_java_string<'a>(reader: &mut Reader<'a>) -> Result<&'a str> {
    let length = reader.u16_be()?;
    utf8(reader.bytes(length.into())?)
}

fn read_text<'a>(reader: &mut Reader<'a>) -> Result<&'a str> {
    utf8(vint::read_bytes(reader)?)
}

fn read_count(reader: &mut Reader<'_>) -> Result<u16> {
    u16::try_from(vint::read(reader)?).map_err(|_| SsTableError::corrupt("too many columns"))
}

fn read_columns<'a>(reader: &mut Reader<'a>) -> Result<Vec<(&'a str, &'a str)>> {
    let mut columns = Vec::new();
    for _ in 0..read_count(reader)? {
        columns.push((read_text(reader)?, read_text(reader)?));
    }
    Ok(columns)
}
