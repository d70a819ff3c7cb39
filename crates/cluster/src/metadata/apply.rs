//! The applier worker: applies committed entries in order and publishes the resulting states. It
//! may block on disk I/O for a long time, for example for the flush before a TRUNCATE.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use helenus_platform::channel::Sender;

use super::raft_driver::{DISK_FULL_RETRY_INTERVAL, Input};
use super::{Applier, Inner, locked};
use crate::change::{ProposalId, decode_payload};
use crate::raft::{Entry, Message, Snapshot};
use crate::state::{ClusterState, schema_changes};
use helenus_common::error::{Error, Result};

/// A work item for the applier.
pub(super) enum ApplyTask {
    /// The next committed entry.
    Entry(Entry),
    /// A snapshot that replaces entries the leader has compacted.
    Snapshot(Snapshot),
    /// Preparation for a local proposal.
    Prepare {
        before: Arc<ClusterState>,
        changes: Vec<helenus_schema::Change>,
        id: ProposalId,
        reply: Sender<Result<()>>,
    },
}

/// Checks that this build can decode the message's entries or snapshot. Undecodable data must never
/// be persisted.
pub(super) fn check_decodable(message: &Message) -> Result<()> {
    match message {
        Message::AppendEntries { entries, .. } => {
            let payloads = entries.iter().filter(|entry| !entry.payload.is_empty());
            payloads.map(|entry| decode_payload(&entry.payload)).try_for_each(|read| read.map(drop))
        }
        Message::InstallSnapshot { snapshot, .. } => {
            ClusterState::decode(&snapshot.state, snapshot.index).map(drop)
        }
        Message::RequestVote { .. }
        | Message::RequestVoteResponse { .. }
        | Message::AppendEntriesResponse { .. } => Ok(()),
    }
}

pub(super) async fn run(inner: Arc<Inner>, applier: Arc<dyn Applier>) {
    // The proposal already prepared on this node. Only the latest local proposal matters.
    let mut prepared = ProposalId::default();
    loop {
        let seen = inner.apply_signal.epoch();
        if inner.is_stopping() {
            return;
        }
        let next = locked(&inner.apply_queue).pop_front();
        let result = match next {
            None => {
                inner.apply_signal.wait_past(seen).await;
                continue;
            }
            Some(ApplyTask::Prepare { before, changes, id, reply }) => {
                let result = applier.prepare(&before, &changes);
                if result.is_ok() {
                    prepared = id;
                }
                drop(reply.try_send(result));
                continue;
            }
            Some(next) => inner.apply_with_retry(applier.as_ref(), &next, &prepared).await,
        };
        if let Err(error) = result {
            // The entry is committed but not applied, so further changes would be planned against a
            // stale state.
            inner.fail(error);
            return;
        }
        inner.changed.notify_all();
        if let Ok((_, inbox)) = inner.context() {
            // If the inbox is full, the driver wakes up anyway.
            drop(inbox.try_send(Input::Applied));
        }
    }
}

impl Inner {
    /// Applies a committed entry or snapshot, retrying while the disk is full.
    async fn apply_with_retry(
        &self,
        applier: &dyn Applier,
        next: &ApplyTask,
        prepared: &ProposalId,
    ) -> Result<()> {
        let mut is_retry = false;
        loop {
            let result = match next {
                ApplyTask::Entry(entry) => self.apply_entry(applier, entry, prepared, is_retry),
                ApplyTask::Snapshot(snapshot) => self.apply_snapshot(applier, snapshot),
                ApplyTask::Prepare { .. } => Ok(()),
            };
            let disk_full = result.is_err() && applier.is_disk_full();
            self.apply_disk_full.store(disk_full, Ordering::Relaxed);
            let Err(error) = &result else { return result };
            if !disk_full {
                return result;
            }
            if !std::mem::replace(&mut is_retry, true) {
                tracing::warn!(%error, "disk full, schema change is waiting for space");
            }
            // The node is stopping; the next start applies the change.
            let Ok((context, _)) = self.context() else { return result };
            context.runtime.sleep(DISK_FULL_RETRY_INTERVAL).await;
        }
    }

    fn apply_entry(
        &self,
        applier: &dyn Applier,
        entry: &Entry,
        prepared: &ProposalId,
        is_retry: bool,
    ) -> Result<()> {
        let _applying = locked(&self.apply_lock);
        let before = self.state.load_full();
        if entry.index != before.epoch + 1 {
            return Err(Error::server(format!(
                "metadata log: entry {} does not follow epoch {}",
                entry.index, before.epoch
            )));
        }
        let (after, changes) = before.apply_entry(entry)?;
        let schema_delta = schema_changes(&changes);
        if !schema_delta.is_empty()
            && !is_retry
            && after.commit_epoch_of(prepared) != Some(entry.index)
            && let Err(error) = applier.prepare(&before, &schema_delta)
        {
            tracing::warn!(%error, "failed to prepare committed change");
        }
        if !changes.is_empty() {
            applier.apply(&before, &after, &schema_delta)?;
        }
        self.publish(applier, &before, after);
        Ok(())
    }

    fn apply_snapshot(&self, applier: &dyn Applier, snapshot: &Snapshot) -> Result<()> {
        let _applying = locked(&self.apply_lock);
        let before = self.state.load_full();
        let after = ClusterState::decode(&snapshot.state, snapshot.index)?;
        applier.apply(&before, &after, &after.schema_changes_since(&before))?;
        self.publish(applier, &before, after);
        Ok(())
    }

    fn publish(&self, applier: &dyn Applier, before: &ClusterState, after: ClusterState) {
        if after.schema.version != before.schema.version {
            self.counters.record_schema_change(self.clock.monotonic());
        }
        let after = Arc::new(after);
        self.state.store(after.clone());
        applier.on_published(before, &after);
    }
}
