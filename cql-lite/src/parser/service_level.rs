//! Service levels. None of their words is a keyword, so all remain valid names.

use std::collections::BTreeSet;

use super::cursor::{ParseResult, Parser};
use crate::ast::{RoleName, ServiceLevelOption, ServiceLevelStatement, Statement};
use crate::lexer::{Keyword, Symbol};

impl Parser<'_> {
    /// Returns whether a spelling of `SERVICE LEVEL` or its plural starts at `distance`.
    pub(super) fn nth_at_service(&mut self, distance: usize) -> bool {
        let words = ["service", "service_level", "service_levels"];
        words.iter().any(|word| self.nth_at_word(distance, word))
    }

    /// Returns whether the `LIST` at the cursor is about service levels.
    pub(super) fn at_service_level_list(&mut self) -> bool {
        let distance = if self.nth_at(1, Keyword::All) { 2 } else { 1 };
        self.nth_at_service(distance)
            || self.nth_at_word(distance, "attached")
            || self.nth_at_word(distance, "effective")
    }

    /// Parses a statement on service levels, starting at its first word.
    pub(super) fn service_level(&mut self) -> ParseResult<Statement> {
        let statement = if self.eat(Keyword::List) {
            self.list_service_levels()?
        } else {
            self.change_service_level()?
        };
        Ok(Statement::ServiceLevel(Box::new(statement)))
    }

    fn change_service_level(&mut self) -> ParseResult<ServiceLevelStatement> {
        let is_attach = self.nth_at_word(0, "attach");
        let verb = self.advance().kind;
        self.expect_service("LEVEL")?;
        if verb == Keyword::Create.into() {
            let if_not_exists = self.if_not_exists()?;
            let name = self.role_name()?;
            let options = if self.at(Keyword::With) { self.level_options()? } else { Vec::new() };
            Ok(ServiceLevelStatement::Create { if_not_exists, name, options })
        } else if verb == Keyword::Alter.into() {
            let name = self.role_name()?;
            Ok(ServiceLevelStatement::Alter { name, options: self.level_options()? })
        } else if verb == Keyword::Drop.into() {
            self.drop(Self::role_name).map(ServiceLevelStatement::Drop)
        } else if is_attach {
            let name = self.role_name()?;
            self.expect(Keyword::To)?;
            Ok(ServiceLevelStatement::Attach { name, role: self.role_name()? })
        } else {
            self.expect(Keyword::From)?;
            self.role_name().map(ServiceLevelStatement::Detach)
        }
    }

    fn list_service_levels(&mut self) -> ParseResult<ServiceLevelStatement> {
        if self.eat(Keyword::All) {
            let statement = if self.eat_word("attached") {
                ServiceLevelStatement::ListAttached(None)
            } else {
                ServiceLevelStatement::List(None)
            };
            self.expect_service("LEVELS")?;
            Ok(statement)
        } else if self.eat_word("attached") {
            self.level_of_role().map(Some).map(ServiceLevelStatement::ListAttached)
        } else if self.eat_word("effective") {
            self.level_of_role().map(ServiceLevelStatement::ListEffective)
        } else {
            self.expect_service("LEVEL")?;
            self.role_name().map(Some).map(ServiceLevelStatement::List)
        }
    }

    /// `SERVICE LEVEL OF role`
    fn level_of_role(&mut self) -> ParseResult<RoleName> {
        self.expect_service("LEVEL")?;
        self.expect(Keyword::Of)?;
        self.role_name()
    }

    /// Expects `SERVICE` and `noun`, as two words or joined by an underscore.
    fn expect_service(&mut self, noun: &'static str) -> ParseResult<()> {
        if self.eat_word(&format!("SERVICE_{noun}")) {
            return Ok(());
        }
        self.expect_word("SERVICE")?;
        self.expect_word(noun)
    }

    fn level_options(&mut self) -> ParseResult<Vec<ServiceLevelOption>> {
        self.expect(Keyword::With)?;
        let mut seen = BTreeSet::new();
        self.and_separated(|parser| {
            let name = parser.identifier()?;
            parser.check_unique_name(&name, &mut seen)?;
            parser.expect(Symbol::Equal)?;
            let value = parser.literal();
            if value.is_none() && !parser.eat(Keyword::Null) {
                return parser.mismatch("a constant or null");
            }
            Ok(ServiceLevelOption { name, value })
        })
    }
}
