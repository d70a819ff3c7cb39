//! The best rows of a ranked search across the sources of a table, by their indexed values.

use std::collections::BinaryHeap;

use super::memtable::RankedValues;
use super::options::IndexOptions;
use super::row_set::RowSet;
use super::scope::Scope;
use super::search::{ReadAccess, Suspend};
use super::text::{TextRanking, TextScan};
use super::vector::{ListSearch, Neighbor, keep_nearest};
use crate::model::Slice;
use crate::read::{RankBy, RowKey};

/// The postings or vectors of a memtable that are scored for one work unit.
const SCORED_PER_UNIT: usize = 16;

/// Finds the keys of the `count` best indexed values. A row may since have been deleted or changed.
#[derive(Default)]
pub(crate) struct Proposals {
    /// One more than are proposed. The score of that one bounds all others.
    count: usize,
    searched_memtables: usize,
    searched_segments: usize,
    /// The suspended search of the next memtable or segment.
    text: Option<Box<TextSearch>>,
    /// The search of all inverted files, and the file of the scope that each of them is.
    lists: Option<(Box<ListSearch>, Vec<usize>)>,
    /// The best results so far with their approximate scores, best first.
    results: Vec<(f32, Proposal)>,
    /// The length of the keys that have been copied from files.
    key_bytes: usize,
}

enum Proposal {
    Key(RowKey),
    Row { file: usize, segment: usize, row_id: u32 },
}

/// The search of a text index in one memtable or segment.
#[derive(Default)]
struct TextSearch {
    /// The postings of the terms that have been looked up, until the scan starts.
    postings: Vec<Option<Slice>>,
    scan: Option<TextScan>,
    /// The rows to rank, or `None` for all.
    rows: Option<RowSet>,
    /// The distance of a row is its negated score.
    best: BinaryHeap<Neighbor>,
}

impl TextSearch {
    /// Looks up the remaining terms with `find`, and starts the scan.
    fn open(
        &mut self,
        ranking: &TextRanking,
        access: &mut ReadAccess<'_>,
        mut find: impl FnMut(&[u8], &mut ReadAccess<'_>) -> Result<Option<Slice>, Suspend>,
    ) -> Result<(), Suspend> {
        if self.scan.is_some() {
            return Ok(());
        }
        for term in ranking.phrases.iter().flat_map(|(terms, _)| terms).skip(self.postings.len()) {
            self.postings.push(find(term, access)?);
            access.budget.spend(4);
            access.advance()?;
        }
        self.scan = Some(TextScan::new(ranking, std::mem::take(&mut self.postings))?);
        Ok(())
    }

    /// Scores one window. Returns the work units, or `None` if the scan is complete.
    fn step(
        &mut self,
        ranking: &TextRanking,
        count: usize,
        admits: impl Fn(u32) -> bool,
    ) -> crate::Result<Option<u64>> {
        let TextSearch { scan: Some(scan), rows, best, .. } = self else { return Ok(None) };
        let worst = |best: &BinaryHeap<Neighbor>| match best.peek() {
            Some(worst) if best.len() == count => -worst.distance(),
            _ => 0.0,
        };
        let mut score_min = worst(best);
        let work = scan.step(ranking, |row_id, score| {
            if score > score_min
                && rows.as_ref().is_none_or(|rows| rows.contains(row_id))
                && admits(row_id)
            {
                keep_nearest(best, count, Neighbor::new(-score, row_id));
                score_min = worst(best);
            }
        })?;
        Ok(work.map(|work| (work / SCORED_PER_UNIT) as u64))
    }

    fn heap_bytes(&self) -> usize {
        let postings: usize = self.postings.iter().flatten().map(|bytes| bytes.len()).sum();
        let scan = self.scan.as_ref().map_or(0, TextScan::heap_bytes);
        postings + scan + self.rows.as_ref().map_or(0, RowSet::heap_bytes)
    }

    fn results(&self) -> Vec<(f32, u32)> {
        self.best.iter().map(|row| (-row.distance(), row.node())).collect()
    }
}

impl Proposals {
    pub(crate) fn new(count: usize) -> Proposals {
        Proposals { count: count + 1, ..Proposals::default() }
    }

    /// Returns the memory that grows with the rows of the sources, or with the rounds of a search.
    pub(crate) fn heap_bytes(&self) -> usize {
        let text = self.text.as_ref().map_or(0, |search| search.heap_bytes());
        let lists = self.lists.as_ref().map_or(0, |(search, _)| search.heap_bytes());
        text + lists + size_of_val(self.results.as_slice()) + self.key_bytes
    }

    /// Returns the rows, and the best approximate score of any other row of `scope`, if one has a
    /// score.
    pub(crate) fn run(
        &mut self,
        scope: &mut Scope,
        index: &IndexOptions,
        order: &RankBy,
        access: &mut ReadAccess<'_>,
    ) -> Result<(Vec<RowKey>, Option<f32>), Suspend> {
        while self.searched_memtables < scope.memtables.len() {
            self.search_memtable(scope, order, access)?;
            self.searched_memtables += 1;
            self.text = None;
            access.advance()?;
        }
        while let Some(part) = scope.segments.get(self.searched_segments) {
            let found = self.search_segment(scope, index, order, access)?;
            let to_row = |row_id| Proposal::Row { file: part.file, segment: part.number, row_id };
            self.merge(found.into_iter().map(|(score, row_id)| (score, to_row(row_id))));
            self.searched_segments += 1;
            self.text = None;
            access.advance()?;
        }
        if let Some((search, files)) = &mut self.lists {
            let mut found = Vec::new();
            for (score, number, row_id) in search.run(access)? {
                let file = files[number];
                let (segment, row_id) = scope.files[file].file.split_row_id(row_id);
                found.push((score, Proposal::Row { file, segment, row_id }));
            }
            self.lists = None;
            self.merge(found.into_iter());
        }
        let mut keys = Vec::with_capacity(self.results.len());
        for (_, proposal) in self.results.iter_mut().take(self.count - 1) {
            let key = match proposal {
                Proposal::Key(key) => key.clone(),
                Proposal::Row { file, segment, row_id } => {
                    let key = scope.files[*file].key(*segment, *row_id, access)?.detach();
                    self.key_bytes += key.key_bytes();
                    *proposal = Proposal::Key(key.clone());
                    access.advance()?;
                    key
                }
            };
            keys.push(key);
        }
        Ok((keys, self.results.get(self.count - 1).map(|(score, _)| *score)))
    }

    fn search_memtable(
        &mut self,
        scope: &Scope,
        order: &RankBy,
        access: &mut ReadAccess<'_>,
    ) -> Result<(), Suspend> {
        let memtable = &scope.memtables[self.searched_memtables];
        let ranked = memtable.index.ranked_rows()?;
        let admits = |number: u32| {
            let (key, columns) = &ranked.rows[number as usize];
            scope.admits(memtable, key, *columns)
        };
        let found = match (&ranked.values, order) {
            _ if ranked.rows.is_empty() => return Ok(()),
            (RankedValues::Vectors(set), RankBy::Vector(query)) => {
                access.budget.spend((ranked.rows.len() / SCORED_PER_UNIT) as u64);
                let numbers = (0..ranked.rows.len() as u32).filter(|number| admits(*number));
                set.scan(query, self.count, numbers)
            }
            (RankedValues::Texts(set), RankBy::Text(ranking)) => {
                let search = self.text.get_or_insert_default();
                search.open(ranking, access, |term, _| Ok(set.postings(term).map(Slice::from)))?;
                while let Some(units) = search.step(ranking, self.count, admits)? {
                    access.budget.spend(units);
                    access.advance()?;
                }
                search.results()
            }
            _ => unreachable!("the search has checked the kind of its index"),
        };
        let to_key = |number: u32| Proposal::Key(ranked.rows[number as usize].0.clone());
        self.merge(found.into_iter().map(|(score, number)| (score, to_key(number))));
        Ok(())
    }

    /// Returns the scores and row ids of the best rows of the next segment. An inverted file joins
    /// [`Self::lists`] instead.
    fn search_segment(
        &mut self,
        scope: &Scope,
        index: &IndexOptions,
        order: &RankBy,
        access: &mut ReadAccess<'_>,
    ) -> Result<Vec<(f32, u32)>, Suspend> {
        let part = &scope.segments[self.searched_segments];
        let file = &scope.files[part.file].file;
        if part.is_empty() {
            return Ok(Vec::new());
        }
        match order {
            RankBy::Text(ranking) => {
                let ordinal = file.expect_ordinal(index.id)?;
                let new_search = || TextSearch { rows: scope.rows(part), ..TextSearch::default() };
                let search = self.text.get_or_insert_with(|| Box::new(new_search()));
                search.open(ranking, access, |term, access| {
                    access.read_index(file, |blocks| {
                        file.postings(blocks, part.number, ordinal, term)
                    })
                })?;
                while let Some(units) =
                    access.read_index(file, |_| Ok(search.step(ranking, self.count, |_| true)?))?
                {
                    access.budget.spend(units);
                    access.advance()?;
                }
                Ok(search.results())
            }
            RankBy::Vector(query) => {
                let new_search = || (Box::new(ListSearch::new(self.count)), Vec::new());
                let (search, files) = self.lists.get_or_insert_with(new_search);
                if files.last() != Some(&part.file) {
                    search.add_file(file, index, query, scope.file_rows(part.file), access)?;
                    files.push(part.file);
                }
                Ok(Vec::new())
            }
        }
    }

    fn merge(&mut self, found: impl Iterator<Item = (f32, Proposal)>) {
        self.results.extend(found);
        self.results.sort_by(|a, b| b.0.total_cmp(&a.0));
        self.results.truncate(self.count);
    }
}
