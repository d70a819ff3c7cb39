//! Flushes and compactions that give tombstones the opportunity to be purged.
//!
//! The harness never synchronizes replicas first. The nodes decide whether a tombstone may go.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helenus_admin::Repair;
use helenus_node::Node;
use helenus_platform::random::Random;
use helenus_storage::model::{Deletion, PartitionHeader, Token};
use helenus_storage::{Budget, ScanOptions, SpanSink, TableSpan};

use super::Simulation;
use super::operator::{is_in_flight, shared_tables};
use super::workload::{FIRST_COLD_KEY, ROWS_PER_PARTITION};
use crate::workload::locked;

/// Time allowed for the purge. Some tombstones come from clocks that ran ahead.
const PURGE_TIMEOUT: Duration = Duration::from_secs(120);
const COMPACTION_INTERVAL: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The partitions of a table for which a node stores anything, including tombstones.
#[derive(Default)]
pub(super) struct StoredPartitions(pub(super) BTreeSet<Vec<u8>>);

impl StoredPartitions {
    pub(super) fn scan(node: &Node, keyspace: &str, table: &str) -> Option<StoredPartitions> {
        let table = node.metadata().schema().table(keyspace, table)?.id;
        let all = [TableSpan::tokens(Token(i64::MIN), Token(i64::MAX))];
        let mut scanner = node.engine().scan(table, &all, ScanOptions::KEEP_ALL).ok()?;
        let mut partitions = StoredPartitions::default();
        while !scanner.step(&mut partitions, &mut Budget::UNLIMITED.clone()).ok()? {}
        node.engine().integrity().incomplete_ranges(table).is_empty().then_some(partitions)
    }
}

impl SpanSink for StoredPartitions {
    fn partition(&mut self, _: usize, header: &PartitionHeader) -> helenus_storage::Result<()> {
        self.0.insert(header.key.key.to_vec());
        Ok(())
    }

    fn row(&mut self, _: &[u8], _: &[u8]) -> helenus_storage::Result<()> {
        Ok(())
    }

    fn marker(&mut self, _: &[u8], _: Deletion, _: Deletion) -> helenus_storage::Result<()> {
        Ok(())
    }

    fn end_partition(&mut self) -> helenus_storage::Result<()> {
        Ok(())
    }
}

impl Simulation {
    /// Counts the partitions that were deleted at QUORUM and of which a quorum has no trace.
    pub(super) fn count_purged_partitions(&self) -> Result<(), String> {
        let scan = |(_, node): (usize, Node)| {
            Some((node.identity().host_id, StoredPartitions::scan(&node, "sim", "cold")?))
        };
        let stored: BTreeMap<_, _> = self.serving_nodes().filter_map(scan).collect();
        let (ownership, oracle) = (self.current_ownership()?, locked(&self.oracle));
        let is_purged = |key: &u64| {
            let (partition, replicas) = (key / ROWS_PER_PARTITION, ownership.replicas(*key));
            let known = replicas.iter().filter_map(|host| stored.get(host));
            let without = known.filter(|stored| !stored.0.contains(&partition.to_be_bytes()[..]));
            oracle.is_deletion(*key, oracle.floor_at_quorum(*key))
                && 2 * without.count() > replicas.len()
        };
        let keys = oracle.keys().into_iter();
        let first_rows = keys.filter(|key| *key >= FIRST_COLD_KEY && key % ROWS_PER_PARTITION == 0);
        self.count("partitions purged", first_rows.filter(is_purged).count() as u64);
        Ok(())
    }

    /// Requests a flush on a random node, and often a major compaction.
    pub(super) fn request_compaction(&self) {
        let random = &self.cluster.random;
        let index = random.below(self.serving_nodes().count().max(1) as u64) as usize;
        let Some((_, node)) = self.serving_nodes().nth(index) else { return };
        // The requests fail on a disk that has lost power.
        drop(node.engine().flush(None));
        for table in shared_tables(&node).into_iter().filter(|_| random.next_bool(0.6)) {
            drop(node.engine().compactions().compact(table));
        }
    }

    /// Compacts `tables`, given by keyspace and name, on all nodes until no tombstone is left.
    ///
    /// After a jump of all clocks, the nodes purge nothing for a day. One round then has to do.
    pub(super) fn await_purge(&self, tables: &[(&str, &str)]) -> Result<(), String> {
        let deadline = self.now() + PURGE_TIMEOUT;
        let is_suspended = self.have_clocks_jumped.get();
        let repairs_manually = is_suspended || !self.options.repair_scheduler;
        loop {
            self.run_for(COMPACTION_INTERVAL)?;
            for node in self.members().into_iter().filter(|_| repairs_manually) {
                let outcome = self.send_command(node, Repair::default().into());
                self.wait_until(deadline, "repaired", || !is_in_flight(outcome.as_ref()))?;
            }
            self.check_quorum_durability()?;
            let remaining = self.compact_all(tables, deadline)?;
            if is_suspended {
                return Ok(());
            }
            if remaining.is_empty() {
                self.cluster.log.append("--- all tombstones purged");
                return Ok(());
            }
            if self.now() > deadline {
                return Err(format!("tombstones remain after {PURGE_TIMEOUT:?}: {remaining:?}"));
            }
        }
    }

    /// Flushes and compacts `tables`, and describes those that still have tombstones.
    pub(super) fn compact_all(
        &self,
        tables: &[(&str, &str)],
        deadline: Duration,
    ) -> Result<Vec<String>, String> {
        let mut remaining = Vec::new();
        for (number, node) in self.serving_nodes() {
            let engine = node.engine();
            let position = engine.flush(None).map_err(|error| error.to_string())?;
            self.wait_until(deadline, "flushed", || engine.is_flushed(None, position))?;
            for (keyspace, name) in tables {
                let schema = node.metadata().schema();
                let table = schema.table(keyspace, name).ok_or("a table is missing")?.id;
                let tombstones =
                    || engine.statistics().table_stats(table).map_or(0, |stats| stats.tombstones);
                if tombstones() > 0 {
                    engine.compactions().compact(table).map_err(|error| error.to_string())?;
                    self.wait_until(deadline, "compacted", || {
                        !engine.compactions().is_compacting(table)
                    })?;
                }
                if tombstones() > 0 {
                    remaining
                        .push(format!("{} in {keyspace}.{name} on node {number}", tombstones()));
                }
            }
        }
        Ok(remaining)
    }

    fn wait_until(
        &self,
        deadline: Duration,
        state: &str,
        is_done: impl Fn() -> bool,
    ) -> Result<(), String> {
        while !is_done() {
            if self.now() > deadline + PURGE_TIMEOUT {
                return Err(format!("a table is not {state} in time"));
            }
            self.run_for(POLL_INTERVAL)?;
        }
        Ok(())
    }
}
