//! Names of schema objects, roles and users.

use super::cursor::{ParseResult, Parser};
use crate::ast::{Identifier, QualifiedName, Quoting, RoleName};
use crate::lexer::{Symbol, TokenKind};
use crate::types::names::RESERVED_TYPE_NAMES;

impl Parser<'_> {
    /// Parses a schema object name, with a dedicated error for a bind marker.
    fn schema_name(&mut self, object_type: &str) -> ParseResult<Identifier> {
        let next = self.peek();
        if next.kind == Symbol::Question.into() {
            let message = format!("Bind variables cannot be used for {object_type} names");
            return self.semantic_error(next.position, message);
        }
        self.identifier()
    }

    /// Parses an optional `keyspace.`, whose name `rule` parses.
    fn qualifier(
        &mut self,
        rule: fn(&mut Self) -> ParseResult<Identifier>,
    ) -> ParseResult<Option<Identifier>> {
        if !self.nth_at(1, Symbol::Dot) {
            return Ok(None);
        }
        let keyspace = rule(self)?;
        self.expect(Symbol::Dot)?;
        Ok(Some(keyspace))
    }

    fn qualified_name(&mut self, object_type: &str) -> ParseResult<QualifiedName> {
        let keyspace = self.qualifier(Self::keyspace_name)?;
        Ok(QualifiedName { keyspace, name: self.schema_name(object_type)? })
    }

    /// Parses a keyspace name.
    pub(super) fn keyspace_name(&mut self) -> ParseResult<Identifier> {
        self.schema_name("keyspace")
    }

    /// Parses a table or view name.
    pub(super) fn table_name(&mut self) -> ParseResult<QualifiedName> {
        self.qualified_name("table")
    }

    /// Parses an index name with an optional keyspace.
    pub(super) fn index_name(&mut self) -> ParseResult<QualifiedName> {
        self.qualified_name("index")
    }

    /// Parses the unqualified name in CREATE INDEX.
    pub(super) fn new_index_name(&mut self) -> ParseResult<Identifier> {
        self.schema_name("index")
    }

    /// Parses the name of a user-defined type.
    pub(super) fn user_type_name(&mut self) -> ParseResult<QualifiedName> {
        let keyspace = self.qualifier(Self::identifier)?;
        let next = self.peek();
        let mut name = self.name_if(Self::is_type_name)?;
        let source = next.source(self.input());
        if next.kind == TokenKind::Identifier && RESERVED_TYPE_NAMES.contains(&source) {
            let message = format!("Invalid (reserved) user type name {source}");
            return self.semantic_error(next.position, message);
        }
        // A reserved name in different case is accepted and treated as if it were quoted.
        name.quoted |= RESERVED_TYPE_NAMES.contains(&name.name.as_str());
        Ok(QualifiedName { keyspace, name })
    }

    /// Parses a function name that need not be followed by arguments.
    pub(super) fn function_name(&mut self) -> ParseResult<QualifiedName> {
        let keyspace = self.qualifier(Self::keyspace_name)?;
        Ok(QualifiedName { keyspace, name: self.function_name_part()? })
    }

    /// Parses an unqualified function name.
    pub(super) fn function_name_part(&mut self) -> ParseResult<Identifier> {
        self.name_if(Self::is_function_name)
    }

    /// Parses a role name.
    pub(super) fn role_name(&mut self) -> ParseResult<RoleName> {
        let next = self.peek();
        let quoting = match next.kind {
            TokenKind::String => Quoting::String,
            TokenKind::QuotedName => Quoting::Identifier,
            kind if kind == Symbol::Question.into() => {
                let message = "Bind variables cannot be used for role names".to_owned();
                return self.semantic_error(next.position, message);
            }
            kind if Self::is_identifier(kind) => Quoting::Bare,
            _ => return self.no_viable_alternative(),
        };
        self.advance();
        let mut name = next.text(self.input());
        if quoting == Quoting::Bare {
            name.make_ascii_lowercase();
        }
        Ok(RoleName { name, quoting, position: next.position })
    }

    pub(super) fn user_name(&mut self) -> ParseResult<RoleName> {
        self.cased_name("user names and USER is deprecated, please use ROLE")
    }

    pub(super) fn identity_name(&mut self) -> ParseResult<RoleName> {
        self.cased_name("identity")
    }

    /// Parses a user or identity name, preserving its case. A double-quoted name is an error whose
    /// message mentions `object_type`.
    fn cased_name(&mut self, object_type: &str) -> ParseResult<RoleName> {
        let next = self.peek();
        let quoting = match next.kind {
            TokenKind::Identifier => Quoting::Bare,
            TokenKind::String => Quoting::String,
            TokenKind::QuotedName => {
                let message = format!("Quoted strings are are not supported for {object_type}");
                return self.semantic_error(next.position, message);
            }
            _ => return self.no_viable_alternative(),
        };
        self.advance();
        Ok(RoleName { name: next.text(self.input()), quoting, position: next.position })
    }
}
