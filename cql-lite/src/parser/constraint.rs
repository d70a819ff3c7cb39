//! The `CHECK` clause of a column.

use super::cursor::{PARENTHESES, ParseResult, Parser};
use crate::ast::{ColumnConstraint, CompareOperator, Literal, Term};
use crate::lexer::{Keyword, Symbol};

impl Parser<'_> {
    /// Parses an optional `CHECK constraint AND …`.
    pub(super) fn column_constraints(&mut self) -> ParseResult<Vec<ColumnConstraint>> {
        if !self.eat_word("check") {
            return Ok(Vec::new());
        }
        self.and_separated(Self::column_constraint)
    }

    fn column_constraint(&mut self) -> ParseResult<ColumnConstraint> {
        if self.eat_keywords(&[Keyword::Not, Keyword::Null])? {
            return Ok(ColumnConstraint::NotNull);
        }
        let name = self.identifier()?;
        if let Some((operator, value)) = self.constraint_comparison()? {
            return Ok(ColumnConstraint::Compare { column: name, operator, value });
        }
        let mut arguments = Vec::new();
        if self.at(Symbol::OpenParen) {
            arguments = self.bracketed(PARENTHESES, Self::constraint_argument)?;
        }
        let comparison = self.constraint_comparison()?;
        Ok(ColumnConstraint::Function { name, arguments, comparison })
    }

    fn constraint_argument(&mut self) -> ParseResult<Literal> {
        if let Some(literal) = self.literal() {
            return Ok(literal);
        }
        let position = self.position();
        let message = "The arguments of a constraint function must be constants; it applies to \
                       its column implicitly, as in LENGTH() < 10";
        self.semantic_error(position, message.to_owned())
    }

    fn constraint_comparison(&mut self) -> ParseResult<Option<(CompareOperator, Term)>> {
        let Some(operator) = self.compare_operator() else {
            return Ok(None);
        };
        Ok(Some((operator, self.nested(Self::simple_term)?)))
    }
}
