//! The gossip state machine and its public API.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use helenus_platform::random::Random;

use crate::config::{Config, LocalNode, SEEDS_MAX, check};
use crate::detector::{ActiveTime, DetectorConfig, FailureDetector};
use crate::digest::{DigestWindow, GossipDigest};
use crate::error::{Error, MessageError};
use crate::event::{Counters, Event};
use crate::id::{Generation, HostId};
use crate::message::{Body, Message, MessageBudget, digest_len};
use crate::peers::PendingExchange;
use crate::quarantine::Quarantine;
use crate::shadow::{PreviousState, ShadowRound};
use crate::state::{
    StateKey, Status, VERSION_MAX, Value, VersionedValue, decode_address, encode_address,
};
use crate::table::{EndpointHealth, EndpointState, EndpointTable, HeartbeatState, Liveness};
use crate::view::{EndpointView, GossipView, HeartbeatStatus};

/// A clock step longer than this many intervals is treated as a local pause.
const PAUSE_ROUNDS: u64 = 2;
/// Interval between sweeps for expired endpoint states.
const SWEEP_MICROS: u64 = 10_000_000;
/// Maximum number of outgoing messages buffered for the caller.
const OUTPUTS_MAX: usize = 1024;

/// One node's gossip state machine.
pub struct Gossiper {
    pub(crate) config: Config,
    pub(crate) detector_config: DetectorConfig,
    cluster_name: Arc<str>,
    pub(crate) local_host: HostId,
    pub(crate) local_generation: Generation,
    pub(crate) local_address: SocketAddr,
    /// This node's state as known to the cluster before it announced itself.
    pub(crate) previous_state: Option<PreviousState>,
    /// The highest generation that another process has claimed for our host id.
    pub(crate) duplicate_generation: Option<Generation>,
    /// The seeds, excluding this node.
    pub(crate) seeds: Vec<SocketAddr>,
    pub(crate) random: Arc<dyn Random>,
    pub(crate) table: EndpointTable,
    pub(crate) quarantine: Quarantine,
    /// The caller's clock, in microseconds.
    pub(crate) now: u64,
    pub(crate) active_time: ActiveTime,
    pub(crate) shadow: Option<ShadowRound>,
    /// Whether peers have removed this node.
    pub(crate) removed: bool,
    pub(crate) pending_exchanges: Vec<PendingExchange>,
    /// SYN responses still allowed in this interval.
    pub(crate) responses_left: u32,
    next_sweep_at: u64,
    /// Numbers of live and unreachable peers at the last round. Departed nodes are in neither.
    pub(crate) live_count: usize,
    pub(crate) unreachable_count: usize,
    outputs: Vec<(SocketAddr, Message)>,
    events: Vec<Event>,
    pub(crate) view: Option<GossipView>,
    pub(crate) counters: Counters,
}

pub(crate) fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

impl Gossiper {
    /// Creates a gossiper at monotonic time `now`.
    ///
    /// It starts in a shadow round, querying the seeds until [`Event::ShadowRoundComplete`] is
    /// emitted and [`Gossiper::announce`] is called. If there are no other seeds, `announce` can be
    /// called immediately.
    pub fn new(
        config: Config,
        local: LocalNode,
        seeds: &[SocketAddr],
        random: Arc<dyn Random>,
        now: Duration,
    ) -> Result<Self, Error> {
        config.validate()?;
        let seed_count = format!("{} addresses", seeds.len());
        check(seeds.len() <= SEEDS_MAX, "seeds", &seed_count, "at most 64 are allowed")?;
        let is_valid = local.generation.0 > 0 && local.generation <= Generation::MAX;
        check(is_valid, "generation", &local.generation, "it must be from 1 to 2^48 - 1")?;
        let interval = micros(config.interval);
        let detector_config = DetectorConfig {
            threshold: config.phi_threshold,
            initial_mean: interval * 3 / 2,
            mean_min: interval * 5 / 4,
            interval_max: interval * 20,
        };
        let now = micros(now);
        let mut other_seeds = seeds.to_vec();
        other_seeds.retain(|seed| *seed != local.address);
        other_seeds.sort_unstable();
        other_seeds.dedup();
        let mut gossip = Gossiper {
            detector_config,
            cluster_name: Arc::from(config.cluster_name.as_str()),
            local_host: local.host,
            local_generation: local.generation,
            local_address: local.address,
            previous_state: None,
            duplicate_generation: None,
            seeds: other_seeds,
            random,
            table: EndpointTable::default(),
            quarantine: Quarantine::new(config.nodes_max),
            now,
            active_time: ActiveTime::new(now, interval * PAUSE_ROUNDS),
            shadow: Some(ShadowRound::new(now.saturating_add(micros(config.shadow_timeout)))),
            removed: false,
            pending_exchanges: Vec::new(),
            responses_left: config.responses_max,
            next_sweep_at: now,
            live_count: 0,
            unreachable_count: 0,
            outputs: Vec::new(),
            events: Vec::new(),
            view: None,
            counters: Counters::default(),
            config,
        };
        gossip.insert_local(local.values)?;
        Ok(gossip)
    }

    fn insert_local(&mut self, values: Vec<(StateKey, Value)>) -> Result<(), Error> {
        let detector = FailureDetector::new(0, &self.detector_config);
        let health = EndpointHealth::new(detector, Liveness::Up, 0);
        let state = HeartbeatState {
            generation: self.local_generation,
            version: 0,
            heartbeat: 0,
            app_state_version: 0,
        };
        self.table.insert(self.local_host, state, health, EndpointState::default());
        self.set_local_state(StateKey::ADDRESS, encode_address(self.local_address))?;
        if !values.iter().any(|(key, _)| *key == StateKey::STATUS) {
            self.set_local_state(StateKey::STATUS, Status::Joining.to_value())?;
        }
        for (key, value) in values {
            self.set_local_state(key, value)?;
        }
        Ok(())
    }

    /// Runs one gossip round. Call this once per interval; late calls are detected and harmless.
    pub fn tick(&mut self, now: Duration) {
        self.advance_clock(now);
        if self.removed {
            return;
        }
        self.counters.rounds += 1;
        self.responses_left = self.config.responses_max;
        if self.shadow.is_some() {
            self.shadow_tick(self.now);
            return;
        }
        let index = self.local_index();
        let state = &mut self.table.heartbeat_states[index];
        state.version += 1;
        state.heartbeat = state.version;
        self.expire_exchanges();
        self.check_failures();
        if self.now >= self.next_sweep_at {
            self.next_sweep_at = self.now.saturating_add(SWEEP_MICROS);
            self.sweep();
        }
        let peers = self.select_peers();
        self.exchange_with(peers);
    }

    /// Handles a message. `from` is the sender's advertised address, to which responses go, rather
    /// than the connection's source address.
    pub fn receive(&mut self, now: Duration, from: SocketAddr, message: Message) {
        self.advance_clock(now);
        if self.removed {
            return;
        }
        let same_cluster = match (self.config.cluster_id, message.cluster_id) {
            (Some(local_id), Some(remote_id)) => local_id == remote_id,
            // A node without a cluster may only send shadow messages.
            (_, None) => message.shadow,
            (None, Some(_)) => true,
        };
        if message.cluster_name != self.cluster_name || !same_cluster {
            self.counters.rejected_cluster += 1;
            return self.handle_foreign_cluster(from, &message);
        }
        if message.host == self.local_host {
            self.report_duplicate_host_id(message.generation);
            return;
        }
        let in_shadow = self.shadow.is_some();
        match message.body {
            Body::Syn { .. } => self.handle_syn(from, message, in_shadow),
            Body::Ack { .. } if in_shadow => self.handle_shadow_ack(from, message),
            Body::Ack { .. } => self.handle_ack(from, message),
            Body::Ack2 { .. } if in_shadow => {}
            Body::Ack2 { deltas } => self.apply_deltas(message.host, deltas),
        }
    }

    /// Reports a cluster name mismatch, which is usually a typo. A shadow SYN gets an empty ACK, so
    /// that its sender can report the mismatch too.
    fn handle_foreign_cluster(&mut self, from: SocketAddr, message: &Message) {
        let name = &message.cluster_name;
        if *name == self.cluster_name {
            return;
        }
        if !matches!(self.events.last(), Some(Event::ClusterNameMismatch { .. })) {
            self.emit(Event::ClusterNameMismatch { address: from, name: Arc::clone(name) });
        }
        if matches!(message.body, Body::Syn { .. }) && message.shadow && self.responses_left > 0 {
            self.responses_left -= 1;
            let empty_ack = Body::Ack { requests: Vec::new(), deltas: Vec::new(), complete: false };
            self.send(from, self.new_message(message.exchange_id, true, empty_ack));
        }
    }

    /// Decodes and handles a message.
    pub fn receive_bytes(
        &mut self,
        now: Duration,
        from: SocketAddr,
        bytes: &[u8],
    ) -> Result<(), MessageError> {
        self.receive(now, from, Message::decode(bytes)?);
        Ok(())
    }

    /// Takes the outgoing messages and their destinations. At most 1024 are buffered.
    pub fn take_outputs(&mut self) -> Vec<(SocketAddr, Message)> {
        std::mem::take(&mut self.outputs)
    }

    /// Takes the events emitted since the last call.
    pub fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }

    /// Sets a local application state. Setting an unchanged value is a no-op.
    pub fn set_local_state(&mut self, key: StateKey, value: Value) -> Result<(), Error> {
        let index = self.local_index();
        let old_value =
            self.table.endpoints[index].entries.get(key).map(|entry| entry.value.clone());
        if old_value.as_ref() == Some(&value) {
            return Ok(());
        }
        if key == StateKey::STATUS {
            let new_status = Status::from_value(&value).ok_or(Error::InvalidValue { key })?;
            let old_status = self.table.endpoints[index].status;
            if !new_status.may_follow(old_status) {
                return Err(Error::InvalidTransition { from: old_status, to: new_status });
            }
        }
        if key.0 == 0 || (key == StateKey::ADDRESS && decode_address(&value).is_none()) {
            return Err(Error::InvalidValue { key });
        }
        let version = self.table.heartbeat_states[index].version + 1;
        self.table.set(index, VersionedValue { version, key, value })?;
        self.table.heartbeat_states[index].version = version;
        if let Some(address) = self.table.endpoints[index].address {
            self.local_address = address;
        }
        self.view = None;
        Ok(())
    }

    /// Permanently removes a down node from the cluster. Its host id cannot be reused.
    pub fn remove(&mut self, host: HostId) -> Result<(), Error> {
        let index = self.table.find(host).ok_or(Error::UnknownNode { host })?;
        if index == self.local_index() || self.table.health[index].liveness == Liveness::Up {
            return Err(Error::NodeIsUp { host });
        }
        self.mark_removed(index);
        Ok(())
    }

    /// Evicts generations of `host` up to `generation`, and ignores gossip about them for
    /// `duration`.
    pub fn quarantine(&mut self, host: HostId, generation: Generation, duration: Duration) {
        if host == self.local_host {
            return;
        }
        if let Some(index) = self.table.find(host)
            && self.table.heartbeat_states[index].generation <= generation
        {
            self.evict(index);
        }
        let expires_at = self.now.saturating_add(micros(duration));
        self.quarantine.add(host, generation, expires_at);
    }

    /// Returns the current view of the cluster. It is rebuilt only after a change.
    pub fn view(&mut self) -> GossipView {
        if let Some(view) = &self.view {
            return view.clone();
        }
        let EndpointTable { hosts, heartbeat_states, health, endpoints, .. } = &mut self.table;
        let columns = hosts.iter().zip(heartbeat_states).zip(health).zip(endpoints);
        let nodes = columns.map(|(((host, state), health), endpoint)| {
            let EndpointState { entries, view, .. } = endpoint;
            let up = health.liveness == Liveness::Up;
            let build = || Arc::new(EndpointView::new(*host, state.generation, up, entries));
            Arc::clone(view.get_or_insert_with(build))
        });
        let view = GossipView::new(nodes.collect());
        self.view = Some(view.clone());
        view
    }

    /// Returns a node's application state for `key`.
    #[must_use]
    pub fn value(&self, host: HostId, key: StateKey) -> Option<&Value> {
        let index = self.table.find(host)?;
        self.table.endpoints[index].entries.get(key).map(|entry| &entry.value)
    }

    /// Returns the local digest of a node.
    #[must_use]
    pub fn digest(&self, host: HostId) -> Option<GossipDigest> {
        let HeartbeatState { generation, version, .. } =
            self.table.heartbeat_states[self.table.find(host)?];
        Some(GossipDigest { host, generation, version })
    }

    /// Returns whether a node is marked up.
    #[must_use]
    pub fn is_up(&self, host: HostId) -> bool {
        self.table.find(host).is_some_and(|index| self.table.health[index].liveness == Liveness::Up)
    }

    /// Returns the heartbeat status of every node, sorted by host id.
    #[must_use]
    pub fn heartbeats(&self) -> Vec<HeartbeatStatus> {
        let now = self.active_time.now();
        let EndpointTable { hosts, heartbeat_states, health, .. } = &self.table;
        let columns = hosts.iter().zip(heartbeat_states).zip(health);
        let status = |((host, state), health): ((&HostId, &HeartbeatState), &EndpointHealth)| {
            let is_monitored = *host != self.local_host && health.liveness != Liveness::Departed;
            let silence = if is_monitored { health.detector.silence(now) } else { 0 };
            HeartbeatStatus {
                host: *host,
                heartbeat: state.heartbeat,
                silence: Duration::from_micros(silence),
                phi: is_monitored.then(|| health.detector.phi(now, &self.detector_config)),
            }
        };
        columns.map(status).collect()
    }

    /// Returns the number of known nodes, including this one, and the number of quarantine entries.
    #[must_use]
    pub fn table_and_quarantine_sizes(&self) -> (usize, usize) {
        (self.table.len(), self.quarantine.len())
    }

    /// Returns the counters.
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    pub(crate) fn advance_clock(&mut self, now: Duration) {
        self.now = self.now.max(micros(now));
        if self.active_time.advance(self.now) {
            self.counters.local_pauses += 1;
        }
    }

    /// Returns the local node's index in the table.
    pub(crate) fn local_index(&self) -> usize {
        let hosts = &self.table.hosts;
        let index = hosts.partition_point(|host| *host < self.local_host);
        debug_assert_eq!(
            hosts.get(index),
            Some(&self.local_host),
            "the local node is never removed"
        );
        index
    }

    pub(crate) fn new_message(&self, exchange_id: u64, shadow: bool, body: Body) -> Message {
        Message {
            cluster_name: Arc::clone(&self.cluster_name),
            cluster_id: self.config.cluster_id,
            host: self.local_host,
            generation: self.local_generation,
            exchange_id,
            shadow,
            body,
        }
    }

    pub(crate) fn send(&mut self, to: SocketAddr, message: Message) {
        if self.outputs.len() < OUTPUTS_MAX {
            self.outputs.push((to, message));
        } else {
            self.counters.outputs_dropped += 1;
        }
    }

    pub(crate) fn emit(&mut self, event: Event) {
        self.view = None;
        if self.events.len() <= 1024 + 2 * self.config.nodes_max {
            self.events.push(event);
        } else if self.events.last() != Some(&Event::Overflow) {
            self.events.push(Event::Overflow);
        }
    }

    /// Returns the digests of all nodes if they fit in a message, and otherwise those of a random
    /// window.
    pub(crate) fn digests(&mut self) -> (DigestWindow, Arc<[GossipDigest]>) {
        let local = self.local_index();
        // In shadow mode, omit the local digest so that peers send what they know about this node.
        let skipped_index = self.shadow.is_some().then_some(local);
        let empty = self.new_message(u64::MAX, false, Body::Ack2 { deltas: Vec::new() });
        let full_budget = MessageBudget::for_message(&empty, self.config.message_bytes_max);
        let mut budget = full_budget;
        let node_count = self.table.len();
        let local_generation = self.local_generation;
        let EndpointTable { hosts, heartbeat_states, .. } = &self.table;
        let digest = |index: usize| {
            let HeartbeatState { generation, version, .. } = heartbeat_states[index];
            GossipDigest { host: hosts[index], generation, version }
        };
        let all_digests = (0..node_count).filter(|index| Some(*index) != skipped_index).map(digest);
        if all_digests.clone().all(|digest| budget.try_take(digest_len(&digest, local_generation)))
        {
            return (DigestWindow::ALL, all_digests.collect());
        }
        let mut budget = full_budget;
        let start = self.random.below(node_count as u64) as usize;
        let mut digests = Vec::new();
        let mut end = hosts[start];
        for index in (start..node_count).chain(0..start) {
            end = hosts[index];
            if Some(index) == skipped_index {
                continue;
            }
            let digest = digest(index);
            if !budget.try_take(digest_len(&digest, local_generation)) {
                break;
            }
            digests.push(digest);
        }
        digests.sort_unstable_by_key(|digest| digest.host);
        (DigestWindow { start: hosts[start], end }, digests.into())
    }

    /// Renumbers the local states above `version`, which a peer holds from an earlier process with
    /// the same generation, so that the current values supersede it.
    pub(crate) fn bump_versions_past(&mut self, version: u64) {
        if version > VERSION_MAX / 2 {
            return;
        }
        let index = self.local_index();
        let max_version = self.table.endpoints[index].entries.renumber(version);
        let state = &mut self.table.heartbeat_states[index];
        state.app_state_version = max_version;
        state.version = max_version + 1;
        state.heartbeat = max_version + 1;
        (self.table.endpoints[index].view, self.view) = (None, None);
    }
}
