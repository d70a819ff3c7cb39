//! Cluster states for the tests of dependent crates.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeMap;

use helenus_gossip::HostId;
use helenus_schema::{KeyspaceDefinition, KeyspaceKind, KeyspaceOptions};

use crate::change::Change;
use crate::change::ProposalId;
use crate::members::{Member, MemberState};
use crate::placement::Placement;
use crate::state::ClusterState;

/// Returns `SimpleStrategy` replication options.
pub fn simple_strategy(factor: usize) -> BTreeMap<String, String> {
    let class = "org.apache.cassandra.locator.SimpleStrategy".to_owned();
    let factor = ("replication_factor".to_owned(), factor.to_string());
    BTreeMap::from([("class".to_owned(), class), factor])
}

/// Returns `NetworkTopologyStrategy` replication options.
pub fn network_topology_strategy(factors: &[(&str, usize)]) -> BTreeMap<String, String> {
    let class = "org.apache.cassandra.locator.NetworkTopologyStrategy".to_owned();
    let mut options = BTreeMap::from([("class".to_owned(), class)]);
    options.extend(factors.iter().map(|(name, factor)| (name.to_string(), factor.to_string())));
    options
}

/// Returns a member whose host id, addresses and tokens derive from `number`.
pub fn member(number: u8, data_center: &str, state: MemberState) -> Member {
    Member {
        host_id: HostId([number; 16]),
        internode_address: ([10, 0, 0, number], 7000).into(),
        cql_address: ([10, 0, 0, number], 9042).into(),
        data_center: data_center.to_owned(),
        rack: "rack1".to_owned(),
        tokens: (0..4).map(|index| i64::from(number) * 1000 + index * (i64::MAX / 5)).collect(),
        state,
        feature_level: crate::members::FEATURE_LEVEL,
        voter: true,
        replaces: None,
        token_steps: Vec::new(),
        name: None,
    }
}

/// Returns a state with the given members and one keyspace, `ks`.
pub fn state(options: &BTreeMap<String, String>, members: Vec<Member>) -> ClusterState {
    let empty = ClusterState::empty();
    let definition = KeyspaceDefinition {
        id: empty.schema.next_keyspace_id(),
        name: "ks".to_owned(),
        kind: KeyspaceKind::User,
        options: KeyspaceOptions::new(options.clone(), true),
    };
    let mut changes = vec![Change::Schema(helenus_schema::Change::PutKeyspace(definition))];
    changes.extend(members.into_iter().map(Change::PutMember));
    empty.with_changes(1, ProposalId([1; 16]), &changes).unwrap()
}

/// Returns a cluster with one member per entry of `data_centers`, whose keyspace is changing its
/// replication from `old_options` to `new_options`.
pub fn altered_state(
    data_centers: &[&str],
    old_options: &BTreeMap<String, String>,
    new_options: &BTreeMap<String, String>,
) -> ClusterState {
    let members =
        (1..).zip(data_centers).map(|(number, name)| member(number, name, MemberState::Normal));
    let state = state(old_options, members.collect());
    let keyspace = state.schema.keyspace("ks").unwrap();
    let definition = KeyspaceDefinition {
        id: keyspace.id,
        name: keyspace.name.clone(),
        kind: keyspace.kind,
        options: KeyspaceOptions::new(new_options.clone(), true),
    };
    let change = Change::Schema(helenus_schema::Change::PutKeyspace(definition));
    state.with_changes(state.epoch + 1, ProposalId([2; 16]), &[change]).unwrap()
}

/// Returns the first node's placement of `ks`, with one node per entry of `data_centers`.
pub fn placement(options: &BTreeMap<String, String>, data_centers: &[&str]) -> Placement {
    let members =
        (1..).zip(data_centers).map(|(number, name)| member(number, name, MemberState::Normal));
    let state = state(options, members.collect());
    Placement::new(&state, state.schema.keyspace("ks").unwrap(), &HostId([1; 16]))
}
