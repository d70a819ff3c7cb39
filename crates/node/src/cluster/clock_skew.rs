//! Clock skew detection.
//!
//! The highest timestamp wins conflicting writes, so a node with a slow clock loses acknowledged
//! writes. Skew is measured with pings, reported and logged.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helenus_gossip::HostId;
use helenus_platform::clock::Clock;
use helenus_platform::runtime::Supervisor;
use parking_lot::Mutex;

use super::Membership;
use helenus_internode::{Internode, Ping, Target};

const PROBE_INTERVAL: Duration = Duration::from_secs(60);
const INITIAL_DELAY: Duration = Duration::from_secs(5);
/// Kept short, since a long round trip makes the measurement imprecise.
const PING_TIMEOUT: Duration = Duration::from_secs(1);
/// Half a second is far more than the skew between NTP-synchronized clocks.
const WARN_THRESHOLD_MICROS: i64 = 500_000;

/// Offsets of peer clocks from the local clock in microseconds, by host id.
#[derive(Debug, Default)]
pub struct ClockSkews(Mutex<BTreeMap<HostId, i64>>);

impl ClockSkews {
    /// Returns the latest measurement for each peer that responded.
    pub fn all(&self) -> BTreeMap<HostId, i64> {
        self.0.lock().clone()
    }

    /// Periodically measures the clock skew of every live member.
    pub(crate) async fn monitor(
        self: Arc<Self>,
        membership: Arc<Membership>,
        clock: Arc<dyn Clock>,
        tasks: Supervisor,
    ) {
        let Some(internode) = membership.internode() else {
            debug_assert!(false, "only a node with messaging runs this task");
            return;
        };
        let local_id = membership.metadata.host_id();
        let mut was_skewed = BTreeMap::new();
        let mut delay = INITIAL_DELAY;
        while tasks.sleep(delay).await.is_ok() {
            delay = PROBE_INTERVAL;
            let state = membership.metadata.state();
            let mut skews = BTreeMap::new();
            for member in state.members.active().filter(|member| member.host_id != local_id) {
                if tasks.is_stopping() {
                    return;
                }
                let host_id = member.host_id;
                let target = Target { address: member.internode_address, host_id: Some(host_id) };
                if !membership.liveness.is_up(&host_id) {
                    continue;
                }
                let Some(sample) = probe(internode, clock.as_ref(), &target).await else {
                    continue;
                };
                skews.insert(host_id, sample.offset);
                let is_skewed = sample.min_skew >= WARN_THRESHOLD_MICROS;
                if is_skewed != was_skewed.insert(host_id, is_skewed).unwrap_or(false) {
                    log_skew_change(host_id, &target, sample, is_skewed);
                }
            }
            was_skewed.retain(|host_id, _| state.members.get(host_id).is_some());
            *self.0.lock() = skews;
        }
    }
}

/// One measurement of a peer's clock, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SkewSample {
    /// Estimated offset; positive if the peer is ahead.
    offset: i64,
    /// Lower bound on the absolute offset, however asymmetric the network delay.
    min_skew: i64,
}

/// Estimates skew from the local send time, the peer's clock reading and the round-trip time, all
/// in microseconds.
fn estimate_skew(sent_at: i64, peer_time: i64, round_trip: i64) -> SkewSample {
    let offset = peer_time.saturating_sub(sent_at.saturating_add(round_trip / 2));
    let min_skew = offset.saturating_abs().saturating_sub(round_trip / 2).max(0);
    SkewSample { offset, min_skew }
}

async fn probe(internode: &Internode, clock: &dyn Clock, target: &Target) -> Option<SkewSample> {
    let deadline = internode.deadline(PING_TIMEOUT);
    let sent_at = clock.wall_micros();
    let started_at = clock.monotonic();
    let pong = internode.call(target, Ping, deadline, None).await.ok()?;
    let round_trip = clock.monotonic().saturating_sub(started_at);
    Some(estimate_skew(sent_at, pong.wall_micros, i64::try_from(round_trip.as_micros()).ok()?))
}

fn log_skew_change(host_id: HostId, target: &Target, sample: SkewSample, is_skewed: bool) {
    let peer = target.address;
    let ahead_ms = sample.offset / 1000;
    if is_skewed {
        tracing::warn!(
            %peer,
            %host_id,
            ahead_ms,
            "clock skew detected: writes may be ordered incorrectly; synchronize both \
             nodes with NTP"
        )
    } else {
        tracing::info!(%peer, %host_id, ahead_ms, "clock skew resolved")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_delay_is_not_counted_as_skew() {
        let in_sync = estimate_skew(1_000_000, 1_000_200, 400);
        assert_eq!(in_sync, SkewSample { offset: 0, min_skew: 0 });
        let fast = estimate_skew(1_000_000, 3_000_200, 400);
        assert_eq!(fast, SkewSample { offset: 2_000_000, min_skew: 1_999_800 });
        let slow = estimate_skew(5_000_000, 4_000_000, 1_000_000);
        assert_eq!(slow, SkewSample { offset: -1_500_000, min_skew: 1_000_000 });
        assert_eq!(estimate_skew(0, 400_000, 1_000_000).min_skew, 0);
        assert_eq!(estimate_skew(i64::MAX, i64::MIN, 2).min_skew, i64::MAX - 1);
    }
}
