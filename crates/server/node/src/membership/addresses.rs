//! Resolution of the node's advertised addresses and its seeds.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use helenus_platform::net::Network;
use helenus_platform::runtime::Runtime;

use crate::config::{Config, Seed};
use crate::data_dir::open::OpenError;

const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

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
    pub fn from_config(config: &Config, advertised: Option<IpAddr>) -> Addresses {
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
    pub(crate) async fn resolve(
        config: &Config,
        network: &dyn Network,
        runtime: &Arc<dyn Runtime>,
    ) -> Result<Addresses, OpenError> {
        let internode = config.listen.internode_address.unwrap_or(config.listen.address);
        let resolve_key = async |key: &str, host: &str| {
            let result = resolve(network, runtime, host).await;
            result.map_err(|error| {
                OpenError::Cluster(format!("cannot resolve cluster.{key} '{host}': {error}"))
            })
        };
        let advertised = match &config.cluster.broadcast_address {
            Some(host) => choose_address(&resolve_key("broadcast_address", host).await?, internode),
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
                let resolved = resolve_key("broadcast_rpc_address", &host).await?;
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
pub(crate) struct Seeds {
    pub(crate) addresses: Vec<SocketAddr>,
    /// Error messages for the seeds that failed to resolve.
    pub(crate) unresolved: Vec<String>,
    /// An address to which two different names resolve.
    pub(crate) shared_address: Option<SocketAddr>,
    /// The seeds that share a name with this node. Each may be another address of a listed node.
    pub(crate) possible_aliases: Vec<SocketAddr>,
}

impl Seeds {
    /// Resolves every seed. A name that resolves to this node maps to its advertised address.
    pub(crate) async fn resolve(
        config: &Config,
        local: &Addresses,
        network: &dyn Network,
        runtime: &Arc<dyn Runtime>,
    ) -> Seeds {
        let mut seeds = Seeds::default();
        let mut names = BTreeMap::new();
        for seed in config.parsed_seeds() {
            let (host, port) = match seed {
                Seed::Address(address) => {
                    seeds.add(address);
                    continue;
                }
                Seed::Name(host, port) => (host, port),
            };
            match resolve(network, runtime, &host).await {
                Ok(resolved) => {
                    let local_ip = local.internode.ip();
                    for ip in nodes_of_name(&resolved, local_ip) {
                        let address = SocketAddr::new(ip, port);
                        if ip != local_ip && resolved.contains(&local_ip) {
                            if is_unused_local_address(address, network, runtime).await {
                                continue;
                            }
                            seeds.possible_aliases.push(address);
                        }
                        if *names.entry(address).or_insert_with(|| host.clone()) != host {
                            seeds.shared_address = Some(address);
                        }
                        seeds.add(address);
                    }
                }
                Err(error) => seeds.unresolved.push(format!("{host}: {error}")),
            }
        }
        seeds
    }

    fn add(&mut self, address: SocketAddr) {
        if !self.addresses.contains(&address) && self.addresses.len() < helenus_gossip::SEEDS_MAX {
            self.addresses.push(address);
        }
    }
}

/// Returns the seeds that a name with the `resolved` addresses stands for.
///
/// A name that includes this node may be that of a whole service. Its other addresses are then
/// seeds too, or each node would take itself for the only one.
fn nodes_of_name(resolved: &[IpAddr], local: IpAddr) -> Vec<IpAddr> {
    if !resolved.contains(&local) {
        return Vec::from_iter(choose_address(resolved, local));
    }
    let others = resolved.iter().filter(|ip| **ip != local && ip.is_ipv4() == local.is_ipv4());
    std::iter::once(local).chain(others.copied()).collect()
}

/// Returns whether an interface of this machine has `address`, and no node listens on it.
async fn is_unused_local_address(
    address: SocketAddr,
    network: &dyn Network,
    runtime: &Arc<dyn Runtime>,
) -> bool {
    if !network.has_address(address.ip()) {
        return false;
    }
    let outcome = runtime.timeout(CONNECT_TIMEOUT, network.connect(address)).await;
    matches!(outcome, Some(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use helenus_platform::net::{Listener, MemoryNetwork, Stream};
    use helenus_platform::runtime::{BoxFuture, SimRuntime};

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

    /// A machine with the addresses 10.0.0.1 and 10.0.1.1, on which a name such as `n-1-2` resolves
    /// to 10.0.0.1 and 10.0.0.2. It can bind any address.
    struct TwoHomedHost(MemoryNetwork);

    impl Network for TwoHomedHost {
        fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
            self.0.bind(address)
        }

        fn has_address(&self, ip: IpAddr) -> bool {
            ip == IpAddr::from([10, 0, 0, 1]) || ip == IpAddr::from([10, 0, 1, 1])
        }

        fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
            self.0.connect(address)
        }

        fn resolve(&self, host: String) -> BoxFuture<'_, io::Result<Vec<IpAddr>>> {
            let ip = |number: &str| {
                let [high, low] = number.parse::<u16>().unwrap().to_be_bytes();
                IpAddr::from([10, 0, high, low])
            };
            let ips = host.split('-').skip(1).map(ip).collect();
            Box::pin(async { Ok(ips) })
        }
    }

    #[test]
    fn names_hide_no_seed() {
        let resolve = |names: &str| {
            let mut config = Config::default();
            config.set("listen.internode_address", "10.0.0.1").unwrap();
            config.set("cluster.seeds", names).unwrap();
            let local = Addresses::from_config(&config, None);
            let clock = Arc::new(helenus_platform::clock::ManualClock::new(1));
            let runtime: Arc<dyn Runtime> = Arc::new(SimRuntime::new(1, clock));
            let network = TwoHomedHost(MemoryNetwork::default());
            let seeds = Seeds::resolve(&config, &local, &network, &runtime).now_or_never().unwrap();
            (seeds.addresses.len(), seeds.shared_address.is_some())
        };
        assert_eq!(resolve("service-1-2-3"), (3, false));
        assert_eq!(resolve("local-1-257"), (1, false));
        assert_eq!(resolve("a-1,b-2,b-2,10.0.0.2"), (2, false));
        assert_eq!(resolve("a-1,b-2,outdated-2"), (2, true));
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
