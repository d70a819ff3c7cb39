//! What is on several nodes: this node as a replica for others, its hints for them, the data that it
//! is to receive, and the batches that it keeps for others.

use std::sync::Arc;
use std::time::Duration;

use helenus_platform::runtime::BoxFuture;

use super::background::wait;
use super::cluster::Connected;
use super::conditional::Decider;
use super::copied::Copied;
use super::messages::ReplicaMessages;
use super::{Node, OpenError, remote_traces};
use helenus_cluster::metadata::Metadata;
use helenus_coordinator::batch_log::Replay;
use helenus_coordinator::hints::{Absences, HintOptions, HintStore, Hints, HintsWorld};
use helenus_coordinator::read::{ReadMetrics, ReadWorld};
use helenus_coordinator::replica_read::ReplicaReader;
use helenus_coordinator::{
    CounterLeader, MoveCounts, Mover, Peers, Replica, ReplicaWrites, WaitingWrites, batch_log,
};
use helenus_internode::{Incoming, Peer, Received, ReplyWriter, Verb};
use helenus_query::source::Views;
use helenus_telemetry::{Counter, Gauge};

/// How often batches that were left behind are looked for.
const BATCHES_EVERY: Duration = Duration::from_secs(10);

struct Rows {
    replica: Replica,
    decider: Decider,
    copied: Copied,
    metadata: Arc<Metadata>,
    views: Arc<dyn Views>,
}

impl ReplicaMessages for Rows {
    fn receive(&self, from: &Peer, message: Incoming, reply: &mut ReplyWriter<'_>) -> Received {
        match message.verb {
            Verb::Conditional => self.decider.receive(message),
            Verb::TraceRead => {
                remote_traces::serve(&*self.views, &self.metadata.schema(), &message.payload, reply)
            }
            Verb::Copy => {
                let received = self.replica.receive(&message, reply);
                self.copied.count(from.host_id, &self.metadata, received, reply)
            }
            _ => self.replica.receive(&message, reply),
        }
    }
}

/// What is counted of batches that coordinators have left behind.
struct Replays {
    replayed: Arc<Counter>,
    failed: Arc<Counter>,
    found: Arc<Gauge>,
}

/// The work that a member does for others, and for itself among them.
pub(super) struct Replication {
    hints: Arc<Hints>,
    mover: Arc<Mover>,
    copied: Copied,
}

impl Replication {
    /// Ends the work; what was taken is written first.
    pub(super) fn stop(&self) {
        self.hints.stop();
        self.mover.stop();
    }
}

impl Node {
    /// Takes part in what is on several nodes. Once, when the node is open and listens.
    ///
    /// # Errors
    /// Those of the disk, on which hints are kept.
    #[expect(clippy::too_many_lines, reason = "constructs the services in dependency order")]
    pub(super) fn replicate(&self, connected: &Connected) -> Result<(), OpenError> {
        let (shared, world, internode) = (&self.shared, self.world(), &connected.internode);
        let services = &shared.services;
        let own = self.identity().host_id;
        let options = HintOptions::new(shared.dir.join("hints"));
        let dir = options.dir.clone();
        let refused = |error: &dyn std::fmt::Display| OpenError::Cluster(format!("hints: {error}"));
        let store = HintStore::open(world.disk.clone(), world.random.clone(), options);
        let store = store.map_err(|error| refused(&error))?;
        let absences = Absences::open(world.disk.clone(), &dir, world.clock.monotonic());
        let hints = Arc::new(Hints::new(
            store,
            absences.map_err(|error| refused(&error))?,
            own,
            HintsWorld {
                clock: world.clock.clone(),
                runtime: world.runtime.clone(),
                metadata: services.metadata.clone(),
                liveness: self.liveness().clone(),
                internode: internode.clone(),
                coordinator: Arc::downgrade(&services.coordinator),
            },
        ));
        let counters = Arc::new(CounterLeader {
            engine: services.engine.clone(),
            metadata: services.metadata.clone(),
            locks: services.locks.clone(),
            workers: shared.workers.clone(),
            clock: world.clock.clone(),
            counter_id: services.counter_id.clone(),
            tombstones_max: services.guardrails.limits.tombstone.fail(),
            coordinator: Arc::downgrade(&services.coordinator),
        });
        services.coordinator.set_peers(Peers {
            counters: counters.clone(),
            internode: internode.clone(),
            liveness: self.liveness().clone(),
            reads: Arc::new(ReadWorld {
                engine: services.engine.clone(),
                internode: internode.clone(),
                clock: world.clock.clone(),
                runtime: world.runtime.clone(),
                workers: shared.workers.clone(),
                latencies: Arc::default(),
                metrics: ReadMetrics::new(&connected.registry),
            }),
            hints: hints.clone(),
        });
        let decider = Decider::new(self);
        let replica = Replica {
            counters,
            hints: hints.clone(),
            writes: ReplicaWrites {
                engine: services.engine.clone(),
                metadata: services.metadata.clone(),
                clock: world.clock.clone(),
                waiting: Arc::new(WaitingWrites::of_peers(
                    services.engine.clone(),
                    world.clock.clone(),
                    world.runtime.clone(),
                )),
            },
            reads: ReplicaReader::new(
                services.engine.clone(),
                services.metadata.clone(),
                shared.workers.clone(),
                world.clock.clone(),
            ),
        };
        let counter = |name, help| connected.registry.counter(name, help, Vec::new());
        let copied = Copied::new(counter(
            "helenus_moves_sent_bytes_total",
            "Bytes of ranges that other nodes have copied from this one.",
        ));
        let metadata = services.metadata.clone();
        let views = services.views.clone();
        let rows = Rows { replica, decider, copied: copied.clone(), metadata, views };
        self.answer_for_rows(Arc::new(rows));
        let (coordinator, rate) =
            (services.coordinator.clone(), self.config().copy_bytes_per_second);
        let mover = Arc::new(Mover::new(coordinator, world.runtime.clone(), rate));
        let replays = Replays {
            replayed: counter(
                "helenus_batches_replayed_total",
                "Logged batches that coordinators left behind, and that were sent again.",
            ),
            failed: counter(
                "helenus_batch_replays_failed_total",
                "Times when logged batches that were left behind had to wait.",
            ),
            found: connected.registry.gauge(
                "helenus_batches_left_behind",
                "Logged batches that coordinators had left behind at the last look; no more than 128 are \
                 looked at.",
                Vec::new(),
            ),
        };
        let workers: [(&'static str, BoxFuture<'static, ()>); 3] = [
            ("helenus-hints", Box::pin(hints.clone().run())),
            ("helenus-mover", Box::pin(mover.clone().run())),
            ("helenus-batches", Box::pin(self.clone().replay_batches(replays))),
        ];
        for (name, work) in workers {
            self.spawn_counted_worker(name, work);
        }
        self.spawn_counted("handovers", |_| mover.clone().run_handovers());
        drop(shared.replication.set(Replication { hints, mover, copied }));
        Ok(())
    }

    /// What is kept for nodes that are away, if this one has others.
    pub(super) fn hints(&self) -> Option<&Arc<Hints>> {
        self.shared.replication.get().map(|replication| &replication.hints)
    }

    /// What this node has received for ranges to come, since its start.
    pub(super) fn move_counts(&self) -> Option<&MoveCounts> {
        self.shared.replication.get().map(|replication| replication.mover.counts())
    }

    /// Members that copy ranges from this node, and the bytes that they have taken since the last change of
    /// the ring.
    pub(super) fn copied(&self) -> Vec<([u8; 16], u64)> {
        let replication = self.shared.replication.get();
        let since = self.metadata().ring_version();
        replication.map_or_else(Vec::new, |replication| replication.copied.since(since))
    }

    /// How far this node is with the data that it is to receive, if there is any.
    pub(crate) fn move_progress(&self) -> Option<helenus_coordinator::MoveProgress> {
        self.shared.replication.get()?.mover.progress()
    }

    /// Replays the batches that coordinators have left behind.
    async fn replay_batches(self, replays: Replays) {
        let runtime = self.world().runtime.clone();
        loop {
            let epoch = self.shared.stopped.epoch();
            if self.is_stopping() {
                return;
            }
            let failure = match batch_log::replay_some(&self.shared.services.coordinator).await {
                Ok(Replay { found, replayed: count, failure }) => {
                    if count > 0 {
                        replays.replayed.add(count as u64);
                        tracing::info!(count, "replayed logged batches that were left behind");
                    }
                    replays.found.set(found as i64);
                    failure
                }
                Err(error) => Some(error),
            };
            if let Some(error) = failure {
                replays.failed.increment();
                tracing::warn!(%error, "batches that were left behind have to wait");
            }
            wait(runtime.as_ref(), BATCHES_EVERY, &self.shared.stopped, epoch).await;
        }
    }
}
