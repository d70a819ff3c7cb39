//! Injected faults that prove the test harness detects bugs; see [`InjectedFault`].

use super::EngineInner;
use crate::error::Result;
use crate::model::{LogPosition, TableId};
use crate::options::InjectedFault;

impl EngineInner {
    /// Recycles the log as if the flush of `table` up to `end` were already in the manifest.
    pub(super) fn recycle_too_early(&self, table: TableId, end: LogPosition) -> Result<()> {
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
}
