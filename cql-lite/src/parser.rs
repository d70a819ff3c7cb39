//! A recursive descent parser that produces a [`Statement`].
//!
//! Each grammar rule is one method. Rules decide with a few tokens of lookahead; the only
//! backtracking is at a `(` that may start a type hint, and at the `SELECT` and the conditions of a
//! transaction, so parsing takes linear time. Only nested terms, types, relations and conditions
//! recurse, up to [`NESTING_MAX`] levels.
//!
//! Error messages and the tokens that they point to match Cassandra's.

#![deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used)]

mod annotation;
mod auth;
mod constraint;
mod cursor;
mod describe;
mod error;
mod failure;
mod filter;
mod modify;
mod name;
mod property;
mod relation;
mod schema;
mod script;
mod select;
mod service_level;
mod statement;
mod table;
mod term;
mod transaction;
mod type_name;

pub use cursor::{NESTING_MAX, TOKENS_MAX};
pub use error::SyntaxError;
pub use script::{ScriptStatement, SplitScript, parse_statements, split_statements};

use crate::ast::{BindMarkers, Statement};
use crate::lexer::{Symbol, TokenKind};
use cursor::Parser;

/// Parses one statement, optionally followed by semicolons.
pub fn parse(input: &str) -> Result<Statement, SyntaxError> {
    parse_with_markers(input).map(|(statement, _)| statement)
}

/// Like [`parse`], but also returns the statement's bind markers.
pub fn parse_with_markers(input: &str) -> Result<(Statement, BindMarkers), SyntaxError> {
    let mut parser = Parser::new(input);
    let parsed = parser.statement().and_then(|statement| {
        while parser.eat(Symbol::Semicolon) {}
        parser.expect(TokenKind::End)?;
        Ok(statement)
    });
    let statement = parsed.map_err(|failure| failure.into_error(input))?;
    Ok((statement, parser.into_markers()))
}
