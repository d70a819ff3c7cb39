//! Endpoint state deltas, truncated to fit a byte budget.
//!
//! Application states and the heartbeat are sent in ascending version order, so a truncated delta
//! is complete up to some version. The receiver's copy stays consistent, and its next digest
//! requests the rest.

use helenus_platform::codec::{varint_len, zigzag_len};

use crate::id::{Generation, HostId};
use crate::state::VersionedValue;
use crate::table::{EndpointTable, HeartbeatState};

/// One node's application states and heartbeat with versions above `base_version`, complete up to
/// some version.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EndpointDelta {
    /// The node that the delta describes.
    pub host: HostId,
    /// The generation that the delta belongs to.
    pub generation: Generation,
    /// The delta covers versions above this one, up to [`EndpointDelta::max_version`]. It applies
    /// only if the receiver has all versions up to `base_version`.
    pub base_version: u64,
    /// The heartbeat version, or 0 if the heartbeat is not included.
    pub heartbeat: u64,
    /// The application states, in ascending version order.
    pub entries: Vec<VersionedValue>,
}

impl EndpointDelta {
    /// Returns the version that the receiver reaches by applying this delta.
    #[must_use]
    pub fn max_version(&self) -> u64 {
        let latest_version = self.entries.last().map_or(0, |entry| entry.version);
        latest_version.max(self.heartbeat).max(self.base_version)
    }
}

/// Returns the encoded size of an entry whose version is `version_gap` above its predecessor's.
pub(crate) fn entry_len(entry: &VersionedValue, version_gap: u64) -> usize {
    1 + varint_len(version_gap) + varint_len(entry.value.len() as u64) + entry.value.len()
}

/// Returns the encoded size of a delta without its entries.
pub(crate) fn header_len(
    generation: Generation,
    sender_generation: Generation,
    base_version: u64,
    heartbeat: u64,
) -> usize {
    // The entry count is at most KEYS_MAX, so it takes one byte.
    16 + generation_len(generation, sender_generation)
        + varint_len(base_version)
        + varint_len(heartbeat.saturating_sub(base_version))
        + 1
}

/// Returns the encoded size of a generation, which is stored relative to the sender's.
pub(crate) fn generation_len(generation: Generation, sender_generation: Generation) -> usize {
    zigzag_len(generation.0.wrapping_sub(sender_generation.0) as i64)
}

impl EndpointTable {
    /// Builds a delta of a node's versions above `base_version` within `budget` bytes. Returns it
    /// with its size and whether it is complete, or `None` if nothing is newer or nothing fits.
    pub(crate) fn delta_since(
        &self,
        index: usize,
        base_version: u64,
        sender_generation: Generation,
        budget: usize,
    ) -> Option<(EndpointDelta, usize, bool)> {
        let host = self.hosts[index];
        let HeartbeatState { generation, heartbeat, app_state_version, .. } =
            self.heartbeat_states[index];
        let entries = if app_state_version > base_version {
            self.endpoints[index].entries.newer_than(base_version)
        } else {
            &[]
        };
        let has_new_heartbeat = heartbeat > base_version;
        // Upper bound on the header size, with or without the heartbeat.
        let mut length =
            header_len(generation, sender_generation, base_version, heartbeat.max(base_version));
        if length > budget || (entries.is_empty() && !has_new_heartbeat) {
            return None;
        }
        let mut delta =
            EndpointDelta { host, generation, base_version, heartbeat: 0, entries: Vec::new() };
        let mut version = base_version;
        for entry in entries {
            let entry_bytes = entry_len(entry, entry.version - version);
            if length + entry_bytes > budget {
                break;
            }
            length += entry_bytes;
            version = entry.version;
            delta.entries.push(entry.clone());
        }
        let is_complete = delta.entries.len() == entries.len();
        // Include the heartbeat only if all lower versions are included.
        if has_new_heartbeat && (is_complete || heartbeat < version) {
            delta.heartbeat = heartbeat;
        }
        (delta.max_version() > base_version).then_some((delta, length, is_complete))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::put_deltas;
    use crate::state::{ApplicationStates, StateKey, encode_u64};
    use crate::table::EndpointState;

    const SENDER_GENERATION: Generation = Generation(100);

    fn entries() -> ApplicationStates {
        let mut entries = ApplicationStates::default();
        for (version, key) in [(2, 1), (5, 2), (9, 3)] {
            entries
                .set(VersionedValue { version, key: StateKey(key), value: encode_u64(version) })
                .unwrap();
        }
        entries
    }

    fn table(entries: &ApplicationStates, heartbeat: u64) -> EndpointTable {
        let (generation, version) = (Generation(101), heartbeat.max(9));
        EndpointTable {
            hosts: vec![HostId::from_u128(7)],
            heartbeat_states: vec![HeartbeatState {
                generation,
                version,
                heartbeat,
                app_state_version: 9,
            }],
            health: Vec::new(),
            endpoints: vec![EndpointState { entries: entries.clone(), ..EndpointState::default() }],
        }
    }

    /// Returns the size of `delta` in a message, without the count of its list.
    fn encoded_len(delta: &EndpointDelta, sender_generation: Generation) -> usize {
        let mut bytes = Vec::new();
        put_deltas(std::slice::from_ref(delta), sender_generation, &mut bytes);
        bytes.len() - 1
    }

    #[test]
    fn delta_contains_all_newer_versions() {
        let entries = entries();
        for heartbeat in [1, 4, 8, 12] {
            for base_version in 0..13 {
                let expected: Vec<u64> =
                    [2, 5, 9].into_iter().filter(|v| *v > base_version).collect();
                let result = table(&entries, heartbeat).delta_since(
                    0,
                    base_version,
                    SENDER_GENERATION,
                    1000,
                );
                let Some((delta, _, is_complete)) = result else {
                    assert!(expected.is_empty() && heartbeat <= base_version);
                    continue;
                };
                let versions: Vec<u64> = delta.entries.iter().map(|e| e.version).collect();
                assert_eq!(versions, expected);
                assert!(is_complete);
                assert_eq!(delta.heartbeat, if heartbeat > base_version { heartbeat } else { 0 });
            }
        }
    }

    #[test]
    fn truncated_delta_has_no_gaps() {
        let entries = entries();
        let mut sizes = Vec::new();
        for heartbeat in [1, 4, 8, 12] {
            for budget in 0..100 {
                let Some((delta, length, is_complete)) =
                    table(&entries, heartbeat).delta_since(0, 0, SENDER_GENERATION, budget)
                else {
                    continue;
                };
                assert!(length <= budget && encoded_len(&delta, SENDER_GENERATION) <= length);
                let max_version = delta.max_version();
                let expected = [2, 5, 9].iter().filter(|v| **v <= max_version).count();
                assert_eq!(delta.entries.len(), expected, "gap below version {max_version}");
                assert_eq!(delta.heartbeat, if heartbeat <= max_version { heartbeat } else { 0 });
                assert_eq!(is_complete, max_version == heartbeat.max(9));
                sizes.push(delta.entries.len());
            }
        }
        sizes.dedup();
        assert!(sizes.len() > 4, "no budget truncated the delta: {sizes:?}");
    }
}
