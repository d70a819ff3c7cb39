//! Injected faults that prove the test harness detects bugs; see `InjectedFault`. All hooks are
//! no-ops without the `fault-injection` feature.

use super::EngineInner;
use crate::error::Result;
use crate::log::CommitLog;
use crate::model::{LogPosition, TableId};
use crate::options::Options;

#[cfg(not(any(test, feature = "fault-injection")))]
mod disabled {
    use super::*;

    impl EngineInner {
        #[inline]
        pub(crate) fn recycle_too_early(&self, _: TableId, _: LogPosition) -> Result<()> {
            Ok(())
        }

        #[inline]
        pub(crate) fn skips_overlap_check(&self) -> bool {
            false
        }
    }

    pub(crate) fn inject_into_log(_: &Options, _: &mut CommitLog) {}
}

#[cfg(not(any(test, feature = "fault-injection")))]
pub(super) use disabled::inject_into_log;

#[cfg(any(test, feature = "fault-injection"))]
pub(super) use enabled::inject_into_log;

#[cfg(any(test, feature = "fault-injection"))]
mod enabled {
    use super::*;
    use crate::options::InjectedFault;

    impl EngineInner {
        /// Recycles the log as if the flush of `table` up to `end` were already in the manifest.
        pub(crate) fn recycle_too_early(&self, table: TableId, end: LogPosition) -> Result<()> {
            if self.options.injected_fault != Some(InjectedFault::RecycleTooEarly) {
                return Ok(());
            }
            let state = self.manifest.state();
            let covers = |record_table, start, record_end| {
                record_table == table && record_end <= end
                    || state.covers(record_table, start, record_end)
            };
            self.log.recycle(&covers, &|gaps| self.commit_gaps(gaps)).map(|_| ())
        }

        /// Returns whether to purge tombstones without checking for shadowed data.
        pub(crate) fn skips_overlap_check(&self) -> bool {
            self.options.injected_fault == Some(InjectedFault::PurgeTooEarly)
        }
    }

    pub(crate) fn inject_into_log(options: &Options, log: &mut CommitLog) {
        log.skips_syncs = options.injected_fault == Some(InjectedFault::SkipLogSync);
    }
}
