//! Read-only text dump of an SSTable, for `helenus inspect`. Prints as much of a corrupt file as
//! possible.

use std::path::Path;
use std::sync::Arc;

use helenus_platform::disk::Disk;
use helenus_platform::histogram::bucket_upper_bound;

use super::access::BlockingAccess;
use super::block::BlockRef;
use super::cache::BlockCache;
use super::format::header::Header;
use super::format::sizes::PartitionSizes;
use super::format::stats::SsTableStats;
use super::table::{SectionReader, SsTable};
use crate::error::{Error, Result};
use crate::model::{Deletion, Entry, PartitionBound, PositionRange, RowRef, Unfiltered};

/// Level of detail of the dump.
#[derive(Clone, Copy, Debug, Default)]
pub struct InspectOptions {
    /// Print every index block and data block.
    pub blocks: bool,
    /// Print every partition, row, marker and cell.
    pub rows: bool,
}

/// Maximum bytes printed of a key, position or value.
const SHOWN_BYTES_MAX: usize = 64;

/// Describes the SSTable at `path`, calling `line` for each line of output. On error, everything
/// readable up to that point has already been emitted.
pub fn inspect(
    disk: &dyn Disk,
    path: &Path,
    options: InspectOptions,
    line: &mut dyn FnMut(&str),
) -> Result<()> {
    let file = disk.open(path).map_err(|e| Error::io("opening an SSTable", path, e))?;
    let reader = SectionReader { path, file: &*file };
    line(&format!("SSTable {}", path.display()));
    // Print the header even if the footer is corrupt.
    let header = reader.header(u64::MAX);
    if let Ok((header, _)) = &header {
        describe_header(header, line);
    }
    reader.footer()?;
    header?;
    let table = SsTable::open(disk, path, &BlockCache::new(0))?;
    line("sections");
    for section in table.sections() {
        let (section_name, offset, length) = (&section.name, section.offset, section.length);
        let crc = if section.blocks { "per block".into() } else { format!("{:08x}", section.crc) };
        line(&format!("  {section_name}: {length} bytes at {offset}, checksum {crc}"));
    }
    describe_stats(table.stats(), line);
    describe_sizes(table.sizes(), line);
    line("filter");
    table.filter().describe().for_each(|text| line(&format!("  {text}")));
    describe_index(&table, options.blocks, line)?;
    if options.rows {
        describe_rows(&table, line)?;
    }
    Ok(())
}

fn hex(bytes: &[u8]) -> String {
    let shown = bytes.get(..SHOWN_BYTES_MAX).unwrap_or(bytes);
    let mut text: String = shown.iter().map(|byte| format!("{byte:02x}")).collect();
    if shown.len() < bytes.len() {
        text += &format!("… ({} bytes)", bytes.len());
    }
    text
}

fn deletion(deletion: Deletion) -> String {
    if deletion.is_none() {
        return "none".to_owned();
    }
    format!("{} (local deletion time {})", deletion.timestamp, deletion.local_deletion_time)
}

fn describe_header(header: &Header, line: &mut dyn FnMut(&str)) {
    line("header");
    line(&format!("  id {}", header.id));
    let (table, shards) = (header.table.0, header.shards);
    line(&format!("  table {table}, shards {shards}, written at {}", header.written_at));
    line(&format!("  compression {:?}", header.compression));
    line(&format!("  origin {}", hex(&header.origin)));
    for (start, end) in &header.log_intervals {
        line(&format!("  log interval {}..{}", start.0, end.0));
    }
    match header.repaired_at {
        0 => line("  not repaired"),
        at => line(&format!("  repaired at {at} ms")),
    }
    if let Some(session) = header.pending_session {
        line(&format!("  pending repair session {}", hex(&session)));
    }
}

fn describe_stats(stats: &SsTableStats, line: &mut dyn FnMut(&str)) {
    line("stats");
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
        ("uncompressed data bytes", stats.content_bytes),
        ("largest row bytes", stats.largest_row_bytes),
        ("largest partition bytes", stats.largest_partition_bytes),
    ];
    for (label, count) in counts {
        line(&format!("  {label}: {count}"));
    }
    let format_time = |time, none| if time == none { "none".to_owned() } else { format!("{time}") };
    let min = format_time(stats.min_timestamp, i64::MAX);
    line(&format!("  timestamps: {min}..={}", format_time(stats.max_timestamp, i64::MIN)));
    let min = format_time(stats.min_local_deletion_time, i64::MAX);
    let max = match stats.max_local_deletion_time {
        i64::MAX => "never".to_owned(),
        time => format_time(time, i64::MIN),
    };
    line(&format!("  local deletion times: {min}..={max}"));
    if let Some((first, last)) = &stats.keys {
        for (label, key) in [("first", first), ("last", last)] {
            line(&format!("  {label} key: token {} key {}", key.token.0, hex(&key.key)));
        }
    }
    if let Some((lowest, highest)) = &stats.positions {
        line(&format!("  positions: {}..={}", hex(lowest), hex(highest)));
    }
    for (second, count) in stats.drop_times.bins() {
        line(&format!("  droppable after {second}: {count}"));
    }
    line(&format!("  distinct rows: about {:.0}", stats.row_sketch.count()));
}

fn describe_sizes(sizes: &PartitionSizes, line: &mut dyn FnMut(&str)) {
    line("sizes");
    for (unit, counts) in [("bytes", &sizes.bytes), ("cells", &sizes.cells)] {
        for (bucket, count) in counts.bins() {
            line(&format!("  partitions of up to {} {unit}: {count}", bucket_upper_bound(bucket)));
        }
    }
}

fn describe_index(table: &SsTable, blocks: bool, line: &mut dyn FnMut(&str)) -> Result<()> {
    let top = table.top_index();
    line("index");
    line(&format!("  {} index blocks, {} data blocks", top.count(), top.data_blocks()));
    for number in 0..top.count() {
        let Some(entry) = top.entry(number) else {
            continue;
        };
        let separator = hex(top.separator(number));
        let (offset, stored, rows) = (entry.offset, entry.stored_len, entry.rows_before);
        let text = format!("{stored} bytes at {offset}, {rows} rows before, from {separator}");
        line(&format!("  index block {number}: {text}"));
        if blocks {
            describe_leaf(table, table.block_ref(offset, stored), line)?;
        }
    }
    Ok(())
}

fn describe_leaf(table: &SsTable, data_ref: BlockRef, line: &mut dyn FnMut(&str)) -> Result<()> {
    let leaf = table.read_block(data_ref)?;
    let index = leaf.index().map_err(|e| table.block_error(data_ref, e))?;
    let mut separator = Vec::new();
    for number in 0..index.count() {
        let entry = index.entry(number, &mut separator);
        let entry = entry.map_err(|e| table.block_error(data_ref, e))?;
        let (offset, stored, rows) = (entry.offset, entry.stored_len, entry.rows);
        line(&format!("    data block {number}: {stored} bytes at {offset}, {rows} rows"));
        line(&format!("      from {}", hex(&separator)));
        let data_ref = table.block_ref(offset, stored);
        let block = table.read_block(data_ref)?;
        let data = block.data().map_err(|e| table.block_error(data_ref, e))?;
        let (partitions, content) = (data.partitions(), data.content().len());
        let suffix = if data.continues() { ", last partition continues" } else { "" };
        line(&format!("      {content} bytes uncompressed, {partitions} partitions{suffix}"));
    }
    Ok(())
}

fn describe_rows(table: &Arc<SsTable>, line: &mut dyn FnMut(&str)) -> Result<()> {
    let access = BlockingAccess::new(None);
    let mut cursor = table.cursor();
    let mut bound = PartitionBound::Min;
    line("rows");
    while let Some(head) =
        cursor.next_partition(&access, &bound).map_err(|stop| stop.into_error(table))?
    {
        line(&format!("  partition {} key {}", head.key.token.0, hex(&head.key.key)));
        if !head.deletion.is_none() {
            line(&format!("    deleted at {}", deletion(head.deletion)));
        }
        if let Some(row) = &head.static_row {
            line("    static row");
            describe_row(row, line)?;
        }
        cursor.slice(&PositionRange::full(), false);
        while let Some(item) = cursor.next(&access).map_err(|stop| stop.into_error(table))? {
            match item {
                Unfiltered::Row { position, row } => {
                    line(&format!("    row {}", hex(&position)));
                    describe_row(&row, line)?;
                }
                Unfiltered::Marker { position, before, after } => {
                    let (before, after) = (deletion(before), deletion(after));
                    let text = format!("deletion before: {before}, after: {after}");
                    line(&format!("    marker {}: {text}", hex(&position)));
                }
            }
        }
        bound = PartitionBound::AfterKey(head.key);
    }
    Ok(())
}

fn describe_row(row: &[u8], line: &mut dyn FnMut(&str)) -> Result<()> {
    let row = RowRef::parse(row)?;
    if let Some(liveness) = row.liveness() {
        let ttl_suffix = match liveness.ttl {
            0 => String::new(),
            ttl => format!(", ttl {ttl}, expires at {}", liveness.expiry),
        };
        line(&format!("      inserted at {}{ttl_suffix}", liveness.timestamp));
    }
    if !row.deletion().is_none() {
        line(&format!("      deleted at {}", deletion(row.deletion())));
    }
    for entry in row.entries() {
        match entry? {
            Entry::ColumnDeletion(column, tombstone) => {
                line(&format!("      column {} deleted at {}", column.0, deletion(tombstone)));
            }
            Entry::Cell(cell) => {
                let path = cell.path.map(|path| format!(" path {}", hex(path)));
                let (column, path) = (cell.column.0, path.unwrap_or_default());
                let (at, kind, value) = (cell.timestamp, cell.kind, hex(cell.value));
                line(&format!("      column {column}{path} at {at}: {kind:?} {value}"));
            }
        }
    }
    Ok(())
}
