//! Dispatch on a statement's leading keywords.

use super::cursor::{ParseResult, Parser};
use crate::ast::Statement;
use crate::lexer::{Keyword, Token, TokenKind};

impl Parser<'_> {
    /// Parses one statement.
    pub(super) fn statement(&mut self) -> ParseResult<Statement> {
        let first = self.peek();
        let TokenKind::Keyword(keyword) = first.kind else {
            if is_explain(&first, self.input()) {
                return self.explain();
            }
            if self.at_annotation() {
                return self.annotate().map(Box::new).map(Statement::Annotate);
            }
            if self.nth_at_word(0, "attach") || self.nth_at_word(0, "detach") {
                return self.service_level();
            }
            return self.no_viable_alternative();
        };
        match keyword {
            Keyword::Select => self.select().map(Box::new).map(Statement::Select),
            Keyword::Insert => self.insert().map(Box::new).map(Statement::Insert),
            Keyword::Update => self.update().map(Box::new).map(Statement::Update),
            Keyword::Delete => self.delete().map(Box::new).map(Statement::Delete),
            Keyword::Begin if self.nth_at_word(1, "transaction") => {
                self.transaction().map(Box::new).map(Statement::Transaction)
            }
            Keyword::Begin => self.batch().map(Statement::Batch),
            Keyword::Use => {
                self.advance();
                self.keyspace_name().map(Statement::Use)
            }
            Keyword::Truncate => self.truncate().map(Box::new).map(Statement::Truncate),
            Keyword::Create | Keyword::Alter | Keyword::Drop if self.nth_at_service(1) => {
                self.service_level()
            }
            Keyword::List if self.at_service_level_list() => self.service_level(),
            Keyword::Create | Keyword::Alter | Keyword::Drop => self.definition(keyword),
            Keyword::Grant | Keyword::Revoke => self.grant_or_revoke(),
            Keyword::List => self.list(),
            Keyword::Describe | Keyword::Desc => self.describe().map(Statement::Describe),
            Keyword::Add => {
                self.expect_all(&[Keyword::Add, Keyword::Identity])?;
                self.add_identity().map(Statement::AddIdentity)
            }
            _ => self.no_viable_alternative(),
        }
    }

    /// `EXPLAIN statement`
    fn explain(&mut self) -> ParseResult<Statement> {
        self.advance();
        if !EXPLAINABLE.iter().any(|keyword| self.at(*keyword)) {
            return self.mismatch("SELECT, INSERT, UPDATE, DELETE or BEGIN");
        }
        self.statement().map(Box::new).map(Statement::Explain)
    }

    /// Parses a statement that starts with `verb`, which is `CREATE`, `ALTER` or `DROP`.
    fn definition(&mut self, verb: Keyword) -> ParseResult<Statement> {
        let TokenKind::Keyword(object) = self.peek_at(1).kind else {
            return self.no_viable_alternative_at(1);
        };
        let rule = match (verb, object) {
            (Keyword::Create, Keyword::Function | Keyword::Aggregate | Keyword::Or) => {
                return self.create_routine(object);
            }
            (Keyword::Create, _) => create_rule(object),
            (Keyword::Alter, _) => alter_rule(object),
            _ => drop_rule(object),
        };
        let Some(rule) = rule else { return self.no_viable_alternative_at(1) };
        self.skip(2);
        self.expect_all(match object {
            Keyword::Materialized => &[Keyword::View],
            Keyword::Custom => &[Keyword::Index],
            _ => &[],
        })?;
        rule(self)
    }

    /// `CREATE [OR REPLACE] FUNCTION` or `AGGREGATE`
    fn create_routine(&mut self, second: Keyword) -> ParseResult<Statement> {
        let or_replace = second == Keyword::Or;
        let distance = if or_replace { 3 } else { 1 };
        if or_replace && !self.nth_at(2, Keyword::Replace) {
            return self.no_viable_alternative_at(2);
        }
        let kind = self.peek_at(distance).kind;
        let is_aggregate = kind == TokenKind::Keyword(Keyword::Aggregate);
        if !is_aggregate && kind != TokenKind::Keyword(Keyword::Function) {
            return self.no_viable_alternative_at(distance);
        }
        self.skip(distance + 1);
        if is_aggregate {
            return self.create_aggregate(or_replace).map(Box::new).map(Statement::CreateAggregate);
        }
        self.create_function(or_replace).map(Box::new).map(Statement::CreateFunction)
    }
}

/// Parses the rest of a statement, after the keywords that name its verb and its kind of object.
type Rule = fn(&mut Parser<'_>) -> ParseResult<Statement>;

fn create_rule(object: Keyword) -> Option<Rule> {
    Some(match object {
        Keyword::Keyspace | Keyword::Schema => {
            |p| p.create_keyspace().map(Statement::CreateKeyspace)
        }
        Keyword::Table | Keyword::ColumnFamily => |p| p.create_table(),
        Keyword::Type => |p| p.create_type().map(Statement::CreateType),
        Keyword::Index => |p| p.create_index(false).map(Box::new).map(Statement::CreateIndex),
        Keyword::Custom => |p| p.create_index(true).map(Box::new).map(Statement::CreateIndex),
        Keyword::Materialized => |p| p.create_view().map(Box::new).map(Statement::CreateView),
        Keyword::Trigger => |p| p.create_trigger().map(Box::new).map(Statement::CreateTrigger),
        Keyword::Role => |p| p.create_role().map(Statement::CreateRole),
        Keyword::User => |p| p.create_user().map(Statement::CreateUser),
        _ => return None,
    })
}

fn alter_rule(object: Keyword) -> Option<Rule> {
    Some(match object {
        Keyword::Keyspace | Keyword::Schema => |p| p.alter_keyspace().map(Statement::AlterKeyspace),
        Keyword::Table | Keyword::ColumnFamily => {
            |p| p.alter_table().map(Box::new).map(Statement::AlterTable)
        }
        Keyword::Type => |p| p.alter_type().map(Box::new).map(Statement::AlterType),
        Keyword::Materialized => |p| p.alter_view().map(Statement::AlterView),
        Keyword::Role => |p| p.alter_role().map(Statement::AlterRole),
        Keyword::User => |p| p.alter_user().map(Statement::AlterUser),
        _ => return None,
    })
}

fn drop_rule(object: Keyword) -> Option<Rule> {
    Some(match object {
        Keyword::Keyspace | Keyword::Schema => {
            |p| p.drop(Parser::keyspace_name).map(Statement::DropKeyspace)
        }
        Keyword::Table | Keyword::ColumnFamily => {
            |p| p.drop(Parser::table_name).map(Statement::DropTable)
        }
        Keyword::Type => |p| p.drop(Parser::user_type_name).map(Statement::DropType),
        Keyword::Index => |p| p.drop(Parser::index_name).map(Statement::DropIndex),
        Keyword::Materialized => |p| p.drop(Parser::table_name).map(Statement::DropView),
        Keyword::Trigger => |p| p.drop_trigger().map(Statement::DropTrigger),
        Keyword::Function => |p| p.drop_function().map(Statement::DropFunction),
        Keyword::Aggregate => |p| p.drop_function().map(Statement::DropAggregate),
        Keyword::Role => |p| p.drop(Parser::role_name).map(Statement::DropRole),
        Keyword::User => |p| p.drop(Parser::user_name).map(Statement::DropUser),
        Keyword::Identity => |p| p.drop(Parser::identity_name).map(Statement::DropIdentity),
        _ => return None,
    })
}

/// Returns whether `token` is the word `EXPLAIN`. It is not a keyword, because it has a meaning
/// only at the start of a statement.
pub(super) fn is_explain(token: &Token, input: &str) -> bool {
    token.kind == TokenKind::Identifier && token.source(input).eq_ignore_ascii_case("explain")
}

/// The keywords that can follow EXPLAIN.
const EXPLAINABLE: [Keyword; 5] =
    [Keyword::Select, Keyword::Insert, Keyword::Update, Keyword::Delete, Keyword::Begin];
