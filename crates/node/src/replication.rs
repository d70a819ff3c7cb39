//! Wiring of the replication services: replica handlers, hinted handoff, streaming and batchlog
//! replay.

use std::sync::Arc;
use std::time::Duration;

use helenus_common::config::Config;

use super::cluster::Messaging;
use super::outbound_streams::OutboundStreams;
use super::store::LocalStore;
use super::tasks::TaskTracker;
use super::{OpenError, Platform};
use helenus_coordinator::batchlog::Replay;
use helenus_coordinator::hints::{DowntimeTracker, HintOptions, HintStore, Hints, HintsContext};
use helenus_coordinator::read::{ReadMetrics, ReadServices};
use helenus_coordinator::{
    Coordinator, CoordinatorServices, CounterLeader, Peers, Replica, batchlog,
};
use helenus_internode::{CommitLog, Failure, Position, Verb, VerbRegistry};
use helenus_platform::signal::Signal;
use helenus_replica::{ReplicaReader, ReplicaWrites, WriteWaitQueue, failure};
use helenus_storage::Engine;
use helenus_storage::model::LogPosition;
use helenus_telemetry::{Counter, Gauge, Registry};
use helenus_topology::RangeMovementDriver;

const BATCHLOG_REPLAY_INTERVAL: Duration = Duration::from_secs(10);

/// Exposes the engine's commit log to internode connections.
struct EngineCommitLog(Engine);

impl CommitLog for EngineCommitLog {
    fn watermark(&self) -> Position {
        self.0.acknowledged_position().0
    }

    fn write_out(&self, position: Position) {
        self.0.submit_deferred_writes(LogPosition(position));
    }

    fn watermark_signal(&self) -> &Signal {
        self.0.watermark_signal()
    }

    fn failure(&self) -> Option<Failure> {
        let text = format!("the node rejects writes until it is restarted: {}", self.0.failure()?);
        Some(Failure::new(failure::ENGINE, text))
    }
}

struct BatchlogMetrics {
    replayed: Arc<Counter>,
    failed: Arc<Counter>,
    abandoned: Arc<Gauge>,
}

/// The services of a node that replicates data with peers.
pub(crate) struct Replication {
    pub(crate) coordinator: Arc<Coordinator>,
    pub(crate) hints: Arc<Hints>,
    pub(crate) range_movements: Arc<RangeMovementDriver>,
    pub(crate) outbound_streams: OutboundStreams,
    replica: Arc<Replica>,
    batchlog_metrics: BatchlogMetrics,
    store: Arc<LocalStore>,
}

impl Replication {
    /// Opens the hint store and constructs the services. Blocks on disk I/O.
    pub(crate) fn new(
        platform: &Platform,
        config: &Config,
        store: &Arc<LocalStore>,
        messaging: &Messaging,
        registry: &Registry,
        local: CoordinatorServices,
    ) -> Result<Replication, OpenError> {
        let (internode, liveness) = (&messaging.internode, messaging.gossip.liveness());
        let options = HintOptions::new(config.data_dir.join("hints"));
        let dir = options.dir.clone();
        let hint_store = HintStore::open(platform.disk.clone(), platform.random.clone(), options)
            .map_err(|error| OpenError::Hints(error.into()))?;
        let downtime =
            DowntimeTracker::open(platform.disk.clone(), &dir, platform.clock.monotonic())
                .map_err(|error| OpenError::Hints(error.into()))?;
        // The coordinator stores hints, and the hint service redirects them through the coordinator.
        let coordinator = Arc::new_cyclic(|coordinator| {
            let hints = Arc::new(Hints::new(
                hint_store,
                downtime,
                store.metadata.host_id(),
                HintsContext {
                    clock: platform.clock.clone(),
                    runtime: platform.runtime.clone(),
                    metadata: store.metadata.clone(),
                    liveness: liveness.clone(),
                    internode: internode.clone(),
                    coordinator: coordinator.clone(),
                },
            ));
            let peers = Peers {
                internode: internode.clone(),
                liveness,
                reads: Arc::new(ReadServices {
                    engine: store.engine.clone(),
                    internode: internode.clone(),
                    clock: platform.clock.clone(),
                    runtime: platform.runtime.clone(),
                    workers: store.workers.clone(),
                    latencies: Arc::default(),
                    metrics: ReadMetrics::new(registry),
                }),
                hints,
            };
            Coordinator::new(local, config.timeouts, Some(peers))
        });
        let Some(hints) = coordinator.peers().map(|peers| peers.hints.clone()) else {
            unreachable!("the coordinator was constructed with peers")
        };
        let counters = Arc::new(CounterLeader {
            tombstones_max: config.guardrails.tombstone.fail(),
            coordinator: Arc::downgrade(&coordinator),
        });
        let replica = Replica {
            counters,
            hints: hints.clone(),
            writes: ReplicaWrites {
                engine: store.engine.clone(),
                metadata: store.metadata.clone(),
                clock: platform.clock.clone(),
                write_queue: Arc::new(WriteWaitQueue::for_peers(
                    store.engine.clone(),
                    platform.clock.clone(),
                    platform.runtime.clone(),
                )),
            },
            reads: ReplicaReader::new(
                store.engine.clone(),
                store.metadata.clone(),
                store.workers.clone(),
                platform.clock.clone(),
            ),
        };
        let counter = |name, help| registry.counter(name, help, Vec::new());
        let outbound_streams = OutboundStreams::new(counter(
            "helenus_stream_sessions_sent_bytes_total",
            "Bytes streamed to other nodes.",
        ));
        let (runtime, rate) = (platform.runtime.clone(), config.stream_throughput);
        let range_movements =
            Arc::new(RangeMovementDriver::new(coordinator.clone(), runtime, rate));
        let batchlog_metrics = BatchlogMetrics {
            replayed: counter(
                "helenus_batches_replayed_total",
                "Abandoned logged batches replayed from the batchlog.",
            ),
            failed: counter(
                "helenus_batch_replays_failed_total",
                "Batchlog replay rounds that failed and will be retried.",
            ),
            abandoned: registry.gauge(
                "helenus_batches_abandoned",
                "Abandoned logged batches found by the last batchlog scan, up to 128.",
                Vec::new(),
            ),
        };
        Ok(Replication {
            coordinator,
            hints,
            range_movements,
            outbound_streams,
            replica: Arc::new(replica),
            batchlog_metrics,
            store: store.clone(),
        })
    }

    /// Starts serving the replica verbs and spawns the background tasks. Called once.
    pub(crate) fn start(self: &Arc<Self>, tasks: &TaskTracker, verbs: &VerbRegistry) {
        let (store, replica) = (&self.store, self.replica.clone());
        verbs.set_commit_log(EngineCommitLog(store.engine.clone()));
        for verb in [
            Verb::Mutation,
            Verb::HintedMutation,
            Verb::Read,
            Verb::CounterMutation,
            Verb::BatchStore,
            Verb::BatchRemove,
            Verb::HintStore,
        ] {
            let replica = replica.clone();
            verbs.register(verb, move |_, message, reply| replica.receive(&message, reply));
        }
        let (streams, metadata) = (self.outbound_streams.clone(), store.metadata.clone());
        verbs.register(Verb::StreamRange, move |from, message, reply| {
            let received = replica.receive(&message, reply);
            streams.record(from.host_id, &metadata, received, reply)
        });
        tasks.spawn_worker("helenus-hints", self.hints.clone().run());
        tasks.spawn_worker("helenus-stream", self.range_movements.clone().run());
        tasks.spawn_worker("helenus-batches", self.clone().replay_batchlog(tasks.clone()));
        tasks.spawn("ownership transitions", self.range_movements.clone().run_progress_barrier());
    }

    /// Stops the services. Accepted hints are written to disk first.
    pub(crate) fn stop(&self) {
        self.hints.stop();
        self.range_movements.stop();
    }

    /// Periodically replays logged batches abandoned by their coordinators.
    async fn replay_batchlog(self: Arc<Self>, tasks: TaskTracker) {
        let metrics = &self.batchlog_metrics;
        while !tasks.is_stopping() {
            let failure = match batchlog::replay_batches(&self.coordinator).await {
                Ok(Replay { found: abandoned, replayed: count, failure }) => {
                    if count > 0 {
                        metrics.replayed.add(count as u64);
                        tracing::info!(count, "replayed abandoned batches");
                    }
                    metrics.abandoned.set(abandoned as i64);
                    failure
                }
                Err(error) => Some(error),
            };
            if let Some(error) = failure {
                metrics.failed.increment();
                tracing::warn!(%error, "batchlog replay failed, retrying");
            }
            tasks.sleep(BATCHLOG_REPLAY_INTERVAL).await;
        }
    }
}
