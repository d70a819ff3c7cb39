//! Which links are compressed, and how their bytes are counted.

use super::*;
use crate::compression::STREAM_MEMORY_BYTES;

const PAYLOAD_BYTES: usize = 400;

/// Starts a node in data center `number / 100` and rack `number % 2`.
async fn located_node(env: &Fixture, number: u8, limits: Limits) -> TestNode {
    let node = env.node_with(identity(number), limits, TestHandler::echo()).await;
    node.internode.set_location_source(|HostId([number, ..])| {
        let data_center = format!("dc{}", number / 100);
        Some(Location { data_center, rack: format!("rack{}", number % 2) })
    });
    node
}

/// Returns whether requests of `bytes`, and their echoes, shrink on the way to `to`.
async fn is_compressed(from: &TestNode, to: u8, verb: Verb, bytes: usize) -> bool {
    let wire_bytes = || {
        let connections = from.internode.connections().into_iter();
        connections.fold([0, 0], |[sent, received], connection| {
            [sent + connection.sent_bytes, received + connection.received_bytes]
        })
    };
    let payload = Vec::from_iter((0..bytes).map(|n| (n * n % 251) as u8));
    // The first request has nothing to refer to.
    assert_eq!(from.request(to, verb, &payload).await, ok(&payload));
    let before = wire_bytes();
    assert_eq!(from.request(to, verb, &payload).await, ok(&payload));
    let [request, response] =
        [0, 1].map(|side| wire_bytes()[side] - before[side] < bytes as u64 / 4);
    assert_eq!(request, response);
    request
}

#[test]
fn link_is_compressed_if_both_scopes_include_it() {
    use CompressionScope::{All, DataCenter, None, Rack};
    // To the same rack, to another rack, and to a rack of the same name in another data center.
    for (scopes, expected) in [
        ([Rack, Rack], [false, true, true]),
        ([DataCenter, All], [false, false, true]),
        ([All, DataCenter], [false, false, true]),
        ([All, All], [true; 3]),
        ([All, None], [false; 3]),
        ([None, All], [false; 3]),
    ] {
        let fixture = Fixture::new(1);
        let env = fixture.clone();
        fixture.run(async move {
            let limits = |compression| Limits { compression, ..Limits::default() };
            let sender = located_node(&env, 2, limits(scopes[0])).await;
            for (to, expected) in [4, 3, 102].into_iter().zip(expected) {
                let _peer = located_node(&env, to, limits(scopes[1])).await;
                for (verb, bytes, expected) in [
                    (Verb::Mutation, PAYLOAD_BYTES, expected),
                    (Verb::Mutation, 1 << 20, expected),
                    (Verb::StreamRange, PAYLOAD_BYTES, expected),
                    (Verb::Metadata, PAYLOAD_BYTES, false),
                    (Verb::Metadata, 1 << 20, false),
                ] {
                    let actual = is_compressed(&sender, to, verb, bytes).await;
                    assert_eq!(actual, expected, "{scopes:?} {to} {verb:?} {bytes}");
                }
            }
        });
    }
}

#[test]
fn streams_to_200_peers_stay_within_their_memory() {
    let fixture = Fixture::new(2);
    let env = fixture.clone();
    fixture.run(async move {
        let limits = Limits { compression: CompressionScope::All, ..Limits::default() };
        let scarce = Limits { compression_bytes: 10 * STREAM_MEMORY_BYTES, ..limits.clone() };
        let sender = located_node(&env, 1, scarce).await;
        let mut peers = Vec::new();
        for to in 2..=201 {
            peers.push(located_node(&env, to, limits.clone()).await);
            let has_stream = is_compressed(&sender, to, Verb::Mutation, PAYLOAD_BYTES).await;
            assert_eq!(has_stream, peers.len() <= 10);
            assert!(is_compressed(&sender, to, Verb::Mutation, 8 << 10).await, "LZ4 remains");
        }
        assert_eq!(sender.metrics.compression_denied.get(), 190);
        sender.internode.disconnect(identity(2).host_id);
        env.sleep(100).await;
        assert!(is_compressed(&sender, 201, Verb::Repair, PAYLOAD_BYTES).await);
    });
}

#[test]
fn compressed_bytes_are_published_in_whole_mebibytes() {
    let fixture = Fixture::new(3);
    let env = fixture.clone();
    fixture.run(async move {
        let sender = located_node(&env, 2, Limits::default()).await;
        let near = located_node(&env, 4, Limits::default()).await;
        let far = located_node(&env, 3, Limits::default()).await;
        let sent = |node: &TestNode, rack: &str, kind: &str| {
            let mut traffic = node.metrics.traffic().into_iter();
            traffic.find(|each| each.rack == rack && each.kind == kind).unwrap().bytes
        };
        let mut noise = vec![0; 50_000];
        helenus_platform::random::Random::fill(&SeededRandom::new(1), &mut noise);
        for round in 1..=25 {
            noise.iter_mut().for_each(|byte| *byte = byte.wrapping_mul(3).wrapping_add(round));
            sender.request(3, Verb::Read, &noise).await.unwrap();
            let expected = if round <= 20 { 0 } else { 1 << 20 };
            assert_eq!(sent(&sender, "rack1", "read"), expected);
            assert_eq!(sent(&far, "rack0", "read"), expected);
            assert_eq!(sender.metrics.sent_bytes[Channel::Normal.index()].get(), expected);
            assert_eq!(far.metrics.received_bytes[Channel::Normal.index()].get(), expected);
        }
        sender.request(4, Verb::Mutation, &noise).await.unwrap();
        assert!((50_000..50_100).contains(&sent(&sender, "rack0", "write")));
        assert!((50_000..50_100).contains(&sent(&near, "rack0", "write")));
        assert_eq!(sent(&near, "rack0", "read"), 0);
    });
}
