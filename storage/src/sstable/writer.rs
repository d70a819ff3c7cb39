//! The SSTable writer: takes partitions in sorted order and produces a synced, atomically renamed
//! file.
//!
//! The file is written sequentially under a temporary name: header, data blocks (each group
//! followed by its index block and the filter pages that are complete), summary, statistics,
//! directory and footer. The writer keeps in memory one data block, one index block with its filter
//! pages, and the summary.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use helenus_platform::checksum::crc32_salted;
use helenus_platform::disk::Disk;
use helenus_platform::encryption::FileCipher;
use helenus_platform::invariant;

use super::cache::BlockCache;
use super::collector::StatsCollector;
use super::column_writer::{ColumnWriter, compressible_bytes_max};
use super::format::composite::{put_partition, separator};
use super::format::data_builder::{DataBuilder, row_entry_bytes};
use super::format::filter::{Filter, FilterBuilder};
use super::format::footer::{FOOTER_BYTES, Footer, Section, encode_directory};
use super::format::frame::{BlockKind, salt};
use super::format::header::{Header, LOG_INTERVALS_MAX};
use super::format::index_block::{IndexBuilder, IndexEntry};
use super::format::murmur3::murmur3_token;
use super::format::sections::{
    BLOCKS, COLUMN_KINDS, COLUMN_SIZES, COLUMNS, DICTIONARY, DICTIONARY_COPY, FILTER,
    HEADER_FILTER, INDEX, LARGE_VALUES, LARGEST, SIZES, STATS, SUMMARY,
};
use super::format::stats::SsTableStats;
use super::format::summary::{PageEntry, Summary};
use super::large_values::SplitWriter;
use super::options::WriterOptions;
use super::output::FileWriter;
use super::table::{SsTable, file_name};
use crate::error::{Error, ErrorKind, Result};
use crate::model::memory;
use crate::model::position::{ROW, check_bound_length, check_row_length};
use crate::model::{
    Deletion, MAX_KEY_BYTES, PartitionHeader, PartitionKey, PartitionKeyRef, SsTableId, Token,
    Unfiltered, UnfilteredRef,
};

/// Maximum size of a static or clustered row. Exceeds the total memtable capacity in all but very
/// large configurations, so that any memtable can be flushed.
pub const ROW_BYTES_MAX: usize = 1 << 30;
/// Suffix of an incomplete file. Such files are garbage after a restart.
pub const UNFINISHED_SUFFIX: &str = ".tmp";
/// Minimum data blocks per index block, which keeps the top-level index small even with long
/// separators.
const INDEX_ENTRIES_MIN: usize = 64;
/// The unit of the page cache, below which a smaller block saves no I/O.
const PAGE_BYTES: usize = 4 << 10;

/// A slice consults the header filters of all its files, and each false positive costs a block.
const HEADER_FP_CHANCE: f64 = 0.001;
/// A header filter is loaded whole. With this many keys, it takes about 400 KiB.
const HEADER_FILTER_KEYS_MAX: u64 = 200_000;

/// The partition being written.
struct CurrentPartition {
    key: PartitionKey,
    /// Range tombstone open after the last marker.
    open_deletion: Deletion,
    last_was_marker: bool,
}

/// Writes one SSTable.
pub struct SsTableWriter {
    // Fixed after `create`.
    /// The disk and directory of the file; `None` if the output is buffered.
    location: Option<(Arc<dyn Disk>, PathBuf)>,
    id: SsTableId,
    options: WriterOptions,
    header_bytes: u64,

    // Output so far.
    output: FileWriter,
    summary: Summary,
    filter: FilterBuilder,
    /// `None` if the file is to have no such filter.
    header_filter: Option<FilterBuilder>,
    /// The partitions in `header_filter`.
    header_count: u64,
    collector: StatsCollector,
    /// Clustered rows in finished data blocks.
    rows_before: u64,
    /// Whether compression shrank the previous data block.
    is_compressible: bool,
    columns: Option<Box<ColumnWriter>>,
    /// Present once the file has a row that is large enough to split its block.
    splitter: Option<Box<SplitWriter>>,

    // Blocks under construction.
    block: DataBuilder,
    /// The target size of `block`.
    block_bytes: usize,
    /// Whether `block` has a row of at least [`WriterOptions::block_bytes`].
    has_large_row: bool,
    /// Separator of `block`.
    block_separator: Vec<u8>,
    leaf: IndexBuilder,
    /// First separator of `leaf`, and the number of rows before its first block.
    leaf_start: (Vec<u8>, u64),
    content: Vec<u8>,

    // The current partition; `None` between partitions.
    current: Option<CurrentPartition>,
    /// Position of the partition's last row or marker; empty before the first.
    last_position: Vec<u8>,
    /// Composite key of the current partition. At a partition or block boundary, it is extended
    /// with the position of the last entry added.
    composite: Vec<u8>,
    partition_prefix_len: usize,
    /// Reusable buffer for the next composite key.
    next_composite: Vec<u8>,
}

fn order_error(message: &'static str) -> Error {
    Error::invalid(format!("writing an SSTable: {message}"))
}

impl SsTableWriter {
    /// Creates the file of SSTable `id` in `dir`, under a temporary name. It is encrypted if the
    /// [keyring](Disk::keyring) of `disk` has a data key.
    pub fn create(
        disk: &Arc<dyn Disk>,
        dir: &Path,
        id: SsTableId,
        options: WriterOptions,
    ) -> Result<SsTableWriter> {
        if options.log_intervals.len() > LOG_INTERVALS_MAX {
            return Err(Error::new(
                ErrorKind::TooLarge,
                "too many commit log intervals for an SSTable",
            ));
        }
        let path = dir.join(file_name(id) + UNFINISHED_SUFFIX);
        let output = FileWriter::create(&**disk, path, id, &options)?;
        SsTableWriter::new(Some((disk.clone(), dir.to_owned())), output, id, options)
    }

    /// Creates a writer without a file, whose output the caller collects with
    /// [`SsTableWriter::take_buffered`] and completes with [`SsTableWriter::write_trailer`].
    pub(crate) fn buffered(
        disk: &dyn Disk,
        id: SsTableId,
        options: WriterOptions,
    ) -> Result<SsTableWriter> {
        SsTableWriter::new(None, FileWriter::buffered(disk, id, &options)?, id, options)
    }

    fn new(
        location: Option<(Arc<dyn Disk>, PathBuf)>,
        mut output: FileWriter,
        id: SsTableId,
        options: WriterOptions,
    ) -> Result<SsTableWriter> {
        let header = Header {
            id,
            origin: options.origin,
            table: options.table,
            compression: options.compression,
            shards: options.shards,
            written_at: options.written_at,
            repaired_at: options.repaired_at,
            pending_session: options.pending_session,
            log_intervals: options.log_intervals.clone(),
            encryption: output.cipher.as_ref().map(FileCipher::header),
        };
        output.append(&header.encode())?;
        let columns = ColumnWriter::new(&options)?;
        let block_bytes = match &columns {
            Some(columns) => columns.block_bytes(),
            None if options.has_small_blocks && options.chosen_compression().is_none() => {
                PAGE_BYTES
            }
            None => options.block_bytes,
        };
        Ok(SsTableWriter {
            location,
            id,
            header_bytes: output.offset(),
            output,
            summary: Summary::default(),
            filter: FilterBuilder::new(options.bloom_fp_chance),
            header_filter: options.is_data_file.then(|| FilterBuilder::new(HEADER_FP_CHANCE)),
            header_count: 0,
            collector: StatsCollector::default(),
            rows_before: 0,
            is_compressible: true,
            block_bytes,
            columns,
            splitter: None,
            block: DataBuilder::default(),
            has_large_row: false,
            block_separator: Vec::new(),
            leaf: IndexBuilder::default(),
            leaf_start: (Vec::new(), 0),
            content: Vec::new(),
            current: None,
            last_position: Vec::new(),
            composite: Vec::new(),
            partition_prefix_len: 0,
            next_composite: Vec::new(),
            options,
        })
    }

    /// Returns the bytes written so far, excluding the unfinished block.
    pub fn bytes_written(&self) -> u64 {
        self.output.offset()
    }

    /// Returns the dictionary that the blocks so far have used, if any.
    pub(crate) fn dictionary(&self) -> Option<&Arc<[u8]>> {
        self.columns.as_ref()?.dictionary()
    }

    /// Returns the size of the unfinished block.
    pub(crate) fn pending_bytes(&self) -> usize {
        self.block.len()
    }

    /// Moves the output of a [buffered](SsTableWriter::buffered) writer to the end of `out`.
    pub(crate) fn take_buffered(&mut self, out: &mut Vec<u8>) {
        self.output.take_buffered(out);
    }

    /// Returns the position of the current partition's last row or marker, if any.
    pub(crate) fn last_position(&self) -> Option<&[u8]> {
        Some(self.last_position.as_slice()).filter(|position| !position.is_empty())
    }

    /// Starts a partition, which must sort after the previous one.
    pub fn start_partition(&mut self, header: &PartitionHeader) -> Result<()> {
        let static_row = header.static_row.as_ref().map(|row| row.as_bytes());
        let added_bytes = static_row.map_or(0, <[u8]>::len);
        self.check_row_size(added_bytes)?;
        self.write_partition_header(header.key.as_ref(), header.deletion, static_row, added_bytes)?;
        self.has_large_row |= added_bytes >= self.options.block_bytes;
        self.last_position.clear();
        let key = header.key.clone();
        let open_deletion = Deletion::NONE;
        self.current = Some(CurrentPartition { key, open_deletion, last_was_marker: false });
        Ok(())
    }

    /// Appends a complete partition that consists of a single row.
    pub(crate) fn write_single_row(
        &mut self,
        key: PartitionKeyRef<'_>,
        position: &[u8],
        row: &[u8],
    ) -> Result<()> {
        check_row_length(position.len())?;
        self.check_row_size(row.len())?;
        self.write_partition_header(key, Deletion::NONE, None, row_entry_bytes(position, row))?;
        self.block.add_row(&[], position, row, Deletion::NONE);
        self.has_large_row |= row.len() >= self.options.block_bytes;
        self.collector.record_row(position, row)?;
        self.collector.end_partition();
        self.composite.extend_from_slice(position);
        Ok(())
    }

    #[inline]
    fn check_row_size(&self, bytes: usize) -> Result<()> {
        let limit = self.options.row_bytes_max;
        if bytes > limit {
            let message = format!("a row of {bytes} bytes exceeds the limit of {limit}");
            return Err(Error::new(ErrorKind::TooLarge, message));
        }
        Ok(())
    }

    /// Appends a partition header, first starting a new block if the key and `added_bytes` would
    /// overflow the current one.
    fn write_partition_header(
        &mut self,
        key: PartitionKeyRef<'_>,
        deletion: Deletion,
        static_row: Option<&[u8]>,
        added_bytes: usize,
    ) -> Result<()> {
        if self.current.is_some() {
            return Err(order_error("partition started before the previous one ended"));
        }
        if key.key.len() > MAX_KEY_BYTES {
            return Err(Error::new(ErrorKind::TooLarge, "key too large for an SSTable"));
        }
        self.next_composite.clear();
        put_partition(&mut self.next_composite, key);
        if self.composite >= self.next_composite {
            return Err(order_error("partitions are out of order"));
        }
        let added_bytes = key.key.len() + added_bytes;
        if self.block.len() >= self.partition_break_bytes() || self.would_overflow(added_bytes) {
            self.finish_block(false)?;
        }
        if self.block.is_empty() {
            self.set_separator();
        }
        let key_hash = murmur3_token(key.key);
        self.block.start_partition(key.token, key_hash, key.key, deletion, static_row);
        self.collector.start_partition(key, key_hash, deletion, static_row)?;
        self.filter.add(key.token);
        if !deletion.is_none() || static_row.is_some() {
            self.add_to_header_filter(key.token);
        }
        std::mem::swap(&mut self.composite, &mut self.next_composite);
        self.partition_prefix_len = self.composite.len();
        Ok(())
    }

    fn add_to_header_filter(&mut self, token: Token) {
        self.header_count += 1;
        if self.header_count > HEADER_FILTER_KEYS_MAX {
            self.header_filter = None;
        }
        if let Some(filter) = &mut self.header_filter {
            filter.add(token);
        }
    }

    /// Returns the section `header_filter`, if it can spare reads of this file.
    fn finish_header_filter(&mut self, stats: &SsTableStats) -> Option<Filter> {
        let mut filter = self.header_filter.take()?;
        let (lowest, highest) = stats.positions.as_ref()?;
        let has_clustering = **lowest != [ROW] || **highest != [ROW];
        if !has_clustering || !(1..stats.partitions).contains(&self.header_count) {
            return None;
        }
        filter.finish_segment();
        Some(filter.take_segments())
    }

    /// Returns the size from which a block ends at the next partition boundary. A point read loads a
    /// whole block, so small partitions get smaller blocks, unless compression matters more.
    fn partition_break_bytes(&self) -> usize {
        let block_bytes = self.block_bytes;
        let divisor = if !self.is_compressible {
            4
        } else if self.output.cipher.is_some() {
            // Decryption adds to the cost of each byte, which outweighs a little compression.
            2
        } else {
            1
        };
        (block_bytes / divisor).max(PAGE_BYTES).min(block_bytes)
    }

    /// Sets the new block's separator to a key between `composite` and `next_composite`.
    fn set_separator(&mut self) {
        self.block_separator.clear();
        self.block_separator.extend_from_slice(separator(&self.composite, &self.next_composite));
        invariant!(
            self.composite < self.block_separator && self.block_separator <= self.next_composite,
            "a separator lies between its block and the previous one"
        );
    }

    /// Returns whether `added_bytes` would grow a non-empty block beyond twice the target size.
    fn would_overflow(&self, added_bytes: usize) -> bool {
        !self.block.is_empty() && self.block.len() + added_bytes > self.block_bytes * 2
    }

    /// Appends the partition's next row or range tombstone marker.
    pub fn push(&mut self, item: &Unfiltered) -> Result<()> {
        self.push_ref(item.as_ref())
    }

    /// Like [`SsTableWriter::push`], for a borrowed item.
    pub(crate) fn push_ref(&mut self, item: UnfilteredRef<'_>) -> Result<()> {
        let position = item.position();
        let Some(current) = &self.current else {
            return Err(order_error("row outside a partition"));
        };
        // Positions must ascend strictly, except that a row may share the position of the preceding
        // marker.
        let is_row = matches!(item, UnfilteredRef::Row { .. });
        let is_same = position == self.last_position;
        let is_after = position > self.last_position.as_slice();
        if !(is_after || is_same && is_row && current.last_was_marker) {
            return Err(order_error("positions are out of order"));
        }
        let added_bytes = match item {
            UnfilteredRef::Row { row, .. } => {
                self.check_row_size(row.len())?;
                row_entry_bytes(position, row)
            }
            UnfilteredRef::Marker { before, .. } if before != current.open_deletion => {
                return Err(order_error(
                    "range tombstone marker does not match the open range tombstone",
                ));
            }
            UnfilteredRef::Marker { position, .. } => position.len(),
        };
        if is_row {
            check_row_length(position.len())?;
        } else {
            check_bound_length(position.len())?;
        }
        if is_after {
            self.maybe_split_block(position, added_bytes)?;
        }
        let Some(current) = &mut self.current else {
            return Err(order_error("row outside a partition"));
        };
        match item {
            UnfilteredRef::Row { position, row } => {
                self.block.add_row(&self.last_position, position, row, current.open_deletion);
                self.has_large_row |= row.len() >= self.options.block_bytes;
                self.collector.record_row(position, row)?;
            }
            UnfilteredRef::Marker { position, before, after } => {
                self.block.add_marker(&self.last_position, position, before, after);
                self.collector.record_marker(position, after);
                current.open_deletion = after;
            }
        }
        current.last_was_marker = !is_row;
        self.last_position.clear();
        self.last_position.extend_from_slice(position);
        Ok(())
    }

    /// If the block is full, finishes it mid-partition and starts the next one at `position`.
    fn maybe_split_block(&mut self, position: &[u8], added_bytes: usize) -> Result<()> {
        let Some(current) = &self.current else {
            return Ok(());
        };
        // Enlarge blocks for long keys, so that the repeated key does not dominate.
        let size_limit = self.block_bytes.max(4 * current.key.key.len());
        // Avoid ending a block right after a partition header, which costs readers an extra block.
        let is_full = self.block.partition_has_entries() && self.block.len() >= size_limit;
        let has_only_header = self.block.partition_count() == 1
            && !self.block.partition_has_entries()
            && self.block.len() < size_limit;
        if has_only_header || (!is_full && !self.would_overflow(added_bytes)) {
            return Ok(());
        }
        let key = current.key.clone();
        self.finish_block(true)?;
        self.composite.truncate(self.partition_prefix_len);
        self.next_composite.clear();
        self.next_composite.extend_from_slice(&self.composite);
        self.next_composite.extend_from_slice(position);
        self.composite.extend_from_slice(&self.last_position);
        self.set_separator();
        self.block.continue_partition(key.token, &key.key);
        Ok(())
    }

    /// Ends the partition.
    pub fn end_partition(&mut self) -> Result<()> {
        let Some(current) = self.current.take() else {
            return Err(order_error("partition ended without being started"));
        };
        if !current.open_deletion.is_none() {
            return Err(order_error("range tombstone still open at the end of a partition"));
        }
        self.composite.truncate(self.partition_prefix_len);
        self.composite.extend_from_slice(&self.last_position);
        self.collector.end_partition();
        Ok(())
    }

    /// Appends a partition without rows in a block of its own, and returns the offset and stored
    /// length that [`SsTable::read_isolated`] needs.
    pub(crate) fn write_isolated(&mut self, header: &PartitionHeader) -> Result<(u64, u32)> {
        if self.current.is_none() && !self.block.is_empty() {
            self.finish_block(false)?;
        }
        self.start_partition(header)?;
        self.end_partition()?;
        self.finish_block(false)
    }

    /// Writes the current block, and returns its offset and stored length.
    fn finish_block(&mut self, continues: bool) -> Result<(u64, u32)> {
        debug_assert!(!self.block.is_empty(), "a data block is never empty");
        debug_assert_eq!(
            continues,
            self.current.is_some(),
            "a reader can tell that a partition continues"
        );
        let rows = self.block.rows();
        self.block.finish(continues, &mut self.content);
        self.collector.record_block_size(self.content.len());
        let start = self.output.offset();
        let (offset, stored_len) = match self.append_split_block()? {
            Some(head) => head,
            None => self.append_data_block()?,
        };
        let parts_len = (offset - start) as u32;
        memory::recycle(&mut self.content);
        if self.leaf.count() == 0 {
            self.leaf_start = (self.block_separator.clone(), self.rows_before);
        }
        let entry =
            IndexEntry { offset, stored_len, parts_len, rows_before: self.rows_before, rows };
        self.leaf.add(&self.block_separator, entry);
        self.rows_before += u64::from(rows);
        let leaf_bytes = self.options.block_bytes.min(PAGE_BYTES);
        if self.leaf.len() >= leaf_bytes && self.leaf.count() >= INDEX_ENTRIES_MIN {
            self.finish_leaf()?;
        }
        Ok((offset, stored_len))
    }

    /// See [`SplitWriter::append`].
    fn append_split_block(&mut self) -> Result<Option<(u64, u32)>> {
        if !std::mem::take(&mut self.has_large_row) || !self.options.is_data_file {
            return Ok(None);
        }
        let splitter = match &mut self.splitter {
            Some(splitter) => splitter,
            empty => empty.insert(Box::new(SplitWriter::new(&self.options)?)),
        };
        splitter.append(&self.content, &mut self.output)
    }

    fn append_data_block(&mut self) -> Result<(u64, u32)> {
        let rows = &self.content;
        let encoded = self.columns.as_mut().map(|columns| columns.encode(rows)).transpose()?;
        let (location, compressed_bytes_max) = match encoded.flatten() {
            Some(columns) => {
                let location = self.output.append_block(BlockKind::Columns, columns)?;
                (location, compressible_bytes_max(rows.len()))
            }
            None => (self.output.append_block(BlockKind::Data, rows)?, rows.len()),
        };
        self.is_compressible = (location.1 as usize) < compressed_bytes_max;
        if let Some(columns) = &self.columns {
            self.block_bytes = columns.block_bytes();
        }
        Ok(location)
    }

    fn finish_leaf(&mut self) -> Result<()> {
        let blocks = self.leaf.count();
        debug_assert!(blocks > 0, "an index block is never empty");
        self.leaf.finish(&mut self.content);
        let location = self.output.append_block(BlockKind::Index, &self.content)?;
        let (separator, rows_before) = &self.leaf_start;
        self.summary.index.add(separator, location, *rows_before, blocks);
        self.append_filter_pages()
    }

    /// Appends the completed filter pages. They may only follow an index block, because the data
    /// blocks that it locates must be contiguous.
    fn append_filter_pages(&mut self) -> Result<()> {
        debug_assert_eq!(self.leaf.count(), 0, "the data blocks of an index block are contiguous");
        if !self.options.is_data_file {
            return Ok(());
        }
        let mut content = Vec::new();
        for (first_token, keys, page) in self.filter.take_segments().into_pages() {
            invariant!(
                self.summary.pages.last().is_none_or(|last| last.first_token <= first_token),
                "filter pages are searched by token"
            );
            content.clear();
            page.encode(&mut content);
            let (offset, stored_len) = self.output.append_block(BlockKind::FilterPage, &content)?;
            self.summary.pages.push(PageEntry { first_token, keys, offset, stored_len });
        }
        Ok(())
    }

    fn append_section(
        &mut self,
        name: &'static str,
        encode: &dyn Fn(&mut Vec<u8>),
    ) -> Result<Section> {
        let mut bytes = Vec::new();
        encode(&mut bytes);
        if let Some(cipher) = &self.output.cipher {
            cipher.seal_suffix(self.output.offset(), name.as_bytes(), &mut bytes, 0);
        }
        let offset = self.output.append(&bytes)?;
        let crc = crc32_salted(salt(&self.id, offset), &bytes);
        let length = bytes.len() as u64;
        let required = ![SIZES, LARGEST, COLUMNS, HEADER_FILTER].contains(&name);
        let name = name.into();
        Ok(Section { name, required, has_block_checksums: false, offset, length, crc })
    }

    /// Completes, syncs and renames the file, syncs the directory, and opens the SSTable. Deletes
    /// the file on failure.
    pub fn finish(mut self, cache: &BlockCache) -> Result<Arc<SsTable>> {
        let (disk, dir) = self.location.take().ok_or_else(|| order_error("there is no file"))?;
        let path = dir.join(file_name(self.id));
        let temp_path = dir.join(file_name(self.id) + UNFINISHED_SUFFIX);
        let mut publish = || {
            self.write_trailer()?;
            self.output.finish()?;
            let error = |e| Error::io("renaming a finished SSTable", &path, e);
            disk.rename(&temp_path, &path).map_err(error)?;
            disk.sync_dir(&dir).map_err(error)?;
            SsTable::open(&*disk, &path, cache)
        };
        let result = publish();
        if result.is_err() {
            drop(self);
            // The file may have either name. Ignore deletion errors in favor of the original error.
            let _ = disk.remove(&temp_path).or_else(|_| disk.remove(&path));
        }
        result
    }

    /// Appends the last blocks, the metadata sections and the footer.
    pub(crate) fn write_trailer(&mut self) -> Result<()> {
        if self.current.is_some() {
            return Err(order_error("the last partition was not ended"));
        }
        if !self.block.is_empty() {
            self.finish_block(false)?;
        }
        if self.leaf.count() > 0 {
            self.finish_leaf()?;
        }
        self.filter.finish_segment();
        self.append_filter_pages()?;
        let mut sections = vec![Section {
            name: BLOCKS.into(),
            required: true,
            has_block_checksums: true,
            offset: self.header_bytes,
            length: self.output.offset() - self.header_bytes,
            crc: 0,
        }];
        let filter = self.filter.take_segments();
        let columns = self.collector.columns();
        let largest = std::mem::take(&mut self.collector.largest);
        let (stats, sizes) = std::mem::take(&mut self.collector).finish();
        debug_assert_eq!(
            stats.rows, self.rows_before,
            "the index and the statistics count the same rows"
        );
        let summary = std::mem::take(&mut self.summary);
        if self.options.is_data_file {
            sections.push(self.append_section(SUMMARY, &|out| summary.encode(out))?);
        } else {
            sections.push(self.append_section(FILTER, &|out| filter.encode(out))?);
            sections.push(self.append_section(INDEX, &|out| summary.index.encode(out))?);
        }
        sections.push(self.append_section(STATS, &|out| stats.encode(out))?);
        sections.push(self.append_section(SIZES, &|out| sizes.encode(out))?);
        if !largest.0.is_empty() {
            sections.push(self.append_section(LARGEST, &|out| largest.encode(out))?);
        }
        if let Some(columns) = columns {
            sections.push(self.append_section(COLUMNS, &|out| columns.encode(out))?);
        }
        if let Some(columns) = self.columns.take() {
            sections.push(self.append_section(COLUMN_SIZES, &|out| columns.sizes.encode(out))?);
            sections.push(self.append_section(COLUMN_KINDS, &|_| {})?);
            if let Some(dictionary) = columns.dictionary_section() {
                // Otherwise one bad sector would take most of the file with it.
                for name in [DICTIONARY, DICTIONARY_COPY] {
                    sections.push(self.append_section(name, &|out| out.extend(&dictionary))?);
                }
            }
        }
        if let Some(filter) = self.finish_header_filter(&stats) {
            sections.push(self.append_section(HEADER_FILTER, &|out| filter.encode(out))?);
        }
        if self.splitter.is_some() {
            sections.push(self.append_section(LARGE_VALUES, &|_| {})?);
        }
        debug_assert!(
            sections.is_sorted_by(|section, next| section.offset + section.length == next.offset),
            "a checksum covers every byte after the header"
        );
        let directory = encode_directory(&sections);
        let directory_offset = self.output.append(&directory)?;
        let footer = Footer {
            directory_offset,
            directory_length: directory.len() as u32,
            directory_crc: crc32_salted(salt(&self.id, directory_offset), &directory),
            file_length: self.output.offset() + FOOTER_BYTES as u64,
            salt_id: self.id,
        };
        self.output.append(&footer.encode())?;
        debug_assert_eq!(self.output.offset(), footer.file_length, "the footer ends the file");
        Ok(())
    }

    /// Aborts the write. Closes the file before it deletes it, so that its space is free at once.
    pub fn abandon(mut self) -> Result<()> {
        let Some((disk, dir)) = self.location.take() else { return Ok(()) };
        let path = dir.join(file_name(self.id) + UNFINISHED_SUFFIX);
        drop(self);
        disk.remove(&path).map_err(|e| Error::io("removing an unfinished SSTable", &path, e))
    }
}
