//! Generates syntax trees from a list of choices, which proptest picks and shrinks.
//!
//! Every tree is one the parser can produce, with bind markers numbered in text order. When the
//! choices run out, the first and simplest alternative is used, so trees are finite and shorter
//! lists give smaller trees.

mod auth;
mod modify;
mod schema;
mod select;
mod table;
mod term;

use cql_lite::ast::{
    BindMarker, Identifier, NativeType, Position, QualifiedName, Quoting, RoleName, Statement,
    TypeKind, TypeName,
};

/// Builds syntax trees from a sequence of choices.
pub(super) struct Generator<'a> {
    choices: std::slice::Iter<'a, u32>,
    marker_count: usize,
}

/// Names that need no quotes, most of them keywords.
const NAMES: [&str; 16] = [
    "a",
    "b2",
    "c_d",
    "key",
    "type",
    "values",
    "list",
    "map",
    "ttl",
    "count",
    "user",
    "language",
    "timestamp",
    "int",
    "writetime",
    "exists",
];
/// Function names that need no quotes.
const FUNCTION_NAMES: [&str; 7] = ["f", "g_2", "token", "count", "list", "uuid", "values"];
/// Type names that need no quotes.
const TYPE_NAMES: [&str; 5] = ["address", "u_2", "key", "user", "list"];
/// Fragments of names and strings that need quoting.
const FRAGMENTS: [&str; 12] = ["x", "X", "'", "\"", "$", "$$", " ", "\n", "日", "🙂", ";", "--"];

impl<'a> Generator<'a> {
    pub(super) fn new(choices: &'a [u32]) -> Self {
        Generator { choices: choices.iter(), marker_count: 0 }
    }

    /// Returns the next choice, in `0..bound`.
    fn choose_below(&mut self, bound: usize) -> usize {
        self.choices.next().map_or(0, |choice| *choice as usize % bound)
    }

    fn flag(&mut self) -> bool {
        self.choose_below(2) == 1
    }

    fn one_of<T: Copy>(&mut self, values: &[T]) -> T {
        let index = self.choose_below(values.len());
        *values.get(index).unwrap()
    }

    fn option<T>(&mut self, generate: impl FnOnce(&mut Self) -> T) -> Option<T> {
        if self.flag() { Some(generate(self)) } else { None }
    }

    /// Generates between `min` and `min + 2` items.
    fn repeat<T>(&mut self, min: usize, mut generate: impl FnMut(&mut Self) -> T) -> Vec<T> {
        let count = min + self.choose_below(3);
        (0..count).map(|_| generate(self)).collect()
    }

    /// Generates a possibly empty string that needs escaping.
    fn text(&mut self) -> String {
        self.repeat(0, |generator| generator.one_of(&FRAGMENTS)).concat()
    }

    fn name_from(&mut self, unquoted_names: &[&str]) -> Identifier {
        if self.choose_below(4) == 3 {
            let name = format!("{}{}", self.one_of(&FRAGMENTS), self.text());
            return Identifier { name, quoted: true, position: Position::START };
        }
        let name = self.one_of(unquoted_names).to_owned();
        Identifier { name, quoted: false, position: Position::START }
    }

    fn name(&mut self) -> Identifier {
        self.name_from(&NAMES)
    }

    fn qualified(&mut self) -> QualifiedName {
        QualifiedName { keyspace: self.option(Self::name), name: self.name() }
    }

    fn function_name(&mut self) -> QualifiedName {
        let keyspace = self.option(Self::name);
        QualifiedName { keyspace, name: self.name_from(&FUNCTION_NAMES) }
    }

    fn type_reference(&mut self) -> QualifiedName {
        let keyspace = self.option(Self::name);
        QualifiedName { keyspace, name: self.name_from(&TYPE_NAMES) }
    }

    /// Generates a role name. A user name cannot be double-quoted or a keyword.
    fn role(&mut self, is_user: bool) -> RoleName {
        let quoting = match self.choose_below(3) {
            0 => Quoting::Bare,
            2 if !is_user => Quoting::Identifier,
            _ => Quoting::String,
        };
        let name = match quoting {
            Quoting::Bare if is_user => "a".to_owned(),
            Quoting::Bare => self.one_of(&NAMES).to_owned(),
            Quoting::Identifier => format!("x{}", self.text()),
            Quoting::String => self.text(),
        };
        RoleName { name, quoting, position: Position::START }
    }

    fn marker(&mut self) -> BindMarker {
        let name = self.option(Self::name);
        self.marker_count += 1;
        BindMarker { index: self.marker_count - 1, name, position: Position::START }
    }

    fn native(&mut self) -> NativeType {
        self.one_of(NativeType::ALL)
    }

    fn type_name(&mut self) -> TypeName {
        let kind = match self.choose_below(9) {
            0 => TypeKind::Native(self.native()),
            1 => TypeKind::List(Box::new(self.type_name())),
            2 => TypeKind::Set(Box::new(self.type_name())),
            3 => TypeKind::Map(Box::new(self.type_name()), Box::new(self.type_name())),
            4 => TypeKind::Tuple(self.repeat(1, Self::type_name)),
            5 => TypeKind::Vector(Box::new(self.type_name()), self.choose_below(2000) as i32),
            6 => {
                let inner = self.type_name();
                match inner.kind {
                    TypeKind::Native(_) | TypeKind::Custom(_) => inner.kind,
                    _ => TypeKind::Frozen(Box::new(inner)),
                }
            }
            7 => TypeKind::Custom(self.text()),
            _ => {
                let name = self.type_reference();
                TypeKind::User(name)
            }
        };
        TypeName { kind, position: Position::START }
    }

    /// Generates an arbitrary statement.
    pub(super) fn statement(&mut self) -> Statement {
        match self.choose_below(6) {
            0 | 1 => Statement::Select(Box::new(self.select())),
            2 => self.modification(),
            3 => self.table_statement(),
            4 => self.schema_statement(),
            _ => self.auth_statement(),
        }
    }
}
