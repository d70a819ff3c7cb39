//! The parser's public error type.

/// A syntax error with Cassandra's wording.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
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
