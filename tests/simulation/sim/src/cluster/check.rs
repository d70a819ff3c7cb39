//! Invariant checks before, during and after the fault phase.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cql_lite::wire::Consistency;
use helenus_cluster::state::ClusterState;
use helenus_gossip::ClusterId;

use super::indexed_table::IndexedTable;
use super::oracle::Guarantee;
use super::queues::queue_usage;
use super::workload::{Inspector, TABLES, changes, multi_partition, records};
use super::{
    CHECK_INTERVAL, RANGE_MOVEMENT_TIMEOUT, RECOVERY_TIMEOUT, Simulation, Workload, dead_node,
    mixed, transaction, view_model,
};
use crate::workload::locked;

/// Time allowed for abandoned batches to be replayed once all nodes are up.
const BATCH_REPLAY_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for an idle node's queues to drain. Longer than any metadata request timeout.
const QUEUE_DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Statements that must succeed on every node after recovery.
const PROBES: &[&str] = &[
    "CREATE TABLE IF NOT EXISTS sim.probe (k bigint PRIMARY KEY)",
    "INSERT INTO sim.rows (p, c, v) VALUES (1000, 0, 'probe')",
    "SELECT v FROM sim.rows WHERE p = 1000 AND c = 0",
    "SELECT v FROM sim.rows",
    "SELECT n FROM sim.counts WHERE k = 0",
];
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The metadata observed so far.
#[derive(Default)]
pub(super) struct MetadataHistory {
    cluster_id: Option<ClusterId>,
    by_epoch: BTreeMap<u64, Bytes>,
    newest: Option<Arc<ClusterState>>,
    /// Each node's state at the last comparison.
    last_seen: BTreeMap<usize, Arc<ClusterState>>,
}

impl Simulation {
    /// Waits until every node serves clients.
    pub(super) fn await_all_serving(&self, timeout: Duration) -> Result<(), String> {
        let deadline = self.now() + timeout;
        loop {
            let unready_nodes: Vec<usize> = self
                .cluster
                .machines
                .iter()
                .filter(|m| m.is_member() && !m.should_leave() && m.node().is_none())
                .map(|m| m.number)
                .collect();
            if unready_nodes.is_empty() {
                return Ok(());
            }
            if self.now() > deadline {
                let runtime = &self.cluster.runtime;
                return Err(format!(
                    "nodes {unready_nodes:?} are not serving after {timeout:?}: {runtime:?}"
                ));
            }
            self.run_for(CHECK_INTERVAL)?;
        }
    }

    /// Retries `attempt`, which must succeed within [`RECOVERY_TIMEOUT`] on a healthy cluster.
    pub(super) fn retry_until_ok<
        T: Send + 'static,
        F: Future<Output = Result<T, String>> + Send + 'static,
    >(
        &self,
        description: &str,
        mut attempt: impl FnMut() -> F,
    ) -> Result<T, String> {
        let deadline = self.now() + RECOVERY_TIMEOUT;
        loop {
            match self.block_on(description, attempt()) {
                Ok(value) => return Ok(value),
                Err(error) if self.now() > deadline => {
                    return Err(format!(
                        "cluster did not recover within {RECOVERY_TIMEOUT:?}: {error}"
                    ));
                }
                Err(_) => self.run_for(RETRY_INTERVAL)?,
            }
        }
    }

    pub(super) fn execute_until_ok(&self, statement: &str) -> Result<(), String> {
        self.retry_until_ok(statement, || {
            let (context, node) = (self.workload_context(), self.any_member());
            let statement = statement.to_owned();
            async move {
                let mut operator = Inspector::connect(context, node).await?;
                operator.execute(&statement, Consistency::One).await.map(drop)
            }
        })
    }

    pub(super) fn create_tables(&self) -> Result<(), String> {
        // The node that creates the keyspace must know every data center.
        self.await_metadata_agreement()?;
        let replication = self.replication(self.initial_replication_factor());
        let keyspace = format!("CREATE KEYSPACE sim WITH replication = {replication}");
        let context = self.workload_context();
        let mut statements = vec![keyspace];
        if self.options.mix.is_some() || self.options.runs(Workload::MultiPartition) {
            let replication = self.replication(self.second_replication_factor());
            statements.push(format!("CREATE KEYSPACE second WITH replication = {replication}"));
        }
        for workload in self.options.workloads.iter() {
            statements.extend(self.schema_of(workload));
        }
        if self.options.rare_faults().full_cluster {
            statements.push(mixed::CREATE_SCRATCH_TABLE.to_owned());
        }
        if self.options.rare_faults().dead_node.is_some() {
            statements.extend(dead_node::create_tables());
        }
        self.block_on("creating the tables", async move {
            let mut inspector = Inspector::connect(context, 0).await?;
            for statement in &statements {
                let result = inspector.execute(statement, Consistency::Quorum).await;
                result.map_err(|error| format!("{statement}: {error}"))?;
            }
            Ok(())
        })
    }

    /// Returns the statements that create the tables and indexes of `workload`.
    fn schema_of(&self, workload: Workload) -> Vec<String> {
        let mut statements = match workload {
            Workload::Rows | Workload::UniqueKeys | Workload::Deletions => {
                let create = |(name, columns)| format!("CREATE TABLE sim.{name} ({columns})");
                TABLES.map(create).to_vec()
            }
            Workload::Schema => Vec::new(),
            Workload::Transactions => vec![transaction::CREATE_TABLE.to_owned()],
            Workload::Indexes => {
                let create = |client| IndexedTable::new("sim", client).create(&self.cluster.random);
                (0..self.options.clients).flat_map(create).collect()
            }
            Workload::Changes => vec![changes::CREATE_TABLE.to_owned()],
            Workload::Views => vec![view_model::CREATE_TABLE.to_owned()],
            Workload::MultiPartition => multi_partition::create_tables(),
            Workload::Records => return records::create_tables(&self.options),
        };
        if let Some(grace) = self.options.gc_grace() {
            for statement in statements.iter_mut().filter(|cql| cql.starts_with("CREATE TABLE")) {
                let keyword = if statement.contains(" WITH ") { "AND" } else { "WITH" };
                *statement += &format!(" {keyword} gc_grace_seconds = {}", grace.as_secs());
            }
        }
        statements
    }

    /// Waits until every node writes and reads at QUORUM.
    pub(super) fn await_recovery(&self) -> Result<(), String> {
        self.await_all_serving(if self.options.topology_changes {
            RANGE_MOVEMENT_TIMEOUT
        } else {
            RECOVERY_TIMEOUT
        })?;
        if self.options.rare_faults().scale_down {
            self.await_scale_down()?;
        } else {
            self.await_left_and_check_no_rejoin()?;
        }
        if self.options.replication_changes {
            self.await_replication_change()?;
        }
        let probes = if self.options.workloads.write_shared_rows() { PROBES } else { &PROBES[..1] };
        for node in self.members() {
            self.retry_until_ok(&format!("node {node} after all faults"), || {
                let context = self.workload_context();
                async move {
                    let mut inspector = Inspector::connect(context, node).await?;
                    for statement in probes {
                        let consistency = Consistency::Quorum;
                        inspector
                            .execute(statement, consistency)
                            .await
                            .map_err(|error| format!("{statement}: {error}"))?;
                    }
                    Ok(())
                }
            })?;
        }
        self.cluster.log.append("--- all nodes are serving");
        Ok(())
    }

    /// Checks all invariants once the workload has stopped.
    pub(super) fn check_invariants(&self) -> Result<(), String> {
        locked(&self.oracle).set_ownership_may_change(false);
        self.await_metadata_agreement()?;
        if self.options.workloads.write_shared_rows() {
            self.check_quorum_durability()?;
            if !locked(&self.oracle).violations().is_empty() {
                return Ok(());
            }
            self.check_convergence()?;
        }
        if self.options.runs(Workload::Indexes) {
            self.check_index_usage()?;
        }
        if self.options.runs(Workload::Changes) {
            self.check_change_log()?;
        }
        if self.options.runs(Workload::Views) {
            self.check_views()?;
        }
        if self.options.runs(Workload::MultiPartition) {
            self.check_multi_partition_recovery()?;
        }
        if self.options.runs(Workload::Records) {
            self.check_records()?;
        }
        self.await_empty_queues()?;
        self.await_metadata_agreement()?;
        for node in self.members() {
            let context = self.workload_context();
            let observed = self.block_on(&format!("tables of node {node}"), async move {
                Inspector::connect(context, node).await?.tables().await
            })?;
            let mut oracle = locked(&self.oracle);
            let mut created: Vec<String> = oracle.tables().map(str::to_owned).collect();
            created.extend(oracle.columns());
            for name in created.into_iter().filter(|name| !observed.contains(name)) {
                oracle.record_violation(format!(
                    "node {node} is missing {name}, whose creation was acknowledged"
                ));
            }
        }
        Ok(())
    }

    /// Checks that hints, repair and cleanup do their work. Reads at ALL come last, because read
    /// repair would do it for them.
    fn check_convergence(&self) -> Result<(), String> {
        // With a short `gc_grace_seconds`, hints and logged batches expire.
        if !self.options.runs(Workload::Deletions) {
            self.await_hint_convergence()?;
            self.check_batches()?;
        }
        if self.options.runs(Workload::UniqueKeys) {
            return Ok(());
        }
        if self.options.runs(Workload::Deletions) || self.options.repair_scheduler {
            if self.options.gc_grace().is_none() {
                self.alter_tables("gc_grace_seconds = 2")?;
            }
            self.await_purge(&TABLES.map(|(name, _)| ("sim", name)))?;
            self.await_full_replication()?;
        }
        self.await_cleanup()?;
        // Reads at ONE must stay local regardless of disk latency.
        self.alter_tables("speculative_retry = 'NEVER'")?;
        self.check_rows()
    }

    /// Sets an option of all shared tables.
    pub(super) fn alter_tables(&self, option: &str) -> Result<(), String> {
        let node = self.any_member();
        self.retry_until_ok(option, || {
            let (context, option) = (self.workload_context(), option.to_owned());
            async move {
                let mut inspector = Inspector::connect(context, node).await?;
                for (table, _) in TABLES {
                    let statement = format!("ALTER TABLE sim.{table} WITH {option}");
                    inspector.execute(&statement, Consistency::Quorum).await?;
                }
                Ok(())
            }
        })?;
        self.await_metadata_agreement()
    }

    /// Checks a full read at ALL against the oracle, and that it leaves all replicas identical.
    fn check_rows(&self) -> Result<(), String> {
        let (context, oracle, node) = (self.workload_context(), &self.oracle, self.any_member());
        let read_start = {
            let oracle = locked(oracle);
            oracle.begin_read(&oracle.keys(), Guarantee::All)
        };
        let (rows_at_all, counts) = self.retry_until_ok("reading everything at ALL", || {
            let context = context.clone();
            async move {
                let mut inspector = Inspector::connect(context, node).await?;
                let rows_at_all = inspector.read_all_rows(Consistency::All).await?;
                Ok((rows_at_all, inspector.read_counters(Consistency::All).await?))
            }
        })?;
        {
            let mut oracle = locked(oracle);
            for key in oracle.keys() {
                let value = rows_at_all.get(&key).cloned().flatten();
                oracle.observe(&read_start, key, &value, true, "final read at ALL");
            }
            for counter in oracle.counters() {
                let count = counts.get(&counter).copied().unwrap_or(0);
                let floor = oracle.counter_floor(counter);
                oracle.observe_counter(counter, floor, count, true, "final read at ALL");
            }
        }
        for node in self.members() {
            let local_result =
                self.retry_until_ok(&format!("reading node {node} at ONE"), || {
                    let context = self.workload_context();
                    async move {
                        let mut inspector = Inspector::connect(context, node).await?;
                        let local_rows = inspector.read_all_rows(Consistency::One).await?;
                        Ok((local_rows, inspector.read_counters(Consistency::One).await?))
                    }
                })?;
            // Unacknowledged writes may still arrive, for example as hints.
            let mut oracle = locked(oracle);
            let reader = format!("node {node} at ONE, after a read at ALL");
            let (rows, local_counts) = local_result;
            for key in oracle.keys() {
                let (local_value, value_at_all) = (rows.get(&key), rows_at_all.get(&key));
                let value = local_value.cloned().flatten();
                if local_value != value_at_all && !oracle.is_current(key, &value) {
                    let description =
                        format!("{reader}: key {key} is {value:?}, expected {value_at_all:?}");
                    oracle.record_violation(description);
                }
            }
            for (counter, count) in local_counts {
                let floor = oracle.counter_floor(counter);
                oracle.observe_counter(counter, floor, count, true, &reader);
            }
        }
        Ok(())
    }

    /// Checks that abandoned logged batches are eventually applied in full, through batchlog replay
    /// and then hints.
    fn check_batches(&self) -> Result<(), String> {
        let deadline = self.now() + BATCH_REPLAY_TIMEOUT;
        loop {
            let replicas = self.read_replicas()?;
            let values = |key| replicas.of(key).map(|replica| replica.value(key)).collect();
            let partial_batches = locked(&self.oracle).partial_batches(values);
            if partial_batches.is_empty() {
                return Ok(());
            }
            if self.now() > deadline {
                let mut oracle = locked(&self.oracle);
                partial_batches.into_iter().for_each(|partial| oracle.record_violation(partial));
                return Ok(());
            }
            self.cluster.log.append(&format!(
                "--- {} batch mutations are still missing",
                partial_batches.len()
            ));
            self.run_for(RETRY_INTERVAL)?;
        }
    }

    /// Checks that every node's queues stay within their limits.
    pub(super) fn check_queues(&self) -> Result<(), String> {
        for machine in &self.cluster.machines {
            let queues = machine.node().map(|node| queue_usage(&node)).unwrap_or_default();
            if let Some(queue) = queues.iter().find(|queue| queue.size > queue.limit) {
                return Err(format!("node {} exceeds a queue limit: {queue:?}", machine.number));
            }
        }
        Ok(())
    }

    /// Checks that each queue drains at some point. Background traffic means that they need not all
    /// be empty at once.
    fn await_empty_queues(&self) -> Result<(), String> {
        let deadline = self.now() + QUEUE_DRAIN_TIMEOUT;
        let mut drained = BTreeSet::new();
        loop {
            let mut undrained = Vec::new();
            for machine in self.cluster.machines.iter().filter(|machine| machine.is_member()) {
                let node = machine.node().ok_or("a node is down")?;
                for queue in queue_usage(&node) {
                    let queue_id = (machine.number, queue.name);
                    if queue.size == 0 {
                        drained.insert(queue_id);
                    } else if !drained.contains(&queue_id) {
                        undrained.push((machine.number, queue));
                    }
                }
            }
            if undrained.is_empty() {
                return Ok(());
            }
            if self.now() > deadline {
                return Err(format!(
                    "queues did not drain within {QUEUE_DRAIN_TIMEOUT:?}: {undrained:?}"
                ));
            }
            self.run_for(CHECK_INTERVAL)?;
        }
    }

    /// Checks that no node has initialized a cluster beside the existing one.
    pub(super) fn check_single_cluster(&self) -> Result<(), String> {
        let metadata = &mut *self.metadata.borrow_mut();
        for (number, node) in self.serving_nodes() {
            let cluster_id = node.metadata().cluster_id();
            if *metadata.cluster_id.get_or_insert(cluster_id) != cluster_id {
                return Err(format!("node {number} serves a second cluster"));
            }
        }
        Ok(())
    }

    /// Checks that all nodes have identical metadata at each epoch.
    pub(super) fn compare_metadata(&self) {
        let metadata = &mut *self.metadata.borrow_mut();
        for (number, node) in self.serving_nodes() {
            let state = node.metadata().state();
            let previous = metadata.last_seen.insert(number, state.clone());
            if previous.is_some_and(|previous| Arc::ptr_eq(&previous, &state)) {
                continue;
            }
            if state.schema.keyspace("sim").is_some() {
                locked(&self.ownerships).insert(state.ownership_epoch, state.clone());
            }
            if metadata.newest.as_ref().is_none_or(|newest| newest.epoch < state.epoch) {
                metadata.newest = Some(state.clone());
            }
            let encoded = state.encode();
            if *metadata.by_epoch.entry(state.epoch).or_insert_with(|| encoded.clone()) != encoded {
                let description =
                    format!("node {number} has divergent metadata at epoch {}", state.epoch);
                locked(&self.oracle).record_violation(description);
            }
        }
    }

    /// Returns the newest metadata that any serving node has applied so far.
    pub(super) fn newest_state(&self) -> Result<Arc<ClusterState>, String> {
        self.compare_metadata();
        Ok(self.metadata.borrow().newest.clone().ok_or("no node has started")?)
    }

    pub(super) fn await_metadata_agreement(&self) -> Result<(), String> {
        let deadline = self.now() + RECOVERY_TIMEOUT;
        loop {
            let mut states = Vec::new();
            for machine in self.cluster.machines.iter().filter(|machine| machine.is_member()) {
                let node = machine.node().ok_or("a node is down")?;
                let state = node.metadata().state();
                states.push((state.epoch, state.schema.schema_version, state.encode()));
            }
            if states.windows(2).all(|pair| matches!(pair, [first, second] if first == second)) {
                return Ok(());
            }
            if self.now() > deadline {
                let epochs: Vec<_> = states.iter().map(|(epoch, ..)| *epoch).collect();
                return Err(format!("metadata did not converge; epochs by node: {epochs:?}"));
            }
            self.run_for(RETRY_INTERVAL)?;
        }
    }
}
