//! Storage engine metrics.
//!
//! Names ending in `_now` are gauges; all others are monotonic counters since the engine was
//! opened. Updates use relaxed atomics, so a reader does not see a consistent snapshot.

pub use helenus_platform::counter::Counter;

macro_rules! metrics {
    ($($(#[doc = $doc:literal])+ $name:ident,)+) => {
        /// All metrics of an engine.
        #[derive(Debug, Default)]
        pub struct Metrics { $($(#[doc = $doc])+ pub $name: Counter,)+ }

        impl Metrics {
            /// Returns the name, description and value of every metric, in declaration order.
            pub fn all(&self) -> Vec<(&'static str, &'static str, u64)> {
                vec![$((stringify!($name), concat!($($doc),+), self.$name.get()),)+]
            }
        }
    };
}

metrics! {
    /// Records appended to the commit log.
    writes,
    /// Bytes of mutations appended to the commit log.
    write_bytes,
    /// Writes deferred or rejected because memtable memory was full.
    write_stalls,
    /// Writes rejected because they were delayed until tombstones that may shadow them were purged.
    writes_too_old,
    /// Calls to `read`.
    reads,
    /// Reads served by the single-partition, single-source fast path.
    reads_fast,
    /// Live rows returned by reads.
    read_rows,
    /// Tombstones scanned by reads.
    read_tombstones,
    /// Reads aborted at the tombstone limit.
    reads_tombstone_limit,
    /// Reads that had to wait for blocks.
    reads_waited,
    /// Blocks fetched for waiting reads.
    blocks_fetched,
    /// SSTables skipped by key range.
    skipped_by_key,
    /// SSTables skipped by bloom filter.
    skipped_by_filter,
    /// SSTables skipped because no slice intersects their clustering range.
    skipped_by_position,
    /// SSTables skipped because a partition tombstone or a newer row shadows their data.
    skipped_by_timestamp,
    /// Column blocks that scans read by columns.
    column_blocks_scanned,
    /// Column blocks whose bounds showed a scan that none of their rows can match.
    column_blocks_skipped,
    /// Reads that searched an index.
    index_searches,
    /// SSTables that an index search scanned, because their index was not built yet.
    index_sstables_scanned,
    /// Vector searches.
    vector_searches,
    /// Vector searches that scored every matching row instead of using the index.
    vector_searches_exhaustive,
    /// Text searches that rank rows.
    text_searches,
    /// Index files written.
    index_files_built,
    /// Index files discarded because they could not be read.
    index_files_corrupt,
    /// Background index builds that failed and will be retried.
    index_build_failures,
    /// Memtables flushed.
    flushes,
    /// Bytes of SSTables written by flushes.
    flush_bytes,
    /// Flushes that failed and will be retried.
    flush_failures,
    /// Compactions completed.
    compactions,
    /// Bytes of SSTables read by compactions.
    compaction_bytes_read,
    /// Bytes of SSTables written by compactions.
    compaction_bytes_written,
    /// Rows dropped entirely by compaction.
    rows_purged,
    /// Fully expired SSTables dropped without rewriting.
    sstables_expired,
    /// SSTables examined to plan compactions.
    sstables_planned,
    /// Compactions that failed.
    compaction_failures,
    /// Compactions stopped by an operator.
    compactions_stopped,
    /// Times that purging was suspended because the clock jumped.
    clock_jumps_now,
    /// Records replayed at open.
    replayed_records,
    /// Records skipped during replay because they were flushed, truncated or for an unknown table.
    replay_skipped,
    /// SSTables with known corruption.
    sstables_corrupt_now,
    /// Corrupt SSTables moved to the quarantine directory.
    sstables_quarantined,
    /// Token ranges that lost data to corruption and wait for repair.
    incomplete_ranges_now,
    /// Orphan files removed at open.
    orphans_removed,
    /// Heap bytes held by memtables.
    memtable_bytes_now,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_lists_values_by_name() {
        let metrics = Metrics::default();
        metrics.flushes.add(3);
        let all = metrics.all();
        assert!(all.iter().any(|(name, _, value)| *name == "flushes" && *value == 3));
        assert!(all.iter().all(|(_, help, _)| !help.is_empty()));
    }
}
