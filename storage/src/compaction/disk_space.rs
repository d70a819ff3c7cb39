//! Disk space checks for compaction.
//!
//! Inputs are deleted only after the outputs are durable, so both exist for a while. Starting
//! without enough space would fill the disk and starve flushes and the commit log.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::expiry::DataBounds;
use super::overlaps::IntervalTree;
use super::planner::find_sstables;
use super::strategy::{Plan, Reason};
use crate::engine::{EngineInner, Table};
use crate::error::{Error, ErrorKind, Result};
use crate::model::SsTableId;
use crate::options::Compression;
use crate::sstable::SsTable;

impl EngineInner {
    /// Removes the largest inputs from `plan` until the output fits on disk. Omitted inputs are left
    /// for a later compaction. `candidates` must contain all inputs, and be sorted by id.
    ///
    /// # Errors
    ///
    /// `ErrorKind::DiskFull` if no useful subset fits, or if a requested compaction does not fit
    /// entirely.
    pub(super) fn trim_plan_to_fit(
        &self,
        table: &Table,
        plan: &mut Plan,
        candidates: &[&Arc<SsTable>],
    ) -> Result<()> {
        // The inputs of `ExpiredRows` were chosen by the size of what remains of them.
        if plan.reason.drops_inputs() || plan.reason == Reason::ExpiredRows {
            return Ok(());
        }
        // Once compression is disabled, a rewritten file can grow many times.
        let is_compressed = table.options.load().compression != Compression::None;
        let output_bytes = |file: &SsTable| {
            let row_bytes = if is_compressed { 0 } else { file.stats().uncompressed_bytes };
            row_bytes.max(file.file_bytes())
        };
        let files: Vec<_> = find_sstables(candidates, &plan.inputs)
            .map(|file| (file.id(), output_bytes(file), DataBounds::from_sstable(file)))
            .collect();
        let needed_bytes: u64 = files.iter().map(|(_, bytes, _)| bytes).sum();
        let available = self.available_disk_bytes();
        let selected = select_fitting(files, available);
        let is_all_or_nothing = matches!(plan.reason, Reason::Manual | Reason::Split);
        if selected.len() < plan.inputs.len() && is_all_or_nothing || selected.is_empty() {
            let message = format!(
                "not enough disk space for compaction: {needed_bytes} bytes needed, {available} available"
            );
            let directory = self.manifest.directory().table_dir(table.id);
            return Err(Error::new(ErrorKind::DiskFull, message).at_file(&directory, None));
        }
        plan.inputs.retain(|id| selected.contains(id));
        debug_assert!(!plan.inputs.is_empty(), "a plan that fits keeps an input");
        Ok(())
    }

    /// Returns the free disk space, minus reservations for memtable flushes, one commit log segment and
    /// running compactions.
    pub(crate) fn available_disk_bytes(&self) -> u64 {
        let directory = self.manifest.directory();
        // If free space is unknown, proceed and let the write fail on a full disk.
        let free = directory.disk.free_bytes(&directory.path).unwrap_or(u64::MAX);
        let compacting = self.compacting_bytes.load(Ordering::Relaxed);
        let reserved = self.memory.bytes() as u64 + self.options.segment_bytes + compacting;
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
    let Some((mut total_bytes, pair)) = smallest_overlapping_pair(&files, available) else {
        return Vec::new();
    };
    let [first, second] = pair.map(|index| files[index]);
    debug_assert!(
        first.0 != second.0 && first.2.overlaps(&second.2),
        "a partial compaction merges files that overlap"
    );
    let mut selected = vec![first.0, second.0];
    // The selected files cover one contiguous range.
    let mut covered = first.2;
    covered.token_min = covered.token_min.min(second.2.token_min);
    covered.token_max = covered.token_max.max(second.2.token_max);
    for (index, (id, bytes, bounds)) in files.iter().enumerate() {
        let new_total_bytes = total_bytes.saturating_add(*bytes);
        if new_total_bytes <= available && !pair.contains(&index) && covered.overlaps(bounds) {
            selected.push(*id);
            total_bytes = new_total_bytes;
            covered.token_min = covered.token_min.min(bounds.token_min);
            covered.token_max = covered.token_max.max(bounds.token_max);
        }
    }
    debug_assert!(total_bytes <= available, "the selected files fit");
    selected
}

/// Returns the size and the indexes of that pair, if it fits. `files` ascend by size.
fn smallest_overlapping_pair(
    files: &[(SsTableId, u64, DataBounds)],
    available: u64,
) -> Option<(u64, [usize; 2])> {
    let tree = IntervalTree::new(files.iter().map(|(.., bounds)| bounds.tokens()));
    let mut smallest = None;
    for (index, (_, bytes, bounds)) in files.iter().enumerate() {
        if smallest.is_some_and(|(smallest, _)| smallest <= bytes.saturating_mul(2)) {
            break;
        }
        let larger = tree.overlapping(bounds.tokens()).filter(|other| *other > index);
        let Some(other) = larger.min() else { continue };
        let pair_bytes = bytes.saturating_add(files[other].1);
        if smallest.is_none_or(|(smallest, _)| pair_bytes < smallest) {
            smallest = Some((pair_bytes, [index, other]));
        }
    }
    smallest.filter(|(bytes, _)| *bytes <= available)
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
