//! Statistics that admin commands share with virtual tables, metrics and the console.

mod pools;
mod sstable_tasks;
mod statements;

pub use pools::{PoolRow, pool_rows};
pub(crate) use sstable_tasks::index_status;
pub use sstable_tasks::{ActiveCompaction, pending_build, sstable_tasks};
pub use statements::{StatementSummary, statement_summaries};

pub use crate::gossip_states::{ApplicationState, application_states, schema_version_at};
pub use crate::request_history::{OperationSample, RequestSample};
