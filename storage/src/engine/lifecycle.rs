//! The engine's lifecycle: open, drained, closed or failed.
//!
//! After a failed sync or manifest append, the on-disk state is unknown. The engine then rejects
//! writes with the original cause until it is reopened, but keeps serving reads.
//!
//! A shortage of disk space or file descriptors is not fatal. The operation is retried, and writes
//! resume once it succeeds.

use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::error::{Error, ErrorKind, Result};

/// Accepts writes.
const OPEN: u8 = 0;
/// Rejects writes; reads and background work continue.
const DRAINED: u8 = 1;
/// Rejects writes and runs no background work.
const CLOSED: u8 = 2;

/// Determines which operations the engine accepts. Starts open.
#[derive(Debug, Default)]
pub(super) struct Lifecycle {
    phase: AtomicU8,
    /// The first failure that makes further writes unsafe.
    failure: OnceLock<Arc<Error>>,
    /// Held for reading by anything that may write files. Closing takes it for writing, so nothing
    /// is written after the directory lock is released.
    close_lock: RwLock<()>,
}

impl Lifecycle {
    /// Fails if the engine is closed, drained or has failed.
    #[inline]
    pub(super) fn check_open(&self) -> Result<()> {
        match self.phase.load(Ordering::Acquire) {
            OPEN => self.check_failure(),
            DRAINED => {
                let message = "the node is drained and rejects writes until it is restarted";
                Err(Error::new(ErrorKind::Closed, message))
            }
            _ => Err(Error::new(ErrorKind::Closed, "the engine is closed")),
        }
    }

    /// Fails if the engine is closed or has failed. Succeeds on a drained engine, so that
    /// background work continues.
    pub(super) fn check_not_closed(&self) -> Result<()> {
        if self.is_closed() { self.check_open() } else { self.check_failure() }
    }

    #[inline]
    fn check_failure(&self) -> Result<()> {
        self.failure.get().map_or(Ok(()), |cause| Err(engine_failed(cause)))
    }

    pub(super) fn drain(&self) {
        let _ = self.phase.compare_exchange(OPEN, DRAINED, Ordering::AcqRel, Ordering::Acquire);
    }

    pub(super) fn is_drained(&self) -> bool {
        self.phase.load(Ordering::Acquire) == DRAINED
    }

    /// Marks the engine as closed. Returns `false` if it already was.
    pub(super) fn begin_close(&self) -> bool {
        self.phase.swap(CLOSED, Ordering::AcqRel) != CLOSED
    }

    pub(super) fn is_closed(&self) -> bool {
        self.phase.load(Ordering::Acquire) == CLOSED
    }

    /// Returns a guard that must be held while writing files. Check `is_closed` only after
    /// acquiring it.
    pub(super) fn block_close(&self) -> RwLockReadGuard<'_, ()> {
        self.close_lock.read()
    }

    /// Combines [`Lifecycle::block_close`] and [`Lifecycle::check_not_closed`].
    pub(super) fn keep_open(&self) -> Result<RwLockReadGuard<'_, ()>> {
        let guard = self.block_close();
        self.check_not_closed().map(|()| guard)
    }

    /// Waits until all guards from [`Lifecycle::block_close`] are dropped, and blocks new ones.
    pub(super) fn exclude_writers(&self) -> RwLockWriteGuard<'_, ()> {
        self.close_lock.write()
    }

    /// Records a failure, unless one is already recorded.
    pub(super) fn fail(&self, error: Arc<Error>) {
        // The first failure is the root cause that an operator needs.
        let _ = self.failure.set(error);
    }

    pub(super) fn failure(&self) -> Option<Arc<Error>> {
        self.failure.get().cloned()
    }
}

fn engine_failed(cause: &Error) -> Error {
    let message = format!("the engine rejects writes after a fatal error: {cause}");
    Error::new(ErrorKind::Closed, message).at(cause.location().clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_failure_is_retained_and_reported() {
        let lifecycle = Lifecycle::default();
        lifecycle.check_open().unwrap();
        lifecycle.fail(Arc::new(Error::invalid("sync failed")));
        lifecycle.fail(Arc::new(Error::invalid("another")));
        let error = lifecycle.check_open().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Closed);
        assert!(error.to_string().contains("sync failed"), "{error}");
    }
}
