//! Access to the commit log for a caller that archives it.
//!
//! With [`Options::archive_bytes_max`](crate::Options::archive_bytes_max), flushed segments stay
//! until [`Engine::release_log`]. If they exceed that size, or half of the free disk space, they are
//! recycled regardless, and [`LogHandle::read`](crate::LogHandle::read) reports the gap. Writes
//! never wait for the archive.

use super::{Engine, EngineInner};
use crate::error::Result;
use crate::model::LogPosition;

impl EngineInner {
    /// Blocks on disk I/O.
    pub(super) fn limit_unarchived_log(&self) {
        if self.options.archive_bytes_max == 0 {
            return;
        }
        let space_bytes = match &self.options.log_dir {
            // Unflushed segments may fill half of that disk.
            Some(dir) => self.disk().total_bytes(dir).unwrap_or(u64::MAX) / 2,
            None => self.available_disk_bytes(),
        };
        let bytes_max = self.options.archive_bytes_max.min(space_bytes / 2);
        // A reader that keeps up needs the segment in which it stopped, and the next one.
        self.log.set_archive_bytes_max(bytes_max.max(2 * self.options.segment_bytes));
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
