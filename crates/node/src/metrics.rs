//! Node-level metrics, registered once and evaluated on each scrape.

mod resources;
mod tables;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::managed::ManagedServices;
use crate::pools::pool_rows;
use helenus_cluster::gossip_service::GossipReader;
use helenus_cluster::health::Condition;
use helenus_cluster::metadata::Metadata;
use helenus_cluster::metadata::MetadataStats;
use helenus_cluster::raft::Role;
use helenus_coordinator::hints::{HintBacklog, HintStats};
use helenus_frontend::handler::RequestState;
use helenus_gossip::HostId;
use helenus_internode::{Channel, ConnectionInfo, Direction};
use helenus_repair::RepairAge;
use helenus_telemetry::{Labels, MetricKind, Registry};
use helenus_topology::StreamingStats;
use parking_lot::Mutex;

pub use resources::ResourceUsage;

/// A metric's name, help text and accessor.
type MetricDef<T, R> = (&'static str, &'static str, fn(&T) -> R);

fn unlabeled(value: f64) -> Vec<(Labels, f64)> {
    vec![(Vec::new(), value)]
}

/// The metrics registry, with the node-level metrics registered on first use.
pub(crate) struct MetricsService {
    registry: Arc<Registry>,
    pending_metrics: Mutex<Option<NodeMetrics>>,
}

impl MetricsService {
    pub(crate) fn new(registry: Arc<Registry>, metrics: NodeMetrics) -> MetricsService {
        MetricsService { registry, pending_metrics: Mutex::new(Some(metrics)) }
    }

    pub(crate) fn registry(&self) -> Arc<Registry> {
        if let Some(metrics) = self.pending_metrics.lock().take() {
            metrics.register(&self.registry);
        }
        self.registry.clone()
    }
}

/// The sources of the node-level metrics: the state that admin commands report, and request counts.
pub(crate) struct NodeMetrics {
    pub(crate) managed: Arc<ManagedServices>,
    pub(crate) requests: RequestState,
}

impl NodeMetrics {
    fn register(&self, registry: &Registry) {
        resources::register(registry, &self.managed);
        tables::register(registry, &self.managed);
        self.register_engine(registry);
        self.register_tasks(registry);
        self.register_members(registry);
        self.register_metadata(registry);
        self.register_connections(registry);
        self.register_hints(registry);
        self.register_repair(registry);
        self.register_streaming(registry);
        let requests = self.requests.clone();
        registry.callback(
            "helenus_prepared_statements",
            "Prepared statements in the cache.",
            MetricKind::Gauge,
            move || unlabeled(requests.statements.count() as f64),
        );
        let requests = self.requests.clone();
        registry.callback(
            "helenus_request_failures_total",
            "Requests that failed to reach their consistency level, by error and \
             consistency level.",
            MetricKind::Counter,
            move || requests.rejections.samples(),
        );
        let managed = self.managed.clone();
        registry.callback(
            "helenus_ready",
            "1 if the node serves clients as a member of its cluster.",
            MetricKind::Gauge,
            move || unlabeled(f64::from(managed.readiness.check().is_ok())),
        );
        let managed = self.managed.clone();
        registry.callback(
            "helenus_writes_waiting_bytes",
            "Bytes of client writes waiting for memtable space.",
            MetricKind::Gauge,
            move || unlabeled(managed.requests.write_queue.bytes() as f64),
        );
        let managed = self.managed.clone();
        registry.callback(
            "helenus_pending_tasks",
            "Pending tasks by pool, as in `helenus tpstats`.",
            MetricKind::Gauge,
            move || {
                let pools = pool_rows(&managed).into_iter();
                pools.map(|row| (vec![("pool", row.pool)], row.pending as f64)).collect()
            },
        );
    }

    fn register_tasks(&self, registry: &Registry) {
        let running = MetricKind::Gauge;
        let finished = MetricKind::Counter;
        for (name, help, kind, is_finished) in [
            ("helenus_tasks", "Unfinished tasks, as in `helenus tasks`.", running, false),
            ("helenus_tasks_finished_total", "Finished tasks, by outcome.", finished, true),
        ] {
            let tasks = self.managed.task_registry.clone();
            registry.callback(name, help, kind, move || {
                let counts = tasks.counts().into_iter();
                counts
                    .filter(|((_, state), _)| state.is_finished() == is_finished)
                    .map(|((kind, state), count)| {
                        (vec![("kind", kind.into()), ("state", state.to_string())], count as f64)
                    })
                    .collect()
            });
        }
    }

    fn register_engine(&self, registry: &Registry) {
        for (index, (name, help, _)) in
            self.managed.store.engine.metrics().all().into_iter().enumerate()
        {
            let engine = self.managed.store.engine.clone();
            let kind = if name.ends_with("_now") { MetricKind::Gauge } else { MetricKind::Counter };
            registry.callback(metric_name(name, kind), help, kind, move || {
                let value = engine.metrics().all().get(index).map_or(0, |(_, _, value)| *value);
                unlabeled(value as f64)
            });
        }
    }

    fn register_members(&self, registry: &Registry) {
        let managed = self.managed.clone();
        registry.callback(
            "helenus_members",
            "Cluster members by state and liveness, as seen by this node.",
            MetricKind::Gauge,
            move || {
                // Always present, so that a query for down members has a result.
                let mut counts = BTreeMap::from([(("normal".to_owned(), false), 0_u64)]);
                for member in managed.store.metadata.state().members.active() {
                    let up = managed.membership.liveness.is_up(&member.host_id);
                    *counts.entry((member.state.to_string(), up)).or_default() += 1;
                }
                let labels =
                    |(state, up): (String, bool)| vec![("state", state), ("up", up.to_string())];
                counts.into_iter().map(|(key, count)| (labels(key), count as f64)).collect()
            },
        );
        let managed = self.managed.clone();
        registry.callback(
            "helenus_gossip_phi",
            "Failure detector phi value per peer. A peer is convicted at 4.",
            MetricKind::Gauge,
            move || {
                let Some(gossip) = managed.membership.gossip() else { return Vec::new() };
                let gossip = gossip.reader();
                let view = gossip.view();
                let phi = |heartbeat: &helenus_gossip::HeartbeatStatus| {
                    let address = view.get(heartbeat.host)?.address?;
                    Some((vec![("peer", address.to_string())], heartbeat.phi?))
                };
                gossip.heartbeats().iter().filter_map(phi).collect()
            },
        );
        let counters: [MetricDef<GossipReader, u64>; 4] = [
            (
                "helenus_gossip_messages_dropped_total",
                "Gossip messages dropped because the inbox was full.",
                GossipReader::dropped_messages,
            ),
            (
                "helenus_gossip_other_cluster_total",
                "Gossip messages received from other clusters.",
                |gossip| gossip.counters().rejected_cluster,
            ),
            ("helenus_gossip_timeouts_total", "Gossip exchanges that timed out.", |gossip| {
                gossip.counters().exchanges_timed_out
            }),
            (
                "helenus_gossip_convictions_total",
                "Peers marked down by the failure detector.",
                |gossip| gossip.counters().convictions,
            ),
        ];
        for (name, help, read) in counters {
            let managed = self.managed.clone();
            registry.callback(name, help, MetricKind::Counter, move || {
                managed
                    .membership
                    .gossip()
                    .map_or_else(Vec::new, |gossip| unlabeled(read(&gossip.reader()) as f64))
            });
        }
        let managed = self.managed.clone();
        registry.callback(
            "helenus_clock_skew_seconds",
            "Offset of a peer's clock from the local clock; positive if the peer is ahead.",
            MetricKind::Gauge,
            move || {
                let skews = managed.clock_skews.all();
                let labels = |host_id: &HostId| vec![("host_id", host_id.to_string())];
                skews.iter().map(|(id, micros)| (labels(id), *micros as f64 / 1e6)).collect()
            },
        );
        let snapshots = self.managed.store.snapshots.clone();
        let help = "1 while the automatic snapshot of a committed TRUNCATE or DROP keeps failing.";
        registry.callback("helenus_snapshot_deferred", help, MetricKind::Gauge, move || {
            unlabeled(f64::from(snapshots.has_deferred()))
        });
        let health = self.managed.store.health.clone();
        let help = "1 while the node has diagnosed this fault in itself.";
        registry.callback("helenus_condition", help, MetricKind::Gauge, move || {
            let raised = health.conditions();
            let sample = |condition: Condition| {
                let labels = vec![("condition", condition.name().to_owned())];
                (labels, f64::from(raised.contains(condition)))
            };
            Condition::ALL.map(sample).to_vec()
        });
    }

    fn register_metadata(&self, registry: &Registry) {
        let definitions: [MetricDef<Metadata, u64>; 8] = [
            ("helenus_feature_level", "The feature level of the cluster.", |metadata| {
                u64::from(metadata.state().feature_level)
            }),
            (
                "helenus_upgrade_pending",
                "1 if a member supports a higher feature level than the cluster's, until `helenus finalizeupgrade`.",
                |metadata| u64::from(metadata.state().pending_feature_level().is_some()),
            ),
            (
                "helenus_transaction_tables_enabling",
                "Tables whose `transactional_mode` is on, but which transactions cannot use yet.",
                |metadata| {
                    let state = metadata.state();
                    let tables = state.transaction_states();
                    tables.filter(|(_, table)| table.is_enabling()).count() as u64
                },
            ),
            ("helenus_roles", "The number of roles.", |metadata| {
                metadata.roles().iter().len() as u64
            }),
            (
                "helenus_metadata_epoch",
                "The metadata epoch that this node has applied.",
                |metadata| metadata.state().epoch,
            ),
            ("helenus_metadata_term", "The current term of the metadata Raft group.", |metadata| {
                metadata.raft_status().term
            }),
            ("helenus_metadata_is_leader", "1 if this node is the metadata leader.", |metadata| {
                u64::from(metadata.raft_status().role == Role::Leader)
            }),
            (
                "helenus_metadata_has_leader",
                "1 if this node knows the metadata leader.",
                |metadata| u64::from(metadata.raft_status().leader.is_some()),
            ),
        ];
        for (name, help, read) in definitions {
            let managed = self.managed.clone();
            registry.callback(name, help, MetricKind::Gauge, move || {
                unlabeled(read(&managed.store.metadata) as f64)
            });
        }
        type Definition = (MetricKind, &'static str, &'static str, fn(&MetadataStats) -> u64);
        let definitions: [Definition; 3] = [
            (
                MetricKind::Gauge,
                "helenus_metadata_queue_length",
                "Messages, proposals and queries queued for the local metadata Raft task.",
                |stats| stats.pending as u64,
            ),
            (
                MetricKind::Counter,
                "helenus_metadata_commit_timeouts_total",
                "Proposals by this node that were not committed in time: DDL, TRUNCATE \
                 and membership changes. Membership changes are retried.",
                |stats| stats.commit_timeouts,
            ),
            (
                MetricKind::Counter,
                "helenus_metadata_apply_timeouts_total",
                "Times a live member did not apply a committed proposal in time.",
                |stats| stats.ack_timeouts,
            ),
        ];
        for (kind, name, help, read) in definitions {
            let managed = self.managed.clone();
            registry.callback(name, help, kind, move || {
                unlabeled(read(&managed.store.metadata.stats()) as f64)
            });
        }
    }

    fn register_connections(&self, registry: &Registry) {
        let register_per_channel =
            |direction, (name, help, read): MetricDef<ConnectionInfo, usize>| {
                let managed = self.managed.clone();
                registry.callback(name, help, MetricKind::Gauge, move || {
                    let connections = managed
                        .membership
                        .internode()
                        .map_or_else(Vec::new, |internode| internode.connections());
                    let sample = |channel: Channel| {
                        let is_match = |connection: &&ConnectionInfo| {
                            (connection.direction, connection.channel) == (direction, channel)
                        };
                        let labels = vec![("channel", channel.name().to_owned())];
                        (
                            labels,
                            connections.iter().filter(is_match).map(read).sum::<usize>() as f64,
                        )
                    };
                    Channel::ALL.map(sample).into()
                });
            };
        let outbound: [MetricDef<ConnectionInfo, usize>; 3] = [
            ("helenus_internode_queue_bytes", "Bytes queued for sending to peers.", |connection| {
                connection.queued_bytes
            }),
            (
                "helenus_internode_queue_messages",
                "Messages queued for sending to peers.",
                |connection| connection.queued,
            ),
            (
                "helenus_internode_pending_requests",
                "Outbound requests awaiting a response.",
                |connection| connection.pending,
            ),
        ];
        outbound
            .into_iter()
            .for_each(|definition| register_per_channel(Direction::Outbound, definition));
        register_per_channel(
            Direction::Inbound,
            (
                "helenus_internode_requests_deferred",
                "Inbound internode requests that left the fast path and are in flight.",
                |connection| connection.pending,
            ),
        );
        let managed = self.managed.clone();
        registry.callback(
            "helenus_internode_reconnects_total",
            "Outbound connections that were re-established.",
            MetricKind::Counter,
            move || {
                let connections = managed
                    .membership
                    .internode()
                    .map_or_else(Vec::new, |internode| internode.connections());
                let mut reconnects_by_peer: BTreeMap<String, u64> = BTreeMap::new();
                for connection in connections
                    .iter()
                    .filter(|connection| connection.direction == Direction::Outbound)
                {
                    let count =
                        reconnects_by_peer.entry(connection.address.to_string()).or_default();
                    *count += connection.opened.saturating_sub(1);
                }
                reconnects_by_peer
                    .into_iter()
                    .map(|(peer, n)| (vec![("peer", peer)], n as f64))
                    .collect()
            },
        );
    }

    fn register_repair(&self, registry: &Registry) {
        let gauges: [MetricDef<RepairAge, u64>; 2] = [
            (
                "helenus_repair_oldest_unrepaired_seconds",
                "Time since the last repair of this node's least recently repaired range.",
                |age| age.seconds,
            ),
            (
                "helenus_repair_ranges_never_repaired",
                "Per-table ranges of this node that have other replicas and were never repaired.",
                |age| age.ranges_never_repaired,
            ),
        ];
        for (name, help, read) in gauges {
            let managed = self.managed.clone();
            registry.callback(name, help, MetricKind::Gauge, move || {
                let host = managed.store.metadata.host_id();
                let age = managed.repair_ages(Some(host)).remove(&host).unwrap_or_default();
                unlabeled(read(&age) as f64)
            });
        }
    }

    fn register_hints(&self, registry: &Registry) {
        type Definition = (&'static str, &'static str, fn(&HintStats) -> &AtomicU64);
        let counters: [Definition; 5] = [
            (
                "helenus_hints_stored_total",
                "Hints stored for replicas that missed a write.",
                |stats| &stats.accepted,
            ),
            (
                "helenus_hints_rejected_total",
                "Hints not stored because the hint window has passed, a limit was reached \
                 or hinted handoff is disabled.",
                |stats| &stats.rejected,
            ),
            ("helenus_hints_delivered_total", "Hints acknowledged by their targets.", |stats| {
                &stats.delivered
            }),
            (
                "helenus_hints_failed_batches_total",
                "Hint batches that were not acknowledged and will be retried.",
                |stats| &stats.failed_batches,
            ),
            (
                "helenus_hints_expired_total",
                "Hints discarded because they expired or their tables were dropped.",
                |stats| &stats.expired,
            ),
        ];
        for (name, help, read) in counters {
            let managed = self.managed.clone();
            registry.callback(name, help, MetricKind::Counter, move || {
                managed.hints().map_or_else(Vec::new, |hints| {
                    unlabeled(read(hints.stats()).load(Relaxed) as f64)
                })
            });
        }
        let gauges: [MetricDef<HintBacklog, u64>; 3] = [
            ("helenus_hints_files", "Hint files per target.", |backlog| backlog.files),
            ("helenus_hints_bytes", "Bytes of hints on disk per target.", |backlog| backlog.bytes),
            (
                "helenus_hints_pending_bytes",
                "Bytes of hints not yet written to disk per target.",
                |backlog| backlog.pending_bytes,
            ),
        ];
        for (name, help, read) in gauges {
            let managed = self.managed.clone();
            registry.callback(name, help, MetricKind::Gauge, move || {
                let backlogs =
                    managed.hints().map(|hints| hints.report_backlog()).unwrap_or_default();
                let labels = |host_id: &HostId| vec![("host_id", host_id.to_string())];
                backlogs.iter().map(|(id, backlog)| (labels(id), read(backlog) as f64)).collect()
            });
        }
    }

    fn register_streaming(&self, registry: &Registry) {
        type Definition = (&'static str, &'static str, fn(&StreamingStats) -> &AtomicU64);
        let counters: [Definition; 3] = [
            (
                "helenus_stream_sessions_started_total",
                "Inbound stream sessions started, including retries.",
                |counts| &counts.sessions_started,
            ),
            (
                "helenus_stream_sessions_completed_total",
                "Inbound stream sessions completed.",
                |counts| &counts.sessions_completed,
            ),
            (
                "helenus_stream_sessions_ranges_received_total",
                "Token ranges received by streaming.",
                |counts| &counts.ranges_received,
            ),
        ];
        for (name, help, read) in counters {
            let managed = self.managed.clone();
            registry.callback(name, help, MetricKind::Counter, move || {
                let counts = managed
                    .replication
                    .as_ref()
                    .map(|replication| replication.range_movements.stats());
                counts.map_or_else(Vec::new, |counts| unlabeled(read(counts).load(Relaxed) as f64))
            });
        }
        let managed = self.managed.clone();
        registry.callback(
            "helenus_topology_operations_active",
            "Topology operations in progress in the cluster.",
            MetricKind::Gauge,
            move || unlabeled(managed.store.metadata.state().operations.active().count() as f64),
        );
        let managed = self.managed.clone();
        registry.callback(
            "helenus_topology_receivers_suspended",
            "Nodes that are suspended from streaming their future ranges.",
            MetricKind::Gauge,
            move || unlabeled(managed.store.metadata.state().suspended.len() as f64),
        );
        let managed = self.managed.clone();
        registry.callback(
            "helenus_stream_sessions_ranges_remaining",
            "Token ranges that remain to be streamed to this node.",
            MetricKind::Gauge,
            move || {
                let progress = managed.stream_progress().unwrap_or_default();
                unlabeled(progress.ranges_total.saturating_sub(progress.ranges_completed) as f64)
            },
        );
    }
}

/// Converts an engine metric name to its Prometheus name. Leaks the string, so call it once per
/// metric.
fn metric_name(name: &str, kind: MetricKind) -> &'static str {
    let suffix = if kind == MetricKind::Counter { "_total" } else { "" };
    let name = name.strip_suffix("_now").unwrap_or(name);
    Box::leak(format!("helenus_engine_{name}{suffix}").into_boxed_str())
}
