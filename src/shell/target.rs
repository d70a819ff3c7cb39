//! The shell's target: a remote node or an embedded one.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs};
use std::path::Path;
use std::sync::Arc;

use helenus_platform::clock::RealClock;
use helenus_platform::disk::RealDisk;
use helenus_platform::net::{MemoryNetwork, Network, TokioNetwork};
use helenus_platform::random::RealRandom;
use helenus_platform::runtime::TokioRuntime;

use super::error::ShellError;
use helenus_common::config::Config;
use helenus_node::{Node, Platform, ServerHandle};

/// The default native protocol port.
const DEFAULT_PORT: u16 = 9042;

/// The node that the shell connects to.
pub(super) struct Target {
    /// The network over which it is reached.
    pub(super) network: Arc<dyn Network>,
    /// The node's native protocol address.
    pub(super) address: SocketAddr,
    /// The name shown to the user.
    pub(super) name: String,
    /// The node, if it runs in this process.
    embedded: Option<(Node, ServerHandle)>,
}

impl Target {
    /// Resolves `host`, which is `HOST`, `HOST:PORT` or `[IPv6]:PORT`.
    pub(super) fn remote(host: Option<&str>, port: Option<u16>) -> Result<Self, ShellError> {
        let host = host.unwrap_or("127.0.0.1");
        let (name, host_port) = split_port(host)?;
        let port = port.or(host_port).unwrap_or(DEFAULT_PORT);
        let addresses = (name, port).to_socket_addrs();
        let addresses = addresses
            .map_err(|error| ShellError::connection(format!("cannot resolve {name}: {error}")))?;
        let mut addresses: Vec<_> = addresses.collect();
        // Prefer IPv4, on which nodes listen by default.
        addresses.sort_by_key(|address| !address.is_ipv4());
        let address = addresses.first().copied();
        let address = address.ok_or_else(|| {
            ShellError::connection(format!("{name} did not resolve to any address"))
        })?;
        let name = format!("{name}:{port}");
        Ok(Target { network: Arc::new(TokioNetwork), address, name, embedded: None })
    }

    /// Opens the data directory `dir` in this process and serves it on an in-memory network.
    pub(super) fn embedded(runtime: &Arc<TokioRuntime>, dir: &Path) -> Result<Self, ShellError> {
        let random = RealRandom::new();
        let platform = Platform {
            disk: Arc::new(RealDisk::new()),
            clock: Arc::new(RealClock::new()),
            random: Arc::new(random.map_err(|e| {
                ShellError::Other(format!("failed to initialize the random number generator: {e}"))
            })?),
            runtime: runtime.clone(),
        };
        let config = Config { data_dir: dir.to_path_buf(), metrics_port: 0, ..Config::default() };
        let node = Node::open(platform, config);
        let node = node.map_err(|error| ShellError::Other(error.to_string()))?;
        let network = Arc::new(MemoryNetwork::new());
        let address = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), DEFAULT_PORT);
        let server = runtime.block_on(node.serve(network.as_ref(), address));
        let server = server.map_err(|error| ShellError::Other(error.to_string()))?;
        let name = dir.display().to_string();
        Ok(Target { network, address, name, embedded: Some((node, server)) })
    }

    /// Shuts down the embedded node, if any.
    pub(super) fn close(self, runtime: &TokioRuntime) -> Result<(), ShellError> {
        let Some((node, server)) = self.embedded else { return Ok(()) };
        let result = runtime.block_on(async {
            server.stop().await;
            node.close().await
        });
        runtime.join_workers();
        result.map_err(|error| ShellError::Other(format!("failed to close {}: {error}", self.name)))
    }
}

fn split_port(host: &str) -> Result<(&str, Option<u16>), ShellError> {
    let invalid =
        || ShellError::Usage(format!("invalid address '{host}'; expected HOST or HOST:PORT"));
    let parse_port = |text: &str| text.parse().map(Some).map_err(|_| invalid());
    if let Some(rest) = host.strip_prefix('[') {
        let (name, rest) = rest.split_once(']').ok_or_else(invalid)?;
        return match rest.strip_prefix(':') {
            Some(text) => Ok((name, parse_port(text)?)),
            None if rest.is_empty() => Ok((name, None)),
            None => Err(invalid()),
        };
    }
    match host.split_once(':') {
        Some((_, rest)) if rest.contains(':') => Ok((host, None)),
        Some((name, text)) => Ok((name, parse_port(text)?)),
        None => Ok((host, None)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_host_and_optional_port() {
        for (host, name, port) in [
            ("db", "db", None),
            ("db:9043", "db", Some(9043)),
            ("::1", "::1", None),
            ("[::1]:1", "::1", Some(1)),
            ("[::1]", "::1", None),
        ] {
            let (actual_name, actual_port) = split_port(host).unwrap();
            assert_eq!((actual_name, actual_port), (name, port));
        }
        assert!(split_port("db:x").is_err());
        assert!(split_port("[::1").is_err());
    }
}
