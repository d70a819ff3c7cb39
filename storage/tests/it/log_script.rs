//! A randomized commit log workload and an oracle for its durability guarantees.
//!
//! The script appends self-identifying records, steps the worker, advances time, recycles segments,
//! and closes, kills and restarts the log until a scheduled disk fault stops it. The oracle checks
//! each replay against the guarantees given before it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use helenus_platform::clock::{Clock as _, ManualClock};
use helenus_platform::disk::{Disk, FaultyDisk};
use helenus_platform::random::{Random as _, SeededRandom};
use helenus_storage::JobStep;
use helenus_storage::log::{AppendOutcome, CommitLog, Durability, LogOptions, Replay};
use helenus_storage::model::{LogPosition, TableId};

use crate::log_fixture::{LogRecord, dir, read_segment};

/// The three durability modes, with a sync period short enough to elapse several times per script.
pub(crate) const MODES: [Durability; 3] = [
    Durability::GROUP,
    Durability::Periodic {
        sync_every: Duration::from_millis(5),
        interval: Duration::from_micros(100),
    },
    Durability::Batch,
];

/// A deliberate bug that the oracle must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InjectedFault {
    None,
    /// Writes are acknowledged at the written watermark in a mode that requires the durable one.
    AcknowledgesTooEarly,
    /// Segments are recycled before their records are flushed.
    RecyclesTooEarly,
}

/// Wraps the disk before it is passed to the log.
pub(crate) type DiskWrapper = fn(&FaultyDisk) -> Arc<dyn Disk>;

pub(crate) fn plain_disk(disk: &FaultyDisk) -> Arc<dyn Disk> {
    Arc::new(disk.for_process())
}

struct AppendedRecord {
    end: LogPosition,
    mutations: Vec<Vec<u8>>,
}

/// Tracks the appended records and the log's durability guarantees.
#[derive(Default)]
pub(crate) struct Oracle {
    /// Every accepted record, by start position.
    records: BTreeMap<LogPosition, AppendedRecord>,
    /// Records that end at or before this position must survive a power loss.
    durable: LogPosition,
    /// Records that end at or before this position must survive `kill -9`.
    written: LogPosition,
    /// Records that end at or before this position count as flushed and may be missing.
    flushed: LogPosition,
}

/// The type of crash before a restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CrashKind {
    PowerLoss,
    Kill,
}

impl Oracle {
    /// Checks a replay against the guarantees. Replayed records are guaranteed from then on.
    fn check_replay(
        &mut self,
        crash: CrashKind,
        replayed: &[LogRecord],
        forbids_gaps: bool,
    ) -> Result<(), String> {
        let guaranteed = match crash {
            CrashKind::PowerLoss => self.durable,
            CrashKind::Kill => self.written.max(self.durable),
        };
        let mut last_end = LogPosition::START;
        let mut replayed_starts = BTreeSet::new();
        for record in replayed {
            if record.start < last_end {
                return Err(format!("a record at {:?} came after {last_end:?}", record.start));
            }
            last_end = record.end;
            let Some(appended) = self.records.get(&record.start) else {
                return Err(format!("a record at {:?} was never written", record.start));
            };
            let mutations: Vec<Vec<u8>> = record.mutations.iter().map(|m| m.to_vec()).collect();
            if appended.end != record.end || appended.mutations != mutations {
                return Err(format!(
                    "the record at {:?} differs from the one appended",
                    record.start
                ));
            }
            replayed_starts.insert(record.start);
        }
        let is_unflushed =
            |(_, appended): &(&LogPosition, &AppendedRecord)| appended.end > self.flushed;
        for (start, appended) in self.records.iter().filter(is_unflushed) {
            if replayed_starts.contains(start) {
                continue;
            }
            if appended.end <= guaranteed {
                return Err(format!("the acknowledged record at {start:?} was lost"));
            }
            if forbids_gaps && replayed_starts.range(start..).next().is_some() {
                return Err(format!("gap in the log at {start:?}"));
            }
        }
        // Flushed records may reappear after a power loss if their removal was not durable.
        let flushed = self.flushed;
        self.records
            .retain(|start, record| replayed_starts.contains(start) || record.end <= flushed);
        // Replayed records may have been read, so they must not be lost later.
        self.durable = self.durable.max(last_end);
        self.written = self.written.max(last_end);
        Ok(())
    }

    pub(crate) fn len(&self) -> usize {
        self.records.len()
    }
}

/// State of a script run.
pub(crate) struct Script {
    pub(crate) disk: FaultyDisk,
    wrap_disk: DiskWrapper,
    options: LogOptions,
    fault: InjectedFault,
    random: SeededRandom,
    clock: Arc<ManualClock>,
    pub(crate) oracle: Oracle,
    start_count: u64,
    /// Whether disk errors are expected, in which case a failed open is not a violation.
    pub(crate) expects_io_errors: bool,
}

/// The outcome of a script run.
pub(crate) enum ScriptEnd {
    /// All steps ran.
    Done,
    /// A disk fault stopped the log.
    Failed,
}

impl Script {
    pub(crate) fn new(
        disk: FaultyDisk,
        wrap_disk: DiskWrapper,
        durability: Durability,
        seed: u64,
    ) -> Self {
        let options = LogOptions {
            segment_bytes: 2048,
            buffer_bytes_max: 4096,
            durability,
            ..LogOptions::default()
        };
        Script {
            disk,
            wrap_disk,
            options,
            fault: InjectedFault::None,
            random: SeededRandom::new(seed),
            clock: Arc::new(ManualClock::new(1)),
            oracle: Oracle::default(),
            start_count: 0,
            expects_io_errors: false,
        }
    }

    /// Makes the segments grow from 1 to 8 KiB in each run.
    pub(crate) fn starting_small(mut self) -> Self {
        self.options.starts_small = true;
        self.options.segment_bytes = 8 << 10;
        self
    }

    pub(crate) fn with_fault(mut self, fault: InjectedFault) -> Self {
        self.fault = fault;
        self
    }

    /// Opens the log and checks its replay. Returns `Ok(None)` if a disk fault prevented that.
    fn start(&mut self, crash: CrashKind) -> Result<Option<CommitLog>, String> {
        self.start_count += 1;
        let seed = self.start_count ^ (self.random.next_u64() << 8);
        let random = Arc::new(SeededRandom::new(seed));
        let disk = (self.wrap_disk)(&self.disk);
        let opened = CommitLog::open(disk, dir(), &self.options, random, self.clock.clone());
        let (log, replay) = match opened {
            Ok(opened) => opened,
            Err(_) if self.disk.is_powered_off() || self.expects_io_errors => return Ok(None),
            Err(error) => return Err(format!("failed to open the log: {error}")),
        };
        let mut replayed = Vec::new();
        match collect_records(replay, &mut replayed) {
            Ok(()) => {}
            Err(_) if self.disk.is_powered_off() || self.expects_io_errors => return Ok(None),
            Err(error) => return Err(format!("failed to replay the log: {error}")),
        }
        let is_fault_free = self.fault == InjectedFault::None;
        self.oracle.check_replay(crash, &replayed, is_fault_free)?;
        Ok(Some(log))
    }

    /// Restarts the log after a crash and runs `steps` steps, or until the disk fails.
    pub(crate) fn run(
        &mut self,
        previous_crash: CrashKind,
        steps: usize,
    ) -> Result<ScriptEnd, String> {
        let Some(mut log) = self.start(previous_crash)? else { return Ok(ScriptEnd::Failed) };
        for _ in 0..steps {
            if log.failure().is_some() || self.disk.is_powered_off() {
                return Ok(ScriptEnd::Failed);
            }
            match self.random.below(100) {
                0..60 => self.append(&log),
                60..85 => self.step(&log),
                85..93 => self.clock.advance(Duration::from_micros(self.random.below(6_000))),
                93..95 => self.clock.advance(Duration::from_secs(2)),
                95..98 => self.recycle(&log),
                98 => {
                    // A clean shutdown. If it fails, the earlier guarantees still hold.
                    if log.close().is_ok() {
                        self.record_watermarks(&log);
                    }
                    let Some(reopened) = self.start(CrashKind::Kill)? else {
                        return Ok(ScriptEnd::Failed);
                    };
                    log = reopened;
                }
                _ => {
                    self.disk.crash_process();
                    let Some(reopened) = self.start(CrashKind::Kill)? else {
                        return Ok(ScriptEnd::Failed);
                    };
                    log = reopened;
                }
            }
        }
        Ok(ScriptEnd::Done)
    }

    fn append(&mut self, log: &CommitLog) {
        let number = self.random.next_u64();
        let mutation = |i: u64| {
            let mut bytes = vec![(number >> (i % 7)) as u8; self.random.below(240) as usize];
            bytes.extend_from_slice(format!("{number}/{i}").as_bytes());
            bytes
        };
        let mutations: Vec<Vec<u8>> = (0..1 + number % 3).map(mutation).collect();
        let mutation_refs: Vec<&[u8]> = mutations.iter().map(Vec::as_slice).collect();
        let table = TableId((number % 4) as u32);
        // Some writers write out their own records, immediately or later.
        let deferred = number % 16 < 8;
        let appended = log.append_if(&mutation_refs, &[table], || true, |_| (), !deferred);
        if let Ok(AppendOutcome::Done(appended)) = appended {
            self.oracle
                .records
                .insert(appended.start, AppendedRecord { end: appended.end, mutations });
            if deferred && number % 5 < 3 {
                log.submit_deferred(appended.end);
                self.record_watermarks(log);
            }
        }
    }

    fn step(&mut self, log: &CommitLog) {
        for _ in 0..3 {
            match log.sync_step() {
                JobStep::Again => {}
                JobStep::WaitUntil(deadline) if self.random.next_bool(0.7) => {
                    let wait = deadline.saturating_sub(self.clock.monotonic());
                    self.clock.advance(wait.min(Duration::from_millis(5)));
                }
                JobStep::Done | JobStep::WaitUntil(_) => break,
            }
            self.record_watermarks(log);
        }
        self.record_watermarks(log);
    }

    /// Records the guarantees implied by the current watermarks.
    fn record_watermarks(&mut self, log: &CommitLog) {
        let durable = match self.fault {
            InjectedFault::AcknowledgesTooEarly => log.written(),
            _ => log.durable(),
        };
        self.oracle.durable = self.oracle.durable.max(durable);
        self.oracle.written = self.oracle.written.max(log.written());
    }

    /// Treats everything up to a random durable position as flushed, and recycles.
    fn recycle(&mut self, log: &CommitLog) {
        let flush_position = log.durable().0.saturating_sub(self.random.below(6000));
        let flushed = match self.fault {
            InjectedFault::RecyclesTooEarly => LogPosition(u64::MAX),
            _ => {
                self.oracle.flushed = self.oracle.flushed.max(LogPosition(flush_position));
                self.oracle.flushed
            }
        };
        // Fails only on a disk fault.
        let _ = log.recycle(&|_, _, end| end <= flushed, &|_| Ok(()));
    }
}

fn collect_records(
    replay: Replay,
    replayed: &mut Vec<LogRecord>,
) -> helenus_storage::error::Result<()> {
    for segment in replay.segments {
        read_segment(segment, replayed)?;
    }
    Ok(())
}
