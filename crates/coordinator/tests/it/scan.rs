//! Scans of many ranges, each on one of three nodes: how long they take, and how much they ask for.

use std::time::Duration;

use helenus_coordinator::read::{
    Contacts, Part, ReadOptions, ReadStep, ReplicatedRead, Speculation,
};
use helenus_platform::net::Delays;
use helenus_storage::model::{
    Cell, ColumnId, MutationBuilder, PartitionBound, PartitionKey, RowBuilder, Slice, Token,
};
use helenus_storage::{Begun, Budget, Partitions, ReadCommand};

use crate::collect::Collector;
use crate::harness::KEYSPACE;
use crate::lab::{Lab, Node, contact};
use crate::ops::WIDE;

/// Ranges of three nodes with 16 tokens each.
const RANGES: i64 = 48;

/// The last token of a range.
fn end(range: i64) -> i64 {
    let width = (1_i128 << 64) / i128::from(RANGES);
    i64::try_from(i128::from(i64::MIN) + width * i128::from(range + 1)).unwrap_or(i64::MAX)
}

fn node_of(token: i64) -> usize {
    let range = (0..RANGES).find(|range| token <= end(*range)).unwrap();
    usize::try_from(range % 3).unwrap()
}

fn parts(lab: &Lab) -> Vec<Part> {
    let bound = |range: i64| match range {
        -1 => PartitionBound::Min,
        last if last == RANGES - 1 => PartitionBound::Max,
        _ => PartitionBound::After(Token(end(range))),
    };
    let part = |range: i64| {
        let partitions = Partitions::Range { start: bound(range - 1), end: bound(range) };
        let replicas = vec![contact(usize::try_from(range % 3).unwrap(), 0)];
        let contacts = Contacts { replicas, block_for: 1 };
        Part { command: ReadCommand::new(WIDE, partitions, lab.seconds()), contacts }
    };
    (0..RANGES).map(part).collect()
}

/// Three nodes of which each has its partitions of `keys` that are spread evenly, with so many rows in
/// each.
async fn filled(lab: &Lab, keys: u16, rows: u16) -> Vec<Node> {
    let mut nodes = Vec::new();
    for number in 0..3 {
        let node = lab.node(number, |_| {}).await;
        node.start_jobs(lab);
        nodes.push(node);
    }
    for number in 0..keys {
        let place = (i128::from(number) << 64) / i128::from(keys) + (1 << 40);
        let token = Token(i64::try_from(i128::from(i64::MIN) + place).unwrap());
        let key = PartitionKey { token, key: Slice::from(&number.to_be_bytes()[..]) };
        for n in 0..rows {
            let mut mutation = MutationBuilder::new(KEYSPACE, key.as_ref());
            let mut row = RowBuilder::new();
            row.cell(Cell::live(ColumnId(3), 1, b"value"));
            let position = [&b"\x30"[..], &n.to_be_bytes(), b"\0\x80"].concat();
            mutation.table(WIDE).row(&position, &row.finish().unwrap());
            nodes[node_of(key.token.0)].write(lab, &mutation.finish().unwrap()).await;
        }
    }
    nodes
}

/// Reads a page of these parts: its rows, how long it took, and how many requests other nodes were
/// sent for it.
async fn scan(lab: &Lab, nodes: &[Node], rows: usize, parts: Vec<Part>) -> (usize, Duration, u64) {
    let sent = || nodes[0].world.internode.connections().iter().map(|view| view.sent).sum::<u64>();
    let (began, before) = (lab.now(), sent());
    let options = ReadOptions {
        keyspace: KEYSPACE,
        from: None,
        rows_hint: rows as u64 + 1,
        metadata_version: 0,
        deadline: began + Duration::from_secs(10),
        speculation: Speculation::Never,
        planner: None,
        by_page: false,
        begun: Begun::default(),
        deferred: false,
    };
    let mut collector = Collector::default();
    collector.begin_page(rows);
    let mut read = ReplicatedRead::new(nodes[0].world.clone(), parts, options);
    loop {
        match read.step(&mut collector, &mut Budget::UNLIMITED.clone()).unwrap() {
            ReadStep::Done | ReadStep::Stopped => break,
            ReadStep::Yield => {}
            ReadStep::TombstoneLimit => panic!("no limit was set"),
            ReadStep::Wait(wait) => read.waited(wait.await),
        }
    }
    let rows = collector.partitions.iter().map(|partition| partition.rows.len()).sum();
    (rows, lab.now() - began, sent() - before)
}

#[test]
fn a_scan_asks_for_as_many_ranges_at_once_as_its_rows_say() {
    let lab = Lab::new(31);
    let shared = lab.clone();
    lab.run(async move {
        let lab = shared;
        let way = Duration::from_millis(1);
        let sparse = filled(&lab, 20, 1).await;
        scan(&lab, &sparse, 1000, parts(&lab)).await;
        lab.network.set_delays(Delays { min: way, max: way, ..Delays::default() });
        let mut in_turn = (0, Duration::ZERO, 0);
        for part in parts(&lab) {
            let (rows, took, requests) = scan(&lab, &sparse, 1000, vec![part]).await;
            in_turn = (in_turn.0 + rows, in_turn.1 + took, in_turn.2 + requests);
        }
        let at_once = scan(&lab, &sparse, 1000, parts(&lab)).await;
        println!("{RANGES} ranges (rows, time, requests): {in_turn:?} in turn, {at_once:?}");
        let all_elsewhere = (20, 32);
        assert_eq!((in_turn.0, in_turn.2), all_elsewhere);
        assert_eq!((at_once.0, at_once.2), all_elsewhere);
        assert!(in_turn.1 >= way * 2 * 32 && at_once.1 < way * 2 * 4, "{in_turn:?}, {at_once:?}");
    });
}

#[test]
fn a_scan_that_has_enough_has_asked_for_little_more() {
    let lab = Lab::new(32);
    let shared = lab.clone();
    lab.run(async move {
        let lab = shared;
        // Ten rows in each range.
        let dense = filled(&lab, 240, 2).await;
        for wanted in [5, 50, 100] {
            let (rows, _, requests) = scan(&lab, &dense, wanted, parts(&lab)).await;
            println!("a page of {rows} rows: {requests} requests");
            // Two thirds of the ranges are elsewhere.
            let needed = wanted as u64 / 10 * 2 / 3;
            assert!(rows == wanted && requests <= needed + 2, "{rows} rows, {requests} requests");
        }
    });
}
