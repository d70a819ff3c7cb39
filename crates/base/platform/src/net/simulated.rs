//! A simulated cluster network. Each host has an IP address and its own [`Network`] handle. It
//! models latency, one-way and two-way partitions, connection resets and host crashes, with all
//! randomness derived from one seed.
//!
//! It follows TCP wherever callers can observe the difference:
//! - Bytes arrive intact and in order, each write after a delay sampled from the link's
//!   [`Latency`].
//! - A blocked link loses no data, which arrives after the link heals. Meanwhile the writer fills
//!   its buffer and blocks without an error.
//! - A connect over a blocked link retries after 1, 2, 4, … seconds and fails after
//!   [`CONNECT_TIMEOUT`].
//! - Closing a connection with unread bytes, or writing after the peer has closed, resets it. So
//!   does [`SimNetwork::kill`], as the kernel does when a process dies. To simulate a silent power
//!   loss, call [`SimNetwork::isolate`] before killing the host.

mod connection;
mod stream;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use self::connection::{Connection, Side, host_killed_error};
use self::stream::SimStream;
use super::{Listener, Network, Stream};
use crate::clock::Clock;
use crate::random::{Random, SeededRandom};
use crate::runtime::{BoxFuture, Runtime};

/// Time after which a connect over a blocked link fails.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(127);
/// Delay before the first connect retry.
const CONNECT_RETRY: Duration = Duration::from_secs(1);
/// Maximum number of connections waiting to be accepted.
const BACKLOG_MAX: usize = 128;
const EPHEMERAL_PORT_MIN: u16 = 32_768;

/// A link's latency distribution: uniform, with occasional spikes.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Latency {
    /// The minimum latency.
    pub min: Duration,
    /// The maximum latency without a spike.
    pub max: Duration,
    /// The probability that a write sees a spike, from 0 to 1.
    pub spike_probability: f64,
    /// The maximum extra latency of a spike.
    pub spike_max: Duration,
}

impl Default for Latency {
    /// Latency within a data center: 50 to 300 microseconds, without spikes.
    fn default() -> Self {
        Latency {
            min: Duration::from_micros(50),
            max: Duration::from_micros(300),
            spike_probability: 0.0,
            spike_max: Duration::ZERO,
        }
    }
}

impl Latency {
    fn sample(&self, random: &dyn Random) -> Duration {
        let random_up_to = |max: Duration| {
            let nanos = u64::try_from(max.as_nanos()).unwrap_or(u64::MAX);
            Duration::from_nanos(random.below(nanos.saturating_add(1)))
        };
        let base = self.min + random_up_to(self.max.saturating_sub(self.min));
        if self.spike_probability > 0.0 && random.next_bool(self.spike_probability) {
            return base + random_up_to(self.spike_max);
        }
        base
    }
}

/// A directed link from one host to another.
type Direction = (IpAddr, IpAddr);

#[derive(Default)]
struct Host {
    /// Incremented on every kill, which invalidates handles from earlier generations.
    generation: u64,
    last_port: u16,
}

struct Backlog {
    /// Each with the address of its client.
    pending: VecDeque<(SimStream, SocketAddr)>,
    acceptor: Option<Waker>,
    /// Distinguishes successive listeners on the same address.
    id: u64,
}

struct NetworkState {
    latency: Latency,
    link_latency: BTreeMap<Direction, Latency>,
    /// The blocked links and the time at which each was blocked.
    blocked_links: BTreeMap<Direction, Duration>,
    hosts: BTreeMap<IpAddr, Host>,
    names: BTreeMap<String, Vec<IpAddr>>,
    /// The host to which each virtual address leads.
    virtual_addresses: BTreeMap<IpAddr, IpAddr>,
    allows_nonlocal_bind: bool,
    listeners: BTreeMap<SocketAddr, Backlog>,
    connections: BTreeMap<u64, Connection>,
    last_id: u64,
    random: SeededRandom,
}

impl NetworkState {
    fn delay(&self, direction: Direction) -> Duration {
        self.link_latency.get(&direction).unwrap_or(&self.latency).sample(&self.random)
    }

    #[expect(clippy::expect_used, reason = "it is removed after both of its streams")]
    fn connection(&mut self, id: u64) -> &mut Connection {
        self.connections.get_mut(&id).expect("a stream has a connection")
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn ephemeral_port(&mut self, ip: IpAddr) -> u16 {
        let host = self.hosts.entry(ip).or_default();
        host.last_port = host.last_port.wrapping_add(1) % EPHEMERAL_PORT_MIN;
        EPHEMERAL_PORT_MIN + host.last_port
    }

    /// Heals a link and retransmits the data that was in flight when it was blocked.
    fn heal(&mut self, direction: Direction, now: Duration, wakers: &mut Vec<Waker>) {
        let Some(blocked_at) = self.blocked_links.remove(&direction) else { return };
        let latency = *self.link_latency.get(&direction).unwrap_or(&self.latency);
        for connection in self.connections.values_mut() {
            for side in [Side::Client, Side::Server] {
                if connection.direction(side) == direction {
                    let redeliver_at = now + latency.sample(&self.random);
                    connection.retransmit(side, blocked_at, redeliver_at, wakers);
                }
            }
        }
    }
}

struct Shared {
    state: Mutex<NetworkState>,
    runtime: Arc<dyn Runtime>,
    clock: Arc<dyn Clock>,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, NetworkState> {
        self.state.lock()
    }

    /// Mutates the state, then wakes the affected tasks outside the lock.
    fn update<T>(
        &self,
        update: impl FnOnce(&mut NetworkState, Duration, &mut Vec<Waker>) -> T,
    ) -> T {
        let now = self.clock.monotonic();
        let mut wakers = Vec::new();
        let result = update(&mut self.lock(), now, &mut wakers);
        wakers.into_iter().for_each(Waker::wake);
        result
    }
}

/// A simulated network. Clones share their state.
#[derive(Clone)]
pub struct SimNetwork {
    shared: Arc<Shared>,
}

impl SimNetwork {
    /// Creates a network without hosts that uses `runtime` for timers.
    #[must_use]
    pub fn new(seed: u64, runtime: Arc<dyn Runtime>, clock: Arc<dyn Clock>) -> Self {
        let state = NetworkState {
            latency: Latency::default(),
            link_latency: BTreeMap::new(),
            blocked_links: BTreeMap::new(),
            hosts: BTreeMap::new(),
            names: BTreeMap::new(),
            virtual_addresses: BTreeMap::new(),
            allows_nonlocal_bind: false,
            listeners: BTreeMap::new(),
            connections: BTreeMap::new(),
            last_id: 0,
            random: SeededRandom::new(seed),
        };
        SimNetwork { shared: Arc::new(Shared { state: Mutex::new(state), runtime, clock }) }
    }

    /// Returns the network handle of the host at `ip`, valid until the host is killed.
    #[must_use]
    pub fn host(&self, ip: IpAddr) -> SimHost {
        let generation = self.shared.lock().hosts.entry(ip).or_default().generation;
        SimHost { shared: self.shared.clone(), ip, generation }
    }

    /// Sets the latency of all links that have no override.
    pub fn set_latency(&self, latency: Latency) {
        self.shared.lock().latency = latency;
    }

    /// Overrides the latency of the directed link from `from` to `to`.
    pub fn set_link_latency(&self, from: IpAddr, to: IpAddr, latency: Latency) {
        self.shared.lock().link_latency.insert((from, to), latency);
    }

    /// Blocks traffic from `from` to `to`. The reverse direction is unaffected.
    pub fn block_link(&self, from: IpAddr, to: IpAddr) {
        self.shared.update(|state, now, _| *state.blocked_links.entry((from, to)).or_insert(now));
    }

    /// Undoes [`SimNetwork::block_link`].
    pub fn heal(&self, from: IpAddr, to: IpAddr) {
        self.shared.update(|state, now, wakers| state.heal((from, to), now, wakers));
    }

    /// Blocks all traffic between the hosts in `left` and those in `right`.
    pub fn partition(&self, left: &[IpAddr], right: &[IpAddr]) {
        for (first, second) in left.iter().flat_map(|l| right.iter().map(move |r| (*l, *r))) {
            self.block_link(first, second);
            self.block_link(second, first);
        }
    }

    /// Blocks all traffic between this host and every existing host.
    pub fn isolate(&self, ip: IpAddr) {
        let peers: Vec<IpAddr> = self.shared.lock().hosts.keys().copied().collect();
        let peers: Vec<IpAddr> = peers.into_iter().filter(|peer| *peer != ip).collect();
        self.partition(&[ip], &peers);
    }

    /// Heals every link.
    pub fn heal_all(&self) {
        self.shared.update(|state, now, wakers| {
            let directions: Vec<Direction> = state.blocked_links.keys().copied().collect();
            for direction in directions {
                state.heal(direction, now, wakers);
            }
        });
    }

    /// Resets every connection between the two hosts. Both sides observe it immediately.
    pub fn reset(&self, first: IpAddr, second: IpAddr) {
        self.shared.update(|state, _, wakers| {
            for connection in state.connections.values_mut() {
                let direction = connection.direction(Side::Client);
                if direction == (first, second) || direction == (second, first) {
                    connection.reset_now(wakers);
                }
            }
        });
    }

    /// Closes all sockets of the host, as the kernel does when a process dies. Its existing handles
    /// fail, and its peers receive a reset. Call [`SimNetwork::host`] for a new handle.
    pub fn kill(&self, ip: IpAddr) {
        let unaccepted = self.shared.update(|state, now, wakers| {
            state.hosts.entry(ip).or_default().generation += 1;
            let mut unaccepted = Vec::new();
            for (_, backlog) in state.listeners.extract_if(.., |address, _| address.ip() == ip) {
                wakers.extend(backlog.acceptor);
                unaccepted.extend(backlog.pending);
            }
            let NetworkState { connections, latency, link_latency, random, .. } = state;
            for connection in connections.values_mut() {
                for side in connection.sides_on(ip) {
                    let direction = connection.direction(side);
                    let delay = link_latency.get(&direction).unwrap_or(latency).sample(random);
                    connection.kill(side, now + delay, wakers);
                }
            }
            unaccepted
        });
        // Drop outside the lock, which their destructors take.
        drop(unaccepted);
    }

    /// Returns the number of connections, including half-closed ones.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.shared.lock().connections.len()
    }

    /// Makes the host name `name` resolve to `addresses`.
    pub fn set_name(&self, name: &str, addresses: &[IpAddr]) {
        self.shared.lock().names.insert(name.to_owned(), addresses.to_vec());
    }

    /// Forwards new connections for `address`, which no interface has, to `host`, as NAT does.
    pub fn set_virtual_address(&self, address: IpAddr, host: IpAddr) {
        self.shared.lock().virtual_addresses.insert(address, host);
    }

    /// Lets every host bind any address, as Linux's `ip_nonlocal_bind` does. Such a listener
    /// receives no connections.
    pub fn allow_nonlocal_bind(&self) {
        self.shared.lock().allows_nonlocal_bind = true;
    }
}

/// One host's handle to a [`SimNetwork`].
#[derive(Clone)]
pub struct SimHost {
    shared: Arc<Shared>,
    ip: IpAddr,
    generation: u64,
}

impl SimHost {
    fn check_alive(&self) -> io::Result<()> {
        let generation = self.shared.lock().hosts[&self.ip].generation;
        if generation == self.generation { Ok(()) } else { Err(host_killed_error()) }
    }

    /// Adds a connection to the listener's backlog and returns the client side.
    fn open(&self, address: SocketAddr) -> io::Result<SimStream> {
        self.shared.update(|state, _, wakers| {
            let has_capacity =
                state.listeners.get(&address).is_some_and(|b| b.pending.len() < BACKLOG_MAX);
            if !has_capacity {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            let from = SocketAddr::new(self.ip, state.ephemeral_port(self.ip));
            let id = state.next_id();
            state.connections.insert(id, Connection::new(from, address));
            let stream = |side| SimStream { shared: self.shared.clone(), id, side, timer: None };
            if let Some(backlog) = state.listeners.get_mut(&address) {
                backlog.pending.push_back((stream(Side::Server), from));
                wakers.extend(backlog.acceptor.take());
            }
            Ok(stream(Side::Client))
        })
    }

    async fn connect_to(&self, mut address: SocketAddr) -> io::Result<Box<dyn Stream>> {
        if let Some(host) = self.shared.lock().virtual_addresses.get(&address.ip()) {
            address.set_ip(*host);
        }
        let outbound = (self.ip, address.ip());
        let inbound = (address.ip(), self.ip);
        let deadline = self.shared.clock.monotonic() + CONNECT_TIMEOUT;
        let mut backoff = CONNECT_RETRY;
        loop {
            self.check_alive()?;
            let delays = {
                let state = self.shared.lock();
                let is_blocked = state.blocked_links.contains_key(&outbound)
                    || state.blocked_links.contains_key(&inbound);
                (!is_blocked).then(|| (state.delay(outbound), state.delay(inbound)))
            };
            if let Some((outbound_delay, inbound_delay)) = delays {
                self.shared.runtime.sleep(outbound_delay).await;
                let open_result = self.open(address);
                self.shared.runtime.sleep(inbound_delay).await;
                self.check_alive()?;
                return open_result.map(|stream| Box::new(stream) as Box<dyn Stream>);
            }
            if self.shared.clock.monotonic() + backoff > deadline {
                return Err(io::ErrorKind::TimedOut.into());
            }
            self.shared.runtime.sleep(backoff).await;
            backoff *= 2;
        }
    }
}

impl Network for SimHost {
    fn bind(&self, mut address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            self.check_alive()?;
            if address.ip().is_unspecified() {
                address.set_ip(self.ip);
            }
            let mut state = self.shared.lock();
            if address.ip() != self.ip {
                if !state.allows_nonlocal_bind {
                    return Err(io::ErrorKind::AddrNotAvailable.into());
                }
                address = SocketAddr::new(self.ip, 0);
            }
            if address.port() == 0 {
                address.set_port(state.ephemeral_port(self.ip));
            }
            if state.listeners.contains_key(&address) {
                return Err(io::ErrorKind::AddrInUse.into());
            }
            let id = state.next_id();
            let backlog = Backlog { pending: VecDeque::new(), acceptor: None, id };
            state.listeners.insert(address, backlog);
            Ok(Box::new(SimListener { host: self.clone(), address, id }) as Box<dyn Listener>)
        })
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        Box::pin(self.connect_to(address))
    }

    fn resolve(&self, host: String) -> BoxFuture<'_, io::Result<Vec<IpAddr>>> {
        let addresses = match host.parse() {
            Ok(ip) => Some(vec![ip]),
            Err(_) => self.shared.lock().names.get(&host).cloned(),
        };
        Box::pin(std::future::ready(addresses.ok_or(io::ErrorKind::NotFound.into())))
    }

    fn has_address(&self, ip: IpAddr) -> bool {
        ip == self.ip
    }
}

struct SimListener {
    host: SimHost,
    address: SocketAddr,
    id: u64,
}

impl Listener for SimListener {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    fn poll_accept(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<(Box<dyn Stream>, SocketAddr)>> {
        let mut state = self.host.shared.lock();
        let Some(backlog) = state.listeners.get_mut(&self.address).filter(|b| b.id == self.id)
        else {
            return Poll::Ready(Err(host_killed_error()));
        };
        match backlog.pending.pop_front() {
            Some((stream, from)) => Poll::Ready(Ok((Box::new(stream), from))),
            None => {
                backlog.acceptor = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }
}

impl Drop for SimListener {
    fn drop(&mut self) {
        let backlog = {
            let mut state = self.host.shared.lock();
            let is_current = state.listeners.get(&self.address).is_some_and(|b| b.id == self.id);
            if is_current { state.listeners.remove(&self.address) } else { None }
        };
        drop(backlog);
    }
}
