//! Admin commands for hinted handoff.

use std::io;
use std::sync::Arc;

use clap::Args;
use helenus_coordinator::hints::Hints;
use helenus_node::managed::ManagedServices;
use helenus_node::reports::{PendingHints, pending_hints};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::access::Access;
use crate::cli::args::NodeArgs;
use crate::cli::error::CliResult;
use crate::cli::layout::{Columns, Out, describe_running, format_size};
use crate::command::{Command, Reply, Scope, change_setting, run_blocking};
use crate::error::{AdminError, Result};

/// List the pending hints stored on this node
#[derive(Debug, Args, Serialize, Deserialize)]
pub struct ListPendingHints;

impl Command for ListPendingHints {
    const NAME: &str = "listpendinghints";
    const ACCESS: Access = Access::Read;
    type Output = Vec<PendingHints>;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let state = node.store.metadata.state();
        Ok(Reply::Done(pending_hints(require_hints(node)?, &*node.membership.liveness, &state)))
    }

    fn print(&self, out: Out<'_>, targets: Self::Output) -> io::Result<()> {
        if targets.is_empty() {
            return writeln!(out, "This node does not have any pending hints");
        }
        let time = |micros: Option<i64>| {
            let time = micros.and_then(|micros| Timestamp::from_microsecond(micros).ok());
            time.map_or_else(|| "-".to_owned(), |time| time.strftime("%F %T,%3f").to_string())
        };
        let mut columns = Columns::new(&targets);
        columns.add("Host ID", &|target| target.host_id.clone());
        columns.add("Address", &|target| target.address.clone());
        columns.add("Rack", &|target| target.rack.clone());
        columns.add("DC", &|target| target.datacenter.clone());
        columns.add("Status", &|target| target.status.clone());
        columns.add("Total files", &|target| target.total_files.to_string());
        columns.add("Newest", &|target| time(target.newest_micros));
        columns.add("Oldest", &|target| time(target.oldest_micros));
        columns.add("Size", &|target| format_size(target.bytes));
        columns.add("Unflushed", &|target| target.pending.to_string());
        columns.write(out)
    }
}

/// Show whether hinted handoff is enabled
#[derive(Debug, Args, Serialize, Deserialize)]
pub struct StatusHandoff;

impl Command for StatusHandoff {
    const NAME: &str = "statushandoff";
    const ACCESS: Access = Access::Read;
    type Output = bool;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        Ok(Reply::Done(require_hints(node)?.is_enabled()))
    }

    fn print(&self, out: Out<'_>, running: Self::Output) -> io::Result<()> {
        writeln!(out, "Hinted handoff is {}", describe_running(running))
    }
}

/// Resume storing hints for unavailable nodes
#[derive(Debug, Args, Serialize, Deserialize)]
pub struct EnableHandoff;

impl Command for EnableHandoff {
    const NAME: &str = "enablehandoff";
    const ACCESS: Access = Access::Execute;
    const SCOPE: Scope<Self> = Scope::Setting;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        require_hints(node)?.set_enabled(true);
        tracing::info!("hinted handoff enabled");
        Ok(Reply::Done(()))
    }
}

/// Stop storing new hints until restart; existing hints are still delivered
#[derive(Debug, Args, Serialize, Deserialize)]
pub struct DisableHandoff;

impl Command for DisableHandoff {
    const NAME: &str = "disablehandoff";
    const ACCESS: Access = Access::Execute;
    const SCOPE: Scope<Self> = Scope::Setting;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        require_hints(node)?.set_enabled(false);
        tracing::warn!(
            "hinted handoff disabled: writes missed by down replicas will not be replayed"
        );
        Ok(Reply::Done(()))
    }
}

/// Show how long a node may be down before no more hints are stored for it
#[derive(Debug, Args, Serialize, Deserialize)]
pub struct GetMaxHintWindow;

impl Command for GetMaxHintWindow {
    const NAME: &str = "getmaxhintwindow";
    const ACCESS: Access = Access::Read;
    /// The window in milliseconds.
    type Output = u64;

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        Ok(Reply::Done(require_hints(node)?.window().as_millis() as u64))
    }

    fn print(&self, out: Out<'_>, millis: Self::Output) -> io::Result<()> {
        writeln!(out, "Current max hint window: {millis} ms")
    }
}

/// Set the hint window until the next reload or restart
#[derive(Debug, Args, Serialize, Deserialize)]
#[command(after_help = "To persist the window, configure cluster.max_hint_window.\n\n\
                        Examples:\n  helenus setmaxhintwindow 21600000")]
pub struct SetMaxHintWindow {
    /// Window in milliseconds; 0 disables hints
    pub millis: u64,
}

impl Command for SetMaxHintWindow {
    const NAME: &str = "setmaxhintwindow";
    const ACCESS: Access = Access::Execute;
    const SCOPE: Scope<Self> = Scope::Setting;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        require_hints(node)?;
        change_setting(node, "cluster.max_hint_window", &format!("{}ms", self.millis)).await?;
        tracing::info!(millis = self.millis, "hint window changed");
        Ok(Reply::Done(()))
    }
}

/// Delete all hints on this node, or those for the given nodes
#[derive(Debug, Default, Args, Serialize, Deserialize)]
#[command(
    after_help = "The hinted writes remain on the other replicas; a QUORUM read propagates them to the \
    replica that missed them through read repair.\n\nExamples:\n  helenus \
    truncatehints\n  helenus truncatehints 10.0.0.3"
)]
pub struct TruncateHints {
    /// The address or host id of the hints' target, or `None` for all.
    #[arg(skip)]
    pub target: Option<String>,
    /// Addresses or host ids of the target nodes [default: all]
    #[serde(skip)]
    pub endpoints: Vec<String>,
}

impl Command for TruncateHints {
    const NAME: &str = "truncatehints";
    const ACCESS: Access = Access::Execute;
    type Output = ();

    async fn run(&self, node: &Arc<ManagedServices>) -> Result<Reply<Self::Output>> {
        let hints = require_hints(node)?.clone();
        let target = self.target.as_deref();
        let host_id = target.map(|name| node.membership.resolve_member(name)).transpose()?;
        run_blocking(node, move |_| Ok(hints.truncate(host_id)?)).await?;
        tracing::warn!(peer = target.unwrap_or("all"), "hints truncated by operator");
        Ok(Reply::Done(()))
    }

    fn invoke(self, node: &NodeArgs) -> CliResult {
        if self.endpoints.is_empty() {
            return node.execute(self);
        }
        for target in self.endpoints {
            node.execute(TruncateHints { target: Some(target), endpoints: Vec::new() })?;
        }
        Ok(())
    }
}

fn require_hints(node: &ManagedServices) -> Result<&Arc<Hints>> {
    node.hints().ok_or(AdminError::HandoffUnavailable)
}
