//! Audit records of statements. Without an audit log, a request costs only a few branches.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use async_lock::SemaphoreGuardArc;
use futures_util::FutureExt;
use helenus_auth::audit::{AuditEvent, AuditLog, Category, OPERATION_BYTES_MAX, Outcome};
use helenus_platform::runtime::{BoxFuture, Supervisor};
use helenus_query::Execution;
use helenus_request::error::{Error, ErrorKind, Result};
use helenus_transport::{Client, DeferredResponse};

use super::normalize::{Literals, normalize};
use super::{RequestHandler, RequestSummary};

/// Maximum audited DDL and role statements in flight. They outlive their connections, whose limits
/// therefore do not bound them.
pub(super) const AUDITED_CHANGES_MAX: usize = 1024;

/// The events of one request, which are recorded when it is dropped.
pub(super) struct StatementAudit {
    log: Arc<AuditLog>,
    /// One per table.
    events: Vec<AuditEvent>,
    is_data_access: bool,
    outcome: Outcome,
    error: Option<String>,
}

impl StatementAudit {
    /// Records the result. `has_changed` tells whether the schema or roles were changed.
    pub(super) fn finish(mut self, error: Option<&Error>, has_changed: bool) {
        self.outcome = match error.map(|error| &*error.kind) {
            None if has_changed => Outcome::Changed,
            None => Outcome::Succeeded,
            Some(ErrorKind::Unauthorized) => Outcome::Denied,
            Some(ErrorKind::Server | ErrorKind::Truncate) if !self.is_data_access => {
                Outcome::Unknown
            }
            Some(_) => Outcome::Failed,
        };
        // Other errors of reads and writes may quote data.
        let is_safe = !self.is_data_access || self.outcome == Outcome::Denied;
        self.error = if is_safe { error.map(ToString::to_string) } else { None };
    }

    /// Records nothing, because the request will be executed again.
    pub(super) fn discard(mut self) {
        self.events.clear();
    }

    pub(super) fn may_change_metadata(&self) -> bool {
        !self.is_data_access
    }
}

impl Drop for StatementAudit {
    fn drop(&mut self) {
        for event in self.events.drain(..) {
            let error = self.error.clone();
            self.log.record(AuditEvent { outcome: self.outcome, error, ..event });
        }
    }
}

impl RequestHandler {
    /// Starts the audit of a request that has just been started, if it must be recorded.
    #[inline]
    pub(super) fn audit(
        &self,
        client: &Client,
        summary: Option<&RequestSummary<'_>>,
        execution: &Result<Execution>,
    ) -> Option<Box<StatementAudit>> {
        let log = self.services().audit.enabled()?;
        let summary = summary?;
        let category = summary.prepared.audit_category();
        let is_denied = matches!(execution, Err(error) if *error.kind == ErrorKind::Unauthorized);
        if !is_denied && !log.includes(category) {
            return None;
        }
        Some(begin(log, category, client, summary))
    }
}

fn begin(
    log: &Arc<AuditLog>,
    category: Category,
    client: &Client,
    summary: &RequestSummary<'_>,
) -> Box<StatementAudit> {
    let is_data_access = matches!(category, Category::Read | Category::Write);
    let mut statements = BTreeMap::new();
    for prepared in [summary.prepared].into_iter().chain(summary.rest_of_batch.iter().map(|s| &s.0))
    {
        for target in prepared.audit_targets() {
            statements.entry(target).or_insert(prepared);
        }
    }
    let events = statements.into_iter().map(|((keyspace, table), prepared)| {
        // Without comments, padding cannot push the statement out of its record. The extra
        // character makes the record show that it was truncated.
        let literals = if is_data_access { Literals::Hide } else { Literals::Keep };
        let text = normalize(&prepared.text, literals, OPERATION_BYTES_MAX + 1);
        AuditEvent {
            keyspace: keyspace.map(str::to_owned),
            table: table.map(str::to_owned),
            ..AuditEvent::new(category, text, Outcome::Unknown)
                .by(&client.identity, Some(client.address))
        }
    });
    Box::new(StatementAudit {
        log: log.clone(),
        events: events.collect(),
        is_data_access,
        outcome: if is_data_access { Outcome::Abandoned } else { Outcome::Unknown },
        error: None,
    })
}

/// A deferred change that continues as a task if it is dropped, so that its outcome is recorded
/// even if the client disconnects.
pub(super) struct UncancellableChange {
    pub(super) remainder: Option<(BoxFuture<'static, DeferredResponse>, SemaphoreGuardArc)>,
    pub(super) tasks: Supervisor,
}

impl Future for UncancellableChange {
    type Output = DeferredResponse;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<DeferredResponse> {
        // Taken during the poll, so that a future that panics is not resumed.
        let Some((mut future, permit)) = self.remainder.take() else { return Poll::Pending };
        let polled = future.as_mut().poll(context);
        self.remainder = polled.is_pending().then_some((future, permit));
        polled
    }
}

impl Drop for UncancellableChange {
    fn drop(&mut self) {
        if let Some((future, permit)) = self.remainder.take()
            && !self.tasks.is_stopping()
        {
            // As on its connection, a panic fails only this statement.
            let future = AssertUnwindSafe(future).catch_unwind();
            self.tasks.spawn("abandoned change", async move { drop((future.await, permit)) });
        }
    }
}
