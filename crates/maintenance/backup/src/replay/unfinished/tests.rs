//! Tests of the matching of archived proposals with commits.

use helenus_platform::codec::Put;
use helenus_storage::model::position::ROW;
use helenus_storage::model::{
    Cell, ColumnId, Deletion, KeyspaceId, MutationBuilder, RowBuilder, Token,
};

use super::*;

const TABLE: TableId = TableId(7);
const PRIMARY: &[u8] = b"primary";
const SECONDARY: &[u8] = b"secondary";

/// All keys have the same token.
fn key(key: &[u8]) -> PartitionKeyRef<'_> {
    PartitionKeyRef { token: Token(1), key }
}

fn stamp(micros: i64) -> RequestStamp {
    RequestStamp { micros, epoch: 1 }
}

fn mutation(partition: &[u8], timestamp: i64) -> Vec<u8> {
    let mut row = RowBuilder::new();
    row.cell(Cell::live(ColumnId(1), timestamp, b"value"));
    let row = row.finish().unwrap();
    MutationBuilder::single_row(KeyspaceId(1), key(partition), TABLE, &[ROW], &row).unwrap()
}

/// An archive with one record in each chunk.
#[derive(Default)]
struct Archive {
    chunks: Vec<Chunk>,
    bodies: Vec<Vec<u8>>,
}

impl Archive {
    fn add(&mut self, kind: ChunkKind, micros: i64, record: &[u8]) -> RecordId {
        let mut body = Vec::new();
        body.put_bytes_varint(record);
        self.chunks.push(Chunk {
            key: String::new(),
            bytes: 0,
            kind,
            oldest: Some(micros),
            scope: Scope::ALL,
        });
        self.bodies.push(body);
        (self.chunks.len() - 1, 0)
    }

    fn lock(&mut self, ballot: i64) {
        let mutation = mutation(SECONDARY, ballot);
        let primary = Some((TABLE, key(PRIMARY)));
        let lock = ArchivedProposal { stamp: stamp(ballot), primary, mutations: vec![&mutation] };
        self.add(ChunkKind::Proposals, ballot, &lock.encode());
    }

    fn decide(&mut self, ballot: i64) -> RecordId {
        let write_set = [mutation(SECONDARY, ballot), mutation(PRIMARY, ballot)];
        let mutations = write_set.iter().map(Vec::as_slice).collect();
        let decision = ArchivedProposal { stamp: stamp(ballot), primary: None, mutations };
        self.add(ChunkKind::Proposals, ballot, &decision.encode())
    }

    fn write(&mut self, partition: &[u8], timestamp: i64, request_micros: i64) {
        let record = stamp(request_micros).add_to(&mutation(partition, timestamp));
        self.add(ChunkKind::Mutations, request_micros, &record);
    }

    /// Returns the result up to `moment`, and the number of chunks read.
    fn search(&self, moment: i64, parts_max: usize) -> Result<(Unfinished, usize)> {
        let mut search = Search::new(&self.chunks, 1..=moment, parts_max);
        let mut reads = 0;
        while let Some(index) = search.next_chunk()? {
            search.read(&self.bodies[index])?;
            reads += 1;
        }
        Ok((search.finish(), reads))
    }
}

#[test]
fn result_does_not_depend_on_the_size_of_a_batch() {
    let mut archive = Archive::default();
    for ballot in (100..200).step_by(10) {
        archive.write(PRIMARY, ballot, ballot);
        archive.decide(ballot);
        archive.write(SECONDARY, ballot, ballot);
        archive.lock(ballot);
    }
    let partly_committed = archive.decide(101);
    archive.write(SECONDARY, 101, 101);
    let read_repaired = archive.decide(111);
    archive.write(SECONDARY, 111, 195);
    // These were never chosen, as far as a restore to 200 can tell.
    archive.decide(121);
    archive.write(SECONDARY, 100, 121);
    archive.decide(131);
    archive.write(SECONDARY, 131, 201);
    archive.lock(141);
    // These were decided after the window.
    archive.lock(151);
    archive.write(SECONDARY, 151, 151);
    archive.lock(161);
    archive.write(PRIMARY, 161, 161);

    for parts_max in [4, 5, 9, PARTS_MAX] {
        let (unfinished, reads) = archive.search(200, parts_max).unwrap();
        assert_eq!(unfinished.completed, BTreeSet::from([partly_committed, read_repaired]));
        let omits = |partition: &[u8], timestamp: i64, micros: i64| {
            unfinished.omits(stamp(micros), &mutation(partition, timestamp)).unwrap()
        };
        assert_eq!(unfinished.omitted.len(), 2);
        assert!(omits(SECONDARY, 151, 151));
        assert!(omits(PRIMARY, 161, 161));
        assert!(!omits(SECONDARY, 100, 151));
        assert!(reads <= 3 * archive.chunks.len(), "{reads}");
    }
    assert!(archive.search(200, 3).is_err());
    assert!(archive.search(200, 1).is_err());
}

fn deletion(partition: &[u8], timestamp: i64) -> Vec<u8> {
    let mut mutation = MutationBuilder::new(KeyspaceId(1), key(partition));
    mutation.table(TABLE).partition_deletion(Deletion::new(timestamp, 1));
    mutation.finish().unwrap()
}

/// The transaction at 1001 deletes at 1000, the ballot of the one that it has preempted.
#[test]
fn copied_deletion_is_omitted_and_revives_no_preempted_transaction() {
    let mut archive = Archive::default();
    archive.decide(1000);
    let write_set = [deletion(SECONDARY, 1000), mutation(PRIMARY, 1001)];
    let mutations = write_set.iter().map(Vec::as_slice).collect();
    let decision = ArchivedProposal { stamp: stamp(1001), primary: None, mutations };
    archive.add(ChunkKind::Proposals, 1001, &decision.encode());
    archive.add(ChunkKind::Mutations, 2000, &stamp(2000).add_to(&write_set[0]));

    for parts_max in [2, PARTS_MAX] {
        let (unfinished, _) = archive.search(3000, parts_max).unwrap();
        assert!(unfinished.completed.is_empty());
        let omits = |mutation: Vec<u8>, micros| unfinished.omits(stamp(micros), &mutation).unwrap();
        assert!(omits(deletion(SECONDARY, 1000), 2000));
        assert!(!omits(deletion(SECONDARY, 999), 2000));
        assert!(!omits(deletion(b"other", 1000), 2000));
        // The commit of a value that preempted both.
        assert!(!omits(deletion(SECONDARY, 1001), 1002));
    }

    archive.write(PRIMARY, 1001, 1001);
    let (unfinished, _) = archive.search(3000, PARTS_MAX).unwrap();
    assert_eq!(unfinished.completed.len(), 1);
}

#[test]
fn copy_from_any_member_of_an_omitted_group_is_omitted() {
    let mut archive = Archive::default();
    archive.lock(1000);
    archive.write(PRIMARY, 900, 2000);
    let (unfinished, _) = archive.search(3000, PARTS_MAX).unwrap();
    assert!(unfinished.omits(stamp(2000), &mutation(PRIMARY, 900)).unwrap());
    assert!(!unfinished.omits(stamp(2000), &mutation(PRIMARY, 700)).unwrap());
}

#[test]
fn read_repair_follows_its_data_on_a_slow_clock() {
    let stamp_at = |timestamp, now_micros| {
        let bytes = mutation(PRIMARY, timestamp);
        RequestStamp::for_read_repair(&MutationRef::parse(&bytes).unwrap(), now_micros, 1).unwrap()
    };
    assert_eq!(stamp_at(5000, 9000), stamp(9000));
    assert_eq!(stamp_at(5000, 1000), stamp(5000 + LEAD_MICROS));
    assert_eq!(stamp_at(i64::MAX - 1, 1000), stamp(1000));
}

#[test]
fn archive_without_transactions_is_not_read() {
    let mut archive = Archive::default();
    archive.write(PRIMARY, 100, 100);
    let (_, reads) = archive.search(200, PARTS_MAX).unwrap();
    assert_eq!(reads, 0);
}

#[test]
fn truncated_proposal_is_rejected() {
    let mut archive = Archive::default();
    archive.lock(100);
    let body = archive.bodies.remove(0);
    for length in 1..body.len() {
        archive.bodies = vec![body[..length].to_vec()];
        assert!(archive.search(200, PARTS_MAX).is_err());
    }
}
