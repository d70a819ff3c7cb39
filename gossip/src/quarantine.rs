//! Quarantine: gossip about an evicted node's old generations is ignored for a while.
//!
//! Nodes evict at different times. Without a quarantine, a peer that still has the state would keep
//! reintroducing it to those that have evicted it.

use std::collections::BTreeMap;

use crate::id::{Generation, HostId};

#[derive(Clone, Copy, Debug)]
struct QuarantineEntry {
    /// Generations up to this one are ignored.
    generation: Generation,
    /// Expiry time, in microseconds of the caller's clock.
    expires_at: u64,
}

/// Holds at most `capacity` entries. When full, the entry that expires first is dropped.
#[derive(Debug)]
pub(crate) struct Quarantine {
    entries: BTreeMap<HostId, QuarantineEntry>,
    capacity: usize,
}

impl Quarantine {
    pub(crate) fn new(capacity: usize) -> Self {
        Quarantine { entries: BTreeMap::new(), capacity }
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Ignores generations of `host` up to `generation` until `expires_at`.
    pub(crate) fn add(&mut self, host: HostId, generation: Generation, expires_at: u64) {
        if self.entries.len() >= self.capacity && !self.entries.contains_key(&host) {
            let earliest = self
                .entries
                .iter()
                .min_by_key(|(_, entry)| entry.expires_at)
                .map(|(host, _)| *host);
            self.entries.retain(|host, _| Some(*host) != earliest);
        }
        let entry = self.entries.entry(host).or_insert(QuarantineEntry { generation, expires_at });
        entry.generation = entry.generation.max(generation);
        entry.expires_at = entry.expires_at.max(expires_at);
    }

    /// Returns whether this generation of `host` is quarantined.
    pub(crate) fn contains(&self, host: HostId, generation: Generation) -> bool {
        self.entries.get(&host).is_some_and(|entry| generation <= entry.generation)
    }

    /// Removes expired entries.
    pub(crate) fn sweep(&mut self, now: u64) {
        self.entries.retain(|_, entry| entry.expires_at > now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_old_generations_are_quarantined_until_expiry() {
        let mut quarantine = Quarantine::new(10);
        quarantine.add(HostId::from_u128(1), Generation(5), 100);
        assert!(quarantine.contains(HostId::from_u128(1), Generation(4)));
        assert!(quarantine.contains(HostId::from_u128(1), Generation(5)));
        assert!(!quarantine.contains(HostId::from_u128(1), Generation(6)));
        assert!(!quarantine.contains(HostId::from_u128(2), Generation(5)));
        quarantine.sweep(99);
        assert!(quarantine.contains(HostId::from_u128(1), Generation(5)));
        quarantine.sweep(100);
        assert!(!quarantine.contains(HostId::from_u128(1), Generation(5)));
    }

    #[test]
    fn size_is_bounded_and_entries_are_never_weakened() {
        let mut quarantine = Quarantine::new(3);
        quarantine.add(HostId::from_u128(9), Generation::REMOVED, 1000);
        quarantine.add(HostId::from_u128(9), Generation(1), 2);
        for host in 0..5 {
            quarantine.add(HostId::from_u128(host), Generation(1), 10 + host as u64);
        }
        assert_eq!(quarantine.len(), 3);
        assert!(quarantine.contains(HostId::from_u128(9), Generation(70)));
        assert!(!quarantine.contains(HostId::NIL, Generation(1)));
    }
}
