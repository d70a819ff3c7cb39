//! `COMMENT ON` and `SECURITY LABEL ON`.

use super::cursor::{ParseResult, Parser};
use crate::ast::{Annotate, AnnotationKind, AnnotationTarget, Identifier, QualifiedName};
use crate::lexer::{Keyword, Symbol};

impl Parser<'_> {
    /// Returns whether the next tokens start `COMMENT ON` or `SECURITY LABEL`.
    pub(super) fn at_annotation(&mut self) -> bool {
        let is_comment = self.nth_at_word(0, "comment") && self.nth_at(1, Keyword::On);
        is_comment || (self.nth_at_word(0, "security") && self.nth_at_word(1, "label"))
    }

    /// Parses the statement that [`Self::at_annotation`] has recognized.
    pub(super) fn annotate(&mut self) -> ParseResult<Annotate> {
        let mut kind = AnnotationKind::Comment;
        let mut provider = None;
        if !self.eat_word("comment") {
            kind = AnnotationKind::SecurityLabel;
            self.skip(2);
            if self.eat_word("for") {
                provider = Some(self.identifier()?);
            }
        }
        self.expect(Keyword::On)?;
        let target = self.annotation_target()?;
        self.expect(Keyword::Is)?;
        let text = if self.eat(Keyword::Null) { None } else { Some(self.string()?) };
        Ok(Annotate { kind, provider, target, text })
    }

    fn annotation_target(&mut self) -> ParseResult<AnnotationTarget> {
        if self.eat(Keyword::Keyspace) || self.eat(Keyword::Schema) {
            return self.keyspace_name().map(AnnotationTarget::Keyspace);
        }
        if self.eat(Keyword::Table) || self.eat(Keyword::ColumnFamily) {
            return self.table_name().map(AnnotationTarget::Table);
        }
        if self.eat(Keyword::Type) {
            return self.user_type_name().map(AnnotationTarget::Type);
        }
        if self.eat_word("column") {
            let (table, column) = self.member_name()?;
            return Ok(AnnotationTarget::Column(table, column));
        }
        if self.eat_word("field") {
            let (user_type, field) = self.member_name()?;
            return Ok(AnnotationTarget::Field(user_type, field));
        }
        self.no_viable_alternative()
    }

    /// `[keyspace.]object.member`
    fn member_name(&mut self) -> ParseResult<(QualifiedName, Identifier)> {
        let first = self.identifier()?;
        self.expect(Symbol::Dot)?;
        let second = self.column()?;
        if !self.eat(Symbol::Dot) {
            return Ok((QualifiedName { keyspace: None, name: first }, second));
        }
        Ok((QualifiedName { keyspace: Some(first), name: second }, self.column()?))
    }
}
