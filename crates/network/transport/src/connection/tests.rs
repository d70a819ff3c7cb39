//! Connection state machine tests with a fake handler and no socket.

mod backpressure;
mod bad_input;
mod harness;
mod login;

use std::sync::atomic::Ordering;
use std::task::Waker;

use cql_lite::wire::{
    Batch, BatchBuilder, BatchKind, ClientCodec, Compression, Event, Execute, Prepare, Query,
    QueryOptions, Request, ResultBody, SchemaChange, SchemaChangeKind, StatusChangeKind,
};

use super::*;
use crate::config::LimitsConfig;
use crate::test_support::{VOID, error_message};
use harness::Harness;

/// Returns every protocol version, with and without compression.
fn all_protocols() -> impl Iterator<Item = (ProtocolVersion, bool)> {
    ProtocolVersion::ALL.into_iter().flat_map(|version| [(version, false), (version, true)])
}

#[test]
fn all_request_types_work_in_all_versions() {
    for (version, lz4) in all_protocols() {
        let mut harness = Harness::open(version, lz4);
        assert!(harness.connection.is_ready());
        let batch = BatchBuilder::new();
        let options = QueryOptions::default();
        harness.send(1, &Request::Query(Query { text: "void", options }));
        harness.send(2, &Request::Prepare(Prepare { text: "void", keyspace: None }));
        let id = Some(&b""[..]);
        harness
            .send(3, &Request::Execute(Execute { id: b"void", result_metadata_id: id, options }));
        let statements = batch.statements(version);
        let kind = BatchKind::Logged;
        harness.send(4, &Request::Batch(Batch { kind, statements, options }));
        harness.send(5, &Request::Options);
        harness.send(6, &Request::Register(vec![EventKind::SchemaChange]));
        assert!(matches!(harness.run(), TurnOutcome::NeedInput(_)));
        let responses = harness.receive();
        let streams: Vec<_> = responses.iter().map(|(stream, _)| *stream).collect();
        assert_eq!(streams, [1, 2, 3, 4, 5, 6]);
        assert!(
            matches!(&responses[1].1, Response::Result(ResultBody::Prepared(p)) if p.id == b"void")
        );
        assert!(matches!(responses[4].1, Response::Supported(_)));
        assert_eq!(responses[3].1, VOID);
        assert_eq!(responses[5].1, Response::Ready);
    }
}

#[test]
fn snappy_compresses_v3_and_v4_bodies() {
    for version in [ProtocolVersion::V3, ProtocolVersion::V4] {
        let mut harness = Harness::with_limits(version, false, Limits::default());
        harness.codec = ClientCodec::with_compression(version, Some(Compression::Snappy));
        harness.send(0, &Request::Startup(harness.codec.startup_options()));
        harness.run();
        assert_eq!(harness.receive(), [(0, Response::Ready)]);
        harness.query(1, "rows 100000");
        harness.query(2, &format!("void{}", " ".repeat(5000)));
        assert!(harness.connection.input().len() < 1000, "the request is not compressed");
        harness.run();
        let responses = harness.receive();
        assert_eq!(responses[1], (2, VOID));
        match &responses[0].1 {
            Response::Result(ResultBody::Rows(rows)) => {
                assert_eq!(rows.iter().next().unwrap()[0].unwrap().len(), 100_000);
            }
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn large_requests_and_responses_round_trip() {
    for (version, lz4) in all_protocols() {
        let mut harness = Harness::open(version, lz4);
        for size in [0, 600, 131_000, 140_000, 700_000] {
            let padding = " ".repeat(size);
            match harness.query_one(&format!("rows {size}")) {
                Response::Result(ResultBody::Rows(rows)) => {
                    assert_eq!(rows.iter().next().unwrap()[0].unwrap().len(), size);
                }
                other => panic!("{other:?}"),
            }
            assert_eq!(harness.query_one(&format!("void {padding}")), VOID);
        }
    }
}

#[test]
fn requests_are_decoded_byte_by_byte() {
    for (version, lz4) in all_protocols() {
        let mut harness = Harness::open(version, lz4);
        harness.query(1, "void");
        harness.query(2, "rows 1000");
        let bytes = harness.connection.input().split();
        let mut responses = Vec::new();
        for byte in bytes {
            harness.connection.input().extend_from_slice(&[byte]);
            assert!(matches!(harness.run(), TurnOutcome::NeedInput(1..)));
            responses.extend(harness.receive());
        }
        assert_eq!(responses.len(), 2);
    }
}

#[test]
fn use_sets_connection_keyspace() {
    let mut harness = Harness::open(ProtocolVersion::V4, false);
    assert_eq!(
        harness.query_one("use ks"),
        Response::Result(ResultBody::SetKeyspace("ks".to_owned()))
    );
    assert_eq!(harness.connection.client.keyspace.as_deref(), Some("ks"));
}

#[test]
fn held_responses_wait_for_watermark_without_blocking_others() {
    for (version, lz4) in all_protocols() {
        let mut harness = Harness::open(version, lz4);
        for (stream, text) in [(1, "hold 10"), (2, "void"), (3, "hold 20"), (4, "hold 0")] {
            harness.query(stream, text);
        }
        harness.run();
        assert_eq!(harness.receive(), [(2, VOID), (4, VOID)]);
        harness.handler.advance_watermark(19);
        harness.connection.release_held_responses(Waker::noop());
        assert_eq!(harness.receive(), [(1, VOID)]);
        harness.handler.advance_watermark(20);
        harness.connection.release_held_responses(Waker::noop());
        assert_eq!(harness.receive(), [(3, VOID)]);
        assert!(!harness.connection.output.has_held());
    }
}

#[test]
fn log_failure_fails_held_responses() {
    let mut harness = Harness::open(ProtocolVersion::V5, true);
    harness.query(1, "hold 10");
    harness.query(2, "hold 20");
    harness.run();
    harness.handler.watermark.store(10, Ordering::SeqCst);
    *harness.handler.failure.lock() = Some(ErrorBody::server("the log failed"));
    harness.handler.signal.notify_all();
    harness.connection.release_held_responses(Waker::noop());
    let error = Response::Error(ErrorBody::server("the log failed"));
    assert_eq!(harness.receive(), [(1, VOID), (2, error.clone())]);
    harness.query(3, "hold 30");
    harness.run();
    assert_eq!(harness.receive(), [(3, error)]);
}

#[test]
fn deferred_requests_complete_out_of_order() {
    for (version, lz4) in all_protocols() {
        let mut harness = Harness::open(version, lz4);
        for (stream, text) in [(1, "later"), (2, "void"), (3, "later"), (4, "later panic")] {
            harness.query(stream, text);
        }
        harness.run();
        assert_eq!(harness.receive(), [(2, VOID)]);
        assert_eq!(harness.deferred.len(), 3);
        harness.handler.complete_deferred(1);
        harness.poll_deferred();
        assert_eq!(harness.receive(), [(3, VOID)]);
        harness.handler.complete_deferred(1);
        harness.handler.complete_deferred(0);
        harness.poll_deferred();
        let responses = harness.receive();
        assert_eq!(responses[0], (1, VOID));
        assert_eq!(error_message(&responses[1].1), "internal error: injected deferred panic");
        assert_eq!(harness.connection.in_flight.count(), 0);
    }
}

#[test]
fn panic_fails_only_its_request() {
    let mut harness = Harness::open(ProtocolVersion::V4, false);
    for (stream, text) in [(1, "void"), (2, "panic"), (3, "silent"), (4, "void")] {
        harness.query(stream, text);
    }
    harness.run();
    let responses = harness.receive();
    assert_eq!((&responses[0], &responses[3]), (&(1, VOID), &(4, VOID)));
    assert_eq!(
        responses[1],
        (2, Response::Error(ErrorBody::server("internal error: injected panic")))
    );
    assert_eq!(error_message(&responses[2].1), "the handler produced no response");
}

#[test]
fn turn_ends_at_request_or_work_limit() {
    let mut harness = Harness::open(ProtocolVersion::V4, false);
    let max = harness.connection.limits().turn_requests_max;
    for _ in 0..max + 1 {
        harness.query(1, "void");
    }
    assert_eq!(harness.connection.run_turn(), TurnOutcome::Yield);
    assert_eq!(harness.handler.calls.load(Ordering::SeqCst), max);
    harness.run();
    harness.receive();
    harness.query(1, "work 1000000");
    harness.query(1, "void");
    assert_eq!(harness.connection.run_turn(), TurnOutcome::Yield);
    assert_eq!(harness.receive().len(), 1);
    assert!(matches!(harness.connection.run_turn(), TurnOutcome::NeedInput(_)));
}

#[test]
fn unread_output_blocks_requests() {
    let limits = Limits { output_bytes_max: 10_000, ..Limits::default() };
    let mut harness = Harness::open_with(ProtocolVersion::V4, false, limits);
    for stream in 0..100 {
        harness.query(stream, "rows 1000");
    }
    assert_eq!(harness.run(), TurnOutcome::Blocked);
    assert!(!harness.connection.can_accept_responses());
    let bytes = harness.connection.output.unsent_bytes();
    assert!((10_000..12_000).contains(&bytes), "{bytes}");
    assert_eq!(harness.receive().len(), 10);
    assert_eq!(harness.run(), TurnOutcome::Blocked);
}

#[test]
fn deferred_and_held_limits_block_requests() {
    let limits = Limits {
        config: LimitsConfig { deferred_max: 2, ..LimitsConfig::default() },
        held_bytes_max: 100,
        ..Limits::default()
    };
    let mut harness = Harness::open_with(ProtocolVersion::V4, false, limits);
    for stream in 0..3 {
        harness.query(stream, "later");
    }
    assert_eq!(harness.run(), TurnOutcome::Blocked);
    harness.handler.complete_deferred(0);
    harness.poll_deferred();
    assert_eq!(harness.run(), TurnOutcome::Blocked);
    assert_eq!(harness.connection.in_flight.count(), 2);
    harness.handler.complete_deferred(0);
    harness.handler.complete_deferred(0);
    harness.poll_deferred();
    harness.receive();
    for stream in 0..20 {
        harness.query(stream, "hold 1");
    }
    assert_eq!(harness.run(), TurnOutcome::Blocked);
    harness.handler.advance_watermark(1);
    assert!(matches!(harness.run(), TurnOutcome::Blocked | TurnOutcome::NeedInput(_)));
    harness.run();
    assert_eq!(harness.receive().len(), 20);
}

#[test]
fn registered_events_are_delivered_in_order() {
    for (version, lz4) in all_protocols() {
        let mut harness = Harness::open(version, lz4);
        let schema = |ks: &str| {
            Event::Schema(SchemaChange::keyspace(SchemaChangeKind::Created, ks.to_owned()))
        };
        let status = Event::Status(StatusChangeKind::Up, ([10, 0, 0, 1], 9042).into());
        harness.events.publish(schema("before"));
        harness.send(1, &Request::Register(vec![EventKind::SchemaChange]));
        harness.run();
        assert_eq!(harness.receive(), [(1, Response::Ready)]);
        harness.events.publish(schema("one"));
        harness.events.publish(status.clone());
        harness.events.publish(schema("two"));
        harness.run();
        let received = harness.receive();
        assert_eq!(received, ["one", "two"].map(|ks| (-1, Response::Event(schema(ks)))));
        harness.send(1, &Request::Register(vec![EventKind::StatusChange]));
        harness.run();
        harness.events.publish(status.clone());
        harness.run();
        assert_eq!(harness.receive(), [(1, Response::Ready), (-1, Response::Event(status))]);
    }
}

#[test]
fn drain_completes_accepted_requests() {
    let mut harness = Harness::open(ProtocolVersion::V4, false);
    harness.query(1, "later");
    harness.query(2, "hold 1");
    harness.run();
    harness.connection.drain();
    harness.query(3, "void");
    assert_eq!(harness.run(), TurnOutcome::Closing);
    assert!(!harness.connection.is_done());
    harness.handler.complete_deferred(0);
    harness.poll_deferred();
    harness.handler.advance_watermark(1);
    harness.run();
    assert!(!harness.connection.is_done());
    assert_eq!(harness.receive(), [(1, VOID), (2, VOID)]);
    assert!(harness.connection.is_done());
}
