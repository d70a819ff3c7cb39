//! Chooses what a restore without `--backup` reads, or names the choices if that is ambiguous.
//!
//! | The repository has rows of | The restore takes |
//! | --- | --- |
//! | This cluster | Its latest backup with rows, because the archive holds the mistake to undo |
//! | Another cluster | The [newest moment](newest) of that cluster |
//! | Several clusters, or none | Nothing |

pub(crate) mod newest;

use std::collections::BTreeMap;

use helenus_jobs::task::Task;
use helenus_storage::model::TableId;

use crate::archive::timeline::{Detail, Timeline, format_exact_time};
use crate::context::BackupContext;
use crate::error::{BackupError, Result};
use crate::manifest::absent::list_names;
use crate::manifest::{Manifest, cluster_tag};
use crate::repository::{self, BackupKind, cluster_of};
use crate::restore_plan::{RestoreOptions, defines};
use crate::steps::StepRunner;
use crate::store::{self, Store};

/// What a restore reads.
pub(crate) struct Choice {
    pub(crate) backup: String,
    /// The moment to which the archive advances it, if any.
    pub(crate) at_micros: Option<i64>,
    /// Warnings about what the repository holds beyond that.
    pub(crate) notes: Vec<String>,
}

/// Returns the flags of `helenus restore` that select a backup and a moment.
pub(crate) fn flags(backup: &str, at_micros: Option<i64>) -> String {
    match at_micros {
        Some(micros) => format!("--backup {backup} --at {}", format_exact_time(micros)),
        None => format!("--backup {backup}"),
    }
}

/// The backups of one cluster.
struct Backups<'a> {
    store: &'a dyn Store,
    cluster: &'a str,
    /// Oldest first.
    names: Vec<String>,
}

impl<'a> Backups<'a> {
    /// Groups `names` by cluster. With `only_cluster`, returns only that one.
    fn group(
        store: &'a dyn Store,
        url: &str,
        names: &'a [String],
        only_cluster: Option<&str>,
    ) -> Result<Vec<Backups<'a>>> {
        if names.is_empty() {
            return Err(BackupError::NoBackup(url.to_owned()));
        }
        let mut by_cluster = BTreeMap::<&str, Vec<String>>::new();
        for name in names {
            by_cluster.entry(cluster_of(name)).or_default().push(name.clone());
        }
        if let Some(wanted) = only_cluster {
            let known: Vec<String> = by_cluster.keys().map(ToString::to_string).collect();
            by_cluster.retain(|cluster, _| *cluster == wanted);
            if by_cluster.is_empty() {
                return Err(BackupError::Rejected(format!(
                    "{url} has no backup of cluster {}, but of {}",
                    wanted.escape_debug(),
                    list_names(&known)
                )));
            }
        }
        Ok(by_cluster
            .into_iter()
            .map(|(cluster, names)| Backups { store, cluster, names })
            .collect())
    }

    /// Returns the latest backup that has rows.
    ///
    /// # Errors
    ///
    /// Fails if a later one is unreadable, because that might have had rows.
    async fn latest_with_rows(&self) -> Result<Option<Manifest>> {
        for name in self.names.iter().rev() {
            let manifest = match repository::load(self.store, name).await {
                Err(error) if error.is_corruption() => {
                    return Err(BackupError::Rejected(format!(
                        "{error}. Nothing was changed. Name another backup with --backup; see \
                         `helenus backup list`"
                    )));
                }
                // A prune has just deleted it.
                Err(BackupError::Missing(_)) => continue,
                result => result?,
            };
            if manifest.has_rows(None) {
                return Ok(Some(manifest));
            }
        }
        Ok(None)
    }

    /// Returns the latest readable backup that is suitable.
    async fn find_last(&self, is_suitable: impl Fn(&Manifest) -> bool) -> Option<Manifest> {
        for name in self.names.iter().rev() {
            // `backup list` reports an unreadable manifest.
            if let Ok(manifest) = repository::load(self.store, name).await
                && is_suitable(&manifest)
            {
                return Some(manifest);
            }
        }
        None
    }

    async fn timeline(&self) -> Result<Timeline> {
        Timeline::load(self.store, self.cluster, &[], Detail::Chunks).await
    }

    /// Describes where the cluster has rows, if it has any. The archive counts with `has_archive`.
    async fn describe_rows(&self, has_archive: bool) -> Result<Option<String>> {
        match self.latest_with_rows().await {
            Ok(Some(manifest)) => Ok(Some(format!("its latest backup is {}", manifest.name))),
            Err(BackupError::Rejected(_)) => Ok(Some("its latest backup is corrupt".to_owned())),
            Ok(None)
                if has_archive && newest::has_writes_after(&self.timeline().await?, i64::MIN) =>
            {
                Ok(Some("only its archive has rows".to_owned()))
            }
            other => other.map(|_| None),
        }
    }
}

/// Returns the only one of `clusters` that has rows. The archive of the cluster `own` does not count.
async fn select_cluster<'a>(
    url: &str,
    mut clusters: Vec<Backups<'a>>,
    own: &str,
) -> Result<Backups<'a>> {
    if clusters.len() == 1 {
        return clusters.pop().ok_or_else(|| BackupError::NoBackup(url.to_owned()));
    }
    let mut candidates = Vec::new();
    let mut choices = String::new();
    for (index, backups) in clusters.iter().enumerate() {
        let is_own = backups.cluster == own;
        if let Some(rows) = backups.describe_rows(!is_own).await? {
            let which = if is_own { "this cluster; " } else { "" };
            choices += &format!("\n  --cluster {} ({which}{rows})", backups.cluster);
            candidates.push(index);
        }
    }
    match candidates.as_slice() {
        [] => Err(no_rows(url, "")),
        [index] => Ok(clusters.swap_remove(*index)),
        _ => Err(BackupError::Rejected(format!(
            "{url} has rows of several clusters. Nothing was changed. Pass --backup NAME, or one \
             of:{choices}"
        ))),
    }
}

fn no_rows(url: &str, hint: &str) -> BackupError {
    BackupError::Rejected(format!(
        "no backup in {url} has any rows. Nothing was changed. {hint}Check the URL or, to restore \
         only the schema, name a backup with --backup; see `helenus backup list`"
    ))
}

/// Returns the cluster whose backups a restore to `at_micros` considers: this one if it has rows and
/// had a backup by then, and otherwise the only one with rows.
pub(crate) async fn cluster_for_moment(
    context: &BackupContext,
    url: &str,
    store: &dyn Store,
    names: &[String],
    options: &RestoreOptions,
    at_micros: i64,
) -> Result<String> {
    let clusters = Backups::group(store, url, names, options.cluster.as_deref())?;
    let own = cluster_tag(context.metadata.cluster_id());
    if clusters.len() > 1
        && let Some(backups) = clusters.iter().find(|backups| backups.cluster == own)
    {
        let is_earlier = |manifest: &Manifest| manifest.created_at_micros <= at_micros;
        if backups.find_last(is_earlier).await.is_some()
            && backups.describe_rows(true).await?.is_some()
        {
            return Ok(own);
        }
    }
    Ok(select_cluster(url, clusters, "").await?.cluster.to_owned())
}

/// Returns the backup that `helenus backup verify` checks by default: this cluster's latest with
/// rows, or else any cluster's.
pub(crate) async fn to_verify(context: &BackupContext, url: &str, task: &Task) -> Result<String> {
    let store = store::open(context, url, task)?;
    let mut names = repository::names(&*store).await?;
    let cluster = context.metadata.cluster_id();
    repository::check_order(&names, context.clock.wall_micros(), cluster)?;
    let own = cluster_tag(cluster);
    let (own_names, other_names): (Vec<_>, Vec<_>) =
        names.iter().partition(|name| cluster_of(name) == own);
    for name in own_names.into_iter().rev().chain(other_names.into_iter().rev()) {
        let manifest = repository::load(&*store, name).await?;
        if manifest.has_rows(None) || !manifest.shortfalls().is_empty() {
            return Ok(manifest.name);
        }
    }
    names.pop().ok_or_else(|| BackupError::NoBackup(url.to_owned()))
}

/// Chooses for a restore that names neither a backup nor a moment.
///
/// # Errors
///
/// Fails with the choices if an unfinished restore has read something else, because the cluster may
/// since have backed up its incomplete tables.
pub(crate) async fn choose(
    runner: &StepRunner,
    url: &str,
    options: &RestoreOptions,
    task: &Task,
) -> Result<Choice> {
    let store = store::open(&runner.context, url, task)?;
    let names = repository::names(&*store).await?;
    let chosen = choose_latest(&runner.context, url, &*store, &names, options).await;
    let mut unfinished = runner.downloads.unfinished().await?;
    unfinished.retain(|flags| names.iter().any(|name| flags.contains(name)));
    let mut choices = String::new();
    for flags in &unfinished {
        choices += &format!("\n  {flags} (continues the unfinished restore)");
    }
    match chosen {
        Ok(choice) => {
            let latest = flags(&choice.backup, choice.at_micros);
            if unfinished.is_empty() || unfinished.contains(&latest) {
                return Ok(choice);
            }
            Err(BackupError::Rejected(format!(
                "a restore from {url} is unfinished, and later backups may hold its incomplete \
                 tables. Nothing was changed. Pass one of:{choices}\n  {latest} (the latest)"
            )))
        }
        Err(BackupError::Rejected(message)) => Err(BackupError::Rejected(message + &choices)),
        Err(error) => Err(error),
    }
}

async fn choose_latest(
    context: &BackupContext,
    url: &str,
    store: &dyn Store,
    names: &[String],
    options: &RestoreOptions,
) -> Result<Choice> {
    let clusters = Backups::group(store, url, names, options.cluster.as_deref())?;
    let cluster_id = context.metadata.cluster_id();
    let own = cluster_tag(cluster_id);
    let backups = select_cluster(url, clusters, &own).await?;
    repository::check_order(&backups.names, context.clock.wall_micros(), cluster_id)?;
    let timeline = backups.timeline().await?;
    let latest = backups.latest_with_rows().await?;
    let only = options.only.as_deref();
    if backups.cluster != own {
        return newest::choose(url, &backups, &timeline, latest, options).await;
    }
    let Some(latest) = latest else {
        let base = backups.find_last(|manifest| manifest.archive.is_some()).await;
        let hint = base.map(|base| newest::describe_archive(&timeline, &base, only)).transpose()?;
        return Err(no_rows(url, &hint.flatten().map(|hint| hint + ". ").unwrap_or_default()));
    };
    check_not_absent(&backups, &latest, options).await?;
    check_selection(&backups, &latest, only).await?;
    let mut notes = Vec::from_iter(note_empty_backups(&backups, &latest));
    notes.extend(newest::describe_archive(&timeline, &latest, only)?);
    Ok(Choice { backup: latest.name, at_micros: None, notes })
}

/// Returns a warning if backups without rows follow the `chosen` one.
fn note_empty_backups(backups: &Backups<'_>, chosen: &Manifest) -> Option<String> {
    let mut later = backups.names.iter().rev().take_while(|name| **name != chosen.name);
    let last = later.find(|name| BackupKind::of(name) != BackupKind::Selective)?;
    Some(format!("skipped the later backups, which have no rows; the last is {last}"))
}

/// Returns the last backup that has all of the selected tables that `latest` does not.
async fn find_complete(
    backups: &Backups<'_>,
    latest: &Manifest,
    only: Option<&str>,
) -> Option<Manifest> {
    let ids = latest.absent_ids();
    let lacks_none = |manifest: &Manifest| {
        let mut tables = manifest.nodes.iter().flat_map(|node| &node.tables);
        manifest.absent_names(only).is_empty() && tables.any(|t| ids.contains(TableId(t.id)))
    };
    backups.find_last(lacks_none).await
}

/// Fails if the latest backup does not have all of a selected table, unless the operator accepts an
/// incomplete one. Names a backup that does.
async fn check_not_absent(
    backups: &Backups<'_>,
    latest: &Manifest,
    options: &RestoreOptions,
) -> Result<()> {
    let only = options.only.as_deref();
    let absent = latest.absent_names(only);
    let is_selective = latest.absent.iter().any(|table| table.gap.is_none());
    if absent.is_empty() || options.partial && !is_selective {
        return Ok(());
    }
    let name = &latest.name;
    let absent = list_names(&absent);
    let mut message = if is_selective {
        format!(
            "the latest backup does not contain {absent}. Nothing was changed. To restore the \
             tables that it has, pass --backup {name}"
        )
    } else {
        format!(
            "the latest backup, {name}, does not contain all of {absent}. Nothing was changed. To \
             restore what it has, pass --partial"
        )
    };
    if let Some(older) = find_complete(backups, latest, only).await {
        message += &format!(". For the last one that lacks none, pass --backup {}", older.name);
    }
    Err(BackupError::Rejected(message))
}

/// Fails if `only` was dropped or emptied before the latest backup, and names the last one that has
/// its rows. A scheduled backup may follow the mistake before anyone has noticed it.
async fn check_selection(
    backups: &Backups<'_>,
    latest: &Manifest,
    only: Option<&str>,
) -> Result<()> {
    let Some(selection) = only.filter(|_| !latest.has_rows(only)) else { return Ok(()) };
    let mut older = backups.find_last(|manifest| manifest.has_rows(only)).await;
    let is_defined = |manifest: &Manifest| manifest.schema().is_ok_and(|s| defines(&s, selection));
    if older.is_none() && !is_defined(latest) {
        older = backups.find_last(is_defined).await;
    }
    let Some(older) = older else { return Ok(()) };
    let lacks = if is_defined(latest) { "has no rows of" } else { "does not contain" };
    Err(BackupError::Rejected(format!(
        "the latest backup, {}, {lacks} {selection}. Nothing was changed. For the last one that \
         has it, pass --backup {}",
        latest.name, older.name
    )))
}
