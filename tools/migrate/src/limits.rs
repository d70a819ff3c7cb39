//! Finds the rows that Helenus can store and a Cassandra target cannot, before any is copied.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use cql_lite::types::CqlType;
use cql_lite::types::names::maybe_quote;
use helenus_client::terminal::outln;
use helenus_config::parse_size;
use helenus_schema::{Column, Index, IndexClass, IndexTarget, Table};

use super::copy::BATCH_BYTES_MAX;
use super::layout::{Cell, HiddenTimes, Layout, NEVER, Record};
use super::scan::{HORIZON, RecordScanner};
use super::schema::TablePlan;
use super::session::Session;
use super::verify::REPORTED_MAX;
use super::{MigrateError, Migration, Result};

/// The limit on the sum of a row's clustering values.
const CLUSTERING_BYTES_MAX: usize = 65_535;
const LEGACY_TERM_BYTES_MAX: usize = 65_534;
const SASI_TERM_BYTES_MAX: usize = 1023;
/// Upper estimates of what a request and a mutation hold besides keys and values.
const REQUEST_OVERHEAD_BYTES: usize = 1024;
const CELL_OVERHEAD_BYTES: usize = 32;
/// The settings that limit the size of a write.
const REQUEST_SETTINGS: [&str; 3] =
    ["max_mutation_size", "native_transport_max_frame_size", "native_transport_max_message_size"];

/// The settings of the target's node, by their names in cassandra.yaml.
struct Settings(BTreeMap<String, String>);

impl Settings {
    async fn load(target: &Session) -> Result<Self> {
        let rows = target.query_text("SELECT name, value FROM system_views.settings").await?;
        Ok(Settings(rows.into_iter().map(|[name, value]| (name, value)).collect()))
    }

    /// Returns a limit in bytes, or `usize::MAX` if it is not set.
    fn size(&self, name: &str) -> usize {
        let bytes = self.0.get(name).and_then(|text| parse_size(text));
        bytes.map_or(usize::MAX, |bytes| bytes as usize)
    }

    /// Returns the size of the largest value that `index` covers. Cassandra rejects a larger one,
    /// or stores it and leaves it out of the index.
    fn term_bytes_max(&self, index: &Index, column: &Column) -> usize {
        let analyzer = index.options.get("analyzer_class");
        match index.class {
            IndexClass::Legacy => LEGACY_TERM_BYTES_MAX,
            // Its terms are parts of the value.
            IndexClass::Sasi if analyzer.is_some_and(|name| name.contains("Delimiter")) => {
                usize::MAX
            }
            IndexClass::Sasi => SASI_TERM_BYTES_MAX,
            IndexClass::Sai if column.ty.is_vector() => {
                self.size("sai_vector_term_size_fail_threshold")
            }
            IndexClass::Sai if matches!(column.ty, CqlType::Frozen(_) | CqlType::Tuple(_)) => {
                self.size("sai_frozen_term_size_fail_threshold")
            }
            IndexClass::Sai => self.size("sai_string_term_size_fail_threshold"),
        }
    }

    /// Returns the reason why the target cannot hold `record`, if any.
    fn problem(&self, table: &Table, layout: &Layout, record: &Record) -> Option<String> {
        let clustering = &record.key[layout.partition_key_len..];
        if clustering.iter().map(Vec::len).sum::<usize>() > CLUSTERING_BYTES_MAX {
            return Some(format!("its clustering values exceed {CLUSTERING_BYTES_MAX} bytes"));
        }
        let is_late = |cell: &Cell| cell.expiry > i64::from(HORIZON) && cell.expiry != NEVER;
        if record.cells.iter().any(is_late)
            && self.0.get("storage_compatibility_mode").is_some_and(|mode| mode != "NONE")
        {
            return Some(
                "it expires after January 2038, which needs storage_compatibility_mode: NONE"
                    .into(),
            );
        }
        let bytes = request_bytes(layout, record);
        if let Some(name) = REQUEST_SETTINGS.iter().find(|name| bytes > self.size(name)) {
            return Some(format!("writing it takes about {bytes} bytes, which exceeds {name}"));
        }
        for index in &table.indexes {
            let Some(column) = table.column_by_id(index.column) else { continue };
            let bytes_max = self.term_bytes_max(index, column);
            if term_bytes(table, layout, record, index, column) > bytes_max {
                let name = &index.name;
                return Some(format!("index {name} cannot hold a value of over {bytes_max} bytes"));
            }
        }
        None
    }
}

/// Estimates the size of the largest request that copies `record`.
fn request_bytes(layout: &Layout, record: &Record) -> usize {
    let mut lists = 0;
    let mut others = 0;
    let mut largest = 0;
    for cell in &record.cells {
        let bytes = cell.key.len() + cell.value.len() + CELL_OVERHEAD_BYTES;
        if layout.is_reconciled(cell.slot) {
            lists += bytes;
        } else {
            others += bytes;
            largest = largest.max(bytes);
        }
    }
    // The other cells are split. One may follow an almost full statement in an almost full batch.
    let cells = lists.max(others.min(largest + 2 * BATCH_BYTES_MAX));
    cells + record.key.iter().map(Vec::len).sum::<usize>() + REQUEST_OVERHEAD_BYTES
}

/// Returns the size of the largest value in `record` that `index` covers.
fn term_bytes(
    table: &Table,
    layout: &Layout,
    record: &Record,
    index: &Index,
    column: &Column,
) -> usize {
    if let Some(position) = table.primary_key().position(|key| key.id == column.id) {
        return record.key.get(position).map_or(0, Vec::len);
    }
    let name = maybe_quote(&column.name);
    let cells = record.cells.iter().filter(|cell| layout.slots[cell.slot].name == name);
    let sizes = cells.map(|cell| match index.target {
        IndexTarget::Keys => cell.key.len(),
        IndexTarget::Entries => cell.key.len() + cell.value.len(),
        IndexTarget::Simple | IndexTarget::Full | IndexTarget::Values => cell.value.len(),
    });
    sizes.max().unwrap_or(0)
}

impl Migration<'_> {
    /// Reads `tables` in the source, and prints the first rows of each that Cassandra cannot hold.
    ///
    /// # Errors
    ///
    /// [`MigrateError::UnsupportedRows`] if there are any.
    pub(super) fn check_rows(&self, tables: &[&TablePlan]) -> Result<()> {
        let settings = self.runtime.block_on(Settings::load(&self.sessions.target))?;
        // Row markers break no limit, and finding them takes a request for each row.
        let hidden = HiddenTimes { columns: Vec::new(), row_markers: true };
        let mut total = 0;
        for TablePlan { source: table, .. } in tables {
            let count = AtomicU64::new(0);
            for layout in Layout::of(table, &hidden) {
                self.for_each_range(&layout, "checked", async |job, range| {
                    let mut scanner = RecordScanner::new(&layout, range);
                    while let Some(page) = scanner.next(job, &self.sessions.source).await? {
                        for record in &page.records {
                            if let Some(problem) = settings.problem(table, &layout, record)
                                && count.fetch_add(1, Ordering::Relaxed) < REPORTED_MAX
                            {
                                let key = layout.format_key(&record.key);
                                outln!("unsupported: {} WHERE {key}: {problem}", layout.label);
                            }
                        }
                        if !job.advance(page.records.len()).await {
                            break;
                        }
                    }
                    Ok(())
                })?;
            }
            total += count.into_inner();
        }
        if total > 0 {
            return Err(MigrateError::UnsupportedRows(total));
        }
        Ok(())
    }
}
