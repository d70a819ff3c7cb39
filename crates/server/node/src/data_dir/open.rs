//! Opening and initializing a data directory. crates/server/node/README.md describes the sequence.

use std::error::Error;
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use helenus_cluster::error::MetadataError;
use helenus_cluster::feature_level::UnsupportedLevel;
use helenus_cluster::identity::{Identity, IdentityError};
use helenus_cluster::legacy::is_legacy_level;
use helenus_cluster::metadata::Metadata;
use helenus_cluster::pending_join;
use helenus_platform::BoxError;
use helenus_platform::Platform;
use helenus_platform::disk::{Disk, DiskLock, LOST_AND_FOUND, LockError};
use helenus_storage::Engine;

use crate::config::Config;

/// Entries that a new volume has, or that an interrupted initialization or join may leave.
const INIT_LEFTOVERS: &[&str] = &[
    LOST_AND_FOUND,
    "LOCK",
    "IDENTITY.tmp",
    "admin.sock",
    "metadata",
    INIT_PROGRESS_FILE,
    crate::data_dir::reserve::FILE_NAME,
    pending_join::FILE_NAME,
    pending_join::TEMP_FILE_NAME,
    REJOIN_FILE,
    ABANDONED_DIR,
    AUDIT_DIR,
];
/// The default directory of the audit log, which outlasts a rejoin.
pub const AUDIT_DIR: &str = "audit";

const PASSWORD_FILE_BYTES_MAX: u64 = 4096;
/// Enough for the files and directories of an empty node, with the smallest commit log.
const INIT_FREE_BYTES_MIN: u64 = 256 << 10;

/// Marks a directory whose node must abandon its cluster and join another at the next start.
pub const REJOIN_FILE: &str = "REJOIN";
/// Holds the files of clusters that were initialized by mistake, by cluster id.
pub const ABANDONED_DIR: &str = "abandoned";
/// The file in the data directory that exists while this node still has to run the scripts in
/// `init_dir`. It lists the completed ones, one name per line.
pub const INIT_PROGRESS_FILE: &str = "INIT_SCRIPTS";

/// An error opening a data directory or joining the cluster.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The directory is locked by another process or cannot be locked.
    #[error("{0}")]
    Locked(LockError),
    /// A file system operation failed.
    #[error("{operation} {path}: {source}")]
    Io {
        /// The operation that failed.
        operation: &'static str,
        /// The affected path.
        path: String,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The directory or a file in it is not writable.
    #[error(
        "{source}; the data directory {dir} must be writable: mount its file system \
         read-write, make the node's user the owner of all its contents, or choose \
         another directory with --data-dir"
    )]
    NotWritable {
        /// The data directory.
        dir: String,
        /// The operation that failed.
        source: Box<OpenError>,
    },
    /// The disk is full, and the reserve is missing or too small.
    #[error("{source}; the disk of the data directory {dir} is full: free some space on it")]
    DiskFull {
        /// The data directory.
        dir: String,
        /// The operation that failed.
        source: Box<OpenError>,
    },
    /// A file of the storage engine has a newer format.
    #[error("{source}; use the newer release that wrote the data directory {dir}")]
    NewerFormat {
        /// The data directory.
        dir: String,
        /// The file and its version.
        source: Box<OpenError>,
    },
    /// The path, or one of its ancestors, is a file.
    #[error("cannot use {path} as the data directory: it or a parent is not a directory")]
    NotADirectory {
        /// The configured path.
        path: String,
    },
    /// The directory is neither empty nor a data directory.
    #[error(
        "{path} is not empty and is not a data directory (it has no IDENTITY but contains \
         '{entry}'); choose another directory, or restore the missing file"
    )]
    NotADataDirectory {
        /// The directory.
        path: String,
        /// The name of an unexpected entry.
        entry: String,
    },
    /// The directory belongs to a cluster that has finalized an upgrade to a newer release.
    #[error("the data directory {dir} {cause}")]
    UnsupportedLevel {
        /// The data directory.
        dir: String,
        /// The levels, and the release that is needed.
        cause: UnsupportedLevel,
    },
    /// The directory is too old to be served, and the operator has not asked for its upgrade.
    #[error(
        "the data directory {dir} is at feature level {level}, which this release does not serve. \
         Either upgrade to Helenus 0.11 and run `helenus finalizeupgrade` there first, or take a \
         backup, stop every node, and start them all with cluster.upgrade_all_at_once = true (in \
         an embedded database, set that field of its Config). That cannot be rolled back; see \
         docs/operate/upgrade.md"
    )]
    LegacyLevel {
        /// The data directory.
        dir: String,
        /// Its feature level.
        level: u32,
    },
    /// The identity file is corrupt or has a newer format.
    #[error("{0}")]
    Identity(IdentityError),
    /// The metadata log is corrupt, unreadable or has a newer format.
    #[error("{0}")]
    Metadata(MetadataError),
    /// An automatic snapshot cannot be deferred, or the record of a deferred one is unreadable.
    #[error(
        "cannot keep the data of a TRUNCATE or DROP for its automatic snapshot: {0}; see \
         \"Recover from a startup failure\" in docs/operate/troubleshooting.md"
    )]
    Snapshot(crate::data_dir::snapshots::SnapshotError),
    /// The commit log is corrupt or incomplete.
    #[error(
        "{0}; put back a copy of the file, or start once with --set \
         commit_log.skip_corrupt=true to skip the unreadable records"
    )]
    CommitLogCorrupt(helenus_storage::Error),
    /// A directory of the commit log is missing, or holds another log.
    #[error("the commit log directory {path} {reason}")]
    CommitLogDirectory {
        /// The directory.
        path: String,
        /// The problem and its remedy.
        reason: String,
    },
    /// The storage engine's files are corrupt or unreadable.
    #[error("{0}")]
    Engine(helenus_storage::Error),
    /// A master key cannot be read or is malformed.
    #[error("cannot load {setting}: {cause}")]
    MasterKey {
        /// The configuration key, and its file if it names one.
        setting: String,
        /// The underlying error.
        cause: std::io::Error,
    },
    /// The configured master keys do not unwrap the cluster's data keys.
    #[error("{0}")]
    DataKeys(helenus_platform::encryption::KeyError),
    /// The hint store cannot be opened.
    #[error("hints: {0}")]
    Hints(BoxError),
    /// The TLS certificates cannot be loaded, or this build has no TLS.
    #[error("{0}")]
    Tls(BoxError),
    /// Authentication is enabled, but no client could log in.
    #[error(
        "authentication is enabled, but the cluster has no roles and there is no default password; \
         set auth.superuser_password_file or auth.superuser_password to create the first superuser"
    )]
    NoSuperuserPassword,
    /// The first superuser's password file is unreadable or malformed.
    #[error("cannot read auth.superuser_password_file {path}: {cause}")]
    SuperuserPasswordFile {
        /// The file.
        path: String,
        /// The underlying error.
        cause: std::io::Error,
    },
    /// Gossip, repair or the check for a rollback cannot start.
    #[error(transparent)]
    Service(BoxError),
    /// The node cannot join its cluster. The message gives the cause and the remedy.
    #[error("{0}")]
    Cluster(String),
}

impl OpenError {
    /// Returns the kind of the I/O error that caused this one, if any.
    fn io_kind(&self) -> Option<ErrorKind> {
        let cause: &(dyn Error + 'static) = match self {
            OpenError::Locked(error) => error,
            OpenError::Io { source, .. } => source,
            OpenError::Identity(error) => error,
            OpenError::Metadata(error) => error,
            OpenError::Engine(error) if error.kind() == helenus_storage::ErrorKind::DiskFull => {
                return Some(ErrorKind::StorageFull);
            }
            OpenError::Engine(error) => error,
            _ => return None,
        };
        let mut causes = std::iter::successors(Some(cause), |&cause| cause.source());
        causes.find_map(|cause| cause.downcast_ref::<std::io::Error>()).map(std::io::Error::kind)
    }
}

/// Names the data directory and the remedy if it is read-only, full or from a newer release.
pub fn add_remedy(dir: &Path, error: OpenError) -> OpenError {
    let dir = dir.display().to_string();
    if let OpenError::Engine(cause) = &error
        && cause.kind() == helenus_storage::ErrorKind::NewerFormat
    {
        return OpenError::NewerFormat { dir, source: Box::new(error) };
    }
    match error.io_kind() {
        Some(ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) => {
            OpenError::NotWritable { dir, source: Box::new(error) }
        }
        Some(ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
            OpenError::DiskFull { dir, source: Box::new(error) }
        }
        _ => error,
    }
}

/// Returns a function that converts the failure of `operation` on `path` to [`OpenError::Io`].
pub fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> OpenError {
    let path = path.display().to_string();
    move |source| OpenError::Io { operation, path, source }
}

/// Reads up to `bytes_max` bytes of a file, if it exists.
pub fn read_file(disk: &dyn Disk, path: &Path, bytes_max: u64) -> std::io::Result<Option<Vec<u8>>> {
    if !disk.exists(path)? {
        return Ok(None);
    }
    disk.read_file(path, bytes_max).map(Some)
}

/// Reads a file that holds one line of text, such as a password.
pub fn read_password(disk: &dyn Disk, path: &Path) -> std::io::Result<String> {
    let bytes = disk.read_file(path, PASSWORD_FILE_BYTES_MAX)?;
    let text = helenus_config::text::decode(&bytes).map_err(std::io::Error::other)?;
    let password = text.trim_end_matches(['\r', '\n']);
    if password.is_empty() || password.contains(['\n', '\0']) {
        return Err(std::io::Error::other("expected one non-empty line of UTF-8 text"));
    }
    Ok(password.to_owned())
}

/// A data directory locked by this process.
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct LockedDirectory {
    pub lock: Box<dyn DiskLock>,
    /// Monotonic time at which opening started.
    pub started_at: Duration,
}

/// The identity and metadata stored in a data directory.
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct DirectoryState {
    pub identity: Identity,
    pub metadata: Metadata,
}

/// Creates `dir` and its missing ancestors, syncing each parent. Otherwise a power loss could drop
/// the directory along with the synced files in it.
fn create_dir_durably(disk: &dyn Disk, dir: &Path) -> std::io::Result<()> {
    let is_missing = |dir: &&Path| !dir.as_os_str().is_empty() && !disk.exists(dir).unwrap_or(true);
    let missing_dirs: Vec<&Path> = dir.ancestors().take_while(is_missing).collect();
    disk.create_dir_all(dir)?;
    for parent in missing_dirs.iter().rev().filter_map(|dir| dir.parent()) {
        let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
        disk.sync_dir(parent)?;
    }
    Ok(())
}

/// Fails if `dir` has no identity yet, and its disk has no room to initialize it. Creates nothing.
pub fn check_space_to_initialize(disk: &dyn Disk, dir: &Path) -> Result<(), OpenError> {
    // Other failures are left to the operations that follow, which explain them better.
    if disk.exists(&dir.join("IDENTITY")).unwrap_or(true) {
        return Ok(());
    }
    let exists = |path: &&Path| disk.exists(path).unwrap_or(false);
    let existing_dir = dir.ancestors().find(exists).unwrap_or(Path::new("."));
    // Some virtual file systems report no size at all.
    let has_size = disk.total_bytes(existing_dir).is_ok_and(|bytes| bytes > 0);
    if has_size && disk.free_bytes(existing_dir).is_ok_and(|bytes| bytes < INIT_FREE_BYTES_MIN) {
        return Err(io_error("cannot initialize", dir)(ErrorKind::StorageFull.into()));
    }
    Ok(())
}

/// Fails if a file of the storage engine has a newer format. Changes nothing.
///
/// A newer release raises the feature level before it writes such a file, so this is a second line
/// of defense. A server does without it, because it would read a large manifest twice.
pub fn check_engine_formats(platform: &Platform, config: &Config) -> Result<(), OpenError> {
    let dir = config.data_dir.join("engine");
    let log_dir = crate::data_dir::commit_log_dir::path(config);
    Engine::check_formats(platform.disk.clone(), &dir, &log_dir).map_err(OpenError::Engine)
}

/// Creates and locks the data directory, and loads its identity if it has one.
pub fn lock_directory(
    platform: &Platform,
    config: &Config,
) -> Result<(LockedDirectory, Option<Identity>), OpenError> {
    let started_at = platform.clock.monotonic();
    let disk = platform.disk.as_ref();
    let dir = &config.data_dir;
    if let Err(error) = create_dir_durably(disk, dir) {
        if matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::NotADirectory) {
            return Err(OpenError::NotADirectory { path: dir.display().to_string() });
        }
        return Err(io_error("cannot create", dir)(error));
    }
    let lock = disk.lock(&dir.join("LOCK"), "helenus").map_err(OpenError::Locked)?;
    let identity = Identity::load(disk, dir).map_err(OpenError::Identity)?;
    if let Some(identity) = &identity {
        let result = identity.required_level.check(config.supported_level);
        result.map_err(|cause| level_error(config, cause))?;
        check_upgrade_is_requested(config, identity.required_level.level)?;
    }
    crate::data_dir::commit_log_dir::check(
        disk,
        config,
        identity.as_ref().map(|identity| identity.host_id),
    )?;
    Ok((LockedDirectory { lock, started_at }, identity))
}

fn check_upgrade_is_requested(config: &Config, level: u32) -> Result<(), OpenError> {
    if is_legacy_level(level) && !config.cluster.upgrade_all_at_once {
        return Err(OpenError::LegacyLevel { dir: config.data_dir.display().to_string(), level });
    }
    Ok(())
}

fn level_error(config: &Config, cause: UnsupportedLevel) -> OpenError {
    OpenError::UnsupportedLevel { dir: config.data_dir.display().to_string(), cause }
}

/// Revokes the access of other users to `dir`. It must be known to be a data directory, so that a
/// mistyped path does not change the mode of an unrelated one.
pub(crate) fn make_private(disk: &dyn Disk, dir: &Path) -> Result<(), OpenError> {
    let Err(error) = disk.make_private(dir) else { return Ok(()) };
    // The root of a volume often belongs to another user. Its entries can still be private.
    tracing::warn!(
        dir = %dir.display(), %error,
        "cannot make the data directory private, so other users may list it or, if it is writable \
         for them, delete its files; make the node's user its owner, or use a subdirectory"
    );
    let entries = disk.list(dir).map_err(io_error("cannot list", dir))?;
    for entry in entries.iter().filter(|entry| entry.name != LOST_AND_FOUND) {
        let path = dir.join(&entry.name);
        if let Err(error) = disk.make_private(&path) {
            tracing::warn!(
                path = %path.display(), %error,
                "other users may read this part of the data directory; make the node's user its owner"
            );
        }
    }
    Ok(())
}

/// Opens the metadata log of an initialized directory.
pub fn read_metadata(
    platform: &Platform,
    config: &Config,
    identity: Identity,
) -> Result<DirectoryState, OpenError> {
    let metadata = Metadata::open(
        platform.disk.clone(),
        platform.clock.clone(),
        &config.data_dir.join("metadata"),
        identity.cluster_id,
        identity.host_id,
        identity.metadata_epoch,
        config.supported_level,
    );
    let metadata = metadata.map_err(|error| match error {
        // The identity is behind if the node stopped before it applied a finalization.
        MetadataError::UnsupportedLevel(cause) => level_error(config, cause),
        error => OpenError::Metadata(error),
    })?;
    // The identity is ahead of the log if the upgrade was interrupted.
    if metadata.needs_upgrade() {
        check_upgrade_is_requested(config, metadata.state().feature_level)?;
    }
    Ok(DirectoryState { identity, metadata })
}

/// Prepares a directory without an identity by recreating an empty metadata directory. Fails if it
/// contains anything but leftovers of an interrupted initialization.
pub fn prepare_empty_directory(platform: &Platform, config: &Config) -> Result<(), OpenError> {
    let disk = platform.disk.as_ref();
    let dir = &config.data_dir;
    let entries = disk.list(dir).map_err(io_error("cannot list", dir))?;
    if let Some(unexpected_entry) =
        entries.iter().find(|e| !INIT_LEFTOVERS.contains(&e.name.as_str()))
    {
        let path = dir.display().to_string();
        let entry = unexpected_entry.name.clone();
        return Err(OpenError::NotADataDirectory { path, entry });
    }
    make_private(disk, dir)?;
    if entries.iter().any(|entry| entry.name == INIT_PROGRESS_FILE) {
        let path = dir.join(INIT_PROGRESS_FILE);
        disk.remove(&path).map_err(io_error("cannot remove", &path))?;
    }
    let metadata_dir = dir.join("metadata");
    if entries.iter().any(|entry| entry.name == "metadata") {
        disk.remove_dir_all(&metadata_dir).map_err(io_error("cannot remove", &metadata_dir))?;
    }
    disk.create_dir_all(&metadata_dir).map_err(io_error("cannot create", &metadata_dir))
}

/// Completes initialization by writing the identity file. It is written last, so that an
/// interrupted initialization starts over.
pub fn commit_identity(
    platform: &Platform,
    config: &Config,
    identity: Identity,
    metadata: Metadata,
) -> Result<DirectoryState, OpenError> {
    let disk = platform.disk.as_ref();
    let dir = &config.data_dir;
    disk.sync_dir(dir).map_err(io_error("cannot sync", dir))?;
    identity.store(disk, dir).map_err(OpenError::Identity)?;
    pending_join::remove(disk, dir).map_err(io_error("cannot clean up", dir))?;
    Ok(DirectoryState { identity, metadata })
}
