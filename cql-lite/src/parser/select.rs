//! SELECT.

use super::cursor::{ParseResult, Parser};
use super::term::chain;
use crate::ast::{
    AliasedSelector, ArithmeticOperator, Cast, CellInfo, CellInfoKind, Direction, FunctionCall,
    MapLiteral, Negate, Ordering, PathStep, ScanLimit, Select, Selection, Selector, SelectorPath,
    Sequence, Term, TypeHint,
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
        let mut select = Select {
            json,
            distinct,
            selection,
            table,
            relations: Vec::new(),
            group_by: Vec::new(),
            having: None,
            order_by: Vec::new(),
            per_partition_limit: None,
            limit: None,
            allow_filtering: false,
            included_indexes: None,
            excluded_indexes: None,
            bypass_cache: false,
            scan_limit: None,
            timeout: None,
        };
        if select.table.is_none() {
            if self.eat(Keyword::Limit) {
                select.limit = Some(self.integer_or_marker()?);
            }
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
            self.advance();
            self.advance();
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
        self.expect(Symbol::OpenBrace)?;
        let mut indexes = Vec::new();
        if !self.at(Symbol::CloseBrace) {
            indexes = self.comma_separated(Self::index_name)?;
        }
        self.expect(Symbol::CloseBrace)?;
        *hint = Some(indexes);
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
        if self.eat(Keyword::Limit) {
            select.limit = Some(self.integer_or_marker()?);
        }
        select.allow_filtering = self.eat_keywords(&[Keyword::Allow, Keyword::Filtering])?;
        Ok(())
    }

    /// Parses what follows `USING`.
    fn scan_limit(&mut self) -> ParseResult<ScanLimit> {
        let limit = if self.eat_keywords(&[Keyword::Time, Keyword::Limit])? {
            ScanLimit::Time
        } else if self.nth_at_word(0, "sample") {
            self.advance();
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
            let alias = if parser.eat(Keyword::As) { Some(parser.identifier()?) } else { None };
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
        let ann_of = if self.eat_keywords(&[Keyword::Ann, Keyword::Of])? {
            Some(self.term()?)
        } else {
            None
        };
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
        if let Some(literal) = self.literal() {
            return Ok(Selector::Term(Term::Literal(literal)));
        }
        if let Some(marker) = self.marker()? {
            return Ok(Selector::Term(Term::Marker(marker)));
        }
        match next.kind {
            TokenKind::Keyword(Keyword::Null) => {
                self.advance();
                Ok(Selector::Term(Term::Null(next.position)))
            }
            TokenKind::Symbol(Symbol::OpenParen) => self.parenthesized_selector(),
            TokenKind::Symbol(Symbol::OpenBracket) => {
                let elements = self.bracketed_selectors(Symbol::CloseBracket)?;
                Ok(Selector::List(Sequence { elements, position: next.position }))
            }
            TokenKind::Symbol(Symbol::OpenBrace) => self.braced_selector(),
            TokenKind::Keyword(keyword) if self.nth_at(1, Symbol::OpenParen) => {
                match self.special_function(keyword)? {
                    Some(selector) => Ok(selector),
                    None => self.column_or_function(),
                }
            }
            _ => self.column_or_function(),
        }
    }

    fn column_or_function(&mut self) -> ParseResult<Selector> {
        if let Ok(length) = self.function_name_length() {
            let name = self.take_function_name(length);
            let arguments = self.bracketed_selectors(Symbol::CloseParen)?;
            return Ok(Selector::Function(Box::new(FunctionCall { name, arguments })));
        }
        self.identifier().map(Selector::Column)
    }

    /// Parses a possibly empty list of selectors, starting at the opening bracket.
    fn bracketed_selectors(&mut self, close: Symbol) -> ParseResult<Vec<Selector>> {
        self.advance();
        if self.eat(close) {
            return Ok(Vec::new());
        }
        let elements = self.comma_separated(Self::selector)?;
        self.expect(close)?;
        Ok(elements)
    }

    /// Parses a function with special syntax if `keyword`, the next token, names one.
    fn special_function(&mut self, keyword: Keyword) -> ParseResult<Option<Selector>> {
        let kind = match keyword {
            Keyword::Count if self.nth_at(2, Symbol::Star) => {
                let position = self.advance().position;
                self.advance();
                self.advance();
                self.expect(Symbol::CloseParen)?;
                return Ok(Some(Selector::CountRows(position)));
            }
            Keyword::Cast => return self.selector_cast().map(Some),
            Keyword::WriteTime => CellInfoKind::WriteTime,
            Keyword::MaxWriteTime => CellInfoKind::MaxWriteTime,
            Keyword::Ttl => CellInfoKind::Ttl,
            _ => return Ok(None),
        };
        let position = self.advance().position;
        self.advance();
        let (column, path) = self.chained(Self::identifier, Self::path_step)?;
        self.expect(Symbol::CloseParen)?;
        Ok(Some(Selector::CellInfo(Box::new(CellInfo { kind, column, path, position }))))
    }

    fn selector_cast(&mut self) -> ParseResult<Selector> {
        let position = self.advance().position;
        self.advance();
        let selector = self.selector()?;
        self.expect(Keyword::As)?;
        let target = self.native_type()?;
        self.expect(Symbol::CloseParen)?;
        Ok(Selector::Cast(Box::new(Cast { operand: selector, target, position })))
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
        self.advance();
        let elements = self.comma_separated(Self::selector)?;
        self.expect(Symbol::CloseParen)?;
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

    /// Parses a set, map or UDT selector.
    fn braced_selector(&mut self) -> ParseResult<Selector> {
        let position = self.advance().position;
        if self.eat(Symbol::CloseBrace) {
            return Ok(Selector::Set(Sequence { elements: Vec::new(), position }));
        }
        let first = self.selector()?;
        if !self.eat(Symbol::Colon) {
            let mut elements = vec![first];
            while self.eat(Symbol::Comma) {
                elements.push(self.selector()?);
            }
            self.expect(Symbol::CloseBrace)?;
            return Ok(Selector::Set(Sequence { elements, position }));
        }
        let mut entries = vec![(first, self.selector()?)];
        while self.eat(Symbol::Comma) {
            let key = self.selector()?;
            self.expect(Symbol::Colon)?;
            entries.push((key, self.selector()?));
        }
        self.expect(Symbol::CloseBrace)?;
        Ok(Selector::MapOrUdt(MapLiteral { entries, position }))
    }
}
