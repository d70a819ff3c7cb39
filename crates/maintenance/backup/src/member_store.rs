//! A read-only [`Store`] of the snapshots in the members' data directories, and the handler that
//! serves them to other nodes. A key is `<host id>/<tag>/<path in the snapshot>`. The handler also
//! serves the [`downloads`] of a restore.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_lock::Semaphore;
use bytes::{Bytes, BytesMut};
use helenus_cluster::members::Member;
use helenus_gossip::HostId;
use helenus_internode::{BASE_LEVEL, Failure, RequestError, Rpc, Verb, VerbRegistry};
use helenus_platform::BoxError;
use helenus_platform::backoff::Backoff;
use helenus_platform::channel;
use helenus_platform::disk::Disk;
use helenus_platform::encoding;
use helenus_platform::runtime::BoxFuture;
use helenus_replica::ClusterContext;
use minicbor::{Decode, Encode};

use crate::auto_snapshot::{self, AutoSnapshot};
use crate::context::{BackupContext, participants};
use crate::downloads;
use crate::error::{BackupError, Result};
use crate::steps::{self, StepRunner};
use crate::store::{Chunks, Store, Visitor};

/// The most that one request reads.
const CHUNK_BYTES_MAX: usize = 2 << 20;
/// Each request that is being served occupies a thread and a chunk of memory.
const REQUESTS_MAX: usize = 16;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for which a request is repeated while its node is up.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The request would fail again.
const FAILED: u16 = Failure::FIRST_VERB_CODE + 2;
const OVERLOADED: u16 = Failure::FIRST_VERB_CODE + 3;

/// Reads from the receiver's snapshots directory. Paths are relative to it.
#[derive(Clone, Encode, Decode)]
#[cbor(flat)]
pub(crate) enum SnapshotRequest {
    #[n(0)]
    Size {
        #[n(0)]
        path: String,
    },
    #[n(1)]
    Read {
        #[n(0)]
        path: String,
        #[n(1)]
        offset: u64,
        #[n(2)]
        length: usize,
    },
    /// Lists the automatic snapshots of a keyspace or table, or of all.
    #[n(2)]
    ListAutomatic {
        #[n(0)]
        name: Option<String>,
    },
    /// Reads from an object that the receiver holds for a restore. From feature level 5.
    #[n(3)]
    ReadDownload {
        #[n(0)]
        key: String,
        #[n(1)]
        offset: u64,
        #[n(2)]
        length: usize,
    },
}

impl Rpc for SnapshotRequest {
    const VERB: Verb = Verb::SnapshotRead;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = SnapshotResponse;
}

#[derive(Encode, Decode)]
#[cbor(flat)]
pub(crate) enum SnapshotResponse {
    #[n(0)]
    Missing,
    #[n(1)]
    Size(#[n(0)] u64),
    #[n(2)]
    Chunk(#[cbor(n(0), with = "encoding::bytes")] Bytes),
    #[n(3)]
    Automatic {
        /// The epoch of the node's schema and ring.
        #[n(0)]
        epoch: u64,
        #[n(1)]
        snapshots: Vec<AutoSnapshot>,
    },
}

/// This node's snapshots directory.
struct LocalSnapshots {
    disk: Arc<dyn Disk>,
    root: PathBuf,
    downloads_root: PathBuf,
    /// The epoch of this node's schema and ring when the request began.
    epoch: u64,
}

fn resolve(root: &Path, path: &str) -> io::Result<PathBuf> {
    if !Path::new(path).components().all(|part| matches!(part, Component::Normal(_))) {
        return Err(io::Error::other("the path leaves the snapshots directory"));
    }
    Ok(root.join(path))
}

impl LocalSnapshots {
    fn new(context: &BackupContext) -> LocalSnapshots {
        LocalSnapshots {
            disk: context.disk.clone(),
            root: context.data_dir.join("snapshots"),
            downloads_root: downloads::objects_dir(&context.data_dir),
            epoch: context.metadata.state().required_epoch(),
        }
    }

    /// Blocks on disk I/O.
    fn serve(&self, request: &SnapshotRequest) -> io::Result<SnapshotResponse> {
        match self.read(request) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(SnapshotResponse::Missing),
            result => result,
        }
    }

    fn read_chunk(&self, path: &Path, offset: u64, length: usize) -> io::Result<SnapshotResponse> {
        let file = self.disk.open(path)?;
        if length > CHUNK_BYTES_MAX {
            return Err(io::Error::other("the requested chunk is too large"));
        }
        if offset.saturating_add(length as u64) > file.len()? {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut chunk = vec![0; length];
        file.read_exact_at(offset, &mut chunk)?;
        Ok(SnapshotResponse::Chunk(chunk.into()))
    }

    fn read(&self, request: &SnapshotRequest) -> io::Result<SnapshotResponse> {
        match request {
            SnapshotRequest::Size { path } => {
                let file = self.disk.open(&resolve(&self.root, path)?)?;
                Ok(SnapshotResponse::Size(file.len()?))
            }
            SnapshotRequest::Read { path, offset, length } => {
                self.read_chunk(&resolve(&self.root, path)?, *offset, *length)
            }
            SnapshotRequest::ReadDownload { key, offset, length } => {
                self.read_chunk(&resolve(&self.downloads_root, key)?, *offset, *length)
            }
            SnapshotRequest::ListAutomatic { name } => {
                let snapshots =
                    auto_snapshot::list_local(&*self.disk, &self.root, name.as_deref())?;
                Ok(SnapshotResponse::Automatic { epoch: self.epoch, snapshots })
            }
        }
    }
}

pub(crate) fn register_verbs(runner: &Arc<StepRunner>, verbs: &VerbRegistry) {
    // Weak because the runner owns internode messaging, which owns this handler.
    let runner = Arc::downgrade(runner);
    let slots = Arc::new(Semaphore::new(REQUESTS_MAX));
    let stopping = || Failure::new(FAILED, "the node is stopping");
    verbs.serve(move |request: SnapshotRequest, _, responder| {
        let runner = runner.upgrade().ok_or_else(stopping)?;
        let Some(slot) = slots.try_acquire_arc() else {
            return Err(Failure::new(OVERLOADED, "too many concurrent reads of snapshots"));
        };
        let snapshots = LocalSnapshots::new(&runner.context);
        let (sender, mut receiver) = channel::bounded(1);
        runner.context.spawn_worker(Box::pin(async move {
            // The connection may have closed.
            drop(sender.try_send(snapshots.serve(&request)));
            drop(slot);
        }));
        responder.defer(async move {
            let result = receiver.recv().await.ok_or_else(stopping)?;
            result.map_err(|error| Failure::new(FAILED, error.to_string()))
        })
    });
}

pub(crate) struct MemberStore {
    local: LocalSnapshots,
    cluster: ClusterContext,
    /// The members that hold data, by the text of their host id.
    members: BTreeMap<String, Arc<Member>>,
}

impl MemberStore {
    pub(crate) fn new(context: &BackupContext) -> MemberStore {
        let members = participants(&context.metadata.state()).into_iter();
        MemberStore {
            local: LocalSnapshots::new(context),
            cluster: context.cluster.clone(),
            members: members.map(|member| (member.host_id.to_string(), member)).collect(),
        }
    }

    /// Returns a member's metadata epoch, and its automatic snapshots of `name` or of everything.
    pub(crate) async fn auto_snapshots(
        &self,
        member: &Member,
        name: Option<&str>,
    ) -> Result<(u64, Vec<AutoSnapshot>), BoxError> {
        let request = SnapshotRequest::ListAutomatic { name: name.map(str::to_owned) };
        match self.request(member, request).await? {
            SnapshotResponse::Automatic { epoch, snapshots } => Ok((epoch, snapshots)),
            _ => Err("unexpected response".into()),
        }
    }

    /// Reads part of an object that `holder` has downloaded for a restore. Returns `None` if that
    /// fails.
    pub(crate) async fn read_download(
        &self,
        holder: &HostId,
        key: &str,
        range: Range<u64>,
    ) -> Option<Bytes> {
        let member = self.members.get(&holder.to_string())?;
        let request =
            |offset, length| SnapshotRequest::ReadDownload { key: key.to_owned(), offset, length };
        self.read_range(member, range, request).await.ok()
    }

    /// Requests `range` in chunks. The error is the first result that is not the expected chunk.
    async fn read_range(
        &self,
        member: &Member,
        range: Range<u64>,
        request: impl Fn(u64, usize) -> SnapshotRequest,
    ) -> Result<Bytes, Result<SnapshotResponse, BoxError>> {
        let mut bytes = BytesMut::with_capacity((range.end - range.start) as usize);
        for offset in range.clone().step_by(CHUNK_BYTES_MAX) {
            let length = (range.end - offset).min(CHUNK_BYTES_MAX as u64) as usize;
            match self.request(member, request(offset, length)).await {
                Ok(SnapshotResponse::Chunk(chunk)) if chunk.len() == length => {
                    bytes.extend_from_slice(&chunk);
                }
                other => return Err(other),
            }
        }
        Ok(bytes.freeze())
    }

    /// Returns the member that holds an object, and the object's path in its snapshots directory.
    fn split<'a>(&self, key: &'a str) -> Result<(&Member, &'a str)> {
        let (host, path) = key.split_once('/').unwrap_or((key, ""));
        let Some(member) = self.members.get(host) else {
            return Err(BackupError::Rejected(format!(
                "cannot read snapshots/{path} of host {host}, which is not a member of the ring"
            )));
        };
        Ok((member, path))
    }

    async fn request(
        &self,
        member: &Member,
        request: SnapshotRequest,
    ) -> Result<SnapshotResponse, BoxError> {
        if member.host_id == self.cluster.metadata().host_id() {
            return Ok(self.local.serve(&request)?);
        }
        let ClusterContext { internode, clock, tasks, .. } = &self.cluster;
        let internode = internode.as_ref().ok_or("internode messaging is disabled")?;
        let retry_until = clock.monotonic() + RETRY_TIMEOUT;
        let attempt = || async {
            if !self.cluster.is_up(&member.host_id) {
                return Ok(None);
            }
            let deadline = internode.deadline(REQUEST_TIMEOUT);
            internode.call(&member.target(), request.clone(), deadline, None).await.map(Some)
        };
        let should_retry = |error: &RequestError, _| {
            let is_permanent = match error {
                RequestError::Failed(failure) => failure.code == FAILED,
                other => matches!(other, RequestError::Unsupported { .. }),
            };
            !is_permanent && clock.monotonic() <= retry_until
        };
        let backoff = Backoff::up_to(BACKOFF_MAX);
        let response = backoff.retry_while(&**tasks.runtime(), attempt, should_retry).await?;
        Ok(response.ok_or("the node is down")?)
    }

    /// Returns the error for a result that is not the expected response.
    fn read_error(&self, key: &str, result: Result<SnapshotResponse, BoxError>) -> BackupError {
        match result {
            Ok(SnapshotResponse::Missing) => BackupError::Missing(self.location(key)),
            Ok(_) => BackupError::store("read", self.location(key), "unexpected response"),
            Err(cause) => BackupError::store("read", self.location(key), cause),
        }
    }

    fn unsupported<T: Send + 'static>(
        &self,
        operation: &'static str,
        key: &str,
    ) -> BoxFuture<'static, Result<T>> {
        let cause = "only the files that a snapshot's manifest names can be read";
        Box::pin(std::future::ready(Err(BackupError::store(operation, self.location(key), cause))))
    }
}

impl Store for MemberStore {
    fn put<'a>(&'a self, key: &'a str, _: u64, _: Chunks<'a>) -> BoxFuture<'a, Result<()>> {
        self.unsupported("write", key)
    }

    fn get<'a>(&'a self, key: &'a str, range: Range<u64>) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(async move {
            let (member, path) = self.split(key)?;
            let request =
                |offset, length| SnapshotRequest::Read { path: path.to_owned(), offset, length };
            self.read_range(member, range, request)
                .await
                .map_err(|other| self.read_error(key, other))
        })
    }

    fn size<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let (member, path) = self.split(key)?;
            match self.request(member, SnapshotRequest::Size { path: path.to_owned() }).await {
                Ok(SnapshotResponse::Size(size)) => Ok(size),
                other => Err(self.read_error(key, other)),
            }
        })
    }

    fn scan<'a>(&'a self, dir: &'a str, _: Visitor<'a>) -> BoxFuture<'a, Result<()>> {
        self.unsupported("list", dir)
    }

    fn delete<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<()>> {
        self.unsupported("delete", key)
    }

    fn location(&self, key: &str) -> String {
        match self.split(key) {
            Ok((member, path)) => format!("snapshots/{path} on {}", steps::address(member)),
            Err(_) => key.to_owned(),
        }
    }

    fn local_path(&self, key: &str) -> Option<PathBuf> {
        let (member, path) = self.split(key).ok()?;
        if member.host_id != self.cluster.metadata().host_id() {
            return None;
        }
        resolve(&self.local.root, path).ok()
    }
}

#[cfg(test)]
mod tests {
    use helenus_platform::disk::MemoryDisk;

    use super::*;

    #[test]
    fn only_bounded_chunks_inside_the_snapshots_directory_are_served() {
        let disk = Arc::new(MemoryDisk::new());
        disk.create_dir_all(Path::new("/data/snapshots/tag")).unwrap();
        for path in ["/data/identity", "/data/snapshots/tag/file"] {
            let contents = vec![7; CHUNK_BYTES_MAX + 1];
            disk.create(Path::new(path)).unwrap().write_all_at(0, &contents).unwrap();
        }
        let snapshots = LocalSnapshots {
            disk,
            root: "/data/snapshots".into(),
            downloads_root: "/data/restore".into(),
            epoch: 0,
        };
        let read = |path: &str, offset, length| {
            snapshots.serve(&SnapshotRequest::Read { path: path.to_owned(), offset, length })
        };
        assert!(matches!(read("tag/file", 1, CHUNK_BYTES_MAX), Ok(SnapshotResponse::Chunk(_))));
        assert!(matches!(read("tag/other", 0, 1), Ok(SnapshotResponse::Missing)));
        assert!(read("tag/file", 0, CHUNK_BYTES_MAX + 1).is_err());
        assert!(read("tag/file", u64::MAX, 1).is_err());
        for path in ["../identity", "tag/../../identity", "/data/identity"] {
            let error = read(path, 0, 1).err().unwrap();
            assert!(error.to_string().contains("leaves the snapshots directory"), "{path}");
        }
    }
}
