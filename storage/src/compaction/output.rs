//! Sharded SSTable output of a flush or compaction.

use std::sync::Arc;

use super::cuts::RingBoundaries;
use super::shards::last_token_of_shard;
use crate::error::Result;
use crate::manifest::Manifest;
use crate::model::{PartitionHeader, PartitionKeyRef, Token, UnfilteredRef};
use crate::sstable::{BlockCache, SsTable, SsTableWriter, WriterOptions};

/// Writes new SSTables for one table. Deletes them if dropped before `finish`.
pub(crate) struct ShardedWriter {
    manifest: Arc<Manifest>,
    cache: Arc<BlockCache>,
    options: WriterOptions,
    /// Number of equal token ranges; output files are split at their boundaries.
    shards: u32,
    /// Further boundaries at which files are split.
    pub(super) cuts: Option<RingBoundaries>,
    /// The open file, and the highest token that it may hold.
    writer: Option<(Token, SsTableWriter)>,
    finished_files: Vec<Arc<SsTable>>,
    finished_bytes: u64,
}

impl ShardedWriter {
    pub(crate) fn new(
        manifest: &Arc<Manifest>,
        cache: &Arc<BlockCache>,
        mut options: WriterOptions,
        shards: u32,
    ) -> ShardedWriter {
        options.shards = options.shards.max(shards);
        ShardedWriter {
            manifest: manifest.clone(),
            cache: cache.clone(),
            options,
            shards: shards.max(1),
            cuts: None,
            writer: None,
            finished_files: Vec::new(),
            finished_bytes: 0,
        }
    }

    /// Returns a writer of other files with the same options.
    pub(super) fn sibling(&self) -> ShardedWriter {
        ShardedWriter::new(&self.manifest, &self.cache, self.options.clone(), self.shards)
    }

    /// Starts a partition, switching to a new file at a shard boundary.
    pub(crate) fn start_partition(&mut self, header: &PartitionHeader) -> Result<()> {
        self.switch_writer(header.key.token)?;
        self.with_writer(|writer| writer.start_partition(header))
    }

    /// Appends a partition that consists of a single row.
    pub(crate) fn write_single_row(
        &mut self,
        key: PartitionKeyRef<'_>,
        position: &[u8],
        row: &[u8],
    ) -> Result<()> {
        self.switch_writer(key.token)?;
        self.with_writer(|writer| writer.write_single_row(key, position, row))
    }

    /// Ensures that the open writer is the one for the shard of `token`.
    fn switch_writer(&mut self, token: Token) -> Result<()> {
        if self.writer.as_ref().is_some_and(|(last, _)| *last < token) {
            self.finish_file()?;
        }
        if self.writer.is_none() {
            let id = self.manifest.next_id()?;
            let mut options = self.options.clone();
            let cached_bytes_max = self.cache.page_cache().output_bytes_max();
            options.cached_bytes_max = cached_bytes_max.saturating_sub(self.finished_bytes);
            let mut last = last_token_of_shard(token, self.shards);
            if let Some(cuts) = &self.cuts {
                last = last.min(cuts.next(token));
                // The density of a file with few partitions is computed from this.
                options.shards = self.shards.max(cuts.equivalent_shards(token));
            }
            debug_assert!(token <= last, "a file's shard holds its first partition");
            let directory = self.manifest.directory();
            let dir = directory.table_dir(options.table);
            let writer = SsTableWriter::create(&directory.disk, &dir, id, options)?;
            self.writer = Some((last, writer));
        }
        Ok(())
    }

    pub(crate) fn push(&mut self, item: UnfilteredRef<'_>) -> Result<()> {
        self.with_writer(|writer| writer.push_ref(item))
    }

    pub(crate) fn end_partition(&mut self) -> Result<()> {
        self.with_writer(SsTableWriter::end_partition)
    }

    fn with_writer(&mut self, write: impl FnOnce(&mut SsTableWriter) -> Result<()>) -> Result<()> {
        debug_assert!(self.writer.is_some(), "no row is discarded for lack of a file");
        self.writer.as_mut().map_or(Ok(()), |(_, writer)| write(writer))
    }

    pub(super) fn finish_file(&mut self) -> Result<()> {
        if let Some((_, writer)) = self.writer.take() {
            // The shards of one compaction have like data, so one training serves them all.
            if let Some(dictionary) = writer.dictionary() {
                self.options.dictionary = Some(dictionary.clone());
            }
            let file = writer.finish(&self.cache)?;
            debug_assert!(file.stats().partitions > 0, "no empty SSTable is written");
            debug_assert!(
                self.finished_files.last().is_none_or(|previous| previous
                    .stats()
                    .keys
                    .as_ref()
                    .map(|(_, last)| last)
                    < file.stats().keys.as_ref().map(|(first, _)| first)),
                "no partition spans two shards"
            );
            self.finished_bytes += file.file_bytes();
            self.finished_files.push(file);
        }
        Ok(())
    }

    /// Returns the total bytes written so far.
    pub(crate) fn bytes_written(&self) -> u64 {
        self.finished_bytes + self.writer.as_ref().map_or(0, |(_, writer)| writer.bytes_written())
    }

    /// Returns the size of the unfinished block.
    pub(crate) fn pending_bytes(&self) -> usize {
        self.writer.as_ref().map_or(0, |(_, writer)| writer.pending_bytes())
    }

    /// Finishes the last file and transfers ownership of all outputs to the caller.
    pub(crate) fn finish(&mut self) -> Result<Vec<Arc<SsTable>>> {
        self.finish_file()?;
        Ok(std::mem::take(&mut self.finished_files))
    }
}

impl Drop for ShardedWriter {
    fn drop(&mut self) {
        // Best effort: leftover files are orphans and are removed on the next open.
        if let Some((_, writer)) = self.writer.take() {
            let _ = writer.abandon();
        }
        for table in self.finished_files.drain(..) {
            let path = table.path().to_owned();
            drop(table);
            let _ = self.manifest.directory().disk.remove(&path);
        }
    }
}
