//! Buffered, incrementally synced file output of the SSTable writer.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use helenus_platform::disk::{Disk, File};

use super::format::codec::Compressor;
use super::format::frame::{self, BlockKind};
use super::options::WriterOptions;
use crate::error::{Error, Result};
use crate::model::SsTableId;

/// Write buffer size.
const BUFFER_BYTES: usize = 256 << 10;

/// An append-only file with a temporary name.
pub(super) struct FileWriter {
    path: PathBuf,
    file: Arc<dyn File>,
    id: SsTableId,
    compressor: Compressor,
    buffer: Vec<u8>,
    /// Bytes written to the file, excluding the buffer.
    bytes_written: u64,
    bytes_synced: u64,
    sync_bytes: u64,
}

impl FileWriter {
    pub(super) fn create(
        disk: &dyn Disk,
        path: PathBuf,
        id: SsTableId,
        options: &WriterOptions,
    ) -> Result<FileWriter> {
        let level = options.compression_level;
        let compressor = Compressor::new(options.compression, level, options.compress_ratio_min)?;
        let sync_bytes = options.sync_bytes;
        let file = disk.create(&path).map_err(|e| Error::io("creating an SSTable", &path, e))?;
        let buffer = Vec::with_capacity(BUFFER_BYTES);
        Ok(FileWriter {
            path,
            file,
            id,
            compressor,
            buffer,
            bytes_written: 0,
            bytes_synced: 0,
            sync_bytes,
        })
    }

    /// Returns the file offset of the next byte.
    pub(super) fn offset(&self) -> u64 {
        self.bytes_written + self.buffer.len() as u64
    }

    /// Returns the temporary path.
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Appends `bytes` and returns their file offset.
    pub(super) fn append(&mut self, bytes: &[u8]) -> Result<u64> {
        let offset = self.offset();
        self.buffer.extend_from_slice(bytes);
        self.flush_if_at_least(BUFFER_BYTES)?;
        Ok(offset)
    }

    /// Appends a block and returns its file offset and on-disk length.
    pub(super) fn append_block(&mut self, kind: BlockKind, content: &[u8]) -> Result<(u64, u32)> {
        let offset = self.offset();
        frame::encode(&mut self.buffer, &self.id, offset, kind, &mut self.compressor, content);
        let stored_len = (self.offset() - offset) as u32;
        self.flush_if_at_least(BUFFER_BYTES)?;
        Ok((offset, stored_len))
    }

    fn flush_if_at_least(&mut self, bytes_min: usize) -> Result<()> {
        if self.buffer.len() < bytes_min {
            return Ok(());
        }
        let error = |e| Error::io("writing an SSTable", &self.path, e);
        self.file.write_all_at(self.bytes_written, &self.buffer).map_err(error)?;
        self.bytes_written += self.buffer.len() as u64;
        self.buffer.clear();
        if self.sync_bytes > 0 && self.bytes_written - self.bytes_synced >= self.sync_bytes {
            self.sync()?;
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<()> {
        self.file.sync_data().map_err(|e| Error::io("syncing an SSTable", &self.path, e))?;
        self.bytes_synced = self.bytes_written;
        Ok(())
    }

    /// Flushes the buffer and syncs the file.
    pub(super) fn finish(&mut self) -> Result<()> {
        self.flush_if_at_least(1)?;
        self.sync()
    }
}
