//! The conditions that each kind of index serves.

use cql_lite::types::CqlType;
use helenus_filter::LikeKind;

use super::{Index, IndexClass, IndexTarget};
use crate::Column;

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
        let is_tokenizing = || self.analyzer().is_tokenizing();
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
