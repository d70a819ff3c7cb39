//! Fault scheduling for [`FaultyDisk`].

use std::fmt;
use std::io;
use std::sync::Arc;

use super::{FaultyDisk, locked};

/// The kind of a disk call, for fault injection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallKind {
    /// Checks existence, reads a length, lists a directory or opens a file.
    Lookup,
    /// Reads bytes.
    Read,
    /// Writes bytes, sets a length or preallocates space.
    Write,
    /// Creates, renames, links, locks or removes a name.
    Namespace,
    /// Syncs a file.
    Sync,
    /// Syncs a directory.
    SyncDir,
}

/// Selects which unsynced changes may survive a power cut. By default none do.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PowerCutOptions {
    /// A prefix of the changes survives, and the last one may be torn at a 512-byte sector
    /// boundary.
    pub torn: bool,
    /// Any subset of the changes survives. Combined with `torn`, any subset of the sectors does.
    pub reorder: bool,
}

impl PowerCutOptions {
    /// Every combination, from mildest to harshest.
    pub const ALL: [PowerCutOptions; 4] = [
        PowerCutOptions { torn: false, reorder: false },
        PowerCutOptions { torn: true, reorder: false },
        PowerCutOptions { torn: false, reorder: true },
        PowerCutOptions { torn: true, reorder: true },
    ];
}

/// The error kind to fail a call with.
#[derive(Debug, Clone, Copy)]
pub(super) struct InjectedError(pub(super) io::ErrorKind);

pub(super) type DelayHook = Arc<dyn Fn(CallKind) + Send + Sync>;

#[derive(Debug, Clone, Copy)]
struct ScheduledFault {
    /// The value of `calls` at which the fault fires.
    at_call: u64,
    kind: io::ErrorKind,
    /// Whether all later calls fail too.
    persistent: bool,
}

/// The fault injection state of one disk.
#[derive(Default)]
pub(super) struct Faults {
    /// Incremented on every crash, which invalidates handles from earlier generations.
    pub(super) generation: u64,
    powered_off: bool,
    calls: u64,
    syncs: u64,
    scheduled: Option<ScheduledFault>,
    cut_at_sync: Option<u64>,
    cut_at_call: Option<u64>,
    fail_sync: bool,
    full: bool,
    /// Overrides the reported free space.
    pub(super) free_bytes: Option<u64>,
    read_only: bool,
    /// Probability that a non-blocking read reports a cache miss.
    pub(super) cache_miss_probability: f64,
    pub(super) short_read_probability: f64,
    pub(super) delay_hook: Option<DelayHook>,
}

impl fmt::Debug for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Faults {{ generation: {}, calls: {}, syncs: {} }}",
            self.generation, self.calls, self.syncs
        )
    }
}

impl Faults {
    /// Counts a call. `Err` means it has no effect; `Ok(Some)` means it fails midway.
    pub(super) fn begin_call(
        &mut self,
        call: CallKind,
        generation: Option<u64>,
    ) -> Result<Option<InjectedError>, io::Error> {
        if generation.is_some_and(|generation| generation != self.generation) {
            return Err(io::Error::other("stale handle from a crashed process"));
        }
        if self.powered_off {
            return Err(powered_off_error());
        }
        self.calls += 1;
        let syncing = matches!(call, CallKind::Sync | CallKind::SyncDir);
        self.syncs += u64::from(syncing);
        let cut = self.cut_at_call == Some(self.calls)
            || (syncing && self.cut_at_sync == Some(self.syncs));
        if cut {
            self.powered_off = true;
            return Err(powered_off_error());
        }
        if let Some(scheduled) = self.scheduled
            && (self.calls == scheduled.at_call
                || scheduled.persistent && self.calls > scheduled.at_call)
        {
            return Ok(Some(InjectedError(scheduled.kind)));
        }
        if syncing && self.fail_sync {
            return Ok(Some(InjectedError(io::ErrorKind::Other)));
        }
        Ok(None)
    }

    pub(super) fn check_space(&self) -> io::Result<()> {
        if self.full { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    pub(super) fn check_writable(&self) -> io::Result<()> {
        if self.read_only { Err(io::ErrorKind::ReadOnlyFilesystem.into()) } else { Ok(()) }
    }

    /// Starts a new process generation with the power on.
    pub(super) fn next_generation(&mut self) {
        self.generation += 1;
        self.powered_off = false;
    }

    pub(super) fn clear_scheduled(&mut self) {
        self.scheduled = None;
        self.cut_at_sync = None;
        self.cut_at_call = None;
        self.fail_sync = false;
    }
}

fn powered_off_error() -> io::Error {
    io::Error::other("disk is powered off")
}

/// Fault injection controls.
impl FaultyDisk {
    /// Returns the number of file and directory syncs attempted so far.
    #[must_use]
    pub fn syncs(&self) -> u64 {
        locked(&self.state).faults.syncs
    }

    /// Returns the number of calls of any kind so far.
    #[must_use]
    pub fn calls(&self) -> u64 {
        locked(&self.state).faults.calls
    }

    /// Cuts the power instead of performing the `n`th sync (1-based, as counted by
    /// [`FaultyDisk::syncs`]). Every call then fails until [`FaultyDisk::power_cut`] determines
    /// what survived.
    pub fn cut_at_sync(&self, n: u64) {
        locked(&self.state).faults.cut_at_sync = Some(n);
    }

    /// Cuts the power instead of performing the `n`th call (1-based, as counted by
    /// [`FaultyDisk::calls`]).
    pub fn cut_at_call(&self, n: u64) {
        locked(&self.state).faults.cut_at_call = Some(n);
    }

    /// Returns whether a scheduled cut has fired and the power is still off.
    #[must_use]
    pub fn is_powered_off(&self) -> bool {
        locked(&self.state).faults.powered_off
    }

    /// Lets `n` more calls succeed, then fails all calls with `kind` until [`FaultyDisk::heal`].
    pub fn fail_after_calls(&self, n: u64, kind: io::ErrorKind) {
        self.schedule_fault(n, kind, true);
    }

    /// Lets `n` more calls succeed, then fails exactly one call with `kind`.
    pub fn fail_one_call_after(&self, n: u64, kind: io::ErrorKind) {
        self.schedule_fault(n, kind, false);
    }

    fn schedule_fault(&self, n: u64, kind: io::ErrorKind, persistent: bool) {
        let faults = &mut locked(&self.state).faults;
        faults.scheduled = Some(ScheduledFault { at_call: faults.calls + n + 1, kind, persistent });
    }

    /// Makes every sync fail while set. Data covered by a failed sync may be lost even if a later
    /// sync succeeds.
    pub fn fail_sync(&self, fail: bool) {
        locked(&self.state).faults.fail_sync = fail;
    }

    /// Simulates a full disk: writes succeed only within 4 KiB blocks that are already allocated.
    pub fn set_full(&self, full: bool) {
        locked(&self.state).faults.full = full;
    }

    /// Sets the free space reported while the disk is not full (default 1 TiB). Writes do not
    /// reduce it.
    pub fn set_free_bytes(&self, bytes: u64) {
        locked(&self.state).faults.free_bytes = Some(bytes);
    }

    /// Rejects all modifications while set, like a file system mounted read-only or remounted after
    /// a device error.
    pub fn set_read_only(&self, read_only: bool) {
        locked(&self.state).faults.read_only = read_only;
    }

    /// Sets the probability that `try_read_at` reports that it would block.
    pub fn set_cache_miss_probability(&self, probability: f64) {
        locked(&self.state).faults.cache_miss_probability = probability;
    }

    /// Sets the probability that a read returns only some of the available bytes (at least one).
    pub fn set_short_reads(&self, probability: f64) {
        locked(&self.state).faults.short_read_probability = probability;
    }

    /// Sets a hook that runs before every call, outside all locks. It may sleep or advance a test
    /// clock.
    pub fn set_delay_hook(&self, set_delay_hook: Option<Arc<dyn Fn(CallKind) + Send + Sync>>) {
        locked(&self.state).faults.delay_hook = set_delay_hook;
    }

    /// Clears scheduled call failures, sync failures and the disk-full condition.
    pub fn heal(&self) {
        let faults = &mut locked(&self.state).faults;
        faults.scheduled = None;
        faults.fail_sync = false;
        faults.full = false;
    }
}
