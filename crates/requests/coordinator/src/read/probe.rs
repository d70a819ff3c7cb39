//! Health probes, which test a peer without risking a client's request.
//!
//! A probe takes the path of a request: the connection, a disk worker and the commit log. A peer is
//! probed after a request has found it failing or slow, and then until it has recovered. Requests
//! that cannot be repeated go to a peer that has just passed a probe. An idle, healthy cluster
//! sends none.
//!
//! Slowness is relative to the other peers in the same data center, so it needs no setting, and a
//! uniformly slow cluster has no sick node. The verdict only orders peers; it never excludes one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};
use std::time::Duration;

use bytes::Bytes;
use helenus_cluster::placement::{self, ReplicaNode};
use helenus_gossip::HostId;
use helenus_internode::{
    BASE_LEVEL, Callback, Failure, Payload, RequestError, ResponseCallback, Rpc, Verb, VerbRegistry,
};
use helenus_platform::clock::Clock;
use helenus_platform::pool::ClientId;
use helenus_platform::runtime::Supervisor;
use helenus_platform::signal::wait_for;
use helenus_replica::{ReplicaError, batchlog};
use minicbor::{Decode, Encode};

use super::latency::micros;
use super::{LatencyTracker, ReadServices, ReplicaRank};

const PROBE_INTERVAL: Duration = Duration::from_millis(500);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a successful probe vouches for a peer, from the time it was sent. This bounds the time
/// after a fault in which the peer can be chosen as a counter leader.
const VERIFICATION_TTL: Duration = Duration::from_secs(3);

/// A latency is slow if it exceeds this multiple of the median by [`SLOW_MARGIN_MICROS`].
const SLOW_FACTOR: u64 = 4;
const SLOW_MARGIN_MICROS: u64 = 2_000;

/// The sickness from which a peer is avoided. A slow probe adds one and a fast one subtracts one, so
/// a single outlier changes nothing in either direction.
const SICK: u8 = 2;
/// The sickness of a peer that failed its last probe or cannot write. Slowness stays below it.
pub(super) const FAILING: u8 = 5;
/// The sickness of a node that reports that it cannot serve reads.
const UNREADABLE: u8 = FAILING + 1;

/// A peer is unresponsive once it has failed this many probes in a row.
const FAILED_PROBES_MAX: u8 = 3;

/// A probe deletes the batchlog entry with this id. Those of real batches are version 4 UUIDs.
const PROBE_BATCH_ID: [u8; 16] = [0; 16];

#[derive(Encode, Decode)]
pub(crate) struct HealthProbe;

impl Rpc for HealthProbe {
    const VERB: Verb = Verb::HealthProbe;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = ProbeResponse;
}

#[derive(Encode, Decode)]
pub(crate) struct ProbeResponse {
    /// The part of the round trip that the peer spent on its disk. The parts are compared
    /// separately, because a normal sync can take as long as a very slow link.
    #[n(0)]
    disk_micros: u64,
}

/// The probes of one peer. Times are monotonic, in microseconds.
#[derive(Default)]
pub(super) struct ProbeState {
    sickness: AtomicU8,
    consecutive_failures: AtomicU8,
    is_suspected: AtomicBool,
    is_in_flight: AtomicBool,
    next_probe_at: AtomicU64,
    verified_until: AtomicU64,
    /// Whether the latencies below have yet to be compared with those of other peers.
    has_new_result: AtomicBool,
    network_micros: AtomicU64,
    disk_micros: AtomicU64,
}

impl ProbeState {
    /// Requests a probe in the background.
    pub(super) fn suspect(&self) {
        self.is_suspected.store(true, SeqCst);
    }

    pub(super) fn sickness(&self) -> u8 {
        let sickness = self.sickness.load(SeqCst);
        if sickness < SICK { 0 } else { sickness }
    }

    fn is_verified(&self, now: Duration) -> bool {
        micros(now) < self.verified_until.load(SeqCst)
    }
}

/// What probes have recently shown about a peer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verification {
    Passed,
    InProgress,
    Failed,
}

struct ProbeCallback {
    peer: std::net::SocketAddr,
    state: Arc<ProbeState>,
    latencies: Arc<LatencyTracker>,
    clock: Arc<dyn Clock>,
    sent_at: Duration,
}

impl ResponseCallback for ProbeCallback {
    fn respond(&self, _: u32, response: Result<Bytes, RequestError>) {
        let state = &self.state;
        let decode =
            |payload| ProbeResponse::from_payload(payload).map_err(RequestError::MalformedResponse);
        match response.and_then(decode) {
            Ok(ProbeResponse { disk_micros }) => {
                let round_trip = micros(self.clock.monotonic().saturating_sub(self.sent_at));
                state.network_micros.store(round_trip.saturating_sub(disk_micros), SeqCst);
                state.disk_micros.store(disk_micros, SeqCst);
                state.verified_until.store(micros(self.sent_at + VERIFICATION_TTL), SeqCst);
                state.has_new_result.store(true, SeqCst);
                state.consecutive_failures.store(0, SeqCst);
            }
            Err(error) => {
                state.verified_until.store(0, SeqCst);
                let failures = state.consecutive_failures.load(SeqCst);
                state.consecutive_failures.store(failures.saturating_add(1), SeqCst);
                if state.sickness.swap(FAILING, SeqCst) < SICK {
                    tracing::info!(peer = %self.peer, %error, "health probe failed; preferring other replicas");
                }
            }
        }
        state.is_in_flight.store(false, SeqCst);
        self.latencies.probe_ended.notify_all();
    }
}

impl ReadServices {
    /// Registers the handler for health probes.
    pub fn register_verbs(&self, verbs: &VerbRegistry) {
        let replica = self.replica.clone();
        let workers = self.workers.clone();
        let clock = self.clock.clone();
        let runtime = self.runtime.clone();
        verbs.serve(move |_: HealthProbe, _, responder| {
            let replica = replica.clone();
            let workers = workers.clone();
            let clock = clock.clone();
            let runtime = runtime.clone();
            let probe = async move {
                let received_at = clock.monotonic();
                let position = batchlog::remove(&replica, &PROBE_BATCH_ID, 0)?;
                replica.wait_until_logged(position).await?;
                let disk_turn = workers.disk().run_for(ClientId::BACKGROUND, || ());
                disk_turn.await.map_err(ReplicaError::Pool)?;
                let disk_micros = micros(clock.monotonic().saturating_sub(received_at));
                Ok(ProbeResponse { disk_micros })
            };
            responder.defer(async move {
                let result = runtime.timeout(PROBE_TIMEOUT, probe).await;
                result.unwrap_or(Err(ReplicaError::DeadlineExceeded)).map_err(Failure::from)
            })
        });
    }

    /// Returns a node's rank by what this coordinator observes and what the node gossips.
    pub fn rank(&self, host_id: &HostId, now: Duration) -> ReplicaRank {
        let mut rank = self.latencies.rank(host_id, now);
        let conditions = self.locator.conditions(host_id);
        if conditions.impairs_reads() {
            rank.sickness = UNREADABLE;
        } else if conditions.impairs_writes() {
            rank.sickness = FAILING;
        }
        rank
    }

    /// Returns whether a peer keeps failing its probes. Unlike its rank, this ignores a brief stall.
    pub(crate) fn is_unresponsive(&self, host_id: &HostId) -> bool {
        self.latencies.probes(host_id).consecutive_failures.load(SeqCst) >= FAILED_PROBES_MAX
    }

    /// Waits until `decide` returns a result, calling it with the time whenever a probe has ended.
    /// Returns `None` if it has none when the probes that are now in flight have timed out.
    pub(crate) async fn wait_for_probes<T>(
        &self,
        mut decide: impl FnMut(Duration) -> Option<T>,
    ) -> Option<T> {
        if let Some(result) = decide(self.clock.monotonic()) {
            return Some(result);
        }
        let decision = wait_for([&self.latencies.probe_ended], || decide(self.clock.monotonic()));
        self.runtime.timeout(PROBE_TIMEOUT + PROBE_INTERVAL, decision).await
    }

    pub(crate) fn verification(&self, host_id: &HostId, now: Duration) -> Verification {
        let state = self.latencies.probes(host_id);
        // A probe stores its result before it ends.
        let is_in_flight = state.is_in_flight.load(SeqCst);
        if state.is_verified(now) {
            Verification::Passed
        } else if is_in_flight && state.sickness() < FAILING {
            Verification::InProgress
        } else {
            Verification::Failed
        }
    }

    /// Probes `peer`, unless that has just been done.
    pub(crate) fn probe(&self, peer: &ReplicaNode, now: Duration) {
        let state = self.latencies.probes(&peer.host_id);
        if micros(now) < state.next_probe_at.load(SeqCst) || state.is_in_flight.swap(true, SeqCst) {
            return;
        }
        state.next_probe_at.store(micros(now + PROBE_INTERVAL), SeqCst);
        state.is_suspected.store(false, SeqCst);
        self.metrics.probes.increment();
        let handler = Arc::new(ProbeCallback {
            peer: peer.target.address,
            state,
            latencies: self.latencies.clone(),
            clock: self.clock.clone(),
            sent_at: now,
        });
        let callback = Callback::new(handler.clone(), 0);
        let deadline = now + PROBE_TIMEOUT;
        let result = self.internode.call_with(&peer.target, HealthProbe, deadline, None, callback);
        if let Err(error) = result {
            handler.respond(0, Err(error));
        }
    }

    /// Probes suspected and sick peers until `tasks` stops.
    pub async fn run_probes(self: Arc<Self>, tasks: Supervisor) {
        let mut avoided = BTreeSet::new();
        while tasks.sleep(PROBE_INTERVAL).await.is_ok() {
            let metadata = self.replica.metadata();
            let state = metadata.state();
            self.latencies.retain(|host_id| state.members.get(host_id).is_some());
            let nodes = placement::nodes(&state, &metadata.host_id());
            let mut peers: Vec<&ReplicaNode> = nodes.iter().collect();
            peers.retain(|node| !node.is_self && self.locator.is_member_up(&node.host_id));
            peers.sort_by_key(|peer| &peer.data_center);
            let now = self.clock.monotonic();
            for data_center in peers.chunk_by(|a, b| a.data_center == b.data_center) {
                self.compare_probes(data_center, now);
                self.probe_suspects(data_center, now);
            }
            let sick_peers = peers.iter().filter(|peer| self.rank(&peer.host_id, now).is_sick());
            let sick_peers: BTreeSet<_> = sick_peers.map(|peer| peer.target.address).collect();
            for peer in sick_peers.difference(&avoided) {
                tracing::info!(%peer, "avoiding a peer that is slow or failing");
            }
            for peer in avoided.difference(&sick_peers) {
                tracing::info!(%peer, "an avoided peer has recovered or is down");
            }
            self.metrics.sick_peers.set(sick_peers.len() as i64);
            avoided = sick_peers;
        }
    }

    fn compare_probes(&self, peers: &[&ReplicaNode], now: Duration) {
        let states = peers.iter().map(|peer| self.latencies.probes(&peer.host_id));
        let states: Vec<_> = states.filter(|state| state.is_verified(now)).collect();
        let network_max =
            slow_threshold(states.iter().map(|state| state.network_micros.load(SeqCst)));
        let disk_max = slow_threshold(states.iter().map(|state| state.disk_micros.load(SeqCst)));
        for state in states {
            if !state.has_new_result.swap(false, SeqCst) {
                continue;
            }
            let is_slow = state.network_micros.load(SeqCst) > network_max
                || state.disk_micros.load(SeqCst) > disk_max;
            let sickness = state.sickness.load(SeqCst);
            let sickness = if is_slow { sickness + 1 } else { sickness.saturating_sub(1) };
            state.sickness.store(sickness.min(FAILING - 1), SeqCst);
        }
    }

    fn probe_suspects(&self, peers: &[&ReplicaNode], now: Duration) {
        let read_latency = |peer: &ReplicaNode| self.latencies.mean_micros(&peer.host_id, now);
        let read_max = slow_threshold(peers.iter().copied().filter_map(read_latency));
        let (suspects, others): (Vec<&ReplicaNode>, Vec<_>) =
            peers.iter().copied().partition(|peer| {
                let state = self.latencies.probes(&peer.host_id);
                state.is_suspected.load(SeqCst)
                    || state.sickness.load(SeqCst) > 0
                    || read_latency(peer) > Some(read_max)
            });
        // With as many others, the median is that of a healthy peer.
        for peer in suspects.iter().chain(others.iter().take(suspects.len())) {
            self.probe(peer, now);
        }
    }
}

/// Returns the latency above which one of `latencies` is slow, in microseconds.
fn slow_threshold(latencies: impl Iterator<Item = u64>) -> u64 {
    let mut latencies: Vec<u64> = latencies.collect();
    latencies.sort();
    let median = latencies.get(latencies.len().saturating_sub(1) / 2).copied().unwrap_or(0);
    median.saturating_mul(SLOW_FACTOR).saturating_add(SLOW_MARGIN_MICROS)
}
