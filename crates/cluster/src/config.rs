//! The configuration keys of token allocation.

use helenus_common::config::format::Number;
use helenus_common::config::key;
use helenus_common::config_section;

/// The upper bound of `cluster.num_tokens`.
pub const NUM_TOKENS_MAX: usize = 256;
/// The upper bound of `cluster.allocate_tokens_for_local_replication_factor`.
pub const ALLOCATION_FACTOR_MAX: usize = 9;

config_section! {
    /// The tokens that a node requests when it joins.
    pub struct TokenConfig {
        /// Number of tokens of this node. Its share of the data is proportional to it. Cannot be
        /// changed after the first start.
        num_tokens: usize = 16 => key("cluster.num_tokens", Number(1, NUM_TOKENS_MAX as u64)),
        /// Replication factor in this node's data center for which its tokens balance ownership.
        /// Used only when the node joins.
        replication_factor: usize = 3 => key(
            "cluster.allocate_tokens_for_local_replication_factor",
            Number(1, ALLOCATION_FACTOR_MAX as u64),
        ),
    }
}
