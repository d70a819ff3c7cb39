//! The wire format of a row filter.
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

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use cql_lite::types::codec::read_count;
use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_platform::stretch;
use helenus_storage::Result;
use helenus_storage::index::IndexId;
use helenus_storage::model::Token;
use helenus_storage::read::{RankBy, Ranking, RowFilter};

use crate::bound::BoundFilter;
use crate::condition::Condition;
use crate::disjunction;
use crate::like::LikeKind;
use crate::predicate::Predicate;
use crate::reader::ColumnReader;
use crate::text::{TextQuery, TextScorer};

impl Condition {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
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

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Condition, CodecError> {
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

impl Predicate {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        self.reader.encode(out);
        put_index(out, self.index);
        self.condition.encode(out);
    }

    pub(crate) fn decode<'a>(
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
pub(crate) struct DecodedColumns<'a>(BTreeMap<&'a [u8], Arc<ColumnReader>>);

impl<'a> DecodedColumns<'a> {
    pub(crate) fn decode(
        &mut self,
        reader: &mut Reader<'a>,
    ) -> Result<Arc<ColumnReader>, CodecError> {
        let rest = reader.rest();
        // No encoding is a prefix of another, so only the last one up to `rest` can begin it.
        if let Some((encoding, column)) = self.0.range::<&[u8], _>(..=rest).next_back()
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

/// The tag of a ranking that has [`Ranking::tokens`].
const RANKING_WITH_TOKENS: u8 = 2;

/// Appends the tag of a ranking, and its token ranges if it has any.
pub(crate) fn put_tokens(out: &mut Vec<u8>, tokens: &[(Token, Token)]) {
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

impl BoundFilter {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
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

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<BoundFilter, CodecError> {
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
    use cql_lite::ast::BooleanExpression::{Leaf, Or};
    use cql_lite::types::CqlType;
    use helenus_storage::model::ColumnId;

    use super::*;
    use crate::{ColumnLocation, ColumnPart};

    #[test]
    fn decoded_predicates_share_the_reader_of_their_column() {
        let predicates = [1, 2, 3, 1].map(|id| {
            let location = ColumnLocation::Regular(ColumnId(id));
            let reader = Arc::new(ColumnReader::new(location, CqlType::Int, ColumnPart::Whole));
            Predicate::analyze(&reader, None, Condition::In(vec![vec![0; 4]])).remove(0)
        });
        let mut filter = BoundFilter::new(predicates.to_vec());
        filter.add_disjunction(Or(predicates.map(Leaf).into()));
        let decoded = BoundFilter::from_row_filter(&filter).unwrap();
        assert_eq!(decoded, filter);
        for a in decoded.all_predicates() {
            for b in decoded.all_predicates() {
                assert_eq!(Arc::ptr_eq(&a.reader, &b.reader), a.reader == b.reader);
            }
        }
    }
}
