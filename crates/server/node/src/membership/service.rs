//! This node's membership in its cluster: announcement, bootstrap and departure.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use helenus_cluster::fence::Fence;
use helenus_cluster::gossip_service::{Announcement, GossipService};
use helenus_cluster::identity::IdentityFile;
use helenus_cluster::internode_transport::register_metadata_verbs;
use helenus_cluster::members::MemberState;
use helenus_cluster::metadata::{ChangeOutcome, Metadata};
use helenus_cluster::transport::{AlwaysUp, Liveness, MetadataTransport, NoTransport};
use helenus_gossip::state::{Status, encode_address, encode_u64};
use helenus_gossip::{HostId, StateKey, Value};
use helenus_internode::Location;
use helenus_internode::{Admission, BASE_LEVEL, Internode, RejectReason};
use helenus_platform::runtime::Supervisor;
use helenus_platform::signal::{Signal, wait_for};
use helenus_request::error::Error;

use crate::config::Config;
use crate::data_dir::open::OpenError;
use crate::membership::{Addresses, Messaging};

/// Time for which a decommissioned node keeps serving admin commands.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(500);

/// The reason a node must shut down.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ShutdownReason {
    /// The node was decommissioned.
    Left,
    /// The node was replaced, removed or declared lost. Holds the message for the operator.
    Fenced(String),
    /// The node is alone in its cluster, and the cluster of this peer has a member at its address.
    /// Starting the node again makes it join that cluster, if its own was never used.
    Rejoin(SocketAddr),
    /// Another process uses the node's host id, or its disk failed. Holds the error message.
    Failed(String),
}

/// The reason an operator's membership command, such as `decommission` or `removenode`, failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum MembershipCommandError {
    #[error("no member has the address or host id {0}; `helenus status` lists them")]
    UnknownMember(String),
    #[error("several members have the address or name {0}: use the host id")]
    AmbiguousAddress(String),
    /// The metadata log rejected the change or could not commit it.
    #[error(transparent)]
    Metadata(#[from] Error),
}

/// Manages this node's membership in its cluster, and its connection to the other members.
pub struct Membership {
    /// The cluster metadata service.
    pub metadata: Arc<Metadata>,
    /// The advertised addresses.
    pub addresses: Addresses,
    /// Without gossip, every node is considered up.
    pub liveness: Arc<dyn Liveness>,
    /// `None` on a standalone node.
    pub(crate) messaging: Option<Messaging>,
    /// The supervisor of the node's background tasks.
    pub(crate) tasks: Supervisor,
}

impl Membership {
    /// Creates the membership of a node that has not announced itself yet.
    pub fn new(
        metadata: Arc<Metadata>,
        addresses: Addresses,
        messaging: Option<Messaging>,
        tasks: Supervisor,
    ) -> Membership {
        let liveness = match &messaging {
            Some(messaging) => messaging.gossip.liveness(),
            None => Arc::new(AlwaysUp),
        };
        Membership { metadata, addresses, liveness, messaging, tasks }
    }

    /// Returns the gossip service, or `None` on a standalone node.
    pub fn gossip(&self) -> Option<&GossipService> {
        Some(&self.messaging.as_ref()?.gossip)
    }

    /// Returns the internode service, or `None` on a standalone node.
    pub fn internode(&self) -> Option<&Internode> {
        Some(&self.messaging.as_ref()?.internode)
    }

    /// Returns the transport for metadata log messages.
    pub fn transport(&self) -> Arc<dyn MetadataTransport> {
        match &self.messaging {
            Some(messaging) => messaging.transport(),
            None => Arc::new(NoTransport),
        }
    }

    /// Returns this node's member state according to its local metadata, or `None` if it is not in
    /// the local metadata yet.
    pub fn local_state(&self) -> Option<MemberState> {
        if self.metadata.has_left() {
            return Some(MemberState::Left);
        }
        self.metadata.state().members.get(&self.metadata.host_id()).map(|member| member.state)
    }

    /// Returns the gossip status for this node's member state.
    pub(crate) fn gossip_status(&self) -> Status {
        match self.local_state() {
            None | Some(MemberState::Registered | MemberState::Joining) => Status::Joining,
            Some(MemberState::Normal) => Status::Normal,
            Some(MemberState::Leaving | MemberState::Removing | MemberState::LeftRing) => {
                Status::Leaving
            }
            Some(MemberState::Left) => Status::Left,
        }
    }

    /// Resolves an address, name or host id to a member's host id.
    pub fn resolve_member(&self, name: &str) -> Result<HostId, MembershipCommandError> {
        let state = self.metadata.state();
        let mut matches = state.members.active().filter(|member| member.is_identified_by(name));
        match (matches.next(), matches.next()) {
            (Some(member), None) => Ok(member.host_id),
            (None, _) => Err(MembershipCommandError::UnknownMember(name.to_owned())),
            (Some(_), Some(_)) => Err(MembershipCommandError::AmbiguousAddress(name.to_owned())),
        }
    }

    /// Leaves shadow mode and starts gossiping with `seeds`, unless `precondition` fails. It can send
    /// requests to members, which do not yet consider this node up.
    pub async fn announce(
        &self,
        messaging: &Messaging,
        identity_file: &IdentityFile,
        config: &Config,
        seeds: Vec<SocketAddr>,
        precondition: impl Future<Output = Result<(), OpenError>>,
    ) -> Result<(), OpenError> {
        let identity = identity_file.get();
        if identity.announced_generation < identity.gossip_generation {
            let result = identity_file.update(|identity| {
                identity.announced_generation = identity.gossip_generation;
            });
            result.map_err(OpenError::Identity)?;
        }
        let announcement = Announcement {
            cluster_id: identity.cluster_id,
            generation: identity.gossip_generation,
            seeds,
            values: self.initial_application_states(config),
        };
        // Weak because the metadata owns internode messaging.
        let metadata = Arc::downgrade(&self.metadata);
        messaging.internode.set_feature_level_source(move || {
            metadata.upgrade().map_or(BASE_LEVEL, |metadata| metadata.state().feature_level)
        });
        let metadata = Arc::downgrade(&self.metadata);
        messaging.internode.set_location_source(move |host| {
            let state = metadata.upgrade()?.state();
            let member = state.members.get(host)?;
            Some(Location { data_center: member.data_center.clone(), rack: member.rack.clone() })
        });
        messaging.internode.set_cluster(identity.cluster_id);
        messaging.await_stale_connections_closed().await;
        precondition.await?;
        register_metadata_verbs(&messaging.verbs, &self.metadata);
        let result = messaging.gossip.announce(announcement).await;
        result.map_err(|error| OpenError::Service(error.into()))?;
        let address = self.addresses.internode;
        let generation = identity.gossip_generation;
        tracing::info!(%address, generation, "started gossip");
        Ok(())
    }

    fn initial_application_states(&self, config: &Config) -> Vec<(StateKey, Value)> {
        let text = |text: &str| Value::from(text.as_bytes());
        let rack = self.metadata.local_rack().unwrap_or_else(|| config.rack.clone());
        vec![
            (StateKey::STATUS, self.gossip_status().to_value()),
            (StateKey::DATA_CENTER, text(&config.data_center)),
            (StateKey::RACK, text(&rack)),
            (StateKey::FEATURE_LEVEL, encode_u64(u64::from(config.supported_level))),
            (StateKey::METADATA_EPOCH, encode_u64(self.metadata.state().epoch)),
            (StateKey::REQUIRED_EPOCH, encode_u64(self.metadata.state().required_epoch())),
            (StateKey::RELEASE_VERSION, text(env!("CARGO_PKG_VERSION"))),
        ]
    }

    /// Publishes the native protocol address, so that peers announce this node to their drivers.
    pub fn publish_client_address(&self) {
        if let Some(gossip) = self.gossip() {
            gossip.set_state(StateKey::CLIENT_ADDRESS, encode_address(self.addresses.clients));
        }
    }

    /// Withdraws the native protocol address, so that drivers stop routing to this node.
    pub fn withdraw_client_address(&self) {
        if let Some(gossip) = self.gossip() {
            gossip.set_state(StateKey::CLIENT_ADDRESS, Value::from(&b""[..]));
        }
    }

    /// Returns whether this node would initialize a cluster if it were erased while its peers are down.
    pub fn would_initialize(&self) -> bool {
        let messaging = self.messaging.as_ref();
        messaging.is_some_and(|messaging| messaging.would_initialize.load(Ordering::Relaxed))
    }

    /// Restores the Raft group after the loss of its majority; see [`Metadata::recover`].
    pub async fn recover_metadata(
        &self,
        lost: &[String],
    ) -> Result<ChangeOutcome, MembershipCommandError> {
        let lost = lost.iter().map(|name| self.resolve_member(name));
        let lost = lost.collect::<Result<Vec<_>, _>>()?;
        Ok(self.metadata.recover(&lost).await.map_err(Error::from)?)
    }

    /// Returns why the node is no longer part of its cluster, if it is not.
    fn departure(&self) -> Option<ShutdownReason> {
        let state = self.metadata.state();
        let local_id = self.metadata.host_id();
        let admission = self.internode().map(Internode::admission);
        let fence = match admission.and_then(Admission::local_fence) {
            Some(fence) => Some((fence.reason == Some(RejectReason::Left), fence.text.clone())),
            None => {
                let is_removed = self.metadata.has_left()
                    || self.gossip().is_some_and(GossipService::is_removed);
                is_removed.then(|| (true, Fence::Left.describe(local_id)))
            }
        };
        if let Some((has_left, reason)) = fence {
            let is_decommissioned = state.members.get(&local_id).is_some_and(|member| {
                matches!(
                    member.state,
                    MemberState::Leaving | MemberState::LeftRing | MemberState::Left
                )
            });
            if !(has_left && is_decommissioned) {
                return Some(ShutdownReason::Fenced(reason));
            }
            self.metadata.mark_left();
            return Some(ShutdownReason::Left);
        }
        // Only a cluster that never had a second member yields to another one.
        let is_alone = state.members.all().map(|member| member.host_id).eq([local_id]);
        let claim = admission?.address_claim().filter(|_| is_alone)?;
        Some(ShutdownReason::Rejoin(claim.peer))
    }

    /// Completes when the node is no longer part of its cluster, or when `fault` returns a fatal
    /// error. `fault_changed` signals the latter.
    pub async fn await_shutdown_reason<'a>(
        &self,
        fault_changed: &Signal,
        fault: impl Fn() -> Option<&'a str>,
    ) -> ShutdownReason {
        let gossip = self.gossip();
        let gossip_changed = gossip.map_or(fault_changed, GossipService::changed);
        let admission_changed =
            self.internode().map_or(fault_changed, |internode| internode.admission().changed());
        let signals = [self.metadata.signal(), gossip_changed, admission_changed, fault_changed];
        let find_reason = move || {
            if let Some(reason) = self.departure() {
                return Some(reason);
            }
            if let Some(error) = gossip.and_then(GossipService::fatal_error) {
                return Some(ShutdownReason::Failed(error.to_owned()));
            }
            fault().map(|error| ShutdownReason::Failed(error.to_owned()))
        };
        let reason = wait_for(signals, find_reason).await;
        if reason == ShutdownReason::Left {
            // Let the decommission command send its response first.
            self.tasks.runtime().sleep(SHUTDOWN_GRACE).await;
        }
        reason
    }

    /// Completes, with the reason, when the node is fenced.
    pub async fn await_fence(&self) -> String {
        match self.await_shutdown_reason(&Signal::new(), || None).await {
            ShutdownReason::Fenced(reason) => reason,
            _ => std::future::pending().await,
        }
    }

    /// Announces shutdown through gossip and closes all internode connections.
    pub async fn stop_messaging(&self) {
        if let Some(messaging) = &self.messaging {
            messaging.gossip.stop().await;
            messaging.internode.close().await;
        }
    }
}

/// Returns the internode addresses of the other members.
pub(crate) fn peer_addresses(metadata: &Metadata) -> Vec<SocketAddr> {
    let state = metadata.state();
    let peers = state.members.active().filter(|member| member.host_id != metadata.host_id());
    peers.map(|member| member.internode_address).collect()
}
