//! The CPU time, memory and disk space of a node.

use helenus_platform::disk::allow_inline_io;
use helenus_platform::process::{cpu_millis, resident_bytes};
use serde::{Deserialize, Serialize};

use crate::managed::ManagedServices;

/// A reading of a node's CPU time, memory and free disk space.
///
/// A value is `None` if it cannot be read. CPU time and memory are available only on Linux.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceUsage {
    /// The node's uptime at the reading, for computing rates between two readings.
    pub uptime_millis: u64,
    /// The user and system CPU time of the process since it started.
    pub cpu_millis: Option<u64>,
    /// The resident memory of the process.
    pub resident_bytes: Option<u64>,
    /// Free space on the file system of the data directory.
    pub disk_free_bytes: Option<u64>,
    /// The parts of the memory.
    #[serde(default)]
    pub memory: Option<MemoryUsage>,
}

/// A node's memory limit and the contents of its block cache, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryUsage {
    /// `memory_limit`.
    pub limit_bytes: u64,
    /// Cached Bloom filters.
    pub filter_bytes: u64,
    /// Cached partition and row indexes.
    pub index_bytes: u64,
    /// Cached rows and secondary indexes.
    pub data_bytes: u64,
}

impl ResourceUsage {
    /// Reads the current values, from the same sources as the node's metrics.
    pub fn read(managed: &ManagedServices) -> ResourceUsage {
        let store = &managed.store;
        let uptime = store.uptime();
        let cache = store.engine.block_cache().usage();
        let memory = MemoryUsage {
            limit_bytes: managed.config.memory_limit.bytes as u64,
            filter_bytes: cache.filter_bytes,
            index_bytes: cache.index_bytes,
            data_bytes: cache.data_bytes,
        };
        ResourceUsage {
            memory: Some(memory),
            uptime_millis: uptime.as_millis() as u64,
            cpu_millis: cpu_millis(),
            resident_bytes: resident_bytes(),
            disk_free_bytes: disk_free_bytes(managed),
        }
    }
}

pub(crate) fn disk_free_bytes(managed: &ManagedServices) -> Option<u64> {
    let disk = &managed.store.snapshots.disk;
    allow_inline_io("free space gauge", || disk.free_bytes(&managed.config.data_dir)).ok()
}
