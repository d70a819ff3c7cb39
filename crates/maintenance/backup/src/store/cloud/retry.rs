//! Repeats the requests to an object store that fail with a passing error.

use std::sync::Arc;
use std::time::Duration;

use helenus_jobs::task::Task;
use helenus_platform::backoff::Backoff;
use helenus_platform::clock::Clock;
use helenus_platform::random::Random;
use helenus_platform::runtime::Runtime;
use parking_lot::Mutex;

use super::failure::{Failure, Kind};

/// The time from a request's first failure until it is given up.
pub(super) const PATIENCE: Duration = Duration::from_secs(600);
/// The same for callers that report an outage and retry by themselves.
pub(super) const BRIEF_PATIENCE: Duration = Duration::from_secs(2);
/// The same while there may be no metadata service at all.
const CREDENTIALS_PATIENCE: Duration = Duration::from_secs(5);
const DELAY_MAX: Duration = Duration::from_secs(3);
/// An outage is logged once it has lasted this long, and again after each `LOG_INTERVAL`.
const LOG_AFTER: Duration = Duration::from_secs(5);
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Retries the requests of one operation. Times are monotonic.
pub(super) struct Retrier {
    runtime: Arc<dyn Runtime>,
    clock: Arc<dyn Clock>,
    random: Arc<dyn Random>,
    task: Task,
    bucket_url: String,
    patience: Duration,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    deadline: Option<Duration>,
    /// The requests that have failed and are being retried.
    waiting_requests: usize,
    has_succeeded: bool,
    /// Whether a request was given up since the last success. The next ones then fail soon, so that
    /// an operation that tolerates some errors does not wait again for each.
    has_given_up: bool,
    next_log_at: Duration,
}

/// Counts a request as waiting. The task shows a reason until the last one has ended.
struct Waiting<'a> {
    retrier: &'a Retrier,
    since: Duration,
}

impl<'a> Waiting<'a> {
    fn begin(retrier: &'a Retrier) -> Waiting<'a> {
        retrier.state.lock().waiting_requests += 1;
        Waiting { retrier, since: retrier.clock.monotonic() }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut state = self.retrier.state.lock();
        state.waiting_requests -= 1;
        if state.waiting_requests == 0 {
            self.retrier.task.set_waiting(None);
        }
    }
}

impl Retrier {
    pub(super) fn new(
        runtime: Arc<dyn Runtime>,
        clock: Arc<dyn Clock>,
        random: Arc<dyn Random>,
        task: Task,
        bucket_url: String,
        patience: Duration,
    ) -> Retrier {
        Retrier { runtime, clock, random, task, bucket_url, patience, state: Mutex::default() }
    }

    pub(super) fn set_deadline(&self, deadline: Option<Duration>) {
        self.state.lock().deadline = deadline;
    }

    /// Repeats `request`, which must be idempotent. A cancelled task still gets one attempt, with
    /// which it can clean up.
    pub(super) async fn run<T, E: Into<Failure>, F: Future<Output = Result<T, E>>>(
        &self,
        request: impl Fn() -> F,
    ) -> Result<T, Failure> {
        let mut backoff = Backoff::up_to(DELAY_MAX);
        let mut waiting = None;
        let cause = "the server did not answer in time".to_owned();
        let mut failure = Failure { kind: Kind::Unavailable, cause };
        loop {
            let deadline = self.state.lock().deadline;
            let outcome = match deadline.map(|at| at.saturating_sub(self.clock.monotonic())) {
                None => Some(request().await),
                Some(Duration::ZERO) => None,
                Some(remaining) => self.runtime.timeout(remaining, request()).await,
            };
            match outcome {
                Some(Ok(value)) => {
                    let mut state = self.state.lock();
                    state.has_succeeded = true;
                    state.has_given_up = false;
                    return Ok(value);
                }
                Some(Err(error)) => failure = error.into(),
                None => return Err(failure),
            }
            let since = waiting.get_or_insert_with(|| Waiting::begin(self)).since;
            if !self.should_retry(&mut failure, since) {
                return Err(failure);
            }
            let delay = self.runtime.sleep(backoff.next_delay_with_jitter(&*self.random));
            if self.task.unless_cancelled(delay).await.is_none() {
                return Err(Failure { kind: Kind::Cancelled, ..failure });
            }
        }
    }

    /// Decides about a request that has been failing since `since`, and reports the wait.
    fn should_retry(&self, failure: &mut Failure, since: Duration) -> bool {
        let mut state = self.state.lock();
        let patience = match failure.kind {
            Kind::NoCredentials if !state.has_succeeded => self.patience.min(CREDENTIALS_PATIENCE),
            Kind::Unavailable | Kind::Unreachable | Kind::NoCredentials => self.patience,
            _ => return false,
        };
        let now = self.clock.monotonic();
        let waited = now.saturating_sub(since);
        if waited >= patience || state.has_given_up && waited >= BRIEF_PATIENCE {
            state.has_given_up = true;
            failure.cause = format!("{} (retried for {} s)", failure.cause, waited.as_secs());
            return false;
        }
        let Retrier { bucket_url, .. } = self;
        let hint = if failure.kind == Kind::Unreachable { "; check the endpoint" } else { "" };
        let reason = format!("{bucket_url} to recover ({}{hint})", failure.cause);
        if waited >= LOG_AFTER && now >= state.next_log_at {
            state.next_log_at = now + LOG_INTERVAL;
            tracing::warn!("waiting for {reason}");
        }
        self.task.set_waiting(Some(reason));
        true
    }
}

#[cfg(test)]
mod tests {
    use helenus_platform::clock::ManualClock;
    use helenus_platform::random::SeededRandom;
    use helenus_platform::runtime::SimRuntime;

    use super::*;

    fn simulate<F: Future<Output = ()> + Send + 'static>(test: impl FnOnce(Retrier) -> F) {
        let clock = Arc::new(ManualClock::new(0));
        let runtime = Arc::new(SimRuntime::new(1, clock.clone()));
        let random = Arc::new(SeededRandom::new(1));
        let task = Task::detached();
        let retrier = Retrier::new(runtime.clone(), clock, random, task, "s3://b".into(), PATIENCE);
        runtime.block_on(1_000_000, test(retrier)).unwrap();
    }

    /// Sends a request that fails for `seconds`. Returns the error and the seconds that it took.
    async fn outage(retrier: &Retrier, kind: Kind, seconds: u64) -> (Option<Kind>, u64) {
        let started_at = retrier.clock.monotonic();
        let elapsed = || retrier.clock.monotonic().saturating_sub(started_at);
        let request = || async {
            let waiting = retrier.task.status().waiting;
            assert_eq!(waiting.is_some_and(|reason| reason.contains("503")), !elapsed().is_zero());
            let failure = Failure { kind, cause: "503".into() };
            if elapsed().as_secs() < seconds { Err(failure) } else { Ok(()) }
        };
        let result = retrier.run(request).await;
        assert_eq!(retrier.task.status().waiting, None);
        (result.err().map(|failure| failure.kind), elapsed().as_secs())
    }

    #[test]
    fn request_outlasts_ten_minutes_of_outage_and_resumes_promptly() {
        simulate(|retrier| async move {
            for kind in [Kind::Unavailable, Kind::Unreachable, Kind::NoCredentials] {
                assert!(matches!(outage(&retrier, kind, 600).await, (None, 600..=603)));
            }
        });
    }

    #[test]
    fn longer_outage_is_waited_for_only_once() {
        simulate(|retrier| async move {
            let kind = Kind::Unavailable;
            assert!(matches!(outage(&retrier, kind, 9999).await, (Some(_), 600..=603)));
            assert!(matches!(outage(&retrier, kind, 9999).await, (Some(_), ..=5)));
            assert_eq!(outage(&retrier, kind, 0).await, (None, 0));
            assert_eq!(outage(&retrier, kind, 600).await.0, None);
        });
    }

    #[test]
    fn lasting_error_deadline_and_cancellation_end_the_retries() {
        simulate(|retrier| async move {
            assert_eq!(outage(&retrier, Kind::Rejected, 99).await, (Some(Kind::Rejected), 0));
            assert!(matches!(outage(&retrier, Kind::NoCredentials, 99).await, (Some(_), 5..=8)));
            assert_eq!(outage(&retrier, Kind::Unavailable, 0).await, (None, 0));

            retrier.set_deadline(Some(retrier.clock.monotonic() + Duration::from_secs(50)));
            assert!(matches!(outage(&retrier, Kind::Unavailable, 50).await, (Some(_), 50..=53)));
            assert!(outage(&retrier, Kind::Unavailable, 0).await.0.is_some());
            retrier.set_deadline(Some(retrier.clock.monotonic() + Duration::from_secs(50)));
            assert!(retrier.run(std::future::pending::<Result<(), Failure>>).await.is_err());
            retrier.set_deadline(None);

            retrier.task.cancel();
            assert_eq!(outage(&retrier, Kind::Unavailable, 99).await, (Some(Kind::Cancelled), 0));
            assert_eq!(outage(&retrier, Kind::Unavailable, 0).await, (None, 0));
        });
    }
}
