//! Selects what a restore to a moment reads: a backup, the metadata at that moment, and chunks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use helenus_cluster::feature_level::{RequiredLevel, describe_release};
use helenus_cluster::state::ClusterState;
use helenus_jobs::task::Task;
use helenus_platform::checksum::Crc32;
use helenus_schema::Table;
use helenus_storage::model::TableId;

use crate::archive::timeline::{Chunk, Detail, Timeline, apply_event, format_time};
use crate::archive::window::{TableWindow, Window, Windows};
use crate::choice;
use crate::context::BackupContext;
use crate::error::{BackupError, Result};
use crate::manifest::Manifest;
use crate::manifest::absent::{is_selected, list_names};
use crate::message::RestorePoint;
use crate::repository::{self, cluster_of};
use crate::restore_plan::RestoreOptions;
use crate::source::{ArchivedLog, RestoreSource};
use crate::store;

/// Opens the latest backup at `url` that can restore the selected tables to `at_micros`, advanced
/// to that moment.
///
/// Only the backups of [one cluster](choice::cluster_for_moment) are considered.
/// A backup that is named may lack some of the tables.
pub(crate) async fn open(
    context: &BackupContext,
    url: &str,
    options: &RestoreOptions,
    at_micros: i64,
    excluded: &[String],
    task: &Task,
) -> Result<RestoreSource> {
    let name = options.backup.as_deref();
    let store = store::open(context, url, task)?;
    let mut names = repository::names(&*store).await?;
    if names.is_empty() {
        return Err(BackupError::NoBackup(url.to_owned()));
    }
    if let Some(name) = name {
        names.retain(|candidate| candidate == name);
        if names.is_empty() {
            return Err(BackupError::UnknownBackup { url: url.to_owned(), name: name.to_owned() });
        }
    }
    let clusters: BTreeSet<&str> = names.iter().map(|name| cluster_of(name)).collect();
    let cluster =
        &choice::cluster_for_moment(context, url, &*store, &names, options, at_micros).await?;
    let mut timeline = Timeline::load(&*store, cluster, excluded, Detail::Chunks).await?;
    let mut windows = Vec::new();
    let mut obstacle = None;
    let mut write_timeout = None;
    for name in names.iter().rev().filter(|name| cluster_of(name) == cluster) {
        let manifest = match repository::load(&*store, name).await {
            Ok(manifest) => manifest,
            Err(error) if error.is_lost() => {
                tracing::warn!(%error, "skipping an unreadable backup");
                continue;
            }
            Err(error) => return Err(error),
        };
        // This precedes the window, which ends at the first event that this release cannot decode.
        check_level(&timeline, &manifest, at_micros, context.metadata.state().feature_level)?;
        timeline.accepts_partial_batches = options.partial;
        let Some(all) = timeline.windows(&manifest)? else { continue };
        let absent = manifest.absent_ids();
        let is_restored = |TableWindow { table, lifetime, .. }: &TableWindow| {
            lifetime.contains(&at_micros)
                && is_selected(options.only.as_deref(), &table.keyspace, &table.name)
                && (options.backup.is_none() || !absent.contains(table.id))
        };
        let window = all.intersection(is_restored);
        if !window.contains(at_micros) {
            obstacle = obstacle.or_else(|| describe_obstacle(name, &all, is_restored, at_micros));
            timeline.accepts_partial_batches = true;
            let relaxed = timeline.windows(&manifest)?;
            if relaxed.is_some_and(|all| all.intersection(is_restored).contains(at_micros)) {
                obstacle = Some(describe_missing_batchlog(context, &timeline, at_micros));
            }
            if let Some(base) = &manifest.archive
                && !window.is_closed
                && window.first <= at_micros
            {
                let recorded = timeline.write_timeout_micros(base).unsigned_abs();
                write_timeout.get_or_insert(Duration::from_micros(recorded));
            }
            windows.push(window);
            continue;
        }
        let mut source = RestoreSource::open(context, &[url.to_owned()], Some(name), task).await?;
        let mut point = RestorePoint::new(&timeline, &source.manifest, at_micros, excluded);
        source.advance(&timeline, &point)?;
        point.fingerprint = source.chunk_fingerprint();
        source.id.point = Some(point);
        return Ok(source);
    }
    let mut message = format!(
        "cannot restore {url} to {}: {}. {}Nothing was changed",
        format_time(at_micros),
        unrestorable_reason(at_micros, &windows),
        obstacle.unwrap_or_default()
    );
    if name.is_some() && excluded.is_empty() {
        message += ". Without --backup, the other backups are considered too";
    }
    if clusters.len() > 1 {
        message += ". To use the backups of another cluster, name it with --cluster";
    }
    Err(match write_timeout {
        Some(write_timeout) => BackupError::NotYetArchived { message, write_timeout },
        None => BackupError::Rejected(message),
    })
}

/// Fails if the archived cluster rose above `cluster_level` between its backup and `at_micros`.
fn check_level(
    timeline: &Timeline,
    manifest: &Manifest,
    at_micros: i64,
    cluster_level: u32,
) -> Result<()> {
    let Some(base) = &manifest.archive else { return Ok(()) };
    let events = timeline.events_after(base);
    for event in events.iter().rev().filter(|event| event.wall_micros <= at_micros) {
        let Some(RequiredLevel { level, release }) = event.required_level() else { continue };
        if level > cluster_level {
            return Err(BackupError::Rejected(format!(
                "the commit log archive is at feature level {level} since {}, but the cluster is at \
                 level {cluster_level}: restore an earlier moment, or upgrade every node to {} and \
                 run `helenus finalizeupgrade`. Nothing was changed",
                format_time(event.wall_micros),
                describe_release(release.as_deref())
            )));
        }
    }
    Ok(())
}

/// Names the tables that keep the backup `name` from restoring a moment that it has for others.
fn describe_obstacle(
    name: &str,
    windows: &Windows,
    is_restored: impl Fn(&TableWindow) -> bool,
    at_micros: i64,
) -> Option<String> {
    let existing = windows.tables.values().filter(|table| table.lifetime.contains(&at_micros));
    let (restorable, mut others): (Vec<&TableWindow>, Vec<&TableWindow>) =
        existing.partition(|table| table.window.contains(at_micros));
    others.retain(|table| is_restored(table));
    if restorable.is_empty() {
        return None;
    }
    let first = others.first()?;
    let names: Vec<String> = others.iter().map(|other| other.table.qualified_name()).collect();
    Some(format!(
        "Backup {name} has that moment, but not for {} ({}: {}); select other tables with --only. ",
        list_names(&names),
        first.table.qualified_name(),
        first.cause
    ))
}

/// Describes a moment that only `--partial` can restore.
fn describe_missing_batchlog(
    context: &BackupContext,
    timeline: &Timeline,
    at_micros: i64,
) -> String {
    let state = context.metadata.state();
    let (archived, lacking): (Vec<_>, Vec<_>) =
        state.members.hosts().partition(|host| timeline.has_archived(host, at_micros));
    // The archive of another cluster has none of the members.
    let nodes = if archived.is_empty() || lacking.is_empty() {
        "them".to_owned()
    } else {
        list_names(&Vec::from_iter(lacking.iter().map(|host| state.label_of(host))))
    };
    format!(
        "The archive has every acknowledged write up to that moment, but the nodes that have not \
         archived it may hold the only copies of an unfinished logged batch. Start {nodes} with \
         backup.url set, or pass --partial to accept a part of such a batch, and any replicas that \
         the backup lacks. "
    )
}

/// Describes a moment that none of `windows` contains.
fn unrestorable_reason(at_micros: i64, windows: &[Window]) -> String {
    if windows.is_empty() {
        let reason = "no backup has an archived commit log. Set backup.url on every node to archive \
                      it, or restore a backup without --at";
        return reason.to_owned();
    }
    let mut windows: Vec<_> = windows.iter().filter(|window| window.format().is_some()).collect();
    windows.sort_by_key(|window| window.last);
    let before = windows.iter().rfind(|window| window.last < at_micros);
    let before = before.and_then(|window| window.format()).map(|(_, last)| last);
    windows.sort_by_key(|window| window.first);
    let after = windows.iter().find(|window| window.first > at_micros);
    let after = after.and_then(|window| window.format()).map(|(first, _)| first);
    match (before, after) {
        (Some(before), Some(after)) => format!(
            "the archive has a gap there. The nearest restorable times are {before} and {after}"
        ),
        (Some(before), None) => format!("the latest restorable time is {before}"),
        (None, Some(after)) => format!("the earliest restorable time is {after}"),
        (None, None) => {
            "there is no restorable window yet. One opens once enough replicas have archived the \
             time of a backup. If the cluster still runs, check backup.url on every node, and \
             their logs for a gap in the archive"
                .to_owned()
        }
    }
}

impl RestorePoint {
    fn new(
        timeline: &Timeline,
        manifest: &Manifest,
        at_micros: i64,
        excluded: &[String],
    ) -> RestorePoint {
        let base = manifest.archive.as_ref();
        let mut epoch = base.map_or(0, |base| base.epoch);
        for event in base.into_iter().flat_map(|base| timeline.events_after(base)) {
            if event.wall_micros > at_micros {
                break;
            }
            epoch = event.epoch;
        }
        let mut last_rounds = BTreeMap::new();
        for (host, rounds) in &timeline.rounds {
            if let Some(round) = rounds.last() {
                last_rounds.insert(host.clone(), round.until);
            }
        }
        RestorePoint { at_micros, epoch, last_rounds, excluded: excluded.to_vec(), fingerprint: 0 }
    }
}

impl RestoreSource {
    /// Advances a backup to the point that the coordinator has chosen.
    pub(crate) async fn reopen_archive(&mut self, point: &RestorePoint) -> Result<()> {
        let cluster = cluster_of(&self.manifest.name);
        let timeline =
            Timeline::load(&*self.store, cluster, &point.excluded, Detail::Chunks).await?;
        self.advance(&timeline, point)?;
        if self.chunk_fingerprint() != point.fingerprint {
            return Err(archive_changed());
        }
        Ok(())
    }

    /// Returns the chunks of the archive that a restore replays.
    pub(crate) fn chunks(&self) -> &[Chunk] {
        self.log.as_ref().map_or(&[], |log| &log.chunks)
    }

    fn chunk_fingerprint(&self) -> u32 {
        let mut crc = Crc32::new();
        for chunk in self.chunks() {
            crc.update(chunk.key.as_bytes());
        }
        crc.finish()
    }

    /// Gives the manifest the definitions at `point`, and selects the chunks.
    fn advance(&mut self, timeline: &Timeline, point: &RestorePoint) -> Result<()> {
        let base = self.manifest.archive.clone().ok_or_else(archive_changed)?;
        let mut state = base.state(&self.manifest.name)?;
        for event in timeline.events_after(&base) {
            if event.epoch <= point.epoch {
                state = apply_event(&state, event)?;
            }
        }
        if state.epoch != point.epoch {
            return Err(archive_changed());
        }
        advance_manifest(&mut self.manifest, &state, base.epoch);
        let mut chunks = Vec::new();
        for (host, last_round) in &point.last_rounds {
            for round in timeline.rounds.get(host).into_iter().flatten() {
                if !(base.replay_from_micros()..=*last_round).contains(&round.until) {
                    continue;
                }
                // A later round may hold a hint or a replayed batch from before the moment.
                let is_needed =
                    |chunk: &&Chunk| chunk.oldest.is_some_and(|oldest| oldest <= point.at_micros);
                chunks.extend(round.chunks.iter().filter(is_needed).cloned());
            }
        }
        self.taken_at_micros = point.at_micros;
        self.log = Some(ArchivedLog { at_micros: point.at_micros, state, base, chunks });
        Ok(())
    }

    /// Returns those of `tables` that need SSTables. The archive alone holds a table that was
    /// created or truncated after the backup. An absent table has no definition, and is never among
    /// them.
    pub(crate) fn backed_up(&self, tables: &[Arc<Table>]) -> Vec<Arc<Table>> {
        let is_backed_up = |table: &&Arc<Table>| {
            self.log.is_none() || self.manifest.nodes.iter().any(|n| n.table(table.id).is_some())
        };
        tables.iter().filter(is_backed_up).cloned().collect()
    }
}

fn advance_manifest(manifest: &mut Manifest, state: &ClusterState, base_epoch: u64) {
    let backed_up = std::mem::take(&mut manifest.keyspaces);
    manifest.absent.retain(|table| state.schema.table_by_id(TableId(table.id)).is_some());
    manifest.define_tables(state);
    // The SSTables were replicated as at the time of the backup.
    for (name, original) in backed_up {
        if let Some(entry) = manifest.keyspaces.get_mut(&name) {
            entry.required_replicas = original.required_replicas;
        }
    }
    manifest.set_roles(&state.roles);
    for node in &mut manifest.nodes {
        node.tables.retain(|entry| {
            let id = TableId(entry.id);
            state.schema.table_by_id(id).is_some() && state.truncated_at(id) <= base_epoch
        });
    }
}

fn archive_changed() -> BackupError {
    let message = "objects of the archive were deleted during the restore; repeat the command";
    BackupError::Rejected(message.to_owned())
}
