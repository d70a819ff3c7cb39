//! Per-driver strategies for refreshing prepared statement metadata after a schema change.
//!
//! Before protocol v5, EXECUTE does not identify the metadata that the client has cached, and no
//! single remedy works for all drivers. docs/build/connect.md describes their behaviour and the limits.

use std::collections::BTreeMap;
use std::sync::Arc;

use cql_lite::wire::ProtocolVersion;
use parking_lot::Mutex;

/// A connection tracks at least this many statements, and at most twice as many.
const TRACKED_STATEMENTS: usize = 512;

/// Lower-case `DRIVER_NAME` fragments of drivers that prefer a response's metadata to their cache.
const IN_RESPONSE_DRIVERS: [&str; 4] = ["java driver", "python driver", "rust driver", "helenus"];

/// How a client learns that the columns or bind markers of a prepared statement have changed.
#[derive(Debug, Clone, Default)]
pub enum MetadataRefresh {
    /// Responses carry the current result metadata. The statement id never changes.
    #[default]
    InResponse,
    /// The statement id ends with a digest of the metadata, and a stale digest gets UNPREPARED.
    /// Requires a driver that accepts a different id when it re-prepares.
    VersionedId,
    /// The connection gets UNPREPARED until it has prepared the statement with the current
    /// metadata. The statement id never changes.
    PerConnection(Arc<PreparedVersions>),
}

impl MetadataRefresh {
    /// Selects the strategy from the STARTUP options, whose keys must be upper case.
    pub(super) fn for_client(version: ProtocolVersion, options: &[(String, String)]) -> Self {
        let name = options.iter().rfind(|(key, _)| key == "DRIVER_NAME");
        match name.map(|(_, name)| name.to_ascii_lowercase()) {
            // gocql sends an empty name when its binary has no module build information.
            Some(name) if name.is_empty() || name.contains("gocql") => Self::VersionedId,
            Some(name) if IN_RESPONSE_DRIVERS.iter().any(|driver| name.contains(driver)) => {
                Self::InResponse
            }
            _ if version == ProtocolVersion::V5 => Self::InResponse,
            _ => Self::PerConnection(Arc::default()),
        }
    }
}

/// The metadata version of each statement recently prepared on one connection.
#[derive(Debug, Default)]
pub struct PreparedVersions(Mutex<RotatingVersionMap>);

#[derive(Debug, Default)]
struct RotatingVersionMap {
    current: BTreeMap<[u8; 16], u64>,
    previous: BTreeMap<[u8; 16], u64>,
}

impl PreparedVersions {
    /// Records a PREPARE, evicting the oldest statements if necessary.
    pub fn insert(&self, id: [u8; 16], version: u64) {
        let mut versions_by_id = self.0.lock();
        if versions_by_id.current.len() >= TRACKED_STATEMENTS {
            versions_by_id.previous = std::mem::take(&mut versions_by_id.current);
        }
        versions_by_id.current.insert(id, version);
    }

    /// Returns the version that the connection last prepared.
    pub fn get(&self, id: &[u8; 16]) -> Option<u64> {
        let versions_by_id = self.0.lock();
        versions_by_id.current.get(id).or_else(|| versions_by_id.previous.get(id)).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_statements_are_evicted() {
        let versions = PreparedVersions::default();
        let id = |number: usize| (number as u128).to_be_bytes();
        for number in 0..=2 * TRACKED_STATEMENTS {
            versions.insert(id(number), 1);
        }
        assert_eq!(versions.get(&id(TRACKED_STATEMENTS - 1)), None);
        assert_eq!(versions.get(&id(TRACKED_STATEMENTS)), Some(1));
        versions.insert(id(TRACKED_STATEMENTS), 2);
        assert_eq!(versions.get(&id(TRACKED_STATEMENTS)), Some(2));
    }
}
