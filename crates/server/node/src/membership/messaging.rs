//! Startup of the internode listener, gossip and message dispatch.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use helenus_cluster::gossip_service::{GossipOptions, GossipService};
use helenus_cluster::internode_transport::InternodeTransport;
use helenus_gossip::{ClusterId, HostId};
use helenus_internode::{
    ConnectionInfo, ConnectionState, Direction, Internode, InternodeMetrics, Limits, NodeIdentity,
    RejectReason, Rejection, Target, VerbRegistry,
};
use helenus_platform::Platform;
use helenus_platform::net::Network;
use helenus_platform::runtime::Runtime;
use helenus_telemetry::Registry;

use crate::config::Config;
use crate::data_dir::open::OpenError;
use crate::membership::addresses::Seeds;
use crate::membership::{Addresses, authentication};

const DEFAULT_CONNECTIONS_PER_PEER_MAX: usize = 16;

const STALE_CONNECTION_POLLS: usize = 50;
const STALE_CONNECTION_POLL_INTERVAL: Duration = Duration::from_millis(2);

const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(1);

/// Who answers at an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    /// This very process, with its host id.
    ThisNode,
    /// Another node, which advertises this address.
    Peer(SocketAddr),
    /// No node has completed a handshake.
    None,
}

/// The services that a node uses to communicate with its peers.
#[expect(missing_docs, reason = "the types describe the fields")]
pub struct Messaging {
    pub(crate) network: Arc<dyn Network>,
    runtime: Arc<dyn Runtime>,
    pub(crate) addresses: Addresses,
    pub internode: Arc<Internode>,
    pub gossip: GossipService,
    pub verbs: Arc<VerbRegistry>,
    /// See [`super::Membership::would_initialize`]. It is updated whenever the seeds are resolved.
    pub(super) would_initialize: AtomicBool,
}

impl Drop for Messaging {
    fn drop(&mut self) {
        // The listener and the gossip task keep each other alive, so a failed start would leave
        // the port bound.
        self.internode.stop();
    }
}

impl Messaging {
    /// Starts listening with gossip in shadow mode, in which it reveals only the cluster id, if
    /// there is one.
    pub(crate) async fn listen(
        platform: &Platform,
        network: Arc<dyn Network>,
        config: &Config,
        addresses: &Addresses,
        host_id: HostId,
        cluster_id: Option<ClusterId>,
        registry: &Registry,
    ) -> Result<Messaging, OpenError> {
        let internode_platform = helenus_internode::Platform {
            network: network.clone(),
            runtime: platform.runtime.clone(),
            clock: platform.clock.clone(),
            random: platform.random.clone(),
        };
        let identity = NodeIdentity {
            cluster_id: None,
            host_id,
            address: addresses.internode,
            feature_level: config.supported_level,
        };
        let metrics = InternodeMetrics::new(registry);
        let connections_per_peer = match config.cluster.connections_per_peer {
            0 => (config.request_threads(&*platform.runtime) / 2)
                .clamp(1, DEFAULT_CONNECTIONS_PER_PEER_MAX),
            count => count,
        };
        let defaults = Limits::default();
        let limits = Limits {
            connections_per_peer,
            connections_max: defaults.connections_max * connections_per_peer,
            handshakes_max: defaults.handshakes_max * connections_per_peer,
            authentication: authentication::load(config, platform.disk.as_ref())?,
            compression: config.cluster.internode_compression,
            compression_bytes: config.internode_compression_bytes(),
            // There are four channels per peer, so one stalled peer uses at most half of the
            // memory. Two stalled peers may exhaust it.
            queue_bytes: config.cluster.send_queue.bytes / 8,
            node_queue_bytes: config.cluster.send_queue.bytes,
            ..defaults
        };
        let internode = Internode::new(internode_platform, identity, limits, metrics);
        internode.admission().set_cluster_name(&config.cluster_name);
        let internode = Arc::new(internode);
        let verbs = Arc::new(VerbRegistry::default());
        let listen_ip = config.listen.internode_address.unwrap_or(config.listen.address);
        let address = SocketAddr::new(listen_ip, config.listen.storage_port);
        internode
            .listen(address, verbs.clone())
            .await
            .map_err(|error| listen_error(address, &error))?;
        let gossip = GossipService::start(GossipOptions {
            runtime: platform.runtime.clone(),
            clock: platform.clock.clone(),
            random: platform.random.clone(),
            internode: internode.clone(),
            config: helenus_gossip::Config {
                previous_cluster_id: cluster_id,
                // A node that started with a wrong clock must still gossip. Its later generations
                // continue from the stored one, so a high one blocks nothing.
                generation_ahead_max: u64::MAX,
                ..helenus_gossip::Config::new(&config.cluster_name)
            },
            host_id,
            address: addresses.internode,
        });
        let gossip = gossip.map_err(|error| OpenError::Service(error.into()))?;
        gossip.register_verbs(&verbs);
        let runtime = platform.runtime.clone();
        Ok(Messaging {
            network,
            runtime,
            addresses: *addresses,
            internode,
            gossip,
            verbs,
            would_initialize: AtomicBool::new(false),
        })
    }

    /// See [`Seeds::resolve`].
    pub(crate) async fn resolve_seeds(&self, config: &Config) -> Seeds {
        let seeds = Seeds::resolve(config, &self.addresses, &*self.network, &self.runtime).await;
        let local = self.addresses.internode;
        let is_alone = seeds.unresolved.is_empty() && seeds.addresses.iter().all(|s| *s == local);
        let gives_up = !config.cluster.seed_timeout.is_zero() && seeds.addresses.contains(&local);
        let would_initialize = config.cluster.allow_initialization && (is_alone || gives_up);
        self.would_initialize.store(would_initialize, Ordering::Relaxed);
        seeds
    }

    /// Like [`Self::resolve_seeds`], but omits the further addresses of this node's name at which
    /// a listed node answers, this one included. Those are its other interfaces, or virtual
    /// addresses.
    pub(crate) async fn resolve_distinct_seeds(&self, config: &Config) -> Seeds {
        let mut seeds = self.resolve_seeds(config).await;
        let aliases = std::mem::take(&mut seeds.possible_aliases);
        let answers = join_all(aliases.iter().map(|alias| self.identify(*alias))).await;
        for (alias, answer) in aliases.into_iter().zip(answers) {
            let advertised = match answer {
                Answer::ThisNode => self.addresses.internode,
                // Another node that claims this node's address is no evidence for anything.
                Answer::Peer(advertised) if advertised != self.addresses.internode => advertised,
                Answer::Peer(_) | Answer::None => continue,
            };
            if advertised != alias && seeds.addresses.contains(&advertised) {
                seeds.addresses.retain(|seed| *seed != alias);
            }
        }
        seeds
    }

    /// Connects to `address`, and returns who answers.
    pub(crate) async fn identify(&self, address: SocketAddr) -> Answer {
        let target = Target { address, host_id: None };
        // The handshake tells, whether or not the request succeeds.
        self.internode.ping(&target, IDENTIFY_TIMEOUT).await;
        match self.internode.peer(&target) {
            Some(peer) => Answer::Peer(peer.address),
            None if self.has_reached_itself(address) => Answer::ThisNode,
            None => Answer::None,
        }
    }

    /// Returns whether this process has answered the last handshake of a connection to `address`.
    pub(crate) fn has_reached_itself(&self, address: SocketAddr) -> bool {
        self.internode.connections().into_iter().any(|connection| {
            let reason = connection.rejection.and_then(|rejection| rejection.reason);
            connection.address == address && reason == Some(RejectReason::SelfConnection)
        })
    }

    /// Returns the handshake rejection message if a peer reports that another process uses this
    /// host id.
    pub(crate) fn host_id_conflict(&self) -> Option<String> {
        let connections = self.internode.connections();
        let mut rejections = connections.into_iter().filter_map(|connection| connection.rejection);
        let is_conflict = |rejection: &Rejection| {
            matches!(
                rejection.reason,
                Some(RejectReason::HostIdInUse | RejectReason::DuplicateHostId)
            )
        };
        rejections.find(is_conflict).map(|rejection| rejection.text)
    }

    /// Fails if at least `peers_min` peers, and at least one, could not be authenticated or refused
    /// to authenticate this node in their last handshake.
    pub(crate) fn check_authenticated(&self, peers_min: usize) -> Result<(), OpenError> {
        let mut reasons = BTreeMap::new();
        for connection in self.internode.connections() {
            if let Some(rejection) = connection.rejection
                && rejection.reason == Some(RejectReason::Unauthenticated)
            {
                reasons.insert(connection.address, rejection.text);
            }
        }
        match reasons.first_key_value() {
            Some((peer, reason)) if reasons.len() >= peers_min => {
                Err(OpenError::Cluster(format!("cannot connect to the node at {peer}: {reason}")))
            }
            _ => Ok(()),
        }
    }

    /// Waits briefly for connections opened before the node became a member to close. Messages
    /// written to them would be lost.
    pub(crate) async fn await_stale_connections_closed(&self) {
        let is_stale = |connection: &ConnectionInfo| {
            connection.direction == Direction::Outbound && connection.state == ConnectionState::Up
        };
        for _ in 0..STALE_CONNECTION_POLLS {
            if !self.internode.connections().iter().any(is_stale) {
                return;
            }
            self.runtime.sleep(STALE_CONNECTION_POLL_INTERVAL).await;
        }
    }

    /// Returns the transport for metadata log messages.
    pub fn transport(&self) -> Arc<InternodeTransport> {
        Arc::new(InternodeTransport(self.internode.clone()))
    }
}

fn listen_error(address: SocketAddr, error: &io::Error) -> OpenError {
    OpenError::Cluster(format!(
        "cannot listen for internode connections on {address}: {error}; set \
         listen.internode_address to a local address and listen.storage_port to a free \
         port"
    ))
}
