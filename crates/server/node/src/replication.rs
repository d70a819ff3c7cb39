//! Wiring of the replication services: replica handlers, hinted handoff, streaming and batchlog
//! replay.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::future::{Either, select};
use helenus_cluster::locator::ReplicaLocator;
use helenus_config::Live;
use helenus_consensus::{Paxos, PaxosRepair};
use helenus_coordinator::hints::{DowntimeTracker, HintOptions, HintStore, Hints, HintsContext};
use helenus_coordinator::read::{ReadMetrics, ReadServices};
use helenus_coordinator::{BatchlogReplayer, Coordinator, LocalServices, Peers, counters};
use helenus_frontend::serving::failure_state::FailureState;
use helenus_internode::VerbRegistry;
use helenus_jobs::task::Task;
use helenus_platform::runtime::Supervisor;
use helenus_platform::signal::wait_for;
use helenus_repair::streaming::StreamService;
use helenus_repair::{RepairContext, RepairScope, RepairService};
use helenus_replica::{ClusterContext, ReplicaVerbHandler};
use helenus_schema::Table;
use helenus_storage::Engine;
use helenus_telemetry::Registry;
use helenus_topology::RangeMovementDriver;
use parking_lot::Mutex;

use crate::config::Config;
use crate::data_dir::store::LocalStore;
use crate::membership::Messaging;
use crate::node::DataPath;
use crate::recovery::corruption::CorruptionRecovery;
use crate::recovery::rollback::RollbackRecovery;
use crate::{OpenError, Platform};

/// The services of a node that replicates data with peers.
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct Replication {
    pub(crate) coordinator: Arc<Coordinator>,
    pub hints: Arc<Hints>,
    /// This node's part in topology operations.
    pub range_movements: Arc<RangeMovementDriver>,
    pub paxos_repair: Arc<PaxosRepair>,
    pub streams: Arc<StreamService>,
    pub repair: Arc<RepairService>,
    pub read_metrics: Arc<ReadMetrics>,
    pub(crate) rollback: Arc<RollbackRecovery>,
    reads: Arc<ReadServices>,
    engine: Engine,
    replica: Arc<ReplicaVerbHandler>,
    counter_tombstones_max: Live<u64>,
    paxos: Arc<Paxos>,
    batchlog_replayer: BatchlogReplayer,
    corruption_recovery: Arc<CorruptionRecovery>,
}

impl Replication {
    /// Opens the hint store and constructs the services. Blocks on disk I/O.
    pub(crate) fn new(
        platform: &Platform,
        config: &Config,
        store: &Arc<LocalStore>,
        messaging: &Messaging,
        registry: &Registry,
        tasks: &Supervisor,
        services: &LocalServices,
    ) -> Result<Replication, OpenError> {
        let internode = &messaging.internode;
        let hints = open_hints(platform, config, messaging, tasks, services, store)?;
        let clock = &platform.clock;
        let runtime = &platform.runtime;
        let reads = Arc::new(ReadServices {
            replica: services.replica.clone(),
            internode: internode.clone(),
            clock: clock.clone(),
            runtime: runtime.clone(),
            workers: store.workers.clone(),
            locator: services.locator.clone(),
            latencies: Arc::default(),
            metrics: ReadMetrics::new(registry),
        });
        let replica = services.replica.clone();
        let locator = services.locator.clone();
        let topology = ClusterContext {
            replica: replica.clone(),
            locator: locator.clone(),
            internode: Some(internode.clone()),
            clock: clock.clone(),
            tasks: tasks.clone(),
        };
        let peers = Peers {
            internode: internode.clone(),
            liveness: messaging.gossip.liveness(),
            reads: reads.clone(),
            hints: hints.clone(),
        };
        let coordinator =
            Arc::new(Coordinator::new(services.clone(), config.timeouts, Some(peers)));
        let paxos = Arc::new(Paxos::open(coordinator.clone(), services, registry));
        // A standalone node writes without votes, and runs no Paxos repair that would end a hold.
        paxos.store.hold_tombstones_of_earlier_votes();
        let streams = StreamService::new(topology.clone(), registry);
        protect_replica_requests(store, messaging, tasks);
        record_crash_losses(store, &hints);
        let rollback = rollback_recovery(config, store, messaging, tasks, &locator, &paxos, &hints);
        let repair_paxos = paxos.clone();
        let repair_context = RepairContext {
            config: config.repair.clone(),
            data_dir: config.data_dir.clone(),
            cluster: topology.clone(),
            paxos_tombstone_bound: Box::new(move |state, keyspace, tokens| {
                repair_paxos.store.earliest_needed_tombstone(state, keyspace, tokens)
            }),
            internode: internode.clone(),
            hints: hints.clone(),
            streams: streams.clone(),
            task_registry: store.task_registry.clone(),
            disk: platform.disk.clone(),
            generation: store.identity.get().gossip_generation,
            part_bytes: config.repair_part_size,
        };
        let repair = RepairService::open(repair_context, registry)
            .map_err(|error| OpenError::Service(error.into()))?;
        let paxos_repair = Arc::new(PaxosRepair {
            cluster: topology,
            paxos: paxos.clone(),
            task_registry: store.task_registry.clone(),
        });
        let range_movements = RangeMovementDriver::new(
            config.cluster.range_movement.clone(),
            paxos_repair.clone(),
            coordinator.clone(),
            hints.clone(),
            streams.clone(),
            repair.clone(),
            store.available_bytes.clone(),
        );
        let corruption_recovery = Arc::new(CorruptionRecovery {
            store: store.clone(),
            locator,
            repair: repair.clone(),
            streams: streams.clone(),
            policy: config.failure_policies.disk,
        });
        Ok(Replication {
            rollback,
            read_metrics: reads.metrics.clone(),
            reads,
            engine: store.engine.clone(),
            corruption_recovery,
            hints,
            range_movements: Arc::new(range_movements),
            paxos_repair,
            streams,
            repair,
            replica: ReplicaVerbHandler::new(
                replica,
                store.workers.clone(),
                clock.clone(),
                runtime.clone(),
            ),
            counter_tombstones_max: Live::new(config.guardrails.tombstone.fail()),
            paxos,
            batchlog_replayer: BatchlogReplayer::new(coordinator.clone(), registry),
            coordinator,
        })
    }

    /// Returns the parts that the services of every node use.
    pub(crate) fn into_data_path(self, local: LocalServices) -> DataPath {
        let repair = self.repair.clone();
        DataPath {
            local,
            coordinator: self.coordinator.clone(),
            paxos: self.paxos.clone(),
            paxos_repair: Some(self.paxos_repair.clone()),
            repair_table: Some(Arc::new(move |table, task| {
                Box::pin(repair_primary_ranges(repair.clone(), table, task))
            })),
            hints: Some(self.hints.clone()),
            counter_tombstones_max: Some(self.counter_tombstones_max.clone()),
            replication: Some(Arc::new(self)),
        }
    }

    /// Starts serving the replica verbs and spawns the background tasks. Called once.
    pub(crate) fn start(self: &Arc<Self>, tasks: &Supervisor, verbs: &VerbRegistry) {
        self.replica.register_verbs(verbs);
        self.reads.register_verbs(verbs);
        counters::register_verbs(&self.coordinator, self.counter_tombstones_max.clone(), verbs);
        self.paxos.register_verbs(verbs);
        self.hints.register_verbs(verbs);
        self.streams.register_verbs(verbs);
        tasks.spawn("health probes", self.reads.clone().run_probes(tasks.clone()));
        tasks.spawn("stream maintenance", self.streams.clone().run());
        tasks.spawn_worker("helenus-hints", self.hints.clone().run(self.coordinator.clone()));
        tasks.spawn_background("helenus-repair", self.repair.clone().run());
        self.corruption_recovery.start(tasks);
        tasks.spawn_worker("helenus-runs", self.rollback.clone().run());
        tasks.spawn_worker("helenus-batches", self.clone().replay_batchlog(tasks.clone()));
        self.paxos_repair.start(verbs);
        self.range_movements.start(verbs);
    }

    /// Closes the services' worker pools. Call it once their supervisor is stopping.
    pub(crate) fn close(&self) {
        self.streams.close();
        self.repair.close();
    }

    /// Rejects all requests and shuts the node down if its data directory turns out to be stale.
    pub(crate) async fn stop_if_stale(self: Arc<Self>, failure_state: Arc<FailureState>) {
        let phase_changed = &self.rollback.store.runs.phase_changed;
        let unrecoverable = wait_for([phase_changed], || self.rollback.check_recoverable().err());
        let reason = match select(pin!(self.repair.watch_directory()), pin!(unrecoverable)).await {
            Either::Left((None, _)) => return,
            Either::Left((Some(error), _)) => error.to_string(),
            Either::Right((error, _)) => error.to_string(),
        };
        self.engine.drain();
        failure_state.set_fatal(reason);
    }

    /// Periodically replays logged batches abandoned by their coordinators.
    async fn replay_batchlog(self: Arc<Self>, tasks: Supervisor) {
        while !tasks.is_stopping() {
            let has_backlog = self.batchlog_replayer.run_round().await;
            if !has_backlog && tasks.sleep(BatchlogReplayer::INTERVAL).await.is_err() {
                return;
            }
        }
    }
}

/// See [`helenus_consensus::RepairTable`].
async fn repair_primary_ranges(
    repair: Arc<RepairService>,
    table: Arc<Table>,
    task: Task,
) -> Result<(), String> {
    let scope = RepairScope { tables: vec![table], primary_only: true, ..Default::default() };
    let summary = repair.repair(&scope, &task).await.map_err(|error| error.to_string())?;
    // Only a recorded repair is known to be durable on every replica.
    if summary.ranges_skipped > 0 || summary.ranges_recorded < summary.ranges_compared {
        return Err(format!("the repair was incomplete: {}", summary.warnings.join("; ")));
    }
    Ok(())
}

fn rollback_recovery(
    config: &Config,
    store: &Arc<LocalStore>,
    messaging: &Messaging,
    tasks: &Supervisor,
    locator: &Arc<ReplicaLocator>,
    paxos: &Arc<Paxos>,
    hints: &Arc<Hints>,
) -> Arc<RollbackRecovery> {
    Arc::new(RollbackRecovery {
        store: store.clone(),
        internode: messaging.internode.clone(),
        locator: locator.clone(),
        paxos: paxos.clone(),
        hints: hints.clone(),
        tasks: tasks.clone(),
        gossip: messaging.gossip.reader(),
        was_sole_voter: is_sole_voter(store),
        allow_stale_directory: config.repair.allow_stale_directory,
        seen_epoch: 0.into(),
        checked: Mutex::default(),
        must_withdraw: Mutex::new(store.runs.is_catching_up()),
    })
}

fn is_sole_voter(store: &LocalStore) -> bool {
    let state = store.metadata.state();
    let voters = state.members.active().filter(|member| member.voter);
    voters.map(|member| member.host_id).eq([store.metadata.host_id()])
}

fn open_hints(
    platform: &Platform,
    config: &Config,
    messaging: &Messaging,
    tasks: &Supervisor,
    services: &LocalServices,
    store: &LocalStore,
) -> Result<Arc<Hints>, OpenError> {
    let options = HintOptions {
        config: config.cluster.hints.clone(),
        ..HintOptions::new(config.data_dir.join("hints"))
    };
    let dir = options.dir.clone();
    let hint_store = HintStore::open(platform.disk.clone(), platform.random.clone(), options)
        .map_err(|error| OpenError::Hints(error.into()))?;
    let downtime = DowntimeTracker::open(platform.disk.clone(), &dir, platform.clock.monotonic())
        .map_err(|error| OpenError::Hints(error.into()))?;
    let hints_context = HintsContext {
        clock: platform.clock.clone(),
        tasks: tasks.clone(),
        metadata: store.metadata.clone(),
        liveness: messaging.gossip.liveness(),
        internode: messaging.internode.clone(),
        locator: services.locator.clone(),
        replica: services.replica.clone(),
        available_bytes: store.available_bytes.clone(),
    };
    let host_id = store.metadata.host_id();
    Ok(Arc::new(Hints::new(hint_store, downtime, host_id, hints_context)))
}

/// Makes background work yield to the clients of other nodes, which this node serves as a replica.
fn protect_replica_requests(store: &LocalStore, messaging: &Messaging, tasks: &Supervisor) {
    let latency = messaging.internode.metrics().replica_latency.clone();
    let cores = tasks.runtime().parallelism();
    store.engine.io_budget().follow(cores, move || vec![latency.snapshot()]);
}

/// Records the nodes that may lack writes because this node crashed.
fn record_crash_losses(store: &LocalStore, hints: &Hints) {
    if store.may_have_lost_writes.load(Ordering::SeqCst) {
        hints.record_lost(store.metadata.host_id());
    }
    let state = store.metadata.state();
    if store.may_have_lost_hints && state.members.active().count() > 1 {
        // Unflushed hints leave no trace of their targets. This node is included, because recovery
        // cannot always tell a corrupt last commit log group from a torn write.
        for member in state.members.active() {
            hints.record_lost(member.host_id);
        }
    }
}
