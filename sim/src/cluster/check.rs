//! Invariant checks before, during and after the fault phase.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cql_lite::wire::Consistency;

use super::oracle::{Guarantee, Value};
use super::workload::{Inspector, TABLES};
use super::{
    CHECK_INTERVAL, RANGE_MOVEMENT_TIMEOUT, RECOVERY_TIMEOUT, Simulation, Workload, claims,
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

    pub(super) fn create_tables(&self) -> Result<(), String> {
        // The node that creates the keyspace must know every data center.
        self.await_metadata_agreement()?;
        let replication = self.replication(self.initial_replication_factor());
        let keyspace = format!("CREATE KEYSPACE sim WITH replication = {replication}");
        let context = self.workload_context();
        let extra_tables = if self.options.workload == Workload::ConditionalInserts {
            claims::TABLES
        } else {
            &[]
        };
        self.block_on("creating the tables", async move {
            let mut inspector = Inspector::connect(context, 0).await?;
            let statements = std::iter::once(keyspace.as_str()).chain(TABLES.iter().copied());
            for statement in statements.chain(extra_tables.iter().copied()) {
                inspector.execute(statement, Consistency::Quorum).await?;
            }
            Ok(())
        })
    }

    /// Waits until every node writes and reads at QUORUM.
    pub(super) fn await_recovery(&self) -> Result<(), String> {
        self.await_all_serving(if self.options.topology_changes {
            RANGE_MOVEMENT_TIMEOUT
        } else {
            RECOVERY_TIMEOUT
        })?;
        self.await_left_and_check_no_rejoin()?;
        if self.options.replication_changes {
            self.await_replication_change()?;
        }
        let probes = match self.options.workload {
            Workload::Mixed | Workload::UniqueKeys => PROBES,
            Workload::Schema | Workload::ConditionalInserts => &PROBES[..1],
        };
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
        if matches!(self.options.workload, Workload::Mixed | Workload::UniqueKeys) {
            // These run first because the reads at ALL below trigger read repair.
            self.check_quorum_durability()?;
            if !locked(&self.oracle).violations().is_empty() {
                return Ok(());
            }
            self.await_hint_convergence()?;
        }
        if self.options.workload == Workload::Mixed {
            self.disable_speculative_retry()?;
            self.await_metadata_agreement()?;
            self.check_rows()?;
            self.check_batches()?;
            self.purge_tombstones()?;
            self.check_rows()?;
        }
        self.check_claims()?;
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

    /// Disables speculative retry, so that reads at ONE stay local regardless of disk latency.
    fn disable_speculative_retry(&self) -> Result<(), String> {
        let node = self.any_member();
        self.retry_until_ok("disabling speculative retry", || {
            let context = self.workload_context();
            async move {
                let mut inspector = Inspector::connect(context, node).await?;
                for table in ["rows", "quiet", "counts"] {
                    let statement =
                        format!("ALTER TABLE sim.{table} WITH speculative_retry = 'NEVER'");
                    inspector.execute(&statement, Consistency::Quorum).await?;
                }
                Ok(())
            }
        })
    }

    /// Checks that every write acknowledged at QUORUM is on a majority of its current replicas, so
    /// that any possible QUORUM read sees it.
    fn check_quorum_durability(&self) -> Result<(), String> {
        self.await_metadata_agreement()?;
        let mut replicas_by_key: BTreeMap<u64, Vec<usize>> = BTreeMap::new();
        let mut keys_by_node: BTreeMap<usize, Vec<u64>> = BTreeMap::new();
        let ownership = self.current_ownership()?;
        for key in locked(&self.oracle).keys() {
            let replicas = ownership.replicas(key).into_iter().map(|host| self.node_number(host));
            let replicas = replicas.collect::<Result<Vec<_>, _>>()?;
            replicas.iter().for_each(|node| keys_by_node.entry(*node).or_default().push(key));
            replicas_by_key.insert(key, replicas);
        }
        let mut rows = BTreeMap::new();
        for (node, keys) in keys_by_node {
            rows.insert(node, self.read_local_rows(node, &keys)?);
        }
        for (key, replicas) in replicas_by_key {
            let value = |node: &usize| rows.get(node).and_then(|local| local.get(&key)).cloned();
            let values: Vec<_> = replicas.iter().map(|node| value(node).flatten()).collect();
            let mut oracle = locked(&self.oracle);
            let up_to_date =
                values.iter().filter(|value| oracle.satisfies_quorum_floor(key, value)).count();
            if up_to_date <= replicas.len() / 2 {
                let description = format!(
                    "only {up_to_date} of the replicas {replicas:?} of key {key} hold the write \
                     acknowledged at QUORUM: {}; they hold {values:?}",
                    oracle.floor_at_quorum(key)
                );
                oracle.record_violation(description);
            }
        }
        Ok(())
    }

    /// Checks that every node reports the recorded owner of each claimed key.
    fn check_claims(&self) -> Result<(), String> {
        let keys = locked(&self.oracle).claims.decided_keys();
        if keys.is_empty() {
            return Ok(());
        }
        for node in self.members() {
            let owners =
                self.retry_until_ok(&format!("owners of claimed keys via node {node}"), || {
                    let (context, keys) = (self.workload_context(), keys.clone());
                    async move {
                        let mut inspector = Inspector::connect(context, node).await?;
                        let mut owners = Vec::new();
                        for key in keys {
                            owners.push((key, inspector.owner(key).await?));
                        }
                        Ok(owners)
                    }
                })?;
            let mut oracle = locked(&self.oracle);
            for (key, owner) in owners {
                let violation =
                    oracle.claims.observe_owner(key, owner.as_deref().unwrap_or("<none>"));
                violation.into_iter().for_each(|description| {
                    oracle.record_violation(format!("final check: {description}"))
                });
            }
        }
        Ok(())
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
        let (deadline, node) = (self.now() + BATCH_REPLAY_TIMEOUT, self.any_member());
        loop {
            let rows_at_all = self.retry_until_ok("reading everything at ALL", || {
                let context = self.workload_context();
                async move {
                    Inspector::connect(context, node).await?.read_all_rows(Consistency::All).await
                }
            })?;
            let partial_batches = locked(&self.oracle).partial_batches(&rows_at_all);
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

    /// Reads `keys` from one of their replicas without contacting any other node.
    pub(super) fn read_local_rows(
        &self,
        node: usize,
        keys: &[u64],
    ) -> Result<BTreeMap<u64, Value>, String> {
        self.retry_until_ok(&format!("reading node {node} at NODE_LOCAL"), || {
            let (context, keys) = (self.workload_context(), keys.to_vec());
            async move { Inspector::connect(context, node).await?.read_local_rows(&keys).await }
        })
    }

    /// Checks that every node's queues stay within their limits.
    pub(super) fn check_queues(&self) -> Result<(), String> {
        for machine in &self.cluster.machines {
            let queues = machine.node().map(|node| node.queues()).unwrap_or_default();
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
                for queue in node.queues() {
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

    /// Checks that all nodes have identical metadata at each epoch.
    pub(super) fn compare_metadata(&self) {
        for machine in &self.cluster.machines {
            let Some(node) = machine.node() else { continue };
            let state = node.metadata().state();
            if state.schema.keyspace("sim").is_some() {
                locked(&self.ownerships).insert(state.ownership_epoch, state.clone());
            }
            let mut metadata = locked(&self.metadata);
            if let Some(observed) = metadata.get(&state.epoch) {
                // Encoding is expensive, and most checks find nothing new.
                let is_newest = metadata.keys().next_back() == Some(&state.epoch);
                if !is_newest || *observed == state.encode() {
                    continue;
                }
                let description = format!(
                    "node {} has divergent metadata at epoch {}",
                    machine.number, state.epoch
                );
                locked(&self.oracle).record_violation(description);
            }
            metadata.insert(state.epoch, state.encode().to_vec());
        }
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
