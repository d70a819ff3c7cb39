//! Gossip integration tests: protocol behavior, convergence and cluster simulation.
#![expect(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

mod cluster;
mod convergence;
mod limits;
mod protocol;
mod removal;
mod shadow;
mod simulation;
