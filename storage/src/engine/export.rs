//! Export of spans as the bytes of an SSTable, which another engine can ingest unchanged.
//!
//! One export produces one file. If that reaches its size limit, the receiver starts another export
//! for the remaining spans.

use std::sync::Arc;

use helenus_platform::cpu::yield_cpu;

use super::scan::{PinnedSources, STEP_UNITS, ScanInput, ScanOptions, SpanScanner, SpanSink};
use super::{EngineInner, Table};
use crate::error::Result;
use crate::model::{
    Deletion, PartitionBound, PartitionHeader, PartitionKey, Slice, SpanBound, SsTableId,
    TableSpan, UnfilteredRef,
};
use crate::read::Budget;
use crate::sstable::SsTableWriter;

/// Maximum scan steps per chunk, which bounds a call even if the scanned data is all shadowed.
const STEPS_PER_CHUNK_MAX: usize = 256;

/// The content of spans, with all tombstones, as an SSTable that is produced chunk by chunk.
pub(super) struct SsTableExport {
    pub(super) scanner: SpanScanner,
    /// `None` once the file is complete.
    writer: Option<SpanWriter>,
    /// Output of the writer, of which the first `consumed` bytes have been returned.
    buffer: Vec<u8>,
    consumed: usize,
    /// The bound at which the finished file ends, if the size limit cut it short.
    pub(super) resume_from: Option<SpanBound>,
}

impl SsTableExport {
    /// The file ends at the first partition after `file_bytes_max`, or inside a wide partition
    /// after a quarter more. It is encrypted like the engine's files.
    pub(super) fn new(
        inner: &Arc<EngineInner>,
        table: &Arc<Table>,
        sources: PinnedSources,
        spans: &[TableSpan],
        id: SsTableId,
        file_bytes_max: u64,
    ) -> Result<SsTableExport> {
        let input = ScanInput::Pinned(table.clone(), sources);
        let scanner = SpanScanner::new(inner, input, spans, ScanOptions::KEEP_ALL)?;
        let output = SsTableWriter::buffered(inner.disk(), id, inner.writer_options(table))?;
        let writer = Some(SpanWriter::new(output, file_bytes_max));
        Ok(SsTableExport { scanner, writer, buffer: Vec::new(), consumed: 0, resume_from: None })
    }

    /// Returns up to `bytes_max` further bytes of the file. Blocks on disk I/O.
    ///
    /// A chunk may be empty before the export [is finished](SsTableExport::is_finished). All chunks
    /// are empty if the spans contain no data.
    ///
    /// # Errors
    ///
    /// See [`SpanScanner::step`].
    pub(super) fn next_chunk(&mut self, bytes_max: usize) -> Result<&[u8]> {
        if self.buffer.len() - self.consumed < bytes_max {
            self.buffer.drain(..std::mem::take(&mut self.consumed));
            self.fill(bytes_max)?;
        }
        let start = self.consumed;
        self.consumed = self.buffer.len().min(start.saturating_add(bytes_max));
        Ok(&self.buffer[start..self.consumed])
    }

    fn fill(&mut self, bytes: usize) -> Result<()> {
        let Some(writer) = &mut self.writer else { return Ok(()) };
        for _ in 0..STEPS_PER_CHUNK_MAX {
            let is_scanned = self.scanner.step(writer, &mut Budget::new(STEP_UNITS))?;
            if is_scanned || writer.split_at.is_some() {
                self.resume_from = writer.split_at.take();
                if writer.close_partition()? {
                    writer.output.write_trailer()?;
                    writer.output.take_buffered(&mut self.buffer);
                }
                self.writer = None;
                break;
            }
            if writer.key.is_some() {
                writer.output.take_buffered(&mut self.buffer);
            }
            if self.buffer.len() >= bytes {
                break;
            }
            yield_cpu();
        }
        Ok(())
    }

    /// Returns whether the whole file has been returned.
    pub(super) fn is_finished(&self) -> bool {
        self.writer.is_none() && self.consumed == self.buffer.len()
    }
}

/// Writes the items of normalized spans to one SSTable, up to a size limit.
pub(super) struct SpanWriter {
    pub(super) output: SsTableWriter,
    file_bytes_max: u64,
    /// The open partition. It stays open after its span ends, since the next span may continue it.
    key: Option<PartitionKey>,
    open_deletion: Deletion,
    /// Set once the file is full. Items from this bound onwards are ignored.
    split_at: Option<SpanBound>,
}

impl SpanWriter {
    pub(super) fn new(output: SsTableWriter, file_bytes_max: u64) -> SpanWriter {
        let open_deletion = Deletion::NONE;
        SpanWriter { output, file_bytes_max, key: None, open_deletion, split_at: None }
    }

    /// Ends the open partition. Returns `false` if there is none because nothing was written.
    pub(super) fn close_partition(&mut self) -> Result<bool> {
        self.key.take().map_or(Ok(false), |_| self.output.end_partition().map(|()| true))
    }

    /// Returns whether an item at `position` belongs in this file, and splits the partition there if
    /// the file is full.
    fn accepts(&mut self, position: &[u8]) -> Result<bool> {
        let bytes_max = self.file_bytes_max.saturating_add(self.file_bytes_max / 4);
        if self.output.bytes_written() >= bytes_max
            && self.split_at.is_none()
            && self.output.last_position().is_some_and(|last| last < position)
            && let Some(key) = &self.key
        {
            self.split_at = Some(SpanBound::Position(key.clone(), Slice::copy(position)));
            if !self.open_deletion.is_none() {
                let before = self.open_deletion;
                let after = Deletion::NONE;
                self.output.push_ref(UnfilteredRef::Marker { position, before, after })?;
            }
        }
        Ok(self.split_at.is_none())
    }
}

impl SpanSink for SpanWriter {
    fn partition(&mut self, _: usize, header: &PartitionHeader) -> Result<()> {
        if self.split_at.is_some() || self.key.as_ref() == Some(&header.key) {
            return Ok(());
        }
        if self.key.is_some() && self.output.bytes_written() >= self.file_bytes_max {
            self.split_at = Some(PartitionBound::AtKey(header.key.clone()).into());
            return Ok(());
        }
        self.close_partition()?;
        self.key = Some(header.key.clone());
        self.output.start_partition(header)
    }

    fn row(&mut self, position: &[u8], row: &[u8]) -> Result<()> {
        if !self.accepts(position)? {
            return Ok(());
        }
        self.output.push_ref(UnfilteredRef::Row { position, row })
    }

    fn marker(&mut self, position: &[u8], before: Deletion, after: Deletion) -> Result<()> {
        if !self.accepts(position)? {
            return Ok(());
        }
        self.open_deletion = after;
        self.output.push_ref(UnfilteredRef::Marker { position, before, after })
    }

    fn end_partition(&mut self) -> Result<()> {
        Ok(())
    }
}
