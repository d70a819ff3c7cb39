//! Scripts of several statements.
//!
//! A build without `embedded` has no CQL lexer, so this module finds the ends of statements by
//! itself. A test compares it with the shell's `split_statements`.

use std::ops::Range;

use crate::error::Result;
use crate::{Session, Statement};

impl Session {
    /// Executes statements that are separated by semicolons, such as a schema file, in order.
    ///
    /// The script may contain comments, batches, transactions and `USE`, but no bind markers. Rows
    /// are discarded, and warnings are logged through `tracing`. The options of a [`Statement`]
    /// apply to each statement in it.
    ///
    /// ```
    /// # helenus_driver::doc(|session| async move {
    /// session.script("
    ///     CREATE TABLE IF NOT EXISTS app.tags (name text PRIMARY KEY);
    ///     INSERT INTO app.tags (name) VALUES ('urgent');  -- the first tag
    /// ").await?;
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Stops at the first statement that fails, and names its line. Earlier ones stay applied.
    pub async fn script(&self, script: impl Into<Statement>) -> Result<()> {
        let Statement { text, options } = script.into();
        // Editors on Windows may start a file with a byte order mark.
        let text = text.trim_start_matches('\u{feff}');
        for range in split(text) {
            let statement = Statement { text: text[range.clone()].to_owned(), options };
            let location = || {
                let line = 1 + text[..range.start].matches('\n').count();
                format!("the statement at line {line} of the script")
            };
            let result = self.query(statement, ()).await;
            let rows = result.map_err(|error| error.context(location()))?;
            for warning in rows.warnings() {
                tracing::warn!("{}: {warning}", location());
            }
        }
        Ok(())
    }
}

/// Returns the statements, without their semicolons and the comments around them.
///
/// An unclosed quote, comment or block extends to the end, so that the node reports it.
fn split(script: &str) -> Vec<Range<usize>> {
    let mut statements = Vec::new();
    let mut current: Option<Range<usize>> = None;
    let mut in_block = false;
    let mut previous = "";
    let mut rest = skip_blanks(script);
    while !rest.is_empty() {
        let offset = script.len() - rest.len();
        let (token, tail) = rest.split_at(token_length(rest));
        rest = skip_blanks(tail);
        if token == ";" && !in_block {
            statements.extend(current.take());
            continue;
        }
        let statement = current.get_or_insert(offset..offset);
        let prefix = &script[statement.clone()];
        let is = str::eq_ignore_ascii_case;
        if is(token, "begin") && (prefix.is_empty() || is(prefix, "explain")) {
            in_block = true;
        } else if (is(previous, "apply") && is(token, "batch"))
            || (is(previous, "commit") && is(token, "transaction"))
        {
            in_block = false;
        }
        statement.end = offset + token.len();
        previous = token;
    }
    statements.extend(current);
    statements
}

/// Skips whitespace and complete comments.
fn skip_blanks(mut text: &str) -> &str {
    loop {
        text = text.trim_ascii_start();
        if text.starts_with("--") || text.starts_with("//") {
            text = text.trim_start_matches(|c| c != '\n' && c != '\r');
        } else if let Some(comment) = text.strip_prefix("/*")
            && let Some((_, rest)) = comment.split_once("*/")
        {
            text = rest;
        } else {
            return text;
        }
    }
}

/// Returns the length of the first word, quotation or other character.
fn token_length(text: &str) -> usize {
    // A doubled quote counts as two adjacent quotations.
    for (open, close) in [("'", "'"), ("\"", "\""), ("$$", "$$"), ("/*", "*/")] {
        if let Some(inside) = text.strip_prefix(open) {
            return inside.find(close).map_or(text.len(), |end| open.len() + end + close.len());
        }
    }
    let word_length = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    word_length.unwrap_or(text.len()).max(text.ceil_char_boundary(1))
}

#[cfg(all(test, feature = "embedded"))]
mod tests {
    use super::*;

    fn texts(script: &str) -> Vec<&str> {
        split(script).into_iter().map(|range| &script[range]).collect()
    }

    #[test]
    fn scripts_are_split_as_in_the_shell() {
        let pieces = [
            ";",
            "x_begin ",
            "Begin ",
            "explain ",
            "apply/**/BATCH ",
            "commit ",
            "transaction ",
            "'é;''--'",
            "\"a;\"\"'\"",
            "$$;'$$ ",
            "--;'\n",
            "//;\r",
            "/*/;'*/",
        ];
        for mut number in 0..pieces.len().pow(4) {
            let mut script = String::new();
            for _ in 0..4 {
                script.push_str(pieces[number % pieces.len()]);
                number /= pieces.len();
            }
            script.push_str("; last -- end");
            let mut expected = cql_lite::parser::split_statements(&script);
            expected.complete.push(expected.rest);
            assert_eq!(texts(&script), expected.complete, "{script:?}");
        }
    }

    #[test]
    fn unclosed_end_of_a_script_is_kept() {
        for end in ["'a; b", "\"a; b", "$$a; b", "/* a; b", "BEGIN BATCH a; b;", "é"] {
            assert_eq!(texts(&format!("USE a; {end}")), ["USE a", end]);
        }
    }
}
