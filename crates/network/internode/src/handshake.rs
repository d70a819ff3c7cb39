//! Connection handshake: exchanges node identities and negotiates the protocol version.
//!
//! ```text
//! "HMNN" | u8 kind | u16_be length | content | u32_be CRC-32 of preceding bytes
//! kind     1 HELLO, 2 WELCOME, 3 REJECTED, 4 CHALLENGE, 5 PROOF
//!
//! HELLO    u8 lowest, u8 highest version | identity | u8 flags: 01 LZ4, 02 nonce, 04 Zstd
//!          | u8 channel | 16 bytes expected host id, zero for any
//!          | u32_be CRC-32 of the cluster name, omitted if zero and last
//!          | 32 bytes nonce, with flag 02 only
//! WELCOME  u8 negotiated version | identity | u8 flags: 01 LZ4, 04 Zstd may be used
//! REJECTED u8 reason | u64_be epoch, for reason 11 only | text: the rest, UTF-8, at most 1024 bytes
//! CHALLENGE 32 bytes nonce
//! PROOF    u8 count | 32 bytes HMAC-SHA256 each | the rest: the acceptor's WELCOME or REJECTED
//! identity 16 bytes cluster id, zero for none | 16 bytes host id | u64_be instance
//!          | u32_be feature level | u8 4 or 6 | 4 or 16 bytes IP address | u16_be port
//! ```
//!
//! The initiator sends HELLO and waits. Frames in the negotiated version follow a WELCOME; nothing
//! follows a REJECTED. The layout is the same in all versions: newer ones append to HELLO and
//! WELCOME, and readers ignore unknown trailing bytes and flags. The instance id is chosen randomly
//! at startup and distinguishes a node from a clone of its data directory.
//! `authentication.rs` describes CHALLENGE and PROOF.
#![cfg_attr(not(test), deny(clippy::indexing_slicing, clippy::unwrap_used, clippy::expect_used))]

use std::net::SocketAddr;

use bytes::{Buf, BytesMut};
use helenus_gossip::state::{put_address, read_address};
use helenus_gossip::{ClusterId, HostId};
use helenus_platform::checksum::crc32;
use helenus_platform::codec::{CodecError, Put, Reader};

use super::compression::Codecs;
use super::error::{RejectReason, Rejection};
use super::verb::Channel;

const MAGIC: &[u8; 4] = b"HMNN";
const HELLO: u8 = 1;
const WELCOME: u8 = 2;
const REJECTED: u8 = 3;
const CHALLENGE: u8 = 4;
const PROOF: u8 = 5;
const FLAG_LZ4: u8 = 1;
const FLAG_NONCE: u8 = 2;
const FLAG_ZSTD: u8 = 4;
/// Magic, kind and length.
const PREFIX_BYTES: usize = 7;
const CRC_BYTES: usize = 4;
/// Maximum content length: allows for future extensions while bounding untrusted input.
const CONTENT_BYTES_MAX: usize = 2048;
const TEXT_BYTES_MAX: usize = 1024;

/// The range of internode protocol versions that this release supports.
pub const SUPPORTED_VERSIONS: VersionRange = VersionRange { lowest: 4, highest: 4 };

/// An inclusive range of protocol versions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VersionRange {
    /// The lowest supported version.
    pub lowest: u8,
    /// The highest supported version.
    pub highest: u8,
}

impl VersionRange {
    /// Returns the highest version in both ranges.
    fn highest_common(self, other: VersionRange) -> Option<u8> {
        let highest = self.highest.min(other.highest);
        (highest >= self.lowest.max(other.lowest)).then_some(highest)
    }
}

/// The identity that a node presents in the handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeIdentity {
    /// The cluster id; `None` until the node has initialized or joined a cluster.
    pub cluster_id: Option<ClusterId>,
    /// The node's permanent id.
    pub host_id: HostId,
    /// The advertised internode address.
    pub address: SocketAddr,
    /// The highest feature level that the node supports.
    pub feature_level: u32,
}

/// The initiator's handshake message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hello {
    /// Supported protocol versions.
    pub versions: VersionRange,
    /// The initiator's identity.
    pub identity: NodeIdentity,
    /// Random id chosen at startup.
    pub instance: u64,
    /// The expected host id of the acceptor, if known.
    pub expected_host_id: Option<HostId>,
    /// The [`Channel`] code.
    pub channel: u8,
    /// The codecs that the initiator offers.
    pub codecs: Codecs,
    /// The CRC-32 of the initiator's cluster name.
    pub cluster_name_crc: u32,
    /// A random challenge, if the initiator has a cluster secret and the connection has no TLS.
    pub nonce: Option<[u8; 32]>,
}

/// The response to an accepted HELLO.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Welcome {
    /// The negotiated protocol version.
    pub version: u8,
    /// The acceptor's identity.
    pub identity: NodeIdentity,
    /// Random id chosen at startup.
    pub instance: u64,
    /// The codecs with which frames may be compressed.
    pub codecs: Codecs,
}

/// A handshake message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Handshake {
    /// Sent by the initiator.
    Hello(Hello),
    /// Sent by the acceptor on success.
    Welcome(Welcome),
    /// Sent by the acceptor on rejection.
    Rejected(Rejection),
    /// The acceptor's nonce, sent in response to a HELLO that has one.
    Challenge([u8; 32]),
    /// Sent by each side after a CHALLENGE, first by the initiator.
    Proof {
        /// One HMAC of the handshake for each of the sender's secrets.
        tags: Vec<[u8; 32]>,
        /// The acceptor's encoded WELCOME or REJECTED. Empty in the initiator's proof.
        response: Vec<u8>,
    },
}

impl Handshake {
    /// Appends the encoded message to `out`.
    pub fn encode(&self, out: &mut BytesMut) {
        let mut content = Vec::new();
        let kind = match self {
            Handshake::Hello(hello) => {
                content.put_u8(hello.versions.lowest);
                content.put_u8(hello.versions.highest);
                put_identity(&mut content, &hello.identity, hello.instance);
                let nonce_flag = if hello.nonce.is_some() { FLAG_NONCE } else { 0 };
                content.put_u8(codec_flags(hello.codecs) | nonce_flag);
                content.put_u8(hello.channel);
                content.put_bytes(&hello.expected_host_id.unwrap_or(HostId::NIL).0);
                if hello.cluster_name_crc != 0 || hello.nonce.is_some() {
                    content.put_u32_be(hello.cluster_name_crc);
                }
                if let Some(nonce) = &hello.nonce {
                    content.put_bytes(nonce);
                }
                HELLO
            }
            Handshake::Welcome(welcome) => {
                content.put_u8(welcome.version);
                put_identity(&mut content, &welcome.identity, welcome.instance);
                content.put_u8(codec_flags(welcome.codecs));
                WELCOME
            }
            Handshake::Rejected(rejection) => {
                content.put_u8(rejection.reason.map_or(0, |reason| reason as u8));
                if rejection.reason == Some(RejectReason::Fenced) {
                    content.put_u64_be(rejection.epoch);
                }
                let text_len = rejection.text.floor_char_boundary(TEXT_BYTES_MAX);
                content.put_bytes(rejection.text.get(..text_len).unwrap_or_default().as_bytes());
                REJECTED
            }
            Handshake::Challenge(nonce) => {
                content.put_bytes(nonce);
                CHALLENGE
            }
            Handshake::Proof { tags, response } => {
                content.put_u8(tags.len() as u8);
                content.put_bytes(tags.as_flattened());
                content.put_bytes(response);
                PROOF
            }
        };
        let mut encoded = MAGIC.to_vec();
        encoded.put_u8(kind);
        encoded.put_u16_be(content.len() as u16);
        encoded.put_bytes(&content);
        encoded.put_u32_be(crc32(&encoded));
        out.put_bytes(&encoded);
    }

    /// Consumes a handshake message from `input`, or returns `None` if it is incomplete.
    ///
    /// # Errors
    ///
    /// Returns the offset of the first invalid byte. Invalid input may be detected before the
    /// message is complete.
    pub fn decode(input: &mut BytesMut) -> Result<Option<Handshake>, CodecError> {
        let matched_len = MAGIC.iter().zip(input.iter()).take_while(|(a, b)| a == b).count();
        if matched_len < MAGIC.len().min(input.len()) {
            return Err(CodecError { offset: matched_len, expected: "HMNN" });
        }
        let Some(prefix) = input.get(..PREFIX_BYTES) else { return Ok(None) };
        let mut reader = Reader::new(prefix);
        reader.skip(MAGIC.len())?;
        let kind = reader.u8()?;
        let length = usize::from(reader.u16_be()?);
        if length > CONTENT_BYTES_MAX {
            return Err(reader.error("a valid handshake length"));
        }
        let end = PREFIX_BYTES + length;
        let Some(crc_bytes) = input.get(end..end + CRC_BYTES) else { return Ok(None) };
        let encoded = input.get(..end).unwrap_or_default();
        if Reader::new(crc_bytes).u32_be()? != crc32(encoded) {
            return Err(CodecError { offset: end, expected: "a matching handshake checksum" });
        }
        let handshake = parse(kind, encoded.get(PREFIX_BYTES..).unwrap_or_default());
        input.advance(end + CRC_BYTES);
        handshake.map(Some)
    }
}

fn codec_flags(codecs: Codecs) -> u8 {
    (u8::from(codecs.lz4) * FLAG_LZ4) | (u8::from(codecs.zstd) * FLAG_ZSTD)
}

fn parse_codecs(flags: u8) -> Codecs {
    Codecs { lz4: flags & FLAG_LZ4 != 0, zstd: flags & FLAG_ZSTD != 0 }
}

fn put_identity(out: &mut Vec<u8>, identity: &NodeIdentity, instance: u64) {
    out.put_bytes(&identity.cluster_id.unwrap_or(ClusterId::NIL).0);
    out.put_bytes(&identity.host_id.0);
    out.put_u64_be(instance);
    out.put_u32_be(identity.feature_level);
    put_address(out, identity.address);
}

/// Reads a host id, which must be nonzero.
pub(super) fn read_host_id(reader: &mut Reader<'_>) -> Result<HostId, CodecError> {
    HostId(reader.array()?).non_nil().ok_or_else(|| reader.error("a host id"))
}

fn read_identity(reader: &mut Reader<'_>) -> Result<(NodeIdentity, u64), CodecError> {
    let cluster_id = ClusterId(reader.array()?).non_nil();
    let host_id = read_host_id(reader)?;
    let instance = reader.u64_be()?;
    let feature_level = reader.u32_be()?;
    let address = read_address(reader)?;
    Ok((NodeIdentity { cluster_id, host_id, address, feature_level }, instance))
}

fn parse(kind: u8, content: &[u8]) -> Result<Handshake, CodecError> {
    let mut reader = Reader::new(content);
    match kind {
        HELLO => {
            let versions = VersionRange { lowest: reader.u8()?, highest: reader.u8()? };
            let (identity, instance) = read_identity(&mut reader)?;
            let flags = reader.u8()?;
            let channel = reader.u8()?;
            let expected = HostId(reader.array()?).non_nil();
            let cluster_name_crc = reader.u32_be().unwrap_or(0);
            let nonce = if flags & FLAG_NONCE == 0 { None } else { Some(reader.array()?) };
            Ok(Handshake::Hello(Hello {
                versions,
                identity,
                instance,
                expected_host_id: expected,
                channel,
                codecs: parse_codecs(flags),
                cluster_name_crc,
                nonce,
            }))
        }
        WELCOME => {
            let version = reader.u8()?;
            let (identity, instance) = read_identity(&mut reader)?;
            let codecs = parse_codecs(reader.u8()?);
            Ok(Handshake::Welcome(Welcome { version, identity, instance, codecs }))
        }
        REJECTED => {
            let reason = RejectReason::from_code(reader.u8()?);
            let epoch = if reason == Some(RejectReason::Fenced) { reader.u64_be()? } else { 0 };
            let text = reader.rest();
            if text.len() > TEXT_BYTES_MAX {
                return Err(reader.error("a valid rejection message"));
            }
            let text = std::str::from_utf8(text).map_err(|_| reader.error("UTF-8"))?;
            // The text is logged, so strip control characters to prevent log injection.
            let text = text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
            Ok(Handshake::Rejected(Rejection { reason, text, epoch }))
        }
        CHALLENGE => Ok(Handshake::Challenge(reader.array()?)),
        PROOF => {
            let mut tags = Vec::new();
            for _ in 0..reader.u8()? {
                tags.push(reader.array()?);
            }
            Ok(Handshake::Proof { tags, response: reader.rest().to_vec() })
        }
        _ => Err(reader.error("a known handshake kind")),
    }
}

/// Validates a peer's `hello`. Host id conflicts with other live nodes are checked by the registry.
pub(super) fn validate_hello(
    identity: &NodeIdentity,
    instance: u64,
    codecs: Codecs,
    hello: &Hello,
) -> Result<Welcome, Rejection> {
    let peer_versions = hello.versions;
    let Some(version) = SUPPORTED_VERSIONS.highest_common(peer_versions) else {
        // Both nodes log this text, so it names them by their part in the connection.
        let is_peer_newer = peer_versions.lowest > SUPPORTED_VERSIONS.highest;
        let older = if is_peer_newer { "accepting" } else { "connecting" };
        return Err(Rejection::new(
            RejectReason::VersionMismatch,
            format!(
                "the connecting node supports internode protocol versions {} to {}, the accepting \
                 node {} to {}: upgrade the {older} node first",
                peer_versions.lowest,
                peer_versions.highest,
                SUPPORTED_VERSIONS.lowest,
                SUPPORTED_VERSIONS.highest
            ),
        ));
    };
    if hello.identity.host_id == identity.host_id {
        return Err(if hello.instance == instance {
            Rejection::new(RejectReason::SelfConnection, "the node connected to its own address")
        } else {
            duplicate_host_id(identity.host_id)
        });
    }
    if let (Some(peer_cluster_id), Some(local_cluster_id)) =
        (hello.identity.cluster_id, identity.cluster_id)
        && peer_cluster_id != local_cluster_id
    {
        return Err(Rejection::new(
            RejectReason::ClusterMismatch,
            format!(
                "peer belongs to cluster {}, this node to {}: remove the address from the \
                 seed list",
                peer_cluster_id, local_cluster_id
            ),
        ));
    }
    if let Some(expected) = hello.expected_host_id
        && expected != identity.host_id
    {
        return Err(Rejection::new(
            RejectReason::HostIdMismatch,
            format!(
                "expected host {} but found {} at this address: if the address was \
                 reassigned, gossip will propagate the change; otherwise check the \
                 internode addresses of \
                 both nodes",
                expected, identity.host_id
            ),
        ));
    }
    if Channel::from_code(hello.channel).is_none() {
        return Err(Rejection::new(
            RejectReason::UnknownChannel,
            format!("unknown channel {}", hello.channel),
        ));
    }
    Ok(Welcome { version, identity: *identity, instance, codecs: codecs.common(hello.codecs) })
}

/// Validates the acceptor's `welcome`, repeating its checks instead of trusting them.
pub(super) fn validate_welcome(hello: &Hello, welcome: &Welcome) -> Result<(), Rejection> {
    let versions = VersionRange { lowest: welcome.version, highest: welcome.version };
    let as_hello = Hello {
        versions,
        identity: welcome.identity,
        instance: welcome.instance,
        expected_host_id: None,
        channel: hello.channel,
        codecs: welcome.codecs,
        cluster_name_crc: 0,
        nonce: None,
    };
    validate_hello(&hello.identity, hello.instance, hello.codecs, &as_hello)?;
    match hello.expected_host_id {
        Some(expected) if expected != welcome.identity.host_id => Err(Rejection::new(
            RejectReason::HostIdMismatch,
            format!("expected host {} but connected to {}", expected, welcome.identity.host_id),
        )),
        _ => Ok(()),
    }
}

pub(super) fn duplicate_host_id(host_id: HostId) -> Rejection {
    Rejection::new(
        RejectReason::DuplicateHostId,
        format!(
            "two nodes have the host id {}: a data directory was copied; stop the copy, \
             and move its data directory aside before you restart it",
            host_id
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compression::tests::ALL_CODECS;

    fn identity_at(address: &str) -> NodeIdentity {
        NodeIdentity {
            cluster_id: Some(ClusterId([7; 16])),
            host_id: HostId([1; 16]),
            address: address.parse().unwrap(),
            feature_level: 3,
        }
    }

    fn samples() -> Vec<Handshake> {
        let versions = VersionRange { lowest: 1, highest: 4 };
        let hello = Hello {
            versions,
            identity: identity_at("10.0.0.1:7000"),
            instance: 99,
            expected_host_id: Some(HostId([2; 16])),
            channel: 200,
            cluster_name_crc: 7,
            nonce: None,
            codecs: ALL_CODECS,
        };
        let unjoined = NodeIdentity { cluster_id: None, ..identity_at("[2001:db8::1]:7001") };
        vec![
            Handshake::Hello(hello),
            Handshake::Hello(Hello {
                identity: unjoined,
                expected_host_id: None,
                codecs: Codecs::default(),
                ..hello
            }),
            Handshake::Welcome(Welcome {
                version: 1,
                identity: unjoined,
                instance: 5,
                codecs: ALL_CODECS,
            }),
            Handshake::Rejected(Rejection::new(RejectReason::ClusterMismatch, "wrong cluster")),
            Handshake::Hello(Hello { cluster_name_crc: 0, nonce: Some([3; 32]), ..hello }),
            Handshake::Challenge([4; 32]),
            Handshake::Proof { tags: vec![[5; 32], [6; 32]], response: b"response".to_vec() },
        ]
    }

    #[test]
    fn round_trips_byte_by_byte() {
        for handshake in samples() {
            let mut encoded = BytesMut::new();
            handshake.encode(&mut encoded);
            encoded.put_bytes(b"frames");
            let mut input = BytesMut::new();
            let mut decoded = None;
            for byte in &encoded {
                input.put_u8(*byte);
                if decoded.is_none() {
                    decoded = Handshake::decode(&mut input).unwrap();
                }
            }
            assert_eq!(decoded, Some(handshake));
            assert_eq!(&input[..], b"frames");
        }
    }

    #[test]
    fn detects_bit_flips() {
        for handshake in samples() {
            let mut encoded = BytesMut::new();
            handshake.encode(&mut encoded);
            for bit in 0..encoded.len() * 8 {
                let mut corrupted = encoded.clone();
                corrupted[bit / 8] ^= 1 << (bit % 8);
                // A corrupted length may make the decoder wait for more input.
                let decoded = Handshake::decode(&mut corrupted);
                assert!(!matches!(decoded, Ok(Some(_))), "bit {bit}: {decoded:?}");
            }
        }
    }

    #[test]
    fn rejects_other_protocols_early() {
        for garbage in [&b"GET / HTTP/1.1\r\n"[..], b"\x04\x00\x00\x00\x05", b"HMNX", b"\x16\x03"] {
            assert!(Handshake::decode(&mut BytesMut::from(garbage)).is_err(), "{garbage:?}");
        }
        assert_eq!(Handshake::decode(&mut BytesMut::from(&b"HMN"[..])), Ok(None));
        let mut long = BytesMut::from(&b"HMNN\x01\xff\xff"[..]);
        assert!(Handshake::decode(&mut long).is_err());
    }

    #[test]
    fn ignores_unknown_trailing_fields() {
        let mut encoded = BytesMut::new();
        let [hello, ..] = &samples()[..] else { panic!() };
        hello.encode(&mut encoded);
        let content = &encoded[PREFIX_BYTES..encoded.len() - CRC_BYTES];
        let mut extended_hello = MAGIC.to_vec();
        extended_hello.put_u8(HELLO);
        extended_hello.put_u16_be(content.len() as u16 + 3);
        extended_hello.put_bytes(content);
        extended_hello.put_bytes(b"new");
        extended_hello.put_u32_be(crc32(&extended_hello));
        let decoded = Handshake::decode(&mut BytesMut::from(&extended_hello[..])).unwrap();
        assert_eq!(decoded.as_ref(), Some(hello));
    }

    fn identity(id: u8, cluster: Option<u8>) -> NodeIdentity {
        NodeIdentity {
            cluster_id: cluster.map(|c| ClusterId([c; 16])),
            host_id: HostId([id; 16]),
            address: SocketAddr::from(([10, 0, 0, id], 7000)),
            feature_level: 1,
        }
    }

    fn hello(id: u8, cluster: Option<u8>) -> Hello {
        let identity = identity(id, cluster);
        Hello {
            versions: SUPPORTED_VERSIONS,
            identity,
            instance: 5,
            expected_host_id: None,
            channel: 1,
            codecs: ALL_CODECS,
            cluster_name_crc: 0,
            nonce: None,
        }
    }

    #[test]
    fn hello_validation_checks_cluster_and_host_id() {
        let local = identity(1, Some(9));
        let reason = |hello: &Hello| {
            validate_hello(&local, 7, ALL_CODECS, hello).map_err(|r| r.reason.unwrap())
        };
        assert_eq!(reason(&hello(2, Some(9))).map(|w| w.codecs), Ok(ALL_CODECS));
        assert!(reason(&hello(2, None)).is_ok());
        assert_eq!(reason(&hello(2, Some(8))).unwrap_err(), RejectReason::ClusterMismatch);
        assert_eq!(reason(&hello(1, Some(9))).unwrap_err(), RejectReason::DuplicateHostId);
        assert_eq!(
            reason(&Hello { instance: 7, ..hello(1, None) }),
            Err(RejectReason::SelfConnection)
        );
        let targeted = Hello { expected_host_id: Some(HostId([3; 16])), ..hello(2, None) };
        assert_eq!(reason(&targeted), Err(RejectReason::HostIdMismatch));
        let targeted = Hello { expected_host_id: Some(HostId([1; 16])), ..hello(2, None) };
        assert!(reason(&targeted).is_ok());
        assert_eq!(
            reason(&Hello { channel: 9, ..hello(2, None) }),
            Err(RejectReason::UnknownChannel)
        );
    }

    #[test]
    fn negotiates_highest_common_version() {
        let versions = |lowest, highest| VersionRange { lowest, highest };
        assert_eq!(versions(1, 3).highest_common(versions(2, 5)), Some(3));
        assert_eq!(versions(4, 4).highest_common(versions(2, 5)), Some(4));
        assert_eq!(versions(1, 3).highest_common(versions(4, 5)), None);
        let newer = Hello { versions: versions(98, 99), ..hello(2, None) };
        let rejection = validate_hello(&identity(1, None), 7, ALL_CODECS, &newer).unwrap_err();
        assert_eq!(rejection.reason, Some(RejectReason::VersionMismatch));
        assert!(
            rejection.text.contains("98 to 99") && rejection.text.contains("upgrade the accepting")
        );
        let older = Hello { versions: versions(1, 1), ..hello(2, None) };
        let rejection = validate_hello(&identity(1, None), 7, ALL_CODECS, &older).unwrap_err();
        assert_eq!(rejection.reason, Some(RejectReason::VersionMismatch));
        assert!(
            rejection.text.contains("1 to 1") && rejection.text.contains("upgrade the connecting")
        );
    }

    #[test]
    fn initiator_validates_welcome() {
        let sent_hello = Hello { expected_host_id: Some(HostId([2; 16])), ..hello(1, Some(9)) };
        let welcome_from = |id, cluster| Welcome {
            version: SUPPORTED_VERSIONS.highest,
            identity: identity(id, cluster),
            instance: 6,
            codecs: ALL_CODECS,
        };
        let reason = |welcome: &Welcome| {
            validate_welcome(&sent_hello, welcome).map_err(|r| r.reason.unwrap())
        };
        assert_eq!(reason(&welcome_from(2, Some(9))), Ok(()));
        assert_eq!(reason(&welcome_from(2, Some(8))), Err(RejectReason::ClusterMismatch));
        assert_eq!(reason(&welcome_from(3, Some(9))), Err(RejectReason::HostIdMismatch));
        assert_eq!(reason(&welcome_from(1, Some(9))), Err(RejectReason::DuplicateHostId));
        assert_eq!(
            reason(&Welcome { version: 99, ..welcome_from(2, None) }),
            Err(RejectReason::VersionMismatch)
        );
    }
}
