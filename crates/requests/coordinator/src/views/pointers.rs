//! The pointers of materialized views, and how they follow from a mutation of the base table.
//!
//! A pointer is a row of the view that has only a row marker. It never expires: a write with a short
//! TTL may fail, and must not hide the row that it would have replaced.

use helenus_cluster::state::ClusterState;
use helenus_platform::meter::Meter;
use helenus_replica::storage_error;
use helenus_request::error::{Error, Result};
use helenus_schema::{RowKey, ViewMapping};
use helenus_storage::model::{
    Deletion, Entry, KeyspaceId, Liveness, MutationBuilder, MutationRef, PartitionKeyRef,
    RowBuilder, RowRef, TableId,
};
use helenus_storage::sstable::murmur3_token;
use smallvec::SmallVec;

/// Upper bound for the bytes that a pointer's mutation takes in addition to its key.
const POINTER_OVERHEAD_BYTES: usize = 96;
/// The cost of finding out whether a row needs a pointer, in nanoseconds.
const ROW_COST: usize = 20;

/// Returns the mutation that writes the pointer with `key`. `timestamp` is in microseconds, and must
/// come from [`pointer_timestamp`](helenus_cluster::views::ViewState::pointer_timestamp).
///
/// # Panics
///
/// If `key` exceeds the limits of storage. A stored key does not, nor does one from
/// [`ViewMapping::view_key`].
#[expect(clippy::expect_used, reason = "every source of keys checks their length")]
pub fn pointer_mutation(
    keyspace: KeyspaceId,
    view: TableId,
    key: &RowKey,
    timestamp: i64,
) -> Vec<u8> {
    let mutation = pointer_row(timestamp).and_then(|row| single_row(keyspace, view, key, &row));
    mutation.expect("a pointer's key is within the limits of storage")
}

/// Returns the mutation that deletes the pointer with `key`, unless it is newer than `timestamp`.
///
/// The tombstone is as old as the pointer, because it protects nothing: a stale pointer that
/// returns is harmless.
///
/// # Panics
///
/// Like [`pointer_mutation`].
#[expect(clippy::expect_used, reason = "every source of keys checks their length")]
pub fn pointer_deletion(
    keyspace: KeyspaceId,
    view: TableId,
    key: &RowKey,
    timestamp: i64,
) -> Vec<u8> {
    let mut row = RowBuilder::new();
    row.deletion(Deletion::new(timestamp, timestamp.max(0) / 1_000_000));
    let mutation = row.finish().and_then(|row| single_row(keyspace, view, key, &row));
    mutation.expect("a pointer's key is within the limits of storage")
}

fn pointer_row(timestamp: i64) -> helenus_storage::Result<Vec<u8>> {
    let mut row = RowBuilder::new();
    row.liveness(Liveness::new(timestamp));
    row.finish()
}

fn single_row(
    keyspace: KeyspaceId,
    view: TableId,
    key: &RowKey,
    row: &[u8],
) -> helenus_storage::Result<Vec<u8>> {
    MutationBuilder::single_row(keyspace, partition_key(key), view, &key.clustering, row)
}

fn partition_key(key: &RowKey) -> PartitionKeyRef<'_> {
    PartitionKeyRef { token: murmur3_token(&key.partition), key: &key.partition }
}

/// Whether a write can still be rejected for its pointers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteStage {
    /// No replica has it. It is rejected if a key is too long or its pointers exceed the limits.
    New,
    /// It may predate the view and must be completed. Rows whose key is too long are not in the
    /// view, and the pointers are written in as many parts as the limits require.
    Started,
}

/// Pointers that are written together.
pub(crate) struct Pointers {
    /// One for each partition of a view.
    pub(crate) mutations: SmallVec<Vec<u8>, 2>,
    /// The number of pointers.
    pub(crate) count: usize,
    /// If a limit was reached, the `start` of the remaining pointers.
    pub(crate) next: Option<usize>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Pointer {
    keyspace: KeyspaceId,
    view: TableId,
    key: RowKey,
}

/// Derives the pointers of base table mutations.
pub(crate) struct PointerSource<'a> {
    pub(crate) state: &'a ClusterState,
    pub(crate) records: &'a [&'a [u8]],
    pub(crate) stage: WriteStage,
    /// Bound the pointers that are held and written at once.
    pub(crate) count_max: usize,
    pub(crate) bytes_max: usize,
    /// It has no limits for a write that is [`WriteStage::Started`].
    pub(crate) meter: &'a Meter,
}

impl PointerSource<'_> {
    /// Returns the pointers from `start`, which is 0 or the [`Pointers::next`] of the previous call.
    ///
    /// # Errors
    ///
    /// Fails if a mutation is malformed, or as [`WriteStage::New`] describes.
    pub(crate) fn pointers(&self, start: usize, now_micros: i64) -> Result<Pointers> {
        let mut pointers = SmallVec::new();
        let next = self.collect(start, &mut pointers)?;
        if next.is_some() && self.stage == WriteStage::New {
            let PointerSource { count_max, bytes_max, .. } = self;
            return Err(Error::invalid(format!(
                "The write changes too many rows of materialized views: the maximum is {count_max} \
                 rows, with {bytes_max} bytes of keys. Split it"
            )));
        }
        pointers.sort();
        let is_same_partition =
            |a: &Pointer, b: &Pointer| a.view == b.view && a.key.partition == b.key.partition;
        let mut mutations = SmallVec::new();
        for partition in pointers.chunk_by(is_same_partition) {
            mutations.push(self.encode(partition, now_micros)?);
        }
        Ok(Pointers { mutations, count: pointers.len(), next })
    }

    /// Visits the pairs of a view and a row from the one with index `start`. Returns the index of
    /// the first whose pointer does not fit.
    fn collect(&self, start: usize, out: &mut SmallVec<Pointer, 2>) -> Result<Option<usize>> {
        let mut indexes = 0..;
        let mut bytes = 0;
        for record in self.records {
            let mutation = MutationRef::parse(record).map_err(storage_error)?;
            for update in mutation.tables() {
                let update = update.map_err(storage_error)?;
                for mapping in self.state.schema.views_of(update.table()) {
                    for (row, index) in update.rows().zip(&mut indexes) {
                        let (position, row) = row.map_err(storage_error)?;
                        if index < start {
                            continue;
                        }
                        let Some(key) =
                            self.view_key(mapping, mutation.key().key, position, row)?
                        else {
                            continue;
                        };
                        bytes +=
                            POINTER_OVERHEAD_BYTES + key.partition.len() + key.clustering.len();
                        let is_full = out.len() == self.count_max || bytes > self.bytes_max;
                        if is_full && !out.is_empty() {
                            return Ok(Some(index));
                        }
                        let keyspace = mutation.keyspace();
                        out.push(Pointer { keyspace, view: mapping.view.id, key });
                    }
                }
            }
        }
        Ok(None)
    }

    /// Returns the key of the pointer that an update of one row needs, if any.
    fn view_key(
        &self,
        mapping: &ViewMapping,
        partition_key: &[u8],
        position: &[u8],
        row: RowRef<'_>,
    ) -> Result<Option<RowKey>> {
        self.meter.charge(ROW_COST + row.bytes().len() / 8)?;
        let key_column = mapping.key_column().map(|column| column.id);
        let mut is_live = key_column.is_none() && row.liveness().is_some();
        let mut key_value = None;
        for entry in row.entries() {
            if is_live {
                break;
            }
            let Entry::Cell(cell) = entry.map_err(storage_error)? else { continue };
            // Without a key column, any cell keeps the row alive, whether or not it is selected.
            if !cell.is_tombstone() && key_column.is_none_or(|column| column == cell.column) {
                is_live = true;
                key_value = key_column.map(|_| cell.value);
            }
        }
        if !is_live {
            return Ok(None);
        }
        match mapping.view_key(partition_key, position, key_value, self.meter) {
            Err(error) if self.stage == WriteStage::Started => {
                tracing::debug!(error = %error.message, "a row has no key in a materialized view");
                Ok(None)
            }
            result => result,
        }
    }

    /// Encodes the pointers of one partition.
    fn encode(&self, pointers: &[Pointer], now_micros: i64) -> Result<Vec<u8>> {
        let Pointer { keyspace, view, key } = &pointers[0];
        let view_state = self.state.view_state(*view);
        let view_state = view_state.ok_or_else(|| Error::server("a view has no state"))?;
        let row = pointer_row(view_state.pointer_timestamp(now_micros)).map_err(storage_error)?;
        if pointers.len() == 1 {
            return single_row(*keyspace, *view, key, &row).map_err(storage_error);
        }
        let mut mutation = MutationBuilder::new(*keyspace, partition_key(key));
        let update = mutation.table(*view);
        for pointer in pointers {
            update.row(&pointer.key.clustering, &row);
        }
        mutation.finish().map_err(storage_error)
    }
}
