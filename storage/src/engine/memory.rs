//! Memtable bookkeeping: log position ownership, in-flight writers and memory accounting.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use helenus_platform::counter::Counter;
use helenus_platform::signal::Signal;
use helenus_platform::stripe::StripedArc;
use helenus_platform::sync::{AtomicBool, AtomicU64, AtomicUsize};

use crate::memtable::Memtable;
use crate::model::{LogPosition, TableId};
use crate::options::Options;

/// The [`MemtableHandle::min_position`] until the first writer is registered.
const NO_WRITER: u64 = u64::MAX;

/// Creates an engine's memtables and tracks their total memory.
#[derive(Debug)]
pub(crate) struct MemtablePool {
    shards: usize,
    bytes_max: usize,
    bytes: AtomicUsize,
    /// See [`Engine::progress_signal`](super::Engine::progress_signal).
    pub(crate) progress_signal: Signal,
}

impl MemtablePool {
    pub(crate) fn new(options: &Options) -> Arc<MemtablePool> {
        let shards = options.memtable_shards;
        let bytes_max = options.memtable_total_bytes_max.max(1);
        Arc::new(MemtablePool {
            shards,
            bytes_max,
            bytes: AtomicUsize::new(0),
            progress_signal: Signal::new(),
        })
    }

    /// Creates a memtable for log records from `start` onwards.
    pub(crate) fn new_memtable(
        self: &Arc<Self>,
        table: TableId,
        start: LogPosition,
    ) -> Arc<MemtableHandle> {
        Arc::new(MemtableHandle {
            memtable: StripedArc::new(Memtable::new(table, self.shards)),
            start,
            min_position: AtomicU64::new(NO_WRITER),
            started_writers: Counter::default(),
            finished_writers: Counter::default(),
            is_switched: AtomicBool::new(false),
            is_claimed: AtomicBool::new(false),
            accounted_bytes: AtomicUsize::new(0),
            pool: self.clone(),
        })
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns whether a flush is due regardless of individual memtable sizes.
    pub(crate) fn is_half_full(&self) -> bool {
        self.bytes() > self.bytes_max / 2
    }

    pub(crate) fn is_full(&self) -> bool {
        self.bytes() >= self.bytes_max
    }
}

/// A memtable, from its creation until its flush is committed to the manifest.
pub(crate) struct MemtableHandle {
    pub(crate) memtable: StripedArc<Memtable>,
    /// The memtable receives the records appended from this position until it is switched.
    pub(crate) start: LogPosition,
    /// Every record in the memtable ends after this position. It is later than `start` if the first
    /// writer finds the memtable empty, since other tables may have extended the log by then.
    min_position: AtomicU64,
    /// Writers whose record is in the log.
    started_writers: Counter,
    /// Those of them that have updated the memtable.
    finished_writers: Counter,
    /// Set once the memtable accepts no new writers.
    is_switched: AtomicBool,
    /// Whether a flush is writing the memtable. Set under the table's view lock.
    pub(super) is_claimed: AtomicBool,
    /// Bytes charged to `pool`. Never decreases.
    accounted_bytes: AtomicUsize,
    pool: Arc<MemtablePool>,
}

impl MemtableHandle {
    /// Registers a writer whose record ends at `end`. Called as part of its append, and therefore
    /// never after the switch. Writers may register in any order.
    #[inline]
    pub(crate) fn register_writer<H>(this: H, end: LogPosition) -> WriterGuard<H>
    where
        H: Deref<Target = MemtableHandle>,
    {
        debug_assert!(!this.is_switched.load(Ordering::SeqCst), "a flush waits for every writer");
        debug_assert!(end > this.start, "a memtable holds no record from before its start");
        let min_position = this.min_position.load(Ordering::SeqCst);
        if end.0 <= min_position {
            // A memtable filled by replay already holds older records.
            let is_replayed = min_position == NO_WRITER && !this.memtable.is_empty();
            let position = if is_replayed { this.start.0 } else { end.0 - 1 };
            this.min_position.fetch_min(position, Ordering::SeqCst);
        }
        this.started_writers.increment_ordered();
        WriterGuard(this)
    }

    /// Closes the memtable to new writers. Called under the log's append lock.
    pub(crate) fn switch(&self) {
        debug_assert!(!self.is_switched.load(Ordering::SeqCst), "a memtable is switched once");
        self.is_switched.store(true, Ordering::SeqCst);
    }

    /// Returns whether all registered writers have finished.
    pub(crate) fn is_quiescent(&self) -> bool {
        // In this order, each finished writer is also seen to have started.
        let finished = self.finished_writers.get_ordered();
        finished == self.started_writers.get_ordered()
    }

    /// Returns whether the memtable is empty and has no in-flight writers. The writer count must be
    /// checked first, because a writer applies its update before it deregisters.
    pub(crate) fn is_idle(&self) -> bool {
        self.is_quiescent() && self.memtable.is_empty()
    }

    /// Returns whether the memtable may contain data from a record that ends at or before
    /// `position`.
    pub(crate) fn may_contain_up_to(&self, position: LogPosition) -> bool {
        !self.is_idle()
            && match self.min_position.load(Ordering::SeqCst) {
                NO_WRITER => self.start < position,
                min_position => min_position < position.0,
            }
    }

    /// Charges the memtable's growth to the pool and returns its current size.
    pub(crate) fn update_accounting(&self) -> usize {
        self.account_for(self.memtable.bytes())
    }

    /// Like [`Self::update_accounting`], but seldom writes what other threads use.
    #[inline]
    pub(crate) fn estimate_accounting(&self) -> usize {
        self.account_for(self.memtable.estimated_bytes())
    }

    #[inline]
    fn account_for(&self, bytes: usize) -> usize {
        if bytes <= self.accounted_bytes.load(Ordering::Relaxed) {
            return bytes;
        }
        let previous_bytes = self.accounted_bytes.fetch_max(bytes, Ordering::Relaxed);
        if bytes > previous_bytes {
            self.pool.bytes.fetch_add(bytes - previous_bytes, Ordering::Relaxed);
        }
        bytes
    }
}

impl Drop for MemtableHandle {
    fn drop(&mut self) {
        debug_assert!(
            self.pool.bytes() >= self.accounted_bytes.load(Ordering::Relaxed),
            "a memtable releases only what it was charged"
        );
        self.pool.bytes.fetch_sub(self.accounted_bytes.load(Ordering::Relaxed), Ordering::Relaxed);
        self.pool.progress_signal.notify_all();
    }
}

/// Registration of a writer between its log append and its memtable update. Deregisters on drop, so
/// a flush never waits for a failed writer.
pub(crate) struct WriterGuard<H: Deref<Target = MemtableHandle>>(H);

impl<H: Deref<Target = MemtableHandle>> WriterGuard<H> {
    pub(crate) fn handle(&self) -> &MemtableHandle {
        &self.0
    }

    /// Whether a flush may be waiting for this writer.
    pub(crate) fn is_blocking_flush(&self) -> bool {
        self.0.is_switched.load(Ordering::SeqCst)
    }
}

impl<H: Deref<Target = MemtableHandle>> Drop for WriterGuard<H> {
    fn drop(&mut self) {
        debug_assert!(!self.0.is_quiescent(), "a writer is counted until it has finished");
        self.0.finished_writers.increment_ordered();
    }
}
