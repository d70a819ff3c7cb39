//! Tests for batchlog replay and expiry.

use super::*;
use helenus_cluster::change::ProposalId;
use helenus_storage::model::{
    Deletion, KeyspaceId, MutationBuilder, PartitionKeyRef, TableId, Token,
};

#[test]
fn replay_skips_dropped_tables_and_expired_batches() {
    use helenus_cluster::change::Change;
    use helenus_cluster::fixtures::{simple, state};
    use helenus_schema::fixtures::sample_table;
    let empty = state(&simple(1), Vec::new());
    let table = |id, gc_grace_seconds| {
        let mut table = helenus_schema::Table { id, name: id.0.to_string(), ..sample_table() };
        table.options.gc_grace_seconds = gc_grace_seconds;
        Change::Schema(helenus_schema::Change::PutTable(Arc::new(table)))
    };
    let first = empty.schema.next_table_id();
    let (short, long, dropped) = (first, TableId(first.0 + 1), TableId(first.0 + 2));
    let state =
        empty.with_changes(2, ProposalId([2; 16]), &[table(short, 60), table(long, 3600)]).unwrap();
    let mut mutation =
        MutationBuilder::new(KeyspaceId(3), PartitionKeyRef { token: Token(1), key: b"key" });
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
