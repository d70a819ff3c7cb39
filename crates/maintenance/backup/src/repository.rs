//! The layout of a backup repository, and listing and pruning its backups.
//!
//! ```text
//! backups/<time>-<cluster>.json     a manifest, written last
//! sstables/<host id>/<name>.sst     SSTables, shared among backups
//! archive/<cluster>/                the commit log archive
//! leases/<id>.json                  running operations
//! ```

use std::collections::{BTreeMap, BTreeSet};

use cql_lite::types::text::print_timestamp_iso;
use helenus_cluster::table_set::TableSet;
use helenus_gossip::ClusterId;
use helenus_jobs::task::Task;
use helenus_storage::Downtime;
use helenus_storage::model::TableId;
use serde::{Deserialize, Serialize};

use crate::archive::timeline::{self, Detail, Timeline};
use crate::archive::window::{Window, Windows};
use crate::context::BackupContext;
use crate::error::{BackupError, Result};
use crate::lease::{self, Holder, Lease};
use crate::manifest::absent::AbsentTable;
use crate::manifest::{self, Manifest, cluster_tag};
use crate::order::{BACKUPS, Listing};
use crate::store::{self, Store};

pub(crate) const SSTABLES: &str = "sstables";

/// Marks the name of a [`BackupKind::Extra`].
const EXTRA_INFIX: &str = "-extra-";
/// Marks the name of a [`BackupKind::Selective`].
const SELECTIVE_INFIX: &str = "-selective-";
/// A backup or a write that is dated further ahead than this stems from a wrong clock.
pub(crate) const CLOCK_SKEW_MICROS: i64 = 60_000_000;

/// How a backup counts toward `backup.keep` and `backup.interval`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BackupKind {
    /// Scheduled or requested.
    Regular,
    /// Requested for some keyspaces. It does not postpone a scheduled backup.
    Selective,
    /// Taken to open a new restorable window, or for tables that the last backup lacks. If it
    /// counted, a few restores in a row would push the older backups out.
    Extra,
}

impl BackupKind {
    pub(crate) fn of(name: &str) -> BackupKind {
        if name.contains(EXTRA_INFIX) {
            BackupKind::Extra
        } else if name.contains(SELECTIVE_INFIX) {
            BackupKind::Selective
        } else {
            BackupKind::Regular
        }
    }
}

/// A backup in a repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedBackup {
    /// The backup's name.
    pub name: String,
    /// The time at which it began.
    pub created_at: String,
    /// Number of nodes that took part.
    pub nodes: usize,
    /// Number of tables.
    pub tables: usize,
    /// Number of SSTables, including those shared with other backups.
    pub files: usize,
    /// Total size of the SSTables.
    pub bytes: u64,
    /// The tables that it lacks in whole or in part.
    #[serde(default)]
    pub missing_tables: Vec<String>,
    /// What it should have contained and may not, as sentences. Empty if it is complete.
    #[serde(default)]
    pub shortfalls: Vec<String>,
    /// The tables of the keyspaces that it was asked to omit.
    #[serde(default)]
    pub omitted_tables: Vec<String>,
    /// The first moment to which the archive can restore all tables, if any, in RFC 3339 format.
    #[serde(default)]
    pub restorable_from: Option<String>,
    /// The last such moment.
    #[serde(default)]
    pub restorable_until: Option<String>,
    /// The windows of the tables that can be restored to further moments.
    #[serde(default)]
    pub table_windows: Vec<ListedWindow>,
    /// The reason its manifest is unreadable. Only `name` is valid then.
    pub error: Option<String>,
}

/// The moments to which some tables can be restored. Times are in RFC 3339 format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedWindow {
    /// The tables, as `keyspace.table`.
    pub tables: Vec<String>,
    /// The first moment.
    pub from: String,
    /// The last moment.
    pub until: String,
}

/// The names of tables, by the first and last moment of their window.
type TablesByWindow = BTreeMap<(String, String), Vec<String>>;

fn listed_windows(windows: TablesByWindow) -> Vec<ListedWindow> {
    let listed = |((from, until), tables)| ListedWindow { tables, from, until };
    windows.into_iter().map(listed).collect()
}

impl From<&Manifest> for ListedBackup {
    fn from(manifest: &Manifest) -> ListedBackup {
        let tables = manifest.nodes.iter().flat_map(|node| &node.tables);
        let omitted = manifest.absent.iter().filter(|table| table.gap.is_none());
        ListedBackup {
            name: manifest.name.clone(),
            created_at: manifest.created_at(),
            nodes: manifest.nodes.len(),
            tables: tables.map(|table| table.id).collect::<BTreeSet<_>>().len(),
            files: manifest.files().count(),
            bytes: manifest.files().fold(0, |sum, file| sum.saturating_add(file.bytes)),
            missing_tables: manifest.missing_tables().map(AbsentTable::qualified_name).collect(),
            shortfalls: manifest.shortfalls(),
            omitted_tables: omitted.map(AbsentTable::qualified_name).collect(),
            ..ListedBackup::default()
        }
    }
}

impl ListedBackup {
    fn set_windows(&mut self, windows: &Windows) {
        let common = windows.intersection(|_| true);
        (self.restorable_from, self.restorable_until) = common.format().unzip();
        let mut longer = TablesByWindow::new();
        for table in windows.tables.values() {
            let last = table.window.last.min(table.lifetime.end.saturating_sub(1));
            let first = table.window.first.max(table.lifetime.start);
            let window = Window { first, last, ..table.window };
            if last > common.last
                && let Some(times) = window.format()
            {
                longer.entry(times).or_default().push(table.table.qualified_name());
            }
        }
        self.table_windows = listed_windows(longer);
    }
}

/// Adds a window to those of earlier backups, and merges it with the last if they overlap. Their
/// times sort as text.
fn add_window<'a>(windows: &mut Vec<(&'a str, &'a str)>, from: &'a str, until: &'a str) {
    match windows.last_mut() {
        Some((start, end)) if from <= *end => {
            *start = from.min(start);
            *end = until.max(end);
        }
        _ => windows.push((from, until)),
    }
}

/// Returns the windows in which `backups` can restore all tables, merged where they overlap.
pub fn restorable_windows(backups: &[ListedBackup]) -> Vec<(&str, &str)> {
    let mut windows = Vec::new();
    for backup in backups {
        let Some(from) = backup.restorable_from.as_deref() else { continue };
        let Some(until) = backup.restorable_until.as_deref() else { continue };
        add_window(&mut windows, from, until);
    }
    windows
}

/// Returns the merged windows of single tables that reach beyond the [`restorable_windows`].
pub fn table_windows(backups: &[ListedBackup]) -> Vec<ListedWindow> {
    let mut by_table = BTreeMap::<&str, Vec<(&str, &str)>>::new();
    for window in backups.iter().flat_map(|backup| &backup.table_windows) {
        for table in &window.tables {
            add_window(by_table.entry(table).or_default(), &window.from, &window.until);
        }
    }
    let common = restorable_windows(backups);
    let mut longer = TablesByWindow::new();
    for (table, windows) in by_table {
        for (from, until) in windows {
            if !common.iter().any(|(start, end)| *start <= from && until <= *end) {
                let times = (from.to_owned(), until.to_owned());
                longer.entry(times).or_default().push(table.to_owned());
            }
        }
    }
    listed_windows(longer)
}

/// The outcome of a prune.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PruneSummary {
    /// The names of the deleted backups.
    pub deleted_backups: Vec<String>,
    /// Number of SSTables deleted.
    pub deleted_files: usize,
    /// Total size of the deleted SSTables.
    pub deleted_bytes: u64,
    /// Total size of the deleted part of the commit log archive.
    #[serde(default)]
    pub deleted_archive_bytes: u64,
    /// Whether all SSTables were kept because a backup is running.
    pub files_deferred: bool,
    /// Number of backups that belong to other clusters, and were therefore kept.
    #[serde(default)]
    pub foreign_backups: usize,
}

/// Returns a name such as `20261225T213000.123Z-9f3a01c4`. Names sort by time.
pub(crate) fn backup_name(now_micros: i64, kind: BackupKind, cluster: ClusterId) -> String {
    let time = print_timestamp_iso(now_micros / 1000).replace(['-', ':'], "");
    let infix = match kind {
        BackupKind::Regular => "-",
        BackupKind::Selective => SELECTIVE_INFIX,
        BackupKind::Extra => EXTRA_INFIX,
    };
    format!("{time}{infix}{}", cluster_tag(cluster))
}

/// Returns whether the backup `name` is dated after `now_micros`, so that a clock must be wrong.
pub(crate) fn is_in_future(name: &str, now_micros: i64, cluster: ClusterId) -> bool {
    let latest_micros = now_micros.saturating_add(CLOCK_SKEW_MICROS);
    *name > *backup_name(latest_micros, BackupKind::Regular, cluster)
}

/// Records that this cluster's backups that are dated in the future precede the new backup `name`.
pub(crate) async fn mark_postdated(
    context: &BackupContext,
    store: &dyn Store,
    name: &str,
) -> Result<()> {
    let now_micros = context.clock.wall_micros();
    let cluster = context.metadata.cluster_id();
    let is_postdated = |other: &str| {
        cluster_of(other) == cluster_of(name) && is_in_future(other, now_micros, cluster)
    };
    Listing::read(store).await?.mark(store, name, is_postdated).await
}

/// Checks that the last of the sorted `names` is known to be the latest backup.
///
/// A backup that is dated in the future may have been taken before or after the others. If all are,
/// this node's clock is behind, and their order holds.
pub(crate) fn check_order(names: &[String], now_micros: i64, cluster: ClusterId) -> Result<()> {
    let is_future = |name: &str| is_in_future(name, now_micros, cluster);
    match (names.iter().rfind(|name| !is_future(name.as_str())), names.last()) {
        (Some(past), Some(last)) if past != last => Err(BackupError::Rejected(format!(
            "the backup {last} is dated in the future, so it may be older than {past}: choose one \
             with --backup NAME; see `helenus backup list`"
        ))),
        _ => Ok(()),
    }
}

pub(crate) fn cluster_of(name: &str) -> &str {
    name.rsplit('-').next().unwrap_or_default()
}

pub(crate) fn manifest_key(name: &str) -> String {
    format!("{BACKUPS}/{name}.json")
}

/// Returns the names of all backups, oldest first.
pub(crate) async fn names(store: &dyn Store) -> Result<Vec<String>> {
    Ok(Listing::read(store).await?.names)
}

/// Returns the names of this cluster's backups, oldest first, except those dated in the future.
pub(crate) async fn own_names(context: &BackupContext, store: &dyn Store) -> Result<Vec<String>> {
    let mut names = names(store).await?;
    let now_micros = context.clock.wall_micros();
    let cluster = context.metadata.cluster_id();
    let tag = cluster_tag(cluster);
    names.retain(|name| cluster_of(name) == tag && !is_in_future(name, now_micros, cluster));
    Ok(names)
}

pub(crate) async fn load(store: &dyn Store, name: &str) -> Result<Manifest> {
    let key = manifest_key(name);
    let bytes = store.get_all(&key, manifest::BYTES_MAX).await?;
    let mut manifest = Manifest::decode(&bytes, &store.location(&key))?;
    // The object's name identifies the backup, even if it has been renamed.
    name.clone_into(&mut manifest.name);
    Ok(manifest)
}

pub(crate) async fn list(store: &dyn Store) -> Result<Vec<ListedBackup>> {
    let mut backups = Vec::new();
    let mut timelines = BTreeMap::new();
    for name in names(store).await? {
        backups.push(match describe(store, &name, &mut timelines).await {
            Ok(backup) => backup,
            Err(BackupError::Missing(_)) => continue,
            Err(error) => {
                ListedBackup { name, error: Some(error.to_string()), ..Default::default() }
            }
        });
    }
    Ok(backups)
}

/// `timelines` caches the archive of each cluster.
async fn describe(
    store: &dyn Store,
    name: &str,
    timelines: &mut BTreeMap<String, Timeline>,
) -> Result<ListedBackup> {
    let manifest = load(store, name).await?;
    let mut backup = ListedBackup::from(&manifest);
    if manifest.archive.is_none() {
        return Ok(backup);
    }
    let cluster = cluster_of(name);
    if !timelines.contains_key(cluster) {
        timelines
            .insert(cluster.to_owned(), Timeline::load(store, cluster, &[], Detail::Rounds).await?);
    }
    if let Some(windows) = timelines[cluster].windows(&manifest)? {
        backup.set_windows(&windows);
    }
    Ok(backup)
}

/// Prunes this cluster's backups at `url` under a lease, unless `task` is cancelled. While it watches
/// a lease that is dated in the future, it calls `meanwhile` repeatedly.
pub(crate) async fn prune_cluster<F: Future<Output = Result<()>> + Send>(
    context: &BackupContext,
    url: &str,
    keep: usize,
    meanwhile: impl Fn() -> F + Sync,
    task: &Task,
) -> Result<PruneSummary> {
    let work = async {
        let store = store::open(context, url, task)?;
        let clock = context.clock.clone();
        // This precedes the prune's own lease, for which backups and restores would wait.
        let wait = || {
            let reason = "a backup or restore is dated in the future; \
                          checking for up to 10 minutes whether it still runs";
            task.set_waiting(Some(reason.into()));
            let other_work = meanwhile();
            async move {
                other_work.await?;
                context.sleep(lease::WATCH_INTERVAL, task).await
            }
        };
        lease::delete_postdated(&*store, &*clock, wait).await?;
        task.set_waiting(None);
        let id = context.random.next_u64();
        let mut lease = Lease::create(&*store, clock, id, Holder::Prune).await?;
        let now_micros = context.engine.purge_clock().guarded_micros(Downtime::Trusted);
        let cluster = cluster_tag(context.metadata.cluster_id());
        let result = prune(&*store, &mut lease, keep, &cluster, now_micros, task).await;
        lease.release().await;
        result
    };
    context.with_cancellation(task, work).await
}

/// The backups that a prune has kept so far, and that count toward `backup.keep`.
#[derive(Default)]
struct KeptBackups {
    count: usize,
    /// Those without rows, which are not in `count` and displace only each other.
    empty_count: usize,
    /// How many of them do not contain a table that existed at their time.
    absences: BTreeMap<TableId, usize>,
}

impl KeptBackups {
    fn add(&mut self, manifest: &Manifest) {
        if !manifest.has_rows(None) {
            self.empty_count += 1;
            return;
        }
        self.count += 1;
        for table in &manifest.absent {
            *self.absences.entry(TableId(table.id)).or_default() += 1;
        }
    }

    /// Returns the tables whose older backups are still needed, because of the absences.
    fn short_tables(&self, keep: usize) -> TableSet {
        let short = self.absences.iter().filter(|(_, absences)| self.count - **absences < keep);
        short.map(|(table, _)| *table).collect()
    }

    /// Returns whether an older backup is needed beside these.
    fn needs(&self, manifest: &Manifest, keep: usize) -> bool {
        if !manifest.has_rows(None) {
            return self.count + self.empty_count < keep;
        }
        let short_tables = self.short_tables(keep).difference(&manifest.absent_ids());
        let mut tables = manifest.nodes.iter().flat_map(|node| &node.tables);
        self.count < keep || tables.any(|table| short_tables.contains(TableId(table.id)))
    }
}

/// Keeps the newest `keep` backups of each table of the cluster with this [`cluster_tag`], and deletes
/// its others, then the SSTables and the part of its archive that no backup needs.
async fn prune(
    store: &dyn Store,
    lease: &mut Lease<'_>,
    keep: usize,
    cluster: &str,
    now_micros: i64,
    task: &Task,
) -> Result<PruneSummary> {
    // Leases are listed first, so that a backup that commits meanwhile is in one of the two lists.
    let holders = lease.others(now_micros).await?;
    let mut summary =
        PruneSummary { files_deferred: holders.contains(&Holder::Backup), ..Default::default() };
    let mut proceed = async || {
        if task.is_cancelled() { Err(BackupError::Cancelled) } else { lease.renew().await }
    };
    let mut unused = store.list(SSTABLES).await?;
    let mut newer = KeptBackups::default();
    let mut oldest_manifest: Option<Manifest> = None;
    let listing = Listing::read(store).await?;
    for name in listing.names.iter().rev() {
        let is_own = cluster_of(name) == cluster;
        let may_delete = is_own && !holders.contains(&Holder::Reader(name.clone()));
        if may_delete && newer.count >= keep && newer.short_tables(keep).is_empty() {
            summary.deleted_backups.insert(0, name.clone());
            continue;
        }
        proceed().await?;
        let manifest = match load(store, name).await {
            Ok(manifest) => manifest,
            // No table can be restored from it.
            Err(error) if may_delete && newer.count >= keep && error.is_lost() => {
                summary.deleted_backups.insert(0, name.clone());
                continue;
            }
            Err(error) => {
                return Err(BackupError::Rejected(format!(
                    "nothing was pruned, because the files of backup {name} are unknown: {error}"
                )));
            }
        };
        if may_delete && !newer.needs(&manifest, keep) {
            summary.deleted_backups.insert(0, name.clone());
            continue;
        }
        for file in manifest.files() {
            unused.remove(&file.path);
        }
        if !is_own {
            summary.foreign_backups += 1;
            continue;
        }
        // A backup from a clock that was ahead must not displace those that were taken after it.
        let is_future = manifest.created_at_micros > now_micros.saturating_add(CLOCK_SKEW_MICROS);
        if BackupKind::of(name) != BackupKind::Extra && !is_future {
            newer.add(&manifest);
        }
        // The archive goes by dates, also where they differ from the order of the backups.
        if oldest_manifest.as_ref().is_none_or(|oldest| manifest.name < oldest.name) {
            oldest_manifest = Some(manifest);
        }
    }
    // Manifests go first, so that an interrupted prune leaves only complete backups.
    for name in &summary.deleted_backups {
        proceed().await?;
        store.delete(&manifest_key(name)).await?;
        listing.delete_marker(store, name).await?;
    }
    // Without any manifest, the location may not be a repository, and its files may be unrelated.
    if summary.files_deferred || listing.names.is_empty() {
        return Ok(summary);
    }
    task.set_total(unused.len() as u64, "files");
    for (key, bytes) in unused {
        proceed().await?;
        store.delete(&key).await?;
        summary.deleted_files += 1;
        summary.deleted_bytes += bytes;
        task.advance(1);
    }
    if let Some(oldest) = &oldest_manifest {
        task.set_activity("pruning the commit log archive");
        for (key, bytes) in timeline::expired_objects(store, cluster, oldest).await? {
            proceed().await?;
            store.delete(&key).await?;
            summary.deleted_archive_bytes += bytes;
        }
    }
    Ok(summary)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use futures_util::FutureExt;
    use helenus_platform::clock::{Clock, ManualClock};
    use helenus_platform::disk::MemoryDisk;
    use helenus_platform::random::SeededRandom;

    use super::*;
    use crate::lease::DURATION_MICROS;
    use crate::manifest::tests::manifest;
    use crate::store::DirectoryStore;

    struct Fixture {
        store: Box<dyn Store>,
        clock: Arc<ManualClock>,
    }

    fn now<T>(future: impl Future<Output = Result<T>>) -> T {
        future.now_or_never().unwrap().unwrap()
    }

    impl Fixture {
        /// Cluster `a` has three backups, and cluster `b` one that is older.
        fn new() -> Fixture {
            let disk = Arc::new(MemoryDisk::new());
            let random = Arc::new(SeededRandom::new(1));
            let store: Box<dyn Store> =
                Box::new(DirectoryStore { disk, random, root: "/r".into() });
            let backups: [(&str, &[&str]); 4] = [
                ("0-b", &["sstables/b/0"]),
                ("1-a", &["sstables/a/1", "sstables/a/shared"]),
                ("2-a", &["sstables/a/2"]),
                ("3-a", &["sstables/a/3", "sstables/a/shared"]),
            ];
            for (name, files) in backups {
                for file in files.iter() {
                    now(store.put_all(file, vec![0]));
                }
                now(store.put_all(&manifest_key(name), manifest(name, 1, files).encode().unwrap()));
            }
            now(store.put_all("sstables/a/orphan", vec![0]));
            Fixture { store, clock: Arc::new(ManualClock::new(0)) }
        }

        fn lease(&self, id: u64, holder: Holder) -> Lease<'_> {
            now(Lease::create(&*self.store, self.clock.clone(), id, holder))
        }

        fn prune(&self) -> Result<PruneSummary> {
            let mut lease = self.lease(0, Holder::Prune);
            let task = Task::detached();
            prune(&*self.store, &mut lease, 1, "a", self.clock.wall_micros(), &task)
                .now_or_never()
                .unwrap()
        }

        fn files(&self) -> String {
            let keys: Vec<String> = now(self.store.list(SSTABLES)).into_keys().collect();
            keys.join(" ").replace("sstables/", "")
        }
    }

    #[test]
    fn prune_deletes_nothing_in_a_location_without_backups() {
        let fixture = Fixture::new();
        for name in now(names(&*fixture.store)) {
            now(fixture.store.delete(&manifest_key(&name)));
        }
        assert_eq!(fixture.prune().unwrap().deleted_files, 0);
    }

    #[test]
    fn prune_keeps_the_newest_backups_and_those_of_other_clusters() {
        let fixture = Fixture::new();
        assert_eq!(fixture.prune().unwrap().deleted_backups, ["1-a", "2-a"]);
        assert_eq!(now(names(&*fixture.store)), ["0-b", "3-a"]);
        assert_eq!(fixture.files(), "a/3 a/shared b/0");
    }

    #[test]
    fn running_backup_protects_all_files_until_its_lease_expires() {
        let fixture = Fixture::new();
        let before = fixture.files();
        let mut lease = fixture.lease(1, Holder::Backup);
        for _ in 0..10 {
            fixture.clock.advance(Duration::from_secs(120));
            now(lease.renew());
            assert!(fixture.prune().unwrap().files_deferred);
            assert_eq!(fixture.files(), before);
        }
        fixture.clock.advance(Duration::from_micros(DURATION_MICROS as u64));
        assert_eq!(fixture.prune().unwrap().deleted_files, 3);
    }

    #[test]
    fn lease_of_a_prune_expires_although_the_clock_was_set_back() {
        let fixture = Fixture::new();
        fixture.clock.set_wall_micros(100 * DURATION_MICROS);
        let mut running = fixture.lease(1, Holder::Prune);
        fixture.clock.set_wall_micros(0);
        let mut backup = fixture.lease(2, Holder::Backup);
        for _ in 0..10 {
            fixture.clock.advance(Duration::from_secs(120));
            now(running.renew());
            assert!(now(backup.sees_prune()));
        }
        fixture.clock.set_wall_micros(0);
        fixture.clock.advance(Duration::from_micros(DURATION_MICROS as u64 + 1));
        assert!(!now(backup.sees_prune()));
        assert!(!now(fixture.lease(3, Holder::Backup).sees_prune()));
        assert!(matches!(running.renew().now_or_never(), Some(Err(BackupError::LeaseExpired(_)))));
    }

    #[test]
    fn lease_of_a_backup_expires_although_the_clock_was_set_back() {
        let fixture = Fixture::new();
        fixture.clock.set_wall_micros(200 * DURATION_MICROS);
        let mut backup = fixture.lease(1, Holder::Backup);
        let watch = |mut running: Option<&mut Lease<'_>>| {
            let started_at = fixture.clock.monotonic();
            now(lease::delete_postdated(&*fixture.store, &*fixture.clock, || {
                fixture.clock.advance(Duration::from_secs(30));
                if let Some(lease) = &mut running {
                    now(lease.renew());
                }
                std::future::ready(Ok(()))
            }));
            (fixture.clock.monotonic() - started_at).as_secs()
        };
        assert_eq!(watch(None), 0, "the lease is not dated in the future");

        fixture.clock.set_wall_micros(100 * DURATION_MICROS);
        assert_eq!(watch(Some(&mut backup)), 60);
        assert!(fixture.prune().unwrap().files_deferred);

        fixture.clock.set_wall_micros(0);
        assert_eq!(watch(None), 630);
        assert_eq!(fixture.prune().unwrap().deleted_files, 3);
    }

    #[test]
    fn backup_from_the_future_displaces_no_other() {
        let fixture = Fixture::new();
        let mut future = manifest("4-a", 1, &[]);
        future.created_at_micros = i64::MAX / 2;
        now(fixture.store.put_all(&manifest_key("4-a"), future.encode().unwrap()));
        assert_eq!(fixture.prune().unwrap().deleted_backups, ["1-a", "2-a"]);
    }

    #[test]
    fn backup_from_the_future_is_not_taken_for_the_latest() {
        const HOUR_MICROS: i64 = 3_600_000_000;
        let cluster = ClusterId([1; 16]);
        let names =
            [1, 2, 4].map(|hour| backup_name(hour * HOUR_MICROS, BackupKind::Regular, cluster));
        let error = check_order(&names, 3 * HOUR_MICROS, cluster).unwrap_err().to_string();
        assert!(error.contains(names[1].as_str()) && error.contains(names[2].as_str()), "{error}");
        check_order(&names, 4 * HOUR_MICROS, cluster).unwrap();
        check_order(&names, 0, cluster).unwrap();
        // A backup that is chosen by name is the only candidate.
        check_order(&names[2..], 3 * HOUR_MICROS, cluster).unwrap();
    }

    #[test]
    fn running_restore_protects_its_backup() {
        let fixture = Fixture::new();
        let _lease = fixture.lease(1, Holder::Reader("1-a".into()));
        assert_eq!(fixture.prune().unwrap().deleted_backups, ["2-a"]);
        assert_eq!(fixture.files(), "a/1 a/3 a/shared b/0");
    }

    #[test]
    fn unreadable_manifest_stops_the_prune_before_any_deletion() {
        let fixture = Fixture::new();
        let before = fixture.files();
        now(fixture.store.put_all(&manifest_key("0-b"), b"garbage".to_vec()));
        assert!(fixture.prune().unwrap_err().to_string().contains("0-b.json is corrupt"));
        assert_eq!((now(names(&*fixture.store)).len(), fixture.files()), (4, before));
    }
}
