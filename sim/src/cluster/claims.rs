//! Oracle for contended `INSERT ... IF NOT EXISTS` in a keyspace with one replica, through any
//! coordinator.
//!
//! Exactly one client wins each key, all others see that winner, and the winner never changes.

use std::collections::{BTreeMap, BTreeSet};

/// Schema for the conditional insert workload.
pub(crate) const TABLES: &[&str] = &[
    "CREATE KEYSPACE one WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}",
    "CREATE TABLE one.claims (k bigint PRIMARY KEY, owner text)",
];

#[derive(Debug, Default)]
struct Claim {
    /// Claimants whose request was not definitely rejected.
    candidates: BTreeSet<String>,
    /// The winner, once any client has observed it.
    owner: Option<String>,
}

/// State of all claimed keys.
#[derive(Debug, Default)]
pub(crate) struct Claims(BTreeMap<u64, Claim>);

impl Claims {
    pub(crate) fn begin(&mut self, key: u64, claimant: &str) {
        self.0.entry(key).or_default().candidates.insert(claimant.to_owned());
    }

    /// Records that the claim definitely had no effect.
    pub(crate) fn reject(&mut self, key: u64, claimant: &str) {
        self.0.entry(key).or_default().candidates.remove(claimant);
    }

    /// Records that a client observed `owner` for `key`. Returns the violation, if any.
    pub(crate) fn observe_owner(&mut self, key: u64, owner: &str) -> Option<String> {
        let claim = self.0.entry(key).or_default();
        if !claim.candidates.contains(owner) {
            return Some(format!("key {key} is owned by {owner}, which never claimed it"));
        }
        let known_owner = claim.owner.get_or_insert_with(|| owner.to_owned());
        (known_owner != owner)
            .then(|| format!("key {key} changed owner from {known_owner} to {owner}"))
    }

    /// Returns the keys whose owner has been observed.
    pub(crate) fn decided_keys(&self) -> Vec<u64> {
        self.0.iter().filter(|(_, claim)| claim.owner.is_some()).map(|(key, _)| *key).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_has_one_owner_from_its_claimants() {
        let mut claims = Claims::default();
        ["a", "b", "c"].into_iter().for_each(|claimant| claims.begin(1, claimant));
        claims.reject(1, "c");
        assert!(claims.decided_keys().is_empty());
        assert!(claims.observe_owner(1, "c").is_some());
        assert_eq!(claims.observe_owner(1, "a"), None);
        assert_eq!(claims.observe_owner(1, "a"), None);
        assert!(claims.observe_owner(1, "b").is_some());
        assert_eq!(claims.decided_keys(), [1]);
    }
}
