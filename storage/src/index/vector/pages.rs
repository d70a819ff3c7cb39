//! Arrays of fixed-size records in the pages of a vector index, which docs/format/index.md specifies.

use std::ops::Range;
use std::sync::Arc;

use helenus_platform::codec::{Put, Reader};

use crate::error::{Error, Result};
use crate::index::file::{IndexFile, PagesId};
use crate::model::Slice;
use crate::sstable::{BlockAccess, IsolatedValue, ReadStop};

const LOCATION_BYTES: usize = size_of::<u64>() + size_of::<u32>();
/// Stands for the node of a row without a vector.
pub(super) const NO_NODE: u32 = u32::MAX;

/// Records of one size in consecutive pages.
#[derive(Clone, Copy)]
pub(super) struct Array {
    pub(super) len: u32,
    first_page: usize,
    record_bytes: usize,
    records_per_page: u32,
}

impl Array {
    pub(super) fn new(
        len: u32,
        first_page: usize,
        record_bytes: usize,
        page_bytes: usize,
    ) -> Array {
        let records_per_page = (page_bytes / record_bytes).max(1) as u32;
        Array { len, first_page, record_bytes, records_per_page }
    }

    /// Returns the records that the page of one has room for.
    pub(super) fn page_records(self, index: u32) -> Range<u32> {
        let first = index - index % self.records_per_page;
        first..first.saturating_add(self.records_per_page)
    }

    pub(super) fn end_page(self) -> usize {
        self.first_page + self.len.div_ceil(self.records_per_page) as usize
    }

    /// Returns the page of a record, and its bytes in that page.
    #[inline]
    pub(super) fn locate(self, index: u32) -> Result<(usize, Range<usize>)> {
        if index >= self.len {
            return Err(Error::corrupt("vector index refers to a record that it lacks"));
        }
        let start = (index % self.records_per_page) as usize * self.record_bytes;
        let page = self.first_page + (index / self.records_per_page) as usize;
        Ok((page, start..start + self.record_bytes))
    }
}

/// The pages of one vector index in its file.
pub(super) struct PageTable {
    pub(super) file: Arc<IndexFile>,
    id: PagesId,
    /// The offset and stored length of the block of each page.
    locations: Slice,
}

impl PageTable {
    /// Reads the rest of a root, whose pages end with `last`. This also bounds what a search
    /// allocates per record and per page.
    pub(super) fn decode(
        file: &Arc<IndexFile>,
        id: PagesId,
        root: &Slice,
        reader: &Reader<'_>,
        last: Array,
    ) -> Result<PageTable> {
        if reader.remaining() != last.end_page() * LOCATION_BYTES {
            return Err(reader.error("one location per page of the vector index").into());
        }
        Ok(PageTable { file: file.clone(), id, locations: root.slice_ref(reader.rest()) })
    }

    fn location(&self, page: usize) -> Result<(u64, u32)> {
        let mut reader = Reader::new(&self.locations);
        reader.skip(page * LOCATION_BYTES)?;
        Ok((reader.u64_le()?, reader.u32_le()?))
    }

    /// Returns a page, from the location that the root lists for it.
    #[inline]
    pub(super) fn read(
        &self,
        blocks: &dyn BlockAccess,
        page: usize,
    ) -> Result<IsolatedValue, ReadStop> {
        let key = self.id.page_key(page as u32);
        self.file.sstable.read_isolated(blocks, self.location(page)?, &key)
    }
}

pub(super) fn put_location(out: &mut Vec<u8>, (offset, stored_len): (u64, u32)) {
    out.put_u64_le(offset);
    out.put_u32_le(stored_len);
}
