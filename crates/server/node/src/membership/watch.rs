//! Reacts to metadata and gossip changes: publishes this node's application states, fences
//! departed nodes and notifies drivers.

use std::sync::Arc;
use std::time::Duration;

use helenus_cluster::health::Conditions;
use helenus_cluster::members::{Member, MemberState};
use helenus_cluster::state::ClusterState;
use helenus_gossip::state::encode_u64;
use helenus_gossip::{HostId, StateKey};
use helenus_platform::signal::any_notified;
use helenus_transport::EventHub;

use crate::config::Config;
use crate::data_dir::store::LocalStore;
use crate::membership::service::peer_addresses;
use crate::membership::topology_events::NotifiedState;
use crate::membership::{Membership, Messaging, fencing};

const LOAD_PUBLISH_INTERVAL: Duration = Duration::from_secs(30);
const SEED_LOOKUP_INTERVAL: Duration = Duration::from_secs(2);

/// Resolves the seed names again and contacts them while any member is down. If all nodes restart
/// at new addresses, as pods do, the names may have been outdated at startup.
pub async fn follow_seed_names(config: Arc<Config>, membership: Arc<Membership>) {
    let tasks = &membership.tasks;
    let Some(messaging @ Messaging { gossip, .. }) = &membership.messaging else {
        debug_assert!(false, "only a node with messaging runs this task");
        return;
    };
    while tasks.sleep(SEED_LOOKUP_INTERVAL).await.is_ok() {
        let is_up = |member: &Arc<Member>| membership.liveness.is_up(&member.host_id);
        if membership.metadata.state().members.active().all(is_up) {
            continue;
        }
        let lookup = messaging.resolve_seeds(&config);
        let Ok(seeds) = tasks.unless_stopped(lookup).await else { return };
        let mut seeds = seeds.addresses;
        let view = gossip.view();
        seeds.retain(|seed| !view.nodes().any(|node| node.up && node.address == Some(*seed)));
        gossip.gossip_with(seeds);
    }
}

/// Keeps gossip, the metadata service and drivers informed of each other's changes. Runs until the
/// node stops.
pub async fn watch_cluster(
    membership: Arc<Membership>,
    store: Arc<LocalStore>,
    events: Arc<EventHub>,
) {
    let Some(Messaging { gossip, internode, .. }) = &membership.messaging else {
        debug_assert!(false, "only a node with messaging runs this task");
        return;
    };
    let metadata = &store.metadata;
    let local_id = store.metadata.host_id();
    let mut next_load_publish = Duration::ZERO;
    let mut notified_state = NotifiedState::default();
    let mut previous: Option<Arc<ClusterState>> = None;
    let mut previous_view = gossip.view();
    let health = &store.health;
    let mut published_conditions = Conditions::default();
    loop {
        let changed = any_notified([metadata.signal(), gossip.changed(), health.changed()]);
        let conditions = health.conditions();
        if conditions != published_conditions {
            published_conditions = conditions;
            gossip.set_state(StateKey::CONDITIONS, encode_u64(conditions.0));
            // Regular rounds would take seconds to reach every coordinator.
            gossip.gossip_with(peer_addresses(metadata));
        }
        let state = metadata.state();
        let has_same_members = previous
            .as_ref()
            .is_some_and(|previous| Arc::ptr_eq(&previous.members, &state.members));
        if previous.as_ref().is_none_or(|previous| previous.epoch != state.epoch) {
            if let Some(previous) = previous.replace(state.clone())
                && !has_same_members
            {
                log_state_changes(local_id, &previous, &state);
                if previous.ownership_epoch != state.ownership_epoch {
                    next_load_publish = Duration::ZERO;
                }
            }
            if !has_same_members && let Some(member) = state.members.get(&local_id) {
                gossip.set_state(StateKey::RACK, member.rack.as_bytes().into());
            }
            gossip.set_state(StateKey::STATUS, membership.gossip_status().to_value());
            gossip.set_state(StateKey::METADATA_EPOCH, encode_u64(state.epoch));
            gossip.set_state(StateKey::REQUIRED_EPOCH, encode_u64(state.required_epoch()));
            for member in state.members.all().filter(|m| m.state == MemberState::Left) {
                gossip.mark_removed(&member.host_id);
            }
        }
        let view = gossip.view();
        fencing::fence_peers(internode, &state, &view);
        // Most wakeups are for a new epoch, of this node or of any peer.
        if !has_same_members || !view.has_same_endpoints(&previous_view) {
            for member in state.members.active() {
                let endpoint_state =
                    view.get(member.host_id).filter(|endpoint_state| endpoint_state.up);
                if let Some(address) =
                    endpoint_state.and_then(|endpoint_state| endpoint_state.address)
                {
                    metadata.update_address(member.host_id, address);
                }
            }
            for event in notified_state.diff(&membership.addresses, &local_id, &state, &view) {
                events.publish(event);
            }
        }
        previous_view = view;
        let now = store.clock.monotonic();
        if now >= next_load_publish {
            gossip.set_state(StateKey::LOAD, encode_u64(store.load_bytes()));
            next_load_publish = now + LOAD_PUBLISH_INTERVAL;
        }
        let timeout = next_load_publish.saturating_sub(now);
        if membership.tasks.wait(changed, Some(timeout)).await.is_err() {
            return;
        }
    }
}

/// Logs the state changes of peers. Peers that were already known at startup are not logged.
fn log_state_changes(local_id: HostId, old_state: &ClusterState, new_state: &ClusterState) {
    for member in new_state.members.all().filter(|member| member.host_id != local_id) {
        let previous = old_state.members.get(&member.host_id).map(|member| member.state);
        let change = match member.state {
            state if previous == Some(state) => continue,
            MemberState::Registered => "has registered with the cluster",
            MemberState::Joining => "is JOINING",
            MemberState::Normal => "is now NORMAL",
            MemberState::Leaving => "is LEAVING",
            MemberState::Removing => "is being REMOVED",
            MemberState::LeftRing => "no longer owns ranges",
            MemberState::Left => "has LEFT the cluster",
        };
        tracing::info!(host_id = %member.host_id, "node {} {change}", member.internode_address);
    }
}
