//! The parts of a row filter that contain `OR`.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use cql_lite::ast::BooleanExpression::{self, And, Leaf, Or};
use cql_lite::types::codec::read_count;
use helenus_platform::codec::{CodecError, Put, Reader};
use helenus_platform::meter::Meter;
use helenus_storage::Result;
use helenus_storage::index::IndexedRow;

use crate::codec::DecodedColumns;
use crate::predicate::Predicate;

/// Maximum depth of a decoded expression. The parser's limit keeps a valid one below 40.
const DEPTH_MAX: usize = 64;

/// The kinds of column that a disjunction reads, apart from the partition key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// At most the static row.
    Partition,
    /// Only the clustered row.
    Row,
    /// Both rows. Storage never passes them together, so only the query layer evaluates it.
    RowAndStatic,
}

/// A filter's results on a partition's static row, kept while it tests the other rows.
///
/// It holds the result of each static predicate that shares an `OR` with a predicate on rows.
#[derive(Debug, Default)]
pub struct StaticMatches(pub(crate) Vec<bool>);

/// One conjunct of a filter that has alternatives. It never yields an index lookup.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Disjunction {
    pub(crate) expression: BooleanExpression<Predicate>,
    pub(crate) scope: Scope,
}

impl Disjunction {
    pub(crate) fn new(expression: BooleanExpression<Predicate>) -> Disjunction {
        let scope = if expression.leaves().all(Predicate::is_partition_level) {
            Scope::Partition
        } else if expression.leaves().any(Predicate::is_static) {
            Scope::RowAndStatic
        } else {
            Scope::Row
        };
        Disjunction { expression, scope }
    }
}

/// Tests `row`, and takes the result of each static predicate from `static_matches`. It evaluates
/// every operand, to stay in step with them.
pub(crate) fn matches_with_static(
    expression: &BooleanExpression<Predicate>,
    row: IndexedRow<'_>,
    static_matches: &mut std::slice::Iter<'_, bool>,
    meter: &Meter,
) -> Result<bool> {
    let (operands, required) = match expression {
        Leaf(predicate) if predicate.is_static() => {
            let is_match = static_matches.next();
            debug_assert!(is_match.is_some(), "a partition is tested before its rows");
            return Ok(is_match == Some(&true));
        }
        Leaf(predicate) => return predicate.matches(row, meter),
        And(operands) => (operands, operands.len()),
        Or(operands) => (operands, 1),
    };
    let mut matching = 0;
    for operand in operands {
        matching += usize::from(matches_with_static(operand, row, static_matches, meter)?);
    }
    Ok(matching >= required)
}

/// Returns an expression that holds on some replica if `expression` holds for the reconciled row,
/// or `None` if replicas must not test it at all.
pub(crate) fn relax(
    expression: &BooleanExpression<Predicate>,
) -> Option<BooleanExpression<Predicate>> {
    match expression {
        // The replica that has the static cell may lack the row.
        Leaf(predicate) if predicate.is_static() || predicate.needs_reconciled_row() => None,
        Leaf(predicate) => Some(Leaf(predicate.relax().unwrap_or_else(|| predicate.clone()))),
        // Each operand may hold on a different replica.
        And(operands) => operands.iter().find_map(relax),
        Or(operands) => operands.iter().map(relax).collect::<Option<_>>().map(Or),
    }
}

pub(crate) fn encode(expression: &BooleanExpression<Predicate>, out: &mut Vec<u8>) {
    match expression {
        Leaf(predicate) => {
            out.put_u8(0);
            predicate.encode(out);
        }
        And(operands) | Or(operands) => {
            out.put_u8(if matches!(expression, And(_)) { 1 } else { 2 });
            out.put_varint(operands.len() as u64);
            for operand in operands {
                encode(operand, out);
            }
        }
    }
}

/// Decodes a count and that many expressions, which lie inside `depth` others.
pub(crate) fn decode_list<'a>(
    reader: &mut Reader<'a>,
    columns: &mut DecodedColumns<'a>,
    depth: usize,
) -> Result<Vec<BooleanExpression<Predicate>>, CodecError> {
    let count = read_count(reader)?;
    if count == 0 || depth == DEPTH_MAX {
        return Err(reader.error("at least one expression, within the nesting limit"));
    }
    let mut expressions = Vec::new();
    for _ in 0..count {
        expressions.push(match reader.u8()? {
            0 => Leaf(Predicate::decode(reader, columns)?),
            1 => And(decode_list(reader, columns, depth + 1)?),
            2 => Or(decode_list(reader, columns, depth + 1)?),
            _ => return Err(reader.error("an expression")),
        });
    }
    Ok(expressions)
}
