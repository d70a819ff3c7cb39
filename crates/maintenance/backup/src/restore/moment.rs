//! Restores to a moment: chooses the backup, and archives the cluster's latest writes first.

use std::sync::Arc;
use std::time::Duration;

use helenus_jobs::task::Task;

use super::{RestoreSummary, restore_source};
use crate::archive::timeline::format_time;
use crate::config::BackupUrl;
use crate::context::{micros, participants};
use crate::error::{BackupError, Result};
use crate::message::BackupStep;
use crate::restore_plan::RestoreOptions;
use crate::restore_point;
use crate::steps::{self, StepRunner};

pub(super) async fn restore_to_moment(
    runner: &Arc<StepRunner>,
    options: &RestoreOptions,
    at_micros: i64,
    task: &Task,
) -> Result<RestoreSummary> {
    let context = &runner.context;
    let [url] = options.urls.as_slice() else {
        return Err(BackupError::Rejected("--at needs exactly one repository".to_owned()));
    };
    let mut awaited = (context.write_timeout)();
    archive_recent_writes(runner, url, at_micros, awaited, task).await?;
    let mut excluded = Vec::new();
    let mut warnings = Vec::new();
    loop {
        task.set_activity("reading the repository");
        let source = match restore_point::open(context, url, options, at_micros, &excluded, task)
            .await
        {
            Ok(source) => source,
            // Writes could take longer at some time since the backup than they can now.
            Err(BackupError::NotYetArchived { write_timeout, .. }) if write_timeout > awaited => {
                awaited = write_timeout;
                archive_recent_writes(runner, url, at_micros, awaited, task).await?;
                continue;
            }
            Err(error) if warnings.is_empty() => return Err(error),
            Err(error) => {
                let backup = options.backup.as_deref().unwrap_or("NAME");
                return Err(BackupError::Rejected(format!(
                    "{}\n{error}. Put back intact copies, pass an earlier --at, or pass:\n  \
                     --backup {backup} (without the archive)",
                    warnings.join("\n")
                )));
            }
        };
        match restore_source(runner, &source, options, task).await {
            // Other replicas may cover the time of the lost chunks.
            Err(BackupError::LostChunks(lost)) => {
                for (key, error) in lost {
                    excluded.push(key);
                    warnings.push(error);
                }
            }
            Err(error) => return Err(error),
            Ok(mut summary) => {
                summary.restored_to = Some(format_time(at_micros));
                let skipped = warnings.iter().map(|error| format!("{error}; skipped it"));
                summary.warnings.extend(skipped);
                return Ok(summary);
            }
        }
    }
}

/// Has the members archive their logs now, if this cluster's window may not reach `at_micros` yet.
/// The window trails the archive by `write_timeout`.
async fn archive_recent_writes(
    runner: &Arc<StepRunner>,
    url: &str,
    at_micros: i64,
    write_timeout: Duration,
    task: &Task,
) -> Result<()> {
    let context = &runner.context;
    let config = &context.config;
    if !config.is_archiving() || BackupUrl::parse(url) != BackupUrl::parse(&config.url) {
        return Ok(());
    }
    let now = context.clock.wall_micros();
    let delay = micros(2 * config.archive_interval + write_timeout);
    if (now.saturating_sub(delay)..=now).contains(&at_micros) {
        let step = BackupStep::Archive(at_micros + micros(write_timeout) + 1);
        let members = participants(&context.metadata.state());
        // The window shows whether enough of them succeeded.
        steps::run(runner, &members, |_| step.clone(), None, task).await?;
    }
    Ok(())
}
