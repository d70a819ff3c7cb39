//! Cluster backup to a directory or S3, and restore into a running cluster.
//!
//! The node that receives a command coordinates it. It splits the command into steps, which every
//! node runs on its own data (`steps.rs`). SSTables move directly between the nodes and the
//! repository. docs/format/backup.md specifies the repository and the messages.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `backup` | Flushes, snapshots and uploads, then commits the manifest |
//! | `archive` | Archives the commit log, and restores to a moment with it |
//! | `restore`, `restore_plan` | Verifies a source, creates the schema and imports the SSTables |
//! | `purge_check` | Rejects a merge that could undo purged deletes |
//! | `restore_roles` | Merges the roles of a backup into the cluster's |
//! | `source` | Opens and verifies a backup or a set of snapshots |
//! | `member_source` | Combines snapshots that stay in the members' data directories |
//! | `undrop` | Finds and restores the automatic snapshots of a DROP or TRUNCATE |
//! | `repository`, `lease` | Lists and prunes backups, excluding concurrent operations |
//! | `schedule` | Periodic backups with retention |
//! | `status` | A cached summary of the repository, for the console |
//! | [`manifest`] | The contents of a backup or snapshot, and its quorum coverage |
//! | [`keys`] | The wrapped data keys of encrypted backups and snapshots |
//! | `steps`, `message` | Starts and polls the steps on each node |
//! | `context` | The node's services, and cancellation |
//! | `store` | Object storage: a directory, S3, or the snapshots of members |

mod archive;
mod backup;
mod bulk_load;
pub mod config;
mod context;
mod error;
pub mod keys;
mod lease;
pub mod manifest;
mod member_source;
mod message;
mod purge_check;
mod ranges;
mod repository;
mod restore;
mod restore_plan;
mod restore_roles;
mod schedule;
mod service;
mod source;
mod status;
mod steps;
mod store;
mod undrop;

pub use backup::BackupSummary;
pub use context::{BackupContext, BackupHost};
pub use error::BackupError;
pub use member_source::MemberSnapshot;
pub use repository::{ListedBackup, PruneSummary, restorable_windows};
pub use restore::RestoreSummary;
pub use restore_plan::{RestoreOptions, check_columns};
pub use service::BackupService;
pub use status::RepositoryStatus;
pub use undrop::removal::{Removal, RemovalKind};
pub use undrop::{ListedRemoval, RemovalList, UndropOptions, UndropSummary};

/// The codecs of this crate's private messages and records, for their pinned examples.
pub const CODECS: &[helenus_encoding::Codec] = helenus_encoding::codecs![
    StepRequest: message::StepRequest,
    StepStatus: message::StepStatus,
    SnapshotRequest: store::members::SnapshotRequest,
    SnapshotResponse: store::members::SnapshotResponse,
    ArchivedPoint: archive::archiver::ArchivedPoint,
];
