//! An immutable snapshot of the cluster metadata at one epoch: schema, roles, members and ring.
//!
//! Each submodule holds one part of the state, and the rules by which it changes.

pub mod authentication;
pub mod encryption;
pub mod history;
pub mod provenance;
pub mod repair_history;
pub mod replica_repairs;
pub mod suspension;
pub mod transactions;
pub mod view_build;
pub mod views;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use helenus_auth::{Resource, Roles};
use helenus_gossip::HostId;
use helenus_platform::encoding;
use helenus_schema::{Keyspace, KeyspaceKind, Schema, Table, TableSource, system};
use helenus_storage::model::{KeyspaceId, TableId, Token, TokenRanges};
use minicbor::{Decode, Encode};
use rpds::RedBlackTreeMapSync;

use super::change::{Change, ProposalId, SkippedRanges, decode_payload, strip_version};
use super::checkpoint::Checkpoints;
use super::error::StateError;
use super::feature_level::RequiredLevel;
use super::members::{Member, Members};
use super::operation::Operations;
use super::ownership_transition::{OPTION_BYTES_MAX, OwnershipTransition, Replication};
use super::raft::Entry;
use super::range_ballots::RangeBallots;
use super::ring::Ring;
use super::table_set::TableSet;
use super::topology_snapshot::TopologySnapshot;
use authentication::AuthenticationState;
use encryption::EncryptionState;
use history::{HistoryEvent, is_historic};
use provenance::Provenance;
use repair_history::RepairHistory;
use replica_repairs::ReplicaRepairs;
use transactions::{TransactionState, TransactionStates};
use view_build::ViewBuilds;
use views::{ViewState, ViewStates};

const STATE_VERSION: u8 = 5;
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
    /// The epoch of the last [`HistoryEvent`].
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

    fn raise_paxos_bounds(&mut self, keyspace: KeyspaceId, ballot: i64, tokens: &[(Token, Token)]) {
        if self.schema.keyspace_by_id(keyspace).is_some() {
            let bounds = Arc::make_mut(&mut self.paxos_repairs).entry(keyspace).or_default();
            bounds.raise(tokens, ballot);
        }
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

    /// Applies the next entry and returns the new state and the entry's changes.
    ///
    /// # Errors
    ///
    /// Fails if the entry is malformed or does not apply, which cannot happen for an entry planned
    /// against this state.
    pub fn apply_entry(&self, entry: &Entry) -> Result<(ClusterState, Vec<Change>), StateError> {
        let epoch = entry.index;
        if entry.payload.is_empty() {
            return Ok((ClusterState { epoch, ..self.clone() }, Vec::new()));
        }
        let (id, changes) = decode_payload(&entry.payload)?;
        let mut new_state = self.with_changes(epoch, id, &changes)?;
        new_state.advance_provenances(self, &changes, entry.wall_micros);
        Ok((new_state, changes))
    }

    /// Applies the next event. Only the schema, the truncations, the roles, the members and the
    /// natural replicas of the result are valid.
    ///
    /// # Errors
    ///
    /// Fails if a change does not apply.
    pub fn apply_event(&self, event: &HistoryEvent) -> Result<ClusterState, StateError> {
        self.apply_changes(event.epoch, &event.changes)
    }

    /// Returns the state that results from applying `changes` at `epoch`.
    ///
    /// # Errors
    ///
    /// Fails if a change does not apply, for example on a missing keyspace or a duplicate token.
    pub fn with_changes(
        &self,
        epoch: u64,
        id: ProposalId,
        changes: &[Change],
    ) -> Result<ClusterState, StateError> {
        let mut new_state = self.apply_changes(epoch, changes)?;
        if changes.iter().any(is_historic) {
            new_state.history_epoch = epoch;
        }
        let mut operations = Operations::clone(&new_state.operations);
        operations.advance(&self.members, &new_state.topology(), &completed_keyspaces(changes));
        new_state.operations = Arc::new(operations);
        let mut checkpoints = Checkpoints::clone(&new_state.checkpoints);
        checkpoints.invalidate(&self.topology(), &new_state.topology(), &new_state.operations);
        new_state.checkpoints = Arc::new(checkpoints);
        new_state.prune_receivers();
        new_state.advance_view_builds(self, changes);
        let recent_proposals = Arc::make_mut(&mut new_state.recent_proposals);
        recent_proposals.push_back((epoch, id));
        while recent_proposals.len() > RECENT_PROPOSALS_MAX {
            recent_proposals.pop_front();
        }
        if cfg!(debug_assertions) {
            self.check_successor(&new_state);
        }
        Ok(new_state)
    }

    /// Returns the state that would follow if `changes` were the next entry.
    ///
    /// # Errors
    ///
    /// See [`Self::with_changes`].
    pub fn preview(&self, changes: &[Change]) -> Result<ClusterState, StateError> {
        self.with_changes(self.epoch + 1, ProposalId::default(), changes)
    }

    /// Checks what holds between a state and the next, whatever the entry contains.
    fn check_successor(&self, next: &ClusterState) {
        debug_assert!(
            next.ring_epoch == next.epoch
                || (next.ring == self.ring && next.pending_ring == self.pending_ring),
            "a ring change invalidates the requests that were planned before it"
        );
        if !self.ring.members().is_empty() && !self.ring.has_same_owners(&next.ring) {
            debug_assert_eq!(
                next.ownership_epoch, next.epoch,
                "an ownership change fences earlier reads"
            );
            debug_assert_eq!(
                next.transition.as_ref().map(|transition| transition.start_epoch),
                Some(next.epoch),
                "an ownership change starts or restarts a transition"
            );
        }
        debug_assert!(
            next.suspended.is_empty() || next.has_range_movements(),
            "a suspension ends with the range movements"
        );
        debug_assert!(
            next.suspended.iter().all(|host| self.suspended.contains(host))
                || next.ring_epoch == next.epoch,
            "a suspension changes the write targets, and so the ring epoch"
        );
    }

    fn prune_receivers(&mut self) {
        let is_moving = self.has_range_movements();
        Arc::make_mut(&mut self.suspended).retain(|host| is_moving && !self.members.has_left(host));
        Arc::make_mut(&mut self.skipped_ranges)
            .retain(|ranges| !self.members.has_left(&ranges.host));
    }

    fn raise_level(&mut self, level: u32, release: &Option<String>) {
        if level > self.feature_level {
            self.feature_level = level;
            self.feature_release.clone_from(release);
        }
    }

    fn suspend(&mut self, host: HostId) {
        Arc::make_mut(&mut self.suspended).insert(host);
        Arc::make_mut(&mut self.checkpoints).discard(&host);
        self.ring_epoch = self.epoch;
    }

    fn admit(&mut self, host: &HostId) {
        Arc::make_mut(&mut self.suspended).remove(host);
        self.ring_epoch = self.epoch;
    }

    fn topology(&self) -> TopologySnapshot<'_> {
        TopologySnapshot {
            schema: &self.schema,
            members: &self.members,
            ring: &self.ring,
            pending_ring: &self.pending_ring,
            ring_epoch: self.ring_epoch,
            previous_replication: &self.previous_replication,
            is_in_transition: self.transition.is_some(),
        }
    }

    #[inline(never)] // As for `encoding::decode`.
    fn apply_changes(&self, epoch: u64, changes: &[Change]) -> Result<ClusterState, StateError> {
        let mut new_state = ClusterState { epoch, ..self.clone() };
        let schema_delta = schema_changes(changes);
        if !schema_delta.is_empty() {
            new_state.schema = Arc::new(self.schema.apply_all(&schema_delta, epoch)?);
        }
        new_state.roles = self.next_roles(changes)?;
        EncryptionState::apply(&mut new_state.encryption, changes, epoch);
        AuthenticationState::apply(&mut new_state.authentication, changes);
        new_state.views.apply(&self.schema, &new_state.schema, changes, epoch);
        new_state.advance_transactions(self, changes);
        for change in &schema_delta {
            if let helenus_schema::Change::Truncate { table } = change
                && new_state.schema.table_by_id(*table).is_some()
            {
                Arc::make_mut(&mut new_state.truncation_epochs).insert(*table, epoch);
            }
        }
        self.track_replication_changes(&mut new_state, &schema_delta);
        let mut members = None;
        let mut completed_keyspaces = BTreeMap::new();
        for change in changes {
            match change {
                Change::StreamingComplete { host, ring_epoch } => {
                    Arc::make_mut(&mut new_state.streamed_epochs).insert(*host, *ring_epoch);
                }
                Change::ReplicationChangeComplete { keyspace } => {
                    let previous_replication = Arc::make_mut(&mut new_state.previous_replication);
                    if let Some(old_replication) = previous_replication.remove(keyspace) {
                        completed_keyspaces.insert(*keyspace, old_replication);
                        new_state.ring_epoch = epoch;
                    }
                }
                Change::PutMember(member) => {
                    let current = members.take().unwrap_or_else(|| Members::clone(&self.members));
                    members = Some(current.with_member(member.clone()));
                }
                Change::MemberLost { host } => {
                    Arc::make_mut(&mut new_state.lost_members).insert(*host);
                }
                Change::FeatureLevel(level, release) => new_state.raise_level(*level, release),
                Change::TransitionComplete { start_epoch } => {
                    new_state.transition.take_if(|ongoing| ongoing.start_epoch == *start_epoch);
                }
                Change::PutOperation(operation) => {
                    Arc::make_mut(&mut new_state.operations).put(operation.clone());
                }
                Change::RangesStreamed(checkpoint) => {
                    Arc::make_mut(&mut new_state.checkpoints).add(checkpoint);
                }
                Change::SuspendReceiver { host } => new_state.suspend(*host),
                Change::AdmitReceiver { host } => new_state.admit(host),
                Change::RangesSkipped(ranges) => {
                    Arc::make_mut(&mut new_state.skipped_ranges).push(ranges.clone());
                }
                Change::SkippedRangesRepaired(ranges) => {
                    Arc::make_mut(&mut new_state.skipped_ranges).retain(|other| other != ranges);
                }
                Change::Repaired { .. }
                | Change::RangesRepaired { .. }
                | Change::RangesFullyRepaired { .. } => {
                    Arc::make_mut(&mut new_state.repairs).record(change, &new_state.schema);
                }
                Change::ResetRepairHistory { table } => {
                    Arc::make_mut(&mut new_state.repairs).remove(&TableSet::from_iter([*table]));
                    new_state.repair_reset_epoch = epoch;
                }
                Change::RepairNeeded { host, at } => {
                    Arc::make_mut(&mut new_state.replica_repairs).record_need(*host, *at);
                }
                Change::RepairSequence { host, sequence } => {
                    Arc::make_mut(&mut new_state.replica_repairs).record_sequence(*host, *sequence);
                }
                Change::PaxosRepaired { keyspace, ballot } => {
                    new_state.raise_paxos_bounds(*keyspace, *ballot, &[TokenRanges::WHOLE_RING]);
                }
                Change::PaxosRangesRepaired { keyspace, ballot, tokens } => {
                    new_state.raise_paxos_bounds(*keyspace, *ballot, tokens);
                }
                Change::SingleCopy => new_state.is_single_copy = true,
                Change::MasterKey { .. } | Change::DataKeys(_) => {}
                Change::MemberAuthenticator { .. } | Change::RequiredAuthenticator(_) => {}
                Change::ViewBuild(_) | Change::Transactions(_) | Change::LoadCopy { .. } => {}
                Change::Schema(_) | Change::Role(_) | Change::FenceViews { .. } => {}
            }
        }
        if !schema_delta.is_empty() {
            new_state.prune_dropped(&self.schema);
        }
        if let Some(members) = members {
            new_state.set_members(members)?;
            if new_state.ring != self.ring || new_state.pending_ring != self.pending_ring {
                new_state.ring_epoch = epoch;
            }
            new_state.prune_departed();
        }
        self.update_transition(&mut new_state, completed_keyspaces);
        Ok(new_state)
    }

    /// Removes what is recorded about the members that have left.
    fn prune_departed(&mut self) {
        Arc::make_mut(&mut self.streamed_epochs).retain(|host, _| !self.members.has_left(host));
        Arc::make_mut(&mut self.authentication).prune(&self.members);
    }

    /// Removes what is recorded about the tables and keyspaces that were dropped since `old_schema`.
    fn prune_dropped(&mut self, old_schema: &Schema) {
        self.repairs.prune(old_schema, &self.schema);
        for entry in self.schema.changed_tables(old_schema) {
            if entry.new.is_none() {
                Arc::make_mut(&mut self.truncation_epochs).remove(entry.key);
                Arc::make_mut(&mut self.provenances).remove(entry.key);
            }
        }
        for entry in self.schema.changed_keyspaces(old_schema) {
            if let Some(old) = entry.old
                && self.schema.keyspace_by_id(old.id).is_none()
            {
                Arc::make_mut(&mut self.paxos_repairs).remove(&old.id);
            }
        }
    }

    /// Applies the role changes. Dropping a keyspace or table also removes the grants on it, so that
    /// they do not apply to a later object of the same name.
    fn next_roles(&self, changes: &[Change]) -> Result<Arc<Roles>, StateError> {
        use helenus_schema::Change::{DropKeyspace, DropTable};
        let mut roles = Arc::clone(&self.roles);
        let mut role_changes = Vec::new();
        for change in changes {
            match change {
                Change::Schema(DropKeyspace { name }) => {
                    roles = Arc::new(roles.without_grants(|on| on.keyspace() == Some(name)));
                }
                Change::Schema(DropTable { keyspace, name, .. }) => {
                    let table = Resource::Table(keyspace.clone(), name.clone());
                    roles = Arc::new(roles.without_grants(|on| *on == table));
                }
                Change::Role(change) => role_changes.push(change),
                _ => {}
            }
        }
        Ok(if role_changes.is_empty() { roles } else { Arc::new(roles.apply(role_changes)?) })
    }

    /// Starts or extends an ownership transition if replicas changed. `completed_keyspaces` holds
    /// the previous options of the keyspaces whose replication change just completed.
    fn update_transition(
        &self,
        new_state: &mut ClusterState,
        completed_keyspaces: BTreeMap<KeyspaceId, Replication>,
    ) {
        let owners_changed =
            !self.ring.members().is_empty() && !self.ring.has_same_owners(&new_state.ring);
        // An unfinished transition keeps its original ring.
        let ongoing = new_state.transition.take().map(Arc::unwrap_or_clone);
        let has_moved = owners_changed || !completed_keyspaces.is_empty();
        let mut transition = match ongoing {
            Some(ongoing) => ongoing,
            None if !has_moved => return,
            None => OwnershipTransition {
                start_epoch: new_state.epoch,
                ring: self.ring.clone(),
                replications: BTreeMap::new(),
            },
        };
        if has_moved {
            new_state.previous_ownership_epoch = self.ownership_epoch;
            new_state.ownership_epoch = new_state.epoch;
            transition.start_epoch = new_state.epoch;
        }
        if self.is_single_copy && !new_state.is_single_copy {
            // Requests that were planned on the old ring use the quorums of factor 1.
            for keyspace in self.user_keyspaces() {
                transition.replications.insert(keyspace.id, crate::single_copy::replication());
            }
        }
        for (keyspace, replication) in completed_keyspaces {
            transition.replications.entry(keyspace).or_insert(replication);
        }
        new_state.transition = Some(Arc::new(transition));
    }

    /// Returns the state with the placement from before the ownership transition, or `None` if
    /// there is no transition.
    pub fn before_transition(&self) -> Option<ClusterState> {
        let transition = self.transition.as_ref()?;
        let mut state = ClusterState { transition: None, ..self.clone() };
        Arc::make_mut(&mut state.previous_replication).extend(transition.replications.clone());
        state.ring = transition.ring.clone();
        state.pending_ring = transition.ring.clone();
        Some(state)
    }

    /// Records the previous replication options of altered keyspaces in a multi-node cluster.
    fn track_replication_changes(
        &self,
        new_state: &mut ClusterState,
        changes: &[helenus_schema::Change],
    ) {
        let mut previous_replication = BTreeMap::clone(&self.previous_replication);
        for change in changes {
            let helenus_schema::Change::PutKeyspace(new_keyspace) = change else { continue };
            let Some(old_keyspace) = self.schema.keyspace(&new_keyspace.name) else { continue };
            let old = &old_keyspace.options.replication;
            let new = &new_keyspace.options.replication;
            // System keyspaces store no data.
            let is_user = old_keyspace.kind == helenus_schema::KeyspaceKind::User;
            if is_user && old != new && self.members.active().count() > 1 {
                // An unfinished replication change keeps its original options.
                let original =
                    previous_replication.entry(old_keyspace.id).or_insert_with(|| old.clone());
                if original == new {
                    // The change is aborted.
                    previous_replication.remove(&old_keyspace.id);
                }
                new_state.ring_epoch = new_state.epoch;
            }
        }
        previous_replication.retain(|id, _| new_state.schema.keyspace_by_id(*id).is_some());
        new_state.previous_replication = Arc::new(previous_replication);
    }

    fn set_members(&mut self, members: Members) -> Result<(), StateError> {
        members.full_ring()?;
        self.ring = Arc::new(members.ring()?);
        if self.ring.members().len() > 1 {
            self.is_single_copy = false;
        }
        self.pending_ring = Arc::new(members.pending_ring()?);
        self.members = Arc::new(members);
        Ok(())
    }

    /// Returns a copy with different members, for use as a separate cluster.
    ///
    /// # Errors
    ///
    /// Fails if the members do not form a valid ring.
    pub fn with_members(&self, members: Members) -> Result<ClusterState, StateError> {
        let mut state = self.clone();
        state.set_members(members)?;
        state.previous_replication = Arc::default();
        state.streamed_epochs = Arc::default();
        state.suspended = Arc::default();
        state.skipped_ranges = Arc::default();
        state.operations = Arc::default();
        state.checkpoints = Arc::default();
        state.repairs = Arc::default();
        state.replica_repairs = Arc::default();
        state.transition = None;
        state.lost_members = Arc::default();
        // One member's pointers do not cover its base rows.
        state.view_builds = Arc::default();
        Ok(state)
    }

    /// Returns a copy without the data keys, for storage that a key rotation does not reach.
    #[must_use]
    pub fn without_keys(&self) -> ClusterState {
        ClusterState { encryption: Arc::default(), ..self.clone() }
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

    /// Encodes the state as `docs/format/metadata-log.md` specifies. Equal states have equal bytes.
    #[inline(never)] // As for `encoding::decode`.
    pub fn encode(&self) -> Bytes {
        let mut changes: Vec<Change> =
            self.schema.as_changes().into_iter().map(Change::from).collect();
        changes.extend(self.roles.as_changes().into_iter().map(Change::Role));
        changes.extend(self.members.all().map(|member| Change::PutMember(Member::clone(member))));
        changes.extend(self.operations.all().cloned().map(Change::PutOperation));
        changes.extend(self.suspended.iter().map(|&host| Change::SuspendReceiver { host }));
        changes.extend(self.skipped_ranges.iter().cloned().map(Change::RangesSkipped));
        changes.extend(self.checkpoints.iter().map(Change::RangesStreamed));
        changes.extend(self.repairs.as_changes());
        changes.extend(self.replica_repairs.as_changes());
        changes.extend(self.encryption.as_changes());
        changes.extend(self.authentication.as_changes());
        for (&keyspace, bounds) in self.paxos_repairs.iter() {
            changes.push(Change::PaxosRepaired { keyspace, ballot: bounds.lowest() });
            for (ballot, tokens) in bounds.by_ballot().into_iter().skip(1) {
                changes.push(Change::PaxosRangesRepaired { keyspace, ballot, tokens });
            }
        }
        changes.extend(self.lost_members.iter().map(|host| Change::MemberLost { host: *host }));
        changes.push(self.required_level().into());
        if self.is_single_copy {
            changes.push(Change::SingleCopy);
        }
        let provenances: BTreeMap<TableId, Provenance> =
            self.provenances.iter().map(|(table, entry)| (*table, entry.clone())).collect();
        let has_view_builds = *self.view_builds != ViewBuilds::default();
        let encoded = EncodedState {
            schema_version: self.schema.epoch,
            next_keyspace_id: self.schema.next_keyspace_id().0,
            next_table_id: self.schema.next_table_id().0,
            truncation_epochs: self.truncations().collect(),
            recent_proposals: VecDeque::clone(&self.recent_proposals),
            ring_epoch: self.ring_epoch,
            previous_replication: BTreeMap::clone(&self.previous_replication),
            streamed_epochs: BTreeMap::clone(&self.streamed_epochs),
            ownership_epoch: self.ownership_epoch,
            transition: self.transition.as_deref().cloned(),
            changes,
            history_epoch: (self.history_epoch > 0).then_some(self.history_epoch),
            views: encoded_states(&self.views.states),
            view_builds: has_view_builds.then(|| ViewBuilds::clone(&self.view_builds)),
            transactions: encoded_states(&self.transactions.states),
            provenances: (!provenances.is_empty()).then_some(provenances),
        };
        let mut bytes = vec![STATE_VERSION];
        encoding::encode_into(&encoded, &mut bytes);
        bytes.into()
    }

    /// Decodes the state at `epoch`.
    ///
    /// # Errors
    ///
    /// Fails if the bytes are malformed or have an unsupported format version.
    #[inline(never)] // As for `encoding::decode`.
    pub fn decode(bytes: &[u8], epoch: u64) -> Result<ClusterState, StateError> {
        let encoded = EncodedState::read(bytes)?;
        let mut state =
            ClusterState::empty().apply_changes(encoded.schema_version, &encoded.changes)?;
        let schema = Schema::clone(&state.schema);
        let mut schema = schema.with_next_ids(encoded.next_keyspace_id, encoded.next_table_id);
        schema.epoch = encoded.schema_version;
        state.schema = Arc::new(schema);
        state.epoch = epoch;
        state.repair_reset_epoch = epoch;
        state.history_epoch = encoded.history_epoch.unwrap_or(0);
        state.truncation_epochs = Arc::new(encoded.truncation_epochs.into_iter().collect());
        state.recent_proposals = Arc::new(encoded.recent_proposals);
        state.previous_replication = Arc::new(encoded.previous_replication);
        state.streamed_epochs = Arc::new(encoded.streamed_epochs);
        state.ring_epoch = encoded.ring_epoch;
        state.ownership_epoch = encoded.ownership_epoch;
        state.previous_ownership_epoch = encoded.ownership_epoch;
        state.transition = encoded.transition.map(Arc::new);
        state.views = ViewStates::new(encoded.views.unwrap_or_default());
        state.view_builds = Arc::new(encoded.view_builds.unwrap_or_default());
        state.transactions = TransactionStates::new(encoded.transactions.unwrap_or_default());
        state.provenances = Arc::new(encoded.provenances.into_iter().flatten().collect());
        Ok(state)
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

fn completed_keyspaces(changes: &[Change]) -> Vec<KeyspaceId> {
    let keyspace = |change: &Change| match change {
        Change::ReplicationChangeComplete { keyspace } => Some(*keyspace),
        _ => None,
    };
    changes.iter().filter_map(keyspace).collect()
}

/// Returns `states` for a snapshot, which omits them if there are none.
fn encoded_states<T: Clone>(states: &BTreeMap<TableId, T>) -> Option<BTreeMap<TableId, T>> {
    (!states.is_empty()).then(|| states.clone())
}

/// The serialized fields of a [`ClusterState`].
#[derive(Encode, Decode)]
pub(crate) struct EncodedState {
    #[n(0)]
    schema_version: u64,
    #[n(1)]
    next_keyspace_id: u32,
    #[n(2)]
    next_table_id: u32,
    #[cbor(n(3), decode_with = "encoding::bounded::<TABLES_MAX, _>")]
    truncation_epochs: BTreeMap<TableId, u64>,
    #[cbor(n(4), decode_with = "encoding::bounded::<RECENT_PROPOSALS_MAX, _>")]
    recent_proposals: VecDeque<(u64, ProposalId)>,
    #[n(5)]
    ring_epoch: u64,
    #[cbor(n(6), decode_with = "encoding::bounded_text::<OPTION_BYTES_MAX, _>")]
    previous_replication: BTreeMap<KeyspaceId, Replication>,
    #[n(7)]
    streamed_epochs: BTreeMap<HostId, u64>,
    #[n(8)]
    ownership_epoch: u64,
    #[cbor(n(9), decode_with = "encoding::strict")]
    transition: Option<OwnershipTransition>,
    /// The changes that rebuild the state from empty.
    #[n(10)]
    pub(crate) changes: Vec<Change>,
    #[n(11)]
    history_epoch: Option<u64>,
    #[n(12)]
    pub(crate) views: Option<BTreeMap<TableId, ViewState>>,
    #[n(13)]
    view_builds: Option<ViewBuilds>,
    #[n(14)]
    transactions: Option<BTreeMap<TableId, TransactionState>>,
    #[n(15)]
    provenances: Option<BTreeMap<TableId, Provenance>>,
}

impl EncodedState {
    pub(crate) fn read(bytes: &[u8]) -> Result<EncodedState, StateError> {
        Ok(encoding::decode(strip_version(bytes, "snapshot state", STATE_VERSION)?)?)
    }
}
