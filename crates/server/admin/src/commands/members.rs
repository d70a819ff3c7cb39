//! Commands that describe the members and the ring, `finalizeupgrade` and `recovermetadata`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use clap::Args;
use helenus_cluster::members::{Member, MemberState};
use helenus_cluster::metadata::Finalization;
use helenus_cluster::ring::{ReplicaMap, Strategy, TokenRange};
use helenus_cluster::state::ClusterState;
use helenus_gossip::{EndpointView, HostId};
use helenus_node::managed::ManagedServices;
use helenus_node::membership::gossip_states::{application_states, schema_version_at};
use helenus_node::reports::{GossipEndpoint, gossip_endpoints};
use helenus_repair::RepairAge;
use helenus_request::PARTITIONER;
use helenus_schema::Keyspace;
use helenus_storage::model::TableId;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::cli::args::NodeArgs;
use crate::cli::error::CliResult;
use crate::cli::layout::{Columns, Out, address_formatter, format_age, size_or_unknown};
use crate::command::{Command, Reply};
use crate::commands::problems::print_problems;
use crate::error::{AdminError, Result};
use crate::peers::{PEER_TIMEOUT, execute_on_members, members_by_address};
use crate::selection::resolve_keyspace;

/// The status of one member (`nodetool status`).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The data center.
    pub datacenter: String,
    /// Liveness (`U`p or `D`own) followed by state (`N`ormal, `J`oining, `L`eaving or, for the
    /// local node only, `D`rained), such as `UN`.
    pub status: String,
    /// The internode IP address.
    pub address: String,
    /// The internode port.
    pub port: u16,
    /// The native protocol address and port.
    pub native_address: String,
    /// Total SSTable size in bytes. For a peer, the last gossiped value.
    pub load: Option<u64>,
    /// Number of tokens.
    pub tokens: usize,
    /// Ownership in percent: the share of a keyspace replicated on this node if `effective`,
    /// otherwise its share of the ring. `None` if no keyspace was given and the keyspaces differ in
    /// replication.
    pub owns: Option<f64>,
    /// Whether `owns` takes replication into account.
    pub effective: bool,
    /// The host id.
    pub host_id: String,
    /// The rack.
    pub rack: String,
    /// The member's `node_name`, if it has one.
    pub name: Option<String>,
    /// Number of SSTables known to be corrupt. [`crate::NodeInfo`] lists them.
    #[serde(default)]
    pub corrupt_sstables: usize,
    /// The faults that the node reports, such as `disk_full`. Empty if it is down.
    #[serde(default)]
    pub conditions: Vec<String>,
    /// Whether the node is a voter in the metadata Raft group. Schema changes require a majority of
    /// voters to be up.
    #[serde(default)]
    pub votes: bool,
    /// How long the node's ranges have gone without repair. `None` if none of them has another
    /// replica.
    pub unrepaired: Option<RepairAge>,
}

/// One token of the ring (`nodetool ring`).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RingToken {
    /// The owner's data center.
    pub datacenter: String,
    /// The owner's internode IP address.
    pub address: String,
    /// The owner's internode port.
    pub port: u16,
    /// The owner's rack.
    pub rack: String,
    /// `Up` or `Down`.
    pub status: String,
    /// `Normal`, `Leaving` or, for the local node only, `Drained`.
    pub state: String,
    /// The owner's total SSTable size in bytes.
    pub load: Option<u64>,
    /// The owner's share of the data in percent; see [`NodeStatus::owns`].
    pub owns: Option<f64>,
    /// The token, which is the end of a range that the node owns.
    pub token: i64,
}

/// A description of the cluster (`nodetool describecluster`).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "fields are named as in nodetool")]
pub struct ClusterDescription {
    pub name: String,
    pub id: String,
    pub partitioner: String,
    /// Addresses by schema version. Down nodes are listed under `UNREACHABLE`, and nodes with a
    /// schema unknown to this node under `metadata epoch N`.
    pub schema_versions: BTreeMap<String, Vec<String>>,
    /// Addresses by Helenus version.
    pub database_versions: BTreeMap<String, Vec<String>>,
    pub members: Vec<DescribedMember>,
    /// The metadata epoch that this node has applied.
    pub metadata_epoch: u64,
    /// The current term of the metadata Raft group.
    pub term: u64,
    /// The host id of the metadata leader, if known.
    pub leader: Option<String>,
    /// The cluster's feature level, which selects the disk and wire formats that nodes write.
    pub feature_level: u32,
    /// The level of an upgrade that has begun and is not finalized.
    pub pending_feature_level: Option<u32>,
    /// Replication options by user keyspace.
    pub keyspaces: BTreeMap<String, BTreeMap<String, String>>,
}

/// A member in a [`ClusterDescription`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DescribedMember {
    /// The internode address.
    pub address: String,
    /// The host id.
    pub host_id: String,
    /// The data center.
    pub datacenter: String,
    /// Whether this node considers the member up.
    pub up: bool,
    /// `joining`, `normal` or `leaving`.
    pub state: String,
    /// The role in the metadata Raft group: `leader`, `voter` or `learner`.
    pub role: String,
    /// The last metadata epoch that the member reported.
    pub metadata_epoch: Option<u64>,
    /// Offset of the member's clock from the local clock in milliseconds, measured within the last
    /// two minutes. `None` for the local node and for members that did not respond.
    pub clock_skew_ms: Option<i64>,
    /// The highest feature level that the member supports.
    pub feature_level: u32,
}

/// Token ownership per member.
struct Ownership {
    /// Percentages by host id, or `None` if keyspaces differ in replication.
    shares: Option<BTreeMap<HostId, f64>>,
    is_effective: bool,
}

impl Ownership {
    /// Computes ownership for `keyspace` or, like nodetool, for the replication strategy common to
    /// all keyspaces.
    fn for_keyspace(state: &ClusterState, keyspace: Option<&str>) -> Result<Ownership> {
        let ring = &state.ring;
        let strategy = match keyspace {
            Some(name) => {
                let definition = resolve_keyspace(&state.schema, name)?;
                Some(state.strategy(&definition.options.replication)?)
            }
            None => {
                let mut strategies = Vec::new();
                for keyspace in state.user_keyspaces() {
                    strategies.push(state.strategy(&keyspace.options.replication)?);
                }
                match strategies.split_first() {
                    None => None,
                    Some((first, rest)) if rest.iter().all(|candidate| candidate == first) => {
                        Some(first.clone())
                    }
                    Some(_) => return Ok(Ownership { shares: None, is_effective: false }),
                }
            }
        };
        // Without a strategy, each range counts for its primary owner.
        let placed_by = strategy.as_ref().unwrap_or(&Strategy::Simple { factor: 1 });
        let shares = ReplicaMap::new(ring.clone(), placed_by).effective_ownership();
        let members = ring.members().iter().zip(shares);
        let shares = Some(members.map(|(member, share)| (member.host_id, share * 100.0)).collect());
        Ok(Ownership { shares, is_effective: strategy.is_some() })
    }

    /// A member without tokens on the ring owns 0%.
    fn share(&self, host_id: &HostId) -> Option<f64> {
        Some(self.shares.as_ref()?.get(host_id).copied().unwrap_or(0.0))
    }
}

/// Show the status, load and token count of each node, and any problems
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(
    after_help = "The Owns column shows the share of a keyspace's data that a node replicates. It is shown if a \
    keyspace is given or all keyspaces have the same replication \
    settings.\n\nExamples:\n  helenus status\n  helenus status shop\n  helenus status \
    --json | jq '.[].status'"
)]
pub struct Status {
    /// Keyspace for which to compute effective ownership
    pub keyspace: Option<String>,
}

impl Command for Status {
    const NAME: &str = "status";
    const ACCESS: Access = Access::Read;
    type Output = Vec<NodeStatus>;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let mut members = status(node, self.keyspace.as_deref())?;
        let ages = node.repair_ages(None).into_iter();
        let mut ages: BTreeMap<_, _> = ages.map(|(host, age)| (host.to_string(), age)).collect();
        for member in &mut members {
            member.unrepaired = ages.remove(&member.host_id);
        }
        Ok(Reply::Done(members))
    }

    fn invoke(self, node: &NodeArgs) -> CliResult {
        node.print(node.request(self)?, |out, nodes| write_status(out, nodes, node.print_port))?;
        if node.json {
            return Ok(());
        }
        print_problems(node)
    }
}

/// Returns the status of every member that has not left, sorted by address.
fn status(node: &ManagedServices, keyspace: Option<&str>) -> Result<Vec<NodeStatus>> {
    let ManagedServices { store, membership, .. } = node;
    let local_id = membership.metadata.host_id();
    let state = membership.metadata.state();
    let ownership = Ownership::for_keyspace(&state, keyspace)?;
    let view = membership.gossip().map(|gossip| gossip.view());
    let status = |member: &Member| {
        let is_local = member.host_id == local_id;
        let endpoint_state = view.as_ref().and_then(|view| view.get(member.host_id));
        let is_up = membership.liveness.is_up(&member.host_id);
        let conditions = if is_local {
            store.health.conditions()
        } else {
            membership.liveness.conditions(&member.host_id)
        };
        let drained = is_local && store.engine.is_drained();
        let state_code = match member.state {
            _ if drained => 'D',
            MemberState::Registered | MemberState::Joining => 'J',
            MemberState::Normal if member.is_moving() => 'M',
            MemberState::Normal => 'N',
            MemberState::Leaving
            | MemberState::Removing
            | MemberState::LeftRing
            | MemberState::Left => 'L',
        };
        NodeStatus {
            datacenter: member.data_center.clone(),
            status: format!("{}{state_code}", if is_up { 'U' } else { 'D' }),
            address: member.internode_address.ip().to_string(),
            port: member.internode_address.port(),
            native_address: member.cql_address.to_string(),
            load: if is_local {
                Some(store.load_bytes())
            } else {
                endpoint_state.and_then(|node| node.load)
            },
            tokens: member.tokens.len(),
            owns: ownership.share(&member.host_id),
            effective: ownership.is_effective,
            host_id: member.host_id.to_string(),
            rack: member.rack.clone(),
            name: member.name.clone(),
            corrupt_sstables: if is_local {
                store.engine.integrity().corrupt_sstables().len()
            } else {
                0
            },
            conditions: if is_up { conditions.names() } else { Vec::new() },
            votes: member.voter,
            unrepaired: None,
        }
    };
    Ok(members_by_address(&state).into_iter().map(status).collect())
}

/// Show the token ring
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(
    after_help = "The Owns column is explained in `helenus status`.\n\nExamples:\n  helenus ring\n  \
        helenus ring shop"
)]
pub struct Ring {
    /// Keyspace for which to compute effective ownership
    pub keyspace: Option<String>,
}

impl Command for Ring {
    const NAME: &str = "ring";
    const ACCESS: Access = Access::Read;
    /// All tokens in ring order, with their owners' share of the ring or of `keyspace`.
    type Output = Vec<RingToken>;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let ring = node.membership.metadata.state().ring.clone();
        let nodes = status(node, self.keyspace.as_deref())?;
        let token = |range: TokenRange| {
            let host_id = ring.member(range.owner)?.host_id.to_string();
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
                    Some('M') => "Moving",
                    _ => "Normal",
                }
                .to_string(),
                load: node.load,
                owns: node.owns,
                token: range.end,
            })
        };
        Ok(Reply::Done(ring.ranges().filter_map(token).collect()))
    }

    fn invoke(self, node: &NodeArgs) -> CliResult {
        node.print(node.request(self)?, |out, tokens| write_ring(out, tokens, node.print_port))
    }
}

/// Show the cluster name, schema versions, members and metadata log roles
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(after_help = "Examples:\n  helenus describecluster")]
pub struct DescribeCluster;

impl Command for DescribeCluster {
    const NAME: &str = "describecluster";
    const ACCESS: Access = Access::Read;
    type Output = ClusterDescription;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let ManagedServices { config, membership, clock_skews, .. } = &**node;
        let state = membership.metadata.state();
        let raft_status = membership.metadata.raft_status();
        let local_id = membership.metadata.host_id();
        let view = membership.gossip().map(|gossip| gossip.view());
        let mut schema_versions: BTreeMap<String, Vec<String>> = BTreeMap::new();
        let mut database_versions: BTreeMap<String, Vec<String>> = BTreeMap::new();
        let mut members = Vec::new();
        let skews = clock_skews.all();
        for member in members_by_address(&state) {
            let is_local = member.host_id == local_id;
            let endpoint_state = view.as_ref().and_then(|view| view.get(member.host_id));
            let up = membership.liveness.is_up(&member.host_id);
            let epoch = if is_local {
                Some(state.epoch)
            } else {
                endpoint_state.and_then(|node| node.metadata_epoch)
            };
            let schema_version = match epoch {
                Some(epoch) if up => schema_version_at(&state, epoch)
                    .unwrap_or_else(|| format!("metadata epoch {epoch}")),
                _ => "UNREACHABLE".to_owned(),
            };
            let address = member.internode_address.to_string();
            schema_versions.entry(schema_version).or_default().push(address.clone());
            let release = if is_local {
                Some(env!("CARGO_PKG_VERSION").to_owned())
            } else {
                endpoint_state.and_then(|node| release_version(node, &state))
            };
            let release = release.unwrap_or_else(|| "unknown".to_owned());
            database_versions.entry(release).or_default().push(address.clone());
            members.push(DescribedMember {
                address,
                host_id: member.host_id.to_string(),
                datacenter: member.data_center.clone(),
                up,
                state: if member.is_moving() {
                    "moving".to_owned()
                } else {
                    member.state.to_string()
                },
                role: match member.voter {
                    _ if raft_status.leader == Some(member.host_id) => "leader",
                    true => "voter",
                    false => "learner",
                }
                .to_owned(),
                metadata_epoch: epoch,
                clock_skew_ms: skews.get(&member.host_id).map(|micros| micros / 1000),
                feature_level: member.feature_level,
            });
        }
        let replication = |keyspace: &Arc<Keyspace>| {
            (keyspace.name.clone(), keyspace.options.replication.clone())
        };
        Ok(Reply::Done(ClusterDescription {
            name: config.cluster_name.clone(),
            id: membership.metadata.cluster_id().to_string(),
            partitioner: PARTITIONER.to_owned(),
            schema_versions,
            database_versions,
            members,
            metadata_epoch: state.epoch,
            term: raft_status.term,
            leader: raft_status.leader.map(|host_id| host_id.to_string()),
            feature_level: state.feature_level,
            pending_feature_level: state.pending_feature_level(),
            keyspaces: state.user_keyspaces().map(replication).collect(),
        }))
    }

    fn print(&self, out: Out<'_>, cluster: Self::Output) -> io::Result<()> {
        writeln!(out, "Cluster Information:")?;
        writeln!(out, "\tName: {}\n\tID: {}", cluster.name, cluster.id)?;
        writeln!(out, "\tPartitioner: {}", cluster.partitioner)?;
        writeln!(out, "\tSchema versions:")?;
        for (version, addresses) in &cluster.schema_versions {
            writeln!(out, "\t\t{version}: [{}]\n", addresses.join(", "))?;
        }
        let count = |predicate: &dyn Fn(&DescribedMember) -> bool| {
            cluster.members.iter().filter(|member| predicate(member)).count()
        };
        writeln!(out, "Stats for all nodes:")?;
        writeln!(out, "\tLive: {}", count(&|member| member.up))?;
        writeln!(out, "\tJoining: {}", count(&|member| member.state == "joining"))?;
        writeln!(out, "\tMoving: {}", count(&|member| member.state == "moving"))?;
        writeln!(out, "\tLeaving: {}", count(&|member| member.state == "leaving"))?;
        writeln!(out, "\tUnreachable: {}", count(&|member| !member.up))?;
        writeln!(out, "\nData Centers:")?;
        let members = cluster.members.iter();
        let datacenters: BTreeSet<&str> =
            members.map(|member| member.datacenter.as_str()).collect();
        for name in datacenters {
            let nodes = count(&|member| member.datacenter == name);
            let down = count(&|member| member.datacenter == name && !member.up);
            writeln!(out, "\t{name} #Nodes: {nodes} #Down: {down}")?;
        }
        writeln!(out, "\nDatabase versions:")?;
        for (version, addresses) in &cluster.database_versions {
            writeln!(out, "\t{version}: [{}]\n", addresses.join(", "))?;
        }
        writeln!(out, "Metadata:")?;
        let leader = cluster.leader.as_deref().unwrap_or("unknown");
        writeln!(out, "\tVersion: {}\n\tTerm: {}", cluster.metadata_epoch, cluster.term)?;
        writeln!(out, "\tLeader: {leader}\n\tFeature level: {}", cluster.feature_level)?;
        if let Some(level) = cluster.pending_feature_level {
            writeln!(
                out,
                "\tUpgrade to level {level}: not finalized; run `helenus finalizeupgrade` once every \
                 node is upgraded"
            )?;
        }
        let mut columns = Columns::new(&cluster.members);
        columns.add("\tAddress", &|member| format!("\t{}", member.address));
        columns.add("Up", &|member| member.up.to_string());
        columns.add("State", &|member| member.state.clone());
        columns.add("Role", &|member| member.role.clone());
        columns.add("Version", &|member| {
            member.metadata_epoch.map_or("?".to_owned(), |epoch| epoch.to_string())
        });
        columns.add("Clock", &|member| {
            member.clock_skew_ms.map_or("-".to_owned(), |ms| format!("{ms:+} ms"))
        });
        columns.add("Feature level", &|member| member.feature_level.to_string());
        columns.add("Host ID", &|member| member.host_id.clone());
        columns.write(out)?;
        writeln!(out, "\nKeyspaces:")?;
        for (name, options) in &cluster.keyspaces {
            let class = options.get("class").map_or("?", String::as_str);
            let class = class.rsplit('.').next().unwrap_or(class);
            let replication_options = options.iter().filter(|(option, _)| *option != "class");
            let replication_options: Vec<String> =
                replication_options.map(|(name, value)| format!("{name}={value}")).collect();
            writeln!(
                out,
                "\t{name} -> Replication class: {class} {{{}}}",
                replication_options.join(", ")
            )?;
        }
        Ok(())
    }
}

/// Show the gossip state of every node
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(
    after_help = "Phi is the failure detector's suspicion level; a node is marked down when it \
        reaches 4.\n\nExamples:\n  helenus gossipinfo"
)]
pub struct GossipInfo;

impl Command for GossipInfo {
    const NAME: &str = "gossipinfo";
    const ACCESS: Access = Access::Read;
    type Output = Vec<GossipEndpoint>;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let Some(gossip) = node.membership.gossip() else { return Ok(Reply::Done(Vec::new())) };
        let mut endpoints = gossip_endpoints(&gossip.reader(), &node.store.metadata.state());
        endpoints.sort_by_key(|endpoint| endpoint.address.parse::<SocketAddr>().ok());
        Ok(Reply::Done(endpoints))
    }

    fn print(&self, out: Out<'_>, nodes: Self::Output) -> io::Result<()> {
        for node in &nodes {
            writeln!(out, "/{}", node.address)?;
            writeln!(out, "  host id:{}", node.host_id)?;
            writeln!(
                out,
                "  generation:{}\n  heartbeat:{}",
                node.generation,
                node.heartbeat.unwrap_or(0)
            )?;
            let liveness = if node.up { "up" } else { "down" };
            match node.phi {
                Some(phi) => {
                    writeln!(out, "  seen:{liveness}, phi {phi:.2}, silent {} ms", node.silent_ms)?
                }
                None => writeln!(out, "  seen:{liveness}")?,
            }
            for state in &node.states {
                writeln!(out, "  {}:{}:{}", state.name, state.version, state.value)?;
            }
        }
        Ok(())
    }
}

fn release_version(node: &EndpointView, state: &ClusterState) -> Option<String> {
    let states = application_states(node, state);
    states.into_iter().find(|entry| entry.name == "RELEASE_VERSION").map(|entry| entry.value)
}

/// Complete an upgrade: turn on the new release's features and rule out a rollback
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(
    after_help = "Until this command, nodes write only the formats of the previous release, so that you can roll \
    them back. Run it once, on any node, when every member is up and upgraded. It cannot be \
    undone.\n\nExamples:\n  helenus finalizeupgrade"
)]
pub struct FinalizeUpgrade;

impl Command for FinalizeUpgrade {
    const NAME: &str = "finalizeupgrade";
    const ACCESS: Access = Access::Superuser;
    type Output = Finalization;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let metadata = &node.membership.metadata;
        let responses = execute_on_members(node, &FindFutureTimestamps, PEER_TIMEOUT).await;
        let mut future_tables = BTreeMap::new();
        for host in metadata.state().members.hosts() {
            let response = responses.iter().find(|response| response.host_id == host.to_string());
            if let Some(output) = response.and_then(|response| response.result.as_ref()) {
                let ids = Vec::<u32>::deserialize(output)?;
                future_tables.insert(host, ids.into_iter().map(TableId).collect());
            }
        }
        let result = metadata.finalize_upgrade(&future_tables).await;
        Ok(Reply::Done(result.map_err(helenus_request::error::Error::from)?))
    }

    fn print(&self, out: Out<'_>, upgrade: Self::Output) -> io::Result<()> {
        let Finalization { previous_level, level } = upgrade;
        if level == previous_level {
            return writeln!(out, "No upgrade is pending: the cluster is at feature level {level}");
        }
        writeln!(out, "Finalized the upgrade from feature level {previous_level} to {level}")
    }
}

/// Returns the ids of the tables that need `allow_future_timestamps` for their data on the node.
#[derive(Debug, Serialize, Deserialize)]
pub struct FindFutureTimestamps;

impl Command for FindFutureTimestamps {
    const NAME: &str = "findfuturetimestamps";
    const ACCESS: Access = Access::Read;
    type Output = Vec<u32>;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        Ok(Reply::Done(node.tables_with_future_timestamps().iter().map(|id| id.0).collect()))
    }
}

/// Restore schema and topology changes after losing a majority of the metadata voters
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(
    after_help = "Run it on any surviving node, with all other survivors up. The survivor with the \
    newest metadata becomes the only voter. The lost nodes are fenced permanently, and changes \
    that only they knew are lost. Replace or remove them afterwards. Without arguments, it \
    lists the unreachable nodes.\n\nExamples:\n  helenus recovermetadata\n  helenus \
    recovermetadata 10.0.0.2 10.0.0.3"
)]
pub struct RecoverMetadata {
    /// Address, host id or node_name of each permanently lost node
    #[arg(value_name = "ID")]
    pub lost: Vec<String>,
}

impl Command for RecoverMetadata {
    const NAME: &str = "recovermetadata";
    const ACCESS: Access = Access::Superuser;
    // An all-at-once upgrade that lacks a majority cannot finish starting without it.
    const IS_ALLOWED_WHILE_STARTING: bool = true;
    type Output = MetadataRecovery;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        if node.readiness.is_starting() && !node.membership.metadata.needs_upgrade() {
            return Err(AdminError::Starting);
        }
        let outcome = node.membership.recover_metadata(&self.lost).await?;
        let mut fenced = Vec::new();
        let mut lagging = Vec::new();
        for member in outcome.state.members.active() {
            let host = &member.host_id;
            if outcome.state.is_fenced(host) {
                fenced.push(member.internode_address);
            } else if outcome.lagging.contains(host) || outcome.down.contains(host) {
                lagging.push(member.internode_address);
            }
        }
        fenced.sort();
        Ok(Reply::Done(MetadataRecovery { epoch: outcome.state.epoch, fenced, lagging }))
    }

    fn print(&self, out: Out<'_>, recovery: Self::Output) -> io::Result<()> {
        writeln!(out, "The metadata log accepts changes again, as of epoch {}.", recovery.epoch)?;
        for address in recovery.fenced {
            writeln!(
                out,
                "Lost: {address}. Replace it, or run `helenus removenode {address}`, with --force \
                 if most replicas of some rows are lost."
            )?;
        }
        let mut lagging = recovery.lagging.iter();
        lagging
            .try_for_each(|address| writeln!(out, "Not confirmed by {address} yet; check its log."))
    }
}

/// The result of `recovermetadata`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetadataRecovery {
    /// The metadata epoch after the recovery.
    pub epoch: u64,
    /// The fenced members, which remain to be replaced or removed.
    pub fenced: Vec<SocketAddr>,
    /// The survivors that have not confirmed the recovery yet.
    pub lagging: Vec<SocketAddr>,
}

/// The note that nodetool prints when effective ownership is undefined.
const NO_OWNERSHIP: &str = "Note: Non-system keyspaces don't have the same replication settings, \
                            effective ownership information is meaningless";

/// Formats a percentage, or `?` if it is unknown.
fn format_percent(percent: Option<f64>, digits: usize) -> String {
    percent.map_or_else(|| "?".to_owned(), |percent| format!("{percent:.digits$}%"))
}

fn write_status(out: Out<'_>, nodes: Vec<NodeStatus>, print_port: bool) -> io::Result<()> {
    let pairs = nodes.iter().map(|node| (node.address.as_str(), node.host_id.as_str()));
    let format_address = address_formatter(pairs, print_port);
    let datacenters: BTreeSet<&str> = nodes.iter().map(|node| node.datacenter.as_str()).collect();
    let is_effective = nodes.iter().any(|node| node.effective);
    let drained_legend =
        if nodes.iter().any(|node| node.status.ends_with('D')) { "/Drained" } else { "" };
    let has_names = nodes.iter().any(|node| node.name.is_some());
    let owns_header = if is_effective { "Owns (effective)" } else { "Owns" };
    for datacenter in datacenters {
        let title = format!("Datacenter: {datacenter}");
        writeln!(out, "{title}\n{}", "=".repeat(title.chars().count()))?;
        writeln!(out, "Status=Up/Down\n|/ State=Normal/Leaving/Joining/Moving{drained_legend}")?;
        let nodes: Vec<_> = nodes.iter().filter(|node| node.datacenter == datacenter).collect();
        let mut columns = Columns::new(&nodes);
        columns.add("--", &|node| node.status.clone());
        columns.add("Address", &|node| format_address(&node.address, node.port));
        columns.add("Load", &|node| size_or_unknown(node.load));
        columns.add("Tokens", &|node| node.tokens.to_string());
        columns.add(owns_header, &|node| format_percent(node.owns, 1));
        columns.add("Host ID", &|node| node.host_id.clone());
        columns.add("Rack", &|node| node.rack.clone());
        if has_names {
            columns.add("Name", &|node| node.name.as_deref().unwrap_or("-").to_owned());
        }
        columns.write(out)?;
        writeln!(out)?;
    }
    if nodes.iter().any(|node| node.owns.is_none()) {
        writeln!(out, "{NO_OWNERSHIP}")?;
    }
    write_oldest_unrepaired(out, &nodes)
}

fn write_ring(out: Out<'_>, tokens: Vec<RingToken>, print_port: bool) -> io::Result<()> {
    let pairs = tokens.iter().map(|entry| (entry.address.as_str(), entry.port));
    let format_address = address_formatter(pairs, print_port);
    let datacenters: BTreeSet<&str> =
        tokens.iter().map(|entry| entry.datacenter.as_str()).collect();
    let address = |entry: &RingToken| format_address(&entry.address, entry.port);
    let width = tokens.iter().map(|entry| address(entry).len()).max().unwrap_or(0);
    let write_row = |out: Out<'_>, [address, rack, status, state, load, owns, token]: [&str; 7]| {
        writeln!(
            out,
            "{address:<width$}  {rack:<11} {status:<7}{state:<8}{load:<16}{owns:<20}{token}"
        )
    };
    writeln!(out)?;
    for datacenter in datacenters {
        let entries: Vec<_> =
            tokens.iter().filter(|entry| entry.datacenter == datacenter).collect();
        writeln!(out, "Datacenter: {datacenter}\n==========")?;
        write_row(out, ["Address", "Rack", "Status", "State", "Load", "Owns", "Token"])?;
        // Like nodetool, print the last token first: it is the start of the range that wraps
        // around.
        if let [_, .., last] = entries[..] {
            write_row(out, ["", "", "", "", "", "", &last.token.to_string()])?;
        }
        for entry in entries {
            let load = size_or_unknown(entry.load);
            let owns = format_percent(entry.owns, 2);
            let address = address(entry);
            let token = entry.token.to_string();
            write_row(
                out,
                [&address, &entry.rack, &entry.status, &entry.state, &load, &owns, &token],
            )?;
        }
        writeln!(out)?;
    }
    if tokens.iter().any(|entry| entry.owns.is_none()) {
        writeln!(out, "  {NO_OWNERSHIP}")
    } else {
        Ok(())
    }
}

fn write_oldest_unrepaired(out: Out<'_>, nodes: &[NodeStatus]) -> io::Result<()> {
    let ages = || nodes.iter().filter_map(|node| node.unrepaired.as_ref());
    let Some(oldest) = ages().max_by_key(|age| age.seconds) else { return Ok(()) };
    let note = if ages().any(|age| age.ranges_never_repaired > 0) {
        "; some ranges have never been repaired"
    } else {
        ""
    };
    let age = format_age(oldest.seconds);
    let table = &oldest.table;
    writeln!(out, "Oldest unrepaired range: {age} ({table}){note}")
}

#[cfg(test)]
mod tests {
    use serde::de::DeserializeOwned;
    use serde_json::{Value, json};

    use super::*;

    fn node(address: &str, status: &str, owns: Option<f64>) -> Value {
        json!({
            "datacenter": "dc1", "status": status, "address": address, "port": 7000,
            "native_address": "10.0.0.1:9042", "load": 2048, "tokens": 16, "owns": owns,
            "effective": owns.is_some(), "host_id": address, "rack": "r1",
        })
    }

    fn render_to_string<T: DeserializeOwned>(
        render: fn(Out<'_>, T, bool) -> io::Result<()>,
        value: Value,
    ) -> String {
        let mut out = Vec::new();
        render(&mut out, serde_json::from_value(value).unwrap(), false).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn names_are_the_last_column_of_status() {
        let mut named = node("10.0.0.1", "UN", None);
        named["name"] = "db-0".into();
        let text = render_to_string(write_status, json!([named, node("10.0.0.2", "UN", None)]));
        for ending in ["Rack  Name\n", "r1    db-0\n", "r1    -\n"] {
            assert!(text.contains(ending), "{text}");
        }
    }

    #[test]
    fn status_matches_nodetool_layout() {
        let nodes =
            json!([node("10.0.0.1", "UN", Some(100.0)), node("10.0.0.12", "DL", Some(5.0))]);
        assert_eq!(
            render_to_string(write_status, nodes),
            "Datacenter: dc1\n===============\nStatus=Up/Down\n\
             |/ State=Normal/Leaving/Joining/Moving\n\
             --  Address    Load      Tokens  Owns (effective)  Host ID    Rack\n\
             UN  10.0.0.1   2.00 KiB  16      100.0%            10.0.0.1   r1\n\
             DL  10.0.0.12  2.00 KiB  16      5.0%              10.0.0.12  r1\n\n"
        );
        let unknown = render_to_string(write_status, json!([node("10.0.0.1", "UN", None)]));
        assert!(unknown.contains("Owns  Host ID"), "{unknown}");
        assert!(unknown.ends_with(&format!("{NO_OWNERSHIP}\n")), "{unknown}");
    }
}
