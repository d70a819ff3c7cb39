//! What goes between nodes, what waits inside of this one, and how long clients' requests take:
//! `netstats`, `tpstats`, `proxyhistograms`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;

use cql_lite::types::text::print_uuid;
use serde::{Deserialize, Serialize};

use super::histograms::percentiles;
use crate::Node;
use crate::cluster::own_state;
use helenus_common::error::Result;
use helenus_internode::{Channel, ConnectionState, ConnectionView, Direction, VerbFigures};
use helenus_schema::KeyspaceKind;
use helenus_telemetry::{Snapshot, Work};

/// `nodetool netstats`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NetStats {
    /// `JOINING`, `NORMAL`, `LEAVING`, or `DECOMMISSIONED`.
    pub mode: String,
    /// Data that members are to receive because the ring or a replication changes.
    pub moves: Vec<Moving>,
    /// How far this node is with its part of them.
    pub receiving: Option<Receiving>,
    /// What others have copied from this node for theirs.
    pub sending: Vec<Sending>,
    /// Pages of reads over several replicas on which these differed, so that the read waited for
    /// its repair.
    pub read_repair_blocking: u64,
    /// Mutations sent to replicas that lacked them.
    pub read_repair_mutations: u64,
    /// All channels, whichever node they go to.
    pub channels: Vec<ChannelStats>,
    /// Every connection to a member, and from one.
    pub connections: Vec<ConnectionStats>,
}

/// A keyspace's ranges on their way to a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moving {
    /// The keyspace.
    pub keyspace: String,
    /// Who is to have them.
    pub to: String,
    /// Who has them.
    pub from: Vec<String>,
    /// How many.
    pub ranges: usize,
    /// Whether the member has said that it has everything.
    pub received: bool,
}

/// What this node receives.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receiving {
    /// Ranges of tables that there are.
    pub parts: usize,
    /// Those that are here.
    pub done: usize,
    /// Bytes received so far.
    pub bytes: u64,
    /// The table of the part that is being received, as `keyspace.table`.
    pub table: Option<String>,
    /// Why it does not go on, if it does not.
    pub waits_for: Option<String>,
}

/// What a member has copied from this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sending {
    /// Who.
    pub to: String,
    /// Bytes, since the last change of the ring.
    pub bytes: u64,
}

/// The messages of a channel.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChannelStats {
    /// Its name.
    pub channel: String,
    /// Messages that wait to be sent, and requests that wait for answers.
    pub pending: u64,
    /// Messages that were sent.
    pub completed: u64,
    /// Messages that were given up.
    pub dropped: u64,
}

/// A connection, or the place of one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionStats {
    /// The other node.
    pub address: String,
    /// Its host id, if that is known.
    pub host_id: Option<String>,
    /// `out`: this node sends requests there; `in`: the other sends them here.
    pub direction: String,
    /// `urgent`, `normal`, `large` or `bulk`.
    pub channel: String,
    /// `up`, `paused`, `connecting`, `idle` or `down`.
    pub state: String,
    /// Why there is none, if it is down.
    pub why: Option<String>,
    /// Messages that wait to be sent, and their bytes.
    pub queued: usize,
    /// See `queued`.
    pub queued_bytes: usize,
    /// Requests that wait for an answer.
    pub pending: usize,
    /// Messages that were sent, and their bytes on the wire.
    pub sent: u64,
    /// See `sent`.
    pub sent_bytes: u64,
    /// Messages that were received, and their bytes on the wire.
    pub received: u64,
    /// See `received`.
    pub received_bytes: u64,
    /// Messages that were given up before they were sent.
    pub dropped: u64,
    /// Requests that had no answer by their deadline.
    pub timeouts: u64,
    /// How often it was opened.
    pub opened: u64,
}

/// `nodetool tpstats`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PoolStats {
    /// Who works, and on what.
    pub pools: Vec<PoolRow>,
    /// Messages between nodes that were given up, by what they are about.
    pub dropped: BTreeMap<String, u64>,
    /// How long messages to other nodes waited before they were sent, in microseconds.
    pub waited: BTreeMap<String, Percentiles>,
}

/// Work of one kind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolRow {
    /// Its name.
    pub pool: String,
    /// Pieces that are being done.
    pub active: u64,
    /// Pieces that wait.
    pub pending: u64,
    /// Pieces that were done.
    pub completed: u64,
    /// Who cannot go on now because there is too much.
    pub blocked: u64,
    /// Pieces that were refused because there was too much.
    pub all_time_blocked: u64,
}

/// How long requests of the last minutes took, in microseconds, and how many there were since the start
/// (`nodetool proxyhistograms`).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ProxyHistograms {
    /// Reads of named partitions.
    pub read: Percentiles,
    /// Reads of ranges.
    pub range: Percentiles,
    /// Writes.
    pub write: Percentiles,
}

/// A distribution; every figure is a bound of a bucket, at most a half above the real one.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "they say it")]
pub struct Percentiles {
    pub count: u64,
    pub p50: f64,
    pub p75: f64,
    pub p95: f64,
    pub p98: f64,
    pub p99: f64,
    pub min: f64,
    pub max: f64,
}

impl Percentiles {
    fn of(snapshot: &Snapshot) -> Percentiles {
        let count = snapshot.count();
        // JSON has no infinity; the last bound is 34 s.
        let micros = |seconds: f64| (seconds * 1e6).min(1e9);
        let at = |share| if count == 0 { 0.0 } else { micros(snapshot.quantile(share)) };
        Percentiles {
            count,
            p50: at(0.5),
            p75: at(0.75),
            p95: at(0.95),
            p98: at(0.98),
            p99: at(0.99),
            min: micros(snapshot.least()),
            max: at(1.0),
        }
    }
}

fn connection(view: ConnectionView) -> ConnectionStats {
    let (state, why) = match view.state {
        ConnectionState::Up => ("up", None),
        ConnectionState::Paused => ("paused", None),
        ConnectionState::Connecting => ("connecting", None),
        ConnectionState::Idle => ("idle", None),
        ConnectionState::Down(why) => ("down", Some(why.to_string())),
    };
    let direction = match view.direction {
        Direction::Outbound => "out",
        Direction::Inbound => "in",
    };
    ConnectionStats {
        address: view.address.to_string(),
        host_id: view.host_id.map(|host_id| print_uuid(&host_id)),
        direction: direction.to_owned(),
        channel: view.channel.name().to_owned(),
        state: state.to_owned(),
        why,
        queued: view.queued,
        queued_bytes: view.queued_bytes,
        pending: view.pending,
        sent: view.sent,
        sent_bytes: view.sent_bytes,
        received: view.received,
        received_bytes: view.received_bytes,
        dropped: view.dropped,
        timeouts: view.timeouts,
        opened: view.opened,
    }
}

fn channels(connections: &[ConnectionStats]) -> Vec<ChannelStats> {
    let stats = |channel: Channel| {
        let name = channel.name();
        let mut all =
            ChannelStats { channel: name.to_owned(), pending: 0, completed: 0, dropped: 0 };
        let sent = connections.iter().filter(|one| one.direction == "out" && one.channel == name);
        for one in sent {
            all.pending += (one.queued + one.pending) as u64;
            all.completed += one.sent;
            all.dropped += one.dropped;
        }
        all
    };
    Channel::ALL.map(stats).into()
}

impl Node {
    pub(super) fn net_stats(&self) -> Result<NetStats> {
        let views = self.internode().map_or_else(Vec::new, |internode| internode.connections());
        let mut connections: Vec<ConnectionStats> = views.into_iter().map(connection).collect();
        connections.sort_by(|a, b| {
            (&a.address, &b.direction, &a.channel).cmp(&(&b.address, &a.direction, &b.channel))
        });
        let reads = self.services().coordinator.peers().map(|peers| peers.reads.metrics.clone());
        let state = own_state(self).map(|state| state.to_string().to_uppercase());
        Ok(NetStats {
            mode: match state.as_deref() {
                None => "JOINING".to_owned(),
                Some("LEFT") => "DECOMMISSIONED".to_owned(),
                Some(state) => state.to_owned(),
            },
            moves: self.moves()?,
            receiving: self.move_progress().map(|progress| Receiving {
                parts: progress.parts,
                done: progress.done,
                bytes: progress.bytes,
                table: progress.table.map(|(keyspace, table)| format!("{keyspace}.{table}")),
                waits_for: progress.waits_for,
            }),
            sending: self.sending(),
            read_repair_blocking: reads.as_ref().map_or(0, |reads| reads.mismatches.get()),
            read_repair_mutations: reads.as_ref().map_or(0, |reads| reads.repairs.get()),
            channels: channels(&connections),
            connections,
        })
    }

    fn sending(&self) -> Vec<Sending> {
        let state = self.metadata().state();
        let copied = self.copied().into_iter().filter_map(|(host, bytes)| {
            let to = state.members.get(&host)?.internode_address.to_string();
            Some(Sending { to, bytes })
        });
        copied.collect()
    }

    /// All data that is on its way in the cluster.
    fn moves(&self) -> Result<Vec<Moving>> {
        let state = self.metadata().state();
        let mut moves = Vec::new();
        for keyspace in state.schema.keyspaces().values() {
            if keyspace.kind != KeyspaceKind::User {
                continue;
            }
            let placement = self.services().coordinator.placement(&state, keyspace.id)?;
            let mut targets: BTreeMap<u16, (usize, BTreeSet<u16>)> = BTreeMap::new();
            for range in placement.ranges() {
                for pending in range.replicas.receiving() {
                    let (ranges, from) = targets.entry(pending).or_default();
                    *ranges += 1;
                    from.extend(range.replicas.natural.iter().filter(|owner| **owner != pending));
                }
            }
            let address = |number| Some(placement.node(number)?.target.address.to_string());
            for (number, (ranges, from)) in targets {
                let Some(node) = placement.node(number) else { continue };
                let received = state.received.get(&node.host_id);
                moves.push(Moving {
                    keyspace: keyspace.name.clone(),
                    to: node.target.address.to_string(),
                    from: from.into_iter().filter_map(address).collect(),
                    ranges,
                    received: received.is_some_and(|version| *version >= state.ring_version),
                });
            }
        }
        Ok(moves)
    }

    pub(crate) fn pool_stats(&self) -> PoolStats {
        let engine = self.engine();
        let metrics = engine.metrics();
        let tables = engine.tables();
        let stats = || tables.iter().filter_map(|table| engine.table_stats(*table));
        let compacting = tables.iter().filter(|table| engine.is_compacting(**table)).count() as u64;
        let row = |pool: &str, active, pending, completed| PoolRow {
            pool: pool.to_owned(),
            active,
            pending,
            completed,
            blocked: 0,
            all_time_blocked: 0,
        };
        let mut pools = Vec::new();
        if let Some(serving) = self.shared.serving.get() {
            let figures = serving.figures();
            pools.push(PoolRow {
                blocked: figures.paused,
                all_time_blocked: figures.overloaded,
                ..row("Native-Transport-Requests", figures.apart, 0, figures.completed)
            });
        }
        for (name, pool) in self.workers().figures() {
            let name = if name == "disk" { "DiskReads" } else { "LongRequests" };
            pools.push(PoolRow {
                all_time_blocked: pool.refused,
                ..row(name, pool.active, pool.waiting as u64, pool.completed)
            });
        }
        let flushes = stats().map(|stats| stats.memtables.saturating_sub(1)).sum();
        pools.push(row("MemtableFlush", u64::from(flushes > 0), flushes, metrics.flushes.get()));
        let waiting = stats().map(|stats| stats.compactions_pending).sum();
        pools.push(row("Compaction", compacting, waiting, metrics.compactions.get()));
        if let Some(hints) = self.hints() {
            let pending = hints.kept().values().map(|kept| kept.pending).sum();
            let delivered = hints.counts().delivered.load(Relaxed);
            let refused = hints.counts().refused.load(Relaxed);
            let hints = row("HintedHandoff", hints.under_way(), pending, delivered);
            pools.push(PoolRow { all_time_blocked: refused, ..hints });
        }
        if let Some(counts) = self.move_counts() {
            let progress = self.move_progress().unwrap_or_default();
            let left = (progress.parts - progress.done.min(progress.parts)) as u64;
            let active = u64::from(left > 0);
            pools.push(row("RangeMoves", active, left - active, counts.parts.load(Relaxed)));
        }
        let verbs = self.internode().map_or_else(Vec::new, |internode| internode.by_verb());
        let name = |figures: &VerbFigures| figures.verb.name().to_owned();
        PoolStats {
            pools,
            dropped: verbs.iter().map(|verb| (name(verb), verb.dropped)).collect(),
            waited: verbs.iter().map(|verb| (name(verb), Percentiles::of(&verb.waited))).collect(),
        }
    }

    pub(super) fn proxy_histograms(&self) -> ProxyHistograms {
        let now = self.world().clock.monotonic();
        let of = |work| {
            let serving = self.shared.serving.get();
            let count = serving.map_or(0, |serving| serving.latency(work).count());
            // Of what fades only the shape is known, and how many there were of all.
            let recent = self.shared.latencies.of_all(work, now);
            Percentiles { count, ..percentiles(&recent, 1e3) }
        };
        ProxyHistograms { read: of(Work::Read), range: of(Work::Range), write: of(Work::Write) }
    }
}
