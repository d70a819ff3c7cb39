//! Per-member repair state: which members have missed writes, and the last repair each took part
//! in.

use std::collections::BTreeMap;

use helenus_gossip::HostId;

use crate::change::Change;

/// The outcome of [`Change::RepairNeeded`] and [`Change::RepairSequence`] entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaRepairs {
    needed_at: BTreeMap<HostId, i64>,
    sequences: BTreeMap<HostId, u64>,
}

impl ReplicaRepairs {
    /// Returns the time up to which `host` may have missed writes, in seconds since the Unix epoch.
    ///
    /// For a member that has left, any replica may have missed the writes that it held hints for.
    pub fn needed_at(&self, host: &HostId) -> Option<i64> {
        self.needed_at.get(host).copied()
    }

    /// Returns the sequence number that `host` stored during its last recorded repair, or 0.
    pub fn sequence(&self, host: &HostId) -> u64 {
        self.sequences.get(host).copied().unwrap_or(0)
    }

    /// Always raises the time, so that a new report is noticed even if its sender's clock is
    /// behind.
    pub(crate) fn record_need(&mut self, host: HostId, at: i64) {
        let at = self.needed_at(&host).map_or(at, |previous| at.max(previous.saturating_add(1)));
        self.needed_at.insert(host, at);
    }

    pub(crate) fn record_sequence(&mut self, host: HostId, sequence: u64) {
        self.sequences.insert(host, sequence.max(self.sequence(&host)));
    }

    /// Returns the changes that rebuild this state from empty.
    pub(crate) fn as_changes(&self) -> impl Iterator<Item = Change> + '_ {
        let needs = self.needed_at.iter().map(|(&host, &at)| Change::RepairNeeded { host, at });
        let sequences = self.sequences.iter();
        needs.chain(sequences.map(|(&host, &sequence)| Change::RepairSequence { host, sequence }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::change::ProposalId;
    use crate::state::ClusterState;

    #[test]
    fn values_only_increase_and_survive_a_snapshot() {
        let host = HostId([1; 16]);
        let changes = [
            Change::RepairNeeded { host, at: 100 },
            Change::RepairNeeded { host, at: 40 },
            Change::RepairSequence { host, sequence: 7 },
            Change::RepairSequence { host, sequence: 6 },
        ];
        let empty = ClusterState::empty();
        let state = empty.with_changes(1, ProposalId::default(), &changes).unwrap();
        let repairs = ClusterState::decode(&state.encode(), 1).unwrap().replica_repairs;
        assert_eq!((repairs.needed_at(&host), repairs.sequence(&host)), (Some(101), 7));
        assert_eq!(repairs, state.replica_repairs);
    }
}
