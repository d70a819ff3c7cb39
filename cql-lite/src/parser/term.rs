//! Terms.

use super::cursor::{PARENTHESES, ParseResult, Parser, SQUARE_BRACKETS};
use crate::ast::{
    Arithmetic, ArithmeticOperator, ArithmeticStep, BindMarker, Cast, FunctionCall, Literal,
    LiteralKind, MapLiteral, Negate, QualifiedName, Sequence, Term, TypeHint, TypeKind, UdtLiteral,
};
use crate::lexer::{Keyword, Symbol, Token, TokenKind};

impl Parser<'_> {
    /// Parses a term.
    pub(super) fn term(&mut self) -> ParseResult<Term> {
        self.nested(|parser| parser.sum(false))
    }

    /// Parses the term of an assignment, stopping before a trailing `+ column`.
    pub(super) fn assigned_term(&mut self) -> ParseResult<Term> {
        self.nested(|parser| parser.sum(true))
    }

    fn sum(&mut self, stop_before_column: bool) -> ParseResult<Term> {
        let (first, rest) = self.chained(Self::product, |parser| {
            let operator = match parser.peek().kind {
                TokenKind::Symbol(Symbol::Plus) => ArithmeticOperator::Add,
                TokenKind::Symbol(Symbol::Minus) => ArithmeticOperator::Subtract,
                kind if may_follow_term(kind) => return Ok(None),
                _ if parser.allows_references => return parser.negative_addend(),
                _ if parser.at_select_extension() => return Ok(None),
                _ if parser.at_extended_filter() => return Ok(None),
                _ if parser.at_end_of_branch() => return Ok(None),
                _ => return parser.no_viable_alternative(),
            };
            if stop_before_column
                && operator == ArithmeticOperator::Add
                && parser.bare_name_follows(Self::is_column)
            {
                return Ok(None);
            }
            parser.arithmetic_step(operator, Self::product).map(Some)
        })?;
        Ok(chain(first, rest, Term::Arithmetic))
    }

    /// Parses the optional `-1` of `a.x -1`, which lexes as one number.
    fn negative_addend(&mut self) -> ParseResult<Option<ArithmeticStep<Term>>> {
        let next = self.peek();
        let is_number = matches!(next.kind, TokenKind::Integer | TokenKind::Float);
        if !is_number || !next.source(self.input()).starts_with('-') {
            return Ok(None);
        }
        let operator = ArithmeticOperator::Add;
        Ok(Some(ArithmeticStep { operator, operand: self.product()?, position: next.position }))
    }

    /// Consumes the next token as `operator` and parses its right operand.
    pub(super) fn arithmetic_step<T>(
        &mut self,
        operator: ArithmeticOperator,
        operand: fn(&mut Self) -> ParseResult<T>,
    ) -> ParseResult<ArithmeticStep<T>> {
        let position = self.advance().position;
        Ok(ArithmeticStep { operator, operand: operand(self)?, position })
    }

    /// `operand * operand …`
    pub(super) fn product_of<T>(
        &mut self,
        operand: fn(&mut Self) -> ParseResult<T>,
        wrap: fn(Arithmetic<T>) -> T,
    ) -> ParseResult<T> {
        let (first, rest) =
            self.chained(operand, |parser| match multiplicative_operator(parser.peek().kind) {
                Some(operator) => parser.arithmetic_step(operator, operand).map(Some),
                None => Ok(None),
            })?;
        Ok(chain(first, rest, wrap))
    }

    /// Returns whether the next token is followed by a name rather than a function call.
    fn bare_name_follows(&mut self, is_name: fn(TokenKind) -> bool) -> bool {
        is_name(self.peek_at(1).kind)
            && !self.nth_at(2, Symbol::OpenParen)
            && !self.nth_at(2, Symbol::Dot)
    }

    fn product(&mut self) -> ParseResult<Term> {
        self.product_of(Self::signed_term, Term::Arithmetic)
    }

    fn signed_term(&mut self) -> ParseResult<Term> {
        if !self.at(Symbol::Minus) {
            return self.simple_term();
        }
        let position = self.advance().position;
        Ok(Term::Negate(Box::new(Negate { operand: self.simple_term()?, position })))
    }

    pub(super) fn simple_term(&mut self) -> ParseResult<Term> {
        let next = self.peek();
        if let Some(literal) = self.literal() {
            return Ok(Term::Literal(literal));
        }
        if let Some(marker) = self.marker()? {
            return Ok(Term::Marker(marker));
        }
        match next.kind {
            TokenKind::Keyword(Keyword::Null) => {
                self.advance();
                Ok(Term::Null(next.position))
            }
            TokenKind::Symbol(Symbol::OpenBracket) => {
                let elements = self.bracketed(SQUARE_BRACKETS, Self::term)?;
                Ok(Term::List(Sequence { elements, position: next.position }))
            }
            TokenKind::Symbol(Symbol::OpenBrace) => self.braced_literal(),
            TokenKind::Symbol(Symbol::OpenParen) => self.parenthesized_term(),
            TokenKind::Keyword(Keyword::Cast) if self.nth_at(1, Symbol::OpenParen) => {
                self.cast(|parser| parser.nested(Self::simple_term)).map(Term::Cast)
            }
            _ if self.at_reference() => self.reference().map(Box::new).map(Term::Reference),
            _ => self.function_call().map(Box::new).map(Term::Function),
        }
    }

    /// Consumes a constant if one is next.
    pub(super) fn literal(&mut self) -> Option<Literal> {
        let token = self.peek();
        let kind = match token.kind {
            TokenKind::String => LiteralKind::String,
            TokenKind::Integer => LiteralKind::Integer,
            TokenKind::Float | TokenKind::Keyword(Keyword::Nan | Keyword::Infinity) => {
                LiteralKind::Float
            }
            TokenKind::Boolean => LiteralKind::Boolean,
            TokenKind::Duration => LiteralKind::Duration,
            TokenKind::Uuid => LiteralKind::Uuid,
            TokenKind::Hex => LiteralKind::Hex,
            _ => return None,
        };
        self.advance();
        let text = self.literal_text(&token, kind);
        Some(Literal { kind, text, position: token.position })
    }

    fn literal_text(&self, token: &Token, kind: LiteralKind) -> String {
        let source = token.source(self.input());
        if kind != LiteralKind::Float || source.bytes().any(|byte| byte.is_ascii_digit()) {
            return token.text(self.input());
        }
        // Only NaN and Infinity remain. NaN has no sign.
        let word = source.trim_start_matches('-');
        let name = match (word.eq_ignore_ascii_case("nan"), word.len() < source.len()) {
            (true, _) => "NaN",
            (false, false) => "Infinity",
            (false, true) => "-Infinity",
        };
        name.to_owned()
    }

    /// Parses an optional `?` or `:name`.
    pub(super) fn marker(&mut self) -> ParseResult<Option<BindMarker>> {
        let position = self.position();
        if self.eat(Symbol::Question) {
            return Ok(Some(self.next_marker(None, position)));
        }
        if self.eat(Symbol::Colon) {
            let name = Some(self.identifier()?);
            return Ok(Some(self.next_marker(name, position)));
        }
        Ok(None)
    }

    /// Parses an integer or a bind marker, as used for limits, timestamps and TTLs.
    pub(super) fn integer_or_marker(&mut self) -> ParseResult<Term> {
        match self.peek().kind {
            TokenKind::Integer | TokenKind::Symbol(Symbol::Question | Symbol::Colon) => {
                self.literal_or_marker()
            }
            _ => self.no_viable_alternative(),
        }
    }

    /// Parses a constant of any type or a bind marker.
    pub(super) fn literal_or_marker(&mut self) -> ParseResult<Term> {
        if let Some(marker) = self.marker()? {
            return Ok(Term::Marker(marker));
        }
        match self.literal() {
            Some(literal) => Ok(Term::Literal(literal)),
            None => self.no_viable_alternative(),
        }
    }

    /// Parses a set, map or UDT literal.
    fn braced_literal(&mut self) -> ParseResult<Term> {
        if Self::is_identifier(self.peek_at(1).kind) {
            match self.peek_at(2).kind {
                TokenKind::Symbol(Symbol::Colon) => return self.udt_literal(),
                TokenKind::Symbol(Symbol::OpenParen | Symbol::Dot) => {}
                _ => return self.no_viable_alternative_at(2),
            }
        }
        self.set_or_map(Self::term, Term::Set, Term::Map)
    }

    /// Parses `{a, …}` or `{key: value, …}`, starting at the brace.
    pub(super) fn set_or_map<T>(
        &mut self,
        element: fn(&mut Self) -> ParseResult<T>,
        set: fn(Sequence<T>) -> T,
        map: fn(MapLiteral<T>) -> T,
    ) -> ParseResult<T> {
        let position = self.advance().position;
        if self.eat(Symbol::CloseBrace) {
            return Ok(set(Sequence { elements: Vec::new(), position }));
        }
        let first = element(self)?;
        if !self.eat(Symbol::Colon) {
            let mut elements = vec![first];
            while self.eat(Symbol::Comma) {
                elements.push(element(self)?);
            }
            self.expect(Symbol::CloseBrace)?;
            return Ok(set(Sequence { elements, position }));
        }
        let mut entries = vec![(first, element(self)?)];
        while self.eat(Symbol::Comma) {
            let key = element(self)?;
            self.expect(Symbol::Colon)?;
            entries.push((key, element(self)?));
        }
        self.expect(Symbol::CloseBrace)?;
        Ok(map(MapLiteral { entries, position }))
    }

    /// `key: value`
    pub(super) fn map_entry(&mut self) -> ParseResult<(Term, Term)> {
        let key = self.term()?;
        self.expect(Symbol::Colon)?;
        Ok((key, self.term()?))
    }

    fn udt_literal(&mut self) -> ParseResult<Term> {
        let position = self.advance().position;
        let fields = self.list_until(Symbol::CloseBrace, |parser| {
            let field = parser.identifier()?;
            parser.expect(Symbol::Colon)?;
            Ok((field, parser.term()?))
        })?;
        Ok(Term::Udt(UdtLiteral { fields, position }))
    }

    /// Parses a tuple or a type hint.
    fn parenthesized_term(&mut self) -> ParseResult<Term> {
        let position = self.position();
        let checkpoint = self.checkpoint();
        if let Some(type_name) = self.parenthesized_type() {
            // A parenthesized string is a tuple, unless a term follows and makes it a custom type
            // hint. Likewise, a reference looks like the name of a user-defined type.
            let may_be_term =
                matches!(type_name.kind, TypeKind::Custom(_)) || self.allows_references;
            let is_tuple = may_be_term && !self.begins_simple_term();
            if !is_tuple {
                let operand = self.nested(Self::simple_term)?;
                return Ok(Term::TypeHint(Box::new(TypeHint { type_name, operand, position })));
            }
            self.restore(checkpoint);
        }
        if self.bare_name_follows(Self::is_identifier) {
            return self.no_viable_alternative_at(2);
        }
        Ok(Term::Tuple(self.tuple()?))
    }

    /// Returns whether the next token can start the operand of a type hint.
    fn begins_simple_term(&mut self) -> bool {
        match self.peek().kind {
            TokenKind::Keyword(Keyword::Null) => true,
            TokenKind::Keyword(Keyword::Cast) => self.nth_at(1, Symbol::OpenParen),
            // A named marker, unless the colon separates a map key from a function call.
            TokenKind::Symbol(Symbol::Colon) => self.bare_name_follows(Self::is_identifier),
            TokenKind::Symbol(symbol) => matches!(
                symbol,
                Symbol::OpenParen | Symbol::OpenBracket | Symbol::OpenBrace | Symbol::Question
            ),
            _ if self.at_reference() => self.nth_at(1, Symbol::Dot),
            kind => Self::begins_literal(kind) || self.function_name_length().is_ok(),
        }
    }

    /// `(a, b, …)`
    pub(super) fn tuple(&mut self) -> ParseResult<Sequence> {
        let position = self.position();
        Ok(Sequence { elements: self.parenthesized(Self::term)?, position })
    }

    /// Parses `CAST(operand AS type)`, whose first two tokens the caller has recognized.
    pub(super) fn cast<T>(
        &mut self,
        operand: fn(&mut Self) -> ParseResult<T>,
    ) -> ParseResult<Box<Cast<T>>> {
        let position = self.position();
        self.skip(2);
        let operand = operand(self)?;
        self.expect(Keyword::As)?;
        let target = self.native_type()?;
        self.expect(Symbol::CloseParen)?;
        Ok(Box::new(Cast { operand, target, position }))
    }

    /// Looks ahead for a function call. Returns `Ok` with the number of tokens in its name, or
    /// `Err` with the distance of the token that rules out a call.
    pub(super) fn function_name_length(&mut self) -> Result<usize, usize> {
        let next = self.peek().kind;
        if self.nth_at(1, Symbol::OpenParen) && Self::is_function_name(next) {
            return Ok(1);
        }
        if !Self::is_identifier(next) {
            return Err(0);
        }
        if !self.nth_at(1, Symbol::Dot) {
            return Err(1);
        }
        if !Self::is_function_name(self.peek_at(2).kind) {
            return Err(2);
        }
        if self.nth_at(3, Symbol::OpenParen) { Ok(3) } else { Err(3) }
    }

    /// Consumes a function name of `length` tokens, as returned by [`Self::function_name_length`].
    pub(super) fn take_function_name(&mut self, length: usize) -> QualifiedName {
        if length == 1 {
            return QualifiedName { keyspace: None, name: self.take_name() };
        }
        let keyspace = Some(self.take_name());
        self.advance();
        QualifiedName { keyspace, name: self.take_name() }
    }

    fn function_call(&mut self) -> ParseResult<FunctionCall> {
        let length = match self.function_name_length() {
            Ok(length) => length,
            Err(distance) => return self.no_viable_alternative_at(distance),
        };
        let name = self.take_function_name(length);
        let arguments = self.bracketed(PARENTHESES, Self::term)?;
        Ok(FunctionCall { name, arguments })
    }
}

/// Returns the operator for `kind` if it is multiplicative.
fn multiplicative_operator(kind: TokenKind) -> Option<ArithmeticOperator> {
    match kind {
        TokenKind::Symbol(Symbol::Star) => Some(ArithmeticOperator::Multiply),
        TokenKind::Symbol(Symbol::Slash) => Some(ArithmeticOperator::Divide),
        TokenKind::Symbol(Symbol::Percent) => Some(ArithmeticOperator::Modulo),
        _ => None,
    }
}

/// Builds an operator chain, or returns `first` if there are no operators.
pub(super) fn chain<T>(first: T, rest: Vec<ArithmeticStep<T>>, wrap: fn(Arithmetic<T>) -> T) -> T {
    if rest.is_empty() { first } else { wrap(Arithmetic { first: Box::new(first), rest }) }
}

/// Returns whether a token is in the grammar's follow set for terms. Cassandra's parser rejects any
/// other token immediately, before returning to the enclosing rule.
fn may_follow_term(kind: TokenKind) -> bool {
    match kind {
        TokenKind::End => true,
        TokenKind::Symbol(symbol) => matches!(
            symbol,
            Symbol::Comma
                | Symbol::Semicolon
                | Symbol::Colon
                | Symbol::Range
                | Symbol::CloseParen
                | Symbol::CloseBracket
                | Symbol::CloseBrace
        ),
        TokenKind::Keyword(keyword) => matches!(
            keyword,
            Keyword::Allow
                | Keyword::And
                | Keyword::Apply
                | Keyword::As
                | Keyword::Asc
                | Keyword::Delete
                | Keyword::Desc
                | Keyword::Group
                | Keyword::If
                | Keyword::Insert
                | Keyword::Limit
                | Keyword::Order
                | Keyword::Per
                | Keyword::Primary
                | Keyword::Update
                | Keyword::Where
        ),
        _ => false,
    }
}
