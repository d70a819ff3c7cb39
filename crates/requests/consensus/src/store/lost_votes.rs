//! Withholds an acceptor's votes after it may have lost some of its state.

use std::sync::atomic::Ordering;

use helenus_replica::ReplicaError;
use helenus_replica::paxos_table::{Ballot, Column, TABLE};
use helenus_storage::SalvageMode;
use helenus_storage::model::KeyspaceId;

use super::bounds::Bounds;
use super::{CLOCK_SKEW_MAX_MICROS, PaxosStore, Result};

impl PaxosStore {
    /// Treats all votes up to now as possibly forgotten, until a Paxos repair has covered them.
    pub fn distrust_votes(&self, now_micros: i64) {
        self.distrusted.store(lost_bound(&Bounds::default(), now_micros).0, Ordering::SeqCst);
    }

    /// Makes [`Self::distrust_votes`] durable for the current keyspaces, and ends it for later ones.
    /// Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if the engine rejects a change.
    pub async fn persist_distrust(&self, now_micros: i64) -> Result<()> {
        self.recover_from_corruption(now_micros).await?;
        self.distrusted.store(Ballot::NONE.0, Ordering::SeqCst);
        Ok(())
    }

    fn is_distrusted(&self) -> bool {
        self.distrusted.load(Ordering::SeqCst) != Ballot::NONE.0
    }

    /// Returns the keyspaces that wait for [`Self::confirm_lost`].
    pub(crate) fn keyspaces_with_estimated_loss(&self) -> Vec<KeyspaceId> {
        // Until the metadata has caught up, this node does not know which replicas to ask.
        if self.is_distrusted() {
            return Vec::new();
        }
        let mut keyspaces = self.replicated_keyspaces();
        let all = self.bounds.read();
        keyspaces.retain(|id| all.get(id).is_some_and(|bounds| bounds.common.is_lost_estimated));
        keyspaces
    }

    /// Durably records that votes up to `ballot` may be forgotten.
    ///
    /// # Errors
    ///
    /// Fails if the engine rejects the write.
    pub(crate) async fn raise_lost(&self, keyspace: KeyspaceId, ballot: Ballot) -> Result<()> {
        self.replica.wait_until_durable(self.raise(keyspace, Column::Lost, ballot)?).await
    }

    /// Records that [`Self::raise_lost`] has covered the ceilings of the other replicas.
    pub(crate) fn confirm_lost(&self, keyspace: KeyspaceId) {
        self.bounds.write().entry(keyspace).or_default().common.is_lost_estimated = false;
    }

    /// Quarantines corrupt SSTables of the Paxos table. This node's votes then count only together
    /// with those of all other replicas, until a Paxos repair has covered what it may have lost. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if the engine rejects a change.
    pub async fn recover_from_corruption(&self, now_micros: i64) -> Result<()> {
        let engine = self.replica.engine();
        let mut files = engine.integrity().corrupt_sstables();
        files.retain(|file| file.table == TABLE);
        let is_distrusted = self.is_distrusted();
        // The floor and the repaired bound may be stored only in a corrupt file.
        for keyspace in self.replicated_keyspaces() {
            if is_distrusted || !files.is_empty() {
                self.bounds.write().entry(keyspace).or_default().common.mark_lost_as_estimated();
            }
            let bounds = self.bounds(&self.replica.metadata().state(), keyspace);
            let lost = if files.is_empty() { bounds.lost } else { lost_bound(&bounds, now_micros) };
            if lost > bounds.repaired {
                self.raise(keyspace, Column::Lost, lost)?;
                // A higher bound is left to the purge, which skips one that is already stored.
                let stored = self.stored(keyspace);
                self.raise(keyspace, Column::Repaired, stored.common.repaired)?;
                if let Some(ranges) = stored.ranges {
                    self.store_ranges(keyspace, &ranges.repaired)?;
                }
                self.raise_floor(keyspace, bounds.floor).await?;
            }
        }
        for file in files {
            let path = file.path.display().to_string();
            tracing::warn!(
                file = path,
                "quarantining corrupt Paxos state; transactions need the other replicas until the next Paxos repair"
            );
            let quarantine = || {
                let mut quarantine =
                    engine.integrity().begin_quarantine(&path, SalvageMode::SkipUnreadable)?;
                while quarantine.step()? {}
                if quarantine.is_intact() {
                    Ok(())
                } else {
                    quarantine.commit(&[], i64::MIN).map(drop)
                }
            };
            quarantine().map_err(ReplicaError::Write)?;
        }
        Ok(())
    }
}

/// Estimates the highest ballot that this node may have voted for.
pub(super) fn lost_bound(bounds: &Bounds, now_micros: i64) -> Ballot {
    bounds.ceiling.max(bounds.floor).max(Ballot(now_micros.saturating_add(CLOCK_SKEW_MAX_MICROS)))
}
