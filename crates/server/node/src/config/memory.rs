//! The sizes of memtables, caches, buffers and thread pools, which follow from the memory limit.

use helenus_config::units::{GIB, MIB, format_size};
use helenus_platform::runtime::Runtime;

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
const COMPRESSION_DIVISOR: u64 = 32;
const COMPRESSION_BYTES_MAX: u64 = GIB;
/// The share of the memory for the requests that a backup or a restore has in flight.
const TRANSFER_DIVISOR: u64 = 16;
const TRANSFER_BYTES_MIN: u64 = 16 * MIB;
/// At 100 ms for each request, this fills a link of 10 Gbit/s.
const TRANSFER_BYTES_MAX: u64 = 128 * MIB;
/// The smallest memory limit of a server.
const MEMORY_BYTES_MIN: u64 = 256 * MIB;
/// The memory that a server needs beside its block cache and memtables.
const OVERHEAD_BYTES: u64 = 128 * MIB;
/// Up to this limit, expensive statements and large rows can fill all memory that the block cache
/// and the memtables leave. Only the page cache gives way to them, so the block cache must not grow.
const CACHE_GROWTH_THRESHOLD: u64 = GIB;
/// Filters and indexes may take this many eighths of the memory above that threshold.
const CACHE_GROWTH_EIGHTHS: u64 = 3;
/// A thread that reads blocks holds its stack and the allocator's free lists.
const MEMORY_PER_DISK_THREAD: u64 = 8 * MIB;
const DISK_THREADS_MAX: u64 = 512;
const CORES_PER_COMPACTOR: usize = 4;
const MEMORY_PER_COMPACTOR: u64 = 256 * MIB;
const COMPACTORS_MAX: u64 = 16;
/// With two, one flush computes while the other waits for the disk.
const FLUSH_WRITERS_MIN: usize = 2;
/// Smaller segments make index queries slower, since each is searched separately.
const INDEX_SEGMENT_BYTES_MIN: u64 = 8 * MIB;
const INDEX_SEGMENT_BYTES_MAX: u64 = 48 * MIB;

impl Config {
    /// Returns the defaults of a server, in which the memory sizes are `auto`. Those of
    /// [`Config::default`] are fixed, so that they do not depend on the machine.
    #[must_use]
    pub fn for_server() -> Config {
        let mut config = Config::default();
        config.memory_limit.is_auto = true;
        config.cache.file_cache_size.is_auto = true;
        config.memtable.heap_space.is_auto = true;
        config.memtable.flush_size.is_auto = true;
        config.limits.bytes_in_flight_max.is_auto = true;
        config.cluster.send_queue.is_auto = true;
        config
    }

    /// Resolves the `auto` sizes for a process that may use `available_bytes`.
    #[must_use]
    pub fn sized_for(mut self, available_bytes: u64) -> Config {
        let to_usize = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
        if self.memory_limit.is_auto || self.memory_bytes() > available_bytes {
            self.memory_limit = to_usize(available_bytes).into();
        }
        let memory_bytes = self.memory_bytes();
        if self.cache.file_cache_size.is_auto {
            self.block_cache_growth =
                memory_bytes.saturating_sub(CACHE_GROWTH_THRESHOLD) / 8 * CACHE_GROWTH_EIGHTHS;
        }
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
        let explicit_bytes = self.buffer_bytes().saturating_sub(2 * share);
        self.block_cache_growth = self.block_cache_growth.saturating_sub(explicit_bytes);
        self
    }

    /// Checks that a server with these resolved sizes can stay within its memory limit.
    ///
    /// # Errors
    ///
    /// Returns a message with the minimum and the remedy.
    pub fn check_memory(&self) -> Result<(), String> {
        let limit = format_size(self.memory_bytes() / MIB * MIB);
        if self.memory_bytes() < MEMORY_BYTES_MIN {
            return Err(format!(
                "a node needs at least {} of memory, but is limited to {limit}: raise the limit of \
                 its container or cgroup, and memory_limit if it is set",
                format_size(MEMORY_BYTES_MIN)
            ));
        }
        let required_bytes = (self.buffer_bytes() + OVERHEAD_BYTES).next_multiple_of(MIB);
        if self.memory_bytes() < required_bytes {
            return Err(format!(
                "with this cache.file_cache_size and memtable.heap_space, a node needs at least {} \
                 of memory, but is limited to {limit}: lower them, or set them to auto",
                format_size(required_bytes)
            ));
        }
        Ok(())
    }

    /// Returns the memory for compressing internode connections. It is used only as they open.
    pub(crate) fn internode_compression_bytes(&self) -> usize {
        (self.memory_bytes() / COMPRESSION_DIVISOR).min(COMPRESSION_BYTES_MAX) as usize
    }

    /// Returns the memory for the requests of backups and restores.
    pub(crate) fn backup_transfer_bytes(&self) -> u64 {
        (self.memory_bytes() / TRANSFER_DIVISOR).clamp(TRANSFER_BYTES_MIN, TRANSFER_BYTES_MAX)
    }

    fn memory_bytes(&self) -> u64 {
        self.memory_limit.bytes as u64
    }

    /// Returns the initial size of the block cache plus the size of the memtables.
    fn buffer_bytes(&self) -> u64 {
        self.cache.file_cache_size.bytes as u64 + self.memtable.heap_space.bytes as u64
    }

    /// Returns an estimate of the memory that is left for the page cache.
    pub fn page_cache_bytes(&self) -> u64 {
        self.memory_bytes().saturating_sub(self.buffer_bytes()).max(self.memory_bytes() / 8)
    }

    /// Returns the maximum number of threads that read uncached blocks.
    pub fn disk_threads(&self) -> usize {
        match self.disk.fetch_threads {
            0 => (self.memory_bytes() / MEMORY_PER_DISK_THREAD).clamp(1, DISK_THREADS_MAX) as usize,
            threads => threads,
        }
    }

    /// Returns the number of compaction threads, which is also the number of threads that build
    /// missing indexes.
    pub fn compactors(&self, runtime: &dyn Runtime) -> usize {
        match self.compaction.concurrent_compactors {
            0 => self.background_threads(runtime),
            threads => threads,
        }
    }

    /// Returns the number of threads that flush memtables.
    pub fn flush_writers(&self, runtime: &dyn Runtime) -> usize {
        self.background_threads(runtime).max(FLUSH_WRITERS_MIN)
    }

    fn background_threads(&self, runtime: &dyn Runtime) -> usize {
        let threads_max = (self.memory_bytes() / MEMORY_PER_COMPACTOR).clamp(1, COMPACTORS_MAX);
        self.request_threads(runtime).div_ceil(CORES_PER_COMPACTOR).clamp(1, threads_max as usize)
    }

    /// Returns the memory that one index build may fill. The builds of all compactions and
    /// background jobs share an eighth of the limit. A flush indexes no more than its memtable.
    pub fn index_segment_bytes(&self, runtime: &dyn Runtime) -> usize {
        let builds = 2 * self.compactors(runtime) as u64;
        let bytes = self.memory_bytes() / MEMORY_DIVISOR / builds;
        bytes.clamp(INDEX_SEGMENT_BYTES_MIN, INDEX_SEGMENT_BYTES_MAX) as usize
    }
}
