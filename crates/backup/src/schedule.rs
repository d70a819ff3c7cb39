//! Scheduled backups with retention, configured by `backup.url`, `backup.interval` and `backup.keep`.
//!
//! The live member with the lowest host id takes them, preferably one with a healthy disk. The
//! repository records when the last one was taken, so the schedule survives restarts and a change of
//! that member.

use std::sync::Arc;
use std::time::Duration;

use helenus_cluster::members::MemberState;
use helenus_common::task::Task;
use helenus_telemetry::{Counter, Gauge, Registry};

use crate::backup::{self, user_tables};
use crate::context::BackupContext;
use crate::error::Result;
use crate::repository::{self, cluster_of, cluster_tag};
use crate::steps::StepRunner;
use crate::store;

const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(600);

#[derive(Clone)]
pub(crate) struct ScheduleMetrics {
    last_success: Arc<Gauge>,
    failures: Arc<Counter>,
}

impl ScheduleMetrics {
    pub(crate) fn new(registry: &Registry) -> ScheduleMetrics {
        ScheduleMetrics {
            last_success: registry.gauge(
                "helenus_backup_last_success_timestamp_seconds",
                "Start time of the latest backup at backup.url. Use the maximum over all nodes.",
                Vec::new(),
            ),
            failures: registry.counter(
                "helenus_backup_failures_total",
                "Scheduled backups or prunes that failed.",
                Vec::new(),
            ),
        }
    }
}

pub(crate) async fn run(runner: Arc<StepRunner>, metrics: ScheduleMetrics) {
    let context = &runner.context;
    let interval = context.config.interval;
    let mut latest = None;
    loop {
        context.tasks.runtime().sleep(interval.min(CHECK_INTERVAL)).await;
        // A new, empty cluster must not hide the backup that it is about to be restored from.
        if !is_scheduler(context) || user_tables(&context.metadata.state()).is_empty() {
            continue;
        }
        if let Err(error) = back_up_if_due(&runner, &metrics, &mut latest).await {
            let retry_in = interval.min(RETRY_DELAY);
            tracing::warn!(%error, ?retry_in, "scheduled backup failed");
            metrics.failures.increment();
            context.tasks.runtime().sleep(retry_in).await;
        }
    }
}

fn is_scheduler(context: &BackupContext) -> bool {
    let state = context.metadata.state();
    let normal = state.members.active().filter(|member| member.state == MemberState::Normal);
    let live =
        normal.map(|member| member.host_id).filter(|host| context.locator.is_member_up(host));
    let first = live.min_by_key(|host| (context.locator.conditions(host).impairs_writes(), *host));
    first == Some(context.metadata.host_id())
}

/// `latest` caches the name and start time of this cluster's latest backup.
async fn back_up_if_due(
    runner: &Arc<StepRunner>,
    metrics: &ScheduleMetrics,
    latest: &mut Option<(String, i64)>,
) -> Result<()> {
    let context = &runner.context;
    let config = &runner.context.config;
    let cluster = cluster_tag(context.metadata.cluster_id());
    let age = refresh_latest(context, metrics, &cluster, latest).await?;
    if age.is_some_and(|age| age < config.interval) {
        return Ok(());
    }
    let task = context.task_registry.start("backup", format!("scheduled, to {}", config.url));
    let result = back_up_and_prune(runner, &cluster, &task).await;
    task.finish(result.as_ref().map(Clone::clone).map_err(ToString::to_string));
    result?;
    refresh_latest(context, metrics, &cluster, latest).await.map(drop)
}

/// Updates `latest` and the metric, and returns the age of the latest backup.
async fn refresh_latest(
    context: &BackupContext,
    metrics: &ScheduleMetrics,
    cluster: &str,
    latest: &mut Option<(String, i64)>,
) -> Result<Option<Duration>> {
    let store = store::open(context, &context.config.url)?;
    let names = repository::names(&*store).await?;
    let Some(name) = names.into_iter().rfind(|name| cluster_of(name) == cluster) else {
        return Ok(None);
    };
    let started_at = match latest {
        Some((cached, started_at)) if *cached == name => *started_at,
        _ => match repository::load(&*store, &name).await {
            Ok(manifest) => manifest.created_at_micros,
            Err(error) => {
                tracing::warn!(%error, "cannot read the latest backup, taking another");
                return Ok(None);
            }
        },
    };
    *latest = Some((name, started_at));
    metrics.last_success.set(started_at / 1_000_000);
    let age = context.clock.wall_micros().saturating_sub(started_at);
    Ok(Some(Duration::from_micros(age.unsigned_abs())))
}

async fn back_up_and_prune(
    runner: &Arc<StepRunner>,
    cluster: &str,
    task: &Task,
) -> Result<serde_json::Value> {
    let config = &runner.context.config;
    let summary = backup::run(runner, &config.url, task).await?;
    task.set_activity("pruning");
    repository::prune_cluster(&runner.context, &config.url, config.keep, Some(cluster), task)
        .await?;
    Ok(serde_json::to_value(summary)?)
}
