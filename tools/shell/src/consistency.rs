//! The consistency level of statements and COPY, if the user has chosen none.
//!
//! A cluster's only node cannot reach a quorum of three replicas. But it has every write, so ONE
//! gives the same answers there. A node that is down is still a member, so an outage never lowers
//! the level.

use cql_lite::wire::{
    Consistency, ErrorKind, Query, QueryOptions, Request, Response, ResponseBody, ResultBody,
};

use super::error::ShellError;
use super::session::Session;

/// The lowest level at which a read sees every acknowledged write of its data center.
pub(super) const DEFAULT: Consistency = Consistency::LocalQuorum;

/// Sends a statement. If the cluster's only node cannot reach the default level, repeats it at ONE.
pub(super) fn query(
    session: &mut Session,
    text: &str,
    mut options: QueryOptions<'_>,
) -> Result<ResponseBody, ShellError> {
    let tracing = session.settings.tracing;
    let result = session.call(&Request::Query(Query { text, options }), tracing);
    // Nothing has been written after this error.
    let is_unavailable = match &result {
        Ok(body) => explains_unavailable(text, body),
        Err(ShellError::Server(error)) => matches!(error.kind, ErrorKind::Unavailable { .. }),
        Err(_) => false,
    };
    let is_default = session.settings.consistency.is_none() && options.consistency == DEFAULT;
    // The answer is not cached, because the cluster may grow during a session.
    if is_unavailable && is_default && session.is_only_node()? {
        options.consistency = Consistency::One;
        return session.call(&Request::Query(Query { text, options }), tracing);
    }
    result
}

/// Returns whether `body` is the plan of a statement that would lack replicas.
fn explains_unavailable(text: &str, body: &ResponseBody) -> bool {
    let Response::Result(ResultBody::Rows(rows)) = &body.response else { return false };
    let is_explain = text.trim_start().get(..7).is_some_and(|w| w.eq_ignore_ascii_case("explain"));
    let is_rejection = |value: &[u8]| value.starts_with(b"Cannot achieve consistency level");
    is_explain && rows.iter().any(|row| row.into_iter().flatten().any(is_rejection))
}

/// Returns the query options for a COPY that is about to start.
pub(super) fn copy_options(session: &mut Session) -> Result<QueryOptions<'static>, ShellError> {
    let mut consistency = session.settings.consistency.unwrap_or(DEFAULT);
    if session.settings.consistency.is_none() && session.is_only_node()? {
        consistency = Consistency::One;
    }
    Ok(QueryOptions { consistency, ..session.options(None) })
}
