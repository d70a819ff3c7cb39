//! Reads the columns of stored rows, tests them against filters, and turns them into index terms.
//!
//! Nothing here knows the schema. `helenus-schema` compiles a column or an index into a
//! [`ColumnReader`], so a replica can evaluate a filter under any version of the schema.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `reader` | Finds the values of a column, and their index terms |
//! | `analyzer`, `words`, `folding` | Turn a text into terms |
//! | `condition`, `like`, `text` | Test one value |
//! | `predicate`, `disjunction`, `bound` | Test a row, and choose index lookups |
//! | `batch` | Tests many rows at once |
//! | `codec` | Sends a filter to a replica |
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

mod analyzer;
mod batch;
mod bound;
mod codec;
mod condition;
mod disjunction;
mod folding;
mod like;
mod metering;
mod predicate;
mod reader;
mod text;
mod words;

pub use analyzer::Analyzer;
pub use batch::clustering_values;
pub use bound::BoundFilter;
pub use codec::decode_filter;
pub use condition::Condition;
pub use disjunction::StaticMatches;
pub use folding::Folding;
pub use like::{LikeKind, matches_wildcards};
pub use predicate::{PATTERN_TOKENS_MAX, Predicate};
pub use reader::{ColumnLocation, ColumnPart, ColumnReader};
pub use text::{QUERY_WORDS_MAX, TextQuery, TextScorer};
pub use words::WordAnalyzer;
