//! The clients of a cluster simulation, and the workload in which all of them write the same keys.

pub(super) mod changes;
mod cold_rows;
mod indexes;
pub(super) mod multi_partition;
pub(super) mod records;
mod schema;
mod transactions;
mod unique_keys;
pub(super) mod views;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use cql_lite::types::serialization::list_elements;
use cql_lite::wire::{Consistency, ErrorKind, Rows};
use helenus_platform::clock::{Clock, ManualClock};
use helenus_platform::net::{SimHost, SimNetwork};
use helenus_platform::random::{Random, SeededRandom};
use helenus_platform::runtime::{Runtime, SimRuntime};
use parking_lot::Mutex;

pub(super) use transactions::Transactions;

use super::consistency::ConsistencyModel;
use super::hints::AcknowledgedWrite;
use super::indexed_table::IndexedTable;
use super::oracle::{Guarantee, Oracle, Value, Write};
use super::private_table::PrivateTable;
use super::{Options, Workload};
use crate::harness::client::{Client, QueryError, QueryParams};
use crate::harness::log::EventLog;
use crate::harness::machine::NodeHandle;
use crate::workload::locked;

const PARTITIONS: u64 = 8;
pub(crate) const ROWS_PER_PARTITION: u64 = 4;
pub(crate) const KEYS: u64 = PARTITIONS * ROWS_PER_PARTITION;
const COUNTERS: u64 = 3;
/// First key of the write-once range. These keys are read only at the end, so each replica must get
/// them from the write or a hint, not from read repair.
const FIRST_WRITE_ONCE_KEY: u64 = 1_000_000;
const WRITE_ONCE_KEYS_PER_CLIENT: u64 = 10_000;
/// First key of `sim.cold`, whose rows are inserted, deleted at most once, and never read.
pub(crate) const FIRST_COLD_KEY: u64 = 2_000_000;
/// Small, so that scans have several pages.
const PAGE_ROWS: i32 = 5;
/// Operations are drawn from `0..100`. This value selects the private table.
const OP_PRIVATE_TABLE: u64 = 53;
/// Start of the range for schema changes.
const OP_SCHEMA: u64 = 54;
/// Outside the drawn range; selected only by the corresponding workload.
const OP_TRANSACTION: u64 = 100;
const OP_UNIQUE_KEYS: u64 = 101;
const OP_COLD_ROWS: u64 = 102;
const OP_INDEXES: u64 = 103;
const OP_CHANGES: u64 = 104;
const OP_VIEWS: u64 = 105;
const OP_MULTI_PARTITION: u64 = 106;
const OP_RECORDS: u64 = 107;
/// Start of the range for single-row reads.
const OP_READ: u64 = 57;
/// Maximum skew between client clocks, in microseconds.
const CLIENT_SKEW_MAX_MICROS: u64 = 200_000;
/// Longest pause of a client in a mixed run, whose many clients would otherwise make it slow.
const PAUSE_MAX_MILLIS: u64 = 2_000;
const PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Starts the name of each table that one client creates and drops, and of no other.
pub(super) const PRIVATE_TABLE_PREFIX: &str = "t";

/// Names and columns of the tables that all clients share.
pub(crate) const TABLES: [(&str, &str); 4] = [
    ("rows", "p bigint, c bigint, v text, PRIMARY KEY (p, c)"),
    ("quiet", "k bigint PRIMARY KEY, v text"),
    ("cold", "p bigint, c bigint, v text, PRIMARY KEY (p, c)"),
    ("counts", "k bigint PRIMARY KEY, n counter"),
];

/// State shared by all clients.
#[derive(Clone)]
pub(crate) struct WorkloadContext {
    pub(crate) oracle: Arc<Mutex<Oracle>>,
    pub(crate) log: EventLog,
    pub(crate) runtime: SimRuntime,
    pub(crate) clock: Arc<ManualClock>,
    pub(crate) network: SimNetwork,
    /// One handle per machine, whether serving or not.
    pub(crate) nodes: Vec<NodeHandle>,
    pub(crate) consistency_model: ConsistencyModel,
    pub(crate) options: Options,
    pub(crate) stop: Arc<AtomicBool>,
    /// Number of clients still running.
    pub(crate) active_clients: Arc<AtomicUsize>,
}

impl WorkloadContext {
    /// Returns the nodes that are members or are joining.
    fn members(&self) -> Vec<usize> {
        let nodes = self.nodes.iter().enumerate();
        nodes.filter(|(_, handle)| handle.is_member()).map(|(number, _)| number).collect()
    }

    /// Returns the epoch of the last ownership change, or `None` while any node sees, or may see, a
    /// range movement.
    pub(crate) fn stable_ownership_epoch(&self) -> Option<u64> {
        if self.nodes.iter().any(NodeHandle::is_starting) {
            return None;
        }
        let mut epoch = 0;
        for node in self.nodes.iter().filter_map(NodeHandle::node) {
            let state = node.metadata().state();
            let is_stable =
                state.ring == state.pending_ring && state.previous_replication.is_empty();
            if !is_stable || state.transition.is_some() {
                return None;
            }
            epoch = epoch.max(state.ring_epoch).max(state.ownership_epoch);
        }
        Some(epoch)
    }

    /// Returns whether a quorum read that started at `stable_ownership_epoch` is monotonic. During
    /// a range movement it is not, because a new replica may have streamed the range before the
    /// write arrived.
    pub(crate) fn is_monotonic(&self, stable_ownership_epoch: Option<u64>) -> bool {
        stable_ownership_epoch.is_some() && stable_ownership_epoch == self.stable_ownership_epoch()
    }

    /// Returns whether a node's schema has a client's private table with all its columns.
    fn node_has_table(&self, node: usize, private_table: &PrivateTable) -> bool {
        let node = self.nodes.get(node).and_then(NodeHandle::node);
        node.is_some_and(|node| private_table.exists_in(&node.metadata().schema()))
    }
}

fn consistency_name(consistency: Consistency) -> &'static str {
    consistency.name()
}

fn write_statement(key: u64, value: &Value) -> String {
    if key >= FIRST_WRITE_ONCE_KEY {
        let value = value.as_deref().unwrap_or_default();
        return format!("INSERT INTO sim.quiet (k, v) VALUES ({key}, '{value}')");
    }
    let (p, c) = (key / ROWS_PER_PARTITION, key % ROWS_PER_PARTITION);
    match value {
        Some(value) => format!("INSERT INTO sim.rows (p, c, v) VALUES ({p}, {c}, '{value}')"),
        None => format!("DELETE FROM sim.rows WHERE p = {p} AND c = {c}"),
    }
}

/// Returns the partition key for a workload key.
pub(crate) fn partition_key(key: u64) -> u64 {
    let is_write_once = (FIRST_WRITE_ONCE_KEY..FIRST_COLD_KEY).contains(&key);
    if is_write_once { key } else { key / ROWS_PER_PARTITION }
}

pub(super) fn bigint(bytes: Option<&[u8]>) -> Option<u64> {
    bytes.and_then(|bytes| bytes.try_into().ok()).map(u64::from_be_bytes)
}

/// Collects values by key from rows of `p, c, v` or `k, v`.
fn read_rows(rows: &Rows, values: &mut BTreeMap<u64, Value>) {
    for row in rows.iter() {
        let (key, value) = match row[..] {
            [p, c, v] => (bigint(p).zip(bigint(c)).map(|(p, c)| p * ROWS_PER_PARTITION + c), v),
            [k, v] => (bigint(k), v),
            _ => continue,
        };
        let Some(key) = key else { continue };
        values.insert(key, value.map(|text| String::from_utf8_lossy(text).into_owned()));
    }
}

pub(super) fn client_ip(workload: Workload, number: u64) -> IpAddr {
    IpAddr::from([10, 1, workload as u8, u8::try_from(number + 1).unwrap_or(u8::MAX)])
}

/// A workload client.
pub(crate) struct ClientTask {
    workload: Workload,
    /// Counts from zero in each workload.
    number: u64,
    random: SeededRandom,
    context: WorkloadContext,
    host: SimHost,
    connection: Option<(usize, Client)>,
    /// Expected state of the table that only this client uses.
    private_table: Option<PrivateTable>,
    /// Expected state of this client's table in [`Workload::Indexes`].
    indexed_table: IndexedTable,
    /// The partitions of `sim.cold` that this client inserted and may still delete.
    cold_partitions: Vec<u64>,
    write_count: u64,
    /// Offset of this client's clock, in microseconds.
    skew_micros: i64,
}

impl ClientTask {
    pub(crate) fn new(
        workload: Workload,
        number: u64,
        seed: u64,
        context: WorkloadContext,
    ) -> Self {
        let host = context.network.host(client_ip(workload, number));
        let random = SeededRandom::new(seed);
        let skew_micros = i64::try_from(random.below(CLIENT_SKEW_MAX_MICROS)).unwrap_or(0);
        let (connection, private_table) = (None, None);
        let indexed_table = IndexedTable::new("sim", number);
        ClientTask {
            workload,
            number,
            random,
            context,
            host,
            connection,
            private_table,
            indexed_table,
            cold_partitions: Vec::new(),
            write_count: 0,
            skew_micros,
        }
    }

    /// Runs the workload until stopped.
    pub(crate) async fn run(mut self) {
        while !self.context.stop.load(Ordering::SeqCst) {
            self.await_end_of_pause().await;
            let (operation, think_time_max) = match self.workload {
                Workload::Rows => (self.random.below(100), 60_000),
                Workload::Deletions if self.random.next_bool(0.4) => (OP_COLD_ROWS, 300_000),
                Workload::Deletions => (self.random.below(100), 300_000),
                Workload::Schema => (OP_SCHEMA, 600_000),
                Workload::Transactions => (OP_TRANSACTION, 100_000),
                Workload::UniqueKeys => (OP_UNIQUE_KEYS, 60_000),
                Workload::Indexes => (OP_INDEXES, 40_000),
                Workload::Changes => (OP_CHANGES, 80_000),
                Workload::Views => (OP_VIEWS, 150_000),
                Workload::MultiPartition => (OP_MULTI_PARTITION, 2_000),
                Workload::Records => (OP_RECORDS, 2_000),
            };
            let think_time = Duration::from_micros(self.random.below(think_time_max));
            self.context.runtime.sleep(think_time).await;
            match operation {
                0..30 => self.write_row().await,
                30..40 => self.write_unique_key().await,
                40..48 => self.write_batch().await,
                48..OP_PRIVATE_TABLE => self.increment().await,
                OP_PRIVATE_TABLE => self.use_private_table().await,
                OP_SCHEMA..OP_READ => self.change_schema().await,
                OP_READ..84 => self.read_row().await,
                84..92 => self.read_partition().await,
                92..96 => self.read_counter().await,
                OP_TRANSACTION => self.run_transaction().await,
                OP_UNIQUE_KEYS => self.use_unique_keys().await,
                OP_COLD_ROWS => self.write_cold_rows().await,
                OP_INDEXES => self.use_indexed_table().await,
                OP_CHANGES => self.use_change_log().await,
                OP_VIEWS => self.use_views().await,
                OP_MULTI_PARTITION => self.use_multiple_partitions().await,
                OP_RECORDS => self.use_records().await,
                _ => self.scan().await,
            }
            let progress = *locked(&self.context.oracle).progress_of(self.workload);
            if progress.is_sufficient() {
                self.pause_in_mixed_run().await;
            }
        }
        match self.workload {
            Workload::Transactions => self.read_all_partitions().await,
            Workload::Indexes => self.verify_indexed_table().await,
            _ => self.verify_private_table().await,
        }
        self.context.active_clients.fetch_sub(1, Ordering::SeqCst);
    }

    async fn pause_in_mixed_run(&mut self) {
        if self.context.options.mix.is_some() {
            let pause = Duration::from_millis(self.random.below(PAUSE_MAX_MILLIS));
            self.context.runtime.sleep(pause).await;
        }
    }

    /// Waits while the clients are paused, as they are during a jump of all clocks.
    async fn await_end_of_pause(&mut self) {
        while self.context.clock.monotonic() < locked(&self.context.oracle).clients_paused_until {
            self.context.runtime.sleep(PAUSE_POLL_INTERVAL).await;
        }
    }

    /// Returns whether the tombstones of this client's tables may be purged during the run.
    fn has_short_grace(&self) -> bool {
        self.workload == Workload::Records || self.context.options.gc_grace().is_some()
    }

    fn random_key(&self) -> u64 {
        self.random.below(KEYS)
    }

    fn new_value(&mut self) -> String {
        self.write_count += 1;
        let padding = "-".repeat(usize::try_from(self.random.below(200)).unwrap_or(0));
        format!("c{}w{}{padding}", self.number, self.write_count)
    }

    fn new_write(&mut self, keys: Vec<(u64, Value)>) -> Write {
        self.new_backdated_write(keys, 0)
    }

    fn new_backdated_write(&mut self, keys: Vec<(u64, Value)>, age_micros: i64) -> Write {
        let preferred = self.context.clock.wall_micros() + self.skew_micros - age_micros;
        let mut oracle = locked(&self.context.oracle);
        let write = Write { timestamp: oracle.timestamp(preferred, self.number), keys };
        oracle.begin(&write);
        write
    }

    /// Keeps the current connection or opens a new one, and returns its node.
    async fn connect(&mut self) -> Result<usize, QueryError> {
        // Clients stay with a node for a while.
        if self.connection.is_some() && self.random.next_bool(0.05) {
            self.connection = None;
        }
        if let Some((node, _)) = &self.connection {
            return Ok(*node);
        }
        let node = match self.workload {
            Workload::UniqueKeys => self.number % self.context.options.nodes as u64,
            Workload::Rows | Workload::Schema => self.random.below(self.context.nodes.len() as u64),
            _ => {
                let members = self.context.members();
                members[self.random.below(members.len() as u64) as usize] as u64
            }
        };
        let node = usize::try_from(node).unwrap_or(0);
        self.connect_to(node).await?;
        Ok(node)
    }

    /// Replaces the current connection with one to `node`.
    async fn connect_to(&mut self, node: usize) -> Result<(), QueryError> {
        self.connection = None;
        let address = self.context.nodes[node].address;
        let runtime: Arc<dyn Runtime> = Arc::new(self.context.runtime.clone());
        let role = super::service_levels::role_of(self.number);
        match Client::connect_as(&self.host, runtime, address, &role).await {
            Ok(client) => {
                self.connection = Some((node, client));
                Ok(())
            }
            Err(error) => {
                let backoff = Duration::from_millis(1 + self.random.below(200));
                self.context.runtime.sleep(backoff).await;
                // No request was sent, so this counts as a rejection.
                Err(QueryError::Rejected(cql_lite::wire::ErrorBody::server(error)))
            }
        }
    }

    /// Executes a statement, connecting first if needed.
    async fn execute(&mut self, text: &str, params: QueryParams<'_>) -> Result<Rows, QueryError> {
        self.connect().await?;
        self.execute_on_connection(text, params, true).await
    }

    /// Executes a statement on the current connection. Unless `schema_is_current`, the node may
    /// reject it as invalid.
    async fn execute_on_connection(
        &mut self,
        text: &str,
        params: QueryParams<'_>,
        schema_is_current: bool,
    ) -> Result<Rows, QueryError> {
        self.await_end_of_pause().await;
        let Some((node, client)) = &mut self.connection else {
            return Err(QueryError::Unknown("no connection".to_owned()));
        };
        let node = *node;
        let level_name = consistency_name(params.consistency);
        let start_time = self.context.clock.monotonic();
        let result = client.query(text, params).await;
        // The multi-partition workload counts its own progress.
        if let Ok(rows) = &result
            && self.workload != Workload::MultiPartition
        {
            locked(&self.context.oracle).progress_of(self.workload).record_success(text, rows);
        }
        let elapsed = self.context.clock.monotonic().saturating_sub(start_time).as_secs_f64();
        let summary = match &result {
            Ok(rows) if rows.is_empty() => "ok".to_owned(),
            Ok(rows) => format_rows(rows),
            Err(error) => error.to_string(),
        };
        let timestamp_suffix =
            params.timestamp.map_or_else(String::new, |timestamp| format!(" @{timestamp}"));
        let text: String = text.chars().take(240).collect();
        self.context.log.append(&format!(
            "{:?} client {} -> node {node}: {text}{timestamp_suffix} {level_name}: {summary} \
             ({elapsed:.3} s)",
            self.workload, self.number
        ));
        match &result {
            Err(QueryError::Invalid(error)) => {
                if !schema_is_current && error.kind == ErrorKind::Invalid {
                    return Err(QueryError::Rejected(error.clone()));
                }
                let message = format!("node {node} rejected {text}: {error:?}");
                locked(&self.context.oracle).record_violation(message);
            }
            Err(QueryError::Unknown(_)) => self.connection = None,
            _ => {}
        }
        result
    }

    async fn write(&mut self, text: &str, write: Write, is_batch: bool) {
        let consistency = if is_batch {
            ConsistencyModel::random_level(&self.random)
        } else {
            ConsistencyModel::random_write_level(&self.random)
        };
        self.write_at(text, write, consistency).await;
    }

    async fn write_at(&mut self, text: &str, write: Write, consistency: Consistency) {
        let start_time = self.context.clock.monotonic();
        let loss_count = locked(&self.context.oracle).loss_count();
        let params =
            QueryParams { timestamp: Some(write.timestamp), ..QueryParams::new(consistency) };
        let result = self.execute(text, params).await;
        let mut oracle = locked(&self.context.oracle);
        match result {
            Ok(_) => {
                let guarantee = self.context.consistency_model.guarantee(consistency);
                let may_be_lost =
                    guarantee == Some(Guarantee::Weak) && oracle.loss_count() != loss_count;
                if let Some(guarantee) = guarantee.filter(|_| !may_be_lost) {
                    oracle.acknowledge(&write, guarantee);
                }
                oracle.acknowledged_writes.push(AcknowledgedWrite {
                    write,
                    coordinator: self.connection.as_ref().map_or(0, |(node, _)| *node),
                    in_flight: start_time..self.context.clock.monotonic(),
                    reached_quorum: guarantee >= Some(Guarantee::Quorum),
                });
            }
            Err(QueryError::Rejected(_)) => oracle.reject(&write),
            Err(_) if text.starts_with("BEGIN BATCH") => oracle.mark_batch_unknown(write),
            Err(_) => {}
        }
    }

    async fn write_row(&mut self) {
        let key = self.random_key();
        let value = self.random.next_bool(0.8).then(|| self.new_value());
        let write = self.new_write(vec![(key, value.clone())]);
        self.write(&write_statement(key, &value), write, false).await;
    }

    async fn write_unique_key(&mut self) {
        let value = self.new_value();
        let key =
            FIRST_WRITE_ONCE_KEY + self.number * WRITE_ONCE_KEYS_PER_CLIENT + self.write_count;
        let write = self.new_write(vec![(key, Some(value.clone()))]);
        self.write(&write_statement(key, &Some(value)), write, false).await;
    }

    async fn write_batch(&mut self) {
        let first = self.random_key();
        let keys = [first, (first + 5) % KEYS, (first + 11) % KEYS];
        let keys: Vec<_> = keys.into_iter().map(|key| (key, Some(self.new_value()))).collect();
        let write = self.new_write(keys);
        let mut text = String::from("BEGIN BATCH ");
        for (key, value) in &write.keys {
            text += &write_statement(*key, value);
            text += "; ";
        }
        text += "APPLY BATCH";
        self.write(&text, write, true).await;
    }

    async fn increment(&mut self) {
        let counter = self.random.below(COUNTERS);
        locked(&self.context.oracle).begin_increment(counter);
        let text = format!("UPDATE sim.counts SET n = n + 1 WHERE k = {counter}");
        let result = self.execute(&text, QueryParams::new(Consistency::Quorum)).await;
        let mut oracle = locked(&self.context.oracle);
        match result {
            Ok(_) => oracle.acknowledge_increment(counter),
            Err(QueryError::Rejected(_)) => oracle.reject_increment(counter),
            Err(_) => {}
        }
    }

    async fn read(&mut self, text: &str, keys: &[u64], consistency: Consistency) {
        let guarantee =
            self.context.consistency_model.guarantee(consistency).unwrap_or(Guarantee::Weak);
        let stable_ownership_epoch = self.context.stable_ownership_epoch();
        let start = locked(&self.context.oracle).begin_read(keys, guarantee);
        let Ok(values) = self.fetch_all_pages(text, consistency).await else { return };
        let node = self.connection.as_ref().map_or(0, |(node, _)| *node);
        let reader =
            format!("client {} via node {node} at {}", self.number, consistency_name(consistency));
        let is_monotonic = self.context.is_monotonic(stable_ownership_epoch);
        let mut oracle = locked(&self.context.oracle);
        for key in keys {
            let value = values.get(key).cloned().flatten();
            oracle.observe(&start, *key, &value, is_monotonic, &reader);
        }
    }

    /// Fetches all pages of a query for `p, c, v`.
    async fn fetch_all_pages(
        &mut self,
        text: &str,
        consistency: Consistency,
    ) -> Result<BTreeMap<u64, Value>, QueryError> {
        let (mut values, mut state) = (BTreeMap::new(), None::<Vec<u8>>);
        loop {
            let page = Some((PAGE_ROWS, state.as_deref()));
            let rows =
                self.execute(text, QueryParams { page, ..QueryParams::new(consistency) }).await?;
            read_rows(&rows, &mut values);
            state.clone_from(&rows.metadata.paging_state);
            if state.is_none() {
                return Ok(values);
            }
        }
    }

    async fn read_row(&mut self) {
        let key = self.random_key();
        let (p, c) = (key / ROWS_PER_PARTITION, key % ROWS_PER_PARTITION);
        let text = format!("SELECT p, c, v FROM sim.rows WHERE p = {p} AND c = {c}");
        let consistency = ConsistencyModel::random_level(&self.random);
        self.read(&text, &[key], consistency).await;
    }

    async fn read_partition(&mut self) {
        let p = self.random.below(PARTITIONS);
        let first = p * ROWS_PER_PARTITION;
        let keys: Vec<u64> = (first..first + ROWS_PER_PARTITION).collect();
        let order = if self.random.next_bool(0.3) { " ORDER BY c DESC" } else { "" };
        let text = format!("SELECT p, c, v FROM sim.rows WHERE p = {p}{order}");
        let consistency = ConsistencyModel::random_level(&self.random);
        self.read(&text, &keys, consistency).await;
    }

    async fn scan(&mut self) {
        let keys: Vec<u64> = (0..KEYS).collect();
        let consistency = ConsistencyModel::random_level(&self.random);
        self.read("SELECT p, c, v FROM sim.rows", &keys, consistency).await;
    }

    async fn read_counter(&mut self) {
        let counter = self.random.below(COUNTERS);
        let floor = locked(&self.context.oracle).counter_floor(counter);
        self.observe_counter(counter, floor, Consistency::Quorum).await;
    }

    async fn observe_counter(&mut self, counter: u64, floor: i64, consistency: Consistency) {
        let stable_ownership_epoch = self.context.stable_ownership_epoch();
        let text = format!("SELECT n FROM sim.counts WHERE k = {counter}");
        let Ok(rows) = self.execute(&text, QueryParams::new(consistency)).await else { return };
        let count = rows.iter().next().and_then(|row| bigint(row.first().copied().flatten()));
        let count = i64::try_from(count.unwrap_or(0)).unwrap_or(-1);
        let node = self.connection.as_ref().map_or(0, |(node, _)| *node);
        let reader =
            format!("client {} via node {node} at {}", self.number, consistency_name(consistency));
        let is_monotonic = self.context.is_monotonic(stable_ownership_epoch);
        locked(&self.context.oracle).observe_counter(counter, floor, count, is_monotonic, &reader);
    }
}

/// Formats a cell if it is a `list<bigint>`.
fn format_list(bytes: &[u8]) -> Option<String> {
    let elements = list_elements(bytes).ok()?.map(|element| bigint(element.ok()));
    let elements: Option<Vec<u64>> = elements.collect();
    Some(format!("{:?}", elements?))
}

/// Formats rows compactly for the event log.
fn format_rows(rows: &Rows) -> String {
    let cell = |cell: &Option<&[u8]>| match cell {
        None => "null".to_owned(),
        Some([flag @ (0 | 1)]) => (*flag == 1).to_string(),
        Some(bytes) => match bigint(Some(bytes)).filter(|number| *number < 1 << 40) {
            Some(number) => number.to_string(),
            None => format_list(bytes)
                .unwrap_or_else(|| String::from_utf8_lossy(bytes).trim_end_matches('-').to_owned()),
        },
    };
    let row = |row: Vec<Option<&[u8]>>| row.iter().map(cell).collect::<Vec<_>>().join(" ");
    rows.iter().map(row).collect::<Vec<_>>().join(" | ")
}

/// The harness's own connection to a node, used by the checks.
pub(crate) struct Inspector {
    client: Client,
}

impl Inspector {
    /// Connects to a node.
    pub(crate) async fn connect(
        context: WorkloadContext,
        node: usize,
    ) -> Result<Inspector, String> {
        let host = context.network.host(IpAddr::from([10, 0, 2, 1]));
        let address = context.nodes[node].address;
        let runtime: Arc<dyn Runtime> = Arc::new(context.runtime.clone());
        let client = Client::connect(&host, runtime, address).await?;
        Ok(Inspector { client })
    }

    /// Executes a statement.
    pub(crate) async fn execute(
        &mut self,
        text: &str,
        consistency: Consistency,
    ) -> Result<Rows, String> {
        self.client
            .query(text, QueryParams::new(consistency))
            .await
            .map_err(|error| error.to_string())
    }

    /// Reads all keys: each partition in turn, then the other tables.
    pub(crate) async fn read_all_rows(
        &mut self,
        consistency: Consistency,
    ) -> Result<BTreeMap<u64, Value>, String> {
        let mut values: BTreeMap<u64, Value> = (0..KEYS).map(|key| (key, None)).collect();
        for p in 0..PARTITIONS {
            let text = format!("SELECT p, c, v FROM sim.rows WHERE p = {p}");
            read_rows(&self.execute(&text, consistency).await?, &mut values);
        }
        for text in ["SELECT k, v FROM sim.quiet", "SELECT p, c, v FROM sim.cold"] {
            read_rows(&self.execute(text, consistency).await?, &mut values);
        }
        Ok(values)
    }

    /// Reads all counters.
    pub(crate) async fn read_counters(
        &mut self,
        consistency: Consistency,
    ) -> Result<BTreeMap<u64, i64>, String> {
        let mut values = BTreeMap::new();
        for counter in 0..COUNTERS {
            let text = format!("SELECT n FROM sim.counts WHERE k = {counter}");
            let rows = self.execute(&text, consistency).await?;
            let count = rows.iter().next().and_then(|row| bigint(row.first().copied().flatten()));
            values.insert(counter, i64::try_from(count.unwrap_or(0)).unwrap_or(-1));
        }
        Ok(values)
    }

    /// Returns the keyspace's table names, and its columns as `table.column`.
    pub(crate) async fn tables(&mut self) -> Result<Vec<String>, String> {
        let mut names = Vec::new();
        for selection in [
            "table_name FROM system_schema.tables",
            "table_name, column_name FROM system_schema.columns",
        ] {
            let text = format!("SELECT {selection} WHERE keyspace_name = 'sim'");
            let rows = self.execute(&text, Consistency::One).await?;
            let name = |row: Vec<Option<&[u8]>>| {
                let components = row.into_iter().flatten().map(String::from_utf8_lossy);
                components.collect::<Vec<_>>().join(".")
            };
            names.extend(rows.iter().map(name));
        }
        Ok(names)
    }
}
