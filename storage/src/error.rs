//! The storage error type: a kind, a message and a location.
//!
//! | Kind | Meaning | Retry? |
//! | --- | --- | --- |
//! | `Corrupt` | checksum mismatch or malformed data | no |
//! | `Incomplete` | the token range lost data to corruption | after a repair |
//! | `Delayed` | the write is older than tombstones that may be purged | as a new request |
//! | `Io` | a disk operation failed | no |
//! | `DiskFull` | no space left on the device | after space is freed |
//! | `TooManyOpenFiles` | no file descriptor is free | yes, later |
//! | `MemtableFull` | memtables are full and flushing has not caught up | yes, later |
//! | `Closed` | the engine is closed or has failed | after a restart |
//! | `Invalid` | invalid argument or request | no |
//! | `TooLarge` | a value exceeds a named limit | no |
//! | `NotFound` | no such table, file or section | no |
//! | `NewerFormat` | written in a newer format version | with a newer binary |
//! | `MissingKey` | encrypted with a key that is not available | with that key |
//! | `Locked` | another process holds the directory lock | after it exits |
//! | `Overloaded` | too much work is already queued | yes, later |
//!
//! The error is one pointer wide to keep `Result` cheap on hot paths.

use std::borrow::Cow;
use std::error::Error as StdError;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use helenus_platform::codec::CodecError;
use helenus_platform::encryption::KeyError;
use helenus_platform::open_files::is_descriptor_shortage;

use crate::model::TableId;

/// `Result` with this crate's [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The category of an [`Error`]. The module documentation lists which kinds can be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// Checksum mismatch or malformed data.
    Corrupt,
    /// The token range lost data to corruption and has not been repaired yet.
    Incomplete,
    /// The write was requested before the deletion of tombstones that may have been purged.
    Delayed,
    /// A disk operation failed.
    Io,
    /// No space is left on the device.
    DiskFull,
    /// No file descriptor is free. The disk and its files are not at fault.
    TooManyOpenFiles,
    /// The memtables are full and flushing has not caught up.
    MemtableFull,
    /// The engine was closed, or has failed before.
    Closed,
    /// Invalid argument or request.
    Invalid,
    /// A value exceeds a named limit.
    TooLarge,
    /// No such table, file or section.
    NotFound,
    /// The bytes were written by a newer version of the format.
    NewerFormat,
    /// The file is encrypted with a key that is not available. It may well be intact.
    MissingKey,
    /// The directory is in use by another process.
    Locked,
    /// Too much work is already queued.
    Overloaded,
}

impl ErrorKind {
    /// Returns whether the operation lacked disk space or a file descriptor, and may be repeated.
    pub fn is_shortage(self) -> bool {
        matches!(self, ErrorKind::DiskFull | ErrorKind::TooManyOpenFiles)
    }
}

/// The location of a failure.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub enum ErrorLocation {
    /// No location is known.
    #[default]
    Unknown,
    /// An offset in the buffer being decoded.
    Offset(usize),
    /// A file, with an offset if known.
    File {
        /// The file's path.
        path: PathBuf,
        /// Byte offset from the start of the file.
        offset: Option<u64>,
    },
}

/// A failure of the storage engine.
pub struct Error(Box<Inner>);

struct Inner {
    kind: ErrorKind,
    message: Cow<'static, str>,
    location: ErrorLocation,
    /// Display name of the affected table.
    table: Option<Arc<str>>,
    source: Option<Box<dyn StdError + Send + Sync>>,
}

impl Error {
    /// Creates an error. `message` describes the problem or the failed operation.
    pub fn new(kind: ErrorKind, message: impl Into<Cow<'static, str>>) -> Error {
        Error(Box::new(Inner {
            kind,
            message: message.into(),
            location: ErrorLocation::Unknown,
            table: None,
            source: None,
        }))
    }

    /// Creates an [`ErrorKind::Corrupt`] error.
    pub fn corrupt(message: impl Into<Cow<'static, str>>) -> Error {
        Error::new(ErrorKind::Corrupt, message)
    }

    /// Creates an [`ErrorKind::Invalid`] error.
    pub fn invalid(message: impl Into<Cow<'static, str>>) -> Error {
        Error::new(ErrorKind::Invalid, message)
    }

    /// Wraps a failed disk operation on `path`. A full device maps to [`ErrorKind::DiskFull`].
    pub fn io(message: impl Into<Cow<'static, str>>, path: &Path, source: io::Error) -> Error {
        let wrapped = source.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
        let kind = wrapped.map_or_else(|| Error::kind_of(&source), Error::kind);
        Error::new(kind, message).at_file(path, None).caused_by(source)
    }

    fn kind_of(source: &io::Error) -> ErrorKind {
        match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => ErrorKind::DiskFull,
            io::ErrorKind::NotFound => ErrorKind::NotFound,
            _ if is_descriptor_shortage(source) => ErrorKind::TooManyOpenFiles,
            _ => ErrorKind::Io,
        }
    }

    /// Creates an [`ErrorKind::MissingKey`] error for the file at `path`.
    pub fn missing_key(path: &Path, source: KeyError) -> Error {
        let error = Error::new(ErrorKind::MissingKey, "cannot decrypt the data");
        error.at_file(path, None).caused_by(source)
    }

    /// Sets the location.
    #[must_use]
    pub fn at(mut self, location: ErrorLocation) -> Error {
        self.0.location = location;
        self
    }

    /// Sets the location to a file.
    #[must_use]
    pub fn at_file(self, path: &Path, offset: Option<u64>) -> Error {
        self.at(ErrorLocation::File { path: path.to_owned(), offset })
    }

    /// Names the affected table at the start of the message.
    #[must_use]
    pub(crate) fn in_table(mut self, name: Arc<str>) -> Error {
        self.0.table = Some(name);
        self
    }

    /// Sets the source error.
    #[must_use]
    pub fn caused_by(mut self, source: impl Into<Box<dyn StdError + Send + Sync>>) -> Error {
        self.0.source = Some(source.into());
        self
    }

    /// Wraps this error with the operation that failed, keeping its kind and location.
    #[must_use]
    pub fn context(self, message: impl Into<Cow<'static, str>>) -> Error {
        let kind = self.kind();
        let location = self.location().clone();
        Error::new(kind, message).at(location).caused_by(self)
    }

    /// Returns the error's category.
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }

    /// Returns the error's location.
    pub fn location(&self) -> &ErrorLocation {
        &self.0.location
    }
}

impl fmt::Display for ErrorLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ErrorLocation::Unknown => Ok(()),
            ErrorLocation::Offset(offset) => write!(f, " at byte {offset}"),
            ErrorLocation::File { path, offset: None } => write!(f, " in {}", path.display()),
            ErrorLocation::File { path, offset: Some(offset) } => {
                write!(f, " in {} at byte {offset}", path.display())
            }
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(table) = &self.0.table {
            write!(f, "table {table}: ")?;
        }
        write!(f, "{}{}", self.0.message, self.0.location)?;
        match &self.0.source {
            Some(source) => write!(f, ": {source}"),
            None => Ok(()),
        }
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {self}", self.0.kind)
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        Some(self.0.source.as_deref()?)
    }
}

impl From<CodecError> for Error {
    fn from(error: CodecError) -> Error {
        Error::corrupt(error.expected).at(ErrorLocation::Offset(error.offset))
    }
}

const _: () = assert!(size_of::<Error>() == size_of::<usize>());

#[cold]
pub(crate) fn table_not_found(id: TableId) -> Error {
    Error::new(ErrorKind::NotFound, format!("table with id {} not found", id.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn display_includes_operation_location_and_cause() {
        let disk_full = io::Error::from(io::ErrorKind::StorageFull);
        let error = Error::io("writing a segment", Path::new("/d/1.log"), disk_full);
        assert_eq!(error.kind(), ErrorKind::DiskFull);
        let text = error.context("flushing").to_string();
        assert!(
            text.starts_with("flushing in /d/1.log: writing a segment in /d/1.log: "),
            "{text}"
        );
    }

    #[test]
    fn codec_error_keeps_its_offset() {
        let error = Error::from(CodecError { offset: 7, expected: "truncated row" });
        assert_eq!(error.kind(), ErrorKind::Corrupt);
        assert_eq!(error.to_string(), "truncated row at byte 7");
    }
}
