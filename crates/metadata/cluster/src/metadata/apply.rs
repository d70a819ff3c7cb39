//! The applier worker: applies committed entries in order and publishes the resulting states. It
//! may block on disk I/O for a long time, for example for the flush before a TRUNCATE.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use helenus_platform::backoff::{Backoff, Retry};
use helenus_platform::runtime::{Supervisor, block_on};
use helenus_platform::signal::wait_for;
use helenus_request::error::Error as ClientError;
use helenus_schema::Change;

use super::shared::{Applier, ApplyTask, Inner, Input, Result};
use crate::change::decode_payload;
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

/// Returns whether `new` may be published only after the local writes that were checked against
/// `old` are readable. A read after a fence then sees every write that the fence did not reject.
///
/// While there are views, a change of the ring waits as well. A node that appends pointers together
/// with their base rows can then rely on being their only replica.
fn must_follow_writes(old: &ClusterState, new: &ClusterState) -> bool {
    new.view_fence_epoch() > old.view_fence_epoch()
        || new.has_transaction_changes_since(old)
        || new.schema.has_views() && new.ring_epoch > old.ring_epoch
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
    pub(super) inner: Arc<Inner>,
    pub(super) applier: Arc<dyn Applier>,
    pub(super) tasks: Supervisor,
}

impl ApplyWorker {
    pub(super) async fn run(self) {
        loop {
            let next =
                wait_for([&self.inner.apply_signal], || self.inner.apply_queue.lock().pop_front());
            let Ok(next) = self.tasks.unless_stopped(next).await else { return };
            let result = match next {
                ApplyTask::Prepare { old_state, changes, reply } => {
                    let result = self.applier.prepare(&old_state, &changes, false).await;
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
                        drop(self.tasks.unless_stopped(inbox.send(input)).await);
                    }
                    continue;
                }
                ApplyTask::Entry(entry) => self.apply_entry(&entry).await,
                ApplyTask::BeforeSnapshot { snapshot, is_deferred } => {
                    let result = self.defer_snapshot(&snapshot).await;
                    is_deferred.store(result.is_ok(), Ordering::SeqCst);
                    result
                }
                ApplyTask::Snapshot(snapshot) => self.apply_snapshot(&snapshot).await,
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

    /// Calls `attempt` until it succeeds, the node stops or `is_temporary` returns `false`.
    async fn retry(
        &self,
        is_temporary: impl Fn() -> bool,
        attempt: impl Fn() -> Result<()>,
    ) -> Result<()> {
        let should_retry = |error: &MetadataError, Retry { delay, is_log_due }| {
            let is_waiting = is_temporary();
            self.inner.apply_disk_full.store(is_waiting, Ordering::Relaxed);
            if is_waiting && is_log_due {
                tracing::warn!(
                    retry_in = ?delay,
                    %error,
                    "a schema change is waiting for disk space or descriptors"
                );
            }
            // After a stop, the next start applies the change.
            is_waiting && !self.tasks.is_stopping()
        };
        let runtime = &**self.tasks.runtime();
        Backoff::default().retry_while(runtime, || ready(attempt()), should_retry).await?;
        self.inner.apply_disk_full.store(false, Ordering::Relaxed);
        Ok(())
    }

    async fn apply_entry(&self, entry: &Entry) -> Result<()> {
        let old_state = self.inner.state.load_full();
        if entry.index != old_state.epoch + 1 {
            let error = StateError::OutOfOrder { index: entry.index, epoch: old_state.epoch };
            return Err(error.into());
        }
        let (new_state, changes) = old_state.apply_entry(entry)?;
        self.inner.check_level(&new_state.required_level())?;
        let schema_delta = schema_changes(&changes);
        self.prepare_committed(&old_state, &schema_delta).await?;
        let apply = || {
            let _apply_guard = self.inner.apply_lock.lock();
            if !changes.is_empty() {
                self.applier
                    .apply(&old_state, &new_state, &schema_delta)
                    .map_err(MetadataError::Applier)?;
            }
            self.inner.history.record(&old_state, entry, &changes);
            self.publish(&old_state, new_state.clone());
            Ok(())
        };
        self.retry(|| self.applier.is_shortage(), apply).await
    }

    async fn prepare_committed(&self, old_state: &ClusterState, changes: &[Change]) -> Result<()> {
        if changes.is_empty() {
            return Ok(());
        }
        let result = self.applier.prepare(old_state, changes, true).await;
        let Err(error) = result else { return Ok(()) };
        tracing::warn!(%error, "deferring the preparation of a committed change");
        self.defer(old_state, changes).await
    }

    async fn defer(&self, old_state: &ClusterState, changes: &[Change]) -> Result<()> {
        let defer =
            || self.applier.defer_preparation(old_state, changes).map_err(MetadataError::Applier);
        self.retry(|| true, defer).await
    }

    async fn defer_snapshot(&self, snapshot: &Snapshot) -> Result<()> {
        let old_state = self.inner.state.load_full();
        let new_state = ClusterState::decode(&snapshot.state, snapshot.index)?;
        self.defer(&old_state, &new_state.schema_changes_since(&old_state)).await
    }

    async fn apply_snapshot(&self, snapshot: &Snapshot) -> Result<()> {
        let old_state = self.inner.state.load_full();
        let new_state = ClusterState::decode(&snapshot.state, snapshot.index)?;
        self.inner.check_level(&new_state.required_level())?;
        let changes = new_state.schema_changes_since(&old_state);
        self.prepare_committed(&old_state, &changes).await?;
        let apply = || {
            let _apply_guard = self.inner.apply_lock.lock();
            self.applier.apply(&old_state, &new_state, &changes).map_err(MetadataError::Applier)?;
            self.publish(&old_state, new_state.clone());
            Ok(())
        };
        self.retry(|| self.applier.is_shortage(), apply).await
    }

    fn publish(&self, old_state: &ClusterState, new_state: ClusterState) {
        debug_assert!(new_state.epoch > old_state.epoch, "the published epoch only increases");
        debug_assert_eq!(
            self.inner.state.load().epoch,
            old_state.epoch,
            "only the applier publishes states"
        );
        if new_state.schema.epoch != old_state.schema.epoch {
            let now = u64::try_from(self.inner.clock.monotonic().as_millis()).unwrap_or(0);
            self.inner.schema_changed_at.store(now, Ordering::Relaxed);
        }
        let new_state = Arc::new(new_state);
        self.inner.local_writes.advance(|_| new_state.clone());
        if must_follow_writes(old_state, &new_state) {
            block_on(self.inner.local_writes.wait_for_earlier());
        }
        self.inner.state.store(new_state.clone());
        self.applier.on_published(old_state, &new_state);
    }
}
