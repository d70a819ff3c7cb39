//! Keyspace, type, index, trigger, function, aggregate and DROP statements.

use super::cursor::{PARENTHESES, ParseResult, Parser};
use crate::ast::{
    AlterKeyspace, AlterType, CreateAggregate, CreateFunction, CreateIndex, CreateKeyspace,
    CreateTrigger, CreateType, Drop, DropFunction, DropTrigger, Identifier, IndexTarget,
    IndexTargetKind, TypeAlteration, TypeName,
};
use crate::lexer::{Keyword, Symbol, TokenKind};

impl Parser<'_> {
    /// Parses the rest of `CREATE KEYSPACE`.
    pub(super) fn create_keyspace(&mut self) -> ParseResult<CreateKeyspace> {
        let if_not_exists = self.if_not_exists()?;
        let keyspace = self.keyspace_name()?;
        if self.at(TokenKind::End) || self.at(Symbol::Semicolon) {
            return Ok(CreateKeyspace { if_not_exists, keyspace, properties: Vec::new() });
        }
        self.expect(Keyword::With)?;
        Ok(CreateKeyspace { if_not_exists, keyspace, properties: self.properties()? })
    }

    /// Parses the rest of `ALTER KEYSPACE`.
    pub(super) fn alter_keyspace(&mut self) -> ParseResult<AlterKeyspace> {
        let if_exists = self.if_exists()?;
        let keyspace = self.keyspace_name()?;
        self.expect(Keyword::With)?;
        Ok(AlterKeyspace { if_exists, keyspace, properties: self.properties()? })
    }

    /// Parses `[IF EXISTS] name` after the keywords of a DROP statement.
    pub(super) fn drop<N>(
        &mut self,
        name: fn(&mut Self) -> ParseResult<N>,
    ) -> ParseResult<Drop<N>> {
        let if_exists = self.if_exists()?;
        Ok(Drop { if_exists, name: name(self)? })
    }

    /// Parses the rest of `CREATE TYPE`.
    pub(super) fn create_type(&mut self) -> ParseResult<CreateType> {
        let if_not_exists = self.if_not_exists()?;
        let name = self.user_type_name()?;
        self.expect(Symbol::OpenParen)?;
        let mut fields = Vec::new();
        loop {
            fields.push(self.typed_name()?);
            if !self.eat_commas() {
                break;
            }
        }
        self.expect(Symbol::CloseParen)?;
        Ok(CreateType { if_not_exists, name, fields })
    }

    /// `name type`
    fn typed_name(&mut self) -> ParseResult<(Identifier, TypeName)> {
        Ok((self.identifier()?, self.type_name()?))
    }

    /// Parses the rest of `ALTER TYPE`.
    pub(super) fn alter_type(&mut self) -> ParseResult<AlterType> {
        let if_exists = self.if_exists()?;
        let name = self.user_type_name()?;
        let alteration = if self.eat(Keyword::Alter) {
            let field = self.identifier()?;
            self.expect(Keyword::Type)?;
            TypeAlteration::FieldType { field, type_name: self.type_name()? }
        } else if self.eat(Keyword::Add) {
            let if_not_exists = self.if_not_exists()?;
            let field = self.identifier()?;
            TypeAlteration::Add { if_not_exists, field, type_name: self.type_name()? }
        } else if self.eat(Keyword::Rename) {
            let if_exists = self.if_exists()?;
            TypeAlteration::Rename { if_exists, renames: self.renames()? }
        } else {
            return self.no_viable_alternative();
        };
        Ok(AlterType { if_exists, name, alteration })
    }

    /// `a TO b AND c TO d`
    pub(super) fn renames(&mut self) -> ParseResult<Vec<(Identifier, Identifier)>> {
        self.and_separated(|parser| {
            let from = parser.identifier()?;
            parser.expect(Keyword::To)?;
            Ok((from, parser.identifier()?))
        })
    }

    /// Parses the rest of `CREATE [CUSTOM] INDEX`.
    pub(super) fn create_index(&mut self, custom: bool) -> ParseResult<CreateIndex> {
        let if_not_exists = self.if_not_exists()?;
        let name = if self.at(Keyword::On) { None } else { Some(self.new_index_name()?) };
        self.expect(Keyword::On)?;
        let table = self.table_name()?;
        self.expect(Symbol::OpenParen)?;
        let mut partition_key = Vec::new();
        if self.at(Symbol::OpenParen) {
            partition_key = self.parenthesized(Self::column)?;
            self.expect(Symbol::Comma)?;
        }
        let targets = if partition_key.is_empty() && self.at(Symbol::CloseParen) {
            Vec::new()
        } else {
            self.comma_separated(Self::index_target)?
        };
        self.expect(Symbol::CloseParen)?;
        let class = self.optional(Keyword::Using, Self::string)?;
        let properties = if self.eat(Keyword::With) { self.properties()? } else { Vec::new() };
        Ok(CreateIndex {
            custom,
            if_not_exists,
            name,
            table,
            partition_key,
            targets,
            class,
            properties,
        })
    }

    fn index_target(&mut self) -> ParseResult<IndexTarget> {
        let kind = match self.peek().kind {
            TokenKind::Keyword(Keyword::Values) => IndexTargetKind::Values,
            TokenKind::Keyword(Keyword::Keys) => IndexTargetKind::Keys,
            TokenKind::Keyword(Keyword::Entries) => IndexTargetKind::Entries,
            TokenKind::Keyword(Keyword::Full) => IndexTargetKind::Full,
            _ => IndexTargetKind::Simple,
        };
        if kind == IndexTargetKind::Simple || !self.nth_at(1, Symbol::OpenParen) {
            return Ok(IndexTarget { kind: IndexTargetKind::Simple, column: self.column()? });
        }
        self.skip(2);
        let column = self.column()?;
        self.expect(Symbol::CloseParen)?;
        Ok(IndexTarget { kind, column })
    }

    /// Parses the rest of `CREATE TRIGGER`.
    pub(super) fn create_trigger(&mut self) -> ParseResult<CreateTrigger> {
        let if_not_exists = self.if_not_exists()?;
        let name = self.identifier()?;
        self.expect(Keyword::On)?;
        let table = self.table_name()?;
        self.expect(Keyword::Using)?;
        Ok(CreateTrigger { if_not_exists, name, table, class: self.string()? })
    }

    /// Parses the rest of `DROP TRIGGER`.
    pub(super) fn drop_trigger(&mut self) -> ParseResult<DropTrigger> {
        let if_exists = self.if_exists()?;
        let name = self.identifier()?;
        self.expect(Keyword::On)?;
        Ok(DropTrigger { if_exists, name, table: self.table_name()? })
    }

    /// Parses the rest of `CREATE [OR REPLACE] FUNCTION`.
    pub(super) fn create_function(&mut self, or_replace: bool) -> ParseResult<CreateFunction> {
        let if_not_exists = self.if_not_exists()?;
        let name = self.function_name()?;
        let arguments = self.bracketed(PARENTHESES, Self::typed_name)?;
        let called_on_null = self.eat(Keyword::Called);
        if !called_on_null {
            if !self.at(Keyword::Returns) {
                return self.no_viable_alternative();
            }
            self.expect_all(&[Keyword::Returns, Keyword::Null])?;
        }
        self.expect_all(&[Keyword::On, Keyword::Null, Keyword::Input, Keyword::Returns])?;
        let returns = self.type_name()?;
        self.expect(Keyword::Language)?;
        if !self.at(TokenKind::Identifier) {
            return self.mismatch(TokenKind::Identifier.name());
        }
        let language = self.take_name();
        self.expect(Keyword::As)?;
        let body = self.string()?;
        Ok(CreateFunction {
            or_replace,
            if_not_exists,
            name,
            arguments,
            called_on_null,
            returns,
            language,
            body,
        })
    }

    /// Parses the rest of `CREATE [OR REPLACE] AGGREGATE`.
    pub(super) fn create_aggregate(&mut self, or_replace: bool) -> ParseResult<CreateAggregate> {
        let if_not_exists = self.if_not_exists()?;
        let name = self.function_name()?;
        let arguments = self.argument_types()?;
        self.expect(Keyword::Sfunc)?;
        let state_function = self.function_name_part()?;
        self.expect(Keyword::Stype)?;
        let state_type = self.type_name()?;
        let final_function = self.optional(Keyword::FinalFunc, Self::function_name_part)?;
        let initial_state = self.optional(Keyword::InitCond, Self::term)?;
        Ok(CreateAggregate {
            or_replace,
            if_not_exists,
            name,
            arguments,
            state_function,
            state_type,
            final_function,
            initial_state,
        })
    }

    /// `(type, …)`
    pub(super) fn argument_types(&mut self) -> ParseResult<Vec<TypeName>> {
        self.bracketed(PARENTHESES, Self::type_name)
    }

    /// Parses the rest of `DROP FUNCTION` or `DROP AGGREGATE`.
    pub(super) fn drop_function(&mut self) -> ParseResult<DropFunction> {
        let if_exists = self.if_exists()?;
        let name = self.function_name()?;
        let arguments =
            if self.at(Symbol::OpenParen) { Some(self.argument_types()?) } else { None };
        Ok(DropFunction { if_exists, name, arguments })
    }
}
