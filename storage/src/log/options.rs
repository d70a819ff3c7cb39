//! Commit log configuration.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::error::{Error, Result};
use crate::model::LogPosition;

/// The commit log sync mode, which determines when writes are acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// Acknowledges after `fdatasync`, with group commit. A write with no concurrent writes is
    /// synced immediately. Otherwise, a sync starts once the number of waiting writes reaches the
    /// size of the previous batch, or after `interval`.
    Group {
        /// Maximum time between the starts of two syncs while writes are waiting, provided that a
        /// sync takes at most half of it. Doubled after a large batch, and capped at
        /// [`GROUP_INTERVAL_MAX`].
        interval: Duration,
    },
    /// Acknowledges once written to the page cache, and syncs every `sync_every`. Survives a
    /// process crash but not a power loss.
    Periodic {
        /// Maximum time that written bytes remain unsynced.
        sync_every: Duration,
        /// Maximum time between the starts of two page cache writes while records are waiting.
        interval: Duration,
    },
    /// Acknowledges after `fdatasync`, which starts as soon as a write is waiting.
    Batch,
}

/// Maximum delay before a write's sync starts, excluding the wait for the previous sync.
pub const GROUP_INTERVAL_MAX: Duration = Duration::from_millis(1);

/// From this batch size, the group interval is doubled: a busy node trades up to one more interval
/// of latency for fewer syncs.
const LARGE_BATCH_RECORDS: usize = 16;

/// Default group commit interval.
///
/// An `fdatasync` of a preallocated segment takes about 50 µs of CPU (ext4 on a virtual disk), so
/// syncing every 500 µs uses 10% of a core. A sync starts earlier when all writers are waiting.
pub const GROUP_INTERVAL_DEFAULT: Duration = Duration::from_micros(500);

/// Default write interval in periodic mode. Writing a group takes about 10 µs of CPU, including
/// wake-ups.
pub const PERIODIC_WRITE_INTERVAL_DEFAULT: Duration = Duration::from_micros(100);

/// Default sync period, matching Cassandra's `commitlog_sync_period`.
pub const PERIODIC_SYNC_DEFAULT: Duration = Duration::from_secs(10);

impl Durability {
    /// The default mode: group commit.
    pub const GROUP: Durability = Durability::Group { interval: GROUP_INTERVAL_DEFAULT };
    /// Cassandra's default mode, with its period.
    pub const PERIODIC: Durability = Durability::Periodic {
        sync_every: PERIODIC_SYNC_DEFAULT,
        interval: PERIODIC_WRITE_INTERVAL_DEFAULT,
    };

    /// Returns whether responses wait for the durable watermark rather than the written one.
    #[must_use]
    pub fn acknowledges_after_sync(&self) -> bool {
        !matches!(self, Durability::Periodic { .. })
    }

    /// Returns the interval that follows a batch of `records`.
    pub(crate) fn interval_after(&self, records: usize) -> Duration {
        match *self {
            Durability::Group { interval } if records >= LARGE_BATCH_RECORDS => {
                interval.saturating_mul(2).min(GROUP_INTERVAL_MAX)
            }
            Durability::Group { interval } | Durability::Periodic { interval, .. } => {
                interval.min(GROUP_INTERVAL_MAX)
            }
            Durability::Batch => Duration::ZERO,
        }
    }
}

/// Minimum segment size. A log that opens on a full disk starts with a segment of this size.
pub const SEGMENT_BYTES_MIN: u64 = 1024;
/// Maximum segment size, since replay holds a whole segment in memory.
pub const SEGMENT_BYTES_MAX: u64 = 1 << 30;
/// A log that starts small takes this part of a whole segment at first: 64 KiB by default.
const FIRST_SEGMENT_DIVISOR: u64 = 512;

/// Commit log options.
#[derive(Debug, Clone)]
pub struct LogOptions {
    /// Segment file size. A record may take at most half of it.
    pub segment_bytes: u64,
    /// Makes the files grow with use. Each run starts with a small segment, each later segment is
    /// four times as large up to `segment_bytes`, and closing the log frees its unused space.
    pub starts_small: bool,
    /// The sync mode.
    pub durability: Durability,
    /// Unwritten bytes that may be buffered before [`super::CommitLog::append`] returns `Full`.
    pub buffer_bytes_max: usize,
    /// Maximum number of recycled segment files kept for reuse.
    pub spares_max: usize,
    /// Skips corrupt records instead of failing to open the log.
    pub skip_corrupt: bool,
    /// Lower bound for new record positions: the highest position referenced outside the log.
    pub min_position: LogPosition,
    /// A durable position recorded outside the log. A log that ends before it has lost a segment,
    /// and invalid data before it is corruption rather than a torn tail.
    pub durable_position: LogPosition,
    /// Base positions of recycled segments, as reported by `CommitLog::recycle`. Any other segment
    /// missing between two live ones has been lost. `None` disables this check.
    pub gaps: Option<BTreeSet<LogPosition>>,
}

impl Default for LogOptions {
    fn default() -> Self {
        LogOptions {
            segment_bytes: 32 << 20,
            starts_small: false,
            durability: Durability::GROUP,
            buffer_bytes_max: 16 << 20,
            spares_max: 2,
            skip_corrupt: false,
            min_position: LogPosition::START,
            durable_position: LogPosition::START,
            gaps: None,
        }
    }
}

impl LogOptions {
    /// Returns the maximum total mutation size of one record: half a segment.
    #[must_use]
    pub fn record_bytes_max(&self) -> usize {
        usize::try_from(self.segment_bytes / 2).unwrap_or(usize::MAX)
    }

    pub(super) fn first_segment_bytes(&self) -> u64 {
        let divisor = if self.starts_small { FIRST_SEGMENT_DIVISOR } else { 1 };
        (self.segment_bytes / divisor).max(SEGMENT_BYTES_MIN)
    }

    pub(crate) fn validate(&self) -> Result<()> {
        let allowed = SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX;
        if allowed.contains(&self.segment_bytes) {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "commit log segment size of {} bytes is outside the allowed range of \
             {SEGMENT_BYTES_MIN} to {SEGMENT_BYTES_MAX}",
            self.segment_bytes
        )))
    }
}
