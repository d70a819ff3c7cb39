//! The configuration keys of tokens, the metadata log, range movements, streaming and repair.
//!
//! The last three are declared here, so that an embedded database accepts a server's configuration
//! without compiling those services.

use std::time::Duration;

use helenus_config::config_section;
use helenus_config::format::{Number, Rate, Size, Switch, Time};
use helenus_config::key;
use helenus_config::units::{DAY, GIB, KIB, MIB, MINUTE, SECOND, TIB};

/// The upper bound of `cluster.num_tokens`.
pub const NUM_TOKENS_MAX: usize = 256;
/// The upper bound of `cluster.allocate_tokens_for_local_replication_factor`.
pub const ALLOCATION_FACTOR_MAX: usize = 9;

config_section! {
    /// The tokens that a node requests when it joins.
    pub struct TokenConfig {
        /// Number of tokens with which this node joins. Its share of the data is proportional to it.
        /// Afterwards, `helenus setweight` changes the node's tokens to a multiple of this number.
        num_tokens: usize = 16 => key("cluster.num_tokens", Number(1, NUM_TOKENS_MAX as u64)),
        /// Replication factor in this node's data center for which its tokens balance ownership.
        /// Used when the node joins or changes its weight.
        replication_factor: usize = 3 => key(
            "cluster.allocate_tokens_for_local_replication_factor",
            Number(1, ALLOCATION_FACTOR_MAX as u64),
        ),
    }
}

config_section! {
    /// Settings of the metadata log.
    pub struct MetadataConfig {
        /// The metadata log is compacted once it exceeds both this size and half of its last snapshot.
        log_size: u64 = MIB => key("cluster.metadata_log_size", Size(KIB, GIB)),
        /// Size of the chunks in which a metadata snapshot is sent, one per round trip.
        chunk_size: u64 = 256 * KIB => key("cluster.metadata_chunk_size", Size(256, 4 * MIB)),
    }
}

config_section! {
    /// Settings of topology operations.
    pub struct RangeMovementConfig {
        /// How long a joining or replacement node may be down before its join is aborted.
        bootstrap_timeout: Duration = 10 * MINUTE
            => key("cluster.bootstrap_timeout", Time(SECOND, 7 * DAY)),
        /// How long a node that gains ranges may be unresponsive, or unable to write, before
        /// requests stop waiting for it. It then has to stream those ranges from the start.
        pending_replica_timeout: Duration = 15 * SECOND
            => key("cluster.pending_replica_timeout", Time(SECOND, 7 * DAY)),
        /// A join or weight change of this node takes one more step, up to five, for each such
        /// amount of data that it moves. A joining node serves requests after its first step.
        step_size: u64 = 8 * MIB => key("cluster.stream_step_size", Size(0, TIB)),
    }
}

config_section! {
    /// Streaming settings.
    pub struct StreamConfig {
        /// Fixed inbound streaming rate for topology changes and repair. With 0, the rate is
        /// unlimited on idle nodes and adapts to the latency of client requests on others.
        throughput: u64 = 0 => key("cluster.stream_throughput", Rate(0, TIB)).mutable(),
    }
}

config_section! {
    /// Anti-entropy repair settings.
    pub struct RepairConfig {
        /// Repairs the ranges for which this node is the primary replica, periodically and after a
        /// replica has missed writes. If false, run `helenus repair` yourself: tombstones are
        /// purged only after a repair.
        enabled: bool = true => key("repair.enabled", Switch),
        /// Maximum time between scheduled repairs of a range. A table with a short gc_grace_seconds
        /// is repaired more often: three times per grace period.
        interval: Duration = DAY => key("repair.interval", Time(5 * SECOND, 365 * DAY)),
        /// Time after which the next repair of a range compares all data, instead of only what has
        /// arrived since the last repair; 0 makes every repair a full repair.
        full_interval: Duration = 14 * DAY
            => key("repair.full_interval", Time(Duration::ZERO, 365 * DAY)),
        /// Cap on the rate at which this node's scheduled repairs compare and transfer data; 0 means
        /// none. Does not limit `helenus repair`.
        throughput: u64 = 0 => key("repair.throughput", Rate(0, TIB)),
        /// Starts a node whose data directory predates its last recorded repair, such as one
        /// restored from a disk image. Deleted data may reappear. Prefer replacing the node.
        allow_stale_directory: bool = false => key("repair.allow_stale_directory", Switch),
    }
}
