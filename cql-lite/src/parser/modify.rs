//! INSERT, UPDATE, DELETE, BATCH and TRUNCATE.

use std::collections::{BTreeMap, BTreeSet};

use super::cursor::{ParseResult, Parser};
use crate::ast::{
    ArithmeticOperator, Assignment, AssignmentOperation, Attribute, Attributes, Batch, ColumnPart,
    Delete, DeleteTarget, Identifier, Insert, InsertSource, JsonDefault, Modification, Term,
    Truncate, Update,
};
use crate::lexer::{Keyword, Symbol, TokenKind};
use crate::wire::BatchKind;

impl Parser<'_> {
    /// Parses `INSERT INTO …`, starting at the keyword.
    pub(super) fn insert(&mut self) -> ParseResult<Insert> {
        self.advance();
        self.expect(Keyword::Into)?;
        let table = self.table_name()?;
        let source = if self.at(Symbol::OpenParen) {
            self.insert_values()?
        } else if self.eat(Keyword::Json) {
            self.insert_json()?
        } else {
            return self.no_viable_alternative();
        };
        let if_not_exists = self.if_not_exists()?;
        let attributes = self.attributes()?;
        Ok(Insert { table, source, if_not_exists, attributes })
    }

    fn insert_values(&mut self) -> ParseResult<InsertSource> {
        let columns = self.parenthesized(Self::column)?;
        self.expect(Keyword::Values)?;
        Ok(InsertSource::Values { columns, values: self.parenthesized(Self::term)? })
    }

    fn insert_json(&mut self) -> ParseResult<InsertSource> {
        let value = if let Some(marker) = self.marker()? {
            Term::Marker(marker)
        } else if self.at(TokenKind::String)
            && let Some(literal) = self.literal()
        {
            Term::Literal(literal)
        } else {
            return self.no_viable_alternative();
        };
        let mut default = JsonDefault::Null;
        if self.eat(Keyword::Default) {
            if self.eat(Keyword::Unset) {
                default = JsonDefault::Unset;
            } else if !self.eat(Keyword::Null) {
                return self.no_viable_alternative();
            }
        }
        Ok(InsertSource::Json { value, default })
    }

    /// Parses an optional `USING TIMESTAMP … AND TTL …`.
    fn attributes(&mut self) -> ParseResult<Attributes> {
        if !self.eat(Keyword::Using) {
            return Ok(Attributes::default());
        }
        let list = self.and_separated(|parser| {
            if parser.eat(Keyword::Timestamp) {
                return parser.integer_or_marker().map(Attribute::Timestamp);
            }
            if parser.eat(Keyword::Ttl) {
                return parser.integer_or_marker().map(Attribute::Ttl);
            }
            if parser.eat_word("timeout") {
                return parser.literal_or_marker().map(Attribute::Timeout);
            }
            parser.no_viable_alternative()
        })?;
        Ok(Attributes { list })
    }

    /// Parses the optional `USING` clause of a DELETE.
    fn delete_attributes(&mut self) -> ParseResult<Attributes> {
        let mut list = Vec::new();
        if let Some(timeout) = self.timeout_after(Keyword::Using)? {
            list.push(Attribute::Timeout(timeout));
            if self.eat_keywords(&[Keyword::And, Keyword::Timestamp])? {
                list.push(Attribute::Timestamp(self.integer_or_marker()?));
            }
        } else if self.eat_keywords(&[Keyword::Using, Keyword::Timestamp])? {
            list.push(Attribute::Timestamp(self.integer_or_marker()?));
            list.extend(self.timeout_after(Keyword::And)?.map(Attribute::Timeout));
        }
        Ok(Attributes { list })
    }

    /// Parses `keyword TIMEOUT value`, if that is next.
    pub(super) fn timeout_after(&mut self, keyword: Keyword) -> ParseResult<Option<Term>> {
        if !self.at(keyword) || !self.nth_at_word(1, "timeout") {
            return Ok(None);
        }
        self.skip(2);
        self.literal_or_marker().map(Some)
    }

    /// Parses `TRUNCATE …`, starting at the keyword.
    pub(super) fn truncate(&mut self) -> ParseResult<Truncate> {
        self.advance();
        if self.at(Keyword::Table) || self.at(Keyword::ColumnFamily) {
            self.advance();
        }
        let table = self.table_name()?;
        let timeout = self.timeout_after(Keyword::Using)?;
        Ok(Truncate { table, timeout })
    }

    /// Parses `UPDATE …`, starting at the keyword.
    pub(super) fn update(&mut self) -> ParseResult<Update> {
        self.advance();
        let table = self.table_name()?;
        let attributes = self.attributes()?;
        self.expect(Keyword::Set)?;
        let assignments = self.assignments()?;
        self.expect(Keyword::Where)?;
        let relations = self.allowing_references(false, Self::relations)?;
        let condition = self.allowing_references(false, Self::if_clause)?;
        Ok(Update { table, attributes, assignments, relations, condition })
    }

    /// Parses the assignments after SET. A column that is set as a whole may have no other
    /// operation, and a field may be set only once.
    fn assignments(&mut self) -> ParseResult<Vec<Assignment>> {
        let mut assigned_columns = BTreeMap::new();
        let mut fields = BTreeSet::new();
        self.comma_separated(|parser| {
            let assignment = parser.assignment()?;
            let sets_whole_column = matches!(assignment.operation, AssignmentOperation::Set(_));
            let column = &assignment.column;
            let previous = assigned_columns.insert(column.name.clone(), sets_whole_column);
            let repeats_field = match &assignment.operation {
                AssignmentOperation::SetField { field, .. } => {
                    !fields.insert((column.name.clone(), field.name.clone()))
                }
                _ => false,
            };
            if repeats_field || previous.is_some_and(|previous| previous || sets_whole_column) {
                let message = format!("Multiple incompatible setting of column {}", column.name);
                return parser.semantic_error(column.position, message);
            }
            Ok(assignment)
        })
    }

    fn assignment(&mut self) -> ParseResult<Assignment> {
        let column = self.column()?;
        let operation = match self.column_part()? {
            ColumnPart::Element(key) => {
                self.expect(Symbol::Equal)?;
                AssignmentOperation::SetElement { key, value: self.term()? }
            }
            ColumnPart::Field(field) => {
                self.expect(Symbol::Equal)?;
                AssignmentOperation::SetField { field, value: self.term()? }
            }
            _ if self.eat(Symbol::Equal) => self.assignment_rhs(&column)?,
            _ if self.eat(Symbol::PlusEqual) => AssignmentOperation::Add(self.term()?),
            _ if self.eat(Symbol::MinusEqual) => AssignmentOperation::Subtract(self.term()?),
            _ => return self.no_viable_alternative(),
        };
        Ok(Assignment { column, operation })
    }

    /// Parses the right-hand side of `column =`.
    fn assignment_rhs(&mut self, column: &Identifier) -> ParseResult<AssignmentOperation> {
        if Self::is_column(self.peek().kind) {
            match self.peek_at(1).kind {
                TokenKind::Symbol(Symbol::Plus) => return self.self_assignment(column, true),
                TokenKind::Symbol(Symbol::Minus) => return self.self_assignment(column, false),
                TokenKind::Integer => return self.add_integer(column),
                _ => {}
            }
        }
        let term = self.assigned_term()?;
        if !self.eat(Symbol::Plus) {
            return Ok(AssignmentOperation::Set(term));
        }
        let rhs_column = self.column()?;
        self.check_same_column(column, &rhs_column, "X = <value> + X")?;
        Ok(AssignmentOperation::Prepend(term))
    }

    /// `column + term` or `column - term`
    fn self_assignment(
        &mut self,
        column: &Identifier,
        is_addition: bool,
    ) -> ParseResult<AssignmentOperation> {
        let rhs_column = self.column()?;
        self.advance();
        let mut term = self.term()?;
        if is_addition {
            self.check_same_column(column, &rhs_column, "X = X +<value>")?;
            return Ok(AssignmentOperation::Add(term));
        }
        self.check_same_column(column, &rhs_column, "X = X -<value>")?;
        // Outside of transactions, `c - a + b` means `c - (a + b)`, as in Cassandra.
        if self.allows_references {
            invert_additive_operators(&mut term);
        }
        Ok(AssignmentOperation::Subtract(term))
    }

    /// Parses `column -3`, which lexes as a column and a negative integer.
    fn add_integer(&mut self, column: &Identifier) -> ParseResult<AssignmentOperation> {
        let rhs_column = self.column()?;
        let Some(literal) = self.literal() else { return self.no_viable_alternative() };
        let negative = literal.text.starts_with('-');
        let expected_syntax = if negative { "X = X - <value>" } else { "X = X + <value>" };
        self.check_same_column(column, &rhs_column, expected_syntax)?;
        Ok(AssignmentOperation::Add(Term::Literal(literal)))
    }

    fn check_same_column(
        &mut self,
        column: &Identifier,
        rhs_column: &Identifier,
        expected_syntax: &str,
    ) -> ParseResult<()> {
        if column.name == rhs_column.name {
            return Ok(());
        }
        let message = format!("Only expressions of the form {expected_syntax} are supported.");
        self.semantic_error(rhs_column.position, message)
    }

    /// Parses `DELETE …`, starting at the keyword.
    pub(super) fn delete(&mut self) -> ParseResult<Delete> {
        self.advance();
        let targets = if self.at(Keyword::From) {
            Vec::new()
        } else {
            self.comma_separated(Self::delete_target)?
        };
        self.expect(Keyword::From)?;
        let table = self.table_name()?;
        let attributes = self.delete_attributes()?;
        self.expect(Keyword::Where)?;
        let relations = self.allowing_references(false, Self::relations)?;
        let condition = self.allowing_references(false, Self::if_clause)?;
        Ok(Delete { targets, table, attributes, relations, condition })
    }

    fn delete_target(&mut self) -> ParseResult<DeleteTarget> {
        let column = self.column()?;
        Ok(DeleteTarget { column, part: self.column_part()? })
    }

    /// Parses `BEGIN … APPLY BATCH`, starting at the keyword.
    pub(super) fn batch(&mut self) -> ParseResult<Batch> {
        self.advance();
        let kind = if self.eat(Keyword::Unlogged) {
            BatchKind::Unlogged
        } else if self.eat(Keyword::Counter) {
            BatchKind::Counter
        } else {
            BatchKind::Logged
        };
        self.expect(Keyword::Batch)?;
        let attributes = self.attributes()?;
        let statements = self.modifications()?;
        self.expect_all(&[Keyword::Apply, Keyword::Batch])?;
        Ok(Batch { kind, attributes, statements })
    }

    /// Parses any number of INSERT, UPDATE and DELETE statements.
    pub(super) fn modifications(&mut self) -> ParseResult<Vec<Modification>> {
        let mut statements = Vec::new();
        loop {
            statements.push(match self.peek().kind {
                TokenKind::Keyword(Keyword::Insert) => Modification::Insert(self.insert()?),
                TokenKind::Keyword(Keyword::Update) => Modification::Update(self.update()?),
                TokenKind::Keyword(Keyword::Delete) => Modification::Delete(self.delete()?),
                _ => return Ok(statements),
            });
            self.eat(Symbol::Semicolon);
        }
    }
}

/// Turns the `a + b` of `c = c - a + b` into the `a - b` of the equivalent `c -= a - b`.
fn invert_additive_operators(term: &mut Term) {
    let Term::Arithmetic(chain) = term else { return };
    for step in &mut chain.rest {
        step.operator = match step.operator {
            ArithmeticOperator::Add => ArithmeticOperator::Subtract,
            ArithmeticOperator::Subtract => ArithmeticOperator::Add,
            multiplicative => multiplicative,
        };
    }
}
