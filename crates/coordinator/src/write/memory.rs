//! Writes that find no memory in this node's engine: they wait until a flush has freed some.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cql_lite::wire::WriteType;
use helenus_platform::clock::Clock;
use helenus_platform::runtime::Runtime;
use helenus_storage::Engine;

use super::{ReplicatedWrite, WriteOptions, Written};
use crate::locks::PartitionGuard;
use crate::requests::Coordinator;
use helenus_common::error::{Error, Result};

/// How long a write that found no memory waits before it looks again.
const PAUSE: Duration = Duration::from_millis(5);
/// A write that waits counts as so many bytes at least.
const WRITE_BYTES_MIN: usize = 4 << 10;
/// Bytes of clients' writes that may wait, and of other coordinators': while there are too many of
/// those, their connections would take no reads either.
const CLIENTS_BYTES_MAX: usize = 64 << 20;
const PEERS_BYTES_MAX: usize = 2 << 20;

/// Writes that wait for memory.
pub struct WaitingWrites {
    engine: Engine,
    clock: Arc<dyn Clock>,
    runtime: Arc<dyn Runtime>,
    bytes: AtomicUsize,
    bytes_max: usize,
}

impl WaitingWrites {
    /// Those of clients.
    pub(crate) fn of_clients(
        engine: Engine,
        clock: Arc<dyn Clock>,
        runtime: Arc<dyn Runtime>,
    ) -> WaitingWrites {
        let (bytes, bytes_max) = (AtomicUsize::new(0), CLIENTS_BYTES_MAX);
        WaitingWrites { engine, clock, runtime, bytes, bytes_max }
    }

    /// Those that other nodes ask for.
    pub fn of_peers(
        engine: Engine,
        clock: Arc<dyn Clock>,
        runtime: Arc<dyn Runtime>,
    ) -> WaitingWrites {
        let of_clients = WaitingWrites::of_clients(engine, clock, runtime);
        WaitingWrites { bytes_max: PEERS_BYTES_MAX, ..of_clients }
    }

    /// Whether many wait.
    fn are_many(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) > self.bytes_max / 4
    }

    /// Tries a write of so many bytes until there is memory for it, or the time has come, or too many
    /// wait already; `is_full` says whether an error means that there is none.
    pub(crate) async fn retry<T, E>(
        &self,
        bytes: usize,
        until: Duration,
        is_full: impl Fn(&E) -> bool,
        mut write: impl FnMut() -> std::result::Result<T, E>,
    ) -> std::result::Result<T, E> {
        let is_over = || self.clock.monotonic() >= until;
        let mut waiting = None;
        loop {
            let refused = match write() {
                Err(error) if is_full(&error) && !is_over() => error,
                done => return done,
            };
            if waiting.is_none() {
                waiting = self.enter(bytes);
            }
            if waiting.is_none() {
                return Err(refused);
            }
            self.runtime.sleep(PAUSE).await;
            while self.engine.is_memory_full() && !is_over() {
                self.runtime.sleep(PAUSE).await;
            }
        }
    }

    /// Counts a write that waits from now on, unless there are too many.
    fn enter(&self, bytes: usize) -> Option<Waiting<'_>> {
        let waiting = Waiting { among: self, bytes: bytes.max(WRITE_BYTES_MIN) };
        // Counted first: what is too much is taken back when it is dropped.
        let before = self.bytes.fetch_add(waiting.bytes, Ordering::Relaxed);
        (before + waiting.bytes <= self.bytes_max).then_some(waiting)
    }
}

/// A write that waits; counted until it is dropped.
struct Waiting<'a> {
    among: &'a WaitingWrites,
    bytes: usize,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.among.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl Coordinator {
    /// Whether clients that have requests under way should be made to wait before they send more.
    pub fn is_short_of_memory(&self) -> bool {
        self.waiting.are_many()
    }

    /// Bytes of clients' writes that wait for memory.
    pub fn waiting_bytes(&self) -> usize {
        self.waiting.bytes.load(Ordering::Relaxed)
    }

    /// The most that they may be; what comes on top is refused.
    pub fn waiting_bytes_max(&self) -> usize {
        self.waiting.bytes_max
    }

    /// Writes when there is memory. Keeps the locks until this node's part is written.
    #[cold]
    pub(super) fn write_later(
        self: &Arc<Self>,
        records: &[&[u8]],
        decided_at: u64,
        options: WriteOptions,
        mut locks: Option<PartitionGuard>,
    ) -> Written {
        let records: Vec<Bytes> = records.iter().map(|one| Bytes::copy_from_slice(one)).collect();
        let coordinator = self.clone();
        // Nobody ends a turn after this.
        let options = WriteOptions { deferred: false, ..options };
        Written::Asked(ReplicatedWrite::elsewhere(async move {
            let records: Vec<&[u8]> = records.iter().map(|record| &**record).collect();
            let write = || coordinator.write_now(&records, decided_at, options, &mut locks);
            let written = coordinator.when_there_is_memory(&records, options.kind, write).await;
            drop(locks);
            match written? {
                Written::Here(position) => Ok(Some(position)),
                Written::Asked(write) => write.outcome().await,
            }
        }))
    }

    /// Writes again and again, as long as a write may take, until there is memory for it.
    pub(crate) async fn when_there_is_memory<T>(
        &self,
        records: &[&[u8]],
        kind: WriteType,
        write: impl FnMut() -> Result<T>,
    ) -> Result<T> {
        let bytes = records.iter().map(|record| record.len()).sum();
        let until = self.clock.monotonic() + self.write_timeout(kind);
        self.waiting.retry(bytes, until, Error::is_overload, write).await
    }
}
