//! Reads one partition without allocating a scan, unless the read has to suspend.

use super::consumer::Consumer;
use super::{Scan, ScanDriver, ScanStage, SliceCursor};
use crate::error::Result;
use crate::index::Suspend;
use crate::model::PartitionKey;
use crate::read::command::ReadStatus;
use crate::read::source::{MergeSource, SeekStatus};

impl<'a, C: Consumer> ScanDriver<'a, C> {
    /// Reads a partition that only `source` may contain, creating a scan only to suspend.
    #[inline]
    pub(super) fn point_read(
        &mut self,
        key: &PartitionKey,
        mut source: MergeSource,
        scan_slot: &mut Option<Box<Scan>>,
    ) -> Result<ReadStatus, Suspend> {
        self.progress.sstable_count = usize::from(source.sstable().is_some());
        let status = source.seek(key, Some(self.command), &mut self.access.sources)?;
        let (stage, reason) = match status {
            SeekStatus::Absent => return Ok(ReadStatus::Done),
            SeekStatus::NeedsBlocks => {
                self.progress.enter_partition(key);
                (ScanStage::Seeking, Suspend::NeedsBlocks)
            }
            SeekStatus::Found => {
                self.access.budget.spend_row(0);
                self.progress.enter_partition(key);
                self.progress.observe_log_position(source.newest_log_position());
                let mut slices = SliceCursor::default();
                match self.read_source(&mut source, &mut slices) {
                    Ok(status) => return Ok(status.unwrap_or(ReadStatus::Done)),
                    Err(failure @ Suspend::Failed(_)) => return Err(failure),
                    Err(reason) => (ScanStage::Reading(slices), reason),
                }
            }
        };
        let scan = scan_slot.insert(Scan::new(self.access.view, stage));
        scan.partitions.begin_single_source_lookup(source);
        Err(reason)
    }
}
