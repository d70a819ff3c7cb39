//! Startup of a node with networking.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use helenus_common::HostId;
use helenus_gossip::state::{Status, encode_u64};
use helenus_gossip::{ClusterId, Conflict, ShadowReport, StateKey, Value};
use helenus_platform::net::Network;
use helenus_platform::runtime::BoxFuture;

use super::addresses::Seeds;
use super::watch::ShutdownReason;
use super::{Addresses, Messaging, bootstrap, clock_skew, discovery, watch};
use crate::open::{
    LockedDirectory, explain_write_denied, init_cluster, lock_directory, prepare_empty,
    read_metadata,
};
use crate::{Node, OpenError, Platform};
use helenus_cluster::gossip_service::Announcement;
use helenus_cluster::identity::Identity;
use helenus_cluster::internode_transport::register_metadata_verbs;
use helenus_cluster::members::{FEATURE_LEVEL, MemberState};
use helenus_cluster::transport::NoTransport;
use helenus_cluster::wait::with_timeout;
use helenus_common::config::Config;
use helenus_internode::{ConnectionInfo, ConnectionState, Direction, Request, Target, Verb};

/// Shadow round timeout for a restarting member.
const REJOIN_ROUND_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of shadow rounds to attempt while peers report that this host id is in use.
const HOST_ID_CONFLICT_ROUNDS: usize = 8;
/// Time to wait for the latest metadata before serving with the local copy.
const METADATA_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// Time to wait for peers to be marked up before serving.
const PEER_WAIT_TIMEOUT: Duration = Duration::from_secs(3);
const GOSSIP_RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Time allowed for a conflicting node to respond at this node's address.
const PING_TIMEOUT: Duration = Duration::from_secs(1);
const STALE_CONNECTION_POLLS: usize = 50;
const STALE_CONNECTION_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Maximum number of initial gossip contacts.
const SEEDS_MAX: usize = helenus_gossip::SEEDS_MAX;

impl Node {
    /// Opens the data directory like [`Node::open`] and joins the cluster.
    ///
    /// With an empty directory, the seeds determine whether the node initializes a cluster or joins
    /// one. Completes when the node can serve requests. Waits for seeds indefinitely; drop the
    /// future to cancel. Polling blocks on disk I/O, so do not run it on an executor thread.
    ///
    /// # Errors
    ///
    /// Returns an [`OpenError`] that names the file or address and the remedy.
    pub fn start(
        platform: Platform,
        network: Arc<dyn Network>,
        config: Config,
    ) -> BoxFuture<'static, Result<Node, OpenError>> {
        Node::start_with_callback(platform, network, config, |_| {})
    }

    /// Like [`Node::start`], but calls `on_open` as soon as the node can accept admin commands.
    /// During bootstrap, that is long before it serves clients.
    ///
    /// # Errors
    ///
    /// See [`Node::start`].
    pub fn start_with_callback(
        platform: Platform,
        network: Arc<dyn Network>,
        config: Config,
        on_open: impl FnOnce(&Node) + Send + 'static,
    ) -> BoxFuture<'static, Result<Node, OpenError>> {
        Box::pin(async move {
            let dir = config.data_dir.clone();
            let started = start(platform, network, config, Box::new(on_open)).await;
            let started = started.map_err(|error| explain_write_denied(&dir, error))?;
            started.shared.is_starting.store(false, Ordering::SeqCst);
            Ok(started)
        })
    }

    /// Announces shutdown through gossip and closes all internode connections. Call this after
    /// clients have disconnected.
    pub async fn stop_messaging(&self) {
        if let Some(messaging) = self.shared.messaging.get() {
            messaging.gossip.stop().await;
            messaging.internode.close().await;
        }
    }

    /// Completes when the node must shut down: it was decommissioned or removed, or its disk
    /// failed.
    pub async fn await_shutdown_reason(&self) -> ShutdownReason {
        watch::await_shutdown_reason(self).await
    }

    /// Returns the internode addresses of the other members.
    fn peer_addresses(&self) -> Vec<SocketAddr> {
        let local_id = self.identity().host_id;
        let state = self.metadata().state();
        let peers = state.members.active().filter(|member| member.host_id != local_id);
        peers.map(|member| member.internode_address).collect()
    }
}

/// Called once the node can accept admin commands.
type OnOpen = Box<dyn FnOnce(&Node) + Send>;

async fn start(
    platform: Platform,
    network: Arc<dyn Network>,
    config: Config,
    on_open: OnOpen,
) -> Result<Node, OpenError> {
    let addresses = Addresses::resolve(&config, network.as_ref(), &platform.runtime).await?;
    let (lock, identity) = lock_directory(&platform, &config)?;
    let directory = match identity {
        Some(identity) => read_metadata(&platform, &config, identity)?,
        None if config.seeds.is_empty() => {
            prepare_empty(&platform, &config)?;
            init_cluster(&platform, &config, &addresses, None)?
        }
        None => {
            let host_id = discovery::host_id(&platform, &config)?;
            let messaging =
                Messaging::listen(&platform, network, &config, &addresses, host_id, None).await?;
            let directory =
                discovery::discover(&platform, &config, &addresses, &messaging, host_id).await?;
            let seeds =
                Seeds::resolve(&config, &addresses, messaging.network.as_ref(), &platform.runtime);
            let seeds = seeds.await.addresses;
            let lock = LockedDirectory { started_at: platform.clock.monotonic(), ..lock };
            let node = Node::assemble(platform, config, lock, directory, addresses)?;
            return close_on_error(&node, join_cluster(&node, messaging, seeds, on_open)).await;
        }
    };
    let node = Node::assemble(platform, config, lock, directory, addresses)?;
    close_on_error(&node, rejoin(&node, network, on_open)).await
}

/// Awaits the rest of startup and closes the node if it fails.
async fn close_on_error(
    node: &Node,
    startup: impl Future<Output = Result<(), OpenError>>,
) -> Result<Node, OpenError> {
    match startup.await {
        Ok(()) => Ok(node.clone()),
        Err(error) => {
            if let Err(close_error) = node.close().await {
                tracing::warn!(error = %close_error, "clean shutdown failed");
            }
            Err(error)
        }
    }
}

/// Restarts an existing member, after checking for conflicts in a shadow round.
async fn rejoin(node: &Node, network: Arc<dyn Network>, on_open: OnOpen) -> Result<(), OpenError> {
    let (platform, config, addresses) = (node.platform(), node.config(), &node.shared.addresses);
    let peers = node.peer_addresses();
    let Identity { host_id, cluster_id, .. } = node.identity();
    let is_standalone = config.seeds.is_empty() && peers.is_empty();
    check_location(node, peers.is_empty())?;
    if config.internode_port == 0 {
        if !is_standalone {
            return Err(OpenError::Cluster(
                "listen.internode_port is 0 but the node belongs to a multi-node cluster: \
                 set it to the port that its peers use"
                    .to_owned(),
            ));
        }
        node.start_services(Arc::new(NoTransport));
        node.start_metrics(network.as_ref()).await;
        on_open(node);
        return Ok(());
    }
    let listening =
        Messaging::listen(platform, network, config, addresses, host_id, Some(cluster_id));
    let messaging = match listening.await {
        Ok(messaging) => messaging,
        Err(error) if is_standalone => {
            tracing::warn!("running standalone, other nodes cannot join: {error}");
            node.start_services(Arc::new(NoTransport));
            on_open(node);
            return Ok(());
        }
        Err(error) => return Err(error),
    };
    let seeds =
        Seeds::resolve(config, addresses, messaging.network.as_ref(), &platform.runtime).await;
    let mut targets = seeds.addresses;
    targets.extend(peers);
    targets.retain(|address| *address != addresses.internode);
    targets.sort_unstable();
    targets.dedup();
    targets.truncate(SEEDS_MAX);
    if !targets.is_empty() {
        let generation = node.identity().gossip_generation;
        for round in 1.. {
            let round_targets = targets.clone();
            let shadow_round =
                messaging.gossip.shadow_round(round_targets, generation, REJOIN_ROUND_TIMEOUT);
            if let Some(report) = shadow_round.await {
                check_conflicts(node, &messaging, &report).await?;
                renew_counter_id_if_stale(node, &report)?;
            }
            // If the node changed address after a network partition, peers accept it once its old
            // connections have been idle for long enough.
            match messaging.host_id_conflict() {
                Some(reason) if round >= HOST_ID_CONFLICT_ROUNDS => {
                    return Err(OpenError::Cluster(reason));
                }
                Some(reason) => tracing::info!("waiting: {reason}"),
                None => break,
            }
        }
    }
    join_cluster(node, messaging, targets, on_open).await
}

/// Rejects a change of data center or rack in a multi-node cluster, since replica placement depends
/// on them.
fn check_location(node: &Node, is_standalone: bool) -> Result<(), OpenError> {
    let (config, state) = (node.config(), node.metadata().state());
    let Some(member) = state.members.get(&node.identity().host_id) else { return Ok(()) };
    let (registered, configured) =
        ((&member.data_center, &member.rack), (&config.data_center, &config.rack));
    if is_standalone || registered == configured {
        return Ok(());
    }
    Err(OpenError::Cluster(format!(
        "this node is registered in data center {}, rack {}, but configured for data \
         center {}, rack {}: restore data_center and rack, or decommission the node and \
         rejoin with an empty data directory",
        registered.0, registered.1, configured.0, configured.1
    )))
}

/// Fails if the shadow round shows that the node must not rejoin.
async fn check_conflicts(
    node: &Node,
    messaging: &Messaging,
    report: &ShadowReport,
) -> Result<(), OpenError> {
    let identity = node.identity();
    let cluster_id = identity.cluster_id;
    let host_id = identity.host_id;
    let reject = |reason: String| Err(OpenError::Cluster(reason));
    let clusters = report.responses.iter().filter_map(|response| response.cluster_id);
    let clusters: Vec<ClusterId> = clusters.collect();
    match clusters.iter().find(|other| **other != cluster_id) {
        // One misconfigured seed must not prevent a cluster restart. Its gossip is ignored.
        Some(other) if clusters.contains(&cluster_id) => {
            tracing::warn!("cluster.seeds belong to different clusters, {cluster_id} and {other}");
        }
        // Fail only if every seed responded, since an unresponsive one may belong to our cluster.
        Some(other)
            if report.responses.len() >= report.seeds
                && report.responses.iter().any(|response| !response.in_shadow) =>
        {
            return reject(format!(
                "the data directory belongs to cluster {cluster_id}, but cluster.seeds belong to \
                 cluster {other}: fix the seed list, or start with an empty data \
                 directory to join that cluster"
            ));
        }
        Some(other) => tracing::warn!("cluster.seeds includes a node of another cluster, {other}"),
        None => {}
    }
    for conflict in &report.conflicts {
        match conflict {
            Conflict::Departed { .. } => {
                return reject(format!(
                    "node {host_id} has left its cluster or was removed: it can only \
                     rejoin with an empty data directory"
                ));
            }
            Conflict::Generation { known, address } => {
                let location = address.map_or_else(String::new, |at| format!(" at {at}"));
                return reject(format!(
                    "the cluster has seen a newer generation of node {host_id}{location} \
                     ({known}, local generation {}): the data directory was copied or the \
                     clock was set back; start only the newest copy, with a correct \
                     clock",
                    identity.gossip_generation
                ));
            }
            Conflict::Address { host }
                if responds_at_local_address(node, messaging, *host).await =>
            {
                return reject(format!(
                    "another node, {host}, is up at {}: set cluster.advertise_address and \
                     listen.internode_port to this node's own address",
                    node.shared.addresses.internode
                ));
            }
            // A previous occupant of the address.
            _ => {}
        }
    }
    Ok(())
}

/// Renews the counter id if the data directory is an outdated copy. Peers may hold newer shards for
/// the old id, which further increments would overwrite.
fn renew_counter_id_if_stale(node: &Node, report: &ShadowReport) -> Result<(), OpenError> {
    let known = report.known_generation.map_or(0, |generation| generation.0);
    if known <= node.identity().announced_generation {
        return Ok(());
    }
    tracing::warn!(
        "the data directory is older than this node's last known generation; unreplicated \
         writes since then are lost"
    );
    node.renew_counter_id().map_err(OpenError::Identity)
}

/// Returns whether the node with `host_id` responds at this node's address.
async fn responds_at_local_address(node: &Node, messaging: &Messaging, host_id: HostId) -> bool {
    let target = Target { address: node.shared.addresses.internode, host_id: Some(host_id) };
    let deadline = messaging.internode.deadline(PING_TIMEOUT);
    let ping = Request { verb: Verb::Ping, payload: Vec::new().into(), deadline, trace: None };
    let response = messaging.internode.request(&target, ping);
    let response = with_timeout(&node.platform().runtime, Some(PING_TIMEOUT), response).await;
    matches!(response, Some(Ok(_)))
}

/// Announces the node through gossip and waits until it can serve requests.
async fn join_cluster(
    node: &Node,
    messaging: Messaging,
    mut seeds: Vec<SocketAddr>,
    on_open: OnOpen,
) -> Result<(), OpenError> {
    let shared = &node.shared;
    let identity = node.identity();
    seeds.extend(node.peer_addresses());
    seeds.sort_unstable();
    seeds.dedup();
    seeds.retain(|address| *address != shared.addresses.internode);
    seeds.truncate(SEEDS_MAX);
    if identity.announced_generation < identity.gossip_generation {
        let announced = shared.identity.update(|identity| {
            identity.announced_generation = identity.gossip_generation;
        });
        announced.map_err(OpenError::Identity)?;
    }
    let announcement = Announcement {
        cluster_id: identity.cluster_id,
        generation: identity.gossip_generation,
        seeds,
        values: initial_application_states(node),
    };
    messaging.internode.set_cluster(identity.cluster_id);
    await_stale_connections_closed(node, &messaging).await;
    register_metadata_verbs(&messaging.verbs, &node.services().metadata);
    let transport = messaging.transport();
    drop(shared.liveness.set(messaging.gossip.liveness()));
    drop(shared.gossip_reader.set(messaging.gossip.reader()));
    let messaging = shared.messaging.get_or_init(|| messaging);
    let announced = messaging.gossip.announce(announcement).await;
    announced.map_err(|error| OpenError::Cluster(error.to_string()))?;
    node.start_services(transport);
    node.spawn_tracked("cluster watch", watch::run);
    node.spawn_tracked("clock skew", clock_skew::run);
    node.start_replication(messaging)?;
    shared.is_starting.store(true, Ordering::SeqCst);
    node.start_metrics(messaging.network.as_ref()).await;
    on_open(node);
    if bootstrap::needs_bootstrap(local_state(node)) {
        bootstrap::become_normal(node).await;
    } else if !node.peer_addresses().is_empty() {
        await_metadata_catch_up(node).await;
    }
    await_peers(node).await;
    Ok(())
}

/// Waits, with a timeout, until this node and its peers see each other as up, so that no
/// coordinator reports replicas as unavailable merely because gossip has not converged.
pub(super) async fn await_peers(node: &Node) {
    let Some(gossip) = node.gossip() else { return };
    let (local_id, runtime) = (node.identity().host_id, &node.platform().runtime);
    let wait = async {
        loop {
            let epoch = gossip.changed().epoch();
            let state = node.metadata().state();
            // A newly registered node contacts this one itself.
            let has_joined = |state| state != MemberState::Registered;
            let peers =
                state.members.active().filter(|m| m.host_id != local_id && has_joined(m.state));
            let down = peers.filter(|member| !node.liveness().is_up(&member.host_id));
            let down: Vec<SocketAddr> = down.map(|member| member.internode_address).collect();
            if down.is_empty() {
                return;
            }
            gossip.greet(down);
            with_timeout(runtime, Some(GOSSIP_RETRY_INTERVAL), gossip.changed().wait_past(epoch))
                .await;
        }
    };
    // Peers that are not up by the timeout are probably down.
    with_timeout(runtime, Some(PEER_WAIT_TIMEOUT), wait).await;
}

/// Waits briefly for connections opened before the node became a member to close. Messages written
/// to them would be lost.
async fn await_stale_connections_closed(node: &Node, messaging: &Messaging) {
    let is_stale = |connection: &ConnectionInfo| {
        connection.direction == Direction::Outbound && connection.state == ConnectionState::Up
    };
    for _ in 0..STALE_CONNECTION_POLLS {
        if !messaging.internode.connections().iter().any(is_stale) {
            return;
        }
        node.platform().runtime.sleep(STALE_CONNECTION_POLL_INTERVAL).await;
    }
}

/// Returns this node's member state according to its local metadata.
pub(crate) fn local_state(node: &Node) -> Option<MemberState> {
    if node.metadata().has_left() {
        return Some(MemberState::Left);
    }
    let state = node.metadata().state();
    state.members.get(&node.identity().host_id).map(|member| member.state)
}

/// Maps a member state to its gossip status.
pub(super) fn status(state: Option<MemberState>) -> Status {
    match state {
        None | Some(MemberState::Registered | MemberState::Joining) => Status::Joining,
        Some(MemberState::Normal) => Status::Normal,
        Some(MemberState::Leaving | MemberState::LeftRing) => Status::Leaving,
        Some(MemberState::Left) => Status::Left,
    }
}

fn initial_application_states(node: &Node) -> Vec<(StateKey, Value)> {
    let config = node.config();
    let text = |text: &str| Value::from(text.as_bytes());
    vec![
        (StateKey::STATUS, status(local_state(node)).to_value()),
        (StateKey::DATA_CENTER, text(&config.data_center)),
        (StateKey::RACK, text(&config.rack)),
        (StateKey::FEATURE_LEVEL, encode_u64(u64::from(FEATURE_LEVEL))),
        (StateKey::METADATA_EPOCH, encode_u64(node.metadata().state().epoch)),
        (StateKey::REQUIRED_EPOCH, encode_u64(node.metadata().state().required_epoch())),
        (StateKey::RELEASE_VERSION, text(env!("CARGO_PKG_VERSION"))),
    ]
}

/// Waits, with a timeout, until this node's metadata is as recent as its peers'. The local copy is
/// sufficient for reads and writes, and the peers may be down.
async fn await_metadata_catch_up(node: &Node) {
    let (metadata, runtime) = (node.metadata(), &node.platform().runtime);
    let Some(gossip) = node.gossip() else { return };
    let local_id = node.identity().host_id;
    let is_current = || {
        let view = gossip.view();
        let peers = view.nodes().filter(|other| other.up && other.host != local_id);
        let epochs: Vec<u64> = peers.filter_map(|other| other.metadata_epoch).collect();
        let newest = epochs.iter().max();
        metadata.raft_status().leader.is_some()
            && newest.is_some_and(|newest| metadata.state().epoch >= *newest)
    };
    let wait = async {
        loop {
            let (metadata_epoch, gossip_epoch) =
                (metadata.signal().epoch(), gossip.changed().epoch());
            if is_current() {
                return;
            }
            watch::wait_any(&[
                (metadata.signal(), metadata_epoch),
                (gossip.changed(), gossip_epoch),
            ])
            .await;
        }
    };
    if with_timeout(runtime, Some(METADATA_CATCH_UP_TIMEOUT), wait).await.is_none() {
        tracing::warn!(
            "no metadata quorum is reachable; serving with the local schema, schema \
             changes will fail"
        );
    }
}

#[cfg(test)]
mod tests {
    use helenus_gossip::Generation;
    use helenus_platform::random::SeededRandom;

    use helenus_cluster::identity::Identity;

    #[test]
    fn next_generation_increases_within_gossip_limit() {
        let mut identity = Identity::generate(&SeededRandom::new(1));
        for clock in [-5_000_000, 0, 0, 1_700_000_000_000_000, 1_600_000_000_000_000] {
            let before = identity.gossip_generation;
            let next = identity.next_generation(clock);
            assert!(next > before && Generation(next) <= Generation::MAX);
        }
    }
}
