//! The metadata log on complete nodes: changes, restarts, voter selection and rejected joins.

mod chaos;
mod priority;
mod sites;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_admin::Decommission;
use helenus_cluster::change::Change;
use helenus_cluster::members::Member;
use helenus_cluster::metadata::{ChangeOutcome, JoinRequest, join};
use helenus_cluster::raft::Role;
use helenus_cluster::ring::TokenRequest;
use helenus_cluster::state::ClusterState;
use helenus_cluster::transport::{MetadataTransport, Request, Response, TransportError};
use helenus_gossip::HostId;
use helenus_internode::Target;
use helenus_node::Node;
use helenus_platform::disk::Disk;
use helenus_platform::fault_injection::VOTER_DEMOTION_TIMEOUT;
use helenus_platform::net::Latency;
use helenus_platform::runtime::BoxFuture;
use helenus_request::error::Error;
use helenus_schema::{KeyspaceDefinition, KeyspaceKind, KeyspaceOptions};
use helenus_sim::SimCluster;

/// Starts the first `members` machines: node 0 initializes a cluster and the others join in turn.
fn start_cluster(seed: u64, members: usize, machines: usize) -> SimCluster {
    VOTER_DEMOTION_TIMEOUT.set(Some(Duration::from_secs(10)));
    let mut cluster = SimCluster::new(seed, machines);
    cluster.start_with_seeds(0, &[]);
    cluster.await_serving([0]);
    (1..members).for_each(|node| add_node(&mut cluster, node, 0));
    await_voters(&cluster, members.min(5));
    cluster
}

fn add_node(cluster: &mut SimCluster, node: usize, via: usize) {
    cluster.start_with_seeds(node, &[via]);
    cluster.await_serving([node]);
}

/// Proposes a new keyspace directly to the metadata service.
async fn create_keyspace(node: Node, name: String) -> Result<ChangeOutcome, Error> {
    let plan = move |state: &ClusterState| {
        if state.schema.keyspace(&name).is_some() {
            return Err(Error::invalid("keyspace already exists"));
        }
        let replication = [("class", "SimpleStrategy"), ("replication_factor", "1")];
        let replication = replication.map(|(key, value)| (key.into(), value.into())).into();
        Ok(vec![Change::Schema(helenus_schema::Change::PutKeyspace(KeyspaceDefinition {
            id: state.schema.next_keyspace_id(),
            name: name.clone(),
            kind: KeyspaceKind::User,
            options: KeyspaceOptions::new(replication, true),
        }))])
    };
    node.metadata().change(plan).await
}

fn propose_keyspace(
    cluster: &SimCluster,
    node: usize,
    keyspace: &str,
) -> Result<ChangeOutcome, Error> {
    cluster.block_on(create_keyspace(cluster.node(node), keyspace.to_owned()))
}

fn state(cluster: &SimCluster, node: usize) -> Arc<ClusterState> {
    cluster.node(node).metadata().state()
}

/// Returns the numbers of the voters, according to the newest metadata of any running node.
fn voters(cluster: &SimCluster) -> Vec<usize> {
    let running = cluster.machines.iter().filter_map(|machine| machine.node());
    let state =
        running.map(|node| node.metadata().state()).max_by_key(|state| state.epoch).unwrap();
    let voters = state.members.raft_config().voters;
    let ips: Vec<IpAddr> =
        voters.iter().map(|host| state.members.get(host).unwrap().internode_address.ip()).collect();
    cluster.nodes().filter(|node| ips.contains(&cluster.ip(*node))).collect()
}

#[track_caller]
fn await_voters(cluster: &SimCluster, count: usize) {
    cluster.run_until(&format!("there are {count} voters"), || voters(cluster).len() == count);
}

/// Runs until dead nodes have been convicted and may be demoted.
fn wait_out_demotion_timeout(cluster: &SimCluster) {
    cluster.run_for(Duration::from_secs(35));
}

/// Changes `k.t` until node 0 has compacted its log more than once.
fn force_snapshots(cluster: &SimCluster) {
    for round in 0..40 {
        cluster.ddl(&format!("ALTER TABLE k.t WITH comment = '{round}{}'", "x".repeat(60_000)));
    }
    let files = cluster.disk(0).list("/data/metadata".as_ref()).unwrap();
    assert!(files.iter().any(|file| file.name.starts_with("snapshot-")));
}

fn member(cluster: &SimCluster, node: usize) -> Member {
    let host = cluster.node(node).identity().host_id;
    Member::clone(state(cluster, node).members.get(&host).unwrap())
}

/// Delivers requests straight to one node's metadata service.
struct DirectTransport(Node);

impl MetadataTransport for DirectTransport {
    fn call(
        &self,
        _: Target,
        request: Request,
    ) -> BoxFuture<'static, Result<Response, TransportError>> {
        let response = self.0.metadata().handle(None, request);
        Box::pin(async move { Ok(response.await) })
    }
}

/// Sends node 0 a join request that it must reject, and returns the reason.
fn join_rejection(cluster: &SimCluster, candidate: Member) -> String {
    let candidate = Member { tokens: Vec::new(), voter: false, ..candidate };
    let (transport, seed) =
        (DirectTransport(cluster.node(0)), member(cluster, 0).internode_address);
    let runtime = cluster.machines[0].group.runtime();
    let request = JoinRequest {
        member: candidate,
        tokens: TokenRequest::default(),
        replace_address: None,
        confirmed_dead: None,
        zone: None,
    };
    let request = async move { join(&runtime, &transport, seed, &request).await };
    cluster.block_on(request).unwrap_err().to_string()
}

#[test]
fn schema_survives_restarts_and_snapshots_without_id_reuse() {
    let cluster = start_cluster(1, 1, 1);
    cluster.create_keyspace("k", 1);
    cluster.create_keyspace("dropped", 1);
    cluster.ddl("DROP KEYSPACE dropped");
    let before = state(&cluster, 0);
    cluster.restart(0);
    let after = state(&cluster, 0);
    assert_eq!((after.epoch, after.schema.epoch), (4, before.schema.epoch));
    assert_eq!(after.schema.schema_version, before.schema.schema_version);
    assert_eq!(after.schema.next_keyspace_id(), before.schema.next_keyspace_id());
    assert!(after.schema.keyspace("k").is_some() && after.schema.keyspace("dropped").is_none());
    let decoded = ClusterState::decode(&after.encode(), after.epoch).unwrap();
    assert_eq!(decoded.schema.next_keyspace_id(), before.schema.next_keyspace_id());
    assert_eq!((decoded.members, decoded.ring), (after.members.clone(), after.ring.clone()));

    cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY)");
    force_snapshots(&cluster);
    let before = state(&cluster, 0);
    cluster.restart(0);
    assert_eq!(state(&cluster, 0).epoch, before.epoch);
    assert_eq!(state(&cluster, 0).schema.schema_version, before.schema.schema_version);
}

#[test]
fn failed_plan_changes_nothing() {
    let cluster = start_cluster(2, 1, 1);
    assert!(propose_keyspace(&cluster, 0, "system").is_err());
    assert_eq!(state(&cluster, 0).epoch, 1);
}

#[test]
fn any_of_three_members_can_change_schema() {
    let mut cluster = start_cluster(3, 1, 3);
    propose_keyspace(&cluster, 0, "alone").unwrap();
    add_node(&mut cluster, 1, 0);
    add_node(&mut cluster, 2, 1);
    await_voters(&cluster, 3);
    for (node, name) in ["one", "two", "three"].into_iter().enumerate() {
        assert!(propose_keyspace(&cluster, node, name).unwrap().lagging.is_empty());
        // A completed change is visible on every member.
        for other in 0..3 {
            assert!(state(&cluster, other).schema.keyspace(name).is_some(), "{name} at {other}");
        }
    }
    assert!((1..3).all(|node| state(&cluster, node).ring == state(&cluster, 0).ring));
    assert_eq!(state(&cluster, 0).ring.members().len(), 3);
    // The group tolerates one member being down, and that member catches up after a restart.
    cluster.crash(0);
    propose_keyspace(&cluster, 2, "without").unwrap();
    cluster.restart(0);
    cluster
        .run_until("node 0 catches up", || state(&cluster, 0).schema.keyspace("without").is_some());
}

#[test]
fn change_without_majority_fails_with_reason() {
    let cluster = start_cluster(4, 2, 2);
    cluster.crash(1);
    let error = propose_keyspace(&cluster, 0, "k").unwrap_err().to_string();
    assert!(error.contains("needs a majority") && error.contains("2 of 2"), "{error}");
    assert!(error.contains(&format!("these are down: {}", cluster.ip(1))), "{error}");
    cluster.start(1);
    propose_keyspace(&cluster, 0, "l").unwrap();
}

#[test]
fn voters_are_capped_at_five_and_replaced_on_leave() {
    let cluster = start_cluster(5, 7, 7);
    cluster.run_until("all are in the ring", || state(&cluster, 0).ring.members().len() == 7);
    assert_eq!(voters(&cluster).len(), 5);
    let leaving = voters(&cluster).into_iter().find(|node| *node != 0).unwrap();
    let departed = member(&cluster, leaving);
    cluster.admin(leaving, Decommission { force: false }).unwrap();
    cluster.run_until("the voter is replaced", || {
        voters(&cluster).len() == 5 && !voters(&cluster).contains(&leaving)
    });
    assert_eq!(state(&cluster, 0).ring.members().len(), 6);
    let error = join_rejection(&cluster, departed);
    assert!(error.contains("has left"), "{error}");
}

/// One of three voters dies and a new node joins. The quorum must be two of three, not three of
/// four.
#[test]
fn dead_voter_is_demoted_once_replacement_joins() {
    let mut cluster = start_cluster(11, 3, 4);
    cluster.crash(2);
    wait_out_demotion_timeout(&cluster);
    assert_eq!(voters(&cluster), [0, 1, 2], "demotion would not shrink the quorum of two");
    add_node(&mut cluster, 3, 0);
    cluster.run_until("the dead voter is replaced", || voters(&cluster) == [0, 1, 3]);
    cluster.crash(1);
    propose_keyspace(&cluster, 3, "of_two").unwrap();
    // The demoted member returns and is promoted again.
    cluster.start(1);
    cluster.start(2);
    await_voters(&cluster, 4);
}

#[test]
fn learner_replaces_dead_voter() {
    let cluster = start_cluster(12, 6, 6);
    let crash_voter = || {
        let voter = voters(&cluster).into_iter().find(|node| *node != 0).unwrap();
        cluster.crash(voter);
        wait_out_demotion_timeout(&cluster);
        voter
    };
    let dead = crash_voter();
    let others: Vec<usize> = cluster.nodes().filter(|node| *node != dead).collect();
    cluster.run_until("the learner is promoted", || voters(&cluster) == others);
    // No learner remains to replace the next dead voter.
    crash_voter();
    assert_eq!(voters(&cluster), others);
}

#[test]
fn leader_can_leave() {
    let cluster = start_cluster(6, 3, 3);
    assert_eq!(cluster.node(0).metadata().raft_status().role, Role::Leader);
    cluster.admin(0, Decommission { force: false }).unwrap();
    cluster.crash(0);
    propose_keyspace(&cluster, 2, "after").unwrap();
    assert_eq!(voters(&cluster), [1, 2]);
}

#[test]
fn rejected_join_reports_reason() {
    let cluster = start_cluster(7, 2, 2);
    let existing = member(&cluster, 1);
    let duplicate_host =
        Member { internode_address: ([10, 0, 0, 99], 7000).into(), ..existing.clone() };
    let address_conflict = Member { host_id: HostId([50; 16]), ..existing };
    let outdated = Member { host_id: HostId([51; 16]), feature_level: 0, ..duplicate_host.clone() };
    for (candidate, reason) in [
        (duplicate_host, "two nodes must not run from copies"),
        (address_conflict, "has the address"),
        (outdated, "use Helenus 0.12.0 or later"),
    ] {
        let error = join_rejection(&cluster, candidate);
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn concurrent_joins_get_distinct_tokens() {
    let mut cluster = start_cluster(8, 2, 7);
    (2..7).for_each(|node| cluster.start_with_seeds(node, &[node % 2]));
    cluster.await_serving(2..7);
    cluster.run_until("all are normal", || cluster.normal_member_count(0) == 7);
    assert!(state(&cluster, 0).members.full_ring().is_ok());
}

#[test]
fn restarted_member_publishes_new_address() {
    let mut cluster = start_cluster(9, 2, 2);
    let (host, new_ip) = (member(&cluster, 1).host_id, IpAddr::from([10, 1, 0, 7]));
    cluster.crash(1);
    cluster.machines[1].config.listen.address = new_ip;
    cluster.start(1);
    cluster.run_until("the address is published", || {
        state(&cluster, 0).members.get(&host).unwrap().internode_address.ip() == new_ip
    });
}

#[test]
fn lagging_member_applies_truncation_from_snapshot() {
    let cluster = start_cluster(10, 3, 3);
    cluster.create_keyspace("k", 3);
    cluster.ddl("CREATE TABLE k.t (a int PRIMARY KEY)");
    cluster.execute(0, "INSERT INTO k.t (a) VALUES (1)", Consistency::All).unwrap();
    let local_rows = || cluster.count_rows(1, "SELECT a FROM k.t", Consistency::NodeLocal);
    assert_eq!(local_rows(), 1);
    cluster.crash(1);
    cluster.run_for(Duration::from_secs(20));
    crate::node::commit_truncation(&cluster, 2);
    force_snapshots(&cluster);
    cluster.restart(1);
    let current = state(&cluster, 0);
    cluster.run_until("node 1 catches up", || state(&cluster, 1).epoch >= current.epoch);
    assert_eq!(local_rows(), 0);
    assert_eq!(state(&cluster, 1).schema.schema_version, current.schema.schema_version);
}

#[test]
fn node_joins_through_interrupted_snapshot_larger_than_a_message() {
    let mut cluster = SimCluster::new(11, 3)
        .configure(|_, config| config.cluster.metadata.chunk_size = 128 << 10);
    cluster.start_with_seeds(0, &[]);
    cluster.await_serving([0]);
    add_node(&mut cluster, 1, 0);
    await_voters(&cluster, 2);
    cluster.create_keyspace("k", 1);
    let comment = "x".repeat(1_000_000);
    for table in 0..20 {
        cluster.ddl(&format!(
            "CREATE TABLE k.t{table} (a int PRIMARY KEY) WITH comment = '{comment}'"
        ));
    }
    cluster.run_for(Duration::from_secs(3));
    let files = cluster.disk(0).list("/data/metadata".as_ref()).unwrap();
    let snapshot = files.iter().find(|file| file.name.starts_with("snapshot-")).unwrap();
    let path = format!("/data/metadata/{}", snapshot.name);
    assert!(cluster.disk(0).open(path.as_ref()).unwrap().len().unwrap() > 17 << 20);
    let status = cluster.node(0).metadata().raft_status();

    let delay = Duration::from_millis(5);
    cluster.set_latency(0, 2, Latency { min: delay, max: delay, ..Latency::default() });
    cluster.start_with_seeds(2, &[0]);
    cluster.await_log(0, "sending a metadata snapshot");
    cluster.crash(2);
    cluster.await_log(0, "no response to a snapshot chunk");
    cluster.restart(2);
    cluster.await_log(2, "received a metadata snapshot");
    assert_eq!(state(&cluster, 2).schema.schema_version, state(&cluster, 0).schema.schema_version);
    assert_eq!(cluster.node(0).metadata().raft_status(), status);
}
