//! Detects a disk that is low on space, full, stalled or failed, and a shortage of file
//! descriptors. Maintains the [`Reserve`].
//!
//! A worker checks the disk and counts its checks. A stall blocks that worker, so a task that takes
//! no storage lock and performs no I/O watches the count.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use helenus_cluster::health::Condition;
use helenus_config::Live;
use helenus_platform::open_files::{self, is_descriptor_shortage};
use helenus_platform::runtime::Supervisor;
use helenus_request::guardrails::Guardrails;
use helenus_storage::SpaceShortage;

use crate::config::Config;
use crate::data_dir::reserve::Reserve;
use crate::data_dir::store::LocalStore;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Intervals without a completed check after which the disk is stalled. Unlike a timeout, a count
/// does not expire while the whole process is suspended.
const STALLED_INTERVALS: u32 = 5;
/// Measuring the data visits every table, so it is done after a flush or this many checks. While
/// the disk is full, each check does it, because the result limits repairs.
const CHECKS_PER_MEASUREMENT: u64 = 20;
/// Space is low below this multiple of `disk.min_free_space_per_drive`.
const LOW_SPACE_FACTOR: u64 = 4;

/// What the operator should do about a full disk.
pub const SPACE_REMEDY: &str = "grow the volume, remove other programs' files from it, or find \
    snapshots that you no longer need with `helenus listsnapshots`, and delete them with \
    `helenus clearsnapshot --tag NAME`";
const LOG_SPACE_REMEDY: &str = "free or grow the volume of commit_log.directory";
/// What the operator should do about a failed disk.
pub const FAILURE_REMEDY: &str = "repair the disk and restart the node, or replace the node";
const BELOW_MINIMUM: &str = "no disk space is left above disk.min_free_space_per_drive";
const ABOVE_GUARDRAIL: &str =
    "no disk space is left below guardrails.data_disk_usage_percentage_fail_threshold";

/// Starts monitoring the disk of `store`.
pub fn start(
    store: &Arc<LocalStore>,
    config: &Arc<Config>,
    guardrails: Live<Guardrails>,
    reserve: Arc<Reserve>,
    tasks: &Supervisor,
) {
    let checks = Arc::new(AtomicU64::new(0));
    let monitor = DiskMonitor {
        store: store.clone(),
        config: config.clone(),
        guardrails,
        reserve,
        checks: checks.clone(),
        load_bytes: 0,
        memtable_bytes: 0,
        reserve_target: 0,
        is_full: false,
    };
    tasks.spawn_worker("helenus-space", monitor.run(tasks.clone()));
    let watch = watch_for_stall(store.clone(), checks, tasks.clone());
    tasks.spawn("disk stall watch", tasks.cancel_on_stop(Box::pin(watch)));
}

/// Without peers, nothing could be routed around a stall, and an idle disk may stay idle.
fn has_peers(store: &LocalStore) -> bool {
    store.metadata.borrow_state().members.active().nth(1).is_some()
}

fn set_condition(store: &LocalStore, condition: Condition, reason: Option<String>) {
    let is_raised = store.health.conditions().contains(condition);
    match reason {
        Some(reason) if !is_raised => store.health.raise(condition, reason),
        None if is_raised => store.health.clear(condition),
        _ => {}
    }
}

async fn watch_for_stall(store: Arc<LocalStore>, checks: Arc<AtomicU64>, tasks: Supervisor) {
    store.metadata.signal().wait_until(|| has_peers(&store)).await;
    let mut last_count = 0;
    let mut missed_intervals = 0_u32;
    while tasks.sleep(CHECK_INTERVAL).await.is_ok() {
        let count = checks.load(Ordering::Relaxed);
        missed_intervals = if count == last_count { missed_intervals.saturating_add(1) } else { 0 };
        last_count = count;
        let reason = "a disk write has been blocked for more than a second; check the device, and \
                      whether its file system is frozen";
        let is_stalled = missed_intervals >= STALLED_INTERVALS;
        set_condition(&store, Condition::DiskStalled, is_stalled.then(|| reason.to_owned()));
    }
}

struct DiskMonitor {
    store: Arc<LocalStore>,
    config: Arc<Config>,
    guardrails: Live<Guardrails>,
    reserve: Arc<Reserve>,
    checks: Arc<AtomicU64>,
    /// The size of the SSTables at the last measurement.
    load_bytes: u64,
    memtable_bytes: u64,
    reserve_target: u64,
    is_full: bool,
}

impl DiskMonitor {
    async fn run(mut self, tasks: Supervisor) {
        loop {
            let position = self.store.engine.commit_log().acknowledged_position();
            let mut error = self.check_space().and_then(|()| self.probe()).err();
            let shortage = error.take_if(|error| is_descriptor_shortage(error));
            set_condition(&self.store, Condition::TooManyOpenFiles, self.shortage(shortage));
            set_condition(&self.store, Condition::DiskFailed, self.failure(error));
            self.checks.fetch_add(1, Ordering::Relaxed);
            if self.store.await_next_check(&tasks, CHECK_INTERVAL, position).await.is_err() {
                break;
            }
        }
        if self.config.starts_small
            && let Err(error) = self.fit_reserve()
        {
            tracing::warn!(%error, "cannot resize the disk reserve");
        }
    }

    /// Frees the memtables' part of the reserve. An embedded database flushes all but a few rows
    /// before it stops, unless its disk is full.
    fn fit_reserve(&self) -> io::Result<()> {
        if self.store.engine.disk_full().is_none() {
            self.reserve.limit_by_data(self.store.load_bytes());
            self.reserve.resize(self.reserve.base_bytes()?)?;
        }
        Ok(())
    }

    fn probe(&self) -> io::Result<()> {
        if !has_peers(&self.store) {
            return Ok(());
        }
        self.store.engine.commit_log().wait_for_writer();
        self.reserve.probe()
    }

    fn shortage(&self, check_error: Option<io::Error>) -> Option<String> {
        let cause = match self.store.engine.descriptor_shortage() {
            Some(error) => error.to_string(),
            None => check_error?.to_string(),
        };
        Some(format!(
            "cannot open files: {cause}; the node resumes by itself once descriptors are free. If \
             this persists, {}",
            open_files::REMEDY
        ))
    }

    fn failure(&self, check_error: Option<io::Error>) -> Option<String> {
        let cause = if let Some(error) = self.store.engine.failure() {
            error.to_string()
        } else if let Some(error) = self.store.metadata.failure() {
            error.to_string()
        } else {
            let error = check_error?;
            format!("cannot write to {}: {error}", self.config.data_dir.display())
        };
        Some(format!("{cause}; {FAILURE_REMEDY}"))
    }

    fn check_space(&mut self) -> io::Result<()> {
        let engine = &self.store.engine;
        let is_due = self.checks.load(Ordering::Relaxed).is_multiple_of(CHECKS_PER_MEASUREMENT);
        let memtable_bytes = engine.memtable_bytes();
        if is_due || self.is_full || memtable_bytes < self.memtable_bytes {
            self.load_bytes = self.store.load_bytes();
        }
        self.memtable_bytes = memtable_bytes;
        if self.config.starts_small {
            self.reserve.limit_by_data(self.load_bytes + memtable_bytes);
        }

        // The reserve grows in steps and shrinks rarely, so that most checks leave it unchanged.
        let base_bytes = self.reserve.base_bytes()?;
        let step = (base_bytes / 8).max(1);
        let needed_bytes = base_bytes + memtable_bytes / step * step;
        if is_due || self.is_full || needed_bytes > self.reserve_target {
            self.reserve_target = needed_bytes;
        }
        let reserved_bytes =
            self.reserve.resize(self.reserve_target + self.reserve.lead_bytes()?)?;

        let surplus_bytes = reserved_bytes.saturating_sub(needed_bytes);
        let free_bytes = self.reserve.free_bytes()?.saturating_add(surplus_bytes);
        let minimum =
            self.reserve.scale_to_file_system(self.config.disk.min_free_space_per_drive)?;
        let guardrails = &self.guardrails.limits;
        let used_bytes = self.load_bytes + memtable_bytes;
        // As in Cassandra, the files of other programs count as neither used nor available.
        let capacity =
            used_bytes.saturating_add(free_bytes).min(guardrails.data_disk_usage_max_disk_size);
        let usage = used_bytes.saturating_mul(100).div_ceil(capacity.max(1));
        let allowed_bytes = capacity / 100 * guardrails.data_disk_usage_percentage_fail.min(100);
        let available_bytes =
            allowed_bytes.saturating_sub(used_bytes).min(free_bytes.saturating_sub(minimum));
        self.store.available_bytes.store(available_bytes, Ordering::Relaxed);
        // Resuming takes more space than continuing, so that the condition does not flap.
        let required_bytes = if self.is_full { minimum + minimum / 2 } else { minimum };
        let reason = if free_bytes < required_bytes {
            Some(BELOW_MINIMUM)
        } else if usage > guardrails.data_disk_usage_percentage_fail {
            Some(ABOVE_GUARDRAIL)
        } else {
            None
        };
        let allows_read_repair = reserved_bytes + 2 * step >= needed_bytes;
        // Repairs may take half of the space that each limit keeps free. Compaction needs the rest.
        let repair_limit = allowed_bytes + (capacity - allowed_bytes) / 2;
        let repair_bytes =
            repair_limit.saturating_sub(used_bytes).min(free_bytes.saturating_sub(minimum / 2));
        let shortage = |reason| SpaceShortage { reason, allows_read_repair, repair_bytes };
        engine.set_space_shortage(reason.map(shortage));

        // A flush frees commit log segments and the memtables' part of the reserve.
        // After a DROP, a few rows of other tables can pin all segments.
        let frees_space = reason.is_some()
            && memtable_bytes <= base_bytes / 4
            && engine.commit_log().is_larger_than(u64::MAX, base_bytes);
        self.reserve.does_flush_free_space.store(frees_space, Ordering::Relaxed);
        let is_short = free_bytes < minimum * LOW_SPACE_FACTOR;
        let has_filled = reason.is_some() && !self.is_full;
        let is_log_disk_full =
            self.config.commit_log.directory.is_some() && engine.commit_log().is_full();
        if (has_filled || is_log_disk_full || is_short && memtable_bytes > minimum)
            && let Err(error) = engine.flush(None)
        {
            tracing::debug!(%error, "cannot flush to free disk space");
        }
        self.is_full = reason.is_some();

        let is_low = is_short || usage > guardrails.data_disk_usage_percentage_warn;
        let warning = is_low.then(|| format!("little disk space is left; {SPACE_REMEDY}"));
        set_condition(&self.store, Condition::DiskLow, warning);
        let remedy =
            if is_log_disk_full && !self.is_full { LOG_SPACE_REMEDY } else { SPACE_REMEDY };
        let describe = |cause| format!("the disk is full: rejecting writes: {cause}; {remedy}");
        set_condition(&self.store, Condition::DiskFull, engine.disk_full().map(describe));
        Ok(())
    }
}
