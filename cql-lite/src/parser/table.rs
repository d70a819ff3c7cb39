//! Tables and materialized views.

use super::cursor::{PARENTHESES, ParseResult, Parser};
use crate::ast::{
    AlterTable, AlterView, ColumnDefinition, ColumnMask, CreateTable, CreateTableLike, CreateView,
    PrimaryKey, Statement, TableAlteration,
};
use crate::lexer::{Keyword, Symbol};

impl Parser<'_> {
    /// Parses the rest of `CREATE TABLE`.
    pub(super) fn create_table(&mut self) -> ParseResult<Statement> {
        let if_not_exists = self.if_not_exists()?;
        let table = self.table_name()?;
        if self.eat(Keyword::Like) {
            let source = self.table_name()?;
            let (parts, properties) = self.copy_options()?;
            let create = CreateTableLike { if_not_exists, table, source, parts, properties };
            return Ok(Statement::CreateTableLike(Box::new(create)));
        }
        let mut columns = Vec::new();
        let mut primary_keys = Vec::new();
        self.expect(Symbol::OpenParen)?;
        loop {
            if self.at(Keyword::Primary) {
                primary_keys.push(self.primary_key()?);
            } else {
                let mut column = self.column_definition(true)?;
                column.primary_key = self.eat_keywords(&[Keyword::Primary, Keyword::Key])?;
                columns.push(column);
            }
            if !self.eat_commas() {
                break;
            }
        }
        self.expect(Symbol::CloseParen)?;
        let options = self.table_options(false)?;
        let create = CreateTable { if_not_exists, table, columns, primary_keys, options };
        Ok(Statement::CreateTable(Box::new(create)))
    }

    /// `name type [STATIC] [NOT NULL] [MASKED WITH …] [CHECK …]`
    fn column_definition(&mut self, allows_not_null: bool) -> ParseResult<ColumnDefinition> {
        let name = self.identifier()?;
        let type_name = self.type_name()?;
        let is_static = self.eat(Keyword::Static);
        let not_null = allows_not_null && self.eat_keywords(&[Keyword::Not, Keyword::Null])?;
        let mask = if self.at(Keyword::Masked) { Some(self.column_mask()?) } else { None };
        let constraints = self.column_constraints()?;
        Ok(ColumnDefinition {
            name,
            type_name,
            is_static,
            not_null,
            mask,
            constraints,
            primary_key: false,
        })
    }

    fn column_mask(&mut self) -> ParseResult<ColumnMask> {
        let position = self.expect(Keyword::Masked)?.position;
        self.expect(Keyword::With)?;
        if self.at(Keyword::Default) && !self.nth_at(1, Symbol::OpenParen) {
            self.advance();
            return Ok(ColumnMask { function: None, arguments: Vec::new(), position });
        }
        let function = Some(self.function_name()?);
        if !self.at(Symbol::OpenParen) {
            return self.no_viable_alternative();
        }
        let arguments = self.bracketed(PARENTHESES, Self::term)?;
        Ok(ColumnMask { function, arguments, position })
    }

    /// `PRIMARY KEY ((a, b), c)`
    fn primary_key(&mut self) -> ParseResult<PrimaryKey> {
        let position = self.position();
        self.expect_all(&[Keyword::Primary, Keyword::Key])?;
        self.expect(Symbol::OpenParen)?;
        let partition = self.one_or_parenthesized(Self::identifier)?;
        let mut clustering = Vec::new();
        while self.eat(Symbol::Comma) {
            clustering.push(self.identifier()?);
        }
        self.expect(Symbol::CloseParen)?;
        Ok(PrimaryKey { partition, clustering, position })
    }

    /// Parses the rest of `ALTER TABLE`.
    pub(super) fn alter_table(&mut self) -> ParseResult<AlterTable> {
        let if_exists = self.if_exists()?;
        let table = self.table_name()?;
        let alteration = if self.eat(Keyword::Alter) {
            self.alter_column()?
        } else if self.eat(Keyword::Add) {
            let if_not_exists = self.if_not_exists()?;
            let columns = self.one_or_parenthesized(|parser| parser.column_definition(false))?;
            TableAlteration::Add { if_not_exists, columns }
        } else if self.eat(Keyword::Drop) {
            self.drop_columns()?
        } else if self.eat(Keyword::Rename) {
            TableAlteration::Rename { if_exists: self.if_exists()?, renames: self.renames()? }
        } else if self.eat(Keyword::With) {
            TableAlteration::Properties(self.properties()?)
        } else {
            return self.no_viable_alternative();
        };
        Ok(AlterTable { if_exists, table, alteration })
    }

    fn alter_column(&mut self) -> ParseResult<TableAlteration> {
        let if_exists = self.if_exists()?;
        let column = self.column()?;
        if !if_exists && self.eat(Keyword::Type) {
            return Ok(TableAlteration::ColumnType { column, type_name: self.type_name()? });
        }
        if self.at(Keyword::Drop) && self.nth_at_word(1, "check") {
            self.skip(2);
            return Ok(TableAlteration::Check { if_exists, column, constraints: Vec::new() });
        }
        let constraints = self.column_constraints()?;
        if !constraints.is_empty() {
            return Ok(TableAlteration::Check { if_exists, column, constraints });
        }
        let mask = if self.eat_keywords(&[Keyword::Drop, Keyword::Masked])? {
            None
        } else if self.at(Keyword::Masked) {
            Some(self.column_mask()?)
        } else {
            return self.no_viable_alternative();
        };
        Ok(TableAlteration::Mask { if_exists, column, mask })
    }

    fn drop_columns(&mut self) -> ParseResult<TableAlteration> {
        if self.at(Keyword::Compact) && self.nth_at(1, Keyword::Storage) {
            self.expect_all(&[Keyword::Compact, Keyword::Storage])?;
            return Ok(TableAlteration::DropCompactStorage);
        }
        let if_exists = self.if_exists()?;
        let columns = self.one_or_parenthesized(Self::identifier)?;
        let has_timestamp = self.eat_keywords(&[Keyword::Using, Keyword::Timestamp])?;
        let timestamp = if has_timestamp { Some(self.integer("a timestamp")?) } else { None };
        Ok(TableAlteration::Drop { if_exists, columns, timestamp })
    }

    /// `rule` or `(rule, rule, …)`
    fn one_or_parenthesized<T>(
        &mut self,
        rule: fn(&mut Self) -> ParseResult<T>,
    ) -> ParseResult<Vec<T>> {
        if self.at(Symbol::OpenParen) { self.parenthesized(rule) } else { Ok(vec![rule(self)?]) }
    }

    /// Parses the rest of `CREATE MATERIALIZED VIEW`.
    pub(super) fn create_view(&mut self) -> ParseResult<CreateView> {
        let if_not_exists = self.if_not_exists()?;
        let view = self.table_name()?;
        self.expect_all(&[Keyword::As, Keyword::Select])?;
        let selection = self.selection()?;
        self.expect(Keyword::From)?;
        let base_table = self.table_name()?;
        let relations = self.view_filter()?;
        let primary_key = self.primary_key()?;
        let options = self.table_options(true)?;
        Ok(CreateView {
            if_not_exists,
            view,
            selection,
            base_table,
            relations,
            primary_key,
            options,
        })
    }

    /// Parses the rest of `ALTER MATERIALIZED VIEW`.
    pub(super) fn alter_view(&mut self) -> ParseResult<AlterView> {
        let if_exists = self.if_exists()?;
        let view = self.table_name()?;
        self.expect(Keyword::With)?;
        Ok(AlterView { if_exists, view, properties: self.properties()? })
    }
}
