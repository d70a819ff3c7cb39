//! The metadata of an SSTable that is loaded on demand: its summary, its Bloom filter and its size
//! statistics. All of it is held by the block cache. Readers pin what they use, unless it is
//! [resident](super::resident).
//!
//! Files of release 0.9.0 have one whole filter instead of filter pages. Reads do without it.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

use helenus_platform::codec::CodecError;
use helenus_platform::encryption::TAG_BYTES;

use super::access::{BlockAccess, CacheAccess, ReadStop};
use super::block::{Block, BlockRef, BlockRole, Content};
use super::cache::{Admission, BlockCache};
use super::format::column_block::{ColumnSizes, Dictionary};
use super::format::filter::FilterBits;
use super::format::footer::Section;
use super::format::sizes::PartitionSizes;
use super::format::summary::Summary;
use super::format::top_index::TopIndex;
use super::resident::ResidentBlocks;
use super::table::SsTable;
use crate::error::Result;
use crate::model::{PartitionKey, PartitionLabel, Token};

/// The bytes of a header filter that cost about as much to read as one lookup without the filter.
const UNFILTERED_LOOKUP_BYTES: u32 = 16 << 10;

/// Locates the sections that every point read needs, and identifies the file to its cache.
pub(super) struct CachedMetadata {
    pub(super) cache: Arc<BlockCache>,
    /// The size of the file, which counts toward the data that the page cache would have to hold.
    file_bytes: u64,
    summary: BlockRef,
    pub(super) resident: OnceLock<ResidentBlocks>,
    header_filter: Option<BlockRef>,
    pub(super) dictionary: Option<BlockRef>,
    /// The length of the section `column_sizes`, if there is one.
    column_sizes_len: Option<u32>,
    /// Lookups that did without the header filter since it was last requested.
    unfiltered_lookups: AtomicU32,
}

impl CachedMetadata {
    /// Allocates a cache handle for a file with these sections. Does no I/O.
    pub(super) fn new(
        sections: &[Section],
        cache: &BlockCache,
    ) -> Result<CachedMetadata, CodecError> {
        let handle = cache.new_handle();
        let find = |role| find_section(sections, handle, role);
        let summary = find(BlockRole::Summary).or_else(|| find(BlockRole::TopIndex));
        let error = CodecError { offset: 0, expected: "missing required section" };
        let summary = summary.ok_or(error)?;
        let file_bytes = sections.last().map_or(0, Section::end);
        cache.page_cache().add_file(file_bytes);
        Ok(CachedMetadata {
            cache: cache.shared(),
            file_bytes,
            summary,
            resident: OnceLock::new(),
            header_filter: find(BlockRole::HeaderFilter),
            dictionary: find(BlockRole::Dictionary),
            column_sizes_len: find(BlockRole::ColumnSizes).map(|section| section.stored_len),
            unfiltered_lookups: AtomicU32::new(0),
        })
    }

    pub(super) fn handle(&self) -> u64 {
        self.summary.table
    }

    /// Records a lookup without the uncached header `filter`, unless it is time to read it.
    fn is_worth_reading(&self, filter: BlockRef) -> bool {
        if u64::from(filter.stored_len) > self.cache.entry_bytes_max() {
            return false;
        }
        let lookups = self.unfiltered_lookups.fetch_add(1, Ordering::Relaxed);
        // Only one of several concurrent lookups sees this exact count.
        if lookups != filter.stored_len / UNFILTERED_LOOKUP_BYTES {
            return false;
        }
        self.unfiltered_lookups.store(0, Ordering::Relaxed);
        true
    }
}

impl Drop for CachedMetadata {
    fn drop(&mut self) {
        self.cache.close_table(self.handle());
        self.cache.page_cache().remove_file(self.file_bytes);
    }
}

/// Returns `None` if the section is absent, or too large to be loaded.
fn find_section(sections: &[Section], table: u64, role: BlockRole) -> Option<BlockRef> {
    let section = sections.iter().find(|section| section.name == role.section())?;
    let stored_len = u32::try_from(section.length).ok()?;
    Some(BlockRef { table, offset: section.offset, stored_len, role, steps: 0 })
}

/// The result of a Bloom filter lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Probe {
    /// The SSTable does not contain the key.
    Absent,
    /// It may contain the key, or has no filter.
    Maybe,
    /// The filter was not loaded.
    Unknown,
}

impl Probe {
    fn from_filter(may_contain: bool) -> Probe {
        if may_contain { Probe::Maybe } else { Probe::Absent }
    }
}

/// The summary and the most recent filter page of one SSTable. A call that is retried after a
/// missing block finds them here, so it makes progress with any cache size.
#[derive(Default)]
pub(crate) struct PinnedMetadata {
    summary: Option<Arc<Block>>,
    /// A filter page, and its file offset.
    filter: Option<(u64, Arc<Block>)>,
}

impl PinnedMetadata {
    /// Returns the summary, if it has been loaded.
    #[inline]
    pub(super) fn loaded_summary<'a>(&'a self, table: &'a SsTable) -> Option<&'a Summary> {
        let resident = table.metadata.resident.get().map(|resident| &resident.summary);
        resident.or(self.summary.as_ref())?.summary().ok()
    }

    /// Returns the summary, loading and pinning it if necessary.
    #[inline]
    pub(super) fn summary<'a>(
        &'a mut self,
        table: &'a SsTable,
        access: &dyn BlockAccess,
    ) -> Result<&'a Summary, ReadStop> {
        let block = match (table.metadata.resident.get(), &mut self.summary) {
            (Some(resident), _) => &resident.summary,
            (None, Some(block)) => &*block,
            (None, empty) => empty.insert(load_summary(table, access)?),
        };
        block.summary().map_err(|error| table.block_error(table.metadata.summary, error).into())
    }

    /// Probes the filter with whatever `access` provides at once. A missing or corrupt page yields
    /// [`Probe::Unknown`], and is reported to the cursor that then seeks the key.
    #[inline]
    pub(crate) fn try_probe(
        &mut self,
        table: &SsTable,
        access: &dyn BlockAccess,
        token: Token,
    ) -> Probe {
        self.probe(table, access, token).unwrap_or(Probe::Unknown)
    }

    /// Returns whether `table` may contain `key`. Keys in ascending order load each filter page once.
    pub(crate) fn may_contain(
        &mut self,
        table: &SsTable,
        access: &dyn BlockAccess,
        key: &PartitionKey,
    ) -> Result<bool> {
        if !table.spans(key) {
            return Ok(false);
        }
        let probe = self.probe(table, access, key.token);
        Ok(probe.map_err(|stop| stop.into_error(table))? != Probe::Absent)
    }

    #[inline]
    pub(super) fn probe(
        &mut self,
        table: &SsTable,
        access: &dyn BlockAccess,
        token: Token,
    ) -> Result<Probe, ReadStop> {
        match table.resident_filter(token) {
            Some(bits) => Ok(Probe::from_filter(bits.may_contain(token))),
            None => self.probe_through_cache(table, access, token),
        }
    }

    #[inline(never)]
    fn probe_through_cache(
        &mut self,
        table: &SsTable,
        access: &dyn BlockAccess,
        token: Token,
    ) -> Result<Probe, ReadStop> {
        let Some((number, page)) = self.summary(table, access)?.page(token) else {
            return Ok(Probe::Maybe);
        };
        let slot = table.metadata.resident.get().and_then(|blocks| blocks.filter_pages.get(number));
        let block_ref = table.page_ref(page);
        let block = match &mut self.filter {
            Some((offset, block)) if *offset == block_ref.offset => &*block,
            other => {
                let block = access.block(table, block_ref)?;
                if let Some(slot) = slot
                    && let Some(bits) = block.filter().ok().and_then(|page| page.page_bits())
                    && table.metadata.cache.make_resident(block_ref, &block)
                {
                    slot.get_or_init(|| bits.clone());
                }
                &other.insert((block_ref.offset, block)).1
            }
        };
        let filter = block.filter().map_err(|error| table.block_error(block_ref, error))?;
        Ok(Probe::from_filter(filter.may_contain(token)))
    }
}

fn load_summary(table: &SsTable, access: &dyn BlockAccess) -> Result<Arc<Block>, ReadStop> {
    let CachedMetadata { cache, summary: block_ref, resident, .. } = &table.metadata;
    let block = access.block(table, *block_ref)?;
    if let Ok(summary) = block.summary()
        && cache.make_resident(*block_ref, &block)
    {
        resident.get_or_init(|| ResidentBlocks::new(&block, summary));
    }
    Ok(block)
}

/// Returns a header filter, or `None` if the lookup should do without it. It can only be read whole,
/// so a large one is read once the lookups without it have cost about as much.
fn load_header_filter(
    table: &SsTable,
    access: &dyn BlockAccess,
    block: BlockRef,
) -> Result<Option<Arc<Block>>, ReadStop> {
    if block.stored_len > UNFILTERED_LOOKUP_BYTES {
        let cached = table.metadata.cache.get(block);
        if cached.is_some() || !table.metadata.is_worth_reading(block) {
            return Ok(cached);
        }
    }
    access.block(table, block).map(Some)
}

impl SsTable {
    /// Returns the filter page that covers `token`, if it is [resident](super::resident).
    #[inline]
    pub(crate) fn resident_filter(&self, token: Token) -> Option<&FilterBits> {
        self.metadata.resident.get()?.filter_page(token)
    }

    /// Returns whether the key lies between the SSTable's first and last key.
    #[inline]
    pub(crate) fn spans(&self, key: &PartitionKey) -> bool {
        self.stats().keys.as_ref().is_some_and(|(first, last)| first <= key && key <= last)
    }

    /// Returns the position before which, in read order, the SSTable has no row or marker in any
    /// partition. Returns `None` if it has none at all.
    #[inline]
    pub(crate) fn entry_position(&self, reversed: bool) -> Option<&[u8]> {
        let (lowest, highest) = self.stats().positions.as_ref()?;
        Some(if reversed { highest } else { lowest })
    }

    /// Returns whether the SSTable may have a deletion or a static row for the partition with `token`.
    /// Those precede all rows in both directions. There are no false negatives.
    #[inline]
    pub(crate) fn may_have_header(
        &self,
        access: &dyn BlockAccess,
        token: Token,
    ) -> Result<bool, ReadStop> {
        if !self.stats().has_partition_headers() {
            return Ok(false);
        }
        let Some(section) = self.metadata.header_filter else { return Ok(true) };
        let Some(block) = load_header_filter(self, access, section)? else {
            return Ok(true);
        };
        let filter = block.filter().map_err(|error| self.block_error(section, error))?;
        Ok(filter.may_contain(token))
    }

    /// Returns whether the SSTable may contain the partition. There are no false negatives.
    ///
    /// This never waits for the disk, and skips the Bloom filter if it would have to.
    pub fn may_contain(&self, key: &PartitionKey) -> bool {
        let access = CacheAccess::new(&self.metadata.cache);
        self.spans(key)
            && PinnedMetadata::default().try_probe(self, &access, key.token) != Probe::Absent
    }

    /// Returns whether the file stores its filter in pages. Index files and the files of release 0.9.0
    /// do not.
    pub fn has_filter_pages(&self) -> bool {
        self.metadata.summary.role == BlockRole::Summary
    }

    /// Returns whether the file was written with a [layout](crate::BlockLayout) other than rows. Any
    /// of its blocks may still be row blocks.
    pub fn is_columnar(&self) -> bool {
        self.metadata.column_sizes_len.is_some()
    }

    /// Returns whether any block is stored by columns. Otherwise the section of their sizes is empty.
    pub(crate) fn has_column_blocks(&self) -> bool {
        let empty_len = self.data_key().map_or(0, |_| TAG_BYTES);
        self.metadata.column_sizes_len.is_some_and(|len| len as usize > empty_len)
    }

    /// Returns the space of each column in the file's column blocks. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if the section cannot be read or is corrupt.
    pub fn column_sizes(&self) -> Result<ColumnSizes> {
        match self.load_statistics(BlockRole::ColumnSizes)?.as_deref() {
            Some(Block { content: Content::ColumnSizes(sizes), .. }) => Ok(sizes.clone()),
            _ => Ok(ColumnSizes::default()),
        }
    }

    /// Returns the dictionary from the cache, or caches the one that `read` returns.
    pub(super) fn load_dictionary(
        &self,
        read: impl FnOnce(BlockRef) -> Result<Option<Arc<Block>>>,
    ) -> Result<Option<Arc<Dictionary>>> {
        let Some(section) = self.metadata.dictionary else { return Ok(None) };
        if let Some(block) = self.metadata.cache.get(section) {
            return Ok(block.dictionary().cloned());
        }
        let Some(block) = read(section)? else { return Ok(None) };
        self.metadata.cache.insert(section, block.clone());
        Ok(block.dictionary().cloned())
    }

    /// Returns the partition size histograms, which are empty if the file has no `sizes` section.
    /// Blocks on disk I/O.
    pub fn sizes(&self) -> Result<PartitionSizes> {
        match self.load_statistics(BlockRole::Sizes)?.as_deref() {
            Some(Block { content: Content::Sizes(sizes), .. }) => Ok(sizes.clone()),
            _ => Ok(PartitionSizes::default()),
        }
    }

    /// Returns up to 8 partitions of at least 1 MiB with their sizes in bytes, largest first.
    /// Blocks on disk I/O.
    pub fn largest_partitions(&self) -> Result<Vec<(PartitionLabel, u64)>> {
        match self.load_statistics(BlockRole::Largest)?.as_deref() {
            Some(Block { content: Content::Largest(largest), .. }) => Ok(largest.0.clone()),
            _ => Ok(Vec::new()),
        }
    }

    fn load_statistics(&self, role: BlockRole) -> Result<Option<Arc<Block>>> {
        let Some(block_ref) = self.section_ref(role) else { return Ok(None) };
        let cache = &self.metadata.cache;
        if let Some(block) = cache.peek(block_ref) {
            return Ok(Some(block));
        }
        let block = self.read_block(block_ref)?;
        cache.admit(self, block_ref, block, Admission::Scan).map(Some)
    }

    /// Returns the location of a section that is loaded as one block, if the file has it.
    pub(super) fn section_ref(&self, role: BlockRole) -> Option<BlockRef> {
        find_section(&self.properties().sections(), self.handle(), role)
    }

    /// Returns the top-level index for a salvage, which loses the whole file without it. The cached
    /// copy may have outlived the stored one, and a failed read is repeated. Blocks on disk I/O.
    pub(super) fn recover_top_index(&self) -> Result<TopIndex> {
        if let Some(block) = self.metadata.cache.peek(self.metadata.summary)
            && let Ok(summary) = block.summary()
        {
            return Ok(summary.index.clone());
        }
        let summary = self.read_summary().or_else(|_| self.read_summary())?;
        Ok(summary.index)
    }

    /// Reads the summary from the file, even if it is cached. Blocks on disk I/O.
    pub(super) fn read_summary(&self) -> Result<Summary> {
        let block_ref = self.metadata.summary;
        match Arc::into_inner(self.read_block(block_ref)?) {
            Some(Block { content: Content::Summary(summary), .. }) => Ok(summary),
            _ => Err(self.invalid_block(block_ref, "summary")),
        }
    }
}
