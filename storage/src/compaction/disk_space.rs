//! Disk space checks for compaction.
//!
//! Inputs are deleted only after the outputs are durable, so both exist for a while. Starting
//! without enough space would fill the disk and starve flushes and the commit log.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::expiry::DataBounds;
use super::strategy::{Plan, Reason};
use crate::engine::MemtablePool;
use crate::error::{Error, ErrorKind, Result};
use crate::manifest::Manifest;
use crate::model::{SsTableId, TableId};
use crate::sstable::SsTable;

/// Tracks the disk space reserved for flushes, the commit log and running compactions.
pub(crate) struct DiskSpace {
    manifest: Arc<Manifest>,
    memory: Arc<MemtablePool>,
    segment_bytes: u64,
    /// Input bytes that running compactions have yet to process.
    pub(super) compacting_bytes: Arc<AtomicU64>,
}

impl DiskSpace {
    pub(crate) fn new(
        manifest: Arc<Manifest>,
        memory: Arc<MemtablePool>,
        segment_bytes: u64,
    ) -> DiskSpace {
        DiskSpace { manifest, memory, segment_bytes, compacting_bytes: Arc::default() }
    }

    /// Removes the largest inputs from `plan` until the output fits on disk. Omitted inputs are left
    /// for a later compaction. `candidates` must contain all inputs.
    ///
    /// # Errors
    ///
    /// `ErrorKind::DiskFull` if no useful subset fits, or if a requested compaction does not fit
    /// entirely.
    pub(super) fn trim_plan_to_fit(
        &self,
        table: TableId,
        plan: &mut Plan,
        candidates: &[&Arc<SsTable>],
    ) -> Result<()> {
        // The inputs of `ExpiredRows` were chosen by the size of what remains of them.
        if plan.reason.drops_inputs() || plan.reason == Reason::ExpiredRows {
            return Ok(());
        }
        let inputs = candidates.iter().filter(|file| plan.inputs.contains(&file.id()));
        let files: Vec<_> = inputs
            .map(|file| (file.id(), file.file_bytes(), DataBounds::from_sstable(file)))
            .collect();
        let needed_bytes: u64 = files.iter().map(|(_, bytes, _)| bytes).sum();
        let available = self.available_bytes();
        let selected = select_fitting(files, available);
        let is_all_or_nothing = matches!(plan.reason, Reason::Manual | Reason::Split);
        if selected.len() < plan.inputs.len() && is_all_or_nothing || selected.is_empty() {
            let message = format!(
                "not enough disk space for compaction: {needed_bytes} bytes needed, {available} available"
            );
            let directory = self.manifest.directory().table_dir(table);
            return Err(Error::new(ErrorKind::DiskFull, message).at_file(&directory, None));
        }
        plan.inputs.retain(|id| selected.contains(id));
        Ok(())
    }

    /// Returns the free disk space, minus reservations for memtable flushes, one commit log segment and
    /// running compactions.
    pub(crate) fn available_bytes(&self) -> u64 {
        let directory = self.manifest.directory();
        // If free space is unknown, proceed and let the write fail on a full disk.
        let free = directory.disk.free_bytes(&directory.path).unwrap_or(u64::MAX);
        let compacting = self.compacting_bytes.load(Ordering::Relaxed);
        let reserved = self.memory.bytes() as u64 + self.segment_bytes + compacting;
        free.saturating_sub(reserved)
    }
}

/// Selects all files if they fit. Otherwise selects the smallest overlapping pair and as many files
/// overlapping it as fit. Selects nothing if no pair fits, because files that do not overlap would
/// be rewritten unchanged, repeatedly.
pub(super) fn select_fitting(
    mut files: Vec<(SsTableId, u64, DataBounds)>,
    available: u64,
) -> Vec<SsTableId> {
    files.sort_by_key(|(_, bytes, _)| *bytes);
    if files.iter().fold(0, |total_bytes: u64, (_, bytes, _)| total_bytes.saturating_add(*bytes))
        <= available
    {
        return files.into_iter().map(|(id, ..)| id).collect();
    }
    let pairs = files.iter().enumerate().filter_map(|(index, first)| {
        let other = files.iter().skip(index + 1).find(|other| first.2.overlaps(&other.2))?;
        Some((first.1.saturating_add(other.1), [first, other]))
    });
    let smallest_pair =
        pairs.min_by_key(|(bytes, _)| *bytes).filter(|(bytes, _)| *bytes <= available);
    let Some((mut total_bytes, pair)) = smallest_pair else { return Vec::new() };
    let mut selected_files = pair.to_vec();
    for file in &files {
        let new_total_bytes = total_bytes.saturating_add(file.1);
        let is_new = selected_files.iter().all(|other| other.0 != file.0);
        if new_total_bytes <= available
            && is_new
            && selected_files.iter().any(|other| other.2.overlaps(&file.2))
        {
            selected_files.push(file);
            total_bytes = new_total_bytes;
        }
    }
    selected_files.into_iter().map(|(id, ..)| *id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Token;

    #[test]
    fn smallest_overlapping_files_that_fit_are_selected() {
        let file = |n: u8, bytes, from, to| {
            let bounds =
                DataBounds { token_min: Token(from), token_max: Token(to), timestamp_min: 0 };
            (SsTableId([n; 16]), bytes, bounds)
        };
        let selected_ids = |files: &[_], available| {
            let selected = select_fitting(files.to_vec(), available);
            selected.iter().map(|id| id.0[0]).collect::<Vec<_>>()
        };
        let files = [file(1, 30, 0, 9), file(2, 10, 0, 4), file(3, 20, 4, 9), file(4, 5, 20, 30)];
        assert_eq!(selected_ids(&files, 65), [4, 2, 3, 1]);
        assert_eq!(
            (selected_ids(&files, 64), selected_ids(&files, 59)),
            (vec![2, 3, 1], vec![2, 3])
        );
        // The only two files that fit do not overlap.
        assert_eq!(selected_ids(&files, 29), [0; 0]);
        assert_eq!(
            (selected_ids(&files[..1], 30), selected_ids(&files[..1], 29)),
            (vec![1], vec![])
        );
    }
}
