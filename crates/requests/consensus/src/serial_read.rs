//! Serial reads: a Paxos round for each listed partition, or one read-only transaction for several
//! partitions of a transactional table.

use std::sync::Arc;

use cql_lite::wire::{Consistency, WriteType};
use futures_util::future::try_join_all;
use helenus_coordinator::read::{Read, ReadParams, ResumePoint, SerialReader, page_work_max};
use helenus_coordinator::{Partition, ReadSelection, SelectedRows, Update, UpdateParams};
use helenus_platform::runtime::BoxFuture;
use helenus_replica::read_message::PAGE_BYTES_MAX;
use helenus_request::context::RequestContext;
use helenus_request::error::Result;
use helenus_storage::model::KeyspaceId;
use helenus_storage::replica::ReplicaCommand;
use helenus_storage::{Partitions, ReadCommand, RowSelection};

use crate::Paxos;
use crate::message::TRANSACTION_PARTITIONS_MAX;
use crate::proposer::{Proposer, TransactionKind};
use crate::transaction::{TransactionAccess, TransactionRequest};

/// Maximum number of partitions of one serial read whose Paxos rounds run at a time.
const CONCURRENT_SERIAL_READS_MAX: usize = 32;

/// The pages of a Paxos round are reconciled as they are, so they must be unfiltered.
#[inline]
pub fn remove_filter_for_paxos(command: &mut ReadCommand, consistency: Consistency) {
    if consistency.is_serial() && matches!(command.partitions, Partitions::Single(_)) {
        command.selection = RowSelection::All;
    }
}

struct NoWrites;

impl Update for NoWrites {
    type Output = ();

    fn apply(&self, _: &SelectedRows, _: i64) -> Result<(Vec<Vec<u8>>, ())> {
        Ok((Vec::new(), ()))
    }
}

impl SerialReader for Paxos {
    fn read_serial(
        self: Arc<Self>,
        context: &RequestContext,
        keyspace: KeyspaceId,
        command: ReadCommand,
        params: ReadParams<'_>,
    ) -> Result<Read> {
        self.read(context, keyspace, command, params)
    }
}

impl Paxos {
    /// Plans a linearizable read at the serial level `params.consistency`. No request is sent
    /// before the read is polled.
    ///
    /// # Errors
    ///
    /// Fails if too few replicas of some partition are up.
    pub fn read(
        self: &Arc<Self>,
        context: &RequestContext,
        keyspace: KeyspaceId,
        mut command: ReadCommand,
        mut params: ReadParams<'_>,
    ) -> Result<Read> {
        debug_assert!(params.consistency.is_serial());
        params.admit(context)?;
        remove_filter_for_paxos(&mut command, params.consistency);
        match self.start_serial_read(context, keyspace, &command, params) {
            Some(rounds) => Ok(Read::deferred(keyspace, params.consistency, command, rounds)),
            None => self.coordinator.read(context, keyspace, command, params),
        }
    }

    /// Returns the Paxos rounds of a serial read, or `None` if it needs none. As in Cassandra, a
    /// range read at a serial level is an ordinary quorum read.
    fn start_serial_read(
        self: &Arc<Self>,
        context: &RequestContext,
        keyspace: KeyspaceId,
        command: &ReadCommand,
        params: ReadParams<'_>,
    ) -> Option<BoxFuture<'static, Result<Read>>> {
        let table = command.table;
        let partitions = command.partitions.keys().iter();
        let mut partitions: Vec<Partition> =
            partitions.map(|key| Partition { keyspace, table, key: key.clone() }).collect();
        let is_transactional = self.metadata.borrow_state().are_transactions_enabled(table);
        let wants_snapshot =
            is_transactional && partitions.len() > 1 && params.resume_point.is_none();
        // A transaction that skips Paxos holds these locks until all its writes are readable.
        let mut locked = Vec::new();
        if is_transactional {
            locked.extend(partitions.iter().map(Partition::lock_key));
            locked.retain(|key| self.coordinator.locks().is_locked(*key));
        }
        partitions.retain(|partition| !self.can_skip_paxos(partition));
        if partitions.is_empty() && locked.is_empty() && !wants_snapshot {
            return None;
        }
        let paxos = self.clone();
        let context = context.clone();
        let command = command.clone();
        let resume_point = params
            .resume_point
            .map(|point| (point.key.clone(), point.position.cloned(), point.rows_returned));
        let speculative_retry = params.speculative_retry.to_owned();
        let ReadParams { consistency, rows_hint, yield_per_page, .. } = params;
        Some(Box::pin(async move {
            let coordinator = &paxos.coordinator;
            let resume_point = resume_point.as_ref().map(|(key, position, rows_returned)| {
                ResumePoint { key, position: position.as_ref(), rows_returned: *rows_returned }
            });
            let params = ReadParams {
                speculative_retry: &speculative_retry,
                resume_point,
                rows_hint,
                yield_per_page,
                ..ReadParams::new(consistency)
            };
            if wants_snapshot
                && let Some(rows) = paxos.read_snapshot(&context, keyspace, &command).await?
            {
                return Ok(Read::snapshot(keyspace, consistency, command, rows));
            }
            for key in locked {
                drop(coordinator.locks().lock(&[key]).await);
            }
            if partitions.is_empty() {
                let params = ReadParams { consistency: Consistency::Quorum, ..params };
                return coordinator.read(&context, keyspace, command, params);
            }
            let proposer = |partition| {
                Proposer::new(&paxos, &context, partition, consistency, TransactionKind::Read)
            };
            if let Partitions::Single(_) = command.partitions
                && let Some(partition) = partitions.pop()
            {
                let first_page = ReplicaCommand {
                    resume_from: params.paging_position(&command),
                    rows_max: rows_hint.max(1),
                    bytes_max: PAGE_BYTES_MAX,
                    work_max: page_work_max(context.timeout_or(coordinator.timeouts().read)),
                    ..ReplicaCommand::new(command.clone())
                };
                let pages = proposer(partition).read(Some(first_page)).await?;
                return coordinator.read_replicas(&context, keyspace, command, params, Some(pages));
            }
            // Once the latest value of each partition is on a quorum, a quorum read returns it.
            for chunk in partitions.chunks(CONCURRENT_SERIAL_READS_MAX) {
                try_join_all(chunk.iter().map(|partition| proposer(partition.clone()).read(None)))
                    .await?;
            }
            coordinator.read_replicas(&context, keyspace, command, params, None)
        }))
    }

    /// Reads the partitions that `command` lists. Returns `None` if they are too many for a
    /// transaction, or if one of them exceeds its share of a page.
    async fn read_snapshot(
        self: &Arc<Self>,
        context: &RequestContext,
        keyspace: KeyspaceId,
        command: &ReadCommand,
    ) -> Result<Option<SelectedRows>> {
        let keys = command.partitions.keys();
        let lists_rows = matches!(command.selection, RowSelection::Listed(_));
        if keys.len() > TRANSACTION_PARTITIONS_MAX || lists_rows {
            return Ok(None);
        }
        let mut selection = ReadSelection::default();
        let bytes_max = Some(PAGE_BYTES_MAX / keys.len());
        for key in keys {
            selection.add_bounded_query(keyspace, key.clone(), command, bytes_max);
        }
        let params = UpdateParams {
            consistency: Consistency::Quorum,
            write_type: WriteType::Cas,
            timestamp: context.timestamp_micros,
            client_timestamp: None,
            now_seconds: command.now,
            tombstones_max: command.tombstones_max,
        };
        let access = TransactionAccess::ReadOnly;
        let request = TransactionRequest { update: NoWrites, selection, params, access };
        let rows = match self.transact(context, request).await {
            Ok(outcome) => outcome.rows,
            // The mode has just been turned off, so the statement needs no snapshot.
            Err(_) if !self.metadata.state().are_transactions_enabled(command.table) => {
                return Ok(None);
            }
            Err(error) => return Err(error),
        };
        let mut partitions = (0..keys.len()).filter_map(|index| rows.query(index));
        if partitions.any(|partition| partition.is_truncated) {
            return Ok(None);
        }
        Ok(Some(rows))
    }
}
