//! A set of replica engines and a minimal coordinator that reads from them.
#![expect(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

use std::collections::BTreeMap;
use std::time::Duration;

use helenus_platform::random::{Random, SeededRandom};
use helenus_storage::model::{Slice, TableId};
use helenus_storage::replica::{
    FilteringProtection, PagingPosition, PartitionProgress, ReadRepair, ReconcileStatus,
    Reconciliation, ReplicaCommand, ReplicaRead, digest,
};
use helenus_storage::{BlockLayout, Budget, Options, ReadCommand, ReadStatus, TableOptions};

use crate::collect::{Collector, ResultPartition};
use crate::encode::encode;
use crate::harness::{KEYSPACE, TestDb, small_options};
use crate::model::Model;
use crate::ops::{COUNTERS, WIDE, WriteOp};

/// The replicas, and a model of the union of their writes.
pub(crate) struct TestCluster {
    pub(crate) replicas: Vec<TestDb>,
    pub(crate) models: BTreeMap<TableId, Model>,
    pub(crate) random: SeededRandom,
    pub(crate) coverage: Coverage,
}

/// Counts of the code paths that a test exercised.
#[derive(Debug, Default)]
pub(crate) struct Coverage {
    /// Additional page requests caused by short reads.
    pub(crate) short_reads: u64,
    /// Short reads within one partition, caused by a per-partition row limit.
    pub(crate) partition_short_reads: u64,
    pub(crate) stopped_pages: u64,
    /// Pages that ended at a marker instead of a row.
    pub(crate) stopped_at_markers: u64,
    pub(crate) needed_blocks: u64,
    pub(crate) yields: u64,
    pub(crate) read_repairs: u64,
    /// Rounds of filtered pages that determined the rows to reconcile.
    pub(crate) protected_rounds: u64,
}

impl TestCluster {
    pub(crate) fn new(seed: u64, count: usize, gc_grace_seconds: i64) -> TestCluster {
        let random = SeededRandom::new(seed);
        let tables = [WIDE, COUNTERS].map(|table| {
            let mut indexes = crate::filter::indexes();
            indexes.retain(|_| table == WIDE && random.next_bool(0.5));
            (table, TableOptions { gc_grace_seconds, indexes, ..TableOptions::default() })
        });
        let replica = |n| {
            let options = Options {
                host_id: [n as u8 + 1; 16],
                block_bytes: [64, 512][random.below(2) as usize],
                block_cache_bytes: if random.next_bool(0.5) { 0 } else { 64 << 10 },
                expiry_margin_seconds: 0,
                // Replicas must agree whatever the layout of their blocks.
                block_layout: [BlockLayout::Rows, BlockLayout::Columns][((seed + n) % 2) as usize],
                ..small_options()
            };
            let mut db = TestDb::new(seed + n, options, &tables);
            db.disk.set_cache_miss_probability(0.3);
            db.open().unwrap();
            db
        };
        let replicas = (0..count as u64).map(replica).collect();
        let models = tables.iter().map(|(table, _)| (*table, Model::default())).collect();
        TestCluster { replicas, models, random, coverage: Coverage::default() }
    }

    /// Returns the request time in seconds since the Unix epoch: the latest of the replicas'
    /// clocks.
    pub(crate) fn now(&self) -> i64 {
        self.replicas.iter().map(TestDb::now).max().unwrap()
    }

    pub(crate) fn advance(&mut self, seconds: u64) {
        for db in &self.replicas {
            db.clock.advance(Duration::from_secs(seconds));
        }
    }

    /// Applies the write to the model and returns the encoded mutation.
    pub(crate) fn encode(&mut self, write: &WriteOp) -> Vec<u8> {
        let now = self.now();
        let micros = now * 1_000_000 + self.random.below(1_000_000) as i64;
        encode(self.models.get_mut(&write.table).unwrap(), write, micros, now)
    }

    /// Changes one replica's storage layout without changing its data.
    pub(crate) fn flush_and_maybe_compact(&self, replica: usize) {
        let db = &self.replicas[replica];
        db.flush().unwrap();
        if self.random.next_bool(0.4) {
            db.compact().unwrap();
        }
    }

    /// Reads one page from a replica.
    pub(crate) fn page(&mut self, replica: usize, command: &ReplicaCommand) -> ReplicaRead {
        let engine = self.replicas[replica].engine();
        let mut read = ReplicaRead::new(command.clone());
        let budget_units =
            if self.random.next_bool(0.5) { u64::MAX } else { 1 + self.random.below(30) };
        loop {
            match engine.read_replica(&mut read, &mut Budget::new(budget_units)).unwrap() {
                ReadStatus::Done => break,
                ReadStatus::Stopped => {
                    self.coverage.stopped_pages += 1;
                    break;
                }
                ReadStatus::Yield => self.coverage.yields += 1,
                ReadStatus::NeedsBlocks(blocks) => {
                    self.coverage.needed_blocks += 1;
                    engine.fetch_replica(blocks, &mut read).unwrap();
                }
                ReadStatus::TombstoneLimit => panic!("no limit was set"),
            }
        }
        assert!(read.page().is_some());
        if let Some(PagingPosition { progress: PartitionProgress::UpTo(bound), .. }) =
            read.stopped_at()
            && matches!(bound.last(), Some(0x00 | 0xff))
            && bound.iter().rev().nth(1) != Some(&0x80)
        {
            self.coverage.stopped_at_markers += 1;
        }
        read
    }

    /// Reconciles all replicas' responses, in client pages of `rows` rows. Returns the result and
    /// the read repairs.
    pub(crate) fn read(
        &mut self,
        base_command: &ReplicaCommand,
        rows: usize,
    ) -> (Vec<ResultPartition>, Vec<ReadRepair>) {
        let mut collector = Collector::default();
        let mut read_repairs = Vec::new();
        let mut from = None;
        loop {
            collector.begin_page(rows);
            let bytes_max = [1, 100, 1 << 20][self.random.below(3) as usize];
            let mut reconciliation = Reconciliation::new(
                base_command.read.clone(),
                from,
                KEYSPACE,
                self.replicas.len(),
                bytes_max,
            );
            let outcome = self.reconcile(&mut reconciliation, base_command, &mut collector);
            read_repairs.extend(reconciliation.take_read_repairs().unwrap());
            if outcome == ReconcileStatus::Done {
                self.coverage.read_repairs += read_repairs.len() as u64;
                return (collector.partitions, read_repairs);
            }
            from = Some(next_page_position(&collector, &base_command.read));
        }
    }

    fn reconcile(
        &mut self,
        reconciliation: &mut Reconciliation,
        base_command: &ReplicaCommand,
        collector: &mut Collector,
    ) -> ReconcileStatus {
        let mut rounds = 0;
        let mut have_agreed = true;
        let replica_count = self.replicas.len();
        let mut protection = FilteringProtection::new(&base_command.read, replica_count);
        loop {
            let mut requests = match reconciliation.run(collector).unwrap() {
                ReconcileStatus::NeedsPages(requests) => requests,
                outcome => return outcome,
            };
            assert!(!requests.is_empty());
            self.coverage.short_reads += u64::from(rounds > 0);
            rounds += 1;
            let pages = loop {
                if let Some(protection) = &mut protection {
                    requests = protection.plan_round(requests, replica_count);
                }
                let mut pages: Vec<Slice> = Vec::new();
                for request in &requests {
                    let mut command = request.command(base_command);
                    protection.iter().for_each(|p| command.read.selection = p.selection(request));
                    pages.push(self.page(request.replica, &command).into_page().unwrap().into());
                }
                let finish = |protection: &mut FilteringProtection| {
                    protection.finish_round(&base_command.read, &requests, pages.clone()).unwrap()
                };
                let Some(needed_pages) = protection.as_mut().and_then(finish) else { break pages };
                self.coverage.protected_rounds += 1;
                requests = needed_pages;
            };
            have_agreed &= pages.iter().all(|page| *page == pages[0]);
            if have_agreed {
                reconciliation.add_page_for_all(&pages[0]).unwrap();
                continue;
            }
            for (request, page) in requests.iter().zip(pages) {
                self.coverage.partition_short_reads += u64::from(request.only_partition.is_some());
                reconciliation.add_page(request.replica, page).unwrap();
            }
        }
    }

    pub(crate) fn apply(&self, read_repairs: &[ReadRepair]) {
        for ReadRepair { replica, mutation } in read_repairs {
            self.replicas[*replica].write(&[mutation]).unwrap();
        }
    }

    /// Returns each replica's digest for an unpaged read.
    pub(crate) fn digests(&mut self, read: &ReadCommand) -> Vec<u128> {
        let command = ReplicaCommand::new(read.clone());
        let count = self.replicas.len();
        (0..count).map(|replica| digest(self.page(replica, &command).page().unwrap())).collect()
    }

    /// Like `with_random_limits`, with a work limit too, at which pages need not be canonical.
    pub(crate) fn with_random_work_limit(&self, read: ReadCommand) -> ReplicaCommand {
        let work_max = if self.random.next_bool(0.4) { u64::MAX } else { self.random.below(25) };
        ReplicaCommand { work_max, ..self.with_random_limits(read) }
    }

    /// Wraps `read` in a command with random page limits.
    pub(crate) fn with_random_limits(&self, read: ReadCommand) -> ReplicaCommand {
        let random = &self.random;
        let rows_max = if random.next_bool(0.5) { u64::MAX } else { 1 + random.below(6) };
        let bytes_max = if random.next_bool(0.5) { usize::MAX } else { random.below(300) as usize };
        ReplicaCommand { rows_max, bytes_max, ..ReplicaCommand::new(read) }
    }
}

/// Returns the position at which the client's next page starts.
fn next_page_position(collector: &Collector, command: &ReadCommand) -> PagingPosition {
    let (key, position, rows) = collector.page_end();
    let progress = match position {
        None => PartitionProgress::Complete,
        Some(position) if command.reversed => PartitionProgress::UpTo(Slice::from(position)),
        Some(mut position) => {
            position.push(0);
            PartitionProgress::UpTo(Slice::from(position))
        }
    };
    PagingPosition { key, progress, partition_rows: rows }
}
