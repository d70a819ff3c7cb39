//! The audit log: rotated files of JSON lines, specified in `docs/format/audit-log.md`.
//!
//! Each [`Series`] has its own buffer and files, so a flood of one kind of event neither drops nor
//! rotates away events of another kind. Events that changed nothing are also rate-limited.

mod event;
mod files;
mod switch;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use helenus_config::Live;
use helenus_platform::clock::Clock;
use helenus_platform::disk::Disk;
use helenus_platform::runtime::{Runtime, Supervisor};
use helenus_platform::signal::Signal;
use parking_lot::Mutex;

pub use event::{AuditEvent, Category, OPERATION_BYTES_MAX, Outcome, Series};
use files::RotatingFile;
pub use switch::AuditSwitch;

use crate::config::{AuditConfig, AuditDataAccess};

/// Unwritten bytes per series, beyond which records are dropped.
const BUFFER_BYTES_MAX: usize = 4 << 20;
const RATE_WINDOW: Duration = Duration::from_secs(60);
/// Rate-limited records per source and window.
const RECORDS_PER_WINDOW: u64 = 20;
/// Beyond this many sources in a window, further ones are distinguished only by role.
const SOURCES_MAX: usize = 256;

/// The events that share a rate limit.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RateLimitKey {
    category: Category,
    outcome: Outcome,
    role: Option<String>,
    address: Option<IpAddr>,
}

#[derive(Default)]
struct State {
    buffers: [Vec<u8>; Series::ALL.len()],
    /// The number of rate-limited events in the current window.
    counts: BTreeMap<RateLimitKey, u64>,
    is_closed: bool,
}

/// Buffers audit events and writes them on a thread of its own.
pub struct AuditLog {
    data_access: Live<AuditDataAccess>,
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
    changed: Signal,
    writer: Supervisor,
    dropped: [AtomicU64; Series::ALL.len()],
    suppressed: AtomicU64,
}

impl std::fmt::Debug for AuditLog {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("AuditLog").finish_non_exhaustive()
    }
}

impl AuditLog {
    /// Opens the log in `directory` and starts its writer, which runs until [`AuditLog::close`].
    ///
    /// # Errors
    ///
    /// Fails if the directory or a file in it cannot be created or opened for writing.
    pub fn open(
        config: &AuditConfig,
        directory: &Path,
        disk: &Arc<dyn Disk>,
        clock: Arc<dyn Clock>,
        runtime: Arc<dyn Runtime>,
    ) -> io::Result<Arc<AuditLog>> {
        disk.create_dir_all(directory)?;
        let open = |series| RotatingFile::open(disk.clone(), directory, series, config);
        let files = Series::ALL.into_iter().map(open).collect::<io::Result<_>>()?;
        let log = Arc::new(AuditLog {
            writer: Supervisor::nested(runtime.clone()),
            data_access: Live::new(config.data_access),
            clock,
            state: Mutex::default(),
            changed: Signal::new(),
            dropped: Default::default(),
            suppressed: AtomicU64::new(0),
        });
        log.writer.spawn_worker("helenus-audit", log.clone().run_writer(files, runtime));
        Ok(log)
    }

    /// Returns whether events of `category` are recorded even if they were not denied.
    pub fn includes(&self, category: Category) -> bool {
        match category {
            Category::Read => *self.data_access == AuditDataAccess::All,
            Category::Write => *self.data_access != AuditDataAccess::None,
            Category::Login | Category::Ddl | Category::Role | Category::Admin => true,
        }
    }

    /// Records an event without blocking. It is dropped and counted if its buffer is full.
    pub fn record(&self, event: AuditEvent) {
        let series = event.series();
        if series.is_rate_limited() && !self.admit(&event) {
            self.suppressed.fetch_add(1, Ordering::Relaxed);
            return;
        }
        self.append(series, &event.encode(self.clock.wall_micros(), None));
    }

    /// Returns the number of records lost to a full buffer or a write error.
    pub fn dropped(&self, series: Series) -> u64 {
        self.dropped[series as usize].load(Ordering::Relaxed)
    }

    /// Returns the number of events that the rate limit replaced with summaries.
    pub fn suppressed(&self) -> u64 {
        self.suppressed.load(Ordering::Relaxed)
    }

    /// Waits until all records are durable and the writer has exited. Later records are dropped.
    pub async fn close(&self) {
        self.summarize_window();
        self.state.lock().is_closed = true;
        self.changed.notify_all();
        self.writer.join().await;
    }

    fn admit(&self, event: &AuditEvent) -> bool {
        let mut source = RateLimitKey {
            category: event.category,
            outcome: event.outcome,
            role: event.role.clone(),
            address: event.address.map(|address| address.ip()),
        };
        let counts = &mut self.state.lock().counts;
        if counts.len() >= SOURCES_MAX && !counts.contains_key(&source) {
            source.address = None;
        }
        let count = counts.entry(source).or_default();
        *count += 1;
        *count <= RECORDS_PER_WINDOW
    }

    /// Starts a new window, and records a summary for each source that exceeded its limit.
    fn summarize_window(&self) {
        let counts = std::mem::take(&mut self.state.lock().counts);
        for (RateLimitKey { category, outcome, role, address }, count) in counts {
            if count > RECORDS_PER_WINDOW {
                let address = address.map(|address| (address, 0).into());
                let event = AuditEvent { role, address, ..AuditEvent::new(category, "", outcome) };
                let suppressed = Some(count - RECORDS_PER_WINDOW);
                self.append(event.series(), &event.encode(self.clock.wall_micros(), suppressed));
            }
        }
    }

    fn append(&self, series: Series, line: &[u8]) {
        let mut state = self.state.lock();
        if state.is_closed || state.buffers[series as usize].len() >= BUFFER_BYTES_MAX {
            self.dropped[series as usize].fetch_add(1, Ordering::Relaxed);
            return;
        }
        let buffer = &mut state.buffers[series as usize];
        let was_empty = buffer.is_empty();
        buffer.extend_from_slice(line);
        drop(state);
        if was_empty {
            self.changed.notify_all();
        }
    }

    async fn run_writer(self: Arc<Self>, mut files: Vec<RotatingFile>, runtime: Arc<dyn Runtime>) {
        let mut window_end = self.clock.monotonic() + RATE_WINDOW;
        let mut is_failing = [false; Series::ALL.len()];
        loop {
            if self.clock.monotonic() >= window_end {
                window_end = self.clock.monotonic() + RATE_WINDOW;
                self.summarize_window();
            }
            let version = self.changed.version();
            let (buffers, is_closed) = {
                let mut state = self.state.lock();
                (std::mem::take(&mut state.buffers), state.is_closed)
            };
            for (index, (file, lines)) in files.iter_mut().zip(&buffers).enumerate() {
                let mut unwritten = lines.as_slice();
                match file.write(&mut unwritten, is_closed) {
                    Ok(()) => is_failing[index] &= lines.is_empty(),
                    Err(error) => {
                        let lost = unwritten.split_inclusive(|byte| *byte == b'\n').count();
                        self.dropped[index].fetch_add(lost as u64, Ordering::Relaxed);
                        if !std::mem::replace(&mut is_failing[index], true) {
                            let file = file.path();
                            tracing::error!(file = %file.display(), %error, "cannot write the audit log, dropping records");
                        }
                    }
                }
            }
            if is_closed {
                return;
            }
            let remaining = window_end.saturating_sub(self.clock.monotonic());
            runtime.timeout(remaining, self.changed.changed_since(version)).await;
        }
    }
}
