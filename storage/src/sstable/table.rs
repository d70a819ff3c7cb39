//! An open SSTable: its in-memory metadata and block reads.

use std::cell::RefCell;
use std::fmt;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use helenus_platform::codec::CodecError;
use helenus_platform::disk::{Disk, File};
use helenus_platform::encryption::{FileCipher, KeyId, existing_cipher};

use super::block::{Block, BlockRef, BlockRole};
use super::cache::BlockCache;
use super::file_cache::CachedFile;
use super::format::columns::ColumnMask;
use super::format::footer::{Section, encode_directory};
use super::format::frame::{FRAME_BYTES, Frame, SEALED_FRAME_BYTES, UNCOMPRESSED_BYTES_MAX};
use super::format::header::Header;
use super::format::sections::{BLOCKS, COLUMN_KINDS, COLUMNS, KNOWN_SECTIONS, LARGE_VALUES, STATS};
use super::format::stats::SsTableStats;
use super::format::summary::PageEntry;
use super::metadata::CachedMetadata;
use super::page_cache::Readahead;
use super::properties::{SsTableProperties, Statistics};
use super::section_reader::SectionReader;
use crate::error::{Error, ErrorKind, Result};
use crate::index::IndexFile;
use crate::model::{LARGE_ROW_BYTES, LogPosition, SsTableId, TableId};

/// An open SSTable, shared by all its readers. Only its index file can change.
pub struct SsTable {
    path: Arc<Path>,
    file: Arc<CachedFile>,
    properties: Arc<SsTableProperties>,
    /// The id with which the file was written, and which salts its checksums.
    pub(super) salt_id: SsTableId,
    cipher: Option<FileCipher>,
    /// File range of the blocks section.
    pub(super) blocks: Range<u64>,
    file_bytes: u64,
    stats: Arc<SsTableStats>,
    columns: Option<ColumnMask>,
    pub(super) metadata: CachedMetadata,
    index_file: ArcSwapOption<IndexFile>,
}

impl fmt::Debug for SsTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SsTable({})", self.path.display())
    }
}

/// Returns the file name of the SSTable with this id.
pub fn file_name(id: SsTableId) -> String {
    format!("{id}.sst")
}

/// Parses the id from an SSTable file name.
pub(crate) fn parse_file_name(name: &str) -> Option<SsTableId> {
    let id = SsTableId(u128::from_str_radix(name.get(..32)?, 16).ok()?.to_be_bytes());
    (file_name(id) == name).then_some(id)
}

/// Rewrites the header of a file from another node, as if this node had written it as `id` at
/// `written_at`, and moves it to `table` if that is given. The footer keeps the checksum salt. Does
/// not sync.
pub(crate) fn adopt(
    file: &dyn File,
    path: &Path,
    id: SsTableId,
    table: Option<TableId>,
    written_at: u32,
) -> Result<()> {
    let reader = SectionReader { path, file };
    let footer = reader.footer()?;
    let mut header = reader.header(footer.directory_offset)?;
    header.id = id;
    header.table = table.unwrap_or(header.table);
    header.written_at = written_at;
    // The intervals refer to another commit log. Empty ones preserve the header's length.
    header.log_intervals.fill((LogPosition::START, LogPosition::START));
    let result = file.write_all_at(0, &header.encode());
    result.map_err(|error| Error::io("writing the header of an SSTable", path, error))
}

/// Fails if the file requires a section that this binary does not know.
fn check_supported(sections: &[Section], path: &Path) -> Result<()> {
    let is_unknown = |section: &&Section| !KNOWN_SECTIONS.contains(&&*section.name);
    let Some(Section { name, .. }) = sections.iter().filter(is_unknown).find(|s| s.required) else {
        return Ok(());
    };
    let message = format!("SSTable requires section `{name}`, which this binary does not support");
    Err(Error::new(ErrorKind::NewerFormat, message).at_file(path, None))
}

/// Whether a read may wait for the disk.
#[derive(Clone, Copy)]
pub(super) enum ReadMode<'a> {
    /// It waits, and passes the size of a large block to this function before it allocates that.
    Blocking(&'a dyn Fn(usize) -> Result<()>),
    /// It gives up instead, and also if the block is large enough to need a memory reservation.
    NonBlocking,
}

impl ReadMode<'_> {
    /// Reserves `bytes` if that is much. Returns `false` if the read must give up instead.
    pub(super) fn reserve(self, bytes: usize) -> Result<bool> {
        match self {
            _ if bytes < LARGE_ROW_BYTES => Ok(true),
            ReadMode::Blocking(reserve) => reserve(bytes).map(|()| true),
            ReadMode::NonBlocking => Ok(false),
        }
    }
}

const READ_BUFFER_BYTES: usize = 64 << 10;

thread_local! {
    /// Receives stored blocks. Unlike a new allocation, it is initialized and in the CPU's cache.
    static READ_BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

impl SsTable {
    /// Opens an SSTable and validates its header, directory and statistics. Everything else is
    /// validated when it is read.
    pub fn open(disk: &dyn Disk, path: &Path, cache: &BlockCache) -> Result<Arc<SsTable>> {
        let files = cache.files.get();
        let file = files.map_or_else(|| disk.open(path), |files| files.open(path));
        let file = file.map_err(|e| Error::io("opening an SSTable", path, e))?;
        let reader = SectionReader { path, file: &*file };
        let footer = reader.footer()?;
        let header = reader.header(footer.directory_offset)?;
        let sections = reader.directory(&footer, &header)?;
        check_supported(&sections, path)?;
        let read_stored = |name: &str| {
            let section = sections.iter().find(|section| section.name == name);
            section.map(|section| reader.section(&footer.salt_id, section)).transpose()
        };
        let stats = read_stored(STATS)?.unwrap_or_default();
        let columns = read_stored(COLUMNS)?.unwrap_or_default();
        let directory = encode_directory(&sections);
        let properties = SsTableProperties::new(header, footer, &directory, &stats, &columns)
            .map_err(|error| reader.section_error(&sections, error))?;
        SsTable::from_properties(disk, path, cache, Arc::new(properties), Some(file))
    }

    /// Creates an SSTable without any I/O. If `file` is `None`, the first read opens it, which
    /// needs the `cache` of an engine.
    pub(crate) fn from_properties(
        disk: &dyn Disk,
        path: &Path,
        cache: &BlockCache,
        properties: Arc<SsTableProperties>,
        file: Option<Arc<dyn File>>,
    ) -> Result<Arc<SsTable>> {
        let SsTableProperties { header, footer, .. } = &*properties;
        let sections = &properties.sections();
        let cipher = existing_cipher(disk, header.encryption.as_ref())
            .map_err(|error| Error::missing_key(path, error))?;
        check_supported(sections, path)?;
        let shared_path: Arc<Path> = path.into();
        let file =
            CachedFile::new(cache.files.get(), shared_path.clone(), properties.clone(), file);
        let reader = SectionReader { path, file: &*file };
        let Statistics { stats, columns } = properties
            .statistics(cipher.as_ref())
            .map_err(|error| reader.section_error(sections, error))?;
        let corrupt = |error| reader.corrupt("directory", footer.directory_offset, error);
        let missing = CodecError { offset: 0, expected: "missing required section" };
        let blocks = sections.iter().find(|section| section.name == BLOCKS);
        let blocks = blocks.ok_or_else(|| corrupt(missing))?;
        let metadata = CachedMetadata::new(sections, cache).map_err(corrupt)?;
        Ok(Arc::new(SsTable {
            path: shared_path,
            file,
            salt_id: footer.salt_id,
            cipher,
            blocks: blocks.offset..blocks.end(),
            file_bytes: footer.file_length,
            stats,
            columns,
            metadata,
            index_file: ArcSwapOption::empty(),
            properties,
        }))
    }

    pub(crate) fn properties(&self) -> &Arc<SsTableProperties> {
        &self.properties
    }

    /// Returns the file that holds the SSTable's secondary indexes, if it has one.
    pub(crate) fn index_file(&self) -> Option<Arc<IndexFile>> {
        self.index_file.load_full()
    }

    /// Attaches or detaches an index file, and returns the previous one.
    pub(crate) fn replace_index_file(&self, file: Option<IndexFile>) -> Option<Arc<IndexFile>> {
        self.index_file.swap(file.map(Arc::new))
    }

    /// Returns the SSTable's unique id.
    pub fn id(&self) -> SsTableId {
        self.properties.header.id
    }

    /// Returns the header.
    pub fn header(&self) -> &Header {
        &self.properties.header
    }

    /// Returns the data key of the file, or `None` if it is not encrypted.
    pub fn data_key(&self) -> Option<KeyId> {
        self.properties.header.encryption.map(|encryption| encryption.key)
    }

    /// Returns the summary statistics.
    pub fn stats(&self) -> &SsTableStats {
        &self.stats
    }

    /// Returns the columns of the rows, or `None` if the SSTable may contain anything else.
    pub(crate) fn columns(&self) -> Option<ColumnMask> {
        self.columns
    }

    /// Returns whether the file has a row that made its writer look for large values, to store them
    /// apart from their rows.
    pub(crate) fn splits_large_values(&self) -> bool {
        self.properties.section(LARGE_VALUES).is_some()
    }

    /// Returns whether the file is [columnar](SsTable::is_columnar), and not from release 0.10.
    pub(crate) fn has_column_kinds(&self) -> bool {
        self.properties.section(COLUMN_KINDS).is_some()
    }

    /// Returns the file path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn file(&self) -> &CachedFile {
        &self.file
    }

    /// Returns the file size in bytes.
    pub fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// Returns the block cache handle, which is unique to each open.
    pub fn handle(&self) -> u64 {
        self.metadata.handle()
    }

    /// Returns the approximate memory usage in bytes, excluding what the block cache holds.
    pub fn heap_bytes(&self) -> usize {
        size_of::<SsTable>() + size_of::<SsTableProperties>()
    }

    /// Replaces `out` with up to `bytes_max` unverified bytes at `offset`. Blocks on disk I/O.
    pub(super) fn read_raw(&self, offset: u64, bytes_max: usize, out: &mut Vec<u8>) -> Result<()> {
        let length = self.file_bytes.saturating_sub(offset).min(bytes_max as u64);
        out.resize(length as usize, 0);
        self.file.read_exact_at(offset, out).map_err(|error| {
            Error::io("reading an SSTable", &self.path, error).at_file(&self.path, Some(offset))
        })
    }

    /// Like [`SsTable::read_raw`], for a copy of the whole file. The last read fails if another
    /// SSTable was written over this one, because that copy would pass all of its own checksums.
    pub(crate) fn read_for_copy(
        &self,
        offset: u64,
        bytes_max: usize,
        out: &mut Vec<u8>,
    ) -> Result<()> {
        self.read_raw(offset, bytes_max, out)?;
        if offset + out.len() as u64 == self.file_bytes {
            self.reader().check_footer(&self.properties.footer)?;
        }
        Ok(())
    }

    /// Reads a block, blocking on I/O if necessary.
    pub fn read_block(&self, block: BlockRef) -> Result<Arc<Block>> {
        self.read_block_reserving(block, &|_| Ok(()))
    }

    /// Like [`SsTable::read_block`], but passes the stored and the decompressed size of a large block
    /// to `reserve` before it allocates them.
    pub(crate) fn read_block_reserving(
        &self,
        block: BlockRef,
        reserve: &dyn Fn(usize) -> Result<()>,
    ) -> Result<Arc<Block>> {
        let block = self.load_block(block, ReadMode::Blocking(reserve))?;
        Ok(block.unwrap_or_else(|| unreachable!("a blocking read does not give up")))
    }

    /// Like [`SsTable::read_whole_block`], but falls back on the copy of the dictionary. Other reads do
    /// not, so that they report a corrupt dictionary while its copy is intact.
    pub(super) fn salvage_block(&self, block: BlockRef) -> Result<Arc<Block>> {
        self.read_whole_block(block).or_else(|error| {
            let Some(copy) = self.section_ref(BlockRole::DictionaryCopy) else { return Err(error) };
            let mut stored =
                self.reader().read(BLOCKS, block.offset, self.checked_length(block)?)?;
            let frame = self.parse_frame(&mut stored, block)?;
            if !frame.needs_dictionary() {
                return Err(error);
            }
            let dictionary = self.load_dictionary(|_| self.read_block(copy).map(Some))?;
            Block::decode(&frame, block.role, dictionary).map_err(|e| self.frame_error(block, e))
        })
    }

    /// Reads a block, or returns `None` if `mode` gives up.
    pub(super) fn load_block(
        &self,
        block: BlockRef,
        mode: ReadMode<'_>,
    ) -> Result<Option<Arc<Block>>> {
        let length = self.checked_length(block)?;
        if matches!(mode, ReadMode::NonBlocking) && length >= LARGE_ROW_BYTES {
            return Ok(None);
        }
        if let BlockRole::Joined(parts) = block.role {
            return self.join_parts(block, parts, mode);
        }
        if let ReadMode::Blocking(reserve) = mode {
            if length >= LARGE_ROW_BYTES && !block.role.is_section() {
                reserve(length)?;
            }
            return self.load_into(block, &mut vec![0; length], mode);
        }
        // The buffer is in use while a block waits for its dictionary.
        READ_BUFFER.with(|buffer| match buffer.try_borrow_mut() {
            Ok(mut buffer) if length <= READ_BUFFER_BYTES => {
                buffer.resize(READ_BUFFER_BYTES, 0);
                self.load_into(block, &mut buffer[..length], mode)
            }
            _ => self.load_into(block, &mut vec![0; length], mode),
        })
    }

    fn load_into(
        &self,
        block: BlockRef,
        stored: &mut [u8],
        mode: ReadMode<'_>,
    ) -> Result<Option<Arc<Block>>> {
        if !self.read_stored(block, stored, mode)? {
            return Ok(None);
        }
        if block.role.is_section() {
            return self.decode_section(stored, block).map(Some);
        }
        let frame = self.parse_frame(stored, block)?;
        if !mode.reserve(frame.content_bytes)? {
            return Ok(None);
        }
        let mut dictionary = None;
        if block.role != BlockRole::Columns && frame.needs_dictionary() {
            dictionary = self.load_dictionary(|section| self.load_block(section, mode))?;
            if dictionary.is_none() && matches!(mode, ReadMode::NonBlocking) {
                return Ok(None);
            }
        }
        let decoded = Block::decode(&frame, block.role, dictionary);
        decoded.map(Some).map_err(|error| self.frame_error(block, error))
    }

    /// Fills `stored` with a block, or returns `false` if `mode` gives up.
    pub(super) fn read_stored(
        &self,
        block: BlockRef,
        stored: &mut [u8],
        mode: ReadMode<'_>,
    ) -> Result<bool> {
        if let ReadMode::Blocking(_) = mode {
            if let Some(readahead) = Readahead::at_window_boundary(block) {
                self.file.advise(readahead.load_ahead());
            }
            self.reader().read_into(block.role.section(), block.offset, stored)?;
            return Ok(true);
        }
        match self.file.try_read_at(block.offset, stored) {
            // A short read means that the block is only partly in the page cache.
            Ok(bytes_read) => Ok(bytes_read == Some(stored.len())),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(false),
            Err(error) => {
                let error = Error::io("reading a block of an SSTable", &self.path, error);
                Err(error.at_file(&self.path, Some(block.offset)))
            }
        }
    }

    pub(super) fn parse_frame<'a>(
        &self,
        stored: &'a mut [u8],
        block: BlockRef,
    ) -> Result<Frame<'a>> {
        Frame::parse(stored, &self.salt_id, self.cipher.as_ref(), block.offset)
            .map_err(|error| self.frame_error(block, error))
    }

    fn frame_error(&self, block: BlockRef, error: CodecError) -> Error {
        self.reader().corrupt(BLOCKS, block.offset, error)
    }

    /// Verifies and decodes a section that is loaded as one block.
    fn decode_section(&self, stored: &mut [u8], block: BlockRef) -> Result<Arc<Block>> {
        let reader = self.reader();
        let name = block.role.section();
        let corrupt = |error| reader.corrupt(name, block.offset, error);
        let section = self.properties.section(name);
        let missing = CodecError { offset: 0, expected: "missing section" };
        let section = section.ok_or_else(|| corrupt(missing))?;
        let bytes = reader.open_section(&self.salt_id, self.cipher.as_ref(), &section, stored)?;
        Block::decode_section(block.role, bytes).map_err(corrupt)
    }

    /// Validates that the block lies within this SSTable and returns its length. Called before
    /// allocating.
    pub(super) fn checked_length(&self, block: BlockRef) -> Result<usize> {
        let length = block.stored_len as usize;
        // The location of a section was validated with the directory.
        if block.role.is_section() && block.table == self.handle() {
            return Ok(length);
        }
        let end = block.offset.checked_add(u64::from(block.stored_len));
        let is_in_bounds = block.offset >= self.blocks.start && end <= Some(self.blocks.end);
        let valid_lengths = FRAME_BYTES..=UNCOMPRESSED_BYTES_MAX + SEALED_FRAME_BYTES;
        if block.table == self.handle()
            && is_in_bounds
            && end.is_some()
            && valid_lengths.contains(&length)
        {
            return Ok(length);
        }
        let error = CodecError { offset: 0, expected: "block location out of range" };
        Err(self.frame_error(block, error))
    }

    pub(super) fn reader(&self) -> SectionReader<'_> {
        SectionReader { path: &self.path, file: &*self.file }
    }

    /// Converts an error from decoding a block's content into a corruption error.
    pub(crate) fn block_error(&self, block: BlockRef, error: CodecError) -> Error {
        let CodecError { offset, expected } = error;
        let message = format!(
            "SSTable, section {BLOCKS}, at byte {offset} of the decompressed block: {expected}"
        );
        Error::corrupt(message).at_file(&self.path, Some(block.offset))
    }

    /// Like [`SsTable::block_error`], for a block that is wrong as a whole.
    pub(super) fn invalid_block(&self, block: BlockRef, expected: &'static str) -> Error {
        self.block_error(block, CodecError { offset: 0, expected })
    }

    pub(super) fn block_ref(&self, offset: u64, stored_len: u32) -> BlockRef {
        BlockRef { table: self.handle(), offset, stored_len, role: BlockRole::Framed, steps: 0 }
    }

    pub(super) fn page_ref(&self, page: &PageEntry) -> BlockRef {
        self.block_ref(page.offset, page.stored_len)
    }
}
