//! Backup and restore errors.

use std::fmt::Display;
use std::time::Duration;

use helenus_cluster::feature_level::UnsupportedLevel;

pub(crate) type Result<T, E = BackupError> = std::result::Result<T, E>;

/// The reason a backup, restore or repository command failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum BackupError {
    #[error("invalid backup URL: {0}")]
    InvalidUrl(&'static str),
    #[error("cannot {operation} {location}: {cause}")]
    Store { operation: &'static str, location: String, cause: String },
    #[error("{location} is corrupt: {detail}")]
    Corrupt { location: String, detail: String },
    #[error("{0} is missing")]
    Missing(String),
    #[error(
        "{0} is in an archive storage class and cannot be read; have the provider restore the \
         repository's objects (S3: RestoreObject, Azure: rehydration), then repeat the command"
    )]
    Archived(String),
    #[error(
        "{location} has format version {version}, but this program reads {supported}: use a \
         matching version"
    )]
    UnsupportedVersion { location: String, version: u32, supported: u32 },
    #[error("{location} {cause}")]
    UnsupportedLevel { location: String, cause: UnsupportedLevel },
    #[error("{0} contains neither a complete backup nor the manifest.json of a snapshot")]
    NoBackup(String),
    #[error("{url} has no backup named {name}; see `helenus backup list`")]
    UnknownBackup { url: String, name: String },
    #[error(
        "{0} is not the same location on this node as on the coordinator: every node must reach \
         it at the same path, for example through NFS"
    )]
    NotShared(String),
    #[error("too few replicas to contain every write acknowledged by a quorum: {gaps}. {remedy}")]
    Incomplete { gaps: String, remedy: String },
    /// The backup exists, and has everything that could be read.
    #[error("backup {name} is incomplete:\n  {}\n{remedy}", .lines.join("\n  "))]
    PartialBackup { name: String, lines: Vec<String>, remedy: &'static str },
    /// The other tables have been restored.
    #[error("restored {restored}, but not {missing}, which backup {name} lacks. {remedy}")]
    PartialRestore { name: String, restored: String, missing: String, remedy: String },
    #[error(
        "the lease {0} was not renewed in time, so a concurrent operation may have ignored it; \
         check the connection to the repository and repeat the command"
    )]
    LeaseExpired(String),
    #[error("the schema or the ring kept changing; repeat the command when they are stable")]
    ClusterChanged,
    /// The request does not fit the source or the cluster. The message names the remedy.
    #[error("{0}")]
    Rejected(String),
    #[error(transparent)]
    CounterId(helenus_platform::BoxError),
    /// One line per failed node.
    #[error("{0}")]
    NodesFailed(String),
    #[error(
        "{cause}\nThe restore is incomplete and its tables may hold part of the data; {remedy}"
    )]
    Interrupted { cause: Box<BackupError>, remedy: String },
    /// The key and the error of each chunk. The restore can try again without them.
    #[error("{} chunks of the commit log archive are missing or corrupt", .0.len())]
    LostChunks(Vec<(String, String)>),
    /// No window has the moment, but one is still growing. It trails the archive by `write_timeout`,
    /// which its backup has recorded.
    #[error("{message}")]
    NotYetArchived { message: String, write_timeout: Duration },
    #[error("cancelled")]
    Cancelled,
    #[error("malformed backup message: {0}")]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Engine(#[from] helenus_storage::Error),
    #[error(transparent)]
    Metadata(#[from] helenus_cluster::error::MetadataError),
}

impl BackupError {
    pub(crate) fn is_corruption(&self) -> bool {
        match self {
            BackupError::Corrupt { .. } => true,
            BackupError::Engine(error) => error.kind() == helenus_storage::ErrorKind::Corrupt,
            _ => false,
        }
    }

    /// Returns whether an object is missing or corrupt, so that repeating the read cannot help.
    pub(crate) fn is_lost(&self) -> bool {
        self.is_corruption() || matches!(self, BackupError::Missing(_))
    }

    pub(crate) fn store(
        operation: &'static str,
        location: impl Display,
        cause: impl Display,
    ) -> BackupError {
        BackupError::Store { operation, location: location.to_string(), cause: cause.to_string() }
    }

    pub(crate) fn corrupt(location: impl Display, detail: impl Display) -> BackupError {
        BackupError::Corrupt { location: location.to_string(), detail: detail.to_string() }
    }
}

/// Locates an error in a JSON file. Its own message can quote the file, which may be a link to a
/// secret.
pub fn describe_invalid_json(error: &serde_json::Error) -> String {
    let problem = if error.is_eof() { "truncated" } else { "unexpected" };
    format!("{problem} JSON at line {}, column {}", error.line(), error.column())
}
