//! A simulated machine: its disk, address and clock, and the lifecycle of its node.

use std::cell::{Cell, RefCell};
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use helenus_admin::{Decommission, serve_remote};
use helenus_cluster::members::FEATURE_LEVEL;
use helenus_node::config::Config;
use helenus_node::{Node, Platform, Server, ShutdownReason};
use helenus_platform::clock::{Clock, ManualClock};
use helenus_platform::disk::{Disk, FaultyDisk, PowerLossOptions};
use helenus_platform::net::{Network, SimNetwork};
use helenus_platform::random::{Random, SeededRandom};
use helenus_platform::runtime::{SimGroup, SimRuntime};
use parking_lot::Mutex;

use super::client::{Client, run_with_timeout};
use super::injected_bug::{BuggyDisk, InjectedBug};
use super::reorder::{Reordering, ReorderingNetwork};
use super::shared_disk::MountedDisk;
use crate::blocking_io::BlockingIoCheck;
use crate::workload::locked;

const CQL_PORT: u16 = 9042;
const INTERNODE_PORT: u16 = 7000;
/// Time for a healthy coordinator to persist a hint: the 2 s write timeout, the 1 s flush
/// interval and a margin.
const HINT_PERSIST_TIME: Duration = Duration::from_secs(4);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);
const DECOMMISSION_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Fragment of the startup error of a decommissioned node.
pub(crate) const DECOMMISSIONED_ERROR: &str = "has left its cluster";

/// Lifecycle state of a machine's node.
#[derive(Default)]
enum NodeStatus {
    #[default]
    Down,
    /// The machine has not been powered on yet, or was destroyed.
    Absent,
    Starting,
    /// The node and its listener.
    Serving(Node, Arc<Server>),
    /// Shutting down cleanly.
    Stopping,
    /// Shut down by [`Machine::restart_cleanly`].
    Stopped,
    /// Decommissioned and stopped.
    Left,
    /// The node failed to start or stopped unexpectedly.
    Failed(String),
}

/// Node status shared between the harness and the node's task.
type SharedStatus = Arc<Mutex<NodeStatus>>;

/// A read-only handle to a machine's node.
#[derive(Clone)]
pub(crate) struct NodeHandle {
    status: SharedStatus,
    /// The address for clients.
    pub(crate) address: SocketAddr,
}

impl NodeHandle {
    /// Returns the node if it is serving.
    pub(crate) fn node(&self) -> Option<Node> {
        serving_node(&self.status)
    }

    /// Returns whether the node is starting. It responds to peers before it serves clients.
    pub(crate) fn is_starting(&self) -> bool {
        matches!(*locked(&self.status), NodeStatus::Starting)
    }

    /// Returns whether the machine is a cluster member or is joining.
    pub(crate) fn is_member(&self) -> bool {
        is_member(&self.status)
    }
}

/// A simulated machine that runs one node.
pub struct Machine {
    /// The configuration for the next start.
    pub config: Config,
    /// The disk, which may be replaced while the node is down.
    pub disk: FaultyDisk,
    /// The file system to mount at `/shared` from the next start.
    pub shared_disk: Option<Arc<dyn Disk>>,
    /// The bytes that a node with a shared disk has read from read-only files, on either disk.
    pub bytes_read: Arc<AtomicU64>,
    /// The node's tasks and clock, for pauses, slow disks and clock skew.
    pub group: SimGroup,
    /// The feature level of the binary for the next start.
    pub binary_level: Cell<u32>,
    pub(crate) number: usize,
    /// The furthest that its wall clock has been ahead at a start, in microseconds.
    pub(crate) start_lead_max: Cell<i64>,
    pub(crate) injected_bug: Option<InjectedBug>,
    /// The harness's idle connection to the node.
    pub(crate) client: Cell<Option<Client>>,
    pub(super) blocking_io: BlockingIoCheck,
    network: SimNetwork,
    random: SeededRandom,
    status: SharedStatus,
    /// Whether a decommission was requested.
    should_leave: Arc<AtomicBool>,
    /// Whether that decommission is part of a scale-down.
    is_surplus: Cell<bool>,
    /// Whether a disk fault was injected since the last start.
    disk_failed: Arc<AtomicBool>,
    /// Whether inbound internode messages are reordered.
    reordering: Arc<AtomicBool>,
    is_busy: Arc<AtomicBool>,
    clock: Arc<ManualClock>,
    /// Start of the first pause or disk fault, either of which can delay hint flushes.
    first_stall: Cell<Option<Duration>>,
    /// Periods whose writes may have had unpersisted hints when the process died.
    hint_loss_windows: RefCell<Vec<Range<Duration>>>,
}

/// Returns the IP address of node `number`.
pub(crate) fn ip(number: usize) -> IpAddr {
    IpAddr::from([10, 0, 0, u8::try_from(number + 1).unwrap_or(u8::MAX)])
}

impl Machine {
    /// Creates a machine with an empty disk.
    pub(crate) fn new(
        number: usize,
        seeds: Vec<String>,
        clock: &Arc<ManualClock>,
        runtime: &SimRuntime,
        network: &SimNetwork,
        random: &dyn Random,
    ) -> Self {
        let mut config = Config { data_dir: "/data".into(), ..Config::default() };
        config.listen.address = ip(number);
        config.listen.native_transport_port = CQL_PORT;
        config.listen.storage_port = INTERNODE_PORT;
        config.cluster.seeds = seeds;
        config.cluster.initialization_delay = Duration::ZERO;
        config.commit_log.segment_size = 1 << 16;
        config.cluster.metadata.chunk_size = 1 << 10;
        // Waiting a minute for each purge would take much longer to simulate than most tests.
        config.compaction.purge_delay = Some(Duration::ZERO);
        // A snapshot blocks on a flush inside a statement, which would deadlock a single
        // thread.
        config.snapshot.auto_snapshot = false;
        let name = format!("node {number}");
        Machine {
            config,
            disk: FaultyDisk::new(random.next_u64()),
            shared_disk: None,
            bytes_read: Arc::default(),
            binary_level: Cell::new(FEATURE_LEVEL),
            group: runtime.group(&name),
            blocking_io: BlockingIoCheck::new(runtime, Some(name)),
            number,
            start_lead_max: Cell::default(),
            injected_bug: None,
            client: Cell::default(),
            network: network.clone(),
            random: SeededRandom::new(random.next_u64()),
            status: Arc::default(),
            should_leave: Arc::default(),
            is_surplus: Cell::default(),
            disk_failed: Arc::default(),
            reordering: Arc::default(),
            is_busy: Arc::default(),
            clock: clock.clone(),
            first_stall: Cell::default(),
            hint_loss_windows: RefCell::default(),
        }
    }

    pub(crate) fn ip(&self) -> IpAddr {
        self.config.listen.address
    }

    pub(crate) fn address(&self) -> SocketAddr {
        SocketAddr::new(self.ip(), CQL_PORT)
    }

    /// Starts the node unless it is running.
    pub(crate) fn start(&self) {
        if !matches!(*locked(&self.status), NodeStatus::Down | NodeStatus::Failed(_)) {
            return;
        }
        *locked(&self.status) = NodeStatus::Starting;
        let lead = self.group.clock().wall_micros() - self.clock.wall_micros();
        self.start_lead_max.update(|earlier| earlier.max(lead));
        self.disk.heal();
        self.disk_failed.store(false, Ordering::SeqCst);
        // A named node that has left would join again, which the orchestrator has to prevent.
        let rejoin_marker = self.config.data_dir.join("REJOIN");
        if self.is_surplus.get() && self.disk.exists(&rejoin_marker).unwrap_or(false) {
            *locked(&self.status) = NodeStatus::Left;
            return;
        }
        let disk = self.blocking_io.watch(self.disk.for_process());
        let disk: Arc<dyn Disk> = match self.injected_bug {
            Some(injected_bug) => Arc::new(BuggyDisk { disk, bug: injected_bug }),
            None => Arc::new(disk),
        };
        let disk = match self.shared_disk.clone() {
            Some(shared) => {
                Arc::new(MountedDisk { local: disk, shared, bytes_read: self.bytes_read.clone() })
            }
            None => disk,
        };
        let platform = Platform {
            disk,
            clock: self.group.clock(),
            random: Arc::new(SeededRandom::new(self.random.next_u64())),
            runtime: self.group.runtime(),
        };
        let reordering = Reordering {
            is_enabled: self.reordering.clone(),
            runtime: self.group.runtime(),
            clock: self.group.clock(),
            random: Arc::new(SeededRandom::new(self.random.next_u64())),
            port: INTERNODE_PORT,
        };
        let network = ReorderingNetwork { host: self.network.host(self.ip()), reordering };
        let config = Config { supported_level: self.binary_level.get(), ..self.config.clone() };
        let address = self.address();
        let status = self.status.clone();
        let (raw_disk, should_leave) = (self.disk.clone(), self.should_leave.clone());
        let disk_failed = self.disk_failed.clone();
        let (clock, cores) = (self.group.clock(), self.group.runtime().parallelism());
        let is_busy = self.is_busy.clone();
        self.group.runtime().spawn_worker(
            "node",
            Box::pin(async move {
                let (node, server) = match start_node(platform, network, config, address).await {
                    Ok(started) => started,
                    // The pending power loss is about to kill the process.
                    Err(_) if raw_disk.is_powered_off() => return,
                    Err(error) if disk_failed.load(Ordering::SeqCst) => {
                        tracing::info!(error, "node failed to start on a faulty disk");
                        *locked(&status) = NodeStatus::Down;
                        return;
                    }
                    Err(error) => {
                        let has_left = should_leave.load(Ordering::SeqCst)
                            && error.contains(DECOMMISSIONED_ERROR);
                        *locked(&status) =
                            if has_left { NodeStatus::Left } else { NodeStatus::Failed(error) };
                        return;
                    }
                };
                super::load::attach(&node, clock, cores, is_busy);
                *locked(&status) = NodeStatus::Serving(node.clone(), server);
                let reason = node.await_shutdown_reason().await;
                if reason != ShutdownReason::Left && disk_failed.load(Ordering::SeqCst) {
                    tracing::info!(?reason, "node stopped on a faulty disk");
                    *locked(&status) = NodeStatus::Down;
                    return;
                }
                if reason != ShutdownReason::Left {
                    *locked(&status) =
                        NodeStatus::Failed(format!("stopped unexpectedly: {reason:?}"));
                    return;
                }
                let previous = std::mem::replace(&mut *locked(&status), NodeStatus::Stopping);
                if let NodeStatus::Serving(_, server) = previous {
                    server.stop().await;
                }
                let close_result = node.close().await;
                *locked(&status) = match close_result {
                    Err(error)
                        if !raw_disk.is_powered_off() && !disk_failed.load(Ordering::SeqCst) =>
                    {
                        NodeStatus::Failed(format!("shutdown after decommission failed: {error}"))
                    }
                    _ => NodeStatus::Left,
                };
            }),
        );
        if self.should_leave() && !self.is_surplus.get() {
            self.spawn_decommission();
        }
    }

    /// Marks a machine that has never started as not being a member until [`Self::power_on`].
    pub(crate) fn set_absent(&self) {
        *locked(&self.status) = NodeStatus::Absent;
    }

    /// Powers on a new machine.
    pub(crate) fn power_on(&self) {
        let mut status = locked(&self.status);
        if matches!(*status, NodeStatus::Absent) {
            *status = NodeStatus::Down;
            drop(status);
            self.start();
        }
    }

    /// Kills the process and erases the disk. The machine is absent until [`Self::power_on`].
    pub(crate) fn destroy(&self) {
        self.replace_disk(&FaultyDisk::new(0));
        self.set_absent();
    }

    /// Kills the process and overwrites the disk with a copy of `image`.
    pub(super) fn replace_disk(&self, image: &FaultyDisk) {
        self.crash(PowerLossOptions::default());
        self.disk.overwrite_with(image);
        self.should_leave.store(false, Ordering::SeqCst);
        *locked(&self.status) = NodeStatus::Down;
    }

    /// Requests a decommission, retried whenever the node is serving until it has left.
    pub(crate) fn decommission(&self) {
        if !self.should_leave.swap(true, Ordering::SeqCst) {
            self.spawn_decommission();
        }
    }

    /// Expects a scale-down to decommission the node.
    pub(crate) fn mark_surplus(&self) {
        self.is_surplus.set(true);
        self.should_leave.store(true, Ordering::SeqCst);
    }

    /// Turns the machine off for good, whether or not its node knows that it has left.
    pub(crate) fn remove(&self) {
        self.kill();
        *locked(&self.status) = NodeStatus::Left;
    }

    /// Spawns the decommission loop. Like an operator's command, it dies with the process.
    fn spawn_decommission(&self) {
        let (runtime, status) = (self.group.runtime(), self.status.clone());
        let task = async move {
            loop {
                if let Some(node) = serving_node(&status) {
                    match helenus_admin::execute(&node, Decommission { force: false }).await {
                        Ok(()) => return,
                        Err(error) => tracing::info!(%error, "decommission failed, retrying"),
                    }
                }
                runtime.sleep(DECOMMISSION_RETRY_INTERVAL).await;
            }
        };
        self.group.runtime().spawn("operator", Box::pin(task));
    }

    /// Returns whether a disk fault since the last start may have disabled writes.
    pub(crate) fn has_disk_failed(&self) -> bool {
        self.disk_failed.load(Ordering::SeqCst)
    }

    /// Enables or disables reordering and duplication of inbound internode messages.
    pub fn set_reordering(&self, is_enabled: bool) {
        self.reordering.store(is_enabled, Ordering::SeqCst);
    }

    /// Starts or ends a client load that makes the node's background work pause.
    pub fn set_busy(&self, is_busy: bool) {
        self.is_busy.store(is_busy, Ordering::Relaxed);
    }

    /// Kills the process, clears disk faults and starts the process again.
    pub(crate) fn restart(&self) {
        if self.is_member() {
            self.disk.crash_process();
            self.terminate();
            self.start();
        }
    }

    /// Injects the disk fault `fail` until the next start. The node may not survive it.
    pub(crate) fn fail_disk(&self, fail: impl FnOnce(&FaultyDisk)) {
        if self.is_member() {
            self.disk_failed.store(true, Ordering::SeqCst);
            self.record_stall();
            fail(&self.disk);
        }
    }

    /// Kills the process, if it is running, like `kill -9`.
    pub(crate) fn kill(&self) {
        if matches!(*locked(&self.status), NodeStatus::Down | NodeStatus::Absent | NodeStatus::Left)
        {
            return;
        }
        self.disk.crash_process();
        self.terminate();
    }

    /// Kills the process and discards unsynced writes. Peers see a connection reset.
    pub(super) fn crash(&self, options: PowerLossOptions) {
        self.disk.power_loss(options);
        self.terminate();
    }

    /// Returns a future that stops the client listener and closes the node.
    pub(super) fn shut_down(&self) -> impl Future<Output = Result<(), String>> + use<> {
        self.client.take();
        let status = std::mem::replace(&mut *locked(&self.status), NodeStatus::Stopping);
        async move {
            let NodeStatus::Serving(node, server) = status else {
                return Err("the node is not serving".to_owned());
            };
            server.stop().await;
            node.close().await.map_err(|error| error.to_string())
        }
    }

    /// Begins a clean shutdown of a serving node. [`Self::restart_if_stopped`] starts it again.
    pub(crate) fn restart_cleanly(&self) {
        if self.node().is_none() {
            return;
        }
        let (shutdown, runtime) = (Box::pin(self.shut_down()), self.group.runtime());
        let (status, disk, disk_failed) =
            (self.status.clone(), self.disk.clone(), self.disk_failed.clone());
        let task = async move {
            let result = run_with_timeout(&runtime, SHUTDOWN_TIMEOUT, shutdown).await;
            *locked(&status) = match result.unwrap_or_else(|| Err("timed out".to_owned())) {
                Err(error) if !disk.is_powered_off() && !disk_failed.load(Ordering::SeqCst) => {
                    NodeStatus::Failed(format!("shutdown failed: {error}"))
                }
                _ => NodeStatus::Stopped,
            };
        };
        self.group.runtime().spawn_worker("shutdown", Box::pin(task));
    }

    pub(crate) fn restart_if_stopped(&self) {
        if matches!(*locked(&self.status), NodeStatus::Stopped) {
            self.restart();
        }
    }

    /// Simulates a power loss. Peers see no connection reset.
    pub(crate) fn lose_power(&self, options: PowerLossOptions) {
        self.network.isolate(self.ip());
        self.disk.power_loss(options);
        self.terminate();
    }

    pub(crate) fn record_stall(&self) {
        self.first_stall.set(self.first_stall.get().or(Some(self.clock.monotonic())));
    }

    fn record_hint_loss(&self) {
        let now = self.clock.monotonic();
        let start = self.first_stall.get().unwrap_or(now).saturating_sub(HINT_PERSIST_TIME);
        self.hint_loss_windows.borrow_mut().push(start..now);
    }

    /// Returns whether hints for a write coordinated during `in_flight` may have been lost.
    pub(crate) fn may_have_lost_hints(&self, in_flight: &Range<Duration>) -> bool {
        let windows = self.hint_loss_windows.borrow();
        windows.iter().any(|period| period.start <= in_flight.end && in_flight.start <= period.end)
    }

    fn terminate(&self) {
        self.record_hint_loss();
        self.client.take();
        self.network.kill(self.ip());
        self.group.kill();
        // Drop the node only after its tasks have been killed.
        let previous = {
            let mut status = locked(&self.status);
            let next = match &*status {
                NodeStatus::Absent => NodeStatus::Absent,
                NodeStatus::Left => NodeStatus::Left,
                _ => NodeStatus::Down,
            };
            std::mem::replace(&mut *status, next)
        };
        drop(previous);
    }

    /// Returns the node if it is serving.
    #[must_use]
    pub fn node(&self) -> Option<Node> {
        serving_node(&self.status)
    }

    /// Returns a handle that stays valid across restarts.
    pub(crate) fn handle(&self) -> NodeHandle {
        NodeHandle { status: self.status.clone(), address: self.address() }
    }

    /// Returns whether the machine is a cluster member or is joining.
    pub(crate) fn is_member(&self) -> bool {
        is_member(&self.status)
    }

    /// Returns whether a decommission was requested.
    pub(crate) fn should_leave(&self) -> bool {
        self.should_leave.load(Ordering::SeqCst)
    }

    pub(crate) fn has_left(&self) -> bool {
        matches!(*locked(&self.status), NodeStatus::Left)
    }

    /// Tries to restart a decommissioned node, after which [`Self::has_left`] must become true
    /// again.
    pub(crate) fn start_after_leaving(&self) {
        if self.has_disk_failed() {
            self.record_hint_loss();
        }
        self.network.kill(self.ip());
        self.group.kill();
        let mut status = locked(&self.status);
        if matches!(*status, NodeStatus::Left) {
            *status = NodeStatus::Down;
            drop(status);
            self.start();
        }
    }

    /// Returns the reason if the node failed to start or stopped unexpectedly.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        match &*locked(&self.status) {
            NodeStatus::Failed(reason) => Some(reason.clone()),
            _ => None,
        }
    }
}

fn is_member(status: &SharedStatus) -> bool {
    !matches!(*locked(status), NodeStatus::Absent | NodeStatus::Left)
}

fn serving_node(status: &SharedStatus) -> Option<Node> {
    match &*locked(status) {
        NodeStatus::Serving(node, _) => Some(node.clone()),
        _ => None,
    }
}

/// Starts a node and its client listener.
async fn start_node(
    platform: Platform,
    network: ReorderingNetwork,
    config: Config,
    address: SocketAddr,
) -> Result<(Node, Arc<Server>), String> {
    let network: Arc<dyn Network> = Arc::new(network);
    let node = Node::start(platform, network.clone(), config, |_| {}, serve_remote);
    let node = node.await.map_err(|error| format!("failed to start: {error}"))?;
    let server = node.serve(network.as_ref(), address).await;
    Ok((node, server.map_err(|error| format!("failed to serve clients: {error}"))?))
}
