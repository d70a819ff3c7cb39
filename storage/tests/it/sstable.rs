//! Tests of the public SSTable API: writing, reading, corruption and inspection.
#![expect(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

mod columns;
pub(crate) mod corruption;
mod docs;
mod filters;
mod model;
mod reads;
mod support;
mod wide;
