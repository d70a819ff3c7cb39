//! Integration tests of the public `cql-lite` API.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod parser;
mod reference;
mod types_aggregates;
mod types_functions;
mod types_gen;
mod types_key;
mod types_legacy;
mod types_text;
