//! A deterministic single-threaded runtime on simulated time. The execution order derives from a
//! seed, and a trace hash allows two runs to be compared.
//!
//! The next ready task is chosen at random, and each poll takes a few random microseconds. When no
//! task is ready, time jumps to the next timer. Workers are ordinary tasks, since a simulated disk
//! never blocks.
//!
//! Each process of a simulated cluster is a [`SimGroup`] of tasks, which can be killed, paused or
//! slowed independently.

mod group;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

pub use self::group::SimGroup;
use self::group::{GroupState, ROOT};
use super::{BoxFuture, Runtime};
use crate::clock::{Clock, ManualClock};
use crate::fork_join::{ForkJoin, SteppedJob};
use crate::random::{Random, SeededRandom};

/// The parallelism reported to fork-join callers.
const FORK_JOIN_PARALLELISM: usize = 3;
/// Maximum random duration of one poll, in simulated nanoseconds.
const POLL_NANOS_MAX: u64 = 4_000;

/// Ids of the runnable tasks, in the order in which they became ready.
#[derive(Default)]
struct ReadyQueue(Mutex<Vec<u64>>);

impl ReadyQueue {
    fn lock(&self) -> MutexGuard<'_, Vec<u64>> {
        self.0.lock()
    }

    fn push(&self, task: u64) {
        let mut ready = self.lock();
        if !ready.contains(&task) {
            ready.push(task);
        }
    }
}

struct TaskWaker {
    task: u64,
    ready: Arc<ReadyQueue>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.ready.push(self.task);
    }
}

struct Task {
    name: &'static str,
    group: u64,
    is_worker: bool,
    /// The end of a simulated slow-disk delay for a runnable worker.
    delayed_until: Option<Duration>,
    /// Taken out while it is polled.
    future: Option<BoxFuture<'static, ()>>,
}

#[derive(Default)]
struct State {
    tasks: BTreeMap<u64, Task>,
    /// All groups except [`ROOT`].
    groups: BTreeMap<u64, GroupState>,
    timers: BTreeMap<(Duration, u64), Waker>,
    last_id: u64,
    /// The group of the task being polled.
    current_group: u64,
    /// The name of the task being polled, unless it is a worker.
    current_executor_task: Option<&'static str>,
    trace_hash: u64,
    polls: u64,
}

impl State {
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Adds `value` to the trace hash, in one round of a multiply-and-rotate hash.
    fn trace(&mut self, value: u64) {
        self.trace_hash =
            (self.trace_hash.rotate_left(5) ^ value).wrapping_mul(0x517c_c1b7_2722_0a95);
    }
}

struct Inner {
    clock: Arc<ManualClock>,
    random: SeededRandom,
    ready: Arc<ReadyQueue>,
    state: Mutex<State>,
}

impl Inner {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn waker(&self, task: u64) -> Waker {
        Waker::from(Arc::new(TaskWaker { task, ready: self.ready.clone() }))
    }

    /// Returns whether the task may run now. If not, arranges for it to become ready later.
    fn may_run(&self, state: &mut State, task: u64, now: Duration) -> bool {
        let Some(entry) = state.tasks.get_mut(&task) else { return false };
        let Some(group) = state.groups.get_mut(&entry.group) else { return true };
        if group.is_paused || group.are_workers_stalled && entry.is_worker {
            group.parked.insert(task);
            return false;
        }
        match entry.delayed_until {
            Some(deadline) if deadline > now => return false,
            Some(_) => entry.delayed_until = None,
            None if entry.is_worker && !group.worker_delay_max.is_zero() => {
                let nanos = u64::try_from(group.worker_delay_max.as_nanos()).unwrap_or(u64::MAX);
                let deadline = now + Duration::from_nanos(1 + self.random.below(nanos));
                entry.delayed_until = Some(deadline);
                let timer = state.next_id();
                state.timers.insert((deadline, timer), self.waker(task));
                return false;
            }
            None => {}
        }
        true
    }
}

/// A simulated runtime. Clones share their state.
#[derive(Clone)]
pub struct SimRuntime {
    inner: Arc<Inner>,
    /// The group of the tasks that this handle spawns.
    group: u64,
    /// The generation of that group for which the handle is valid.
    generation: u64,
}

impl std::fmt::Debug for SimRuntime {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let state = self.inner.lock();
        formatter
            .debug_struct("SimRuntime")
            .field("tasks", &state.tasks.values().map(|task| task.name).collect::<Vec<_>>())
            .field("timers", &state.timers.len())
            .field("polls", &state.polls)
            .finish()
    }
}

impl SimRuntime {
    /// Creates a runtime that advances `clock` and derives its schedule from `seed`.
    #[must_use]
    pub fn new(seed: u64, clock: Arc<ManualClock>) -> Self {
        let random = SeededRandom::new(seed);
        let ready = Arc::default();
        let state = Mutex::default();
        Self { inner: Arc::new(Inner { clock, random, ready, state }), group: ROOT, generation: 0 }
    }

    /// Drops the task if the group has been killed since this handle was created.
    fn spawn_task(&self, is_worker: bool, name: &'static str, future: BoxFuture<'static, ()>) {
        let mut state = self.inner.lock();
        if state.groups.get(&self.group).is_some_and(|group| group.generation != self.generation) {
            return;
        }
        let id = state.next_id();
        let future = Some(future);
        state
            .tasks
            .insert(id, Task { name, group: self.group, is_worker, delayed_until: None, future });
        drop(state);
        self.inner.ready.push(id);
    }

    /// Runs all spawned tasks until `future` completes.
    ///
    /// # Errors
    ///
    /// Returns [`Stalled`] if no task is ready and no timer is pending, or after `polls_max` polls.
    pub fn block_on<T: Send + 'static>(
        &self,
        polls_max: u64,
        future: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, Stalled> {
        let result = Arc::new(Mutex::new(None));
        let slot = result.clone();
        self.spawn(
            "block_on",
            Box::pin(async move {
                let value = future.await;
                *slot.lock() = Some(value);
            }),
        );
        let poll_limit = self.polls() + polls_max;
        loop {
            if let Some(value) = result.lock().take() {
                return Ok(value);
            }
            if self.polls() >= poll_limit || !self.step() {
                return Err(Stalled);
            }
        }
    }

    /// Runs tasks until simulated time has advanced by `duration` or nothing is left to run.
    pub fn run_for(&self, duration: Duration) {
        let deadline = self.inner.clock.monotonic() + duration;
        while self.inner.clock.monotonic() < deadline && self.step() {}
    }

    /// Drops every task and timer, as `kill -9` does.
    pub fn kill(&self) {
        let dropped = {
            let mut state = self.inner.lock();
            self.inner.ready.lock().clear();
            for group in state.groups.values_mut() {
                group.parked.clear();
            }
            (std::mem::take(&mut state.tasks), std::mem::take(&mut state.timers))
        };
        // Drop outside the lock: a task's destructors may call into this runtime.
        drop(dropped);
    }

    /// Returns a hash of the schedule and of all events passed to [`Self::record`].
    #[must_use]
    pub fn trace_hash(&self) -> u64 {
        self.inner.lock().trace_hash
    }

    /// Adds an event to the trace hash.
    pub fn record(&self, event: &[u8]) {
        let mut state = self.inner.lock();
        for byte in event {
            state.trace(u64::from(*byte));
        }
    }

    /// Returns the group name of the task being polled, if any. Used to attribute log messages.
    #[must_use]
    pub fn current_group_name(&self) -> Option<String> {
        let state = self.inner.lock();
        state.groups.get(&state.current_group).map(|group| group.name.clone())
    }

    /// Returns the name of the task being polled if it must not block, that is, if it is no worker.
    #[must_use]
    pub fn current_executor_task(&self) -> Option<&'static str> {
        self.inner.lock().current_executor_task
    }

    /// Returns the total number of polls.
    #[must_use]
    pub fn polls(&self) -> u64 {
        self.inner.lock().polls
    }

    /// Polls one ready task or advances time to the next timer. Returns `false` if neither is
    /// possible.
    fn step(&self) -> bool {
        let inner = &self.inner;
        let mut ready = inner.ready.lock();
        if ready.is_empty() {
            drop(ready);
            return self.fire_next_timer();
        }
        let index = inner.random.below(ready.len() as u64);
        let task = ready.remove(usize::try_from(index).unwrap_or(0));
        drop(ready);

        let now = inner.clock.monotonic();
        let mut state = inner.lock();
        if !inner.may_run(&mut state, task, now) {
            return true;
        }
        let Some(entry) = state.tasks.get_mut(&task) else { return true };
        let Task { name, group, is_worker, .. } = *entry;
        let future = entry.future.take();
        state.current_executor_task = (!is_worker).then_some(name);
        state.polls += 1;
        state.current_group = group;
        state.trace(task);
        state.trace(now.as_nanos() as u64);
        for byte in name.bytes() {
            state.trace(u64::from(byte));
        }
        drop(state);

        let Some(mut future) = future else { return true };
        let waker = inner.waker(task);
        let is_finished = future.as_mut().poll(&mut Context::from_waker(&waker)).is_ready();
        inner.clock.advance(Duration::from_nanos(1_000 + inner.random.below(POLL_NANOS_MAX)));

        let mut state = inner.lock();
        state.current_group = ROOT;
        state.current_executor_task = None;
        let mut future = Some(future);
        if is_finished {
            state.tasks.remove(&task);
        } else if let Some(entry) = state.tasks.get_mut(&task) {
            entry.future = future.take();
        }
        drop(state);
        drop(future);
        self.fire_due_timers();
        true
    }

    fn fire_due_timers(&self) {
        let now = self.inner.clock.monotonic();
        loop {
            let waker = {
                let mut state = self.inner.lock();
                match state.timers.first_entry() {
                    Some(entry) if entry.key().0 <= now => entry.remove(),
                    _ => return,
                }
            };
            waker.wake();
        }
    }

    fn fire_next_timer(&self) -> bool {
        let next_deadline =
            self.inner.lock().timers.first_key_value().map(|((deadline, _), _)| *deadline);
        let Some(deadline) = next_deadline else { return false };
        self.inner.clock.advance(deadline.saturating_sub(self.inner.clock.monotonic()));
        self.fire_due_timers();
        true
    }
}

/// The simulation ran out of runnable tasks or exceeded its poll limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("simulation stalled: no task is ready and no timer is set")]
pub struct Stalled;

impl ForkJoin for SimRuntime {
    fn parallelism(&self) -> usize {
        FORK_JOIN_PARALLELISM
    }

    /// Runs steps of randomly chosen jobs until all finish.
    fn fork_join(&self, _name: &'static str, jobs: Vec<SteppedJob<'_>>) {
        let mut remaining: Vec<(u64, SteppedJob<'_>)> = (0..).zip(jobs).collect();
        while !remaining.is_empty() {
            let index = self.inner.random.below(remaining.len() as u64) as usize;
            let (job_index, job) = &mut remaining[index];
            self.inner.lock().trace(*job_index);
            if !job() {
                drop(remaining.remove(index));
            }
        }
    }
}

impl Runtime for SimRuntime {
    fn spawn(&self, name: &'static str, future: BoxFuture<'static, ()>) {
        self.spawn_task(false, name, future);
    }

    fn spawn_worker(&self, name: &'static str, future: BoxFuture<'static, ()>) {
        self.spawn_task(true, name, future);
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let deadline = self.inner.clock.monotonic() + duration;
        Box::pin(Sleep { inner: self.inner.clone(), deadline, timer: None })
    }
}

struct Sleep {
    inner: Arc<Inner>,
    deadline: Duration,
    timer: Option<u64>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if self.inner.clock.monotonic() >= self.deadline {
            return Poll::Ready(());
        }
        let mut state = self.inner.lock();
        let timer = self.timer.unwrap_or_else(|| state.next_id());
        state.timers.insert((self.deadline, timer), context.waker().clone());
        drop(state);
        self.timer = Some(timer);
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(timer) = self.timer {
            self.inner.lock().timers.remove(&(self.deadline, timer));
        }
    }
}
