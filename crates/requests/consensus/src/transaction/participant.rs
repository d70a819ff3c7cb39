//! One partition of a transaction, with its proposer and its reads.

use std::borrow::Borrow;

use helenus_coordinator::{Partition, PartitionGuard, PartitionRead, SelectedRows};
use helenus_platform::meter::Meter;
use helenus_replica::paxos_table::Ballot;
use helenus_storage::model::ColumnSet;
use helenus_storage::replica::ReplicaCommand;
use parking_lot::Mutex;

use super::{Candidates, Completion, Step, history_too_short};
use crate::leases::Lease;
use crate::message::Proposal;
use crate::proposer::{Attempt, Prepared, Proposer};

/// One partition of a transaction.
pub(super) struct Participant {
    pub(super) proposer: Proposer,
    /// At least one. The first is part of the prepare.
    pub(super) reads: Vec<PartitionRead>,
    /// Whether the update depends on the rows. If not, they only show what would shadow it.
    keeps_rows: bool,
    /// The turn among coordinators. It is returned before the next local transaction requests it.
    pub(super) lease: Option<Lease>,
    /// The turn among this node's requests. Like the lease, it does not affect safety.
    pub(super) turn: Option<PartitionGuard>,
}

impl Borrow<Partition> for Participant {
    fn borrow(&self) -> &Partition {
        self.partition()
    }
}

impl Participant {
    #[inline]
    pub(super) fn new(
        proposer: Proposer,
        reads: Vec<PartitionRead>,
        keeps_rows: bool,
    ) -> Participant {
        Participant { proposer, reads, keeps_rows, lease: None, turn: None }
    }

    #[inline]
    pub(super) fn partition(&self) -> &Partition {
        &self.proposer.partition
    }

    /// Returns the lease, and lets this node's next request start.
    #[inline]
    pub(super) fn end_turn(&mut self) {
        self.lease = None;
        self.turn = None;
    }

    /// Prepares `ballot`, or probes without one, and runs the reads. `meter` is shared by those of
    /// all partitions. Returns no rows if the attempt cannot evaluate the update, because the
    /// ballot is too low or one of the `undecided` proposals may have been chosen.
    pub(super) async fn read(
        &self,
        ballot: Option<Ballot>,
        undecided: &[Ballot],
        page_bytes_max: usize,
        meter: &Mutex<Meter>,
    ) -> Attempt<(Prepared, SelectedRows)> {
        let proposer = &self.proposer;
        debug_assert!(
            self.reads.iter().all(|read| read.partition == proposer.partition),
            "a promise validates only the reads of its own partition"
        );
        let mut command = ReplicaCommand::new(self.reads[0].command.clone());
        command.bytes_max = page_bytes_max;
        // Read repair needs the values of all columns.
        command.read.columns = ColumnSet::All;
        let mut prepared = proposer.prepare_with(ballot, Some(command)).await?;
        prepared.is_conclusive &= self.reads.len() == 1;
        let mut rows = SelectedRows::default();
        let may_be_chosen = |origin: &Ballot| prepared.history.contains(*origin) != Some(false);
        if undecided.iter().any(may_be_chosen) || self.lacks_timestamps(&prepared) {
            return Ok((prepared, rows));
        }
        let earliest = ballot.map_or(i64::MAX, |ballot| ballot.0 - proposer.extra_timestamps);
        for (index, read) in self.reads.iter().enumerate() {
            let collector = read.collector(earliest, self.keeps_rows);
            let mut result = if index == 0 {
                proposer.read_rows(&read.command, &mut prepared, collector).await?
            } else {
                proposer.check_time_to_read()?;
                Box::pin(proposer.read_quorum(read.command.clone(), collector)).await?
            };
            result.move_memory_to(&meter.lock())?;
            rows.merge(result, read.query);
        }
        Ok((prepared, rows))
    }

    /// Returns whether an earlier value may have one of the timestamps of a group. The promise
    /// covers only the last one.
    #[inline]
    pub(super) fn lacks_timestamps(&self, prepared: &Prepared) -> bool {
        let extra = self.proposer.extra_timestamps;
        extra > 0
            && prepared.ballot.is_some_and(|ballot| ballot.0 - extra <= prepared.timestamp_max)
    }

    /// Removes and returns the candidate that another coordinator has got chosen, if there is one.
    /// Otherwise keeps those that could still be chosen, until the next proposal supersedes them.
    #[cold]
    pub(super) fn take_chosen<O>(
        &self,
        candidates: &mut Candidates<O>,
        prepared: &Prepared,
    ) -> Step<Option<(Proposal, Completion<O>)>> {
        let outcome = |proposal: &Proposal| prepared.history.contains(proposal.origin);
        let chosen = candidates.iter().position(|(proposal, _)| outcome(proposal) == Some(true));
        if let Some(index) = chosen {
            let proposer = &self.proposer;
            proposer
                .context
                .trace_event(|| "Another coordinator completed the proposal".to_owned());
            proposer.release(prepared);
            return Ok(Some(candidates.swap_remove(index)));
        }
        if candidates.iter().any(|(proposal, _)| outcome(proposal).is_none()) {
            return Err(history_too_short());
        }
        candidates.retain(|(proposal, _)| proposal.origin > prepared.decided);
        Ok(None)
    }
}
