//! The source of a restore: either a backup or a set of snapshots.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use helenus_cluster::state::ClusterState;
use helenus_gossip::HostId;
use helenus_jobs::task::Task;
use helenus_platform::checksum::{Crc32, crc32};
use helenus_platform::disk::Disk;
use helenus_platform::runtime::BoxFuture;
use helenus_storage::sstable::{BlockCache, Header, SsTable};

use crate::archive::timeline::Chunk;
use crate::config::BackupUrl;
use crate::context::BackupContext;
use crate::downloads;
use crate::error::{BackupError, Result};
use crate::keys::{self, DirectoryKeys};
use crate::lease::{Holder, Lease};
use crate::manifest::{ArchiveBase, FileEntry, Manifest, SNAPSHOT_FILE_NAME};
use crate::member_store::MemberStore;
use crate::message::{Resumption, SourceId};
use crate::repository;
use crate::store::{self, Store};

pub(crate) struct RestoreSource {
    pub(crate) id: SourceId,
    /// Carries the keys of encrypted objects.
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) store: Box<dyn Store>,
    pub(crate) manifest: Manifest,
    /// The source has the writes before this time, in microseconds since the Unix epoch.
    pub(crate) taken_at_micros: i64,
    /// Set for a restore to a moment.
    pub(crate) log: Option<ArchivedLog>,
    /// Set once the members have downloaded the objects.
    holders: Option<Holders>,
}

/// The members that hold the objects of a source.
struct Holders {
    by_key: BTreeMap<String, HostId>,
    members: MemberStore,
    local_host: HostId,
    local_dir: PathBuf,
}

/// One node's SSTable in a source.
#[derive(Clone, Copy)]
pub(crate) struct SourceFile<'a> {
    pub(crate) host_id: &'a str,
    pub(crate) table: u32,
    pub(crate) entry: &'a FileEntry,
}

/// The objects of a source that one node verifies.
pub(crate) struct Share<'a> {
    pub(crate) files: Vec<SourceFile<'a>>,
    pub(crate) chunks: Vec<&'a Chunk>,
}

impl<'a> Share<'a> {
    /// Returns the key and size of each chunk, and then of each file.
    pub(crate) fn objects(&self) -> Vec<(&'a str, u64)> {
        let chunks = self.chunks.iter().map(|chunk| (chunk.key.as_str(), chunk.bytes));
        let files = self.files.iter().map(|file| (file.entry.path.as_str(), file.entry.bytes));
        chunks.chain(files).collect()
    }
}

/// The mutations that a restore replays onto its backup.
pub(crate) struct ArchivedLog {
    pub(crate) at_micros: i64,
    /// The metadata at that moment.
    pub(crate) state: ClusterState,
    pub(crate) base: ArchiveBase,
    pub(crate) chunks: Vec<Chunk>,
}

impl RestoreSource {
    /// Creates a source, and sets the fingerprint of `id`.
    pub(crate) fn new(
        context: &BackupContext,
        mut id: SourceId,
        store: Box<dyn Store>,
        manifest: Manifest,
        taken_at_micros: i64,
    ) -> Result<RestoreSource> {
        id.fingerprint = crc32(&manifest.encode()?);
        let disk = context.disk.clone();
        Ok(RestoreSource { id, disk, store, manifest, taken_at_micros, log: None, holders: None })
    }

    /// Opens the backup `name` in one repository, or else the snapshots at `urls`.
    pub(crate) async fn open(
        context: &BackupContext,
        urls: &[String],
        name: Option<&str>,
        task: &Task,
    ) -> Result<RestoreSource> {
        let (store, taken_at_micros, manifest, name) = match (urls, name) {
            ([url], Some(name)) => {
                let store = store::open(context, url, task)?;
                let names = repository::names(&*store).await?;
                if !names.iter().any(|candidate| candidate == name) {
                    return Err(BackupError::UnknownBackup { url: url.clone(), name: name.into() });
                }
                let manifest = repository::load(&*store, name).await?;
                keys::import(&*context.disk, &*store).await?;
                (store, manifest.created_at_micros, manifest, Some(name.to_owned()))
            }
            _ if name.is_some() => {
                return Err(BackupError::Rejected("--backup needs exactly one URL".to_owned()));
            }
            _ => {
                let (manifest, taken_at_micros) = merge_snapshots(context, urls)?;
                (store::directory(context, "/"), taken_at_micros, manifest, None)
            }
        };
        let id = SourceId { urls: urls.to_vec(), name, ..SourceId::default() };
        RestoreSource::new(context, id, store, manifest, taken_at_micros)
    }

    /// Protects a backup from pruning. A read-only repository is read without that protection.
    pub(crate) async fn lease(&self, context: &BackupContext) -> Option<Lease<'_>> {
        let holder = Holder::Reader(self.id.name.clone()?);
        let clock = context.clock.clone();
        let id = context.random.next_u64();
        let lease = Lease::create(&*self.store, clock, id, holder).await;
        lease.inspect_err(|error| tracing::warn!(%error, "reading a backup without a lease")).ok()
    }

    /// Returns the part of the chunks, and of the files of `tables`, that falls to the node with this
    /// index among `count`.
    pub(crate) fn share(&self, tables: &[u32], (index, count): (usize, usize)) -> Share<'_> {
        let mut files = Vec::new();
        for node in &self.manifest.nodes {
            for table in node.tables.iter().filter(|table| tables.contains(&table.id)) {
                let file = |entry| SourceFile { host_id: &node.host_id, table: table.id, entry };
                files.extend(table.files.iter().map(file));
            }
        }
        // This evens out the shares. Below feature level 5, other nodes expect the manifest's order.
        if self.id.resumption.is_some() {
            files.sort_by_key(|file| (Reverse(file.entry.bytes), file.entry.path.clone()));
        }
        Share {
            files: files.into_iter().skip(index).step_by(count.max(1)).collect(),
            chunks: self.chunks().iter().skip(index).step_by(count.max(1)).collect(),
        }
    }

    /// Reads from now on from the members that have downloaded the objects, if any have.
    pub(crate) fn read_from_holders(&mut self, context: &BackupContext) {
        let Some(Resumption { holders, tables, .. }) = &self.id.resumption else { return };
        let mut by_key = BTreeMap::new();
        for (index, holder) in holders.iter().enumerate() {
            let objects = self.share(tables, (index, holders.len())).objects();
            by_key.extend(objects.into_iter().map(|(key, _)| (key.to_owned(), *holder)));
        }
        self.holders = (!by_key.is_empty()).then(|| Holders {
            by_key,
            members: MemberStore::new(context),
            local_host: context.metadata.host_id(),
            local_dir: downloads::objects_dir(&context.data_dir),
        });
    }

    pub(crate) fn is_read_from_members(&self) -> bool {
        self.holders.is_some() || self.id.members.is_some()
    }

    /// Reads part of an object from its holder, or else from the store.
    pub(crate) fn get<'a>(
        &'a self,
        key: &'a str,
        range: Range<u64>,
    ) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(async move {
            if let Some(Holders { by_key, members, .. }) = &self.holders
                && let Some(holder) = by_key.get(key)
                && let Some(bytes) = members.read_download(holder, key, range.clone()).await
            {
                return Ok(bytes);
            }
            self.store.get(key, range).await
        })
    }

    /// Returns the path of an object of `bytes` bytes, if it can be read without a download.
    pub(crate) fn local_path(&self, key: &str, bytes: u64) -> Option<PathBuf> {
        let Some(holders) = &self.holders else { return self.store.local_path(key) };
        if holders.by_key.get(key) != Some(&holders.local_host) {
            return None;
        }
        let path = holders.local_dir.join(key);
        let held_bytes = self.disk.open(&path).and_then(|file| file.len()).ok()?;
        (held_bytes == bytes).then_some(path)
    }

    /// Fails unless the store has the object, with `bytes` bytes.
    pub(crate) async fn check_size(&self, key: &str, bytes: u64) -> Result<()> {
        let size = self.store.size(key).await?;
        if size != bytes {
            let detail = format!("it has {size} bytes, but the manifest records {bytes}");
            return Err(BackupError::corrupt(self.store.location(key), detail));
        }
        Ok(())
    }

    /// Fails unless `crc` is the checksum that the manifest records for `file`, if it records any.
    pub(crate) fn check_crc(&self, file: &FileEntry, crc: Crc32) -> Result<()> {
        if file.crc32.is_some_and(|expected| expected != crc.finish()) {
            let detail = "checksum mismatch";
            return Err(BackupError::corrupt(self.store.location(&file.path), detail));
        }
        Ok(())
    }
}

/// Returns whether `url` is the directory of a snapshot, rather than a repository.
pub(crate) fn is_snapshot(context: &BackupContext, url: &str) -> bool {
    let has_manifest = |dir: PathBuf| context.disk.exists(&dir.join(SNAPSHOT_FILE_NAME));
    snapshot_dir(url).is_ok_and(|dir| has_manifest(dir).unwrap_or(false))
}

/// Opens a snapshot's link to an SSTable of `bytes` bytes.
///
/// Fails if another SSTable was copied over it. That one passes all of its own checksums.
pub(crate) fn open_linked(
    disk: &dyn Disk,
    path: &Path,
    bytes: u64,
) -> helenus_storage::Result<Arc<SsTable>> {
    let file = SsTable::open(disk, path, &BlockCache::for_one_pass())?;
    if !is_named_after(path, file.header()) || file.file_bytes() != bytes {
        return Err(replaced(path));
    }
    Ok(file)
}

/// Fails if `start`, the beginning of the link or object at `path`, is another SSTable's header.
pub(crate) fn check_id(start: &[u8], path: &Path) -> helenus_storage::Result<()> {
    match Header::from_file_start(start) {
        Some(header) if !is_named_after(path, &header) => Err(replaced(path)),
        _ => Ok(()),
    }
}

fn is_named_after(path: &Path, header: &Header) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(&header.id.to_string()))
}

fn replaced(path: &Path) -> helenus_storage::Error {
    helenus_storage::Error::corrupt("the file was replaced by another").at_file(path, Some(0))
}

fn snapshot_dir(url: &str) -> Result<PathBuf> {
    match BackupUrl::parse(url).map_err(BackupError::InvalidUrl)? {
        BackupUrl::Directory(path) => Ok(path.into()),
        BackupUrl::Bucket { .. } => Err(BackupError::InvalidUrl("a snapshot must be a directory")),
    }
}

/// Combines the snapshots of several nodes into one manifest with absolute paths. Also returns the
/// time of the earliest.
fn merge_snapshots(context: &BackupContext, urls: &[String]) -> Result<(Manifest, i64)> {
    let mut earliest_micros = i64::MAX;
    let mut merged: Option<Manifest> = None;
    for url in urls {
        let dir = snapshot_dir(url)?;
        if urls.len() > 1 && !is_snapshot(context, url) {
            return Err(BackupError::Rejected(format!(
                "{url} is not a snapshot, since it has no {SNAPSHOT_FILE_NAME}: pass one \
                 repository, or one snapshot directory for each node"
            )));
        }
        let mut manifest = Manifest::load_snapshot(&*context.disk, &dir)?;
        earliest_micros = earliest_micros.min(manifest.created_at_micros);
        DirectoryKeys::new(context.disk.clone(), context.random.clone(), &dir).import()?;
        let tables = manifest.nodes.iter_mut().flat_map(|node| &mut node.tables);
        for file in tables.flat_map(|table| &mut table.files) {
            file.path = Path::join(&dir, &file.path).display().to_string();
        }
        let Some(merged) = &mut merged else {
            merged = Some(manifest);
            continue;
        };
        let is_same_ring =
            (&manifest.cluster_id, manifest.ring_epoch) == (&merged.cluster_id, merged.ring_epoch);
        let mut hosts = manifest.nodes.iter().map(|node| &node.host_id);
        if !is_same_ring || hosts.any(|host| merged.nodes.iter().any(|n| n.host_id == *host)) {
            return Err(BackupError::Rejected(format!(
                "{url} does not belong with the preceding snapshots: they must come from different \
                 nodes of one cluster, with no topology change in between"
            )));
        }
        merged.raise_level_to(&manifest);
        merged.nodes.extend(manifest.nodes);
        for (name, mut keyspace) in manifest.keyspaces {
            let entry = merged.keyspaces.entry(name).or_default();
            keyspace.definitions.retain(|definition| !entry.definitions.contains(definition));
            entry.definitions.extend(keyspace.definitions);
            entry.required_replicas = keyspace.required_replicas;
        }
    }
    Ok((merged.ok_or(BackupError::InvalidUrl("none was given"))?, earliest_micros))
}
