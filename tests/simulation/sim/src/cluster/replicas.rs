//! Invariants on each replica's own data. The checks read the storage engines directly, at one
//! instant, so they trigger no read repair and can run during faults.

use std::collections::BTreeMap;
use std::time::Duration;

use helenus_gossip::HostId;
use helenus_node::Node;
use helenus_storage::model::{Entry, PartitionBound, PartitionKey, RowRef, counter};
use helenus_storage::{Cursor, Flow, Partitions, ReadCommand, Sink};

use super::Simulation;
use super::members::Ownership;
use super::oracle::{Oracle, Timestamp, Value};
use super::workload::{ROWS_PER_PARTITION, TABLES};
use crate::workload::locked;

/// Time allowed for repair and cleanup to finish on a healthy cluster.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Number of violations of one invariant that are reported.
const REPORTED_MAX: usize = 5;

/// The live data of one node.
#[derive(Default)]
pub(super) struct LocalData {
    pub(super) node: usize,
    pub(super) rows: BTreeMap<u64, (Timestamp, String)>,
    counters: BTreeMap<u64, i64>,
    /// Whether all of it would survive a power loss.
    pub(super) is_durable: bool,
    /// The partition being read.
    partition: u64,
}

impl LocalData {
    /// Returns `None` if the node has lost or corrupt data, which it does not serve.
    fn read(number: usize, node: &Node) -> Option<LocalData> {
        let (engine, schema) = (node.engine(), node.metadata().schema());
        let mut data = LocalData { node: number, is_durable: true, ..LocalData::default() };
        for (name, _) in TABLES {
            let table = schema.table("sim", name)?.id;
            let all = Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
            // By then, every cell with a TTL has expired.
            let command = ReadCommand::new(table, all, i64::from(u32::MAX));
            let mut cursor = Cursor::new(&command);
            drop(engine.read_blocking(&command, &mut cursor, &mut data).ok()?);
            data.is_durable &=
                cursor.newest_log_position() <= engine.commit_log().durable_position();
            if !engine.integrity().incomplete_ranges(table).is_empty() {
                return None;
            }
        }
        Some(data)
    }

    pub(super) fn value(&self, key: u64) -> Value {
        self.rows.get(&key).map(|(_, value)| value.clone())
    }

    fn describe(&self, key: u64) -> String {
        match self.rows.get(&key) {
            Some((timestamp, value)) => {
                format!("node {}: {} @{timestamp}", self.node, value.trim_end_matches('-'))
            }
            None => format!("node {}: absent", self.node),
        }
    }
}

impl Sink for LocalData {
    fn partition(&mut self, key: &PartitionKey, _: Option<RowRef<'_>>) -> Flow {
        self.partition = key.key[..].try_into().map_or(u64::MAX, u64::from_be_bytes);
        Flow::Continue
    }

    fn row(&mut self, position: &[u8], row: RowRef<'_>) -> Flow {
        let key = match position {
            [.., clustering, _] => self.partition * ROWS_PER_PARTITION + u64::from(*clustering),
            _ => self.partition,
        };
        match row.entries().next() {
            Some(Ok(Entry::Cell(cell))) if cell.is_counter() => {
                self.counters.insert(key, counter::total(cell.value).unwrap_or(-1));
            }
            Some(Ok(Entry::Cell(cell))) => {
                let value = String::from_utf8_lossy(cell.value).into_owned();
                self.rows.insert(key, (cell.timestamp, value));
            }
            _ => {}
        }
        Flow::Continue
    }

    fn end_partition(&mut self) -> Flow {
        Flow::Continue
    }
}

/// The data of the serving nodes, and the newest ownership that any node has applied.
pub(super) struct Replicas {
    ownership: Ownership,
    data: BTreeMap<HostId, LocalData>,
}

impl Replicas {
    /// Returns those replicas of `key` whose data is known.
    pub(super) fn of(&self, key: u64) -> impl Iterator<Item = &LocalData> {
        self.ownership.replicas(key).into_iter().filter_map(|host| self.data.get(&host))
    }

    pub(super) fn describe(&self, key: u64) -> String {
        self.of(key).map(|replica| replica.describe(key)).collect::<Vec<_>>().join(", ")
    }

    pub(super) fn factor(&self, key: u64) -> usize {
        self.ownership.replicas(key).len()
    }

    /// Describes the QUORUM writes that some quorum of the known replicas lacks.
    fn quorum_violations(&self, oracle: &Oracle) -> Vec<String> {
        let mut violations = Vec::new();
        for key in oracle.keys() {
            let is_stale =
                |replica: &&LocalData| !oracle.satisfies_quorum_floor(key, &replica.value(key));
            let factor = self.factor(key);
            // A write quorum leaves out fewer than half of the replicas.
            if 2 * self.of(key).filter(is_stale).count() < factor {
                continue;
            }
            let floor = oracle.floor_at_quorum(key);
            let prefix = if oracle.is_deletion(key, floor) { "resurrected row: " } else { "" };
            violations.push(format!(
                "{prefix}too few of the {factor} replicas of key {key} hold the write \
                 acknowledged at QUORUM @{floor}: {}",
                self.describe(key)
            ));
        }
        violations
    }

    /// Describes the writes that all replicas once held and some replica now lacks.
    fn streaming_violations(&self, oracle: &Oracle) -> Vec<String> {
        let describe_gap = |key: u64| {
            let floor = oracle.replicated_floor(key);
            let is_stale = |data: &LocalData| !oracle.is_at_least(key, &data.value(key), floor);
            (floor > 0 && self.of(key).any(is_stale)).then(|| {
                format!("key {key} @{floor} was on all replicas, but now: {}", self.describe(key))
            })
        };
        oracle.keys().into_iter().filter_map(describe_gap).collect()
    }

    /// Returns the timestamp of the key's oldest version, if every replica has one durably.
    fn fully_replicated(&self, key: u64) -> Option<Timestamp> {
        let timestamp = |host: &HostId| {
            let data = self.data.get(host).filter(|data| data.is_durable)?;
            data.rows.get(&key).map(|(timestamp, _)| *timestamp)
        };
        self.ownership.replicas(key).iter().map(timestamp).min()?
    }

    /// Describes the keys whose replicas differ or lack a write that must persist.
    fn replication_violations(&self, oracle: &Oracle) -> Vec<String> {
        let mut violations = Vec::new();
        for key in oracle.keys() {
            let values: Vec<Value> = self.of(key).map(|replica| replica.value(key)).collect();
            let floor = oracle.floor_at_all(key);
            let problem = if values.len() < self.ownership.replicas(key).len() {
                "a replica is down or incomplete"
            } else if values.windows(2).any(|pair| pair[0] != pair[1]) {
                "replicas differ"
            } else if values.iter().all(|value| oracle.is_current(key, value)) {
                continue;
            } else if oracle.is_deletion(key, floor) {
                "resurrected row"
            } else {
                "lost write"
            };
            violations.push(format!("{problem}: key {key} @{floor}: {}", self.describe(key)));
        }
        for counter in oracle.counters() {
            let count = |host: HostId| {
                self.data.get(&host).map(|data| data.counters.get(&counter).copied().unwrap_or(0))
            };
            let replicas = self.ownership.replicas_of_partition(counter);
            let counts: Vec<Option<i64>> = replicas.into_iter().map(count).collect();
            let floor = oracle.counter_floor(counter);
            if counts.iter().any(|count| *count != counts[0] || *count < Some(floor)) {
                violations
                    .push(format!("counter {counter} is {counts:?}, at least {floor} is due"));
            }
        }
        violations
    }

    /// Describes the rows on nodes that are not their replicas.
    fn ownership_violations(&self) -> Vec<String> {
        let mut violations = Vec::new();
        for (host, data) in &self.data {
            let rows = data.rows.keys().map(|key| (key, self.ownership.replicas(*key)));
            let counters = data.counters.keys();
            let counters = counters.map(|key| (key, self.ownership.replicas_of_partition(*key)));
            for (key, _) in rows.chain(counters).filter(|(_, hosts)| !hosts.contains(host)) {
                violations.push(format!("node {} holds key {key} outside its ranges", data.node));
            }
        }
        violations
    }
}

impl Simulation {
    pub(super) fn read_replicas(&self) -> Result<Replicas, String> {
        self.compare_metadata();
        let read = |(number, node): (usize, Node)| {
            Some((node.identity().host_id, LocalData::read(number, &node)?))
        };
        let data = self.serving_nodes().filter_map(read).collect();
        Ok(Replicas { ownership: self.current_ownership()?, data })
    }

    /// Checks that any QUORUM read of the serving replicas would see every QUORUM write, and that
    /// new or restored replicas have received what all previous ones held.
    pub(super) fn check_quorum_durability(&self) -> Result<(), String> {
        let (replicas, mut oracle) = (self.read_replicas()?, locked(&self.oracle));
        summarize(&replicas.quorum_violations(&oracle))?;
        summarize(&replicas.streaming_violations(&oracle))?;
        if self.workload_context().stable_ownership_epoch().is_some() {
            for key in oracle.keys() {
                oracle.record_fully_replicated(key, replicas.fully_replicated(key).unwrap_or(0));
            }
        }
        Ok(())
    }

    /// Checks the replicas as soon as ownership changes or a node starts to serve, before a repair
    /// can hide a gap.
    pub(super) fn check_replicas_after_change(&self) -> Result<(), String> {
        let Some(epoch) = locked(&self.ownerships).keys().next_back().copied() else {
            return Ok(());
        };
        let nodes = self.serving_nodes().count();
        let (checked_epoch, checked_nodes) = self.checked_replicas.replace((epoch, nodes));
        let has_changed = epoch != checked_epoch || nodes > checked_nodes;
        if has_changed { self.check_quorum_durability() } else { Ok(()) }
    }

    /// Lowers the oracle's expectations to what must survive the loss of the data of `nodes`.
    pub(super) fn begin_loss(&self, nodes: &[usize]) -> Result<(), String> {
        let replicas = self.read_replicas()?;
        let mut oracle = locked(&self.oracle);
        summarize(&replicas.quorum_violations(&oracle))?;
        oracle.begin_loss();
        // During a range movement, a survivor may already have streamed its data and be leaving.
        if self.workload_context().stable_ownership_epoch().is_none() {
            return Ok(());
        }
        for key in oracle.keys() {
            let survivors = replicas.of(key).filter(|data| !nodes.contains(&data.node));
            for survivor in survivors.filter(|data| data.is_durable) {
                if let Some((timestamp, _)) = survivor.rows.get(&key) {
                    oracle.record_survivor(key, *timestamp);
                }
            }
        }
        Ok(())
    }

    /// Waits until all replicas are identical and hold every write that must persist.
    pub(super) fn await_full_replication(&self) -> Result<(), String> {
        self.await_replicas(|replicas| replicas.replication_violations(&locked(&self.oracle)))
    }

    /// Waits until no node holds rows outside its ranges.
    pub(super) fn await_cleanup(&self) -> Result<(), String> {
        self.await_replicas(Replicas::ownership_violations)
    }

    fn await_replicas(&self, violations: impl Fn(&Replicas) -> Vec<String>) -> Result<(), String> {
        let deadline = self.now() + CONVERGENCE_TIMEOUT;
        loop {
            let replicas = self.read_replicas()?;
            summarize(&replicas.quorum_violations(&locked(&self.oracle)))?;
            match summarize(&violations(&replicas)) {
                Err(_) if self.now() < deadline => self.run_for(POLL_INTERVAL)?,
                result => return result,
            }
        }
    }
}

pub(super) fn summarize(violations: &[String]) -> Result<(), String> {
    match violations.len() {
        0 => Ok(()),
        count => {
            let reported = violations[..count.min(REPORTED_MAX)].join("; ");
            Err(format!("{count} violations, including: {reported}"))
        }
    }
}
