//! Text indexes: postings with term frequencies, and their ranking by BM25 (Robertson and Zaragoza,
//! 2009) with Lucene's parameters. docs/format/index.md specifies the postings.
//!
//! Postings have no positions. A phrase is scored as if its terms were adjacent wherever they occur
//! together, which is an upper bound, and the reader scores the rows themselves again.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::collections::HashMap;

use helenus_platform::codec::{Put, Reader};
use minicbor::{Decode, Encode};

use super::options::truncate_term;
use crate::error::{Error, Result};
use crate::model::Slice;

/// How quickly repetitions of a term stop adding to the score.
const K1: f32 = 1.2;
/// How much a long text is penalized.
const B: f32 = 0.75;

/// Shorter lengths are stored exactly. Longer ones are rounded by up to 3%.
const EXACT_LENGTHS: usize = 64;
/// The length, in terms, that each code stands for.
const LENGTHS: [u32; 256] = {
    let mut lengths = [0; 256];
    let mut code = 1;
    #[expect(clippy::indexing_slicing, reason = "evaluated by the compiler")]
    while code < lengths.len() {
        let previous = lengths[code - 1];
        lengths[code] = previous + if code < EXACT_LENGTHS { 1 } else { previous / 28 };
        code += 1;
    }
    lengths
};

/// The rows that are scored together. Their sums stay in the CPU's first cache.
const WINDOW_ROWS: usize = 4096;
/// The heap bytes of a distinct term, apart from its text and postings.
const TERM_OVERHEAD_BYTES: usize = 128;

/// The counts from which BM25 derives its weights. They include overwritten and deleted texts until
/// those are compacted away.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct TextStatistics {
    /// The texts that have a term.
    #[n(0)]
    pub texts: u64,
    /// The sum of their lengths, in terms.
    #[n(1)]
    pub length: u64,
    /// For each requested term, the texts that contain it.
    #[n(2)]
    pub texts_with_term: Vec<u64>,
}

impl TextStatistics {
    /// Adds the counts of another node for the same terms.
    pub fn add(&mut self, other: &TextStatistics) {
        self.texts = self.texts.saturating_add(other.texts);
        self.length = self.length.saturating_add(other.length);
        for (count, other) in self.texts_with_term.iter_mut().zip(&other.texts_with_term) {
            *count = count.saturating_add(*other);
        }
    }
}

/// A text query with its weights.
#[derive(Clone, Debug, PartialEq)]
pub struct TextRanking {
    /// The terms of each word or phrase, with the sum of their inverse document frequencies.
    pub phrases: Vec<(Vec<Vec<u8>>, f32)>,
    /// The average length of a text, in terms.
    pub average_length: f32,
}

impl TextRanking {
    /// Returns the score of a phrase that occurs `frequency` times in a text of `length` terms.
    #[inline]
    pub fn score(&self, weight: f32, frequency: u32, length: u32) -> f32 {
        let norm = K1 * (1.0 - B) + K1 * B / self.average_length * length as f32;
        weight * (K1 + 1.0) * frequency as f32 / (frequency as f32 + norm)
    }
}

/// The postings of texts that are added in the order of their row ids.
#[derive(Default)]
pub(super) struct TextSet {
    numbers: HashMap<Box<[u8]>, usize, foldhash::fast::RandomState>,
    lists: Vec<PostingsWriter>,
    /// The lists of the terms of the current text, and its length.
    pending: Vec<usize>,
    pending_length: u32,
    pub(super) texts: u64,
    pub(super) length: u64,
    heap_bytes: usize,
}

#[derive(Default)]
struct PostingsWriter {
    bytes: Vec<u8>,
    count: u32,
    last_row_id: u32,
    /// The occurrences in the current text.
    frequency: u32,
}

impl TextSet {
    /// Adds an occurrence to the current text.
    pub(super) fn add_term(&mut self, term: &[u8]) {
        let number = self.numbers.get(term).copied().unwrap_or(self.lists.len());
        if number == self.lists.len() {
            self.numbers.insert(term.into(), number);
            self.lists.push(PostingsWriter::default());
            self.heap_bytes += TERM_OVERHEAD_BYTES + term.len();
        }
        let Some(list) = self.lists.get_mut(number) else { return };
        if list.frequency == 0 {
            self.pending.push(number);
        }
        list.frequency += 1;
        self.pending_length += 1;
    }

    /// Completes the current text, if it has a term.
    pub(super) fn end_text(&mut self, row_id: u32) {
        let length = std::mem::take(&mut self.pending_length);
        let code = LENGTHS.partition_point(|other| *other <= length + length / 56) - 1;
        self.texts += u64::from(length > 0);
        self.length += u64::from(length);
        for number in self.pending.drain(..) {
            let Some(list) = self.lists.get_mut(number) else { continue };
            let capacity = list.bytes.capacity();
            let frequency = std::mem::take(&mut list.frequency);
            let gap = u64::from(row_id - list.last_row_id);
            list.bytes.put_varint(gap << 1 | u64::from(frequency > 1));
            if frequency > 1 {
                list.bytes.put_varint(frequency.into());
            }
            list.bytes.put_u8(code as u8);
            list.count += 1;
            list.last_row_id = row_id;
            self.heap_bytes += list.bytes.capacity() - capacity;
        }
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.heap_bytes
    }

    fn list(&self, term: &[u8]) -> Option<&PostingsWriter> {
        self.lists.get(*self.numbers.get(truncate_term(term))?)
    }

    /// Returns the number of texts that contain `term`.
    pub(super) fn count(&self, term: &[u8]) -> u64 {
        self.list(term).map_or(0, |list| list.count.into())
    }

    /// Returns the encoded postings of `term`, if a text contains it.
    pub(super) fn postings(&self, term: &[u8]) -> Option<Vec<u8>> {
        let list = self.list(term)?;
        let mut value = Vec::with_capacity(size_of::<u64>() + list.bytes.len());
        value.put_varint(list.count.into());
        value.put_bytes(&list.bytes);
        Some(value)
    }

    /// Returns the terms, ascending.
    pub(super) fn terms(&self) -> Vec<&[u8]> {
        let mut terms: Vec<&[u8]> = self.numbers.keys().map(|term| &**term).collect();
        terms.sort();
        terms
    }
}

/// The row id of a list that has ended.
const END: u32 = u32::MAX;

/// A position in the postings of a term.
pub(super) struct TextPostings {
    bytes: Slice,
    offset: usize,
    row_id: u32,
    frequency: u32,
    length_code: u8,
}

impl TextPostings {
    /// Returns the number of texts in encoded postings.
    pub(super) fn count(bytes: &[u8]) -> Result<u64> {
        Ok(Reader::new(bytes).varint()?)
    }

    pub(super) fn new(bytes: Slice) -> Result<TextPostings> {
        let mut reader = Reader::new(&bytes);
        reader.varint()?;
        let offset = reader.position();
        let mut postings = TextPostings { bytes, offset, row_id: 0, frequency: 0, length_code: 0 };
        postings.advance()?;
        Ok(postings)
    }

    #[inline(always)]
    fn advance(&mut self) -> Result<()> {
        let mut reader = Reader::new(self.bytes.get(self.offset..).unwrap_or_default());
        if reader.is_empty() {
            self.row_id = END;
            return Ok(());
        }
        let head = reader.varint()?;
        let row_id = u32::try_from(head >> 1).ok().and_then(|gap| self.row_id.checked_add(gap));
        self.row_id = row_id.ok_or_else(|| Error::corrupt("text postings have an invalid gap"))?;
        self.frequency = if head & 1 == 0 { 1 } else { reader.varint()? as u32 };
        self.length_code = reader.u8()?;
        self.offset += reader.position();
        Ok(())
    }

    /// Passes the remaining row ids to `visit`, ascending.
    pub(super) fn for_each(mut self, mut visit: impl FnMut(u32) -> Result<()>) -> Result<()> {
        while self.row_id != END {
            visit(self.row_id)?;
            self.advance()?;
        }
        Ok(())
    }
}

/// Scores the texts of one memtable or segment, a window of row ids at a time.
pub(super) struct TextScan {
    /// The postings of the terms of each phrase that may occur, with its weight.
    phrases: Vec<(Vec<TextPostings>, f32)>,
    sums: Vec<f32>,
    /// The offsets in `sums` that are not zero.
    scored: Vec<u16>,
}

impl TextScan {
    /// `postings` has an entry for each term of each phrase of `ranking`, in their order.
    pub(super) fn new(ranking: &TextRanking, postings: Vec<Option<Slice>>) -> Result<TextScan> {
        let mut postings = postings.into_iter();
        let mut phrases = Vec::new();
        for (terms, weight) in &ranking.phrases {
            let lists = postings.by_ref().take(terms.len()).flatten().map(TextPostings::new);
            let lists = lists.collect::<Result<Vec<_>>>()?;
            if lists.len() == terms.len() {
                phrases.push((lists, *weight));
            }
        }
        let window_rows = if phrases.len() > 1 { WINDOW_ROWS } else { 0 };
        Ok(TextScan { phrases, sums: vec![0.0; window_rows], scored: Vec::new() })
    }

    /// Returns the bytes of the postings, which outlive their eviction from the block cache.
    pub(super) fn heap_bytes(&self) -> usize {
        self.phrases.iter().flat_map(|(lists, _)| lists).map(|list| list.bytes.len()).sum()
    }

    /// Passes the row ids and scores of the next window to `visit`. Returns the number of postings
    /// that it has read, or `None` at the end.
    pub(super) fn step(
        &mut self,
        ranking: &TextRanking,
        mut visit: impl FnMut(u32, f32),
    ) -> Result<Option<usize>> {
        let heads = self.phrases.iter().filter_map(|(lists, _)| Some(lists.first()?.row_id));
        let Some(start) = heads.min().filter(|start| *start != END) else { return Ok(None) };
        let end = start.saturating_add(WINDOW_ROWS as u32);
        let mut work = self.phrases.len();
        for (lists, weight) in &mut self.phrases {
            let Some((first, others)) = lists.split_first_mut() else { continue };
            while first.row_id < end {
                let mut frequency = first.frequency;
                for other in others.iter_mut() {
                    while other.row_id < first.row_id {
                        other.advance()?;
                        work += 1;
                    }
                    let count = if other.row_id == first.row_id { other.frequency } else { 0 };
                    frequency = frequency.min(count);
                }
                if frequency > 0 {
                    let length = LENGTHS.get(usize::from(first.length_code)).copied().unwrap_or(0);
                    let score = ranking.score(*weight, frequency, length);
                    let offset = first.row_id - start;
                    match self.sums.get_mut(offset as usize) {
                        // A single phrase needs no sums.
                        None => visit(first.row_id, score),
                        Some(sum) => {
                            if *sum == 0.0 {
                                self.scored.push(offset as u16);
                            }
                            *sum += score;
                        }
                    }
                }
                first.advance()?;
                work += 1 + others.len();
            }
        }
        for offset in self.scored.drain(..) {
            let sum = self.sums.get_mut(usize::from(offset)).map_or(0.0, std::mem::take);
            visit(start + u32::from(offset), sum);
        }
        Ok(Some(work))
    }
}
