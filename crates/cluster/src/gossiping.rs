//! Gossip as a running service: a task that owns the state machine, gives it time and messages,
//! and publishes what it sees.
//!
//! ```text
//! internode ── GossipInbox ── bounded queue ──┐
//! say, gone, shadow_round, announce, stop ────┤ the task: Gossip ── messages ── internode
//!                                             └── View, Signal (readers take no lock)
//! ```
//!
//! Until [`GossipService::announce`] the node is in the shadow: it asks seeds, one
//! [`GossipService::shadow_round`] after the other, and all it answers others is that it knows
//! nothing. What it says of itself afterwards is kept until the machine has taken it, however full
//! the queue is; messages of others that find it full are lost, as on the network.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::Poll;
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use helenus_gossip::{
    ClusterId, Config, Counters, Event, Generation, Gossip, HostId, Key, Local, Pulse,
    ShadowReport, Value, View,
};
use helenus_platform::channel::{self, Receiver, Sender};
use helenus_platform::clock::Clock;
use helenus_platform::random::Random;
use helenus_platform::runtime::Runtime;
use helenus_platform::signal::Signal;

use super::transport::Liveness;
use super::wait::within;
use helenus_internode::{Internode, Target, Verb};

/// Messages that may wait for the task.
const INBOX: usize = 512;
/// Why a node must end that others say is gone.
const REMOVED: &str = "the other nodes have removed this node from the cluster: it can join again \
                       with an empty data directory";
/// Messages that are taken before what follows from them is sent.
const TURN: usize = 64;
/// How often seeds are asked in a shadow round.
const SHADOW_INTERVAL: Duration = Duration::from_millis(100);
/// How long no mention of a member is believed that the cluster has agreed is gone.
const QUARANTINE: Duration = Duration::from_secs(3 * 24 * 3600);
/// How often the log names nodes of other clusters.
const STRANGERS: Duration = Duration::from_secs(30);
/// How long a goodbye may wait to leave.
const GOODBYE: Duration = Duration::from_millis(250);

/// What the service needs of the node.
pub struct Opening {
    /// Runs its task.
    pub runtime: Arc<dyn Runtime>,
    /// What time it is.
    pub clock: Arc<dyn Clock>,
    /// Where chance comes from.
    pub random: Arc<dyn Random>,
    /// Carries its messages.
    pub internode: Arc<Internode>,
    /// How it gossips until it has announced itself.
    pub config: Config,
    /// Who the node is.
    pub host_id: [u8; 16],
    /// Where other nodes reach it.
    pub address: SocketAddr,
}

impl std::fmt::Debug for Opening {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Opening").field("address", &self.address).finish_non_exhaustive()
    }
}

/// A node announces itself.
#[derive(Debug, Clone)]
pub struct Announcement {
    /// The cluster that it belongs to.
    pub cluster_id: [u8; 16],
    /// This life of it.
    pub generation: u64,
    /// Whom to talk to first.
    pub seeds: Vec<SocketAddr>,
    /// What it says of itself.
    pub values: Vec<(Key, Value)>,
}

enum Input {
    /// Of another node, which can be reached there.
    Message(SocketAddr, Bytes),
    Round {
        seeds: Vec<SocketAddr>,
        generation: u64,
        timeout: Duration,
        to: Sender<ShadowReport>,
    },
    Announce(Announcement, Sender<Result<(), helenus_gossip::Error>>),
    /// Nodes at these addresses are to hear of this one from itself.
    Greet(Vec<SocketAddr>),
    /// There is something to say, or somebody has gone.
    Look,
    Stop(Sender<()>),
}

/// What the task and everybody else share.
struct Shared {
    own: HostId,
    view: ArcSwap<View>,
    /// As of the last round or view, whichever is later.
    pulses: ArcSwap<Vec<Pulse>>,
    /// As of the last round.
    counters: ArcSwap<Counters>,
    /// Messages of others that found the queue full.
    lost: AtomicU64,
    moved: Signal,
    /// Why the node must end.
    fatal: OnceLock<String>,
    to_say: Mutex<BTreeMap<Key, Value>>,
    gone: Mutex<BTreeSet<HostId>>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The number of a host id, as gossip has it.
#[must_use]
pub fn host_number(host_id: &[u8; 16]) -> HostId {
    HostId(u128::from_be_bytes(*host_id))
}

/// Where messages of other nodes go in.
#[derive(Clone)]
pub struct GossipInbox(Sender<Input>, Arc<Shared>);

impl std::fmt::Debug for GossipInbox {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("GossipInbox")
    }
}

impl GossipInbox {
    /// Takes a message of the node that can be reached at `from`.
    pub fn receive(&self, from: SocketAddr, message: Bytes) {
        // One that finds the queue full is lost; the next round brings what it said.
        if self.0.try_send(Input::Message(from, message)).is_err() {
            self.1.lost.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// The running service. Dropping it ends the task.
pub struct GossipService {
    shared: Arc<Shared>,
    inbox: Sender<Input>,
    runtime: Arc<dyn Runtime>,
    internode: Arc<Internode>,
}

impl std::fmt::Debug for GossipService {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("GossipService").field("own", &self.shared.own).finish()
    }
}

/// Knows who is up by what gossip sees; takes no lock.
struct UpByGossip(Arc<Shared>);

impl Liveness for UpByGossip {
    fn is_up(&self, host_id: &[u8; 16]) -> bool {
        let host = host_number(host_id);
        host == self.0.own || self.0.view.load().get(host).is_some_and(|node| node.up)
    }
}

/// What gossip sees, for readers that outlive the service. Takes no lock.
#[derive(Clone)]
pub struct GossipReader(Arc<Shared>);

impl std::fmt::Debug for GossipReader {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_tuple("GossipReader").field(&self.0.own).finish()
    }
}

impl GossipReader {
    /// The cluster as this node sees it.
    #[must_use]
    pub fn view(&self) -> View {
        View::clone(&self.0.view.load())
    }

    /// How all nodes were heard at the last round or since, by ascending host id.
    #[must_use]
    pub fn pulses(&self) -> Arc<Vec<Pulse>> {
        self.0.pulses.load_full()
    }

    /// What has been counted until the last round.
    #[must_use]
    pub fn counters(&self) -> Counters {
        **self.0.counters.load()
    }

    /// Messages of others that were lost because too many had come at once.
    #[must_use]
    pub fn lost(&self) -> u64 {
        self.0.lost.load(Ordering::Relaxed)
    }
}

impl GossipService {
    /// Starts the task, in the shadow.
    ///
    /// # Errors
    /// The cluster's name is none.
    pub fn start(opening: Opening) -> Result<GossipService, helenus_gossip::Error> {
        let (inbox, inputs) = channel::bounded(INBOX);
        let shared = Arc::new(Shared {
            own: host_number(&opening.host_id),
            view: ArcSwap::default(),
            pulses: ArcSwap::default(),
            counters: ArcSwap::default(),
            lost: AtomicU64::new(0),
            moved: Signal::new(),
            fatal: OnceLock::new(),
            to_say: Mutex::default(),
            gone: Mutex::default(),
        });
        let (runtime, internode) = (opening.runtime.clone(), opening.internode.clone());
        let machine = machine(&opening, opening.config.clone(), 1, Vec::new(), &[])?;
        let task = Task {
            shared: shared.clone(),
            interval: machine.1,
            machine: machine.0,
            next_tick: Duration::ZERO,
            is_announced: false,
            waiting: None,
            told_of_stranger: None,
            opening,
        };
        runtime.spawn("gossip", Box::pin(task.run(inputs)));
        Ok(GossipService { shared, inbox, runtime, internode })
    }

    /// Where messages of other nodes go in.
    #[must_use]
    pub fn inbox(&self) -> GossipInbox {
        GossipInbox(self.inbox.clone(), self.shared.clone())
    }

    /// What it sees, for who keeps it.
    #[must_use]
    pub fn reader(&self) -> GossipReader {
        GossipReader(self.shared.clone())
    }

    /// Who is up.
    #[must_use]
    pub fn liveness(&self) -> Arc<dyn Liveness> {
        Arc::new(UpByGossip(self.shared.clone()))
    }

    /// Asks `seeds` what they know, for at most `timeout`. None if the service has ended.
    pub async fn shadow_round(
        &self,
        seeds: Vec<SocketAddr>,
        generation: u64,
        timeout: Duration,
    ) -> Option<ShadowReport> {
        let (to, mut report) = channel::bounded(1);
        self.inbox.send(Input::Round { seeds, generation, timeout, to }).await.ok()?;
        report.recv().await
    }

    /// Leaves the shadow: from now on others hear of this node.
    ///
    /// # Errors
    /// A value that gossip does not take, or a generation that is none.
    pub async fn announce(&self, announcement: Announcement) -> Result<(), helenus_gossip::Error> {
        let (to, mut done) = channel::bounded(1);
        drop(self.inbox.send(Input::Announce(announcement, to)).await);
        // A service that has ended announces nothing, and its node is about to end too.
        done.recv().await.unwrap_or(Ok(()))
    }

    /// Begins an exchange with these nodes at once, so that they know that this one is up as soon as
    /// it knows that they are.
    pub fn greet(&self, peers: Vec<SocketAddr>) {
        // If the queue is full, the next rounds come to them.
        drop(self.inbox.try_send(Input::Greet(peers)));
    }

    /// Says something of this node, as soon as it is announced.
    pub fn say(&self, key: Key, value: Value) {
        locked(&self.shared.to_say).insert(key, value);
        drop(self.inbox.try_send(Input::Look));
    }

    /// The cluster has agreed that this member is gone: nothing that is said of it is believed.
    pub fn gone(&self, host_id: &[u8; 16]) {
        let host = host_number(host_id);
        if host != self.shared.own && locked(&self.shared.gone).insert(host) {
            drop(self.inbox.try_send(Input::Look));
        }
    }

    /// The cluster as this node sees it.
    #[must_use]
    pub fn view(&self) -> View {
        View::clone(&self.shared.view.load())
    }

    /// Moves whenever there is another view, or the node must end.
    #[must_use]
    pub fn moved(&self) -> &Signal {
        &self.shared.moved
    }

    /// Why the node must end, if it must: it shares its identity, or was removed.
    #[must_use]
    pub fn fatal(&self) -> Option<&str> {
        self.shared.fatal.get().map(String::as_str)
    }

    /// Whether that is because others say that it is gone from the cluster.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        self.fatal() == Some(REMOVED)
    }

    /// Says goodbye to everybody, and ends. To be called before internode is closed.
    pub async fn stop(&self) {
        let (to, mut done) = channel::bounded(1);
        if self.inbox.send(Input::Stop(to)).await.is_err() {
            return;
        }
        done.recv().await;
        // What is queued leaves in a moment, or not at all.
        let step = Duration::from_millis(5);
        let mut waited = Duration::ZERO;
        while self.internode.queued_bytes() > 0 && waited < GOODBYE {
            self.runtime.sleep(step).await;
            waited += step;
        }
    }
}

/// A state machine in the shadow, and its interval.
fn machine(
    opening: &Opening,
    config: Config,
    generation: u64,
    values: Vec<(Key, Value)>,
    seeds: &[SocketAddr],
) -> Result<(Gossip, Duration), helenus_gossip::Error> {
    let local = Local {
        host: host_number(&opening.host_id),
        generation: Generation(generation),
        address: opening.address,
        values,
    };
    let interval = config.interval;
    let now = opening.clock.monotonic();
    let machine = Gossip::new(config, local, seeds, opening.random.clone(), now)?;
    Ok((machine, interval))
}

struct Task {
    opening: Opening,
    shared: Arc<Shared>,
    machine: Gossip,
    interval: Duration,
    next_tick: Duration,
    /// It has left the shadow: what it says of itself goes to others.
    is_announced: bool,
    /// Who waits for the end of the shadow round.
    waiting: Option<Sender<ShadowReport>>,
    /// When the log last named a node of a cluster with another name.
    told_of_stranger: Option<Duration>,
}

impl Task {
    fn now(&self) -> Duration {
        self.opening.clock.monotonic()
    }

    async fn run(mut self, mut inputs: Receiver<Input>) {
        loop {
            let left = self.next_tick.saturating_sub(self.now());
            match within(&self.opening.runtime, Some(left), inputs.recv()).await {
                None => self.tick(),
                Some(None) => return,
                Some(Some(first)) => {
                    let mut next = Some(first);
                    for _ in 0..TURN {
                        let Some(input) = next.take() else { break };
                        if let Input::Stop(done) = input {
                            return self.stop(&done);
                        }
                        self.take(input);
                        if let Poll::Ready(more) = inputs.try_recv() {
                            next = more;
                        }
                    }
                    next.into_iter().for_each(|input| self.take(input));
                    if self.next_tick <= self.now() {
                        self.tick();
                    }
                }
            }
            self.act();
        }
    }

    fn tick(&mut self) {
        let now = self.now();
        self.machine.tick(now);
        self.publish_pulses();
        self.shared.counters.store(Arc::new(*self.machine.counters()));
        // A tick that is late is not made up for.
        self.next_tick = (self.next_tick + self.interval).max(now);
    }

    fn take(&mut self, input: Input) {
        match input {
            Input::Message(from, bytes) => {
                let now = self.now();
                if let Err(error) = self.machine.receive_bytes(now, from, &bytes) {
                    tracing::debug!(%from, %error, "a message of gossip cannot be read");
                }
            }
            Input::Round { seeds, generation, timeout, to } => {
                let config = Config {
                    interval: SHADOW_INTERVAL,
                    shadow_timeout: timeout,
                    ..self.opening.config.clone()
                };
                match machine(&self.opening, config, generation, Vec::new(), &seeds) {
                    Ok(machine) => {
                        self.replace(machine);
                        self.waiting = Some(to);
                    }
                    Err(error) => tracing::error!(%error, "the seeds cannot be asked"),
                }
            }
            Input::Announce(announcement, to) => drop(to.try_send(self.announce(announcement))),
            Input::Greet(peers) => {
                let now = self.now();
                self.machine.greet(now, &peers);
            }
            Input::Look => {}
            Input::Stop(done) => self.stop(&done),
        }
    }

    fn replace(&mut self, (machine, interval): (Gossip, Duration)) {
        (self.machine, self.interval) = (machine, interval);
        self.next_tick = self.now();
    }

    /// Says who this node is, to all seeds at once.
    fn announce(&mut self, announcement: Announcement) -> Result<(), helenus_gossip::Error> {
        let Announcement { cluster_id, generation, seeds, values } = announcement;
        let cluster_id = ClusterId(u128::from_be_bytes(cluster_id));
        let config = Config { cluster_id: Some(cluster_id), ..self.opening.config.clone() };
        let mut next = machine(&self.opening, config, generation, values, &seeds)?;
        next.0.announce(cluster_id, Generation(generation))?;
        self.replace(next);
        self.is_announced = true;
        self.tick();
        self.machine.greet(self.now(), &seeds);
        Ok(())
    }

    fn stop(&mut self, done: &Sender<()>) {
        if let Err(error) = self.machine.stop(self.now()) {
            tracing::debug!(%error, "no goodbye");
        }
        self.send();
        // Who asked may have stopped waiting.
        let _ = done.try_send(());
    }

    /// What follows from what was taken: values are said, messages leave, the view is published.
    fn act(&mut self) {
        if self.is_announced {
            self.say();
            self.let_go();
        }
        for event in self.machine.take_events() {
            self.see(event);
        }
        self.send();
        let view = self.machine.view();
        if !self.shared.view.load().is_same(&view) {
            // Nobody is shown up with the silence of before.
            self.publish_pulses();
            self.shared.view.store(Arc::new(view));
            self.shared.moved.notify_all();
        }
    }

    fn publish_pulses(&self) {
        self.shared.pulses.store(Arc::new(self.machine.pulses()));
    }

    fn say(&mut self) {
        for (key, value) in std::mem::take(&mut *locked(&self.shared.to_say)) {
            if let Err(error) = self.machine.local_update(key, value) {
                tracing::warn!(%error, "gossip does not take what this node says of itself");
            }
        }
    }

    /// Takes members out that are gone, each as soon as it is down.
    fn let_go(&mut self) {
        let mut gone = locked(&self.shared.gone);
        let machine = &mut self.machine;
        gone.retain(|host| match machine.remove(*host) {
            Err(helenus_gossip::Error::NodeIsUp { .. }) => true,
            Ok(()) => false,
            Err(_) => {
                machine.quarantine(*host, Generation::MAX, QUARANTINE);
                false
            }
        });
    }

    fn see(&mut self, event: Event) {
        match event {
            Event::ShadowDone(report) => {
                if let Some(to) = self.waiting.take() {
                    drop(to.try_send(report));
                }
            }
            Event::Impersonated { generation } => self.fail(format!(
                "another process runs with this node's identity (its life {generation} began after \
                 ours): a data directory was copied; stop one of the two and start it with an \
                 empty directory"
            )),
            Event::RemovedOurselves => {
                tracing::info!("the other nodes say that this node is gone from the cluster");
                drop(self.shared.fatal.set(REMOVED.to_owned()));
                self.shared.moved.notify_all();
            }
            Event::OtherName { address, name } => self.stranger(address, &name),
            Event::Up(host) => tracing::info!(%host, "a node is up"),
            Event::Down(host) => tracing::info!(%host, "a node is down"),
            _ => {}
        }
    }

    fn stranger(&mut self, address: SocketAddr, name: &str) {
        let now = self.now();
        if self.told_of_stranger.is_some_and(|told| now.saturating_sub(told) < STRANGERS) {
            return;
        }
        self.told_of_stranger = Some(now);
        let ours = &self.opening.config.cluster_name;
        tracing::warn!(
            "the node at {address} belongs to a cluster named {name:?}, and this one to {ours:?}: they do \
             not talk with each other; if they should, set cluster_name to the same on both"
        );
    }

    fn fail(&self, why: String) {
        tracing::error!("{why}");
        // The first reason says most.
        drop(self.shared.fatal.set(why));
        self.shared.moved.notify_all();
    }

    fn send(&mut self) {
        for (address, message) in self.machine.take_outputs() {
            let mut bytes = Vec::new();
            message.encode(&mut bytes);
            let target = Target { address, host_id: self.host_at(address) };
            // What cannot be sent now is said again in the next round.
            drop(self.opening.internode.send(&target, Verb::Gossip, bytes.into()));
        }
    }

    /// Who is up at this address, as far as that is known.
    fn host_at(&self, address: SocketAddr) -> Option<[u8; 16]> {
        let view = self.shared.view.load();
        let node = view.nodes().find(|node| node.up && node.address == Some(address))?;
        Some(node.host.0.to_be_bytes())
    }
}
