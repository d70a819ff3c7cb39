//! Rejects the writes that a purged tombstone may have shadowed.
//!
//! A write can wait in a socket or a paused process for longer than any grace period. A table
//! therefore raises its [`PurgeHorizon`] before it purges, and rejects the writes that were
//! requested earlier. It also raises it when it takes over the result of another replica's purge:
//! in an ingest or a repair. Each compaction records the horizon in the manifest.
//!
//! The *purge delay* keeps ordinary writes clear of the horizon. A tombstone is purged no earlier
//! than that long after its deletion, and after the repair that covered it. Half of the delay
//! allows for inexact request times, so a write is never rejected within the other half.
//!
//! Only tables with [`only_purge_repaired`](crate::CompactionOptions::only_purge_repaired) take
//! part. docs/decisions/0009-merkle-repair-and-tombstone-purging.md gives the argument.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use super::{Engine, EngineInner, PurgeTime, Table};
use crate::error::{Error, ErrorKind};
use crate::manifest::{Edit, ManifestState, TableEdit};
use crate::model::TableId;
use crate::options::{PurgeDelay, TableOptions};

const SECOND_MICROS: i64 = 1_000_000;
/// A request time may be too late by this fraction of the purge delay.
const MARGIN_DIVISOR: i64 = 2;

/// When the data of a write was known to be current, in microseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestTime {
    /// A client wrote it at this time, so only a later deletion is expected to shadow it.
    Written(i64),
    /// It was read from a replica at this time. That replica may have missed a deletion of any age.
    Read(i64),
}

impl RequestTime {
    /// The time of a write that is never rejected.
    pub const EXEMPT: RequestTime = RequestTime::Written(i64::MAX);

    fn micros(self) -> i64 {
        let (RequestTime::Written(micros) | RequestTime::Read(micros)) = self;
        micros
    }

    fn with_micros(self, micros: i64) -> RequestTime {
        match self {
            RequestTime::Written(_) => RequestTime::Written(micros),
            RequestTime::Read(_) => RequestTime::Read(micros),
        }
    }
}

/// The earliest [`RequestTime`]s that a table accepts. They never decrease.
pub(crate) struct PurgeHorizon {
    written: AtomicI64,
    read: AtomicI64,
}

impl Default for PurgeHorizon {
    fn default() -> PurgeHorizon {
        PurgeHorizon { written: i64::MIN.into(), read: i64::MIN.into() }
    }
}

impl PurgeHorizon {
    #[inline]
    fn is_after(&self, time: RequestTime) -> bool {
        match time {
            RequestTime::Written(micros) => micros < self.written.load(Ordering::SeqCst),
            RequestTime::Read(micros) => micros < self.read.load(Ordering::SeqCst),
        }
    }
}

impl PurgeDelay {
    /// Returns how long purging waits.
    pub(super) fn awaited(self) -> Duration {
        Duration::from_secs(if self.is_awaited { self.seconds.unsigned_abs() } else { 0 })
    }
}

impl PurgeTime {
    /// Returns the deletion time below which tombstones have waited out the grace period and the
    /// purge delay, even if purging is suspended.
    pub(crate) fn past_grace_before(&self, options: &TableOptions) -> i64 {
        let past_grace = self.seconds.saturating_sub(options.gc_grace_seconds);
        if options.compaction.only_purge_repaired {
            past_grace.min(self.past_delay_before())
        } else {
            past_grace
        }
    }

    pub(super) fn past_delay_before(&self) -> i64 {
        if self.delay.is_awaited {
            self.steady_seconds.saturating_sub(self.delay.seconds)
        } else {
            self.seconds
        }
    }

    /// Returns the horizon that results from purging the tombstones before `deletion_time`.
    fn horizon(&self, deletion_time: i64) -> i64 {
        let margin = if self.delay.is_awaited { self.delay.seconds / MARGIN_DIVISOR } else { 0 };
        deletion_time.saturating_add(margin).saturating_mul(SECOND_MICROS)
    }
}

impl Table {
    /// Returns whether every write that has passed the horizon is in a memtable by now.
    pub(crate) fn has_applied_admitted_writes(&self) -> bool {
        let view = self.view.load();
        !self.options.load().compaction.only_purge_repaired
            || view.handles().all(|handle| handle.is_quiescent())
    }
}

impl EngineInner {
    /// Rejects the writes that any replica's purge up to `time` may have left without a tombstone.
    ///
    /// A local purge must then wait for [`Table::has_applied_admitted_writes`].
    pub(crate) fn raise_purge_horizon(&self, table: &Table, time: &PurgeTime) {
        let options = table.options.load();
        if !options.compaction.only_purge_repaired {
            return;
        }
        let past_delay = time.past_delay_before();
        let mut past_grace = time.past_grace_before(&options);
        if let Some(earlier) = options.earlier_grace {
            past_grace = past_grace.max(earlier.purged_before(time.seconds).min(past_delay));
        }
        debug_assert!(past_grace <= past_delay, "no purge precedes the purge delay");
        // A write checks the horizon and registers with its memtable under this lock.
        self.log.with_lock(|_| {
            table.purge_horizon.written.fetch_max(time.horizon(past_grace), Ordering::SeqCst);
            table.purge_horizon.read.fetch_max(time.horizon(past_delay), Ordering::SeqCst);
        });
    }

    /// Returns the edit that makes the table's horizon survive a restart. The grace period cannot
    /// replace it: a replica may learn of a longer one only after it has purged.
    pub(crate) fn purge_horizon_edit(&self, table: &Table) -> Option<Edit> {
        let micros = table.purge_horizon.written.load(Ordering::SeqCst);
        (micros > i64::MIN).then_some(Edit::Table(table.id, TableEdit::PurgeHorizon(micros)))
    }

    pub(super) fn restore_purge_horizons(&self, manifest: &ManifestState) {
        // A later horizon stems from a wrong clock, and would reject hints until it has passed.
        let now_micros = self.clock.wall_micros();
        for table in self.tables.load().values() {
            let stored = manifest.tables.get(&table.id).and_then(|stored| stored.purge_horizon);
            if let Some(micros) = stored {
                table.purge_horizon.written.fetch_max(micros.min(now_micros), Ordering::SeqCst);
            }
        }
    }

    #[inline]
    pub(super) fn is_delayed(&self, table: &Table, mut time: RequestTime) -> bool {
        if self.purge_clock.may_precede_correction(time.micros()) {
            time = self.corrected(time);
        }
        table.purge_horizon.is_after(time) && self.has_outlived_purge_delay(table, time)
    }

    /// Dates a request from the future back to the correction of the clocks, which followed it.
    #[cold]
    fn corrected(&self, time: RequestTime) -> RequestTime {
        let PurgeTime { seconds, delay, .. } = self.purge_clock.now();
        let latest = seconds.saturating_add(delay.seconds / MARGIN_DIVISOR);
        match self.purge_clock.corrected_at() {
            Some(at) if time.micros() / SECOND_MICROS > latest => {
                time.with_micros(at.saturating_mul(SECOND_MICROS))
            }
            _ => time,
        }
    }

    /// The horizon is ahead of the clock after a backward jump, and must not block new writes then.
    #[cold]
    fn has_outlived_purge_delay(&self, table: &Table, time: RequestTime) -> bool {
        let PurgeTime { steady_seconds, delay, .. } = self.purge_clock.now();
        let age_max = delay.seconds - delay.seconds / MARGIN_DIVISOR;
        table.options.load().compaction.only_purge_repaired
            && time.micros().div_euclid(SECOND_MICROS) < steady_seconds.saturating_sub(age_max)
    }

    #[cold]
    pub(super) fn reject_delayed_write(&self, table: &Table, time: RequestTime) -> Error {
        self.metrics.writes_too_old.add(1);
        let requested_at = self.corrected(time).micros() / SECOND_MICROS;
        let age = self.purge_clock.now().seconds.saturating_sub(requested_at);
        let message = format!(
            "the write was requested {age} s ago, and a tombstone that deletes it may have been \
             purged since: send it again, and check the nodes' clocks if this persists"
        );
        Error::new(ErrorKind::Delayed, message).in_table(table.name())
    }
}

impl Engine {
    /// Returns whether `table` would reject a write with this request time.
    pub fn is_delayed(&self, table: TableId, time: RequestTime) -> bool {
        let tables = self.inner.tables.load();
        tables.get(&table).is_some_and(|table| self.inner.is_delayed(table, time))
    }
}
