//! `Scylla.db`: tagged sections, which tell whether the other files are encrypted and intact.

use helenus_platform::checksum::crc32;
use helenus_platform::codec::Reader;
use helenus_platform::disk::Disk;

use super::component::Component;
use super::{COMPRESSION_INFO, Descriptor, REWRITE, Result, SCYLLA, STATISTICS};
use crate::error::SsTableError;

const ATTRIBUTES_SECTION: u32 = 3;
const DIGESTS_SECTION: u32 = 12;
const ENCRYPTION_ATTRIBUTE: &[u8] = b"scylla_encryption_options";
/// The files that have no checksum of their own, by their numbers in the section of digests.
const UNCHECKED_FILES: [(u32, &str); 2] = [(1, COMPRESSION_INFO), (8, STATISTICS)];

#[derive(Default)]
pub(super) struct ScyllaMetadata {
    is_encrypted: bool,
    /// The CRC-32 of each of [`UNCHECKED_FILES`]. Only recent releases record them.
    digests: [Option<u32>; 2],
}

impl ScyllaMetadata {
    /// Returns empty metadata if there is no such file, and `None` if it is malformed.
    pub(super) fn read(disk: &dyn Disk, input: &Descriptor) -> Result<Option<ScyllaMetadata>> {
        match input.read_optional(disk, SCYLLA).map_err(SsTableError::io(SCYLLA))? {
            Some(file) => Ok(ScyllaMetadata::decode(&file)),
            None => Ok(Some(ScyllaMetadata::default())),
        }
    }

    fn decode(file: &[u8]) -> Option<ScyllaMetadata> {
        let mut metadata = ScyllaMetadata::default();
        let mut reader = Reader::new(file);
        let mut has_checksum = false;
        for _ in 0..reader.u32_be().ok()? {
            let tag = reader.u32_be().ok()?;
            let section = Reader::new(read_bytes(&mut reader)?);
            match tag {
                ATTRIBUTES_SECTION => metadata.decode_attributes(section)?,
                DIGESTS_SECTION => metadata.decode_digests(section)?,
                _ => {}
            }
            has_checksum |= tag == DIGESTS_SECTION;
        }
        let sections = file.get(..reader.position())?;
        if has_checksum && reader.u32_be().ok()? != crc32(sections) {
            return None;
        }
        reader.is_empty().then_some(metadata)
    }

    fn decode_attributes(&mut self, mut section: Reader<'_>) -> Option<()> {
        for _ in 0..section.u32_be().ok()? {
            self.is_encrypted |= read_bytes(&mut section)? == ENCRYPTION_ATTRIBUTE;
            read_bytes(&mut section)?;
        }
        section.is_empty().then_some(())
    }

    fn decode_digests(&mut self, mut section: Reader<'_>) -> Option<()> {
        for _ in 0..section.u32_be().ok()? {
            let number = section.u32_be().ok()?;
            let digest = section.u32_be().ok()?;
            if let Some(index) = UNCHECKED_FILES.iter().position(|(known, _)| *known == number) {
                *self.digests.get_mut(index)? = Some(digest);
            }
        }
        section.is_empty().then_some(())
    }

    /// Rejects an SSTable that is encrypted, or whose files do not match their digests.
    pub(super) fn check(&self, disk: &dyn Disk, input: &Descriptor) -> Result<()> {
        if self.is_encrypted {
            return Err(SsTableError::Unsupported(format!(
                "ScyllaDB encrypted it; use `helenus migrate` or, on the source, alter the table \
                 WITH scylla_encryption_options = {{'key_provider': 'none'}}, {REWRITE}"
            )));
        }
        for ((_, name), digest) in UNCHECKED_FILES.into_iter().zip(self.digests) {
            if let Some(digest) = digest
                && Component::open(disk, input, name)?.checksum()? != digest
            {
                return Err(SsTableError::corrupt(format!("{name} does not match {SCYLLA}")));
            }
        }
        Ok(())
    }
}

/// Reads a 32-bit length and that many bytes.
fn read_bytes<'a>(reader: &mut Reader<'a>) -> Option<&'a [u8]> {
    let length = reader.u32_be().ok()?;
    reader.bytes(length as usize).ok()
}
