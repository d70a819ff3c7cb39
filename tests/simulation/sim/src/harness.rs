//! A cluster of complete nodes on simulated machines, driven synchronously from a test.
//!
//! Nodes run only while a method of [`SimCluster`] advances simulated time. Methods panic when the
//! cluster does not reach the requested state, and a panic prints the end of the nodes' log.
//!
//! ```no_run
//! use cql_lite::wire::Consistency;
//! use helenus_sim::SimCluster;
//!
//! let cluster = SimCluster::new(1, 3).start_all();
//! cluster.create_keyspace("k", 3);
//! cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY)");
//! cluster.kill(2);
//! cluster.execute(0, "INSERT INTO k.t (a) VALUES (1)", Consistency::Quorum).unwrap();
//! cluster.start(2);
//! cluster.run_until("the hint is delivered", || {
//!     cluster.is_serving(2) && cluster.count_rows(2, "SELECT a FROM k.t", Consistency::One) == 1
//! });
//! ```

pub(crate) mod client;
mod files;
mod hardware;
mod injected_bug;
mod load;
pub(crate) mod log;
pub(crate) mod machine;
mod reorder;
mod shared_disk;

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cql_lite::wire::{Consistency, ErrorBody, QueryOptions, Rows};
use helenus_admin::protocol::{Request, Response, StartedTask, read_line};
use helenus_admin::{AdminSocket, Command, WaitTask};
use helenus_cluster::members::MemberState;
use helenus_jobs::task::TaskStatus;
use helenus_node::Node;
use helenus_node::config::Config;
use helenus_platform::clock::{Clock, ManualClock};
use helenus_platform::disk::{FaultyDisk, PowerLossOptions};
use helenus_platform::net::{Latency, Network, SimNetwork, write_all};
use helenus_platform::random::{Random, SeededRandom};
use helenus_platform::runtime::{Runtime, SimRuntime};
use helenus_storage::BlockLayout;
use serde_json::Value;
use tracing::subscriber::DefaultGuard;

pub use client::Client;
pub use files::{files, files_containing, read_file};
pub use hardware::DiskImage;
pub use injected_bug::InjectedBug;
use log::EventLog;
pub use machine::Machine;

/// 2026-01-01, in microseconds since the Unix epoch.
const START_MICROS: i64 = 1_767_225_600_000_000;
/// Poll count after which a future is considered stuck.
pub(crate) const POLLS_MAX: u64 = 50_000_000;
/// Simulated time allowed for a condition or a statement.
const TIMEOUT: Duration = Duration::from_secs(120);
const CONDITION_POLL_INTERVAL: Duration = Duration::from_millis(20);
const ADMIN_RESPONSE_BYTES_MAX: usize = 16 << 20;
/// Number of log lines printed on a panic.
const LOG_TAIL_LINES: usize = 40;

/// Draws a node's block layout, so that replicas hold the same rows in different formats.
///
/// It has its own random stream, and leaves the seed's other draws unchanged.
#[must_use]
pub fn draw_block_layout(seed: u64, node: usize) -> BlockLayout {
    let random = SeededRandom::new(seed ^ 0xb1_0c ^ ((node as u64) << 48));
    match random.below(4) {
        0 => BlockLayout::Rows,
        1 => BlockLayout::Adaptive,
        _ => BlockLayout::Columns,
    }
}

/// Simulated machines that share a clock, a scheduler and a network, all derived from one seed.
pub struct SimCluster {
    /// The true time. Each machine's clock may be skewed against it.
    pub clock: Arc<ManualClock>,
    /// The scheduler of every task in the cluster.
    pub runtime: SimRuntime,
    /// The network between machines.
    pub network: SimNetwork,
    /// Randomness for the test's own choices.
    pub random: SeededRandom,
    /// The machines, indexed by node number.
    pub machines: Vec<Machine>,
    pub(crate) log: EventLog,
    _log_guard: DefaultGuard,
}

impl SimCluster {
    /// Creates `machines` stopped machines with empty disks, each of which lists all as seeds.
    #[must_use]
    pub fn new(seed: u64, machines: usize) -> Self {
        let random = SeededRandom::new(seed);
        let clock = Arc::new(ManualClock::new(START_MICROS));
        let runtime = SimRuntime::new(random.next_u64(), clock.clone());
        let network = SimNetwork::new(random.next_u64(), Arc::new(runtime.clone()), clock.clone());
        let seeds: Vec<String> = (0..machines).map(|node| machine::ip(node).to_string()).collect();
        let machine =
            |number| Machine::new(number, seeds.clone(), &clock, &runtime, &network, &random);
        let machines = (0..machines).map(machine).collect();
        let log = EventLog::new(runtime.clone(), clock.clone());
        let _log_guard = tracing::subscriber::set_default(log.clone());
        SimCluster { clock, runtime, network, random, machines, log, _log_guard }
    }

    /// Adjusts the configuration of each node, given its number.
    #[must_use]
    pub fn configure(mut self, mut configure: impl FnMut(usize, &mut Config)) -> Self {
        for machine in &mut self.machines {
            configure(machine.number, &mut machine.config);
        }
        self
    }

    /// Starts all nodes and waits until each sees all as normal.
    #[must_use]
    #[track_caller]
    pub fn start_all(self) -> Self {
        self.nodes().for_each(|node| self.start(node));
        self.await_serving(self.nodes());
        self.run_until("all nodes are normal", || {
            self.nodes().all(|node| self.normal_member_count(node) == self.machines.len())
        });
        self
    }

    /// Returns the numbers of all machines.
    #[must_use]
    pub fn nodes(&self) -> std::ops::Range<usize> {
        0..self.machines.len()
    }

    /// Returns a serving node.
    #[must_use]
    #[track_caller]
    pub fn node(&self, node: usize) -> Node {
        let Some(serving_node) = self.machines[node].node() else {
            panic!("node {node} is not serving")
        };
        serving_node
    }

    /// Returns the address of a machine.
    #[must_use]
    pub fn ip(&self, node: usize) -> IpAddr {
        self.machines[node].ip()
    }

    /// Returns the disk of a machine, for injecting faults.
    #[must_use]
    pub fn disk(&self, node: usize) -> &FaultyDisk {
        &self.machines[node].disk
    }

    /// Starts a node in the background.
    pub fn start(&self, node: usize) {
        self.machines[node].start();
    }

    /// Replaces the seed list of a node and starts it in the background.
    pub fn start_with_seeds(&mut self, node: usize, seeds: &[usize]) {
        let seeds = seeds.iter().map(|seed| self.ip(*seed).to_string()).collect();
        self.machines[node].config.cluster.seeds = seeds;
        self.start(node);
    }

    /// Shuts a node down cleanly.
    #[track_caller]
    pub fn stop(&self, node: usize) {
        if let Err(error) = self.block_on(self.machines[node].shut_down()) {
            panic!("node {node} failed to shut down: {error}");
        }
        self.crash(node);
    }

    /// Kills a node's process, like `kill -9`. Unsynced writes survive in the page cache.
    pub fn kill(&self, node: usize) {
        self.machines[node].kill();
    }

    /// Kills a node's process and discards its unsynced writes.
    pub fn crash(&self, node: usize) {
        self.crash_with(node, PowerLossOptions::default());
    }

    /// Like [`Self::crash`], but unsynced writes may survive in part, as `options` specifies.
    pub fn crash_with(&self, node: usize, options: PowerLossOptions) {
        self.machines[node].crash(options);
    }

    /// Crashes a node if it is running, starts it and waits until it serves clients.
    #[track_caller]
    pub fn restart(&self, node: usize) {
        self.crash(node);
        self.start(node);
        self.await_serving([node]);
    }

    /// Crashes a node and replaces its disk with an empty one.
    pub fn wipe(&mut self, node: usize) {
        self.crash(node);
        self.machines[node].disk = FaultyDisk::new(self.random.next_u64());
    }

    /// Blocks traffic from one node to another. The reverse direction is unaffected.
    pub fn partition_one_way(&self, from: usize, to: usize) {
        self.network.block_link(self.ip(from), self.ip(to));
    }

    /// Blocks all traffic between the given nodes and the others.
    pub fn partition(&self, nodes: &[usize]) {
        let ips = |is_inside: bool| -> Vec<IpAddr> {
            let side = self.nodes().filter(|node| nodes.contains(node) == is_inside);
            side.map(|node| self.ip(node)).collect()
        };
        self.network.partition(&ips(true), &ips(false));
    }

    /// Removes all network partitions.
    pub fn heal(&self) {
        self.network.heal_all();
    }

    /// Sets the latency between two nodes, in both directions.
    pub fn set_latency(&self, first: usize, second: usize, latency: Latency) {
        self.network.set_link_latency(self.ip(first), self.ip(second), latency);
        self.network.set_link_latency(self.ip(second), self.ip(first), latency);
    }

    /// Returns the monotonic simulated time.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.clock.monotonic()
    }

    /// Calls `run` and returns its result and the simulated time that it took.
    pub fn timed<T>(&self, run: impl FnOnce() -> T) -> (T, Duration) {
        let start = self.now();
        let result = run();
        (result, self.now() - start)
    }

    /// Runs the cluster for at least `duration`.
    pub fn run_for(&self, duration: Duration) {
        self.runtime.run_for(duration);
    }

    /// Runs the cluster until `condition` holds, for at most two simulated minutes.
    #[track_caller]
    pub fn run_until(&self, description: &str, mut condition: impl FnMut() -> bool) {
        let deadline = self.now() + TIMEOUT;
        while !condition() {
            let step_start = self.now();
            self.run_for(CONDITION_POLL_INTERVAL);
            assert!(
                step_start < self.now() && step_start < deadline,
                "timed out waiting until {description}"
            );
        }
    }

    /// Runs the cluster until `future` completes.
    #[track_caller]
    pub fn block_on<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> T {
        match self.runtime.block_on(POLLS_MAX, future) {
            Ok(value) => value,
            Err(stalled) => panic!("{stalled}"),
        }
    }

    /// Runs `future` in the background and returns a cell that receives its result.
    pub fn spawn<T: Send + Sync + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> Arc<OnceLock<T>> {
        let result = Arc::new(OnceLock::new());
        let cell = result.clone();
        self.runtime.spawn("test", Box::pin(async move { drop(cell.set(future.await)) }));
        result
    }

    /// Returns a function that identifies the node whose task is running, for use in fault hooks.
    pub fn current_node(&self) -> impl Fn() -> Option<usize> + use<> {
        let runtime = self.runtime.clone();
        move || runtime.current_group_name()?.strip_prefix("node ")?.parse().ok()
    }

    /// Returns whether a node serves clients. Panics if it failed to start or stopped unexpectedly.
    #[must_use]
    #[track_caller]
    pub fn is_serving(&self, node: usize) -> bool {
        if let Some(reason) = self.machines[node].failure() {
            panic!("node {node}: {reason}");
        }
        self.machines[node].node().is_some()
    }

    /// Waits until the given nodes serve clients.
    #[track_caller]
    pub fn await_serving(&self, nodes: impl IntoIterator<Item = usize>) {
        for node in nodes {
            self.run_until(&format!("node {node} serves"), || self.is_serving(node));
        }
    }

    /// Waits until a node fails to start or stops unexpectedly, and returns the reason.
    #[track_caller]
    pub fn await_failure(&self, node: usize) -> String {
        let machine = &self.machines[node];
        self.run_until(&format!("node {node} fails"), || machine.failure().is_some());
        let reason = machine.failure().unwrap_or_default();
        machine.kill();
        reason
    }

    /// Waits until a node stops because it is no longer a member, and cuts its power. It can then
    /// be started again.
    #[track_caller]
    pub fn await_left(&self, node: usize) {
        let machine = &self.machines[node];
        self.run_until(&format!("node {node} has left"), || {
            machine.has_left() || machine.failure().is_some()
        });
        if let Some(reason) = machine.failure() {
            assert!(reason.contains("has left"), "node {node}: {reason}");
        }
        self.restore_disk(node, &self.save_disk(node));
    }

    /// Returns the messages that a node has logged.
    #[must_use]
    pub fn logged_by(&self, node: usize) -> Vec<String> {
        let prefix = format!(" node {node} ");
        self.log.lines().into_iter().filter(|line| line.contains(&prefix)).collect()
    }

    /// Waits until a node has logged a message that contains `text`, possibly before this call.
    #[track_caller]
    pub fn await_log(&self, node: usize, text: &str) {
        let prefix = format!(" node {node} ");
        self.run_until(&format!("node {node} logs '{text}'"), || {
            self.log.lines().iter().any(|line| line.contains(&prefix) && line.contains(text))
        });
    }

    /// Returns the number of normal members in a node's metadata.
    #[must_use]
    pub fn normal_member_count(&self, node: usize) -> usize {
        let state = self.node(node).metadata().state();
        state.members.active().filter(|member| member.state == MemberState::Normal).count()
    }

    /// Returns the `(observer, peer)` pairs in which the observer considers the peer down. All
    /// nodes must be serving.
    #[must_use]
    pub fn pairs_seen_down(&self) -> Vec<(usize, usize)> {
        let pairs = self.nodes().flat_map(|node| self.nodes().map(move |peer| (node, peer)));
        let is_up = |&(observer, peer): &(usize, usize)| {
            self.node(observer)
                .managed()
                .membership
                .liveness
                .is_up(&self.node(peer).identity().host_id)
        };
        pairs.filter(|pair| !is_up(pair)).collect()
    }

    /// Waits until all nodes serve clients and consider each other up.
    #[track_caller]
    pub fn await_all_up(&self) {
        self.await_serving(self.nodes());
        self.run_until("all nodes see each other up", || self.pairs_seen_down().is_empty());
    }

    /// Opens a client connection from a node's own machine, for use in a background task.
    #[must_use]
    #[track_caller]
    pub fn connect(&self, node: usize) -> Client {
        let (host, runtime) = (self.network.host(self.ip(node)), Arc::new(self.runtime.clone()));
        let address = self.machines[node].address();
        match self.block_on(async move { Client::connect(&host, runtime, address).await }) {
            Ok(client) => client.with_timeout(TIMEOUT),
            Err(error) => panic!("cannot connect to node {node}: {error}"),
        }
    }

    /// Executes a statement on a node. The client runs on the node's machine, so partitions do not
    /// affect it.
    ///
    /// # Errors
    ///
    /// Returns the node's error response.
    #[track_caller]
    pub fn execute(
        &self,
        node: usize,
        cql: &str,
        consistency: Consistency,
    ) -> Result<Rows, ErrorBody> {
        self.execute_with(node, cql, QueryOptions { consistency, ..QueryOptions::default() })
    }

    /// Like [`Self::execute`], with options for paging, time and the keyspace.
    ///
    /// # Errors
    ///
    /// Returns the node's error response.
    #[track_caller]
    pub fn execute_with(
        &self,
        node: usize,
        cql: &str,
        options: QueryOptions<'_>,
    ) -> Result<Rows, ErrorBody> {
        let machine = &self.machines[node];
        let open = machine.client.take().take_if(|client| !client.is_closed());
        let mut client = open.unwrap_or_else(|| self.connect(node));
        let text = cql.to_owned();
        // The client runs as a task, which cannot borrow from the caller.
        let QueryOptions {
            consistency,
            serial_consistency,
            page_size,
            timestamp,
            now_in_seconds,
            ..
        } = options;
        let paging_state = options.paging_state.map(<[u8]>::to_vec);
        let keyspace = options.keyspace.map(str::to_owned);
        let result = self.block_on(async move {
            let options = QueryOptions {
                consistency,
                serial_consistency,
                page_size,
                timestamp,
                now_in_seconds,
                paging_state: paging_state.as_deref(),
                keyspace: keyspace.as_deref(),
                ..QueryOptions::default()
            };
            let response = client.execute(&text, options).await?;
            Ok::<_, String>((client, response))
        });
        match result {
            Ok((client, response)) => {
                machine.client.set(Some(client));
                response
            }
            Err(error) => panic!("no response from node {node} to {cql:.80}: {error}"),
        }
    }

    /// Executes a query that must succeed and returns the number of rows.
    #[must_use]
    #[track_caller]
    pub fn count_rows(&self, node: usize, cql: &str, consistency: Consistency) -> usize {
        match self.execute(node, cql, consistency) {
            Ok(rows) => rows.len(),
            Err(error) => panic!("{cql:.80} failed on node {node}: {error:?}"),
        }
    }

    /// Executes a schema change that must succeed on node 0.
    #[track_caller]
    pub fn ddl(&self, cql: &str) {
        if let Err(error) = self.execute(0, cql, Consistency::One) {
            panic!("{cql} failed: {error:?}");
        }
    }

    /// Creates a keyspace with `SimpleStrategy`.
    #[track_caller]
    pub fn create_keyspace(&self, name: &str, replication_factor: usize) {
        self.ddl(&format!(
            "CREATE KEYSPACE {name} WITH replication = \
             {{'class': 'SimpleStrategy', 'replication_factor': {replication_factor}}}"
        ));
    }

    /// Runs an admin command on a node and returns its result, or that of the task it starts.
    ///
    /// # Errors
    ///
    /// Returns the node's error message.
    #[track_caller]
    pub fn admin(&self, node: usize, command: impl Command) -> Result<Value, String> {
        self.block_on(self.admin_request(node, command.into()))
    }

    /// Like [`Self::admin`], but returns a future that can run in the background.
    #[track_caller]
    pub fn admin_request(
        &self,
        node: usize,
        command: Request,
    ) -> impl Future<Output = Result<Value, String>> + Send + use<> {
        self.send_admin_command(node, command, true)
    }

    /// Like [`Self::admin`], but does not wait for the task that the command starts.
    ///
    /// # Errors
    ///
    /// Returns the node's error message.
    #[track_caller]
    pub fn admin_detached(&self, node: usize, command: impl Command) -> Result<Value, String> {
        self.block_on(self.send_admin_command(node, command.into(), false))
    }

    #[track_caller]
    fn send_admin_command(
        &self,
        node: usize,
        mut command: Request,
        follows_task: bool,
    ) -> impl Future<Output = Result<Value, String>> + Send + use<> {
        let (host, address) = (self.network.host(self.ip(node)), SocketAddr::new(self.ip(node), 0));
        let node = self.node(node);
        let exchange = async move {
            // The simulated network has no Unix sockets, so each command gets a loopback port.
            let listener = host.bind(address).await?;
            let address = listener.local_addr()?;
            let _socket = AdminSocket::start(&node, |_| Ok(listener))?;
            let mut task = None;
            loop {
                let mut stream = host.connect(address).await?;
                let mut request = command.encode();
                request.push(b'\n');
                write_all(&mut *stream, &request).await?;
                let line = read_line(&mut *stream, ADMIN_RESPONSE_BYTES_MAX).await?;
                let Response { result, error, .. } = serde_json::from_slice(&line)?;
                let result = result.unwrap_or_default();
                if let Some(error) = error {
                    return Ok::<_, std::io::Error>(Err(error));
                }
                let id = match task {
                    None => match StartedTask::from_result(&result).filter(|_| follows_task) {
                        Some(started) => *task.insert(started.task),
                        None => return Ok(Ok(result)),
                    },
                    Some(id) => {
                        match serde_json::from_value::<TaskStatus>(result)?.into_outcome() {
                            Some(outcome) => return Ok(outcome),
                            None => id,
                        }
                    }
                };
                command = WaitTask { id, timeout_millis: 10_000 }.into();
            }
        };
        async move { exchange.await.map_err(|error| error.to_string())? }
    }
}

impl Drop for SimCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let lines = self.log.lines();
            let tail = lines.iter().skip(lines.len().saturating_sub(LOG_TAIL_LINES));
            tail.for_each(|line| println!("{line}"));
        } else {
            // Tasks and the runtime refer to each other.
            self.runtime.kill();
            for machine in &self.machines {
                if let Some(violation) = machine.blocking_io.violation() {
                    panic!("node {}: {violation}", machine.number);
                }
            }
        }
    }
}
