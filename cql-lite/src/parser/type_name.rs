//! Types.

use super::cursor::{ParseResult, Parser};
use crate::ast::{NativeType, TypeKind, TypeName};
use crate::lexer::{Keyword, KeywordClass, Symbol, TokenKind};

const PARAMETERIZED: [Keyword; 6] =
    [Keyword::List, Keyword::Set, Keyword::Map, Keyword::Tuple, Keyword::Vector, Keyword::Frozen];

impl Parser<'_> {
    /// Parses a type.
    pub(super) fn type_name(&mut self) -> ParseResult<TypeName> {
        self.nested(Self::type_name_inner)
    }

    fn type_name_inner(&mut self) -> ParseResult<TypeName> {
        let next = self.peek();
        let position = next.position;
        let has_type_arguments = self.nth_at(1, Symbol::Less);
        let kind = match next.kind {
            TokenKind::String => {
                self.advance();
                TypeKind::Custom(next.text(self.input()))
            }
            TokenKind::Keyword(keyword)
                if has_type_arguments && PARAMETERIZED.contains(&keyword) =>
            {
                self.parameterized_type(keyword)?
            }
            TokenKind::Keyword(keyword)
                if let KeywordClass::Type(native) = keyword.class()
                    && !has_type_arguments
                    && !self.nth_at(1, Symbol::Dot) =>
            {
                if !self.may_follow_type() {
                    return self.no_viable_alternative_at(1);
                }
                self.advance();
                TypeKind::Native(native)
            }
            _ => TypeKind::User(self.user_type_name()?),
        };
        Ok(TypeName { kind, position })
    }

    /// Returns whether the token after the next is in the grammar's follow set for types. Cassandra
    /// uses this lookahead to distinguish a native type from a keyspace of the same name.
    fn may_follow_type(&mut self) -> bool {
        match self.peek_at(1).kind {
            TokenKind::End => true,
            TokenKind::Identifier => self.nth_at_word(1, "check"),
            TokenKind::Symbol(symbol) => matches!(
                symbol,
                Symbol::Comma | Symbol::CloseParen | Symbol::Greater | Symbol::Semicolon
            ),
            TokenKind::Keyword(keyword) => matches!(
                keyword,
                Keyword::Static
                    | Keyword::Not
                    | Keyword::Masked
                    | Keyword::Primary
                    | Keyword::Language
                    | Keyword::FinalFunc
                    | Keyword::InitCond
            ),
            _ => false,
        }
    }

    /// Parses a parameterized type, starting at its name `keyword` and the `<`.
    fn parameterized_type(&mut self, keyword: Keyword) -> ParseResult<TypeKind> {
        self.skip(2);
        if keyword == Keyword::Tuple {
            let components = self.list_until(Symbol::Greater, Self::type_name)?;
            return Ok(TypeKind::Tuple(components));
        }
        let first = Box::new(self.type_name()?);
        let kind = match keyword {
            Keyword::List => TypeKind::List(first),
            Keyword::Set => TypeKind::Set(first),
            Keyword::Map => {
                self.expect(Symbol::Comma)?;
                TypeKind::Map(first, Box::new(self.type_name()?))
            }
            Keyword::Vector => {
                self.expect(Symbol::Comma)?;
                TypeKind::Vector(first, self.integer("a vector dimension")?)
            }
            _ => {
                self.expect(Symbol::Greater)?;
                return self.frozen(first);
            }
        };
        self.expect(Symbol::Greater)?;
        Ok(kind)
    }

    fn frozen(&mut self, inner: Box<TypeName>) -> ParseResult<TypeKind> {
        if matches!(inner.kind, TypeKind::Native(_) | TypeKind::Custom(_)) {
            let message = format!(
                "frozen<> is only allowed on collections, tuples, and user-defined types \
                 (got {inner})"
            );
            return self.semantic_error(inner.position, message);
        }
        Ok(TypeKind::Frozen(inner))
    }

    /// Parses a native type, as required by CAST.
    pub(super) fn native_type(&mut self) -> ParseResult<NativeType> {
        if let TokenKind::Keyword(keyword) = self.peek().kind
            && let KeywordClass::Type(native) = keyword.class()
        {
            self.advance();
            return Ok(native);
        }
        self.no_viable_alternative()
    }

    /// Parses `(type)` if it is next, and otherwise consumes nothing.
    ///
    /// Types contain no parentheses, so no token is examined by more than one attempt, however
    /// deeply parentheses are nested.
    pub(super) fn parenthesized_type(&mut self) -> Option<TypeName> {
        let first_kind = self.peek_at(1).kind;
        let may_be_type = first_kind == TokenKind::String
            || Self::is_identifier(first_kind)
            || first_kind == TokenKind::Keyword(Keyword::Set);
        if !may_be_type {
            return None;
        }
        let checkpoint = self.checkpoint();
        self.advance();
        if let Ok(type_name) = self.type_name()
            && self.eat(Symbol::CloseParen)
        {
            return Some(type_name);
        }
        self.restore(checkpoint);
        None
    }
}
