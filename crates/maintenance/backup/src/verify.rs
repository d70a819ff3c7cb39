//! Opens the coordinator's source on each node, and verifies it.

use std::sync::Arc;

use helenus_jobs::task::Task;
use helenus_storage::model::{LogPosition, TableId};

use crate::context::{BackupContext, catch_up};
use crate::error::{BackupError, Result};
use crate::manifest::FileEntry;
use crate::message::{BackupStep, CorruptCopy, SourceId, StepOutput, VerifyStep};
use crate::repository::ListedBackup;
use crate::source::RestoreSource;
use crate::steps::{self, StepRunner};
use crate::{keys, member_source, purge_check, replay};

/// Opens the source that the coordinator has opened.
pub(crate) async fn reopen_source(
    context: &BackupContext,
    id: &SourceId,
    task: &Task,
) -> Result<RestoreSource> {
    if let Some(parts) = &id.members {
        let source = member_source::open(context, parts).await?;
        if source.id.fingerprint != id.fingerprint {
            let message = "a snapshot was replaced during the restore; repeat the command";
            return Err(BackupError::Rejected(message.to_owned()));
        }
        return Ok(source);
    }
    match RestoreSource::open(context, &id.urls, id.name.as_deref(), task).await {
        Ok(mut source) if source.id.fingerprint == id.fingerprint => {
            if let Some(point) = &id.point {
                source.reopen_archive(point).await?;
            }
            Ok(source)
        }
        Ok(_) | Err(BackupError::NoBackup(_) | BackupError::UnknownBackup { .. }) => {
            Err(BackupError::NotShared(id.urls.join(" ")))
        }
        Err(error) => Err(error),
    }
}

pub(crate) async fn verify(
    context: &BackupContext,
    step: &VerifyStep,
    task: &Task,
) -> Result<StepOutput> {
    let state = catch_up(context, step.epoch).await?;
    for table in step.empty_tables.iter().filter_map(|id| state.schema.table_by_id(TableId(*id))) {
        // Tombstones count as data, since they would shadow restored rows.
        if !context.engine.is_flushed(Some(table.id), LogPosition(u64::MAX))
            || !context.engine.statistics().table_files(table.id).is_empty()
        {
            // Only `helenus restore` has that flag.
            let clear =
                if step.source.members.is_none() { "pass --replace" } else { "truncate it" };
            return Err(BackupError::Rejected(format!(
                "{}.{} is not empty: {clear}, restore under another name with --as, or merge into \
                 its rows with --force",
                table.keyspace, table.name
            )));
        }
    }
    let purge_checks = step.purge_checks.as_deref().unwrap_or_default();
    purge_check::run(context, purge_checks)?;
    let source = reopen_source(context, &step.source, task).await?;
    let mut files: Vec<(&str, u32, &FileEntry)> = Vec::new();
    for node in &source.manifest.nodes {
        for table in node.tables.iter().filter(|table| step.tables.contains(&table.id)) {
            files.extend(table.files.iter().map(|file| (node.host_id.as_str(), table.id, file)));
        }
    }
    if source.id.members.is_some() {
        files.retain(|(_, _, file)| source.store.local_path(&file.path).is_some());
    }
    // Each node may have its own copy of a snapshot.
    let (index, count) = if source.id.name.is_some() { step.share } else { (0, 1) };
    let files: Vec<_> = files.into_iter().skip(index).step_by(count.max(1)).collect();
    let chunks: Vec<_> = source.chunks().iter().skip(index).step_by(count.max(1)).collect();
    let sizes = files.iter().map(|(_, _, file)| file.bytes).chain(chunks.iter().map(|c| c.bytes));
    task.set_total(sizes.fold(0, u64::saturating_add), "bytes");
    let verified = replay::verify(&source, &chunks, task).await?;
    let mut corrupt = Vec::new();
    for (host_id, table, file) in files {
        if let Err(error) = source.verify_file(context, file, task).await {
            if step.tolerates_corruption && error.is_lost() {
                let host_id = host_id.to_owned();
                let error = error.to_string();
                corrupt.push(CorruptCopy { host_id, table, error });
            } else if error.is_corruption() {
                return Err(BackupError::Rejected(format!(
                    "{error}; move it out of the repository, and take a new backup"
                )));
            } else {
                return Err(error);
            }
        }
        task.advance(file.bytes);
    }
    // The verification may have taken hours.
    purge_check::run(context, purge_checks)?;
    let archived_bytes = Some(verified.table_bytes);
    Ok(StepOutput::Verified { corrupt, lost_chunks: verified.lost, archived_bytes })
}

/// Verifies a whole backup on this node.
pub(crate) async fn verify_backup(
    runner: &Arc<StepRunner>,
    url: &str,
    name: Option<String>,
    task: &Task,
) -> Result<ListedBackup> {
    let context = &runner.context;
    let source = RestoreSource::open(context, &[url.to_owned()], name.as_deref(), task).await?;
    let mut tables: Vec<_> = source.manifest.schema()?.tables().values().cloned().collect();
    // A backup has only the definition of a view.
    tables.retain(|table| !table.is_view());
    source.manifest.check_coverage(&tables, "It can only be restored with --partial")?;
    let step = BackupStep::Verify(VerifyStep {
        source: source.id.clone(),
        tables: tables.iter().map(|table| table.id.0).collect(),
        share: (0, 1),
        empty_tables: Vec::new(),
        epoch: 0,
        tolerates_corruption: false,
        purge_checks: None,
    });
    let state = context.metadata.state();
    let host = context.metadata.host_id();
    let local = state.members.get(&host).cloned().ok_or(BackupError::ClusterChanged)?;
    let mut lease = source.lease(context).await;
    let results = steps::run(runner, &[local], |_| step.clone(), lease.as_mut(), task).await;
    if let Some(lease) = lease {
        lease.release().await;
    }
    results?.require_all()?;
    if source.id.name.is_some() {
        let files = source.manifest.files().collect();
        keys::check_stored(&*context.disk, &*source.store, files).await?;
    }
    source.verify_archive(task).await?;
    Ok(ListedBackup::from(&source.manifest))
}
