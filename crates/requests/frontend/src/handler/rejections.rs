//! Counters for requests that failed to reach their consistency level.

use std::sync::atomic::{AtomicU64, Ordering};

use cql_lite::wire::{Consistency, ErrorKind};

use helenus_request::error::Error;
use helenus_telemetry::Labels;

/// Values of the `error` label.
const ERROR_LABELS: [&str; 5] =
    ["unavailable", "read_timeout", "read_failure", "write_timeout", "write_failure"];
const CONSISTENCY_LEVEL_COUNT: usize = Consistency::ALL.len();

/// Failure counts by error kind and consistency level.
#[derive(Debug, Default)]
pub struct RejectionCounts {
    counts: [[AtomicU64; CONSISTENCY_LEVEL_COUNT]; ERROR_LABELS.len()],
}

impl RejectionCounts {
    /// Counts an error returned to a client. Errors unrelated to consistency are ignored.
    pub(crate) fn record(&self, error: &Error) {
        let (error_index, level) = match &*error.kind {
            ErrorKind::Unavailable { consistency, .. } => (0, *consistency),
            ErrorKind::ReadTimeout { counts, .. } => (1, counts.consistency),
            ErrorKind::ReadFailure { counts, .. } => (2, counts.consistency),
            ErrorKind::WriteTimeout { counts, .. } => (3, counts.consistency),
            ErrorKind::WriteFailure { counts, .. } => (4, counts.consistency),
            _ => return,
        };
        let level = Consistency::ALL.iter().position(|candidate| *candidate == level);
        let counts = self.counts.get(error_index).zip(level);
        if let Some(count) = counts.and_then(|(counts, level)| counts.get(level)) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns the counts with their labels. Zeros are included, because `rate()` misses the first
    /// increase of a series that is absent until then.
    pub fn samples(&self) -> Vec<(Labels, f64)> {
        let mut samples = Vec::new();
        for (error, counts) in ERROR_LABELS.into_iter().zip(&self.counts) {
            for (level, count) in Consistency::ALL.iter().zip(counts) {
                let labels = vec![("error", error.to_owned()), ("level", level.name().to_owned())];
                samples.push((labels, count.load(Ordering::Relaxed) as f64));
            }
        }
        samples
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_counted_by_consistency_level() {
        let rejections = RejectionCounts::default();
        let consistency = Consistency::Quorum;
        let kind = ErrorKind::Unavailable { consistency, required: 2, alive: 1 };
        let error = Error::new(kind, "Cannot achieve consistency level QUORUM");
        rejections.record(&error);
        rejections.record(&error);
        rejections.record(&Error::invalid("something else"));
        let labels = vec![("error", "unavailable".to_owned()), ("level", "QUORUM".to_owned())];
        let mut samples = rejections.samples();
        samples.retain(|(_, count)| *count > 0.0);
        assert_eq!(samples, [(labels, 2.0)]);
    }
}
