//! A deterministic workload for crash tests: two-table records, deletions, truncations, flushes and
//! compactions interleaved with writes, snapshots and restarts.
//!
//! After a crash, the tables must match some prefix of the script that includes every acknowledged
//! event, and each record must be applied to both tables or neither.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use helenus_platform::disk::{Disk, FaultyDisk};
use helenus_storage::model::{
    Cell, ColumnId, Deletion, Liveness, LogPosition, MutationBuilder, PartitionBound, RowBuilder,
    TableId,
};
use helenus_storage::options::InjectedFault;
use helenus_storage::{
    Budget, Durability, Error, JobKind, JobStep, Options, Partitions, ReadCommand, Result,
    SnapshotFile, TableOptions, WriteOutcome,
};

use crate::collect::{Paging, read};
use crate::harness::{KEYSPACE, TestDb, key, small_options};

/// The table that the script truncates.
pub(crate) const FIRST_TABLE: TableId = TableId(1);
/// The table that is never truncated.
pub(crate) const SECOND_TABLE: TableId = TableId(2);
/// First id of the temporary tables that the script creates and drops.
const FIRST_TEMPORARY_TABLE: TableId = TableId(3);

const GRACE_SECONDS: i64 = 100;
/// A row that the script never writes.
const PROBE_ROW: u32 = 0xff00;

/// An operation issued by the script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    Put(u32),
    Delete(u32),
    TruncateFirst,
}

/// State of a script run.
pub(crate) struct Script {
    pub(crate) db: TestDb,
    events: Vec<(Event, Option<LogPosition>)>,
    /// Number of leading events that must survive a crash.
    guaranteed_events: usize,
    /// Whether only synced records are guaranteed, as after a power loss.
    requires_durable: bool,
    next_row: u32,
    /// Number of rounds after the fixed prologue.
    rounds: u32,
    /// The latest complete snapshot, and the number of events that precede it.
    snapshot: Option<(Vec<SnapshotFile>, usize)>,
}

/// Row numbers present in each of the two tables.
type Rows = (BTreeSet<u32>, BTreeSet<u32>);

impl Script {
    pub(crate) fn new(
        seed: u64,
        durability: Durability,
        loses_power: bool,
        rounds: u32,
        fault: Option<InjectedFault>,
    ) -> Script {
        let options = Options {
            durability,
            segment_bytes: 2 << 10,
            memtable_shards: 1,
            open_files_max: 2,
            injected_fault: fault,
            ..small_options()
        };
        let table = TableOptions { gc_grace_seconds: GRACE_SECONDS, ..TableOptions::default() };
        let db = TestDb::new(seed, options, &[(FIRST_TABLE, table.clone()), (SECOND_TABLE, table)]);
        let requires_durable = loses_power || durability.acknowledges_after_sync();
        let (events, snapshot) = (Vec::new(), None);
        Script { db, events, guaranteed_events: 0, requires_durable, next_row: 0, rounds, snapshot }
    }

    pub(crate) fn disk(&self) -> &FaultyDisk {
        &self.db.disk
    }

    /// Runs the script to its end or first error.
    pub(crate) fn run(&mut self) -> Result<()> {
        self.db.open()?;
        self.put_rows(12)?;
        self.run_jobs(JobKind::Flush, 3)?;
        self.put_rows(8)?;
        self.delete_rows(4)?;
        self.run_jobs(JobKind::Flush, 2)?;
        self.db.engine().compactions().compact(FIRST_TABLE)?;
        self.db.engine().compactions().compact(SECOND_TABLE)?;
        self.run_jobs(JobKind::Compaction, 4)?;
        self.create_and_drop_table()?;
        self.truncate()?;
        self.put_rows(6)?;
        self.run_jobs(JobKind::Flush, 1)?;
        self.put_rows(3)?;
        self.db.clock.advance(Duration::from_secs(1000));
        self.run_jobs(JobKind::Flush, 0)?;
        self.db.engine().compactions().compact(SECOND_TABLE)?;
        self.run_jobs(JobKind::Compaction, 0)?;
        self.db.close()?;
        self.db.open()?;
        self.delete_rows(2)?;
        self.put_rows(5)?;
        self.snapshot()?;
        (0..self.rounds).try_for_each(|round| self.round(round))
    }

    /// Runs writes and a flush, followed by one of the other operations.
    fn round(&mut self, round: u32) -> Result<()> {
        self.put_rows(7)?;
        self.run_jobs(JobKind::Flush, 2)?;
        self.delete_rows(3)?;
        match round % 6 {
            0 => self.compact(FIRST_TABLE),
            3 => self.compact(SECOND_TABLE),
            1 => self.snapshot(),
            2 => self.kill(),
            4 => {
                self.create_and_drop_table()?;
                self.truncate()
            }
            _ => {
                self.db.close()?;
                self.db.open()
            }
        }
    }

    /// Compacts `table` after the grace period has passed.
    fn compact(&mut self, table: TableId) -> Result<()> {
        self.db.clock.advance(Duration::from_secs(1000));
        self.db.engine().compactions().compact(table)?;
        self.run_jobs(JobKind::Compaction, 3)
    }

    /// Kills and restarts the process with unflushed writes.
    fn kill(&mut self) -> Result<()> {
        self.put_rows(2)?;
        if self.disk().is_powered_off() {
            return Err(Error::invalid("the disk is powered off"));
        }
        self.disk().crash_process();
        self.db.drop_engine();
        self.db.open()
    }

    /// Takes a snapshot concurrently with writes.
    fn snapshot(&mut self) -> Result<()> {
        let dir = format!("/snapshots/{}", self.events.len());
        let io_error = |error| Error::io("creating a snapshot directory", Path::new(&dir), error);
        let targets = [FIRST_TABLE, SECOND_TABLE]
            .map(|table| (table, Path::new(&dir).join(table.0.to_string())));
        for (_, target) in &targets {
            self.disk().create_dir_all(target).map_err(io_error)?;
            let mut ancestors = target.ancestors().skip(1);
            ancestors.try_for_each(|dir| self.disk().sync_dir(dir)).map_err(io_error)?;
        }
        let event_count = self.events.len();
        let snapshot = self.db.engine().begin_snapshot(&targets)?;
        self.run_jobs(JobKind::Flush, 1)?;
        let files =
            snapshot.poll().unwrap_or_else(|| Err(Error::invalid("the snapshot did not complete")));
        self.snapshot = Some((files?, event_count));
        Ok(())
    }

    /// Writes `count` rows, syncing the log after every third and at the end.
    fn put_rows(&mut self, count: u32) -> Result<()> {
        for n in 0..count {
            let number = self.next_row;
            self.next_row += 1;
            self.write(Event::Put(number))?;
            if n % 3 == 2 {
                self.sync()?;
            }
        }
        self.sync()
    }

    fn delete_rows(&mut self, count: u32) -> Result<()> {
        for n in 0..count {
            let number = (self.next_row * 7 + n * 5) % self.next_row;
            self.write(Event::Delete(number))?;
        }
        self.sync()
    }

    fn write(&mut self, event: Event) -> Result<()> {
        let timestamp = 1000 + self.events.len() as i64;
        let now = self.db.now();
        let mutations =
            [FIRST_TABLE, SECOND_TABLE].map(|table| mutation(table, event, timestamp, now));
        // From here on, the record may or may not survive a crash.
        self.events.push((event, None));
        match self.db.engine().write(&[&mutations[0], &mutations[1]])? {
            WriteOutcome::Done { position, .. } => {
                if let Some(last) = self.events.last_mut() {
                    last.1 = Some(position);
                }
                Ok(())
            }
            WriteOutcome::Full => Err(Error::invalid("unexpected WriteOutcome::Full")),
        }
    }

    /// Runs the log job until all writes are acknowledged, and updates `guaranteed_events`.
    fn sync(&mut self) -> Result<()> {
        let last = self.events.iter().filter_map(|(_, position)| *position).max();
        let result = self.db.sync_until(last);
        self.update_guaranteed();
        result
    }

    fn update_guaranteed(&mut self) {
        let engine = self.db.engine();
        let watermark = if self.requires_durable {
            engine.commit_log().durable_position()
        } else {
            engine.commit_log().acknowledged_position()
        };
        let last_guaranteed = self
            .events
            .iter()
            .rposition(|(_, position)| position.is_some_and(|position| position <= watermark));
        self.guaranteed_events =
            self.guaranteed_events.max(last_guaranteed.map_or(0, |index| index + 1));
    }

    /// Runs jobs of one kind in small steps, interleaving `writes` writes.
    fn run_jobs(&mut self, kind: JobKind, writes: u32) -> Result<()> {
        let mut remaining = writes;
        if kind == JobKind::Flush {
            self.db.engine().flush(None)?;
        }
        while let Some(mut job) = self.db.engine().next_job(kind) {
            loop {
                let step = job.step(&mut Budget::new(4))?;
                self.update_guaranteed();
                if remaining > 0 {
                    remaining -= 1;
                    self.put_rows(1)?;
                }
                match step {
                    JobStep::Again => {}
                    JobStep::Done => break,
                    JobStep::WaitUntil(_) => {
                        self.db.clock.advance(Duration::from_millis(1));
                    }
                }
            }
        }
        Ok(())
    }

    fn truncate(&mut self) -> Result<()> {
        self.events.push((Event::TruncateFirst, None));
        self.db.engine().truncate(FIRST_TABLE, 1)?;
        self.guaranteed_events = self.guaranteed_events.max(self.events.len());
        if self.requires_durable {
            // A truncation does not make earlier records durable, so sync them if necessary.
            let last_durable = self.events.iter().rposition(|(_, position)| {
                position.is_some_and(|position| {
                    position <= self.db.engine().commit_log().durable_position()
                })
            });
            let all_durable =
                last_durable.is_some_and(|last_durable| last_durable + 2 >= self.events.len());
            if !all_durable {
                self.sync()?;
            }
        }
        Ok(())
    }

    fn create_and_drop_table(&mut self) -> Result<()> {
        let engine = self.db.engine().clone();
        // Table ids cannot be reused.
        let table = TableId(FIRST_TEMPORARY_TABLE.0 + self.events.len() as u32);
        engine.create_table(table, KEYSPACE, TableOptions::default())?;
        let mutation = mutation(table, Event::Put(0), 1, self.db.now());
        let WriteOutcome::Done { position, .. } = engine.write(&[&mutation])? else {
            return Err(Error::invalid("unexpected WriteOutcome::Full"));
        };
        self.db.sync_until(Some(position))?;
        engine.drop_table(table)
    }

    /// Reopens the engine after a crash and checks its contents. Returns a description of any
    /// violation.
    pub(crate) fn verify(&mut self) -> std::result::Result<(), String> {
        self.db.drop_engine();
        self.db.open().map_err(|error| format!("cannot open: {error}"))?;
        let actual = self.rows().map_err(|error| format!("cannot read: {error}"))?;
        let outcomes: Vec<Rows> = (self.guaranteed_events..=self.events.len())
            .map(|count| self.state_after(count))
            .collect();
        let is_truncating = (self.guaranteed_events..self.events.len())
            .any(|index| self.events[index].0 == Event::TruncateFirst);
        let is_valid = outcomes.contains(&actual)
            // A truncation can become durable before the log records that precede it.
            || is_truncating && actual.0.is_empty() && outcomes.iter().any(|o| o.1 == actual.1);
        if !is_valid {
            return Err(format!(
                "found {actual:?}, expected at least {:?}, at most {:?}",
                outcomes.first(),
                outcomes.last()
            ));
        }
        self.check_snapshot().map_err(|error| format!("snapshot: {error}"))?;
        self.check_usable(&actual).map_err(|error| format!("unusable after recovery: {error}"))
    }

    /// Checks that the latest snapshot restores to exactly the state at which it was taken.
    fn check_snapshot(&self) -> Result<()> {
        let Some((files, event_count)) = &self.snapshot else { return Ok(()) };
        let options = Options { dir: "/restored".into(), ..self.db.options.clone() };
        let mut restored =
            TestDb::with_disk(self.db.disk.clone(), 99, options, &[]).with_tables_of(&self.db);
        restored.keyring.clone_from(&self.db.keyring);
        restored.open()?;
        crate::snapshot::import_snapshot(&restored, files)?;
        let rows = (row_numbers(&restored, FIRST_TABLE)?, row_numbers(&restored, SECOND_TABLE)?);
        let expected = self.state_after(*event_count);
        if rows != expected {
            return Err(Error::invalid(format!("{rows:?} instead of {expected:?}")));
        }
        Ok(())
    }

    /// Checks that the recovered engine can write, flush, compact and reopen.
    fn check_usable(&mut self, actual: &Rows) -> Result<()> {
        let mutations = [FIRST_TABLE, SECOND_TABLE]
            .map(|table| mutation(table, Event::Put(PROBE_ROW), 1 << 40, self.db.now()));
        self.db.write(&[&mutations[0], &mutations[1]])?;
        self.db.flush()?;
        self.db.compact()?;
        self.db.close()?;
        self.db.open()?;
        let mut expected = actual.clone();
        expected.0.insert(PROBE_ROW);
        expected.1.insert(PROBE_ROW);
        let rows = self.rows()?;
        if rows != expected {
            return Err(Error::invalid(format!("{rows:?} instead of {expected:?}")));
        }
        Ok(())
    }

    /// Returns the expected rows after the first `count` events.
    fn state_after(&self, count: usize) -> Rows {
        let (mut first, mut second) = (BTreeSet::new(), BTreeSet::new());
        for (event, _) in &self.events[..count] {
            match event {
                Event::Put(number) => {
                    first.insert(*number);
                    second.insert(*number);
                }
                Event::Delete(number) => {
                    first.remove(number);
                    second.remove(number);
                }
                Event::TruncateFirst => first.clear(),
            }
        }
        (first, second)
    }

    fn rows(&self) -> Result<Rows> {
        Ok((row_numbers(&self.db, FIRST_TABLE)?, row_numbers(&self.db, SECOND_TABLE)?))
    }
}

/// Returns the numbers of all rows of a table, checking each row's key and value.
pub(crate) fn row_numbers(db: &TestDb, table: TableId) -> Result<BTreeSet<u32>> {
    let (start, end) = (PartitionBound::Min, PartitionBound::Max);
    let command = ReadCommand::new(table, Partitions::Range { start, end }, db.now());
    let mut rows = BTreeSet::new();
    for partition in read(db.engine(), &command, Paging::NONE)? {
        for (position, row) in partition.rows {
            let number = u32::from(position[1]) << 8 | u32::from(position[2]);
            assert_eq!(row.cells[0].3.0, value(number), "row {number} has the wrong value");
            assert_eq!(partition.key, key_for(table, number));
            assert!(rows.insert(number));
        }
    }
    Ok(rows)
}

fn key_for(table: TableId, number: u32) -> helenus_storage::model::PartitionKey {
    key((number % 5 + table.0) as u8)
}

fn value(number: u32) -> Vec<u8> {
    vec![number as u8; 10 + number as usize % 90]
}

fn mutation(table: TableId, event: Event, timestamp: i64, now: i64) -> Vec<u8> {
    let mut row = RowBuilder::new();
    let (Event::Put(number) | Event::Delete(number)) = event else { return Vec::new() };
    let value = value(number);
    if matches!(event, Event::Put(_)) {
        row.liveness(Liveness::new(timestamp));
        row.cell(Cell::live(ColumnId(1), timestamp, &value));
    } else {
        row.deletion(Deletion::new(timestamp, now));
    }
    let key = key_for(table, number);
    let mut mutation = MutationBuilder::new(KEYSPACE, key.as_ref());
    let position = [0x30, (number >> 8) as u8, number as u8, 0x80];
    mutation.table(table).row(&position, &row.finish().unwrap());
    mutation.finish().unwrap()
}
