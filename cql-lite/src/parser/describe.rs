//! DESCRIBE.

use super::cursor::{ParseResult, Parser};
use crate::ast::{Describe, DescribeTarget};
use crate::lexer::{Keyword, Symbol, TokenKind};

impl Parser<'_> {
    /// Parses `DESCRIBE …` or `DESC …`, starting at the keyword.
    pub(super) fn describe(&mut self) -> ParseResult<Describe> {
        self.advance();
        let target = self.describe_target()?;
        let with_internals = self.eat_keywords(&[Keyword::With, Keyword::Internals])?;
        Ok(Describe { target, with_internals })
    }

    fn describe_target(&mut self) -> ParseResult<DescribeTarget> {
        let TokenKind::Keyword(keyword) = self.peek().kind else { return self.describe_any() };
        // `cluster.t` is a table in the keyspace `cluster`.
        if self.nth_at(1, Symbol::Dot) {
            return self.describe_any();
        }
        let target = match keyword {
            Keyword::Cluster => DescribeTarget::Cluster,
            Keyword::Schema => DescribeTarget::Schema { full: false },
            Keyword::Keyspaces => DescribeTarget::Keyspaces,
            Keyword::Tables | Keyword::ColumnFamilies => DescribeTarget::Tables,
            Keyword::Types => DescribeTarget::Types,
            Keyword::Functions => DescribeTarget::Functions,
            Keyword::Aggregates => DescribeTarget::Aggregates,
            _ => return self.describe_named(keyword),
        };
        self.advance();
        Ok(target)
    }

    fn describe_named(&mut self, keyword: Keyword) -> ParseResult<DescribeTarget> {
        let name_follows = Self::is_function_name(self.peek_at(1).kind)
            || Self::is_identifier(self.peek_at(1).kind);
        match keyword {
            Keyword::Full => {
                self.expect_all(&[Keyword::Full, Keyword::Schema])?;
                Ok(DescribeTarget::Schema { full: true })
            }
            Keyword::Only if self.nth_at(1, Keyword::Keyspace) => {
                self.advance();
                self.describe_keyspace(true)
            }
            Keyword::Keyspace => self.describe_keyspace(false),
            Keyword::Table | Keyword::ColumnFamily => {
                self.advance();
                self.table_name().map(DescribeTarget::Table)
            }
            Keyword::Index => {
                self.advance();
                self.index_name().map(DescribeTarget::Index)
            }
            Keyword::Materialized => {
                self.expect_all(&[Keyword::Materialized, Keyword::View])?;
                self.table_name().map(DescribeTarget::View)
            }
            Keyword::Type if name_follows => {
                self.advance();
                self.user_type_name().map(DescribeTarget::Type)
            }
            Keyword::Function if name_follows => {
                self.advance();
                self.function_name().map(DescribeTarget::Function)
            }
            Keyword::Aggregate if name_follows => {
                self.advance();
                self.function_name().map(DescribeTarget::Aggregate)
            }
            _ => self.describe_any(),
        }
    }

    fn describe_keyspace(&mut self, only: bool) -> ParseResult<DescribeTarget> {
        self.advance();
        let has_name = Self::is_identifier(self.peek().kind) || self.at(Symbol::Question);
        let name = if has_name { Some(self.keyspace_name()?) } else { None };
        Ok(DescribeTarget::Keyspace { only, name })
    }

    fn describe_any(&mut self) -> ParseResult<DescribeTarget> {
        self.table_name().map(DescribeTarget::Any)
    }
}
