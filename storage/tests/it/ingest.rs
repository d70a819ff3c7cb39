//! Export, ingest and import: validation, crashes, and races with other table operations.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use helenus_platform::disk::PowerLossOptions;
use helenus_storage::model::{
    Cell, ColumnDrop, ColumnId, Deletion, DroppedColumns, PartitionHeader, RowBuilder, TableId,
};
use helenus_storage::{
    Budget, ErrorKind, ExportMode, Ingest, IngestOutcome, JobKind, Result, ScanOptions, SpanBound,
    SpanSink, TableOptions, TableSpan,
};

use crate::behaviors::{TABLE, delete, mutation, partition_read_command, position, put, row_count};
use crate::collect::{Paging, read};
use crate::harness::{TestDb, key, small_options};

const OTHER_TABLE: TableId = TableId(2);

/// One call of a [`SpanSink`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Item {
    Partition(usize, PartitionHeader),
    Row(Vec<u8>, Vec<u8>),
    Marker(Vec<u8>, Deletion, Deletion),
    End,
}

#[derive(Default)]
struct Items(Vec<Item>);

impl SpanSink for Items {
    fn partition(&mut self, span: usize, header: &PartitionHeader) -> Result<()> {
        self.0.push(Item::Partition(span, header.clone()));
        Ok(())
    }

    fn row(&mut self, position: &[u8], row: &[u8]) -> Result<()> {
        self.0.push(Item::Row(position.to_vec(), row.to_vec()));
        Ok(())
    }

    fn marker(&mut self, position: &[u8], before: Deletion, after: Deletion) -> Result<()> {
        self.0.push(Item::Marker(position.to_vec(), before, after));
        Ok(())
    }

    fn end_partition(&mut self) -> Result<()> {
        self.0.push(Item::End);
        Ok(())
    }
}

/// Scans `spans` in steps of `units`.
pub(crate) fn scan(
    db: &TestDb,
    table: TableId,
    spans: &[TableSpan],
    options: ScanOptions,
    units: u64,
) -> Vec<Item> {
    let (mut scanner, mut items) =
        (db.engine().scan(table, spans, options).unwrap(), Items::default());
    while !scanner.step(&mut items, &mut Budget::new(units)).unwrap() {}
    items.0
}

pub(crate) fn content(db: &TestDb) -> Vec<Item> {
    scan(db, TABLE, &[TableSpan::ALL], ScanOptions::KEEP_ALL, 100)
}

/// Starts a file in `ingest`, and returns the exported bytes and the bound at which they end.
fn export(
    source: &TestDb,
    ingest: &mut Ingest,
    table: TableId,
    spans: &[TableSpan],
    file_bytes_max: u64,
) -> Result<(Vec<u8>, Option<SpanBound>)> {
    let id = ingest.begin_file()?;
    let mut export =
        source.engine().export(table, spans, ExportMode::Repair, id, file_bytes_max)?;
    let mut bytes = Vec::new();
    while !export.is_finished() {
        let (chunk, _) = export.next_chunk(300)?;
        assert!(chunk.len() <= 300);
        bytes.extend_from_slice(chunk);
    }
    Ok((bytes, export.resume_from().cloned()))
}

/// Stages all of `spans`, and returns the ingest and the bounds between its files.
fn stage(
    source: &TestDb,
    target: &TestDb,
    table: TableId,
    spans: &[TableSpan],
    file_bytes_max: u64,
) -> Result<(Ingest, Vec<SpanBound>)> {
    let mut ingest = target.engine().begin_ingest(table)?;
    let (mut spans, mut splits) = (spans.to_vec(), Vec::new());
    loop {
        let (bytes, resume_from) = export(source, &mut ingest, table, &spans, file_bytes_max)?;
        bytes.chunks(1000).try_for_each(|chunk| ingest.write(chunk))?;
        ingest.finish_file(&spans)?;
        let Some(bound) = resume_from else { return Ok((ingest, splits)) };
        assert!(bound > spans[0].start, "no progress at {bound:?}");
        spans = TableSpan::after(&spans, &bound);
        splits.push(bound);
    }
}

/// Copies `spans` in one commit, and returns the bounds between the files.
pub(crate) fn transfer(
    source: &TestDb,
    target: &TestDb,
    table: TableId,
    spans: &[TableSpan],
    file_bytes_max: u64,
) -> Result<Vec<SpanBound>> {
    let (ingest, splits) = stage(source, target, table, spans, file_bytes_max)?;
    assert_eq!(ingest.commit(0)?, IngestOutcome::Committed);
    Ok(splits)
}

fn stage_all(source: &TestDb, target: &TestDb) -> Ingest {
    stage(source, target, TABLE, &[TableSpan::ALL], 1000).unwrap().0
}

fn empty_db(seed: u64) -> TestDb {
    let options = TableOptions { gc_grace_seconds: 0, ..TableOptions::default() };
    let tables = [(TABLE, options.clone()), (OTHER_TABLE, options)];
    let mut db = TestDb::new(seed, small_options(), &tables);
    db.open().unwrap();
    db
}

/// Returns an engine with 10 partitions of 10 rows, half of them in an SSTable.
fn source_db() -> TestDb {
    let db = empty_db(100);
    for row in 0..10 {
        if row == 5 {
            db.flush().unwrap();
        }
        for partition in 0..10 {
            db.write(&[&put(partition, row, 20, 10)]).unwrap();
        }
    }
    db
}

fn sstable_paths(db: &TestDb) -> Vec<PathBuf> {
    let paths = db.files().into_iter().map(|(path, _)| path);
    paths.filter(|path| path.to_string_lossy().contains(".sst")).collect()
}

fn partition_span(n: u8) -> TableSpan {
    TableSpan::tokens(key(n).token, key(n).token)
}

#[test]
fn ingest_is_atomic_under_a_crash_at_any_io_op() {
    let source = source_db();
    let (mut empty_outcomes, expected) = (0, content(&source));
    for n in 1.. {
        let mut target = empty_db(n);
        target.disk.crash_at_io_op(target.disk.io_ops() + n);
        let result = transfer(&source, &target, TABLE, &[TableSpan::ALL], 1000);
        target.disk.power_loss(PowerLossOptions::ALL[(n % 4) as usize]);
        target.drop_engine();
        target.open().unwrap();
        let actual = content(&target);
        assert!(actual == expected || (actual.is_empty() && result.is_err()), "crash at {n}");
        assert_eq!(
            sstable_paths(&target).len(),
            target.engine().statistics().table_files(TABLE).len()
        );
        empty_outcomes += u32::from(actual.is_empty());
        if let Ok(splits) = result {
            assert!(!splits.is_empty() && empty_outcomes > 10, "{splits:?} {empty_outcomes}");
            break;
        }
    }
}

#[test]
fn ingest_does_not_hide_unflushed_writes_from_replay() {
    let (source, mut target) = (source_db(), empty_db(1));
    target.write(&[&put(0, 99, 5, 10)]).unwrap();
    transfer(&source, &target, TABLE, &[TableSpan::ALL], u64::MAX).unwrap();
    target.compact().unwrap();
    target.crash_and_reopen();
    let rows = read(target.engine(), &partition_read_command(&target, 0), Paging::NONE).unwrap();
    assert_eq!(row_count(&rows), 11);
}

#[test]
fn truncation_cleanup_drop_and_abandonment_discard_staged_files() {
    let (source, target) = (source_db(), empty_db(1));
    let ingest = stage_all(&source, &target);
    assert!(!sstable_paths(&target).is_empty() && content(&target).is_empty());
    drop(ingest);

    let ingest = stage_all(&source, &target);
    target.engine().truncate(TABLE, 5).unwrap();
    assert_eq!(ingest.commit(4).unwrap(), IngestOutcome::Truncated);

    let (ingest, _) = stage(&source, &target, TABLE, &[partition_span(2)], 1000).unwrap();
    target.engine().cleanup(TABLE, &[(key(2).token, key(2).token)]).unwrap();
    assert_eq!(ingest.commit(5).unwrap(), IngestOutcome::CleanedUp);
    assert!(sstable_paths(&target).is_empty() && content(&target).is_empty());

    let (ingest, _) = stage(&source, &target, TABLE, &[partition_span(2)], 1000).unwrap();
    target.engine().cleanup(TABLE, &[(key(4).token, key(4).token)]).unwrap();
    assert_eq!(ingest.commit(5).unwrap(), IngestOutcome::Committed);

    let ingest = stage_all(&source, &target);
    target.engine().drop_table(TABLE).unwrap();
    assert_eq!(ingest.commit(5).unwrap_err().kind(), ErrorKind::NotFound);
    assert!(sstable_paths(&target).is_empty());
}

#[test]
fn tombstone_is_not_purged_while_older_data_is_staged() {
    let (source, target) = (source_db(), empty_db(1));
    let ingest = stage_all(&source, &target);
    target.write(&[&delete(0, 3, 20, target.now())]).unwrap();
    target.flush().unwrap();
    target.clock.advance(Duration::from_secs(3600));
    target.run_jobs(JobKind::Compaction).unwrap();
    target.compact().unwrap();
    assert_eq!(ingest.commit(0).unwrap(), IngestOutcome::Committed);
    let rows = read(target.engine(), &partition_read_command(&target, 0), Paging::NONE).unwrap();
    assert_eq!(row_count(&rows), 9);
}

#[test]
fn corrupt_or_unrequested_files_are_rejected() {
    let (source, target) = (source_db(), empty_db(1));
    let receive = |table, accepted: &[TableSpan], alter: &dyn Fn(&mut Vec<u8>)| {
        let mut ingest = target.engine().begin_ingest(table).unwrap();
        let spans = [0, 2, 4].map(partition_span);
        let (mut bytes, _) = export(&source, &mut ingest, TABLE, &spans, u64::MAX).unwrap();
        alter(&mut bytes);
        ingest.write(&bytes).unwrap();
        ingest.finish_file(accepted).map(|()| bytes.len()).map_err(|error| error.kind())
    };
    let length = receive(TABLE, &[0, 2, 4].map(partition_span), &|_| {}).unwrap();
    for accepted in [[0, 2], [0, 4], [2, 4]] {
        assert_eq!(receive(TABLE, &accepted.map(partition_span), &|_| {}), Err(ErrorKind::Corrupt));
    }
    assert_eq!(receive(OTHER_TABLE, &[TableSpan::ALL], &|_| {}), Err(ErrorKind::Corrupt));
    for offset in (0..length).step_by(17) {
        assert!(
            receive(TABLE, &[TableSpan::ALL], &|bytes| bytes[offset] ^= 4).is_err(),
            "{offset}"
        );
        assert!(
            receive(TABLE, &[TableSpan::ALL], &|bytes| bytes.truncate(offset + 1)).is_err()
                || offset + 1 == length
        );
    }
    assert!(sstable_paths(&target).is_empty());
}

#[test]
fn corrupt_source_fails_the_export_and_is_reported() {
    let (mut source, target) = (source_db(), empty_db(1));
    source.disk.flip_bit(&sstable_paths(&source)[0], 8 * 200).unwrap();
    source.crash_and_reopen();
    assert!(source.engine().integrity().corrupt_sstables().is_empty());
    let error = transfer(&source, &target, TABLE, &[TableSpan::ALL], u64::MAX).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Corrupt);
    assert_eq!(source.engine().integrity().corrupt_sstables().len(), 1);
}

#[test]
fn scan_continues_across_flushes_and_compactions_and_fails_after_a_drop() {
    let source = source_db();
    let expected = content(&source);
    let start = || source.engine().scan(TABLE, &[TableSpan::ALL], ScanOptions::KEEP_ALL).unwrap();
    let (mut scanner, mut items) = (start(), Items::default());
    while !scanner.step(&mut items, &mut Budget::new(15)).unwrap() {
        source.flush().unwrap();
        source.compact().unwrap();
    }
    assert_eq!(items.0, expected);
    let mut scanner = start();
    source.engine().drop_table(TABLE).unwrap();
    let error = scanner.step(&mut items, &mut Budget::new(15)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound);
}

#[test]
fn export_reports_the_log_position_of_unsynced_writes() {
    let (source, target) = (source_db(), empty_db(1));
    let _ = source.engine().write_deferred(&[&put(3, 99, 5, 10)]).unwrap();
    let id = target.engine().begin_ingest(TABLE).unwrap().begin_file().unwrap();
    let mut export =
        source.engine().export(TABLE, &[TableSpan::ALL], ExportMode::Repair, id, u64::MAX).unwrap();
    while !export.is_finished() {
        export.next_chunk(1000).unwrap();
    }
    assert!(export.newest_log_position() > source.engine().commit_log().durable_position());
}

#[test]
fn import_renumbers_columns_and_keeps_only_its_spans() {
    let write = |db: &TestDb, table, partition, cells: &[(u32, i64, &[u8])]| {
        let mut row = RowBuilder::new();
        for (column, timestamp, value) in cells {
            row.cell(Cell::live(ColumnId(*column), *timestamp, value));
        }
        let row = row.finish().unwrap();
        let mutation = mutation(partition, |mutation| {
            mutation.table(table).static_row(&row).unwrap().row(&position(0), &row);
        });
        db.write(&[&mutation]).unwrap();
    };
    let (db, expected) = (empty_db(1), empty_db(2));
    write(
        &db,
        OTHER_TABLE,
        0,
        &[(1, 10, b"a"), (2, 11, b"b"), (3, 12, b"unmapped"), (4, 5, b"old")],
    );
    write(&db, OTHER_TABLE, 1, &[(3, 10, b"unmapped")]);
    write(&db, OTHER_TABLE, 2, &[(1, 10, b"outside")]);
    write(&expected, TABLE, 0, &[(7, 11, b"b"), (8, 10, b"a")]);
    db.flush().unwrap();
    let path = sstable_paths(&db).remove(0);
    let columns = BTreeMap::from([(1, 8), (2, 7), (4, 4)].map(|(a, b)| (ColumnId(a), ColumnId(b))));
    let dropped =
        DroppedColumns::new([ColumnDrop { column: ColumnId(4), timestamp: 5, is_readded: true }]);
    let mut ingest = db.engine().begin_ingest(TABLE).unwrap();
    assert!(ingest.import(&path, &[partition_span(0)], &columns, &dropped).unwrap() > 0);
    assert_eq!(ingest.import(&path, &[partition_span(8)], &columns, &dropped).unwrap(), 0);
    assert_eq!(ingest.commit(0).unwrap(), IngestOutcome::Committed);
    assert_eq!((content(&db), sstable_paths(&db).len()), (content(&expected), 2));
}
