//! Row filters with bound values, evaluated by replicas and again by the query layer.
//!
//! The encoding is self-describing, so a replica can decode it under any schema version:
//!
//! ```text
//! varint   number of predicates, each:
//!            column reader, see `ColumnReader::encode`
//!            u8 1 and u64 LE index id, or u8 0
//!            u8 tag and the operands of the condition, in the order of `Condition`
//! u8       1 if a ranking follows, 2 if its token ranges precede that, else 0:
//!            varint number of ranges, i64 BE first and last token of each; then
//!            u64 LE index id, varint limit, varint dimension, u32 LE bits of each component.
//!            A dimension of 0 announces the scorer of a text; see the `text` module
//! varint   number of disjunctions, omitted if there are none. Each is an expression:
//!            u8 0 and a predicate, or u8 1 (AND) or 2 (OR), varint count, expressions
//! ```
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use cql_lite::ast::BooleanExpression;
use cql_lite::types::order::{compare, equal};
use cql_lite::types::{CqlType, cost};
use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_platform::meter::{LimitExceeded, Meter};
use helenus_platform::stretch;
use helenus_storage::index::{IndexId, IndexedRow};
use helenus_storage::model::Token;
use helenus_storage::read::{ColumnValues, IndexLookup, RankBy, Ranking, RowFilter};
use helenus_storage::{Error, ErrorKind, Result};

use super::analyzer::Analyzer;
use super::disjunction::{self, Disjunction, Scope, StaticMatches};
use super::terms::{ColumnLocation, ColumnReader};
use super::text::{TextQuery, TextScorer};
use super::{Index, IndexClass, IndexTarget, batch};
use crate::Column;
use crate::type_codec::read_count;

/// Maximum tokens in a `LIKE` pattern. [`Predicate::analyze`] stops after one more.
pub const PATTERN_TOKENS_MAX: usize = 256;

/// Comparisons that cost this many nanoseconds take no longer than reading a row.
const COST_PER_WEIGHT: usize = 8 * cost::COMPARISON;

/// The cost of analyzing a text of a few sentences, in nanoseconds.
const TYPICAL_TEXT_COST: usize = 2_000;

/// The position of the wildcards in a `LIKE` pattern.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LikeKind {
    /// `'text'`
    Matches = 0,
    /// `'text%'`
    Prefix = 1,
    /// `'%text'`
    Suffix = 2,
    /// `'%text%'`
    Contains = 3,
    /// Anywhere. The pattern keeps them: `_` is any character, `%` is any text, and `\` escapes the
    /// next character. Since feature level 4.
    Wildcards = 4,
}

/// Tests UTF-8 text against a pattern of [`LikeKind::Wildcards`], and passes the cost to `charge`.
///
/// A mismatch resumes at the last `%`, so the time is at most the product of the lengths.
pub(crate) fn matches_wildcards<E>(
    mut pattern: &[u8],
    mut text: &[u8],
    charge: impl Fn(usize) -> Result<(), E>,
) -> Result<bool, E> {
    const STEP_COST: usize = 4;
    const STEPS_PER_CHARGE: usize = 64;
    fn skip_character(text: &[u8]) -> &[u8] {
        let continuations = text.iter().skip(1).take_while(|byte| **byte & 0xc0 == 0x80).count();
        text.get(1 + continuations..).unwrap_or_default()
    }
    let mut resume = None;
    let mut steps = 0_usize;
    loop {
        if steps.is_multiple_of(STEPS_PER_CHARGE) {
            charge(STEP_COST * STEPS_PER_CHARGE)?;
        }
        steps += 1;
        (pattern, text) = match (pattern, text) {
            ([b'%'], _) | ([], []) => return Ok(true),
            ([b'%', rest @ ..], _) => *resume.insert((rest, text)),
            (_, []) => return Ok(false),
            ([b'_', rest @ ..], _) => (rest, skip_character(text)),
            ([b'\\', wanted, rest @ ..], [byte, text @ ..]) if wanted == byte => (rest, text),
            ([wanted, rest @ ..], [byte, text @ ..])
                if wanted == byte && (*wanted != b'\\' || rest.is_empty()) =>
            {
                (rest, text)
            }
            _ => match resume {
                Some((pattern, text)) => *resume.insert((pattern, skip_character(text))),
                None => return Ok(false),
            },
        };
    }
}

/// A class of conditions that an index may support.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IndexOperator {
    /// `=` on the given part of the column, which for elements is `CONTAINS` or `CONTAINS KEY`.
    Equal(IndexTarget),
    /// `<`, `<=`, `>` or `>=`.
    Range,
    /// `LIKE`, whose pattern may not be bound yet.
    Like(Option<LikeKind>),
    /// `ANN OF`.
    Nearest,
    /// `BM25` or `:`.
    Text,
}

impl Index {
    /// Returns whether Cassandra's implementation of this index serves `operator` on `column`.
    pub fn supports(&self, column: &Column, operator: IndexOperator) -> bool {
        if column.id != self.column {
            return false;
        }
        let ty = column.ty.unfrozen();
        let is_text = matches!(ty, CqlType::Ascii | CqlType::Text);
        let is_literal = self.flag("is_literal").unwrap_or(is_text);
        let is_tokenizing = || Analyzer::of(self).is_tokenizing();
        let has_mode =
            |name| self.options.get("mode").is_some_and(|mode| mode.eq_ignore_ascii_case(name));
        match (self.class, operator) {
            (_, IndexOperator::Text) => self.word_analyzer().is_some(),
            (IndexClass::Sai, _) if ty.is_vector() => operator == IndexOperator::Nearest,
            (_, IndexOperator::Equal(IndexTarget::Simple | IndexTarget::Full)) => {
                matches!(self.target, IndexTarget::Simple | IndexTarget::Full) && !is_tokenizing()
            }
            (_, IndexOperator::Equal(target)) => self.target == target,
            (IndexClass::Sai, IndexOperator::Range) => {
                // Cassandra's exclusion of uuid misses descending clustering columns.
                let is_excluded = *ty == CqlType::Uuid && !column.descending;
                !is_text && !is_excluded && *ty != CqlType::Boolean && ty.children().is_empty()
            }
            (IndexClass::Sasi, IndexOperator::Range) => !is_literal && !has_mode("contains"),
            (IndexClass::Sasi, IndexOperator::Like(kind)) => {
                let supports_kind = match kind {
                    None => true,
                    Some(LikeKind::Wildcards) => false,
                    Some(_) if has_mode("sparse") => false,
                    Some(LikeKind::Matches) => true,
                    Some(LikeKind::Prefix) => !(has_mode("contains") && is_tokenizing()),
                    Some(LikeKind::Suffix | LikeKind::Contains) => has_mode("contains"),
                };
                is_literal && (is_text || *ty == CqlType::Blob) && supports_kind
            }
            _ => false,
        }
    }
}

/// A test on one wire-encoded value.
#[derive(Debug, Clone, PartialEq)]
pub enum Condition {
    /// Equals one of these values.
    In(Vec<Vec<u8>>),
    /// Lies between a lower and an upper bound.
    Range(Bound<Vec<u8>>, Bound<Vec<u8>>),
    /// Is the map entry with this cell path and value.
    Entry(Vec<u8>, Vec<u8>),
    /// Matches this pattern, which is given without its wildcards.
    Like(LikeKind, Vec<u8>),
    /// Equals none of these values. Since feature level 3, like the following conditions.
    NotIn(Vec<Vec<u8>>),
    /// Is the map entry with this cell path, and has another value.
    UnequalEntry(Vec<u8>, Vec<u8>),
    /// Differs from this value. Unlike the other conditions, it must hold for every element.
    NotContains(Vec<u8>),
    /// There is no value.
    IsNull,
    /// There is a value, even an empty one.
    IsNotNull,
    /// Is a text that matches this query, given the analyzer of its index. Since feature level 4.
    Text(Arc<TextQuery>),
}

impl Condition {
    /// Tests a whole value of type `ty`, which is `None` for null.
    ///
    /// # Errors
    ///
    /// Fails if the comparisons exceed a limit of `meter`.
    pub fn matches_value(
        &self,
        ty: &CqlType,
        value: Option<&[u8]>,
        meter: &Meter,
    ) -> Result<bool, LimitExceeded> {
        match value {
            Some(value) => self.matches(ty, &[], value, |cost| meter.charge(cost)),
            None => Ok(matches!(self, Condition::IsNull)),
        }
    }

    /// Returns the cost of testing a value that is as long as the operands, in nanoseconds.
    pub(super) fn typical_cost(&self, ty: &CqlType) -> usize {
        let cost = |operand: &Vec<u8>| cost::comparison(ty, operand, operand);
        match self {
            Condition::In(operands) | Condition::NotIn(operands) => operands.iter().map(cost).sum(),
            Condition::Range(Bound::Included(operand) | Bound::Excluded(operand), _)
            | Condition::Range(_, Bound::Included(operand) | Bound::Excluded(operand))
            | Condition::Entry(_, operand)
            | Condition::UnequalEntry(_, operand)
            | Condition::NotContains(operand) => cost(operand),
            Condition::Text(_) => TYPICAL_TEXT_COST,
            _ => cost::COMPARISON,
        }
    }

    /// Returns the number of comparisons that testing one value can take; at least one.
    pub fn comparisons(&self) -> usize {
        match self {
            Condition::In(operands) | Condition::NotIn(operands) => operands.len().max(1),
            _ => 1,
        }
    }

    /// Tests a value, and passes the cost of each comparison to `charge` first.
    #[inline]
    pub(super) fn matches<E>(
        &self,
        ty: &CqlType,
        cell_path: &[u8],
        value: &[u8],
        charge: impl Fn(usize) -> Result<(), E>,
    ) -> Result<bool, E> {
        let equals = |operand: &[u8]| {
            charge(cost::comparison(ty, value, operand)).map(|()| equal(ty, value, operand))
        };
        let satisfies = |bound: &Bound<Vec<u8>>, side: std::cmp::Ordering| {
            let (Bound::Included(operand) | Bound::Excluded(operand)) = bound else {
                return Ok(true);
            };
            charge(cost::comparison(ty, value, operand))?;
            let order = compare(ty, value, operand);
            Ok(order == side || order.is_eq() && matches!(bound, Bound::Included(_)))
        };
        let has_path = |path: &[u8]| charge(cost::COMPARISON).map(|()| cell_path == path);
        Ok(match self {
            Condition::In(operands) | Condition::NotIn(operands) => {
                let is_negated = matches!(self, Condition::NotIn(_));
                for operand in operands {
                    if equals(operand)? {
                        return Ok(!is_negated);
                    }
                }
                is_negated
            }
            Condition::Range(lower, upper) => {
                satisfies(lower, std::cmp::Ordering::Greater)?
                    && satisfies(upper, std::cmp::Ordering::Less)?
            }
            Condition::Entry(path, operand) => has_path(path)? && equals(operand)?,
            Condition::Like(kind, pattern) => {
                let searched = if *kind == LikeKind::Contains { value.len() } else { 0 };
                charge(cost::COMPARISON + (searched + pattern.len()) / 4)?;
                match kind {
                    LikeKind::Matches => value == pattern,
                    LikeKind::Prefix => value.starts_with(pattern),
                    LikeKind::Suffix => value.ends_with(pattern),
                    LikeKind::Contains => memchr::memmem::find(value, pattern).is_some(),
                    LikeKind::Wildcards => matches_wildcards(pattern, value, &charge)?,
                }
            }
            Condition::UnequalEntry(path, operand) => has_path(path)? && !equals(operand)?,
            Condition::NotContains(operand) => !equals(operand)?,
            Condition::IsNull => false,
            Condition::IsNotNull => true,
            Condition::Text(_) => unreachable!("only a predicate has the analyzer"),
        })
    }

    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Condition::In(operands) | Condition::NotIn(operands) => {
                out.put_u8(if matches!(self, Condition::In(_)) { 0 } else { 4 });
                out.put_varint(operands.len() as u64);
                for operand in operands.iter() {
                    out.put_bytes_varint(operand);
                }
            }
            Condition::Range(lower, upper) => {
                out.put_u8(1);
                for bound in [lower, upper] {
                    let (tag, value): (_, &[u8]) = match bound {
                        Bound::Unbounded => (0, &[]),
                        Bound::Included(value) => (1, value),
                        Bound::Excluded(value) => (2, value),
                    };
                    out.put_u8(tag);
                    out.put_bytes_varint(value);
                }
            }
            Condition::Entry(path, value) | Condition::UnequalEntry(path, value) => {
                out.put_u8(if matches!(self, Condition::Entry(..)) { 2 } else { 5 });
                out.put_bytes_varint(path);
                out.put_bytes_varint(value);
            }
            Condition::Like(kind, pattern) => {
                out.put_u8(3);
                out.put_u8(*kind as u8);
                out.put_bytes_varint(pattern);
            }
            Condition::NotContains(value) => {
                out.put_u8(6);
                out.put_bytes_varint(value);
            }
            Condition::IsNull => out.put_u8(7),
            Condition::IsNotNull => out.put_u8(8),
            Condition::Text(query) => {
                out.put_u8(9);
                query.encode(out);
            }
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Condition, CodecError> {
        let value = |reader: &mut Reader<'_>| reader.bytes_varint(usize::MAX).map(<[u8]>::to_vec);
        let list = |reader: &mut Reader<'_>| {
            (0..read_count(reader)?).map(|_| value(reader)).collect::<Result<_, CodecError>>()
        };
        let bound = |reader: &mut Reader<'_>| match (reader.u8()?, value(reader)?) {
            (0, _) => Ok(Bound::Unbounded),
            (1, value) => Ok(Bound::Included(value)),
            (2, value) => Ok(Bound::Excluded(value)),
            _ => Err(reader.error("a bound")),
        };
        Ok(match reader.u8()? {
            0 => Condition::In(list(reader)?),
            1 => Condition::Range(bound(reader)?, bound(reader)?),
            2 => Condition::Entry(value(reader)?, value(reader)?),
            3 => {
                use LikeKind::{Contains, Matches, Prefix, Suffix, Wildcards};
                let kinds = [Matches, Prefix, Suffix, Contains, Wildcards];
                let kind = kinds.get(usize::from(reader.u8()?)).ok_or(reader.error("a pattern"))?;
                Condition::Like(*kind, value(reader)?)
            }
            4 => Condition::NotIn(list(reader)?),
            5 => Condition::UnequalEntry(value(reader)?, value(reader)?),
            6 => Condition::NotContains(value(reader)?),
            7 => Condition::IsNull,
            8 => Condition::IsNotNull,
            9 => Condition::Text(Arc::new(TextQuery::decode(reader)?)),
            _ => return Err(reader.error("a condition")),
        })
    }
}

/// Requires that one of a column's values satisfies a condition, or all of them for
/// [`Condition::NotContains`]. Null satisfies only [`Condition::IsNull`]. A non-frozen collection
/// without elements is null.
#[derive(Debug, Clone, PartialEq)]
pub struct Predicate {
    pub(super) reader: Arc<ColumnReader>,
    index: Option<IndexId>,
    /// The condition, with analyzed operands.
    pub(super) condition: Condition,
}

impl Predicate {
    /// Returns the predicates that together express `condition`: one for each token of an analyzed
    /// operand. If `index` is given, `reader` must be that index's [`Index::reader`].
    pub fn analyze(
        reader: &Arc<ColumnReader>,
        index: Option<IndexId>,
        condition: Condition,
    ) -> Vec<Predicate> {
        let predicate = |condition| Predicate { reader: Arc::clone(reader), index, condition };
        let terms = |operand: &[u8]| {
            let mut terms = Vec::new();
            reader.analyzer.any_term(operand, |term| {
                terms.push(term.to_vec());
                terms.len() > PATTERN_TOKENS_MAX
            });
            terms
        };
        match condition {
            _ if reader.analyzer.is_identity() => vec![predicate(condition)],
            Condition::In(operands) => {
                vec![predicate(Condition::In(operands.iter().flat_map(|o| terms(o)).collect()))]
            }
            Condition::Like(kind, pattern) => match terms(&pattern) {
                tokens if tokens.is_empty() => vec![predicate(Condition::In(Vec::new()))],
                tokens => tokens.into_iter().map(|t| predicate(Condition::Like(kind, t))).collect(),
            },
            _ => vec![predicate(condition)],
        }
    }

    pub(super) fn matches(&self, row: IndexedRow<'_>, meter: &Meter) -> Result<bool> {
        let reader = &self.reader;
        let ty = self.reader.value_type();
        meter.charge(reader.search_cost(row)).map_err(limit_error)?;
        let is_wanted = match self.condition {
            Condition::IsNull => return reader.is_null(row),
            Condition::IsNotNull => return Ok(!reader.is_null(row)?),
            // The search is for an element that fails.
            Condition::NotContains(_) => false,
            _ => true,
        };
        // The meter remembers an exceeded limit, which ends the search.
        let test = |cell_path: &[u8], term: &[u8]| {
            let is_match = self.condition.matches(ty, cell_path, term, |cost| meter.charge(cost));
            is_match != Ok(!is_wanted)
        };
        let is_found = reader.any_value(row, |cell_path, value| {
            if meter.charge(reader.value_cost(cell_path, value)).is_err() {
                return true;
            }
            if let (Condition::Text(query), Some(words)) = (&self.condition, reader.analyzer.words)
            {
                return query.matches(words, value, meter) != Ok(false);
            }
            if !is_wanted {
                return test(&[], value);
            }
            reader.analyzer.any_term(value, |term| test(cell_path, term))
        })?;
        meter.check().map_err(limit_error)?;
        Ok(if is_wanted { is_found } else { !is_found && !reader.is_null(row)? })
    }

    /// Returns lookups that find at least the matching rows.
    fn lookups(&self) -> Vec<IndexLookup> {
        match (self.index, &self.condition) {
            (None, _) => Vec::new(),
            (Some(index), Condition::Text(query)) => query.lookups(index),
            (Some(index), _) => self.lookup(index).into_iter().collect(),
        }
    }

    fn lookup(&self, index: IndexId) -> Option<IndexLookup> {
        let term = |cell_path: &[u8], value: &[u8]| {
            let mut term = Vec::new();
            self.reader.put_term(cell_path, value, &mut term).ok().map(|()| term)
        };
        let bound_term = |bound: &Bound<Vec<u8>>| match bound {
            Bound::Included(value) | Bound::Excluded(value) => term(&[], value),
            Bound::Unbounded => None,
        };
        let range = |first, last| IndexLookup::range(index, first, last);
        let point = |term: Vec<u8>| range(term.clone(), Some(term));
        Some(match &self.condition {
            Condition::In(operands) => {
                let terms = operands.iter().map(|operand| term(&[], operand));
                IndexLookup::any_of(index, terms.collect::<Option<_>>()?)?
            }
            Condition::Entry(path, value) => point(term(path, value)?),
            Condition::Range(lower, upper) => {
                range(bound_term(lower).unwrap_or_default(), bound_term(upper))
            }
            Condition::Like(LikeKind::Matches, text) => point(text.clone()),
            Condition::Like(LikeKind::Prefix, text) => range(text.clone(), prefix_successor(text)),
            Condition::Like(LikeKind::Suffix | LikeKind::Contains, text) => {
                IndexLookup { infix: text.clone(), ..range(Vec::new(), None) }
            }
            Condition::Like(LikeKind::Wildcards, _)
            | Condition::NotIn(_)
            | Condition::UnequalEntry(..)
            | Condition::NotContains(_)
            | Condition::IsNull
            | Condition::IsNotNull
            | Condition::Text(_) => {
                return None;
            }
        })
    }

    /// Returns a weaker predicate that tests one cell, if this one depends on several.
    ///
    /// A replica may still hold an element that another has deleted. But if the reconciled
    /// collection matches, some replica holds one of its elements, and that differs from the operand.
    pub(super) fn relax(&self) -> Option<Predicate> {
        match &self.condition {
            Condition::NotContains(operand) if self.reader.ty.is_multi_cell() => Some(Predicate {
                reader: Arc::clone(&self.reader),
                index: None,
                condition: Condition::NotIn(vec![operand.clone()]),
            }),
            _ => None,
        }
    }

    /// Returns whether the reconciled row can match although no replica has a cell that shows it.
    ///
    /// A counter is the sum of shards from several replicas. A cell is null if one replica's
    /// tombstone shadows another's value, and the first replica may have no live row to return.
    pub(super) fn needs_reconciled_row(&self) -> bool {
        self.condition == Condition::IsNull || self.reader.value_type().is_counter()
    }

    pub(super) fn is_partition_level(&self) -> bool {
        self.reader.is_partition_level()
    }

    pub(super) fn is_static(&self) -> bool {
        matches!(self.reader.location, ColumnLocation::Static(_))
    }

    fn is_on_cell(&self) -> bool {
        matches!(self.reader.location, ColumnLocation::Static(_) | ColumnLocation::Regular(_))
    }

    /// Ranks predicates by expected selectivity and cost; higher is better.
    fn rank(&self) -> (bool, bool, bool) {
        let is_equality = match &self.condition {
            Condition::In(operands) => operands.len() == 1,
            Condition::Entry(..) | Condition::Like(LikeKind::Matches, _) | Condition::Text(_) => {
                true
            }
            _ => false,
        };
        (self.index.is_some(), is_equality, !self.reader.is_partition_level())
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        self.reader.encode(out);
        put_index(out, self.index);
        self.condition.encode(out);
    }

    pub(super) fn decode<'a>(
        reader: &mut Reader<'a>,
        columns: &mut DecodedColumns<'a>,
    ) -> Result<Predicate, CodecError> {
        let start = reader.position();
        let predicate = Predicate {
            reader: columns.decode(reader)?,
            index: read_index(reader)?,
            condition: Condition::decode(reader)?,
        };
        if matches!(predicate.condition, Condition::Text(_))
            && predicate.reader.analyzer.words.is_none()
        {
            return Err(reader.error("the analyzer of a text condition"));
        }
        stretch::checkpoint(reader.position() - start);
        Ok(predicate)
    }
}

/// The column readers of a filter that is being decoded, by their encodings.
///
/// Every predicate repeats its column's type, which may have thousands of parts. Building and freeing
/// a copy for each would hold a replica's thread.
#[derive(Default)]
pub(super) struct DecodedColumns<'a>(BTreeMap<&'a [u8], Arc<ColumnReader>>);

impl<'a> DecodedColumns<'a> {
    fn decode(&mut self, reader: &mut Reader<'a>) -> Result<Arc<ColumnReader>, CodecError> {
        let rest = reader.rest();
        // No encoding is a prefix of another, so only the last one up to `rest` can begin it.
        if let Some((encoding, column)) = self.0.range::<&[u8]>(..=rest).next_back()
            && rest.starts_with(encoding)
        {
            reader.skip(encoding.len())?;
            return Ok(Arc::clone(column));
        }
        let column = Arc::new(ColumnReader::decode(reader)?);
        let (encoding, _) = rest.split_at(rest.len() - reader.remaining());
        self.0.insert(encoding, Arc::clone(&column));
        Ok(column)
    }
}

/// Carries a limit through storage. The owner of the meter reports the limit itself.
#[cold]
pub(super) fn limit_error(_: LimitExceeded) -> Error {
    Error::new(ErrorKind::Overloaded, "the filter has exceeded the limits of its request")
}

/// Runs a test that storage has asked for, with the meter of its read.
#[inline]
fn with_meter<T>(test: impl FnOnce(&Meter) -> T) -> T {
    Meter::with_entered(Meter::unlimited, test)
}

fn put_index(out: &mut Vec<u8>, index: Option<IndexId>) {
    out.put_u8(u8::from(index.is_some()));
    if let Some(index) = index {
        out.put_u64_le(index.0);
    }
}

fn read_index(reader: &mut Reader<'_>) -> Result<Option<IndexId>, CodecError> {
    match reader.u8()? {
        0 => Ok(None),
        _ => reader.u64_le().map(|id| Some(IndexId(id))),
    }
}

/// The tag of a ranking that has [`Ranking::tokens`]. Since feature level 4.
const RANKING_WITH_TOKENS: u8 = 2;

/// Appends the tag of a ranking, and its token ranges if it has any.
fn put_tokens(out: &mut Vec<u8>, tokens: &[(Token, Token)]) {
    if tokens.is_empty() {
        return out.put_u8(1);
    }
    out.put_u8(RANKING_WITH_TOKENS);
    out.put_varint(tokens.len() as u64);
    for (first, last) in tokens {
        out.put_i64_be(first.0);
        out.put_i64_be(last.0);
    }
}

fn read_tokens(reader: &mut Reader<'_>) -> Result<Vec<(Token, Token)>, CodecError> {
    let mut tokens: Vec<(Token, Token)> = Vec::new();
    for _ in 0..read_count(reader)? {
        let first = Token(reader.i64_be()?);
        let last = Token(reader.i64_be()?);
        if last < first || tokens.last().is_some_and(|(_, previous)| first <= *previous) {
            return Err(reader.error("ascending token ranges"));
        }
        tokens.push((first, last));
    }
    Ok(tokens)
}

/// Returns the smallest term above all that start with `prefix`, if there is one.
fn prefix_successor(prefix: &[u8]) -> Option<Vec<u8>> {
    let end = prefix.iter().rposition(|byte| *byte != u8::MAX)?;
    let mut successor = prefix.get(..=end)?.to_vec();
    *successor.last_mut()? += 1;
    Some(successor)
}

/// A conjunction of predicates and disjunctions, with an optional ranking of its rows.
///
/// As a [`RowFilter`], it ignores a disjunction that reads both static columns and clustered rows.
/// [`Self::accepts_partition`] and [`Self::accepts_row`] are exact.
///
/// The methods of [`RowFilter`] charge the meter that the read has [entered](Meter::enter).
#[derive(Debug, Clone, PartialEq)]
pub struct BoundFilter {
    predicates: Vec<Predicate>,
    disjunctions: Vec<Disjunction>,
    lookups: Vec<IndexLookup>,
    ranking: Option<Ranking>,
    /// Present if the ranking is by text.
    scorer: Option<TextScorer>,
}

impl BoundFilter {
    /// Creates a filter with a lookup for each predicate that names an index.
    pub fn new(predicates: Vec<Predicate>) -> BoundFilter {
        let lookups = predicates.iter().flat_map(Predicate::lookups).collect();
        BoundFilter { predicates, disjunctions: Vec::new(), lookups, ranking: None, scorer: None }
    }

    /// Keeps only the `limit` rows whose vectors in `index` are most similar to `vector`.
    pub fn rank_by_vector(&mut self, index: IndexId, vector: Vec<f32>, limit: usize) {
        debug_assert!(!vector.is_empty(), "the encoding would announce a scorer");
        self.ranking =
            Some(Ranking { index, order: RankBy::Vector(vector), limit, tokens: Vec::new() });
    }

    /// Keeps only the `limit` rows with the highest positive scores. A predicate that requires just
    /// such a score is removed, so that texts are analyzed once.
    pub fn rank_by_text(&mut self, index: IndexId, scorer: TextScorer, limit: usize) {
        self.predicates.retain(|predicate| match &predicate.condition {
            Condition::Text(query) => predicate.index != Some(index) || **query != *scorer.query(),
            _ => true,
        });
        self.lookups = self.predicates.iter().flat_map(Predicate::lookups).collect();
        let order = RankBy::Text(scorer.ranking.clone());
        self.ranking = Some(Ranking { index, order, limit, tokens: Vec::new() });
        self.scorer = Some(scorer);
    }

    /// Changes how many of the best rows are kept. `None` removes the ranking, and with it the
    /// requirement that rows have a score.
    pub fn set_ranking_limit(&mut self, limit: Option<usize>) {
        if let (Some(ranking), Some(limit)) = (&mut self.ranking, limit) {
            ranking.limit = limit;
        } else {
            self.ranking = None;
            self.scorer = None;
        }
    }

    /// Requires that rows also satisfy `expression`, for which no index is searched.
    pub fn add_disjunction(&mut self, expression: BooleanExpression<Predicate>) {
        self.disjunctions.push(Disjunction::new(expression));
    }

    /// Recovers the concrete type of a filter that [`decode_filter`] returned.
    ///
    /// # Errors
    ///
    /// Fails if `filter` has another encoding.
    pub fn from_row_filter(filter: &dyn RowFilter) -> Result<BoundFilter> {
        let mut bytes = Vec::new();
        filter.encode(&mut bytes);
        Ok(BoundFilter::decode(&mut Reader::new(&bytes))?)
    }

    /// Returns the conjuncts that read only the primary key, or `None` if there are none.
    pub fn on_primary_key(mut self) -> Option<BoundFilter> {
        self.predicates.retain(|predicate| !predicate.is_on_cell());
        self.disjunctions.retain(|part| !part.expression.leaves().any(Predicate::is_on_cell));
        (self.comparisons() > 0).then_some(self)
    }

    /// Tests a partition, and sets `static_matches` for testing its rows.
    ///
    /// # Errors
    ///
    /// Fails if a key or value is malformed, or if `meter` has exceeded a limit.
    pub fn accepts_partition(
        &self,
        partition: IndexedRow<'_>,
        static_matches: &mut StaticMatches,
        meter: &Meter,
    ) -> Result<bool> {
        static_matches.0.clear();
        for expression in self.disjunctions_in(Scope::RowAndStatic) {
            for predicate in expression.leaves().filter(|predicate| predicate.is_static()) {
                static_matches.0.push(predicate.matches(partition, meter)?);
            }
        }
        self.matches(partition, true, meter)
    }

    /// Tests a row of the partition for which [`Self::accepts_partition`] set `static_matches`.
    ///
    /// # Errors
    ///
    /// Fails if a key or value is malformed, or if `meter` has exceeded a limit.
    pub fn accepts_row(
        &self,
        row: IndexedRow<'_>,
        static_matches: &StaticMatches,
        meter: &Meter,
    ) -> Result<bool> {
        let mut static_matches = static_matches.0.iter();
        for expression in self.disjunctions_in(Scope::RowAndStatic) {
            if !disjunction::matches_with_static(expression, row, &mut static_matches, meter)? {
                return Ok(false);
            }
        }
        self.matches(row, false, meter)
    }

    /// Returns whether [`Self::accepts_row`] tests more than [`RowFilter::matches_row`].
    pub fn needs_static_matches(&self) -> bool {
        self.disjunctions_in(Scope::RowAndStatic).next().is_some()
    }

    fn disjunctions_in(&self, scope: Scope) -> impl Iterator<Item = &BooleanExpression<Predicate>> {
        self.disjunctions
            .iter()
            .filter(move |part| part.scope == scope)
            .map(|part| &part.expression)
    }

    pub(super) fn all_predicates(&self) -> impl Iterator<Item = &Predicate> {
        let nested = self.disjunctions.iter().flat_map(|part| part.expression.leaves());
        self.predicates.iter().chain(nested)
    }

    /// Returns the number of comparisons that testing one value of each column can take.
    pub fn comparisons(&self) -> usize {
        self.all_predicates().map(|predicate| predicate.condition.comparisons()).sum()
    }

    /// Returns the number of [budget](helenus_storage::Budget) units that testing a typical row takes
    /// for each unit of reading it.
    pub fn weight(&self) -> u64 {
        let cost =
            |predicate: &Predicate| predicate.condition.typical_cost(predicate.reader.value_type());
        (self.all_predicates().map(cost).sum::<usize>() / COST_PER_WEIGHT) as u64
    }

    fn matches(&self, row: IndexedRow<'_>, partition_level: bool, meter: &Meter) -> Result<bool> {
        for predicate in &self.predicates {
            if predicate.reader.is_partition_level() == partition_level
                && !predicate.matches(row, meter)?
            {
                return Ok(false);
            }
        }
        let scope = if partition_level { Scope::Partition } else { Scope::Row };
        for expression in self.disjunctions_in(scope) {
            if !expression.evaluate(&mut |predicate| predicate.matches(row, meter))? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn decode(reader: &mut Reader<'_>) -> Result<BoundFilter, CodecError> {
        let columns = &mut DecodedColumns::default();
        let predicates = (0..read_count(reader)?).map(|_| Predicate::decode(reader, columns));
        let predicates = predicates.collect::<Result<_, CodecError>>()?;
        let mut filter = BoundFilter::new(predicates);
        let tag = reader.u8()?;
        if tag != 0 {
            let tokens = if tag == RANKING_WITH_TOKENS { read_tokens(reader)? } else { Vec::new() };
            let index = IndexId(reader.u64_le()?);
            let limit = u16::try_from(reader.varint()?).map_err(|_| reader.error("a limit"))?;
            let vector = (0..read_count(reader)?).map(|_| reader.u32_le().map(f32::from_bits));
            let vector = vector.collect::<Result<Vec<_>, CodecError>>()?;
            if vector.is_empty() {
                filter.rank_by_text(index, TextScorer::decode(reader)?, limit.into());
            } else {
                filter.rank_by_vector(index, vector, limit.into());
            }
            if let Some(ranking) = &mut filter.ranking {
                ranking.tokens = tokens;
            }
        }
        if !reader.is_empty() {
            for expression in disjunction::decode_list(reader, columns, 0)? {
                filter.add_disjunction(expression);
            }
        }
        if !reader.is_empty() {
            return Err(reader.error("the end of a row filter"));
        }
        Ok(filter)
    }
}

impl RowFilter for BoundFilter {
    fn matches_partition(&self, partition: IndexedRow<'_>) -> Result<bool> {
        with_meter(|meter| self.matches(partition, true, meter))
    }

    fn matches_row(&self, row: IndexedRow<'_>) -> Result<bool> {
        with_meter(|meter| self.matches(row, false, meter))
    }

    fn excludes(&self, columns: &dyn ColumnValues) -> Result<bool> {
        for predicate in &self.predicates {
            if predicate.excludes(columns)? {
                return Ok(true);
            }
        }
        for expression in self.disjunctions_in(Scope::Row) {
            if batch::excludes(expression, columns)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn select(&self, columns: &dyn ColumnValues, rows: &mut Vec<u32>) -> Result<bool> {
        let mut is_exact = true;
        for predicate in self.predicates.iter().filter(|predicate| !predicate.is_partition_level())
        {
            is_exact &= predicate.select(columns, rows)?;
        }
        for expression in self.disjunctions_in(Scope::Row) {
            is_exact &= batch::select(expression, columns, rows)?;
        }
        Ok(is_exact)
    }

    fn has_row_predicates(&self) -> bool {
        self.predicates.iter().any(|predicate| !predicate.reader.is_partition_level())
            || self.disjunctions_in(Scope::Row).next().is_some()
    }

    fn lookups(&self) -> &[IndexLookup] {
        &self.lookups
    }

    fn ranking(&self) -> Option<&Ranking> {
        self.ranking.as_ref()
    }

    fn rank_within(&self, tokens: Vec<(Token, Token)>) -> Option<Arc<dyn RowFilter>> {
        let mut filter = self.clone();
        filter.ranking.as_mut()?.tokens = tokens;
        Some(Arc::new(filter))
    }

    fn text_score(&self, row: IndexedRow<'_>) -> Result<Option<f32>> {
        let Some(scorer) = &self.scorer else { return Ok(None) };
        let mut score = Ok(0.0);
        scorer.reader.any_value(row, |_, text| {
            score = with_meter(|meter| scorer.score(text, meter));
            true
        })?;
        Ok(Some(score.map_err(limit_error)?).filter(|score| *score > 0.0))
    }

    fn relax(&self) -> Option<Arc<dyn RowFilter>> {
        let ranked_index = self.ranking.as_ref().map(|ranking| ranking.index);
        let candidates = self
            .predicates
            .iter()
            .filter(|predicate| predicate.is_on_cell() && !predicate.needs_reconciled_row())
            // The replica that has the ranked value may lack any other cell.
            .filter(|predicate| ranked_index.is_none() || predicate.index == ranked_index);
        let best = candidates.rev().max_by_key(|predicate| predicate.rank());
        let is_kept = |predicate: &&Predicate| match (&predicate.reader.location, best) {
            (ColumnLocation::PartitionKey { .. }, _) => true,
            // The replica that has the static cell may lack the row.
            (ColumnLocation::Clustering(_), _) => {
                !best.is_some_and(|best| best.reader.is_partition_level())
            }
            (_, Some(best)) if best.reader.ty.is_multi_cell() => std::ptr::eq(best, *predicate),
            (location, best) => best.is_some_and(|best| best.reader.location == *location),
        };
        let is_unchanged =
            |predicate: &Predicate| is_kept(&predicate) && predicate.relax().is_none();
        if self.predicates.iter().all(is_unchanged) && self.disjunctions.is_empty() {
            return None;
        }
        let relax = |predicate: &Predicate| predicate.relax().unwrap_or_else(|| predicate.clone());
        let kept = self.predicates.iter().filter(is_kept).map(relax).collect();
        let mut relaxed = BoundFilter::new(kept);
        relaxed.ranking.clone_from(&self.ranking);
        relaxed.scorer.clone_from(&self.scorer);
        // A disjunction takes the place of the one cell that replicas may test.
        let mut expressions = self.disjunctions.iter().map(|part| &part.expression);
        if best.is_none()
            && ranked_index.is_none()
            && let Some(expression) = expressions.find_map(disjunction::relax)
        {
            relaxed.add_disjunction(expression);
        }
        if relaxed == *self {
            return None;
        }
        Some(Arc::new(relaxed))
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_varint(self.predicates.len() as u64);
        for predicate in &self.predicates {
            predicate.encode(out);
        }
        if let Some(Ranking { index, order, limit, tokens }) = &self.ranking {
            put_tokens(out, tokens);
            out.put_u64_le(index.0);
            let vector = if let RankBy::Vector(vector) = order { &vector[..] } else { &[] };
            out.put_varint(*limit as u64);
            out.put_varint(vector.len() as u64);
            for component in vector {
                out.put_u32_le(component.to_bits());
            }
        } else {
            out.put_u8(0);
        }
        if let Some(scorer) = &self.scorer {
            scorer.encode(out);
        }
        if !self.disjunctions.is_empty() {
            out.put_varint(self.disjunctions.len() as u64);
            for part in &self.disjunctions {
                disjunction::encode(&part.expression, out);
            }
        }
    }
}

/// Decodes the output of [`BoundFilter`]'s [`RowFilter::encode`].
///
/// # Errors
///
/// Fails if `bytes` is malformed.
pub fn decode_filter(bytes: &[u8]) -> Result<Arc<dyn RowFilter>> {
    Ok(Arc::new(BoundFilter::decode(&mut Reader::new(bytes))?))
}

#[cfg(test)]
mod tests {
    use super::matches_wildcards;

    fn matches_by_definition(pattern: &[char], text: &[char]) -> bool {
        let rest = |pattern| !text.is_empty() && matches_by_definition(pattern, &text[1..]);
        match pattern {
            [] => text.is_empty(),
            ['%', tail @ ..] => matches_by_definition(tail, text) || rest(pattern),
            ['_', tail @ ..] => rest(tail),
            ['\\', wanted, tail @ ..] | [wanted, tail @ ..] => {
                text.first() == Some(wanted) && rest(tail)
            }
        }
    }

    fn strings(length_max: u32) -> impl Iterator<Item = Vec<char>> {
        const ALPHABET: [char; 5] = ['a', 'é', '%', '_', '\\'];
        (0..=length_max).flat_map(|length| {
            (0..5_usize.pow(length)).map(move |number| {
                (0..length).map(|digit| ALPHABET[number / 5_usize.pow(digit) % 5]).collect()
            })
        })
    }

    #[test]
    fn wildcards_match_by_their_definition() {
        for pattern in strings(4) {
            for text in strings(3) {
                let (encoded, value) = (String::from_iter(&pattern), String::from_iter(&text));
                assert_eq!(
                    matches_wildcards::<()>(encoded.as_bytes(), value.as_bytes(), |_| Ok(())),
                    Ok(matches_by_definition(&pattern, &text)),
                    "{value} LIKE {encoded}"
                );
            }
        }
    }
}
