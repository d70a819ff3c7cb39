//! Leases: objects in the repository that keep a prune from deleting what other operations need.
//!
//! Every operation writes its lease before it lists the others, so of two concurrent operations at
//! least one sees the other. A prune spares what the leases that it sees protect; any other
//! operation waits until the prunes that it sees have ended. This needs no conditional writes and
//! works across clusters.
//!
//! The lease of a crashed operation expires. A holder that cannot renew gives up after half the
//! lease's duration, which leaves the other half for clock skew and requests in flight.

use std::sync::Arc;

use helenus_jobs::task::Task;
use helenus_platform::backoff::Backoff;
use helenus_platform::clock::Clock;
use serde::{Deserialize, Serialize};

use crate::context::BackupContext;
use crate::error::{BackupError, Result};
use crate::store::Store;

const DIR: &str = "leases";
pub(crate) const DURATION_MICROS: i64 = 600_000_000;
const RENEW_AFTER_MICROS: i64 = 60_000_000;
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

#[derive(Serialize, Deserialize)]
struct Record {
    holder: Holder,
    expires_at_micros: i64,
}

pub(crate) struct Lease<'a> {
    store: &'a dyn Store,
    clock: Arc<dyn Clock>,
    pub(crate) key: String,
    holder: Holder,
    renewed_at_micros: i64,
}

impl<'a> Lease<'a> {
    pub(crate) async fn create(
        store: &'a dyn Store,
        clock: Arc<dyn Clock>,
        id: u64,
        holder: Holder,
    ) -> Result<Lease<'a>> {
        let key = format!("{DIR}/{id:016x}.json");
        let renewed_at_micros = clock.wall_micros();
        let lease = Lease { store, clock, key, holder, renewed_at_micros };
        lease.write(renewed_at_micros).await?;
        Ok(lease)
    }

    async fn write(&self, now: i64) -> Result<()> {
        let record =
            Record { holder: self.holder.clone(), expires_at_micros: now + DURATION_MICROS };
        let text = format!("{:LEASE_BYTES$}", serde_json::to_string(&record)?);
        self.store.put_all(&self.key, text.into_bytes()).await
    }

    /// Renews the lease if that is due, and fails if it can no longer be relied on.
    pub(crate) async fn renew(&mut self) -> Result<()> {
        let now = self.clock.wall_micros();
        let previous = self.renewed_at_micros;
        if now - previous < RENEW_AFTER_MICROS {
            return Ok(());
        }
        let result = self.write(now).await;
        if self.clock.wall_micros() - previous > DURATION_MICROS / 2 {
            return Err(BackupError::LeaseExpired(self.store.location(&self.key)));
        }
        match result {
            Ok(()) => self.renewed_at_micros = now,
            Err(error) => tracing::warn!(%error, "cannot renew backup lease, retrying"),
        }
        Ok(())
    }

    /// Returns the holders of the other leases that have not expired by `now_micros`. A prune also
    /// deletes the expired ones.
    pub(crate) async fn others(&self, now_micros: i64) -> Result<Vec<Holder>> {
        let mut holders = Vec::new();
        for key in self.store.list(DIR).await?.into_keys() {
            if key == self.key || !key.ends_with(".json") {
                continue;
            }
            let bytes = match self.store.get_all(&key, 2 * LEASE_BYTES as u64).await {
                Err(BackupError::Missing(_)) => continue,
                result => result?,
            };
            let record: Record = serde_json::from_slice(&bytes).map_err(|error| {
                let detail = format!("{error}; delete it once no backup or restore is running");
                BackupError::corrupt(self.store.location(&key), detail)
            })?;
            if record.expires_at_micros > now_micros {
                holders.push(record.holder);
            } else if self.holder == Holder::Prune {
                self.store.delete(&key).await?;
            }
        }
        Ok(holders)
    }

    /// Waits for the prunes that may have started before this lease was written.
    pub(crate) async fn await_prunes(
        &mut self,
        context: &BackupContext,
        task: &Task,
    ) -> Result<()> {
        let mut backoff = Backoff::default();
        while self.others(self.clock.wall_micros()).await?.contains(&Holder::Prune) {
            task.set_waiting(Some(
                "a prune of the repository to finish; a crashed one expires after 10 minutes"
                    .into(),
            ));
            context.sleep(backoff.next_delay(), task).await?;
            self.renew().await?;
        }
        task.set_waiting(None);
        Ok(())
    }

    pub(crate) async fn release(self) {
        if let Err(error) = self.store.delete(&self.key).await {
            tracing::warn!(%error, "cannot delete backup lease; it will expire");
        }
    }
}
