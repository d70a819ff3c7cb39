//! A scan by columns equals a scan by rows, and the model, across overwrites, deletions of every kind,
//! expiry and dropped columns. So do its tombstone counts, its replica pages and its digests.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::sync::Arc;
use std::time::Duration;

use helenus_platform::checksum::{crc32, crc32_salted};
use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::index::IndexedRow;
use helenus_storage::model::{
    ColumnDrop, ColumnId, DroppedColumns, Entry, PartitionBound, PartitionKey, RowRef, Slice,
    ValueOrder,
};
use helenus_storage::options::InjectedFault;
use helenus_storage::read::{
    BatchOptions, ColumnValues, IndexLookup, Ranking, RowBatch, RowFilter,
};
use helenus_storage::replica::{
    PagingPosition, ReconcileStatus, Reconciliation, ReplicaCommand, ReplicaRead,
};
use helenus_storage::sstable::{BlockCache, SsTable};
use helenus_storage::{
    BlockLayout, Budget, Cursor, Flow, Options, Partitions, ReadCommand, ReadStatus, Result,
    RowSelection, Sink, TableOptions,
};

use crate::behaviors::{TABLE, put};
use crate::collect::{Bytes, Paging, ResultPartition, ResultRow, read};
use crate::corruption::{full_scan, overwrite, read_file, sstables};
use crate::encode::{encode, expected, read_command};
use crate::harness::{KEYSPACE, TestDb, small_options};
use crate::model::Model;
use crate::model_test::env_or;
use crate::ops::{
    self, COLLECTION, COLUMNS, CellOp, Keys, ReadOp, STATIC_COLUMNS, Update, Value, WIDE, WriteOp,
};
use crate::sstable::corruption::regions;

const FILTERED: ColumnId = ColumnId(COLUMNS[0]);

const ONE_PAGE: Paging =
    Paging { page_size: usize::MAX, budget_units: u64::MAX, fresh_cursors: false };

type Rows = Vec<(PartitionKey, Vec<u8>, ResultRow)>;

fn value_of(row: &ResultRow, column: ColumnId) -> Option<&[u8]> {
    row.cells.iter().find(|cell| cell.0 == column.0).map(|cell| cell.3.0.as_slice())
}

/// Requires a value of at least this one. Null is below all values.
#[derive(Debug)]
struct AtLeast(Option<Vec<u8>>);

impl AtLeast {
    fn accepts(&self, value: Option<&[u8]>) -> bool {
        value >= self.0.as_deref()
    }

    fn apply(&self, partitions: Vec<ResultPartition>) -> Rows {
        let mut matches = Rows::new();
        for ResultPartition { key, rows, .. } in partitions {
            let rows = rows.into_iter().filter(|(_, row)| self.accepts(value_of(row, FILTERED)));
            matches.extend(rows.map(|(position, row)| (key.clone(), position, row)));
        }
        matches
    }
}

impl RowFilter for AtLeast {
    fn matches_partition(&self, _: IndexedRow<'_>) -> Result<bool> {
        Ok(true)
    }

    fn matches_row(&self, row: IndexedRow<'_>) -> Result<bool> {
        let mut entries = row.row.unwrap().entries();
        let value = entries.find_map(|entry| match entry.unwrap() {
            Entry::Cell(cell) if cell.column == FILTERED => Some(cell.value),
            _ => None,
        });
        Ok(self.accepts(value))
    }

    fn excludes(&self, columns: &dyn ColumnValues) -> Result<bool> {
        let Some(bounds) = columns.bounds(FILTERED)? else { return Ok(false) };
        Ok(bounds.in_order(ValueOrder::Unsigned).is_some_and(|(_, max)| !self.accepts(Some(max))))
    }

    fn select(&self, columns: &dyn ColumnValues, rows: &mut Vec<u32>) -> Result<bool> {
        let values = columns.values(FILTERED)?;
        rows.retain(|row| self.accepts(values.get(*row as usize)));
        Ok(true)
    }

    fn has_row_predicates(&self) -> bool {
        true
    }

    fn lookups(&self) -> &[IndexLookup] {
        &[]
    }

    fn ranking(&self) -> Option<&Ranking> {
        None
    }

    fn relax(&self) -> Option<Arc<dyn RowFilter>> {
        None
    }

    fn encode(&self, _: &mut Vec<u8>) {}
}

/// Collects the matching rows, and trusts the selection of each batch.
struct BatchCollector {
    filter: Arc<AtLeast>,
    options: BatchOptions,
    partition: Option<PartitionKey>,
    rows: Rows,
    rows_read: usize,
    /// The batches within a partition, and those of whole partitions.
    batches: [u64; 2],
    /// The read stops once it has read this many rows.
    rows_max: usize,
    /// The last row that was read, or only its partition if that has ended.
    last: Option<(PartitionKey, Option<Slice>)>,
}

impl BatchCollector {
    fn new(filter: &Arc<AtLeast>, takes_whole_partitions: bool) -> BatchCollector {
        let options = BatchOptions {
            filter: Some(filter.clone()),
            takes_whole_partitions,
            reads_to_end: true,
            tombstone_threshold: None,
        };
        let filter = filter.clone();
        BatchCollector {
            filter,
            options,
            partition: None,
            rows: Rows::new(),
            rows_read: 0,
            batches: [0; 2],
            rows_max: usize::MAX,
            last: None,
        }
    }

    fn flow_after(&mut self, key: PartitionKey, position: Option<&[u8]>) -> Flow {
        self.last = Some((key, position.map(Slice::copy)));
        if self.rows_read < self.rows_max {
            return Flow::Continue;
        }
        self.partition = None;
        Flow::Stop
    }
}

impl Sink for BatchCollector {
    fn partition(&mut self, key: &PartitionKey, _: Option<RowRef<'_>>) -> Flow {
        assert!(self.partition.replace(key.clone()).is_none());
        Flow::Continue
    }

    fn row(&mut self, position: &[u8], row: RowRef<'_>) -> Flow {
        self.rows_read += 1;
        let row = ResultRow::from_row(row);
        if self.filter.accepts(value_of(&row, FILTERED)) {
            self.rows.push((self.partition.clone().unwrap(), position.to_vec(), row));
        }
        self.flow_after(self.partition.clone().unwrap(), Some(position))
    }

    fn end_partition(&mut self) -> Flow {
        assert!(self.partition.take().is_some());
        Flow::Continue
    }

    fn batch_options(&self) -> Option<&BatchOptions> {
        Some(&self.options)
    }

    fn batch(&mut self, batch: &RowBatch<'_>) -> Flow {
        assert_eq!(batch.has_whole_partitions(), self.partition.is_none());
        self.batches[usize::from(batch.has_whole_partitions())] += 1;
        self.rows_read += batch.row_count();
        for index in batch.selected().iter().map(|index| *index as usize) {
            let row = ResultRow::from_row(batch.live_row(index, &mut Default::default()).unwrap());
            for column in COLUMNS.map(ColumnId) {
                assert_eq!(batch.values(column).unwrap().get(index), value_of(&row, column));
            }
            let key = batch.key(index).unwrap().to_key();
            self.rows.push((key, batch.position(index).unwrap().to_vec(), row));
        }
        let last = batch.last_row();
        let position = batch.position(last).ok().filter(|_| !batch.has_whole_partitions());
        // The scan then resumes on a new snapshot.
        if self.rows_max == usize::MAX
            && self.rows_read.is_multiple_of(7)
            && self.options.takes_whole_partitions
        {
            self.partition = None;
            return Flow::Stop;
        }
        self.flow_after(batch.key(last).unwrap().to_key(), position)
    }
}

/// Returns the tombstones that the scan has counted, or `None` if they exceeded its limit.
fn scan(db: &TestDb, command: &ReadCommand, sink: &mut dyn Sink, units: u64) -> Option<u64> {
    let mut cursor = Cursor::new(command);
    loop {
        match db.engine().read(command, &mut cursor, sink, &mut Budget::new(units)).unwrap() {
            ReadStatus::Done => return Some(cursor.tombstones()),
            ReadStatus::TombstoneLimit => return None,
            ReadStatus::NeedsBlocks(blocks) => db.engine().fetch(blocks, &mut cursor).unwrap(),
            ReadStatus::Yield | ReadStatus::Stopped => {}
        }
    }
}

fn read_page(db: &TestDb, command: &ReplicaCommand, units: u64) -> ReplicaRead {
    let mut read = ReplicaRead::new(command.clone());
    loop {
        match db.engine().read_replica(&mut read, &mut Budget::new(units)).unwrap() {
            ReadStatus::NeedsBlocks(blocks) => {
                db.engine().fetch_replica(blocks, &mut read).unwrap()
            }
            ReadStatus::Yield => {}
            _ => return read,
        }
    }
}

/// Returns the digest that a replica computes for a part of `command`.
fn replica_digest(
    db: &TestDb,
    command: &ReadCommand,
    [start, end]: [Option<PagingPosition>; 2],
    units: u64,
) -> u64 {
    let read = read_page(db, &ReplicaCommand::for_digest(command.clone(), start, end), units);
    u64::from_be_bytes(read.page().unwrap().try_into().unwrap())
}

/// Scans `local` in pieces, as the steps of an aggregate do, and has `remote` confirm each.
fn scan_with_digests(
    [local, remote]: [&TestDb; 2],
    command: &ReadCommand,
    sink: &mut BatchCollector,
    (piece_rows, units): (usize, u64),
) {
    let mut command = command.clone();
    loop {
        let (mut cursor, start) = match sink.last.take() {
            None => (Cursor::new(&command), None),
            Some((key, position)) => {
                let Partitions::Range { start, .. } = &mut command.partitions else {
                    unreachable!()
                };
                *start = PartitionBound::AtKey(key.clone());
                let start = PagingPosition::after_row(key.clone(), position.as_ref(), false, 0);
                (Cursor::resume(key, position), Some(start))
            }
        };
        cursor.enable_digest();
        sink.rows_max = sink.rows_read + piece_rows;
        let end = loop {
            match local.engine().read(&command, &mut cursor, sink, &mut Budget::new(units)).unwrap()
            {
                ReadStatus::NeedsBlocks(blocks) => {
                    local.engine().fetch(blocks, &mut cursor).unwrap()
                }
                ReadStatus::Yield => {}
                ReadStatus::Stopped => break Some(cursor.remainder(&command).1.unwrap()),
                _ => break None,
            }
        };
        let is_done = end.is_none();
        assert_eq!(cursor.digest(), Some(replica_digest(remote, &command, [start, end], units)));
        if is_done {
            return;
        }
    }
}

/// Returns a write of consecutive rows whose values are close to each other, like a bulk load.
fn regular_write(random: &SeededRandom, keys: u64) -> WriteOp {
    let ttl = if random.next_bool(0.2) { 1 + random.below(120) as u32 } else { 0 };
    let level = random.below(100) as u8;
    let cell = |column| {
        let bytes = Bytes(vec![level, random.below(256) as u8]);
        let value = match ttl {
            _ if random.next_bool(0.05) => Value::Tombstone,
            0 => Value::Live(bytes),
            ttl => Value::Expiring(bytes, ttl),
        };
        CellOp { column, path: None, value }
    };
    let liveness = random.next_bool(0.8).then_some(ttl);
    let row = |number: u64| {
        let prefix = vec![0x30, number as u8 / 8, 0, 0xCF, number as u8 % 8];
        Update::Row(
            prefix,
            liveness,
            COLUMNS.into_iter().filter(|_| random.next_bool(0.9)).map(cell).collect(),
        )
    };
    let first = random.below(20);
    let count = 1 + random.below(if keys > 20 { 3 } else { 20 });
    WriteOp {
        table: WIDE,
        updates: (first..first + count).map(row).collect(),
        ..ops::write(random, keys)
    }
}

/// Two engines with the same writes and the same files, one with rows and one with columns.
struct Twins {
    random: SeededRandom,
    model: Model,
    dbs: [TestDb; 2],
    /// Batches within a partition, of whole partitions and from pages, and skipped blocks.
    coverage: [u64; 4],
    /// Once a column has been dropped, the engine with rows takes the place of the model.
    drop: Option<ColumnDrop>,
}

fn table_options(drop: Option<ColumnDrop>) -> TableOptions {
    let dropped_columns = DroppedColumns::new(drop);
    TableOptions { gc_grace_seconds: 200, dropped_columns, ..TableOptions::default() }
}

impl Twins {
    fn new(seed: u64, injected_fault: Option<InjectedFault>) -> Twins {
        // The adaptive layout mixes both kinds of block, also within a file.
        let layout = if seed % 5 == 4 { BlockLayout::Adaptive } else { BlockLayout::Columns };
        let dbs = [BlockLayout::Rows, layout].map(|block_layout| {
            let options = Options {
                block_layout,
                injected_fault,
                block_bytes: [200, 1000, 16 << 10][seed as usize % 3],
                block_cache_bytes: [0, 1 << 20][seed as usize % 2],
                ..small_options()
            };
            let mut db = TestDb::new(seed, options, &[(WIDE, table_options(None))]);
            db.disk.set_cache_miss_probability((seed % 11) as f64 / 10.0);
            db.open().unwrap();
            db
        });
        Twins {
            random: SeededRandom::new(seed),
            model: Model::default(),
            dbs,
            coverage: [0; 4],
            drop: None,
        }
    }

    fn run(mut self) -> [u64; 4] {
        let keys = [2, 10, 200][self.random.below(3) as usize];
        let irregular_share = [0.02, 0.2, 0.7][self.random.below(3) as usize];
        let drops_column = self.random.next_bool(0.3);
        for _ in 0..400 {
            match self.random.below(100) {
                0..5 => self.rewrite(|db| db.flush().unwrap()),
                5..7 => self.rewrite(|db| db.compact().unwrap()),
                20 if drops_column => self.drop_or_add_column(),
                21 => {
                    let (rows, digest) = self.snapshot();
                    self.write(&ops::write(&self.random, keys));
                    let (new_rows, new_digest) = self.snapshot();
                    assert!(rows == new_rows || digest != new_digest, "the digest misses a row");
                }
                7..12 => {
                    let seconds = Duration::from_secs(self.random.below(60));
                    self.dbs.iter().for_each(|db| db.clock.advance(seconds));
                }
                12..20 => self.compare(keys),
                _ if self.random.next_bool(irregular_share) => {
                    self.write(&ops::write(&self.random, keys))
                }
                _ => self.write(&regular_write(&self.random, keys)),
            }
        }
        self.coverage[3] = self.dbs[1].engine().metrics().column_blocks_skipped.get();
        self.coverage
    }

    /// Returns the command for some columns of the whole table, with a filter that few rows match.
    fn scan_command(&self) -> ReadCommand {
        let op = ReadOp {
            table: WIDE,
            keys: Keys::Range(None, None),
            slices: None,
            columns: Some(vec![STATIC_COLUMNS[0], FILTERED.0, COLLECTION]),
            reversed: false,
            limit: u32::MAX,
            distinct: false,
            ..ops::read(&self.random, 1)
        };
        read_command(&op, &self.model, self.dbs[0].now())
    }

    /// Returns the rows of the table, and their digest in a scan whose filter few of them match.
    fn snapshot(&self) -> (Vec<ResultPartition>, u64) {
        let command = self.scan_command();
        let rows = read(self.dbs[0].engine(), &command, ONE_PAGE).unwrap();
        let selection = RowSelection::Filter(Arc::new(AtLeast(Some(vec![250]))));
        let command = ReadCommand { selection, ..command };
        (rows, replica_digest(&self.dbs[1], &command, [None, None], u64::MAX))
    }

    /// Moves data to other files, which must not change its digest.
    fn rewrite(&self, rewrite: impl Fn(&TestDb)) {
        let command = self.scan_command();
        let digest = || replica_digest(&self.dbs[1], &command, [None, None], u64::MAX);
        let before = digest();
        self.dbs.iter().for_each(rewrite);
        assert_eq!(digest(), before);
    }

    fn drop_or_add_column(&mut self) {
        self.drop = Some(match self.drop {
            Some(drop) if !drop.is_readded => ColumnDrop { is_readded: true, ..drop },
            drop => ColumnDrop {
                column: drop.map_or(ColumnId(3 + self.random.below(3) as u32), |drop| drop.column),
                timestamp: self.dbs[0].wall_micros(),
                is_readded: false,
            },
        });
        for db in &self.dbs {
            db.engine().alter_table(WIDE, table_options(self.drop)).unwrap();
        }
    }

    fn write(&mut self, write: &WriteOp) {
        if write.table == WIDE {
            let mutation =
                encode(&mut self.model, write, self.dbs[0].wall_micros(), self.dbs[0].now());
            for db in &self.dbs {
                db.write(&[&mutation]).unwrap();
            }
        }
    }

    fn compare(&mut self, keys: u64) {
        let random = &self.random;
        let drawn = ops::read(random, keys);
        let op = ReadOp {
            table: WIDE,
            keys: match drawn.keys {
                Keys::One(_) if random.next_bool(0.7) => Keys::Range(None, None),
                keys => keys,
            },
            slices: drawn.slices.filter(|_| random.next_bool(0.5)),
            columns: random
                .next_bool(0.8)
                .then(|| (1..7).filter(|_| random.next_bool(0.7)).collect()),
            reversed: false,
            limit: u32::MAX,
            distinct: false,
            ..drawn
        };
        let filter =
            Arc::new(AtLeast(random.next_bool(0.7).then(|| vec![random.below(100) as u8])));
        let now = self.dbs[0].now();
        let command = read_command(&op, &self.model, now);
        let all_rows = match self.drop {
            None => expected(&op, &self.model, now),
            Some(_) => read(self.dbs[0].engine(), &command, ONE_PAGE).unwrap(),
        };
        let row_count: usize = all_rows.iter().map(|partition| partition.rows.len()).sum();
        let matches = filter.apply(all_rows.clone());
        let filtered =
            ReadCommand { selection: RowSelection::Filter(filter.clone()), ..command.clone() };
        let ReadOp { page_size, budget_units, fresh_cursors, .. } = op;
        let [by_rows, by_columns] = &self.dbs;

        let paging = Paging { page_size, budget_units, fresh_cursors };
        assert_eq!(read(by_columns.engine(), &command, paging).unwrap(), all_rows);
        let found = filter.apply(read(by_columns.engine(), &filtered, paging).unwrap());
        assert_eq!(found, matches, "wrong rows");

        let mut sink = BatchCollector::new(&filter, true);
        scan(by_columns, &command, &mut sink, budget_units).unwrap();
        assert_eq!((&sink.rows, sink.rows_read), (&matches, row_count), "wrong rows");
        self.coverage[0] += sink.batches[0];
        self.coverage[1] += sink.batches[1];

        if let Keys::Range(..) = op.keys {
            let dbs =
                if random.next_bool(0.5) { [by_columns, by_rows] } else { [by_rows, by_columns] };
            let mut sink = BatchCollector::new(&filter, true);
            let piece_rows = 1 + random.below(1 + row_count as u64) as usize;
            scan_with_digests(dbs, &command, &mut sink, (piece_rows, budget_units));
            assert_eq!((&sink.rows, sink.rows_read), (&matches, row_count), "wrong rows");
        }

        // An injected fault must show in the rows, not only in the counts.
        if self.dbs[1].options.injected_fault.is_some() {
            return;
        }
        let limited = ReadCommand { tombstones_max: random.below(200), ..filtered.clone() };
        let mut ignore = |_: &[u8], _: RowRef<'_>| Flow::Continue;
        let tombstones = scan(by_rows, &limited, &mut ignore, budget_units);
        assert_eq!(scan(by_columns, &limited, &mut ignore, budget_units), tombstones);
        let mut sink = BatchCollector::new(&filter, false);
        assert_eq!(scan(by_columns, &limited, &mut sink, budget_units), tombstones);

        let rows_max = 1 + random.below(100);
        let mut page = ReplicaCommand { rows_max, ..ReplicaCommand::new(filtered) };
        while let Some(position) = self.equal_page(&page, budget_units).stopped_at() {
            page.resume_from = Some(position.clone());
        }
        let mut sink = BatchCollector::new(&filter, false);
        self.reconcile(&ReplicaCommand { rows_max, ..ReplicaCommand::new(command) }, &mut sink);
        assert_eq!((&sink.rows, sink.rows_read), (&matches, row_count));
        self.coverage[2] += sink.batches[0];
    }

    fn equal_page(&self, command: &ReplicaCommand, units: u64) -> ReplicaRead {
        let [by_rows, by_columns] = self.dbs.each_ref().map(|db| read_page(db, command, units));
        assert_eq!(by_columns.page().unwrap(), by_rows.page().unwrap());
        assert_eq!(by_columns.scanned(), by_rows.scanned());
        by_columns
    }

    /// Reads from both engines, as a coordinator does.
    fn reconcile(&self, command: &ReplicaCommand, sink: &mut dyn Sink) {
        let mut reconciliation =
            Reconciliation::new(command.read.clone(), None, KEYSPACE, 2, 1 << 20);
        while let ReconcileStatus::NeedsPages(requests) = reconciliation.run(sink).unwrap() {
            let page = self.equal_page(&requests[0].command(command), u64::MAX);
            reconciliation.add_page_for_all(&Slice::copy(page.page().unwrap())).unwrap();
        }
    }
}

#[test]
fn scan_by_columns_equals_scan_by_rows() {
    let mut coverage = [0; 4];
    for seed in 0..env_or("HELENUS_MODEL_RUNS", 30) {
        let result = std::panic::catch_unwind(|| Twins::new(seed, None).run());
        assert!(result.is_ok(), "seed {seed}");
        for (total, count) in coverage.iter_mut().zip(result.unwrap()) {
            *total += count;
        }
    }
    assert!(coverage.iter().all(|count| *count > 100), "{coverage:?}");
}

fn is_detected(fault: InjectedFault, message: &str) -> bool {
    (0..20).any(|seed| {
        let result = std::panic::catch_unwind(|| Twins::new(seed, Some(fault)).run());
        result.is_err_and(|panic| crate::model_test::panic_message(&*panic).contains(message))
    })
}

#[test]
fn skipped_block_that_shadows_an_older_row_is_detected() {
    assert!(is_detected(InjectedFault::SkipShadowingBlock, "wrong rows"));
}

#[test]
fn mask_that_ignores_a_deletion_is_detected() {
    assert!(is_detected(InjectedFault::IgnoreCoveringDeletion, "wrong rows"));
}

#[test]
fn digest_that_misses_a_row_outside_the_filter_is_detected() {
    assert!(is_detected(InjectedFault::DigestOnlyMatches, "the digest misses a row"));
}

/// Stops at the first column that it cannot decode, as the query layer does.
struct Decoder(BatchOptions);

impl Sink for Decoder {
    fn partition(&mut self, _: &PartitionKey, _: Option<RowRef<'_>>) -> Flow {
        Flow::Continue
    }

    fn row(&mut self, _: &[u8], _: RowRef<'_>) -> Flow {
        Flow::Continue
    }

    fn end_partition(&mut self) -> Flow {
        Flow::Continue
    }

    fn batch_options(&self) -> Option<&BatchOptions> {
        Some(&self.0)
    }

    fn batch(&mut self, batch: &RowBatch<'_>) -> Flow {
        if batch.values(ColumnId(1)).is_ok() { Flow::Continue } else { Flow::Stop }
    }
}

#[test]
fn malformed_column_that_only_the_sink_decodes_fails_the_read() {
    let options =
        Options { block_layout: BlockLayout::Columns, block_bytes: 16 << 10, ..small_options() };
    let mut db = TestDb::new(1, options, &[(TABLE, TableOptions::default())]);
    db.open().unwrap();
    for n in 0..20 {
        db.write(&[&put(0, n, 4, 10)]).unwrap();
    }
    db.flush().unwrap();

    // The first block ends with the number of outliers among the values. Give it a valid checksum.
    let path = &sstables(&db)[0];
    let id = SsTable::open(&db.disk, path, &BlockCache::new(0)).unwrap().id();
    let start = regions(&db.disk, path)[0].start;
    let mut bytes = read_file(&db.disk, path);
    let frame = &mut bytes[start as usize..];
    let end = 5 + u32::from_le_bytes(frame[1..5].try_into().unwrap()) as usize;
    frame[end - 1] = 0xff;
    let salt = crc32(&[&id.0[..], &start.to_be_bytes()].concat());
    let checksum = crc32_salted(salt, &frame[..end]);
    frame[end..end + 4].copy_from_slice(&checksum.to_le_bytes());
    overwrite(&db.disk, path, &bytes);

    let command = full_scan(&db);
    let sink = &mut Decoder(BatchOptions {
        filter: None,
        takes_whole_partitions: true,
        reads_to_end: true,
        tombstone_threshold: None,
    });
    let result =
        db.engine().read(&command, &mut Cursor::new(&command), sink, &mut Budget::new(u64::MAX));
    let error = result.unwrap_err();
    assert!(error.to_string().contains("of the decompressed block"), "{error}");
}
