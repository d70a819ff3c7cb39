//! Checks the worked examples in docs/format against the decoders and the encoders.
//!
//! Each dump is a fenced `hex` block. A line holds bytes, a typed field with its value, and an
//! optional remark, separated by `|`. Each line is decoded separately, and the whole dump is
//! decoded by the engine.
#![expect(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails by panicking"
)]

use helenus_platform::codec::Reader;
use helenus_storage::model::counter::{self, CounterId, Shard};
use helenus_storage::model::{
    Cell, ColumnId, ColumnSet, Deletion, Entry, KeyspaceId, Liveness, MutationBuilder, MutationRef,
    PartitionBound, PartitionHeader, PartitionKeyRef, PositionRange, RowBuilder, RowRef, Slice,
    TableId, Token,
};
use helenus_storage::replica::{
    PageEnd, PageItem, PageReader, PagingPosition, PartitionProgress, ReplicaCommand, ReplicaRead,
};
use helenus_storage::{Budget, Partitions, ReadCommand, TableOptions};

use crate::harness::{KEYSPACE, TestDb, small_options};

const ROW_DOC: &str = include_str!("../../../docs/format/row.md");
const MUTATION_DOC: &str = include_str!("../../../docs/format/mutation.md");

const PAGE_DOC: &str = include_str!("../../../docs/format/replica-page.md");

const READ_DOC: &str = include_str!("../../../docs/format/replica-read.md");

const TIMESTAMP: i64 = 1_700_000_000_000_000;
const NOW: i64 = 1_700_000_000;

/// Returns the bytes of a document's dump, checking each line against its annotation.
fn parse_hex_dump(document: &str) -> Vec<u8> {
    let (_, rest) = document.split_once("```hex\n").expect("missing hex block");
    let (dump, _) = rest.split_once("```").expect("unterminated hex block");
    let mut dump_bytes = Vec::new();
    for line in dump.lines() {
        let mut columns = line.split('|');
        let (hex, field) = (columns.next().unwrap(), columns.next().expect(line));
        let bytes: Vec<u8> =
            hex.split_whitespace().map(|byte| u8::from_str_radix(byte, 16).expect(line)).collect();
        let (ty, rest) = field.trim().split_once(' ').expect(line);
        let (_, value) = rest.split_once(" = ").expect(line);
        check_field(ty, value, &bytes, line);
        dump_bytes.extend_from_slice(&bytes);
    }
    dump_bytes
}

fn check_field(ty: &str, value: &str, bytes: &[u8], line: &str) {
    let mut reader = Reader::new(bytes);
    let decoded = match ty {
        "u8" => i64::from(reader.u8().unwrap()),
        "u32_be" => i64::from(reader.u32_be().unwrap()),
        "i64_le" => reader.i64_le().unwrap(),
        "i64_be" => reader.i64_be().unwrap(),
        "varint" => i64::try_from(reader.varint().unwrap()).unwrap(),
        "zigzag" => reader.zigzag().unwrap(),
        "bytes" => {
            let text = bytes.escape_ascii().to_string().replace("\\x00", "\\0");
            assert_eq!(value, format!("\"{text}\""), "{line}");
            return;
        }
        other => panic!("unknown type {other}: {line}"),
    };
    assert!(reader.is_empty(), "trailing bytes: {line}");
    let expected = match value.strip_prefix("0x") {
        Some(hex) => i64::from_str_radix(hex, 16),
        None => value.parse(),
    };
    assert_eq!(decoded, expected.expect(line), "{line}");
}

#[test]
fn row_example_matches_codec() {
    let bytes = parse_hex_dump(ROW_DOC);
    let row = RowRef::parse(&bytes).unwrap();
    row.validate().unwrap();
    assert_eq!(row.liveness(), Some(Liveness::new(TIMESTAMP)));
    assert!(row.deletion().is_none());
    assert_eq!(row.original_key(), Some(&b"1.00"[..]));
    let entries: Vec<_> = row.entries().map(Result::unwrap).collect();
    let map_cell =
        Cell::expiring(ColumnId(7), TIMESTAMP, 60, NOW + 60, b"blue").with_path(b"0eye\0");
    assert_eq!(
        entries,
        [
            Entry::Cell(Cell::live(ColumnId(4), TIMESTAMP, b"Ada")),
            Entry::Cell(Cell::tombstone(ColumnId(5), TIMESTAMP + 2, NOW)),
            Entry::ColumnDeletion(ColumnId(7), Deletion::new(TIMESTAMP - 1, NOW)),
            Entry::Cell(map_cell),
        ]
    );

    let mut builder = RowBuilder::new();
    builder.liveness(Liveness::new(TIMESTAMP)).original_key(b"1.00");
    for entry in entries {
        match entry {
            Entry::Cell(cell) => builder.cell(cell),
            Entry::ColumnDeletion(column, deletion) => builder.column_deletion(column, deletion),
        };
    }
    assert_eq!(builder.finish().unwrap(), bytes);
}

#[test]
fn counter_example_matches_codec() {
    let (_, section) = ROW_DOC.split_once("## Counter shards").unwrap();
    let bytes = parse_hex_dump(section);
    let imported = CounterId { host: [b'b'; 16], generation: CounterId::IMPORTED_GENERATION };
    let expected = [
        Shard::new(CounterId { host: [b'a'; 16], generation: 2 }, TIMESTAMP, 42),
        Shard { id: imported, clock: 7, count: -5, timestamp: TIMESTAMP + 1 },
    ];
    assert_eq!(counter::shards(&bytes).unwrap().collect::<Vec<_>>(), expected);
    let mut encoded = Vec::new();
    for shard in expected {
        shard.encode(&mut encoded);
    }
    assert_eq!(encoded, bytes);
}

#[test]
fn mutation_example_matches_codec() {
    let bytes = parse_hex_dump(MUTATION_DOC);
    let mutation = MutationRef::parse(&bytes).unwrap();
    mutation.validate().unwrap();
    assert_eq!(mutation.keyspace(), KeyspaceId(3));
    let key = PartitionKeyRef { token: Token(-4_069_959_284_402_364_209), key: b"k1" };
    assert_eq!(mutation.key(), key);
    let updates: Vec<_> = mutation.tables().map(Result::unwrap).collect();
    assert_eq!(updates.len(), 1);
    let update = &updates[0];
    assert_eq!(update.table(), TableId(12));
    assert_eq!(update.partition_deletion(), Deletion::new(TIMESTAMP - 1, NOW));
    let mut static_row = RowBuilder::new();
    static_row.cell(Cell::live(ColumnId(9), TIMESTAMP, b"s"));
    assert_eq!(update.static_row(), Some(&static_row.finish().unwrap()[..]));
    let mut row = RowBuilder::new();
    row.liveness(Liveness::new(TIMESTAMP)).cell(Cell::live(ColumnId(4), TIMESTAMP, b"Ada"));
    let rows: Vec<_> = update.rows().map(Result::unwrap).collect();
    assert_eq!(rows.len(), 1);
    assert_eq!(rows[0].0, b"\x30\x80\x00\x00\x07\x80");
    assert_eq!(rows[0].1.bytes(), row.finish().unwrap());
    let ranges: Vec<_> = update.range_tombstones().map(Result::unwrap).collect();
    let deletion = Deletion::new(TIMESTAMP, NOW);
    assert_eq!(
        ranges,
        [(&b"\x30\x80\x00\x00\x09\x00"[..], &b"\x30\x80\x00\x00\x09\xff"[..], deletion)]
    );
    assert_eq!(example_mutation(KeyspaceId(3), 9), bytes);
}

/// Builds the partition of the mutation and page examples, whose range tombstone covers `deleted`.
fn example_mutation(keyspace: KeyspaceId, deleted: u8) -> Vec<u8> {
    let mut static_row = RowBuilder::new();
    static_row.cell(Cell::live(ColumnId(9), TIMESTAMP, b"s"));
    let mut row = RowBuilder::new();
    row.liveness(Liveness::new(TIMESTAMP)).cell(Cell::live(ColumnId(4), TIMESTAMP, b"Ada"));
    let key = PartitionKeyRef { token: Token(-4_069_959_284_402_364_209), key: b"k1" };
    let mut mutation = MutationBuilder::new(keyspace, key);
    let update = mutation.table(TableId(12));
    update.partition_deletion(Deletion::new(TIMESTAMP - 1, NOW));
    update.static_row(&static_row.finish().unwrap()).unwrap();
    update.row(b"\x30\x80\0\0\x07\x80", &row.finish().unwrap());
    let [start, end] = [0x00, 0xff].map(|bound| Slice::copy(&[0x30, 0x80, 0, 0, deleted, bound]));
    update.range_tombstone(&PositionRange { start, end }, Deletion::new(TIMESTAMP, NOW));
    mutation.finish().unwrap()
}

#[test]
fn page_example_matches_writer() {
    let mut db = TestDb::new(1, small_options(), &[(TableId(12), TableOptions::default())]);
    db.open().unwrap();
    db.write(&[&example_mutation(KEYSPACE, 5)]).unwrap();
    let all_partitions = Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
    let command = ReadCommand::new(TableId(12), all_partitions, NOW);
    let mut read = ReplicaRead::new(ReplicaCommand::new(command));
    let status = db.engine().read_replica(&mut read, &mut Budget::new(1000)).unwrap();
    assert!(matches!(status, helenus_storage::ReadStatus::Done));
    assert_eq!(read.page(), Some(&parse_hex_dump(PAGE_DOC)[..]));
    let digest = format!("`{:032x}`", helenus_storage::replica::digest(read.page().unwrap()));
    assert!(PAGE_DOC.contains(&digest), "{digest}");
}

#[test]
fn page_example_matches_decoder() {
    let all_partitions = Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
    let command = ReadCommand::new(TableId(12), all_partitions, NOW);
    let mut reader = PageReader::new(parse_hex_dump(PAGE_DOC), &command, None).unwrap();
    let mut static_row = RowBuilder::new();
    static_row.cell(Cell::live(ColumnId(9), TIMESTAMP, b"s"));
    let mut row = RowBuilder::new();
    row.liveness(Liveness::new(TIMESTAMP)).cell(Cell::live(ColumnId(4), TIMESTAMP, b"Ada"));
    let header = PartitionHeader {
        key: PartitionKeyRef { token: Token(-4_069_959_284_402_364_209), key: b"k1" }.to_key(),
        deletion: Deletion::new(TIMESTAMP - 1, NOW),
        static_row: Some(Slice::from(static_row.finish().unwrap())),
    };
    let to_slice = |position: &[u8]| Slice::copy(position);
    let expected = [
        PageItem::Partition(header),
        PageItem::Marker {
            position: to_slice(b"\x30\x80\0\0\x05\0"),
            open_deletion: Deletion::new(TIMESTAMP, NOW),
        },
        PageItem::Marker {
            position: to_slice(b"\x30\x80\0\0\x05\xff"),
            open_deletion: Deletion::NONE,
        },
        PageItem::Row {
            position: to_slice(b"\x30\x80\0\0\x07\x80"),
            row: Slice::from(row.finish().unwrap()),
        },
        PageItem::PartitionEnd(PartitionProgress::Complete),
        PageItem::End(PageEnd::Complete),
    ];
    for item in expected {
        assert_eq!(reader.next(&command).unwrap(), item);
    }
}

#[test]
fn command_example_matches_codec() {
    let command = ReplicaCommand::decode(&parse_hex_dump(READ_DOC), crate::filter::decode).unwrap();
    let token = Token(-4_069_959_284_402_364_209);
    let key = PartitionKeyRef { token, key: b"k1" }.to_key();
    let mut read = ReadCommand::new(TableId(12), Partitions::Single(key.clone()), NOW);
    read.columns = ColumnSet::new([ColumnId(4), ColumnId(9)]);
    read.tombstones_max = 100_000;
    let progress = PartitionProgress::UpTo(Slice::copy(b"\x30\x80\0\0\x07\x80\0"));
    let from = Some(PagingPosition { key, progress, partition_rows: 1 });
    let expected = ReplicaCommand {
        resume_from: from,
        rows_max: 101,
        bytes_max: 1 << 20,
        work_max: 50_000,
        ..ReplicaCommand::new(read)
    };
    assert_eq!(format!("{command:?}"), format!("{expected:?}"));
    let mut bytes = Vec::new();
    expected.encode(&mut bytes);
    assert_eq!(bytes, parse_hex_dump(READ_DOC));
}

#[test]
fn documented_limits_match_constants() {
    let maximum = helenus_storage::model::mutation::MAX_MUTATION_BYTES;
    assert!(MUTATION_DOC.contains(&format!("({maximum} bytes)")));
    assert!(PAGE_DOC.contains(&format!("({} bytes)", helenus_storage::replica::PAGE_BYTES_MAX)));
    assert!(MUTATION_DOC.contains(&format!("at most {}", helenus_storage::model::MAX_KEY_BYTES)));
}
