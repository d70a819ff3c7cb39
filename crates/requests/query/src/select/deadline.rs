//! The deadline of a `SELECT` that returns rows rather than aggregates.
//!
//! Tombstones or a selective filter can keep a read from filling its page in time. A paged read then
//! returns a short page, and an unpaged one fails. Short pages are a last resort, because some
//! applications read only the first page.

use std::time::Duration;

use cql_lite::wire::{Consistency, ErrorKind};
use helenus_coordinator::read::{Read, ReadError};
use helenus_platform::clock::Clock;
use helenus_request::context::RequestContext;
use helenus_request::error::{Error, Result};

use crate::services::Services;

/// When a deferred read must end, on the monotonic clock.
#[derive(Debug, Clone, Copy)]
pub(super) enum Deadline {
    /// From this time, the read pauses at its next opportunity.
    ShortPage(Duration),
    /// At this time, the read fails.
    Timeout(Duration),
}

impl Deadline {
    /// Starts the timeout of `read`. A short page ends after half of it, or half of the driver's,
    /// which leaves time for the replicas' current pages and for read repairs.
    pub(super) fn start(
        services: &Services,
        context: &RequestContext,
        read: &Read,
        can_page: bool,
    ) -> Deadline {
        let now = services.clock.monotonic();
        let timeout = context.timeout_or(read.timeout(&services.coordinator));
        if !can_page {
            return Deadline::Timeout(now + timeout);
        }
        let driver_timeout = context.driver_timeout.unwrap_or(timeout);
        Deadline::ShortPage(now + timeout.min(driver_timeout) / 2)
    }

    /// Asks `read` to pause if a short page is due.
    pub(super) fn pause_if_due(self, clock: &dyn Clock, read: &mut Read) {
        if let Deadline::ShortPage(at) = self
            && clock.monotonic() >= at
        {
            read.pause();
        }
    }

    /// Returns whether an unfinished local read must fail. A replicated one fails by itself.
    pub(super) fn has_expired(self, clock: &dyn Clock, read: &Read) -> bool {
        let Deadline::Timeout(at) = self else { return false };
        read.is_local() && clock.monotonic() >= at
    }

    /// Fails if no time remains for another round of a ranked search.
    pub(super) fn check_search(self, clock: &dyn Clock, consistency: Consistency) -> Result<()> {
        if !matches!(self, Deadline::Timeout(at) if clock.monotonic() >= at) {
            return Ok(());
        }
        let error = local_timeout_error(consistency);
        let message = format!(
            "{} The search must compare too many rows among its replicas; restrict its partition \
             key, lower its LIMIT, or run it at LOCAL_ONE.",
            error.message
        );
        Err(Error::new(*error.kind, message))
    }

    /// Adds the remedy to the timeout of a read whose replicas did respond, but had too much to read.
    pub(super) fn explain(self, read: &Read, error: Error) -> Error {
        let is_timeout = matches!(*error.kind, ErrorKind::ReadTimeout { .. });
        if is_timeout && matches!(self, Deadline::Timeout(_)) && read.has_continued() {
            return with_remedy(error);
        }
        error
    }
}

/// Returns the error for a local read that has passed its deadline.
#[cold]
pub(super) fn local_timeout(consistency: Consistency) -> Error {
    with_remedy(local_timeout_error(consistency))
}

fn local_timeout_error(consistency: Consistency) -> Error {
    ReadError::Timeout { received: 0, block_for: 1, data_present: false }.into_error(consistency)
}

fn with_remedy(error: Error) -> Error {
    let message = format!(
        "{} The query scans too many rows or tombstones for one request; enable paging, or narrow \
         the query if it cannot be paged.",
        error.message
    );
    Error::new(*error.kind, message)
}
