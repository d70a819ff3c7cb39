//! The parser's state and the primitives from which grammar rules are built.

use super::failure::ParseFailure;
use crate::ast::{BindMarker, BindMarkers, Identifier, Position};
use crate::lexer::{Keyword, KeywordClass, LexError, Lexer, Symbol, Token, TokenKind};

/// The result of a grammar rule.
pub(super) type ParseResult<T> = Result<T, Box<ParseFailure>>;

/// Maximum nesting depth of terms, types and relations. Each level uses stack space in the parser
/// and in every tree traversal, and even ten levels of frozen collections are rare. Operator and
/// access chains also count as nesting: in `a + b + c`, `a + b` is nested in the second sum.
pub const NESTING_MAX: usize = 128;

/// Maximum number of tokens in a statement. Each token costs up to a few hundred bytes in the tree,
/// so a maximum-size frame of tiny literals would take a gigabyte. Bound values are far cheaper.
pub const TOKENS_MAX: usize = 1 << 19;

/// Maximum lookahead, in tokens.
const LOOKAHEAD_MAX: usize = 5;

/// An opening and a closing symbol.
type Brackets = (Symbol, Symbol);
pub(super) const PARENTHESES: Brackets = (Symbol::OpenParen, Symbol::CloseParen);
pub(super) const SQUARE_BRACKETS: Brackets = (Symbol::OpenBracket, Symbol::CloseBracket);
pub(super) const BRACES: Brackets = (Symbol::OpenBrace, Symbol::CloseBrace);

/// A token cursor with bounded lookahead.
pub(super) struct Parser<'a> {
    state: Checkpoint<'a>,
    /// The first lexical error, once the lookahead has reached it.
    lex_error: Option<Box<LexError>>,
    /// Tokens lexed for this statement, including those lexed again after restoring a
    /// [`Checkpoint`].
    token_count: usize,
    /// The names of the bind markers, up to the last one that has a name.
    marker_names: Vec<Option<String>>,
    /// The number of nesting levels that enclose the current position.
    depth: usize,
    /// The first position at which the nesting limit was exceeded.
    nesting_overflow_position: Option<Position>,
    /// Whether a term may be a reference to a variable of a transaction.
    pub(super) allows_references: bool,
    /// Whether the grammar includes `OR`, `IS NULL` and `HAVING`.
    pub(super) allows_extended_filters: bool,
    /// Whether this is inside a transaction, where a statement may end without a semicolon.
    pub(super) in_transaction: bool,
}

/// The part of the parser's state that backtracking saves and restores.
#[derive(Clone, Copy)]
pub(super) struct Checkpoint<'a> {
    lexer: Lexer<'a>,
    lookahead: [Token; LOOKAHEAD_MAX],
    lookahead_len: usize,
    /// End offset of the last consumed token, in bytes.
    last_end: usize,
    marker_count: usize,
    /// The maximum nesting height of the input parsed so far at this level.
    height: usize,
}

const NO_TOKEN: Token = Token { kind: TokenKind::End, start: 0, end: 0, position: Position::START };

impl<'a> Parser<'a> {
    pub(super) fn new(input: &'a str) -> Self {
        let state = Checkpoint {
            lexer: Lexer::new(input),
            lookahead: [NO_TOKEN; LOOKAHEAD_MAX],
            lookahead_len: 0,
            last_end: 0,
            marker_count: 0,
            height: 0,
        };
        Parser {
            state,
            lex_error: None,
            token_count: 0,
            marker_names: Vec::new(),
            depth: 0,
            nesting_overflow_position: None,
            allows_references: false,
            allows_extended_filters: false,
            in_transaction: false,
        }
    }

    pub(super) fn input(&self) -> &'a str {
        self.state.lexer.input()
    }

    /// Returns the end offset of the last consumed token, in bytes.
    pub(super) fn last_end(&self) -> usize {
        self.state.last_end
    }

    /// Resets the bind marker and token counts and the height for the next statement of a script.
    pub(super) fn reset_statement_counters(&mut self) {
        self.state.marker_count = 0;
        self.marker_names.clear();
        self.token_count = 0;
        self.state.height = 0;
    }

    pub(super) fn marker_count(&self) -> usize {
        self.state.marker_count
    }

    /// Returns a bind marker with the next index, and records its name.
    pub(super) fn next_marker(
        &mut self,
        name: Option<Identifier>,
        position: Position,
    ) -> BindMarker {
        let index = self.state.marker_count;
        self.state.marker_count += 1;
        if let Some(name) = &name {
            self.marker_names.resize(index, None);
            self.marker_names.push(Some(name.name.clone()));
        }
        BindMarker { index, name, position }
    }

    pub(super) fn into_markers(self) -> BindMarkers {
        BindMarkers { count: self.state.marker_count, names: self.marker_names }
    }

    /// Runs `rule` with references allowed or forbidden in terms.
    pub(super) fn allowing_references<T>(
        &mut self,
        allowed: bool,
        rule: impl FnOnce(&mut Self) -> ParseResult<T>,
    ) -> ParseResult<T> {
        let outer = std::mem::replace(&mut self.allows_references, allowed);
        let result = rule(self);
        self.allows_references = outer;
        result
    }

    pub(super) fn checkpoint(&self) -> Checkpoint<'a> {
        self.state
    }

    pub(super) fn restore(&mut self, checkpoint: Checkpoint<'a>) {
        self.state = checkpoint;
        self.marker_names.truncate(checkpoint.marker_count);
    }

    /// Returns the token `distance` positions after the next one. Past the end of input, the end
    /// token repeats.
    #[inline]
    pub(super) fn peek_at(&mut self, distance: usize) -> Token {
        debug_assert!(distance < LOOKAHEAD_MAX, "lookahead exceeds LOOKAHEAD_MAX");
        if self.state.lookahead_len <= distance {
            self.fill_lookahead(distance);
        }
        self.state.lookahead.get(distance).copied().unwrap_or(NO_TOKEN)
    }

    #[inline(never)]
    fn fill_lookahead(&mut self, distance: usize) {
        while self.state.lookahead_len <= distance {
            let last = self.state.lookahead_len.checked_sub(1);
            let token = match last.and_then(|last| self.state.lookahead.get(last)) {
                Some(last) if matches!(last.kind, TokenKind::End | TokenKind::Invalid) => *last,
                _ => self.lex(),
            };
            if let Some(slot) = self.state.lookahead.get_mut(self.state.lookahead_len) {
                *slot = token;
            }
            self.state.lookahead_len += 1;
        }
    }

    fn lex(&mut self) -> Token {
        self.token_count += 1;
        let error = match self.state.lexer.next_token() {
            Ok(token) if self.token_count <= TOKENS_MAX => return token,
            Ok(token) => {
                let message = format!(
                    "the statement has more than {TOKENS_MAX} tokens; use bound values or \
                     split it into several statements"
                );
                let position = token.position;
                Box::new(LexError { position, found: None, expected: None, message })
            }
            Err(error) => error,
        };
        let offset = self.state.lexer.offset();
        let position = error.position;
        self.lex_error.get_or_insert(error);
        Token { kind: TokenKind::Invalid, start: offset, end: offset, position }
    }

    #[inline]
    pub(super) fn peek(&mut self) -> Token {
        self.peek_at(0)
    }

    pub(super) fn position(&mut self) -> Position {
        self.peek().position
    }

    /// Consumes and returns the next token.
    pub(super) fn advance(&mut self) -> Token {
        let token = self.peek();
        if !matches!(token.kind, TokenKind::End | TokenKind::Invalid) {
            // Usually only this token is buffered, so nothing is copied.
            self.state.lookahead.copy_within(1..self.state.lookahead_len, 0);
            self.state.lookahead_len -= 1;
            self.state.last_end = token.end;
        }
        token
    }

    /// Consumes `count` tokens that the caller has already recognized.
    pub(super) fn skip(&mut self, count: usize) {
        for _ in 0..count {
            self.advance();
        }
    }

    #[inline]
    pub(super) fn at(&mut self, kind: impl Into<TokenKind>) -> bool {
        self.peek().kind == kind.into()
    }

    pub(super) fn nth_at(&mut self, distance: usize, kind: impl Into<TokenKind>) -> bool {
        self.peek_at(distance).kind == kind.into()
    }

    /// Consumes the next token if it is of `kind`.
    pub(super) fn eat(&mut self, kind: impl Into<TokenKind>) -> bool {
        let matched = self.at(kind);
        if matched {
            self.advance();
        }
        matched
    }

    /// Returns whether the token `distance` positions after the next one is the unquoted identifier
    /// `word`. A word that has a meaning in only one place need not be a keyword.
    pub(super) fn nth_at_word(&mut self, distance: usize, word: &str) -> bool {
        let token = self.peek_at(distance);
        token.kind == TokenKind::Identifier && token.source(self.input()).eq_ignore_ascii_case(word)
    }

    /// Consumes the next token if it is the unquoted identifier `word`.
    pub(super) fn eat_word(&mut self, word: &str) -> bool {
        let matched = self.nth_at_word(0, word);
        if matched {
            self.advance();
        }
        matched
    }

    /// Consumes a token of `kind`, or fails.
    pub(super) fn expect(&mut self, kind: impl Into<TokenKind>) -> ParseResult<Token> {
        let kind = kind.into();
        if self.at(kind) { Ok(self.advance()) } else { self.mismatch(kind.name()) }
    }

    /// Consumes the sequence `keywords`, or fails.
    pub(super) fn expect_all(&mut self, keywords: &[Keyword]) -> ParseResult<()> {
        for keyword in keywords {
            self.expect(*keyword)?;
        }
        Ok(())
    }

    /// Consumes the sequence `keywords` if its first keyword is next; the rest are then required.
    pub(super) fn eat_keywords(&mut self, keywords: &[Keyword]) -> ParseResult<bool> {
        let matched = keywords.first().is_some_and(|first| self.at(*first));
        if matched {
            self.expect_all(keywords)?;
        }
        Ok(matched)
    }

    /// `IF NOT EXISTS`
    pub(super) fn if_not_exists(&mut self) -> ParseResult<bool> {
        self.eat_keywords(&[Keyword::If, Keyword::Not, Keyword::Exists])
    }

    /// `IF EXISTS`
    pub(super) fn if_exists(&mut self) -> ParseResult<bool> {
        self.eat_keywords(&[Keyword::If, Keyword::Exists])
    }

    /// `rule, rule, …`
    pub(super) fn comma_separated<T>(
        &mut self,
        mut rule: impl FnMut(&mut Self) -> ParseResult<T>,
    ) -> ParseResult<Vec<T>> {
        let mut list = vec![rule(self)?];
        while self.eat(Symbol::Comma) {
            list.push(rule(self)?);
        }
        Ok(list)
    }

    /// `rule AND rule AND …`
    pub(super) fn and_separated<T>(
        &mut self,
        mut rule: impl FnMut(&mut Self) -> ParseResult<T>,
    ) -> ParseResult<Vec<T>> {
        let mut list = vec![rule(self)?];
        while self.eat(Keyword::And) {
            list.push(rule(self)?);
        }
        Ok(list)
    }

    /// `rule, rule, …` and then `close`.
    pub(super) fn list_until<T>(
        &mut self,
        close: Symbol,
        rule: fn(&mut Self) -> ParseResult<T>,
    ) -> ParseResult<Vec<T>> {
        let list = self.comma_separated(rule)?;
        self.expect(close)?;
        Ok(list)
    }

    /// `(rule, rule, …)`
    pub(super) fn parenthesized<T>(
        &mut self,
        rule: fn(&mut Self) -> ParseResult<T>,
    ) -> ParseResult<Vec<T>> {
        self.expect(Symbol::OpenParen)?;
        self.list_until(Symbol::CloseParen, rule)
    }

    /// Parses a possibly empty list between `open` and `close`.
    pub(super) fn bracketed<T>(
        &mut self,
        (open, close): Brackets,
        rule: fn(&mut Self) -> ParseResult<T>,
    ) -> ParseResult<Vec<T>> {
        self.expect(open)?;
        if self.eat(close) { Ok(Vec::new()) } else { self.list_until(close, rule) }
    }

    /// Runs `rule` after `keyword`, if that is next.
    pub(super) fn optional<T>(
        &mut self,
        keyword: Keyword,
        rule: fn(&mut Self) -> ParseResult<T>,
    ) -> ParseResult<Option<T>> {
        if self.eat(keyword) { rule(self).map(Some) } else { Ok(None) }
    }

    /// Consumes any commas in a list of definitions, and returns whether another one follows.
    /// Trailing and repeated commas are allowed.
    pub(super) fn eat_commas(&mut self) -> bool {
        let saw_comma = self.eat(Symbol::Comma);
        while self.eat(Symbol::Comma) {}
        saw_comma && !self.at(Symbol::CloseParen)
    }

    /// Runs `rule` one nesting level deeper.
    pub(super) fn nested<T>(
        &mut self,
        rule: impl FnOnce(&mut Self) -> ParseResult<T>,
    ) -> ParseResult<T> {
        if self.depth == NESTING_MAX {
            let position = self.position();
            return self.nested_too_deeply(position);
        }
        self.depth += 1;
        let sibling_height = std::mem::take(&mut self.state.height);
        let result = rule(self);
        self.depth -= 1;
        self.state.height = sibling_height.max(self.state.height + 1);
        result
    }

    /// Runs `rule` within the nesting levels that the preceding clauses have left unused.
    pub(super) fn enclosing_earlier_clauses<T>(
        &mut self,
        rule: impl FnOnce(&mut Self) -> ParseResult<T>,
    ) -> ParseResult<T> {
        let depth = self.depth;
        self.depth = NESTING_MAX.min(depth + self.state.height);
        let result = rule(self);
        self.depth = depth;
        result
    }

    /// Parses a chain such as `a + b + c`: `first`, then `link` until it returns `None`. Each link
    /// adds a nesting level around everything before it.
    pub(super) fn chained<T, L>(
        &mut self,
        first: impl FnOnce(&mut Self) -> ParseResult<T>,
        mut link: impl FnMut(&mut Self) -> ParseResult<Option<L>>,
    ) -> ParseResult<(T, Vec<L>)> {
        let sibling_height = std::mem::take(&mut self.state.height);
        let first = first(self)?;
        let mut links = Vec::new();
        let mut overflow_position = None;
        loop {
            let position = self.position();
            let prefix_height = std::mem::take(&mut self.state.height);
            let Some(link) = link(self)? else {
                self.state.height = sibling_height.max(prefix_height);
                break;
            };
            self.state.height = prefix_height.max(self.state.height) + 1;
            if self.depth + self.state.height > NESTING_MAX {
                overflow_position.get_or_insert(position);
            }
            // Keep parsing, so that exceeding the token limit is still reported as such.
            if overflow_position.is_none() {
                links.push(link);
            }
        }
        match overflow_position {
            Some(position) => self.nested_too_deeply(position),
            None => Ok((first, links)),
        }
    }

    fn nested_too_deeply<T>(&mut self, position: Position) -> ParseResult<T> {
        self.nesting_overflow_position.get_or_insert(position);
        self.mismatch("less nesting")
    }

    /// Fails with "no viable alternative" at the next token.
    pub(super) fn no_viable_alternative<T>(&mut self) -> ParseResult<T> {
        self.no_viable_alternative_at(0)
    }

    /// Fails with "no viable alternative" at the token `distance` positions after the next one.
    pub(super) fn no_viable_alternative_at<T>(&mut self, distance: usize) -> ParseResult<T> {
        let near = self.peek_at(distance);
        let decision = self.peek();
        self.fail(ParseFailure::NoViable { decision, near })
    }

    /// Fails because the next token is not `expected`.
    pub(super) fn mismatch<T>(&mut self, expected: &'static str) -> ParseResult<T> {
        let near = self.peek();
        self.fail(ParseFailure::Mismatch { near, expected })
    }

    /// Fails because the statement violates a rule that the grammar does not express.
    pub(super) fn semantic_error<T>(
        &mut self,
        position: Position,
        message: String,
    ) -> ParseResult<T> {
        self.fail(ParseFailure::Semantic { message, position })
    }

    /// Fails with `failure`, unless the nesting limit was exceeded or a lexical error occurred.
    /// These errors take precedence, because no alternative parse can recover from them.
    fn fail<T>(&mut self, failure: ParseFailure) -> ParseResult<T> {
        if let Some(position) = self.nesting_overflow_position {
            let message = format!("{position} nested too deeply (more than {NESTING_MAX} levels)");
            return Err(Box::new(ParseFailure::Semantic { message, position }));
        }
        let failure = self.lex_error.as_deref().cloned().map_or(failure, ParseFailure::Lex);
        Err(Box::new(failure))
    }

    /// Returns whether `kind` is an identifier, or a keyword whose class `allows` accepts.
    fn is_name_token(kind: TokenKind, allows: impl Fn(KeywordClass) -> bool) -> bool {
        match kind {
            TokenKind::Identifier | TokenKind::QuotedName => true,
            TokenKind::Keyword(keyword) => allows(keyword.class()),
            _ => false,
        }
    }

    /// Returns whether the token can name a column, keyspace, table or index.
    pub(super) fn is_identifier(kind: TokenKind) -> bool {
        Self::is_name_token(kind, |class| class != KeywordClass::Reserved)
    }

    /// Returns whether the token is a constant, including `NaN` and `Infinity`.
    pub(super) fn begins_literal(kind: TokenKind) -> bool {
        kind.is_constant() || matches!(kind, TokenKind::Keyword(Keyword::Nan | Keyword::Infinity))
    }

    /// Returns whether the token is a keyword that can be used as an identifier.
    pub(super) fn is_keyword_name(kind: TokenKind) -> bool {
        matches!(kind, TokenKind::Keyword(_)) && Self::is_identifier(kind)
    }

    /// Returns whether the token can name a function.
    pub(super) fn is_function_name(kind: TokenKind) -> bool {
        matches!(kind, TokenKind::Keyword(Keyword::Token | Keyword::Count))
            || Self::is_name_token(kind, |class| {
                !matches!(class, KeywordClass::Reserved | KeywordClass::ColumnOnly)
            })
    }

    /// Returns whether the token can name a user-defined type.
    pub(super) fn is_type_name(kind: TokenKind) -> bool {
        kind == TokenKind::Keyword(Keyword::Key)
            || Self::is_name_token(kind, |class| class == KeywordClass::Unreserved)
    }

    /// Consumes the next token as a name without checking its kind.
    pub(super) fn take_name(&mut self) -> Identifier {
        let token = self.advance();
        let quoted = matches!(token.kind, TokenKind::QuotedName | TokenKind::EmptyQuotedName);
        let name = if quoted {
            token.text(self.input())
        } else {
            token.source(self.input()).to_ascii_lowercase()
        };
        Identifier { name, quoted, position: token.position }
    }

    /// Consumes the next token as a name, or fails unless `is_name` accepts it.
    pub(super) fn name_if(&mut self, is_name: fn(TokenKind) -> bool) -> ParseResult<Identifier> {
        if is_name(self.peek().kind) { Ok(self.take_name()) } else { self.no_viable_alternative() }
    }

    /// Parses an identifier, such as a column in DDL, a field or an alias.
    pub(super) fn identifier(&mut self) -> ParseResult<Identifier> {
        self.name_if(Self::is_identifier)
    }

    /// Returns whether the token can name a column in a query. Legacy tables may have a column
    /// named `""`.
    pub(super) fn is_column(kind: TokenKind) -> bool {
        kind == TokenKind::EmptyQuotedName || Self::is_identifier(kind)
    }

    /// Parses a column name in a query.
    pub(super) fn column(&mut self) -> ParseResult<Identifier> {
        self.name_if(Self::is_column)
    }

    /// Parses a string literal.
    pub(super) fn string(&mut self) -> ParseResult<String> {
        let token = self.expect(TokenKind::String)?;
        Ok(token.text(self.input()))
    }

    /// Parses an integer that must fit `T`. The error names its `purpose`.
    pub(super) fn integer<T: std::str::FromStr>(&mut self, purpose: &str) -> ParseResult<T> {
        let token = self.expect(TokenKind::Integer)?;
        let source = token.source(self.input());
        source.parse().or_else(|_| {
            let message = format!("{} {source} is out of range for {purpose}", token.position);
            self.semantic_error(token.position, message)
        })
    }
}
