//! The members of the cluster as this node sees them: `status`, `ring`, `describecluster`,
//! `gossipinfo`.

use std::collections::BTreeMap;
use std::sync::Arc;

use cql_lite::types::text::print_uuid;
use helenus_gossip::NodeView;
use serde::{Deserialize, Serialize};

use super::commands::no_keyspace;
use crate::Node;
use crate::gossip_states::{said, schema_of};
use helenus_cluster::gossiping::host_number;
use helenus_cluster::members::{Member, MemberState};
use helenus_cluster::ring::{ReplicaMap, Ring, Strategy, TokenRange};
use helenus_cluster::state::ClusterState;
use helenus_common::PARTITIONER;
use helenus_common::error::Result;
use helenus_schema::{Keyspace, KeyspaceKind};

/// A node among the cluster's (`nodetool status`).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Its data centre.
    pub datacenter: String,
    /// Up or down, then normal, joining, leaving or (of this node alone) drained: `UN`, `DN`, `UJ`.
    pub status: String,
    /// Where other nodes reach it.
    pub address: String,
    /// The port there.
    pub port: u16,
    /// Where clients reach it, with the port.
    pub native_address: String,
    /// Bytes of its SSTables; of another node, as it said last.
    pub load: Option<u64>,
    /// How many tokens it has.
    pub tokens: usize,
    /// What it owns, in percent: the part of a keyspace's rows that it has a replica of, if
    /// `effective`, otherwise its share of the ring. None if no keyspace is asked for and they
    /// are replicated differently.
    pub owns: Option<f64>,
    /// See `owns`.
    pub effective: bool,
    /// Its id.
    pub host_id: String,
    /// Its rack.
    pub rack: String,
    /// SSTables of which something is known to be damaged; [`super::NodeInfo`] names them.
    #[serde(default)]
    pub damaged_sstables: usize,
    /// The disk of this node, which answers, is full: it refuses writes until there is room.
    #[serde(default)]
    pub disk_full: bool,
    /// Whether it votes on the metadata: a majority of those that do must be up to change the
    /// schema.
    #[serde(default)]
    pub votes: bool,
}

/// One token of the ring (`nodetool ring`).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RingToken {
    /// Its owner's data centre.
    pub datacenter: String,
    /// Where other nodes reach its owner.
    pub address: String,
    /// The port there.
    pub port: u16,
    /// Its owner's rack.
    pub rack: String,
    /// `Up` or `Down`.
    pub status: String,
    /// `Normal`, `Leaving`, or, of this node alone, `Drained`.
    pub state: String,
    /// Bytes of its owner's SSTables.
    pub load: Option<u64>,
    /// What its owner has; see [`NodeStatus::owns`].
    pub owns: Option<f64>,
    /// The token; the range that ends with it is its owner's.
    pub token: i64,
}

/// The cluster (`nodetool describecluster`).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "they are named as nodetool names them")]
pub struct ClusterDescription {
    pub name: String,
    pub id: String,
    pub partitioner: String,
    /// Addresses by schema version; `UNREACHABLE` for those that are down, and `metadata version
    /// N` for those that have a schema which this node does not.
    pub schema_versions: BTreeMap<String, Vec<String>>,
    /// Addresses by the version of their programs.
    pub database_versions: BTreeMap<String, Vec<String>>,
    pub members: Vec<DescribedMember>,
    /// The version of the metadata that this node has applied.
    pub metadata_version: u64,
    /// The term of the group that keeps the metadata.
    pub term: u64,
    /// The host id of who leads it, as far as this node knows.
    pub leader: Option<String>,
    /// The level at which nodes write what others may read.
    pub feature_level: u32,
    /// Replication by keyspace, of those that clients made.
    pub keyspaces: BTreeMap<String, BTreeMap<String, String>>,
}

/// A member in a [`ClusterDescription`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DescribedMember {
    /// Where other nodes reach it.
    pub address: String,
    /// Its id.
    pub host_id: String,
    /// Its data centre.
    pub datacenter: String,
    /// Whether this node sees it up.
    pub up: bool,
    /// `joining`, `normal` or `leaving`.
    pub state: String,
    /// What it is to the group that keeps the metadata: `leader`, `voter` or `learner`.
    pub role: String,
    /// The version of the metadata that it said last.
    pub metadata_version: Option<u64>,
    /// By how many milliseconds its clock is ahead of this node's, as measured within the last
    /// minute or two; none of this node itself, and where there was no answer.
    pub clock_ahead_ms: Option<i64>,
    /// The highest feature level that its program supports.
    pub feature_level: u32,
}

/// What gossip knows of a node (`nodetool gossipinfo`).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct GossipInfo {
    /// Where other nodes reach it; empty if it has not said so.
    pub address: String,
    /// Its id.
    pub host_id: String,
    /// Whether this node sees it up.
    pub up: bool,
    /// Its life.
    pub generation: u64,
    /// The version of its newest heartbeat.
    pub heartbeat: u64,
    /// How suspicious its silence is; none of this node, and of those that have left.
    pub phi: Option<f64>,
    /// How long nothing was heard of it, in milliseconds.
    pub silent_ms: u64,
    /// What it says.
    pub states: Vec<GossipState>,
}

/// A thing that a node says of itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GossipState {
    /// Cassandra's name for it, if there is one.
    pub name: String,
    /// When it was said, in the node's own counting.
    pub version: u64,
    /// What.
    pub value: String,
}

/// What members own.
struct Ownership {
    /// By host id, in percent; none if nothing sensible can be said.
    shares: Option<BTreeMap<[u8; 16], f64>>,
    is_effective: bool,
}

/// What each member of a ring has of it, in percent.
fn percents(ring: &Ring, shares: &[f64]) -> BTreeMap<[u8; 16], f64> {
    let members = ring.members().iter().zip(shares);
    members.map(|(member, share)| (member.host_id, share * 100.0)).collect()
}

fn by_address(state: &ClusterState) -> Vec<&Arc<Member>> {
    let mut members: Vec<_> = state.members.present().collect();
    members.sort_by_key(|member| member.internode_address);
    members
}

fn made_by_clients(state: &ClusterState) -> impl Iterator<Item = &Arc<Keyspace>> {
    state.schema.keyspaces().values().filter(|keyspace| keyspace.kind == KeyspaceKind::User)
}

impl Ownership {
    /// Of a keyspace; of none, what all keyspaces have in common, as nodetool does.
    fn of(state: &ClusterState, keyspace: Option<&str>) -> Result<Ownership> {
        let ring = &state.ring;
        let strategy = match keyspace {
            Some(name) => {
                let found = state.schema.keyspace(name).ok_or_else(|| no_keyspace(name))?;
                Some(Strategy::parse(&found.options.replication)?)
            }
            None => {
                let mut all = Vec::new();
                for keyspace in made_by_clients(state) {
                    all.push(Strategy::parse(&keyspace.options.replication)?);
                }
                match all.split_first() {
                    None => None,
                    Some((first, rest)) if rest.iter().all(|one| one == first) => {
                        Some(first.clone())
                    }
                    Some(_) => return Ok(Ownership { shares: None, is_effective: false }),
                }
            }
        };
        let shares = match &strategy {
            None => ring.owned_shares(),
            Some(strategy) => ReplicaMap::new(ring.clone(), strategy, None).shares(),
        };
        let shares = Some(percents(ring, &shares));
        Ok(Ownership { shares, is_effective: strategy.is_some() })
    }

    /// Who has no tokens on the ring yet owns nothing.
    fn share(&self, host_id: &[u8; 16]) -> Option<f64> {
        Some(self.shares.as_ref()?.get(host_id).copied().unwrap_or(0.0))
    }
}

impl Node {
    /// Every member that has not left, by address.
    pub(super) fn status(&self, keyspace: Option<&str>) -> Result<Vec<NodeStatus>> {
        let own = self.identity().host_id;
        let state = self.metadata().state();
        let owned = Ownership::of(&state, keyspace)?;
        let view = self.gossip().map(|gossip| gossip.view());
        let status = |member: &Arc<Member>| {
            let is_own = member.host_id == own;
            let heard = view.as_ref().and_then(|view| view.get(host_number(&member.host_id)));
            let is_up = self.liveness().is_up(&member.host_id);
            let drained = is_own && self.engine().is_drained();
            let letter = match member.state {
                _ if drained => 'D',
                MemberState::Arriving | MemberState::Joining => 'J',
                MemberState::Normal => 'N',
                MemberState::Leaving | MemberState::Released | MemberState::Left => 'L',
            };
            NodeStatus {
                datacenter: member.data_center.clone(),
                status: format!("{}{letter}", if is_up { 'U' } else { 'D' }),
                address: member.internode_address.ip().to_string(),
                port: member.internode_address.port(),
                native_address: member.cql_address.to_string(),
                load: match is_own {
                    true => Some(self.load()),
                    false => heard.and_then(|node| node.load),
                },
                tokens: member.tokens.len(),
                owns: owned.share(&member.host_id),
                effective: owned.is_effective,
                host_id: print_uuid(&member.host_id),
                rack: member.rack.clone(),
                damaged_sstables: if is_own { self.engine().damages().len() } else { 0 },
                disk_full: is_own && self.engine().disk_full().is_some(),
                votes: member.voter,
            }
        };
        Ok(by_address(&state).into_iter().map(status).collect())
    }

    /// All tokens in their order, with what their owners have of the ring, or of a keyspace.
    pub(super) fn ring_tokens(&self, keyspace: Option<&str>) -> Result<Vec<RingToken>> {
        let ring = self.ring();
        let nodes = self.status(keyspace)?;
        let token = |range: TokenRange| {
            let host_id = print_uuid(&ring.member(range.owner)?.host_id);
            let node = nodes.iter().find(|node| node.host_id == host_id)?;
            Some(RingToken {
                datacenter: node.datacenter.clone(),
                address: node.address.clone(),
                port: node.port,
                rack: node.rack.clone(),
                status: if node.status.starts_with('U') { "Up" } else { "Down" }.to_string(),
                state: match node.status.chars().last() {
                    Some('D') => "Drained",
                    Some('J') => "Joining",
                    Some('L') => "Leaving",
                    _ => "Normal",
                }
                .to_string(),
                load: node.load,
                owns: node.owns,
                token: range.end,
            })
        };
        Ok(ring.ranges().filter_map(token).collect())
    }

    pub(super) fn describe_cluster(&self) -> ClusterDescription {
        let (state, standing) = (self.metadata().state(), self.metadata().standing());
        let own = self.identity().host_id;
        let view = self.gossip().map(|gossip| gossip.view());
        let mut schema_versions: BTreeMap<String, Vec<String>> = BTreeMap::new();
        let mut database_versions: BTreeMap<String, Vec<String>> = BTreeMap::new();
        let mut members = Vec::new();
        let skews = self.shared.clock_skews.all();
        for member in by_address(&state) {
            let is_own = member.host_id == own;
            let heard = view.as_ref().and_then(|view| view.get(host_number(&member.host_id)));
            let up = self.liveness().is_up(&member.host_id);
            let version = match is_own {
                true => Some(state.version),
                false => heard.and_then(|node| node.metadata_version),
            };
            let schema = match version {
                Some(version) if up => schema_of(&state, version)
                    .unwrap_or_else(|| format!("metadata version {version}")),
                _ => "UNREACHABLE".to_owned(),
            };
            let address = member.internode_address.to_string();
            schema_versions.entry(schema).or_default().push(address.clone());
            let release = match is_own {
                true => Some(env!("CARGO_PKG_VERSION").to_owned()),
                false => heard.and_then(|node| release_of(node, &state)),
            };
            let release = release.unwrap_or_else(|| "unknown".to_owned());
            database_versions.entry(release).or_default().push(address.clone());
            members.push(DescribedMember {
                address,
                host_id: print_uuid(&member.host_id),
                datacenter: member.data_center.clone(),
                up,
                state: member.state.to_string(),
                role: match member.voter {
                    _ if standing.leader == Some(member.host_id) => "leader",
                    true => "voter",
                    false => "learner",
                }
                .to_owned(),
                metadata_version: version,
                clock_ahead_ms: skews.get(&member.host_id).map(|micros| micros / 1000),
                feature_level: member.feature_level,
            });
        }
        let replication = |keyspace: &Arc<Keyspace>| {
            (keyspace.name.clone(), keyspace.options.replication.clone())
        };
        ClusterDescription {
            name: self.config().cluster_name.clone(),
            id: print_uuid(&self.metadata().cluster_id()),
            partitioner: PARTITIONER.to_owned(),
            schema_versions,
            database_versions,
            members,
            metadata_version: state.version,
            term: standing.term,
            leader: standing.leader.map(|host_id| print_uuid(&host_id)),
            feature_level: state.feature_level,
            keyspaces: made_by_clients(&state).map(replication).collect(),
        }
    }

    /// All nodes that gossip knows, those that have left among them.
    pub(super) fn gossip_info(&self) -> Vec<GossipInfo> {
        let Some(heard) = self.shared.heard.get() else { return Vec::new() };
        let (state, pulses) = (self.metadata().state(), heard.pulses());
        let info = |node: &NodeView| {
            let pulse = pulses.iter().find(|pulse| pulse.host == node.host);
            let states = said(node, &state).into_iter();
            let silence = pulse.map_or(0, |pulse| pulse.silence.as_millis());
            GossipInfo {
                address: node.address.map(|address| address.to_string()).unwrap_or_default(),
                host_id: node.host.to_string(),
                up: node.up,
                generation: node.generation.0,
                heartbeat: pulse.map_or(0, |pulse| pulse.heartbeat),
                phi: pulse.and_then(|pulse| pulse.phi),
                silent_ms: u64::try_from(silence).unwrap_or(u64::MAX),
                states: states
                    .map(|one| GossipState {
                        name: one.name,
                        version: one.version,
                        value: one.value,
                    })
                    .collect(),
            }
        };
        let view = heard.view();
        let mut nodes: Vec<&NodeView> = view.nodes().collect();
        nodes.sort_by_key(|node| node.address);
        nodes.into_iter().map(info).collect()
    }
}

/// The version of a node's program.
fn release_of(node: &NodeView, state: &ClusterState) -> Option<String> {
    let said = said(node, state);
    said.into_iter().find(|one| one.name == "RELEASE_VERSION").map(|one| one.value)
}
