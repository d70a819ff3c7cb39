//! A bounded, in-memory log of running and recent work, which virtual tables show.
//!
//! Unlike a [task](crate::task), an activity has typed details, and cannot be cancelled. One task
//! can have thousands of them, such as the streams of a bootstrap.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use helenus_platform::clock::Clock;
use parking_lot::Mutex;

/// How far an activity has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ActivityState {
    /// In progress.
    Running,
    /// Finished with all of its work done.
    Succeeded,
    /// Finished without an error, but left work out.
    Skipped,
    /// Finished with an error, or interrupted.
    Failed,
}

/// A snapshot of an activity.
#[derive(Clone, Debug)]
pub struct Activity<T> {
    /// Unique within its log.
    pub id: u64,
    /// How far it has come.
    pub state: ActivityState,
    /// The error or the summary of a finished activity.
    pub message: Option<String>,
    /// The start, in microseconds since the Unix epoch.
    pub started_at_micros: i64,
    /// The last update or the end, in microseconds since the Unix epoch.
    pub updated_at_micros: i64,
    /// Time from the start until now, or until it finished.
    pub elapsed: Duration,
    /// What it works on, and its progress.
    pub details: T,
    started_monotonic: Duration,
}

/// The running and recently finished activities of a service.
pub struct ActivityLog<T> {
    clock: Arc<dyn Clock>,
    finished_max: usize,
    entries: Mutex<Entries<T>>,
}

struct Entries<T> {
    last_id: u64,
    running: BTreeMap<u64, Activity<T>>,
    /// By kind and state, oldest first.
    finished: BTreeMap<(&'static str, ActivityState), VecDeque<Activity<T>>>,
}

impl<T: Clone> ActivityLog<T> {
    /// Creates a log that keeps `finished_max` activities of each kind and final state, so that
    /// frequent successes do not evict a failure.
    pub fn new(clock: Arc<dyn Clock>, finished_max: usize) -> Arc<ActivityLog<T>> {
        let entries = Entries { last_id: 0, running: BTreeMap::new(), finished: BTreeMap::new() };
        Arc::new(ActivityLog { clock, finished_max, entries: Mutex::new(entries) })
    }

    /// Adds a running activity.
    pub fn start(self: &Arc<Self>, kind: &'static str, details: T) -> ActivityGuard<T> {
        let now_micros = self.clock.wall_micros();
        let mut entries = self.entries.lock();
        entries.last_id += 1;
        let id = entries.last_id;
        let activity = Activity {
            id,
            state: ActivityState::Running,
            message: None,
            started_at_micros: now_micros,
            updated_at_micros: now_micros,
            elapsed: Duration::ZERO,
            details,
            started_monotonic: self.clock.monotonic(),
        };
        entries.running.insert(id, activity);
        ActivityGuard { log: self.clone(), kind, id, started_at_micros: now_micros }
    }

    /// Returns all activities, oldest first.
    pub fn list(&self) -> Vec<Activity<T>> {
        let entries = self.entries.lock();
        let mut activities: Vec<_> = entries.running.values().cloned().collect();
        for activity in &mut activities {
            activity.elapsed = self.clock.monotonic().saturating_sub(activity.started_monotonic);
        }
        activities.extend(entries.finished.values().flatten().cloned());
        activities.sort_by_key(|activity| activity.id);
        activities
    }
}

/// Reports the progress of an activity, which fails if the guard is dropped before it finishes.
pub struct ActivityGuard<T> {
    log: Arc<ActivityLog<T>>,
    kind: &'static str,
    /// See [`Activity::id`].
    pub id: u64,
    /// See [`Activity::started_at_micros`].
    pub started_at_micros: i64,
}

impl<T> ActivityGuard<T> {
    /// Changes the details, unless the activity has finished.
    pub fn update(&self, change: impl FnOnce(&mut T)) {
        if let Some(activity) = self.log.entries.lock().running.get_mut(&self.id) {
            activity.updated_at_micros = self.log.clock.wall_micros();
            change(&mut activity.details);
        }
    }

    /// Records the outcome. Later outcomes are ignored.
    pub fn finish(&self, state: ActivityState, message: Option<&str>) {
        assert_ne!(state, ActivityState::Running);
        let log = &self.log;
        let mut entries = log.entries.lock();
        let Some(activity) = entries.running.remove(&self.id) else { return };
        let finished = entries.finished.entry((self.kind, state)).or_default();
        if finished.len() >= log.finished_max {
            finished.pop_front();
        }
        finished.push_back(Activity {
            state,
            message: message.map(str::to_owned),
            updated_at_micros: log.clock.wall_micros(),
            elapsed: log.clock.monotonic().saturating_sub(activity.started_monotonic),
            ..activity
        });
    }

    /// Records a failure.
    pub fn fail(&self, error: &dyn std::fmt::Display) {
        self.finish(ActivityState::Failed, Some(&error.to_string()));
    }
}

impl<T> Drop for ActivityGuard<T> {
    fn drop(&mut self) {
        self.finish(ActivityState::Failed, Some("interrupted before it was complete"));
    }
}

#[cfg(test)]
mod tests {
    use helenus_platform::clock::ManualClock;

    use super::ActivityState::{Failed, Running, Succeeded};
    use super::*;

    #[test]
    fn successes_evict_only_successes_of_their_kind() {
        let log = ActivityLog::new(Arc::new(ManualClock::default()), 2);
        let _running = log.start("frequent", 0);
        drop(log.start("frequent", 1));
        log.start("rare", 2).finish(Succeeded, None);
        for number in 3..10 {
            log.start("frequent", number).finish(Succeeded, None);
        }
        let kept: Vec<_> = log.list().iter().map(|entry| (entry.details, entry.state)).collect();
        assert_eq!(
            kept,
            [(0, Running), (1, Failed), (2, Succeeded), (8, Succeeded), (9, Succeeded)]
        );
    }
}
