//! Node identity and handshake validation.

use std::net::SocketAddr;

use helenus_gossip::{ClusterId, HostId};

use super::error::{RejectReason, Rejection};
use super::handshake::{Hello, Welcome};
use super::verb::Channel;

/// The range of internode protocol versions that this release supports.
pub const SUPPORTED_VERSIONS: VersionRange = VersionRange { lowest: 1, highest: 1 };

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
    fn common(self, other: VersionRange) -> Option<u8> {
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

/// Validates a peer's `hello`. Host id conflicts with other live nodes are checked by the registry.
pub(super) fn validate_hello(
    identity: &NodeIdentity,
    instance: u64,
    lz4: bool,
    hello: &Hello,
) -> Result<Welcome, Rejection> {
    let theirs = hello.versions;
    let Some(version) = SUPPORTED_VERSIONS.common(theirs) else {
        let (older, newer) = if theirs.lowest > SUPPORTED_VERSIONS.highest {
            ("this node", "the peer")
        } else {
            ("the peer", "this node")
        };
        return Err(Rejection::new(
            RejectReason::VersionMismatch,
            format!(
                "peer supports internode protocol versions {} to {}, this node {} to {}: \
                 {newer} is too many releases ahead; upgrade {older} first",
                theirs.lowest,
                theirs.highest,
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
    if let (Some(theirs), Some(ours)) = (hello.identity.cluster_id, identity.cluster_id)
        && theirs != ours
    {
        return Err(Rejection::new(
            RejectReason::ClusterMismatch,
            format!(
                "peer belongs to cluster {}, this node to {}: remove the address from the \
                 seed list",
                theirs, ours
            ),
        ));
    }
    if let Some(expected) = hello.expected
        && expected != identity.host_id
    {
        return Err(Rejection::new(
            RejectReason::HostIdMismatch,
            format!(
                "expected host {} but found {} at this address: gossip will report a \
                 reassigned address; if this persists, check the internode addresses of \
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
    Ok(Welcome { version, identity: *identity, instance, lz4: lz4 && hello.lz4 })
}

/// Validates the acceptor's `welcome`, repeating its checks instead of trusting them.
pub(super) fn validate_welcome(hello: &Hello, welcome: &Welcome) -> Result<(), Rejection> {
    let versions = VersionRange { lowest: welcome.version, highest: welcome.version };
    let as_hello = Hello {
        versions,
        identity: welcome.identity,
        instance: welcome.instance,
        expected: None,
        channel: hello.channel,
        lz4: welcome.lz4,
    };
    validate_hello(&hello.identity, hello.instance, hello.lz4, &as_hello)?;
    match hello.expected {
        Some(expected) if expected != welcome.identity.host_id => Err(Rejection::new(
            RejectReason::HostIdMismatch,
            format!("expected host {} but connected to {}", expected, welcome.identity.host_id),
        )),
        _ => Ok(()),
    }
}

pub(super) fn duplicate_host_id(host_id: HostId) -> Rejection {
    Rejection::new(
        RejectReason::ClonedHostId,
        format!(
            "two nodes have the host id {}: a data directory was copied; stop one of them \
             and restart it with an empty directory",
            host_id
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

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
            expected: None,
            channel: 1,
            lz4: true,
        }
    }

    #[test]
    fn hello_validation_checks_cluster_and_host_id() {
        let local = identity(1, Some(9));
        let reason =
            |hello: &Hello| validate_hello(&local, 7, true, hello).map_err(|r| r.reason.unwrap());
        assert_eq!(reason(&hello(2, Some(9))).map(|w| w.lz4), Ok(true));
        assert!(reason(&hello(2, None)).is_ok());
        assert_eq!(reason(&hello(2, Some(8))).unwrap_err(), RejectReason::ClusterMismatch);
        assert_eq!(reason(&hello(1, Some(9))).unwrap_err(), RejectReason::ClonedHostId);
        assert_eq!(
            reason(&Hello { instance: 7, ..hello(1, None) }),
            Err(RejectReason::SelfConnection)
        );
        let targeted = Hello { expected: Some(HostId([3; 16])), ..hello(2, None) };
        assert_eq!(reason(&targeted), Err(RejectReason::HostIdMismatch));
        let targeted = Hello { expected: Some(HostId([1; 16])), ..hello(2, None) };
        assert!(reason(&targeted).is_ok());
        assert_eq!(
            reason(&Hello { channel: 9, ..hello(2, None) }),
            Err(RejectReason::UnknownChannel)
        );
    }

    #[test]
    fn negotiates_highest_common_version() {
        let versions = |lowest, highest| VersionRange { lowest, highest };
        assert_eq!(versions(1, 3).common(versions(2, 5)), Some(3));
        assert_eq!(versions(4, 4).common(versions(2, 5)), Some(4));
        assert_eq!(versions(1, 3).common(versions(4, 5)), None);
        let newer = Hello { versions: versions(2, 4), ..hello(2, None) };
        let rejection = validate_hello(&identity(1, None), 7, true, &newer).unwrap_err();
        assert_eq!(rejection.reason, Some(RejectReason::VersionMismatch));
        assert!(rejection.text.contains("2 to 4") && rejection.text.contains("upgrade this node"));
    }

    #[test]
    fn initiator_validates_welcome() {
        let sent_hello = Hello { expected: Some(HostId([2; 16])), ..hello(1, Some(9)) };
        let welcome_from = |id, cluster| Welcome {
            version: 1,
            identity: identity(id, cluster),
            instance: 6,
            lz4: true,
        };
        let reason = |welcome: &Welcome| {
            validate_welcome(&sent_hello, welcome).map_err(|r| r.reason.unwrap())
        };
        assert_eq!(reason(&welcome_from(2, Some(9))), Ok(()));
        assert_eq!(reason(&welcome_from(2, Some(8))), Err(RejectReason::ClusterMismatch));
        assert_eq!(reason(&welcome_from(3, Some(9))), Err(RejectReason::HostIdMismatch));
        assert_eq!(reason(&welcome_from(1, Some(9))), Err(RejectReason::ClonedHostId));
        assert_eq!(
            reason(&Welcome { version: 2, ..welcome_from(2, None) }),
            Err(RejectReason::VersionMismatch)
        );
    }
}
