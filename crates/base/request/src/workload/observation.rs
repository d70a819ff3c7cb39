//! The statistics entry and span of a client request, until its response is sent.

use std::time::Duration;

use helenus_platform::stripe::LocalArc;
use helenus_telemetry::Span;

use crate::workload::StatementStats;

/// The destinations of a request's outcome.
///
/// The request handler fills it in. Whatever sends the response reports the outcome, so that the
/// latency includes the wait for the commit log.
#[derive(Debug, Clone, Default)]
pub struct RequestObservation {
    /// The statistics of the statement, if it accesses stored tables.
    pub statement: Option<LocalArc<StatementStats>>,
    /// The root span, if the request is traced.
    pub span: Option<Span>,
}

impl RequestObservation {
    /// Records that the response is an error with this protocol code.
    pub fn record_error(&self, code: u32) {
        if let Some(statement) = &self.statement {
            statement.record_error();
        }
        if let Some(span) = &self.span {
            // The message is omitted, because it may quote values.
            span.set("db.response.status_code", format!("{code:#06x}"));
            span.set("error.type", error_name(code));
            span.fail(error_name(code).to_owned());
        }
    }

    /// Records that the response waits for the commit log to reach `position`.
    #[inline]
    pub fn wait_for_commit_log(&self, position: u64) {
        if let Some(span) = &self.span {
            span.wait_for_commit_log(position);
        }
    }

    /// Records that the response can be sent, `latency` after the request was admitted.
    #[inline]
    pub fn finish(&self, latency: Duration) {
        if let Some(statement) = &self.statement {
            statement.latency.record(latency);
        }
        if let Some(span) = &self.span {
            span.end();
            let trace = span.trace();
            if let Some(statement) = self.statement.as_ref().filter(|_| trace.request().is_some()) {
                statement.set_latest_trace(trace.session_id);
            }
        }
    }
}

/// Returns the name of an error code (native protocol v5, section 8).
fn error_name(code: u32) -> &'static str {
    match code {
        0x0000 => "Server error",
        0x000A => "Protocol error",
        0x1000 => "Unavailable",
        0x1001 => "Overloaded",
        0x1002 => "Is_bootstrapping",
        0x1003 => "Truncate_error",
        0x1100 => "Write_timeout",
        0x1200 => "Read_timeout",
        0x1300 => "Read_failure",
        0x1400 => "Function_failure",
        0x1500 => "Write_failure",
        0x1700 => "CAS_WRITE_UNKNOWN",
        0x2000 => "Syntax_error",
        0x2100 => "Unauthorized",
        0x2200 => "Invalid",
        0x2300 => "Config_error",
        0x2400 => "Already_exists",
        _ => "_OTHER",
    }
}
