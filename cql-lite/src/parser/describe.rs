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
        let keyword = match self.peek().kind {
            // `cluster.t` is a table in the keyspace `cluster`.
            TokenKind::Keyword(keyword) if !self.nth_at(1, Symbol::Dot) => keyword,
            _ => return self.table_name().map(DescribeTarget::Any),
        };
        let following = self.peek_at(1).kind;
        let name_follows = Self::is_function_name(following) || Self::is_identifier(following);
        let rule: fn(&mut Self) -> ParseResult<DescribeTarget> = match keyword {
            Keyword::Cluster => |_| Ok(DescribeTarget::Cluster),
            Keyword::Schema => |_| Ok(DescribeTarget::Schema { full: false }),
            Keyword::Full => |_| Ok(DescribeTarget::Schema { full: true }),
            Keyword::Keyspaces => |_| Ok(DescribeTarget::Keyspaces),
            Keyword::Tables | Keyword::ColumnFamilies => |_| Ok(DescribeTarget::Tables),
            Keyword::Types => |_| Ok(DescribeTarget::Types),
            Keyword::Functions => |_| Ok(DescribeTarget::Functions),
            Keyword::Aggregates => |_| Ok(DescribeTarget::Aggregates),
            Keyword::Only if following == Keyword::Keyspace.into() => |p| p.describe_keyspace(true),
            Keyword::Keyspace => |p| p.describe_keyspace(false),
            Keyword::Table | Keyword::ColumnFamily => |p| p.table_name().map(DescribeTarget::Table),
            Keyword::Index => |p| p.index_name().map(DescribeTarget::Index),
            Keyword::Materialized => |p| p.table_name().map(DescribeTarget::View),
            Keyword::Type if name_follows => |p| p.user_type_name().map(DescribeTarget::Type),
            Keyword::Function if name_follows => {
                |p| p.function_name().map(DescribeTarget::Function)
            }
            Keyword::Aggregate if name_follows => {
                |p| p.function_name().map(DescribeTarget::Aggregate)
            }
            _ => return self.table_name().map(DescribeTarget::Any),
        };
        self.advance();
        self.expect_all(match keyword {
            Keyword::Full => &[Keyword::Schema],
            Keyword::Only => &[Keyword::Keyspace],
            Keyword::Materialized => &[Keyword::View],
            _ => &[],
        })?;
        rule(self)
    }

    fn describe_keyspace(&mut self, only: bool) -> ParseResult<DescribeTarget> {
        let has_name = Self::is_identifier(self.peek().kind) || self.at(Symbol::Question);
        let name = if has_name { Some(self.keyspace_name()?) } else { None };
        Ok(DescribeTarget::Keyspace { only, name })
    }
}
