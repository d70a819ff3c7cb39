//! Load shedding for clients that set `THROW_ON_OVERLOAD`.
//!
//! Inline requests exceed no concurrency limit: their queue is the socket buffer, where they can
//! wait past the client's timeout. A connection that has not drained its socket for
//! [`QUEUE_DELAY_MAX`] therefore reads ahead to measure that queue, and rejects the oldest requests
//! while it holds more than the connection executed in that time.

use std::time::Duration;

/// Well below the request timeouts of drivers, which start at two seconds.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(500);

/// Limits a connection's buffered input to what it can execute in [`QUEUE_DELAY_MAX`].
#[derive(Debug, Default)]
pub(super) struct LoadShedder {
    window_start: Option<Duration>,
    admitted_bytes: usize,
    /// The bytes admitted in the last window, if the socket was not drained since it began.
    backlog_bytes_max: Option<usize>,
}

impl LoadShedder {
    /// Returns whether to execute a request that has `backlog_bytes` of input behind it.
    pub(super) fn admit(&mut self, now: Duration, bytes: usize, backlog_bytes: usize) -> bool {
        if now.saturating_sub(*self.window_start.get_or_insert(now)) >= QUEUE_DELAY_MAX {
            self.backlog_bytes_max = Some(std::mem::take(&mut self.admitted_bytes));
            self.window_start = Some(now);
        }
        let is_admitted = self.backlog_bytes_max.is_none_or(|max| backlog_bytes <= max);
        if is_admitted {
            self.admitted_bytes += bytes;
        }
        is_admitted
    }

    /// Returns how much input to buffer in order to detect an excessive backlog.
    pub(super) fn read_ahead_bytes(&self) -> usize {
        self.backlog_bytes_max.unwrap_or(0).saturating_mul(2)
    }
}
