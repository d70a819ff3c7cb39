//! The rows of one memtable or SSTable that match a lookup, in key order.

use std::ops::Bound;
use std::sync::Arc;

use roaring::RoaringBitmap;

use super::block_starts::BlockStarts;
use super::file::{self, IndexFile, KeyReader, read_postings, term_position};
use super::memtable::{MemtableIndex, SHARDS, shard_of};
use super::options::{IndexOptions, TERM_BYTES_MAX, truncate_term};
use super::search::{IndexAccess, Suspend};
use crate::memtable::Memtable;
use crate::model::{PartitionBound, PositionRange, Slice, Unfiltered};
use crate::read::{IndexLookup, RowKey};
use crate::sstable::{SsTable, SsTableCursor};

/// A lookup, with its bounds truncated like the stored terms.
pub(super) struct TermQuery {
    pub(super) index: IndexOptions,
    first: Slice,
    last: Option<Slice>,
    infix: Vec<u8>,
}

impl TermQuery {
    pub(super) fn new(index: &IndexOptions, lookup: &IndexLookup) -> TermQuery {
        TermQuery {
            index: index.clone(),
            first: Slice::copy(truncate_term(&lookup.first)),
            last: lookup.last.as_deref().map(|last| Slice::copy(truncate_term(last))),
            infix: lookup.infix.clone(),
        }
    }

    pub(super) fn is_single_term(&self) -> bool {
        self.last.as_ref() == Some(&self.first)
    }

    /// Tests the infix, which a truncated term may have had in its missing part.
    fn accepts(&self, term: &[u8]) -> bool {
        self.infix.is_empty()
            || term.len() >= TERM_BYTES_MAX
            || term.windows(self.infix.len()).any(|window| window == self.infix)
    }

    fn positions(&self, ordinal: usize) -> PositionRange {
        let end = match &self.last {
            Some(last) => term_position(ordinal, &[last, &[0][..]].concat()),
            None => term_position(ordinal + 1, &[]),
        };
        PositionRange::new(term_position(ordinal, &self.first).into(), end.into())
    }
}

/// The place of a row in an index file.
pub(crate) struct RowLocation {
    pub(super) file: Arc<IndexFile>,
    pub(super) segment: usize,
    pub(super) row_id: u32,
}

/// The matches in one source.
pub(super) enum Postings {
    Memtable(MemtablePostings),
    Indexed(Box<FilePostings>),
    /// All rows of an SSTable that has no usable index.
    Unindexed(Box<SsTableCursor>),
}

impl Postings {
    pub(super) fn for_memtable(memtable: &Arc<Memtable>) -> Postings {
        Postings::Memtable(MemtablePostings {
            memtable: memtable.clone(),
            index: None,
            shard: None,
        })
    }

    pub(super) fn for_sstable(base: &Arc<SsTable>, query: &TermQuery) -> Postings {
        let file = base.index_file();
        match file.and_then(|file| Some((file.ordinal(query.index.id)?, file))) {
            Some((ordinal, file)) => Postings::Indexed(Box::new(FilePostings {
                base: base.clone(),
                positions: query.positions(ordinal),
                terms: file.sstable.cursor(),
                keys: KeyReader::new(file),
                segment: None,
            })),
            None => Postings::Unindexed(Box::new(base.cursor())),
        }
    }

    /// Returns the location of `key` if the last seek found it in an index file.
    pub(super) fn location(&self, key: &RowKey) -> Option<RowLocation> {
        let Postings::Indexed(postings) = self else { return None };
        let matches = postings.segment.as_ref()?;
        let (row_id, _) = matches.last_resolved.as_ref().filter(|(_, last)| last == key)?;
        let file = postings.keys.file.clone();
        let segment = matches.number;
        Some(RowLocation { file, segment, row_id: *row_id })
    }

    /// Returns a key at or after `target` that is no greater than the next match, or `None` if
    /// there is no further match. The key is a match unless its position is empty or it lies beyond
    /// `end`.
    pub(super) fn seek(
        &mut self,
        query: &TermQuery,
        target: &RowKey,
        end: &PartitionBound,
        access: &mut IndexAccess<'_, '_>,
    ) -> Result<Option<RowKey>, Suspend> {
        match self {
            Postings::Memtable(postings) => postings.seek(query, target, access),
            Postings::Indexed(postings) if postings.keys.file.failure().is_some() => {
                *self = Postings::Unindexed(Box::new(postings.base.cursor()));
                self.seek(query, target, end, access)
            }
            Postings::Indexed(postings) => postings.seek(query, target, end, access),
            Postings::Unindexed(cursor) => next_row(cursor, target, access),
        }
    }
}

fn next_row(
    cursor: &mut SsTableCursor,
    target: &RowKey,
    access: &mut IndexAccess<'_, '_>,
) -> Result<Option<RowKey>, Suspend> {
    let base = cursor.table().clone();
    access.budget.spend(4);
    access.read_sstable(&base, |blocks| {
        let bound = PartitionBound::AtKey(target.partition.clone());
        let mut header = cursor.next_partition(blocks, &bound)?;
        let is_target = header.as_ref().is_some_and(|header| header.key == target.partition);
        if is_target && !target.position.is_empty() {
            let rest = PositionRange { start: target.position.clone(), ..PositionRange::full() };
            cursor.slice(&rest, false);
            while let Some(item) = cursor.next(blocks)? {
                if let Unfiltered::Row { position, .. } = item {
                    return Ok(Some(RowKey { partition: target.partition.clone(), position }));
                }
            }
            header = cursor.advance_partition(blocks)?.cloned();
        }
        Ok(header.map(|header| RowKey::for_partition(header.key)))
    })
}

pub(super) struct MemtablePostings {
    memtable: Arc<Memtable>,
    index: Option<Arc<MemtableIndex>>,
    /// For a range of terms, a shard and its sorted matches.
    shard: Option<(usize, Vec<RowKey>)>,
}

impl MemtablePostings {
    fn seek(
        &mut self,
        query: &TermQuery,
        target: &RowKey,
        access: &mut IndexAccess<'_, '_>,
    ) -> Result<Option<RowKey>, Suspend> {
        let index = match &mut self.index {
            Some(index) => index,
            slot => slot.insert(MemtableIndex::open(&self.memtable, &query.index, access)?),
        };
        let is_single_term = query.is_single_term();
        let from =
            (query.first.clone(), if is_single_term { target.clone() } else { RowKey::min() });
        for shard in shard_of(target.partition.token)..SHARDS {
            let key = if is_single_term {
                let entries = index.shards[shard].lock();
                let next = entries.range(&from..).next();
                next.filter(|(term, _)| *term == query.first).map(|(_, key)| key.clone())
            } else {
                let (_, keys) = match &mut self.shard {
                    Some(cached) if cached.0 == shard => cached,
                    slot => {
                        let entries = index.shards[shard].lock();
                        let mut keys: Vec<RowKey> = entries
                            .range((Bound::Included(&from), Bound::Unbounded))
                            .take_while(|(term, _)| query.last.as_ref().is_none_or(|l| term <= l))
                            .inspect(|_| access.budget.spend(1))
                            .filter(|(term, _)| query.accepts(term))
                            .map(|(_, key)| key.clone())
                            .collect();
                        drop(entries);
                        keys.sort_unstable();
                        slot.insert((shard, keys))
                    }
                };
                keys.get(keys.partition_point(|key| key < target)).cloned()
            };
            if key.is_some() {
                return Ok(key);
            }
        }
        Ok(None)
    }
}

pub(super) struct FilePostings {
    base: Arc<SsTable>,
    /// The positions of the matching terms within a segment.
    positions: PositionRange,
    terms: SsTableCursor,
    keys: KeyReader,
    segment: Option<SegmentMatches>,
}

/// The matches of one segment, and the progress of a seek in it.
struct SegmentMatches {
    number: usize,
    /// The target that reached this segment. Earlier segments have no match at or after it.
    entered_for: RowKey,
    row_ids: RoaringBitmap,
    /// Whether `row_ids` includes all matching terms.
    is_complete: bool,
    /// A row id with its key. All lower ids have lower keys.
    last_resolved: Option<(u32, RowKey)>,
    /// Whether the block starts are searched to skip rows. Unless they are in memory, they are only
    /// read once a row has preceded its target.
    is_skipping: bool,
}

impl FilePostings {
    fn seek(
        &mut self,
        query: &TermQuery,
        target: &RowKey,
        end: &PartitionBound,
        access: &mut IndexAccess<'_, '_>,
    ) -> Result<Option<RowKey>, Suspend> {
        let file: Arc<IndexFile> = self.keys.file.clone();
        let after = file.segments.partition_point(|segment| segment.first_key <= *target);
        let current = self.segment.as_ref().filter(|matches| matches.entered_for <= *target);
        let first = after.saturating_sub(1).max(current.map_or(0, |matches| matches.number));
        for (number, segment) in file.segments.iter().enumerate().skip(first) {
            let start = &segment.first_key;
            if end.is_before(start.partition.as_ref()) {
                return Ok(Some(start.max(target).clone()));
            }
            let matches = match &mut self.segment {
                Some(matches) if matches.number == number => matches,
                slot => {
                    access
                        .read_index(&file, |blocks| {
                            file::seek(&mut self.terms, blocks, number as i64, &self.positions)
                        })
                        // The cursor has moved, so an unfinished segment cannot be resumed.
                        .inspect_err(|_| drop(slot.take_if(|matches| !matches.is_complete)))?;
                    access.budget.spend(4);
                    slot.insert(SegmentMatches {
                        number,
                        entered_for: target.clone(),
                        row_ids: RoaringBitmap::new(),
                        is_complete: false,
                        last_resolved: None,
                        is_skipping: segment.block_starts.is_some(),
                    })
                }
            };
            while !matches.is_complete {
                let bytes = access.read_index(&file, |blocks| {
                    let Some((position, value)) = file::next_value(&mut self.terms, blocks)? else {
                        matches.is_complete = true;
                        return Ok(0);
                    };
                    if query.accepts(file::term_of(&position)) {
                        read_postings(&value, &mut matches.row_ids)?;
                    }
                    Ok(value.len())
                })?;
                access.budget.spend(bytes as u64 / 256);
                access.advance()?;
            }
            let passed = matches.last_resolved.as_ref().filter(|(_, key)| key < target);
            let mut from = passed.map_or(0, |(row_id, _)| row_id.saturating_add(1));
            while let Some(row_id) = matches.row_ids.range(from..).next() {
                let skip = |starts: &BlockStarts| starts.skip_to(row_id, target);
                if matches.is_skipping
                    && let Some(next) = self.keys.search_block_starts(number, access, skip)?
                {
                    from = next;
                    continue;
                }
                let key = self.keys.key(number, row_id, access)?;
                let (_, key) = matches.last_resolved.insert((row_id, key));
                if *key >= *target {
                    return Ok(Some(key.clone()));
                }
                matches.is_skipping = true;
                let Some(next) = row_id.checked_add(1) else { break };
                from = next;
            }
        }
        Ok(None)
    }
}
