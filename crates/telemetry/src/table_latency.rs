//! How long clients' requests take, table by table: from reading a request to the moment when its
//! answer may leave. Recording takes no lock and allocates nothing, except when a table is read or
//! written for the first time.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::{ArcSwap, Cache};
use helenus_platform::counts::Counts;
use helenus_platform::recent::{Figures, Recent};
use helenus_storage::model::TableId;

use super::Work;

/// The tables that a request is about.
#[derive(Debug, Clone, Default)]
pub enum Tables {
    /// None that is counted apart.
    #[default]
    None,
    /// This one.
    One(TableId),
    /// Those of a batch.
    Many(Box<[TableId]>),
}

impl Tables {
    /// Of all these, which may be named more than once.
    pub fn of(tables: impl IntoIterator<Item = TableId>) -> Tables {
        let mut tables = tables.into_iter();
        let Some(first) = tables.next() else { return Tables::None };
        let mut others: Vec<TableId> = tables.filter(|table| *table != first).collect();
        if others.is_empty() {
            return Tables::One(first);
        }
        others.push(first);
        others.sort_unstable();
        others.dedup();
        Tables::Many(others.into())
    }

    fn all(&self) -> &[TableId] {
        match self {
            Tables::None => &[],
            Tables::One(table) => std::slice::from_ref(table),
            Tables::Many(tables) => tables,
        }
    }
}

/// One kind of work on one table.
#[derive(Debug)]
struct Latency {
    count: AtomicU64,
    /// Nanoseconds.
    took: Recent,
}

/// Reads, reads of ranges and writes, in the order of [`Work`]; made when there is the first.
type OfTable = [OnceLock<Box<Latency>>; 3];

type ByTable = BTreeMap<TableId, Arc<OfTable>>;
type Known = ArcSwap<ByTable>;

/// The latencies of all tables that clients have used.
#[derive(Debug, Default)]
pub struct TableLatencies {
    tables: Arc<Known>,
}

/// Where one connection records: it keeps the list of tables at hand, because to ask for it costs
/// more than everything else here.
pub struct TableRecorder {
    all: Arc<TableLatencies>,
    known: Option<Cache<Arc<Known>, Arc<ByTable>>>,
}

impl std::fmt::Debug for TableRecorder {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("TableRecorder")
    }
}

impl TableRecorder {
    /// Records with the others in `all`.
    pub fn new(all: Arc<TableLatencies>) -> TableRecorder {
        TableRecorder { all, known: None }
    }

    /// Counts a request that took so long and is answered `now`.
    #[inline]
    pub fn record(&mut self, tables: &Tables, work: Work, took: Duration, now: Duration) {
        if matches!(tables, Tables::None) {
            return;
        }
        let known = self.known.get_or_insert_with(|| Cache::new(self.all.tables.clone())).load();
        for table in tables.all() {
            match known.get(table) {
                Some(latencies) => record(latencies, work, took, now),
                None => record(&self.all.add(*table), work, took, now),
            }
        }
    }

    /// Lets go of the list, which may be an old one, until it is needed again.
    pub fn rest(&mut self) {
        self.known = None;
    }
}

impl TableLatencies {
    #[cold]
    fn add(&self, table: TableId) -> Arc<OfTable> {
        let mut added = Arc::default();
        self.tables.rcu(|tables| {
            let mut tables = BTreeMap::clone(tables);
            added = Arc::clone(tables.entry(table).or_default());
            tables
        });
        added
    }

    /// Forgets all tables but these.
    pub fn retain(&self, is_there: impl Fn(TableId) -> bool) {
        self.tables.rcu(|tables| {
            let mut tables = BTreeMap::clone(tables);
            tables.retain(|table, _| is_there(*table));
            tables
        });
    }

    /// How long recent requests took that did this with any table. What a batch did counts for each of its
    /// tables.
    pub fn of_all(&self, work: Work, now: Duration) -> Counts {
        let mut all = Counts::default();
        for latencies in self.tables.load().values() {
            let Some(latency) = latencies.get(work as usize).and_then(OnceLock::get) else {
                continue;
            };
            for (bucket, weight) in latency.took.figures(now).weights.bins() {
                all.add(bucket, weight);
            }
        }
        all
    }

    /// How many requests there were that did this with the table, and how long recent ones took.
    pub fn figures(&self, table: TableId, work: Work, now: Duration) -> (u64, Figures) {
        let tables = self.tables.load();
        let latency = tables.get(&table).and_then(|latencies| latencies.get(work as usize)?.get());
        latency.map_or_else(Default::default, |latency| {
            (latency.count.load(Ordering::Relaxed), latency.took.figures(now))
        })
    }
}

#[inline]
fn record(latencies: &OfTable, work: Work, took: Duration, now: Duration) {
    let Some(latency) = latencies.get(work as usize) else { return };
    let new = || Box::new(Latency { count: AtomicU64::new(0), took: Recent::new(now) });
    let latency = latency.get_or_init(new);
    latency.count.fetch_add(1, Ordering::Relaxed);
    latency.took.record_duration(took, 1, now);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_table_has_its_own_and_a_batch_counts_for_all_of_its_tables() {
        let latencies: Arc<TableLatencies> = Arc::default();
        let mut recorder = TableRecorder::new(latencies.clone());
        let (one, other) = (TableId(1), TableId(2));
        let now = Duration::from_secs(90);
        let batch = Tables::of([one, other, one, other]);
        assert_eq!(batch.all(), [one, other]);
        assert!(matches!(Tables::of([one, one]), Tables::One(table) if table == one));
        recorder.record(&batch, Work::Write, Duration::from_millis(2), now);
        recorder.record(&Tables::One(one), Work::Write, Duration::from_millis(8), now);
        recorder.record(&Tables::One(one), Work::Other, Duration::from_millis(8), now);
        let of = |table, work| latencies.figures(table, work, now);
        let (count, figures) = of(one, Work::Write);
        let (median, largest) = (figures.weights.quantile(0.5), figures.weights.largest());
        assert_eq!(count, 2);
        assert!((2_000_000..2_500_000).contains(&median) && largest >= 8_000_000);
        assert_eq!((of(other, Work::Write).0, of(one, Work::Read).0), (1, 0));
        // Two writes, one of which counts for both tables.
        let all = latencies.of_all(Work::Write, now);
        assert_eq!((all.quantile(0.6), all.largest()), (median, figures.weights.largest()));
        assert_eq!(latencies.of_all(Work::Write, now + Duration::from_secs(1200)).count(), 0);
        recorder.rest();
        latencies.retain(|table| table == other);
        assert_eq!((of(other, Work::Write).0, of(one, Work::Write).0), (1, 0));
    }
}
