//! Tokens.

use super::Keyword;
use crate::ast::Position;

/// The kind of a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenKind {
    /// The end of input.
    End,
    /// A placeholder at the position of a lexical error.
    Invalid,
    /// An unquoted word that is not a keyword.
    Identifier,
    /// A keyword.
    Keyword(Keyword),
    /// `"name"`
    QuotedName,
    /// `""`
    EmptyQuotedName,
    /// `'text'` or `$$text$$`
    String,
    /// `12`, `-12`
    Integer,
    /// `1.5`, `1e9`, `-NaN`, `-Infinity` (without the minus, these are keywords)
    Float,
    /// `true`, `false`
    Boolean,
    /// `1h30m`, `P1Y`
    Duration,
    /// A UUID.
    Uuid,
    /// `0xCAFE`
    Hex,
    /// Punctuation.
    Symbol(Symbol),
}

impl From<Keyword> for TokenKind {
    fn from(keyword: Keyword) -> Self {
        TokenKind::Keyword(keyword)
    }
}

impl From<Symbol> for TokenKind {
    fn from(symbol: Symbol) -> Self {
        TokenKind::Symbol(symbol)
    }
}

impl TokenKind {
    /// Returns whether the token is a constant. `NaN` and `Infinity` are keywords instead.
    pub fn is_constant(self) -> bool {
        matches!(
            self,
            TokenKind::String
                | TokenKind::Integer
                | TokenKind::Float
                | TokenKind::Boolean
                | TokenKind::Duration
                | TokenKind::Uuid
                | TokenKind::Hex
        )
    }

    /// Returns the token name used in error messages.
    pub fn name(self) -> &'static str {
        match self {
            TokenKind::End => "EOF",
            TokenKind::Invalid => "<invalid>",
            TokenKind::Identifier => "IDENT",
            TokenKind::Keyword(keyword) => keyword.token_name(),
            TokenKind::QuotedName => "QUOTED_NAME",
            TokenKind::EmptyQuotedName => "EMPTY_QUOTED_NAME",
            TokenKind::String => "STRING_LITERAL",
            TokenKind::Integer => "INTEGER",
            TokenKind::Float => "FLOAT",
            TokenKind::Boolean => "BOOLEAN",
            TokenKind::Duration => "DURATION",
            TokenKind::Uuid => "UUID",
            TokenKind::Hex => "HEXNUMBER",
            TokenKind::Symbol(Symbol::Question) => "QMARK",
            TokenKind::Symbol(Symbol::Range) => "RANGE",
            TokenKind::Symbol(symbol) => symbol.quoted(),
        }
    }
}

macro_rules! symbols {
    ($($variant:ident $text:literal)*) => {
        /// Punctuation and operators.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Symbol { $(#[doc = concat!("`", $text, "`")] $variant,)* }

        impl Symbol {
            /// Returns the symbol in single quotes.
            fn quoted(self) -> &'static str {
                match self { $(Symbol::$variant => concat!("'", $text, "'"),)* }
            }

            /// Returns the symbol that is spelled `bytes`.
            #[inline]
            pub(super) fn from_bytes(bytes: &[u8]) -> Option<Symbol> {
                $(if bytes == $text.as_bytes() { return Some(Symbol::$variant); })*
                None
            }
        }
    };
}

symbols! {
    OpenParen "(" CloseParen ")" OpenBracket "[" CloseBracket "]" OpenBrace "{" CloseBrace "}"
    Comma "," Semicolon ";" Colon ":" Dot "." Range ".." Question "?"
    Equal "=" NotEqual "!=" Less "<" LessOrEqual "<=" Greater ">" GreaterOrEqual ">="
    Plus "+" PlusEqual "+=" Minus "-" MinusEqual "-=" Star "*" Slash "/" Percent "%"
}

/// A token and its location in the input.
#[derive(Clone, Copy, Debug)]
pub struct Token {
    /// The kind of token.
    pub kind: TokenKind,
    /// The start offset in bytes.
    pub start: usize,
    /// The end offset in bytes (exclusive).
    pub end: usize,
    /// The line and column of the start.
    pub position: Position,
}

impl Token {
    /// Returns the token's source text.
    pub fn source<'a>(&self, input: &'a str) -> &'a str {
        input.get(self.start..self.end).unwrap_or_default()
    }

    /// Returns the token's text, unquoted and unescaped.
    pub fn text(&self, input: &str) -> String {
        let source = self.source(input);
        match self.kind {
            TokenKind::QuotedName => unquote(source, "\""),
            TokenKind::String if source.starts_with('$') => {
                source.get(2..source.len().saturating_sub(2)).unwrap_or_default().to_owned()
            }
            TokenKind::String => unquote(source, "'"),
            _ => source.to_owned(),
        }
    }
}

/// Strips the enclosing quotes and unescapes doubled quotes.
fn unquote(source: &str, quote: &str) -> String {
    let inner = source.get(1..source.len().saturating_sub(1)).unwrap_or_default();
    if inner.contains(quote) { inner.replace(&quote.repeat(2), quote) } else { inner.to_owned() }
}
