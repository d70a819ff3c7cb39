//! Seeds, advertised addresses and validation of the settings that a multi-node cluster requires.

use std::net::{IpAddr, SocketAddr};

use super::Config;

/// Maximum number of seeds. Matches the limit in the gossip crate.
const SEEDS_MAX: usize = 64;
/// Maximum length of a DNS name.
const HOST_CHARS_MAX: usize = 253;

/// A configured node to contact at startup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Seed {
    /// An IP address and port.
    Address(SocketAddr),
    /// A host name and port. The name may resolve differently on each lookup.
    Name(String, u16),
}

impl Seed {
    /// Parses `host` or `host:port`, where `host` is an IP address or name. Uses `port` if `text`
    /// has no port.
    #[must_use]
    pub fn parse(text: &str, port: u16) -> Option<Seed> {
        if let Ok(address) = text.parse::<SocketAddr>() {
            return (address.port() != 0).then_some(Seed::Address(address));
        }
        let unbracketed =
            text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
        if let Ok(ip) = unbracketed.parse::<IpAddr>() {
            return Some(Seed::Address(SocketAddr::new(ip, port)));
        }
        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) => (host, port.parse().ok().filter(|port| *port != 0)?),
            None => (text, port),
        };
        is_host(host).then(|| Seed::Name(host.to_owned(), port))
    }
}

/// The clients that reach each node at its internode IP address, not at its advertised client
/// address.
#[derive(Clone, Debug, Default)]
pub struct InternalClients {
    networks: Vec<ipnet::IpNet>,
    port: u16,
}

impl InternalClients {
    /// Returns the native protocol port of all nodes if `client` is internal.
    #[must_use]
    pub fn port_for(&self, client: IpAddr) -> Option<u16> {
        let client = client.to_canonical();
        self.networks.iter().any(|network| network.contains(&client)).then_some(self.port)
    }
}

impl Config {
    /// Returns the clients selected by `cluster.internal_client_networks`.
    #[must_use]
    pub fn internal_clients(&self) -> InternalClients {
        InternalClients { networks: self.internal_client_networks.clone(), port: self.cql_port }
    }

    /// Returns the seeds, using this node's internode port as the default port.
    pub fn parsed_seeds(&self) -> impl Iterator<Item = Seed> + '_ {
        self.seeds.iter().filter_map(|text| Seed::parse(text, self.internode_port))
    }
}

/// Returns whether `text` is an IP address or a plausible host name.
pub(super) fn is_host(text: &str) -> bool {
    let is_host_char = |c: char| c.is_alphanumeric() || matches!(c, '.' | '-' | '_');
    text.parse::<IpAddr>().is_ok()
        || ((1..=HOST_CHARS_MAX).contains(&text.chars().count()) && text.chars().all(is_host_char))
}

/// Returns the canonical form of a host id, or of an IP address with an optional port.
pub(super) fn parse_member_name(text: &str) -> Option<String> {
    let is_host_id = text.split('-').map(str::len).eq([8, 4, 4, 4, 12])
        && text.chars().all(|c| c.is_ascii_hexdigit() || c == '-');
    let host_id = is_host_id.then(|| text.to_ascii_lowercase());
    let ip = text.parse::<IpAddr>().ok().map(|ip| ip.to_string());
    host_id.or(ip).or(text.parse::<SocketAddr>().ok().map(|address| address.to_string()))
}

/// Parses a comma-separated seed list, removing duplicates.
pub(super) fn parse_list(text: &str) -> Option<Vec<String>> {
    let mut seeds: Vec<String> = Vec::new();
    for seed in text.split(',').map(str::trim).filter(|seed| !seed.is_empty()) {
        Seed::parse(seed, 1)?;
        if !seeds.iter().any(|existing| existing == seed) {
            seeds.push(seed.to_owned());
        }
    }
    (seeds.len() <= SEEDS_MAX).then_some(seeds)
}

/// Rejects a configuration that has seeds but leaves the node unreachable for its peers.
pub(super) fn validate(config: &Config) -> Result<(), String> {
    if config.seeds.is_empty() {
        return Ok(());
    }
    for (port, name) in [
        (config.internode_port, "listen.storage_port"),
        (config.cql_port, "listen.native_transport_port"),
    ] {
        if port == 0 {
            return Err(format!(
                "{name} is 0 but cluster.seeds is set: a cluster member needs a fixed port"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_addresses_and_names_with_optional_port() {
        let seed = |text| Seed::parse(text, 7000);
        let address = |text: &str| Some(Seed::Address(text.parse().unwrap()));
        let name = |host: &str, port| Some(Seed::Name(host.to_owned(), port));
        assert_eq!(seed("10.0.0.1"), address("10.0.0.1:7000"));
        assert_eq!(seed("10.0.0.1:7001"), address("10.0.0.1:7001"));
        assert_eq!(seed("::1"), address("[::1]:7000"));
        assert_eq!(seed("[::1]"), address("[::1]:7000"));
        assert_eq!(seed("[::1]:7001"), address("[::1]:7001"));
        assert_eq!(seed("node-1.example"), name("node-1.example", 7000));
        assert_eq!(seed("node_1:99"), name("node_1", 99));
        for invalid in ["", ":7000", "a b", "a:b", "a:0", "10.0.0.1:0", "a:70000", "http://a"] {
            assert_eq!(seed(invalid), None, "{invalid}");
        }
        let mut config = Config::default();
        config.set("cluster.seeds", " a, b:1 ,a, [::1]:7 ").unwrap();
        assert_eq!(config.seeds, ["a", "b:1", "[::1]:7"]);
        assert_eq!(config.parsed_seeds().count(), 3);
        assert!(config.set("cluster.seeds", "a b").unwrap_err().contains("host names"));
        config.set("cluster.seeds", "").unwrap();
        assert!(config.seeds.is_empty());
        let too_many_seeds: Vec<String> = (0..65).map(|number| format!("n{number}")).collect();
        assert!(config.set("cluster.seeds", &too_many_seeds.join(",")).is_err());
    }

    #[test]
    fn seeds_require_fixed_ports() {
        let mut config = Config::default();
        config.set("listen.address", "0.0.0.0").unwrap();
        config.validate().unwrap();
        config.set("cluster.seeds", "10.0.0.1").unwrap();
        config.validate().unwrap();
        config.set("listen.storage_port", "0").unwrap();
        assert!(config.validate().unwrap_err().contains("listen.storage_port is 0"));
    }
}
