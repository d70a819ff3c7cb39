//! Speculative retries: a request goes to the preferred candidates first, and to spares if one of
//! those fails or is slow.
//!
//! The caller supplies the policy: the order of the candidates, the delay, how many spares to
//! contact, and which responses suffice.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use helenus_platform::runtime::{BoxFuture, Runtime};
use smallvec::SmallVec;

/// The attempts at one request, at most one per candidate. Dropping it cancels those in progress.
///
/// Allocates nothing for two concurrent attempts, and arms a timer only when it has to wait.
pub struct SpeculativeRetry<'a, C, S, F> {
    runtime: &'a dyn Runtime,
    spares: &'a [C],
    start_attempt: S,
    /// In the order of contact.
    pending: SmallVec<(&'a C, F), 2>,
    timer: Option<BoxFuture<'static, ()>>,
}

impl<'a, C, S: FnMut(&'a C) -> F, F> SpeculativeRetry<'a, C, S, F> {
    /// Prepares to contact `candidates`, preferred first, by calling `start_attempt`.
    #[inline]
    pub fn new(runtime: &'a dyn Runtime, candidates: &'a [C], start_attempt: S) -> Self {
        let pending = SmallVec::new();
        SpeculativeRetry { runtime, spares: candidates, start_attempt, pending, timer: None }
    }

    /// Contacts up to `count` more candidates and returns them. The delay starts again even if
    /// there are none.
    #[inline]
    pub fn contact(&mut self, count: usize) -> &'a [C] {
        let (contacts, spares) = self.spares.split_at(count.min(self.spares.len()));
        self.spares = spares;
        self.timer = None;
        for candidate in contacts {
            self.pending.push((candidate, (self.start_attempt)(candidate)));
        }
        contacts
    }
}

impl<'a, C, S, F: Future + Unpin> SpeculativeRetry<'a, C, S, F> {
    /// Returns the next response, or `None` if the pending attempts are slow. Cancel safe.
    ///
    /// They are slow once `delay` has passed since the first wait after [`Self::contact`] or after
    /// the previous `None`. Its argument tells whether a spare is left, and without a delay they
    /// are never slow. A response wins over the timer, and an earlier candidate over a later one.
    pub fn next_response(
        &mut self,
        mut delay: impl FnMut(bool) -> Option<Duration>,
    ) -> impl Future<Output = Option<(&'a C, F::Output)>> {
        debug_assert!(self.has_pending(), "no attempt can respond");
        poll_fn(move |task| {
            for (slot, (_, attempt)) in self.pending.iter_mut().enumerate() {
                if let Poll::Ready(response) = attempt.poll_unpin(task) {
                    return Poll::Ready(Some((self.pending.remove(slot).0, response)));
                }
            }
            if self.timer.is_none() {
                self.timer = delay(!self.spares.is_empty()).map(|delay| self.runtime.sleep(delay));
            }
            if self.timer.as_mut().is_some_and(|timer| timer.poll_unpin(task).is_ready()) {
                self.timer = None;
                return Poll::Ready(None);
            }
            Poll::Pending
        })
    }

    /// Returns whether an attempt is in progress.
    pub fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Returns the candidates whose attempts are in progress.
    pub fn pending(&self) -> impl Iterator<Item = &'a C> {
        self.pending.iter().map(|(candidate, _)| *candidate)
    }

    /// Returns the candidates that have not been contacted.
    pub fn spares(&self) -> &'a [C] {
        self.spares
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use helenus_platform::clock::{Clock, ManualClock};
    use helenus_platform::runtime::SimRuntime;

    use super::*;

    const DELAY: Duration = Duration::from_millis(10);

    /// Contacts `first` candidates, which respond after `latencies` in milliseconds, and another
    /// whenever they are slow. Returns the time of each event, with the latency of a response.
    fn events(latencies: &'static [u64], first: usize) -> Vec<(u128, Option<u64>)> {
        let clock = Arc::new(ManualClock::new(0));
        let simulator = SimRuntime::new(1, clock.clone());
        let runtime = simulator.clone();
        let run = async move {
            let started_at = clock.monotonic();
            let respond = |latency: &u64| runtime.sleep(Duration::from_millis(*latency));
            let mut retry = SpeculativeRetry::new(&runtime, latencies, respond);
            assert_eq!(retry.contact(first).len(), first.min(latencies.len()));
            let mut events = Vec::new();
            while retry.has_pending() {
                let response = retry.next_response(|has_spare| has_spare.then_some(DELAY)).await;
                let elapsed = clock.monotonic() - started_at;
                events.push((elapsed.as_millis(), response.map(|(latency, ())| *latency)));
                if response.is_none() {
                    retry.contact(1);
                }
            }
            events
        };
        simulator.block_on(1000, run).unwrap()
    }

    #[test]
    fn fast_response_contacts_no_spare() {
        assert_eq!(events(&[3, 1], 1), [(3, Some(3))]);
    }

    #[test]
    fn slow_attempts_continue_beside_spares() {
        let expected = [(10, None), (20, None), (21, Some(1)), (50, Some(50)), (70, Some(60))];
        assert_eq!(events(&[50, 60, 1], 1), expected);
    }

    #[test]
    fn response_does_not_restart_delay() {
        let expected = [(6, Some(6)), (10, None), (11, Some(1)), (50, Some(50))];
        assert_eq!(events(&[6, 50, 1], 2), expected);
    }

    #[test]
    fn attempts_are_never_slow_without_a_delay() {
        assert_eq!(events(&[50, 30], 3), [(30, Some(30)), (50, Some(50))]);
    }
}
