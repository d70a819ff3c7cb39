//! The first phase of startup with networking, up to the point where the node may announce itself.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use helenus_cluster::identity::Identity;
use helenus_cluster::metadata::Metadata;
use helenus_frontend::serving::clock::{GuardedClock, ReportedClock, VOTERS_MIN};
use helenus_gossip::{ClusterId, Conflict, ShadowReport};
use helenus_internode::Target;
use helenus_platform::Platform;
use helenus_platform::net::Network;
use helenus_telemetry::Registry;

use crate::config::Config;
use crate::data_dir::open::{
    LockedDirectory, OpenError, lock_directory, prepare_empty_directory, read_metadata,
};
use crate::data_dir::store::LocalStore;
use crate::membership::addresses::Seeds;
use crate::membership::clock_skew::probe_addresses;
use crate::membership::discovery::{Discovery, initialization_delay};
use crate::membership::init::init_cluster;
use crate::membership::location::{check_location, check_name};
use crate::membership::service::peer_addresses;
use crate::membership::{Addresses, Messaging, authentication, discovery, fencing, legacy};

/// Shadow round timeout for a restarting member.
const REJOIN_ROUND_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of shadow rounds to attempt while peers report that this host id is in use.
const HOST_ID_CONFLICT_ROUNDS: usize = 8;
const PING_TIMEOUT: Duration = Duration::from_secs(1);

/// The internode services of a member, and the addresses of its first gossip contacts.
type ClusterConnection = (Messaging, Vec<SocketAddr>);

/// Opens the data directory and starts listening to peers, but does not announce the node yet.
///
/// With an empty directory, first initializes or joins a cluster. Reports to `on_wait` why the node
/// is not open yet. Returns no connection for a standalone node.
pub async fn open_member(
    platform: &Platform,
    clock: &Arc<GuardedClock>,
    network: &Arc<dyn Network>,
    config: &Config,
    registry: &Registry,
    on_wait: &mut (dyn FnMut(&str) + Send),
) -> Result<(Arc<LocalStore>, Addresses, Option<ClusterConnection>), OpenError> {
    let addresses = Addresses::resolve(config, network.as_ref(), &platform.runtime).await?;
    let (lock, identity) = lock_directory(platform, config)?;
    let disk = platform.disk.as_ref();
    let dir = &config.data_dir;
    let seeds = Seeds::resolve(config, &addresses, network.as_ref(), &platform.runtime);
    let former_peer = fencing::prepare_rejoin(platform, config, identity.as_ref(), seeds).await?;
    let provisional_fence = fencing::check_recorded_fence(disk, dir)?;
    // Only now may the caller create the admin socket: the directory is locked and stays in place.
    on_wait("the node is starting");
    let needs_peers = former_peer.is_some()
        || authentication::is_isolated(config)
            && has_other_seeds(platform, network.as_ref(), config, &addresses).await;
    let messaging_platform =
        Platform { clock: Arc::new(ReportedClock(clock.clone())), ..platform.clone() };
    let listen = |host_id, cluster_id| {
        Messaging::listen(
            &messaging_platform,
            network.clone(),
            config,
            &addresses,
            host_id,
            cluster_id,
            registry,
        )
    };
    let has_no_seeds = config.cluster.seeds.is_empty() && former_peer.is_none();
    let mut directory = match identity.filter(|_| former_peer.is_none()) {
        Some(identity) => read_metadata(platform, config, identity)?,
        None if has_no_seeds && config.cluster.replace_address.is_some() => {
            let message = "cluster.replace_address is set: list a live member in cluster.seeds";
            return Err(OpenError::Cluster(message.to_owned()));
        }
        None if has_no_seeds && initialization_delay(config, &addresses).is_zero() => {
            prepare_empty_directory(platform, config)?;
            init_cluster(platform, config, &addresses, None)?
        }
        None => {
            authentication::check_isolation(config, needs_peers)?;
            let host_id = discovery::load_or_create_host_id(platform, config)?;
            let messaging = listen(host_id, None).await?;
            let mut discovery =
                Discovery { platform, config, messaging: &messaging, host_id, former_peer };
            let mut on_delay = |reason: &str| {
                on_wait(&format!("the node is waiting to join its cluster: {reason}"));
            };
            let directory = discovery.run(&mut on_delay).await?;
            fencing::finish_rejoin(disk, dir)?;
            let seeds = discovery.resolve_seeds().await.addresses;
            let contacts = gossip_contacts(seeds, &directory.metadata, &addresses);
            compare_clock_with_seeds(clock, &messaging, &contacts).await;
            let lock = LockedDirectory { started_at: platform.clock.monotonic(), ..lock };
            let store = LocalStore::open(platform, clock, config, lock, directory)?;
            return Ok((store, addresses, Some((messaging, contacts))));
        }
    };
    log_weight(config, &directory.metadata);
    let has_peers = needs_peers || !peer_addresses(&directory.metadata).is_empty();
    authentication::check_isolation(config, has_peers)?;
    let Identity { host_id, cluster_id, .. } = directory.identity;
    let listen = listen(host_id, Some(cluster_id));
    // Opening the engine can take minutes. Peers must see meanwhile that this node is alive, and a
    // fenced node must not touch its files.
    let connection = connect(platform, clock, config, &directory.metadata, listen).await?;
    if let Some(error) = provisional_fence {
        let Some((messaging, _)) = &connection else { return Err(error) };
        if !is_accepted_by_member(messaging, &directory.metadata).await {
            return Err(error);
        }
        fencing::clear_fence(disk, dir)?;
    }
    if let Some((messaging, _)) = &connection {
        legacy::await_upgrade(platform, config, messaging, &mut directory, on_wait).await?;
        check_fence(platform, config, &directory.metadata, messaging)?;
    }
    let store = LocalStore::open(platform, clock, config, lock, directory)?;
    if let Some((messaging, contacts)) = &connection {
        let result = check_with_peers(platform, config, &store, messaging, contacts);
        result.await.inspect_err(|_| store.close_after_failed_start())?;
        if !clock.has_majority() && store.metadata.state().members.active().count() >= VOTERS_MIN {
            clock.check_downtime(store.timestamps.last());
        }
    }
    Ok((store, addresses, connection))
}

/// Checks the clock of a new node, which does not know the other members yet.
async fn compare_clock_with_seeds(
    clock: &GuardedClock,
    messaging: &Messaging,
    seeds: &[SocketAddr],
) {
    let origins = probe_addresses(&messaging.internode, clock, seeds).await;
    clock.count_votes(origins.values().copied());
    if !clock.has_majority()
        && let Some(earliest) = origins.into_values().min()
    {
        clock.trust_if_earlier(earliest);
    }
}

/// Returns whether any seed is not known to be this node.
async fn has_other_seeds(
    platform: &Platform,
    network: &dyn Network,
    config: &Config,
    addresses: &Addresses,
) -> bool {
    let seeds = Seeds::resolve(config, addresses, network, &platform.runtime).await;
    !seeds.unresolved.is_empty() || seeds.addresses.iter().any(|seed| *seed != addresses.internode)
}

/// Returns the addresses of the seeds and of the other members.
fn gossip_contacts(
    mut seeds: Vec<SocketAddr>,
    metadata: &Metadata,
    local: &Addresses,
) -> Vec<SocketAddr> {
    seeds.extend(peer_addresses(metadata));
    seeds.retain(|address| *address != local.internode);
    seeds.sort();
    seeds.dedup();
    seeds.truncate(helenus_gossip::SEEDS_MAX);
    seeds
}

/// Starts listening as an existing member, and contacts the peers to learn whether it is fenced
/// and whether its clock is right.
async fn connect(
    platform: &Platform,
    clock: &GuardedClock,
    config: &Config,
    metadata: &Metadata,
    listen: impl Future<Output = Result<Messaging, OpenError>>,
) -> Result<Option<ClusterConnection>, OpenError> {
    let has_peers = !peer_addresses(metadata).is_empty();
    let is_standalone = config.cluster.seeds.is_empty() && !has_peers;
    check_name(config, metadata)?;
    check_location(config, metadata)?;
    if config.listen.storage_port == 0 {
        if !is_standalone {
            return Err(OpenError::Cluster(
                "listen.storage_port is 0 but the node belongs to a multi-node cluster: \
                 set it to the port that its peers use"
                    .to_owned(),
            ));
        }
        return Ok(None);
    }
    let messaging = listen.await?;
    let seeds = messaging.resolve_seeds(config).await;
    let contacts = gossip_contacts(seeds.addresses, metadata, &messaging.addresses);
    fencing::fence_peers(&messaging.internode, &metadata.state(), &messaging.gossip.view());
    let origins = probe_addresses(&messaging.internode, clock, &contacts).await;
    // A seed may be another address of a member, which must not vote twice.
    let peers = peer_addresses(metadata);
    clock.count_votes(peers.iter().filter_map(|peer| origins.get(peer).copied()));
    check_fence(platform, config, metadata, &messaging)?;
    // A node with the wrong secret must not become ready, or a rolling restart would continue.
    messaging.check_authenticated(contacts.len() / 2 + 1)?;
    Ok(Some((messaging, contacts)))
}

/// Returns whether another member accepts a connection from this node.
async fn is_accepted_by_member(messaging: &Messaging, metadata: &Metadata) -> bool {
    let state = metadata.state();
    let peers = state.members.active().filter(|member| member.host_id != metadata.host_id());
    let targets = peers.map(|m| Target { address: m.internode_address, host_id: Some(m.host_id) });
    let pings: Vec<_> =
        targets.map(|target| messaging.internode.ping(&target, PING_TIMEOUT)).collect();
    join_all(pings).await.contains(&true)
}

/// Fails if a peer has rejected this node as fenced.
fn check_fence(
    platform: &Platform,
    config: &Config,
    metadata: &Metadata,
    messaging: &Messaging,
) -> Result<(), OpenError> {
    let Some(fence) = messaging.internode.admission().local_fence() else { return Ok(()) };
    let disk = platform.disk.as_ref();
    let internode = Some(&*messaging.internode);
    let message = fencing::record_fence(disk, config, metadata, internode, &fence.text);
    Err(OpenError::Cluster(message))
}

/// Checks in a shadow round that the node may announce itself.
async fn check_with_peers(
    platform: &Platform,
    config: &Config,
    store: &LocalStore,
    messaging: &Messaging,
    contacts: &[SocketAddr],
) -> Result<(), OpenError> {
    if contacts.is_empty() {
        return Ok(());
    }
    let generation = store.identity.get().gossip_generation;
    for round in 1.. {
        let gossip = &messaging.gossip;
        let report = gossip.shadow_round(contacts.to_vec(), generation, REJOIN_ROUND_TIMEOUT).await;
        check_fence(platform, config, &store.metadata, messaging)?;
        if let Some((report, _)) = report {
            check_conflicts(store, messaging, &report).await?;
            renew_counter_id_if_stale(store, &report)?;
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
    Ok(())
}

/// Reports a weight other than 1, since an operator may expect `cluster.num_tokens` to apply.
fn log_weight(config: &Config, metadata: &Metadata) {
    let state = metadata.state();
    let Some(member) = state.members.get(&metadata.host_id()) else { return };
    let current = member.target_tokens().len();
    let configured = config.cluster.tokens.num_tokens;
    if current != configured && current > 0 {
        tracing::warn!(
            "this node keeps its {current} tokens, although cluster.num_tokens is {configured}; \
             `helenus setweight 1` applies that number"
        );
    }
}

/// Fails if the shadow round shows that the node must not rejoin.
async fn check_conflicts(
    store: &LocalStore,
    messaging: &Messaging,
    report: &ShadowReport,
) -> Result<(), OpenError> {
    let identity = store.identity.get();
    let cluster_id = identity.cluster_id;
    let host_id = identity.host_id;
    let reject = |reason: String| Err(OpenError::Cluster(reason));
    let clusters = report.responses.iter().filter_map(|response| response.cluster_id);
    let clusters: Vec<ClusterId> = clusters.collect();
    match clusters.iter().find(|other_id| **other_id != cluster_id) {
        // One misconfigured seed must not prevent a cluster restart. Its gossip is ignored.
        Some(other_id) if clusters.contains(&cluster_id) => {
            tracing::warn!(
                "cluster.seeds belong to different clusters, {cluster_id} and {other_id}"
            );
        }
        // Fail only if every seed responded, since an unresponsive one may belong to our cluster.
        Some(other_id)
            if report.responses.len() >= report.seeds
                && report.responses.iter().any(|response| !response.in_shadow) =>
        {
            return reject(format!(
                "the data directory belongs to cluster {cluster_id}, but cluster.seeds belong to \
                 cluster {other_id}: fix the seed list. Keep this directory, which may hold the \
                 only copy of its cluster. If the seeds formed theirs by mistake, stop them, start \
                 this node, and start them with new data directories"
            ));
        }
        Some(other_id) => {
            tracing::warn!("cluster.seeds includes a node of another cluster, {other_id}")
        }
        None => {}
    }
    let address = messaging.addresses.internode;
    let at_local_address = |host| Target { address, host_id: Some(host) };
    for conflict in &report.conflicts {
        match conflict {
            Conflict::Departed { .. } => {
                return reject(format!(
                    "node {host_id} has left its cluster or was removed: to rejoin, move its data \
                     directory aside"
                ));
            }
            Conflict::Generation { known, address } => {
                let location = address.map_or_else(String::new, |address| format!(" at {address}"));
                return reject(format!(
                    "the cluster has seen a newer generation of node {host_id}{location} \
                     ({known}, local generation {}): the data directory was copied or the \
                     clock was set back; start only the newest copy, with a correct \
                     clock",
                    identity.gossip_generation
                ));
            }
            Conflict::Address { host }
                if messaging.internode.ping(&at_local_address(*host), PING_TIMEOUT).await =>
            {
                return reject(format!(
                    "another node, {host}, is up at {address}: set cluster.broadcast_address and \
                     listen.storage_port to this node's own address"
                ));
            }
            // The conflicting node used this address previously and is no longer there.
            _ => {}
        }
    }
    Ok(())
}

/// Renews the counter id if the data directory is an outdated copy. Peers may hold newer shards for
/// the old id, which further increments would overwrite.
fn renew_counter_id_if_stale(store: &LocalStore, report: &ShadowReport) -> Result<(), OpenError> {
    let known_generation = report.known_generation.map_or(0, |generation| generation.0);
    if known_generation <= store.identity.get().announced_generation {
        return Ok(());
    }
    tracing::warn!(
        "the data directory is older than this node's last known generation; unreplicated \
         writes since then are lost"
    );
    store.may_have_lost_writes.store(true, std::sync::atomic::Ordering::SeqCst);
    store.renew_counter_id().map_err(OpenError::Identity)
}

#[cfg(test)]
mod tests {
    use helenus_gossip::Generation;
    use helenus_platform::random::SeededRandom;

    use helenus_cluster::identity::Identity;

    #[test]
    fn next_generation_increases_within_gossip_limit() {
        let mut identity = Identity::generate(&SeededRandom::new(1), 16);
        for clock in [-5_000_000, 0, 0, 1_700_000_000_000_000, 1_600_000_000_000_000] {
            let previous = identity.gossip_generation;
            let next = identity.next_generation(clock);
            assert!(next > previous && Generation(next) <= Generation::MAX);
        }
    }
}
