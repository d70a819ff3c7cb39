//! Reads and verifies the header, footer, directory and sections of an SSTable file.

use std::io;
use std::path::Path;

use helenus_platform::checksum::crc32_salted;
use helenus_platform::codec::CodecError;
use helenus_platform::disk::File;
use helenus_platform::encryption::FileCipher;

use super::format::footer::{
    DIRECTORY_BYTES_MAX, FOOTER_BYTES, Footer, FooterError, Section, decode_directory,
};
use super::format::frame::salt;
use super::format::header::{Header, LENGTH_PREFIX_BYTES, VERSION};
use super::properties::SectionError;
use crate::error::{Error, ErrorKind, Result};
use crate::model::SsTableId;

/// Reads regions of an SSTable file, adding the path and section to errors.
pub(super) struct SectionReader<'a> {
    pub path: &'a Path,
    pub file: &'a dyn File,
}

impl SectionReader<'_> {
    /// Converts a decoding error into a corruption error for this file.
    pub(super) fn corrupt(&self, section: &str, offset: u64, error: CodecError) -> Error {
        let CodecError { offset: relative_offset, expected } = error;
        Error::corrupt(format!("SSTable, section {section}, at byte {relative_offset}: {expected}"))
            .at_file(self.path, Some(offset.saturating_add(relative_offset as u64)))
    }

    /// Reads exactly `length` bytes at `offset`.
    pub(super) fn read(&self, section: &str, offset: u64, length: usize) -> Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        self.read_into(section, offset, &mut bytes)?;
        Ok(bytes)
    }

    /// Fills `buffer` with the bytes at `offset`.
    pub(super) fn read_into(&self, section: &str, offset: u64, buffer: &mut [u8]) -> Result<()> {
        self.file.read_exact_at(offset, buffer).map_err(|error| {
            if error.kind() == io::ErrorKind::UnexpectedEof {
                let message = format!("SSTable, section {section}: the file is cut short");
                return Error::corrupt(message).at_file(self.path, Some(offset));
            }
            let message = format!("reading section {section} of an SSTable");
            Error::io(message, self.path, error).at_file(self.path, Some(offset))
        })
    }

    /// Returns the footer, which states the length of the file.
    pub(super) fn footer(&self) -> Result<Footer> {
        let length = self
            .file
            .len()
            .map_err(|e| Error::io("reading the length of an SSTable", self.path, e))?;
        let Some(offset) = length.checked_sub(FOOTER_BYTES as u64) else {
            let message = format!("SSTable, section footer: the file has only {length} bytes");
            return Err(Error::corrupt(message).at_file(self.path, Some(0)));
        };
        let footer = match Footer::decode(&self.read("footer", offset, FOOTER_BYTES)?) {
            Ok(footer) => footer,
            Err(FooterError::Corrupt(error)) => return Err(self.corrupt("footer", offset, error)),
            Err(FooterError::UnsupportedVersion(version)) => {
                let message = format!(
                    "SSTable of format version {version}; this binary reads versions up to {VERSION}"
                );
                return Err(Error::new(ErrorKind::NewerFormat, message).at_file(self.path, None));
            }
        };
        let directory_end = offset.checked_sub(u64::from(footer.directory_length));
        if footer.file_length != length || directory_end != Some(footer.directory_offset) {
            let error = CodecError { offset: 0, expected: "file length does not match the footer" };
            return Err(self.corrupt("footer", offset, error));
        }
        Ok(footer)
    }

    /// Fails unless the file still ends with the `expected` footer.
    pub(super) fn check_footer(&self, expected: &Footer) -> Result<()> {
        if self.footer()? != *expected {
            return Err(Error::corrupt("the file was replaced by another").at_file(self.path, None));
        }
        Ok(())
    }

    /// Returns the header, which must end at or before `limit`.
    pub(super) fn header(&self, limit: u64) -> Result<Header> {
        let corrupt = |error| self.corrupt("header", 0, error);
        let start = self.read("header", 0, LENGTH_PREFIX_BYTES)?;
        let length = Header::length(&start).map_err(corrupt)?;
        if length as u64 > limit {
            return Err(corrupt(CodecError { offset: 12, expected: "invalid header length" }));
        }
        Header::decode(&self.read("header", 0, length)?).map_err(corrupt)
    }

    /// Returns the sections, which must lie between the header and the directory.
    pub(super) fn directory(&self, footer: &Footer, header: &Header) -> Result<Vec<Section>> {
        let offset = footer.directory_offset;
        let corrupt = |error| self.corrupt("directory", offset, error);
        let length = footer.directory_length as usize;
        if length > DIRECTORY_BYTES_MAX {
            return Err(corrupt(CodecError { offset: 0, expected: "directory is too large" }));
        }
        let bytes = self.read("directory", offset, length)?;
        if crc32_salted(salt(&footer.salt_id, offset), &bytes) != footer.directory_crc {
            return Err(corrupt(CodecError { offset: 0, expected: "checksum mismatch" }));
        }
        decode_directory(&bytes, header.encoded_len() as u64, offset).map_err(corrupt)
    }

    /// Reads a whole section and verifies its checksum. Does not decrypt it.
    pub(super) fn section(&self, id: &SsTableId, section: &Section) -> Result<Vec<u8>> {
        let mut bytes = self.read(&section.name, section.offset, section.length as usize)?;
        self.open_section(id, None, section, &mut bytes)?;
        Ok(bytes)
    }

    pub(super) fn section_error(&self, sections: &[Section], (name, error): SectionError) -> Error {
        let section = sections.iter().find(|section| section.name == name);
        self.corrupt(name, section.map_or(0, |section| section.offset), error)
    }

    /// Verifies the stored bytes of a section, and decrypts them in place.
    pub(super) fn open_section<'b>(
        &self,
        id: &SsTableId,
        cipher: Option<&FileCipher>,
        section: &Section,
        bytes: &'b mut [u8],
    ) -> Result<&'b [u8]> {
        if crc32_salted(salt(id, section.offset), bytes) != section.crc {
            let error = CodecError { offset: 0, expected: "checksum mismatch" };
            return Err(self.corrupt(&section.name, section.offset, error));
        }
        let Some(cipher) = cipher else { return Ok(bytes) };
        cipher.open_tagged(section.offset, section.name.as_bytes(), bytes).map_err(|_| {
            let error = CodecError { offset: 0, expected: "authentication failed" };
            self.corrupt(&section.name, section.offset, error)
        })
    }
}

/// Returns the error for a file that was deleted while it was in use.
pub(crate) fn missing_file(path: &Path) -> Error {
    Error::corrupt("missing file").at_file(path, None)
}
