//! Compares the system clock with those of the peers, and acts on a suspect one.
//!
//! The highest timestamp wins conflicting writes, so a slow clock loses acknowledged writes and a
//! fast one shadows later ones. docs/operate/maintenance.md gives the rules.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, select};
use helenus_cluster::health::Condition;
use helenus_config::Live;
use helenus_coordinator::config::Timeouts;
use helenus_frontend::serving::clock::{VOTERS_MIN, origin};
use helenus_gossip::HostId;
use helenus_internode::{Internode, Ping, Target};
use helenus_platform::clock::Clock;
use helenus_platform::runtime::Supervisor;
use parking_lot::Mutex;

use crate::data_dir::purge_delay::{self, PurgeDelayPolicy};
use crate::data_dir::store::{IDLE_CHECK_INTERVAL, LocalStore};
use crate::membership::Membership;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Applies while a majority confirms the clock. Otherwise every check probes the peers.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// Kept short, since a long round trip makes the measurement imprecise.
const PING_TIMEOUT: Duration = Duration::from_secs(1);
/// Half a second is far more than the skew between NTP-synchronized clocks.
const WARN_THRESHOLD_MICROS: u64 = 500_000;
/// The timestamp ceiling is kept this recent, so that the next start can check its clock against it.
const CEILING_AGE_MAX_MICROS: i64 = 3600 * 1_000_000;

/// The offsets of the peers' system clocks from the local one.
#[derive(Debug, Default)]
pub struct ClockSkews(Mutex<BTreeMap<HostId, Skew>>);

impl ClockSkews {
    /// Returns the latest offset in microseconds of each peer that responded; positive if the peer
    /// is ahead.
    pub fn all(&self) -> BTreeMap<HostId, i64> {
        self.0.lock().iter().map(|(host_id, skew)| (*host_id, skew.offset_micros)).collect()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Skew {
    offset_micros: i64,
    /// Whether the offset merits a warning, however asymmetric the network delay.
    is_large: bool,
}

/// One measurement of a peer's clock.
#[derive(Clone, Copy, Debug)]
struct ClockSample {
    /// See [`helenus_frontend::serving::clock`].
    origin: i64,
    error_max: Duration,
}

impl ClockSample {
    fn new(sent_at: Duration, peer_micros: i64, round_trip: Duration) -> ClockSample {
        let error_max = round_trip / 2;
        ClockSample { origin: origin(peer_micros, sent_at + error_max), error_max }
    }

    fn skew(self, local_origin: i64) -> Skew {
        let offset_micros = self.origin.saturating_sub(local_origin);
        let threshold = WARN_THRESHOLD_MICROS + self.error_max.as_micros() as u64;
        Skew { offset_micros, is_large: offset_micros.unsigned_abs() >= threshold }
    }
}

async fn probe(internode: &Internode, clock: &dyn Clock, target: Target) -> Option<ClockSample> {
    let sent_at = clock.monotonic();
    let pong = internode.call(&target, Ping, internode.deadline(PING_TIMEOUT), None).await.ok()?;
    let round_trip = clock.monotonic().saturating_sub(sent_at);
    // A process that was paused may see the response after its deadline.
    (round_trip <= PING_TIMEOUT).then(|| ClockSample::new(sent_at, pong.wall_micros, round_trip))
}

/// Pings `addresses`, and returns the clock origins of the nodes that respond.
pub(crate) async fn probe_addresses(
    internode: &Internode,
    clock: &dyn Clock,
    addresses: &[SocketAddr],
) -> BTreeMap<SocketAddr, i64> {
    let mut probes = Vec::new();
    for address in addresses {
        probes.push(probe(internode, clock, Target { address: *address, host_id: None }));
    }
    let samples = join_all(probes).await;
    let samples = addresses.iter().zip(samples);
    samples.filter_map(|(address, sample)| Some((*address, sample?.origin))).collect()
}

/// Decides which time the node trusts, and owns [`Condition::SuspectClock`] and the purge delay.
/// Its checks are the ticks of the pause detector.
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct ClockMonitor {
    pub store: Arc<LocalStore>,
    pub membership: Arc<Membership>,
    pub skews: Arc<ClockSkews>,
    pub purge_delay: PurgeDelayPolicy,
    pub timeouts: Live<Timeouts>,
}

impl ClockMonitor {
    /// Applies the result of the checks at startup, and spawns the periodic ones.
    pub fn start(self, tasks: &Supervisor) {
        self.check_locally();
        let runtime = tasks.runtime().clone();
        let run = async move {
            let clock = &self.store.guarded_clock;
            let mut next_probe = Duration::ZERO;
            loop {
                if self.store.may_pause_checks() {
                    runtime.timeout(IDLE_CHECK_INTERVAL, self.wait_while_idle()).await;
                } else {
                    runtime.sleep(CHECK_INTERVAL).await;
                }
                self.check_locally();
                if clock.is_suspect() || !clock.has_majority() || clock.monotonic() >= next_probe {
                    self.compare_with_peers().await;
                    next_probe = clock.monotonic() + PROBE_INTERVAL;
                }
            }
        };
        tasks.spawn("clock monitor", tasks.cancel_on_stop(Box::pin(run)));
    }

    /// Waits for a suspect clock or a first peer. With peers, a late check counts as a pause.
    async fn wait_while_idle(&self) {
        let store = &self.store;
        let is_suspect = pin!(store.guarded_clock.wait_until_suspect());
        let has_peers = pin!(store.metadata.signal().wait_until(|| !store.may_pause_checks()));
        select(is_suspect, has_peers).await;
    }

    /// Returns whether the cluster is too small to outvote a clock. A joining node cannot tell until
    /// its metadata includes it.
    fn is_small_cluster(&self) -> bool {
        let members = self.store.metadata.state().members.active().count();
        self.membership.internode().is_none()
            || members < VOTERS_MIN && self.membership.local_state().is_some()
    }

    fn check_locally(&self) {
        let LocalStore { guarded_clock: clock, health, engine, .. } = &*self.store;
        if self.is_small_cluster() {
            clock.trust_if_settled();
        } else {
            clock.follow_adjustments();
        }
        let is_suspect = clock.is_suspect();
        engine.purge_clock().suspend(is_suspect);
        self.update_purge_delay();
        if is_suspect {
            health.raise(Condition::SuspectClock, clock.describe_suspicion());
        } else if health.conditions().contains(Condition::SuspectClock) {
            health.clear(Condition::SuspectClock);
            if self.is_small_cluster() {
                self.store.warn_if_timestamps_are_ahead();
            }
        }
    }

    /// Without a majority, nodes keep clocks that differ by any amount. Tombstones then wait longer,
    /// so that the writes of the slower clock are not taken for delayed ones.
    fn update_purge_delay(&self) {
        let LocalStore { guarded_clock: clock, metadata, engine, pauses, .. } = &*self.store;
        let mut skew_micros = 0;
        if !clock.has_majority() || !self.purge_delay.checks_clocks() {
            let offsets = self.skews.all().into_values();
            skew_micros = offsets.map(i64::unsigned_abs).max().unwrap_or(0);
        }
        let has_peers = metadata.state().members.active().count() > 1;
        let skew = Duration::from_micros(skew_micros);
        let delay = self.purge_delay.delay(&self.timeouts, has_peers, skew);
        engine.purge_clock().set_delay(delay);
        pauses.tick(clock.monotonic(), purge_delay::pause_max(delay));
    }

    /// Measures the clock of every live member, and trusts the time of the majority.
    pub async fn compare_with_peers(&self) {
        let Some(internode) = self.membership.internode() else { return };
        let clock = &self.store.guarded_clock;
        let state = self.store.metadata.state();
        let mut peers = Vec::new();
        let mut probes = Vec::new();
        for member in state.members.active() {
            let host_id = member.host_id;
            if host_id != self.store.metadata.host_id() && self.membership.liveness.is_up(&host_id)
            {
                let target = Target { address: member.internode_address, host_id: Some(host_id) };
                peers.push((host_id, member.internode_address));
                probes.push(probe(internode, clock.as_ref(), target));
            }
        }
        let samples = join_all(probes).await;
        clock.count_votes(samples.iter().flatten().map(|sample| sample.origin));
        if clock.has_majority() && !self.is_small_cluster() {
            self.align_timestamps();
        }
        self.check_locally();

        let local_origin = clock.system_origin();
        let mut skews = self.skews.0.lock();
        let previous = std::mem::take(&mut *skews);
        for ((host_id, address), sample) in peers.into_iter().zip(samples) {
            let Some(sample) = sample else { continue };
            let skew = sample.skew(local_origin);
            if skew.is_large != previous.get(&host_id).is_some_and(|skew| skew.is_large) {
                log_skew_change(host_id, address, skew);
            }
            skews.insert(host_id, skew);
        }
    }

    /// Moves the timestamp generator, and so its ceiling, to a time that a majority has confirmed.
    fn align_timestamps(&self) {
        let LocalStore { guarded_clock: clock, timestamps, .. } = &*self.store;
        let last = timestamps.last();
        if clock.is_far_ahead(last) {
            tracing::warn!(
                last_timestamp = last,
                "this node has issued timestamps in the future, and now returns to the cluster's \
                 time; rows that have them cannot be overwritten: see docs/operate/maintenance.md#clocks"
            );
            timestamps.reset();
        } else if clock.wall_micros().saturating_sub(last) > CEILING_AGE_MAX_MICROS {
            timestamps.next();
        }
    }
}

fn log_skew_change(host_id: HostId, peer: SocketAddr, skew: Skew) {
    let ahead_ms = skew.offset_micros / 1000;
    if skew.is_large {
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

    fn skew(sent_at: u64, peer_micros: i64, round_trip: u64) -> Skew {
        let sent_at = Duration::from_micros(sent_at);
        ClockSample::new(sent_at, peer_micros, Duration::from_micros(round_trip)).skew(0)
    }

    #[test]
    fn network_delay_is_not_counted_as_skew() {
        assert_eq!(skew(1_000_000, 1_000_200, 400), Skew { offset_micros: 0, is_large: false });
        let fast = skew(1_000_000, 3_000_200, 400);
        assert_eq!(fast, Skew { offset_micros: 2_000_000, is_large: true });
        let slow = skew(5_000_000, 4_000_000, 1_000_000);
        assert_eq!(slow, Skew { offset_micros: -1_500_000, is_large: true });
        assert!(!skew(0, 1_400_000, 1_000_000).is_large);
        assert!(skew(1, i64::MIN, 2).is_large);
    }
}
