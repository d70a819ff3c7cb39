//! What a member waits for before it serves requests: its bootstrap, the metadata and its peers.

use std::net::SocketAddr;
use std::time::Duration;

use helenus_cluster::members::MemberState;
use helenus_cluster::voters::VoterPlacement;
use helenus_gossip::HostId;
use helenus_platform::backoff::Backoff;
use helenus_platform::signal::wait_for;
use helenus_topology::RangeMovementDriver;

use crate::config::Config;
use crate::membership::location::{check_name, log_kept_rack};
use crate::membership::service::{Membership, peer_addresses};

/// Time to wait for the latest metadata before serving with the local copy.
const METADATA_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// Time to wait for peers to be marked up before serving.
const PEER_WAIT_TIMEOUT: Duration = Duration::from_secs(3);
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(3);
const GOSSIP_RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// A starting node contacts up to this many missing peers again as soon as its view changes. Each
/// response changes the view, so the number of messages is quadratic in this.
const EAGER_GOSSIP_PEERS_MAX: usize = 8;
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(10);

impl Membership {
    /// Waits until the node can serve requests, bootstrapping it if it owns no ranges yet.
    pub async fn join(&self, config: &Config, range_movements: &RangeMovementDriver) {
        if needs_bootstrap(self.local_state()) {
            self.bootstrap(range_movements).await;
        } else if !peer_addresses(&self.metadata).is_empty() {
            self.await_metadata_catch_up().await;
        }
        // Another member may have taken the name while this one was down.
        if let Err(error) = check_name(config, &self.metadata) {
            tracing::warn!("the next start will fail: {error}");
        }
        log_kept_rack(config, &self.metadata);
        self.await_peers().await;
    }

    /// Returns the number of nodes that `cluster.seeds` stands for. One name may resolve to several.
    pub async fn count_seeds(&self, config: &Config) -> usize {
        let Some(messaging) = &self.messaging else { return 0 };
        let seeds = messaging.resolve_distinct_seeds(config).await;
        seeds.addresses.len() + seeds.unresolved.len()
    }

    /// Waits until the node has the cluster metadata, and the range movement driver has streamed
    /// the ranges of its first step and moved it to the normal state.
    async fn bootstrap(&self, range_movements: &RangeMovementDriver) {
        let metadata = &self.metadata;
        let runtime = self.tasks.runtime();
        tracing::info!("JOINING: starting bootstrap");
        let claim_ranges = || async {
            if self.local_state() != Some(MemberState::Registered) {
                return Ok(());
            }
            // Writes wait for a joining node, so all coordinators must see it as up first.
            self.await_peers().await;
            range_movements.start_join().await.map(drop)
        };
        loop {
            let epoch = metadata.signal().version();
            let state = self.local_state();
            if !needs_bootstrap(state) {
                return;
            }
            if state == Some(MemberState::Registered) {
                Backoff::default()
                    .retry(&**runtime, claim_ranges, |error, retry_in| {
                        tracing::info!(?retry_in, %error, "JOINING: cannot claim ranges yet, retrying");
                    })
                    .await;
                continue;
            }
            let changed = metadata.signal().changed_since(epoch);
            if runtime.timeout(PROGRESS_LOG_INTERVAL, changed).await.is_some() {
                continue;
            }
            match (state, range_movements.progress()) {
                (None, _) => tracing::info!("JOINING: waiting for the schema and the ring"),
                // The job of the range movement logs what it is waiting for.
                (_, Some(progress)) if progress.blocked_on.is_some() => {}
                (_, Some(progress)) => tracing::info!(
                    table = progress.table,
                    bytes = progress.bytes_received,
                    "JOINING: streamed {} of {} ranges",
                    progress.ranges_completed,
                    progress.ranges_total
                ),
                (_, None) => tracing::info!("JOINING: waiting for the cluster to commit the join"),
            }
        }
    }

    /// Waits, with a timeout, until this node and its peers see each other as up, so that no
    /// coordinator reports replicas as unavailable merely because gossip has not converged.
    async fn await_peers(&self) {
        let Some(gossip) = self.gossip() else { return };
        let local_id = self.metadata.host_id();
        let runtime = self.tasks.runtime();
        let wait = async {
            loop {
                let epoch = gossip.changed().version();
                let state = self.metadata.state();
                // A newly registered node contacts this one itself.
                let has_joined = |state| state != MemberState::Registered;
                let peers =
                    state.members.active().filter(|m| m.host_id != local_id && has_joined(m.state));
                let fenced = state.fenced_members();
                let down = peers.filter(|member| {
                    !self.liveness.is_up(&member.host_id) && !fenced.contains_key(&member.host_id)
                });
                let down: Vec<SocketAddr> = down.map(|member| member.internode_address).collect();
                if down.is_empty() {
                    return;
                }
                let down_count = down.len();
                gossip.gossip_with(down);
                if down_count > EAGER_GOSSIP_PEERS_MAX {
                    runtime.sleep(GOSSIP_RETRY_INTERVAL).await;
                    continue;
                }
                runtime.timeout(GOSSIP_RETRY_INTERVAL, gossip.changed().changed_since(epoch)).await;
            }
        };
        // Peers that are not up by the timeout are probably down.
        runtime.timeout(PEER_WAIT_TIMEOUT, wait).await;
    }

    /// Waits, with a timeout, until this node's metadata is as recent as its peers'. The local copy is
    /// sufficient for reads and writes, and the peers may be down.
    async fn await_metadata_catch_up(&self) {
        let metadata = &self.metadata;
        let runtime = self.tasks.runtime();
        let Some(gossip) = self.gossip() else { return };
        let local_id = self.metadata.host_id();
        let is_current = || {
            let view = gossip.view();
            let peers = view.nodes().filter(|peer| peer.up && peer.host != local_id);
            let epochs: Vec<u64> = peers.filter_map(|peer| peer.metadata_epoch).collect();
            let newest = epochs.iter().max();
            metadata.raft_status().leader.is_some()
                && newest.is_some_and(|newest| metadata.state().epoch >= *newest)
        };
        let wait = wait_for([metadata.signal(), gossip.changed()], || is_current().then_some(()));
        if runtime.timeout(METADATA_CATCH_UP_TIMEOUT, wait).await.is_none() {
            tracing::warn!(
                "no metadata quorum is reachable; serving with the local schema, schema \
             changes will fail"
            );
        }
    }

    /// Waits, with a timeout, until the votes that this node is due to move have moved. Until then,
    /// the loss of another node or site could cost the Raft group its majority.
    pub async fn await_promotion(&self) {
        let metadata = &self.metadata;
        let local_id = self.metadata.host_id();
        let wait = metadata.signal().wait_until(|| {
            let state = metadata.state();
            let is_up = |host: &HostId| self.liveness.is_up(host);
            let placement = VoterPlacement::new(&state.members, |host| *host == local_id);
            placement.next_change(local_id, is_up).is_none()
        });
        self.tasks.runtime().timeout(PROMOTION_TIMEOUT, wait).await;
    }
}

/// Returns whether a member in `state` has yet to own ranges.
fn needs_bootstrap(state: Option<MemberState>) -> bool {
    matches!(state, None | Some(MemberState::Registered | MemberState::Joining))
}
