//! Size limits on a modification: Cassandra's, plus limits that stop a small request from expanding
//! in memory.

use cql_lite::types::partition_key;
use cql_lite::types::text::{cast_text, hex};
use helenus_replica::storage_error;
use helenus_request::error::{Error, Result};
use helenus_schema::cdc::CdcRole;
use helenus_schema::{ColumnKind, Index, IndexClass, IndexTarget, Table};
use helenus_storage::index::IndexedRow;
use helenus_storage::model::mutation::MAX_MUTATION_BYTES;
use helenus_storage::model::{RowBuilder, RowRef};

use super::write::WriteContext;
use crate::guardrails::value::ValueGuard;
use crate::restriction::{LEGACY_VALUE_BYTES_MAX, check_vector};
use crate::select::metered_error;

/// Maximum length of a partition key quoted in an error, in bytes of text.
const QUOTED_KEY_BYTES_MAX: usize = 256;

/// Rejects a request whose mutations do not fit in one commit log record. A few bound values,
/// written to every row of a long `IN`, can far exceed the request's size.
pub(super) fn check_mutation_size(
    table: &Table,
    key: &[u8],
    bytes: usize,
    max: usize,
) -> Result<()> {
    if bytes <= max {
        return Ok(());
    }
    let mut key_text = partition_text(table, key);
    key_text.truncate(key_text.floor_char_boundary(QUOTED_KEY_BYTES_MAX));
    Err(Error::invalid(format!(
        "Rejected an oversized mutation ({bytes}/{max}) for keyspace: {}. Top keys are: \
         {}.{key_text}. {SIZE_LIMIT_HINT}",
        table.keyspace, table.name
    )))
}

/// Explains the origin of the mutation size limit.
const SIZE_LIMIT_HINT: &str = "The maximum is half of commit_log.segment_size, and 16777216 for one \
    partition";
const _: () = assert!(MAX_MUTATION_BYTES == 16_777_216);

/// Rejects an oversized row early, while its cells are still being added.
#[inline]
pub(super) fn check_row_size(row: &RowBuilder, max: usize) -> Result<()> {
    if row.bytes() <= max {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "Rejected an oversized mutation (a row of over {max} bytes). {SIZE_LIMIT_HINT}"
    )))
}

/// Counts the bytes that the indexes and change logs of a write repeat. Each index term and change
/// event has the key of its row, so a small request could otherwise fill the disk or the memory.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct RepeatedBytes(usize);

impl RepeatedBytes {
    /// Counts the partition `key` of `count` change events, if `table` has a change log.
    #[inline]
    pub(super) fn add_events(
        &mut self,
        table: &Table,
        key: &[u8],
        count: usize,
        max: usize,
    ) -> Result<()> {
        if !matches!(table.options.cdc_role, Some(CdcRole::Base { .. })) {
            return Ok(());
        }
        self.add(table, key.len().saturating_mul(count), max)
    }

    /// Counts the index entries of an encoded row, and charges for them.
    pub(super) fn add_terms(
        &mut self,
        table: &Table,
        (key, position): (&[u8], &[u8]),
        row: &[u8],
        context: &WriteContext<'_>,
    ) -> Result<()> {
        let meter = context.environment.meter;
        for reader in table.indexes.iter().filter_map(|index| index.reader(table)) {
            if position.is_empty() && !reader.is_partition_level() {
                continue;
            }
            let row = Some(RowRef::parse(row).map_err(storage_error)?);
            let bytes = reader.repeated_bytes(IndexedRow { key, position, row }, meter);
            let bytes = bytes.map_err(|error| metered_error(error, meter))?;
            self.add(table, bytes, context.bytes_max)?;
        }
        Ok(())
    }

    fn add(&mut self, table: &Table, bytes: usize, max: usize) -> Result<()> {
        #[cfg(feature = "fault-injection")]
        if helenus_platform::fault_injection::InjectedFault::UnlimitedRepeatedKeys.is_active() {
            return Ok(());
        }
        // These bytes need not fit in a commit log record, however small its segments are.
        let max = max.max(MAX_MUTATION_BYTES);
        self.0 = self.0.saturating_add(bytes);
        if self.0 <= max {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "The write is too large for the indexes or the change log of {}.{}: each index entry and \
             change event repeats its row's key, and the maximum for one write is {max} bytes. Split it",
            table.keyspace, table.name
        )))
    }
}

/// Formats a partition key with its components joined by colons.
fn partition_text(table: &Table, key: &[u8]) -> String {
    let components = partition_key::split(key, table.partition_key.len()).unwrap_or_default();
    let texts = table.partition_key.iter().zip(components).map(|(column, component)| {
        cast_text(&column.ty, component).unwrap_or_else(|_| hex(component))
    });
    texts.collect::<Vec<_>>().join(":")
}

/// Maximum size of one clustering value, as in Cassandra.
pub(super) const CLUSTERING_BYTES_MAX: usize = 65_535;

/// Rejects a row with an oversized clustering value. `lengths` yields the size of each value.
pub(super) fn check_clustering_size(lengths: impl Iterator<Item = usize> + Clone) -> Result<()> {
    if lengths.clone().all(|length| length <= CLUSTERING_BYTES_MAX) {
        return Ok(());
    }
    // The limit applies to each value, but the message gives the length of the whole key.
    let total: usize = lengths.sum();
    Err(Error::invalid(format!(
        "Key length of {total} is longer than maximum of {CLUSTERING_BYTES_MAX}"
    )))
}

/// Rejects a row with a value that an index does not accept. `position` is empty for a static row.
#[inline]
pub(super) fn check_indexed_values(
    table: &Table,
    key: &[u8],
    position: &[u8],
    row: &[u8],
    guard: &ValueGuard<'_>,
) -> Result<()> {
    for index in &table.indexes {
        let needs_check = match index.class {
            IndexClass::Legacy => key.len() + position.len() + row.len() >= LEGACY_VALUE_BYTES_MAX,
            IndexClass::Sai => guard.is_enabled() || index.similarity(table).is_some(),
            // Cassandra's SASI rejects no value either.
            IndexClass::Sasi => false,
        };
        if needs_check {
            let row =
                IndexedRow { key, position, row: Some(RowRef::parse(row).map_err(storage_error)?) };
            check_index(table, index, row, guard)?;
        }
    }
    Ok(())
}

fn check_index(
    table: &Table,
    index: &Index,
    row: IndexedRow<'_>,
    guard: &ValueGuard<'_>,
) -> Result<()> {
    let Some((column, reader)) = table.column_by_id(index.column).zip(index.reader(table)) else {
        return Ok(());
    };
    if column.kind == ColumnKind::Clustering && row.position.is_empty() {
        return Ok(());
    }
    let check = |cell_path: &[u8], value: &[u8]| {
        let key_bytes = if index.target == IndexTarget::Entries { cell_path.len() } else { 0 };
        let bytes = key_bytes + value.len();
        if index.class == IndexClass::Sai {
            guard.check_term(column, reader.value_type(), bytes)?;
        } else if bytes >= LEGACY_VALUE_BYTES_MAX {
            return Err(Error::invalid(format!(
                "Cannot index value of size {bytes} for index {} on {}.{}({}) (maximum allowed \
                 size={LEGACY_VALUE_BYTES_MAX})",
                index.name, table.keyspace, table.name, column.name
            )));
        }
        let similarity = index.similarity(table).filter(|_| !value.is_empty());
        similarity.map_or(Ok(()), |similarity| check_vector(value, similarity))
    };
    let mut result = Ok(());
    reader
        .any_value(row, |cell_path, value| {
            result = check(cell_path, value);
            result.is_err()
        })
        .map_err(storage_error)?;
    result
}
