//! Moves from partition to partition, through a token range or a list of keys.

use super::consumer::Consumer;
use super::{Scan, ScanDriver, ScanStage, SliceCursor};
use crate::error::Result;
use crate::index::Suspend;
use crate::model::{Deletion, PartitionBound, PartitionHeader, PartitionKey};
use crate::read::command::{Flow, PartitionProgress, Partitions, ReadStatus};
use crate::read::pending::PendingFiles;
use crate::read::source::SeekStatus;

/// A listed partition is read by rows for this many items, which take as long as changing to columns.
const ITEMS_BEFORE_FIRST_BATCH: u32 = 48;

impl<'a, C: Consumer> ScanDriver<'a, C> {
    /// Returns the next partition to open, or `None` at the end of the read.
    fn next_key(&mut self, key_index: &mut usize) -> Result<Option<PartitionKey>, Suspend> {
        let partitions = &self.command.partitions;
        let Some(candidates) = self.candidates else {
            return Ok(partitions.keys().get(*key_index).cloned());
        };
        candidates.allow_guesses(self.progress.may_guess());
        let access = &mut self.access;
        if let Partitions::Range { start, end } = partitions {
            return candidates.next_partition(&self.progress.first_bound(start), end, access);
        }
        while let Some(key) = partitions.keys().get(*key_index) {
            let start = PartitionBound::AtKey(key.clone());
            let end = PartitionBound::AfterKey(key.clone());
            if let Some(key) = candidates.next_partition(&start, &end, access)? {
                return Ok(Some(key));
            }
            *key_index += 1;
        }
        Ok(None)
    }

    pub(super) fn scan(&mut self, scan: &mut Scan) -> Result<ReadStatus, Suspend> {
        let command = self.command;
        loop {
            match &mut scan.stage {
                ScanStage::Ranking(search) => {
                    let rows = search.run(self.metrics, &mut self.access)?;
                    *self.candidates = Some(Box::new(rows));
                    self.progress.observe_log_position(search.newest_log_position);
                    scan.stage = ScanStage::Selecting;
                    continue;
                }
                ScanStage::Selecting => {
                    let Some(key) = &self.next_key(&mut scan.key_index)? else {
                        return Ok(ReadStatus::Done);
                    };
                    scan.partitions.end_lookup();
                    let sources = &mut scan.partitions.sources;
                    let add = |source| sources.push(source);
                    let pending_files = self.select_sources(key, add)?;
                    scan.pending_files = pending_files.map(PendingFiles::starting_at);
                    scan.partitions.begin_lookup();
                    self.progress.enter_partition(key);
                    scan.stage = ScanStage::Seeking;
                    continue;
                }
                ScanStage::Seeking => match self.seek(scan)? {
                    SeekStatus::NeedsBlocks => return Err(Suspend::NeedsBlocks),
                    SeekStatus::Found => {
                        self.progress.enter_partition(&scan.partitions.header()?.key);
                        let items_before_batch =
                            if self.is_range_scan() { 0 } else { ITEMS_BEFORE_FIRST_BATCH };
                        scan.stage = ScanStage::Reading(SliceCursor {
                            items_before_batch,
                            ..SliceCursor::default()
                        });
                        continue;
                    }
                    SeekStatus::Absent => {
                        self.progress.consumed = Some(PartitionProgress::Complete);
                        if self.is_range_scan() {
                            return Ok(ReadStatus::Done);
                        }
                        if self.is_pause_due_after_partition()
                            && let Some(key) = self.progress.key.clone()
                        {
                            let header =
                                PartitionHeader { key, deletion: Deletion::NONE, static_row: None };
                            return self.pause(&header, PartitionProgress::Complete);
                        }
                    }
                },
                ScanStage::Reading(slices) => {
                    let is_merging =
                        self.progress.column_scan.as_ref().is_some_and(|scan| scan.is_merging);
                    let mut flow = None;
                    if is_merging && !slices.is_header_consumed {
                        flow = self.read_whole_partitions(&mut scan.partitions)?;
                    }
                    let status = match (flow, scan.partitions.only_participant()) {
                        (Some(flow), _) => (flow == Flow::Stop).then_some(ReadStatus::Stopped),
                        (None, Some(source)) if scan.pending_files.is_none() && !is_merging => {
                            self.read_source(source, slices)?
                        }
                        (None, _) => {
                            let pending = scan.pending_files.as_mut();
                            self.read_merged(
                                &mut scan.partitions,
                                &mut scan.merger,
                                pending,
                                slices,
                            )?
                        }
                    };
                    if let Some(status) = status {
                        return Ok(status);
                    }
                    scan.partitions.skip_partition();
                }
            }
            // The partition is complete or absent.
            self.access.has_advanced = true;
            scan.key_index += 1;
            scan.stage = match command.partitions {
                Partitions::Single(_) => return Ok(ReadStatus::Done),
                _ if self.is_range_scan() => ScanStage::Seeking,
                _ => ScanStage::Selecting,
            };
            if self.access.budget.is_exhausted() {
                return Err(Suspend::Yield);
            }
        }
    }

    /// Returns whether the sources are iterated, rather than searched for each key.
    fn is_range_scan(&self) -> bool {
        matches!(self.command.partitions, Partitions::Range { .. }) && self.candidates.is_none()
    }

    pub(super) fn seek(&mut self, scan: &mut Scan) -> Result<SeekStatus> {
        self.access.budget.spend_row(0);
        match &self.command.partitions {
            Partitions::Range { end, .. } if self.is_range_scan() => {
                scan.partitions.open_next(&scan.start, end, &mut self.access.sources)
            }
            _ => {
                let Some(key) = &self.progress.key else { return Ok(SeekStatus::Absent) };
                let access = &mut self.access.sources;
                let status =
                    scan.partitions.open_partition(key, self.command, access, self.metrics)?;
                if status == SeekStatus::Absent && scan.pending_files.is_some() {
                    scan.partitions.enter_empty_partition(key);
                    return Ok(SeekStatus::Found);
                }
                Ok(status)
            }
        }
    }
}
