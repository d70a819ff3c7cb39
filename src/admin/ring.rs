//! `describering`.

use std::io;
use std::net::SocketAddr;

use clap::Subcommand;
use helenus_admin::{DescribeRing, RingDescription, RingReplica};

use super::Topic;
use super::args::NodeArgs;
use super::layout::Out;

pub(crate) const TOPIC: Topic =
    Topic { has_command: RingCommand::has_subcommand, nodetool_commands: &[("describering", &[])] };

#[derive(Debug, Subcommand)]
pub(crate) enum RingCommand {
    /// Show the token ranges of a keyspace and their replicas
    #[command(after_help = "Examples:\n  helenus describering shop")]
    Describering {
        #[command(flatten)]
        node: NodeArgs,
        /// Keyspace name
        keyspace: String,
    },
}

impl RingCommand {
    pub(super) fn run(self) -> Result<(), String> {
        let Self::Describering { node, keyspace } = self;
        node.execute_and_print(DescribeRing { keyspace }, |out, ring| {
            write_describering(out, &ring, node.print_port)
        })
    }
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
