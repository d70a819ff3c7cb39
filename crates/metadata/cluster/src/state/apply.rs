//! Derives the next state from the changes of a log entry.

use std::collections::BTreeMap;
use std::sync::Arc;

use helenus_auth::{Resource, Roles};
use helenus_gossip::HostId;
use helenus_schema::Schema;
use helenus_storage::model::{KeyspaceId, Token, TokenRanges};

use super::RECENT_PROPOSALS_MAX;
use super::authentication::AuthenticationState;
use super::encryption::EncryptionState;
use super::history::{HistoryEvent, is_historic};
use super::{ClusterState, schema_changes};
use crate::change::{Change, ProposalId, decode_payload};
use crate::checkpoint::Checkpoints;
use crate::error::StateError;
use crate::members::Members;
use crate::operation::Operations;
use crate::ownership_transition::{OwnershipTransition, Replication};
use crate::raft::Entry;
use crate::table_set::TableSet;
use crate::topology_snapshot::TopologySnapshot;

impl ClusterState {
    fn raise_paxos_bounds(&mut self, keyspace: KeyspaceId, ballot: i64, tokens: &[(Token, Token)]) {
        if self.schema.keyspace_by_id(keyspace).is_some() {
            let bounds = Arc::make_mut(&mut self.paxos_repairs).entry(keyspace).or_default();
            bounds.raise(tokens, ballot);
        }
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
    pub(super) fn apply_changes(
        &self,
        epoch: u64,
        changes: &[Change],
    ) -> Result<ClusterState, StateError> {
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
                Arc::make_mut(&mut new_state.truncation_epochs).insert_mut(*table, epoch);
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
                Arc::make_mut(&mut self.truncation_epochs).remove_mut(entry.key);
                Arc::make_mut(&mut self.provenances).remove_mut(entry.key);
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
}

fn completed_keyspaces(changes: &[Change]) -> Vec<KeyspaceId> {
    let keyspace = |change: &Change| match change {
        Change::ReplicationChangeComplete { keyspace } => Some(*keyspace),
        _ => None,
    };
    changes.iter().filter_map(keyspace).collect()
}
