//! Topology changes: bootstrap, decommission and replication changes, and the streaming that they
//! require.

mod completion;
mod coverage;
mod range_movement;

pub use coverage::regained_ranges;
pub use range_movement::{RangeMovementDriver, StreamingProgress, StreamingStats};
