//! The `[cluster]` section: seeds, advertised addresses and the cluster secret.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use helenus_cluster::config::{MetadataConfig, RangeMovementConfig, StreamConfig, TokenConfig};
use helenus_config::config_section;
use helenus_config::format::{
    Auto, Choice, Custom, Number, OPTIONAL_PATH, SECRET, Size, Switch, Time, format_optional,
    list_items, parse_optional,
};
use helenus_config::units::{HOUR, SECOND, TIB};
use helenus_config::{AutoSize, Nested, Secret, key};
use helenus_coordinator::config::HintConfig;
use helenus_internode::CompressionScope;
use ipnet::IpNet;

use super::NoKey;
use super::memory::SEND_QUEUE_BYTES_MIN;

/// Maximum number of seeds. Matches the limit in the gossip crate.
const SEEDS_MAX: usize = 64;
/// Maximum length of a DNS name.
const HOST_CHARS_MAX: usize = 253;

config_section! {
    /// How a node finds, joins and communicates with its cluster.
    pub struct ClusterConfig {
        /// Nodes to contact at startup. Use the same list on every node; it may include the node
        /// itself. A node with an empty data directory joins the seeds' cluster. Once every seed
        /// has reported that there is none, the seed with the lowest address initializes it. A node
        /// without seeds initializes its own cluster, which other nodes join by listing it as a
        /// seed.
        seeds: Vec<String> = Vec::new() => key("cluster.seeds", SEEDS),
        /// If not 0, the reachable seed with the lowest address initializes the cluster after this
        /// time, without waiting for the others. Seeds can then start one after another, as in
        /// Cassandra, but an empty node creates a second cluster if the seeds that hold the first
        /// are down or unreachable for that long.
        seed_timeout: Duration = Duration::ZERO
            => key("cluster.seed_timeout", Time(Duration::ZERO, HOUR)),
        /// With false, a node with an empty data directory waits for an existing cluster, and never
        /// initializes one. Set it once the cluster has formed, so that the loss of every seed's
        /// data cannot lead to an empty database.
        allow_initialization: bool = true => key("cluster.allow_initialization", Switch),
        /// Time for which an empty node listens for the peers of its former self before it
        /// initializes a cluster. Simulations shorten it. It is not a configuration key.
        initialization_delay: Duration = 3 * SECOND => NoKey,
        /// Address advertised to other nodes and drivers. Required behind NAT. A node that listens
        /// on 0.0.0.0 defaults to the address of its default route.
        broadcast_address: Option<String> = None => key("cluster.broadcast_address", HOST),
        /// Address advertised to drivers, with an optional :port, such as a port that a container
        /// publishes. The port defaults to listen.native_transport_port.
        broadcast_rpc_address: Option<String> = None
            => key("cluster.broadcast_rpc_address", RPC_ADDRESS),
        /// Drivers that connect from these networks are given each node's cluster.broadcast_address
        /// instead of its cluster.broadcast_rpc_address. Requires the same
        /// listen.native_transport_port on all nodes.
        internal_client_networks: Vec<IpNet> = Vec::new()
            => key("cluster.internal_client_networks", NETWORKS),
        /// Topology operations.
        range_movement: RangeMovementConfig => Nested,
        /// The dead member that this node replaces if its data directory is empty. Not needed with
        /// that member's node_name or, without names, at its address, and ignored once the node has joined.
        replace_address: Option<String> = None => key("cluster.replace_address", MEMBER),
        /// Time for which no member must be able to reach a node before this node replaces it. Set
        /// it above the time that a node needs to restart at another address.
        replace_delay: Duration = 10 * SECOND
            => key("cluster.replace_delay", Time(Duration::ZERO, HOUR)),
        /// Lets the node upgrade a data directory of a release before 0.11, or one of 0.11 whose upgrade
        /// was not finalized. It waits until every member has been started with this setting. From then
        /// on, there is no way back to the old feature level.
        upgrade_all_at_once: bool = false => key("cluster.upgrade_all_at_once", Switch),
        /// Members that are permanently dead, and for which cluster.upgrade_all_at_once does not
        /// wait. Use the same list on every node.
        upgrade_without: Vec<String> = Vec::new() => key("cluster.upgrade_without", MEMBERS),
        /// The metadata log.
        metadata: MetadataConfig => Nested,
        /// Token allocation.
        tokens: TokenConfig => Nested,
        /// Streaming.
        stream: StreamConfig => Nested,
        /// The links that are compressed, if the nodes at both ends agree: those between racks or data
        /// centers (rack), only between data centers (dc), all or none.
        internode_compression: CompressionScope = CompressionScope::Rack => key(
            "cluster.internode_compression",
            Choice(&[
                ("rack", CompressionScope::Rack),
                ("dc", CompressionScope::DataCenter),
                ("all", CompressionScope::All),
                ("none", CompressionScope::None),
            ]),
        ),
        /// Connections to each peer for reads, writes and Paxos. The peer serves each on one thread.
        /// 0 means one for every two request threads, and at most 16.
        connections_per_peer: usize = 0 => key("cluster.connections_per_peer", Number(0, 64)),
        /// The cluster secret.
        secret: ClusterSecretConfig => Nested,
        /// Memory for queued outbound internode messages; each channel may use one eighth. When
        /// it is exhausted, requests fail immediately: writes are hinted and reads use another
        /// replica. auto: an eighth of memory_limit, from 136 to 256 MiB.
        send_queue: AutoSize = AutoSize::from(256 << 20)
            => key("cluster.send_queue", Auto(Size(SEND_QUEUE_BYTES_MIN, TIB))),
        /// Hinted handoff.
        hints: HintConfig => Nested,
    }
}

config_section! {
    /// The shared secret with which nodes prove that they belong to the cluster.
    pub struct ClusterSecretConfig {
        /// Secret that all nodes share, and with which they prove to each other that they belong to
        /// the cluster. A cluster with authentication needs it or internode TLS. It does not
        /// encrypt traffic. Prefer cluster.secret_file: other users of a machine can see command
        /// lines.
        secret: Option<Secret> = None => key("cluster.secret", SECRET),
        /// File that contains the cluster secret, optionally followed by a newline.
        secret_file: Option<PathBuf> = None => key("cluster.secret_file", OPTIONAL_PATH),
        /// A second secret that is accepted and proven, while the nodes change to a new
        /// cluster.secret.
        previous_secret: Option<Secret> = None => key("cluster.previous_secret", SECRET),
        /// File that contains the previous secret, optionally followed by a newline.
        previous_secret_file: Option<PathBuf> = None
            => key("cluster.previous_secret_file", OPTIONAL_PATH),
        /// With false, a node that has a secret also accepts peers that have none, so anyone can
        /// join. Use it only while you add the secret to a running cluster.
        is_required: bool = true => key("cluster.require_secret", Switch),
    }
}

impl ClusterSecretConfig {
    /// Returns whether the node has a secret.
    pub fn is_set(&self) -> bool {
        self.secret.is_some() || self.secret_file.is_some()
    }

    /// Rejects combinations that would not provide the protection that they suggest.
    ///
    /// # Errors
    ///
    /// Returns a message that names the conflicting keys.
    pub fn validate(&self) -> Result<(), &'static str> {
        let has_previous = self.previous_secret.is_some() || self.previous_secret_file.is_some();
        if self.secret.is_some() && self.secret_file.is_some() {
            return Err("set only one of cluster.secret and cluster.secret_file");
        }
        if self.previous_secret.is_some() && self.previous_secret_file.is_some() {
            return Err("set only one of cluster.previous_secret and cluster.previous_secret_file");
        }
        if has_previous && !self.is_set() {
            return Err("cluster.previous_secret and cluster.previous_secret_file require \
                        cluster.secret or cluster.secret_file");
        }
        if !self.is_required && !self.is_set() {
            return Err(
                "cluster.require_secret = false requires cluster.secret or cluster.secret_file",
            );
        }
        Ok(())
    }
}

const SEEDS: Custom<Vec<String>> = Custom {
    valid_values: "a comma-separated list of up to 64 IP addresses or host names, each with an \
                   optional :port, or empty",
    parse: parse_seeds,
    show: |seeds| seeds.join(", "),
};

const NETWORKS: Custom<Vec<IpNet>> = Custom {
    valid_values: "a comma-separated list of CIDR ranges such as 10.1.0.0/16, or empty",
    parse: |text| list_items(text).map(|range| range.parse().ok()).collect(),
    show: |ranges| ranges.iter().map(IpNet::to_string).collect::<Vec<_>>().join(", "),
};

const HOST: Custom<Option<String>> = Custom {
    valid_values: "an IP address or a host name, or empty for the listen addresses",
    parse: |text| parse_optional(text, |host| is_host(host).then(|| host.to_owned())),
    show: format_optional,
};

const RPC_ADDRESS: Custom<Option<String>> = Custom {
    valid_values: "an IP address or a host name, or empty for cluster.broadcast_address",
    parse: |text| parse_optional(text, parse_rpc_address),
    show: format_optional,
};

const MEMBER: Custom<Option<String>> = Custom {
    valid_values: "an IP address with an optional :port, a host id, a node_name, or empty",
    parse: |text| parse_optional(text, parse_member_name),
    show: format_optional,
};

const MEMBERS: Custom<Vec<String>> = Custom {
    valid_values: "a comma-separated list of host ids, or of IP addresses with an optional :port, \
                   or empty",
    parse: |text| list_items(text).map(parse_member_name).collect(),
    show: |members| members.join(", "),
};

/// A configured node to contact at startup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Seed {
    /// An IP address and port.
    Address(SocketAddr),
    /// A host name and port. The name may resolve differently on each lookup.
    Name(String, u16),
}

impl Seed {
    /// Parses `host` or `host:port`, where `host` is an IP address or name. Uses `port` if `text`
    /// has no port.
    #[must_use]
    pub fn parse(text: &str, port: u16) -> Option<Seed> {
        if let Ok(address) = text.parse::<SocketAddr>() {
            return (address.port() != 0).then_some(Seed::Address(address));
        }
        let unbracketed =
            text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
        if let Ok(ip) = unbracketed.parse::<IpAddr>() {
            return Some(Seed::Address(SocketAddr::new(ip, port)));
        }
        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) => (host, port.parse().ok().filter(|port| *port != 0)?),
            None => (text, port),
        };
        is_host(host).then(|| Seed::Name(host.to_owned(), port))
    }
}

/// Returns whether `text` is an IP address or a plausible host name.
fn is_host(text: &str) -> bool {
    let is_host_char = |c: char| c.is_alphanumeric() || matches!(c, '.' | '-' | '_');
    text.parse::<IpAddr>().is_ok()
        || ((1..=HOST_CHARS_MAX).contains(&text.chars().count()) && text.chars().all(is_host_char))
}

/// Returns the canonical form of a host id, or of an IP address with an optional port.
fn parse_member_name(text: &str) -> Option<String> {
    let is_host_id = text.split('-').map(str::len).eq([8, 4, 4, 4, 12])
        && text.chars().all(|c| c.is_ascii_hexdigit() || c == '-');
    let host_id = is_host_id.then(|| text.to_ascii_lowercase());
    let ip = text.parse::<IpAddr>().ok().map(|ip| ip.to_string());
    let address = text.parse::<SocketAddr>().ok().map(|address| address.to_string());
    host_id.or(ip).or(address).or_else(|| (crate::config::NAME.parse)(text))
}

/// Parses a comma-separated seed list, removing duplicates.
fn parse_seeds(text: &str) -> Option<Vec<String>> {
    let mut seeds: Vec<String> = Vec::new();
    for seed in list_items(text) {
        Seed::parse(seed, 1)?;
        if !seeds.iter().any(|existing| existing == seed) {
            seeds.push(seed.to_owned());
        }
    }
    (seeds.len() <= SEEDS_MAX).then_some(seeds)
}

fn parse_rpc_address(text: &str) -> Option<String> {
    match Seed::parse(text, 1)? {
        Seed::Address(address) if address.ip().is_unspecified() => None,
        _ => Some(text.to_owned()),
    }
}
