//! Roles, users, identities and permissions.

use std::collections::BTreeSet;

use super::cursor::{ParseResult, Parser};
use crate::ast::{
    AddIdentity, AlterRole, CreateRole, ListPermissions, ListRoles, Permission, PermissionGrant,
    Permissions, Resource, RoleGrant, RoleOption, Statement,
};
use crate::lexer::{Keyword, Symbol, TokenKind};

impl Parser<'_> {
    /// Parses the rest of `CREATE ROLE`.
    pub(super) fn create_role(&mut self) -> ParseResult<CreateRole> {
        let if_not_exists = self.if_not_exists()?;
        let name = self.role_name()?;
        Ok(CreateRole { if_not_exists, name, options: self.role_options()? })
    }

    /// Parses the rest of `ALTER ROLE`.
    pub(super) fn alter_role(&mut self) -> ParseResult<AlterRole> {
        let if_exists = self.if_exists()?;
        let name = self.role_name()?;
        Ok(AlterRole { if_exists, name, options: self.role_options()? })
    }

    fn role_options(&mut self) -> ParseResult<Vec<RoleOption>> {
        if !self.eat(Keyword::With) {
            return Ok(Vec::new());
        }
        let position = self.position();
        let mut seen = BTreeSet::new();
        let options = self.and_separated(|parser| {
            let position = parser.position();
            let option = parser.role_option()?;
            if let Some(name) = unique_option_name(&option)
                && !seen.insert(name)
            {
                let message = format!("Multiple definition for property '{name}'");
                return parser.semantic_error(position, message);
            }
            Ok(option)
        })?;
        if seen.contains("PASSWORD") && seen.contains("HASHED_PASSWORD") {
            let message =
                "Options 'password' and 'hashed password' are mutually exclusive".to_owned();
            return self.semantic_error(position, message);
        }
        Ok(options)
    }

    fn role_option(&mut self) -> ParseResult<RoleOption> {
        let next = self.peek();
        let TokenKind::Keyword(keyword) = next.kind else { return self.no_viable_alternative() };
        let value: fn(&mut Self) -> ParseResult<RoleOption> = match keyword {
            Keyword::Password => |parser| parser.string().map(RoleOption::Password),
            Keyword::Hashed => |parser| parser.string().map(RoleOption::HashedPassword),
            Keyword::Options => |parser| parser.property_map().map(RoleOption::Options),
            Keyword::Superuser => |parser| parser.boolean().map(RoleOption::Superuser),
            Keyword::Login => |parser| parser.boolean().map(RoleOption::Login),
            Keyword::Access => return self.role_access(),
            _ => return self.no_viable_alternative(),
        };
        self.advance();
        if keyword == Keyword::Hashed {
            self.expect(Keyword::Password)?;
        }
        self.expect(Symbol::Equal)?;
        value(self)
    }

    /// Parses `true` or `false`.
    fn boolean(&mut self) -> ParseResult<bool> {
        let token = self.expect(TokenKind::Boolean)?;
        Ok(token.source(self.input()).eq_ignore_ascii_case("true"))
    }

    fn role_access(&mut self) -> ParseResult<RoleOption> {
        self.advance();
        if self.eat(Keyword::To) {
            let names = self.accessible_names(Keyword::Datacenters)?;
            return Ok(
                names.map_or(RoleOption::AccessToAllDatacenters, RoleOption::AccessToDatacenters)
            );
        }
        if self.eat(Keyword::From) {
            let names = self.accessible_names(Keyword::Cidrs)?;
            return Ok(names.map_or(RoleOption::AccessFromAllCidrs, RoleOption::AccessFromCidrs));
        }
        self.no_viable_alternative()
    }

    /// Parses `keyword {'…', …}`, or returns `None` for `ALL keyword`.
    fn accessible_names(&mut self, keyword: Keyword) -> ParseResult<Option<Vec<String>>> {
        if self.eat_keywords(&[Keyword::All, keyword])? {
            return Ok(None);
        }
        if !self.eat(keyword) {
            return self.no_viable_alternative();
        }
        self.expect(Symbol::OpenBrace)?;
        self.list_until(Symbol::CloseBrace, Self::string).map(Some)
    }

    /// Parses the rest of `CREATE USER`.
    pub(super) fn create_user(&mut self) -> ParseResult<CreateRole> {
        let if_not_exists = self.if_not_exists()?;
        let name = self.user_name()?;
        Ok(CreateRole { if_not_exists, name, options: self.user_options()? })
    }

    /// Parses the rest of `ALTER USER`.
    pub(super) fn alter_user(&mut self) -> ParseResult<AlterRole> {
        let if_exists = self.if_exists()?;
        let name = self.user_name()?;
        Ok(AlterRole { if_exists, name, options: self.user_options()? })
    }

    fn user_options(&mut self) -> ParseResult<Vec<RoleOption>> {
        let mut options = Vec::new();
        if self.eat(Keyword::With) {
            if self.eat(Keyword::Password) {
                options.push(RoleOption::Password(self.string()?));
            } else if self.eat_keywords(&[Keyword::Hashed, Keyword::Password])? {
                options.push(RoleOption::HashedPassword(self.string()?));
            } else {
                return self.no_viable_alternative();
            }
        }
        if self.eat(Keyword::Superuser) {
            options.push(RoleOption::Superuser(true));
        } else if self.eat(Keyword::NoSuperuser) {
            options.push(RoleOption::Superuser(false));
        }
        Ok(options)
    }

    /// Parses the rest of `ADD IDENTITY`.
    pub(super) fn add_identity(&mut self) -> ParseResult<AddIdentity> {
        let if_not_exists = self.if_not_exists()?;
        let identity = self.identity_name()?;
        self.expect_all(&[Keyword::To, Keyword::Role])?;
        Ok(AddIdentity { if_not_exists, identity, role: self.identity_name()? })
    }

    /// Parses `GRANT …` or `REVOKE …`, starting at the keyword.
    pub(super) fn grant_or_revoke(&mut self) -> ParseResult<Statement> {
        let is_grant = self.advance().kind == Keyword::Grant.into();
        let preposition = if is_grant { Keyword::To } else { Keyword::From };
        if self.at_permissions(preposition) {
            let permissions = self.permissions()?;
            self.expect(Keyword::On)?;
            let resource = self.resource()?;
            self.expect(preposition)?;
            let change =
                Box::new(PermissionGrant { permissions, resource, grantee: self.role_name()? });
            return Ok(if is_grant { Statement::Grant(change) } else { Statement::Revoke(change) });
        }
        let role = self.role_name()?;
        self.expect(preposition)?;
        let change = RoleGrant { role, grantee: self.role_name()? };
        Ok(if is_grant { Statement::GrantRole(change) } else { Statement::RevokeRole(change) })
    }

    /// Returns whether permissions follow. Some permission names are also valid role names.
    fn at_permissions(&mut self, preposition: Keyword) -> bool {
        match self.peek().kind {
            TokenKind::Keyword(Keyword::All | Keyword::Unmask | Keyword::SelectMasked) => {
                !self.nth_at(1, preposition)
            }
            TokenKind::Keyword(keyword) => permission(keyword).is_some(),
            _ => false,
        }
    }

    fn permissions(&mut self) -> ParseResult<Permissions> {
        if self.eat(Keyword::All) {
            self.eat(Keyword::Permissions);
            return Ok(Permissions::All);
        }
        self.comma_separated(|parser| {
            if let TokenKind::Keyword(keyword) = parser.peek().kind
                && let Some(permission) = permission(keyword)
            {
                parser.advance();
                parser.eat(Keyword::Permission);
                return Ok(permission);
            }
            parser.no_viable_alternative()
        })
        .map(Permissions::List)
    }

    fn resource(&mut self) -> ParseResult<Resource> {
        let TokenKind::Keyword(keyword) = self.peek().kind else {
            return self.table_name().map(Resource::Table);
        };
        let rule: fn(&mut Self) -> ParseResult<Resource> = match keyword {
            Keyword::All if self.at_all_resources() => Self::all_resources,
            Keyword::Keyspace | Keyword::Schema => |p| p.keyspace_name().map(Resource::Keyspace),
            Keyword::Table | Keyword::ColumnFamily => |p| p.table_name().map(Resource::Table),
            Keyword::Role if self.name_follows() => |p| p.role_name().map(Resource::Role),
            Keyword::Function if self.name_follows() => |p| {
                Ok(Resource::Function { name: p.function_name()?, arguments: p.argument_types()? })
            },
            Keyword::Mbean if self.nth_at(1, TokenKind::String) => {
                |p| p.string().map(Resource::Mbean)
            }
            Keyword::Mbeans if self.nth_at(1, TokenKind::String) => {
                |p| p.string().map(Resource::Mbeans)
            }
            _ => return self.table_name().map(Resource::Table),
        };
        self.advance();
        rule(self)
    }

    /// Returns whether a name follows the next token, which is then a keyword and not a table name.
    fn name_follows(&mut self) -> bool {
        let kind = self.peek_at(1).kind;
        kind == TokenKind::String || Self::is_identifier(kind) || Self::is_function_name(kind)
    }

    fn at_all_resources(&mut self) -> bool {
        matches!(
            self.peek_at(1).kind,
            TokenKind::Keyword(
                Keyword::Keyspaces
                    | Keyword::Tables
                    | Keyword::ColumnFamilies
                    | Keyword::Roles
                    | Keyword::Functions
                    | Keyword::Mbeans
            )
        )
    }

    /// Parses what follows `ALL`.
    fn all_resources(&mut self) -> ParseResult<Resource> {
        match self.advance().kind {
            TokenKind::Keyword(Keyword::Keyspaces) => Ok(Resource::AllKeyspaces),
            TokenKind::Keyword(Keyword::Roles) => Ok(Resource::AllRoles),
            TokenKind::Keyword(Keyword::Mbeans) => Ok(Resource::AllMbeans),
            TokenKind::Keyword(Keyword::Functions) => {
                if !self.eat_keywords(&[Keyword::In, Keyword::Keyspace])? {
                    return Ok(Resource::AllFunctions);
                }
                self.keyspace_name().map(Resource::AllFunctionsIn)
            }
            _ => {
                self.expect_all(&[Keyword::In, Keyword::Keyspace])?;
                self.keyspace_name().map(Resource::AllTables)
            }
        }
    }

    /// Parses `LIST …`, starting at the keyword.
    pub(super) fn list(&mut self) -> ParseResult<Statement> {
        match self.peek_at(1).kind {
            TokenKind::Keyword(Keyword::Users) => {
                self.skip(2);
                Ok(Statement::ListUsers)
            }
            TokenKind::Keyword(Keyword::Superusers) => {
                self.skip(2);
                Ok(Statement::ListSuperusers)
            }
            TokenKind::Keyword(Keyword::Roles) => {
                self.skip(2);
                let grantee = self.optional(Keyword::Of, Self::role_name)?;
                let no_recursive = self.eat(Keyword::NoRecursive);
                Ok(Statement::ListRoles(ListRoles { grantee, no_recursive }))
            }
            TokenKind::Keyword(keyword)
                if keyword == Keyword::All || permission(keyword).is_some() =>
            {
                self.advance();
                let permissions = self.permissions()?;
                let resource = self.optional(Keyword::On, Self::resource)?;
                let grantee = self.optional(Keyword::Of, Self::role_name)?;
                let no_recursive = self.eat(Keyword::NoRecursive);
                let list = ListPermissions { permissions, resource, grantee, no_recursive };
                Ok(Statement::ListPermissions(Box::new(list)))
            }
            _ => self.no_viable_alternative_at(1),
        }
    }
}

/// Returns the name of an option that may occur only once. `ACCESS` options may be repeated.
fn unique_option_name(option: &RoleOption) -> Option<&'static str> {
    match option {
        RoleOption::Password(_) => Some("PASSWORD"),
        RoleOption::HashedPassword(_) => Some("HASHED_PASSWORD"),
        RoleOption::Options(_) => Some("OPTIONS"),
        RoleOption::Superuser(_) => Some("SUPERUSER"),
        RoleOption::Login(_) => Some("LOGIN"),
        _ => None,
    }
}

fn permission(keyword: Keyword) -> Option<Permission> {
    let is_named = |permission: &Permission| permission.name().eq_ignore_ascii_case(keyword.word());
    Permission::ALL.iter().copied().find(is_named)
}
