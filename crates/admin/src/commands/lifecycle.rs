//! The `ready` and `drain` commands.

use std::io;
use std::sync::Arc;

use clap::Args;
use helenus_node::managed::ManagedServices;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::cli::layout::Out;
use crate::command::{Command, Reply};
use crate::error::Result;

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
