//! Rows of wide partitions. A row is usually one version into which every write is merged.
//!
//! Always merging would repeatedly copy a large row that grows by small writes, such as collection
//! appends. A write is therefore merged into a version only if the version is small or at most
//! twice the size of the write; otherwise it starts a new version. Each version is then more than
//! twice as large as the next newer one, so there are few versions and each byte is copied a
//! logarithmic number of times.

use std::sync::Arc;

use helenus_platform::codec::{Put, Reader};
use helenus_platform::runtime::block_in_place;

use crate::error::Result;
use crate::model::merge::{merge_rows, merge_slices};
use crate::model::tree::TreeItem;
use crate::model::{Deletion, LARGE_ROW_BYTES, RowRef, RowVersions, Slice, UnfilteredRef, memory};

/// Versions up to this size are always merged with a write.
const MERGE_ALWAYS_BYTES: usize = 2048;

/// Size of the position's length prefix.
const LENGTH_BYTES: usize = 4;

/// A row and its position. The position of a static row is empty.
#[derive(Clone, Debug)]
pub(super) struct RowEntry {
    /// The newest version: `u32` little-endian position length, position, row.
    block: Arc<[u8]>,
    /// Older versions, oldest and largest first.
    older_versions: Option<Arc<Vec<Slice>>>,
}

impl TreeItem for RowEntry {
    #[inline]
    fn key(&self) -> &[u8] {
        self.position()
    }

    #[inline]
    fn prefetch(&self) {
        memory::prefetch(&self.block);
    }
}

impl RowEntry {
    /// Creates a row with a single version, using `scratch` as a temporary buffer.
    pub(super) fn new(position: &[u8], row: &[u8], scratch: &mut Vec<u8>) -> RowEntry {
        begin_block(position, scratch);
        scratch.put_bytes(row);
        RowEntry { block: Arc::from(scratch.as_slice()), older_versions: None }
    }

    #[inline]
    pub(super) fn position(&self) -> &[u8] {
        self.block.get(LENGTH_BYTES..self.row_offset()).unwrap_or_default()
    }

    /// Returns the position as a slice that shares the block.
    pub(super) fn position_slice(&self) -> Slice {
        Slice::from(self.block.clone()).into_subslice(LENGTH_BYTES..self.row_offset())
    }

    /// Borrows the position and the row, unless versions must be merged.
    #[inline]
    pub(super) fn as_single_version(&self) -> Option<UnfilteredRef<'_>> {
        let row = self.block.get(self.row_offset()..).filter(|_| self.older_versions.is_none())?;
        Some(UnfilteredRef::Row { position: self.position(), row })
    }

    /// Adds all versions to `row`, without merging them.
    pub(super) fn add_versions(&self, row: &mut RowVersions) {
        row.versions.push(self.newest_version());
        if let Some(older) = &self.older_versions {
            row.versions.extend(older.iter().cloned());
        }
    }

    #[inline]
    fn newest_version(&self) -> Slice {
        Slice::from(self.block.clone()).into_subslice(self.row_offset()..self.block.len())
    }

    /// Returns the size of all versions.
    pub(super) fn version_bytes(&self) -> usize {
        let older = self.older_versions.iter().flat_map(|older| older.iter());
        self.block.len() + older.map(|version| version.len()).sum::<usize>()
    }

    /// Returns the row with all versions merged. Before merging a large row, passes its size to
    /// `reserve`.
    pub(super) fn row(&self, reserve: impl FnOnce(usize) -> Result<()>) -> Result<Slice> {
        let newest = self.newest_version();
        let Some(older) = &self.older_versions else { return Ok(newest) };
        let mut versions = older.to_vec();
        versions.push(newest.clone());
        let merge = || merge_slices(&versions, Deletion::NONE, &mut Vec::new());
        let bytes = self.version_bytes();
        let merged = if bytes >= LARGE_ROW_BYTES {
            reserve(bytes)?;
            block_in_place(merge)?
        } else {
            merge()?
        };
        debug_assert!(merged.is_some(), "memtable rows are never empty");
        Ok(merged.unwrap_or(newest))
    }

    /// Merges a write into the row. The row is unchanged on error.
    pub(super) fn merge_write(&mut self, row: RowRef<'_>, scratch: &mut Vec<u8>) -> Result<()> {
        debug_assert!(!row.is_empty(), "an empty write creates no version");
        debug_assert!(
            self.older_versions.as_ref().is_none_or(|older| !older.is_empty()),
            "a row with one version can be borrowed"
        );
        let newest = self.block.get(self.row_offset()..).unwrap_or_default();
        if newest.len() > MERGE_ALWAYS_BYTES.max(2 * row.bytes().len()) {
            let newest = self.newest_version();
            let added = RowEntry::new(self.position(), row.bytes(), scratch);
            self.block = added.block;
            Arc::make_mut(self.older_versions.get_or_insert_default()).push(newest);
            return Ok(());
        }
        let Some(older) = self.older_versions.as_deref() else {
            begin_block(self.position(), scratch);
            merge_rows(&[row, RowRef::parse(newest)?], Deletion::NONE, scratch)?;
            replace_block(&mut self.block, scratch);
            return Ok(());
        };
        let mut versions = vec![row, RowRef::parse(newest)?];
        let mut bytes = row.bytes().len() + newest.len();
        for version in older.iter().rev() {
            if version.len() > 2 * bytes {
                break;
            }
            bytes += version.len();
            versions.push(RowRef::parse(version)?);
        }
        begin_block(self.position(), scratch);
        merge_rows(&versions, Deletion::NONE, scratch)?;
        let remaining = older.len() - (versions.len() - 2);
        replace_block(&mut self.block, scratch);
        if remaining == 0 {
            self.older_versions = None;
        } else if let Some(older) = &mut self.older_versions {
            Arc::make_mut(older).truncate(remaining);
        }
        Ok(())
    }

    #[cfg(test)]
    pub(super) fn versions(&self) -> usize {
        1 + self.older_versions.as_ref().map_or(0, |older| older.len())
    }

    /// Returns the heap usage, excluding the entry itself.
    pub(super) fn heap_bytes(&self) -> usize {
        let older = self.older_versions.as_ref().map_or(0, |older| {
            let blocks: usize = older.iter().map(|row| memory::arc_size(row.block_len())).sum();
            let list = memory::allocation_size(older.capacity() * size_of::<Slice>());
            blocks + list + memory::arc_size(size_of::<Vec<Slice>>())
        });
        memory::arc_size(self.block.len()) + older
    }

    #[inline]
    fn row_offset(&self) -> usize {
        // Blocks are always built by `begin_block`.
        let length = Reader::new(&self.block).u32_le().unwrap_or_default();
        LENGTH_BYTES + length as usize
    }
}

/// Replaces a block, in place if the size matches and no reader holds it.
pub(super) fn replace_block(block: &mut Arc<[u8]>, bytes: &[u8]) {
    match Arc::get_mut(block).filter(|existing| existing.len() == bytes.len()) {
        Some(existing) => existing.copy_from_slice(bytes),
        None => *block = Arc::from(bytes),
    }
}

fn begin_block(position: &[u8], block: &mut Vec<u8>) {
    block.clear();
    // A position is part of a mutation, so its length fits in a `u32`.
    block.put_u32_le(position.len() as u32);
    block.put_bytes(position);
}
