//! Formats parse failures as error messages.
//!
//! Messages imitate Cassandra's ANTLR 3 parser: the unexpected token, then a snippet of the
//! statement with one token in square brackets. The bracketed token is the parser's decision point,
//! which may precede the unexpected token.

use super::SyntaxError;
use crate::ast::Position;
use crate::lexer::{LexError, Lexer, Token, TokenKind};

/// Number of tokens that a snippet shows before the bracketed one, including whitespace and
/// comments.
const SNIPPET_TOKENS_BEFORE: usize = 10;
/// Number of tokens shown after it, limited to the parser's lookahead.
const SNIPPET_TOKENS_AFTER: usize = 2;

/// Maximum length of an error's strings, in bytes. The protocol allows 65,535, and a message can
/// quote a longer string literal.
const TEXT_LENGTH_MAX: usize = 4096;

/// The cause of a parse failure. The message is formatted only after all alternatives have failed.
#[derive(Debug)]
pub(super) enum ParseFailure {
    /// No alternative that starts at `decision` accepts `near`.
    NoViable { decision: Token, near: Token },
    /// `expected` was required instead of `near`.
    Mismatch { near: Token, expected: &'static str },
    /// The statement is grammatical but violates another rule.
    Semantic { message: String, position: Position },
    /// A lexical error.
    Lex(LexError),
}

impl ParseFailure {
    /// Converts the failure to the error reported to the client.
    pub(super) fn into_error(self, input: &str) -> SyntaxError {
        let mut error = self.into_untruncated_error(input);
        truncate_message(&mut error.message);
        if let Some(near) = &mut error.near {
            truncate_message(near);
        }
        error
    }

    fn into_untruncated_error(self, input: &str) -> SyntaxError {
        match self {
            ParseFailure::NoViable { decision, near } => {
                let description =
                    format!("no viable alternative at input {}", format_token(&near, input));
                parse_error(input, &decision, &near, description, None)
            }
            ParseFailure::Mismatch { near, expected } => {
                let description =
                    format!("mismatched input {} expecting {expected}", format_token(&near, input));
                parse_error(input, &near, &near, description, Some(expected.to_owned()))
            }
            ParseFailure::Semantic { message, position } => error_at(position, message),
            ParseFailure::Lex(error) => SyntaxError {
                near: error.found.map(String::from),
                expected: error.expected.map(str::to_owned),
                ..error_at(error.position, format!("{} {}", error.position, error.message))
            },
        }
    }
}

/// Truncates `text` to `TEXT_LENGTH_MAX` bytes and appends an ellipsis.
fn truncate_message(text: &mut String) {
    if text.len() > TEXT_LENGTH_MAX {
        text.truncate(text.floor_char_boundary(TEXT_LENGTH_MAX));
        text.push_str("...");
    }
}

fn error_at(Position { line, column }: Position, message: String) -> SyntaxError {
    SyntaxError { line, column, near: None, expected: None, message }
}

fn parse_error(
    input: &str,
    decision: &Token,
    near: &Token,
    description: String,
    expected: Option<String>,
) -> SyntaxError {
    let at_end = near.kind == TokenKind::End;
    // ANTLR's EOF token has no position, so there is no snippet either.
    let message = if at_end {
        format!("line 0:-1 {description}")
    } else {
        format!("{} {description}{}", near.position, snippet(input, decision, near))
    };
    let text = (!at_end).then(|| near.text(input));
    SyntaxError { near: text, expected, ..error_at(near.position, message) }
}

/// Formats a token for an error message.
fn format_token(token: &Token, input: &str) -> String {
    if token.kind == TokenKind::End {
        return "'<EOF>'".to_owned();
    }
    let text = token.text(input);
    let text = text.replace('\n', "\\n").replace('\r', "\\r").replace('\t', "\\t");
    format!("'{text}'")
}

/// The extent of a token, whitespace or comment in a snippet.
#[derive(Clone, Copy)]
struct Span {
    start: usize,
    /// The start plus the length of the unquoted text. As in Cassandra, this is two bytes before
    /// the real end of a quoted token such as `'abc'`.
    end: usize,
}

/// Returns the parenthesized snippet around the bracketed token, with newlines removed.
fn snippet(input: &str, decision: &Token, near: &Token) -> String {
    let (spans, bracketed) = spans_around(input, decision, near);
    let (Some(first), Some(last), Some(bracketed)) =
        (spans.first(), spans.last(), spans.get(bracketed))
    else {
        return String::new();
    };
    let slice = |from: usize, to: usize| {
        input.get(from..to.max(from)).unwrap_or_default().replace('\n', "")
    };
    let leading_ellipsis = if first.start == 0 { "" } else { "..." };
    let trailing_ellipsis = if last.end >= input.trim_end_matches('\n').len() { "" } else { "..." };
    format!(
        " ({leading_ellipsis}{}[{}]{}{trailing_ellipsis})",
        slice(first.start, bracketed.start),
        slice(bracketed.start, bracketed.end),
        slice(bracketed.end, last.end),
    )
}

/// Returns the spans that the snippet shows and the index of the bracketed one.
fn spans_around(input: &str, decision: &Token, near: &Token) -> (Vec<Span>, usize) {
    let mut lexer = Lexer::new(input);
    let mut spans = Vec::new();
    let mut bracketed = None;
    while lexer.offset() <= near.start {
        let start = lexer.offset();
        match lexer.skip_trivia() {
            Ok(true) => spans.push(Span { start, end: lexer.offset() }),
            Ok(false) => match lexer.next_token() {
                Ok(token) if token.kind != TokenKind::End => {
                    if token.start == decision.start {
                        bracketed = Some(spans.len());
                    }
                    spans.push(Span { start: token.start, end: text_end(input, &token) });
                }
                _ => break,
            },
            Err(_) => break,
        }
        // Keep only the last few spans, so that memory usage is bounded.
        if bracketed.is_none() && spans.len() > SNIPPET_TOKENS_BEFORE {
            spans.remove(0);
        }
    }
    let bracketed = bracketed.unwrap_or_default();
    spans.truncate(bracketed + 1 + SNIPPET_TOKENS_AFTER);
    (spans, bracketed)
}

/// Returns the token's start plus the length of its unquoted text, as Cassandra computes it.
fn text_end(input: &str, token: &Token) -> usize {
    if !matches!(token.kind, TokenKind::QuotedName | TokenKind::String) {
        return token.end;
    }
    let length = token.text(input).chars().count();
    let end = token.source(input).char_indices().nth(length);
    end.map_or(token.end, |(offset, _)| token.start + offset)
}
