//! Identifiers: host ids, cluster ids and generations.

use std::fmt;

/// A node's host id: a UUID that is permanently assigned to its data directory.
///
/// Host ids are ordered by their bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostId(pub u128);

/// A cluster's id: a UUID generated at cluster initialization. Never zero.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ClusterId(pub u128);

/// A number that increases on every start of a node. By convention it is the start time in seconds
/// since the Unix epoch, or the previous generation plus one if that is higher.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Generation(pub u64);

impl Generation {
    /// The generation of a removed node. It exceeds every real generation, so stale gossip cannot
    /// resurrect the node. All nodes that remove a node produce the same state.
    pub const REMOVED: Generation = Generation(1 << 62);
    /// The highest real generation.
    pub const MAX: Generation = Generation((1 << 48) - 1);

    /// Returns whether this generation may appear in a message.
    pub(crate) fn is_valid(self) -> bool {
        self <= Generation::MAX || self == Generation::REMOVED
    }
}

fn hyphenated(id: u128, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let (a, b, c) = (id >> 96, (id >> 80) & 0xffff, (id >> 64) & 0xffff);
    let (d, e) = ((id >> 48) & 0xffff, id & 0xffff_ffff_ffff);
    write!(f, "{a:08x}-{b:04x}-{c:04x}-{d:04x}-{e:012x}")
}

impl fmt::Display for HostId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        hyphenated(self.0, f)
    }
}

impl fmt::Debug for HostId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        hyphenated(self.0, f)
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        hyphenated(self.0, f)
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        hyphenated(self.0, f)
    }
}

impl fmt::Display for Generation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Generation::REMOVED => f.write_str("removed"),
            Generation(number) => write!(f, "{number}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_display_as_uuids() {
        let id = HostId(0x0123_4567_89ab_cdef_0011_2233_4455_6677);
        assert_eq!(id.to_string(), "01234567-89ab-cdef-0011-223344556677");
    }

    #[test]
    fn removed_generation_exceeds_all_real_ones() {
        assert!(Generation::REMOVED > Generation::MAX);
        assert!(Generation::REMOVED.is_valid() && !Generation(1 << 50).is_valid());
    }
}
