//! The part of the cluster state from which operation phases and valid checkpoints are derived.

use std::collections::BTreeMap;
use std::sync::Arc;

use helenus_schema::Schema;
use helenus_storage::model::KeyspaceId;

use crate::members::Members;
use crate::ring::Ring;

/// The members, rings and replication options at one epoch.
pub(crate) struct TopologySnapshot<'a> {
    pub(crate) schema: &'a Schema,
    pub(crate) members: &'a Members,
    pub(crate) ring: &'a Arc<Ring>,
    pub(crate) pending_ring: &'a Arc<Ring>,
    pub(crate) ring_epoch: u64,
    /// The options still in effect for each keyspace whose replication is changing.
    pub(crate) previous_replication: &'a BTreeMap<KeyspaceId, BTreeMap<String, String>>,
    /// Whether an ownership transition is in progress.
    pub(crate) is_in_transition: bool,
}
