//! Fuzzes serialized mutations from the commit log, a peer or a hint: parse, apply, read and flush.

use std::path::Path;
use std::sync::Arc;

use helenus_platform::clock::ManualClock;
use helenus_platform::disk::MemoryDisk;
use helenus_platform::random::SeededRandom;
use helenus_storage::model::{KeyspaceId, MutationRef, PartitionBound, TableId};
use helenus_storage::{
    BlockLayout, Budget, Cursor, Engine, JobKind, JobStep, Options, Partitions, ReadCommand,
    ReadStatus, TableOptions,
};

use crate::sink::SummarySink;

const NOW: i64 = 1_767_225_600;
const KEYSPACE: KeyspaceId = KeyspaceId(1);

/// Checks that only valid mutations are written, and that they read the same from the memtable and
/// from an SSTable, in both directions.
pub fn run(data: &[u8]) {
    let Ok(mutation) = MutationRef::parse(data) else { return };
    let validation_result = mutation.validate();
    let layouts = [BlockLayout::Rows, BlockLayout::Columns];
    let engine = engine(layouts[data.len() % layouts.len()]);
    let write_result = engine.write(&[data]);
    assert!(validation_result.is_ok() || write_result.is_err(), "an invalid mutation was written");
    if write_result.is_err() {
        return;
    }
    let memtable_summary = read(&engine, false);
    assert_eq!(memtable_summary, read(&engine, true));
    engine.flush(None).unwrap();
    let mut job = engine.next_job(JobKind::Flush);
    while let Some(running_job) = &mut job {
        if matches!(running_job.step(&mut Budget::new(10_000)).unwrap(), JobStep::Done) {
            job = engine.next_job(JobKind::Flush);
        }
    }
    assert_eq!(read(&engine, false), memtable_summary, "flush changed the read result");
    assert_eq!(read(&engine, true), memtable_summary, "flush changed the reversed read result");
}

fn engine(block_layout: BlockLayout) -> Engine {
    let tables: Vec<_> =
        (1..4).map(|id| (TableId(id), KEYSPACE, TableOptions::default())).collect();
    let options = Options {
        segment_bytes: 1 << 20,
        memtable_shards: 2,
        block_bytes: 512,
        block_layout,
        ..Options::new(Path::new("/engine"))
    };
    let clock = Arc::new(ManualClock::new(NOW * 1_000_000));
    let random = Arc::new(SeededRandom::new(1));
    Engine::open(options, Arc::new(MemoryDisk::new()), clock, random, &tables).unwrap()
}

/// Returns the [`SummarySink`] summary of each table.
fn read(engine: &Engine, reversed: bool) -> Vec<[u64; 4]> {
    let all_partitions =
        || Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
    (1..4)
        .map(|id| {
            let mut command = ReadCommand::new(TableId(id), all_partitions(), NOW);
            command.reversed = reversed;
            let mut counter = SummarySink::default();
            let status =
                engine.read_blocking(&command, &mut Cursor::new(&command), &mut counter).unwrap();
            assert!(matches!(status, ReadStatus::Done));
            counter.0
        })
        .collect()
}
