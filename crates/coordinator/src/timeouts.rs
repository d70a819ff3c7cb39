//! Changes of the request timeouts on a running node.
//!
//! Cleanup, decommission and backups wait out the requests in flight. Those keep the timeout with
//! which they started, so a lower timeout shortens such waits only once they must have ended.

use std::time::Duration;

use helenus_common::config::Live;
use parking_lot::Mutex;

use crate::config::Timeouts;
use crate::requests::Coordinator;

/// A logged batch waits for the batchlog, for memtable space, and for its replicas.
const TIMEOUTS_PER_REQUEST_MAX: u32 = 3;

/// The longest timeouts that have been replaced recently, and the monotonic time by which their
/// requests have ended.
#[derive(Default)]
pub(super) struct ReplacedTimeouts(Mutex<Option<(Timeouts, Duration)>>);

impl ReplacedTimeouts {
    fn add(&self, old: Timeouts, now: Duration) {
        let timeout = old.read.max(old.range).max(old.write).max(old.counter_write);
        let until = now + timeout * TIMEOUTS_PER_REQUEST_MAX;
        let mut replaced = self.0.lock();
        *replaced = match *replaced {
            Some((earlier, end)) if now < end => Some((longest(earlier, old), until.max(end))),
            _ => Some((old, until)),
        };
    }

    fn extend(&self, current: Timeouts, now: Duration) -> Timeouts {
        match *self.0.lock() {
            Some((replaced, until)) if now < until => longest(replaced, current),
            _ => current,
        }
    }
}

fn longest(left: Timeouts, right: Timeouts) -> Timeouts {
    Timeouts {
        read: left.read.max(right.read),
        range: left.range.max(right.range),
        write: left.write.max(right.write),
        counter_write: left.counter_write.max(right.counter_write),
        truncate: left.truncate.max(right.truncate),
    }
}

impl Coordinator {
    /// Returns the timeouts of new requests.
    pub fn timeouts(&self) -> &Live<Timeouts> {
        &self.timeouts
    }

    /// Returns the longest timeouts that a request in flight may have.
    pub fn longest_timeouts(&self) -> Timeouts {
        self.replaced_timeouts.extend(*self.timeouts, self.clock.monotonic())
    }

    /// Changes the timeouts of new requests. Calls must not overlap.
    pub fn set_timeouts(&self, timeouts: Timeouts) {
        if timeouts != *self.timeouts {
            self.replaced_timeouts.add(*self.timeouts, self.clock.monotonic());
            self.timeouts.set(timeouts);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_timeout_counts_until_its_requests_have_ended() {
        let seconds = Duration::from_secs;
        let short = Timeouts::default();
        let long = Timeouts { write: seconds(100), ..short };
        let replaced = ReplacedTimeouts::default();
        replaced.add(long, seconds(0));
        replaced.add(short, seconds(1));
        assert_eq!(replaced.extend(short, seconds(299)), long);
        assert_eq!(replaced.extend(short, seconds(300)), short);
    }
}
