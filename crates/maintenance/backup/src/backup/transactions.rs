//! The Paxos repairs with which a backup completes the transactions that its snapshots may split.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use helenus_cluster::placement::{Placement, SharedPlacements};
use helenus_cluster::state::ClusterState;
use helenus_cluster::transactions::TransactionPhase;
use helenus_consensus::{BallotCut, PaxosRepair};
use helenus_gossip::HostId;
use helenus_jobs::task::Task;
use helenus_storage::model::KeyspaceId;

use crate::archive::window::has_transactions;
use crate::context::BackupContext;
use crate::error::{BackupError, Result};
use crate::lease::Lease;
use crate::manifest::Manifest;

const PAXOS_REPAIR_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Time after which a failed Paxos repair is not attempted again.
const PAXOS_REPAIR_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the keyspaces of `manifest` that a transaction may write. They are replicated like one
/// that has a transactional table, or their replication is changing.
fn transactional_keyspaces(state: &ClusterState, manifest: &Manifest) -> BTreeSet<KeyspaceId> {
    let mut placements = SharedPlacements::new(state, HostId::NIL);
    let mut with_transactions: Vec<(KeyspaceId, Arc<Placement>)> = Vec::new();
    for (table, transactions) in state.transaction_states() {
        if transactions.phase != TransactionPhase::Off
            && let Some(table) = state.schema.table_by_id(table)
            && let Some(keyspace) = state.schema.keyspace(&table.keyspace)
        {
            with_transactions.push((keyspace.id, placements.get(keyspace)));
        }
    }
    let is_altered = |id: &KeyspaceId| state.previous_replication.contains_key(id);
    let mut keyspaces = BTreeSet::new();
    for keyspace in state.user_keyspaces() {
        let placement = placements.get(keyspace);
        let may_share_transaction = |(id, other): &(KeyspaceId, Arc<Placement>)| {
            is_altered(id) || is_altered(&keyspace.id) || placement.is_replicated_like(other)
        };
        if !keyspace.tables.is_empty()
            && manifest.keyspaces.contains_key(&keyspace.name)
            && with_transactions.iter().any(may_share_transaction)
        {
            keyspaces.insert(keyspace.id);
        }
    }
    keyspaces
}

/// Finishes the transactions that have begun by now, for the log tails of `manifest`.
///
/// The keyspaces in `hopeless` lack a quorum, so their failure is not retried.
pub(super) async fn cut(
    context: &BackupContext,
    manifest: &Manifest,
    hopeless: &BTreeSet<KeyspaceId>,
    task: &Task,
) -> Result<BallotCut> {
    let keyspaces = transactional_keyspaces(&context.metadata.state(), manifest);
    let Some(repair) = context.paxos_repair.as_ref().filter(|_| !keyspaces.is_empty()) else {
        return Ok(BallotCut::default());
    };
    #[cfg(feature = "fault-injection")]
    if helenus_platform::fault_injection::InjectedFault::BackupSkipsPaxosRepair.is_active() {
        return Ok(BallotCut::default());
    }
    task.set_activity("completing unfinished transactions");
    let deadline = context.clock.monotonic() + PAXOS_REPAIR_TIMEOUT;
    loop {
        let cut = task.unless_cancelled(repair.cut(&keyspaces, context.clock_skew_max)).await;
        let cut = cut.ok_or(BackupError::Cancelled)?;
        if cut.unfinished.is_subset(hopeless) || context.clock.monotonic() >= deadline {
            task.set_waiting(None);
            return Ok(cut);
        }
        task.set_waiting(cut.failure.map(|error| format!("a Paxos repair: {error}")));
        context.sleep(PAXOS_REPAIR_RETRY_DELAY, task).await?;
    }
}

/// Completes transactions for the restorable window of a backup without log tails, which a cluster
/// takes below [`BACKUP_LEVEL`](helenus_cluster::members::BACKUP_LEVEL).
pub(super) struct Transactions<'a> {
    pub(super) context: &'a BackupContext,
    /// The keyspaces that have missed a Paxos repair, and so get no window.
    pub(super) unfinished: BTreeSet<KeyspaceId>,
    pub(super) task: &'a Task,
}

impl Transactions<'_> {
    /// Runs a Paxos repair of the manifest's keyspaces after `delay`, if they need one for a window.
    pub(super) async fn finish(
        &mut self,
        state: &ClusterState,
        manifest: &Manifest,
        delay: Duration,
        lease: &mut Lease<'_>,
    ) -> Result<()> {
        let Transactions { context, task, .. } = *self;
        // A standalone node writes each transaction as one commit log record.
        let Some(repair) = &context.paxos_repair else { return Ok(()) };
        if !context.config.is_archiving() || !has_transactions(&context.metadata.state()) {
            return Ok(());
        }
        let mut keyspaces = BTreeSet::new();
        for keyspace in state.user_keyspaces().filter(|keyspace| !keyspace.tables.is_empty()) {
            if !manifest.keyspaces.contains_key(&keyspace.name) {
                self.unfinished.insert(keyspace.id);
            } else if !self.unfinished.contains(&keyspace.id) {
                keyspaces.insert(keyspace.id);
            }
        }
        if keyspaces.is_empty() {
            return Ok(());
        }
        task.set_activity("completing unfinished transactions");
        context.sleep(delay, task).await?;
        let deadline = context.clock.monotonic() + PAXOS_REPAIR_TIMEOUT;
        let mut failure = self.attempt(repair, &keyspaces).await?;
        while failure.is_some() && context.clock.monotonic() < deadline {
            task.set_waiting(failure.map(|error| format!("a Paxos repair: {error}")));
            context.sleep(PAXOS_REPAIR_RETRY_DELAY, task).await?;
            failure = self.attempt(repair, &keyspaces).await?;
        }
        task.set_waiting(None);
        if failure.is_none() {
            return Ok(());
        }
        for id in &keyspaces {
            // One keyspace must not cost the others their windows.
            if keyspaces.len() > 1 {
                lease.renew().await?;
                failure = self.attempt(repair, &BTreeSet::from([*id])).await?;
            }
            let Some(error) = &failure else { continue };
            self.unfinished.insert(*id);
            let keyspace = state.schema.keyspace_by_id(*id).map(|keyspace| keyspace.name.as_str());
            tracing::warn!(
                keyspace,
                "the backup cannot restore a keyspace to a moment, because its unfinished \
                 transactions could not be completed: {error}. Take another one when the cluster \
                 is healthy"
            );
        }
        Ok(())
    }

    /// Runs one Paxos repair, and returns the reason if it fails.
    async fn attempt(
        &self,
        repair: &PaxosRepair,
        keyspaces: &BTreeSet<KeyspaceId>,
    ) -> Result<Option<String>> {
        let attempt = repair.repair_old_ballots_of(keyspaces);
        Ok(match self.task.unless_cancelled(attempt).await.ok_or(BackupError::Cancelled)? {
            Ok(true) => None,
            Ok(false) => Some("the ownership of ranges is changing".to_owned()),
            Err(error) => Some(error.to_string()),
        })
    }
}
