//! Guardrails: configurable limits on client requests, reported with Cassandra's messages.
//! Exceeding a warning threshold adds a client warning. Exceeding a failure threshold rejects the
//! request.
//!
//! `statement` checks statements before execution, `value` checks written values, `definition`
//! checks schema changes, and `read` builds the messages for expensive reads. Quantities that
//! execution already tracks, such as tombstones per page and batch size, are checked where they are
//! counted.

pub(crate) mod definition;
pub(crate) mod read;
pub(crate) mod statement;
pub(crate) mod value;

use helenus_request::error::{Error, Result};
use helenus_request::guardrails::Threshold;

/// The threshold that a value violated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Violation {
    /// The warning threshold: the client receives a warning.
    Warning(u64),
    /// The failure threshold: the request is rejected.
    Failure(u64),
}

impl Violation {
    /// Returns the severity as it appears in messages.
    fn severity(self) -> &'static str {
        match self {
            Violation::Warning(_) => "warning",
            Violation::Failure(_) => "failure",
        }
    }

    fn threshold(self) -> u64 {
        match self {
            Violation::Warning(threshold) | Violation::Failure(threshold) => threshold,
        }
    }
}

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} threshold of {}", self.severity(), self.threshold())
    }
}

/// A named guardrail, with an optional reason that is appended to its messages.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Guardrail {
    name: &'static str,
    reason: Option<&'static str>,
}

impl Guardrail {
    const fn new(name: &'static str) -> Guardrail {
        Guardrail { name, reason: None }
    }

    const fn with_reason(name: &'static str, reason: &'static str) -> Guardrail {
        Guardrail { name, reason: Some(reason) }
    }

    fn format_message(self, message: &str) -> String {
        let name = self.name;
        match self.reason {
            None => format!("Guardrail {name} violated: {message}"),
            Some(reason) => {
                let separator = if message.ends_with('.') { " " } else { ". " };
                format!("Guardrail {name} violated: {message}{separator}{reason}")
            }
        }
    }

    fn error(self, message: &str) -> Error {
        Error::invalid(self.format_message(message))
    }

    /// Checks `value` against an upper threshold, returning a warning if there is one.
    #[inline]
    pub(crate) fn check_max(
        self,
        threshold: Threshold,
        value: u64,
        message: impl FnOnce(Violation) -> String,
    ) -> Result<Option<String>> {
        if !threshold.is_exceeded_by(value) {
            return Ok(None);
        }
        if value > threshold.fail() {
            return Err(self.error(&message(Violation::Failure(threshold.fail()))));
        }
        Ok(Some(self.format_message(&message(Violation::Warning(threshold.warn())))))
    }

    /// Checks `value` against a lower threshold, returning a warning if there is one.
    fn check_min(
        self,
        threshold: Threshold,
        value: u64,
        message: impl FnOnce(Violation) -> String,
    ) -> Result<Option<String>> {
        let warn = threshold.warn();
        let fail = threshold.fail();
        if fail != u64::MAX && value < fail {
            return Err(self.error(&message(Violation::Failure(fail))));
        }
        let should_warn = warn != u64::MAX && value < warn;
        Ok(should_warn.then(|| self.format_message(&message(Violation::Warning(warn)))))
    }

    /// Rejects the use of a disabled feature.
    fn ensure_enabled(self, is_enabled: bool, feature: &str) -> Result<()> {
        if is_enabled {
            return Ok(());
        }
        Err(self.error(&format!("{feature} is not allowed")))
    }

    /// Rejects disallowed values. Returns a warning if any value is discouraged.
    fn check_values(
        self,
        values: &[&str],
        disallowed: &[&str],
        discouraged: &[&str],
        subject: &str,
    ) -> Result<Option<String>> {
        if let Some(matches) = format_intersection(values, disallowed) {
            return Err(self.error(&format!(
                "Provided values {matches} are not allowed for {subject} (disallowed values are: {})",
                format_list(disallowed)
            )));
        }
        let Some(matches) = format_intersection(values, discouraged) else { return Ok(None) };
        Ok(Some(self.format_message(&format!(
            "Provided values {matches} are not recommended for {subject} (warned values are: {})",
            format_list(discouraged)
        ))))
    }
}

/// Formats the sorted intersection of two lists, or returns `None` if it is empty.
fn format_intersection(values: &[&str], configured: &[&str]) -> Option<String> {
    let mut matches: Vec<&str> =
        values.iter().copied().filter(|value| configured.contains(value)).collect();
    matches.sort();
    matches.dedup();
    (!matches.is_empty()).then(|| format_list(&matches))
}

fn format_list(values: &[&str]) -> String {
    format!("[{}]", values.join(", "))
}
