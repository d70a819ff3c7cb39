//! Encodes a whole state, for the snapshots of the metadata log and for backups.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use helenus_gossip::HostId;
use helenus_platform::encoding;
use helenus_schema::Schema;
use helenus_storage::model::{KeyspaceId, TableId};
use minicbor::{Decode, Encode};

use super::provenance::Provenance;
use super::transactions::{TransactionState, TransactionStates};
use super::view_build::ViewBuilds;
use super::views::{ViewState, ViewStates};
use super::{ClusterState, RECENT_PROPOSALS_MAX, TABLES_MAX};
use crate::change::{Change, ProposalId, strip_version};
use crate::error::StateError;
use crate::members::Member;
use crate::ownership_transition::{OPTION_BYTES_MAX, OwnershipTransition, Replication};

const STATE_VERSION: u8 = 5;

impl ClusterState {
    /// Returns a copy without the data keys, for storage that a key rotation does not reach.
    #[must_use]
    pub fn without_keys(&self) -> ClusterState {
        ClusterState { encryption: Arc::default(), ..self.clone() }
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
    pub(super) truncation_epochs: BTreeMap<TableId, u64>,
    #[cbor(n(4), decode_with = "encoding::bounded::<RECENT_PROPOSALS_MAX, _>")]
    pub(super) recent_proposals: VecDeque<(u64, ProposalId)>,
    #[n(5)]
    pub(super) ring_epoch: u64,
    #[cbor(n(6), decode_with = "encoding::bounded_text::<OPTION_BYTES_MAX, _>")]
    pub(super) previous_replication: BTreeMap<KeyspaceId, Replication>,
    #[n(7)]
    pub(super) streamed_epochs: BTreeMap<HostId, u64>,
    #[n(8)]
    pub(super) ownership_epoch: u64,
    #[cbor(n(9), decode_with = "encoding::strict")]
    pub(super) transition: Option<OwnershipTransition>,
    /// The changes that rebuild the state from empty.
    #[n(10)]
    pub(crate) changes: Vec<Change>,
    #[n(11)]
    pub(super) history_epoch: Option<u64>,
    #[n(12)]
    pub(crate) views: Option<BTreeMap<TableId, ViewState>>,
    #[n(13)]
    pub(super) view_builds: Option<ViewBuilds>,
    #[n(14)]
    pub(super) transactions: Option<BTreeMap<TableId, TransactionState>>,
    #[n(15)]
    pub(super) provenances: Option<BTreeMap<TableId, Provenance>>,
}

impl EncodedState {
    pub(crate) fn read(bytes: &[u8]) -> Result<EncodedState, StateError> {
        Ok(encoding::decode(strip_version(bytes, "snapshot state", STATE_VERSION)?)?)
    }
}
