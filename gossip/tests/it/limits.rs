//! Limits on nodes, message sizes, responses, events and outputs.

use std::collections::BTreeSet;
use std::time::Duration;

use helenus_gossip::state::{KEYS_MAX, VALUE_BYTES_MAX};
use helenus_gossip::{
    Body, Config, DigestWindow, Event, Generation, GossipDigest, HostId, Message, StateKey, Value,
};

use crate::cluster::{CLUSTER, GENERATION, TestCluster, address, host, local, normal_node};

#[test]
fn nodes_beyond_limit_are_rejected() {
    let mut config = Config::new("test");
    config.nodes_max = 4;
    let mut cluster = TestCluster::new(6, config);
    cluster.rounds(40);
    for node in 0..6 {
        assert_eq!(cluster.node(node).table_and_quarantine_sizes().0, 4, "node {node}");
    }
    assert!((0..6).any(|node| cluster.node(node).counters().rejected_node_limit > 0));
}

/// 150 nodes converge even though a message holds only a few dozen digests and less than one node's
/// state.
#[test]
fn small_message_limit_only_slows_convergence() {
    let mut config = Config::new("test");
    config.message_bytes_max = 2048;
    let mut cluster = TestCluster::new(150, config);
    let large_value = |byte: u8| Value::from(vec![byte; VALUE_BYTES_MAX]);
    for key in 100..103 {
        cluster.node(7).set_local_state(StateKey(key), large_value(key)).unwrap();
    }
    cluster.rounds(150);
    for node in 0..150 {
        assert_eq!(cluster.node(node).table_and_quarantine_sizes().0, 150, "node {node}");
        for key in 100..103 {
            assert_eq!(cluster.node(node).value(host(7), StateKey(key)), Some(&large_value(key)));
        }
    }
}

#[test]
fn responses_are_limited_per_interval() {
    let mut config = Config::new("test");
    config.responses_max = 3;
    let mut cluster = TestCluster::new(1, config.clone());
    let mut peer = normal_node(&config, local(1, GENERATION), &[address(0)], cluster.now);
    let now = cluster.now + Duration::from_millis(500);
    peer.tick(now);
    let (_, syn) = peer.take_outputs().pop().unwrap();
    for _ in 0..5 {
        cluster.deliver(1, 0, &syn);
    }
    assert_eq!(cluster.node(0).take_outputs().len(), 3);
    assert_eq!(cluster.node(0).counters().responses_throttled, 2);
    cluster.node(0).tick(now);
    cluster.node(0).take_outputs();
    cluster.deliver(1, 0, &syn);
    assert_eq!(cluster.node(0).take_outputs().len(), 1);
}

/// Digests of fabricated nodes are requested, within the message limit, but use no table space
/// until their state arrives.
#[test]
fn fabricated_digests_use_no_table_space() {
    let mut cluster = TestCluster::new(1, Config::new("test"));
    let digests: Vec<GossipDigest> = (1..20_000)
        .map(|id| GossipDigest {
            host: HostId::from_u128(id),
            generation: Generation(GENERATION),
            version: 5,
        })
        .collect();
    let syn = Message {
        cluster_name: "test".into(),
        cluster_id: Some(CLUSTER),
        host: HostId::from_u128(1),
        generation: Generation(GENERATION),
        exchange_id: 1,
        shadow: false,
        body: Body::Syn { window: DigestWindow::ALL, digests: digests.into() },
    };
    let now = cluster.now;
    cluster.node(0).receive(now, address(1), syn);
    let (_, ack) = cluster.node(0).take_outputs().pop().unwrap();
    let mut encoded = Vec::new();
    ack.encode(&mut encoded);
    assert!(encoded.len() <= cluster.config.message_bytes_max);
    let Body::Ack { requests, .. } = ack.body else { panic!("{ack:?}") };
    assert!(requests.len() > 500, "{}", requests.len());
    assert_eq!(requests.iter().map(|d| d.host).collect::<BTreeSet<_>>().len(), requests.len());
    assert_eq!(cluster.node(0).table_and_quarantine_sizes(), (1, 0));
}

#[test]
fn undrained_events_and_outputs_are_bounded() {
    let mut config = Config::new("test");
    (config.nodes_max, config.responses_max) = (10, u32::MAX);
    let mut node = normal_node(&config, local(0, GENERATION), &[], Duration::ZERO);
    let mut peer = normal_node(&config, local(1, GENERATION), &[address(0)], Duration::ZERO);
    for round in 1..3000u32 {
        let now = Duration::from_millis(500) * round;
        peer.set_local_state(StateKey::LOAD, Value::from(&round.to_be_bytes()[..])).unwrap();
        peer.tick(now);
        for (_, syn) in peer.take_outputs() {
            node.receive(now, address(1), syn);
        }
        let Some((_, ack)) = node.take_outputs().pop() else { continue };
        peer.receive(now, address(0), ack);
        for (_, ack2) in peer.take_outputs() {
            node.receive(now, address(1), ack2);
        }
    }
    let events = node.take_events();
    assert!(events.len() < 1100, "{}", events.len());
    assert_eq!(events.last(), Some(&Event::Overflow));
    peer.tick(Duration::from_secs(2000));
    let (_, syn) = peer.take_outputs().pop().unwrap();
    for _ in 0..2000 {
        node.receive(Duration::from_secs(2000), address(1), syn.clone());
    }
    assert_eq!(node.take_outputs().len(), 1024);
    assert!(node.counters().outputs_dropped > 900);
}

#[test]
fn application_states_are_capped_at_key_limit() {
    let mut cluster = TestCluster::converged(2);
    for key in 100..100 + KEYS_MAX as u8 {
        let rejected =
            cluster.node(1).set_local_state(StateKey(key), Value::from(&[key][..])).is_err();
        assert_eq!(rejected, key >= 100 + KEYS_MAX as u8 - 3, "key {key}");
    }
    cluster.rounds(5);
    assert_eq!(cluster.node(0).view().get(host(1)).unwrap().values.len(), KEYS_MAX);
}
