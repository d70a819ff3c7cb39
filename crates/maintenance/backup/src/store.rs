//! The [`Store`] trait: objects in a directory or an S3 bucket.

mod directory;
#[cfg(feature = "s3")]
mod s3;

use std::ops::Range;
use std::path::PathBuf;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use helenus_jobs::task::Task;
use helenus_platform::collections::SortedMap;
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

    /// Returns an object's URL or path, for messages.
    fn location(&self, key: &str) -> String;

    /// Returns an object's path if it can be read without a download.
    fn local_path(&self, key: &str) -> Option<PathBuf>;
}

impl dyn Store + '_ {
    /// Returns the key and size of every object below `dir`, at any depth.
    pub(crate) async fn list(&self, dir: &str) -> Result<SortedMap<String, u64>> {
        let mut objects = SortedMap::new();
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

/// Opens the store at `url`, without accessing it. `task` shows when it waits for the server.
pub(crate) fn open(context: &BackupContext, url: &str, _task: &Task) -> Result<Box<dyn Store>> {
    match BackupUrl::parse(url).map_err(BackupError::InvalidUrl)? {
        BackupUrl::Directory(root) => Ok(directory(context, root)),
        #[cfg(feature = "s3")]
        BackupUrl::S3 { bucket, prefix } => Ok(Box::new(s3::S3Store::open(bucket, prefix)?)),
        #[cfg(not(feature = "s3"))]
        BackupUrl::S3 { .. } => Err(BackupError::InvalidUrl("this build does not support S3")),
    }
}

pub(crate) fn directory(context: &BackupContext, root: impl Into<PathBuf>) -> Box<dyn Store> {
    let BackupContext { disk, random, .. } = context;
    Box::new(DirectoryStore { disk: disk.clone(), random: random.clone(), root: root.into() })
}
