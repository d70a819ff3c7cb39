//! Integration tests for replicated reads: real engines on a seeded, simulated network and clock.
//! The workload and the reference model come from the storage crate's tests.
#![expect(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

mod faults;
mod fixture;
mod quorum;
mod replica;
mod scan;

#[expect(dead_code, reason = "only partly used by these tests")]
#[path = "../../../../storage/tests/it/collect.rs"]
mod collect;
#[path = "../../../../storage/tests/it/encode.rs"]
mod encode;
#[expect(dead_code, reason = "only partly used by these tests")]
#[path = "../../../../storage/tests/it/harness.rs"]
mod harness;
#[expect(dead_code, reason = "only partly used by these tests")]
#[path = "../../../../storage/tests/it/model.rs"]
mod model;
#[expect(dead_code, reason = "only partly used by these tests")]
#[path = "../../../../storage/tests/it/ops.rs"]
mod ops;
