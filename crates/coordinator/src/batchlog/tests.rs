//! Tests for batchlog storage, replay and expiry.

use super::*;
use helenus_platform::clock::ManualClock;
use helenus_platform::disk::MemoryDisk;
use helenus_platform::random::SeededRandom;
use helenus_storage::Options;

#[test]
fn leaving_node_accepts_batches_until_transfer_completes() {
    use crate::placement::tests::{member, simple, state};
    use helenus_cluster::change::Change;
    let host = [2; 16];
    let cluster_with = |member_state| {
        state(&simple(1), vec![member(1, "a", MemberState::Normal), member(2, "a", member_state)])
    };
    assert!(!is_closed(&cluster_with(MemberState::Normal), &host));
    let leaving = cluster_with(MemberState::Leaving);
    assert!(!is_closed(&leaving, &host));
    let received = |ring_version| {
        let received = Change::StreamingComplete { host, ring_epoch: ring_version };
        leaving.with_changes(leaving.epoch + 1, [2; 16], &[received]).unwrap()
    };
    assert!(is_closed(&received(leaving.ring_epoch), &host));
    // A completion for an older ring does not count.
    assert!(!is_closed(&received(leaving.ring_epoch - 1), &host));
}

#[test]
fn replay_skips_dropped_tables_and_expired_batches() {
    use crate::placement::tests::{simple, state};
    use helenus_cluster::change::Change;
    use helenus_schema::fixtures::sample_table;
    let empty = state(&simple(1), Vec::new());
    let table = |id, gc_grace_seconds| {
        let mut table = helenus_schema::Table { id, name: id.0.to_string(), ..sample_table() };
        table.options.gc_grace_seconds = gc_grace_seconds;
        Change::Schema(helenus_schema::Change::PutTable(Arc::new(table)))
    };
    let first = empty.schema.next_table_id();
    let (short, long, dropped) = (first, TableId(first.0 + 1), TableId(first.0 + 2));
    let state = empty.with_changes(2, [2; 16], &[table(short, 60), table(long, 3600)]).unwrap();
    let mut mutation = MutationBuilder::new(KeyspaceId(3), partition_key(b"key"));
    for table in [short, long, dropped] {
        mutation.table(table).partition_deletion(Deletion::new(1, 1));
    }
    let record = mutation.finish().unwrap();
    let batch = Batch { created_micros: 0, write_epoch: 2, records: vec![&record] };
    let remaining = |seconds: i64| {
        let remaining = replayable_mutations(&state, &batch, seconds * 1_000_000)?;
        let tables = MutationRef::parse(&remaining[0]).unwrap();
        let tables: Vec<TableId> = tables.tables().map(|t| t.unwrap().table()).collect();
        Some(tables)
    };
    assert_eq!(remaining(59), Some(vec![short, long]));
    assert_eq!(remaining(60), None);
}

fn batches(engine: &Engine, before: i64) -> Vec<(Vec<u8>, Vec<u8>)> {
    let all = Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
    let command = ReadCommand::new(TABLE, all, 5);
    let mut collector = BatchCollector { before_micros: before, batches: Vec::new() };
    let _ = engine.read_blocking(&command, &mut Cursor::new(&command), &mut collector).unwrap();
    collector.batches
}

#[test]
fn batch_is_stored_until_removed_and_malformed_payloads_are_rejected() {
    let (disk, clock) = (Arc::new(MemoryDisk::default()), Arc::new(ManualClock::new(5_000_000)));
    let random = Arc::new(SeededRandom::new(1));
    let table = engine_table();
    let options = Options::new("/engine");
    let engine = Engine::open(options, disk, clock, random, &[table]).unwrap();
    let mut row = RowBuilder::new();
    row.liveness(Liveness::new(7));
    let mut mutation = MutationBuilder::new(KeyspaceId(3), partition_key(b"key"));
    mutation.table(TableId(4)).static_row(&row.finish().unwrap()).unwrap();
    let record = mutation.finish().unwrap();
    let value = encode(5_000_000, 12, &[&record, &record]);
    let payload = [&[9; ID_BYTES][..], &value].concat();
    assert!(matches!(store(&engine, &payload).unwrap(), WriteOutcome::Done { .. }));
    assert!(batches(&engine, 5_000_000).is_empty(), "batch is still in flight");
    let stored = batches(&engine, 5_000_001);
    assert_eq!(stored, [(vec![9; ID_BYTES], value)]);
    let records = vec![&record[..], &record[..]];
    let batch = Batch { created_micros: 5_000_000, write_epoch: 12, records };
    assert_eq!(decode(&stored[0].1).unwrap(), batch);
    for end in [0, 10, 20, payload.len() - 1] {
        assert!(store(&engine, &payload[..end]).is_err(), "truncated at {end}");
    }
    remove(&engine, &[9; ID_BYTES], 6_000_000).unwrap();
    assert!(batches(&engine, i64::MAX).is_empty());
    assert!(remove(&engine, b"no id", 6_000_000).is_err());
}
