//! The WHERE, GROUP BY and HAVING clauses of SELECT.
//!
//! `OR`, `IS NULL` and `HAVING` are valid only if `ALLOW FILTERING` follows. The clauses are first
//! parsed with Cassandra's grammar, so that all other statements keep their meaning and their errors.

use super::cursor::{ParseResult, Parser};
use crate::ast::{BooleanExpression, GroupRelation, Relation, Select};
use crate::lexer::{Keyword, Symbol, TokenKind};

/// Maximum depth of parentheses around conditions. Each level reads its tokens once more.
const CONDITION_NESTING_MAX: usize = 16;

impl Parser<'_> {
    /// Parses the clauses between the table and `ORDER BY`.
    pub(super) fn filters_and_groups(&mut self, select: &mut Select) -> ParseResult<()> {
        let checkpoint = self.checkpoint();
        let result = self.standard_clauses(select);
        if (result.is_ok() && self.at_end_of_filters())
            || !self.query_continues_with(Keyword::Allow)
        {
            return result;
        }
        self.restore(checkpoint);
        self.allows_extended_filters = true;
        let result = self.extended_clauses(select);
        self.allows_extended_filters = false;
        result
    }

    /// Returns whether `OR` or `HAVING` is allowed and next.
    pub(super) fn at_extended_filter(&mut self) -> bool {
        self.allows_extended_filters && (self.at(Keyword::Or) || self.nth_at_word(0, "having"))
    }

    fn at_end_of_filters(&mut self) -> bool {
        match self.peek().kind {
            TokenKind::End | TokenKind::Symbol(Symbol::Semicolon | Symbol::CloseParen) => true,
            TokenKind::Keyword(Keyword::Order | Keyword::Per | Keyword::Limit | Keyword::Allow) => {
                true
            }
            _ => self.at_select_extension() || self.at_end_of_transaction_query(),
        }
    }

    /// Returns whether `keyword` occurs in the rest of the current query.
    pub(super) fn query_continues_with(&mut self, keyword: Keyword) -> bool {
        let checkpoint = self.checkpoint();
        let is_found = loop {
            match self.advance().kind {
                kind if kind == keyword.into() => break true,
                TokenKind::Symbol(Symbol::Semicolon) | TokenKind::End | TokenKind::Invalid => {
                    break false;
                }
                _ if self.at_end_of_transaction_query() => break false,
                _ => {}
            }
        };
        self.restore(checkpoint);
        is_found
    }

    fn standard_clauses(&mut self, select: &mut Select) -> ParseResult<()> {
        select.relations = self.optional(Keyword::Where, Self::relations)?.unwrap_or_default();
        self.group_by(select)
    }

    /// Parses the optional WHERE clause of a view, which may have `OR` and `IS NULL`.
    pub(super) fn view_filter(&mut self) -> ParseResult<Vec<Relation>> {
        self.allows_extended_filters = true;
        let relations = self.extended_where();
        self.allows_extended_filters = false;
        relations
    }

    fn extended_where(&mut self) -> ParseResult<Vec<Relation>> {
        if !self.eat(Keyword::Where) {
            return Ok(Vec::new());
        }
        let expression = self.boolean_expression(
            0,
            |parser| parser.at(Symbol::OpenParen) && !parser.opens_column_tuple(),
            Self::relation_or_custom_expression,
        )?;
        Ok(conjuncts(expression))
    }

    fn extended_clauses(&mut self, select: &mut Select) -> ParseResult<()> {
        select.relations = self.extended_where()?;
        self.group_by(select)?;
        if self.eat_word("having") {
            // An alias stands for a whole selector, so their depths add up.
            let expression = self.enclosing_earlier_clauses(|parser| {
                parser.boolean_expression(
                    0,
                    |parser| parser.at_parenthesized_condition(Self::at_end_of_filters),
                    Self::group_relation,
                )
            })?;
            select.having = Some(Box::new(expression));
        }
        Ok(())
    }

    fn group_by(&mut self, select: &mut Select) -> ParseResult<()> {
        if self.eat_keywords(&[Keyword::Group, Keyword::By])? {
            select.group_by = self.comma_separated(Self::selector)?;
        }
        Ok(())
    }

    fn group_relation(&mut self) -> ParseResult<GroupRelation> {
        let selector = self.selector()?;
        Ok(GroupRelation { selector, predicate: self.column_predicate()? })
    }

    /// Parses leaves joined by `AND` and `OR`, inside `depth` pairs of parentheses. `at_nested` tells
    /// whether a parenthesis is next that is not part of a leaf.
    pub(super) fn boolean_expression<T>(
        &mut self,
        depth: usize,
        at_nested: fn(&mut Self) -> bool,
        leaf: fn(&mut Self) -> ParseResult<T>,
    ) -> ParseResult<BooleanExpression<T>> {
        let operand = |parser: &mut Self| {
            if !at_nested(parser) {
                return leaf(parser).map(BooleanExpression::Leaf);
            }
            let position = parser.advance().position;
            if depth == CONDITION_NESTING_MAX {
                let message = format!(
                    "{position} condition nested too deeply (more than {CONDITION_NESTING_MAX} levels)"
                );
                return parser.semantic_error(position, message);
            }
            let nested =
                parser.nested(|parser| parser.boolean_expression(depth + 1, at_nested, leaf))?;
            parser.expect(Symbol::CloseParen)?;
            Ok(nested)
        };
        let mut alternatives = Vec::new();
        loop {
            alternatives.push(BooleanExpression::all(self.and_separated(operand)?));
            if !self.eat(Keyword::Or) {
                return Ok(BooleanExpression::any(alternatives));
            }
        }
    }
}

fn conjuncts(expression: BooleanExpression<Relation>) -> Vec<Relation> {
    match expression {
        BooleanExpression::Leaf(relation) => vec![relation],
        BooleanExpression::And(operands) => operands.into_iter().flat_map(conjuncts).collect(),
        BooleanExpression::Or(_) => vec![Relation::Disjunction(Box::new(expression))],
    }
}
