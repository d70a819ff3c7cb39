//! Replica-side reads: responses match the engine's results, and failures carry the right code.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use helenus_cluster::change::Change;
use helenus_cluster::members::Member;
use helenus_internode::{RequestError, Verb};
use helenus_platform::random::SeededRandom;
use helenus_replica::failure;
use helenus_replica::read_message::{PAGE_BYTES_MAX, ReadKind, ReadRequest, ReadResponse};
use helenus_storage::model::{
    Cell, ColumnId, Deletion, MutationBuilder, PartitionBound, RowBuilder, TableId,
};
use helenus_storage::replica::{ReplicaCommand, ReplicaRead, digest};
use helenus_storage::{Budget, Partitions, ReadCommand, ReadStatus, WriteOutcome};

use crate::encode::encode;
use crate::fixture::{Fixture, TestNode, member};
use crate::harness::{KEYSPACE, START, key};
use crate::model::Model;
use crate::ops::{self, WIDE};

fn full_scan(table: TableId) -> ReplicaCommand {
    let all = Partitions::Range { start: PartitionBound::Min, end: PartitionBound::Max };
    ReplicaCommand::new(ReadCommand::new(table, all, START))
}

/// Reads a page directly from the node's engine.
pub(crate) fn page(node: &TestNode, command: &ReplicaCommand) -> Vec<u8> {
    let mut read = ReplicaRead::new(command.clone());
    loop {
        match node.db.engine().read_replica(&mut read, &mut Budget::UNLIMITED.clone()).unwrap() {
            ReadStatus::NeedsBlocks(blocks) => {
                node.db.engine().fetch_replica(blocks, &mut read).unwrap()
            }
            ReadStatus::Done | ReadStatus::Stopped => return read.into_page().unwrap(),
            other => panic!("{other:?}"),
        }
    }
}

fn fill(node: &TestNode, seed: u64, count: u64) {
    let random = SeededRandom::new(seed);
    let mut model = Model::default();
    for _ in 0..count {
        let mut write = ops::write(&random, 6);
        while write.table != WIDE {
            write = ops::write(&random, 6);
        }
        let mutation = encode(&mut model, &write, START * 1_000_000, START);
        node.db.write(&[&mutation]).unwrap();
    }
}

async fn remote_read(
    from: &TestNode,
    epoch: u64,
    kind: ReadKind,
    command: &ReplicaCommand,
) -> Result<ReadResponse, RequestError> {
    let payload = ReadRequest::encode(epoch, true, kind, command);
    from.request(1, Verb::Read, payload)
        .await
        .map(|response| ReadResponse::decode(&response).unwrap())
}

fn failure_code(response: Result<ReadResponse, RequestError>) -> u16 {
    match response {
        Err(RequestError::Failed(failure)) => failure.code,
        other => panic!("not a failure: {other:?}"),
    }
}

async fn two_nodes(fixture: &Fixture) -> (TestNode, TestNode) {
    let (coordinator, replica) = (fixture.node(0, |_| {}).await, fixture.node(1, |_| {}).await);
    (coordinator, replica)
}

#[test]
fn remote_pages_and_digests_match_local_reads() {
    let fixture = Fixture::new(1);
    let shared = fixture.clone();
    fixture.run(async move {
        let fixture = shared;
        let (coordinator, replica) = two_nodes(&fixture).await;
        fill(&replica, 1, 300);
        // Put half of the data in uncached SSTables.
        replica.db.flush().unwrap();
        replica.db.disk.set_cache_miss_probability(1.0);
        fill(&replica, 2, 300);
        for bytes_max in [0, 100, 5000, usize::MAX] {
            let command = ReplicaCommand { bytes_max, ..full_scan(WIDE) };
            let expected = page(&replica, &command);
            let actual = remote_read(&coordinator, 0, ReadKind::Page, &command).await.unwrap();
            let ReadResponse::Page(actual) = actual else { panic!("not a page: {actual:?}") };
            assert_eq!(actual, expected, "{bytes_max} bytes");
            let actual = remote_read(&coordinator, 0, ReadKind::Digest, &command).await;
            assert_eq!(actual, Ok(ReadResponse::Digest(digest(&expected))));
        }
    });
}

#[test]
fn page_size_is_capped_by_protocol_limit() {
    let fixture = Fixture::new(2);
    let shared = fixture.clone();
    fixture.run(async move {
        let fixture = shared;
        let (coordinator, replica) = two_nodes(&fixture).await;
        for n in 0..400_u16 {
            let mut mutation = MutationBuilder::new(KEYSPACE, key(1).as_ref());
            let mut row = RowBuilder::new();
            let value = vec![n as u8; 4000];
            row.cell(Cell::live(ColumnId(3), 1, &value));
            let position = [&b"\x30"[..], &n.to_be_bytes(), b"\0\x80"].concat();
            mutation.table(WIDE).row(&position, &row.finish().unwrap());
            replica.db.write(&[&mutation.finish().unwrap()]).unwrap();
        }
        let capped = ReplicaCommand { bytes_max: PAGE_BYTES_MAX, ..full_scan(WIDE) };
        let expected = page(&replica, &capped);
        assert!(
            expected.len() < PAGE_BYTES_MAX + 5000 && page(&replica, &full_scan(WIDE)) != expected
        );
        let actual = remote_read(&coordinator, 0, ReadKind::Page, &full_scan(WIDE)).await.unwrap();
        assert!(actual == ReadResponse::Page(expected.into()), "page boundary differs");
    });
}

#[test]
fn failures_carry_specific_codes() {
    let fixture = Fixture::new(3);
    let shared = fixture.clone();
    fixture.run(async move {
        let fixture = shared;
        let (coordinator, replica) = two_nodes(&fixture).await;
        let mut mutation = MutationBuilder::new(KEYSPACE, key(1).as_ref());
        mutation.table(WIDE).partition_deletion(Deletion::new(1, START));
        replica.db.write(&[&mutation.finish().unwrap()]).unwrap();

        let unknown = remote_read(&coordinator, 0, ReadKind::Page, &full_scan(TableId(77))).await;
        assert_eq!(failure_code(unknown), failure::UNKNOWN_TABLE);
        let mut command = full_scan(WIDE);
        command.read.tombstones_max = 0;
        let tombstones = remote_read(&coordinator, 0, ReadKind::Page, &command).await;
        assert_eq!(failure_code(tombstones), failure::TOMBSTONES);
        for payload in [&b""[..], b"\x01\0\0\0\0\0\0\0\0\x01nonsense"] {
            match coordinator.request(1, Verb::Read, Bytes::copy_from_slice(payload)).await {
                Err(RequestError::Failed(failure)) => assert_eq!(failure.code, failure::MALFORMED),
                other => panic!("{other:?}"),
            }
        }
    });
}

#[test]
fn read_waits_for_newer_epoch() {
    let fixture = Fixture::new(4);
    let shared = fixture.clone();
    fixture.run(async move {
        let fixture = shared;
        let (coordinator, replica) = two_nodes(&fixture).await;
        fill(&replica, 4, 10);
        let next = fixture.metadata.state().epoch + 1;
        let started = fixture.now();
        let unreachable_epoch =
            remote_read(&coordinator, next + 1000, ReadKind::Page, &full_scan(WIDE)).await;
        assert_eq!(unreachable_epoch, Err(RequestError::Timeout));
        assert!(fixture.now() - started >= Duration::from_secs(2));
        let changing = fixture.clone();
        let change = async move {
            changing.sleep(500).await;
            let moved = Member { rack: "rack2".to_owned(), ..member() };
            let change = |_: &_| Ok(vec![Change::PutMember(moved.clone())]);
            changing
                .metadata
                .change::<helenus_cluster::error::MetadataError>(change)
                .await
                .unwrap();
        };
        fixture.spawn(change);
        let started = fixture.now();
        let response =
            remote_read(&coordinator, next, ReadKind::Page, &full_scan(WIDE)).await.unwrap();
        assert!(fixture.now() - started >= Duration::from_millis(500));
        assert_eq!(response, ReadResponse::Page(page(&replica, &full_scan(WIDE)).into()));
    });
}

#[test]
fn response_waits_for_commit_log() {
    let fixture = Fixture::new(5);
    let shared = fixture.clone();
    fixture.run(async move {
        let fixture = shared;
        let (coordinator, replica) = two_nodes(&fixture).await;
        let replica = Arc::new(replica);
        let mut mutation = MutationBuilder::new(KEYSPACE, key(1).as_ref());
        mutation.table(WIDE).partition_deletion(Deletion::new(1, START));
        let mutation = mutation.finish().unwrap();
        let written = replica.db.engine().write(&[&mutation]).unwrap();
        assert!(matches!(written, WriteOutcome::Done { .. }));
        let syncing = (fixture.clone(), replica.clone());
        fixture.spawn(async move {
            let (fixture, replica) = syncing;
            fixture.sleep(300).await;
            replica.db.sync_until(None).unwrap();
        });
        let started = fixture.now();
        remote_read(&coordinator, 0, ReadKind::Digest, &full_scan(WIDE)).await.unwrap();
        assert!(
            fixture.now() - started >= Duration::from_millis(299),
            "responded before the commit log sync"
        );
        // A read of durable data does not wait.
        let started = fixture.now();
        remote_read(&coordinator, 0, ReadKind::Digest, &full_scan(WIDE)).await.unwrap();
        assert!(fixture.now() - started < Duration::from_millis(100));
    });
}
