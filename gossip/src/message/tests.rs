//! Round-trip and malformed-input tests of the message codec.

use helenus_platform::codec::Reader;
use proptest::prelude::*;

use super::*;
use crate::delta::{entry_len, header_len};
use crate::error::MessageError;
use crate::state::{StateKey, VersionedValue};

const EXAMPLE: &str = include_str!("../../../docs/format/gossip.md");

fn generation() -> impl Strategy<Value = Generation> {
    prop_oneof![
        (0..=Generation::MAX.0).prop_map(Generation),
        (1_700_000_000u64..1_800_000_000).prop_map(Generation),
        Just(Generation::REMOVED),
    ]
}

prop_compose! {
    fn digest()(host in any::<u128>(), generation in generation(), version in 0u64..1 << 40)
        -> GossipDigest {
        GossipDigest { host: HostId::from_u128(host), generation, version }
    }
}

fn delta() -> impl Strategy<Value = EndpointDelta> {
    let entries = prop::collection::btree_map(
        1u8..=200,
        (1u64..1000, prop::collection::vec(any::<u8>(), 0..20)),
        0..6,
    );
    (any::<u128>(), generation(), 0u64..1 << 40, prop::option::of(1u64..10_000), entries).prop_map(
        |(host, generation, base_version, heartbeat, entries)| {
            let mut version = base_version;
            let entries: Vec<VersionedValue> = entries
                .into_iter()
                .map(|(key, (step, value))| {
                    // Values take even versions, the heartbeat an odd one.
                    version = (version + step * 2) & !1;
                    VersionedValue { version, key: StateKey(key), value: value.into() }
                })
                .collect();
            let heartbeat = match heartbeat {
                None if !entries.is_empty() => 0,
                step => (base_version + step.unwrap_or(1) * 2) | 1,
            };
            EndpointDelta {
                host: HostId::from_u128(host),
                generation,
                base_version,
                heartbeat,
                entries,
            }
        },
    )
}

fn body() -> impl Strategy<Value = Body> {
    let digests = || prop::collection::vec(digest(), 0..8);
    let deltas = || prop::collection::vec(delta(), 0..8);
    prop_oneof![
        (digests(), any::<u128>(), any::<bool>()).prop_map(|(mut digests, bound, covers_all)| {
            let window =
                DigestWindow { start: HostId::from_u128(bound), end: HostId::from_u128(bound / 2) };
            let window = if covers_all { DigestWindow::ALL } else { window };
            digests.retain(|digest| window.contains(digest.host));
            digests.sort_by_key(|digest| digest.host);
            digests.dedup_by_key(|digest| digest.host);
            Body::Syn { window, digests: digests.into() }
        }),
        (digests(), deltas(), any::<bool>()).prop_map(|(requests, deltas, complete)| Body::Ack {
            requests,
            deltas,
            complete
        }),
        deltas().prop_map(|deltas| Body::Ack2 { deltas }),
    ]
}

prop_compose! {
    fn message()(
        name in "[a-zé ]{1,20}",
        cluster in any::<u128>(),
        host in any::<u128>(),
        generation in 0..=Generation::MAX.0,
        exchange in any::<u64>(),
        shadow in any::<bool>(),
        body in body(),
    ) -> Message {
        let cluster_id = Some(cluster).filter(|id| *id != 0 && !shadow).map(ClusterId::from_u128);
        Message {
            cluster_name: name.into(),
            cluster_id,
            host: HostId::from_u128(host),
            generation: Generation(generation),
            exchange_id: exchange,
            shadow,
            body,
        }
    }
}

/// Returns the size of `message` by the formulas with which an exchange fills it.
fn budgeted_len(message: &Message) -> usize {
    let digests_len = |list: &[GossipDigest]| {
        let sizes = list.iter().map(|digest| digest_len(digest, message.generation));
        varint_len(list.len() as u64) + sizes.sum::<usize>()
    };
    let deltas_len = |list: &[EndpointDelta]| {
        let mut length = varint_len(list.len() as u64);
        for delta in list {
            let mut version = delta.base_version;
            length += header_len(delta.generation, message.generation, version, delta.heartbeat);
            for entry in &delta.entries {
                length += entry_len(entry, entry.version - version);
                version = entry.version;
            }
        }
        length
    };
    let body_len = match &message.body {
        Body::Syn { digests, .. } => 32 + digests_len(digests),
        Body::Ack { requests, deltas, .. } => digests_len(requests) + deltas_len(deltas),
        Body::Ack2 { deltas } => deltas_len(deltas),
    };
    message.header_len() + body_len
}

proptest! {
    #[test]
    fn messages_round_trip(message in message()) {
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        prop_assert_eq!(bytes.len(), budgeted_len(&message));
        prop_assert_eq!(Message::decode(&bytes), Ok(message));
    }

    #[test]
    fn bit_flips_and_truncation_are_detected(message in message(), position in any::<usize>()) {
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        let bit = position % (bytes.len() * 8);
        prop_assert!(Message::decode(&bytes[..bit / 8]).is_err());
        bytes[bit / 8] ^= 1 << (bit % 8);
        prop_assert!(Message::decode(&bytes).is_err());
    }

    /// A corrupted message with a recomputed checksum is either rejected or round-trips. Decoding
    /// never panics.
    #[test]
    fn corruption_with_valid_checksum_never_panics(
        message in message(),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        for (position, byte) in changes {
            let position = PREFIX_BYTES + position.index(bytes.len() - PREFIX_BYTES);
            bytes[position] = byte;
        }
        let mut checksummed = MAGIC.to_vec();
        checksummed.put_u8(VERSION);
        checksummed.put_u32_be(crc32(&bytes[PREFIX_BYTES..]));
        checksummed.extend_from_slice(&bytes[PREFIX_BYTES..]);
        if let Ok(decoded) = Message::decode(&checksummed) {
            let mut reencoded = Vec::new();
            decoded.encode(&mut reencoded);
            prop_assert_eq!(Message::decode(&reencoded), Ok(decoded));
        }
    }
}

fn decode_error(change: impl FnOnce(&mut Message)) -> MessageError {
    let digest = |host| GossipDigest {
        host: HostId::from_u128(host),
        generation: Generation(5),
        version: 6,
    };
    let window = DigestWindow { start: HostId::from_u128(1), end: HostId::from_u128(9) };
    let mut message = Message {
        cluster_name: "c".into(),
        cluster_id: None,
        host: HostId::from_u128(1),
        generation: Generation(5),
        exchange_id: 1,
        shadow: false,
        body: Body::Syn { window, digests: [digest(1), digest(2)].into() },
    };
    let decode = |message: &Message| {
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        Message::decode(&bytes)
    };
    assert_eq!(decode(&message).as_ref(), Ok(&message));
    change(&mut message);
    decode(&message).unwrap_err()
}

#[test]
fn malformed_message_errors_name_the_field() {
    let valid_delta = || EndpointDelta {
        host: HostId::from_u128(1),
        generation: Generation(1),
        base_version: 3,
        heartbeat: 4,
        entries: vec![VersionedValue { version: 5, key: StateKey::LOAD, value: [0; 8].into() }],
    };
    let ack2 = |deltas| move |message: &mut Message| message.body = Body::Ack2 { deltas };
    type Change = Box<dyn FnOnce(&mut Message)>;
    let cases: Vec<(&str, Change)> = vec![
        ("invalid cluster name", Box::new(|m| m.cluster_name = "".into())),
        ("invalid sender generation", Box::new(|m| m.generation = Generation::REMOVED)),
        (
            "invalid digest order",
            Box::new(|m| {
                let Body::Syn { digests, .. } = &mut m.body else { return };
                *digests = digests.iter().rev().copied().collect();
            }),
        ),
        (
            "invalid digest order",
            Box::new(|m| {
                let Body::Syn { window, .. } = &mut m.body else { return };
                window.end = HostId::from_u128(2);
            }),
        ),
        (
            "empty delta",
            Box::new(ack2(vec![EndpointDelta { heartbeat: 0, entries: vec![], ..valid_delta() }])),
        ),
        (
            "duplicate version",
            Box::new(ack2(vec![EndpointDelta { heartbeat: 5, ..valid_delta() }])),
        ),
        (
            "invalid generation",
            Box::new(ack2(vec![EndpointDelta {
                generation: Generation(1 << 50),
                ..valid_delta()
            }])),
        ),
        (
            "invalid version",
            Box::new(ack2(vec![EndpointDelta { heartbeat: 1 << 49, ..valid_delta() }])),
        ),
        (
            "invalid key",
            Box::new(ack2(vec![{
                let mut delta = valid_delta();
                delta.entries.push(VersionedValue { version: 8, ..delta.entries[0].clone() });
                delta
            }])),
        ),
    ];
    for (expected, change) in cases {
        let error = decode_error(change).to_string();
        assert!(error.contains(expected), "{expected}: {error}");
    }
}

#[test]
fn oversized_count_and_message_are_rejected() {
    let message = Message {
        cluster_name: "c".into(),
        cluster_id: None,
        host: HostId::from_u128(1),
        generation: Generation(5),
        exchange_id: 1,
        shadow: false,
        body: Body::Ack2 { deltas: Vec::new() },
    };
    let mut bytes = Vec::new();
    message.encode(&mut bytes);
    bytes.pop();
    bytes.put_varint(u64::MAX);
    let crc = crc32(&bytes[PREFIX_BYTES..]);
    let mut checksummed = bytes[..3].to_vec();
    checksummed.put_u32_be(crc);
    checksummed.extend_from_slice(&bytes[PREFIX_BYTES..]);
    let error = Message::decode(&checksummed).unwrap_err();
    assert!(matches!(error, MessageError::Malformed { field: "count", .. }), "{error}");
    assert_eq!(
        Message::decode(&vec![0; MESSAGE_BYTES_MAX + 1]),
        Err(MessageError::TooLong(MESSAGE_BYTES_MAX + 1))
    );
}

/// Parses the hex dump in the format document, checking each line against its annotation.
fn hex_dump() -> Vec<u8> {
    let (_, rest) = EXAMPLE.split_once("```hex\n").unwrap();
    let (hex_dump, _) = rest.split_once("```").unwrap();
    let mut message_bytes = Vec::new();
    for line in hex_dump.lines() {
        let mut columns = line.split('|').map(str::trim);
        let (hex, field) = (columns.next().unwrap(), columns.next().expect(line));
        let bytes: Vec<u8> =
            hex.split(' ').map(|byte| u8::from_str_radix(byte, 16).expect(line)).collect();
        let (name, value) = field.split_once(" = ").expect(line);
        let mut reader = Reader::new(&bytes);
        let actual = match name.split(' ').next().unwrap() {
            "u8" => i64::from(reader.u8().unwrap()),
            "u32_be" => i64::from(reader.u32_be().unwrap()),
            "varint" => reader.varint().unwrap() as i64,
            "zigzag" => reader.zigzag().unwrap(),
            "bytes" => {
                let text = format!("\"{}\"", bytes.escape_ascii());
                let id: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
                assert!(value == text || value.replace('-', "") == id, "{line}");
                message_bytes.extend_from_slice(&bytes);
                continue;
            }
            other => panic!("unknown type {other}: {line}"),
        };
        assert!(reader.is_empty(), "trailing bytes: {line}");
        let expected = match value.strip_prefix("0x") {
            Some(hex) => i64::from_str_radix(hex, 16),
            None => value.parse(),
        };
        assert_eq!(Ok(actual), expected, "{line}");
        message_bytes.extend_from_slice(&bytes);
    }
    message_bytes
}

#[test]
fn format_document_example_matches_codec() {
    let host = HostId::from_u128(0x0123_4567_89ab_4def_8011_2233_4455_6677);
    let other_host = HostId::from_u128(0x7654_3210_fedc_4ba9_8877_6655_4433_2211);
    let message = Message {
        cluster_name: "helenus".into(),
        cluster_id: Some(ClusterId::from_u128(0xc1c1_c1c1_c1c1_4c1c_8c1c_c1c1_c1c1_c1c1)),
        host,
        generation: Generation(1_795_000_000),
        exchange_id: 300,
        shadow: false,
        body: Body::Ack {
            requests: vec![GossipDigest {
                host: other_host,
                generation: Generation(1_794_999_990),
                version: 41,
            }],
            deltas: vec![EndpointDelta {
                host,
                generation: Generation(1_795_000_000),
                base_version: 7,
                heartbeat: 200,
                entries: vec![
                    VersionedValue { version: 9, key: StateKey::STATUS, value: [2].into() },
                    VersionedValue { version: 12, key: StateKey::RACK, value: b"r1"[..].into() },
                ],
            }],
            complete: true,
        },
    };
    let mut bytes = Vec::new();
    message.encode(&mut bytes);
    let hex: Vec<String> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex_dump(), bytes, "{}", hex.join(" "));
    assert_eq!(Message::decode(&hex_dump()), Ok(message));
}
