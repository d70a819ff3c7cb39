//! Replica reads and their reconciliation on the coordinator.
//!
//! A replica executes a [`ReplicaCommand`] into a page ([`ReplicaRead`]). A page holds the merged
//! data, including tombstones, in a canonical form that is independent of the memtable and SSTable
//! layout (`page`). Equal data produces equal bytes, so pages can be compared by [`digest`].
//!
//! The coordinator merges the pages of several replicas ([`Reconciliation`]) into live rows for a
//! [`crate::Sink`], read repair mutations for stale replicas, and requests for further pages.

mod command;
mod command_codec;
mod input;
mod page;
mod page_batch;
mod plain_page;
mod protection;
mod read_repair;
mod reader;
mod reconcile;
mod run;
mod writer;

pub use command::{DigestEnd, PageRequest, PagingPosition, ReplicaCommand};
pub use command_codec::{COMMAND_ITEMS_MAX, COMMAND_VERSION};
pub use page::{PAGE_BYTES_MAX, PAGE_VERSION, digest};
pub use plain_page::emit_plain_page;
pub use protection::FilteringProtection;
pub use read_repair::ReadRepair;
pub use reader::{PageEnd, PageItem, PageReader};
pub use reconcile::{ReconcileStatus, Reconciliation};
pub use run::{ReplicaRead, ScanCounts};

pub use crate::read::PartitionProgress;
