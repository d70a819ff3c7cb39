//! Application states: a node's keyed values, each with the version at which it was set.
//!
//! Each node has one version counter. Setting a value takes the next version and replaces the key's
//! previous value, and the heartbeat takes the next version in every round. The values and
//! heartbeat with versions up to `v` therefore form a well-defined prefix of the node's state, and
//! a peer's copy is always such a prefix.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use helenus_platform::codec::{CodecError, Put, Reader};

use crate::error::Error;

/// The bytes of an application state. The key determines their meaning.
pub type Value = Arc<[u8]>;

/// Maximum length of a value, in bytes.
pub const VALUE_BYTES_MAX: usize = 1024;
/// Maximum number of application states per node.
pub const KEYS_MAX: usize = 32;
/// The highest version. At 1,000 rounds per second it lasts 8,900 years.
pub const VERSION_MAX: u64 = (1 << 48) - 1;

/// The key of an application state. Numbers are never reused, and unknown keys are relayed
/// unchanged.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StateKey(pub u8);

impl StateKey {
    /// A [`Status`]: one byte.
    pub const STATUS: StateKey = StateKey(1);
    /// The internode address.
    pub const ADDRESS: StateKey = StateKey(2);
    /// The client address.
    pub const CLIENT_ADDRESS: StateKey = StateKey(3);
    /// The data center: UTF-8.
    pub const DATA_CENTER: StateKey = StateKey(4);
    /// The rack: UTF-8.
    pub const RACK: StateKey = StateKey(5);
    /// Bytes of data stored: u64, big-endian.
    pub const LOAD: StateKey = StateKey(6);
    /// The latest metadata epoch applied: u64, big-endian.
    pub const METADATA_EPOCH: StateKey = StateKey(7);
    /// The highest feature level supported: u64, big-endian.
    pub const FEATURE_LEVEL: StateKey = StateKey(8);
    /// The release version: UTF-8.
    pub const RELEASE_VERSION: StateKey = StateKey(9);
    /// The node is shutting down: this generation sends no further updates and is marked down
    /// immediately. One byte, 1.
    pub const SHUTDOWN: StateKey = StateKey(10);
    /// The metadata epoch that peers must have applied to serve this node's requests: u64,
    /// big-endian.
    pub const REQUIRED_EPOCH: StateKey = StateKey(11);
    /// The faults that the node has diagnosed in itself, one bit each: u64, big-endian.
    pub const CONDITIONS: StateKey = StateKey(12);
}

impl fmt::Debug for StateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match *self {
            StateKey::STATUS => "status",
            StateKey::ADDRESS => "address",
            StateKey::CLIENT_ADDRESS => "client address",
            StateKey::DATA_CENTER => "data center",
            StateKey::RACK => "rack",
            StateKey::LOAD => "load",
            StateKey::METADATA_EPOCH => "metadata epoch",
            StateKey::FEATURE_LEVEL => "feature level",
            StateKey::RELEASE_VERSION => "release version",
            StateKey::SHUTDOWN => "shutdown",
            StateKey::REQUIRED_EPOCH => "required epoch",
            StateKey::CONDITIONS => "conditions",
            StateKey(other) => return write!(f, "key {other}"),
        };
        f.write_str(name)
    }
}

/// A node's membership status. Liveness is separate: each node determines it locally.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[repr(u8)]
pub enum Status {
    /// Announced but not serving yet.
    Joining = 1,
    /// Serving requests.
    Normal = 2,
    /// Streaming its data to other nodes.
    Leaving = 3,
    /// Permanently left the cluster by decommissioning.
    Left = 4,
    /// Removed by another node while it was down.
    Removed = 5,
}

impl Status {
    /// Returns the status with the given wire number.
    #[must_use]
    pub fn from_number(number: u8) -> Option<Status> {
        Some(match number {
            1 => Status::Joining,
            2 => Status::Normal,
            3 => Status::Leaving,
            4 => Status::Left,
            5 => Status::Removed,
            _ => return None,
        })
    }

    /// Encodes the status as an application state value.
    #[must_use]
    pub fn to_value(self) -> Value {
        Arc::from([self as u8])
    }

    /// Decodes a status. Returns `None` for an unknown status, such as one from a newer release.
    #[must_use]
    pub fn from_value(value: &[u8]) -> Option<Status> {
        match value {
            [number] => Status::from_number(*number),
            _ => None,
        }
    }

    /// Returns whether the node has permanently left or been removed.
    #[must_use]
    pub fn is_departed(self) -> bool {
        matches!(self, Status::Left | Status::Removed)
    }

    /// Returns whether a node may move to this status from `previous`, which is `None` at startup.
    #[must_use]
    pub fn may_follow(self, previous: Option<Status>) -> bool {
        use Status::{Joining, Leaving, Left, Normal, Removed};
        match (previous, self) {
            (_, Removed) => false,
            (None, _) => true,
            (Some(previous), next) if previous == next => true,
            (Some(Joining), next) => matches!(next, Normal | Left),
            (Some(Normal), next) => next == Leaving,
            // A failed decommission returns to `Normal`.
            (Some(Leaving), next) => matches!(next, Normal | Left),
            (Some(Left | Removed), _) => false,
        }
    }
}

/// Encodes an address: u8 4 or 6, the IP address bytes, and a big-endian u16 port.
#[must_use]
pub fn encode_address(address: SocketAddr) -> Value {
    let mut bytes = Vec::with_capacity(19);
    put_address(&mut bytes, address);
    Arc::from(bytes)
}

/// Appends `u8 4 or 6 | the IP address | u16_be port`.
pub fn put_address(out: &mut impl Put, address: SocketAddr) {
    match address.ip() {
        IpAddr::V4(ip) => {
            out.put_u8(4);
            out.put_bytes(&ip.octets());
        }
        IpAddr::V6(ip) => {
            out.put_u8(6);
            out.put_bytes(&ip.octets());
        }
    }
    out.put_u16_be(address.port());
}

/// Reads an address written by [`put_address`].
pub fn read_address(reader: &mut Reader<'_>) -> Result<SocketAddr, CodecError> {
    let ip = match reader.u8()? {
        4 => IpAddr::from(reader.array::<4>()?),
        6 => IpAddr::from(reader.array::<16>()?),
        _ => return Err(reader.error("an IP address")),
    };
    Ok(SocketAddr::new(ip, reader.u16_be()?))
}

/// Decodes an address. Returns `None` if it is malformed or not connectable.
#[must_use]
pub fn decode_address(value: &[u8]) -> Option<SocketAddr> {
    let mut reader = Reader::new(value);
    let address = read_address(&mut reader).ok()?;
    let (ip, port) = (address.ip(), address.port());
    let usable = reader.is_empty() && port != 0 && !ip.is_unspecified() && !ip.is_multicast();
    usable.then_some(address)
}

/// Encodes a number as a big-endian value.
#[must_use]
pub fn encode_u64(number: u64) -> Value {
    Arc::from(number.to_be_bytes())
}

/// Decodes a value written by [`encode_u64`].
#[must_use]
pub fn decode_u64(value: &[u8]) -> Option<u64> {
    value.try_into().ok().map(u64::from_be_bytes)
}

/// An application state with its version.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VersionedValue {
    /// The node's version counter when the value was set.
    pub version: u64,
    /// The application state's key.
    pub key: StateKey,
    /// The encoded value.
    pub value: Value,
}

/// A node's application states in ascending version order, one per key.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct ApplicationStates(Vec<VersionedValue>);

impl ApplicationStates {
    /// Returns the entries newer than `version`.
    pub(crate) fn newer_than(&self, version: u64) -> &[VersionedValue] {
        // Usually there are none, so check the newest first.
        match self.0.last() {
            Some(newest) if newest.version > version => {
                let start = self.0.partition_point(|entry| entry.version <= version);
                self.0.get(start..).unwrap_or_default()
            }
            _ => &[],
        }
    }

    pub(crate) fn get(&self, key: StateKey) -> Option<&VersionedValue> {
        self.0.iter().find(|entry| entry.key == key)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &VersionedValue> {
        self.0.iter()
    }

    /// Inserts or replaces the entry for its key. Its version must exceed all existing ones.
    pub(crate) fn set(&mut self, entry: VersionedValue) -> Result<(), Error> {
        debug_assert!(self.0.last().is_none_or(|newest| newest.version < entry.version));
        if entry.value.len() > VALUE_BYTES_MAX {
            return Err(Error::ValueTooLong { key: entry.key, bytes: entry.value.len() });
        }
        let previous_len = self.0.len();
        self.0.retain(|old| old.key != entry.key);
        if self.0.len() == previous_len && previous_len >= KEYS_MAX {
            return Err(Error::TooManyKeys { key: entry.key });
        }
        self.0.push(entry);
        Ok(())
    }

    /// Assigns consecutive versions above `version`, preserving order, and returns the highest.
    pub(crate) fn renumber(&mut self, mut version: u64) -> u64 {
        for entry in &mut self.0 {
            version += 1;
            entry.version = version;
        }
        version
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(version: u64, key: u8) -> VersionedValue {
        VersionedValue { version, key: StateKey(key), value: encode_u64(version) }
    }

    #[test]
    fn entries_are_version_ordered_and_replaced_by_key() {
        let mut entries = ApplicationStates::default();
        for (version, key) in [(1, 1), (2, 2), (3, 3), (7, 1)] {
            entries.set(entry(version, key)).unwrap();
        }
        let versions = |base_version| {
            entries.newer_than(base_version).iter().map(|e| e.version).collect::<Vec<_>>()
        };
        assert_eq!(versions(0), [2, 3, 7]);
        assert_eq!(versions(2), [3, 7]);
        assert_eq!(versions(7), []);
        assert_eq!(entries.get(StateKey(1)).map(|e| e.version), Some(7));
    }

    #[test]
    fn keys_and_values_are_bounded() {
        let mut entries = ApplicationStates::default();
        for key in 1..=KEYS_MAX as u8 {
            entries.set(entry(u64::from(key), key)).unwrap();
        }
        assert!(matches!(
            entries.set(entry(100, 99)),
            Err(Error::TooManyKeys { key: StateKey(99) })
        ));
        entries.set(entry(101, 5)).unwrap();
        let oversized_entry = VersionedValue {
            version: 102,
            key: StateKey(5),
            value: vec![0; VALUE_BYTES_MAX + 1].into(),
        };
        assert!(matches!(entries.set(oversized_entry), Err(Error::ValueTooLong { .. })));
        assert_eq!(entries.get(StateKey(5)).map(|e| e.version), Some(101));
    }

    #[test]
    fn renumber_preserves_order_and_values() {
        let mut entries = ApplicationStates::default();
        entries.set(entry(3, 2)).unwrap();
        entries.set(entry(9, 1)).unwrap();
        assert_eq!(entries.renumber(20), 22);
        assert_eq!(entries.get(StateKey(2)).map(|e| e.version), Some(21));
        assert_eq!(entries.get(StateKey(1)).map(|e| decode_u64(&e.value)), Some(Some(9)));
    }

    #[test]
    fn addresses_round_trip_and_invalid_ones_are_rejected() {
        for text in ["127.0.0.1:7000", "[2001:db8::1]:7001"] {
            let address: SocketAddr = text.parse().unwrap();
            assert_eq!(decode_address(&encode_address(address)), Some(address));
        }
        for text in ["0.0.0.0:7000", "127.0.0.1:0", "224.0.0.1:7000"] {
            assert_eq!(decode_address(&encode_address(text.parse().unwrap())), None, "{text}");
        }
        for bytes in [&[][..], &[4, 1, 2], &[5, 1, 2, 3, 4, 0, 1], &[4, 1, 2, 3, 4, 0, 1, 0]] {
            assert_eq!(decode_address(bytes), None);
        }
    }

    #[test]
    fn only_valid_status_transitions_are_allowed() {
        use Status::{Joining, Leaving, Left, Normal, Removed};
        let statuses = [Joining, Normal, Leaving, Left, Removed];
        let allowed: Vec<_> = statuses
            .iter()
            .flat_map(|previous| statuses.iter().map(move |next| (*previous, *next)))
            .filter(|(previous, next)| previous != next && next.may_follow(Some(*previous)))
            .collect();
        let expected = [
            (Joining, Normal),
            (Joining, Left),
            (Normal, Leaving),
            (Leaving, Normal),
            (Leaving, Left),
        ];
        assert_eq!(allowed, expected);
        for (number, status) in (1..).zip(statuses) {
            assert_eq!(status as u8, number);
            assert_eq!(Status::from_value(&status.to_value()), Some(status));
        }
        assert_eq!((Status::from_value(&[6]), Status::from_value(&[])), (None, None));
    }
}
