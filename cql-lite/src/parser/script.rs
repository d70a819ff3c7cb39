//! Parsing and splitting of scripts that contain several statements.

use super::SyntaxError;
use super::cursor::Parser;
use super::statement::is_explain;
use crate::ast::{Position, Statement};
use crate::lexer::{Keyword, Lexer, Symbol, TokenKind};

/// One statement of a script.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScriptStatement<'a> {
    /// The statement.
    pub statement: Statement,
    /// The source text, without the semicolon.
    pub text: &'a str,
    /// The start position in the script.
    pub position: Position,
}

/// Parses semicolon-separated statements. All positions, including those of errors, are relative to
/// the whole input. Semicolons inside a batch or a transaction do not end it.
pub fn parse_statements(input: &str) -> Result<Vec<ScriptStatement<'_>>, SyntaxError> {
    let mut parser = Parser::new(input);
    let mut statements = Vec::new();
    loop {
        while parser.eat(Symbol::Semicolon) {}
        if parser.at(TokenKind::End) {
            return Ok(statements);
        }
        parser.reset_statement_counters();
        let first = parser.peek();
        let parsed = parser.statement().and_then(|statement| {
            let end = parser.last_end();
            if !parser.at(TokenKind::End) {
                parser.expect(Symbol::Semicolon)?;
            }
            Ok((statement, end))
        });
        let (statement, end) = parsed.map_err(|failure| failure.into_error(input))?;
        let text = input.get(first.start..end).unwrap_or_default();
        statements.push(ScriptStatement { statement, text, position: first.position });
    }
}

/// A script split at semicolons, without parsing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitScript<'a> {
    /// The terminated, non-empty statements, without their semicolons.
    pub complete: Vec<&'a str>,
    /// The text after the last terminator, without surrounding whitespace and comments. It is an
    /// incomplete statement or empty.
    pub rest: &'a str,
}

/// Splits `input` into statements, so that a shell can send each verbatim and detect incomplete
/// input. Semicolons in strings, comments, batches and transactions are ignored. After a lexical
/// error, such as an unclosed quote, the remaining text becomes `rest`.
pub fn split_statements(input: &str) -> SplitScript<'_> {
    let mut lexer = Lexer::new(input);
    let mut complete = Vec::new();
    // The byte range of the current statement.
    let mut span: Option<(usize, usize)> = None;
    let mut in_block = false;
    let mut follows_commit = false;
    let mut follows_explain = false;
    let mut previous = TokenKind::End;
    loop {
        let Ok(token) = lexer.next_token() else {
            let start = span.map_or(lexer.offset(), |(start, _)| start);
            let rest = input.get(start..).unwrap_or_default().trim_end();
            return SplitScript { complete, rest };
        };
        if token.kind == TokenKind::End {
            let rest = span.and_then(|(start, end)| input.get(start..end)).unwrap_or_default();
            return SplitScript { complete, rest };
        }
        if token.kind == Symbol::Semicolon.into() && !in_block {
            complete.extend(span.take().and_then(|(start, end)| input.get(start..end)));
            continue;
        }
        let is_word = |word: &str| {
            token.kind == TokenKind::Identifier && token.source(input).eq_ignore_ascii_case(word)
        };
        in_block = match token.kind {
            TokenKind::Keyword(Keyword::Begin) if span.is_none() || follows_explain => true,
            TokenKind::Keyword(Keyword::Batch) if previous == Keyword::Apply.into() => false,
            _ if follows_commit && is_word("transaction") => false,
            _ => in_block,
        };
        follows_commit = is_word("commit");
        follows_explain = span.is_none() && is_explain(&token, input);
        previous = token.kind;
        span = Some((span.map_or(token.start, |(start, _)| start), token.end));
    }
}
