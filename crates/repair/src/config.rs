//! The configuration keys of repair.

use std::time::Duration;

use helenus_config::config_section;
use helenus_config::format::{Rate, Switch, Time};
use helenus_config::key;
use helenus_config::units::{DAY, SECOND, TIB};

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
