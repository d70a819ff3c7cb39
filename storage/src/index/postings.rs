//! The rows of one memtable or SSTable that match a lookup, in key order.
//!
//! The first match of a range of terms is known only once all of them have been read, which can
//! cost far more than a read with a limit needs. So a source alternates between two plans. It reads
//! a few terms, and then *guesses*: it proposes its next row, whether that matches or not. A read
//! that ends early has checked a few rows in vain, and any other gets exact matches in the end. As
//! in the ski rental problem, that stays close to the cheaper plan without an estimate.

use std::sync::Arc;

use roaring::RoaringBitmap;

use super::block_starts::BlockStarts;
use super::file::{
    self, IndexFile, KeyReader, Summary, UNBUCKETED_TERMS_MAX, read_postings, term_position,
};
use super::memtable::{MemtableIndex, SHARDS, TermEntry, shard_of};
use super::options::{IndexKind, IndexOptions, TERM_BYTES_MAX, truncate_term};
use super::row_set::{RowIds, RowSet};
use super::search::{ReadAccess, Suspend};
use super::text::TextPostings;
use crate::engine::TableView;
use crate::error::Error;
use crate::memtable::Memtable;
use crate::model::{PartitionBound, PositionRange, Slice, Unfiltered};
use crate::read::{Budget, IndexLookup, RowKey};
use crate::sstable::{BlockAccess, ReadStop, SsTable, SsTableCursor};

/// The terms that a source reads before it guesses. They cost about as much as checking one row.
const TERMS_PER_GUESS: u32 = 32;

/// A lookup, with its bounds truncated like the stored terms.
pub(super) struct TermQuery {
    pub(super) index: IndexOptions,
    /// The inclusive bounds of the terms.
    pub(super) ranges: Vec<(Slice, Option<Slice>)>,
    infix: Vec<u8>,
    pub(super) may_guess: bool,
    /// Whether another lookup proposes the targets. The cheapest guess is then the target itself.
    pub(super) is_follower: bool,
}

impl TermQuery {
    /// Returns `None` if the table has no index that serves `lookup`.
    pub(super) fn new(view: &TableView, lookup: &IndexLookup) -> Option<TermQuery> {
        let has_terms = |index: &&IndexOptions| !matches!(index.kind, IndexKind::Vectors { .. });
        let index = view.index(lookup.index).filter(has_terms)?;
        let bound = |term: &[u8]| Slice::copy(truncate_term(term));
        let mut ranges = vec![(bound(&lookup.first), lookup.last.as_deref().map(bound))];
        ranges.extend(lookup.alternatives.iter().map(|term| (bound(term), Some(bound(term)))));
        let query = TermQuery {
            index: index.clone(),
            ranges,
            infix: lookup.infix.clone(),
            may_guess: false,
            is_follower: false,
        };
        // The terms of a memtable's text index are not sorted.
        let is_point = |(first, last): &(Slice, Option<Slice>)| last.as_ref() == Some(first);
        (index.kind != IndexKind::Text || query.ranges.iter().all(is_point)).then_some(query)
    }

    /// Returns whether a source that has read `terms` since its last guess should make another.
    fn is_guess_due(&self, terms: u32) -> bool {
        self.may_guess && terms >= TERMS_PER_GUESS
    }

    pub(super) fn is_single_term(&self) -> bool {
        matches!(&self.ranges[..], [(first, Some(last))] if first == last)
    }

    /// Tests the infix, which a truncated term may have had in its missing part.
    pub(super) fn accepts(&self, term: &[u8]) -> bool {
        self.infix.is_empty()
            || term.len() >= TERM_BYTES_MAX
            || term.windows(self.infix.len()).any(|window| window == self.infix)
    }

    /// Adds the rows of a term of an index file to `ids`, if it matches.
    fn add_term(&self, position: &[u8], value: Slice, ids: &mut impl RowIds) -> Result<(), Error> {
        if !self.accepts(file::term_of(position)) {
            return Ok(());
        }
        if self.index.kind == IndexKind::Text {
            return TextPostings::new(value)?.for_each(|row_id| ids.add(row_id));
        }
        read_postings(&value, ids)
    }
}

/// Reads the terms of a lookup in one segment of an index file.
pub(super) struct TermReader {
    file: Arc<IndexFile>,
    ordinal: usize,
    cursor: SsTableCursor,
    /// The positions that remain, the current ones last.
    ranges: Vec<PositionRange>,
    is_positioned: bool,
    /// The terms read so far, and whether buckets are read instead.
    terms: usize,
    reads_buckets: bool,
}

impl TermReader {
    pub(super) fn new(file: &Arc<IndexFile>, ordinal: usize, query: &TermQuery) -> TermReader {
        let positions = |(first, last): &(Slice, Option<Slice>)| {
            let end = match last {
                Some(last) => term_position(ordinal, &[last, &[0][..]].concat()),
                None => term_position(ordinal + 1, &[]),
            };
            PositionRange::new(term_position(ordinal, first).into(), end.into())
        };
        TermReader {
            file: file.clone(),
            ordinal,
            cursor: file.sstable.cursor(),
            ranges: query.ranges.iter().map(positions).collect(),
            is_positioned: false,
            terms: 0,
            reads_buckets: false,
        }
    }

    fn is_complete(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Returns the position and value of the next term, or `None` at the end of a range.
    fn next(
        &mut self,
        blocks: &dyn BlockAccess,
        segment: usize,
    ) -> Result<Option<(Slice, Slice)>, ReadStop> {
        let Some(range) = self.ranges.last() else { return Ok(None) };
        if !self.is_positioned {
            file::seek(&mut self.cursor, blocks, segment as i64, range)?;
            self.is_positioned = true;
        }
        let next = file::next_value(&mut self.cursor, blocks)?;
        if next.is_none() {
            self.ranges.pop();
            self.is_positioned = false;
        }
        Ok(next)
    }

    /// Adds the rows of all terms to `rows`. After many terms of a range, it reads buckets, which add
    /// some other rows too.
    pub(super) fn collect(
        &mut self,
        segment: usize,
        query: &TermQuery,
        rows: &mut RowSet,
        access: &mut ReadAccess<'_>,
    ) -> Result<(), Suspend> {
        let file = self.file.clone();
        let may_read_buckets = query.ranges.len() == 1 && query.infix.is_empty();
        let is_long = |terms| may_read_buckets && terms > UNBUCKETED_TERMS_MAX;
        while !self.is_complete() {
            let bytes = access.read_index(&file, |blocks| {
                let Some((position, value)) = self.next(blocks, segment)? else { return Ok(0) };
                let bytes = value.len();
                if self.reads_buckets {
                    for row_id in value.as_chunks().0 {
                        rows.add(u32::from_le_bytes(*row_id))?;
                    }
                    let bucket_of = |last| Summary::Bucket(self.ordinal, last).position();
                    if query.ranges[0]
                        .1
                        .as_deref()
                        .is_some_and(|last| *position >= *bucket_of(last))
                    {
                        self.ranges.clear();
                    }
                    return Ok(bytes);
                }
                query.add_term(&position, value, rows)?;
                self.terms += 1;
                if is_long(self.terms) {
                    let start = Summary::Bucket(self.ordinal, file::term_of(&position)).position();
                    let end = Summary::Present(self.ordinal + 1).position();
                    self.ranges = vec![PositionRange::new(start.into(), end.into())];
                    self.is_positioned = false;
                    self.reads_buckets = true;
                }
                Ok(bytes)
            })?;
            access.budget.spend(bytes as u64 / 256);
            access.advance()?;
        }
        Ok(())
    }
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
                ordinal,
                keys: KeyReader::new(file),
                segment: None,
            })),
            None => Postings::Unindexed(Box::new(base.cursor())),
        }
    }

    /// Returns a key at or after `target` that is no greater than the next match, or `None` if
    /// there is no further match. The key is a match unless its position is empty, it lies beyond
    /// `end` or it is a guess.
    pub(super) fn seek(
        &mut self,
        query: &TermQuery,
        target: &RowKey,
        end: &PartitionBound,
        access: &mut ReadAccess<'_>,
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
    access: &mut ReadAccess<'_>,
) -> Result<Option<RowKey>, Suspend> {
    access.budget.spend(4);
    let blocks = access.sources.blocks;
    let mut read = || {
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
    };
    let result = read();
    access.sources.unwrap_or_record_miss(cursor.table(), result)?.ok_or(Suspend::NeedsBlocks)
}

pub(super) struct MemtablePostings {
    memtable: Arc<Memtable>,
    index: Option<Arc<MemtableIndex>>,
    /// For a range of terms, the matches in the shard of the last seek.
    shard: Option<ShardMatches>,
}

/// The matches of a range of terms in one shard of a memtable.
struct ShardMatches {
    number: usize,
    /// The target that reached this shard. Earlier shards have no match at or after it.
    entered_for: RowKey,
    /// Sorted once they are complete.
    keys: Vec<RowKey>,
    /// The entry from which to read on, or `None` if `keys` is complete.
    unread: Option<TermEntry>,
    /// The entries read since the last guess.
    terms: u32,
}

impl ShardMatches {
    /// Reads the next few entries.
    fn read_terms(
        &mut self,
        index: &MemtableIndex,
        query: &TermQuery,
        budget: &mut Budget,
    ) -> Result<(), Error> {
        let Some(from) = self.unread.take() else { return Ok(()) };
        if query.ranges.len() > 1 || query.index.kind == IndexKind::Text {
            let work =
                index.for_each_match(query, self.number, |key| self.keys.push(key.clone()))?;
            budget.spend((work + self.keys.len()) as u64);
            self.keys.sort_unstable();
            return Ok(());
        }
        let entries = index.shards[self.number].lock();
        let mut count = 0;
        for entry @ (term, key) in entries.range(&from..) {
            if query.ranges[0].1.as_ref().is_some_and(|last| term > last) {
                break;
            }
            if count == TERMS_PER_GUESS {
                self.unread = Some(entry.clone());
                break;
            }
            count += 1;
            if query.accepts(term) {
                self.keys.push(key.clone());
            }
        }
        drop(entries);
        self.terms = self.terms.saturating_add(count);
        budget.spend(u64::from(count));
        if self.unread.is_none() {
            self.keys.sort_unstable();
        }
        Ok(())
    }
}

impl MemtablePostings {
    fn seek(
        &mut self,
        query: &TermQuery,
        target: &RowKey,
        access: &mut ReadAccess<'_>,
    ) -> Result<Option<RowKey>, Suspend> {
        let index = match &mut self.index {
            Some(index) => index,
            slot => slot.insert(MemtableIndex::open(&self.memtable, &query.index, access)?),
        };
        let first_shard = shard_of(target.partition.token);
        let first_term = &query.ranges[0].0;
        if query.is_single_term() && query.index.kind != IndexKind::Text {
            let from = (first_term.clone(), target.clone());
            return Ok(index.shards[first_shard..].iter().find_map(|shard| {
                let entries = shard.lock();
                let next = entries.range(&from..).next();
                next.filter(|(term, _)| term == first_term).map(|(_, key)| key.clone())
            }));
        }
        let current = self.shard.as_ref().filter(|matches| matches.entered_for <= *target);
        for number in first_shard.max(current.map_or(0, |matches| matches.number))..SHARDS {
            let matches = match &mut self.shard {
                Some(matches) if matches.number == number => matches,
                slot => slot.insert(ShardMatches {
                    number,
                    entered_for: target.clone(),
                    keys: Vec::new(),
                    unread: Some((first_term.clone(), RowKey::min())),
                    terms: 0,
                }),
            };
            while matches.unread.is_some() {
                if query.is_guess_due(matches.terms) {
                    matches.terms = 0;
                    return Ok(next_memtable_row(&self.memtable, target)?);
                }
                matches.read_terms(index, query, access.budget)?;
                access.advance()?;
            }
            let keys = &matches.keys;
            if let Some(key) = keys.get(keys.partition_point(|key| key < target)) {
                return Ok(Some(key.clone()));
            }
        }
        Ok(None)
    }
}

/// Like [`next_row`], for a memtable.
fn next_memtable_row(memtable: &Memtable, target: &RowKey) -> Result<Option<RowKey>, Error> {
    let mut next = memtable.next_partition(&PartitionBound::AtKey(target.partition.clone()));
    if let Some((key, partition)) = &next
        && *key == target.partition
        && !target.position.is_empty()
    {
        let rest = PositionRange { start: target.position.clone(), ..PositionRange::full() };
        for item in partition.iter(&rest, false) {
            if let Unfiltered::Row { position, .. } = item? {
                return Ok(Some(RowKey { partition: key.clone(), position }));
            }
        }
        next = memtable.next_partition(&PartitionBound::AfterKey(key.clone()));
    }
    Ok(next.map(|(key, _)| RowKey::for_partition(key)))
}

pub(super) struct FilePostings {
    base: Arc<SsTable>,
    ordinal: usize,
    keys: KeyReader,
    segment: Option<SegmentMatches>,
}

/// The matches of one segment, and the progress of a seek in it.
struct SegmentMatches {
    number: usize,
    /// The target that reached this segment. Earlier segments have no match at or after it.
    entered_for: RowKey,
    row_ids: RoaringBitmap,
    /// The terms that `row_ids` does not include yet.
    reader: TermReader,
    /// The terms read since the last guess.
    terms: u32,
    /// A row id with its key. All lower ids have lower keys.
    last_resolved: Option<(u32, RowKey)>,
    /// Whether the block starts are searched to skip rows. Unless they are in memory, they are only
    /// read once a row has preceded its target.
    is_skipping: bool,
}

impl SegmentMatches {
    /// Returns the first row id from `from` on that may match. A guess may lie past the last row.
    fn next_candidate(&self, from: u32) -> Option<u32> {
        if self.reader.is_complete() { self.row_ids.range(from..).next() } else { Some(from) }
    }
}

impl FilePostings {
    fn seek(
        &mut self,
        query: &TermQuery,
        target: &RowKey,
        end: &PartitionBound,
        access: &mut ReadAccess<'_>,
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
                    access.budget.spend(4);
                    slot.insert(SegmentMatches {
                        number,
                        entered_for: target.clone(),
                        row_ids: RoaringBitmap::new(),
                        reader: TermReader::new(&file, self.ordinal, query),
                        terms: 0,
                        last_resolved: None,
                        is_skipping: false,
                    })
                }
            };
            while !matches.reader.is_complete() && !query.is_guess_due(matches.terms) {
                let bytes = access.read_index(&file, |blocks| {
                    let Some((position, value)) = matches.reader.next(blocks, number)? else {
                        return Ok(0);
                    };
                    let bytes = value.len();
                    query.add_term(&position, value, &mut matches.row_ids)?;
                    Ok(bytes)
                })?;
                matches.terms = matches.terms.saturating_add(1);
                access.budget.spend(bytes as u64 / 256);
                access.advance()?;
            }
            if !matches.reader.is_complete() && query.is_follower {
                matches.terms = 0;
                return Ok(Some(start.max(target).clone()));
            }
            let passed = matches.last_resolved.as_ref().filter(|(_, key)| key < target);
            let mut from = passed.map_or(0, |(row_id, _)| row_id.saturating_add(1));
            while let Some(row_id) = matches.next_candidate(from) {
                let skip = |starts: &BlockStarts| starts.skip_to(row_id, target);
                if matches.is_skipping
                    && let Some(next) = self.keys.search_block_starts(number, access, skip)?
                {
                    from = next;
                    continue;
                }
                let key = if matches.reader.is_complete() {
                    self.keys.key(number, row_id, access)?
                } else {
                    let Some(key) = self.keys.find_key(number, row_id, access)? else { break };
                    key
                };
                let (_, key) = matches.last_resolved.insert((row_id, key));
                if *key >= *target {
                    if !matches.reader.is_complete() {
                        matches.terms = 0;
                    }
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
