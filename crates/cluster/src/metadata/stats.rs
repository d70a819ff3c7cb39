//! Statistics of the metadata service.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use super::Metadata;
use super::propose::AGREEMENT_TIMEOUT;

/// Counters since startup.
#[derive(Debug, Default)]
pub(super) struct Counters {
    pub(super) commit_timeouts: AtomicU64,
    pub(super) ack_timeouts: AtomicU64,
    /// Monotonic time in milliseconds.
    schema_changed_at: AtomicU64,
}

impl Counters {
    pub(super) fn record_schema_change(&self, now: Duration) {
        self.schema_changed_at.store(u64::try_from(now.as_millis()).unwrap_or(0), Relaxed);
    }
}

/// A snapshot of the metadata service's statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MetadataStats {
    /// Messages, proposals and other inputs queued for the Raft driver.
    pub pending: usize,
    /// Local proposals that were not committed in time.
    pub commit_timeouts: u64,
    /// Number of times a live member did not acknowledge a local proposal in time.
    pub ack_timeouts: u64,
}

impl Metadata {
    /// Returns whether a member last seen at `epoch` has missed a schema change. Returns `false`
    /// until the agreement timeout has passed since the change, because the reported epoch may be
    /// out of date.
    #[must_use]
    pub fn is_schema_behind(&self, epoch: u64) -> bool {
        let inner = &self.inner;
        let changed_at = Duration::from_millis(inner.counters.schema_changed_at.load(Relaxed));
        epoch < inner.state.load().schema.version
            && inner.clock.monotonic() > changed_at + AGREEMENT_TIMEOUT
    }

    /// Returns the current queue length and the timeout counts since startup.
    #[must_use]
    pub fn stats(&self) -> MetadataStats {
        let inner = &self.inner;
        MetadataStats {
            pending: inner.context.get().map_or(0, |(_, inbox)| inbox.len()),
            commit_timeouts: inner.counters.commit_timeouts.load(Relaxed),
            ack_timeouts: inner.counters.ack_timeouts.load(Relaxed),
        }
    }
}
