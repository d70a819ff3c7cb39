//! The top-level index, with one separator per index block.
//!
//! ```text
//! section `index` := varint number of index blocks
//!                    per index block:
//!                      varint separator length, separator of its first data block
//!                      varint offset of the index block in the file
//!                      varint on-disk length of the index block
//!                      varint clustered rows in all data blocks before its first
//!                    varint number of data blocks
//! ```
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::convert::Infallible;

use helenus_platform::codec::{CodecError, Put, Reader};

use super::partition_point;

/// Top-level index entry of one index block.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TopEntry {
    /// End offset of the separator in `separators`. It starts where the previous one ends.
    separator_end: usize,
    /// File offset.
    pub offset: u64,
    /// On-disk size, including framing.
    pub stored_len: u32,
    /// Clustered rows before its first data block.
    pub rows_before: u64,
}

/// The top-level index.
#[derive(Clone, Debug, Default)]
pub(crate) struct TopIndex {
    separators: Vec<u8>,
    pub entries: Vec<TopEntry>,
    pub data_blocks: u64,
}

impl TopIndex {
    /// Adds the next index block, which indexes `data_blocks` data blocks.
    pub(crate) fn add(
        &mut self,
        separator: &[u8],
        (offset, stored_len): (u64, u32),
        rows_before: u64,
        data_blocks: usize,
    ) {
        self.separators.put_bytes(separator);
        let separator_end = self.separators.len();
        self.entries.push(TopEntry { separator_end, offset, stored_len, rows_before });
        self.data_blocks += data_blocks as u64;
    }

    /// Appends the section.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.put_varint(self.entries.len() as u64);
        for (index, entry) in self.entries.iter().enumerate() {
            out.put_bytes_varint(self.separator(index));
            out.put_varint(entry.offset);
            out.put_varint(u64::from(entry.stored_len));
            out.put_varint(entry.rows_before);
        }
        out.put_varint(self.data_blocks);
    }

    /// Reads the section.
    pub(crate) fn decode(section: &[u8]) -> Result<TopIndex, CodecError> {
        let mut reader = Reader::new(section);
        let count = reader.varint()?;
        // An entry takes at least four bytes.
        if count > section.len() as u64 / 4 {
            return Err(reader.error("index block count exceeds the section size"));
        }
        let mut top = TopIndex::default();
        top.entries.reserve_exact(count as usize);
        for index in 0..count as usize {
            let separator = reader.bytes_varint(usize::MAX)?;
            if index > 0 && top.separator(index - 1) >= separator {
                return Err(reader.error("separators are not in ascending order"));
            }
            let offset = reader.varint()?;
            let stored_len = reader.varint()?;
            let stored_len = u32::try_from(stored_len)
                .map_err(|_| reader.error("index block length out of range"))?;
            top.add(separator, (offset, stored_len), reader.varint()?, 0);
        }
        top.data_blocks = reader.varint()?;
        top.separators.shrink_to_fit();
        reader.is_empty().ok_or(reader.error("trailing bytes after the index"))?;
        Ok(top)
    }

    /// Returns the separator of an index block, or an empty slice if `index` is out of range.
    pub(crate) fn separator(&self, index: usize) -> &[u8] {
        let start = index.checked_sub(1).and_then(|previous| self.entries.get(previous));
        let start = start.map_or(0, |entry| entry.separator_end);
        let end = self.entries.get(index).map_or(start, |entry| entry.separator_end);
        self.separators.get(start..end).unwrap_or_default()
    }

    /// Returns the last index block whose separator is at or before `target`, or the first if there
    /// is none.
    pub(crate) fn search(&self, target: &[u8]) -> usize {
        let is_before = |index| Ok::<_, Infallible>(self.separator(index) <= target);
        let Ok(after) = partition_point(1..self.entries.len(), is_before);
        after - 1
    }

    /// Returns the heap usage in bytes.
    pub(crate) fn heap_bytes(&self) -> usize {
        self.separators.capacity() + self.entries.capacity() * size_of::<TopEntry>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_and_search_matches_sorted_list() {
        let mut top = TopIndex::default();
        let separators: [&[u8]; 4] = [b"", b"b", b"ba", b"c"];
        for (index, separator) in separators.iter().enumerate() {
            top.add(separator, (index as u64 * 1000, 500), index as u64 * 10, 3);
        }
        let mut section = Vec::new();
        top.encode(&mut section);
        let decoded = TopIndex::decode(&section).unwrap();
        assert_eq!((decoded.entries.len(), decoded.data_blocks), (4, 12));
        for target in [&b""[..], b"a", b"b", b"b0", b"ba", b"bb", b"c", b"d"] {
            let expected = separators.partition_point(|s| *s <= target) - 1;
            assert_eq!(decoded.search(target), expected);
        }
        assert_eq!(decoded.entries.get(2).map(|e| (e.offset, e.rows_before)), Some((2000, 20)));
        for len in 0..section.len() {
            assert!(TopIndex::decode(&section[..len]).is_err());
        }
        assert_eq!(TopIndex::decode(&[0, 0]).unwrap().search(b"x"), 0);
    }
}
