//! The rows of each source that a ranked search considers.
//!
//! Each source evaluates the lookups of the filter on its own rows. That is exact for a row whose
//! cells are together, and two kinds of row make up for the others:
//!
//! - An *unknown* row has the ranked value, but lacks a filtered column. It is ranked.
//! - An *orphan* matches a lookup, but lacks the ranked value. It is read whatever its rank.
//!
//! If a filtered column is mostly null, a file has many unknown rows. One of them can pass the filter
//! only if it matches in another source. So if those matches are few, they become orphans instead.

use std::ops::Range;
use std::sync::Arc;

use super::block_starts::BLOCK_KEYS;
use super::file::{self, IndexFile, KeyReader, Summary};
use super::memtable::{KeyHashes, MemtableIndex, SHARDS, column_bit, hash_key};
use super::options::{IndexKind, IndexOptions};
use super::postings::{TermQuery, TermReader};
use super::row_set::RowSet;
use super::search::{ReadAccess, Suspend};
use crate::engine::TableView;
use crate::model::Token;
use crate::read::{IndexLookup, Partitions, RowKey};

/// If the memtables have more matches than this, all unknown rows are ranked.
const MEMTABLE_MATCHES_MAX: usize = 1024;

/// Determines the rows to rank, and then holds them.
#[derive(Default)]
pub(crate) struct Scope {
    queries: Vec<TermQuery>,
    /// The inclusive token ranges of the read, ascending.
    tokens: Vec<(Token, Token)>,
    pub(super) files: Vec<KeyReader>,
    pub(super) segments: Vec<SegmentScope>,
    pub(super) memtables: Vec<MemtableScope>,
    has_several_sources: bool,
    /// The segments that are filtered, and those whose orphans are resolved.
    filtered_segments: usize,
    resolved_segments: usize,
    /// The shards of all memtables that have been searched, for each lookup in turn.
    searched_shards: usize,
    /// The matches of each lookup, in all sources.
    match_counts: Vec<u64>,
    /// Whether the search considers only the rows that pass the lookups.
    is_filtering: Option<bool>,
    orphans: Vec<RowKey>,
    /// The rows of the memtables that match a lookup of a cell and are no orphans, up to one more than
    /// [`MEMTABLE_MATCHES_MAX`].
    memtable_matches: Vec<RowKey>,
}

#[derive(Default)]
pub(super) struct SegmentScope {
    pub(super) file: usize,
    pub(super) number: usize,
    capacity: u32,
    /// The row ids in each token range that has been located.
    ranges: Vec<Range<u32>>,
    /// Present from the first lookup on.
    sets: Option<Box<Sets>>,
}

/// The effect of the first `evaluated` lookups on a segment.
#[derive(Default)]
struct Sets {
    evaluated: usize,
    /// The terms and matches of the next lookup.
    next: Option<(TermReader, RowSet)>,
    matching: RowSet,
    /// The matching and the unknown rows.
    admitted: RowSet,
    /// The rows that match any lookup of a cell.
    cell_matches: RowSet,
    orphans: RowSet,
    scan: KeyScan,
}

impl Sets {
    fn unknown_count(&self) -> u64 {
        self.admitted.len() - self.matching.len()
    }
}

/// The sums of the [`Sets`] of a file.
#[derive(Clone, Copy, Default)]
struct FileCounts {
    unknown: u64,
    cell_matches: u64,
    /// The inclusive token range of the segments that have sets.
    tokens: Option<(Token, Token)>,
}

impl FileCounts {
    fn overlaps(&self, other: &FileCounts) -> bool {
        let ranges = self.tokens.zip(other.tokens);
        ranges.is_some_and(|(own, other)| own.0 <= other.1 && other.0 <= own.1)
    }
}

/// The progress in finding the rows of a set that may have versions in other sources.
#[derive(Default)]
struct KeyScan {
    from: u32,
    shared: Vec<RowKey>,
    /// The length of all keys that were added to `shared`. The search holds them until it ends.
    key_bytes: usize,
}

pub(super) struct MemtableScope {
    pub(super) index: Arc<MemtableIndex>,
    /// The matches of each lookup.
    matches: Vec<KeyHashes>,
}

/// What a search in a scope will cost, in rows.
#[derive(Clone, Copy)]
pub(crate) struct Estimate {
    /// The rows in the token ranges.
    pub(crate) rows: u64,
    /// Those that are ranked.
    pub(crate) ranked: u64,
    /// The unknown rows of SSTables among those.
    pub(crate) unknown: u64,
    /// The matches of the most selective lookup, if there is a lookup.
    pub(crate) matches: Option<u64>,
    /// Whether a row that passes the lookups may be neither ranked nor an orphan.
    pub(crate) may_miss_rows: bool,
}

impl Scope {
    /// Creates the scope of some `parts` of `partitions`, or returns `None` if an SSTable lacks the ranked index.
    pub(crate) fn new(
        view: &TableView,
        partitions: &Partitions,
        parts: &[Partitions],
        index: &IndexOptions,
        lookups: &[IndexLookup],
    ) -> Option<Scope> {
        let mut files = Vec::new();
        let mut segments = Vec::new();
        for sstable in view.sstables_for(partitions) {
            let file = sstable.index_file().filter(|file| file.ordinal(index.id).is_some())?;
            for (number, segment) in file.segments.iter().enumerate() {
                let capacity = segment.row_count?;
                let file = files.len();
                segments.push(SegmentScope { file, number, capacity, ..SegmentScope::default() });
            }
            files.push(KeyReader::new(file));
        }
        let query = |lookup: &IndexLookup| TermQuery::new(view, lookup);
        let queries: Vec<_> = lookups.iter().filter_map(query).collect();
        let memtables = view.memtables().filter(|memtable| !memtable.is_empty()).count();
        Some(Scope {
            tokens: match partitions {
                Partitions::Range { .. } => parts.iter().map(Partitions::token_bounds).collect(),
                _ => partitions.keys().iter().map(|key| (key.token, key.token)).collect(),
            },
            has_several_sources: files.len() + memtables > 1,
            files,
            segments,
            match_counts: vec![0; queries.len()],
            queries,
            ..Scope::default()
        })
    }

    /// Returns whether an index file has failed since the scope was created.
    pub(crate) fn has_failed(&self) -> bool {
        self.files.iter().any(|keys| keys.file.failure().is_some())
    }

    /// Returns the memory that grows with the rows of the sources.
    pub(crate) fn heap_bytes(&self) -> usize {
        let mut bytes = size_of_val(self.orphans.as_slice());
        bytes += size_of_val(self.memtable_matches.as_slice());
        for sets in self.segments.iter().filter_map(|segment| segment.sets.as_ref()) {
            let next = sets.next.iter().map(|(_, matches)| matches);
            let all = [&sets.matching, &sets.admitted, &sets.cell_matches, &sets.orphans];
            let all = all.into_iter().chain(next);
            bytes += all.map(RowSet::heap_bytes).sum::<usize>() + sets.scan.key_bytes;
        }
        for matches in self.memtables.iter().flat_map(|memtable| &memtable.matches) {
            bytes += matches.capacity() * size_of::<u64>();
        }
        bytes
    }

    /// Completes the scope of a search for `count` rows, and returns its orphans.
    pub(crate) fn run(
        &mut self,
        index: &IndexOptions,
        count: usize,
        access: &mut ReadAccess<'_>,
    ) -> Result<Vec<RowKey>, Suspend> {
        while self.filtered_segments < self.segments.len() {
            if self.filter_segment(index, access)? {
                self.filtered_segments += 1;
            }
            access.advance()?;
        }
        while let Some(memtable) = access.view.memtables().nth(self.memtables.len()) {
            let index = MemtableIndex::open(memtable, index, access)?;
            let matches = vec![KeyHashes::default(); self.queries.len()];
            self.memtables.push(MemtableScope { index, matches });
        }
        while self.searched_shards < self.memtables.len() * self.queries.len() * SHARDS {
            self.filter_memtable(access)?;
            self.searched_shards += 1;
            access.advance()?;
        }
        if self.is_filtering.is_none() {
            self.replace_unknown_rows(count);
            // Without the lookups, a search reads this many rows to find enough that match.
            let Estimate { rows, matches, .. } = self.estimate();
            let unfiltered_reads = count as u64 * (1 + rows / (1 + matches.unwrap_or(0)));
            let sets = self.segments.iter().filter_map(|segment| segment.sets.as_ref());
            let orphans = sets.map(|sets| sets.orphans.len()).sum::<u64>();
            let orphans = orphans + self.orphans.len() as u64;
            self.is_filtering = Some(matches.is_some() && orphans <= unfiltered_reads);
        }
        if self.is_filtering == Some(false) {
            return Ok(Vec::new());
        }
        while let Some(segment) = self.segments.get_mut(self.resolved_segments) {
            if let Some(sets) = &mut segment.sets {
                let keys = (&mut self.files[segment.file], segment.number);
                sets.scan.run(keys, &sets.orphans, access)?;
                self.orphans.append(&mut sets.scan.shared);
                sets.orphans = RowSet::default();
            }
            self.resolved_segments += 1;
        }
        Ok(std::mem::take(&mut self.orphans))
    }

    /// Takes one step in the next segment. Returns whether that is complete.
    fn filter_segment(
        &mut self,
        index: &IndexOptions,
        access: &mut ReadAccess<'_>,
    ) -> Result<bool, Suspend> {
        let segment = &mut self.segments[self.filtered_segments];
        let keys = &mut self.files[segment.file];
        if let Some(tokens) = self.tokens.get(segment.ranges.len()) {
            let rows = locate(keys, segment.number, *tokens, access)?;
            segment.ranges.push(rows.start..rows.end.min(segment.capacity));
            return Ok(false);
        }
        if self.queries.is_empty() || segment.is_empty() {
            return Ok(true);
        }
        let file = keys.file.clone();
        let SegmentScope { number, capacity, ranges, sets, .. } = segment;
        let in_range = || RowSet::of_ranges(*capacity, ranges);
        let sets = sets.get_or_insert_with(|| {
            let matching = in_range();
            let admitted = matching.clone();
            let orphans = RowSet::empty(*capacity);
            let cell_matches = orphans.clone();
            Box::new(Sets { matching, admitted, cell_matches, orphans, ..Sets::default() })
        });
        let summary = |summary, access: &mut ReadAccess<'_>| {
            access.budget.spend(u64::from(*capacity) / 4096);
            access.read_index(&file, |blocks| file.summary_rows(blocks, *number, summary))
        };
        let Some(query) = self.queries.get(sets.evaluated) else {
            if !self.has_several_sources {
                return Ok(true);
            }
            let ranked = summary(Summary::Present(file.expect_ordinal(index.id)?), access)?;
            sets.orphans.clone_from(&sets.cell_matches);
            sets.orphans.combine(&ranked, |orphans, ranked| orphans & !ranked);
            sets.admitted.combine(&ranked, |admitted, ranked| admitted & ranked);
            sets.matching.combine(&ranked, |matching, ranked| matching & ranked);
            return Ok(true);
        };
        let ordinal = file.ordinal(query.index.id);
        let (terms, matches) = sets.next.get_or_insert_with(|| {
            (TermReader::new(&file, ordinal.unwrap_or(0), query), RowSet::empty(*capacity))
        });
        if ordinal.is_some() {
            terms.collect(*number, query, matches, access)?;
            matches.combine(&in_range(), |matches, in_range| matches & in_range);
        } else {
            *matches = in_range();
        }
        // A column of the primary key is in every version of a row.
        let is_cell = query.index.extractor.column().is_some();
        let mut rows = matches.clone();
        let mut present = None;
        match ordinal {
            Some(_) if query.index.kind == IndexKind::Partitions => {
                rows.extend_to(&summary(Summary::PartitionStarts, access)?);
            }
            Some(ordinal) if is_cell && self.has_several_sources => {
                present = Some(summary(Summary::Present(ordinal), access)?);
            }
            _ => {}
        }
        if is_cell && self.has_several_sources {
            sets.cell_matches.combine(matches, |earlier, matches| earlier | matches);
        }
        self.match_counts[sets.evaluated] += rows.len();
        sets.matching.combine(&rows, |matching, rows| matching & rows);
        if let Some(present) = present {
            rows.combine(&present, |rows, present| rows | !present);
        }
        sets.admitted.combine(&rows, |admitted, rows| admitted & rows);
        sets.next = None;
        sets.evaluated += 1;
        access.budget.spend(u64::from(*capacity) / 1024);
        Ok(false)
    }

    /// Stops ranking the unknown rows of each file for which it is cheaper to make orphans of the
    /// matches in all other sources.
    fn replace_unknown_rows(&mut self, count: usize) {
        let memtable_matches = std::mem::take(&mut self.memtable_matches);
        let mut files = vec![FileCounts::default(); self.files.len()];
        for segment in &self.segments {
            let Some(sets) = &segment.sets else { continue };
            let file::Segment { first_key, last_token, .. } =
                &self.files[segment.file].file.segments[segment.number];
            let counts = &mut files[segment.file];
            counts.unknown += sets.unknown_count();
            counts.cell_matches += sets.cell_matches.len();
            let first = counts.tokens.map_or(first_key.partition.token, |(first, _)| first);
            counts.tokens = Some((first, *last_token));
        }
        let has_all_matches = memtable_matches.len() <= MEMTABLE_MATCHES_MAX;
        let matches = self.match_counts.iter().min().map_or(1, |matches| (*matches).max(1));
        let mut is_replaced = vec![false; files.len()];
        let mut is_orphaned = vec![false; files.len()];
        for (number, file) in files.iter().enumerate() {
            let unknown_reads = count as u64 * file.unknown / matches;
            if !has_all_matches || unknown_reads == 0 {
                continue;
            }
            let others = (0..files.len()).filter(|other| *other != number);
            let others: Vec<_> = others.filter(|other| files[*other].overlaps(file)).collect();
            let other_matches: u64 = others.iter().map(|other| files[*other].cell_matches).sum();
            if other_matches + memtable_matches.len() as u64 <= unknown_reads {
                is_replaced[number] = true;
                for other in others {
                    is_orphaned[other] = true;
                }
            }
        }
        for segment in &mut self.segments {
            let Some(sets) = &mut segment.sets else { continue };
            let cell_matches = std::mem::take(&mut sets.cell_matches);
            if is_orphaned[segment.file] {
                sets.orphans = cell_matches;
            }
            if is_replaced[segment.file] {
                sets.admitted.clone_from(&sets.matching);
            }
        }
        if is_replaced.contains(&true) {
            self.orphans.extend(memtable_matches);
        }
    }

    /// Evaluates one lookup in one shard of a memtable.
    fn filter_memtable(&mut self, access: &mut ReadAccess<'_>) -> Result<(), Suspend> {
        let shard = self.searched_shards % SHARDS;
        let lookup = self.searched_shards / SHARDS % self.queries.len();
        let number = self.searched_shards / SHARDS / self.queries.len();
        let memtable = access.view.memtables().nth(number);
        let Some(memtable) = memtable.filter(|table| !table.is_empty()) else {
            self.searched_shards += SHARDS - 1 - shard;
            return Ok(());
        };
        let query = &self.queries[lookup];
        let terms = MemtableIndex::open(memtable, &query.index, access)?;
        let MemtableScope { index, matches } = &mut self.memtables[number];
        let is_cell = query.index.extractor.column().is_some();
        let mut found = Vec::new();
        let work = terms.for_each_match(query, shard, |key| {
            if contains_token(&self.tokens, key.partition.token) {
                found.push(key.clone());
            }
        })?;
        access.budget.spend(work as u64 / 2);
        self.match_counts[lookup] += found.len() as u64;
        let ranked = index.ranked_rows()?;
        for key in found {
            let hash = hash_key(key.partition.token, &key.position);
            let is_new = matches[lookup].insert(hash);
            if !is_new || !is_cell {
                continue;
            }
            if key.position.is_empty() || ranked.valueless.contains(&hash) {
                self.orphans.push(key);
            } else if self.memtable_matches.len() <= MEMTABLE_MATCHES_MAX {
                self.memtable_matches.push(key);
            }
        }
        Ok(())
    }

    /// Returns the cost of a search. The rows that are ranked are known once [`Self::run`] is done.
    pub(crate) fn estimate(&self) -> Estimate {
        let memtables = self.memtables.iter().filter_map(|scope| scope.index.ranked_rows().ok());
        let mut rows: u64 = memtables.map(|ranked| ranked.rows.len() as u64).sum();
        let matches = self.match_counts.iter().min().copied();
        let mut ranked = rows.min(matches.filter(|_| self.is_filtering()).unwrap_or(rows));
        for segment in &self.segments {
            let in_range: u64 = segment.ranges.iter().map(|range| range.len() as u64).sum();
            rows += in_range;
            ranked += self.admitted(segment).map_or(in_range, RowSet::len);
        }
        let may_miss_rows = self.is_filtering() && self.has_several_sources;
        let sets = self.segments.iter().filter_map(|segment| segment.sets.as_deref());
        let unknown = if self.is_filtering() { sets.map(Sets::unknown_count).sum() } else { 0 };
        Estimate { rows, ranked, unknown, matches, may_miss_rows }
    }

    fn is_filtering(&self) -> bool {
        self.is_filtering == Some(true)
    }

    fn admitted<'s>(&self, segment: &'s SegmentScope) -> Option<&'s RowSet> {
        Some(&segment.sets.as_ref().filter(|_| self.is_filtering())?.admitted)
    }

    /// Returns the rows to rank in a segment, or `None` for all.
    pub(super) fn rows(&self, segment: &SegmentScope) -> Option<RowSet> {
        if let Some(admitted) = self.admitted(segment) {
            return Some(admitted.clone());
        }
        let is_whole = segment.ranges.contains(&(0..segment.capacity));
        (!is_whole).then(|| RowSet::of_ranges(segment.capacity, &segment.ranges))
    }

    /// Returns the rows to rank in a file, numbered across its segments, or `None` for all.
    pub(super) fn file_rows(&self, file: usize) -> Option<RowSet> {
        let segments = || self.segments.iter().filter(|segment| segment.file == file);
        let parts: Vec<_> = segments().map(|segment| self.rows(segment)).collect();
        if parts.iter().all(Option::is_none) {
            return None;
        }
        let mut rows = RowSet::default();
        for (part, SegmentScope { capacity, ranges, .. }) in parts.into_iter().zip(segments()) {
            rows.append(&part.unwrap_or_else(|| RowSet::of_ranges(*capacity, ranges)));
        }
        Some(rows)
    }

    /// Returns whether to rank a value of a memtable that was written with these `columns`.
    #[inline]
    pub(super) fn admits(&self, memtable: &MemtableScope, key: &RowKey, columns: u64) -> bool {
        let token = key.partition.token;
        let passes = |(query, matches): (&TermQuery, &KeyHashes)| {
            let is_partition = query.index.kind == IndexKind::Partitions;
            let is_missing = |column| columns & column_bit(column) == 0;
            matches.contains(&hash_key(token, if is_partition { &[] } else { &key.position }))
                // The row is unknown. A static row that matches elsewhere is an orphan instead.
                || !is_partition && query.index.extractor.column().is_some_and(is_missing)
        };
        contains_token(&self.tokens, token)
            && (!self.is_filtering() || self.queries.iter().zip(&memtable.matches).all(passes))
    }
}

impl SegmentScope {
    /// Returns whether no row is in the token ranges.
    pub(super) fn is_empty(&self) -> bool {
        self.ranges.iter().all(Range::is_empty)
    }
}

impl KeyScan {
    fn run(
        &mut self,
        (keys, segment): (&mut KeyReader, usize),
        rows: &RowSet,
        access: &mut ReadAccess<'_>,
    ) -> Result<(), Suspend> {
        for row_id in rows.range(self.from..u32::MAX) {
            let key = keys.key(segment, row_id, access)?;
            let near = access.view.sstables.near(key.partition.token);
            if access.view.memtables().any(|memtable| memtable.partition(&key.partition).is_some())
                || near.filter(|base| base.may_contain(&key.partition)).count() > 1
            {
                self.key_bytes += key.key_bytes();
                self.shared.push(key.detach());
            }
            self.from = row_id + 1;
            access.advance()?;
        }
        Ok(())
    }
}

#[inline]
fn contains_token(ranges: &[(Token, Token)], token: Token) -> bool {
    let next = ranges.get(ranges.partition_point(|(_, last)| *last < token));
    next.is_some_and(|(first, _)| *first <= token)
}

/// Returns the row ids of a segment whose tokens are in an inclusive range.
fn locate(
    keys: &mut KeyReader,
    segment: usize,
    (first, last): (Token, Token),
    access: &mut ReadAccess<'_>,
) -> Result<Range<u32>, Suspend> {
    let file: Arc<IndexFile> = keys.file.clone();
    let file::Segment { first_key, last_token, .. } = &file.segments[segment];
    if last < first_key.partition.token || *last_token < first {
        return Ok(0..0);
    }
    let mut first_row_after = |is_before: &dyn Fn(Token) -> bool| {
        let next_block = keys.search_block_starts(segment, access, |starts| {
            starts.partition_point(|start| is_before(start.partition.token))
        })?;
        let mut row_id = next_block.saturating_sub(BLOCK_KEYS);
        while row_id < next_block
            && let Some(key) = keys.find_key(segment, row_id, access)?
            && is_before(key.partition.token)
        {
            row_id += 1;
        }
        Ok::<_, Suspend>(row_id)
    };
    let is_start_inside = first_key.partition.token < first;
    let start = if is_start_inside { first_row_after(&|token| token < first)? } else { 0 };
    let end = if last < *last_token { first_row_after(&|token| token <= last)? } else { u32::MAX };
    Ok(start..end)
}
