//! Fuzzes the decoding and handling of gossip messages from a peer.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use helenus_gossip::{
    ClusterId, Config, Generation, Gossiper, HostId, LocalNode, Message, StateKey, Status, Value,
};
use helenus_platform::codec::{Put, Reader};
use helenus_platform::random::SeededRandom;

const CLUSTER: ClusterId = ClusterId::from_u128(1);
const GENERATION: u64 = 1_790_000_000;
const NODES_MAX: usize = 8;
const MESSAGE_BYTES_MAX: usize = 4096;

fn address(node: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, node], 7000))
}

fn node(number: u8) -> Gossiper {
    let mut config = Config::new("c");
    config.nodes_max = NODES_MAX;
    config.message_bytes_max = MESSAGE_BYTES_MAX;
    let local = LocalNode {
        host: HostId::from_u128(u128::from(number)),
        generation: Generation(GENERATION),
        address: address(number),
        values: vec![(StateKey::RACK, Value::from(&b"r"[..]))],
    };
    let random = Arc::new(SeededRandom::new(u64::from(number)));
    let seeds = [address(3 - number)];
    Gossiper::new(config, local, &seeds, random, Duration::ZERO)
        .expect("the configuration is valid")
}

fn member(number: u8) -> Gossiper {
    let mut gossip = node(number);
    gossip.announce(CLUSTER, Generation(GENERATION)).expect("the node has no peers yet");
    gossip
        .set_local_state(StateKey::STATUS, Status::Normal.to_value())
        .expect("the node was joining");
    gossip
}

/// Checks that the node respects its size limits, keeps its identity and sends only decodable
/// messages.
///
/// Input: a byte that selects the node's state, then messages, each a `u8` count of rounds to
/// advance, a `u16_be` length and the bytes.
pub fn run(data: &[u8]) {
    let mut reader = Reader::new(data);
    let Ok(kind) = reader.u8() else { return };
    let mut gossip = if kind & 1 == 0 { member(1) } else { node(1) };
    let (mut now, mut versions) = (Duration::ZERO, std::collections::BTreeMap::new());
    while let (Ok(rounds), Ok(length)) = (reader.u8(), reader.u16_be()) {
        let length = usize::from(length).min(reader.remaining());
        let Ok(bytes) = reader.bytes(length) else { return };
        for _ in 0..=rounds % 4 {
            now += Duration::from_millis(500);
            gossip.tick(now);
        }
        if let Ok(message) = Message::decode(bytes) {
            let mut encoded = Vec::new();
            message.encode(&mut encoded);
            assert_eq!(Message::decode(&encoded).as_ref(), Ok(&message));
        }
        let result = gossip.receive_bytes(now, address(2), bytes);
        assert_eq!(result.is_ok(), Message::decode(bytes).is_ok());
        check_invariants(&mut gossip, &mut versions);
    }
}

fn check_invariants(
    gossip: &mut Gossiper,
    versions: &mut std::collections::BTreeMap<HostId, (Generation, u64)>,
) {
    for (_, message) in gossip.take_outputs() {
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        assert!(bytes.len() <= MESSAGE_BYTES_MAX, "{} bytes", bytes.len());
        assert_eq!(Message::decode(&bytes), Ok(message));
    }
    let view = gossip.view();
    assert!(view.nodes().len() <= NODES_MAX);
    let local_state = view.get(HostId::from_u128(1)).expect("the local node is in its own view");
    assert_eq!(local_state.generation, Generation(GENERATION));
    assert_eq!(local_state.address, Some(address(1)));
    for node in view.nodes() {
        let digest = gossip.digest(node.host).expect("the node is in the view");
        let current_version = (digest.generation, digest.version);
        let previous = versions.insert(node.host, current_version);
        assert!(
            previous.is_none_or(|previous| previous <= current_version),
            "the version of {} went backwards",
            node.host
        );
    }
    gossip.take_events();
}

/// Returns recorded exchanges between two nodes, for each initial node state.
pub fn seeds() -> Vec<Vec<u8>> {
    let (mut local, mut peer) = (member(1), member(2));
    let mut transcripts = [vec![0], vec![1]];
    let mut seeds = Vec::new();
    for round in 1..8 {
        let now = Duration::from_millis(500) * round;
        local.tick(now);
        peer.tick(now);
        let mut inbound: Vec<Message> = peer.take_outputs().into_iter().map(|(_, m)| m).collect();
        let mut outbound: Vec<Message> = local.take_outputs().into_iter().map(|(_, m)| m).collect();
        while !inbound.is_empty() || !outbound.is_empty() {
            for message in inbound.drain(..) {
                let mut bytes = Vec::new();
                message.encode(&mut bytes);
                for seed in &mut transcripts {
                    seed.put_u8(round as u8);
                    seed.put_u16_be(bytes.len() as u16);
                    seed.put_bytes(&bytes);
                }
                local.receive(now, address(2), message);
            }
            outbound.extend(local.take_outputs().into_iter().map(|(_, m)| m));
            for message in outbound.drain(..) {
                peer.receive(now, address(1), message);
            }
            inbound.extend(peer.take_outputs().into_iter().map(|(_, m)| m));
        }
        // Keep both short and long transcripts.
        if [1, 3, 7].contains(&round) {
            seeds.extend(transcripts.clone());
        }
    }
    seeds
}
