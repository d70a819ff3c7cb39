//! Divides a node's CPU time among service levels.
//!
//! A fair queue can only order its own jobs, but requests run on the executor and in several pools
//! at once. All of them therefore report two things for each level: its CPU time, which divided by
//! its shares is its *virtual time*, and its *demand*, the number of cores that it could keep busy.
//!
//! A level may use the cores that are not in demand by the levels behind it in virtual time. If it
//! uses more, it is *throttled*: its connections and pools wait in line before they start more work.
//! While the cores are saturated, requests that wait for replicas or the disk are demand too.
//! `docs/decisions/0015-bounded-requests.md` gives the reasons.
//!
//! Threads report to their own stripes, which a tick collects. Only a throttled level takes the
//! shared lock for each request.

#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicU32, AtomicU64, Ordering};
use std::task::{Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;

use crate::clock::{Clock, CpuTimes};
use crate::runtime::{BoxFuture, Runtime};
use crate::stripe::{CachePadded, LocalArc, Striped};

/// The number of service levels, including the default one.
pub const LEVELS_MAX: usize = 32;
/// The most shares that a level can have, and those of the default level.
pub const SHARES_MAX: u16 = 1000;

/// The interval at which the levels' allowances are computed.
const TICK: Duration = Duration::from_millis(1);
/// The time over which demand is averaged, in seconds.
const DEMAND_WINDOW: f64 = 0.02;
/// A longer window, which spans the gaps between the responses of a saturated replica.
const SUSTAINED_WINDOW: f64 = 0.5;
/// A client's next request arrives shortly after a response, and should find a free core.
const DEMAND_HEADROOM: f64 = 1.25;
/// A level that demands fewer cores than this is idle.
const DEMAND_MIN: f64 = 0.01;
/// The CPU time per core by which a level may lead before the others count as behind it.
const LEAD_MAX: Duration = Duration::from_millis(5);
/// The virtual time per core that a level can make up for after using less than its share.
const LAG_MAX: Duration = Duration::from_millis(50);
/// The part of its share that a level gets even if those behind it make no progress.
const GUARANTEED_PART: f64 = 0.125;
/// The seconds of allowance that a level can save.
const SAVINGS_MAX: f64 = 0.005;
/// The seconds of allowance that a level can owe. Its connections answer no heartbeats meanwhile.
const DEBT_MAX: f64 = 2.0;
/// The cores are saturated if a smaller part of them is idle.
const IDLE_PART_MIN: f64 = 0.2;
/// The interval at which the idle part is sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// The part of a sample's distance from [`IDLE_PART_MIN`] by which it moves [`Saturation::weight`].
const SAMPLE_GAIN: f64 = 0.5;
/// Requests in flight demand at most this multiple of what their level's runnable work demands.
/// Those that wait for a dead replica or a distant data center thus reserve little.
const IN_FLIGHT_FACTOR_MAX: f64 = 16.0;
/// An internode connection stops reading at 1,024 unanswered requests, whatever their levels.
const PEER_LINE_MAX: usize = 128;

thread_local! {
    /// The demand of the job on this worker.
    static JOB_DEMAND: Cell<Option<Demand>> = const { Cell::new(None) };
}

/// Identifies a service level throughout the cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LevelId(pub u8);

impl LevelId {
    /// The level of background work, and of clients that have no other.
    pub const DEFAULT: LevelId = LevelId(0);

    /// An id from a peer may be out of range.
    #[inline]
    pub(crate) fn index(self) -> usize {
        usize::from(self.0) % LEVELS_MAX
    }

    fn bit(self) -> u32 {
        1 << self.index()
    }
}

/// The totals of one level on this node.
#[derive(Debug, Clone, Copy, Default)]
pub struct LevelStats {
    /// The CPU time of its work.
    pub cpu_time: Duration,
    /// The time for which some of its work has waited in line.
    pub throttled_time: Duration,
}

/// A quantity of a level's work, with its integral over the time since the last tick.
#[derive(Clone, Copy, Default)]
struct Integral {
    value: f64,
    /// The sum of each change to `value` multiplied by its time since the last tick, in seconds.
    moment: f64,
}

impl Integral {
    fn add(&mut self, other: Integral) {
        self.value += other.value;
        self.moment += other.moment;
    }

    /// Ends an interval of `seconds`. Returns the mean value in it, up to `max`.
    fn take_mean(&mut self, seconds: f64, max: f64) -> f64 {
        (self.value - std::mem::take(&mut self.moment) / seconds).clamp(0.0, max)
    }
}

/// The work of a level, or the changes to it that one stripe of threads has made.
#[derive(Clone, Copy, Default)]
struct Usage {
    /// The cores that its runnable work could use.
    runnable: Integral,
    /// The number of unfinished [`Charge`]s.
    running: Integral,
    /// The requests that have started, and wait for replicas, workers or the commit log.
    in_flight: Integral,
}

/// What one stripe of threads has reported since it was last collected.
#[derive(Default)]
struct Reports {
    ticked_at: Duration,
    /// A bit for each level that has a report.
    reported_levels: u32,
    /// The usage and the CPU time of each level.
    levels: [(Usage, Duration); LEVELS_MAX],
}

#[derive(Default)]
struct Level {
    virtual_time: Duration,
    usage: Usage,
    /// The moving average of [`Usage::runnable`].
    demand: f64,
    /// The same over [`SUSTAINED_WINDOW`].
    sustained_demand: f64,
    /// The moving average of [`Usage::in_flight`].
    in_flight_demand: f64,
    /// The time for which it has occupied cores since the last tick. Like demand, this is elapsed
    /// time, so the two remain comparable when other processes take part of the cores.
    occupied_seconds: f64,
    /// The seconds for which it may still occupy a core. It is throttled while this is negative.
    allowance: f64,
    line: BTreeMap<u64, Waker>,
    stats: LevelStats,
}

impl Level {
    fn is_throttled(&self) -> bool {
        self.allowance < 0.0
    }

    /// Adds the usage of the `seconds` since the last tick to the averages.
    fn update_demand(&mut self, seconds: f64, cores: f64) {
        // A long queue must not make a brief burst look like sustained demand.
        let runnable = self.usage.runnable.take_mean(seconds, cores * DEMAND_HEADROOM);
        let in_flight = self.usage.in_flight.take_mean(seconds, cores);
        // Running work that is not runnable is waiting for the disk.
        self.occupied_seconds +=
            runnable.min(self.usage.running.take_mean(seconds, cores)) * seconds;
        let average = |previous: f64, mean: f64, window: f64| {
            (previous * window + mean * seconds) / (window + seconds)
        };
        self.demand = average(self.demand, runnable, DEMAND_WINDOW);
        self.sustained_demand = average(self.sustained_demand, runnable, SUSTAINED_WINDOW);
        self.in_flight_demand = average(self.in_flight_demand, in_flight, DEMAND_WINDOW);
    }

    /// Admits one waiter at a time, because the cost of its work is not known in advance.
    fn admit_next(&mut self) -> Option<Waker> {
        if self.is_throttled() {
            return None;
        }
        self.line.pop_first().map(|(_, waker)| waker)
    }
}

/// Decides whether requests in flight are delayed by a lack of CPU.
#[derive(Default)]
struct Saturation {
    /// The cores that a request in flight demands, from 0 to 1. It rises while the cores are
    /// saturated, and otherwise falls.
    weight: f64,
    last_sample: Option<(Duration, CpuTimes)>,
    next_sample_at: Duration,
}

impl Saturation {
    fn record(&mut self, now: Duration, times: CpuTimes, cores: u32) {
        let Some((sampled_at, before)) = self.last_sample.replace((now, times)) else { return };
        let capacity = now.saturating_sub(sampled_at).max(SAMPLE_INTERVAL) * cores;
        // A container can exhaust its quota on an idle machine.
        let mut idle = capacity.saturating_sub(times.process.saturating_sub(before.process));
        if let (Some(total), Some(total_before)) = (times.idle, before.idle) {
            idle = idle.min(total.saturating_sub(total_before));
        }
        let shortfall = IDLE_PART_MIN - idle.div_duration_f64(capacity);
        self.weight = (self.weight + shortfall * SAMPLE_GAIN).clamp(0.0, 1.0);
    }
}

#[derive(Default)]
struct State {
    saturation: Saturation,
    levels: [Level; LEVELS_MAX],
    ticked_at: Duration,
    last_ticket: u64,
    has_timer: bool,
}

/// The shares and the CPU usage of a node's service levels.
pub struct CpuShares {
    runtime: Arc<dyn Runtime>,
    clock: Arc<dyn Clock>,
    cores: u32,
    /// Zero while there are no service levels.
    version: AtomicU64,
    shares: [AtomicU16; LEVELS_MAX],
    /// A bit for each level that is throttled. It is written under the lock of `state`.
    throttled_levels: AtomicU32,
    /// Likewise, and set for every level whose line is not empty.
    waiting_levels: AtomicU32,
    /// The monotonic time, in nanoseconds, from which a finished charge runs the tick.
    tick_due_at: AtomicU64,
    /// Locked after `state`.
    reports: Striped<Mutex<Reports>>,
    state: CachePadded<Mutex<State>>,
}

impl std::fmt::Debug for CpuShares {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("CpuShares").field("cores", &self.cores).finish_non_exhaustive()
    }
}

impl CpuShares {
    /// Creates the shares of `cores` cores, without any service levels.
    pub fn new(runtime: Arc<dyn Runtime>, clock: Arc<dyn Clock>, cores: usize) -> Arc<CpuShares> {
        Arc::new(CpuShares {
            runtime,
            clock,
            cores: cores.max(1) as u32,
            version: AtomicU64::new(0),
            shares: std::array::from_fn(|_| AtomicU16::new(SHARES_MAX)),
            throttled_levels: AtomicU32::new(0),
            waiting_levels: AtomicU32::new(0),
            tick_due_at: AtomicU64::new(0),
            reports: Striped::default(),
            state: CachePadded::default(),
        })
    }

    /// Replaces the levels and their shares. `version` must be positive, and change whenever the
    /// level of any client may have.
    pub fn configure(&self, version: u64, levels: &[(LevelId, u16)]) {
        let mut state = self.state.0.lock();
        self.collect_reports(&mut state, None);
        for index in 1..LEVELS_MAX {
            let configured = levels.iter().find(|(id, _)| id.index() == index);
            let shares = configured.map_or(SHARES_MAX, |(_, shares)| *shares).max(1);
            let has_changed = self.shares[index].swap(shares, Ordering::Relaxed) != shares;
            let level = &mut state.levels[index];
            if has_changed {
                // A lead that arose from few shares would take long to make up for.
                level.virtual_time = Duration::ZERO;
            }
            if configured.is_none() {
                level.stats = LevelStats::default();
            }
        }
        self.version.store(if levels.is_empty() { 0 } else { version }, Ordering::Release);
    }

    /// Returns the version of the configuration, or zero if there are no service levels.
    #[inline]
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Returns whether there are service levels. Otherwise callers skip all accounting.
    #[inline]
    pub fn is_enabled(&self) -> bool {
        self.version() != 0
    }

    /// Returns the totals of `level`.
    pub fn stats(&self, level: LevelId) -> LevelStats {
        let mut state = self.state.0.lock();
        self.collect_reports(&mut state, None);
        state.levels[level.index()].stats
    }

    /// Returns whether `level` must wait before it starts more work.
    pub fn is_throttled(&self, level: LevelId) -> bool {
        self.throttled_levels.load(Ordering::Relaxed) & level.bit() != 0
    }

    /// Records that a connection of `level` has gone from `before` requests in flight to `after`.
    pub fn update_in_flight(&self, level: LevelId, before: usize, after: usize) {
        let change = after as f64 - before as f64;
        self.report(level, change, Duration::ZERO, |usage| &mut usage.in_flight);
    }

    /// Charges the calling thread's CPU time to `level`, until it drops the result.
    pub fn charge(&self, level: LevelId) -> Charge<'_> {
        self.report(level, 1.0, Duration::ZERO, |usage| &mut usage.running);
        Charge { shares: self, level, started_at: self.clock.thread_time() }
    }

    /// Runs `job` for `level`. It demands a core, except while it reads from the disk.
    pub fn run<T>(self: &Arc<Self>, level: LevelId, job: impl FnOnce() -> T) -> T {
        struct EndDemand;
        impl Drop for EndDemand {
            fn drop(&mut self) {
                JOB_DEMAND.set(None);
            }
        }
        let _charge = self.charge(level);
        let _end = EndDemand;
        JOB_DEMAND.set(Some(Demand::new(self.clone().into(), level, self.cores as usize)));
        job()
    }

    /// Returns whether work of `level` may start. Otherwise stores its place in line in `ticket`,
    /// and wakes `waker` at its turn. This call wakes nothing, so the caller may hold a lock.
    pub fn try_admit(
        self: &Arc<Self>,
        level: LevelId,
        ticket: &mut Option<Ticket>,
        waker: &Waker,
    ) -> bool {
        if ticket.is_none() && !self.is_throttled(level) {
            return true;
        }
        let mut state = self.state.0.lock();
        if let Some(Ticket { level, number, .. }) = ticket {
            if let Some(waiter) = state.levels[level.index()].line.get_mut(&*number) {
                // Dropping a waker may drop a task, and with it a `Ticket`.
                let replaced = std::mem::replace(waiter, waker.clone());
                drop(state);
                drop(replaced);
                return false;
            }
            drop(state);
            *ticket = None;
            return true;
        }
        // This cannot starve the line, whose head is admitted whenever the throttling ends.
        if !state.levels[level.index()].is_throttled() {
            return true;
        }
        state.last_ticket += 1;
        let number = state.last_ticket;
        state.levels[level.index()].line.insert(number, waker.clone());
        self.waiting_levels.fetch_or(level.bit(), Ordering::Relaxed);
        let has_timer = std::mem::replace(&mut state.has_timer, true);
        drop(state);
        *ticket = Some(Ticket { shares: self.clone(), level, number });
        if !has_timer {
            self.runtime.spawn("CPU shares", Box::pin(self.clone().tick_while_waiting()));
        }
        false
    }

    /// Returns a wait for the turn of a peer's request, which ends after `wait_max` at the latest.
    ///
    /// Returns `None` if `level` is not throttled, or its line is too long.
    pub fn delay(
        self: &Arc<Self>,
        level: LevelId,
        wait_max: Duration,
    ) -> Option<BoxFuture<'static, ()>> {
        if !self.is_throttled(level)
            || self.state.0.lock().levels[level.index()].line.len() >= PEER_LINE_MAX
        {
            return None;
        }
        let mut ticket = None;
        if self.try_admit(level, &mut ticket, Waker::noop()) {
            return None;
        }
        let shares = self.clone();
        Some(Box::pin(async move {
            let turn = std::future::poll_fn(|context| {
                let is_admitted = shares.try_admit(level, &mut ticket, context.waker());
                if is_admitted { Poll::Ready(()) } else { Poll::Pending }
            });
            shares.runtime.timeout(wait_max, turn).await;
        }))
    }

    /// Converts the `time` that `level` has used to virtual time.
    pub(crate) fn virtual_time(&self, level: LevelId, time: Duration) -> Duration {
        time * u32::from(SHARES_MAX) / self.shares_at(level.index())
    }

    fn shares_at(&self, index: usize) -> u32 {
        self.shares[index].load(Ordering::Relaxed).into()
    }

    fn add_runnable(&self, level: LevelId, cores: f64) {
        self.report(level, cores, Duration::ZERO, |usage| &mut usage.runnable);
    }

    /// Records `cpu_time`, and a `change` to one quantity of `level`. Returns the current time.
    #[inline]
    fn report(
        &self,
        level: LevelId,
        change: f64,
        cpu_time: Duration,
        quantity: impl FnOnce(&mut Usage) -> &mut Integral,
    ) -> Duration {
        let now = self.clock.monotonic();
        let mut reports = self.reports.local().lock();
        let moment = change * now.saturating_sub(reports.ticked_at).as_secs_f64();
        reports.reported_levels |= level.bit();
        let (usage, total_cpu_time) = &mut reports.levels[level.index()];
        quantity(usage).add(Integral { value: change, moment });
        *total_cpu_time += cpu_time;
        now
    }

    /// Moves the reports of all threads to their levels. A tick passes its time.
    fn collect_reports(&self, state: &mut State, ticked_at: Option<Duration>) {
        for reports in self.reports.iter() {
            let mut reports = reports.lock();
            reports.ticked_at = ticked_at.unwrap_or(reports.ticked_at);
            while reports.reported_levels != 0 {
                let id = LevelId(reports.reported_levels.trailing_zeros() as u8);
                reports.reported_levels &= !id.bit();
                let (usage, cpu_time) = std::mem::take(&mut reports.levels[id.index()]);
                let level = &mut state.levels[id.index()];
                level.usage.runnable.add(usage.runnable);
                level.usage.running.add(usage.running);
                level.usage.in_flight.add(usage.in_flight);
                level.virtual_time += self.virtual_time(id, cpu_time);
                level.stats.cpu_time += cpu_time;
            }
        }
    }

    async fn tick_while_waiting(self: Arc<Self>) {
        let mut has_waiters = true;
        while has_waiters {
            self.runtime.sleep(TICK).await;
            let admitted = {
                let mut state = self.state.0.lock();
                let admitted = self.tick(&mut state, self.clock.monotonic());
                has_waiters = state.levels.iter().any(|level| !level.line.is_empty());
                state.has_timer = has_waiters;
                admitted
            };
            for waker in admitted {
                waker.wake();
            }
        }
    }

    /// Updates the demands and allowances if that is due, and returns the waiters to wake.
    fn tick(&self, state: &mut State, now: Duration) -> Vec<Waker> {
        let mut admitted = Vec::new();
        let elapsed = now.saturating_sub(state.ticked_at);
        if elapsed < TICK {
            return admitted;
        }
        state.ticked_at = now;
        let seconds = elapsed.as_secs_f64();
        self.collect_reports(state, Some(now));
        for level in &mut state.levels {
            level.update_demand(seconds, f64::from(self.cores));
            if !level.line.is_empty() {
                level.stats.throttled_time += elapsed;
            }
        }
        let mut throttled_levels = 0;
        let mut waiting_levels = 0;
        for index in 0..LEVELS_MAX {
            let level = &state.levels[index];
            let is_running = level.occupied_seconds > 0.0 || level.usage.running.value > 0.0;
            if is_running || level.is_throttled() {
                self.refill(state, index, seconds);
            }
            let level = &mut state.levels[index];
            admitted.extend(level.admit_next());
            throttled_levels |= u32::from(level.is_throttled()) << index;
            waiting_levels |= u32::from(!level.line.is_empty()) << index;
        }
        self.throttled_levels.store(throttled_levels, Ordering::Relaxed);
        self.waiting_levels.store(waiting_levels, Ordering::Relaxed);
        self.tick_due_at.store((now + TICK).as_nanos() as u64, Ordering::Relaxed);
        admitted
    }

    /// Adds the time that the levels behind it have left over to the allowance of a level.
    fn refill(&self, state: &mut State, index: usize, seconds: f64) {
        let State { levels, saturation, .. } = state;
        let lead = self.virtual_time(LevelId(index as u8), LEAD_MAX * self.cores);
        let position = levels[index].virtual_time.saturating_sub(lead);
        let mut demand_behind = 0.0;
        let mut shares_behind = 0;
        for (other_index, other) in levels.iter().enumerate() {
            let in_flight_max = other.sustained_demand * IN_FLIGHT_FACTOR_MAX;
            let in_flight = other.in_flight_demand.min(in_flight_max);
            let demand = other.demand + in_flight * saturation.weight;
            if other.virtual_time < position && demand >= DEMAND_MIN {
                demand_behind += demand * DEMAND_HEADROOM;
                shares_behind += self.shares_at(other_index);
            }
        }
        let cores = f64::from(self.cores);
        let shares = self.shares_at(index);
        let share = cores * f64::from(shares) / f64::from(shares + shares_behind);
        let rate = (cores - demand_behind).max(share * GUARANTEED_PART);

        let level = &mut levels[index];
        level.allowance += rate * seconds - std::mem::take(&mut level.occupied_seconds);
        level.allowance = level.allowance.min(rate * SAVINGS_MAX).max(-rate * DEBT_MAX);
        if shares_behind == 0 {
            level.allowance = level.allowance.max(0.0);
        }
        if !level.is_throttled() {
            // The others have not wanted this time, so they earn little credit for it.
            let virtual_time_min = position.saturating_sub(LAG_MAX * self.cores);
            for other in levels {
                other.virtual_time = other.virtual_time.max(virtual_time_min);
            }
        }
    }

    fn finish_charge(&self, id: LevelId, cpu_time: Duration) {
        let now = self.report(id, -1.0, cpu_time, |usage| &mut usage.running);
        // A line whose new waiter this misses moves on with the next tick.
        let has_line = self.waiting_levels.load(Ordering::Relaxed) & id.bit() != 0;
        let is_tick_due = now.as_nanos() as u64 >= self.tick_due_at.load(Ordering::Relaxed);
        let state = if has_line && !self.is_throttled(id) {
            Some(self.state.0.lock())
        } else if is_tick_due {
            self.state.0.try_lock()
        } else {
            None
        };
        let Some(mut state) = state else { return };
        let admitted = self.tick(&mut state, now);
        let next = state.levels[id.index()].admit_next();
        let is_sample_due = now >= state.saturation.next_sample_at
            && state.levels.iter().any(|level| level.usage.in_flight.value > 0.0);
        if is_sample_due {
            state.saturation.next_sample_at = now + SAMPLE_INTERVAL;
        }
        drop(state);
        for waker in admitted.into_iter().chain(next) {
            waker.wake();
        }
        if is_sample_due && let Some(times) = self.clock.cpu_times() {
            self.state.0.lock().saturation.record(now, times, self.cores);
        }
    }
}

/// Runs `read`, during which the job on this thread, if any, demands no core.
#[inline]
pub(crate) fn wait_for_disk<T>(read: impl FnOnce() -> T) -> T {
    let Ok(Some(demand)) = JOB_DEMAND.try_with(Cell::take) else { return read() };
    demand.shares.add_runnable(demand.level, -demand.cores);
    let result = read();
    demand.shares.add_runnable(demand.level, demand.cores);
    JOB_DEMAND.set(Some(demand));
    result
}

/// Runnable work.
#[derive(Debug)]
#[must_use]
pub struct Demand {
    shares: LocalArc<CpuShares>,
    level: LevelId,
    cores: f64,
}

impl Demand {
    /// Records that `level` has work for one of `threads` threads, until the result is dropped.
    ///
    /// Work that could occupy all of those threads demands the whole node, however few they are.
    pub fn new(shares: LocalArc<CpuShares>, level: LevelId, threads: usize) -> Demand {
        // A multiple of 1/256 is added and subtracted without a rounding error.
        let cores = (f64::from(shares.cores) / threads.max(1) as f64 * 256.0).round() / 256.0;
        let cores = cores.max(1.0);
        shares.add_runnable(level, cores);
        Demand { shares, level, cores }
    }
}

impl Drop for Demand {
    fn drop(&mut self) {
        self.shares.add_runnable(self.level, -self.cores);
    }
}

/// Running work; see [`CpuShares::charge`].
#[derive(Debug)]
#[must_use]
pub struct Charge<'a> {
    shares: &'a CpuShares,
    level: LevelId,
    started_at: Duration,
}

impl Drop for Charge<'_> {
    fn drop(&mut self) {
        let cpu_time = self.shares.clock.thread_time().saturating_sub(self.started_at);
        self.shares.finish_charge(self.level, cpu_time);
    }
}

/// A place in the line of a throttled level. Dropping it leaves the line.
#[derive(Debug)]
pub struct Ticket {
    shares: Arc<CpuShares>,
    level: LevelId,
    number: u64,
}

impl Drop for Ticket {
    fn drop(&mut self) {
        // The waker is dropped after the lock.
        let _waker =
            self.shares.state.0.lock().levels[self.level.index()].line.remove(&self.number);
    }
}
