//! How far a read has come, and the points at which it pauses.

use std::sync::Arc;

use super::consumer::Consumer;
use super::{CANDIDATE_WORK_UNITS, ScanDriver};
use crate::error::Result;
use crate::index::Suspend;
use crate::model::{
    LogPosition, PartitionBound, PartitionHeader, PartitionKey, Slice, UnfilteredRef,
};
use crate::read::batch::ColumnScan;
use crate::read::command::{Flow, PartitionProgress, Partitions, ReadStatus};

/// The state that outlives a [`Scan`](super::Scan), and from which the next one starts.
pub(crate) struct ScanProgress {
    /// The current or most recent partition.
    pub(in crate::read) key: Option<PartitionKey>,
    /// The part of that partition to skip, or `None` to read it from the start.
    pub(in crate::read) consumed: Option<PartitionProgress>,
    /// The newest log position of any memtable partition visited.
    pub(crate) newest_log_position: LogPosition,
    /// The number of SSTables accessed.
    pub(crate) sstable_count: usize,
    /// The work after which the read pauses, in the units of a [`Budget`](crate::Budget). Unlike a budget, it
    /// counts only merged items, so that replicas with equal data tend to pause at the same one.
    pub(super) work_remaining: u64,
    /// An index search may guess while more work than this remains.
    pub(super) guess_work_min: u64,
    /// Whether the read has ended at `consumed` because no work remained.
    pub(super) is_paused: bool,
    /// Set if the read may use batches.
    pub(super) column_scan: Option<Arc<ColumnScan>>,
    #[cfg(any(test, feature = "fault-injection"))]
    pub(super) injected_fault: Option<crate::options::InjectedFault>,
}

impl Default for ScanProgress {
    fn default() -> ScanProgress {
        ScanProgress {
            key: None,
            consumed: None,
            newest_log_position: LogPosition::START,
            sstable_count: 0,
            work_remaining: u64::MAX,
            guess_work_min: u64::MAX,
            is_paused: false,
            column_scan: None,
            #[cfg(any(test, feature = "fault-injection"))]
            injected_fault: None,
        }
    }
}

impl ScanProgress {
    /// Moves to `key`, preserving `consumed` if an earlier page ended in that partition.
    #[inline(always)]
    pub(super) fn enter_partition(&mut self, key: &PartitionKey) {
        match &mut self.key {
            Some(current) if current == key => return,
            Some(current) => current.clone_from(key),
            None => self.key = Some(key.clone()),
        }
        self.consumed = None;
    }

    #[inline(always)]
    pub(super) fn spend_work(&mut self, units: u64) {
        self.work_remaining = self.work_remaining.saturating_sub(units);
    }

    pub(super) fn may_guess(&self) -> bool {
        self.work_remaining > self.guess_work_min
    }

    pub(super) fn observe_log_position(&mut self, position: LogPosition) {
        self.newest_log_position = self.newest_log_position.max(position);
    }

    fn is_partition_complete(&self) -> bool {
        matches!(self.consumed, Some(PartitionProgress::Complete))
    }

    /// Returns the index of the first key to read. It is past the end if the most recent partition
    /// is not listed.
    pub(super) fn first_key_index(&self, keys: &[PartitionKey]) -> usize {
        let Some(current) = &self.key else { return 0 };
        let index = keys.iter().position(|key| key == current);
        index.map_or(keys.len(), |index| index + usize::from(self.is_partition_complete()))
    }

    /// Returns the first bound to read in a range that begins at `start`.
    pub(super) fn first_bound(&self, start: &PartitionBound) -> PartitionBound {
        match &self.key {
            None => start.clone(),
            Some(key) if self.is_partition_complete() => PartitionBound::AfterKey(key.clone()),
            Some(key) => PartitionBound::AtKey(key.clone()),
        }
    }
}

impl<'a, C: Consumer> ScanDriver<'a, C> {
    /// Returns the progress just after `item`, unless the read resumed there.
    #[cold]
    pub(super) fn progress_after(&self, item: UnfilteredRef<'_>) -> Option<PartitionProgress> {
        let progress = match item {
            UnfilteredRef::Row { position, .. } => {
                PartitionProgress::after_row(position, self.command.reversed)
            }
            UnfilteredRef::Marker { position, .. } => {
                PartitionProgress::UpTo(Slice::copy(position))
            }
        };
        (self.progress.consumed.as_ref() != Some(&progress)).then_some(progress)
    }

    /// Charges for a partition that is complete or absent. Returns whether to pause before the next.
    #[inline(always)]
    pub(super) fn is_pause_due_after_partition(&mut self) -> bool {
        self.progress.spend_work(if self.candidates.is_some() { CANDIDATE_WORK_UNITS } else { 1 });
        self.progress.work_remaining == 0
            && !matches!(self.command.partitions, Partitions::Single(_))
    }

    /// Ends the read at its work limit.
    #[cold]
    pub(super) fn pause(
        &mut self,
        header: &PartitionHeader,
        progress: PartitionProgress,
    ) -> Result<ReadStatus, Suspend> {
        self.progress.is_paused = self.consumer.pause(header, &progress)? != Flow::Stop;
        self.progress.consumed = Some(progress);
        self.progress.work_remaining = u64::MAX;
        Ok(ReadStatus::Stopped)
    }
}
