//! Snapshot errors.

use std::path::{Path, PathBuf};

use helenus_cluster::identity::IdentityError;
use helenus_platform::disk::LockError;

use super::TAG_CHARS_MAX;
use super::manifest::VERSION;

pub(crate) type Result<T> = std::result::Result<T, SnapshotError>;

/// An error creating, reading, deleting or restoring a snapshot.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum SnapshotError {
    #[error("snapshot: {operation} {}: {source}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: std::io::Error },
    #[error(
        "invalid snapshot name '{0}': use 1 to {TAG_CHARS_MAX} letters, digits, '_', '-' or '.', \
         not starting with a dot"
    )]
    InvalidTag(String),
    #[error("Snapshot {0} already exists.")]
    AlreadyExists(String),
    #[error("Snapshot {0} does not exist.")]
    NotFound(String),
    #[error("{} is corrupt: {detail}", path.display())]
    Corrupt { path: PathBuf, detail: String },
    #[error(
        "{} has format version {version}, but this program reads up to {VERSION}: use a newer \
         version",
        path.display()
    )]
    UnsupportedVersion { path: PathBuf, version: u32 },
    #[error("{} has no IDENTITY", .0.display())]
    MissingIdentity(PathBuf),
    #[error("{} has {actual} bytes, but the manifest records {expected}", path.display())]
    WrongLength { path: PathBuf, actual: u64, expected: u64 },
    #[error("the snapshot has files for {keyspace}.{table} (id {id}), which is not in its schema")]
    UnknownTable { keyspace: String, table: String, id: u32 },
    #[error(
        "{} is not empty, it contains '{entry}': restore into an empty directory, then replace \
         the old one with it",
        dir.display()
    )]
    NotEmpty { dir: PathBuf, entry: String },
    #[error(transparent)]
    Locked(#[from] LockError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Metadata(#[from] helenus_cluster::error::MetadataError),
    #[error(transparent)]
    Engine(#[from] helenus_storage::Error),
}

pub(super) fn io_error(
    operation: &'static str,
    path: &Path,
    source: std::io::Error,
) -> SnapshotError {
    SnapshotError::Io { operation, path: path.to_owned(), source }
}
