//! Contiguous parts of a table in storage order: the unit of streaming, repair and restore.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::cmp::Ordering;

use minicbor::{Decode, Encode};

use crate::error::{Error, Result};
use crate::model::position::BOUND_BYTES_MAX;
use crate::model::{PartitionBound, PartitionKey, PartitionKeyRef, PositionRange, Slice, Token};

/// A point in a table's storage order.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(flat)]
pub enum SpanBound {
    /// Between tokens or between partitions.
    #[n(0)]
    Partition(#[n(0)] PartitionBound),
    /// Inside a partition, immediately before the row or marker at a clustering position.
    #[n(1)]
    Position(
        #[n(0)] PartitionKey,
        #[cbor(n(1), decode_with = "super::encoding::bounded_slice::<BOUND_BYTES_MAX>")] Slice,
    ),
}

impl From<PartitionBound> for SpanBound {
    fn from(bound: PartitionBound) -> SpanBound {
        SpanBound::Partition(bound)
    }
}

impl SpanBound {
    /// Returns whether the bound is before (`Less`), inside (`Equal`) or after the partition.
    pub fn cmp_key(&self, key: PartitionKeyRef<'_>) -> Ordering {
        match self {
            SpanBound::Partition(bound) => bound.cmp_key(key),
            SpanBound::Position(own_key, _) => own_key.as_ref().cmp(&key),
        }
    }

    /// Returns the nearest bound between partitions at or before this one.
    pub fn floor(&self) -> PartitionBound {
        match self {
            SpanBound::Partition(bound) => bound.clone(),
            SpanBound::Position(key, _) => PartitionBound::AtKey(key.clone()),
        }
    }

    /// Returns the nearest bound between partitions at or after this one.
    pub fn ceiling(&self) -> PartitionBound {
        match self {
            SpanBound::Partition(bound) => bound.clone(),
            SpanBound::Position(key, _) => PartitionBound::AfterKey(key.clone()),
        }
    }
}

impl PartialOrd for SpanBound {
    fn partial_cmp(&self, other: &SpanBound) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for SpanBound {
    fn cmp(&self, other: &SpanBound) -> Ordering {
        use SpanBound::{Partition, Position};
        match (self, other) {
            (Partition(a), Partition(b)) => a.cmp(b),
            (Partition(bound), Position(key, _)) => bound.cmp_key(key.as_ref()),
            (Position(key, _), Partition(bound)) => bound.cmp_key(key.as_ref()).reverse(),
            (Position(a_key, a), Position(b_key, b)) => (a_key, a).cmp(&(b_key, b)),
        }
    }
}

/// The part of a table between two bounds.
///
/// A partition's deletion and static row belong to every span that touches the partition. Range
/// tombstones are clipped to the span.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct TableSpan {
    /// The lower bound.
    #[n(0)]
    pub start: SpanBound,
    /// The upper bound.
    #[n(1)]
    pub end: SpanBound,
}

impl TableSpan {
    /// The whole table.
    pub const ALL: TableSpan = TableSpan {
        start: SpanBound::Partition(PartitionBound::Min),
        end: SpanBound::Partition(PartitionBound::Max),
    };

    /// Returns the span of the partitions with tokens in `first..=last`.
    pub fn tokens(first: Token, last: Token) -> TableSpan {
        TableSpan {
            start: PartitionBound::Before(first).into(),
            end: PartitionBound::After(last).into(),
        }
    }

    /// Returns the inclusive range of tokens that the span touches, or `None` if there are none.
    pub fn token_range(&self) -> Option<(Token, Token)> {
        let first = self.start.floor().first_token()?;
        let last = match self.end.ceiling() {
            PartitionBound::Min => return None,
            PartitionBound::Before(token) => Token(token.0.checked_sub(1)?),
            PartitionBound::AtKey(key) | PartitionBound::AfterKey(key) => key.token,
            PartitionBound::After(token) => token,
            PartitionBound::Max => Token(i64::MAX),
        };
        (first <= last).then_some((first, last))
    }

    /// Sorts `spans`, removes empty ones, and joins those that overlap or share a bound.
    pub fn normalize(spans: impl IntoIterator<Item = TableSpan>) -> Vec<TableSpan> {
        let mut spans: Vec<TableSpan> =
            spans.into_iter().filter(|span| span.start < span.end).collect();
        spans.sort();
        spans.dedup_by(|next, previous| {
            let is_joined = next.start <= previous.end;
            if is_joined && next.end > previous.end {
                previous.end = next.end.clone();
            }
            is_joined
        });
        spans
    }

    /// Returns the parts of sorted, disjoint `spans` that lie after `bound`.
    pub fn after(spans: &[TableSpan], bound: &SpanBound) -> Vec<TableSpan> {
        let remaining = spans.iter().filter(|span| span.end > *bound);
        let clip = |span: &TableSpan| TableSpan {
            start: bound.max(&span.start).clone(),
            end: span.end.clone(),
        };
        remaining.map(clip).collect()
    }

    /// Checks that `spans` are non-empty, sorted and disjoint. Neighbors may share a bound.
    pub fn validate(spans: &[TableSpan]) -> Result<()> {
        let is_ordered = |pair: &[TableSpan]| matches!(pair, [a, b] if a.end <= b.start);
        if spans.iter().all(|span| span.start < span.end) && spans.windows(2).all(is_ordered) {
            return Ok(());
        }
        Err(Error::invalid("spans must be non-empty, ascending and disjoint"))
    }

    /// Returns the positions that the span includes of a partition that it touches, or `None` if
    /// that is the whole partition.
    pub(crate) fn slice(&self, key: &PartitionKey) -> Option<PositionRange> {
        let inside = |bound: &SpanBound| match bound {
            SpanBound::Position(own_key, position) if own_key == key => Some(position.clone()),
            _ => None,
        };
        let start = inside(&self.start);
        let end = inside(&self.end);
        if start.is_none() && end.is_none() {
            return None;
        }
        let full = PositionRange::full();
        let start = start.unwrap_or_else(|| full.start.clone());
        let end = end.unwrap_or_else(|| full.end.clone());
        Some(full.intersect(&PositionRange { start, end }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns bounds of every kind, in ascending order.
    fn bounds() -> Vec<SpanBound> {
        let key = PartitionKey { token: Token(3), key: Slice::copy(b"k") };
        vec![
            PartitionBound::Min.into(),
            PartitionBound::Before(Token(3)).into(),
            PartitionBound::AtKey(key.clone()).into(),
            SpanBound::Position(key.clone(), Slice::copy(b"a")),
            SpanBound::Position(key.clone(), Slice::copy(b"b")),
            PartitionBound::AfterKey(key).into(),
            PartitionBound::After(Token(3)).into(),
            PartitionBound::Max.into(),
        ]
    }

    fn span(start: usize, end: usize) -> TableSpan {
        TableSpan { start: bounds()[start].clone(), end: bounds()[end].clone() }
    }

    #[test]
    fn bounds_are_ordered_and_round_trip() {
        for (index, bound) in bounds().iter().enumerate() {
            for (other_index, other) in bounds().iter().enumerate() {
                assert_eq!(bound.cmp(other), index.cmp(&other_index));
            }
            let bytes = minicbor::to_vec(bound).unwrap();
            assert_eq!(minicbor::decode::<SpanBound>(&bytes).unwrap(), *bound);
            assert!(minicbor::decode::<SpanBound>(&bytes[..bytes.len() - 1]).is_err());
        }
    }

    #[test]
    fn normalize_sorts_and_joins() {
        let spans =
            TableSpan::normalize([span(4, 7), span(5, 6), span(3, 3), span(1, 2), span(0, 1)]);
        assert_eq!(spans, [span(0, 2), span(4, 7)]);
        assert_eq!(TableSpan::after(&spans, &bounds()[1]), [span(1, 2), span(4, 7)]);
        assert_eq!(TableSpan::after(&spans, &bounds()[2]), [span(4, 7)]);
        assert!(TableSpan::validate(&spans).is_ok());
        assert!(TableSpan::validate(&[span(0, 3), span(2, 4)]).is_err());
    }

    #[test]
    fn token_range_includes_partly_covered_tokens() {
        assert_eq!(span(3, 4).token_range(), Some((Token(3), Token(3))));
        assert_eq!(span(0, 1).token_range(), Some((Token(i64::MIN), Token(2))));
        assert_eq!(span(6, 7).token_range(), Some((Token(4), Token(i64::MAX))));
    }
}
