//! Retries with exponential backoff.
//!
//! [`Backoff::retry_while`] repeats one operation. A loop that also waits for events, or keeps state
//! between its attempts, takes only the delays from a [`Backoff`]. Work with several steps is a job
//! instead, whose runner also shows the error to operators.

use std::time::Duration;

use crate::random::Random;
use crate::runtime::Runtime;

/// The total delay after which a lasting failure is logged again.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// What follows a failed attempt.
#[derive(Debug, Clone, Copy)]
pub struct Retry {
    /// The time until the next attempt.
    pub delay: Duration,
    /// Whether to log this failure. That is so for the first one, and then about once a minute.
    pub is_log_due: bool,
}

/// A delay that doubles with each consecutive failure, up to a maximum.
///
/// The default, from 100 ms to 1 s, suits a cheap attempt that waits for a peer, a leader or disk
/// space.
#[derive(Debug, Clone)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    failures: u32,
    /// The delay that remains until a failure is logged again.
    quiet_for: Duration,
}

impl Default for Backoff {
    fn default() -> Backoff {
        Backoff::up_to(Duration::from_secs(1))
    }
}

impl Backoff {
    /// Creates a backoff that starts at `initial`. No delay exceeds `max`.
    pub const fn new(initial: Duration, max: Duration) -> Backoff {
        Backoff { initial, max, failures: 0, quiet_for: Duration::ZERO }
    }

    /// Creates a backoff that starts at 100 ms. No delay exceeds `max`.
    pub const fn up_to(max: Duration) -> Backoff {
        Backoff::new(Duration::from_millis(100), max)
    }

    /// Records a failure, and returns the delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.initial.saturating_mul(2_u32.saturating_pow(self.failures));
        self.failures = self.failures.saturating_add(1);
        delay.min(self.max)
    }

    /// Calls `attempt` until it succeeds, or `should_retry` returns `false` for its error.
    ///
    /// # Errors
    ///
    /// The error of the last attempt.
    pub async fn retry_while<T, E, F: Future<Output = Result<T, E>>>(
        mut self,
        runtime: &dyn Runtime,
        mut attempt: impl FnMut() -> F,
        mut should_retry: impl FnMut(&E, Retry) -> bool,
    ) -> Result<T, E> {
        loop {
            let error = match attempt().await {
                Ok(output) => return Ok(output),
                Err(error) => error,
            };
            let retry = self.record_failure();
            if !should_retry(&error, retry) {
                return Err(error);
            }
            runtime.sleep(retry.delay).await;
        }
    }

    /// Calls `attempt` until it succeeds. `log` receives the errors that are [due](Retry::is_log_due),
    /// with the time until the next attempt.
    pub async fn retry<T, E, F: Future<Output = Result<T, E>>>(
        self,
        runtime: &dyn Runtime,
        attempt: impl FnMut() -> F,
        mut log: impl FnMut(&E, Duration),
    ) -> T {
        let always = |error: &E, retry: Retry| {
            if retry.is_log_due {
                log(error, retry.delay);
            }
            true
        };
        let Ok(output) = self.retry_while(runtime, attempt, always).await else {
            unreachable!("every error is retried");
        };
        output
    }

    /// Like [`Backoff::next_delay`], and also decides whether to log the failure.
    pub fn record_failure(&mut self) -> Retry {
        let delay = self.next_delay();
        let is_log_due = self.quiet_for.is_zero();
        if is_log_due {
            self.quiet_for = LOG_INTERVAL;
        }
        self.quiet_for = self.quiet_for.saturating_sub(delay);
        Retry { delay, is_log_due }
    }

    /// Returns 50 to 100% of [`Backoff::next_delay`], so that nodes do not retry in lockstep.
    pub fn next_delay_with_jitter(&mut self, random: &dyn Random) -> Duration {
        let half_nanos = u64::try_from(self.next_delay().as_nanos()).unwrap_or(u64::MAX) / 2;
        Duration::from_nanos(half_nanos + random.below(half_nanos + 1))
    }

    /// Returns the number of failures since the last [`Backoff::reset`].
    pub fn failures(&self) -> u32 {
        self.failures
    }

    /// Returns to the initial delay. Call it after a success.
    pub fn reset(&mut self) {
        self.failures = 0;
        self.quiet_for = Duration::ZERO;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::SeededRandom;
    use crate::runtime::TokioRuntime;

    #[test]
    fn delay_doubles_up_to_the_maximum_until_reset() {
        let mut backoff = Backoff::default();
        for millis in [100, 200, 400, 800, 1000, 1000] {
            assert_eq!(backoff.next_delay().as_millis(), millis);
        }
        let random = SeededRandom::new(1);
        for _ in 0..100 {
            assert!((500..=1000).contains(&backoff.next_delay_with_jitter(&random).as_millis()));
        }
        backoff.reset();
        assert_eq!(backoff.next_delay().as_millis(), 100);
    }

    #[test]
    fn operation_is_repeated_until_its_error_is_permanent() {
        let runtime = TokioRuntime::new(1).unwrap();
        let backoff = || Backoff::up_to(Duration::from_millis(1));
        let mut results = [Err(1), Err(2), Err(3), Err(4), Err(5), Ok("done")].into_iter();
        let mut attempt = || std::future::ready(results.next().unwrap());
        let limited = backoff().retry_while(&runtime, &mut attempt, |error, _| *error < 3);
        assert_eq!(runtime.block_on(limited), Err(3));
        let mut logged = Vec::new();
        let unlimited = backoff().retry(&runtime, &mut attempt, |error, _| logged.push(*error));
        assert_eq!(runtime.block_on(unlimited), "done");
        assert_eq!(logged, [4]);
    }

    #[test]
    fn lasting_failure_is_logged_at_once_and_then_every_minute() {
        let mut backoff = Backoff::new(LOG_INTERVAL / 3, LOG_INTERVAL / 3);
        for is_log_due in [true, false, false, true, false] {
            assert_eq!(backoff.record_failure().is_log_due, is_log_due);
        }
        backoff.reset();
        assert!(backoff.record_failure().is_log_due);
    }
}
