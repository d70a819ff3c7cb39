//! Removes the table options that have their default values from the output of DESCRIBE.

use cql_lite::lexer::{Keyword, Lexer, Symbol, TokenKind};
use helenus_schema::TableOptions;

/// Shortens the first statement of `script` to one that creates the same table or view.
///
/// Other statements, and definitions that are inside a comment, are returned unchanged.
pub(super) fn omit_default_options(script: &str) -> String {
    let Some((head, mut options, tail)) = split_options(script) else { return script.to_owned() };
    let mut defaults = TableOptions::default().format_options();
    // Leveled compaction has a different default for the bloom filter.
    if options.iter().any(|option| option.starts_with("compaction") && option.contains("Leveled")) {
        defaults.retain(|option| !option.starts_with("bloom_filter_fp_chance"));
    }
    options.retain(|option| !defaults.iter().any(|default| default == option));
    if options.is_empty() {
        return format!("{}{tail}", head.trim_end());
    }
    format!("{head}WITH {}{tail}", options.join("\n    AND "))
}

/// Returns the text before `WITH`, the options, and the text from the semicolon on.
fn split_options(script: &str) -> Option<(&str, Vec<&str>, &str)> {
    if !script.starts_with("CREATE TABLE ") && !script.starts_with("CREATE MATERIALIZED VIEW ") {
        return None;
    }
    let mut lexer = Lexer::new(script);
    let mut previous = TokenKind::End;
    let with = loop {
        let token = lexer.next_token().ok()?;
        match token.kind {
            TokenKind::End | TokenKind::Symbol(Symbol::Semicolon) => return None,
            // Unlike the one in `MASKED WITH`.
            TokenKind::Keyword(Keyword::With) if previous == Symbol::CloseParen.into() => {
                break token;
            }
            kind => previous = kind,
        }
    };
    let mut options = Vec::new();
    let mut start = with.end;
    loop {
        let token = lexer.next_token().ok().filter(|token| token.kind != TokenKind::End)?;
        let is_last = token.kind == Symbol::Semicolon.into();
        if is_last || token.kind == Keyword::And.into() {
            options.push(script.get(start..token.start)?.trim());
            start = token.end;
        }
        if is_last {
            return Some((script.get(..with.start)?, options, script.get(token.start..)?));
        }
    }
}
