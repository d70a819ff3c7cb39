//! SSTable candidates for strategy tests.

use std::sync::Arc;

use super::strategy::Candidate;
use crate::model::{SsTableId, Token};

/// Returns a candidate with many partitions in the token range `from..=to`.
pub(super) fn file(n: u8, mib: u64, from: i64, to: i64) -> Candidate {
    Candidate {
        id: SsTableId([n; 16]),
        file_bytes: mib << 20,
        partitions: 1000,
        rows: 0,
        has_deletions: false,
        row_sketch: Arc::default(),
        token_min: Token(from),
        token_max: Token(to),
        shards: 0,
        timestamp_max: i64::from(n),
        log_interval: None,
        purgeable_ratio: 0.0,
    }
}

/// Returns a candidate that spans the whole ring.
pub(super) fn full_ring(n: u8, mib: u64) -> Candidate {
    file(n, mib, i64::MIN, i64::MAX)
}
