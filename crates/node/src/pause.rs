//! Detects that the process has been paused, as by `SIGSTOP`, swapping or a suspended machine.
//!
//! A request is dated when the node reads it. One that has waited in its socket during a pause would
//! look new, and could undo a delete whose tombstone other nodes have purged meanwhile. The purge
//! delay allows for a short pause. After a longer one, the node rejects the writes that may have
//! waited.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use helenus_transport::SocketTimes;

/// The longest interval between TCP's retransmissions: `TCP_RTO_MAX` of Linux, and a margin.
const RETRANSMISSION_DELAY_MAX: Duration = Duration::from_secs(125);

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

    /// Returns whether a request that is executed at `now` may have waited during a pause.
    #[inline]
    pub(crate) fn may_have_held_up(&self, socket: SocketTimes, now: Duration) -> bool {
        // After a pause, a request can run before the next tick.
        if micros(now) > self.next_tick_due.load(Ordering::Acquire) {
            return true;
        }
        let resumed_at = self.resumed_at.load(Ordering::Relaxed);
        if micros(socket.first_drained_at) >= resumed_at {
            return false;
        }
        // A suspended machine receives nothing, so the client's TCP sends old requests again later.
        let mut woke_at = resumed_at;
        if micros(socket.silent_since) < resumed_at {
            let latest = resumed_at + micros(RETRANSMISSION_DELAY_MAX);
            woke_at = micros(socket.active_since).clamp(resumed_at, latest);
        }
        micros(socket.reading_since) < woke_at + micros(SocketTimes::SILENCE_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_is_suspect_until_it_has_read_what_waited() {
        let seconds = Duration::from_secs;
        let pauses = PauseDetector::default();
        pauses.tick(seconds(10), Some(seconds(15)));
        pauses.tick(seconds(100), Some(seconds(200)));
        let is_suspect = |first_drained_at, reads: &[u64]| {
            let first_drained_at = seconds(first_drained_at);
            let mut socket = SocketTimes { first_drained_at, ..SocketTimes::default() };
            for read_at in reads {
                socket.start_reading(seconds(*read_at));
            }
            pauses.may_have_held_up(socket, seconds(240))
        };
        assert!(is_suspect(5, &[5, 100]), "it is still reading");
        assert!(is_suspect(0, &[101]), "it waited to be accepted");
        assert!(!is_suspect(5, &[5, 100, 103]), "it has been drained since");
        assert!(!is_suspect(101, &[101, 101]), "its client has waited for READY");
        assert!(is_suspect(5, &[5, 106]), "its client may have retransmitted");
        assert!(is_suspect(5, &[5, 106, 107]), "the retransmission may continue");
        assert!(!is_suspect(5, &[5, 106, 107, 108]), "the retransmission has ended");
        assert!(!is_suspect(5, &[5, 230]), "a retransmission would have arrived earlier");
    }
}
