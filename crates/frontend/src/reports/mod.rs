//! Statistics that admin commands share with virtual tables, metrics and the console.

mod sstable_tasks;
mod statements;

pub(crate) use sstable_tasks::index_status;
pub use sstable_tasks::{ActiveCompaction, pending_build, sstable_tasks};
pub use statements::{StatementSummary, statement_summaries};
