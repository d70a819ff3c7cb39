//! SELECT.

use super::cursor::{BRACES, PARENTHESES, ParseResult, Parser, SQUARE_BRACKETS};
use super::term::chain;
use crate::ast::{
    AliasedSelector, ArithmeticOperator, CellInfo, CellInfoKind, Direction, FunctionCall, Negate,
    Ordering, PathStep, ScanLimit, Select, Selection, Selector, SelectorPath, Sequence, TypeHint,
};
use crate::lexer::{Keyword, Symbol, TokenKind};

impl Parser<'_> {
    /// Parses `SELECT …`, starting at the keyword.
    pub(super) fn select(&mut self) -> ParseResult<Select> {
        self.advance();
        let json = self.take_modifier(Keyword::Json);
        let distinct = self.take_modifier(Keyword::Distinct);
        let selection = self.selection()?;
        let mut table = None;
        if !self.at_end_of_constants(&selection) {
            self.expect(Keyword::From)?;
            table = Some(self.table_name()?);
        }
        let mut select = Select { json, distinct, selection, table, ..Select::default() };
        if select.table.is_none() {
            select.limit = self.optional(Keyword::Limit, Self::integer_or_marker)?;
            return Ok(select);
        }
        self.filters_and_groups(&mut select)?;
        let checkpoint = self.checkpoint();
        self.ordering_and_limits(&mut select, true)?;
        let is_expression = |ordering: &Ordering| !matches!(ordering.selector, Selector::Column(_));
        if !select.allow_filtering && select.order_by.iter().any(is_expression) {
            // Parse with Cassandra's grammar, to report its syntax error.
            self.restore(checkpoint);
            self.ordering_and_limits(&mut select, false)?;
        }
        if self.eat(Keyword::With) {
            self.and_separated(|parser| parser.index_hint(&mut select))?;
        }
        if self.at_bypass_cache() {
            self.skip(2);
            select.bypass_cache = true;
        }
        select.timeout = self.timeout_after(Keyword::Using)?;
        if select.timeout.is_none() && select.allow_filtering && self.eat(Keyword::Using) {
            select.scan_limit = Some(self.scan_limit()?);
            select.timeout = self.timeout_after(Keyword::And)?;
        }
        Ok(select)
    }

    /// Returns whether `selection` needs no `FROM`, and has none.
    fn at_end_of_constants(&mut self, selection: &Selection) -> bool {
        let is_at_end =
            self.at(TokenKind::End) || self.at(Symbol::Semicolon) || self.at(Keyword::Limit);
        is_at_end && !self.in_transaction && !selection.names_columns()
    }

    fn at_bypass_cache(&mut self) -> bool {
        self.nth_at_word(0, "bypass") && self.nth_at_word(1, "cache")
    }

    /// Returns whether a final clause of SELECT that Cassandra 5 lacks is next.
    pub(super) fn at_select_extension(&mut self) -> bool {
        match self.peek().kind {
            TokenKind::Keyword(Keyword::Using) => self.nth_at_word(1, "timeout"),
            TokenKind::Keyword(Keyword::With) => {
                self.nth_at_word(1, "included_indexes") || self.nth_at_word(1, "excluded_indexes")
            }
            _ => self.at_bypass_cache(),
        }
    }

    /// Parses `included_indexes = {…}` or `excluded_indexes = {…}`.
    fn index_hint(&mut self, select: &mut Select) -> ParseResult<()> {
        let property = self.identifier()?;
        let name = property.as_str();
        let hint = match name {
            "included_indexes" => &mut select.included_indexes,
            "excluded_indexes" => &mut select.excluded_indexes,
            _ => {
                return self
                    .semantic_error(property.position, format!("Unknown property '{name}'"));
            }
        };
        if hint.is_some() {
            let message = format!("Multiple definitions for property '{name}'");
            return self.semantic_error(property.position, message);
        }
        self.expect(Symbol::Equal)?;
        *hint = Some(self.bracketed(BRACES, Self::index_name)?);
        Ok(())
    }

    /// Parses the clauses from `ORDER BY` to `ALLOW FILTERING`.
    fn ordering_and_limits(&mut self, select: &mut Select, is_extended: bool) -> ParseResult<()> {
        if self.eat_keywords(&[Keyword::Order, Keyword::By])? {
            select.order_by = self.comma_separated(|parser| parser.ordering(is_extended))?;
        }
        if self.eat_keywords(&[Keyword::Per, Keyword::Partition, Keyword::Limit])? {
            select.per_partition_limit = Some(self.integer_or_marker()?);
        }
        select.limit = self.optional(Keyword::Limit, Self::integer_or_marker)?;
        select.allow_filtering = self.eat_keywords(&[Keyword::Allow, Keyword::Filtering])?;
        Ok(())
    }

    /// Parses what follows `USING`.
    fn scan_limit(&mut self) -> ParseResult<ScanLimit> {
        let limit = if self.eat_keywords(&[Keyword::Time, Keyword::Limit])? {
            ScanLimit::Time
        } else if self.eat_word("sample") {
            ScanLimit::Sample
        } else {
            return self.mismatch("SAMPLE, TIME LIMIT or TIMEOUT");
        };
        self.literal_or_marker().map(limit)
    }

    /// Consumes `JSON` or `DISTINCT`, unless the following token shows that it is a column name.
    fn take_modifier(&mut self, keyword: Keyword) -> bool {
        if !self.at(keyword) {
            return false;
        }
        let is_column = match self.peek_at(1).kind {
            TokenKind::End | TokenKind::Keyword(Keyword::From) => true,
            TokenKind::Keyword(Keyword::As) => self.alias_follows(1),
            TokenKind::Symbol(symbol) => matches!(
                symbol,
                Symbol::Comma | Symbol::Dot | Symbol::Plus | Symbol::Slash | Symbol::Percent
            ),
            _ => false,
        };
        if !is_column {
            self.advance();
        }
        !is_column
    }

    /// Returns whether the `AS` at `distance` introduces an alias or a CAST type, rather than being
    /// a column name.
    fn alias_follows(&mut self, distance: usize) -> bool {
        Self::is_identifier(self.peek_at(distance + 1).kind)
            && (self.nth_at(distance + 2, Keyword::From)
                || self.nth_at(distance + 2, Symbol::Comma)
                || self.nth_at(distance + 2, Symbol::CloseParen))
    }

    /// Parses `*` or a list of selectors.
    pub(super) fn selection(&mut self) -> ParseResult<Selection> {
        if self.eat(Symbol::Star) {
            return Ok(Selection::All);
        }
        self.comma_separated(|parser| {
            let selector = parser.selector()?;
            let alias = parser.optional(Keyword::As, Self::identifier)?;
            Ok(AliasedSelector { selector, alias })
        })
        .map(Selection::List)
    }

    fn ordering(&mut self, is_extended: bool) -> ParseResult<Ordering> {
        use Symbol::{Dot, Minus, OpenBracket, OpenParen, Percent, Plus, Slash, Star};
        let is_bm25 = self.at_search_function("bm25");
        if is_bm25 || self.at_search_function("ann") {
            let (column, query) = self.search_function()?;
            let selector = Selector::Column(column);
            let (ann_of, bm25_of, default) = if is_bm25 {
                (None, Some(query), Direction::Descending)
            } else {
                (Some(query), None, Direction::Ascending)
            };
            return Ok(Ordering { selector, ann_of, bm25_of, direction: self.direction(default) });
        }
        let is_expression = if Self::is_identifier(self.peek().kind) {
            let operators = [OpenParen, OpenBracket, Dot, Plus, Minus, Star, Slash, Percent];
            operators.into_iter().any(|symbol| self.nth_at(1, symbol))
        } else {
            self.at(OpenParen) || self.at(Minus) || self.nth_at(1, OpenParen)
        };
        let marker_count = self.marker_count();
        let selector = if is_extended && is_expression {
            self.selector()?
        } else {
            Selector::Column(self.column()?)
        };
        if self.marker_count() != marker_count {
            let message = "Bind markers are not supported in ORDER BY; order by an alias instead";
            return self.semantic_error(selector.position(), message.to_owned());
        }
        let has_vector = self.eat_keywords(&[Keyword::Ann, Keyword::Of])?;
        let ann_of = if has_vector { Some(self.term()?) } else { None };
        let direction = self.direction(Direction::Ascending);
        Ok(Ordering { selector, ann_of, bm25_of: None, direction })
    }

    fn direction(&mut self, default: Direction) -> Direction {
        if self.eat(Keyword::Desc) {
            Direction::Descending
        } else if self.eat(Keyword::Asc) {
            Direction::Ascending
        } else {
            default
        }
    }

    /// Parses a selector expression.
    pub(super) fn selector(&mut self) -> ParseResult<Selector> {
        self.nested(|parser| {
            let (first, rest) = parser.chained(Self::selector_product, |parser| {
                let operator = match parser.peek().kind {
                    TokenKind::Symbol(Symbol::Plus) => ArithmeticOperator::Add,
                    TokenKind::Symbol(Symbol::Minus) => ArithmeticOperator::Subtract,
                    _ => return Ok(None),
                };
                parser.arithmetic_step(operator, Self::selector_product).map(Some)
            })?;
            Ok(chain(first, rest, Selector::Arithmetic))
        })
    }

    fn selector_product(&mut self) -> ParseResult<Selector> {
        self.product_of(Self::signed_selector, Selector::Arithmetic)
    }

    fn signed_selector(&mut self) -> ParseResult<Selector> {
        if self.at(Symbol::Minus) {
            let position = self.advance().position;
            let operand = self.nested(Self::signed_selector)?;
            return Ok(Selector::Negate(Box::new(Negate { operand, position })));
        }
        let (base, steps) = self.chained(Self::simple_selector, Self::path_step)?;
        if steps.is_empty() {
            return Ok(base);
        }
        Ok(Selector::Path(SelectorPath { base: Box::new(base), steps }))
    }

    /// Parses an optional `.field` or `[key]`.
    pub(super) fn path_step(&mut self) -> ParseResult<Option<PathStep>> {
        if self.eat(Symbol::Dot) {
            return Ok(Some(PathStep::Field(self.identifier()?)));
        }
        if !self.eat(Symbol::OpenBracket) {
            return Ok(None);
        }
        let step = self.sub_selection()?;
        self.expect(Symbol::CloseBracket)?;
        Ok(Some(step))
    }

    fn sub_selection(&mut self) -> ParseResult<PathStep> {
        if self.eat(Symbol::Range) {
            return Ok(PathStep::Slice(None, Some(self.term()?)));
        }
        let first = self.term()?;
        if !self.eat(Symbol::Range) {
            return Ok(PathStep::Element(first));
        }
        let last = if self.at(Symbol::CloseBracket) { None } else { Some(self.term()?) };
        Ok(PathStep::Slice(Some(first), last))
    }

    fn simple_selector(&mut self) -> ParseResult<Selector> {
        let next = self.peek();
        match next.kind {
            TokenKind::Symbol(Symbol::Question | Symbol::Colon)
            | TokenKind::Keyword(Keyword::Null) => self.simple_term().map(Selector::Term),
            kind if Self::begins_literal(kind) => self.simple_term().map(Selector::Term),
            TokenKind::Symbol(Symbol::OpenParen) => self.parenthesized_selector(),
            TokenKind::Symbol(Symbol::OpenBracket) => {
                let elements = self.bracketed(SQUARE_BRACKETS, Self::selector)?;
                Ok(Selector::List(Sequence { elements, position: next.position }))
            }
            TokenKind::Symbol(Symbol::OpenBrace) => {
                self.set_or_map(Self::selector, Selector::Set, Selector::MapOrUdt)
            }
            TokenKind::Keyword(keyword) if self.nth_at(1, Symbol::OpenParen) => {
                self.keyword_function(keyword)
            }
            _ => self.column_or_function(),
        }
    }

    fn column_or_function(&mut self) -> ParseResult<Selector> {
        if let Ok(length) = self.function_name_length() {
            let name = self.take_function_name(length);
            let arguments = self.bracketed(PARENTHESES, Self::selector)?;
            return Ok(Selector::Function(Box::new(FunctionCall { name, arguments })));
        }
        self.identifier().map(Selector::Column)
    }

    /// Parses a call that starts with `keyword`, which may name a function with special syntax.
    fn keyword_function(&mut self, keyword: Keyword) -> ParseResult<Selector> {
        let kind = match keyword {
            Keyword::Count if self.nth_at(2, Symbol::Star) => {
                let position = self.advance().position;
                self.skip(2);
                self.expect(Symbol::CloseParen)?;
                return Ok(Selector::CountRows(position));
            }
            Keyword::Cast => return self.cast(Self::selector).map(Selector::Cast),
            Keyword::WriteTime => CellInfoKind::WriteTime,
            Keyword::MaxWriteTime => CellInfoKind::MaxWriteTime,
            Keyword::Ttl => CellInfoKind::Ttl,
            _ => return self.column_or_function(),
        };
        let position = self.advance().position;
        self.advance();
        let (column, path) = self.chained(Self::identifier, Self::path_step)?;
        self.expect(Symbol::CloseParen)?;
        Ok(Selector::CellInfo(Box::new(CellInfo { kind, column, path, position })))
    }

    /// Parses a type hint, a tuple or a parenthesized expression.
    fn parenthesized_selector(&mut self) -> ParseResult<Selector> {
        let position = self.position();
        let checkpoint = self.checkpoint();
        if let Some(type_name) = self.parenthesized_type() {
            if self.begins_simple_selector() {
                let selector = self.nested(Self::simple_selector)?;
                let hint = TypeHint { type_name, operand: selector, position };
                return Ok(Selector::TypeHint(Box::new(hint)));
            }
            self.restore(checkpoint);
        }
        let elements = self.parenthesized(Self::selector)?;
        Ok(Selector::Parenthesized(Sequence { elements, position }))
    }

    /// Returns whether the next token can start the operand of a type hint.
    fn begins_simple_selector(&mut self) -> bool {
        match self.peek().kind {
            TokenKind::Keyword(Keyword::As) => !self.alias_follows(0),
            TokenKind::Keyword(Keyword::Per) => !self.nth_at(1, Keyword::Partition),
            TokenKind::Keyword(Keyword::Null | Keyword::Token) => true,
            TokenKind::Symbol(Symbol::Colon) => Self::is_identifier(self.peek_at(1).kind),
            TokenKind::Symbol(symbol) => matches!(
                symbol,
                Symbol::OpenParen | Symbol::OpenBracket | Symbol::OpenBrace | Symbol::Question
            ),
            TokenKind::Keyword(Keyword::Between) if self.allows_extended_filters => false,
            _ if self.at_bypass_cache() || self.at_extended_filter() => false,
            kind => Self::begins_literal(kind) || Self::is_identifier(kind),
        }
    }
}
