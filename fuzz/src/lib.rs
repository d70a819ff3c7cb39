//! What each fuzz target does with its input. A target panics when an invariant is broken.
//!
//! Built with `--cfg fuzzing`, checksums are constant, so that inputs get past them: what decodes
//! a file is then tried on bytes that no checksum has vouched for.

pub mod client;
pub mod commands;
pub mod execute;
pub mod files;
pub mod frames;
pub mod gossip;
pub mod internode;
pub mod kept;
mod lab;
pub mod mutation;
pub mod pages;
pub mod parser;
pub mod seeds;
pub mod segments;
mod sink;
pub mod values;
