//! Wiring of the replication services: replica handlers, hinted handoff, streaming and batchlog
//! replay.

use std::sync::Arc;
use std::time::Duration;

use helenus_common::HostId;
use helenus_platform::runtime::BoxFuture;

use super::background::wait;
use super::cluster::Messaging;
use super::outbound_streams::OutboundStreams;
use super::{Node, OpenError, remote_traces};
use helenus_coordinator::batchlog::Replay;
use helenus_coordinator::hints::{DowntimeTracker, HintOptions, HintStore, Hints, HintsContext};
use helenus_coordinator::read::{ReadMetrics, ReadServices};
use helenus_coordinator::{CounterLeader, Peers, Replica, batchlog};
use helenus_internode::{CommitLog, Failure, Position, Verb};
use helenus_platform::signal::Signal;
use helenus_replica::{ReplicaReader, ReplicaWrites, WriteWaitQueue, failure};
use helenus_storage::Engine;
use helenus_storage::model::LogPosition;
use helenus_telemetry::{Counter, Gauge};
use helenus_topology::{RangeMovementDriver, StreamingStats};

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

/// The background replication services of a cluster member.
pub(super) struct Replication {
    hints: Arc<Hints>,
    range_movements: Arc<RangeMovementDriver>,
    outbound_streams: OutboundStreams,
}

impl Replication {
    /// Stops the services. Accepted hints are written to disk first.
    pub(super) fn stop(&self) {
        self.hints.stop();
        self.range_movements.stop();
    }
}

impl Node {
    /// Starts the replication services. Called once, when the node is open and listening.
    ///
    /// # Errors
    ///
    /// Fails if the hint store cannot be opened.
    #[expect(clippy::too_many_lines, reason = "constructs the services in dependency order")]
    pub(super) fn start_replication(&self, messaging: &Messaging) -> Result<(), OpenError> {
        let (shared, platform, internode) = (&self.shared, self.platform(), &messaging.internode);
        let services = shared.handler.services();
        let local_id = self.identity().host_id;
        let options = HintOptions::new(shared.dir.join("hints"));
        let dir = options.dir.clone();
        let hints_error =
            |error: &dyn std::fmt::Display| OpenError::Cluster(format!("hints: {error}"));
        let store = HintStore::open(platform.disk.clone(), platform.random.clone(), options);
        let store = store.map_err(|error| hints_error(&error))?;
        let downtime =
            DowntimeTracker::open(platform.disk.clone(), &dir, platform.clock.monotonic());
        let hints = Arc::new(Hints::new(
            store,
            downtime.map_err(|error| hints_error(&error))?,
            local_id,
            HintsContext {
                clock: platform.clock.clone(),
                runtime: platform.runtime.clone(),
                metadata: services.metadata.clone(),
                liveness: self.liveness().clone(),
                internode: internode.clone(),
                coordinator: Arc::downgrade(&services.coordinator),
            },
        ));
        let counters = Arc::new(CounterLeader {
            tombstones_max: services.guardrails.limits.tombstone.fail(),
            coordinator: Arc::downgrade(&services.coordinator),
        });
        services.coordinator.set_peers(Peers {
            internode: internode.clone(),
            liveness: self.liveness().clone(),
            reads: Arc::new(ReadServices {
                engine: self.engine().clone(),
                internode: internode.clone(),
                clock: platform.clock.clone(),
                runtime: platform.runtime.clone(),
                workers: shared.workers.clone(),
                latencies: Arc::default(),
                metrics: ReadMetrics::new(&messaging.registry),
            }),
            hints: hints.clone(),
        });
        let replica = Replica {
            counters,
            hints: hints.clone(),
            writes: ReplicaWrites {
                engine: self.engine().clone(),
                metadata: services.metadata.clone(),
                clock: platform.clock.clone(),
                write_queue: Arc::new(WriteWaitQueue::for_peers(
                    self.engine().clone(),
                    platform.clock.clone(),
                    platform.runtime.clone(),
                )),
            },
            reads: ReplicaReader::new(
                self.engine().clone(),
                services.metadata.clone(),
                shared.workers.clone(),
                platform.clock.clone(),
            ),
        };
        let counter = |name, help| messaging.registry.counter(name, help, Vec::new());
        let outbound_streams = OutboundStreams::new(counter(
            "helenus_stream_sessions_sent_bytes_total",
            "Bytes streamed to other nodes.",
        ));
        let (verbs, replica) = (&messaging.verbs, Arc::new(replica));
        verbs.set_commit_log(EngineCommitLog(self.engine().clone()));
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
        let (streams, metadata) = (outbound_streams.clone(), services.metadata.clone());
        verbs.register(Verb::StreamRange, move |from, message, reply| {
            let received = replica.receive(&message, reply);
            streams.record(from.host_id, &metadata, received, reply)
        });
        shared.handler.register_verbs(verbs);
        remote_traces::register_verbs(
            verbs,
            services.virtual_tables.clone(),
            services.metadata.clone(),
        );
        verbs.finish_registration();
        let (coordinator, rate) = (services.coordinator.clone(), self.config().stream_throughput);
        let range_movements =
            Arc::new(RangeMovementDriver::new(coordinator, platform.runtime.clone(), rate));
        let metrics = BatchlogMetrics {
            replayed: counter(
                "helenus_batches_replayed_total",
                "Abandoned logged batches replayed from the batchlog.",
            ),
            failed: counter(
                "helenus_batch_replays_failed_total",
                "Batchlog replay rounds that failed and will be retried.",
            ),
            abandoned: messaging.registry.gauge(
                "helenus_batches_abandoned",
                "Abandoned logged batches found by the last batchlog scan, up to 128.",
                Vec::new(),
            ),
        };
        let workers: [(&'static str, BoxFuture<'static, ()>); 3] = [
            ("helenus-hints", Box::pin(hints.clone().run())),
            ("helenus-stream", Box::pin(range_movements.clone().run())),
            ("helenus-batches", Box::pin(self.clone().replay_batchlog(metrics))),
        ];
        for (name, work) in workers {
            self.spawn_tracked_worker(name, work);
        }
        self.spawn_tracked("ownership transitions", |_| {
            range_movements.clone().run_progress_barrier()
        });
        drop(shared.replication.set(Replication { hints, range_movements, outbound_streams }));
        Ok(())
    }

    /// Returns the hint service, or `None` on a standalone node.
    #[must_use]
    pub fn hints(&self) -> Option<&Arc<Hints>> {
        self.shared.replication.get().map(|replication| &replication.hints)
    }

    /// Returns the inbound streaming counters since startup.
    pub(super) fn stream_counts(&self) -> Option<&StreamingStats> {
        self.shared.replication.get().map(|replication| replication.range_movements.stats())
    }

    /// Returns the bytes streamed to each peer since the last ring change.
    pub(super) fn bytes_streamed_by_peer(&self) -> Vec<(HostId, u64)> {
        let replication = self.shared.replication.get();
        let ring_version = self.metadata().ring_epoch();
        replication
            .map_or_else(Vec::new, |replication| replication.outbound_streams.since(ring_version))
    }

    /// Returns the progress of inbound streaming, if any is in progress.
    pub(crate) fn stream_progress(&self) -> Option<helenus_topology::StreamingProgress> {
        self.shared.replication.get()?.range_movements.progress()
    }

    /// Periodically replays logged batches abandoned by their coordinators.
    async fn replay_batchlog(self, metrics: BatchlogMetrics) {
        let runtime = self.platform().runtime.clone();
        loop {
            let epoch = self.shared.stopped.epoch();
            if self.is_stopping() {
                return;
            }
            let failure =
                match batchlog::replay_batches(&self.shared.handler.services().coordinator).await {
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
            wait(runtime.as_ref(), BATCHLOG_REPLAY_INTERVAL, &self.shared.stopped, epoch).await;
        }
    }
}
