//! Materialized views: the pointers that writes store, and the reads that follow them.

mod aliases;
mod base_read;
mod pointer_list;
mod pointer_read;
pub(crate) mod pointers;
mod read;
mod reader;
mod scan_replicas;
mod stale_partitions;
mod sweep_reads;

pub use pointer_list::Pointer;
pub use pointer_read::ViewPosition;
pub use pointers::{pointer_deletion, pointer_mutation};
pub use reader::ViewMetrics;
pub use scan_replicas::ScanReplicas;
pub use stale_partitions::{STALE_POINTERS_TO_REPORT, StalePartitions, StaleSlice};
pub use sweep_reads::{PointerPage, StalePointers, SweepReader};
