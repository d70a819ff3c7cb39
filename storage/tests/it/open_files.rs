//! Tables with more files than descriptors.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use helenus_platform::disk::{Disk, DiskLock, Entry, FaultyDisk, File, LockError};
use helenus_platform::encryption::KeyringDisk;
use helenus_platform::murmur3;
use helenus_storage::model::{
    Liveness, MutationBuilder, PartitionBound, PartitionKey, RowBuilder, Slice, Token,
};
use helenus_storage::read::{Cursor, IndexLookup, ReadStatus};
use helenus_storage::{
    Budget, CompactionOptions, Engine, Error, ErrorKind, JobKind, JobStep, Options, Partitions,
    ReadCommand, Result, SalvageMode, TableOptions,
};
use parking_lot::Mutex;

use crate::behaviors::{TABLE, partition_read_command, position, put, row_count};
use crate::collect::{Collector, Paging, read};
use crate::encryption::keyring;
use crate::filter::{Target, TestFilter};
use crate::harness::{KEYSPACE, TestDb, small_options};
use crate::legacy;

const FILES: u8 = 20;
const LIMIT: usize = 4;
const VALUE: Target = Target::Clustering;

/// Records each descriptor with which an SSTable or index file was opened for reading.
struct CountingDisk {
    disk: FaultyDisk,
    opened: Mutex<Vec<Weak<dyn File>>>,
}

impl CountingDisk {
    fn open_count(&self) -> usize {
        self.opened.lock().iter().filter(|file| file.strong_count() > 0).count()
    }
}

impl Disk for CountingDisk {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.disk.create(path)
    }
    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let file = self.disk.open(path)?;
        if path.extension().is_some_and(|e| e == "sst") || is_obsolete(path) {
            self.opened.lock().push(Arc::downgrade(&file));
            assert!(self.open_count() <= LIMIT);
        }
        Ok(file)
    }
    fn open_write(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.disk.open_write(path)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(from, to)
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.disk.remove(path)
    }
    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.disk.exists(path)
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<Entry>> {
        self.disk.list(dir)
    }
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.disk.create_dir_all(dir)
    }
    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.disk.remove_dir_all(dir)
    }
    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.hard_link(from, to)
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.disk.sync_dir(dir)
    }
    fn lock(&self, path: &Path, owner: &str) -> Result<Box<dyn DiskLock>, LockError> {
        self.disk.lock(path, owner)
    }
    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        self.disk.free_bytes(path)
    }
}

fn is_obsolete(path: &Path) -> bool {
    path.starts_with("/data/engine/obsolete")
}

fn obsolete_count(db: &TestDb) -> usize {
    db.files().iter().filter(|(path, _)| is_obsolete(path)).count()
}

fn new_db() -> TestDb {
    let options = Options { open_files_max: LIMIT, block_cache_bytes: 0, ..small_options() };
    let compaction = CompactionOptions { enabled: false, ..CompactionOptions::default() };
    TestDb::new(1, options, &[(TABLE, TableOptions { compaction, ..TableOptions::default() })])
}

/// Opens the engine on a disk that panics if the limit is exceeded.
fn open(db: &mut TestDb) -> Arc<CountingDisk> {
    let counting = Arc::new(CountingDisk { disk: db.disk.for_process(), opened: Mutex::default() });
    let mut disk: Arc<dyn Disk> = counting.clone();
    if let Some(keyring) = db.keyring.clone() {
        disk = Arc::new(KeyringDisk { disk, keyring });
    }
    let engine =
        Engine::open(db.options.clone(), disk, db.clock.clone(), db.random.clone(), &db.tables);
    db.engine = Some(engine.unwrap());
    counting
}

/// Writes one row of partition 0 to each file.
fn load(db: &TestDb) {
    for row in 0..FILES {
        db.write(&[&put(0, row.into(), 5, 10)]).unwrap();
        db.flush().unwrap();
    }
}

fn loaded_db() -> TestDb {
    let mut db = new_db();
    open(&mut db);
    load(&db);
    db
}

fn count_rows(db: &TestDb, command: &ReadCommand) -> Result<usize> {
    let mut sink = Collector::default();
    sink.begin_page(usize::MAX);
    let _ = db.engine().read_blocking(command, &mut Cursor::new(command), &mut sink)?;
    Ok(row_count(&sink.partitions))
}

fn rows(db: &TestDb) -> Result<usize> {
    count_rows(db, &partition_read_command(db, 0))
}

fn sstable_path(db: &TestDb, number: usize) -> PathBuf {
    let (name, _) = db.engine().statistics().table_files(TABLE).swap_remove(number);
    db.options.dir.join("tables/00000001").join(name)
}

/// Starts a read, which then holds the files, and waits for one that is closed.
fn suspend_read(db: &TestDb, command: &ReadCommand) -> (Cursor, Collector) {
    let mut cursor = Cursor::new(command);
    let mut sink = Collector::default();
    sink.begin_page(usize::MAX);
    let status = db.engine().read(command, &mut cursor, &mut sink, &mut Budget::new(1 << 20));
    assert!(matches!(status.unwrap(), ReadStatus::NeedsBlocks(_)));
    (cursor, sink)
}

#[test]
fn reads_and_compaction_stay_within_the_limit() {
    let mut db = loaded_db();
    db.close().unwrap();
    let disk = open(&mut db);
    let opens = disk.opened.lock().len();
    drop(suspend_read(&db, &partition_read_command(&db, 0)));
    assert_eq!(disk.opened.lock().len(), opens, "a request thread opened a file");
    assert_eq!(rows(&db).unwrap(), usize::from(FILES));
    db.compact().unwrap();
    assert_eq!(rows(&db).unwrap(), usize::from(FILES));
    assert_eq!((disk.open_count(), obsolete_count(&db)), (1, 0));
    let opens = disk.opened.lock().len();
    assert_eq!(rows(&db).unwrap(), usize::from(FILES));
    assert_eq!(disk.opened.lock().len(), opens);
}

#[test]
fn running_read_outlives_the_removal_of_its_files() {
    let removals: [fn(&TestDb) -> Result<()>; 2] =
        [TestDb::compact, |db| db.engine().truncate(TABLE, 1)];
    for remove in removals {
        let db = loaded_db();
        let command = partition_read_command(&db, 0);
        let (mut cursor, mut sink) = suspend_read(&db, &command);
        remove(&db).unwrap();
        db.run_jobs(JobKind::Compaction).unwrap();
        assert_eq!(obsolete_count(&db), usize::from(FILES) - LIMIT / 2);
        let _ = db.engine().read_blocking(&command, &mut cursor, &mut sink).unwrap();
        assert_eq!(row_count(&sink.partitions), usize::from(FILES));
        let io_ops = db.disk.io_ops();
        drop(cursor);
        assert_eq!(db.disk.io_ops(), io_ops, "a request thread deleted a file");
        db.run_jobs(JobKind::Compaction).unwrap();
        assert_eq!(obsolete_count(&db), 0);
    }
}

#[test]
fn obsolete_files_of_a_closed_engine_are_deleted_by_the_next() {
    let mut db = loaded_db();
    let reader = suspend_read(&db, &partition_read_command(&db, 0));
    db.engine().drop_table(TABLE).unwrap();
    db.close().unwrap();
    drop(reader);
    assert!(obsolete_count(&db) > 0);
    db.tables.clear();
    open(&mut db);
    assert_eq!(obsolete_count(&db), 0);
}

#[test]
fn missing_or_replaced_file_is_corrupt() {
    for is_replaced in [false, true] {
        let db = loaded_db();
        let path = sstable_path(&db, 0);
        db.disk.remove(&path).unwrap();
        if is_replaced {
            db.disk.hard_link(&sstable_path(&db, 1), &path).unwrap();
        }
        assert_eq!(rows(&db).unwrap_err().kind(), ErrorKind::Corrupt);
        assert_eq!(db.engine().integrity().corrupt_sstables()[0].path, path);
        let name = path.to_str().unwrap();
        let mut quarantine =
            db.engine().integrity().begin_quarantine(name, SalvageMode::SkipCorrupt).unwrap();
        while quarantine.step().unwrap() {}
        let report = quarantine.commit(&[], i64::MIN).unwrap();
        assert!(report.rows_lost == Some(1) && !report.lost.is_empty());
        assert_eq!(rows(&db).unwrap(), usize::from(FILES) - 1);
    }
}

#[test]
fn truncated_and_missing_files_of_a_large_table_are_corrupt() {
    let mut db = new_db();
    open(&mut db);
    for row in 0..1030 {
        db.write(&[&put(0, row, 5, 10)]).unwrap();
        db.flush().unwrap();
    }
    let (truncated, missing) = (sstable_path(&db, 0), sstable_path(&db, 1));
    let elsewhere = Path::new("/data/elsewhere");
    db.close().unwrap();
    db.disk.open_write(&truncated).unwrap().set_len(100).unwrap();
    db.disk.rename(&missing, elsewhere).unwrap();
    let corrupt_paths = |db: &TestDb| -> Vec<PathBuf> {
        db.engine().integrity().corrupt_sstables().into_iter().map(|file| file.path).collect()
    };
    open(&mut db);
    assert_eq!(corrupt_paths(&db), std::slice::from_ref(&missing));
    db.close().unwrap();
    db.disk.rename(elsewhere, &missing).unwrap();
    open(&mut db);
    assert_eq!(rows(&db).unwrap_err().kind(), ErrorKind::Corrupt);
    assert_eq!(corrupt_paths(&db), [truncated]);
}

#[test]
fn closed_file_with_a_corrupt_footer_is_salvaged_whole() {
    let db = loaded_db();
    let (_, bytes) = db.engine().statistics().table_files(TABLE).swap_remove(0);
    let path = sstable_path(&db, 0);
    db.disk.flip_bit(&path, (bytes - 30) * 8).unwrap();
    assert_eq!(rows(&db).unwrap_err().kind(), ErrorKind::Corrupt);
    let name = path.to_str().unwrap();
    let mut quarantine =
        db.engine().integrity().begin_quarantine(name, SalvageMode::SkipCorrupt).unwrap();
    while quarantine.step().unwrap() {}
    assert_eq!(quarantine.commit(&[], i64::MIN).unwrap().rows_lost, Some(0));
    assert_eq!(rows(&db).unwrap(), usize::from(FILES));
}

/// Restarts with one file resized, and returns how many rows its salvage loses.
fn rows_lost_by_resizing(new_length: fn(u64) -> u64) -> Option<u64> {
    let mut db = loaded_db();
    let (_, bytes) = db.engine().statistics().table_files(TABLE).swap_remove(0);
    let path = sstable_path(&db, 0);
    db.close().unwrap();
    db.disk.open_write(&path).unwrap().set_len(new_length(bytes)).unwrap();
    open(&mut db);
    assert!(db.engine().integrity().corrupt_sstables().iter().map(|file| &file.path).eq([&path]));
    let name = path.to_str().unwrap();
    let mut quarantine =
        db.engine().integrity().begin_quarantine(name, SalvageMode::SkipCorrupt).unwrap();
    while quarantine.step().unwrap() {}
    let report = quarantine.commit(&[], i64::MIN).unwrap();
    assert_eq!(report.lost.is_empty(), report.rows_salvaged == 1);
    assert_eq!(rows(&db).unwrap() as u64, u64::from(FILES) - 1 + report.rows_salvaged);
    report.rows_lost
}

#[test]
fn file_of_the_wrong_length_is_salvaged_after_a_restart() {
    assert_eq!(rows_lost_by_resizing(|bytes| bytes - 1), Some(0));
    assert_eq!(rows_lost_by_resizing(|bytes| bytes - 100), Some(0));
    assert_eq!(rows_lost_by_resizing(|bytes| bytes + 4096), Some(0));
    // Without the index. That is no I/O error, for which a salvage would wait.
    assert_eq!(rows_lost_by_resizing(|_| 100), Some(1));
    assert_eq!(rows_lost_by_resizing(|_| 0), Some(1));
}

#[test]
fn file_of_a_missing_directory_is_not_given_up() {
    let db = loaded_db();
    let path = sstable_path(&db, 0);
    db.disk.remove_dir_all(path.parent().unwrap()).unwrap();
    let name = path.to_str().unwrap();
    let mut quarantine =
        db.engine().integrity().begin_quarantine(name, SalvageMode::SkipCorrupt).unwrap();
    assert!(quarantine.step().unwrap_err().to_string().contains("volume is mounted"));
}

#[test]
fn file_that_returns_after_its_quarantine_is_not_deleted() {
    let mut db = loaded_db();
    let path = sstable_path(&db, 0);
    let elsewhere = Path::new("/data/elsewhere");
    db.disk.rename(&path, elsewhere).unwrap();
    let name = path.to_str().unwrap();
    let mut quarantine =
        db.engine().integrity().begin_quarantine(name, SalvageMode::SkipCorrupt).unwrap();
    while quarantine.step().unwrap() {}
    quarantine.commit(&[], i64::MIN).unwrap();
    db.disk.rename(elsewhere, &path).unwrap();
    db.close().unwrap();
    open(&mut db);
    assert!(db.disk.exists(&path).unwrap());
}

#[test]
fn verification_waits_for_a_descriptor() {
    let db = loaded_db();
    db.engine().integrity().verify(TABLE).unwrap();
    db.disk.set_descriptors_exhausted(true);
    let mut job = db.engine().next_job(JobKind::Verification).unwrap();
    let mut steps = std::iter::repeat_with(|| job.step(&mut Budget::new(1 << 20)).unwrap());
    assert!(matches!(steps.find(|step| *step != JobStep::Again), Some(JobStep::WaitUntil(_))));
    db.disk.set_descriptors_exhausted(false);
    assert_eq!(steps.find(|step| *step != JobStep::Again), Some(JobStep::Done));
    assert!(db.engine().integrity().corrupt_sstables().is_empty());
}

#[test]
fn shortage_of_descriptors_is_not_corruption() {
    let mut db = new_db();
    db.tables[0].2.indexes = vec![VALUE.index()];
    let disk = open(&mut db);
    load(&db);
    let search = value_search(&db);
    let file = sstable_path(&db, 0);
    db.disk.set_descriptors_exhausted(true);
    assert_eq!(rows(&db).unwrap_err().kind(), ErrorKind::TooManyOpenFiles);
    assert_eq!(disk.open_count(), 0, "the cache kept its descriptors");
    assert_eq!(count_rows(&db, &search).unwrap_err().kind(), ErrorKind::TooManyOpenFiles);
    assert_eq!(db.compact().unwrap_err().kind(), ErrorKind::TooManyOpenFiles);
    let name = file.to_str().unwrap();
    let mut quarantine =
        db.engine().integrity().begin_quarantine(name, SalvageMode::Discard).unwrap();
    assert_eq!(quarantine.step().unwrap_err().kind(), ErrorKind::TooManyOpenFiles);
    db.disk.set_descriptors_exhausted(false);
    while quarantine.step().unwrap() {}
    assert!(quarantine.is_intact() && db.engine().integrity().corrupt_sstables().is_empty());
    assert!(db.engine().index_status(TABLE, VALUE.id()).unwrap().is_built());
    assert_eq!(rows(&db).unwrap(), usize::from(FILES));
}

/// Returns a search for the value that every row has.
fn value_search(db: &TestDb) -> ReadCommand {
    let lookup = IndexLookup::range(VALUE.id(), vec![0], Some(vec![255]));
    let all = Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
    TestFilter::default().and(VALUE, lookup).restrict(ReadCommand::new(TABLE, all, db.now()))
}

#[test]
fn running_search_keeps_the_index_files_that_are_rebuilt() {
    let mut db = new_db();
    db.tables[0].2.indexes = vec![VALUE.index()];
    db.open().unwrap();
    load(&db);
    let search = value_search(&db);
    let (mut cursor, mut sink) = suspend_read(&db, &search);
    let indexes = vec![VALUE.index(), Target::Column(3).index()];
    db.engine().alter_table(TABLE, TableOptions { indexes, ..db.tables[0].2.clone() }).unwrap();
    db.run_jobs(JobKind::IndexBuild).unwrap();
    let _ = db.engine().read_blocking(&search, &mut cursor, &mut sink).unwrap();
    assert_eq!(row_count(&sink.partitions), usize::from(FILES));
    assert_eq!(db.engine().metrics().index_sstables_scanned.get(), 0);
    assert_eq!(row_count(&read(db.engine(), &search, Paging::NONE).unwrap()), usize::from(FILES));
}

fn opens_at_restart(db: &mut TestDb) -> usize {
    db.close().unwrap();
    let disk = open(db);
    disk.opened.lock().len()
}

#[test]
fn restart_opens_only_files_without_properties_in_the_manifest() {
    let mut db = new_db();
    // The files of `loaded_db`.
    legacy::install(&mut db, legacy::OPEN_FILES);
    assert_eq!(open(&mut db).opened.lock().len(), usize::from(FILES));
    assert_eq!(opens_at_restart(&mut db), 0);
    db.write(&[&put(0, FILES.into(), 5, 10)]).unwrap();
    db.flush().unwrap();
    db.write(&[&put(0, u32::from(FILES) + 1, 5, 10)]).unwrap();
    db.flush().unwrap();
    db.disk.crash_process();
    assert_eq!(open(&mut db).opened.lock().len(), 0);
    assert_eq!(opens_at_restart(&mut db), 0);
    assert_eq!(rows(&db).unwrap(), usize::from(FILES) + 2);
}

#[test]
fn restart_reports_missing_and_truncated_files_despite_their_properties() {
    let mut db = loaded_db();
    let paths = [sstable_path(&db, 0), sstable_path(&db, 1)];
    db.disk.remove(&paths[0]).unwrap();
    db.disk.open_write(&paths[1]).unwrap().set_len(100).unwrap();
    assert_eq!(opens_at_restart(&mut db), 1);
    assert!(db.engine().integrity().corrupt_sstables().iter().map(|file| &file.path).eq(&paths));
    assert_eq!(rows(&db).unwrap_err().kind(), ErrorKind::Corrupt);
}

#[test]
fn properties_of_encrypted_files_need_their_key() {
    const KEY: &[u8] = b"a key that must not reach the disk";
    for is_encrypted in [false, true] {
        let mut db = new_db();
        db.keyring = is_encrypted.then(|| keyring(1));
        open(&mut db);
        db.write(&[&put_in_partition(KEY)]).unwrap();
        load(&db);
        assert_eq!(opens_at_restart(&mut db), 0);
        assert_eq!(rows(&db).unwrap(), usize::from(FILES));
        let is_manifest = |path: &PathBuf| path.to_str().unwrap().contains("manifest-");
        let path = db.files().into_iter().map(|(path, _)| path).find(is_manifest).unwrap();
        let manifest = db.disk.read_file(&path, u64::MAX).unwrap();
        assert_eq!(manifest.windows(KEY.len()).any(|bytes| bytes == KEY), !is_encrypted);
        db.close().unwrap();
        db.keyring = Some(keyring(2));
        let error = db.open().err();
        assert_eq!(error.as_ref().map(Error::kind), is_encrypted.then_some(ErrorKind::MissingKey));
        assert!(error.is_none_or(|error| error.to_string().contains(".sst")));
    }
}

fn put_in_partition(key: &[u8]) -> Vec<u8> {
    let key = PartitionKey { token: Token(murmur3::token(key)), key: Slice::copy(key) };
    let mut row = RowBuilder::new();
    row.liveness(Liveness::new(10));
    let row = row.finish().unwrap();
    let mut mutation = MutationBuilder::new(KEYSPACE, key.as_ref());
    mutation.table(TABLE).row(&position(0), &row);
    mutation.finish().unwrap()
}
