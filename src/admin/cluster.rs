//! Commands that describe the members and the ring, and `finalizeupgrade`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use clap::Subcommand;
use helenus_admin::{
    ClusterDescription, DescribeCluster, DescribedMember, Endpoint, FinalizeUpgrade,
    FinalizedUpgrade, GetEndpoints, GossipInfo, GossipInfoReport, NodeStatus, Ring, RingToken,
    Status,
};

use super::Topic;
use super::args::NodeArgs;
use super::layout::{AddressFormatter, Out, header_row, size_or_unknown, write_columns};

pub(crate) const TOPIC: Topic = Topic {
    has_command: ClusterCommand::has_subcommand,
    nodetool_commands: &[
        ("status", &["-r", "--resolve-ip"]),
        ("ring", &["-r", "--resolve-ip"]),
        ("describecluster", &[]),
        ("getendpoints", &[]),
        ("gossipinfo", &["-r", "--resolve-ip"]),
    ],
};

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show the status, load and token count of each node in the cluster
    #[command(
        after_help = "The Owns column shows the share of a keyspace's data that a node replicates. It is shown if a \
        keyspace is given or all keyspaces have the same replication \
        settings.\n\nExamples:\n  helenus status\n  helenus status shop\n  helenus status \
        --json | jq '.[].status'"
    )]
    Status {
        #[command(flatten)]
        node: NodeArgs,
        /// Keyspace for which to compute effective ownership
        keyspace: Option<String>,
    },
    /// Show the token ring
    #[command(
        after_help = "The Owns column is explained in `helenus status`.\n\nExamples:\n  helenus ring\n  \
            helenus ring shop"
    )]
    Ring {
        #[command(flatten)]
        node: NodeArgs,
        /// Keyspace for which to compute effective ownership
        keyspace: Option<String>,
    },
    /// Show the cluster name, schema versions, members and metadata log roles
    #[command(after_help = "Examples:\n  helenus describecluster")]
    Describecluster(NodeArgs),
    /// Complete an upgrade: turn on the new release's features and rule out a rollback
    #[command(
        after_help = "Until this command, nodes write only the formats of the previous release, so that you can roll \
        them back. Run it once, on any node, when every member is up and upgraded. It cannot be \
        undone.\n\nExamples:\n  helenus finalizeupgrade"
    )]
    Finalizeupgrade(NodeArgs),
    /// Show the replicas that own a partition key
    #[command(
        after_help = "Write the key as in cqlsh, without quotes. Separate the components of a composite \
        key with colons, and escape a literal colon as \\:.\n\nExamples:\n  helenus \
        getendpoints shop orders 42\n  helenus getendpoints shop visits berlin:2024-01-31"
    )]
    Getendpoints {
        #[command(flatten)]
        node: NodeArgs,
        /// Keyspace name
        keyspace: String,
        /// Table name
        table: String,
        /// Partition key
        #[arg(allow_hyphen_values = true)]
        key: String,
    },
    /// Show the gossip state of every node
    #[command(
        after_help = "Phi is the failure detector's suspicion level; a node is marked down when it \
            reaches 4.\n\nExamples:\n  helenus gossipinfo"
    )]
    Gossipinfo(NodeArgs),
}

impl ClusterCommand {
    pub(super) fn run(self) -> Result<(), String> {
        match self {
            Self::Status { node, keyspace } => node
                .execute_and_print(Status { keyspace }, |out, nodes| {
                    write_status(out, nodes, node.print_port)
                }),
            Self::Ring { node, keyspace } => node
                .execute_and_print(Ring { keyspace }, |out, tokens| {
                    write_ring(out, tokens, node.print_port)
                }),
            Self::Describecluster(node) => {
                node.execute_and_print(DescribeCluster, write_describecluster)
            }
            Self::Finalizeupgrade(node) => {
                node.execute_and_print(FinalizeUpgrade, write_finalizeupgrade)
            }
            Self::Getendpoints { node, keyspace, table, key } => {
                let command = GetEndpoints { keyspace, table, key };
                node.execute_and_print(command, |out, replicas| {
                    write_getendpoints(out, replicas, node.print_port)
                })
            }
            Self::Gossipinfo(node) => node.execute_and_print(GossipInfo, write_gossipinfo),
        }
    }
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
    let addresses = AddressFormatter::new(pairs, print_port);
    let datacenters: BTreeSet<&str> = nodes.iter().map(|node| node.datacenter.as_str()).collect();
    let is_effective = nodes.iter().any(|node| node.effective);
    let drained_legend =
        if nodes.iter().any(|node| node.status.ends_with('D')) { "/Drained" } else { "" };
    let owns_header = if is_effective { "Owns (effective)" } else { "Owns" };
    for datacenter in datacenters {
        let title = format!("Datacenter: {datacenter}");
        writeln!(out, "{title}\n{}", "=".repeat(title.chars().count()))?;
        writeln!(out, "Status=Up/Down\n|/ State=Normal/Leaving/Joining/Moving{drained_legend}")?;
        let mut rows =
            vec![header_row(["--", "Address", "Load", "Tokens", owns_header, "Host ID", "Rack"])];
        for node in nodes.iter().filter(|node| node.datacenter == datacenter) {
            rows.push(vec![
                node.status.clone(),
                addresses.format(&node.address, node.port),
                size_or_unknown(node.load),
                node.tokens.to_string(),
                format_percent(node.owns, 1),
                node.host_id.clone(),
                node.rack.clone(),
            ]);
        }
        write_columns(out, &rows)?;
        writeln!(out)?;
    }
    if nodes.iter().any(|node| node.owns.is_none()) {
        writeln!(out, "{NO_OWNERSHIP}")?;
    }
    write_oldest_unrepaired(out, &nodes)?;
    for node in nodes.iter().filter(|node| !node.conditions.is_empty()) {
        let address = addresses.format(&node.address, node.port);
        let conditions = node.conditions.join(", ");
        writeln!(
            out,
            "Node {address} reports {conditions}: `helenus ready` there says what to do"
        )?;
    }
    match nodes.iter().map(|node| node.corrupt_sstables).sum::<usize>() {
        0 => Ok(()),
        count => writeln!(out, "Corrupt SSTables: {count} (see `helenus info`)"),
    }
}

fn write_ring(out: Out<'_>, tokens: Vec<RingToken>, print_port: bool) -> io::Result<()> {
    let mut ports: BTreeMap<&str, BTreeSet<u16>> = BTreeMap::new();
    for entry in &tokens {
        ports.entry(&entry.address).or_default().insert(entry.port);
    }
    let pairs = ports.iter().flat_map(|(ip, ports)| ports.iter().map(|port| (*ip, *port)));
    let ids: Vec<(&str, String)> = pairs.map(|(ip, port)| (ip, port.to_string())).collect();
    let addresses =
        AddressFormatter::new(ids.iter().map(|(ip, id)| (*ip, id.as_str())), print_port);
    let datacenters: BTreeSet<&str> =
        tokens.iter().map(|entry| entry.datacenter.as_str()).collect();
    let address = |entry: &RingToken| addresses.format(&entry.address, entry.port);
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

fn write_describecluster(out: Out<'_>, cluster: ClusterDescription) -> io::Result<()> {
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
    let datacenters: BTreeSet<&str> = members.map(|member| member.datacenter.as_str()).collect();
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
    let mut rows = vec![header_row([
        "\tAddress",
        "Up",
        "State",
        "Role",
        "Version",
        "Clock",
        "Feature level",
        "Host ID",
    ])];
    for member in &cluster.members {
        let version = member.metadata_epoch.map(|version| version.to_string());
        rows.push(vec![
            format!("\t{}", member.address),
            member.up.to_string(),
            member.state.clone(),
            member.role.clone(),
            version.unwrap_or_else(|| "?".to_owned()),
            member.clock_skew_ms.map_or_else(|| "-".to_owned(), |ms| format!("{ms:+} ms")),
            member.feature_level.to_string(),
            member.host_id.clone(),
        ]);
    }
    write_columns(out, &rows)?;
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

fn write_finalizeupgrade(out: Out<'_>, upgrade: FinalizedUpgrade) -> io::Result<()> {
    let FinalizedUpgrade { previous_level, level } = upgrade;
    if level == previous_level {
        return writeln!(out, "No upgrade is pending: the cluster is at feature level {level}");
    }
    writeln!(out, "Finalized the upgrade from feature level {previous_level} to {level}")
}

fn write_getendpoints(out: Out<'_>, endpoints: Vec<Endpoint>, print_port: bool) -> io::Result<()> {
    let pairs =
        endpoints.iter().map(|endpoint| (endpoint.address.as_str(), endpoint.host_id.as_str()));
    let addresses = AddressFormatter::new(pairs, print_port);
    for endpoint in &endpoints {
        let pending = if endpoint.pending { " (pending)" } else { "" };
        writeln!(out, "{}{pending}", addresses.format(&endpoint.address, endpoint.port))?;
    }
    Ok(())
}

fn write_gossipinfo(out: Out<'_>, nodes: Vec<GossipInfoReport>) -> io::Result<()> {
    for node in &nodes {
        writeln!(out, "/{}", node.address)?;
        writeln!(out, "  host id:{}", node.host_id)?;
        writeln!(out, "  generation:{}\n  heartbeat:{}", node.generation, node.heartbeat)?;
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

fn format_age(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{}m {}s", seconds / 60, seconds % 60),
        3600..86_400 => format!("{}h {}m", seconds / 3600, seconds / 60 % 60),
        _ => format!("{}d {}h", seconds / 86_400, seconds / 3600 % 24),
    }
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

    #[test]
    fn getendpoints_prints_ports_only_for_shared_addresses() {
        let endpoint = |port, host: &str, pending| json!({"address": "10.0.0.1", "port": port, "host_id": host, "pending": pending});
        let endpoints = json!([endpoint(7000, "a", false), endpoint(7001, "b", true)]);
        assert_eq!(
            render_to_string(write_getendpoints, endpoints),
            "10.0.0.1:7000\n10.0.0.1:7001 (pending)\n"
        );
        assert_eq!(
            render_to_string(write_getendpoints, json!([endpoint(7000, "a", false)])),
            "10.0.0.1\n"
        );
    }
}
