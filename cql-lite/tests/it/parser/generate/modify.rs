//! Generators for INSERT, UPDATE, DELETE, BATCH, TRUNCATE and USE.

use cql_lite::ast::{
    Assignment, AssignmentOperation, Attribute, Attributes, Batch, ColumnPart, Condition, Delete,
    DeleteTarget, IfClause, Insert, InsertSource, JsonDefault, Modification, Predicate, Statement,
    Term, Truncate, Update,
};
use cql_lite::wire::BatchKind;

use super::Generator;

impl Generator<'_> {
    pub(super) fn modification(&mut self) -> Statement {
        match self.choose_below(6) {
            0 => Statement::Insert(Box::new(self.insert())),
            1 => Statement::Update(Box::new(self.update())),
            2 => Statement::Delete(Box::new(self.delete())),
            3 => Statement::Batch(Batch {
                kind: self.one_of(&[BatchKind::Logged, BatchKind::Unlogged, BatchKind::Counter]),
                attributes: self.attributes(),
                statements: self.repeat(0, |generator| match generator.choose_below(3) {
                    0 => Modification::Insert(generator.insert()),
                    1 => Modification::Update(generator.update()),
                    _ => Modification::Delete(generator.delete()),
                }),
            }),
            4 => Statement::Truncate(Box::new(Truncate {
                table: self.qualified(),
                timeout: self.option(Self::integer_or_marker),
            })),
            _ => Statement::Use(self.name()),
        }
    }

    fn attributes(&mut self) -> Attributes {
        let list = self.repeat(0, |generator| {
            let attribute =
                generator.one_of(&[Attribute::Timestamp, Attribute::Ttl, Attribute::Timeout]);
            attribute(generator.integer_or_marker())
        });
        Attributes { list }
    }

    fn insert(&mut self) -> Insert {
        let table = self.qualified();
        let source = if self.flag() {
            let value = if self.flag() {
                Term::Marker(self.marker())
            } else {
                Term::Literal(self.string_literal())
            };
            let default = self.one_of(&[JsonDefault::Null, JsonDefault::Unset]);
            InsertSource::Json { value, default }
        } else {
            InsertSource::Values {
                columns: self.repeat(1, Self::name),
                values: self.repeat(1, Self::term),
            }
        };
        Insert { table, source, if_not_exists: self.flag(), attributes: self.attributes() }
    }

    fn update(&mut self) -> Update {
        let table = self.qualified();
        let attributes = self.attributes();
        let mut assignments: Vec<Assignment> = vec![self.assignment()];
        // Use a different column, since two assignments to one column may conflict.
        if self.flag() {
            let mut second = self.assignment();
            second.column.name.push_str("_2");
            assignments.push(second);
        }
        let relations = self.repeat(1, Self::relation);
        Update { table, attributes, assignments, relations, condition: self.condition() }
    }

    fn assignment(&mut self) -> Assignment {
        let column = self.name();
        let operation = match self.choose_below(6) {
            0 => AssignmentOperation::Set(self.term()),
            1 => AssignmentOperation::Add(self.term()),
            2 => AssignmentOperation::Subtract(self.term()),
            3 => AssignmentOperation::Prepend(self.term()),
            4 => AssignmentOperation::SetElement { key: self.term(), value: self.term() },
            _ => AssignmentOperation::SetField { field: self.name(), value: self.term() },
        };
        Assignment { column, operation }
    }

    fn column_part(&mut self) -> ColumnPart {
        match self.choose_below(3) {
            0 => ColumnPart::Whole,
            1 => ColumnPart::Element(self.term()),
            _ => ColumnPart::Field(self.name()),
        }
    }

    fn delete(&mut self) -> Delete {
        let targets = self.repeat(0, |generator| DeleteTarget {
            column: generator.name(),
            part: generator.column_part(),
        });
        let table = self.qualified();
        let mut attributes = Attributes::default();
        for attribute in [Attribute::Timestamp, Attribute::Timeout] {
            attributes.list.extend(self.option(Self::integer_or_marker).map(attribute));
        }
        let relations = self.repeat(1, Self::relation);
        Delete { targets, table, attributes, relations, condition: self.condition() }
    }

    fn condition(&mut self) -> Option<IfClause> {
        match self.choose_below(4) {
            0 | 1 => None,
            2 => Some(IfClause::Exists),
            _ => Some(IfClause::Conditions(self.repeat(1, |generator| {
                let column = generator.name();
                let part = generator.column_part();
                let predicate = match generator.choose_below(4) {
                    2 if part == ColumnPart::Whole => Predicate::Contains(generator.term()),
                    3 if part == ColumnPart::Whole => Predicate::ContainsKey(generator.term()),
                    1 => Predicate::In(generator.in_values(Self::term)),
                    _ => generator.compare(Self::term),
                };
                Condition { column, part, predicate }
            }))),
        }
    }
}
