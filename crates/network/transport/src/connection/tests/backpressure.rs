//! Memory and request limits: backpressure, OVERLOADED errors and guaranteed progress.

use std::task::Waker;

use cql_lite::wire::{
    BatchStatement, BoundValue, ErrorKind, StatementSource, Values, ValuesBuilder,
};

use super::harness::Harness;
use super::*;
use crate::memory::{BASE_BYTES, ConnectionReservation};

const KIB: usize = 1 << 10;

/// Returns limits with a 1 MiB pool shared by ten connections.
fn tight_limits() -> Limits {
    Limits {
        config: LimitsConfig {
            connections_max: 10,
            bytes_in_flight_max: (10 * BASE_BYTES + 1024 * KIB).into(),
            connection_bytes_in_flight_max: 512 * KIB,
            ..LimitsConfig::default()
        },
        expected_response_bytes: 1,
        ..Limits::default()
    }
}

fn open(version: ProtocolVersion, throws_on_overload: bool, limits: Limits) -> Harness {
    let mut harness = Harness::with_limits(version, false, limits);
    let mut options = harness.codec.startup_options();
    if throws_on_overload {
        options.push(("THROW_ON_OVERLOAD", "1"));
    }
    harness.send(0, &Request::Startup(options));
    harness.run();
    assert_eq!(harness.receive(), [(0, Response::Ready)]);
    harness
}

/// Reserves the entire shared pool.
fn exhaust_pool(harness: &Harness) -> ConnectionReservation {
    let mut pool_reservation = ConnectionReservation::new(&harness.connection.services.memory);
    pool_reservation.force_grow(BASE_BYTES + 1024 * KIB);
    pool_reservation
}

#[track_caller]
fn assert_overloaded(response: &Response) {
    assert!(
        matches!(response, Response::Error(error) if matches!(error.kind, ErrorKind::Overloaded)),
        "{response:?}"
    );
}

/// Feeds `bytes` as a socket would, respecting the read capacity.
fn feed(harness: &mut Harness, bytes: &mut BytesMut) -> ReadCapacity {
    loop {
        let turn = harness.run();
        let TurnOutcome::NeedInput(missing) = turn else { panic!("{turn:?}") };
        match harness.connection.reserve_read(missing, Waker::noop()) {
            ReadCapacity::Bytes(_) if bytes.is_empty() => return ReadCapacity::Bytes(0),
            ReadCapacity::Bytes(max) => {
                let chunk = bytes.split_to(max.min(bytes.len()));
                harness.connection.input().extend_from_slice(&chunk);
                harness.connection.prepare_to_park(false);
            }
            ReadCapacity::Rejected => {}
            ReadCapacity::Exhausted => return ReadCapacity::Exhausted,
        }
    }
}

fn query_bytes(harness: &Harness, stream: i16, text: &str) -> BytesMut {
    let mut bytes = BytesMut::new();
    let options = QueryOptions::default();
    harness.codec.encode(stream, &Request::Query(Query { text, options }), false, &mut bytes);
    bytes
}

#[test]
fn partly_sent_response_keeps_its_reservation() {
    let mut harness = open(ProtocolVersion::V4, false, tight_limits());
    harness.query(1, "rows 500000");
    harness.run();
    let connection = &mut harness.connection;
    let response_bytes = connection.output().len();
    connection.record_sent(response_bytes - 1);
    connection.prepare_to_park(false);
    assert!(connection.reservation.capacity() >= response_bytes);
}

#[test]
fn exhausted_pool_rejects_only_large_responses() {
    for version in ProtocolVersion::ALL {
        for throws_on_overload in [false, true] {
            let mut harness = open(version, throws_on_overload, tight_limits());
            let pool_reservation = exhaust_pool(&harness);
            assert_eq!(harness.query_one("void"), VOID);
            assert!(matches!(harness.query_one("rows 3000"), Response::Result(_)));
            assert_overloaded(&harness.query_one("rows 100000"));
            if throws_on_overload {
                assert_eq!(harness.query_one("void"), VOID);
            } else {
                // The connection backs off briefly, then resumes although memory is still low.
                harness.query(1, "void");
                assert_eq!(harness.run(), TurnOutcome::Blocked);
                let remaining = harness.connection.remaining_backoff().unwrap();
                harness.clock.advance(remaining);
                harness.run();
                assert_eq!(harness.receive(), [(1, VOID)]);
                assert_overloaded(&harness.query_one("rows 100000"));
                harness.query(1, "void");
                assert_eq!(harness.run(), TurnOutcome::Blocked);
            }
            drop(pool_reservation);
            if !throws_on_overload {
                assert!(harness.connection.can_make_progress(), "memory is available again");
                harness.run();
                assert_eq!(harness.receive(), [(1, VOID)]);
            }
            assert!(matches!(harness.query_one("rows 100000"), Response::Result(_)));
            assert_eq!(harness.connection.services.metrics.shed.get(), 0);
            let rejected = harness.connection.services.metrics.overloaded.get();
            assert_eq!(rejected, if throws_on_overload { 1 } else { 2 });
        }
    }
}

#[test]
fn large_request_waits_for_full_reservation() {
    for version in ProtocolVersion::ALL {
        let mut harness = open(version, false, tight_limits());
        let pool_reservation = exhaust_pool(&harness);
        let mut bytes = query_bytes(&harness, 1, &format!("void{}", " ".repeat(500 * KIB)));
        assert_eq!(feed(&mut harness, &mut bytes), ReadCapacity::Exhausted);
        let remaining = bytes.len();
        assert_eq!(feed(&mut harness, &mut bytes), ReadCapacity::Exhausted);
        assert_eq!(bytes.len(), remaining, "no further bytes are read");
        drop(pool_reservation);
        assert_eq!(feed(&mut harness, &mut bytes), ReadCapacity::Bytes(0));
        assert_eq!(harness.receive(), [(1, VOID)]);
        harness.connection.release_buffers();
        assert_eq!(harness.connection.services.memory.reserved(), 0);
    }
}

/// A deferred request retains its arguments, such as keys that it reads sequentially.
#[test]
fn deferred_request_memory_is_reserved_until_completion() {
    let mut harness = open(ProtocolVersion::V4, false, tight_limits());
    harness.query(1, &format!("later{}", " ".repeat(400 * KIB)));
    harness.run();
    harness.connection.release_buffers();
    assert!(harness.connection.services.memory.reserved() > 1024 * KIB);
    // The pool is overcommitted, so the next request waits.
    harness.query(2, "void");
    assert_eq!(harness.run(), TurnOutcome::Blocked);
    harness.handler.complete_deferred(0);
    harness.poll_deferred();
    harness.run();
    assert_eq!(harness.receive(), [(1, VOID), (2, VOID)]);
    harness.connection.release_buffers();
    assert_eq!(harness.connection.services.memory.reserved(), 0);
}

#[test]
fn partial_frame_keeps_its_reservation() {
    let mut harness = open(ProtocolVersion::V4, false, tight_limits());
    let mut bytes = query_bytes(&harness, 1, &format!("void{}", " ".repeat(500 * KIB)));
    let mut rest = bytes.split_off(20 * KIB);
    assert_eq!(feed(&mut harness, &mut bytes), ReadCapacity::Bytes(0));
    let pool_reservation = exhaust_pool(&harness);
    assert_eq!(feed(&mut harness, &mut rest), ReadCapacity::Bytes(0));
    assert_eq!(harness.receive(), [(1, VOID)]);
    drop(pool_reservation);
}

#[test]
fn throw_on_overload_rejects_large_request() {
    for version in ProtocolVersion::ALL {
        let mut harness = open(version, true, tight_limits());
        let pool_reservation = exhaust_pool(&harness);
        let mut bytes = query_bytes(&harness, 1, &format!("void{}", " ".repeat(700 * KIB)));
        bytes.extend_from_slice(&query_bytes(&harness, 2, "void"));
        let capacity = feed(&mut harness, &mut bytes);
        if version.has_segments() && capacity == ReadCapacity::Exhausted {
            // A segment's contents are unknown until it is complete.
            drop(pool_reservation);
            assert_eq!(feed(&mut harness, &mut bytes), ReadCapacity::Bytes(0));
            assert_eq!(harness.receive().len(), 2);
            continue;
        }
        let responses = harness.receive();
        assert_eq!(responses.len(), 2, "{version}: {capacity:?}");
        assert_overloaded(&responses[0].1);
        assert_eq!(responses[1], (2, VOID));
    }
}

#[test]
fn node_deferred_limit_allows_one_request_per_connection() {
    let limits = Limits {
        config: LimitsConfig { node_deferred_max: 10, ..LimitsConfig::default() },
        ..Limits::default()
    };
    let mut harness = open(ProtocolVersion::V4, false, limits.clone());
    let metrics = harness.connection.services.metrics.clone();
    metrics.deferred.add(10);
    for stream in 1..4 {
        harness.query(stream, "later");
    }
    assert_eq!(harness.run(), TurnOutcome::Blocked);
    assert_eq!(harness.deferred.len(), 1, "one request is always allowed");
    harness.handler.complete_deferred(0);
    harness.poll_deferred();
    assert_eq!(harness.run(), TurnOutcome::Blocked);
    assert_eq!(harness.receive(), [(1, VOID)]);
    metrics.deferred.add(-10);
    harness.run();
    assert_eq!(harness.deferred.len(), 2);

    // `THROW_ON_OVERLOAD` applies only to memory limits.
    let mut harness = open(ProtocolVersion::V4, true, limits);
    harness.connection.services.metrics.deferred.add(10);
    harness.query(1, "later");
    harness.query(2, "void");
    assert_eq!(harness.run(), TurnOutcome::Blocked);
    harness.handler.complete_deferred(0);
    harness.poll_deferred();
    harness.run();
    assert_eq!(harness.receive(), [(1, VOID), (2, VOID)]);
}

#[test]
fn throw_on_overload_rejects_only_statements_at_a_memory_limit() {
    let limits = Limits { expected_response_bytes: 512 * KIB, ..tight_limits() };
    let mut harness = open(ProtocolVersion::V4, true, limits);
    harness.query(1, "later");
    harness.query(2, "void");
    harness.send(3, &Request::Options);
    harness.run();
    let responses = harness.receive();
    assert_overloaded(&responses[0].1);
    assert_eq!((responses[0].0, responses[1].0), (2, 3));
    harness.handler.complete_deferred(0);
    harness.poll_deferred();
    assert_eq!(harness.receive(), [(1, VOID)]);
    assert_eq!(harness.query_one("void"), VOID);
}

#[test]
fn worker_backlog_allows_one_request_per_connection() {
    let mut harness = open(ProtocolVersion::V4, false, Limits::default());
    harness.handler.is_backlogged.store(true, Ordering::SeqCst);
    for (stream, text) in [(1, "void"), (2, "later"), (3, "later"), (4, "void")] {
        harness.query(stream, text);
    }
    assert_eq!(harness.run(), TurnOutcome::Blocked);
    assert_eq!((harness.receive(), harness.deferred.len()), (vec![(1, VOID)], 1));
    harness.handler.complete_deferred(0);
    harness.poll_deferred();
    harness.run();
    assert_eq!((harness.receive(), harness.deferred.len()), (vec![(2, VOID)], 1));
    harness.handler.is_backlogged.store(false, Ordering::SeqCst);
    harness.run();
    assert_eq!(harness.receive(), [(4, VOID)]);
}

#[test]
fn deferred_responses_are_bounded_by_size_estimate() {
    let limits = Limits {
        config: LimitsConfig { bytes_in_flight_max: (4096 * KIB).into(), ..tight_limits().config },
        ..tight_limits()
    };
    let mut harness = open(ProtocolVersion::V4, false, limits);
    for stream in 0..10 {
        harness.query(stream, "later 100000");
    }
    harness.run();
    assert_eq!(harness.deferred.len(), 10, "the response size is still unknown");
    (0..10).for_each(|_| harness.handler.complete_deferred(0));
    harness.poll_deferred();
    let responses = harness.receive();
    let rejected = responses.iter().filter(|(_, a)| matches!(a, Response::Error(_))).count();
    assert_eq!(rejected, 0, "each response was consumed before the next completed");
    for stream in 0..10 {
        harness.query(stream, "later 100000");
    }
    assert_eq!(harness.run(), TurnOutcome::Blocked);
    assert_eq!(harness.deferred.len(), 6, "five 100,000-byte responses fit into 512 KiB, plus one");
    // All complete before any is consumed: responses beyond the connection limit are rejected.
    let requests = std::mem::take(&mut harness.deferred);
    (0..6).for_each(|_| harness.handler.complete_deferred(0));
    let mut context = std::task::Context::from_waker(Waker::noop());
    let completions: Vec<_> = requests
        .into_iter()
        .map(|mut request| match std::pin::Pin::new(&mut request).poll(&mut context) {
            std::task::Poll::Ready(completed) => completed,
            std::task::Poll::Pending => panic!("the request should be complete"),
        })
        .collect();
    harness.connection.release_buffers();
    let reserved = harness.connection.services.memory.reserved();
    assert!((400_000..=512 * KIB).contains(&reserved), "{reserved}");
    completions.into_iter().for_each(|completed| harness.connection.complete(completed));
    let responses = harness.receive();
    assert_eq!(responses.len(), 6);
    assert_overloaded(&responses[5].1);
}

#[test]
fn statement_limit_excludes_bound_values() {
    let limits = Limits {
        config: LimitsConfig { statement_bytes_max: 1000, ..LimitsConfig::default() },
        ..Limits::default()
    };
    let mut harness = open(ProtocolVersion::V4, false, limits);
    let long_statement = format!("void{}", " ".repeat(1000));
    assert!(
        error_message(&harness.query_one(&long_statement))
            .contains("1004 bytes, and limits.max_statement_size allows 1000")
    );
    harness.send(1, &Request::Prepare(Prepare { text: &long_statement, keyspace: None }));
    let mut batch = BatchBuilder::new();
    for text in ["void", &long_statement] {
        let source = StatementSource::Text(text);
        batch.push(&BatchStatement { source, values: Values::EMPTY }).unwrap();
    }
    let statements = batch.statements(ProtocolVersion::V4);
    let options = QueryOptions::default();
    harness.send(2, &Request::Batch(Batch { kind: BatchKind::Logged, statements, options }));
    let mut values = ValuesBuilder::positional();
    values.push(BoundValue::Bytes(long_statement.as_bytes())).unwrap();
    let options = QueryOptions { values: values.values(), ..QueryOptions::default() };
    harness.send(3, &Request::Query(Query { text: "void", options }));
    harness.run();
    let responses = harness.receive();
    assert!(error_message(&responses[0].1).contains("Statement is too long"));
    assert!(error_message(&responses[1].1).contains("Statement is too long"));
    assert_eq!(responses[2], (3, VOID));
}

#[test]
fn idle_connection_releases_buffers() {
    for (version, lz4) in all_protocols() {
        let mut harness = Harness::open(version, lz4);
        for stream in 0..20 {
            harness.query(stream, &format!("rows 3000 {}", " ".repeat(5000)));
            harness.query(stream, "hold 1");
        }
        harness.run();
        harness.handler.advance_watermark(1);
        harness.run();
        assert_eq!(harness.receive().len(), 40);
        assert!(harness.connection.has_buffers());
        harness.connection.release_buffers();
        assert!(!harness.connection.has_buffers());
        assert_eq!(harness.connection.services.memory.reserved(), 0);
        assert_eq!(harness.query_one("void"), VOID);
    }
}
