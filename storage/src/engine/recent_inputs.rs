//! Keeps the small, unrepaired inputs of a compaction readable for incremental repair.
//!
//! A compaction that merges a little new data into large files would make the next repair read all
//! of them. The new inputs therefore stay open after they are unlinked, and a scan of recent data
//! reads them instead of the outputs. They only contribute to digests, and can be released at any
//! time: the scan then reads the outputs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::late_writes::{recent_until, to_timestamp};
use super::{EngineInner, Table, total_bytes};
use crate::model::{SsTableId, Token};
use crate::sstable::SsTable;

/// The outputs are at least this many times as large as the inputs that are kept for them.
const SIZE_RATIO_MIN: u64 = 10;
/// Smaller outputs are cheap to read.
const OUTPUT_BYTES_MIN: u64 = 1 << 20;
/// A table keeps at most this many more inputs than it has SSTables.
const EXTRA_FILES_MAX: usize = 32;

/// Files that hold all data of a compaction's outputs with a timestamp above `omitted_max`.
struct KeptInputs {
    files: Vec<Arc<SsTable>>,
    omitted_max: i64,
}

/// The kept inputs of a table's SSTables.
#[derive(Default)]
pub(crate) struct RecentInputs(Mutex<BTreeMap<SsTableId, Arc<KeptInputs>>>);

impl RecentInputs {
    /// Returns files that hold all data of `files` from the timestamp `since` onwards, apart from
    /// those that were written earlier.
    pub(super) fn files_since(&self, files: &[Arc<SsTable>], since: i64) -> Vec<Arc<SsTable>> {
        self.select(files, since).files
    }

    fn select(&self, files: &[Arc<SsTable>], since: i64) -> KeptInputs {
        let kept = self.0.lock();
        let mut selected = BTreeMap::new();
        let mut omitted_max = i64::MIN;
        for file in files {
            let mut candidates = std::slice::from_ref(file);
            if let Some(inputs) = kept.get(&file.id()).filter(|inputs| inputs.omitted_max < since) {
                candidates = &inputs.files;
                omitted_max = omitted_max.max(inputs.omitted_max);
            }
            for file in candidates {
                if recent_until(file) >= since {
                    selected.insert(file.id(), file.clone());
                } else {
                    omitted_max = omitted_max.max(recent_until(file));
                }
            }
        }
        KeptInputs { files: selected.into_values().collect(), omitted_max }
    }

    /// Releases the inputs that were written before a repair at `repaired_at`.
    pub(super) fn prune(&self, repaired_at: i64) {
        let is_recent = |file: &Arc<SsTable>| i64::from(file.header().written_at) >= repaired_at;
        self.0.lock().retain(|_, inputs| inputs.files.iter().any(is_recent));
    }

    /// Releases the inputs of SSTables that have left the table.
    pub(super) fn remove(&self, removed: &[SsTableId]) {
        self.0.lock().retain(|id, _| !removed.contains(id));
    }

    /// Releases all inputs. Required when the table loses data, which they would still show.
    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }
}

impl EngineInner {
    /// Keeps the unrepaired `inputs` of a compaction if they are small. Call it before the outputs
    /// are installed.
    pub(crate) fn keep_recent_inputs(
        &self,
        _: &MutexGuard<'_, ()>,
        table: &Table,
        inputs: &[Arc<SsTable>],
        outputs: &[Arc<SsTable>],
    ) {
        let needs_cleanup = |file: &Arc<SsTable>| {
            !self.manifest.state().cleanup_ranges_in_sstable(table.id, file.id()).is_empty()
        };
        let repaired_at = table.repairs.times().oldest(Token(i64::MIN), Token(i64::MAX));
        let recent = Arc::new(table.recent_inputs.select(inputs, to_timestamp(repaired_at)));
        if recent.files.is_empty()
            || total_bytes(outputs)
                < OUTPUT_BYTES_MIN.max(total_bytes(&recent.files) * SIZE_RATIO_MIN)
            || self.space_shortage.is_set()
            || inputs.iter().any(needs_cleanup)
        {
            return;
        }
        let mut kept = table.recent_inputs.0.lock();
        let files = kept.values().chain([&recent]).flat_map(|inputs| &inputs.files);
        let ids: BTreeSet<SsTableId> = files.map(|file| file.id()).collect();
        if ids.len() <= table.view.load().sstables().len() + EXTRA_FILES_MAX {
            kept.extend(outputs.iter().map(|output| (output.id(), recent.clone())));
        }
    }

    /// Frees the disk space of all kept inputs.
    pub(crate) fn release_recent_inputs(&self) {
        for table in self.tables.load_full().values() {
            table.recent_inputs.clear();
        }
    }
}
