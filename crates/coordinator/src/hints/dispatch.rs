//! Hint delivery scheduling: an I/O-free state machine.
//!
//! The caller reports liveness and delivery results and polls [`HintDispatch::next_batches`] for
//! work. For each returned batch it reads up to about `bytes_max` of the target's hints
//! ([`super::HintStore::read`]), sends them, calls [`HintDispatch::on_sent`], and then calls
//! [`HintDispatch::on_delivered`] or [`HintDispatch::on_failed`]. Each target has at most one batch
//! in flight, so hints arrive in order and acknowledgements have no gaps.
#![deny(clippy::indexing_slicing)]

use std::collections::BTreeMap;
use std::time::Duration;

use helenus_gossip::HostId;
use helenus_platform::backoff::Backoff;

/// The batch size is halved per consecutive failure, at most this many times.
const BATCH_HALVINGS_MAX: u32 = 7;

/// The maximum is short, so that a target whose disk was full for hours gets its hints soon after
/// it recovers.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));

/// Throttling options for hint delivery.
#[derive(Clone, Copy, Debug)]
pub struct DispatchOptions {
    /// Total throughput, shared equally among targets that have hints.
    pub bytes_per_second: u64,
    /// Approximate batch size in bytes.
    pub batch_bytes: u64,
    /// Maximum number of batches in flight across all targets.
    pub in_flight_max: usize,
}

impl Default for DispatchOptions {
    /// Uses Cassandra's default throttle of 1 MiB/s.
    fn default() -> DispatchOptions {
        DispatchOptions { bytes_per_second: 1 << 20, batch_bytes: 128 << 10, in_flight_max: 8 }
    }
}

/// A batch of hints to read and send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScheduledBatch {
    /// Destination node.
    pub target: HostId,
    /// Approximate size limit in bytes.
    pub bytes_max: u64,
}

/// Schedules hint delivery. All times come from one monotonic clock.
#[derive(Debug)]
pub struct HintDispatch {
    options: DispatchOptions,
    targets: BTreeMap<HostId, TargetState>,
    /// The last target served, for round-robin ordering.
    last_served: Option<HostId>,
}

#[derive(Debug)]
struct TargetState {
    is_up: bool,
    /// Whether hints may be stored for the target.
    has_hints: bool,
    is_in_flight: bool,
    /// Earliest time of the next batch.
    not_before: Duration,
    backoff: Backoff,
    /// Toggled by each failure.
    uses_alternate_route: bool,
}

impl HintDispatch {
    /// Creates a scheduler with no targets.
    pub fn new(options: DispatchOptions) -> HintDispatch {
        HintDispatch { options, targets: BTreeMap::new(), last_served: None }
    }

    /// Records that hints for `target` were found at startup or flushed.
    pub fn mark_has_hints(&mut self, target: HostId) {
        self.targets.entry(target).or_default().has_hints = true;
    }

    /// Records that `target` is up.
    pub fn mark_up(&mut self, target: HostId, now: Duration) {
        let state = self.targets.entry(target).or_default();
        if !state.is_up {
            state.is_up = true;
            state.backoff.reset();
            state.not_before = now;
            state.uses_alternate_route = false;
        }
    }

    /// Records that `target` is down. A batch in flight must still be reported.
    pub fn mark_down(&mut self, target: HostId) {
        self.targets.entry(target).or_default().is_up = false;
    }

    /// Returns whether the next batch should take the alternate route: a leaving node can transfer
    /// hints to a peer instead of delivering them to the target.
    ///
    /// Each failure switches routes, and a route that works is kept.
    pub fn uses_alternate_route(&self, target: HostId) -> bool {
        self.targets.get(&target).is_some_and(|state| state.uses_alternate_route)
    }

    /// Returns the batches to send now, round-robin by host id. The caller must report the result
    /// of each.
    pub fn next_batches(&mut self, now: Duration) -> Vec<ScheduledBatch> {
        let in_flight = self.targets.values().filter(|target| target.is_in_flight).count();
        let free_slots = self.options.in_flight_max.saturating_sub(in_flight);
        let last_served = self.last_served;
        let later_targets = self
            .targets
            .iter()
            .filter(|(id, _)| last_served.is_none_or(|last_served| **id > last_served));
        let earlier_targets = self
            .targets
            .iter()
            .filter(|(id, _)| last_served.is_some_and(|last_served| **id <= last_served));
        let due_targets: Vec<HostId> = later_targets
            .chain(earlier_targets)
            .filter(|(_, target)| target.is_ready() && target.not_before <= now)
            .map(|(id, _)| *id)
            .take(free_slots)
            .collect();
        let mut batches = Vec::with_capacity(due_targets.len());
        for id in due_targets {
            self.last_served = Some(id);
            let Some(target) = self.targets.get_mut(&id) else {
                debug_assert!(false, "a due target is known");
                continue;
            };
            target.is_in_flight = true;
            // Shrink the batch: the target may accept a smaller one, and a failed probe should be
            // cheap.
            let bytes_max =
                self.options.batch_bytes >> target.backoff.failures().min(BATCH_HALVINGS_MAX);
            batches.push(ScheduledBatch { target: id, bytes_max: bytes_max.max(1) });
        }
        batches
    }

    /// Returns when `next_batches` will have work if no further events occur, or `None` if it never
    /// will.
    pub fn wake_at(&self) -> Option<Duration> {
        let in_flight = self.targets.values().filter(|target| target.is_in_flight).count();
        if in_flight >= self.options.in_flight_max {
            return None;
        }
        let ready = self.targets.values().filter(|target| target.is_ready());
        ready.map(|target| target.not_before).min()
    }

    /// Records that `bytes` were sent to `target`. Zero means that no hints remain and completes
    /// the batch.
    pub fn on_sent(&mut self, target: HostId, bytes: u64, now: Duration) {
        let throttle_delay = self.throttle_delay(bytes);
        let Some(state) = self.targets.get_mut(&target) else { return };
        if bytes == 0 {
            (state.has_hints, state.is_in_flight) = (false, false);
        }
        state.not_before = state.not_before.max(now).saturating_add(throttle_delay);
    }

    /// Records that `target` acknowledged its batch.
    pub fn on_delivered(&mut self, target: HostId) {
        if let Some(state) = self.targets.get_mut(&target) {
            state.is_in_flight = false;
            state.backoff.reset();
        }
    }

    /// Records that the batch was rejected or timed out.
    ///
    /// It will be sent again, so the caller must call [`super::HintStore::rewind`].
    pub fn on_failed(&mut self, target: HostId, now: Duration) {
        if let Some(state) = self.targets.get_mut(&target) {
            let delay = state.backoff.next_delay();
            state.uses_alternate_route = !state.uses_alternate_route;
            (state.is_in_flight, state.has_hints) = (false, true);
            state.not_before = state.not_before.max(now.saturating_add(delay));
        }
    }

    /// Returns the time needed to send `bytes` at one target's share of the throughput.
    fn throttle_delay(&self, bytes: u64) -> Duration {
        let active_targets =
            self.targets.values().filter(|target| target.is_up && target.has_hints).count();
        let rate = self.options.bytes_per_second.max(1) as f64 / active_targets.max(1) as f64;
        Duration::try_from_secs_f64(bytes as f64 / rate).unwrap_or(Duration::MAX)
    }
}

impl Default for TargetState {
    fn default() -> TargetState {
        TargetState {
            is_up: false,
            has_hints: false,
            is_in_flight: false,
            not_before: Duration::ZERO,
            backoff: BACKOFF,
            uses_alternate_route: false,
        }
    }
}

impl TargetState {
    fn is_ready(&self) -> bool {
        self.is_up && self.has_hints && !self.is_in_flight
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: HostId = HostId([1; 16]);
    const B: HostId = HostId([2; 16]);
    const C: HostId = HostId([3; 16]);

    fn millis(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn dispatch() -> HintDispatch {
        let options =
            DispatchOptions { bytes_per_second: 1000, batch_bytes: 100, in_flight_max: 2 };
        let mut dispatch = HintDispatch::new(options);
        for target in [A, B, C] {
            dispatch.mark_has_hints(target);
        }
        dispatch
    }

    fn targets(batches: &[ScheduledBatch]) -> Vec<HostId> {
        batches.iter().map(|batch| batch.target).collect()
    }

    #[test]
    fn sends_round_robin_to_live_targets_within_in_flight_limit() {
        let mut dispatch = dispatch();
        assert_eq!(dispatch.next_batches(millis(0)), []);
        assert_eq!(dispatch.wake_at(), None);
        for target in [A, B, C] {
            dispatch.mark_up(target, millis(5));
        }
        assert_eq!(dispatch.wake_at(), Some(millis(5)));
        assert_eq!(targets(&dispatch.next_batches(millis(5))), [A, B]);
        assert_eq!(dispatch.next_batches(millis(5)), []);
        dispatch.on_sent(A, 100, millis(5));
        dispatch.on_delivered(A);
        assert_eq!(targets(&dispatch.next_batches(millis(10_000))), [C]);
        dispatch.mark_down(A);
        dispatch.on_sent(B, 0, millis(10_000));
        assert_eq!(dispatch.next_batches(millis(20_000)), []);
    }

    #[test]
    fn targets_share_throughput() {
        let mut dispatch = dispatch();
        dispatch.mark_up(A, millis(0));
        dispatch.mark_up(B, millis(0));
        let mut bytes_sent = BTreeMap::<HostId, u64>::new();
        for ms in 0..20_000 {
            for ScheduledBatch { target, bytes_max } in dispatch.next_batches(millis(ms)) {
                *bytes_sent.entry(target).or_default() += bytes_max;
                dispatch.on_sent(target, bytes_max, millis(ms));
                dispatch.on_delivered(target);
            }
        }
        let total_bytes: u64 = bytes_sent.values().sum();
        assert!(
            (19_000..=20_400).contains(&total_bytes),
            "sent {total_bytes} bytes in 20 s at 1000 bytes/s"
        );
        assert!(bytes_sent[&A].abs_diff(bytes_sent[&B]) <= 100, "{bytes_sent:?}");
    }

    #[test]
    fn failures_back_off_and_shrink_batches() {
        let mut dispatch = dispatch();
        dispatch.mark_up(A, millis(0));
        let mut waits = Vec::new();
        let mut sizes = Vec::new();
        let mut now = millis(0);
        for _ in 0..8 {
            let batches = dispatch.next_batches(now);
            assert_eq!(targets(&batches), [A]);
            sizes.push(batches[0].bytes_max);
            dispatch.on_failed(A, now);
            let next = dispatch.wake_at().unwrap();
            waits.push((next - now).as_secs());
            now = next;
        }
        assert_eq!(waits, [1, 2, 4, 8, 10, 10, 10, 10]);
        assert_eq!(sizes, [100, 50, 25, 12, 6, 3, 1, 1]);
        // A target that comes back up is retried immediately.
        dispatch.mark_down(A);
        dispatch.mark_up(A, now);
        assert_eq!(targets(&dispatch.next_batches(now)), [A]);
        dispatch.on_sent(A, 0, now);
        assert_eq!(dispatch.wake_at(), None);
    }

    #[test]
    fn failure_switches_route() {
        let mut dispatch = dispatch();
        dispatch.mark_up(A, millis(0));
        let mut routes = vec![dispatch.uses_alternate_route(A)];
        for is_delivered in [false, true, true, false, false] {
            if is_delivered {
                dispatch.on_delivered(A)
            } else {
                dispatch.on_failed(A, millis(0))
            }
            routes.push(dispatch.uses_alternate_route(A));
        }
        assert_eq!(routes, [false, true, true, true, false, true]);
        dispatch.mark_down(A);
        dispatch.mark_up(A, millis(0));
        assert!(!dispatch.uses_alternate_route(A));
    }
}
