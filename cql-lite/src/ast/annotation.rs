//! Comments and security labels of schema objects.

use super::{Identifier, QualifiedName};

/// `COMMENT ON … IS …` or `SECURITY LABEL ON … IS …`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Annotate {
    /// Which text the statement sets.
    pub kind: AnnotationKind,
    /// The name after `SECURITY LABEL FOR`.
    pub provider: Option<Identifier>,
    /// The object.
    pub target: AnnotationTarget,
    /// The new text, or `None` for `NULL`, which removes it.
    pub text: Option<String>,
}

/// The kinds of text that can be attached to a schema object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AnnotationKind {
    /// `COMMENT`
    Comment,
    /// `SECURITY LABEL`
    SecurityLabel,
}

impl AnnotationKind {
    /// Returns the words that start the statement.
    pub fn keywords(self) -> &'static str {
        match self {
            AnnotationKind::Comment => "COMMENT",
            AnnotationKind::SecurityLabel => "SECURITY LABEL",
        }
    }
}

/// The object that a comment or security label describes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AnnotationTarget {
    /// `KEYSPACE name`
    Keyspace(Identifier),
    /// `TABLE table`
    Table(QualifiedName),
    /// `COLUMN table.column`
    Column(QualifiedName, Identifier),
    /// `TYPE type`
    Type(QualifiedName),
    /// `FIELD type.field`
    Field(QualifiedName, Identifier),
}
