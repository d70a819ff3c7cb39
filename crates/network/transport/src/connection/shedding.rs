//! Overload control: keeps queueing delay below the request timeouts.
//!
//! A request queues in two places. After it starts, it competes with other deferred requests, and
//! [`ConcurrencyLimit`] keeps that wait short by pausing the connection. Before it starts, it waits
//! in the connection's backlog (`backlog.rs`), where [`LoadShedder`] can still reject it without
//! side effects. Both react only to a standing queue, as CoDel does, so bursts and stalls pass.

use std::time::Duration;

use cql_lite::wire::{ErrorBody, ErrorKind};
use helenus_request::service_level::{EffectiveLevel, WorkloadType};

use crate::limits::Limits;

/// The queue delay allowed while shedding.
const SHEDDING_DELAY_MAX: Duration = Duration::from_millis(250);
/// The passes through a whole queue after which rejecting it counts as futile. One may only have been
/// interrupted by a pause.
const SHEDDING_PASSES_MAX: u8 = 2;
/// The time within which an interactive workload expects a response, and the least for any level.
const INTERACTIVE_TIMEOUT: Duration = Duration::from_millis(500);
/// A batch workload waits for as long as any request may take.
const BATCH_TIMEOUT: Duration = Duration::from_secs(3600);
/// Enough to keep a core busy.
const CONCURRENCY_MIN: usize = 16;

/// Returns the response to a request that has queued for too long.
///
/// Its exact message is part of the protocol: the Rust driver's `Session::load` repeats such a request.
pub fn shed_error() -> ErrorBody {
    let message = "Server is overloaded: the request queued for too long and was not executed";
    ErrorBody::new(ErrorKind::Overloaded, message)
}

/// Rejects requests once a connection's queue delay persistently approaches their timeout.
///
/// Until then, backpressure alone applies, and a closed-loop client merely slows down.
#[derive(Debug, Default)]
pub(super) struct LoadShedder {
    /// The time since which every request has been late by the shorter timeout.
    late_since: Option<Duration>,
    /// Set while shedding. Time alone does not end it: a paused connection rejects nothing, although
    /// its backlog grows.
    shedding: Option<Shedding>,
    /// Replaces the configured timeouts, if the client's service level says how long it waits.
    pub(super) level_timeout: Option<Duration>,
}

#[derive(Debug)]
struct Shedding {
    last_rejection: Duration,
    /// The passes that have begun since the last timely request. A pass rejects the requests that were
    /// queued when it began.
    passes: u8,
    pass_started_at: Duration,
}

impl Shedding {
    /// Returns whether to reject a request that is not timely.
    ///
    /// Rejections take time too. If clients replace each one, and have enough requests in flight, the
    /// queue never becomes short, and further rejections would only keep all requests from running.
    fn try_reject(&mut self, now: Duration, delay: Duration) -> bool {
        if self.passes == 0 || delay <= now.saturating_sub(self.pass_started_at) {
            if self.passes == SHEDDING_PASSES_MAX {
                return false;
            }
            self.passes += 1;
            self.pass_started_at = now;
        }
        self.last_rejection = now;
        true
    }
}

impl LoadShedder {
    pub(super) fn set_level(&mut self, level: &EffectiveLevel) {
        let level_timeout = match level.workload_type {
            Some(WorkloadType::Interactive) => Some(INTERACTIVE_TIMEOUT),
            Some(WorkloadType::Batch) => Some(BATCH_TIMEOUT),
            None => level.timeout.map(|timeout| timeout.clamp(INTERACTIVE_TIMEOUT, BATCH_TIMEOUT)),
        };
        if level_timeout != self.level_timeout {
            *self = LoadShedder { level_timeout, ..LoadShedder::default() };
        }
    }

    /// Returns whether to execute a request that has been queued for `delay`.
    #[inline]
    pub(super) fn admit(
        &mut self,
        limits: &Limits,
        now: Duration,
        delay: Duration,
        is_read: impl FnOnce() -> bool,
    ) -> bool {
        let interval = || limits.shortest_timeout() / 2;
        if delay <= SHEDDING_DELAY_MAX {
            self.late_since = None;
            self.shedding.take_if(|shedding| {
                shedding.passes = 0;
                now >= shedding.last_rejection + interval()
            });
            return true;
        }
        if self.shedding.as_mut().is_some_and(|shedding| shedding.try_reject(now, delay)) {
            return false;
        }
        if self.shedding.take().is_some() {
            // Requests now run for a while, even if the rejections alone have made them late.
            self.late_since = None;
        }

        // The last quarter of the timeout is for execution.
        let is_late = |timeout: Duration| delay > timeout - timeout / 4;
        let shortest_timeout = self.level_timeout.unwrap_or_else(|| limits.shortest_timeout());
        let configured = || if is_read() { *limits.read_timeout } else { *limits.write_timeout };
        if !is_late(shortest_timeout) {
            self.late_since = None;
            return true;
        }
        let late_for = now.saturating_sub(*self.late_since.get_or_insert(now));
        // A burst that completes within the timeout is not late for this long.
        if late_for < shortest_timeout / 4
            || !is_late(self.level_timeout.unwrap_or_else(configured))
        {
            return true;
        }
        self.shedding = Some(Shedding { last_rejection: now, passes: 1, pass_started_at: now });
        false
    }
}

/// A limit on a connection's deferred requests that follows their latency.
///
/// The limit halves after each window in which even the fastest of many concurrent requests took half
/// of the timeout. It doubles below a quarter, and grows slowly in between, where the latency may be
/// inherent, as for transactions across data centers.
#[derive(Debug)]
pub(super) struct ConcurrencyLimit {
    pub(super) limit: usize,
    window_start: Duration,
    latency_min: Duration,
    in_flight_max: usize,
}

impl ConcurrencyLimit {
    pub(super) fn new(limits: &Limits, now: Duration) -> Self {
        let limit = limits.config.deferred_max.max(CONCURRENCY_MIN);
        ConcurrencyLimit { limit, window_start: now, latency_min: Duration::MAX, in_flight_max: 0 }
    }

    /// Records the latency of a completed request, which was one of `in_flight`.
    pub(super) fn record(
        &mut self,
        limits: &Limits,
        now: Duration,
        latency: Duration,
        in_flight: usize,
    ) {
        self.latency_min = self.latency_min.min(latency);
        self.in_flight_max = self.in_flight_max.max(in_flight);
        let window = limits.shortest_timeout() / 4;
        if now.saturating_sub(self.window_start) < window {
            return;
        }
        let limit = if self.latency_min <= window {
            self.limit * 2
        } else if self.latency_min <= 2 * window || self.in_flight_max <= CONCURRENCY_MIN {
            self.limit + CONCURRENCY_MIN
        } else {
            self.limit.min(self.in_flight_max) / 2
        };
        self.limit = limit.min(limits.config.deferred_max).max(CONCURRENCY_MIN);
        (self.window_start, self.latency_min, self.in_flight_max) = (now, Duration::MAX, 0);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const fn millis(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn shedding_starts_late_keeps_the_delay_short_and_ends() {
        let limits = Limits::default();
        let mut shedder = LoadShedder::default();
        let mut admit =
            |now, delay, is_read| shedder.admit(&limits, millis(now), millis(delay), || is_read);
        assert!(admit(0, 1_500, false) && admit(5_000, 1_500, false), "within the timeout");
        assert!(admit(9_000, 4_000, false) && admit(9_400, 4_400, false), "a stall");
        assert!(admit(9_950, 10, false));
        assert!(admit(12_000, 1_600, false));
        assert!(admit(13_000, 3_000, true), "reads have a longer timeout");
        assert!(!admit(13_000, 3_000, false));
        assert!(admit(13_100, 250, false) && !admit(13_900, 300, true));
        assert!(!admit(16_000, 1_000, false), "the connection was paused");
        assert!(admit(17_000, 10, false) && admit(18_000, 1_000, false), "shedding has ended");
    }

    /// Returns the share of a minute that is spent on executing requests, and their longest delay. The
    /// client replaces each response with a new request. A rejection costs a tenth of an execution.
    fn closed_loop(in_flight: usize, is_read: bool) -> (f64, Duration) {
        const EXECUTION: Duration = Duration::from_micros(500);
        let limits = Limits::default();
        let mut shedder = LoadShedder::default();
        let mut arrivals = VecDeque::from(vec![Duration::ZERO; in_flight]);
        let measured = Duration::from_secs(10)..Duration::from_secs(70);
        let [mut now, mut executing, mut delay_max] = [Duration::ZERO; 3];
        while now < measured.end {
            let delay = now - arrivals.pop_front().unwrap();
            let is_admitted = shedder.admit(&limits, now, delay, || is_read);
            if is_admitted && measured.contains(&now) {
                executing += EXECUTION;
                delay_max = delay_max.max(delay);
            }
            now += if is_admitted { EXECUTION } else { EXECUTION / 10 };
            arrivals.push_back(now);
        }
        (executing.div_duration_f64(measured.end - measured.start), delay_max)
    }

    #[test]
    fn requests_run_although_rejections_cannot_shorten_the_queue() {
        for (in_flight, is_read) in
            [(6_000, false), (12_000, false), (10_000, true), (30_000, true)]
        {
            let (share, delay_max) = closed_loop(in_flight, is_read);
            assert!(share > 0.3, "{in_flight} in flight: {share}");
            assert!(delay_max <= millis(if is_read { 3_750 } else { 2_000 }), "{delay_max:?}");
        }
    }

    #[test]
    fn requests_run_although_rejecting_the_queue_makes_them_late() {
        for (in_flight, is_read) in [(32_000, false), (50_000, false), (80_000, true)] {
            let (share, _) = closed_loop(in_flight, is_read);
            assert!(share > 0.04, "{in_flight} in flight: {share}");
        }
    }

    #[test]
    fn concurrency_limit_follows_the_minimum_latency() {
        let limits = Limits::default();
        let mut concurrency = ConcurrencyLimit::new(&limits, Duration::ZERO);
        let mut now = Duration::ZERO;
        let mut run_window = |latencies: [u64; 2], in_flight| {
            for latency in latencies {
                now += millis(250);
                concurrency.record(&limits, now, millis(latency), in_flight);
            }
            concurrency.limit
        };
        assert_eq!(run_window([400, 2_000], 1024), 1024);
        assert_eq!(run_window([600; 2], 1024), 1024, "the latency may be inherent");
        assert_eq!(run_window([5_000; 2], 1), 1024, "sequential requests do not queue");
        assert_eq!([(); 6].map(|()| run_window([1_100; 2], 512)), [256, 128, 64, 32, 16, 16]);
        assert_eq!([(); 3].map(|()| run_window([600; 2], 512)), [32, 48, 64]);
        assert_eq!([(); 5].map(|()| run_window([400; 2], 512)), [128, 256, 512, 1024, 1024]);
    }
}
