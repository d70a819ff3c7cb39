//! Text queries: whether a text matches one, and its exact BM25 score.
//!
//! ```text
//! query    u8 1 if all phrases are required, else 0; varint number of phrases, each:
//!            varint number of words, each a varint length and a term, which is empty for a stop word
//! scorer   column reader; query; u32 LE bits of the average length, and of each phrase's weight
//! ```
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::sync::Arc;

use cql_lite::types::codec::read_count;
use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_platform::meter::{LimitExceeded, Meter};
use helenus_storage::index::{IndexId, TextRanking, TextStatistics};
use helenus_storage::read::IndexLookup;

use crate::reader::ColumnReader;
use crate::words::WordAnalyzer;

/// Maximum words in a text query, as in Lucene.
pub const QUERY_WORDS_MAX: usize = 1024;

/// Stand for a stop word, and for a term that the query lacks.
const STOP_WORD: u16 = u16::MAX;
const OTHER_TERM: u16 = u16::MAX - 1;

/// The analyzed words and quoted phrases of a query. A word is a phrase of one term.
#[derive(Debug, Clone, PartialEq)]
pub struct TextQuery {
    requires_all: bool,
    /// Distinct and ascending.
    terms: Vec<Vec<u8>>,
    /// Distinct. Each has indexes in `terms`, with [`STOP_WORD`] only between them.
    phrases: Vec<Vec<u16>>,
    /// A bit for the first byte of each term, modulo 128.
    first_bytes: u128,
}

/// The words of a text, as far as a query concerns them.
#[derive(Default)]
struct Occurrences {
    /// The number of terms.
    length: u32,
    /// The occurrences of each term of the query.
    counts: Vec<u32>,
    /// Each word as in a phrase, if the query has one of several terms.
    words: Vec<u16>,
}

impl TextQuery {
    /// Analyzes `text` with the analyzer of `reader`. A phrase ends at the next `"` or with the
    /// text. Returns `None` if there are more than [`QUERY_WORDS_MAX`] words.
    pub fn parse(reader: &ColumnReader, text: &[u8], requires_all: bool) -> Option<TextQuery> {
        let analyzer = reader.analyzer.words?;
        let mut phrases = Vec::new();
        let mut count = 0;
        for (number, part) in String::from_utf8_lossy(text).split('"').enumerate() {
            let mut words = Vec::new();
            let is_too_long = analyzer.any_word(
                part,
                |_| true,
                |term| {
                    words.push(term.unwrap_or_default().as_bytes().to_vec());
                    count += 1;
                    count > QUERY_WORDS_MAX
                },
            );
            if is_too_long {
                return None;
            }
            if number.is_multiple_of(2) {
                phrases.extend(words.into_iter().map(|word| vec![word]));
            } else if !words.is_empty() {
                phrases.push(words);
            }
        }
        Some(TextQuery::new(&phrases, requires_all))
    }

    fn new(phrases: &[Vec<Vec<u8>>], requires_all: bool) -> TextQuery {
        let mut terms: Vec<_> = phrases.concat();
        terms.retain(|term| !term.is_empty());
        terms.sort();
        terms.dedup();
        let number = |term| terms.binary_search(term).map_or(STOP_WORD, |index| index as u16);
        let mut numbered: Vec<Vec<u16>> = Vec::new();
        for words in phrases {
            let start = words.iter().position(|term| !term.is_empty());
            let end = words.iter().rposition(|term| !term.is_empty());
            let trimmed = start.zip(end).and_then(|(start, end)| words.get(start..=end));
            numbered.extend(trimmed.map(|words| words.iter().map(number).collect()));
        }
        numbered.sort();
        numbered.dedup();
        let first_bytes = terms.iter().filter_map(|term| term.first());
        let first_bytes = first_bytes.fold(0, |bits, byte| bits | 1 << (byte % 128));
        TextQuery { requires_all, terms, phrases: numbered, first_bytes }
    }

    /// Returns the distinct terms.
    pub fn terms(&self) -> &[Vec<u8>] {
        &self.terms
    }

    fn terms_of<'q>(&'q self, phrase: &'q [u16]) -> impl Iterator<Item = &'q Vec<u8>> {
        phrase.iter().filter_map(|term| self.terms.get(usize::from(*term)))
    }

    /// Returns lookups that find at least the matching rows, unless the query has no terms.
    pub(crate) fn lookups(&self, index: IndexId) -> Vec<IndexLookup> {
        if self.requires_all || self.phrases.len() == 1 {
            let lookup = |term: &Vec<u8>| IndexLookup::any_of(index, vec![term.clone()]);
            return self.terms.iter().filter_map(lookup).collect();
        }
        // The longest term of a phrase tends to be its rarest.
        let longest = |phrase| self.terms_of(phrase).max_by_key(|term| term.len()).cloned();
        let terms = self.phrases.iter().filter_map(|phrase| longest(phrase));
        IndexLookup::any_of(index, terms.collect()).into_iter().collect()
    }

    /// Analyzes `text`. Stops at the first term of the query if `needs_all` is not set.
    fn find(
        &self,
        analyzer: WordAnalyzer,
        text: &[u8],
        needs_all: bool,
        meter: &Meter,
    ) -> Result<Occurrences, LimitExceeded> {
        let long_phrases = self.phrases.iter().filter(|phrase| phrase.len() > 1);
        let phrase_words: usize = long_phrases.map(Vec::len).sum();
        meter.charge(2 * self.terms.len() + text.len() * phrase_words / 2)?;
        let mut found = Occurrences { counts: vec![0; self.terms.len()], ..Default::default() };
        let may_begin = |byte: u8| self.first_bytes >> (byte % 128) & 1 != 0;
        analyzer.any_word(&String::from_utf8_lossy(text), may_begin, |term| {
            let mut word = STOP_WORD;
            if let Some(term) = term {
                found.length += 1;
                word = OTHER_TERM;
                if term.bytes().take(1).any(may_begin)
                    && let Ok(index) =
                        self.terms.binary_search_by(|other| other[..].cmp(term.as_bytes()))
                    && let Some(count) = found.counts.get_mut(index)
                {
                    *count += 1;
                    word = index as u16;
                }
            }
            if phrase_words > 0 {
                found.words.push(word);
                return false;
            }
            !needs_all && word < OTHER_TERM
        });
        Ok(found)
    }

    /// Returns whether `text` has any or all of the phrases. No text matches a query without terms.
    pub(crate) fn matches(
        &self,
        analyzer: WordAnalyzer,
        text: &[u8],
        meter: &Meter,
    ) -> Result<bool, LimitExceeded> {
        let found = self.find(analyzer, text, self.requires_all, meter)?;
        let count = self.phrases.iter().filter(|phrase| found.frequency(phrase) > 0).count();
        Ok(count > 0 && (!self.requires_all || count == self.phrases.len()))
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u8(self.requires_all.into());
        out.put_varint(self.phrases.len() as u64);
        for phrase in &self.phrases {
            out.put_varint(phrase.len() as u64);
            for word in phrase {
                out.put_bytes_varint(self.terms.get(usize::from(*word)).map_or(&[], |term| term));
            }
        }
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<TextQuery, CodecError> {
        let requires_all = reader.u8()? != 0;
        let mut phrases = Vec::new();
        let mut words = 0;
        for _ in 0..read_count(reader)? {
            let count = read_count(reader)?;
            words += count.max(1);
            if words > QUERY_WORDS_MAX {
                return Err(reader.error("a text query of bounded length"));
            }
            let phrase = (0..count).map(|_| reader.bytes_varint(usize::MAX).map(<[u8]>::to_vec));
            phrases.push(phrase.collect::<Result<_, CodecError>>()?);
        }
        Ok(TextQuery::new(&phrases, requires_all))
    }
}

impl Occurrences {
    /// Returns how often a phrase occurs. As in Lucene, its stop words stand for any word.
    fn frequency(&self, phrase: &[u16]) -> u32 {
        let counts = phrase.iter().filter_map(|term| self.counts.get(usize::from(*term)));
        let bound = counts.min().copied().unwrap_or(0);
        if bound == 0 || phrase.len() == 1 {
            return bound;
        }
        let is_phrase = |words: &&[u16]| {
            phrase.iter().zip(*words).all(|(term, word)| term == word || *term == STOP_WORD)
        };
        self.words.windows(phrase.len()).filter(is_phrase).count() as u32
    }
}

/// Computes the BM25 scores of a column's texts for one query.
#[derive(Debug, Clone, PartialEq)]
pub struct TextScorer {
    pub(crate) reader: Arc<ColumnReader>,
    query: Arc<TextQuery>,
    pub(crate) ranking: Arc<TextRanking>,
}

impl TextScorer {
    /// Creates a scorer in which all phrases have the weight 1. `reader` must be that of a text index.
    pub fn new(reader: Arc<ColumnReader>, query: Arc<TextQuery>) -> TextScorer {
        let phrase = |phrase: &Vec<u16>| (query.terms_of(phrase).cloned().collect(), 1.0);
        let phrases = query.phrases.iter().map(phrase).collect();
        TextScorer {
            reader,
            query,
            ranking: Arc::new(TextRanking { phrases, average_length: 1.0 }),
        }
    }

    /// Returns the query.
    pub fn query(&self) -> &TextQuery {
        &self.query
    }

    /// Sets the weights from the `statistics` of [`TextQuery::terms`], in which each text of the table
    /// counts `copies` times on average.
    pub fn weigh(&mut self, statistics: &TextStatistics, copies: f64) {
        let texts = statistics.texts as f64 / copies;
        let inverse_frequency = |term: &u16| {
            let count = *statistics.texts_with_term.get(usize::from(*term))? as f64 / copies;
            Some((1.0 + ((texts - count).max(0.0) + 0.5) / (count + 0.5)).ln())
        };
        let ranking = Arc::make_mut(&mut self.ranking);
        ranking.average_length = (statistics.length as f32 / statistics.texts as f32).max(1.0);
        for ((_, weight), phrase) in ranking.phrases.iter_mut().zip(&self.query.phrases) {
            *weight = phrase.iter().filter_map(inverse_frequency).sum::<f64>() as f32;
        }
    }

    /// Returns the score of `text`, which is zero unless it matches.
    ///
    /// # Errors
    ///
    /// Fails if the analysis exceeds a limit of `meter`.
    pub fn score(&self, text: &[u8], meter: &Meter) -> Result<f32, LimitExceeded> {
        let Some(analyzer) = self.reader.analyzer.words else { return Ok(0.0) };
        meter.charge(self.reader.value_cost(&[], text))?;
        let found = self.query.find(analyzer, text, true, meter)?;
        let mut score = 0.0;
        for (phrase, (_, weight)) in self.query.phrases.iter().zip(&self.ranking.phrases) {
            score += self.ranking.score(*weight, found.frequency(phrase), found.length);
        }
        Ok(score)
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        self.reader.encode(out);
        self.query.encode(out);
        out.put_u32_le(self.ranking.average_length.to_bits());
        for (_, weight) in &self.ranking.phrases {
            out.put_u32_le(weight.to_bits());
        }
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<TextScorer, CodecError> {
        let column = ColumnReader::decode(reader)?;
        let mut scorer = TextScorer::new(column.into(), TextQuery::decode(reader)?.into());
        let TextRanking { phrases, average_length } = Arc::make_mut(&mut scorer.ranking);
        let weights = phrases.iter_mut().map(|(_, weight)| weight);
        for factor in std::iter::once(average_length).chain(weights) {
            *factor = f32::from_bits(reader.u32_le()?);
            if !(factor.is_finite() && *factor > 0.0) {
                return Err(reader.error("a positive weight"));
            }
        }
        Ok(scorer)
    }
}
