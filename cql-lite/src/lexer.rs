//! The CQL lexer. It produces tokens on demand and runs in linear time.
//!
//! It matches Cassandra's lexer, including its quirks: `a -1` is a name followed by the integer -1,
//! `1d` is a duration, and eight hexadecimal digits followed by a dash must start a UUID. It is
//! more lenient in one respect: a `--` comment may end at the end of input without a newline.

#![deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used)]

mod keyword;
mod number;
mod token;

pub use keyword::{Keyword, KeywordClass};
pub use token::{Symbol, Token, TokenKind};

use crate::ast::Position;
use number::UuidMatch;

/// Returns whether `name` can be written without quotes: it starts with a lower-case letter,
/// contains only lower-case letters, digits and underscores, and is not a reserved keyword or
/// boolean.
pub fn is_plain_identifier(name: &str) -> bool {
    let mut bytes = name.bytes();
    bytes.next().is_some_and(|byte| byte.is_ascii_lowercase())
        && bytes.all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_')
        && !matches!(name, "true" | "false")
        && Keyword::lookup(name.as_bytes())
            .is_none_or(|keyword| keyword.class() != KeywordClass::Reserved)
}

/// A lexical error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LexError {
    /// The position of the error.
    pub position: Position,
    /// The offending character, or `None` at the end of input.
    pub found: Option<char>,
    /// The expected character, if there was only one possibility.
    pub expected: Option<&'static str>,
    /// Cassandra's message, without the position.
    pub message: String,
}

/// A tokenizer over a string. Copy it to save a position for backtracking.
#[derive(Clone, Copy, Debug)]
pub struct Lexer<'a> {
    input: &'a str,
    offset: usize,
    line: u32,
    line_start: usize,
    /// The number of bytes minus the number of UTF-16 code units between the line start and
    /// `offset`. In the middle of a character it may be inaccurate, or even negative.
    excess_utf8_bytes: isize,
}

impl<'a> Lexer<'a> {
    /// Creates a lexer at the start of `input`.
    pub fn new(input: &'a str) -> Self {
        Lexer { input, offset: 0, line: 1, line_start: 0, excess_utf8_bytes: 0 }
    }

    /// Returns the current byte offset.
    pub fn offset(&self) -> usize {
        self.offset
    }

    /// Returns the input text.
    pub fn input(&self) -> &'a str {
        self.input
    }

    /// Returns the next token, skipping whitespace and comments.
    pub fn next_token(&mut self) -> Result<Token, Box<LexError>> {
        while self.skip_trivia()? {}
        self.read_token()
    }

    /// Skips one run of whitespace or one comment. Returns whether there was one.
    pub fn skip_trivia(&mut self) -> Result<bool, Box<LexError>> {
        let rest = self.rest();
        let length = match rest {
            [b' ' | b'\t' | b'\r' | b'\n', ..] => {
                rest.iter().take_while(|byte| matches!(byte, b' ' | b'\t' | b'\r' | b'\n')).count()
            }
            [b'-', b'-', ..] | [b'/', b'/', ..] => rest
                .iter()
                .position(|byte| matches!(byte, b'\n' | b'\r'))
                .map_or(rest.len(), |end| end + 1),
            [b'/', b'*', ..] => match find(rest, 2, b"*/") {
                Some(end) => end + 2,
                None => {
                    self.advance(rest.len());
                    return Err(self.mismatch_error("*"));
                }
            },
            _ => return Ok(false),
        };
        self.advance(length);
        Ok(true)
    }

    fn rest(&self) -> &'a [u8] {
        self.input.as_bytes().get(self.offset..).unwrap_or_default()
    }

    /// Returns the current position.
    fn position(&self) -> Position {
        let column = (self.offset - self.line_start).saturating_add_signed(-self.excess_utf8_bytes);
        Position { line: self.line, column: u32::try_from(column).unwrap_or(u32::MAX) }
    }

    /// Advances by `length` bytes, tracking the line and column.
    fn advance(&mut self, length: usize) {
        for (index, byte) in self.rest().iter().take(length).enumerate() {
            match byte {
                b'\n' => {
                    self.line = self.line.saturating_add(1);
                    self.line_start = self.offset + index + 1;
                    self.excess_utf8_bytes = 0;
                }
                // Continuation bytes add no column, but a four-byte character is two UTF-16 code
                // units.
                0x80..=0xBF => self.excess_utf8_bytes += 1,
                0xF0.. => self.excess_utf8_bytes -= 1,
                _ => {}
            }
        }
        self.offset = (self.offset + length).min(self.input.len());
    }

    /// Builds the error for a character that does not match `expected`.
    fn mismatch_error(&self, expected: &'static str) -> Box<LexError> {
        let found = self.current_char();
        let message = match expected {
            "" => format!("mismatched character {} expecting set null", format_char(found)),
            _ => format!("mismatched character {} expecting '{expected}'", format_char(found)),
        };
        let expected = Some(expected).filter(|expected| !expected.is_empty());
        Box::new(LexError { position: self.position(), found, expected, message })
    }

    fn current_char(&self) -> Option<char> {
        self.input.get(self.offset..).and_then(|rest| rest.chars().next())
    }

    fn read_token(&mut self) -> Result<Token, Box<LexError>> {
        let start = self.offset;
        let position = self.position();
        let rest = self.rest();
        let kind = match rest.first() {
            None => TokenKind::End,
            Some(b'\'') => self.quoted_text(b'\'', "'", TokenKind::String)?,
            Some(b'"') if rest.get(1) == Some(&b'"') && rest.get(2) != Some(&b'"') => {
                self.offset += 2;
                TokenKind::EmptyQuotedName
            }
            Some(b'"') => self.quoted_text(b'"', "\"", TokenKind::QuotedName)?,
            Some(b'$') => self.dollar_text()?,
            Some(byte) if byte.is_ascii_digit() => self.number_or_uuid()?,
            Some(byte) if byte.is_ascii_alphabetic() => self.word_or_uuid()?,
            Some(b'-') => self.minus(),
            Some(_) => self.symbol()?,
        };
        Ok(Token { kind, start, end: self.offset, position })
    }

    /// Lexes `'text'` or `"name"`, in which a doubled quote is an escaped quote.
    fn quoted_text(
        &mut self,
        quote: u8,
        quote_text: &'static str,
        kind: TokenKind,
    ) -> Result<TokenKind, Box<LexError>> {
        let rest = self.rest();
        let mut end = 1;
        loop {
            let Some(quote_offset) = rest.iter().skip(end).position(|byte| *byte == quote) else {
                self.advance(rest.len());
                return Err(self.mismatch_error(quote_text));
            };
            end += quote_offset + 1;
            if rest.get(end) != Some(&quote) {
                break;
            }
            end += 1;
        }
        self.advance(end);
        Ok(kind)
    }

    /// `$$text$$`
    fn dollar_text(&mut self) -> Result<TokenKind, Box<LexError>> {
        let rest = self.rest();
        if rest.get(1) != Some(&b'$') {
            self.advance(1);
            return Err(self.mismatch_error("$"));
        }
        let Some(end) = find(rest, 2, b"$$") else {
            self.advance(rest.len());
            return Err(self.mismatch_error("$"));
        };
        self.advance(end + 2);
        Ok(TokenKind::String)
    }

    /// Lexes a UUID if one starts here.
    fn uuid(&mut self) -> Result<Option<TokenKind>, Box<LexError>> {
        match number::uuid(self.rest()) {
            UuidMatch::NoMatch => Ok(None),
            UuidMatch::Match(length) => {
                self.offset += length;
                Ok(Some(TokenKind::Uuid))
            }
            UuidMatch::Malformed(offset, expected_dash) => {
                self.offset += offset;
                Err(self.mismatch_error(if expected_dash { "-" } else { "" }))
            }
        }
    }

    fn number_or_uuid(&mut self) -> Result<TokenKind, Box<LexError>> {
        if let Some(uuid) = self.uuid()? {
            return Ok(uuid);
        }
        if let [b'0', b'x' | b'X', hex @ ..] = self.rest() {
            self.offset += 2 + hex.iter().take_while(|byte| byte.is_ascii_hexdigit()).count();
            return Ok(TokenKind::Hex);
        }
        Ok(self.number())
    }

    /// Lexes an integer, float or duration that starts with a digit.
    fn number(&mut self) -> TokenKind {
        self.offset += number::digit_count(self.rest());
        let units = number::duration_units(self.rest());
        if units > 0 {
            // The micro sign is two bytes.
            self.advance(units);
            return TokenKind::Duration;
        }
        match number::fraction_and_exponent(self.rest()) {
            0 => TokenKind::Integer,
            length => {
                self.offset += length;
                TokenKind::Float
            }
        }
    }

    fn word_or_uuid(&mut self) -> Result<TokenKind, Box<LexError>> {
        if let Some(uuid) = self.uuid()? {
            return Ok(uuid);
        }
        let rest = self.rest();
        let length = word_length(rest);
        let duration_length = number::iso_duration(rest);
        if duration_length >= length {
            self.offset += duration_length;
            return Ok(TokenKind::Duration);
        }
        self.offset += length;
        let word = rest.get(..length).unwrap_or_default();
        if word.eq_ignore_ascii_case(b"true") || word.eq_ignore_ascii_case(b"false") {
            return Ok(TokenKind::Boolean);
        }
        Ok(Keyword::lookup(word).map_or(TokenKind::Identifier, TokenKind::Keyword))
    }

    /// Lexes a token that starts with a minus: a negative constant or an operator.
    fn minus(&mut self) -> TokenKind {
        self.offset += 1;
        let rest = self.rest();
        match rest.first() {
            Some(b'=') => {
                self.offset += 1;
                return Symbol::MinusEqual.into();
            }
            Some(byte) if byte.is_ascii_digit() => return self.number(),
            _ => {}
        }
        let duration_length = number::iso_duration(rest);
        if duration_length > 0 {
            self.offset += duration_length;
            return TokenKind::Duration;
        }
        let length = word_length(rest);
        let word = rest.get(..length).unwrap_or_default();
        if word.eq_ignore_ascii_case(b"nan") || word.eq_ignore_ascii_case(b"infinity") {
            self.offset += length;
            return TokenKind::Float;
        }
        Symbol::Minus.into()
    }

    fn symbol(&mut self) -> Result<TokenKind, Box<LexError>> {
        for length in [2, 1] {
            if let Some(symbol) = self.rest().get(..length).and_then(Symbol::from_bytes) {
                self.offset += length;
                return Ok(symbol.into());
            }
        }
        let found = self.current_char();
        if found == Some('!') {
            self.advance(1);
            return Err(self.mismatch_error("="));
        }
        let message = format!("no viable alternative at character {}", format_char(found));
        Err(Box::new(LexError { position: self.position(), found, expected: None, message }))
    }
}

/// Returns the length of the word at the start of `bytes`.
fn word_length(bytes: &[u8]) -> usize {
    bytes.iter().take_while(|byte| byte.is_ascii_alphanumeric() || **byte == b'_').count()
}

/// Returns the first offset of `pattern` in `bytes` at or after `from`.
fn find(bytes: &[u8], from: usize, pattern: &[u8; 2]) -> Option<usize> {
    let tail = bytes.get(from..)?;
    tail.windows(2).position(|window| window == pattern).map(|offset| from + offset)
}

/// Formats a character for an error message.
fn format_char(character: Option<char>) -> String {
    match character {
        None => "'<EOF>'".to_owned(),
        Some('\n') => "'\\n'".to_owned(),
        Some('\r') => "'\\r'".to_owned(),
        Some('\t') => "'\\t'".to_owned(),
        Some(other) => format!("'{other}'"),
    }
}
