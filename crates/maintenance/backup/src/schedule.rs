//! Scheduled backups with retention, configured by `backup.url`, `backup.interval` and `backup.keep`.
//!
//! The live member with the lowest host id takes them, preferably one with a healthy disk. The
//! repository records when the last one was taken, so the schedule survives restarts and a change of
//! that member. It also takes an extra backup for a table whose restorable window has closed, or
//! that the latest backup lacks, once that table has its quorums.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use helenus_cluster::members::MemberState;
use helenus_cluster::placement::SharedPlacements;
use helenus_cluster::table_set::TableSet;
use helenus_gossip::HostId;
use helenus_jobs::task::Task;
use helenus_jobs::{Job, Next, Retry};
use helenus_platform::backoff::Backoff;
use helenus_platform::runtime::BoxFuture;
use helenus_telemetry::{Counter, Gauge, Registry};

use crate::archive::timeline::{Detail, Timeline};
use crate::archive::window::Windows;
use crate::backup::{self, Purpose};
use crate::config::BackupConfig;
use crate::context::BackupContext;
use crate::error::{BackupError, Result};
use crate::manifest::{Manifest, cluster_tag, has_required_replicas, lookback_micros, user_tables};
use crate::repository::{self, BackupKind, CLOCK_SKEW_MICROS};
use crate::steps::{RESTORE_STEP, StepRunner};
use crate::store::{self, Store};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time between two listings of the backups.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Checking the window lists the whole archive, so it happens only once in this many of its rounds.
const ROUNDS_PER_WINDOW_CHECK: u32 = 5;
/// The next check also waits this many times as long as the last took.
const WINDOW_CHECK_PAUSE_FACTOR: u32 = 20;
/// Time between checks until the window of the latest backup has opened.
const OPENING_CHECK_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_DELAY_MIN: Duration = Duration::from_secs(10);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(600);

/// Takes the backups that are due. Times are monotonic.
#[derive(Clone)]
pub(crate) struct Schedule {
    runner: Arc<StepRunner>,
    last_success: Arc<Gauge>,
    failures: Arc<Counter>,
    missing_tables: Arc<Gauge>,
    /// The name and start time of this cluster's latest regular backup.
    latest: Option<(String, i64)>,
    /// The name of the latest backup that the metrics reflect.
    reported: Option<String>,
    next_check_at: Duration,
    next_window_check_at: Duration,
    checked_load_epoch: u64,
}

impl Schedule {
    /// Creates the schedule and registers its metrics.
    pub(crate) fn new(runner: Arc<StepRunner>, registry: &Registry) -> Self {
        Schedule {
            runner,
            last_success: registry.gauge(
                "helenus_backup_last_success_timestamp_seconds",
                "Start time of the latest complete backup at backup.url. Use the maximum over all nodes.",
                Vec::new(),
            ),
            failures: registry.counter(
                "helenus_backup_failures_total",
                "Scheduled backups that failed or are incomplete, and their prunes that failed.",
                Vec::new(),
            ),
            missing_tables: registry.gauge(
                "helenus_backup_missing_tables",
                "Tables that the latest backup at backup.url lacks in whole or part. Use the maximum over all nodes.",
                Vec::new(),
            ),
            latest: None,
            reported: None,
            next_check_at: Duration::ZERO,
            next_window_check_at: Duration::ZERO,
            checked_load_epoch: 0,
        }
    }

    pub(crate) async fn run(self) {
        let cluster = self.runner.context.cluster.clone();
        cluster.tasks.runtime().sleep(POLL_INTERVAL).await;
        cluster.run_job(self).await;
    }

    /// Returns the time after which the next backup is due.
    async fn back_up_if_due(&mut self) -> Result<Duration> {
        let interval = self.runner.context.config.interval;
        let age = match self.refresh_latest().await {
            Ok(Some(age)) if age < interval => return Ok(interval - age),
            Err(error) if self.latest_age().is_some_and(|age| age < interval) => return Err(error),
            age => age,
        };
        let BackupContext { config, task_registry, .. } = &self.runner.context;
        let task = task_registry.start("backup", format!("scheduled, to {}", config.url));
        // As a task, a repository that cannot be read shows in `helenus status`.
        let result = match age {
            Ok(_) => self.back_up_and_prune(&task).await,
            Err(error) => Err(error),
        };
        task.finish(result.as_ref().cloned().map_err(ToString::to_string));
        self.accept_partial(result)?;
        self.refresh_latest().await?;
        Ok(interval)
    }

    /// Counts an incomplete backup as a failure, but does not repeat it: an extra one follows once it
    /// can help.
    fn accept_partial<T>(&self, result: Result<T>) -> Result<()> {
        match result {
            Err(error @ BackupError::PartialBackup { .. }) => {
                tracing::warn!(%error, "a scheduled backup is incomplete");
                self.failures.increment();
                Ok(())
            }
            result => result.map(drop),
        }
    }

    async fn back_up_and_prune(&self, task: &Task) -> Result<serde_json::Value> {
        let context = &self.runner.context;
        let config = &context.config;
        let summary = match backup::run(&self.runner, &config.url, &Purpose::Regular, task).await {
            outcome @ (Ok(_) | Err(BackupError::PartialBackup { .. })) => outcome,
            Err(error) => return Err(error),
        };
        task.set_activity("pruning");
        // A prune can wait for minutes, which must not keep a window closed.
        let keep_window_open = || -> BoxFuture<'_, Result<()>> {
            Box::pin(async move {
                while is_restoring(context) {
                    context.sleep(POLL_INTERVAL, task).await?;
                }
                self.back_up_if_needed().await.map(drop)
            })
        };
        let BackupConfig { url, keep, .. } = config;
        repository::prune_cluster(context, url, *keep, keep_window_open, task).await?;
        Ok(serde_json::to_value(summary?)?)
    }

    /// Updates `latest` and the metric, and returns the age of the latest backup.
    async fn refresh_latest(&mut self) -> Result<Option<Duration>> {
        let context = &self.runner.context;
        let store = store::open_background(context)?;
        let mut names = repository::own_names(context, &*store).await?;
        names.retain(|name| BackupKind::of(name) != BackupKind::Selective);
        if names.last() != self.reported.as_ref() {
            self.report_last_success(&*store, &names).await?;
            self.reported = names.last().cloned();
        }
        names.retain(|name| BackupKind::of(name) == BackupKind::Regular);
        let Some(name) = names.pop() else { return Ok(None) };
        let started_at = match &self.latest {
            Some((cached, started_at)) if *cached == name => *started_at,
            _ => match repository::load(&*store, &name).await {
                Ok(manifest) => manifest.created_at_micros,
                Err(error) => {
                    tracing::warn!(%error, "cannot read the latest backup, taking another");
                    return Ok(None);
                }
            },
        };
        self.latest = Some((name, started_at));
        Ok(self.latest_age())
    }

    fn latest_age(&self) -> Option<Duration> {
        let (_, started_at) = self.latest.as_ref()?;
        let age = self.runner.context.clock.wall_micros().saturating_sub(*started_at);
        Some(Duration::from_micros(age.unsigned_abs()))
    }

    /// Sets the metrics from the latest of the backups `names`, and from the last complete one.
    async fn report_last_success(&self, store: &dyn Store, names: &[String]) -> Result<()> {
        for name in names.iter().rev() {
            let manifest = match repository::load(store, name).await {
                Err(error) if error.is_lost() => continue,
                result => result?,
            };
            if Some(name) == names.last() {
                self.report_missing_tables(&manifest);
            }
            if manifest.shortfalls().is_empty() {
                self.last_success.set(manifest.created_at_micros / 1_000_000);
                break;
            }
        }
        Ok(())
    }

    fn report_missing_tables(&self, manifest: &Manifest) {
        self.missing_tables.set(manifest.missing_tables().count() as i64);
    }

    /// Takes an extra backup if that can help a table that the latest one lacks, or that the archive
    /// cannot advance any further. Returns the time after which to check again.
    async fn back_up_if_needed(&self) -> Result<Duration> {
        let context = &self.runner.context;
        let config = &context.config;
        let started_at = context.clock.monotonic();
        let mut delay = CHECK_INTERVAL;
        if config.is_archiving() {
            delay = config.archive_interval.min(OPENING_CHECK_INTERVAL);
        }
        let cluster = cluster_tag(context.metadata.cluster_id());
        let store = store::open_background(context)?;
        // What was archived while the clocks were ahead says nothing about the present.
        let names = repository::own_names(context, &*store).await?;
        let is_counted = |name: &&String| BackupKind::of(name) != BackupKind::Selective;
        let Some(name) = names.iter().rfind(is_counted) else { return Ok(delay) };
        let manifest = match repository::load(&*store, name).await {
            Ok(manifest) => Some(manifest),
            Err(error) if error.is_lost() => None,
            Err(error) => return Err(error),
        };
        let mut needed = TableSet::default();
        let mut windows = None;
        let mut precedes_archive = false;
        if let Some(manifest) = &manifest {
            self.report_missing_tables(manifest);
            needed = manifest.absent_ids();
            if config.is_archiving() {
                let mut timeline = Timeline::load(&*store, &cluster, &[], Detail::Rounds).await?;
                let now_micros = context.clock.wall_micros();
                timeline.discard_rounds_after(now_micros.saturating_add(CLOCK_SKEW_MICROS));
                windows = timeline.windows(manifest)?;
                precedes_archive = precedes_archives(context, &timeline, manifest);
            }
        }
        if let Some(windows) = &windows {
            let closed = windows.tables.values().filter(|table| table.window.is_closed);
            needed.insert_all(&closed.map(|closed| closed.table.id).collect());
        }
        let never_opens = |all: &Windows| precedes_archive && all.shared.last < all.shared.first;
        let has_no_future = |all: &Windows| all.shared.is_closed || never_opens(all);
        if config.is_archiving() && windows.as_ref().is_none_or(has_no_future) {
            let tables = user_tables(&context.metadata.state());
            needed.insert_all(&tables.iter().map(|table| table.id).collect());
        }
        // If the same nodes would take part, the cause is corruption, which would recur.
        if let Some(manifest) = manifest.filter(|manifest| has_all_nodes(context, manifest)) {
            needed = needed.difference(&manifest.absent_ids());
        }
        let needed = needed.difference(&tables_without_quorums(context));
        if needed.is_empty() {
            if windows.is_some_and(|all| all.shared.first <= all.shared.last) {
                delay = config.archive_interval * ROUNDS_PER_WINDOW_CHECK;
            }
            let elapsed = context.clock.monotonic().saturating_sub(started_at);
            return Ok(delay.max((elapsed * WINDOW_CHECK_PAUSE_FACTOR).min(config.interval)));
        }
        let url = &config.url;
        let reason =
            if config.is_archiving() { "to open a new window" } else { "for missing tables" };
        let task = context.task_registry.start("backup", format!("{reason}, to {url}"));
        let result = backup::run(&self.runner, url, &Purpose::Extra(needed), &task).await;
        let result = result.and_then(|summary| Ok(serde_json::to_value(summary)?));
        task.finish(result.as_ref().cloned().map_err(ToString::to_string));
        self.accept_partial(result).map(|()| delay)
    }
}

impl Job for Schedule {
    type Error = BackupError;
    const KIND: &'static str = "scheduled backup";

    async fn step(&mut self, _: &Task) -> Result<Next> {
        let runner = self.runner.clone();
        let StepRunner { context, archiver, .. } = &*runner;
        let state = context.metadata.state();
        let has_tables = state.user_keyspaces().any(|keyspace| !keyspace.tables.is_empty());
        if !has_tables || !is_scheduler(context) {
            // Only the scheduler keeps the metric current.
            self.missing_tables.set(0);
            self.latest = None;
            self.reported = None;
            return Ok(Next::After(POLL_INTERVAL));
        }
        if is_restoring(context) || !archiver.is_warm(context) {
            return Ok(Next::After(POLL_INTERVAL));
        }
        let now = context.clock.monotonic();
        if now >= self.next_check_at {
            let due_in = self.back_up_if_due().await?;
            self.next_check_at = now + due_in.min(CHECK_INTERVAL);
        }
        let has_loaded = state.repair_reset_epoch != self.checked_load_epoch;
        let may_need_backup = context.config.is_archiving() || self.missing_tables.get() > 0;
        if may_need_backup && (has_loaded || now >= self.next_window_check_at) {
            self.checked_load_epoch = state.repair_reset_epoch;
            if has_loaded {
                archiver.catch_up(context, context.clock.wall_micros(), CHECK_INTERVAL).await;
            }
            self.next_window_check_at = now + self.back_up_if_needed().await?;
        }
        Ok(Next::After(POLL_INTERVAL))
    }

    fn backoff(&self) -> Backoff {
        let interval = self.runner.context.config.interval.max(POLL_INTERVAL);
        Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX.min(interval))
    }

    fn on_failure(&mut self, _: &BackupError) -> Retry {
        self.failures.increment();
        self.next_check_at = Duration::ZERO;
        self.next_window_check_at = Duration::ZERO;
        Retry::Failed
    }
}

/// Returns whether a member began to archive too late for `manifest`, but early enough for a new
/// backup. A rolling restart enables the archives one by one.
fn precedes_archives(context: &BackupContext, timeline: &Timeline, manifest: &Manifest) -> bool {
    let state = context.metadata.state();
    let starts = state.members.hosts().filter_map(|host| timeline.archiving_since(&host));
    let (Some(base), Some(latest_start)) = (&manifest.archive, starts.max()) else { return false };
    let warm_at = latest_start.saturating_add(lookback_micros(base.write_timeout_micros));
    latest_start > base.replay_from_micros() && context.clock.wall_micros() > warm_at
}

/// Every node takes part in a restore.
fn is_restoring(context: &BackupContext) -> bool {
    let tasks = context.task_registry.list();
    tasks.iter().any(|task| task.kind == RESTORE_STEP && !task.state.is_finished())
}

/// Returns whether a backup has the data of every node in the ring, and the ring is the same since.
fn has_all_nodes(context: &BackupContext, manifest: &Manifest) -> bool {
    let state = context.metadata.state();
    let took_part = |host: HostId| manifest.nodes.iter().any(|n| n.host_id == host.to_string());
    state.ring_epoch == manifest.ring_epoch
        && state.ring.members().iter().all(|member| took_part(member.host_id))
}

/// Returns the tables of which too few replicas are up for a backup.
fn tables_without_quorums(context: &BackupContext) -> TableSet {
    let state = context.metadata.state();
    let live: BTreeSet<HostId> = state.members.hosts().filter(|host| context.is_up(host)).collect();
    let mut placements = SharedPlacements::new(&state, HostId::NIL);
    let mut tables = TableSet::default();
    for keyspace in state.user_keyspaces() {
        if !has_required_replicas(&placements.get(keyspace), &live) {
            tables.insert_all(&keyspace.tables.values().map(|table| table.id).collect());
        }
    }
    tables
}

fn is_scheduler(context: &BackupContext) -> bool {
    let state = context.metadata.state();
    let normal = state.members.active().filter(|member| member.state == MemberState::Normal);
    let live = normal.map(|member| member.host_id).filter(|host| context.is_up(host));
    let first = live.min_by_key(|host| (context.locator.conditions(host).impairs_writes(), *host));
    first == Some(context.metadata.host_id())
}
