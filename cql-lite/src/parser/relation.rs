//! WHERE and IF clauses.

use super::cursor::{PARENTHESES, ParseResult, Parser};
use crate::ast::{
    ColumnPart, CompareOperator, Condition, Identifier, IfClause, InValues, Predicate, Relation,
    RelationTarget, Term,
};
use crate::lexer::{Keyword, Symbol, TokenKind};

impl Parser<'_> {
    /// Parses relations joined by AND.
    pub(super) fn relations(&mut self) -> ParseResult<Vec<Relation>> {
        self.and_separated(Self::relation_or_custom_expression)
    }

    pub(super) fn relation_or_custom_expression(&mut self) -> ParseResult<Relation> {
        if self.at_custom_expression() {
            return self.custom_expression();
        }
        self.relation()
    }

    /// Returns whether the parenthesis that is next opens a tuple of columns.
    pub(super) fn opens_column_tuple(&mut self) -> bool {
        Self::is_column(self.peek_at(1).kind)
            && (self.nth_at(2, Symbol::Comma) || self.nth_at(2, Symbol::CloseParen))
    }

    /// Returns whether `expr(` is next. Cassandra lexes it as a single token.
    fn at_custom_expression(&mut self) -> bool {
        let word = self.peek();
        let paren = self.peek_at(1);
        word.kind == TokenKind::Identifier
            && paren.kind == Symbol::OpenParen.into()
            && word.end == paren.start
            && word.source(self.input()) == "expr"
    }

    fn custom_expression(&mut self) -> ParseResult<Relation> {
        let position = self.advance().position;
        self.advance();
        let index = self.index_name()?;
        self.expect(Symbol::Comma)?;
        let value = self.term()?;
        self.expect(Symbol::CloseParen)?;
        Ok(Relation::CustomIndex { index, value, position })
    }

    fn relation(&mut self) -> ParseResult<Relation> {
        let next = self.peek();
        match next.kind {
            TokenKind::Keyword(Keyword::Token) => self.token_relation(),
            TokenKind::Symbol(Symbol::OpenParen) => {
                if self.opens_column_tuple() {
                    return self.tuple_relation();
                }
                self.advance();
                let relation = self.nested(Self::relation)?;
                self.expect(Symbol::CloseParen)?;
                Ok(relation)
            }
            _ if self.at_search_function("bm25") => self.bm25_relation(),
            kind if Self::is_column(kind) && self.nth_at(1, Symbol::Colon) => {
                let target = RelationTarget::Column(self.column()?);
                self.advance();
                Ok(Relation::Predicate { target, predicate: Predicate::MatchesAll(self.term()?) })
            }
            kind if Self::is_column(kind) => self.column_relation(),
            _ => self.no_viable_alternative(),
        }
    }

    /// Returns whether `name(` is next, where the name is in lower case.
    pub(super) fn at_search_function(&mut self, name: &str) -> bool {
        let token = self.peek();
        self.nth_at(1, Symbol::OpenParen) && token.source(self.input()).eq_ignore_ascii_case(name)
    }

    /// Parses `name(column, term)`.
    pub(super) fn search_function(&mut self) -> ParseResult<(Identifier, Term)> {
        self.skip(2);
        let column = self.column()?;
        self.expect(Symbol::Comma)?;
        let query = self.term()?;
        self.expect(Symbol::CloseParen)?;
        Ok((column, query))
    }

    fn bm25_relation(&mut self) -> ParseResult<Relation> {
        let (column, query) = self.search_function()?;
        let position = self.position();
        let is_zero = |term| matches!(term, Term::Literal(bound) if bound.text.parse() == Ok(0.0));
        if !(self.eat(Symbol::Greater) && is_zero(self.term()?)) {
            let message = "A restriction of BM25 must be `> 0`, because scores depend on the data";
            return self.semantic_error(position, message.to_owned());
        }
        let target = RelationTarget::Column(column);
        Ok(Relation::Predicate { target, predicate: Predicate::MatchesAny(query) })
    }

    fn column_relation(&mut self) -> ParseResult<Relation> {
        if self.nth_at(1, Symbol::OpenBracket) {
            let column = self.column()?;
            self.advance();
            let key = self.term()?;
            self.expect(Symbol::CloseBracket)?;
            let predicate = self.comparison(Self::term)?;
            let target = RelationTarget::Element { column, key };
            return Ok(Relation::Predicate { target, predicate });
        }
        let begins_predicate = match self.peek_at(1).kind {
            TokenKind::Symbol(symbol) => compare_operator(symbol).is_some(),
            TokenKind::Keyword(Keyword::Not) => {
                self.nth_at(2, Keyword::In) || self.nth_at(2, Keyword::Contains)
            }
            TokenKind::Keyword(keyword) => matches!(
                keyword,
                Keyword::In | Keyword::Contains | Keyword::Like | Keyword::Between | Keyword::Is
            ),
            _ => false,
        };
        if !begins_predicate {
            return self.no_viable_alternative_at(1);
        }
        let target = RelationTarget::Column(self.column()?);
        Ok(Relation::Predicate { target, predicate: self.column_predicate()? })
    }

    /// Parses the predicate that follows a column.
    pub(super) fn column_predicate(&mut self) -> ParseResult<Predicate> {
        if let Some(predicate) = self.condition_predicate()? {
            return Ok(predicate);
        }
        if self.eat(Keyword::Like) {
            return self.term().map(Predicate::Like);
        }
        if self.eat(Keyword::Between) {
            return self.between(Self::term);
        }
        if self.eat(Keyword::Not) {
            return self.negated_predicate();
        }
        if !self.eat(Keyword::Is) {
            return self.no_viable_alternative();
        }
        if self.allows_extended_filters && self.eat(Keyword::Null) {
            return Ok(Predicate::IsNull);
        }
        self.expect_all(&[Keyword::Not, Keyword::Null])?;
        Ok(Predicate::IsNotNull)
    }

    /// Parses an optional comparison, IN or CONTAINS predicate.
    fn condition_predicate(&mut self) -> ParseResult<Option<Predicate>> {
        if let Some(operator) = self.compare_operator() {
            return Ok(Some(Predicate::Compare { operator, value: self.term()? }));
        }
        if self.eat(Keyword::In) {
            return self.in_values().map(|values| Some(Predicate::In(values)));
        }
        if self.eat(Keyword::Contains) {
            if self.eat_contains_key() {
                return Ok(Some(Predicate::ContainsKey(self.term()?)));
            }
            return Ok(Some(Predicate::Contains(self.term()?)));
        }
        Ok(None)
    }

    /// Parses the IN or CONTAINS predicate after NOT.
    fn negated_predicate(&mut self) -> ParseResult<Predicate> {
        if self.eat(Keyword::In) {
            return self.in_values().map(Predicate::NotIn);
        }
        self.expect(Keyword::Contains)?;
        if self.eat_contains_key() {
            return self.term().map(Predicate::NotContainsKey);
        }
        self.term().map(Predicate::NotContains)
    }

    /// Consumes the KEY after CONTAINS, unless it is the keyspace of a function.
    fn eat_contains_key(&mut self) -> bool {
        !self.nth_at(1, Symbol::Dot) && self.eat(Keyword::Key)
    }

    /// Parses the bounds after BETWEEN.
    fn between(&mut self, value: fn(&mut Self) -> ParseResult<Term>) -> ParseResult<Predicate> {
        let low = value(self)?;
        self.expect(Keyword::And)?;
        Ok(Predicate::Between { low, high: value(self)? })
    }

    fn comparison(&mut self, value: fn(&mut Self) -> ParseResult<Term>) -> ParseResult<Predicate> {
        let Some(operator) = self.compare_operator() else { return self.no_viable_alternative() };
        Ok(Predicate::Compare { operator, value: value(self)? })
    }

    /// Parses the values after IN for a single column.
    fn in_values(&mut self) -> ParseResult<InValues> {
        if let Some(marker) = self.marker()? {
            return Ok(InValues::Marker(marker));
        }
        if !self.at(Symbol::OpenParen) {
            return self.no_viable_alternative();
        }
        Ok(InValues::List(self.bracketed(PARENTHESES, Self::term)?))
    }

    fn token_relation(&mut self) -> ParseResult<Relation> {
        let position = self.advance().position;
        let columns = self.parenthesized(Self::column)?;
        let target = RelationTarget::Token { columns, position };
        let rule = if self.eat(Keyword::Between) { Self::between } else { Self::comparison };
        let predicate = rule(self, Self::term)?;
        Ok(Relation::Predicate { target, predicate })
    }

    fn tuple_relation(&mut self) -> ParseResult<Relation> {
        let position = self.position();
        let columns = self.parenthesized(Self::column)?;
        let target = RelationTarget::Tuple { columns, position };
        let predicate = if self.eat(Keyword::In) {
            Predicate::In(self.tuple_in_values()?)
        } else if self.eat_keywords(&[Keyword::Not, Keyword::In])? {
            Predicate::NotIn(self.tuple_in_values()?)
        } else if self.eat(Keyword::Between) {
            self.between(Self::tuple_or_marker)?
        } else {
            self.comparison(Self::tuple_or_marker)?
        };
        Ok(Relation::Predicate { target, predicate })
    }

    fn tuple_or_marker(&mut self) -> ParseResult<Term> {
        if let Some(marker) = self.marker()? {
            return Ok(Term::Marker(marker));
        }
        if !self.at(Symbol::OpenParen) {
            return self.no_viable_alternative();
        }
        Ok(Term::Tuple(self.tuple()?))
    }

    /// Parses the values after IN for a tuple of columns: either all tuples or all markers.
    fn tuple_in_values(&mut self) -> ParseResult<InValues> {
        if let Some(marker) = self.marker()? {
            return Ok(InValues::Marker(marker));
        }
        if !self.eat(Symbol::OpenParen) {
            return self.no_viable_alternative();
        }
        if self.eat(Symbol::CloseParen) {
            return Ok(InValues::List(Vec::new()));
        }
        let expects_tuples = self.at(Symbol::OpenParen);
        let values = self.comma_separated(|parser| {
            if parser.at(Symbol::OpenParen) == expects_tuples {
                parser.tuple_or_marker()
            } else {
                parser.no_viable_alternative()
            }
        })?;
        self.expect(Symbol::CloseParen)?;
        Ok(InValues::List(values))
    }

    /// Consumes a comparison operator if one is next.
    pub(super) fn compare_operator(&mut self) -> Option<CompareOperator> {
        let TokenKind::Symbol(symbol) = self.peek().kind else { return None };
        let operator = compare_operator(symbol)?;
        self.advance();
        Some(operator)
    }

    /// Parses an optional `IF EXISTS` or `IF condition AND …`.
    pub(super) fn if_clause(&mut self) -> ParseResult<Option<IfClause>> {
        if !self.eat(Keyword::If) {
            return Ok(None);
        }
        // A column may be named `exists`.
        if self.at(Keyword::Exists) && !self.next_is_condition_column() {
            self.advance();
            return Ok(Some(IfClause::Exists));
        }
        Ok(Some(IfClause::Conditions(self.and_separated(Self::condition)?)))
    }

    fn next_is_condition_column(&mut self) -> bool {
        match self.peek_at(1).kind {
            TokenKind::Symbol(Symbol::OpenBracket | Symbol::Dot) => true,
            TokenKind::Symbol(symbol) => compare_operator(symbol).is_some(),
            TokenKind::Keyword(keyword) => matches!(keyword, Keyword::In | Keyword::Contains),
            _ => false,
        }
    }

    /// Parses the optional `[key]` or `.field` after a column.
    pub(super) fn column_part(&mut self) -> ParseResult<ColumnPart> {
        if self.eat(Symbol::OpenBracket) {
            let key = self.term()?;
            self.expect(Symbol::CloseBracket)?;
            return Ok(ColumnPart::Element(key));
        }
        if self.eat(Symbol::Dot) {
            return self.identifier().map(ColumnPart::Field);
        }
        Ok(ColumnPart::Whole)
    }

    fn condition(&mut self) -> ParseResult<Condition> {
        let column = self.column()?;
        let part = self.column_part()?;
        let is_contains_on_element = self.at(Keyword::Contains) && part != ColumnPart::Whole;
        let predicate = if is_contains_on_element { None } else { self.condition_predicate()? };
        match predicate {
            Some(predicate) => Ok(Condition { column, part, predicate }),
            None => self.no_viable_alternative(),
        }
    }
}

fn compare_operator(symbol: Symbol) -> Option<CompareOperator> {
    match symbol {
        Symbol::Equal => Some(CompareOperator::Equal),
        Symbol::Less => Some(CompareOperator::Less),
        Symbol::LessOrEqual => Some(CompareOperator::LessOrEqual),
        Symbol::Greater => Some(CompareOperator::Greater),
        Symbol::GreaterOrEqual => Some(CompareOperator::GreaterOrEqual),
        Symbol::NotEqual => Some(CompareOperator::NotEqual),
        _ => None,
    }
}
