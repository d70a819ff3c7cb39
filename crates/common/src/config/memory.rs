//! The sizes of memtables, caches and network buffers, which a server derives from its memory.

use super::key::{Key, ValueRange, size};
use super::{CONNECTION_BYTES, Config, units};

const AUTO: &str = "auto";
const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const TIB: u64 = 1 << 40;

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
const SEND_QUEUE_BYTES_MIN: u64 = 136 * MIB;
const SEND_QUEUE_BYTES_MAX: u64 = 256 * MIB;

/// The sizes that are set to `auto`, until [`Config::sized_for`] resolves them.
#[derive(Clone, Copy, Debug, Default)]
pub struct AutoSizes {
    block_cache: bool,
    memtable_total: bool,
    memtable_flush: bool,
    bytes_in_flight: bool,
    send_queue: bool,
}

impl Config {
    /// Returns the defaults of a server, in which the memory sizes are `auto`. Those of
    /// [`Config::default`] are fixed, so that they do not depend on the machine.
    #[must_use]
    pub fn for_server() -> Config {
        let auto_sizes = AutoSizes {
            block_cache: true,
            memtable_total: true,
            memtable_flush: true,
            bytes_in_flight: true,
            send_queue: true,
        };
        Config { auto_sizes, ..Config::default() }
    }

    /// Resolves the `auto` sizes for a process that may use `memory_bytes`.
    #[must_use]
    pub fn sized_for(mut self, memory_bytes: u64) -> Config {
        let to_usize = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
        let auto = std::mem::take(&mut self.auto_sizes);
        let share = memory_bytes / MEMORY_DIVISOR;
        if auto.block_cache {
            self.block_cache_bytes = to_usize(share);
        }
        if auto.memtable_total {
            let total = to_usize(share.clamp(MEMTABLE_TOTAL_BYTES_MIN, MEMTABLE_TOTAL_BYTES_MAX));
            let flush = if auto.memtable_flush { 0 } else { self.memtable_flush_bytes };
            self.memtable_total_bytes = total.max(flush.saturating_mul(2));
        }
        if auto.memtable_flush {
            let flush = self.memtable_total_bytes / 4;
            self.memtable_flush_bytes = flush.min(to_usize(MEMTABLE_FLUSH_BYTES_MAX));
        }
        if auto.bytes_in_flight {
            let reserved = self.connections_max.saturating_mul(CONNECTION_BYTES);
            let pool = to_usize(memory_bytes / CONNECTION_POOL_DIVISOR);
            let total = reserved.saturating_add(pool.max(self.connection_pool_bytes_min()));
            self.bytes_in_flight_max = total.min(to_usize(BYTES_IN_FLIGHT_MAX));
        }
        if auto.send_queue {
            self.send_queue_bytes =
                to_usize(share.clamp(SEND_QUEUE_BYTES_MIN, SEND_QUEUE_BYTES_MAX));
        }
        self
    }
}

macro_rules! auto_size {
    ($name:literal, $field:ident, $flag:ident, $min:expr, $max:expr, $help:literal) => {
        Key {
            name: $name,
            help: $help,
            range: ValueRange::Auto(&ValueRange::Size($min, $max)),
            set: |config, text| {
                if text != AUTO {
                    config.$field = size(text, $min, $max)?;
                }
                config.auto_sizes.$flag = text == AUTO;
                Some(())
            },
            show: |config| match config.auto_sizes.$flag {
                true => AUTO.to_owned(),
                false => units::format_size(config.$field as u64),
            },
        }
    };
}

pub(super) const MEMTABLE_FLUSH_SIZE: Key = auto_size!(
    "memtable.flush_size",
    memtable_flush_bytes,
    memtable_flush,
    64 * KIB,
    64 * GIB,
    "Size at which a table's memtable is flushed to an SSTable. auto: a quarter of \
     memtable.heap_space, at most 64 MiB."
);

pub(super) const MEMTABLE_HEAP_SPACE: Key = auto_size!(
    "memtable.heap_space",
    memtable_total_bytes,
    memtable_total,
    256 * KIB,
    256 * GIB,
    "Total memory for all memtables. When it is exhausted, writes wait for a flush. auto: an eighth \
     of the machine's memory or cgroup limit, at most 2 GiB."
);

pub(super) const FILE_CACHE_SIZE: Key = auto_size!(
    "cache.file_cache_size",
    block_cache_bytes,
    block_cache,
    0,
    256 * GIB,
    "Size of the SSTable block cache; 0 relies on the operating system's page cache. auto: an \
     eighth of the machine's memory or cgroup limit."
);

pub(super) const BYTES_IN_FLIGHT: Key = auto_size!(
    "limits.bytes_in_flight",
    bytes_in_flight_max,
    bytes_in_flight,
    MIB,
    TIB,
    "Total memory for client requests: partially read frames, plans, expression values, groups, \
     sorted rows, and responses that are being encoded, held for the commit log or not yet read by \
     the client. 16 KiB are reserved for each of limits.max_concurrent_connections so that light \
     clients keep making progress; the rest is shared, and one statement may use three quarters of \
     it. When it is exhausted, clients wait. They receive OVERLOADED instead if they set \
     THROW_ON_OVERLOAD in STARTUP or if a running statement needs more memory. This covers more \
     than Cassandra's native_transport_max_request_data_in_flight. auto: the reserved memory plus \
     an eighth of the machine's memory or cgroup limit, at most 512 MiB."
);

pub(super) const SEND_QUEUE: Key = auto_size!(
    "cluster.send_queue",
    send_queue_bytes,
    send_queue,
    SEND_QUEUE_BYTES_MIN,
    TIB,
    "Memory for queued outbound internode messages; each connection may use one eighth. When it \
     is exhausted, requests fail immediately: writes are hinted and reads use another replica. \
     auto: an eighth of the machine's memory or cgroup limit, from 136 to 256 MiB."
);

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the cache, total memtable and flush sizes in MiB.
    fn sizes(memory_bytes: u64, options: &[&str]) -> [usize; 3] {
        let mut config = Config::for_server();
        for option in options.iter() {
            config.set_option(option).unwrap();
        }
        let config = config.sized_for(memory_bytes);
        config.validate().unwrap();
        assert!(config.settings().all(|(_, value)| value != AUTO));
        [config.block_cache_bytes, config.memtable_total_bytes, config.memtable_flush_bytes]
            .map(|bytes| bytes >> 20)
    }

    #[test]
    fn network_buffers_follow_the_memory_within_their_bounds() {
        let sizes = |memory_bytes, option| {
            let mut config = Config::for_server();
            config.set_option(option).unwrap();
            let config = config.sized_for(memory_bytes);
            config.validate().unwrap();
            [config.bytes_in_flight_max >> 20, config.send_queue_bytes >> 20]
        };
        assert_eq!(sizes(64 * MIB, "limits.bytes_in_flight=auto"), [288, 136]);
        assert_eq!(sizes(GIB, "limits.bytes_in_flight=auto"), [384, 136]);
        assert_eq!(sizes(64 * GIB, "cluster.send_queue=auto"), [512, 256]);
        assert_eq!(sizes(GIB, "limits.max_concurrent_connections=1024"), [144, 136]);
        assert_eq!(sizes(256 * MIB, "limits.max_frame_size=128MiB"), [385, 136]);
        assert_eq!(sizes(GIB, "limits.bytes_in_flight=1GiB"), [1024, 136]);
    }

    #[test]
    fn auto_sizes_follow_the_memory_and_explicit_settings() {
        assert_eq!(sizes(64 * MIB, &[]), [8, 16, 4]);
        assert_eq!(sizes(GIB, &[]), [128, 128, 32]);
        assert_eq!(sizes(64 * GIB, &[]), [8192, 2048, 64]);
        assert_eq!(sizes(GIB, &["cache.file_cache_size=0", "memtable.heap_space=8MiB"]), [0, 8, 2]);
        assert_eq!(sizes(GIB, &["memtable.flush_size=200MiB"]), [128, 400, 200]);
        let reverted = ["cache.file_cache_size=0", "cache.file_cache_size=auto"];
        assert_eq!(sizes(GIB, &reverted), sizes(GIB, &[]));
    }
}
