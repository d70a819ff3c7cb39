//! Parser and printer tests.

mod errors;
mod generate;
mod robustness;
mod roundtrip;
mod script;
mod statements;
mod tree;

use cql_lite::ast::{Literal, LiteralKind, Position, Statement};
use cql_lite::parser::parse_with_markers;

/// Returns the indexes of the bind markers anywhere in the tree, in ascending order.
fn marker_indexes(statement: &Statement) -> Vec<usize> {
    let tree = format!("{statement:?}");
    let markers = tree.split("BindMarker { index: ").skip(1);
    let mut indexes: Vec<usize> =
        markers.map(|fields| fields.split_once(',').unwrap().0.parse().unwrap()).collect();
    indexes.sort();
    indexes
}

/// Returns whether the tree of `text` has each bind marker that the parser reports once, with the
/// reported name, and no other.
fn has_reported_markers(text: &str) -> bool {
    let (statement, markers) = parse_with_markers(text).unwrap();
    let tree = format!("{statement:?}");
    let is_in_tree = |(index, name): (usize, Option<&str>)| {
        let name = match name {
            Some(name) => format!("Some(Identifier {{ name: {name:?},"),
            None => "None".to_owned(),
        };
        tree.contains(&format!("BindMarker {{ index: {index}, name: {name}"))
    };
    marker_indexes(&statement).into_iter().eq(0..markers.count)
        && markers.names().enumerate().all(is_in_tree)
}

/// Builds a string literal with a dummy position.
fn string_literal(text: &str) -> Literal {
    Literal { kind: LiteralKind::String, text: text.to_owned(), position: Position::START }
}
