//! Benchmark workloads: schema, statements and generated values.

use cql_lite::wire::{BoundValue, ValuesBuilder};
use helenus_platform::random::{Random, SeededRandom};

use super::{BenchOptions, WorkloadKind};

/// Size of the pre-generated random buffer from which values are sliced.
const RANDOM_POOL_BYTES: usize = 256 << 10;
/// Index of each statement in the list of prepared statements.
pub(super) const INSERT: usize = 0;
pub(super) const SELECT: usize = 1;

/// The parameters of a benchmark run.
#[derive(Clone)]
pub(super) struct Workload {
    kind: WorkloadKind,
    keyspace: String,
    rows: u64,
    columns: u16,
    column_bytes: usize,
    read_percent: u64,
    seed: u64,
    random_pool: std::sync::Arc<[u8]>,
}

impl Workload {
    pub(super) fn new(options: &BenchOptions) -> Self {
        let read_percent = match options.kind {
            WorkloadKind::Write => 0,
            WorkloadKind::Read => 100,
            WorkloadKind::Mixed => options.read_percent.unwrap_or(50),
            WorkloadKind::Timeseries => options.read_percent.unwrap_or(5),
        };
        let mut random_pool = vec![0; RANDOM_POOL_BYTES];
        SeededRandom::new(options.seed).fill(&mut random_pool);
        Self {
            kind: options.kind,
            keyspace: options.keyspace.clone(),
            rows: options.rows,
            columns: options.columns,
            column_bytes: options.column_bytes as usize,
            read_percent: read_percent.into(),
            seed: options.seed,
            random_pool: random_pool.into(),
        }
    }

    /// Returns the write workload that populates the rows this workload reads.
    pub(super) fn for_populate(&self) -> Self {
        Self { kind: WorkloadKind::Write, read_percent: 0, ..self.clone() }
    }

    /// Returns whether the workload reads pre-existing rows.
    pub(super) fn reads_rows(&self) -> bool {
        matches!(self.kind, WorkloadKind::Read | WorkloadKind::Mixed)
    }

    pub(super) fn connection_rng(&self, connection: u64) -> SeededRandom {
        SeededRandom::new(self.seed ^ (connection + 1).wrapping_mul(0x9e37_79b9))
    }

    fn table(&self) -> String {
        match self.kind {
            WorkloadKind::Timeseries => format!("{}.series", self.keyspace),
            _ => format!("{}.rows_{}", self.keyspace, self.columns),
        }
    }

    /// Returns the statements that create the keyspace and table.
    pub(super) fn schema(&self) -> Vec<String> {
        let keyspace = format!(
            "CREATE KEYSPACE IF NOT EXISTS {} WITH replication = {{'class': 'SimpleStrategy', \
             'replication_factor': 1}}",
            self.keyspace
        );
        let definition = if self.kind == WorkloadKind::Timeseries {
            "(series bigint, at bigint, value blob, PRIMARY KEY (series, at)) \
             WITH CLUSTERING ORDER BY (at DESC)"
                .to_owned()
        } else {
            let columns: String = (0..self.columns).map(|n| format!(", c{n} blob")).collect();
            format!("(key text PRIMARY KEY{columns})")
        };
        vec![keyspace, format!("CREATE TABLE IF NOT EXISTS {} {definition}", self.table())]
    }

    /// Returns the statements to prepare, indexed by `INSERT` and `SELECT`.
    pub(super) fn statements(&self) -> [String; 2] {
        let table = self.table();
        if self.kind == WorkloadKind::Timeseries {
            return [
                format!("INSERT INTO {table} (series, at, value) VALUES (?, ?, ?)"),
                format!("SELECT at, value FROM {table} WHERE series = ? LIMIT 100"),
            ];
        }
        let names: String = (0..self.columns).map(|n| format!(", c{n}")).collect();
        let markers = ", ?".repeat(self.columns.into());
        [
            format!("INSERT INTO {table} (key{names}) VALUES (?{markers})"),
            format!("SELECT * FROM {table} WHERE key = ?"),
        ]
    }

    /// Generates the request with sequence number `number` and appends its bound values to
    /// `values`. Returns whether it is a read.
    pub(super) fn next_operation(
        &self,
        number: u64,
        rng: &SeededRandom,
        values: &mut ValuesBuilder,
    ) -> bool {
        let is_read = rng.below(100) < self.read_percent;
        let push_value = |values: &mut ValuesBuilder, bytes: &[u8]| {
            // Cannot fail: there are at most 1,000 columns and the limit is 65,535 values.
            drop(values.push(BoundValue::Bytes(bytes)));
        };
        if self.kind == WorkloadKind::Timeseries {
            push_value(values, &rng.below(self.rows).to_be_bytes());
            if !is_read {
                push_value(values, &number.to_be_bytes());
                push_value(values, self.random_value(rng));
            }
        } else {
            let row = match self.kind {
                WorkloadKind::Write => number,
                _ => rng.below(self.rows),
            };
            push_value(values, format!("{row:010}").as_bytes());
            if !is_read {
                for _ in 0..self.columns {
                    push_value(values, self.random_value(rng));
                }
            }
        }
        is_read
    }

    fn random_value(&self, rng: &SeededRandom) -> &[u8] {
        let max_offset = self.random_pool.len().saturating_sub(self.column_bytes);
        let offset = usize::try_from(rng.below(max_offset as u64 + 1)).unwrap_or(0);
        self.random_pool.get(offset..offset + self.column_bytes).unwrap_or_default()
    }
}
