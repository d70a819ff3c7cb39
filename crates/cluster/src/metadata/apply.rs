//! The applier worker: applies committed entries in order and publishes the resulting states. It
//! may block on disk I/O for a long time, for example for the flush before a TRUNCATE.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use helenus_common::error::Error as ClientError;
use helenus_platform::backoff::Backoff;
use helenus_platform::runtime::Supervisor;
use helenus_platform::signal::wait_for;

use super::shared::{Applier, ApplyTask, Inner, Input, Result};
use crate::change::{ProposalId, decode_payload};
use crate::error::{MetadataError, StateError};
use crate::raft::{Entry, Message, Snapshot};
use crate::state::{ClusterState, schema_changes};

/// Checks that this build can decode the message's entries. Undecodable data must never be
/// persisted.
pub(super) fn check_decodable(message: &Message) -> Result<(), StateError> {
    let Message::AppendEntries { entries, .. } = message else { return Ok(()) };
    for entry in entries.iter().filter(|entry| !entry.payload.is_empty()) {
        decode_payload(&entry.payload)?;
    }
    Ok(())
}

/// Like [`check_decodable`], for a snapshot whose chunks have all arrived.
pub(super) fn is_decodable(snapshot: &Snapshot) -> bool {
    let epoch = snapshot.index;
    if let Err(error) = ClusterState::decode(&snapshot.state, epoch) {
        tracing::error!(%error, epoch, "cannot decode the leader's metadata snapshot");
        return false;
    }
    true
}

pub(super) struct ApplyWorker {
    inner: Arc<Inner>,
    applier: Arc<dyn Applier>,
    /// The proposal already prepared on this node. Only the latest local proposal matters.
    prepared_proposal: ProposalId,
}

impl ApplyWorker {
    pub(super) fn new(inner: Arc<Inner>, applier: Arc<dyn Applier>) -> ApplyWorker {
        ApplyWorker { inner, applier, prepared_proposal: ProposalId::default() }
    }

    pub(super) async fn run(mut self, tasks: Supervisor) {
        loop {
            let next =
                wait_for([&self.inner.apply_signal], || self.inner.apply_queue.lock().pop_front());
            let Ok(next) = tasks.unless_stopped(next).await else { return };
            let result = match next {
                ApplyTask::Prepare { old_state, changes, id, reply } => {
                    let result = self.applier.prepare(&old_state, &changes);
                    if result.is_ok() {
                        self.prepared_proposal = id;
                    }
                    let result = result.map_err(|error| {
                        let message = format!("nothing was changed: {}", error.message);
                        MetadataError::Applier(ClientError::new(*error.kind, message))
                    });
                    drop(reply.try_send(result));
                    continue;
                }
                ApplyTask::StageSnapshot { term, config, writer } => {
                    let state = self.inner.state.load_full();
                    let snapshot =
                        Snapshot { index: state.epoch, term, config, state: state.encode() };
                    let input = Input::SnapshotStaged(writer.stage(snapshot));
                    if let Ok((_, inbox)) = self.inner.context() {
                        // This fails only if the driver has stopped.
                        drop(tasks.unless_stopped(inbox.send(input)).await);
                    }
                    continue;
                }
                ApplyTask::Entry(entry) => {
                    self.retry_while_disk_full(&tasks, |is_retry| {
                        self.apply_entry(&entry, is_retry)
                    })
                    .await
                }
                ApplyTask::Snapshot(snapshot) => {
                    self.retry_while_disk_full(&tasks, |is_retry| {
                        self.apply_snapshot(&snapshot, is_retry)
                    })
                    .await
                }
            };
            if let Err(error) = result {
                // The entry is committed but not applied, so further changes would be planned
                // against a stale state.
                self.inner.fail(error);
                return;
            }
            self.inner.changed.notify_all();
            if let Ok((_, inbox)) = self.inner.context() {
                // If the inbox is full, the driver wakes up anyway.
                drop(inbox.try_send(Input::Applied));
            }
        }
    }

    /// Calls `apply`, with `true` on every attempt after the first.
    async fn retry_while_disk_full(
        &self,
        tasks: &Supervisor,
        apply: impl Fn(bool) -> Result<()>,
    ) -> Result<()> {
        let mut backoff = Backoff::default();
        loop {
            let is_retry = backoff.failures() > 0;
            let result = apply(is_retry);
            let disk_full = result.is_err() && self.applier.is_disk_full();
            self.inner.apply_disk_full.store(disk_full, Ordering::Relaxed);
            let Err(error) = &result else { return result };
            if !disk_full {
                return result;
            }
            if !is_retry {
                tracing::warn!(%error, "a schema change is waiting for disk space or descriptors");
            }
            if tasks.sleep(backoff.next_delay()).await.is_err() {
                // The next start applies the change.
                return result;
            }
        }
    }

    fn apply_entry(&self, entry: &Entry, is_retry: bool) -> Result<()> {
        let _apply_guard = self.inner.apply_lock.lock();
        let old_state = self.inner.state.load_full();
        if entry.index != old_state.epoch + 1 {
            return Err(
                StateError::OutOfOrder { index: entry.index, epoch: old_state.epoch }.into()
            );
        }
        let (new_state, changes) = old_state.apply_entry(entry)?;
        self.inner.check_level(&new_state.required_level())?;
        let schema_delta = schema_changes(&changes);
        if !schema_delta.is_empty()
            && !is_retry
            && new_state.commit_epoch_of(&self.prepared_proposal) != Some(entry.index)
        {
            self.prepare_committed(&old_state, &schema_delta);
        }
        if !changes.is_empty() {
            self.applier
                .apply(&old_state, &new_state, &schema_delta)
                .map_err(MetadataError::Applier)?;
        }
        self.inner.history.record(&old_state, entry, &changes);
        self.publish(&old_state, new_state);
        Ok(())
    }

    fn prepare_committed(&self, old_state: &ClusterState, changes: &[helenus_schema::Change]) {
        if let Err(error) = self.applier.prepare(old_state, changes) {
            tracing::error!(%error, "applying a committed change although its preparation failed");
        }
    }

    fn apply_snapshot(&self, snapshot: &Snapshot, is_retry: bool) -> Result<()> {
        let _apply_guard = self.inner.apply_lock.lock();
        let old_state = self.inner.state.load_full();
        let new_state = ClusterState::decode(&snapshot.state, snapshot.index)?;
        self.inner.check_level(&new_state.required_level())?;
        let changes = new_state.schema_changes_since(&old_state);
        if !is_retry {
            self.prepare_committed(&old_state, &changes);
        }
        self.applier.apply(&old_state, &new_state, &changes).map_err(MetadataError::Applier)?;
        self.publish(&old_state, new_state);
        Ok(())
    }

    fn publish(&self, old_state: &ClusterState, new_state: ClusterState) {
        if new_state.schema.epoch != old_state.schema.epoch {
            let now = u64::try_from(self.inner.clock.monotonic().as_millis()).unwrap_or(0);
            self.inner.schema_changed_at.store(now, Ordering::Relaxed);
        }
        let new_state = Arc::new(new_state);
        self.inner.write_gate.advance(new_state.clone());
        self.inner.state.store(new_state.clone());
        self.applier.on_published(old_state, &new_state);
    }
}
