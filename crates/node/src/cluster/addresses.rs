//! Resolution of the node's advertised addresses and its seeds.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use helenus_platform::net::Network;
use helenus_platform::runtime::Runtime;

use crate::OpenError;
use crate::config::{Config, Seed};

const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The default internode port.
const INTERNODE_PORT: u16 = 7000;

/// A node's advertised addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Addresses {
    /// The address for peers.
    pub internode: SocketAddr,
    /// The address for clients.
    pub clients: SocketAddr,
}

impl Addresses {
    /// Derives the addresses from `config` without DNS lookups. `advertised` overrides the listen
    /// addresses.
    pub(crate) fn from_config(config: &Config, advertised: Option<IpAddr>) -> Addresses {
        let configured_ip =
            config.cluster.broadcast_address.as_ref().and_then(|host| host.parse().ok());
        let effective_ip = |listen_ip: IpAddr| match advertised.or(configured_ip) {
            Some(ip) => ip,
            None if listen_ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
            None => listen_ip,
        };
        let internode = config.listen.internode_address.unwrap_or(config.listen.address);
        // As in Cassandra, even a standalone node is identified by an internode address.
        let port = if config.listen.storage_port == 0 {
            INTERNODE_PORT
        } else {
            config.listen.storage_port
        };
        Addresses {
            internode: SocketAddr::new(effective_ip(internode), port),
            clients: SocketAddr::new(
                effective_ip(config.listen.address),
                config.listen.native_transport_port,
            ),
        }
    }

    /// Like [`Addresses::from_config`], but resolves the advertised host names or, when listening
    /// on all interfaces, detects the machine's address.
    pub(super) async fn resolve(
        config: &Config,
        network: &dyn Network,
        runtime: &Arc<dyn Runtime>,
    ) -> Result<Addresses, OpenError> {
        let internode = config.listen.internode_address.unwrap_or(config.listen.address);
        let advertised = match &config.cluster.broadcast_address {
            Some(host) => {
                let resolved = resolve(network, runtime, host).await.map_err(|error| {
                    OpenError::Cluster(format!(
                        "cannot resolve cluster.broadcast_address '{host}': {error}"
                    ))
                })?;
                choose_address(&resolved, internode)
            }
            None if internode.is_unspecified() || config.listen.address.is_unspecified() => {
                let detected = network.local_ip();
                if detected.is_none() && !config.cluster.seeds.is_empty() {
                    return Err(OpenError::Cluster(
                        "cannot detect this node's address without a default route: set \
                         cluster.broadcast_address to the address that peers should use"
                            .to_owned(),
                    ));
                }
                detected
            }
            None => None,
        };
        let mut addresses = Addresses::from_config(config, advertised);
        let rpc_address = config.cluster.broadcast_rpc_address.as_deref();
        match rpc_address.and_then(|text| Seed::parse(text, config.listen.native_transport_port)) {
            Some(Seed::Address(address)) => addresses.clients = address,
            Some(Seed::Name(host, port)) => {
                let resolved = resolve(network, runtime, &host).await.map_err(|error| {
                    OpenError::Cluster(format!(
                        "cannot resolve cluster.broadcast_rpc_address '{host}': {error}"
                    ))
                })?;
                let ip = choose_address(&resolved, config.listen.address);
                addresses.clients = SocketAddr::new(ip.unwrap_or(addresses.clients.ip()), port);
            }
            None => {}
        }
        Ok(addresses)
    }
}

async fn resolve(
    network: &dyn Network,
    runtime: &Arc<dyn Runtime>,
    host: &str,
) -> Result<Vec<IpAddr>, String> {
    let resolved = runtime.timeout(RESOLVE_TIMEOUT, network.resolve(host.to_owned())).await;
    let resolved = resolved.ok_or("DNS lookup timed out")?.map_err(|error| error.to_string())?;
    if resolved.is_empty() { Err("no addresses found".to_owned()) } else { Ok(resolved) }
}

/// Picks one of a host's addresses deterministically: the lowest, preferring this node's address
/// family.
fn choose_address(candidates: &[IpAddr], local: IpAddr) -> Option<IpAddr> {
    let same_family = candidates.iter().filter(|ip| ip.is_ipv4() == local.is_ipv4()).min();
    same_family.or(candidates.iter().min()).copied()
}

/// The result of resolving the configured seeds.
#[derive(Debug, Default)]
pub(super) struct Seeds {
    pub(super) addresses: Vec<SocketAddr>,
    /// Error messages for the seeds that failed to resolve.
    pub(super) unresolved: Vec<String>,
}

impl Seeds {
    /// Resolves every seed. A name that resolves to this node maps to its advertised address.
    pub(super) async fn resolve(
        config: &Config,
        local: &Addresses,
        network: &dyn Network,
        runtime: &Arc<dyn Runtime>,
    ) -> Seeds {
        let mut seeds = Seeds::default();
        for seed in config.parsed_seeds() {
            let address = match seed {
                Seed::Address(address) => Ok(address),
                Seed::Name(host, port) => {
                    let lookup = resolve(network, runtime, &host).await;
                    let local = local.internode;
                    let chosen_ip = lookup.map(|resolved| {
                        if resolved.contains(&local.ip()) {
                            Some(local.ip())
                        } else {
                            choose_address(&resolved, local.ip())
                        }
                    });
                    match chosen_ip {
                        Ok(Some(ip)) => Ok(SocketAddr::new(ip, port)),
                        Ok(None) => Err(format!("{host}: no addresses found")),
                        Err(error) => Err(format!("{host}: {error}")),
                    }
                }
            };
            match address {
                Ok(address) if !seeds.addresses.contains(&address) => seeds.addresses.push(address),
                Ok(_) => {}
                Err(error) => seeds.unresolved.push(error),
            }
        }
        seeds
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advertised_address_overrides_listen_address() {
        let mut config = Config::default();
        let effective = |config: &Config, detected: Option<&str>| {
            let addresses = Addresses::from_config(config, detected.map(|ip| ip.parse().unwrap()));
            [addresses.internode.to_string(), addresses.clients.to_string()]
        };
        assert_eq!(effective(&config, None), ["127.0.0.1:7000", "127.0.0.1:9042"]);
        config.set("listen.internode_address", "10.0.0.1").unwrap();
        assert_eq!(effective(&config, None), ["10.0.0.1:7000", "127.0.0.1:9042"]);
        config.set("cluster.broadcast_address", "192.0.2.7").unwrap();
        assert_eq!(effective(&config, None), ["192.0.2.7:7000", "192.0.2.7:9042"]);
        let mut wildcard = Config::default();
        wildcard.listen.address = "0.0.0.0".parse().unwrap();
        wildcard.listen.storage_port = 7001;
        assert_eq!(effective(&wildcard, Some("10.9.9.9")), ["10.9.9.9:7001", "10.9.9.9:9042"]);
        assert_eq!(effective(&wildcard, None), ["127.0.0.1:7001", "127.0.0.1:9042"]);
    }

    #[test]
    fn address_choice_is_deterministic() {
        let ips = |texts: &[&str]| texts.iter().map(|ip| ip.parse().unwrap()).collect::<Vec<_>>();
        let v4 = "127.0.0.1".parse().unwrap();
        assert_eq!(
            choose_address(&ips(&["::1", "10.0.0.2", "10.0.0.1"]), v4),
            ips(&["10.0.0.1"]).pop()
        );
        assert_eq!(choose_address(&ips(&["::2", "::1"]), v4), ips(&["::1"]).pop());
        assert_eq!(choose_address(&[], v4), None);
    }
}
