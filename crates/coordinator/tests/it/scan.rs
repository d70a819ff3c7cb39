//! Latency and request counts of scans over many ranges spread across three nodes.

use std::task::Poll;
use std::time::Duration;

use helenus_common::context::RequestContext;
use helenus_coordinator::read::{Contacts, ReadOptions, ReadPart, ReplicatedRead, Speculation};
use helenus_platform::net::Latency;
use helenus_storage::model::{
    Cell, ColumnId, MutationBuilder, PartitionBound, PartitionKey, RowBuilder, Slice, Token,
};
use helenus_storage::{Budget, Partitions, ReadCommand, ReadStatus, ReadTracker};

use crate::collect::Collector;
use crate::fixture::{Fixture, TestNode, contact};
use crate::harness::KEYSPACE;
use crate::ops::WIDE;

/// Number of ranges for three nodes with 16 tokens each.
const RANGES: i64 = 48;

/// Returns the last token of a range.
fn end(range: i64) -> i64 {
    let width = (1_i128 << 64) / i128::from(RANGES);
    i64::try_from(i128::from(i64::MIN) + width * i128::from(range + 1)).unwrap_or(i64::MAX)
}

fn owner_of(token: i64) -> usize {
    let range = (0..RANGES).find(|range| token <= end(*range)).unwrap();
    usize::try_from(range % 3).unwrap()
}

fn parts(fixture: &Fixture) -> Vec<ReadPart> {
    let bound = |range: i64| match range {
        -1 => PartitionBound::Min,
        last if last == RANGES - 1 => PartitionBound::Max,
        _ => PartitionBound::After(Token(end(range))),
    };
    let part = |range: i64| {
        let partitions = Partitions::Range { start: bound(range - 1), end: bound(range) };
        let replicas = vec![contact(usize::try_from(range % 3).unwrap(), 0)];
        let contacts = Contacts { replicas, block_for: 1 };
        ReadPart { command: ReadCommand::new(WIDE, partitions, fixture.seconds()), contacts }
    };
    (0..RANGES).map(part).collect()
}

/// Returns three nodes that hold `keys` evenly spaced partitions of `rows` rows each.
async fn populated_nodes(fixture: &Fixture, keys: u16, rows: u16) -> Vec<TestNode> {
    let mut nodes = Vec::new();
    for number in 0..3 {
        let node = fixture.node(number, |_| {}).await;
        node.start_jobs(fixture);
        nodes.push(node);
    }
    for number in 0..keys {
        let offset = (i128::from(number) << 64) / i128::from(keys) + (1 << 40);
        let token = Token(i64::try_from(i128::from(i64::MIN) + offset).unwrap());
        let key = PartitionKey { token, key: Slice::from(&number.to_be_bytes()[..]) };
        for n in 0..rows {
            let mut mutation = MutationBuilder::new(KEYSPACE, key.as_ref());
            let mut row = RowBuilder::new();
            row.cell(Cell::live(ColumnId(3), 1, b"value"));
            let position = [&b"\x30"[..], &n.to_be_bytes(), b"\0\x80"].concat();
            mutation.table(WIDE).row(&position, &row.finish().unwrap());
            nodes[owner_of(key.token.0)].write(fixture, &mutation.finish().unwrap()).await;
        }
    }
    nodes
}

/// Reads one page and returns its row count, its latency and the number of remote requests.
async fn scan(
    fixture: &Fixture,
    nodes: &[TestNode],
    rows: usize,
    parts: Vec<ReadPart>,
) -> (usize, Duration, u64) {
    let sent = || {
        nodes[0]
            .services
            .internode
            .connections()
            .iter()
            .map(|connection| connection.sent)
            .sum::<u64>()
    };
    let (started, before) = (fixture.now(), sent());
    let options = ReadOptions {
        keyspace: KEYSPACE,
        from: None,
        rows_hint: rows as u64 + 1,
        placement_epoch: 0,
        request: RequestContext::new(0).until(started + Duration::from_secs(10)),
        speculation: Speculation::Never,
        planner: None,
        by_page: false,
        accounting: ReadTracker::default(),
        deferred: false,
    };
    let mut collector = Collector::default();
    collector.begin_page(rows);
    let mut read = ReplicatedRead::new(nodes[0].services.clone(), parts, options);
    loop {
        match read.try_read(&mut collector, &mut Budget::UNLIMITED.clone()).unwrap() {
            Poll::Ready(ReadStatus::Done) | Poll::Ready(ReadStatus::Stopped) => break,
            Poll::Ready(ReadStatus::Yield) => {}
            Poll::Ready(other) => panic!("unexpected {other:?}"),
            Poll::Pending => read.readable().await,
        }
    }
    let rows = collector.partitions.iter().map(|partition| partition.rows.len()).sum();
    (rows, fixture.now() - started, sent() - before)
}

#[test]
fn sparse_scan_reads_ranges_concurrently() {
    let fixture = Fixture::new(31);
    let shared = fixture.clone();
    fixture.run(async move {
        let fixture = shared;
        let one_way_delay = Duration::from_millis(1);
        let sparse = populated_nodes(&fixture, 20, 1).await;
        scan(&fixture, &sparse, 1000, parts(&fixture)).await;
        fixture.network.set_latency(Latency {
            min: one_way_delay,
            max: one_way_delay,
            ..Latency::default()
        });
        let mut sequential = (0, Duration::ZERO, 0);
        for part in parts(&fixture) {
            let (rows, elapsed, requests) = scan(&fixture, &sparse, 1000, vec![part]).await;
            sequential = (sequential.0 + rows, sequential.1 + elapsed, sequential.2 + requests);
        }
        let concurrent = scan(&fixture, &sparse, 1000, parts(&fixture)).await;
        println!(
            "{RANGES} ranges (rows, time, requests): sequential {sequential:?}, concurrent \
            {concurrent:?}"
        );
        let expected = (20, 32);
        assert_eq!((sequential.0, sequential.2), expected);
        assert_eq!((concurrent.0, concurrent.2), expected);
        assert!(
            sequential.1 >= one_way_delay * 2 * 32 && concurrent.1 < one_way_delay * 2 * 4,
            "{sequential:?}, {concurrent:?}"
        );
    });
}

#[test]
fn dense_scan_prefetches_little() {
    let fixture = Fixture::new(32);
    let shared = fixture.clone();
    fixture.run(async move {
        let fixture = shared;
        // Ten rows in each range.
        let dense = populated_nodes(&fixture, 240, 2).await;
        for page_rows in [5, 50, 100] {
            let (rows, _, requests) = scan(&fixture, &dense, page_rows, parts(&fixture)).await;
            println!("a page of {rows} rows: {requests} requests");
            // Two thirds of the ranges are remote.
            let needed = page_rows as u64 / 10 * 2 / 3;
            assert!(
                rows == page_rows && requests <= needed + 2,
                "{rows} rows, {requests} requests"
            );
        }
    });
}
