//! The configuration keys of range movements.

use std::time::Duration;

use helenus_config::config_section;
use helenus_config::format::{Size, Time};
use helenus_config::key;
use helenus_config::units::{DAY, MIB, MINUTE, SECOND, TIB};

config_section! {
    /// Settings of topology operations.
    pub struct RangeMovementConfig {
        /// How long a joining or replacement node may be down before its join is aborted, and how
        /// long streaming waits for a replica that is down before it uses the other replicas.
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
