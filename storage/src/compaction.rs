//! Compaction: merges SSTables and purges obsolete data.
//!
//! The `CompactionPlanner` produces a [`Plan`] for a table, usually from its [`Strategy`]. A
//! `CompactionJob` executes the plan in budgeted steps, then replaces the inputs with the outputs in
//! one atomic manifest update.
//!
//! A crash before that update leaves only orphan files, which are removed on the next open.

mod cuts;
mod density;
mod disk_space;
mod expiry;
#[cfg(test)]
mod fixtures;
mod job;
mod output;
mod overlaps;
mod planner;
mod progress;
mod purge;
mod reclaim;
mod request;
mod rewrite;
mod shadowed;
mod shards;
mod split;
mod strategy;
mod unified;
mod window;

pub use cuts::RingBoundaries;
pub(crate) use expiry::DataBounds;
pub(crate) use job::CompactionJob;
pub(crate) use output::ShardedWriter;
pub(crate) use overlaps::overlap_count;
pub(crate) use planner::{CompactionPlanner, candidate};
pub(crate) use progress::CompactionProgress;
pub(crate) use purge::PurgePolicy;
pub(crate) use request::{CompactionRequest, CompactionScope, intersects};
pub(crate) use rewrite::Rewriter;
pub(crate) use split::FlushWindows;
pub use strategy::{Candidate, Plan, Reason, Strategy};
pub use unified::UnifiedStrategy;
pub use window::TimeWindowStrategy;
