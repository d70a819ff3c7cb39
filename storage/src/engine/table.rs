//! Per-table state: the memtables and SSTables visible to readers, and the locks for changing them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use helenus_platform::stripe::StripedArc;
use parking_lot::{Mutex, MutexGuard};

use super::JobStep;
use super::compactions::AbortedCompactions;
use super::corruption::{CorruptSsTable, CorruptionTracker, UnreadableSsTable};
use super::delayed_writes::PurgeHorizon;
use super::indexes::IndexBuildState;
use super::ingest::OpenIngests;
use super::late_writes::LateWriteTracker;
use super::memory::MemtableHandle;
use super::operations::TableOperations;
use super::recent_inputs::RecentInputs;
use super::repair::RepairTracker;
use super::snapshot::PendingTableSnapshot;
use super::sstable_set::SsTableSet;
use super::verify::VerificationState;
use crate::compaction::{CompactionProgress, CompactionRequest};
use crate::error::{Error, Result};
use crate::index::{IndexId, IndexOptions};
use crate::manifest::ManifestState;
use crate::memtable::Memtable;
use crate::model::{
    DroppedColumns, KeyspaceId, LogPosition, SsTableId, TableId, Token, TokenRanges,
};
use crate::options::TableOptions;
use crate::read::Partitions;
use crate::sstable::SsTable;
use crate::worklist::Worklists;

/// An immutable snapshot of a table's memtables and SSTables. Readers hold it as long as they need;
/// changes install a new one.
#[derive(Clone)]
pub(crate) struct TableView {
    /// The memtable that receives writes.
    pub(crate) active: Arc<MemtableHandle>,
    /// Switched memtables awaiting a flush, oldest first.
    pub(crate) flushing: Vec<Arc<MemtableHandle>>,
    pub(crate) sstables: Arc<SsTableSet>,
    /// SSTables that could not be opened.
    pub(crate) unreadable: Arc<[Arc<UnreadableSsTable>]>,
    /// Token ranges that lost data to corruption.
    pub(crate) incomplete: TokenRanges,
    /// Whether the data has been truncated or dropped, but is kept for a snapshot (see `withhold`).
    pub(crate) is_withheld: bool,
    /// Copied from the table options, so that a read loads only one snapshot.
    pub(crate) dropped_columns: DroppedColumns,
    /// Likewise. Sorted by id, without duplicates.
    pub(crate) indexes: Arc<[IndexOptions]>,
}

impl TableView {
    /// The handles of all memtables, oldest first.
    pub(super) fn handles(&self) -> impl Iterator<Item = &Arc<MemtableHandle>> {
        self.flushing.iter().chain([&self.active])
    }

    /// All memtables.
    pub(crate) fn memtables(&self) -> impl Iterator<Item = &Arc<Memtable>> {
        self.striped_memtables().map(|memtable| &**memtable)
    }

    /// All memtables, for a request that keeps them.
    pub(crate) fn striped_memtables(&self) -> impl Iterator<Item = &StripedArc<Memtable>> {
        let flushing = self.flushing.iter();
        std::iter::once(&self.active).chain(flushing).map(|handle| &handle.memtable)
    }

    /// All SSTables.
    pub(crate) fn sstables(&self) -> &[Arc<SsTable>] {
        self.sstables.all()
    }

    /// Returns the SSTables that may contain any of `partitions`.
    pub(crate) fn sstables_for<'a>(
        &'a self,
        partitions: &'a Partitions,
    ) -> impl Iterator<Item = &'a Arc<SsTable>> {
        let files = match partitions {
            Partitions::Single(key) => self.sstables.near(key.token),
            _ => self.sstables.list(),
        };
        files.filter(move |sstable| match (partitions, &sstable.stats().keys) {
            (Partitions::Range { start, end }, Some((first, last))) => {
                start.is_before(last.as_ref()) && !end.is_before(first.as_ref())
            }
            _ => partitions.keys().iter().any(|key| sstable.may_contain(key)),
        })
    }

    pub(crate) fn index(&self, id: IndexId) -> Option<&IndexOptions> {
        self.indexes.iter().find(|index| index.id == id)
    }

    /// Returns whether the SSTable belongs to the table, even if it is unreadable.
    pub(crate) fn contains(&self, id: SsTableId) -> bool {
        self.sstables.contains(id) || self.unreadable.iter().any(|file| file.id == id)
    }

    /// Fails if an unreadable SSTable may contain this token.
    #[inline]
    pub(crate) fn check_token(&self, token: Token) -> Result<()> {
        match self.unreadable.iter().find(|file| file.may_contain(token)) {
            None => Ok(()),
            Some(file) => Err(file.error()),
        }
    }

    /// Returns whether all writes before `position` are in SSTables.
    pub(super) fn is_flushed(&self, position: LogPosition) -> bool {
        !self.handles().any(|handle| handle.may_contain_up_to(position))
    }

    /// Returns the start position of the oldest non-empty memtable.
    pub(crate) fn oldest_unflushed(&self) -> Option<LogPosition> {
        self.handles().find(|handle| !handle.is_idle()).map(|handle| handle.start)
    }
}

/// The SSTables that were opened, and those that could not be.
pub(super) type OpenedSsTables = (Vec<Arc<SsTable>>, Vec<Arc<UnreadableSsTable>>);

/// A table of an open engine.
pub(crate) struct Table {
    // Immutable.
    pub(crate) id: TableId,
    pub(crate) keyspace: KeyspaceId,

    // Internally synchronized.
    pub(crate) options: ArcSwap<TableOptions>,
    /// Modified only under `view_lock`. Switching memtables also requires the log's append lock.
    pub(crate) view: ArcSwap<TableView>,
    pub(crate) is_dropped: AtomicBool,
    /// Whether an operator has disabled automatic compaction on this node.
    pub(crate) is_compaction_paused: AtomicBool,
    /// Whether the next compaction is chosen among all SSTables, and not only the recent ones.
    pub(crate) needs_full_plan: AtomicBool,
    /// Time of the last truncation, comparable to the `as_of` argument of [`Engine::write_as_of`].
    /// Never decreases, and is modified only under the log's append lock.
    ///
    /// [`Engine::write_as_of`]: super::Engine::write_as_of
    pub(crate) truncated_at: AtomicU64,
    /// Number of cleanups started, modified only under `view_lock`. A flush or compaction that
    /// started at a lower count may have written partitions that a cleanup removed.
    pub(crate) cleanup_count: AtomicU64,
    /// Set when a flush is requested or the memtable exceeds its size limit.
    pub(crate) needs_flush: AtomicBool,
    worklists: Arc<Worklists>,
    pub(super) operations: TableOperations,
    pub(crate) corruption: CorruptionTracker,
    pub(crate) repairs: RepairTracker,
    pub(crate) late_writes: LateWriteTracker,
    pub(crate) recent_inputs: RecentInputs,
    pub(crate) ingests: OpenIngests,
    pub(super) purge_horizon: PurgeHorizon,

    /// Held while a change is committed to the manifest and then to `view`. Never taken by reads or
    /// writes.
    view_lock: Mutex<()>,
    compactions: Mutex<CompactionState>,
    /// Snapshots waiting for a flush of this table. Lock either alone or after `view_lock`.
    pending_snapshots: Mutex<Vec<Arc<PendingTableSnapshot>>>,
}

/// Running and requested compactions of one table.
#[derive(Default)]
pub(crate) struct CompactionState {
    /// Inputs of running compactions.
    pub(crate) compacting_sstables: BTreeSet<SsTableId>,
    /// Progress of running compactions.
    pub(crate) running: Vec<Arc<CompactionProgress>>,
    /// Unfinished compaction requests. The first is in progress.
    pub(crate) requested: VecDeque<CompactionRequest>,
    /// Number of times that the planner has considered all SSTables.
    pub(crate) full_plans: u64,
    pub(crate) verification: VerificationState,
    /// The errors that the last verification found in index files.
    pub(crate) index_errors: Vec<String>,
    pub(crate) index_build: IndexBuildState,
    /// Monotonic time of the last check for expired SSTables.
    pub(crate) last_expired_check: Option<Duration>,
    /// Outputs of tombstone compactions, with the purgeable ratios they retained because of
    /// overlapping files: on average over their ranges, and in all of them.
    pub(crate) last_purgeable_ratios: BTreeMap<SsTableId, (f64, f64)>,
    /// SSTables excluded from compaction until this monotonic time, because merging them would
    /// produce an oversized row.
    pub(crate) excluded_until: BTreeMap<SsTableId, Duration>,
    pub(crate) aborted: AbortedCompactions,
}

impl Table {
    /// Returns whether compactions start without a request.
    pub(crate) fn compacts_automatically(&self) -> bool {
        self.options.load().compaction.enabled && !self.is_compaction_paused.load(Ordering::SeqCst)
    }

    pub(crate) fn new(
        id: TableId,
        keyspace: KeyspaceId,
        options: TableOptions,
        active: Arc<MemtableHandle>,
        (sstables, unreadable): OpenedSsTables,
        manifest: &ManifestState,
        worklists: Arc<Worklists>,
    ) -> Arc<Table> {
        let stored = manifest.tables.get(&id);
        let late_tombstones = stored.map(|table| table.late_tombstones.clone()).unwrap_or_default();
        let late_writes = stored.map(|table| table.late_writes.clone()).unwrap_or_default();
        let view = TableView {
            active,
            flushing: Vec::new(),
            sstables: Arc::new(SsTableSet::new(sstables)),
            unreadable: unreadable.into(),
            incomplete: stored.map(|table| table.incomplete.clone()).unwrap_or_default(),
            is_withheld: false,
            dropped_columns: options.dropped_columns.clone(),
            indexes: sorted_indexes(&options),
        };
        Arc::new(Table {
            id,
            keyspace,
            options: ArcSwap::from_pointee(options),
            view: ArcSwap::from_pointee(view),
            is_dropped: AtomicBool::new(false),
            is_compaction_paused: AtomicBool::new(false),
            needs_full_plan: AtomicBool::new(true),
            truncated_at: AtomicU64::new(0),
            cleanup_count: AtomicU64::new(0),
            needs_flush: AtomicBool::new(false),
            worklists,
            operations: TableOperations::default(),
            view_lock: Mutex::new(()),
            compactions: Mutex::new(CompactionState::default()),
            corruption: CorruptionTracker::default(),
            late_writes: LateWriteTracker::new(late_tombstones.repair_started_at, late_writes),
            recent_inputs: RecentInputs::default(),
            repairs: RepairTracker::new(late_tombstones),
            ingests: OpenIngests::default(),
            purge_horizon: PurgeHorizon::default(),
            pending_snapshots: Mutex::new(Vec::new()),
        })
    }

    /// Acquires the lock for changing the table's set of memtables and SSTables.
    pub(crate) fn lock_view(&self) -> MutexGuard<'_, ()> {
        self.view_lock.lock()
    }

    pub(crate) fn compactions(&self) -> MutexGuard<'_, CompactionState> {
        self.compactions.lock()
    }

    /// Returns the table's display name.
    pub(crate) fn name(&self) -> Arc<str> {
        self.options.load().display_name(self.id)
    }

    /// Records any SSTable corruption that `error` reports, and adds the table's name to it.
    #[cold]
    pub(crate) fn report_error(&self, error: Error) -> Error {
        self.record_corruption(&error, self.view.load().sstables());
        error.in_table(self.name())
    }

    /// Marks the one of `sstables` that `error` names as corrupt. Ignores unrelated errors.
    pub(super) fn record_corruption(&self, error: &Error, sstables: &[Arc<SsTable>]) {
        self.corruption.record(error, sstables);
        self.worklists.corrupt.insert(self.id);
    }

    /// Requests a flush of the active memtable. The caller wakes the flush worker.
    pub(super) fn request_flush(&self) {
        self.needs_flush.store(true, Ordering::Release);
        self.worklists.flush.insert(self.id);
    }

    pub(super) fn corrupt_sstable_count(&self) -> usize {
        self.view.load().unreadable.len() + self.corruption.count()
    }

    pub(super) fn corrupt_sstables(&self) -> Vec<CorruptSsTable> {
        let view = self.view.load();
        self.corruption.list(self.id, &self.name(), &view.unreadable, view.sstables())
    }

    pub(super) fn pending_snapshots(&self) -> MutexGuard<'_, Vec<Arc<PendingTableSnapshot>>> {
        self.pending_snapshots.lock()
    }

    pub(crate) fn is_dropped(&self) -> bool {
        self.is_dropped.load(Ordering::Acquire)
    }

    /// Reports the error of a job step, or ends the job without one if the table was dropped.
    ///
    /// Dropping a table removes its directory without waiting for jobs that write to it.
    pub(crate) fn finish_step(&self, step: Result<JobStep>) -> Result<JobStep> {
        if self.is_dropped() {
            Ok(JobStep::Done)
        } else {
            step.map_err(|error| self.report_error(error))
        }
    }

    /// Installs a changed copy of the view. Requires the view lock.
    pub(super) fn update_view(&self, _: &MutexGuard<'_, ()>, change: impl FnOnce(&mut TableView)) {
        let mut view = TableView::clone(&self.view.load());
        change(&mut view);
        self.view.store(Arc::new(view));
    }

    pub(crate) fn set_options(&self, options: TableOptions) {
        let change_guard = self.lock_view();
        self.update_view(&change_guard, |view| {
            view.dropped_columns = options.dropped_columns.clone();
            view.indexes = sorted_indexes(&options);
        });
        self.options.store(Arc::new(options));
    }

    pub(super) fn set_incomplete(&self, guard: &MutexGuard<'_, ()>, incomplete: TokenRanges) {
        self.update_view(guard, |view| view.incomplete = incomplete);
        self.worklists.corrupt.insert(self.id);
    }

    /// Installs a new active memtable and queues the current one for flushing. Requires the view
    /// lock and the log's append lock.
    pub(crate) fn switch_memtable(
        &self,
        guard: &MutexGuard<'_, ()>,
        new_active: Arc<MemtableHandle>,
    ) {
        let view = self.view.load_full();
        debug_assert!(new_active.start >= view.active.start, "a table's memtables tile the log");
        debug_assert!(new_active.is_idle(), "a memtable receives writes only once it is active");
        view.active.switch();
        self.update_view(guard, |view| {
            view.flushing.push(std::mem::replace(&mut view.active, new_active));
        });
        self.worklists.flush.insert(self.id);
    }

    /// Replaces a flushed memtable with its SSTables.
    pub(crate) fn install_flush(
        &self,
        guard: &MutexGuard<'_, ()>,
        flushed: &Arc<MemtableHandle>,
        added: &[Arc<SsTable>],
    ) {
        let view = self.view.load_full();
        debug_assert!(
            view.flushing.first().is_some_and(|oldest| Arc::ptr_eq(oldest, flushed)),
            "the SSTables hold a prefix of the table's writes"
        );
        self.update_view(guard, |view| {
            view.flushing.retain(|handle| !Arc::ptr_eq(handle, flushed));
            view.sstables = Arc::new(view.sstables.replace(&[], added));
        });
    }

    /// Replaces the `removed` SSTables, readable or not, with `added`.
    pub(crate) fn install_compaction(
        &self,
        _: &MutexGuard<'_, ()>,
        removed: &[SsTableId],
        added: &[Arc<SsTable>],
    ) {
        let view = self.view.load_full();
        debug_assert!(
            removed.iter().all(|id| view.contains(*id)),
            "an SSTable is replaced only once"
        );
        debug_assert!(
            !added.iter().any(|file| view.contains(file.id())),
            "an SSTable is added only once"
        );
        let sstables = Arc::new(view.sstables.replace(removed, added));
        self.corruption.remove_where(|id| removed.contains(id));
        self.recent_inputs.remove(removed);
        let remaining = view.unreadable.iter().filter(|file| !removed.contains(&file.id));
        let unreadable = remaining.cloned().collect();
        self.view.store(Arc::new(TableView { sstables, unreadable, ..TableView::clone(&view) }));
    }

    /// Replaces all data with an empty memtable and returns the previous view. Requires the view
    /// lock and the log's append lock.
    pub(crate) fn clear(
        &self,
        guard: &MutexGuard<'_, ()>,
        new_active: Arc<MemtableHandle>,
    ) -> Arc<TableView> {
        let view = self.view.load_full();
        view.active.switch();
        self.update_view(guard, |view| {
            view.active = new_active;
            view.flushing = Vec::new();
            view.sstables = Arc::default();
            view.unreadable = Arc::default();
            view.incomplete = TokenRanges::default();
        });
        self.corruption.remove_where(|_| true);
        view
    }
}

fn sorted_indexes(options: &TableOptions) -> Arc<[IndexOptions]> {
    let mut indexes = options.indexes.clone();
    indexes.sort_by_key(|index| index.id);
    indexes.dedup();
    indexes.into()
}
