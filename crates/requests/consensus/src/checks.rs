//! What is checked before a value is proposed or written, while a failure is still a definite
//! outcome.

use std::borrow::Borrow;
use std::sync::Arc;

use bytes::Bytes;
use cql_lite::wire::Consistency;
use helenus_cluster::state::ClusterState;
use helenus_coordinator::{Partition, SelectedRows};
#[cfg(feature = "fault-injection")]
use helenus_platform::fault_injection::InjectedFault;
use helenus_replica::storage_error;
use helenus_request::error::{Error, Result};
use helenus_storage::model::{KeyspaceId, MutationRef};
use smallvec::SmallVec;

use crate::Paxos;
use crate::message::{HISTORY_LEN_MAX, check_mutation};
use crate::proposer::name_keyspace;
use crate::transaction::TransactionAccess;

/// Upper bound for the bytes that an accepted proposal takes in addition to its mutation and key.
const PROPOSAL_OVERHEAD_BYTES: usize = 256 + 10 * HISTORY_LEN_MAX;
/// Upper bound for the encoded length of each mutation in a decision.
const LENGTH_BYTES: usize = 5;

/// The mutation of each partition of a transaction, empty if it is only read.
pub(super) type Writes = SmallVec<Bytes, 1>;

/// Returns the mutations that are not empty.
#[inline]
pub(super) fn records(writes: &Writes) -> SmallVec<&[u8], 1> {
    let mut records = SmallVec::new();
    for mutation in writes.iter().filter(|mutation| !mutation.is_empty()) {
        records.push(&**mutation);
    }
    records
}

/// Returns the index of a write that data in `rows` would shadow, and that data's timestamp.
#[inline]
pub(super) fn find_conflict(
    rows: &SelectedRows,
    writes: &Writes,
    timestamp: i64,
) -> Result<Option<(usize, i64)>> {
    for (index, mutation) in writes.iter().enumerate() {
        if !mutation.is_empty()
            && let Some(conflict) = rows.shadowing_timestamp(mutation, timestamp)?
        {
            return Ok(Some((index, conflict)));
        }
    }
    Ok(None)
}

/// Checks that the statement may run on its tables.
pub(super) fn check_tables(
    state: &ClusterState,
    partitions: &[impl Borrow<Partition>],
    access: TransactionAccess,
) -> Result<()> {
    for partition in partitions {
        let Some(table) = state.schema.table_by_id(partition.borrow().table) else {
            return Err(Error::invalid("the table no longer exists"));
        };
        if !access.needs_enabled_tables() || state.are_transactions_enabled(table.id) {
            continue;
        }
        let name = format!("{}.{}", table.keyspace, table.name);
        if state.is_closed_for_drop(table.id) {
            return Err(Error::invalid(format!("The table {name} is being dropped")));
        }
        return Err(Error::invalid(if let Some(status) = state.describe_enabling(table.id) {
            format!(
                "{status}. Retry later, and see \"Turn the mode on or off\" in \
                 docs/build/transactions.md"
            )
        } else {
            format!(
                "Transactions are disabled on {name}. Enable them with ALTER TABLE {name} \
                 WITH transactional_mode = 'full'"
            )
        }));
    }
    Ok(())
}

impl Paxos {
    /// Like [`Self::assign_writes`], with the errors of a conditional update of `partition`.
    pub(super) fn assign_conditional_write(
        &self,
        state: &Arc<ClusterState>,
        partition: &Partition,
        mut mutations: Vec<Vec<u8>>,
        consistency: Consistency,
    ) -> Result<Writes> {
        let mutation = Bytes::from(mutations.pop().unwrap_or_default());
        if mutation.is_empty() {
            return Ok(Writes::from([mutation]));
        }
        if !mutations.is_empty() {
            return Err(Error::invalid("Batch with conditions cannot span multiple partitions"));
        }
        check_mutation(&mutation, partition).map_err(storage_error)?;
        let overhead = PROPOSAL_OVERHEAD_BYTES + partition.key.key.len();
        let bytes = mutation.len();
        let bytes_max = self.coordinator.write_bytes_max().saturating_sub(overhead);
        if bytes > bytes_max {
            return Err(Error::invalid(format!(
                "Mutation of {bytes} bytes is too large for the maximum size of {bytes_max} bytes"
            )));
        }
        self.coordinator.check_capture_size(state, &[&mutation], overhead)?;
        self.coordinator.check_replicas(state, &[&mutation], consistency)?;
        Ok(Writes::from([mutation]))
    }

    /// Splits `mutations` among the sorted `partitions`, and rejects them if they could not be
    /// committed.
    pub(super) fn assign_writes(
        &self,
        state: &Arc<ClusterState>,
        partitions: &[impl Borrow<Partition>],
        mutations: &[Vec<u8>],
        consistency: Consistency,
    ) -> Result<Writes> {
        debug_assert!(
            partitions.is_sorted_by(|first, second| {
                let (first, second): (&Partition, &Partition) = (first.borrow(), second.borrow());
                (first.table, &first.key) < (second.table, &second.key)
            }),
            "the partitions are distinct and sorted"
        );
        let mut writes: Writes = std::iter::repeat_n(Bytes::new(), partitions.len()).collect();
        let mut overhead = PROPOSAL_OVERHEAD_BYTES;
        for mutation in mutations {
            let mutation = MutationRef::parse(mutation).map_err(storage_error)?;
            let key = mutation.key().to_key();
            let mut previous = None;
            for update in mutation.tables() {
                let table = update.map_err(storage_error)?.table();
                // The updates of a group's members were assigned together with the first.
                if previous == Some(table) {
                    continue;
                }
                previous = Some(table);
                let index = partitions.binary_search_by(|partition| {
                    let partition: &Partition = partition.borrow();
                    (partition.table, &partition.key).cmp(&(table, &key))
                });
                let Some(index) = index.ok().filter(|index| writes[*index].is_empty()) else {
                    return Err(Error::server("a transaction writes an undeclared partition"));
                };
                let part = mutation.without_tables(|other| other != table);
                writes[index] = part.map_err(storage_error)?.unwrap_or_default().into();
                check_mutation(&writes[index], partitions[index].borrow())
                    .map_err(storage_error)?;
                overhead += LENGTH_BYTES + key.key.len();
            }
        }
        let records = records(&writes);
        let bytes: usize = records.iter().map(|record| record.len()).sum();
        let bytes_max = self.coordinator.write_bytes_max().saturating_sub(overhead);
        if bytes > bytes_max {
            return Err(Error::invalid(format!(
                "The transaction writes {bytes} bytes, the maximum is {bytes_max}: split it. The \
                 limit is half of commit_log.segment_size"
            )));
        }
        self.coordinator.check_capture_size(state, &records, overhead)?;
        let mut keyspaces = Vec::new();
        for (partition, mutation) in partitions.iter().zip(&writes) {
            if mutation.is_empty() {
                continue;
            }
            let keyspace = partition.borrow().keyspace;
            let replicas = self.coordinator.check_replicas(state, &[mutation], consistency);
            replicas.map_err(|error| name_keyspace(state, keyspace, error))?;
            if !keyspaces.contains(&keyspace) {
                keyspaces.push(keyspace);
            }
        }
        self.check_replication(state, &keyspaces)?;
        drop(records);
        Ok(writes)
    }

    /// Rejects writes to keyspaces that can lose their quorums independently. An unfinished
    /// transaction blocks all its written partitions until each has a quorum, so the least
    /// replicated keyspace would make the others unavailable.
    fn check_replication(&self, state: &Arc<ClusterState>, keyspaces: &[KeyspaceId]) -> Result<()> {
        #[cfg(feature = "fault-injection")]
        if InjectedFault::LockAcrossReplicationFactors.is_active() {
            return Ok(());
        }
        let locator = &self.locator;
        let describe = |id: KeyspaceId| {
            let keyspace = state.schema.keyspace_by_id(id);
            keyspace.map_or("", |keyspace| keyspace.name.as_str())
        };
        for (index, first) in keyspaces.iter().enumerate() {
            for second in &keyspaces[index + 1..] {
                let placement = locator.placement(state, *first)?;
                if placement.is_replicated_like(&*locator.placement(state, *second)?) {
                    continue;
                }
                return Err(Error::invalid(format!(
                    "The keyspaces {} and {} differ in their replication, so one transaction \
                     cannot write both, and nothing was written. Give them the same replication \
                     with ALTER KEYSPACE, or write them in separate statements. A batch that \
                     writes a transactional table is a transaction",
                    describe(*first),
                    describe(*second)
                )));
            }
        }
        Ok(())
    }
}
