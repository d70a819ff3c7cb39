//! Import errors.

use std::io;
use std::path::{Path, PathBuf};

use cql_lite::types::ValueError;
use helenus_backup::BackupError;
use helenus_platform::codec::CodecError;
use helenus_storage::ErrorKind;

pub(crate) type Result<T, E = ImportError> = std::result::Result<T, E>;

/// The reason an import failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ImportError {
    #[error("cannot {operation} {}: {source}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
    /// The request does not fit the files or the cluster. The message names the remedy.
    #[error("{0}")]
    Rejected(String),
    /// One line per SSTable.
    #[error(
        "{}\nNothing was loaded. Correct or remove these SSTables and repeat the command, which \
         reuses the files that were converted",
        .0.join("\n")
    )]
    Unreadable(Vec<String>),
    #[error("cannot write a converted SSTable: {0}")]
    Output(helenus_storage::Error),
    #[error(
        "{0}\nThe import is incomplete and its tables may hold part of the data; repeat the command"
    )]
    Interrupted(Box<BackupError>),
    #[error("cancelled; repeat the command to resume")]
    Cancelled,
    #[error(transparent)]
    Restore(#[from] BackupError),
}

impl ImportError {
    /// Returns a function that describes the failure of `operation` on `path`.
    pub(crate) fn io(operation: &'static str, path: &Path) -> impl Fn(io::Error) -> ImportError {
        move |source| ImportError::Io { operation, path: path.to_owned(), source }
    }
}

pub(crate) fn rejected<T>(message: String) -> Result<T> {
    Err(ImportError::Rejected(message))
}

/// The reason one SSTable was not converted. The messages follow the name of its `Data.db`.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum SsTableError {
    #[error("is corrupt or truncated: {0}; copy it again, or run `nodetool scrub` on the source")]
    Corrupt(String),
    #[error("is not supported: {0}")]
    Unsupported(String),
    #[error("does not match the table: {0}")]
    Mismatch(String),
    #[error("is unreadable: {component}: {source}")]
    Io { component: &'static str, source: io::Error },
    #[error("cannot be converted: {0}")]
    Output(helenus_storage::Error),
    #[error("was not converted, because the import was cancelled")]
    Cancelled,
}

impl SsTableError {
    pub(crate) fn corrupt(detail: impl Into<String>) -> SsTableError {
        SsTableError::Corrupt(detail.into())
    }

    /// Returns a function that describes a failed read of `component`.
    pub(crate) fn io(component: &'static str) -> impl Fn(io::Error) -> SsTableError {
        move |source| {
            if source.kind() == io::ErrorKind::UnexpectedEof {
                return SsTableError::Corrupt(format!("{component} ends too early"));
            }
            SsTableError::Io { component, source }
        }
    }
}

impl From<CodecError> for SsTableError {
    fn from(error: CodecError) -> SsTableError {
        SsTableError::Corrupt(format!("a record ends where {} is expected", error.expected))
    }
}

impl From<ValueError> for SsTableError {
    fn from(error: ValueError) -> SsTableError {
        SsTableError::Corrupt(format!("invalid key: {error}"))
    }
}

impl From<helenus_storage::Error> for SsTableError {
    /// Blames the input for data that the writer rejects, such as keys that are out of order.
    fn from(error: helenus_storage::Error) -> SsTableError {
        match error.kind() {
            ErrorKind::Invalid | ErrorKind::Corrupt => SsTableError::Corrupt(error.to_string()),
            ErrorKind::TooLarge => SsTableError::Unsupported(error.to_string()),
            _ => SsTableError::Output(error),
        }
    }
}
