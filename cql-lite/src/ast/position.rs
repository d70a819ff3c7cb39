//! Source positions of syntax tree nodes.

use std::fmt;

/// A position in a statement. As in Cassandra's messages, lines are 1-based and columns are 0-based
/// in UTF-16 code units.
///
/// All positions compare equal, so that nodes can derive `PartialEq` and trees are compared by
/// structure alone.
#[derive(Clone, Copy, Debug)]
pub struct Position {
    /// The 1-based line.
    pub line: u32,
    /// The 0-based column.
    pub column: u32,
}

impl Position {
    /// The start of the input. Also used for nodes that are constructed programmatically.
    pub const START: Position = Position { line: 1, column: 0 };
}

impl PartialEq for Position {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Position {}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}:{}", self.line, self.column)
    }
}
