//! What is looked at before, between and after the faults.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cql_lite::wire::Consistency;

use super::oracle::{Strength, Value};
use super::workload::{Inspector, TABLES};
use super::{Cluster, HEAL_MAX, MOVES_MAX, STEP, Work, claims};
use crate::workload::locked;

/// How long batches may take that were left behind, once all nodes are up.
const BATCHES_MAX: Duration = Duration::from_secs(60);
/// How long something may wait in a node of which clients want nothing any more: longer than any
/// request about metadata waits for its answer.
const QUEUES_MAX: Duration = Duration::from_secs(30);
/// What every node must do once it has healed.
const PROBES: &[&str] = &[
    "CREATE TABLE IF NOT EXISTS sim.probe (k bigint PRIMARY KEY)",
    "INSERT INTO sim.rows (p, c, v) VALUES (1000, 0, 'probe')",
    "SELECT v FROM sim.rows WHERE p = 1000 AND c = 0",
    "SELECT v FROM sim.rows",
    "SELECT n FROM sim.counts WHERE k = 0",
];
/// How often something is tried again.
const PAUSE: Duration = Duration::from_millis(500);

impl Cluster {
    /// Waits until every node serves clients.
    pub(super) fn await_all_serving(&self, patience: Duration) -> Result<(), String> {
        let end = self.now() + patience;
        loop {
            let waiting: Vec<usize> = self
                .machines
                .iter()
                .filter(|m| m.is_member() && !m.is_to_leave() && m.node().is_none())
                .map(|m| m.number)
                .collect();
            if waiting.is_empty() {
                return Ok(());
            }
            if self.now() > end {
                let runtime = &self.runtime;
                return Err(format!(
                    "nodes {waiting:?} do not serve after {patience:?}: {runtime:?}"
                ));
            }
            self.run_for(STEP)?;
        }
    }

    /// What something comes to that must succeed within [`HEAL_MAX`] when nothing is wrong.
    pub(super) fn insist<
        T: Send + 'static,
        F: Future<Output = Result<T, String>> + Send + 'static,
    >(
        &self,
        what: &str,
        mut attempt: impl FnMut() -> F,
    ) -> Result<T, String> {
        let end = self.now() + HEAL_MAX;
        loop {
            match self.block_on(what, attempt()) {
                Ok(value) => return Ok(value),
                Err(why) if self.now() > end => {
                    return Err(format!("not healed after {HEAL_MAX:?}: {why}"));
                }
                Err(_) => self.run_for(PAUSE)?,
            }
        }
    }

    pub(super) fn create_tables(&self) -> Result<(), String> {
        // Who makes the keyspace must know of every data centre.
        self.agree_on_metadata()?;
        let replication = self.replication(self.replicas());
        let keyspace = format!("CREATE KEYSPACE sim WITH replication = {replication}");
        let shared = self.shared();
        let more = if self.options.work == Work::Claims { claims::TABLES } else { &[] };
        self.block_on("making the tables", async move {
            let mut inspector = Inspector::connect(shared, 0).await?;
            let all = std::iter::once(keyspace.as_str()).chain(TABLES.iter().copied());
            for text in all.chain(more.iter().copied()) {
                inspector.ask(text, Consistency::Quorum).await?;
            }
            Ok(())
        })
    }

    /// Waits until every node writes and reads at QUORUM.
    pub(super) fn await_healed(&self) -> Result<(), String> {
        self.await_all_serving(if self.options.moves { MOVES_MAX } else { HEAL_MAX })?;
        self.await_left()?;
        if self.options.replication {
            self.await_replicated()?;
        }
        let probes = match self.options.work {
            Work::Everything | Work::UniqueKeys => PROBES,
            Work::Schema | Work::Claims => &PROBES[..1],
        };
        for node in self.members() {
            self.insist(&format!("node {node} after all faults"), || {
                let shared = self.shared();
                async move {
                    let mut inspector = Inspector::connect(shared, node).await?;
                    for text in probes {
                        let level = Consistency::Quorum;
                        inspector.ask(text, level).await.map_err(|why| format!("{text}: {why}"))?;
                    }
                    Ok(())
                }
            })?;
        }
        self.log.say("--- every node serves");
        Ok(())
    }

    /// Looks at every promise when all is quiet.
    pub(super) fn judge(&self) -> Result<(), String> {
        locked(&self.oracle).set_owners_change(false);
        if matches!(self.options.work, Work::Everything | Work::UniqueKeys) {
            // These run first because the reads at ALL below trigger read repair.
            self.judge_replicas()?;
            if !locked(&self.oracle).violations().is_empty() {
                return Ok(());
            }
            self.await_hint_convergence()?;
        }
        if self.options.work == Work::Everything {
            self.keep_reads_at_home()?;
            self.agree_on_metadata()?;
            self.judge_rows()?;
            self.judge_batches()?;
            self.purge()?;
            self.judge_rows()?;
        }
        self.judge_claims()?;
        self.await_empty_queues()?;
        self.agree_on_metadata()?;
        for node in self.members() {
            let shared = self.shared();
            let known = self.block_on(&format!("tables of node {node}"), async move {
                Inspector::connect(shared, node).await?.tables().await
            })?;
            let mut oracle = locked(&self.oracle);
            let mut made: Vec<String> = oracle.tables().map(str::to_owned).collect();
            made.extend(oracle.columns());
            for name in made.into_iter().filter(|name| !known.contains(name)) {
                oracle.violate(format!("node {node} does not know {name}, which was made"));
            }
        }
        Ok(())
    }

    /// From here on, who is asked for its own rows at ONE asks nobody else, however slow its disk has
    /// been.
    fn keep_reads_at_home(&self) -> Result<(), String> {
        let node = self.any_member();
        self.insist("having every node read its own rows", || {
            let shared = self.shared();
            async move {
                let mut inspector = Inspector::connect(shared, node).await?;
                for table in ["rows", "quiet", "counts"] {
                    let text = format!("ALTER TABLE sim.{table} WITH speculative_retry = 'NEVER'");
                    inspector.ask(&text, Consistency::Quorum).await?;
                }
                Ok(())
            }
        })
    }

    /// What was promised at QUORUM is on a majority of those that are its replicas now, whoever it
    /// was on when it was promised: every read at QUORUM meets it, not only one that is made.
    fn judge_replicas(&self) -> Result<(), String> {
        self.agree_on_metadata()?;
        let mut replicas_of: BTreeMap<u64, Vec<usize>> = BTreeMap::new();
        let mut keys_of: BTreeMap<usize, Vec<u64>> = BTreeMap::new();
        let ownership = self.current_ownership()?;
        for key in locked(&self.oracle).keys() {
            let replicas = ownership.replicas(key).into_iter().map(|host| self.node_number(host));
            let replicas = replicas.collect::<Result<Vec<_>, _>>()?;
            replicas.iter().for_each(|node| keys_of.entry(*node).or_default().push(key));
            replicas_of.insert(key, replicas);
        }
        let mut rows = BTreeMap::new();
        for (node, keys) in keys_of {
            rows.insert(node, self.read_local_rows(node, &keys)?);
        }
        for (key, replicas) in replicas_of {
            let value = |node: &usize| rows.get(node).and_then(|own| own.get(&key)).cloned();
            let values: Vec<_> = replicas.iter().map(|node| value(node).flatten()).collect();
            let mut oracle = locked(&self.oracle);
            let has = values.iter().filter(|value| oracle.keeps_quorum(key, value)).count();
            if has <= replicas.len() / 2 {
                let what = format!(
                    "of the replicas {replicas:?} of key {key}, only {has} have what was promised \
                     at QUORUM: {}; they have {values:?}",
                    oracle.promised_at_quorum(key)
                );
                oracle.violate(what);
            }
        }
        Ok(())
    }

    /// Every key is still whose it was said to be, whichever node is asked.
    fn judge_claims(&self) -> Result<(), String> {
        let keys = locked(&self.oracle).claims.decided();
        if keys.is_empty() {
            return Ok(());
        }
        for node in self.members() {
            let owners = self.insist(&format!("owners of claimed keys via node {node}"), || {
                let (shared, keys) = (self.shared(), keys.clone());
                async move {
                    let mut inspector = Inspector::connect(shared, node).await?;
                    let mut owners = Vec::new();
                    for key in keys {
                        owners.push((key, inspector.owner(key).await?));
                    }
                    Ok(owners)
                }
            })?;
            let mut oracle = locked(&self.oracle);
            for (key, owner) in owners {
                let broken = oracle.claims.told(key, owner.as_deref().unwrap_or("nobody"));
                broken.into_iter().for_each(|what| oracle.violate(format!("in the end: {what}")));
            }
        }
        Ok(())
    }

    /// One read at ALL of everything keeps every promise, and leaves all replicas alike.
    fn judge_rows(&self) -> Result<(), String> {
        let (shared, oracle, node) = (self.shared(), &self.oracle, self.any_member());
        let before = {
            let oracle = locked(oracle);
            oracle.begin_read(&oracle.keys(), Strength::All)
        };
        let (found, counts) = self.insist("reading everything at ALL", || {
            let shared = shared.clone();
            async move {
                let mut inspector = Inspector::connect(shared, node).await?;
                let found = inspector.rows(Consistency::All).await?;
                Ok((found, inspector.counts(Consistency::All).await?))
            }
        })?;
        {
            let mut oracle = locked(oracle);
            for key in oracle.keys() {
                let value = found.get(&key).cloned().flatten();
                oracle.observe(&before, key, &value, true, "in the end at ALL");
            }
            for counter in oracle.counters() {
                let count = counts.get(&counter).copied().unwrap_or(0);
                let floor = oracle.counter_floor(counter);
                oracle.observe_counter(counter, floor, count, true, "in the end at ALL");
            }
        }
        for node in self.members() {
            let own = self.insist(&format!("reading node {node} at ONE"), || {
                let shared = self.shared();
                async move {
                    let mut inspector = Inspector::connect(shared, node).await?;
                    let own = inspector.rows(Consistency::One).await?;
                    Ok((own, inspector.counts(Consistency::One).await?))
                }
            })?;
            // What nobody was promised may still come, as hints of writes that timed out do.
            let mut oracle = locked(oracle);
            let who = format!("node {node} at ONE, after a read at ALL");
            let (rows, own_counts) = own;
            for key in oracle.keys() {
                let (own, all) = (rows.get(&key), found.get(&key));
                let value = own.cloned().flatten();
                if own != all && !oracle.is_current(key, &value) {
                    let what = format!("{who}: key {key} is {value:?} and not {all:?}");
                    oracle.violate(what);
                }
            }
            for (counter, count) in own_counts {
                let floor = oracle.counter_floor(counter);
                oracle.observe_counter(counter, floor, count, true, &who);
            }
        }
        Ok(())
    }

    /// Logged batches that were left behind are there as a whole in the end. Who keeps one sends it
    /// when it is old enough, and what could not be delivered then comes as a hint later.
    fn judge_batches(&self) -> Result<(), String> {
        let (end, node) = (self.now() + BATCHES_MAX, self.any_member());
        loop {
            let found = self.insist("reading everything at ALL", || {
                let shared = self.shared();
                async move { Inspector::connect(shared, node).await?.rows(Consistency::All).await }
            })?;
            let halves = locked(&self.oracle).half_batches(&found);
            if halves.is_empty() {
                return Ok(());
            }
            if self.now() > end {
                let mut oracle = locked(&self.oracle);
                halves.into_iter().for_each(|half| oracle.violate(half));
                return Ok(());
            }
            self.log.say(&format!("--- {} parts of batches have yet to come", halves.len()));
            self.run_for(PAUSE)?;
        }
    }

    /// Reads `keys` from one of their replicas without contacting any other node.
    pub(super) fn read_local_rows(
        &self,
        node: usize,
        keys: &[u64],
    ) -> Result<BTreeMap<u64, Value>, String> {
        self.insist(&format!("reading node {node} at NODE_LOCAL"), || {
            let (shared, keys) = (self.shared(), keys.to_vec());
            async move { Inspector::connect(shared, node).await?.own_rows(&keys).await }
        })
    }

    /// What waits in a node has its bounds, whatever the others do.
    pub(super) fn check_queues(&self) -> Result<(), String> {
        for machine in &self.machines {
            let queues = machine.node().map(|node| node.queues()).unwrap_or_default();
            if let Some(queue) = queues.iter().find(|queue| queue.size > queue.limit) {
                return Err(format!("node {} has too much that waits: {queue:?}", machine.number));
            }
        }
        Ok(())
    }

    /// Nothing waits for ever: each queue is empty at some moment. Not all at the same one, as
    /// nodes have something to tell each other all the time.
    fn await_empty_queues(&self) -> Result<(), String> {
        let end = self.now() + QUEUES_MAX;
        let mut emptied = BTreeSet::new();
        loop {
            let mut waiting = Vec::new();
            for machine in self.machines.iter().filter(|machine| machine.is_member()) {
                let node = machine.node().ok_or("a node has gone")?;
                for queue in node.queues() {
                    let place = (machine.number, queue.name);
                    if queue.size == 0 {
                        emptied.insert(place);
                    } else if !emptied.contains(&place) {
                        waiting.push((machine.number, queue));
                    }
                }
            }
            if waiting.is_empty() {
                return Ok(());
            }
            if self.now() > end {
                return Err(format!("after {QUEUES_MAX:?} nodes still have waiting: {waiting:?}"));
            }
            self.run_for(STEP)?;
        }
    }

    /// There is one history of the metadata: who has a version has the same as everybody.
    pub(super) fn compare_metadata(&self) {
        for machine in &self.machines {
            let Some(node) = machine.node() else { continue };
            let state = node.metadata().state();
            if state.schema.keyspace("sim").is_some() {
                locked(&self.ownerships).insert(state.owners_version, state.clone());
            }
            let mut metadata = locked(&self.metadata);
            if let Some(known) = metadata.get(&state.version) {
                // Encoding costs, and most looks find nothing new.
                let is_newest = metadata.keys().next_back() == Some(&state.version);
                if !is_newest || *known == state.encode() {
                    continue;
                }
                let what = format!("node {} has another version {}", machine.number, state.version);
                locked(&self.oracle).violate(what);
            }
            metadata.insert(state.version, state.encode().to_vec());
        }
    }

    pub(super) fn agree_on_metadata(&self) -> Result<(), String> {
        let end = self.now() + HEAL_MAX;
        loop {
            let mut states = Vec::new();
            for machine in self.machines.iter().filter(|machine| machine.is_member()) {
                let node = machine.node().ok_or("a node has gone")?;
                let state = node.metadata().state();
                states.push((state.version, state.schema.schema_version, state.encode()));
            }
            if states.windows(2).all(|pair| matches!(pair, [one, other] if one == other)) {
                return Ok(());
            }
            if self.now() > end {
                let versions: Vec<_> = states.iter().map(|(version, ..)| *version).collect();
                return Err(format!("the nodes' metadata stay different: {versions:?}"));
            }
            self.run_for(PAUSE)?;
        }
    }
}
