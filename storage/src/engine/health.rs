//! Latch for fatal errors.
//!
//! After a failed sync or manifest append, the on-disk state is unknown. The engine then rejects
//! writes with the original cause until it is reopened, but keeps serving reads.
//!
//! A full disk is not fatal. The operation is retried, and writes resume once space is available.

use std::sync::{Arc, OnceLock};

use super::EngineInner;
use crate::error::{Error, ErrorKind, Result};
use crate::model::TableId;

/// Holds the first failure that makes further writes unsafe.
#[derive(Debug, Default)]
pub(crate) struct Health {
    failure: OnceLock<Arc<Error>>,
}

impl Health {
    /// Returns an error if the engine has failed.
    #[inline]
    pub(crate) fn check(&self) -> Result<()> {
        match self.failure.get() {
            None => Ok(()),
            Some(cause) => Err(engine_failed(cause.clone())),
        }
    }

    /// Records a failure, unless one is already recorded.
    pub(crate) fn fail(&self, error: Arc<Error>) {
        // The first failure is the root cause that an operator needs.
        let _ = self.failure.set(error);
    }

    pub(crate) fn failure(&self) -> Option<Arc<Error>> {
        self.failure.get().cloned()
    }
}

impl EngineInner {
    /// Returns the disk-full error from the latest segment allocation or flush, if any. Both retry
    /// every second.
    pub(crate) fn disk_full(&self) -> Option<Arc<Error>> {
        self.log.disk_full_error().or_else(|| {
            let disk_full_errors = self.claims.lock().disk_full_errors.clone();
            let tables = self.tables.load();
            // The table may have been dropped or truncated since the flush failed.
            let has_pending_flush =
                |id: &TableId| tables.get(id).is_some_and(|t| !t.view.load().flushing.is_empty());
            disk_full_errors
                .into_iter()
                .find_map(|(id, cause)| has_pending_flush(&id).then_some(cause))
        })
    }
}

fn engine_failed(cause: Arc<Error>) -> Error {
    let message = format!("the engine rejects writes after a fatal error: {cause}");
    Error::new(ErrorKind::Closed, message).at(cause.location().clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_failure_is_retained_and_reported() {
        let health = Health::default();
        health.check().unwrap();
        health.fail(Arc::new(Error::invalid("sync failed")));
        health.fail(Arc::new(Error::invalid("another")));
        let error = health.check().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Closed);
        assert!(error.to_string().contains("sync failed"), "{error}");
    }
}
