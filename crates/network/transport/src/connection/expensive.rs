//! Expensive requests, which run on workers so that they delay no other connection.
//!
//! Every request starts inline. If the handler finds it too expensive, it is dispatched again from
//! a copy of its frame. A connection runs one expensive request at a time, and starts no further
//! request behind one that is not a read, which preserves the order of writes.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use helenus_platform::budget::Budget;
use helenus_platform::meter::WorkClass;
use helenus_platform::pool::ClientId;

use super::dispatch::{AdmittedRequest, Dispatched, Dispatcher};
use super::{Connection, ConnectionStage, Services, shedding};
use crate::handler::{Client, Handler};
use crate::memory::{BASE_BYTES, ConnectionReservation, ResponseMemory};

/// A request saved for redispatch.
#[derive(Debug)]
pub(super) struct SavedRequest {
    pub(super) request: AdmittedRequest,
    /// The uncompressed body.
    pub(super) body: Vec<u8>,
    /// The connection's keyspace when the request was first dispatched.
    pub(super) keyspace: Option<Arc<str>>,
    pub(super) is_read: bool,
}

/// A connection's expensive requests.
#[derive(Default)]
pub(super) struct ExpensiveQueue {
    waiting: VecDeque<Box<ExpensiveRequest>>,
    is_running: bool,
    /// Waiting and running requests that are not reads.
    non_reads: usize,
}

impl ExpensiveQueue {
    /// Returns whether later requests must wait.
    pub(super) fn blocks_connection(&self) -> bool {
        self.non_reads > 0
    }
}

/// A request that moves to a worker and back.
pub(crate) struct ExpensiveRequest {
    services: Services,
    client: Client,
    response_memory: Arc<ResponseMemory>,
    saved: SavedRequest,
    queued_at: Duration,
    wait_max: Duration,
    /// Covers the saved body and `output`.
    reservation: ConnectionReservation,
    result: Option<Dispatched>,
    output: BytesMut,
}

impl ExpensiveRequest {
    /// Returns the handler whose workers run the request, and the client to charge.
    pub(crate) fn destination(&self) -> (Arc<dyn Handler>, ClientId) {
        (self.services.handler.clone(), self.client.id)
    }

    /// Dispatches the request. Pass it to [`Connection::complete_expensive`].
    pub(crate) fn run(&mut self) {
        let services = &self.services;
        let dispatcher = Dispatcher {
            services,
            client: &self.client,
            memory: &self.response_memory,
            class: WorkClass::Expensive,
        };
        let request = self.saved.request;
        let waited = services.clock.monotonic().saturating_sub(self.queued_at);
        if waited > self.wait_max {
            services.metrics.shed.increment();
            self.result =
                Some(dispatcher.reject(request, &shedding::shed_error(), &mut self.output));
            return;
        }
        // The request yields after each row, since one row may take as long as a turn may.
        let mut budget = Budget::new(1);
        let body = &self.saved.body;
        self.result = Some(dispatcher.dispatch_saved(request, body, &mut budget, &mut self.output));
        services.handler.end_turn();
        self.saved.body = Vec::new();
        let bytes = BASE_BYTES + self.output.capacity();
        self.reservation.force_grow(bytes);
        self.reservation.shrink(bytes);
    }
}

impl Connection {
    /// Queues a request for the workers. Until it returns, it counts as deferred.
    pub(super) fn queue_expensive(&mut self, saved: SavedRequest) {
        let services = &self.services;
        self.in_flight.add(1, &services.metrics);
        if !saved.is_read {
            self.expensive.non_reads += 1;
        }
        let mut reservation = ConnectionReservation::new(&services.memory);
        reservation.force_grow(BASE_BYTES + saved.body.len());
        let limits = &services.limits;
        let configured = (*limits.read_timeout).max(*limits.write_timeout);
        // A write that waited for longer could outlive the tombstones that shadow it.
        let wait_max = match self.admission.shedder.level_timeout {
            Some(timeout) if saved.is_read => timeout,
            _ => configured,
        };
        self.expensive.waiting.push_back(Box::new(ExpensiveRequest {
            services: services.clone(),
            client: Client { keyspace: saved.keyspace.clone(), ..self.client.clone() },
            response_memory: self.response_memory.clone(),
            saved,
            queued_at: self.now,
            wait_max,
            reservation,
            result: None,
            output: BytesMut::new(),
        }));
    }

    /// Returns a request to run, unless one is running or its response could not be sent.
    #[inline]
    pub(crate) fn next_expensive(&mut self) -> Option<Box<ExpensiveRequest>> {
        if self.expensive.waiting.is_empty()
            || self.expensive.is_running
            || self.stage == ConnectionStage::Closing
            || self.is_output_full()
        {
            return None;
        }
        self.expensive.is_running = true;
        self.expensive.waiting.pop_front()
    }

    /// Accepts the result of a request that has run.
    pub(crate) fn complete_expensive(&mut self, request: ExpensiveRequest) {
        let ExpensiveRequest { saved, reservation, result, output, .. } = request;
        self.expensive.is_running = false;
        if !saved.is_read {
            self.expensive.non_reads -= 1;
        }
        self.in_flight.remove(1, &self.services.metrics);
        self.now = self.services.clock.monotonic();
        // The connection reserves the output again.
        drop(reservation);
        let start = self.output.ready.len();
        self.output.put(output);
        debug_assert!(result.is_some(), "the request has run");
        if let Some(result) = result {
            self.accept(start, result);
        }
    }
}
