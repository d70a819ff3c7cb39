//! Tables and materialized views: CREATE, ALTER, and their properties.

use super::{
    CompareOperator, Direction, Identifier, Literal, MapLiteral, Position, QualifiedName, Relation,
    Selection, Term, TypeName,
};

/// A `name = value` pair in a WITH clause.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Property {
    /// The property's name.
    pub name: Identifier,
    /// The property's value.
    pub value: PropertyValue,
}

/// The value of a property.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PropertyValue {
    /// A constant. Only its text is significant: `1` and `'1'` are equivalent.
    Literal(Literal),
    /// A bare unreserved keyword, in lower case.
    Keyword(Identifier),
    /// `{'key': value, …}` with constant values and unique keys.
    Map(MapLiteral<Literal>),
    /// A `replication` map with ScyllaDB's `'dc': ['rack', …]`.
    RackLists {
        /// The entries whose values are constants.
        constants: MapLiteral<Literal>,
        /// The data centers with their distinct racks; at least one.
        racks: Vec<(Literal, Vec<Literal>)>,
    },
}

/// `CREATE TABLE …`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreateTable {
    /// `IF NOT EXISTS`
    pub if_not_exists: bool,
    /// The table.
    pub table: QualifiedName,
    /// The columns in source order.
    pub columns: Vec<ColumnDefinition>,
    /// The table-level `PRIMARY KEY (…)` clauses. The parser does not check that there is exactly
    /// one primary key, here or on a column.
    pub primary_keys: Vec<PrimaryKey>,
    /// The WITH clause.
    pub options: Vec<TableOption>,
}

/// `CREATE TABLE … LIKE …`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreateTableLike {
    /// `IF NOT EXISTS`
    pub if_not_exists: bool,
    /// The new table.
    pub table: QualifiedName,
    /// The table whose definition is copied.
    pub source: QualifiedName,
    /// The optional parts of the definition that the WITH clause names.
    pub parts: Vec<CopiedPart>,
    /// The properties that replace those of the source.
    pub properties: Vec<Property>,
}

/// A part of a table's definition that `CREATE TABLE … LIKE` copies only on request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopiedPart {
    /// `INDEXES`
    Indexes,
    /// `COMMENTS`
    Comments,
    /// `SECURITY LABELS`
    SecurityLabels,
}

/// `name type [STATIC] [NOT NULL] [MASKED WITH …] [CHECK …] [PRIMARY KEY]`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ColumnDefinition {
    /// The column.
    pub name: Identifier,
    /// The column's type.
    pub type_name: TypeName,
    /// `STATIC`
    pub is_static: bool,
    /// `NOT NULL` outside the `CHECK` clause; not allowed in ALTER TABLE.
    pub not_null: bool,
    /// `MASKED WITH …`
    pub mask: Option<ColumnMask>,
    /// The `CHECK` clause; empty if there is none.
    pub constraints: Vec<ColumnConstraint>,
    /// `PRIMARY KEY`; not allowed in ALTER TABLE.
    pub primary_key: bool,
}

/// One conjunct of a `CHECK` clause.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ColumnConstraint {
    /// `NOT NULL`
    NotNull,
    /// `column < value`
    Compare {
        /// The column.
        column: Identifier,
        /// The operator.
        operator: CompareOperator,
        /// The right-hand side.
        value: Term,
    },
    /// `JSON`, `JSON()` or `LENGTH() < value`
    Function {
        /// The function, which applies to the column implicitly.
        name: Identifier,
        /// The explicit arguments.
        arguments: Vec<Literal>,
        /// The operator and right-hand side, if any.
        comparison: Option<(CompareOperator, Term)>,
    },
}

/// `MASKED WITH function(…)`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ColumnMask {
    /// The masking function, or `None` for `DEFAULT`.
    pub function: Option<QualifiedName>,
    /// The arguments that follow the implicit column value.
    pub arguments: Vec<Term>,
    /// The position of `MASKED`.
    pub position: Position,
}

/// `PRIMARY KEY ((a, b), c, d)`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrimaryKey {
    /// The partition key's columns; at least one.
    pub partition: Vec<Identifier>,
    /// The clustering columns.
    pub clustering: Vec<Identifier>,
    /// The position of `PRIMARY`.
    pub position: Position,
}

/// One option in the WITH clause of a table or view.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TableOption {
    /// `name = value`
    Property(Property),
    /// `COMPACT STORAGE`; not allowed for views.
    CompactStorage(Position),
    /// `CLUSTERING ORDER BY (a ASC, b DESC)`
    ClusteringOrder {
        /// The columns with their directions.
        columns: Vec<(Identifier, Direction)>,
        /// The position of `CLUSTERING`.
        position: Position,
    },
}

/// `ALTER TABLE …`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AlterTable {
    /// `IF EXISTS` before the table's name.
    pub if_exists: bool,
    /// The table.
    pub table: QualifiedName,
    /// The change to apply.
    pub alteration: TableAlteration,
}

/// The operation of an ALTER TABLE statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TableAlteration {
    /// `ALTER column TYPE type`
    ColumnType {
        /// The column.
        column: Identifier,
        /// The new type.
        type_name: TypeName,
    },
    /// `ALTER [IF EXISTS] column MASKED WITH …`, or `DROP MASKED` if there is no mask.
    Mask {
        /// `IF EXISTS` before the column's name.
        if_exists: bool,
        /// The column.
        column: Identifier,
        /// The new mask.
        mask: Option<ColumnMask>,
    },
    /// `ALTER [IF EXISTS] column CHECK …`, or `DROP CHECK` if there are no constraints.
    Check {
        /// `IF EXISTS` before the column's name.
        if_exists: bool,
        /// The column.
        column: Identifier,
        /// The constraints that replace the column's.
        constraints: Vec<ColumnConstraint>,
    },
    /// `ADD [IF NOT EXISTS] a int` or `ADD (a int, b text)`
    Add {
        /// `IF NOT EXISTS` before the columns.
        if_not_exists: bool,
        /// The columns; at least one.
        columns: Vec<ColumnDefinition>,
    },
    /// `DROP [IF EXISTS] a` or `DROP (a, b)`
    Drop {
        /// `IF EXISTS` before the columns.
        if_exists: bool,
        /// The columns; at least one.
        columns: Vec<Identifier>,
        /// `USING TIMESTAMP microseconds`
        timestamp: Option<i64>,
    },
    /// `RENAME [IF EXISTS] a TO b AND …`
    Rename {
        /// `IF EXISTS` before the columns.
        if_exists: bool,
        /// The columns with their new names; at least one.
        renames: Vec<(Identifier, Identifier)>,
    },
    /// `DROP COMPACT STORAGE`
    DropCompactStorage,
    /// `WITH name = value AND …`
    Properties(Vec<Property>),
}

/// `CREATE MATERIALIZED VIEW …`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreateView {
    /// `IF NOT EXISTS`
    pub if_not_exists: bool,
    /// The view.
    pub view: QualifiedName,
    /// The selection list.
    pub selection: Selection,
    /// The base table.
    pub base_table: QualifiedName,
    /// The WHERE clause; empty if there is none.
    pub relations: Vec<Relation>,
    /// `PRIMARY KEY (…)`
    pub primary_key: PrimaryKey,
    /// The WITH clause.
    pub options: Vec<TableOption>,
}

/// `ALTER MATERIALIZED VIEW … WITH …`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AlterView {
    /// `IF EXISTS`
    pub if_exists: bool,
    /// The view.
    pub view: QualifiedName,
    /// The new properties; at least one.
    pub properties: Vec<Property>,
}
