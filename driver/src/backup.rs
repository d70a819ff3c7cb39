//! Backup, restore and undrop for an embedded database.
//!
//! A repository is a directory, in the format of the server's `helenus backup`. A backup of an
//! embedded database can therefore be restored into a cluster, and the reverse. S3 needs the server.
//!
//! ```
//! use helenus_driver::backup::Restore;
//! use helenus_driver::blocking::Session;
//!
//! # fn main() -> helenus_driver::Result<()> {
//! # let dir = std::env::temp_dir().join(format!("helenus-doc-backup-{}", std::process::id()));
//! let session = Session::open(dir.join("data"))?;
//! session.query("CREATE KEYSPACE app WITH replication = \
//!     {'class': 'SimpleStrategy', 'replication_factor': 1}", ())?;
//! session.query("CREATE TABLE app.todo (id int PRIMARY KEY, what text)", ())?;
//! session.query("INSERT INTO app.todo (id, what) VALUES (1, 'buy milk')", ())?;
//! session.backup(dir.join("backups"))?;
//!
//! let copy = Session::open(dir.join("copy"))?;
//! copy.restore(Restore::new(dir.join("backups")))?;
//! assert_eq!(copy.query("SELECT what FROM app.todo", ())?.one::<(&str,)>()?.0, "buy milk");
//!
//! // Undoing a DROP or TRUNCATE needs no backup.
//! session.query("DROP TABLE app.todo", ())?;
//! session.undrop("app.todo")?;
//! assert_eq!(session.query("SELECT what FROM app.todo", ())?.one::<(&str,)>()?.0, "buy milk");
//! # session.close()?;
//! # copy.close()?;
//! # drop(std::fs::remove_dir_all(&dir));
//! # Ok(())
//! # }
//! ```
//!
//! Each operation runs on its own thread. It continues if its future is dropped, and stops when the
//! session closes.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use helenus_backup::{BackupError, BackupService, RestoreOptions, UndropOptions};
pub use helenus_backup::{
    BackupSummary, ListedBackup, ListedRemoval, ListedWindow, PruneSummary, RemovalKind,
    RestoreSummary, UndropSummary,
};
use helenus_jobs::task::Task;
use helenus_platform::channel::bounded;
use helenus_platform::runtime::block_on;

use crate::error::{Error, ErrorKind, Result};
use crate::{Session, blocking};

/// The options of [`Session::restore`]. The methods match the options of `helenus restore`.
#[derive(Clone, Debug)]
#[must_use]
pub struct Restore {
    repository: PathBuf,
    options: RestoreOptions,
}

impl Restore {
    /// Selects everything in the directory `repository`: this database's latest backup, or the newest
    /// moment of another database.
    pub fn new(repository: impl Into<PathBuf>) -> Self {
        Restore { repository: repository.into(), options: RestoreOptions::default() }
    }

    /// Selects the backup with this [name](ListedBackup::name).
    pub fn backup(mut self, name: impl Into<String>) -> Self {
        self.options.backup = Some(name.into());
        self
    }

    /// Considers only the backups of this database, whose id ends their names, like `--cluster`.
    pub fn cluster(mut self, id: impl Into<String>) -> Self {
        self.options.cluster = Some(id.into());
        self
    }

    /// Accepts an incomplete backup, like `--partial`. Rows may then be missing.
    pub fn partial(mut self) -> Self {
        self.options.partial = true;
        self
    }

    /// Accepts the backup of a cluster that required a login, which this database does not.
    pub fn allow_weaker_authentication(mut self) -> Self {
        self.options.allow_weaker_authentication = true;
        self
    }

    /// Restores to this moment, with the commit log archive.
    ///
    /// The database must have been archiving to the repository: set `backup.url` in its
    /// [`Config`](crate::Config). The window opens with the first backup.
    ///
    /// ```
    /// use std::time::{Duration, SystemTime};
    ///
    /// use helenus_driver::backup::Restore;
    /// use helenus_driver::{Config, Session};
    ///
    /// # let dir = std::env::temp_dir().join(format!("helenus-doc-at-{}", std::process::id()));
    /// # helenus_driver::wait(async {
    /// let repository = dir.join("backups");
    /// let mut config = Config::default();
    /// config.backup.url = repository.display().to_string();
    /// let session = Session::builder().config(config).open(dir.join("data")).await?;
    /// # session.query("CREATE KEYSPACE app WITH replication = \
    /// #     {'class': 'SimpleStrategy', 'replication_factor': 1}", ()).await?;
    /// # session.query("CREATE TABLE app.todo (id int PRIMARY KEY, what text)", ()).await?;
    /// session.backup(&repository).await?;
    /// session.query("INSERT INTO app.todo (id, what) VALUES (1, 'buy milk')", ()).await?;
    /// let before = SystemTime::now();
    /// std::thread::sleep(Duration::from_millis(10));
    /// session.query("DELETE FROM app.todo WHERE id = 1", ()).await?;
    ///
    /// session.restore(Restore::new(&repository).at(before).only("app.todo").replace()).await?;
    /// assert_eq!(session.query("SELECT what FROM app.todo", ()).await?.len(), 1);
    /// # session.close().await }).unwrap();
    /// # drop(std::fs::remove_dir_all(&dir));
    /// ```
    pub fn at(mut self, moment: SystemTime) -> Self {
        // A moment that saturates is outside every window, and is rejected as such.
        let micros = moment.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros();
        self.options.at_micros = Some(i64::try_from(micros).unwrap_or(i64::MAX));
        self
    }

    /// Restores only this keyspace or `keyspace.table`.
    pub fn only(mut self, name: impl Into<String>) -> Self {
        self.options.only = Some(name.into());
        self
    }

    /// Gives a new name to what [`Restore::only`] selects, like `--as`.
    pub fn rename(mut self, name: impl Into<String>) -> Self {
        self.options.rename = Some(name.into());
        self
    }

    /// Creates missing keyspaces with one replica, whatever data centers the backup names.
    pub fn single_replica(mut self) -> Self {
        self.options.replication_factor = Some(1);
        self
    }

    /// Merges into tables that are not empty. Their newer writes and deletes remain.
    pub fn force(mut self) -> Self {
        self.options.force = true;
        self
    }

    /// Replaces the rows and definitions of existing tables, after the usual automatic snapshot.
    pub fn replace(mut self) -> Self {
        self.options.replace = true;
        self
    }

    /// Accepts that deleted rows return if a table has purged their tombstones.
    pub fn allow_resurrection(mut self) -> Self {
        self.options.allow_resurrection = true;
        self
    }

    /// Accepts that roles may read the rows through grants on a keyspace or table that the rows do
    /// not come from. Only a database that has been served with authentication has roles.
    pub fn allow_readers(mut self) -> Self {
        self.options.allow_readers = true;
        self
    }
}

/// The options of [`Session::undrop`]. A string converts to it: a dropped keyspace, or the
/// `keyspace.table` of a dropped or truncated table. The methods match the options of
/// `helenus undrop`.
#[derive(Clone, Debug)]
#[must_use]
pub struct Undrop(UndropOptions);

impl<T: Into<String>> From<T> for Undrop {
    fn from(name: T) -> Self {
        Undrop(UndropOptions { name: name.into(), ..UndropOptions::default() })
    }
}

impl Undrop {
    /// Selects the statement with this [snapshot](ListedRemoval::snapshot) instead of the latest.
    pub fn snapshot(mut self, tag: impl Into<String>) -> Self {
        self.0.snapshot = Some(tag.into());
        self
    }

    /// Restores the keyspace or table under another name, like `--as`.
    pub fn rename(mut self, name: impl Into<String>) -> Self {
        self.0.rename = Some(name.into());
        self
    }

    /// Merges into a table that was created again and is not empty.
    pub fn force(mut self) -> Self {
        self.0.force = true;
        self
    }

    /// Discards the rows that were written since, after the usual automatic snapshot.
    pub fn replace(mut self) -> Self {
        self.0.replace = true;
        self
    }

    /// Accepts that deleted rows return if a table has purged their tombstones.
    pub fn allow_resurrection(mut self) -> Self {
        self.0.allow_resurrection = true;
        self
    }

    /// Accepts that roles may read the rows through grants on a keyspace or table that the rows do
    /// not come from. Only a database that has been served with authentication has roles.
    pub fn allow_readers(mut self) -> Self {
        self.0.allow_readers = true;
        self
    }
}

/// These methods need a session from [`Session::open`], and fail with [`ErrorKind::Invalid`] on any
/// other. See the [module](self) for examples.
impl Session {
    /// Backs up the database to the directory `repository`, which is created if necessary. Only the
    /// files that it lacks are copied, and writes continue meanwhile.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Storage`] if the directory cannot be written, or if some data is unreadable. The
    /// backup then has the rest.
    pub async fn backup(&self, repository: impl AsRef<Path>) -> Result<BackupSummary> {
        let url = directory_url(repository.as_ref())?;
        self.run_backup_task(|backups, task| async move { backups.backup(&url, None, &task).await })
            .await
    }

    /// Lists the backups in the directory `repository`, oldest first.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the directory does not exist.
    pub async fn list_backups(&self, repository: impl AsRef<Path>) -> Result<Vec<ListedBackup>> {
        let url = directory_url(repository.as_ref())?;
        self.run_backup_task(|backups, task| async move { backups.list(&url, &task).await }).await
    }

    /// Deletes all but the newest `keep` backups of this database in the directory `repository`.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if `keep` is 0 or the directory does not exist.
    pub async fn prune_backups(
        &self,
        repository: impl AsRef<Path>,
        keep: usize,
    ) -> Result<PruneSummary> {
        if keep == 0 {
            return Err(Error::new(ErrorKind::Invalid, "a prune must keep at least one backup"));
        }
        let url = directory_url(repository.as_ref())?;
        self.run_backup_task(|backups, task| async move { backups.prune(&url, keep, &task).await })
            .await
    }

    /// Verifies a backup, creates its missing keyspaces and tables, and loads its rows.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if there is no such backup, or a table is incompatible, is not empty
    /// or [may have purged deletes](Restore::allow_resurrection).
    /// After [`ErrorKind::Failed`], the tables may hold part of the data.
    pub async fn restore(&self, restore: Restore) -> Result<RestoreSummary> {
        let urls = vec![directory_url(&restore.repository)?];
        let options = RestoreOptions { urls, ..restore.options };
        self.run_backup_task(|backups, task| async move { backups.restore(&options, &task).await })
            .await
    }

    /// Undoes a DROP or TRUNCATE from its automatic snapshot. Rows written since are kept.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if there is no snapshot, and the errors of [`Session::restore`].
    pub async fn undrop(&self, undrop: impl Into<Undrop>) -> Result<UndropSummary> {
        let Undrop(options) = undrop.into();
        self.run_backup_task(|backups, task| async move { backups.undrop(&options, &task).await })
            .await
    }

    /// Lists the statements that [`Session::undrop`] can undo, oldest first.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Storage`] if the snapshots cannot be listed.
    pub async fn list_removals(&self) -> Result<Vec<ListedRemoval>> {
        let list = self
            .run_backup_task(
                |backups, task| async move { backups.list_removals(None, &task).await },
            )
            .await?;
        match list.skipped_nodes.into_iter().next() {
            Some(reason) => Err(Error::new(ErrorKind::Storage, reason)),
            None => Ok(list.removals),
        }
    }

    /// Runs the future that `start` returns on a thread that may block.
    async fn run_backup_task<T, F>(
        &self,
        start: impl FnOnce(Arc<BackupService>, Task) -> F,
    ) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = std::result::Result<T, BackupError>> + Send + 'static,
    {
        let Some(embedded) = self.as_embedded() else {
            let message = "a cluster is backed up and restored with the `helenus` command";
            return Err(Error::new(ErrorKind::Invalid, message));
        };
        let node = embedded.persistent_node()?.managed();
        let work = Box::pin(start(node.backups.clone(), Task::detached()));
        let (sender, mut receiver) = bounded(1);
        // The caller may have stopped waiting.
        let reply = async move { drop(sender.try_send(work.await)) };
        node.supervisor
            .spawn_worker("helenus-backup", node.supervisor.cancel_on_stop(Box::pin(reply)));
        let Some(result) = receiver.recv().await else {
            let message = "the database closed before the operation completed";
            return Err(Error::new(ErrorKind::Closed, message));
        };
        result.map_err(backup_error)
    }
}

impl blocking::Session {
    /// Blocking version of [`Session::backup`].
    ///
    /// # Errors
    ///
    /// Returns the same errors as the async version.
    pub fn backup(&self, repository: impl AsRef<Path>) -> Result<BackupSummary> {
        block_on(self.session.backup(repository))
    }

    /// Blocking version of [`Session::list_backups`].
    ///
    /// # Errors
    ///
    /// Returns the same errors as the async version.
    pub fn list_backups(&self, repository: impl AsRef<Path>) -> Result<Vec<ListedBackup>> {
        block_on(self.session.list_backups(repository))
    }

    /// Blocking version of [`Session::prune_backups`].
    ///
    /// # Errors
    ///
    /// Returns the same errors as the async version.
    pub fn prune_backups(&self, repository: impl AsRef<Path>, keep: usize) -> Result<PruneSummary> {
        block_on(self.session.prune_backups(repository, keep))
    }

    /// Blocking version of [`Session::restore`].
    ///
    /// # Errors
    ///
    /// Returns the same errors as the async version.
    pub fn restore(&self, restore: Restore) -> Result<RestoreSummary> {
        block_on(self.session.restore(restore))
    }

    /// Blocking version of [`Session::undrop`].
    ///
    /// # Errors
    ///
    /// Returns the same errors as the async version.
    pub fn undrop(&self, undrop: impl Into<Undrop>) -> Result<UndropSummary> {
        block_on(self.session.undrop(undrop))
    }

    /// Blocking version of [`Session::list_removals`].
    ///
    /// # Errors
    ///
    /// Returns the same errors as the async version.
    pub fn list_removals(&self) -> Result<Vec<ListedRemoval>> {
        block_on(self.session.list_removals())
    }
}

fn directory_url(path: &Path) -> Result<String> {
    let invalid = |reason: &str| {
        Error::new(ErrorKind::Invalid, format!("invalid backup directory: {reason}"))
    };
    // The path is not quoted, since a URL might contain credentials.
    if path.to_string_lossy().contains("://") {
        return Err(invalid("expected a path; only the server supports S3"));
    }
    let path = std::path::absolute(path).map_err(|error| invalid(&error.to_string()))?;
    path.into_os_string().into_string().map_err(|_| invalid("the path is not UTF-8"))
}

fn backup_error(error: BackupError) -> Error {
    let kind = match &error {
        BackupError::InvalidUrl(_)
        | BackupError::NoBackup(_)
        | BackupError::UnknownBackup { .. }
        | BackupError::Incomplete { .. }
        | BackupError::Rejected(_) => ErrorKind::Invalid,
        BackupError::Store { .. }
        | BackupError::Corrupt { .. }
        | BackupError::Missing(_)
        | BackupError::PartialBackup { .. }
        | BackupError::UnsupportedVersion { .. }
        | BackupError::UnsupportedLevel { .. }
        | BackupError::Engine(_) => ErrorKind::Storage,
        _ => ErrorKind::Failed,
    };
    Error::with_source(kind, error.to_string(), error)
}
