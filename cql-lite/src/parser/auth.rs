//! Roles, users, identities and permissions.

use helenus_platform::collections::SortedSet;

use super::cursor::{ParseResult, Parser};
use crate::ast::{
    AddIdentity, AlterRole, AlterUser, CreateRole, CreateUser, Drop, ListPermissions, ListRoles,
    Permission, PermissionGrant, Permissions, Resource, RoleGrant, RoleName, RoleOption, Statement,
    UserPassword,
};
use crate::lexer::{Keyword, Symbol, TokenKind};

/// The subject of Cassandra's error for a double-quoted user name.
const QUOTED_USER_NAME_ERROR_SUBJECT: &str = "user names and USER is deprecated, please use ROLE";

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

    /// Parses the rest of `DROP ROLE`.
    pub(super) fn drop_role(&mut self) -> ParseResult<Drop<RoleName>> {
        let if_exists = self.if_exists()?;
        Ok(Drop { if_exists, name: self.role_name()? })
    }

    fn role_options(&mut self) -> ParseResult<Vec<RoleOption>> {
        if !self.eat(Keyword::With) {
            return Ok(Vec::new());
        }
        let position = self.position();
        let mut seen = SortedSet::new();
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
        let has_password = options.iter().any(|option| matches!(option, RoleOption::Password(_)));
        let has_hashed_password =
            options.iter().any(|option| matches!(option, RoleOption::HashedPassword(_)));
        if has_password && has_hashed_password {
            let message =
                "Options 'password' and 'hashed password' are mutually exclusive".to_owned();
            return self.semantic_error(position, message);
        }
        Ok(options)
    }

    fn role_option(&mut self) -> ParseResult<RoleOption> {
        let next = self.peek();
        let TokenKind::Keyword(keyword) = next.kind else { return self.no_viable_alternative() };
        match keyword {
            Keyword::Password => {
                self.advance();
                self.expect(Symbol::Equal)?;
                Ok(RoleOption::Password(self.string()?))
            }
            Keyword::Hashed => {
                self.expect_all(&[Keyword::Hashed, Keyword::Password])?;
                self.expect(Symbol::Equal)?;
                Ok(RoleOption::HashedPassword(self.string()?))
            }
            Keyword::Options => {
                self.advance();
                self.expect(Symbol::Equal)?;
                Ok(RoleOption::Options(self.property_map()?))
            }
            Keyword::Superuser => {
                self.advance();
                self.boolean().map(RoleOption::Superuser)
            }
            Keyword::Login => {
                self.advance();
                self.boolean().map(RoleOption::Login)
            }
            Keyword::Access => self.role_access(),
            _ => self.no_viable_alternative(),
        }
    }

    /// Parses `= true` or `= false`.
    fn boolean(&mut self) -> ParseResult<bool> {
        self.expect(Symbol::Equal)?;
        let token = self.expect(TokenKind::Boolean)?;
        Ok(token.source(self.input()).eq_ignore_ascii_case("true"))
    }

    fn role_access(&mut self) -> ParseResult<RoleOption> {
        self.advance();
        let is_datacenters = match self.peek().kind {
            TokenKind::Keyword(Keyword::To) => true,
            TokenKind::Keyword(Keyword::From) => false,
            _ => return self.no_viable_alternative(),
        };
        self.advance();
        let keyword = if is_datacenters { Keyword::Datacenters } else { Keyword::Cidrs };
        if self.eat(Keyword::All) {
            self.expect(keyword)?;
            let unrestricted = if is_datacenters {
                RoleOption::AccessToAllDatacenters
            } else {
                RoleOption::AccessFromAllCidrs
            };
            return Ok(unrestricted);
        }
        if !self.eat(keyword) {
            return self.no_viable_alternative();
        }
        self.expect(Symbol::OpenBrace)?;
        let names = self.comma_separated(Self::string)?;
        self.expect(Symbol::CloseBrace)?;
        Ok(if is_datacenters {
            RoleOption::AccessToDatacenters(names)
        } else {
            RoleOption::AccessFromCidrs(names)
        })
    }

    /// Parses the rest of `CREATE USER`.
    pub(super) fn create_user(&mut self) -> ParseResult<CreateUser> {
        let if_not_exists = self.if_not_exists()?;
        let name = self.user_name(QUOTED_USER_NAME_ERROR_SUBJECT)?;
        let password = self.user_password()?;
        Ok(CreateUser { if_not_exists, name, password, superuser: self.superuser() })
    }

    /// Parses the rest of `ALTER USER`.
    pub(super) fn alter_user(&mut self) -> ParseResult<AlterUser> {
        let if_exists = self.if_exists()?;
        let name = self.user_name(QUOTED_USER_NAME_ERROR_SUBJECT)?;
        let password = self.user_password()?;
        Ok(AlterUser { if_exists, name, password, superuser: self.superuser() })
    }

    /// Parses the rest of `DROP USER`.
    pub(super) fn drop_user(&mut self) -> ParseResult<Drop<RoleName>> {
        let if_exists = self.if_exists()?;
        Ok(Drop { if_exists, name: self.user_name(QUOTED_USER_NAME_ERROR_SUBJECT)? })
    }

    fn user_password(&mut self) -> ParseResult<Option<UserPassword>> {
        if !self.eat(Keyword::With) {
            return Ok(None);
        }
        if self.eat(Keyword::Password) {
            return Ok(Some(UserPassword::Plain(self.string()?)));
        }
        if self.eat_keywords(&[Keyword::Hashed, Keyword::Password])? {
            return Ok(Some(UserPassword::Hashed(self.string()?)));
        }
        self.no_viable_alternative()
    }

    fn superuser(&mut self) -> Option<bool> {
        if self.eat(Keyword::Superuser) {
            return Some(true);
        }
        self.eat(Keyword::NoSuperuser).then_some(false)
    }

    /// Parses the rest of `ADD IDENTITY`.
    pub(super) fn add_identity(&mut self) -> ParseResult<AddIdentity> {
        let if_not_exists = self.if_not_exists()?;
        let identity = self.user_name("identity")?;
        self.expect_all(&[Keyword::To, Keyword::Role])?;
        Ok(AddIdentity { if_not_exists, identity, role: self.user_name("identity")? })
    }

    /// Parses the rest of `DROP IDENTITY`.
    pub(super) fn drop_identity(&mut self) -> ParseResult<Drop<RoleName>> {
        let if_exists = self.if_exists()?;
        Ok(Drop { if_exists, name: self.user_name("identity")? })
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
        match self.peek().kind {
            TokenKind::Keyword(Keyword::All) if self.at_all_resources() => self.all_resources(),
            TokenKind::Keyword(Keyword::Keyspace | Keyword::Schema) => {
                self.advance();
                self.keyspace_name().map(Resource::Keyspace)
            }
            TokenKind::Keyword(Keyword::Table | Keyword::ColumnFamily) => {
                self.advance();
                self.table_name().map(Resource::Table)
            }
            TokenKind::Keyword(Keyword::Role) if self.name_follows() => {
                self.advance();
                self.role_name().map(Resource::Role)
            }
            TokenKind::Keyword(Keyword::Function) if self.name_follows() => {
                self.advance();
                let name = self.function_name()?;
                Ok(Resource::Function { name, arguments: self.argument_types()? })
            }
            TokenKind::Keyword(Keyword::Mbean) if self.nth_at(1, TokenKind::String) => {
                self.advance();
                self.string().map(Resource::Mbean)
            }
            TokenKind::Keyword(Keyword::Mbeans) if self.nth_at(1, TokenKind::String) => {
                self.advance();
                self.string().map(Resource::Mbeans)
            }
            _ => self.table_name().map(Resource::Table),
        }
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

    fn all_resources(&mut self) -> ParseResult<Resource> {
        self.advance();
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
                self.advance();
                self.advance();
                Ok(Statement::ListUsers)
            }
            TokenKind::Keyword(Keyword::Superusers) => {
                self.advance();
                self.advance();
                Ok(Statement::ListSuperusers)
            }
            TokenKind::Keyword(Keyword::Roles) => {
                self.advance();
                self.advance();
                let grantee = self.of_clause()?;
                let no_recursive = self.eat(Keyword::NoRecursive);
                Ok(Statement::ListRoles(ListRoles { grantee, no_recursive }))
            }
            TokenKind::Keyword(keyword)
                if keyword == Keyword::All || permission(keyword).is_some() =>
            {
                self.advance();
                let permissions = self.permissions()?;
                let resource = if self.eat(Keyword::On) { Some(self.resource()?) } else { None };
                let grantee = self.of_clause()?;
                let no_recursive = self.eat(Keyword::NoRecursive);
                let list = ListPermissions { permissions, resource, grantee, no_recursive };
                Ok(Statement::ListPermissions(Box::new(list)))
            }
            _ => self.no_viable_alternative_at(1),
        }
    }

    fn of_clause(&mut self) -> ParseResult<Option<RoleName>> {
        if self.eat(Keyword::Of) { self.role_name().map(Some) } else { Ok(None) }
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
    match keyword {
        Keyword::Create => Some(Permission::Create),
        Keyword::Alter => Some(Permission::Alter),
        Keyword::Drop => Some(Permission::Drop),
        Keyword::Select => Some(Permission::Select),
        Keyword::Modify => Some(Permission::Modify),
        Keyword::Authorize => Some(Permission::Authorize),
        Keyword::Describe => Some(Permission::Describe),
        Keyword::Execute => Some(Permission::Execute),
        Keyword::Unmask => Some(Permission::Unmask),
        Keyword::SelectMasked => Some(Permission::SelectMasked),
        _ => None,
    }
}
