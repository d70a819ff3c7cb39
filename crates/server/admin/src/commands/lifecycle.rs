//! The `ready`, `alive`, `canstop` and `drain` commands.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use helenus_cluster::error::MembershipError;
use helenus_gossip::HostId;
use helenus_node::managed::ManagedServices;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::cli::args::NodeArgs;
use crate::cli::client::probe_socket;
use crate::cli::error::{CliError, CliResult};
use crate::cli::layout::Out;
use crate::command::{Command, Invoke, Reply};
use crate::error::{AdminError, Result};
use crate::peers::{PEER_TIMEOUT, execute_on_members};

const ALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Check that the node is a cluster member and serving clients; exit with 1 if not
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(after_help = "Intended for readiness probes; equivalent to GET /ready on the HTTP \
    port.\n\nExamples:\n  helenus ready")]
pub struct Ready;

impl Command for Ready {
    const NAME: &str = "ready";
    const ACCESS: Access = Access::Read;
    const IS_POLLED: bool = true;
    /// A status message, like the error.
    type Output = String;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        Ok(Reply::Done(node.check_readiness()?))
    }

    fn print(&self, out: Out<'_>, text: Self::Output) -> io::Result<()> {
        writeln!(out, "{text}")
    }
}

/// Check that the process responds on its admin socket; exit with 1 if not
#[derive(Debug, Args)]
#[command(after_help = "Intended for liveness probes. A node that is not ready is still alive. \
    The command waits for five seconds.\n\nExamples:\n  helenus alive")]
pub(crate) struct AliveArgs;

impl Invoke for AliveArgs {
    fn invoke(self, node: &NodeArgs) -> CliResult {
        if node.host.is_some() {
            return Err(CliError::usage(
                "alive does not work with --host; run it on the node's host",
            ));
        }
        // Every release knows this request, and none audits it.
        probe_socket(&node.resolve_data_dir()?, &Ready.into(), ALIVE_TIMEOUT)?;
        node.print("alive", |out, text| writeln!(out, "{text}"))
    }
}

/// Check that the cluster can spare this node; exit with 1 if not
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(
    after_help = "Intended for rolling restarts. It reserves nothing, so stop one node at a \
    time.\n\nExamples:\n  helenus canstop && systemctl restart helenus"
)]
pub struct CanStop {
    /// Succeed even if rows that have no other replica will be unavailable
    #[arg(long)]
    #[serde(default)]
    pub allow_unavailable: bool,
}

impl Command for CanStop {
    const NAME: &str = "canstop";
    const ACCESS: Access = Access::Read;
    const IS_POLLED: bool = true;
    /// The keyspaces that will be partly unavailable, if there are any.
    type Output = Option<String>;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let host_id = node.store.metadata.host_id();
        let liveness = &node.membership.liveness;
        // The failure detector lags by seconds, and takes a drained node for a live one.
        let mut ready = execute_on_members(node, &Ready, PEER_TIMEOUT).await;
        ready.retain(|member| member.error.is_none());
        let ready = BTreeSet::from_iter(ready.into_iter().map(|member| member.host_id));
        let is_available = |host: &HostId| {
            let conditions = liveness.conditions(host);
            let is_impaired = conditions.impairs_reads() || conditions.impairs_writes();
            ready.contains(&host.to_string()) && !is_impaired
        };
        let state = node.store.metadata.state();
        state.check_can_stop(&host_id, &is_available).map_err(AdminError::CannotStop)?;
        let keyspaces = state.keyspaces_only_on(&host_id);
        if keyspaces.is_empty() {
            return Ok(Reply::Done(None));
        }
        let keyspaces = helenus_backup::list_names(&keyspaces);
        if !self.allow_unavailable {
            return Err(AdminError::CannotStop(MembershipError::OnlyReplica { keyspaces }));
        }
        Ok(Reply::Done(Some(keyspaces)))
    }

    fn print(&self, out: Out<'_>, keyspaces: Self::Output) -> io::Result<()> {
        match keyspaces {
            Some(names) => writeln!(out, "Rows of keyspace {names} will be unavailable"),
            None => writeln!(out, "The cluster can spare this node"),
        }
    }
}

/// Stop serving requests and flush all tables, for example before an upgrade
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(
    after_help = "The process keeps running. Until it is restarted, it rejects every request with an \
    error that makes drivers retry on another node.\n\nExamples:\n  helenus drain && \
    systemctl restart helenus"
)]
pub struct Drain;

impl Command for Drain {
    const NAME: &str = "drain";
    const ACCESS: Access = Access::Execute;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        tracing::info!("draining; requests are rejected until restart");
        node.drain().await?;
        Ok(Reply::Done(()))
    }
}
