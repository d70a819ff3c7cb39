//! What the node as a whole is measured by: registered once, asked for when somebody looks.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use cql_lite::types::text::print_uuid;

use super::Node;
use helenus_cluster::gossiping::GossipReader;
use helenus_cluster::metadata::MetadataFigures;
use helenus_cluster::raft::Role;
use helenus_coordinator::MoveCounts;
use helenus_coordinator::hints::{Counts, HintCounts};
use helenus_internode::{Channel, ConnectionView, Direction};
use helenus_telemetry::{Kind, Labels, Registry};

/// A metric's name, its meaning, and how it is read.
type Named<T, R> = (&'static str, &'static str, fn(&T) -> R);

/// A value without labels.
fn one(value: f64) -> Vec<(Labels, f64)> {
    vec![(Vec::new(), value)]
}

impl Node {
    pub(super) fn register_metrics(&self, registry: &Registry) {
        self.register_engine(registry);
        self.register_members(registry);
        self.register_connections(registry);
        self.register_hints(registry);
        self.register_moves(registry);
        let node = self.clone();
        registry.ask(
            "helenus_prepared_statements",
            "Prepared statements that are kept.",
            Kind::Gauge,
            move || one(node.shared.statements.len() as f64),
        );
        let node = self.clone();
        registry.ask(
            "helenus_request_failures_total",
            "Requests that replicas did not answer as their level asks, by error and level.",
            Kind::Counter,
            move || node.shared.refusals.all(),
        );
        let node = self.clone();
        registry.ask(
            "helenus_ready",
            "1 if the node serves clients as a member of its cluster.",
            Kind::Gauge,
            move || one(f64::from(node.readiness().is_ok())),
        );
        let node = self.clone();
        registry.ask(
            "helenus_writes_waiting_bytes",
            "Clients' writes that wait until a flush has freed memory for them.",
            Kind::Gauge,
            move || one(node.services().coordinator.waiting_bytes() as f64),
        );
        let node = self.clone();
        registry.ask(
            "helenus_work_waiting",
            "Work that waits, by who does it, with the names of `helenus tpstats`.",
            Kind::Gauge,
            move || {
                let pools = node.pool_stats().pools.into_iter();
                pools.map(|row| (vec![("pool", row.pool)], row.pending as f64)).collect()
            },
        );
    }

    fn register_engine(&self, registry: &Registry) {
        for (index, (name, help, _)) in self.engine().metrics().all().into_iter().enumerate() {
            let engine = self.engine().clone();
            let kind = if name.ends_with("_now") { Kind::Gauge } else { Kind::Counter };
            registry.ask(metric_name(name, kind), help, kind, move || {
                one(engine.metrics().all().get(index).map_or(0, |(_, _, value)| *value) as f64)
            });
        }
    }

    #[expect(clippy::too_many_lines, reason = "a flat list of metric registrations")]
    fn register_members(&self, registry: &Registry) {
        let node = self.clone();
        registry.ask(
            "helenus_members",
            "Members of the cluster, by state, and whether this node sees them up.",
            Kind::Gauge,
            move || {
                let mut counts: BTreeMap<(String, bool), u64> = BTreeMap::new();
                for member in node.metadata().state().members.present() {
                    let up = node.liveness().is_up(&member.host_id);
                    *counts.entry((member.state.to_string(), up)).or_default() += 1;
                }
                let labels =
                    |(state, up): (String, bool)| vec![("state", state), ("up", up.to_string())];
                counts.into_iter().map(|(key, count)| (labels(key), count as f64)).collect()
            },
        );
        let node = self.clone();
        registry.ask(
            "helenus_gossip_phi",
            "How suspicious the silence of another node is; at 4 it is taken for down.",
            Kind::Gauge,
            move || {
                let Some(heard) = node.shared.heard.get() else { return Vec::new() };
                let view = heard.view();
                let phi = |pulse: &helenus_gossip::Pulse| {
                    let address = view.get(pulse.host)?.address?;
                    Some((vec![("peer", address.to_string())], pulse.phi?))
                };
                heard.pulses().iter().filter_map(phi).collect()
            },
        );
        let counted: [Named<GossipReader, u64>; 4] = [
            (
                "helenus_gossip_messages_lost_total",
                "Messages of gossip that were lost because too many had come at once.",
                GossipReader::lost,
            ),
            (
                "helenus_gossip_other_cluster_total",
                "Messages of gossip from nodes of other clusters.",
                |heard| heard.counters().refused_cluster,
            ),
            (
                "helenus_gossip_unanswered_total",
                "Exchanges of gossip that were not answered in time.",
                |heard| heard.counters().exchanges_timed_out,
            ),
            (
                "helenus_gossip_convictions_total",
                "Times that a node which was up was taken for down.",
                |heard| heard.counters().convictions,
            ),
        ];
        for (name, help, figure) in counted {
            let node = self.clone();
            registry.ask(name, help, Kind::Counter, move || {
                node.shared.heard.get().map_or_else(Vec::new, |heard| one(figure(heard) as f64))
            });
        }
        let node = self.clone();
        registry.ask(
            "helenus_clock_ahead_seconds",
            "By how much the clock of another node is ahead of this one's.",
            Kind::Gauge,
            move || {
                let skews = node.shared.clock_skews.all();
                let labels = |host_id| vec![("host_id", print_uuid(host_id))];
                skews.iter().map(|(id, micros)| (labels(id), *micros as f64 / 1e6)).collect()
            },
        );
        let figures: [Named<Node, u64>; 4] = [
            (
                "helenus_metadata_version",
                "The version of the metadata that this node has applied.",
                |node| node.metadata().state().version,
            ),
            ("helenus_metadata_term", "The term of the group that keeps the metadata.", |node| {
                node.metadata().standing().term
            }),
            (
                "helenus_metadata_is_leader",
                "1 if this node leads the group that keeps the metadata.",
                |node| u64::from(node.metadata().standing().role == Role::Leader),
            ),
            (
                "helenus_metadata_has_leader",
                "1 if this node knows who leads the group that keeps the metadata.",
                |node| u64::from(node.metadata().standing().leader.is_some()),
            ),
        ];
        for (name, help, figure) in figures {
            let node = self.clone();
            registry.ask(name, help, Kind::Gauge, move || one(figure(&node) as f64));
        }
        type Figure = (Kind, &'static str, &'static str, fn(&MetadataFigures) -> u64);
        let figures: [Figure; 3] = [
            (
                Kind::Gauge,
                "helenus_metadata_waiting",
                "Messages, changes and questions that wait for the metadata's group here.",
                |figures| figures.waiting as u64,
            ),
            (
                Kind::Counter,
                "helenus_metadata_undecided_total",
                "Changes that this node asked for and that were not decided in time: DDL, TRUNCATE, and \
                 its own of members, which it tries again.",
                |figures| figures.undecided,
            ),
            (
                Kind::Counter,
                "helenus_metadata_unconfirmed_total",
                "Times that a member which is up had not applied such a change in time.",
                |figures| figures.unconfirmed,
            ),
        ];
        for (kind, name, help, figure) in figures {
            let node = self.clone();
            registry.ask(name, help, kind, move || one(figure(&node.metadata().figures()) as f64));
        }
    }

    fn register_connections(&self, registry: &Registry) {
        let by_channel = |direction, (name, help, figure): Named<ConnectionView, usize>| {
            let node = self.clone();
            registry.ask(name, help, Kind::Gauge, move || {
                let views = node.internode().map_or_else(Vec::new, |all| all.connections());
                let of = |channel: Channel| {
                    let is_of = |view: &&ConnectionView| {
                        (view.direction, view.channel) == (direction, channel)
                    };
                    let labels = vec![("channel", channel.name().to_owned())];
                    (labels, views.iter().filter(is_of).map(figure).sum::<usize>() as f64)
                };
                Channel::ALL.map(of).into()
            });
        };
        let sent: [Named<ConnectionView, usize>; 3] = [
            (
                "helenus_internode_queue_bytes",
                "Bytes that wait to be sent to other nodes.",
                |view| view.queued_bytes,
            ),
            (
                "helenus_internode_queue_messages",
                "Messages that wait to be sent to other nodes.",
                |view| view.queued,
            ),
            (
                "helenus_internode_pending_requests",
                "Requests to other nodes that wait for their answers.",
                |view| view.pending,
            ),
        ];
        sent.into_iter().for_each(|figure| by_channel(Direction::Outbound, figure));
        by_channel(
            Direction::Inbound,
            (
                "helenus_internode_requests_apart",
                "Requests of other nodes that wait or yield, off their connections' turns.",
                |view| view.pending,
            ),
        );
        let node = self.clone();
        registry.ask(
            "helenus_internode_reconnects_total",
            "Connections to another node that were opened again.",
            Kind::Counter,
            move || {
                let views = node.internode().map_or_else(Vec::new, |all| all.connections());
                let mut peers: BTreeMap<String, u64> = BTreeMap::new();
                for view in views.iter().filter(|view| view.direction == Direction::Outbound) {
                    let count = peers.entry(view.address.to_string()).or_default();
                    *count += view.opened.saturating_sub(1);
                }
                peers.into_iter().map(|(peer, n)| (vec![("peer", peer)], n as f64)).collect()
            },
        );
    }

    fn register_hints(&self, registry: &Registry) {
        type Figure = (&'static str, &'static str, fn(&Counts) -> &AtomicU64);
        let counters: [Figure; 5] = [
            ("helenus_hints_taken_total", "Hints taken for nodes that missed a write.", |counts| {
                &counts.taken
            }),
            (
                "helenus_hints_refused_total",
                "Hints not taken: the window is over, there are too many, or they are off.",
                |counts| &counts.refused,
            ),
            (
                "helenus_hints_delivered_total",
                "Hints that their targets have acknowledged.",
                |counts| &counts.delivered,
            ),
            (
                "helenus_hints_failed_batches_total",
                "Batches of hints that were not acknowledged, and are sent again.",
                |counts| &counts.failed_batches,
            ),
            (
                "helenus_hints_expired_total",
                "Hints not delivered because they are too old or their tables are gone.",
                |counts| &counts.expired,
            ),
        ];
        for (name, help, figure) in counters {
            let node = self.clone();
            registry.ask(name, help, Kind::Counter, move || {
                node.hints()
                    .map_or_else(Vec::new, |hints| one(figure(hints.counts()).load(Relaxed) as f64))
            });
        }
        let gauges: [Named<HintCounts, u64>; 3] = [
            ("helenus_hints_files", "Files of hints for a node.", |kept| kept.files),
            ("helenus_hints_bytes", "Bytes of hints for a node that are written.", |kept| {
                kept.bytes
            }),
            (
                "helenus_hints_pending_bytes",
                "Bytes of hints for a node that are not written yet.",
                |kept| kept.pending_bytes,
            ),
        ];
        for (name, help, figure) in gauges {
            let node = self.clone();
            registry.ask(name, help, Kind::Gauge, move || {
                let kept = node.hints().map(|hints| hints.kept()).unwrap_or_default();
                let labels = |host_id| vec![("host_id", print_uuid(host_id))];
                kept.iter().map(|(id, counts)| (labels(id), figure(counts) as f64)).collect()
            });
        }
    }

    fn register_moves(&self, registry: &Registry) {
        type Figure = (&'static str, &'static str, fn(&MoveCounts) -> &AtomicU64);
        let counters: [Figure; 4] = [
            (
                "helenus_moves_begun_total",
                "Times that this node began to receive ranges; more than were finished: again.",
                |counts| &counts.begun,
            ),
            ("helenus_moves_finished_total", "Times that it had all of them.", |counts| {
                &counts.finished
            }),
            ("helenus_moves_ranges_total", "Ranges of a table that were received.", |counts| {
                &counts.parts
            }),
            ("helenus_moves_received_bytes_total", "Bytes of ranges received.", |counts| {
                &counts.bytes
            }),
        ];
        for (name, help, figure) in counters {
            let node = self.clone();
            registry.ask(name, help, Kind::Counter, move || {
                let counts = node.move_counts();
                counts.map_or_else(Vec::new, |counts| one(figure(counts).load(Relaxed) as f64))
            });
        }
        let node = self.clone();
        registry.ask(
            "helenus_moves_ranges_left",
            "Ranges of a table that this node is to receive and does not have yet.",
            Kind::Gauge,
            move || {
                let progress = node.move_progress().unwrap_or_default();
                one(progress.parts.saturating_sub(progress.done) as f64)
            },
        );
    }
}

/// The engine's name of a metric as Prometheus wants it; made once for each, and kept.
fn metric_name(name: &str, kind: Kind) -> &'static str {
    let unit = if kind == Kind::Counter { "_total" } else { "" };
    let name = name.strip_suffix("_now").unwrap_or(name);
    Box::leak(format!("helenus_engine_{name}{unit}").into_boxed_str())
}
