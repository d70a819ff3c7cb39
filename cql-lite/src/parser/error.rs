//! The parser's public error type.

use std::fmt;

/// A syntax error with Cassandra's wording.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyntaxError {
    /// The 1-based line of the error.
    pub line: u32,
    /// The 0-based column, in UTF-16 code units.
    pub column: u32,
    /// The unexpected text, or `None` at the end of the statement.
    pub near: Option<String>,
    /// The expected token's grammar name (`K_FROM`, `')'`), if there was only one possibility.
    pub expected: Option<String>,
    /// Cassandra's message.
    pub message: String,
}

impl fmt::Display for SyntaxError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for SyntaxError {}
