//! One machine of a simulated cluster: a disk, an address, a clock, and the lives of its node.

use std::cell::{Cell, RefCell};
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use helenus_common::config::{Config, DurabilityMode};
use helenus_node::{Doom, Node, Serving, World};
use helenus_platform::clock::{Clock, ManualClock};
use helenus_platform::disk::{CutOptions, Disk, FaultyDisk};
use helenus_platform::net::{Network, SimNetwork};
use helenus_platform::random::{Random, SeededRandom};
use helenus_platform::runtime::{SimGroup, SimRuntime};

use super::Options;
use super::disorder::{Disorder, DisorderedNetwork};
use super::hints::HINT_PERSIST_TIME;
use super::planted::{Plant, PlantedDisk};
use crate::workload::locked;

pub(crate) const CQL_PORT: u16 = 9042;
const INTERNODE_PORT: u16 = 7000;
/// The data centres.
pub(crate) const NEAR: &str = "near";
pub(crate) const FAR: &str = "far";
/// Small, so that a queue that only grows is noticed. A batch of hints must fit into an eighth.
const SEND_QUEUE_BYTES: usize = 2 << 20;
/// How often the operator looks whether a node that is to leave serves, or tries again.
const OPERATOR_PAUSE: Duration = Duration::from_millis(500);

/// What a node says that is started after it has left.
const HAS_LEFT: &str = "has left its cluster";

/// How far a node is.
#[derive(Default)]
enum Life {
    #[default]
    Down,
    /// Its machine has not been switched on yet.
    Absent,
    Starting,
    /// The node, and what keeps its port open.
    Serving(Node, Serving),
    /// It has left, and is about to end.
    Ending,
    /// It has left for good.
    Left,
    /// It did not start, or had to stop.
    Failed(String),
}

/// The state of a machine that harness and node both set.
type Place = Arc<Mutex<Life>>;

/// Shows the node of a machine.
#[derive(Clone)]
pub(crate) struct Window(Place);

impl Window {
    /// The node, if it serves.
    pub(crate) fn node(&self) -> Option<Node> {
        serving(&self.0)
    }

    /// Whether a node starts there: it answers others before it serves.
    pub(crate) fn is_starting(&self) -> bool {
        matches!(*locked(&self.0), Life::Starting)
    }

    /// Whether the machine belongs to the cluster, or is about to.
    pub(crate) fn is_member(&self) -> bool {
        is_member(&self.0)
    }
}

pub(crate) struct Machine {
    pub(crate) number: usize,
    pub(crate) ip: IpAddr,
    pub(crate) disk: FaultyDisk,
    pub(crate) group: SimGroup,
    network: SimNetwork,
    seeds: String,
    pub(crate) data_center: &'static str,
    plant: Option<Plant>,
    random: SeededRandom,
    place: Place,
    /// Whether an operator wants the node to leave.
    is_to_leave: Arc<AtomicBool>,
    /// A fault of the disk has begun since the last start.
    disk_fails: Arc<AtomicBool>,
    /// Messages of other nodes come in disorder.
    disorder: Arc<AtomicBool>,
    stream_bytes_per_second: usize,
    clock: Arc<ManualClock>,
    /// Start of the first pause or disk fault, either of which can delay hint flushes.
    first_stall: Cell<Option<Duration>>,
    /// Periods whose writes may have had unpersisted hints when the process died.
    hint_loss_windows: RefCell<Vec<Range<Duration>>>,
}

/// The address of a node.
pub(crate) fn ip(number: usize) -> IpAddr {
    IpAddr::from([10, 0, 0, u8::try_from(number + 1).unwrap_or(u8::MAX)])
}

impl Machine {
    /// An empty machine.
    pub(crate) fn new(
        number: usize,
        options: &Options,
        clock: &Arc<ManualClock>,
        runtime: &SimRuntime,
        network: &SimNetwork,
        random: &dyn Random,
    ) -> Self {
        let disk = FaultyDisk::new(random.next_u64());
        disk.set_cold(0.2);
        let seeds: Vec<String> = (0..options.nodes).map(|other| ip(other).to_string()).collect();
        let life = if number < options.nodes { Life::Down } else { Life::Absent };
        Machine {
            number,
            ip: ip(number),
            disk,
            group: runtime.group(&format!("node {number}")),
            network: network.clone(),
            seeds: seeds.join(","),
            data_center: if options.far && number > 0 { FAR } else { NEAR },
            plant: options.plant,
            random: SeededRandom::new(random.next_u64()),
            place: Arc::new(Mutex::new(life)),
            is_to_leave: Arc::default(),
            disk_fails: Arc::default(),
            disorder: Arc::default(),
            stream_bytes_per_second: options.stream_bytes_per_second,
            clock: clock.clone(),
            first_stall: Cell::default(),
            hint_loss_windows: RefCell::default(),
        }
    }

    fn config(&self) -> Result<Config, String> {
        let mut config = Config {
            data_dir: PathBuf::from("/data"),
            listen_address: self.ip,
            cql_port: CQL_PORT,
            metrics_port: 0,
            data_center: self.data_center.to_owned(),
            rack: format!("rack{}", self.number % 3),
            durability: DurabilityMode::Group,
            segment_bytes: 1 << 17,
            memtable_flush_bytes: 8 << 10,
            memtable_total_bytes: 1 << 20,
            // Small, so that reads wait for the disk and overlap.
            block_cache_bytes: 4 << 10,
            fetch_threads: 2,
            copy_bytes_per_second: self.stream_bytes_per_second,
            send_queue_bytes: SEND_QUEUE_BYTES,
            // Waits for a flush inside a statement, which one thread cannot.
            auto_snapshot: false,
            ..Config::default()
        };
        config.set("cluster.seeds", &self.seeds)?;
        config.set("listen.internode_port", &INTERNODE_PORT.to_string())?;
        Ok(config)
    }

    pub(crate) fn address(&self) -> SocketAddr {
        SocketAddr::new(self.ip, CQL_PORT)
    }

    /// Begins a life, unless there is one.
    pub(crate) fn start(&self) {
        if !matches!(*locked(&self.place), Life::Down | Life::Failed(_)) {
            return;
        }
        *locked(&self.place) = Life::Starting;
        self.disk.heal();
        self.disk_fails.store(false, Ordering::SeqCst);
        let disk = self.disk.for_process();
        let disk: Arc<dyn Disk> = match self.plant {
            Some(plant) => Arc::new(PlantedDisk { disk, plant }),
            None => Arc::new(disk),
        };
        let world = World {
            disk,
            clock: self.group.clock(),
            random: Arc::new(SeededRandom::new(self.random.next_u64())),
            runtime: self.group.runtime(),
        };
        let disorder = Disorder {
            is_on: self.disorder.clone(),
            runtime: self.group.runtime(),
            clock: self.group.clock(),
            random: Arc::new(SeededRandom::new(self.random.next_u64())),
            port: INTERNODE_PORT,
        };
        let network = DisorderedNetwork { host: self.network.host(self.ip), disorder };
        let (config, address, place) = (self.config(), self.address(), self.place.clone());
        let (power, leaves) = (self.disk.clone(), self.is_to_leave.clone());
        let disk_fails = self.disk_fails.clone();
        self.group.runtime().spawn_worker(
            "node",
            Box::pin(async move {
                let started = match config {
                    Ok(config) => begin(world, network, config, address).await,
                    Err(error) => Err(error),
                };
                let (node, serving) = match started {
                    Ok(started) => started,
                    // It dies of that in a moment.
                    Err(_) if power.is_off() => return,
                    Err(error) if disk_fails.load(Ordering::SeqCst) => {
                        tracing::info!(error, "the node does not start on a disk that fails");
                        *locked(&place) = Life::Down;
                        return;
                    }
                    Err(error) => {
                        let is_out = leaves.load(Ordering::SeqCst) && error.contains(HAS_LEFT);
                        *locked(&place) = if is_out { Life::Left } else { Life::Failed(error) };
                        return;
                    }
                };
                *locked(&place) = Life::Serving(node.clone(), serving);
                let why = node.doomed().await;
                if why != Doom::Left && disk_fails.load(Ordering::SeqCst) {
                    tracing::info!(?why, "the node ends on a disk that fails");
                    *locked(&place) = Life::Down;
                    return;
                }
                if why != Doom::Left || !leaves.load(Ordering::SeqCst) {
                    *locked(&place) = Life::Failed(format!("it must stop: {why:?}"));
                    return;
                }
                let ended = std::mem::replace(&mut *locked(&place), Life::Ending);
                if let Life::Serving(_, serving) = ended {
                    serving.stop().await;
                }
                let closed = node.close().await;
                *locked(&place) = match closed {
                    Err(error) if !power.is_off() && !disk_fails.load(Ordering::SeqCst) => {
                        Life::Failed(format!("it has left, and cannot stop: {error}"))
                    }
                    _ => Life::Left,
                };
            }),
        );
        if self.is_to_leave.load(Ordering::SeqCst) {
            self.operate();
        }
    }

    /// Switches a new machine on.
    pub(crate) fn switch_on(&self) {
        let mut place = locked(&self.place);
        if matches!(*place, Life::Absent) {
            *place = Life::Down;
            drop(place);
            self.start();
        }
    }

    /// From now on an operator asks the node to leave whenever it serves, until it has left.
    pub(crate) fn leave(&self) {
        if !self.is_to_leave.swap(true, Ordering::SeqCst) {
            self.operate();
        }
    }

    /// The operator's task dies with the process, as his command would.
    fn operate(&self) {
        let (runtime, place) = (self.group.runtime(), self.place.clone());
        let task = async move {
            loop {
                if let Some(node) = serving(&place) {
                    match node.decommission(false).await {
                        Ok(()) => return,
                        Err(error) => tracing::info!(%error, "the node does not leave yet"),
                    }
                }
                runtime.sleep(OPERATOR_PAUSE).await;
            }
        };
        self.group.runtime().spawn("operator", Box::pin(task));
    }

    /// Whether the disk has failed since the last start: the node may write no more.
    pub(crate) fn has_failed(&self) -> bool {
        self.disk_fails.load(Ordering::SeqCst)
    }

    /// From now on messages of other nodes come in disorder, or as they were sent.
    pub(crate) fn set_disorder(&self, is_on: bool) {
        self.disorder.store(is_on, Ordering::SeqCst);
    }

    /// Kills the process, mends the disk, and starts the process again.
    pub(crate) fn restart(&self) {
        if self.is_member() {
            self.disk.crash_process();
            self.die();
            self.start();
        }
    }

    /// From now on the disk fails as `fail` has it, until a start; a node may not survive that.
    pub(crate) fn fail_disk(&self, fail: impl FnOnce(&FaultyDisk)) {
        if self.is_member() {
            self.disk_fails.store(true, Ordering::SeqCst);
            self.record_stall();
            fail(&self.disk);
        }
    }

    /// Ends a life as `kill -9` does, if there is one.
    pub(crate) fn kill(&self) {
        if matches!(*locked(&self.place), Life::Down | Life::Absent | Life::Left) {
            return;
        }
        self.disk.crash_process();
        self.die();
    }

    /// Ends a life by a power cut: nobody is told.
    pub(crate) fn lose_power(&self, options: CutOptions) {
        self.network.isolate(self.ip);
        self.disk.power_cut(options);
        self.die();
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
        windows.iter().any(|window| window.start <= in_flight.end && in_flight.start <= window.end)
    }

    fn die(&self) {
        self.record_hint_loss();
        self.network.kill(self.ip);
        self.group.kill();
        // After its tasks: nothing of it runs any more when the node's own parts are dropped.
        let ended = {
            let mut place = locked(&self.place);
            let next = match &*place {
                Life::Absent => Life::Absent,
                Life::Left => Life::Left,
                _ => Life::Down,
            };
            std::mem::replace(&mut *place, next)
        };
        drop(ended);
    }

    /// The node, if it serves.
    pub(crate) fn node(&self) -> Option<Node> {
        serving(&self.place)
    }

    /// Where to look for the node at any time.
    pub(crate) fn window(&self) -> Window {
        Window(self.place.clone())
    }

    /// Whether it belongs to the cluster, or is about to.
    pub(crate) fn is_member(&self) -> bool {
        is_member(&self.place)
    }

    /// Whether an operator wants the node to leave.
    pub(crate) fn is_to_leave(&self) -> bool {
        self.is_to_leave.load(Ordering::SeqCst)
    }

    pub(crate) fn has_left(&self) -> bool {
        matches!(*locked(&self.place), Life::Left)
    }

    /// Tries to start a node that has left; [`Self::has_left`] must be true again then.
    pub(crate) fn start_after_leaving(&self) {
        if self.has_failed() {
            self.record_hint_loss();
        }
        self.network.kill(self.ip);
        self.group.kill();
        let mut place = locked(&self.place);
        if matches!(*place, Life::Left) {
            *place = Life::Down;
            drop(place);
            self.start();
        }
    }

    /// Why the last life ended by itself, told once.
    pub(crate) fn failure(&self) -> Option<String> {
        let mut place = locked(&self.place);
        match &*place {
            Life::Failed(_) => match std::mem::take(&mut *place) {
                Life::Failed(why) => Some(why),
                _ => None,
            },
            _ => None,
        }
    }
}

fn is_member(place: &Place) -> bool {
    !matches!(*locked(place), Life::Absent | Life::Left)
}

fn serving(place: &Place) -> Option<Node> {
    match &*locked(place) {
        Life::Serving(node, _) => Some(node.clone()),
        _ => None,
    }
}

/// A node from its start until it serves clients.
async fn begin(
    world: World,
    network: DisorderedNetwork,
    config: Config,
    address: SocketAddr,
) -> Result<(Node, Serving), String> {
    let network: Arc<dyn Network> = Arc::new(network);
    let node = Node::start(world, network.clone(), config).await;
    let node = node.map_err(|error| format!("it does not start: {error}"))?;
    let serving = node.serve(network.as_ref(), address).await;
    Ok((node, serving.map_err(|error| format!("it does not serve: {error}"))?))
}

/// The longest that a start may take when nothing is wrong.
pub(crate) const START_MAX: Duration = Duration::from_secs(60);
