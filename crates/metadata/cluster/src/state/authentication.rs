//! The authenticator that the cluster requires, and the one that each member has recorded.
//!
//! Replicas trust coordinators, so one member with a weaker authenticator would open all data. Such
//! a member refuses clients, unless `auth.allow_weaker_authenticator` is set. The requirement
//! follows the members, so that they can change one by one:
//!
//! - It rises once every member has recorded a stronger authenticator.
//! - It falls once every member has recorded a weaker one, which each does only with that setting.
//!
//! A member is also held to its own record. It may have missed the rise of the requirement, and
//! restart without a Raft majority that could tell it.

use std::collections::BTreeMap;
use std::sync::Arc;

use helenus_auth::config::{AuthConfig, Authenticator};
use helenus_gossip::HostId;

use crate::change::Change;
use crate::members::Members;
use crate::state::ClusterState;

/// The part of the cluster state that concerns the authentication of clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuthenticationState {
    /// The weakest authenticator with which a member serves clients by default.
    pub required: Authenticator,
    /// The members whose record is not [`Authenticator::None`].
    members: BTreeMap<HostId, Authenticator>,
}

impl AuthenticationState {
    /// Returns the authenticator that `host` has recorded.
    pub fn recorded(&self, host: &HostId) -> Authenticator {
        self.members.get(host).copied().unwrap_or_default()
    }

    /// Returns the weakest authenticator with which `host` serves clients by default.
    pub fn required_of(&self, host: &HostId) -> Authenticator {
        self.required.max(self.recorded(host))
    }

    /// Returns the strongest authenticator that is required or recorded.
    pub fn strongest(&self) -> Authenticator {
        self.members.values().copied().fold(self.required, Authenticator::max)
    }

    /// Applies the relevant `changes`.
    pub(crate) fn apply(state: &mut Arc<AuthenticationState>, changes: &[Change]) {
        for change in changes {
            match *change {
                Change::MemberAuthenticator { host, authenticator: Authenticator::None } => {
                    Arc::make_mut(state).members.remove(&host);
                }
                Change::MemberAuthenticator { host, authenticator } => {
                    Arc::make_mut(state).members.insert(host, authenticator);
                }
                Change::RequiredAuthenticator(required) => Arc::make_mut(state).required = required,
                _ => {}
            }
        }
    }

    /// Removes the records of the members that have left.
    pub(crate) fn prune(&mut self, members: &Members) {
        self.members.retain(|host, _| !members.has_left(host));
    }

    /// Returns the changes that rebuild this state. A cluster without authentication has none.
    pub(crate) fn as_changes(&self) -> Vec<Change> {
        let mut changes = Vec::new();
        for (&host, &authenticator) in &self.members {
            changes.push(Change::MemberAuthenticator { host, authenticator });
        }
        if self.required != Authenticator::None {
            changes.push(Change::RequiredAuthenticator(self.required));
        }
        changes
    }
}

/// Returns the changes with which a new cluster requires the authenticator of its first member.
pub fn initial_changes(host: HostId, authenticator: Authenticator) -> Vec<Change> {
    if authenticator == Authenticator::None {
        return Vec::new();
    }
    vec![
        Change::MemberAuthenticator { host, authenticator },
        Change::RequiredAuthenticator(authenticator),
    ]
}

/// Returns the changes that the member `host` is due to make, given its configuration.
pub(crate) fn plan(state: &ClusterState, host: HostId, config: &AuthConfig) -> Vec<Change> {
    if state.members.get(&host).is_none() || state.members.has_left(&host) {
        return Vec::new();
    }
    let current = &state.authentication;
    let mut authenticator = config.authenticator;
    if !config.allow_weaker_authenticator {
        // A member that refuses clients admits no one whom the requirement would not.
        authenticator = authenticator.max(current.required_of(&host));
    }
    let mut changes = Vec::new();
    if authenticator != current.recorded(&host) {
        changes.push(Change::MemberAuthenticator { host, authenticator });
    }
    let (mut weakest, mut strongest) = (authenticator, authenticator);
    let fenced = state.fenced_members();
    for other in state.members.hosts().filter(|other| *other != host && !fenced.contains_key(other))
    {
        weakest = weakest.min(current.recorded(&other));
        strongest = strongest.max(current.recorded(&other));
    }
    let required = current.required.clamp(weakest, strongest);
    if required != current.required {
        changes.push(Change::RequiredAuthenticator(required));
    }
    changes
}
