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
            Keyword::Create => self.create(),
            Keyword::Alter => self.alter(),
            Keyword::Drop => self.drop_statement(),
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

    /// Consumes the statement's first keyword and then expects `keywords`.
    fn skip_then_expect(&mut self, keywords: &[Keyword]) -> ParseResult<()> {
        self.advance();
        self.expect_all(keywords)
    }

    /// Returns the token after the next one if it is a keyword.
    fn second_keyword(&mut self) -> Option<Keyword> {
        match self.peek_at(1).kind {
            TokenKind::Keyword(keyword) => Some(keyword),
            _ => None,
        }
    }

    fn create(&mut self) -> ParseResult<Statement> {
        let Some(keyword) = self.second_keyword() else { return self.no_viable_alternative_at(1) };
        match keyword {
            Keyword::Keyspace | Keyword::Schema => {
                self.skip_then_expect(&[keyword])?;
                self.create_keyspace().map(Statement::CreateKeyspace)
            }
            Keyword::Table | Keyword::ColumnFamily => {
                self.skip_then_expect(&[keyword])?;
                self.create_table()
            }
            Keyword::Type => {
                self.skip_then_expect(&[keyword])?;
                self.create_type().map(Statement::CreateType)
            }
            Keyword::Custom | Keyword::Index => {
                let custom = keyword == Keyword::Custom;
                self.skip_then_expect(if custom { &[Keyword::Custom] } else { &[] })?;
                self.expect(Keyword::Index)?;
                self.create_index(custom).map(Box::new).map(Statement::CreateIndex)
            }
            Keyword::Materialized => {
                self.skip_then_expect(&[keyword, Keyword::View])?;
                self.create_view().map(Box::new).map(Statement::CreateView)
            }
            Keyword::Trigger => {
                self.skip_then_expect(&[keyword])?;
                self.create_trigger().map(Box::new).map(Statement::CreateTrigger)
            }
            Keyword::Role => {
                self.skip_then_expect(&[keyword])?;
                self.create_role().map(Statement::CreateRole)
            }
            Keyword::User => {
                self.skip_then_expect(&[keyword])?;
                self.create_user().map(Statement::CreateUser)
            }
            Keyword::Function | Keyword::Aggregate | Keyword::Or => self.create_routine(keyword),
            _ => self.no_viable_alternative_at(1),
        }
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
        for _ in 0..=distance {
            self.advance();
        }
        if is_aggregate {
            return self.create_aggregate(or_replace).map(Box::new).map(Statement::CreateAggregate);
        }
        self.create_function(or_replace).map(Box::new).map(Statement::CreateFunction)
    }

    fn alter(&mut self) -> ParseResult<Statement> {
        let Some(keyword) = self.second_keyword() else { return self.no_viable_alternative_at(1) };
        match keyword {
            Keyword::Keyspace | Keyword::Schema => {
                self.skip_then_expect(&[keyword])?;
                self.alter_keyspace().map(Statement::AlterKeyspace)
            }
            Keyword::Table | Keyword::ColumnFamily => {
                self.skip_then_expect(&[keyword])?;
                self.alter_table().map(Box::new).map(Statement::AlterTable)
            }
            Keyword::Type => {
                self.skip_then_expect(&[keyword])?;
                self.alter_type().map(Box::new).map(Statement::AlterType)
            }
            Keyword::Materialized => {
                self.skip_then_expect(&[keyword, Keyword::View])?;
                self.alter_view().map(Statement::AlterView)
            }
            Keyword::Role => {
                self.skip_then_expect(&[keyword])?;
                self.alter_role().map(Statement::AlterRole)
            }
            Keyword::User => {
                self.skip_then_expect(&[keyword])?;
                self.alter_user().map(Statement::AlterUser)
            }
            _ => self.no_viable_alternative_at(1),
        }
    }

    fn drop_statement(&mut self) -> ParseResult<Statement> {
        let Some(keyword) = self.second_keyword() else { return self.no_viable_alternative_at(1) };
        if !DROPPABLE.contains(&keyword) {
            return self.no_viable_alternative_at(1);
        }
        let extra_keywords: &[Keyword] =
            if keyword == Keyword::Materialized { &[Keyword::View] } else { &[] };
        self.advance();
        self.skip_then_expect(extra_keywords)?;
        match keyword {
            Keyword::Keyspace | Keyword::Schema => {
                self.drop_keyspace().map(Statement::DropKeyspace)
            }
            Keyword::Type => self.drop(Self::user_type_name).map(Statement::DropType),
            Keyword::Index => self.drop(Self::index_name).map(Statement::DropIndex),
            Keyword::Materialized => self.drop(Self::table_name).map(Statement::DropView),
            Keyword::Trigger => self.drop_trigger().map(Statement::DropTrigger),
            Keyword::Function => self.drop_function().map(Statement::DropFunction),
            Keyword::Aggregate => self.drop_function().map(Statement::DropAggregate),
            Keyword::Role => self.drop_role().map(Statement::DropRole),
            Keyword::User => self.drop_user().map(Statement::DropUser),
            Keyword::Identity => self.drop_identity().map(Statement::DropIdentity),
            _ => self.drop(Self::table_name).map(Statement::DropTable),
        }
    }
}

/// Returns whether `token` is the word `EXPLAIN`. It is not a keyword, because it has a meaning
/// only at the start of a statement.
pub(super) fn is_explain(token: &Token, input: &str) -> bool {
    token.kind == TokenKind::Identifier && token.source(input).eq_ignore_ascii_case("explain")
}

/// The keywords that can follow EXPLAIN.
const EXPLAINABLE: [Keyword; 5] =
    [Keyword::Select, Keyword::Insert, Keyword::Update, Keyword::Delete, Keyword::Begin];

/// The keywords that can follow DROP.
const DROPPABLE: [Keyword; 13] = [
    Keyword::Keyspace,
    Keyword::Schema,
    Keyword::Table,
    Keyword::ColumnFamily,
    Keyword::Type,
    Keyword::Index,
    Keyword::Materialized,
    Keyword::Trigger,
    Keyword::Function,
    Keyword::Aggregate,
    Keyword::Role,
    Keyword::User,
    Keyword::Identity,
];
