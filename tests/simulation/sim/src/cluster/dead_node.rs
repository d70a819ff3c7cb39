//! The invariant that a node which stays down holds back only its own token ranges.
//!
//! The node dies before the first fault. Once all other faults have ended, every kind of job must
//! finish without it. Only then does it return, for the checks that need all replicas.
//!
//! The required ranges are derived from the ring alone, and not from the code that the jobs use to
//! choose their replicas. A range that moves is exempt, because its movement may need the dead node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cql_lite::wire::Consistency;
use helenus_admin::protocol::Request;
use helenus_admin::{Backup, BackupAction, RebuildView, Repair, SweepView, ViewName};
use helenus_cluster::members::MemberState;
use helenus_cluster::placement::{PlacedRange, Placement, ReplicationFactors};
use helenus_cluster::state::ClusterState;
use helenus_cluster::transactions::TransactionPhase;
use helenus_cluster::view_build::ScanKind;
use helenus_consensus::Ballot;
use helenus_consensus::message::Role;
use helenus_gossip::HostId;
use helenus_platform::clock::Clock;
use helenus_schema::Table;
use helenus_storage::model::{KeyspaceId, MutationRef, TableId, Token, TokenRanges};
use helenus_storage::sstable::murmur3_token;
use serde_json::Value;

use super::mixed::ARCHIVE_URL;
use super::operator::{CommandOutcome, is_in_flight};
use super::purge::StoredPartitions;
use super::workload::Inspector;
use super::{Simulation, Workload};
use crate::workload::locked;

const KEYSPACES: [&str; 2] = ["sim", "second"];
/// Each keyspace has this table, so that the jobs have work whatever the seed's workloads are.
const TABLE: &str = "outage";
/// Is created during the outage. Its pointers are in the same ranges as their base rows.
const VIEW: &str = "outage_by_v";
/// The table's partitions. The odd ones are deleted during the outage.
const PARTITIONS: u64 = 24;
const BACKUP_URL: &str = "/shared/outage";
/// Time allowed for all jobs. It covers the backoff after their failures during the other faults.
const JOBS_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the statements that create and fill the tables of the check.
pub(super) fn create_tables() -> Vec<String> {
    let mut statements = Vec::new();
    for keyspace in KEYSPACES {
        statements.push(format!(
            "CREATE TABLE {keyspace}.{TABLE} (p bigint PRIMARY KEY, v int) WITH gc_grace_seconds = 1"
        ));
        for p in 0..PARTITIONS {
            statements.push(format!("INSERT INTO {keyspace}.{TABLE} (p, v) VALUES ({p}, 0)"));
        }
    }
    statements
}

/// Work on one keyspace that must finish during the outage.
#[derive(Clone, Copy, Debug)]
enum ExpectedJob {
    Repair,
    /// Up to this ballot.
    PaxosRepair(i64),
    TombstonePurge,
    ViewScan(TableId, ScanKind),
    Backup,
    Archive,
}

/// How the outage affects the ranges of one keyspace.
struct Availability {
    placement: Placement,
    /// The tokens that do not move, and that the dead node does not replicate.
    unaffected: TokenRanges,
    /// The tokens that do not move, and have a live majority in every data center.
    with_quorum: TokenRanges,
}

impl Availability {
    fn new(state: &ClusterState, keyspace: &str, dead: HostId) -> Result<Availability, String> {
        let keyspace = state.schema.keyspace(keyspace).ok_or("a keyspace is missing")?;
        let placement = Placement::new(state, keyspace, &dead);
        let transition = state.transition.as_ref();
        let is_altered = state.previous_replication.contains_key(&keyspace.id)
            || transition.is_some_and(|ongoing| ongoing.replications.contains_key(&keyspace.id));
        let is_global = matches!(placement.factors, ReplicationFactors::Global(_));
        let mut unaffected = Vec::new();
        let mut with_quorum = Vec::new();
        for range in placement.ranges() {
            let replicas = &range.replicas;
            let changes = [&replicas.pending, &replicas.displaced, &replicas.suspended];
            if is_altered || replicas.previous.is_some() || changes.iter().any(|n| !n.is_empty()) {
                continue;
            }
            let mut nodes = placement.resolve_nodes(&replicas.natural);
            nodes.retain(|node| is_global || node.is_local_dc);
            let is_affected = nodes.iter().any(|node| node.host_id == dead);
            if !is_affected {
                unaffected.extend(range.tokens());
            }
            if !is_affected || nodes.len() >= 3 {
                with_quorum.extend(range.tokens());
            }
        }
        let unaffected = TokenRanges::new(&unaffected);
        Ok(Availability { placement, unaffected, with_quorum: TokenRanges::new(&with_quorum) })
    }

    fn has_all_quorums(&self) -> bool {
        self.with_quorum.covers(TokenRanges::WHOLE_RING)
    }
}

/// A keyspace whose replication is changing need not have its quorums, and then ends the restorable
/// windows of all keyspaces that may share a transaction with it (docs/operate/backup.md).
fn may_share_transactions_with_altered_keyspace(state: &ClusterState) -> bool {
    !state.previous_replication.is_empty()
        && state.transaction_states().any(|(_, table)| table.phase != TransactionPhase::Off)
}

/// The check of one outage.
struct OutageCheck<'a> {
    simulation: &'a Simulation,
    dead: HostId,
    start_epoch: u64,
    start_micros: i64,
    /// The partitions of [`TABLE`] whose deletion was acknowledged, with their keyspaces.
    deleted: BTreeSet<(&'static str, u64)>,
    /// The last attempt at each admin command, by its node and its text.
    commands: BTreeMap<(usize, String), Option<CommandOutcome>>,
}

impl Simulation {
    /// Kills the node of [`RareFaults::dead_node`](super::RareFaults::dead_node), if there is one.
    pub(super) fn begin_outage(&self) {
        let Some(node) = self.options.rare_faults().dead_node else { return };
        self.cluster.log.append(&format!("--- node {node} dies"));
        self.cluster.kill(node);
        // An absent machine stays down when another fault ends.
        self.cluster.machines[node].set_absent();
    }

    /// Checks that the jobs finish without the dead node, and then starts it.
    pub(super) fn end_outage(&self) -> Result<(), String> {
        let Some(node) = self.options.rare_faults().dead_node else { return Ok(()) };
        let check = OutageCheck {
            simulation: self,
            dead: self.host_id(node)?,
            start_epoch: self.newest_state()?.epoch,
            start_micros: self.cluster.clock.wall_micros(),
            deleted: BTreeSet::new(),
            commands: BTreeMap::new(),
        };
        check.run().map_err(|error| format!("while node {node} is down, {error}"))?;
        self.count("outages for a whole run", 1);
        self.cluster.log.append(&format!("--- node {node} returns"));
        self.cluster.machines[node].power_on();
        Ok(())
    }
}

impl OutageCheck<'_> {
    fn run(mut self) -> Result<(), String> {
        let simulation = self.simulation;
        let mut jobs = Vec::new();
        for keyspace in KEYSPACES {
            jobs.extend(self.start_jobs(keyspace)?.into_iter().map(|job| (keyspace, job)));
        }
        // A range rests for three times as long as its repair took, which a fault can prolong.
        let repair_rest = 3 * simulation.options.duration;
        let deadline = simulation.now() + JOBS_TIMEOUT.max(repair_rest);
        while !jobs.is_empty() {
            let mut reasons = Vec::new();
            for (keyspace, job) in std::mem::take(&mut jobs) {
                if let Err(reason) = self.check(keyspace, job) {
                    reasons.push(format!("{job:?} of {keyspace}: {reason}"));
                    jobs.push((keyspace, job));
                }
            }
            if !reasons.is_empty() && simulation.now() > deadline {
                return Err(format!("jobs do not finish: {reasons:#?}\n{:#?}", self.waits()));
            }
            simulation.run_for(POLL_INTERVAL)?;
            // The jobs have started under load. The rest is mostly a wait for their timers.
            locked(&simulation.oracle).clients_paused_until = Duration::MAX;
        }
        locked(&simulation.oracle).clients_paused_until = simulation.now();
        self.check_contents()
    }

    /// Creates the view, deletes some rows, and returns the jobs that must follow.
    fn start_jobs(&mut self, keyspace: &'static str) -> Result<Vec<ExpectedJob>, String> {
        let simulation = self.simulation;
        self.execute(&format!(
            "CREATE MATERIALIZED VIEW IF NOT EXISTS {keyspace}.{VIEW} AS SELECT * \
             FROM {keyspace}.{TABLE} WHERE p IS NOT NULL AND v IS NOT NULL PRIMARY KEY (p, v)"
        ))?;
        let state = simulation.newest_state()?;
        let mut deletions = String::new();
        let available = Availability::new(&state, keyspace, self.dead)?;
        for p in (1..PARTITIONS).step_by(2) {
            if available.unaffected.contains(murmur3_token(&p.to_be_bytes())) {
                deletions += &format!("DELETE FROM {keyspace}.{TABLE} WHERE p = {p}; ");
                self.deleted.insert((keyspace, p));
            }
        }
        self.execute(&format!("BEGIN UNLOGGED BATCH {deletions} APPLY BATCH"))?;

        let id = state.schema.keyspace(keyspace).ok_or("a keyspace is missing")?.id;
        let nodes = simulation.serving_nodes();
        let ceiling =
            nodes.map(|(_, node)| node.services().paxos.store.bounds(&state, id).ceiling.0).max();
        let ballot = ceiling.unwrap_or(0).min(self.start_micros);
        let mut jobs =
            vec![ExpectedJob::Repair, ExpectedJob::PaxosRepair(ballot), ExpectedJob::Backup];
        for view in state.schema.views().filter(|view| view.keyspace == keyspace) {
            jobs.extend(ScanKind::ALL.map(|kind| ExpectedJob::ViewScan(view.id, kind)));
        }
        // After a jump of all clocks, the nodes purge nothing for a day.
        if !simulation.have_clocks_jumped.get() {
            jobs.push(ExpectedJob::TombstonePurge);
        }
        if simulation.options.mix.is_some_and(|mix| mix.archive) {
            jobs.push(ExpectedJob::Archive);
        }
        Ok(jobs)
    }

    /// Returns what `job` has left to do as an error, and starts the job if it needs a command.
    fn check(&mut self, keyspace: &'static str, job: ExpectedJob) -> Result<(), String> {
        let state = self.simulation.newest_state()?;
        let mut available = Availability::new(&state, keyspace, self.dead)?;
        let id = state.schema.keyspace(keyspace).ok_or("a keyspace is missing")?.id;
        // A repair records no time after a value that may still be committed.
        if let ExpectedJob::Repair | ExpectedJob::PaxosRepair(_) | ExpectedJob::TombstonePurge = job
        {
            let exempt = self.blocked_by_transactions(&state, id, &available.placement)?;
            available.unaffected = available.unaffected.difference(&exempt);
            available.with_quorum = available.with_quorum.difference(&exempt);
        }
        match job {
            ExpectedJob::Repair => self.check_repair(&state, keyspace, &available),
            ExpectedJob::PaxosRepair(0) => Ok(()),
            ExpectedJob::PaxosRepair(ballot) => {
                let unfinished = state.paxos_bounds(id).below(ballot);
                self.require("Paxos repairs", &available.with_quorum, &unfinished)
            }
            ExpectedJob::TombstonePurge => self.check_purge(keyspace, &available),
            ExpectedJob::ViewScan(view, kind) => match state.schema.table_by_id(view) {
                Some(view) => self.check_scan(&state, view, kind, &available),
                None => Ok(()),
            },
            ExpectedJob::Backup | ExpectedJob::Archive if !available.has_all_quorums() => Ok(()),
            ExpectedJob::Backup => self.check_backup(keyspace),
            ExpectedJob::Archive if may_share_transactions_with_altered_keyspace(&state) => Ok(()),
            ExpectedJob::Archive => self.check_archive(keyspace),
        }
    }

    /// Fails if a `required` token is `unfinished`. Counts the check unless it is vacuous.
    fn require(
        &self,
        jobs: &str,
        required: &TokenRanges,
        unfinished: &TokenRanges,
    ) -> Result<(), String> {
        if let Some(range) = required.intersection(unfinished).first() {
            return Err(format!("{range:?} is unfinished"));
        }
        self.count(jobs, usize::from(!required.is_empty()));
        Ok(())
    }

    fn count(&self, jobs: &str, count: usize) {
        self.simulation.count(&format!("{jobs} without a node"), count as u64);
    }

    fn check_repair(
        &mut self,
        state: &ClusterState,
        keyspace: &str,
        available: &Availability,
    ) -> Result<(), String> {
        if available.placement.factors.total() == 1 || available.unaffected.is_empty() {
            return Ok(());
        }
        self.request_repairs();
        let start = Some(self.start_micros / 1_000_000);
        let tables = state.schema.keyspace(keyspace).ok_or("a keyspace is missing")?;
        for table in tables.stored_tables() {
            for &(first, last) in available.unaffected.iter() {
                if state.repairs.repaired_at(table.id, first, last) < start {
                    return Err(format!("{:?} of {} is unfinished", (first, last), table.name));
                }
            }
        }
        self.count("repairs", 1);
        Ok(())
    }

    fn request_repairs(&mut self) {
        if self.simulation.options.repair_scheduler {
            return;
        }
        for (node, _) in self.simulation.serving_nodes() {
            // The command repairs what it can, and then fails because of the dead node.
            drop(self.poll_command(node, Repair::default().into()));
        }
    }

    /// Returns the ranges that share an unfinished transaction with a range that lacks its quorum.
    fn blocked_by_transactions(
        &self,
        state: &ClusterState,
        keyspace: KeyspaceId,
        placement: &Placement,
    ) -> Result<TokenRanges, String> {
        let mut with_quorum = BTreeMap::new();
        for other in state.user_keyspaces() {
            let available = Availability::new(state, &other.name, self.dead)?;
            with_quorum.insert(other.id, available.with_quorum);
        }
        let has_quorum = |(keyspace, token): &(KeyspaceId, Token)| {
            with_quorum.get(keyspace).is_some_and(|tokens| tokens.contains(*token))
        };
        let mut blocked = Vec::new();
        for partitions in self.unfinished_transactions()? {
            if !partitions.iter().all(has_quorum) {
                blocked.extend(partitions.into_iter().filter(|(other, _)| *other == keyspace));
            }
        }
        let is_blocked = |&(first, last): &(Token, Token)| {
            blocked.iter().any(|(_, token)| (first..=last).contains(token))
        };
        Ok(placement.ranges().iter().filter_map(PlacedRange::tokens).filter(is_blocked).collect())
    }

    /// Returns the partitions that each uncommitted lock or decision connects.
    fn unfinished_transactions(&self) -> Result<Vec<Vec<(KeyspaceId, Token)>>, String> {
        let mut proposals = Vec::new();
        for (_, node) in self.simulation.serving_nodes() {
            let scanned = node.services().paxos.store.scan(None, |_, _, stored| {
                if stored.unresolved_round(Ballot(i64::MAX), || false).is_some() {
                    proposals.extend(stored.proposal().cloned());
                }
                true
            });
            scanned.map_err(|error| error.to_string())?;
        }
        let mut transactions = Vec::new();
        for proposal in proposals {
            let mut partitions = Vec::new();
            let mut mutations = vec![proposal.mutation];
            match proposal.role {
                Role::Single => continue,
                Role::Lock { primary } => partitions.push((primary.keyspace, primary.key.token)),
                Role::Decision { secondaries } => mutations.extend(secondaries),
            }
            for mutation in &mutations {
                let mutation = MutationRef::parse(mutation).map_err(|error| error.to_string())?;
                partitions.push((mutation.keyspace(), mutation.key().token));
            }
            transactions.push(partitions);
        }
        Ok(transactions)
    }

    fn check_purge(&mut self, keyspace: &str, available: &Availability) -> Result<(), String> {
        let deleted = self.deleted.iter().filter(|(other, _)| *other == keyspace);
        let mut keys: Vec<_> = deleted.map(|(_, p)| p.to_be_bytes()).collect();
        keys.retain(|key| available.unaffected.contains(murmur3_token(key)));
        for (number, node) in self.simulation.serving_nodes() {
            let stored = StoredPartitions::scan(&node, keyspace, TABLE);
            let stored = stored.ok_or_else(|| format!("node {number} cannot read the table"))?;
            let host = node.metadata().host_id();
            let member = node.metadata().state().members.get(&host).map(|member| member.state);
            // A node that is leaving runs no cleanup, and so keeps what it has handed over earlier.
            let must_purge = |key: &[u8]| {
                let placement = &available.placement;
                let replicas = &placement.replicas(murmur3_token(key).0).natural;
                member != Some(MemberState::Leaving)
                    || placement.resolve_nodes(replicas).iter().any(|node| node.host_id == host)
            };
            let is_left_over = |key: &[u8]| stored.0.contains(key) && must_purge(key);
            if let Some(key) = keys.iter().find(|key| is_left_over(&key[..])) {
                self.request_repairs();
                return Err(format!("node {number} still stores {key:?}"));
            }
        }
        self.count("tombstones purged", keys.len());
        Ok(())
    }

    fn check_scan(
        &mut self,
        state: &ClusterState,
        view: &Table,
        kind: ScanKind,
        available: &Availability,
    ) -> Result<(), String> {
        let build = state.view_build(view.id);
        let is_new = view.name == VIEW;
        let name = ViewName { keyspace: view.keyspace.clone(), view: view.name.clone() };
        let (jobs, command): (_, Request) = match kind {
            ScanKind::Sweep => ("view sweeps", SweepView { name }.into()),
            ScanKind::Fill if is_new => {
                let unfinished = build.fill().unfinished();
                return self.require("view builds", &available.with_quorum, &unfinished);
            }
            // A fill also needs the quorums of its pointers, which may be in any range.
            ScanKind::Fill | ScanKind::Refill if !available.has_all_quorums() => return Ok(()),
            ScanKind::Fill => ("view rebuilds", RebuildView { name }.into()),
            ScanKind::Refill => {
                let unfinished = build.awaiting_refill();
                return self.require("view refills", &available.unaffected, &unfinished);
            }
        };
        let Some(scan) = build.scan(kind).filter(|scan| scan.start_epoch > self.start_epoch) else {
            self.poll_command(self.coordinator(), command)?;
            return Err("it has not started".to_owned());
        };
        self.require(jobs, &available.with_quorum, &scan.unfinished())
    }

    fn check_backup(&mut self, keyspace: &str) -> Result<(), String> {
        let url = format!("{BACKUP_URL}/{keyspace}");
        let create = Backup { url: url.clone(), action: BackupAction::Create };
        if let Err(error) = self.poll_command(self.coordinator(), create.into()) {
            // The backup fails if another keyspace lacks its quorums, but must have this one.
            let list = Backup { url, action: BackupAction::List };
            let backups = self.poll_command(self.coordinator(), list.into()).unwrap_or_default();
            let prefix = format!("{keyspace}.");
            let is_own = |name: &Value| name.as_str().is_some_and(|n| n.starts_with(&prefix));
            let has_keyspace = |backup: &Value| {
                let missing = backup["missing_tables"].as_array();
                missing.is_some_and(|names| !names.is_empty() && !names.iter().any(is_own))
            };
            if !backups.as_array().is_some_and(|backups| backups.iter().any(has_keyspace)) {
                return Err(error);
            }
        }
        self.count("backups", 1);
        Ok(())
    }

    /// Checks that the restorable window of [`TABLE`] has reached the start of the check.
    fn check_archive(&mut self, keyspace: &str) -> Result<(), String> {
        let command = Backup { url: ARCHIVE_URL.into(), action: BackupAction::List };
        let backups = self.poll_command(self.coordinator(), command.into())?;
        let table = Value::from(format!("{keyspace}.{TABLE}"));
        let has_table = |list: &Value| list.as_array().is_some_and(|list| list.contains(&table));
        let mut ends = Vec::new();
        for backup in backups.as_array().into_iter().flatten() {
            if !has_table(&backup["missing_tables"]) {
                ends.extend(backup["restorable_until"].as_str());
            }
            for window in backup["table_windows"].as_array().into_iter().flatten() {
                if has_table(&window["tables"]) {
                    ends.extend(window["until"].as_str());
                }
            }
        }
        let end = ends.iter().filter_map(|end| end.parse::<jiff::Timestamp>().ok()).max();
        if end.is_none_or(|end| end.as_microsecond() < self.start_micros) {
            return Err(format!("the window ends at {end:?}: {backups}"));
        }
        self.count("restorable windows", 1);
        Ok(())
    }

    /// Checks that the new views and the change log are complete, where every range has a quorum.
    fn check_contents(&self) -> Result<(), String> {
        let simulation = self.simulation;
        for keyspace in KEYSPACES {
            let state = simulation.newest_state()?;
            if !Availability::new(&state, keyspace, self.dead)?.has_all_quorums() {
                continue;
            }
            let deleted = self.deleted.iter().filter(|(other, _)| *other == keyspace).count();
            let expected = PARTITIONS as usize - deleted;
            let rows = self.execute(&format!("SELECT p FROM {keyspace}.{VIEW}"))?;
            if rows != expected {
                return Err(format!("{keyspace}.{VIEW} has {rows} rows instead of {expected}"));
            }
            if keyspace == "sim" && simulation.options.runs(Workload::Changes) {
                simulation.await_acknowledged_changes()?;
                self.count("change logs published", 1);
            }
        }
        Ok(())
    }

    /// Returns one of the initial members that is up, and stays in the cluster.
    fn coordinator(&self) -> usize {
        let members = self.simulation.members_where(|machine| !machine.should_leave());
        members.first().copied().unwrap_or(0)
    }

    /// Executes a statement at QUORUM until it succeeds, and returns the number of rows.
    fn execute(&self, cql: &str) -> Result<usize, String> {
        self.simulation.retry_until_ok(cql, || {
            let context = self.simulation.workload_context();
            let (node, cql) = (self.coordinator(), cql.to_owned());
            async move {
                let mut inspector = Inspector::connect(context, node).await?;
                Ok(inspector.execute(&cql, Consistency::Quorum).await?.len())
            }
        })
    }

    /// Returns the outcome of the command's last attempt, and starts another once that has ended.
    fn poll_command(&mut self, node: usize, command: Request) -> Result<Value, String> {
        let attempt = self.commands.entry((node, format!("{command:?}"))).or_default();
        let outcome = attempt.as_ref().and_then(|outcome| outcome.get().cloned());
        if !is_in_flight(attempt.as_ref()) {
            *attempt = self.simulation.send_command(node, command);
        }
        outcome.unwrap_or_else(|| Err("the command has not returned".to_owned()))
    }

    /// Describes what the nodes' tasks are waiting for.
    fn waits(&self) -> BTreeSet<String> {
        let nodes = self.simulation.serving_nodes();
        let tasks = nodes.flat_map(|(_, node)| node.task_registry().list());
        let running = tasks.filter(|task| !task.state.is_finished());
        running.filter_map(|task| Some(format!("{}: {}", task.kind, task.waiting?))).collect()
    }
}
