//! The gossip service: a task that owns the gossip state machine, feeds it ticks and messages, and
//! publishes its view of the cluster.
//!
//! ```text
//! internode ── Gossip verb ── bounded queue ──┐
//! set_state, shadow_round, announce, stop ────┤ the task: Gossip ── messages ── internode
//!                                             └── View, Signal (readers take no lock)
//! ```
//!
//! Until [`GossipService::announce`] the node is in shadow mode: it queries the seeds in repeated
//! [`GossipService::shadow_round`]s and reveals no endpoint states to peers. Local state updates
//! are retained until the state machine applies them, even if the queue is full. Peer messages that
//! arrive at a full queue are dropped, as the network might drop them.

use std::collections::{BTreeMap, BTreeSet};
use std::iter;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use helenus_gossip::{
    Body, ClusterId, Config, Counters, Event, Generation, GossipDigest, GossipView, Gossiper,
    HeartbeatStatus, HostId, LocalNode, Message, SEEDS_MAX, ShadowReport, StateKey, Status, Value,
};
use helenus_internode::{
    BASE_LEVEL, Encoded, Internode, OneWay, Payload, Rpc, Target, Verb, VerbRegistry,
};
use helenus_platform::channel::{self, Receiver, Sender};
use helenus_platform::clock::Clock;
use helenus_platform::random::Random;
use helenus_platform::runtime::Runtime;
use helenus_platform::signal::Signal;
use parking_lot::Mutex;

use super::cluster_init::{SeedLists, UNKNOWN_SEED};
use super::transport::Liveness;
use crate::health::Conditions;

const INBOX_CAPACITY: usize = 512;
const SHADOW_REQUESTERS_MAX: usize = 1 << 16;
/// Fatal error reported when peers have removed this node.
const REMOVED_MESSAGE: &str =
    "this node has been removed from the cluster: to rejoin, move its data directory aside";
/// Maximum number of inputs handled before outgoing messages are sent.
const BATCH_MAX: usize = 64;
/// Interval between requests to the seeds during a shadow round.
const SHADOW_INTERVAL: Duration = Duration::from_millis(100);
/// Duration for which gossip about a removed member is ignored.
const QUARANTINE_DURATION: Duration = Duration::from_secs(3 * 24 * 3600);
const NAME_MISMATCH_LOG_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum wait for shutdown messages to leave the outbound queues.
const SHUTDOWN_FLUSH_TIMEOUT: Duration = Duration::from_millis(250);

/// A message in the encoding of the gossip crate, whose state machine decodes it.
enum GossipMessage {}

impl Rpc for GossipMessage {
    const VERB: Verb = Verb::Gossip;
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = OneWay;
}

/// Dependencies and settings of the gossip service.
pub struct GossipOptions {
    /// Runs the gossip task.
    pub runtime: Arc<dyn Runtime>,
    /// The time source.
    pub clock: Arc<dyn Clock>,
    /// The source of randomness.
    pub random: Arc<dyn Random>,
    /// Carries gossip messages.
    pub internode: Arc<Internode>,
    /// Gossip configuration. The cluster id is set when the node announces itself.
    pub config: Config,
    /// This node's host id.
    pub host_id: HostId,
    /// This node's internode address.
    pub address: SocketAddr,
}

/// The state with which a node leaves shadow mode and starts gossiping.
#[derive(Debug, Clone)]
pub struct Announcement {
    /// The cluster that the node belongs to.
    pub cluster_id: ClusterId,
    /// The node's generation.
    pub generation: u64,
    /// Addresses to contact first.
    pub seeds: Vec<SocketAddr>,
    /// The initial application states.
    pub values: Vec<(StateKey, Value)>,
}

enum Input {
    /// A message from the peer with the given address and host id.
    Message(SocketAddr, HostId, Bytes),
    ShadowRound {
        seeds: Vec<SocketAddr>,
        generation: u64,
        timeout: Duration,
        reply: Sender<(ShadowReport, SeedLists)>,
    },
    Announce(Announcement, Sender<Result<(), helenus_gossip::Error>>),
    /// Starts an immediate exchange with these peers.
    GossipWith(Vec<SocketAddr>),
    /// Signals pending application states or removed members.
    Wake,
    Stop(Sender<()>),
}

/// The reason a node must shut down.
enum FatalError {
    /// Peers report that it was removed from the cluster.
    Removed,
    /// Another process has its host id. Holds the message for the operator.
    DuplicateHostId(String),
}

/// State shared between the task and its handles.
struct Shared {
    local_id: HostId,
    view: ArcSwap<GossipView>,
    /// Updated on every gossip round and view change.
    heartbeats: ArcSwap<Vec<HeartbeatStatus>>,
    /// Updated on every gossip round.
    counters: ArcSwap<Counters>,
    /// Peer messages dropped because the inbox was full.
    dropped_messages: AtomicU64,
    changed: Signal,
    /// The reason the node must shut down.
    fatal_error: OnceLock<FatalError>,
    pending_states: Mutex<BTreeMap<StateKey, Value>>,
    removed: Mutex<BTreeSet<HostId>>,
    /// The peers whose shadow rounds reached this node before it announced itself.
    shadow_requesters: Mutex<BTreeSet<SocketAddr>>,
    /// See [`GossipService::set_reported_seeds`].
    reported_seeds: Mutex<Option<Vec<SocketAddr>>>,
}

/// Handle to the running gossip service. Dropping it ends the task.
pub struct GossipService {
    shared: Arc<Shared>,
    inbox: Sender<Input>,
    runtime: Arc<dyn Runtime>,
    internode: Arc<Internode>,
}

impl Liveness for GossipReader {
    fn is_up(&self, host_id: &HostId) -> bool {
        *host_id == self.0.local_id || self.0.view.load().get(*host_id).is_some_and(|node| node.up)
    }

    fn conditions(&self, host_id: &HostId) -> Conditions {
        Conditions(self.0.view.load().get(*host_id).map_or(0, |node| node.conditions))
    }

    fn changed(&self) -> Option<&Signal> {
        Some(&self.0.changed)
    }
}

/// Lock-free read access to gossip state, for readers that outlive the service.
#[derive(Clone)]
pub struct GossipReader(Arc<Shared>);

impl GossipReader {
    /// Returns this node's view of the cluster.
    #[must_use]
    pub fn view(&self) -> GossipView {
        GossipView::clone(&self.0.view.load())
    }

    /// Returns the heartbeat status of every node, sorted by host id, as of the last round or
    /// later.
    #[must_use]
    pub fn heartbeats(&self) -> Arc<Vec<HeartbeatStatus>> {
        self.0.heartbeats.load_full()
    }

    /// Returns the gossip counters as of the last round.
    #[must_use]
    pub fn counters(&self) -> Counters {
        **self.0.counters.load()
    }

    /// Returns the number of peer messages dropped because the inbox was full.
    #[must_use]
    pub fn dropped_messages(&self) -> u64 {
        self.0.dropped_messages.load(Ordering::Relaxed)
    }
}

impl GossipService {
    /// Starts the gossip task in shadow mode.
    ///
    /// # Errors
    ///
    /// Fails if the cluster name is invalid.
    pub fn start(options: GossipOptions) -> Result<GossipService, helenus_gossip::Error> {
        let (inbox, inputs) = channel::bounded(INBOX_CAPACITY);
        let shared = Arc::new(Shared {
            local_id: options.host_id,
            view: ArcSwap::default(),
            heartbeats: ArcSwap::default(),
            counters: ArcSwap::default(),
            dropped_messages: AtomicU64::new(0),
            changed: Signal::new(),
            fatal_error: OnceLock::new(),
            pending_states: Mutex::default(),
            shadow_requesters: Mutex::default(),
            reported_seeds: Mutex::new(Some(vec![UNKNOWN_SEED])),
            removed: Mutex::default(),
        });
        let runtime = options.runtime.clone();
        let internode = options.internode.clone();
        let machine = new_state_machine(&options, options.config.clone(), 1, Vec::new(), &[])?;
        let task = GossipTask {
            shared: shared.clone(),
            machine,
            interval: options.config.interval,
            next_tick: Duration::ZERO,
            is_announced: false,
            shadow_reply: None,
            shadow_requests: BTreeSet::new(),
            seed_lists: SeedLists::new(),
            senders: BTreeMap::new(),
            last_name_mismatch_log: None,
            options,
        };
        runtime.spawn_urgent("gossip", Box::pin(task.run(inputs)));
        Ok(GossipService { shared, inbox, runtime, internode })
    }

    /// Registers the handler for [`Verb::Gossip`].
    pub fn register_verbs(&self, verbs: &VerbRegistry) {
        let inbox = self.inbox.clone();
        let shared = self.shared.clone();
        verbs.serve(move |message: Encoded<GossipMessage>, caller, responder| {
            // Dropping is safe: a later round carries the same information.
            let input =
                Input::Message(caller.peer.address, caller.peer.host_id, message.into_payload());
            if inbox.try_send(input).is_err() {
                shared.dropped_messages.fetch_add(1, Ordering::Relaxed);
            }
            // Gossip replies with separate one-way messages.
            responder.no_response()
        });
    }

    /// Returns a read handle that may outlive the service.
    #[must_use]
    pub fn reader(&self) -> GossipReader {
        GossipReader(self.shared.clone())
    }

    /// Returns a liveness source backed by the failure detector.
    #[must_use]
    pub fn liveness(&self) -> Arc<dyn Liveness> {
        Arc::new(self.reader())
    }

    /// Runs a shadow round against `seeds` for at most `timeout`. Returns `None` if the service has
    /// stopped.
    ///
    /// The result includes the seed lists that empty seeds have reported.
    pub async fn shadow_round(
        &self,
        seeds: Vec<SocketAddr>,
        generation: u64,
        timeout: Duration,
    ) -> Option<(ShadowReport, SeedLists)> {
        let (reply, mut report) = channel::bounded(1);
        self.inbox.send(Input::ShadowRound { seeds, generation, timeout, reply }).await.ok()?;
        report.recv().await
    }

    /// Returns whether `peer` has queried this node as one of its seeds, before this node announced
    /// itself.
    #[must_use]
    pub fn is_seed_of(&self, peer: &SocketAddr) -> bool {
        self.shared.shadow_requesters.lock().contains(peer)
    }

    /// Sets the seed list with which this node responds to shadow rounds while it is empty.
    ///
    /// With `None`, it does not respond. At first, the list holds only [`UNKNOWN_SEED`].
    pub fn set_reported_seeds(&self, seeds: Option<Vec<SocketAddr>>) {
        *self.shared.reported_seeds.lock() = seeds;
    }

    /// Leaves shadow mode and starts gossiping this node's state.
    ///
    /// # Errors
    ///
    /// Fails if an application state or the generation is invalid.
    pub async fn announce(&self, announcement: Announcement) -> Result<(), helenus_gossip::Error> {
        let (reply, mut response) = channel::bounded(1);
        drop(self.inbox.send(Input::Announce(announcement, reply)).await);
        // If the service has stopped, the node is shutting down and there is nothing to announce.
        response.recv().await.unwrap_or(Ok(()))
    }

    /// Starts an immediate exchange with `peers`, so that both sides mark each other up at the same
    /// time.
    pub fn gossip_with(&self, peers: Vec<SocketAddr>) {
        // If the queue is full, regular rounds reach these peers later.
        drop(self.inbox.try_send(Input::GossipWith(peers)));
    }

    /// Sets a local application state. It is published once the node has announced itself.
    pub fn set_state(&self, key: StateKey, value: Value) {
        self.shared.pending_states.lock().insert(key, value);
        drop(self.inbox.try_send(Input::Wake));
    }

    /// Records that the metadata log has removed this member, so that gossip about it is ignored.
    pub fn mark_removed(&self, host_id: &HostId) {
        let host = *host_id;
        if host != self.shared.local_id && self.shared.removed.lock().insert(host) {
            drop(self.inbox.try_send(Input::Wake));
        }
    }

    /// Returns this node's view of the cluster.
    #[must_use]
    pub fn view(&self) -> GossipView {
        GossipView::clone(&self.shared.view.load())
    }

    /// Returns the signal that is notified when the view changes or a fatal error occurs.
    #[must_use]
    pub fn changed(&self) -> &Signal {
        &self.shared.changed
    }

    /// Returns the reason the node must shut down, if any: a duplicate identity or removal from the
    /// cluster.
    #[must_use]
    pub fn fatal_error(&self) -> Option<&str> {
        self.shared.fatal_error.get().map(|error| match error {
            FatalError::Removed => REMOVED_MESSAGE,
            FatalError::DuplicateHostId(message) => message.as_str(),
        })
    }

    /// Returns whether the fatal error is this node's removal from the cluster.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        matches!(self.shared.fatal_error.get(), Some(FatalError::Removed))
    }

    /// Announces shutdown to all peers and stops the task. Call this before closing internode
    /// messaging.
    pub async fn stop(&self) {
        let (reply, mut stopped) = channel::bounded(1);
        if self.inbox.send(Input::Stop(reply)).await.is_err() {
            return;
        }
        stopped.recv().await;
        // Best effort: give the queued shutdown messages a moment to be sent.
        let poll_interval = Duration::from_millis(5);
        let mut waited = Duration::ZERO;
        while self.internode.queued_bytes() > 0 && waited < SHUTDOWN_FLUSH_TIMEOUT {
            self.runtime.sleep(poll_interval).await;
            waited += poll_interval;
        }
    }
}

/// Creates a state machine in shadow mode.
fn new_state_machine(
    options: &GossipOptions,
    config: Config,
    generation: u64,
    values: Vec<(StateKey, Value)>,
    seeds: &[SocketAddr],
) -> Result<Gossiper, helenus_gossip::Error> {
    let local = LocalNode {
        host: options.host_id,
        generation: Generation(generation),
        address: options.address,
        values,
    };
    Gossiper::new(config, local, seeds, options.random.clone(), options.clock.monotonic())
}

/// Encodes a seed as a digest of a shadow ACK.
fn encode_seed(seed: &SocketAddr) -> GossipDigest {
    let (family, ip) = match seed.ip() {
        IpAddr::V4(ip) => (4, ip.to_ipv6_mapped()),
        IpAddr::V6(ip) => (6, ip),
    };
    let version = u64::from(seed.port());
    GossipDigest { host: HostId(ip.octets()), generation: Generation(family), version }
}

fn decode_seed(digest: &GossipDigest) -> SocketAddr {
    let ip = IpAddr::from(digest.host.0);
    match (digest.generation.0, u16::try_from(digest.version)) {
        (4, Ok(port)) => SocketAddr::new(ip.to_canonical(), port),
        (6, Ok(port)) => SocketAddr::new(ip, port),
        _ => UNKNOWN_SEED,
    }
}

fn decode_seeds(digests: &[GossipDigest]) -> Vec<SocketAddr> {
    // A full list may be followed by `UNKNOWN_SEED`.
    if digests.len() > SEEDS_MAX + 1 {
        return vec![UNKNOWN_SEED];
    }
    digests.iter().map(decode_seed).collect()
}

struct GossipTask {
    options: GossipOptions,
    shared: Arc<Shared>,
    machine: Gossiper,
    interval: Duration,
    next_tick: Duration,
    /// Whether the node has left shadow mode and publishes its state.
    is_announced: bool,
    /// Receives the report of the current shadow round.
    shadow_reply: Option<Sender<(ShadowReport, SeedLists)>>,
    /// The destination and exchange id of each SYN of the current shadow round.
    shadow_requests: BTreeSet<(SocketAddr, u64)>,
    /// The seed lists in the responses to those SYNs.
    seed_lists: SeedLists,
    /// The senders of the current batch of messages, by address.
    senders: BTreeMap<SocketAddr, HostId>,
    last_name_mismatch_log: Option<Duration>,
}

impl GossipTask {
    fn now(&self) -> Duration {
        self.options.clock.monotonic()
    }

    async fn run(mut self, mut inputs: Receiver<Input>) {
        loop {
            let remaining = self.next_tick.saturating_sub(self.now());
            match self.options.runtime.timeout(remaining, inputs.recv()).await {
                None => self.tick(),
                Some(None) => return,
                Some(Some(first)) => {
                    let queued = iter::from_fn(|| match inputs.try_recv() {
                        Poll::Ready(input) => input,
                        Poll::Pending => None,
                    });
                    for input in iter::once(first).chain(queued.take(BATCH_MAX)) {
                        let is_last = matches!(input, Input::Stop(_));
                        self.handle_input(input);
                        if is_last {
                            return;
                        }
                    }
                    if self.next_tick <= self.now() {
                        self.tick();
                    }
                }
            }
            self.drain_outputs();
        }
    }

    fn tick(&mut self) {
        let now = self.now();
        self.machine.tick(now);
        self.publish_heartbeats();
        self.shared.counters.store(Arc::new(*self.machine.counters()));
        // Skip missed ticks rather than catching up.
        self.next_tick = (self.next_tick + self.interval).max(now);
    }

    fn handle_input(&mut self, input: Input) {
        match input {
            Input::Message(from, host, bytes) => {
                self.senders.insert(from, host);
                let now = self.now();
                if !self.is_announced {
                    self.record_shadow_message(from, &bytes);
                }
                if let Err(error) = self.machine.receive_bytes(now, from, &bytes) {
                    tracing::debug!(peer = %from, %error, "malformed gossip message");
                }
            }
            Input::ShadowRound { seeds, generation, timeout, reply } => {
                let config = Config {
                    interval: SHADOW_INTERVAL,
                    shadow_timeout: timeout,
                    ..self.options.config.clone()
                };
                match new_state_machine(&self.options, config, generation, Vec::new(), &seeds) {
                    Ok(machine) => {
                        self.replace_state_machine(machine, SHADOW_INTERVAL);
                        self.shadow_reply = Some(reply);
                        self.shadow_requests.clear();
                        self.seed_lists.clear();
                    }
                    Err(error) => tracing::error!(%error, "failed to start shadow round"),
                }
            }
            Input::Announce(announcement, reply) => {
                drop(reply.try_send(self.announce(announcement)))
            }
            Input::GossipWith(peers) => {
                if self.is_announced {
                    self.apply_pending_states();
                }
                self.machine.gossip_with(self.now(), &peers);
            }
            Input::Wake => {}
            Input::Stop(reply) => self.stop(&reply),
        }
    }

    fn record_shadow_message(&mut self, from: SocketAddr, bytes: &[u8]) {
        let Ok(Message { shadow: true, cluster_id, exchange_id, body, .. }) =
            Message::decode(bytes)
        else {
            return;
        };
        let is_current = self.shadow_requests.contains(&(from, exchange_id));
        match body {
            Body::Syn { .. } => self.record_shadow_request(from),
            Body::Ack { requests, .. }
                if is_current && cluster_id.is_none() && !requests.is_empty() =>
            {
                self.seed_lists.insert(from, decode_seeds(&requests));
            }
            _ => {}
        }
    }

    fn record_shadow_request(&self, from: SocketAddr) {
        let mut requesters = self.shared.shadow_requesters.lock();
        // The nodes that list a seed may outnumber the seeds.
        if requesters.len() < SHADOW_REQUESTERS_MAX {
            requesters.insert(from);
        }
    }

    fn replace_state_machine(&mut self, machine: Gossiper, interval: Duration) {
        (self.machine, self.interval) = (machine, interval);
        self.next_tick = self.now();
    }

    /// Announces this node to all seeds at once.
    fn announce(&mut self, announcement: Announcement) -> Result<(), helenus_gossip::Error> {
        let Announcement { cluster_id, generation, seeds, values } = announcement;
        let config = Config { cluster_id: Some(cluster_id), ..self.options.config.clone() };
        let mut machine = new_state_machine(&self.options, config, generation, values, &seeds)?;
        machine.announce(cluster_id, Generation(generation))?;
        self.replace_state_machine(machine, self.options.config.interval);
        self.is_announced = true;
        self.tick();
        self.machine.gossip_with(self.now(), &seeds);
        Ok(())
    }

    fn stop(&mut self, reply: &Sender<()>) {
        if let Err(error) = self.machine.stop(self.now()) {
            tracing::debug!(%error, "failed to announce shutdown");
        }
        self.send_messages();
        // The caller may have stopped waiting.
        let _ = reply.try_send(());
    }

    /// Applies pending local updates, handles events, sends messages and publishes the view.
    fn drain_outputs(&mut self) {
        if self.is_announced {
            self.apply_pending_states();
            self.evict_removed();
        }
        for event in self.machine.take_events() {
            self.handle_event(event);
        }
        self.send_messages();
        let view = self.machine.view();
        if !self.shared.view.load().ptr_eq(&view) {
            // Publish heartbeats first, so that no node appears up with a stale heartbeat age.
            self.publish_heartbeats();
            self.shared.view.store(Arc::new(view));
            self.shared.changed.notify_all();
        }
    }

    fn publish_heartbeats(&self) {
        self.shared.heartbeats.store(Arc::new(self.machine.heartbeats()));
    }

    fn apply_pending_states(&mut self) {
        for (key, value) in std::mem::take(&mut *self.shared.pending_states.lock()) {
            if let Err(error) = self.machine.set_local_state(key, value) {
                tracing::warn!(%error, "failed to set local application state");
            }
        }
    }

    /// Evicts each removed member from gossip once it is marked down.
    fn evict_removed(&mut self) {
        let mut removed = self.shared.removed.lock();
        let machine = &mut self.machine;
        removed.retain(|host| match machine.remove(*host) {
            Err(helenus_gossip::Error::NodeIsUp { .. }) => true,
            Ok(()) => false,
            Err(_) => {
                machine.quarantine(*host, Generation::MAX, QUARANTINE_DURATION);
                false
            }
        });
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::ShadowRoundComplete(report) => {
                if let Some(reply) = self.shadow_reply.take() {
                    let seed_lists = std::mem::take(&mut self.seed_lists);
                    drop(reply.try_send((report, seed_lists)));
                }
            }
            Event::DuplicateHostId { generation } => {
                let message = format!(
                    "another process is running with this node's host id (its generation \
                     {generation} is newer than ours): a data directory was copied; stop one \
                     of the two, and move its data directory aside before you restart it"
                );
                tracing::error!("{message}");
                self.fail(FatalError::DuplicateHostId(message));
            }
            Event::LocalNodeRemoved => {
                tracing::info!("peers report that this node was removed from the cluster");
                self.fail(FatalError::Removed);
            }
            Event::ClusterNameMismatch { address, name } => self.log_name_mismatch(address, &name),
            Event::Up(host) => {
                tracing::info!(peer = %self.describe_peer(host), host_id = %host, "node is up")
            }
            Event::Down(host) => {
                let peer = self.describe_peer(host);
                let view = self.machine.view();
                match view.get(host).and_then(|node| node.status) {
                    Some(Status::Left | Status::Removed) => {
                        tracing::info!(%peer, %host, "node has left the cluster");
                    }
                    _ => tracing::warn!(%peer, host_id = %host, "node is down"),
                }
            }
            _ => {}
        }
    }

    /// Returns the node's address for log messages.
    fn describe_peer(&mut self, host: HostId) -> String {
        let address_in = |view: &GossipView| view.get(host)?.address;
        // A removal erases the address, but the published view still has it.
        let address =
            address_in(&self.machine.view()).or_else(|| address_in(&self.shared.view.load()));
        address.map_or_else(|| "unknown".to_owned(), |address| address.to_string())
    }

    fn log_name_mismatch(&mut self, address: SocketAddr, name: &str) {
        let now = self.now();
        let is_recent = |logged_at| now.saturating_sub(logged_at) < NAME_MISMATCH_LOG_INTERVAL;
        if self.last_name_mismatch_log.is_some_and(is_recent) {
            return;
        }
        self.last_name_mismatch_log = Some(now);
        let local_name = &self.options.config.cluster_name;
        tracing::warn!(
            "ignoring node at {address}: its cluster name is {name:?}, ours is {local_name:?}; \
             set the same cluster_name on both if they belong to one cluster"
        );
    }

    fn fail(&self, error: FatalError) {
        // Keep the first error: it is the root cause.
        drop(self.shared.fatal_error.set(error));
        self.shared.changed.notify_all();
    }

    fn send_messages(&mut self) {
        for (address, mut message) in self.machine.take_outputs() {
            match &mut message.body {
                Body::Syn { .. } if message.shadow && self.shadow_reply.is_some() => {
                    self.shadow_requests.insert((address, message.exchange_id));
                }
                Body::Ack { requests, .. } if message.cluster_id.is_none() => {
                    let Some(seeds) = self.shared.reported_seeds.lock().clone() else { continue };
                    *requests = seeds.iter().map(encode_seed).collect();
                }
                _ => {}
            }
            let mut bytes = Vec::new();
            message.encode(&mut bytes);
            let target = Target { address, host_id: self.host_at(address) };
            // On failure, the next round sends the same information.
            drop(self.options.internode.send(&target, Encoded::<GossipMessage>::from_bytes(bytes)));
        }
        self.senders.clear();
    }

    /// Returns the host id of the live node at `address`, if known.
    fn host_at(&self, address: SocketAddr) -> Option<HostId> {
        let view = self.shared.view.load();
        let mut nodes = view.nodes().filter(|node| node.up && node.address == Some(address));
        // After an address is reassigned, the view lists its previous user until that node is
        // convicted or seen elsewhere.
        let host = nodes.next().filter(|_| nodes.next().is_none())?.host;
        self.senders.get(&address).is_none_or(|sender| *sender == host).then_some(host)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_lists_round_trip_and_are_bounded() {
        let texts = ["10.0.0.1:7000", "[2001:db8::1]:65535", "[::ffff:10.0.0.1]:1", "0.0.0.0:0"];
        let seeds: Vec<SocketAddr> = texts.iter().map(|text| text.parse().unwrap()).collect();
        let digests: Vec<GossipDigest> = seeds.iter().map(encode_seed).collect();
        assert_eq!(decode_seeds(&digests), seeds);
        assert_eq!(decode_seeds(&[digests[0]; SEEDS_MAX + 2]), [UNKNOWN_SEED]);
        assert_eq!(decode_seed(&GossipDigest { version: 1 << 16, ..digests[0] }), UNKNOWN_SEED);
    }
}
