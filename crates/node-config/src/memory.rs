//! The sizes of memtables, caches and network buffers, which a server derives from its memory.

use helenus_config::units::{GIB, MIB};

use super::Config;

/// The share of the memory for the block cache, and again for the memtables. The rest is mostly
/// page cache, which holds compressed blocks and so more data per byte.
const MEMORY_DIVISOR: u64 = 8;
/// Unflushed data beyond this only lengthens crash recovery.
const MEMTABLE_TOTAL_BYTES_MAX: u64 = 2 * GIB;
const MEMTABLE_TOTAL_BYTES_MIN: u64 = 16 * MIB;
/// A flush of this size releases about as many commit log segments as the log keeps for reuse.
const MEMTABLE_FLUSH_BYTES_MAX: u64 = 64 * MIB;
/// The share of the memory for the pool that client connections and their statements share.
/// Under expensive statements, the allocator holds about as much again in freed blocks.
const CONNECTION_POOL_DIVISOR: u64 = 8;
const BYTES_IN_FLIGHT_MAX: u64 = 512 * MIB;
/// Each connection gets one eighth, which must fit a maximum-size message (16 MiB + 64 KiB) queued
/// behind smaller ones.
pub(crate) const SEND_QUEUE_BYTES_MIN: u64 = 136 * MIB;
const SEND_QUEUE_BYTES_MAX: u64 = 256 * MIB;

impl Config {
    /// Returns the defaults of a server, in which the memory sizes are `auto`. Those of
    /// [`Config::default`] are fixed, so that they do not depend on the machine.
    #[must_use]
    pub fn for_server() -> Config {
        let mut config = Config::default();
        config.cache.file_cache_size.is_auto = true;
        config.memtable.heap_space.is_auto = true;
        config.memtable.flush_size.is_auto = true;
        config.limits.bytes_in_flight_max.is_auto = true;
        config.cluster.send_queue.is_auto = true;
        config
    }

    /// Resolves the `auto` sizes for a process that may use `memory_bytes`.
    #[must_use]
    pub fn sized_for(mut self, memory_bytes: u64) -> Config {
        let to_usize = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
        let Config { cache, memtable, limits, cluster, .. } = &mut self;
        let share = memory_bytes / MEMORY_DIVISOR;
        if cache.file_cache_size.is_auto {
            cache.file_cache_size = to_usize(share).into();
        }
        if memtable.heap_space.is_auto {
            let total = to_usize(share.clamp(MEMTABLE_TOTAL_BYTES_MIN, MEMTABLE_TOTAL_BYTES_MAX));
            let flush = if memtable.flush_size.is_auto { 0 } else { memtable.flush_size.bytes };
            memtable.heap_space = total.max(flush.saturating_mul(2)).into();
        }
        if memtable.flush_size.is_auto {
            let flush = memtable.heap_space.bytes / 4;
            memtable.flush_size = flush.min(to_usize(MEMTABLE_FLUSH_BYTES_MAX)).into();
        }
        if limits.bytes_in_flight_max.is_auto {
            let pool = to_usize(memory_bytes / CONNECTION_POOL_DIVISOR);
            let total = limits.bytes_in_flight_for(pool);
            limits.bytes_in_flight_max = total.min(to_usize(BYTES_IN_FLIGHT_MAX)).into();
        }
        if cluster.send_queue.is_auto {
            let queue = share.clamp(SEND_QUEUE_BYTES_MIN, SEND_QUEUE_BYTES_MAX);
            cluster.send_queue = to_usize(queue).into();
        }
        self
    }
}
