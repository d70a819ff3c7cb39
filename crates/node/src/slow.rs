//! Log lines about single requests: slow ones, and those that failed inside the node. Both are
//! bounded, so that a bad hour does not fill a disk. A request that is answered on its
//! connection's task cannot be slow (its budget is some hundred microseconds), so only those that
//! have to wait are looked at.

use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

use cql_lite::lexer::{Lexer, TokenKind};
use cql_lite::wire::{BoundValue, Values};

use super::Node;
use super::handler::Asked;
use helenus_common::error::Error;
use helenus_query::Prepared;
use helenus_transport::RequestContext;

/// Longest statement that is logged, in characters.
const STATEMENT_CHARS_MAX: usize = 1000;
/// Values of which the size is logged.
const SIZES_MAX: usize = 32;

/// What is logged of a statement, should it be slow.
pub(super) struct Watched {
    since: Duration,
    prepared: Arc<Prepared>,
    /// Further statements of the same batch.
    others: usize,
    /// Of the first [`SIZES_MAX`] values, as the protocol has them: -1 null, -2 not set.
    sizes: Vec<i32>,
    values: usize,
    client: std::net::SocketAddr,
    keyspace: Option<Arc<str>>,
}

/// The sizes of bound values, never the values.
fn sizes(values: &Values<'_>) -> Vec<i32> {
    let size = |value| match value {
        BoundValue::Null => -1,
        BoundValue::Unset => -2,
        BoundValue::Bytes(bytes) => i32::try_from(bytes.len()).unwrap_or(i32::MAX),
    };
    let mut sizes = Vec::with_capacity(values.len().min(SIZES_MAX));
    sizes.extend(values.iter().take(SIZES_MAX).map(|(_, value)| size(value)));
    sizes
}

/// For people.
fn sizes_text(sizes: &[i32], values: usize) -> String {
    let mut text = String::new();
    for size in sizes {
        let comma = if text.is_empty() { "" } else { ", " };
        // Writing to a string cannot fail.
        let _ = match size {
            -1 => write!(text, "{comma}null"),
            -2 => write!(text, "{comma}unset"),
            size => write!(text, "{comma}{size}"),
        };
    }
    if values > sizes.len() {
        let _ = write!(text, ", {} more", values - sizes.len());
    }
    text
}

/// A statement with `?` in the place of its constants.
fn without_constants(text: &str) -> String {
    let mut lexer = Lexer::new(text);
    let mut shown = String::new();
    let mut copied = 0;
    // What is not CQL is not shown: nobody knows where its constants are.
    while let Ok(token) = lexer.next_token() {
        if token.kind == TokenKind::End || shown.len() > STATEMENT_CHARS_MAX {
            break;
        }
        let is_constant = token.kind.is_constant();
        // Between tokens stand blanks and comments, and a comment may say anything.
        if token.start > copied && !shown.is_empty() {
            shown.push(' ');
        }
        shown.push_str(if is_constant { "?" } else { token.source(text) });
        copied = token.end;
    }
    shown.chars().take(STATEMENT_CHARS_MAX).collect()
}

impl Node {
    /// What to log of a statement that has to wait, should it be slow; none if nothing is logged.
    pub(super) fn watch_slow(
        &self,
        context: &RequestContext<'_>,
        asked: &Asked<'_>,
        now: Duration,
    ) -> Option<Watched> {
        if self.config().slow_query_threshold.is_zero() {
            return None;
        }
        Some(Watched {
            since: now,
            prepared: asked.prepared.clone(),
            others: asked.others,
            sizes: sizes(asked.values),
            values: asked.values.len(),
            client: context.client.address,
            keyspace: context.client.keyspace.clone(),
        })
    }

    /// Logs a statement that has been answered, if it was slow.
    pub(super) fn note_slow(&self, watched: &Watched) {
        let now = self.world().clock.monotonic();
        let took = now.saturating_sub(watched.since);
        if took >= self.config().slow_query_threshold
            && let Some(left_out) = self.shared.slow_lines.admit(now)
        {
            tracing::warn!(
                took_ms = took.as_secs_f64() * 1000.0,
                statement = without_constants(&watched.prepared.text),
                others_in_batch = watched.others,
                bound_bytes = sizes_text(&watched.sizes, watched.values),
                client = %watched.client,
                keyspace = watched.keyspace.as_deref().unwrap_or(""),
                left_out,
                "slow query"
            );
        }
    }

    /// Logs an error that is the node's own, such as a damaged file: the client is told, and
    /// somebody has to do something.
    pub(super) fn log_failure(&self, error: &Error) {
        let is_own = matches!(*error.kind, helenus_common::error::ErrorKind::Server);
        if is_own
            && let Some(left_out) = self.shared.failure_lines.admit(self.world().clock.monotonic())
        {
            tracing::error!(%error, left_out, "a request failed inside the node");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cql_lite::wire::ValuesBuilder;

    #[test]
    fn neither_constants_nor_comments_nor_values_are_shown() {
        let text = "SELECT \"Name\", f(7) FROM shop.users -- secret\n WHERE id = 'secret' AND n IN \
                    (-1, 2.5, 0xCAFE) AND ok = true AND u = ? LIMIT 10";
        assert_eq!(
            without_constants(text),
            "SELECT \"Name\", f(?) FROM shop.users WHERE id = ? AND n IN (?, ?, ?) AND ok = ? AND \
             u = ? LIMIT ?"
        );
        assert_eq!(without_constants("SELECT 'never closed"), "SELECT");
        let long = format!("SELECT {} FROM t", "a, ".repeat(1000));
        assert_eq!(without_constants(&long).chars().count(), STATEMENT_CHARS_MAX);

        let mut values = ValuesBuilder::positional();
        values.push(BoundValue::Bytes(b"secret")).unwrap();
        values.push(BoundValue::Null).unwrap();
        let shown = |values: &Values<'_>| sizes_text(&sizes(values), values.len());
        assert_eq!(shown(&values.values()), "6, null");
        (0..40).for_each(|_| values.push(BoundValue::Unset).unwrap());
        assert!(shown(&values.values()).ends_with(", unset, 10 more"));
    }
}
