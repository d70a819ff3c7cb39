//! Rate-limited logging of slow queries and internal errors.
//!
//! Only deferred requests are timed: the fast path's work budget is a few hundred microseconds.

use std::sync::Arc;
use std::time::Duration;

use cql_lite::wire::{BoundValue, Values};
use helenus_platform::stripe::LocalArc;
use helenus_query::Prepared;
use helenus_request::error::Error;
use helenus_transport::ConnectionContext;
use smallvec::SmallVec;

use super::normalize::statement_text;
use super::{RequestHandler, RequestSummary};

/// Maximum number of bound values whose size is logged.
const LOGGED_VALUES_MAX: usize = 32;

type ValueSizes = SmallVec<i32, 8>;

/// The details to log if a request turns out to be slow.
pub(super) struct SlowQueryTimer {
    started_at: Duration,
    prepared: LocalArc<Prepared>,
    /// Number of further statements in the same batch.
    extra_statements: usize,
    /// Sizes of the first [`LOGGED_VALUES_MAX`] bound values. As in the protocol, -1 is null and -2
    /// is unset.
    value_sizes: ValueSizes,
    value_count: usize,
    client: std::net::SocketAddr,
    keyspace: Option<Arc<str>>,
}

/// Returns the sizes of the bound values. The values themselves are never logged.
fn value_sizes(values: &Values<'_>) -> ValueSizes {
    let size = |value| match value {
        BoundValue::Null => -1,
        BoundValue::Unset => -2,
        BoundValue::Bytes(bytes) => i32::try_from(bytes.len()).unwrap_or(i32::MAX),
    };
    let mut sizes = ValueSizes::with_capacity(values.len().min(LOGGED_VALUES_MAX));
    sizes.extend(values.iter().take(LOGGED_VALUES_MAX).map(|(_, value)| size(value)));
    sizes
}

fn format_sizes(sizes: &[i32], value_count: usize) -> String {
    let describe = |size: &i32| match size {
        -1 => "null".to_owned(),
        -2 => "unset".to_owned(),
        size => size.to_string(),
    };
    let mut text = sizes.iter().map(describe).collect::<Vec<_>>().join(", ");
    if value_count > sizes.len() {
        text += &format!(", {} more", value_count - sizes.len());
    }
    text
}

impl RequestHandler {
    /// Starts timing a deferred request. Returns `None` if the slow query log is disabled.
    pub(super) fn start_slow_query_timer(
        &self,
        context: &ConnectionContext<'_>,
        summary: &RequestSummary<'_>,
        now: Duration,
    ) -> Option<SlowQueryTimer> {
        if self.shared.slow_query_threshold.is_zero() {
            return None;
        }
        Some(SlowQueryTimer {
            started_at: now,
            prepared: summary.prepared.clone(),
            extra_statements: summary.rest_of_batch.len(),
            value_sizes: value_sizes(summary.values),
            value_count: summary.values.len(),
            client: context.client.address,
            keyspace: context.client.keyspace.clone(),
        })
    }

    /// Logs a completed request if it exceeded the slow query threshold.
    pub(super) fn log_if_slow(&self, timer: &SlowQueryTimer) {
        let now = self.services().clock.monotonic();
        let elapsed = now.saturating_sub(timer.started_at);
        if elapsed >= *self.shared.slow_query_threshold
            && let Some(suppressed) = self.shared.slow_query_log_limiter.admit(now)
        {
            tracing::warn!(
                elapsed_ms = elapsed.as_secs_f64() * 1000.0,
                statement = statement_text(&timer.prepared.text),
                extra_statements = timer.extra_statements,
                bound_bytes = format_sizes(&timer.value_sizes, timer.value_count),
                client = %timer.client,
                keyspace = timer.keyspace.as_deref().unwrap_or(""),
                suppressed,
                "slow query"
            );
        }
    }

    /// Logs internal errors, such as corruption, which need an operator's attention.
    pub(super) fn log_failure(&self, error: &Error) {
        let is_internal = matches!(*error.kind, helenus_request::error::ErrorKind::Server);
        if is_internal
            && let Some(suppressed) =
                self.shared.failure_log_limiter.admit(self.services().clock.monotonic())
        {
            tracing::error!(%error, suppressed, "request failed with an internal error");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cql_lite::wire::ValuesBuilder;

    #[test]
    fn values_are_logged_only_by_size() {
        let mut values = ValuesBuilder::positional();
        values.push(BoundValue::Bytes(b"secret")).unwrap();
        values.push(BoundValue::Null).unwrap();
        let format = |values: &Values<'_>| format_sizes(&value_sizes(values), values.len());
        assert_eq!(format(&values.values()), "6, null");
        for _ in 0..40 {
            values.push(BoundValue::Unset).unwrap();
        }
        assert!(format(&values.values()).ends_with(", unset, 10 more"));
    }
}
