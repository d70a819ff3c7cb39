//! Tests of single nodes and small groups: planning, restarts, joining, leaving and rejected
//! requests.

use helenus_common::ClusterId;
use helenus_platform::disk::MemoryDisk;

use super::simulation::{TestCluster, initial_member, joining_member, keyspace};
use super::*;

#[test]
fn schema_survives_restarts_and_snapshots_without_id_reuse() {
    let mut cluster = TestCluster::new(1);
    let node = cluster.initialize();
    for name in ["a", "b"] {
        cluster.change(node, move |state| Ok(vec![keyspace(state, name)])).unwrap();
    }
    let dropped = helenus_schema::Change::DropKeyspace { name: "b".into() };
    cluster.change(node, move |_| Ok(vec![dropped.clone().into()])).unwrap();
    let before = cluster.state(node);
    cluster.restart(node);
    let after = cluster.state(node);
    assert_eq!((after.epoch, after.schema.version), (4, before.schema.version));
    assert_eq!(after.schema.schema_version, before.schema.schema_version);
    assert_eq!(after.schema.next_keyspace_id(), before.schema.next_keyspace_id());
    assert!(after.schema.keyspace("a").is_some() && after.schema.keyspace("b").is_none());
    let encoded = ClusterState::decode(&after.encode(), after.epoch).unwrap();
    assert_eq!(encoded.schema.next_keyspace_id(), before.schema.next_keyspace_id());
    assert_eq!((encoded.members, encoded.ring), (after.members.clone(), after.ring.clone()));
    // Write enough to compact the log more than once.
    for round in 0..40 {
        let comment = format!("{round}{}", "x".repeat(60_000));
        cluster
            .change(node, move |state| {
                let helenus_schema::Change::PutKeyspace(mut definition) = put_keyspace(state, "a")
                else {
                    return Ok(Vec::new());
                };
                definition.options.replication.insert("comment".into(), comment.clone());
                Ok(vec![helenus_schema::Change::PutKeyspace(definition).into()])
            })
            .unwrap();
    }
    let before = cluster.state(node);
    assert!(cluster.files(node).iter().any(|name| name.starts_with("snapshot-")));
    cluster.restart(node);
    assert_eq!(cluster.state(node).epoch, before.epoch);
    assert_eq!(cluster.state(node).schema.schema_version, before.schema.schema_version);
}

fn put_keyspace(state: &ClusterState, name: &str) -> helenus_schema::Change {
    match keyspace(state, name) {
        Change::Schema(change) => change,
        other => panic!("{other:?}"),
    }
}

#[test]
fn failed_plan_changes_nothing_and_unstarted_service_rejects_changes() {
    let mut cluster = TestCluster::new(2);
    let node = cluster.initialize();
    assert!(cluster.change(node, |_| Err(ClientError::invalid("no"))).is_err());
    assert_eq!(cluster.state(node).epoch, 1);
    let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::new());
    let dir = Path::new("/m");
    disk.create_dir_all(dir).unwrap();
    let clock: Arc<dyn Clock> = Arc::new(helenus_platform::clock::ManualClock::new(0));
    let metadata =
        Metadata::create(disk, clock, dir, ClusterId([1; 16]), initial_member(0)).unwrap();
    let error =
        helenus_platform::runtime::block_on(metadata.change::<MetadataError>(|_| Ok(Vec::new())));
    assert!(error.unwrap_err().to_string().contains("not running"));
}

#[test]
fn any_of_three_members_can_change_schema() {
    let mut cluster = TestCluster::new(3);
    let first = cluster.initialize();
    cluster.change(first, |state| Ok(vec![keyspace(state, "alone")])).unwrap();
    let second = cluster.join(first).unwrap();
    let third = cluster.join(second).unwrap();
    cluster.run_until(|cluster| cluster.voters(first) == 3);
    for (node, name) in [(first, "one"), (second, "two"), (third, "three")] {
        let changed = cluster.change(node, move |state| Ok(vec![keyspace(state, name)])).unwrap();
        assert!(changed.lagging.is_empty());
        // A completed change is visible on every member.
        for other in [first, second, third] {
            assert!(cluster.state(other).schema.keyspace(name).is_some(), "{name} at {other}");
        }
    }
    let states: Vec<_> = [first, second, third].map(|node| cluster.state(node)).into();
    assert!(states.windows(2).all(|pair| pair[0].ring == pair[1].ring));
    assert_eq!(states[0].ring.members().len(), 3);
    // The group tolerates one member being down, which catches up after a restart.
    cluster.crash(first);
    cluster.change(third, |state| Ok(vec![keyspace(state, "without")])).unwrap();
    cluster.start(first);
    cluster.run_until(|cluster| cluster.state(first).schema.keyspace("without").is_some());
}

#[test]
fn change_without_majority_fails_with_reason() {
    let mut cluster = TestCluster::new(4);
    let first = cluster.initialize();
    let second = cluster.join(first).unwrap();
    cluster.run_until(|cluster| cluster.voters(first) == 2);
    cluster.crash(second);
    let error = cluster.change(first, |state| Ok(vec![keyspace(state, "k")])).unwrap_err();
    assert!(error.to_string().contains("needs a majority"), "{error}");
    assert!(error.to_string().contains("2 of 2"), "{error}");
    cluster.start(second);
    cluster.change(first, |state| Ok(vec![keyspace(state, "l")])).unwrap();
}

#[test]
fn voters_are_capped_at_five_and_replaced_on_leave() {
    let mut cluster = TestCluster::new(5);
    let first = cluster.initialize();
    let others: Vec<usize> = (0..6).map(|_| cluster.join(first).unwrap()).collect();
    cluster.run_until(|cluster| cluster.voters(first) == 5);
    assert_eq!(cluster.state(first).ring.members().len(), 7);
    let leaving = *others.iter().find(|node| cluster.is_voter(**node)).unwrap();
    let host = cluster.host(leaving);
    for state in [MemberState::Leaving, MemberState::LeftRing, MemberState::Left] {
        cluster.set_state(first, host, state).unwrap();
    }
    cluster.run_until(|cluster| cluster.voters(first) == 5 && !cluster.is_voter(leaving));
    assert_eq!(cluster.state(first).ring.members().len(), 6);
    let error = cluster.join_as(first, joining_member(leaving)).unwrap_err();
    assert!(error.to_string().contains("has left"), "{error}");
}

#[test]
fn long_dead_voter_is_demoted_when_spare() {
    // One of three voters dies and rejoins as a new node. The quorum must be two of three, not
    // three of four.
    let mut cluster = TestCluster::new(11);
    let first = cluster.initialize();
    let (second, dead) = (cluster.join(first).unwrap(), cluster.join(first).unwrap());
    cluster.run_until(|cluster| cluster.voters(first) == 3);
    cluster.crash(dead);
    cluster.runtime.run_for(Duration::from_secs(30));
    assert!(cluster.is_voter(dead), "demotion would not shrink the quorum of two");
    let replacement = cluster.join(first).unwrap();
    cluster.run_until(|cluster| cluster.is_voter(replacement) && !cluster.is_voter(dead));
    cluster.crash(second);
    cluster.change(replacement, |state| Ok(vec![keyspace(state, "of_two")])).unwrap();
    // The demoted member returns and is promoted again.
    cluster.start(second);
    cluster.start(dead);
    cluster.run_until(|cluster| cluster.voters(first) == 4 && cluster.is_voter(dead));
}

#[test]
fn learner_replaces_dead_voter() {
    let mut cluster = TestCluster::new(12);
    let first = cluster.initialize();
    let others: Vec<usize> = (0..5).map(|_| cluster.join(first).unwrap()).collect();
    cluster.run_until(|cluster| cluster.voters(first) == 5);
    let learner = *others.iter().find(|node| !cluster.is_voter(**node)).unwrap();
    let dead = *others.iter().find(|node| cluster.is_voter(**node)).unwrap();
    cluster.crash(dead);
    cluster.run_until(|cluster| cluster.is_voter(learner) && !cluster.is_voter(dead));
    assert_eq!(cluster.voters(first), 5);
    // No learner remains to replace the next dead voter.
    let next = *others.iter().find(|node| cluster.is_voter(**node)).unwrap();
    cluster.crash(next);
    cluster.runtime.run_for(Duration::from_secs(30));
    assert!(cluster.is_voter(next) && cluster.voters(first) == 5);
}

#[test]
fn leader_can_leave() {
    let mut cluster = TestCluster::new(6);
    let first = cluster.initialize();
    let second = cluster.join(first).unwrap();
    let third = cluster.join(first).unwrap();
    cluster.run_until(|cluster| cluster.voters(first) == 3);
    cluster.set_state(second, cluster.host(first), MemberState::Left).unwrap();
    cluster.crash(first);
    cluster.change(third, |state| Ok(vec![keyspace(state, "after")])).unwrap();
    assert_eq!(cluster.voters(second), 2);
}

#[test]
fn rejected_join_reports_reason() {
    let mut cluster = TestCluster::new(7);
    let first = cluster.initialize();
    let second = cluster.join(first).unwrap();
    let copy =
        Member { internode_address: ([10, 0, 0, 99], 7000).into(), ..joining_member(second) };
    let error = cluster.join_as(first, copy).unwrap_err();
    assert!(error.to_string().contains("two nodes must not run from copies"), "{error}");
    let address = joining_member(second).internode_address;
    let address_conflict = Member { internode_address: address, ..joining_member(50) };
    let error = cluster.join_as(first, address_conflict).unwrap_err();
    assert!(error.to_string().contains("has the address"), "{error}");
    let outdated = Member { feature_level: 0, ..joining_member(51) };
    let error = cluster.join_as(first, outdated).unwrap_err();
    assert!(error.to_string().contains("use a newer release"), "{error}");
}

#[test]
fn concurrent_joins_get_distinct_tokens() {
    let mut cluster = TestCluster::new(8);
    let first = cluster.initialize();
    let second = cluster.join(first).unwrap();
    let joined = cluster.join_concurrently(&[first, second, first, second, first]);
    assert!(joined.iter().all(Result::is_ok), "{joined:?}");
    cluster.run_until(|cluster| cluster.state(first).members.active().count() == 7);
    assert!(cluster.state(first).members.full_ring().is_ok());
}

#[test]
fn restarted_member_publishes_new_address() {
    let mut cluster = TestCluster::new(9);
    let first = cluster.initialize();
    let second = cluster.join(first).unwrap();
    cluster.crash(second);
    let new_address = ([10, 1, 0, 7], 7000).into();
    cluster.set_address(second, new_address);
    cluster.start(second);
    let host = cluster.host(second);
    cluster.run_until(|cluster| {
        cluster.state(first).members.get(&host).is_some_and(|m| m.internode_address == new_address)
    });
}

#[test]
fn lagging_member_applies_truncation_from_snapshot() {
    let mut cluster = TestCluster::new(10);
    let first = cluster.initialize();
    let second = cluster.join(first).unwrap();
    cluster.change(first, |state| Ok(vec![keyspace(state, "k")])).unwrap();
    let table = cluster.create_table(first, "k", "t");
    cluster.run_until(|cluster| cluster.state(second).schema.table_by_id(table).is_some());
    let third = cluster.join(first).unwrap();
    cluster.run_until(|cluster| cluster.voters(first) == 3);
    cluster.crash(second);
    let truncate = helenus_schema::Change::Truncate { table };
    cluster.change(third, move |_| Ok(vec![truncate.clone().into()])).unwrap();
    for round in 0..40 {
        let name = format!("k{round}{}", "x".repeat(60_000));
        cluster.change(first, move |state| Ok(vec![keyspace(state, &name)])).unwrap();
    }
    assert!(cluster.files(first).iter().any(|name| name.starts_with("snapshot-")));
    cluster.clear_applied(second);
    cluster.start(second);
    let epoch = cluster.state(first).epoch;
    cluster.run_until(|cluster| cluster.state(second).epoch >= epoch);
    assert!(cluster.applied(second).contains(&helenus_schema::Change::Truncate { table }));
    let (one, other) = (cluster.state(first), cluster.state(second));
    assert_eq!(one.schema.schema_version, other.schema.schema_version);
}
