//! Detects that the process has been paused, as by `SIGSTOP`, swapping or a suspended machine.
//!
//! A request is dated when the node reads it. One that has waited in its socket during a pause would
//! look new, and could undo a delete whose tombstone other nodes have purged meanwhile. The purge
//! delay allows for a short pause. After a longer one, the node rejects the writes that may have
//! waited.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Time after a pause in which the sockets are drained. Load shedding rejects what waits longer.
const DRAIN_TIME: Duration = Duration::from_secs(2);

/// Takes a late tick for a pause. Times are monotonic, and stored in microseconds.
pub(crate) struct PauseDetector {
    next_tick_due: AtomicU64,
    resumed_at: AtomicU64,
}

impl Default for PauseDetector {
    fn default() -> PauseDetector {
        PauseDetector { next_tick_due: u64::MAX.into(), resumed_at: 0.into() }
    }
}

#[inline]
fn micros(time: Duration) -> u64 {
    time.as_micros() as u64
}

impl PauseDetector {
    /// Records that the process is running. It counts as paused unless the next tick follows within
    /// `pause_max`, if there is such a limit.
    pub(crate) fn tick(&self, now: Duration, pause_max: Option<Duration>) {
        if micros(now) > self.next_tick_due.load(Ordering::Acquire) {
            tracing::warn!("the process was paused: writes that waited meanwhile are rejected");
            self.resumed_at.store(micros(now), Ordering::Relaxed);
        }
        let due = pause_max.map_or(u64::MAX, |pause_max| micros(now + pause_max));
        self.next_tick_due.store(due, Ordering::Release);
    }

    /// Returns whether a request that is read at `now`, from a connection that was opened at
    /// `connected_at`, may have waited during a pause.
    #[inline]
    pub(crate) fn may_have_held_up(&self, connected_at: Duration, now: Duration) -> bool {
        let now = micros(now);
        // After a pause, a request can run before the next tick.
        if now > self.next_tick_due.load(Ordering::Acquire) {
            return true;
        }
        let resumed_at = self.resumed_at.load(Ordering::Relaxed);
        now < resumed_at + micros(DRAIN_TIME) && micros(connected_at) < resumed_at
    }
}
