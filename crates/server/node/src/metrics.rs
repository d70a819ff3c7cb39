//! Node-level metrics, registered once and evaluated on each scrape.

mod resources;
mod tables;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use helenus_cluster::gossip_service::GossipReader;
use helenus_cluster::health::Condition;
use helenus_cluster::raft::Role;
use helenus_coordinator::hints::HintStats;
use helenus_internode::Direction::{self, Inbound, Outbound};
use helenus_internode::{Channel, ConnectionInfo};
use helenus_platform::cpu_shares::{LevelId, LevelStats};
use helenus_platform::io_budget::Work;
use helenus_platform::stretch;
use helenus_repair::RepairAge;
use helenus_telemetry::{Labels, Registry};
use helenus_topology::StreamingStats;

use crate::managed::ManagedServices;
use crate::reports::{PendingHints, gossip_endpoints, pending_hints, pool_rows};

type Samples = Vec<(Labels, f64)>;

/// A metric's name, its help text, and the function that computes it.
type Definition = (&'static str, &'static str, fn(&ManagedServices) -> Samples);

/// Registers the metrics that span the services of a node.
pub(crate) fn register(registry: &Registry, node: &Arc<ManagedServices>) {
    let topics = [
        REQUESTS,
        BACKGROUND_WORK,
        MEMBERS,
        METADATA,
        INTERNODE,
        REPLICATION,
        resources::DEFINITIONS,
    ];
    for &(name, help, read) in topics.into_iter().flatten() {
        let node = node.clone();
        registry.callback(name, help, move || read(&node));
    }
    resources::register_constants(registry, node);
    tables::register(registry, node);
    register_engine(registry, node);
}

const REQUESTS: &[Definition] = &[
    (
        "helenus_request_charged_seconds_total",
        "Estimated CPU time of the work that requests do without yielding.",
        |_| unlabeled(stretch::stats().charged.as_secs_f64()),
    ),
    (
        "helenus_thread_handovers_total",
        "Long computations whose other work was handed to a new thread.",
        |_| unlabeled(stretch::stats().left as f64),
    ),
    (
        "helenus_late_checkpoints_total",
        "Times that a request computed for over 50 ms without checking its limits.",
        |_| unlabeled(stretch::stats().late_checkpoints as f64),
    ),
    ("helenus_prepared_statements", "Prepared statements in the cache.", |node| {
        unlabeled(node.requests.statements.count() as f64)
    }),
    (
        "helenus_request_failures_total",
        "Requests that failed to reach their consistency level, by error and \
         consistency level.",
        |node| node.requests.rejections.samples(),
    ),
    ("helenus_ready", "1 if the node serves clients as a member of its cluster.", |node| {
        unlabeled(f64::from(node.check_readiness().is_ok()))
    }),
    (
        "helenus_writes_waiting_bytes",
        "Bytes of client writes waiting for memtable space.",
        |node| unlabeled(node.requests.write_queue.bytes() as f64),
    ),
    ("helenus_pending_tasks", "Pending tasks by pool, as in `helenus tpstats`.", |node| {
        labeled("pool", pool_rows(node).iter().map(|row| (&row.pool, row.pending as f64)))
    }),
    (
        "helenus_service_level_cpu_seconds_total",
        "CPU time of requests, counted while any service level exists.",
        |node| per_service_level(node, |stats| stats.cpu_time),
    ),
    (
        "helenus_service_level_throttled_seconds_total",
        "Time for which a service level has waited because it exceeded its share.",
        |node| per_service_level(node, |stats| stats.throttled_time),
    ),
];

const BACKGROUND_WORK: &[Definition] = &[
    ("helenus_tasks", "Unfinished tasks, as in `helenus tasks`.", |node| tasks(node, false)),
    ("helenus_tasks_finished_total", "Finished tasks, by outcome.", |node| tasks(node, true)),
    (
        "helenus_io_budget_share",
        "Seconds of background work allowed per second; 0 while the node is idle and has no limit.",
        |node| unlabeled(node.store.engine.io_budget().share().unwrap_or(0.0)),
    ),
    (
        "helenus_io_budget_spent_seconds_total",
        "Time that background work has been charged for, by kind.",
        |node| per_work(|work| node.store.engine.io_budget().spent(work)),
    ),
    (
        "helenus_io_budget_paused_seconds_total",
        "Time for which background work has paused to protect clients, by kind.",
        |node| per_work(|work| node.store.engine.io_budget().paused(work)),
    ),
    (
        "helenus_snapshot_deferred",
        "1 while the automatic snapshot of a committed TRUNCATE or DROP keeps failing.",
        |node| unlabeled(f64::from(node.store.snapshots.has_deferred())),
    ),
];

const MEMBERS: &[Definition] = &[
    ("helenus_members", "Cluster members by state and liveness, as seen by this node.", members),
    (
        "helenus_gossip_phi",
        "Failure detector phi value per peer. A peer is convicted at 4.",
        gossip_phi,
    ),
    (
        "helenus_gossip_messages_dropped_total",
        "Gossip messages dropped because the inbox was full.",
        |node| gossip_counter(node, GossipReader::dropped_messages),
    ),
    (
        "helenus_gossip_other_cluster_total",
        "Gossip messages received from other clusters.",
        |node| gossip_counter(node, |gossip| gossip.counters().rejected_cluster),
    ),
    ("helenus_gossip_timeouts_total", "Gossip exchanges that timed out.", |node| {
        gossip_counter(node, |gossip| gossip.counters().exchanges_timed_out)
    }),
    ("helenus_gossip_convictions_total", "Peers marked down by the failure detector.", |node| {
        gossip_counter(node, |gossip| gossip.counters().convictions)
    }),
    (
        "helenus_clock_skew_seconds",
        "Offset of a peer's clock from the local clock; positive if the peer is ahead.",
        |node| {
            let skews = node.clock_skews.all();
            labeled("host_id", skews.iter().map(|(id, micros)| (id, *micros as f64 / 1e6)))
        },
    ),
    ("helenus_condition", "1 while the node has diagnosed this fault in itself.", |node| {
        let raised = node.store.health.conditions();
        labeled(
            "condition",
            Condition::ALL
                .map(|condition| (condition.name(), f64::from(raised.contains(condition)))),
        )
    }),
];

const METADATA: &[Definition] = &[
    ("helenus_feature_level", "The feature level of the cluster.", |node| {
        unlabeled(f64::from(node.store.metadata.state().feature_level))
    }),
    (
        "helenus_upgrade_pending",
        "1 if a member supports a higher feature level than the cluster's, until `helenus finalizeupgrade`.",
        |node| unlabeled(f64::from(node.store.metadata.state().pending_feature_level().is_some())),
    ),
    (
        "helenus_transaction_tables_enabling",
        "Tables whose `transactional_mode` is on, but which transactions cannot use yet.",
        |node| {
            let state = node.store.metadata.state();
            let enabling = state.transaction_states().filter(|(_, table)| table.is_enabling());
            unlabeled(enabling.count() as f64)
        },
    ),
    ("helenus_roles", "The number of roles.", |node| {
        unlabeled(node.store.metadata.roles().iter().len() as f64)
    }),
    ("helenus_metadata_epoch", "The metadata epoch that this node has applied.", |node| {
        unlabeled(node.store.metadata.state().epoch as f64)
    }),
    ("helenus_metadata_term", "The current term of the metadata Raft group.", |node| {
        unlabeled(node.store.metadata.raft_status().term as f64)
    }),
    ("helenus_metadata_is_leader", "1 if this node is the metadata leader.", |node| {
        unlabeled(f64::from(node.store.metadata.raft_status().role == Role::Leader))
    }),
    ("helenus_metadata_has_leader", "1 if this node knows the metadata leader.", |node| {
        unlabeled(f64::from(node.store.metadata.raft_status().leader.is_some()))
    }),
    (
        "helenus_metadata_queue_length",
        "Messages, proposals and queries queued for the local metadata Raft task.",
        |node| unlabeled(node.store.metadata.stats().pending as f64),
    ),
    (
        "helenus_metadata_commit_timeouts_total",
        "Proposals by this node that were not committed in time: DDL, TRUNCATE \
         and membership changes. Membership changes are retried.",
        |node| unlabeled(node.store.metadata.stats().commit_timeouts as f64),
    ),
    (
        "helenus_metadata_apply_timeouts_total",
        "Times a live member did not apply a committed proposal in time.",
        |node| unlabeled(node.store.metadata.stats().ack_timeouts as f64),
    ),
];

const INTERNODE: &[Definition] = &[
    ("helenus_internode_queue_bytes", "Bytes queued for sending to peers.", |node| {
        per_channel(node, Outbound, |connection| connection.queued_bytes)
    }),
    ("helenus_internode_queue_messages", "Messages queued for sending to peers.", |node| {
        per_channel(node, Outbound, |connection| connection.queued)
    }),
    ("helenus_internode_pending_requests", "Outbound requests awaiting a response.", |node| {
        per_channel(node, Outbound, |connection| connection.pending)
    }),
    (
        "helenus_internode_requests_deferred",
        "Inbound internode requests that left the fast path and are in flight.",
        |node| per_channel(node, Inbound, |connection| connection.pending),
    ),
    (
        "helenus_internode_reconnects_total",
        "Outbound connections that were re-established.",
        reconnects,
    ),
];

const REPLICATION: &[Definition] = &[
    (
        "helenus_repair_oldest_unrepaired_seconds",
        "Time since the last repair of this node's least recently repaired range.",
        |node| unlabeled(repair_age(node).seconds as f64),
    ),
    (
        "helenus_repair_ranges_never_repaired",
        "Per-table ranges of this node that have other replicas and were never repaired.",
        |node| unlabeled(repair_age(node).ranges_never_repaired as f64),
    ),
    ("helenus_hints_stored_total", "Hints stored for replicas that missed a write.", |node| {
        hint_counter(node, |stats| &stats.accepted)
    }),
    (
        "helenus_hints_rejected_total",
        "Hints not stored because the hint window has passed, a limit was reached \
         or hinted handoff is disabled.",
        |node| hint_counter(node, |stats| &stats.rejected),
    ),
    ("helenus_hints_delivered_total", "Hints acknowledged by their targets.", |node| {
        hint_counter(node, |stats| &stats.delivered)
    }),
    (
        "helenus_hints_failed_batches_total",
        "Hint batches that were not acknowledged and will be retried.",
        |node| hint_counter(node, |stats| &stats.failed_batches),
    ),
    (
        "helenus_hints_expired_total",
        "Hints discarded because they expired or their tables were dropped.",
        |node| hint_counter(node, |stats| &stats.expired),
    ),
    ("helenus_hints_files", "Hint files per target.", |node| {
        per_hint_target(node, |target| target.total_files)
    }),
    ("helenus_hints_bytes", "Bytes of hints on disk per target.", |node| {
        per_hint_target(node, |target| target.bytes)
    }),
    ("helenus_hints_pending_bytes", "Bytes of hints not yet written to disk per target.", |node| {
        per_hint_target(node, |target| target.pending_bytes)
    }),
    (
        "helenus_stream_sessions_started_total",
        "Inbound stream sessions started, including retries.",
        |node| stream_counter(node, |stats| &stats.sessions_started),
    ),
    ("helenus_stream_sessions_completed_total", "Inbound stream sessions completed.", |node| {
        stream_counter(node, |stats| &stats.sessions_completed)
    }),
    (
        "helenus_stream_sessions_ranges_received_total",
        "Token ranges received by streaming.",
        |node| stream_counter(node, |stats| &stats.ranges_received),
    ),
    (
        "helenus_stream_sessions_ranges_remaining",
        "Token ranges that remain to be streamed to this node.",
        |node| unlabeled(node.stream_progress().unwrap_or_default().ranges_remaining() as f64),
    ),
    (
        "helenus_topology_operations_active",
        "Topology operations in progress in the cluster.",
        |node| unlabeled(node.store.metadata.state().operations.active().count() as f64),
    ),
    (
        "helenus_topology_receivers_suspended",
        "Nodes that are suspended from streaming their future ranges.",
        |node| unlabeled(node.store.metadata.state().suspended.len() as f64),
    ),
];

fn unlabeled(value: f64) -> Samples {
    vec![(Vec::new(), value)]
}

/// Returns samples that differ in one label.
fn labeled(label: &'static str, values: impl IntoIterator<Item = (impl ToString, f64)>) -> Samples {
    values.into_iter().map(|(name, value)| (vec![(label, name.to_string())], value)).collect()
}

fn per_service_level(node: &ManagedServices, read: fn(LevelStats) -> Duration) -> Samples {
    let seconds = |id| read(node.store.workers.cpu_shares().stats(id)).as_secs_f64();
    let mut levels = vec![(helenus_auth::DEFAULT_LEVEL_NAME.to_owned(), seconds(LevelId::DEFAULT))];
    for level in node.store.metadata.roles().service_levels().iter() {
        levels.push((level.name.clone(), seconds(LevelId(level.id))));
    }
    labeled("service_level", levels)
}

fn tasks(node: &ManagedServices, is_finished: bool) -> Samples {
    let mut samples = Vec::new();
    for ((kind, state), count) in node.store.task_registry.counts() {
        if state.is_finished() == is_finished {
            samples.push((vec![("kind", kind.into()), ("state", state.to_string())], count as f64));
        }
    }
    samples
}

fn per_work(read: impl Fn(Work) -> Duration) -> Samples {
    labeled("kind", Work::ALL.map(|(work, name)| (name, read(work).as_secs_f64())))
}

fn members(node: &ManagedServices) -> Samples {
    // Always present, so that a query for down members has a result.
    let mut counts = BTreeMap::from([(("normal".to_owned(), false), 0_u64)]);
    for member in node.store.metadata.state().members.active() {
        let up = node.membership.liveness.is_up(&member.host_id);
        *counts.entry((member.state.to_string(), up)).or_default() += 1;
    }
    let labels = |(state, up): (String, bool)| vec![("state", state), ("up", up.to_string())];
    counts.into_iter().map(|(key, count)| (labels(key), count as f64)).collect()
}

fn gossip_phi(node: &ManagedServices) -> Samples {
    let Some(gossip) = node.membership.gossip() else { return Vec::new() };
    let mut peers = gossip_endpoints(&gossip.reader(), &node.store.metadata.state());
    peers.retain(|peer| !peer.address.is_empty());
    labeled("peer", peers.into_iter().filter_map(|peer| Some((peer.address, peer.phi?))))
}

fn gossip_counter(node: &ManagedServices, read: fn(&GossipReader) -> u64) -> Samples {
    let Some(gossip) = node.membership.gossip() else { return Vec::new() };
    unlabeled(read(&gossip.reader()) as f64)
}

fn per_channel(
    node: &ManagedServices,
    direction: Direction,
    read: fn(&ConnectionInfo) -> usize,
) -> Samples {
    let mut connections = node.connections();
    connections.retain(|connection| connection.direction == direction);
    let total = |channel: Channel| {
        let connections = connections.iter().filter(|connection| connection.channel == channel);
        (channel.name(), connections.map(read).sum::<usize>() as f64)
    };
    labeled("channel", Channel::ALL.map(total))
}

fn reconnects(node: &ManagedServices) -> Samples {
    let mut by_peer = BTreeMap::<String, f64>::new();
    for connection in node.connections() {
        if connection.direction == Outbound {
            let count = by_peer.entry(connection.address.to_string()).or_default();
            *count += connection.opened.saturating_sub(1) as f64;
        }
    }
    labeled("peer", by_peer)
}

fn repair_age(node: &ManagedServices) -> RepairAge {
    let host = node.store.metadata.host_id();
    node.repair_ages(Some(host)).remove(&host).unwrap_or_default()
}

fn hint_counter(node: &ManagedServices, select: fn(&HintStats) -> &AtomicU64) -> Samples {
    let Some(hints) = node.hints() else { return Vec::new() };
    unlabeled(select(hints.stats()).load(Relaxed) as f64)
}

fn per_hint_target(node: &ManagedServices, read: fn(&PendingHints) -> u64) -> Samples {
    let Some(hints) = node.hints() else { return Vec::new() };
    let targets = pending_hints(hints, &*node.membership.liveness, &node.store.metadata.state());
    labeled("host_id", targets.iter().map(|target| (&target.host_id, read(target) as f64)))
}

fn stream_counter(node: &ManagedServices, select: fn(&StreamingStats) -> &AtomicU64) -> Samples {
    let Some(replication) = &node.replication else { return Vec::new() };
    unlabeled(select(replication.range_movements.stats()).load(Relaxed) as f64)
}

fn register_engine(registry: &Registry, node: &ManagedServices) {
    for (index, (name, help, _)) in node.store.engine.metrics().all().into_iter().enumerate() {
        let name = match name.strip_suffix("_now") {
            Some(gauge) => format!("helenus_engine_{gauge}"),
            None => format!("helenus_engine_{name}_total"),
        };
        let engine = node.store.engine.clone();
        registry.callback(Box::leak(name.into_boxed_str()), help, move || {
            unlabeled(engine.metrics().all().get(index).map_or(0, |(_, _, value)| *value) as f64)
        });
    }
}
