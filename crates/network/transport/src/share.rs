//! Accounts for a connection's task in the CPU share of its service level.

use std::sync::Arc;
use std::task::{Wake, Waker};

use helenus_platform::cpu_shares::{CpuShares, Demand, LevelId, Ticket};
use helenus_platform::stripe::LocalArc;
use parking_lot::Mutex;

/// The share of one connection. It exists only while the cluster has service levels.
pub(super) struct ConnectionShare {
    /// The [`CpuShares::version`] at which the level was looked up.
    pub(super) version: u64,
    pub(super) task: Arc<TaskDemand>,
    pub(super) ticket: Option<Ticket>,
    in_flight: usize,
}

/// A waker that counts its task as demand from each wake-up, since the executor hides its queue.
pub(super) struct TaskDemand {
    pub(super) shares: LocalArc<CpuShares>,
    pub(super) level: LevelId,
    threads: usize,
    state: Mutex<TaskState>,
}

struct TaskState {
    waker: Waker,
    /// Present while the task is runnable or running.
    demand: Option<Demand>,
    /// Whether the task has been woken since its last poll began.
    is_woken: bool,
    /// Timers and signals may keep the waker after the share has ended.
    has_ended: bool,
}

impl ConnectionShare {
    pub(super) fn new(
        shares: LocalArc<CpuShares>,
        version: u64,
        level: LevelId,
        threads: usize,
    ) -> Self {
        let waker = Waker::noop().clone();
        let state =
            Mutex::new(TaskState { waker, demand: None, is_woken: false, has_ended: false });
        let task = Arc::new(TaskDemand { shares, level, threads, state });
        ConnectionShare { version, task, ticket: None, in_flight: 0 }
    }

    pub(super) fn set_in_flight(&mut self, requests: usize) {
        if requests != self.in_flight {
            self.task.shares.update_in_flight(self.task.level, self.in_flight, requests);
            self.in_flight = requests;
        }
    }
}

impl Drop for ConnectionShare {
    fn drop(&mut self) {
        self.set_in_flight(0);
        let mut state = self.task.state.lock();
        state.has_ended = true;
        state.demand = None;
    }
}

impl TaskDemand {
    /// Returns the demand of one task of the connection.
    pub(super) fn demand(&self) -> Demand {
        Demand::new(self.shares.clone(), self.level, self.threads)
    }

    /// Returns the waker to use in place of the executor's.
    pub(super) fn begin_poll(self: &Arc<Self>, waker: &Waker) -> Waker {
        let mut state = self.state.lock();
        state.waker.clone_from(waker);
        state.demand.get_or_insert_with(|| self.demand());
        state.is_woken = false;
        self.clone().into()
    }

    pub(super) fn end_poll(&self) {
        let mut state = self.state.lock();
        if !state.is_woken {
            state.demand = None;
        }
    }

    pub(super) fn mark_runnable(&self) {
        let mut state = self.state.lock();
        state.is_woken = true;
        if !state.has_ended {
            state.demand.get_or_insert_with(|| self.demand());
        }
    }
}

impl Wake for TaskDemand {
    fn wake(self: Arc<Self>) {
        self.mark_runnable();
        let waker = self.state.lock().waker.clone();
        waker.wake();
    }
}
