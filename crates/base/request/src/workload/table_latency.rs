//! Per-table coordinator latencies, from receipt of a request until its response is ready.
//!
//! Recording is lock-free and only allocates on a table's first use.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::{ArcSwap, Cache};
use helenus_platform::counter::Counter;
use helenus_platform::histogram::{BucketCounts, DecayedSnapshot, DecayingHistogram};
use helenus_storage::model::TableId;
use helenus_telemetry::OperationType;
use rpds::RedBlackTreeMapSync;

/// The tables that a request accesses.
#[derive(Debug, Clone, Default)]
pub enum RequestTables {
    /// No table with its own statistics.
    #[default]
    None,
    /// A single table.
    One(TableId),
    /// The tables of a batch.
    Many(Box<[TableId]>),
}

impl RequestTables {
    /// Collects table ids, removing duplicates.
    pub fn from_ids(tables: impl IntoIterator<Item = TableId>) -> RequestTables {
        let mut tables = tables.into_iter();
        let Some(first) = tables.next() else { return RequestTables::None };
        let mut ids: Vec<TableId> = tables.filter(|table| *table != first).collect();
        if ids.is_empty() {
            return RequestTables::One(first);
        }
        ids.push(first);
        ids.sort_unstable();
        ids.dedup();
        RequestTables::Many(ids.into())
    }

    /// Returns the distinct table ids.
    pub fn as_slice(&self) -> &[TableId] {
        match self {
            RequestTables::None => &[],
            RequestTables::One(table) => std::slice::from_ref(table),
            RequestTables::Many(tables) => tables,
        }
    }
}

/// Latencies of one request kind on one table.
#[derive(Debug)]
struct Latency {
    count: Counter,
    /// In nanoseconds.
    elapsed: DecayingHistogram,
}

/// Indexed by [`OperationType`] and allocated on first use.
type LatenciesByKind = [OnceLock<Box<Latency>>; 3];

type TableMap = RedBlackTreeMapSync<TableId, Arc<LatenciesByKind>>;
type SharedTableMap = ArcSwap<TableMap>;

/// Coordinator latencies of every table that clients have accessed.
#[derive(Debug, Default)]
pub struct TableLatencies {
    tables: Arc<SharedTableMap>,
}

/// Records latencies for one connection. Caches the table map, since loading it costs more than
/// recording.
pub struct TableRecorder {
    shared: Arc<TableLatencies>,
    cached: Option<Cache<Arc<SharedTableMap>, Arc<TableMap>>>,
}

impl TableRecorder {
    /// Creates a recorder that writes to `shared`.
    pub fn new(shared: Arc<TableLatencies>) -> TableRecorder {
        TableRecorder { shared, cached: None }
    }

    /// Records a request that took `elapsed` and completed at `now`.
    #[inline]
    pub fn record(
        &mut self,
        tables: &RequestTables,
        kind: OperationType,
        elapsed: Duration,
        now: Duration,
    ) {
        if matches!(tables, RequestTables::None) {
            return;
        }
        let cached =
            self.cached.get_or_insert_with(|| Cache::new(self.shared.tables.clone())).load();
        for table in tables.as_slice() {
            match cached.get(table) {
                Some(latencies) => record(latencies, kind, elapsed, now),
                None => record(&self.shared.get_or_insert(*table), kind, elapsed, now),
            }
        }
    }

    /// Drops the cached table map, which may be outdated, until it is needed again.
    pub fn release_cache(&mut self) {
        self.cached = None;
    }
}

impl TableLatencies {
    #[cold]
    fn get_or_insert(&self, table: TableId) -> Arc<LatenciesByKind> {
        let mut latencies = Arc::default();
        self.tables.rcu(|tables| {
            let mut tables = RedBlackTreeMapSync::clone(tables);
            latencies = tables.get(&table).cloned().unwrap_or_default();
            tables.insert_mut(table, Arc::clone(&latencies));
            tables
        });
        latencies
    }

    /// Discards the latencies of a dropped table.
    pub fn remove(&self, table: TableId) {
        self.tables.rcu(|tables| {
            let mut tables = RedBlackTreeMapSync::clone(tables);
            tables.remove_mut(&table);
            tables
        });
    }

    /// Returns recent latencies of one request kind across all tables. A batch counts once per
    /// table.
    pub fn aggregate(&self, kind: OperationType, now: Duration) -> BucketCounts {
        let mut merged = BucketCounts::default();
        for latencies in self.tables.load().values() {
            let Some(latency) = latencies.get(kind as usize).and_then(OnceLock::get) else {
                continue;
            };
            for (bucket, weight) in latency.elapsed.snapshot(now).weights.bins() {
                merged.add(bucket, weight);
            }
        }
        merged
    }

    /// Returns the total request count and recent latencies of one request kind on `table`.
    pub fn stats(
        &self,
        table: TableId,
        kind: OperationType,
        now: Duration,
    ) -> (u64, DecayedSnapshot) {
        let tables = self.tables.load();
        let latency = tables.get(&table).and_then(|latencies| latencies.get(kind as usize)?.get());
        latency.map_or_else(Default::default, |latency| {
            (latency.count.get(), latency.elapsed.snapshot(now))
        })
    }
}

#[inline]
fn record(latencies: &LatenciesByKind, kind: OperationType, elapsed: Duration, now: Duration) {
    let Some(latency) = latencies.get(kind as usize) else { return };
    let new_latency =
        || Box::new(Latency { count: Counter::default(), elapsed: DecayingHistogram::new(now) });
    let latency = latency.get_or_init(new_latency);
    latency.count.increment();
    latency.elapsed.record_duration(elapsed, 1, now);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_are_per_table_and_batches_count_for_each() {
        let latencies: Arc<TableLatencies> = Arc::default();
        let mut recorder = TableRecorder::new(latencies.clone());
        let first = TableId(1);
        let second = TableId(2);
        let now = Duration::from_secs(90);
        let batch = RequestTables::from_ids([first, second, first, second]);
        assert_eq!(batch.as_slice(), [first, second]);
        assert!(
            matches!(RequestTables::from_ids([first, first]), RequestTables::One(id) if id == first)
        );
        recorder.record(&batch, OperationType::Write, Duration::from_millis(2), now);
        recorder.record(
            &RequestTables::One(first),
            OperationType::Write,
            Duration::from_millis(8),
            now,
        );
        recorder.record(
            &RequestTables::One(first),
            OperationType::Other,
            Duration::from_millis(8),
            now,
        );
        let stats_for = |table, kind| latencies.stats(table, kind, now);
        let (count, stats) = stats_for(first, OperationType::Write);
        let median = stats.weights.quantile(0.5);
        let largest = stats.weights.max();
        assert_eq!(count, 2);
        assert!((2_000_000..2_500_000).contains(&median) && largest >= 8_000_000);
        assert_eq!(
            (stats_for(second, OperationType::Write).0, stats_for(first, OperationType::Read).0),
            (1, 0)
        );
        // Two writes, one of which counts for both tables.
        let merged = latencies.aggregate(OperationType::Write, now);
        assert_eq!((merged.quantile(0.6), merged.max()), (median, stats.weights.max()));
        assert_eq!(
            latencies.aggregate(OperationType::Write, now + Duration::from_secs(1200)).count(),
            0
        );
        recorder.release_cache();
        latencies.remove(first);
        assert_eq!(
            (stats_for(second, OperationType::Write).0, stats_for(first, OperationType::Write).0),
            (1, 0)
        );
    }
}
