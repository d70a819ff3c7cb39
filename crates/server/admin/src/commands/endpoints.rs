//! Replica lookup for a partition key (`getendpoints`) and for token ranges (`describering`).

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use clap::Args;
use cql_lite::types::partition_key::compose;
use cql_lite::types::text::parse;
use helenus_node::managed::ManagedServices;
use helenus_node::membership::gossip_states::schema_version_at;
use helenus_platform::murmur3;
use helenus_schema::{KeyspaceKind, Table};
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::cli::args::NodeArgs;
use crate::cli::error::CliResult;
use crate::cli::layout::{Out, address_formatter};
use crate::command::{Command, Reply};
use crate::error::{AdminError, Result};
use crate::selection::{resolve_keyspace, resolve_table};

/// A natural or pending replica of a partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// The internode IP address.
    pub address: String,
    /// The internode port.
    pub port: u16,
    /// The host id.
    pub host_id: String,
    /// Whether this is a pending replica, which does not serve reads yet.
    pub pending: bool,
}

/// Splits a composite key at colons, as nodetool does. `\:` is a literal colon.
fn split_key_components(text: &str) -> Vec<String> {
    let mut components = Vec::new();
    let mut current = String::new();
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '\\' if chars.next_if_eq(&':').is_some() => current.push(':'),
            ':' => components.push(std::mem::take(&mut current)),
            c => current.push(c),
        }
    }
    components.push(current);
    components
}

/// Parses `text` into a serialized partition key.
fn parse_partition_key(table: &Table, text: &str) -> Result<Vec<u8>> {
    let columns = &table.partition_key;
    // A single-column key is not split, since timestamps and addresses contain colons.
    let components =
        if columns.len() == 1 { vec![text.to_owned()] } else { split_key_components(text) };
    if components.len() != columns.len() {
        let names: Vec<&str> = columns.iter().map(|column| column.name.as_str()).collect();
        return Err(AdminError::Invalid(format!(
            "the partition key of {}.{} has {} components ({}), but {} were given: \
             separate them with colons and write a literal colon as \\:",
            table.keyspace,
            table.name,
            columns.len(),
            names.join(":"),
            components.len()
        )));
    }
    let values = columns.iter().zip(&components).map(|(column, component)| {
        parse(&column.ty, component)
            .map_err(|error| AdminError::InvalidKeyComponent(column.name.clone(), error))
    });
    let values = values.collect::<Result<Vec<_>>>()?;
    let value_slices: Vec<&[u8]> = values.iter().map(Vec::as_slice).collect();
    Ok(compose(&value_slices)?)
}

/// Show the replicas that own a partition key
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(
    after_help = "Write the key as in cqlsh, without quotes. Separate the components of a composite \
    key with colons, and escape a literal colon as \\:.\n\nExamples:\n  helenus \
    getendpoints shop orders 42\n  helenus getendpoints shop visits berlin:2024-01-31"
)]
pub struct GetEndpoints {
    /// Keyspace name
    pub keyspace: String,
    /// Table name
    pub table: String,
    /// Partition key
    #[arg(allow_hyphen_values = true)]
    pub key: String,
}

impl Command for GetEndpoints {
    const NAME: &str = "getendpoints";
    const ACCESS: Access = Access::Read;
    /// The natural replicas of the partition, followed by its pending replicas.
    type Output = Vec<Endpoint>;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let state = node.store.metadata.state();
        let table = resolve_table(&state.schema, &self.keyspace, &self.table)?;
        let token = murmur3::token(&parse_partition_key(&table, &self.key)?);
        let keyspace = resolve_keyspace(&state.schema, &table.keyspace)?;
        let placement = node.query.locator.placement(&state, keyspace.id)?;
        let replicas = placement.replicas(token);
        let natural = replicas.natural.iter().map(|index| (index, false));
        let is_pending = |index: &u16| !replicas.natural.contains(index);
        let pending_indexes: Vec<_> = replicas.streaming_targets().filter(is_pending).collect();
        let pending = pending_indexes.iter().map(|index| (index, true));
        let endpoint = |(index, pending): (&u16, bool)| {
            let node = placement.node(*index)?;
            Some(Endpoint {
                address: node.target.address.ip().to_string(),
                port: node.target.address.port(),
                host_id: node.host_id.to_string(),
                pending,
            })
        };
        Ok(Reply::Done(natural.chain(pending).filter_map(endpoint).collect()))
    }

    fn invoke(self, node: &NodeArgs) -> CliResult {
        node.print(node.request(self)?, |out, all| write_getendpoints(out, all, node.print_port))
    }
}

/// The token ranges of a keyspace (`nodetool describering`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingDescription {
    /// The node's schema version.
    pub schema_version: String,
    /// The ranges by ascending end token. The first wraps around the ring.
    pub ranges: Vec<RingRange>,
}

/// The tokens `(start_token, end_token]` and their natural replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingRange {
    /// The token before the range.
    pub start_token: i64,
    /// The last token of the range.
    pub end_token: i64,
    /// The replicas, primary first.
    pub replicas: Vec<RingReplica>,
}

/// A replica of a [`RingRange`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingReplica {
    /// The internode address.
    pub address: SocketAddr,
    /// The native protocol address.
    pub client_address: SocketAddr,
    /// The data center.
    pub datacenter: String,
    /// The rack.
    pub rack: String,
}

/// Show the token ranges of a keyspace and their replicas
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(after_help = "Examples:\n  helenus describering shop")]
pub struct DescribeRing {
    /// Keyspace name
    pub keyspace: String,
}

impl Command for DescribeRing {
    const NAME: &str = "describering";
    const ACCESS: Access = Access::Read;
    type Output = RingDescription;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let state = node.store.metadata.state();
        let name = &self.keyspace;
        let keyspace = resolve_keyspace(&state.schema, name)?;
        if keyspace.kind != KeyspaceKind::User {
            return Err(AdminError::Invalid(format!("There is no ring for the keyspace: {name}")));
        }
        let placement = node.query.locator.placement(&state, keyspace.id)?;
        let replica = |index: &u16| {
            let member = state.members.get(&placement.node(*index)?.host_id)?;
            Some(RingReplica {
                address: member.internode_address,
                client_address: member.cql_address,
                datacenter: member.data_center.clone(),
                rack: member.rack.clone(),
            })
        };
        let mut ranges = Vec::new();
        let mut start_token = placement.end_tokens().last().unwrap_or(i64::MIN);
        for end_token in placement.end_tokens() {
            let natural = &placement.replicas(end_token).natural;
            let replicas = natural.iter().filter_map(replica).collect();
            ranges.push(RingRange { start_token, end_token, replicas });
            start_token = end_token;
        }
        let schema_version = schema_version_at(&state, state.epoch).unwrap_or_default();
        Ok(Reply::Done(RingDescription { schema_version, ranges }))
    }

    fn invoke(self, node: &NodeArgs) -> CliResult {
        node.print(node.request(self)?, |out, ring| write_describering(out, &ring, node.print_port))
    }
}

fn write_getendpoints(out: Out<'_>, endpoints: Vec<Endpoint>, print_port: bool) -> io::Result<()> {
    let pairs =
        endpoints.iter().map(|endpoint| (endpoint.address.as_str(), endpoint.host_id.as_str()));
    let format_address = address_formatter(pairs, print_port);
    for endpoint in &endpoints {
        let pending = if endpoint.pending { " (pending)" } else { "" };
        writeln!(out, "{}{pending}", format_address(&endpoint.address, endpoint.port))?;
    }
    Ok(())
}

fn write_describering(out: Out<'_>, ring: &RingDescription, print_port: bool) -> io::Result<()> {
    let format_address = |address: SocketAddr| {
        if print_port { address.to_string() } else { address.ip().to_string() }
    };
    writeln!(out, "Schema Version:{}", ring.schema_version)?;
    writeln!(out, "TokenRange: ")?;
    for range in &ring.ranges {
        let mut endpoints = Vec::new();
        let mut client_endpoints = Vec::new();
        let mut details = Vec::new();
        for RingReplica { address, client_address, datacenter, rack } in &range.replicas {
            let host = format_address(*address);
            details.push(format!(
                "EndpointDetails(host:{host}, datacenter:{datacenter}, rack:{rack})"
            ));
            endpoints.push(host);
            client_endpoints.push(format_address(*client_address));
        }
        writeln!(
            out,
            "\tTokenRange(start_token:{}, end_token:{}, endpoints:[{}], rpc_endpoints:[{}], \
             endpoint_details:[{}])",
            range.start_token,
            range.end_token,
            endpoints.join(", "),
            client_endpoints.join(", "),
            details.join(", ")
        )?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn splits_key_at_unescaped_colons() {
        assert_eq!(split_key_components("a:b"), ["a", "b"]);
        assert_eq!(split_key_components(r"10\:30:x"), ["10:30", "x"]);
        assert_eq!(split_key_components(r"a\b:"), [r"a\b", ""]);
        assert_eq!(split_key_components(""), [""]);
    }

    #[test]
    fn getendpoints_prints_ports_only_for_shared_addresses() {
        let render = |endpoints| {
            let mut out = Vec::new();
            write_getendpoints(&mut out, serde_json::from_value(endpoints).unwrap(), false)
                .unwrap();
            String::from_utf8(out).unwrap()
        };
        let endpoint = |port, host: &str, pending| json!({"address": "10.0.0.1", "port": port, "host_id": host, "pending": pending});
        let endpoints = json!([endpoint(7000, "a", false), endpoint(7001, "b", true)]);
        assert_eq!(render(endpoints), "10.0.0.1:7000\n10.0.0.1:7001 (pending)\n");
        assert_eq!(render(json!([endpoint(7000, "a", false)])), "10.0.0.1\n");
    }
}
