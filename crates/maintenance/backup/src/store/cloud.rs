//! A [`Store`] in a bucket of S3, Google Cloud Storage or Azure Blob Storage.
//!
//! The node's environment variables configure it. Large requests run on threads of their own, which
//! hash, copy and wait in parallel.

mod client;
mod failure;
mod http;
mod retry;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use helenus_jobs::task::Task;
use helenus_platform::channel;
use helenus_platform::runtime::{BoxFuture, Runtime};
use object_store::list::PaginatedListOptions;
use object_store::multipart::PartId;
use object_store::path::Path;
use object_store::{MultipartId, ObjectStoreExt, PutPayload};

use self::client::Client;
use self::failure::{Failure, Kind};
use self::retry::Retrier;
use super::{Chunks, Store, Usage, Visitor};
use crate::config::Provider;
use crate::context::BackupContext;
use crate::error::{BackupError, Result};
use crate::upload_memory::{Reservation, UploadMemory};

/// Larger objects are uploaded in parts of this size.
const PART_BYTES_MIN: u64 = 8 << 20;
/// The lowest of the providers' limits on the parts of one object.
const PARTS_MAX: u64 = 10_000;
/// The memory for uploads usually allows fewer.
const PARALLEL_PARTS_MAX: usize = 16;
/// Smaller requests are not worth a thread.
const THREAD_BYTES_MIN: u64 = 256 << 10;
/// Smaller objects reserve no memory, so that a lease is never renewed behind a throttled upload.
const RESERVED_BYTES_MIN: u64 = 4 << 10;
const ABORT_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone)]
pub(super) struct CloudStore {
    client: Arc<dyn Client>,
    retrier: Arc<Retrier>,
    runtime: Arc<dyn Runtime>,
    /// `None` if the caller limits its payloads.
    memory: Option<Arc<UploadMemory>>,
    memory_bytes: u64,
    provider: Provider,
    bucket: String,
    /// Empty, or ends with a slash.
    prefix: String,
}

/// The payload of one request.
struct Part {
    payload: PutPayload,
    _reservation: Option<Reservation>,
}

/// Divides the contents of an object into parts.
struct PartReader<'a> {
    chunks: Chunks<'a>,
    /// The rest of the last chunk.
    unread: Bytes,
}

impl PartReader<'_> {
    /// Returns exactly `bytes`, or all that remains. Some servers require parts of equal size.
    async fn read(&mut self, mut bytes: u64) -> Result<PutPayload> {
        let mut part = Vec::new();
        while bytes > 0 {
            if self.unread.is_empty() {
                let Some(chunk) = self.chunks.try_next().await? else { break };
                self.unread = chunk;
            }
            let length = bytes.min(self.unread.len() as u64);
            part.push(self.unread.split_to(length as usize));
            bytes -= length;
        }
        Ok(part.into_iter().collect())
    }
}

struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl CloudStore {
    pub(super) fn open(
        context: &BackupContext,
        provider: Provider,
        bucket: &str,
        prefix: &str,
        usage: Usage<'_>,
    ) -> Result<CloudStore> {
        let runtime = context.tasks.runtime().clone();
        let clock = context.clock.clone();
        let connector = http::Connector { runtime: runtime.clone(), clock: clock.clone() };
        let url = format!("{}{bucket}", provider.scheme());
        let client = client::build(provider, bucket, connector);
        let client = client.map_err(|error| BackupError::store("open", &url, error))?;
        let (task, patience, memory) = match usage {
            Usage::Task(task) => {
                (task.clone(), retry::PATIENCE, Some(context.upload_memory.clone()))
            }
            Usage::Background => (Task::detached(), retry::BRIEF_PATIENCE, None),
        };
        let random = context.random.clone();
        let retrier = Retrier::new(runtime.clone(), clock, random, task, url, patience);
        Ok(CloudStore {
            client,
            retrier: Arc::new(retrier),
            runtime,
            memory,
            memory_bytes: context.transfer_bytes,
            provider,
            bucket: bucket.to_owned(),
            prefix: if prefix.is_empty() { String::new() } else { format!("{prefix}/") },
        })
    }

    fn path(&self, key: &str) -> Result<Path> {
        Path::parse(format!("{}{key}", self.prefix))
            .map_err(|error| BackupError::store("access", self.location(key), error))
    }

    fn error(&self, operation: &'static str, key: &str, failure: &Failure) -> BackupError {
        let location = self.location(key);
        match failure.kind {
            Kind::Cancelled => BackupError::Cancelled,
            Kind::NotFound if operation == "read" => BackupError::Missing(location),
            Kind::Archived => BackupError::Archived(location),
            _ => BackupError::store(operation, location, failure.describe(self.provider)),
        }
    }

    /// Sends `request` until it succeeds, or fails for good.
    async fn send<T, F: Future<Output = object_store::Result<T>>>(
        &self,
        operation: &'static str,
        key: &str,
        request: impl Fn() -> F,
    ) -> Result<T> {
        self.retrier.run(request).await.map_err(|failure| self.error(operation, key, &failure))
    }

    /// Starts `work`, which transfers `bytes`, on another thread if that pays. Dropping the result
    /// ends the work.
    fn spawn<T: Send + 'static>(
        &self,
        bytes: u64,
        work: BoxFuture<'static, Result<T>>,
    ) -> BoxFuture<'static, Result<T>> {
        if bytes < THREAD_BYTES_MIN {
            return work;
        }
        let (sender, mut receiver) = channel::bounded(1);
        let (work, handle) = abortable(work);
        let guard = AbortOnDrop(handle);
        let thread = async move {
            if let Ok(result) = work.await {
                drop(sender.try_send(result));
            }
        };
        self.runtime.spawn_worker("helenus-transfer", Box::pin(thread));
        let location = self.location("");
        Box::pin(async move {
            let _guard = guard;
            let cause = "the system refused a thread; raise the node's limit on processes";
            receiver.recv().await.ok_or_else(|| BackupError::store("access", location, cause))?
        })
    }

    async fn reserve(&self, bytes: u64) -> Option<Reservation> {
        if bytes < RESERVED_BYTES_MIN {
            return None;
        }
        Some(self.memory.as_ref()?.reserve(bytes, self.memory_bytes).await)
    }

    async fn put_whole(&self, key: &str, bytes: u64, mut reader: PartReader<'_>) -> Result<()> {
        let path = self.path(key)?;
        let reservation = self.reserve(bytes).await;
        let part = Part { payload: reader.read(u64::MAX).await?, _reservation: reservation };
        let (store, key) = (self.clone(), key.to_owned());
        let upload = async move {
            let put = || store.client.put(&path, part.payload.clone());
            let result = store.send("write", &key, put).await;
            drop(part);
            result.map(drop)
        };
        self.spawn(bytes, Box::pin(upload)).await
    }

    async fn put_in_parts(&self, key: &str, bytes: u64, reader: PartReader<'_>) -> Result<()> {
        let path = self.path(key)?;
        let id = self.send("write", key, || self.client.create_multipart(&path)).await?;
        let result = match self.upload_parts(key, &id, bytes, reader).await {
            Ok(parts) => self.complete(key, &id, bytes, parts).await,
            Err(error) => Err(error),
        };
        if result.is_err() {
            let abort = self.send("abort", key, || self.client.abort_multipart(&path, &id));
            if !matches!(self.runtime.timeout(ABORT_TIMEOUT, abort).await, Some(Ok(()))) {
                tracing::warn!(object = self.location(key), "cannot abort multipart upload");
            }
        }
        result
    }

    async fn upload_parts(
        &self,
        key: &str,
        id: &MultipartId,
        bytes: u64,
        mut reader: PartReader<'_>,
    ) -> Result<Vec<PartId>> {
        let part_bytes = PART_BYTES_MIN.max(bytes.div_ceil(PARTS_MAX));
        let mut uploads = FuturesUnordered::new();
        let mut parts = BTreeMap::new();
        for index in 0.. {
            if uploads.len() == PARALLEL_PARTS_MAX {
                parts.extend(uploads.try_next().await?);
            }
            let remaining = bytes.saturating_sub(index as u64 * part_bytes);
            let reservation = self.reserve(remaining.min(part_bytes)).await;
            // Notices a failed part before more is read.
            while let Some(Some(uploaded)) = uploads.next().now_or_never() {
                parts.extend([uploaded?]);
            }
            let part = Part { payload: reader.read(part_bytes).await?, _reservation: reservation };
            if part.payload.content_length() == 0 {
                break;
            }
            let upload = self.clone().upload_part(key.to_owned(), id.clone(), index, part);
            // Even a short last part gets a thread, which starts at once.
            uploads.push(self.spawn(part_bytes, Box::pin(upload)));
        }
        while let Some((index, part)) = uploads.try_next().await? {
            parts.insert(index, part);
        }
        Ok(parts.into_values().collect())
    }

    async fn upload_part(
        self,
        key: String,
        id: MultipartId,
        index: usize,
        part: Part,
    ) -> Result<(usize, PartId)> {
        let path = self.path(&key)?;
        let put = || self.client.put_part(&path, &id, index, part.payload.clone());
        Ok((index, self.send("write", &key, put).await?))
    }

    async fn complete(
        &self,
        key: &str,
        id: &MultipartId,
        bytes: u64,
        parts: Vec<PartId>,
    ) -> Result<()> {
        let path = self.path(key)?;
        let attempts = AtomicU32::new(0);
        let request = || {
            attempts.fetch_add(1, Ordering::Relaxed);
            self.client.complete_multipart(&path, id, parts.clone())
        };
        let Err(failure) = self.retrier.run(request).await else { return Ok(()) };
        // If the response to a completion was lost, the server no longer knows the upload.
        if failure.kind == Kind::NotFound
            && attempts.load(Ordering::Relaxed) > 1
            && self.size(key).await? == bytes
        {
            return Ok(());
        }
        Err(self.error("write", key, &failure))
    }
}

impl Store for CloudStore {
    fn put<'a>(
        &'a self,
        key: &'a str,
        bytes: u64,
        chunks: Chunks<'a>,
    ) -> BoxFuture<'a, Result<()>> {
        let reader = PartReader { chunks: Box::pin(chunks.fuse()), unread: Bytes::new() };
        if bytes <= PART_BYTES_MIN {
            Box::pin(self.put_whole(key, bytes, reader))
        } else {
            Box::pin(self.put_in_parts(key, bytes, reader))
        }
    }

    fn get<'a>(&'a self, key: &'a str, range: Range<u64>) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(async move {
            let path = self.path(key)?;
            let bytes = range.end - range.start;
            let (store, key) = (self.clone(), key.to_owned());
            let download = async move {
                store.send("read", &key, || store.client.get_range(&path, range.clone())).await
            };
            self.spawn(bytes, Box::pin(download)).await
        })
    }

    fn size<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let path = self.path(key)?;
            Ok(self.send("read", key, || self.client.head(&path)).await?.size)
        })
    }

    fn scan<'a>(&'a self, dir: &'a str, visit: Visitor<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let prefix = format!("{}/", self.path(dir)?);
            let mut options = PaginatedListOptions::default();
            loop {
                let list = || self.client.list_paginated(Some(&prefix), options.clone());
                let page = self.send("list", dir, list).await?;
                for object in page.result.objects {
                    if let Some(key) = object.location.as_ref().strip_prefix(&self.prefix) {
                        visit(key.to_owned(), object.size);
                    }
                }
                options.page_token = page.page_token.filter(|token| !token.is_empty());
                if options.page_token.is_none() {
                    return Ok(());
                }
            }
        })
    }

    fn delete<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let path = self.path(key)?;
            match self.retrier.run(|| self.client.delete(&path)).await {
                Err(failure) if failure.kind != Kind::NotFound => {
                    Err(self.error("delete", key, &failure))
                }
                _ => Ok(()),
            }
        })
    }

    /// Reads one byte, because listings do not show the archive tiers of S3 Intelligent-Tiering.
    fn probe<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.get(key, 0..1).await.map(drop) })
    }

    fn set_deadline(&self, deadline: Option<Duration>) {
        self.retrier.set_deadline(deadline);
    }

    fn location(&self, key: &str) -> String {
        format!("{}{}/{}{key}", self.provider.scheme(), self.bucket, self.prefix)
    }

    fn local_path(&self, _: &str) -> Option<PathBuf> {
        None
    }
}
