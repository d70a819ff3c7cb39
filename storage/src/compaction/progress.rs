//! Compaction progress tracking.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use helenus_platform::clock::Clock;

use super::strategy::Reason;
use crate::model::Token;
use crate::sstable::SsTable;

/// Source of compaction ids.
static NEXT_ID: AtomicU64 = AtomicU64::new(1);

/// Progress of a compaction, estimated from its position on the ring, and its stop flag.
pub(crate) struct CompactionProgress {
    /// Unique within this process.
    pub(crate) id: u64,
    pub(crate) reason: Reason,
    /// Number of input SSTables.
    pub(crate) sstable_count: usize,
    /// Start time on the monotonic clock.
    pub(crate) started_monotonic: Duration,
    /// Start time in microseconds since the Unix epoch.
    pub(crate) started_at: i64,
    token_min: i64,
    token_max: i64,
    /// Total input size.
    pub(crate) bytes_total: u64,
    bytes_completed: AtomicU64,
    is_stopped: AtomicBool,
    /// Input bytes remaining across all of the engine's compactions.
    total_remaining: Arc<AtomicU64>,
}

impl CompactionProgress {
    pub(super) fn new(
        reason: Reason,
        inputs: &[Arc<SsTable>],
        clock: &dyn Clock,
        total_remaining: Arc<AtomicU64>,
    ) -> CompactionProgress {
        let mut progress = CompactionProgress {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            reason,
            sstable_count: inputs.len(),
            started_monotonic: clock.monotonic(),
            started_at: clock.wall_micros(),
            token_min: i64::MAX,
            token_max: i64::MIN,
            bytes_total: 0,
            bytes_completed: AtomicU64::new(0),
            is_stopped: AtomicBool::new(false),
            total_remaining,
        };
        for input in inputs {
            progress.bytes_total += input.file_bytes();
            if let Some((first, last)) = &input.stats().keys {
                progress.token_min = progress.token_min.min(first.token.0);
                progress.token_max = progress.token_max.max(last.token.0);
            }
        }
        debug_assert!(
            progress.sstable_count == 0 || progress.bytes_total > 0,
            "a compaction reserves disk space for its inputs"
        );
        progress.total_remaining.fetch_add(progress.bytes_total, Ordering::Relaxed);
        progress
    }

    /// Records that all tokens up to `token` have been compacted.
    pub(super) fn advance_to(&self, token: Token) {
        let length = |to: i64| (i128::from(to) - i128::from(self.token_min) + 1).max(1) as f64;
        let fraction = (length(token.0) / length(self.token_max)).clamp(0.0, 1.0);
        let bytes_completed = ((self.bytes_total as f64 * fraction) as u64).min(self.bytes_total);
        let previously_completed =
            self.bytes_completed.fetch_max(bytes_completed, Ordering::Relaxed);
        self.total_remaining
            .fetch_sub(bytes_completed.saturating_sub(previously_completed), Ordering::Relaxed);
    }

    /// Returns the estimated number of input bytes processed.
    pub(crate) fn bytes_completed(&self) -> u64 {
        self.bytes_completed.load(Ordering::Relaxed)
    }

    /// Cancels the compaction at its next step, discarding its output.
    pub(crate) fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }
}

impl Drop for CompactionProgress {
    fn drop(&mut self) {
        let remaining = self.bytes_total - self.bytes_completed();
        debug_assert!(
            self.total_remaining.load(Ordering::Relaxed) >= remaining,
            "a compaction releases only the space that it reserved"
        );
        self.total_remaining.fetch_sub(remaining, Ordering::Relaxed);
    }
}
