//! Identifiers: host ids, cluster ids and generations.

use std::fmt;

use minicbor::{Decode, Encode};

macro_rules! uuid_newtype {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        ///
        /// Ids are ordered by their bytes and displayed as hyphenated UUIDs.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
        #[cbor(transparent)]
        pub struct $name(#[cbor(with = "minicbor::bytes")] pub [u8; 16]);

        impl $name {
            /// The all-zero id, which encodes an absent id on disk and on the wire.
            pub const NIL: $name = $name([0; 16]);

            /// Returns the id whose bytes are `value` in big-endian order.
            pub const fn from_u128(value: u128) -> $name {
                $name(value.to_be_bytes())
            }

            /// Returns the bytes of the id as a big-endian integer.
            pub const fn as_u128(self) -> u128 {
                u128::from_be_bytes(self.0)
            }

            /// Returns `None` for [`NIL`](Self::NIL), and the id otherwise.
            pub fn non_nil(self) -> Option<$name> {
                (self != $name::NIL).then_some(self)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt_uuid(self.as_u128(), f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt_uuid(self.as_u128(), f)
            }
        }
    };
}

uuid_newtype! {
    /// A node's host id: a UUID that is permanently assigned to its data directory.
    HostId
}

uuid_newtype! {
    /// A cluster's id: a UUID generated at cluster initialization.
    ClusterId
}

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

fn fmt_uuid(id: u128, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let a = id >> 96;
    let b = (id >> 80) & 0xffff;
    let c = (id >> 64) & 0xffff;
    let d = (id >> 48) & 0xffff;
    let e = id & 0xffff_ffff_ffff;
    write!(f, "{a:08x}-{b:04x}-{c:04x}-{d:04x}-{e:012x}")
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
        let id = HostId::from_u128(0x0123_4567_89ab_cdef_0011_2233_4455_6677);
        assert_eq!(id.to_string(), "01234567-89ab-cdef-0011-223344556677");
    }

    #[test]
    fn removed_generation_exceeds_all_real_ones() {
        assert!(Generation::REMOVED > Generation::MAX);
        assert!(Generation::REMOVED.is_valid() && !Generation(1 << 50).is_valid());
    }
}
