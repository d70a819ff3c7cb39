//! Starts a read: chooses between an index and a scan, and selects the sources.

use std::sync::Arc;

use smallvec::SmallVec;

use super::consumer::Consumer;
use super::{Scan, ScanDriver, ScanStage};
use crate::engine::UnreadableSsTable;
use crate::error::Result;
use crate::index::{IndexSearch, Suspend};
use crate::model::PartitionKey;
use crate::read::candidates::Candidates;
use crate::read::command::{PartitionProgress, Partitions, ReadStatus};
use crate::read::filter::RowSelection;
use crate::read::pending::PendingFiles;
use crate::read::ranked::RankedSearch;
use crate::read::selection::PartitionSelector;
use crate::read::source::MergeSource;

/// The work of a read after which its index search stops guessing.
const GUESS_WORK_MAX: u64 = 50_000;

impl<'a, C: Consumer> ScanDriver<'a, C> {
    /// Starts reading, and stores the scan in `scan_slot` if one is needed.
    pub(super) fn start(
        &mut self,
        scan_slot: &mut Option<Box<Scan>>,
    ) -> Result<ReadStatus, Suspend> {
        let view = self.access.view;
        let command = self.command;
        view.check_complete(&command.partitions)?;
        self.progress.is_paused = false;
        let key_index = self.progress.first_key_index(command.partitions.keys());
        if (self.candidates.is_some() || !matches!(command.selection, RowSelection::All))
            && let Some(stage) = self.start_selection()?
        {
            let scan = scan_slot.insert(Scan::new(view, stage));
            scan.key_index = key_index;
            return self.scan(scan);
        }
        let is_range = matches!(command.partitions, Partitions::Range { .. });
        let may_batch = is_range || self.consumer.scans_listed_partitions();
        if may_batch {
            self.start_column_scan();
        }
        let scan = match &command.partitions {
            Partitions::Single(key) if key_index == 0 && !may_batch => {
                let mut sources = SmallVec::<MergeSource, 1>::new();
                let add = |source| sources.push(source);
                let pending_files = self.select_sources(key, add)?;
                if sources.len() <= 1 && pending_files.is_none() {
                    self.metrics.reads_fast.add(1);
                    let Some(source) = sources.pop() else { return Ok(ReadStatus::Done) };
                    return self.point_read(key, source, scan_slot);
                }
                self.progress.enter_partition(key);
                let scan = scan_slot.insert(Scan::new(view, ScanStage::Seeking));
                scan.partitions.sources = sources.into_vec();
                scan.pending_files = pending_files.map(PendingFiles::starting_at);
                scan.partitions.begin_lookup();
                scan
            }
            Partitions::Single(_) | Partitions::Many(_) => {
                let scan = scan_slot.insert(Scan::new(view, ScanStage::Selecting));
                scan.key_index = key_index;
                scan
            }
            Partitions::Range { start, end } => {
                let scan = scan_slot.insert(Scan::new(view, ScanStage::Seeking));
                scan.start = self.progress.first_bound(start);
                scan.partitions.begin_range(view, &scan.start, end, command, self.metrics);
                scan.partitions.column_scan.clone_from(&self.progress.column_scan);
                scan
            }
        };
        self.scan(scan)
    }

    #[inline(never)]
    fn start_column_scan(&mut self) {
        let scan = self.consumer.column_scan();
        #[cfg(any(test, feature = "fault-injection"))]
        let scan = scan.map(|mut scan| {
            scan.injected_fault = self.progress.injected_fault;
            scan
        });
        self.progress.column_scan = scan.map(Arc::new);
    }

    /// See [`PartitionSelector::select`].
    #[inline]
    pub(super) fn select_sources(
        &self,
        key: &PartitionKey,
        add: impl FnMut(MergeSource),
    ) -> Result<Option<usize>> {
        let start: &[u8] = match &self.progress.consumed {
            Some(PartitionProgress::UpTo(bound)) if self.progress.key.as_ref() == Some(key) => {
                bound
            }
            _ => self.command.first_position().unwrap_or_default(),
        };
        self.selector(key).select(start, self.access.sources.blocks, add)
    }

    #[inline]
    pub(super) fn selector<'s>(&self, key: &'s PartitionKey) -> PartitionSelector<'s>
    where
        'a: 's,
    {
        PartitionSelector {
            view: self.access.view,
            key,
            command: self.command,
            metrics: self.metrics,
            #[cfg(any(test, feature = "fault-injection"))]
            injected_fault: self.progress.injected_fault,
        }
    }

    /// Determines the candidates of the command's selection. Returns the first stage of visiting
    /// them, or `None` if the read must scan.
    fn start_selection(&mut self) -> Result<Option<ScanStage>> {
        let view = self.access.view;
        let command = self.command;
        let metrics = self.metrics;
        let mut stage = ScanStage::Selecting;
        match &command.selection {
            RowSelection::All => {}
            RowSelection::Listed(list) => {
                *self.candidates = Some(Box::new(Candidates::Listed(list.clone())));
            }
            RowSelection::Filter(filter) => match filter.ranking() {
                Some(query) => {
                    let search = RankedSearch::new(view, command, filter, query, metrics)?;
                    stage = ScanStage::Ranking(Box::new(search));
                }
                None => {
                    let search = IndexSearch::new(view, command, filter.lookups(), metrics);
                    let Some(search) = search else { return Ok(None) };
                    *self.candidates = Some(Box::new(Candidates::Index(search)));
                    // The next page starts the search anew. If guesses could use up the work of
                    // this one, no page would get to the exact matches.
                    let work = self.progress.work_remaining;
                    self.progress.guess_work_min = work - GUESS_WORK_MAX.min(work / 2);
                }
            },
        }
        // An unreadable SSTable proposes no candidates.
        let is_unreadable = |file: &&Arc<UnreadableSsTable>| match &command.partitions {
            Partitions::Range { start, end } => file.overlaps(start, end),
            partitions => partitions.keys().iter().any(|key| file.may_contain(key.token)),
        };
        view.unreadable.iter().find(is_unreadable).map_or(Ok(Some(stage)), |file| Err(file.error()))
    }
}
