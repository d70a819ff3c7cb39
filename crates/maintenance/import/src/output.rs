//! Writes the partitions of one Cassandra SSTable to Helenus SSTables of bounded size.

use std::path::Path;
use std::sync::Arc;

use helenus_backup::manifest::FileEntry;
use helenus_platform::disk::Disk;
use helenus_platform::random::Random;
use helenus_storage::model::{Deletion, PartitionHeader, Slice, SsTableId, TableId, Unfiltered};
use helenus_storage::sstable::{BlockCache, SsTableWriter, WriterOptions, file_name};

use crate::error::{Result, SsTableError};

/// Where converted SSTables are written.
pub struct Destination<'a> {
    /// The disk, which also holds the input.
    pub disk: &'a Arc<dyn Disk>,
    /// The source of file ids.
    pub random: &'a dyn Random,
    /// An existing directory.
    pub dir: &'a Path,
    /// The size at which a file ends, even within a partition.
    pub file_bytes: u64,
}

struct OpenFile {
    writer: SsTableWriter,
    /// The lowest and highest token.
    tokens: (i64, i64),
}

/// The writer of one partition. It omits a partition that turns out to be empty.
pub(crate) struct PartitionWriter<'a, 'b> {
    output: &'a mut Output<'b>,
    header: PartitionHeader,
    /// Whether the open file has the header.
    is_started: bool,
    /// The range deletion after the last marker that was written.
    written_deletion: Deletion,
    /// The last marker's position and the deletion after it. It is held back because Cassandra may
    /// have several markers at one position.
    pending_marker: Option<(Vec<u8>, Deletion)>,
}

pub(crate) struct Output<'a> {
    destination: &'a Destination<'a>,
    table: TableId,
    file: Option<OpenFile>,
    finished: Vec<FileEntry>,
}

impl<'b> Output<'b> {
    pub(crate) fn new(destination: &'b Destination<'b>, table: TableId) -> Output<'b> {
        Output { destination, table, file: None, finished: Vec::new() }
    }

    pub(crate) fn partition(&mut self, header: PartitionHeader) -> PartitionWriter<'_, 'b> {
        PartitionWriter {
            output: self,
            header,
            is_started: false,
            written_deletion: Deletion::NONE,
            pending_marker: None,
        }
    }

    /// Returns the files, with paths relative to the destination.
    pub(crate) fn finish(mut self) -> Result<Vec<FileEntry>, SsTableError> {
        self.finish_file()?;
        Ok(self.finished)
    }

    fn is_full(&self) -> bool {
        let written = self.file.as_ref().map(|file| file.writer.bytes_written());
        written.is_some_and(|bytes| bytes >= self.destination.file_bytes)
    }

    /// Returns the writer for data of `token`, creating a file if none is open.
    fn writer(&mut self, token: i64) -> Result<&mut SsTableWriter, SsTableError> {
        let file = match &mut self.file {
            Some(file) => file,
            none => {
                let Destination { disk, random, dir, .. } = self.destination;
                // The restore reads each file once, in order, and rewrites it.
                let options =
                    WriterOptions { bloom_fp_chance: 1.0, ..WriterOptions::new(self.table) };
                let writer =
                    SsTableWriter::create(disk, dir, SsTableId(random.uuid_v4()), options)?;
                none.insert(OpenFile { writer, tokens: (token, token) })
            }
        };
        file.tokens.1 = token;
        Ok(&mut file.writer)
    }

    fn finish_file(&mut self) -> Result<(), SsTableError> {
        let Some(OpenFile { writer, tokens }) = self.file.take() else { return Ok(()) };
        let sstable = writer.finish(&BlockCache::new(0))?;
        let path = file_name(sstable.id());
        let bytes = sstable.file_bytes();
        self.finished.push(FileEntry {
            path,
            bytes,
            crc32: None,
            tokens: Some(tokens),
            is_tail: None,
        });
        Ok(())
    }
}

/// Receives the rows and range tombstone markers of a partition, in order.
pub(crate) trait PartitionSink {
    /// Returns the range deletion that applies after the last marker.
    fn open_deletion(&self) -> Deletion;

    /// Makes `deletion` the range deletion from `position` onwards.
    fn marker(&mut self, position: Vec<u8>, deletion: Deletion) -> Result<(), SsTableError>;

    fn row(&mut self, position: Vec<u8>, row: Vec<u8>) -> Result<(), SsTableError>;
}

impl PartitionSink for PartitionWriter<'_, '_> {
    fn open_deletion(&self) -> Deletion {
        self.pending_marker.as_ref().map_or(self.written_deletion, |(_, deletion)| *deletion)
    }

    fn marker(&mut self, position: Vec<u8>, deletion: Deletion) -> Result<(), SsTableError> {
        if self.pending_marker.as_ref().is_some_and(|(pending, _)| *pending != position) {
            self.write_pending_marker()?;
        }
        self.pending_marker = Some((position, deletion));
        Ok(())
    }

    fn row(&mut self, position: Vec<u8>, row: Vec<u8>) -> Result<(), SsTableError> {
        self.write_pending_marker()?;
        let position = Slice::from(position);
        if self.is_started && self.output.is_full() {
            self.continue_in_next_file(&position)?;
        }
        self.writer()?.push(&Unfiltered::Row { position, row: row.into() })?;
        Ok(())
    }
}

impl PartitionWriter<'_, '_> {
    pub(crate) fn finish(mut self) -> Result<(), SsTableError> {
        self.write_pending_marker()?;
        if self.is_started || !self.header.deletion.is_none() || self.header.static_row.is_some() {
            self.writer()?.end_partition()?;
        }
        if self.output.is_full() {
            self.output.finish_file()?;
        }
        Ok(())
    }

    /// Ends the file before the row at `position`, and divides an open range deletion there.
    fn continue_in_next_file(&mut self, position: &Slice) -> Result<(), SsTableError> {
        let deletion = self.written_deletion;
        self.write_marker(position.clone(), Deletion::NONE)?;
        self.writer()?.end_partition()?;
        self.output.finish_file()?;
        self.is_started = false;
        self.header.static_row = None;
        self.write_marker(position.clone(), deletion)
    }

    fn write_pending_marker(&mut self) -> Result<(), SsTableError> {
        match self.pending_marker.take() {
            Some((position, deletion)) => self.write_marker(position.into(), deletion),
            None => Ok(()),
        }
    }

    fn write_marker(&mut self, position: Slice, after: Deletion) -> Result<(), SsTableError> {
        let before = std::mem::replace(&mut self.written_deletion, after);
        if before != after {
            self.writer()?.push(&Unfiltered::Marker { position, before, after })?;
        }
        Ok(())
    }

    /// Returns the writer, after starting the partition in it if necessary.
    fn writer(&mut self) -> Result<&mut SsTableWriter, SsTableError> {
        let writer = self.output.writer(self.header.key.token.0)?;
        if !self.is_started {
            writer.start_partition(&self.header)?;
            self.is_started = true;
        }
        Ok(writer)
    }
}
