//! The requests of a connection that have started, but have no response yet.

use std::time::Duration;

use helenus_platform::pool::ClientId;

use super::Services;
use super::deferred::DeferredRequest;
use super::shedding::ConcurrencyLimit;
use crate::limits::Limits;
use crate::metrics::ServerMetrics;

/// Counts a connection's deferred, offloaded and expensive requests, and limits their number.
pub(super) struct InFlight {
    count: usize,
    /// Deferred requests that have not been handed to the socket task yet.
    pub(super) new_deferred: Vec<DeferredRequest>,
    concurrency: ConcurrencyLimit,
    /// Estimated size of the next deferred response, based on recent ones.
    pub(super) expected_response_bytes: usize,
}

impl InFlight {
    pub(super) fn new(limits: &Limits, now: Duration) -> InFlight {
        InFlight {
            count: 0,
            new_deferred: Vec::new(),
            concurrency: ConcurrencyLimit::new(limits, now),
            expected_response_bytes: limits.expected_response_bytes,
        }
    }

    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// Counts `count` more requests, here and for the node.
    pub(super) fn add(&mut self, count: usize, metrics: &ServerMetrics) {
        self.count += count;
        metrics.deferred.add(count as i64);
    }

    /// Undoes [`InFlight::add`].
    pub(super) fn remove(&mut self, count: usize, metrics: &ServerMetrics) {
        debug_assert!(count <= self.count, "a request completes once");
        self.count = self.count.saturating_sub(count);
        metrics.deferred.add(-(count as i64));
    }

    /// Adds a request for the socket task to poll.
    #[inline]
    pub(super) fn defer(&mut self, request: DeferredRequest, metrics: &ServerMetrics) {
        self.add(1, metrics);
        self.new_deferred.push(request);
    }

    /// Records the latency and the size of the response to a request that was just removed.
    ///
    /// The estimated size rises to a large response immediately and halves with each smaller one.
    pub(super) fn record_response(
        &mut self,
        limits: &Limits,
        now: Duration,
        latency: Duration,
        bytes: usize,
    ) {
        self.concurrency.record(limits, now, latency, self.count + 1);
        self.expected_response_bytes = bytes.max(self.expected_response_bytes / 2);
    }

    /// Returns whether another request must wait for one of these to complete.
    #[inline]
    pub(super) fn is_at_limit(&self, services: &Services, client: ClientId) -> bool {
        let Services { limits, metrics, handler, .. } = services;
        self.count > 0
            && (self.count >= self.concurrency.limit.min(limits.config.deferred_max)
                || usize::try_from(metrics.deferred.get())
                    .is_ok_and(|count| count >= limits.config.node_deferred_max)
                || handler.is_backlogged(client))
    }
}
