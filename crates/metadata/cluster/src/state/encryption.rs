//! The cluster's data keys, and the master key that each member is configured with.
//!
//! One rule both turns encryption on and rotates its keys: once every member has the same master
//! key, and the data keys are not wrapped by it, they are rewrapped and a new one is added. Every
//! member can therefore unwrap the keys of every entry that follows its own registration.

use std::collections::BTreeMap;
use std::sync::Arc;

use helenus_gossip::HostId;
use helenus_platform::encryption::{KeyError, KeyId, Keyring, WrappedKey};

use crate::change::{Change, DataKeys};
use crate::members::Member;
use crate::state::ClusterState;

/// The part of the cluster state that concerns encryption at rest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EncryptionState {
    /// Empty until encryption is on.
    pub data_keys: DataKeys,
    /// The current master key of each member that has one.
    pub master_keys: BTreeMap<HostId, KeyId>,
    /// The epoch of the last rotation since the state was decoded, or 0. Earlier entries hold keys
    /// that a retired master key unwraps, so the log must be compacted past it.
    pub(crate) rotation_epoch: u64,
}

impl EncryptionState {
    /// Returns the master key that wraps the data keys, or `None` if encryption is off.
    pub fn master_key(&self) -> Option<KeyId> {
        self.data_keys.0.last().map(WrappedKey::master)
    }

    /// Applies the relevant `changes` of the entry at `epoch`.
    pub(crate) fn apply(state: &mut Arc<EncryptionState>, changes: &[Change], epoch: u64) {
        for change in changes {
            match change {
                Change::MasterKey { host, key: Some(key) } => {
                    Arc::make_mut(state).master_keys.insert(*host, KeyId(*key));
                }
                Change::MasterKey { host, key: None } => {
                    Arc::make_mut(state).master_keys.remove(host);
                }
                Change::DataKeys(keys) => {
                    let state = Arc::make_mut(state);
                    if state.master_key().is_some() {
                        state.rotation_epoch = epoch;
                    }
                    state.data_keys = keys.clone();
                }
                _ => {}
            }
        }
    }

    /// Returns the changes that rebuild this state.
    pub(crate) fn as_changes(&self) -> Vec<Change> {
        let mut changes = Vec::new();
        for (host, key) in &self.master_keys {
            changes.push(Change::MasterKey { host: *host, key: Some(key.0) });
        }
        if self.master_key().is_some() {
            changes.push(Change::DataKeys(self.data_keys.clone()));
        }
        changes
    }
}

/// Returns the changes that encrypt a new cluster from its first write.
pub(crate) fn initial_changes(host: HostId, keyring: &Keyring) -> [Change; 2] {
    let key = Some(keyring.master_key().0);
    [Change::MasterKey { host, key }, Change::DataKeys(DataKeys(vec![keyring.generate()]))]
}

/// Iterates over the members that are not known to have `master` as their current master key.
///
/// A member that was declared lost never reads the metadata log again, and so does not count.
pub fn members_without(state: &ClusterState, master: KeyId) -> impl Iterator<Item = &Member> {
    let keys = &state.encryption.master_keys;
    let members = state.members.active().map(|member| &**member);
    let members = members.filter(|member| !state.lost_members.contains(&member.host_id));
    members.filter(move |member| keys.get(&member.host_id) != Some(&master))
}

/// The next step that a member takes towards encryption under its master key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyStep {
    /// Records its master key, or that it has none.
    Announce,
    /// Rewraps the data keys and adds one.
    Rotate,
}

impl KeyStep {
    /// Returns the step that is due for `host`, whose current master key is `master`.
    pub fn due(state: &ClusterState, host: HostId, master: Option<KeyId>) -> Option<KeyStep> {
        let is_member = state.members.hosts().any(|member| member == host);
        if !is_member {
            return None;
        }
        if state.encryption.master_keys.get(&host).copied() != master {
            return Some(KeyStep::Announce);
        }
        let is_unanimous = members_without(state, master?).next().is_none();
        (is_unanimous && state.encryption.master_key() != master).then_some(KeyStep::Rotate)
    }
}

/// Returns the changes of the [`KeyStep`] that is due, if any.
///
/// # Errors
///
/// Fails if `keyring` lacks one of the data keys of `state`.
pub fn plan(
    state: &ClusterState,
    host: HostId,
    keyring: Option<&Keyring>,
) -> Result<Vec<Change>, KeyError> {
    let master = keyring.map(Keyring::master_key);
    match KeyStep::due(state, host, master) {
        None => Ok(Vec::new()),
        Some(KeyStep::Announce) => {
            Ok(vec![Change::MasterKey { host, key: master.map(|master| master.0) }])
        }
        Some(KeyStep::Rotate) => {
            let keyring = keyring.ok_or(KeyError::NoMasterKey)?;
            let mut keys = Vec::new();
            for key in &state.encryption.data_keys.0 {
                keys.push(keyring.rewrap(key.id())?);
            }
            // The retired master key and any old copy of the wrapped keys unlock the earlier ones.
            keys.push(keyring.generate());
            Ok(vec![Change::DataKeys(DataKeys(keys))])
        }
    }
}
