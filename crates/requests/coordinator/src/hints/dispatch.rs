//! Hint delivery scheduling: an I/O-free state machine.
//!
//! The caller reports liveness and delivery results and polls [`HintDispatch::next_batches`] for
//! work. For each returned batch it reads up to about `bytes_max` of the target's hints
//! ([`super::HintStore::read`]), sends them, and then calls [`HintDispatch::on_delivered`] or
//! [`HintDispatch::on_failed`]. If there are none, it calls [`HintDispatch::on_drained`]. Each target
//! has at most one batch in flight, so hints arrive in order and acknowledgements have no gaps.
//!
//! The hints of a batch are sent without waiting for each other, so a batch is a congestion window.
//! As in TCP Vegas, it grows while its round trip is mostly latency, and shrinks once hints queue.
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

/// Approximate size of the first batch in bytes. Only failures make a batch smaller.
const BATCH_BYTES: u64 = 128 << 10;
const BATCH_BYTES_MAX: u64 = 2 << 20;
/// A batch that takes longer shrinks, so that it stays far below its timeout.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);
/// Maximum number of batches in flight across all targets.
const IN_FLIGHT_MAX: usize = 8;
/// Minimum interval between redeliveries of the hints behind a retained batch.
const RETAINING_PASS_INTERVAL: Duration = Duration::from_secs(600);

/// A batch of hints to read and send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScheduledBatch {
    /// Destination node.
    pub target: HostId,
    /// Approximate size limit in bytes.
    pub bytes_max: u64,
}

/// Schedules hint delivery. All times come from one monotonic clock.
#[derive(Debug, Default)]
pub struct HintDispatch {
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
    /// Whether delivery has moved past a batch that must stay in the store.
    is_retaining: bool,
    /// Earliest time at which it may do so again.
    retains_from: Duration,
    batch_bytes: u64,
    /// The fastest batch since the target was last drained, or failed.
    round_trip_min: Duration,
}

impl HintDispatch {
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

    /// Returns the targets that do not accept their hints. If this node `is_leaving`, their batches
    /// may still succeed by the alternate route.
    pub(super) fn failing_targets(&self, is_leaving: bool) -> Vec<HostId> {
        let is_failing = |target: &TargetState| {
            (target.has_hints && target.backoff.failures() > 0)
                || (is_leaving && target.uses_alternate_route)
        };
        self.targets.iter().filter(|(_, target)| is_failing(target)).map(|(id, _)| *id).collect()
    }

    /// Returns the batches to send now, round-robin by host id. The caller must report the result
    /// of each.
    pub fn next_batches(&mut self, now: Duration) -> Vec<ScheduledBatch> {
        let in_flight = self.targets.values().filter(|target| target.is_in_flight).count();
        let free_slots = IN_FLIGHT_MAX.saturating_sub(in_flight);
        let is_due = |target: &TargetState| target.is_ready() && target.not_before <= now;
        let mut due: Vec<_> =
            self.targets.iter_mut().filter(|(_, target)| is_due(target)).collect();
        let earlier_count = due.partition_point(|(id, _)| Some(**id) <= self.last_served);
        due.rotate_left(earlier_count);
        let mut batches = Vec::new();
        for (&id, target) in due.into_iter().take(free_slots) {
            self.last_served = Some(id);
            target.is_in_flight = true;
            // Shrink the batch: the target may accept a smaller one, and a failed probe should be
            // cheap.
            let halvings = target.backoff.failures().min(BATCH_HALVINGS_MAX);
            let bytes_max = target.batch_bytes >> halvings;
            batches.push(ScheduledBatch { target: id, bytes_max });
        }
        batches
    }

    /// Returns when `next_batches` will have work if no further events occur, or `None` if it never
    /// will.
    pub fn wake_at(&self) -> Option<Duration> {
        let in_flight = self.targets.values().filter(|target| target.is_in_flight).count();
        if in_flight >= IN_FLIGHT_MAX {
            return None;
        }
        let ready = self.targets.values().filter(|target| target.is_ready());
        ready.map(|target| target.not_before).min()
    }

    /// Records that no hints remain for `target`, which completes the batch.
    pub fn on_drained(&mut self, target: HostId) {
        if let Some(state) = self.targets.get_mut(&target) {
            (state.has_hints, state.is_in_flight) = (false, false);
            state.reset_batch_size();
        }
    }

    /// Adjusts the size of the next batch to the time that `target` took to acknowledge the last.
    pub fn record_round_trip(&mut self, target: HostId, elapsed: Duration) {
        let Some(state) = self.targets.get_mut(&target) else { return };
        state.round_trip_min = state.round_trip_min.min(elapsed);
        let is_queueing = elapsed > ROUND_TRIP_MAX.min(state.round_trip_min * 2);
        let batch_bytes = if is_queueing { state.batch_bytes / 2 } else { state.batch_bytes * 2 };
        state.batch_bytes = batch_bytes.clamp(BATCH_BYTES, BATCH_BYTES_MAX);
    }

    /// Records that `target` acknowledged its batch. The next one is due at `resume_at`.
    pub fn on_delivered(&mut self, target: HostId, resume_at: Duration) {
        if let Some(state) = self.targets.get_mut(&target) {
            state.not_before = resume_at;
            state.is_in_flight = false;
            state.backoff.reset();
        }
    }

    /// Returns whether delivery may move past a batch that must stay in the store. If so, no later
    /// batch may be acknowledged to the store either. If not, the batch counts as failed.
    pub(super) fn try_retain(&mut self, target: HostId, now: Duration) -> bool {
        let state = self.targets.entry(target).or_default();
        state.is_retaining = now >= state.retains_from;
        state.is_retaining
    }

    pub(super) fn is_retaining(&self, target: HostId) -> bool {
        self.targets.get(&target).is_some_and(|state| state.is_retaining)
    }

    /// Records that the batch was rejected or timed out, or that only retained hints remain.
    ///
    /// It will be sent again, so the caller must call [`super::HintStore::rewind`].
    pub fn on_failed(&mut self, target: HostId, now: Duration) {
        if let Some(state) = self.targets.get_mut(&target) {
            let delay = state.backoff.next_delay();
            state.reset_batch_size();
            state.uses_alternate_route = !state.uses_alternate_route;
            if std::mem::take(&mut state.is_retaining) {
                state.retains_from = now + RETAINING_PASS_INTERVAL;
            }
            (state.is_in_flight, state.has_hints) = (false, true);
            state.not_before = state.not_before.max(now.saturating_add(delay));
        }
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
            is_retaining: false,
            retains_from: Duration::ZERO,
            batch_bytes: BATCH_BYTES,
            round_trip_min: Duration::MAX,
        }
    }
}

impl TargetState {
    fn reset_batch_size(&mut self) {
        self.batch_bytes = BATCH_BYTES;
        self.round_trip_min = Duration::MAX;
    }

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
        let mut dispatch = HintDispatch::default();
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
        let hosts: Vec<HostId> = (0..=IN_FLIGHT_MAX as u8).map(|id| HostId([id; 16])).collect();
        let mut dispatch = HintDispatch::default();
        for host in &hosts {
            dispatch.mark_has_hints(*host);
        }
        assert_eq!(dispatch.next_batches(millis(0)), []);
        assert_eq!(dispatch.wake_at(), None);
        for host in &hosts {
            dispatch.mark_up(*host, millis(5));
        }
        assert_eq!(dispatch.wake_at(), Some(millis(5)));
        let (last, others) = hosts.split_last().unwrap();
        assert_eq!(targets(&dispatch.next_batches(millis(5))), others);
        assert_eq!(dispatch.next_batches(millis(5)), []);
        dispatch.on_delivered(A, millis(5));
        assert_eq!(targets(&dispatch.next_batches(millis(10_000))), [*last]);
        dispatch.mark_down(A);
        dispatch.on_drained(B);
        assert_eq!(dispatch.next_batches(millis(20_000)), []);
    }

    #[test]
    fn target_pauses_after_a_delivery() {
        let mut dispatch = dispatch();
        dispatch.mark_up(A, millis(0));
        dispatch.mark_up(B, millis(0));
        assert_eq!(targets(&dispatch.next_batches(millis(0))), [A, B]);
        dispatch.on_delivered(A, millis(100));
        dispatch.on_delivered(B, millis(200));
        assert_eq!(dispatch.wake_at(), Some(millis(100)));
        assert_eq!(dispatch.next_batches(millis(99)), []);
        assert_eq!(targets(&dispatch.next_batches(millis(100))), [A]);
        assert_eq!(targets(&dispatch.next_batches(millis(200))), [B]);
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
        assert_eq!(sizes, [128, 64, 32, 16, 8, 4, 2, 1].map(|kib| kib << 10));
        // A target that comes back up is retried immediately.
        dispatch.mark_down(A);
        dispatch.mark_up(A, now);
        assert_eq!(targets(&dispatch.next_batches(now)), [A]);
        dispatch.on_drained(A);
        assert_eq!(dispatch.wake_at(), None);
    }

    #[test]
    fn failure_switches_route() {
        let mut dispatch = dispatch();
        dispatch.mark_up(A, millis(0));
        let mut routes = vec![dispatch.uses_alternate_route(A)];
        for is_delivered in [false, true, true, false, false] {
            if is_delivered {
                dispatch.on_delivered(A, millis(0))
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
