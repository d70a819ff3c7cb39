//! The log of the process.

use std::io::{self, IsTerminal};

use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer, Registry, fmt, reload};

/// Changes which messages are logged.
pub(crate) struct LogFilter(reload::Handle<EnvFilter, Registry>);

impl LogFilter {
    /// Replaces the filter. `directives` has the syntax of `RUST_LOG`.
    pub(crate) fn set(&self, directives: &str) {
        if let Err(error) = self.0.reload(EnvFilter::new(directives)) {
            tracing::error!(%error, "cannot change the log levels");
        }
    }
}

/// Logs to standard error: colored text on a terminal, JSON otherwise. `directives` has the syntax
/// of `RUST_LOG`.
pub(crate) fn init(directives: &str) -> LogFilter {
    let (filter, handle) = reload::Layer::new(EnvFilter::new(directives));
    // Reporting a failed write would panic once the terminal has been closed.
    let output = fmt::layer().with_writer(io::stderr).log_internal_errors(false);
    let output = if io::stderr().is_terminal() { output.boxed() } else { output.json().boxed() };
    // If a subscriber is already installed, keep it.
    drop(tracing_subscriber::registry().with(filter).with(output).try_init());
    LogFilter(handle)
}
