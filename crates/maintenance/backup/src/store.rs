//! The [`Store`] trait: objects in a directory or in a bucket of an object store.

#[cfg(feature = "cloud")]
mod cloud;
mod directory;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use helenus_jobs::task::Task;
use helenus_platform::runtime::BoxFuture;

pub(crate) use directory::DirectoryStore;
#[cfg(feature = "simulation")]
pub use directory::REMOTE_DIRECTORY;

use crate::config::BackupUrl;
use crate::context::BackupContext;
use crate::error::{BackupError, Result};

/// The contents of an object that is being written. An error aborts the write.
pub(crate) type Chunks<'a> = BoxStream<'a, Result<Bytes>>;

/// Receives the key and size of an object.
pub(crate) type Visitor<'a> = &'a mut (dyn FnMut(String, u64) + Send);

/// Object storage with read-after-write consistency. Keys are relative paths.
///
/// The futures may block on disk I/O, so they must run on a worker thread.
pub(crate) trait Store: Send + Sync {
    /// Creates or replaces an object of `bytes` bytes, atomically and durably.
    ///
    /// A put may hold memory that the node's other puts wait for, so it must be polled until it ends.
    fn put<'a>(&'a self, key: &'a str, bytes: u64, chunks: Chunks<'a>)
    -> BoxFuture<'a, Result<()>>;

    /// Reads part of an object. Fails with [`BackupError::Missing`] if there is none.
    fn get<'a>(&'a self, key: &'a str, range: Range<u64>) -> BoxFuture<'a, Result<Bytes>>;

    /// Returns an object's size. Fails with [`BackupError::Missing`] if there is none.
    fn size<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<u64>>;

    /// Visits every object below `dir`, at any depth and in any order.
    fn scan<'a>(&'a self, dir: &'a str, visit: Visitor<'a>) -> BoxFuture<'a, Result<()>>;

    /// Deletes an object durably, if it exists.
    fn delete<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<()>>;

    /// Fails if an object that is listed cannot be read, as in an archive storage class.
    fn probe<'a>(&'a self, _key: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Makes a store that retries fail its requests, instead of sending any after the monotonic
    /// time `deadline`.
    fn set_deadline(&self, _deadline: Option<Duration>) {}

    /// Returns an object's URL or path, for messages.
    fn location(&self, key: &str) -> String;

    /// Returns an object's path if it can be read without a download.
    fn local_path(&self, key: &str) -> Option<PathBuf>;
}

impl dyn Store + '_ {
    /// Returns the key and size of every object below `dir`, at any depth.
    pub(crate) async fn list(&self, dir: &str) -> Result<BTreeMap<String, u64>> {
        let mut objects = BTreeMap::new();
        let mut visit = |key: String, bytes: u64| {
            objects.insert(key, bytes);
        };
        self.scan(dir, &mut visit).await?;
        Ok(objects)
    }

    pub(crate) async fn put_all(&self, key: &str, bytes: Vec<u8>) -> Result<()> {
        self.put(key, bytes.len() as u64, Box::pin(stream::iter([Ok(bytes.into())]))).await
    }

    pub(crate) async fn get_all(&self, key: &str, bytes_max: u64) -> Result<Bytes> {
        match self.size(key).await? {
            0 => Ok(Bytes::new()),
            size if size <= bytes_max => self.get(key, 0..size).await,
            size => Err(BackupError::corrupt(self.location(key), format!("it has {size} bytes"))),
        }
    }
}

/// What a store is opened for.
#[derive(Clone, Copy)]
#[cfg_attr(not(feature = "cloud"), expect(dead_code, reason = "a directory does not retry"))]
enum Usage<'a> {
    Task(&'a Task),
    Background,
}

/// Opens the store at `url`, without accessing it.
///
/// It retries passing errors for ten minutes, unless `task` is cancelled. `task` shows the wait.
pub(crate) fn open(context: &BackupContext, url: &str, task: &Task) -> Result<Box<dyn Store>> {
    open_for(context, url, Usage::Task(task))
}

/// Opens the store at `backup.url` for a caller that reports an outage and retries by itself.
///
/// Requests fail within seconds. Puts do not wait for the memory of other uploads, so the caller
/// must limit their payloads.
pub(crate) fn open_background(context: &BackupContext) -> Result<Box<dyn Store>> {
    open_for(context, &context.config.url, Usage::Background)
}

#[cfg_attr(not(feature = "cloud"), expect(unused_variables, reason = "a directory does not retry"))]
fn open_for(context: &BackupContext, url: &str, usage: Usage<'_>) -> Result<Box<dyn Store>> {
    match BackupUrl::parse(url).map_err(BackupError::InvalidUrl)? {
        BackupUrl::Directory(root) => Ok(directory(context, root)),
        #[cfg(feature = "cloud")]
        BackupUrl::Bucket { provider, bucket, prefix } => {
            Ok(Box::new(cloud::CloudStore::open(context, provider, bucket, prefix, usage)?))
        }
        #[cfg(not(feature = "cloud"))]
        BackupUrl::Bucket { .. } => {
            Err(BackupError::InvalidUrl("this build does not support object stores"))
        }
    }
}

pub(crate) fn directory(context: &BackupContext, root: impl Into<PathBuf>) -> Box<dyn Store> {
    let BackupContext { disk, random, .. } = context;
    Box::new(DirectoryStore { disk: disk.clone(), random: random.clone(), root: root.into() })
}
