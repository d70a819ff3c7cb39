//! The consistency level of statements and COPY, if the user has chosen none.
//!
//! A cluster's only node cannot reach a quorum of three replicas. But it has every write, so ONE
//! gives the same answers there. A node that is down is still a member, so an outage never lowers
//! the level.

use cql_lite::wire::{Consistency, ErrorKind, Query, QueryOptions, Request, ResponseBody};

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
    let is_unavailable = matches!(
        &result,
        Err(ShellError::Server(error)) if matches!(error.kind, ErrorKind::Unavailable { .. })
    );
    let is_default = session.settings.consistency.is_none() && options.consistency == DEFAULT;
    // The answer is not cached, because the cluster may grow during a session.
    if is_unavailable && is_default && session.is_only_node()? {
        options.consistency = Consistency::One;
        return session.call(&Request::Query(Query { text, options }), tracing);
    }
    result
}

/// Returns the query options for a COPY that is about to start.
pub(super) fn copy_options(session: &mut Session) -> Result<QueryOptions<'static>, ShellError> {
    let mut consistency = session.settings.consistency.unwrap_or(DEFAULT);
    if session.settings.consistency.is_none() && session.is_only_node()? {
        consistency = Consistency::One;
    }
    Ok(QueryOptions { consistency, ..session.options(None) })
}
