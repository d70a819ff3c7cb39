//! Gossip digests: the generation and highest known version of each node.

use crate::id::{Generation, HostId};

/// The generation and highest version that the sender knows for one node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GossipDigest {
    /// The node's host id.
    pub host: HostId,
    /// The node's generation.
    pub generation: Generation,
    /// All versions up to this one are known.
    pub version: u64,
}

/// The range of host ids that a digest list covers: from `start` (inclusive) to `end` (exclusive),
/// wrapping around. Equal bounds cover all ids.
///
/// A node in the range without a digest is unknown to the sender.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DigestWindow {
    /// The inclusive start.
    pub start: HostId,
    /// The exclusive end.
    pub end: HostId,
}

impl DigestWindow {
    /// The window that covers all host ids.
    pub const ALL: DigestWindow = DigestWindow { start: HostId::NIL, end: HostId::NIL };

    /// Returns whether the window covers all host ids.
    #[must_use]
    pub fn is_all(&self) -> bool {
        self.start == self.end
    }

    /// Returns whether the window covers `host`.
    #[must_use]
    pub fn contains(&self, host: HostId) -> bool {
        match self.start.cmp(&self.end) {
            std::cmp::Ordering::Less => self.start <= host && host < self.end,
            std::cmp::Ordering::Equal => true,
            std::cmp::Ordering::Greater => self.start <= host || host < self.end,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_wraps_around() {
        let covered_hosts = |start, end| {
            let window =
                DigestWindow { start: HostId::from_u128(start), end: HostId::from_u128(end) };
            (0..6).filter(|host| window.contains(HostId::from_u128(*host))).collect::<Vec<u128>>()
        };
        assert_eq!(covered_hosts(2, 4), [2, 3]);
        assert_eq!(covered_hosts(4, 2), [0, 1, 4, 5]);
        assert_eq!(covered_hosts(3, 3), [0, 1, 2, 3, 4, 5]);
    }
}
