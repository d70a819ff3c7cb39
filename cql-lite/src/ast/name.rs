//! Names: identifiers, qualified names, role names.

use super::Position;

/// An identifier. As in Cassandra, unquoted identifiers are folded to lower case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identifier {
    /// The name: case-folded if unquoted, unescaped if quoted.
    pub name: String,
    /// Whether it was written in double quotes.
    pub quoted: bool,
    /// The source position.
    pub position: Position,
}

impl Identifier {
    /// Creates an identifier without a source position, quoted if `name` requires it.
    pub fn new(name: impl Into<String>) -> Self {
        let name = name.into();
        let quoted = !crate::lexer::is_plain_identifier(&name);
        Identifier { name, quoted, position: Position::START }
    }

    /// Returns the name.
    pub fn as_str(&self) -> &str {
        &self.name
    }
}

/// An optionally keyspace-qualified name of a table, view, index, function or type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QualifiedName {
    /// The keyspace, if specified.
    pub keyspace: Option<Identifier>,
    /// The unqualified name.
    pub name: Identifier,
}

impl QualifiedName {
    /// Returns the position of the first component.
    pub fn position(&self) -> Position {
        self.keyspace.as_ref().map_or(self.name.position, |keyspace| keyspace.position)
    }
}

/// The name of a role, a user or an identity. Strings and quoted names keep their case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoleName {
    /// The name: folded to lower case if it was a bare identifier.
    pub name: String,
    /// The quoting used in the source.
    pub quoting: Quoting,
    /// The source position.
    pub position: Position,
}

/// The quoting of a role name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quoting {
    /// `name`
    Bare,
    /// `"name"`
    Identifier,
    /// `'name'`
    String,
}
