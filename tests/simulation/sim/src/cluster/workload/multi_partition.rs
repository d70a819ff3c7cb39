//! List-append and bank workloads on transactional tables in two keyspaces.
//!
//! All clients contend for a few hot partitions. A partition is abandoned after some writes or
//! after an unknown outcome, so that its locks and decisions meet repairs and range movements.
//!
//! Requests are sent in bursts, and faults begin during them. Few requests then suffice for much
//! contention and many interrupted transactions.

mod backups;
mod bank;
mod request;

use std::collections::BTreeMap;
use std::time::Duration;

use cql_lite::wire::{Consistency, Rows};
use helenus_node::Node;
use helenus_platform::clock::Clock;
use helenus_platform::random::Random;
use helenus_platform::runtime::Runtime;

use super::{ClientTask, QueryError, QueryParams};
use crate::cluster::oracle::Oracle;
use crate::cluster::serializability::{History, Outcome, TransactionId};
use crate::cluster::{Fault, Simulation, Workload};
use crate::workload::locked;
use bank::Bank;
use request::{COLUMNS, Condition, Form, Key, Request, Row, TABLES};

const BURST_INTERVAL: Duration = Duration::from_millis(400);
/// The requests of a burst start within this many times the maximum latency, which is about as long
/// as a transaction takes. Each can thus meet the others at any step.
const BURST_LATENCIES: u32 = 6;
/// Two in each table.
const HOT_PARTITIONS: usize = 2 * TABLES.len();
const ROWS_PER_PARTITION: u64 = 2;
/// Number of appends after which a partition is abandoned. Coordinators soon take turns on a
/// contended partition, so they race mostly on new ones.
const APPENDS_MAX: usize = 10;
const LEVELS: [Consistency; 8] = {
    use Consistency::{All, LocalOne, LocalQuorum, One, Quorum};
    [One, LocalOne, LocalOne, Quorum, Quorum, LocalQuorum, LocalQuorum, All]
};
/// Number of rows in each of the final transactions.
const FINAL_ROWS: usize = 8;
/// Time allowed for the purge. Some ballots come from clocks that ran ahead.
const PURGE_TIMEOUT: Duration = Duration::from_secs(120);
const PURGE_POLL_INTERVAL: Duration = Duration::from_millis(500);
const DAY_MICROS: i64 = 86_400_000_000;

/// The state that the clients share.
#[derive(Debug, Default)]
pub(crate) struct MultiPartition {
    history: History<Key>,
    bank: Bank,
    /// Each slot's partition is its generation times [`HOT_PARTITIONS`] plus its index.
    generations: [u64; HOT_PARTITIONS],
    /// The number of appends to the partition in each slot.
    appends: [usize; HOT_PARTITIONS],
    /// The list of each key in use, according to the latest responses.
    expected: BTreeMap<Key, Vec<TransactionId>>,
    /// The keys that each transaction writes.
    writes: BTreeMap<TransactionId, Vec<Key>>,
    /// For [`crate::cluster::Report::events`].
    events: Vec<&'static str>,
}

impl MultiPartition {
    fn hot_key(&self, slot: usize, row: u64) -> Key {
        let partition = self.generations[slot] * HOT_PARTITIONS as u64 + slot as u64;
        Key { table: slot % TABLES.len(), partition, row }
    }

    /// Returns the slot of a key, unless its partition is not hot.
    fn slot(&self, key: Key) -> Option<usize> {
        (0..HOT_PARTITIONS).find(|slot| self.hot_key(*slot, key.row) == key)
    }

    /// Unless the keyspaces `are_replicated_alike`, nodes reject a write that involves both. Few
    /// requests then try it.
    fn generate(&mut self, random: &dyn Random, are_replicated_alike: bool) -> Request {
        if random.next_bool(0.25) {
            self.bank.has_one_keyspace = !are_replicated_alike;
            return self.bank.generate(random);
        }
        loop {
            let request = self.generate_list_request(random);
            let mut keys = request.written_keys();
            keys.extend(&request.reads);
            let is_in_second = |key: &Key| key.table == TABLES.len() - 1;
            let spans_keyspaces = keys.iter().any(is_in_second) && !keys.iter().all(is_in_second);
            let is_valid = are_replicated_alike || !spans_keyspaces || request.writes.is_empty();
            if is_valid || random.next_bool(0.1) {
                return request;
            }
        }
    }

    fn generate_list_request(&self, random: &dyn Random) -> Request {
        let mut keys = Vec::new();
        for slot in 0..HOT_PARTITIONS {
            keys.extend((0..ROWS_PER_PARTITION).map(|row| self.hot_key(slot, row)));
        }
        // Most requests use only the first row, so that they conflict in more than their partition.
        if random.next_bool(0.7) {
            keys.retain(|key| key.row == 0);
        }
        let some_keys = |max: u64| sample(random, keys.clone(), 1 + random.below(max) as usize);
        let key = some_keys(1)[0];
        let is_neighbor = |other: &Key| (other.table, other.row) == (key.table, key.row);
        let neighbors: Vec<Key> = keys.iter().copied().filter(is_neighbor).collect();
        let mut request = match random.below(100) {
            0..50 => Request::new(Form::Transaction, &some_keys(3), &some_keys(3)),
            50..55 => Request::new(Form::Transaction, &[], &some_keys(4)),
            55..70 => Request::new(Form::Transaction, &some_keys(5), &[]),
            70..76 => Request::new(Form::Select, &[key], &[]),
            76..82 => Request::new(Form::Select, &neighbors, &[]),
            82..86 => Request::new(Form::Update, &[], &[key]),
            86..88 => Request::new(Form::Update, &[], &neighbors),
            88..91 => Request::new(Form::LoggedBatch, &[], &some_keys(3)),
            91..94 => Request::new(Form::UnloggedBatch, &[], &some_keys(3)),
            _ => Request::new(Form::ConditionalUpdate, &[key], &[key]),
        };
        let reads_and_writes = !request.reads.is_empty() && !request.writes.is_empty();
        if request.form == Form::ConditionalUpdate || (reads_and_writes && random.next_bool(0.3)) {
            let expected = self.expected.get(&request.reads[0]).cloned().unwrap_or_default();
            request.condition = Some(Condition::ListEquals(expected));
        }
        request
    }

    fn invoke(&mut self, request: &Request) -> TransactionId {
        let keys = request.written_keys();
        for key in &keys {
            self.expected.entry(*key).or_default();
        }
        let id = self.history.invoke(keys.clone());
        self.writes.insert(id, keys);
        self.bank.invoke(id, request);
        id
    }

    /// Records a successful response.
    fn complete(
        &mut self,
        id: TransactionId,
        request: &Request,
        rows: &[Row],
    ) -> Result<Outcome, String> {
        let is_met = request.condition.as_ref().is_none_or(|condition| condition.holds(&rows[0]));
        let outcome = if is_met { Outcome::Committed } else { Outcome::ConditionNotMet };
        let lists = rows.iter().map(|row| row.list.clone());
        let reads: Vec<_> = request.reads.iter().copied().zip(lists).collect();
        self.expected.extend(reads.iter().cloned());
        self.history.complete(id, outcome, reads);
        if is_met {
            for key in request.written_keys() {
                self.expected.entry(key).or_default().push(id);
                self.count_appends(key, 1);
            }
        }
        self.events.push(match request.form {
            _ if !is_met => "conditions not met",
            Form::Transaction if request.writes.is_empty() => "read-only transactions",
            Form::Transaction => "transactions applied",
            Form::Select => "ordinary reads",
            Form::Update | Form::ConditionalUpdate => "ordinary writes",
            Form::LoggedBatch | Form::UnloggedBatch => "batches",
        });
        let event = self.bank.observe(request, rows)?;
        self.events.extend(event);
        Ok(outcome)
    }

    fn fail(&mut self, id: TransactionId, request: &Request, error: &QueryError) -> Outcome {
        if !matches!(error, QueryError::Unknown(_)) || request.writes.is_empty() {
            self.history.complete(id, Outcome::Rejected, Vec::new());
            self.events.push("transactions failed");
            return Outcome::Rejected;
        }
        self.events.push("unknown outcomes");
        // Clients recover the transaction through its other partitions, if it has any.
        self.count_appends(request.writes[0].0, APPENDS_MAX);
        Outcome::Unknown
    }

    fn count_appends(&mut self, key: Key, count: usize) {
        let Some(slot) = self.slot(key) else { return };
        self.appends[slot] += count;
        if self.appends[slot] >= APPENDS_MAX {
            self.appends[slot] = 0;
            self.generations[slot] += 1;
        }
    }
}

fn time_since_burst(time: Duration) -> Duration {
    Duration::from_nanos((time.as_nanos() % BURST_INTERVAL.as_nanos()) as u64)
}

/// Returns `count` distinct keys in random order.
fn sample(random: &dyn Random, mut keys: Vec<Key>, count: usize) -> Vec<Key> {
    let mut chosen = Vec::new();
    for _ in 0..count {
        chosen.push(keys.swap_remove(random.below(keys.len() as u64) as usize));
    }
    chosen
}

/// Returns the statements that create the workload's tables.
pub(in crate::cluster) fn create_tables() -> Vec<String> {
    let create = |(name, mode)| {
        format!("CREATE TABLE {name} ({COLUMNS}) WITH transactional_mode = '{mode}'")
    };
    TABLES.map(create).to_vec()
}

/// Records a response. Only transactions across partitions count as progress.
fn record(
    oracle: &mut Oracle,
    id: TransactionId,
    request: &Request,
    response: &Result<Rows, QueryError>,
) -> Result<Outcome, String> {
    let result = match response {
        Ok(result) => result,
        Err(error) => return Ok(oracle.multi_partition.fail(id, request, error)),
    };
    let rows = request.decode(result).ok_or_else(|| format!("malformed result: {result:?}"))?;
    let outcome = oracle.multi_partition.complete(id, request, &rows)?;
    oracle.record_check();
    let spans_partitions = |keys: &[Key]| keys.iter().any(|key| key.partition != keys[0].partition);
    if request.form == Form::Transaction {
        if outcome == Outcome::Committed && spans_partitions(&request.written_keys()) {
            oracle.progress_of(Workload::MultiPartition).writes += 1;
        } else if spans_partitions(&request.reads) {
            oracle.progress_of(Workload::MultiPartition).reads += 1;
        }
    }
    Ok(outcome)
}

impl ClientTask {
    /// Waits until some moment of the next burst.
    pub(super) async fn await_burst(&mut self) {
        let now = self.context.clock.monotonic();
        let spread = self.context.options.latency_max * BURST_LATENCIES;
        let jitter = Duration::from_micros(self.random.below(spread.as_micros() as u64));
        self.context.runtime.sleep(BURST_INTERVAL - time_since_burst(now) + jitter).await;
    }

    pub(super) async fn use_multiple_partitions(&mut self) {
        if self.connect().await.is_err() {
            return;
        }
        self.await_burst().await;
        let are_alike = self.context.options.are_keyspaces_replicated_alike();
        let request =
            locked(&self.context.oracle).multi_partition.generate(&self.random, are_alike);
        let mut consistency = LEVELS[self.random.below(LEVELS.len() as u64) as usize];
        if request.form == Form::Select && TABLES[request.reads[0].table].1 == "mixed_reads" {
            consistency = Consistency::LocalSerial;
        }
        self.execute_request(&request, consistency).await;
    }

    async fn execute_request(&mut self, request: &Request, consistency: Consistency) -> Outcome {
        // A transactional table must ignore the driver's timestamp, and LOCAL_SERIAL means SERIAL.
        let params = QueryParams {
            serial_consistency: self.random.next_bool(0.5).then_some(Consistency::LocalSerial),
            timestamp: Some(self.context.clock.wall_micros() - self.skew_micros),
            ..QueryParams::new(consistency)
        };
        let id = locked(&self.context.oracle).multi_partition.invoke(request);
        let text = request.cql(id);
        self.context.log.append(&format!("client {} starts T{id}: {text}", self.number));
        let response = self.execute_on_connection(&text, params, true).await;
        let mut oracle = locked(&self.context.oracle);
        record(&mut oracle, id, request, &response).unwrap_or_else(|violation| {
            oracle.record_violation(format!("T{id}: {violation}"));
            Outcome::Unknown
        })
    }
}

impl Simulation {
    /// Delays a planned fault until some moment of the next burst. Simultaneous faults remain so.
    pub(in crate::cluster) fn align_with_burst(&self, fault: &Fault) -> Fault {
        let offset = time_since_burst(self.now() + fault.start_time);
        let burst = self.options.latency_max * BURST_LATENCIES * 3 / 2;
        let position = burst.mul_f64(offset.div_duration_f64(BURST_INTERVAL));
        let start_time = fault.start_time + (BURST_INTERVAL - offset) + position;
        Fault { start_time, ..fault.clone() }
    }

    /// Checks that Paxos repair alone resolves and purges all state, and that every row can then be
    /// read and written.
    pub(in crate::cluster) fn check_multi_partition_recovery(&self) -> Result<(), String> {
        self.await_paxos_purge()?;
        let keys: Vec<Key> =
            locked(&self.oracle).multi_partition.expected.keys().copied().collect();
        // One transaction cannot write keyspaces whose replication differs.
        let tables = keys.chunk_by(|left, right| left.table == right.table);
        for keys in tables.flat_map(|keys| keys.chunks(FINAL_ROWS)) {
            self.retry_until_ok("a final transaction", || {
                let mut client = self.new_client(Workload::MultiPartition);
                let request = Request::new(Form::Transaction, keys, keys);
                async move {
                    client.connect().await.map_err(|error| error.to_string())?;
                    match client.execute_request(&request, Consistency::Quorum).await {
                        Outcome::Committed => Ok(()),
                        outcome => Err(format!("{request:?}: {outcome:?}")),
                    }
                }
            })?;
        }
        self.check_backups()
    }

    fn await_paxos_purge(&self) -> Result<(), String> {
        let deadline = self.now() + PURGE_TIMEOUT;
        // A node that joins during a jump knows no other time, and one that restarts takes the jump
        // for its downtime. A round that has no quorum without the latter needs a future ballot.
        let machines = self.cluster.machines.iter();
        let restarted = machines.filter(|machine| machine.start_lead_max.get() > DAY_MICROS);
        let mut before_micros = i64::MAX;
        if self.has_joined_during_jump.get()
            || 2 * restarted.count() >= self.options.replication_factor
        {
            before_micros = self.cluster.clock.wall_micros() + DAY_MICROS;
        }
        loop {
            let mut remaining = Vec::new();
            for (number, node) in self.serving_nodes() {
                if has_paxos_state(&node, before_micros)? {
                    remaining.push(number);
                }
            }
            if remaining.is_empty() {
                self.cluster.log.append("--- all Paxos state purged");
                return Ok(());
            }
            if self.now() > deadline {
                return Err(format!(
                    "Paxos state remains on {remaining:?} after {PURGE_TIMEOUT:?}"
                ));
            }
            // No fault is scheduled any more, so the checks need not run every millisecond.
            self.cluster.run_for(PURGE_POLL_INTERVAL);
            self.check_failures()?;
        }
    }

    /// Checks the history so far. It must be strictly serializable even if the run has failed.
    pub(in crate::cluster) fn check_serializability(&self) {
        if !self.options.runs(Workload::MultiPartition) {
            return;
        }
        let mut oracle = locked(&self.oracle);
        let MultiPartition { history, events, .. } = &oracle.multi_partition;
        for event in events {
            self.count(event, 1);
        }
        self.count("unknown outcomes that committed", history.observed_unknown_count() as u64);
        for violation in history.violations() {
            oracle.record_violation(violation);
        }
    }
}

/// Returns whether the node has state whose ballots are all below `before_micros`.
fn has_paxos_state(node: &Node, before_micros: i64) -> Result<bool, String> {
    let mut has_state = false;
    let scanned = node.services().paxos.store.scan(None, |_, _, stored| {
        has_state |= stored.highest_ballot().0 < before_micros;
        !has_state
    });
    scanned.map_err(|error| error.to_string())?;
    Ok(has_state)
}
