//! What remains of the feature levels below [`BASE_LEVEL`], at which no node of this build serves.
//!
//! A node still replays the metadata log that its cluster wrote at such a level, and the members
//! raise that level together. docs/decisions/0026-all-at-once-upgrade.md gives the argument.

use helenus_gossip::{ClusterId, HostId};
use helenus_internode::{BASE_LEVEL, Rpc, Verb};
use helenus_platform::encoding;
use minicbor::{Decode, Encode};

use crate::error::MetadataError;
use crate::feature_level::RequiredLevel;
use crate::members::Member;
use crate::metadata::Metadata;
use crate::ring::MEMBERS_MAX;
use crate::state::ClusterState;

/// Entries below this level record no [provenance](crate::provenance). Every release must derive
/// the same state from them.
pub(crate) const PROVENANCE_LEVEL: u32 = 3;

/// Returns whether `level` is too old to serve at. A node that has no metadata yet is at level 0.
pub fn is_legacy_level(level: u32) -> bool {
    (1..BASE_LEVEL).contains(&level)
}

impl ClusterState {
    /// Returns the feature level of the files and messages that a node with this state writes.
    ///
    /// That is the cluster's level, unless the node has yet to apply the entry that raises it to
    /// [`BASE_LEVEL`].
    pub fn written_level(&self) -> RequiredLevel {
        if self.feature_level < BASE_LEVEL {
            return RequiredLevel::new(BASE_LEVEL);
        }
        self.required_level()
    }
}

impl Metadata {
    /// Returns whether this node must take part in an all-at-once upgrade before it serves.
    ///
    /// A node that joins a newer cluster also passes through old levels while it replays the log, but
    /// is not a member at any of them.
    pub fn needs_upgrade(&self) -> bool {
        let state = self.state();
        is_legacy_level(state.feature_level) && state.members.get(&self.host_id()).is_some()
    }

    /// Raises the cluster's level to [`BASE_LEVEL`] if this node [needs](Self::needs_upgrade) that.
    /// No member may be able to return to the old release.
    ///
    /// # Errors
    ///
    /// See [`Metadata::change`].
    pub async fn raise_legacy_level(&self) -> Result<(), MetadataError> {
        if !self.needs_upgrade() {
            return Ok(());
        }
        let plan = |state: &ClusterState| {
            if state.feature_level >= BASE_LEVEL {
                return Ok(Vec::new());
            }
            Ok(vec![RequiredLevel::new(BASE_LEVEL).into()])
        };
        self.commit::<MetadataError>(plan).await?;
        tracing::info!(
            level = BASE_LEVEL,
            "the cluster is upgraded; remove cluster.upgrade_all_at_once from the configuration"
        );
        Ok(())
    }
}

/// How far a node has come in an all-at-once upgrade.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum UpgradeStage {
    /// The old release can still open its data directory.
    #[n(0)]
    Waiting,
    /// Its data directory requires [`BASE_LEVEL`].
    #[n(1)]
    Committed,
    /// It knows that every member is committed, or its cluster was upgraded before it started.
    #[n(2)]
    Complete,
}

/// Asks a node for its [`UpgradeStatus`].
#[derive(Debug, Encode, Decode)]
pub struct GetUpgradeStatus;

impl Rpc for GetUpgradeStatus {
    const VERB: Verb = Verb::UpgradeStatus;
    // It is sent at any level. A node that rejects the verb counts as missing.
    const FEATURE_LEVEL: u32 = BASE_LEVEL;
    type Response = UpgradeStatus;
}

/// A node's part in an all-at-once upgrade.
#[derive(Clone, Debug, Encode, Decode)]
pub struct UpgradeStatus {
    /// The node's cluster.
    #[n(0)]
    pub cluster_id: ClusterId,
    /// The node's host id.
    #[n(1)]
    pub host_id: HostId,
    /// The node's progress.
    #[n(2)]
    pub stage: UpgradeStage,
    /// The epoch of the state that `members` comes from.
    #[n(3)]
    pub epoch: u64,
    /// The members that must take part, at their last known addresses and without their tokens.
    #[cbor(n(4), decode_with = "encoding::bounded::<MEMBERS_MAX, _>")]
    pub members: Vec<Member>,
    /// The [`BASE_LEVEL`] of the node's release, to which `stage` refers. Release 0.11 omits it, and
    /// reports that an upgrade to level 3 is complete.
    #[n(5)]
    pub level: Option<u32>,
}
