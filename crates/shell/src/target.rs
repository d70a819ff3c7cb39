//! The shell's target: a remote node or an embedded one.

use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use helenus_cli::{DEFAULT_PORT, Endpoint};
use helenus_platform::clock::RealClock;
use helenus_platform::disk::RealDisk;
use helenus_platform::net::MemoryNetwork;
use helenus_platform::random::RealRandom;
use helenus_platform::runtime::{Runtime, Supervisor, TokioRuntime};

use super::error::ShellError;
use helenus_node::config::Config;
use helenus_node::{Node, Platform, ServerHandle};

/// The node that the shell connects to.
pub(super) struct Target {
    pub(super) endpoint: Endpoint,
    /// The node, if it runs in this process.
    embedded: Option<(Node, ServerHandle)>,
}

impl Target {
    /// Targets a node in another process.
    pub(super) fn remote(endpoint: Endpoint) -> Self {
        Target { endpoint, embedded: None }
    }

    /// Opens the data directory `dir` in this process and serves it on an in-memory network.
    pub(super) fn embedded(runtime: &Arc<TokioRuntime>, dir: &Path) -> Result<Self, ShellError> {
        let supervisor = Supervisor::new(runtime.clone());
        runtime.spawn("panic watch", Box::pin(exit_on_panic(supervisor.clone())));
        let random = RealRandom::new();
        let platform = Platform {
            disk: Arc::new(RealDisk::new()),
            clock: Arc::new(RealClock::new()),
            random: Arc::new(random.map_err(|e| {
                ShellError::Other(format!("failed to initialize the random number generator: {e}"))
            })?),
            runtime: supervisor.supervised_runtime(),
        };
        let config = Config { data_dir: dir.to_path_buf(), ..Config::default() };
        let node = Node::open(platform, config);
        let node = node.map_err(|error| ShellError::Other(error.to_string()))?;
        let network = Arc::new(MemoryNetwork::new());
        let address = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), DEFAULT_PORT);
        let server = runtime.block_on(node.serve(network.as_ref(), address));
        let server = server.map_err(|error| ShellError::Other(error.to_string()))?;
        let endpoint =
            Endpoint { network, address, name: dir.display().to_string(), uses_tls: false };
        Ok(Target { endpoint, embedded: Some((node, server)) })
    }

    /// Shuts down the embedded node, if any.
    pub(super) fn close(self, runtime: &TokioRuntime) -> Result<(), ShellError> {
        let Some((node, server)) = self.embedded else { return Ok(()) };
        let result = runtime.block_on(async {
            server.stop().await;
            node.close().await
        });
        runtime.join_workers();
        result.map_err(|error| {
            ShellError::Other(format!("failed to close {}: {error}", self.endpoint.name))
        })
    }
}

/// Ends the shell if its embedded node fails, since a statement might wait for it forever.
async fn exit_on_panic(supervisor: Supervisor) {
    let panic = supervisor.failed().await;
    // The line editor may have the terminal.
    let _ = crossterm::terminal::disable_raw_mode();
    let _ = writeln!(std::io::stderr(), "{panic}; start the shell again, and report this bug");
    std::process::exit(1);
}
