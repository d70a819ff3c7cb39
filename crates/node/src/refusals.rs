//! Requests that replicas did not answer as their level asks, by error and level.

use std::sync::atomic::{AtomicU64, Ordering};

use cql_lite::wire::{Consistency, ErrorKind};

use helenus_common::error::Error;
use helenus_telemetry::Labels;

/// The errors, as labels.
const ERRORS: [&str; 5] =
    ["unavailable", "read_timeout", "read_failure", "write_timeout", "write_failure"];
const LEVELS: usize = Consistency::ALL.len();

/// Counts them.
#[derive(Debug, Default)]
pub(super) struct Refusals {
    counts: [[AtomicU64; LEVELS]; ERRORS.len()],
}

impl Refusals {
    /// A client is told this error; most are none of ours.
    pub(super) fn count(&self, error: &Error) {
        let (row, level) = match &*error.kind {
            ErrorKind::Unavailable { consistency, .. } => (0, *consistency),
            ErrorKind::ReadTimeout { progress, .. } => (1, progress.consistency),
            ErrorKind::ReadFailure { progress, .. } => (2, progress.consistency),
            ErrorKind::WriteTimeout { progress, .. } => (3, progress.consistency),
            ErrorKind::WriteFailure { progress, .. } => (4, progress.consistency),
            _ => return,
        };
        let level = Consistency::ALL.iter().position(|known| *known == level);
        let counts = self.counts.get(row).zip(level);
        if let Some(count) = counts.and_then(|(counts, level)| counts.get(level)) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Those that have happened.
    pub(super) fn all(&self) -> Vec<(Labels, f64)> {
        let mut all = Vec::new();
        for (error, counts) in ERRORS.into_iter().zip(&self.counts) {
            for (level, count) in Consistency::ALL.iter().zip(counts) {
                let count = count.load(Ordering::Relaxed);
                if count > 0 {
                    let labels =
                        vec![("error", error.to_owned()), ("level", level.name().to_owned())];
                    all.push((labels, count as f64));
                }
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_counted_by_level() {
        let refusals = Refusals::default();
        let consistency = Consistency::Quorum;
        let kind = ErrorKind::Unavailable { consistency, required: 2, alive: 1 };
        let error = Error::new(kind, "Cannot achieve consistency level QUORUM");
        refusals.count(&error);
        refusals.count(&error);
        refusals.count(&Error::invalid("something else"));
        let labels = vec![("error", "unavailable".to_owned()), ("level", "QUORUM".to_owned())];
        assert_eq!(refusals.all(), [(labels, 2.0)]);
    }
}
