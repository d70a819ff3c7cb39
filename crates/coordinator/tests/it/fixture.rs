//! Minimal nodes for read tests: an engine, internode connections and a handler with injectable
//! faults.

use std::future::{Future, pending};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use helenus_cluster::members::{FEATURE_LEVEL, Member, MemberState};
use helenus_cluster::metadata::{Applier, Metadata, MetadataContext, VOTER_DEMOTION_TIMEOUT};
use helenus_cluster::state::ClusterState;
use helenus_cluster::transport::{AlwaysUp, NoTransport};
use helenus_common::{ClusterId, HostId};
use helenus_coordinator::read::{Contact, Latencies, ReadMetrics, ReadServices};
use helenus_internode::{
    Failure, HandlerOutcome, IncomingMessage, Internode, InternodeMetrics, Limits, MessageHandler,
    NodeIdentity, Peer, Platform, Position, Request, RequestError, ResponseWriter, Target, Verb,
};
use helenus_platform::clock::{Clock, ManualClock};
use helenus_platform::disk::{Disk, MemoryDisk};
use helenus_platform::net::SimNetwork;
use helenus_platform::random::SeededRandom;
use helenus_platform::runtime::{Runtime, SimRuntime};
use helenus_platform::signal::Signal;
use helenus_replica::ReplicaReader;
use helenus_replica::{Workers, mutation_message};
use helenus_schema::Change;
use helenus_storage::model::LogPosition;
use helenus_storage::{Budget, Engine, JobKind, JobStep, Options, TableOptions, WriteOutcome};
use helenus_telemetry::Registry;
use parking_lot::Mutex;

use crate::harness::{START, TestDb, small_options};
use crate::ops::{COUNTERS, WIDE};

const CLUSTER: ClusterId = ClusterId([0xc1; 16]);
const POLLS_MAX: u64 = 20_000_000;

fn ip(node: usize) -> IpAddr {
    IpAddr::from([10, 0, 0, node as u8 + 1])
}

fn identity(node: usize) -> NodeIdentity {
    let address = SocketAddr::new(ip(node), 7000);
    NodeIdentity { cluster_id: Some(CLUSTER), host_id: host_id(node), address, feature_level: 1 }
}

/// Returns the host id of a node.
pub(crate) fn host_id(node: usize) -> HostId {
    HostId([node as u8 + 1; 16])
}

/// Returns the internode endpoint of a node.
pub(crate) fn target(node: usize) -> Target {
    Target { address: identity(node).address, host_id: Some(host_id(node)) }
}

/// Returns `node` as a contact of coordinator `from`.
pub(crate) fn contact(node: usize, from: usize) -> Contact {
    let is_self = node == from;
    Contact { host_id: host_id(node), target: target(node), is_self }
}

/// A node's handling of peer requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ReplicaBehavior {
    #[default]
    Healthy,
    /// Reads never complete.
    HangReads,
    /// Reads fail.
    FailReads,
    /// Mutations are dropped without a response.
    DropWrites,
    /// Mutations are rejected, as on a full disk.
    RejectWrites,
}

/// The simulated environment shared by all nodes.
pub(crate) struct Fixture {
    pub(crate) runtime: SimRuntime,
    pub(crate) clock: Arc<ManualClock>,
    pub(crate) network: SimNetwork,
    pub(crate) metadata: Arc<Metadata>,
    seed: u64,
}

/// A node under test.
pub(crate) struct TestNode {
    pub(crate) db: Arc<TestDb>,
    pub(crate) services: Arc<ReadServices>,
    pub(crate) handler: Arc<TestHandler>,
}

/// Handles a node's peer requests.
pub(crate) struct TestHandler {
    db: Arc<TestDb>,
    reader: ReplicaReader,
    behavior: Mutex<ReplicaBehavior>,
}

impl TestHandler {
    pub(crate) fn set_behavior(&self, behavior: ReplicaBehavior) {
        *self.behavior.lock() = behavior;
    }
}

impl MessageHandler for TestHandler {
    fn receive(
        &self,
        _: &Peer,
        message: IncomingMessage,
        reply: &mut ResponseWriter<'_>,
    ) -> HandlerOutcome {
        let behavior = *self.behavior.lock();
        match message.verb {
            Verb::Read => match behavior {
                ReplicaBehavior::HangReads => HandlerOutcome::Pending(Box::pin(pending())),
                ReplicaBehavior::FailReads => {
                    reply.fail(&Failure::new(helenus_replica::failure::ENGINE, ""));
                    HandlerOutcome::RESPONDED
                }
                ReplicaBehavior::Healthy
                | ReplicaBehavior::DropWrites
                | ReplicaBehavior::RejectWrites => self.reader.receive(&message, reply),
            },
            Verb::Mutation => {
                if behavior == ReplicaBehavior::DropWrites {
                    return HandlerOutcome::Pending(Box::pin(pending()));
                }
                if behavior == ReplicaBehavior::RejectWrites {
                    reply.fail(&Failure::new(helenus_replica::failure::ENGINE, ""));
                    return HandlerOutcome::RESPONDED;
                }
                let mutation = mutation_message::decode(&message.payload).unwrap().mutation;
                let written = self.db.engine().write(&[mutation]).unwrap();
                let WriteOutcome::Done { position, .. } = written else { panic!("memory is full") };
                HandlerOutcome::Responded { hold_until: Some(position.0) }
            }
            other => panic!("unexpected verb {other:?}"),
        }
    }

    fn watermark(&self) -> Position {
        self.db.engine().acknowledged_position().0
    }

    fn write_out(&self, position: Position) {
        self.db.engine().submit_deferred_writes(LogPosition(position));
    }

    fn watermark_signal(&self) -> &Signal {
        self.db.engine().watermark_signal()
    }

    fn failure(&self) -> Option<Failure> {
        None
    }
}

struct NoopApplier;

impl Applier for NoopApplier {
    fn apply(
        &self,
        _: &ClusterState,
        _: &ClusterState,
        _: &[Change],
    ) -> helenus_common::error::Result<()> {
        Ok(())
    }
}

/// Returns the only member in the cluster metadata.
pub(crate) fn member() -> Member {
    Member {
        host_id: host_id(0),
        internode_address: identity(0).address,
        cql_address: ([127, 0, 0, 1], 9042).into(),
        data_center: "datacenter1".to_owned(),
        rack: "rack1".to_owned(),
        tokens: vec![0],
        state: MemberState::Normal,
        feature_level: FEATURE_LEVEL,
        voter: true,
    }
}

fn metadata(runtime: &SimRuntime, clock: &Arc<ManualClock>, seed: u64) -> Arc<Metadata> {
    let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::default());
    let dir = Path::new("/metadata");
    disk.create_dir_all(dir).unwrap();
    let metadata = Metadata::create(disk, clock.clone(), dir, CLUSTER, member()).unwrap();
    metadata.start(MetadataContext {
        runtime: Arc::new(runtime.clone()),
        random: Arc::new(SeededRandom::new(seed)),
        applier: Arc::new(NoopApplier),
        transport: Arc::new(NoTransport),
        liveness: Arc::new(AlwaysUp),
        local_member: member(),
        timing: Default::default(),
        voter_demotion_timeout: VOTER_DEMOTION_TIMEOUT,
    });
    Arc::new(metadata)
}

impl Fixture {
    pub(crate) fn new(seed: u64) -> Arc<Fixture> {
        let clock = Arc::new(ManualClock::new(START * 1_000_000));
        let runtime = SimRuntime::new(seed, clock.clone());
        let network = SimNetwork::new(seed, Arc::new(runtime.clone()), clock.clone());
        let metadata = metadata(&runtime, &clock, seed);
        Arc::new(Fixture { runtime, clock, network, metadata, seed })
    }

    pub(crate) fn run<T: Send + 'static>(
        &self,
        test: impl Future<Output = T> + Send + 'static,
    ) -> T {
        self.runtime.block_on(POLLS_MAX, test).unwrap()
    }

    /// Spawns a background task.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn("background", Box::pin(task));
    }

    pub(crate) fn now(&self) -> Duration {
        self.clock.monotonic()
    }

    pub(crate) async fn sleep(&self, millis: u64) {
        self.runtime.sleep(Duration::from_millis(millis)).await;
    }

    /// Starts a node, letting `configure` adjust its engine options.
    pub(crate) async fn node(
        &self,
        number: usize,
        configure: impl FnOnce(&mut Options),
    ) -> TestNode {
        let mut options =
            Options { host_id: host_id(number).0, expiry_margin_seconds: 0, ..small_options() };
        configure(&mut options);
        let grace = TableOptions { gc_grace_seconds: 1_000_000, ..TableOptions::default() };
        let tables = [(WIDE, grace.clone()), (COUNTERS, grace)];
        let mut db = TestDb::new(self.seed + number as u64, options, &tables);
        db.clock = self.clock.clone();
        db.open().unwrap();
        let db = Arc::new(db);
        let runtime: Arc<dyn Runtime> = Arc::new(self.runtime.clone());
        let platform = Platform {
            network: Arc::new(self.network.host(ip(number))),
            runtime: runtime.clone(),
            clock: self.clock.clone(),
            random: Arc::new(SeededRandom::new(self.seed ^ number as u64)),
        };
        let metrics = InternodeMetrics::new(&Registry::new());
        let internode = Internode::new(platform, identity(number), Limits::default(), metrics);
        let workers = Arc::new(Workers::new(runtime.as_ref(), 2, 1000));
        let engine: Engine = db.engine().clone();
        let reader =
            ReplicaReader::new(engine, self.metadata.clone(), workers.clone(), self.clock.clone());
        let handler = Arc::new(TestHandler { db: db.clone(), reader, behavior: Mutex::default() });
        internode.listen(identity(number).address, handler.clone()).await.unwrap();
        let platform = ReadServices {
            engine: db.engine().clone(),
            internode: Arc::new(internode),
            clock: self.clock.clone(),
            runtime,
            workers,
            latencies: Arc::new(Latencies::default()),
            metrics: ReadMetrics::new(&Registry::new()),
        };
        TestNode { db, services: Arc::new(platform), handler }
    }

    /// Returns the current time in seconds since the Unix epoch.
    pub(crate) fn seconds(&self) -> i64 {
        self.clock.wall_micros() / 1_000_000
    }
}

impl TestNode {
    /// Spawns the background flush and commit log sync jobs.
    pub(crate) fn start_jobs(&self, fixture: &Fixture) {
        let db = self.db.clone();
        fixture.spawn(async move {
            let signal = db.engine().work_signal(JobKind::Flush);
            loop {
                let epoch = signal.epoch();
                db.run_jobs(JobKind::Flush).unwrap();
                signal.wait_past(epoch).await;
            }
        });
        let db = self.db.clone();
        let (runtime, clock) = (fixture.runtime.clone(), fixture.clock.clone());
        fixture.spawn(async move {
            let signal = db.engine().work_signal(JobKind::LogSync);
            loop {
                let epoch = signal.epoch();
                let mut job = db.engine().next_job(JobKind::LogSync).unwrap();
                let at = loop {
                    match job.step(&mut Budget::new(1000)).unwrap() {
                        JobStep::Again => {}
                        JobStep::WaitUntil(at) => break Some(at),
                        JobStep::Done => break None,
                    }
                };
                drop(job);
                match at {
                    Some(at) => runtime.sleep(at.saturating_sub(clock.monotonic())).await,
                    None => signal.wait_past(epoch).await,
                }
            }
        });
    }

    /// Applies a mutation and waits for the commit log.
    pub(crate) async fn write(&self, fixture: &Fixture, mutation: &[u8]) {
        let engine = self.db.engine();
        let written = loop {
            match engine.write(&[mutation]).unwrap() {
                WriteOutcome::Done { position, .. } => break position,
                WriteOutcome::Full => fixture.sleep(1).await,
            }
        };
        loop {
            let epoch = engine.watermark_signal().epoch();
            if engine.acknowledged_position() >= written {
                return;
            }
            engine.watermark_signal().wait_past(epoch).await;
        }
    }

    /// Sends a request to a peer with a two-second timeout.
    pub(crate) async fn request(
        &self,
        to: usize,
        verb: Verb,
        payload: Bytes,
    ) -> Result<Bytes, RequestError> {
        let internode = &self.services.internode;
        let deadline = internode.deadline(Duration::from_secs(2));
        internode.request(&target(to), Request { verb, payload, deadline, trace: None }).await
    }
}
