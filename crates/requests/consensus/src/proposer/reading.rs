//! Reads the rows of a partition from the replicas that have promised.

use std::task::Poll;

use cql_lite::wire::Consistency;
use helenus_cluster::placement::NodeIndexes;
use helenus_coordinator::read::{
    PLAIN_PAGE_BYTES_MAX, QuorumPages, Read, ReadParams, ReadReplica, ReadTask, SMALL_BUDGET_UNITS,
    Turn,
};
use helenus_coordinator::{Partition, PartitionRows, SelectedRows};
use helenus_platform::meter::{Meter, WorkClass};
use helenus_request::error::Result;
use helenus_storage::model::{ColumnSet, LogPosition, Slice};
use helenus_storage::replica::ReplicaCommand;
use helenus_storage::{Budget, ReadCommand, ReadStatus};

use super::{Attempt, Interruption, Prepared, Proposer};
use crate::electorate::{Electorate, Reports, write_quorum};

impl Proposer {
    /// Linearizes a read, and returns its first pages.
    pub(crate) async fn read(mut self, mut command: Option<ReplicaCommand>) -> Result<QuorumPages> {
        let mut turn = None;
        let result = loop {
            let interruption = match self.try_read(&mut command, turn.is_some()).await {
                Ok(pages) => break Ok(pages),
                Err(interruption) => interruption,
            };
            // A probe preempts nobody, but a prepare must wait for this node's other requests.
            let needs_prepare =
                matches!(interruption, Interruption::Locked(_) | Interruption::Restart);
            if needs_prepare && turn.is_none() {
                match Box::pin(self.wait_for_turn()).await {
                    Ok(guard) => turn = Some(guard),
                    Err(error) => break Err(error),
                }
            }
            if let Err(error) = Box::pin(self.recover(interruption)).await {
                break Err(error);
            }
        };
        if !self.kind.is_repair() {
            self.record(result.as_ref().err());
        }
        result
    }

    async fn try_read(
        &mut self,
        command: &mut Option<ReplicaCommand>,
        has_turn: bool,
    ) -> Attempt<QuorumPages> {
        if !has_turn {
            let mut probed = self.prepare_with(None, command.clone()).await?;
            if !probed.is_conclusive {
                return Err(Interruption::Restart);
            }
            return Ok(self.take_pages(&mut probed));
        }
        // Read repair needs the values of all columns.
        for command in command.iter_mut() {
            command.read.columns = ColumnSet::All;
        }
        let mut prepared = Box::pin(self.prepare(command.clone())).await?;
        // Pages that differ may merge into fewer rows than requested. The rest would be read after
        // the proposal, which does not validate it.
        if let Some(command) = command.as_mut()
            && !prepared.has_equal_pages
            && command.rows_max != u64::MAX
        {
            command.rows_max = u64::MAX;
            return Err(Interruption::Restart);
        }
        let pages = self.take_pages(&mut prepared);
        Box::pin(self.conclude(&prepared, prepared.is_conclusive)).await?;
        Ok(pages)
    }

    /// Returns the pages that count toward the read, and the replicas that they came from.
    pub(super) fn select_pages(
        &self,
        electorate: &Electorate,
        Reports { mut reports, incomplete }: Reports,
    ) -> (NodeIndexes, Vec<Slice>) {
        reports.retain(|(index, _)| electorate.serves_reads(*index));
        // A replica that has lost Paxos state may also have lost data.
        if incomplete.is_empty() {
            reports.truncate(electorate.placement.block_for(self.consistency).total());
        }
        let mut responders = NodeIndexes::new();
        let mut pages = Vec::with_capacity(reports.len());
        for (index, report) in reports {
            responders.push(index);
            pages.push(report.page);
        }
        debug_assert!(
            electorate
                .placement
                .is_satisfied(&electorate.placement.block_for(self.consistency), &responders),
            "the votes of a round include a read quorum of natural replicas"
        );
        (responders, pages)
    }

    /// Takes the pages of a round, to start a read of the replicas with them.
    fn take_pages(&self, prepared: &mut Prepared) -> QuorumPages {
        let Prepared { electorate, responders, pages, .. } = prepared;
        debug_assert_eq!(pages.len(), responders.len(), "each page is attributed to its replica");
        let placement = &electorate.placement;
        let mut indexes = std::mem::take(responders);
        for index in self.paxos.locator.alive(placement, &electorate.replicas.natural) {
            if !indexes.contains(&index) && electorate.serves_reads(index) {
                indexes.push(index);
            }
        }
        let replicas =
            placement.resolve_nodes(&indexes).into_iter().map(ReadReplica::from).collect();
        let pages = std::mem::take(pages);
        QuorumPages { placement_epoch: electorate.state.required_epoch(), replicas, pages }
    }

    /// Collects the rows of the read whose first pages a round has returned.
    pub(crate) async fn read_rows(
        &self,
        command: &ReadCommand,
        prepared: &mut Prepared,
        mut partition: PartitionRows,
    ) -> Result<SelectedRows> {
        let Partition { keyspace, table, key } = &self.partition;
        let meter = Meter::new(WorkClass::Exempt, self.context.account.clone());
        if let [page, _, ..] = prepared.pages.as_slice()
            && page.len() <= PLAIN_PAGE_BYTES_MAX
            && prepared.has_equal_pages
            && partition.collect_page(page, command, &meter)?
        {
            prepared.pages.clear();
            // Acceptors report only durable data.
            let mut rows = SelectedRows::default();
            rows.insert(*table, key.clone(), partition, LogPosition::START);
            rows.retain_memory(&meter);
            return Ok(rows);
        }
        let read = self.paxos.coordinator.read_replicas(
            &self.context,
            *keyspace,
            command.clone(),
            ReadParams::new(self.consistency),
            Some(self.take_pages(prepared)),
        )?;
        Box::pin(self.collect(read, partition)).await
    }

    /// Collects the rows of an ordinary quorum read. Only a later round can validate them.
    pub(crate) async fn read_quorum(
        &self,
        command: ReadCommand,
        partition: PartitionRows,
    ) -> Result<SelectedRows> {
        let params = ReadParams::new(write_quorum(self.consistency));
        let read =
            self.paxos.coordinator.read(&self.context, self.partition.keyspace, command, params)?;
        self.collect(read, partition).await
    }

    /// Runs a `read` of this partition to its end.
    pub(super) async fn collect(
        &self,
        read: Read,
        partition: PartitionRows,
    ) -> Result<SelectedRows> {
        let Proposer { paxos, context, .. } = self;
        let coordinator = &paxos.coordinator;
        let meter = Meter::new(WorkClass::Exempt, context.account.clone());
        let mut task = Box::new(RowsRead { read, partition, meter });
        let mut budget = Budget::new(SMALL_BUDGET_UNITS);
        let status = task.advance(&mut (), Turn { coordinator, context, budget: &mut budget })?;
        let task = coordinator.complete_read(context, task, status, &mut ()).await?;
        let RowsRead { read, partition, meter } = *task;
        let mut rows = SelectedRows::default();
        let Partition { table, key, .. } = &self.partition;
        rows.insert(*table, key.clone(), partition, read.newest_position());
        rows.tombstones = read.scanned().tombstones;
        rows.tombstones_per_read_max = read.tombstones();
        rows.retain_memory(&meter);
        Ok(rows)
    }
}

/// A read of the rows that a condition depends on.
struct RowsRead {
    pub(super) read: Read,
    pub(super) partition: PartitionRows,
    meter: Meter,
}

impl ReadTask<()> for Box<RowsRead> {
    fn read(&mut self) -> Option<&mut Read> {
        Some(&mut self.read)
    }

    fn advance(&mut self, (): &mut (), turn: Turn<'_>) -> Result<Poll<ReadStatus>> {
        let Turn { coordinator, budget, .. } = turn;
        match self.partition.collect(coordinator, &mut self.read, &self.meter, budget)? {
            Poll::Ready(ReadStatus::TombstoneLimit) => {
                Err(coordinator.too_many_tombstones(Consistency::Serial))
            }
            status => Ok(status),
        }
    }
}
