//! The compaction strategy interface. A strategy is a pure function from SSTable stats to a plan.

use std::sync::Arc;

use crate::model::{LogPosition, SsTableId, Token};
use crate::sstable::PackedSketch;

/// SSTable metadata visible to a strategy.
#[derive(Clone, Debug, PartialEq)]
pub struct Candidate {
    /// SSTable id.
    pub id: SsTableId,
    /// File size in bytes.
    pub file_bytes: u64,
    /// Number of partitions.
    pub partitions: u64,
    /// Number of rows, including static rows.
    pub rows: u64,
    /// Whether it deletes partitions, ranges or rows, which may be far larger than the file.
    pub has_deletions: bool,
    /// Sketch of the distinct rows.
    pub row_sketch: Arc<PackedSketch>,
    /// Token of the first partition.
    pub token_min: Token,
    /// Token of the last partition.
    pub token_max: Token,
    /// Shard count that the SSTable was written with; 0 if unknown.
    pub shards: u32,
    /// The start of the first flush and the end of the last one whose data the SSTable holds; `None`
    /// if it holds only ingested data. SSTables with equal values form a *run*.
    pub log_interval: Option<(LogPosition, LogPosition)>,
    /// Maximum write timestamp.
    pub timestamp_max: i64,
    /// Estimated fraction of purgeable tombstones, from 0 to 1; 0 if the SSTable is not eligible
    /// for tombstone compaction.
    pub purgeable_ratio: f64,
}

impl Candidate {
    pub(super) fn tokens(&self) -> (Token, Token) {
        (self.token_min, self.token_max)
    }
}

/// A compaction to execute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// SSTables to merge.
    pub inputs: Vec<SsTableId>,
    /// Number of equal token ranges; output files are split at their boundaries.
    pub shards: u32,
    /// Trigger of the compaction.
    pub reason: Reason,
}

impl Plan {
    /// Creates a plan that merges `inputs`.
    pub fn new(inputs: &[&Candidate], shards: u32, reason: Reason) -> Plan {
        Plan { inputs: inputs.iter().map(|input| input.id).collect(), shards, reason }
    }
}

/// The trigger of a compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// Too many SSTables of one level overlap, or too many are small.
    Overlap,
    /// SSTables contain many duplicate rows.
    Duplicates,
    /// A past time window has SSTables of comparable size.
    Window,
    /// The SSTables are fully expired and are dropped without rewriting.
    Expired,
    /// Much of an SSTable has expired, but it also holds or may shadow live data.
    ExpiredRows,
    /// An SSTable has many purgeable tombstones.
    Tombstones,
    /// An SSTable has partitions in token ranges marked for cleanup.
    Cleanup,
    /// The SSTables lie inside token ranges marked for cleanup, and are dropped without rewriting.
    Unowned,
    /// An operator requested the compaction.
    Manual,
    /// A stage of a requested compaction, whose output is merged again: SSTables are split at shard
    /// boundaries, or there are too many with large rows to merge at once.
    Split,
}

impl Reason {
    /// Returns whether the compaction has no output.
    pub(super) fn drops_inputs(self) -> bool {
        matches!(self, Reason::Expired | Reason::Unowned)
    }
}

/// Selects SSTables to compact.
pub trait Strategy: Send + Sync {
    /// Returns the most urgent compaction among `candidates`, none of which is being compacted.
    /// `now` is in seconds since the Unix epoch.
    fn plan(&self, candidates: &[Candidate], now: i64) -> Option<Plan>;

    /// Like `plan`, but excludes compactions that only reclaim space. Used when there is too little
    /// disk space for them.
    fn plan_without_reclaim(&self, candidates: &[Candidate], now: i64) -> Option<Plan> {
        self.plan(candidates, now)
    }

    /// Returns the shard count for the output of merging `inputs`.
    fn shard_count(&self, inputs: &[&Candidate]) -> u32;

    /// Returns the plan that merges `inputs` into [`Strategy::shard_count`] shards.
    fn plan_merge(&self, inputs: &[&Candidate], reason: Reason) -> Plan {
        Plan::new(inputs, self.shard_count(inputs), reason)
    }

    /// Returns the window of an SSTable with this maximum timestamp, if the strategy has windows.
    fn time_window(&self, _timestamp_max: i64) -> Option<i64> {
        None
    }

    /// Returns the estimated number of pending compactions.
    fn pending_compactions(&self, candidates: &[Candidate], now: i64) -> usize;
}
