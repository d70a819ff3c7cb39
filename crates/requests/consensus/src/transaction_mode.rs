//! Moves tables through the [phases](helenus_cluster::transactions) of a change of
//! `transactional_mode`.
//!
//! The metadata leader does the work of a phase and then records its end. It keeps no progress of
//! its own, so a new leader repeats the phase.
//!
//! | Phase | Work |
//! | --- | --- |
//! | Draining | All members finish their requests, batches and hints; then a Paxos repair |
//! | Loading | The bulk loads end; then a Paxos repair |
//! | Repairing | All replicas repair their primary ranges |
//! | Disabling | The live members finish their requests, for a limited time |
//! | Resolving | A Paxos repair |
//! | Any, if closed for a `DROP` | Only a Paxos repair |

pub(crate) mod member;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{join, join_all};
use helenus_cluster::change::Change;
use helenus_cluster::error::MetadataError;
use helenus_cluster::members::{Member, MemberState};
use helenus_cluster::raft::Role;
use helenus_cluster::state::ClusterState;
use helenus_cluster::transactions::{
    REASON_BYTES_MAX, TransactionChange, TransactionPhase, TransactionState,
};
use helenus_gossip::HostId;
use helenus_jobs::task::{Task, TaskRegistry};
use helenus_jobs::{Job, Next, PolledJobs, Wait};
use helenus_platform::backoff::Backoff;
use helenus_platform::runtime::BoxFuture;
use helenus_replica::ClusterContext;
use helenus_schema::Table;
use helenus_storage::model::{KeyspaceId, TableId};

use self::member::{ModeChangeStep, RepairVersion, StepRequest};
use crate::{Paxos, PaxosRepair};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// A reason for waiting is recorded after this long, and replaced at most this often.
const REPORT_DELAY: Duration = Duration::from_secs(2);
/// A table that stays closed for this long was abandoned by the node that was dropping it.
const REOPEN_DELAY: Duration = Duration::from_secs(20);
/// Time for the batches in flight to finish after the mode is turned off. Slower ones are rejected.
const DISABLE_GRACE: Duration = Duration::from_secs(10);
const CONCURRENT_TABLES_MAX: usize = 32;
const CONCURRENT_REPAIRS_MAX: usize = 8;
const TRANSITION_REASON: &str = "token ranges are changing owners; see `helenus operations`";

/// The result of some work, or what it is waiting for, in words for an operator.
type Progress<T = ()> = Result<T, String>;

/// Repairs the primary ranges of a table. Fails unless the repair is durable on every replica.
pub type RepairTable = Arc<dyn Fn(Arc<Table>, Task) -> BoxFuture<'static, Progress> + Send + Sync>;

/// Enables and disables transactions on tables, and resolves them before a table is dropped.
pub struct TransactionModeService {
    context: ClusterContext,
    paxos_repair: PaxosRepair,
    repair: Option<RepairTable>,
    /// The repairs that this member has started for the leader.
    repairs: PolledJobs<(TableId, RepairVersion), ()>,
}

/// A table that has work left.
struct PendingTable<'a> {
    id: TableId,
    keyspace: KeyspaceId,
    transactions: &'a TransactionState,
}

fn pending_tables(state: &ClusterState) -> impl Iterator<Item = PendingTable<'_>> {
    state.transaction_states().filter_map(|(id, transactions)| {
        let keyspace = state.schema.keyspace(&state.schema.table_by_id(id)?.keyspace)?.id;
        let has_work = transactions.is_closed || transactions.phase.next().is_some();
        has_work.then_some(PendingTable { id, keyspace, transactions })
    })
}

/// Drives all tables while this node is the metadata leader.
struct ModeChanges<'a> {
    service: &'a Arc<TransactionModeService>,
    /// The state that the last attempt was based on, or `None` if there was no work.
    attempted: Option<Arc<ClusterState>>,
    /// For each table and fence, the time of the first attempt or the last report.
    waiting_since: BTreeMap<(TableId, u64), Duration>,
}

impl ModeChanges<'_> {
    fn has_work(&self) -> bool {
        let metadata = self.service.context.metadata();
        metadata.raft_status().role == Role::Leader
            && pending_tables(&metadata.state()).next().is_some()
    }

    fn has_changed(&self) -> bool {
        match &self.attempted {
            Some(old) => self.service.context.metadata().state().has_transaction_changes_since(old),
            None => self.has_work(),
        }
    }
}

impl Job for ModeChanges<'_> {
    type Error = MetadataError;
    const KIND: &'static str = "change of transactional_mode";
    const QUIET_PERIOD: Duration = Duration::from_secs(300);

    async fn step(&mut self, _: &Task) -> Result<Next, MetadataError> {
        let context = &self.service.context;
        if !self.has_work() {
            self.attempted = None;
            return Ok(Next::Idle);
        }
        // Progress restarts the backoff.
        if self.attempted.is_some() && self.has_changed() {
            self.attempted = None;
            return Ok(Next::Step);
        }
        let state = context.metadata().state();
        self.attempted = Some(state.clone());
        self.waiting_since.retain(|(table, fence), _| state.transaction_fence(*table) == *fence);
        let changes = self.service.attempt_all(&state, &mut self.waiting_since).await;
        let plan = |current: &ClusterState| {
            let is_current =
                |table| current.transaction_fence(table) == state.transaction_fence(table);
            let valid = changes.iter().filter(|(table, _)| is_current(*table));
            valid.map(|(_, change)| Change::from(change.clone())).collect()
        };
        if !changes.is_empty() {
            context.commit_if_ring_unchanged(state.ring_epoch, plan).await?;
        }
        Ok(Next::Poll)
    }

    async fn changed(&self) {
        self.service.context.metadata().signal().wait_until(|| self.has_changed()).await;
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(Duration::from_millis(2), Duration::from_secs(2))
    }
}

impl TransactionModeService {
    /// Creates the service. Without peers, `repair` is `None`.
    pub fn new(
        context: ClusterContext,
        paxos: Arc<Paxos>,
        repair: Option<RepairTable>,
        task_registry: Arc<TaskRegistry>,
    ) -> Arc<TransactionModeService> {
        let tasks = context.tasks.clone();
        let repairs = PolledJobs::new(task_registry.clone(), tasks, CONCURRENT_REPAIRS_MAX);
        let paxos_repair = PaxosRepair { cluster: context.clone(), paxos, task_registry };
        Arc::new(TransactionModeService { context, paxos_repair, repair, repairs })
    }

    /// Drives all tables while this node is the metadata leader, and reports those that are
    /// waiting. Never completes.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let job =
                ModeChanges { service: &self, attempted: None, waiting_since: BTreeMap::new() };
            join(self.context.run_job(job), self.report()).await;
        })
    }

    /// Makes one attempt for each pending table, and returns the changes that record the results.
    async fn attempt_all(
        self: &Arc<Self>,
        state: &Arc<ClusterState>,
        waiting_since: &mut BTreeMap<(TableId, u64), Duration>,
    ) -> Vec<(TableId, TransactionChange)> {
        let tables: Vec<PendingTable<'_>> = pending_tables(state).collect();
        let mut attempts = Vec::with_capacity(tables.len());
        for table in &tables {
            attempts.push(self.attempt_on_members(state, table));
        }
        let attempts = futures_util::stream::iter(attempts).buffered(CONCURRENT_TABLES_MAX);
        let results: Vec<Progress> = attempts.collect().await;
        let mut paxos_repairs: BTreeMap<KeyspaceId, Progress> = BTreeMap::new();
        let mut changes = Vec::new();
        for (pending, mut progress) in tables.iter().zip(results) {
            let PendingTable { id: table, keyspace, transactions } = *pending;
            let TransactionState { phase, fence_epoch, is_closed, .. } = *transactions;
            let now = self.context.clock.monotonic();
            let since = waiting_since.entry((table, fence_epoch)).or_insert(now);
            if transactions.is_resolved {
                if now >= *since + REOPEN_DELAY {
                    changes.push((table, TransactionChange::Reopen(table)));
                }
                continue;
            }
            if phase == TransactionPhase::Disabling && !is_closed {
                if progress.is_ok() || now >= *since + DISABLE_GRACE {
                    let change = TransactionChange::FinishPhase { table, fence_epoch, phase };
                    changes.push((table, change));
                }
                continue;
            }
            if progress.is_ok() && (is_closed || phase != TransactionPhase::Repairing) {
                progress = match paxos_repairs.get(&keyspace) {
                    Some(progress) => progress.clone(),
                    None => self.repair_paxos(state, keyspace).await,
                };
                paxos_repairs.insert(keyspace, progress.clone());
            }
            let change = match progress {
                Ok(()) if is_closed => TransactionChange::Resolved { table, fence_epoch },
                Ok(()) => TransactionChange::FinishPhase { table, fence_epoch, phase },
                Err(_) if is_closed && now >= *since + REOPEN_DELAY => {
                    TransactionChange::Reopen(table)
                }
                Err(mut reason) => {
                    reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
                    let reason = Some(reason);
                    if now < *since + REPORT_DELAY || reason == transactions.blocked_on {
                        continue;
                    }
                    *since = now;
                    TransactionChange::Blocked { table, reason }
                }
            };
            changes.push((table, change));
        }
        changes
    }

    async fn repair_paxos(&self, state: &Arc<ClusterState>, keyspace: KeyspaceId) -> Progress {
        match self.paxos_repair.repair_keyspace(state, keyspace).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(TRANSITION_REASON.to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Has the members do their part of the table's phase.
    async fn attempt_on_members(
        self: &Arc<Self>,
        state: &Arc<ClusterState>,
        table: &PendingTable<'_>,
    ) -> Progress {
        let phase = table.transactions.phase;
        if table.transactions.is_closed || phase == TransactionPhase::Resolving {
            return Ok(());
        }
        let request = |step| StepRequest { epoch: state.epoch, table: table.id, step };
        let mut members: Vec<&Member> = state.members.active().map(|member| &**member).collect();
        if phase == TransactionPhase::Disabling {
            members.retain(|member| self.context.is_up(&member.host_id));
            return self.call_all(&members, request(ModeChangeStep::DrainRequests)).await;
        }
        if let Some(load) = state.bulk_load_of(table.id) {
            let node = state.label_of(&load.host);
            return Err(format!("a restore or import is loading the table on {node}"));
        }
        if phase == TransactionPhase::Loading {
            return Ok(());
        }
        if phase == TransactionPhase::Repairing {
            let replicas = self.replicas_to_repair(state, table.keyspace)?;
            members.retain(|member| replicas.contains(&member.host_id));
            let members = self.require_up(members)?;
            return self.call_all(&members, request(ModeChangeStep::Repair)).await;
        }
        let members = self.require_up(members)?;
        self.call_all(&members, request(ModeChangeStep::DrainRequests)).await?;
        // A leaving member transfers its batches and hints to the others, so it comes first.
        let (leaving, staying): (Vec<&Member>, Vec<&Member>) =
            members.into_iter().partition(|member| {
                matches!(member.state, MemberState::Leaving | MemberState::LeftRing)
            });
        self.call_all(&leaving, request(ModeChangeStep::DrainStored)).await?;
        self.call_all(&staying, request(ModeChangeStep::DrainStored)).await
    }

    /// Returns those of `candidates` that may hold a write, if all of them are up.
    fn require_up<'a>(&self, candidates: Vec<&'a Member>) -> Progress<Vec<&'a Member>> {
        let mut members: Vec<&Member> = Vec::new();
        for member in candidates {
            if self.context.is_up(&member.host_id) {
                members.push(member);
            } else if member.state != MemberState::Registered {
                let address = member.internode_address;
                return Err(format!("{address} is down: start, replace or remove it"));
            }
        }
        Ok(members)
    }

    /// Fails while a repair would leave out a replica that has received plain writes.
    fn replicas_to_repair(
        &self,
        state: &Arc<ClusterState>,
        keyspace: KeyspaceId,
    ) -> Progress<BTreeSet<HostId>> {
        // During an ownership transition, the previous replicas may still serve reads.
        if state.transition.is_some() {
            return Err(TRANSITION_REASON.to_owned());
        }
        let placement = self.context.locator.placement(state, keyspace);
        let placement = placement.map_err(|error| error.to_string())?;
        for range in placement.ranges() {
            if range.replicas.natural.len() < 2 && !range.replicas.pending.is_empty() {
                return Err("a range with one replica is moving; see `helenus operations`".into());
            }
        }
        Ok(placement.replica_hosts())
    }

    async fn call_all(self: &Arc<Self>, members: &[&Member], request: StepRequest) -> Progress {
        let mut calls = Vec::with_capacity(members.len());
        for member in members {
            calls.push(self.call(member, request));
        }
        for (member, progress) in members.iter().zip(join_all(calls).await) {
            progress.map_err(|reason| format!("on {}, {reason}", member.internode_address))?;
        }
        Ok(())
    }

    async fn call(self: &Arc<Self>, member: &Member, request: StepRequest) -> Progress {
        if member.host_id == self.context.metadata().host_id() {
            return self.serve(request).await;
        }
        let response = self.context.call(member, request, REQUEST_TIMEOUT).await;
        let response = response.map_err(|error| format!("the request failed: {error}"))?;
        response.blocked_on.map_or(Ok(()), Err)
    }

    /// Shows each table whose change of mode has been waiting as a task.
    async fn report(&self) {
        let metadata = self.context.metadata();
        let registry = &self.paxos_repair.task_registry;
        let mut waits: BTreeMap<(TableId, Direction), Wait<'_>> = BTreeMap::new();
        loop {
            let state = metadata.state();
            let has_ended = |(table, direction): &(TableId, Direction)| {
                state.transaction_state(*table).and_then(Direction::of) != Some(*direction)
            };
            for ((table, _), wait) in waits.extract_if(.., |key, _| has_ended(key)) {
                wait.finish(
                    serde_json::json!({ "enabled": state.are_transactions_enabled(table) }),
                );
            }
            for (id, transactions) in state.transaction_states() {
                let Some(direction) = Direction::of(transactions) else { continue };
                let Some(reason) = &transactions.blocked_on else { continue };
                let Some(table) = state.schema.table_by_id(id) else { continue };
                let start = || direction.start_wait(registry, &table.qualified_name());
                let wait = waits.entry((id, direction)).or_insert_with(start);
                wait.task().set_activity(transactions.phase.name());
                wait.set_reason(reason.clone());
            }
            let has_changed = || metadata.state().has_transaction_changes_since(&state);
            metadata.signal().wait_until(has_changed).await;
        }
    }
}

/// The goal of an unfinished change of mode.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Direction {
    Enable,
    Disable,
}

impl Direction {
    fn of(transactions: &TransactionState) -> Option<Direction> {
        match transactions.phase {
            TransactionPhase::Draining
            | TransactionPhase::Loading
            | TransactionPhase::Repairing => Some(Direction::Enable),
            TransactionPhase::Disabling | TransactionPhase::Resolving => Some(Direction::Disable),
            TransactionPhase::Enabled | TransactionPhase::Off => None,
        }
    }

    fn start_wait<'a>(self, registry: &'a TaskRegistry, table: &str) -> Wait<'a> {
        let (kind, opposite_mode) = match self {
            Direction::Enable => ("enable transactions", "off"),
            Direction::Disable => ("disable transactions", "full"),
        };
        let remedy = format!(
            "it follows the table's definition. To reverse the change, run ALTER TABLE {table} WITH \
             transactional_mode = '{opposite_mode}'"
        );
        Wait::start(registry, kind, format!("{kind} on {table}"), remedy)
    }
}
