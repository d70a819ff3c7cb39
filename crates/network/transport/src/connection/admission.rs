//! Decides whether a connection's next request is executed or shed, from its queue delay.

use cql_lite::wire::{ErrorBody, Request};

use super::backoff::RejectionBackoff;
use super::shedding::{LoadShedder, shed_error};
use super::{Connection, Services};
use crate::memory::overloaded_error;

/// All connections share the queue delay histogram, so recording every request would contend.
const QUEUE_DELAY_SAMPLE_INTERVAL: u8 = 16;

/// The overload control of one connection.
#[derive(Debug, Default)]
pub(super) struct Admission {
    pub(super) shedder: LoadShedder,
    pub(super) backoff: RejectionBackoff,
    /// Whether the client prefers OVERLOADED errors to backpressure at memory limits.
    pub(super) throws_on_overload: bool,
    /// Whether new requests wait because the client's service level has exceeded its share.
    pub(super) is_throttled: bool,
    /// Whether a limit has paused request processing.
    is_paused: bool,
    /// Wraps around. Selects the statements whose queue delay is recorded.
    statement_count: u8,
}

impl Connection {
    /// Fails with OVERLOADED if the request that is being decoded must be rejected immediately.
    #[inline]
    pub(super) fn admit(&mut self, request: &Request<'_>) -> Result<(), ErrorBody> {
        let Connection { services, client, backlog, admission, .. } = self;
        let delay = backlog.delay(self.now);
        if admission.statement_count.is_multiple_of(QUEUE_DELAY_SAMPLE_INTERVAL) {
            services.metrics.queue_delay.record(delay);
        }
        admission.statement_count = admission.statement_count.wrapping_add(1);
        let is_read = || services.handler.is_read(client, request);
        if services.clients.is_held_up(backlog.delay_by_client()) && !is_read() {
            services.metrics.shed.increment();
            // The client has held up its own write for too long. The age of further requests is
            // unknown too, until it reconnects.
            self.drain();
            return Err(shed_error());
        }
        // No service level lets a write outlive the tombstones that shadow it.
        let is_too_old = admission.shedder.level_timeout.is_some()
            && delay > *services.limits.write_timeout
            && services.clients.is_held_up(delay + backlog.delay_by_client())
            && !is_read();
        if is_too_old || !admission.shedder.admit(&services.limits, self.now, delay, is_read) {
            services.metrics.shed.increment();
            admission.backoff.pace_shedding(services, self.now);
            return Err(shed_error());
        }
        admission.backoff.record_admitted();
        if admission.throws_on_overload && self.is_at_memory_limit() {
            return Err(overloaded_error());
        }
        Ok(())
    }
}

impl Admission {
    /// Keeps the node's gauge of paused connections up to date.
    pub(super) fn set_paused(&mut self, is_paused: bool, services: &Services) {
        if is_paused != self.is_paused {
            self.is_paused = is_paused;
            services.metrics.paused.add(if is_paused { 1 } else { -1 });
        }
    }
}
