//! INSERT, UPDATE, DELETE, BATCH and TRUNCATE.

use super::{ColumnPart, Identifier, IfClause, QualifiedName, Relation, Term};
use crate::wire::BatchKind;

/// `USING TIMESTAMP … AND TTL …`
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Attributes {
    /// The attributes in source order. If one is repeated, the last occurrence wins.
    pub list: Vec<Attribute>,
}

/// A `USING` attribute. Its value is a literal or a bind marker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Attribute {
    /// `TIMESTAMP term`
    Timestamp(Term),
    /// `TTL term`; not allowed in DELETE.
    Ttl(Term),
    /// `TIMEOUT term`, an extension of ScyllaDB.
    Timeout(Term),
}

impl Attributes {
    /// Returns the effective `TIMESTAMP`, if any.
    pub fn timestamp(&self) -> Option<&Term> {
        self.list.iter().rev().find_map(|attribute| match attribute {
            Attribute::Timestamp(term) => Some(term),
            Attribute::Ttl(_) | Attribute::Timeout(_) => None,
        })
    }

    /// Returns the effective `TTL`, if any.
    pub fn ttl(&self) -> Option<&Term> {
        self.list.iter().rev().find_map(|attribute| match attribute {
            Attribute::Ttl(term) => Some(term),
            Attribute::Timestamp(_) | Attribute::Timeout(_) => None,
        })
    }

    /// Returns the effective `TIMEOUT`, if any.
    pub fn timeout(&self) -> Option<&Term> {
        self.list.iter().rev().find_map(|attribute| match attribute {
            Attribute::Timeout(term) => Some(term),
            Attribute::Timestamp(_) | Attribute::Ttl(_) => None,
        })
    }

    /// Returns `true` if there is no `USING` clause.
    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }
}

/// `INSERT INTO …`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Insert {
    /// The table.
    pub table: QualifiedName,
    /// Columns with values, or JSON.
    pub source: InsertSource,
    /// `IF NOT EXISTS`
    pub if_not_exists: bool,
    /// `USING …`
    pub attributes: Attributes,
}

/// The data written by an INSERT.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InsertSource {
    /// `(a, b) VALUES (1, 2)`. The parser does not check that the lists have equal length.
    Values {
        /// The columns; at least one.
        columns: Vec<Identifier>,
        /// The values; at least one.
        values: Vec<Term>,
    },
    /// `JSON '{…}'`
    Json {
        /// The JSON document: a string literal or a bind marker.
        value: Term,
        /// The treatment of omitted columns.
        default: JsonDefault,
    },
}

/// The treatment of columns omitted from a JSON document.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum JsonDefault {
    /// `DEFAULT NULL`, the default: omitted columns are set to null.
    #[default]
    Null,
    /// `DEFAULT UNSET`: omitted columns are left unchanged.
    Unset,
}

/// `UPDATE … SET …`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Update {
    /// The table.
    pub table: QualifiedName,
    /// `USING …`
    pub attributes: Attributes,
    /// The assignments; at least one. A column that is set as a whole has no other assignment.
    pub assignments: Vec<Assignment>,
    /// The WHERE clause; at least one relation.
    pub relations: Vec<Relation>,
    /// `IF …`
    pub condition: Option<IfClause>,
}

/// One assignment of an UPDATE.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    /// The column.
    pub column: Identifier,
    /// The operation applied to the column.
    pub operation: AssignmentOperation,
}

/// The operation of an assignment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AssignmentOperation {
    /// `c = term`
    Set(Term),
    /// `c = c + term` or `c += term`. Also `c = c -3`, whose term is the literal `-3`.
    Add(Term),
    /// `c = c - term`, `c -= term`
    Subtract(Term),
    /// `c = term + c`
    Prepend(Term),
    /// `c[key] = value`: sets a map entry by key or a list element by index.
    SetElement {
        /// The key or index.
        key: Term,
        /// The value.
        value: Term,
    },
    /// `c.field = value`
    SetField {
        /// The field.
        field: Identifier,
        /// The value.
        value: Term,
    },
}

/// `DELETE … FROM …`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delete {
    /// The columns or elements to delete; empty to delete whole rows.
    pub targets: Vec<DeleteTarget>,
    /// The table.
    pub table: QualifiedName,
    /// `USING TIMESTAMP … AND TIMEOUT …`, each at most once.
    pub attributes: Attributes,
    /// The WHERE clause; at least one relation.
    pub relations: Vec<Relation>,
    /// `IF …`
    pub condition: Option<IfClause>,
}

/// A column, element or field removed by a DELETE.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteTarget {
    /// The column.
    pub column: Identifier,
    /// The part of the column that is removed.
    pub part: ColumnPart,
}

/// `BEGIN BATCH … APPLY BATCH`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The batch type.
    pub kind: BatchKind,
    /// `USING …`
    pub attributes: Attributes,
    /// The statements; may be empty.
    pub statements: Vec<Modification>,
}

/// A statement that is allowed in a batch or a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Modification {
    /// INSERT
    Insert(Insert),
    /// UPDATE
    Update(Update),
    /// DELETE
    Delete(Delete),
}

/// `TRUNCATE …`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Truncate {
    /// The table.
    pub table: QualifiedName,
    /// `USING TIMEOUT`, an extension of ScyllaDB: a literal or a bind marker.
    pub timeout: Option<Term>,
}
