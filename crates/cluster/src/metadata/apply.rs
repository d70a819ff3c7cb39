//! The worker that makes committed entries real, one after the other, and publishes the states
//! that they lead to. It may wait for the disk for long, as a flush before a TRUNCATE does.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use helenus_platform::channel::Sender;

use super::group::{Input, ROOM_RETRY};
use super::{Applier, Inner, locked};
use crate::change::{ProposalId, decode_payload};
use crate::raft::{Entry, Message, Snapshot};
use crate::state::{ClusterState, schema_changes};
use helenus_common::error::{Error, Result};

/// What the applier is given to do.
pub(super) enum Apply {
    /// A committed entry, the next one.
    Entry(Entry),
    /// A state in place of entries that the leader has no more.
    Snapshot(Snapshot),
    /// What comes before a proposal of this node's own.
    Prepare {
        before: Arc<ClusterState>,
        changes: Vec<helenus_schema::Change>,
        id: ProposalId,
        reply: Sender<Result<()>>,
    },
}

/// Whether what a message brings is of a version that this program reads. What it cannot read it
/// must not keep.
pub(super) fn check_readable(message: &Message) -> Result<()> {
    match message {
        Message::Append { entries, .. } => {
            let payloads = entries.iter().filter(|entry| !entry.payload.is_empty());
            payloads.map(|entry| decode_payload(&entry.payload)).try_for_each(|read| read.map(drop))
        }
        Message::Snapshot { snapshot, .. } => {
            ClusterState::decode(&snapshot.state, snapshot.index).map(drop)
        }
        Message::Vote { .. } | Message::VoteReply { .. } | Message::AppendReply { .. } => Ok(()),
    }
}

pub(super) async fn run(inner: Arc<Inner>, applier: Arc<dyn Applier>) {
    // Whose preparation has been done here: only the newest proposal of this node counts.
    let mut prepared = ProposalId::default();
    loop {
        let epoch = inner.to_apply_filled.epoch();
        if inner.is_stopping() {
            return;
        }
        let next = locked(&inner.to_apply).pop_front();
        let done = match next {
            None => {
                inner.to_apply_filled.wait_past(epoch).await;
                continue;
            }
            Some(Apply::Prepare { before, changes, id, reply }) => {
                let done = applier.prepare(&before, &changes);
                if done.is_ok() {
                    prepared = id;
                }
                drop(reply.try_send(done));
                continue;
            }
            Some(next) => inner.apply_with_room(applier.as_ref(), &next, &prepared).await,
        };
        if let Err(error) = done {
            // Committed, but not in force: planning on would be against a state that is not so.
            inner.fail(error);
            return;
        }
        inner.moved.notify_all();
        if let Ok((_, inbox)) = inner.running() {
            // A full inbox has the group look all the same.
            drop(inbox.try_send(Input::Applied));
        }
    }
}

impl Inner {
    /// Applies what is committed; if the disk is full, as soon as there is room.
    async fn apply_with_room(
        &self,
        applier: &dyn Applier,
        next: &Apply,
        prepared: &ProposalId,
    ) -> Result<()> {
        let mut is_again = false;
        loop {
            let done = match next {
                Apply::Entry(entry) => self.apply_entry(applier, entry, prepared, is_again),
                Apply::Snapshot(snapshot) => self.apply_snapshot(applier, snapshot),
                Apply::Prepare { .. } => Ok(()),
            };
            let awaits_room = done.is_err() && applier.waits_for_room();
            self.change_awaits_room.store(awaits_room, Ordering::Relaxed);
            let Err(error) = &done else { return done };
            if !awaits_room {
                return done;
            }
            if !std::mem::replace(&mut is_again, true) {
                tracing::warn!(%error, "a change of the schema waits until there is room on the disk");
            }
            // Not running means that the node stops: the next start applies it.
            let Ok((running, _)) = self.running() else { return done };
            running.runtime.sleep(ROOM_RETRY).await;
        }
    }

    fn apply_entry(
        &self,
        applier: &dyn Applier,
        entry: &Entry,
        prepared: &ProposalId,
        is_again: bool,
    ) -> Result<()> {
        let _applying = locked(&self.applying);
        let before = self.state.load_full();
        if entry.index != before.version + 1 {
            return Err(Error::server(format!(
                "metadata log: entry {} came after version {}",
                entry.index, before.version
            )));
        }
        let (after, changes) = before.after(entry)?;
        let of_schema = schema_changes(&changes);
        if !of_schema.is_empty()
            && !is_again
            && after.version_of(prepared) != Some(entry.index)
            && let Err(error) = applier.prepare(&before, &of_schema)
        {
            tracing::warn!(%error, "a change that is decided could not be prepared for here");
        }
        if !changes.is_empty() {
            applier.apply(&before, &after, &of_schema)?;
        }
        self.publish(applier, &before, after);
        Ok(())
    }

    fn apply_snapshot(&self, applier: &dyn Applier, snapshot: &Snapshot) -> Result<()> {
        let _applying = locked(&self.applying);
        let before = self.state.load_full();
        let after = ClusterState::decode(&snapshot.state, snapshot.index)?;
        applier.apply(&before, &after, &after.schema_changes_since(&before))?;
        self.publish(applier, &before, after);
        Ok(())
    }

    fn publish(&self, applier: &dyn Applier, before: &ClusterState, after: ClusterState) {
        if after.schema.version != before.schema.version {
            self.counts.schema_changed_at(self.clock.monotonic());
        }
        let after = Arc::new(after);
        self.state.store(after.clone());
        applier.published(before, &after);
    }
}
