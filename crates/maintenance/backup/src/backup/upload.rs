//! A node's upload of its snapshot. An SSTable that the repository already has is reused.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use helenus_jobs::task::Task;
use helenus_platform::checksum::{Crc32, crc32};
use helenus_platform::cpu::yield_cpu;
use helenus_platform::disk::File;
use helenus_platform::io_budget::Work;
use helenus_storage::SnapshotFile;
use helenus_storage::model::{TableId, Token};
use helenus_storage::sstable::{SsTable, Verification, salvage};
use parking_lot::Mutex;

use crate::context::{BackupContext, check_cancelled};
use crate::error::{BackupError, Result};
use crate::manifest::FileEntry;
use crate::message::{StepOutput, UploadStep};
use crate::repository::SSTABLES;
use crate::rotation::Rotation;
use crate::snapshot::{HeldSnapshots, Snapshot, outdated};
use crate::source::{check_id, open_linked};
use crate::store::{self, Store};

/// Small, because requests wait for the CPU and the disk while a chunk is read or written.
const CHUNK_BYTES: u64 = 256 << 10;
/// Each file that is being compared with its object holds this much.
const DOWNLOAD_CHUNK_BYTES: u64 = 2 << 20;
/// The files that are in flight to an object store.
const FILES_IN_FLIGHT_MAX: usize = 8;
/// Number of corrupt files that a node names in its result. It logs all of them.
const CORRUPT_FILES_MAX: usize = 20;
/// The end of an SSTable holds the checksums of its sections.
const TAIL_BYTES: u64 = 1024;
/// Holds an SSTable's header, unless that lists hundreds of commit log intervals.
const HEAD_BYTES: u64 = 4096;

/// Uploads the new SSTables of a snapshot that this node holds, or else of one that it takes now.
///
/// The unreadable ranges of a corrupt file are marked incomplete, so that a restore prefers other
/// replicas there: the lost blocks may have held tombstones.
pub(crate) async fn upload(
    context: &BackupContext,
    held: &HeldSnapshots,
    step: UploadStep,
    task: &Task,
) -> Result<StepOutput> {
    let snapshot = match &step.held {
        Some(cut) => held.remove(cut.id),
        None => Snapshot::take(context, step.epoch, &step.absent, false, task).await?,
    };
    let Some(Snapshot { mut node, files, tail, dir: _dir }) = snapshot else {
        return Ok(outdated(context));
    };
    let mut tail_files = Vec::new();
    if let Some((tail, cut)) = tail.zip(step.held) {
        let Some(finished) = tail.finish(context, &cut.bounds, task).await? else {
            return Ok(outdated(context));
        };
        tail_files = finished;
    }
    let store = store::open(context, &step.url, task)?;
    crate::keys::publish(&*context.disk, &*store).await?;
    let sizes =
        files.iter().map(|file| file.bytes).chain(tail_files.iter().map(|f| f.file_bytes()));
    task.set_total(sizes.sum(), "bytes");
    let uploader = Uploader::new(context, &*store, &node.host_id, task).await?;

    // A directory's writes block, so they could not overlap.
    let in_flight = if store.local_path(SSTABLES).is_some() { 1 } else { FILES_IN_FLIGHT_MAX };
    let mut uploads = Vec::new();
    for file in &files {
        uploads.push(uploader.save(file).left_future());
    }
    for file in &tail_files {
        uploads.push(uploader.save_tail(file).right_future());
    }
    let saved: Vec<SavedFile> =
        stream::iter(uploads).buffer_unordered(in_flight).try_collect().await?;

    let mut entries = BTreeMap::<u32, Vec<FileEntry>>::new();
    let mut file_errors = Vec::new();
    for SavedFile { table, entry, lost, error } in saved {
        entries.entry(table.0).or_default().extend(entry);
        if !lost.is_empty() {
            node.mark_incomplete(table, &lost);
        }
        file_errors.extend(error);
    }
    file_errors.truncate(CORRUPT_FILES_MAX);
    for table in &mut node.tables {
        table.files = entries.remove(&table.id).unwrap_or_default();
    }
    Ok(StepOutput::Uploaded { node, uploaded_bytes: task.status().bytes, file_errors })
}

/// What the repository has of one local SSTable.
struct SavedFile {
    table: TableId,
    /// `None` if nothing of it is readable.
    entry: Option<FileEntry>,
    /// The inclusive token ranges of its unreadable blocks.
    lost: Vec<(Token, Token)>,
    error: Option<String>,
}

impl SavedFile {
    fn whole(table: TableId, entry: FileEntry) -> SavedFile {
        SavedFile { table, entry: Some(entry), lost: Vec::new(), error: None }
    }
}

/// One file's share of a task's progress. It is counted once, however often the file is read.
struct FileProgress<'a> {
    task: &'a Task,
    remaining: AtomicU64,
}

impl<'a> FileProgress<'a> {
    fn new(task: &'a Task, bytes: u64) -> FileProgress<'a> {
        FileProgress { task, remaining: AtomicU64::new(bytes) }
    }

    fn advance(&self, bytes: u64) {
        let bytes = bytes.min(self.remaining.load(Ordering::Relaxed));
        self.remaining.fetch_sub(bytes, Ordering::Relaxed);
        self.task.advance(bytes);
    }
}

struct Uploader<'a> {
    context: &'a BackupContext,
    /// The end of the last pause, on the monotonic clock.
    resumed_at: Mutex<Duration>,
    store: &'a dyn Store,
    prefix: String,
    /// This node's objects in the repository, with their sizes.
    existing: BTreeMap<String, u64>,
    /// `None` if reused objects are not verified.
    rotation: Option<Rotation>,
    task: &'a Task,
}

impl<'a> Uploader<'a> {
    async fn new(
        context: &'a BackupContext,
        store: &'a dyn Store,
        host: &str,
        task: &'a Task,
    ) -> Result<Uploader<'a>> {
        let prefix = format!("{SSTABLES}/{host}");
        let existing = store.list(&prefix).await?;
        let rotation = if context.config.verify_reused {
            Some(Rotation::load(context, store).await?)
        } else {
            None
        };
        let resumed_at = Mutex::new(context.clock.monotonic());
        Ok(Uploader { context, resumed_at, store, prefix, existing, rotation, task })
    }

    /// Saves a file of the snapshot, or its readable part, and removes the snapshot's link.
    async fn save(&self, file: &SnapshotFile) -> Result<SavedFile> {
        check_cancelled(self.task)?;
        let progress = FileProgress::new(self.task, file.bytes);
        let saved = match self.reuse_or_upload(file, &progress).await {
            Ok(entry) => SavedFile::whole(file.table, entry),
            Err(BackupError::Engine(error)) if !error.kind().is_shortage() => {
                let error = self.context.engine.report_snapshot_error(file, error);
                tracing::warn!(%error, "backing up only the readable part of an SSTable");
                let (entry, lost) = self.upload_readable_part(file, &progress).await?;
                SavedFile { table: file.table, entry, lost, error: Some(error.to_string()) }
            }
            Err(error) => return Err(error),
        };
        progress.advance(file.bytes);
        // Free the space early if compaction has replaced the file.
        drop(self.context.disk.remove(&file.path));
        Ok(saved)
    }

    async fn save_tail(&self, file: &SsTable) -> Result<SavedFile> {
        let entry = self.upload(file, &FileProgress::new(self.task, file.file_bytes())).await?;
        Ok(SavedFile::whole(file.header().table, FileEntry { is_tail: Some(true), ..entry }))
    }

    /// Charges the work since the last pause to the I/O budget, and pauses.
    async fn pace(&self, bytes: u64) -> Result<()> {
        let now = self.context.clock.monotonic();
        let started_at = std::mem::replace(&mut *self.resumed_at.lock(), now);
        self.context.pace(Work::Backup, started_at, bytes, self.task).await?;
        *self.resumed_at.lock() = self.context.clock.monotonic();
        Ok(())
    }

    /// Waits until the budget and the cap allow `bytes` to be transferred to or from the repository.
    async fn admit(&self, bytes: u64) -> Result<()> {
        self.pace(bytes).await?;
        let budget = self.context.engine.io_budget();
        let wait = budget.wait_for_cap(&**self.context.tasks.runtime(), Work::Backup);
        self.task.unless_cancelled(wait).await.ok_or(BackupError::Cancelled)?;
        let now = self.context.clock.monotonic();
        budget.cap(Work::Backup).consume(bytes, now);
        *self.resumed_at.lock() = now;
        Ok(())
    }

    /// Uploads the readable blocks of `file`, if it has any. Also returns the lost ranges.
    async fn upload_readable_part(
        &self,
        file: &SnapshotFile,
        progress: &FileProgress<'_>,
    ) -> Result<(Option<FileEntry>, Vec<(Token, Token)>)> {
        let dir = self.context.temporary_dir()?;
        let original = open_linked(&*self.context.disk, &file.path, file.bytes).map(drop);
        match original.and_then(|()| salvage(&self.context.disk, &file.path, &dir.path)) {
            Ok(copy) if copy.file.stats().keys.is_none() => Ok((None, copy.lost)),
            Ok(copy) => Ok((Some(self.upload(&copy.file, progress).await?), copy.lost)),
            Err(error) => {
                tracing::warn!(%error, "omitting the whole SSTable from the backup");
                Ok((None, vec![file.tokens]))
            }
        }
    }

    /// Returns whether the existing object of `source` may be reused.
    async fn is_intact(
        &self,
        source: &Source<'_>,
        key: &str,
        expected_crc: u32,
        progress: &FileProgress<'_>,
    ) -> Result<bool> {
        if let Err(error) = self.store.probe(key).await {
            check_cancelled(self.task)?;
            tracing::warn!(%error, "replacing an object in the backup repository");
            return Ok(false);
        }
        let Some(rotation) = &self.rotation else { return Ok(true) };
        // After a difference or an error, the checksum tells which copy is damaged.
        if let Some(ranges) = rotation.due_ranges(key, source.bytes)
            && matches!(self.has_same_bytes(source, key, ranges).await, Ok(true))
        {
            return Ok(true);
        }
        let error = match self.checksum(key, source.bytes, progress).await {
            Ok(crc) if crc == expected_crc => return Ok(true),
            Ok(_) => BackupError::corrupt(self.store.location(key), "checksum mismatch"),
            Err(error) => error,
        };
        check_cancelled(self.task)?;
        tracing::warn!(%error, "replacing an object in the backup repository");
        Ok(false)
    }

    /// Compares parts of an object with the local file, since they have no checksums of their own.
    async fn has_same_bytes(
        &self,
        source: &Source<'_>,
        key: &str,
        ranges: [Range<u64>; 2],
    ) -> Result<bool> {
        for range in ranges {
            for start in range.clone().step_by(DOWNLOAD_CHUNK_BYTES as usize) {
                let end = range.end.min(start + DOWNLOAD_CHUNK_BYTES);
                self.admit(end - start).await?;
                let stored = self.store.get(key, start..end).await?;
                let mut offset = start;
                for part in stored.chunks(CHUNK_BYTES as usize) {
                    self.pace(0).await?;
                    if source.read(offset, part.len() as u64)? != part {
                        return Ok(false);
                    }
                    offset += part.len() as u64;
                }
            }
        }
        Ok(true)
    }

    async fn checksum(&self, key: &str, bytes: u64, progress: &FileProgress<'_>) -> Result<u32> {
        let mut crc = Crc32::new();
        for offset in (0..bytes).step_by(DOWNLOAD_CHUNK_BYTES as usize) {
            let length = DOWNLOAD_CHUNK_BYTES.min(bytes - offset);
            self.admit(length).await?;
            crc.update(&self.store.get(key, offset..offset + length).await?);
            progress.advance(length);
        }
        Ok(crc.finish())
    }

    /// Returns the start of the keys of the objects that may be copies of `source`.
    ///
    /// The tail checksum distinguishes files with the same id, which a node creates if its disk is
    /// rolled back.
    fn key_stem(&self, source: &Source<'_>) -> Result<String> {
        let id = source.path.file_stem().unwrap_or_default().display();
        let tail = source.read(source.bytes.saturating_sub(TAIL_BYTES), TAIL_BYTES)?;
        Ok(format!("{}/{id}-{:08x}-", self.prefix, crc32(&tail)))
    }

    /// Uploads `file` unless an intact object exists. Fails with [`BackupError::Engine`] if the
    /// local file is unreadable.
    ///
    /// The file checksum is in the object's name so that reuse does not read the local file.
    async fn reuse_or_upload(
        &self,
        file: &SnapshotFile,
        progress: &FileProgress<'_>,
    ) -> Result<FileEntry> {
        let upload = || async {
            let sstable = open_linked(&*self.context.disk, &file.path, file.bytes)?;
            self.upload(&sstable, progress).await
        };
        // The upload classifies the error of a missing or truncated file.
        let opened = Source::open(self.context, &file.path, file.bytes)
            .and_then(|source| Ok((self.key_stem(&source)?, source)));
        let Ok((stem, source)) = opened else { return upload().await };
        let candidates = self.existing.range(stem.clone()..);
        for (key, bytes) in candidates.take_while(|(key, _)| key.starts_with(&stem)) {
            let crc = key.strip_prefix(&stem).and_then(|rest| rest.strip_suffix(".sst"));
            if let Some(crc) = crc.and_then(|crc| u32::from_str_radix(crc, 16).ok())
                && *bytes == file.bytes
                && self.is_intact(&source, key, crc, progress).await?
            {
                // Release 0.9.0 uploaded a replaced file under the name of the original.
                if let Ok(start) = source.read(0, HEAD_BYTES) {
                    check_id(&start, &file.path)?;
                }
                let (first, last) = file.tokens;
                let tokens = Some((first.0, last.0));
                let path = key.clone();
                return Ok(FileEntry {
                    path,
                    bytes: file.bytes,
                    crc32: Some(crc),
                    tokens,
                    is_tail: None,
                });
            }
        }
        drop(source);
        upload().await
    }

    /// Uploads an SSTable as `<id>-<tail checksum>-<file checksum>.sst`.
    async fn upload(&self, sstable: &SsTable, progress: &FileProgress<'_>) -> Result<FileEntry> {
        let context = self.context;
        let task = self.task;
        let file_bytes = sstable.file_bytes();
        let tokens =
            sstable.stats().keys.as_ref().map(|(first, last)| (first.token.0, last.token.0));
        let source = &Source::open(context, sstable.path(), file_bytes)?;
        // The checksum would otherwise vouch for a file that is already corrupt.
        let mut verification = Verification::default();
        while sstable.verify_step(&mut verification)? {
            self.pace(0).await?;
        }
        let offsets = (0..file_bytes).step_by(CHUNK_BYTES as usize);
        let mut crc = Crc32::new();
        for offset in offsets.clone() {
            self.pace(0).await?;
            crc.update(&source.read(offset, CHUNK_BYTES)?);
        }
        let crc = crc.finish();
        let key = format!("{}{crc:08x}.sst", self.key_stem(source)?);
        let chunks = stream::iter(offsets).then(|offset| async move {
            let chunk = source.read(offset, CHUNK_BYTES)?;
            let bytes = chunk.len() as u64;
            self.admit(bytes).await?;
            progress.advance(bytes);
            task.add_bytes(bytes);
            Ok(chunk)
        });
        self.store.put(&key, file_bytes, Box::pin(chunks)).await?;
        Ok(FileEntry { path: key, bytes: file_bytes, crc32: Some(crc), tokens, is_tail: None })
    }
}

/// The bytes of a local SSTable.
struct Source<'a> {
    file: Arc<dyn File>,
    path: &'a Path,
    bytes: u64,
}

impl<'a> Source<'a> {
    fn open(context: &BackupContext, path: &'a Path, bytes: u64) -> Result<Source<'a>> {
        let failed = |error| helenus_storage::Error::io("opening an SSTable", path, error);
        Ok(Source { file: context.disk.open(path).map_err(failed)?, path, bytes })
    }

    /// Reads `length` bytes, or fewer at the end of the file.
    fn read(&self, offset: u64, length: u64) -> Result<Bytes> {
        yield_cpu();
        let path = self.path;
        let mut chunk = vec![0; (self.bytes - offset).min(length) as usize];
        self.file.read_exact_at(offset, &mut chunk).map_err(|error| {
            let error = helenus_storage::Error::io("reading an SSTable", path, error);
            error.at_file(path, Some(offset))
        })?;
        Ok(chunk.into())
    }
}
