//! Full verification of an SSTable's checksums and structure.

use std::path::Path;

use helenus_platform::checksum::Crc32;
use helenus_platform::codec::CodecError;
use helenus_platform::cpu::yield_cpu;
use helenus_platform::disk::Disk;

use super::block::{Block, BlockRef, BlockRole};
use super::cache::BlockCache;
use super::format::composite::put_partition;
use super::format::data_block::{DataBlock, EntryBody};
use super::format::footer::Section;
use super::format::frame::salt;
use super::format::index_block::IndexEntry;
use super::format::sections::BLOCKS;
use super::format::summary::{PageEntry, Summary};
use super::format::top_index::TopIndex;
use super::head::Head;
use super::section_reader::missing_file;
use super::table::SsTable;
use crate::error::{Error, Result};
use crate::model::{PartitionKeyRef, RowRef};

/// Read size for checksumming a section.
const CHUNK_BYTES: usize = 1 << 20;

/// Read size for checksumming blocks. The buffer stays in the CPU's cache.
const BLOCK_READ_BYTES: usize = 256 << 10;

/// Opens an SSTable and verifies every byte. Any single bit flip is detected and located.
pub fn verify(disk: &dyn Disk, path: &Path) -> Result<()> {
    SsTable::open(disk, path, &BlockCache::for_one_pass())?.verify()
}

/// Data blocks that are verified between CPU yields.
const BLOCKS_PER_YIELD: u64 = 8;

/// Running state of the block scan.
#[derive(Debug, Default)]
struct ScanState {
    /// Expected offset of the next block.
    offset: u64,
    partitions: u64,
    rows: u64,
    data_blocks: u64,
    filter_pages: usize,
    /// Composite key of the previous partition, row or marker.
    previous_key: Vec<u8>,
    /// Whether the previous block's last partition continues.
    continues: bool,
}

/// Progress of an incremental verification.
#[derive(Debug, Default)]
pub struct Verification {
    /// `None` until the metadata sections have been verified.
    scan: Option<(Summary, ScanState)>,
    /// The next index block.
    next_leaf: usize,
}

impl SsTable {
    /// Reads the whole file, verifies every checksum, decodes every row, and checks that the index,
    /// statistics and data agree.
    pub fn verify(&self) -> Result<()> {
        let mut progress = Verification::default();
        while self.verify_step(&mut progress)? {
            yield_cpu();
        }
        Ok(())
    }

    /// Reads the whole file and verifies every checksum, without decompressing any data block.
    pub(crate) fn verify_checksums(&self) -> Result<()> {
        let summary = self.verify_sections()?;
        summary.pages.iter().try_for_each(|page| self.verify_page(page))?;
        let mut buffer = Vec::new();
        let mut buffered = 0..0;
        let mut separator = Vec::new();
        for top_entry in &summary.index.entries {
            let leaf_ref = self.block_ref(top_entry.offset, top_entry.stored_len);
            let leaf_error = |error| self.block_error(leaf_ref, error);
            let leaf = self.read_block(leaf_ref)?;
            let leaf = leaf.index().map_err(leaf_error)?;
            for number in 0..leaf.count() {
                let entry = leaf.entry(number, &mut separator).map_err(leaf_error)?;
                let block = self.block_ref(entry.offset, entry.stored_len);
                let length = self.checked_length(block)?;
                if block.offset < buffered.start || block.offset + length as u64 > buffered.end {
                    yield_cpu();
                    self.read_raw(block.offset, length.max(BLOCK_READ_BYTES), &mut buffer)?;
                    buffered = block.offset..block.offset + buffer.len() as u64;
                }
                let start = (block.offset - buffered.start) as usize;
                let stored = buffer.get_mut(start..start + length).unwrap_or_default();
                self.parse_frame(stored, block)?;
                if entry.parts_len > 0 {
                    self.verify_part_checksums(block, entry)?;
                }
            }
        }
        Ok(())
    }

    fn verify_part_checksums(&self, head_ref: BlockRef, entry: IndexEntry) -> Result<()> {
        let block = self.read_block(head_ref)?;
        self.check_parts_len(&block, head_ref, entry)?;
        let mut stored = Vec::new();
        for (_, part) in block.head().into_iter().flat_map(|head| head.locate_parts(head_ref)) {
            yield_cpu();
            self.read_raw(part.offset, self.checked_length(part)?, &mut stored)?;
            self.parse_frame(&mut stored, part)?;
        }
        Ok(())
    }

    /// Checks that the parts of a block fill the space that the index leaves before it.
    fn check_parts_len(&self, block: &Block, block_ref: BlockRef, entry: IndexEntry) -> Result<()> {
        if block.head().map_or(0, Head::parts_len) == u64::from(entry.parts_len) {
            return Ok(());
        }
        Err(self.invalid_block(block_ref, "parts do not match the index"))
    }

    /// Returns the error for a file that has lost its name. If it is still open, it stays so, because
    /// a salvage can still copy it.
    pub(crate) fn report_missing(&self) -> Error {
        self.file().keep_open().err().unwrap_or_else(|| missing_file(self.path()))
    }

    /// Like [`SsTable::verify_step`], but the last step also fails if the file has been deleted. It
    /// stays readable only until it is closed.
    pub(crate) fn verify_step_on(
        &self,
        disk: &dyn Disk,
        progress: &mut Verification,
    ) -> Result<bool> {
        if self.verify_step(progress)? {
            return Ok(true);
        }
        match disk.exists(self.path()) {
            Ok(true) => Ok(false),
            Ok(false) => Err(self.report_missing()),
            Err(error) => Err(Error::io("checking whether a file exists", self.path(), error)),
        }
    }

    /// Verifies the next index block with its data blocks and filter pages, a few megabytes.
    /// Returns whether more work remains.
    ///
    /// # Errors
    ///
    /// Like [`SsTable::verify`].
    pub fn verify_step(&self, progress: &mut Verification) -> Result<bool> {
        let Some((summary, scan)) = &mut progress.scan else {
            let scan = ScanState { offset: self.blocks.start, ..ScanState::default() };
            progress.scan = Some((self.verify_sections()?, scan));
            return Ok(true);
        };
        if progress.next_leaf < summary.index.entries.len() {
            self.verify_leaf(&summary.index, progress.next_leaf, scan)?;
            while let Some(page) = summary.pages.get(scan.filter_pages)
                && page.offset == scan.offset
            {
                self.verify_page(page)?;
                scan.filter_pages += 1;
                scan.offset += u64::from(page.stored_len);
            }
            progress.next_leaf += 1;
            return Ok(true);
        }
        self.verify_counts(summary, scan).map(|()| false)
    }

    fn verify_page(&self, page: &PageEntry) -> Result<()> {
        let block_ref = self.page_ref(page);
        let block = self.read_block(block_ref)?;
        let filter = block.filter().map_err(|e| self.block_error(block_ref, e))?;
        if !filter.segments().eq([(page.first_token, u64::from(page.keys))]) {
            return Err(self.invalid_block(block_ref, "filter page does not match the summary"));
        }
        Ok(())
    }

    /// Verifies everything but the blocks, and returns the summary.
    fn verify_sections(&self) -> Result<Summary> {
        let reader = self.reader();
        let footer = reader.footer()?;
        let header = reader.header(footer.directory_offset)?;
        for section in reader.directory(&footer, &header)? {
            if !section.has_block_checksums {
                self.verify_section(&section)?;
            }
        }
        for role in [
            BlockRole::WholeFilter,
            BlockRole::HeaderFilter,
            BlockRole::Sizes,
            BlockRole::Largest,
            BlockRole::ColumnSizes,
            BlockRole::Dictionary,
        ] {
            if let Some(section) = self.section_ref(role) {
                self.read_block(section)?;
            }
        }
        self.read_summary()
    }

    /// Checks the scanned totals against the statistics and index.
    fn verify_counts(&self, summary: &Summary, scan: &ScanState) -> Result<()> {
        let stats = self.stats();
        let Summary { pages, index } = summary;
        let counts = [
            (scan.offset, self.blocks.end, "blocks do not end at the section boundary"),
            (scan.partitions, stats.partitions, "partition count does not match the statistics"),
            (scan.rows, stats.rows, "row count does not match the statistics"),
            (scan.data_blocks, index.data_blocks, "data block count does not match the index"),
            (scan.filter_pages as u64, pages.len() as u64, "filter page is misplaced"),
        ];
        for (actual, expected, message) in counts {
            if actual != expected || scan.continues {
                let error = CodecError { offset: 0, expected: message };
                return Err(self.reader().corrupt(BLOCKS, scan.offset, error));
            }
        }
        Ok(())
    }

    fn verify_section(&self, section: &Section) -> Result<()> {
        let reader = self.reader();
        let mut crc = Crc32::salted(salt(&self.salt_id, section.offset));
        let mut offset = section.offset;
        while offset < section.end() {
            let length = (section.end() - offset).min(CHUNK_BYTES as u64);
            crc.update(&reader.read(&section.name, offset, length as usize)?);
            offset += length;
        }
        if crc.finish() != section.crc {
            let error = CodecError { offset: 0, expected: "checksum mismatch" };
            return Err(reader.corrupt(&section.name, section.offset, error));
        }
        Ok(())
    }

    fn verify_leaf(&self, top_index: &TopIndex, number: usize, scan: &mut ScanState) -> Result<()> {
        let top_entry = &top_index.entries[number];
        let block_ref = self.block_ref(top_entry.offset, top_entry.stored_len);
        let leaf = self.read_block(block_ref)?;
        let leaf_error = |error| self.block_error(block_ref, error);
        let leaf = leaf.index().map_err(leaf_error)?;
        let mut separator = Vec::new();
        for entry in 0..leaf.count() {
            let data = leaf.entry(entry, &mut separator).map_err(leaf_error)?;
            let matches_top_index = entry > 0
                || (top_index.separator(number) == separator
                    && top_entry.rows_before == data.rows_before);
            if !matches_top_index || data.start() != scan.offset || data.rows_before != scan.rows {
                let message = "index entry is inconsistent with its neighbors";
                return Err(leaf_error(CodecError { offset: entry, expected: message }));
            }
            scan.offset = data.offset.saturating_add(data.stored_len.into());
            scan.data_blocks += 1;
            let data_ref = self.block_ref(data.offset, data.stored_len).in_full_scan();
            let block = self.read_block(data_ref)?;
            self.check_parts_len(&block, data_ref, data)?;
            let block = self.with_all_values(data_ref, block)?;
            self.verify_data(&block, data_ref, &separator, data, scan)?;
            if scan.data_blocks.is_multiple_of(BLOCKS_PER_YIELD) {
                yield_cpu();
            }
        }
        if top_entry.offset != scan.offset {
            return Err(
                self.invalid_block(block_ref, "index block does not follow its data blocks")
            );
        }
        scan.offset += u64::from(top_entry.stored_len);
        Ok(())
    }

    fn verify_data(
        &self,
        block: &Block,
        block_ref: BlockRef,
        separator: &[u8],
        entry: IndexEntry,
        scan: &mut ScanState,
    ) -> Result<()> {
        let block_error = |e| self.block_error(block_ref, e);
        let invalid = |message| self.invalid_block(block_ref, message);
        let data = block.data().map_err(block_error)?;
        if scan.previous_key.as_slice() >= separator
            && !(scan.data_blocks == 1 && separator.is_empty())
        {
            return Err(invalid("separator does not sort after the previous block"));
        }
        let rows_before = scan.rows;
        let mut unchecked_separator = Some(separator);
        let mut composite = Vec::new();
        for partition in 0..data.partition_count() {
            let header = data.partition(partition).map_err(block_error)?;
            if header.is_continuation != (scan.continues && partition == 0) {
                return Err(invalid("continuation flag does not match the previous block"));
            }
            let token = data.token(partition).map_err(block_error)?;
            composite.clear();
            let key = PartitionKeyRef { token, key: data.bytes(header.key.clone()) };
            put_partition(&mut composite, key);
            if !header.is_continuation {
                scan.partitions += 1;
                check_order(&mut scan.previous_key, &composite, &mut unchecked_separator)
                    .map_err(invalid)?;
            }
            if let Some(row) = header.static_row.clone() {
                self.check_row(data.bytes(row), block_ref)?;
            }
            let separator = &mut unchecked_separator;
            self.verify_entries(data, block_ref, partition, &mut composite, separator, scan)?;
        }
        if scan.rows - rows_before != u64::from(entry.rows) {
            return Err(invalid("row count does not match the index"));
        }
        scan.continues = data.continues();
        Ok(())
    }

    /// Verifies a partition's rows and markers in one block, appending their positions to the
    /// partition's `composite` key in turn.
    fn verify_entries(
        &self,
        data: &DataBlock,
        block_ref: BlockRef,
        partition: usize,
        composite: &mut Vec<u8>,
        unchecked_separator: &mut Option<&[u8]>,
        scan: &mut ScanState,
    ) -> Result<()> {
        let block_error = |error| self.block_error(block_ref, error);
        let body = data.partition(partition).map_err(block_error)?.entries_start;
        let runs = data.runs(partition, body).map_err(block_error)?;
        let prefix_len = composite.len();
        for run in 0..runs.count() {
            let range = data.run(&runs, run).map_err(block_error)?;
            let mut offset = range.start;
            while offset < range.end {
                let invalid = |expected| block_error(CodecError { offset, expected });
                let entry = data.entry(offset, range.end).map_err(block_error)?;
                if entry.is_run_start != (offset == range.start)
                    || entry.shared_len > composite.len() - prefix_len
                {
                    return Err(invalid("invalid run start flag or shared prefix length"));
                }
                composite.truncate(prefix_len + entry.shared_len);
                composite.extend_from_slice(data.bytes(entry.position_suffix));
                // A row may have the same position as the preceding marker.
                if scan.previous_key != *composite || !matches!(entry.body, EntryBody::Row(_)) {
                    check_order(&mut scan.previous_key, composite, unchecked_separator)
                        .map_err(invalid)?;
                }
                if let EntryBody::Row(row) = entry.body {
                    self.check_row(data.bytes(row), block_ref)?;
                    scan.rows += 1;
                }
                offset = entry.next_offset;
            }
        }
        Ok(())
    }

    fn check_row(&self, row: &[u8], block_ref: BlockRef) -> Result<()> {
        let locate = |error: Error| error.at_file(self.path(), Some(block_ref.offset));
        let row = RowRef::parse(row).map_err(locate)?;
        row.validate().map_err(|error| locate(error.context("checking a row of an SSTable")))
    }
}

/// Checks that `key` sorts after `previous_key`, and that a block's first entry is at or after its
/// separator.
fn check_order(
    previous_key: &mut Vec<u8>,
    key: &[u8],
    unchecked_separator: &mut Option<&[u8]>,
) -> Result<(), &'static str> {
    if previous_key.as_slice() >= key {
        return Err("entries are out of order");
    }
    if unchecked_separator.take().is_some_and(|separator| separator > key) {
        return Err("separator sorts after the first entry of its block");
    }
    previous_key.clear();
    previous_key.extend_from_slice(key);
    Ok(())
}
