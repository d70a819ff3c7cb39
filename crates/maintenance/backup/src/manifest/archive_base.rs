//! The part of a manifest from which a restore continues with the commit log archive.

use std::collections::BTreeSet;
use std::time::Duration;

use cql_lite::types::text::{hex, parse_hex};
use helenus_cluster::state::ClusterState;
use serde::{Deserialize, Serialize};

use crate::context::{BackupContext, micros};
use crate::error::{BackupError, Result};

/// A logged batch waits this many write timeouts at most: for the batchlog, for memtable space and
/// for its replicas.
const WRITE_TIMEOUTS_MAX: i64 = 3;

/// Returns how long before a backup the archive must be covered.
pub(crate) fn lookback_micros(write_timeout_micros: i64) -> i64 {
    write_timeout_micros.saturating_mul(WRITE_TIMEOUTS_MAX)
}

/// How far the members' clocks differ from the local one, in microseconds.
#[derive(Clone, Copy, Default)]
pub(crate) struct ClockSpread {
    /// The fastest clock may have stamped a batch that the snapshots have in part.
    pub(crate) lead_micros: i64,
    /// The slowest clock stamps writes and rounds as if they preceded the snapshots.
    pub(crate) lag_micros: i64,
}

/// The part of a manifest that connects the backup to the archive. Times are in microseconds since
/// the Unix epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ArchiveBase {
    /// The metadata epoch of the snapshots.
    pub(crate) epoch: u64,
    /// The encoded cluster state at that epoch, in hex.
    state: String,
    /// A time before every node's snapshot, by every member's clock.
    started_at_micros: i64,
    /// A time after every node's snapshot, by every member's clock. The window opens then.
    pub(crate) finished_at_micros: i64,
    pub(crate) write_timeout_micros: i64,
    /// The ids of the keyspaces that have no window, because their snapshots may split a
    /// transaction. From feature level 3.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) unfinished_keyspaces: BTreeSet<u32>,
}

impl ArchiveBase {
    /// Describes a backup whose snapshots of `state` have just been uploaded, which took `elapsed`.
    pub(crate) fn new(
        context: &BackupContext,
        state: &ClusterState,
        started_at_micros: i64,
        elapsed: Duration,
        spread: ClockSpread,
    ) -> ArchiveBase {
        let now_micros = context.clock.wall_micros();
        // The clock may have been set back meanwhile.
        let started_at_micros = started_at_micros.min(now_micros - micros(elapsed));
        ArchiveBase {
            epoch: state.epoch,
            state: hex(&state.without_keys().encode()),
            started_at_micros: started_at_micros.saturating_sub(spread.lag_micros),
            finished_at_micros: now_micros.saturating_add(spread.lead_micros),
            write_timeout_micros: micros((context.write_timeout)()),
            unfinished_keyspaces: BTreeSet::new(),
        }
    }

    /// Returns the earliest request time of a write that the snapshots may lack although a quorum
    /// acknowledged it.
    pub(crate) fn replay_from_micros(&self) -> i64 {
        self.started_at_micros.saturating_sub(lookback_micros(self.write_timeout_micros))
    }

    pub(crate) fn state(&self, backup: &str) -> Result<ClusterState> {
        let corrupt = |detail: String| BackupError::corrupt(format!("{backup}'s metadata"), detail);
        let bytes = parse_hex(&self.state).ok_or_else(|| corrupt("invalid hex".to_owned()))?;
        ClusterState::decode(&bytes, self.epoch).map_err(|error| corrupt(error.to_string()))
    }
}
