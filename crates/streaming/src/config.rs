//! The configuration keys of streaming.

use helenus_config::config_section;
use helenus_config::format::Rate;
use helenus_config::key;
use helenus_config::units::TIB;

config_section! {
    /// Streaming settings.
    pub struct StreamConfig {
        /// Fixed inbound streaming rate for topology changes and repair. With 0, the rate is
        /// unlimited on idle nodes and adapts to the latency of client requests on others.
        throughput: u64 = 0 => key("cluster.stream_throughput", Rate(0, TIB)).mutable(),
    }
}
