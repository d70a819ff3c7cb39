//! Opens the coordinator's source on each node, and verifies it.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use helenus_jobs::task::Task;
use helenus_platform::checksum::Crc32;
use helenus_platform::io_budget::Work;
use helenus_storage::model::{LogPosition, TableId};

use crate::archive::timeline::{Chunk, Detail, Timeline};
use crate::context::{BackupContext, catch_up, check_cancelled};
use crate::downloads::{Downloads, HeldObjects};
use crate::error::{BackupError, Result};
use crate::manifest::FileEntry;
use crate::message::{BackupStep, CorruptCopy, SourceId, StepOutput, VerifyStep};
use crate::reader::ObjectReader;
use crate::repository::{ListedBackup, cluster_of};
use crate::source::{RestoreSource, Share, SourceFile, check_id, is_snapshot, open_linked};
use crate::steps::{self, StepRunner};
use crate::{choice, keys, member_source, purge_check, replay};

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
            source.id.resumption.clone_from(&id.resumption);
            Ok(source)
        }
        Ok(_) | Err(BackupError::UnknownBackup { .. }) => {
            Err(BackupError::NotShared(id.urls.join(" ")))
        }
        Err(error) => Err(error),
    }
}

/// Performs this node's part of the checks that precede a restore. It keeps the objects that it
/// reads if it is one of their holders.
pub(crate) async fn verify(
    context: &BackupContext,
    downloads: &Downloads,
    step: &VerifyStep,
    task: &Task,
) -> Result<StepOutput> {
    let resumption = step.source.resumption.as_ref();
    let mut begun = Vec::new();
    if let Some(resumption) = resumption
        && downloads.is_unfinished(resumption.key).await
    {
        begun.clone_from(&resumption.begun);
    }
    check_empty(context, step, &begun).await?;
    let purge_checks = step.purge_checks.as_deref().unwrap_or_default();
    purge_check::run(context, purge_checks)?;
    let source = reopen_source(context, &step.source, task).await?;
    // Each node may have its own copy of a snapshot.
    let position = if source.id.name.is_some() { step.share } else { (0, 1) };
    let mut share = source.share(&step.tables, position);
    if source.id.members.is_some() {
        share.files.retain(|file| source.store.local_path(&file.entry.path).is_some());
    }
    let mut held = None;
    if let Some(resumption) = resumption {
        // Other nodes may still need the files of a table that this one has loaded.
        let is_alone = position.1 == 1;
        for tables in begun {
            if is_alone && downloads.loaded_version(resumption.key, tables).await.is_some() {
                share.files.retain(|file| file.table != tables.0);
            }
        }
        if !resumption.holders.is_empty() {
            let keys = share.objects().into_iter().map(|(key, _)| key).collect();
            held = Some(downloads.hold(&keys).await?);
        }
    }
    let damage = check_share(context, &source, share, held.as_ref(), task).await?;
    let mut corrupt = Vec::new();
    for (file, error) in damage.files {
        if step.tolerates_corruption {
            let host_id = file.host_id.to_owned();
            corrupt.push(CorruptCopy { host_id, table: file.table, error: error.to_string() });
        } else if error.is_corruption() {
            let message = format!("{error}; move it out of the repository, and take a new backup");
            return Err(BackupError::Rejected(message));
        } else {
            return Err(error);
        }
    }
    // The verification may have taken hours.
    purge_check::run(context, purge_checks)?;
    if let Some(resumption) = resumption {
        downloads.mark_verified(resumption.key).await?;
    }
    let lost_chunks = damage.chunks.iter().map(|(c, e)| (c.key.clone(), e.to_string())).collect();
    Ok(StepOutput::Verified { corrupt, lost_chunks, archived_bytes: Some(damage.archived_bytes) })
}

/// Fails if a target has data, unless an earlier run of this restore has `begun` to load it.
async fn check_empty(
    context: &BackupContext,
    step: &VerifyStep,
    begun: &[(u32, u32)],
) -> Result<()> {
    let state = catch_up(context, step.epoch).await?;
    for table in step.empty_tables.iter().filter_map(|id| state.schema.table_by_id(TableId(*id))) {
        // Tombstones count as data, since they would shadow restored rows.
        let has_data = !context.engine.is_flushed(Some(table.id), LogPosition(u64::MAX))
            || !context.engine.statistics().table_files(table.id).is_empty();
        if has_data && !begun.iter().any(|(_, target)| *target == table.id.0) {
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
    Ok(())
}

/// The objects of a [`Share`] that are missing or corrupt.
#[derive(Default)]
struct Damage<'a> {
    files: Vec<(SourceFile<'a>, BackupError)>,
    chunks: Vec<(&'a Chunk, BackupError)>,
    /// The size of the mutations up to the moment in the other chunks, by table id.
    archived_bytes: BTreeMap<u32, u64>,
}

/// Reads and checks `share`, and keeps its intact objects in `held`.
async fn check_share<'a>(
    context: &BackupContext,
    source: &RestoreSource,
    share: Share<'a>,
    held: Option<&HeldObjects<'_>>,
    task: &Task,
) -> Result<Damage<'a>> {
    let sizes = share.objects().into_iter().map(|(_, bytes)| bytes);
    task.set_total(sizes.fold(0, u64::saturating_add), "bytes");
    task.set_completed(0);
    let mut damage = Damage::default();
    read_share(context, source, &share, held, &mut damage, task).await?;
    if held.is_some() {
        // The damage may have been in what an earlier run had left.
        let files = damage.files.drain(..).map(|(file, _)| file).collect();
        let chunks = damage.chunks.drain(..).map(|(chunk, _)| chunk).collect();
        read_share(context, source, &Share { files, chunks }, held, &mut damage, task).await?;
    }
    Ok(damage)
}

async fn read_share<'a>(
    context: &BackupContext,
    source: &RestoreSource,
    share: &Share<'a>,
    held: Option<&HeldObjects<'_>>,
    damage: &mut Damage<'a>,
    task: &Task,
) -> Result<()> {
    // A snapshot has no checksums of whole files, so its own are verified in place.
    let is_linked = |file: &SourceFile<'_>| {
        file.entry.crc32.is_none() && source.store.local_path(&file.entry.path).is_some()
    };
    let (linked, files) = share.files.iter().copied().partition::<Vec<_>, _>(is_linked);
    let share = Share { files, chunks: share.chunks.clone() };
    let objects = share.objects();
    let mut reader = ObjectReader::new(context, source, &objects, held, Work::Backup, task);
    for chunk in share.chunks {
        let result = replay::verify(source, &mut reader, chunk, &mut damage.archived_bytes).await;
        damage.chunks.extend(loss(result, &chunk.key, held).await?.map(|error| (chunk, error)));
    }
    for file in share.files {
        let result = verify_file(context, source, &mut reader, file.entry).await;
        damage.files.extend(loss(result, &file.entry.path, held).await?.map(|error| (file, error)));
    }
    for file in linked {
        let result = verify_link(context, source, file.entry, task).await;
        damage.files.extend(loss(result, &file.entry.path, held).await?.map(|error| (file, error)));
    }
    Ok(())
}

/// Returns the error of an object that is missing or corrupt, and discards its download.
async fn loss(
    result: Result<()>,
    key: &str,
    held: Option<&HeldObjects<'_>>,
) -> Result<Option<BackupError>> {
    match result {
        Err(error) if error.is_lost() => {
            if let Some(held) = held {
                held.discard(key).await?;
            }
            Ok(Some(error))
        }
        result => result.map(|()| None),
    }
}

/// Checks the next object of `reader`, which is `file`.
async fn verify_file(
    context: &BackupContext,
    source: &RestoreSource,
    reader: &mut ObjectReader<'_>,
    file: &FileEntry,
) -> Result<()> {
    let location = source.store.location(&file.path);
    let mut crc = Crc32::new();
    let check_piece = |offset: u64, piece: &[u8]| {
        if offset == 0 {
            check_id(piece, Path::new(&location))?;
            keys::check_readable(&*context.disk, piece, &location)?;
        }
        crc.update(piece);
        Ok(())
    };
    reader.read_next(check_piece).await?;
    // A file that is read in place must also end where the manifest says.
    if source.store.local_path(&file.path).is_some() {
        source.check_size(&file.path, file.bytes).await?;
    }
    source.check_crc(file, crc)
}

async fn verify_link(
    context: &BackupContext,
    source: &RestoreSource,
    file: &FileEntry,
    task: &Task,
) -> Result<()> {
    check_cancelled(task)?;
    source.check_size(&file.path, file.bytes).await?;
    if let Some(path) = source.store.local_path(&file.path) {
        open_linked(&*context.disk, &path, file.bytes)?.verify()?;
    }
    task.advance(file.bytes);
    Ok(())
}

/// Reads the part of the archive that follows a backup, and fails if a chunk is corrupt.
async fn verify_archive(
    context: &BackupContext,
    source: &RestoreSource,
    task: &Task,
) -> Result<()> {
    let Some(base) = &source.manifest.archive else { return Ok(()) };
    task.set_activity("verifying the commit log archive");
    let cluster = cluster_of(&source.manifest.name);
    let listed_at_micros = context.clock.wall_micros();
    let mut timeline = Timeline::load(&*source.store, cluster, &[], Detail::Chunks).await?;
    let rounds = timeline.rounds.values().flatten();
    let rounds = rounds.filter(|round| round.until >= base.replay_from_micros());
    let mut chunks: Vec<&Chunk> = rounds.flat_map(|round| &round.chunks).collect();
    chunks.retain(|chunk| chunk.oldest.is_some());
    let share = Share { files: Vec::new(), chunks };
    let lost = check_share(context, source, share, None, task).await?.chunks;
    let Some((_, error)) = lost.first() else {
        // The listing may have seen a later round without the one before it.
        timeline.discard_rounds_after(listed_at_micros);
        return choice::newest::check_no_loss(&timeline, &source.manifest);
    };
    Err(BackupError::Rejected(format!(
        "{error}. The backup itself is intact, but its archive has {} unreadable chunks. Delete \
         them, so that `helenus backup list` shows the real window and the cluster can open a new \
         one",
        lost.len()
    )))
}

/// Verifies a whole backup on this node.
pub(crate) async fn verify_backup(
    runner: &Arc<StepRunner>,
    url: &str,
    name: Option<String>,
    task: &Task,
) -> Result<ListedBackup> {
    let context = &runner.context;
    let name = match name {
        None if !is_snapshot(context, url) => Some(choice::to_verify(context, url, task).await?),
        name => name,
    };
    let source = RestoreSource::open(context, &[url.to_owned()], name.as_deref(), task).await?;
    let mut tables: Vec<_> = source.manifest.schema()?.tables().values().cloned().collect();
    // A backup has only the definition of a view.
    tables.retain(|table| !table.is_view());
    let absent = source.manifest.absent_ids();
    let whole: Vec<_> = tables.iter().filter(|table| !absent.contains(table.id)).cloned().collect();
    source.manifest.check_coverage(&whole, "It can only be restored with --partial")?;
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
    verify_archive(context, &source, task).await?;
    let backup = ListedBackup::from(&source.manifest);
    if !backup.shortfalls.is_empty() {
        let remedy = "The files that it has are intact. Take another backup";
        return Err(BackupError::PartialBackup {
            name: backup.name,
            lines: backup.shortfalls,
            remedy,
        });
    }
    Ok(backup)
}
