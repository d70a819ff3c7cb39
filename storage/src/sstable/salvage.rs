//! Reads everything that is still readable in a corrupt SSTable, one data block at a time.
//!
//! A corrupt data block loses its own content, and a corrupt index block loses the data blocks that
//! it locates. Range tombstones are clipped at such a gap, so the output is a valid partition
//! stream that deletes nothing that the original did not. A corrupt summary loses every block. The
//! filter is not read.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;

use helenus_platform::codec::CodecError;
use helenus_platform::disk::Disk;

use super::block::BlockRef;
use super::cache::BlockCache;
use super::format::data_block::{DataBlock, EntryBody};
use super::format::top_index::TopIndex;
use super::options::WriterOptions;
use super::table::SsTable;
use super::writer::SsTableWriter;
use crate::error::{Error, Result};
use crate::model::{
    Deletion, PartitionHeader, PartitionKey, RowRef, Slice, SsTableId, Token, Unfiltered,
};
use crate::options::BlockLayout;

/// The result of [`salvage`].
#[derive(Debug)]
pub struct SalvagedCopy {
    /// The new file, which belongs to no table.
    pub file: Arc<SsTable>,
    /// The inclusive token ranges in which data was unreadable.
    pub lost: Vec<(Token, Token)>,
}

/// Copies the readable blocks of the SSTable at `path` to a new one in `dir`. Blocks on disk I/O.
///
/// # Errors
///
/// Fails if the file cannot be opened or the copy cannot be written. A partial copy may remain.
pub fn salvage(disk: &Arc<dyn Disk>, path: &Path, dir: &Path) -> Result<SalvagedCopy> {
    let cache = BlockCache::for_one_pass();
    let original = SsTable::open(disk.as_ref(), path, &cache)?;
    // Nothing can be found without the summary.
    original.read_summary()?;
    // The copy must not pass for the original.
    let id = SsTableId(original.id().0.map(|byte| !byte));
    let options = WriterOptions {
        layout: if original.is_columnar() { BlockLayout::Adaptive } else { BlockLayout::Rows },
        ..WriterOptions::new(original.header().table)
    };
    let mut writer = SsTableWriter::create(disk, dir, id, options)?;
    let mut reader = SalvageReader::new(original);
    let mut has_more = true;
    while has_more {
        let mut elements = Vec::new();
        // The reader records an unreadable block as lost.
        has_more = reader.read_block(&mut elements).unwrap_or(true);
        for element in &elements {
            match element {
                Salvaged::PartitionStart(header) => writer.start_partition(header)?,
                Salvaged::Item(item) => writer.push(item)?,
                Salvaged::PartitionEnd => writer.end_partition()?,
            }
        }
    }
    Ok(SalvagedCopy { file: writer.finish(&cache)?, lost: reader.lost })
}

/// An element of the salvaged stream.
pub(crate) enum Salvaged {
    PartitionStart(PartitionHeader),
    Item(Unfiltered),
    PartitionEnd,
}

/// The part of a partition that is stored in one block.
struct Fragment {
    header: PartitionHeader,
    /// The range tombstone that is open before the first item.
    open_deletion: Deletion,
    items: Vec<Unfiltered>,
}

/// See the module documentation.
pub(crate) struct SalvageReader {
    file: Arc<SsTable>,
    /// Read by the first step. Empty if it is unreadable.
    top_index: Option<TopIndex>,
    next_leaf: usize,
    /// The remaining data blocks of the current index block.
    blocks: VecDeque<BlockRef>,
    /// The partition that has been started but not ended.
    partition: Option<PartitionKey>,
    open_deletion: Deletion,
    last_position: Option<Slice>,
    /// The token of the latest partition, or the file's first token.
    last_token: Token,
    is_in_gap: bool,
    /// The inclusive token ranges in which data was skipped, ascending. Adjacent ones may share a
    /// token.
    pub(crate) lost: Vec<(Token, Token)>,
}

impl SalvageReader {
    pub(crate) fn new(file: Arc<SsTable>) -> SalvageReader {
        let keys = file.stats().keys.as_ref();
        SalvageReader {
            last_token: keys.map_or(Token(i64::MIN), |(first, _)| first.token),
            file,
            top_index: None,
            next_leaf: 0,
            blocks: VecDeque::new(),
            partition: None,
            open_deletion: Deletion::NONE,
            last_position: None,
            is_in_gap: false,
            lost: Vec::new(),
        }
    }

    /// Appends the content of the next block to `out`, and returns whether to call again. Blocks on
    /// disk I/O.
    ///
    /// # Errors
    ///
    /// Fails if the block is unreadable. The next call continues after it.
    pub(crate) fn read_block(&mut self, out: &mut Vec<Salvaged>) -> Result<bool> {
        let result = self.advance(out);
        self.is_in_gap |= result.is_err();
        result
    }

    fn advance(&mut self, out: &mut Vec<Salvaged>) -> Result<bool> {
        if let Some(block_ref) = self.blocks.pop_front() {
            let block = self.file.salvage_block(block_ref.in_full_scan())?;
            let fragments = block.data().and_then(decode_fragments);
            for fragment in fragments.map_err(|error| self.file.block_error(block_ref, error))? {
                self.append(fragment, out);
            }
            return Ok(true);
        }
        let Some(top_index) = &self.top_index else {
            let top_index = self.top_index.insert(TopIndex::default());
            *top_index = self.file.recover_top_index()?;
            return Ok(true);
        };
        let Some(entry) = top_index.entries.get(self.next_leaf).copied() else {
            let keys = self.file.stats().keys.as_ref();
            self.end_gap(keys.map_or(Token(i64::MAX), |(_, last)| last.token), out);
            out.extend(self.partition.take().map(|_| Salvaged::PartitionEnd));
            return Ok(false);
        };
        self.next_leaf += 1;
        let leaf_ref = self.file.block_ref(entry.offset, entry.stored_len);
        let leaf = self.file.read_block(leaf_ref)?;
        let mut separator = Vec::new();
        let blocks = leaf.index().and_then(|index| {
            let entries = (0..index.count()).map(|number| index.entry(number, &mut separator));
            entries.map(|data| data.map(|d| self.file.block_ref(d.offset, d.stored_len))).collect()
        });
        self.blocks = blocks.map_err(|error| self.file.block_error(leaf_ref, error))?;
        Ok(true)
    }

    /// Records a gap that extends up to `next_token`, and closes the range tombstone before it.
    fn end_gap(&mut self, next_token: Token, out: &mut Vec<Salvaged>) {
        if !std::mem::take(&mut self.is_in_gap) {
            return;
        }
        self.lost.push((self.last_token, next_token));
        let before = std::mem::take(&mut self.open_deletion);
        if let Some(last) = self.last_position.as_ref().filter(|_| !before.is_none()) {
            let position = Slice::from([last.as_bytes(), &[0]].concat());
            out.push(Salvaged::Item(Unfiltered::Marker {
                position,
                before,
                after: Deletion::NONE,
            }));
        }
    }

    fn append(&mut self, fragment: Fragment, out: &mut Vec<Salvaged>) {
        let Fragment { header, open_deletion, items } = fragment;
        self.end_gap(header.key.token, out);
        self.last_token = header.key.token;
        if self.partition.as_ref() != Some(&header.key) {
            out.extend(self.partition.replace(header.key.clone()).map(|_| Salvaged::PartitionEnd));
            out.push(Salvaged::PartitionStart(header));
        }
        if let Some(Unfiltered::Row { position, .. }) = items.first()
            && open_deletion != self.open_deletion
        {
            let position = position.clone();
            let before = self.open_deletion;
            let after = open_deletion;
            out.push(Salvaged::Item(Unfiltered::Marker { position, before, after }));
            self.open_deletion = after;
        }
        for mut item in items {
            self.last_position = Some(item.position().clone());
            if let Unfiltered::Marker { before, after, .. } = &mut item {
                *before = std::mem::replace(&mut self.open_deletion, *after);
                if before == after {
                    continue;
                }
            }
            out.push(Salvaged::Item(item));
        }
    }
}

fn decode_fragments(block: &DataBlock) -> Result<Vec<Fragment>, CodecError> {
    let copy_row = |range: std::ops::Range<usize>| {
        let invalid = |_: Error| CodecError { offset: range.start, expected: "invalid row" };
        let row = block.bytes(range.clone());
        RowRef::parse(row).and_then(|row| row.validate()).map_err(invalid)?;
        Ok(Slice::copy(row))
    };
    let decode = |partition| {
        let entry = block.partition(partition)?;
        let key = Slice::copy(block.bytes(entry.key));
        let header = PartitionHeader {
            key: PartitionKey { token: block.token(partition)?, key },
            deletion: entry.deletion,
            static_row: entry.static_row.map(copy_row).transpose()?,
        };
        let mut fragment = Fragment { header, open_deletion: Deletion::NONE, items: Vec::new() };
        let runs = block.runs(partition, entry.entries_start)?;
        let mut position = Vec::new();
        for run in 0..runs.count() {
            let mut range = block.run(&runs, run)?;
            while !range.is_empty() {
                let entry = block.entry(range.start, range.end)?;
                if fragment.items.is_empty() {
                    fragment.open_deletion = entry.open_deletion;
                }
                position.truncate(entry.shared_len);
                position.extend_from_slice(block.bytes(entry.position_suffix));
                let position = Slice::copy(&position);
                fragment.items.push(match entry.body {
                    EntryBody::Row(row) => Unfiltered::Row { position, row: copy_row(row)? },
                    EntryBody::Marker { before, after } => {
                        Unfiltered::Marker { position, before, after }
                    }
                });
                range.start = entry.next_offset;
            }
        }
        Ok(fragment)
    };
    (0..block.partition_count()).map(decode).collect()
}
