//! Encryption at rest on one node: loads the master keys, follows the cluster's data keys, and
//! rewrites older files.
//!
//! The keyring travels with the node's [`Disk`], and each format encrypts its own files.
//! `helenus_cluster::encryption` decides when the data keys change.

mod key_command;
mod master_key;
mod status;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use helenus_backup::BackupService;
use helenus_cluster::encryption::{KeyStep, members_without, plan};
use helenus_cluster::state::ClusterState;
use helenus_gossip::HostId;
use helenus_jobs::task::Task;
use helenus_platform::backoff::Backoff;
use helenus_platform::disk::Disk;
use helenus_platform::encryption::{KeyError, KeyId, Keyring, active_key};
use helenus_platform::runtime::Supervisor;
use helenus_request::error::Error;
use helenus_telemetry::Registry;

pub use master_key::with_keyring;
pub use status::EncryptionReport;

use crate::data_dir::maintenance::{MaintenanceError, StorageMaintenance};
use crate::data_dir::store::LocalStore;

/// How long the only member of a cluster waits for its master key to take effect before it serves.
const ACTIVATION_WAIT: Duration = Duration::from_secs(15);
const REWRAP_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Unwraps the data keys of `state`, and returns the keyring if it must then install them.
///
/// A joining node replays entries from before its registration, whose master key may be retired.
/// It stores no data until it is a member, so it skips those.
pub(crate) fn unlock<'a>(
    disk: &'a dyn Disk,
    state: &ClusterState,
    host: HostId,
) -> Result<Option<&'a Keyring>, KeyError> {
    let keys = &state.encryption.data_keys.0;
    if keys.is_empty() {
        return Ok(None);
    }
    let result = disk.keyring().ok_or(KeyError::NoMasterKey).and_then(|keyring| {
        for key in keys {
            keyring.import(key)?;
        }
        Ok(Some(keyring))
    });
    if result.is_err() && state.members.get(&host).is_none() {
        return Ok(None);
    }
    result
}

/// Turns encryption on, rotates its keys, and reports what is left unencrypted.
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct EncryptionService {
    pub disk: Arc<dyn Disk>,
    pub data_dir: PathBuf,
    pub store: Arc<LocalStore>,
    pub maintenance: Arc<StorageMaintenance>,
    pub backups: Arc<BackupService>,
    /// `backup.url`.
    pub backup_url: String,
    pub tasks: Supervisor,
}

impl EncryptionService {
    /// Registers the gauges that show how far encryption has come.
    pub fn register_metrics(&self, registry: &Registry) {
        let disk = self.disk.clone();
        registry.callback(
            "helenus_encryption_enabled",
            "Whether new files are encrypted.",
            move || vec![(Vec::new(), f64::from(u8::from(active_key(&*disk).is_some())))],
        );
        let store = Arc::downgrade(&self.store);
        registry.callback(
            "helenus_unencrypted_sstables",
            "Live SSTables that are not encrypted.",
            move || {
                let count = store.upgrade().map(|store| store.engine.unencrypted_sstable_count());
                vec![(Vec::new(), count.unwrap_or(0) as f64)]
            },
        );
    }

    /// Spawns the tasks, unless the node neither has nor had a master key.
    pub fn start(self: &Arc<Self>) {
        let tasks = &self.tasks;
        if self.master_key().is_some() || self.is_step_due() {
            tasks.spawn("master key", tasks.cancel_on_stop(Box::pin(self.clone().take_steps())));
        }
        let Some(master_key) = self.master_key() else { return };
        let rewrap = Box::pin(self.clone().rewrap_copies());
        tasks.spawn_worker("helenus-keys", tasks.cancel_on_stop(rewrap));
        let state = self.store.metadata.state();
        if state.members.active().count() > 1 && state.encryption.master_key() != Some(master_key) {
            tracing::warn!(
                %master_key,
                is_encrypting = state.encryption.master_key().is_some(),
                "the master key takes effect once every member has it; see `helenus encryption \
                 status`"
            );
        }
    }

    /// Rewrites the unencrypted files of an embedded database, which has no admin commands.
    pub fn start_rewriting(self: &Arc<Self>) {
        if self.master_key().is_none() {
            return;
        }
        let this = self.clone();
        let rewrite = async move {
            let is_active = || active_key(&*this.disk).is_some();
            this.store.metadata.signal().wait_until(is_active).await;
            let is_needed = this.report().map(|report| {
                let mut dirs = report.unencrypted_files.into_keys();
                dirs.any(|dir| dir == "engine/log" || dir == "engine/tables")
            });
            if is_needed.unwrap_or(true)
                && let Err(error) = this.rewrite(&Task::detached()).await
            {
                tracing::warn!(%error, "cannot encrypt the older files; the next start retries");
            }
        };
        self.tasks.spawn_worker("helenus-encrypt", self.tasks.cancel_on_stop(Box::pin(rewrite)));
    }

    /// Waits a bounded time until the master key is in effect, if no other member is needed for it.
    pub async fn await_activation(&self) {
        let metadata = &self.store.metadata;
        if self.is_step_due() && metadata.state().members.active().count() == 1 {
            let settled = metadata.signal().wait_until(|| !self.is_step_due());
            // A stop ends the start anyway.
            let _ = self.tasks.wait(settled, Some(ACTIVATION_WAIT)).await;
        }
    }

    fn master_key(&self) -> Option<KeyId> {
        self.disk.keyring().map(Keyring::master_key)
    }

    fn is_step_due(&self) -> bool {
        let metadata = &self.store.metadata;
        KeyStep::due(&metadata.state(), metadata.host_id(), self.master_key()).is_some()
    }

    async fn take_steps(self: Arc<Self>) {
        let metadata = &self.store.metadata;
        let changes = |state: &ClusterState| {
            let changes = plan(state, metadata.host_id(), self.disk.keyring());
            changes.map_err(|error| Error::server(error.to_string()))
        };
        let step = || async {
            metadata.signal().wait_until(|| self.is_step_due()).await;
            metadata.commit(changes).await
        };
        let log = |error: &Error, retry_in: Duration| {
            tracing::info!(?retry_in, %error, "cannot record the master key yet, retrying");
        };
        loop {
            Backoff::default().retry(&**self.tasks.runtime(), step, log).await;
        }
    }

    /// Keeps the keys in the snapshots and in `backup.url` wrapped like the cluster's.
    async fn rewrap_copies(self: Arc<Self>) {
        let mut rewrapped = None;
        loop {
            let has_changed = || active_key(&*self.disk) != rewrapped;
            self.store.metadata.signal().wait_until(has_changed).await;
            let active = active_key(&*self.disk);
            let mut result = self.store.snapshots.rewrap_keys().map_err(|error| error.to_string());
            if !self.backup_url.is_empty()
                && let Err(error) = self.backups.rewrap(&self.backup_url, &Task::detached()).await
            {
                result = Err(error.to_string());
            }
            match result {
                Ok(()) => rewrapped = active,
                Err(error) => {
                    tracing::warn!(error, "cannot rewrap the copies of the data keys, retrying");
                    self.tasks.runtime().sleep(REWRAP_RETRY_INTERVAL).await;
                }
            }
        }
    }

    /// Describes the keys, and reads the start of every data file. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read.
    pub fn report(&self) -> io::Result<EncryptionReport> {
        let state = self.store.metadata.state();
        let configured = self.master_key();
        let awaited = configured.into_iter().flat_map(|master| members_without(&state, master));
        let text = |key: Option<KeyId>| key.map(|key| key.to_string());
        Ok(EncryptionReport {
            master_key: text(state.encryption.master_key()),
            data_key: text(active_key(&*self.disk)),
            configured_master_key: text(configured),
            awaited_members: awaited.map(|member| member.internode_address.to_string()).collect(),
            unencrypted_files: status::count_unencrypted(
                &*self.disk,
                &self.data_dir,
                &self.store.commit_log_dir,
            )?,
            sstables_to_rewrite: self.store.engine.sstables_to_encrypt().len(),
        })
    }

    /// Flushes the memtables, which frees the older commit log segments, and rewrites each SSTable
    /// that lacks the active data key. Returns early if `task` is cancelled. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if a flush or compaction fails or is stopped, or skips a corrupt file.
    pub async fn rewrite(&self, task: &Task) -> Result<(), MaintenanceError> {
        let engine = &self.store.engine;
        self.maintenance.flush(None).await?;
        engine.switch_data_key()?;
        // The commit log keeps a segment until it is archived.
        self.backups.archive_now().await;
        let mut files = engine.sstables_to_encrypt();
        // A compaction that began before the key changed may add files.
        while !files.is_empty() {
            task.set_total(files.len() as u64, "files");
            task.set_completed(0);
            // One at a time, so that the files keep their sizes and time windows.
            for file in &files {
                let rewrite = self.maintenance.rewrite_sstable(file.clone());
                let Some(result) = task.unless_cancelled(rewrite).await else { return Ok(()) };
                result?;
                task.advance(1);
            }
            let remaining = engine.sstables_to_encrypt();
            if remaining == files {
                let is_left = |path: &Path| files.iter().any(|name| path.ends_with(name));
                self.maintenance.check_none_skipped(&|file| is_left(&file.path))?;
                return Err(MaintenanceError::CompactionFailed);
            }
            files = remaining;
        }
        // The key of an unreadable file is unknown.
        self.maintenance.check_none_skipped(&|file| file.is_unreadable)
    }
}
