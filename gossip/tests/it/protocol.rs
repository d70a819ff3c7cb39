//! Protocol behavior for individual messages and over time.

use std::time::Duration;

use helenus_gossip::state::{encode_address, encode_u64};
use helenus_gossip::{
    Body, ClusterId, Config, EndpointDelta, Error, Event, Generation, Message, StateKey, Status,
    Value, VersionedValue,
};

use crate::cluster::{GENERATION, TestCluster, address, host, local, normal_node};

#[test]
fn nodes_discover_each_other_through_seed() {
    let mut cluster = TestCluster::converged(5);
    let view = cluster.node(4).view();
    let node = view.get(host(2)).unwrap();
    assert_eq!(node.status, Some(Status::Normal));
    assert_eq!(node.address, Some(address(2)));
    assert_eq!(node.rack.as_deref(), Some("r1"));
    assert_eq!(node.generation, Generation(GENERATION));
    cluster.node(2).set_local_state(StateKey::LOAD, encode_u64(7)).unwrap();
    cluster.rounds(5);
    for peer in [0, 1, 3, 4] {
        let changed = Event::Changed { host: host(2), key: StateKey::LOAD };
        assert_eq!(cluster.events.iter().filter(|e| **e == (peer, changed.clone())).count(), 1);
        assert_eq!(cluster.node(peer).view().get(host(2)).unwrap().load, Some(7));
    }
}

#[test]
fn view_is_rebuilt_only_after_change() {
    let mut cluster = TestCluster::converged(3);
    let initial_view = cluster.node(0).view();
    cluster.rounds(3);
    let unchanged_view = cluster.node(0).view();
    let first_node_ptr =
        |view: &helenus_gossip::GossipView| std::ptr::from_ref(view.nodes().next().unwrap());
    assert_eq!(
        first_node_ptr(&initial_view),
        first_node_ptr(&unchanged_view),
        "heartbeats must not rebuild the view"
    );
    cluster.node(1).set_local_state(StateKey::LOAD, encode_u64(1)).unwrap();
    cluster.rounds(3);
    assert_ne!(cluster.node(0).view(), initial_view);
}

#[test]
fn foreign_cluster_is_rejected_and_counted() {
    let mut cluster = TestCluster::converged(2);
    let foreign_message = |change: fn(&mut Message)| {
        let config = Config::new("test");
        let mut node = normal_node(&config, local(9, GENERATION), &[address(0)], Duration::ZERO);
        node.tick(Duration::from_millis(500));
        let (_, mut message) = node.take_outputs().pop().unwrap();
        change(&mut message);
        message
    };
    let changes: [fn(&mut Message); 3] = [
        |message| message.cluster_name = "other".into(),
        |message| message.cluster_id = Some(ClusterId::from_u128(7)),
        // A node without a cluster may only send shadow messages.
        |message| message.cluster_id = None,
    ];
    for (count, change) in (1..).zip(changes) {
        cluster.deliver(1, 0, &foreign_message(change));
        assert_eq!(cluster.node(0).counters().rejected_cluster, count);
        assert!(cluster.node(0).take_outputs().is_empty());
    }
    cluster.deliver(1, 0, &foreign_message(|_| {}));
    assert_eq!(cluster.node(0).take_outputs().len(), 1, "a SYN from our cluster gets a response");
}

#[test]
fn at_most_one_exchange_per_peer() {
    let mut cluster = TestCluster::converged(2);
    cluster.nodes[1] = None;
    let mut started = 0;
    let rounds = 9;
    for _ in 0..rounds {
        cluster.now += cluster.config.interval;
        let now = cluster.now;
        cluster.node(0).tick(now);
        started += cluster.node(0).take_outputs().len();
    }
    // Each exchange times out after two rounds.
    assert_eq!(started, rounds / 2 + 1);
    let counters = *cluster.node(0).counters();
    assert_eq!(counters.exchanges_timed_out, rounds as u64 / 2);
}

#[test]
fn duplicate_ack_gets_no_second_ack2() {
    let mut cluster = TestCluster::converged(2);
    cluster.now += cluster.config.interval;
    let now = cluster.now;
    cluster.node(1).tick(now);
    cluster.node(1).take_outputs();
    cluster.node(0).tick(now);
    let (_, syn) = cluster.node(0).take_outputs().pop().unwrap();
    cluster.deliver(0, 1, &syn);
    let (_, mut ack) = cluster.node(1).take_outputs().pop().unwrap();
    let Body::Ack { requests, .. } = &mut ack.body else { panic!("{ack:?}") };
    assert_eq!(requests.len(), 1);
    cluster.deliver(1, 0, &ack);
    assert_eq!(cluster.node(0).take_outputs().len(), 1);
    cluster.deliver(1, 0, &ack);
    assert_eq!(cluster.node(0).take_outputs().len(), 0);
    assert_eq!(cluster.node(0).counters().late_messages, 1);
}

#[test]
fn silent_node_is_convicted_and_recovers() {
    let mut cluster = TestCluster::converged(4);
    let node = cluster.nodes[3].take();
    cluster.rounds(10);
    assert!(cluster.node(0).is_up(host(3)), "must not be convicted after 5 s");
    let heartbeats = cluster.node(0).heartbeats();
    assert!(heartbeats.iter().any(|status| status.host == host(3) && status.phi > Some(2.0)));
    cluster.rounds(10);
    for peer in 0..3 {
        assert!(!cluster.node(peer).is_up(host(3)));
        assert!(cluster.events.contains(&(peer, Event::Down(host(3)))));
    }
    cluster.nodes[3] = node;
    cluster.rounds(10);
    assert_eq!(cluster.live_count(0), 4);
    assert!(cluster.events.contains(&(0, Event::Up(host(3)))));
}

#[test]
fn direct_exchange_marks_both_sides_up() {
    let mut cluster = TestCluster::converged(4);
    cluster.nodes[3] = None;
    cluster.rounds(20);
    cluster.restart(3, GENERATION + 1);
    cluster.rounds_where(1, |from, to| [from, to].iter().all(|node| [0, 3].contains(node)));
    // Node 0 relays the new state first, so the direct exchange carries nothing new.
    let restarted = cluster.nodes[3].take();
    cluster.rounds(5);
    cluster.nodes[3] = restarted;
    assert!(!cluster.node(1).is_up(host(3)), "one relayed heartbeat must not mark a node up");
    let peers = [address(0), address(1), address(2), address(3)];
    let now = cluster.now;
    cluster.node(3).gossip_with(now, &peers);
    cluster.flush(3);
    for peer in 0..3 {
        assert!(cluster.node(peer).is_up(host(3)), "node {peer} does not see node 3 as up");
        assert!(cluster.node(3).is_up(host(peer)), "node 3 does not see node {peer} as up");
    }
}

#[test]
fn stale_syn_does_not_revive_dead_node() {
    let mut cluster = TestCluster::converged(3);
    let now = cluster.now;
    cluster.node(2).gossip_with(now, &[address(0)]);
    let (_, syn) = cluster.node(2).take_outputs().remove(0);
    cluster.rounds(2);
    cluster.nodes[2] = None;
    cluster.rounds(20);
    assert!(!cluster.node(0).is_up(host(2)));
    cluster.deliver(2, 0, &syn);
    assert!(!cluster.node(0).is_up(host(2)));
}

#[test]
fn stale_heartbeat_does_not_revive_dead_node() {
    let mut cluster = TestCluster::converged(4);
    // Node 0 is partitioned while node 3 dies, and later receives node 3's last heartbeat.
    cluster.rounds_where(8, |from, to| from != 0 && to != 0);
    cluster.nodes[3] = None;
    cluster.rounds_where(20, |from, to| from != 0 && to != 0);
    assert!(!cluster.node(0).is_up(host(3)));
    cluster.events.clear();
    cluster.rounds(10);
    assert_eq!(cluster.live_count(0), 3);
    assert!(!cluster.events.contains(&(0, Event::Up(host(3)))));
}

#[test]
fn local_pause_causes_no_convictions() {
    let mut cluster = TestCluster::converged(5);
    let node = cluster.nodes[2].take();
    cluster.rounds(3);
    cluster.nodes[2] = node;
    cluster.now += Duration::from_secs(300);
    let now = cluster.now;
    cluster.node(2).tick(now);
    assert_eq!(cluster.live_count(2), 5);
    assert_eq!(cluster.node(2).counters().local_pauses, 1);
    cluster.rounds(40);
    assert_eq!(cluster.live_count(2), 5);
    assert_eq!(cluster.node(2).counters().convictions, 0);
}

#[test]
fn new_generation_replaces_all_state() {
    let mut cluster = TestCluster::converged(3);
    cluster.node(1).set_local_state(StateKey::LOAD, encode_u64(5)).unwrap();
    cluster.rounds(5);
    cluster.restart(1, GENERATION + 60);
    cluster.rounds(10);
    assert!(cluster.events.contains(&(2, Event::Restarted(host(1)))));
    let view = cluster.node(2).view();
    let node = view.get(host(1)).unwrap();
    assert_eq!((node.generation, node.load), (Generation(GENERATION + 60), None));
    assert!(node.up);
    // An older generation has no effect.
    cluster.restart(1, GENERATION + 30);
    cluster.rounds(10);
    let digest = cluster.node(2).digest(host(1)).unwrap();
    assert_eq!(digest.generation, Generation(GENERATION + 60));
    let duplicate = Event::DuplicateHostId { generation: Generation(GENERATION + 60) };
    assert!(
        cluster.events.contains(&(1, duplicate)),
        "the older generation must detect the conflict"
    );
}

#[test]
fn address_change_keeps_host_id() {
    let mut cluster = TestCluster::converged(3);
    cluster.node(1).set_local_state(StateKey::ADDRESS, encode_address(address(9))).unwrap();
    cluster.rounds(5);
    assert_eq!(cluster.node(2).view().get(host(1)).unwrap().address, Some(address(9)));
    let contacted = |cluster: &mut TestCluster| -> Vec<_> {
        let now = cluster.now;
        cluster.node(2).tick(now);
        cluster.node(2).take_outputs().into_iter().map(|(to, _)| to).collect()
    };
    let peers: Vec<_> = (0..10)
        .flat_map(|_| {
            cluster.now += cluster.config.interval * 3;
            contacted(&mut cluster)
        })
        .collect();
    assert!(peers.contains(&address(9)) && !peers.contains(&address(1)), "{peers:?}");
}

#[test]
fn far_future_generation_is_rejected() {
    let mut cluster = TestCluster::converged(3);
    let two_years = GENERATION + 2 * 366 * 24 * 3600;
    cluster.restart(2, two_years);
    cluster.rounds(10);
    let digest = cluster.node(0).digest(host(2)).unwrap();
    assert_eq!(digest.generation, Generation(GENERATION));
    assert!(cluster.node(0).counters().rejected_generation > 0);
    cluster.restart(2, GENERATION + 360 * 24 * 3600);
    cluster.rounds(10);
    assert!(cluster.node(0).digest(host(2)).unwrap().generation > Generation(GENERATION));
}

#[test]
fn reused_generation_renumbers_local_state() {
    let mut cluster = TestCluster::converged(3);
    for load in 1..50 {
        cluster.node(1).set_local_state(StateKey::LOAD, encode_u64(load)).unwrap();
    }
    cluster.rounds(5);
    // Restart with the same generation, which is a misuse, so versions start from 0 again.
    cluster.restart(1, GENERATION);
    cluster.node(1).set_local_state(StateKey::LOAD, encode_u64(1000)).unwrap();
    cluster.rounds(10);
    assert_eq!(cluster.node(2).view().get(host(1)).unwrap().load, Some(1000));
    assert!(cluster.node(2).is_up(host(1)));
}

#[test]
fn local_state_updates_are_validated() {
    let mut cluster = TestCluster::converged(2);
    let node = cluster.node(0);
    let result = node.set_local_state(StateKey::STATUS, Status::Left.to_value());
    let (from, to) = (Some(Status::Normal), Status::Left);
    assert_eq!(result, Err(Error::InvalidTransition { from, to }));
    let invalid = Value::from(&[1, 2, 3][..]);
    let result = node.set_local_state(StateKey::ADDRESS, invalid.clone());
    assert_eq!(result, Err(Error::InvalidValue { key: StateKey::ADDRESS }));
    assert_eq!(
        node.set_local_state(StateKey(0), invalid),
        Err(Error::InvalidValue { key: StateKey(0) })
    );
    node.set_local_state(StateKey::STATUS, Status::Leaving.to_value()).unwrap();
    node.set_local_state(StateKey::STATUS, Status::Left.to_value()).unwrap();
    cluster.rounds(5);
    assert!(cluster.events.contains(&(1, Event::Left(host(0)))));
    assert!(!cluster.node(1).is_up(host(0)));
}

#[test]
fn heartbeat_with_duplicate_version_is_ignored() {
    let mut cluster = TestCluster::converged(2);
    let initial_digest = cluster.node(0).digest(host(1)).unwrap();
    let version = initial_digest.version + 1;
    let delta = |heartbeat, entries| EndpointDelta {
        host: host(1),
        generation: initial_digest.generation,
        base_version: initial_digest.version,
        heartbeat,
        entries,
    };
    let value = VersionedValue { version, key: StateKey::LOAD, value: encode_u64(1) };
    for delta in [delta(0, vec![value]), delta(version, Vec::new())] {
        let message = Message {
            cluster_name: "test".into(),
            cluster_id: Some(crate::cluster::CLUSTER),
            host: host(1),
            generation: initial_digest.generation,
            exchange_id: 1,
            shadow: false,
            body: Body::Ack2 { deltas: vec![delta] },
        };
        cluster.deliver(1, 0, &message);
    }
    assert_eq!(cluster.node(0).digest(host(1)).unwrap().version, version);
    // Node 0's gossip about node 1 must still decode.
    let now = cluster.now;
    let mut peer = normal_node(&Config::new("test"), local(5, GENERATION), &[address(0)], now);
    peer.tick(now);
    let (_, syn) = peer.take_outputs().pop().unwrap();
    cluster.node(0).receive(now, address(5), syn);
    let (_, ack) = cluster.node(0).take_outputs().pop().unwrap();
    let mut bytes = Vec::new();
    ack.encode(&mut bytes);
    assert_eq!(Message::decode(&bytes), Ok(ack));
}

#[test]
fn unknown_keys_are_relayed() {
    let mut cluster = TestCluster::converged(3);
    let value = Value::from(&b"future value"[..]);
    cluster.node(0).set_local_state(StateKey(200), value.clone()).unwrap();
    cluster.node(0).set_local_state(StateKey::STATUS, Status::Leaving.to_value()).unwrap();
    // Nodes 0 and 2 communicate only through node 1.
    cluster.rounds_where(10, |from, to| (from, to) != (0, 2) && (from, to) != (2, 0));
    assert_eq!(cluster.node(2).value(host(0), StateKey(200)), Some(&value));
}
