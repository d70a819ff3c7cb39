//! Decides whether a connection's next request is executed or shed, from its queue delay.

use std::time::Duration;

use cql_lite::wire::Request;

use super::Services;
use super::backlog::Backlog;
use super::backoff::RejectionBackoff;
use super::shedding::LoadShedder;
use crate::handler::Client;

/// All connections share the queue delay histogram, so recording every request would contend.
const QUEUE_DELAY_SAMPLE_INTERVAL: u8 = 16;

/// What becomes of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Execute,
    /// It has queued for too long.
    Shed,
    /// It is a write that its own client has held up for too long. The age of further requests is
    /// unknown too, until the client reconnects.
    HeldUp,
}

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

impl Admission {
    /// Decides on the request that is being decoded from `backlog`.
    #[inline]
    pub(super) fn decide(
        &mut self,
        services: &Services,
        client: &Client,
        backlog: &Backlog,
        now: Duration,
        request: &Request<'_>,
    ) -> Verdict {
        let delay = backlog.delay(now);
        if self.statement_count.is_multiple_of(QUEUE_DELAY_SAMPLE_INTERVAL) {
            services.metrics.queue_delay.record(delay);
        }
        self.statement_count = self.statement_count.wrapping_add(1);
        let is_read = || services.handler.is_read(client, request);
        if services.clients.is_held_up(backlog.delay_by_client()) && !is_read() {
            services.metrics.shed.increment();
            return Verdict::HeldUp;
        }
        // No service level lets a write outlive the tombstones that shadow it.
        let is_too_old = self.shedder.level_timeout.is_some()
            && delay > *services.limits.write_timeout
            && services.clients.is_held_up(delay + backlog.delay_by_client())
            && !is_read();
        if is_too_old || !self.shedder.admit(&services.limits, now, delay, is_read) {
            services.metrics.shed.increment();
            self.backoff.pace_shedding(services, now);
            return Verdict::Shed;
        }
        self.backoff.record_admitted();
        Verdict::Execute
    }

    /// Keeps the node's gauge of paused connections up to date.
    pub(super) fn set_paused(&mut self, is_paused: bool, services: &Services) {
        if is_paused != self.is_paused {
            self.is_paused = is_paused;
            services.metrics.paused.add(if is_paused { 1 } else { -1 });
        }
    }
}
