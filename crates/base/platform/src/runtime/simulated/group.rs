//! Task groups. A group is one simulated process, with its own wall clock, whose tasks are killed,
//! paused or slowed together.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use super::{Inner, Runtime, SimRuntime};
use crate::clock::{Clock, ManualClock};

/// The group of ungrouped tasks. It has no entry and is never delayed.
pub(super) const ROOT: u64 = 0;

/// The runtime's state for one group.
#[derive(Default)]
pub(super) struct GroupState {
    pub(super) name: String,
    /// Incremented on every kill. Handles from earlier generations can no longer spawn tasks.
    pub(super) generation: u64,
    pub(super) is_paused: bool,
    pub(super) are_workers_stalled: bool,
    /// Tasks that became ready while the group was paused, or its workers stalled.
    pub(super) parked: BTreeSet<u64>,
    /// Maximum delay before each poll of a worker; zero disables it.
    pub(super) worker_delay_max: Duration,
}

/// A control handle for one simulated process. Clones share their state.
///
/// Use it to inject faults from a task outside the group. It remains valid after the group is
/// killed. The process itself uses [`SimGroup::runtime`] and [`SimGroup::clock`].
#[derive(Clone)]
pub struct SimGroup {
    inner: Arc<Inner>,
    id: u64,
    clock: Arc<SkewedClock>,
}

impl SimRuntime {
    /// Creates an empty group. Its clock matches this runtime's until it is skewed.
    #[must_use]
    pub fn group(&self, name: &str) -> SimGroup {
        let mut state = self.inner.lock();
        let id = state.next_id();
        state.groups.insert(id, GroupState { name: name.to_owned(), ..GroupState::default() });
        let skew = Mutex::new(Skew::default());
        let clock = Arc::new(SkewedClock { base: self.inner.clock.clone(), skew });
        SimGroup { inner: self.inner.clone(), id, clock }
    }
}

impl SimGroup {
    fn state(&self) -> MappedMutexGuard<'_, GroupState> {
        MutexGuard::map(self.inner.lock(), |state| state.groups.entry(self.id).or_default())
    }

    /// Tasks that still may not run are parked again.
    fn unpark(&self) {
        let parked = std::mem::take(&mut self.state().parked);
        for task in parked {
            self.inner.ready.push(task);
        }
    }

    /// Returns a runtime for the process. Once the group is killed, it drops spawned tasks, so a
    /// restarted process needs a new one.
    #[must_use]
    pub fn runtime(&self) -> Arc<dyn Runtime> {
        let generation = self.state().generation;
        Arc::new(SimRuntime { inner: self.inner.clone(), group: self.id, generation })
    }

    /// Returns the process's clock: shared monotonic time and skewed wall time. It persists across
    /// restarts.
    #[must_use]
    pub fn clock(&self) -> Arc<dyn Clock> {
        self.clock.clone()
    }

    /// Drops every task of the group, as `kill -9` does. Clears a pause but not the worker delay.
    pub fn kill(&self) {
        let dropped: Vec<_> = {
            let mut state = self.inner.lock();
            if let Some(group) = state.groups.get_mut(&self.id) {
                group.generation += 1;
                group.is_paused = false;
                group.parked.clear();
            }
            state.tasks.extract_if(.., |_, task| task.group == self.id).collect()
        };
        // Drop outside the lock: a task's destructors may call into this runtime.
        drop(dropped);
    }

    /// Suspends the group's tasks, as SIGSTOP does. Time continues to pass.
    pub fn pause(&self) {
        self.state().is_paused = true;
    }

    /// Resumes the group. Tasks woken during the pause become ready.
    pub fn resume(&self) {
        self.state().is_paused = false;
        self.unpark();
    }

    /// Suspends or resumes the group's workers, simulating a disk that does not respond.
    pub fn stall_workers(&self, is_stalled: bool) {
        self.state().are_workers_stalled = is_stalled;
        self.unpark();
    }

    /// Delays each poll of a worker by a random time of up to `delay_max`, simulating a slow disk.
    pub fn set_worker_delay(&self, delay_max: Duration) {
        self.state().worker_delay_max = delay_max;
    }

    /// Steps the wall clock forward or backward by `micros`.
    pub fn step_wall_clock(&self, micros: i64) {
        self.clock.update(|skew| skew.offset_micros = skew.offset_micros.saturating_add(micros));
    }

    /// Sets the wall clock's drift in parts per million. Negative values make it run slow.
    pub fn set_drift(&self, parts_per_million: i64) {
        self.clock.update(|skew| skew.parts_per_million = parts_per_million);
    }

    /// Removes all skew and drift, as an NTP step does.
    pub fn reset_clock(&self) {
        self.clock.update(|skew| *skew = Skew { since: skew.since, ..Skew::default() });
    }

    /// Returns the number of tasks in the group.
    #[must_use]
    pub fn task_count(&self) -> usize {
        self.inner.lock().tasks.values().filter(|task| task.group == self.id).count()
    }
}

/// A wall clock's offset and drift.
#[derive(Debug, Clone, Copy, Default)]
struct Skew {
    /// The offset at time `since`.
    offset_micros: i64,
    parts_per_million: i64,
    since: Duration,
}

impl Skew {
    fn offset_at(&self, now: Duration) -> i64 {
        let elapsed = i128::try_from(now.saturating_sub(self.since).as_micros());
        let drift = elapsed.unwrap_or(0) * i128::from(self.parts_per_million) / 1_000_000;
        self.offset_micros.saturating_add(i64::try_from(drift).unwrap_or(0))
    }
}

struct SkewedClock {
    base: Arc<ManualClock>,
    skew: Mutex<Skew>,
}

impl SkewedClock {
    /// Applies `update` after folding the accumulated drift into the offset.
    fn update(&self, update: impl FnOnce(&mut Skew)) {
        let now = self.base.monotonic();
        let mut skew = self.skew.lock();
        *skew = Skew { offset_micros: skew.offset_at(now), since: now, ..*skew };
        update(&mut skew);
    }
}

impl Clock for SkewedClock {
    fn wall_micros(&self) -> i64 {
        let offset = self.skew.lock().offset_at(self.base.monotonic());
        self.base.wall_micros().saturating_add(offset)
    }

    fn monotonic(&self) -> Duration {
        self.base.monotonic()
    }
}
