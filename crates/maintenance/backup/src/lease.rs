//! Leases: objects in the repository that keep a prune from deleting what other operations need.
//!
//! Every operation writes its lease before it lists the others, so of two concurrent operations at
//! least one sees the other. A prune spares what the leases that it sees protect; any other
//! operation waits until the prunes that it sees have ended. This needs no conditional writes and
//! works across clusters.
//!
//! The lease of a crashed operation expires. For its holder, a lease *lapses* after half its
//! duration without a renewal, which leaves the other half for clock skew and requests in flight. Both
//! sides also count monotonic time, because a clock that is set back leaves the expiry in the future.
//!
//! A prune whose lease has lapsed fails. Any other holder takes its lease again, but a prune may have
//! overlooked it meanwhile: a reader then fails on a missing object, and a backup finds out in
//! [`Lease::commit`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helenus_jobs::task::Task;
use helenus_platform::backoff::Backoff;
use helenus_platform::clock::Clock;
use serde::{Deserialize, Serialize};

use crate::context::{BackupContext, check_cancelled, micros};
use crate::error::{BackupError, Result, describe_invalid_json};
use crate::store::Store;

const DIR: &str = "leases";
pub(crate) const DURATION_MICROS: i64 = 600_000_000;
const DURATION: Duration = Duration::from_micros(DURATION_MICROS as u64);
const LAPSE_AFTER: Duration = Duration::from_micros(DURATION_MICROS as u64 / 2);
/// Time allowed for deleting a lease that blocks no other operation.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);
/// Each attempt lasts until the lease lapses.
const COMMIT_ATTEMPTS_MAX: usize = 3;
const RENEW_AFTER_MICROS: i64 = 60_000_000;
/// The pause between two reads of the leases by [`delete_postdated`].
pub(crate) const WATCH_INTERVAL: Duration = Duration::from_secs(15);
/// Leases are padded to this size, so that a renewal never changes the size under a reader.
const LEASE_BYTES: usize = 512;

/// The operation that holds a lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Holder {
    /// Protects every SSTable, since a backup may reuse any of them.
    Backup,
    /// Protects the named backup.
    Reader(String),
    Prune,
}

#[derive(PartialEq, Serialize, Deserialize)]
struct Record {
    holder: Holder,
    expires_at_micros: i64,
}

/// Returns all leases of the repository, by key.
async fn read_records(store: &dyn Store) -> Result<BTreeMap<String, Record>> {
    let mut records = BTreeMap::new();
    for key in store.list(DIR).await?.into_keys() {
        if !key.ends_with(".json") {
            continue;
        }
        let bytes = match store.get_all(&key, 2 * LEASE_BYTES as u64).await {
            Err(BackupError::Missing(_)) => continue,
            result => result?,
        };
        let record = serde_json::from_slice(&bytes).map_err(|error| {
            let error = describe_invalid_json(&error);
            let detail = format!("{error}; delete it once no backup or restore is running");
            BackupError::corrupt(store.location(&key), detail)
        })?;
        records.insert(key, record);
    }
    Ok(records)
}

/// Deletes the leases that crashed operations have dated in the future, while their clocks were
/// ahead. Only watching tells them from those of running operations, so this calls `wait` until each
/// has been renewed or has stayed unchanged for its whole duration.
pub(crate) async fn delete_postdated<F: Future<Output = Result<()>>>(
    store: &dyn Store,
    clock: &dyn Clock,
    mut wait: impl FnMut() -> F,
) -> Result<()> {
    let mut unchanged = read_records(store).await?;
    let latest_expiry = clock.wall_micros().saturating_add(DURATION_MICROS + DURATION_MICROS / 2);
    unchanged.retain(|_, record| record.expires_at_micros > latest_expiry);
    let deadline = clock.monotonic() + DURATION;
    let mut is_overdue = false;
    while !unchanged.is_empty() && !is_overdue {
        wait().await?;
        is_overdue = clock.monotonic() > deadline;
        let current = read_records(store).await?;
        unchanged.retain(|key, record| current.get(key) == Some(record));
    }
    for key in unchanged.keys() {
        store.delete(key).await?;
    }
    Ok(())
}

pub(crate) struct Lease<'a> {
    store: &'a dyn Store,
    clock: Arc<dyn Clock>,
    pub(crate) key: String,
    holder: Holder,
    renewed_at_micros: i64,
    renewed_at_monotonic: Duration,
    /// Whether the lease was taken again since it last waited for prunes.
    was_retaken: bool,
    /// The leases of the prunes that this one waits for, by key.
    prunes: BTreeMap<String, Record>,
    /// Monotonic.
    prunes_changed_at: Duration,
}

impl<'a> Lease<'a> {
    pub(crate) async fn create(
        store: &'a dyn Store,
        clock: Arc<dyn Clock>,
        id: u64,
        holder: Holder,
    ) -> Result<Lease<'a>> {
        let mut lease = Lease {
            store,
            key: format!("{DIR}/{id:016x}.json"),
            holder,
            renewed_at_micros: clock.wall_micros(),
            renewed_at_monotonic: clock.monotonic(),
            was_retaken: false,
            prunes: BTreeMap::new(),
            prunes_changed_at: clock.monotonic(),
            clock,
        };
        lease.extend().await?;
        // The write may have waited for the end of an outage.
        if lease.is_overdue() {
            lease.extend().await?;
        }
        lease.was_retaken = false;
        Ok(lease)
    }

    async fn write(&self, expires_at_micros: i64) -> Result<()> {
        let record = Record { holder: self.holder.clone(), expires_at_micros };
        let text = format!("{:LEASE_BYTES$}", serde_json::to_string(&record)?);
        self.store.put_all(&self.key, text.into_bytes()).await
    }

    async fn extend(&mut self) -> Result<()> {
        let now = self.clock.wall_micros();
        let now_monotonic = self.clock.monotonic();
        self.write(now + DURATION_MICROS).await?;
        self.was_retaken |= self.is_overdue();
        self.renewed_at_micros = now;
        self.renewed_at_monotonic = now_monotonic;
        if self.holder == Holder::Prune && !self.is_overdue() {
            self.store.set_deadline(Some(now_monotonic + LAPSE_AFTER));
        }
        Ok(())
    }

    fn is_overdue(&self) -> bool {
        self.age_micros() >= micros(LAPSE_AFTER)
    }

    /// Returns whether a prune may have overlooked this lease since it last waited for prunes.
    fn has_lapsed(&self) -> bool {
        self.was_retaken || self.is_overdue()
    }

    fn expired(&self) -> BackupError {
        BackupError::LeaseExpired(self.store.location(&self.key))
    }

    fn micros_since(&self, monotonic: Duration) -> i64 {
        self.clock.monotonic().saturating_sub(monotonic).as_micros() as i64
    }

    fn age_micros(&self) -> i64 {
        let wall_age = self.clock.wall_micros() - self.renewed_at_micros;
        wall_age.max(self.micros_since(self.renewed_at_monotonic))
    }

    /// Renews the lease if that is due.
    ///
    /// # Errors
    ///
    /// Fails if a prune's lease has lapsed, or if another could not be written for its whole duration.
    pub(crate) async fn renew(&mut self) -> Result<()> {
        let is_prune = self.holder == Holder::Prune;
        if self.age_micros() >= RENEW_AFTER_MICROS && !(is_prune && self.has_lapsed()) {
            match self.extend().await {
                Ok(()) => {}
                Err(error @ BackupError::Cancelled) => return Err(error),
                Err(error) if self.age_micros() >= DURATION_MICROS => return Err(error),
                Err(error) => tracing::warn!(%error, "cannot renew backup lease, retrying"),
            }
        }
        if is_prune && self.has_lapsed() { Err(self.expired()) } else { Ok(()) }
    }

    /// Returns the holders of the other leases that have not expired by `now_micros`. A prune also
    /// deletes the expired ones.
    pub(crate) async fn others(&self, now_micros: i64) -> Result<Vec<Holder>> {
        let records = self.other_records(now_micros).await?;
        Ok(records.into_values().map(|record| record.holder).collect())
    }

    async fn other_records(&self, now_micros: i64) -> Result<BTreeMap<String, Record>> {
        let mut records = BTreeMap::new();
        for (key, record) in read_records(self.store).await? {
            if key == self.key {
                continue;
            }
            if record.expires_at_micros > now_micros {
                records.insert(key, record);
            } else if self.holder == Holder::Prune {
                self.store.delete(&key).await?;
            }
        }
        Ok(records)
    }

    /// Returns whether a prune may be running. Deletes the leases of prunes that have not been
    /// renewed for their whole duration, whatever their dates.
    pub(crate) async fn sees_prune(&mut self) -> Result<bool> {
        let unchanged_micros = self.micros_since(self.prunes_changed_at);
        let mut prunes = self.other_records(self.clock.wall_micros()).await?;
        prunes.retain(|_, record| record.holder == Holder::Prune);
        if prunes != self.prunes {
            self.prunes = prunes;
            self.prunes_changed_at = self.clock.monotonic();
        } else if unchanged_micros > DURATION_MICROS {
            for key in std::mem::take(&mut self.prunes).keys() {
                self.store.delete(key).await?;
            }
        }
        Ok(!self.prunes.is_empty())
    }

    /// Waits for the prunes that may have started before this lease was written.
    pub(crate) async fn await_prunes(
        &mut self,
        context: &BackupContext,
        task: &Task,
    ) -> Result<()> {
        self.await_prunes_with(|delay| context.sleep(delay, task), task).await
    }

    async fn await_prunes_with<S: Future<Output = Result<()>>>(
        &mut self,
        sleep: impl Fn(Duration) -> S,
        task: &Task,
    ) -> Result<()> {
        let mut backoff = Backoff::default();
        loop {
            self.renew().await?;
            self.was_retaken = false;
            if self.sees_prune().await? {
                task.set_waiting(Some(
                    "a prune of the repository to finish; a crashed one expires after 10 minutes"
                        .into(),
                ));
            } else if !self.is_overdue() {
                task.set_waiting(None);
                return Ok(());
            }
            sleep(backoff.next_delay()).await?;
        }
    }

    /// Writes the manifest `key`, such that no prune can have deleted a file that `check` has seen.
    ///
    /// # Errors
    ///
    /// Fails with the error of `check`. If that is [`BackupError::Missing`], no manifest remains.
    pub(crate) async fn commit<C: Future<Output = Result<()>>, S: Future<Output = Result<()>>>(
        &mut self,
        key: &str,
        manifest: &[u8],
        check: impl Fn() -> C,
        sleep: impl Fn(Duration) -> S,
        task: &Task,
    ) -> Result<()> {
        let mut may_be_written = false;
        for _ in 0..COMMIT_ATTEMPTS_MAX {
            if self.has_lapsed() {
                self.await_prunes_with(&sleep, task).await?;
            }
            let checked = check().await;
            if may_be_written && matches!(checked, Err(BackupError::Missing(_))) {
                self.store.delete(key).await?;
            }
            checked?;
            self.renew().await?;
            check_cancelled(task)?;
            if self.has_lapsed() {
                continue;
            }
            self.store.set_deadline(Some(self.renewed_at_monotonic + LAPSE_AFTER));
            let written = self.store.put_all(key, manifest.to_vec()).await;
            self.store.set_deadline(None);
            if !self.has_lapsed() {
                return written;
            }
            may_be_written = true;
        }
        Err(self.expired())
    }

    /// Deletes the lease. A prune's blocks other operations, so that is retried until it expires.
    pub(crate) async fn release(self) {
        let mut deadline = self.clock.monotonic() + RELEASE_TIMEOUT;
        if self.holder == Holder::Prune {
            deadline = deadline.max(self.renewed_at_monotonic + DURATION);
        }
        self.store.set_deadline(Some(deadline));
        if let Err(error) = self.store.delete(&self.key).await {
            // The credentials may allow writes but no deletes.
            let is_ended = self.write(0).await.is_ok();
            let outcome = if is_ended { "marked it as expired" } else { "it will expire" };
            tracing::warn!(%error, "cannot delete backup lease; {outcome}");
        }
        self.store.set_deadline(None);
    }
}

#[cfg(test)]
mod tests;
