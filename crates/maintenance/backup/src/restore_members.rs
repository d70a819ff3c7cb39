//! Selects the members that a restore needs. Design decision 0017 has the argument.

use std::collections::BTreeSet;
use std::sync::Arc;

use helenus_cluster::members::Member;
use helenus_cluster::placement::Placement;
use helenus_cluster::state::ClusterState;
use helenus_gossip::HostId;
use helenus_schema::Keyspace;

use crate::context::participants;
use crate::error::{BackupError, Result};

/// Returns the members that may hold data, except the lost ones, which never serve it again.
pub(crate) fn survivors(state: &ClusterState) -> Vec<Arc<Member>> {
    let mut members = participants(state);
    members.retain(|member| !state.lost_members.contains(&member.host_id));
    members
}

/// Returns the surviving replicas of `keyspaces`, which need not exist yet. Fails if a range has
/// none, because no node would load its rows.
pub(crate) fn replicas<'a>(
    state: &ClusterState,
    keyspaces: impl Iterator<Item = &'a Keyspace>,
) -> Result<BTreeSet<HostId>> {
    let mut hosts = BTreeSet::new();
    for keyspace in keyspaces {
        let placement = Placement::new(state, keyspace, &HostId::NIL);
        for range in placement.ranges() {
            let nodes = placement.resolve_nodes(&range.replicas.natural);
            let are_lost = nodes.iter().all(|node| state.lost_members.contains(&node.host_id));
            if are_lost && !nodes.is_empty() {
                return Err(BackupError::Rejected(format!(
                    "all replicas of a range of keyspace {} were declared lost: replace or remove \
                     them first",
                    keyspace.name
                )));
            }
        }
        hosts.extend(placement.replica_hosts());
    }
    let survivors = survivors(state).into_iter().map(|member| member.host_id);
    Ok(survivors.filter(|host| hosts.contains(host)).collect())
}
