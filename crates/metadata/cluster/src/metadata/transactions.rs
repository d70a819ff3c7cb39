//! Schema changes that wait for the [state](crate::transactions) of transactional tables.
//!
//! A lock in one table may depend on a decision in another, which a `DROP` would destroy. The
//! proposer therefore closes the table, and waits until the leader has run a Paxos repair.

use std::collections::BTreeSet;
use std::time::Duration;

use helenus_storage::model::TableId;

use super::{ChangeOutcome, Metadata};
use crate::change::Change;
use crate::error::MetadataError;
use crate::state::ClusterState;
use crate::state::transactions::{TransactionChange, TransactionPhase, TransactionState};

/// Below the request timeout of drivers.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(8);
const ENABLE_TIMEOUT: Duration = Duration::from_secs(5);

impl Metadata {
    /// Waits up to 5 seconds until transactions are enabled on those of `tables` whose mode is on.
    /// Returns a warning for each that is still waiting.
    pub async fn wait_for_transactions(&self, tables: &[TableId]) -> Vec<String> {
        let warnings = || -> Vec<String> {
            let state = self.state();
            let waiting = tables.iter().filter_map(|table| state.describe_enabling(*table));
            waiting.map(|text| format!("{text}; see `helenus tasks`")).collect()
        };
        if warnings().is_empty() {
            return Vec::new();
        }
        let enabled = async {
            self.signal().wait_until(|| warnings().is_empty()).await;
            // A member that does not confirm this only delays transactions for a little longer.
            drop(self.applied_by(self.epoch()).await);
        };
        if let Ok((context, _)) = self.inner.context() {
            context.runtime.timeout(ENABLE_TIMEOUT, enabled).await;
        }
        warnings()
    }

    /// Like [`Metadata::change`], for a plan that may drop tables. If other tables may depend on
    /// their transactions, those are resolved first.
    ///
    /// # Errors
    ///
    /// Also fails with [`MetadataError::UnresolvedTransactions`], in which case nothing is dropped.
    pub async fn change_with_drops<E: From<MetadataError> + Send>(
        &self,
        mut plan: impl FnMut(&ClusterState) -> Result<Vec<Change>, E> + Send,
    ) -> Result<ChangeOutcome, E> {
        let deadline = self.inner.clock.monotonic() + RESOLVE_TIMEOUT;
        loop {
            let mut unresolved = Vec::new();
            let plan_or_close = |state: &ClusterState| -> Result<Vec<Change>, E> {
                let changes = plan(state)?;
                unresolved = unresolved_drops(state, &changes);
                if unresolved.is_empty() {
                    return Ok(changes);
                }
                let open = unresolved.iter().filter(|table| !state.is_closed_for_drop(**table));
                Ok(open.map(|table| TransactionChange::Close(*table).into()).collect())
            };
            let outcome = self.change(plan_or_close).await?;
            if unresolved.is_empty() {
                return Ok(outcome);
            }
            self.wait_until_resolved(&unresolved, deadline).await?;
        }
    }

    /// Reopens `tables` if the Paxos repair of one fails or outlasts `deadline`.
    async fn wait_until_resolved(
        &self,
        tables: &[TableId],
        deadline: Duration,
    ) -> Result<(), MetadataError> {
        let is_pending = |state: &&TransactionState| state.is_closed && !state.is_resolved;
        loop {
            let state = self.state();
            let pending = tables.iter().find_map(|id| {
                let transactions = state.transaction_state(*id).filter(is_pending)?;
                Some((state.schema.table_by_id(*id)?, transactions.blocked_on.clone()))
            });
            let Some((table, blocked_on)) = pending else { return Ok(()) };
            let remaining = deadline.saturating_sub(self.inner.clock.monotonic());
            if blocked_on.is_none()
                && !remaining.is_zero()
                && self.wait_for_epoch(state.epoch + 1, remaining).await > state.epoch
            {
                continue;
            }
            let reopen = |id: &TableId| Change::from(TransactionChange::Reopen(*id));
            self.change::<MetadataError>(|_| Ok(tables.iter().map(reopen).collect())).await?;
            let timed_out = || "the Paxos repair did not finish in time: try again".to_owned();
            return Err(MetadataError::UnresolvedTransactions {
                table: table.qualified_name(),
                reason: blocked_on.unwrap_or_else(timed_out),
            });
        }
    }
}

/// Returns the tables that `changes` drop, and whose decisions a remaining table may depend on.
fn unresolved_drops(state: &ClusterState, changes: &[Change]) -> Vec<TableId> {
    let mut dropped = BTreeSet::new();
    for change in changes {
        match change {
            Change::Schema(helenus_schema::Change::DropTable { id, .. }) => {
                dropped.insert(*id);
            }
            Change::Schema(helenus_schema::Change::DropKeyspace { name }) => {
                if let Some(keyspace) = state.schema.keyspace(name) {
                    dropped.extend(keyspace.tables.values().map(|table| table.id));
                }
            }
            _ => {}
        }
    }
    let may_hold_decisions = |table: &TableId| {
        let transactions = state.transaction_state(*table);
        transactions.is_some_and(|found| found.phase != TransactionPhase::Off && !found.is_resolved)
    };
    let unresolved: Vec<TableId> = dropped.iter().copied().filter(may_hold_decisions).collect();
    if unresolved.is_empty() {
        return unresolved;
    }
    // Any user table can hold a lock, through a batch that also writes a transactional one.
    let mut tables = state.user_keyspaces().flat_map(|keyspace| keyspace.tables.values());
    if tables.all(|table| dropped.contains(&table.id)) {
        return Vec::new();
    }
    unresolved
}
