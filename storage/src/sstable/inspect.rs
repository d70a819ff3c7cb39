//! Read-only text dump of an SSTable, for `helenus inspect`. Prints as much of a corrupt file as
//! possible.

use std::path::Path;
use std::sync::Arc;

use helenus_platform::disk::Disk;
use helenus_platform::histogram::bucket_upper_bound;

use super::block::{BlockRef, BlockRole};
use super::cache::BlockCache;
use super::format::footer::Section;
use super::format::header::Header;
use super::format::index_block::IndexEntry;
use super::format::sizes::PartitionSizes;
use super::format::stats::SsTableStats;
use super::format::summary::PageEntry;
use super::format::top_index::TopEntry;
use super::salvage::{SalvageReader, Salvaged};
use super::section_reader::SectionReader;
use super::table::SsTable;
use crate::error::{Error, Result};
use crate::model::{Cell, ColumnId, Deletion, Entry, RowRef, Unfiltered};

/// Level of detail of the dump.
#[derive(Clone, Copy, Debug, Default)]
pub struct InspectOptions {
    /// Print every filter page, index block and data block.
    pub blocks: bool,
    /// Print every partition, row, marker and cell.
    pub rows: bool,
}

/// Maximum bytes printed of a key, position or value.
const PRINTED_BYTES_MAX: usize = 64;

/// Describes the SSTable at `path`, calling `emit_line` for each line of output. On error,
/// everything readable up to that point has already been emitted.
pub fn inspect(
    disk: &dyn Disk,
    path: &Path,
    options: InspectOptions,
    emit_line: &mut dyn FnMut(&str),
) -> Result<()> {
    let file = disk.open(path).map_err(|e| Error::io("opening an SSTable", path, e))?;
    let reader = SectionReader { path, file: &*file };
    emit_line(&format!("SSTable {}", path.display()));
    // Print the header even if the footer is corrupt.
    let header = reader.header(u64::MAX);
    if let Ok(header) = &header {
        describe_header(header, emit_line);
    }
    reader.footer()?;
    header?;
    let table = SsTable::open(disk, path, &BlockCache::for_one_pass())?;
    emit_line("sections");
    for section in table.properties().sections() {
        let Section { name, offset, length, .. } = &section;
        let crc = if section.has_block_checksums {
            "per block".into()
        } else {
            format!("{:08x}", section.crc)
        };
        emit_line(&format!("  {name}: {length} bytes at {offset}, checksum {crc}"));
    }
    describe_stats(table.stats(), emit_line);
    let sizes_result = table.sizes().map(|sizes| describe_sizes(&sizes, emit_line));
    let columns_result = describe_columns(&table, emit_line);
    let filter_result = describe_filter(&table, options.blocks, emit_line);
    let index_result = describe_index(&table, options.blocks, emit_line);
    if options.rows {
        describe_rows(&table, emit_line)?;
    }
    sizes_result.and(columns_result).and(filter_result).and(index_result)
}

fn hex(bytes: &[u8]) -> String {
    let prefix = bytes.get(..PRINTED_BYTES_MAX).unwrap_or(bytes);
    let mut text = helenus_platform::codec::hex(prefix);
    if prefix.len() < bytes.len() {
        text += &format!("… ({} bytes)", bytes.len());
    }
    text
}

fn format_deletion(deletion: Deletion) -> String {
    if deletion.is_none() {
        return "none".to_owned();
    }
    format!("{} (local deletion time {})", deletion.timestamp, deletion.local_deletion_time)
}

fn describe_header(header: &Header, emit_line: &mut dyn FnMut(&str)) {
    emit_line("header");
    emit_line(&format!("  id {}", header.id));
    let table = header.table.0;
    let shards = header.shards;
    emit_line(&format!("  table {table}, shards {shards}, written at {}", header.written_at));
    emit_line(&format!("  compression {:?}", header.compression));
    if let Some(encryption) = &header.encryption {
        emit_line(&format!("  encrypted with data key {}", encryption.key));
    }
    emit_line(&format!("  origin {}", hex(&header.origin)));
    for (start, end) in &header.log_intervals {
        emit_line(&format!("  log interval {}..{}", start.0, end.0));
    }
    match header.repaired_at {
        0 => emit_line("  not repaired"),
        repaired_at => emit_line(&format!("  repaired at {repaired_at} ms")),
    }
    if let Some(session) = header.pending_session {
        emit_line(&format!("  pending repair session {}", hex(&session)));
    }
}

fn describe_stats(stats: &SsTableStats, emit_line: &mut dyn FnMut(&str)) {
    emit_line("stats");
    let counts = [
        ("partitions", stats.partitions),
        ("rows", stats.rows),
        ("static rows", stats.static_rows),
        ("cells", stats.cells),
        ("partition deletions", stats.partition_deletions),
        ("range deletion markers", stats.markers),
        ("row deletions", stats.row_deletions),
        ("column deletions", stats.column_deletions),
        ("cell tombstones", stats.cell_tombstones),
        ("expiring cells and rows", stats.expiring),
        ("counter cells", stats.counters),
        ("uncompressed data bytes", stats.uncompressed_bytes),
        ("largest row bytes", stats.largest_row_bytes),
        ("largest partition bytes", stats.largest_partition_bytes),
    ];
    for (label, count) in counts {
        emit_line(&format!("  {label}: {count}"));
    }
    let format_time = |time, none| if time == none { "none".to_owned() } else { format!("{time}") };
    let min = format_time(stats.min_timestamp, i64::MAX);
    emit_line(&format!("  timestamps: {min}..={}", format_time(stats.max_timestamp, i64::MIN)));
    let min = format_time(stats.min_local_deletion_time, i64::MAX);
    let max = match stats.max_local_deletion_time {
        i64::MAX => "never".to_owned(),
        time => format_time(time, i64::MIN),
    };
    emit_line(&format!("  local deletion times: {min}..={max}"));
    if let Some((first, last)) = &stats.keys {
        for (label, key) in [("first", first), ("last", last)] {
            emit_line(&format!("  {label} key: token {} key {}", key.token.0, hex(&key.key)));
        }
    }
    if let Some((lowest, highest)) = &stats.positions {
        emit_line(&format!("  positions: {}..={}", hex(lowest), hex(highest)));
    }
    for (second, count) in stats.drop_times.bins() {
        emit_line(&format!("  droppable after {second}: {count}"));
    }
    emit_line(&format!("  distinct rows: about {:.0}", stats.row_sketch.unpack().count()));
}

fn describe_sizes(sizes: &PartitionSizes, emit_line: &mut dyn FnMut(&str)) {
    emit_line("sizes");
    for (unit, counts) in [("bytes", &sizes.bytes), ("cells", &sizes.cells)] {
        for (bucket, count) in counts.bins() {
            emit_line(&format!(
                "  partitions of up to {} {unit}: {count}",
                bucket_upper_bound(bucket)
            ));
        }
    }
}

fn describe_columns(table: &SsTable, emit_line: &mut dyn FnMut(&str)) -> Result<()> {
    if !table.is_columnar() {
        return Ok(());
    }
    let sizes = table.column_sizes()?;
    emit_line("column blocks");
    emit_line(&format!("  partition keys: {} bytes", sizes.key_bytes));
    emit_line(&format!("  clustering keys: {} bytes", sizes.clustering_bytes));
    emit_line(&format!("  timestamps and TTLs: {} bytes", sizes.timestamp_bytes));
    for (column, bytes) in sizes.columns {
        emit_line(&format!("  column {}: {bytes} bytes", column.0));
    }
    emit_line(&format!("  other: {} bytes", sizes.other_bytes));
    Ok(())
}

fn describe_filter(table: &SsTable, blocks: bool, emit_line: &mut dyn FnMut(&str)) -> Result<()> {
    emit_line("filter");
    let describe_block = |block_ref, indent, emit_line: &mut dyn FnMut(&str)| {
        let block = table.read_block(block_ref)?;
        for text in block.filter().map_err(|e| table.block_error(block_ref, e))?.describe() {
            emit_line(&format!("{indent}{text}"));
        }
        Ok(())
    };
    if let Some(filter) = table.section_ref(BlockRole::WholeFilter) {
        return describe_block(filter, "  ", emit_line);
    }
    let pages = table.read_summary()?.pages;
    let bytes: u64 = pages.iter().map(|page| u64::from(page.stored_len)).sum();
    emit_line(&format!("  {} pages, {bytes} bytes", pages.len()));
    if blocks {
        for (number, page) in pages.iter().enumerate() {
            let PageEntry { offset, stored_len, .. } = page;
            emit_line(&format!("  filter page {number}: {stored_len} bytes at {offset}"));
            describe_block(table.page_ref(page), "    ", emit_line)?;
        }
    }
    Ok(())
}

fn describe_index(table: &SsTable, blocks: bool, emit_line: &mut dyn FnMut(&str)) -> Result<()> {
    let top = table.read_summary()?.index;
    emit_line("index");
    emit_line(&format!("  {} index blocks, {} data blocks", top.entries.len(), top.data_blocks));
    for (number, &TopEntry { offset, stored_len, rows_before: rows, .. }) in
        top.entries.iter().enumerate()
    {
        let separator = hex(top.separator(number));
        let text = format!("{stored_len} bytes at {offset}, {rows} rows before, from {separator}");
        emit_line(&format!("  index block {number}: {text}"));
        if blocks {
            describe_leaf(table, table.block_ref(offset, stored_len), emit_line)?;
        }
    }
    Ok(())
}

fn describe_leaf(
    table: &SsTable,
    index_ref: BlockRef,
    emit_line: &mut dyn FnMut(&str),
) -> Result<()> {
    let leaf = table.read_block(index_ref)?;
    let index = leaf.index().map_err(|e| table.block_error(index_ref, e))?;
    let mut separator = Vec::new();
    for number in 0..index.count() {
        let entry = index.entry(number, &mut separator);
        let IndexEntry { offset, stored_len, rows, .. } =
            entry.map_err(|e| table.block_error(index_ref, e))?;
        emit_line(&format!("    data block {number}: {stored_len} bytes at {offset}, {rows} rows"));
        emit_line(&format!("      from {}", hex(&separator)));
        let data_ref = table.block_ref(offset, stored_len);
        let block = table.read_block(data_ref)?;
        for (part, location) in block.head().into_iter().flat_map(|h| h.locate_parts(data_ref)) {
            let BlockRef { offset, stored_len, .. } = location;
            let column = part.column.0;
            emit_line(&format!("      values of column {column}: {stored_len} bytes at {offset}"));
        }
        let block = table.with_all_values(data_ref, block)?;
        let data = block.data().map_err(|e| table.block_error(data_ref, e))?;
        let partitions = data.partition_count();
        let content = data.content().len();
        let suffix = if data.continues() { ", last partition continues" } else { "" };
        emit_line(&format!("      {content} bytes uncompressed, {partitions} partitions{suffix}"));
        if table.read_block(BlockRef { role: BlockRole::Columns, ..data_ref })?.columns().is_some()
        {
            emit_line("      stored by columns");
        }
    }
    Ok(())
}

/// Prints all readable rows, then fails with the first error if any block was unreadable.
fn describe_rows(table: &Arc<SsTable>, emit_line: &mut dyn FnMut(&str)) -> Result<()> {
    emit_line("rows");
    let mut reader = SalvageReader::new(table.clone());
    let mut elements = Vec::new();
    let mut has_more = true;
    let mut first_error = None;
    while has_more {
        has_more = reader.read_block(&mut elements).unwrap_or_else(|error| {
            emit_line(&format!("  skipped an unreadable block: {error}"));
            first_error.get_or_insert(error);
            true
        });
        elements.drain(..).try_for_each(|element| describe_element(element, emit_line))?;
    }
    for (first, last) in reader.lost {
        emit_line(&format!("  data is missing in tokens {}..={}", first.0, last.0));
    }
    first_error.map_or(Ok(()), Err)
}

fn describe_element(element: Salvaged, emit_line: &mut dyn FnMut(&str)) -> Result<()> {
    match element {
        Salvaged::PartitionStart(header) => {
            emit_line(&format!("  partition {} key {}", header.key.token.0, hex(&header.key.key)));
            if !header.deletion.is_none() {
                emit_line(&format!("    deleted at {}", format_deletion(header.deletion)));
            }
            if let Some(row) = &header.static_row {
                emit_line("    static row");
                describe_row(row, emit_line)?;
            }
        }
        Salvaged::Item(Unfiltered::Row { position, row }) => {
            emit_line(&format!("    row {}", hex(&position)));
            describe_row(&row, emit_line)?;
        }
        Salvaged::Item(Unfiltered::Marker { position, before, after }) => {
            let before = format_deletion(before);
            let after = format_deletion(after);
            let text = format!("deletion before: {before}, after: {after}");
            emit_line(&format!("    marker {}: {text}", hex(&position)));
        }
        Salvaged::PartitionEnd => {}
    }
    Ok(())
}

fn describe_row(row: &[u8], emit_line: &mut dyn FnMut(&str)) -> Result<()> {
    let row = RowRef::parse(row)?;
    if let Some(liveness) = row.liveness() {
        let ttl_suffix = match liveness.ttl {
            0 => String::new(),
            ttl => format!(", ttl {ttl}, expires at {}", liveness.expiry),
        };
        emit_line(&format!("      inserted at {}{ttl_suffix}", liveness.timestamp));
    }
    if !row.deletion().is_none() {
        emit_line(&format!("      deleted at {}", format_deletion(row.deletion())));
    }
    for entry in row.entries() {
        match entry? {
            Entry::ColumnDeletion(ColumnId(column), deletion) => {
                let deletion = format_deletion(deletion);
                emit_line(&format!("      column {column} deleted at {deletion}"));
            }
            Entry::Cell(Cell {
                column: ColumnId(column), timestamp, kind, path, value, ..
            }) => {
                let path = path.map(|path| format!(" path {}", hex(path))).unwrap_or_default();
                let value = hex(value);
                emit_line(&format!("      column {column}{path} at {timestamp}: {kind:?} {value}"));
            }
        }
    }
    Ok(())
}
