//! The configuration keys of token allocation.

use helenus_config::config_section;
use helenus_config::format::{Number, Size};
use helenus_config::key;
use helenus_config::units::{GIB, KIB, MIB};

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
