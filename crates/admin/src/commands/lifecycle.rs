//! The `ready` and `drain` commands.

use std::sync::Arc;

use helenus_node::managed::ManagedServices;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::command::{Command, Registration, Reply, register};
use crate::error::Result;

pub(super) static COMMANDS: &[Registration] = &[register::<Ready>(), register::<Drain>()];

/// Checks that the node serves clients as a cluster member. Both the result and the error are a
/// status message.
#[derive(Debug, Serialize, Deserialize)]
pub struct Ready;

impl Command for Ready {
    const NAME: &str = "ready";
    const ACCESS: Access = Access::Read;
    const IS_POLLED: bool = true;
    type Output = String;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        Ok(Reply::Done(node.readiness.check()?))
    }
}

/// Stops accepting requests and flushes all memtables.
#[derive(Debug, Serialize, Deserialize)]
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
