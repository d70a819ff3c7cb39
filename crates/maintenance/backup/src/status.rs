//! A cached summary of the repository at `backup.url`, for clients that poll it.

use std::sync::Arc;
use std::time::Duration;

use cql_lite::types::text::print_timestamp_iso;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::context::BackupContext;
use crate::error::Result;
use crate::manifest::cluster_tag;
use crate::repository::{self, BackupKind, ListedBackup, cluster_of, restorable_windows};
use crate::steps::StepRunner;
use crate::store;

const REFRESH_DELAY_MIN: Duration = Duration::from_secs(10);
/// The delay is also this multiple of the time that a listing takes, which grows with the archive.
const REFRESH_DELAY_FACTOR: u32 = 20;

/// This cluster's backups at `backup.url`. Times are in RFC 3339 format.
///
/// Any monitoring role may read it, so it has neither the URL nor error messages, which quote it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryStatus {
    /// Whether `backup.url` is set.
    pub is_configured: bool,
    /// When the repository was last read, or `None` until the first attempt has ended.
    pub checked_at: Option<String>,
    /// Whether that attempt failed. The following fields are then those of the last success.
    pub is_unreadable: bool,
    /// The name of the latest backup.
    pub last_backup: Option<String>,
    /// The time at which it began.
    pub last_backup_at: Option<String>,
    /// Number of tables that it lacks in whole or in part.
    #[serde(default)]
    pub missing_tables: usize,
    /// The first and last moment of each window in which all tables are restorable, oldest first.
    pub windows: Vec<(String, String)>,
}

#[derive(Default)]
pub(crate) struct StatusCache {
    status: RepositoryStatus,
    is_refreshing: bool,
    /// On the monotonic clock.
    refresh_at: Duration,
}

impl StatusCache {
    /// Returns the cached status at once, and starts to refresh it if it is old.
    pub(crate) fn get(cache: &Arc<Mutex<Self>>, runner: &Arc<StepRunner>) -> RepositoryStatus {
        let context = &runner.context;
        if context.config.url.is_empty() {
            return RepositoryStatus::default();
        }
        let mut state = cache.lock();
        if !state.is_refreshing && context.clock.monotonic() >= state.refresh_at {
            state.is_refreshing = true;
            let cache = cache.clone();
            let runner = runner.clone();
            let refresh = async move { Self::refresh(&cache, &runner.context).await };
            context.spawn_worker(Box::pin(refresh));
        }
        RepositoryStatus { is_configured: true, ..state.status.clone() }
    }

    async fn refresh(cache: &Mutex<Self>, context: &BackupContext) {
        let started_at = context.clock.monotonic();
        let result = list_own_backups(context).await;
        let now = context.clock.monotonic();
        let mut state = cache.lock();
        state.is_refreshing = false;
        state.refresh_at = now + REFRESH_DELAY_MIN;
        let status = &mut state.status;
        status.checked_at = Some(print_timestamp_iso(context.clock.wall_micros() / 1000));
        let was_unreadable = std::mem::replace(&mut status.is_unreadable, result.is_err());
        let backups = match result {
            Ok(backups) => backups,
            Err(error) => {
                if !was_unreadable {
                    tracing::warn!(%error, "cannot list the backups at backup.url");
                }
                return;
            }
        };
        let is_whole =
            |backup: &&ListedBackup| BackupKind::of(&backup.name) != BackupKind::Selective;
        let last = backups.iter().rfind(is_whole);
        status.last_backup = last.map(|backup| backup.name.clone());
        status.last_backup_at = last.map(|backup| backup.created_at.clone());
        status.missing_tables = last.map_or(0, |backup| backup.missing_tables.len());
        let windows = restorable_windows(&backups).into_iter();
        status.windows = windows.map(|(from, until)| (from.to_owned(), until.to_owned())).collect();
        let delay = now.saturating_sub(started_at) * REFRESH_DELAY_FACTOR;
        state.refresh_at = now + delay.max(REFRESH_DELAY_MIN);
    }
}

/// Returns this cluster's readable backups, oldest first.
async fn list_own_backups(context: &BackupContext) -> Result<Vec<ListedBackup>> {
    let store = store::open_background(context)?;
    let cluster = cluster_tag(context.metadata.cluster_id());
    let mut backups = repository::list(&*store).await?;
    backups.retain(|backup| backup.error.is_none() && cluster_of(&backup.name) == cluster);
    Ok(backups)
}
