//! The way to other nodes: internode listens, gossip runs, and messages are handed on.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use helenus_gossip::ClusterId;
use helenus_platform::net::Network;

use super::Addresses;
use crate::messages::NodeMessages;
use crate::{OpenError, World};
use helenus_cluster::gossiping::{GossipService, Opening};
use helenus_cluster::members::FEATURE_LEVEL;
use helenus_cluster::over_internode::OverInternode;
use helenus_common::config::Config;
use helenus_internode::{Internode, InternodeMetrics, Limits, Own, Reason, Refusal};
use helenus_telemetry::Registry;

/// A node's way to others.
pub(crate) struct Connected {
    pub(crate) network: Arc<dyn Network>,
    pub(crate) internode: Arc<Internode>,
    pub(crate) gossip: GossipService,
    pub(crate) messages: Arc<NodeMessages>,
    /// Where internode counts; the rest of the node's metrics join it.
    pub(crate) registry: Arc<Registry>,
}

impl Connected {
    /// Listens, in the shadow: whoever asks is told that this node knows nothing, or only which cluster it
    /// comes back to.
    pub(super) async fn listen(
        world: &World,
        network: Arc<dyn Network>,
        config: &Config,
        own: &Addresses,
        host_id: [u8; 16],
        cluster_id: Option<[u8; 16]>,
    ) -> Result<Connected, OpenError> {
        let registry = Arc::new(Registry::new());
        let internode_world = helenus_internode::World {
            network: network.clone(),
            runtime: world.runtime.clone(),
            clock: world.clock.clone(),
            random: world.random.clone(),
        };
        let myself =
            Own { cluster_id: None, host_id, address: own.internode, feature_level: FEATURE_LEVEL };
        let metrics = InternodeMetrics::new(&registry);
        let limits = Limits {
            compression: config.internode_compression,
            // There are four connections to each node. One that takes nothing has half of the
            // memory at most, and leaves the rest to the others; two such nodes may leave nothing.
            queue_bytes: config.send_queue_bytes / 8,
            node_queue_bytes: config.send_queue_bytes,
            ..Limits::default()
        };
        let internode = Internode::new(internode_world, myself, limits, metrics);
        let internode = Arc::new(internode);
        let messages = NodeMessages::new();
        let listens = config.internode_address.unwrap_or(config.listen_address);
        let at = SocketAddr::new(listens, config.internode_port);
        internode.listen(at, messages.clone()).await.map_err(|error| cannot_listen(at, &error))?;
        let gossip = GossipService::start(Opening {
            runtime: world.runtime.clone(),
            clock: world.clock.clone(),
            random: world.random.clone(),
            internode: internode.clone(),
            config: helenus_gossip::Config {
                belongs_to: cluster_id.map(|id| ClusterId(u128::from_be_bytes(id))),
                ..helenus_gossip::Config::new(&config.cluster_name)
            },
            host_id,
            address: own.internode,
        });
        let gossip = gossip.map_err(|error| OpenError::Cluster(error.to_string()))?;
        messages.set_gossip(gossip.inbox());
        Ok(Connected { network, internode, gossip, messages, registry })
    }

    /// Why others do not talk with this node, if that is because another process has its host id.
    pub(super) fn is_copied(&self) -> Option<String> {
        let connections = self.internode.connections();
        let mut refusals = connections.into_iter().filter_map(|connection| connection.refusal);
        let is_copied = |refusal: &Refusal| {
            matches!(refusal.reason, Some(Reason::HostIdTaken | Reason::ClonedHostId))
        };
        refusals.find(is_copied).map(|refusal| refusal.text)
    }

    /// How the metadata reach other members.
    pub(super) fn transport(&self) -> Arc<OverInternode> {
        Arc::new(OverInternode(self.internode.clone()))
    }
}

fn cannot_listen(at: SocketAddr, error: &io::Error) -> OpenError {
    OpenError::Cluster(format!(
        "cannot listen for other nodes on {at}: {error}; set listen.internode_address to an \
         address of this machine and listen.internode_port to a port that nobody uses"
    ))
}
