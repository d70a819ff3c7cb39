//! Generators for table and materialized view statements.

use cql_lite::ast::{
    AlterTable, AlterView, Annotate, AnnotationKind, AnnotationTarget, ColumnConstraint,
    ColumnDefinition, ColumnMask, CompareOperator, CopiedPart, CreateTable, CreateTableLike,
    CreateView, Direction, Drop, Identifier, Literal, MapLiteral, Position, PrimaryKey, Property,
    PropertyValue, Statement, TableAlteration, TableOption, Term,
};

use super::Generator;

impl Generator<'_> {
    pub(super) fn table_statement(&mut self) -> Statement {
        match self.choose_below(8) {
            0 | 1 => Statement::CreateTable(Box::new(self.create_table())),
            2 => Statement::AlterTable(Box::new(AlterTable {
                if_exists: self.flag(),
                table: self.qualified(),
                alteration: self.table_alteration(),
            })),
            3 => Statement::CreateView(Box::new(CreateView {
                if_not_exists: self.flag(),
                view: self.qualified(),
                selection: self.selection(),
                base_table: self.qualified(),
                relations: self.repeat(0, Self::relation),
                primary_key: self.primary_key(),
                options: self.table_options(true),
            })),
            4 => Statement::AlterView(AlterView {
                if_exists: self.flag(),
                view: self.qualified(),
                properties: self.properties(1),
            }),
            5 => Statement::CreateTableLike(Box::new(CreateTableLike {
                if_not_exists: self.flag(),
                table: self.qualified(),
                source: self.qualified(),
                parts: self.repeat(0, |generator| {
                    generator.one_of(&[
                        CopiedPart::Indexes,
                        CopiedPart::Comments,
                        CopiedPart::SecurityLabels,
                    ])
                }),
                properties: self.properties(0),
            })),
            6 => Statement::Annotate(Box::new(self.annotate())),
            _ => {
                let drop = Drop { if_exists: self.flag(), name: self.qualified() };
                if self.flag() { Statement::DropTable(drop) } else { Statement::DropView(drop) }
            }
        }
    }

    pub(super) fn property_map(&mut self) -> MapLiteral<Literal> {
        let mut entries = self.repeat(0, |generator| (generator.literal(), generator.literal()));
        for (index, (key, _)) in entries.iter_mut().enumerate() {
            *key = super::super::string_literal(&format!("{}{index}", key.text));
        }
        MapLiteral { entries, position: Position::START }
    }

    /// Generates properties with distinct names.
    pub(super) fn properties(&mut self, min: usize) -> Vec<Property> {
        let mut properties = self.repeat(min, |generator| Property {
            name: generator.name(),
            value: match generator.choose_below(3) {
                0 => PropertyValue::Literal(generator.literal()),
                1 => PropertyValue::Map(generator.property_map()),
                _ => PropertyValue::Keyword(Identifier::new("values")),
            },
        });
        for (index, property) in properties.iter_mut().enumerate() {
            property.name.name.push_str(&format!("_{index}"));
        }
        properties
    }

    fn table_options(&mut self, is_view: bool) -> Vec<TableOption> {
        let mut options: Vec<TableOption> =
            self.properties(0).into_iter().map(TableOption::Property).collect();
        if !is_view && self.flag() {
            options.push(TableOption::CompactStorage(Position::START));
        }
        if self.flag() {
            let columns = self.repeat(1, |generator| {
                let direction = generator.one_of(&[Direction::Ascending, Direction::Descending]);
                (generator.name(), direction)
            });
            options.push(TableOption::ClusteringOrder { columns, position: Position::START });
        }
        options
    }

    fn create_table(&mut self) -> CreateTable {
        let if_not_exists = self.flag();
        let table = self.qualified();
        let mut columns = self.repeat(1, Self::column);
        if let Some(column) = columns.first_mut() {
            column.primary_key = self.flag();
            column.not_null = self.flag();
        }
        let primary_keys = self.repeat(0, Self::primary_key);
        let options = self.table_options(false);
        CreateTable { if_not_exists, table, columns, primary_keys, options }
    }

    fn column(&mut self) -> ColumnDefinition {
        ColumnDefinition {
            name: self.name(),
            type_name: self.type_name(),
            is_static: self.flag(),
            not_null: false,
            mask: self.option(Self::mask),
            constraints: self.repeat(0, Self::constraint),
            primary_key: false,
        }
    }

    fn constraint(&mut self) -> ColumnConstraint {
        let operator = self.one_of(&[CompareOperator::Less, CompareOperator::NotEqual]);
        let value = Term::Literal(self.literal());
        match self.choose_below(3) {
            0 => ColumnConstraint::NotNull,
            1 => ColumnConstraint::Compare { column: self.name(), operator, value },
            _ => ColumnConstraint::Function {
                name: self.name(),
                arguments: self.repeat(0, Self::literal),
                comparison: self.flag().then_some((operator, value)),
            },
        }
    }

    fn annotate(&mut self) -> Annotate {
        let kind = self.one_of(&[AnnotationKind::Comment, AnnotationKind::SecurityLabel]);
        let provider = self.option(Self::name).filter(|_| kind == AnnotationKind::SecurityLabel);
        let target = match self.choose_below(4) {
            0 => AnnotationTarget::Keyspace(self.name()),
            1 => AnnotationTarget::Table(self.qualified()),
            2 => AnnotationTarget::Column(self.qualified(), self.name()),
            _ => AnnotationTarget::Field(self.qualified(), self.name()),
        };
        let text = self.option(|generator| generator.literal().text);
        Annotate { kind, provider, target, text }
    }

    fn mask(&mut self) -> ColumnMask {
        let function = self.option(Self::function_name);
        let arguments = if function.is_some() { self.repeat(0, Self::term) } else { Vec::new() };
        ColumnMask { function, arguments, position: Position::START }
    }

    fn primary_key(&mut self) -> PrimaryKey {
        PrimaryKey {
            partition: self.repeat(1, Self::name),
            clustering: self.repeat(0, Self::name),
            position: Position::START,
        }
    }

    fn table_alteration(&mut self) -> TableAlteration {
        match self.choose_below(8) {
            0 => TableAlteration::Add {
                if_not_exists: self.flag(),
                columns: self.repeat(1, Self::column),
            },
            1 => TableAlteration::Drop {
                if_exists: self.flag(),
                columns: self.repeat(1, Self::name),
                timestamp: self.option(|generator| generator.choose_below(1000) as i64 - 500),
            },
            2 => TableAlteration::Rename { if_exists: self.flag(), renames: self.renames() },
            3 => TableAlteration::DropCompactStorage,
            4 => TableAlteration::Properties(self.properties(1)),
            5 => TableAlteration::Mask {
                if_exists: self.flag(),
                column: self.name(),
                mask: self.option(Self::mask),
            },
            6 => TableAlteration::Check {
                if_exists: self.flag(),
                column: self.name(),
                constraints: self.repeat(0, Self::constraint),
            },
            _ => TableAlteration::ColumnType { column: self.name(), type_name: self.type_name() },
        }
    }

    pub(super) fn renames(&mut self) -> Vec<(Identifier, Identifier)> {
        self.repeat(1, |generator| (generator.name(), generator.name()))
    }
}
