//! What an operator may want to know of the metadata's work.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use super::Metadata;
use super::propose::AGREEMENT_TIMEOUT;

/// What has happened since the start.
#[derive(Debug, Default)]
pub(super) struct Counts {
    pub(super) undecided: AtomicU64,
    pub(super) unconfirmed: AtomicU64,
    /// On the monotonic clock, in milliseconds.
    schema_changed_at: AtomicU64,
}

impl Counts {
    pub(super) fn schema_changed_at(&self, now: Duration) {
        self.schema_changed_at.store(u64::try_from(now.as_millis()).unwrap_or(0), Relaxed);
    }
}

/// See the fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MetadataFigures {
    /// Messages, changes and questions that wait for the group's part on this node.
    pub waiting: usize,
    /// Changes that this node asked for, and that were not decided in time.
    pub undecided: u64,
    /// Times that a member which is up had not applied such a change in time.
    pub unconfirmed: u64,
}

impl Metadata {
    /// Whether a member that was at `version` when it was last heard of has missed a change of the schema.
    /// Not before it has had as long as a change waits for members: what is heard of them is old by then.
    #[must_use]
    pub fn is_schema_behind(&self, version: u64) -> bool {
        let inner = &self.inner;
        let changed_at = Duration::from_millis(inner.counts.schema_changed_at.load(Relaxed));
        version < inner.state.load().schema.version
            && inner.clock.monotonic() > changed_at + AGREEMENT_TIMEOUT
    }

    /// What waits now, and what was too late since the start.
    #[must_use]
    pub fn figures(&self) -> MetadataFigures {
        let inner = &self.inner;
        MetadataFigures {
            waiting: inner.running.get().map_or(0, |(_, inbox)| inbox.len()),
            undecided: inner.counts.undecided.load(Relaxed),
            unconfirmed: inner.counts.unconfirmed.load(Relaxed),
        }
    }
}
