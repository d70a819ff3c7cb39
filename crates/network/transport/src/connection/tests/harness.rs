//! A test client that drives a connection without a socket.

use std::task::{Context, Poll};

use cql_lite::wire::{ClientCodec, Query, QueryOptions, Request};
use helenus_platform::clock::ManualClock;
use helenus_telemetry::Registry;

use super::super::*;
use crate::test_support::FakeHandler;

/// A connection and a client codec, wired together in memory.
pub(super) struct Harness {
    pub(super) handler: Arc<FakeHandler>,
    pub(super) clock: Arc<ManualClock>,
    pub(super) events: Arc<EventHub>,
    pub(super) connection: Connection,
    pub(super) codec: ClientCodec,
    pub(super) deferred: Vec<DeferredRequest>,
}

impl Harness {
    pub(super) fn with_limits(version: ProtocolVersion, lz4: bool, limits: Limits) -> Self {
        let handler = FakeHandler::new();
        let clock = Arc::new(ManualClock::new(0));
        let services = handler.services(limits, clock.clone(), &Registry::new());
        let events = services.events.clone();
        let connection = Connection::new(services, ([127, 0, 0, 1], 1).into());
        let codec = ClientCodec::new(version, lz4);
        Harness { handler, clock, events, connection, codec, deferred: Vec::new() }
    }

    /// Returns a connection that has completed STARTUP.
    pub(super) fn open_with(version: ProtocolVersion, lz4: bool, limits: Limits) -> Self {
        let mut harness = Harness::with_limits(version, lz4, limits);
        harness.send(0, &Request::Startup(harness.codec.startup_options()));
        harness.run();
        assert_eq!(harness.receive(), [(0, Response::Ready)]);
        harness
    }

    pub(super) fn open(version: ProtocolVersion, lz4: bool) -> Self {
        Harness::open_with(version, lz4, Limits::default())
    }

    pub(super) fn send(&mut self, stream: i16, request: &Request<'_>) {
        self.codec.encode(stream, request, false, self.connection.input());
    }

    pub(super) fn query(&mut self, stream: i16, text: &str) {
        let options = QueryOptions::default();
        self.send(stream, &Request::Query(Query { text, options }));
    }

    /// Runs turns until the connection stops yielding, and returns the last outcome.
    pub(super) fn run(&mut self) -> TurnOutcome {
        loop {
            let waker = Waker::noop();
            self.connection.forward_events(waker);
            let turn = self.connection.run_turn();
            self.deferred.extend(self.connection.drain_new_deferred());
            self.connection.release_held_responses(waker);
            if turn != TurnOutcome::Yield {
                return turn;
            }
        }
    }

    /// Polls the deferred requests and completes those that are ready.
    pub(super) fn poll_deferred(&mut self) {
        let mut context = Context::from_waker(Waker::noop());
        for mut request in std::mem::take(&mut self.deferred) {
            match std::pin::Pin::new(&mut request).poll(&mut context) {
                Poll::Ready(completed) => self.connection.complete(completed),
                Poll::Pending => self.deferred.push(request),
            }
        }
    }

    /// Drains and decodes the output.
    pub(super) fn receive(&mut self) -> Vec<(i16, Response)> {
        let output = self.connection.output().to_vec();
        self.connection.record_sent(output.len());
        self.codec.input().extend_from_slice(&output);
        let mut responses = Vec::new();
        while let Some((stream, body)) = self.codec.decode().unwrap() {
            responses.push((stream, body.response));
        }
        responses
    }

    /// Runs a query and returns its single response.
    pub(super) fn query_one(&mut self, text: &str) -> Response {
        self.query(7, text);
        self.run();
        let mut responses = self.receive();
        assert_eq!(responses.len(), 1, "{responses:?}");
        let (stream, response) = responses.remove(0);
        assert_eq!(stream, 7);
        response
    }
}
