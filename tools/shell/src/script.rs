//! Splits input into statements.
//!
//! A CQL statement ends at a semicolon outside strings, comments, batches and transactions. A shell
//! command also ends at the end of its line.
//!
//! Scripts may also have what CQL lacks: comments that start with `#`, and the no-break spaces of text
//! that was copied from a web page.

use std::borrow::Cow;

use cql_lite::lexer::{Keyword, Lexer, Symbol, TokenKind};

/// First words of the commands that need no semicolon.
const LINE_COMMANDS: [&str; 21] = [
    "?",
    "capture",
    "clear",
    "cls",
    "consistency",
    "desc",
    "describe",
    "exit",
    "expand",
    "help",
    "history",
    "login",
    "output",
    "paging",
    "quit",
    "serial",
    "show",
    "source",
    "timing",
    "tracing",
    "elapsed",
];

/// A statement or command, with its position in the input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RawStatement<'a> {
    /// The text, without the semicolon.
    pub(super) text: &'a str,
    /// The byte offset in the input.
    pub(super) offset: usize,
}

/// The result of [`split`].
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SplitInput<'a> {
    /// The terminated statements.
    pub(super) complete: Vec<RawStatement<'a>>,
    /// The trailing unterminated statement, if any.
    pub(super) rest: Option<RawStatement<'a>>,
}

/// Returns whether `text` starts with a command that ends at the end of its line.
pub(super) fn is_line_command(text: &str) -> bool {
    if text.starts_with(['?', '\\']) {
        return true;
    }
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len());
    text.get(..end)
        .is_some_and(|word| LINE_COMMANDS.iter().any(|command| command.eq_ignore_ascii_case(word)))
}

/// Splits `input` into statements.
pub(super) fn split(input: &str) -> SplitInput<'_> {
    let mut complete = Vec::new();
    let mut rest = input;
    loop {
        let mut lexer = Lexer::new(rest);
        let (start, has_open_comment) = loop {
            let offset = lexer.offset();
            match lexer.skip_trivia() {
                Ok(true) => {}
                result => break (offset, result.is_err()),
            }
        };
        rest = rest.get(start..).unwrap_or_default();
        if let length @ 1.. = foreign_blank_length("", rest) {
            rest = &rest[length..];
            continue;
        }
        let offset = input.len() - rest.len();
        let end = if rest.is_empty() || has_open_comment {
            None
        } else if is_line_command(rest) {
            Some(line_end(rest))
        } else {
            statement_end(rest)
        };
        let Some(end) = end else {
            let statement = RawStatement { text: rest.trim_end(), offset };
            return SplitInput { complete, rest: (!rest.is_empty()).then_some(statement) };
        };
        let text = rest.get(..end).unwrap_or_default().trim_end();
        if !text.is_empty() {
            complete.push(RawStatement { text, offset });
        }
        rest = rest.get(end + 1..).unwrap_or_default();
    }
}

/// Returns the length of the comment or space at the start of `rest` that CQL lacks, or 0. `before` is
/// the statement so far.
fn foreign_blank_length(before: &str, rest: &str) -> usize {
    // Elsewhere, `#` may be a mistake, such as a color without quotes.
    let starts_line = before
        .trim_end_matches([' ', '\t'])
        .chars()
        .next_back()
        .is_none_or(|c| c == '\n' || c == '\r');
    match rest.chars().next() {
        Some('#') if starts_line || rest.starts_with("# ") => {
            rest.find(['\n', '\r']).unwrap_or(rest.len())
        }
        Some(space)
            if !space.is_ascii()
                && (space.is_whitespace() || "\u{200b}\u{feff}".contains(space)) =>
        {
            space.len_utf8()
        }
        _ => 0,
    }
}

/// Replaces the comments and spaces that CQL lacks with plain spaces, except in strings and names.
pub(super) fn blank_foreign_syntax(text: &str) -> Cow<'_, str> {
    if text.is_ascii() && !text.contains('#') {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    loop {
        let mut lexer = Lexer::new(rest);
        while lexer.next_token().is_ok_and(|token| token.kind != TokenKind::End) {}
        let (before, after) = rest.split_at_checked(lexer.offset()).unwrap_or((rest, ""));
        out.push_str(before);
        let length = foreign_blank_length(&out, after);
        if length == 0 {
            return Cow::Owned(out + after);
        }
        out.push(' ');
        rest = &after[length..];
    }
}

/// Returns the end of a line command: the first newline or unquoted semicolon.
fn line_end(text: &str) -> usize {
    let mut open_quote = None;
    for (index, character) in text.char_indices() {
        match (open_quote, character) {
            (_, '\n' | '\r') | (None, ';') => return index,
            (None, '\'' | '"') => open_quote = Some(character),
            (Some(open), close) if open == close => open_quote = None,
            _ => {}
        }
    }
    text.len()
}

/// Returns the offset of the terminating semicolon, or `None` if the statement is incomplete.
fn statement_end(text: &str) -> Option<usize> {
    let mut base = 0;
    let mut lexer = Lexer::new(text);
    let mut first = true;
    let mut in_batch = false;
    let mut in_transaction = false;
    let mut follows_begin = false;
    let mut follows_commit = false;
    let mut previous = TokenKind::End;
    loop {
        match lexer.next_token() {
            Ok(token) if token.kind == TokenKind::End => return None,
            Ok(token) => {
                // A SQL transaction is one statement, which fails as a whole. Its writes must not
                // run on their own, because the user may mean to roll them back.
                let source = token.source(lexer.input());
                let is = |word: &str| source.eq_ignore_ascii_case(word);
                if first && is("start") {
                    in_batch = true;
                }
                if previous == Symbol::Semicolon.into() && (is("commit") || is("rollback")) {
                    in_batch = false;
                }
                if follows_commit && is("transaction") {
                    in_batch = false;
                }
                in_transaction |= follows_begin && is("transaction");
                follows_begin = first && is("begin");
                follows_commit = is("commit");
                if token.kind == Symbol::Semicolon.into() && !in_batch {
                    return Some(base + token.start);
                }
                in_batch = match token.kind {
                    TokenKind::Keyword(Keyword::Begin) if first => true,
                    TokenKind::Keyword(Keyword::Batch) if previous == Keyword::Apply.into() => {
                        in_batch && in_transaction
                    }
                    _ => in_batch,
                };
                // The statement that follows EXPLAIN can be a batch too.
                first = first && is("explain");
                previous = token.kind;
            }
            // The input ends inside a string or comment.
            Err(error) if error.found.is_none() => return None,
            // Skip the invalid character and keep looking for the semicolon; the node reports the
            // error.
            Err(_) => {
                let (before, rest) = text.split_at_checked(base + lexer.offset())?;
                let blank = foreign_blank_length(before, rest);
                base = before.len() + blank.max(rest.chars().next().map_or(1, char::len_utf8));
                lexer = Lexer::new(text.get(base..)?);
                if blank == 0 {
                    (first, previous) = (false, TokenKind::Invalid);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(input: &str) -> (Vec<&str>, Option<&str>) {
        let statements = split(input);
        let complete = statements.complete.iter().map(|statement| statement.text).collect();
        (complete, statements.rest.map(|statement| statement.text))
    }

    #[test]
    fn semicolons_in_strings_comments_and_batches_are_ignored() {
        let (complete, rest) = texts(
            "SELECT ';' FROM t; -- a; b\n INSERT INTO t (a) VALUES ($$x;y$$) ;; /* ; */ SELECT 1",
        );
        assert_eq!(complete, ["SELECT ';' FROM t", "INSERT INTO t (a) VALUES ($$x;y$$)"]);
        assert_eq!(rest, Some("SELECT 1"));
        let batch =
            "BEGIN BATCH INSERT INTO t (a) VALUES (1); DELETE FROM t WHERE a = 2; APPLY BATCH";
        assert_eq!(texts(&format!("{batch};")), (vec![batch], None));
        let explain = format!("explain {batch}");
        assert_eq!(texts(&format!("{explain};")), (vec![explain.as_str()], None));
        assert_eq!(texts("BEGIN BATCH INSERT INTO t (a) VALUES (1);").0.len(), 0);
    }

    #[test]
    fn sql_transaction_is_one_statement() {
        let rolled_back = "BEGIN; DELETE FROM t WHERE a = 1; ROLLBACK";
        let committed = "start transaction; DELETE FROM t WHERE commit = 1; commit";
        let script = format!("{rolled_back}; {committed}; COMMIT;");
        let (complete, rest) = texts(&script);
        assert_eq!(complete, [rolled_back, committed, "COMMIT"]);
        assert_eq!(rest, None);
        assert!(texts("BEGIN BACTH DELETE FROM t WHERE a = 1;").0.is_empty());
    }

    #[test]
    fn transaction_ends_after_its_commit() {
        for body in [
            "LET commit = (SELECT * FROM t WHERE a = 1);\n\
             IF commit.b = 'COMMIT TRANSACTION;' THEN\n\
             DELETE FROM t WHERE a = 1;\nELSE DELETE FROM t WHERE a = 2;\nEND IF",
            "LET a = (SELECT * FROM t WHERE a = 1)\nSELECT a.commit\nDELETE FROM t WHERE a = 1",
            "IF a.b = 1 THEN\nDELETE FROM t WHERE a = 1\nEND IF;",
            "SELECT commit, transaction FROM t WHERE a = 1; -- COMMIT TRANSACTION;",
            // The node rejects this, and the last write must not run by itself.
            "BEGIN BATCH DELETE FROM t WHERE a = 1; APPLY BATCH; DELETE FROM t WHERE a = 2;",
        ] {
            let open = format!("BEGIN TRANSACTION\n{body}");
            assert_eq!(texts(&open), (vec![], Some(open.as_str())));
            let whole = format!("{open}\ncommit /* now */ transaction");
            assert_eq!(texts(&format!("{whole}; USE a;")), (vec![whole.as_str(), "USE a"], None));
        }
    }

    #[test]
    fn shell_commands_end_at_newline() {
        let (complete, rest) =
            texts("consistency quorum\nDESCRIBE TABLES; EXPAND ON\nSELECT * FROM");
        assert_eq!(complete, ["consistency quorum", "DESCRIBE TABLES", "EXPAND ON"]);
        assert_eq!(rest, Some("SELECT * FROM"));
        assert_eq!(texts("SOURCE 'a;b.cql'").0, ["SOURCE 'a;b.cql'"]);
        assert_eq!(texts("?").0, ["?"]);
        assert!(texts("COPY t TO 'x'").0.is_empty());
    }

    #[test]
    fn unterminated_tokens_continue_and_invalid_characters_are_skipped() {
        assert_eq!(texts("SELECT 'a;\n b").1, Some("SELECT 'a;\n b"));
        assert_eq!(texts("SELECT $$a;").1, Some("SELECT $$a;"));
        assert_eq!(texts("/* a ; "), (vec![], Some("/* a ;")));
        assert_eq!(texts("SELECT #a @ FROM t; SELECT 2;").0, ["SELECT #a @ FROM t", "SELECT 2"]);
        assert_eq!(texts("SELECT ! é; x"), (vec!["SELECT ! é"], Some("x")));
        assert_eq!(texts(" \n -- nothing"), (vec![], None));
    }

    #[test]
    fn hash_comments_and_no_break_spaces_are_blank() {
        let script =
            "#!/bin/cqlsh\n\u{a0}SELECT\u{a0}a, # it's; b\n#c;\n '#\u{a0}' FROM t; # d\nUSE a;";
        let (complete, rest) = texts(script);
        assert_eq!((complete.len(), complete[1], rest), (2, "USE a", None));
        assert_eq!(blank_foreign_syntax(complete[0]), "SELECT a,  \n \n '#\u{a0}' FROM t");
    }

    #[test]
    fn statements_record_their_offset() {
        let statements = split("USE a;\n  SELECT 1;");
        assert_eq!(statements.complete[1].offset, 9);
    }
}
