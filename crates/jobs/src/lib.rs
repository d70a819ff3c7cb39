//! The long-running work of a node: its progress and cancellation.

pub mod task;
