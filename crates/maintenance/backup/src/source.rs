//! The source of a restore: either a backup or a set of snapshots.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use helenus_cluster::state::ClusterState;
use helenus_jobs::task::Task;
use helenus_platform::checksum::{Crc32, crc32};
use helenus_platform::disk::Disk;
use helenus_platform::io_budget::Work;
use helenus_storage::sstable::{BlockCache, Header, SsTable};

use crate::archive::timeline::Chunk;
use crate::config::BackupUrl;
use crate::context::{BackupContext, check_cancelled};
use crate::error::{BackupError, Result};
use crate::keys::{self, DirectoryKeys};
use crate::lease::{Holder, Lease};
use crate::manifest::{ArchiveBase, FileEntry, Manifest, SNAPSHOT_FILE_NAME};
use crate::message::SourceId;
use crate::repository;
use crate::store::{self, Store};

const CHUNK_BYTES: u64 = 8 << 20;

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
        Ok(RestoreSource { id, disk, store, manifest, taken_at_micros, log: None })
    }

    /// Opens the snapshots at `urls`, or else the named or latest backup of one repository.
    pub(crate) async fn open(
        context: &BackupContext,
        urls: &[String],
        name: Option<&str>,
        task: &Task,
    ) -> Result<RestoreSource> {
        let is_snapshot = |url: &String| {
            snapshot_dir(url).is_ok_and(|dir| {
                context.disk.exists(&dir.join(SNAPSHOT_FILE_NAME)).unwrap_or(false)
            })
        };
        let (store, taken_at_micros, manifest, name) = match urls {
            [url] if name.is_some() || !is_snapshot(url) => {
                let store = store::open(context, url, task)?;
                let mut names = repository::names(&*store).await?;
                names.retain(|candidate| name.is_none_or(|name| name == candidate));
                let now_micros = context.clock.wall_micros();
                repository::check_order(&names, now_micros, context.metadata.cluster_id())?;
                let name = names.pop().ok_or_else(|| match name {
                    Some(name) => {
                        BackupError::UnknownBackup { url: url.clone(), name: name.into() }
                    }
                    None => BackupError::NoBackup(url.clone()),
                })?;
                let manifest = repository::load(&*store, &name).await?;
                keys::import(&*context.disk, &*store).await?;
                (store, manifest.created_at_micros, manifest, Some(name))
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

    /// Passes each chunk of `file` to `consume`, then checks the file's checksum.
    pub(crate) async fn read(
        &self,
        context: &BackupContext,
        work: Work,
        file: &FileEntry,
        task: &Task,
        mut consume: impl FnMut(u64, &[u8]) -> Result<()>,
    ) -> Result<()> {
        let mut crc = Crc32::new();
        for offset in (0..file.bytes).step_by(CHUNK_BYTES as usize) {
            check_cancelled(task)?;
            let started_at = context.clock.monotonic();
            let end = file.bytes.min(offset.saturating_add(CHUNK_BYTES));
            let chunk = self.store.get(&file.path, offset..end).await?;
            crc.update(&chunk);
            consume(offset, &chunk)?;
            task.add_bytes(end - offset);
            context.pace(work, started_at, end - offset, task).await?;
        }
        if file.crc32.is_some_and(|expected| expected != crc.finish()) {
            let detail = "checksum mismatch";
            return Err(BackupError::corrupt(self.store.location(&file.path), detail));
        }
        Ok(())
    }

    pub(crate) async fn verify_file(
        &self,
        context: &BackupContext,
        file: &FileEntry,
        task: &Task,
    ) -> Result<()> {
        check_cancelled(task)?;
        let size = self.store.size(&file.path).await?;
        if size != file.bytes {
            let detail = format!("it has {size} bytes, but the manifest records {}", file.bytes);
            return Err(BackupError::corrupt(self.store.location(&file.path), detail));
        }
        match self.store.local_path(&file.path).filter(|_| file.crc32.is_none()) {
            Some(path) => Ok(open_linked(&*context.disk, &path, size)?.verify()?),
            None => {
                let location = self.store.location(&file.path);
                let check_header = |offset: u64, chunk: &[u8]| match offset {
                    0 => {
                        check_id(chunk, Path::new(&location))?;
                        keys::check_readable(&*context.disk, chunk, &location)
                    }
                    _ => Ok(()),
                };
                self.read(context, Work::Backup, file, task, check_header).await
            }
        }
    }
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
        BackupUrl::S3 { .. } => Err(BackupError::InvalidUrl("a snapshot must be a directory")),
    }
}

/// Combines the snapshots of several nodes into one manifest with absolute paths. Also returns the
/// time of the earliest.
fn merge_snapshots(context: &BackupContext, urls: &[String]) -> Result<(Manifest, i64)> {
    let mut earliest_micros = i64::MAX;
    let mut merged: Option<Manifest> = None;
    for url in urls {
        let dir = snapshot_dir(url)?;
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
