//! Rate-limited logging of slow queries and internal errors.
//!
//! Only deferred requests are timed: the fast path's work budget is a few hundred microseconds.

use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

use cql_lite::lexer::{Lexer, TokenKind};
use cql_lite::wire::{BoundValue, Values};
use smallvec::SmallVec;

use super::{RequestHandler, RequestSummary};
use helenus_common::error::Error;
use helenus_query::Prepared;
use helenus_transport::ConnectionContext;

/// Maximum length of a logged statement, in characters.
const STATEMENT_CHARS_MAX: usize = 1000;
/// Maximum number of bound values whose size is logged.
const LOGGED_VALUES_MAX: usize = 32;

type ValueSizes = SmallVec<[i32; 8]>;

/// The details to log if a request turns out to be slow.
pub(super) struct SlowQueryTimer {
    started_at: Duration,
    prepared: Arc<Prepared>,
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
    let mut text = String::new();
    for size in sizes {
        let separator = if text.is_empty() { "" } else { ", " };
        // Writing to a string cannot fail.
        let _ = match size {
            -1 => write!(text, "{separator}null"),
            -2 => write!(text, "{separator}unset"),
            size => write!(text, "{separator}{size}"),
        };
    }
    if value_count > sizes.len() {
        let _ = write!(text, ", {} more", value_count - sizes.len());
    }
    text
}

/// Replaces every literal in a statement with `?`.
fn redact_literals(text: &str) -> String {
    normalize(text, true, STATEMENT_CHARS_MAX)
}

/// Returns at most `chars_max` characters of a statement, without comments.
pub(super) fn normalize(text: &str, hides_literals: bool, chars_max: usize) -> String {
    let mut lexer = Lexer::new(text);
    let mut redacted = String::new();
    let mut previous_end = 0;
    // Stop at a lexer error, since literals cannot be identified after it.
    while let Ok(token) = lexer.next_token() {
        if token.kind == TokenKind::End || redacted.len() > chars_max {
            break;
        }
        let is_constant = hides_literals && token.kind.is_constant();
        // Collapse whitespace and comments, which may contain sensitive data.
        if token.start > previous_end && !redacted.is_empty() {
            redacted.push(' ');
        }
        redacted.push_str(if is_constant { "?" } else { token.source(text) });
        previous_end = token.end;
    }
    redacted.chars().take(chars_max).collect()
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
        if elapsed >= self.shared.slow_query_threshold
            && let Some(suppressed) = self.shared.slow_query_log_limiter.admit(now)
        {
            tracing::warn!(
                elapsed_ms = elapsed.as_secs_f64() * 1000.0,
                statement = redact_literals(&timer.prepared.text),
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
        let is_internal = matches!(*error.kind, helenus_common::error::ErrorKind::Server);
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
    fn literals_comments_and_values_are_redacted() {
        let text = "SELECT \"Name\", f(7) FROM shop.users -- secret\n WHERE id = 'secret' AND n IN \
                    (-1, 2.5, 0xCAFE) AND ok = true AND u = ? LIMIT 10";
        assert_eq!(
            redact_literals(text),
            "SELECT \"Name\", f(?) FROM shop.users WHERE id = ? AND n IN (?, ?, ?) AND ok = ? AND \
             u = ? LIMIT ?"
        );
        assert_eq!(redact_literals("SELECT 'never closed"), "SELECT");
        let long_statement = format!("SELECT {} FROM t", "a, ".repeat(1000));
        assert_eq!(redact_literals(&long_statement).chars().count(), STATEMENT_CHARS_MAX);

        let mut values = ValuesBuilder::positional();
        values.push(BoundValue::Bytes(b"secret")).unwrap();
        values.push(BoundValue::Null).unwrap();
        let format = |values: &Values<'_>| format_sizes(&value_sizes(values), values.len());
        assert_eq!(format(&values.values()), "6, null");
        (0..40).for_each(|_| values.push(BoundValue::Unset).unwrap());
        assert!(format(&values.values()).ends_with(", unset, 10 more"));
    }
}
