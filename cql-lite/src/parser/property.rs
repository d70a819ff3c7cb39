//! Properties in WITH clauses.

use std::collections::BTreeSet;

use super::cursor::{BRACES, ParseResult, Parser};
use crate::ast::{
    CopiedPart, Direction, Identifier, Literal, MapLiteral, Position, Property, PropertyValue,
    TableOption, Term,
};
use crate::lexer::{Keyword, Symbol};

/// The names of the properties seen so far.
type SeenNames = BTreeSet<String>;

impl Parser<'_> {
    /// `name = value AND …`
    pub(super) fn properties(&mut self) -> ParseResult<Vec<Property>> {
        let mut seen = SeenNames::new();
        self.and_separated(|parser| parser.property(&mut seen))
    }

    fn property(&mut self, seen: &mut SeenNames) -> ParseResult<Property> {
        if !Self::is_identifier(self.peek().kind) {
            return self.no_viable_alternative();
        }
        if !self.nth_at(1, Symbol::Equal) {
            return self.no_viable_alternative_at(1);
        }
        let value = self.peek_at(2).kind;
        let begins_value = value == Symbol::OpenBrace.into()
            || Self::begins_literal(value)
            || Self::is_keyword_name(value);
        if !begins_value {
            return self.no_viable_alternative_at(2);
        }
        let name = self.take_name();
        self.advance();
        self.check_unique_name(&name, seen)?;
        Ok(Property { value: self.property_value(name.as_str())?, name })
    }

    pub(super) fn check_unique_name(
        &mut self,
        name: &Identifier,
        seen: &mut SeenNames,
    ) -> ParseResult<()> {
        if seen.insert(name.name.clone()) {
            return Ok(());
        }
        let message = format!("Multiple definition for property '{}'", name.name);
        self.semantic_error(name.position, message)
    }

    fn property_value(&mut self, name: &str) -> ParseResult<PropertyValue> {
        if self.at(Symbol::OpenBrace) && name == "replication" {
            let mut racks = Vec::new();
            let constants = self.map_with_racks(Some(&mut racks))?;
            if racks.is_empty() {
                return Ok(PropertyValue::Map(constants));
            }
            return Ok(PropertyValue::RackLists { constants, racks });
        }
        if self.at(Symbol::OpenBrace) {
            return self.property_map().map(PropertyValue::Map);
        }
        match self.literal() {
            Some(literal) => Ok(PropertyValue::Literal(literal)),
            None => self.identifier().map(PropertyValue::Keyword),
        }
    }

    /// `{'key': value, …}`
    pub(super) fn property_map(&mut self) -> ParseResult<MapLiteral<Literal>> {
        self.map_with_racks(None)
    }

    /// Parses a map of constants. If `racks` is given, it receives the entries that are lists.
    fn map_with_racks(
        &mut self,
        mut racks: Option<&mut Vec<(Literal, Vec<Literal>)>>,
    ) -> ParseResult<MapLiteral<Literal>> {
        let position = self.position();
        let mut entries = Vec::new();
        let mut seen = SeenNames::new();
        for (key, value) in self.bracketed(BRACES, Self::map_entry)? {
            if let (Some(racks), Term::Literal(key), Term::List(list)) = (&mut racks, &key, &value)
            {
                self.check_unique(key, &mut seen)?;
                racks.push((key.clone(), self.rack_names(&list.elements)?));
                continue;
            }
            let entry = self.property_entry(key, value)?;
            self.check_unique(&entry.0, &mut seen)?;
            entries.push(entry);
        }
        Ok(MapLiteral { entries, position })
    }

    fn check_unique(&mut self, key: &Literal, seen: &mut SeenNames) -> ParseResult<()> {
        if seen.insert(key.text.clone()) {
            return Ok(());
        }
        self.semantic_error(key.position, format!("Multiple definition for property {}", key.text))
    }

    fn rack_names(&mut self, terms: &[Term]) -> ParseResult<Vec<Literal>> {
        let mut seen = SeenNames::new();
        let mut names = Vec::new();
        for term in terms {
            match term {
                Term::Literal(name) if seen.insert(name.text.clone()) => names.push(name.clone()),
                _ => {
                    let message = format!("Invalid or repeated rack name: {term}");
                    return self.semantic_error(term.position(), message);
                }
            }
        }
        Ok(names)
    }

    fn property_entry(&mut self, key: Term, value: Term) -> ParseResult<(Literal, Literal)> {
        let (mut message, invalid_term) = match (key, value) {
            (Term::Literal(key), Term::Literal(value)) => return Ok((key, value)),
            (Term::Literal(key), value) => {
                (format!("Invalid property value: {value} for property: {key}"), value)
            }
            (key, _) => (format!("Invalid property name: {key}"), key),
        };
        if matches!(invalid_term, Term::Marker(_)) {
            message.push_str(" (bind variables are not supported in DDL queries)");
        }
        self.semantic_error(invalid_term.position(), message)
    }

    /// Parses the optional WITH clause of a table or view.
    pub(super) fn table_options(&mut self, is_view: bool) -> ParseResult<Vec<TableOption>> {
        if !self.eat(Keyword::With) {
            return Ok(Vec::new());
        }
        let mut seen = SeenNames::new();
        self.and_separated(|parser| {
            let position = parser.position();
            if parser.at(Keyword::Compact) && !parser.nth_at(1, Symbol::Equal) {
                return parser.compact_storage(is_view, position);
            }
            if parser.at(Keyword::Clustering) && !parser.nth_at(1, Symbol::Equal) {
                return parser.clustering_order(position);
            }
            parser.property(&mut seen).map(TableOption::Property)
        })
    }

    /// Parses the optional WITH clause of `CREATE TABLE … LIKE`.
    pub(super) fn copy_options(&mut self) -> ParseResult<(Vec<CopiedPart>, Vec<Property>)> {
        let mut parts = Vec::new();
        let mut properties = Vec::new();
        let mut seen = SeenNames::new();
        let mut has_more = self.eat(Keyword::With);
        while has_more {
            match self.copied_part() {
                Some(part) => parts.push(part),
                None => properties.push(self.property(&mut seen)?),
            }
            has_more = self.eat(Keyword::And);
        }
        Ok((parts, properties))
    }

    fn copied_part(&mut self) -> Option<CopiedPart> {
        if self.nth_at(1, Symbol::Equal) {
            return None;
        }
        if self.eat_word("indexes") {
            return Some(CopiedPart::Indexes);
        }
        if self.eat_word("comments") {
            return Some(CopiedPart::Comments);
        }
        if self.nth_at_word(1, "labels") && self.eat_word("security") {
            self.advance();
            return Some(CopiedPart::SecurityLabels);
        }
        None
    }

    fn compact_storage(&mut self, is_view: bool, position: Position) -> ParseResult<TableOption> {
        self.expect_all(&[Keyword::Compact, Keyword::Storage])?;
        if is_view {
            let message =
                "COMPACT STORAGE tables are not allowed starting with version 4.0".to_owned();
            return self.semantic_error(position, message);
        }
        Ok(TableOption::CompactStorage(position))
    }

    fn clustering_order(&mut self, position: Position) -> ParseResult<TableOption> {
        self.expect_all(&[Keyword::Clustering, Keyword::Order, Keyword::By])?;
        let columns = self.parenthesized(|parser| {
            let column = parser.identifier()?;
            if parser.eat(Keyword::Desc) {
                return Ok((column, Direction::Descending));
            }
            if parser.eat(Keyword::Asc) {
                return Ok((column, Direction::Ascending));
            }
            parser.no_viable_alternative()
        })?;
        Ok(TableOption::ClusteringOrder { columns, position })
    }
}
