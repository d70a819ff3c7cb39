//! Cluster backup to a directory or an object store, and restore into a running cluster.
//!
//! The node that receives a command coordinates it. It splits the command into steps, which every
//! node runs on its own data (`steps.rs`). SSTables move directly between the nodes and the
//! repository. docs/format/backup.md specifies the repository and the messages.
//!
//! A module imports only from those below it, or to its right.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `service` | The commands, and the dispatch of steps |
//! | `schedule` | Periodic backups with retention |
//! | `status` | A cached summary of the repository, for the console |
//! | `undrop` | Restores the automatic snapshots of a DROP or TRUNCATE |
//! | `restore` | Creates the schema and imports the SSTables |
//! | `restore_roles` | Merges the roles of a backup into the cluster's |
//! | `backup` | Flushes, snapshots and uploads, then commits the manifest |
//! | `space` | Checks that a restore fits on every node |
//! | `verify` | Checks the files of a source, and that its target tables are empty |
//! | `restore_point` | Selects the backup, the schema and the archived chunks for a moment |
//! | `replay` | Stages the chunks' mutations as SSTables, without splitting a transaction |
//! | `choice` | Chooses the cluster, the backup and the moment that a restore means |
//! | `reader` | Reads objects with several requests in flight |
//! | `member_source`, `member_store` | Reads snapshots that stay in the members' data directories |
//! | `auto_snapshot` | Matches the automatic snapshots of different nodes |
//! | `source` | Opens a backup or a set of snapshots |
//! | `rotation` | Selects the share of the reused files that a backup verifies |
//! | `repository` | Lists and prunes backups |
//! | `steps`, `message` | Starts and polls the steps on each node |
//! | `snapshot` | A node's snapshot for a backup, with its log tail |
//! | `downloads` | Keeps a node's downloads and progress, for a repeated restore |
//! | `bulk_load`, `restore_members` | Withdraws views during a load, on the members that it needs |
//! | `archive` | Archives the commit log, and finds the restorable window of each table |
//! | `restore_plan` | Maps the tables of a source to those of the cluster |
//! | `restore_access` | Finds the roles that would gain access to the rows, and keeps their masks |
//! | `purge_check` | Rejects a merge that could undo purged deletes |
//! | `lease` | Excludes concurrent operations on a repository |
//! | [`keys`] | The wrapped data keys of encrypted backups and snapshots |
//! | [`manifest`] | The contents of a backup or snapshot, and its quorum coverage |
//! | `store` | Object storage: a directory, S3, Google Cloud Storage or Azure |
//! | `context` | The node's services, and cancellation |
//! | `upload_memory` | Limits the payload of all uploads of a node |

mod archive;
mod auto_snapshot;
mod backup;
mod bulk_load;
mod choice;
pub mod config;
mod context;
mod downloads;
mod error;
pub mod keys;
mod lease;
pub mod manifest;
mod member_source;
mod member_store;
mod message;
mod order;
mod purge_check;
mod reader;
mod replay;
mod repository;
mod restore;
mod restore_access;
mod restore_members;
mod restore_plan;
mod restore_point;
mod restore_roles;
mod rotation;
mod schedule;
pub mod second_cluster;
mod service;
mod snapshot;
mod source;
mod space;
mod status;
mod steps;
mod store;
mod undrop;
mod upload_memory;
mod verify;

#[cfg(feature = "fault-injection")]
pub use archive::archiver::ARCHIVE_LATENCY;
pub use backup::{BackupSummary, KeyspaceSelection};
pub use context::BackupContext;
pub use error::{BackupError, describe_invalid_json};
pub use manifest::absent::list_names;
pub use manifest::removal::{Removal, RemovalKind};
pub use message::SnapshotPart;
pub use repository::{ListedBackup, ListedWindow, PruneSummary, restorable_windows, table_windows};
pub use restore::RestoreSummary;
pub use restore_plan::{RestoreOptions, check_columns};
pub use service::BackupService;
pub use status::RepositoryStatus;
#[cfg(feature = "simulation")]
pub use store::REMOTE_DIRECTORY;
pub use undrop::{ListedRemoval, RemovalList, UndropOptions, UndropSummary};
pub use upload_memory::{Reservation, UploadMemory};

/// The codecs of this crate's private messages and records, for their pinned examples.
pub const CODECS: &[helenus_platform::encoding::Codec] = helenus_platform::encoding::codecs![
    StepRequest: message::StepRequest,
    StepStatus: message::StepStatus,
    SnapshotRequest: member_store::SnapshotRequest,
    SnapshotResponse: member_store::SnapshotResponse,
    ArchivedPoint: archive::archiver::ArchivedPoint,
];
