//! Lookups of rows that are larger than those of the model test.

use helenus_storage::model::{
    Cell, ColumnId, MutationBuilder, PartitionKey, RowBuilder, RowKeyRef, RowRef, Slice, TableId,
};
use helenus_storage::read::{Flow, LookupStatus, Partitions, ReadCommand, RowLookup};
use helenus_storage::sstable::murmur3_token;
use helenus_storage::{Budget, Options, TableOptions};

use crate::collect::{Paging, read};
use crate::harness::{KEYSPACE, TestDb};
use crate::model_test::ListedKeys;

const TABLE: TableId = TableId(1);
const POSITION: &[u8] = &[0x30, 1, 0x80];

#[test]
fn rows_after_an_interrupted_group_are_found() {
    let options = Options { segment_bytes: 4 << 20, ..Options::new("/data/engine") };
    let mut db = TestDb::new(1, options, &[(TABLE, TableOptions::default())]);
    db.open().unwrap();
    let key = |n: u8| PartitionKey { token: murmur3_token(&[n]), key: Slice::from(vec![n]) };
    let mut partitions = Vec::from_iter((0..100).map(key));
    partitions.sort();
    for (index, partition) in partitions.iter().enumerate() {
        let value = vec![7; if index % 3 == 0 { 40_000 } else { 10 }];
        let mut row = RowBuilder::new();
        row.cell(Cell::live(ColumnId(3), 1000, &value));
        let mut mutation = MutationBuilder::new(KEYSPACE, partition.as_ref());
        mutation.table(TABLE).row(POSITION, &row.finish().unwrap());
        db.write(&[&mutation.finish().unwrap()]).unwrap();
    }
    db.flush().unwrap();
    let command = ReadCommand::new(TABLE, Partitions::Many(partitions.clone()), db.now());
    // A lookup needs the blocks in the cache.
    read(db.engine(), &command, Paging::NONE).unwrap();

    let keys =
        partitions.iter().map(|key| RowKeyRef { partition: key.as_ref(), position: POSITION });
    let keys = ListedKeys(keys.collect());
    let mut found = Vec::new();
    let sink = &mut |index: usize, _: RowRef<'_>| {
        found.push(index);
        Flow::Continue
    };
    let budget = &mut Budget::new(1_000_000);
    let status = db.engine().look_up(&command, &keys, &mut RowLookup::default(), sink, budget);
    assert_eq!((status, found), (LookupStatus::Done, Vec::from_iter(0..100)));
}
