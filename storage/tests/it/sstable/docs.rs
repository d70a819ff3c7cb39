//! Checks docs/format/sstable.md: its hex dump must match the writer's output, and its listing must
//! match `inspect`.

use std::path::Path;

use helenus_platform::disk::{Disk, MemoryDisk};
use helenus_storage::model::{
    Cell, ColumnId, Deletion, Liveness, LogPosition, PartitionHeader, RowBuilder, Slice, SsTableId,
    Unfiltered,
};
use helenus_storage::sstable::inspect::{InspectOptions, inspect};
use helenus_storage::sstable::{BlockCache, murmur3_token, verify};
use helenus_storage::{BlockLayout, Compression};

use super::support::{ModelPartition, key, memory_disk, numbered_rows, options, write};

const DOCUMENT: &str = include_str!("../../../../docs/format/sstable.md");

/// Returns the lines of the fenced block that follows `heading`.
fn code_block(heading: &str) -> Vec<&'static str> {
    let mut lines = DOCUMENT.lines().skip_while(|line| *line != heading);
    lines.by_ref().find(|line| line.starts_with("```")).unwrap();
    lines.take_while(|line| !line.starts_with("```")).collect()
}

const WHOLE_FILE: &str = "## A whole file, byte by byte";

/// Parses a hex dump that begins at the file offset `start`, checking each line's offset.
fn dump_bytes(heading: &str, start: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    for line in code_block(heading) {
        let Some((offset, rest)) = line.split_once("  ") else {
            continue;
        };
        let Ok(offset) = usize::from_str_radix(offset, 16) else {
            continue;
        };
        assert_eq!(offset, start + bytes.len(), "{line}");
        let hex = rest.split(';').next().unwrap();
        bytes.extend(hex.split_whitespace().map(|byte| u8::from_str_radix(byte, 16).unwrap()));
    }
    bytes
}

fn example() -> Vec<ModelPartition> {
    let row = |timestamp, value: &[u8]| {
        let mut builder = RowBuilder::new();
        builder.liveness(Liveness::new(timestamp));
        builder.cell(Cell::live(ColumnId(2), timestamp, value));
        Slice::from(builder.finish().unwrap())
    };
    let to_slice = |text: &[u8]| Slice::copy(text);
    let murmur3_key = |name: &[u8]| key(murmur3_token(name).0, name);
    let range_deletion = Deletion::new(900, 60);
    let header = |key, deletion, static_row| PartitionHeader { key, deletion, static_row };
    let first = ModelPartition {
        header: header(murmur3_key(b"bob"), Deletion::new(500, 30), None),
        items: vec![Unfiltered::Row { position: to_slice(b"\x30a\x80"), row: row(1000, b"one") }],
    };
    let second = ModelPartition {
        header: header(murmur3_key(b"ann"), Deletion::NONE, Some(row(1001, b"s"))),
        items: vec![
            Unfiltered::Marker {
                position: to_slice(b"\x30a\x00"),
                before: Deletion::NONE,
                after: range_deletion,
            },
            Unfiltered::Row { position: to_slice(b"\x30a\x80"), row: row(1002, b"two") },
            Unfiltered::Marker {
                position: to_slice(b"\x30b\xFF"),
                before: range_deletion,
                after: Deletion::NONE,
            },
        ],
    };
    vec![first, second]
}

#[test]
fn writer_output_matches_dump() {
    let disk = memory_disk();
    let mut options = options();
    options.compression = Compression::None;
    options.is_data_file = false;
    options.origin = [0xaa; 16];
    options.log_intervals = vec![(LogPosition(0), LogPosition(4096))];
    let table = write(&disk, 0x11, options, &example(), &BlockCache::new(0));
    let mut written = vec![0; table.file_bytes() as usize];
    disk.open(table.path()).unwrap().read_exact_at(0, &mut written).unwrap();
    let text: Vec<_> = written.iter().map(|byte| format!("{byte:02x}")).collect();
    assert!(dump_bytes(WHOLE_FILE, 0) == written, "writer output: {}", text.join(" "));
}

#[test]
fn summary_matches_dump() {
    let disk = memory_disk();
    let mut options = options();
    options.compression = Compression::None;
    options.log_intervals = vec![(LogPosition(0), LogPosition(4096))];
    let table = write(&disk, 0x11, options, &example(), &BlockCache::new(0));
    let expected = dump_bytes("## Filter pages, byte by byte", 0x111);
    let mut written = vec![0; expected.len()];
    disk.open(table.path()).unwrap().read_exact_at(0x111, &mut written).unwrap();
    assert!(expected == written, "writer output: {written:02x?}");
}

#[test]
fn inspect_output_matches_listing() {
    let disk = MemoryDisk::new();
    let path = Path::new("/example").join(format!("{}.sst", SsTableId([0x11; 16])));
    disk.create_dir_all(Path::new("/example")).unwrap();
    disk.create(&path).unwrap().write_all_at(0, &dump_bytes(WHOLE_FILE, 0)).unwrap();
    verify(&disk, &path).unwrap();
    let mut lines = Vec::new();
    let inspect_options = InspectOptions { blocks: true, rows: true };
    inspect(&disk, &path, inspect_options, &mut |line| lines.push(line.to_owned())).unwrap();
    let listing = code_block("## Output of `helenus inspect`");
    assert!(lines == listing, "inspect output:\n{}", lines.join("\n"));
}

#[test]
fn column_block_matches_dump() {
    let reading = |(second, celsius): (u8, f64)| {
        let timestamp = 1000 + i64::from(second);
        let mut row = RowBuilder::new();
        row.liveness(Liveness::new(timestamp));
        row.cell(Cell::live(ColumnId(1), timestamp, &celsius.to_be_bytes()));
        if second > 10 {
            row.cell(Cell::live(ColumnId(2), timestamp, if second == 50 { b"hot" } else { b"ok" }));
        }
        Unfiltered::Row {
            position: Slice::copy(&[0x30, second, 0x80]),
            row: row.finish().unwrap().into(),
        }
    };
    let mut partition = numbered_rows(key(murmur3_token(b"ann").0, b"ann"), 0, 0);
    partition
        .items
        .extend([(10, 20.5), (20, 20.6), (30, 20.6), (40, 20.8), (50, 21.1)].map(reading));
    let mut options = options();
    options.layout = BlockLayout::Columns;
    let disk = memory_disk();
    let table = write(&disk, 0x11, options, &[partition], &BlockCache::new(0));
    let mut written = vec![0; table.file_bytes() as usize - 0x60];
    disk.open(table.path()).unwrap().read_exact_at(0x60, &mut written).unwrap();
    let expected = dump_bytes("## A column block, byte by byte", 0x60);
    assert!(expected.len() > 80 && written.starts_with(&expected), "writer output: {written:02x?}");
}
