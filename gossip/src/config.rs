//! Gossip configuration.

use std::net::SocketAddr;
use std::time::Duration;

use crate::error::Error;
use crate::id::{ClusterId, Generation, HostId};
use crate::message::{CLUSTER_NAME_BYTES_MAX, MESSAGE_BYTES_MAX};
use crate::state::{StateKey, VALUE_BYTES_MAX, Value};

/// Maximum number of seeds. The shadow round contacts all of them.
pub const SEEDS_MAX: usize = 64;
/// Large enough for one maximum-size value plus framing.
const MESSAGE_BYTES_MIN: usize = 2 * VALUE_BYTES_MAX;

/// Gossip settings. The default interval, fan-out and phi threshold were chosen by simulation; see
/// docs/decisions/0003-gossip-tuning.md.
#[derive(Clone, Debug)]
pub struct Config {
    /// The cluster name. Messages with a different name are rejected.
    pub cluster_name: String,
    /// The cluster id, once the node belongs to a cluster. If `None`, the node learns it in the
    /// shadow round or the caller initializes a cluster.
    pub cluster_id: Option<ClusterId>,
    /// The cluster of a restarting member. In shadow mode the node reports this id to other
    /// starting nodes, and only a member of that cluster can complete its shadow round.
    pub previous_cluster_id: Option<ClusterId>,
    /// The time between rounds: 10 ms to 60 s.
    pub interval: Duration,
    /// Number of live peers contacted in each round: 1 to 16.
    pub fan_out: usize,
    /// The phi at which a node is convicted: above 0, at most 64. Conviction takes about `interval
    /// × threshold × 2.3` without a heartbeat.
    pub phi_threshold: f64,
    /// Maximum size of an outgoing message, in bytes: 2 KiB to 1 MiB. The excess is sent in later
    /// exchanges. 64 KiB holds the digests of 2,700 nodes.
    pub message_bytes_max: usize,
    /// Maximum number of tracked nodes; further nodes are rejected. Each uses about 500 bytes of
    /// memory.
    pub nodes_max: usize,
    /// Maximum number of incoming SYNs responded to per interval.
    pub responses_max: u32,
    /// Maximum time that the shadow round waits for seeds.
    pub shadow_timeout: Duration,
    /// Duration for which the state of a left or removed node is still gossiped.
    pub tombstone_retention: Duration,
    /// Duration after `tombstone_retention` for which gossip about the node is ignored.
    pub quarantine: Duration,
    /// Downtime after which a joining node is evicted and quarantined.
    pub joining_timeout: Duration,
    /// Maximum number of seconds by which a peer's generation may exceed ours. A larger difference
    /// indicates a wrong clock and would cause the node's later generations to be ignored.
    pub generation_ahead_max: u64,
}

impl Config {
    /// Returns the default configuration for `cluster_name`.
    #[must_use]
    pub fn new(cluster_name: &str) -> Self {
        const DAY: Duration = Duration::from_secs(24 * 3600);
        Config {
            cluster_name: cluster_name.to_owned(),
            cluster_id: None,
            previous_cluster_id: None,
            interval: Duration::from_millis(500),
            fan_out: 2,
            phi_threshold: 4.0,
            message_bytes_max: 64 << 10,
            nodes_max: 10_000,
            responses_max: 64,
            shadow_timeout: Duration::from_secs(10),
            tombstone_retention: 3 * DAY,
            quarantine: 3 * DAY,
            joining_timeout: Duration::from_secs(30 * 60),
            generation_ahead_max: 366 * 24 * 3600,
        }
    }

    pub(crate) fn validate(&self) -> Result<(), Error> {
        let Config { ref cluster_name, fan_out, phi_threshold, nodes_max, responses_max, .. } =
            *self;
        let is_valid = (1..=CLUSTER_NAME_BYTES_MAX).contains(&cluster_name.len());
        check(is_valid, "cluster_name", cluster_name, "it must be 1 to 255 bytes long")?;
        let is_valid = self.cluster_id != Some(ClusterId::NIL);
        check(is_valid, "cluster_id", &"zero", "it must be nonzero")?;
        let millis = self.interval.as_millis();
        let is_valid = (10..=60_000).contains(&millis);
        check(is_valid, "interval", &format!("{millis} ms"), "it must be from 10 ms to 60 s")?;
        check((1..=16).contains(&fan_out), "fan_out", &fan_out, "it must be from 1 to 16")?;
        let is_valid = phi_threshold > 0.0 && phi_threshold <= 64.0;
        check(is_valid, "phi_threshold", &phi_threshold, "it must be above 0 and at most 64")?;
        let bytes = self.message_bytes_max;
        let is_valid = (MESSAGE_BYTES_MIN..=MESSAGE_BYTES_MAX).contains(&bytes);
        check(is_valid, "message_bytes_max", &bytes, "it must be from 2 KiB to 1 MiB")?;
        let is_valid = (1..=1_000_000).contains(&nodes_max);
        check(is_valid, "nodes_max", &nodes_max, "it must be from 1 to 1,000,000")?;
        check(responses_max >= 1, "responses_max", &responses_max, "it must be at least 1")
    }
}

/// Fails with [`Error::Config`] unless the setting `is_valid`.
pub(crate) fn check(
    is_valid: bool,
    setting: &'static str,
    value: &dyn std::fmt::Display,
    requirement: &'static str,
) -> Result<(), Error> {
    if !is_valid {
        return Err(Error::Config { setting, value: value.to_string(), requirement });
    }
    Ok(())
}

/// The local node's initial endpoint state.
#[derive(Clone, Debug)]
pub struct LocalNode {
    /// The node's host id.
    pub host: HostId,
    /// The node's current [`Generation`].
    pub generation: Generation,
    /// The node's internode address.
    pub address: SocketAddr,
    /// Initial application states. The status defaults to `Joining`.
    pub values: Vec<(StateKey, Value)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_valid_and_errors_name_the_setting() {
        Config::new("c").validate().unwrap();
        type Change = fn(&mut Config);
        let invalid: [(&str, Change); 6] = [
            ("cluster_name", |c| c.cluster_name.clear()),
            ("interval", |c| c.interval = Duration::from_millis(9)),
            ("fan_out", |c| c.fan_out = 0),
            ("phi_threshold", |c| c.phi_threshold = f64::NAN),
            ("message_bytes_max", |c| c.message_bytes_max = 100),
            ("nodes_max", |c| c.nodes_max = 0),
        ];
        for (name, change) in invalid {
            let mut config = Config::new("c");
            change(&mut config);
            let error = config.validate().unwrap_err().to_string();
            assert!(error.contains(name), "{error}");
        }
    }
}
