//! Access to the commit log for a caller that archives it, or copies a part of it.
//!
//! With [`Options::archive_bytes_max`](crate::Options::archive_bytes_max), flushed segments stay
//! until [`Engine::release_log`]. If they exceed that size, or half of the free disk space, they are
//! recycled regardless, and [`LogHandle::read`](crate::LogHandle::read) reports the gap. A [`LogPin`]
//! keeps segments in the same way. Writes never wait for either.

use std::sync::Arc;

use super::{Engine, EngineInner};
use crate::error::Result;
use crate::model::LogPosition;

impl EngineInner {
    /// Blocks on disk I/O.
    pub(super) fn limit_unread_log(&self) {
        let is_archiving = self.options.archive_bytes_max > 0;
        if !is_archiving && !self.log.is_pinned() {
            return;
        }
        let space_bytes = match &self.options.log_dir {
            // Unflushed segments may fill half of that disk.
            Some(dir) => self.disk().total_bytes(dir).unwrap_or(u64::MAX) / 2,
            None => self.available_disk_bytes(),
        };
        // A reader that keeps up needs the segment in which it stopped, and the next one.
        let bytes_min = 2 * self.options.segment_bytes;
        self.log.set_pinned_bytes_max((space_bytes / 2).max(bytes_min));
        if is_archiving {
            let bytes_max = self.options.archive_bytes_max.min(space_bytes / 2);
            self.log.set_archive_bytes_max(bytes_max.max(bytes_min));
        }
    }
}

/// Keeps the commit log readable from a position, until it is dropped. The next flush then recycles
/// the segments.
pub struct LogPin {
    inner: Arc<EngineInner>,
    position: LogPosition,
}

impl LogPin {
    /// Returns the position from which [`LogHandle::read`](crate::LogHandle::read) can read.
    pub fn position(&self) -> LogPosition {
        self.position
    }
}

impl Drop for LogPin {
    fn drop(&mut self) {
        self.inner.log.unpin(self.position);
    }
}

impl Engine {
    /// Returns whether the commit log is retained for an archive.
    #[inline]
    pub fn is_archiving(&self) -> bool {
        self.inner.options.archive_bytes_max > 0
    }

    /// Makes all earlier writes durable, and returns a position at which they have ended. Blocks on
    /// disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if the engine is closed or the commit log has failed.
    pub fn sync_log_tail(&self) -> Result<LogPosition> {
        let _close_guard = self.inner.lifecycle.keep_open()?;
        self.inner.log.sync_to_tail()
    }

    /// Keeps every record that is logged from now on readable. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if the engine is closed or the commit log has failed.
    pub fn pin_log(&self) -> Result<LogPin> {
        self.sync_log_tail()?;
        Ok(LogPin { inner: self.inner.clone(), position: self.inner.log.pin() })
    }

    /// Declares that the commit log has been archived up to `position`. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if the engine is closed or a segment cannot be recycled.
    pub fn release_log(&self, position: LogPosition) -> Result<()> {
        let _close_guard = self.inner.lifecycle.keep_open()?;
        self.inner.log.set_archived(position);
        self.inner.recycle_log()
    }
}
