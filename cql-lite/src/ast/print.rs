//! `Display` for the syntax tree, producing CQL that parses back to an equal tree.
//!
//! The guarantee covers only trees that the parser can produce. For example, a sum cannot be
//! printed as the operand of a product, because parentheses would make it a tuple.

mod annotation;
mod auth;
mod modify;
mod schema;
mod select;
mod service_level;
mod table;
mod term;
mod transaction;

use std::fmt::{Display, Formatter, Result, Write, from_fn};

use super::{Identifier, QualifiedName, Quoting, RoleName, Statement, TypeKind, TypeName};

/// Writes a list with `separator` between its elements.
fn write_separated<T: Display>(f: &mut Formatter<'_>, list: &[T], separator: &str) -> Result {
    write_separated_by(f, list, separator, |f, element| element.fmt(f))
}

/// Like [`write_separated`], but writes each element with `write`.
fn write_separated_by<T>(
    f: &mut Formatter<'_>,
    list: &[T],
    separator: &str,
    mut write: impl FnMut(&mut Formatter<'_>, &T) -> Result,
) -> Result {
    for (index, element) in list.iter().enumerate() {
        if index > 0 {
            f.write_str(separator)?;
        }
        write(f, element)?;
    }
    Ok(())
}

/// Writes `text` if `condition` holds.
fn write_if(f: &mut Formatter<'_>, condition: bool, text: &str) -> Result {
    if condition { f.write_str(text) } else { Ok(()) }
}

/// Writes `prefix` and `value`, if there is one.
fn write_optional(f: &mut Formatter<'_>, prefix: &str, value: &Option<impl Display>) -> Result {
    value.as_ref().map_or(Ok(()), |value| write!(f, "{prefix}{value}"))
}

/// Writes `prefix` and a list with `separator` between its elements, unless the list is empty.
fn write_clause(
    f: &mut Formatter<'_>,
    prefix: &str,
    list: &[impl Display],
    separator: &str,
) -> Result {
    write_if(f, !list.is_empty(), prefix)?;
    write_separated(f, list, separator)
}

/// Writes `<verb> [IF EXISTS] object`.
fn write_existing(
    f: &mut Formatter<'_>,
    verb: &str,
    if_exists: bool,
    object: &dyn Display,
) -> Result {
    write!(f, "{verb} {}{object}", if if_exists { "IF EXISTS " } else { "" })
}

/// Writes `<verb> [IF NOT EXISTS] object`.
fn write_new(
    f: &mut Formatter<'_>,
    verb: &str,
    if_not_exists: bool,
    object: &dyn Display,
) -> Result {
    write!(f, "{verb} {}{object}", if if_not_exists { "IF NOT EXISTS " } else { "" })
}

/// Writes `text` in quotes, doubling any embedded quotes.
fn write_quoted(f: &mut Formatter<'_>, text: &str, quote: char) -> Result {
    f.write_char(quote)?;
    for (index, part) in text.split(quote).enumerate() {
        if index > 0 {
            f.write_char(quote)?;
            f.write_char(quote)?;
        }
        f.write_str(part)?;
    }
    f.write_char(quote)
}

/// Formats a string literal.
fn string_literal(text: &str) -> impl Display {
    from_fn(|f| write_quoted(f, text, '\''))
}

impl Display for Identifier {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        if self.quoted { write_quoted(f, &self.name, '"') } else { f.write_str(&self.name) }
    }
}

impl Display for QualifiedName {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        if let Some(keyspace) = &self.keyspace {
            write!(f, "{keyspace}.")?;
        }
        self.name.fmt(f)
    }
}

impl Display for RoleName {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self.quoting {
            Quoting::Bare => f.write_str(&self.name),
            Quoting::Identifier => write_quoted(f, &self.name, '"'),
            Quoting::String => string_literal(&self.name).fmt(f),
        }
    }
}

impl Display for TypeName {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match &self.kind {
            TypeKind::Native(native) => f.write_str(native.name()),
            TypeKind::List(element) => write!(f, "list<{element}>"),
            TypeKind::Set(element) => write!(f, "set<{element}>"),
            TypeKind::Map(key, value) => write!(f, "map<{key}, {value}>"),
            TypeKind::Tuple(components) => term::write_enclosed(f, "tuple<", components, ">"),
            TypeKind::Vector(element, dimension) => write!(f, "vector<{element}, {dimension}>"),
            TypeKind::Frozen(inner) => write!(f, "frozen<{inner}>"),
            TypeKind::User(name) => name.fmt(f),
            TypeKind::Custom(class) => string_literal(class).fmt(f),
        }
    }
}

impl Display for Statement {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            Statement::Select(select) => select.fmt(f),
            Statement::Insert(insert) => insert.fmt(f),
            Statement::Update(update) => update.fmt(f),
            Statement::Delete(delete) => delete.fmt(f),
            Statement::Batch(batch) => batch.fmt(f),
            Statement::Transaction(transaction) => transaction.fmt(f),
            Statement::Use(keyspace) => write!(f, "USE {keyspace}"),
            Statement::Truncate(truncate) => truncate.fmt(f),
            Statement::CreateKeyspace(create) => create.fmt(f),
            Statement::AlterKeyspace(alter) => alter.fmt(f),
            Statement::DropKeyspace(drop) => schema::write_drop(f, "KEYSPACE", drop),
            Statement::CreateTable(create) => create.fmt(f),
            Statement::CreateTableLike(create) => create.fmt(f),
            Statement::AlterTable(alter) => alter.fmt(f),
            Statement::DropTable(drop) => schema::write_drop(f, "TABLE", drop),
            Statement::CreateType(create) => create.fmt(f),
            Statement::AlterType(alter) => alter.fmt(f),
            Statement::DropType(drop) => schema::write_drop(f, "TYPE", drop),
            Statement::CreateIndex(create) => create.fmt(f),
            Statement::DropIndex(drop) => schema::write_drop(f, "INDEX", drop),
            Statement::CreateView(create) => create.fmt(f),
            Statement::AlterView(alter) => alter.fmt(f),
            Statement::DropView(drop) => schema::write_drop(f, "MATERIALIZED VIEW", drop),
            Statement::CreateTrigger(create) => create.fmt(f),
            Statement::DropTrigger(drop) => drop.fmt(f),
            Statement::CreateFunction(create) => create.fmt(f),
            Statement::DropFunction(drop) => schema::write_drop_routine(f, "FUNCTION", drop),
            Statement::CreateAggregate(create) => create.fmt(f),
            Statement::DropAggregate(drop) => schema::write_drop_routine(f, "AGGREGATE", drop),
            Statement::Annotate(annotate) => annotate.fmt(f),
            Statement::CreateRole(create) => create.fmt(f),
            Statement::AlterRole(alter) => alter.fmt(f),
            Statement::DropRole(drop) => schema::write_drop(f, "ROLE", drop),
            Statement::CreateUser(create) => {
                write_new(f, "CREATE USER", create.if_not_exists, &create.name)?;
                auth::write_user_options(f, &create.options)
            }
            Statement::AlterUser(alter) => {
                write_existing(f, "ALTER USER", alter.if_exists, &alter.name)?;
                auth::write_user_options(f, &alter.options)
            }
            Statement::DropUser(drop) => schema::write_drop(f, "USER", drop),
            Statement::AddIdentity(add) => add.fmt(f),
            Statement::DropIdentity(drop) => schema::write_drop(f, "IDENTITY", drop),
            Statement::GrantRole(grant) => write!(f, "GRANT {} TO {}", grant.role, grant.grantee),
            Statement::RevokeRole(grant) => {
                write!(f, "REVOKE {} FROM {}", grant.role, grant.grantee)
            }
            Statement::Grant(grant) => auth::write_permission_grant(f, "GRANT", "TO", grant),
            Statement::Revoke(grant) => auth::write_permission_grant(f, "REVOKE", "FROM", grant),
            Statement::ListPermissions(list) => list.fmt(f),
            Statement::ListRoles(list) => list.fmt(f),
            Statement::ListUsers => f.write_str("LIST USERS"),
            Statement::ListSuperusers => f.write_str("LIST SUPERUSERS"),
            Statement::ServiceLevel(statement) => statement.fmt(f),
            Statement::Describe(describe) => describe.fmt(f),
            Statement::Explain(statement) => write!(f, "EXPLAIN {statement}"),
        }
    }
}
