//! An immutable snapshot of the cluster metadata at one epoch: schema, roles, members and ring.
//!
//! `apply` derives the next state, and `snapshot` encodes one. Each other submodule holds one part of
//! the state, and the rules by which it changes.

mod apply;
pub mod authentication;
pub mod encryption;
pub mod history;
pub mod provenance;
pub mod repair_history;
pub mod replica_repairs;
mod snapshot;
pub mod suspension;
pub mod transactions;
pub mod view_build;
pub mod views;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use authentication::AuthenticationState;
use encryption::EncryptionState;
use helenus_auth::{Resource, Roles};
use helenus_gossip::HostId;
use helenus_schema::{Keyspace, KeyspaceKind, Schema, Table, TableSource, system};
use helenus_storage::model::{KeyspaceId, TableId, Token};
use provenance::Provenance;
use repair_history::RepairHistory;
use replica_repairs::ReplicaRepairs;
use rpds::RedBlackTreeMapSync;
use transactions::TransactionStates;
use view_build::ViewBuilds;
use views::ViewStates;

pub(crate) use self::snapshot::EncodedState;
use super::change::{Change, ProposalId, SkippedRanges};
use super::checkpoint::Checkpoints;
use super::feature_level::RequiredLevel;
use super::members::Members;
use super::operation::Operations;
use super::ownership_transition::{OwnershipTransition, Replication};
use super::range_ballots::RangeBallots;
use super::ring::Ring;

/// Number of recent proposal ids retained, so that proposers can learn their outcome.
const RECENT_PROPOSALS_MAX: usize = 256;
/// Sanity limit on the number of truncated tables when decoding.
const TABLES_MAX: usize = 1 << 20;

/// The cluster metadata at one epoch.
#[derive(Clone, Debug, Default)]
pub struct ClusterState {
    /// The index of the last log entry applied.
    pub epoch: u64,
    /// Keyspaces, tables and types. The schema's version is the epoch of its last change.
    pub schema: Arc<Schema>,
    /// Roles and their permissions.
    pub roles: Arc<Roles>,
    /// The cluster's members.
    pub members: Arc<Members>,
    /// The members that were declared lost when the Raft group was recovered.
    pub lost_members: Arc<BTreeSet<HostId>>,
    /// See [`crate::single_copy`].
    pub(crate) is_single_copy: bool,
    /// The current token ring.
    pub ring: Arc<Ring>,
    /// The ring after all topology operations complete their current step.
    pub pending_ring: Arc<Ring>,
    /// The feature level that determines the disk and wire formats that nodes write. Every member
    /// supports it.
    pub feature_level: u32,
    /// The version of the first release that supports `feature_level`.
    pub feature_release: Option<String>,
    /// The epoch of the last change to current or pending replica placement.
    pub ring_epoch: u64,
    /// The epoch of the last ownership change. Reads whose replicas were selected at an earlier
    /// epoch may target former replicas.
    pub ownership_epoch: u64,
    /// An upper bound for the epoch of the ownership change before the last one. It is not encoded.
    pub(crate) previous_ownership_epoch: u64,
    /// The ownership transition in progress, until enough previous replicas have observed the
    /// change.
    pub transition: Option<Arc<OwnershipTransition>>,
    /// The previous replication options of altered keyspaces. They determine placement until all
    /// new replicas have the data.
    pub previous_replication: Arc<BTreeMap<KeyspaceId, Replication>>,
    /// The ring epoch for which each member has completed streaming.
    pub streamed_epochs: Arc<BTreeMap<HostId, u64>>,
    /// The members that are [suspended](crate::suspension) from their range movements.
    pub suspended: Arc<BTreeSet<HostId>>,
    /// The ranges that members own without having streamed them.
    pub skipped_ranges: Arc<Vec<SkippedRanges>>,
    /// The topology operations in progress, and the most recent finished ones.
    pub operations: Arc<Operations>,
    /// The ranges that the receivers of those operations have streamed.
    pub checkpoints: Arc<Checkpoints>,
    /// The time of each token range's last repair.
    pub repairs: Arc<RepairHistory>,
    /// An upper bound for the epoch of the last [`Change::ResetRepairHistory`]. A repair that started
    /// earlier must not be recorded.
    pub repair_reset_epoch: u64,
    /// The epoch of the last [`HistoryEvent`](history::HistoryEvent).
    pub history_epoch: u64,
    /// The members that need repair, and the last repair that each took part in.
    pub replica_repairs: Arc<ReplicaRepairs>,
    /// The keys of encryption at rest.
    pub encryption: Arc<EncryptionState>,
    /// How the members must authenticate clients.
    pub authentication: Arc<AuthenticationState>,
    /// The state of each materialized view.
    pub(crate) views: ViewStates,
    /// Which views are built, and the progress of their scans.
    pub(crate) view_builds: Arc<ViewBuilds>,
    /// The state of each table that is or was transactional.
    pub(crate) transactions: TransactionStates,
    /// Where the data of each table came from.
    pub(crate) provenances: Arc<RedBlackTreeMapSync<TableId, Provenance>>,
    /// The bound of the last Paxos repair of each keyspace's ranges.
    paxos_repairs: Arc<BTreeMap<KeyspaceId, RangeBallots>>,
    /// The epoch of each table's last truncation.
    truncation_epochs: Arc<RedBlackTreeMapSync<TableId, u64>>,
    /// Oldest first.
    recent_proposals: Arc<VecDeque<(u64, ProposalId)>>,
}

impl ClusterState {
    /// Returns the state before the first log entry: the default, with the system keyspaces.
    pub fn empty() -> ClusterState {
        let schema = Arc::new(Schema::with_system_keyspaces(system::keyspaces()));
        ClusterState { schema, ..ClusterState::default() }
    }

    /// Returns the epoch that a peer must reach to serve a request based on this state: that of the
    /// last schema change, placement change or fence. Later entries may not reach a peer while
    /// there is no leader, and must not delay requests.
    pub fn required_epoch(&self) -> u64 {
        let placement_epoch = self.ring_epoch.max(self.ownership_epoch);
        let fence_epoch = self.view_fence_epoch().max(self.transaction_fence_epoch());
        self.schema.epoch.max(placement_epoch).max(fence_epoch)
    }

    /// Returns whether the replicas of every range are the same as in `other`.
    pub fn has_same_ring(&self, other: &ClusterState) -> bool {
        (self.ring_epoch, self.ownership_epoch) == (other.ring_epoch, other.ownership_epoch)
    }

    /// Returns whether `host` has reported that it finished streaming for the current ring and, if
    /// it is leaving, transferred its batchlog and hints.
    pub fn has_finished_streaming(&self, host: &HostId) -> bool {
        self.streamed_epochs.get(host).is_some_and(|epoch| *epoch >= self.ring_epoch)
    }

    /// Iterates over the ranges that forced operations gave to `host` after `epoch`, and that it
    /// has yet to repair.
    pub fn skipped_since(&self, host: HostId, epoch: u64) -> impl Iterator<Item = &SkippedRanges> {
        self.skipped_ranges.iter().filter(move |ranges| ranges.host == host && ranges.epoch > epoch)
    }

    /// Returns whether an operation has yet to change the ring or a keyspace's replication.
    pub fn has_range_movements(&self) -> bool {
        self.ring != self.pending_ring || !self.previous_replication.is_empty()
    }

    /// Returns whether the keyspace, table or role that `resource` names exists.
    pub fn has_resource(&self, resource: &Resource) -> bool {
        match resource {
            Resource::Table(keyspace, table) => self.schema.table(keyspace, table).is_some(),
            Resource::Role(name) => self.roles.get(name).is_some(),
            _ => resource.keyspace().is_none_or(|name| self.schema.keyspace(name).is_some()),
        }
    }

    /// Returns a member's name or address for a message, or its host id if it is unknown.
    pub fn label_of(&self, host: &HostId) -> String {
        let member = self.members.get(host);
        member.map_or_else(|| host.to_string(), |member| member.label())
    }

    /// Returns the keyspaces that users have created.
    pub fn user_keyspaces(&self) -> impl Iterator<Item = &Arc<Keyspace>> {
        self.schema.keyspaces().values().filter(|keyspace| keyspace.kind == KeyspaceKind::User)
    }

    /// Returns the epoch of the table's last truncation, or 0 if it was never truncated.
    pub fn truncated_at(&self, table: TableId) -> u64 {
        self.truncation_epochs.get(&table).copied().unwrap_or(0)
    }

    /// Returns the feature level that every member must support.
    pub fn required_level(&self) -> RequiredLevel {
        RequiredLevel { level: self.feature_level, release: self.feature_release.clone() }
    }

    /// Returns the highest feature level that a member has recorded as supported, if it is above the
    /// cluster's. An upgrade to it has then begun and is not finalized.
    pub fn pending_feature_level(&self) -> Option<u32> {
        let highest = self.members.active().map(|member| member.feature_level).max()?;
        (highest > self.feature_level).then_some(highest)
    }

    /// Returns the ballot up to which all Paxos rounds of a keyspace are resolved, or 0.
    pub fn paxos_repaired(&self, keyspace: KeyspaceId) -> i64 {
        self.paxos_repairs.get(&keyspace).map_or(0, RangeBallots::lowest)
    }

    /// Returns the ballot up to which the Paxos rounds of one token are resolved, or 0.
    #[inline]
    pub fn paxos_repaired_at(&self, keyspace: KeyspaceId, token: Token) -> i64 {
        self.paxos_repairs.get(&keyspace).map_or(0, |bounds| bounds.at(token))
    }

    /// Returns [`Self::paxos_repaired_at`] for all tokens of a keyspace.
    pub fn paxos_bounds(&self, keyspace: KeyspaceId) -> RangeBallots {
        self.paxos_repairs.get(&keyspace).cloned().unwrap_or_default()
    }

    /// Returns whether a Paxos repair may have been recorded, or a keyspace dropped, since `earlier`.
    pub fn has_paxos_repairs_since(&self, earlier: &ClusterState) -> bool {
        !Arc::ptr_eq(&self.paxos_repairs, &earlier.paxos_repairs)
    }

    /// Iterates over the truncated tables and the epoch of each one's last truncation.
    pub fn truncations(&self) -> impl Iterator<Item = (TableId, u64)> + '_ {
        self.truncation_epochs.iter().map(|(table, epoch)| (*table, *epoch))
    }

    /// Returns the epoch at which a proposal committed, if it is recent.
    pub fn commit_epoch_of(&self, proposal: &ProposalId) -> Option<u64> {
        let entry = self.recent_proposals.iter().rev().find(|(_, id)| id == proposal);
        entry.map(|(epoch, _)| *epoch)
    }

    /// Returns the net table changes from `old_state` to this state, for a node that skipped the
    /// entries in between.
    pub fn schema_changes_since(&self, old_state: &ClusterState) -> Vec<helenus_schema::Change> {
        use helenus_schema::Change::{DropTable, PutTable, Truncate};
        let is_stored = |table: &&Arc<Table>| table.source == TableSource::Stored;
        let mut changes = Vec::new();
        for table in old_state.schema.tables().values().filter(is_stored) {
            if self.schema.table_by_id(table.id).is_none() {
                let keyspace = table.keyspace.clone();
                changes.push(DropTable { keyspace, name: table.name.clone(), id: table.id });
            }
        }
        for table in self.schema.tables().values().filter(is_stored) {
            let existing = old_state.schema.table_by_id(table.id);
            if existing.is_none_or(|existing| existing != table) {
                changes.push(PutTable(table.clone()));
            }
            if existing.is_some() && self.truncated_at(table.id) > old_state.epoch {
                changes.push(Truncate { table: table.id });
            }
        }
        changes
    }
}

/// Returns the schema changes among `changes`.
pub fn schema_changes(changes: &[Change]) -> Vec<helenus_schema::Change> {
    let as_schema_change = |change: &Change| match change {
        Change::Schema(change) => Some(change.clone()),
        _ => None,
    };
    changes.iter().filter_map(as_schema_change).collect()
}
