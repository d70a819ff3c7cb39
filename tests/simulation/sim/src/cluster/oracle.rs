//! Oracle for concurrent clients that write the same keys through several nodes.
//!
//! Every write has a unique client timestamp, so a key's newest write is known regardless of node
//! clocks. Each key has a *floor*: the newest timestamp acknowledged at QUORUM or returned by a
//! QUORUM read. A QUORUM read must return nothing older than the floor at its start. A write that
//! timed out or lost its connection is indeterminate: it may appear at any time until a newer one
//! raises the floor.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Workload;
use super::hints::AcknowledgedWrite;
use super::progress::Progress;
use super::workload::Transactions;

/// A row's value, or `None` if it is absent.
pub(crate) type Value = Option<String>;

/// A unique write timestamp in microseconds.
pub(crate) type Timestamp = i64;

/// The guarantee given by a consistency level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Guarantee {
    /// One replica.
    Weak,
    /// Intersects every other quorum.
    Quorum,
    /// Every replica.
    All,
}

/// A write of one or more keys with a single timestamp.
#[derive(Clone, Debug)]
pub(crate) struct Write {
    pub(crate) timestamp: Timestamp,
    pub(crate) keys: Vec<(u64, Value)>,
}

#[derive(Debug, Default)]
struct KeyState {
    /// Every write that started and was not definitely rejected.
    writes: BTreeMap<Timestamp, Value>,
    /// Newest timestamp guaranteed on a quorum, or zero.
    floor: Timestamp,
    /// Newest timestamp guaranteed on at least one replica.
    weak_floor: Timestamp,
    /// Newest timestamp that all replicas held at once. Every future replica must hold it too.
    replicated_floor: Timestamp,
}

impl KeyState {
    fn floor(&self, guarantee: Guarantee) -> Timestamp {
        match guarantee {
            Guarantee::Weak => Timestamp::MIN,
            Guarantee::Quorum => self.floor,
            Guarantee::All => self.floor.max(self.weak_floor),
        }
    }

    fn raise_floor(&mut self, timestamp: Timestamp, guarantee: Guarantee) {
        self.weak_floor = self.weak_floor.max(timestamp);
        if guarantee >= Guarantee::Quorum {
            self.floor = self.floor.max(timestamp);
        }
    }

    /// Returns the timestamp of the oldest write at or above `floor` that produces `value`, or zero
    /// for a row that was never written.
    fn oldest_matching_write(&self, value: &Value, floor: Timestamp) -> Option<Timestamp> {
        let matches =
            |(timestamp, written): (&Timestamp, &Value)| (written == value).then_some(*timestamp);
        let is_unwritten = value.is_none() && floor <= 0;
        if is_unwritten { Some(0) } else { self.writes.range(floor..).find_map(matches) }
    }
}

#[derive(Debug, Default)]
struct CounterState {
    /// Increments that started and were not definitely rejected.
    started: i64,
    acknowledged: i64,
    /// Highest value returned by a quorum read.
    observed: i64,
}

/// The floors at the start of a read.
#[derive(Clone, Debug)]
pub(crate) struct ReadStart {
    guarantee: Guarantee,
    floors: BTreeMap<u64, Timestamp>,
    loss_count: u64,
}

/// The oracle of one simulation.
#[derive(Debug, Default)]
pub(crate) struct Oracle {
    keys: BTreeMap<u64, KeyState>,
    /// Every timestamp issued.
    timestamps: BTreeSet<Timestamp>,
    counters: BTreeMap<u64, CounterState>,
    /// Logged batches with an unknown outcome. Each must end up fully applied or not at all.
    unknown_batches: Vec<Write>,
    /// Created tables, and whether a drop has started.
    tables: BTreeMap<String, bool>,
    /// Columns that were added to tables.
    columns: BTreeSet<(String, String)>,
    /// Whether writes acknowledged below QUORUM may be lost because their replica is replaced.
    ignore_weak_acks: bool,
    /// Number of times that a replica's data was lost, or had been restored after a loss.
    loss_count: u64,
    /// Whether ranges may move. An unacknowledged write seen below QUORUM may then be lost, because
    /// new replicas may stream from other nodes.
    ownership_may_change: bool,
    pub(crate) transactions: Transactions,
    pub(crate) multi_partition: super::workload::multi_partition::MultiPartition,
    pub(crate) changes: super::workload::changes::Changes,
    pub(crate) views: super::view_model::ViewModel,
    pub(crate) records: super::workload::records::Records,
    pub(crate) progress: BTreeMap<Workload, Progress>,
    /// Clients send nothing before this time, because the nodes would give it a wrong timestamp.
    pub(crate) clients_paused_until: Duration,
    pub(crate) acknowledged_writes: Vec<AcknowledgedWrite>,
    violations: Vec<String>,
    checks: u64,
}

impl Oracle {
    /// Creates an empty oracle. With `ignore_weak_acks`, writes acknowledged below QUORUM need not
    /// persist.
    pub(crate) fn new(ignore_weak_acks: bool) -> Self {
        Oracle { ignore_weak_acks, ..Oracle::default() }
    }

    pub(crate) fn progress_of(&mut self, workload: Workload) -> &mut Progress {
        self.progress.entry(workload).or_default()
    }

    /// Sets whether ranges may move from now on.
    pub(crate) fn set_ownership_may_change(&mut self, ownership_may_change: bool) {
        self.ownership_may_change = ownership_may_change;
    }

    /// Records that one replica loses its data. Until [`Self::end_loss`], only writes that reached
    /// a quorum or were passed to [`Self::record_survivor`] must persist.
    pub(crate) fn begin_loss(&mut self) {
        (self.ignore_weak_acks, self.loss_count) = (true, self.loss_count + 1);
        self.keys.values_mut().for_each(|key| key.weak_floor = key.floor);
    }

    /// Records that the lost replica has been restored or removed.
    pub(crate) fn end_loss(&mut self) {
        (self.ignore_weak_acks, self.loss_count) = (false, self.loss_count + 1);
    }

    pub(crate) fn loss_count(&self) -> u64 {
        self.loss_count
    }

    /// Records a write that is durable on a surviving replica, whether acknowledged or not.
    pub(crate) fn record_survivor(&mut self, key_id: u64, timestamp: Timestamp) {
        self.keys.entry(key_id).or_default().raise_floor(timestamp, Guarantee::Weak);
    }

    /// Records a write that is durable on all replicas, outside a range movement.
    pub(crate) fn record_fully_replicated(&mut self, key_id: u64, timestamp: Timestamp) {
        let key = self.keys.entry(key_id).or_default();
        key.replicated_floor = key.replicated_floor.max(timestamp);
    }

    /// Returns the key's newest timestamp that every replica must hold.
    pub(crate) fn replicated_floor(&self, key_id: u64) -> Timestamp {
        self.keys.get(&key_id).map_or(0, |key| key.replicated_floor)
    }

    /// Returns whether the key's write at `timestamp` is a deletion.
    pub(crate) fn is_deletion(&self, key_id: u64, timestamp: Timestamp) -> bool {
        self.keys.get(&key_id).and_then(|key| key.writes.get(&timestamp)) == Some(&None)
    }

    /// Returns a unique timestamp close to `preferred`.
    pub(crate) fn timestamp(&mut self, preferred: Timestamp, client: u64) -> Timestamp {
        // The last two digits identify the client, and the rest order its writes.
        let client_suffix = i64::try_from(client % 100).unwrap_or(0);
        let mut timestamp = preferred - preferred.rem_euclid(100) + client_suffix;
        while !self.timestamps.insert(timestamp) {
            timestamp += 100;
        }
        timestamp
    }

    pub(crate) fn begin(&mut self, write: &Write) {
        for (key_id, value) in &write.keys {
            let key = self.keys.entry(*key_id).or_default();
            key.writes.insert(write.timestamp, value.clone());
        }
    }

    pub(crate) fn acknowledge(&mut self, write: &Write, guarantee: Guarantee) {
        self.checks += 1;
        if guarantee == Guarantee::Weak && self.ignore_weak_acks {
            return;
        }
        for (key_id, _) in &write.keys {
            self.keys.entry(*key_id).or_default().raise_floor(write.timestamp, guarantee);
        }
    }

    /// Records that the write definitely had no effect.
    pub(crate) fn reject(&mut self, write: &Write) {
        for (key_id, _) in &write.keys {
            self.keys.entry(*key_id).or_default().writes.remove(&write.timestamp);
        }
    }

    /// Records a logged batch whose outcome is unknown.
    pub(crate) fn mark_batch_unknown(&mut self, write: Write) {
        self.unknown_batches.push(write);
    }

    /// Captures the floors of `keys` at the start of a read.
    pub(crate) fn begin_read(&self, keys: &[u64], guarantee: Guarantee) -> ReadStart {
        let floor = |key_id: &u64| self.keys.get(key_id).map_or(0, |key| key.floor(guarantee));
        let floors = keys.iter().map(|key_id| (*key_id, floor(key_id))).collect();
        ReadStart { guarantee, floors, loss_count: self.loss_count }
    }

    /// Checks a value returned to `reader`. With `is_monotonic`, the value also raises the key's
    /// floor.
    pub(crate) fn observe(
        &mut self,
        start: &ReadStart,
        key_id: u64,
        value: &Value,
        is_monotonic: bool,
        reader: &str,
    ) {
        if start.guarantee == Guarantee::All && start.loss_count != self.loss_count {
            // Its floors may include writes that only the lost replica held.
            return;
        }
        self.checks += 1;
        let floor = start.floors.get(&key_id).copied().unwrap_or(0);
        let ownership_may_change = self.ownership_may_change;
        let key = self.keys.entry(key_id).or_default();
        let is_phantom = value.is_some() && !key.writes.values().any(|written| written == value);
        if is_phantom {
            self.record_violation(format!(
                "{reader}: key {key_id} is {value:?}, which was never written"
            ));
            return;
        }
        if start.guarantee == Guarantee::Weak {
            if let (Some(_), Some(observed)) =
                (value, key.oldest_matching_write(value, Timestamp::MIN))
                && !self.ignore_weak_acks
                && !ownership_may_change
            {
                key.raise_floor(observed, Guarantee::Weak);
            }
            return;
        }
        match key.oldest_matching_write(value, floor) {
            Some(observed) if is_monotonic => key.raise_floor(observed, start.guarantee),
            Some(_) => {}
            None => {
                let candidates = key.writes.range(floor..).map(|(t, v)| format!("{t}: {v:?}"));
                let candidates: Vec<_> = candidates.collect();
                let observed = key.oldest_matching_write(value, Timestamp::MIN);
                let message = format!(
                    "{reader}: key {key_id} is {value:?} (timestamp {observed:?}), but the \
                     floor is {floor}; expected one of {candidates:?}"
                );
                self.record_violation(message);
            }
        }
    }

    pub(crate) fn begin_increment(&mut self, counter: u64) {
        self.counters.entry(counter).or_default().started += 1;
    }

    pub(crate) fn acknowledge_increment(&mut self, counter: u64) {
        self.checks += 1;
        self.counters.entry(counter).or_default().acknowledged += 1;
    }

    pub(crate) fn reject_increment(&mut self, counter: u64) {
        self.counters.entry(counter).or_default().started -= 1;
    }

    /// Returns the lowest value that a counter read starting now may return.
    pub(crate) fn counter_floor(&self, counter: u64) -> i64 {
        self.counters.get(&counter).map_or(0, |state| state.acknowledged.max(state.observed))
    }

    /// Like [`Self::observe`], for a counter that must be at least `floor`.
    pub(crate) fn observe_counter(
        &mut self,
        counter: u64,
        floor: i64,
        count: i64,
        is_monotonic: bool,
        reader: &str,
    ) {
        self.checks += 1;
        let state = self.counters.entry(counter).or_default();
        if count < floor || count > state.started {
            let message = format!(
                "{reader}: counter {counter} is {count}; expected at least {floor} and at \
                 most {}",
                state.started
            );
            self.record_violation(message);
            return;
        }
        if is_monotonic {
            state.observed = state.observed.max(count);
        }
    }

    /// Records an acknowledged CREATE TABLE.
    pub(crate) fn record_create_table(&mut self, name: &str) {
        self.checks += 1;
        self.tables.insert(name.to_owned(), false);
    }

    /// Records the start of a DROP TABLE.
    pub(crate) fn begin_drop_table(&mut self, name: &str) {
        self.tables.insert(name.to_owned(), true);
    }

    /// Returns the tables that were created and not dropped.
    pub(crate) fn tables(&self) -> impl Iterator<Item = &str> {
        self.tables.iter().filter(|(_, dropped)| !**dropped).map(|(name, _)| name.as_str())
    }

    /// Records an acknowledged column addition.
    pub(crate) fn record_add_column(&mut self, table: &str, column: &str) {
        self.checks += 1;
        self.columns.insert((table.to_owned(), column.to_owned()));
    }

    /// Returns the added columns of live tables as `table.column`.
    pub(crate) fn columns(&self) -> Vec<String> {
        let is_present = |(table, _): &&(String, String)| self.tables.get(table) == Some(&false);
        let columns = self.columns.iter().filter(is_present);
        columns.map(|(table, column)| format!("{table}.{column}")).collect()
    }

    /// Records a read of a client's private table and any violations that it found.
    pub(crate) fn observe_private_table(&mut self, reader: &str, violations: &[String]) {
        self.checks += 1;
        self.violations.extend(violations.iter().map(|message| format!("{reader}: {message}")));
    }

    /// Describes each batch that is only partially applied, given the values of a key's replicas.
    pub(crate) fn partial_batches(&self, values: impl Fn(u64) -> Vec<Value>) -> Vec<String> {
        let mut descriptions = Vec::new();
        for batch in &self.unknown_batches {
            let is_present =
                |(key_id, value): &(u64, Value)| value.is_some() && values(*key_id).contains(value);
            if !batch.keys.iter().any(is_present) {
                continue;
            }
            for (key_id, value) in &batch.keys {
                let observed = values(*key_id);
                if !observed.iter().any(|value| self.is_at_least(*key_id, value, batch.timestamp)) {
                    descriptions.push(format!(
                        "partial batch {batch:?}: key {key_id} is {observed:?}, expected \
                         {value:?}"
                    ));
                }
            }
        }
        descriptions
    }

    /// Returns the key's newest timestamp guaranteed on any replica.
    pub(crate) fn floor_at_all(&self, key_id: u64) -> Timestamp {
        self.keys.get(&key_id).map_or(0, |key| key.floor(Guarantee::All))
    }

    /// Returns whether `value` is valid on a replica that has every guaranteed write.
    pub(crate) fn is_current(&self, key_id: u64, value: &Value) -> bool {
        self.is_at_least(key_id, value, self.floor_at_all(key_id))
    }

    /// Returns whether `value` was written at `timestamp` or later.
    pub(crate) fn is_at_least(&self, key_id: u64, value: &Value, timestamp: Timestamp) -> bool {
        let Some(key) = self.keys.get(&key_id) else { return value.is_none() };
        key.oldest_matching_write(value, timestamp).is_some()
    }

    /// Returns the key's newest timestamp guaranteed on a quorum.
    pub(crate) fn floor_at_quorum(&self, key_id: u64) -> Timestamp {
        self.keys.get(&key_id).map_or(0, |key| key.floor(Guarantee::Quorum))
    }

    /// Returns whether `value` is at least as new as the key's quorum floor.
    pub(crate) fn satisfies_quorum_floor(&self, key_id: u64, value: &Value) -> bool {
        self.is_at_least(key_id, value, self.floor_at_quorum(key_id))
    }

    pub(crate) fn keys(&self) -> Vec<u64> {
        self.keys.keys().copied().collect()
    }

    pub(crate) fn counters(&self) -> Vec<u64> {
        self.counters.keys().copied().collect()
    }

    pub(crate) fn record_violation(&mut self, message: String) {
        self.violations.push(message);
    }

    pub(crate) fn violations(&self) -> &[String] {
        &self.violations
    }

    /// Counts a check performed outside the oracle.
    pub(crate) fn record_check(&mut self) {
        self.checks += 1;
    }

    pub(crate) fn checks(&self) -> u64 {
        self.checks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(text: &str) -> Value {
        Some(text.to_owned())
    }

    fn write(timestamp: Timestamp, text: &str) -> Write {
        let value = (!text.is_empty()).then(|| text.to_owned());
        Write { timestamp, keys: vec![(1, value)] }
    }

    fn read(oracle: &mut Oracle, guarantee: Guarantee, observed: &Value) -> usize {
        let start = oracle.begin_read(&[1], guarantee);
        oracle.observe(&start, 1, observed, true, "test");
        oracle.violations().len()
    }

    #[test]
    fn quorum_read_must_see_quorum_write() {
        let mut oracle = Oracle::default();
        for (timestamp, text) in [(10, "a"), (20, "b")] {
            oracle.begin(&write(timestamp, text));
            oracle.acknowledge(&write(timestamp, text), Guarantee::Quorum);
        }
        assert_eq!(read(&mut oracle, Guarantee::Quorum, &value("b")), 0);
        assert_eq!(read(&mut oracle, Guarantee::Weak, &value("a")), 0);
        assert_eq!(read(&mut oracle, Guarantee::Quorum, &value("a")), 1);
        assert_eq!(read(&mut oracle, Guarantee::Quorum, &None), 2);
        assert_eq!(read(&mut oracle, Guarantee::Weak, &value("invented")), 3);
    }

    #[test]
    fn older_timestamp_never_wins() {
        let mut oracle = Oracle::default();
        for (timestamp, text) in [(20, "b"), (10, "a")] {
            oracle.begin(&write(timestamp, text));
            oracle.acknowledge(&write(timestamp, text), Guarantee::Quorum);
        }
        assert_eq!(read(&mut oracle, Guarantee::Quorum, &value("b")), 0);
        assert_eq!(read(&mut oracle, Guarantee::Quorum, &value("a")), 1);
    }

    #[test]
    fn indeterminate_write_persists_once_observed() {
        let mut oracle = Oracle::default();
        oracle.begin(&write(10, "a"));
        oracle.acknowledge(&write(10, "a"), Guarantee::Quorum);
        oracle.begin(&write(20, "b"));
        assert_eq!(read(&mut oracle, Guarantee::Quorum, &value("a")), 0);
        assert_eq!(read(&mut oracle, Guarantee::Quorum, &value("b")), 0);
        assert_eq!(read(&mut oracle, Guarantee::Quorum, &value("a")), 1);
    }

    #[test]
    fn deleted_row_must_not_reappear() {
        let mut oracle = Oracle::default();
        for (timestamp, text) in [(10, "a"), (20, "")] {
            oracle.begin(&write(timestamp, text));
            oracle.acknowledge(&write(timestamp, text), Guarantee::Quorum);
        }
        assert_eq!(read(&mut oracle, Guarantee::Quorum, &None), 0);
        assert_eq!(read(&mut oracle, Guarantee::Quorum, &value("a")), 1);
    }

    #[test]
    fn rejected_write_is_invisible_and_weak_write_is_visible_at_all() {
        let mut oracle = Oracle::default();
        oracle.begin(&write(10, "a"));
        oracle.reject(&write(10, "a"));
        oracle.begin(&write(20, "b"));
        oracle.acknowledge(&write(20, "b"), Guarantee::Weak);
        assert_eq!(read(&mut oracle, Guarantee::Quorum, &None), 0);
        assert_eq!(read(&mut oracle, Guarantee::All, &value("b")), 0);
        assert_eq!(read(&mut oracle, Guarantee::All, &None), 1);
        assert_eq!(read(&mut oracle, Guarantee::Weak, &value("a")), 2);
    }

    #[test]
    fn weak_write_may_be_lost_when_replicas_change() {
        for (ignore_weak, violations) in [(false, 1), (true, 0)] {
            let mut oracle = Oracle::new(ignore_weak);
            oracle.begin(&write(10, "a"));
            oracle.acknowledge(&write(10, "a"), Guarantee::Weak);
            assert_eq!(read(&mut oracle, Guarantee::Weak, &value("a")), 0);
            assert_eq!(read(&mut oracle, Guarantee::All, &None), violations);
        }
    }

    #[test]
    fn weak_write_must_outlive_a_loss_only_if_a_survivor_holds_it() {
        for survives in [false, true] {
            let mut oracle = Oracle::default();
            oracle.begin(&write(10, "a"));
            oracle.acknowledge(&write(10, "a"), Guarantee::Weak);
            oracle.begin_loss();
            if survives {
                oracle.record_survivor(1, 10);
            }
            assert_eq!(oracle.is_current(1, &None), !survives);
        }
    }

    #[test]
    fn counter_is_between_acknowledged_and_started_increments() {
        let mut oracle = Oracle::default();
        (0..3).for_each(|_| oracle.begin_increment(1));
        oracle.acknowledge_increment(1);
        let floor = oracle.counter_floor(1);
        oracle.observe_counter(1, floor, 2, true, "test");
        assert_eq!(oracle.violations().len(), 0);
        let floor = oracle.counter_floor(1);
        oracle.observe_counter(1, floor, 1, true, "test");
        oracle.observe_counter(1, floor, 4, true, "test");
        assert_eq!(oracle.violations().len(), 2);
    }

    #[test]
    fn partial_batch_is_detected_unless_overwritten() {
        let mut oracle = Oracle::default();
        let batch = Write { timestamp: 10, keys: vec![(1, value("a")), (2, value("b"))] };
        oracle.begin(&batch);
        let newer = Write { timestamp: 20, keys: vec![(2, value("c"))] };
        oracle.begin(&newer);
        oracle.mark_batch_unknown(batch);
        for (second, violations) in [(value("b"), 0), (value("c"), 0), (None, 1)] {
            let rows = BTreeMap::from([(1, value("a")), (2, second)]);
            assert_eq!(oracle.partial_batches(|key| vec![rows[&key].clone()]).len(), violations);
        }
    }
}
